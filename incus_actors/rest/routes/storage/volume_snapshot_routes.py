"""/1.0/storage-pools/<pool>/volumes/<type>/<volume>/snapshots (docs/rest-api.md 13).

Owns the shapes of requests and answers; handlers parse and call VolumeSnapshotService, they hold no rule.
"""

from __future__ import annotations

from aiohttp import hdrs, web

from incus_actors import lazy
from incus_actors.errors import BadRequestError
from incus_actors.model.volumes import SnapshotPut, SnapshotsPost, VolumePost
from incus_actors.rest.context import caller
from incus_actors.rest.http import RouteSpec, check_etag, etag_of, read_json, recursion, sync
from incus_actors.rest.jobs import begin
from incus_actors.rest.routes.storage.volume_requests import ONE, address, holder, use_cases, volume_url

with lazy.imports():
    from incus_actors.services.storage.snapshots import editable

_ALL = f"{ONE}/snapshots"
_SNAPSHOT = f"{_ALL}/{{snapshot}}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", _ALL, get_snapshots, project_scoped=True),
        RouteSpec("POST", _ALL, post_snapshots, project_scoped=True, forward=holder),
        RouteSpec("GET", _SNAPSHOT, get_snapshot, project_scoped=True),
        RouteSpec("PUT", _SNAPSHOT, change_snapshot, project_scoped=True, forward=holder),
        RouteSpec("PATCH", _SNAPSHOT, change_snapshot, project_scoped=True, forward=holder),
        RouteSpec("POST", _SNAPSHOT, post_snapshot, project_scoped=True, forward=holder),
        RouteSpec("DELETE", _SNAPSHOT, delete_snapshot, project_scoped=True, forward=holder),
    ]


def _name(request: web.Request) -> str:
    return request.match_info["snapshot"]


async def get_snapshots(request: web.Request) -> web.StreamResponse:
    """URLs or snapshots of a volume."""
    service = use_cases(request).snapshots
    if recursion(request):
        return sync(service.all_of(address(request)))
    return sync([volume_url(request, "snapshots", name) for name in service.names(address(request))])


async def post_snapshots(request: web.Request) -> web.StreamResponse:
    """Make a snapshot."""
    post = await read_json(request, SnapshotsPost)
    return begin(request, use_cases(request).requests.take_snapshot(address(request), post, caller(request)))


async def get_snapshot(request: web.Request) -> web.StreamResponse:
    """One snapshot."""
    found = use_cases(request).snapshots.get(address(request), _name(request))
    return sync(found, etag=etag_of(editable(found)))


async def change_snapshot(request: web.Request) -> web.StreamResponse:
    """Change description and expiry; PATCH one of them."""
    put = await read_json(request, SnapshotPut)
    await use_cases(request).snapshots.update(
        address(request),
        _name(request),
        put,
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
        caller=caller(request),
    )
    return sync()


async def post_snapshot(request: web.Request) -> web.StreamResponse:
    """Rename a snapshot."""
    post, requests = await read_json(request, VolumePost), use_cases(request).requests
    if post.migration:
        raise BadRequestError("A snapshot goes to another server only with its volume: copy it to a volume here first")
    return begin(request, requests.rename_snapshot(address(request), _name(request), post.name, caller(request)))


async def delete_snapshot(request: web.Request) -> web.StreamResponse:
    """Remove a snapshot."""
    requests = use_cases(request).requests
    return begin(request, requests.delete_snapshot(address(request), _name(request), caller(request)))
