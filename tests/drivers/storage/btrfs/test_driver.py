"""Pools on real btrfs in loop files: everything is there or not, and nothing stays behind."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import subprocess

import pytest
from actor_kit import until
from drivers_kit import mounts_naming
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs import freeing, tools
from incus_actors.drivers.storage.btrfs.driver import BTRFS
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import MemberError
from incus_actors.tasks import spawn

from .btrfs_kit import custom, loops_of, run, subvolumes

pytestmark = pytest.mark.real


async def test_the_second_instance_of_an_image_is_a_clone(driver, pool, image):
    paths = await asyncio.gather(*(driver.create_volume(VolumeSpec(pool, name), image) for name in ("c1", "c2")))
    third = await driver.create_volume(VolumeSpec(pool, "c3", config={"size": "64MiB"}), image)
    for path in (*paths, third):
        shown = run("btrfs", "subvolume", "show", path)
        assert re.search(r"Parent UUID:\s+[0-9a-f]{8}-", shown), f"nothing was unpacked again: {shown}"
    for path in (*paths, third):
        assert (path / "rootfs/bin/busybox").is_file()
        assert (path / "apply-template").read_text() == "create\n"
        assert path.stat().st_mode & 0o777 == 0o700
    assert await driver.cached_images(pool) == [image.fingerprint]
    cached = driver.volume_path(VolumeSpec(pool, image.fingerprint, kind="image"))
    with pytest.raises(OSError, match="Read-only"):
        (cached / "x").touch()
    (paths[0] / "rootfs/new").touch()
    assert not (paths[1] / "rootfs/new").exists()
    await driver.delete_image(pool, image.fingerprint)
    await driver.delete_image(pool, image.fingerprint)
    for name in ("c1", "c2", "c3"):
        await driver.delete_volume(VolumeSpec(pool, name))
    assert subvolumes(driver, pool) == []
    await driver.create_volume(VolumeSpec(pool, "c1"), image)
    await driver.delete_volume(VolumeSpec(pool, "c1"))
    await driver.delete_pool(pool)  # a cached image is nobody's


async def test_an_image_is_written_down_while_it_is_unpacked(driver, pool):
    """Else the kernel begins with it half a minute later, or when the first instance waits for it."""
    tree = driver.pool_path(pool) / "images" / "x"
    await driver.make_tree(tree)
    async with driver.filling(tree):
        (tree / "file").write_bytes(b"x" * 100_000)
        assert "delalloc" in run("filefrag", "-v", tree / "file"), "it has no place on the disk yet"
        await until(lambda: "delalloc" not in run("filefrag", "-v", tree / "file"))


async def test_snapshots_are_restored_all_or_nothing(driver, pool):
    volume = custom(pool, "v", size="32MiB")
    path = await driver.create_volume(volume)
    (path / "file").write_text("one")
    await driver.create_snapshot(volume, "s1")
    with pytest.raises(DriverError, match='Snapshot "s1" already exists'):
        await driver.create_snapshot(volume, "s1")
    (path / "file").write_text("two")
    await driver.rename_snapshot(volume, "s1", "first")
    assert await driver.snapshots(volume) == ["first"]
    assert (driver.snapshot_path(volume, "first") / "file").read_text() == "one"
    with pytest.raises(DriverError, match=r'Snapshot "nope" .* is missing'):
        await driver.restore_snapshot(volume, "nope")
    assert (path / "file").read_text() == "two"
    await driver.restore_snapshot(custom(pool, "v", size="31MiB"), "first")
    assert (path / "file").read_text() == "one"
    assert (await driver.volume_usage(volume)).total_bytes == 31 << 20
    with pytest.raises(OSError, match="quota"):  # the restored one has its limit too
        (path / "big").write_bytes(os.urandom(64 << 20))
    other = custom(pool, "w")
    await driver.rename_volume(volume, other)
    assert await driver.snapshots(other) == ["first"]
    copy = custom(pool, "x")
    await driver.copy_volume(other, copy, ["first"])
    assert (driver.volume_path(copy) / "file").read_text() == "one"
    assert await driver.snapshots(copy) == ["first"]
    with pytest.raises(DriverError, match="already exists"):
        await driver.copy_volume(other, copy)
    await driver.copy_volume(other, custom(pool, "y"), snapshot="first")
    assert [entry.name for entry in driver.volume_path(custom(pool, "y")).iterdir()] == ["file"], "without what is big"
    assert await driver.snapshots(custom(pool, "y")) == []
    await driver.delete_volume(custom(pool, "y"))
    await driver.delete_snapshot(other, "first")
    await driver.delete_snapshot(other, "first")
    await driver.delete_volume(other)
    await driver.delete_volume(copy)
    assert subvolumes(driver, pool) == []
    assert not list((driver.pool_path(pool) / "custom-snapshots").iterdir())


async def test_sizes_hold_again_when_the_kernel_has_given_up_counting(driver, pool):
    path, root = await driver.create_volume(custom(pool, "v", size="24MiB")), driver.pool_path(pool)

    def btrfs(*words: object) -> str:
        done = subprocess.run(["btrfs", *map(str, words), root], check=False, capture_output=True, text=True)
        return done.stdout + done.stderr

    btrfs("quota", "rescan", "-W")
    (path / "shared").write_bytes(os.urandom(1 << 20))
    await driver.create_snapshot(custom(pool, "v"), "s")
    kernel.settle(root)
    btrfs("qgroup", "create", "1/1")
    btrfs("qgroup", "assign", "--no-rescan", f"0/{kernel.about(path).id}", "1/1")  # of what is shared: too much for it
    kernel.settle(root)
    assert "inconsistent" in btrfs("qgroup", "show")
    await driver.recount()
    btrfs("quota", "rescan", "-W")
    assert "inconsistent" not in btrfs("qgroup", "show", "--sync")
    with pytest.raises(OSError, match="quota"):
        (path / "big").write_bytes(os.urandom(48 << 20))


async def test_sizes_are_kept_and_usage_is_told(driver, pool):
    volume = custom(pool, "v", size="24MiB")
    path = await driver.create_volume(volume)
    assert (await driver.volume_usage(volume)).total_bytes == 24 << 20
    with pytest.raises(OSError, match="quota"):
        (path / "big").write_bytes(bytes(1) + os.urandom(48 << 20))
    await driver.resize_volume(volume, 100 << 20)
    (path / "big").write_bytes(os.urandom(30 << 20))
    with pytest.raises(MemberError, match=r'Volume "v" can\'t have a size of 24MiB: 3\d MiB are in it'):
        await driver.resize_volume(volume, 24 << 20)  # a project's limits would count less than there is
    usage = await driver.volume_usage(volume)
    assert usage.used_bytes > 30 << 20
    assert usage.total_bytes == 100 << 20
    assert await driver.counted(volume) == usage
    await driver.create_snapshot(volume, "s1")
    kernel.settle(path)
    assert await driver.counted(volume) == usage, "a snapshot makes no room in it"
    await driver.limit(pool, path, 0)
    assert (await driver.counted(volume)).used_bytes < 1 << 20, "as with Incus: what is its own"
    await driver.limit(pool, path, 100 << 20)
    await driver.delete_snapshot(volume, "s1")
    await no_more_than_its_size(driver, pool, volume)
    for size in (1 << 20, 100 << 20):
        await driver.limit(pool, path, size)  # also over its limit it takes another one
    await driver.resize_volume(volume, 0)
    assert (await driver.volume_usage(volume)).total_bytes == 0
    await driver.delete_volume(volume)


async def test_a_machine_that_has_come_in_has_room_for_its_memory_and_can_grow(driver, pool):
    config = {"size": "1MiB", "size.state": "80MiB"}
    source, copy = (VolumeSpec(pool, name, kind="virtual-machine", config=config) for name in ("v1", "v2"))
    with (await driver.create_volume(source) / "qemu.state").open("wb") as memory:
        memory.write(b"x" * (80 << 20))
    async with driver.receiver(copy, "tar") as receiver:
        await receiver.receive("", driver.send(source, "", "tar"))
        await receiver.keep()
    assert (await driver.volume_usage(copy)).total_bytes == 0, "a quota would stay when its disk is made larger"
    for volume in (source, copy):
        await driver.delete_volume(volume)


async def no_more_than_its_size(driver, pool, volume):
    """A copy of a volume with 30 MiB, however it comes, never takes much more than the 4 MiB that it is counted with."""
    small, found = custom(pool, "small", size="4MiB"), []

    async def watched(chunks):
        async for chunk in chunks:
            found.append(len(chunk))
            yield chunk

    with pytest.raises(MemberError, match=r"3\d MiB are in it"):
        await driver.copy_volume(volume, small)
    for form in ("tar", "btrfs"):
        found.clear()
        with pytest.raises(DriverError, match="Disk quota exceeded"):
            async with (
                driver.receiver(small, form) as receiver,
                contextlib.aclosing(driver.send(volume, "", form)) as sending,
            ):
                await receiver.receive("", watched(sending))
        assert form == "tar" or sum(found) < 12 << 20  # tar goes on with the files that have room
    async with driver.receiver(replace(small, most_bytes=8 << 20), "btrfs", moves=True) as receiver:
        with pytest.raises(DriverError, match="Disk quota exceeded"):
            async with contextlib.aclosing(driver.send(volume, "", "btrfs")) as sending:
                await receiver.receive("", sending)
    async with driver.receiver(replace(small, most_bytes=24 << 20), "btrfs", moves=True) as receiver:
        await receiver.receive("", driver.send(volume, "", "btrfs"))
        with pytest.raises(MemberError, match=r"3\d MiB are in it"):  # a tenant's doesn't grow on its way
            await receiver.keep()
    assert subvolumes(driver, pool) == ["custom/default_v"]
    async with driver.receiver(
        small, "btrfs", moves=True
    ) as receiver:  # it has to get away, even if it was too large before
        await receiver.receive("", driver.send(volume, "", "btrfs"))
        await receiver.keep()
    assert (await driver.volume_usage(small)).total_bytes == 4 << 20
    await driver.delete_volume(small)


async def test_a_volume_that_has_moved_here_is_on_the_disk_under_its_name(driver, pool):
    """The old place removes it next; after a loss of power it would be unfinished work here, and removed as well."""
    volume, moved = custom(pool, "v"), custom(pool, "moved")
    await driver.create_volume(volume)
    async with driver.receiver(moved, BTRFS, moves=True) as receiver:
        await receiver.receive("", driver.send(volume, "", BTRFS))
        await receiver.keep()
        assert "default_moved" in run("btrfs", "inspect-internal", "dump-tree", "-t", "5", pool.config["source"])


async def test_the_file_of_a_pool_is_not_cached_twice(pool):
    assert run("losetup", "--noheadings", "--output=DIO", "--associated", pool.config["source"]).split() == ["1"]


async def test_disks_are_sparse_files(driver, pool):
    disk = VolumeSpec(pool, "d", kind="custom", content="block", config={"size": "1GiB"})
    await driver.create_volume(disk)
    assert driver.disk_path(disk).stat().st_size == 1 << 30
    with pytest.raises(MemberError, match=r"^Block volumes cannot be shrunk: Cannot be shrunk$"):
        await driver.resize_volume(disk, 1 << 20)
    await driver.resize_volume(disk, 2 << 30)
    assert driver.disk_path(disk).stat().st_size == 2 << 30
    default = VolumeSpec(pool, "e", kind="custom", content="block")
    await driver.create_volume(default)
    assert driver.disk_path(default).stat().st_size == 10 << 30
    for volume in (disk, default):
        await driver.delete_volume(volume)


async def test_a_full_pool_says_so_and_loses_nothing(driver):
    made = await driver.create_pool(PoolSpec("tiny", "btrfs", {"size": "112MiB"}))
    pool = PoolSpec("tiny", "btrfs", made)
    volume = custom(pool, "v")
    path = await driver.create_volume(volume)
    (path / "file").write_text("kept")
    with contextlib.suppress(OSError):
        (path / "ballast").write_bytes(bytes(100 << 20))
    source = DirStorage(driver._directory)
    plain = PoolSpec("plain", config=await source.create_pool(PoolSpec("plain")))
    big = VolumeSpec(plain, "big", kind="custom")
    (await source.create_volume(big) / "data").write_bytes(b"x" * (90 << 20))
    target = custom(pool, "copy")

    async def copy() -> None:
        async with driver.receiver(target, "tar") as receiver:
            await receiver.receive("", source.send(big, "", "tar"))
            await receiver.keep()

    with pytest.raises(DriverError, match="No space left on device"):
        await copy()
    assert (path / "file").read_text() == "kept"
    assert subvolumes(driver, pool) == ["custom/default_v"]
    (path / "ballast").unlink()
    await driver.delete_volume(volume)
    await driver.delete_pool(pool)


async def test_subvolumes_inside_an_instance_go_with_it(driver, pool):
    path = await driver.create_volume(VolumeSpec(pool, "c1"))
    run("btrfs", "subvolume", "create", path / "rootfs/a")
    run("btrfs", "subvolume", "create", path / "rootfs/a/b")
    (path / "rootfs/link").symlink_to(driver.pool_path(pool) / "custom")
    await driver.delete_volume(VolumeSpec(pool, "c1"))
    assert subvolumes(driver, pool) == []
    assert (driver.pool_path(pool) / "custom").is_dir()


async def test_a_link_in_place_of_a_directory_costs_no_other_volume(driver, pool):
    """Who has an instance's files open may put one there at any time."""
    victim = await driver.create_volume(VolumeSpec(pool, "victim"))
    path = await driver.create_volume(VolumeSpec(pool, "c1"))
    (path / "rootfs/a").symlink_to(victim.parent)
    assert await tools.delete_inner(path) == 0
    assert victim.is_dir()


@pytest.mark.parametrize("is_subvolume", [True, False])
async def test_a_tree_goes_however_long_its_paths_are(driver, pool, is_subvolume):
    """What a failed copy had brought stayed for ever. Tenants can make subvolumes, too, and make them read-only."""
    top = driver.pool_path(pool) / "containers/.incoming-x"
    if is_subvolume:
        await driver.make_tree(top)
    top.mkdir(exist_ok=True)
    for name in ("t", "t/ro", "t/ro/inner"):
        run("btrfs", "subvolume", "create", top / name)
    run("btrfs", "property", "set", top / "t/ro", "ro", "true")
    for _ in range(25):
        (top / "u").mkdir()
        (top / "t").rename(top / "u" / ("0" * 200))
        (top / "u").rename(top / "t")
    await driver.drop_tree(top)
    assert not top.exists()
    assert subvolumes(driver, pool) == []


async def test_a_snapshot_that_is_being_sent_keeps_its_name_until_it_can_go(driver, pool, monkeypatch):
    """When the target of a move died, what was sent to it stayed at the source under a name that nobody looked for."""
    monkeypatch.setattr("incus_actors.drivers.storage.btrfs.driver.READERS_S", 1.0)
    volume = custom(pool, "v")
    (await driver.create_volume(volume) / "data").write_bytes(os.urandom(4 << 20))
    await driver.create_snapshot(volume, "s")
    async with contextlib.aclosing(driver.send(volume, "s", BTRFS)) as chunks:
        await anext(chunks)
        with pytest.raises(DriverError):
            await driver.delete_snapshot(volume, "s")
        assert await driver.snapshots(volume) == ["s"]
    await driver.delete_snapshot(volume, "s")
    assert not driver.snapshot_path(volume, "s").parent.exists()


async def test_leftovers_of_a_crash_are_removed(driver, pool):
    root = driver.pool_path(pool)
    volume = custom(pool, "v")
    await driver.create_volume(volume)
    await driver.create_snapshot(volume, "s")
    for place in ("custom/.incoming-1", "containers/.deleting-2", "custom/.sending-3"):
        run("btrfs", "subvolume", "create", root / place)
    run(
        "btrfs",
        "subvolume",
        "snapshot",
        "-r",
        root / "custom/default_v",
        root / "custom-snapshots/default_v/.incoming-4",
    )
    (root / "custom/.incoming-5").mkdir()
    run("btrfs", "subvolume", "create", root / "custom/.incoming-5/0")
    assert len(await driver.reconcile(pool)) == 5
    assert subvolumes(driver, pool) == ["custom-snapshots/default_v/s", "custom/default_v"]


async def test_two_hundred_cycles_leak_nothing(driver, pool, tmp_path):
    """Eight at a time, so that it takes seconds."""
    await driver.limit(pool, driver.pool_path(pool), 0)
    before = mounts_naming(str(tmp_path)), loops_of(tmp_path), sorted(tmp_path.rglob("*"))
    descriptors = len(os.listdir("/proc/self/fd"))

    async def worker(number: int) -> None:
        for cycle in range(25):
            volume = custom(pool, f"v{number}", size="16MiB")
            (await driver.create_volume(volume) / "f").write_text("x")
            await driver.create_snapshot(volume, f"s{cycle}")
            await driver.delete_volume(volume)

    await asyncio.gather(*(worker(n) for n in range(8)))
    assert subvolumes(driver, pool) == []
    assert (mounts_naming(str(tmp_path)), loops_of(tmp_path), sorted(tmp_path.rglob("*"))) == before
    assert len(os.listdir("/proc/self/fd")) <= descriptors
    run("btrfs", "filesystem", "sync", driver.pool_path(pool))  # also wakes the kernel's cleaner
    async with asyncio.timeout(60):
        while run("btrfs", "subvolume", "list", "-d", driver.pool_path(pool)):
            await asyncio.sleep(0.05)
    await driver.reconcile(pool)
    groups = run("btrfs", "qgroup", "show", driver.pool_path(pool))
    assert [line.split()[0] for line in groups.splitlines() if line.startswith("0/")] == ["0/5"]


async def test_the_space_of_a_deleted_volume_is_not_called_free_while_a_file_of_it_is_open(driver, pool, monkeypatch):
    volume = custom(pool, "held", size="16MiB")
    path = await driver.create_volume(volume)
    number = await driver.number_of(volume)
    with (path / "file").open("wb", 0) as file, monkeypatch.context() as patch:
        patch.setattr(freeing, "FREED_S", 0.3)
        file.write(os.urandom(3 << 20))
        (path / "file").unlink()
        await driver.delete_volume(volume)
        assert await driver.seal(volume, number) >> 20 == 3
        assert (await driver.number_of(volume), await driver.freed(pool, [number])) == (0, [])
        with pytest.raises(OSError, match="quota"):
            file.write(bytes(1 << 20))
    monkeypatch.setattr(freeing, "FREED_S", 30)
    assert (await driver.seal(volume, number), await driver.freed(pool, [number])) == (0, [number])


async def test_what_a_volume_was_before_its_restore_grows_no_more(driver, pool, monkeypatch):
    monkeypatch.setattr(freeing, "FREED_S", 0.1)
    volume = custom(pool, "held", size="16MiB")
    path = await driver.create_volume(volume)
    await driver.create_snapshot(volume, "s")
    number = await driver.number_of(volume)
    with (path / "file").open("wb", 0) as file:
        await driver.restore_snapshot(volume, "s")
        assert await driver.number_of(volume) != number
        assert await driver.seal(volume, number)
        with pytest.raises(OSError, match="quota"):
            file.write(bytes(1 << 20))
    (path / "file").write_bytes(bytes(8 << 20))


@pytest.mark.parametrize("step", ["clone_tree", "drop_tree"])
async def test_a_reader_that_is_cancelled_leaves_no_snapshot(driver, pool, monkeypatch, step):
    volume, real = custom(pool, "v"), getattr(driver, step)
    await driver.create_volume(volume)

    async def cancelled(*given, **named):
        if step == "clone_tree":
            await real(*given, **named)
        reader.cancel()
        await asyncio.sleep(0)
        if step == "drop_tree":
            await real(*given)

    async def read():
        async with driver.readable(volume, ""):
            pass

    monkeypatch.setattr(driver, step, cancelled)
    reader = spawn(read(), name="reader")
    await asyncio.wait([reader])
    monkeypatch.undo()
    assert reader.cancelled()
    assert subvolumes(driver, pool) == ["custom/default_v"]


async def test_the_space_of_a_dropped_image_does_not_wait_for_the_next_commit(driver, pool, image):
    volume = VolumeSpec(pool, "c1")
    await driver.create_volume(volume, image)
    await driver.delete_volume(volume)
    await driver.delete_image(pool, image.fingerprint)
    async with asyncio.timeout(10):  # the kernel would look after 30 s
        while run("btrfs", "subvolume", "list", "-d", driver.pool_path(pool)):
            await asyncio.sleep(0.05)
