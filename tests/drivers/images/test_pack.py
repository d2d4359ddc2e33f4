"""Volumes that become images."""

from __future__ import annotations

import io
import os
import struct
import subprocess
import tarfile
from pathlib import Path

import pytest

from incus_actors.drivers.images import unpack
from incus_actors.drivers.images.archive import validate
from incus_actors.drivers.images.pack import pack
from incus_actors.drivers.rootfs import RootfsOwners
from incus_actors.drivers.storage.base import DISK_FILE


async def test_a_machine_without_templates_becomes_one(tmp_path: Path) -> None:
    (tmp_path / "v").mkdir()
    (tmp_path / "v" / DISK_FILE).write_bytes(bytes(1 << 20))
    data = b"".join([chunk async for chunk in pack(tmp_path / "v", {}, "none", tmp_path / "images")])
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        assert archive.getnames() == ["metadata.yaml", "rootfs.img"]


@pytest.mark.parametrize("algorithm", ["none", "squashfs"])
async def test_holes_stay_holes(tmp_path: Path, algorithm: str) -> None:
    (tmp_path / "v/rootfs").mkdir(parents=True)
    first, second, image = f"rootfs/{'a' * 150}", f"rootfs/{'b' * 150}", tmp_path / "image"
    (tmp_path / "v" / first).write_text("x")
    os.truncate(tmp_path / "v" / first, 20 << 20)
    os.link(tmp_path / "v" / first, tmp_path / "v" / second)
    metadata = {"architecture": "x86_64", "creation_date": 1}
    image.write_bytes(b"".join([chunk async for chunk in pack(tmp_path / "v", metadata, algorithm, tmp_path / "i")]))
    await validate(image, None)
    command = unpack._tar(tmp_path, "", "rootfs/") if algorithm == "none" else unpack._unsquashfs(tmp_path, "rootfs")
    subprocess.run(command(str(image)), check=True)
    found = (tmp_path / second).stat()
    assert (found.st_size, found.st_nlink) == (20 << 20, 2)
    assert found.st_blocks < 1000


async def test_a_file_with_holes_and_a_size_of_its_own(tmp_path: Path) -> None:
    """So tar writes one that has 8 GiB of data."""
    sparse = {"GNU.sparse.major": "1", "GNU.sparse.minor": "0", "GNU.sparse.realsize": "9000", "size": "1024"}
    with tarfile.open(tmp_path / "image", "w") as archive:
        for name, data, said in (
            ("rootfs/f", b"1\n0\n512\n".ljust(512, b"\0") + b"x" * 512, sparse),
            ("metadata.yaml", b"{architecture: x86_64, creation_date: 1}", {}),
        ):
            info = tarfile.TarInfo(name)
            info.size, info.pax_headers = len(data), said
            archive.addfile(info, io.BytesIO(data))
    assert (await validate(tmp_path / "image", None)).architecture == "x86_64"


ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"


def _acl(user: int, group: int) -> bytes:
    """Both may do all, the file's own group may read."""
    entries = ((1, 7, -1), (2, 7, user), (4, 4, -1), (8, 7, group), (16, 7, -1), (32, 0, -1))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


async def _published(tmp_path: Path, base: tuple[int, int], algorithm: str) -> Path:
    volume = tmp_path / "v"
    (volume / "rootfs/d").mkdir(parents=True)
    (volume / "rootfs/d/f").write_text("x" * 700)
    os.utime(volume / "rootfs/d/f", (-5, -5))
    os.setxattr(volume / "rootfs/d/f", ACCESS, _acl(1, 2))
    os.setxattr(volume / "rootfs/d", DEFAULT, _acl(3, 4))
    await RootfsOwners().ensure(volume, base)
    assert os.getxattr(volume / "rootfs/d/f", ACCESS) == _acl(base[0] + 1, base[1] + 2)
    (tmp_path / "image").write_bytes(b"".join([chunk async for chunk in pack(volume, {}, algorithm, tmp_path / "i")]))
    return tmp_path / "image"


@pytest.mark.real
@pytest.mark.parametrize("base", [(0, 0), (1_000_000, 2_000_000)])
async def test_acls_are_in_an_image_with_the_ids_inside_and_come_out_of_it(tmp_path, base) -> None:
    image = await _published(tmp_path, base, "none")
    subprocess.run(unpack._tar(tmp_path, "", "rootfs/")(str(image)), check=True)
    assert os.getxattr(tmp_path / "rootfs/d/f", ACCESS) == _acl(1, 2)
    assert os.getxattr(tmp_path / "rootfs/d", DEFAULT) == _acl(3, 4)


@pytest.mark.real
async def test_in_a_squashfs_which_holds_no_acls_a_group_gains_nothing(tmp_path) -> None:
    image = await _published(tmp_path, (0, 0), "squashfs")
    subprocess.run(["unsquashfs", "-q", "-n", "-d", tmp_path / "out", image], check=True)
    assert (tmp_path / "out/rootfs/d/f").stat().st_mode & 0o777 == 0o740
