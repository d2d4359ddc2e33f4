"""/1.0/instances/<name>/backups, and instances out of uploaded archives (docs/rest-api.md 8).

Owns the shapes of requests and answers: bodies that stream in and out. Handlers parse and call a service; they must hold no
rule, nor a whole archive in memory.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from aiohttp import hdrs, web

from incus_actors.model.instances import InstanceBackupsPost
from incus_actors.model.resources import NamePost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, instance_of, project_of, read_json, recursion, sync, url_of
from incus_actors.rest.jobs import begin, shown_when_long
from incus_actors.rest.streams import BYTES, CHUNK_BYTES, send_chunks, send_file

if TYPE_CHECKING:
    from incus_actors.services.instances.backups.backups import InstanceBackupService
    from incus_actors.services.instances.requests import InstanceRequests

_ALL = "/1.0/instances/{name}/backups"
_BACKUP = f"{_ALL}/{{backup}}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""

    def one(method: str, path: str, handler: Any) -> RouteSpec:
        return RouteSpec(method, path, handler, forward="instance", project_scoped=True)

    return [
        one("GET", _ALL, get_backups),
        one("POST", _ALL, post_backups),
        one("GET", _BACKUP, get_backup),
        one("POST", _BACKUP, post_backup),
        one("DELETE", _BACKUP, delete_backup),
        one("GET", f"{_BACKUP}/export", export_backup),
    ]


def _service(request: web.Request) -> InstanceBackupService:
    return gateway(request).services.instances.backups


def _requests(request: web.Request) -> InstanceRequests:
    return gateway(request).services.instances.requests


def _backup(request: web.Request) -> tuple[str, str, str]:
    return *instance_of(request), request.match_info["backup"]


async def get_backups(request: web.Request) -> web.StreamResponse:
    """URLs or backups of an instance."""
    project, name = instance_of(request)
    found = _service(request).all_of(project, name)
    if recursion(request):
        return sync(found)
    return sync([url_of("instances", name, "backups", backup.name, project=project) for backup in found])


async def post_backups(request: web.Request) -> web.StreamResponse:
    """Make a backup; for who accepts bytes, make one that is kept nowhere: the answer is the archive."""
    post = await read_json(request, InstanceBackupsPost)
    if request.headers.get(hdrs.ACCEPT, "") == BYTES:
        chunks = await _requests(request).stream_backup(*instance_of(request), post, caller(request))
        async with shown_when_long(request, "Exporting backup"):
            return await send_chunks(request, chunks)
    return begin(request, _requests(request).back_up(*instance_of(request), post, caller(request)))


async def get_backup(request: web.Request) -> web.StreamResponse:
    """One backup."""
    return sync(_service(request).get(*_backup(request)))


async def post_backup(request: web.Request) -> web.StreamResponse:
    """Rename a backup."""
    post = await read_json(request, NamePost)
    return begin(request, _requests(request).rename_backup(*_backup(request), post.name, caller(request)))


async def delete_backup(request: web.Request) -> web.StreamResponse:
    """Remove a backup."""
    return begin(request, _requests(request).delete_backup(*_backup(request), caller(request)))


async def export_backup(request: web.Request) -> web.StreamResponse:
    """The archive."""
    async with shown_when_long(request, "Exporting backup"):
        return await send_file(request, _service(request).file(*_backup(request), caller(request)))


async def post_upload(request: web.Request) -> web.StreamResponse:
    """Make an instance of an uploaded archive (POST /1.0/instances with bytes instead of JSON), here or on the member that
    is to have it."""
    name, pool = request.headers.get("X-Incus-name", ""), request.headers.get("X-Incus-pool", "")
    target, archive = request.query.get("target", ""), request.content.iter_chunked(CHUNK_BYTES)

    async def pass_on(member: int, whole: AsyncIterator[bytes]) -> web.StreamResponse:
        return await gateway(request).forwarder.forward(request, member, body=whole)

    async with shown_when_long(request, "Uploading backup"):
        job = await _requests(request).upload(
            project_of(request), name, pool, target, archive, pass_on, caller(request)
        )
    return begin(request, job)
