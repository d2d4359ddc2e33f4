"""What rsync leaves of a tree, and what it may take when a tenant says who sends."""

from __future__ import annotations

import os
import stat
import subprocess
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from incus_actors.drivers import rsync
from incus_actors.drivers.base import DriverError


async def test_its_memory_has_an_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rsync, "_converse", converse := AsyncMock())
    await rsync.receive(tmp_path, AsyncMock(), whole=True, of_tenant=True)
    _wire, *command = converse.call_args.args
    asked = [*command[: command.index("--server") - 1], "sh", "-c", "ulimit -d"]
    assert int(subprocess.check_output(asked)) << 10 == rsync.TENANT_MEMORY_BYTES
    assert converse.call_args.kwargs["within"].patient


async def test_links_are_parted_and_sockets_get_their_rights(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    for tree, mode in ((source, 0o666), (target, 0o600)):
        tree.mkdir()
        (tree / "a").write_text("same")
        (tree / "b").hardlink_to(tree / "a")
        os.mknod(tree / "socket", stat.S_IFSOCK)
        (tree / "socket").chmod(mode)
    (source / "c").write_text("same")
    (target / "c").hardlink_to(target / "a")
    await rsync.renew(source, target)
    assert [(target / name).stat().st_nlink for name in "abc"] == [2, 2, 1]
    assert stat.S_IMODE((target / "socket").stat().st_mode) == 0o666


async def test_what_the_sender_has_left_out_is_said_in_words(tmp_path, monkeypatch):
    """A real tree that is too deep for it takes rsync 20 s."""
    monkeypatch.setattr(rsync, "_TIDY", ("sh", "-c", "exit 23"))
    with pytest.raises(DriverError, match=r"^Some files of the source can't be read"):
        await rsync.renew(tmp_path, tmp_path)


async def test_attributes_of_backups_that_rsync_has_made_in_an_instance_go_along(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "a").touch()
    os.setxattr(source / "a", "user.rsync.%stat", b"104755 0,0 5:5")
    await rsync.renew(source, target)
    assert os.getxattr(target / "a", "user.rsync.%stat") == b"104755 0,0 5:5"
    assert (target / "a").stat().st_mode == (source / "a").stat().st_mode
