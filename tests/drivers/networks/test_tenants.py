"""Tenants on a real bridge with a real dnsmasq: who may have which address, and what nobody may send."""

from __future__ import annotations

import asyncio
import errno
import json
import re
import socket
import struct
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace
from netns_kit import inside, ip, needs_network, station

from incus_actors.domain.networks.static_addresses import StaticAddress, StaticAddresses
from incus_actors.drivers.lxc.nics import nic_rules
from incus_actors.drivers.networks import nft, tracking

from .bridge_kit import HOSTS, lease_of, link, spec

pytestmark = [pytest.mark.real, needs_network]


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


async def test_what_he_has_had_from_dhcp_is_not_his_for_ever(driver, process):
    """He asked for all free addresses and gave them back, and had what was sent to whoever got one as `ipv4.address`."""
    his, others = "10:66:6a:00:00:99", "10:66:6a:00:00:05"
    assert await driver.serve(process, spec())
    with station("br0") as trusted, station("br0", his) as stranger:
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "hwaddr": his, "parent": "br0"}
        await nft.load(nic_rules({**nic, "shared": "10.99.1.1"}))

        async def said(who: str, last: int) -> str:
            inside(who, "ip", "address", "flush", "eth0")
            inside(who, "ip", "address", "add", f"10.99.1.{last}/24", "dev", "eth0")
            ip("neigh", "flush", "dev", "br0")
            found = await neighbour(f"10.99.1.{last}")
            inside(who, "ip", "address", "flush", "eth0")
            return found

        stale = ", ".join(f"0x0a6301{last:02x} : 0x{his.replace(':', '')}" for last in (78, 79))
        await nft.load(f"add element bridge {nft.table_name(driver.digest, 'br0')} owners {{ {stale} }}")
        assert [await said(trusted, last) for last in (79, 80)] == [others] * 2
        assert await driver.serve(process, spec(hosts={**HOSTS, "p_his.eth0": f"{his},10.99.1.80,his"}))
        assert [await said(stranger, last) for last in (78, 79, 80)] == ["10:66:6a:00:00:06", others, others]
        assert lease_of(stranger).returncode == 0  # he has come from another member with it
        assert await said(stranger, 80) == his
        while not driver.leases("br0"):
            await asyncio.sleep(0.01)
        arrived = spec(hosts={"p_new.eth0": "10:66:6a:00:00:07,10.99.1.80,new", "p_his.eth0": f"{his},his"})
        assert await driver.serve(process, arrived)
        assert (driver.is_contested(arrived), await said(stranger, 80)) == (True, his)
        (driver.directory_of("br0") / "dnsmasq.leases").write_text("")
        assert await driver.serve(process, arrived)
        assert (driver.is_contested(arrived), await said(stranger, 80)) == (False, "10:66:6a:00:00:07")


async def test_he_has_no_lease_of_a_static_address_on_another_member(driver, process):
    """He had what was sent to the neighbour who came with it."""
    his = "10:66:6a:00:00:99"

    async def serve(*lasts: int, trusted: bool) -> None:
        static = tuple(StaticAddress(f"10.99.1.{last}", "10:66:6a:00:00:07", trusted) for last in lasts)
        assert await driver.serve(process, replace(spec(), static=StaticAddresses(static, frozenset({his}))))

    def gets(last: int) -> bool:
        done = lease_of(stranger, "-r", f"10.99.1.{last}")
        assert done.returncode == 0
        return f"lease of 10.99.1.{last} obtained" in done.stdout + done.stderr

    with station("br0", his) as stranger:
        await serve(79, 80, trusted=False)
        assert not gets(80)
        await process.stop()
        (driver.directory_of("br0") / "dnsmasq.leases").write_text(f"0 {his} 10.99.1.81 * *\n")
        await serve(80, 81, trusted=False)
        assert gets(81)  # he was first, and no other tenant takes it away
        await serve(80, 81, trusted=True)
        async with asyncio.timeout(30):
            while driver.leases("br0"):
                await asyncio.sleep(0.01)
        assert not gets(81)


async def test_who_comes_with_a_neighbours_address_waits_until_the_lease_has_ended(driver, process):
    """A tenant set it on another member and moved back: DHCP refused the neighbour's renewal, and gave it to him."""
    his, others = "10:66:6a:00:00:99", "10:66:6a:00:00:06"
    static = StaticAddresses((StaticAddress("10.99.1.80", his, trusted=False),), frozenset({his}))
    arrived = replace(spec(hosts={"p_his.eth0": f"{his},10.99.1.80,his"}), static=static)

    def gets(who: str) -> bool:
        done = lease_of(who, "-r", "10.99.1.80")
        assert done.returncode == 0
        return "lease of 10.99.1.80 obtained" in done.stdout + done.stderr

    with station("br0", others) as neighbour:
        assert await driver.serve(process, spec())
        assert gets(neighbour)
        async with asyncio.timeout(30):
            while not driver.leases("br0"):
                await asyncio.sleep(0.01)
        assert await driver.serve(process, arrived)
        assert gets(neighbour)
        assert driver.is_contested(arrived)
    await process.stop()
    (driver.directory_of("br0") / "dnsmasq.leases").write_text("")
    assert await driver.serve(process, arrived)
    with station("br0", his) as stranger:
        assert gets(stranger)


async def test_nobody_has_an_address_that_dhcp_gave_to_another(driver, process):
    """Root of a tenant's instance had what was sent to its neighbours on a shared bridge."""
    assert await driver.serve(process, spec(hosts=HOSTS))
    one, other = "fd42:99::1266:6aff:fe00:5", "fd42:99::1266:6aff:fe00:99"
    with station("br0") as first, station("br0", "10:66:6a:00:00:99") as stranger:
        done = lease_of(first)
        assert "lease of 10.99.1.77 obtained" in done.stdout + done.stderr
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "hwaddr": "10:66:6a:00:00:99"}
        await nft.load(nic_rules({**nic, "parent": "br0", "shared": "10.99.1.1,fd42:99::1"}))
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
        await nft.load(nic_rules({**nic, "parent": "br0", "shared": "10.99.1.1,fd42:99::1"}))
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
    monkeypatch.setattr(tracking, "connections_share", lambda: 256)
    await driver.ensure(spec())

    async def tracked(name: str, last: int, project: str, first_port: int, count: int) -> int:
        nic = {"host_name": f"v{name}", "nictype": "bridged", "shared": "10.99.1.1", "project": project}
        hwaddr = "10:66:6a:00:00:05" if name == one else "10:66:6a:00:00:99"
        await nft.load(nic_rules({**nic, "parent": "br0", "hwaddr": hwaddr}))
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


#: Sends an answer of DHCP from another port than a server's, the same as a later fragment, and then something harmless.
ANSWERS = """import socket, struct
wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
for number, (offset, port) in enumerate([(0, 68), (1, 68), (0, 9)], 1):
    head = struct.pack(">BBHHHBBH4s4s", 0x45, 0, 32, number, offset, 64, 17, 0, bytes([10, 99, 1, 99]), b"\\xff" * 4)
    head = head[:10] + struct.pack(">H", 0xFFFF - sum(struct.unpack(">10H", head)) % 0xFFFF) + head[12:]
    wire.sendto(head + struct.pack(">4H4B", 1067, port, 12, 0, 2, 1, 6, 0), ("eth0", 0x800, 0, 0, b"\\xff" * 6))
"""


async def test_no_answer_of_dhcp_leaves_a_tenants_nic(driver):
    """From port 1067 he was the router and the name server of his neighbours."""
    await driver.ensure(spec())
    with station("br0", "10:66:6a:00:00:99") as stranger, socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as heard:
        heard.bind(("br0", 0x800))
        heard.settimeout(30)
        await nft.load(nic_rules({"host_name": f"v{stranger}", "nictype": "bridged", "shared": "10.99.1.1"}))
        assert inside(stranger, sys.executable, "-c", ANSWERS).returncode == 0
        first = next(one for one in iter(lambda: heard.recv(2000), b"") if one[12:16] == bytes([10, 99, 1, 99]))
        assert first[5] == 3


async def test_a_tenant_does_not_have_the_addresses_that_the_bridge_got_after_his_start(driver):
    """His nic's rules knew only those of before, for as long as he liked."""
    await driver.ensure(spec())
    own, other = "fd42:99::1266:6aff:fe00:99", "fd42:99::1266:6aff:fe00:5"
    with station("br0", "10:66:6a:00:00:99") as stranger, socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as heard:
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "hwaddr": "10:66:6a:00:00:99", "project": "p"}
        await nft.load(nic_rules({**nic, "shared": "10.98.0.1"}))
        heard.bind(("br0", 0x86DD))
        heard.settimeout(30)
        claimed = ("fd42:99::1", other, own)
        for last, address in enumerate(claimed, 1):  # who asks for a neighbour says who he is himself
            ip("-n", stranger, "addr", "replace", f"{address}/64", "dev", "eth0", "nodad")
            asks = f"import socket; socket.socket(socket.AF_INET6, socket.SOCK_DGRAM).sendto(b'', ('fd42:99::f:{last}', 9))"
            assert inside(stranger, sys.executable, "-c", asks).returncode == 0
            ip("-n", stranger, "addr", "del", f"{address}/64", "dev", "eth0")
        asked = (one for one in iter(lambda: heard.recv(2000), b"") if one[40] == 135 and one[61] == 15)
        assert socket.inet_ntop(socket.AF_INET6, next(asked)[8:24]) == own


async def test_a_tenant_on_another_bridge_is_told_no_names(driver):
    """The host has the addresses of all its bridges, and he asked each for the names of its instances."""
    await driver.ensure(spec())
    ip("link", "add", "other", "type", "bridge")
    ip("addr", "add", "10.98.0.1/24", "dev", "other")
    ip("link", "set", "other", "up")
    with station("other") as stranger, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("", 53))
        server.settimeout(30)
        nic = {"host_name": f"v{stranger}", "nictype": "bridged", "shared": "10.98.0.1", "project": "p"}
        await nft.load(nic_rules(nic))
        ip("-n", stranger, "addr", "add", "10.98.0.5/24", "dev", "eth0")
        ip("-n", stranger, "route", "add", "default", "via", "10.98.0.1")
        for address in ("10.99.1.1", "10.98.0.1"):
            asks = f"import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'{address}', ('{address}', 53))"
            assert inside(stranger, sys.executable, "-c", asks).returncode == 0
        assert server.recv(20) == b"10.98.0.1"


async def test_a_tenant_sends_nothing_in_the_name_of_another_network(driver):
    """What he sent there next was an answer, to the lists of that network."""
    await driver.ensure(spec())
    with station("br0") as stranger, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("", 9))
        server.settimeout(30)
        Path("/proc/sys/net/ipv4/conf/br0/rp_filter").write_text("0")
        await nft.load(nic_rules({"host_name": f"v{stranger}", "shared": "10.99.1.1", "project": "p"}))
        for address in ("10.99.1.5/24", "10.98.0.5/32"):
            ip("-n", stranger, "addr", "replace", address, "dev", "eth0")
        ip("-n", stranger, "neigh", "replace", "10.99.1.1", "lladdr", link("br0")["address"], "dev", "eth0")
        for source in ("10.98.0.5", "10.99.1.5"):
            sends = (
                f"import socket; s = socket.socket(type=2); s.bind(('{source}', 0)); s.sendto(b'', ('10.99.1.1', 9))"
            )
            assert inside(stranger, sys.executable, "-c", sends).returncode == 0
        assert server.recvfrom(1)[1][0] == "10.99.1.5"


@pytest.mark.parametrize("known", ["owners", "stations", "reserved"])
async def test_a_tenant_sends_nothing_in_a_neighbours_name(driver, process, known):
    """No answer came to him, but what trusts an address took his datagrams."""
    his, others = "10:66:6a:00:00:99", "0x10666a000005"
    assert await driver.serve(process, spec())
    table = nft.table_name(driver.digest, "br0")
    with station("br0", his) as stranger, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("", 9))
        server.settimeout(30)
        nic = {"host_name": f"v{stranger}", "hwaddr": his, "parent": "br0", "shared": "10.99.1.1", "project": "p"}
        await nft.load(nic_rules(nic))
        where = table if known == "owners" else nft.stations_table(table)
        both = f"0x0a630105 : {others}, 0x0a630106 : 0x{his.replace(':', '')}"
        await nft.load(f"add element bridge {where} {known} {{ {both} }}")
        ip("-n", stranger, "neigh", "replace", "10.99.1.1", "lladdr", link("br0")["address"], "dev", "eth0")
        for source in ("10.99.1.5", "10.99.1.6", "10.99.1.7"):  # a neighbour's, his own, nobody's
            ip("-n", stranger, "addr", "replace", f"{source}/24", "dev", "eth0")
            sends = (
                f"import socket; s = socket.socket(type=2); s.bind(('{source}', 0)); s.sendto(b'', ('10.99.1.1', 9))"
            )
            assert inside(stranger, sys.executable, "-c", sends).returncode == 0
        assert [server.recvfrom(1)[1][0] for _ in range(2)] == ["10.99.1.6", "10.99.1.7"]


#: Prints how many of so many connections to the bridge's DNS it has at once, each from another address; then how many one after the other.
ASKING = """import socket
def connects(last):
    wire = socket.socket()
    wire.bind((f"10.99.1.{last}", 0))
    wire.settimeout(0.2)
    return [wire] if wire.connect_ex(("10.99.1.1", 53)) == 0 else []
def ended(wire):
    wire.settimeout(30)
    wire.shutdown(socket.SHUT_WR)
    return wire.recv(1) == b""
held = [wire for last in range(10, 18) for wire in connects(last)]
print(sum(map(ended, held)), sum(ended(wire) for last in range(10, 18) for wire in connects(last)))
"""


async def test_a_project_has_only_some_of_the_connections_that_dns_serves(driver, process):
    """With twenty that said nothing it answered no neighbour by TCP."""
    assert await driver.serve(process, spec())
    with station("br0") as stranger:
        await nft.load(nic_rules({"host_name": f"v{stranger}", "shared": "10.99.1.1", "project": "p"}))
        for last in range(10, 18):
            ip("-n", stranger, "addr", "replace", f"10.99.1.{last}/24", "dev", "eth0")
        done = inside(stranger, sys.executable, "-c", ASKING)
        assert done.stdout.split() == [str(tracking.DNS_CONNECTIONS), "8"], done.stderr


#: Prints how many of eight connections it gets when it follows each with segments that TCP ignores, for their signature (RFC 2385).
FEIGNING = """import socket, struct, sys
REPAIR, REPAIR_QUEUE, QUEUE_SEQ = 19, 20, 21
def number(wire, queue):
    wire.setsockopt(6, REPAIR_QUEUE, queue)
    return wire.getsockopt(6, QUEUE_SEQ)
def connects(wire):
    wire.settimeout(0.2)
    if wire.connect_ex(("10.99.1.1", 53)):
        return False
    wire.setsockopt(6, REPAIR, 1)
    for flags in map(int, sys.argv[1:]):
        head = struct.pack(">HHiiBBH", wire.getsockname()[1], 53, number(wire, 2), number(wire, 1), 0xA0, flags, 500)
        rest = bytes([0, 0, 1, 1, 19, 18]) + bytes(16)
        total = -sum(struct.unpack(">25H", bytes([10, 99, 1, 10, 10, 99, 1, 1, 0, 6, 0, 40]) + head + rest)) % 0xFFFF
        socket.socket(type=3, proto=6).sendto(head + total.to_bytes(2) + rest, ("10.99.1.1", 0))
    return True
print(sum(map(connects, [socket.socket() for _ in range(8)])))
"""
REFUSED = "import socket; socket.setdefaulttimeout(5); print({socket.socket().connect_ex(('10.99.1.1', 53)) for _ in range(8)})"


@pytest.mark.parametrize("flags", [["4"], ["17", "17", "16"]], ids=["RST", "FIN FIN ACK"])
async def test_only_the_servers_end_gives_a_connection_to_dns_back(driver, process, flags):
    await driver.ensure(spec())
    with station("br0") as stranger:
        await nft.load(nic_rules({"host_name": f"v{stranger}", "shared": "10.99.1.1", "project": "p"}))
        ip("-n", stranger, "addr", "replace", "10.99.1.10/24", "dev", "eth0")
        assert inside(stranger, sys.executable, "-c", REFUSED).stdout == f"{{{errno.ECONNREFUSED}}}\n"
        assert await driver.serve(process, spec())
        done = inside(stranger, sys.executable, "-c", FEIGNING, *flags)
        assert done.stdout.split() == [str(tracking.DNS_CONNECTIONS)], done.stderr


async def test_a_tenant_does_not_tell_the_host_its_mtu_towards_others(driver):
    def with_checksum(data: bytes, at: int) -> bytes:
        total = -sum(struct.unpack(f">{len(data) // 2}H", data)) % 0xFFFF
        return data[:at] + struct.pack(">H", total) + data[at + 2 :]

    ends = socket.inet_aton("10.99.1.1") + socket.inet_aton("10.99.1.9")
    never_sent = with_checksum(struct.pack(">BxH4xBB2x", 0x45, 28, 64, 1) + ends, 10) + bytes(8)
    too_big = with_checksum(struct.pack(">BB4xH", 3, 4, 600) + never_sent, 2)
    sends = f"import socket; socket.socket(type=3, proto=1).sendto({too_big!r}, ('10.99.1.1', 0))"
    await driver.ensure(spec())
    with station("br0") as stranger:
        ip("-n", stranger, "addr", "replace", "10.99.1.5/24", "dev", "eth0")
        ip("-n", stranger, "neigh", "replace", "10.99.1.1", "lladdr", link("br0")["address"], "dev", "eth0")
        for keys, believed in (({"shared": "10.99.1.1", "project": "p"}, False), ({}, True)):
            await nft.load(nic_rules({"host_name": f"v{stranger}", **keys}))
            assert inside(stranger, sys.executable, "-c", sends).returncode == 0
            assert ("mtu 600" in ip("route", "get", "10.99.1.9")) is believed
