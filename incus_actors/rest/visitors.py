"""Connections from the network: strangers cost little, and never what the cluster needs for itself.

Owns the count of all connections that the HTTPS listeners have accepted, and which of them have shown a trusted
certificate. Called by the listeners for each connection and by the middleware for each request. Must never close a
connection that somebody trusted has made, nor let strangers have the last descriptors.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import resource
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from ipaddress import ip_network
from typing import Final

from aiohttp import web
from msgspec import Struct, field

from incus_actors.gateway.silence import give_up_after
from incus_actors.model.caller import Caller
from incus_actors.pacing import Pace, PacedSocket

_log = logging.getLogger(__name__)

STRANGERS_MAX: Final = 64  #: connections without a trusted certificate, handshakes under way included
TENANT_MAX: Final = 512  #: connections with one certificate that is limited to projects
SILENT_S: Final = 15.0  #: a stranger that has no complete request under way for this long is sent away
DEAD_S: Final = 30.0  #: a host that has acknowledged nothing for this long has lost its power
#: asyncio leaves 256 KiB in a cycle of references for each handshake that fails, and a busy daemon collects the old ones
#: every two minutes (daemon/garbage.py): after so many strangers it is done at once.
GONE_MAX: Final = 100
GREETING_MS: Final = 200  #: in a crowd a client has so long for its ClientHello
_GREETING_BYTES: Final = 50  #: none is shorter
_SINCE_SENT: Final = struct.Struct("=44xI")  #: tcpi_last_data_sent of struct tcp_info
TELL_S: Final = 60.0  #: how often the log says that strangers are sent away


class AcceptedSocket(PacedSocket):
    """A connection that says when it is closed, whoever does it."""

    on_close: Callable[[], None] | None = None

    def close(self) -> None:
        """Close, and tell once."""
        super().close()
        told, self.on_close = self.on_close, None
        if told is not None:
            told()


class Visit(Struct, eq=False):
    """One connection. `since`: monotonic time at which it was accepted, or its last request ended."""

    socket: AcceptedSocket
    host: str  #: the address, of IPv6 the network: one customer has a whole one
    since: float = field(default_factory=time.monotonic)
    asking: int = 0  #: requests whose headers are complete and whose answer isn't
    trusted: bool = False
    may_pause: bool = False  #: it was trusted once, and may read as slowly as it likes
    tenant: str = ""  #: fingerprint of a certificate that is limited to projects
    caller: Caller | None = None  #: who asks, with the rights that the present request began with


def descriptors_for_visits() -> int:
    """Return how many connections there may be: half of what this process may have open is for the cluster's own work."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(soft // 2, 64) if soft != resource.RLIM_INFINITY else 1 << 19


class Visitors:
    """All connections of one daemon's listeners, by file descriptor."""

    def __init__(
        self,
        *,
        strangers_max: int = STRANGERS_MAX,
        tenant_max: int = TENANT_MAX,
        most: int | None = None,
        silent_s: float = SILENT_S,
    ) -> None:
        self._tenant_max = tenant_max
        self._tenants: dict[str, dict[Visit, None]] = {}  #: fingerprint → its connections, the oldest first
        self._strangers_max = strangers_max
        self._most = descriptors_for_visits() if most is None else most
        self._silent_s = silent_s
        self._visits: dict[int, Visit] = {}
        self._strangers: dict[Visit, None] = {}  #: in the order in which they came
        self._pace = Pace()
        self._sent_away = 0
        self._gone = 0  #: strangers since garbage was collected for their sake
        self._told_at = float("-inf")

    @property
    def strangers(self) -> int:
        """How many connections have shown no trusted certificate yet."""
        return len(self._strangers)

    @property
    def crowded(self) -> bool:
        """Whether so many strangers are here that whoever comes is probably another one."""
        return len(self._strangers) >= self._strangers_max // 2

    def admit(self, accepted: socket.socket, host: str) -> socket.socket | None:
        """Return the connection as it is to be used, or None: it is closed, as there are too many.

        When there are too many strangers the oldest of the host that has most of them makes room: who is only about to
        show its certificate is young, and comes from elsewhere than a flood.
        """
        if self.crowded and _is_mute(accepted):
            accepted.close()  # before it costs a handshake
            return None
        while len(self._strangers) >= self._strangers_max or (len(self._visits) >= self._most and self._strangers):
            self._send_away(self._least_missed())
        if len(self._visits) >= self._most:
            accepted.close()
            self._tell(f"{self._most} connections are open: more are refused")
            return None
        connection = AcceptedSocket(accepted.family, accepted.type, accepted.proto, fileno=accepted.detach())
        number, visit = connection.fileno(), Visit(connection, _crowd_of(host))
        connection.on_close = lambda: self._closed(number, visit)
        self._visits[number] = visit
        self._strangers[visit] = None
        asyncio.get_running_loop().call_later(self._silent_s, self._look, visit)
        return connection

    def of(self, transport: asyncio.BaseTransport | None) -> Visit | None:
        """Return the visit that a transport belongs to; None for a unix socket, or when it has ended."""
        connection = None if transport is None else transport.get_extra_info("socket")
        return None if connection is None else self._visits.get(connection.fileno())

    def recognise(self, visit: Visit, *, trusted: bool, tenant: str = "", waits: bool = False) -> None:
        """Note whether the certificate of this connection is trusted now; `tenant`: its fingerprint if it is limited to projects.
        Nobody like that can take the connections that others need: it loses one that is idle, or this one. `waits`: it is read in turns with
        them, whoever it is."""
        is_free = trusted and not tenant and not waits
        visit.socket.pace, visit.socket.is_short = None if is_free else self._pace, not is_free
        if tenant != visit.tenant:
            self._leave(visit)
            visit.tenant = tenant
            if tenant:
                self._tenants.setdefault(tenant, {})[visit] = None
        theirs = self._tenants.get(tenant, {})
        if len(theirs) > self._tenant_max:
            self._tell(f"a client limited to projects has {self._tenant_max} connections: it gets no more")
            self._end(next((one for one in theirs if not one.asking), visit))
        if trusted and not visit.may_pause:
            visit.may_pause = True
            give_up_after(visit.socket, DEAD_S)
        if visit.trusted == trusted:
            return
        visit.trusted = trusted
        if trusted:
            self._strangers.pop(visit, None)
        else:
            self._strangers[visit] = None
            asyncio.get_running_loop().call_later(self._silent_s, self._look, visit)

    @contextlib.contextmanager
    def asking(self, transport: asyncio.BaseTransport | None) -> Iterator[None]:
        """While a request is being answered its connection is not silent."""
        visit = self.of(transport)
        if visit is None:
            yield
            return
        visit.asking += 1
        try:
            yield
        finally:
            visit.asking -= 1
            visit.since = time.monotonic()

    def look_again(self, has_lost: Callable[[Caller], bool], there: Collection[str]) -> None:
        """Rights have changed: whoever `has_lost` some to what is `there`, the projects, gets no more events, nor goes on with commands and
        files. What is idle is asked for its rights with its next request."""
        for visit in tuple(self._visits.values()):
            if visit.asking and visit.caller is not None:
                visit.caller = visit.caller.among(there)
                if has_lost(visit.caller):
                    self._end(visit)

    def spare(self, transport: asyncio.BaseTransport | None) -> None:
        """The present request of a connection changes who is trusted, maybe who asks: that one still gets its answer."""
        visit = self.of(transport)
        if visit is not None:
            visit.caller = None

    def _leave(self, visit: Visit) -> None:
        theirs = self._tenants.get(visit.tenant, {})
        theirs.pop(visit, None)
        if not theirs:
            self._tenants.pop(visit.tenant, None)

    def _closed(self, number: int, visit: Visit) -> None:
        if self._visits.get(number) is visit:
            del self._visits[number]
        self._leave(visit)
        self._strangers.pop(visit, None)
        if not visit.trusted:
            self._gone += 1
        if self._gone >= GONE_MAX:
            self._gone = 0
            asyncio.get_running_loop().call_soon(gc.collect)

    def _look(self, visit: Visit) -> None:
        """Send a stranger away that has been silent for too long; else look again when it could have been."""
        if visit not in self._strangers:
            return
        left_s = visit.since + self._silent_s - time.monotonic()
        if visit.asking:
            left_s = self._silent_s
        if left_s <= 0:
            self._send_away(visit)
        else:
            asyncio.get_running_loop().call_later(left_s, self._look, visit)

    def _least_missed(self) -> Visit:
        crowd = Counter(visit.host for visit in self._strangers)
        host = max(crowd, key=crowd.__getitem__)
        its = [visit for visit in self._strangers if visit.host == host]
        return next((visit for visit in its if not visit.asking), its[0])

    def _send_away(self, visit: Visit) -> None:
        self._end(visit)
        self._sent_away += 1
        self._tell(f"{self._sent_away} connections without a trusted certificate were closed, lately from {visit.host}")

    def _end(self, visit: Visit) -> None:
        """End a connection from below: its transport sees that nothing comes any more, and closes it."""
        self._closed(visit.socket.fileno(), visit)  # its place is free: it ends within a moment, or TLS_CLOSE_S
        with contextlib.suppress(OSError):  # it has ended by itself
            visit.socket.shutdown(socket.SHUT_RDWR)

    def _tell(self, text: str) -> None:
        if time.monotonic() - self._told_at >= TELL_S:
            self._told_at = time.monotonic()
            _log.warning("%s", text)


def _is_mute(accepted: socket.socket) -> bool:
    """Return whether it has had time to greet, and hasn't. During a flood the kernel answers with SYN cookies, and hands connections over
    before their first bytes, also those of friends."""
    try:
        (waited_ms,) = _SINCE_SENT.unpack(accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SINCE_SENT.size))
        peek = socket.MSG_PEEK | socket.MSG_DONTWAIT
        return waited_ms >= GREETING_MS and len(accepted.recv(_GREETING_BYTES, peek)) < _GREETING_BYTES
    except OSError as error:
        return isinstance(error, BlockingIOError | ConnectionError)


def _crowd_of(host: str) -> str:
    return host if ":" not in host or host.startswith("::ffff:") else str(ip_network((host, 64), strict=False))


VISITORS: web.AppKey[Visitors] = web.AppKey("visitors", Visitors)
