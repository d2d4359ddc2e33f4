"""One connected script: its calls, its streams, and what it may have under way.

Owns the tasks of its calls; made by door.py for each connection. Must never let a script make the member hold more than the
windows say, nor wait for one that doesn't read.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import aclosing
from typing import Final

import msgspec

from incus_actors import lazy
from incus_actors.client.wire import (
    CHUNK_BYTES,
    HOOK,
    NAMES,
    ONCE_BYTES,
    SESSION_WINDOW,
    STREAM_WINDOW,
    WATCH,
    Answer,
    Call,
    Cancel,
    Credit,
    Data,
    FromMember,
    FromScript,
    Ping,
    Pong,
    encode,
    piece,
)
from incus_actors.errors import ApiError, with_remedy
from incus_actors.model.caller import Caller
from incus_actors.rest import calls
from incus_actors.scripting.house import House
from incus_actors.scripting.shares import TENANT_CALLS_MAX, TENANT_WATCHES_MAX, Share
from incus_actors.scripting.view import View
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.client.windows import Incoming, Window
    from incus_actors.scripting.answering import converse, hook_of

_log = logging.getLogger(__name__)

CALLS_MAX: Final = 1024  #: at the same time
#: Bytes that a script, or all of a caller who is limited to projects, has sent and nobody has taken yet
HELD_MAX: Final = 64 << 20
#: Of one script: each is work at once, and its answer lies here until the script has read those before it
READS_AT_ONCE: Final = 32
_WAITS: Final = frozenset({"operations.wait.get"})  #: an answer that isn't made before something has happened
PATTERN_MAX: Final = 300  #: characters of what is watched
NAME_MAX: Final = 200
ENTRIES_MAX: Final = 256  #: they become an address before it is the turn of their caller
_ENTRY_BYTES: Final = 200  #: of memory, for a name with its value, however short they are
_JSON = msgspec.json.Encoder()


class BrokenRulesError(Exception):
    """The script doesn't keep to the protocol: it is cut off and told why."""


class Session:
    """`caller()` is the caller as of now, `send` puts one message on the wire, at once; `share` is what all of its sessions have."""

    def __init__(self, caller: Callable[[], Caller], house: House, send: Callable[[bytes], None], share: Share) -> None:
        self._caller = caller
        self._house = house
        self._share = share
        share.sessions += 1
        self._held = 0  #: bytes that have come and nobody has taken yet
        self.heard_at = time.monotonic()
        self._send = send
        self._window = Window(SESSION_WINDOW)
        self._answers = 0  #: hooks of this script
        self.turns = asyncio.Semaphore(READS_AT_ONCE)
        self._running: dict[int, _Running] = {}

    @property
    def caller(self) -> Caller:
        """Who asks, with the rights of now."""
        return self._caller()

    def take(self, message: FromScript) -> None:
        """Act on one message. Raises BrokenRulesError."""
        match message:
            case Call():
                self._begin(message)
            case Data():
                running = self._running.get(message.id)
                if running is not None:
                    if not running.incoming.put(message):
                        raise BrokenRulesError("more data than the window allows")
                    running.weigh()
                    self._check_held()
            case Credit(id=0):
                self._window.give(message.bytes)
            case Credit():
                running = self._running.get(message.id)
                if running is not None:
                    running.window.give(message.bytes)
            case Cancel():
                running = self._running.get(message.id)
                if running is not None:
                    running.end("cancelled")
            case Ping():
                if self._window.is_open:  # else it doesn't read: then it would never see this
                    self.tell(Pong())
            case _:
                raise BrokenRulesError("Hello comes first, and once")

    @property
    def under_way(self) -> int:
        """How many bytes the script hasn't taken yet, by what it says."""
        return self._window.under_way

    def hold(self, more: int) -> None:
        """Count bytes that have come, or were taken."""
        self._held += more
        self._share.held += more

    def _check_held(self) -> None:
        held = self._share.held if self.caller.limited else self._held
        if held > HELD_MAX:
            raise BrokenRulesError(f"more than {HELD_MAX >> 20} MiB wait to be taken")

    def _begin(self, call: Call) -> None:
        if call.id <= 0 or call.id in self._running:
            raise BrokenRulesError(f"call {call.id} is taken")
        if len(call.name) > NAME_MAX:
            raise BrokenRulesError(f"the name of a call has {NAME_MAX} characters at most")
        if len(call.parameters) + len(call.query) + len(call.headers) > ENTRIES_MAX:
            raise BrokenRulesError(f"a call has {ENTRIES_MAX} parameters and headers at most")
        if len(call.once) not in (0, ONCE_BYTES):
            raise BrokenRulesError(f"the id of a change has {ONCE_BYTES} bytes")
        if len(self._running) >= CALLS_MAX or (self._share.calls >= TENANT_CALLS_MAX and self.caller.limited):
            raise BrokenRulesError(f"more than {CALLS_MAX} calls at the same time")
        running = self._running[call.id] = _Running(self, call)
        self._share.calls += 1
        running.weigh()
        running.task = spawn(self._run(running), name=f"script: {call.name}")
        # Also if it was cancelled before its first step
        running.task.add_done_callback(lambda _task: self._over(running))
        self._check_held()

    def _over(self, running: _Running) -> None:
        running.weigh(over=True)
        self._share.calls -= 1
        del self._running[running.call.id]

    async def _run(self, running: _Running) -> None:
        call = running.call
        more = running.read if call.more else None
        asked = calls.Call(
            call.name, call.parameters, call.query, call.headers, call.body, more, unasked=self._answers > 0
        )
        try:
            if call.name == WATCH:
                await self._watch(running)
                return
            if call.name == HOOK:
                await self._answer_hook(running)
                return
            if call.name == NAMES:
                body = _JSON.encode({"type": "sync", "metadata": self._house.routes.table()})
                await self.send(Answer(call.id, 200, body))
                return

            if call.once and not call.talk and not call.more:
                running.goes_on = self._house.routes.changes(asked)
                answer = await self._house.change(asked, self.caller, call.once, running)
                if running.ended:
                    return
            else:
                if not (call.talk or call.more or call.name in _WAITS):
                    await running.take_turn()
                answer = await self._house.routes.run(asked, self.caller, running, running if call.talk else None)
            if running.begun:
                await self.send(Data(call.id, end=True))
            else:
                await self.send(Answer(call.id, answer.status, answer.body or b"", dict(answer.headers)))
        except ConnectionError:
            _log.debug("%s: nobody waits for it any more", call.name)
        except Exception as failure:
            _log.warning(
                "%s broke off: %s", call.name, failure, exc_info=None if isinstance(failure, ApiError) else failure
            )
            said = self._house.routes.told_to(self.caller, with_remedy(failure))
            await self.send(Data(call.id, end=True, error=f"the answer broke off: {said}"))
        finally:
            running.window.close()
            running.give_turn()

    async def _answer_hook(self, running: _Running) -> None:
        """Let an administrator's script be asked before something happens."""
        hooks = self._house.hooks
        # Before anything counts: what who answers hooks does is not asked about
        if hooks is None or not self.caller.unlimited:
            await self.send(Answer(running.call.id, 403, b'{"type":"error","error":"not authorized"}'))
            return
        self._answers += 1
        try:
            await converse(hooks, hook_of(running.call.query), running)
            await self.send(Data(running.call.id, end=True))
        except ApiError as refusal:
            await self.send(
                Answer(running.call.id, refusal.status, _JSON.encode({"type": "error", "error": str(refusal)}))
            )
        finally:
            self._answers -= 1

    async def _watch(self, running: _Running) -> None:
        """Tell of changes until nobody wants to know: query `path` (a pattern) and `since` (a position). Raises
        ConnectionError then."""
        query, journal = running.call.query, self._house.journal
        since, pattern = query.get("since", ""), query.get("path", "*")
        if self.caller.metrics_only or not self.caller.trusted:
            await self.send(Answer(running.call.id, 403, b'{"error":"not authorized"}'))
            return
        # Python compiles a range character by character
        is_costly = len(pattern) > PATTERN_MAX or ("[" in pattern and not pattern.isascii())
        if journal is None or is_costly or (since and not (since.isdecimal() and len(since) < 20)):
            await self.send(Answer(running.call.id, 400, b'{"error":"Invalid position or pattern"}'))
            return
        if self.caller.limited and self._share.watches >= TENANT_WATCHES_MAX:
            text = (
                f"This client watches {TENANT_WATCHES_MAX} times already: end some, or watch for more with one pattern"
            )
            await self.send(Answer(running.call.id, 400, _JSON.encode({"type": "error", "error": text})))
            return
        self._share.watches += 1
        try:
            await running.begin(200)
            view = View(lambda: self.caller)
            async with aclosing(journal.follow(int(since) if since else None, pattern, view)) as told:
                async for lines in told:
                    await running.send(lines)
        finally:
            self._share.watches -= 1

    async def send(self, message: FromMember) -> None:
        """Send when the script has read enough of what came before. Raises ConnectionError when it has gone."""
        data = encode(message)
        await self._window.take(len(data) + 64)
        self._send(data)

    def tell(self, message: FromMember) -> None:
        """Send something small at once."""
        data = encode(message)
        self._window.count(len(data) + 64)
        self._send(data)

    def finish(self, names: Collection[str]) -> list[asyncio.Task[None]]:
        """End all calls but those of these names, and return them."""
        left = []
        for running in tuple(self._running.values()):
            if running.call.name in names and running.task is not None:
                left.append(running.task)
            else:
                running.end("not allowed any more")
        return left

    def close(self) -> None:
        """The script has gone: end what it waited for, once. Operations that it began go on, as with REST."""
        self._share.sessions -= 1
        self._window.close()
        for running in tuple(self._running.values()):
            running.end("the script has gone")


def _memory_of(call: Call) -> int:
    """Return about how many bytes a call takes. Its words are there several times: in an address, a request and maybe an error."""
    maps = (call.parameters, call.query, call.headers)
    words = sum(sum(map(len, one)) + sum(map(len, one.values())) for one in maps)
    return len(call.body) + 4 * words + _ENTRY_BYTES * sum(map(len, maps))


class _Running:
    """One call: the outlet of a long answer, the channel of a talk, the source of a long body."""

    def __init__(self, session: Session, call: Call) -> None:
        self.call = call
        self.begun = False
        self.goes_on = False  #: a change, which nothing stops: it counts for its caller until it is done
        self.ended = False  #: nobody waits for it any more
        self.window = Window(STREAM_WINDOW)
        self.incoming = Incoming()
        self.task: asyncio.Task[None] | None = None
        self._session = session
        self._weight = 0
        self._call_bytes = _memory_of(call)
        self._has_turn = False

    async def take_turn(self) -> None:
        """Wait until few enough others of this script are being answered."""
        await self._session.turns.acquire()
        self._has_turn = True

    def give_turn(self) -> None:
        """Let the next one begin."""
        if self._has_turn:
            self._has_turn = False
            self._session.turns.release()

    def weigh(self, *, over: bool = False) -> None:
        """Have the session count how many bytes of this call lie here."""
        before, self._weight = self._weight, 0 if over else self.incoming.memory_bytes + self._call_bytes
        self._session.hold(self._weight - before)

    def end(self, reason: str) -> None:
        """Let the handler see that its client has left; one that doesn't look is cancelled."""
        self.ended = True
        self.window.close()
        self.incoming.fail(ConnectionResetError(reason))
        if self.task is not None and not self.call.talk and not self.goes_on:
            self.task.cancel()

    async def begin(self, status: int = 101, headers: Mapping[str, str] | None = None) -> None:
        """Tell the script that an answer comes in pieces, or that it may talk."""
        self.begun = True
        self.give_turn()  # what comes in pieces has a window of its own
        await self._session.send(Answer(self.call.id, status, headers=dict(headers or {}), streams=True))

    async def write(self, data: bytes) -> None:
        """Send a piece. Raises ConnectionError."""
        for start in range(0, len(data), CHUNK_BYTES):
            await self.send(data[start : start + CHUNK_BYTES])

    async def send(self, data: bytes | str) -> None:
        """Send one message. Raises ConnectionError."""
        await self.window.take(len(data))
        await self._session.send(piece(self.call.id, data))

    async def read(self) -> bytes:
        """Return the next piece of a body, b"" at its end. Raises ConnectionError."""
        data = await self._next()
        return b"" if data is None else data.encode() if isinstance(data, str) else data

    async def receive(self) -> bytes | str | None:
        """Return the next message, None when the script has left."""
        try:
            return await self._next()
        except ConnectionError:
            return None

    async def _next(self) -> bytes | str | None:
        data, back = await self.incoming.get()
        self.weigh()
        if back:
            self._session.tell(Credit(self.call.id, back))
        return data
