"""Scripts that come over the network: only with a key of the trust store, with its rights, and never at the cost of others."""

from __future__ import annotations

import asyncio
import os
import socket
from types import SimpleNamespace

import pytest
import zmq
from instance_kit import machines, until
from script_kit import new_key, scripted

from incus_actors.client import DisconnectedError, RefusedError, connect
from incus_actors.client.keys import parse_key
from incus_actors.client.wire import VERSION, Hello, encode
from incus_actors.rest.routes.server import certificate_routes
from incus_actors.scripting.crowd import STRANGERS_MAX, Crowd
from incus_actors.scripting.port import PARTS_AT_ONCE, Port

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def member(tmp_path):
    async with machines(tmp_path) as (machine,), scripted(machine) as found:
        await machine.add_image()
        yield found


async def test_a_key_has_the_rights_of_its_certificate(member):
    address = await member.listen()
    await member.machine.execute("INSERT INTO projects (id, name) VALUES (9, 'theirs')", topic="projects")
    async with (
        connect(address, key=await member.trust()) as c,
        connect(address, key=await member.trust(["default"])) as limited,
    ):
        web = await limited.launch("tiny", "web")
        assert (await web.exec(["/bin/echo", "hi"])).stdout == "hi\n"
        assert await c.call("instances.list", project="theirs") == []
        with pytest.raises(RefusedError, match="permissions for project") as refusal:
            await limited.call("instances.get", project="theirs", name="web")
        assert refusal.value.status == 403
        watching, all_ = limited.watch("*", since=0), c.watch("*", since=0)
        seen = {(await anext(watching)).path for _ in range(2)}
        assert seen == {"", "instances/web"}
        paths = set()
        while "certificates" not in {path.partition("/")[0] for path in paths}:
            paths.add((await anext(all_)).path)
        assert "projects/theirs" in paths
        await watching.aclose()
        await all_.aclose()


async def test_who_is_not_trusted_doesnt_get_in(member):
    address = await member.listen()
    key, _ = new_key()
    with pytest.raises(DisconnectedError, match="not trusted"):
        async with connect(address, key=key.text):
            pass
    assert member.door.counters["zap_refused"]
    with zmq.Context() as context, context.socket(zmq.DEALER) as plain:  # without a key: nothing is understood
        plain.linger = 0
        plain.connect(address)
        plain.send(encode(Hello(VERSION)))
        assert not await asyncio.to_thread(plain.poll, 300)


async def test_who_is_trusted_no_more_is_cut_off_at_once(member):
    async with connect(await member.listen(), key=await member.trust()) as c:
        assert await c.instances() == []
        await member.machine.execute("DELETE FROM certificates", topic="certificates")
        member.look_again()
        await until(lambda: c.link.closed)
        with pytest.raises(DisconnectedError, match="not trusted"):
            await c.instances()


async def test_who_removes_his_own_key_is_told_that_it_is_done(tmp_path):
    """He was cut off before his answer."""
    async with machines(tmp_path) as (machine,), scripted(machine, certificate_routes) as member:

        async def remove(fingerprint, _caller):
            """As TrustService, with what the daemon does when it is written down."""
            await machine.execute("DELETE FROM certificates WHERE fingerprint = ?", fingerprint, topic="certificates")
            member.look_again()

        member.api.gateway.services.trust = SimpleNamespace(remove=remove)
        key = await member.trust()
        async with connect(await member.listen(), key=key) as c:
            await c.call("certificates.delete", fingerprint=parse_key(key).secret.hex())
            await until(lambda: c.link.closed)


async def test_who_may_do_less_greets_again(member):
    """It went on to be told of a project that is closed to it now."""
    await member.machine.execute("INSERT INTO projects (id, name) VALUES (9, 'theirs')", topic="projects")
    async with connect(await member.listen(), key=await member.trust(["default", "theirs"])) as c:
        async with c.talk("events.get", query={"all-projects": "true"}) as events:
            await member.machine.execute("DELETE FROM certificates_projects WHERE project_id = 9", topic="certificates")
            member.look_again()
            with pytest.raises(DisconnectedError):
                await _last(events)
        assert await c.instances() == []


async def _last(events):
    while await events.receive() is not None:
        pass


async def test_the_next_member_is_found_by_itself(tmp_path):
    """The one that was asked has gone."""
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    async with (
        machines(tmp_path / "a") as (one,),
        machines(tmp_path / "b") as (two,),
        scripted(two, daemon="two") as second,
    ):
        async with scripted(one) as first:
            addresses = [await first.listen(), await second.listen()]
            one.scripting = two.scripting = addresses
            key = await first.trust()
            second.access._scripts.update(first.access._scripts)
            c = await connect(addresses[0], key=key).__aenter__()
            assert await c.instances() == []
            await two.add_image()
        images = await c.call("images.list")
        assert len(images) == 1
        await c.__aexit__(None, None, None)


async def test_a_message_of_many_parts_is_read_in_pieces_and_bars_its_key(member, monkeypatch):
    """400,000 empty ones took the event loop for seconds."""
    address, hostile, other = await member.listen(), await member.trust(["default"]), await member.trust(["default"])
    parts, most, recv, read = 0, 0, zmq.Socket.recv, Port._read

    def counted_recv(self, *arguments, **options):
        nonlocal parts
        parts += 1
        return recv(self, *arguments, **options)

    def counted_read(self):
        nonlocal parts, most
        parts = 0
        try:
            return read(self)
        finally:
            most = max(most, parts)

    async with connect(address, key=other) as c, connect(address, key=hostile) as sender:
        monkeypatch.setattr(zmq.Socket, "recv", counted_recv)
        port = member.door._network.port
        monkeypatch.setattr(port._pump, "_read_one", lambda: counted_read(port))
        sender.link._line._socket.send_multipart([b""] * 5000)
        await until(lambda: member.door.counters["refused"])
        assert await c.instances() == []
        assert PARTS_AT_ONCE <= most <= PARTS_AT_ONCE + 2
        with pytest.raises(DisconnectedError, match="not trusted"):
            async with connect(address, key=hostile):
                pass


def test_a_message_without_an_end_is_cut_off():
    """libzmq keeps all parts of one until the last has come, and shows none: only the connection tells."""
    reasons: list[str] = []
    crowd = Crowd(reasons.append)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        client = socket.create_connection(listening.getsockname())
        accepted, _ = listening.accept()
    with client, accepted:
        crowd.event(zmq.EVENT_ACCEPTED, accepted.fileno())
        crowd.heard(accepted.fileno(), 1)
        for _ in range(20):  # what comes in messages may come without end
            _receive(accepted, client, 1 << 20)
            crowd.heard(accepted.fileno(), 1 << 20)
        crowd.look()
        assert reasons == []
        for _ in range(17):
            _receive(accepted, client, 1 << 20)
        crowd.look()
        assert reasons == ["a message without an end"]
        assert client.recv(1) == b""


def test_who_says_that_it_reads_and_does_not_is_cut_off(monkeypatch):
    """Windows are opened by what a script says; only its connection knows what it took."""
    reasons: list[str] = []
    crowd = Crowd(reasons.append)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        client = socket.create_connection(listening.getsockname())
        accepted, _ = listening.accept()
    with client, accepted:
        crowd.event(zmq.EVENT_ACCEPTED, accepted.fileno())
        crowd.heard(accepted.fileno(), 1)
        crowd.told(accepted.fileno(), 8 << 20, 8 << 20)  # which libzmq holds, as nobody reads
        crowd.look()
        assert reasons == []
        crowd.told(accepted.fileno(), 1, 1)  # it has "read" all but this
        crowd.look()
        assert reasons == ["what a script says to have read still waits for it"]
        assert client.recv(1) == b""


def test_who_has_no_session_any_more_is_a_stranger_again(monkeypatch):
    """Else connections without one would stay for ever, and one key could take all descriptors."""
    reasons: list[str] = []
    crowd = Crowd(reasons.append)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        client = socket.create_connection(listening.getsockname())
        accepted, _ = listening.accept()
    with client, accepted:
        monkeypatch.setattr("incus_actors.scripting.crowd.SILENT_S", -1.0)
        crowd.event(zmq.EVENT_ACCEPTED, accepted.fileno())
        crowd.heard(accepted.fileno(), 1)
        crowd.look()
        assert reasons == []
        crowd.left(accepted.fileno())
        crowd.look()
        assert reasons == ["a connection said nothing"]


def _receive(accepted: socket.socket, client: socket.socket, size: int) -> None:
    sent = got = 0
    while got < size:
        sent += client.send(b"x" * min(65536, size - sent)) if sent < size else 0
        got += len(accepted.recv(65536))


async def test_strangers_are_few(member):
    address = await member.listen()
    host, port = address.removeprefix("tcp://").split(":")
    crowd = [socket.create_connection((host, int(port))) for _ in range(STRANGERS_MAX + 8)]
    await until(lambda: member.door.counters["cut_off"] >= 8)
    async with connect(address, key=await member.trust()) as c:
        assert await c.instances() == []
    for one in crowd:
        one.close()
