"""What a tenant found where files go by a name that their row has not yet, or that two rows have."""

from __future__ import annotations

import asyncio
import shutil

import pytest
from instance_kit import ignore

from incus_actors.actors.instances import disks
from incus_actors.actors.storage.attached_snapshots import KEY, AttachedSteps
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.lxc import config as lxc_config
from incus_actors.errors import ApiError
from incus_actors.model.instances import InstanceBackupsPost, InstancePatch, InstancePost, InstanceSnapshotsPost
from incus_actors.model.migration import Header
from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumePost, VolumesPost
from incus_actors.services.images.publish import PublishService
from incus_actors.services.instances.sources import root_volume
from incus_actors.services.storage.backup_store import Contents
from incus_actors.services.storage.migration import Parcel, VolumeMigrator
from incus_actors.services.storage.streams import StreamRequest
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.volumes import instance_backups

from . import test_replaced_volumes as replaced
from .test_disk_limits import NOTHING, at, root
from .test_replaced_volumes import held

machine, pytestmark = replaced.machine, replaced.pytestmark


async def refused(doing, why="busy"):
    with pytest.raises(ApiError, match=why):
        async with asyncio.timeout(5):
            await doing


async def test_the_name_that_something_is_being_given_is_nobody_elses(machine, monkeypatch):
    """The other one failed, and its undoing removed the files of the first."""
    volumes, instances = machine.volumes, machine.instances
    await instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    for step, renaming, making in (
        (
            "rename_snapshot",
            lambda: volumes.snapshots.rename(at("v"), "s", "t"),
            lambda: volumes.snapshots.create(at("v"), SnapshotsPost(name="t")),
        ),
        (
            "rename_snapshot",
            lambda: instances.snapshots.rename("default", "c1", "s", "t"),
            lambda: instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="t")),
        ),
        (
            "rename_volume",
            lambda: volumes.life.rename(at("w"), VolumePost(name="x")),
            lambda: volumes.life.create("local", "default", VolumesPost(name="x", config={"size": "1MiB"})),
        ),
        (
            "rename_volume",
            lambda: instances.life.rename("default", "c1", "c2"),
            lambda: machine.create("c2", source=NOTHING, devices=root("1MiB")),
        ),
    ):
        end = await held(monkeypatch, machine.storage, step, renaming())
        await refused(making())
        await end()


async def test_nor_is_one_given_that_was_taken_since_it_was_looked_at(machine, monkeypatch):
    life, made = machine.volumes.life, VolumesPost(name="x", config={"size": "1MiB"})
    renamed = await held(monkeypatch, machine.volumes.tools, "commit", life.rename(at("w"), VolumePost(name="x")))
    monkeypatch.undo()
    created = await held(monkeypatch, machine.storage, "create_volume", life.create("local", "default", made))
    await refused(renamed())
    await created()


async def test_an_instance_is_not_renamed_beside_work_on_its_snapshots(machine, monkeypatch):
    taking = machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    end = await held(monkeypatch, machine.storage, "create_snapshot", taking)
    await refused(machine.instances.life.rename("default", "c1", "c2"))
    await end()


async def test_an_instance_without_its_volume_is_renamed_and_removed(machine):
    shutil.rmtree(machine.volume("c1"))
    await machine.instances.life.rename("default", "c1", "c2")
    await machine.instances.life.delete("default", "c2")
    assert not plan_queries.plans(machine.database)


async def test_what_a_move_to_another_pool_has_left_is_not_the_instances(machine, monkeypatch):
    """A reader keeps it. Its row was renamed or deleted with the instance, and its files stayed for good, counted by nobody."""
    cases, remove = machine.instances, machine.storage.delete_volume
    await machine.add_pool("fast")

    async def read_there(volume):
        if volume.pool.name == "local":
            raise DriverError("is being read")
        await remove(volume)

    def rows():
        found = machine.database.query(
            "SELECT v.name, p.name, (SELECT COUNT(*) FROM storage_volumes_snapshots WHERE storage_volume_id = v.id)"
            " FROM storage_volumes v JOIN storage_pools p ON p.id = storage_pool_id WHERE type = 0 ORDER BY v.id"
        )
        return [tuple(row) for row in found]

    monkeypatch.setattr(machine.storage, "delete_volume", read_there)
    move = await cases.moves.check("default", "c1", InstancePost(migration=True, pool="fast"), "")
    await cases.moves.move(move, ignore)
    await cases.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    await cases.life.rename("default", "c1", "c2")
    assert rows() == [("c1", "local", 0), ("c2", "fast", 1)]
    await machine.execute("UPDATE storage_volumes SET name = 'c2' WHERE type = 0")
    await cases.life.delete("default", "c2")
    assert rows() == [("c2", "local", 0)]


async def test_a_restore_goes_back_to_no_other_snapshot_of_the_name_than_the_one_that_was_checked(machine, monkeypatch):
    snapshots = machine.instances.snapshots
    for name in "st":
        await snapshots.create("default", "c1", InstanceSnapshotsPost(name=name))
    end = await held(monkeypatch, disks, "look", snapshots.restore("default", "c1", "s"))
    await snapshots.rename("default", "c1", "s", "u")
    await snapshots.rename("default", "c1", "t", "s")
    with pytest.raises(ApiError, match="c1/s does not exist"):
        await end()


async def test_a_restore_brings_back_nothing_that_the_driver_would_refuse(machine, monkeypatch):
    """A forged backup had a forbidden rule for system calls in its snapshot: only the start refused it."""
    instances, key = machine.instances, "security.syscalls.deny"
    await instances.life.patch("default", "c1", InstancePatch(config={key: "close errno 1"}))
    await instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    await instances.life.patch("default", "c1", InstancePatch(config={key: ""}))
    monkeypatch.setattr(machine.host.driver, "validate", lxc_config.validate)
    await refused(instances.snapshots.restore("default", "c1", "s"), "forbidden in restricted projects")
    assert not instances.life.record("default", "c1").config.get(key)


async def test_nothing_else_is_done_to_a_volume_that_goes_with_a_snapshot_of_its_instance(machine, monkeypatch):
    """The undoing of a refresh took back the restore that had waited behind it."""
    snapshots, volumes = machine.instances.snapshots, machine.volumes
    await machine.instances.life.patch("default", "c1", InstancePatch(config={KEY: "true"}))
    taking = snapshots.create("default", "c1", InstanceSnapshotsPost(name="t"))
    end, row = await held(monkeypatch, machine.storage, "create_snapshot", taking), volumes.tools.find(at("v"))
    await refused(volumes.life.rename(at("v"), VolumePost(name="x")))
    await refused(volumes.snapshots.create(at("v"), SnapshotsPost(name="t")))
    await refused(volumes.copies._refreshes.refresh(row, None, replaced.nothing))
    await end()
    refreshing = volumes.copies._refreshes.refresh(row, None, replaced.nothing)
    end = await held(monkeypatch, machine.storage, "clone_tree", refreshing)
    await refused(snapshots.restore("default", "c1", "t"), "refreshed")
    await refused(snapshots.create("default", "c1", InstanceSnapshotsPost(name="u")), "refreshed")
    await end()


async def test_who_has_read_a_directory_during_a_refresh_is_told_also_when_that_is_over(machine):
    row = machine.volumes.tools.find(at("w"))
    with pytest.raises(ApiError, match="refreshed"), disks.reading(machine.host, row, ""):
        await machine.volumes.copies._refreshes.refresh(row, None, replaced.nothing)


async def test_nor_does_that_become_an_image(machine):
    cases = machine.instances
    record = cases.life.record("default", "c1")

    async def packed():
        yield b"old"
        await cases.refreshes.refresh(record, None, replaced.nothing)

    with pytest.raises(ApiError, match="refreshed"):
        async for _ in PublishService(machine.host, machine.volumes.tools.system, None)._watched(
            packed(), record, "", ignore
        ):
            pass


async def test_backups_of_a_machine_are_found_as_those_of_a_container(machine):
    """Else they went with it to a project that forbids them."""
    backups = machine.instances.backups
    await replaced.limit(machine, restricted__backups="allow")
    await backups.create("default", "c1", backups.check_new("default", "c1", InstanceBackupsPost(name="b")))
    await machine.execute("UPDATE storage_volumes SET type = 3 WHERE type = 0")
    assert instance_backups(machine.database)


@pytest.mark.parametrize("early", [True, False])
async def test_no_other_instance_runs_with_a_volume_that_goes_back_with_its_own(machine, monkeypatch, early):
    """What it wrote was lost."""
    life, snapshots = machine.instances.life, machine.instances.snapshots
    await life.patch("default", "c1", InstancePatch(config={KEY: "true"}))
    await snapshots.create("default", "c1", InstanceSnapshotsPost(name="t"))
    await machine.create("c2", source=NOTHING, devices=root("1MiB"), start=True)
    where = (disks, "look") if early else (AttachedSteps, "restore")
    end = await held(monkeypatch, *where, snapshots.restore("default", "c1", "t"))
    monkeypatch.undo()
    attaching = life.patch("default", "c2", InstancePatch(devices={"v": life.record("default", "c1").devices["v"]}))
    if early:
        await attaching
        await refused(end(), "is used by")
    else:
        await refused(attaching, "being restored")
        await end()


async def test_a_transfer_that_was_held_goes_on_with_no_other_snapshot_of_the_name(machine, tmp_path):
    snapshots, volumes = machine.instances.snapshots, machine.volumes
    for name in "st":
        await snapshots.create("default", "c1", InstanceSnapshotsPost(name=name))
    row = root_volume(machine.database, machine.instances.life.record("default", "c1"))
    stream = volumes.copies._sender.open(StreamRequest(row.id, ("tar",), snapshot="s"))
    parcel = Parcel(row, Header(), None, disks.snapshot_ids(machine.host, row), "s")
    contents = Contents(row, volumes.tools.spec(row), ("s",), lambda _optimized: {}, lambda: None)
    async with volumes.backups.store._items(contents, BackupsPost(), tmp_path / "spool") as items:
        await snapshots.rename("default", "c1", "s", "u")
        await snapshots.rename("default", "c1", "t", "s")
        await refused(anext(items[1].chunks), "renamed")
    with pytest.raises(ApiError, match="renamed"):
        [chunk async for chunk in stream]
    for wanted in (Header(), Header(ours=("tar",))):
        await refused(VolumeMigrator(machine.host, None, None)._files(parcel, wanted, None), "renamed")
