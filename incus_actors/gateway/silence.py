"""TCP connections that end soon when the other host is dead, and never because who reads there is slow.

Owns that verdict, and the wait before a close. Not by TCP_USER_TIMEOUT: Linux counts against it also the time in which a living peer has no room.
Called for trusted visitors and for connections to other members. Must never hold a socket for long after it was closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import socket
import struct
from typing import Final

#: Of struct tcp_info: state, retransmits, unanswered probes, ms since data was last sent, ms since the last acknowledgement
_INFO: Final = struct.Struct("=BxBB40xI8xI")
_UNCONNECTED: Final = (2, 7)  #: states: it dials, or is closed
_PROBES_MAX: Final = 3
_SIOCOUTQ, _SIOCOUTQNSD = 0x5411, 0x894B
_LOOK_S: Final = 0.1


def give_up_after(connection: socket.socket, silent_s: float) -> None:
    """End a connection when the other host has answered nothing for so long. It needs SO_KEEPALIVE for that while it is idle."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
    asyncio.get_running_loop().call_later(silent_s, _look, connection, silent_s)


def _look(connection: socket.socket, silent_s: float) -> None:
    if connection.fileno() < 0:
        return
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
    state, retransmits, probes, sent_ms, heard_ms = _INFO.unpack(info)
    left_s = silent_s - heard_ms / 1000
    is_asked = probes >= _PROBES_MAX or (retransmits > 0 and sent_ms < heard_ms)  # who has no room is asked seldom
    if left_s <= 0 and is_asked and state not in _UNCONNECTED:
        with contextlib.suppress(OSError):  # it has ended by itself
            connection.shutdown(socket.SHUT_RDWR)
        return
    asyncio.get_running_loop().call_later(max(left_s, silent_s / 12), _look, connection, silent_s)


def is_backed_up(transport: asyncio.BaseTransport | None) -> bool:
    """Return whether something that was written still waits here for the other side to take it."""
    connection = None if transport is None or transport.is_closing() else transport.get_extra_info("socket")
    if connection is None or connection.fileno() < 0:
        return False
    question = _SIOCOUTQ if connection.family == socket.AF_UNIX else _SIOCOUTQNSD
    return fcntl.ioctl(connection.fileno(), question, bytes(4)) != bytes(4)


async def all_sent(transport: asyncio.BaseTransport | None) -> None:
    """Return when a TLS connection can be closed: asyncio gives that a few seconds, and then throws away what a slow reader has not taken."""
    while transport is not None and is_backed_up(transport) and transport.get_extra_info("ssl_object"):  # noqa: ASYNC110
        await asyncio.sleep(_LOOK_S)  # the kernel doesn't tell
