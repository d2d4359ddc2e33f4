"""What transfers and websockets of a tenant may keep in the daemon's memory."""

from __future__ import annotations

import asyncio
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import WSMsgType, web
from aiohttp.test_utils import TestClient, TestServer

from incus_actors.errors import BadRequestError
from incus_actors.gateway.access import CALLER
from incus_actors.gateway.migrations import OF_TENANT_MAX, Migrations
from incus_actors.gateway.operations import Operations
from incus_actors.gateway.websockets import accept_websocket
from incus_actors.model.caller import Caller
from incus_actors.pacing import TENANT_MESSAGE_BYTES_MAX
from incus_actors.services.jobs import Transfer

TENANT, OTHER = (Caller("tls", name, "@", projects=frozenset({"p1"}), trusted=True) for name in "ab")
ADMINISTRATOR = Caller("tls", "c", "@", trusted=True)


async def test_a_tenant_has_few_transfers_at_a_time() -> None:
    operations = Operations(Mock(), member_id=lambda: 1, location=lambda: "m1")
    migrations, transfer = Migrations(operations, cast(Any, None)), Transfer("Migrating", AsyncMock(), {}, None)
    for caller in (*[TENANT] * OF_TENANT_MAX, OTHER, *[ADMINISTRATOR] * (OF_TENANT_MAX + 1)):
        sockets = migrations.begin(transfer, project="p1", caller=caller).sockets
        assert sockets is not None
        assert (sockets._message_bytes_max == TENANT_MESSAGE_BYTES_MAX) == caller.limited, "whoever connects"
    with pytest.raises(BadRequestError, match="transfers of this client"):
        migrations.begin(transfer, project="p1", caller=TENANT)
    await operations.stop()
    migrations.begin(transfer, project="p1", caller=TENANT)
    await operations.stop()


@pytest.mark.parametrize(("caller", "kind"), [(TENANT, WSMsgType.ERROR), (ADMINISTRATOR, WSMsgType.BINARY)])
async def test_messages_of_a_tenant_are_short(caller: Caller, kind: WSMsgType) -> None:
    heard: asyncio.Future[WSMsgType] = asyncio.get_running_loop().create_future()

    async def listen(request: web.Request) -> web.StreamResponse:
        request[CALLER] = caller
        ws = await accept_websocket(request)
        heard.set_result((await ws.receive()).type)
        return ws

    app = web.Application()
    app.router.add_get("/", listen)
    async with TestClient(TestServer(app)) as client, client.ws_connect("/") as ws:
        await ws.send_bytes(bytes(TENANT_MESSAGE_BYTES_MAX + 1))
        assert await heard is kind
