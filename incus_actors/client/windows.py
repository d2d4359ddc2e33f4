"""Bytes under way: who sends waits here while the other end hasn't taken what was sent.

Owns the counting, for both ends. Must never let more under way than one message beyond the window.
"""

from __future__ import annotations

import asyncio
from collections import deque

from incus_actors.client.wire import STREAM_WINDOW, Data

_PIECE_BYTES = 128


class Window:
    """`size` bytes may be under way."""

    def __init__(self, size: int) -> None:
        self._left = size
        self._size = size
        self._open = asyncio.Event()
        self._open.set()
        self._closed = False

    async def take(self, count: int) -> None:
        """Wait until something may be sent, and count it. Raises ConnectionError when nobody will read."""
        while not self._open.is_set():
            await self._open.wait()
        if self._closed:
            raise ConnectionResetError("the other end has gone")
        self.count(count)

    def count(self, count: int) -> None:
        """Count something that is sent at once."""
        self._left -= count
        if self._left <= 0 and not self._closed:
            self._open.clear()

    @property
    def is_open(self) -> bool:
        """Whether something may be sent."""
        return self._open.is_set()

    @property
    def under_way(self) -> int:
        """How many bytes the other end hasn't taken."""
        return self._size - self._left

    def give(self, count: int) -> None:
        """The other end has taken so much; more than was sent counts for nothing."""
        self._left = min(self._size, self._left + max(0, count))
        if self._left > 0:
            self._open.set()

    def close(self) -> None:
        """Nobody reads any more."""
        self._closed = True
        self._open.set()


class Incoming:
    """What has come of one stream, until it is read. `credit(count)` tells the sender that it was."""

    def __init__(self) -> None:
        self._queue: deque[Data] = deque()
        self._arrived = asyncio.Event()
        self._taken = 0
        self.held = 0  #: bytes that have come and weren't read
        self._over: ConnectionError | None = None
        self._ended = False

    @property
    def memory_bytes(self) -> int:
        """About how much it takes: an empty piece does, too."""
        return self.held + len(self._queue) * _PIECE_BYTES

    def put(self, data: Data) -> bool:
        """Keep one; False when the sender doesn't keep to the window."""
        self.held += len(data.data) + len(data.error)
        self._queue.append(data)
        self._arrived.set()
        return self.held <= 2 * STREAM_WINDOW and len(self._queue) <= STREAM_WINDOW // 64

    def fail(self, error: ConnectionError) -> None:
        """Nothing more will come: whoever reads on gets `error`."""
        self._over = error
        self._arrived.set()

    async def get(self) -> tuple[bytes | str | None, int]:
        """Return the next piece (None: the end) and how many bytes to give back to the sender now.

        Raises ConnectionError.
        """
        while not self._queue:
            if self._ended:
                return None, 0
            if self._over is not None:
                raise self._over
            self._arrived.clear()
            await self._arrived.wait()
        data = self._queue.popleft()
        if data.error:
            raise ConnectionResetError(data.error)
        self.held -= len(data.data)
        self._taken += len(data.data)
        back = 0
        if self._taken >= STREAM_WINDOW // 4:
            back, self._taken = self._taken, 0
        if data.end:
            self._ended = True
            if not data.data and not data.text:
                return None, back
        return data.content, back
