"""Volumes with their snapshots as one stream of bytes, between pools and between members.

Owns the frames: a head (JSON), then for each item its bytes in pieces and an empty piece, and an end mark, so that a
stream that broke off is never taken for a whole one. Used by the services and the gateway; knows no driver's format.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager

from msgspec import Struct

from incus_actors.drivers.base import DriverError
from incus_actors.errors import ApiError
from incus_actors.tasks import let_others

_MAGIC = b"IAvolume1"
_END = b"\xff\xff\xff\xffend."
_FAILED = b"\xff\xff\xff\xfe"  #: instead of the size of a piece; the reason follows with its own
_REASON_BYTES_MAX = 4 << 10
_PIECE_BYTES_MAX = 8 << 20
_HEAD_BYTES_MAX = 8 << 20
_HEAD_VALUES_MAX = 100_000  #: they are made on the event loop
_PIECES_AT_ONCE = 64  #: before others have their turn: what has come at once may be pieces of a byte each
HELD = "The stream of a volume"


class Head(Struct, frozen=True):
    """What a stream holds: the format of its items, and their names, the volume itself ("") last."""

    form: str
    items: tuple[str, ...]


Open = Callable[[str, str], AsyncGenerator[bytes, None]]  #: (item, the item before it) → its bytes


async def pack(head: Head, open_item: Open) -> AsyncGenerator[bytes, None]:
    """Yield a stream. Raises what the items raise; the stream is then without its end."""
    data = json.dumps({"form": head.form, "items": head.items}).encode()
    yield _MAGIC + len(data).to_bytes(4, "big") + data
    before = ""
    for item in head.items:
        async with aclosing(open_item(item, before)) as chunks:
            async for chunk in chunks:
                for at in range(0, len(chunk), _PIECE_BYTES_MAX):
                    piece = chunk[at : at + _PIECE_BYTES_MAX]
                    yield len(piece).to_bytes(4, "big") + piece
        yield bytes(4)
        before = item
    yield _END


@asynccontextmanager
async def lent(frames: AsyncGenerator[bytes, None]) -> AsyncIterator[AsyncIterator[bytes]]:
    """Yield a stream for another task to read, and close it at the end, when that task has left it: one that is cancelled together with
    us is still in it for a while."""
    reading = asyncio.Lock()

    async def read() -> AsyncIterator[bytes]:
        while True:
            async with reading:
                frame = await anext(frames, None)
            if frame is None:
                return
            yield frame

    try:
        yield read()
    finally:
        async with reading:
            await frames.aclose()


async def with_reason(frames: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
    """Yield what `pack` does, for a reader that can't see our exceptions: an ApiError or OSError after the head ends the stream with its text."""
    async with aclosing(frames):
        yield await anext(frames)
        try:
            async for frame in frames:
                yield frame
        except (ApiError, OSError) as error:
            reason = str(error).encode(errors="replace")[:_REASON_BYTES_MAX]
            yield _FAILED + len(reason).to_bytes(4, "big") + reason


class Unpacking:
    """A stream that comes in: `await head()`, then `parts()` to the end."""

    def __init__(self, chunks: AsyncIterator[bytes], counted: Callable[[int], None] | None = None) -> None:
        self._chunks = chunks
        self._counted = counted
        self._chunk, self._at = b"", 0  #: what has come last, and how much of it was taken
        self._open = False
        self._size = 0  #: what is still to come of the current piece
        self._pieces = 0

    async def _some(self, most: int) -> bytes:
        """Return the next bytes as they have come: gathering them would copy every byte of a volume three times."""
        while self._at == len(self._chunk):
            try:
                self._chunk, self._at = await anext(self._chunks), 0
            except StopAsyncIteration:
                raise DriverError(f"{HELD} ended early") from None
            if self._counted is not None:
                self._counted(len(self._chunk))
        taken = self._chunk[self._at : self._at + most]
        self._at += len(taken)
        return taken

    async def _take(self, size: int) -> bytes:
        taken = bytearray()
        while len(taken) < size:
            taken += await self._some(size - len(taken))
        return bytes(taken)

    async def head(self) -> Head:
        """Return what the stream holds. Raises DriverError when it is none."""
        if await self._take(len(_MAGIC)) != _MAGIC:
            raise DriverError(f"{HELD} is damaged")
        size = int.from_bytes(await self._take(4), "big")
        if size > _HEAD_BYTES_MAX:
            raise DriverError(f"{HELD} is damaged")
        data = await self._take(size)
        if sum(map(data.count, b"[{,")) > _HEAD_VALUES_MAX:
            raise DriverError(f"{HELD} is damaged")
        try:
            found = json.loads(data)
            head = Head(str(found["form"]), tuple(str(item) for item in found["items"]))
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise DriverError(f"{HELD} is damaged") from error
        self._left: Sequence[str] = head.items
        return head

    async def parts(self) -> AsyncGenerator[tuple[str, AsyncIterator[bytes]], None]:
        """Yield each item with its bytes, which must be read before the next. Raises DriverError at an early end."""
        for item in self._left:
            self._open = True
            yield item, self._rest()
            async for _ in self._rest():
                pass  # a format that ends before its bytes do
        if await self._take(len(_END)) != _END:
            raise DriverError(f"{HELD} is damaged")

    async def accepted(self, refusals: Mapping[str, str]) -> AsyncIterator[tuple[str, AsyncIterator[bytes]]]:
        """Yield the parts that were announced in `refusals`, and have none there; the rest is read and forgotten."""
        async for name, chunks in self.parts():
            if not refusals.get(name, "It was not announced"):
                yield name, chunks

    async def _rest(self) -> AsyncIterator[bytes]:
        while self._open:
            if self._size:
                taken = await self._some(self._size)
                self._size -= len(taken)
                yield taken
            else:
                self._size = await self._next_size()
                self._open = bool(self._size)

    async def _next_size(self) -> int:
        """Return that of the next piece, 0 at the end of an item. Raises DriverError."""
        self._pieces += 1
        if self._pieces % _PIECES_AT_ONCE == 0:
            await let_others()
        mark = await self._take(4)
        if mark == _FAILED:
            size = min(int.from_bytes(await self._take(4), "big"), _REASON_BYTES_MAX)
            raise DriverError(f"The source failed: {(await self._take(size)).decode(errors='replace')}")
        size = int.from_bytes(mark, "big")
        if size > _PIECE_BYTES_MAX:
            raise DriverError(f"{HELD} is damaged")
        return size
