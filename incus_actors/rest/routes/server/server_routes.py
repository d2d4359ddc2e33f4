"""/1.0 itself: the server object, its configuration, hardware, and what keys there are.

Owns the shapes of docs/rest-api.md 4, 7; handlers parse and call services, they hold no rule.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import msgspec
from aiohttp import hdrs, web

from incus_actors.model import config_keys
from incus_actors.model.server import Server, ServerPut
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, check_etag, etag_of, project_of, read_json, sync

_METADATA = Path(config_keys.__file__).with_name("metadata_configuration.json")


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", "/1.0", get_server, access="untrusted", consistency="fallback", forward="target"),
        RouteSpec("PUT", "/1.0", change_server, access="admin", forward="target"),
        RouteSpec("PATCH", "/1.0", change_server, access="admin", forward="target"),
        RouteSpec("GET", "/1.0/resources", get_resources, consistency="local", forward="target"),
        RouteSpec("GET", "/1.0/metadata/configuration", get_metadata, consistency="local"),
    ]


async def get_server(request: web.Request) -> web.StreamResponse:
    """GET /1.0: everybody sees something, trusted callers all of it."""
    shown = await gateway(request).services.server.shown_to(caller(request), project_of(request))
    return sync(shown, etag=etag_of(shown.config) if isinstance(shown, Server) else None)


async def change_server(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH /1.0: replace the configuration, or merge into it."""
    patch = request.method == hdrs.METH_PATCH
    here = gateway(request)
    body = await read_json(request, ServerPut)
    service = here.services.config
    change = service.patch if patch else service.replace
    conditional = partial(check_etag, request) if request.headers.get("If-Match") else None
    await change(body.config, caller(request), expect=conditional, member_id=caller(request).detoured)
    return sync()


async def get_resources(request: web.Request) -> web.StreamResponse:
    """GET /1.0/resources."""
    return sync(await gateway(request).services.server.resources())


async def get_metadata(_request: web.Request) -> web.StreamResponse:
    """GET /1.0/metadata/configuration: every key with its description, as Incus has it."""
    content = await asyncio.get_running_loop().run_in_executor(None, _METADATA.read_bytes)
    return sync(msgspec.Raw(content.strip()))
