"""/1.0/networks and /1.0/network-allocations.

Owns the shapes of docs/rest-api.md 14; handlers parse and call NetworkService and NetworkChanges, they hold no rule.
"""

from __future__ import annotations

from aiohttp import hdrs, web

from incus_actors import lazy
from incus_actors.model.resources import NamePost, NetworkPut, NetworksPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    check_etag,
    created,
    etag_of,
    flag,
    project_of,
    read_json,
    sync,
    url_of,
)
from incus_actors.rest.listing import listed, project_listed

with lazy.imports():
    from incus_actors.services.networks import interfaces
    from incus_actors.services.networks.changes import editable

_PATH = "/1.0/networks"
_ONE = "/1.0/networks/{name}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module. ?target= of a managed network means rows, which are here too; only what looks
    at the machine is forwarded."""
    return [
        RouteSpec("GET", _PATH, get_networks, project_scoped=True, collection="of projects"),
        RouteSpec("POST", _PATH, post_networks, access="admin"),
        RouteSpec("GET", _ONE, get_network, project_scoped=True, forward=_interface),
        RouteSpec("PUT", _ONE, change_network, access="admin"),
        RouteSpec("PATCH", _ONE, change_network, access="admin"),
        RouteSpec("POST", _ONE, post_network, access="admin"),
        RouteSpec("DELETE", _ONE, delete_network, access="admin"),
        RouteSpec("GET", f"{_ONE}/state", get_network_state, project_scoped=True, forward="target", own=True),
        RouteSpec("GET", f"{_ONE}/leases", get_network_leases, project_scoped=True),
        RouteSpec("GET", "/1.0/network-allocations", get_allocations, project_scoped=True, collection="of projects"),
    ]


def _target(request: web.Request) -> str | None:
    return request.query.get("target") or None


async def _interface(request: web.Request) -> int | None:
    networks, target = gateway(request).services.networks, _target(request)
    if target is None or networks.is_managed(project_of(request), request.match_info["name"]):
        return None
    return networks.member_id(target)


async def get_networks(request: web.Request) -> web.StreamResponse:
    """GET /1.0/networks."""
    await interfaces.look()
    found = gateway(request).services.networks.list(project_listed(request), caller(request))
    return await listed(request, found, lambda one: url_of("networks", one.name, project=one.project))


async def post_networks(request: web.Request) -> web.StreamResponse:
    """POST /1.0/networks."""
    post = await read_json(request, NetworksPost)
    target = _target(request)
    changes = gateway(request).services.network_changes
    return created(await changes.create(project_of(request), post, target, caller(request)))


async def get_network(request: web.Request) -> web.StreamResponse:
    """GET one, as all members have it or as ?target= has it."""
    await interfaces.look()
    networks = gateway(request).services.networks
    found = networks.get(project_of(request), request.match_info["name"], _target(request), caller(request))
    return sync(found, etag=etag_of(editable(found)))


async def change_network(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH one."""
    name = request.match_info["name"]
    put = await read_json(request, NetworkPut)
    await gateway(request).services.network_changes.update(
        project_of(request),
        name,
        put,
        target=_target(request),
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
        caller=caller(request),
    )
    return sync()


async def post_network(request: web.Request) -> web.StreamResponse:
    """POST: rename one."""
    name = request.match_info["name"]
    post = await read_json(request, NamePost)
    changes = gateway(request).services.network_changes
    return created(await changes.rename(project_of(request), name, post.name, caller(request)))


async def delete_network(request: web.Request) -> web.StreamResponse:
    """DELETE one, on every member."""
    name = request.match_info["name"]
    await gateway(request).services.network_changes.delete(project_of(request), name, caller(request))
    return sync()


async def get_network_state(request: web.Request) -> web.StreamResponse:
    """GET addresses and counters."""
    await interfaces.look()
    return sync(gateway(request).services.networks.state(project_of(request), request.match_info["name"]))


async def get_network_leases(request: web.Request) -> web.StreamResponse:
    """GET the leases of all members."""
    name = request.match_info["name"]
    return sync(await gateway(request).services.network_leases.leases(project_of(request), name))


async def get_allocations(request: web.Request) -> web.StreamResponse:
    """GET the addresses in use."""
    leases = gateway(request).services.network_leases
    projects = caller(request).projects if flag(request, "all-projects") else (project_of(request),)
    return sync(await leases.allocations(projects, caller(request)))
