"""Who may open `incus-actors top --serve`: who has its address, and no page of somebody else."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

pytest.importorskip("textual_serve", reason="the check environment of tox has it")

from aiohttp import WSServerHandshakeError
from aiohttp.test_utils import TestClient, TestServer

from incus_actors.cli.top.serving import GuardedServer

#: What an app of textual says to who shows it: a greeting, then two bytes for the terminal
SHOWS = r"printf '__GANGLION__\nD\0\0\0\2hi'"


@pytest.fixture
async def served() -> AsyncIterator[tuple[Any, str, str]]:
    """A browser, the secret, and what the server is called in the address."""
    server = GuardedServer(SHOWS, "127.0.0.1", 0)
    async with TestClient(TestServer(await server._make_app())) as browser:
        yield browser, server.secret, f"127.0.0.1:{browser.port}"


async def test_the_page_leads_to_its_websocket(served: tuple[Any, str, str]) -> None:
    browser, secret, host = served
    page = await browser.get(f"/{secret}/")
    assert page.status == 200
    assert f'data-session-websocket-url="ws://{host}/{secret}/ws"' in await page.text()
    assert "default-src 'self'" in page.headers["Content-Security-Policy"]  # it asks for a font of Google's
    assert ".focus()" in await page.text()
    script = await browser.get(f"/{secret}/static/js/textual.js")
    assert script.status == 200
    async with browser.ws_connect(f"/{secret}/ws?width=80&height=24", headers={"Origin": f"http://{host}"}) as screen:
        assert await screen.receive_bytes() == b"hi"


@pytest.mark.parametrize(
    ("path", "headers", "reason"),
    [
        ("", {}, "secret part"),
        ("wrong/", {}, "secret part"),
        ("wrong/", {"Origin": "http://{host}"}, "secret part"),
        ("{secret}/", {"Host": "evil.example"}, "Not by this name"),
        ("{secret}/", {"Host": "evil.example", "Origin": "http://evil.example"}, "Not by this name"),
        ("{secret}/", {"Origin": "http://evil.example"}, "Not from another page"),
        ("{secret}/", {"Origin": "http://127.0.0.1:1"}, "Not from another page"),
        ("{secret}/", {"Origin": "null"}, "Not from another page"),
        ("%ff%fe", {}, "secret part"),
    ],
)
async def test_nobody_else_gets_in(
    served: tuple[Any, str, str], path: str, headers: dict[str, str], reason: str
) -> None:
    """Another user of this machine, a name that points here for the moment, a page that somebody has open beside it."""
    browser, secret, host = served
    place = "/" + path.format(secret=secret)
    sent = {name: value.format(host=host) for name, value in headers.items()}
    page = await browser.get(place, headers=sent)
    assert (page.status, reason in await page.text()) == (403, True)
    with pytest.raises(WSServerHandshakeError) as refusal:
        await browser.ws_connect(f"{place}ws", headers=sent)
    assert refusal.value.status == 403
