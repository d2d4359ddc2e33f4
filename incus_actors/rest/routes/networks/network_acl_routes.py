"""/1.0/network-acls. Handlers parse and call NetworkAcls."""

from __future__ import annotations

from aiohttp import hdrs, web

from incus_actors import lazy
from incus_actors.errors import BadRequestError
from incus_actors.model.resources import NamePost, NetworkAclPut, NetworkAclsPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, check_etag, created, etag_of, project_of, read_json, sync, url_of
from incus_actors.rest.listing import listed, project_listed

with lazy.imports():
    from incus_actors.services.networks.acls import editable

_PATH = "/1.0/network-acls"
_ONE = f"{_PATH}/{{name}}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module. Like the networks that name them, lists are for who is not limited to projects."""
    return [
        RouteSpec("GET", _PATH, get_acls, access="admin"),
        RouteSpec("POST", _PATH, post_acls, access="admin"),
        RouteSpec("GET", _ONE, get_acl, access="admin"),
        RouteSpec("PUT", _ONE, change_acl, access="admin"),
        RouteSpec("PATCH", _ONE, change_acl, access="admin"),
        RouteSpec("POST", _ONE, post_acl, access="admin"),
        RouteSpec("DELETE", _ONE, delete_acl, access="admin"),
        RouteSpec("GET", f"{_ONE}/log", get_acl_log, access="admin"),
    ]


async def get_acls(request: web.Request) -> web.StreamResponse:
    """GET all."""
    found = gateway(request).services.network_acls.list(project_listed(request), caller(request))
    return await listed(request, found, lambda one: url_of("network-acls", one.name))


async def post_acls(request: web.Request) -> web.StreamResponse:
    """POST: make one."""
    post = await read_json(request, NetworkAclsPost)
    return created(await gateway(request).services.network_acls.create(project_of(request), post, caller(request)))


async def get_acl(request: web.Request) -> web.StreamResponse:
    """GET one."""
    found = gateway(request).services.network_acls.get(project_of(request), request.match_info["name"])
    return sync(found, etag=etag_of(editable(found)))


async def change_acl(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH one."""
    put = await read_json(request, NetworkAclPut)
    await gateway(request).services.network_acls.update(
        project_of(request),
        request.match_info["name"],
        put,
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
        caller=caller(request),
    )
    return sync()


async def post_acl(request: web.Request) -> web.StreamResponse:
    """POST: rename one."""
    name, post = request.match_info["name"], await read_json(request, NamePost)
    acls = gateway(request).services.network_acls
    return created(await acls.rename(project_of(request), name, post.name, caller(request)))


async def delete_acl(request: web.Request) -> web.StreamResponse:
    """DELETE one."""
    name = request.match_info["name"]
    await gateway(request).services.network_acls.delete(project_of(request), name, caller(request))
    return sync()


async def get_acl_log(_request: web.Request) -> web.StreamResponse:
    """GET what rules with state=logged have seen: of bridges that is in the kernel's log, as with Incus."""
    raise BadRequestError("Only OVN log entries may be retrieved at this time")
