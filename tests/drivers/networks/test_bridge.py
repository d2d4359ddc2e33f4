"""Real bridges, nftables and dnsmasq in a namespace of the test."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace
from netns_kit import inside, ip, namespace, needs_network, open_directory, station

from incus_actors.domain.networks.acls import Acl
from incus_actors.domain.networks.forwards import leads
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.lxc.nics import nic_rules
from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.bridge import NetworkDriver, NetworkSpec
from incus_actors.drivers.networks.dnsmasq import Dnsmasq, read_leases
from incus_actors.errors import ApiError
from incus_actors.model.resources import NetworkAclRule, NetworkForwardPort

pytestmark = [pytest.mark.real, needs_network]

CONFIG = {"ipv4.address": "10.99.1.1/24", "ipv4.nat": "true", "ipv6.address": "fd42:99::1/64", "ipv6.nat": "true"}
HWADDR = "10:66:6a:aa:bb:cc"


@pytest.fixture
async def driver():
    with namespace(), open_directory() as directory:
        found = NetworkDriver(directory)
        yield found
        for name in await found.made():
            await found.remove(name)
        await found.close()


def spec(name: str = "br0", kind: str = "bridge", hosts: dict[str, str] | None = None, **changes: str) -> NetworkSpec:
    config = {**(CONFIG if kind == "bridge" else {}), **{k.replace("__", "."): v for k, v in changes.items()}}
    return NetworkSpec(name, kind, {k: v for k, v in config.items() if v}, HWADDR, hosts or {})


def link(name: str) -> dict:
    found = json.loads(ip("-d", "-j", "addr", "show", name, check=False) or "[]")
    return found[0] if found else {}


def addresses(name: str) -> set[str]:
    return {f"{a['local']}/{a['prefixlen']}" for a in link(name)["addr_info"] if a["scope"] == "global"}


def rules() -> str:
    return subprocess.run(["nft", "list", "ruleset"], check=True, capture_output=True, text=True).stdout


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
    assert "ip saddr 10.99.1.0/24 ip daddr != 10.99.1.0/24 masquerade" in text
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
        assert re.findall(r"chain (\w+)", rules()) == ["heard", "counted"]  # any bridge watches tenants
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


@pytest.fixture
async def process(driver):
    await driver.ensure(spec())
    found = driver.process("br0")
    yield found
    await found.stop()


HOSTS = {"default_c1.eth0": "10:66:6a:00:00:05,10.99.1.77,c1", "default_c2.eth0": "10:66:6a:00:00:06,10.99.1.78,c2"}


def lease_of(name: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Ask for a lease as busybox in an instance does, without taking it."""
    busybox = shutil.which("busybox")
    return inside(name, busybox, "udhcpc", "-i", "eth0", "-n", "-q", "-t", "5", "-s", "/bin/true", *options)


def lookup(name: str, server: str = "10.99.1.1") -> str:
    return subprocess.run(
        [shutil.which("busybox"), "nslookup", name, server], capture_output=True, text=True, timeout=60, check=False
    ).stdout


async def neighbour(address: str) -> str:
    """Send to an address; return whose MAC address it has then, "" if nobody's."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sender:
        sender.connect((address, 9))
        sender.send(b"x")
        async with asyncio.timeout(30):
            while True:
                (found,) = json.loads(ip("-j", "neigh", "show", address)) or [{"state": []}]
                if "lladdr" in found or found["state"] == ["FAILED"]:
                    return found.get("lladdr", "")
                await asyncio.sleep(0.01)


#: An answer to ARP behind the tag of no VLAN: whoever gets it takes it like one without.
TAGGED = """import socket
station, here = bytes.fromhex("10666a000099"), socket.inet_aton("10.99.1.1")
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
wire.bind(("eth0", 0))
said = bytes.fromhex("0001080006040002") + station + socket.inet_aton("10.99.1.77") + bytes(6) + here
wire.send(b"\\xff" * 6 + station + bytes.fromhex("810000000806") + said)
"""


async def test_nobody_has_an_address_that_dhcp_gave_to_another(driver, process):
    """Root of a tenant's instance had what was sent to its neighbours on a shared bridge."""
    assert await driver.serve(process, spec(hosts=HOSTS))
    one, other = "fd42:99::1266:6aff:fe00:5", "fd42:99::1266:6aff:fe00:99"
    with station("br0") as first, station("br0", "10:66:6a:00:00:99") as stranger:
        done = lease_of(first)
        assert "lease of 10.99.1.77 obtained" in done.stdout + done.stderr
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "hwaddr": "10:66:6a:00:00:99"}
        await nft.load(nic_rules({**nic, "shared": "10.99.1.1,fd42:99::1"}))
        for address in ("10.99.1.77/24", "10.99.1.99/24", f"{one}/64", f"{other}/64"):
            ip("-n", stranger, "addr", "replace", address, "dev", "eth0", *(["nodad"] if ":" in address else []))
        inside(first, "sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6")  # or it answers itself
        ip("neigh", "flush", "all")  # dnsmasq tells the kernel whom it answers
        assert await neighbour("10.99.1.77") == "10:66:6a:00:00:05"
        Path("/proc/sys/net/ipv4/neigh/br0/locktime").write_text("0")  # what is said next counts at once
        done = inside(stranger, sys.executable, "-c", TAGGED)
        assert done.returncode == 0, done.stderr
        assert await neighbour("10.99.1.99") == "10:66:6a:00:00:99"
        assert await neighbour("10.99.1.77") == "10:66:6a:00:00:05"
        assert await neighbour(other) == "10:66:6a:00:00:99"
        Path("/proc/sys/net/ipv6/neigh/br0/retrans_time_ms").write_text("50")  # nobody will answer
        assert await neighbour(one) == ""
        await driver.ensure(spec(ipv4__dhcp__expiry="2h"))  # its rules are made anew, from the leases
        ip("neigh", "flush", "all")
        assert await neighbour("10.99.1.77") == "10:66:6a:00:00:05"


async def test_nobody_has_an_address_that_somebody_trusted_has_by_himself(driver):
    """An administrator's instance or machine with a fixed address, without DHCP, on a bridge with a tenant's."""
    await driver.ensure(spec())
    with station("br0") as first, station("br0", "10:66:6a:00:00:99") as stranger:
        ip("-n", first, "addr", "replace", "10.99.1.50/24", "dev", "eth0")
        assert await neighbour("10.99.1.50") == "10:66:6a:00:00:05"
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "hwaddr": "10:66:6a:00:00:99"}
        await nft.load(nic_rules({**nic, "shared": "10.99.1.1,fd42:99::1"}))
        await driver.ensure(spec())  # as before each start of an instance
        ip("-n", first, "addr", "flush", "dev", "eth0")  # it says nothing just now
        for address in ("10.99.1.50/24", "10.99.1.99/24"):
            ip("-n", stranger, "addr", "replace", address, "dev", "eth0")
        ip("neigh", "flush", "all")
        assert await neighbour("10.99.1.50") == "10:66:6a:00:00:05"
        assert await neighbour("10.99.1.99") == "10:66:6a:00:00:99"
    await driver.remove("br0")
    assert not [one for one in await nft.tables() if "br0" in one]


#: Each datagram is a connection to the kernel, whoever it says to be from.
FLOWS = """import socket, sys
first, count = map(int, sys.argv[1:])
wire = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for port in range(first, first + count):
    wire.sendto(b"", ("10.99.1.1", port))
"""


async def test_no_project_fills_the_kernels_table_of_connections(driver, monkeypatch):
    """When it is full, no other member gets a new connection to this one."""
    monkeypatch.setattr(nft, "connections_share", lambda: 256)
    await driver.ensure(spec())

    async def tracked(name: str, last: int, project: str, first_port: int, count: int) -> int:
        nic = {"host_name": f"v{name}", "nictype": "bridged", "shared": "10.99.1.1", "project": project}
        await nft.load(nic_rules(nic))
        ip("-n", name, "addr", "flush", "dev", "eth0")
        ip("-n", name, "addr", "replace", f"10.99.1.{last}/24", "dev", "eth0")
        ip("-n", name, "neigh", "replace", "10.99.1.1", "lladdr", link("br0")["address"], "dev", "eth0")
        assert inside(name, sys.executable, "-c", FLOWS, str(first_port), str(count)).returncode == 0
        table = Path("/proc/thread-self/net/nf_conntrack").read_text()
        return len(re.findall(rf"udp .* src=10.99.1.{last} dst=10.99.1.1 ", table))

    with station("br0") as one, station("br0", "10:66:6a:00:00:99") as other:
        assert 200 < await tracked(one, 5, "p1", 10000, 2000) <= 256
        await driver.ensure(spec())
        assert await tracked(one, 6, "p1", 20000, 2000) < 10, "with another address, and all rules made anew"
        assert await tracked(other, 7, "p2", 10000, 4) == 4


#: Asks for addresses as clients whose names begin like its MAC address, or are seen only when fragments are put together; then as itself.
#: Prints for which of them (the id of the request) an offer came, until that for itself.
CLIENTS = """import socket, struct
own = bytes.fromhex("10666a000099")
wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x800))
wire.bind(("eth0", 0x800))
def send(number, offset, data):
    head = struct.pack(">BBHHHBBH4s4s", 0x45, 0, 20 + len(data), number, offset, 64, 17, 0, bytes(4), b"\\xff" * 4)
    total = sum(struct.unpack(">10H", head)) % 0xFFFF
    wire.sendto(head[:10] + struct.pack(">H", 0xFFFF - total) + head[12:] + data, ("eth0", 0x800, 0, 0, b"\\xff" * 6))
for number, (kind, station, cut) in enumerate([(1, own + b"x", 0), (6, own, 0), (1, b"\\x10other", 8), (1, own, 0)], 1):
    asked = struct.pack(">BBBBIHH16s208s", 1, kind, len(station), 0, number, 0, 0x8000, b"", station) + b"c\\x82Sc5\\1\\1\\xff"
    data = struct.pack(">4H", 68, 67, 8 + len(asked), 0) + asked
    if cut:
        send(number, 0x2000, data[:cut])
    send(number, cut // 8, data[cut:])
wire.settimeout(30)
number = 0
while number != 4:
    packet = wire.recv(2000)
    if packet[20:24] == struct.pack(">HH", 67, 68):
        number = packet[35]
        print(number)
"""


async def test_no_nic_is_several_clients_of_dhcp(driver, process):
    """Root of one instance could take all addresses of a bridge that others share."""
    assert await driver.serve(process, spec(hosts=HOSTS))
    with station("br0", "10:66:6a:00:00:99") as stranger:
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "hwaddr": "10:66:6a:00:00:99"}
        await nft.load(nic_rules({**nic, "shared": "10.99.1.1"}))
        done = inside(stranger, sys.executable, "-c", CLIENTS)
        assert done.stdout.split() == ["4"], done.stderr


async def test_the_address_of_a_nic_that_is_gone_is_free(driver, process):
    """A tenant gave his nic one MAC address after the other, and each kept its lease for an hour."""
    assert await driver.serve(process, spec(hosts={**HOSTS, "p_c3.eth0": "10:66:6a:00:00:99,c3"}))
    with station("br0") as first, station("br0", "10:66:6a:00:00:99") as stranger:
        for name in (first, stranger):
            assert "obtained" in lease_of(name).stderr
        for _ in range(2):  # it asks again before it is taken out
            assert "obtained" in lease_of(stranger).stderr
            await driver.serve(process, spec(hosts={**HOSTS, "p_c3.eth0": "10:66:6a:00:00:98,c3"}))
            async with asyncio.timeout(30):
                while [lease.hwaddr for lease in driver.leases("br0")] != ["10:66:6a:00:00:05"]:
                    await asyncio.sleep(0.01)


async def test_leases_and_names(driver, process):
    assert await driver.serve(process, spec(hosts=HOSTS))
    with station("br0") as first:
        done = lease_of(first)
        assert "lease of 10.99.1.77 obtained" in done.stdout + done.stderr
    assert [(x.address, x.hwaddr, x.hostname) for x in driver.leases("br0")] == [
        ("10.99.1.77", "10:66:6a:00:00:05", "c1")
    ]
    assert "10.99.1.77" in lookup("c1.incus")
    assert "10.99.1.1" in lookup("_gateway.incus")
    with station("br0", "10:66:6a:00:00:99") as stranger:
        assert "obtained" in lease_of(stranger).stderr + lease_of(stranger).stdout
        done = lease_of(stranger, "-x", "0x3d:ff0102030405")
        assert "obtained" in done.stderr + done.stdout
    assert len(driver.leases("br0")) == 2, "who says that he is many has one address"


def test_what_is_known_of_leases(tmp_path):
    """As dnsmasq 2.90 writes them, to clients with the three kinds of DUID."""
    (tmp_path / "dnsmasq.leases").write_text(
        "0 10:66:6a:00:00:05 10.9.0.5 c5 01:10:66:6a:00:00:05\n"
        "duid 00:01:00:01:32:ba:dc:f6:26:41:b5:68:49:58\n"
        "0 9 fd42::1 c9 00:01:00:01:00:00:00:01:10:66:6A:00:00:ff\n"
        "0 8 fd42::2 * 00:03:00:01:10:66:6a:00:00:09\n"
        "0 7 fd42::3 * 00:02:00:00:ab:11:31:32:33:34:35:36:37:38\n"
    )
    assert [(one.address, one.hwaddr, one.hostname, one.claimed_hwaddr) for one in read_leases(tmp_path)] == [
        ("10.9.0.5", "10:66:6a:00:00:05", "c5", ""),
        ("fd42::1", "", "c9", "10:66:6a:00:00:ff"),
        ("fd42::2", "", "", "10:66:6a:00:00:09"),
        ("fd42::3", "", "", ""),
    ]


async def test_hosts_follow_without_a_restart(driver, process):
    await driver.serve(process, spec())
    pid = process._identity.pid
    await driver.serve(process, spec(hosts={"default_c1.eth0": "10:66:6a:00:00:05,10.99.1.42,c1"}))
    assert process._identity.pid == pid
    with station("br0") as one:
        done = lease_of(one)
        assert "lease of 10.99.1.42 obtained" in done.stdout + done.stderr
    with pytest.raises(DriverError, match="Unsafe name"):
        await driver.serve(process, spec(hosts={"../x": "y"}))


async def test_the_next_daemon_takes_it_over(driver, process):
    await driver.serve(process, spec())
    pid = process._identity.pid
    process.release()
    again = Dnsmasq(driver.directory_of("br0"))
    await driver.serve(again, spec())
    assert again._identity.pid == pid
    await driver.serve(again, spec(dns__domain="example"))
    assert again._identity.pid != pid
    signal.pidfd_send_signal(again._pidfd, signal.SIGKILL)
    await again.ended()
    assert not again.running
    await driver.serve(again, spec(ipv4__address="none", ipv6__address="none"))
    assert not again.running
    again.release()


async def test_who_finds_a_pid_file_finds_the_pid(driver, process, monkeypatch):
    """dnsmasq makes the file before it writes it: who looked too early could never end the process."""
    real, looks = Path.read_text, []

    def slow(path, *args, **kwargs):
        if path.name == "dnsmasq.pid" and len(looks) < 3:
            looks.append(path)
            return ""
        return real(path, *args, **kwargs)

    monkeypatch.setattr(Path, "read_text", slow)
    await driver.serve(process, spec())
    assert len(looks) == 3
    assert process.pid > 0


async def test_removal_ends_a_process_of_an_earlier_daemon(driver, process):
    await driver.serve(process, spec())
    await driver.remove("br0")
    assert not process.running


@pytest.mark.parametrize(("raw", "text"), [("foo=bar", "bad option"), ("dhcp-range=x", "bad dhcp-range")])
async def test_what_dnsmasq_refuses_is_told(driver, process, raw, text):
    with pytest.raises(DriverError, match=f"^The DNS and DHCP service exited prematurely: exit status 1 .*{text}"):
        await driver.serve(process, spec(raw__dnsmasq=raw))
    assert await driver.serve(process, spec())
