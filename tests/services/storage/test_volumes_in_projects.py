"""What a project's limits and restrictions mean for its volumes."""

from __future__ import annotations

import asyncio
import os

import pytest

from incus_actors.errors import (
    ForbiddenError,
    MemberError,
    NotFoundError,
)
from incus_actors.model.caller import Caller
from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumePut, VolumesPost
from incus_actors.services.storage.volume_tools import VolumeAddress

from .volumes_kit import listed, make

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


async def in_project(machine, **config: str) -> None:
    given = {key.replace("__", "."): value for key, value in config.items()}
    await machine.execute("INSERT INTO projects (id, name, description) VALUES (9, 'p', '')")
    for key, value in {"features.storage.volumes": "true", **given}.items():
        await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (9, ?, ?)", key, value)


async def test_a_project_limits_its_volumes(machine):
    await in_project(machine, limits__disk="50MiB")
    life = machine.volumes.life

    async def create(name: str, **config: str) -> str:
        try:
            await life.create("local", "p", VolumesPost(name=name, config=config))
        except MemberError as error:
            return str(error)
        return ""

    full = 'Reached maximum aggregate value "50MiB" for "limits.disk" in project "p"'
    assert await create("a") == (
        "Failed checking if volume creation allowed: Failed getting usage of project entities: "
        'Custom volume "a" in project "p" has no "size" config set'
    )
    assert sorted(await asyncio.gather(*(create(f"v{number}", size="20MiB") for number in range(4)))) == [
        "",
        "",
        *([f"Failed checking if volume creation allowed: {full}"] * 2),
    ]
    assert [volume.config["size"] for volume in listed(life, "local", "p")] == ["20MiB", "20MiB"]
    made = VolumeAddress("local", "p", "custom", listed(life, "local", "p")[0].name)
    await life.update(made, VolumePut(config={"size": "30MiB"}))
    with pytest.raises(MemberError) as refused:
        await life.update(made, VolumePut(config={"size": "31MiB"}))
    assert str(refused.value) == f"Failed checking if volume update allowed: {full}"
    await make(machine)  # that of another project


async def test_a_restricted_project_has_neither_snapshots_nor_backups(machine):
    await in_project(machine, restricted="true")
    await machine.volumes.life.create("local", "p", VolumesPost(name="v1"))
    address = VolumeAddress("local", "p", "custom", "v1")
    with pytest.raises(ForbiddenError, match=r'^Project "p" doesn\'t allow for snapshot creation$'):
        machine.volumes.snapshots.check_new(address, SnapshotsPost(name="s"))
    with pytest.raises(ForbiddenError, match=r'^Project "p" doesn\'t allow for backup creation$'):
        machine.volumes.backups.check_new(address, BackupsPost(name="b"))


async def test_who_is_limited_to_projects_has_nothing_to_do_with_unpacked_images(machine):
    await machine.execute(
        "INSERT INTO storage_volumes (name, storage_pool_id, node_id, type, project_id) VALUES ('2c26', 1, 1, 1, 1)"
    )
    life = machine.volumes.life
    image = VolumeAddress("local", "default", "image", "2c26")
    assert [volume.name for volume in listed(life, "local", "default")] == ["2c26"]
    assert life.get(image).type == "image"
    for type_ in (None, "image"):
        assert (
            listed(life, "local", "default", type_, caller=Caller("tls", "t", "", projects=frozenset({"default"})))
            == []
        )
    theirs = VolumeAddress("local", "default", "image", "2c26", limited=True)
    for doing in (life.update(theirs, VolumePut(config={"user.a": "b"})), life.delete(theirs), life.state(theirs)):
        with pytest.raises(NotFoundError):
            await doing
    with pytest.raises(NotFoundError):
        life.get(theirs)
