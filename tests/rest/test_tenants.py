"""A client that is limited to its own project, with all of the API: what is others' stays theirs."""

from __future__ import annotations

import asyncio
import json
import os
import re

import pytest
from instance_kit import machines, served, until
from plain_rest_kit import running_rest

from incus_actors.model.caller import Caller
from incus_actors.rest import jobs
from incus_actors.rest.app import build_app
from incus_actors.rest.calls import Call, Calls
from incus_actors.rest.streams import BYTES
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

TENANT = Caller("tls", "f" * 64, "10.0.0.9:1", "f" * 64, projects=frozenset({"theirs"}), trusted=True)


class Tenant:
    """Asks as a client with a restricted certificate does, for project "theirs"."""

    def __init__(self, api) -> None:
        self.api = api
        self.calls = Calls(api.app)

    async def __call__(self, name, body=None, /, **parameters):
        """Return status and metadata, or error; of an operation its end."""
        query = {"project": "theirs"}
        answer = await self.calls.run(
            Call(name, parameters, query, body=b"" if body is None else json.dumps(body).encode()), TENANT, None
        )
        found = json.loads(answer.body)
        if found["type"] == "async":
            status, operation = await self.api.end_of(found["metadata"]["id"])
            return status, operation["err"]
        return answer.status, found["error"] if found["type"] == "error" else found["metadata"]


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await one.execute("INSERT INTO projects (name) VALUES ('theirs')", topic="projects")
        await one.add_image()
        yield one


@pytest.fixture
async def tenant(machine):
    async with served(machine) as api:
        yield Tenant(api)


@pytest.mark.parametrize("kind", ["copy", "image", "none", "migration", ""])
async def test_nobody_copies_out_of_a_project_that_is_closed_to_them(machine, tenant, kind):
    await machine.create("secret")
    (machine.volume("secret") / "rootfs/etc/content").write_text("a secret")
    assert (await tenant("instances.create", {"name": "c1", "source": {"type": "image", "alias": "tiny"}}))[0] == 200
    for refresh in (False, True):
        for name in ("c1", "c2"):
            source = {"type": kind, "source": "secret", "project": "default", "refresh": refresh, "alias": "tiny"}
            source |= {"mode": "push"} if kind == "migration" else {}
            if kind != "migration":  # that one waits for another server
                await tenant("instances.create", {"name": name, "source": source})
    places = machine.volume("x").parent.glob("theirs_*/rootfs/etc/content")
    assert {place.read_text() for place in places} == {"x"}


async def test_nobody_fills_the_database(machine, tenant):
    project = "(SELECT id FROM projects WHERE name = 'theirs')"
    for key, value in (("restricted", "true"), ("user.actors.database", "20KiB"), ("restricted.snapshots", "allow")):
        await machine.execute(
            f"INSERT INTO projects_config (project_id, key, value) VALUES ({project}, ?, ?)", key, value
        )
    new = {"name": "c1", "source": {"type": "image", "alias": "tiny"}, "config": {"user.a": "x" * (20 << 10)}}
    assert await tenant("instances.create", {**new, "config": {"user.a": "x" * (256 << 10)}}) == (
        413,
        "Request body is larger than 256 KiB",
    )
    assert await tenant("instances.create", new) == (200, "")
    for name, body, parameters in (
        ("instances.create", {**new, "name": "c2"}, {}),
        ("instances.snapshots.create", {"name": "s1"}, {"name": "c1"}),
    ):
        status, text = await tenant(name, body, **parameters)
        assert (status, text.startswith('Reached maximum aggregate value "20KiB"')) == (500, True)
    for name, to in (("c1", "c2"), ("c2", "c1")):  # the route of moves
        assert await tenant("instances.rename", {"name": to}, name=name) == (200, "")
    assert (await tenant("instances.state.replace", {"action": "start"}, name="c1"))[0] == 200
    assert (await tenant("instances.update", {"config": {"user.a": ""}}, name="c1"))[0] == 200
    assert (await tenant("instances.state.replace", {"action": "stop", "force": True}, name="c1"))[0] == 200
    assert (await tenant("instances.delete", name="c1"))[0] == 200


async def test_nobody_learns_what_others_call_their_things(tmp_path):
    """Whatever is read of what projects share: names and settings of others' are nowhere in it."""
    async with running_rest(tmp_path) as rest:
        kit, app = rest.kit, rest.member.gateway
        await kit.sql(
            "INSERT INTO projects (id, name) VALUES (7, 'theirs')",
            "INSERT INTO storage_pools (id, name, driver, state) VALUES (9, 'x', 'dir', 1)",
            "INSERT INTO storage_pools_config (storage_pool_id, key, value) VALUES (9, 'user.a', 'secret')",
            "INSERT INTO networks (id, project_id, name, state) VALUES (9, 1, 'x', 1)",
            "INSERT INTO networks_config (network_id, key, value) VALUES (9, 'user.a', 'secret')",
            "INSERT INTO networks_forwards (network_id, listen_address) VALUES (9, '192.0.2.77')",
            "INSERT INTO profiles (id, name, project_id) VALUES (9, 'x', 1)",
            "INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (9, 9, 'eth0', 1)",
            "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (9, 'network', 'x')",
        )
        await kit.add_instance("secret-1", profile="x", pool="x")
        calls = Calls(build_app(app))
        administrator = Caller("unix", "root", "@", trusted=True)
        seen = {administrator: 0, TENANT: 0}
        for name, ways in calls.table().items():
            for parameters in ways:
                if not re.match("(storage-pools|networks|network-allocations|profiles|projects|server)[.]", name):
                    continue
                if not name.endswith((".get", ".list")) or "volumes" in name:
                    continue
                for who in seen:
                    for query in ({"project": "theirs", "recursion": "1"}, {"all-projects": "1", "recursion": "1"}):
                        answer = await calls.run(Call(name, dict.fromkeys(parameters, "x"), query), who, None)
                        found = any(word in (answer.body or b"") for word in (b"secret", b"192.0.2.77"))
                        assert not (found and who is TENANT), f"{name} {query}: {answer.body}"
                        seen[who] += found
        assert seen[administrator] >= 5  # there was something to find


@pytest.mark.parametrize("what", ["Uploading backup", "Exporting backup", "Downloading image"])
async def test_an_administrator_cancels_what_a_tenant_holds_open(machine, tenant, monkeypatch, what):
    own = "INSERT INTO projects_config (project_id, key, value) SELECT id, 'features.images', 'true' FROM projects WHERE id > 1 ORDER BY id"
    await machine.execute(own, topic="projects")
    monkeypatch.setattr(jobs, "SHOWN_AFTER_S", 0.0)
    operations, query = tenant.api.gateway.operations, {"project": "theirs"}

    async def for_ever(*_arguments):
        await asyncio.Event().wait()

    if what == "Exporting backup":
        assert (await tenant("instances.create", {"name": "c1", "source": {"type": "none"}}))[0] == 200
        monkeypatch.setattr("incus_actors.rest.routes.instances.instance_backup_routes.send_file", for_ever)
        assert (await tenant("instances.backups.create", {"name": "b"}, name="c1"))[0] == 200
        call = Call("instances.backups.export.get", {"name": "c1", "backup": "b"}, query)
    else:
        name = "instances.create" if what == "Uploading backup" else "images.create"
        call = Call(name, {}, query, headers={"Content-Type": BYTES}, more=for_ever)
    asking = spawn(tenant.calls.run(call, TENANT, None), name="held")
    await until(lambda: [one.description for one in operations.running()] == [what])
    assert (await tenant.api("DELETE", f"/1.0/operations/{operations.running()[0].id}"))[0] == 200
    await until(lambda: not operations.running())
    if what != "Downloading image":  # the rest of that is read, and dropped
        assert b"Operation cancelled" in (await asking).body
    asking.cancel()
