"""What a tenant found beside the disks: images, unpacked images and recorded output have an end in a project with `limits.disk`."""

from __future__ import annotations

import asyncio
import os

import pytest
from instance_kit import machines, until

from incus_actors.domain.project_limits import usage
from incus_actors.drivers.images import unpack
from incus_actors.errors import ApiError, MemberError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancePatch, InstanceSource
from incus_actors.model.volumes import VolumesPost
from incus_actors.services.images import images
from incus_actors.services.projects import guard
from incus_actors.services.storage import backup_store
from incus_actors.state.queries import images as image_queries
from incus_actors.state.queries.projects import project
from incus_actors.tasks import spawn

from .test_disk_limits import NOTHING, root
from .test_limits import limit, together

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")

FULL = 'Reached maximum aggregate value "1MiB" for "limits.disk"'


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await limit(one, restricted="true", limits__disk="1MiB")
        yield one


async def test_images_count_also_when_they_come_together(machine):
    async def add() -> None:
        await machine.add_image("", content=os.urandom(600_000))

    assert [FULL in text for text in await together(add(), add(), add())] == [False, True, True]
    await until(lambda: len(list((machine.server.directory / "images").iterdir())) == 1)
    size = usage("limits.disk", guard.counted(machine.database, project(machine.database, "default")))
    assert 600_000 < size < 610_000
    with pytest.raises(MemberError, match=FULL):
        await machine.volumes.life.create("local", "default", VolumesPost(name="v", config={"size": "512KiB"}))
    with pytest.raises(MemberError, match=FULL):
        await machine.create(source=NOTHING, devices=root("512KiB"))
    with pytest.raises(MemberError, match="is too low"):
        guard.check_project(machine.database, "default", {}, {"limits.disk": "512KiB"})


async def test_an_upload_ends_where_the_room_does(machine):
    async def too_long():
        yield bytes(images.LOOK_EVERY_BYTES)
        pytest.fail("it is read on")

    with pytest.raises(MemberError, match=FULL):
        await machine.image_service.add(images.Upload("default", too_long(), None))


@pytest.mark.parametrize("kinds", ["image image", "iso iso", "iso backup", "image backup", "iso image"])
async def test_uploads_that_are_kept_open_have_one_end_together(machine, monkeypatch, kinds):
    monkeypatch.setattr(images, "LOOK_EVERY_BYTES", 1000)
    sent = asyncio.Event()

    async def endless():
        yield bytes(600_000)
        sent.set()
        await asyncio.Event().wait()

    async def upload(kind: str) -> None:
        if kind == "image":
            await machine.image_service.add(images.Upload("default", endless(), None))
        elif kind == "backup":
            await machine.instances.imports.save_upload(endless(), "default")
        else:
            await machine.volumes.requests.upload(
                "local", "", "default", "v", endless(), Caller("unix", "root", ""), is_iso=True
            )

    for _ in range(2):  # what has ended counts no more
        sent.clear()
        first = spawn(upload(kinds.split()[0]), name="upload")
        async with asyncio.timeout(5):
            await sent.wait()
            with pytest.raises(MemberError, match=r"limits\.disk"):
                await upload(kinds.split()[1])
        first.cancel()
        await asyncio.wait({first})


@pytest.mark.parametrize("taken", ["before", "meanwhile"])
async def test_an_archive_has_only_what_is_left_of_the_limit(machine, monkeypatch, taken):
    monkeypatch.setattr(backup_store, "LOOK_EVERY_BYTES", 300_000)

    async def take() -> None:
        await machine.create(source=NOTHING, devices=root("512KiB"))

    async def archive():
        yield bytes(200_000)
        if taken == "meanwhile":
            await take()
        yield bytes(400_000)
        pytest.fail("it is read on")

    if taken == "before":
        await take()
    with pytest.raises(MemberError, match="that are left of its"):
        await machine.instances.imports.save_upload(archive(), "default")


async def test_an_image_is_not_unpacked_beyond_the_limit(machine, monkeypatch):
    monkeypatch.setattr(unpack, "_REPORT_EVERY_S", 0.001)
    await machine.add_image(content=bytes(30 << 20))
    with pytest.raises(ApiError, match="more than the 1 MiB that the project may have"):
        await machine.create(devices=root("512KiB"))


async def test_unpacked_images_stay_as_far_as_they_fit(machine, monkeypatch):
    async def hold(*_given, strict: bool) -> None:
        raise MemberError("too small")

    async def unpacked() -> set[str]:
        found = set(await machine.storage.cached_images(machine.host.volume_of(machine.host.record(1)).pool))
        assert found == {row[0] for row in machine.database.query("SELECT name FROM storage_volumes WHERE type = 1")}
        return found

    monkeypatch.setattr(machine.storage, "caches_images", True)
    known = {name: await machine.add_image(name, content=name.encode() * 400_000) for name in "abc"}
    for name in "abc":
        await machine.create(name, source=InstanceSource(type="image", alias=name), devices=root("100KiB"))
    assert await unpacked() == {known["b"], known["c"]}
    await machine.add_image()
    monkeypatch.setattr(machine.storage, "hold", hold)
    with pytest.raises(MemberError, match="too small"):
        await machine.create(devices=root("100KiB"))
    assert await unpacked() == {known["b"], known["c"]}


async def test_an_unpacked_image_counts_for_who_caused_it_while_another_project_keeps_it(machine, monkeypatch):
    monkeypatch.setattr(machine.storage, "caches_images", True)
    monkeypatch.setattr(image_queries, "brought_by", lambda _database, _project: [])  # he has deleted his rows
    for name in "abc":
        await machine.add_image(name, content=name.encode() * 400_000)
        await machine.create(name, source=InstanceSource(type="image", alias=name), devices=root("100KiB"))
    assert len(await machine.storage.cached_images(machine.host.volume_of(machine.host.record(1)).pool)) == 2


async def test_a_clone_is_no_smaller_than_the_image_that_it_keeps(machine, monkeypatch):
    async def origin_bytes(_volume) -> int:
        return 200 << 10

    monkeypatch.setattr(machine.storage, "origin_bytes", origin_bytes, raising=False)
    await machine.add_image()
    with pytest.raises(MemberError, match="can't have a size of 100KiB"):
        await machine.create(devices=root("100KiB"))
    assert not machine.volume("c1").exists()
    await machine.create(devices=root("300KiB"))
    with pytest.raises(ApiError, match="can't have a size of 100KiB"):
        await machine.instances.life.patch("default", "c1", InstancePatch(devices=root("100KiB")))


def output(size: int, *, ends: bool = True) -> asyncio.StreamReader:
    reader = asyncio.StreamReader()
    reader.feed_data(bytes(size))
    if ends:
        reader.feed_eof()
    return reader


async def test_recorded_output_of_all_instances_has_one_end(machine):
    access = machine.instances.access
    for name in ("c1", "c2"):
        await machine.create(name, source=NOTHING, devices=root("100KiB"))
    await access.record("default", "c1", "exec_a.stdout", output(10_000))
    with pytest.raises(MemberError, match='output of project "default" on this server takes 16 KiB'):
        await access.record("default", "c2", "exec_a.stdout", output(10_000))


async def test_deleted_output_takes_no_space_while_its_command_goes_on(machine):
    access, reader = machine.instances.access, output(1000, ends=False)
    await machine.create(source=NOTHING, devices=root("100KiB"))
    recording = spawn(access.record("default", "c1", "exec_a.stdout", reader), name="record")
    await until(lambda: access.output_names("default", "c1"))
    with access.output("default", "c1", "exec_a.stdout").open("rb") as file:
        await until(lambda: os.fstat(file.fileno()).st_size)
        access.delete_output("default", "c1", "exec_a.stdout")
        reader.feed_data(b"more")
        reader.feed_eof()
        await recording
        assert file.read() == b""


async def test_templates_that_come_together_are_counted_and_what_cant_be_written_is_a_refusal(machine, monkeypatch):
    monkeypatch.setattr("incus_actors.drivers.images.metadata.TEMPLATES_MAX", 2)
    await machine.create(source=NOTHING, devices=root("100KiB"))
    service, instance = machine.instances.metadata, ("default", "c1")
    puts = (service.put_template(instance, f"t{number}", bytes(1 << 16)) for number in range(12))
    await asyncio.gather(*puts, return_exceptions=True)
    assert await service.templates(instance) == ["t0", "t1"]
    with pytest.raises(ApiError, match="File name too long"):
        await service.delete_template(instance, "\u00e9" * 200)


async def test_who_reads_an_image_does_not_keep_it_beyond_its_deletion(machine):
    """Downloads that were left unread kept any number of them, which counted no more."""
    fingerprint, service = await machine.add_image(), machine.image_service

    async def read_never() -> None:
        async with service.exporting("default", fingerprint, Caller("tls", "a", "@")):
            await asyncio.sleep(10)

    reading = spawn(read_never(), name="download")
    await until(lambda: machine.host.pins.held(fingerprint))
    await service.delete("default", fingerprint)
    with pytest.raises(ApiError, match="deleted while it was read"):
        await reading
