"""/dev/incus/sock: the small API that an instance has for itself.

Owns one socket per running instance, in a directory that only this instance is given, so that nobody has to be asked who
he is. Told by InstanceActor who runs and what has changed; asks services/instances/guests.py. A guest is a stranger: it
gets few connections, little time, and never an answer about another one. All guests of a project wait for their turn in one line.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import msgspec
from aiohttp import WSMsgType, web

from incus_actors import lazy
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.guest_sockets import GuestSockets
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.errors import ApiError, BadRequestError, NotFoundError
from incus_actors.gateway.events.hub import timestamp
from incus_actors.gateway.image_transfer import write_file
from incus_actors.gateway.turnstile import Turnstile
from incus_actors.pacing import Pace, PacedSocket
from incus_actors.rest.routes.images.image_routes import export_split
from incus_actors.services.instances.guests import GuestService, Known, known
from incus_actors.tasks import let_others, spawn

with lazy.imports():
    from incus_actors.gateway.websockets import check_handshake, keepalive

if TYPE_CHECKING:
    import socket

    from incus_actors.actors.host import Host
    from incus_actors.state.queries.instances import InstanceRecord

_log = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 32  #: of one instance
HEADERS_MAX: Final = 24  #: of 8 KiB each, which are kept until the last one has come
BODY_BYTES_MAX: Final = 4096
BODY_S: Final = 10.0
CLOSE_S: Final = 0.2  #: for answers that are on their way when an instance stops
EVENTS_BYTES_MAX: Final = 1 << 20  #: that wait for a slow listener
_KINDS = frozenset({"config", "device"})


class _Listener:
    """A websocket inside, and the events that wait for it. Who is so slow that they are too much is cut off, and has to ask again."""

    def __init__(self, kinds: frozenset[str], transport: asyncio.BaseTransport | None) -> None:
        self._kinds = kinds
        self._transport = transport
        self._waiting: asyncio.Queue[bytes] = asyncio.Queue()
        self._size_bytes = 0

    def offer(self, kind: str, event: bytes) -> bool:
        """Queue an event if it is of interest; return False when there is no room: the connection is gone then."""
        if kind not in self._kinds:
            return True
        if self._size_bytes + len(event) > EVENTS_BYTES_MAX:
            if isinstance(self._transport, asyncio.WriteTransport):
                self._transport.abort()  # it doesn't read: a close frame would wait behind everything else
            return False
        self._size_bytes += len(event)
        self._waiting.put_nowait(event)
        return True

    async def next(self) -> bytes:
        """Return the next event, when there is one."""
        event = await self._waiting.get()
        self._size_bytes -= len(event)
        return event


class _Guest(msgspec.Struct, eq=False):
    """One running instance: its number in drivers/guest_sockets.py, who is connected, who listens, and what it was last told."""

    known: Known
    http: web.Server | None = None
    door: int = 0
    listeners: set[_Listener] = msgspec.field(default_factory=set)


class GuestApi:
    """actors.host.Guests over aiohttp."""

    def __init__(self, host: Host, service: GuestService) -> None:
        self._host = host
        self._service = service
        self._guests: dict[int, _Guest] = {}
        self._sockets = GuestSockets()
        self._turnstile, self._pace = Turnstile(), Pace()

    # --- told by InstanceActor --------------------------------------------------------------------------------

    async def opened(self, record: InstanceRecord) -> None:
        """Listen for an instance that runs, or is about to. What can't be is logged: it runs without."""
        spec = self._host.status_spec(record)
        directory = self._host.driver.guest_directory(spec)
        if directory is None:
            return
        await self.closed(record.id)
        guest = self._guests[record.id] = _Guest(known(record))
        guest.http = web.Server(
            partial(self._handle, guest),
            keepalive_timeout=15,
            access_log=None,
            auto_decompress=False,
            max_headers=HEADERS_MAX,
        )
        try:
            guest.door = await self._sockets.open(
                directory, CONNECTIONS_MAX, partial(_connected, guest.http, self._pace)
            )
        except DriverError as error:
            _log.warning("instance %s has no /dev/incus/sock: %s", record.name, error)
            if self._guests.get(record.id) is guest:
                del self._guests[record.id]
            return
        if self._guests.get(record.id) is not guest:  # it has stopped meanwhile
            self._sockets.shut(guest.door)

    async def closed(self, instance_id: int) -> None:
        """Stop listening for an instance."""
        guest = self._guests.pop(instance_id, None)
        if guest is None:
            return
        self._sockets.shut(guest.door)
        if guest.http is not None:
            await guest.http.shutdown(CLOSE_S)

    def changed(self, record: InstanceRecord) -> None:
        """Tell the instance what has changed of what it may see."""
        guest = self._guests.get(record.id)
        if guest is None:
            return
        was, now = guest.known, known(record)
        guest.known = now
        if not guest.listeners:
            return
        for key in sorted(now.config.keys() | was.config.keys()):
            old, new = was.config.get(key, ""), now.config.get(key, "")
            if old != new:
                _tell(guest, "config", {"key": key, "old_value": old, "value": new})
        for name in sorted(now.devices.keys() | was.devices.keys()):
            before, after = was.devices.get(name), now.devices.get(name)
            if before != after:
                action = "added" if before is None else "removed" if after is None else "updated"
                _tell(guest, "device", {"action": action, "name": name, "config": after or before})

    async def close(self) -> None:
        """End everything."""
        for instance_id in tuple(self._guests):
            await self.closed(instance_id)
        await self._sockets.close()

    # --- asked by the instance --------------------------------------------------------------------------------

    async def _handle(self, guest: _Guest, request: web.BaseRequest) -> web.StreamResponse:
        try:
            return await self._answer(request, guest)
        except ApiError as error:
            return web.Response(status=error.status, text=f"{error}\n")
        except ConnectionError:
            raise
        except Exception:
            _log.exception("%s %s of instance %d failed", request.method, request.path, guest.known.id)
            return web.Response(status=500, text="internal error\n")

    async def _answer(self, request: web.BaseRequest, guest: _Guest) -> web.StreamResponse:
        await self._turnstile.enter(guest.known.project, pays=True)
        service, own = self._service, guest.known
        parts = [unquote(part) for part in request.rel_url.raw_path.strip("/").split("/") if part]
        if parts == ["1.0"] and request.method == "PATCH":
            await service.set_state(own, await _state_of(request))
            return web.Response(content_type="application/octet-stream")
        if request.method != "GET":
            return web.Response(status=405, text=f'method "{request.method}" not allowed\n')
        match parts:
            case []:
                return _json(["/1.0"])
            case ["1.0"]:
                return _json(service.about(own))
            case ["1.0", "config"]:
                return _json([f"/1.0/config/{key}" for key in own.config])
            case ["1.0", "config", key]:
                return _octets(service.value(own, key))
            case ["1.0", "devices"]:
                return _json(service.devices(own))
            case ["1.0", "meta-data"]:
                return _octets(service.meta_data(own))
            case ["1.0", "events"]:
                return await _events(request, guest)
            case ["1.0", "images", fingerprint, "export"]:
                return await _image(request, await service.image(own, fingerprint))
        raise NotFoundError("404 page not found")


def _connected(http: web.Server, pace: Pace, connection: socket.socket) -> None:
    """Answer what comes through a new connection."""
    paced = PacedSocket(fileno=connection.detach())
    paced.pace = pace
    spawn(asyncio.get_running_loop().connect_accepted_socket(http, paced), name="guest connects")


def _json(body: Any) -> web.Response:
    return web.Response(body=msgspec.json.encode(body) + b"\n", content_type="application/json")


def _octets(text: str) -> web.Response:
    return web.Response(body=text.encode("utf-8", "surrogateescape"), content_type="application/octet-stream")


async def _state_of(request: web.BaseRequest) -> str:
    """Return the word of a PATCH. Raises BadRequestError."""
    try:
        async with asyncio.timeout(BODY_S):
            body = await request.content.read(BODY_BYTES_MAX)
            found = msgspec.json.decode(body)
    except (TimeoutError, ValueError, RecursionError):
        found = None
    if not isinstance(found, dict) or not isinstance(found.get("state", ""), str):
        raise BadRequestError("Invalid JSON")
    return str(found.get("state", ""))


# --- events ---------------------------------------------------------------------------------------------------------


def _tell(guest: _Guest, kind: str, metadata: Any) -> None:
    event = {"type": kind, "timestamp": timestamp(time.time_ns()), "metadata": metadata}
    encoded = msgspec.json.encode(event) + b"\n"  # one for all of them
    guest.listeners = {listener for listener in guest.listeners if listener.offer(kind, encoded)}


async def _events(request: web.BaseRequest, guest: _Guest) -> web.StreamResponse:
    """What changes, as it happens, until the guest leaves or falls behind."""
    kinds = frozenset(filter(None, request.rel_url.query.get("type", "").split(","))) or _KINDS
    if not kinds <= _KINDS:
        raise BadRequestError(f"{sorted(kinds - _KINDS)[0]} isn't a supported event type")
    ws = web.WebSocketResponse(autoping=False, compress=False, max_msg_size=BODY_BYTES_MAX)
    check_handshake(request, ws)
    await ws.prepare(request)
    listener = _Listener(kinds, request.transport)
    guest.listeners.add(listener)
    ways = {
        spawn(_until_gone(ws), name="guest listens"),
        spawn(_send(ws, listener), name="guest events"),
    }
    try:
        async with keepalive(ws):
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
    finally:
        guest.listeners.discard(listener)
        for way in ways:
            way.cancel()
    return ws


async def _send(ws: web.WebSocketResponse, listener: _Listener) -> None:
    with contextlib.suppress(ConnectionError):  # it has left, or was cut off
        while True:
            await ws.send_frame(await listener.next(), WSMsgType.TEXT)


async def _until_gone(ws: web.WebSocketResponse) -> None:
    """A guest has nothing to say here. Its pings are answered one in a turn of the loop: aiohttp would do all that have come."""
    with contextlib.suppress(ConnectionError):  # it has sent a ping and left
        async for message in ws:
            if message.type is WSMsgType.ERROR:
                return
            if message.type is WSMsgType.PING:
                await ws.pong(message.data)
            await let_others()


# --- images ---------------------------------------------------------------------------------------------------------


async def _image(request: web.BaseRequest, files: ImageFiles) -> web.StreamResponse:
    """An image in one file, or its two as a form."""
    if files.rootfs_file is not None:
        return await export_split(request, files.metadata_file.name.partition(".")[0], files)
    response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
    response.content_length = files.metadata_file.stat().st_size
    await response.prepare(request)
    await write_file(response, files.metadata_file)
    await response.write_eof()
    return response
