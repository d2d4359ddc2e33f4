"""Snapshots of an instance with its volumes, through the REST API: real files, rows and plans."""

from __future__ import annotations

import asyncio
import os
from contextlib import asynccontextmanager

import pytest
from instance_kit import ignore, machines, served, until

from incus_actors.actors.storage.attached_snapshots import KEY
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.storage.specs import Usage
from incus_actors.errors import MemberError
from incus_actors.model.volumes import SnapshotPut, VolumePost, VolumePut, VolumesPost
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import plans as plan_queries
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

ONE = "/1.0/instances/c1"
ALL = f"{ONE}/snapshots"


def disk(name: str) -> dict[str, dict[str, str]]:
    return {name: {"type": "disk", "pool": "local", "source": name, "path": f"/{name}"}}


@pytest.fixture
async def machine(tmp_path):
    """c1 has "data" and "logs" for itself, and shares "common" with c2."""
    async with machines(tmp_path) as (one,):
        await one.add_image()
        for name in ("common", "data", "logs"):
            await one.volumes.life.create("local", "default", VolumesPost(name=name, config={}))
        await one.create(config={KEY: "true"}, devices=disk("common") | disk("data") | disk("logs"))
        await one.create("c2", devices=disk("common"))
        yield one


@pytest.fixture
async def api(machine):
    async with served(machine) as found:
        yield found


def files(machine):
    pool = machine.volume("c1").parents[1]
    return [
        machine.volume("c1") / "rootfs/f",
        *(pool / f"custom/default_{name}/f" for name in ("data", "logs", "common")),
    ]


def write(machine, text: str) -> None:
    for file in files(machine):
        file.write_text(text)


def read(machine) -> list[str]:
    return [file.read_text() for file in files(machine)]


def kept(machine) -> list[str]:
    """The snapshots of custom volumes, which must be the same in rows and on the disk."""
    rows = machine.database.query(
        "SELECT v.name || '/' || s.name FROM storage_volumes_snapshots s JOIN storage_volumes v"
        " ON v.id = s.storage_volume_id WHERE v.type = 2 ORDER BY 1"
    )
    paths = machine.volume("c1").parents[1].glob("custom-snapshots/*/*")
    there = sorted(f"{path.parent.name.removeprefix('default_')}/{path.name}" for path in paths)
    assert there == [row[0] for row in rows]
    return there


async def test_its_own_volumes_are_kept_at_one_moment_go_back_and_go_with_it(machine, api, monkeypatch):
    create, states = machine.storage.create_snapshot, []

    async def watched(*arguments):
        states.append(machine.driver.running["c1"])
        await create(*arguments)

    monkeypatch.setattr(machine.storage, "create_snapshot", watched)
    await api("PUT", f"{ONE}/state", {"action": "start"})
    write(machine, "old")
    assert (await api("POST", ALL, {"name": "s1"}))[0] == 200
    assert (states, machine.driver.running["c1"]) == ([RunStatus.FROZEN] * 3, RunStatus.RUNNING)
    await api("POST", f"{ALL}/s1", {"name": "first"})
    write(machine, "new")
    await api("POST", ALL, {"name": "s1"})
    assert kept(machine) == ["data/s1", "data/s1-1", "logs/s1", "logs/s1-1"]
    assert (await api("PUT", ONE, {"restore": "first"}))[0] == 200
    assert read(machine) == ["old", "old", "old", "new"]
    await api("DELETE", f"{ALL}/first")
    assert kept(machine) == ["data/s1-1", "logs/s1-1"]


async def test_only_when_asked(machine, api):
    await api("PATCH", ONE, {"config": {KEY: "false"}})
    write(machine, "old")
    await api("POST", ALL, {"name": "s1"})
    assert kept(machine) == []
    write(machine, "new")
    await api("PATCH", ONE, {"config": {KEY: "true"}})
    _, refused = await api("PUT", ONE, {"restore": "s1"})
    assert refused["err"].startswith('Volume "data" has no snapshot of that moment')
    assert read(machine) == ["new"] * 4
    await api("PATCH", ONE, {"config": {KEY: "false"}})
    await api("PUT", ONE, {"restore": "s1"})
    assert read(machine) == ["old", "new", "new", "new"]


async def test_a_copy_of_the_instance_leaves_the_volumes_of_the_original_alone(machine, api):
    await api("POST", ALL, {"name": "s1"})
    assert (await api("POST", "/1.0/instances", {"name": "c3", "source": {"type": "copy", "source": "c1"}}))[0] == 200
    _, refused = await api("PUT", "/1.0/instances/c3", {"restore": "s1"})
    assert refused["err"].startswith('Volume "data" is used by c1, too')
    assert (await api("DELETE", "/1.0/instances/c3/snapshots/s1"))[0] == 200
    assert kept(machine) == ["data/s1", "logs/s1"]


@pytest.mark.parametrize("dies", [False, True])
async def test_a_failure_or_a_crash_at_the_last_volume_leaves_none(machine, api, monkeypatch, dies):
    create, reached = machine.storage.create_snapshot, asyncio.Event()

    async def failing(volume, name):
        await create(volume, name)
        if volume.name == "logs":
            reached.set()
            await (asyncio.Event().wait() if dies else asyncio.sleep(0))
            raise DriverError("no space left")

    monkeypatch.setattr(machine.storage, "create_snapshot", failing)
    asking = spawn(api("POST", ALL, {"name": "s1"}), name="a snapshot")
    await reached.wait()
    if dies:
        await machine.restart()
    assert (await asking)[0] != 200
    await until(lambda: plan_queries.plans(machine.database) == [])
    assert (kept(machine), machine.database.scalar("SELECT COUNT(*) FROM instances_snapshots")) == ([], 0)


async def test_going_back_is_finished_after_a_crash_between_two_volumes(machine, api, monkeypatch):
    write(machine, "old")
    await api("POST", ALL, {"name": "s1"})
    write(machine, "new")
    restore, reached = machine.storage.restored, asyncio.Event()

    @asynccontextmanager
    async def hanging(volume, name):
        if volume.name == "logs" and not reached.is_set():
            reached.set()
            await asyncio.Event().wait()
        async with restore(volume, name):
            yield

    monkeypatch.setattr(machine.storage, "restored", hanging)
    asking = spawn(api("PUT", ONE, {"restore": "s1"}), name="a restoration")
    await reached.wait()
    await machine.restart()
    await asking
    await until(lambda: plan_queries.plans(machine.database) == [])
    assert read(machine) == ["old", "old", "old", "new"]


async def test_no_volume_goes_back_to_more_than_its_size(machine, api, monkeypatch):
    """It was emptied, made small, and restored: 60 MB were counted as 10 MiB."""
    data, life = VolumeAddress("local", "default", "custom", "data"), machine.volumes.life

    async def measured(_pool, path):
        return Usage(60 << 20 if path.name == "s1" else 0, 0)

    monkeypatch.setattr(machine.storage, "measured", measured)
    await api("PATCH", ONE, {"devices": {"root": {"type": "disk", "path": "/", "pool": "local", "size": "10MiB"}}})
    write(machine, "large")
    await api("POST", ALL, {"name": "s1"})
    write(machine, "small")
    await life.update(data, VolumePut(config={"size": "10MiB"}))
    with pytest.raises(MemberError, match="size of 10MiB: 60 MiB are in it"):
        await life.update(data, VolumePut(restore="s1"))
    assert "60 MiB are in it" in (await api("PUT", ONE, {"restore": "s1"}))[1]["err"]
    assert read(machine) == ["small"] * 4
    await life.update(data, VolumePut(config={"size": "60MiB"}))
    assert (await api("PUT", ONE, {"restore": "s1"}))[0] == 200
    assert read(machine) == ["large"] * 3 + ["small"]
    assert machine.host.record(1).devices["root"]["size"] == str(60 << 20), "which its project counts"


async def test_they_expire_when_it_does_unless_they_were_given_a_time_of_their_own(machine, api):
    await api("POST", ALL, {"name": "s1", "expires_at": "2100-01-01T00:00:00Z"})
    logs = VolumeAddress("local", "default", "custom", "logs")
    await machine.volumes.snapshots.update(logs, "s1", SnapshotPut(expires_at="2300-01-01T00:00:00Z"))
    assert (await api("PUT", f"{ALL}/s1", {"expires_at": "2200-01-01T00:00:00Z"}))[0] == 200
    rows = machine.database.query("SELECT expiry_date FROM storage_volumes_snapshots ORDER BY id")
    assert [row[0][:4] for row in rows] == ["2200", "2200", "2300"]  # root, data, logs


async def test_a_volume_belongs_to_it_under_another_name_and_in_another_pool(machine, api):
    write(machine, "old")
    await api("POST", ALL, {"name": "s1"})
    write(machine, "new")
    await machine.add_pool("other")
    data, logs = (VolumeAddress("local", "default", "custom", name) for name in ("data", "logs"))
    await machine.volumes.life.rename(data, VolumePost(name="data2"))
    await machine.volumes.copies.move(logs, VolumePost(name="logs2", pool="other"), ignore)
    assert (await api("PUT", ONE, {"restore": "s1"}))[1]["err"] == ""
    assert [file.read_text() for file in machine.volume("c1").parents[2].glob("*/custom/*2/f")] == ["old", "old"]
