"""May this happen? What scripts are told of a request before it is done (docs/scripting.md).

Owns which requests are asked for, and the question; used by middleware.py. Must never take anything of a body: its route reads that.
"""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp import hdrs, web

from incus_actors.errors import ClientError
from incus_actors.gateway.channels import UNASKED
from incus_actors.gateway.hooks import MAY
from incus_actors.model.caller import Caller
from incus_actors.rest.context import Gateway
from incus_actors.rest.http import BODY_S, project_of

#: So much of a body comes in while nobody reads it
SHOWN_BYTES_MAX: Final = 64 << 10


async def ask_hooks(request: web.Request, gateway: Gateway, requestor: Caller) -> None:
    """Scripts may object to changes by users; once, where the request came in. Raises ForbiddenError, ClientError (408)."""
    hooks = gateway.hooks
    if hooks is None or requestor.protocol not in ("unix", "tls") or not _changes(request):
        return
    if requestor.forwarded or requestor.detoured or UNASKED in request or not hooks.has(MAY):
        return
    known = gateway.access.certificate(requestor.username) if requestor.protocol == "tls" else None
    await hooks.check(
        {
            "action": f"{request.method} {request.path}",
            "project": project_of(request),
            "query": dict(request.query),
            "body": await _body(request),
            "caller": {**requestor.requestor(), "name": requestor.username if known is None else known.name},
        }
    )


def _changes(request: web.Request) -> bool:
    """A hook has no say in its own end. `incus file push` writes by SFTP, which begins with a GET."""
    if not request.path.startswith("/1.0") or request.path.startswith("/1.0/hooks/"):
        return False
    return request.method not in (hdrs.METH_GET, hdrs.METH_HEAD) or request.path.endswith("/sftp")


async def _body(request: web.Request) -> str:
    """Return a short body as text, which passes between members whatever is in it; "" for others."""
    if not 0 < (request.content_length or 0) <= SHOWN_BYTES_MAX:
        return ""
    try:
        async with asyncio.timeout(BODY_S):
            await request.content.wait_eof()
    except TimeoutError:
        raise ClientError(f"The request's body hasn't come within {BODY_S:.0f} seconds", status=408) from None
    return b"".join(request.content._buffer).decode(errors="replace")  # noqa: SLF001  # aiohttp has no way to peek
