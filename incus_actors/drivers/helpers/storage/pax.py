"""The records of a pax header.

Owns where each begins and ends. Imported by the helpers beside it that pass a tar on; must never stand still, whatever length a record claims.
"""


def records(data: bytes) -> "list[tuple[bytes, int, int]]":
    """Return the key of each record, and where its value begins and ends. Raises ValueError."""
    found, at = [], 0
    while at < len(data):
        space = data.index(b" ", at)
        at = max(at + int(data[at:space]), space + 1)
        key = data[space + 1 : at - 1].partition(b"=")[0]
        found.append((key, space + len(key) + 2, at - 1))
    return found
