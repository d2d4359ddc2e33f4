"""The aiohttp application: every route module's routes behind one middleware.

Owns which route modules exist. Called by the composition root (and by tests with a few routes of their own); it must
never know what a route does.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterable
from functools import cached_property

from aiohttp import web

from incus_actors.gateway.turnstile import Turnstile
from incus_actors.rest.answers import Answers
from incus_actors.rest.context import GATEWAY, Gateway
from incus_actors.rest.cross_origin import allow_origin, judge_page
from incus_actors.rest.http import TURNSTILE, RouteSpec, sync
from incus_actors.rest.middleware import Freshness, endpoint, envelope, note_start

ROUTE_MODULES = (
    "server.server",
    "cluster.cluster",
    "server.certificate",
    "projects.profile",
    "projects.project",
    "projects.access",
    "storage.storage",
    "storage.volume",
    "storage.volume_snapshot",
    "storage.volume_backup",
    "networks.network",
    "networks.network_acl",
    "networks.network_forward",
    "server.warning",
    "server.metrics",
    "server.ui",
    "instances.instance",
    "instances.instance_snapshot",
    "instances.transaction",
    "instances.instance_backup",
    "instances.exec",
    "instances.file",
    "instances.console",
    "instances.instance_log",
    "images.image_alias",
    "images.image_push",
    "images.image",
    "server.operation",
    "server.scripting",
    "server.hook",
    "cluster.discovery",
    "server.internal",
    "server.ha",
    "server.sql",
)


async def _root(_request: web.Request) -> web.Response:
    return sync(["/1.0"])


class _Parameters(web.DynamicResource):
    """A path with parameters. Its regular expression is made when somebody first asks for something below its beginning:
    in most daemons that never happens to most."""

    def __init__(self, path: str) -> None:
        web.Resource.__init__(self)
        self._orig_path = path
        self._formatter = re.sub(r":[^{}]*}", "}", path)

    @cached_property
    def _pattern(self) -> re.Pattern[str]:  # type: ignore[override]
        # By itself a parameter matches no braces, which names may have: such things could never be removed.
        return web.DynamicResource(re.sub(r"{(\w+)}", r"{\1:[^/]+}", self._orig_path)).get_info()["pattern"]


def collect_routes() -> list[RouteSpec]:
    """Return the routes of every module. Raises ImportError if one is broken."""
    found = [RouteSpec("GET", "/", _root, access="untrusted", consistency="local")]
    for name in ROUTE_MODULES:
        found.extend(importlib.import_module(f"incus_actors.rest.routes.{name}_routes").routes())
    return found


def build_app(gateway: Gateway, routes: Iterable[RouteSpec] | None = None) -> web.Application:
    """Return the application that the listeners serve; `routes` replaces the collected ones (for tests)."""
    # Bodies are limited where they are read
    app = web.Application(middlewares=[envelope, judge_page], client_max_size=1 << 62)
    app[GATEWAY] = gateway
    app.on_response_prepare.append(note_start)
    app.on_response_prepare.append(allow_origin)
    freshness = Freshness(gateway.consensus, detour=gateway.forwarder.stand_in)
    app[TURNSTILE] = Turnstile()
    answers = Answers()
    resources: dict[str, web.Resource] = {}
    for spec in collect_routes() if routes is None else routes:
        if "{" in spec.path and spec.path not in resources:
            resources[spec.path] = _Parameters(spec.path)
            app.router.register_resource(resources[spec.path])
        resource = resources.get(spec.path) or app.router.add_resource(spec.path)
        resource.add_route(spec.method, endpoint(spec, freshness, answers))
    return app
