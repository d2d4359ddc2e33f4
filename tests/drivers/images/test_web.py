"""Fetching from servers that users name, among them broken, slow and lying ones, and addresses that are nobody's business."""

from __future__ import annotations

import asyncio
import gzip
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path

import pytest

from incus_actors.drivers.images import web as module
from incus_actors.drivers.images.names import PROJECT_THREADS
from incus_actors.drivers.images.web import Proxies, Way, Web, WebError, is_public, leads_to
from incus_actors.errors import ForbiddenError
from incus_actors.security.certificates import make_certificate
from incus_actors.tasks import let_others, spawn
from incus_actors.testing.images.image_server import ImageServer

DATA = bytes(range(256)) * 4096
ANY = Way()


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(module, "ATTEMPTS_MAX", 3)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ImageServer]:
    root = tmp_path / "tree"
    root.mkdir()
    (root / "file").write_bytes(DATA)
    with ImageServer(root) as found:
        yield found


async def fetched(url: str, way: Way = ANY, *, size: int | None = len(DATA), web: Web | None = None) -> bytes:
    found = bytearray()
    await (web or Web()).file(url, way, size_bytes=size, limit_bytes=10 << 20).into(found.extend)
    return bytes(found)


async def test_an_interrupted_download_goes_on_where_it_stopped(server: ImageServer) -> None:
    server.faults.cut_after, server.faults.cuts = 300_000, 3
    assert await fetched(f"{server.url}/file") == DATA
    assert server.requests["GET", "/file"] == 4
    assert server.sent_bytes["/file"] == len(DATA)  # nothing came twice


async def test_a_server_that_sends_whole_files_only(server: ImageServer) -> None:
    """What was there already is read again, and thrown away; the end doesn't come first for that price."""
    server.faults.whole_only = True
    server.faults.cut_after, server.faults.cuts = 300_000, 1
    source = Web().file(f"{server.url}/file", ANY, size_bytes=len(DATA), limit_bytes=10 << 20)
    found = bytearray()

    def sink(piece: memoryview) -> None:
        if not found:
            with pytest.raises(WebError, match="whole files only"):
                source.end_from(500_000)
        found.extend(piece)

    await source.into(sink)
    assert found == DATA


async def test_a_server_that_always_breaks_off_is_given_up(server: ImageServer) -> None:
    server.faults.answers["/file"] = (200, {"Content-Length": "100"}, b"x")
    with pytest.raises(WebError, match="/file"):
        await fetched(f"{server.url}/file")
    assert server.requests["GET", "/file"] <= 6


@pytest.mark.parametrize("size", [len(DATA) - 1, 10])
async def test_more_than_announced_is_refused(server: ImageServer, size: int) -> None:
    with pytest.raises(WebError, match="larger than it should be"):
        await fetched(f"{server.url}/file", size=size)


async def test_less_than_announced_is_refused(server: ImageServer) -> None:
    with pytest.raises(WebError, match=r"unexpected EOF|416"):
        await fetched(f"{server.url}/file", size=len(DATA) + 1)


async def test_an_endless_document(server: ImageServer) -> None:
    with pytest.raises(WebError, match="larger than 1 KiB"):
        await Web().get(f"{server.url}/file", ANY, limit_bytes=1 << 10)


async def test_a_packed_document_keeps_nobody_waiting() -> None:
    """A few KiB may be a lot."""
    packed = gzip.compress(bytes(32 << 20))
    turns, at_once = 0, Counter[int]()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(packed) + packed)

    async def others() -> None:
        nonlocal turns
        while True:
            await let_others()
            turns += 1

    waiting = spawn(others(), name="others")
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = "http://{}:{}/".format(*server.sockets[0].getsockname())
        got = await Web().get(url, ANY, limit_bytes=64 << 20, said=lambda more: at_once.update({turns: more}))
    waiting.cancel()
    await asyncio.wait([waiting])
    assert len(got.body) == 32 << 20
    assert max(at_once.values()) <= 4 << 20


async def test_redirects(server: ImageServer) -> None:
    server.faults.answers["/moved"] = (302, {"Location": "/file"}, b"")
    server.faults.answers["/loop"] = (302, {"Location": "/loop"}, b"")
    server.faults.answers["/odd"] = (302, {"Location": "file:///etc/passwd"}, b"")
    assert await fetched(f"{server.url}/moved") == DATA
    with pytest.raises(WebError, match="stopped after 5 redirects"):
        await fetched(f"{server.url}/loop")
    with pytest.raises(WebError, match='unsupported protocol scheme "file"'):
        await fetched(f"{server.url}/odd")


async def test_certificates(tmp_path: Path) -> None:
    root = tmp_path / "tree"
    root.mkdir()
    (root / "file").write_bytes(DATA)
    certificate, key = make_certificate("images")
    (tmp_path / "crt").write_text(certificate)
    (tmp_path / "key").write_text(key)
    with ImageServer(root, certificate=tmp_path / "crt", key=tmp_path / "key") as server:
        with pytest.raises(WebError, match="x509: certificate signed by unknown authority"):
            await fetched(f"{server.url}/file")
        with pytest.raises(WebError, match="tls: failed to verify certificate"):
            await fetched(f"{server.url}/file", Way(certificate=make_certificate("images")[0]))
        with pytest.raises(WebError, match="Invalid certificate"):
            await fetched(f"{server.url}/file", Way(certificate="é"))
        assert await fetched(f"{server.url}/file", Way(certificate=certificate)) == DATA
        server.faults.answers["/down"] = (302, {"Location": "http://127.0.0.1/file"}, b"")
        with pytest.raises(WebError, match="without TLS"):
            await fetched(f"{server.url}/down", Way(certificate=certificate))


async def test_nobody_there() -> None:
    with pytest.raises(WebError, match=r"dial tcp 127.0.0.1:1: connect: connection refused$"):
        await Web().get("http://127.0.0.1:1/", ANY, limit_bytes=10)
    web = Web(proxies=lambda: Proxies(http="http://127.0.0.1:1"))
    with pytest.raises(WebError, match=r"proxyconnect tcp: dial tcp 127.0.0.1:1: connect: connection refused$"):
        await web.get("http://10.1.2.3/", ANY, limit_bytes=10)
    with pytest.raises(WebError, match="unsupported protocol scheme"):
        await Web().get("gopher://127.0.0.1/", ANY, limit_bytes=10)


# --- callers who are limited to projects ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "localhost", "[::1]", "0.0.0.0", "[::ffff:127.0.0.1]", "169.254.169.254", "10.0.0.1"]
)
async def test_a_confined_caller_does_not_reach_our_own_network(server: ImageServer, host: str) -> None:
    port = server.url.rpartition(":")[2]
    with pytest.raises(ForbiddenError, match="public addresses only"):
        await Web().get(f"http://{host}:{port}/file", Way(confined=True), limit_bytes=10 << 20)
    assert not server.requests


async def test_nor_by_a_redirect(server: ImageServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Web, "_is_public", lambda _self, text: text == "127.0.0.1")
    server.faults.answers["/in"] = (302, {"Location": "http://127.0.0.2:1/"}, b"")
    with pytest.raises(ForbiddenError, match="public addresses only"):
        await Web().get(f"{server.url}/in", Way(confined=True), limit_bytes=10)


async def test_nor_through_the_proxy(server: ImageServer) -> None:
    def members() -> frozenset[str]:
        assert threading.current_thread() is threading.main_thread()  # it reads the database
        return frozenset()

    web = Web(proxies=lambda: Proxies(http=server.url), members=members)
    with pytest.raises(ForbiddenError, match="public addresses only"):
        await web.get("http://10.1.2.3/file", Way(confined=True), limit_bytes=10)
    assert not server.requests
    server.faults.answers["http://10.1.2.3/file"] = (200, {}, b"by proxy")
    assert (await web.get("http://10.1.2.3/file", ANY, limit_bytes=10)).body == b"by proxy"


async def test_errors_tell_no_secrets() -> None:
    with pytest.raises(WebError, match=r'^Get "http://127.0.0.1:9/1.0/images/x": dial tcp'):
        await Web().get("http://127.0.0.1:9/1.0/images/x?secret=abc", ANY, limit_bytes=10)


def test_which_addresses_are_public() -> None:
    public = ["8.8.8.8", "2600::1", "64:ff9b::808:808", "::ffff:8.8.8.8"]
    others = ["127.0.0.1", "10.0.0.1", "100.64.0.1", "169.254.1.1", "224.0.0.1", "::1", "fe80::1", "fd00::1", "::"]
    others += [
        "64:ff9b::7f00:1",
        "2002:7f00:1::",
        "::ffff:10.0.0.1",
        "255.255.255.255",
        "ff02::1",
        "fec0::1",
        "::7f00:1",
    ]
    assert [text for text in public if not is_public(ip_address(text))] == []
    assert [text for text in others if is_public(ip_address(text))] == []


@pytest.mark.parametrize("host", ["8.8.8.8", "[::ffff:8.8.8.8]", "[64:ff9b::808:808]"])
async def test_a_public_address_of_the_cluster_is_its_own(host: str) -> None:
    web = Web(members=lambda: frozenset({"8.8.8.8"}))
    with pytest.raises(ForbiddenError):
        await web.get(f"http://{host}/", Way(confined=True), limit_bytes=10)


def test_proxies() -> None:
    proxies = Proxies(http="http://p:1", https="http://p:2", ignore_hosts="example.org, 10.0.0.0/8")
    assert proxies.choose("http://a/") == "http://p:1"
    assert proxies.choose("https://a/") == "http://p:2"
    assert proxies.choose("https://images.example.org/") is None
    assert proxies.choose("https://10.1.2.3/") is None
    assert proxies.choose("https://badexample.org/") == "http://p:2"
    assert Proxies().choose("https://a/") is None


@pytest.mark.parametrize("confined", [False, True])
async def test_a_name_that_nobody_answers_for_keeps_no_other_work_waiting(
    monkeypatch: pytest.MonkeyPatch, *, confined: bool
) -> None:
    """A tenant names image servers whose name server is silent: six lookups had all threads of the daemon."""
    asked, ended = threading.Event(), threading.Event()

    def silent(*_arguments: object, **_options: object) -> None:
        asked.set()
        ended.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "no answer")

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    asking = spawn(Web().get("http://nobody.example/", Way(confined=confined), limit_bytes=10), name="ask")
    try:
        while not asked.is_set():
            await asyncio.sleep(0.01)
        assert await asyncio.wait_for(asyncio.to_thread(int), 30) == 0
    finally:
        ended.set()
    with pytest.raises(WebError, match="no such host"):
        await asking


async def test_silent_name_servers_of_one_project_keep_no_other_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor does it get more threads by giving up and asking again."""
    waiting, ended = list[str](), threading.Event()

    def silent(host: str, *_arguments: object, **_options: object) -> None:
        if host == "silent.example":
            waiting.append(host)
            ended.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "no answer")

    def ask(host: str, project: str) -> asyncio.Task[object]:
        return spawn(Web().get(f"http://{host}/", Way(confined=True, project=project), limit_bytes=10), name="ask")

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    try:
        for _ in range(2):
            asking = [ask("silent.example", "p1") for _ in range(40)]
            while len(waiting) < PROJECT_THREADS:
                await asyncio.sleep(0.01)
            with pytest.raises(WebError, match="no such host"):
                await asyncio.wait_for(ask("other.example", "p2"), 30)
            for task in asking:
                task.cancel()
            await asyncio.wait(asking)
        assert len(waiting) == PROJECT_THREADS
    finally:
        ended.set()


@pytest.mark.parametrize("address", ["http://[", "http://a:99999/"])
def test_what_is_no_address_is_refused(address: str) -> None:
    with pytest.raises(WebError):
        Web().hop(leads_to("http://server.example/", address), Way())


@pytest.mark.parametrize("host", ["a" * 300, ".."])
async def test_what_is_no_name_is_refused(host: str) -> None:
    with pytest.raises(WebError, match="idna"):
        await Web().get(f"http://{host}/", ANY, limit_bytes=10)
    with pytest.raises(WebError):
        async with Web().websocket(f"http://{host}/", ANY):
            pytest.fail("nobody is there")
