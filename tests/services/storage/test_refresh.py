"""Which snapshots, and which size, a volume has after a refresh."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from instance_kit import ignore

from incus_actors.errors import MemberError
from incus_actors.model.volumes import SnapshotsPost, VolumeSource, VolumesPost

from .test_copies import pytestmark
from .volumes_kit import at, make

__all__ = ["pytestmark"]


async def refresh(machine):
    post = VolumesPost(name="v1", source=VolumeSource(type="copy", name="v2", pool="local", refresh=True))
    await machine.volumes.copies.copy_or_refresh("local", "default", post, ignore)


async def test_snapshots_of_one_name_and_second_are_told_apart(machine):
    pool = machine.server.directory / "storage-pools/local"
    for name in ("v1", "v2"):
        await make(machine, name)
        (pool / f"custom/default_{name}/file").write_text(name)
        await machine.volumes.snapshots.create(at(name), SnapshotsPost(name="s0"))
    await machine.execute("UPDATE storage_volumes_snapshots SET creation_date = '2020-01-01T00:00:00.' || id || 'Z'")
    await refresh(machine)
    assert (pool / "custom-snapshots/default_v1/s0/file").read_text() == "v2"


@pytest.mark.parametrize("owner", ["v1", "v2"])
async def test_a_snapshot_is_set_aside_under_a_name_that_is_free(machine, owner):
    snapshots, tools = machine.volumes.snapshots, machine.volumes.tools
    for name in ("v1", "v2"):
        await make(machine, name)
        await snapshots.create(at(name), SnapshotsPost(name="s0"))
    old = tools.snapshot(tools.find(at("v1")), "s0")
    await snapshots.create(at(owner), SnapshotsPost(name=f"replaced-{old.id}"))
    await refresh(machine)
    assert snapshots.names(at("v1")) == snapshots.names(at("v2"))


@pytest.mark.parametrize(("comes", "size"), [(1000, 1000), (0, 3000), (4000, 3000)])
async def test_an_iso_image_is_as_large_as_what_came_and_never_more_than_is_counted(machine, comes, size):
    await make(machine, "v1", "iso", size="3000")
    await make(machine, "v2", "iso", size="1000")
    custom = machine.server.directory / "storage-pools/local/custom"
    (custom / "default_v2/root.img").write_bytes(b"x" * comes)  # another server can send anything
    with pytest.raises(MemberError) if comes > size else nullcontext():
        await refresh(machine)
    assert (custom / "default_v1/root.img").stat().st_size == size
    assert machine.volumes.life.get(at("v1")).config == {"size": str(size)}
