"""Commands over websockets: streams, end markers, codes, signals."""

from __future__ import annotations

import asyncio
import json
import os
import signal

import pytest
from aiohttp import WSMsgType

from incus_actors.drivers import child
from incus_actors.drivers.child import Child
from incus_actors.errors import BadRequestError
from incus_actors.services.instances import helpers

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


async def begin(api, *command, **rest):
    body = {"command": list(command), "wait-for-websocket": True, "environment": {"TERM": "xterm"}, **rest}
    async with api.session.post("/1.0/instances/c1/exec", json=body) as response:
        answer = await response.json()
    assert response.status == 202, answer
    return answer["metadata"]


async def connect(api, operation):
    sockets = {}
    for name in ("control", "0", "1", "2"):
        secret = operation["metadata"]["fds"][name]
        sockets[name] = await api.session.ws_connect(f"/1.0/operations/{operation['id']}/websocket?secret={secret}")
    return sockets


async def read(socket):
    """Everything up to the end marker, an empty text frame."""
    data = b""
    while True:
        message = await socket.receive()
        if message.type is WSMsgType.TEXT:
            assert message.data == ""
            return data
        assert message.type is WSMsgType.BINARY, message
        data += message.data


async def test_streams_and_exit_code(api):
    operation = await begin(api, "/bin/sh", "-c", "cat; echo err >&2; exit 3")
    assert operation["class"] == "websocket"
    assert operation["description"] == "Executing command"
    assert operation["metadata"]["environment"]["HOME"] == "/root"
    sockets = await connect(api, operation)
    payload = os.urandom(300_000)
    await sockets["0"].send_bytes(payload)
    await sockets["0"].send_str("")
    out, err = await asyncio.gather(read(sockets["1"]), read(sockets["2"]))
    assert (out, err) == (payload, b"err\n")
    status, ended = await api.end_of(operation["id"])
    assert (status, ended["metadata"]["return"]) == (200, 3)


async def test_a_signal_ends_it(api):
    operation = await begin(api, "/bin/sleep", "100")
    sockets = await connect(api, operation)
    await sockets["control"].send_str(json.dumps({"command": "signal", "args": None, "signal": 15}))
    assert await read(sockets["1"]) == b""
    status, ended = await api.end_of(operation["id"])
    assert (status, ended["metadata"]["return"]) == (200, 143)


async def test_a_client_that_vanishes_takes_its_process_with_it(api):
    operation = await begin(api, "/bin/sleep", "100")
    for socket in (await connect(api, operation)).values():
        await socket.close()
    status, ended = await api.end_of(operation["id"])
    assert (status, ended["metadata"]["return"]) == (200, 137)


async def test_a_command_that_is_not_there(api):
    operation = await begin(api, "/nonexistent")
    sockets = await connect(api, operation)
    assert await read(sockets["1"]) == b""
    status, ended = await api.end_of(operation["id"])
    assert (status, ended["err"], ended["metadata"]["return"]) == (400, "Command not found", 127)


async def test_nothing_runs_before_its_sockets_are_there(api):
    await begin(api, "/bin/true")
    await asyncio.sleep(0.05)
    assert "exec c1" not in api.machine.driver.calls


async def test_without_websockets(api):
    status, ended = await api("POST", "/1.0/instances/c1/exec", {"command": ["/bin/sh", "-c", "echo x; exit 4"]})
    assert (status, ended["metadata"]["return"]) == (200, 4)


async def test_refused(api):
    missing = 'Failed to fetch instance "nope" in project "default": Instance not found'
    assert await api("POST", "/1.0/instances/nope/exec", {"command": ["ls"]}) == (404, missing)
    api.machine.driver.running.clear()
    assert await api("POST", "/1.0/instances/c1/exec", {"command": ["ls"]}) == (400, "Instance is not running")


async def test_a_tenant_has_only_so_many_helpers_at_once(api, monkeypatch):
    """Each is a process of the host, outside of the instance's limits."""
    monkeypatch.setattr(helpers, "HELPERS_MAX", 2)
    running = [await begin(api, "/bin/cat"), await begin(api, "/bin/cat")]
    sockets = [await connect(api, operation) for operation in running]
    body, files = {"command": ["/bin/true"]}, "/1.0/instances/c1/files?path=/etc"
    assert (await api("POST", "/1.0/instances/c1/exec", body))[0] == 200  # an administrator may need many
    restricted = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')"
    await api.machine.execute(restricted, topic="projects")
    for status, text in (await api("POST", "/1.0/instances/c1/exec", body), await api("GET", files)):
        assert (status, text[:43]) == (400, 'Instance "c1" has 2 commands and sessions a')
    for opened in sockets:
        await opened["0"].send_str("")
    for operation in running:
        await api.end_of(operation["id"])
    assert (await api("GET", files))[0] == 200


async def test_a_helper_that_an_instance_holds_counts_until_it_lets_go(api, monkeypatch):
    monkeypatch.setattr(helpers, "HELPERS_MAX", 1)
    monkeypatch.setattr(Child, "kill", lambda _self: None)  # as in the kernel: the signal waits, too
    monkeypatch.setattr(child, "KILLED_S", 0.01)
    restricted = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')"
    await api.machine.execute(restricted, topic="projects")
    counted = helpers.InstanceHelpers(api.machine.host)
    with counted.one("default", "c1"):
        held = Child(["sleep", "60"])
        assert await held.end() == 137
    with pytest.raises(BadRequestError, match="has 1 commands and sessions"):
        counted.check("default", "c1")
    counted.check("default", "c2")
    os.kill(held.pid, signal.SIGKILL)
    await held.wait()
    counted.check("default", "c1")


async def test_many_small_instances_have_no_more_helpers_than_the_memory_of_their_project_allows(api, monkeypatch):
    monkeypatch.setattr(helpers, "HELPERS_MAX", 1)
    rows = "(1, 'restricted', 'true'), (1, 'limits.memory', '32MiB')"
    await api.machine.execute(f"INSERT INTO projects_config (project_id, key, value) VALUES {rows}", topic="projects")
    counted = helpers.InstanceHelpers(api.machine.host)
    with counted.one("other", "c1"), counted.one("default", "c1"):
        with counted.one("default", "c2"), pytest.raises(BadRequestError, match='"default" has 2 commands'):
            counted.check("default", "c3")
        counted.check("default", "c3")
