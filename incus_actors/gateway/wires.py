"""Websockets as two-way streams of bytes in which one transfer follows the other.

Owns Incus' way to say that a transfer is over: an empty text frame. Used for volumes between members and for migrations between
servers; must never mistake a broken connection for an end.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Self

from aiohttp import ClientWebSocketResponse, WSMsgType, web

from incus_actors.errors import ApiError

FRAME_BYTES = 64 << 10
_FAILED = 4000  #: the code of a close frame whose text says why
_REASON_BYTES_MAX = 123  #: what such a frame holds


class WebSocketWire:
    """A drivers.rsync.Wire."""

    def __init__(self, ws: web.WebSocketResponse | ClientWebSocketResponse) -> None:
        self._ws = ws

    @asynccontextmanager
    async def telling(self) -> AsyncIterator[Self]:
        """Hand an ApiError of the block to the other side, whose `receive` raises with its text, and hang up."""
        try:
            yield self
        except ApiError as error:
            reason = str(error).encode(errors="replace")[:_REASON_BYTES_MAX].decode(errors="ignore")
            await self._ws.close(code=_FAILED, message=reason.encode())

    async def send(self, data: bytes) -> None:
        """Send some bytes. Raises ConnectionError."""
        for at in range(0, len(data), FRAME_BYTES):
            await self._ws.send_bytes(data[at : at + FRAME_BYTES])

    async def end(self) -> None:
        """Say that this was all. Raises ConnectionError."""
        await self._ws.send_str("")

    async def receive(self) -> bytes | None:
        """Return some bytes, None at an end. Raises ConnectionError when the other side has gone."""
        while (message := await self._ws.receive()).type in (WSMsgType.PING, WSMsgType.PONG):
            if message.type is WSMsgType.PING:
                await self._ws.pong(message.data)
        if message.type is WSMsgType.BINARY:
            return bytes(message.data)
        if message.type is WSMsgType.TEXT:
            return None
        if message.type is WSMsgType.CLOSE and message.data == _FAILED:
            raise ConnectionResetError(message.extra)
        raise ConnectionResetError("the other side has closed the connection")
