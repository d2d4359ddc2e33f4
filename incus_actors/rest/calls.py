"""Every route by name, for who asks without HTTP: the same handlers behind the same checks.

Owns the names (they follow from the paths, so that nothing can be forgotten) and the way from a call to a handler's
request and back. Called by the scripting door; decides nothing itself.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import cached_property
from typing import Any, Protocol, cast

from aiohttp import StreamReader, hdrs, web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpVersion11, RawRequestMessage
from aiohttp.streams import EMPTY_PAYLOAD
from msgspec import Struct, field
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.gateway.access import CALLER
from incus_actors.gateway.channels import CHANNEL, CLAIM, UNASKED, Channel
from incus_actors.gateway.upgrades import STARTED
from incus_actors.model import host_paths
from incus_actors.model.caller import Caller
from incus_actors.rest.context import GATEWAY
from incus_actors.rest.middleware import answer_to
from incus_actors.tasks import spawn

READ_AHEAD_BYTES = 256 << 10
_PARAMETER = re.compile(r"\{(\w+)[^}]*\}")
#: What of a request is told in headers: conditions, kinds of content, and Incus' own. Never who asks.
_HEADERS = re.compile(r"if-match|content-type|x-incus-(?!forwarded-|actors-).*", re.IGNORECASE)
_HEADER_NAME, _NOT_IN_HEADERS = re.compile(r"[A-Za-z0-9_-]+"), re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_VERBS = {"PUT": "replace", "PATCH": "update", "DELETE": "delete", "HEAD": "head"}


class Call(Struct, frozen=True):
    """What is asked for. `body` is JSON as REST takes it, or bytes where REST takes bytes; `more` gives what follows
    it, b"" at the end."""

    name: str
    parameters: Mapping[str, str] = field(default_factory=dict)
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    more: Callable[[], Any] | None = None
    #: Asked before a change begins; an answer: it was done already.
    claim: Callable[[], Awaitable[Answer | None]] | None = None
    unasked: bool = False  #: no hook is asked


class Outlet(Protocol):
    """Where an answer goes that comes piece by piece."""

    async def begin(self, status: int, headers: Mapping[str, str]) -> None:
        """The answer begins."""

    async def write(self, data: bytes) -> None:
        """Take some of it; waits while the reader is slow. Raises ConnectionError when it is gone."""


class Answer(Struct, frozen=True):
    """`body` is REST's answer, None if it went through the outlet or a channel."""

    status: int
    headers: Mapping[str, str]
    body: bytes | None


def names(routes: Mapping[tuple[str, str], object] | set[tuple[str, str]]) -> dict[tuple[str, str], str]:
    """Return the name of each (method, path): "instances.list", "instances.state.replace", "instances.exec".

    The same name may stand for a thing and for all of them: then the parameters tell.
    """
    verbs: dict[str, int] = {}
    for _, path in routes:
        verbs[path] = verbs.get(path, 0) + 1
    above = {path.rpartition("/")[0] for path in verbs if path.rpartition("/")[2].startswith("{")}
    return {(method, path): _name(method, path, path in above, verbs[path] == 1) for method, path in routes}


def _name(method: str, path: str, holds_things: bool, alone: bool) -> str:
    parts = [part for part in path.removeprefix("/1.0").split("/") if part]
    nouns = ".".join(part for part in parts if not part.startswith("{")) or ("server" if path == "/1.0" else "versions")
    if method == hdrs.METH_GET:
        return f"{nouns}.{'list' if holds_things else 'get'}"
    if method != hdrs.METH_POST:
        return f"{nouns}.{_VERBS[method]}"
    if parts and parts[-1].startswith("{"):
        return f"{nouns}.rename"
    return nouns if alone and not holds_things else f"{nouns}.create"  # what can only be posted is a verb already


class Calls:
    """The routes of one application."""

    def __init__(self, app: web.Application) -> None:
        self._app = app
        self._directory = app[GATEWAY].operations.directory if GATEWAY in app else None

    @cached_property
    def _routes(self) -> dict[tuple[str, frozenset[str]], web.AbstractRoute]:
        """By name and parameters; made when the first script comes."""
        found = {
            (route.method, route.resource.canonical): route
            for route in self._app.router.routes()
            if route.resource is not None
        }
        return {
            (name, frozenset(_PARAMETER.findall(path))): found[method, path]
            for (method, path), name in names(found).items()
        }

    def table(self) -> dict[str, list[list[str]]]:
        """Return each name with the sets of parameters that it takes."""
        table: dict[str, list[list[str]]] = {}
        for name, parameters in sorted(self._routes, key=lambda key: (key[0], sorted(key[1]))):
            table.setdefault(name, []).append(sorted(parameters))
        return table

    def changes(self, call: Call) -> bool:
        """Return whether a call may change something; one that doesn't exist can't."""
        route = self._routes.get((call.name, frozenset(call.parameters)))
        return route is not None and route.method not in (hdrs.METH_GET, hdrs.METH_HEAD)

    def told_to(self, requestor: Caller, text: str) -> str:
        """Return an error as this caller may read it."""
        return host_paths.told_to(requestor, text, self._directory)

    async def run(self, call: Call, requestor: Caller, outlet: Outlet, channel: Channel | None = None) -> Answer:
        """Return the answer to `call`, an error as well; with `channel`, one that takes a websocket over HTTP talks to that."""
        line = _Line()
        feeding: asyncio.Task[None] | None = None
        request: _Request | None = None
        try:
            route, url = self._find(call)
            request = _Request(call, route.method, url, line, _Writer(outlet), channel is not None)
            request[CALLER] = requestor
            if call.unasked:
                request[UNASKED] = True
            if call.claim is not None:
                request[CLAIM] = _claimed(call.claim)
            if channel is not None:
                request[CHANNEL] = channel
            if call.more is not None:
                feeding = spawn(line.feed(request.content, call.more), name=f"body of {call.name}")
            match = await self._app.router.resolve(request)
            if match.http_exception is not None or match.route is not route:
                raise BadRequestError(f"{call.name} can't be about {dict(call.parameters)}")
            match.add_app(self._app)
            match.freeze()
            request.matched(match)
            response = await match.handler(request)
            # That is how an answer is broken off which another member gave: over HTTP the client would see it
            if channel is None and line.transport is not None and line.transport.is_closing():
                raise MemberError("The member that answered has ended before all had come")
            return await _finished(request, response)
        except Exception as failure:
            if request is None or STARTED not in request:
                is_callers = isinstance(failure, ConnectionResetError)  # as in `envelope`: nothing for the log
                told = BadRequestError(f"The call broke off: {failure}") if is_callers else failure
                answered = answer_to(request or _nobody(call), told, self._directory)
                return Answer(answered.status, {}, cast(bytes, answered.body))
            raise
        finally:
            line.transport = None
            if feeding is not None:
                feeding.cancel()

    def _find(self, call: Call) -> tuple[web.AbstractRoute, URL]:
        """Raises NotFoundError, BadRequestError."""
        route = self._routes.get((call.name, frozenset(call.parameters)))
        if route is None:
            ways = [" and ".join(sorted(given)) or "nothing" for name, given in self._routes if name == call.name]
            if not ways:
                raise NotFoundError(f'There is no "{call.name}": names() tells what there is')
            raise BadRequestError(f"{call.name} takes {', or '.join(ways)}")
        if not all(call.parameters.values()):
            raise BadRequestError(f"{call.name} needs a value for each of {', '.join(sorted(call.parameters))}")
        # They may be passed on to another member, which believes what headers say of the caller
        if any(not _HEADER_NAME.fullmatch(name) or _NOT_IN_HEADERS.search(text) for name, text in call.headers.items()):
            raise BadRequestError(f"{call.name} was given a header that HTTP can't carry")
        assert route.resource is not None
        return route, route.url_for(**call.parameters).with_query(dict(call.query))


def _claimed(claim: Callable[[], Awaitable[Answer | None]]) -> Callable[[], Awaitable[web.Response | None]]:
    async def ask() -> web.Response | None:
        found = await claim()
        return None if found is None else web.Response(status=found.status, body=found.body)

    return ask


def _nobody(call: Call) -> web.Request:
    """Return a request only to name `call` in the log."""
    return _Request(call, "CALL", URL.build(path=f"/{call.name}"), _Line(), _Writer(None), False)


async def _finished(request: web.Request, response: web.StreamResponse) -> Answer:
    """Return the whole answer, or send it through the outlet if it is long or a file."""
    headers = {name: value for name, value in response.headers.items() if name != hdrs.CONTENT_TYPE}
    if isinstance(response, web.Response) and not response.prepared and isinstance(response.body, bytes | None):
        return Answer(response.status, headers, response.body or b"")
    if CHANNEL not in request:
        await response.prepare(request)
        await response.write_eof()
    return Answer(response.status, headers, None)


class _Request(web.Request):
    """A handler's request that never was HTTP."""

    def __init__(
        self, call: Call, method: str, url: URL, line: _Line, writer: AbstractStreamWriter, upgrade: bool
    ) -> None:
        headers = CIMultiDict({name: value for name, value in call.headers.items() if _HEADERS.fullmatch(name)})
        if upgrade:
            headers[hdrs.UPGRADE] = "websocket"
        payload = EMPTY_PAYLOAD
        loop = asyncio.get_running_loop()
        if call.body or call.more is not None:
            payload = StreamReader(line, READ_AHEAD_BYTES, loop=loop)
            if call.body:
                payload.feed_data(call.body)
            if call.more is None:
                headers[hdrs.CONTENT_LENGTH] = str(len(call.body))
                payload.feed_eof()
        message = RawRequestMessage(
            method, str(url), HttpVersion11, CIMultiDictProxy(headers), (), False, None, upgrade, False, url
        )
        task = asyncio.current_task()
        assert task is not None
        super().__init__(message, payload, cast(Any, line), writer, task, loop, client_max_size=1 << 62)

    def matched(self, match: Any) -> None:
        """Note the route, as aiohttp's application does."""
        self._match_info = match


class _Nowhere(asyncio.Transport):
    """What handlers see as the connection: it is there until the call has ended."""

    def __init__(self) -> None:
        super().__init__()
        self._closing = False

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        self._closing = True

    def abort(self) -> None:
        self._closing = True

    def can_write_eof(self) -> bool:
        return False


class _Line(BaseProtocol):
    """Holds back a body while its handler is slow."""

    ssl_context = peername = sockname = None
    max_field_size = max_headers = 8190

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop())
        self.transport = _Nowhere()
        self._may_feed = asyncio.Event()
        self._may_feed.set()

    def pause_reading(self) -> None:
        self._reading_paused = True
        self._may_feed.clear()

    def resume_reading(self, resume_parser: bool = True) -> None:
        self._reading_paused = False
        self._may_feed.set()

    async def feed(self, content: StreamReader, more: Callable[[], Any]) -> None:
        """Pass a body on as it comes; one that breaks off is an error for its handler."""
        try:
            while data := await more():
                content.feed_data(data)
                await self._may_feed.wait()
            content.feed_eof()
        except ConnectionError as gone:
            content.set_exception(gone)


class _Writer(AbstractStreamWriter):
    """Gives an outlet what a handler writes."""

    def __init__(self, outlet: Outlet | None) -> None:
        self._outlet = outlet

    async def write_headers(self, status_line: str, headers: CIMultiDict[str]) -> None:
        if self._outlet is not None:
            await self._outlet.begin(int(status_line.split(" ", 2)[1]), dict(headers))

    async def write(self, chunk: bytes | bytearray | memoryview) -> None:
        if self._outlet is not None and chunk:
            await self._outlet.write(bytes(chunk))

    async def write_eof(self, chunk: bytes = b"") -> None:
        await self.write(chunk)

    async def drain(self) -> None:
        """Writing waits already."""

    def enable_compression(self, encoding: str = "deflate", strategy: int | None = None) -> None:
        """There is none."""

    def enable_chunking(self) -> None:
        """Messages have their own ends."""
