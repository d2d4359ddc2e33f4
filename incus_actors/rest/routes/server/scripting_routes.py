"""GET /1.0/scripting: where scripts reach the members over the network. Incus has no such route.

Owns nothing but the way to services/server/scripting.py.
"""

from __future__ import annotations

from aiohttp import web

from incus_actors import lazy
from incus_actors.rest.context import gateway
from incus_actors.rest.http import RouteSpec, sync

with lazy.imports():
    from incus_actors.services.networks import interfaces


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [RouteSpec("GET", "/1.0/scripting", get_scripting, consistency="fallback")]


async def get_scripting(request: web.Request) -> web.StreamResponse:
    """Addresses of all members that listen for scripts, and the key by which they are known."""
    await interfaces.look(only_addresses=True)
    return sync(gateway(request).services.scripting.about())
