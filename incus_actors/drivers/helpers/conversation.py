"""What helpers and the daemon say to each other: the helper's end of `drivers/child.py`.

Owns the form of a message: its length, then keys and values with NUL between them. Every helper imports it beside itself; it must
import nothing but `os` and `sys`, for some of them are loaded for each start and exec.
"""

import os
import sys

Fields = list[tuple[str, str]]


def import_nothing() -> None:
    """Call it before you enter an instance: whatever is imported there would be the instance's code, run by us. A traceback is enough, as
    it reads our source there, and looks for the codec that this names."""
    sys.meta_path.clear()
    sys.tracebacklimit = 0


def read_exactly(descriptor: int, size: int) -> bytes:
    """Return `size` bytes, fewer at the end of file."""
    data = b""
    while len(data) < size and (chunk := os.read(descriptor, size - len(data))):
        data += chunk
    return data


def receive(control: int) -> Fields:
    """Return the next message; empty at the end of the conversation."""
    try:
        head = read_exactly(control, 4)
    except ConnectionResetError:  # the daemon has died with our last answer unread
        return []
    if len(head) < 4:
        return []
    parts = read_exactly(control, int.from_bytes(head, "big")).decode("utf-8", "surrogateescape").split("\0")
    return list(zip(parts[::2], parts[1::2], strict=True))


def send_fields(control: int, fields: Fields) -> None:
    """Send one message; the daemon may be gone, which is no error of a helper's."""
    body = "\0".join(part for item in fields for part in item).encode("utf-8", "surrogateescape")
    data = len(body).to_bytes(4, "big") + body
    try:
        while data:
            data = data[os.write(control, data) :]
    except (BrokenPipeError, ConnectionResetError):
        pass


def send(control: int, **fields: str) -> None:
    """Send one message, each key once."""
    send_fields(control, list(fields.items()))
