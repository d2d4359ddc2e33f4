"""GET /1.0/metrics, for Prometheus and `incus top`; also on a listener of its own (core.metrics_address).

Owns the shape of the answer; services/server/metrics.py knows what there is to tell.
"""

from __future__ import annotations

from aiohttp import web

from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [RouteSpec("GET", "/1.0/metrics", get_metrics, access="metrics", consistency="local", forward="target")]


async def get_metrics(request: web.Request) -> web.StreamResponse:
    """What this member has measured; of one project if one is named, of the caller's if it is limited to some."""
    text = await gateway(request).services.metrics.shown_to(caller(request), request.query.get("project"))
    return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE})
