"""Rewrites tar's notes (`--listed-incremental`, format 2), so that a directory is sent anew unless it was read under the name that it has.

tar notes a whole tree first and reads it afterwards: what has got another name in between counts as sent, and is not. Executed by
drivers/storage/tar_changes.py with the notes, and the names that could not be read; as large as a tenant's tree, they stay out of the daemon.
"""

# ruff: noqa: PTH105, PTH123
# no pathlib: helpers must start fast

import os
import sys
from collections import Counter
from collections.abc import Collection, Iterator
from io import BufferedReader

_DEVICE, _INODE, _NAME, _HEAD = 3, 4, 5, 6  #: of the fields of a directory; its entries follow, then two empty fields
_SUBVOLUME = b"256"  #: the inode of each one of btrfs


def _fields(file: BufferedReader) -> Iterator[bytes]:
    rest = b""
    while chunk := file.read(1 << 20):
        *whole, rest = (rest + chunk).split(b"\0")
        yield from whole


def _records(notes: str) -> Iterator[list[bytes]]:
    """Yield the fields of the time, the first of them behind the line that names the program; then those of each directory."""
    with open(notes, "rb") as file:
        fields = _fields(file)
        yield [next(fields), next(fields)]
        for first in fields:
            head = [first, *(next(fields) for _ in range(_HEAD - 1))]
            yield [*head, *iter(fields.__next__, b""), b"", next(fields)]


def _is_below(name: bytes, tops: Collection[bytes]) -> bool:
    while tops and name and name not in tops:
        name = name.rpartition(b"/")[0]
    return name in tops


def sift(notes: str, unread: Collection[bytes]) -> None:
    """Take out `unread`, what was seen under two names, and subvolumes inside the tree: an older one with the same inodes may take the place of
    such. Raises OSError."""
    inner = {one[_NAME] for one in _records(notes) if len(one) > _HEAD and one[_INODE] == _SUBVOLUME} - {b"."}
    seen = Counter(one[_INODE] for one in _records(notes) if len(one) > _HEAD and not _is_below(one[_NAME], inner))
    with open(f"{notes}.new", "wb") as new:
        for record in _records(notes):
            if len(record) > _HEAD:
                if record[_NAME] in unread or seen[record[_INODE]] > 1 or _is_below(record[_NAME], inner):
                    continue
                record[_DEVICE] = b"0"  # by that and its inode tar would know it under another name, and send nothing
            new.write(b"\0".join(record) + b"\0")
    os.replace(f"{notes}.new", notes)


if __name__ == "__main__":
    sift(sys.argv[1], {os.fsencode(name) for name in sys.argv[2:]})
