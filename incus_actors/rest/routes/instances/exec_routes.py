"""/1.0/instances/<n>/exec: commands over websockets (docs/rest-api.md 9).

Owns the shapes of requests and answers; gateway/terminals.py connects a command with its client.
"""

from __future__ import annotations

from aiohttp import web

from incus_actors.model.instances import InstanceExecPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, flag, instance_of, read_json
from incus_actors.rest.jobs import begin

_SOCKETS = 4  #: stdin, stdout, stderr and control


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec(
            "POST",
            "/1.0/instances/{name}/exec",
            post_exec,
            forward="instance",
            project_scoped=True,
            grows=False,
            upgrades=lambda request: 1 if flag(request, "joined") else _SOCKETS,
        ),
    ]


async def post_exec(request: web.Request) -> web.StreamResponse:
    """Prepare a command; it runs when the client has connected its websockets. `?joined=true` is ours: one websocket, and no input."""
    post = await read_json(request, InstanceExecPost)
    commands = gateway(request).services.instances.commands
    return begin(
        request, commands.request(*instance_of(request), post, caller(request), joined=flag(request, "joined"))
    )
