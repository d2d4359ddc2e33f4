"""/1.0/projects.

Owns the shapes of docs/rest-api.md 12; handlers parse and call ProjectService, they hold no rule.
"""

from __future__ import annotations

from aiohttp import hdrs, web

from incus_actors.model.resources import NamePost, ProjectPut, ProjectsPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    check_etag,
    created,
    etag_of,
    flag,
    read_json,
    sync,
    url_of,
)
from incus_actors.rest.jobs import begin
from incus_actors.rest.listing import listed

_PATH = "/1.0/projects"
_ONE = "/1.0/projects/{name}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", _PATH, get_projects),
        RouteSpec("POST", _PATH, post_projects, access="admin"),
        RouteSpec("GET", _ONE, get_project),
        RouteSpec("PUT", _ONE, change_project, access="admin"),
        RouteSpec("PATCH", _ONE, change_project, access="admin"),
        RouteSpec("POST", _ONE, post_project, access="admin"),
        RouteSpec("DELETE", _ONE, delete_project, access="admin"),
        RouteSpec("GET", f"{_ONE}/state", get_project_state),
    ]


def _name(request: web.Request) -> str:
    return request.match_info["name"]


async def get_projects(request: web.Request) -> web.StreamResponse:
    """GET /1.0/projects."""
    found = gateway(request).services.projects.list(caller(request))
    return await listed(request, found, lambda one: url_of("projects", one.name))


async def post_projects(request: web.Request) -> web.StreamResponse:
    """POST /1.0/projects."""
    post = await read_json(request, ProjectsPost)
    return created(await gateway(request).services.projects.create(post, caller(request)))


async def get_project(request: web.Request) -> web.StreamResponse:
    """GET one."""
    found = gateway(request).services.projects.get(_name(request), caller(request))
    return sync(found, etag=etag_of([found.config, found.description]))


async def get_project_state(request: web.Request) -> web.StreamResponse:
    """GET limits and usage."""
    return sync(gateway(request).services.projects.state(_name(request), caller(request)))


async def change_project(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH one."""
    name = _name(request)
    put = await read_json(request, ProjectPut)
    service = gateway(request).services.projects
    await service.update(
        name,
        put,
        caller(request),
        patch=request.method == hdrs.METH_PATCH,
        expect=lambda current: check_etag(request, current),
    )
    return sync()


async def post_project(request: web.Request) -> web.StreamResponse:
    """POST one: rename it, as an operation."""
    post = await read_json(request, NamePost)
    job = gateway(request).services.projects.renaming(_name(request), post, caller(request))
    return begin(request, job, of_server=True)


async def delete_project(request: web.Request) -> web.StreamResponse:
    """DELETE one."""
    name = _name(request)
    await gateway(request).services.projects.delete(name, caller(request), force=flag(request, "force"))
    return sync()
