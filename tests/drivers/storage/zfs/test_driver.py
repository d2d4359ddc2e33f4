"""Pools on Debian's zfs-fuse: the same promises as every driver, on real datasets."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from drivers_kit import mounts_naming
from zfs_kit import answering

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import loop
from incus_actors.drivers.storage.base import ROUND
from incus_actors.drivers.storage.generations import Subject, part_of
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.zfs import pools, tools
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.tasks import spawn

from .datasets_kit import capture, custom, datasets, run, send, spec

pytestmark = [pytest.mark.real, pytest.mark.may_skip]


@pytest.fixture(scope="module", autouse=True)
def zfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with answering(tmp_path_factory.mktemp("zfs-fuse")):
        yield


async def test_a_pool_in_a_file_comes_grows_and_goes(driver, pool, tmp_path):
    file = tmp_path / "disks/p.img"
    assert pool.config == {"zfs.pool_name": driver.test_name, "source": str(file), "size": "200MiB"}
    usage = await driver.pool_usage(pool)
    assert 0 < usage.used_bytes < usage.total_bytes < 200 << 20
    with pytest.raises(MemberError, match=r"^Pool cannot be shrunk$"):
        await driver.update_pool(PoolSpec("p", "zfs", {**pool.config, "size": "100MiB"}), pool.config)
    again = await driver.create_pool(spec(driver, size="200MiB"))  # killed before it was recorded
    assert again == pool.config
    run("zpool", "export", driver.test_name)  # the machine was restarted
    await driver.activate_pool(pool)
    await driver.activate_pool(pool)
    volume = custom(pool, "v")
    await driver.create_volume(volume)
    with pytest.raises(DriverError, match="is not empty: custom/default_v"):
        await driver.delete_pool(pool)
    with pytest.raises(DriverError, match="it exists already"):
        await driver.create_pool(spec(driver, source="/dev/nonexistent"))
    await driver.delete_volume(volume)
    await driver.delete_pool(pool)
    await driver.delete_pool(pool)
    assert not file.exists()
    assert not driver.pool_path(pool).exists()
    assert driver.test_name not in run("zpool", "list", "-H")


async def test_an_existing_pool_or_dataset(driver, tmp_path):
    disk, name = tmp_path / "disk", f"{driver.test_name}x"
    loop.make(disk, 128 << 20)
    run("zpool", "create", "-m", "none", name, disk)
    for source in (name, f"{name}/inner/deep"):
        given = PoolSpec("s", "zfs", {"source": source})
        made = PoolSpec("s", "zfs", await driver.create_pool(given))
        assert made.config == {"source": source, "zfs.pool_name": source}
        assert await driver.create_pool(given) == made.config
        await driver.create_volume(custom(made, "v"))
        await driver.delete_volume(custom(made, "v"))
        await driver.delete_pool(made)
    assert run("zfs", "list", "-H", "-o", "name", "-r", name).split() == [name, f"{name}/inner", f"{name}/inner/deep"]
    for config, reason in (
        ({"source": name}, "isn't empty"),
        ({"source": "nope"}, 'ZFS pool "nope" does not exist'),
        ({"source": f"{name}/inner", "size": "1GiB"}, '"size" cannot be used'),
        ({"source": f"{name}/inner", "zfs.pool_name": "other"}, "differ"),
        ({"source": "-o bad"}, "Invalid ZFS pool name"),
    ):
        with pytest.raises(DriverError, match=reason):
            await driver.create_pool(PoolSpec("s", "zfs", config))
    with pytest.raises(DriverError, match=r"use '-f' to override|part of"):
        await driver.create_pool(spec(driver, source=str(disk)))
    with pytest.raises((BadRequestError, DriverError), match="Invalid ZFS pool name"):
        await driver.create_pool(PoolSpec("s", "zfs", {"zfs.pool_name": "0bad name"}))
    assert driver.test_name not in run("zpool", "list", "-H", "-o", "name").split()


async def test_the_second_instance_of_an_image_is_a_clone(driver, pool, image):
    paths = await asyncio.gather(*(driver.create_volume(VolumeSpec(pool, name), image) for name in ("c1", "c2")))
    for path in paths:
        assert (path / "rootfs/bin/busybox").is_file()
        assert path.stat().st_mode & 0o777 == 0o700
    (paths[0] / "rootfs/new").touch()
    assert not (paths[1] / "rootfs/new").exists()
    assert await driver.cached_images(pool) == [image.fingerprint]
    assert (await driver.volume_usage(VolumeSpec(pool, image.fingerprint, kind="image"))).used_bytes > 100_000
    command = ["unshare", "--mount", "sh", "-c", "echo; read end"]  # as a container that starts just now
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        await driver.delete_image(pool, image.fingerprint)  # clones keep it, aside
    await driver.delete_image(pool, image.fingerprint)
    assert await driver.cached_images(pool) == []
    assert await driver.origin_bytes(VolumeSpec(pool, "c1")) > 100_000
    await driver.create_volume(VolumeSpec(pool, "c3"), image)
    for name in ("c1", "c2", "c3"):
        await driver.delete_volume(VolumeSpec(pool, name))
    assert datasets(pool) == [f"images/{image.fingerprint}"]
    await driver.create_volume(VolumeSpec(pool, "c4"), image)
    await driver.delete_image(pool, image.fingerprint)
    await driver.delete_volume(VolumeSpec(pool, "c4"))
    assert datasets(pool) == []
    await driver.delete_pool(pool)


async def test_volumes_and_snapshots(driver, pool):
    volume = custom(pool, "v", size="50MiB")
    path = await driver.create_volume(volume)
    (path / "file").write_text("one")
    await driver.create_snapshot(volume, "s1")
    with pytest.raises(DriverError, match='Snapshot "s1" already exists'):
        await driver.create_snapshot(volume, "s1")
    (path / "file").write_text("two")
    await driver.rename_snapshot(volume, "s1", "first")
    assert await driver.snapshots(volume) == ["first"]
    async with driver.readable(volume, "first") as frozen:
        assert (frozen / "file").read_text() == "one"
    await driver.restore_snapshot(custom(pool, "v", size="40MiB"), "first")
    assert (path / "file").read_text() == "one"
    assert (await driver.volume_usage(volume)).total_bytes == 40 << 20
    await driver.create_snapshot(volume, "later")
    with pytest.raises(DriverError, match=r"cannot be restored due to subsequent snapshot\(s\)"):
        await driver.restore_snapshot(volume, "first")
    with pytest.raises(DriverError, match="is missing"):
        await driver.restore_snapshot(volume, "nope")
    await driver.delete_snapshot(volume, "later")
    await driver.delete_snapshot(volume, "later")
    await driver.resize_volume(volume, 0)
    assert (await driver.volume_usage(volume)).total_bytes == 0
    other = custom(pool, "w")
    await driver.rename_volume(volume, other)
    assert (driver.volume_path(other) / "file").read_text() == "one"
    assert not path.exists()
    run("zfs", "unmount", f"{driver.test_name}/custom/default_w")
    assert (await driver.activate_volume(other) / "file").read_text() == "one"
    copy = custom(pool, "x")
    await driver.copy_volume(other, copy, ["first"])
    assert (driver.volume_path(copy) / "file").read_text() == "one"
    assert await driver.snapshots(copy) == ["first"]
    (driver.volume_path(other) / "file").write_text("three")
    await driver.copy_volume(other, custom(pool, "y"), snapshot="first")
    assert (driver.volume_path(custom(pool, "y")) / "file").read_text() == "one"
    assert await driver.snapshots(custom(pool, "y")) == [], "it is nobody's snapshot there"
    await driver.delete_volume(custom(pool, "y"))
    await driver.delete_volume(other)
    await driver.delete_volume(copy)
    await driver.delete_volume(copy)
    assert datasets(pool) == []
    assert list((driver.pool_path(pool) / "custom").iterdir()) == []


async def test_disks_are_sparse_files(driver, pool):
    disk = VolumeSpec(pool, "d", kind="custom", content="block", config={"size": "1GiB"})
    await driver.create_volume(disk)
    assert driver.disk_path(disk).stat().st_size == 1 << 30
    with pytest.raises(MemberError, match=r"^Block volumes cannot be shrunk: Cannot be shrunk$"):
        await driver.resize_volume(disk, 1 << 20)
    await driver.resize_volume(disk, 2 << 30)
    assert driver.disk_path(disk).stat().st_size == 2 << 30


@pytest.mark.parametrize("form", ["zfs", "tar"])
async def test_streams_carry_a_volume_with_its_snapshots(driver, pool, form):
    source, target = custom(pool, "v"), custom(pool, "w")
    path = await driver.create_volume(source)
    (path / "kept").write_text("x" * 1000)
    os.chown(path / "kept", 1000, 1001)
    await driver.create_snapshot(source, "s1")
    (path / "later").symlink_to("kept")
    await driver.create_snapshot(source, "s2")
    (path / "last").touch()
    async with driver.receiver(target, form) as receiver:
        parent = ""
        for snapshot in ("s1", "s2", ""):
            await receiver.receive(snapshot, driver.send(source, snapshot, form, parent=parent))
            parent = snapshot
        assert not driver.has_volume(target)
        await receiver.keep()
    assert await driver.snapshots(target) == ["s1", "s2"]
    copied = driver.volume_path(target)
    assert sorted(e.name for e in copied.iterdir()) == ["kept", "last", "later"]
    assert ((copied / "kept").stat().st_uid, (copied / "kept").stat().st_gid) == (1000, 1001)
    async with driver.readable(target, "s1") as frozen:
        assert [e.name for e in frozen.iterdir()] == ["kept"]

    async def cut(chunks):
        yield (await anext(chunks))[:-100]
        raise MemberError("The connection ended")

    with pytest.raises(MemberError, match="connection ended"):
        async with (
            driver.receiver(custom(pool, "x"), form) as receiver,
            contextlib.aclosing(driver.send(source, "", form)) as sending,
        ):
            await receiver.receive("", cut(sending))
    (path / "large").write_bytes(os.urandom(3 << 20))

    async def copied_to_less() -> None:
        async with (
            driver.receiver(custom(pool, "x", size="1MiB"), form) as receiver,
            contextlib.aclosing(driver.send(source, "", form)) as sending,
        ):
            await receiver.receive("", sending)
            await receiver.keep()

    with pytest.raises(MemberError, match=r"Disk quota exceeded|4 MiB are in it"):
        await copied_to_less()
    assert datasets(pool) == ["custom/default_v", "custom/default_w"]
    names = run("zfs", "list", "-H", "-t", "snapshot", "-o", "name")
    assert "sending" not in names


async def test_attached_volumes_follow_with_their_snapshots(driver, pool, second):
    other, there = second
    one, two, three, four, own, its = (
        f"7-ab@{name}" for name in ("0.1-x", "0.2-x", "0.3-x", "0.4-x", "s5-z", "v9-c.1-z")
    )
    mine, data, pauses = VolumeSpec(pool, "v"), custom(pool, "data"), []

    async def still(work) -> None:
        pauses.append(await work())

    look = partial(capture, driver, mine, attached={"9-c": data}, still=still)
    forth = partial(send, driver, pool, other, there)
    root, files = await driver.create_volume(mine), await driver.create_volume(data)
    (files / "large").write_bytes(os.urandom(2 << 20))
    assert await look("", one) == ({one}, set())
    assert await forth((one, "")) == [""]
    assert (await look(one, two), len(pauses)) == ((set(), set()), 1), "who is idle doesn't stand still"

    # A stream breaks behind the attached volume: the older generation stays whole, and the next one follows it.
    (files / "file").write_text("2")
    await driver.create_snapshot(data, "s")
    (root / "large").write_bytes(os.urandom(2 << 20))
    assert await look(one, two, always=True, snapshots={"9-c/s": its}) == ({two}, set())
    with pytest.raises(DriverError, match="broke"):
        await forth((two, one), (its, two), most=1 << 20)
    assert await other.generations.made_s(there, part_of(two, "9-c")) is not None
    assert await other.generations.there(there) == [one, its]
    assert await other.reconcile(there) == [f"unfinished copy {part_of(two, '9-c')} removed"]
    (files / "file").write_text("3")
    assert await look(two, three) == ({three}, set()), "only what is attached has changed"
    assert await forth((three, one), (its, three)) == ["", ""]

    # Behind a snapshot of the instance, too, only the difference of what is attached travels.
    await driver.create_snapshot(mine, "s")
    assert await look(three, four, always=True, snapshots={"s": own}) == ({four}, set())
    assert await forth((own, three), (four, own, three), most=1 << 20) == ["", ""]
    await other.generations.drop(there, [one, three])
    taken = custom(there, "data")
    await other.generations.promote(there, part_of(four, "9-c"), taken, {"s": its})
    assert ((other.volume_path(taken) / "file").read_text(), await other.snapshots(taken)) == ("3", ["s"])
    assert not await other.generations.differs(there, part_of(four, "9-c"), taken)
    await other.restore_snapshot(taken, "s")
    assert (other.volume_path(taken) / "file").read_text() == "2"

    # What is kept of a dead server's volume is never taken for a copy.
    await driver.rename_volume(data, custom(pool, "data.lost"))
    assert await driver.generations.made_s(pool, part_of(four, "9-c")) is None


async def test_copies_follow_and_become_volumes_and_the_way_back_is_a_difference_too(driver, pool, second):
    other, there = second
    assert await other.generations.there(there) == []
    key, mine, taken = "7-ab", VolumeSpec(pool, "v"), VolumeSpec(there, "v")
    one, two, three, four, five, kept = (
        f"{key}@{name}" for name in ("0.1-x", "0.2-x", "0.3-x", "1.1-y", "1.2-y", "s5-z")
    )

    file = await driver.create_volume(mine) / "file"
    file.write_bytes(os.urandom(1 << 20))
    assert await capture(driver, mine, "", one) == ({one}, set())
    assert await capture(driver, mine, one, two) == (set(), set()), "nothing was written"
    file.write_text("2")
    assert await capture(driver, mine, one, two) == ({two}, set())
    await driver.create_snapshot(mine, "s")
    file.write_text("3")
    found = await driver.generations.capture(pool, [Subject(mine, two, three)])
    assert found.failed == {three: "a snapshot has just been made"}, "that must be sent first"
    assert await capture(driver, mine, two, three, always=True, snapshots={"s": kept}) == ({three}, set())
    assert await driver.generations.there(pool) == [one, two, three, kept]
    assert await send(driver, pool, other, there, (two, one)) == ["there is nothing here that it could follow"]
    assert await send(driver, pool, other, there, (one, ""), (two, one)) == ["", ""]
    assert await send(driver, pool, other, there, (kept, two), (three, kept)) == ["", ""]
    assert "does not" in (await send(driver, pool, other, there, (two, one)))[0], "it is behind that already"
    assert await other.generations.there(there) == [one, two, three, kept]

    # The copy becomes the volume, once, and what it was made of is no change.
    await other.generations.promote(there, three, taken, {"s": kept, "never came": f"{key}@s6-z"})
    copied = other.volume_path(taken) / "file"
    assert (copied.read_text(), await other.snapshots(taken)) == ("3", ["s"])
    assert not await other.generations.differs(there, three, taken)
    with pytest.raises(DriverError, match="already exists"):
        await other.generations.promote(there, three, taken, {})
    copied.write_text("4")
    assert await other.generations.differs(there, three, taken)
    assert await capture(other, taken, three, four) == ({four}, set())

    # The old member has written nothing more: what it had becomes a copy, which gets the difference.
    assert not await driver.generations.differs(pool, three, mine)
    await driver.delete_volume(mine)
    assert not driver.has_volume(mine)
    assert await send(other, there, driver, pool, (four, three)) == [""]

    # Whoever goes back to a snapshot has lost what came after it, and that is said.
    await other.restore_snapshot(taken, "s")
    assert copied.read_text() == "2"
    assert await capture(other, taken, four, five) == ({five}, {five})
    assert await other.generations.there(there) == [one, two, five, kept]
    await driver.generations.drop(pool, [three, four])
    assert await send(other, there, driver, pool, (five, kept)) == [""]
    await driver.generations.promote(pool, five, mine, {"s": kept})
    assert file.read_text() == "2"
    await driver.generations.drop(pool, await driver.generations.there(pool))
    assert await driver.snapshots(mine) == ["s"], "a user's snapshot stays"
    await driver.delete_volume(mine)
    assert datasets(pool) == []
    await other.delete_volume(taken)
    await other.delete_pool(there)


async def test_leftovers_of_a_crash_are_removed(driver, pool):
    root = driver.test_name
    run("zfs", "create", "-o", f"mountpoint={driver.pool_path(pool)}/work/x", f"{root}/work/x")
    run("zfs", "snapshot", f"{root}/work/x@snapshot-s")
    assert len(await driver.reconcile(pool)) == 1
    assert datasets(pool) == []


@pytest.mark.parametrize("followed", [False, True])
async def test_a_volume_is_deleted_though_another_mount_namespace_has_it(driver, pool, followed):
    volume = VolumeSpec(pool, "c1")
    await driver.create_volume(volume)
    if followed:  # what is left of it becomes a copy
        await driver.generations.capture(pool, [Subject(volume, "", "1@1")])
    command = ["unshare", "--mount", "sh", "-c", "echo; read end"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        await driver.delete_volume(volume)
    assert [name.partition("/")[0] for name in datasets(pool)] == ["replicas"] * followed


async def test_twenty_cycles_leak_nothing(driver, pool, tmp_path):
    before = mounts_naming(str(tmp_path)), sorted(tmp_path.rglob("*"))
    for cycle in range(20):
        volume = custom(pool, f"v{cycle}", size="16MiB")
        (await driver.create_volume(volume) / "f").write_text("x")
        await driver.create_snapshot(volume, "s")
        await driver.delete_volume(volume)
    assert datasets(pool) == []
    assert (mounts_naming(str(tmp_path)), sorted(tmp_path.rglob("*"))) == before


async def test_few_commands_run_while_an_instance_that_moves_stands_still(driver, pool, monkeypatch):
    source, target = custom(pool, "v"), custom(pool, "w")
    path = await driver.create_volume(source)
    await driver.create_snapshot(source, f"{ROUND}0")
    program, ran = commands.program, []
    async with driver.receiver(target, "zfs", moves=True) as receiver:
        await receiver.receive(f"{ROUND}0", driver.send(source, f"{ROUND}0", "zfs"))
        assert not driver.has_volume(target)
        (path / "last").write_text("words")
        with monkeypatch.context() as patch:
            patch.setattr(commands, "program", lambda argv, within: ran.append(argv[1]) or program(argv, within))
            await driver.create_snapshot(source, f"{ROUND}last")
            await receiver.receive("", driver.send(source, f"{ROUND}last", "zfs", parent=f"{ROUND}0"))
            await receiver.keep()
            moved = await driver.activate_volume(target)
    assert ran == ["snapshot", "receive", "send", "rename", "mount"]
    assert (moved / "last").read_text() == "words"
    assert run("zfs", "get", "-H", "-o", "value", "canmount", driver.dataset(target)) == "noauto\n"


async def test_datasets_are_mounted_one_at_a_time(driver, pool, monkeypatch):
    """zfs-fuse mixed two of them up, and whoever touched its files waited for ever: a backup and a copy stopped a member."""
    volume = custom(pool, "v")
    await driver.create_volume(volume)
    under_way, seen = [], []

    async def watched(*argv: str, **options: Any) -> str:
        if argv[1] not in ("clone", "mount"):
            return await commands.run(*argv, **options)
        under_way.append(argv)
        seen.append(len(under_way))
        try:
            return await commands.run(*argv, **options)
        finally:
            under_way.remove(argv)

    async def look() -> None:
        async with driver.readable(volume, "") as path:
            assert path.is_mount()

    for module in (tools, pools):
        monkeypatch.setattr(module, "run", watched)
    await asyncio.gather(*(look() for _ in range(6)))
    assert set(seen) == {1}


async def test_no_snapshot_is_made_in_the_middle_of_a_restore(driver, pool, monkeypatch):
    """zfs-fuse then goes back to that one and says that all went well: 6 of 60 restores beside copies did nothing."""
    volume, ran, others = custom(pool, "v"), [], []
    file = await driver.create_volume(volume) / "f"
    await driver.create_snapshot(volume, "s")
    file.touch()

    async def watched(*argv: str, **options: Any) -> str:
        if argv[1] == "rollback" and not others:
            others.append(spawn(driver.generations.capture(pool, [Subject(volume, "", "7-ab@1.1-x")]), name="copy"))
            await asyncio.wait(others, timeout=0.5)
        answer = await commands.run(*argv, **options)
        ran.append(argv[1])
        return answer

    monkeypatch.setattr(tools, "run", watched)
    await driver.restore_snapshot(volume, "s")
    assert (await others[0]).made
    assert [word for word in ran if word in ("rollback", "snapshot")] == ["rollback", "snapshot"]
    assert not file.exists()


async def test_a_volume_is_not_renamed_under_its_reader(driver, pool):
    volume = custom(pool, "v")
    (await driver.create_volume(volume) / "f").touch()
    async with driver.readable(volume, "") as path:
        with pytest.raises(DriverError, match="is being copied"):
            await driver.rename_volume(volume, custom(pool, "w"))
        assert (path / "f").exists()
    await driver.rename_volume(volume, custom(pool, "w"))
