"""Generations on real btrfs: two pools in loop files stand for two members."""

from __future__ import annotations

import os
import subprocess
import tempfile
import threading
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest
from drivers_kit import stream

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.btrfs.driver import BtrfsStorage
from incus_actors.drivers.storage.generations import Subject, part_of
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec

pytestmark = pytest.mark.real


class Side:
    """A member: its driver with one pool."""

    def __init__(self, directory: Path) -> None:
        self.driver = BtrfsStorage(directory)
        self.pool = PoolSpec("p", "btrfs")

    @property
    def place(self) -> Path:
        return self.driver.pool_path(self.pool) / "replicas"

    def volume(self, name: str) -> VolumeSpec:
        return VolumeSpec(self.pool, name, kind="custom")

    def file(self, name: str) -> Path:
        return self.driver.volume_path(self.volume(name)) / "file"

    async def capture(self, *subjects: Subject) -> set[str]:
        assert self.driver.generations is not None
        found = await self.driver.generations.capture(self.pool, subjects)
        assert found.failed == {}
        return set(found.made)


@pytest.fixture
async def sides(tmp_path: Path) -> AsyncIterator[tuple[Side, Side]]:
    both = Side(tmp_path / "a"), Side(tmp_path / "b")
    if not both[0].driver.availability().available:
        pytest.skip(both[0].driver.availability().reason)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        for side, name in zip(both, "ab", strict=True):
            (tmp_path / name).mkdir()
            (Path(memory) / name).mkdir()
            (tmp_path / name / "disks").symlink_to(Path(memory) / name)
            side.pool = PoolSpec(
                "p", "btrfs", await side.driver.create_pool(PoolSpec("p", "btrfs", {"size": "128MiB"}))
            )
        yield both
        for side in both:
            subprocess.run(["umount", side.driver.pool_path(side.pool)], check=False)


async def send(one: Side, other: Side, *parts: tuple[str, str], broken: bool = False) -> dict[str, str]:
    """Let generations of one side come to the other."""
    assert one.driver.generations is not None
    assert other.driver.generations is not None
    generations = one.driver.generations

    async def items():
        for name, before in parts:
            async with aclosing(generations.difference(one.pool, name, before)) as chunks:
                yield name, chunks
            if broken:
                raise DriverError("the line is cut")

    return dict(await other.driver.generations.take_in(other.pool, items()))


async def test_copies_follow_and_become_volumes_and_the_way_back_is_a_difference_too(sides) -> None:
    old, new = sides
    for name in ("v", "w"):
        await old.driver.create_volume(old.volume(name))
        old.file(name).write_bytes(b"1" * (1 << 20))
    made = await old.capture(Subject(old.volume("v"), "", "v@1"), Subject(old.volume("w"), "", "w@1"))
    assert made == {"v@1", "w@1"}
    assert await send(old, new, ("v@1", ""), ("w@1", "")) == {"v@1": "", "w@1": ""}

    # Nothing new where nothing was written, whether it is asked for or found out.
    old.file("v").write_text("2")
    subjects = Subject(old.volume("v"), "v@1", "v@2"), Subject(old.volume("w"), "w@1", "w@2", busy=True)
    assert await old.capture(*subjects) == {"v@2"}
    await old.driver.create_snapshot(old.volume("v"), "s")
    assert await old.capture(Subject(old.volume("v"), "v@2", "v@3", always=True, snapshots={"s": "v@s"})) == {"v@3"}
    assert await send(old, new, ("v@2", "v@1"), ("v@s", "v@2"), ("v@3", "v@s")) == dict.fromkeys(
        ("v@2", "v@s", "v@3"), ""
    )
    assert await new.driver.generations.there(new.pool) == ["v@1", "v@2", "v@3", "v@s", "w@1"]

    assert [set(await old.driver.generations.whose(old.volume(name))) for name in ("v", "w")] == [{"v"}, {"w"}]

    # The copy becomes the volume, with its snapshots, once.
    taken = new.volume("v")
    await new.driver.generations.promote(new.pool, "v@3", taken, {"s": "v@s", "never came": "v@t"})
    assert not await new.driver.generations.differs(new.pool, "v@3", taken)
    assert set(await new.driver.generations.whose(taken)) == {"v"}
    assert (new.file("v").read_text(), await new.driver.snapshots(taken)) == ("2", ["s"])
    with pytest.raises(DriverError, match="already exists"):
        await new.driver.generations.promote(new.pool, "v@3", taken, {})
    new.file("v").write_text("3")
    assert await new.driver.generations.differs(new.pool, "v@3", taken)
    assert await new.capture(Subject(taken, "v@3", "v@4")) == {"v@4"}

    # The old member has written something more, which is told apart, and gets the difference to what both have.
    assert not await old.driver.generations.differs(old.pool, "v@3", old.volume("v"))
    old.file("v").write_text("lost")
    assert await old.driver.generations.differs(old.pool, "v@3", old.volume("v"))
    assert await send(new, old, ("v@4", "v@3")) == {"v@4": ""}
    assert (old.place / "v@4" / "file").read_text() == "3"

    # What goes back to a snapshot is no longer what its last generation has, however old its last change is.
    await new.driver.restore_snapshot(taken, "s")
    assert await new.capture(Subject(taken, "v@4", "v@5")) == {"v@5"}
    await new.driver.generations.drop(new.pool, ["v@1", "gone already"])
    assert "v@1" not in await new.driver.generations.there(new.pool)


async def test_an_older_generation_can_come_behind_a_later_snapshot(sides) -> None:
    """A first copy gets what others have, so that it can send them differences."""
    old, new = sides
    volume = old.volume("v")
    await old.driver.create_volume(volume)
    old.file("v").write_text("1")
    await old.capture(Subject(volume, "", "v@1"))
    old.file("v").write_text("2")
    await old.driver.create_snapshot(volume, "s")
    old.file("v").write_text("3")
    await old.capture(Subject(volume, "v@1", "v@3", snapshots={"s": "v@s"}))
    assert not any((await send(old, new, ("v@s", ""), ("v@1", "v@s"), ("v@3", "v@1"))).values())
    assert [(new.place / name / "file").read_text() for name in ("v@1", "v@s", "v@3")] == ["1", "2", "3"]
    await new.driver.generations.promote(new.pool, "v@3", new.volume("v"), {})
    new.file("v").write_text("4")
    await new.capture(Subject(new.volume("v"), "v@3", "v@4"))
    assert await send(new, old, ("v@4", "v@1")) == {"v@4": ""}
    assert (old.place / "v@4" / "file").read_text() == "4"


async def test_a_generation_that_is_being_sent_goes_later(sides) -> None:
    """It was forgotten, and kept what the volume held at that moment for as long as the daemon ran."""
    old, _ = sides
    await old.driver.create_volume(old.volume("v"))
    old.file("v").write_bytes(os.urandom(4 << 20))
    await old.capture(Subject(old.volume("v"), "", "v@1"))
    generations = old.driver.generations
    async with aclosing(generations.difference(old.pool, "v@1", "")) as chunks:
        await anext(chunks)
        assert set(await generations.drop(old.pool, ["v@1"])) == {"v@1"}
    assert not await generations.drop(old.pool, ["v@1"])
    assert await generations.there(old.pool) == []


async def test_what_does_not_come_whole_was_never_there(sides) -> None:
    old, new = sides
    await old.driver.create_volume(old.volume("v"))
    old.file("v").write_bytes(b"1" * (3 << 20))
    await old.capture(Subject(old.volume("v"), "", "v@1"))
    old.file("v").write_text("2")
    await old.capture(Subject(old.volume("v"), "v@1", "v@2"))
    answers = await send(old, new, ("v@2", "v@1"), ("v@1", ""))
    assert answers["v@2"] == "ERROR: cannot find parent subvolume"
    assert all(answers.values())
    with pytest.raises(DriverError, match="the line is cut"):
        await send(old, new, ("v@1", ""), ("v@2", "v@1"), broken=True)
    subprocess.run(["btrfs", "subvolume", "create", new.place / "half"], check=True, stdout=subprocess.DEVNULL)
    assert [line for line in await new.driver.reconcile(new.pool) if "half" in line]
    assert await new.driver.generations.there(new.pool) in ([], ["v@1"])
    await new.driver.delete_pool(new.pool)


async def test_a_stream_may_break_anywhere(sides) -> None:
    old, new = sides
    await old.driver.create_volume(old.volume("v"))
    await old.capture(Subject(old.volume("v"), "", "v@1"))
    await send(old, new, ("v@1", ""))
    old.file("v").write_text("2")
    await old.capture(Subject(old.volume("v"), "v@1", "v@2"))
    whole = b"".join([chunk async for chunk in old.driver.generations.difference(old.pool, "v@2", "v@1")])

    async def until(end: int):
        yield "v@2", stream(whole[:end])

    ends, at = [1], 17  # behind the header of the stream, commands follow: length, 6 more bytes, content
    while at < len(whole):
        ends += [at, at + 7]
        at += 10 + int.from_bytes(whole[at : at + 4], "little")
    assert len(ends) > 10
    for end in ends:
        answer = (await new.driver.generations.take_in(new.pool, until(end)))["v@2"]
        assert answer, end
        assert sorted(path.name for path in new.place.iterdir()) == ["v@1"], end
    assert await send(old, new, ("v@2", "v@1")) == {"v@2": ""}


async def test_nothing_is_built_on_a_copy_that_somebody_has_changed(sides) -> None:
    old, new = sides
    await old.driver.create_volume(old.volume("v"))
    old.file("v").write_text("1")
    await old.capture(Subject(old.volume("v"), "", "v@1"))
    await send(old, new, ("v@1", ""))
    subprocess.run(["btrfs", "property", "set", "-f", new.place / "v@1", "ro", "false"], check=True)
    (new.place / "v@1/file").write_text("by hand")
    assert await new.driver.generations.there(new.pool) == []
    await old.capture(Subject(old.volume("v"), "v@1", "v@2", always=True))
    assert (await send(old, new, ("v@2", "v@1")))["v@2"]
    assert await send(old, new, ("v@2", "")) == {"v@2": ""}
    assert (new.place / "v@2/file").read_text() == "1"


async def test_there_and_back_ten_times_is_always_a_difference(sides) -> None:
    old, new = sides
    await old.driver.create_volume(old.volume("v"))
    old.file("v").write_text("0")
    await old.capture(Subject(old.volume("v"), "", "v@0"))
    await send(old, new, ("v@0", ""))
    for number in range(1, 21):
        before, name = f"v@{number - 1}", f"v@{number}"
        await old.driver.delete_volume(old.volume("v"))
        await new.driver.generations.promote(new.pool, before, new.volume("v"), {})
        assert new.file("v").read_text() == str(number - 1)
        new.file("v").write_text(str(number))
        await new.capture(Subject(new.volume("v"), before, name))
        assert await send(new, old, (name, before)) == {name: ""}
        for side in (old, new):
            await side.driver.generations.drop(side.pool, [before])
        old, new = new, old


async def test_what_is_attached_is_part_of_every_generation(sides) -> None:
    old, new = sides
    for name in ("v", "data", "late"):
        await old.driver.create_volume(old.volume(name))
        old.file(name).write_text(f"{name} 1")
    attached = {"d": old.volume("data")}
    assert await old.capture(Subject(old.volume("v"), "", "v@1", attached=attached)) == {"v@1"}
    assert await send(old, new, ("v@1", "")) == {"v@1": ""}
    subject = Subject(old.volume("v"), "v@1", "v@2", attached=attached)
    assert await old.capture(subject) == set()
    old.file("data").write_text("data 2")
    assert await old.capture(subject) == {"v@2"}, "only what is attached has changed"
    attached["l"] = old.volume("late")
    assert await old.capture(Subject(old.volume("v"), "v@2", "v@3", attached=attached)) == {"v@3"}
    assert await send(old, new, ("v@2", "v@1"), ("v@3", "v@2")) == {"v@2": "", "v@3": ""}
    generations = new.driver.generations
    assert await generations.there(new.pool) == ["v@1", "v@2", "v@3"]
    for name, part in (("v", "v@3"), ("data", part_of("v@3", "d")), ("late", part_of("v@3", "l"))):
        await generations.promote(new.pool, part, new.volume(name), {})
        assert not await generations.differs(new.pool, part, new.volume(name))
        assert new.file(name).read_text() == ("data 2" if name == "data" else f"{name} 1")
    new.file("data").write_text("data 3")
    assert await generations.differs(new.pool, part_of("v@3", "d"), new.volume("data"))

    # A snapshot of what is attached needs only its difference to what the other side has of that volume.
    await old.driver.create_snapshot(old.volume("data"), "s")
    wanted = {"d/s": "v@vd.1"}
    always = Subject(old.volume("v"), "v@3", "v@4", always=True, snapshots=wanted, attached=attached)
    assert await old.capture(always) == {"v@4"}
    async with aclosing(old.driver.generations.difference(old.pool, "v@vd.1", "v@4")) as chunks:
        assert b"data 2" not in b"".join([chunk async for chunk in chunks])
    assert await send(old, new, ("v@4", "v@3"), ("v@vd.1", "v@4")) == {"v@4": "", "v@vd.1": ""}
    assert (new.place / "v@vd.1" / "file").read_text() == "data 2"
    async with aclosing(old.driver.generations.difference(old.pool, "v@4", "v@1", 0, "v@3")) as chunks:
        assert b"late 1" not in b"".join([chunk async for chunk in chunks]), "what it follows has no such volume"
    await generations.drop(new.pool, ["v@4", "v@vd.1"])

    (new.place / "v@3+").touch()  # it died while it made this one
    assert await generations.there(new.pool) == ["v@1", "v@2"]
    assert len(await new.driver.reconcile(new.pool)) == 4
    await generations.drop(new.pool, ["v@1", "v@2"])
    assert list(new.place.iterdir()) == []


async def test_volumes_that_belong_together_are_kept_as_they_were_at_one_moment(sides) -> None:
    """A program that knows the first number to be on the disk writes it into the second volume: nobody may see that one ahead."""
    side, _ = sides
    for name in ("v", "data"):
        await side.driver.create_volume(side.volume(name))
        side.file(name).write_text("0")
    ended = threading.Event()

    def count() -> None:
        number = 0
        while not ended.wait(0.01):
            number += 1
            for name in ("v", "data"):
                with side.file(name).open("r+") as file:
                    file.write(str(number))
                    file.flush()
                    os.fsync(file.fileno())

    counting = threading.Thread(target=count)
    counting.start()
    seen = []
    try:
        for number in range(12):
            subject = Subject(side.volume("v"), "", f"v@{number}", always=True, attached={"d": side.volume("data")})
            found = await side.driver.generations.capture(side.pool, [subject])
            if found.made:
                parts = (subject.new, part_of(subject.new, "d"))
                seen.append(tuple(int((side.place / part / "file").read_text()) for part in parts))
    finally:
        ended.set()
        counting.join()
    assert seen, "there was no moment at all"
    assert all(0 <= first - second <= 1 for first, second in seen), seen


async def test_what_is_compressed_arrives_so_and_what_has_grown_can_be_weighed(sides) -> None:
    """A quota counts what is left of a compressed file: 300 MiB became 820 MB on the member that a tenant moved to."""
    old, new = sides
    await old.driver.create_volume(old.volume("v"))
    with old.file("v").open("wb") as file:
        os.setxattr(file.fileno(), "btrfs.compression", b"zstd")
        file.write(b"a" * (16 << 20))
        file.flush()
        os.fsync(file.fileno())
        os.removexattr(file.fileno(), "btrfs.compression")
    assert sum([len(chunk) async for chunk in old.driver.send(old.volume("v"), "", "btrfs")]) < 1 << 20
    subprocess.run(["btrfs", "quota", "enable", new.driver.pool_path(new.pool)], check=True)
    await old.capture(Subject(old.volume("v"), "", "v@1"))
    await send(old, new, ("v@1", ""))
    assert (new.place / "v@1/file").read_bytes() == b"a" * (16 << 20)
    assert 0 < await new.driver.generations.weight(new.pool, "v@1") < 1 << 20


async def test_why_nothing_was_kept_names_no_path_of_the_host(sides, monkeypatch):
    def fail(*_):
        raise OSError(36, "File name too long", str(side.place))

    side = sides[0]
    await side.driver.create_volume(side.volume("v"))
    monkeypatch.setattr("incus_actors.drivers.storage.btrfs.capture._keep", fail)
    found = await side.driver.generations.capture(side.pool, [Subject(side.volume("v"), "", "v@1")])
    assert found.failed == {"v@1": "File name too long"}
