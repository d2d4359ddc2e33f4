"""What an archive may decide about the instance that is made of it."""

from __future__ import annotations

import tarfile

import pytest

from .backups_kit import changed, export, nothing, take_in
from .test_backups import machine, pytestmark

__all__ = ["machine", "pytestmark"]


@pytest.mark.parametrize("name", ["metadata.yaml", "templates/t", "idmap"])
async def test_what_the_daemon_reads_has_no_second_name_in_the_instance(machine, name):
    (machine.volume("c1") / "templates").mkdir(exist_ok=True)
    (machine.volume("c1") / name).write_text("0 0\n")
    link = tarfile.TarInfo("backup/container/rootfs/mine")
    link.type, link.linkname = tarfile.LNKTYPE, f"backup/container/{name}"
    await take_in(machine, changed(await export(machine), nothing, link), "c2")
    (machine.volume("c2") / "rootfs/mine").write_text("later")
    assert (machine.volume("c2") / name).read_text() == "0 0\n"
