"""/1.0/networks/<network>/forwards.

Handlers parse and call NetworkForwards. Each member has forwards of its own: a change goes to the one that ?target= names, lists
have those of all.
"""

from __future__ import annotations

from aiohttp import hdrs, web

from incus_actors import lazy
from incus_actors.model.resources import NetworkForwardPut, NetworkForwardsPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, check_etag, created, etag_of, project_of, read_json, sync
from incus_actors.rest.listing import listed

with lazy.imports():
    from incus_actors.services.networks.forwards import editable, url

_PATH = "/1.0/networks/{name}/forwards"
_ONE = f"{_PATH}/{{address}}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module. They name instances of every project, so they are for who is not limited to some."""
    return [
        RouteSpec("GET", _PATH, get_forwards, access="admin"),
        RouteSpec("POST", _PATH, post_forwards, access="admin", forward="target", own=True),
        RouteSpec("GET", _ONE, get_forward, access="admin"),
        RouteSpec("PUT", _ONE, change_forward, access="admin", forward="target", own=True),
        RouteSpec("PATCH", _ONE, change_forward, access="admin", forward="target", own=True),
        RouteSpec("DELETE", _ONE, delete_forward, access="admin", forward="target", own=True),
    ]


async def get_forwards(request: web.Request) -> web.StreamResponse:
    """GET those of all members."""
    name = request.match_info["name"]
    found = gateway(request).services.network_forwards.list(project_of(request), name)
    return await listed(request, found, lambda one: url(name, one.listen_address))


async def post_forwards(request: web.Request) -> web.StreamResponse:
    """POST: make one."""
    post = await read_json(request, NetworkForwardsPost)
    forwards = gateway(request).services.network_forwards
    return created(await forwards.create(project_of(request), request.match_info["name"], post, caller(request)))


async def get_forward(request: web.Request) -> web.StreamResponse:
    """GET one."""
    name, address = request.match_info["name"], request.match_info["address"]
    target = request.query.get("target") or None
    found = gateway(request).services.network_forwards.get(project_of(request), name, address, target)
    return sync(found, etag=etag_of(editable(found)))


async def change_forward(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH one."""
    put = await read_json(request, NetworkForwardPut)
    await gateway(request).services.network_forwards.update(
        project_of(request),
        request.match_info["name"],
        request.match_info["address"],
        put,
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
        caller=caller(request),
    )
    return sync()


async def delete_forward(request: web.Request) -> web.StreamResponse:
    """DELETE one."""
    name, address = request.match_info["name"], request.match_info["address"]
    await gateway(request).services.network_forwards.delete(project_of(request), name, address, caller(request))
    return sync()
