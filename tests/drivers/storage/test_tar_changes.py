"""The rest of a running instance's files."""

from __future__ import annotations

import contextlib
import mmap
import os
import subprocess
import time
from pathlib import Path

import pytest

from incus_actors.actors.instances.departures import SILENT_S
from incus_actors.drivers import commands
from incus_actors.drivers.storage import mounts, tar_changes, trees
from incus_actors.drivers.storage.path_storage import untar
from incus_actors.drivers.storage.tar_changes import changes_of
from incus_actors.drivers.storage.trees import SYNC_S


@pytest.mark.real  # these have a disk
@pytest.mark.may_skip
async def test_what_a_program_writes_to_a_file_in_its_memory_is_in_the_rest(tmp_path):
    """Databases do: only the first write to a page that is on the disk changes the time of a file."""
    found = mounts.holding(tmp_path)
    if found is not None and found.kind == "tmpfs":
        pytest.skip("files in memory have no such time")
    tree, target, notes = (tmp_path / name for name in ("tree", "target", "notes"))
    for directory in (tree, target, notes):
        directory.mkdir()
    (tree / "database").write_bytes(bytes(4096))
    with (tree / "database").open("r+b") as file, mmap.mmap(file.fileno(), 4096) as memory:
        memory[0] = 1
        await untar(changes_of(tree, notes, still=False), target, changes=True)
        assert (target / "database").read_bytes()[0] == 1
        memory[0] = 2
        await untar(changes_of(tree, notes, still=True), target, changes=True)
    assert (target / "database").read_bytes()[0] == 2


async def test_a_disk_may_take_long_to_write_what_others_have(tmp_path, monkeypatch):
    """Nothing moved while a slow one had more than two minutes of work: a program has no longer, unless somebody says so."""
    run, given = commands.run, []

    async def noted(*argv, timeout_s=commands.DEADLINE_S, within=None):
        given.append(timeout_s)
        return await run(*argv, timeout_s=timeout_s, within=within)

    monkeypatch.setattr(commands, "run", noted)
    monkeypatch.setattr(trees, "run", noted)
    for directory in (tree := tmp_path / "tree", notes := tmp_path / "notes"):
        directory.mkdir()
    async for _ in changes_of(tree, notes, still=False):
        pass
    assert given == [SYNC_S, SYNC_S]
    assert SYNC_S > SILENT_S


def _away(tree: Path) -> None:
    (tree / "z/site").rename(tree / "y/site")


def _back(tree: Path) -> None:
    (tree / "y/site").rename(tree / "z/site")


def _exchange(tree: Path) -> None:
    (tree / "z/site").rename(tree / "z/old")
    (tree / "z/next").rename(tree / "z/site")


def _many_go(tree: Path) -> None:
    for file in (tree / "y").iterdir():
        file.unlink()
    _away(tree)


@pytest.mark.parametrize(
    ("during", "between"), [(_away, None), (_away, _back), (_exchange, None), (_many_go, _back), (None, _exchange)]
)
async def test_a_directory_that_gets_another_name_while_the_tree_is_read_arrives(
    tmp_path, monkeypatch, during, between
):
    """tar had noted it as sent, and it arrived empty, or with the files of the one that took its place."""
    monkeypatch.setattr(tar_changes.time, "time", lambda now=time.time: now() + 2)  # what was made below is old
    tree, target, notes = (tmp_path / name for name in ("tree", "target", "notes"))
    for directory in (tree / "a", tree / "y", tree / "z/site/deep", tree / "z/next/deep", target, notes):
        directory.mkdir(parents=True)
    (tree / "a/big").write_bytes(os.urandom(8 << 20))  # more than fits into a pipe: tar waits here
    for name in ("site/f", "site/deep/g", "next/f", "next/deep/g", *(f"../y/{number}" for number in range(200))):
        (tree / "z" / name).write_text(name)

    async def disturbed():
        wanted = during
        async for chunk in changes_of(tree, notes, still=False):
            if wanted:
                wanted = wanted(tree)
            yield chunk

    await untar(disturbed(), target, changes=True)
    if between:
        between(tree)
    rest = [chunk async for chunk in changes_of(tree, notes, still=True)]
    subprocess.run(["tar", "-x", "--incremental", "-C", target], input=b"".join(rest), check=True)
    assert _files_in(target) == _files_in(tree)
    assert (sum(map(len, rest)) > 8 << 20) == (during is _many_go), "all is sent again only when nobody knows better"


def _files_in(tree: Path) -> dict[Path, bytes]:
    return {file.relative_to(tree): file.read_bytes() for file in tree.rglob("*") if file.is_file()}


@pytest.mark.parametrize(
    ("said", "still", "fails"),
    [
        ("/usr/bin/tar: ./tmp/x: Cannot stat: No such file or directory", False, False),
        ("/usr/bin/tar: ./tmp/x: Cannot stat: No such file or directory", True, True),
        ("/usr/bin/tar: ./db: Read error at byte 0, while reading 512 bytes: Input/output error", False, True),
    ],
)
async def test_what_goes_while_a_running_instance_is_looked_through_fails_no_move(
    tmp_path, monkeypatch, said, still, fails
):
    async def failing(_path, notes):
        (notes / "files").write_bytes(b"GNU tar-1.34-2\n1798229101\x000\x00")
        yield b"all that there was"
        raise commands.CommandError(["tar"], 2, f"{said}\ntar: Exiting with failure status due to previous errors\n")

    monkeypatch.setattr(tar_changes, "tar_of", failing)
    with pytest.raises(commands.CommandError) if fails else contextlib.nullcontext():
        assert [chunk async for chunk in changes_of(tmp_path, tmp_path, still=still)] == [b"all that there was"]
