"""Tars as they come: where one entry ends and the next begins.

Owns what a header says. Called by whoever writes and reads backups; must never hold more of a tar than headers and a piece.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from typing import Final, TypeVar

from msgspec import Struct

from incus_actors.drivers.base import DriverError
from incus_actors.tasks import let_others

T = TypeVar("T")

BLOCK: Final = 512
_MORE_BYTES_MAX: Final = 1 << 20  #: of all that says more than a header can: GNU's long names, and pax records
_HEADERS_MAX: Final = 16  #: of one entry; programs write up to four
_RECORDS_MAX: Final = 10_000  #: of one entry. No file of Linux can have as many extended attributes
_LONG_BYTES: Final = 16 << 10  #: headers that take the event loop for long
_PATH_BYTES_MAX: Final = 4095  #: what the kernel takes
_DIGITS_MAX: Final = 20
_SAYS_MORE: Final = b"xgLK"
_WITHOUT_BYTES: Final = b"123456"  #: links, devices and directories have no bytes, whatever their size says


# --- writing ------------------------------------------------------------------------------------------------


def header_of(name: str, size: int) -> bytes:
    """Return what stands before the bytes of a file."""
    import tarfile  # 250 kB that most daemons never need

    info = tarfile.TarInfo(name)
    info.size, info.mode, info.mtime = size, 0o600, int(time.time())
    info.uname = info.gname = "root"
    return info.tobuf(tarfile.GNU_FORMAT)


def small_file(name: str, data: bytes) -> bytes:
    """Return a whole entry."""
    return header_of(name, len(data)) + data + bytes(-len(data) % BLOCK)


# --- reading ------------------------------------------------------------------------------------------------


class BrokenTarError(DriverError):
    """What is read is no whole tar."""


class Entry(Struct, frozen=True):
    """One of a tar: its bytes begin at `begin` of what was looked at, and end, filled up to a block, at `end`. `name` None: it is the
    end mark of the tar."""

    name: bytes | None
    begin: int
    end: int
    size: int = 0


def entry_at(data: bytearray, at: int) -> Entry | None:
    """Return the entry whose first header is at `at`; None as long as its headers aren't all there. Raises DriverError."""
    first, told = at, list[tuple[bytes, bytes]]()
    while len(header := bytes(data[at : at + BLOCK])) == BLOCK:
        if not header.strip(b"\0"):
            return Entry(None, first, first)
        kind, length = header[156:157], _size(header)
        if kind not in _SAYS_MORE:
            name, size = _said(told)
            if kind in _WITHOUT_BYTES:
                length = 0
            elif size >= 0:
                length = size
            begin = at + BLOCK
            return Entry(name or _name(header), begin, begin + length + -length % BLOCK, length)
        begin = at + BLOCK
        at = begin + length + -length % BLOCK
        if at - first > _MORE_BYTES_MAX or len(told) == _HEADERS_MAX:
            raise DriverError("A tar header is too large")
        if len(data) < at:
            return None
        told.append((kind, bytes(data[begin : begin + length])))
    return None


def _said(told: list[tuple[bytes, bytes]]) -> tuple[bytes, int]:
    """Return the name and the size that stand before a header; b"" and -1 for what doesn't."""
    name, size, left = b"", -1, _RECORDS_MAX
    for kind, more in told:
        if kind == b"L":
            name = more.rstrip(b"\0")
        elif kind == b"x":
            records, left = _records(more, left)
            name, said = records.get(b"GNU.sparse.name") or records.get(b"path", name), records.get(b"size", b"")
            size = int(said) if said.isdigit() and len(said) < _DIGITS_MAX else size
    return name, size


def _name(header: bytes) -> bytes:
    name = header[:100].partition(b"\0")[0]
    before = header[345:500].partition(b"\0")[0] if header[257:263] == b"ustar\0" else b""
    return before + b"/" + name if before else name


def _size(header: bytes) -> int:
    field = header[124:136]
    if field[0] & 0x80:
        return int.from_bytes(field[1:], "big")
    text = field.strip(b" \0")
    if text.strip(b"01234567"):
        raise BrokenTarError("A tar header is damaged")
    return int(text, 8) if text else 0


def _records(data: bytes, left: int) -> tuple[dict[bytes, bytes], int]:
    """Return the records, and how many more than these there may be. Raises DriverError."""
    found, at = {}, 0
    while at < len(data):
        space = data.find(b" ", at, at + _DIGITS_MAX)
        length = data[at : max(space, at)]
        if not length.isdigit() or int(length) <= len(length):
            break
        if left == 0:
            raise DriverError("A tar header has too many records")
        left -= 1
        key, _, value = data[space + 1 : at + int(length) - 1].partition(b"=")
        found[key] = value
        at += int(length)
    return found, left


async def grouped(
    chunks: AsyncIterator[bytes], group_of: Callable[[bytes], T]
) -> AsyncGenerator[tuple[T, bytes], None]:
    """Yield a tar up to its end mark: two blocks of zeros where a header would be. Each piece has what belongs to entries of one group, which
    `group_of` gives for the name of an entry. Raises DriverError."""
    buffer = bytearray()
    left = 0  #: bytes of the present entry that are still to come
    more = 0  #: of headers that say more than one can, since others had their turn
    group: T = group_of(b"")
    async for chunk in chunks:
        if len(chunk) <= left:  # in the middle of a large file
            left -= len(chunk)
            yield group, chunk
            continue
        buffer += chunk
        given, at, left = 0, left, 0
        while (entry := entry_at(buffer, at)) is not None:
            if at > given and (entry.name is None or group_of(entry.name) != group):
                yield group, _cut(buffer, given, at)
                given = at
            if entry.name is None:
                return
            group = group_of(entry.name)
            more += entry.begin - at - BLOCK
            if more > _LONG_BYTES:
                more = 0
                await let_others()
            at = entry.end
            if at >= len(buffer):
                left, at = at - len(buffer), len(buffer)
                break
        if at > given:
            yield group, _cut(buffer, given, at)
        del buffer[:at]
    raise BrokenTarError("A tar ended early")


def _cut(data: bytearray, begin: int, end: int) -> bytes:
    with memoryview(data) as view, view[begin:end] as piece:
        return bytes(piece)


def _check_length(name: bytes) -> None:
    """tar packs paths of any length, but doesn't unpack them."""
    if len(name) > _PATH_BYTES_MAX:
        raise DriverError(
            f"The path {name[:80].decode(errors='replace') + '…'!r} is too long to be unpacked again",
            remedy="move or remove what lies so deep, and leave out snapshots that have it",
        )


async def without_end(chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield a tar up to its end mark. Raises DriverError, also if it could not be unpacked, and what `chunks` raises."""
    async with aclosing(grouped(chunks, _check_length)) as pieces:
        async for _, piece in pieces:
            yield piece
    async for _ in chunks:  # only behind its last zeros does its maker say that it isn't whole
        pass
