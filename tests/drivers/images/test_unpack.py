"""Images are unpacked while they arrive: what hasn't come yet is waited for, and what never comes leaves nothing behind."""

from __future__ import annotations

import asyncio
import os
import subprocess
import tarfile
from pathlib import Path

import pytest
from drivers_kit import processes_naming
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError, ProgressReport
from incus_actors.drivers.images import archive
from incus_actors.drivers.images import unpack as unpacking
from incus_actors.drivers.images.arriving import PAGE_BYTES, WHOLE, Arrival
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.unpack import can_unpack_early, unpack
from incus_actors.tasks import spawn
from incus_actors.testing.images.tiny_image import TinyImage

pytestmark = [pytest.mark.real, pytest.mark.skipif(not can_unpack_early(), reason="needs root and FUSE")]


@pytest.fixture
def split(tmp_path: Path) -> ImageFiles:
    """An image with a squashfs of three files that can't be compressed."""
    metadata, _ = TinyImage().write_split(tmp_path / "metadata", tmp_path / "unused")
    tree = tmp_path / "tree"
    tree.mkdir()
    for name in "abc":
        (tree / name).write_bytes(os.urandom(2_000_000))
    (tree / "dev").mkdir()
    (tree / "dev/console").write_text("of the machine that made the image")
    rootfs = tmp_path / "rootfs"
    subprocess.run(["mksquashfs", str(tree), str(rootfs), "-quiet", "-no-progress"], check=True)
    compression = archive.sniff(metadata)[1]
    return ImageFiles("a" * 64, metadata, rootfs, rootfs.stat().st_size, "squashfs", compression)


class Coming:
    """A file of which the test says how much is there."""

    def __init__(self, whole: Path, directory: Path) -> None:
        self.data = whole.read_bytes()
        self.path = directory / "coming"
        self.path.touch()
        self.arrival = Arrival(self.path, len(self.data))
        self.done = 0

    def come(self, until: int) -> None:
        with self.path.open("r+b") as file:
            file.seek(self.done)
            file.write(self.data[self.done : until])
        self.done = until
        self.arrival.came(until, WHOLE if until == len(self.data) else 0)

    def come_first(self, begin: int) -> None:
        with self.path.open("r+b") as file:
            file.seek(begin)
            file.write(self.data[begin:])
        self.arrival.came_first(begin)
        self.arrival.came(self.done)


async def test_files_appear_before_the_last_byte_has_come(split: ImageFiles, tmp_path: Path) -> None:
    assert split.rootfs_file is not None
    coming = Coming(split.rootfs_file, tmp_path)
    target = tmp_path / "target"
    target.mkdir()
    reports: list[ProgressReport] = []
    image = replace(split, rootfs_file=coming.path, arrival=coming.arrival)
    unpacking = spawn(unpack(image, target, reports.append), name="test")
    coming.come(4096)
    tables = int.from_bytes(coming.data[64:72], "little")
    coming.come_first(tables - tables % PAGE_BYTES)
    coming.come(3_300_000)  # the kernel reads up to a MiB ahead
    async with asyncio.timeout(30):
        while not (target / "rootfs/a").exists() or (target / "rootfs/a").stat().st_size < 2_000_000:
            await asyncio.sleep(0.01)
    assert not unpacking.done()
    coming.come(len(coming.data))
    await unpacking
    for name in "abc":
        assert (target / "rootfs" / name).read_bytes() == (tmp_path / "tree" / name).read_bytes()
    assert list((target / "rootfs/dev").iterdir()) == []
    assert (target / "metadata.yaml").exists()
    assert reports[-1].percent == 100
    assert [path.name for path in tmp_path.iterdir() if path.name.startswith("incoming-")] == []


@pytest.mark.parametrize("how", ["fails", "is given up"])
async def test_an_image_that_never_comes(split: ImageFiles, tmp_path: Path, how: str) -> None:
    assert split.rootfs_file is not None
    coming = Coming(split.rootfs_file, tmp_path)
    target = tmp_path / "target"
    target.mkdir()
    image = replace(split, rootfs_file=coming.path, arrival=coming.arrival)
    unpacking = spawn(unpack(image, target, None), name="test")
    coming.come(4096)
    async with asyncio.timeout(30):
        while not any("unsquashfs" in line for line in processes_naming(str(target))):
            await asyncio.sleep(0.01)
    if how == "fails":
        with coming.arrival.reading():
            coming.arrival.end(4096, is_sound=False)
            with pytest.raises(DriverError, match="Failed to unpack the image"):
                await unpacking
        with pytest.raises(DriverError, match="nothing arrives"), coming.arrival.reading():
            pass
    else:
        unpacking.cancel()
        await asyncio.wait({unpacking})
        assert unpacking.cancelled()
    assert processes_naming(str(target)) == []


@pytest.fixture
def faked(tmp_path: Path) -> ImageFiles:
    """An image for unpackers of the test's own."""
    with tarfile.open(tmp_path / "metadata", "w") as archive:
        archive.addfile(tarfile.TarInfo("metadata.yaml"))
    rootfs = tmp_path / "rootfs"
    rootfs.write_bytes(bytes(64) + (1 << 20).to_bytes(8, "little") + bytes((1 << 20) - 72))
    return ImageFiles("a" * 64, tmp_path / "metadata", rootfs, 1 << 20, "squashfs", "")


async def test_an_archive_that_is_read_by_its_name_has_progress(faked: ImageFiles, tmp_path: Path, monkeypatch) -> None:
    """An unpacker that stops half-way until somebody has seen that."""
    half = "open F, shift; read F, $_, (-s F) / 2; select undef, undef, undef, 0.01 until -e $ARGV[0]"
    monkeypatch.setattr(
        unpacking, "_unsquashfs", lambda target: lambda archive: ["perl", "-e", half, archive, f"{target}/seen"]
    )
    target, seen = tmp_path / "target", list[int | None]()
    target.mkdir()

    def told(report: ProgressReport) -> None:
        seen.append(report.percent)
        if 40 < (report.percent or 0) < 100:
            (target / "rootfs/seen").touch()

    async with asyncio.timeout(30):
        await unpack(faked, target, told)
    assert any(40 < (percent or 0) < 100 for percent in seen)
    assert seen[-1] == 100


@pytest.mark.parametrize("arrives", [False, True])
async def test_a_few_bytes_that_become_a_disk_full_are_given_up(
    faked: ImageFiles, tmp_path: Path, monkeypatch, arrives: bool
) -> None:
    """Also before anybody has looked through the image."""
    monkeypatch.setattr(unpacking, "DEFAULT_LIMITS", archive.ArchiveLimits(ratio_from_bytes=8 << 20, ratio_max=1))
    endless = "open F, '>', shift; while (1) { seek F, 0, 0; syswrite F, 'x' x 1000000 }"
    monkeypatch.setattr(
        unpacking, "_unsquashfs", lambda target: lambda archive: ["perl", "-e", endless, f"{target}/bomb", archive]
    )
    assert faked.rootfs_file is not None
    target = tmp_path / "target"
    target.mkdir()
    if arrives:
        coming = Coming(faked.rootfs_file, tmp_path)
        faked = replace(faked, rootfs_file=coming.path, arrival=coming.arrival)
    async with asyncio.timeout(30):
        with pytest.raises(DriverError, match="it unpacks to far more than its size"):
            await unpack(faked, target, None)
    assert processes_naming(str(target)) == []


async def test_what_a_decompressor_has_written_into_its_pipe_takes_no_room() -> None:
    """Just before its end tar seemed to have written everything twice."""
    script = "system('head -c 5000000 /dev/zero >/dev/null'); syswrite STDOUT, 'x'; <STDIN>"
    child = await asyncio.create_subprocess_exec("perl", "-e", script, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    await child.stdout.read(1)
    written = unpacking._written(child.pid)
    await child.communicate(b"\n")
    assert written <= 1


async def test_who_gives_up_while_the_archive_is_opened_leaves_it_closed(split, tmp_path, monkeypatch) -> None:
    """It stayed open, and kept its room on a full disk, for as long as anybody kept the cancellation."""
    loop, real, opened = asyncio.get_running_loop(), Path.open, []

    def give_up(path: Path, *how):
        loop.call_soon_threadsafe(task.cancel)
        opened.append(real(path, *how))
        return opened[-1]

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", give_up)
        task = spawn(unpack(split, tmp_path, None), name="unpack")
        await asyncio.wait([task])
    assert (task.cancelled(), [file.closed for file in opened]) == (True, [True])
