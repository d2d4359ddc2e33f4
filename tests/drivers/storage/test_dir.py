"""Directory pools: complete or not there, and deletion that stays inside."""

from __future__ import annotations

import asyncio
import os
import subprocess
import tarfile
from pathlib import Path

import pytest
from drivers_kit import stream
from msgspec.structs import replace

from incus_actors.actors.storage.messages import RefreshVolume, UndoRefresh
from incus_actors.actors.storage.refresh import refresh, undo_refresh
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError, ProgressReport
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.files import ImageFileStore
from incus_actors.drivers.images.metadata import TEMPLATES_MAX, write_template
from incus_actors.drivers.storage.base import DISK_FILE
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.drivers.storage.sizes import room
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.testing.images.tiny_image import TinyImage

POOL = PoolSpec("local")


@pytest.fixture
async def storage(tmp_path: Path) -> DirStorage:
    driver = DirStorage(tmp_path)
    assert driver.availability().available
    await driver.create_pool(POOL)
    return driver


@pytest.fixture
async def image(tmp_path: Path, tarball: Path) -> ImageFiles:
    return (await ImageFileStore(tmp_path / "images").add(stream(tarball.read_bytes()))).files


async def test_a_pool_comes_and_goes(storage: DirStorage, tmp_path: Path) -> None:
    assert (await storage.create_pool(POOL))["source"] == str(tmp_path / "storage-pools/local")
    usage = await storage.pool_usage(POOL)
    assert 0 < usage.used_bytes < usage.total_bytes
    assert 0 < usage.used_inodes < usage.total_inodes
    about = subprocess.run(
        ["lsattr", "-d", str(tmp_path / "storage-pools/local/containers")], capture_output=True, text=True, check=False
    )
    if about.returncode == 0 and "e" in about.stdout.split()[0]:  # on ext4 instances begin far from each other
        assert "T" in about.stdout.split()[0]
    await storage.delete_pool(POOL)
    await storage.delete_pool(POOL)
    assert not (tmp_path / "storage-pools/local").exists()
    with pytest.raises(DriverError, match="unavailable"):
        await storage.pool_usage(POOL)


async def test_a_source_directory_of_ones_own(storage: DirStorage, tmp_path_factory: pytest.TempPathFactory) -> None:
    source = tmp_path_factory.mktemp("source")
    pool = PoolSpec("other", config={"source": str(source)})
    await storage.create_pool(pool)
    path = await storage.create_volume(VolumeSpec(pool, "v", kind="custom"))
    assert path == source / "custom/default_v"
    with pytest.raises(DriverError, match="not empty"):
        await storage.delete_pool(pool)
    await storage.delete_volume(VolumeSpec(pool, "v", kind="custom"))
    await storage.delete_pool(pool)
    assert list(source.iterdir()) == []


@pytest.mark.parametrize(
    ("source", "reason"),
    [("relative", "absolute"), ("/x/../y", "absolute"), ("/no/such/place", "doesn't exist"), ("INSIDE", "within")],
)
async def test_bad_sources(storage: DirStorage, tmp_path: Path, source: str, reason: str) -> None:
    source = source.replace("INSIDE", str(tmp_path / "storage-pools"))
    with pytest.raises((BadRequestError, DriverError), match=reason):
        await storage.create_pool(PoolSpec("bad", config={"source": source}))


async def test_a_foreign_directory_is_not_taken(storage: DirStorage, tmp_path_factory: pytest.TempPathFactory) -> None:
    source = tmp_path_factory.mktemp("full")
    (source / "containers").mkdir()
    (source / "precious").write_text("data")
    with pytest.raises(DriverError, match="isn't empty"):
        await storage.create_pool(PoolSpec("bad", config={"source": str(source)}))


async def test_unknown_config(storage: DirStorage) -> None:
    with pytest.raises(BadRequestError, match=r'^Invalid option "zfs.pool_name"$'):
        storage.validate_pool(PoolSpec("p", config={"zfs.pool_name": "x"}))
    with pytest.raises(BadRequestError, match="Invalid storage pool name"):
        await storage.create_pool(PoolSpec("../up"))


async def test_a_volume_from_an_image(storage: DirStorage, image: ImageFiles) -> None:
    volume = VolumeSpec(POOL, "c1")
    reports: list[ProgressReport] = []
    path = await storage.create_volume(volume, image, progress=reports.append)
    assert path == storage.volume_path(volume)
    assert storage.has_volume(volume)
    assert (path / "rootfs/bin/busybox").is_file()
    assert os.readlink(path / "rootfs/sbin/init") == "../bin/busybox"
    assert (path / "metadata.yaml").is_file()
    assert path.stat().st_mode & 0o777 == 0o700
    assert reports[-1].percent == 100
    usage = await storage.volume_usage(volume)
    assert 1 << 20 < usage.used_bytes < 1 << 24
    with pytest.raises(DriverError, match="already exists"):
        await storage.create_volume(volume, image)
    await storage.delete_volume(volume)
    await storage.delete_volume(volume)
    assert not storage.has_volume(volume)
    assert list(path.parent.iterdir()) == []


async def test_a_volume_from_a_split_image(storage: DirStorage, tmp_path: Path) -> None:
    metadata, rootfs = TinyImage().write_split(tmp_path / "m", tmp_path / "r")
    store = ImageFileStore(tmp_path / "images")
    added = await store.add(stream(metadata.read_bytes()), stream(rootfs.read_bytes()))
    path = await storage.create_volume(VolumeSpec(POOL, "c1"), added.files)
    assert (path / "rootfs/bin/busybox").is_file()
    assert (path / "templates/hostname.tpl").is_file()
    assert not (path / "rootfs/metadata.yaml").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="gives files to others: run as root")
async def test_an_image_gives_its_volume_to_no_user_of_the_host(storage: DirStorage, tmp_path: Path) -> None:
    """Programs in there may be root's and set-uid; whoever owns the directory would reach them."""
    file = tmp_path / "odd.tar"
    with tarfile.open(file, "w") as archive:
        for name in ("./rootfs", "."):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode, entry.uid, entry.gid = tarfile.DIRTYPE, 0o777, 1000, 1000
            archive.addfile(entry)
    image = ImageFiles("0" * 64, file, None, file.stat().st_size, "tar", "")
    path = await storage.create_volume(VolumeSpec(POOL, "odd"), image)
    assert (path / "rootfs").stat().st_uid == 1000
    assert (path.stat().st_uid, path.stat().st_gid, path.stat().st_mode & 0o7777) == (0, 0, 0o700)


async def test_a_failed_unpack_leaves_nothing(storage: DirStorage, image: ImageFiles) -> None:
    data = image.metadata_file.read_bytes()
    image.metadata_file.write_bytes(data[: len(data) // 2])
    volume = VolumeSpec(POOL, "c1")
    with pytest.raises(DriverError, match="Failed to unpack the image"):
        await storage.create_volume(volume, image)
    assert list(storage.volume_path(volume).parent.iterdir()) == []


async def test_a_cancelled_unpack_leaves_nothing(storage: DirStorage, image: ImageFiles) -> None:
    volume = VolumeSpec(POOL, "c1")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.001):
            await storage.create_volume(volume, image)
    assert list(storage.volume_path(volume).parent.iterdir()) == []


async def test_leftovers_of_a_crash_are_removed(storage: DirStorage, image: ImageFiles) -> None:
    path = await storage.create_volume(VolumeSpec(POOL, "good"), image)
    (path.parent / ".incoming-1/rootfs").mkdir(parents=True)
    (path.parent / ".deleting-2").mkdir()
    assert len(await storage.reconcile(POOL)) == 2
    assert [entry.name for entry in path.parent.iterdir()] == ["good"]


async def test_deletion_follows_no_links(storage: DirStorage, tmp_path: Path) -> None:
    precious = tmp_path / "precious"
    precious.mkdir()
    (precious / "file").write_text("data")
    volume = VolumeSpec(POOL, "c1")
    path = await storage.create_volume(volume)
    (path / "rootfs/link").symlink_to(precious)
    (path / "rootfs/deep").mkdir()
    (path / "rootfs/deep/link").symlink_to("/")
    await storage.delete_volume(volume)
    assert (precious / "file").read_text() == "data"


@pytest.mark.real
async def test_deletion_crosses_no_mounts(storage: DirStorage, tmp_path: Path) -> None:
    volume = VolumeSpec(POOL, "c1")
    path = await storage.create_volume(volume)
    target = path / "rootfs/mnt"
    target.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", str(target)], check=True)
    try:
        (target / "file").write_text("data")
        with pytest.raises(DriverError, match=r"Failed to re|Failed to delete"):
            await storage.delete_volume(volume)
        survivors = list(path.parent.glob("*/rootfs/mnt/file"))
        assert [survivor.read_text() for survivor in survivors] == ["data"]
    finally:
        for directory in path.parent.glob(".deleting-*/rootfs/mnt"):
            target = directory
        subprocess.run(["umount", str(target)], check=True)
    await storage.reconcile(POOL)
    assert list(path.parent.iterdir()) == []


async def test_rename(storage: DirStorage) -> None:
    old, new = VolumeSpec(POOL, "old"), VolumeSpec(POOL, "new")
    await storage.create_volume(old)
    await storage.rename_volume(old, new)
    assert (storage.has_volume(old), storage.has_volume(new)) == (False, True)
    await storage.create_volume(old)
    with pytest.raises(DriverError, match="already exists"):
        await storage.rename_volume(old, new)


async def test_a_disk_has_the_size_that_is_counted(storage: DirStorage) -> None:
    """Whatever it was made of."""
    disk = VolumeSpec(POOL, "d", kind="custom", content="block", config={"size": "8MiB"})
    small, large = (replace(disk, name=size, config={"size": size}) for size in ("1MiB", "16MiB"))
    await storage.create_volume(disk)
    with pytest.raises(MemberError, match="Block volumes cannot be shrunk"):
        await storage.copy_volume(disk, small)
    await storage.copy_volume(disk, large)
    assert storage.disk_path(large).stat().st_size == 16 << 20
    with pytest.raises(DriverError, match="The disk has 8388608 bytes, and its volume a size of 1048576"):
        async with storage.receiver(small, "raw") as receiver:
            await receiver.receive("", storage.send(disk, "", "raw"))
    assert not storage.has_volume(small)
    async with storage.receiver(small, "raw", moves=True) as receiver:  # it was so before
        await receiver.receive("", storage.send(disk, "", "raw"))
        await receiver.keep()
    assert storage.disk_path(small).stat().st_size == 8 << 20
    await storage.create_snapshot(disk, "s")
    await storage.resize_volume(disk, 9 << 20)
    await storage.restore_snapshot(replace(disk, config={"size": "9MiB"}), "s")
    assert storage.disk_path(disk).stat().st_size == 9 << 20
    assert await storage.size_min(disk, "s") == 8 << 20


async def test_the_disk_of_a_machine_that_comes_among_files_is_no_larger_either(storage: DirStorage) -> None:
    machine = VolumeSpec(POOL, "m", kind="virtual-machine", config={"size": "8MiB"})
    small = replace(machine, name="small", config={"size": "1MiB"})
    await storage.create_volume(machine)
    async with storage.receiver(small, "tar") as receiver:
        await receiver.receive("", storage.send(machine, "", "tar"))
        with pytest.raises(MemberError, match="Block volumes cannot be shrunk"):
            await receiver.keep()
    assert not storage.has_volume(small)

    async def bring(_snapshot: str, path: Path) -> None:
        os.truncate(path / DISK_FILE, 9 << 20)

    with pytest.raises(MemberError, match="Block volumes cannot be shrunk"):
        await refresh(storage, RefreshVolume(machine, (), bring))
    await undo_refresh(storage, UndoRefresh(machine, ()))
    assert storage.disk_path(machine).stat().st_size == 8 << 20


async def test_what_comes_beside_the_disk_of_a_machine_has_an_end(storage: DirStorage) -> None:
    machine = VolumeSpec(POOL, "m", kind="virtual-machine", config={"size": "8MiB", "size.state": "1MiB"})
    source = await storage.create_volume(machine)

    async def bring(_snapshot: str, path: Path) -> None:
        (path / "templates").mkdir(exist_ok=True)
        (path / "templates/large").touch()
        os.truncate(path / "templates/large", 80 << 20)

    with pytest.raises(MemberError, match="More than 65 MiB have come beside the disk"):
        await refresh(storage, RefreshVolume(machine, (), bring))
    await bring("", source)
    roomy = {"size": "8MiB", "size.state": "1GiB"}  # which could be lowered afterwards
    async with storage.receiver(replace(machine, name="copy", config=roomy), "tar") as receiver:
        await receiver.receive("", storage.send(machine, "", "tar"))
        with pytest.raises(MemberError, match="beside the disk"):
            await receiver.keep()


async def test_a_refresh_leaves_nothing_beside_the_disk_of_a_custom_volume(storage: DirStorage) -> None:
    disk = VolumeSpec(POOL, "d", kind="custom", content="block", config={"size": "1MiB"})
    volume = await storage.create_volume(disk)

    async def bring(_snapshot: str, path: Path) -> None:
        (path / "qemu.state").touch()

    await refresh(storage, RefreshVolume(disk, (), bring))
    assert [entry.name for entry in volume.iterdir()] == [DISK_FILE]


async def test_a_refresh_that_is_held_open_brings_no_more_than_twice_the_room_of_a_disk(storage: DirStorage) -> None:
    disk = VolumeSpec(POOL, "d", kind="custom", content="block", config={"size": "1MiB"})
    await storage.create_volume(disk)

    async def bring(_snapshot: str, path: Path) -> None:
        (path / "more").write_bytes(bytes(2 * room(disk) + 1))
        await asyncio.sleep(10)

    with pytest.raises(MemberError):
        await refresh(storage, RefreshVolume(disk, (), bring))


async def test_the_last_snapshot_may_go_while_they_are_listed(
    storage: DirStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "is_dir", lambda _path: True)  # as it was a moment ago
    assert await storage.snapshots(VolumeSpec(POOL, "c1")) == []


def test_templates_have_an_end(tmp_path: Path) -> None:
    for number in range(TEMPLATES_MAX):
        write_template(tmp_path, f"t{number}", b"")
    write_template(tmp_path, "t0", b"another")
    with pytest.raises(BadRequestError, match="templates at most"):
        write_template(tmp_path, "more", b"")


def test_names_are_kept_apart_and_inside(storage: DirStorage) -> None:
    other = VolumeSpec(POOL, "c1", project="p1")
    assert storage.volume_path(other).name == "p1_c1"
    assert storage.volume_path(VolumeSpec(POOL, "c1")).name == "c1"
    for name in ("../x", "a/b", "", ".", ".."):
        with pytest.raises(ValueError, match="unsafe name"):
            storage.volume_path(VolumeSpec(POOL, name))
    with pytest.raises(BadRequestError, match="Invalid storage volume name"):
        storage.volume_path(VolumeSpec(POOL, ".incoming-x"))
    with pytest.raises(BadRequestError, match="Invalid storage volume type"):
        storage.volume_path(VolumeSpec(POOL, "x", kind="odd"))


async def test_a_second_archive_is_never_unpacked_over_a_first_rootfs(
    storage: DirStorage, image: ImageFiles, tmp_path: Path, tarball: Path
) -> None:
    evil = replace(image, rootfs_file=tarball)
    with pytest.raises(DriverError, match="rootfs in the metadata"):
        await storage.create_volume(VolumeSpec(POOL, "evil"), image=evil)
    assert not (tmp_path / "storage-pools/local/containers/evil").exists()


@pytest.mark.real  # the others have their directories in memory
@pytest.mark.parametrize("way", ["move", "stream", "copy", "snapshot", "restore"])
async def test_a_volume_made_of_another_one_is_on_the_disk(storage: DirStorage, way: str) -> None:
    """That one may be removed next."""
    volume, made = (VolumeSpec(POOL, name) for name in ("v", "made"))
    (await storage.create_volume(volume) / "rootfs/file").write_bytes(b"x" * 100_000)
    path = storage.volume_path(made)
    if way == "copy":
        await storage.copy_volume(volume, made)
    elif way == "snapshot":
        await storage.create_snapshot(volume, "s")
        path = storage.snapshot_path(volume, "s")
    elif way == "restore":
        await storage.create_snapshot(volume, "s")
        await storage.restore_snapshot(volume, "s")
        path = storage.volume_path(volume)
    else:
        async with storage.receiver(made, "tar", moves=way == "move") as receiver:
            await receiver.receive("", storage.send(volume, "", "tar"))
            await receiver.keep()
    extents = await commands.run("filefrag", "-v", str(path / "rootfs/file"))
    assert "delalloc" not in extents


@pytest.mark.parametrize("what", ["restore", "delete", "delete snapshot"])
async def test_what_is_being_read_stays_whole_until_that_ends(storage: DirStorage, what: str) -> None:
    """An export ended well, with the files that it had read until then."""
    volume = VolumeSpec(POOL, "v", kind="custom")
    (await storage.create_volume(volume) / "f").touch()
    await storage.create_snapshot(volume, "s")
    async with storage.readable(volume, "s" if what == "delete snapshot" else "") as path:
        reading = os.open(path, os.O_RDONLY)
        await (storage.restore_snapshot(volume, "s") if what == "restore" else storage.delete_volume(volume))
        left = os.listdir(reading)
        os.close(reading)
    await storage.delete_volume(volume)
    assert (left, list(storage.pool_path(POOL).glob("*/*"))) == (["f"], [])
