"""/1.0/storage-pools/<pool>/volumes/<type>/<volume>/backups, and volumes out of uploads (docs/rest-api.md 13).

Owns the shapes of requests and answers: bodies that stream in and out. Handlers parse and call VolumeBackupService;
they must hold no rule, nor a whole archive in memory.
"""

from __future__ import annotations

from aiohttp import web

from incus_actors.model.resources import NamePost
from incus_actors.model.volumes import BackupsPost
from incus_actors.rest.context import caller
from incus_actors.rest.http import RouteSpec, project_of, read_json, recursion, sync
from incus_actors.rest.jobs import begin, shown_when_long
from incus_actors.rest.routes.storage.volume_requests import ONE, address, holder, use_cases, volume_url
from incus_actors.rest.streams import CHUNK_BYTES, send_file

_ALL = f"{ONE}/backups"
_BACKUP = f"{_ALL}/{{backup}}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", _ALL, get_backups, project_scoped=True, forward=holder),
        RouteSpec("POST", _ALL, post_backups, project_scoped=True, forward=holder),
        RouteSpec("GET", _BACKUP, get_backup, project_scoped=True, forward=holder),
        RouteSpec("POST", _BACKUP, post_backup, project_scoped=True, forward=holder),
        RouteSpec("DELETE", _BACKUP, delete_backup, project_scoped=True, forward=holder),
        RouteSpec("GET", f"{_BACKUP}/export", export_backup, project_scoped=True, forward=holder),
    ]


def _name(request: web.Request) -> str:
    return request.match_info["backup"]


async def get_backups(request: web.Request) -> web.StreamResponse:
    """URLs or backups of a volume."""
    found = use_cases(request).backups.all_of(address(request))
    return sync(found if recursion(request) else [volume_url(request, "backups", backup.name) for backup in found])


async def post_backups(request: web.Request) -> web.StreamResponse:
    """Make a backup."""
    post = await read_json(request, BackupsPost)
    return begin(request, use_cases(request).requests.back_up(address(request), post, caller(request)))


async def get_backup(request: web.Request) -> web.StreamResponse:
    """One backup."""
    return sync(use_cases(request).backups.get(address(request), _name(request)))


async def post_backup(request: web.Request) -> web.StreamResponse:
    """Rename a backup."""
    new, requests = (await read_json(request, NamePost)).name, use_cases(request).requests
    return begin(request, requests.rename_backup(address(request), _name(request), new, caller(request)))


async def delete_backup(request: web.Request) -> web.StreamResponse:
    """Remove a backup."""
    return begin(request, use_cases(request).requests.delete_backup(address(request), _name(request), caller(request)))


async def export_backup(request: web.Request) -> web.StreamResponse:
    """The archive."""
    async with shown_when_long(request, "Exporting backup"):
        return await send_file(
            request, use_cases(request).backups.file(address(request), _name(request), caller(request))
        )


async def post_upload(request: web.Request) -> web.StreamResponse:
    """Make a volume of an uploaded backup or ISO image (POST …/volumes/custom with bytes instead of JSON)."""
    headers, archive = request.headers, request.content.iter_chunked(CHUNK_BYTES)
    async with shown_when_long(request, "Uploading volume"):
        job = await use_cases(request).requests.upload(
            request.match_info["pool"],
            request.match_info.get("type", ""),
            project_of(request),
            headers.get("X-Incus-name", ""),
            archive,
            caller(request),
            is_iso=headers.get("X-Incus-type", "") == "iso",
        )
    return begin(request, job)
