"""Interfaces of the host that real containers are given, and give back."""

from __future__ import annotations

from unittest import mock

import pytest
from drivers_kit import Machine
from msgspec.structs import replace
from netns_kit import ip, needs_network

from incus_actors.drivers.base import InstanceSpec, StopTimeoutError
from incus_actors.drivers.lxc.running import RunningContainer

from .test_nics import interfaces, links, network, running, sh

__all__ = ["network", "running"]

pytestmark = [pytest.mark.real, needs_network]


async def test_a_plugged_interface_of_the_host_comes_back(lxc_machine: Machine, running: InstanceSpec) -> None:
    ip("link", "add", "phy0", "type", "veth", "peer", "name", "phy1")
    device = {"type": "nic", "nictype": "physical", "parent": "phy0", "name": "eth1"}
    await lxc_machine.driver.update_devices(replace(running, devices={**running.devices, "x": device}))
    assert "phy0" not in links()
    await lxc_machine.driver.stop(running, force=True)
    assert "phy0" in links()


async def test_but_not_from_one_that_does_not_stop(lxc_machine: Machine, running: InstanceSpec, monkeypatch) -> None:
    ip("link", "add", "phy0", "type", "veth", "peer", "name", "phy1")
    device = {"type": "nic", "nictype": "physical", "parent": "phy0", "name": "eth1"}
    await lxc_machine.driver.update_devices(replace(running, devices={**running.devices, "x": device}))
    monkeypatch.setattr(RunningContainer, "halt", mock.AsyncMock())
    with pytest.raises(StopTimeoutError):
        await lxc_machine.driver.stop(running, timeout_s=0.1)
    assert set(await interfaces(lxc_machine, running)) == {"eth0", "eth1"}
    await lxc_machine.driver.stop(running, force=True)
    assert "phy0" in links()


@pytest.mark.parametrize("plugged", [True, False])
async def test_an_interface_of_the_host_is_as_it_was_afterwards(
    lxc_machine: Machine, running: InstanceSpec, plugged: bool
) -> None:
    ip("link", "add", "phy0", "address", "02:00:00:00:00:07", "type", "veth", "peer", "name", "phy1")
    device = {"type": "nic", "nictype": "physical", "parent": "phy0", "hwaddr": "00:16:3e:00:00:77", "mtu": "1400"}
    spec = replace(running, devices={"x": {**device, "name": "eth1"}})
    if plugged:
        await lxc_machine.driver.update_devices(spec)
    else:
        await lxc_machine.driver.stop(running, force=True)
        await lxc_machine.driver.start(spec)
        await lxc_machine.driver.update_devices(spec)  # nothing is done twice
    inside = await sh(lxc_machine, spec, "ip link show eth1")
    assert "mtu 1400" in inside
    assert "00:16:3e:00:00:77" in inside
    if plugged:
        await lxc_machine.driver.update_devices(running)
    else:
        await lxc_machine.driver.stop(spec, force=True)
    outside = ip("link", "show", "phy0")
    assert "mtu 1500" in outside
    assert "02:00:00:00:00:07" in outside
