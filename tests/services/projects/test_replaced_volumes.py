"""What a tenant found where a volume is replaced, by a restore, a refresh or a rebuild: nobody goes on in the old one."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from instance_kit import ignore, machines

from incus_actors.actors.copies.kept import Kept, still_instance
from incus_actors.actors.copies.sender import CopySender
from incus_actors.domain.generations import Chain
from incus_actors.drivers import rsync
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.qemu.disks import check_plain
from incus_actors.drivers.storage.generations import Captured
from incus_actors.drivers.storage.specs import Usage
from incus_actors.errors import ApiError, BadRequestError, ConflictError, MemberError, NotFoundError
from incus_actors.model.images import ImagesPost
from incus_actors.model.instances import InstancePost, InstancePut, InstanceSnapshotsPost, InstanceStatePut
from incus_actors.model.migration import Header
from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumePost, VolumePut, VolumeSource, VolumesPost
from incus_actors.services.images.publish import PublishService
from incus_actors.services.storage.backup_store import Contents
from incus_actors.services.storage.migration import Parcel, VolumeMigrator
from incus_actors.services.storage.streams import StreamRequest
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
    end = await held(monkeypatch, machine.storage, "delete_volume", moving)
    await machine.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (77, 1, 'd', 2)")
    for item in {"pool": "local", "source": "w", "path": "/w"}.items():
        await machine.execute(
            "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (77, ?, ?)", *item
        )
    await end()
    assert [one.name for one in await machine.volumes.life.all_of("local", "default", "custom")] == ["v", "v/s", "x"]


async def test_a_volume_is_busy_during_its_refresh_also_after_a_crash(machine, monkeypatch):
    """A move took along what was half refreshed, and left two volumes."""
    cases, source = machine.volumes, VolumeSource(type="copy", name="w", pool="local", refresh=True)
    doing = cases.copies.refresh("local", "default", VolumesPost(name="v", source=source), ignore)
    end = await held(monkeypatch, machine.storage, "clone_tree", doing)
    machine.host.replaced_volumes.clear()  # only its plan is left
    with pytest.raises(BadRequestError, match="is being refreshed"):
        await cases.copies.move(at("v"), VolumePost(name="x"), ignore)
    with pytest.raises(BadRequestError, match="being restored or refreshed"):
        await machine.instances.life.change_state("default", "c1", START)
    await end()


async def test_a_refresh_that_was_kept_waiting_leaves_a_renamed_volume_alone(machine):
    """It looked for instances that use the old name."""
    cases = machine.volumes
    row = cases.tools.find(at("v"))
    await cases.life.rename(at("v"), VolumePost(name="x"))
    await machine.instances.life.change_state("default", "c1", START)
    with pytest.raises(NotFoundError):
        await cases.copies._refreshes.refresh(row, None, nothing)


async def nothing(_snapshot, _path):
    """Bring no change."""


async def test_nor_an_instance_that_is_in_another_project_by_now(machine):
    cases = machine.instances
    record = cases.life.record("default", "c1")
    await machine.execute("INSERT INTO projects (id, name) VALUES (77, 'theirs')")
    await machine.execute("UPDATE instances SET project_id = 77")
    with pytest.raises(NotFoundError):
        await cases.refreshes.refresh(record, None, nothing)
    with pytest.raises(ConflictError):
        await cases.rebuilder._run(record, {}, None)


async def test_nobody_waits_for_the_refresh_of_an_instance_nor_keeps_a_half_of_it(machine, monkeypatch):
    """Its copies followed: after a takeover it had no root file system."""
    cases = machine.instances
    record = cases.life.record("default", "c1")
    (machine.volume("c1") / "rootfs").mkdir(exist_ok=True)
    end = await held(monkeypatch, machine.storage, "clone_tree", cases.refreshes.refresh(record, None, nothing))
    async with asyncio.timeout(10):
        with pytest.raises(BadRequestError, match="busy"):
            await cases.access.delete_file(("default", "c1"), "/x")
        with pytest.raises(DriverError, match="being refreshed"):
            await still_instance(cases.life._system, record.id)(partial(asyncio.sleep, 0))

    async def capture(_pool, subjects):
        return Captured([subjects[0].new], {})

    generations = SimpleNamespace(capture=capture, drop=AsyncMock())
    sender = CopySender(SimpleNamespace(database=machine.host.database, generations=lambda _pool: generations), None)
    kept = Kept(record, machine.host.volume_of(record), Chain("1-a", 0, "x", set()))
    await sender.capture([kept])
    assert (kept.chain.own, generations.drop.call_count) == (set(), 1)
    await end()


async def test_no_instance_moves_beside_the_refresh_of_its_volume(machine, monkeypatch):
    """It took a half along, which nobody could take back there."""
    refreshes, row, moves = (
        machine.volumes.copies._refreshes,
        machine.volumes.tools.find(at("v")),
        machine.instances.moves,
    )
    move = await moves.check("default", "c1", InstancePost(migration=True, name="c2"), "")
    end = await held(monkeypatch, machine.storage, "clone_tree", refreshes.refresh(row, None, nothing))
    with pytest.raises(BadRequestError, match="being restored or refreshed"):
        await moves.move(move, ignore)
    await end()
    (machine.volume("c1") / "rootfs").mkdir(exist_ok=True)
    end = await held(monkeypatch, machine.storage, "take_in", moves.move(move, ignore))
    with pytest.raises(MemberError, match="being moved"):
        await refreshes.refresh(row, None, nothing)
    with pytest.raises(MemberError, match="being moved"):  # the next one of its name would go along in its place
        await machine.volumes.life.rename(at("v"), VolumePost(name="x"))
    await end()


async def test_no_copy_is_kept_of_the_next_volume_of_a_name(machine):
    """Its rows are looked at only now and then."""
    record, row = machine.instances.life.record("default", "c1"), machine.volumes.tools.find(at("v"))
    kept = Kept(record, machine.host.volume_of(record), Chain("1-a", 0, "x", set()), volume_names={row.id: "v"})
    assert not kept.is_unsettled(machine.database)
    await machine.volumes.life.rename(at("v"), VolumePost(name="x"))
    assert kept.is_unsettled(machine.database)


def test_qemu_is_given_no_link_as_a_disk(tmp_path):
    (tmp_path / "root.img").symlink_to("/etc/passwd")
    for device in ({"type": "disk", "path": "/"}, {"content": "block", "source": str(tmp_path / "root.img")}):
        with pytest.raises(DriverError, match="no plain file"):
            check_plain(SimpleNamespace(volume_dir=tmp_path, devices={"d": device}))


async def test_who_publishes_does_not_wait_for_an_instance_that_is_being_made(machine, monkeypatch):
    end = await held(monkeypatch, machine.storage, "hold", machine.create("c2", source=NOTHING, devices=root("1MiB")))
    images, post = SimpleNamespace(aliases=Mock()), ImagesPost()
    post.source.name = "c2"
    async with asyncio.timeout(10):
        with pytest.raises(BadRequestError, match="busy"):
            await PublishService(machine.host, None, images).publish("default", post, ignore, ignore, None)
    await end()


async def check_stays(machine, name):
    life = machine.volumes.life
    for doing in (lambda: life.rename(at(name), VolumePost(name="x")), lambda: life.delete(at(name))):
        with pytest.raises(MemberError, match="in use by running instances"):
            await doing()


async def test_a_volume_stays_that_the_rows_of_an_instance_have_lost(machine, monkeypatch):
    """By a profile, in the middle of a start: QEMU opened the link that the next volume of that name had as root.img."""
    life = machine.instances.life
    end = await held(monkeypatch, machine.driver, "start", life.change_state("default", "c1", START))
    await machine.execute("DELETE FROM instances_devices WHERE name = 'v'")
    await check_stays(machine, "v")
    await end()
    await check_stays(machine, "v")  # a reboot from inside mounts it again
    await life.change_state("default", "c1", InstanceStatePut(action="stop", force=True))
    await machine.volumes.life.delete(at("v"))


async def test_and_one_that_is_plugged_in_before_they_have_it(machine, monkeypatch):
    life = machine.instances.life
    await life.change_state("default", "c1", START)
    disk = {"type": "disk", "pool": "local", "source": "w", "path": "/v"}
    changing = life.update(
        "default",
        "c1",
        InstancePut(config=machine.config("c1"), devices={**root("1MiB"), "v": disk}, profiles=["default"]),
    )
    end = await held(monkeypatch, machine.driver, "update_devices", changing)
    await check_stays(machine, "w")
    await end()
    await machine.volumes.life.delete(at("v"))


@pytest.mark.parametrize("step", ["commit", "rename_volume"])
async def test_nobody_is_given_a_volume_that_is_being_renamed(machine, monkeypatch, step):
    owner = machine.volumes.tools if step == "commit" else machine.storage
    end = await held(monkeypatch, owner, step, machine.volumes.life.rename(at("v"), VolumePost(name="x")))
    with pytest.raises(BadRequestError, match="being moved"):
        await machine.instances.life.change_state("default", "c1", START)
    await end()


async def test_a_volume_is_not_renamed_beside_work_on_its_snapshots(machine, monkeypatch):
    """The row of a snapshot went, and its files stayed under the new name."""
    life, snapshots, row = machine.volumes.life, machine.volumes.snapshots, machine.volumes.tools.find(at("v"))
    end = await held(monkeypatch, machine.storage, "rename_volume", life.rename(at("v"), VolumePost(name="x")))
    with pytest.raises(BadRequestError, match="busy"):
        async with asyncio.timeout(5):
            await snapshots.delete_row(row, machine.volumes.tools.snapshot(row, "s"))
    await end()
    end = await held(
        monkeypatch, machine.storage, "create_snapshot", snapshots.create(at("x"), SnapshotsPost(name="t"))
    )
    with pytest.raises(BadRequestError, match="busy"):
        async with asyncio.timeout(5):
            await life.rename(at("x"), VolumePost(name="v"))
    await end()
    gone = machine.volumes.tools.spec(row)
    with pytest.raises(DriverError, match="missing"):
        await machine.storage.create_snapshot(gone, "s")
    assert not machine.storage.snapshot_path(gone, "s").parent.exists()


@pytest.mark.parametrize("meanwhile", ["renamed", "refreshed"])
async def test_who_was_kept_waiting_reads_neither_another_volume_nor_a_half(machine, monkeypatch, tmp_path, meanwhile):
    cases = machine.volumes
    row, refreshes = cases.tools.find(at("w")), cases.copies._refreshes
    stream = cases.copies._sender.open(StreamRequest(row.id, ("tar",)))
    if meanwhile == "renamed":
        await cases.life.rename(at("w"), VolumePost(name="x"))
        await cases.life.create("local", "default", VolumesPost(name="w", config={"size": "1MiB"}))
    else:
        end = await held(monkeypatch, machine.storage, "clone_tree", refreshes.refresh(row, None, nothing))
    with pytest.raises(ApiError, match=meanwhile):
        [chunk async for chunk in stream]
    with pytest.raises(ApiError, match=meanwhile):
        await refreshes.files.of(row, "", ignore)("", tmp_path / "copy")
    with pytest.raises(ApiError, match=meanwhile):
        await VolumeMigrator(machine.host, None, None)._files(Parcel(row, Header(), None, {}), Header(), None)
    if meanwhile == "refreshed":
        await end()


async def test_an_export_that_is_left_unread_goes_on_with_no_other_volume(machine):
    cases = machine.volumes
    row = cases.tools.find(at("w"))
    contents = Contents(row, cases.tools.spec(row), (), lambda _optimized: {}, lambda: None)
    async with cases.backups.store._items(contents, BackupsPost(), machine.server.directory / "spool") as items:
        await cases.life.rename(at("w"), VolumePost(name="x"))
        await cases.life.create("local", "default", VolumesPost(name="w", config={"size": "1MiB"}))
        with pytest.raises(ConflictError, match="renamed"):
            await anext(items[-1].chunks)


async def test_the_next_daemon_knows_which_volume_an_instance_has_not_let_go_of(machine, monkeypatch):
    """It could be deleted, and counted no more."""
    await machine.instances.life.change_state("default", "c1", START)
    monkeypatch.setattr(machine.driver, "update_devices", AsyncMock(side_effect=DriverError("does not let go")))
    await machine.execute("DELETE FROM instances_devices WHERE name = 'v'")
    await machine.restart()
    with pytest.raises(ApiError, match="still in use"):
        await machine.volumes.life.delete(at("v"))
    await machine.instances.life.change_state("default", "c1", InstanceStatePut(action="stop", force=True))
    await machine.volumes.life.delete(at("v"))
