"""What a tenant found on ZFS: removals beside readers, full volumes, killed renames, and moves that bring more than a disk may hold."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE

import pytest
from msgspec.structs import replace
from zfs_kit import answering

from incus_actors.actors.storage.messages import RefreshVolume, UndoRefresh
from incus_actors.actors.storage.refresh import refresh, undo_refresh
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.rootfs import RootfsOwners
from incus_actors.drivers.storage import sizes
from incus_actors.drivers.storage.base import TAR
from incus_actors.drivers.storage.path_storage import tar_of
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.storage.zfs import driver as zfs_driver
from incus_actors.drivers.storage.zfs import tools
from incus_actors.drivers.storage.zfs.pools import ZFS
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.tasks import spawn

from .datasets_kit import custom, run

pytestmark = [pytest.mark.real, pytest.mark.may_skip]


@pytest.fixture(scope="module", autouse=True)
def zfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with answering(tmp_path_factory.mktemp("zfs-fuse")):
        yield


async def test_what_takes_a_readers_snapshot_away_waits_for_him(driver, pool, monkeypatch):
    volume = custom(pool, "v")
    (await driver.create_volume(volume) / "f").touch()
    await driver.create_snapshot(volume, "s")
    for read, work in (
        ("", lambda: driver.restore_snapshot(volume, "s")),
        ("s", lambda: driver.delete_snapshot(volume, "s")),
        ("", lambda: driver.delete_volume(volume)),
    ):
        async with driver.readable(volume, read) as path:
            with monkeypatch.context() as impatient, pytest.raises(DriverError, match="is being copied or backed up"):  # noqa: PT012
                impatient.setattr(zfs_driver, "READERS_S", 0)
                await work()
            waiting = spawn(work(), name="beside a reader")
            await asyncio.sleep(0)
            assert (path / "f").exists()
        await waiting
    assert not driver.has_volume(volume)
    assert await driver.snapshots(volume) == []


async def test_and_for_who_sends_it(driver, pool, monkeypatch):
    volume = custom(pool, "v")
    await driver.create_volume(volume)
    monkeypatch.setattr(zfs_driver, "READERS_S", 0)
    async with contextlib.aclosing(driver.send(volume, "", ZFS)) as chunks:
        await anext(chunks)
        with pytest.raises(DriverError, match="is being copied or backed up"):
            await driver.delete_volume(volume)


async def test_a_move_is_ended_at_twice_of_what_the_volume_may_hold(driver, pool, tmp_path):
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "f").write_bytes(os.urandom(8 << 20))
    volume = replace(custom(pool, "v"), most_bytes=1 << 20)
    async with driver.receiver(volume, TAR, moves=True) as receiver:
        with pytest.raises(DriverError, match="quota exceeded"):
            await receiver.receive("", tar_of(tree))


async def test_a_full_volume_starts_and_moves(driver, pool):
    """ZFS lets a writer go beyond the quota, and then refuses everything, that quota, too."""
    volume, owners = replace(custom(pool, "v"), config={"size": "1MiB"}), RootfsOwners()
    path = await driver.create_volume(volume)
    (path / "rootfs").mkdir()
    await owners.ensure(path, (5000, 5000))
    with pytest.raises(OSError, match="quota exceeded"):
        (path / "f").write_bytes(os.urandom(16 << 20))
    await owners.ensure(path, (5000, 5000))
    with pytest.raises(MemberError, match=r"can't have a size of 1MiB: \d+ MiB are in it"):
        await driver.copy_volume(volume, replace(volume, name="copy"))
    async with driver.receiver(moved := replace(volume, name="moved"), ZFS, moves=True) as receiver:
        await receiver.receive("", driver.send(volume, "", ZFS))
        await receiver.keep()
    usage = await driver.volume_usage(moved)
    assert 1 << 20 < usage.used_bytes <= usage.total_bytes < usage.used_bytes + (1 << 20)


async def test_names_that_are_too_long_together(driver, pool):
    volume = custom(pool, "v")
    await driver.create_volume(volume)
    await driver.create_snapshot(volume, "s" * 120)
    for work in (driver.create_snapshot(volume, "s" * 250), driver.rename_volume(volume, custom(pool, "w" * 128))):
        with pytest.raises(BadRequestError, match="ZFS takes 255 characters"):
            await work
    await driver.delete_snapshot(volume, "s" * 250)  # how that is undone: the volume was busy for good


async def test_the_tree_of_a_disk_has_an_end_while_others_write_there(driver, pool, tmp_path, monkeypatch):
    monkeypatch.setattr(sizes, "BESIDE_BYTES_MAX", 1 << 20)
    machine = VolumeSpec(pool, "m", kind="virtual-machine", config={"size": "1MiB", "size.state": "1KiB"})
    much = os.urandom(16 << 20)
    (tmp_path / "tree").mkdir()
    (tmp_path / "tree/root.img").write_bytes(much)
    async with driver.receiver(machine, TAR) as receiver:
        with pytest.raises(DriverError, match="quota exceeded"):
            await receiver.receive("s", tar_of(tmp_path / "tree"))

    async def bring(_snapshot: str, path: Path) -> None:
        (path / "coming").write_bytes(much)

    path = await driver.create_volume(machine)
    with pytest.raises(OSError, match="quota exceeded"):
        await refresh(driver, RefreshVolume(machine, (), bring))
    await undo_refresh(driver, UndoRefresh(machine, ()))
    await bring("", path)  # it may be made larger


async def test_a_volume_that_another_mount_namespace_has_is_restored_and_renamed(driver, pool):
    """Whoever makes one takes all mounts along, and zfs-fuse called the dataset busy for as long as he lived."""
    volume, other = custom(pool, "v"), custom(pool, "w")
    path = await driver.create_volume(volume)
    (path / "f").write_text("one")
    await driver.create_snapshot(volume, "s")
    (path / "f").write_text("two")
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", "echo; read _"], stdin=PIPE, stdout=PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        await driver.restore_snapshot(volume, "s")
        await driver.rename_volume(volume, other)
    assert (driver.volume_path(other) / "f").read_text() == "one"


async def test_a_snapshot_that_is_read_keeps_its_name(driver, pool):
    """zfs-fuse unmounted the clone for that, and who was about to read it found an empty directory."""
    volume = custom(pool, "v")
    (await driver.create_volume(volume) / "f").touch()
    await driver.create_snapshot(volume, "s")
    async with driver.readable(volume, "s"):
        with pytest.raises(DriverError, match="is being copied or backed up"):
            await driver.rename_snapshot(volume, "s", "t")
    await driver.rename_snapshot(volume, "s", "t")


@pytest.mark.parametrize("died", ["without a directory", "renamed", "before its rename ended", "with both directories"])
async def test_a_rename_goes_on_wherever_its_daemon_has_died(driver, pool, died):
    """The row kept the old name, and the files had the new one for good."""
    old, new = custom(pool, "old"), custom(pool, "new")
    (await driver.create_volume(old) / "file").write_text("precious")
    run("zfs", "snapshot", f"{driver.dataset(old)}@sending-1")
    run("zfs", "unmount", driver.dataset(old))
    if died == "before its rename ended":
        await driver.reconcile(pool)
    if died == "without a directory":
        driver.volume_path(old).rmdir()
    else:
        await tools.when_free("zfs", "rename", driver.dataset(old), driver.dataset(new))
    if died == "with both directories":
        driver.volume_path(new).mkdir()
        await tools.mounting("zfs", "set", f"mountpoint={driver.volume_path(new)}", driver.dataset(new))
    if died != "before its rename ended":
        await driver.reconcile(pool)

    if driver.has_volume(old):  # as its plan does
        await driver.rename_volume(old, new)
    assert (await driver.activate_volume(new) / "file").read_text() == "precious"
    assert not driver.has_volume(old)
    assert await tools.snapshots_of(driver.dataset(new)) == []
