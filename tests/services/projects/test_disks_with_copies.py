"""Copies on other members hold what a root disk had: it counts with that, whatever makes it smaller."""

from __future__ import annotations

import os
from unittest import mock

import pytest
from msgspec.structs import replace

from incus_actors.domain.generations import key_of
from incus_actors.domain.instance_config import DISK_SIZE, parse_size
from incus_actors.errors import MemberError, NotFoundError
from incus_actors.model.instances import (
    InstancePatch,
    InstanceSnapshotsPost,
    InstanceStatePut,
)
from incus_actors.services.projects.guard import check_profile, largest_disk

from .test_disk_limits import NOTHING, machine, root
from .test_limits import limit

__all__ = ["machine"]

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


async def test_a_disk_does_not_shrink_while_generations_hold_what_it_had(machine, monkeypatch):
    await machine.create("c1", source=NOTHING, devices=root("5MiB"))
    life, snapshots = machine.instances.life, machine.instances.snapshots
    await snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    await life.patch("default", "c1", InstancePatch(devices=root("10MiB")))
    record = life.record("default", "c1")
    kept = [f"{key_of(record.id, record.created_at)}@1.1-a"]
    monkeypatch.setattr(machine.storage.generations, "there", mock.AsyncMock(return_value=kept))
    with pytest.raises(MemberError, match="can't shrink while it has copies"):
        await life.patch("default", "c1", InstancePatch(devices=root("5MiB")))
    with pytest.raises(NotFoundError, match="other/s is not one of c1"):
        snapshots.check_restore("default", "c1", "other/s")
    await snapshots.restore("default", "c1", "s")
    assert life.get("default", "c1").devices == root(str(10 << 20))
    kept.clear()
    await life.patch("default", "c1", InstancePatch(devices=root("5MiB")))


PLACED = "INSERT INTO ha_copies (instance_id, node_id, state) VALUES (1, 1, 'kept')"


async def test_nor_while_only_others_have_them(machine):
    """As after a move to a member that had no copy."""
    await machine.create("c1", source=NOTHING, devices=root("10MiB"))
    await machine.execute(PLACED)
    with pytest.raises(MemberError, match="can't shrink while it has copies"):
        await machine.instances.life.patch("default", "c1", InstancePatch(devices=root("5MiB")))


@pytest.mark.parametrize("way", ["update", "profile", "restore"])
async def test_a_disk_that_gets_its_first_copy_while_it_shrinks_has_its_size_again(machine, monkeypatch, way):
    await machine.create("c1", source=NOTHING, devices=root("5MiB"))
    life, snapshots, sizes = machine.instances.life, machine.instances.snapshots, []
    await snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    await life.patch("default", "c1", InstancePatch(devices=root("10MiB")))

    async def resize(_volume, size: int = 5 << 20) -> None:
        if not sizes:
            await machine.execute(PLACED)
        sizes.append(size >> 20)

    monkeypatch.setattr(machine.storage, "resize_volume", resize)
    monkeypatch.setattr("incus_actors.actors.storage.storage.StorageActor._restore", lambda *given: resize(given[2]))
    if way == "update":
        with pytest.raises(MemberError, match="can't shrink while it has copies"):
            await life.patch("default", "c1", InstancePatch(devices=root("5MiB")))
    elif way == "profile":
        await machine.execute("UPDATE instances_devices_config SET value = '5MiB' WHERE key = 'size'")
        await machine.execute(
            "INSERT INTO instances_config (instance_id, key, value) VALUES (1, ?, '10MiB')", DISK_SIZE
        )
    else:
        await snapshots.restore("default", "c1", "s")
    await life.change_state("default", "c1", InstanceStatePut(action="start"))
    assert parse_size(largest_disk(machine.database, life.record("default", "c1"))) == 10 << 20
    assert sizes == ([5] if way == "profile" else [5, 10]), "a profile's is only counted so"


async def test_copies_are_asked_for_at_the_size_that_a_disk_still_has(machine):
    await machine.execute(
        "INSERT INTO profiles_devices_config (profile_device_id, key, value) SELECT id, 'size', '10MiB' FROM profiles_devices ORDER BY id"
    )
    await machine.create("c1", source=NOTHING)
    life, copies = machine.instances.life, {"user.actors.ha": "copy"}
    smaller = replace(life.record("default", "c1").layers[0], devices=root("1MiB"))
    with pytest.raises(MemberError, match="Reached maximum aggregate"):
        check_profile(machine.database, "default", 1, replace(smaller, config=copies))
    await limit(machine, limits__disk__pool__local="5MiB")
    check_profile(machine.database, "default", 1, smaller)  # the way back under a limit
    await machine.execute("UPDATE profiles_devices_config SET value = '1MiB' WHERE key = 'size'")
    await machine.execute("INSERT INTO instances_config (instance_id, key, value) VALUES (1, ?, '10MiB')", DISK_SIZE)
    with pytest.raises(MemberError, match="Reached maximum aggregate"):
        await life.patch("default", "c1", InstancePatch(config=copies))


async def test_a_restored_disk_counts_as_what_it_got_though_its_copies_go_meanwhile(machine, monkeypatch):
    await machine.create("c1", source=NOTHING, devices=root("5MiB"))
    life, snapshots, sizes = machine.instances.life, machine.instances.snapshots, []
    await snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    await life.patch("default", "c1", InstancePatch(devices=root("10MiB")))
    record = life.record("default", "c1")
    kept = [f"{key_of(record.id, record.created_at)}@1.1-a"]

    async def restore(_actor, _driver, volume, _snapshot) -> None:
        sizes.append(volume.config["size"])
        kept.clear()

    monkeypatch.setattr(machine.storage.generations, "there", mock.AsyncMock(return_value=kept))
    monkeypatch.setattr("incus_actors.actors.storage.storage.StorageActor._restore", restore)
    await snapshots.restore("default", "c1", "s")
    assert life.get("default", "c1").devices == root(*sizes)
