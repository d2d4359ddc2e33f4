"""The network interfaces of this daemon's own namespace, asked of the kernel by netlink.

Owns nothing that lasts: every look opens a socket and closes it. Used by services/networks/interfaces.py for what users see of the
host; /sys/class/net would show another namespace when the daemon runs in one of its own. Must never change anything. In the daemon
somebody awaits `look` first: root of any container can keep the kernel from answering for seconds.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from incus_actors.drivers.networks.netlink import (
    LinkAddress,
    address_of,
    attributes_of,
    dump,
    in_thread,
    link_of,
    route_socket,
)

_RTM_GETLINK, _RTM_GETADDR = 18, 22
_IFLA_LINK, _IFLA_MASTER, _IFLA_LINKINFO, _IFLA_STATS64 = 5, 10, 18, 23
_INFO_KIND, _INFO_DATA = 1, 2
_BR_FORWARD_DELAY, _BR_STP_STATE, _BR_VLAN_FILTERING, _BR_BRIDGE_ID, _BR_DEFAULT_PVID = 1, 5, 7, 11, 39
_VLAN_ID = 1
_IFF_UP, _IFF_LOOPBACK, _IFF_POINTOPOINT = 1, 8, 16
_ARPHRD_ETHER: Final = 1


class Bridge(Struct, frozen=True):
    """What only bridges have; `forward_delay` in hundredths of a second."""

    id: str
    stp: bool
    forward_delay: int
    vlan_default: int
    vlan_filtering: bool


class Link(Struct, frozen=True):
    """One interface. `kind` is the kernel's word ("bridge", "veth", "" for hardware); `counters`: packets received and
    sent, bytes received and sent; `master` and `lower` are indexes, 0: none."""

    index: int
    name: str
    kind: str
    hwaddr: str
    mtu: int
    up: bool
    loopback: bool
    point_to_point: bool
    ethernet: bool
    master: int
    lower: int
    counters: tuple[int, int, int, int]
    bridge: Bridge | None
    vlan: int


class _Seen(Struct, frozen=True):
    links: list[Link] | None
    addresses: list[LinkAddress]


_seen: list[_Seen] = []  #: in this turn of the event loop


async def look(*, only_addresses: bool = False) -> None:
    """Ask the kernel in a thread. What is called right after this, without waiting for anything else, needs not ask again: `addresses`,
    and `links` unless `only_addresses`. Raises OSError."""
    with route_socket() as kernel:  # opened here: it looks into the namespace of who opens it
        _seen.append(await in_thread(lambda: _Seen(None if only_addresses else _links(kernel), _addresses(kernel))))
    asyncio.get_running_loop().call_soon(_seen.clear)


def links() -> list[Link]:
    """Return all interfaces in the order of their index. Blocks, but for who has just awaited `look`. Raises OSError."""
    if _seen and (known := _seen[-1].links) is not None:
        return list(known)
    with route_socket() as kernel:
        return _links(kernel)


def addresses() -> list[LinkAddress]:
    """Return the addresses of all interfaces, IPv4 first. Blocks as `links` does. Raises OSError."""
    if _seen:
        return list(_seen[-1].addresses)
    with route_socket() as kernel:
        return _addresses(kernel)


def _links(kernel: socket.socket) -> list[Link]:
    found = [_link(body) for body in _dump(kernel, _RTM_GETLINK, 16)]
    return sorted(found, key=lambda link: link.index)


def _addresses(kernel: socket.socket) -> list[LinkAddress]:
    found = [address_of(body) for body in _dump(kernel, _RTM_GETADDR, 8)]
    return sorted(found, key=lambda address: address.family)


def _dump(kernel: socket.socket, kind: int, header_bytes: int) -> Iterator[bytes]:
    return dump(kernel, kind, kind, header_bytes)  # its own number for each question


def _number(raw: bytes | None) -> int:
    return int.from_bytes(raw or b"", "little")


def _link(body: bytes) -> Link:
    basics = link_of(body)
    attributes, flags = basics.attributes, basics.flags
    info = attributes_of(attributes.get(_IFLA_LINKINFO, b""))
    kind = info.get(_INFO_KIND, b"").rstrip(b"\0").decode(errors="replace")
    data = attributes_of(info.get(_INFO_DATA, b""))
    statistics = attributes.get(_IFLA_STATS64, b"")
    values = struct.unpack_from("=4Q", statistics) if len(statistics) >= 32 else (0,) * 4
    return Link(
        index=basics.index,
        name=basics.name,
        kind=kind,
        hwaddr=basics.hwaddr,
        mtu=basics.mtu,
        up=bool(flags & _IFF_UP),
        loopback=bool(flags & _IFF_LOOPBACK),
        point_to_point=bool(flags & _IFF_POINTOPOINT),
        ethernet=basics.hardware == _ARPHRD_ETHER,
        master=_number(attributes.get(_IFLA_MASTER)),
        lower=_number(attributes.get(_IFLA_LINK)),
        counters=(values[0], values[1], values[2], values[3]),
        bridge=_bridge(data) if kind == "bridge" else None,
        vlan=_number(data.get(_VLAN_ID)) if kind == "vlan" else 0,
    )


def _bridge(data: dict[int, bytes]) -> Bridge:
    raw = data.get(_BR_BRIDGE_ID, b"")
    return Bridge(
        id=f"{raw[:2].hex()}.{raw[2:8].hex()}" if len(raw) >= 8 else "",
        stp=_number(data.get(_BR_STP_STATE)) == 1,
        forward_delay=_number(data.get(_BR_FORWARD_DELAY)),
        vlan_default=_number(data.get(_BR_DEFAULT_PVID)),
        vlan_filtering=_number(data.get(_BR_VLAN_FILTERING)) == 1,
    )
