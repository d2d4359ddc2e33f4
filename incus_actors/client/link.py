"""A connection to the cluster: calls and streams by number, at whatever member answers.

Owns which member is asked, the greeting, and what is asked again after a connection was lost. Used by cluster.py; must never hold
an answer back from one call because another isn't read, nor let a change happen twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
import zmq

from incus_actors.client.errors import DisconnectedError
from incus_actors.client.keys import Key
from incus_actors.client.line import Line
from incus_actors.client.windows import Incoming, Window
from incus_actors.client.wire import (
    CHUNK_BYTES,
    PING_S,
    SESSION_WINDOW,
    STREAM_WINDOW,
    UNREPEATABLE,
    VERSION,
    Answer,
    Call,
    Cancel,
    Credit,
    Data,
    FromScript,
    Goodbye,
    Hello,
    Ping,
    Welcome,
    encode,
    from_member,
    piece,
)
from incus_actors.sockets import Context
from incus_actors.tasks import spawn

if TYPE_CHECKING:
    from incus_actors.client.files import File

BODY_BYTES: Final = 512 << 10  #: a longer body is sent in pieces
PATIENCE_S: Final = 30.0  #: so long no member may answer before this gives up: a daemon may be restarted meanwhile
TRY_S: Final = 1.0  #: so long one member may take to greet before the next one is tried
QUIET_S: Final = 3 * PING_S + 1  #: a member that hasn't answered a ping for so long has gone
TICK_S: Final = 0.25
AGAIN_S: Final = 0.05
UNKNOWN: Final = "the connection was lost: this change may or may not have happened"


class Talk(msgspec.Struct, eq=False):
    """One call under way: its answer, then what is streamed. Used as an asynchronous context manager's value."""

    link: Link
    call: Call
    answer: asyncio.Future[Answer]
    incoming: Incoming = msgspec.field(default_factory=Incoming)
    window: Window = msgspec.field(default_factory=lambda: Window(STREAM_WINDOW))
    body: bytes | File = b""  #: what follows the call in pieces
    sent: bool = False
    sending: asyncio.Task[None] | None = None
    over: bool = False

    async def send(self, data: bytes | File | str, *, end: bool = False) -> None:
        """Send to the member; waits while it is slow. Raises DisconnectedError."""
        size = 1 if isinstance(data, str) else max(1, len(data))
        try:
            for start in range(0, size, CHUNK_BYTES):
                part = data if isinstance(data, str) else data[start : start + CHUNK_BYTES]
                await self.window.take(len(part))
                self.link.tell(piece(self.call.id, part, end=end and start + CHUNK_BYTES >= size))
        except ConnectionResetError as error:
            raise DisconnectedError(str(error)) from None

    async def receive(self) -> bytes | str | None:
        """Return the next message, None at the end. Raises DisconnectedError."""
        try:
            data, back = await self.incoming.get()
        except ConnectionResetError as error:
            raise DisconnectedError(str(error)) from None
        if back:
            self.link.tell(Credit(self.call.id, back))
        if data is None:
            self.over = True
        return data


class Link:
    """`addresses` are what ZeroMQ connects to: "ipc:///var/lib/incus-actors/scripting.socket", or "tcp://10.0.0.1:8444" with
    a `key`. The first one that answers is used; when it is lost, the next one. Raises ValueError for others."""

    def __init__(self, addresses: Sequence[str], key: Key | None = None, *, patience_s: float = PATIENCE_S) -> None:
        for address in addresses:
            if not address.startswith(("ipc://", "tcp://")):
                raise ValueError(f"not an address: {address}; it is tcp://HOST:PORT or ipc:///PATH")
            if key is None and address.startswith("tcp://"):
                raise ValueError(f"{address} needs a key: it is printed by `incus-actors trust add-key`")
        self.addresses = list(addresses)
        self.member = ""
        self.server_version = ""
        self._key = key
        self.patience_s = patience_s
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None
        self._line: Line | None = None
        self._at = 0
        self._number = 0
        self._talks: dict[int, Talk] = {}
        self._daemon = ""
        self._greeted = False
        self._welcome = asyncio.Event()
        self._heard_at = self._begun_at = self._pinged_at = 0.0
        self._clock_ms = 0  #: how far the members' clock is ahead of ours
        self._unacknowledged = 0
        self._closed = self._problem = ""
        self._refusals = 0  #: members in a row that know no such key
        self._upkeep: asyncio.Task[None] | None = None

    async def open(self, timeout_s: float) -> None:
        """Connect and greet. Raises DisconnectedError when nobody answers in time."""
        self._context = Context(io_threads=1)
        self._heard_at = time.monotonic()
        self._connect()
        self._upkeep = spawn(self._keep(), name="scripting link")
        try:
            async with asyncio.timeout(timeout_s):
                await self._welcome.wait()
        except TimeoutError:
            asked = ", ".join(self.addresses)
            door = "is the key one of this cluster" if asked.startswith("tcp:") else "may you open it"
            reason = f"No member answers on {asked}: is the daemon running, and {door}?"
            self._closed = self._closed or (f"{asked}: {self._problem}" if self._problem else reason)
        if self._closed:
            reason = self._closed
            await self.close()
            raise DisconnectedError(reason)

    @property
    def closed(self) -> bool:
        """Whether this connection has ended for good."""
        return bool(self._closed)

    def learn(self, addresses: Iterable[str]) -> None:
        """Know more members, to go to when the present one is lost."""
        self.addresses += [address for address in addresses if address not in self.addresses]

    async def close(self) -> None:
        """Cancel what is under way, and disconnect."""
        if self._context is None:
            return
        self._end("the connection was closed")
        if self._upkeep is not None:
            self._upkeep.cancel()
        if self._line is not None:
            self._line.close(flush=True)
        context, self._context = self._context, None
        await asyncio.to_thread(context.term)

    # -- calls --------------------------------------------------------------------------------------------------------

    def new_change_id(self) -> bytes:
        """Return 16 bytes: the members' time in milliseconds, then chance."""
        now_ms = time.time_ns() // 1_000_000 + self._clock_ms
        return now_ms.to_bytes(6, "big") + os.urandom(10)

    @contextlib.asynccontextmanager
    async def call(
        self,
        name: str,
        parameters: Mapping[str, str],
        *,
        query: Mapping[str, str],
        headers: Mapping[str, str],
        body: bytes | File = b"",
        once: bytes = b"",
        talk: bool = False,
        left: Callable[[], object] | None = None,
    ) -> AsyncIterator[tuple[Answer, Talk]]:
        """Ask, and give the answer with the stream behind it; leaving the block ends what still streams. `once`: the id of a
        change; `left` is called when nobody waits for its answer any more, if it was asked for and can be again. Raises
        DisconnectedError.
        """
        if self._closed or self._context is None:
            raise DisconnectedError(self._closed or "not connected")
        self._number += 1
        more = len(body) > BODY_BYTES
        asked = Call(
            self._number, name, dict(parameters), dict(query), dict(headers), b"" if more else body[:], once, more, talk
        )
        found = Talk(self, asked, asyncio.get_running_loop().create_future(), body=body if more else b"")
        self._talks[asked.id] = found
        if self._welcome.is_set():
            self._ask(found)
        try:
            answer = await _answer(found, left)
            found.over = not answer.streams
            yield answer, found
        finally:
            if found.sending is not None:
                found.sending.cancel()
            if self._talks.pop(asked.id, None) is not None and not found.over:
                self.tell(Cancel(asked.id))

    def order(self, name: str, parameters: Mapping[str, str], query: Mapping[str, str]) -> None:
        """Ask for a change and wait for nothing: for who is about to leave. It is asked for again like any other after a lost connection."""
        self._number += 1
        asked = Call(self._number, name, dict(parameters), dict(query), once=self.new_change_id())
        found = Talk(self, asked, asyncio.get_running_loop().create_future())
        self._talks[asked.id] = found

        def over(answer: asyncio.Future[Answer]) -> None:
            self._talks.pop(asked.id, None)
            answer.exception()  # or nobody would have looked at it

        found.answer.add_done_callback(over)
        if self._welcome.is_set():
            self._ask(found)

    def _ask(self, talk: Talk) -> None:
        talk.sent = True
        self.tell(talk.call)
        if talk.call.more:
            talk.sending = spawn(_send_body(talk), name="body of a call")

    def tell(self, message: FromScript) -> None:
        """Send one message at once."""
        if self._line is not None and not self._closed:
            self._line.send(encode(message))

    # -- whom to ask ----------------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        """Begin anew, at the member whose turn it is."""
        assert self._context is not None
        if self._line is not None:
            self._line.close()
        self._welcome.clear()
        self._begun_at = time.monotonic()
        self._unacknowledged = 0
        address = self.addresses[self._at % len(self.addresses)]
        self._line = Line(self._context, address, self._key, self._receive, self._broken)
        self._greet()

    def _greet(self) -> None:
        self.tell(Hello(VERSION, "incus_actors.client"))

    def _broken(self, problem: str) -> None:
        """The other end has gone: the next one is asked in a moment."""
        if problem:
            self._problem = problem
            self._refusals += 1
            if self._refusals >= len(self.addresses):
                self._end(problem)
        if self._welcome.is_set() and not self._closed:
            self._welcome.clear()
            self._begun_at = time.monotonic() - TRY_S
            asyncio.get_running_loop().call_later(AGAIN_S, self._look)

    def _look(self) -> None:
        now = time.monotonic()
        if self._closed or self._context is None:
            return
        if now - self._heard_at > self.patience_s:
            reason = self._problem or f"hasn't answered for {self.patience_s:.0f} seconds"
            self._end(f"{self.member or ', '.join(self.addresses)} {reason}")
        elif not self._welcome.is_set():
            if now - self._begun_at >= TRY_S:
                self._at += 1
                self._connect()
        elif now - self._heard_at > QUIET_S:
            self._at += 1
            self._connect()
        elif now - self._pinged_at >= PING_S:
            self._pinged_at = now
            self.tell(Ping())

    async def _keep(self) -> None:
        while not self._closed:
            await asyncio.sleep(TICK_S)
            self._look()

    # -- what comes in --------------------------------------------------------------------------------------------------

    def _receive(self, data: bytes) -> None:
        self._heard_at = time.monotonic()
        try:
            message = from_member(data)
        except msgspec.DecodeError:
            self._end("the member speaks another version of the protocol")
            return
        self._take(message)
        self._unacknowledged += len(data) + 64
        if self._unacknowledged >= SESSION_WINDOW // 8:
            count, self._unacknowledged = self._unacknowledged, 0
            self.tell(Credit(0, count))

    def _take(self, message: Any) -> None:
        match message:
            case Answer():
                talk = self._talks.get(message.id)
                if talk is not None and not talk.answer.done():
                    talk.answer.set_result(message)
            case Data():
                talk = self._talks.get(message.id)
                if talk is not None:
                    talk.incoming.put(message)
            case Credit():
                talk = self._talks.get(message.id)
                if talk is not None:
                    talk.window.give(message.bytes)
            case Welcome():
                self._welcomed(message)
            case Goodbye(final=True):
                self._end(message.reason)
            case Goodbye() if self._welcome.is_set():  # else it answers what was sent before our greeting
                self._welcome.clear()
                self._begun_at = time.monotonic()
                self._greet()

    def _welcomed(self, message: Welcome) -> None:
        same, self._daemon = message.daemon == self._daemon, message.daemon
        self.member, self.server_version = message.member, message.server_version
        if message.now_ms:
            self._clock_ms = message.now_ms - time.time_ns() // 1_000_000
        if not self._welcome.is_set():
            self._welcome.set()
            self._unacknowledged, self._problem, self._refusals = 0, "", 0
            self._ask_again(same or not self._greeted)
            self._greeted = True

    def _ask_again(self, same_daemon: bool) -> None:
        """The member doesn't know this connection: ask again where that is safe, and end the rest. A change has its id, so it
        is done once, whoever is asked; but what lives with its connection can't be."""
        for talk in tuple(self._talks.values()):
            call = talk.call
            if talk.sent and (talk.answer.done() or call.talk):
                self._fail(talk, "the connection was lost in the middle")
            elif talk.sent and (call.more or (call.name in UNREPEATABLE and not same_daemon)):
                self._fail(talk, UNKNOWN)
            else:
                self._ask(talk)

    def _fail(self, talk: Talk, reason: str) -> None:
        talk.over = True
        talk.window.close()
        talk.incoming.fail(ConnectionResetError(reason))
        if not talk.answer.done():
            talk.answer.set_exception(DisconnectedError(reason))

    def _end(self, reason: str) -> None:
        self._closed = self._closed or reason
        for talk in tuple(self._talks.values()):
            self._fail(talk, reason)
        self._welcome.set()


async def _answer(talk: Talk, left: Callable[[], object] | None) -> Answer:
    try:
        return await talk.answer
    except asyncio.CancelledError:
        if left is not None and talk.sent and not talk.call.more:  # a long body is not known by its id
            left()
        raise


async def _send_body(talk: Talk) -> None:
    try:
        await talk.send(talk.body, end=True)
    except DisconnectedError:
        return  # who waits for the answer hears it
    except OSError as problem:  # of the file that is sent
        if not talk.answer.done():
            talk.answer.set_exception(problem)
