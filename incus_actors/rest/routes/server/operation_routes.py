"""Operations and events over REST (docs/rest-api.md 3).

Owns /1.0/operations and /1.0/events. An operation of another member is asked for there; tokens are rows that every
member reads.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Any

from aiohttp import WSMsgType, web

from incus_actors import lazy
from incus_actors.errors import BadRequestError, ForbiddenError, MemberError
from incus_actors.gateway.events.hub import SlowSubscriberError, Subscription
from incus_actors.gateway.operations import member_of
from incus_actors.gateway.upgrades import cancelled_when_gone
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, all_projects, flag, project_of, recursion, sync
from incus_actors.rest.visitors import VISITORS
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.gateway.visible_operations import VisibleOperations
    from incus_actors.gateway.websockets import accept_websocket, keepalive

_SAID_BYTES_MAX = 4096  #: who listens to events has nothing to say
_SECRET = re.compile(r"[0-9a-f]{64}")
EVENT_TYPES = frozenset({"operation", "lifecycle", "logging", "network-acl"})


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    path = "/1.0/operations/{id}"
    one = partial(RouteSpec, forward=_runner, during_shutdown=True)
    return [
        RouteSpec("GET", "/1.0/operations", list_operations, consistency="fallback", during_shutdown=True),
        one("GET", path, get_operation, consistency="fallback"),
        one("DELETE", path, delete_operation, consistency="local", project_scoped=True),
        one("GET", f"{path}/wait", wait_operation, access="shared", consistency="local"),
        one("GET", f"{path}/websocket", connect_socket, access="shared", consistency="local"),
        RouteSpec("GET", "/1.0/events", follow_events, consistency="local", during_shutdown=True),
    ]


async def list_operations(request: web.Request) -> web.StreamResponse:
    """GET /1.0/operations: a map of lower-case status to URLs, or with recursion to objects; of every member."""
    objects = await _visible(request).all_of(None if all_projects(request) else project_of(request))
    by_status: dict[str, list[Any]] = {}
    for found in objects:
        item = found if recursion(request) else f"/1.0/operations/{found['id']}"
        by_status.setdefault(str(found["status"]).lower(), []).append(item)
    return sync(by_status)


def _visible(request: web.Request) -> VisibleOperations:
    return VisibleOperations(gateway(request).operations, caller(request))


async def _runner(request: web.Request) -> int | None:
    """Return the member that runs the operation; None for ours, for tokens, which are rows, and if nobody can have it."""
    here, operation_id = gateway(request), request.match_info["id"]
    if here.operations.get(operation_id) is not None or here.operations.rendered(operation_id) is not None:
        return None
    member_id = member_of(operation_id)
    return member_id if member_id in here.routing.others() and not caller(request).forwarded else None


async def get_operation(request: web.Request) -> web.StreamResponse:
    """GET /1.0/operations/<id>."""
    return sync(_visible(request).get(request.match_info["id"]))


async def delete_operation(request: web.Request) -> web.StreamResponse:
    """DELETE /1.0/operations/<id>: cancel, or revoke a token."""
    await _visible(request).cancel(request.match_info["id"])
    return sync()


def _timeout_of(request: web.Request) -> float | None:
    text = request.query.get("timeout", "")
    if not text:
        return None
    try:
        seconds = int(text)
    except ValueError:
        raise MemberError(f'strconv.Atoi: parsing "{text}": invalid syntax') from None  # Incus' status and words
    return None if seconds < 0 else float(min(seconds, 1 << 31))


async def wait_operation(request: web.Request) -> web.StreamResponse:
    """GET /1.0/operations/<id>/wait?timeout=<s>: the object when it has ended, or as it is when time is over."""
    timeout_s, secret = _timeout_of(request), request.query.get("secret", "")
    with cancelled_when_gone(request):
        return sync(await _visible(request).wait(request.match_info["id"], timeout_s, secret))


async def connect_socket(request: web.Request) -> web.StreamResponse:
    """GET /1.0/operations/<id>/websocket?secret=: one of the sockets of exec, console and the like."""
    if not caller(request).trusted:
        return await _connect_stranger(request)
    operation = _visible(request).local(request.match_info["id"])
    if operation.sockets is None or operation.final:
        raise BadRequestError(
            "This operation has no websockets" if operation.sockets is None else "Operation has ended"
        )
    return await operation.sockets.serve(request, request.query.get("secret", ""))


async def _connect_stranger(request: web.Request) -> web.StreamResponse:
    """Another server, which sends or fetches an instance or a volume, knows the secret and nobody here."""
    secret = request.query.get("secret", "")
    if not _SECRET.fullmatch(secret):
        raise ForbiddenError
    operation = gateway(request).operations.get(request.match_info["id"])
    if operation is None:
        member_id = await _runner(request)
        if member_id is None:
            raise ForbiddenError
        return await gateway(request).forwarder.forward(request, member_id)
    if operation.sockets is None or not operation.sockets.for_strangers or operation.final:
        raise ForbiddenError
    operation.sockets.check(secret)
    visitors = request.app[VISITORS]
    if (visit := visitors.of(request.transport)) is not None:
        # It doesn't make room for other strangers in the middle of its work
        visitors.recognise(visit, trusted=True, waits=True)
    return await operation.sockets.serve(request, secret)


# -- events ---------------------------------------------------------------------------------------------------------


def _types_of(request: web.Request) -> frozenset[str] | None:
    asked = [part for part in request.query.get("type", "").split(",") if part]
    for part in asked:
        if part not in EVENT_TYPES:
            raise BadRequestError(f'"{part}" isn\'t a supported event type')
    return frozenset(asked) or None


def _projects_of(request: web.Request) -> frozenset[str] | None:
    requestor = caller(request)
    if flag(request, "all-projects"):
        return requestor.projects
    project = project_of(request)
    if not requestor.may_use(project):
        raise ForbiddenError
    return frozenset({project})


async def follow_events(request: web.Request) -> web.StreamResponse:
    """GET /1.0/events: a websocket of what happens on every member, from the moment of the upgrade on."""
    types, projects = _types_of(request), _projects_of(request)
    if request.headers.get("Upgrade", "").lower() != "websocket":
        raise BadRequestError("websocket: the client is not using the websocket protocol")
    forwarder, requestor = gateway(request).forwarder, caller(request)
    if not requestor.detoured and not requestor.forwarded and (instead := forwarder.stand_in()):
        # The leader's own events don't come here now, and clients wait for the ends of operations by events.
        return await forwarder.detour(request, instead)

    def drop() -> None:
        if request.transport is not None:
            request.transport.abort()  # it doesn't read: a close frame would wait behind everything else

    hub = gateway(request).events
    strict = caller(request).projects is not None
    subscription = await hub.listen(types, projects, strict=strict, on_overflow=drop)
    try:
        ws = await accept_websocket(request, _SAID_BYTES_MAX)
        async with keepalive(ws):
            await _send_events(ws, subscription, request)
    finally:
        subscription.close()
    return ws


async def _send_events(ws: web.WebSocketResponse, subscription: Subscription, request: web.Request) -> None:
    """Send until the client leaves, the hub closes, or the client is too slow."""

    async def listen() -> None:
        while (await ws.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
            pass  # clients have nothing to say here
        subscription.close()

    listener = spawn(listen(), name="events listener")
    try:
        async for encoded in subscription:
            await ws.send_frame(encoded, WSMsgType.TEXT)
    except (ConnectionError, SlowSubscriberError):
        return
    finally:
        listener.cancel()
        if request.transport is not None:
            request.transport.close()  # Incus clients neither send nor expect a close frame
