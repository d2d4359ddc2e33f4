"""Moves that change an instance besides, or while it is changed: it arrives whole and able to start, or stays."""

from __future__ import annotations

import asyncio
import os

import pytest
from instance_kit import served, until

from incus_actors.drivers.base import RunStatus
from incus_actors.errors import BadRequestError
from incus_actors.model.volumes import VolumePut, VolumesPost
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.tasks import spawn

from .moves_kit import ONE, location

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

AWAY = f"{ONE}?target=node2"
DISK = {"pool": "local", "source": "v1", "path": "/v1"}


async def test_it_gets_no_volume_on_the_way_that_is_not_where_it_goes(pair):
    first, second = pair
    await first.create(start=True)
    await first.volumes.life.create("local", "default", VolumesPost(name="v1"))
    post = {"migration": True, "devices": {"v1": {"type": "disk", **DISK}}}
    missing = 'Failed add validation for device "v1": Failed loading custom volume: Storage volume not found'
    async with served(first) as api:
        assert (await api("POST", AWAY, post))[1] == missing
        stopping = first.driver.hold["stop"] = asyncio.Event()
        moving = spawn(api("POST", AWAY, {"migration": True}), name="move")
        await until(lambda: "stop c1" in first.driver.calls)
        await first.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (9, 1, 'v1', 2)")
        sql = "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (9, ?, ?)"
        for option in DISK.items():
            await first.execute(sql, *option)
        stopping.set()
        assert (await moving)[1]["err"] == missing
        assert (location(first), first.driver.running) == (1, {"c1": RunStatus.RUNNING})
        await second.volumes.life.create("local", "default", VolumesPost(name="v1"))
        assert (await api("POST", AWAY, post))[0] == 200


async def test_what_an_update_refuses_is_refused_before_it_stops(pair, monkeypatch):
    first, _ = pair
    await first.create(start=True)

    def validate(spec):
        if "limits.cpu" in spec.config:
            raise BadRequestError("not with this driver")

    monkeypatch.setattr(first.driver, "validate", validate)
    async with served(first) as api:
        for wrong in ({"config": {"limits.cpu": "3"}}, {"profiles": ["default", "default"]}):
            refusal = (await api("PATCH", ONE, wrong))[1]
            assert await api("POST", AWAY, {"migration": True, **wrong}) == (400, refusal)
    assert "stop c1" not in first.driver.calls


async def test_it_goes_to_the_pool_that_its_new_root_disk_names(pair):
    first, second = pair
    for machine in pair:
        await machine.add_pool("other")
    await first.create()
    devices = {"root": {"type": "disk", "path": "/", "pool": "other"}}
    async with served(first) as api:
        assert (await api("POST", AWAY, {"migration": True, "devices": devices}))[0] == 200
    assert second.instances.life.record("default", "c1").devices == devices
    assert (second.server.directory / "storage-pools/other/containers/c1").exists()


async def test_what_was_said_of_its_root_volume_goes_along(pair):
    first, second = pair
    await first.create()
    root = VolumeAddress("local", "default", "container", "c1")
    await first.volumes.life.update(root, VolumePut(description="mine", config={"user.color": "red"}))
    async with served(first) as api:
        assert (await api("POST", AWAY, {"migration": True}))[0] == 200
    found = second.volumes.life.get(root)
    assert (found.location, found.description, found.config) == ("node2", "mine", {"user.color": "red"})


async def test_a_volume_that_its_request_masks_stays_behind(pair):
    first, second = pair
    await first.volumes.life.create("local", "default", VolumesPost(name="v1"))
    await first.create(start=True, devices={"v1": {"type": "disk", **DISK}})
    async with served(first) as api:
        status, answer = await api("POST", AWAY, {"migration": True, "devices": {"v1": {"type": "none"}}})
    assert (status, second.driver.running) == (200, {"c1": RunStatus.RUNNING}), answer
    assert first.volumes.life.get(VolumeAddress("local", "default", "custom", "v1")).location == "node1"
