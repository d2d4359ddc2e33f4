"""What dead servers left behind is known by a key that tenants can't write, and is not believed to be what they left."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from instance_kit import Machine, machines
from msgspec.structs import replace

from incus_actors.actors.copies.losers import Losers
from incus_actors.actors.instances import disks
from incus_actors.errors import BadRequestError, NotFoundError
from incus_actors.model.instances import InstanceSource
from incus_actors.model.volumes import VolumesPost
from incus_actors.services.protection.lost import LostVolumes
from incus_actors.services.storage.volume_tools import VolumeAddress, VolumeTools

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with machines(tmp_path) as (found,):
        config = {"user.actors.lost_from": "db", "user.actors.lost_since": "2026-12-20T09:00:00Z", "size": "5MiB"}
        await found.volumes.life.create("local", "default", VolumesPost(name="db.lost-20261220-0900", config=config))
        yield found


async def test_a_volume_that_only_says_so_is_not_lost(machine: Machine) -> None:
    lost = LostVolumes(machine.host, machine.server.actors, machine.instances.creator)
    assert lost.all_of() == []
    with pytest.raises(NotFoundError, match="There is no such lost volume"):
        await lost.restore(1, "db")


async def test_nothing_strange_comes_into_the_instance_that_is_made_of_one(machine: Machine) -> None:
    """Who may have volumes can attach it, and write to it."""
    lost = LostVolumes(machine.host, machine.server.actors, machine.instances.creator)
    await machine.execute(
        "INSERT INTO storage_volumes_config (storage_volume_id, key, value) VALUES (1, 'volatile.actors.lost', '1')"
    )
    tree = machine.server.directory / "storage-pools/local/custom/default_db.lost-20261220-0900"
    (tree / "rootfs").mkdir()
    (tree / "rootfs/su").write_text("x")
    (tree / "rootfs/su").chmod(0o4755)
    os.mkfifo(tree / "idmap")
    (tree / "idmap.new").symlink_to("/etc/hostname")
    tree.chmod(0o755)
    (one,) = lost.all_of()
    assert (one.instance, one.name) == ("db", "db.lost-20261220-0900")
    await machine.execute("DELETE FROM storage_volumes_config WHERE key = 'user.actors.lost_since'")
    nonsense = "INSERT INTO storage_volumes_config (storage_volume_id, key, value) VALUES (1, ?, 'x')"
    await machine.execute(nonsense, "user.actors.lost_since")
    assert await lost.files(one.id), "a time that is none means all files"
    assert await lost.restore(one.id, "db") == "db"
    assert machine.instances.life.record("default", "db").devices["root"]["size"] == "5MiB", "limits.disk needs one"
    volume = machine.volume("db")
    assert {path.name for path in volume.iterdir()} == {"rootfs", "apply-template"}
    assert volume.stat().st_mode & 0o777 == 0o700, "users of the host could run what is root's in it"


async def test_a_root_disk_is_not_shared_with_those_who_share_volumes(machine: Machine) -> None:
    host, actors = machine.host, machine.server.actors
    await machine.execute("INSERT INTO projects (id, name) VALUES (2, 'mine'), (3, 'other')")
    await machine.create("c1", source=InstanceSource(type="none"))
    record = host.record(1)
    await Losers(host, actors).keep(replace(record, project="mine", project_id=2), host.volume_of(record), None)
    lost = LostVolumes(host, actors, machine.instances.creator)
    (one,) = lost.all_of()
    assert (one.project, one.owner) == ("default", "mine")
    tools = VolumeTools(host, actors, machine.server.identity)
    disk = {"type": "disk", "pool": "local", "source": one.name, "path": "/mnt"}
    disks.check(host, "mine", "d", disk)
    assert tools.find(VolumeAddress("local", "mine", "custom", one.name, limited=True)).project == "default"
    for project in ("other", "default"):
        with pytest.raises(BadRequestError, match="root disk of an instance of another project"):
            disks.check(host, project, "d", disk)
        with pytest.raises(NotFoundError):
            tools.find(VolumeAddress("local", project, "custom", one.name, limited=True))
    (
        host.volume_path(disks.spec_of(host, tools.find(VolumeAddress("local", "default", "custom", one.name))))
        / "rootfs"
    ).mkdir(exist_ok=True)
    await lost.restore(one.id, "old")
    assert host.database().scalar("SELECT project_id FROM instances WHERE name = 'old'") == 2
