"""Websockets of other servers, which a tenant may have written."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import WSMsgType, web
from aiohttp.test_utils import RawTestServer, TestClient

from incus_actors.drivers.images.web import Way, Web, WebError
from incus_actors.errors import NotFoundError
from incus_actors.gateway.websockets import accept_websocket
from incus_actors.gateway.wires import WebSocketWire
from incus_actors.tasks import let_others, spawn
from incus_actors.websocket_turns import EMPTY_MAX, SHORT_AT_ONCE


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


async def test_a_server_cannot_say_for_ever_that_its_answer_follows() -> None:
    async def delaying(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 100 Continue\r\n\r\n" * 100)
        await reader.read()
        writer.close()

    async with await asyncio.start_server(delaying, "127.0.0.1") as server:
        with pytest.raises(WebError, match="too many 1xx"):
            async with Web().websocket(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", Way()):
                pass


async def test_pings_are_answered() -> None:
    ping = SimpleNamespace(type=WSMsgType.PING, data=b"")
    socket = AsyncMock(**{"receive.side_effect": [ping, SimpleNamespace(type=WSMsgType.BINARY, data=b"x")]})
    assert (await WebSocketWire(socket).receive(), socket.pong.await_count) == (b"x", 1)


@pytest.mark.parametrize("floods", ["server", "client"])
@pytest.mark.parametrize("message", [b"x", b""])
async def test_what_nobody_has_read_keeps_nobody_waiting_when_it_closes(
    floods: str, message: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eight sources of a pull held the event loop for ten seconds; and a core for minutes, with messages that said nothing."""
    monkeypatch.setattr("incus_actors.gateway.websockets.LINGER_S", 60.0)  # a busy machine reads less in a second
    count, sent, closed = 4 * EMPTY_MAX, asyncio.Event(), asyncio.Event()
    taken: list[int] = []  #: messages, in each turn of the loop

    async def flood(ws: Any) -> None:
        for _ in range(count):
            await ws.send_bytes(message)
        await ws.send_frame(b"\3\xe8", WSMsgType.CLOSE)
        sent.set()
        await closed.wait()

    async def close(ws: Any) -> None:
        await sent.wait()
        messages = ws._reader._messages
        ws._reader._messages = Mock(wraps=messages, read=(read := AsyncMock(side_effect=messages.read)))
        closing = spawn(ws.close(), name="closing")
        while not closing.done():
            await let_others()
            taken.append(read.await_count - sum(taken))
        closed.set()

    async def serve(request: Any) -> web.WebSocketResponse:
        await (flood if floods == "server" else close)(ws := await accept_websocket(request))
        return ws

    async with RawTestServer(serve) as server, Web().websocket(str(server.make_url("/")), Way()) as ws:
        await (close if floods == "server" else flood)(ws)
    assert max(taken) <= SHORT_AT_ONCE + 1
    assert sum(taken) > count if message else sum(taken) < count / 2
