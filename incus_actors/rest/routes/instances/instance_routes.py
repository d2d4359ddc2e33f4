"""/1.0/instances: list, create, show, state, update, rename, delete (docs/rest-api.md 8).

Owns the shapes of requests and answers; everything that takes time is an operation. Handlers parse and call
services; they must hold no rule. Requests on an instance arrive at the member that has it.
"""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any

from aiohttp import web

from incus_actors import lazy
from incus_actors.errors import NotFoundError
from incus_actors.model.instances import (
    InstancePatch,
    InstancePost,
    InstancePut,
    InstancesPost,
    InstancesPut,
    InstanceStatePut,
)
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    all_projects,
    check_etag,
    decode_json,
    etag_of,
    instance_of,
    is_binary,
    project_of,
    read_body,
    read_json,
    recursion,
    sync,
    url_of,
    yield_turn,
)
from incus_actors.rest.jobs import begin
from incus_actors.rest.listing import listed
from incus_actors.rest.routes.instances.instance_backup_routes import post_upload

with lazy.imports():
    from incus_actors.services.instances import rebuild

if TYPE_CHECKING:
    from incus_actors.services.instances.instances import InstanceService
    from incus_actors.services.instances.requests import InstanceRequests

_ONE = "/1.0/instances/{name}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""

    def one(method: str, suffix: str, handler: Any, *, grows: bool = True) -> RouteSpec:
        return RouteSpec(method, f"{_ONE}{suffix}", handler, forward="instance", project_scoped=True, grows=grows)

    return [
        RouteSpec(
            "GET",
            "/1.0/instances",
            get_instances,
            consistency="fallback",
            project_scoped=True,
            collection="of projects",
        ),
        RouteSpec("POST", "/1.0/instances", post_instances, project_scoped=True),
        RouteSpec("PUT", "/1.0/instances", put_instances, project_scoped=True, grows=False),
        one("GET", "", get_instance),
        one("PUT", "", put_instance),
        one("PATCH", "", patch_instance),
        # A full project must be able to leave a member. What a move would add is refused by the database itself.
        RouteSpec("POST", _ONE, post_instance, forward=_source_member, project_scoped=True, grows=False),
        one("DELETE", "", delete_instance),
        one("POST", "/rebuild", rebuild_instance),
        one("GET", "/state", get_state),
        one("PUT", "/state", put_state, grows=False),
    ]


async def _source_member(request: web.Request) -> int:
    """Return the member that has an instance that gets another name or place. Raises NotFoundError with Incus' text for that."""
    try:
        return gateway(request).routing.instance_location(*instance_of(request))
    except NotFoundError as error:
        raise NotFoundError("Failed to get address of instance's member: Instance not found") from error


def _life(request: web.Request) -> InstanceService:
    return gateway(request).services.instances.life


def _requests(request: web.Request) -> InstanceRequests:
    return gateway(request).services.instances.requests


# --- all of them ------------------------------------------------------------------------------------------------


def projects_asked(request: web.Request) -> frozenset[str] | None:
    """Return the projects of a list request that the caller may see; None means all."""
    if all_projects(request):
        return caller(request).projects
    return frozenset((project_of(request),))


async def get_instances(request: web.Request) -> web.StreamResponse:
    """URLs, instances or full instances; filtered."""
    life = _life(request)
    projects = projects_asked(request)
    level, wanted = recursion(request), request.query.get("filter", "")
    if not level and not wanted:
        return sync([url_of("instances", name, project=project) for project, name in life.urls(projects)])
    found = await life.list_instances(projects, full=level == 2, turn=partial(yield_turn, request))
    return await listed(request, found, lambda one: url_of("instances", one.name, project=one.project))


async def post_instances(request: web.Request) -> web.StreamResponse:
    """Create an instance, here or on the member that placement chooses."""
    if is_binary(request):
        return await post_upload(request)
    body = await read_body(request)
    post = decode_json(body, InstancesPost)

    async def pass_on(member: int) -> web.StreamResponse:
        return await gateway(request).forwarder.forward(request, member, body=_completed(body, post))

    target = request.query.get("target", "")
    return begin(request, await _requests(request).create(project_of(request), post, target, pass_on, caller(request)))


def _completed(body: bytes, post: InstancesPost) -> bytes:
    """Return the request with what was found out here: the name, and what image is meant."""
    given = json.loads(body)
    source = {**(given.get("source") or {}), "asked": post.source.asked}
    if post.source.server:
        source["fingerprint"] = post.source.fingerprint
    return json.dumps({**given, "name": post.name, "profiles": post.profiles, "source": source}).encode()


async def put_instances(request: web.Request) -> web.StreamResponse:
    """Do one thing to all instances of the project: on this member, and through it on every other."""
    put = await read_json(request, InstancesPut)
    return begin(request, _requests(request).change_all(project_of(request), put, caller(request)))


# --- one --------------------------------------------------------------------------------------------------------


async def get_instance(request: web.Request) -> web.StreamResponse:
    """One instance; with recursion=1 also its state, snapshots and backups."""
    life, instance = _life(request), instance_of(request)
    etag = etag_of(life.editable(*instance))
    if recursion(request):
        return sync(await life.get_full(*instance), etag=etag)
    return sync(life.get(*instance), etag=etag)


async def put_instance(request: web.Request) -> web.StreamResponse:
    """Replace what can be changed."""
    put = await read_json(request, InstancePut)
    expect = partial(check_etag, request)
    return begin(request, _requests(request).replace(*instance_of(request), put, caller(request), expect))


async def patch_instance(request: web.Request) -> web.StreamResponse:
    """Change single fields; answered when it is done."""
    patch = await read_json(request, InstancePatch)
    await _life(request).patch(*instance_of(request), patch, caller(request), expect=partial(check_etag, request))
    return sync()


async def post_instance(request: web.Request) -> web.StreamResponse:
    """Rename, or move to another member, pool, project or server."""
    post, target = await read_json(request, InstancePost), request.query.get("target", "")
    return begin(request, await _requests(request).move(*instance_of(request), post, target, caller(request)))


async def delete_instance(request: web.Request) -> web.StreamResponse:
    """Remove a stopped instance."""
    return begin(request, _requests(request).delete(*instance_of(request), caller(request)))


async def rebuild_instance(request: web.Request) -> web.StreamResponse:
    """Give a stopped instance another root file system."""
    post = await read_json(request, rebuild.RebuildPost)
    return begin(request, await _requests(request).rebuild(*instance_of(request), post, caller(request)))


async def get_state(request: web.Request) -> web.StreamResponse:
    """What it is doing right now."""
    return sync(await _life(request).state(*instance_of(request)))


async def put_state(request: web.Request) -> web.StreamResponse:
    """Start, stop, restart, freeze, unfreeze."""
    put = await read_json(request, InstanceStatePut)
    return begin(request, _requests(request).change_state(*instance_of(request), put, caller(request)))
