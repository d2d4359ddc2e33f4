"""Bad archives: each is refused with a reason, before anything is unpacked."""

from __future__ import annotations

import bz2
import io
import os
import shutil
import struct
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from incus_actors.drivers.commands import Within, program
from incus_actors.drivers.images.archive import ArchiveLimits, sniff, validate
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.unpack import unpack
from incus_actors.errors import BadRequestError
from incus_actors.testing.images.tiny_image import TinyImage

METADATA = b"architecture: x86_64\ncreation_date: 1700000000\nproperties:\n  os: Test\n"


class Builder:
    """A tarball, entry by entry."""

    def __init__(self, metadata: bytes | None = METADATA, *, rootfs: bool = True) -> None:
        self.buffer = io.BytesIO()
        self.archive = tarfile.open(fileobj=self.buffer, mode="w")
        if metadata is not None:
            self.file("metadata.yaml", metadata)
        if rootfs:
            self.entry("rootfs", tarfile.DIRTYPE)

    def file(self, name: str, content: bytes = b"x") -> Builder:
        info = tarfile.TarInfo(name)
        info.size = len(content)
        self.archive.addfile(info, io.BytesIO(content))
        return self

    def entry(self, name: str, kind: bytes, link: str = "", numbers: tuple[int, int] = (0, 0)) -> Builder:
        info = tarfile.TarInfo(name)
        info.type, info.linkname = kind, link
        info.devmajor, info.devminor = numbers
        self.archive.addfile(info)
        return self

    def data(self) -> bytes:
        self.archive.close()
        return self.buffer.getvalue()

    def write(self, path: Path) -> Path:
        path.write_bytes(self.data())
        return path


def qcow2(*, version: int = 3, backing: int = 0, size: int = 1 << 30, encrypted: int = 0, features: int = 0) -> bytes:
    """The head of a disk: nothing else of it is looked at before it is unpacked."""
    head = struct.pack(">4sIQIIQI", b"QFI\xfb", version, backing, 8 if backing else 0, 16, size, encrypted)
    return (head.ljust(72, b"\0") + struct.pack(">Q", features)).ljust(4096, b"\0")


async def test_a_good_image(tarball: Path) -> None:
    metadata = await validate(tarball, None)
    assert metadata.architecture == TinyImage().architecture
    assert metadata.created_at == 1_700_000_000
    assert metadata.properties["os"] == "BusyBox"
    assert {template.path for template in metadata.templates} == {"/etc/hostname", "/etc/hosts"}
    assert metadata.templates[0].when == ("create", "copy", "rename")


@pytest.mark.parametrize("compression", ["", "gz", "xz", "bz2"])
async def test_every_compression_of_tar(tmp_path: Path, compression: str) -> None:
    path = TinyImage().write_unified(tmp_path / "image", compression=compression)
    assert sniff(path) == ("tar", compression)
    assert (await validate(path, None)).properties["os"] == "BusyBox"


@pytest.mark.parametrize(("program", "name"), [("zstd", "zst"), ("xz", "lzma"), ("lz4", "lz4")])
async def test_other_compressions(tmp_path: Path, program: str, name: str) -> None:
    plain = Builder().file("rootfs/x").data()
    if shutil.which(program) is None:
        pytest.skip(f"needs {program}")
    words = {"zst": ["zstd", "-cq"], "lzma": ["xz", "--format=lzma", "-c"], "lz4": ["lz4", "-cq"]}[name]
    path = tmp_path / "image"
    path.write_bytes(subprocess.run(words, input=plain, capture_output=True, check=True).stdout)
    assert sniff(path) == ("tar", name)
    assert (await validate(path, None)).properties == {"os": "Test"}


async def test_split_images(tmp_path: Path) -> None:
    metadata = Builder(rootfs=False).write(tmp_path / "metadata")
    rootfs = Builder(None, rootfs=False).entry("./bin", tarfile.DIRTYPE).file("./bin/x").write(tmp_path / "rootfs")
    assert (await validate(metadata, rootfs)).architecture == "x86_64"


async def test_a_split_image_with_two_root_file_systems(tmp_path: Path) -> None:
    metadata = Builder().entry("rootfs/etc", tarfile.SYMTYPE, "/etc").write(tmp_path / "metadata")
    rootfs = Builder(None, rootfs=False).file("etc/passwd").write(tmp_path / "rootfs")
    with pytest.raises(BadRequestError, match="there is a rootfs in the metadata"):
        await validate(metadata, rootfs)
    empty = Builder().write(tmp_path / "empty")
    assert (await validate(empty, rootfs)).architecture == "x86_64"


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (qcow2(), ""),
        (qcow2(version=2), ""),
        (qcow2(version=4), "not in the format qcow2"),
        (qcow2()[:80], "not in the format qcow2"),
        (qcow2(backing=4096), "the disk needs another file"),
        (qcow2(features=4), "the disk needs another file"),
        (qcow2(encrypted=1), "the disk is encrypted"),
        (qcow2(size=0), "a disk of 0 bytes"),
        (qcow2(size=1 << 60), f"a disk of {1 << 60} bytes"),
    ],
)
async def test_disks_of_virtual_machines(tmp_path: Path, head: bytes, reason: str) -> None:
    """In an archive that holds all, and beside one: what a head names would be read on the host."""
    whole = Builder(rootfs=False).file("rootfs.img", head).write(tmp_path / "whole")
    metadata, disk = Builder(rootfs=False).write(tmp_path / "metadata"), tmp_path / "disk"
    disk.write_bytes(head)
    for paths in ((whole, None), (metadata, disk)):
        if reason:
            with pytest.raises(BadRequestError, match=reason):
                await validate(*paths)
        else:
            assert (await validate(*paths)).type == "virtual-machine"


@pytest.mark.skipif(shutil.which("mksquashfs") is None, reason="needs squashfs-tools")
async def test_a_squashfs_that_is_too_deep_to_be_unpacked(tmp_path: Path) -> None:
    tar = Builder().file("rootfs/" + f"{'d' * 200}/" * 21 + "x").write(tmp_path / "tar")
    subprocess.run(["sqfstar", tmp_path / "image"], input=tar.read_bytes(), check=True, capture_output=True)
    with pytest.raises(BadRequestError, match="too long to be unpacked"):
        await validate(tmp_path / "image", None)


async def test_squashfs(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    (tree / "bin").mkdir(parents=True)
    (tree / "bin/x").write_text("x")
    metadata = Builder(rootfs=False).write(tmp_path / "metadata")
    good, bad, cut, debian = (tmp_path / name for name in ("good", "bad", "cut", "debian"))
    command = ["mksquashfs", str(tree), str(good), "-quiet", "-no-progress"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    assert sniff(good) == ("squashfs", "")
    assert (await validate(metadata, good)).architecture == "x86_64"
    node = '"bin/sda 0, 0 x" b 600 0 0 8 0'  # a name that looks like the numbers of a harmless one
    command = ["mksquashfs", str(tree), str(bad), "-quiet", "-no-progress", "-p", node]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    with pytest.raises(BadRequestError, match="is a device node"):
        await validate(metadata, bad)
    command = ["mksquashfs", str(tree), str(debian), "-quiet", "-no-progress", "-p", "dev d 755 0 0"]
    subprocess.run([*command, "-p", "dev/console c 600 0 0 5 1"], check=True, stdout=subprocess.DEVNULL)
    assert (await validate(metadata, debian)).architecture == "x86_64"
    target = tmp_path / "unpacked"
    target.mkdir()
    await unpack(ImageFiles("0" * 64, metadata, debian, 1, "squashfs", ""), target, None)
    assert (target / "rootfs/bin/x").read_text() == "x"
    assert not list((target / "rootfs/dev").iterdir())
    cut.write_bytes(good.read_bytes()[:200])
    with pytest.raises(BadRequestError, match="broken or truncated"):
        await validate(metadata, cut)


EVIL: dict[str, tuple[Callable[[], Builder], str]] = {
    "device under another name of /dev": (
        lambda: Builder().entry("rootfs//dev/sda", tarfile.BLKTYPE, numbers=(8, 0)),
        "is a device node",
    ),
    "hard link to what is left out": (
        lambda: Builder().file("rootfs/dev/x").entry("rootfs/x", tarfile.LNKTYPE, "rootfs/dev/x"),
        "leaves the archive",
    ),
    "one directory too deep": (
        lambda: (
            Builder(None, rootfs=False)
            .file("w/metadata.yaml", METADATA)
            .entry("w/rootfs/bin/mkdosfs", tarfile.SYMTYPE, "mkfs.fat")
        ),
        "missing metadata.yaml",
    ),
    "long path": (lambda: Builder().file("rootfs/" + "directory/" * 410 + "x"), "too long to be unpacked"),
    "long name": (lambda: Builder().file("rootfs/" + "x" * 256), "too long to be unpacked"),
    "dot dot": (lambda: Builder().file("rootfs/../../etc/passwd"), "leaves the archive"),
    "dot dot alone": (lambda: Builder().entry("..", tarfile.DIRTYPE), "leaves the archive"),
    "block device": (lambda: Builder().entry("rootfs/sda", tarfile.BLKTYPE, numbers=(8, 0)), "is a device node"),
    "character device": (lambda: Builder().entry("rootfs/mem", tarfile.CHRTYPE, numbers=(1, 1)), "is a device node"),
    "link as rootfs": (
        lambda: Builder(rootfs=False).entry("rootfs", tarfile.SYMTYPE, "/etc"),
        "is a symbolic link",
    ),
    "link as templates": (lambda: Builder().entry("templates", tarfile.SYMTYPE, "/etc"), "is a symbolic link"),
    "link as metadata": (
        lambda: Builder(None).entry("metadata.yaml", tarfile.SYMTYPE, "/etc/shadow"),
        "metadata.yaml is no small file",
    ),
    "through a symlink": (
        lambda: Builder().entry("rootfs/x", tarfile.SYMTYPE, "/etc").file("rootfs/x/passwd"),
        "passes through a symbolic link",
    ),
    "absolute hard link": (lambda: Builder().entry("rootfs/x", tarfile.LNKTYPE, "/etc/shadow"), "leaves the archive"),
    "escaping hard link": (
        lambda: Builder().entry("rootfs/x", tarfile.LNKTYPE, "rootfs/../../etc/shadow"),
        "leaves the archive",
    ),
    "hard link to nothing": (lambda: Builder().entry("rootfs/x", tarfile.LNKTYPE, "etc/shadow"), "leaves the archive"),
    "through a hard link to a symlink": (
        lambda: (
            Builder()
            .entry("rootfs/x", tarfile.SYMTYPE, "/etc")
            .entry("rootfs/y", tarfile.LNKTYPE, "rootfs/x")
            .file("rootfs/y/passwd")
        ),
        "passes through a symbolic link",
    ),
    "through a symlink that became a directory": (
        lambda: (
            Builder()
            .entry("rootfs/x", tarfile.SYMTYPE, "/etc")
            .entry("rootfs/x", tarfile.DIRTYPE)
            .file("rootfs/x/passwd")
        ),
        "passes through a symbolic link",
    ),
    "marker as a link": (
        lambda: (
            Builder()
            .entry("rootfs/x", tarfile.SYMTYPE, "/etc/passwd")
            .entry("apply-template", tarfile.LNKTYPE, "rootfs/x")
        ),
        '"apply-template" is no file or directory',
    ),
    "marker as a pipe": (lambda: Builder().entry("apply-template", tarfile.FIFOTYPE), "is no file or directory"),
    "metadata a second time as a pipe": (
        lambda: Builder().entry("metadata.yaml", tarfile.FIFOTYPE),
        "is no file or directory",
    ),
    "hard link to metadata": (
        lambda: Builder().entry("rootfs/x", tarfile.LNKTYPE, "metadata.yaml"),
        "leaves the root file system",
    ),
    "no metadata": (lambda: Builder(None), "Metadata tarball is missing metadata.yaml"),
    "a folder too deep": (
        lambda: (
            Builder(None, rootfs=False)
            .file("w/metadata.yaml", METADATA)
            .entry("w/rootfs/bin", tarfile.SYMTYPE, "usr/bin")
            .entry("w/rootfs/dev/console", tarfile.CHRTYPE, numbers=(5, 1))
        ),
        "Metadata tarball is missing metadata.yaml",
    ),
    "no rootfs": (lambda: Builder(rootfs=False), "there is no rootfs"),
    "bad yaml": (lambda: Builder(b"architecture: [x86_64\n"), "can't be parsed"),
    "yaml tag": (lambda: Builder(b"!!python/object/apply:os.system ['true']\n"), "can't be parsed"),
    "yaml list": (lambda: Builder(b"- a\n- b\n"), "is no mapping"),
    "no architecture": (lambda: Builder(b"creation_date: 1700000000\n"), "Architecture isn't supported: "),
    "odd architecture": (
        lambda: Builder(b"architecture: z80\ncreation_date: 1\n"),
        "Architecture isn't supported: z80",
    ),
    "no date": (lambda: Builder(b"architecture: x86_64\n"), "Missing creation date"),
    "date is text": (
        lambda: Builder(b"architecture: x86_64\ncreation_date: soon\n"),
        '"creation_date" is wrong in metadata.yaml',
    ),
    "nested property": (lambda: Builder(METADATA + b"  a: {b: c}\n"), '"a" in metadata.yaml is no text'),
    "template elsewhere": (
        lambda: Builder(METADATA + b"templates:\n  /etc/x: {when: [create], template: ../../etc/shadow}\n"),
        "template of",
    ),
    "big metadata": (lambda: Builder(METADATA + b"#" * (1 << 20)), "no small file"),
    "a disk that is none": (lambda: Builder(rootfs=False).file("rootfs.img"), "the disk is not in the format qcow2"),
    "two systems": (lambda: Builder().file("rootfs.img", qcow2()), "there is a rootfs beside the disk"),
}


@pytest.mark.parametrize("case", EVIL)
async def test_evil_archives_are_refused(tmp_path: Path, case: str) -> None:
    build, reason = EVIL[case]
    path = build().write(tmp_path / "image")
    with pytest.raises(BadRequestError) as caught:
        await validate(path, None)
    assert reason in str(caught.value)
    assert caught.value.status == 400


async def test_harmless_oddities_are_accepted(tmp_path: Path) -> None:
    builder = (
        Builder()
        .entry("rootfs/etc", tarfile.DIRTYPE)
        .entry("rootfs/etc/mtab", tarfile.SYMTYPE, "/proc/mounts")
        .entry("rootfs/lib", tarfile.SYMTYPE, "usr/lib")
        .file("rootfs/a")
        .entry("rootfs/b", tarfile.LNKTYPE, "rootfs/a")
        .entry("rootfs/whiteout", tarfile.CHRTYPE, numbers=(0, 0))
        .entry("rootfs/pipe", tarfile.FIFOTYPE)
        .entry("rootfs/above", tarfile.SYMTYPE, "../../../etc/passwd")
        .entry("rootfs/dev", tarfile.DIRTYPE)
        .entry("rootfs/dev/console", tarfile.CHRTYPE, numbers=(5, 1))
        .file("/rootfs/c")
        .entry("rootfs/d", tarfile.LNKTYPE, "/rootfs/c")
    )
    path = builder.write(tmp_path / "image")
    assert (await validate(path, None)).architecture == "x86_64"
    target = tmp_path / "unpacked"
    target.mkdir()
    await unpack(ImageFiles("0" * 64, path, None, path.stat().st_size, "tar", ""), target, None)
    assert sorted(entry.name for entry in (target / "rootfs").iterdir() if entry.name != "whiteout") == sorted(
        ["a", "above", "b", "c", "d", "dev", "etc", "lib", "pipe"]
    )
    assert (target / "rootfs/above").readlink() == Path(
        "../../../etc/passwd"
    )  # within an instance: its own /etc/passwd
    assert not list((target / "rootfs/dev").iterdir())


async def test_a_name_above_the_archive_is_dropped_by_nobody(tmp_path: Path) -> None:
    path = Builder().file("//etc/../../passwd").write(tmp_path / "image")
    with pytest.raises(BadRequestError, match="leaves the archive"):
        await validate(path, None)


@pytest.mark.parametrize("compression", ["", "gz", "xz", "bz2"])
@pytest.mark.parametrize("part", [0.05, 0.5, 0.97])
async def test_truncated_archives(tmp_path: Path, tarball: Path, compression: str, part: float) -> None:
    whole = TinyImage().write_unified(tmp_path / "whole", compression=compression).read_bytes()
    cut = tmp_path / "cut"
    cut.write_bytes(whole[: int(len(whole) * part)])
    with pytest.raises(BadRequestError, match=r"broken or truncated|Unsupported compression"):
        await validate(cut, None)


async def test_a_tar_cut_between_two_entries(tmp_path: Path) -> None:
    data = Builder().file("rootfs/a", b"a" * 512).file("rootfs/b", b"b" * 512).data()
    end = data.index(b"b" * 512)
    path = tmp_path / "cut"
    path.write_bytes(data[: end - 512])
    with pytest.raises(BadRequestError, match="broken or truncated"):
        await validate(path, None)


async def test_flipped_bytes(tmp_path: Path, tarball: Path) -> None:
    data = bytearray(tarball.read_bytes())
    data[len(data) // 2] ^= 0xFF
    path = tmp_path / "flipped"
    path.write_bytes(bytes(data))
    with pytest.raises(BadRequestError, match="broken or truncated"):
        await validate(path, None)


@pytest.mark.parametrize("data", [b"", b"hello", b"\0" * 4096, b"PK\x03\x04" + b"x" * 600, b"#!/bin/sh\n" * 90])
async def test_junk_is_an_unsupported_compression(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "junk"
    path.write_bytes(data)
    with pytest.raises(BadRequestError, match=r"^Unsupported compression$"):
        await validate(path, None)


async def test_gzip_of_junk(tmp_path: Path) -> None:
    import gzip

    path = tmp_path / "junk"
    path.write_bytes(gzip.compress(b"no tar at all " * 100))
    with pytest.raises(BadRequestError, match="broken or truncated"):
        await validate(path, None)


async def test_a_decompression_bomb(tmp_path: Path) -> None:
    import gzip

    path = tmp_path / "bomb"
    path.write_bytes(gzip.compress(Builder().file("rootfs/zeros", bytes(8 << 20)).data()))
    small = ArchiveLimits(unpacked_bytes_max=1 << 20)
    with pytest.raises(BadRequestError, match="unpacks to more than 1 MiB"):
        await validate(path, None, limits=small)
    ratio = ArchiveLimits(ratio_max=100, ratio_from_bytes=1 << 20)
    with pytest.raises(BadRequestError, match="more than 100 times its size"):
        await validate(path, None, limits=ratio)
    entries = ArchiveLimits(entries_max=2)
    with pytest.raises(BadRequestError, match="too many entries"):
        await validate(path, None, limits=entries)


async def test_a_yaml_bomb_ends(tmp_path: Path) -> None:
    lines = [b"a0: &a0 [x, x]"] + [b"a%d: &a%d [*a%d, *a%d]" % (n, n, n - 1, n - 1) for n in range(1, 40)]
    path = Builder(METADATA + b"bomb:\n" + b"\n".join(b"  " + line for line in lines) + b"\n").write(tmp_path / "image")
    with pytest.raises(BadRequestError, match="can't be parsed"):  # whoever reads it in an instance would unfold it
        await validate(path, None)


async def test_the_bytes_of_a_split_image_are_no_image_when_they_are_cut_elsewhere(tmp_path: Path) -> None:
    """It would have the same fingerprint, and members keep the files of whoever came first for all projects."""
    metadata = Builder().data()
    rootfs = Builder(None, rootfs=False).file("a", bytes(512)).file("b", os.urandom(100_000)).data()

    async def check(*parts: bytes) -> None:
        paths = [tmp_path / str(number) for number in range(len(parts))]
        for path, part in zip(paths, parts, strict=True):
            path.write_bytes(part)
        await validate(paths[0], paths[1] if paths[1:] else None)

    await check(metadata, rootfs)
    await check(metadata)  # as an instance without files is published
    for first in (metadata, bz2.compress(metadata)):
        await check(first, rootfs)
        for parts in ([first + rootfs], [first + rootfs[:1024], rootfs[1024:]]):
            with pytest.raises(BadRequestError, match="Invalid image"):
                await check(*parts)


@pytest.mark.parametrize("kind", [b"x", b"g", b"L", b"K"])
@pytest.mark.parametrize(("size", "count"), [(2 << 20, 1), (512, 2000)])
async def test_headers_have_an_end(tmp_path: Path, kind: bytes, size: int, count: int) -> None:
    """An image of 7 MB took 6 GB of the host's memory."""
    header, builder = tarfile.TarInfo("more"), Builder()
    header.type, header.size = kind, size
    for _ in range(count):
        builder.archive.addfile(header, io.BytesIO((b"%d comment=" % size).ljust(size - 1, b"a") + b"\n"))
    with pytest.raises(BadRequestError, match="headers and names are too large"):
        await validate(builder.file("rootfs/a").write(tmp_path / "image"), None)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root confines")
def test_tar_gets_no_gigabyte_for_a_header() -> None:
    """It unpacks what arrives before that is looked through."""
    header = tarfile.TarInfo("more")
    header.type, header.size = tarfile.XHDTYPE, 1 << 30
    done = subprocess.run(program(["tar", "-t"], Within()), input=header.tobuf(), capture_output=True)
    assert b"memory exhausted" in done.stderr
