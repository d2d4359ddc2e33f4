"""Large files over HTTP, read by a thread of their own: no byte of them passes the event loop.

Owns a download: its connections, one after the other, and going on where it stopped. Made by `Web` and by the copies between
members, who know how to connect; consumed by the image store. Must never go on when nobody waits for it any more.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from msgspec import Struct

from incus_actors.errors import MemberError

PIECE_BYTES: Final = 256 << 10
PAUSE_S: Final = 0.1  #: before the second attempt without a new byte; three times as long before each one after it
_READ_BYTES: Final = 64 << 10
_FEW_BYTES: Final = 16 << 10  #: a server that breaks off after each few can't keep a thread connecting all the time

#: Takes the next bytes, in the thread of the download; the view is reused afterwards.
Sink = Callable[[memoryview], None]


class WebError(MemberError):
    """A server can't be reached or answers badly; the text says which address and why, as Go would."""


class BrokenOffError(WebError):
    """The connection ended in the middle: it may go on from there."""


class Line:
    """The connection of a download, as others see it: all that they may do is cut it. `may_skip`: from a server that can't begin in
    the middle of a file, what comes before is read and thrown away."""

    def __init__(self, *, may_skip: bool = True) -> None:
        self.may_skip = may_skip
        self._socket: socket.socket | None = None
        self._cut = threading.Event()

    def hold(self, connection: socket.socket) -> None:
        """Remember the socket that the thread is about to wait for. Raises WebError if the line was cut."""
        self._socket = connection
        self.pause(0)

    def pause(self, seconds: float) -> None:
        """Wait. Raises WebError as soon as the line is cut."""
        if self._cut.wait(seconds):
            raise WebError("The download was interrupted")

    def cut(self) -> None:
        """Let whatever waits for the connection fail."""
        self._cut.set()
        if self._socket is not None:
            with contextlib.suppress(OSError):  # it was closed, or is being exchanged for one with TLS
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)


class Download:
    """The body of one address. `connect(begin, line)` blocks and returns an answer that begins with that byte; it raises
    BrokenOffError where another attempt may help. `slowest_bytes_s`: on average, after the first minute."""

    def __init__(
        self,
        connect: Callable[[int, Line], http.client.HTTPResponse],
        *,
        name: str,
        attempts_max: int,
        slowest_bytes_s: int = 0,
    ) -> None:
        self.name = name
        self.position = 0
        self._connect = connect
        self._attempts_max = attempts_max
        self._slowest = slowest_bytes_s
        self._line = Line()
        self._end_line = Line(may_skip=False)
        self._answer: http.client.HTTPResponse | None = None

    async def in_thread(self, work: Callable[[], None]) -> None:
        """Do work of this download in a thread of its own, however long it takes. Cancelling cuts the line, and waits until the
        thread has let go of what it was given."""
        pool = ThreadPoolExecutor(1, thread_name_prefix="download")
        running = asyncio.get_running_loop().run_in_executor(pool, work)
        pool.shutdown(wait=False)
        try:
            await asyncio.shield(running)
        except asyncio.CancelledError:
            self._line.cut()
            self._end_line.cut()
            await asyncio.wait({running})
            running.exception()
            raise

    def take(self, size_bytes: int | None, sink: Sink) -> None:
        """Give so many bytes to `sink`, None: all that there are. Blocks. Raises WebError, ForbiddenError, what `sink` raises."""
        piece = memoryview(bytearray(PIECE_BYTES))
        begin, began, attempts = self.position, time.monotonic(), 0
        while size_bytes is None or self.position - begin < size_bytes:
            left = PIECE_BYTES if size_bytes is None else min(PIECE_BYTES, size_bytes - (self.position - begin))
            try:
                got = self._fill(piece[:left])
                if not got and size_bytes is not None:
                    self.close()
                    raise BrokenOffError(f"{self.name}: unexpected EOF")
            except BrokenOffError:
                attempts += 1
                if attempts >= self._attempts_max:
                    raise
                self._line.pause(PAUSE_S * 3 ** (attempts - 1))
                continue
            if not got:
                return
            attempts = 0
            self.position += got
            spent = time.monotonic() - began
            if spent > 60 and self.position - begin < spent * self._slowest:
                raise WebError(f"{self.name}: the server is too slow")
            sink(piece[:got])

    def _fill(self, piece: memoryview) -> int:
        """Return how many bytes have come, 0 at the end. Raises BrokenOffError if there should be more."""
        if self._answer is None:
            self._begin()
        answer = self._answer
        assert answer is not None
        filled = 0
        try:
            while filled < len(piece) and (data := answer.read1(min(_READ_BYTES, len(piece) - filled))):
                piece[filled : filled + len(data)] = data
                filled += len(data)
            whole = filled == len(piece) or not answer.length
            error = f"{self.name}: unexpected EOF"
        except (OSError, http.client.HTTPException) as broken:
            whole, error = False, f"{self.name}: {broken or type(broken).__name__}"
        if not whole:
            self.close()
            self._line.pause(PAUSE_S if 0 < filled < _FEW_BYTES else 0)
            if not filled:
                raise BrokenOffError(error)
        return filled

    async def begin(self) -> http.client.HTTPMessage:
        """Connect; return the headers of the answer. Raises WebError, ForbiddenError."""
        await self.in_thread(self._begin)
        assert self._answer is not None
        return self._answer.headers

    def _begin(self) -> None:
        self._answer = self._connect(self.position, self._line)

    def has_more(self) -> bool:
        """Return whether the answer goes on. Blocks."""
        try:
            return self._answer is not None and bool(self._answer.read1(1))
        except (OSError, http.client.HTTPException):
            return False

    def rest_from(self, begin: int, size_bytes: int) -> bytes:
        """Return `size_bytes` bytes from a later byte on, over another connection; fewer if it ends early. Blocks. Raises WebError,
        also if the server can't begin there."""
        with self._connect(begin, self._end_line) as answer:
            found = bytearray()
            while len(found) < size_bytes and (data := answer.read1(_READ_BYTES)):
                found += data
            return bytes(found[:size_bytes])

    def close(self) -> None:
        """End the connection; the next byte needs another one. Idempotent."""
        if self._answer is not None:
            self._answer.close()
            self._answer = None


class Pulled(Struct):
    """A file out of a download: all of it, or (`shared`) the next `size_bytes`, which others follow. `told(bytes so far)` is called
    by the thread."""

    download: Download
    size_bytes: int | None = None
    limit_bytes: int = 1 << 62
    shared: bool = False
    told: Callable[[int], None] = lambda _done: None
    _begin: int = 0

    async def into(self, sink: Sink) -> None:
        """Give everything to `sink`. Raises WebError, ForbiddenError, what `sink` raises; also when there is more, or in the end
        less, than there should be."""
        await self.download.in_thread(lambda: self._pull(sink))

    def _pull(self, sink: Sink) -> None:
        download = self.download
        self._begin = download.position
        most = self.limit_bytes if self.size_bytes is None else min(self.size_bytes, self.limit_bytes)

        def checked(piece: memoryview) -> None:
            done = download.position - self._begin
            if done > most:
                raise self._too_large(most)
            sink(piece)
            self.told(done)

        try:
            download.take(self.size_bytes, checked)
            if not self.shared and self.size_bytes is not None and download.has_more():
                raise self._too_large(most)
        finally:
            if not self.shared:
                download.close()

    def _too_large(self, most: int) -> WebError:
        return WebError(f"{self.download.name}: the file is larger than it should be ({most} bytes)")

    def end_from(self, begin: int) -> bytes:
        """Return what follows a byte of this file, before its turn. For the sink. Raises WebError, OSError."""
        return b"" if self.size_bytes is None else self.download.rest_from(self._begin + begin, self.size_bytes - begin)
