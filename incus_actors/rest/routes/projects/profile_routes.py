"""/1.0/profiles.

Owns the shapes of docs/rest-api.md 12; handlers parse and call ProfileService, they hold no rule.
"""

from __future__ import annotations

from aiohttp import hdrs, web

from incus_actors.model.resources import NamePost, ProfilePut, ProfilesPost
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
from incus_actors.rest.listing import listed, project_listed
from incus_actors.services.projects.profiles import editable

_PATH = "/1.0/profiles"
_ONE = "/1.0/profiles/{name}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", _PATH, get_profiles, project_scoped=True, collection="of projects"),
        RouteSpec("POST", _PATH, post_profiles, project_scoped=True),
        RouteSpec("GET", _ONE, get_profile, project_scoped=True),
        RouteSpec("PUT", _ONE, change_profile, project_scoped=True),
        RouteSpec("PATCH", _ONE, change_profile, project_scoped=True),
        RouteSpec("POST", _ONE, post_profile, project_scoped=True),
        RouteSpec("DELETE", _ONE, delete_profile, project_scoped=True),
    ]


async def get_profiles(request: web.Request) -> web.StreamResponse:
    """GET /1.0/profiles."""
    found = gateway(request).services.profiles.list(project_listed(request), caller(request))
    return await listed(request, found, lambda one: url_of("profiles", one.name, project=one.project))


async def post_profiles(request: web.Request) -> web.StreamResponse:
    """POST /1.0/profiles."""
    post = await read_json(request, ProfilesPost)
    return created(await gateway(request).services.profiles.create(project_of(request), post, caller(request)))


async def get_profile(request: web.Request) -> web.StreamResponse:
    """GET one."""
    found = gateway(request).services.profiles.get(project_of(request), request.match_info["name"], caller(request))
    return sync(found, etag=etag_of(editable(found)))


async def change_profile(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH one."""
    name = request.match_info["name"]
    put = await read_json(request, ProfilePut)
    service = gateway(request).services.profiles
    await service.update(
        project_of(request),
        name,
        put,
        caller(request),
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
    )
    return sync()


async def post_profile(request: web.Request) -> web.StreamResponse:
    """POST one: rename it."""
    name = request.match_info["name"]
    post = await read_json(request, NamePost)
    return created(await gateway(request).services.profiles.rename(project_of(request), name, post, caller(request)))


async def delete_profile(request: web.Request) -> web.StreamResponse:
    """DELETE one."""
    name = request.match_info["name"]
    await gateway(request).services.profiles.delete(project_of(request), name, caller(request))
    return sync()
