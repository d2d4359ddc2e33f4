"""Connections to a listening ZeroMQ socket, from below: strangers are few and short, and nobody fills our memory.

Owns who has connected, what each has sent, and what each has taken; libzmq itself bounds neither connections, nor the parts of one
message, nor what waits for one that doesn't read. Told by port.py. Must never break a connection that belongs to somebody else by now.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Callable
from typing import Final

import zmq
from msgspec import Struct, field

from incus_actors.client.wire import MESSAGE_BYTES_MAX
from incus_actors.transport.connections import peer_of, shut

STRANGERS_MAX: Final = 64  #: connections that have said nothing yet that we understand
SILENT_S: Final = 10.0  #: ... and for how long
LOOK_S: Final = 0.25
UNREAD_MAX: Final = 16 * MESSAGE_BYTES_MAX  #: bytes that came in without having been a whole message
#: Bytes that wait for a script beyond those that its windows allow: it says that it has read them
UNTAKEN_MAX: Final = 2 << 20
_OVERHEAD: Final = 128  #: of a message, at most
_COUNTERS = struct.Struct("=QQ")
_COUNTERS_AT: Final = 120  #: of tcpi_bytes_acked and tcpi_bytes_received in struct tcp_info


class _Visit(Struct):
    peer: object
    since: float = field(default_factory=time.monotonic)
    known: bool = False
    read: int = 0  #: bytes in whole messages
    written: int = 0  #: bytes of ours for it
    owed: int = 0  #: how many of them its windows let be under way


class Crowd:
    """By file descriptor. `cut_off(reason)` is told of each connection that is broken."""

    def __init__(self, cut_off: Callable[[str], None]) -> None:
        self._cut_off = cut_off
        self._visits: dict[int, _Visit] = {}

    def event(self, event: int, fd: int) -> None:
        """Take what the monitor of the socket tells."""
        if event == zmq.EVENT_ACCEPTED:
            self._visits[fd] = _Visit(peer_of(fd))
            strangers = [number for number, visit in self._visits.items() if not visit.known]
            if len(strangers) > STRANGERS_MAX:
                self._break(strangers[0], "too many connections that say nothing")
        elif event == zmq.EVENT_DISCONNECTED:
            self._visits.pop(fd, None)

    def heard(self, fd: int, size: int) -> None:
        """A whole message of a script has come."""
        visit = self._visits.get(fd)
        if visit is not None:
            visit.known = True
            visit.read += size + _OVERHEAD

    def told(self, fd: int, size: int, owed: int | None) -> None:
        """A message leaves for it. `owed`: bytes that are under way by what the script says; None: it has no session now."""
        visit = self._visits.get(fd)
        if visit is not None:
            visit.written += size
            visit.owed = visit.owed if owed is None else owed

    def left(self, fd: int) -> None:
        """Whoever it is has no session any more: a stranger again, unless he greets."""
        visit = self._visits.get(fd)
        if visit is not None:
            visit.known, visit.since = False, time.monotonic()

    def end(self, fd: int, reason: str) -> None:
        """Break a connection, if it is still there."""
        if fd in self._visits:
            self._break(fd, reason)

    def look(self) -> None:
        """Break what is silent, what sends a message without an end, and what doesn't read."""
        now = time.monotonic()
        for fd, visit in tuple(self._visits.items()):
            if not visit.known and now - visit.since > SILENT_S:
                self._break(fd, "a connection said nothing")
                continue
            counters = _counters(fd)
            if counters is None:
                continue
            taken, received = counters
            visit.written = max(visit.written, taken)  # encryption adds some
            if received - visit.read > UNREAD_MAX:
                self._break(fd, "a message without an end")
            elif visit.written - taken > visit.owed + UNTAKEN_MAX:
                self._break(fd, "what a script says to have read still waits for it")

    def _break(self, fd: int, reason: str) -> None:
        visit = self._visits.pop(fd)
        self._cut_off(reason)
        shut(fd, visit.peer)


def _counters(fd: int) -> tuple[int, int] | None:
    """Return how many bytes a TCP connection has delivered, and how many have come in; None for one that has gone."""
    try:
        with socket.socket(fileno=os.dup(fd)) as twin:
            info = twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
    except OSError:
        return None
    taken, received = (
        _COUNTERS.unpack_from(info, _COUNTERS_AT) if len(info) >= _COUNTERS_AT + _COUNTERS.size else (0, 0)
    )
    return int(taken), int(received)
