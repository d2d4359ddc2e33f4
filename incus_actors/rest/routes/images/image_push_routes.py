"""Images from server to server: secrets to fetch one, and one that is brought (docs/rest-api.md 11).

Owns the shapes of requests and answers, and which token an incoming image belongs to. Handlers parse and call services; they
must hold no rule.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING

from aiohttp import web

from incus_actors.model.images import ImageExportPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import RouteSpec, project_of, read_json
from incus_actors.rest.jobs import begin

if TYPE_CHECKING:
    from incus_actors.gateway.operations import Operation
    from incus_actors.services.images.images import ImageService

_ONE = "/1.0/images/{fingerprint:[^/]+}"
SECRET = "X-Incus-secret"  # noqa: S105 - the name of a header


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("POST", f"{_ONE}/export", push_image, project_scoped=True),
        RouteSpec("POST", f"{_ONE}/secret", post_secret, project_scoped=True),
    ]


def _service(request: web.Request) -> ImageService:
    return gateway(request).services.images


async def post_secret(request: web.Request) -> web.StreamResponse:
    """Make a secret with which another server can fetch this image for a while."""
    fingerprint = request.match_info["fingerprint"]
    return begin(request, _service(request).requests.secret(project_of(request), fingerprint, caller(request)))


async def push_image(request: web.Request) -> web.StreamResponse:
    """Bring an image to another server, which has given a secret for it."""
    post = await read_json(request, ImageExportPost)
    fingerprint = request.match_info["fingerprint"]
    return begin(request, _service(request).requests.push(project_of(request), fingerprint, post, caller(request)))


def token_of(request: web.Request) -> Operation | None:
    """Return the token that an incoming image belongs to, None if it names none that is good."""
    given, fingerprint = request.headers.get(SECRET, ""), request.headers.get("X-Incus-fingerprint", "")
    for operation in gateway(request).operations.running():
        metadata = operation.metadata or {}
        if operation.kind != "token" or "aliases" not in metadata or not given.isascii():
            continue
        same = hmac.compare_digest(str(metadata["secret"]), given)
        if same and any(url.endswith(f"/{fingerprint}") for url in operation.resources.get("images", [])):
            return operation
    return None
