"""/1.0/instances/<n>/logs and …/metadata: log files, recorded output, image metadata and templates.

Owns the shapes of requests and answers. Handlers parse and call services; they must hold no rule.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aiohttp import web

from incus_actors import lazy
from incus_actors.errors import BadRequestError
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    check_etag,
    etag_of,
    instance_of,
    read_body,
    read_json,
    sent_file,
    sync,
    url_of,
)

with lazy.imports():
    from incus_actors.services.instances import metadata

if TYPE_CHECKING:
    from incus_actors.services.instances.use_cases import InstanceUseCases

_ONE = "/1.0/instances/{name}"
_TEMPLATE_BYTES_MAX = 2 << 20


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""

    def one(method: str, suffix: str, handler: Any) -> RouteSpec:
        return RouteSpec(method, f"{_ONE}{suffix}", handler, forward="instance", project_scoped=True)

    return [
        one("GET", "/logs", get_logs),
        one("GET", "/logs/exec-output", get_outputs),
        one("GET", "/logs/exec-output/{file}", get_output),
        one("DELETE", "/logs/exec-output/{file}", delete_output),
        one("GET", "/logs/{file}", get_log),
        one("DELETE", "/logs/{file}", delete_log),
        one("GET", "/metadata", get_metadata),
        one("PUT", "/metadata", put_metadata),
        one("PATCH", "/metadata", patch_metadata),
        one("GET", "/metadata/templates", get_templates),
        one("POST", "/metadata/templates", post_template),
        one("DELETE", "/metadata/templates", delete_template),
    ]


def _use_cases(request: web.Request) -> InstanceUseCases:
    return gateway(request).services.instances


def _sent(path: Path) -> web.FileResponse:
    headers = {"Content-Type": "application/octet-stream", "Content-Disposition": f"inline;filename={path.name}"}
    return sent_file(path, headers)


# --- logs -------------------------------------------------------------------------------------------------------


async def get_logs(request: web.Request) -> web.StreamResponse:
    """URLs of the log files."""
    project, name = instance_of(request)
    names = _use_cases(request).access.log_names(project, name)
    return sync([url_of("instances", name, "logs", file, project=project) for file in names])


async def get_log(request: web.Request) -> web.StreamResponse:
    """One log file."""
    return _sent(_use_cases(request).access.log(*instance_of(request), request.match_info["file"], caller(request)))


async def delete_log(request: web.Request) -> web.StreamResponse:
    """Remove a log file that is not in use."""
    _use_cases(request).access.delete_log(*instance_of(request), request.match_info["file"], caller(request))
    return sync()


async def get_outputs(request: web.Request) -> web.StreamResponse:
    """URLs of the recorded outputs of commands."""
    project, name = instance_of(request)
    names = _use_cases(request).access.output_names(project, name)
    return sync([url_of("instances", name, "logs", "exec-output", file, project=project) for file in names])


async def get_output(request: web.Request) -> web.StreamResponse:
    """What a command wrote."""
    return _sent(_use_cases(request).access.output(*instance_of(request), request.match_info["file"], caller(request)))


async def delete_output(request: web.Request) -> web.StreamResponse:
    """Remove it."""
    _use_cases(request).access.delete_output(*instance_of(request), request.match_info["file"], caller(request))
    return sync()


# --- metadata and templates -------------------------------------------------------------------------------------


async def get_metadata(request: web.Request) -> web.StreamResponse:
    """The image metadata that the instance carries."""
    found = await _use_cases(request).metadata.get(instance_of(request))
    return sync(found, etag=etag_of(found))


async def put_metadata(request: web.Request) -> web.StreamResponse:
    """Replace it."""
    service, put = _use_cases(request).metadata, await read_json(request, metadata.Metadata)
    await service.put(instance_of(request), put, caller(request), expect=partial(check_etag, request))
    return sync()


async def patch_metadata(request: web.Request) -> web.StreamResponse:
    """Change single fields."""
    service, patch = _use_cases(request).metadata, await read_json(request, metadata.MetadataPatch)
    await service.patch(instance_of(request), patch, caller(request), expect=partial(check_etag, request))
    return sync()


def _template(request: web.Request) -> str:
    path = request.query.get("path", "")
    if not path:
        raise BadRequestError("missing path argument")
    return path


async def get_templates(request: web.Request) -> web.StreamResponse:
    """The names of the templates, or with ?path= the text of one."""
    service, path = _use_cases(request).metadata, request.query.get("path", "")
    found = await (service.template(instance_of(request), path) if path else service.templates(instance_of(request)))
    return (
        web.Response(body=found, content_type="application/octet-stream") if isinstance(found, bytes) else sync(found)
    )


async def post_template(request: web.Request) -> web.StreamResponse:
    """Make or replace a template."""
    path, content = _template(request), await read_body(request, limit_bytes=_TEMPLATE_BYTES_MAX)
    await _use_cases(request).metadata.put_template(instance_of(request), path, content, caller(request))
    return sync()


async def delete_template(request: web.Request) -> web.StreamResponse:
    """Remove a template."""
    await _use_cases(request).metadata.delete_template(instance_of(request), _template(request), caller(request))
    return sync()
