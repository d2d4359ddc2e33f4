"""/1.0/instances/<n>/console: attach over websockets, read and empty its log (docs/rest-api.md 9).

Owns the shapes of requests and answers; gateway/terminals.py connects a console with its client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from incus_actors import lazy
from incus_actors.model.instances import InstanceConsolePost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, instance_of, read_json, sent_file, sync
from incus_actors.rest.jobs import begin

with lazy.imports():
    from incus_actors.services.instances.access import check_console

if TYPE_CHECKING:
    from incus_actors.services.instances.access import AccessService

_PATH = "/1.0/instances/{name}/console"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec(
            "POST",
            _PATH,
            post_console,
            forward="instance",
            project_scoped=True,
            grows=False,
            upgrades=lambda _request: 2,
        ),
        RouteSpec("GET", _PATH, get_console, forward="instance", project_scoped=True),
        RouteSpec("DELETE", _PATH, delete_console, forward="instance", project_scoped=True),
    ]


def _access(request: web.Request) -> AccessService:
    return gateway(request).services.instances.access


async def post_console(request: web.Request) -> web.StreamResponse:
    """Attach to the console; it is shown when the client has connected its websockets."""
    post = await read_json(request, InstanceConsolePost)
    return begin(
        request,
        await _access(request).attach_console(*instance_of(request), post, caller(request)),
    )


async def get_console(request: web.Request) -> web.StreamResponse:
    """What the console has shown, as it was written; reading takes nothing away."""
    if request.query.get("type", "") == "vga":
        picture = await _access(request).screenshot(*instance_of(request))
        return web.Response(body=picture, content_type="image/png")
    check_console(request.query.get("type", ""))
    path = _access(request).console_log(*instance_of(request), caller(request))
    headers = {"Content-Type": "application/octet-stream", "Content-Disposition": "inline;filename=console.log"}
    return web.Response(headers=headers) if path is None else sent_file(path, headers)


async def delete_console(request: web.Request) -> web.StreamResponse:
    """Empty the log."""
    _access(request).clear_console_log(*instance_of(request), caller(request))
    return sync()
