"""/1.0/storage-pools/<pool>/volumes: list, create, show, state, change, rename, delete (docs/rest-api.md 13).

Owns the shapes of requests and answers; handlers parse and call VolumeService, they hold no rule. What only reads
rows is answered by any member, everything else by the one that has the volume.
"""

from __future__ import annotations

from functools import partial

from aiohttp import hdrs, web

from incus_actors import lazy
from incus_actors.drivers.storage.volume_frames import with_reason
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.gateway.volume_transfer import SOCKET_PATH, STREAM_PATH, WIRE_PATH, read_request
from incus_actors.gateway.wires import WebSocketWire
from incus_actors.model.volumes import Volume, VolumePost, VolumePut, VolumesPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    Handler,
    RouteSpec,
    all_projects,
    check_etag,
    created,
    decode_json,
    etag_of,
    is_binary,
    project_of,
    read_body,
    read_json,
    sync,
)
from incus_actors.rest.jobs import begin
from incus_actors.rest.listing import listed
from incus_actors.rest.routes.storage.volume_backup_routes import post_upload
from incus_actors.rest.routes.storage.volume_requests import ALL, OF_TYPE, ONE, address, holder, use_cases
from incus_actors.rest.streams import send_by_wire, send_chunks
from incus_actors.services.storage.streams import SUMS
from incus_actors.services.urls import url_of

with lazy.imports():
    from incus_actors.gateway.websockets import accept_websocket
    from incus_actors.services.storage.volumes import editable


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", ALL, get_volumes, project_scoped=True, collection="of projects"),
        RouteSpec("POST", ALL, post_volumes, project_scoped=True, forward="target", own=True),
        RouteSpec("GET", OF_TYPE, get_volumes, project_scoped=True, collection="of projects"),
        RouteSpec("POST", OF_TYPE, post_volumes, project_scoped=True, forward="target", own=True),
        RouteSpec("GET", ONE, get_volume, project_scoped=True),
        RouteSpec("PUT", ONE, _no_snapshot(change_volume), project_scoped=True, forward=_holder),
        RouteSpec("PATCH", ONE, _no_snapshot(change_volume), project_scoped=True, forward=_holder),
        RouteSpec("POST", ONE, _no_snapshot(post_volume), project_scoped=True, forward=_renamed),
        RouteSpec("DELETE", ONE, _no_snapshot(delete_volume), project_scoped=True, forward=_holder),
        RouteSpec("GET", f"{ONE}/state", get_state, project_scoped=True, forward=holder),
        RouteSpec("GET", STREAM_PATH, send_to_member, access="member"),
        RouteSpec("GET", WIRE_PATH, refresh_member, access="member"),
        RouteSpec("GET", SOCKET_PATH, join_member, access="member"),
    ]


async def _holder(request: web.Request) -> int | None:
    return None if "/" in request.match_info["name"] else await holder(request)


async def _renamed(request: web.Request) -> int | None:
    try:
        return await _holder(request)
    except NotFoundError:
        return None  # the handler looks at the new name first, as Incus does


def _no_snapshot(handler: Handler) -> Handler:
    """Refuse what snapshots, which can be read here as "volume/snapshot", are only told below their volumes."""

    async def handle(request: web.Request) -> web.StreamResponse:
        name = request.match_info["name"]
        if "/" not in name:
            return await handler(request)
        if request.method == "PUT":
            raise MemberError("Volume name cannot be a snapshot")
        text = f'Invalid storage volume "{name}"' if request.method == "DELETE" else "Invalid volume name"
        raise BadRequestError(text)

    return handle


async def get_volumes(request: web.Request) -> web.StreamResponse:
    """URLs or volumes of a pool with their snapshots, from every member."""
    pool, type_ = request.match_info["pool"], request.match_info.get("type")
    target = request.query.get("target", "")
    found = await use_cases(request).life.all_of(
        pool,
        None if all_projects(request) else project_of(request),
        type_,
        gateway(request).routing.member_named(target) if target else None,
        caller=caller(request),
    )
    clustered = gateway(request).identity.clustered
    try:
        return await listed(request, found, lambda one: _url(pool, one, one.location if clustered else ""))
    except BadRequestError as error:
        raise MemberError(str(error)) from None  # of volumes Incus answers 500


def _url(pool: str, volume: Volume, member: str) -> str:
    name, _, snapshot = volume.name.partition("/")
    parts = ("storage-pools", pool, "volumes", volume.type, name)
    return url_of(*parts, *(("snapshots", snapshot) if snapshot else ()), project=volume.project, target=member)


async def post_volumes(request: web.Request) -> web.StreamResponse:
    """Create a custom volume: an empty one at once, anything else as an operation."""
    if is_binary(request):
        return await post_upload(request)
    body = await read_body(request)
    pool, type_ = request.match_info["pool"], request.match_info.get("type", "")

    async def pass_on(member: int) -> web.StreamResponse:
        return await gateway(request).forwarder.forward(request, member, body=body)

    found = await use_cases(request).requests.create(
        pool,
        type_,
        project_of(request),
        decode_json(body, VolumesPost),
        request.query.get("target", ""),
        pass_on,
        caller(request),
    )
    return sync() if found is None else begin(request, found)


async def get_volume(request: web.Request) -> web.StreamResponse:
    """One volume."""
    found = use_cases(request).life.get(address(request), caller(request))
    return sync(found, etag=etag_of(editable(found)))


async def get_state(request: web.Request) -> web.StreamResponse:
    """What a volume uses."""
    return sync(await use_cases(request).life.state(address(request)))


async def change_volume(request: web.Request) -> web.StreamResponse:
    """Replace description and config, or restore a snapshot; PATCH changes single keys."""
    put = await read_json(request, VolumePut)
    await use_cases(request).life.update(
        address(request),
        put,
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
        caller=caller(request),
    )
    return sync()


async def post_volume(request: web.Request) -> web.StreamResponse:
    """Rename a volume, or move it to another pool, project or server."""
    post, volume = await read_json(request, VolumePost), address(request)
    found = await use_cases(request).requests.move(volume, post, caller(request))
    if found is not None:
        return begin(request, found)
    return created(url_of("storage-pools", volume.pool, "volumes", volume.type, post.name, project=volume.project))


async def send_to_member(request: web.Request) -> web.StreamResponse:
    """The bytes of a volume for another member."""
    wanted = read_request(request.match_info["id"], request.query)
    return await send_chunks(request, with_reason(use_cases(request).sender.open(wanted)))


async def refresh_member(request: web.Request) -> web.StreamResponse:
    """The files of a volume for another member that has most of them: a websocket between the two rsyncs."""
    wanted = read_request(request.match_info["id"], request.query)
    send = partial(use_cases(request).files.send, wanted.volume_id, wanted.snapshot, sums=SUMS in wanted.forms)
    return await send_by_wire(request, send)


async def join_member(request: web.Request) -> web.StreamResponse:
    """The disk or the memory of a running machine for the member that it moves to: a websocket between the two QEMUs."""
    ws = await accept_websocket(request)
    await use_cases(request).sender.join(request.match_info["name"], WebSocketWire(ws))
    return ws


async def delete_volume(request: web.Request) -> web.StreamResponse:
    """Remove a volume."""
    await use_cases(request).life.delete(address(request), caller(request))
    return sync()
