"""Real bridges and nftables in a namespace of the test."""

from __future__ import annotations

import json
import os
import re
import socket
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace
from netns_kit import inside, ip, needs_network, station

from incus_actors.domain.networks.acls import Acl
from incus_actors.domain.networks.forwards import leads
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.networks.bridge import NetworkDriver
from incus_actors.errors import ApiError
from incus_actors.model.resources import NetworkAclRule, NetworkForwardPort

from .bridge_kit import HWADDR, addresses, link, rules, spec

pytestmark = [pytest.mark.real, needs_network]


async def test_a_bridge_is_made_and_leaves_nothing(driver):
    before = rules()
    assert await driver.ensure(spec()) == []
    found = link("br0")
    assert (found["address"], found["mtu"], found["ifalias"]) == (HWADDR, 1500, driver.mark)
    assert addresses("br0") == {"10.99.1.1/24", "fd42:99::1/64"}
    ports = [NetworkForwardPort(protocol="tcp", listen_port="80,90-92", target_address="10.99.1.9")]
    both = [
        *leads("192.0.2.1", {"target_address": "10.99.1.8"}, ports),
        *leads("2001:db8::1", {"target_address": "fd42:99::8"}, []),
    ]
    await driver.ensure(replace(spec(), leads=tuple(both)))
    text = rules()
    for forward in (
        "ip daddr 192.0.2.1 tcp dport { 80, 90-92 } dnat ip to 10.99.1.9",
        "ip daddr 192.0.2.1 dnat ip to 10.99.1.8",
        "ip6 daddr 2001:db8::1 dnat ip6 to fd42:99::8",
        "ip saddr 10.99.1.9 ip daddr 10.99.1.9 tcp dport { 80, 90-92 } masquerade",
    ):
        assert forward in text
    assert 'oifname != "br0" ip saddr 10.99.1.0/24 ip daddr != 10.99.1.0/24 masquerade' in text
    assert "ip6 saddr fd42:99::/64 ip6 daddr != fd42:99::/64 masquerade" in text
    assert await driver.made() == {"br0"}
    await driver.remove("br0")
    await driver.remove("br0")
    assert (link("br0"), rules(), await driver.made()) == ({}, before, set())


async def test_access_control_lists(driver):
    """As a real Incus 6.0.4 has them, in the same order."""
    allowed = NetworkAclRule(
        action="allow",
        source="10.1.2.3,10.2.0.0/16,fd42::1",
        protocol="tcp",
        destination_port="80,1000-1005",
        state="logged",
    )
    pings = [
        NetworkAclRule(action="allow", protocol=f"icmp{v}", icmp_type=t, state="enabled")
        for v, t in ((4, "8"), (6, ""))
    ]
    refused = NetworkAclRule(action="reject", destination="10.7.7.7", state="enabled")
    dropped = NetworkAclRule(action="drop", protocol="udp", state="enabled")
    given = replace(
        spec(security__acls__default__ingress__action="drop"), acls=(Acl([allowed, *pings], [refused, dropped]),)
    )
    await driver.ensure(given)
    text = rules()
    begin = text.index("chain acl {")
    listed = text[begin : text.index("chain", begin + 5)].splitlines()[1:]
    assert [line.strip() for line in listed if line.strip() not in ("", "}")] == [
        "ct state established,related accept",
        'iifname "br0" meta l4proto udp drop',
        'iifname "br0" ip daddr 10.7.7.7 reject with icmp port-unreachable',
        'oifname "br0" ip saddr { 10.1.2.3, 10.2.0.0/16 } tcp dport { 80, 1000-1005 } log prefix "br0-ingress-0 " accept',
        'oifname "br0" ip6 saddr fd42::1 tcp dport { 80, 1000-1005 } log prefix "br0-ingress-0 " accept',
        'oifname "br0" icmp type echo-request accept',
        'oifname "br0" meta l4proto ipv6-icmp accept',
        'iifname "br0" reject',
        'oifname "br0" drop',
    ]
    await driver.ensure(spec())
    assert "acl" not in rules()


async def test_what_is_forwarded_to_its_sender_finds_the_way_back(driver):
    """Where the firewall looks into bridges: the kernel has that only with br_netfilter."""
    looks = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
    await driver.ensure(spec())
    for name in ("ext0", "ext1"):
        ip("link", "add", name, "type", "veth", "peer", "name", f"{name}p")
        ip("link", "set", name, "master", "br0")
    if looks.exists():
        looks.write_text("1")
    await driver.ensure(replace(spec(), hairpin=("ext0", "gone")))
    ports = [link(name)["linkinfo"]["info_slave_data"]["hairpin"] for name in ("ext0", "ext1")]
    assert ports == [looks.exists(), False]


async def test_what_changes_is_changed_and_the_rest_stays(driver):
    await driver.ensure(spec())
    index = link("br0")["ifindex"]
    with station("br0"):
        await driver.ensure(spec(bridge__mtu="1400", bridge__hwaddr="10:66:6A:00:00:01", ipv6__address="none"))
        assert link("br0")["address"] == "10:66:6a:00:00:01"
        await driver.ensure(spec(bridge__mtu="1400", ipv4__address="10.99.2.1/24", ipv4__routes="10.98.0.0/24"))
        found = link("br0")
        assert (found["ifindex"], found["mtu"], found["address"]) == (index, 1400, HWADDR)
        assert addresses("br0") == {"10.99.2.1/24", "fd42:99::1/64"}
        assert "10.98.0.0/24" in ip("route", "show", "proto", "static")
        await driver.ensure(spec(ipv4__address="none", ipv4__nat="", ipv6__nat="", ipv6__firewall="false"))
        assert "10.98.0.0/24" not in ip("route", "show", "proto", "static")
        assert re.findall(r"chain (\w+)", rules()) == [
            "heard",
            "given",
            "static",
            "claimed",
            "asking",
            "answered",
            "untracked",
            "counted",
            "own",
        ]  # any bridge watches tenants
        assert json.loads(ip("-j", "link", "show", "master", "br0"))  # the station's port was never touched


async def test_interfaces_of_others_are_left_alone(driver):
    ip("link", "add", "br0", "type", "bridge")
    with pytest.raises(DriverError, match=r'^Network interface "br0" already exists$'):
        await driver.ensure(spec())
    await driver.remove("br0")
    assert link("br0")
    other = NetworkDriver(driver._directory / "other")
    await driver.ensure(spec("br1"))
    try:
        with pytest.raises(DriverError, match="already exists"):
            await other.ensure(spec("br1"))
        await other.remove("br1")
        assert link("br1")
        assert "masquerade" in rules()
    finally:
        await other.close()


async def test_a_kill_in_the_middle_leaves_nothing_foreign(driver):
    ip("link", "add", driver._temporary, "type", "bridge")  # killed before the mark
    await driver.ensure(spec())
    assert not link(driver._temporary)
    ip("link", "add", driver._temporary, "type", "bridge")
    await driver.remove("br0")
    assert not link(driver._temporary)


async def test_external_interfaces(driver):
    ip("link", "add", "ext0", "type", "veth", "peer", "name", "ext1")
    problems = await driver.ensure(spec(bridge__external_interfaces="ext0,nope"))
    assert problems == ['External interface "nope" of network "br0" not found']
    assert link("ext0")["master"] == "br0"
    await driver.ensure(spec(bridge__external_interfaces="ext1"))
    assert ("master" in link("ext0"), link("ext1")["master"]) == (False, "br0")
    await driver.remove("br0")
    assert "master" not in link("ext1")
    ip("addr", "add", "10.1.2.3/24", "dev", "ext0")
    with pytest.raises(DriverError, match=r"^Only unconfigured network interfaces can be bridged$"):
        await driver.ensure(spec(bridge__external_interfaces="ext0"))
    assert not link("br0")
    with pytest.raises(DriverError, match=r'^External interface "ext1" already in use$'):
        await driver.ensure(spec(bridge__external_interfaces="ext1/ext0/5"))


async def test_parents(driver):
    ip("link", "add", "par0", "type", "veth", "peer", "name", "par1")
    assert await driver.ensure(spec("m", "macvlan", parent="par0")) == []
    with pytest.raises(ApiError, match=r'^Parent interface "nope" not found$'):
        await driver.ensure(spec("p", "physical", parent="nope"))
    await driver.remove("m")
    assert link("par0")


async def test_firewall_that_can_not_be_loaded_takes_the_bridge_back(driver):
    with pytest.raises(DriverError, match="nft"):
        await driver.ensure(spec(ipv4__nat__address="nonsense"))
    assert not link("br0")
    assert await driver.made() == set()


# -- DHCP and DNS -----------------------------------------------------------------------------------------------------


async def test_the_helper_outlives_a_nic_that_its_container_has_put_away(driver):
    with pytest.raises(DriverError, match="renamed or removed in the instance"):
        await driver.helper.call("nic_address", {"pid": os.getpid(), "name": "gone", "families": []})


@pytest.mark.parametrize("port", [53, 67])
async def test_lists_let_dns_and_dhcp_through_to_the_bridge_alone(driver, port):
    await driver.ensure(replace(spec(), acls=(Acl([], []),)))
    ip("addr", "add", "192.0.2.1/32", "dev", "lo")
    with station("br0") as guest, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("", port))
        server.settimeout(30)
        ip("-n", guest, "addr", "add", "10.99.1.5/24", "dev", "eth0")
        ip("-n", guest, "route", "add", "default", "via", "10.99.1.1")
        sends = f"for to in '192.0.2.1', '10.99.1.1': socket.socket(2, 2).sendto(to.encode(), (to, {port}))"
        assert inside(guest, sys.executable, "-c", f"import socket\n{sends}").returncode == 0
        assert server.recv(20) == b"10.99.1.1"
