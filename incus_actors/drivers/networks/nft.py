"""Firewall and address translation of a network: one nftables table of its own, replaced in one transaction.

Owns the tables whose names begin with PREFIX and our digest; called by drivers/networks/bridge.py and drivers/lxc/nics.py. Must
never touch another table.
"""

from __future__ import annotations

import asyncio
import errno
import re
import socket
import tempfile
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from incus_actors import lazy
from incus_actors.domain.networks.acls import Acl
from incus_actors.domain.networks.forwards import Lead
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import CommandError, run
from incus_actors.drivers.networks.netlink import attributes_of, messages_of
from incus_actors.model.config_values import is_true
from incus_actors.model.network_values import Address, Network, address_of, parse_address, subnet_of
from incus_actors.tasks import among

with lazy.imports():
    from incus_actors.drivers.networks.acls import filter_rules

PREFIX: Final = "incus_actors"
#: The marks of frames from nics of tenants on a bridge that others share, while their addresses are looked at: this first byte, and three for the bridge. Not every kernel tells
#: rules on which one a frame has come.
_STRANGER: Final = 0x69 << 24
_OF_STRANGER: Final = f"meta mark & 0xff000000 == {hex(_STRANGER)}"
#: The marks of their packets after that, until they are counted: this first byte, 18 bits for the project, 6 for one of its lists.
TENANT: Final = 0x6A << 24
OF_TENANT: Final = f"meta mark & 0xff000000 == {hex(TENANT)}"
OF_NO_TENANT: Final = f"{_OF_STRANGER} {OF_TENANT}".replace("==", "!=")

#: Where a neighbour advertisement says whose address it is about, whatever headers are before it.
NA_TARGET: Final = "@th,64,128"

_LEASE: Final = "{ @th,192,32 : @th,288,48 }"  #: in an answer of DHCP: the address, and for whom it is

_NETLINK_NETFILTER, _GROUP_NFTABLES = 12, 1 << 6
_NEW_TABLE, _DELETE_TABLE, _NEW_GENERATION = 0xA00, 0xA02, 0xA0F
_TABLE_NAME: Final = 1  #: NFTA_TABLE_NAME
_removing: Final = Counter[str]()  #: tables that we are removing ourselves

_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}

_ICMP4: Final = "icmp type { destination-unreachable, time-exceeded, parameter-problem }"
_ICMP6_ERRORS: Final = "destination-unreachable, packet-too-big, time-exceeded, parameter-problem"
_ICMP6_IN: Final = f"icmpv6 type {{ {_ICMP6_ERRORS}, nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert, mld2-listener-report }}"
_ICMP6_OUT: Final = f"icmpv6 type {{ {_ICMP6_ERRORS}, echo-request, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert, mld2-listener-report }}"


def table_name(digest: str, network: str) -> str:
    """Return the name of a network's table."""
    return f"{PREFIX}_{digest}_{network}"


def ruleset(
    table: str, network: str, config: Mapping[str, str], leads: Iterable[Lead] = (), acls: Sequence[Acl] = ()
) -> str:
    """Return what `nft -f` makes one bridge's table of, whatever was there before."""
    lines = [f"table inet {table} {{}}", f"delete table inet {table}", f"table inet {table} {{"]
    found = {version: subnet_of(config.get(f"ipv{version}.address")) for version in (4, 6)}
    translated = _translation(network, found, config)
    if translated:
        lines += chain("translate", "nat", "postrouting", 100, translated)
    guarded = [
        version
        for version, subnet in found.items()
        if subnet is not None and is_true(config.get(f"ipv{version}.firewall") or "true")
    ]
    if acls:
        lines += _filtered(network, config, acls)
    if guarded:
        lines += chain("forwarded", "filter", "forward", 0, _forwarded(network, config, guarded))
        lines += chain("incoming", "filter", "input", 0, _services(network, guarded, "i", "dport", _ICMP6_IN))
        lines += chain("outgoing", "filter", "output", 0, _services(network, guarded, "o", "sport", _ICMP6_OUT))
    lines += forwarding(leads)
    lines.append("}")
    return "\n".join(lines) + "\n"


def not_from(address: Address) -> list[str]:
    """Return the rules by which nobody says to have an address."""
    if address.version == 4:
        return [f"ether type arp arp saddr ip {address} drop", f"ether type ip ip saddr {address} drop"]
    return [
        f"icmpv6 type nd-neighbor-advert {NA_TARGET} == {hex(int(address))} drop",
        f"ether type ip6 ip6 saddr {address} drop",
    ]


def _its_own(config: Mapping[str, str]) -> list[str]:
    """Return the chain by which no tenant has the addresses that a bridge has now: his nic's rules know those that it had when he started."""
    marks = (_OF_STRANGER, OF_TENANT)
    rules = [f"{mark} {rule}" for one in own_addresses(config) for rule in not_from(one) for mark in marks]
    return chain("own", "filter", "prerouting", -298, rules)


def own_addresses(config: Mapping[str, str]) -> list[Address]:
    """Return the addresses that a bridge has itself."""
    return list(filter(None, (address_of(config.get(f"ipv{version}.address")) for version in (4, 6))))


def stranger_on(network: str) -> str:
    """Return the mark of what a tenant says on a bridge."""
    return hex(_STRANGER | zlib.crc32(network.encode()) & 0xFFFFFF)


def _corrected(network: str, *maps: str) -> list[str]:
    """Return the rules that give a stranger's frame the MAC address of whoever has its IPv4 address; each map counts only if those before it
    know that. Only by what his own bridge knows: he can read what his frame has become."""
    fields = {"arp": "@nh,64,48 set @nh,112,32", "ip": "@ll,48,48 set @nh,96,32"}
    return [
        " ".join([f"meta mark {stranger_on(network)} ether type {kind}", *(f"{field} map @{known}" for known in maps)])
        for kind, field in fields.items()
    ]


def _heard(config: Mapping[str, str], known: str) -> str:
    """Return the rule by which a map learns what those say of themselves in ARP who can be trusted."""
    subnet, said = subnet_of(config.get("ipv4.address")), "{ @nh,112,32 : @nh,64,48 }"
    here = "@nh,112,32 != 0" if subnet is None else f"arp saddr ip {subnet}"  # it hears all bridges
    return f"ether type arp {_OF_STRANGER.replace('==', '!=')} {here} delete @{known} {said} add @{known} {said}"


def _given(server: Address) -> str:
    """Return what matches a DHCPACK with an address."""
    return f"ip saddr {server} udp sport 67 udp dport 68 @th,1984,24 0x350105 @th,192,32 != 0"


def _elements(addresses: Iterable[tuple[str, str]]) -> str:
    return ", ".join(f"{hex(int(parse_address(one)))} : 0x{station.replace(':', '')}" for one, station in addresses)


def owners(table: str, network: str, config: Mapping[str, str], leases: Iterable[tuple[str, str]]) -> str:
    """Return what makes the table by which a bridge knows whose MAC address has an IPv4 address from DHCP. Who can't be trusted
    (`stranger_on`) says that, whatever it says.

    It learns from the answers of dnsmasq as they leave: no time is lost, and it needs no daemon. `leases`: what was given out before.
    It doesn't hear when an address is given back, and a tenant can have had all of them: so what is said later by who can be trusted counts more.
    """
    lines = [f"table bridge {table} {{}}", f"delete table bridge {table}"]
    lines += [f"table bridge {table} {{", *_its_own(config), "}"]
    address = address_of(config.get("ipv4.address"))
    if address is None:
        return "\n".join(lines) + "\n"
    expiry = config.get("ipv4.dhcp.expiry") or "1h"
    number, unit = (expiry[:-1], expiry[-1]) if expiry[-1].isalpha() else (expiry, "s")
    known = _elements(leases)
    lines += [
        f"table bridge {table} {{",
        " map owners {",
        "  typeof @nh,112,32 : @nh,64,48",
        "  size 65535",
        "  flags dynamic,timeout",
        *([] if expiry == "infinite" else [f"  timeout {int(number) * _SECONDS[unit]}s"]),
        *([f"  elements = {{ {known} }}"] if known else []),
        " }",
        *chain("learn", "filter", "output", 0, [f"{_given(address)} delete @owners {_LEASE} add @owners {_LEASE}"]),
        *chain("told", "filter", "prerouting", -290, [_heard(config, "owners"), *_corrected(network, "owners")]),
        "}",
    ]
    return "\n".join(lines) + "\n"


def stations_table(table: str) -> str:
    """Return the name of the table that `stations` fills. No network can be called so."""
    return f"{table}/stations"


def stations(table: str, network: str, config: Mapping[str, str]) -> str:
    """Return what makes the table by which a bridge knows who has an IPv4 address by himself: whoever can be trusted has last said so. Who can't
    (`stranger_on`) says that, too. What it knows stays when it is made again."""
    name, told = stations_table(table), _corrected(network, "stations")
    server = address_of(config.get("ipv4.address"))
    given = [] if server is None else [f"{_given(server)} delete @stations {_LEASE}"]
    # A tenant can write down a neighbour's address for an instance that never starts: then what that one has said counts
    reserved = _corrected(network, "reserved", "stations")
    lines = [
        f"table bridge {name} {{",
        " map stations {",
        "  typeof @nh,112,32 : @nh,64,48",
        "  size 65535",
        "  flags dynamic,timeout",
        "  timeout 1h",
        " }",
        " map reserved { typeof @nh,112,32 : @nh,64,48; }",
        "}",
        f"flush table bridge {name}",
        f"table bridge {name} {{",
        # What DHCP has given out since (`owners`, at -290) counts more, but for addresses that it gives to one nic alone
        *chain("heard", "filter", "prerouting", -295, [_heard(config, "stations"), *told]),
        *chain("given", "filter", "output", 0, given),
        *chain("static", "filter", "prerouting", -285, reserved),
        "}",
    ]
    return "\n".join(lines) + "\n"


def reserve(table: str, addresses: Mapping[str, str]) -> str:
    """Return what tells the table of `stations` which IPv4 addresses are nics' own (`ipv4.address`), and their MAC addresses."""
    known = f"bridge {stations_table(table)} reserved"
    return f"flush map {known}\n" + (f"add element {known} {{ {_elements(addresses.items())} }}\n" if addresses else "")


async def station_of(table: str, address: str) -> str:
    """Return the MAC address that `stations` knows for an IPv4 address, "" if none. Raises DriverError."""
    try:
        found = await run(
            "nft", "get", "element", "bridge", stations_table(table), "stations", f"{{ {int(parse_address(address))} }}"
        )
    except CommandError as error:
        if "No such file" in error.stderr:
            return ""
        raise
    match = re.search(r": 0x([0-9a-f]{1,12}) }", found)
    return "" if match is None else int(match[1], 16).to_bytes(6, "big").hex(":")


def forwarding(leads: Iterable[Lead]) -> list[str]:
    """Return the lines of the chains that lead from outer addresses to inner ones, also for the machine itself and for who is there."""
    lead, back = [], []
    for outer, ports, protocol, inner, port in leads:
        family = "ip6" if ":" in inner else "ip"
        target = f"[{inner}]" if family == "ip6" and port else inner
        matched = f" {protocol} dport {ports}" if protocol else ""
        lead.append(f"{family} daddr {outer}{matched} dnat {family} to {target}{port and f':{port}'}")
        matched = f" {protocol} dport {port or ports}" if protocol else ""
        back.append(f"{family} saddr {inner} {family} daddr {inner}{matched} masquerade")
    if not lead:
        return []
    return [
        *chain("arriving", "nat", "prerouting", -100, lead),
        *chain("own", "nat", "output", -100, lead),
        *chain("hairpin", "nat", "postrouting", 100, list(dict.fromkeys(back))),
    ]


def chain(name: str, kind: str, hook: str, priority: int, rules: list[str]) -> list[str]:
    """Return the lines of a chain with rules."""
    head = f"type {kind} hook {hook} priority {priority}; policy accept;"
    return [f" chain {name} {{", f"  {head}", *(f"  {rule}" for rule in rules), " }"]


def _filtered(network: str, config: Mapping[str, str], acls: Iterable[Acl]) -> list[str]:
    """Return the chains of access control lists: before them goes what every bridge needs."""
    incoming = _services(network, [4, 6], "i", "dport", _ICMP6_IN)
    outgoing = [rule for rule in _services(network, [4, 6], "o", "sport", _ICMP6_OUT) if " 53 " not in rule]
    leaving, coming = f'iifname "{network}" jump acl', f'oifname "{network}" jump acl'
    # The host takes what comes from a bridge at any of its addresses, and others listen on these ports at theirs
    own = [str(one) for one in own_addresses(config)]
    four = ", ".join([*(one for one in own if ":" not in one), "255.255.255.255"])
    six = ", ".join([*(one for one in own if ":" in one), "fe80::/10", "ff02::/16"])
    elsewhere = [
        f'iifname "{network}" {where} jump acl' for where in (f"ip daddr != {{ {four} }}", f"ip6 daddr != {{ {six} }}")
    ]
    return [
        " chain acl {",
        *(f"  {rule}" for rule in filter_rules(network, acls, config)),
        " }",
        *chain("acl_in", "filter", "input", 0, [*elsewhere, *incoming, leaving]),
        *chain("acl_out", "filter", "output", 0, [*outgoing, coming]),
        *chain("acl_forward", "filter", "forward", 0, [leaving, coming]),
    ]


def _translation(network: str, found: Mapping[int, Network | None], config: Mapping[str, str]) -> list[str]:
    rules = []
    for version, family in ((4, "ip"), (6, "ip6")):
        subnet = found[version]
        if subnet is None or not is_true(config.get(f"ipv{version}.nat")):
            continue
        source = config.get(f"ipv{version}.nat.address")
        action = f"snat {family} to {source}" if source else "masquerade"
        # With br_netfilter it sees what stays on the bridge, too: a broadcast would come from the bridge's own address
        rules.append(f'oifname != "{network}" {family} saddr {subnet} {family} daddr != {subnet} {action}')
    return rules


def _forwarded(network: str, config: Mapping[str, str], versions: list[int]) -> list[str]:
    rules = []
    for version in versions:
        family = "ipv4" if version == 4 else "ipv6"
        routed = is_true(config.get(f"ipv{version}.routing") or "true")
        verdict = "accept" if routed else "drop"
        rules += [f'meta nfproto {family} {way}ifname "{network}" {verdict}' for way in ("o", "i")]
    return rules


def _services(network: str, versions: list[int], way: str, port: str, icmp6: str) -> list[str]:
    device = f'{way}ifname "{network}"'
    rules = [f"{device} tcp {port} 53 accept", f"{device} udp {port} 53 accept"]
    if 4 in versions:
        rules += [f"{device} {_ICMP4} accept", f"{device} udp {port} 67 accept"]
    if 6 in versions:
        rules += [f"{device} {icmp6} accept", f"{device} udp {port} 547 accept"]
    return rules


async def apply(path: Path, text: str) -> None:
    """Write a ruleset to `path` (kept for who looks) and load it in one transaction. Raises DriverError."""
    path.write_text(text)
    await run("nft", "-f", str(path))


async def load(text: str) -> None:
    """Load a ruleset in one transaction. Raises DriverError."""
    with tempfile.NamedTemporaryFile("w", suffix=".nft") as file:
        file.write(text)
        file.flush()
        await run("nft", "-f", file.name)


async def remove(family: str, table: str) -> None:
    """Remove a table; nothing happens if there is none. Raises DriverError."""
    if f"{family} {table}" in await tables():
        with among(_removing, table):
            await run("nft", "delete", "table", family, table)


async def tables() -> frozenset[str]:
    """Return "family name" of all tables. Raises DriverError."""
    listed = await run("nft", "list", "tables")
    return frozenset(line.removeprefix("table ").strip() for line in listed.splitlines() if line.startswith("table "))


async def tables_of(digest: str) -> list[str]:
    """Return the names of the networks that have a table of ours; none without nftables."""
    prefix = f"inet {PREFIX}_{digest}_"
    try:
        ours = [name.removeprefix(prefix) for name in await tables() if name.startswith(prefix)]
        return sorted({name.partition("/")[0] for name in ours})
    except DriverError:
        return []


def watch(lost: Callable[[], None]) -> Callable[[], None]:
    """Call `lost` whenever somebody else may have removed a table of ours, as `nft flush ruleset` does; return how to end that. The kernel
    says it, so nothing is done meanwhile. Raises OSError."""
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _NETLINK_NETFILTER)
    loop = asyncio.get_running_loop()
    changes: dict[bytes, tuple[int, int]] = {}

    def hear() -> None:
        while True:
            try:
                if _is_loss(kernel.recv(1 << 16), changes):
                    lost()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                changes.clear()
                lost()  # more has happened than the socket holds

    def end() -> None:
        loop.remove_reader(kernel)
        kernel.close()

    try:
        kernel.bind((0, _GROUP_NFTABLES))
    except OSError:
        kernel.close()
        raise
    loop.add_reader(kernel, hear)
    return end


def _is_loss(messages: bytes, changes: dict[bytes, tuple[int, int]]) -> bool:
    """Return whether a transaction ends here that has left us without a table. `changes`: the first and the last that it has done to each."""
    found = False
    for kind, _, body in messages_of(messages):
        if kind in (_NEW_TABLE, _DELETE_TABLE):  # four bytes that begin with its family, then attributes
            name = attributes_of(body[4:])[_TABLE_NAME].rstrip(b"\0")
            if name.startswith(PREFIX.encode()) and name.decode(errors="replace") not in _removing:
                key = body[:1] + name
                changes[key] = changes.get(key, (kind,))[0], kind
        elif kind == _NEW_GENERATION:
            found |= (_DELETE_TABLE, _DELETE_TABLE) in changes.values()
            changes.clear()
    return found
