"""Strangers at the HTTPS port: few, young, and out of the way of those who are trusted."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import gzip
import json
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from gateway_kit import TestMember, client_pair, running_member, whoami

from incus_actors.rest import http, middleware, visitors
from incus_actors.rest.context import caller
from incus_actors.rest.http import RouteSpec, read_body, sync
from incus_actors.rest.listeners import _Listening
from incus_actors.rest.routes.server.certificate_routes import change_certificate, delete_certificate
from incus_actors.rest.visitors import Visitors
from incus_actors.state.queries.projects import meanings
from incus_actors.tasks import spawn


async def body_of(request: web.Request) -> web.StreamResponse:
    return sync((await read_body(request)).hex())


async def held(_request: web.Request) -> web.StreamResponse:
    """As events, commands and files: as long as the client likes."""
    await asyncio.Event().wait()
    raise AssertionError


async def projects_of(request: web.Request) -> web.StreamResponse:
    await read_body(request)
    return sync(sorted(caller(request).projects or ()))


ROUTES = [
    RouteSpec("POST", "/1.0/projects", projects_of, project_scoped=True),
    RouteSpec("DELETE", "/1.0/certificates/{fingerprint}", delete_certificate, access="admin"),
    RouteSpec("PUT", "/1.0/certificates/{fingerprint}", change_certificate, access="admin"),
    RouteSpec("POST", "/1.0/held", held, project_scoped=True),
    RouteSpec("GET", "/1.0", whoami, access="untrusted"),
    RouteSpec("POST", "/1.0/certificates", body_of, access="untrusted"),
    RouteSpec("GET", "/1.0/secret", whoami),
]


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[TestMember]:
    async with running_member(tmp_path / "m1", ROUTES) as found:
        yield found


async def until(condition: object) -> None:
    async with asyncio.timeout(60):
        while not condition():  # type: ignore[operator]
            await asyncio.sleep(0.005)


async def dial(member: TestMember, *, greet: bool = True) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect as a stranger; without `greet` only the first byte of a handshake is sent."""
    host, port = member.address.split(":")
    if greet:
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return await asyncio.open_connection(host, int(port), ssl=context)
    found = await asyncio.open_connection(host, int(port))
    found[1].write(b"\x16")
    return found


async def ended(reader: asyncio.StreamReader) -> bool:
    """Return whether the other side has closed."""
    try:
        async with asyncio.timeout(60):
            return await reader.read(1) == b""
    except (ConnectionError, ssl.SSLError):
        return True


async def test_a_crowd_of_strangers_makes_room_and_friends_stay(member: TestMember, tmp_path: Path) -> None:
    door = member.listeners.visitors
    door._strangers_max = 20
    pair = client_pair(tmp_path / "clients", "friend")
    member.database.add_certificate(pair.certificate_pem, 1)
    member.gateway.access.refresh()
    async with member.tls_session(pair) as session:
        session.connector._force_close = False  # type: ignore[union-attr]
        async with session.get("/1.0/secret") as response:
            before = (await response.json())["metadata"]["address"]
        crowd = [await dial(member, greet=number % 2 == 0) for number in range(60)]
        assert door.strangers <= 20
        assert await ended(crowd[0][0])
        assert await ended(crowd[1][0])
        async with session.get("/1.0/secret") as response:  # on the connection that it has
            assert (await response.json())["metadata"]["address"] == before
        async with member.tls_session(pair) as other, other.get("/1.0/secret") as response:  # and on a new one
            assert response.status == 200
        for _, writer in crowd:
            writer.close()
    await until(lambda: door.strangers == 0)
    assert not door._visits


async def test_a_tenant_takes_nobody_elses_connections(member: TestMember, tmp_path: Path) -> None:
    """Trusted, and an attacker all the same: its idle connections go, then it gets no more."""
    door = member.listeners.visitors
    door._tenant_max = 3
    tenant, friend = (client_pair(tmp_path / "clients", name) for name in ("tenant", "friend"))
    member.database.add_certificate(tenant.certificate_pem, 1, projects=["default"])
    member.database.add_certificate(friend.certificate_pem, 1)
    member.gateway.access.refresh()
    async with contextlib.AsyncExitStack() as stack:
        for pair in (friend, tenant):
            for _ in range(6):
                session = await stack.enter_async_context(member.tls_session(pair))
                session.connector._force_close = False  # type: ignore[union-attr]
                async with session.get("/1.0/secret") as response:
                    assert response.status == 200
        held = [visit.tenant for visit in door._visits.values()]
        assert (held.count(tenant.fingerprint), held.count("")) == (3, 6)
    await until(lambda: not door._visits)
    assert not door._tenants


async def test_what_was_opened_with_more_rights_ends_with_them(member: TestMember, tmp_path: Path) -> None:
    """A removed certificate went on to be told of a project's operations, and typed into its shells."""
    door, database, access = member.listeners.visitors, member.database, member.gateway.access
    for project in ("default", "p2"):
        database.add_project(project)
    pairs = {name: client_pair(tmp_path / "clients", name) for name in ("one", "both", "all", "friend")}
    for name, projects in (("one", ["default"]), ("both", ["default", "p2"]), ("all", None), ("friend", None)):
        database.add_certificate(pairs[name].certificate_pem, 1, name, projects)
    access.refresh()
    async with contextlib.AsyncExitStack() as stack:
        sessions = {name: await stack.enter_async_context(member.tls_session(pair)) for name, pair in pairs.items()}
        asked = {name: spawn(one.post("/1.0/held"), name=name) for name, one in sessions.items()}
        await until(lambda: sum(visit.caller is not None for visit in door._visits.values()) == 4)

        async def ended() -> set[str]:
            access.refresh()
            door.look_again(access.has_lost, meanings(database))
            await until(lambda: len(door._visits) == sum(not task.done() for task in asked.values()))
            return {name for name, task in asked.items() if task.done()}

        assert await ended() == set()
        database.execute(
            "DELETE FROM certificates_projects WHERE project_id = (SELECT id FROM projects WHERE name = 'p2')"
        )
        assert await ended() == {"both"}
        database.execute("DELETE FROM certificates WHERE name = 'all'")
        assert await ended() == {"both", "all"}
        database.execute("UPDATE certificates SET restricted = 1 WHERE name = 'friend'")
        assert await ended() == {"both", "all", "friend"}
        for task in asked.values():
            task.cancel()
        with pytest.raises(aiohttp.ClientError):
            await asked["all"]


async def test_a_deleted_project_ends_nothing_elsewhere(member: TestMember, tmp_path: Path) -> None:
    """A tenant of two lost all commands and events when the empty one went; and one that gets its name later is not his."""
    door, database, access, events = (
        member.listeners.visitors,
        member.database,
        member.gateway.access,
        member.gateway.events,
    )
    for project in ("default", "p2"):
        database.add_project(project)
    pair = client_pair(tmp_path / "clients", "tenant")
    database.add_certificate(pair.certificate_pem, 1, "tenant", ["default", "p2"])
    access.refresh()

    def look() -> None:
        access.refresh()
        events.keep(meanings(database))
        door.look_again(access.has_lost, meanings(database))

    listening = events.subscribe(None, frozenset({"default", "p2"}), strict=True)
    async with member.tls_session(pair) as session:
        asked = spawn(session.post("/1.0/held"), name="tenant")
        await until(lambda: any(visit.caller is not None for visit in door._visits.values()))
        database.execute("DELETE FROM projects WHERE name = 'p2'")
        look()
        database.add_project("p2")
        look()
        for project in ("p2", "default"):
            events.publish("lifecycle", {"in": project}, project)
        assert json.loads(await anext(aiter(listening)))["project"] == "default"
        assert len(door._visits) == 1
        database.execute("DELETE FROM certificates WHERE name = 'tenant'")
        look()
        with pytest.raises(aiohttp.ClientError):
            await asked


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE projects SET name = 'p3' WHERE name = 'p2'",
        "INSERT INTO projects_config (project_id, key, value) SELECT id, 'features.images', 'true' FROM projects WHERE name = 'p2'",
    ],
)
async def test_a_request_ends_when_its_project_is_another(member: TestMember, tmp_path: Path, change: str) -> None:
    """An upload that was kept waiting went to who had got the name, and an export read his instance."""
    database, project_names = member.database, member.gateway.project_names
    database.add_project("p2")
    pair = client_pair(tmp_path / "clients", "tenant")
    database.add_certificate(pair.certificate_pem, 1, "tenant", ["p2"])
    member.gateway.access.refresh()
    assert project_names.look(meanings(database)) == set()
    async with member.tls_session(pair) as session:
        asked = spawn(session.post("/1.0/held?project=p2"), name="tenant")
        await until(lambda: project_names._requests)
        database.execute(change)
        assert project_names.look(meanings(database)) == {"p2"}
        assert (await asked).status == 409


async def test_a_body_that_was_held_back_has_no_project_that_has_gone(member: TestMember, tmp_path: Path) -> None:
    """It named that as the source of a copy, when another one had the name."""
    database, access = member.database, member.gateway.access
    for project in ("default", "p2"):
        database.add_project(project)
    pair = client_pair(tmp_path / "clients", "tenant")
    database.add_certificate(pair.certificate_pem, 1, "tenant", ["default", "p2"])
    access.refresh()

    async def body() -> AsyncIterator[bytes]:
        yield b"{"
        await until(lambda: member.gateway.project_names._requests)
        database.execute("DELETE FROM projects WHERE name = 'p2'")
        access.refresh()
        yield b"}"

    async with member.tls_session(pair) as session, session.post("/1.0/projects", data=body()) as response:
        assert (await response.json())["metadata"] == ["default"]


async def test_who_removes_his_own_certificate_is_told_so(member: TestMember, tmp_path: Path) -> None:
    door, database, access = member.listeners.visitors, member.database, member.gateway.access
    pair = client_pair(tmp_path / "clients", "administrator")
    fingerprint = database.add_certificate(pair.certificate_pem, 1)
    access.refresh()

    async def remove(found: str, _caller: object) -> None:
        """As TrustService, with what the daemon does when it is written down."""
        database.execute("DELETE FROM certificates WHERE fingerprint = ?", (found,))
        access.refresh()
        door.look_again(access.has_lost, meanings(database))

    member.gateway.services.trust = SimpleNamespace(remove=remove)  # type: ignore[assignment]
    async with member.tls_session(pair) as session:
        async with session.delete(f"/1.0/certificates/{fingerprint}") as response:
            assert response.status == 200
        async with session.get("/1.0/secret") as response:
            assert response.status == 403


async def test_in_a_crowd_one_handshake_is_begun_in_a_turn_of_the_loop() -> None:
    """Sixteen, time after time, held up a new leader's first write for seconds."""
    door = Visitors(strangers_max=6)
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as stack:
        address = server.getsockname()
        listening = stack.enter_context(_Listening(server, door, lambda: None))
        for _ in range(6):
            guest = stack.enter_context(socket.create_connection(address))
            guest.sendall(b"x")

        def turn() -> int:
            for taken in range(7):
                try:
                    stack.enter_context(listening.accept()[0])
                except BlockingIOError:
                    return taken
            return 7

        found = []
        for _ in range(4):
            found.append(turn())
            await asyncio.sleep(0)
    assert found == [3, 1, 1, 1]


async def test_failed_handshakes_leave_no_memory_behind(member: TestMember, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(visitors, "GONE_MAX", 5)

    def left() -> int:
        return sum(type(found) is SSLProtocol for found in gc.get_objects())

    gc.collect()
    before = left()
    gc.disable()  # as in a daemon that has no time for it
    try:
        for _ in range(30):
            _, writer = await dial(member, greet=False)
            writer.close()
        await until(lambda: member.listeners.visitors.strangers == 0 and left() - before <= 10)
    finally:
        gc.enable()


async def test_the_last_descriptors_are_not_for_visitors(member: TestMember) -> None:
    door = member.listeners.visitors
    door._most = 5
    found = [await dial(member) for _ in range(12)]
    assert len(door._strangers) <= 5
    for visit in tuple(door._strangers):
        door.recognise(visit, trusted=True)
    reader, writer = await dial(member, greet=False)
    assert await ended(reader)  # all places are taken by friends
    for _, each in [*found, (reader, writer)]:
        each.close()


@pytest.mark.parametrize("sent", [b"", b"GET /1.0 HTTP/1.1\r\nHost: x\r\nX-Slow: "])
async def test_a_stranger_that_never_ends_its_request_is_sent_away(member: TestMember, sent: bytes) -> None:
    member.listeners.visitors._silent_s = 0.2
    reader, writer = await dial(member)
    writer.write(sent)
    assert await ended(reader)
    writer.close()


async def test_a_body_that_never_comes_is_waited_for_only_so_long(
    member: TestMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "BODY_S", 0.1)
    reader, writer = await dial(member)
    writer.write(b"POST /1.0/certificates HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nabc")
    assert (await reader.readline()).startswith(b"HTTP/1.1 408 ")
    writer.close()


async def test_strangers_share_their_read_barriers(member: TestMember, tmp_path: Path) -> None:
    pair = client_pair(tmp_path / "clients", "stranger")
    async with member.tls_session(pair) as session:

        async def ask() -> int:
            async with session.get("/1.0/secret") as response:
                return response.status

        assert await asyncio.gather(*(ask() for _ in range(40))) == [403] * 40
    assert 1 <= member.consensus.barriers < 20


async def test_what_is_left_of_a_compressed_body_is_no_request(member: TestMember) -> None:
    hidden = b"GET /1.0/hidden HTTP/1.1\r\nHost: x\r\n\r\n"
    for start in (gzip.compress(b"x"), b"\xff" * 20):
        reader, writer = await dial(member)
        body = start + hidden
        writer.write(
            b"POST /1.0/certificates HTTP/1.1\r\nHost: x\r\nContent-Encoding: gzip\r\n"
            + b"Content-Length: %d\r\n\r\n" % len(body)
        )
        writer.write(start)
        await writer.drain()
        writer.write(hidden + b"GET /1.0 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        answer = await reader.read()
        assert answer.count(b"HTTP/1.1 200 ") == answer.count(b"HTTP/1.1 ") == 2  # "hidden" would be a 404
        assert body.hex().encode() in answer  # as it came: nothing was unpacked
        writer.close()


def test_a_network_is_one_crowd() -> None:
    assert visitors._crowd_of("2001:db8::1") == visitors._crowd_of("2001:db8::ffff:1")
    assert visitors._crowd_of("::ffff:10.0.0.1") != visitors._crowd_of("::ffff:10.0.0.2")


async def test_who_comes_from_elsewhere_than_the_crowd_stays() -> None:
    door = Visitors(strangers_max=3)
    pairs = [socket.socketpair() for _ in range(6)]
    for pair in pairs:
        pair[1].send(b"\x16")
    first = door.admit(pairs[0][0], "10.0.0.1")
    crowd = [door.admit(pair[0], "10.0.0.2") for pair in pairs[1:]]
    assert first is not None
    assert [visit.host for visit in door._strangers] == ["10.0.0.1", "10.0.0.2", "10.0.0.2"]
    for connection in [first, *crowd, *(pair[1] for pair in pairs)]:
        assert connection is not None
        connection.close()
    assert not door._visits


@pytest.mark.parametrize(
    ("time_ms", "said", "comes"), [(10, 0, False), (10, 1, False), (10, 99, True), (60_000, 0, True)]
)
async def test_a_crowd_keeps_out_only_who_has_had_time_to_greet(
    monkeypatch: pytest.MonkeyPatch, time_ms: int, said: int, comes: bool
) -> None:
    """1,500 silent connections from one address kept everybody out, members too."""
    monkeypatch.setattr(visitors, "GREETING_MS", time_ms)
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        client.send(bytes(said))
        await asyncio.sleep(0.05)
        with Visitors(strangers_max=1).admit(server.accept()[0], "10.0.0.1") or contextlib.nullcontext() as found:
            assert (found is not None) == comes


async def test_who_loses_his_rights_can_not_send_the_rest_of_a_change(member: TestMember, tmp_path: Path) -> None:
    """He could wait in the middle of it, and give himself back what was taken from him."""
    door, database, access = member.listeners.visitors, member.database, member.gateway.access
    pair = client_pair(tmp_path / "clients", "administrator")
    fingerprint = database.add_certificate(pair.certificate_pem, 1)
    access.refresh()
    revoked = asyncio.Event()

    async def slowly() -> AsyncIterator[bytes]:
        yield b'{"name": '
        await revoked.wait()
        yield b'"again"}'

    async def update(*_: object, **__: object) -> None:
        """As TrustService would, by the rights that the request began with."""

    member.gateway.services.trust = SimpleNamespace(update=update)  # type: ignore[assignment]
    async with member.tls_session(pair) as session:
        asked = spawn(session.put(f"/1.0/certificates/{fingerprint}", data=slowly()), name="a slow change")
        await until(lambda: any(visit.caller is not None for visit in door._visits.values()))
        database.execute("DELETE FROM certificates")
        access.refresh()
        door.look_again(access.has_lost, meanings(database))
        revoked.set()
        with pytest.raises(aiohttp.ClientError):
            await asked


async def test_who_has_gone_before_his_request_is_read_is_no_error_of_ours() -> None:
    transport = SimpleNamespace(get_extra_info={"ssl_object": object.__new__(middleware.BioTLSObject)}.get)
    with pytest.raises(ConnectionResetError):
        await middleware.identify(SimpleNamespace(transport=transport), None)
