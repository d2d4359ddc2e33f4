"""What root of a tenant's container can leave on the host by way of its nic."""

from __future__ import annotations

import json
import subprocess

import pytest
from drivers_kit import Machine
from msgspec.structs import replace
from netns_kit import ip, namespace, needs_network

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
