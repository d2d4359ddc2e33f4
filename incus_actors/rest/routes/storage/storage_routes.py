"""/1.0/storage-pools (volumes: volume_routes.py).

Owns the shapes of docs/rest-api.md 13; handlers parse and call StoragePoolService, they hold no rule.
"""

from __future__ import annotations

from aiohttp import hdrs, web

from incus_actors.model.resources import PoolPut, PoolsPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    check_etag,
    created,
    etag_of,
    project_of,
    read_json,
    sync,
    url_of,
)
from incus_actors.rest.listing import listed
from incus_actors.services.storage.pools import editable

_PATH = "/1.0/storage-pools"
_ONE = "/1.0/storage-pools/{name}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module. ?target= means rows here, which are the same on every member, so only what
    looks at the machine is forwarded."""
    return [
        RouteSpec("GET", _PATH, get_pools),
        RouteSpec("POST", _PATH, post_pools, access="admin"),
        RouteSpec("GET", _ONE, get_pool),
        RouteSpec("PUT", _ONE, change_pool, access="admin", forward="target"),
        RouteSpec("PATCH", _ONE, change_pool, access="admin", forward="target"),
        RouteSpec("DELETE", _ONE, delete_pool, access="admin"),
        RouteSpec("GET", f"{_ONE}/resources", get_pool_resources, forward="target", own=True),
    ]


def _target(request: web.Request) -> str | None:
    return request.query.get("target") or None


async def get_pools(request: web.Request) -> web.StreamResponse:
    """GET /1.0/storage-pools."""
    pools = gateway(request).services.storage.list(project_of(request), caller(request))
    return await listed(request, pools, lambda one: url_of("storage-pools", one.name))


async def post_pools(request: web.Request) -> web.StreamResponse:
    """POST /1.0/storage-pools."""
    post = await read_json(request, PoolsPost)
    return created(await gateway(request).services.storage.create(post, _target(request), caller(request)))


async def get_pool(request: web.Request) -> web.StreamResponse:
    """GET one, as all members have it or as ?target= has it."""
    found = gateway(request).services.storage.get(request.match_info["name"], _target(request), caller(request))
    return sync(found, etag=etag_of(editable(found)))


async def change_pool(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH one."""
    name = request.match_info["name"]
    put = await read_json(request, PoolPut)
    await gateway(request).services.storage.update(
        name,
        put,
        target=_target(request),
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
        caller=caller(request),
    )
    return sync()


async def delete_pool(request: web.Request) -> web.StreamResponse:
    """DELETE one, on every member."""
    name = request.match_info["name"]
    await gateway(request).services.storage.delete(name, caller(request), _target(request))
    return sync()


async def get_pool_resources(request: web.Request) -> web.StreamResponse:
    """GET space and inodes of one member's share."""
    return sync(await gateway(request).services.storage.resources(request.match_info["name"]))
