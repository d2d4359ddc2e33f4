"""Several drivers on one machine: the type in an instance's row says whose it is."""

from __future__ import annotations

import asyncio
import os

import pytest
from instance_kit import machines
from memory_kit import MemoryDriver

from incus_actors.drivers.base import DriverInfo, InstanceSpec, RunStatus
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.errors import BadRequestError, NotImplementedHereError
from incus_actors.model.instances import InstanceSource
from incus_actors.tasks import let_others, spawn


def test_what_is_told_of_them():
    lxc, qemu = DriverInfo("lxc", "6.0", {"cgroup2": True}), DriverInfo("qemu", "9.1")
    drivers = InstanceDrivers({"virtual-machine": MemoryDriver(qemu), "container": MemoryDriver(lxc)})
    assert drivers.types == ("container", "virtual-machine")
    assert drivers.info == DriverInfo("lxc | qemu", "6.0 | 9.1", {"cgroup2": True})


def test_a_type_that_can_not_always_start():
    reason = "KVM is missing"
    drivers = InstanceDrivers(
        {"container": MemoryDriver(), "virtual-machine": MemoryDriver(DriverInfo("qemu", "9"))},
        {"virtual-machine": lambda: reason},
    )
    assert drivers.types == ("container",)
    assert drivers.info.name == "memory"
    drivers.of("virtual-machine")  # what runs must still be stopped
    with pytest.raises(NotImplementedHereError) as refused:
        drivers.require("virtual-machine")
    assert str(refused.value) == 'Instance type "virtual-machine" is not supported on this server: KVM is missing'
    reason = ""
    drivers.require("virtual-machine")
    assert drivers.types == ("container", "virtual-machine")


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_the_row_chooses(tmp_path):
    async with machines(tmp_path) as (machine,):
        qemu = MemoryDriver(DriverInfo("qemu", "9.1", confines=True))
        machine.host.driver = both = InstanceDrivers({"container": machine.driver, "virtual-machine": qemu})
        await machine.add_image()
        await machine.create("c1", start=True)
        with pytest.raises(BadRequestError, match=r"^Requested image's type \"container\" doesn't match instance type"):
            await machine.create("v1", type="virtual-machine")
        await machine.create("v1", start=True, type="virtual-machine", source=InstanceSource(type="none"))
        assert (set(machine.driver.running), set(qemu.running)) == ({"c1"}, {"v1"})

        await machine.restart(qemu.watches.clear)  # each driver finds its own again
        assert (set(machine.driver.watches), set(qemu.watches)) == ({"c1"}, {"v1"})

        machine.host.driver = InstanceDrivers({"container": machine.driver})  # a start without /dev/kvm
        record = machine.instances.life.record("default", "v1")
        spec = machine.host.status_spec(record)
        assert machine.host.driver.status(spec) is RunStatus.ERROR
        assert (await machine.host.driver.state(spec)).status is RunStatus.ERROR
        with pytest.raises(NotImplementedHereError, match=r'^Instance type "virtual-machine" is not supported on this'):
            machine.host.spec(record)
        machine.host.driver = both


async def test_who_pauses_second_has_it_stand_still_to_his_end(tmp_path):
    """A snapshot of all its volumes, and a copy for high availability: the first to finish let it go on."""
    driver = MemoryDriver()
    drivers, spec = InstanceDrivers({"container": driver}), InstanceSpec("c1", "default", tmp_path, tmp_path, tmp_path)
    await driver.start(spec)
    first_done = asyncio.Event()

    async def second() -> RunStatus:
        async with drivers.paused(spec):
            await first_done.wait()
            return driver.status(spec)

    async with drivers.paused(spec):
        seen = spawn(second(), name="second")
        await let_others()
    first_done.set()
    assert (await seen, driver.status(spec)) == (RunStatus.FROZEN, RunStatus.RUNNING)
