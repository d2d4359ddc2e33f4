"""Tables that somebody else removes: the kernel tells, and they come back."""

from __future__ import annotations

import asyncio
import subprocess

import pytest
from netns_kit import needs_network, station

from incus_actors.drivers.lxc import device_notes, nat
from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.nic_tables import nic_rules

from .bridge_kit import rules, spec

pytestmark = [pytest.mark.real, needs_network]


def tables() -> list[str]:
    return sorted(f"\n{rules()}".split("\ntable "))


async def test_all_is_as_it_was_after_a_flush(driver):
    """Debian's nftables.service does that at each reload."""
    lost, instance = asyncio.Event(), driver.directory_of("br0").parent.parent / "instances" / "c1"
    instance.mkdir(parents=True)
    end = driver.watch_tables(lost.set)
    await driver.ensure(spec())
    with station("br0") as stranger:
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "shared": "10.99.1.1"}
        device_notes.write(instance / "nics.json", {"eth0": nic, "ended": {**nic, "host_name": "gone"}})
        assert await driver.restore_nics() == []
        assert "mld-listener-query" in rules(), "a daemon that begins gives nics their rules"
        await nft.apply(instance / "nat.nft", nat.ruleset("incus_actors_nat", [("192.0.2.1", "", "", "10.99.1.5", "")]))
        await nft.load(nic_rules(nic) + nic_rules({"host_name": "plain"}) + "table inet incus_actors_own {}")
        await nft.remove("inet", "incus_actors_own")
        assert not lost.is_set(), "what we do ourselves costs no look"
        before = [one.strip() for one in tables()]
        subprocess.run(["nft", "flush", "ruleset"], check=True)
        await asyncio.wait_for(lost.wait(), 30)
        end()
        assert await driver.restore_tables([spec()]) == []
        assert [one.strip() for one in tables()] == before
