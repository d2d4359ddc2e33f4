"""What strangers, tenants and instances send is read a little at a time, whatever it is made of.

A quarter of a MiB in chunks, records or frames of a byte takes the event loop a tenth of a second, and everybody whose turn it is in one look
at the sockets is read: some dozens of connections would keep a member from everything else for seconds. Owns whose turn it is; used by the
listeners, the instances' sockets and their agents, and for tenants' servers. Must never let administrators, members or those who only just arrive wait for anybody.
"""

from __future__ import annotations

import asyncio
import errno
import math
import socket
import time
from typing import Final

READ_BYTES: Final = 32 << 10  #: at once, and LEAST_BYTES as long as that is dear
LEAST_BYTES: Final = 4 << 10
TURN_S: Final = 0.01  #: for all of them in one turn of the loop
DEAR_S: Final = 0.001  #: to take it in; what becomes of it takes twice as long. Usual data takes a tenth
#: Of a websocket: aiohttp keeps a message until it is whole, and a tenant may have hundreds that never are
TENANT_MESSAGE_BYTES_MAX: Final = 1 << 20


class Pace:
    """Of many who have something to say at the same time. Who had to wait comes first in the next turn."""

    def __init__(self) -> None:
        self._line: dict[PacedSocket, None] = {}
        self._asked: set[PacedSocket] = set()
        self._until_s = 0.0  #: in this turn of the loop; whoever is read first may be read later, too
        self._spent_s = 0.0  #: of the processor, when this turn began
        self.read_bytes = READ_BYTES  #: at once, now

    def socket(self, family: int, kind: int, protocol: int = 0) -> PacedSocket:
        """Return a new socket that is one of them."""
        made = PacedSocket(family, kind, protocol)
        made.pace = self
        return made

    def may_read(self, one: PacedSocket) -> bool:
        """Return whether it is the turn of this one; if not, it is to ask again in the next turn of the loop."""
        loop = asyncio.get_running_loop()
        if not self._asked:
            self._until_s, self._spent_s = math.inf, time.thread_time()
            loop.call_soon(self._next_turn)
        self._asked.add(one)
        if next(iter(self._line), one) is one and loop.time() < self._until_s:
            self._until_s = min(self._until_s, loop.time() + TURN_S)
            self._line.pop(one, None)
            return True
        self._line.setdefault(one)
        return False

    def _next_turn(self) -> None:
        """Who has not asked has nothing to say any more, or has gone."""
        is_dear = time.thread_time() - self._spent_s > DEAR_S
        self.read_bytes = max(LEAST_BYTES, self.read_bytes // 2) if is_dear else min(READ_BYTES, self.read_bytes * 2)
        while (first := next(iter(self._line), None)) is not None and first not in self._asked:
            del self._line[first]
        self._asked.clear()


class PacedSocket(socket.socket):
    """A connection of which little is read at once (`is_short`), and in turns with others, if it has a `pace`."""

    pace: Pace | None = None
    is_short = True

    def most(self, wanted: int) -> int:
        """Return how many of the wanted bytes may be read now. Raises BlockingIOError if none may."""
        if self.pace is None:
            return min(wanted, READ_BYTES) if self.is_short else wanted
        if not self.pace.may_read(self):
            raise BlockingIOError(errno.EAGAIN, "others have their turn first")
        return min(wanted, self.pace.read_bytes)

    def recv(self, bufsize: int, flags: int = 0, /) -> bytes:
        """See socket.socket."""
        return super().recv(self.most(bufsize), flags)

    def recv_into(self, buffer: bytearray | memoryview, nbytes: int = 0, flags: int = 0) -> int:  # type: ignore[override]
        """See socket.socket."""
        return super().recv_into(buffer, self.most(nbytes or len(buffer)), flags)
