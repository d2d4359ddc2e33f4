"""Virtual machines to files and back, and copies of running ones."""

from __future__ import annotations

import io
import os
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from instance_kit import Machine, chunks, ignore, machines, served
from memory_kit import MachineDriver

from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.errors import ApiError
from incus_actors.model.instances import InstanceBackupsPost, InstanceSnapshotsPost, InstanceSource
from incus_actors.services.storage.volume_tools import VolumeAddress

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")
SIZE = 8 << 20


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with machines(tmp_path) as (found,):
        qemu = MachineDriver()
        found.host.driver = InstanceDrivers({"container": found.driver, "virtual-machine": qemu})
        found.driver = qemu
        root = {"type": "disk", "path": "/", "pool": "local", "size": str(SIZE)}
        source = InstanceSource(type="none")
        config = {"user.note": "x", "raw.qemu": "-no-hpet"}
        await found.create(
            "v1", type="virtual-machine", source=source, config=config, devices={"root": root}, start=True
        )
        write(disk(found, "v1"), b"first")
        disk(found, "v1").with_name("qemu.nvram").write_text("variables")
        await found.instances.snapshots.create("default", "v1", InstanceSnapshotsPost(name="s0"))
        write(disk(found, "v1"), b"second")
        qemu.calls.clear()
        yield found


def disk(machine: Machine, name: str, snapshot: str = "") -> Path:
    pool = machine.server.directory / "storage-pools/local"
    place = pool / "virtual-machines-snapshots" / name / snapshot if snapshot else pool / "virtual-machines" / name
    return place / "root.img"


def write(path: Path, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(SIZE - 4096)
        file.write(data)


def read(path: Path) -> bytes:
    return path.read_bytes()[SIZE - 4096 :].rstrip(b"\0")


async def export(machine: Machine) -> bytes:
    backups, wish = machine.instances.backups, InstanceBackupsPost(compression_algorithm="none")
    checked = backups.check_new("default", "v1", wish)
    return b"".join([chunk async for chunk in await backups.stream("default", "v1", checked)])


async def take_in(machine: Machine, data: bytes, name: str) -> None:
    imports = machine.instances.imports
    upload = await imports.save_upload(chunks(data, 100_000), "default")
    try:
        await imports.restore("default", name, "", upload, ignore)
    finally:
        upload.unlink()


async def test_there_and_back(machine: Machine) -> None:
    data = await export(machine)
    assert machine.driver.calls == ["still v1", "goes on v1"], "what is read of a disk belongs together"
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        names = archive.getnames()
    assert {"backup/virtual-machine.img", "backup/virtual-machine-snapshots/s0.img"} < set(names)
    assert not [name for name in names if name.endswith("root.img")]
    address = VolumeAddress("local", "default", "virtual-machine", "v1")
    assert machine.volumes.life.get(address).content_type == "block"

    await take_in(machine, data, "v2")
    old, new = (machine.instances.life.get("default", name) for name in ("v1", "v2"))
    assert (new.type, new.devices) == ("virtual-machine", old.devices)
    assert (new.config or {})["user.note"] == "x"
    assert (read(disk(machine, "v2")), read(disk(machine, "v2", "s0"))) == (b"second", b"first")
    assert disk(machine, "v2").with_name("qemu.nvram").read_text() == "variables"
    assert disk(machine, "v2").stat().st_blocks * 512 < SIZE // 2, "holes stay holes"
    await machine.instances.snapshots.restore("default", "v2", "s0")
    assert read(disk(machine, "v2")) == b"first"


async def test_a_disk_has_the_size_of_its_volume(machine: Machine) -> None:
    """Neither is one among the small files taken for it, nor one that is larger than it may be."""
    plain, changed = await export(machine), io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(plain)) as old, tarfile.open(fileobj=changed, mode="w") as new:
        for entry in old:
            new.addfile(entry, old.extractfile(entry) if entry.isreg() else None)
        other = tarfile.TarInfo("backup/virtual-machine/root.img")
        other.size = 2 * SIZE
        new.addfile(other, io.BytesIO(bytes(other.size)))
    await take_in(machine, changed.getvalue(), "v2")
    assert (read(disk(machine, "v2")), disk(machine, "v2").stat().st_size) == (b"second", SIZE)

    os.truncate(disk(machine, "v1"), 2 * SIZE)
    with pytest.raises(ApiError, match=f"The disk has {2 * SIZE} bytes, and its volume a size of {SIZE}"):
        await take_in(machine, await export(machine), "v3")
    assert not machine.exists("v3")


async def test_a_copy_of_a_running_machine_is_one_moment_of_it(machine: Machine) -> None:
    post = {"name": "v2", "type": "virtual-machine", "source": {"type": "copy", "source": "v1"}}
    async with served(machine) as api:
        status, operation = await api("POST", "/1.0/instances", post)
    assert status == 200, operation
    assert machine.driver.calls[:2] == ["still v1", "goes on v1"]
    assert read(disk(machine, "v2")) == b"second"


async def test_no_backup_is_made_in_which_a_disk_and_a_directory_have_one_name(machine: Machine) -> None:
    """It was made, and nobody could import it."""
    await machine.instances.snapshots.create("default", "v1", InstanceSnapshotsPost(name="s0.img"))
    with pytest.raises(ApiError, match=r'"s0" and "s0\.img" apart: rename'):
        await export(machine)
