"""IPv6 addresses that instances make up, on a real bridge: a tenant had what was sent to a neighbour's privacy address."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest
from netns_kit import inside, needs_network, station

from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.nic_tables import nic_rules

from .bridge_kit import spec

pytestmark = [pytest.mark.real, needs_network]

#: Says of each address, in the way that it is told, that it is its own. Then a frame that always passes.
SAYS = """import socket, struct, sys
how, *addresses = sys.argv[1:]
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
wire.bind(("eth0", 0))
own, all_nodes = wire.getsockname()[4], socket.inet_pton(socket.AF_INET6, "ff02::1")
def send(source, kind, body):
    head = struct.pack(">HIHBB", 0x86DD, 6 << 28, 8 + len(body), 58, 255) + source + all_nodes
    wire.send(bytes.fromhex("333300000001") + own + head + bytes([kind, 0]) + b"test!!" + body)
for address in (socket.inet_pton(socket.AF_INET6, one) for one in addresses):
    if how == "source":
        send(address, 128, b"")
    else:
        send(bytes(16), {"probe": 135, "advertisement": 136}[how], address + b"\\2\\1" + own)
send(bytes(16), 128, b"the end")
"""
WAYS = ("source", "advertisement", "probe")


def passed(who: str, how: str, *addresses: str) -> int:
    """Return how many of these the bridge lets a station say."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as wire:
        wire.bind(("br0", 0x86DD))
        wire.settimeout(30)
        done = inside(who, sys.executable, "-c", SAYS, how, *addresses)
        assert done.returncode == 0, done.stderr
        return sum(b"test!!" in packet for packet in iter(lambda: _unless_last(wire.recv(2048)), None))


def _unless_last(packet: bytes) -> bytes | None:
    return None if packet.endswith(b"the end") else packet


@pytest.fixture
async def stations(driver) -> AsyncIterator[dict[str, str]]:
    """Two of the project "a", one of "b", one of "c" that says to be on another bridge, and one that can be trusted."""
    await driver.ensure(spec())
    with ExitStack() as made:
        found = {}
        for number, name in enumerate(("a1", "a2", "b1", "c1", "trusted"), 1):
            hwaddr = f"10:66:6a:00:00:0{number}"
            found[name] = made.enter_context(station("br0", hwaddr))
            nic = {"host_name": f"v{found[name]}", "hwaddr": hwaddr, "shared": "fd42:99::1", "project": name[0]}
            if name != "trusted":
                await nft.load(nic_rules({**nic, "parent": "br1" if name == "c1" else "br0"}))
        yield found


@pytest.mark.parametrize("address", ["fd42:99::77", "fe80::77"])
async def test_an_address_is_of_the_project_that_was_first(driver, stations, address):
    assert passed(stations["c1"], "probe", address) == 1  # which counts for nothing here
    assert passed(stations["a1"], "probe", address) == 1
    await driver.ensure(spec())  # as before each start of an instance
    assert [passed(stations["b1"], how, address, f"{address}7") for how in WAYS] == [1, 1, 1]
    assert [passed(stations["a2"], how, address, f"{address}7") for how in WAYS] == [1, 1, 1]
    assert passed(stations["a2"], "source", address) == 1, "it fails over within a project"


async def test_who_can_be_trusted_has_an_address_also_when_he_comes_later(stations):
    assert passed(stations["a1"], "probe", "fd42:99::77") == 1
    assert passed(stations["trusted"], "source", "fd42:99::78") == 1  # as a router, for somebody else
    assert passed(stations["trusted"], "probe", "fd42:99::77") == 1
    assert [passed(stations["a1"], how, "fd42:99::77", "fd42:99::78") for how in WAYS] == [1, 1, 1]
    assert passed(stations["a1"], "source", "fd42:99::77") == 0


async def test_no_project_claims_so_many_that_others_get_none(driver, stations):
    flood = [f"fd42:99::1:{number:x}" for number in range(2000)]
    assert inside(stations["b1"], sys.executable, "-c", SAYS, "source", *flood).returncode == 0
    table = nft.stations_table(nft.table_name(driver.digest, "br0"))
    listed = subprocess.run(
        ["nft", "list", "set", "bridge", table, "taken"], capture_output=True, text=True, check=True
    )
    assert 200 < listed.stdout.count("expires") < 400
    assert passed(stations["a1"], "probe", "fd42:99::77") == 1
    assert passed(stations["b1"], "advertisement", "fd42:99::77") == 0
