"""Answers that are bytes: archives and volumes, as they come.

Owns how they begin, and how they break off. Called by handlers; must never hold a whole one in memory.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path

from aiohttp import web

from incus_actors import lazy
from incus_actors.errors import NotFoundError
from incus_actors.gateway.image_transfer import write_file
from incus_actors.gateway.wires import WebSocketWire
from incus_actors.memory import streaming

with lazy.imports():
    from incus_actors.gateway.websockets import accept_websocket

BYTES = "application/octet-stream"
CHUNK_BYTES = 256 << 10  #: of what comes in


async def send_chunks(request: web.Request, chunks: AsyncGenerator[bytes, None]) -> web.StreamResponse:
    """Answer with these. What fails in the middle ends the connection without the last chunk: the client sees that it has a half."""
    response = web.StreamResponse(headers={"Content-Type": BYTES})
    async with aclosing(chunks):
        first = await anext(chunks)  # most of what can go wrong has done so by then, and gets an answer
        await response.prepare(request)
        await response.write(first)
        with streaming():
            async for chunk in chunks:
                await response.write(chunk)
    await response.write_eof()
    return response


async def send_by_wire(request: web.Request, send: Callable[[WebSocketWire], Awaitable[None]]) -> web.StreamResponse:
    """Answer with a websocket, through which `send` talks. The other side is told why that has failed."""
    ws = await accept_websocket(request)
    async with WebSocketWire(ws).telling() as wire:
        await send(wire)
    return ws


async def send_file(request: web.Request, path: Path) -> web.StreamResponse:
    """Answer with a file, under its name. Raises NotFoundError if it has been removed meanwhile."""
    headers = {"Content-Type": BYTES, "Content-Disposition": f"inline;filename={path.name}"}
    response = web.StreamResponse(headers=headers)
    try:
        file = await asyncio.to_thread(path.open, "rb")
    except FileNotFoundError:
        raise NotFoundError from None
    with file:  # once it is open, it may be renamed or removed
        response.content_length = os.fstat(file.fileno()).st_size
        await response.prepare(request)
        await write_file(response, Path(f"/proc/self/fd/{file.fileno()}"))
    await response.write_eof()
    return response
