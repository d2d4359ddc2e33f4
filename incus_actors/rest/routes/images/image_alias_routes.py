"""/1.0/images/aliases: the names of images (docs/rest-api.md 11).

Owns the shapes of requests and answers. Handlers parse and call services; they must hold no rule.
"""

from __future__ import annotations

from functools import partial

from aiohttp import web

from incus_actors import lazy
from incus_actors.model.images import ImageAliasPatch, ImageAliasPost, ImageAliasPut, ImageAliasRename
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    check_etag,
    created,
    etag_of,
    project_of,
    read_json,
    sync,
    url_of,
)
from incus_actors.rest.listing import listed

with lazy.imports():
    from incus_actors.services.images.aliases import ImageAliasService, editable

_ALIAS = "/1.0/images/aliases/{name:.+}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module. They come before those of images, whose pattern would take them."""
    return [
        RouteSpec(
            "GET", "/1.0/images/aliases", get_aliases, access="shared", project_scoped=True, collection="of project"
        ),
        RouteSpec("POST", "/1.0/images/aliases", post_aliases, project_scoped=True),
        RouteSpec("GET", _ALIAS, get_alias, access="shared", project_scoped=True),
        RouteSpec("PUT", _ALIAS, put_alias, project_scoped=True),
        RouteSpec("PATCH", _ALIAS, patch_alias, project_scoped=True),
        RouteSpec("POST", _ALIAS, post_alias, project_scoped=True),
        RouteSpec("DELETE", _ALIAS, delete_alias, project_scoped=True),
    ]


def _service(request: web.Request) -> ImageAliasService:
    return gateway(request).services.images.aliases


def _alias(request: web.Request) -> str:
    return request.match_info["name"]


async def get_aliases(request: web.Request) -> web.StreamResponse:
    """URLs or aliases; strangers see those of public images."""
    shown = _service(request).all_of(project_of(request), public=not caller(request).trusted)
    return await listed(request, shown, lambda one: url_of("images", "aliases", one.name))


async def post_aliases(request: web.Request) -> web.StreamResponse:
    """Create an alias."""
    post = await read_json(request, ImageAliasPost)
    await _service(request).create(project_of(request), post, caller(request))
    return created(url_of("images", "aliases", post.name, project=project_of(request)))


async def get_alias(request: web.Request) -> web.StreamResponse:
    """One alias."""
    alias = _service(request).get(project_of(request), _alias(request), public=not caller(request).trusted)
    return sync(alias, etag=etag_of(editable(alias)))


async def put_alias(request: web.Request) -> web.StreamResponse:
    """Replace description and target."""
    service, project, name = _service(request), project_of(request), _alias(request)
    put = await read_json(request, ImageAliasPut)
    await service.update(project, name, put, caller(request), expect=partial(check_etag, request))
    return sync()


async def patch_alias(request: web.Request) -> web.StreamResponse:
    """Change description or target."""
    service, project, name = _service(request), project_of(request), _alias(request)
    patch = await read_json(request, ImageAliasPatch)
    await service.patch(project, name, patch, caller(request), expect=partial(check_etag, request))
    return sync()


async def post_alias(request: web.Request) -> web.StreamResponse:
    """Rename an alias."""
    post = await read_json(request, ImageAliasRename)
    project = project_of(request)
    await _service(request).rename(project, _alias(request), post.name, caller(request))
    return created(url_of("images", "aliases", post.name, project=project))


async def delete_alias(request: web.Request) -> web.StreamResponse:
    """Remove an alias."""
    await _service(request).delete(project_of(request), _alias(request), caller(request))
    return sync()
