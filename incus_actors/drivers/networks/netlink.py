"""The network interfaces of an instance, asked of the kernel inside the instance's network namespace.

Owns one netlink socket per running instance: a throw-away thread enters the namespace, opens it and ends, so
that a look costs two small messages and no process. Called by the instance drivers' `state`; must never let a
thread that changed its namespace go on to other work, nor ask on the event loop: while root of any container removes its
interfaces by the thousand, the kernel lets nobody on this machine look at any.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import fcntl
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from typing import Any, Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.drivers.base import NetworkAddress, NetworkInterface, guests_words
from incus_actors.tasks import spawn

T = TypeVar("T")

INTERFACES_MAX: Final = 256  #: of an instance that are told, and
ADDRESSES_MAX: Final = 1024  #: ... addresses: root inside may have made millions
_threads = ThreadPoolExecutor(4, "netlink")  #: of its own: who waits for the kernel keeps no other work waiting
#: What has been asked in this turn of a loop, with where its answer goes; and who will ask it all
_gathered: dict[asyncio.AbstractEventLoop, tuple[list[tuple[Callable[[], Any], Future[Any]]], asyncio.Task[None]]] = {}

_CLONE_NEWNET = 0x40000000
_SIOCGSKNS = 0x894C  #: which network namespace a socket is of
_RTM_GETLINK, _RTM_GETADDR = 18, 22
_NLM_F_REQUEST, _NLM_F_ACK, _NLM_F_DUMP = 1, 4, 0x300
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_LINK, _IFLA_STATS64, _IFLA_LINK_NETNSID = 1, 3, 4, 5, 23, 37
_IFLA_LINKINFO, _INFO_KIND = 18, 1
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_IFF_UP, _IFF_LOOPBACK, _IFF_BROADCAST, _IFF_POINTOPOINT = 1, 8, 2, 16
_HEADER = struct.Struct("=IHHII")
_SCOPES = {0: "global", 253: "link", 254: "local", 200: "global"}
_COUNTERS = ("packets_received", "packets_sent", "bytes_received", "bytes_sent", "errors_received", "errors_sent")
_DROPPED = ("packets_dropped_inbound", "packets_dropped_outbound")


async def in_thread(ask: Callable[[], T]) -> T:
    """Return what `ask` returns, which talks to the kernel. Raises what it raises."""
    return await asyncio.get_running_loop().run_in_executor(_threads, ask)


async def in_thread_with_others(ask: Callable[[], T]) -> T:
    """Do the same, in one go with all who ask in this turn of the loop: the way to a thread and back costs more than a look at an instance."""
    loop, answer = asyncio.get_running_loop(), Future[T]()
    if loop not in _gathered:
        _gathered[loop] = [], spawn(_ask_all(loop), name="questions to the kernel")
    questions, asking = _gathered[loop]
    questions.append((ask, answer))
    await asyncio.shield(asking)
    return answer.result()


async def _ask_all(loop: asyncio.AbstractEventLoop) -> None:
    questions, _ = _gathered.pop(loop)

    def ask_all() -> None:
        for ask, answer in questions:
            try:
                answer.set_result(ask())
            except Exception as error:  # of who has asked this
                answer.set_exception(error)

    await in_thread(ask_all)


def in_namespace(path: str, kind: int, action: Callable[[], int]) -> int:
    """Run `action` in a thread of its own inside a namespace; return what it returns. Raises OSError."""
    outcome: list[int | BaseException] = []

    def enter() -> None:
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                if ctypes.CDLL(None, use_errno=True).setns(descriptor, kind) != 0:
                    number = ctypes.get_errno()
                    raise OSError(number, os.strerror(number), path)
            finally:
                os.close(descriptor)
            outcome.append(action())
        except BaseException as error:
            outcome.append(error)

    thread = threading.Thread(target=enter, name="namespace")
    thread.start()
    thread.join()
    result = outcome[0]
    if isinstance(result, BaseException):
        raise result
    return result


def _open_socket() -> int:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE).detach()


class NamespaceNetwork:
    """Looks into the network namespace of a process, blocking. Close it when the process ends: it keeps the namespace."""

    def __init__(self, pid: int) -> None:
        self._enter(f"/proc/{pid}/ns/net")
        self._sequence = 0

    def _enter(self, namespace: str) -> None:
        self._socket = socket.socket(fileno=in_namespace(namespace, _CLONE_NEWNET, _open_socket))
        self._socket.settimeout(0.25)  # the kernel answers at once; this is only against surprises

    def close(self) -> None:
        """Let go of the namespace."""
        self._socket.close()

    def interfaces(self) -> dict[str, NetworkInterface]:
        """Return the interfaces by name; the first ones, if there are very many. Raises OSError."""
        addresses: dict[int, list[NetworkAddress]] = {}
        for body in self._dump(_RTM_GETADDR, 8, ADDRESSES_MAX):
            found = address_of(body)
            address = NetworkAddress(found.family, found.address, str(found.prefix), found.scope)  # type: ignore[arg-type]
            addresses.setdefault(found.index, []).append(address)
        interfaces = {}
        for index, interface in map(_parse_link, self._dump(_RTM_GETLINK, 16, INTERFACES_MAX)):
            interfaces[interface.name] = replace(interface, addresses=tuple(addresses.get(index, ())))
        return interfaces

    def _dump(self, kind: int, header_bytes: int, most: int) -> list[bytes]:
        self._sequence += 1
        messages = dump(self._socket, self._sequence, kind, header_bytes)
        found = list(islice(messages, most))
        if next(messages, None) is not None:
            self._renew()
        return found

    def _renew(self) -> None:
        """Take another socket: what is left of an answer would come before the next one."""
        with self._socket as before:
            namespace = fcntl.ioctl(before, _SIOCGSKNS)
            try:
                self._enter(f"/proc/self/fd/{namespace}")
            finally:
                os.close(namespace)


def route_socket() -> socket.socket:
    """Return a socket that talks to the kernel about the network namespace of who opens it. Raises OSError."""
    kernel = socket.socket(fileno=_open_socket())
    kernel.settimeout(1)  # it answers at once; this is only against surprises
    return kernel


def dump(kernel: socket.socket, sequence: int, kind: int, header_bytes: int) -> Iterator[bytes]:
    """Yield the bodies of all messages that answer a dump request. Raises OSError."""
    return _exchange(kernel, sequence, kind, _NLM_F_DUMP, bytes(header_bytes))


def request(kernel: socket.socket, kind: int, body: bytes) -> bytes:
    """Return the body of the one answer to a request, nothing if it is only acknowledged. Raises OSError."""
    return b"".join(_exchange(kernel, kind, kind, _NLM_F_ACK, body))


def _exchange(kernel: socket.socket, sequence: int, kind: int, flags: int, body: bytes) -> Iterator[bytes]:
    kernel.send(_HEADER.pack(_HEADER.size + len(body), kind, _NLM_F_REQUEST | flags, sequence, 0) + body)
    while True:
        for answer, answered, said in messages_of(kernel.recv(1 << 17)):
            if answered != sequence:
                continue
            if answer == _NLMSG_DONE:
                return
            if answer == _NLMSG_ERROR:
                number = -int(struct.unpack_from("=i", said)[0])
                if not number:
                    return  # the acknowledgement
                raise OSError(number, os.strerror(number))
            yield said


def messages_of(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield type, sequence number and body of each message in a datagram. Raises OSError for one that doesn't fit into it."""
    at = 0
    while at + _HEADER.size <= len(data):
        length, kind, _, sequence, _ = _HEADER.unpack_from(data, at)
        if length < _HEADER.size or at + length > len(data):
            raise OSError(f"netlink: a message of {length} bytes")
        yield kind, sequence, data[at + _HEADER.size : at + length]
        at += (length + 3) & ~3


def attributes_of(data: bytes) -> dict[int, bytes]:
    """Return the attributes behind a message's header by number."""
    found: dict[int, bytes] = {}
    while len(data) >= 4:
        length, kind = struct.unpack_from("=HH", data)
        if length < 4:
            break
        found[kind & 0x3FFF] = data[4:length]
        data = data[(length + 3) & ~3 :]
    return found


class LinkAddress(Struct, frozen=True):
    """One address of an interface; scope is global, link or local."""

    index: int
    family: str
    address: str
    prefix: int
    scope: str


def address_of(body: bytes) -> LinkAddress:
    """Read an answer about an address."""
    family, prefix, _, scope, index = struct.unpack_from("=BBBBI", body)
    attributes = attributes_of(body[8:])
    raw = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS, b"")
    text = socket.inet_ntop(family, raw) if len(raw) in {4, 16} else ""
    return LinkAddress(
        index, "inet" if family == socket.AF_INET else "inet6", text, prefix, _SCOPES.get(scope, "global")
    )


class LinkBasics(Struct, frozen=True):
    """What every interface has; `hardware` as in linux/if_arp.h, `flags` as in linux/if.h."""

    hardware: int
    index: int
    flags: int
    name: str
    hwaddr: str
    mtu: int
    attributes: dict[int, bytes]


def link_of(body: bytes) -> LinkBasics:
    """Read an answer about an interface."""
    hardware, index, flags = struct.unpack_from("=HiI", body, 2)
    attributes = attributes_of(body[16:])
    hwaddr = attributes.get(_IFLA_ADDRESS, b"")
    return LinkBasics(
        hardware,
        index,
        flags,
        name=attributes.get(_IFLA_IFNAME, b"").rstrip(b"\0").decode(errors="replace"),
        hwaddr=":".join(f"{byte:02x}" for byte in hwaddr) if any(hwaddr) else "",
        mtu=int.from_bytes(attributes.get(_IFLA_MTU, b""), "little"),
        attributes=attributes,
    )


def _parse_link(body: bytes) -> tuple[int, NetworkInterface]:
    link = link_of(body)
    attributes, flags = link.attributes, link.flags
    statistics = attributes.get(_IFLA_STATS64, b"")
    values = struct.unpack_from("=8Q", statistics) if len(statistics) >= 64 else (0,) * 8
    counters = dict(zip(_COUNTERS + _DROPPED, values, strict=True))
    host_name = ""
    made_as = attributes_of(attributes.get(_IFLA_LINKINFO, b"")).get(_INFO_KIND, b"")
    if made_as.startswith(b"veth") and _IFLA_LINK in attributes and _IFLA_LINK_NETNSID in attributes:
        with contextlib.suppress(OSError):  # the other end may be in a namespace that is not ours
            host_name = socket.if_indextoname(int.from_bytes(attributes[_IFLA_LINK], "little"))
    kind = "loopback" if flags & _IFF_LOOPBACK else "broadcast" if flags & _IFF_BROADCAST else "unknown"
    if flags & _IFF_POINTOPOINT:
        kind = "point-to-point"
    return link.index, NetworkInterface(
        guests_words(link.name),
        (),
        counters,
        link.hwaddr,
        host_name if kind != "loopback" else "",
        link.mtu,
        "up" if flags & _IFF_UP else "down",
        kind,
    )
