"""What btrfs keeps for an open file counts for a tenant: a real pool under real actors and services."""

from __future__ import annotations

import os
from unittest.mock import AsyncMock

import pytest
from instance_kit import machines, served, until

from incus_actors.actors.storage import remains
from incus_actors.drivers.storage.btrfs import freeing
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import MemberError, UnavailableError
from incus_actors.model.volumes import SnapshotsPost, VolumePut, VolumesPost
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import disk_sizes

from .btrfs_kit import custom, run

pytestmark = pytest.mark.real

ONE = "/1.0/instances/c1"
ROOT = {"root": {"type": "disk", "path": "/", "pool": "p", "size": "20MiB"}}
STILL = "deleted or replaced volumes still take 12."


@pytest.fixture
async def everybody(tmp_path, driver, pool, monkeypatch):
    """The first of two members has the pool; the project may have 30 MiB."""
    monkeypatch.setattr(freeing, "FREED_S", 0.1)
    monkeypatch.setattr(remains, "LOOK_S", 0.05)
    async with machines(tmp_path, 2, clustered=True) as found:
        found[0].host.storage["btrfs"], execute = driver, found[0].execute
        await found[0].add_image()
        await execute("INSERT INTO storage_pools (id, name, driver, state) VALUES (7, 'p', 'btrfs', 1)")
        await execute("INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (7, 1, 1)")
        for pair in pool.config.items():
            await execute(
                "INSERT INTO storage_pools_config (storage_pool_id, node_id, key, value) VALUES (7, 1, ?, ?)", *pair
            )
        for pair in (
            ("restricted", "true"),
            ("restricted.snapshots", "allow"),
            ("restricted.cluster.target", "allow"),
            ("limits.disk", "30MiB"),
        ):
            await execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, ?, ?)", *pair)
        yield found


def held(driver, volume):
    file = (driver.volume_path(volume) / "held").open("wb", 0)
    file.write(os.urandom(12 << 20))
    return file


async def freed(machine, driver, pool) -> None:
    run("btrfs", "filesystem", "sync", driver.pool_path(pool))
    await until(lambda: not disk_sizes.remains(machine.database))


async def test_the_disk_of_a_deleted_instance_counts_on_all_members_and_after_a_restart(everybody, driver, pool):
    (one, other), post = everybody, VolumesPost(name="v", config={"size": "20MiB"})
    await one.create(devices=ROOT)
    with held(driver, VolumeSpec(pool, "c1")):
        async with served(one) as api:
            await api("DELETE", ONE)
        assert disk_sizes.remains(one.database), "before the answer"
        await one.restart()
        await until(lambda: not other.exists("c1"))
        with pytest.raises(MemberError, match=STILL):
            await other.volumes.life.create("local", "default", post)
    await freed(other, driver, pool)
    await other.volumes.life.create("local", "default", post)


async def test_who_is_over_his_limit_by_a_rebuild_leaves_no_more_remains(everybody, driver, pool):
    one, empty = everybody[0], {"source": {"type": "none"}}
    await one.create(devices=ROOT)
    async with served(one) as api:
        with held(driver, VolumeSpec(pool, "c1")):
            assert not (await api("POST", f"{ONE}/rebuild", empty))[1]["err"]
            assert STILL in str(await api("POST", f"{ONE}/rebuild", empty))
            assert STILL in str(await api("POST", f"{ONE}?target={everybody[1].host.location()}", {"migration": True}))
            await api("POST", f"{ONE}/snapshots", {"name": "s"})
            assert STILL in str(await api("PUT", ONE, {"restore": "s"}))
        await freed(one, driver, pool)
        assert not (await api("PUT", ONE, {"restore": "s"}))[1]["err"]


async def test_what_a_volume_was_counts_when_the_quorum_is_back(everybody, driver, pool, monkeypatch):
    one, address = everybody[0], VolumeAddress("p", "default", "custom", "v")
    life, refreshes = one.volumes.life, one.volumes.refreshes
    await life.create("p", "default", VolumesPost(name="v", config={"size": "20MiB"}))
    await one.volumes.snapshots.create(address, SnapshotsPost(name="s"))
    with held(driver, custom(pool, "v")):
        with monkeypatch.context() as patch:
            patch.setattr("incus_actors.actors.host.commit", AsyncMock(side_effect=UnavailableError("no quorum")))
            await life.update(address, VolumePut(restore="s"))
        await until(lambda: disk_sizes.remains(one.database))
        with pytest.raises(MemberError, match=STILL):
            await life.update(address, VolumePut(restore="s"))
        with pytest.raises(MemberError, match=STILL):
            await refreshes.refresh(refreshes.existing("p", "default", "v"), None, AsyncMock())
        await life.delete(address)


async def test_rows_of_what_is_no_more_count_for_nothing(everybody):
    one = everybody[0]
    for name in ("1/9/7/256", "1/1/9/256", "1/junk"):
        await one.execute("INSERT INTO counters (name, value) VALUES (?, ?)", f"remains/{name}", 1 << 30)
    assert not disk_sizes.remaining(one.database, 1)
    await one.restart()
    await until(lambda: [row.member_id for row in disk_sizes.remains(one.database)] == [9])
