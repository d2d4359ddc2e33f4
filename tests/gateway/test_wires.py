"""Websockets of other servers, which a tenant may have written."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import WSMsgType, web
from aiohttp.test_utils import RawTestServer, TestClient

from incus_actors.errors import NotFoundError
from incus_actors.gateway import wires
from incus_actors.gateway.wires import WebSocketWire
from incus_actors.tasks import let_others, spawn


async def test_messages_of_a_byte_keep_nobody_waiting() -> None:
    """What has come already is given without a pause: thousands of them, for each connection."""
    turns = 0

    async def receive() -> SimpleNamespace:
        return SimpleNamespace(type=WSMsgType.BINARY, data=b"x")

    async def others() -> None:
        nonlocal turns
        while True:
            await let_others()
            turns += 1

    socket: Any = SimpleNamespace(receive=receive)
    wire, waiting = WebSocketWire(socket), spawn(others(), name="others")
    for _ in range(20 * wires.SHORT_AT_ONCE):
        assert await wire.receive() == b"x"
    waiting.cancel()
    await asyncio.wait([waiting])
    assert turns >= 18


async def test_the_other_side_hears_why_it_has_ended() -> None:
    async def failing(request: Any) -> web.WebSocketResponse:
        ws = web.WebSocketResponse()
        await ws.prepare(request)
        async with WebSocketWire(ws).telling():
            raise NotFoundError("gone " + "ä" * 200)
        return ws

    async with TestClient(RawTestServer(failing)) as client, client.ws_connect("/") as ws:
        with pytest.raises(ConnectionError, match=r"^gone ä+$"):
            await WebSocketWire(ws).receive()


async def test_pings_are_answered_in_turns() -> None:
    pings = [SimpleNamespace(type=WSMsgType.PING, data=b"")] * 3 * wires.SHORT_AT_ONCE
    socket = AsyncMock(**{"receive.side_effect": [*pings, SimpleNamespace(type=WSMsgType.BINARY, data=b"x")]})
    others = spawn(let_others(), name="others")
    assert await WebSocketWire(socket).receive() == b"x"
    assert (socket.pong.await_count, others.done()) == (len(pings), True)
