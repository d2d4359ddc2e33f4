"""Where scripts connect: a socket for this machine, and one for the network if that is configured.

Owns both, and what their sessions share. Started and stopped by the daemon; decides nothing: who may do what is decided where HTTPS
asks, too. The network is off by default, and open to keys in the trust store only.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

import zmq
from zmq.utils import z85

from incus_actors.client.wire import SOCKET_NAME
from incus_actors.errors import MemberError
from incus_actors.gateway.access import Access
from incus_actors.model.caller import Caller
from incus_actors.model.config_values import is_wildcard, split_address
from incus_actors.scripting.crowd import LOOK_S, Crowd
from incus_actors.scripting.house import House
from incus_actors.scripting.port import Port
from incus_actors.scripting.session import BrokenRulesError
from incus_actors.services.server.scripting import PORT
from incus_actors.sockets import Context
from incus_actors.tasks import spawn
from incus_actors.transport.pump import Monitor
from incus_actors.transport.tally import Tally
from incus_actors.transport.zap import Allowlist, ZapHandler

_log = logging.getLogger(__name__)

_UNIX_PATH_MAX: Final = 107
_DOMAIN: Final = "scripting"
_HANDSHAKE_MS: Final = 5000
_BARRED_S: Final = 60.0


class LocalUsers:
    """Whoever could open our socket on this machine."""

    def __init__(self, user_caller: Callable[[int], Caller]) -> None:
        self._user_caller = user_caller

    def name_of(self, frame: zmq.Frame) -> str:
        """Return the number of the user. Raises BrokenRulesError when libzmq can't tell."""
        address = str(frame.get("Peer-Address")).split(":")
        if len(address) < 4 or not address[-3].isdigit():
            raise BrokenRulesError("who connects is unknown")
        return address[-3]

    def caller(self, name: str) -> Caller:
        """Return the caller."""
        return self._user_caller(int(name))

    def bar(self, name: str) -> None:
        """Do nothing: who may open the socket is trusted with everything."""


class TrustedKeys(Allowlist):
    """Keys of the trust store, as of now; what ZAP asks, and each message after it."""

    def __init__(self, access: Access) -> None:
        super().__init__()
        self._access = access
        self._barred_until: dict[str, float] = {}

    def member_of(self, key_hex: str) -> int | None:
        """Return something if this key may connect."""
        if time.monotonic() < self._barred_until.get(key_hex, 0):
            return None
        return 1 if self._access.script_caller(key_hex, "").trusted else None

    def name_of(self, frame: zmq.Frame) -> str:
        """Return the key, and from where it comes. Raises BrokenRulesError."""
        try:
            return f"{frame.get('User-Id')} {frame.get('Peer-Address')}"
        except zmq.ZMQError:
            raise BrokenRulesError("who connects is unknown") from None

    def caller(self, name: str) -> Caller:
        """Return the caller with the rights of now."""
        return self._access.script_caller(*name.split(" ", 1))

    def bar(self, name: str) -> None:
        """Refuse new connections with this key for a minute."""
        self._barred_until[name.partition(" ")[0]] = time.monotonic() + _BARRED_S


class Door:
    """`user_caller(uid)` says who a local user is, `location()` the name of this member, `access` knows the keys."""

    def __init__(
        self,
        house: House,
        *,
        user_caller: Callable[[int], Caller],
        location: Callable[[], str],
        access: Access | None = None,
        daemon: str = "",
    ) -> None:
        self._house = house
        self._user_caller = user_caller
        self._location = location
        self._access = access
        self._daemon = daemon or secrets.token_hex(8)
        self._local: _Opened | None = None
        self._network: _Network | None = None
        self._path: Path | None = None
        self._tally = Tally(_DOMAIN, _log)
        self.counters = self._tally.counts  #: of who was refused or cut off

    def open(self, directory: Path, beside: Path) -> None:
        """Listen in `directory`, for the group that the socket `beside` is open to. Raises MemberError, OSError."""
        path = directory / SOCKET_NAME
        if len(os.fsencode(path)) > _UNIX_PATH_MAX:
            raise MemberError(
                f"The path of the scripting socket is too long: {path}", remedy="choose a shorter INCUS_DIR"
            )
        opened = _Opened(self._port)
        previous = os.umask(0o177)  # never open for others, not even before chmod
        try:
            opened.port.socket.bind(f"ipc://{path}")
        except zmq.ZMQError as error:
            raise MemberError(f"Failed to listen on {path}: {error}") from error
        finally:
            os.umask(previous)
        os.chown(path, -1, beside.stat().st_gid)
        path.chmod(0o660)
        self._path, self._local = path, opened
        opened.port.start()

    def _port(self, context: zmq.Context[zmq.Socket[bytes]]) -> Port:
        return Port(context, self._house, LocalUsers(self._user_caller), self._welcome, self.counters)

    def _welcome(self) -> tuple[str, str]:
        return self._location(), self._daemon

    async def listen(self, address: str, secret: bytes) -> None:
        """Listen at `address` ("": nowhere) with this key; doing it again changes nothing. Raises MemberError."""
        if self._network is not None:
            if self._network.is_at(address, secret):
                return
            network, self._network = self._network, None
            await network.close()
        if address and self._access is not None:
            keys = TrustedKeys(self._access)
            self._network = _Network(
                address,
                secret,
                keys,
                lambda context: Port(context, self._house, keys, self._welcome, self.counters),
                self._cut_off,
                self._tally,
            )
            _log.info("listening for scripts on %s", address)

    @property
    def endpoint(self) -> str:
        """Where the network reaches us, "" for nowhere."""
        return "" if self._network is None else self._network.endpoint

    def _cut_off(self, reason: str) -> None:
        self.counters["cut_off"] += 1
        _log.info("a connection of a script was cut off: %s", reason)

    def look_again(self, there: Collection[str]) -> None:
        """The trust store has changed, or which projects are `there`."""
        if self._network is not None:
            self._network.port.look_again(there)

    def forget(self) -> None:
        """Forget every script, as a new daemon would have: each greets again and goes on."""
        for opened in (self._local, self._network):
            if opened is not None:
                opened.port.forget()

    async def close(self) -> None:
        """Tell the scripts, and end."""
        network, self._network = self._network, None
        if network is not None:
            await network.close()
        local, self._local = self._local, None
        if local is not None:
            await local.close()
        if self._house.claims is not None:
            self._house.claims.close()
        if self._path is not None:
            self._path.unlink(missing_ok=True)


class _Opened:
    """A port with a context of its own: what happens in one costs the other nothing."""

    def __init__(self, port: Callable[[zmq.Context[zmq.Socket[bytes]]], Port]) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = Context(io_threads=1)
        self.port = port(self._context)
        self._monitor = Monitor(self.port.pumps, self.port.socket, self.port.event)

    def _shut(self) -> None:
        self._monitor.close()
        self.port.close()

    async def close(self) -> None:
        """Close the port and end the context."""
        self._shut()
        await asyncio.to_thread(self._context.term)


class _Network(_Opened):
    """Listens on TCP with CURVE. Raises MemberError."""

    def __init__(
        self,
        address: str,
        secret: bytes,
        keys: TrustedKeys,
        port: Callable[[zmq.Context[zmq.Socket[bytes]]], Port],
        cut_off: Callable[[str], None],
        tally: Tally,
    ) -> None:
        super().__init__(port)
        self._at = (address, secret)
        pumps, socket = self.port.pumps, self.port.socket
        self._zap = ZapHandler(self._context, pumps, _DOMAIN, keys, tally)
        socket.curve_server = 1
        socket.curve_secretkey = z85.encode(secret)
        socket.setsockopt_string(zmq.ZAP_DOMAIN, _DOMAIN)
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)  # without a handler nobody gets in, instead of everybody
        socket.setsockopt(zmq.HANDSHAKE_IVL, _HANDSHAKE_MS)
        socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
        host, number = split_address(address, PORT)
        socket.setsockopt(zmq.IPV6, int(":" in host or (is_wildcard(host) and host != "0.0.0.0")))  # noqa: S104
        self._crowd = self.port.crowd = Crowd(cut_off)
        literal = "*" if is_wildcard(host) else f"[{host}]" if ":" in host else host
        try:
            socket.bind(f"tcp://{literal}:{number}")
        except zmq.ZMQError as error:
            self._shut()
            self._context.destroy(0)
            raise MemberError(f'Cannot listen for scripts on "{address}": {error}') from error
        self.endpoint = socket.getsockopt_string(zmq.LAST_ENDPOINT).rstrip("\0")
        self._looking = spawn(self._look(), name="connections of scripts")
        self.port.start()

    def is_at(self, address: str, secret: bytes) -> bool:
        """Return whether this is what is wanted."""
        return self._at == (address, secret)

    async def _look(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            self._crowd.look()

    def _shut(self) -> None:
        self._zap.close()
        super()._shut()

    async def close(self) -> None:
        """Close everything."""
        self._looking.cancel()
        await super().close()
