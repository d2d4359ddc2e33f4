"""Changes of volumes that fail, or whose daemon dies behind a commit: they are done as a whole, or not at all."""

from __future__ import annotations

import asyncio

import pytest
from instance_kit import ignore, until

from incus_actors.drivers.storage import trees
from incus_actors.errors import MemberError
from incus_actors.model.volumes import SnapshotsPost, VolumePost, VolumePut, VolumeSource, VolumesPost
from incus_actors.state.queries import plans
from incus_actors.state.queries import volumes as queries
from incus_actors.tasks import spawn

from .test_copies import pytestmark, second_pool
from .volumes_kit import at, make, on_disk

__all__ = ["pytestmark"]


async def killed(machine, monkeypatch, work, when, check):
    """Nothing of `work` goes on behind the commit after which `when` holds; `check` what the next daemon has made of that."""
    consensus, dead = machine.server.consensus, asyncio.Event()
    propose = consensus.propose

    async def last(*given, **more):
        outcome = await propose(*given, **more)
        if not dead.is_set() and when():
            dead.set()
            await asyncio.Event().wait()
        return outcome

    monkeypatch.setattr(consensus, "propose", last)
    working = spawn(asyncio.wait_for(asyncio.gather(work, return_exceptions=True), 60), name="killed")
    await until(dead.is_set)
    await machine.restart(machine.host.claims.clear)
    await until(lambda: not plans.plans(machine.database))
    found = check()
    working.cancel()
    await asyncio.wait({working})
    return found


async def test_a_moved_volume_is_in_one_place(machine, monkeypatch):
    def pools():
        return [row.pool for row in queries.volumes(machine.database, type_="custom") if not row.phase]

    await second_pool(machine)
    await make(machine)
    moving = machine.volumes.copies.move(at("v1"), VolumePost(name="v1", pool="other"), ignore)
    assert await killed(machine, monkeypatch, moving, lambda: "other" in pools(), pools) == ["other"]


async def test_a_disk_gets_the_size_that_its_row_says(machine, monkeypatch):
    await make(machine, content="block", size="1MiB")
    life, disk = machine.volumes.life, machine.server.directory / "storage-pools/local/custom/default_v1/root.img"
    growing = life.update(at("v1"), VolumePut(config={"size": "2MiB"}))
    found = await killed(machine, monkeypatch, growing, lambda: life.get(at("v1")).config["size"] == "2MiB", disk.stat)
    assert found.st_size == 2 << 20


async def test_a_restore_with_a_size_that_a_disk_cannot_get_restores_nothing(machine):
    await make(machine, content="block", size="2MiB")
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s0"))
    disk = machine.server.directory / "storage-pools/local/custom/default_v1/root.img"
    with disk.open("r+b") as file:
        file.write(b"new")
    with pytest.raises(MemberError, match="cannot be shrunk"):
        await machine.volumes.life.update(at("v1"), VolumePut(restore="s0", config={"size": "1MiB"}))
    assert disk.read_bytes()[:3] == b"new"


async def test_a_refresh_from_a_larger_disk_costs_no_snapshot(machine):
    for name, size in (("v1", "1MiB"), ("v2", "2MiB")):
        await machine.execute("UPDATE storage_volumes_snapshots SET creation_date = '2020-01-01T00:00:00Z'")
        await make(machine, name, "block", size=size)
        await machine.volumes.snapshots.create(at(name), SnapshotsPost(name="s0"))
    post = VolumesPost(name="v1", source=VolumeSource(type="copy", name="v2", pool="local", refresh=True))
    with pytest.raises(MemberError) as refused:
        await machine.volumes.copies.refresh("local", "default", post, ignore)
    assert machine.volumes.snapshots.names(at("v1")) == ["s0"]
    assert "is smaller than its source" in str(refused.value)


async def test_growing_that_was_given_up_does_not_overtake_the_next_change(machine, monkeypatch):
    """The volume had the large quota for good, and its project counted the small one."""
    await make(machine, size="2MiB")
    life, consensus, sizes = machine.volumes.life, machine.server.consensus, []
    propose = consensus.propose

    async def limit(_pool, _path, size):
        sizes.append(size >> 20)
        await until(
            lambda: (
                size > 1 << 20
                or not any((plan.kind, plan.step) == ("volume.grow", "") for plan in plans.plans(machine.database))
            )
        )

    async def hung_up(*given, **more):
        monkeypatch.setattr(consensus, "propose", propose)
        await propose(*given, **more)
        raise asyncio.CancelledError

    monkeypatch.setattr(machine.storage, "limit", limit)
    monkeypatch.setattr(consensus, "propose", hung_up)
    with pytest.raises(asyncio.CancelledError):
        await life.update(at("v1"), VolumePut(config={"size": "900MiB"}))
    await life.update(at("v1"), VolumePut(config={"size": "1MiB"}))
    await until(lambda: not plans.plans(machine.database))
    assert (life.get(at("v1")).config["size"], sizes[-1]) == ("1MiB", 1)


@pytest.fixture
def quotas(machine, monkeypatch):
    """The MiB that volumes were limited to, by a pool that refuses three."""
    sizes = []

    async def resize_volume(_volume, size):
        if size == 3 << 20:
            raise MemberError("not this size")
        sizes.append(size >> 20)

    monkeypatch.setattr(machine.storage, "resize_volume", resize_volume)
    return sizes


async def test_shrinking_that_dies_before_its_commit_is_taken_back_for_good(machine, monkeypatch, quotas):
    await make(machine, size="2MiB")
    life, consensus, late = machine.volumes.life, machine.server.consensus, []
    propose = consensus.propose

    async def dying(transaction, **more):
        if quotas and not late:
            late.append(transaction)
            await asyncio.Event().wait()
        return await propose(transaction, **more)

    monkeypatch.setattr(consensus, "propose", dying)
    shrinking = asyncio.gather(life.update(at("v1"), VolumePut(config={"size": "1MiB"})), return_exceptions=True)
    await until(lambda: late)
    await machine.restart(machine.host.claims.clear)
    await until(lambda: not plans.plans(machine.database))
    assert quotas == [1, 2]
    await propose(late[0])  # it would count for less than it can hold
    assert life.get(at("v1")).config["size"] == "2MiB"
    await shrinking


@pytest.mark.parametrize("size", ["2MiB", "4MiB"])
@pytest.mark.usefixtures("quotas")
async def test_a_restore_with_a_size_that_the_pool_refuses_restores_nothing(machine, size):
    await make(machine, size=size)
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s0"))
    (file := machine.server.directory / "storage-pools/local/custom/default_v1/new").touch()
    with pytest.raises(MemberError, match="not this size"):
        await machine.volumes.life.update(at("v1"), VolumePut(restore="s0", config={"size": "3MiB"}))
    assert file.exists()


async def test_a_restore_that_the_pool_refuses_leaves_the_size(machine, quotas):
    await make(machine, size="2MiB")
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s0"))
    (machine.server.directory / "storage-pools/local/custom-snapshots/default_v1/s0").rmdir()
    with pytest.raises(MemberError, match="is missing"):
        await machine.volumes.life.update(at("v1"), VolumePut(restore="s0", config={"size": "1MiB"}))
    assert (machine.volumes.life.get(at("v1")).config["size"], quotas) == ("2MiB", [1, 2])


async def test_a_rename_that_fails_leaves_the_snapshots_with_their_volume(machine, monkeypatch):
    await make(machine)
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s0"))
    before, move = on_disk(machine), trees.move

    async def only_snapshots(path, target):
        if path.parent.name == "custom":
            raise OSError(16, "busy")
        await move(path, target)

    monkeypatch.setattr(trees, "move", only_snapshots)
    with pytest.raises(MemberError, match="busy"):
        await machine.volumes.life.rename(at("v1"), VolumePost(name="v2"))
    assert on_disk(machine) == before
