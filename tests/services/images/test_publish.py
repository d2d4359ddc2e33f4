"""Instances as images: what a real Incus 6.0.4 makes of the same, and what it refuses."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tarfile
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

import pytest
from instance_kit import Machine, ignore, machines, until

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import backup_files
from incus_actors.errors import ApiError
from incus_actors.model.caller import Caller
from incus_actors.model.images import ImageAliasName, ImageSource, ImagesPost
from incus_actors.model.instances import InstanceBackupsPost, InstanceSnapshotsPost, InstanceStatePut
from incus_actors.services.images import publish as publishing
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")
ROOT = Caller("unix", "root", "@", trusted=True)


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with machines(tmp_path) as (found,):
        await found.add_image()
        await found.create("c1")
        yield found


async def publish(machine: Machine, name: str = "c1", caller: Caller = ROOT, **fields: object) -> str:
    post = ImagesPost(source=ImageSource(type="instance", name=name), **fields)  # type: ignore[arg-type]
    return await machine.image_service.publisher.publish("default", post, ignore, lambda _f, _s: None, caller)


@pytest.mark.parametrize("algorithm", ["", "xz", "none", "zstd -3", "squashfs"])
async def test_what_is_published(machine: Machine, algorithm: str) -> None:
    rootfs = machine.volume("c1") / "rootfs"
    (rootfs / "new").write_text("new")
    os.chown(rootfs / "new", 1_000_033, 1_000_000)
    (machine.volume("c1") / "idmap").write_text("1000000 1000000\n")  # root of the instance is this one on disk
    expires = "2030-01-01T00:00:00Z"
    fingerprint = await publish(
        machine, properties={"foo": "bar"}, public=True, expires_at=expires, compression_algorithm=algorithm
    )
    image = machine.image_service.get("default", fingerprint)
    assert image.properties == {"description": "Tiny", "os": "Tiny", "foo": "bar"}
    assert (image.public, image.expires_at, image.cached, image.architecture) == (True, expires, False, "x86_64")
    await machine.create("c2", source=ImageSource(type="image", fingerprint=fingerprint))  # type: ignore[arg-type]
    found = (machine.volume("c2") / "rootfs/new").stat()
    assert (found.st_uid, found.st_gid) == (33, 0)
    files = machine.images.get(fingerprint)
    assert files is not None
    assert files.rootfs_format == ("squashfs" if algorithm == "squashfs" else "tar")
    if algorithm in ("", "none"):
        with tarfile.open(files.metadata_file) as archive:
            assert {"metadata.yaml", "rootfs", "rootfs/new"} <= set(archive.getnames())


async def test_a_snapshot_is_published_while_its_instance_runs(machine: Machine) -> None:
    content = machine.volume("c1") / "rootfs/etc/content"
    content.write_text("then")
    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s1"))
    content.write_text("now")
    await machine.instances.life.change_state("default", "c1", InstanceStatePut(action="start"))
    fingerprint = await publish(machine, "c1/s1", properties={"foo": "bar"})
    assert machine.image_service.get("default", fingerprint).properties["foo"] == "bar"
    await machine.create("c2", source=ImageSource(type="image", fingerprint=fingerprint))  # type: ignore[arg-type]
    assert (machine.volume("c2") / "rootfs/etc/content").read_text() == "then"


async def test_what_is_refused_leaves_nothing(machine: Machine) -> None:
    before = machine.image_service.list_images(None)
    await machine.create("c3", start=True)
    cases = [
        ("c3", {}, "Cannot export a running instance as an image"),
        ("nope", {}, 'Failed to fetch instance "nope" in project "default": Instance not found'),
        (
            "c1/s1",
            {},
            'Failed to fetch snapshot "s1" of instance "c1" in project "default": Instance_snapshot not found',
        ),
        ("c1", {"compression_algorithm": "xz --files=/x"}, "Invalid compression algorithm"),
        ("c1", {"compression_algorithm": "rar"}, 'Compression algorithm "rar" isn\'t currently supported'),
        ("c1", {"expires_at": "soon"}, "Invalid expiry date: soon"),
        ("c1", {"aliases": [ImageAliasName(name="new"), ImageAliasName(name="tiny")]}, "Alias already exists: tiny"),
    ]
    for name, fields, text in cases:
        with pytest.raises(ApiError) as refused:
            await publish(machine, name, **fields)
        assert str(refused.value).startswith(text)
    assert [i.fingerprint for i in machine.image_service.list_images(None)] == [i.fingerprint for i in before]
    assert len(list((machine.server.directory / "images").iterdir())) == 1


async def test_a_tenant_has_few_programs_at_a_time_that_pack(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each wants hundreds of MiB, whether it makes an image, a backup, or one that is kept nowhere."""
    leave, busy, most = asyncio.Event(), 0, 0

    async def packing() -> None:
        nonlocal busy, most
        busy += 1
        most = max(most, busy)
        await leave.wait()
        busy -= 1
        raise DriverError("enough")

    async def yielding(*_: object) -> AsyncGenerator[bytes, None]:
        await packing()
        yield b""

    monkeypatch.setattr(publishing, "pack", yielding)
    monkeypatch.setattr(backup_files, "packed", yielding)
    monkeypatch.setattr(backup_files, "write_archive", lambda *_: packing())
    tenant = Caller("tls", "ab12", "10.0.0.9", projects=frozenset({"default"}), trusted=True)
    backups = machine.instances.backups

    async def back_up(name: str) -> None:
        await backups.create(
            "default", "c1", backups.check_new("default", "c1", InstanceBackupsPost(name=name)), tenant
        )

    async def export() -> None:
        wish = backups.check_new("default", "c1", InstanceBackupsPost())
        async for _ in await backups.stream("default", "c1", wish, tenant):
            pytest.fail("nothing was packed")

    works = [work for number in range(3) for work in (publish(machine, caller=tenant), back_up(f"b{number}"), export())]
    doing = [spawn(work, name="a tenant's archive") for work in works]
    await until(lambda: busy == 4)
    doing.append(spawn(publish(machine), name="an administrator's"))
    await until(lambda: busy == 5)
    leave.set()
    assert {str(error) for error in await asyncio.gather(*doing, return_exceptions=True)} == {"enough"}
    assert most == 5


async def test_a_snapshot_that_goes_before_it_is_read_is_not_found(machine: Machine, monkeypatch) -> None:
    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s1"))
    readable = machine.storage.readable

    @contextlib.asynccontextmanager
    async def late(volume, snapshot):
        await machine.instances.snapshots.delete("default", "c1", "s1", ROOT)
        async with readable(volume, snapshot) as path:
            yield path

    monkeypatch.setattr(machine.storage, "readable", late)
    with pytest.raises(ApiError, match="Instance_snapshot not found"):
        await publish(machine, "c1/s1")
