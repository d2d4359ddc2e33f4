"""Copies of plain directories: two pools stand for two members."""

from __future__ import annotations

import mmap
import os
import stat
import tempfile
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import dir_generations, mounts, tar_changes
from incus_actors.drivers.storage.base import ROUND, TAR
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.drivers.storage.dir_generations import DirGenerations
from incus_actors.drivers.storage.generations import Subject, Work
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="keeps owners: run as root")

POOL = PoolSpec("p")
C1 = VolumeSpec(POOL, "c1")
OTHER = 2


class Side:
    """A member. `stood`: how often its instance has stood still; `meanwhile`: what that does just before."""

    def __init__(self, directory: Path) -> None:
        self.storage = DirStorage(directory)
        self.generations = DirGenerations(self.storage)
        self.stood = 0
        self.meanwhile = lambda: None

    @property
    def root(self) -> Path:
        return self.storage.volume_path(C1) / "rootfs"

    def tree(self, name: str) -> Path:
        return self.storage.pool_path(POOL) / "replicas" / name / "tree/rootfs"

    async def _still(self, work: Work) -> None:
        self.meanwhile()
        await work()
        self.stood += 1

    async def capture(self, new: str, last: str = "", **snapshots: str) -> list[str]:
        found = await self.generations.capture(POOL, [Subject(C1, last, new, snapshots=snapshots, still=self._still)])
        assert found.failed == {}
        assert set(found.made) == {new}
        return list(found.gone)


@pytest.fixture
async def sides() -> AsyncIterator[tuple[Side, Side]]:
    with tempfile.TemporaryDirectory(
        dir="/dev/shm"
    ) as memory:  # all that others write would have to reach the disk, too
        both = Side(Path(memory) / "a"), Side(Path(memory) / "b")
        for side in both:
            await side.storage.create_pool(POOL)
        await both[0].storage.create_volume(C1)
        yield both


async def send(one: Side, other: Side, *parts: tuple[str, str], broken: bool = False) -> dict[str, str]:
    """Let generations of one side come to the other."""

    async def chunks_of(name: str, before: str) -> AsyncIterator[bytes]:
        async with aclosing(one.generations.difference(POOL, name, before, OTHER)) as chunks:
            async for chunk in chunks:
                yield chunk
                if broken:
                    raise DriverError("the line is cut")

    async def items() -> AsyncIterator[tuple[str, AsyncIterator[bytes]]]:
        for name, before in parts:
            yield name, chunks_of(name, before)
            if broken:
                raise DriverError("the line is cut")

    return dict(await other.generations.take_in(POOL, items()))


def facts(tree: Path) -> dict[str, object]:
    """Everything that a file can have."""
    found: dict[str, object] = {}
    numbers: dict[int, str] = {}
    for path in sorted(tree.rglob("*")):
        known, name = path.lstat(), str(path.relative_to(tree))
        first = numbers.setdefault(known.st_ino, name)
        what = path.readlink() if path.is_symlink() else path.read_bytes() if stat.S_ISREG(known.st_mode) else b""
        attributes = {
            key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)
        }
        found[name] = (
            known.st_mode,
            known.st_uid,
            known.st_gid,
            known.st_mtime_ns,
            known.st_rdev,
            first,
            what,
            attributes,
        )
    return found


async def test_a_copy_has_everything_and_then_follows_by_what_has_changed(sides: tuple[Side, Side]) -> None:
    one, other = sides
    root = one.root
    (root / "etc/deep").mkdir(parents=True)
    (root / "etc/kept").write_text("kept")
    (root / "etc/deep/linked").write_text("twice")
    (root / "second").hardlink_to(root / "etc/deep/linked")
    (root / "a\\n\n *").write_text("odd")
    (root / "away").symlink_to("/etc/passwd")
    (root / "dir").mkdir()
    (root / "dir/below").write_text("x")
    os.mkfifo(root / "pipe")
    os.chown(root / "etc/kept", 1000, 1001)
    os.setxattr(root / "etc/kept", "user.color", b"red")
    with (root / "sparse").open("wb") as file:
        file.truncate(100 << 20)
    await one.capture("1-a@0.1-x")
    assert await send(one, other, ("1-a@0.1-x", "")) == {"1-a@0.1-x": ""}
    assert await other.generations.there(POOL) == ["1-a@0.1-x"]
    first = facts(root)
    assert facts(other.tree("1-a@0.1-x")) == first
    assert (other.tree("1-a@0.1-x") / "sparse").stat().st_blocks < 100

    (root / "second").write_text("changed")
    (root / "dir/below").unlink()
    (root / "dir").rmdir()
    (root / "dir").symlink_to("/")
    (root / "etc/deep").rename(root / "moved")
    (root / "pipe").unlink()
    one.meanwhile = lambda: (root / "late").write_text("while it was copied")
    await one.capture("1-a@0.2-x", "1-a@0.1-x")
    assert await send(one, other, ("1-a@0.2-x", "1-a@0.1-x")) == {"1-a@0.2-x": ""}
    assert facts(other.tree("1-a@0.2-x")) == facts(root)
    assert facts(other.tree("1-a@0.1-x")) == first, "the older one is as it was"
    assert (other.tree("1-a@0.2-x") / "etc/kept").samefile(other.tree("1-a@0.1-x") / "etc/kept"), "it needs no room"
    assert one.stood == 2

    await one.capture("1-a@0.3-x", "1-a@0.2-x")
    assert await send(one, other, ("1-a@0.3-x", "1-a@0.2-x")) == {"1-a@0.3-x": ""}
    assert one.stood == 2, "who has changed nothing is let alone"
    assert await other.generations.there(POOL) == ["1-a@0.1-x", "1-a@0.3-x"]
    assert facts(other.tree("1-a@0.3-x")) == facts(root)
    await other.generations.drop(POOL, ["1-a@0.1-x", "1-a@0.9-x"])
    assert facts(other.tree("1-a@0.3-x")) == facts(root)
    assert not hidden(one, other)


def hidden(*sides: Side) -> list[str]:
    """What is left of work under way."""
    return [path.name for side in sides for path in (side.storage.pool_path(POOL) / "replicas").glob(".*")]


@pytest.mark.real  # these have a disk
@pytest.mark.may_skip
async def test_a_file_in_a_programs_memory_is_seen_to_change(sides: tuple[Side, Side], tmp_path: Path) -> None:
    """Only the first write to a page that is on the disk changes the time of a file."""
    found = mounts.holding(tmp_path)
    if found is not None and found.kind == "tmpfs":
        pytest.skip("files in memory have no such time")
    one, other = Side(tmp_path), sides[1]
    await one.storage.create_pool(POOL)
    await one.storage.create_volume(C1)
    (one.root / "file").write_bytes(bytes(4096))
    with (one.root / "file").open("r+b") as file, mmap.mmap(file.fileno(), 4096) as memory:
        memory[0] = 1
        await one.capture("1-a@0.1-x")
        await send(one, other, ("1-a@0.1-x", ""))
        memory[0] = 2
        await one.capture("1-a@0.2-x", "1-a@0.1-x")
        await send(one, other, ("1-a@0.2-x", "1-a@0.1-x"))
        assert (other.tree("1-a@0.2-x") / "file").read_bytes()[0] == 2


async def test_the_older_copy_stays_when_the_next_does_not_come(
    sides: tuple[Side, Side], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = sides
    (one.root / "file").write_text("1")
    await one.capture("1-a@0.1-x")
    await send(one, other, ("1-a@0.1-x", ""))
    (one.root / "file").write_text("2")
    await one.capture("1-a@0.2-x", "1-a@0.1-x")
    with pytest.raises(DriverError, match="cut"):
        await send(one, other, ("1-a@0.2-x", "1-a@0.1-x"), broken=True)
    full = 64 << 10
    monkeypatch.setattr(dir_generations, "STILL_BYTES", full)
    one.meanwhile = lambda: (one.root / "large").write_bytes(b"x" * 2 * full)
    assert "change all the time" in (await send(one, other, ("1-a@0.2-x", "1-a@0.1-x")))["1-a@0.2-x"]
    assert await other.generations.there(POOL) == ["1-a@0.1-x"]
    assert (other.tree("1-a@0.1-x") / "file").read_text() == "1"
    assert not hidden(one, other)


async def test_a_copy_becomes_the_volume_and_again_a_copy_as_long_as_nobody_has_written_to_it(
    sides: tuple[Side, Side],
) -> None:
    one, other = sides
    (one.root / "file").write_text("1")
    await one.storage.create_snapshot(C1, "kept")
    (one.root / "file").write_text("2")
    await one.capture("1-a@0.1-x", kept="1-a@s5-y")
    assert set(await send(one, other, ("1-a@s5-y", ""), ("1-a@0.1-x", ""))) == {"1-a@s5-y", "1-a@0.1-x"}
    assert not await one.generations.differs(POOL, "1-a@0.1-x", C1), "the next life has everything"
    snapshots = {"kept": "1-a@s5-y", "unknown": "1-a@s6-y"}
    for _ in range(2):  # the second time as after a crash before anybody has begun
        await other.generations.promote(POOL, "1-a@0.1-x", C1, snapshots)
        assert (other.root / "file").read_text() == "2"
        assert (other.storage.snapshot_path(C1, "kept") / "rootfs/file").read_text() == "1"
        assert await other.generations.there(POOL) == ["1-a@s5-y"]
        with pytest.raises(DriverError, match="already exists"):
            await other.generations.promote(POOL, "1-a@0.1-x", C1, {})
        assert not await other.generations.differs(POOL, "", C1)
        await other.storage.delete_volume(C1)
        assert await other.generations.there(POOL) == ["1-a@0.1-x", "1-a@s5-y"]
        assert await other.storage.snapshots(C1) == []

    await other.generations.promote(POOL, "1-a@0.1-x", C1, snapshots)
    (other.root / "file").write_text("3")
    assert await other.generations.differs(POOL, "1-a@0.1-x", C1)
    assert set(await other.generations.whose(C1)) == {"1-a"}
    assert await other.capture("1-a@1.1-x") == ["1-a@1.1-x"], "others must not take it for what it was"
    assert await send(other, one, ("1-a@1.1-x", "1-a@0.1-x")) == {"1-a@1.1-x": ""}, (
        "nobody knows what is there: all of it"
    )
    assert (one.tree("1-a@1.1-x") / "file").read_text() == "3"

    (one.root / "file").write_text("more")
    assert await one.generations.differs(POOL, "1-a@0.1-x", C1)
    await one.storage.rename_volume(C1, VolumeSpec(POOL, "lost", kind="custom"))
    assert await one.generations.there(POOL) == ["1-a@1.1-x"]
    assert await one.generations.tidy(POOL) == ["1-a.volume", "1-a@0.1-x"]
    assert await other.generations.tidy(POOL) == []
    await other.storage.delete_volume(C1)
    for side in sides:
        await side.generations.drop(POOL, await side.generations.there(POOL))
        await side.storage.reconcile(POOL)
    await other.storage.delete_pool(POOL)


async def test_what_a_volume_writes_is_in_no_older_copy(sides: tuple[Side, Side]) -> None:
    one, other = sides
    (one.root / "same").write_text("1")
    await one.capture("1-a@0.1-x")
    await send(one, other, ("1-a@0.1-x", ""))
    (one.root / "file").write_text("2")
    await one.capture("1-a@0.2-x", "1-a@0.1-x")
    await send(one, other, ("1-a@0.2-x", "1-a@0.1-x"))
    for _ in range(2):  # the second time as after a crash before anybody has begun
        await other.generations.promote(POOL, "1-a@0.2-x", C1, {})
        assert await other.generations.there(POOL) == [], "the older one has files in common with the volume"
        assert await other.generations.tidy(POOL) == [], "nor does it change them by going"
        await other.storage.delete_volume(C1)
        assert await other.generations.there(POOL) == ["1-a@0.2-x"]
        assert await other.generations.tidy(POOL) == [], "no link to the volume stays"
    await other.generations.promote(POOL, "1-a@0.2-x", C1, {})
    (other.root / "same").write_text("3")
    await other.capture("1-a@1.1-x")
    left = {path.name for path in (other.storage.pool_path(POOL) / "replicas").iterdir()}
    assert left == {"1-a.volume", "1-a@1.1-x"}


@pytest.mark.parametrize("moves", [False, True])
async def test_an_attribute_that_a_directory_has_lost_does_not_come_back(sides, tmp_path, monkeypatch, moves) -> None:
    monkeypatch.setattr(tar_changes.time, "time", lambda now=tar_changes.time.time: now() + 2)  # all below is old
    one, other = sides
    losers = [one.root / "d", one.root / ("long\n" * 30)]
    for directory in (*losers, one.root / "same", one.root / "same/deep"):
        directory.mkdir(parents=True)
        for name in ("user.lost", "user.kept"):
            os.setxattr(directory, name, b"1")

    def lose() -> None:
        for directory in losers:
            os.removexattr(directory, "user.lost")

    if moves:
        async with other.storage.receiver(C1, TAR, moves=True) as receiver:
            await receiver.receive(f"{ROUND}1", tar_changes.changes_of(one.root.parent, tmp_path, still=False))
            lose()
            await receiver.receive("", tar_changes.changes_of(one.root.parent, tmp_path, still=True))
            await receiver.keep()
    else:
        await one.capture("1-a@0.1-x")
        await send(one, other, ("1-a@0.1-x", ""))
        lose()
        with (one.root / "d/sparse").open("wb") as file:
            file.write(b"x")
            file.truncate(1 << 20)
        await one.capture("1-a@0.2-x", "1-a@0.1-x")
        assert await send(one, other, ("1-a@0.2-x", "1-a@0.1-x")) == {"1-a@0.2-x": ""}
        assert "user.lost" in os.listxattr(other.tree("1-a@0.1-x") / "d")
    assert facts(other.root if moves else other.tree("1-a@0.2-x")) == facts(one.root)
