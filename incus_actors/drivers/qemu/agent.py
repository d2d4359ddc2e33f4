"""The talk with the agent in a virtual machine: Incus' own, unchanged, which serves HTTPS on a virtual socket.

Owns the connections to one machine, some of them made before they are needed: each websocket of a command is one with a TLS
handshake of its own. Used by drivers/qemu/driver.py. The agent belongs to a stranger: what it says is bounded in size and
time, and only shown.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import aiohttp
from aiohttp.client_proto import ResponseHandler

from incus_actors.drivers.base import DriverError, guests_words
from incus_actors.drivers.qemu.domain import AGENT_PORT
from incus_actors.errors import BadRequestError
from incus_actors.pacing import Pace
from incus_actors.tasks import let_others, spawn
from incus_actors.websocket_turns import read_in_turns

if TYPE_CHECKING:
    from aiohttp.client import ClientTimeout
    from aiohttp.client_reqrep import ClientRequest
    from aiohttp.http import RawResponseMessage
    from aiohttp.tracing import Trace

SPARES: Final = 5  #: a command with separate streams: one request, four websockets
IDLE_S: Final = 120.0  #: after that they are closed
REFILL_S: Final = 0.05  #: after a command its client has the processors first: handshakes cost more than all of it
CONNECT_S: Final = 15.0  #: a busy machine takes seconds for a handshake; one without an agent refuses at once
READ_BYTES: Final = 16 << 10  #: at once
ANSWER_S: Final = 15.0
ANSWER_BYTES_MAX: Final = 2 << 20
ANSWER_VALUES_MAX: Final = 50_000  #: nobody else is answered while they are read
QUESTIONS_MAX: Final = 8  #: at a time, of those that have a deadline: each answer is kept until it is whole
MESSAGE_BYTES_MAX: Final = 256 << 10  #: of a websocket, which is kept likewise; a machine may have hundreds
NONSENSE: Final = "The agent of the virtual machine answers with nonsense"
MISSING: Final = "VM agent isn't currently running"
_HEADERS_MAX: Final = 16
_DIGITS_MAX: Final = 24  #: more than any counter has; reading a number costs the square of its length

Address = Path | int  #: the socket of vsock_helper.py, or the number of a machine's kernel-made device


class _SmallTls(SSLProtocol):
    """TLS with a buffer of what is read at once. asyncio's has 256 KiB, and is freed only by the collector of cycles."""

    max_size = READ_BYTES

    def _set_read_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """What has come while nobody took it is taken apart in one go, and out of turn."""
        super()._set_read_buffer_limits(high or READ_BYTES, low)  # type: ignore[misc]


class _Answers(ResponseHandler):
    """One answer at a time, and none that leads elsewhere. aiohttp would keep all that nobody has asked for, and follow any address."""

    def feed_data(self, data: tuple[RawResponseMessage, aiohttp.StreamReader], size: int = 0) -> None:
        if self._buffer or 300 <= data[0].code < 400:
            self.abort()
        else:
            super().feed_data(data, size)


class AgentConnector(aiohttp.BaseConnector):
    """Has aiohttp speak over the machine's virtual socket."""

    def __init__(self, address: Address, context: ssl.SSLContext, pace: Pace) -> None:
        super().__init__(limit=0, keepalive_timeout=IDLE_S)
        self._address = address
        self._context = context
        self._pace = pace
        self._spares: deque[ResponseHandler] = deque()
        self._making = 0

    async def dial(self) -> ResponseHandler:
        """Return a new connection. Raises OSError (ssl.SSLError is one), TimeoutError."""
        async with asyncio.timeout(CONNECT_S):
            loop = asyncio.get_running_loop()
            link = await connected(self._address, self._pace)
            handler, shaken = _Answers(loop), loop.create_future()
            tls = _SmallTls(loop, handler, self._context, shaken, server_hostname="agent")
            with contextlib.ExitStack() as undo:
                undo.callback(shaken.cancel)
                undo.callback(link.close)
                transport, _ = await loop.create_connection(lambda: tls, sock=link)
                undo.callback(transport.abort)
                await shaken
                undo.pop_all()
        return handler

    async def _create_connection(
        self, req: ClientRequest, traces: list[Trace], timeout: ClientTimeout
    ) -> ResponseHandler:
        while self._spares:
            spare = self._spares.popleft()
            if spare.is_connected():
                return spare
        try:
            return await self.dial()
        except (OSError, TimeoutError) as error:
            raise aiohttp.ClientConnectionError(str(error) or "no answer") from error

    def prepare(self) -> None:
        """Have SPARES connections ready soon; returns at once."""
        for _ in range(SPARES - len(self._spares) - self._making):
            self._making += 1
            spawn(self._one_more(), name="connection to an agent")

    async def _one_more(self) -> None:
        try:
            with contextlib.suppress(OSError, TimeoutError):  # who needs one hears why there is none
                self._spares.append(await self.dial())
        finally:
            self._making -= 1

    def let_go(self) -> None:
        """Close what nobody uses."""
        while self._spares:
            self._spares.popleft().close()


async def connected(address: Address, pace: Pace) -> socket.socket:
    """Return a socket to the agent's port, which is read in turns with the machine's others. Raises OSError."""
    kind = socket.AF_UNIX if isinstance(address, Path) else socket.AF_VSOCK
    link = pace.socket(kind, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        to = str(address) if isinstance(address, Path) else (address, AGENT_PORT)
        await asyncio.get_running_loop().sock_connect(link, to)
    except BaseException:
        link.close()
        raise
    return link


def trust(keys: Path) -> ssl.SSLContext:
    """Return how the two ends know each other: by the one certificate of the other. Raises OSError."""
    context = ssl.create_default_context(cafile=str(keys / "agent.crt"))
    context.load_cert_chain(keys / "server.crt", keys / "server.key")
    return context


def _metadata(data: bytearray) -> Any:
    """Return what an answer says. Raises DriverError."""
    if sum(map(data.count, b",[{")) > ANSWER_VALUES_MAX:
        raise DriverError("The agent of the virtual machine says too much")
    try:
        answer = json.loads(data, parse_int=lambda digits: int(digits[:_DIGITS_MAX]))
        if answer.get("error_code"):
            raise DriverError(guests_words(str(answer.get("error"))))
        return answer.get("metadata")
    except (ValueError, AttributeError, RecursionError) as error:
        raise DriverError(NONSENSE) from error


class Agent:
    """The agent of one running machine. Made at no cost; connects when it is first asked."""

    def __init__(self, address: Address, keys: Path) -> None:
        self._address = address
        self._keys = keys
        self._pace = Pace()
        self._questions = asyncio.Semaphore(QUESTIONS_MAX)
        self._reading = asyncio.Lock()
        self._connector: AgentConnector | None = None
        self._session: aiohttp.ClientSession | None = None
        self._idle: asyncio.TimerHandle | None = None
        self._refill: asyncio.TimerHandle | None = None

    def _opened(self) -> tuple[AgentConnector, aiohttp.ClientSession]:
        """Raises BadRequestError MISSING without keys that OpenSSL takes: they may have come with a saved state."""
        if self._connector is None or self._session is None:
            try:
                self._connector = AgentConnector(self._address, trust(self._keys), self._pace)
            except OSError as error:
                raise BadRequestError(MISSING) from error
            timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S)
            self._session = aiohttp.ClientSession(
                connector=self._connector,
                timeout=timeout,
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
                max_headers=_HEADERS_MAX,
            )
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(IDLE_S, self._connector.let_go)
        return self._connector, self._session

    def prepare(self) -> None:
        """Have connections ready for the next command."""
        self._opened()[0].prepare()

    def refill(self) -> None:
        """The same in a moment: a command has just ended."""
        if self._refill is not None:
            self._refill.cancel()
        if self._connector is not None:  # else the machine has stopped
            self._refill = asyncio.get_running_loop().call_later(REFILL_S, self.prepare)

    async def ask(
        self, method: str, path: str, body: dict[str, Any] | None = None, *, within_s: float | None = ANSWER_S
    ) -> Any:
        """Return the metadata of an answer. Raises BadRequestError MISSING, DriverError with what the agent says."""
        _, session = self._opened()
        try:
            async with (
                asyncio.timeout(within_s),
                contextlib.nullcontext() if within_s is None else self._questions,
                session.request(method, f"http://agent{path}", json=body) as response,
            ):
                data = bytearray()
                async for chunk in response.content.iter_chunked(65536):
                    data += chunk
                    if len(data) > ANSWER_BYTES_MAX:
                        raise DriverError("The agent of the virtual machine says too much")
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise BadRequestError(MISSING) from error
        async with self._reading:  # one in a turn of the event loop: it can end all its answers at the same moment
            await let_others()
            return _metadata(data)

    async def websocket(self, path: str) -> aiohttp.ClientWebSocketResponse:
        """Return a connected websocket. Raises BadRequestError MISSING."""
        _, session = self._opened()
        try:
            async with asyncio.timeout(ANSWER_S):
                ws = await session.ws_connect(f"http://agent{path}", max_msg_size=MESSAGE_BYTES_MAX)
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise BadRequestError(MISSING) from error
        read_in_turns(ws, singly=True)
        return ws

    async def upgraded(self, path: str, protocol: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return a connection that speaks another protocol from now on. Raises BadRequestError MISSING, DriverError."""
        head = f"GET {path} HTTP/1.1\r\nHost: agent\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n"
        with contextlib.ExitStack() as undo:
            try:
                async with asyncio.timeout(ANSWER_S):
                    link = await connected(self._address, self._pace)
                    reader, writer = await asyncio.open_connection(
                        sock=link, ssl=trust(self._keys), server_hostname="agent"
                    )
                    undo.callback(writer.transport.abort)  # else it is ours for as long as the agent likes
                    writer.write(head.encode())
                    answer = await reader.readuntil(b"\r\n\r\n")
            except (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
                raise BadRequestError(MISSING) from error
            if b" 101 " not in answer.split(b"\r\n")[0]:
                raise DriverError(f"The agent of the virtual machine refuses {protocol}")
            undo.pop_all()
        return reader, writer

    async def close(self) -> None:
        """End all connections."""
        for timer in filter(None, (self._idle, self._refill)):
            timer.cancel()
        if self._connector is not None:
            self._connector.let_go()
        if self._session is not None:
            await self._session.close()
        self._connector = self._session = None
