"""Websockets of operations: the set of sockets that exec and console wait for, and pumps to streams (docs/rest-api.md 9).

Owns secrets, the ping keepalive, Incus' end-of-stream convention (an empty text frame, no close frame) and
backpressure. Used by the operation routes (they attach requests) and by terminals.py (it pumps).
It must never take a secret twice, nor buffer without bound.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import math
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

import msgspec
from aiohttp import WSCloseCode, WSMsgType, hdrs, web

from incus_actors.errors import BadRequestError, ForbiddenError, MemberError
from incus_actors.gateway.access import CALLER
from incus_actors.gateway.channels import CHANNEL, ChannelSocket
from incus_actors.gateway.silence import all_sent, is_backed_up
from incus_actors.memory import untie
from incus_actors.pacing import TENANT_MESSAGE_BYTES_MAX
from incus_actors.tasks import spawn
from incus_actors.websocket_turns import read_in_turns

_log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 30.0  #: Incus waits 5 s, which hundreds of commands at once need on a busy member
KEEPALIVE_S = 10.0
KEEPALIVE = b"keepalive"
CONTROL = "control"
CHUNK_BYTES = 64 << 10
LINGER_S = 1.0  #: how long we wait for the peer to close first, so that nothing it hasn't read is reset
_CONTROL_BYTES_MAX = 4096  #: megabytes of arguments would hold the event loop while they are read
MESSAGE_BYTES_MAX = 16 << 20


class _Socket(web.WebSocketResponse):
    """Answers a close frame without a code in kind, as Incus does: its web page shows an error for any other answer."""

    async def close(self, *, code: int = WSCloseCode.OK, message: bytes = b"", drain: bool = True) -> bool:
        """See aiohttp, which has no way to leave the code out: its own frame finds the connection closed."""
        if self.close_code == 0 and not self.closed:
            with contextlib.suppress(ConnectionError):
                await self.send_frame(b"", WSMsgType.CLOSE)
            self._close_transport()
        closed = await super().close(code=code, message=message, drain=drain)
        untie(self.exception())
        return closed


def check_handshake(request: web.BaseRequest, ws: web.WebSocketResponse) -> None:
    """Raise BadRequestError unless `ws` can answer this request."""
    with contextlib.suppress(ValueError):  # aiohttp stumbles over headers that are not ASCII
        if ws.can_prepare(request).ok:
            return
    raise BadRequestError("websocket: the client is not using the websocket protocol")


async def accept_websocket(request: web.Request, most_bytes: int = MESSAGE_BYTES_MAX) -> web.WebSocketResponse:
    """Upgrade `request` as Incus does: no compression, no subprotocol. A message has `most_bytes`, one of a tenant no more than his are."""
    if CHANNEL in request:
        direct = ChannelSocket(request[CHANNEL])
        await direct.prepare(request)
        return direct
    if CALLER in request and request[CALLER].limited:
        most_bytes = min(most_bytes, TENANT_MESSAGE_BYTES_MAX)
    ws = _Socket(compress=False, max_msg_size=most_bytes, timeout=LINGER_S)
    check_handshake(request, ws)
    await ws.prepare(request)
    read_in_turns(ws)
    return ws


@contextlib.asynccontextmanager
async def keepalive(ws: web.WebSocketResponse, is_idle: Callable[[], bool] = lambda: True) -> AsyncIterator[None]:
    """Ping with the payload "keepalive" at once and then every KEEPALIVE_S if it `is_idle`, as long as the block runs."""

    async def ping() -> None:
        with contextlib.suppress(ConnectionError):
            while not ws.closed:
                await ws.ping(KEEPALIVE)
                await asyncio.sleep(KEEPALIVE_S)
                while not is_idle():  # noqa: ASYNC110 - the next ping is not urgent
                    await asyncio.sleep(KEEPALIVE_S)

    task = spawn(ping(), name="websocket keepalive")
    try:
        yield
    finally:
        task.cancel()


class OperationSocket:
    """One connected websocket of an operation, held open until `finish` or the peer leaves."""

    def __init__(self, name: str, ws: web.WebSocketResponse, request: web.Request) -> None:
        self.name = name
        self.ws = ws
        self._request = request
        self._released = asyncio.Event()
        self._reading = False
        self._quiet_since = -math.inf  #: inf while the data that came last is being worked on
        self._marked = name == CONTROL  # the control socket has no end marker

    async def receive(self) -> bytes | str | None:
        """Return the next data frame: bytes (binary), str (text, "" is the end of the stream), None (gone)."""
        self._reading, self._quiet_since = True, min(self._quiet_since, time.monotonic())
        try:
            message = await self.ws.receive()
        except ConnectionError:  # it has sent a ping and left: the answer to that has nowhere to go
            return None
        finally:
            self._reading = False
        if message.type is WSMsgType.BINARY:
            self._quiet_since = math.inf
            return bytes(message.data)
        if message.type is WSMsgType.TEXT:
            return str(message.data)
        return None

    def is_idle(self) -> bool:
        """Return whether nothing is under way. Who has sent all hangs up: a ping or a pong that met that would cost what is still unread."""
        return time.monotonic() - self._quiet_since > KEEPALIVE_S / 2 and not is_backed_up(self._request.transport)

    async def send(self, data: bytes) -> None:
        """Send one binary frame; waits while the peer is slow. Raises ConnectionError when it is gone."""
        await self.ws.send_bytes(data)

    async def finish(self) -> None:
        """End the stream: the empty text frame, then close without a close frame once the peer has read it all."""
        if self._released.is_set():
            return
        await self._mark()
        self._released.set()

    async def _mark(self) -> None:
        if not self._marked:
            self._marked = True
            with contextlib.suppress(ConnectionError):
                await self.ws.send_str("")

    def without_marker(self) -> None:
        """What is said in the stream tells where it ends: nothing is added to it."""
        self._marked = True

    async def hold(self) -> None:
        """Called by the route: return when the socket may be closed."""
        await self._released.wait()
        await self._mark()  # a client waits for the marker even when the operation has failed before any output
        transport = self._request.transport
        await all_sent(transport)
        if transport is not None and transport.can_write_eof() and not transport.is_closing():
            transport.write_eof()  # the end comes at once; TLS can't say it without closing both ways
        # RuntimeError: it pings, and can't be answered any more
        with contextlib.suppress(TimeoutError, ConnectionError, RuntimeError):
            async with asyncio.timeout(LINGER_S):
                while not self._reading and not self.ws.closed and await self.receive() is not None:
                    pass  # what still arrives belongs to nobody
        if transport is not None:
            transport.close()  # flushes what is queued; a close frame is not Incus' way

    def release(self) -> None:
        """Let the route end and close it: the operation is over."""
        self._released.set()


class SocketSet:
    """The websockets of one operation, found by secret. `required` must all connect before work begins.

    `fds()` goes into the operation's metadata; the control socket is optional and may come at any time. `for_strangers`: a secret is
    enough to connect, for servers that don't know each other. `of_tenant`: whoever connects does so for a caller who is limited to projects.
    """

    def __init__(
        self,
        names: Iterable[str],
        *,
        required: Iterable[str] | None = None,
        timeout_s: float = CONNECT_TIMEOUT_S,
        for_strangers: bool = False,
        of_tenant: bool = False,
    ) -> None:
        self._message_bytes_max = TENANT_MESSAGE_BYTES_MAX if of_tenant else MESSAGE_BYTES_MAX
        self.for_strangers = for_strangers
        self._secrets = {name: secrets.token_hex(32) for name in names}
        self._required = frozenset(self._secrets if required is None else required)
        self._timeout_s = timeout_s
        loop = asyncio.get_running_loop()
        self._connected: dict[str, asyncio.Future[OperationSocket]] = {n: loop.create_future() for n in self._secrets}
        self._taken: set[str] = set()
        self._closed = False

    @classmethod
    def for_exec(cls, *, interactive: bool) -> SocketSet:
        """Return the set of exec: 0, 1, 2 (or only 0 with a terminal), and control, which nobody waits for."""
        data = ("0",) if interactive else ("0", "1", "2")
        return cls((*data, CONTROL), required=data)

    def fds(self) -> dict[str, str]:
        """Return name → secret (64 hex digits)."""
        return dict(self._secrets)

    def check(self, secret: str) -> None:
        """Raise ForbiddenError for a wrong or used secret."""
        self._find(secret)

    def _find(self, secret: str) -> str:
        found = None
        for name, expected in self._secrets.items():  # always compare with all of them
            if hmac.compare_digest(expected.encode(), secret.encode()):
                found = name
        if found is None or found in self._taken or self._closed:
            raise ForbiddenError("not authorized")
        return found

    async def serve(self, request: web.Request, secret: str) -> web.WebSocketResponse:
        """Attach `request` and hold its connection until the operation has done with it.

        Raises ForbiddenError for a wrong or used secret, BadRequestError (which uses up nothing) for no upgrade.
        """
        name = self._find(secret)
        if request.headers.get(hdrs.UPGRADE, "").lower() != "websocket":
            raise BadRequestError("websocket: the client is not using the websocket protocol")
        self._taken.add(name)
        ws = await accept_websocket(request, self._message_bytes_max)
        socket = OperationSocket(name, ws, request)
        future = self._connected[name]
        if self._closed or future.done():
            socket.release()
        else:
            future.set_result(socket)
        async with keepalive(ws, socket.is_idle):
            await socket.hold()
        return ws

    async def wait_required(self) -> dict[str, OperationSocket]:
        """Return the required sockets by name. Raises MemberError when not all of them came in time."""
        waiting = {name: self._connected[name] for name in self._required}
        if waiting:
            await asyncio.wait(waiting.values(), timeout=self._timeout_s)
        missing = sorted(name for name, future in waiting.items() if not future.done() or future.cancelled())
        if missing:
            self.close()
            raise MemberError(f"Timed out waiting for websockets to connect: {', '.join(missing)}")
        return {name: future.result() for name, future in waiting.items()}

    async def wait_for(self, name: str) -> OperationSocket:
        """Return the socket `name` whenever it comes (cancel this to give up)."""
        return await asyncio.shield(self._connected[name])

    def get(self, name: str) -> OperationSocket | None:
        """Return the socket `name` if it is connected."""
        future = self._connected.get(name)
        return future.result() if future is not None and future.done() and not future.cancelled() else None

    def close(self) -> None:
        """Close every socket, refuse every later one. Idempotent; what is queued to peers still goes out."""
        self._closed = True
        for future in self._connected.values():
            if not future.done():
                future.cancel()
            elif not future.cancelled():
                future.result().release()


class DisplaySockets(SocketSet):
    """The websockets of a graphical console: a viewer opens one for each of its channels, all with the same secret, and each
    is a connection of its own to the display. Over when the control socket is closed."""

    def __init__(self, connect: Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]) -> None:
        super().__init__(("0", CONTROL), required=(CONTROL,))
        self._connect = connect

    async def serve(self, request: web.Request, secret: str) -> web.WebSocketResponse:
        """Join a websocket with the display until either side leaves. Raises as SocketSet, and what connecting raises."""
        name = self._find(secret)
        if name == CONTROL:
            return await super().serve(request, secret)
        if request.headers.get(hdrs.UPGRADE, "").lower() != "websocket":
            raise BadRequestError("websocket: the client is not using the websocket protocol")
        reader, writer = await self._connect()
        try:
            return await join_stream(request, "display", reader, writer)
        finally:
            writer.close()


# -- pumps --------------------------------------------------------------------------------------------------------


async def join_stream(
    request: web.Request, name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> web.WebSocketResponse:
    """Turn `request` into a websocket and join it with a stream until either side leaves."""
    ws = await accept_websocket(request)
    socket = OperationSocket(name, ws, request)

    async def output() -> None:
        """A display hangs up on nonsense: the websocket ends without its end marker then."""
        with contextlib.suppress(ConnectionError):
            await pump_stream_to_ws(reader, socket)

    async with keepalive(ws, socket.is_idle):
        ways = {
            spawn(pump_ws_to_stream(socket, writer), name=f"{name} input"),
            spawn(output(), name=f"{name} output"),
        }
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for way in ways:
                way.cancel()
    if request.transport is not None:
        request.transport.close()
    return ws


async def pump_stream_to_ws(reader: asyncio.StreamReader, socket: OperationSocket) -> int:
    """Send everything from `reader`, then the end marker; return the number of bytes.

    A peer that left is no error: the rest is read and dropped, so that the process doesn't block on a full pipe.
    """
    total = 0
    gone = False
    while data := await reader.read(CHUNK_BYTES):
        total += len(data)
        if not gone:
            try:
                await socket.send(data)
            except ConnectionError:
                gone = True
    await socket.finish()
    return total


async def pump_ws_to_stream(socket: OperationSocket, writer: asyncio.StreamWriter, *, close: bool = True) -> bool:
    """Write binary frames to `writer` until the end marker (returns True) or until the peer left (False).

    Then closes the writer if `close`. A reader at the other end that is gone ends it too (True: not our peer's doing).
    """
    ended = True
    try:
        while (data := await socket.receive()) != "":
            if data is None:
                ended = False
                break
            writer.write(data.encode() if isinstance(data, str) else data)
            await writer.drain()
    except (ConnectionError, BrokenPipeError):
        _log.debug("the process closed its input (%s)", socket.name)
    finally:
        if close:
            with contextlib.suppress(ConnectionError, OSError):
                writer.close()
    return ended


# -- control messages ---------------------------------------------------------------------------------------------


class WindowResize(msgspec.Struct, frozen=True):
    """The user's terminal has another size, in characters."""

    width: int
    height: int


class Signal(msgspec.Struct, frozen=True):
    """Send this signal to the process."""

    number: int


class _Control(msgspec.Struct):
    command: str
    args: dict[str, str] | None = None
    signal: int = 0


_CONTROL = msgspec.json.Decoder(_Control)


def parse_control(text: str | bytes) -> WindowResize | Signal | None:
    """Return what a control frame asks for; None (logged) for one that makes no sense, as a client can send anything."""
    if len(text) > _CONTROL_BYTES_MAX:
        _log.debug("control message of %d bytes ignored", len(text))
        return None
    try:
        message = _CONTROL.decode(text)
        if message.command == "window-resize":
            args = message.args or {}
            width, height = int(args["width"]), int(args["height"])
            if 0 < width < 65536 and 0 < height < 65536:
                return WindowResize(width, height)
        elif message.command == "signal" and 0 < message.signal < 65:
            return Signal(message.signal)
    except (msgspec.DecodeError, RecursionError, KeyError, ValueError) as error:
        _log.debug("control message ignored: %s", error)
        return None
    _log.debug("control message ignored: %s", message)
    return None


async def follow_control(socket: OperationSocket, act: Callable[[WindowResize | Signal], None]) -> None:
    """Call `act` for every control message until the peer leaves. `act` may raise OSError: logged (process gone)."""
    while (text := await socket.receive()) is not None:
        message = parse_control(text)
        if message is not None:
            try:
                act(message)
            except (OSError, ValueError) as error:
                _log.debug("%s not done: %s", message, error)
