"""Nics of real containers in a namespace of the test: from the start, plugged while they run, rates and filters."""

from __future__ import annotations

import ctypes
import json
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from drivers_kit import Machine
from msgspec.structs import replace
from netns_kit import ip, namespace, needs_network

from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.lxc import nics as lxc_nics
from incus_actors.drivers.lxc.config import host_interface
from incus_actors.drivers.lxc.driver import LxcDriver
from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.network_helper import NetworkHelper

pytestmark = [pytest.mark.real, needs_network]

BRIDGED = {"type": "nic", "nictype": "bridged", "parent": "br0"}


@pytest.fixture(autouse=True)
def network():
    with namespace():
        ip("link", "add", "br0", "type", "bridge")
        ip("addr", "add", "10.99.0.1/24", "dev", "br0")
        ip("link", "set", "br0", "up")
        yield


@pytest.fixture
async def running(lxc_machine: Machine, network: None) -> InstanceSpec:
    spec = await lxc_machine.create("g1-nics")
    spec = replace(
        spec,
        devices={"eth0": BRIDGED},
        config={"volatile.eth0.hwaddr": "10:66:6a:00:00:01", "volatile.eth0.name": "eth0"},
    )
    lxc_machine.specs[:] = [spec]
    await lxc_machine.driver.start(spec)
    return spec


async def interfaces(machine: Machine, spec: InstanceSpec) -> dict[str, str]:
    """Return name → MAC address inside."""
    state = await machine.driver.state(spec)
    return {name: nic.hwaddr for name, nic in (state.network or {}).items() if name != "lo"}


def links() -> set[str]:
    return {link["ifname"] for link in json.loads(ip("-j", "link"))} - {"lo", "br0"}


def tables() -> str:
    return subprocess.run(["nft", "list", "ruleset"], check=True, capture_output=True, text=True).stdout


async def sh(machine: Machine, spec: InstanceSpec, script: str) -> str:
    code, out, err = await machine.run(spec, "sh", "-c", script)
    assert code == 0, err
    return out.decode()


async def test_a_nic_from_the_start(lxc_machine: Machine, running: InstanceSpec) -> None:
    assert await interfaces(lxc_machine, running) == {"eth0": "10:66:6a:00:00:01"}
    assert links() == {host_interface(running, "eth0")}
    await sh(lxc_machine, running, "ip addr add 10.99.0.5/24 dev eth0 && ping -c1 -W2 10.99.0.1")
    await lxc_machine.driver.stop(running, force=True)
    assert links() == set()


async def test_nics_come_and_go(lxc_machine: Machine, running: InstanceSpec) -> None:
    ip("link", "add", "par0", "type", "veth", "peer", "name", "par1")
    ip("link", "add", "phy0", "type", "veth", "peer", "name", "phy1")
    more = {
        "eth0": BRIDGED,
        "b": {**BRIDGED, "hwaddr": "10:66:6a:00:00:02", "name": "eth1", "mtu": "1400"},
        "m": {"type": "nic", "nictype": "macvlan", "parent": "par0", "hwaddr": "10:66:6a:00:00:03"},
        "p": {"type": "nic", "nictype": "p2p", "ipv4.routes": "10.77.0.0/24"},
        "x": {"type": "nic", "nictype": "physical", "parent": "phy0", "name": "phys"},
    }
    spec = replace(running, devices=more)
    await lxc_machine.driver.update_devices(spec)
    await lxc_machine.driver.update_devices(spec)  # nothing is done twice
    found = await interfaces(lxc_machine, spec)
    assert set(found) == {"eth0", "eth1", "m", "p", "phys"}
    assert (found["eth1"], found["m"]) == ("10:66:6a:00:00:02", "10:66:6a:00:00:03")
    assert "phy0" not in links()
    assert "10.77.0.0/24" in ip("route")
    assert "mtu 1400" in await sh(lxc_machine, spec, "ip link show eth1")
    assert "UP" in await sh(lxc_machine, spec, "ip link show m")
    await sh(lxc_machine, spec, "ip addr add 10.99.0.6/24 dev eth1 && ping -c1 -W2 10.99.0.1")

    later = LxcDriver(lxc_machine.directory)  # the daemon was restarted
    assert await later.recover([spec]) == [spec]
    await later.update_devices(replace(spec, devices={"x": more["x"]}))
    assert set(await interfaces(lxc_machine, spec)) == {"phys"}
    assert links() == {"par0", "par1", "phy1"}
    await later.update_devices(replace(spec, devices={}))
    assert links() == {"par0", "par1", "phy0", "phy1"}
    await later.close()


async def test_a_macvlan_changes_while_the_container_runs(lxc_machine: Machine, running: InstanceSpec) -> None:
    ip("link", "add", "par0", "type", "veth", "peer", "name", "par1")
    device = {"type": "nic", "nictype": "macvlan", "parent": "par0", "name": "m"}
    spec = replace(running, devices={"m": device})
    await lxc_machine.driver.update_devices(spec)
    before = await sh(lxc_machine, spec, "cat /sys/class/net/m/ifindex")
    told = {**spec.config, "volatile.m.host_name": "mac00000001"}  # what is shown of it
    await lxc_machine.driver.update_devices(replace(spec, config=told))
    assert await sh(lxc_machine, spec, "cat /sys/class/net/m/ifindex") == before
    assert ((await lxc_machine.driver.state(spec)).network or {})["m"].host_name == ""
    spec = replace(spec, config=told, devices={"m": {**device, "mtu": "1400"}})
    await lxc_machine.driver.update_devices(spec)
    assert "mtu 1400" in await sh(lxc_machine, spec, "ip link show m")


async def test_what_cannot_be_plugged_leaves_nothing(lxc_machine: Machine, running: InstanceSpec) -> None:
    before = links()
    for device, reason in (
        ({**BRIDGED, "parent": "nobr"}, 'Parent device "nobr" doesn\'t exist'),
        ({"type": "nic", "nictype": "macvlan", "parent": "nopar"}, "Parent device 'nopar' doesn't exist"),
        ({**BRIDGED, "host_name": "br0"}, 'Failed to create the veth interfaces "br0" and "in[a-z2-7]+": File exists'),
        ({**BRIDGED, "name": "eth0"}, "File exists"),
    ):
        spec = replace(running, devices={**running.devices, "new": device})
        with pytest.raises(DriverError, match=f'^Failed to start device "new": .*{reason}'):
            await lxc_machine.driver.update_devices(spec)
        await lxc_machine.driver.update_devices(running)
    assert links() == before
    assert set(await interfaces(lxc_machine, running)) == {"eth0"}


async def test_rates_and_filters(lxc_machine: Machine, running: InstanceSpec) -> None:
    end = host_interface(running, "eth0")
    limited = {
        **BRIDGED,
        "limits.ingress": "8Mbit",
        "limits.egress": "4Mbit",
        "security.mac_filtering": "true",
        "security.ipv4_filtering": "true",
        "ipv4.address": "10.99.0.5",
    }
    spec = replace(running, devices={"eth0": limited})
    await lxc_machine.driver.update_devices(spec)
    assert "rate 8Mbit" in subprocess.run(["tc", "qdisc", "show", "dev", end], capture_output=True, text=True).stdout
    assert "limit rate over 500000 bytes/second" in tables()
    await sh(lxc_machine, spec, "ip addr add 10.99.0.5/24 dev eth0 && ping -c1 -W2 10.99.0.1")
    lies = "ip addr flush dev eth0; ip addr add 10.99.0.6/24 dev eth0; ping -c1 -W1 10.99.0.1"
    code, _, _ = await lxc_machine.run(spec, "sh", "-c", lies)
    assert code != 0
    await lxc_machine.driver.update_devices(running)
    assert ("tbf" in subprocess.run(["tc", "qdisc"], capture_output=True, text=True).stdout, "nic" in tables()) == (
        False,
        False,
    )
    await sh(lxc_machine, spec, "ping -c1 -W2 10.99.0.1")
    await lxc_machine.driver.update_devices(spec)
    await lxc_machine.driver.stop(spec, force=True)
    assert "nic" not in tables()
    assert lxc_nics.noted(spec) == {}


async def test_what_is_behind_a_bridged_nic_is_reached_over_its_bridge(
    lxc_machine: Machine, running: InstanceSpec
) -> None:
    ip("route", "add", "10.78.0.0/24", "dev", "br0", "proto", "static")  # of the network itself
    spec = replace(running, devices={"eth0": {**BRIDGED, "ipv4.routes": "10.77.0.0/24"}})
    await lxc_machine.driver.update_devices(spec)
    await sh(lxc_machine, spec, "ip addr add 10.99.0.5/24 dev eth0; ip addr add 10.77.0.1/32 dev eth0")
    with pytest.raises(ConnectionRefusedError):  # by the container
        socket.create_connection(("10.77.0.1", 9), timeout=3)
    spec = replace(running, devices={"eth0": {**BRIDGED, "ipv4.routes": "10.76.0.0/24", "ipv6.routes": "fd77::/64"}})
    await lxc_machine.driver.update_devices(spec)
    assert ("10.77" in ip("route"), "10.76" in ip("route"), "fd77" in ip("-6", "route")) == (False, True, True)
    assert "10.76.0.0/24 dev br0 scope link" in ip("route")
    await lxc_machine.driver.update_devices(replace(running, devices={}))
    assert ("10.76" in ip("route"), "fd77" in ip("-6", "route")) == (False, False)
    await lxc_machine.driver.update_devices(spec)
    await lxc_machine.driver.stop(spec, force=True)
    assert ("10.76" in ip("route"), "fd77" in ip("-6", "route"), "10.78" in ip("route")) == (False, False, True)


async def test_a_filtered_nic_still_reaches_the_bridge_by_ipv6(lxc_machine: Machine, running: InstanceSpec) -> None:
    ip("addr", "add", "fd77::1/64", "dev", "br0", "nodad")
    own = "fd77::1266:6aff:fe00:1"
    six = {**BRIDGED, "security.ipv6_filtering": "true", "ipv6.address": own}
    spec = replace(running, devices={"eth0": six})
    await lxc_machine.driver.update_devices(spec)
    await sh(lxc_machine, spec, "echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad")
    await sh(lxc_machine, spec, f"ip -6 addr add {own}/64 dev eth0; ip -6 addr add fd77::9/64 dev eth0")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((own, 9), timeout=3)
    with pytest.raises(OSError, match=r"timed out|No route to host"):
        socket.create_connection(("fd77::9", 9), timeout=1)


async def test_isolation_queues_and_priorities(lxc_machine: Machine, running: InstanceSpec) -> None:
    end = host_interface(running, "eth0")
    more = {"security.port_isolation": "true", "queue.tx.length": "500", "limits.priority": "3"}
    spec = replace(running, devices={"eth0": {**BRIDGED, **more}})
    await lxc_machine.driver.update_devices(spec)
    assert "isolated on" in ip("-d", "link", "show", end)
    assert "qlen 500" in ip("link", "show", end)
    assert "qlen 500" in await sh(lxc_machine, spec, "ip link show eth0")
    assert "meta priority set 0:3" in tables()
    await lxc_machine.driver.update_devices(running)
    assert "isolated off" in ip("-d", "link", "show", end)
    assert ("qlen 500" in ip("link", "show", end), "priority set" in tables()) == (False, False)


async def test_interfaces_of_others_stay_whatever_a_nic_is_called(lxc_machine: Machine, running: InstanceSpec) -> None:
    """A start removed whatever had the name that the nic was given."""
    ip("link", "add", "foreign", "type", "bridge")
    victim = host_interface(running, "eth0")
    filtered = replace(running, devices={"eth0": {**BRIDGED, "security.mac_filtering": "true"}})
    await lxc_machine.driver.update_devices(filtered)
    rules, before = tables(), links()
    spec = await lxc_machine.create("g1-thief")
    for name in ("br0", "foreign", victim):
        thief = replace(spec, devices={"eth0": {**BRIDGED, "host_name": name, "security.mac_filtering": "true"}})
        with pytest.raises(DriverError, match=r"File exists"):
            await lxc_machine.driver.start(thief)
        assert (links(), tables()) == (before, rules)
    own = replace(spec, devices={"eth0": {**BRIDGED, "host_name": "mine"}})
    await lxc_machine.driver.start(own)
    with pytest.raises(DriverError, match=r"File exists"):
        await lxc_machine.driver.update_devices(
            replace(own, devices={**own.devices, "eth1": {**BRIDGED, "host_name": victim}})
        )
    assert links() == {*before, "mine"}
    await lxc_machine.driver.stop(own, force=True)
    assert (links(), tables()) == (before, rules)


@pytest.mark.parametrize(
    "option",
    [{"hwaddr": "10:66:6a:00:00:01\nx"}, {"ipv6.address": "fd42::1%x } accept"}, {"ipv4.routes": "0.0.0.0/0 } accept"}],
)
def test_what_is_no_address_is_in_no_rule(tmp_path: Path, option: dict[str, str]) -> None:
    spec = InstanceSpec("c", "default", tmp_path, tmp_path, tmp_path, devices={"eth0": {**BRIDGED, **option}})
    with pytest.raises(DriverError, match=r'^Failed to start device "eth0": '):
        lxc_nics.nics_of(spec)


async def test_neighbours_of_a_tenant_get_no_addresses_from_it(lxc_machine: Machine, running: InstanceSpec) -> None:
    """It answered their DHCP requests, and said that it was the way out."""
    spec = replace(running, devices={"eth0": {**BRIDGED, "shared": "10.99.0.1,fd42::1"}})
    await lxc_machine.driver.update_devices(spec)
    end = host_interface(running, "eth0")
    assert f'iifname "{end}" udp sport {{ 67, 547 }} drop' in tables()
    assert f'iifname "{end}" udp dport 67 @th,288,48 != ' in tables()
    assert "ip6 saddr :: icmpv6 type nd-neighbor-solicit @th," in tables(), "it probes for no neighbour's address"
    await nft.load(
        nft.stations("t", "br0", {}) + "add element bridge t/stations stations { 0x0a000005 : 0x00666a000001 }"
    )
    assert [await nft.station_of("t", f"10.0.0.{last}") for last in (5, 6)] == ["00:66:6a:00:00:01", ""]
    await nft.remove("bridge", nft.stations_table("t"))
    assert "meta mark set numgen random" in tables(), "its connections count for its project"
    await sh(lxc_machine, spec, "ip addr add 10.99.0.5/24 dev eth0 && ping -c1 -W2 10.99.0.1")
    lies = "ip link set eth0 down; ip link set eth0 address 10:66:6a:00:00:02 up; ping -c1 -W1 10.99.0.1"
    assert (await lxc_machine.run(spec, "sh", "-c", lies))[0] != 0
    await lxc_machine.driver.update_devices(running)
    assert "nic" not in tables()


def frames_from(pid: int) -> socket.socket:
    """Return what root of a container has to send whatever he likes."""
    with ThreadPoolExecutor(1) as thread, Path(f"/proc/{pid}/ns/net").open("rb") as there:
        assert thread.submit(ctypes.CDLL(None).setns, there.fileno(), 0).result() == 0
        wire = thread.submit(socket.socket, socket.AF_PACKET, socket.SOCK_RAW).result()
    wire.bind(("eth0", 0))
    return wire


async def test_frames_that_a_bridge_shows_to_no_rule(lxc_machine: Machine, running: InstanceSpec) -> None:
    """Sent to 01:80:c2:00:00:0x they gave the host its routes, passed its lists, and took a neighbour's MAC address."""
    own, neighbour, group = (bytes.fromhex(one) for one in ("10666a000001", "10666a000077", "0180c2000003"))
    bridge = bytes.fromhex(json.loads(ip("-j", "link", "show", "br0"))[0]["address"].replace(":", ""))
    packet = bytes.fromhex("0800 4500001d 00000000 40116605 0a630005 0a630001 0009 0009 0009 0000")
    settings = Path("/proc/sys/net/ipv6/conf", host_interface(running, "eth0"))
    assert [(settings / name).read_text() for name in ("accept_ra", "disable_ipv6")] == ["0\n", "1\n"]
    pid = (await lxc_machine.driver.state(running)).init_pid
    with frames_from(pid) as wire, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as host:
        host.bind(("10.99.0.1", 9))
        host.settimeout(30)
        wire.send(group + own + packet + b"1")
        wire.send(bridge + own + packet + b"2")
        assert host.recv(1) == b"2"
        await lxc_machine.driver.update_devices(replace(running, devices={"eth0": {**BRIDGED, "shared": "10.99.0.1"}}))
        wire.send(group[:5] + b"\x0e" + neighbour + packet + b"3")
        wire.send(bridge + own + packet + b"4")
        assert host.recv(1) == b"4"
    assert (
        neighbour.hex(":") not in subprocess.run(["bridge", "fdb"], check=True, capture_output=True, text=True).stdout
    )


async def test_a_nic_has_its_filters_for_as_long_as_it_is_inside(
    lxc_machine: Machine, running: InstanceSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A tenant plugs it in and out as often as he likes."""
    call, filtered = NetworkHelper.call, []

    async def watched(self: NetworkHelper, name: str, request: dict) -> object:
        if name in ("nic_add", "nic_remove"):
            filtered.append("mld-listener-query" in tables())
        return await call(self, name, request)

    monkeypatch.setattr(NetworkHelper, "call", watched)
    more = replace(running, devices={**running.devices, "eth1": {**BRIDGED, "shared": "10.99.0.1"}})
    for spec in (more, running):
        await lxc_machine.driver.update_devices(spec)
    assert filtered == [True, True]
    with pytest.raises(DriverError):
        await lxc_machine.driver.update_devices(
            replace(more, devices={**more.devices, "eth1": {**more.devices["eth1"], "name": "lo"}})
        )
    assert "nic" not in tables()


def test_rules_of_one_nic() -> None:
    nic = {"host_name": "veth1", "nictype": "bridged", "limits.max": "80Mbit", "hwaddr": "10:66:6a:00:00:01"}
    assert lxc_nics.rates_bytes(nic) == (10_000_000, 10_000_000)
    assert lxc_nics.rates_bytes({**nic, "limits.ingress": "8Mbit"}) == (10_000_000, 10_000_000)  # as in Incus
    text = lxc_nics.nic_rules({**nic, "security.ipv6_filtering": "true", "ipv6.address": "fd42::5"})
    assert 'iifname "veth1" ether saddr != 10:66:6a:00:00:01 drop' in text
    assert "ip6 saddr != { fd42::5, ::, fe80::/10 } drop" in text
    assert "nd-neighbor-advert @th,208,48 != 0x10666a000001 drop" in text  # by whose name it is told
    assert "@th,64,10 != 0x3fa @th,64,128 != 0xfd420000000000000000000000000005 drop" in text
    filtered = {**nic, "security.ipv4_filtering": "true", "ipv4.routes": "10.7.0.0/24"}
    text = lxc_nics.nic_rules({**filtered, "ipv4.address": "10.9.0.5"})
    assert "ether type ip ip saddr != { 10.9.0.5, 10.7.0.0/24 } drop" in text
    text = lxc_nics.nic_rules({**filtered, "ipv4.address": "none"})
    assert "ether type ip drop" in text
    assert "ether type arp drop" in text
    assert "policy" not in lxc_nics.nic_rules({"host_name": "veth1", "nictype": "bridged"})
    text = lxc_nics.nic_rules({**nic, "shared": "10.9.0.1,fd42::1"})
    assert "ether saddr != 10:66:6a:00:00:01 drop" in text
    assert "ether type arp arp saddr ip 10.9.0.1 drop" in text
    assert "ether type != { ip, ip6 } drop" in text
    assert "udp dport 67 @th,288,48 != 0x10666a000001 drop" in text
    assert "nd-neighbor-advert @th,64,128 == 0xfd420000000000000000000000000001 drop" in text


async def test_a_routed_nic_has_addresses_of_a_network_that_it_is_not_on(
    lxc_machine: Machine, running: InstanceSpec
) -> None:
    ip("link", "add", "par0", "type", "veth", "peer", "name", "par1")
    ip("link", "set", "par0", "up")
    nic = {"type": "nic", "nictype": "routed", "parent": "par0", "ipv4.address": "192.0.2.10, 192.0.2.11"}
    nic |= {
        "ipv6.address": "2001:db8::10",
        "ipv4.routes": "198.51.100.0/24",
        "hwaddr": "10:66:6a:00:00:09",
        "name": "eth7",
    }
    spec = replace(running, devices={"r": nic})
    with pytest.raises(DriverError, match=r'device "r": Routed mode requires sysctl net.ipv4.conf.par0.forwarding=1$'):
        await lxc_machine.driver.update_devices(spec)
    for setting in ("ipv4/conf/all/forwarding", "ipv6/conf/all/forwarding", "ipv6/conf/par0/proxy_ndp"):
        Path(f"/proc/sys/net/{setting}").write_text("1")

    async def check() -> None:
        end = host_interface(spec, "r")
        found = ip("route")
        assert f"192.0.2.11 dev {end} scope link" in found
        assert f"198.51.100.0/24 via 192.0.2.10 dev {end}" in found
        answers = {line.split()[0] for line in ip("neigh", "show", "proxy", "dev", "par0").splitlines()}
        assert answers == {"192.0.2.10", "192.0.2.11", "2001:db8::10"}
        inside = await sh(lxc_machine, spec, "ip route; ip -6 route; ip addr show dev eth7")
        assert {"default via 169.254.0.1 dev eth7", "default via fe80::1 dev eth7"} <= {
            line.partition("  ")[0].strip() for line in inside.splitlines()
        }
        assert "192.0.2.10/32" in inside
        await sh(lxc_machine, spec, "ping -c1 -W2 10.99.0.1")

    await lxc_machine.driver.update_devices(spec)  # plugged into a running one
    await check()
    same = {"type": "nic", "nictype": "routed", "parent": "par0", "ipv4.address": "192.0.2.10", "ipv4.gateway": "none"}
    with pytest.raises(DriverError, match="File exists"):
        await lxc_machine.driver.update_devices(replace(spec, devices={"r": nic, "same": same}))
    await check()  # who has the address keeps it
    await lxc_machine.driver.update_devices(replace(running, devices={}))
    assert ip("neigh", "show", "proxy") == ip("-6", "neigh", "show", "proxy") == ""
    await lxc_machine.driver.stop(running, force=True)
    await lxc_machine.driver.start(spec)  # there from the start
    await check()
    await lxc_machine.driver.stop(spec, force=True)
    assert ip("neigh", "show", "proxy") == ip("-6", "neigh", "show", "proxy") == ""
    assert links() == {"par0", "par1"}


async def test_a_name_that_the_kernel_refuses_leaves_nothing(lxc_machine: Machine, running: InstanceSpec) -> None:
    """It had moved the interface by then: the pair stayed, and no later nic could be plugged in."""
    with pytest.raises(DriverError):
        await lxc_machine.driver.update_devices(replace(running, devices={"eth0": {**BRIDGED, "name": "all"}}))
    assert links() == set()
    await lxc_machine.driver.update_devices(running)
    assert set(await interfaces(lxc_machine, running)) == {"eth0"}


@pytest.mark.parametrize("nic", [BRIDGED, {"type": "nic", "nictype": "p2p"}])
async def test_a_route_changes_its_nic(lxc_machine: Machine, running: InstanceSpec, nic: dict[str, str]) -> None:
    for name in "bab":
        devices = {"a": nic, "b": nic, name: {**nic, "ipv4.routes": "10.77.0.0/24"}}
        await lxc_machine.driver.update_devices(replace(running, devices=devices))
        assert ip("route").count("10.77.0.0/24") == 1
