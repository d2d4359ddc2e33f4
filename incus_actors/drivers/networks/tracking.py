"""A restricted project's share of the connections that the kernel tracks, and of those that a bridge's DNS serves.

Owns the text of a network's table "…/connections", which drivers/networks/bridge.py loads. Must never give a share back for something
that a tenant can make up, where that keeps a server busy.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from incus_actors.drivers.networks.nft import OF_TENANT, TENANT, chain, own_addresses

_LISTS: Final = 64  #: the kernel looks through a whole list for each new connection
DNS_CONNECTIONS: Final = 5  #: of one project to a bridge's DNS, which serves twenty
_CONNECTIONS_MAX: Final = Path("/proc/sys/net/netfilter/nf_conntrack_max")
_DNS_HELD_S: Final = 220  #: a handshake can take 63 s, and dnsmasq ends each connection after 150


def of_project(project: str) -> str:
    """Return the rule by which the packets of a nic are counted for its project (`connections`)."""
    first = TENANT | zlib.crc32(project.encode()) % (1 << 18) * _LISTS
    return f"ether type {{ ip, ip6 }} meta mark set numgen random mod {_LISTS} offset {first}"


def connections_share() -> int:
    """Return how many of the connections that the kernel can track one project may have: an eighth."""
    try:
        return int(_CONNECTIONS_MAX.read_text()) // 8
    except FileNotFoundError:  # nothing is tracked yet; a machine with 1 GiB has this
        return 65536 // 8


def connections_table(table: str) -> str:
    """Return the name of the table that `connections` fills. No network can be called so."""
    return f"{table}/connections"


def connections(table: str, network: str, config: Mapping[str, str], share: int) -> str:
    """Return what makes the table by which a restricted project begins no more than `share` tracked connections on a bridge: when the
    kernel's table is full, the host itself gets no new one. What was counted stays when it is made again, or when a nic goes. From another
    bridge it asks this one's DNS nothing, and from this one it says no address that the host has elsewhere."""
    name = connections_table(table)
    marked = f'iifname "{network}" {OF_TENANT}'
    foreign = f'iifname != "{network}" {OF_TENANT} meta l4proto {{ tcp, udp }} th dport 53'
    own = [f"{'ip' if one.version == 4 else 'ip6'} daddr {one}" for one in own_addresses(config)]
    names = [f"{foreign} {to} drop" for to in own]
    over = f"add @open {{ meta mark ct count over {max(share // _LISTS, 1)} }}"
    # The host believes an error about a packet that it has never sent, and lowers its MTU towards whoever is named there
    errors = ("icmp type destination-unreachable", "icmpv6 type packet-too-big")
    rules = [f"{marked} ct state invalid {error} drop" for error in errors]
    rules.append(f"{marked} ct state new ct status & confirmed == 0 {over} drop")
    rules += [f"{marked} {to} tcp dport 53 tcp flags & syn == syn jump asking" for to in (*own, "ip6 daddr fe80::/10")]
    rules.append(f"{marked} meta mark set 0")
    # One packet in a victim's name would make all that follows an answer, which passes the victim's lists
    nameless = ("ip saddr != 0.0.0.0", "ip6 saddr != { ::, fe80::/10 }")
    forged = [f"{marked} {source} fib saddr . iif oif missing drop" for source in nameless]
    lines = [
        f"table inet {name} {{",
        " set open { type mark; size 65535; flags dynamic; }",
        f" set slots {{ type mark; size 65535; flags dynamic, timeout; timeout {_DNS_HELD_S}s; }}",
        "}",
        f"flush table inet {name}",
        f"table inet {name} {{",
        *_dns_slots(network),
        *chain("untracked", "filter", "prerouting", -210, [*names, *forged]),
        *chain("counted", "filter", "prerouting", -199, rules),  # tracking is at -200; nobody else sees the mark
        "}",
    ]
    return "\n".join(lines) + "\n"


def _dns_slots(network: str) -> list[str]:
    """Return the chains by which a SYN takes one of its project's slots, and dnsmasq's FIN gives it back. Not `ct count`: tracking believes
    in ends that TCP ignores, and dnsmasq still waits for a slow name after a real one."""
    # The limit lets one packet through for each new element, also when two processors ask at once
    take = "add @slots { meta mark limit rate 1/day burst 1 packets } ct mark set meta mark return"
    taking = [f"meta mark set meta mark & {hex(2**32 - _LISTS)} | {slot} {take}" for slot in range(DNS_CONNECTIONS)]
    answer = f'oifname "{network}" tcp sport 53 ct mark & 0xff000000 == {hex(TENANT)}'
    ends = ("tcp flags & fin == fin", "tcp flags == (rst | ack) tcp sequence 0")  # the second: nobody listens
    giving = [f"{answer} {end} delete @slots {{ ct mark }} ct mark set 0" for end in ends]
    return [" chain asking {", *taking, "drop", " }", *chain("answered", "filter", "output", -199, giving)]
