"""Requests of an unusual form, and connections that end, on the way to another member."""

from __future__ import annotations

import asyncio
import socket

import pytest
from aiohttp import web
from gateway_kit import ScratchDatabase, extras, running_member, shared_cluster_pair

from incus_actors.gateway.websockets import accept_websocket
from incus_actors.rest.http import RouteSpec

LARGE = bytes(300_000)
HANDSHAKE = {
    "Upgrade": "websocket",
    "Connection": "close, upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}


async def note(request):
    seen = extras(request).setdefault("seen", [])
    seen.append((request.raw_path, await request.read()))
    extras(request)["socket"] = request.transport.get_extra_info("socket")
    if "reset" in request.query and len(seen) == 1:
        request.transport.abort()
    return web.Response(body=LARGE)


ROUTES = [
    *(RouteSpec(method, "/1.0/note", note, forward="target") for method in ("GET", "POST", "PUT", "DELETE")),
    RouteSpec("GET", "/1.0/talk", accept_websocket, forward="target"),
]
NOTE = "/1.0/note?target=node2"


@pytest.fixture
async def members(tmp_path):
    shared = {"database": ScratchDatabase(), "cluster_pair": shared_cluster_pair(tmp_path / "cluster")}
    async with (
        running_member(tmp_path / "m1", ROUTES, **shared) as one,
        running_member(tmp_path / "m2", ROUTES, member_id=2, name="node2", **shared) as two,
    ):
        yield one, two.consensus.extras


async def ask(member, line, headers=None, body=""):
    reader, writer = await asyncio.open_unix_connection(member.directory / "unix.socket")
    fields = (f"{name}: {value}" for name, value in {"Host": "x", "Connection": "close", **(headers or {})}.items())
    writer.write("\r\n".join((f"{line} HTTP/1.1", *fields, "", body)).encode())
    head, _, answer = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return int(head.split()[1]), answer


@pytest.mark.parametrize("upgrade", ["h2c", "websocket"])
async def test_an_upgrade_that_is_not_taken_up_costs_neither_body(members, upgrade):
    one, there = members
    headers = {"Upgrade": upgrade, "Connection": "close, upgrade"}
    await ask(one, f"POST {NOTE}", {**headers, "Transfer-Encoding": "chunked"}, "5\r\nhello\r\n0\r\n\r\n")
    status, answer = await ask(one, f"GET {NOTE}", headers)
    assert (there["seen"][0], status, len(answer)) == ((NOTE, b"hello"), 200, len(LARGE))


async def test_a_target_may_name_a_host(members):
    one, there = members
    target = f"{NOTE}&path=%2Fa%26b+%25"
    assert (await ask(one, f"GET http://x{target}"))[0] == 200
    assert there["seen"] == [(target, b"")]


async def test_a_handshake_that_is_not_ascii_is_refused(members):
    for name in HANDSHAKE:
        for target in ("node1", "node2") if name != "Connection" else ("node1",):
            status, _ = await ask(members[0], f"GET /1.0/talk?target={target}", {**HANDSHAKE, name: "close, é"})
            assert status == 400, (name, target)


@pytest.mark.parametrize(("method", "status", "times"), [("DELETE", 503, 1), ("PUT", 503, 1), ("GET", 200, 2)])
async def test_only_a_question_is_sent_again(members, method, status, times):
    one, there = members
    assert ((await ask(one, f"{method} {NOTE}&reset=1"))[0], len(there["seen"])) == (status, times)


async def test_a_kept_connection_that_has_just_ended_is_not_used(members):
    """Even before the event loop has heard of it."""
    one, there = members
    await ask(one, f"GET {NOTE}")
    there["socket"].shutdown(socket.SHUT_RDWR)
    forwarder = one.gateway.forwarder
    async with forwarder.session().post(forwarder.url(2, NOTE), ssl=forwarder.tls()) as answer:
        assert (answer.status, len(there["seen"])) == (200, 2)
