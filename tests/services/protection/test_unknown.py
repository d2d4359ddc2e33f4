"""Volumes that no database knows any more come back where they are, instances as they were configured."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from instance_kit import Machine, machines

from incus_actors.actors.host import STORAGE_PATH
from incus_actors.actors.plans.plans import Plans
from incus_actors.errors import MemberError
from incus_actors.model.instances import InstanceSnapshotsPost, InstanceStatePut
from incus_actors.model.resources import PoolsPost
from incus_actors.model.volumes import SnapshotsPost, VolumesPost
from incus_actors.services.instances.backups.notes import InstanceNotes
from incus_actors.services.protection.unknown import UnknownVolumes
from incus_actors.services.storage.pool_keeper import PoolKeeper, StorageActorPools
from incus_actors.services.storage.pools import StoragePoolService
from incus_actors.services.storage.volume_tools import VolumeAddress

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with machines(tmp_path) as (found,):
        await found.add_image()
        yield found


def unknown(machine: Machine) -> UnknownVolumes:
    server = machine.server
    about = {"consensus": server.consensus, "database": server.database, "identity": server.identity}
    backend = StorageActorPools(server.actors.ref(STORAGE_PATH))
    keeper = PoolKeeper(**about, backend=backend, drivers=frozenset({"dir"}))
    pools = StoragePoolService(
        **about, keeper=keeper, plans=Plans(machine.host, server.actors), lifecycle=machine.host.lifecycle
    )
    return UnknownVolumes(machine.host, server.actors, machine.instances.imports, pools)


async def lose(machine: Machine, old: Path) -> None:
    """Make a pool that a lost database knew: a configured instance with a snapshot, one of which nothing is noted, and two volumes."""
    await machine.create("c1", config={"user.color": "red"}, description="mine")
    await machine.create("c2")
    snapshots, volumes = machine.instances.snapshots, machine.volumes
    await snapshots.create("default", "c1", InstanceSnapshotsPost(name="s1"))
    await InstanceNotes(machine.host, machine.instances.backups).write(machine.instances.life.record("default", "c1"))
    await volumes.life.create("local", "default", VolumesPost(name="v_1"))
    await volumes.snapshots.create(VolumeAddress("local", "default", "custom", "v_1"), SnapshotsPost(name="q"))
    disk = VolumesPost(name="disk", content_type="block", config={"size": "1MiB"})
    await volumes.life.create("local", "default", disk)
    shutil.copytree(machine.server.directory / "storage-pools/local", old, symlinks=True)
    (old / "buckets").mkdir()  # as in the pool of a real Incus
    for name in ("c1", "c2"):
        await machine.instances.life.delete("default", name)
    for name in ("v_1", "disk"):
        await volumes.life.delete(VolumeAddress("local", "default", "custom", name))


async def test_a_pool_comes_back_with_all_that_is_in_it(machine: Machine, tmp_path: Path) -> None:
    await lose(machine, tmp_path / "old")
    pools = [PoolsPost(name="local"), PoolsPost(name="old", driver="dir", config={"source": str(tmp_path / "old")})]
    found = await unknown(machine).look(pools)
    assert [(one.type, one.name, one.project, one.snapshot_count, one.pool) for one in found.volumes] == [
        ("volume", "disk", "default", 0, "old"),
        ("volume", "v_1", "default", 1, "old"),
        ("container", "c1", "default", 1, "old"),
        ("container", "c2", "default", 0, "old"),
    ]
    assert found.missing == []
    await unknown(machine).recover(pools)
    assert (await unknown(machine).look(pools)).volumes == []
    life, volumes = machine.instances.life, machine.volumes
    one, other = life.get("default", "c1"), life.get("default", "c2")
    assert (one.config["user.color"], one.description) == ("red", "mine")
    assert (one.devices["root"]["pool"], other.devices["root"]["pool"]) == ("old", "old")
    assert [row.name for row in machine.instances.snapshots.rows(life.record("default", "c1"))] == ["s1"]
    assert volumes.snapshots.names(VolumeAddress("old", "default", "custom", "v_1")) == ["q"]
    shown = volumes.life.get(VolumeAddress("old", "default", "custom", "disk"))
    assert (shown.content_type, shown.config) == ("block", {"size": "1048576"})
    await life.change_state("default", "c1", InstanceStatePut(action="start"))
    await life.change_state("default", "c1", InstanceStatePut(action="stop", force=True))
    await life.delete("default", "c1")
    assert not (tmp_path / "old/containers/c1").exists()


async def test_what_is_missing_is_said_first(machine: Machine, tmp_path: Path) -> None:
    old = tmp_path / "old"
    (old / "containers/blue_web").mkdir(parents=True)
    (old / "containers/web").mkdir()
    (old / "containers/web/backup.yaml").write_text("container: {name: web, architecture: x86_64, profiles: [big]}")
    (old / "containers/odd").mkdir()
    (old / "containers/odd/backup.yaml").write_text("[")  # says nothing
    (old / "custom/green_a_b").mkdir(parents=True)
    pool = PoolsPost(name="old", driver="dir", config={"source": str(old)})
    found = await unknown(machine).look([pool])
    assert found.missing == ['Profile "big" in project "default"', 'Project "blue"', 'Project "green"']
    assert [(one.project, one.name) for one in found.volumes] == [
        ("green", "a_b"),
        ("blue", "web"),
        ("default", "odd"),
        ("default", "web"),
    ]
    await machine.execute("INSERT INTO storage_pools (name, driver, state) VALUES ('later', 'dir', 0)", topic="storage")
    assert (await unknown(machine).look([PoolsPost(name="later", driver="dir")])).volumes == []
    for wrong, text in (
        (PoolsPost(name="x", driver="nope"), 'Failed to initialize unknown pool "x": Unknown driver'),
        (PoolsPost(name="x", driver="dir", config={"source": "/nowhere"}), 'Failed mounting pool "x": Source path'),
    ):
        with pytest.raises(MemberError) as refused:
            await unknown(machine).look([wrong])
        assert str(refused.value).startswith(text)
