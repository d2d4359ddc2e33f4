"""Volumes that leave and enter real btrfs pools as streams."""

from __future__ import annotations

import contextlib
import os
import resource
import struct
from pathlib import Path

import pytest
from drivers_kit import stream

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import CommandError
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs import tools
from incus_actors.errors import MemberError

from .btrfs_kit import custom, subvolumes

pytestmark = pytest.mark.real


def hostile_stream(place: Path) -> bytes:
    """A stream of btrfs that makes a link to `place`, and a set-uid file behind it."""

    def checksum(data: bytes) -> int:
        crc = 0
        for byte in data:
            crc ^= byte
            for _ in range(8):
                crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
        return crc

    def order(kind: int, *attributes: tuple[int, bytes]) -> bytes:
        data = b"".join(struct.pack("<HH", key, len(value)) + value for key, value in attributes)
        crc = checksum(struct.pack("<IHI", len(data), kind, 0) + data)
        return struct.pack("<IHI", len(data), kind, crc) + data

    def number(value: int) -> bytes:
        return struct.pack("<Q", value)

    behind = (15, b"link/pwned")
    return b"btrfs-stream\0" + struct.pack("<I", 1) + b"".join(
        [
            order(1, (15, b"evil"), (1, bytes(range(16))), (2, number(7))),
            order(8, (15, b"link"), (3, number(257)), (17, str(place).encode())),
            order(3, behind, (3, number(258))),
            order(15, behind, (18, number(0)), (19, b"written as root")),
            order(18, behind, (5, number(0o4755))),
            order(21),
        ]
    )  # fmt: skip


async def test_a_hostile_stream_writes_nothing_outside(driver, pool, tmp_path):
    outside, beside = tmp_path / "outside", driver.pool_path(pool) / "custom/default_victim"
    for place in (outside, beside):
        place.mkdir()
        async with driver.receiver(custom(pool, "evil"), "btrfs") as receiver:
            with pytest.raises(CommandError, match=r"^Failed to run: btrfs receive .*No such file or directory"):
                await receiver.receive("", stream(hostile_stream(place)))
        assert list(place.iterdir()) == []
    beside.rmdir()


async def test_a_long_stream_is_written_down_while_it_comes(monkeypatch, tmp_path):
    synced = []
    monkeypatch.setattr(tools, "BEHIND_BYTES", 100)
    monkeypatch.setattr(kernel, "settle", synced.append)
    for size, expected in ((99, []), (150, [tmp_path])):
        assert b"".join([one async for one in tools.written_behind(stream(bytes(size), 10), tmp_path)]) == bytes(size)
        assert synced == expected


@pytest.mark.parametrize("form", ["btrfs", "tar"])
async def test_streams_carry_a_volume_with_its_snapshots(driver, pool, form):
    source = custom(pool, "v")
    path = await driver.create_volume(source)
    (path / "kept").write_text("x" * 100_000)
    await driver.create_snapshot(source, "s1")
    (path / "later").symlink_to("kept")
    os.chown(path / "kept", 1000, 1001)
    os.setxattr(path / "kept", "user.colour", b"blue")
    await driver.create_snapshot(source, "s2")
    (path / "last").touch()
    target = custom(pool, "w")
    sizes = []

    async def counted(chunks):
        total = 0
        async for chunk in chunks:
            total += len(chunk)
            yield chunk
        sizes.append(total)

    async def carry(old, new, form):
        async with driver.receiver(new, form) as receiver:
            parent = ""
            for snapshot in ("s1", "s2", ""):
                await receiver.receive(snapshot, counted(driver.send(old, snapshot, form, parent=parent)))
                parent = snapshot
            assert not driver.has_volume(new)
            await receiver.keep()

    await carry(source, target, form)
    assert await driver.snapshots(target) == ["s1", "s2"]
    assert sorted(e.name for e in driver.snapshot_path(target, "s1").iterdir()) == ["kept"]
    copied = driver.volume_path(target)
    assert sorted(e.name for e in copied.iterdir()) == ["kept", "last", "later"]
    assert os.getxattr(copied / "kept", "user.colour") == b"blue"
    assert ((copied / "kept").stat().st_uid, (copied / "kept").stat().st_gid) == (1000, 1001)
    (copied / "writable").touch()
    if form == "btrfs":
        assert sizes[1] < 10_000 < sizes[0]
    again = custom(pool, "again")
    await carry(target, again, "btrfs")  # what came as files goes on as differences
    assert (driver.snapshot_path(again, "s2") / "later").is_symlink()
    for volume in (source, target, again):
        await driver.delete_volume(volume)
    assert subvolumes(driver, pool) == []


async def test_a_stream_that_ends_early_leaves_nothing(driver, pool):
    source = custom(pool, "v")
    (await driver.create_volume(source) / "data").write_bytes(os.urandom(1 << 20))
    target = custom(pool, "w")

    async def cut(chunks):
        yield (await anext(chunks))[:-100]
        raise MemberError("The connection ended")

    for form in ("btrfs", "tar"):
        with pytest.raises(MemberError, match="connection ended"):
            async with (
                driver.receiver(target, form) as receiver,
                contextlib.aclosing(driver.send(source, "", form)) as sent,
            ):
                await receiver.receive("", cut(sent))
        with pytest.raises((CommandError, DriverError)):
            async with driver.receiver(target, form) as receiver:
                await receiver.receive("", stream(b"nonsense" * 100))
    async with driver.receiver(target, "tar") as receiver:
        with pytest.raises(DriverError, match="itself is missing"):
            await receiver.keep()
    assert subvolumes(driver, pool) == ["custom/default_v"]


async def test_a_volume_whose_first_snapshot_never_came_leaves_no_directory(driver, pool):
    volume = custom(pool, "v")
    snapshots = driver.snapshot_path(volume, "s0").parent
    snapshots.mkdir()
    await driver.delete_volume(volume)
    assert not snapshots.exists()


async def test_who_sends_a_deep_tree_gives_way_again_and_again(driver, pool, monkeypatch):
    """A tenant's copy of one kept a processor for seconds, and the guard that waited for it was ended: the pipe never filled."""
    place = await driver.create_volume(volume := custom(pool, "deep"))
    place.joinpath(*["d" * 30] * 100).mkdir(parents=True)
    send, turns = kernel.send, []

    def counted(*given):
        before = resource.getrusage(resource.RUSAGE_THREAD)
        send(*given)
        after = resource.getrusage(resource.RUSAGE_THREAD)
        turns.append(after.ru_nvcsw + after.ru_nivcsw - before.ru_nvcsw - before.ru_nivcsw)

    monkeypatch.setattr(kernel, "send", counted)
    size = sum([len(chunk) async for chunk in driver.send(volume, "", "btrfs")])
    assert turns[0] >= size // (32 << 10) > 10
