"""Puts interfaces into a container whose init is about to begin, without liblxc.

When a container stops, liblxc brings to the host whatever has the index of an interface that it has put in: one that root of the
container has made, with names of his choice. Called by lxc_helper.py; must stay small.
"""

import _socket
import os
import struct

_RTM_SETLINK, _REQUEST_AND_ACK, _IFF_UP = 19, 5, 1
_IFLA_IFNAME, _IFLA_NET_NS_PID = 3, 19


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def move_in(link: str, name: str, pid: int) -> None:
    """Have an interface of the host in the network namespace of a process, under this name and up. Raises OSError."""
    body = struct.pack("=4xiII", _socket.if_nametoindex(link), _IFF_UP, _IFF_UP)
    body += _attribute(_IFLA_NET_NS_PID, struct.pack("=I", pid)) + _attribute(_IFLA_IFNAME, name.encode() + b"\0")
    kernel = _socket.socket(_socket.AF_NETLINK, _socket.SOCK_RAW, _socket.NETLINK_ROUTE)
    try:
        kernel.send(struct.pack("=IHH8x", 16 + len(body), _RTM_SETLINK, _REQUEST_AND_ACK) + body)
        (code,) = struct.unpack_from("=i", kernel.recv(4096), 16)
    finally:
        kernel.close()
    if code:
        raise OSError(-code, os.strerror(-code), name)
