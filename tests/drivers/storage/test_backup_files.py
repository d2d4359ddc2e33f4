"""Archives of backups: several tars become one, and uploaded ones are not believed."""

from __future__ import annotations

import contextlib
import gzip
import io
import lzma
import os
import resource
import subprocess
import tarfile
from pathlib import Path

import pytest
from drivers_kit import stream

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import CommandError
from incus_actors.drivers.images.archive import ArchiveLimits
from incus_actors.drivers.poured import Poured
from incus_actors.drivers.storage import backup_files
from incus_actors.drivers.storage.backup_files import Archive, FileItem, TreeItem, bytes_of, write_archive
from incus_actors.drivers.storage.path_storage import tar_of, untar
from incus_actors.drivers.storage.raw_stream import write_disk
from incus_actors.drivers.storage.tar_parts import grouped, without_end
from incus_actors.errors import BadRequestError


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    root = tmp_path / "tree"
    (root / "dir").mkdir(parents=True)
    (root / "one").write_text("one")
    (root / "zeros").write_bytes(bytes(5000))
    (root / ("n" * 180)).write_text("long")
    (root / "link").symlink_to("one")
    os.link(root / "one", root / "hard")
    os.setxattr(root / "one", "user.colour", b"blue")
    return root


@pytest.mark.parametrize("algorithm", ["none", "gzip", "zstd -3", "xz", "lzma -1"])
async def test_an_archive_is_made_and_read(tmp_path, tree, algorithm):
    path = tmp_path / "backup"
    disk = b"x" * 1000 + bytes(300_000) + b"y"
    items = [
        FileItem(backup_files.INDEX, 5, bytes_of(b"a: b\n")),
        TreeItem(tar_of(tree, prefix="backup/volume-snapshots/s1")),
        TreeItem(tar_of(tree, prefix="backup/volume")),
        FileItem("backup/volume.img", len(disk), bytes_of(disk)),
    ]
    await write_archive(path, items, algorithm)
    assert [entry.name for entry in tmp_path.iterdir() if entry.name != "tree"] == ["backup"]
    unnamed = ["--lzma"] if algorithm == "lzma -1" else []  # tar knows the others by their first bytes
    listed = subprocess.run(
        ["tar", *unnamed, "-tf", path], capture_output=True, text=True, check=True
    ).stdout.splitlines()
    assert listed[0] == "backup/index.yaml"
    assert listed[-1] == "backup/volume.img"
    assert listed.count("backup/volume/hard") == listed.count("backup/volume-snapshots/s1/dir/") == 1
    archive = Archive(path)
    assert await archive.index() == b"a: b\n"
    target = tmp_path / "out"
    target.mkdir()
    await untar(archive.whole(), target, prefix="backup/volume")
    assert subprocess.run(["diff", "-r", tree, target], check=True).returncode == 0
    assert os.getxattr(target / "one", "user.colour") == b"blue"
    assert (target / "one").stat().st_nlink == 2
    await write_disk(tmp_path / "disk", archive.disk("backup/volume.img"))
    assert (tmp_path / "disk").read_bytes() == disk
    with pytest.raises(BadRequestError, match=r"has no backup/volume.bin"):
        await write_disk(tmp_path / "disk2", archive.disk("backup/volume.bin"))


async def test_room_that_ends_in_the_middle_of_a_block_is_named(tmp_path, tree):
    target = tmp_path / "out"
    target.mkdir()
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2000, before[1]))
    try:
        with pytest.raises(DriverError, match=r"^Disk quota exceeded, or no space left on device: "):
            await untar(tar_of(tree), target)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


async def test_go_and_python_read_it_to_the_end(tmp_path, tree):
    """Both stop at the first end mark, so there may be only one."""
    path = tmp_path / "backup"
    await write_archive(path, [TreeItem(tar_of(tree, prefix=p)) for p in ("a", "b")], "none")
    names = tarfile.open(path).getnames()
    assert sum(name.startswith("b/") for name in names) == sum(name.startswith("a/") for name in names) > 5


async def test_large_files_and_zeros_inside_do_not_confuse(tmp_path):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        info = tarfile.TarInfo("ö" * 100)
        info.size = 3000
        archive.addfile(info, io.BytesIO(bytes(3000)))
        info = tarfile.TarInfo("b")
        info.size, info.pax_headers = 700, {"size": "700"}
        archive.addfile(info, io.BytesIO(bytes(700)))
        archive.addfile(tarfile.TarInfo("empty"))
    data = buffer.getvalue()
    for size in (1, 511, 512, 513, 100_000):
        found = b"".join([chunk async for chunk in without_end(stream(data, size))])
        assert data.startswith(found)
        assert not data[len(found) :].strip(b"\0")
        assert tarfile.open(fileobj=io.BytesIO(found + bytes(1024))).getnames() == ["ö" * 100, "b", "empty"]
    for cut in (0, 100, 600, 2000):
        with pytest.raises(DriverError, match="ended early"):
            async for _ in without_end(stream(data[:cut])):
                pass


async def test_a_tree_that_could_not_be_unpacked_again_is_no_backup(tmp_path, tree):
    subprocess.run(["mkdir", "-p", f"{'d' * 200}/" * 21], cwd=tree, check=True)
    with pytest.raises(DriverError, match="too long to be unpacked again"):
        await write_archive(tmp_path / "backup", [TreeItem(tar_of(tree, prefix="backup/volume"))], "gzip")
    assert list(tmp_path.iterdir()) == [tree]


async def test_holes_stay_holes(tmp_path, tree):
    """Written out they didn't fit into the disk that they came from."""
    names = ("one", "n" * 180)
    for name in names:
        os.truncate(tree / name, 80 << 20)
    await write_archive(tmp_path / "backup", [TreeItem(tar_of(tree, prefix="backup/volume"))], "none")
    groups = grouped(stream((tmp_path / "backup").read_bytes()), lambda name: name.startswith(b"backup/volume"))
    assert {group async for group, _ in groups} == {True}
    (target := tmp_path / "target").mkdir()
    await untar(Archive(tmp_path / "backup").whole(), target, prefix="backup/volume")
    for name in (*names, "hard"):
        assert (target / name).read_bytes() == (tree / name).read_bytes()
        assert (target / name).stat().st_blocks < 100


async def test_a_link_is_no_disk(tmp_path, tree):
    await write_archive(tmp_path / "backup", [TreeItem(tar_of(tree, prefix="backup"))], "none")
    with pytest.raises(BadRequestError, match="has no backup/link"):
        await anext(Archive(tmp_path / "backup").disk("backup/link"))


async def test_a_tree_of_which_tar_could_not_read_all_is_no_backup(tmp_path, tree):
    """It ends its archive as always, and fails afterwards."""
    with pytest.raises(DriverError, match="missing"):
        await write_archive(tmp_path / "backup", [TreeItem(tar_of(tree, besides=tree / "missing"))], "none")


async def test_a_disk_that_changes_its_size_is_no_backup(tmp_path):
    for size in (3, 5):
        with pytest.raises(DriverError, match="changed its size"):
            await write_archive(tmp_path / "backup", [FileItem("x", size, bytes_of(b"1234"))], "none")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "algorithm",
    [
        "nonsense",
        "gzip; rm -rf /",
        "gzip extra",
        "squashfs",
        "xz --files=/any/file",
        "xz -9 -k",
        "xz -9\0",
        "zstd -D",
        "gzip --",
        "gzip -S/etc",
        "xz -\u0663",
    ],
)
def test_compressors_are_known_ones(algorithm):
    with pytest.raises(BadRequestError, match=r"isn't currently supported|only a level may follow"):
        backup_files.compressor(algorithm)


async def test_uploads_that_are_no_backups(tmp_path):
    junk = tmp_path / "junk"
    junk.write_bytes(b"junk" * 1000)
    with pytest.raises(BadRequestError, match=r"^Unsupported compression$"):
        Archive(junk)
    with tarfile.open(tmp_path / "other", "w:gz") as archive:
        archive.addfile(tarfile.TarInfo("backup/other"))
    with pytest.raises(BadRequestError, match=r'^Backup is missing at "backup/index.yaml"$'):
        await Archive(tmp_path / "other").index()
    with tarfile.open(tmp_path / "huge", "w:gz") as archive:
        info = tarfile.TarInfo(backup_files.INDEX)
        info.size = 8 << 20
        archive.addfile(info, io.BytesIO(bytes(8 << 20)))
    with pytest.raises(BadRequestError, match="too large"):
        await Archive(tmp_path / "huge").index()


async def test_whatever_reads_an_upload_is_handed_it_and_sees_nothing_else(tmp_path, tree, monkeypatch):
    items = [FileItem(backup_files.INDEX, 5, bytes_of(b"a: b\n")), FileItem("backup/volume.img", 4, bytes_of(b"disk"))]
    await write_archive(tmp_path / "backup", [*items, TreeItem(tar_of(tree, prefix="backup/volume"))], "zstd")
    found, program = [], commands.program

    def seen(argv, within=None):
        found.append((argv[0], within))
        return program(argv, within)

    monkeypatch.setattr(commands, "program", seen)
    archive = Archive(tmp_path / "backup")
    assert await archive.index() == b"a: b\n"
    assert b"".join([chunk async for chunk in archive.member("backup/volume/zeros")]) == bytes(5000)
    assert b"disk" in b"".join([chunk async for chunk in archive.disk("backup/volume.img")])
    assert len(b"".join([chunk async for chunk in archive.whole()])) > 5000
    assert {name for name, _ in found} == {"tar", "zstd"}
    assert {within for _, within in found} == {commands.Within()}


async def test_a_few_bytes_that_unpack_to_a_disk_full_are_not_searched_for_an_index(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_files, "DEFAULT_LIMITS", ArchiveLimits(ratio_from_bytes=2 << 20))
    for size in (1 << 20, 3 << 20):
        items = [
            FileItem("backup/container/x", size, bytes_of(bytes(size))),
            FileItem(backup_files.INDEX, 1, bytes_of(b"i")),
        ]
        await write_archive(tmp_path / str(size), items, "zstd")
    assert await Archive(tmp_path / str(1 << 20)).index() == b"i"
    with pytest.raises(BadRequestError, match="there is no index in its first 2 MiB"):
        await Archive(tmp_path / str(3 << 20)).index()


async def test_a_whole_archive_passes_from_program_to_program(tmp_path, monkeypatch):
    """The daemon reads nothing of it, whatever is behind its end; what is damaged is noticed by whoever unpacks it."""
    monkeypatch.setattr(Poured, "__anext__", None)
    with tarfile.open(tmp_path / "plain", "w") as archive:
        info = tarfile.TarInfo("backup/volume/random")
        info.size = 3 << 20
        archive.addfile(info, io.BytesIO(os.urandom(info.size)))
    plain = (tmp_path / "plain").read_bytes()
    packed = gzip.compress(plain)
    given = {"tar": plain, "padded": plain + bytes(600_000), "long": plain + bytes(9 << 20), "gzip": packed}
    broken = {"cut": packed[:-1000], "wrong": packed[:-8] + b"12345678", "short": plain[: 1 << 20]}
    for name, data in (given | broken).items():
        (tmp_path / f"{name}.backup").write_bytes(data)
        target = tmp_path / name
        target.mkdir()
        chunks = Archive(tmp_path / f"{name}.backup").whole({"backup/volume/own": b"ours"})
        with pytest.raises(CommandError) if name in broken else contextlib.nullcontext():
            await untar(chunks, target, prefix="backup/volume")
        if name in given:
            assert (target / "own").read_bytes() == b"ours"
            assert (target / "random").stat().st_size == 3 << 20


async def test_an_archive_does_not_say_how_much_memory_it_takes(tmp_path):
    data = lzma.compress(bytes(1024), format=lzma.FORMAT_ALONE)
    (tmp_path / "greedy").write_bytes(data[:1] + (2 << 30).to_bytes(4, "little") + data[5:])
    with pytest.raises(CommandError, match="Memory usage limit reached"):
        async for _ in Archive(tmp_path / "greedy").whole():
            pass


async def test_an_evil_archive_stays_inside(tmp_path):
    outside = tmp_path / "outside"
    outside.mkdir()
    with tarfile.open(tmp_path / "evil", "w") as archive:
        link = tarfile.TarInfo("backup/volume/link")
        link.type, link.linkname = tarfile.SYMTYPE, str(outside)
        archive.addfile(link)
        for name in ("backup/volume/link/planted", "backup/volume/../../../planted", "/backup/volume/planted"):
            info = tarfile.TarInfo(name)
            info.size = 4
            archive.addfile(info, io.BytesIO(b"evil"))
    target = tmp_path / "target"
    target.mkdir()
    with contextlib.suppress(DriverError):  # tar complains of what it left out
        await untar(Archive(tmp_path / "evil").whole(), target, prefix="backup/volume")
    assert list(outside.iterdir()) == []
    assert not (tmp_path / "planted").exists()


@pytest.mark.parametrize("name", ["s|x|;s|.|y", "a.b*[c]&\\1", "$^"])
async def test_snapshots_with_any_name_come_back(tmp_path, tree, name):
    path = tmp_path / "backup"
    await write_archive(path, [TreeItem(tar_of(tree, prefix=f"backup/{name}"))], "xz -0")
    (tmp_path / "back").mkdir()
    await untar(Archive(path).whole(), tmp_path / "back", prefix=f"backup/{name}")
    assert sorted(p.name for p in (tmp_path / "back").iterdir()) == sorted(p.name for p in tree.iterdir())


def test_a_compressor_that_is_not_here(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nothing")
    with pytest.raises(BadRequestError, match=r"^Compression algorithm \"gzip\" isn't supported on this system$"):
        backup_files.compressor("gzip")


async def test_a_disk_is_read_of_a_packed_backup_that_goes_on_behind_it(tmp_path):
    """No machine with a snapshot could be imported: "The backup has no …"."""
    rest = bytes(4 << 20)
    items = [FileItem("backup/s.img", 4, bytes_of(b"disk")), FileItem("backup/volume.img", len(rest), bytes_of(rest))]
    await write_archive(tmp_path / "backup", items, "gzip")
    await write_disk(tmp_path / "disk", Archive(tmp_path / "backup").disk("backup/s.img"))
    assert (tmp_path / "disk").read_bytes() == b"disk"
