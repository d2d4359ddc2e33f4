"""What the nic of a restricted project's instance may not say on a bridge that others share.

Owns these rules of nftables; drivers/lxc/nics.py puts them into the table of the nic. Pure: must never load one.
"""

from __future__ import annotations

from ipaddress import ip_network
from typing import Final

from incus_actors.drivers.networks import nft
from incus_actors.model.network_values import items, parse_address

#: Where a neighbour advertisement says which MAC address has its target, whatever headers are before it.
NA_STATION: Final = "@th,208,48"
#: For whom a request of DHCP wants an address.
_DHCP_STATION: Final = "@th,288,48"
_DHCP_KIND: Final = "@th,72,16"  #: ... and the type and length of that address, which tell clients apart, too
#: Too little for two requests (236 bytes each, RFC 951) behind the headers, where the kernel cuts a packet of several (UDP GSO) after the rules
ONE_REQUEST: Final = f"udp dport 67 meta length > {20 + 8 + 2 * 236 - 1} drop"
_DISCOVERY: Final = "nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert"

#: A chain that drops what the other rules can't read: a rule that doesn't find its field lets the packet pass.
READABLE: Final = (
    "ether type arp return",
    "ether type != { ip, ip6 } drop",  # also the tag of no VLAN: such a frame is taken like any other
    # Fragments are put together after the rules, on the host already if it has br_netfilter. So the first one must
    # begin with type or ports, and not be of what is told apart by more than these (RFC 6980)
    "ether type ip6 frag nexthdr { 0, 43, 44, 51, 60 } drop",
    "ether type ip6 exthdr frag exists icmpv6 type 130-143 drop",
    # The kernel knows none if a version or a length is wrong; clients of DHCP read frames themselves, and may not mind
    "meta l4proto 0-255 return",
    "drop",
)


def not_the_bridge(addresses: str) -> list[str]:
    """Nobody on the bridge gets an address or a way out from this nic, nor takes it for the bridge itself."""
    rules = [
        "udp sport { 67, 547 } drop",
        "udp dport { 68, 546 } drop",  # clients take an answer from any port
        # ... and busybox one that says to be a later fragment, in which the kernel sees no port: 6 is the length of a MAC address
        "ip protocol udp ip frag-off & 0x1fff != 0 @nh,176,16 68 @nh,240,8 6 drop",
        "icmp type redirect drop",
        # The bridge sends multicast only to those who answer whoever asks, and he can ask so that nobody does
        "icmpv6 type { nd-router-advert, nd-redirect, mld-listener-query } drop",
        "igmp type membership-query drop",
    ]
    for address in map(parse_address, items(addresses) if addresses != "none" else ()):
        rules += nft.not_from(address)
    return rules


def _identifier(hwaddr: str) -> str:
    """Return the second half of the IPv6 addresses that are made of a MAC address."""
    station = int(hwaddr.replace(":", ""), 16)
    return hex((station >> 24 ^ 1 << 17) << 40 | 0xFFFE << 24 | station & 0xFFFFFF)


def own_link_local(hwaddr: str) -> list[str]:
    """Nobody has a link-local address that is made of another's MAC address: the bridge's is everybody's way out."""
    own = _identifier(hwaddr)
    return [
        f"icmpv6 type nd-neighbor-advert @th,64,10 0x3fa @th,152,16 0xfffe @th,128,64 != {own} drop",
        f"ip6 saddr fe80::/10 @nh,152,16 0xfffe @nh,128,64 != {own} drop",
    ]


def no_neighbour(hwaddr: str, network: str, addresses: str) -> list[str]:
    """Nobody has more than one address from DHCP, nor says to have one that is made of another's MAC address. Whose those from DHCP are is
    known where the bridge's own rules are."""
    station = int(hwaddr.replace(":", ""), 16)
    own = _identifier(hwaddr)
    rules = [
        f"udp dport 67 {_DHCP_STATION} != {hex(station)} drop",  # each made-up client would take one
        f"udp dport 67 {_DHCP_KIND} != 0x0106 drop",
        "udp dport 67 ip frag-off & 0x3fff != 0 drop",  # no rule sees what is in a later fragment
        "udp dport 67 @th,192,32 != 0 drop",  # `yiaddr`: dnsmasq repeats it for a DHCPINFORM, as if it had given that address
        f"icmpv6 type nd-neighbor-advert @th,152,16 0xfffe @th,128,64 != {own} drop",
        # In whatever subnet: the bridge may get another one while this nic lives
        f"icmpv6 type {{ {_DISCOVERY} }} @nh,152,16 0xfffe @nh,128,64 != {own} drop",
        # Who probes for an address makes its owner give it up, if he is probing, too
        f"ip6 saddr :: icmpv6 type nd-neighbor-solicit @th,152,16 0xfffe @th,128,64 != {own} drop",
        f"ether type {{ arp, ip, ip6 }} meta mark set {nft.stranger_on(network)}",
    ]
    bridge = map(parse_address, items(addresses) if addresses != "none" else ())
    here = [ip_network((int(one), 64), strict=False) for one in bridge if one.version == 6]
    subnets = ", ".join(["fe80::/10", *map(str, here)])
    return [*rules, f"ip6 saddr {{ {subnets} }} @nh,152,16 0xfffe @nh,128,64 != {own} drop"]


def in_his_own_name(hwaddr: str) -> list[str]:
    """Nobody sends from a neighbour's IPv4 address. These come after the bridge's rules, which have written that neighbour's MAC address into
    such a frame: no rule can compare with what a map says."""
    return [
        f"ether type ip udp dport 67 ether saddr set {hwaddr}",  # who has lost his lease hears that from DHCP
        f"ether saddr != {hwaddr} drop",
        "ether type { ip, ip6 } meta mark set 0 meta priority set none",
    ]
