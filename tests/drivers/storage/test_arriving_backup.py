"""Backups that are unpacked while they come, in one go."""

from __future__ import annotations

import gzip
import io
import os
import subprocess
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from drivers_kit import stream

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import arriving_backup
from incus_actors.drivers.storage.arriving_backup import ArrivingArchive, look
from incus_actors.drivers.storage.backup_files import INDEX, Archive, FileItem, TreeItem, bytes_of, write_archive
from incus_actors.drivers.storage.path_storage import tar_of, untar
from incus_actors.drivers.storage.spool import as_file
from incus_actors.errors import BadRequestError, MemberError

PLACES = {"s1": "backup/snapshots/s1", "s2": "backup/snapshots/s2", "": "backup/container"}


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    root = tmp_path / "tree"
    (root / "dir").mkdir(parents=True)
    (root / "random").write_bytes(os.urandom(2 << 20))
    (root / ("n" * 180)).write_text("long")
    (root / "dir/link").symlink_to("/etc/passwd")
    os.link(root / "random", root / "hard")
    return root


async def archive_of(path: Path, tree: Path, *names: str, algorithm: str = "gzip") -> bytes:
    trees = [TreeItem(tar_of(tree, prefix=PLACES[name])) for name in names]
    await write_archive(path, [FileItem(INDEX, 2, bytes_of(b"i\n")), *trees], algorithm)
    return path.read_bytes()


async def opened(data: bytes | AsyncIterator[bytes]) -> ArrivingArchive:
    whole, beginning = await look(stream(data) if isinstance(data, bytes) else data)
    assert beginning is not None
    return ArrivingArchive(whole, beginning)


async def unpack(archive: ArrivingArchive, target: Path, *names: str) -> None:
    async for name, chunks in archive.parts({name: PLACES[name] for name in names}, first={"own": b"ours"}):
        (target / (name or "volume")).mkdir(parents=True)
        await untar(chunks, target / (name or "volume"), prefix=PLACES[name])


@pytest.mark.parametrize("algorithm", ["none", "gzip", "zstd"])
@pytest.mark.parametrize("names", [("",), ("s1", "s2", "")])
async def test_each_part_comes_to_its_place(tmp_path: Path, tree: Path, algorithm: str, names: tuple[str, ...]) -> None:
    archive = await opened(await archive_of(tmp_path / "backup", tree, *names, algorithm=algorithm))
    assert await archive.index() == b"i\n"
    await unpack(archive, tmp_path / "out", *names)
    (tree / "own").write_text("ours")
    for name in names:
        assert subprocess.run(
            ["diff", "-r", "--no-dereference", tree, tmp_path / "out" / (name or "volume")], check=True
        )


async def test_streams_come_as_they_were(tmp_path: Path) -> None:
    """They wait for a moment in a file, of which nothing is left behind."""
    given = {name: os.urandom(3 << 20 | 7) for name in PLACES}
    items = [TreeItem(as_file(f"{PLACES[n]}.bin", bytes_of(data), tmp_path / "spool")) for n, data in given.items()]
    await write_archive(tmp_path / "backup", [FileItem(INDEX, 2, bytes_of(b"i\n")), *items], "none")
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]
    archive = await opened((tmp_path / "backup").read_bytes())
    found = {}
    async for name, chunks in archive.parts(PLACES, packed=True):
        found[name] = b"".join([chunk async for chunk in chunks])
    assert found == given


async def test_subvolumes_in_an_optimized_backup_of_a_real_incus_are_not_left_out(tmp_path: Path) -> None:
    """The names are those of Incus 6.0.4."""
    files = {INDEX: b"i\n", "backup/container.bin": bytes(2 << 20), "backup/container_rootfs-in.bin": b"x"}
    await write_archive(path := tmp_path / "b", [FileItem(n, len(d), bytes_of(d)) for n, d in files.items()], "none")
    parts = (await opened(path.read_bytes())).parts({"": PLACES[""]}, packed=True)
    with pytest.raises(BadRequestError, match="has a subvolume inside"):
        _ = [chunk async for _, chunks in parts async for chunk in chunks]
    with pytest.raises(BadRequestError, match="has a subvolume inside"):
        await Archive(path).check_streams(["backup/container.bin"])
    await Archive(path).check_streams(list(files))


async def test_what_waits_takes_nobodys_place(tmp_path: Path) -> None:
    """A backup called "x.stream" was removed when one called "x" was made."""
    (tmp_path / "x.stream").write_text("a user's")
    assert [chunk async for chunk in as_file("x", bytes_of(b"1"), tmp_path / "x.stream")]
    assert [path.read_text() for path in tmp_path.iterdir()] == ["a user's"]


async def test_what_was_read_again_needs_no_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("incus_actors.drivers.storage.spool._BEHIND_BYTES", 1 << 20)
    sizes = []
    async for _ in as_file("x", bytes_of(os.urandom(8 << 20)), tmp_path / "spool"):
        sizes += [path.stat().st_blocks * 512 for path in tmp_path.iterdir()]
    assert sizes[0] >= 8 << 20
    assert sizes[-1] <= 3 << 20


async def test_what_is_in_another_order_or_missing_is_refused(tmp_path: Path, tree: Path) -> None:
    for number, (names, text) in enumerate(
        {
            ("", "s1", "s2"): r'^The backup has "backup/container" too early, or twice$',
            ("s1", "s2", "s1", ""): r'^The backup has "backup/snapshots/s1" too early, or twice$',
            ("s1", "s2"): r'^The backup has no "backup/container"$',
        }.items()
    ):
        archive = await opened(await archive_of(tmp_path / f"backup{number}", tree, *names))
        with pytest.raises(DriverError, match=text):
            await unpack(archive, tmp_path / f"out{number}", "s1", "s2", "")


@pytest.mark.parametrize("names", [("",), ("s1", "")])
async def test_a_half_is_noticed(tmp_path: Path, tree: Path, names: tuple[str, ...]) -> None:
    plain = await archive_of(tmp_path / "backup", tree, *names, algorithm="none")
    packed = gzip.compress(plain, 1)
    broken = [plain[: 3 << 19], packed[:-1000], packed[:-8] + b"12345678"]
    for number, data in enumerate(broken):
        with pytest.raises(DriverError):
            await unpack(await opened(data), tmp_path / f"out{number}", *names)


async def test_who_breaks_off_is_named(tmp_path: Path, tree: Path) -> None:
    data = await archive_of(tmp_path / "backup", tree, "")

    async def broken() -> AsyncIterator[bytes]:
        async for chunk in stream(data[:-1000]):
            yield chunk
        raise MemberError("the client is gone")

    with pytest.raises(MemberError, match="the client is gone"):
        await unpack(await opened(broken()), tmp_path / "out", "")


async def test_what_can_not_be_unpacked_as_it_comes_is_all_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arriving_backup, "AHEAD_BYTES", 4096)
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("backup"))
        tar.addfile(tarfile.TarInfo(INDEX))
    repacked = buffer.getvalue()
    for data in (b"", b"small", b"junk" * 5000, repacked, gzip.compress(os.urandom(9000)), b"hsqs" + bytes(9000)):
        whole, beginning = await look(stream(data, 1000))
        assert beginning is None
        assert b"".join([chunk async for chunk in whole]) == data
