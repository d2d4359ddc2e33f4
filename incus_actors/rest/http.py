"""What every REST handler writes with: RouteSpec, envelopes, bodies, ETags, query parameters.

Owns the shape of requests and answers (docs/rest-api.md 2). Used by all of `rest/routes/`; it must never touch the
database or an actor.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypeVar

import msgspec
from aiohttp import hdrs, web

from incus_actors.errors import BadRequestError, ClientError, PreconditionFailedError
from incus_actors.gateway.access import CALLER
from incus_actors.gateway.operations import Operation
from incus_actors.gateway.turnstile import Turnstile
from incus_actors.services.urls import url_of as url_of
from incus_actors.tasks import let_others

T = TypeVar("T")
Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]
Access: TypeAlias = Literal["untrusted", "shared", "metrics", "trusted", "admin", "member", "root"]
Consistency: TypeAlias = Literal["linearizable", "fallback", "local"]
#: Tells which member must answer a request, None: this one. Raises what the handler would.
Where: TypeAlias = Callable[[web.Request], Awaitable[int | None]]
Forward: TypeAlias = Literal["none", "target", "instance"] | Where
Collection: TypeAlias = Literal["", "of project", "of projects"]

JSON_LIMIT_BYTES = 1 << 20
TENANT_JSON_LIMIT_BYTES = 256 << 10  #: from who is limited to projects: what is written down lies on every member
#: Lists and maps in a body that is read a second time: nothing else runs in this process while they are made
PARTS_MAX = 10_000
BODY_S = 30.0  #: for a whole body of JSON; streams have no such limit
TURNSTILE: web.AppKey[Turnstile] = web.AppKey("turnstile", Turnstile)
_JSON = msgspec.json.Encoder()
_SORTED_JSON = msgspec.json.Encoder(order="sorted")


class RouteSpec(msgspec.Struct, frozen=True):
    """One method on one path. `path` is in aiohttp's syntax: "/1.0/instances/{name}/state".

    access: "untrusted" anybody (the handler looks at `caller(request)`); "metrics" also metrics certificates;
        "shared" as "trusted", but strangers come in as well: the handler shows them what is public;
        "trusted" every trusted caller, where one that is limited to projects may only GET unless `project_scoped`;
        "admin" trusted and not limited to projects; "member" only members and the unix socket; "root" only the latter.
    project_scoped: a caller limited to projects must name one of its own (?project=); use it for instances, images,
        profiles, ...
    collection: a GET that lists what is in the request's project ("of project"): for a project that is closed to the
        caller the list is empty, without the handler. "of projects" knows ?all-projects= as well, and the handler shows
        only what is of `caller(request).projects`. Every other route takes ?all-projects= for no permission.
    consistency: "linearizable" a read barrier runs before the handler (any method: handlers look things up);
        "fallback" the same, but without a quorum the handler runs on what is here; "local" never a barrier.
    forward: "target" ?target=<member> sends the whole request to that member (unknown: 404 "Cluster member not
        found"); "instance" the member that has the instance `{name}` of the request's project gets the request; a
        function of the route's module says for everything else which member that is.
    own: without ?target= the request is about the member that is asked, so no other stands in while that one is cut off
        from the leader (gateway/detour.py); nor does one for access "member" or "root".
    during_shutdown: answer also while the daemon stops (operations, events, internal).
    grows: what a request adds stays in the database, so none is taken while the project has its share there
        (services/projects/database_room.py).
    upgrades: says how many websockets the client connects next, as a rule: the ways to a member that has the instance
        are made at once.
    """

    method: str
    path: str
    handler: Handler
    access: Access = "trusted"
    consistency: Consistency = "linearizable"
    forward: Forward = "none"
    project_scoped: bool = False
    collection: Collection = ""
    own: bool = False
    during_shutdown: bool = False
    grows: bool = True
    upgrades: Callable[[web.Request], int] = lambda _request: 0


def _envelope(head: bytes, metadata: Any, status: int, headers: dict[str, str] | None) -> web.Response:
    encoded = metadata if isinstance(metadata, msgspec.Raw) else _JSON.encode(metadata)
    body = b"".join((head, encoded, b"}\n"))
    return web.Response(body=body, status=status, headers=headers, content_type="application/json")


_SYNC = b'{"type":"sync","status":"Success","status_code":200,"operation":"","error_code":0,"error":"","metadata":'


def sync(metadata: Any = msgspec.UNSET, *, etag: str | None = None) -> web.Response:
    """Return 200 with `metadata` (`{}` when not given: the empty success of PUT, PATCH and DELETE); msgspec.Raw is JSON already.

    `etag` is the hex digest from `etag_of`; it goes out quoted.
    """
    headers = {"Etag": f'"{etag}"'} if etag is not None else None
    return _envelope(_SYNC, {} if metadata is msgspec.UNSET else metadata, 200, headers)


def created(location: str) -> web.Response:
    """Return 201 with a Location header; the body's metadata is null (docs/rest-api.md 2)."""
    return _envelope(_SYNC, None, 201, {"Location": location})


def accepted(operation: Operation) -> web.Response:
    """Return 202 with the operation, as it is now (usually already Running)."""
    return accepted_rendered(operation.id, operation.render())


def accepted_rendered(operation_id: str, rendered: Any) -> web.Response:
    """Return 202 for an operation that is not in the local registry, such as a token row."""
    url = f"/1.0/operations/{operation_id}"
    head = (
        '{"type":"async","status":"Operation created","status_code":100,"operation":"'
        f'{url}","error_code":0,"error":"","metadata":'
    ).encode()
    return _envelope(head, rendered, 202, {"Location": url})


def sent_file(path: Path, headers: dict[str, str]) -> web.FileResponse:
    """Return a file as it is, read by threads. Not by sendfile: a script's call has no socket, and with TLS asyncio fails when the caller hangs up."""
    response = web.FileResponse(path, headers=headers)
    response.enable_compression(web.ContentCoding.identity)
    return response


def error(status: int, text: str) -> web.Response:
    """Return the error envelope; the client prints `text` behind "Error: "."""
    head = (
        b'{"type":"error","status":"","status_code":0,"operation":"","error_code":'
        + str(status).encode()
        + b',"error":'
        + _JSON.encode(text.encode("utf-8", "replace").decode())  # names of files in an instance need not be text
        + b',"metadata":'
    )
    return _envelope(head, None, status, {"X-Content-Type-Options": "nosniff"})


# -- requests ---------------------------------------------------------------------------------------------------


async def yield_turn(request: web.Request) -> None:
    """Let everything else that is due go first: between the portions of a long answer. Who asks for many long ones waits for himself."""
    await let_others()
    await request.app[TURNSTILE].enter(request[CALLER].username, pays=not request[CALLER].unlimited)


async def take_turn(request: web.Request) -> None:
    """Wait until what was asked for may begin: of tenants and strangers one at a time in each turn of the loop, however many of their
    requests came together. Heartbeats go out between them."""
    requestor = request.get(CALLER)
    if requestor is not None and (requestor.limited or not requestor.trusted):
        await request.app[TURNSTILE].enter(requestor.username, pays=True)


async def read_body(request: web.Request, *, limit_bytes: int = 0) -> bytes:
    """Return the whole body. Raises ClientError 413 when it is larger than `limit_bytes` (0: than JSON may be), 408 when it doesn't
    come."""
    if not limit_bytes:
        limited = CALLER in request and request[CALLER].limited
        limit_bytes = TENANT_JSON_LIMIT_BYTES if limited else JSON_LIMIT_BYTES
    too_large = ClientError(f"Request body is larger than {limit_bytes // 1024} KiB", status=413)
    if request.content_length is not None and request.content_length > limit_bytes:
        raise too_large
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_S):
            async for chunk in request.content.iter_any():
                body += chunk
                if len(body) > limit_bytes:
                    raise too_large
    except TimeoutError:
        raise ClientError(f"The request's body hasn't come within {BODY_S:.0f} seconds", status=408) from None
    await take_turn(request)  # bodies may have been held back, to end at the same time
    return bytes(body)


async def read_json(request: web.Request, type_: type[T], *, limit_bytes: int = 0) -> T:
    """Return the body as `type_` (a msgspec struct, dict[str, Any], ...).

    Unknown keys are ignored (Go clients send capitalised ones); a null counts as absent, inside `config` and other
    maps of strings as "". Raises BadRequestError when the body is empty, no JSON, or of wrong types.
    """
    return decode_json(await read_body(request, limit_bytes=limit_bytes), type_)


def is_binary(request: web.Request) -> bool:
    """Return whether the body is said to be raw bytes; without a Content-Type it is JSON (scripts leave it out)."""
    return bool(request.headers.get(hdrs.CONTENT_TYPE)) and request.content_type == "application/octet-stream"


def decode_json(body: bytes, type_: type[T]) -> T:
    """Return a body that was read already as `type_`; see `read_json`. Raises BadRequestError."""
    if not body.strip():
        raise BadRequestError("EOF")
    try:
        return _decode(body, type_)
    except RecursionError:
        raise BadRequestError("Invalid JSON: nested too deeply") from None


def _decode(body: bytes, type_: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=type_)
    except msgspec.ValidationError as error_:
        return _convert_without_nulls(body, type_, error_)
    except (msgspec.DecodeError, UnicodeDecodeError) as error_:
        raise BadRequestError(f"Invalid JSON: {error_}") from None


def _convert_without_nulls(body: bytes, type_: type[T], first: msgspec.ValidationError) -> T:
    """Go leaves a field alone when it is null; msgspec refuses it. Raises BadRequestError."""
    if body.count(b"[") + body.count(b"{") > PARTS_MAX:
        raise BadRequestError(f"Invalid JSON: {first}")
    try:
        raw = msgspec.json.decode(body)
    except msgspec.DecodeError as error_:
        raise BadRequestError(f"Invalid JSON: {error_}") from None
    if b"null" not in body:
        raise BadRequestError(f"Invalid JSON: {first}")
    try:
        return msgspec.convert(_without_nulls(raw), type_)
    except msgspec.ValidationError as error_:
        raise BadRequestError(f"Invalid JSON: {error_}") from None


_STRING_MAPS = frozenset({"config", "environment", "properties"})


def _without_nulls(value: Any, key: str = "") -> Any:
    if isinstance(value, dict):
        if key in _STRING_MAPS:
            return {k: "" if v is None else v for k, v in value.items()}
        return {k: _without_nulls(v, k) for k, v in value.items() if v is not None}
    if isinstance(value, list):
        return [_without_nulls(v) for v in value if v is not None]
    return value


_TRUE = frozenset({"1", "t", "true", "yes", "on"})


def flag(request: web.Request, name: str) -> bool:
    """Return whether the query parameter `name` is set to something true (1, true, yes, on)."""
    return request.query.get(name, "").lower() in _TRUE


def recursion(request: web.Request) -> int:
    """Return ?recursion= as 0, 1 or 2; nonsense counts as 0, as in Incus."""
    value = request.query.get("recursion", "0")
    return min(int(value), 2) if value.isascii() and value.isdigit() and len(value) < 20 else 0


def project_of(request: web.Request) -> str:
    """Return the request's project, "default" when it names none."""
    return request.query.get("project") or "default"


def instance_of(request: web.Request) -> tuple[str, str]:
    """Return project and name of the instance that a request is about."""
    return project_of(request), request.match_info["name"]


def all_projects(request: web.Request, *, exclusive: bool = True) -> bool:
    """Return whether the request asks for every project. Raises BadRequestError when it also names one, unless not
    `exclusive` (Incus: images, profiles and networks take both, instances and operations do not)."""
    if not flag(request, "all-projects"):
        return False
    if exclusive and request.query.get("project"):
        raise BadRequestError("Cannot specify a project when requesting all projects")
    return True


# -- ETags ------------------------------------------------------------------------------------------------------


def etag_of(editable: Any) -> str:
    """Return 64 hex digits that are the same on every member. Sort lists whose order means nothing first."""
    return hashlib.sha256(_SORTED_JSON.encode(editable)).hexdigest()


def check_etag(request: web.Request, editable: Any) -> None:
    """Raise PreconditionFailedError when If-Match is there and isn't `etag_of(editable)`."""
    given = request.headers.get("If-Match", "").strip().strip('"')
    if not given:
        return
    current = etag_of(editable)
    if given != current:
        raise PreconditionFailedError(f"ETag doesn't match: {current} vs {given}")
