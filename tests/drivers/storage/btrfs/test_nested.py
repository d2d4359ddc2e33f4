"""Subvolumes that an instance makes inside its volume, as Docker does, go wherever the volume goes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from pathlib import Path

import msgspec
import pytest
from drivers_kit import stream

from incus_actors.actors.storage.messages import RefreshVolume
from incus_actors.actors.storage.refresh import refresh
from incus_actors.drivers import rsync
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import run_helper
from incus_actors.drivers.storage.base import ROUND
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs import capture, nested, streams
from incus_actors.drivers.storage.btrfs.driver import BtrfsStorage
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.drivers.storage.generations import Subject
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.tar_changes import changes_of
from incus_actors.tasks import spawn

from .btrfs_kit import custom, run, subvolumes

pytestmark = pytest.mark.real

LAYER_BYTES = 1 << 20


@pytest.fixture
async def other(driver: BtrfsStorage) -> PoolSpec:
    return PoolSpec("q", "btrfs", await driver.create_pool(PoolSpec("q", "btrfs", {"size": "256MiB"})))


@pytest.fixture
async def volume(driver: BtrfsStorage, pool: PoolSpec) -> VolumeSpec:
    """With a layer, a snapshot of it, and a read-only subvolume that has another one inside."""
    path = await driver.create_volume(made := custom(pool, "v"))
    (path / "lib").mkdir()
    for name in ("lib/layer", "fixed", os.fsdecode(b"fixed/in\xffner")):
        run("btrfs", "subvolume", "create", path / name)
        (path / name / "file").write_bytes(os.fsencode(name))
    (path / "lib/layer/data").write_bytes(os.urandom(LAYER_BYTES))
    (path / "lib/layer/closed").mkdir(0o555)
    os.chown(path / "lib/layer", 7, 8)
    kernel.snapshot(path / "lib/layer", path / "lib/child", writable=True)
    (path / "lib/child/own").touch()
    run("btrfs", "property", "set", path / "fixed", "ro", "true")
    return made


def seen(top: Path) -> dict[str, object]:
    """Return all that counts of a tree."""
    found: dict[str, object] = {"": os.listxattr(top)}
    for path in top.rglob("*"):
        known = path.lstat()
        kind = ("ro" if kernel.about(path).read_only else "rw") if known.st_ino == 256 else known.st_ino == 2
        data = hash(path.read_bytes()) if path.is_file() else None
        found[str(path.relative_to(top))] = (kind, known.st_mode, known.st_uid, os.listxattr(path), data)
    return found


def change(path: Path) -> None:
    (path / "lib/child/own").write_text("changed")
    kernel.destroy(path / "lib/layer")
    (path / "lib").rename(path / "var")
    kernel.snapshot(path / "var/child", path / "var/new", writable=True)


async def all_of(chunks) -> bytes:
    return b"".join([chunk async for chunk in chunks])


async def is_empty_after(driver: BtrfsStorage, *volumes: VolumeSpec) -> bool:
    for one in volumes:
        await driver.delete_volume(one)
    return not any(subvolumes(driver, one.pool) or list(driver.pool_path(one.pool).glob("nested/*")) for one in volumes)


async def test_snapshots_restores_and_copies_have_them(driver, pool, volume):
    path, copy = driver.volume_path(volume), custom(pool, "copy")
    first = seen(path)
    await driver.create_snapshot(volume, "s")
    await driver.rename_snapshot(volume, "s", "s1")
    change(path)
    second = seen(path)
    await driver.copy_volume(volume, copy, ["s1"])
    assert seen(driver.volume_path(copy)) == second
    await driver.delete_volume(volume)
    await driver.restore_snapshot(copy, "s1")
    assert seen(driver.volume_path(copy)) == first
    assert await is_empty_after(driver, copy)
    await driver.delete_pool(pool)
    assert not driver.pool_path(pool).exists()


@pytest.mark.parametrize("form", ["btrfs", "tar"])
async def test_streams_have_them(driver, other, volume, form):
    path, there, back = driver.volume_path(volume), custom(other, "v"), custom(volume.pool, "back")
    first = seen(path)
    await driver.create_snapshot(volume, "s")
    change(path)
    for old, new in ((volume, there), (there, back)):
        sent = [await all_of(driver.send(old, name, form, parent=parent)) for name, parent in (("s", ""), ("", "s"))]
        if form == "btrfs":  # what layers share travels once
            assert sum(map(len, sent)) < 1.1 * LAYER_BYTES
        async with driver.receiver(new, form) as receiver:
            await receiver.receive("s", stream(sent[0]))
            await receiver.receive("", stream(sent[1]))
            await receiver.keep()
        assert seen(driver.volume_path(new)) == seen(path)
    await driver.restore_snapshot(back, "s")
    assert seen(driver.volume_path(back)) == first
    assert await is_empty_after(driver, volume, there, back)


async def test_passes_of_tar_notice_an_older_subvolume_in_the_place_of_another(driver, other, volume, tmp_path):
    path, there = driver.volume_path(volume), custom(other, "v")
    (path / "lib/child/a/b").mkdir(parents=True)
    (path / "lib/child/a/b/file").write_text("old")
    kernel.snapshot(path / "lib/child", older := driver.pool_path(volume.pool) / "older")
    (path / "lib/child/a/b/file").write_text("new")
    async with driver.receiver(there, "tar") as receiver:
        for item in (f"{ROUND}0", ""):
            async with driver.readable(volume, "") as whole:
                await receiver.receive(item, changes_of(whole, tmp_path, still=not item))
            kernel.destroy(path / "lib/child")
            kernel.snapshot(older, path / "lib/child", writable=True)
        await receiver.keep()
    assert seen(driver.volume_path(there)) == seen(path)


async def test_a_refresh_brings_and_removes_them(driver, other, volume):
    path = driver.volume_path(volume)
    await driver.create_volume(there := custom(other, "v"))

    async def bring(snapshot: str, target: Path) -> None:
        async with driver.readable(volume, snapshot) as source:
            await rsync.renew(source, target)

    for last in (False, True):
        await refresh(driver, RefreshVolume(there, (), bring, new=True))
        assert seen(driver.volume_path(there)) == seen(path)
        if not last:
            change(path)
            run("btrfs", "property", "set", path / "fixed", "ro", "false")
            (path / "fixed/file").write_text("another")


async def test_copies_that_follow_have_them(driver, pool, other, volume, monkeypatch):
    generations, path = driver.generations, driver.volume_path(volume)
    await driver.create_volume(plain := custom(pool, "plain"))

    async def made(number: int, *, busy: bool = False) -> bool:
        last = f"v@{number - 1}" if number > 1 else ""
        found = await generations.capture(pool, [Subject(volume, last, f"v@{number}", busy=busy)])
        assert not found.failed
        return bool(found.made)

    monkeypatch.setattr(capture, "_NESTED_S", 1e-9)  # others' copies don't wait for it, and it gets on all the same
    assert "1 of the 4" in (await generations.capture(pool, [Subject(volume, "", "v@1")])).failed["v@1"]
    assert len(list((driver.pool_path(pool) / "nested").iterdir())) == 1
    monkeypatch.undo()
    assert [await made(1), await made(2), await made(2, busy=True)] == [True, False, False]
    (path / "lib/child/own").write_text("only this")
    assert await generations.differs(pool, "v@1", volume)
    assert await made(2)
    await generations.capture(pool, [Subject(plain, "", "p@1")])
    order = (("v@1", ""), ("p@1", ""), ("v@2", "v@1"))
    sent = {name: await all_of(generations.difference(pool, name, before)) for name, before in order}
    assert len(sent["v@2"]) < 3000
    assert sent["p@1"].startswith(b"btrfs-stream")

    async def parts(*given):
        for name, data in given:
            yield name, stream(data)

    assert (await generations.take_in(other, parts(("v@1", sent["v@1"][:-30]))))["v@1"]
    assert subvolumes(driver, other) == []
    assert await generations.take_in(other, parts(*sent.items())) == dict.fromkeys(sent, "")
    await generations.drop(other, ["v@1"])
    await generations.promote(other, "v@2", there := custom(other, "v"), {})
    assert seen(driver.volume_path(there)) == seen(path)
    for one in (pool, other):
        await generations.drop(one, list(sent))
    assert await is_empty_after(driver, volume, plain, there)


async def test_a_list_that_comes_is_not_believed(driver, pool, other, volume):
    victim = await driver.create_volume(custom(other, "victim"))
    (driver.volume_path(volume) / "out").symlink_to(victim.parent)
    data = await all_of(driver.send(volume, "", "btrfs"))
    lists, rest = await streams.begun(stream(data))
    ((name, (entry, *others)),), body = lists.items(), await all_of(rest)

    async def take(data: bytes) -> None:
        async with driver.receiver(custom(other, "v"), "btrfs") as receiver:
            await receiver.receive("", stream(data))
            await receiver.keep()

    for wrong in (
        {"path": b"out/default_victim/x"},
        {"path": b"../x"},
        {"piece": "../custom"},
        {"piece": f"piece+{'0' * 32}"},
    ):
        head = msgspec.json.encode({name: [entry, *others, msgspec.structs.asdict(entry) | wrong]})
        with pytest.raises(DriverError, match=r"leads out|damaged|missing"):
            await take(streams.MAGIC + len(head).to_bytes(4, "big") + head + body)
        assert subvolumes(driver, other) == ["custom/default_victim"]
    assert not list(victim.iterdir())


async def test_a_restricted_project_gets_none(driver, pool, volume):
    driver.is_restricted = lambda _project: True
    with pytest.raises(DriverError, match="no quota holds"):
        await driver.copy_volume(volume, custom(pool, "copy"))
    async with driver.receiver(flat := custom(pool, "flat"), "tar") as receiver:
        await receiver.receive("", driver.send(volume, "", "tar"))
        await receiver.keep()
    assert (driver.volume_path(flat) / "lib/child/own").exists()
    assert not kernel.inside(driver.volume_path(flat), 1)
    assert await is_empty_after(driver, volume, flat)


async def test_what_an_instance_does_meanwhile(driver, volume, monkeypatch):
    path, snapshot, moves = driver.volume_path(volume), kernel.snapshot, [1]

    def meanwhile(*given, **named) -> None:
        if moves[0]:
            moves[0] -= 1
            next(path.glob("lib/child*")).rename(path / f"lib/child{moves[0]}")
        snapshot(*given, **named)

    monkeypatch.setattr(kernel, "snapshot", meanwhile)
    await driver.create_snapshot(volume, "s")
    await driver.restore_snapshot(volume, "s")
    assert (path / "lib/child0/own").exists()
    moves[0] = 100
    with pytest.raises(DriverError, match="all the time"):
        await driver.create_snapshot(volume, "t")
    moves[0], let_go = 0, threading.Event()
    (path / "lib/layer/file").write_text("changed")
    monkeypatch.setattr(nested, "OPEN_S", 0.01)
    monkeypatch.setattr(kernel, "open_by_id", lambda *_: let_go.wait() and os.open("/", os.O_RDONLY))
    with pytest.raises(DriverError, match="may hold a directory"):
        await driver.create_snapshot(volume, "t")
    let_go.set()
    monkeypatch.setattr(nested, "NESTED_MAX", 3)
    with pytest.raises(DriverError, match="more than 3 subvolumes"):
        await driver.create_snapshot(volume, "t")
    assert await is_empty_after(driver, volume)


async def test_what_a_death_has_left_goes(driver, pool, volume, tmp_path):
    await driver.clone_tree(driver.volume_path(volume), driver.pool_path(pool) / "custom/.incoming-x", readonly=True)
    kernel.snapshot(driver.volume_path(volume), driver.pool_path(pool) / f"nested/piece+{'0' * 32}")
    await BtrfsStorage(tmp_path).reconcile(pool)
    assert not list((driver.pool_path(pool) / "nested").iterdir())


async def test_their_files_change_owners_with_the_others(driver, volume):
    path = driver.volume_path(volume)
    ids = {"from_uid": "0", "from_gid": "0", "to_uid": "100000", "to_gid": "100000", "size": "65536"}
    await run_helper("rootfs_helper", ["shift"], [("path", str(path)), *ids.items()])
    assert {one.lstat().st_uid for one in path.rglob("*")} == {100000, 100007}
    assert kernel.about(path / "fixed").read_only


async def test_a_dir_pool_on_btrfs_copies_and_removes_them(driver: BtrfsStorage, volume: VolumeSpec) -> None:
    source, plain = driver.volume_path(volume), DirStorage(Path("/nonexistent"))
    await plain.clone_tree(source / "lib", source / "copy")
    assert (source / "copy/layer/file").read_bytes() == b"lib/layer"
    await plain.drop_tree(source / "lib")
    assert not (source / "lib").exists()


@pytest.mark.parametrize("sent", [False, True])
async def test_a_snapshot_stays_while_it_is_read(driver, pool, monkeypatch, sent):
    """tar and rsync ended well with what they had until it went; later its instance's deletion failed, half done, beside any backup."""
    (await driver.create_volume(plain := custom(pool, "plain")) / "f").write_bytes(os.urandom(4 << 20))
    await driver.create_snapshot(plain, "s")
    async with contextlib.AsyncExitStack() as reading:
        if sent:
            await anext(await reading.enter_async_context(contextlib.aclosing(driver.send(plain, "s", "btrfs"))))
        else:
            await reading.enter_async_context(driver.readable(plain, "s"))
        await driver.rename_snapshot(plain, "s", "t")
        with monkeypatch.context() as impatient:
            impatient.setattr("incus_actors.drivers.storage.btrfs.driver.READERS_S", 0)
            with pytest.raises(DriverError, match="being read"):
                await driver.delete_snapshot(plain, "t")
        deleting = spawn(driver.delete_volume(plain), name="beside a reader")
        assert not (await asyncio.wait([deleting], timeout=0.2))[0]
    await deleting
    assert await driver.snapshots(plain) == []
    assert not driver.has_volume(plain)
