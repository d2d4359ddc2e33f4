"""/dev/incus/sock: what a real Incus 6.0.4 answers to an instance, and what it keeps from it."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import re
import signal
import socket
import struct
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest
import stuck_kit
from instance_kit import machines, until
from msgspec.structs import replace

from incus_actors.actors.host import Host
from incus_actors.drivers import child, guest_sockets
from incus_actors.model.instances import InstancePatch, InstanceStatePut
from incus_actors.rest.guests import CONNECTIONS_MAX, EVENTS_BYTES_MAX, GuestApi
from incus_actors.services.instances.guests import GuestService
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (found,):
        found.host.guests = GuestApi(found.host, GuestService(found.host, found.image_service))
        await found.add_image()
        config = {
            "user.a": "b",
            "cloud-init.network-config": "version: 1",
            "cloud-init.user-data": "#cloud-config",
            "cloud-init.vendor-data": "#cloud-config",
            "limits.processes": "9",
            "user.meta-data": "x: y",
        }
        await found.create(start=True, config=config)
        yield found
        await found.host.guests.close()


@pytest.fixture
async def inside(machine):
    """A client as the instance has it."""
    socket = machine.server.directory / "instances/c1/guest/sock"
    async with aiohttp.ClientSession("http://incus", connector=aiohttp.UnixConnector(str(socket))) as session:
        yield session


async def get(session, path, method="GET", **rest):
    async with session.request(method, path, **rest) as response:
        text = await response.text()
        return response.status, json.loads(text) if response.content_type == "application/json" else text


async def test_what_it_is_told(inside, machine):
    assert await get(inside, "/") == (200, ["/1.0"])
    status, about = await get(inside, "/1.0")
    assert (status, about["state"], about["api_version"], about["instance_type"]) == (
        200,
        "Started",
        "1.0",
        "container",
    )
    cloud = ["cloud-init.network-config", "cloud-init.user-data", "cloud-init.vendor-data"]
    keys = [f"/1.0/config/{key}" for key in (*cloud, "user.a", "user.meta-data")]
    assert await get(inside, "/1.0/config") == (200, keys)
    assert await get(inside, "/1.0/config/user.a") == (200, "b")
    assert await get(inside, "/1.0/devices") == (200, {"root": {"path": "/", "pool": "local", "type": "disk"}})
    identity = machine.config("c1")["volatile.cloud-init.instance-id"]
    expected = f"#cloud-config\ninstance-id: {identity}\nlocal-hostname: c1\nx: y"
    assert await get(inside, "/1.0/meta-data") == (200, expected)


@pytest.mark.parametrize(
    ("path", "method", "answer"),
    [
        ("/1.0/config/user.nope", "GET", (404, "not found\n")),
        ("/1.0/config/limits.processes", "GET", (403, "not authorized\n")),
        ("/1.0/config/volatile.uuid", "GET", (403, "not authorized\n")),
        ("/1.0/images/abc/export", "GET", (403, "not authorized\n")),
        ("/1.0/nix", "GET", (404, "404 page not found\n")),
        ("/1.0/config", "DELETE", (405, 'method "DELETE" not allowed\n')),
        ("/1.0/events", "GET", (400, "websocket: the client is not using the websocket protocol\n")),
    ],
)
async def test_what_it_is_not_told(inside, path, method, answer):
    assert await get(inside, path, method) == answer


async def test_a_handshake_that_is_not_ascii_is_refused(machine):
    reader, writer = await asyncio.open_unix_connection(machine.server.directory / "instances/c1/guest/sock")
    writer.write(b"GET /1.0/events HTTP/1.1\r\nHost: x\r\nUpgrade: \xff\r\n\r\n")
    assert (await reader.readline()).split()[1] == b"400"
    writer.close()


async def test_nothing_is_unpacked_for_it(inside):
    """A MiB that unpacks to a GiB of zeros kept everybody else on the member waiting for seconds."""
    packed, kind = gzip.compress(b'{"state":"Ready"}'), {"Content-Encoding": "gzip"}
    assert await get(inside, "/1.0", "PATCH", data=packed, headers=kind) == (400, "Invalid JSON\n")


async def test_it_says_when_it_is_ready(inside, machine):
    assert await get(inside, "/1.0", "PATCH", data=b'{"state":"Ready"}') == (200, "")
    assert (await get(inside, "/1.0"))[1]["state"] == "Ready"
    assert machine.config("c1")["volatile.last_state.ready"] == "true"
    shown = await machine.instances.life.get_full("default", "c1")
    assert (shown.status, shown.status_code, shown.state.status) == ("Ready", 113, "Ready")
    (listed,) = await machine.instances.life.list_instances(None, full=False)
    assert listed.status == "Ready"
    assert machine.actions[-1] == "instance-ready"
    assert await get(inside, "/1.0", "PATCH", data=b'{"state":"foo"}') == (400, 'Invalid state "foo"\n')
    assert await get(inside, "/1.0", "PATCH", data=b"[1") == (400, "Invalid JSON\n")


async def test_changes_are_told_as_they_happen(inside, machine):
    async with inside.ws_connect("/1.0/events") as events:
        disk = {"type": "disk", "source": "/tmp", "path": "/mnt/t"}
        patch = InstancePatch(config={"user.a": "c", "limits.processes": "8"}, devices={"tmp": disk})
        await machine.instances.life.patch("default", "c1", patch)
        config, device = [json.loads((await events.receive()).data) for _ in range(2)]
    assert (config["type"], config["metadata"]) == ("config", {"key": "user.a", "old_value": "b", "value": "c"})
    assert device["metadata"] == {"action": "added", "name": "tmp", "config": disk}


async def test_who_does_not_read_what_it_is_told_is_cut_off(inside, machine):
    """A tenant may change 250 KiB again and again, and have 32 of these in each instance."""
    guests, record = machine.host.guests, machine.instances.life.record("default", "c1")
    async with inside.ws_connect("/1.0/events") as events:
        await until(lambda: guests._guests[record.id].listeners)
        for letter in "abcdefghijklmnop":  # nothing can be sent meanwhile
            guests.changed(replace(record, expanded_config={**record.expanded_config, "user.a": letter * 250_000}))
        assert not guests._guests[record.id].listeners
        heard = 0
        async for message in events:
            heard += message.type is aiohttp.WSMsgType.TEXT
            assert heard * 500_000 < EVENTS_BYTES_MAX
    assert (await get(inside, "/1.0/config/user.a"))[0] == 200


async def test_images_that_everybody_may_have(inside, machine):
    fingerprint = machine.database.scalar("SELECT fingerprint FROM images")
    await machine.instances.life.patch("default", "c1", InstancePatch(config={"security.guestapi.images": "true"}))
    missing = (404, f'Image "{fingerprint}" not found\n')
    assert await get(inside, f"/1.0/images/{fingerprint}/export") == missing
    await machine.execute("UPDATE images SET public = 1", topic="images")
    async with inside.get(f"/1.0/images/{fingerprint}/export") as response:
        assert (response.status, len(await response.read())) == (200, response.content_length)


async def test_a_guest_can_not_have_all_connections(machine):
    socket = str(machine.server.directory / "instances/c1/guest/sock")
    async with aiohttp.ClientSession("http://incus", connector=aiohttp.UnixConnector(socket, limit=0)) as session:
        held = [await session.ws_connect("/1.0/events") for _ in range(CONNECTIONS_MAX)]
        with pytest.raises(aiohttp.ClientConnectionError):
            await get(session, "/1.0")
        await held[0].close()


@pytest.mark.parametrize("path", ["", "/config", "/config/user.a", "/devices", "/meta-data"])
async def test_no_question_reads_what_tenants_have_written_down(inside, monkeypatch, path):
    """It may be a MiB in thousands of rows, and whoever is inside asks as often as he likes."""

    def read(_host, _instance_id):
        pytest.fail("all of it was read")

    monkeypatch.setattr(Host, "record", read)
    assert (await get(inside, f"/1.0{path}"))[0] == 200


async def test_guests_that_ask_together_are_answered_one_after_the_other(machine, monkeypatch):
    """All in one turn of the loop, and the member would lose its leases."""
    await machine.create("c2", start=True)
    loop, answered, turn = asyncio.get_running_loop(), Counter(), 0

    def count():
        nonlocal turn, counting
        turn += 1
        counting = loop.call_soon(count)

    def meta_data(_service, _guest):
        answered[turn] += 1
        return ""

    monkeypatch.setattr(GuestService, "meta_data", meta_data)
    counting = loop.call_soon(count)
    sockets = [str(machine.server.directory / f"instances/{name}/guest/sock") for name in ("c1", "c2")]
    sessions = [
        aiohttp.ClientSession("http://incus", connector=aiohttp.UnixConnector(path, limit=0)) for path in sockets
    ]
    try:
        questions = [get(session, "/1.0/meta-data") for session in sessions for _ in range(CONNECTIONS_MAX // 2)]
        answers = await asyncio.gather(*questions)
    finally:
        counting.cancel()
        for session in sessions:
            await session.close()
    assert answers == [(200, "")] * CONNECTIONS_MAX
    assert max(answered.values()) <= 2  # whoever comes as the last one passes is let through, too


async def test_the_socket_goes_with_the_instance(inside, machine):
    await machine.instances.life.change_state("default", "c1", InstanceStatePut(action="stop", force=True), None)
    with pytest.raises(aiohttp.ClientConnectionError):
        await get(inside, "/1.0")


async def test_nobody_hands_over_descriptors(inside, machine):
    """Who closes the last one of a file may wait for its file system, which may be the guest's."""
    with socket.socket(socket.AF_UNIX) as guest:
        guest.connect(str(machine.server.directory / "instances/c1/guest/sock"))
        with pytest.raises(PermissionError):
            socket.send_fds(guest, [b"GET / HTTP/1.1\r\n"], [guest.fileno()])
    assert await get(inside, "/") == (200, ["/1.0"])


@pytest.fixture
def old_kernel(monkeypatch):
    """Descriptors can be sent to every socket, as before Linux 6.16."""
    directory = str(Path(child.__file__).parent / "helpers")
    code = f"import sys; sys.path.insert(0, {directory!r}); import guest_socket as it; it.SO_PASSRIGHTS = -1; it.main()"
    argv = [sys.executable, "-I", "-S", "-B", "-c", code]
    monkeypatch.setattr(guest_sockets, "helper_argv", lambda _name, *arguments: [*argv, *arguments])


@pytest.mark.timeout(120)  # the descriptor takes ten minutes
async def test_who_sends_a_descriptor_that_takes_long_to_close_holds_nobody_else(old_kernel, inside, machine):
    """A connection with SO_LINGER whose other end doesn't read. Whoever reads the message closes it, and waits."""
    helper = machine.host.guests._sockets._helper.child
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket(socket.AF_UNIX) as guest:
        lingering = socket.create_connection(server.getsockname())
        lingering.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 600))
        lingering.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                lingering.send(bytes(1 << 16))
        waits = re.compile(f"0100007F:{lingering.getsockname()[1]:04X} [0-9A-F:]+ 04 ")  # FIN_WAIT1
        helper.kill(signal.SIGSTOP)  # so that the last descriptor is the one that is on its way
        os.waitid(os.P_PID, helper.pid, os.WSTOPPED)
        guest.connect(str(machine.server.directory / "instances/c1/guest/sock"))
        socket.send_fds(guest, [b"GET / HTTP/1.1\r\n\r\n"], [lingering.fileno()])
        lingering.close()
        helper.kill(signal.SIGCONT)
        await until(lambda: waits.search(Path("/proc/net/tcp").read_text()))
        assert await get(inside, "/") == (200, ["/1.0"])
        with pytest.raises(BlockingIOError):
            guest.recv(1, socket.MSG_DONTWAIT)
        await machine.instances.life.change_state("default", "c1", InstanceStatePut(action="stop", force=True), None)
        await until(lambda: len(os.listdir(f"/proc/{helper.pid}/task")) == 1)  # nothing is left of it


async def test_the_socket_is_there_again_when_its_process_has_ended(inside, machine, monkeypatch):
    monkeypatch.setattr(guest_sockets, "AGAIN_S", 0.01)
    sockets = machine.host.guests._sockets
    before = sockets._helper
    path = machine.server.directory / "instances/c1/guest/sock"
    was = path.stat().st_ctime_ns
    before.child.kill()
    await until(lambda: path.exists() and path.stat().st_ctime_ns != was)
    await until(lambda: sockets._helper not in (None, before))
    assert await get(inside, "/") == (200, ["/1.0"])


async def test_a_guest_that_holds_its_directory_has_no_socket_after_a_restart_and_holds_nobody(
    machine, tmp_path, monkeypatch
):
    monkeypatch.setattr(guest_sockets, "HELD_S", 0.5)
    monkeypatch.setattr(child, "FAREWELL_S", 0.01)
    monkeypatch.setattr(child, "KILLED_S", 0.01)
    record = machine.host.record(machine.database.scalar("SELECT id FROM instances"))
    with stuck_kit.held(tmp_path / "notes", machine.server.directory / "instances/c1/guest"):
        await machine.host.guests.opened(record)
    await machine.host.guests.opened(record)
    assert (machine.server.directory / "instances/c1/guest/sock").is_socket()


async def test_an_instance_that_stops_while_its_socket_is_made_leaves_none(machine, tmp_path):
    guests = machine.host.guests
    record = machine.host.record(machine.database.scalar("SELECT id FROM instances"))
    with stuck_kit.held(tmp_path / "notes", machine.server.directory / "instances/c1/guest"):
        before = set(guests._sockets._doors)
        opening = spawn(guests.opened(record), name="opening")
        await until(lambda: set(guests._sockets._doors) - before)
        await guests.closed(record.id)
    await opening
    assert (guests._guests, guests._sockets._doors) == ({}, {})


async def test_pings_are_answered_one_in_a_turn_and_headers_are_few(inside):
    async def answered():
        for _ in range(200):
            while (await events.receive()).type is not aiohttp.WSMsgType.PONG:
                pass

    async with inside.ws_connect("/1.0/events", autoping=False) as events:
        for _ in range(200):
            await events.ping(b"x")
        waiting, turns = spawn(answered(), name="pongs"), 0
        while not waiting.done():
            await asyncio.sleep(0)
            turns += 1
    assert turns >= 200
    assert (await get(inside, "/", headers={f"a{n}": "b" for n in range(50)}))[0] == 400
