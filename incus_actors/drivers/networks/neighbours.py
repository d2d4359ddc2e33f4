"""Has the kernel ask again, now, for the link-layer addresses (ARP, neighbour discovery) that it is waiting for.

When a cable is pulled Linux forgets its neighbours, and then asks for each only once a second: a cut lasts up to a second longer than the
cable was out, a third of a lease (docs/ha.md 5). Must never remove an entry that has an address.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
import struct
from collections.abc import Iterable
from typing import Final

from incus_actors.drivers.networks.netlink import attributes_of, request, route_socket

_RTM_GETROUTE, _RTM_DELNEIGH, _RTM_GETNEIGH = 26, 29, 30
_RTA_DST, _RTA_OIF, _RTA_GATEWAY = 1, 4, 5
_NDA_DST: Final = 1
_NUD_INCOMPLETE: Final = 1
_ROUTE = struct.Struct("=BB10x")  #: struct rtmsg: family, length of the prefix
_NEIGHBOUR = struct.Struct("=B3xiH2x")  #: struct ndmsg: family, interface, state
#: No route, no entry, its interface is gone: then the kernel waits for nobody
_ABSENT: Final = frozenset({errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENOENT, errno.ENODEV})


def forget_unresolved(hosts: Iterable[str]) -> None:
    """Remove the unanswered entries for the next hops to `hosts`, so that the next packet makes the kernel ask at once. Names are passed
    over. Blocks. Raises OSError."""
    with route_socket() as kernel:
        for host in hosts:
            try:
                address = ipaddress.ip_address(host)
            except ValueError:
                continue  # looking it up would need the network that is away
            try:
                _forget(kernel, socket.AF_INET if address.version == 4 else socket.AF_INET6, address.packed)
            except OSError as error:
                if error.errno not in _ABSENT:
                    raise


def _forget(kernel: socket.socket, family: int, address: bytes) -> None:
    answer = request(kernel, _RTM_GETROUTE, _ROUTE.pack(family, 8 * len(address)) + _attribute(_RTA_DST, address))
    route = attributes_of(answer[_ROUTE.size :])
    (interface,) = struct.unpack("=i", route[_RTA_OIF])
    entry = _NEIGHBOUR.pack(family, interface, 0) + _attribute(_NDA_DST, route.get(_RTA_GATEWAY, address))
    _, _, state = _NEIGHBOUR.unpack_from(request(kernel, _RTM_GETNEIGH, entry))
    if state == _NUD_INCOMPLETE:
        request(kernel, _RTM_DELNEIGH, entry)


def _attribute(kind: int, address: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(address), kind) + address
