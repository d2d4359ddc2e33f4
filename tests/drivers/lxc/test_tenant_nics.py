"""What root of a tenant's container can leave on the host by way of its nic."""

from __future__ import annotations

import asyncio
import json
import subprocess
from unittest.mock import AsyncMock

import pytest
from drivers_kit import Machine
from msgspec.structs import replace
from netns_kit import ip, namespace, needs_network

from incus_actors.drivers.base import DriverError, ExecRequest
from incus_actors.drivers.lxc import nics
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.tasks import spawn

pytestmark = [pytest.mark.real, needs_network]


async def test_no_interface_of_his_comes_to_the_host(lxc_machine: Machine) -> None:
    """liblxc brought back whatever had the index of eth0; with a neighbour's name, that one didn't start."""
    with namespace():
        ip("link", "add", "br0", "type", "bridge")
        nic = {"type": "nic", "nictype": "bridged", "parent": "br0", "name": "eth0", "hwaddr": "10:66:6a:00:00:01"}
        spec = replace(await lxc_machine.create("g1-own-nic"), devices={"eth0": nic}, restricted=True)
        lxc_machine.specs[:] = [spec]
        pid = (await lxc_machine.driver.start(spec)).init_pid

        def inside(*words: str) -> bytes:
            return subprocess.run(["nsenter", f"-t{pid}", "-n", "ip", *words], check=True, capture_output=True).stdout

        loopback, given = json.loads(inside("-j", "link"))
        assert (given["ifname"], given["address"]) == ("eth0", nic["hwaddr"])
        assert "UP" in set(loopback["flags"]) & set(given["flags"])
        inside("link", "del", "eth0")
        inside("link", "add", "eth0", "index", str(given["ifindex"]), "type", "ifb")
        await lxc_machine.driver.stop(spec, force=True)
        assert [link["ifname"] for link in json.loads(ip("-j", "link"))] == ["lo", "br0"]


async def test_his_ifb_is_there_while_he_is_a_stranger(lxc_machine: Machine) -> None:
    def ifbs() -> int:
        return len([one for one in json.loads(ip("-j", "link", "show", "up", "type", "ifb")) if one])

    with namespace():
        ip("link", "add", "br0", "up", "type", "bridge")
        nic = {"type": "nic", "nictype": "bridged", "parent": "br0", "hwaddr": "10:66:6a:00:00:01"}
        trusted = replace(await lxc_machine.create("g1-ifb"), devices={"eth0": nic})
        stranger = replace(trusted, devices={"eth0": {**nic, "shared": "none"}})
        lxc_machine.specs[:] = [stranger]
        await lxc_machine.driver.start(stranger)
        assert ifbs() == 1
        for spec, count in ((trusted, 0), (stranger, 1), (replace(trusted, devices={}), 0), (stranger, 1)):
            await lxc_machine.driver.update_devices(spec)
            assert ifbs() == count
        await lxc_machine.driver.stop(stranger, force=True)
        assert ifbs() == 0


async def test_he_cannot_have_the_mac_address_of_the_bridge(lxc_machine: Machine) -> None:
    """He said in its name that it was no router, and his neighbours had no way out."""
    was, now, own = (f"10:66:6a:00:00:0{number}" for number in (1, 2, 3))
    with namespace():
        ip("link", "add", "br0", "address", now, "up", "type", "bridge")
        ip("address", "add", "fe80::1266:6aff:fe00:1/64", "dev", "br0")  # the kernel keeps it when the MAC changes
        made, nic = await lxc_machine.create("g1-router"), {"type": "nic", "nictype": "bridged", "parent": "br0"}
        *taken, free = (
            replace(made, devices={"eth0": {**nic, "shared": "none", "hwaddr": one}}) for one in (was, now, own)
        )
        lxc_machine.specs[:] = [free]
        for give in (lxc_machine.driver.start, lxc_machine.driver.update_devices):
            for spec in taken:
                with pytest.raises(DriverError, match="belongs to the network itself"):
                    await give(spec)
            await give(free)
        await lxc_machine.driver.stop(free, force=True)


async def test_he_ends_his_container_while_its_nics_change(
    lxc_machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A route stayed on the host for good; and what was changed during a reboot passed him by."""
    driver, call = lxc_machine.driver, NetworkHelper.call
    with namespace():
        ip("link", "add", "br0", "up", "type", "bridge")
        nic = {"type": "nic", "nictype": "bridged", "parent": "br0", "name": "eth0"}
        spec = replace(await lxc_machine.create("g1-raced"), devices={"eth0": nic})
        routed = replace(spec, devices={"eth0": {**nic, "ipv4.routes": "192.0.2.8/32"}})
        lxc_machine.specs[:] = [spec]
        await driver.start(spec)

        async def fails_late(self: NetworkHelper, name: str, request: dict) -> object:
            answer = await call(self, name, request)
            if name == "nic_tune" and request["routes"]:
                raise DriverError("its end has gone")
            return answer

        with monkeypatch.context() as patch:
            patch.setattr(NetworkHelper, "call", fails_late)
            with pytest.raises(DriverError):
                await driver.update_devices(routed)
        await driver.update_devices(spec)
        assert ip("route") == ""

        await driver.update_devices(routed)
        rebooting = asyncio.Event()

        async def tells(self: NetworkHelper, name: str, request: dict) -> object:
            rebooting.set()
            return await call(self, name, request)

        monkeypatch.setattr(NetworkHelper, "call", tells)
        session = await driver.exec(routed, ExecRequest(("/sbin/reboot", "-f"), {}))
        await rebooting.wait()
        await driver.update_devices(replace(spec, devices={}))
        await session.close()
        assert list((await driver.state(spec)).network or {}) == ["lo"]
        assert ip("route") == ""
        await driver.stop(spec, force=True)


async def test_what_is_broken_off_leaves_nothing(lxc_machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = lxc_machine.driver
    with namespace():
        ip("link", "add", "br0", "up", "type", "bridge")
        spec = await lxc_machine.create("g1-broken-off")
        nic = {"type": "nic", "nictype": "bridged", "parent": "br0", "ipv4.routes": "192.0.2.8/32"}
        routed = replace(spec, devices={"eth0": nic})
        await driver.start(spec)
        with monkeypatch.context() as patch:
            patch.setattr(nics, "load_filters", AsyncMock(side_effect=asyncio.CancelledError))
            with pytest.raises(asyncio.CancelledError):
                await driver.update_devices(routed)
        await driver.update_devices(replace(spec, devices={}))
        assert [link["ifname"] for link in json.loads(ip("-j", "link"))] == ["lo", "br0"], "a half-made nic goes"

        await driver.update_devices(routed)
        with monkeypatch.context() as patch:
            patch.setattr(nics, "_untune", AsyncMock(side_effect=asyncio.CancelledError))
            with pytest.raises(asyncio.CancelledError):
                await driver.update_devices(replace(spec, devices={}))
        await driver.update_devices(routed)
        assert "eth0" in ((await driver.state(spec)).network or {}), "one that was half gone comes back"

        stopping = spawn(driver.stop(routed, force=True), name="stop")
        monkeypatch.setattr(driver._host, "remove_groups", AsyncMock(side_effect=asyncio.CancelledError))
        await asyncio.wait([stopping])  # given up just when it has ended
        monkeypatch.undo()
        await driver.state(spec)
        assert ip("route") == ""
