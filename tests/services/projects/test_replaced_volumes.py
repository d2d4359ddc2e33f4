"""What a tenant found where a volume is replaced, by a restore, a refresh or a rebuild: nobody goes on in the old one."""

from __future__ import annotations

import asyncio
import os

import pytest
from instance_kit import ignore, machines

from incus_actors.drivers import rsync
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.specs import Usage
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.model.instances import InstanceSnapshotsPost, InstanceStatePut
from incus_actors.model.volumes import SnapshotsPost, VolumePost, VolumePut, VolumeSource, VolumesPost
from incus_actors.tasks import spawn

from .test_disk_limits import NOTHING, at, root
from .test_limits import limit

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")

START = InstanceStatePut(action="start")


@pytest.fixture
async def machine(tmp_path):
    """c1 has the volume "v", which has the snapshot "s"."""
    async with machines(tmp_path) as (one,):
        await limit(one, restricted="true", restricted__snapshots="allow", limits__disk="20MiB")
        for name in "vw":
            await one.volumes.life.create("local", "default", VolumesPost(name=name, config={"size": "1MiB"}))
        await one.volumes.snapshots.create(at("v"), SnapshotsPost(name="s"))
        disk = {"type": "disk", "pool": "local", "source": "v", "path": "/v"}
        await one.create("c1", source=NOTHING, devices={**root("1MiB"), "v": disk})
        yield one


async def held(monkeypatch, owner, method, doing):
    """Return when `doing` has come to a method, with what lets it end."""
    reached, go_on, real = asyncio.Event(), asyncio.Event(), getattr(owner, method)

    async def slowly(*given, **named):
        reached.set()
        await go_on.wait()
        return await real(*given, **named)

    async def end() -> None:
        go_on.set()
        await task

    monkeypatch.setattr(owner, method, slowly)
    task = spawn(doing, name="held")
    await reached.wait()
    return end


@pytest.mark.parametrize("how", ["restore", "rebuild"])
async def test_a_session_at_the_files_of_a_stopped_instance_ends_with_them(machine, monkeypatch, how):
    """It went on in the deleted ones: what it wrote was accepted, and lost."""
    cases = machine.instances
    if how == "restore":
        await cases.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    async with cases.access.files("default", "c1", "sftp") as session, asyncio.timeout(10):
        await session.ask()
        doing = (
            cases.snapshots.restore("default", "c1", "s")
            if how == "restore"
            else cases.rebuilder.rebuild(("default", "c1"), None, ignore)
        )
        end = await held(monkeypatch, machine.storage, "hold", doing)
        assert await session.reader.read() == b""
        await end()


@pytest.mark.parametrize("how", ["restore", "refresh"])
async def test_no_instance_starts_with_a_volume_that_is_being_replaced(machine, monkeypatch, how):
    cases, source = machine.volumes, VolumeSource(type="copy", name="w", pool="local", refresh=True)

    def doing():
        if how == "restore":
            return cases.life.update(at("v"), VolumePut(restore="s"))
        return cases.copies.refresh("local", "default", VolumesPost(name="v", source=source), ignore)

    end = await held(monkeypatch, machine.storage, "clone_tree", doing())
    with pytest.raises(BadRequestError, match="being restored or refreshed"):
        await machine.instances.life.change_state("default", "c1", START)
    await end()
    end = await held(monkeypatch, machine.driver, "start", machine.instances.life.change_state("default", "c1", START))
    with pytest.raises(MemberError, match=f"Cannot {how} custom volume used by running"):
        await doing()
    await end()


async def test_nobody_has_a_volume_whose_refresh_is_yet_to_be_taken_back(machine, monkeypatch):
    """On ZFS a snapshot or a reader puts that off; what an instance wrote meanwhile was lost."""

    async def fails(*_given):
        raise DriverError("not now")

    cases, source = machine.volumes, VolumeSource(type="copy", name="w", pool="local", refresh=True)
    monkeypatch.setattr(rsync, "renew", fails)
    monkeypatch.setattr(machine.storage, "restore_snapshot", fails)
    with pytest.raises(DriverError):
        await cases.copies.refresh("local", "default", VolumesPost(name="v", source=source), ignore)
    with pytest.raises(BadRequestError, match="being restored or refreshed"):
        await machine.instances.life.change_state("default", "c1", START)
    back = VolumesPost(name="w", source=VolumeSource(type="copy", name="v", pool="local", refresh=True))
    for doing in (
        cases.snapshots.create(at("v"), SnapshotsPost(name="t")),
        cases.life.update(at("v"), VolumePut(restore="s")),
        cases.copies.refresh("local", "default", back, ignore),
    ):
        with pytest.raises(BadRequestError, match="is being refreshed"):
            await doing


async def test_a_root_disk_that_grows_for_its_snapshot_counts_from_the_beginning(machine, monkeypatch):
    async def measured(_pool, path):
        return Usage(15 << 20 if path.name == "s" else 0, 0)

    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    monkeypatch.setattr(machine.storage, "measured", measured)
    end = await held(
        monkeypatch, machine.storage, "clone_tree", machine.instances.snapshots.restore("default", "c1", "s")
    )
    with pytest.raises(MemberError, match="Reached maximum"):
        await machine.volumes.life.create("local", "default", VolumesPost(name="x", config={"size": "15MiB"}))
    await end()


async def test_a_profile_that_names_a_volume_at_the_end_of_its_move_makes_no_two_of_it(machine, monkeypatch):
    moving = machine.volumes.copies.move(at("w"), VolumePost(name="x"), ignore)
    end = await held(monkeypatch, machine.volumes.life, "delete", moving)
    await machine.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (77, 1, 'd', 2)")
    for item in {"pool": "local", "source": "w", "path": "/w"}.items():
        await machine.execute(
            "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (77, ?, ?)", *item
        )
    await end()
    assert [one.name for one in await machine.volumes.life.all_of("local", "default", "custom")] == ["v", "v/s", "x"]
