"""What lists show of instances that can't tell it themselves."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace

from incus_actors.actors.instances.states import with_leases
from incus_actors.domain.networks.nics import NetworkFacts
from incus_actors.drivers.base import NetworkAddress, NetworkInterface, RunState, RunStatus
from incus_actors.drivers.networks.dnsmasq import Lease
from incus_actors.state.queries.instances import InstanceRecord

HWADDR = "00:16:3e:00:00:01"
OWN = NetworkAddress("inet", "127.0.0.1", "8", "local")


def machine(devices: dict[str, dict[str, str]]) -> InstanceRecord:
    return InstanceRecord(
        id=1,
        name="v1",
        project_id=1,
        project="default",
        node_id=1,
        location="none",
        architecture="x86_64",
        type="virtual-machine",
        ephemeral=False,
        stateful=False,
        description="",
        created_at="",
        last_used_at=None,
        config={},
        devices=devices,
        profiles=(),
        expanded_config={},
        expanded_devices=devices,
        phase=None,
    )


def test_a_virtual_machine_without_an_agent_has_the_addresses_of_its_leases():
    nics = {
        "eth0": {"type": "nic", "network": "br0", "hwaddr": HWADDR},
        "eth1": {"type": "nic", "network": "br0", "hwaddr": "00:16:3e:00:00:02"},
    }
    leases = {
        "br0": [
            Lease("10.1.0.7", HWADDR, "v1"),
            Lease("fd42::7", HWADDR, ""),
            Lease("10.1.0.8", "02:00:00:00:00:00", "x"),
            Lease("fd42::8", "", "of which only a DUID is known"),
        ],
        "br1": [Lease("10.2.0.7", HWADDR, "another's, who has taken this one")],
    }
    networks = {
        "br0": NetworkFacts("br0", "bridge", {"ipv4.address": "10.1.0.1/20", "ipv6.address": "fd42::1/64"}),
        "br1": NetworkFacts("br1", "bridge", {"ipv4.address": "10.2.0.1/24"}),
    }
    host = cast(Any, SimpleNamespace(networks=lambda _project: networks, dhcp_leases=leases.__getitem__))
    found = {name: NetworkInterface(name, (), {}, hwaddr=nic["hwaddr"]) for name, nic in nics.items()}
    found["enp5s0"] = NetworkInterface("enp5s0", (), {})  # a card of the host
    state, record = RunState(RunStatus.RUNNING, network=found), machine(nics)

    shown = with_leases(host, record, state).network or {}
    assert [(one.address, one.netmask, one.scope) for one in shown["eth0"].addresses] == [
        ("10.1.0.7", "20", "global"),
        ("fd42::7", "64", "global"),
    ]
    assert shown["eth1"].addresses == shown["enp5s0"].addresses == ()
    # who can tell, tells
    told = replace(state, network={**found, "lo": NetworkInterface("lo", (OWN,), {})})
    assert with_leases(host, record, told) is told
    assert with_leases(host, replace(record, type="container"), state) is state
