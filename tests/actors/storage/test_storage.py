"""StorageActor: one piece of work per volume at a time, errors are answers, leftovers go at the start."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from instance_kit import machines, until

from incus_actors.actors.host import STORAGE_PATH
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.actors.storage import pool_watch
from incus_actors.actors.storage.early import EARLY_MAX, EarlyTrees
from incus_actors.actors.storage.messages import (
    CheckPool,
    CreatePool,
    CreateVolume,
    DeletePool,
    DeleteSnapshot,
    DeleteVolume,
    PoolUsage,
    RenameVolume,
    RestoreSnapshot,
)
from incus_actors.actors.storage.storage import StorageActor
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import BadRequestError, MemberError, UnavailableError
from incus_actors.tasks import spawn


class SlowStorage:
    """A storage driver that records who works at the same time."""

    caches_images = False
    unpacks_early = False

    def __init__(self) -> None:
        self.busy: list[str] = []
        self.together: list[tuple[str, ...]] = []
        self.gate = asyncio.Event()
        self.reconciled: list[str] = []

    async def _work(self, volume: VolumeSpec) -> None:
        self.busy.append(volume.name)
        self.together.append(tuple(sorted(self.busy)))
        await self.gate.wait()
        self.busy.remove(volume.name)

    async def create_volume(self, volume: VolumeSpec, image: Any = None, *, progress: Any = None) -> Path:
        await self._work(volume)
        return Path("/made")

    async def delete_volume(self, volume: VolumeSpec) -> None:
        await self._work(volume)

    async def rename_volume(self, volume: VolumeSpec, new: VolumeSpec) -> None:
        raise OSError(28, "No space left on device")

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        raise RecursionError("maximum recursion depth exceeded")

    async def activate_pool(self, pool: PoolSpec) -> None:
        """It is always there."""

    async def reconcile(self, pool: PoolSpec) -> list[str]:
        self.reconciled.append(pool.name)
        return ["removed something"]


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        yield one


def volume(name: str) -> VolumeSpec:
    return VolumeSpec(PoolSpec("local", "slow"), name)


async def test_work_on_one_volume_waits_for_the_other(machine):
    slow = SlowStorage()
    machine.host.storage["slow"] = slow
    ref = machine.server.actors.ref(STORAGE_PATH)
    asks = [
        spawn(ref.ask(message, deadline_s=5), name="test")
        for message in (
            CreateVolume(volume("a"), None),
            DeleteVolume(volume("a")),
            CreateVolume(volume("b"), None),
            CreateVolume(volume("c"), None),
        )
    ]
    await until(lambda: len(slow.busy) == 2)
    await asyncio.sleep(0.01)
    assert slow.together == [("a",), ("a", "b")]  # two unpack at a time, and nothing else touches "a"
    slow.gate.set()
    assert (await asyncio.gather(*asks))[0] == Path("/made")


async def test_nobody_waits_behind_a_tenants_launches(machine):
    """Two were made at a time, whoever had ordered how many: a hundred of one tenant's kept everybody else's waiting for an hour."""
    slow = machine.host.storage["slow"] = SlowStorage()
    await machine.execute("INSERT INTO projects (id, name, description) VALUES (7, 'one', ''), (8, 'two', '')")
    await machine.execute(
        "INSERT INTO projects_config (project_id, key, value) VALUES (7, 'restricted', 'true'), (8, 'restricted', 'true')"
    )
    ref = machine.server.actors.ref(STORAGE_PATH)

    def ask(name: str, project: str) -> asyncio.Task[object]:
        made = CreateVolume(VolumeSpec(PoolSpec("local", "slow"), name, project), None)
        return spawn(ref.ask(made, deadline_s=20), name=name)

    asks = [ask(f"a{number}", "one") for number in range(5)]
    await until(lambda: slow.busy == ["a0"])
    asks += [ask("b", "two"), ask("c", "default"), ask("d", "default")]
    await until(lambda: set(slow.busy) == {"a0", "b", "c", "d"})
    slow.gate.set()
    await asyncio.gather(*asks)


async def test_a_failing_machine_is_an_answer_and_the_actor_lives(machine):
    machine.host.storage["slow"] = SlowStorage()
    ref = machine.server.actors.ref(STORAGE_PATH)
    with pytest.raises(DriverError, match="No space left on device"):
        await ref.ask(RenameVolume(volume("a"), volume("b")), deadline_s=5)
    with pytest.raises(BadRequestError, match='Failed loading storage driver "zfs"'):
        await ref.ask(PoolUsage(PoolSpec("p", "zfs")), deadline_s=5)
    assert (await ref.ask(PoolUsage(PoolSpec("local")), deadline_s=5)).total_bytes > 0
    with pytest.raises(MemberError, match=r"^Internal error: RecursionError"):  # it ended the work on all others
        await ref.ask(DeleteSnapshot(volume("a"), "deep"), deadline_s=5)


async def test_whatever_becomes_of_an_image_that_nobody_waits_for_ends_nothing():
    """Its refusal did, when the instance was given up meanwhile: everybody's work on volumes was interrupted."""
    image, dropped = SimpleNamespace(arrival=SimpleNamespace(reading=nullcontext)), []

    async def arriving(_fingerprint: str) -> Any:
        return image

    async def refused(*_: object) -> Path:
        raise MemberError("Failed to unpack the image: its backup.yaml is a directory")

    async def unpacked(*_: object) -> Path:
        return Path("/tree")

    async def stuck(tree: Path) -> None:
        dropped.append(tree)
        raise DriverError("Device or resource busy")

    early, pool = EarlyTrees(cast(Any, SimpleNamespace(arriving=arriving))), PoolSpec("local")
    for unpack in (refused, unpacked):
        early.expect(cast(Any, SimpleNamespace(unpacks_early=True, unpack_early=unpack, drop_early=stuck)), pool, "f")
        await asyncio.sleep(0)  # it has been unpacked
        await early.forget(pool, "f")
    assert dropped == [Path("/tree")]


async def test_however_many_images_come_few_are_unpacked_meanwhile():
    """A tenant's image server had a hundred programs unpack at a time, each with as much memory as its image wanted."""
    image, begun, end = (
        SimpleNamespace(arrival=SimpleNamespace(reading=nullcontext, is_sound=True)),
        [],
        asyncio.Event(),
    )

    async def arriving(_fingerprint: str) -> Any:
        return image

    async def unpack(*_: object) -> Path:
        begun.append(1)
        await end.wait()
        return Path("/tree")

    early, pool = EarlyTrees(cast(Any, SimpleNamespace(arriving=arriving))), PoolSpec("local")
    for number in range(9):
        early.expect(cast(Any, SimpleNamespace(unpacks_early=True, unpack_early=unpack)), pool, str(number))
    await asyncio.sleep(0)  # they have begun to come
    assert await early.take(pool, cast(Any, SimpleNamespace(fingerprint="8")), None) is None, "that is unpacked in turn"
    assert len(begun) == EARLY_MAX
    end.set()
    assert await early.take(pool, cast(Any, SimpleNamespace(fingerprint="0")), None) == Path("/tree")


async def test_pools_come_and_go(machine):
    ref = machine.server.actors.ref(STORAGE_PATH)
    made = await ref.ask(CreatePool(PoolSpec("second")), deadline_s=5)
    assert Path(made["source"]).is_dir()
    await ref.ask(DeletePool(PoolSpec("second", config=made)), deadline_s=5)
    assert not Path(made["source"]).exists()


async def test_a_pool_without_its_driver_is_removed_only_where_nothing_was_made_of_it(machine):
    ref = machine.server.actors.ref(STORAGE_PATH)
    pool = PoolSpec("p", "lvm")
    with pytest.raises(BadRequestError, match='Failed loading storage driver "lvm"'):
        await ref.ask(CreatePool(pool), deadline_s=5)
    await ref.ask(DeletePool(pool), deadline_s=5)
    for trace in ("storage-pools/p", "disks/p.img"):
        path = machine.host.directory / trace
        path.mkdir(parents=True)
        with pytest.raises(BadRequestError, match='Failed loading storage driver "lvm"'):
            await ref.ask(DeletePool(pool), deadline_s=5)
        path.rmdir()


async def test_leftovers_go_at_the_start_also_if_one_pool_is_broken(machine):
    slow = SlowStorage()
    machine.host.storage["slow"] = slow

    async def broken(pool: PoolSpec) -> list[str]:
        raise DriverError("the disk is gone")

    machine.storage.reconcile = broken
    await machine.execute("INSERT INTO storage_pools (name, driver, state) VALUES ('s', 'slow', 1)")
    await machine.execute("INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (2, 1, 1)")
    await machine.restart()
    assert slow.reconciled == ["s"]


async def test_a_missing_pool_is_a_warning_until_it_is_back_or_gone(machine, monkeypatch):
    monkeypatch.setattr(pool_watch, "AGAIN_S", 0.02)
    slow = machine.host.storage["slow"] = SlowStorage()
    away = {"s", "t"}

    async def activate(pool: PoolSpec) -> None:
        if pool.name in away:
            raise DriverError("the disk is gone")

    slow.activate_pool = activate
    for number, name in enumerate("st", 2):
        await machine.execute(f"INSERT INTO storage_pools (name, driver, state) VALUES ('{name}', 'slow', 1)")
        await machine.execute(
            f"INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES ({number}, 1, 1)"
        )
    await machine.restart()

    def warnings() -> dict[str, int]:
        rows = machine.server.database.query("SELECT last_message, status FROM warnings ORDER BY entity_id")
        return {str(row[0]): int(row[1]) for row in rows}

    await until(lambda: warnings() == {"s: the disk is gone": 1, "t: the disk is gone": 1})
    with pytest.raises(UnavailableError, match="Storage pool is unavailable on this server"):
        await machine.server.actors.ref(STORAGE_PATH).ask(CheckPool(PoolSpec("s", "slow")), deadline_s=5)
    away.remove("s")
    await until(lambda: warnings() == {"s: the disk is gone": 3, "t: the disk is gone": 1})
    await machine.server.actors.ref(STORAGE_PATH).ask(CheckPool(PoolSpec("s", "slow")), deadline_s=5)
    await machine.execute("DELETE FROM storage_pools WHERE name = 't'")
    await until(lambda: warnings() == {"s: the disk is gone": 3, "t: the disk is gone": 3})


async def test_unpacked_images_go_under_the_lock_of_those_who_use_them(machine):
    slow = SlowStorage()
    machine.host.storage["slow"] = slow
    gone = []

    async def delete_image(pool: PoolSpec, fingerprint: str) -> None:
        gone.append((pool.name, fingerprint))

    slow.delete_image = delete_image
    image = VolumeSpec(PoolSpec("local", "slow"), "2c26", kind="image")
    await machine.server.actors.ref(STORAGE_PATH).ask(DeleteVolume(image), deadline_s=5)
    assert (gone, slow.busy) == ([("local", "2c26")], [])


async def test_a_restore_does_not_wait_for_the_old_files_to_go(machine, monkeypatch):
    storage, actor = machine.storage, machine.server.actors.ref(STORAGE_PATH)
    one, may_go, drop = VolumeSpec(PoolSpec("local", "dir"), "v"), asyncio.Event(), storage.drop_tree
    path = await storage.create_volume(one)
    await storage.create_snapshot(one, "s")
    (path / "later").touch()

    async def slowly(tree: Path) -> None:
        await may_go.wait()
        await drop(tree)

    monkeypatch.setattr(storage, "drop_tree", slowly)
    await actor.ask(RestoreSnapshot(one, "s"), deadline_s=60)
    assert not (path / "later").exists()
    may_go.set()
    await until(lambda: list(path.parent.iterdir()) == [path])


@pytest.mark.parametrize("has_pool", [True, False])
async def test_a_driver_that_works_only_later_needs_no_restart(machine, monkeypatch, has_pool):
    monkeypatch.setattr(pool_watch, "AGAIN_S", 0.01)
    late, works, usable_when_tidied = SlowStorage(), {}, []
    late.activate_pool = AsyncMock()
    late.reconcile = AsyncMock(side_effect=lambda _: usable_when_tidied.append("late" in machine.host.storage) or [])
    late.create_pool = AsyncMock(return_value={})
    if has_pool:
        await machine.execute("INSERT INTO storage_pools (name, driver, state) VALUES ('s', 'late', 1)")
        await machine.execute("INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (2, 1, 1)")
    await machine.server.actors.stop_child(STORAGE_PATH)
    spec = ChildSpec(STORAGE_PATH, lambda: StorageActor(machine.host, AsyncMock(side_effect=works.get)))
    storage, create = await machine.server.actors.start_child(spec), CreatePool(PoolSpec("t", "late"))
    with pytest.raises(BadRequestError, match="Unknown storage driver"):
        await storage.ask(create, deadline_s=5)
    works["late"] = late
    await until(lambda: not has_pool or "late" in machine.host.storage)
    await storage.ask(create, deadline_s=5)
    await storage.ask(CheckPool(PoolSpec("s", "late")), deadline_s=5)
    assert usable_when_tidied == [False] * has_pool
