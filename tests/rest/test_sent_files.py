"""Files as answers."""

from __future__ import annotations

import asyncio
import logging
import ssl
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import TestServer, make_mocked_request

from incus_actors.errors import ConflictError, NotFoundError
from incus_actors.rest import middleware
from incus_actors.rest.http import sent_file
from incus_actors.security.certificates import make_certificate


async def test_who_hangs_up_in_a_download_leaves_no_traceback(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (pair := tmp_path / "pair").write_text("".join(make_certificate("localhost")))
    (file := tmp_path / "log").write_bytes(bytes(32 << 20))
    tls, app, ended = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), web.Application(), asyncio.Event()
    tls.load_cert_chain(pair)

    async def get(request: web.Request) -> web.StreamResponse:
        request.task.add_done_callback(lambda _: ended.set())
        return sent_file(file, {})

    app.router.add_get("/", get)
    await (server := TestServer(app)).start_server(ssl=tls)
    server.runner.server.handler_cancellation = False  # type: ignore[union-attr]
    async with server, ClientSession() as session:
        answer = await session.get(server.make_url("/"), ssl=False)
        assert answer.content_length == 32 << 20
        await answer.content.readexactly(1 << 20)
        answer.connection.transport.abort()  # type: ignore[union-attr]
        await asyncio.wait_for(ended.wait(), 10)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(("is_here", "told"), [(True, NotFoundError), (False, ConflictError)])
async def test_what_has_just_moved_with_its_instance_is_not_called_missing(
    is_here: bool, told: type[Exception]
) -> None:
    spec, gateway = Mock(forward="instance", handler=AsyncMock(side_effect=NotFoundError)), Mock()
    gateway.routing.is_here.return_value = is_here
    with pytest.raises(told):
        await middleware._answer(make_mocked_request("GET", "/", match_info={"name": "c1"}), spec, gateway, Mock())
