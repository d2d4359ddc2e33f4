"""What the rules of a nic can't read doesn't pass them."""

from __future__ import annotations

import contextlib
import socket
import struct

import pytest
from netns_kit import ip, namespace, needs_network

from incus_actors.drivers.commands import run
from incus_actors.drivers.lxc.nics import load_filters
from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.dnsmasq import Lease, read_leases, reservations
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.networks.nic_tables import nic_rules

pytestmark = [pytest.mark.real, needs_network]

OWN, GATEWAY = (socket.inet_pton(socket.AF_INET6, f"fe80::1266:6aff:fe00:{last}") for last in (1, 2))
ADVERT, ECHO = bytes([136, 0, 0, 0, 32, 0, 0, 0]), bytes([128, *bytes(7)])


def six(kind: int, body: bytes, source: bytes = OWN) -> bytes:
    return struct.pack(">HIHBB", 0x86DD, 6 << 28, len(body), kind, 255) + source + GATEWAY + body


def fragment(kind: int, body: bytes, offset: int = 0) -> bytes:
    return six(44, struct.pack(">BxHI", kind, offset or 1, 7) + body)


def four(first: int, length: int) -> bytes:
    return struct.pack(">HBxH4xBB2x8xHHH2x", 0x800, first, length, 64, 17, 9, 9, 8)


FRAMES = {
    "advert": (six(58, ADVERT + OWN), True),
    "first of a ping": (fragment(58, ECHO), True),
    "rest of a ping": (fragment(58, ECHO, 8), True),
    "datagram": (four(0x45, 28), True),
    "as the gateway": (six(58, ECHO, GATEWAY), False),
    "for the gateway": (six(58, ADVERT + GATEWAY), False),
    "target comes later": (fragment(58, ADVERT), False),
    "type comes later": (fragment(60, bytes([58, 0, 1, 4, 0, 0, 0, 0])) + ECHO, False),
    "version": (four(0x55, 28), False),
    "length": (four(0x45, 999), False),
    "tagged": (b"\x81\0\0\0" + four(0x45, 28), False),
}


@pytest.mark.parametrize("keys", [{"shared": "none"}, {"security.ipv6_filtering": "true", "ipv6.address": "fd42::5"}])
async def test_frames_that_hide_what_they_say(keys):
    """Cut after eight bytes, a neighbour advertisement made him his neighbour's gateway."""
    with namespace(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as wire:
        ip("link", "add", "br0", "up", "type", "bridge")
        ip("link", "add", "port", "up", "master", "br0", "type", "veth", "peer", "name", "eth0")
        ip("link", "set", "eth0", "up")
        await nft.load(nic_rules({"host_name": "port", "hwaddr": "10:66:6a:00:00:01", **keys}))
        head = "type filter hook prerouting priority -250; ether saddr 10:66:6a:00:00:01 add @passed { ether daddr }"
        await nft.load(
            f"table bridge t {{\nset passed {{ type ether_addr; flags dynamic; }}\nchain c {{ {head}; }}\n}}"
        )
        wire.bind(("eth0", 0))
        for number, (frame, _) in enumerate(FRAMES.values()):
            wire.send(bytes([2, 0, 0, 0, 0, number]) + bytes.fromhex("10666a000001") + frame)
        passed = await run("nft", "list", "set", "bridge", "t", "passed")
    found = {name: f"02:00:00:00:00:{number:02x}" in passed for number, name in enumerate(FRAMES)}
    assert found == {name: passes for name, (_, passes) in FRAMES.items()}


@contextlib.contextmanager
def bridge_with(*ends: str):
    """Give a raw socket at each of these interfaces, whose other ends are on a bridge."""
    with namespace(), contextlib.ExitStack() as stack:
        ip("link", "add", "br0", "up", "type", "bridge")
        wires = []
        for end in ends:
            ip("link", "add", f"{end}-port", "up", "master", "br0", "type", "veth", "peer", "name", end)
            ip("link", "set", end, "up")
            wires.append(stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW)))
            wires[-1].settimeout(5)
        yield wires


TENANT = {"host_name": "his-port", "parent": "br0", "hwaddr": "10:66:6a:00:00:01", "shared": "10.0.0.1"}
HIS, OTHERS = bytes.fromhex("10666a000001"), bytes.fromhex("10666a000002")


async def test_no_request_of_dhcp_hides_another_one_or_names_the_answer():
    """The second of two gave a neighbour's lease back; the bridge believed an address that dnsmasq had only repeated."""
    with bridge_with("his", "other") as (his, other):
        await nft.load(nic_rules(TENANT))
        his.bind(("his", 0))
        other.bind(("other", 0x800))
        for size, given in ((2 * 236, "0.0.0.0"), (300, "10.0.0.5"), (400, "0.0.0.0")):
            request = (b"\1\1\6" + bytes(13) + socket.inet_aton(given) + bytes(8) + HIS).ljust(size, b"\0")
            his.send(datagram(67, request))
        assert len(other.recv(2000)) == 14 + 28 + 400


def datagram(port: int, body: bytes) -> bytes:
    head = struct.pack(">BxH4xBB", 0x45, 28 + len(body), 64, 17)
    checksum = -sum(struct.unpack(">5H", head)) % 0xFFFF
    packet = head + struct.pack(">H4xIHHH2x", checksum, 0xFFFFFFFF, 1067, port, 8 + len(body)) + body
    return b"\xff" * 6 + HIS + b"\x08\0" + packet


async def test_rules_see_a_packet_as_it_will_be_on_the_wire():
    """He had the host write a checksum over the port, and cut one packet into several, after all rules."""

    def offloaded(frame: bytes, checksum_at: int = 6, cut: int = 0) -> bytes:
        return struct.pack("<BBHHHH", 1, 5 * bool(cut), 0, cut, 34, checksum_at) + frame  # struct virtio_net_hdr

    def becomes(port: int) -> bytes:
        balance = -(1067 + 9 + 10 + port) % 0xFFFF
        return offloaded(datagram(9, struct.pack(">H", balance)), checksum_at=2)

    def request(station: bytes, size: int) -> bytes:
        return (b"\1\1\6" + bytes(25) + station).ljust(size, b"\0")

    with bridge_with("his", "other") as (his, other):
        helper = NetworkHelper()
        try:
            await load_filters(helper, {**TENANT, "ifb": "his-ifb"})
        finally:
            await helper.close()
        his.setsockopt(263, 15, 1)  # PACKET_VNET_HDR
        his.bind(("his", 0))
        other.bind(("other", 0x800))
        his.send(becomes(68))
        his.send(becomes(70))
        assert other.recv(2000)[36:38] == struct.pack(">H", 70)
        his.send(offloaded(datagram(67, request(HIS, 300) + request(OTHERS, 300)), cut=300))
        his.send(offloaded(datagram(67, request(HIS, 548))))  # as a boot ROM asks
        assert [other.recv(2000)[42:] for _ in range(2)] == [request(HIS, 300), request(HIS, 548)]


async def test_arp_is_corrected_by_what_its_own_bridge_knows_alone():
    """He read in his own frames who has which address on networks that are closed to him."""

    def claim(station: bytes, address: str) -> bytes:
        said = station + socket.inet_aton(address) + bytes(10)
        return b"\xff" * 6 + station + b"\x08\x06\0\1\x08\0\6\4\0\1" + said

    with bridge_with("his", "other") as (his, other):
        for network, third in (("br0", 0), ("br1", 1)):
            config, leases = {"ipv4.address": f"10.0.{third}.1/24"}, [(f"10.0.{third}.5", OTHERS.hex(":"))]
            await nft.load(nft.owners(network, network, config, leases) + nft.stations(network, network, config))
        await nft.load(nic_rules(TENANT))
        his.bind(("his", 0))
        other.bind(("other", 0x806))
        for address in ("10.0.0.6", "10.0.1.6"):
            other.send(claim(OTHERS, address))
        for address, station in (("10.0.0.5", OTHERS), ("10.0.0.6", OTHERS), ("10.0.1.5", HIS), ("10.0.1.6", HIS)):
            his.send(claim(HIS, address))
            assert other.recv(99)[22:32] == station + socket.inet_aton(address)


def test_a_lease_of_another_kind_of_hardware_has_no_mac_address(tmp_path):
    (tmp_path / "dnsmasq.leases").write_text("0 06-10:66:6a:00:00:01 10.0.0.5 * *\n")
    assert [lease.hwaddr for lease in read_leases(tmp_path)] == [""]


def test_an_address_that_two_claim_is_reserved_for_neither():
    hosts = ["a,10.0.0.5,c1", "b,10.0.0.6", "c,10.0.0.6", "d,10.0.0.7", "e,[fd42::5],c5", "f,c6", "g"]
    leases = [Lease("10.0.0.5", "a", "", ""), Lease("10.0.0.7", "g", "", ""), Lease("10.0.0.8", "f", "", "")]
    assert reservations(hosts, leases) == {"10.0.0.5": "a"}
