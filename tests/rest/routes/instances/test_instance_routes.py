"""/1.0/instances as requests and answers."""

from __future__ import annotations

import contextlib
import json
import os
from types import SimpleNamespace
from typing import Any

import pytest
from gateway_kit import ScratchDatabase, running_member, shared_cluster_pair
from instance_kit import machines, served, until

from incus_actors.rest import streams
from incus_actors.rest.routes.instances import instance_routes
from incus_actors.services.instances.requests import InstanceRequests
from incus_actors.services.storage.backup_store import BackupStore

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await one.add_image()
        yield one


@pytest.fixture
async def api(machine):
    async with served(machine) as found:
        yield found


NO_REFRESH = SimpleNamespace(target=lambda _project, _post: None)
#: A cluster only says "Instance not found"
MISSING = 'Failed to fetch instance "{}" in project "default": Instance not found'
SOURCE = {"type": "image", "certificate": "", "alias": "tiny", "allow_inconsistent": False}


async def test_create_show_and_delete(api, machine):
    status, operation = await api(
        "POST", "/1.0/instances", {"name": "c1", "source": SOURCE, "profiles": None, "start": True}
    )
    assert status == 200, operation
    assert operation["description"] == "Creating instance"
    assert operation["resources"] == {"instances": ["/1.0/instances/c1"]}
    assert operation["metadata"]["progress"]["stage"] == "create_instance_from_image_unpack"
    assert await api("GET", "/1.0/instances") == (200, ["/1.0/instances/c1"])
    _, (one,) = await api("GET", "/1.0/instances?recursion=2&filter=status+eq+running")
    assert (one["name"], one["state"]["pid"]) == ("c1", 1000)
    assert await api("GET", "/1.0/instances?recursion=1&filter=status+eq+stopped") == (200, [])
    status, operation = await api("DELETE", "/1.0/instances/c1")
    assert (status, operation) == (400, "Instance is running")
    status, operation = await api("PUT", "/1.0/instances/c1/state", {"action": "stop", "timeout": -1, "force": True})
    assert (status, operation["description"]) == (200, "Stopping instance")
    status, operation = await api("DELETE", "/1.0/instances/c1")
    assert (status, operation["description"]) == (200, "Deleting instance")
    assert await api("GET", "/1.0/instances/c1") == (404, MISSING.format("c1"))


async def test_capitalised_and_unknown_keys_do_no_harm(api, machine):
    await machine.create()
    body = {
        "name": "c2",
        "migration": False,
        "live": False,
        "target": None,
        "Config": None,
        "Devices": None,
        "Profiles": None,
    }
    status, operation = await api("POST", "/1.0/instances/c1", body)
    assert (status, operation["description"]) == (200, "Renaming instance")


async def test_bad_requests(api, machine):
    await machine.create()
    json_body = {"Content-Type": "application/json"}
    assert (await api("POST", "/1.0/instances", b"{bad", headers=json_body))[0] == 400
    assert (await api("POST", "/1.0/instances", {"name": 5}))[0] == 400
    assert (await api("POST", "/1.0/instances?target=m2", {"name": "x", "source": SOURCE})) == (
        400,
        "Target only allowed when clustered",
    )
    assert await api("PUT", "/1.0/instances/c1/state", {"action": "foo"}) == (400, "Unknown action: 'foo'")
    assert await api("PUT", "/1.0/instances/nope/state", {"action": "start"}) == (404, MISSING.format("nope"))
    assert await api("POST", "/1.0/instances/nope", {"name": "c2"}) == (
        404,
        "Failed to get address of instance's member: Instance not found",
    )
    assert await api("GET", "/1.0/instances/c1%2Fs1") == (400, "Invalid instance name")
    assert (await api("POST", "/1.0/instances/c1?target=m2", {"name": "c1", "migration": True}))[0] == 400
    headers = {"Content-Type": "application/octet-stream"}
    assert (await api("POST", "/1.0/instances", b"backup", headers=headers))[0] == 400


async def test_a_body_without_a_content_type_is_json(api, machine):
    """As Ansible's lxd_container sends it; aiohttp would call it an octet-stream."""
    body = json.dumps({"name": "c1", "source": SOURCE, "profiles": ["default"]}).encode()
    async with api.session.post("/1.0/instances", data=body, skip_auto_headers=["Content-Type"]) as response:
        assert (response.status, (await response.json())["metadata"]["description"]) == (202, "Creating instance")


async def test_read_modify_write_with_etags(api, machine):
    await machine.create()
    async with api.session.get("/1.0/instances/c1") as response:
        etag = response.headers["Etag"]
        shown = (await response.json())["metadata"]
    put = {
        k: shown[k] for k in ("architecture", "config", "devices", "ephemeral", "profiles", "stateful", "description")
    }
    put["config"]["user.x"] = "1"
    status, operation = await api("PUT", "/1.0/instances/c1", put, headers={"If-Match": etag})
    assert (status, operation["description"]) == (200, "Updating instance")
    status, text = await api("PUT", "/1.0/instances/c1", put, headers={"If-Match": etag})
    assert status == 412
    assert text.startswith("ETag doesn't match: ")
    assert await api("PATCH", "/1.0/instances/c1", {"config": {"user.y": "2"}}) == (200, {})
    _, shown = await api("GET", "/1.0/instances/c1?recursion=1")
    assert (shown["config"]["user.x"], shown["config"]["user.y"]) == ("1", "2")
    assert shown["state"]["status"] == "Stopped"


class CreatorOf:
    """services.instance_create as far as a create asks it before it begins."""

    def __init__(self, member: int) -> None:
        self.member = member
        self.created: list[str] = []

    async def hand_over(self, _project, post, _target, send, _caller):
        post.name = post.name or "made-up-name-that-is-longer"
        return None if self.member == 2 else await send(2)

    def check(self, _project, post, _target="", _caller=None):
        return post

    async def create(self, post, _progress, caller) -> None:
        self.created.append(post.name)


async def test_an_instance_without_a_name_gets_one_on_whatever_member_it_is_made(tmp_path):
    shared, pair = ScratchDatabase(), shared_cluster_pair(tmp_path / "cluster")
    creators = {1: CreatorOf(1), 2: CreatorOf(2)}

    async with contextlib.AsyncExitStack() as stack:
        members = []
        for number, creator in creators.items():
            member = await stack.enter_async_context(
                running_member(
                    tmp_path / f"m{number}",
                    instance_routes.routes(),
                    member_id=number,
                    name=f"m{number}",
                    database=shared,
                    cluster_pair=pair,
                )
            )
            cases: Any = SimpleNamespace(creator=creator, refreshes=NO_REFRESH)
            cases.requests = InstanceRequests(cases)
            member.gateway.services = SimpleNamespace(instances=cases)
            members.append(member)
        for member in members:
            member.gateway.access.refresh()
        session = await stack.enter_async_context(members[0].unix_session())
        for path in ("/1.0/instances", "/1.0/instances?target=m2"):
            async with session.post(path, json={"source": SOURCE, "start": True}) as response:
                answer = await response.json()
            assert response.status == 202, answer
            assert answer["metadata"]["resources"] == {"instances": ["/1.0/instances/made-up-name-that-is-longer"]}
    assert (creators[1].created, creators[2].created) == ([], ["made-up-name-that-is-longer"] * 2)


async def test_all_at_once(api, machine):
    await machine.create("a")
    await machine.create("b")
    status, operation = await api("PUT", "/1.0/instances", {"state": {"action": "start", "timeout": 0}})
    assert (status, operation["resources"]) == (200, {"instances": ["/1.0/instances/a", "/1.0/instances/b"]})
    assert set(machine.driver.running) == {"a", "b"}
    again = (await api("PUT", "/1.0/instances", {"state": {"action": "start", "timeout": 0}}))[1]
    assert again["resources"] in ({}, None)


async def test_logs(api, machine):
    await machine.create()
    logs = machine.server.directory / "logs" / "c1"
    logs.mkdir(parents=True)
    (logs / "lxc.log").write_text("line\n")
    (logs / "other").write_text("secret")
    assert await api("GET", "/1.0/instances/c1/logs") == (200, ["/1.0/instances/c1/logs/lxc.log"])
    async with api.session.get("/1.0/instances/c1/logs/lxc.log") as response:
        assert (response.content_type, await response.text()) == ("application/octet-stream", "line\n")
    assert await api("GET", "/1.0/instances/c1/logs/other") == (400, 'Log file name "other" not valid')
    assert (await api("GET", "/1.0/instances/c1/logs/..%2f..%2funix.socket"))[0] in (400, 404)
    assert (await api("GET", "/1.0/instances/c1/logs/qemu.log"))[0] == 404


async def test_a_timeout_of_more_than_64_bits_is_refused(api):
    """It could not be sent to the other members."""
    assert (await api("PUT", "/1.0/instances", {"state": {"action": "start", "timeout": 2**64}}))[0] == 400


async def test_a_backup_that_is_not_there(api, machine):
    assert await api("DELETE", "/1.0/instances/c1/backups/b") == (404, MISSING.format("c1"))
    await machine.create()
    assert await api("DELETE", "/1.0/instances/c1/backups/b") == (404, "Instance backup not found")
    assert await api("GET", "/1.0/instances/c1/backups") == (200, [])


async def test_a_backup_that_is_removed_while_it_is_fetched_comes_whole_or_not_at_all(api, machine, monkeypatch):
    await machine.create()
    assert (await api("POST", "/1.0/instances/c1/backups", {"name": "b"}))[0] == 200
    path, write = machine.instances.backups.file("default", "c1", "b"), streams.write_file
    archive = path.read_bytes()

    async def removed_first(*arguments):
        path.unlink()
        await write(*arguments)

    monkeypatch.setattr(streams, "write_file", removed_first)
    monkeypatch.setattr(BackupStore, "file", lambda *_: path)  # it was there when the service looked
    async with api.session.get("/1.0/instances/c1/backups/b/export") as response:
        assert await response.read() == archive
    assert (await api("GET", "/1.0/instances/c1/backups/b/export"))[0] == 404


async def test_without_a_quorum_what_is_known_is_listed(tmp_path):
    """Own instances with their real state, the others as those of members that don't answer."""
    async with machines(tmp_path, 3, clustered=True) as (first, second, third):
        status = first.server.consensus.status
        await until(lambda: len(status().configuration.voters()) == 3, 60)
        await first.add_image()
        await first.create("c1", start=True)
        await second.server.consensus.read_barrier()
        await second.create("c2", start=True)
        await first.server.consensus.read_barrier()
        second.server.cut_off()
        third.server.cut_off()
        first.members.offline = {2, 3}
        await until(lambda: not status().leader)
        async with served(first) as api:
            code, found = await api("GET", "/1.0/instances?recursion=2")
            assert code == 200, found
            assert [(i["name"], i["status"], i["location"]) for i in found] == [
                ("c1", "Running", "node1"),
                ("c2", "Error", "node2"),
            ]
            assert (await api("PUT", "/1.0/instances/c1/state", {"action": "stop"}))[0] == 503
