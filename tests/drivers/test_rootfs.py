"""Changing owners where mounts cannot map them."""

from __future__ import annotations

import asyncio
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import run_helper
from incus_actors.drivers.helpers import rootfs_helper
from incus_actors.drivers.rootfs import RootfsOwners

pytestmark = pytest.mark.real

BASE = (1_000_000, 1_000_000)
CAPABILITY = struct.pack("<IIIII", 0x02000001, 1 << 10, 0, 0, 0)


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    rootfs = tmp_path / "rootfs"
    (rootfs / "bin").mkdir(parents=True)
    (rootfs / "bin/su").write_text("x")
    (rootfs / "bin/su").chmod(0o4755)
    (rootfs / "home").mkdir()
    os.chown(rootfs / "home", 1000, 100)
    (rootfs / "link").symlink_to("/etc/passwd")
    os.setxattr(rootfs / "bin/su", "security.capability", CAPABILITY)
    return tmp_path


def owners(volume: Path) -> dict[str, tuple[int, int]]:
    found = {}
    for path in [volume / "rootfs", *(volume / "rootfs").rglob("*")]:
        status = path.lstat()
        found[str(path.relative_to(volume))] = status.st_uid, status.st_gid
    return found


async def test_there_and_back(volume: Path) -> None:
    owner_of_passwd = Path("/etc/passwd").stat().st_uid
    before = owners(volume)
    helper = RootfsOwners()
    assert helper.on_disk(volume) == (0, 0)
    await helper.ensure(volume, BASE)
    assert helper.on_disk(volume) == BASE
    shifted = owners(volume)
    assert shifted["rootfs/home"] == (1_001_000, 1_000_100)
    assert shifted["rootfs/link"] == shifted["rootfs"] == BASE
    assert Path("/etc/passwd").stat().st_uid == owner_of_passwd
    su = volume / "rootfs/bin/su"
    assert su.stat().st_mode & 0o7777 == 0o4755
    assert struct.unpack("<6I", os.getxattr(su, "security.capability"))[5] == BASE[0]
    await helper.ensure(volume, (0, 0))
    assert owners(volume) == before
    assert os.getxattr(su, "security.capability")[:4] == CAPABILITY[:4]


async def test_a_volume_out_of_an_archive_lets_its_root_in(volume: Path) -> None:
    """It is closed to all when it comes, and its owners may be right already."""
    (volume / "idmap").write_text(f"{BASE[0]} {BASE[1]}\n")
    volume.chmod(0o700)
    await RootfsOwners().ensure(volume, BASE)
    assert (volume.stat().st_uid, volume.stat().st_mode & 0o777) == (BASE[0], 0o100)


@pytest.mark.parametrize("size", [3, 1 << 40])
def test_a_note_of_an_archive_is_never_more_than_a_line(volume: Path, size: int) -> None:
    (volume / "idmap").write_bytes(b"")
    os.truncate(volume / "idmap", size)  # a sparse file is as cheap to send as an empty one
    with pytest.raises(DriverError, match="is damaged"):
        RootfsOwners().on_disk(volume)


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda marker: marker.symlink_to("/etc/hostname")])
def test_what_stands_in_the_notes_place_is_neither_waited_for_nor_followed(volume: Path, make: Any) -> None:
    make(volume / "idmap")
    with pytest.raises(DriverError, match="is damaged"):
        RootfsOwners().on_disk(volume)


async def test_a_link_where_the_note_is_written_leads_nowhere(
    volume: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    shadow = tmp_path_factory.mktemp("host") / "shadow"
    shadow.write_text("root:*:")
    (volume / "idmap.new").symlink_to(shadow)
    await RootfsOwners().ensure(volume, BASE)
    assert shadow.read_text() == "root:*:"
    assert RootfsOwners().on_disk(volume) == BASE


def test_a_link_that_takes_a_files_place_meanwhile_leads_nowhere(
    volume: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody may have the files of a stopped instance open while their owners change."""
    program = tmp_path_factory.mktemp("host") / "bash"
    program.write_text("x")
    program.chmod(0o755)
    su, chown = volume / "rootfs/bin/su", os.chown

    def exchanging(*arguments: Any, **options: Any) -> None:
        chown(*arguments, **options)
        su.unlink()
        su.symlink_to(program)

    monkeypatch.setattr(rootfs_helper.os, "chown", exchanging)
    directory = os.open(su.parent, os.O_RDONLY)
    try:
        rootfs_helper.shift_one(directory, "su", (0, 0), BASE, 65_536)
    finally:
        os.close(directory)
    assert program.stat().st_mode & 0o7777 == 0o755


def test_a_tree_as_wide_and_deep_as_a_tenant_likes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """30,000 directories beside each other had as many descriptors open."""
    monkeypatch.setattr(rootfs_helper, "OPEN_MAX", 4)
    for number in range(60):
        (tmp_path / "wide" / str(number)).mkdir(parents=True)
    deep = tmp_path.joinpath("deep", *map(str, range(60)))
    deep.mkdir(parents=True)
    (deep.parent.parent / "beside/one").mkdir(parents=True)

    def moved() -> None:
        for _, names in rootfs_helper.walk(str(tmp_path)):
            if names == ["59"]:
                deep.parents[20].rename(tmp_path / "elsewhere")

    def held() -> int:
        """Return how many descriptors are open below the tree; others' come and go in this process."""
        links = [Path("/proc/self/fd", number) for number in os.listdir("/proc/self/fd")]
        return sum(os.path.realpath(link).startswith(str(tmp_path)) for link in links)

    found: list[str] = []
    most = 0
    for _, names in rootfs_helper.walk(str(tmp_path)):
        found += names
        most = max(most, held())
    assert sorted(found) == sorted([".", "wide", "deep", "beside", "one", *map(str, [*range(60)] * 2)])
    assert most <= rootfs_helper.OPEN_MAX + 1
    with pytest.raises(OSError, match="moved meanwhile"):
        moved()
    assert held() == 0


async def test_an_interrupted_run_is_repeated(volume: Path) -> None:
    helper = RootfsOwners()
    os.chown(volume / "rootfs/bin", *BASE)  # done before the crash; the marker was not written
    await helper.ensure(volume, BASE)
    assert owners(volume)["rootfs/bin"] == BASE
    assert owners(volume)["rootfs/home"] == (1_001_000, 1_000_100)


async def test_the_probe_is_honest(tmp_path: Path) -> None:
    helper = RootfsOwners()
    assert isinstance(await helper.idmapped_mounts(tmp_path), bool)
    assert await helper.idmapped_mounts(Path("/proc")) is False


async def test_two_who_ask_at_once_change_the_owners_once(tmp_path, monkeypatch):
    """A start and `incus file` did it together, and one of them lost the marker that it was writing."""
    shifts = []

    async def shift(*given, **_):
        shifts.append(given)

    monkeypatch.setattr("incus_actors.drivers.rootfs.run_helper", shift)
    monkeypatch.setattr("incus_actors.drivers.rootfs._open_to", lambda *_: None)
    owners = RootfsOwners()
    await asyncio.gather(*(owners.ensure(tmp_path, (1000, 1000)) for _ in range(2)))
    assert (len(shifts), owners.on_disk(tmp_path)) == (1, (1000, 1000))


async def test_a_change_that_broke_off_is_finished_before_another(tmp_path, monkeypatch):
    """A full disk ended it, the instance was given its old ids again, and half of its files kept the others."""
    owners, real = RootfsOwners(), run_helper
    (tmp_path / "rootfs").mkdir()
    await owners.ensure(tmp_path, (5000, 5000))

    async def breaks_off(*given, **named):
        await real(*given, **named)
        raise DriverError("Disk quota exceeded")

    with monkeypatch.context() as full:
        full.setattr("incus_actors.drivers.rootfs.run_helper", breaks_off)
        with pytest.raises(DriverError, match="quota"):
            await owners.ensure(tmp_path, (9000, 9000))
    await owners.ensure(tmp_path, (5000, 5000))
    assert (tmp_path / "rootfs").stat().st_uid == 5000
