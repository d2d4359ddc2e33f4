"""/1.0/instances/<n>/sftp and …/files: what `incus file` and web pages use (docs/rest-api.md 10).

Owns the upgrade to SFTP and the X-Incus-* headers of the files API. Handlers parse and call services/instances/access.py;
the bytes of an SFTP session go to its helper unread.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING, cast

from aiohttp import hdrs, web

from incus_actors import lazy
from incus_actors.drivers.file_access import FileInfo, FileKind, NewFile, names
from incus_actors.errors import BadRequestError
from incus_actors.gateway.upgrades import Hijacked, hijack, is_local, lent, switching_protocols, tunnel
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import Handler, RouteSpec, instance_of, read_body, sync

with lazy.imports():
    from incus_actors.gateway.websockets import join_stream

if TYPE_CHECKING:
    from incus_actors.services.instances.access import AccessService

_LINK_BYTES_MAX = 4096
_FIRST_S, _LAST_S = -30610224000, 253402300799  #: the years 1000 to 9999; a file can have any time
_PREFIXES = ("X-Incus-", "X-LXD-")  #: of headers; pylxd knows only the second
_KINDS = ("file", "directory", "symlink")


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""

    def one(method: str, suffix: str, handler: Handler) -> RouteSpec:
        path = f"/1.0/instances/{{name}}/{suffix}"
        return RouteSpec(method, path, handler, forward="instance", project_scoped=True, grows=False)

    return [
        one("GET", "sftp", get_sftp),
        one("GET", "files", get_file),
        one("HEAD", "files", get_file),
        one("POST", "files", post_file),
        one("DELETE", "files", delete_file),
    ]


def _access(request: web.Request) -> AccessService:
    return gateway(request).services.instances.access


async def get_sftp(request: web.Request) -> web.StreamResponse:
    """Turn the connection into an SFTP session at the root of the instance: a local one is the helper's own then. Scripts, and
    others that can't send another upgrade, have it through a websocket."""
    upgrade = request.headers.get(hdrs.UPGRADE, "").lower()
    if upgrade not in ("sftp", "websocket"):
        raise BadRequestError("Missing or invalid upgrade header")
    local = upgrade == "sftp" and is_local(request)
    async with _access(request).files(*instance_of(request), "sftp", [("lent", "1" if local else "0")]) as helper:
        await helper.ask()
        if upgrade == "websocket":
            return await join_stream(request, "sftp", helper.reader, helper.writer)
        if local:
            with lent(request) as descriptor:
                await helper.serve(descriptor, switching_protocols("sftp"))
            return Hijacked()
        try:
            connection = hijack(request, switching_protocols("sftp"))
        except ConnectionResetError:
            return Hijacked()
        await tunnel(connection, (helper.reader, helper.writer))
    return Hijacked()


# --- the files API ----------------------------------------------------------------------------------------------


def _path(request: web.Request) -> str:
    path = request.query.get("path", "")
    if not path:
        raise BadRequestError("Missing path argument")
    return path


def _headers(info: FileInfo) -> dict[str, str]:
    # Go's way to write a time
    modified = datetime.fromtimestamp(min(max(info.modified, _FIRST_S), _LAST_S), UTC).strftime(
        "%Y-%m-%d %H:%M:%S +0000 UTC"
    )
    facts = {"uid": info.uid, "gid": info.gid, "mode": f"{info.mode:04o}", "modified": modified, "type": info.kind}
    return {f"{prefix}{name}": str(value) for prefix in _PREFIXES for name, value in facts.items()}


def _given(request: web.Request, name: str) -> str:
    return next((text for prefix in _PREFIXES if (text := request.headers.get(f"{prefix}{name}", "").strip())), "")


async def get_file(request: web.Request) -> web.StreamResponse:
    """A file's bytes, a link's target, or the names in a directory; HEAD: only what it is."""
    path, head = _path(request), request.method == hdrs.METH_HEAD
    async with _access(request).read_file(instance_of(request), path, caller(request), head=head) as (info, content):
        headers = _headers(info)
        if info.kind == "directory":
            if head:
                return web.Response(headers=headers, content_type="application/json")
            response = sync(await names(content))
            response.headers.update(headers)
            return response
        headers[hdrs.CONTENT_TYPE] = "application/octet-stream"
        if head:
            headers[hdrs.CONTENT_LENGTH] = str(info.size)
            return web.Response(headers=headers)
        return await _send(request, path, headers, content)


async def _send(
    request: web.Request, path: str, headers: dict[str, str], content: AsyncIterator[bytes]
) -> web.StreamResponse:
    """Send a file as long as it is when it is read: those of /proc say 0, and others may grow."""
    name = path.rstrip("/").rpartition("/")[2]
    headers[hdrs.CONTENT_DISPOSITION] = "inline;filename=" + "".join(c if c.isprintable() else "_" for c in name)
    response = web.StreamResponse(headers=headers)
    await response.prepare(request)
    async for chunk in content:
        await response.write(chunk)
    await response.write_eof()
    return response


def _number(request: web.Request, name: str, base: int = 10) -> int | None:
    text, header = _given(request, name), f"X-Incus-{name}"
    if not text:
        return None
    try:
        number = int(text, base)
    except ValueError:
        raise BadRequestError(f"Invalid {header}: {text}") from None
    if not 0 <= number < (0o10000 if base == 8 else 1 << 32):
        raise BadRequestError(f"Invalid {header}: {text}")
    return number


async def post_file(request: web.Request) -> web.StreamResponse:
    """Write a file, or make a directory or a link."""
    path, kind = _path(request), _given(request, "type") or "file"
    if kind not in _KINDS:
        raise BadRequestError(f"Bad file type: {kind}")
    write = _given(request, "write") or "overwrite"
    if write not in ("overwrite", "append"):
        raise BadRequestError(f"Bad file write mode: {write}")
    target = ""
    if kind == "symlink":
        target = (await read_body(request, limit_bytes=_LINK_BYTES_MAX)).decode("utf-8", "surrogateescape")
    new = NewFile(
        path=path,
        kind=cast("FileKind", kind),
        uid=_number(request, "uid"),
        gid=_number(request, "gid"),
        mode=_number(request, "mode", 8),
        append=write == "append",
        target=target,
    )
    await _access(request).write_file(instance_of(request), new, request.content.iter_any(), caller(request))
    return sync()


async def delete_file(request: web.Request) -> web.StreamResponse:
    """Remove a file, a link or an empty directory."""
    await _access(request).delete_file(instance_of(request), _path(request), caller(request))
    return sync()
