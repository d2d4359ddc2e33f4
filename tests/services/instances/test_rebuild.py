"""Another image for an instance: all or nothing, whatever happens on the way."""

from __future__ import annotations

import asyncio
import gzip
import io
import os
import tarfile

import pytest
from instance_kit import chunks, ignore, machines, unified, until

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.images.metadata import remove_notes
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.model.images import ImageAliasPost
from incus_actors.model.instances import InstanceSource, InstanceStatePut
from incus_actors.services.images.images import Upload
from incus_actors.services.instances.rebuild import RebuildPost
from incus_actors.state.queries import plans as plan_queries
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
PLACE = ("default", "c1")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (found,):
        await found.add_image()
        found.other = await found.add_image("other", content=b"another")
        await found.create(config={"user.kept": "1"})
        yield found


def content(machine):
    """What the instance's root file system holds, and how many volumes there are."""
    volumes = list(machine.server.directory.glob("storage-pools/*/containers/*"))
    return (volumes[0] / "rootfs/etc/content").read_bytes(), len(volumes)


async def rebuild(machine, alias="other"):
    service = machine.instances.rebuilder
    image = await service.check(*PLACE, RebuildPost(source=InstanceSource(type="image", alias=alias)))
    await service.rebuild(PLACE, image, ignore)


async def test_files_and_what_the_image_says_are_new(machine):
    before = machine.config("c1")
    await rebuild(machine)
    assert content(machine) == (b"another", 1)
    after = machine.config("c1")
    assert after["volatile.base_image"] == machine.other != before["volatile.base_image"]
    assert (after["user.kept"], after["volatile.uuid"]) == ("1", before["volatile.uuid"])
    assert machine.actions[-1] == "instance-rebuilt"
    await machine.instances.life.change_state(*PLACE, InstanceStatePut(action="start"))


async def test_no_image_says_what_the_instance_is_after_the_database_was_lost(machine):
    """`incus admin recover` believes what is written beside an instance: a tenant's word there made it a privileged one."""
    packed = io.BytesIO(gzip.decompress(unified(b"hostile")))
    with tarfile.open(fileobj=packed, mode="a") as archive:
        archive.addfile(tarfile.TarInfo("backup.yaml"))
    data = chunks(gzip.compress(packed.getvalue()))
    upload = Upload("default", data, None, found=lambda _f, _s: None, filename="hostile.tar.gz")
    fingerprint = await machine.image_service.add(upload)
    await machine.image_service.aliases.create("default", ImageAliasPost(name="hostile", target=fingerprint))
    await rebuild(machine, "hostile")
    assert content(machine) == (b"hostile", 1)
    assert not list(machine.server.directory.glob("storage-pools/*/containers/*/backup.yaml"))


def test_a_directory_in_their_place_is_refused(tmp_path):
    """A deep one ended the member's storage, for everybody."""
    (tmp_path / "backup.yaml/x").mkdir(parents=True)
    with pytest.raises(MemberError, match=r"backup\.yaml is a directory"):
        remove_notes(tmp_path)


async def test_an_empty_one(machine):
    service = machine.instances.rebuilder
    assert await service.check(*PLACE, RebuildPost(source=InstanceSource(type="none"))) is None
    await service.rebuild(PLACE, None, ignore)
    (volume,) = machine.server.directory.glob("storage-pools/*/containers/*")
    assert not list((volume / "rootfs").rglob("*"))
    assert not {key for key in machine.config("c1") if key.startswith("image.") or key == "volatile.base_image"}
    assert machine.config("c1")["user.kept"] == "1"


async def test_what_fails_leaves_the_old_one(machine, monkeypatch):
    async def broken(*_arguments, **_rest):
        raise MemberError("the disk is full")

    monkeypatch.setattr(machine.storage, "create_volume", broken)
    with pytest.raises(MemberError, match="the disk is full"):
        await rebuild(machine)
    assert content(machine) == (b"x", 1)


async def test_a_crash_before_the_new_name_is_finished_later(machine, monkeypatch):
    async def broken(*_arguments):
        raise MemberError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(machine.storage, "rename_volume", broken)
        with pytest.raises(MemberError):
            await rebuild(machine)
        await machine.stop()
    await machine.start()
    await until(lambda: machine.config("c1")["volatile.base_image"] == machine.other)
    assert content(machine) == (b"another", 1)


async def test_who_can_not_be_rebuilt(machine):
    with pytest.raises(NotFoundError, match='Image "nope" not found'):
        await rebuild(machine, "nope")
    await machine.execute(
        "INSERT INTO instances_snapshots (instance_id, name, creation_date) VALUES ((SELECT id FROM instances), 's', '')"
    )
    with pytest.raises(MemberError, match="Cannot remove an instance volume that has snapshots"):
        await rebuild(machine)
    await machine.instances.life.change_state(*PLACE, InstanceStatePut(action="start"))
    with pytest.raises(BadRequestError, match="Instance must be stopped to be rebuilt"):
        await rebuild(machine)


async def test_nothing_that_a_tenant_rebuilds_is_there_for_ever(machine, monkeypatch):
    """With the disk of a virtual machine as its files a container could neither be started nor removed, not even with its project."""
    image = "UPDATE images SET type = {} WHERE fingerprint = '{}'"
    await machine.execute(image.format(1, machine.other))
    with pytest.raises(BadRequestError, match='type "virtual-machine" doesn\'t match instance type "container"'):
        await rebuild(machine)
    assert content(machine) == (b"x", 1)
    await machine.execute(image.format(0, machine.other))

    async def broken(_spec):
        raise DriverError("the root file system is missing")

    monkeypatch.setattr(machine.driver, "prepare", broken)
    await rebuild(machine)
    await machine.instances.life.delete(*PLACE)
    assert not machine.exists("c1")


async def test_a_volume_that_is_missing_holds_up_no_rebuild(machine):
    """A profile can name one at any moment."""
    await machine.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (77, 1, 'e', 2)")
    for key, value in (("pool", "local"), ("source", "nope"), ("path", "/mnt")):
        insert = "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (77, ?, ?)"
        await machine.execute(insert, key, value)
    await rebuild(machine)
    assert content(machine) == (b"another", 1)
    assert plan_queries.plans(machine.database) == []


async def test_a_crash_behind_the_new_name_keeps_the_new_files(machine, monkeypatch):
    async def broken(*_arguments):
        raise MemberError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(machine.driver, "prepare", broken)  # the last thing before the end is written down
        with pytest.raises(MemberError):
            await rebuild(machine)
        assert content(machine) == (b"another", 1)
        await machine.stop()
    await machine.start()
    await until(lambda: machine.config("c1")["volatile.base_image"] == machine.other)
    await until(lambda: plan_queries.plans(machine.database) == [])
    assert content(machine) == (b"another", 1)


async def test_one_that_was_started_while_the_image_came_keeps_its_files(machine, monkeypatch):
    service = machine.instances.rebuilder
    image = await service.check(*PLACE, RebuildPost(source=InstanceSource(type="image", alias="other")))
    starting = machine.driver.hold["start"] = asyncio.Event()
    start = spawn(machine.instances.life.change_state(*PLACE, InstanceStatePut(action="start")), name="start")
    await until(lambda: "start c1" in machine.driver.calls)
    rebuilding = spawn(service.rebuild(PLACE, image, ignore), name="rebuild")
    await until(lambda: plan_queries.plans(machine.database) != [])
    starting.set()
    await start
    with pytest.raises(BadRequestError, match="Instance must be stopped to be rebuilt"):
        await rebuilding
    assert content(machine) == (b"x", 1)


async def test_a_deletion_during_a_rebuild_is_refused_not_forgotten(machine, monkeypatch):
    reached, go_on = asyncio.Event(), asyncio.Event()
    create = machine.storage.create_volume

    async def slow(*arguments, **rest):
        reached.set()
        await go_on.wait()
        return await create(*arguments, **rest)

    monkeypatch.setattr(machine.storage, "create_volume", slow)
    rebuilding = spawn(rebuild(machine), name="rebuild")
    await reached.wait()
    deleting = spawn(machine.instances.life.delete(*PLACE), name="delete")
    await asyncio.wait({deleting}, timeout=1)
    go_on.set()
    with pytest.raises(BadRequestError, match='Instance is busy running a "rebuild" operation'):
        await deleting
    await rebuilding
    await machine.instances.life.delete(*PLACE)
    assert not machine.exists("c1")
