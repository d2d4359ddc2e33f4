"""/ui: the web page of Incus, whose static files are in the folder that $INCUS_UI names.

Owns the way from a path to a file of that folder, and nothing outside it. The page asks the API as every client does: who may
see what is decided there. Without a folder there is no page.
"""

from __future__ import annotations

import asyncio
import mimetypes
from pathlib import Path
from typing import Final

from aiohttp import hdrs, web

from incus_actors.errors import NotFoundError
from incus_actors.rest.context import gateway
from incus_actors.rest.http import RouteSpec, sent_file

_INDEX: Final = "index.html"
_TEXTS: Final = ("text/", "application/javascript")


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""

    def page(method: str, path: str) -> RouteSpec:
        return RouteSpec(method, path, get_page, access="untrusted", consistency="local")

    return [page("GET", "/ui"), page("GET", "/ui/{path:.*}"), page("HEAD", "/ui/{path:.*}")]


async def get_page(request: web.Request) -> web.StreamResponse:
    """A file of the page; for every other path the page itself, which knows what to show there."""
    folder = gateway(request).settings.ui
    if folder is None:
        raise NotFoundError("not found")
    path = request.match_info.get("path")
    if path is None:
        return web.Response(status=301, headers={hdrs.LOCATION: "/ui/"})
    if path == _INDEX:
        return web.Response(status=301, headers={hdrs.LOCATION: "./"})
    file = await asyncio.to_thread(_file, folder, path)
    if file is None:
        raise NotFoundError("not found")
    kind = mimetypes.guess_type(file.name)[0] or "application/octet-stream"
    if kind.startswith(_TEXTS):
        kind += "; charset=utf-8"
    return sent_file(file, {hdrs.CONTENT_TYPE: kind, "X-Content-Type-Options": "nosniff"})


def _file(folder: Path, path: str) -> Path | None:
    """Return the file that is meant, None if there is not even a page. No path and no link leads out of the folder."""
    try:
        top = folder.resolve(strict=True)
        found = (top / path.lstrip("/")).resolve()
        if found.is_relative_to(top) and found.is_file():
            return found
        page = (top / _INDEX).resolve(strict=True)
    except (OSError, ValueError):  # ValueError: a NUL, which no name has
        page = folder / _INDEX
    return page if page.is_file() else None
