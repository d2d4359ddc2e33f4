"""Holes cost no quota, and some programs read them all: with a file of petabytes a refresh never ended."""

from __future__ import annotations

import asyncio

import pytest
from instance_kit import ignore

from incus_actors.actors.instances.disks import spec_of
from incus_actors.errors import ApiError
from incus_actors.model.caller import Caller
from incus_actors.model.images import ImageSource, ImagesPost
from incus_actors.model.volumes import VolumeSource, VolumesPost
from incus_actors.services.instances.sources import root_volume

from . import test_replaced_volumes as replaced
from .test_disk_limits import at

machine, pytestmark = replaced.machine, replaced.pytestmark


def hole(tree, size_bytes):
    with (tree / "sparse").open("wb") as file:
        file.truncate(size_bytes)


@pytest.mark.parametrize("name", ["v", "w"])
async def test_neither_side_of_a_refresh_has_holes_without_end(machine, name):
    tree = await machine.storage.activate_volume(spec_of(machine.host, machine.volumes.tools.find(at(name))))
    post = VolumesPost(name="v", source=VolumeSource(type="copy", name="w", pool="local", refresh=True))
    hole(tree, 5 << 30)
    with pytest.raises(ApiError, match=f'files of "{name}" have 5120 MiB'):
        await machine.volumes.copies.refresh("local", "default", post, ignore)
    assert (tree / "sparse").stat().st_size == 5 << 30
    hole(tree, 20 << 20)
    await machine.volumes.copies.refresh("local", "default", post, ignore)


async def test_nor_has_an_instance_that_is_sent(machine):
    hole(machine.volume("c1") / "rootfs", 5 << 30)
    row = root_volume(machine.database, machine.instances.life.record("default", "c1"))
    with pytest.raises(ApiError, match='files of "c1" have 5120 MiB'):
        await machine.volumes.files.send(row.id, "", None)


async def test_nor_has_what_becomes_a_squashfs(machine):
    hole(machine.volume("c1") / "rootfs", 5 << 30)
    post = ImagesPost(source=ImageSource(type="instance", name="c1"), compression_algorithm="squashfs")
    with pytest.raises(ApiError, match='files of "c1" have 5120 MiB'):
        await machine.image_service.publisher.publish(
            "default", post, ignore, ignore, Caller("unix", "root", "@", trusted=True)
        )


async def test_a_project_has_few_refreshes_at_a_time(machine, monkeypatch, tmp_path):
    row, steps = machine.volumes.tools.find(at("v")), []

    async def renew(*_):
        steps.append("begun")
        await asyncio.sleep(0.2)
        steps.append("done")

    monkeypatch.setattr("incus_actors.drivers.rsync.renew", renew)
    monkeypatch.setattr("incus_actors.services.storage.refresh.REFRESHES_MAX", 1)
    await asyncio.gather(*(machine.volumes.files.of(row, "", ignore)("", tmp_path) for _ in range(2)))
    assert steps == ["begun", "done"] * 2
