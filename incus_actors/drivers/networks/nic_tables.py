"""The nftables tables of one nic: its rate, and what may come from it.

Owns their text; drivers/lxc/nics.py loads it, for containers and virtual machines. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from incus_actors.domain.networks.nic_filters import SHARED
from incus_actors.domain.networks.nics import parse_rate
from incus_actors.drivers.networks import nft, tracking
from incus_actors.drivers.networks.claims import claimant
from incus_actors.drivers.networks.strangers import (
    NA_STATION,
    ONE_REQUEST,
    READABLE,
    in_his_own_name,
    no_neighbour,
    not_the_bridge,
    own_link_local,
)
from incus_actors.model.config_values import is_true
from incus_actors.model.network_values import items, parse_address, parse_hwaddr, parse_network

Nic = Mapping[str, str]

PROJECT: Final = "project"  #: of a nic among strangers: for whom its connections count
OWNER: Final = "owner"  #: whose the nic is, on its interface and in the names of its tables: anybody may choose a name
#: Of a nic among strangers: the interface without offloads that its packets pass before any rule. Root says where a checksum is to be
#: written and where a packet is to be cut, and the kernel does both as late as it can: it wrote over the port that the rules had seen.
IFB: Final = "ifb"
_READ: Final = "jump readable"


def rates_bytes(nic: Nic) -> tuple[int, int]:
    """Return bytes per second (towards the instance, from it); 0: no limit."""
    both = nic.get("limits.max", "")
    ingress, egress = both or nic.get("limits.ingress"), both or nic.get("limits.egress")
    return (parse_rate(ingress) // 8 if ingress else 0, parse_rate(egress) // 8 if egress else 0)


def table_of(nic: Nic) -> str:
    """Return the name of the tables of one nic."""
    return f"{nft.PREFIX}_nic_{nic.get(OWNER) or nic['host_name']}"


def nic_rules(nic: Nic) -> str:
    """Return what `nft -f` makes the tables of one nic of, whatever was there before."""
    table, host_name = table_of(nic), nic["host_name"]
    lines = [line for f in ("netdev", "bridge") for line in (f"table {f} {table} {{}}", f"delete table {f} {table}")]
    device = f'device "{host_name}" priority 0;'
    filters, (_, egress) = filters_of(nic), rates_bytes(nic)
    # A bridge learns who has sent these, and never shows them to its rules
    first = ["ether daddr 01:80:c2:00:00:00-01:80:c2:00:00:0f drop"] if filters else []
    if egress:
        first.append(f"limit rate over {egress} bytes/second burst {max(egress // 10, 65536)} bytes drop")
    if IFB in nic:
        first.append(f'fwd to "{nic[IFB]}"')
    chains = _chain("nic", f"type filter hook ingress {device}", first) if first else []
    if nic.get("limits.priority"):
        chains += _chain(
            "egress", f"type filter hook egress {device}", [f"meta priority set 0:{int(nic['limits.priority'])}"]
        )
    lines += _table("netdev", table, chains)
    if filters:
        rules = [f'iifname "{host_name}" {rule}' for rule in filters]
        chains = [" chain readable {", *(f"  {rule}" for rule in READABLE), " }"] if _READ in filters else []
        chains += _chain("nic", "type filter hook prerouting priority -300;", rules)
        if later := [f'iifname "{host_name}" {rule}' for rule in _after_the_bridge(nic)]:
            chains += _chain("corrected", "type filter hook prerouting priority -280;", later)
        lines += _table("bridge", table, chains)
    return "\n".join(lines) + "\n"


def _table(family: str, table: str, chains: list[str]) -> list[str]:
    return [f"table {family} {table} {{", *chains, "}"] if chains else []


def _chain(name: str, hook: str, rules: list[str]) -> list[str]:
    return [f" chain {name} {{", f"  {hook} policy accept;", *(f"  {rule}" for rule in rules), " }"]


def filters_of(nic: Nic) -> list[str]:
    """Only frames and packets with the nic's own addresses may come from it."""
    rules = not_the_bridge(nic[SHARED]) if nic.get(SHARED) else []
    if PROJECT in nic:
        rules.append(tracking.of_project(nic[PROJECT]))
    hwaddr = parse_hwaddr(nic["hwaddr"]) if nic.get("hwaddr") else ""
    mac = is_true(nic.get("security.mac_filtering")) or SHARED in nic
    four, six = is_true(nic.get("security.ipv4_filtering")), is_true(nic.get("security.ipv6_filtering"))
    if hwaddr and (mac or four or six):
        rules += [
            f"ether saddr != {hwaddr} drop",
            f"ether type arp arp saddr ether != {hwaddr} drop",
            f"icmpv6 type nd-neighbor-advert {NA_STATION} != 0x{hwaddr.replace(':', '')} drop",
        ]
    if hwaddr and nic.get(SHARED):
        rules += no_neighbour(hwaddr, nic.get("parent", ""), nic[SHARED])
        rules.append(claimant(nic.get(PROJECT, "")))
    if SHARED in nic and IFB not in nic:  # it runs since an earlier release
        rules.append(ONE_REQUEST)
    if four:
        rules += _only(nic, 4)
    if six and hwaddr:
        rules += own_link_local(hwaddr)
    if six:
        rules += ["icmpv6 type nd-router-advert drop", *_only(nic, 6)]
    return [_READ, *rules] if four or six or SHARED in nic else rules


def _after_the_bridge(nic: Nic) -> list[str]:
    """Return the rules for what `no_neighbour` has marked for the bridge's own; it is the project's again then."""
    if not (nic.get("hwaddr") and nic.get(SHARED)):
        return []
    return [
        *in_his_own_name(parse_hwaddr(nic["hwaddr"])),
        *([tracking.of_project(nic[PROJECT])] if PROJECT in nic else []),
    ]


def _only(nic: Nic, version: int) -> list[str]:
    """Let through what comes from the nic's address and what is behind it; everything is dropped if it has none."""
    address, family = nic.get(f"ipv{version}.address", "none"), "ip" if version == 4 else "ip6"
    if address == "none":
        return [f"ether type {kind} drop" for kind in (("arp", "ip") if version == 4 else ("ip6",))]
    found = parse_address(address)
    own = ", ".join([str(found), *(str(parse_network(route)) for route in items(nic.get(f"ipv{version}.routes")))])
    if version == 6:
        target = f"@th,64,10 != 0x3fa {nft.NA_TARGET} != {hex(int(found))}"  # 0x3fa: fe80::/10
        return [
            f"icmpv6 type nd-neighbor-advert {target} drop",
            f"ether type ip6 ip6 saddr != {{ {own}, ::, fe80::/10 }} drop",
        ]
    return [
        f"ether type arp arp saddr ip != {{ {own}, 0.0.0.0 }} drop",
        "ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp dport 67 accept",
        f"ether type ip {family} saddr != {{ {own} }} drop",
    ]
