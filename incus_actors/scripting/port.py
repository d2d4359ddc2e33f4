"""One bound socket that scripts connect to: a ROUTER, and a session per connection.

Owns the socket and who is connected through it; door.py has one for this machine and one for the network. Whatever comes in, from
however many, costs what the limits here say and no more. Must never let a connection speak for another one.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import Final, Protocol

import msgspec
import zmq

from incus_actors import __version__
from incus_actors.client.wire import (
    MESSAGE_BYTES_MAX,
    SILENT_S,
    VERSION,
    Goodbye,
    Hello,
    Pong,
    Welcome,
    encode,
    from_script,
)
from incus_actors.model.caller import Caller
from incus_actors.scripting.crowd import Crowd
from incus_actors.scripting.house import House
from incus_actors.scripting.session import BrokenRulesError, Session
from incus_actors.scripting.shares import SESSIONS_MAX as EACH_MAX
from incus_actors.scripting.shares import TENANT_SESSIONS_MAX
from incus_actors.tasks import spawn
from incus_actors.transport.pump import Pump, PumpSet

_log = logging.getLogger(__name__)

SESSIONS_MAX: Final = 4096
READ_AT_ONCE: Final = 16  #: messages, each of up to a MiB, before others have their turn
PARTS_AT_ONCE: Final = 256
LINGER_MS: Final = 200
ANSWER_S: Final = 2.0
CHANGES_OF_TRUST: Final = ("certificates.delete", "certificates.replace", "certificates.update")
GONE_S: Final = (0.05, 1.0)


class Doorkeeper(Protocol):
    """Knows who is at the other end of a connection."""

    def name_of(self, frame: zmq.Frame) -> str:
        """Return who has sent this, the same for each message of a connection. Raises BrokenRulesError."""

    def caller(self, name: str) -> Caller:
        """Return the caller with the rights of now."""

    def bar(self, name: str) -> None:
        """Let no new connection of this caller in for a while."""


class _Seat(msgspec.Struct, eq=False):
    """Who has greeted over a connection. `fd`: its descriptor; `caller`: with the rights of then."""

    name: str
    session: Session
    fd: int
    caller: Caller


class Port:
    """`welcome()` is what a member says of itself: its name, and which daemon it is."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        house: House,
        doorkeeper: Doorkeeper,
        welcome: Callable[[], tuple[str, str]],
        counters: Counter[str],
    ) -> None:
        self._house = house
        self._doorkeeper = doorkeeper
        self._welcome = welcome
        self._counters = counters
        self._seats: dict[bytes, _Seat] = {}
        self._closed = self._looking = False
        self.pumps = PumpSet()
        socket = self.socket = context.socket(zmq.ROUTER)
        socket.setsockopt(zmq.LINGER, LINGER_MS)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        socket.setsockopt(zmq.SNDHWM, 0)  # the windows bound what waits, in bytes
        socket.setsockopt(zmq.RCVHWM, 1000)
        socket.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
        #: Of the network: who may open a socket of this machine is trusted with everything
        self.crowd: Crowd | None = None
        self._pump: Pump | None = None
        self._upkeep: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Serve who connects; the socket is bound."""
        self._pump = Pump(self.pumps, self.socket, self._read, batch=READ_AT_ONCE)
        self._upkeep = spawn(self._forget_silent(), name="scripting upkeep")

    def close(self) -> None:
        """Tell the scripts, and end."""
        if self._upkeep is not None:
            self._upkeep.cancel()
        self.forget()
        self._closed = True
        if self._pump is not None:
            self._pump.close()
        self.pumps.close()
        self.socket.close()

    def event(self, event: int, fd: int) -> None:
        """Take what the monitor of the socket tells."""
        if self.crowd is not None:
            self.crowd.event(event, fd)
        if event == zmq.EVENT_DISCONNECTED:  # libzmq lets go of the connection a moment after it has said so
            for after_s in GONE_S:
                asyncio.get_running_loop().call_later(after_s, self._is_there, fd)

    def _is_there(self, fd: int) -> None:
        """Say something to whom this descriptor belonged: that ends the session of who has gone. Another one may have the number by now."""
        for seat in tuple(self._seats.values()):
            if seat.fd == fd:
                seat.session.tell(Pong())

    def forget(self) -> None:
        """Forget every script, as a new daemon would have: each greets again and goes on."""
        for identity in tuple(self._seats):
            self._cut(identity, "not connected", final=False)

    def look_again(self, there: Collection[str]) -> None:
        """Rights have changed: who has none any more is cut off now, who has less to what is `there`, the projects, greets again: what he
        listens to was opened with more."""
        for identity, seat in tuple(self._seats.items()):
            now = self._doorkeeper.caller(seat.name)
            if not now.trusted:
                spawn(self._send_away(identity, seat), name="a script whose key is trusted no more")
                continue
            seat.caller = seat.caller.among(there)
            if now.has_lost(seat.caller):
                self._cut(identity, "this key may do less now", final=False)

    async def _send_away(self, identity: bytes, seat: _Seat) -> None:
        """Cut off somebody who is not trusted any more. Who has seen to that himself is told first that it is done."""
        if answers := seat.session.finish(CHANGES_OF_TRUST):
            await asyncio.wait(answers, timeout=ANSWER_S)
        if self._seats.get(identity) is seat:
            self._refuse(identity, "this key is not trusted any more")

    # -- one message ------------------------------------------------------------------------------------------------

    def _read(self) -> bool:
        if self.socket.getsockopt(zmq.RCVMORE):
            self._discard()
            return True
        try:
            identity = self.socket.recv(zmq.DONTWAIT)
        except zmq.Again:
            return False
        frame = self.socket.recv(zmq.DONTWAIT, copy=False)
        fd = int(frame.get(zmq.SRCFD))
        try:
            if frame.more:
                if not self._discard():
                    self._bar(frame, fd)
                raise BrokenRulesError("a message has one part")
            self._take(identity, frame, fd)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
            self._refuse(identity, f"not understood: {error}", fd)
        except BrokenRulesError as error:
            self._refuse(identity, str(error), fd)
        return True

    def _discard(self) -> bool:
        """Drop some parts of the message that is being read; return whether those were its last. It may have half a million."""
        return any(not self.socket.recv(zmq.DONTWAIT, copy=False).more for _ in range(PARTS_AT_ONCE))

    def _bar(self, frame: zmq.Frame, fd: int) -> None:
        """No other script is heard until such a message is through: who sends one can't send the next."""
        self._doorkeeper.bar(self._doorkeeper.name_of(frame))
        if self.crowd is not None:
            self.crowd.end(fd, "a message of many parts")

    def _take(self, identity: bytes, frame: zmq.Frame, fd: int) -> None:
        message = from_script(frame.bytes)
        name = self._doorkeeper.name_of(frame)
        seat = self._seats.get(identity)
        if seat is not None and seat.name == name:
            seat.session.heard_at = time.monotonic()
            if self.crowd is not None:
                self.crowd.heard(fd, len(frame))
            seat.session.take(message)
        elif seat is not None:
            raise BrokenRulesError("this connection is somebody else's")
        elif not isinstance(message, Hello):
            self._send(identity, encode(Goodbye("not connected")), fd)
        elif message.version != VERSION:
            raise BrokenRulesError(f"this member speaks version {VERSION} of the scripting protocol")
        else:
            session = self._session(identity, name)
            if self.crowd is not None:  # only who has a session is no stranger any more
                self.crowd.heard(fd, len(frame))
            self._seats[identity] = _Seat(name, session, fd, session.caller)
            member, daemon = self._welcome()
            now_ms = time.time_ns() // 1_000_000
            session.tell(Welcome(VERSION, member, __version__, daemon, now_ms))

    def _session(self, identity: bytes, name: str) -> Session:
        """Return a new session for a connection. Raises BrokenRulesError if there may be none."""
        caller = self._doorkeeper.caller(name)
        if not caller.trusted:
            raise BrokenRulesError("this key is not trusted")
        if len(self._seats) >= SESSIONS_MAX:
            raise BrokenRulesError(f"{SESSIONS_MAX} scripts are connected")
        share = self._house.shares.of(name.partition(" ")[0])  # wherever he comes from
        most = TENANT_SESSIONS_MAX if caller.limited else EACH_MAX
        if share.sessions >= most:
            raise BrokenRulesError(f"{most} scripts of yours are connected")
        return Session(
            lambda: self._doorkeeper.caller(name), self._house, lambda data: self._send(identity, data), share
        )

    def _refuse(self, identity: bytes, reason: str, fd: int = -1) -> None:
        self._counters["refused"] += 1
        _log.info("a script was cut off: %s", reason)
        self._cut(identity, reason, final=True, fd=fd)

    def _cut(self, identity: bytes, reason: str, *, final: bool, fd: int = -1) -> None:
        seat = self._seats.pop(identity, None)
        if seat is not None:
            seat.session.close()
            fd = seat.fd
            if self.crowd is not None:
                self.crowd.left(fd)
        self._send(identity, encode(Goodbye(reason, final)), fd)

    def _send(self, identity: bytes, data: bytes, fd: int = -1) -> None:
        """Send to a connection. `fd`: its descriptor, if it has no session."""
        if self._closed:
            return
        seat = self._seats.get(identity)
        if self.crowd is not None:
            owed = None if seat is None else seat.session.under_way
            self.crowd.told(fd if seat is None else seat.fd, len(data), owed)
        try:
            self.socket.send_multipart((identity, data), zmq.DONTWAIT)
        except zmq.ZMQError:  # its connection has gone
            if seat is not None:
                del self._seats[identity]
                seat.session.close()
        if not self._looking:  # sending may have taken the signal that something has come in
            self._looking = True
            asyncio.get_running_loop().call_soon(self._look)

    def _look(self) -> None:
        self._looking = False
        if self._pump is not None and not self._closed:
            self._pump.read()

    async def _forget_silent(self) -> None:
        while True:
            await asyncio.sleep(SILENT_S / 3)
            before = time.monotonic() - SILENT_S
            for identity, seat in tuple(self._seats.items()):
                if seat.session.heard_at < before:
                    self._cut(identity, f"nothing was heard for {SILENT_S:.0f} seconds", final=False)
