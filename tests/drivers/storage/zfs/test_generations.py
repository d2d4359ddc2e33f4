"""What ZFS says of snapshots, and what follows from it for generations; with real pools they are in test_driver.py."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import CommandError
from incus_actors.drivers.storage.generations import Subject
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.zfs import generations
from incus_actors.drivers.storage.zfs.driver import ZfsStorage
from incus_actors.drivers.storage.zfs.generations import ZfsGenerations
from incus_actors.drivers.storage.zfs.lines import Line, parse, snapshot_of, written_since
from incus_actors.drivers.storage.zfs.receiver import ZfsReceiver
from incus_actors.errors import BadRequestError

#: As OpenZFS answers: the volume itself, then its snapshots
LISTED = """tank/containers/c1\t-\t8192
tank/containers/c1@copy-7-ab:3.1-x\t-\t122880
tank/containers/c1@snapshot-s0\t7-ab@s5-z\t0
"""


def test_snapshots_are_generations_by_their_name_or_their_property() -> None:
    volume, copy, users = parse(LISTED)
    assert [line.generation for line in (volume, copy, users)] == ["", "7-ab@3.1-x", "7-ab@s5-z"]
    assert copy.full == f"tank/containers/c1@{snapshot_of('7-ab@3.1-x')}"
    assert parse("d@snapshot-s1\t-\n") == [Line("d", "snapshot-s1", "")], "zfs-fuse tells no sizes"


def test_what_was_written_since_a_snapshot_counts_all_that_came_after_it() -> None:
    volume, copy, users = parse(LISTED)
    assert written_since([users, volume]) == 8192
    assert written_since([users]) == 0
    assert written_since([users, Line("d", "", "")]) is None, "nobody knows"
    assert copy.written == 122880


POOL = PoolSpec("tank", "zfs")


class Zfs:
    """What the programs answer. `there`: generation → dataset; `destroyed`: datasets that were removed."""

    info = SimpleNamespace(version="fuse")

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, there: dict[str, str]) -> None:
        (directory / "replicas").mkdir()
        self.directory, self.there, self.destroyed = directory, there, list[str]()
        monkeypatch.setattr(generations, "run", self.run)
        monkeypatch.setattr(generations.tools, "run", self.run)
        monkeypatch.setattr(generations.tools, "exists", self.exists)
        monkeypatch.setattr(generations.commands, "feed", self.feed)

    async def run(self, *argv: str) -> str:
        named = [word for word in argv if word.startswith("tank/containers/")] if argv[1] == "list" else []
        for dataset in named:
            if not await self.exists(dataset):
                raise CommandError(argv, 1, f"cannot open '{dataset}': dataset does not exist")
        return "".join(f"{dataset}@{snapshot_of(name)}\t-\n" for name, dataset in self.there.items())

    async def exists(self, name: str) -> bool:
        return name in self.there.values() or not name.startswith("tank/containers/")

    async def feed(self, chunks: AsyncIterator[bytes], *argv: str) -> None:
        async for _ in chunks:
            pass

    async def destroy(self, dataset: str) -> None:
        self.destroyed.append(dataset)

    def root(self, pool: PoolSpec) -> str:
        return pool.name

    def pool_path(self, pool: PoolSpec) -> Path:
        return self.directory

    def dataset(self, volume: VolumeSpec) -> str:
        return f"tank/containers/{volume.name}"


async def test_a_volume_s_own_snapshots_say_whose_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    zfs: Any = Zfs(tmp_path, monkeypatch, {"7-ab@3.1-x": "tank/containers/c1", "7-ab@3.2-x": "tank/containers/c1"})
    assert set(await ZfsGenerations(zfs).whose(VolumeSpec(POOL, "c1"))) == {"7-ab"}


async def test_a_volume_whose_generations_go_while_it_becomes_a_copy_goes_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It stayed for ever, and counted for nobody: a tenant could fill the pool by moving an instance to and fro."""
    zfs: Any = Zfs(tmp_path, monkeypatch, {"7-ab@3.1-x": "tank/containers/c1"})

    async def unmount(_: str) -> None:
        zfs.there.clear()

    zfs.unmount = unmount
    assert await ZfsGenerations(zfs).retire(VolumeSpec(POOL, "c1"))
    assert [name.rpartition("/")[0] for name in zfs.destroyed] == ["tank/replicas"]


@pytest.mark.parametrize("name", ["a@b", "a#b", "a%b", "a,b", "a\nb", "ä"])
async def test_names_lead_to_no_other_dataset_nor_to_several_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """A tenant's volume "a@b" was the snapshot "b" of "a", and "s0%snapshot-s9" all between them."""
    driver, volume = ZfsStorage(tmp_path), VolumeSpec(POOL, "data", kind="custom")
    monkeypatch.setattr("incus_actors.drivers.storage.zfs.driver.run", lambda *argv: pytest.fail(str(argv)))
    monkeypatch.setattr(generations.tools, "exists", lambda found: pytest.fail(found))
    if "\n" not in name:  # that is no volume's name anywhere
        with pytest.raises(BadRequestError, match="Invalid storage volume name"):
            await driver.create_volume(VolumeSpec(POOL, name, kind="custom"))
        await driver.delete_volume(VolumeSpec(POOL, name, kind="custom"))
    with pytest.raises(BadRequestError, match="Invalid snapshot name"):
        await driver.create_snapshot(volume, name)
    await driver.delete_snapshot(volume, name)
    receiver = ZfsReceiver(driver, volume, "tar", "tank/work", tmp_path, moves=False)
    with pytest.raises(BadRequestError, match="Invalid snapshot name"):  # on btrfs it could have that name
        await receiver.receive(name, cast("Any", None))


async def test_a_copy_that_breaks_off_while_it_comes_anew_leaves_the_one_that_is_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its snapshots had come, the volume had not: the owner is dead, and the old copy is all that there is."""
    zfs: Any = Zfs(tmp_path, monkeypatch, {"7-ab@3.1-x": "tank/replicas/old"})

    async def snapshot() -> AsyncIterator[bytes]:
        yield b"\nstream"

    async def parts() -> AsyncIterator[tuple[str, AsyncIterator[bytes]]]:
        yield "7-ab@s5-z", snapshot()
        raise DriverError("The stream of a volume ended early")

    with pytest.raises(DriverError, match="ended early"):
        await ZfsGenerations(zfs).take_in(POOL, parts())
    (gone,) = zfs.destroyed
    assert gone != "tank/replicas/old"


async def test_a_volume_that_is_missing_keeps_no_other_from_being_captured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    zfs: Any = Zfs(tmp_path, monkeypatch, {"7-ab@3.1-x": "tank/containers/c1"})
    subjects = [Subject(VolumeSpec(POOL, name), "", f"{name}@1.1-x") for name in ("c1", "c2")]
    found = await ZfsGenerations(zfs).capture(POOL, subjects)
    assert (set(found.made), set(found.failed)) == ({"c1@1.1-x"}, {"c2@1.1-x"})


async def test_two_may_be_the_first_to_keep_copies_in_a_pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One makes copies, the other takes some in."""
    zfs: Any = Zfs(tmp_path, monkeypatch, {})
    (tmp_path / "replicas").rmdir()
    found = ZfsGenerations(zfs)

    async def slow(_name: str) -> bool:
        await asyncio.sleep(0)
        return True

    monkeypatch.setattr(generations.tools, "exists", slow)
    await asyncio.gather(found.capture(POOL, []), found.capture(POOL, []))
