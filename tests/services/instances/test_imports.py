"""What an archive may decide about the instance that is made of it."""

from __future__ import annotations

import tarfile

import pytest

from incus_actors.errors import ApiError
from incus_actors.model.volumes import VolumePut
from incus_actors.services.storage.volume_tools import VolumeAddress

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


async def test_the_root_volume_keeps_what_a_user_can_give_it(machine):
    def having(keys):
        return changed(data, lambda index: index["config"]["volume"]["config"].update(keys))

    old, new = (VolumeAddress("local", "default", "container", name) for name in ("c1", "c2"))
    config = {"user.a": "b", "snapshots.expiry": "1d"}
    await machine.volumes.life.update(old, VolumePut(description="mine", config=config))
    data = await export(machine)
    await take_in(machine, having({"size": "1TiB", "security.shifted": "true", "volatile.uuid": "x"}), "c2")
    found = machine.volumes.life.get(new)
    assert (found.description, found.config) == ("mine", config)
    with pytest.raises(ApiError, match=r"snapshots\.expiry"):
        await take_in(machine, having({"snapshots.expiry": "soon"}), "c3")


async def test_a_foreign_architecture_is_refused(machine):
    data = changed(await export(machine), lambda index: index["config"]["container"].update(architecture="s390x"))
    with pytest.raises(ApiError, match="architecture isn't supported"):
        await take_in(machine, data, "c2")
    assert not machine.exists("c2")
