"""Whose the IPv6 addresses are that instances make up: of the project that was first, or of whoever can be trusted (RFC 6620).

Owns these rules of a bridge, in the table of `nft.stations`; drivers/networks/bridge.py loads them. Pure. Addresses that are made of a MAC
address need none of this (strangers.py).
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from ipaddress import ip_network
from typing import Final

from incus_actors.drivers.networks import nft
from incus_actors.model.config_values import is_true
from incus_actors.model.network_values import Network, subnet_of

#: A frame's mark says on which bridge it is, so its priority has to say whose it is, until the nic's last rules take that away.
_PROJECT: Final = "meta priority"
_ADDRESS: Final = "@nh,64,128"
#: When a packet says to have an address, and where that is: as its source, in an advertisement, and in a probe for duplicates
_SAYINGS: Final = (
    ("ether type ip6", "nh"),
    ("icmpv6 type nd-neighbor-advert", "th"),
    ("ip6 saddr :: icmpv6 type nd-neighbor-solicit", "th"),
)
#: Each address is written down anew once in ten minutes: so a project keeps some hundreds, and can't fill the sets
_RATE: Final = "limit rate 1/second burst 256 packets"
_SETS: Final = {
    "trusted": (_ADDRESS, "1h"),
    "taken": (_ADDRESS, "1h"),
    "theirs": (f"{_ADDRESS} . {_PROJECT}", "1h"),
    "recent": (_ADDRESS, "10m"),
    "claiming": (_PROJECT, "1h"),
}


def claimant(project: str) -> str:
    """Return the rule by which the IPv6 packets of a nic claim addresses for its project."""
    major, minor = divmod(zlib.crc32(project.encode()), 1 << 16)
    return f"ether type ip6 {_PROJECT} set {major:x}:{minor:x}"


def claims(table: str, network: str, config: Mapping[str, str]) -> str:
    """Return what adds them to the table that `nft.stations` has just made. An address is free again an hour after its last packet."""
    subnet = subnet_of(config.get("ipv6.address"))
    # DHCPv6 gives an address to the next one sooner than that
    subnets = [] if subnet is None or is_true(config.get("ipv6.dhcp.stateful")) else [subnet]
    rules = []
    for when, header in _SAYINGS:
        address = f"@{header},64,128"
        # Not by any packet, as a router sends others'; and not link-local ones, as it hears all bridges
        heard = f"{nft.OF_NO_TENANT} {when} icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }}"
        rules += [f"{heard} {_made_up(header, one)} update @trusted {{ {address} }}" for one in subnets]
        for one in (*subnets, ip_network("fe80::/10")):
            said = f"meta mark {nft.stranger_on(network)} {when} {_made_up(header, one)}"
            rules += [f"{said} {rule}" for rule in _first_come(address)]
    lines = [
        f"table bridge {nft.stations_table(table)} {{",
        *(
            f" set {name} {{ typeof {key}; size 65535; flags dynamic,timeout; timeout {timeout}; }}"
            for name, (key, timeout) in _SETS.items()
        ),
        *nft.chain("claimed", "filter", "prerouting", -287, ["ether type != ip6 accept", *rules]),
        "}",
    ]
    return "\n".join(lines) + "\n"


def _made_up(header: str, subnet: Network) -> str:
    prefix = int(subnet.network_address) >> 128 - subnet.prefixlen
    return f"@{header},152,16 != 0xfffe @{header},64,{subnet.prefixlen} {hex(prefix)}"


def _first_come(address: str) -> list[str]:
    claim = f"update @theirs {{ {address} . {_PROJECT} }} update @taken {{ {address} }} add @recent {{ {address} }}"
    return [
        f"{address} @trusted drop",
        f"{address} @taken {address} . {_PROJECT} != @theirs drop",
        f"{address} != @recent update @claiming {{ {_PROJECT} {_RATE} }} {claim}",
    ]
