"""Copies and moves of custom volumes: between pools, members and projects, whole or not at all."""

from __future__ import annotations

import asyncio
import contextlib
import os
from contextlib import asynccontextmanager

import pytest
from instance_kit import ignore, machines

from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.errors import (
    BadRequestError,
    ConflictError,
    ForbiddenError,
    MemberError,
    NotFoundError,
)
from incus_actors.model.volumes import SnapshotsPost, VolumePost, VolumeSource, VolumesPost
from incus_actors.services.storage.streams import choose_form, slowed
from incus_actors.services.storage.volume_tools import VolumeAddress

from .volumes_kit import listed

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


async def second_pool(machine, name="other") -> None:
    config = await machine.storage.create_pool(PoolSpec(name))
    if not machine.database.scalar("SELECT COUNT(*) FROM storage_pools WHERE name = ?", (name,)):
        await machine.execute("INSERT INTO storage_pools (name, driver, state) VALUES (?, 'dir', 1)", name)
    found = machine.database.scalar("SELECT id FROM storage_pools WHERE name = ?", (name,))
    own = machine.server.consensus.member_id
    await machine.execute(
        "INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (?, ?, 1)", found, own
    )
    await machine.execute(
        "INSERT INTO storage_pools_config (storage_pool_id, node_id, key, value) VALUES (?, ?, 'source', ?)",
        found,
        own,
        config["source"],
    )


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await second_pool(one)
        await make(one)
        yield one


def at(name: str, pool="local", project="default") -> VolumeAddress:
    return VolumeAddress(pool, project, "custom", name)


async def make(machine, name="v1", content="", **config) -> None:
    """A volume with two snapshots, each with more in it than the one before."""
    post = VolumesPost(name=name, content_type=content, config={"user.a": "b", **config}, description="d")
    await machine.volumes.life.create("local", "default", post)
    for number in (1, 2):
        (machine.server.directory / f"storage-pools/local/custom/default_{name}/f{number}").write_text(str(number))
        await machine.volumes.snapshots.create(at(name), SnapshotsPost(name=f"s{number}", description=f"d{number}"))
    (machine.server.directory / f"storage-pools/local/custom/default_{name}/f3").write_text("3")


async def copy(machine, name="v2", pool="other", project="default", report=ignore, config=None, **source) -> None:
    given = {"name": "v1", "type": "copy", "pool": "local", "project": source.pop("project_", ""), **source}
    post = VolumesPost(name=name, config=config or {}, source=VolumeSource(**given))
    machine.volumes.copies.check("default", post.source)
    await machine.volumes.copies.copy(pool, project, post, report)


def files(machine, where: str) -> list[str]:
    return sorted(path.name for path in (machine.server.directory / "storage-pools" / where).iterdir())


@pytest.mark.parametrize("pool", ["local", "other"])
async def test_a_copy_has_everything(machine, pool):
    told = []
    await copy(machine, pool=pool, report=lambda *args: told.append(args), config={"user.c": "d"})
    shown = machine.volumes.life.get(at("v2", pool))
    assert (shown.config, shown.description) == ({"user.a": "b", "user.c": "d"}, "d")
    assert files(machine, f"{pool}/custom/default_v2") == ["f1", "f2", "f3"]
    assert files(machine, f"{pool}/custom-snapshots/default_v2/s1") == ["f1"]
    assert files(machine, f"{pool}/custom-snapshots/default_v2/s2") == ["f1", "f2"]
    copied = machine.volumes.snapshots.all_of(at("v2", pool))
    assert [(s.name, s.description) for s in copied] == [("v2/s1", "d1"), ("v2/s2", "d2")]
    assert [s.created_at for s in copied] == [s.created_at for s in machine.volumes.snapshots.all_of(at("v1"))]
    assert told[0][0] == "fs"
    assert "v2: " in told[-1][3]
    with pytest.raises(ConflictError, match=r"already exists"):  # in Incus' words from the route, before it begins
        await copy(machine, pool=pool)
    assert files(machine, f"{pool}/custom/default_v2") == ["f1", "f2", "f3"]


async def test_only_the_volume_or_one_snapshot(machine):
    await copy(machine, volume_only=True)
    assert machine.volumes.snapshots.all_of(at("v2", "other")) == []
    assert files(machine, "other/custom/default_v2") == ["f1", "f2", "f3"]
    await copy_snapshot(machine)
    assert files(machine, "other/custom/default_v3") == ["f1"]
    assert machine.volumes.snapshots.all_of(at("v3", "other")) == []


async def copy_snapshot(machine, pool="other", report=ignore) -> None:
    post = VolumesPost(name="v3", source=VolumeSource(name="v1/s1", type="copy", pool="local"))
    await machine.volumes.copies.copy(pool, "default", post, report)


async def test_a_snapshot_is_cloned_where_volumes_are(machine, monkeypatch):
    monkeypatch.setattr(machine.storage, "caches_images", True)
    sent = []
    await copy_snapshot(machine, "local", lambda *args: sent.append(args))
    assert (files(machine, "local/custom/default_v3"), sent) == (["f1"], [])


async def test_disks_are_copied_without_their_holes(machine):
    await machine.volumes.life.create("local", "default", VolumesPost(name="disk", content_type="block"))
    disk = machine.server.directory / "storage-pools/local/custom/default_disk/root.img"
    with disk.open("r+b") as file:
        file.seek(5 << 30)
        file.write(b"data")
    post = VolumesPost(name="disk2", source=VolumeSource(name="disk", type="copy", pool="local"))
    await machine.volumes.copies.copy("other", "default", post, ignore)
    copied = machine.server.directory / "storage-pools/other/custom/default_disk2/root.img"
    assert (copied.stat().st_size, copied.stat().st_blocks < 1000) == (10 << 30, True)
    with copied.open("rb") as file:
        file.seek(5 << 30)
        assert file.read(4) == b"data"
    assert machine.volumes.life.get(at("disk2", "other")).content_type == "block"


@pytest.mark.parametrize(
    ("source", "error", "text"),
    [
        ({"type": "foo"}, BadRequestError, 'Unknown source type "foo"'),
        ({"name": ""}, BadRequestError, "No source volume name provided"),
        (
            {"name": "nope"},
            NotFoundError,
            (
                'Failed generating volume copy config: Storage volume "nope" in project "default" of type "custom" does'
                ' not exist on pool "local": Storage volume not found'
            ),
        ),
        ({"pool": "nope"}, NotFoundError, "Storage pool not found"),
        (
            {"name": "v1/nope"},
            NotFoundError,
            'Failed generating volume copy config: Storage volume snapshot "nope" not found',
        ),
    ],
)
async def test_what_cannot_be_copied(machine, source, error, text):
    given = {"name": "v1", "type": "copy", "pool": "local", **source}

    async def attempt() -> None:
        post = VolumesPost(name="v2", source=VolumeSource(**given))
        machine.volumes.copies.check("default", post.source)
        await machine.volumes.copies.copy("other", "default", post, ignore)

    with pytest.raises(error) as caught:
        await attempt()
    assert str(caught.value) == text
    assert files(machine, "other/custom") == []


async def test_a_copy_that_breaks_off_leaves_nothing(machine, monkeypatch):
    real = machine.storage.send

    async def broken(volume, snapshot, form, *, parent=""):
        async for chunk in real(volume, snapshot, form, parent=parent):
            yield chunk[: len(chunk) // 2]
            if snapshot == "s2":
                raise MemberError("the disk broke")

    monkeypatch.setattr(machine.storage, "send", broken)
    with pytest.raises(MemberError):
        await copy(machine)
    assert files(machine, "other/custom") == files(machine, "other/custom-snapshots") == []
    assert listed(machine.volumes.life, "other", "default") == []


async def test_a_move_takes_the_disks_along(machine):
    await machine.add_image()
    disk = {"type": "disk", "pool": "local", "source": "v1", "path": "/mnt"}
    await machine.create("c1", devices={"data": disk})
    machine.driver.running["c1"] = RunStatus.RUNNING
    post = VolumePost(name="v9", pool="other")
    with pytest.raises(MemberError, match="still in use by running instances"):
        await machine.volumes.copies.move(at("v1"), post, ignore)
    del machine.driver.running["c1"]
    await machine.volumes.copies.move(at("v1"), post, ignore)
    assert files(machine, "local/custom") == files(machine, "local/custom-snapshots") == []
    assert files(machine, "other/custom/default_v9") == ["f1", "f2", "f3"]
    device = machine.instances.life.get("default", "c1").devices["data"]
    assert (device["pool"], device["source"]) == ("other", "v9")
    assert machine.volumes.life.get(at("v9", "other")).used_by == ["/1.0/instances/c1"]


@pytest.mark.parametrize("was_starting", [False, True])
async def test_no_instance_writes_into_a_volume_that_moves(machine, monkeypatch, was_starting):
    """What it wrote after the copy was removed with the original."""
    await machine.add_image()
    await machine.create("c1", devices={"data": {"type": "disk", "pool": "local", "source": "v1", "path": "/mnt"}})
    copies, copy = machine.volumes.copies, machine.volumes.tools.fill

    async def copy_and_start(*arguments, **named):
        await copy(*arguments, **named)
        with pytest.raises(BadRequestError, match="being moved"):
            machine.host.spec(machine.instances.life.record("default", "c1"))
        if was_starting:
            machine.driver.running["c1"] = RunStatus.RUNNING

    monkeypatch.setattr(machine.volumes.tools, "fill", copy_and_start)
    with pytest.raises(MemberError, match="still in use") if was_starting else contextlib.nullcontext():
        await copies.move(at("v1"), VolumePost(name="v9", pool="other"), ignore)
    assert (files(machine, "local/custom"), files(machine, "other/custom")) == (
        (["default_v1"], []) if was_starting else ([], ["default_v9"])
    )
    machine.host.spec(machine.instances.life.record("default", "c1"))


async def test_between_projects(machine):
    await machine.execute("INSERT INTO projects (id, name) VALUES (7, 'p7')")
    await machine.execute(
        "INSERT INTO projects_config (project_id, key, value) VALUES (7, 'features.storage.volumes', 'true')"
    )
    await machine.volumes.copies.move(at("v1"), VolumePost(name="v1", project="p7"), ignore)
    assert machine.volumes.life.get(at("v1", project="p7")).project == "p7"
    assert files(machine, "local/custom") == ["p7_v1"]
    with pytest.raises(NotFoundError):
        machine.volumes.life.get(at("v1"))


async def test_no_snapshots_come_to_a_project_that_forbids_them(machine):
    await machine.execute("INSERT INTO projects (id, name) VALUES (7, 'p7')")
    for key in ("features.storage.volumes", "restricted"):
        await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (7, ?, 'true')", key)
    for doing in (
        copy(machine, project="p7", project_="default"),
        machine.volumes.copies.move(at("v1"), VolumePost(name="v1", project="p7"), ignore),
    ):
        with pytest.raises(ForbiddenError, match=r"^Project doesn't allow for snapshot creation$"):
            await doing
    assert files(machine, "local/custom") == ["default_v1"]
    await copy(machine, project="p7", project_="default", volume_only=True)
    post = VolumesPost(name="v2", source=VolumeSource(name="v1", type="copy", pool="local", project="default"))
    with pytest.raises(ForbiddenError):
        await machine.volumes.copies.refresh("other", "p7", post, ignore)


async def test_from_another_member(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (one, two):
        await make(one)
        await two.host.certain()  # as every request does

        def instance_of(name):
            source = VolumeSource(name=name, type="copy", pool="local", location="node1")
            return two.volumes.copies.member_for("local", "default", VolumesPost(name="w", source=source))

        assert (instance_of("v1"), instance_of("nope")) == (one.server.consensus.member_id, None)
        await copy(two, "v1", "local", location="node1")
        assert files(two, "local/custom/default_v1") == ["f1", "f2", "f3"]
        assert files(two, "local/custom-snapshots/default_v1/s1") == ["f1"]
        assert (
            two.volumes.life.get(
                VolumeAddress("local", "default", "custom", "v1", two.server.consensus.member_id)
            ).location
            == "node2"
        )

        @asynccontextmanager
        async def cut(member_id, request):
            async def half():
                async with one.volumes.sender.local(request) as chunks:
                    yield (await anext(chunks))[:20]

            yield half()

        two.volumes.copies._fetch = cut
        with pytest.raises(MemberError, match="ended early"):
            await copy(two, "v2", "local", location="node1")
        assert files(two, "local/custom") == ["default_v1"]


def test_formats():
    assert choose_form("filesystem", ("btrfs", "tar", "raw"), ("btrfs", "tar", "raw")) == "btrfs"
    assert choose_form("filesystem", ("btrfs", "tar", "raw"), ("zfs", "tar", "raw")) == "tar"
    assert choose_form("block", ("btrfs", "tar", "raw"), ("tar", "raw")) == "raw"
    with pytest.raises(BadRequestError, match="no format in common"):
        choose_form("block", ("tar",), ("raw",))


async def test_the_brake():
    async def fast():
        for _ in range(10):
            yield bytes(100_000)

    clock = asyncio.get_running_loop().time
    began = clock()
    assert sum([len(chunk) async for chunk in slowed(fast(), 2_000_000)]) == 1_000_000
    braked = clock() - began
    assert braked > 0.3
    began = clock()
    assert sum([len(chunk) async for chunk in slowed(fast(), 0)]) == 1_000_000
    assert clock() - began < braked


async def test_a_refresh_brings_what_has_changed(machine):
    """Also the snapshots; without them it keeps its own."""
    await copy(machine, "v2", "other")
    path = machine.server.directory / "storage-pools/local/custom/default_v1"
    (path / "f1").write_text("later")
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s3"))
    row = machine.volumes.snapshots._tools.find(at("v1"))
    await machine.volumes.snapshots.delete_row(row, machine.volumes.snapshots._tools.snapshot(row, "s1"))

    async def refresh(**source):
        given = VolumeSource(name="v1", type="copy", pool="local", refresh=True, **source)
        post = VolumesPost(name="v2", source=given)
        assert machine.volumes.copies.member_for("other", "default", post) == machine.host.member_id()
        return await machine.volumes.copies.refresh("other", "default", post, ignore)

    assert await refresh()
    assert (machine.server.directory / "storage-pools/other/custom/default_v2/f1").read_text() == "later"
    assert machine.volumes.snapshots.names(at("v2", "other")) == ["s2", "s3"]
    assert files(machine, "other/custom-snapshots/default_v2") == ["s2", "s3"]
    await machine.volumes.snapshots.delete(at("v2", "other"), "s2")
    assert await refresh(refresh_exclude_older=True)
    assert machine.volumes.snapshots.names(at("v2", "other")) == ["s3"]
    assert await refresh()
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s4"))
    assert await refresh(volume_only=True)
    assert machine.volumes.snapshots.names(at("v2", "other")) == ["s2", "s3"]


async def test_a_refresh_that_fails_keeps_a_snapshot_that_has_taken_one_of_its_names(machine, monkeypatch):
    """Its row stayed, and its files were removed."""
    await copy(machine, "v2", "other")
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s3"))
    tools = machine.volumes.snapshots._tools
    commit = tools.commit

    async def overtaken(*given):
        monkeypatch.undo()
        await machine.volumes.snapshots.create(at("v2", "other"), SnapshotsPost(name="s3"))
        return await commit(*given)

    monkeypatch.setattr(tools, "commit", overtaken)
    post = VolumesPost(name="v2", source=VolumeSource(name="v1", type="copy", pool="local", refresh=True))
    with pytest.raises(MemberError, match="s3"):
        await machine.volumes.copies.refresh("other", "default", post, ignore)
    assert machine.volumes.snapshots.names(at("v2", "other")) == ["s1", "s2", "s3"]
    assert files(machine, "other/custom-snapshots/default_v2") == ["s1", "s2", "s3"]


async def test_snapshots_may_say_more_than_one_entry_of_the_log_takes(machine):
    """A refresh that is refused in the middle of their rows keeps those that are whole, and the next one brings the others."""
    cases = machine.volumes
    await cases.life.create("local", "default", VolumesPost(name="long", config={"user.long": "x" * 350_000}))
    for name in "stu":
        await cases.snapshots.create(at("long"), SnapshotsPost(name=name))
    source = VolumeSource(name="long", type="copy", pool="local", refresh=True)
    for name in ("refreshed", "refused"):
        await cases.life.create("local", "default", VolumesPost(name=name))
    for name in ("copied", "refreshed"):
        await cases.copies.copy_or_refresh("local", "default", VolumesPost(name=name, source=source), ignore)
        assert cases.snapshots.names(at(name)) == ["s", "t", "u"]

    post = VolumesPost(name="refused", source=source)
    await machine.execute("UPDATE projects_usage SET room = bytes + 200000")
    with pytest.raises(MemberError, match="Reached maximum"):
        await cases.copies.refresh("local", "default", post, ignore)
    assert cases.snapshots.names(at("refused")) == files(machine, "local/custom-snapshots/default_refused") == ["s"]
    await machine.execute("UPDATE projects_usage SET room = NULL")
    await cases.copies.refresh("local", "default", post, ignore)
    assert cases.snapshots.names(at("refused")) == ["s", "t", "u"]


@pytest.mark.parametrize("comes", [True, False])
async def test_a_copy_fails_if_a_snapshot_comes_or_goes_just_as_it_begins(machine, monkeypatch, comes):
    async def meanwhile(_volume):
        snapshots = machine.volumes.snapshots
        await (snapshots.create(at("v1"), SnapshotsPost(name="s3")) if comes else snapshots.delete(at("v1"), "s1"))

    monkeypatch.setattr(type(machine.host), "check_new", staticmethod(meanwhile))
    with pytest.raises(MemberError, match="Snapshots have come or gone"):
        await copy(machine)


async def test_a_volume_has_moved_though_its_old_space_is_still_taken(machine, monkeypatch):
    async def taken(_volume):
        raise MemberError("its space is still taken", status=409)

    monkeypatch.setattr(machine.storage, "delete_volume", taken)
    await machine.volumes.copies.move(at("v1"), VolumePost(name="v9", pool="other"), ignore)
    assert files(machine, "other/custom") == ["default_v9"]
    assert machine.database.scalar("SELECT kind FROM plans") == "volume.delete"
