"""Servers that say little at a time, or much with few bytes: what they cost the daemon has an end."""

from __future__ import annotations

import asyncio
import gzip
import json
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import WSMsgType, web
from aiohttp.test_utils import RawTestServer
from drivers_kit import stream

from incus_actors.actors.images.transfers import key_of
from incus_actors.domain import simplestreams
from incus_actors.drivers.images import catalogues, reading
from incus_actors.drivers.images.catalogues import Catalogues
from incus_actors.drivers.images.files import ImageFileStore
from incus_actors.drivers.images.pulled import Line
from incus_actors.drivers.images.sources import RemoteImages
from incus_actors.drivers.images.web import Answer, Proxies, Way, Web, WebError
from incus_actors.errors import ApiError, BadRequestError, ForbiddenError
from incus_actors.model.images import ImageOrigin
from incus_actors.pacing import TENANT_MESSAGE_BYTES_MAX
from incus_actors.tasks import let_others, spawn

WEB = Web(proxies=lambda: Proxies(ignore_hosts="*"))
TENANT = Way(confined=True, project="p1")
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


@asynccontextmanager
async def saying(data: bytes) -> AsyncIterator[str]:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(data)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"


async def fetched(data: bytes) -> bytes:
    found = bytearray()
    async with saying(data) as url:
        await WEB.file(url, Way(), size_bytes=None, limit_bytes=1 << 20).into(found.extend)
    return bytes(found)


@pytest.fixture
def rests(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    taken: list[float] = []
    monkeypatch.setattr(Line, "pause", lambda _line, seconds: taken.append(seconds) if seconds else None)
    return taken


@pytest.mark.usefixtures("rests")
@pytest.mark.parametrize(
    "data", [b"HTTP/1.1 100 C\r\n\r\n" * 10_000, CHUNKED + b"0\r\n" + b"a: b\r\n" * 30_000], ids=["continue", "trailer"]
)
async def test_headers_have_an_end(data: bytes) -> None:
    with pytest.raises(WebError, match="headers without end"):
        await fetched(data)


async def test_a_thread_that_gets_tiny_pieces_rests(rests: list[float]) -> None:
    assert len(await fetched(CHUNKED + b"1000\r\n%s\r\n" % bytes(4096) * 100 + b"0\r\n\r\n")) == 409_600
    assert not rests
    assert await fetched(CHUNKED + b"1\r\na\r\n" * 1000 + b"0\r\n\r\n") == b"a" * 1000
    assert len(rests) > 20


async def test_a_stream_is_not_unpacked() -> None:
    """The lines before the first part of a form were read in one go: millions of them, of a few KiB."""
    packed = gzip.compress(b"\n" * 100_000)
    head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(packed)
    async with saying(head + packed) as url, WEB.response(url, Way()) as response:
        assert await response.read() == packed


async def test_a_packed_document_is_whole_though_its_server_has_hung_up() -> None:
    packed = gzip.compress(bytes(8 << 20))
    head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(packed)
    async with saying(head + packed) as url:
        assert (await WEB.get(url, Way(), limit_bytes=8 << 20)).body == bytes(8 << 20)


async def test_websockets_of_tenants_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def talk(request: web.BaseRequest) -> web.StreamResponse:
        ws = web.WebSocketResponse()
        await ws.prepare(request)
        await ws.ping()
        await ws.send_bytes(bytes(TENANT_MESSAGE_BYTES_MAX + 1))
        await ws.receive()
        return ws

    monkeypatch.setattr(Web, "_is_public", lambda *_: True)
    async with RawTestServer(talk) as server, WEB.websocket(str(server.make_url("/")), TENANT) as ws:
        assert [(await ws.receive()).type for _ in range(2)] == [WSMsgType.PING, WSMsgType.ERROR]


@pytest.mark.parametrize("way", [TENANT, Way()])
async def test_the_servers_of_all_tenants_are_read_in_turns(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sixteen that sent chunks of a byte made everybody wait for half a second."""
    monkeypatch.setattr(Web, "_is_public", lambda *_: True)
    web_ = Web()
    monkeypatch.setattr(web_.pace, "may_read", asked := Mock(wraps=web_.pace.may_read))
    async with saying(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nx") as url, web_.response(url, way) as response:
        assert await response.read() == b"x"
    assert asked.called == way.confined


@pytest.mark.parametrize(("fingerprint", "address"), [(b"\xff", b"/x"), (b"ab", b"/\xff")])
async def test_a_header_that_is_no_text(fingerprint: bytes, address: bytes) -> None:
    """It left a traceback."""
    head = b"HTTP/1.1 200 OK\r\nIncus-Image-Hash: %s\r\nIncus-Image-URL: %s\r\n\r\n" % (fingerprint, address)
    async with saying(head) as url:
        with pytest.raises(ApiError) as refusal:
            await RemoteImages(WEB)._at_address(ImageOrigin(server=url, protocol="direct"))
    assert str(refusal.value).isascii()


class Server:
    """Stands for `Web`."""

    def __init__(self) -> None:
        self.asked = 0
        self.may_answer = asyncio.Event()

    async def get(self, url: str, _way: Way, **_: Any) -> Answer:
        if "refused" in url:
            raise ForbiddenError
        self.asked += 1
        await self.may_answer.wait()
        return Answer(200, {}, b"nonsense")


async def test_little_is_kept_of_catalogues_that_were_not_had(monkeypatch: pytest.MonkeyPatch) -> None:
    server, threads, read = Server(), [], simplestreams.product_lists
    monkeypatch.setattr(
        simplestreams, "product_lists", lambda data: threads.append(threading.current_thread().name) or read(data)
    )
    server.may_answer.set()
    found = Catalogues(server)  # type: ignore[arg-type]
    for number in range(20):
        with pytest.raises(ForbiddenError):
            await found.read(f"https://refused/{number}", TENANT, "", lambda _size: None)
    assert len(found._kept) <= catalogues._CATALOGUES_MAX
    problem = (await found.read("https://other", TENANT, "", lambda _size: None)).problem
    assert isinstance(problem, simplestreams.StreamError)
    assert (problem.__traceback__, problem.__cause__) == (None, None), "they keep all that was read"
    assert threads == ["catalogues_0"]


@pytest.mark.parametrize("long", ["", "os", "path", "label"])
def test_what_a_catalogue_says_of_an_image_is_short(long: str) -> None:
    said = {name: "x" * (100_000 if name == long else 1) for name in ("os", "path", "label")}
    item = {"sha256": "c" * 64, "size": 10, "path": said["path"], "combined_squashfs_sha256": "a" * 64}
    version = {
        "label": said["label"],
        "items": {name: {"ftype": name, **item} for name in ("incus.tar.xz", "squashfs")},
    }
    product = {"os": said["os"], "arch": "amd64", "versions": {"20260101": version}}
    assert len(simplestreams.images(json.dumps({"products": {"p": product}}).encode())) == (not long)


def test_products_are_counted_while_they_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """A million of them were made in one go, in which nothing else ran."""
    monkeypatch.setattr(simplestreams, "_IMAGES_MAX", 2)
    assert simplestreams.images(b'{"products":{"a":0,"b":0}}') == []
    with pytest.raises(simplestreams.StreamError):
        simplestreams.images(b'{"products":{"a":0,"b":0,"c":0}}')


async def test_a_project_has_few_questions_and_transfers_at_a_time() -> None:
    server = Server()
    remotes = RemoteImages(server)  # type: ignore[arg-type]
    one, other = (
        ImageOrigin(protocol="incus", server="https://s", alias="a", confined=True, asked_for=name)
        for name in ("p1", "p2")
    )
    asking = [spawn(remotes.look_up(origin, origin.asked_for), name="ask") for origin in (*[one] * 9, other)]
    await let_others()
    assert server.asked == reading.AT_ONCE + 1
    for task in asking:
        task.cancel()
    await asyncio.wait(asking)
    async with AsyncExitStack() as turns:
        for origin in (*[one] * reading.AT_ONCE, other):
            await turns.enter_async_context(remotes.turn(origin))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(turns.enter_async_context(remotes.turn(one)), 0.01)
    assert key_of(one) != key_of(other), "nobody waits for another project's turn"


async def test_nobody_unpacks_what_a_tenant_only_calls_his_image(tmp_path: Path, tarball: Path) -> None:
    store = ImageFileStore(tmp_path / "images")
    waiting = spawn(store.arriving("a" * 64), name="an administrator's launch")
    await let_others()
    with pytest.raises(BadRequestError, match="doesn't match"):
        await store.add(stream(tarball.read_bytes() + bytes(4096)), expected_fingerprint="a" * 64, turn=nullcontext())
    await let_others()
    assert not waiting.done()
    waiting.cancel()
