"""What a tenant found about disks: none is larger than its project counts, in another pool, or half moved
(docs/attacks/2026-12-26-second.md)."""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import nullcontext
from unittest import mock

import pytest
from instance_kit import chunks, ignore, machines, served, until
from msgspec.structs import replace

from incus_actors.actors.instances.updates import Updates
from incus_actors.domain.instance_config import DISK_SIZE
from incus_actors.drivers.storage.specs import Usage
from incus_actors.errors import BadRequestError, ForbiddenError, MemberError, NotFoundError, OutcomeUnknownError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import (
    InstanceBackupsPost,
    InstancePatch,
    InstancePost,
    InstanceSnapshotsPost,
    InstanceSource,
    InstancesPost,
    InstanceStatePut,
)
from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumePost, VolumePut, VolumesPost
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.tasks import spawn

from .test_limits import limit, together

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")

NOTHING = InstanceSource(type="none")


def root(size: str, pool: str = "local") -> dict[str, dict[str, str]]:
    return {"root": {"type": "disk", "path": "/", "pool": pool, "size": size}}


def at(name: str, project: str = "default", type_: str = "custom") -> VolumeAddress:
    return VolumeAddress("local", project, type_, name)


@pytest.fixture
async def machine(tmp_path):
    """Its project "default" is a tenant's, with 20 MiB; "p" has no volumes of its own."""
    async with machines(tmp_path) as (one,):
        await one.execute("INSERT INTO projects (id, name) VALUES (7, 'p')")
        await limit(one, restricted="true", restricted__snapshots="allow", limits__disk="20MiB")
        yield one


async def test_disks_that_lose_the_race_for_the_room_have_not_grown(machine):
    life, names = machine.volumes.life, ("a", "b", "c")
    for name in names:
        await life.create("local", "default", VolumesPost(name=name, content_type="block", config={"size": "1MiB"}))
    await together(*(life.update(at(name), VolumePut(config={"size": "16MiB"})) for name in names))
    disks = machine.server.directory.glob("storage-pools/local/custom/*/root.img")
    assert sorted(disk.stat().st_size >> 20 for disk in disks) == [1, 1, 16]


async def test_a_change_that_loses_leaves_the_size_of_the_one_that_has_won(machine, monkeypatch):
    life, sizes = machine.volumes.life, []

    async def resize_volume(_volume, size: int) -> None:
        sizes.append(size >> 20)

    def unchanged(now: list) -> None:
        if now[-1] != {"size": "20MiB"}:
            raise MemberError("ETag doesn't match")

    await life.create("local", "default", VolumesPost(name="a", config={"size": "20MiB"}))
    monkeypatch.setattr(machine.storage, "resize_volume", resize_volume)
    await together(*(life.update(at("a"), VolumePut(config={"size": f"{n}MiB"}), expect=unchanged) for n in (1, 2)))
    assert life.get(at("a")).config == {"size": f"{sizes[-1]}MiB"}


async def test_a_move_makes_no_disk_smaller_on_paper(machine, monkeypatch):
    await machine.create("c1", source=NOTHING, devices=root("10MiB"))
    await limit(machine, restricted__backups="allow")
    moves, life, backups = machine.instances.moves, machine.instances.life, machine.instances.backups
    await backups.create("default", "c1", backups.check_new("default", "c1", InstanceBackupsPost(name="b")))
    with pytest.raises(BadRequestError, match="doesn't make the root disk smaller"):
        await moves.check("default", "c1", InstancePost(name="c2", devices=root("1MiB")), "")
    move = await moves.check("default", "c1", InstancePost(name="c2", devices=root("15MiB")), "")
    arriving, go_on, take_in = asyncio.Event(), asyncio.Event(), machine.storage.take_in

    async def slowly(*given) -> None:
        arriving.set()
        await go_on.wait()
        await take_in(*given)

    monkeypatch.setattr(machine.storage, "take_in", slowly)
    moving = spawn(moves.move(move, ignore), name="move")
    await arriving.wait()
    with pytest.raises(MemberError, match="is busy"):
        await life.patch("default", "c1", InstancePatch(devices=root("1MiB")))
    with pytest.raises(BadRequestError, match="is busy"):  # it would arrive under its old name, and be lost
        await backups.rename("default", "c1", "b", "other")
    go_on.set()
    await moving
    assert machine.config("c2")[DISK_SIZE] == "10MiB", "it grows when it starts"
    with pytest.raises(
        BadRequestError, match="doesn't make the root disk smaller"
    ):  # or by a rebuild, which leaves the note
        await moves.check("default", "c2", InstancePost(name="c3", devices=root("10MiB")), "")


async def test_a_snapshot_of_another_pool_does_not_take_the_disk_there_on_paper(machine):
    await machine.create("c1", source=NOTHING, devices=root("10MiB"))
    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    await machine.execute("UPDATE instances_snapshots_devices_config SET value = 'other' WHERE key = 'pool'")
    await machine.instances.snapshots.restore("default", "c1", "s")
    assert queries.find(machine.database, "default", "c1").devices == root("10MiB")


async def test_nor_does_a_profile_that_changes_while_an_instance_is_made(machine):
    await machine.execute("DELETE FROM projects_config WHERE key = 'limits.disk'")
    creator = machine.instances.creator
    checked = creator.check("default", InstancesPost(name="c1", source=NOTHING))
    await machine.execute("UPDATE profiles_devices_config SET value = 'other' WHERE key = 'pool'")
    with pytest.raises(BadRequestError, match="has changed meanwhile"):
        await creator.create(checked, ignore)
    assert not machine.exists("c1")


async def test_a_volume_in_use_stays_in_its_project(machine):
    """Its copy stayed there though the move was refused; with another name, the disk was left without a volume."""
    life = machine.volumes.life
    await limit(machine, 7, features__storage__volumes="true")
    await life.create("local", "default", VolumesPost(name="v", config={"size": "1MiB"}))
    disk = {"type": "disk", "pool": "local", "source": "v", "path": "/v"}
    await machine.create("c1", source=NOTHING, devices={**root("1MiB"), "v": disk})
    for name in "vw":
        with pytest.raises(BadRequestError, match="still in use"):
            await machine.volumes.copies.move(at("v"), VolumePost(name=name, project="p"), ignore)
    assert [one.project for one in volume_queries.volumes(machine.database, type_="custom")] == ["default"]


async def test_a_disk_that_is_a_path_in_a_volume_follows_it(machine):
    life = machine.volumes.life
    for name in ("v", "vv"):
        await life.create("local", "default", VolumesPost(name=name, config={"size": "1MiB"}))
    disks = {one: {"type": "disk", "pool": "local", "source": f"{one}/a", "path": f"/{one}"} for one in ("v", "vv")}
    await machine.create("c1", source=NOTHING, devices={**root("1MiB"), **disks})
    await life.rename(at("v"), VolumePost(name="w"))
    await machine.volumes.copies.move(at("w"), VolumePost(name="moved"), ignore)
    devices = queries.find(machine.database, "default", "c1").devices
    assert [devices[one]["source"] for one in disks] == ["moved/a", "vv/a"]


async def test_who_borrows_volumes_sees_none_of_the_lenders_instances(machine):
    await machine.volumes.life.create("local", "default", VolumesPost(name="v", config={"size": "1MiB"}))
    disk, creator = {"type": "disk", "pool": "local", "source": "v", "path": "/v"}, machine.instances.creator
    for project, name in (("default", "theirs"), ("p", "ours")):
        post = InstancesPost(name=name, source=NOTHING, devices={**root("1MiB"), "v": disk})
        await creator.create(creator.check(project, post), ignore)
    with pytest.raises(NotFoundError):
        machine.volumes.life.get(at("theirs", "p", "container"))
    borrower = Caller("tls", "t", "", projects=frozenset("p"), trusted=True)
    assert machine.volumes.life.get(at("v", "p"), borrower).used_by == ["/1.0/instances/ours?project=p"]
    assert [one.name for one in await machine.volumes.life.all_of("local", "p")] == ["ours", "v"]


async def test_what_is_done_to_a_moving_volume_is_refused_or_ends_the_move(machine, monkeypatch):
    """It was accepted, and left behind; a new name made two volumes of one."""
    life, copies, copy = machine.volumes.life, machine.volumes.copies, machine.volumes.tools.fill
    await life.create("local", "default", VolumesPost(name="v", description="old", config={"size": "1MiB"}))
    disk = {"type": "disk", "pool": "local", "source": "v", "path": "/v"}
    post = InstancesPost(name="c", source=NOTHING, devices={**root("1MiB"), "v": disk})
    await machine.instances.creator.create(machine.instances.creator.check("default", post), ignore)

    async def copy_and_meddle(*given, **named) -> None:
        await copy(*given, **named)
        # Who named the copy, or renamed it, kept it from being taken back: both stayed, in the room of one
        await machine.execute("UPDATE instances_devices_config SET value = 'w' WHERE key = 'source'")
        assert await together(life.rename(at("w"), VolumePost(name="x"))) == ['Storage volume "w" is busy (creating)']
        found = await together(
            life.update(at("v"), VolumePut(description="lost"), patch=True),
            machine.volumes.snapshots.create(at("v"), SnapshotsPost(name="s")),
            life.rename(at("v"), VolumePost(name="x")),
            life.delete(at("v")),
        )
        assert found == ['Storage volume "v" is being moved'] * 4
        await machine.execute("UPDATE storage_volumes SET description = 'new' WHERE name = 'v'")  # it was under way

    monkeypatch.setattr(machine.volumes.tools, "fill", copy_and_meddle)
    with pytest.raises(MemberError, match="has changed while"):
        await copies.move(at("v"), VolumePost(name="w"), ignore)
    assert [(one.name, one.description) for one in await life.all_of("local", "default", "custom")] == [("v", "new")]


async def test_no_backups_move_into_a_project_that_forbids_them(machine):
    creator = machine.instances.creator
    await creator.create(creator.check("p", InstancesPost(name="c1", source=NOTHING, devices=root("1MiB"))), ignore)
    async with served(machine) as api:
        assert (await api("POST", "/1.0/instances/c1/backups?project=p", {"name": "b"}))[0] == 200
    with pytest.raises(ForbiddenError, match="backup creation"):
        await machine.instances.moves.check("p", "c1", InstancePost(project="default"), "")


async def test_what_has_braces_in_its_name_can_be_removed(machine):
    await machine.create("c1", source=NOTHING, devices=root("1MiB"))
    async with served(machine) as api:
        assert (await api("POST", "/1.0/instances/c1/snapshots", {"name": "{s}"}))[0] == 200
        assert (await api("DELETE", "/1.0/instances/c1/snapshots/%7Bs%7D"))[0] == 200


async def test_the_backups_of_a_volume_go_with_it_where_they_may_be(machine):
    volumes = machine.volumes
    await machine.add_pool("other")
    await limit(machine, restricted__backups="allow")
    await limit(machine, 7, features__storage__volumes="true", restricted="true")
    await volumes.life.create("local", "default", VolumesPost(name="v", config={"size": "1MiB"}))
    await volumes.backups.create(at("v"), BackupsPost(name="b", compression_algorithm="none"))
    archive = volumes.backups.file(at("v"), "b").read_bytes()
    with pytest.raises(ForbiddenError, match="backup creation"):
        await volumes.copies.move(at("v"), VolumePost(name="v", project="p"), ignore)
    await volumes.copies.move(at("v"), VolumePost(name="v", pool="other"), ignore)
    assert volumes.backups.file(VolumeAddress("other", "default", "custom", "v"), "b").read_bytes() == archive
    assert len(list(machine.server.directory.glob("backups/custom/*/*"))) == 1


async def test_a_container_is_given_no_disk_of_machines(machine):
    """A profile's change is saved though its instances refuse it: the file of that disk was mounted at the next start."""
    await machine.volumes.life.create(
        "local", "default", VolumesPost(name="v", content_type="block", config={"size": "1MiB"})
    )
    await machine.create("c1", source=NOTHING, devices=root("1MiB"))
    await machine.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (77, 1, 'd', 2)")
    for item in {"pool": "local", "source": "v", "path": "/v"}.items():
        await machine.execute(
            "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (77, ?, ?)", *item
        )
    with pytest.raises(BadRequestError, match="block volumes cannot be used on containers"):
        await machine.instances.life.change_state("default", "c1", InstanceStatePut(action="start"))


async def test_a_backup_brings_no_uuid_that_an_instance_has(machine):
    """Of two machines with one only the first starts, and the other is told its name and project."""
    backups, imports = machine.instances.backups, machine.instances.imports
    await limit(machine, restricted__backups="allow")
    await machine.create("c1", source=NOTHING, devices=root("1MiB"))
    post = backups.check_new("default", "c1", InstanceBackupsPost(compression_algorithm="none"))
    archive = b"".join([chunk async for chunk in await backups.stream("default", "c1", post)])
    first = machine.config("c1")["volatile.uuid"]
    await imports.restore("default", "c2", "", await imports.save_upload(chunks(archive), "default"), ignore)
    await machine.instances.life.delete("default", "c1")
    await imports.restore("default", "c3", "", await imports.save_upload(chunks(archive), "default"), ignore)
    assert [machine.config(name)["volatile.uuid"] == first for name in ("c2", "c3")] == [False, True]


async def test_a_start_on_a_full_disk_is_refused(machine):
    """It ended the instance's actor, and a move that was to start it again never ended."""
    await machine.create("c1", source=NOTHING, devices=root("1MiB"))
    machine.driver.fail["start"] = OSError(errno.EDQUOT, "Disk quota exceeded")
    with pytest.raises(MemberError, match=r'^Failed to start instance "c1": Disk quota exceeded$'):
        await machine.instances.life.change_state("default", "c1", InstanceStatePut(action="start"))


@pytest.mark.parametrize(
    ("meanwhile", "status"), [("name = 'gone'", 404), ("node_id = 2", 409), ("description = ''", 500)]
)
async def test_what_fails_as_its_instance_goes_is_no_failure_of_the_server(machine, monkeypatch, meanwhile, status):
    async def interrupted(*_given, **_named) -> None:
        await machine.execute(f"UPDATE instances SET {meanwhile}")
        raise MemberError("The work on the instance was interrupted")

    await machine.create("c1", source=NOTHING, devices=root("1MiB"))
    await machine.execute(
        "INSERT INTO nodes (id, name, address, schema, api_extensions, arch) VALUES (2, 'm2', 'a', 1, 1, 2)"
    )
    monkeypatch.setattr(machine.instances.life, "patch", interrupted)
    async with served(machine) as api:
        assert (await api("PATCH", "/1.0/instances/c1", {}))[0] == status


async def test_a_member_tells_of_its_pools_what_their_drivers_do(machine, monkeypatch):
    """Of a pool in a file it told the size of the disk that this is on."""
    monkeypatch.setattr(machine.storage, "pool_usage", mock.AsyncMock(return_value=Usage(1, 2)))
    found = await machine.server.cases.members.state()
    assert found.storage_pools["local"]["space"] == {"used": 1, "total": 2}


async def test_a_device_that_names_what_is_not_there_is_404_as_in_incus(machine):
    await machine.create("c1", source=NOTHING, devices=root("1MiB"))
    disk, nic = {"type": "disk", "path": "/v", "source": "no"}, {"type": "nic", "network": "no"}
    async with served(machine) as api:
        for device, status in (({**disk, "pool": "local"}, 404), ({**disk, "pool": "no"}, 404), (nic, 404), ({}, 500)):
            assert (await api("PATCH", "/1.0/instances/c1", {"devices": {"d": device}}))[0] == status


async def test_a_container_gets_more_only_when_that_counts_and_keeps_nothing_of_a_failed_change(machine, monkeypatch):
    """It used the room before its rows lost it to another one, and had more memory though its disk refused to shrink."""
    life, given = machine.instances.life, []
    await machine.create("c1", source=NOTHING, devices=root("5MiB"), config={"limits.memory": "64MiB"}, start=True)
    await limit(machine, limits__memory="1GiB")

    async def apply_limits(spec) -> None:
        given.append(
            (spec.config["limits.memory"], machine.config("c1")["limits.memory"], spec.config.get("limits.cpu"))
        )

    async def resize_volume(_volume, size: int) -> None:
        if size < 5 << 20:
            raise MemberError("more is in it")
        assert life.record("default", "c1").devices["root"]["size"] == f"{size >> 20}MiB"

    monkeypatch.setattr(machine.driver, "apply_limits", apply_limits)
    monkeypatch.setattr(machine.storage, "resize_volume", resize_volume)
    more = {"limits.memory": "900MiB", "limits.cpu": "1"}
    with pytest.raises(MemberError, match="more is in it"):
        await life.patch("default", "c1", InstancePatch(config=more, devices=root("1MiB")))
    assert given == [("64MiB", "64MiB", "1"), ("64MiB", "64MiB", None)]
    await life.patch("default", "c1", InstancePatch(config=more, devices=root("10MiB")))
    assert given[2:] == [("64MiB", "64MiB", "1"), ("900MiB", "900MiB", "1")]


async def test_a_machine_gets_more_processors_only_when_they_count(machine, monkeypatch):
    """It may keep them, and those of several changes that failed at once were more than the project has."""
    life, given = machine.instances.life, []
    await machine.create("c1", source=NOTHING, devices=root("5MiB"), config={"limits.cpu": "1"}, start=True)
    await limit(machine, limits__cpu="4")
    not_raised = Updates._not_raised

    def as_a_machine(self, before, after):
        return not_raised(self, replace(before, type="virtual-machine"), after)

    async def apply_limits(spec) -> None:
        given.append((spec.config["limits.cpu"], machine.config("c1")["limits.cpu"]))
        if spec.config["limits.cpu"] == "4":
            raise BadRequestError("it has no room")

    monkeypatch.setattr(Updates, "_not_raised", as_a_machine)
    monkeypatch.setattr(machine.driver, "apply_limits", apply_limits)
    await life.patch("default", "c1", InstancePatch(config={"limits.cpu": "3"}))
    assert given == [("1", "1"), ("3", "3")]
    with pytest.raises(MemberError, match=r"Saved, but .* no room"):
        await life.patch("default", "c1", InstancePatch(config={"limits.cpu": "4"}))


@pytest.mark.parametrize("is_root", [False, True])
@pytest.mark.parametrize(("new", "is_saved"), [(1, True), (1, False), (15, True)])
async def test_a_disk_follows_its_row_when_nobody_knew_what_became_of_its_change(
    machine, monkeypatch, is_root, new, is_saved
):
    consensus, sizes = machine.server.consensus, [10]
    by_plan = not is_root and new < 10  # which finds out what has become of its end
    propose = consensus.propose

    async def resize_volume(_volume, size: int) -> None:
        sizes.append(size >> 20)

    async def cut_off(transaction, **rest):
        if by_plan and sizes == [10]:  # its beginning
            return await propose(transaction, **rest)
        monkeypatch.setattr(consensus, "propose", propose)
        if is_saved:
            await propose(transaction, **rest)
        raise OutcomeUnknownError("no answer")

    if is_root:
        await machine.create("c1", source=NOTHING, devices=root("10MiB"))
        change = machine.instances.life.patch("default", "c1", InstancePatch(devices=root(f"{new}MiB")))
    else:
        await machine.volumes.life.create("local", "default", VolumesPost(name="a", config={"size": "10MiB"}))
        change = machine.volumes.life.update(at("a"), VolumePut(config={"size": f"{new}MiB"}))
    monkeypatch.setattr(machine.storage, "resize_volume", resize_volume)
    monkeypatch.setattr(consensus, "propose", cut_off)
    with nullcontext() if by_plan and is_saved else pytest.raises(OutcomeUnknownError):
        await change
    await until(lambda: sizes[-1] == (new if is_saved else 10))


async def test_a_change_that_is_saved_is_finished_though_its_notes_are_not(machine, monkeypatch):
    await machine.create("c1", source=NOTHING, devices=root("9MiB"), config={"limits.processes": "10"}, start=True)
    await limit(machine, limits__processes="40")
    monkeypatch.setattr(machine.driver, "apply_limits", given := mock.AsyncMock())
    with mock.patch("incus_actors.state.transactions.instances.set_keys", side_effect=MemberError("no leader")):
        change = InstancePatch(config={"limits.processes": "20"}, devices=root("5MiB"))
        await machine.instances.life.patch("default", "c1", change)
    assert given.call_args.args[0].config["limits.processes"] == "20"


async def test_a_change_that_has_waited_does_not_bring_back_the_size_that_a_profile_had(machine, monkeypatch):
    """A disk was attached while the profile made the root disk small: it was large again, and counted as small."""
    sql = (
        "INSERT INTO profiles_devices_config (profile_device_id, key, value)"
        " SELECT id, 'size', ? FROM profiles_devices WHERE name = 'root' ORDER BY id"
        " ON CONFLICT (profile_device_id, key) DO UPDATE SET value = excluded.value"
    )
    await machine.execute(sql, "10MiB", topic="profiles")
    await machine.create(source=NOTHING)

    async def meanwhile(*_given) -> None:
        await machine.execute(sql, "3MiB", topic="profiles")

    monkeypatch.setattr("incus_actors.actors.instances.disks.look", meanwhile)
    monkeypatch.setattr(machine.storage, "resize_volume", resize := mock.AsyncMock())
    await machine.instances.life.patch("default", "c1", InstancePatch(config={"user.a": "b"}))
    assert machine.config("c1")["user.a"] == "b"
    assert 10 << 20 not in [call.args[1] for call in resize.call_args_list]
