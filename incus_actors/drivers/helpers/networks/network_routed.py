"""Routed nics: addresses that the host answers for on another interface, and routes to.

Owns both sides of them. Part of network_helper.py; must never change an interface of the host that does not carry the mark of that nic,
but for the neighbours that it answers for.
"""

import errno
import os
import socket
from typing import Any

from network_links import Answer, Links, Refused, Request, index_inside, inside  # type: ignore[import-not-found]

_PROXY, _NO_DETECTION = 0x08, 0x02  # flags of a neighbour, and of an address that nobody needs to be asked about
_NEEDED = {4: ("forwarding",), 6: ("forwarding", "proxy_ndp")}


def _setting(version: int, link: str, name: str) -> str:
    return f"/proc/sys/net/ipv{version}/conf/{link}/{name}"


def _set(version: int, link: str, name: str) -> None:
    descriptor = os.open(_setting(version, link, name), os.O_WRONLY)
    try:
        os.write(descriptor, b"1")
    finally:
        os.close(descriptor)


def _is_set(version: int, link: str, name: str) -> bool:
    with open(_setting(version, link, name)) as file:  # noqa: PTH123
        return file.read().strip() != "0"


class Routed:
    """`families` in a request: what the nic has of IPv4 and IPv6."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._ip = links.ip

    def nic_connect(self, request: Request) -> Answer:
        """Route to the addresses of a nic, and answer for them on its parent."""
        link = self._links.need(request["host_name"])
        if link.get_attr("IFLA_IFALIAS") != request["mark"]:
            raise Refused(f'Network interface "{request["host_name"]}" belongs to somebody else')
        parent = self._parent(request)
        for family in request["families"]:
            version, own, index = family["version"], family["addresses"], link["index"]
            _set(version, request["host_name"], "forwarding")
            if version == 4:
                _set(version, request["host_name"], "rp_filter")  # nothing comes from there with an address of others
            length, flags = (32, {}) if version == 4 else (128, {"flags": _NO_DETECTION})
            self._ip.addr("add", index=index, address=family["host"], prefixlen=length, **flags)
            for address in own:
                self._links.route("add", index, f"{address}/{length}", "boot")
                if parent:
                    self._ip.neigh("add", dst=address, ifindex=parent, flags=_PROXY)
            for route in family["routes"]:
                self._ip.route("add", dst=route, oif=index, gateway=own[0], proto="boot")
        return {}

    def _parent(self, request: Request) -> int:
        """Return the index of the parent, 0 without one. Raises Refused unless the host routes for others there."""
        name = request["parent"]
        if not name:
            return 0
        found = self._links.find(name)
        if found is None:
            raise Refused(f'Parent device "{name}" doesn\'t exist')
        for family in request["families"]:
            for setting in _NEEDED[family["version"]]:
                if not _is_set(family["version"], name, setting):
                    raise Refused(f"Routed mode requires sysctl net.ipv{family['version']}.conf.{name}.{setting}=1")
        return int(found["index"])

    def nic_disconnect(self, request: Request) -> Answer:
        """Answer for the addresses of a nic no more, unless another one has them; nothing happens if nobody does."""
        from pyroute2.netlink.exceptions import NetlinkError

        parent = self._links.find(request["parent"]) if request["parent"] else None
        if parent is None:
            return {}
        own = self._ip.link_lookup(ifname=request["host_name"])
        for family in request["families"]:
            of_others = self._routed(family["version"], own)
            for address in family["addresses"]:
                if address in of_others:
                    continue
                try:
                    self._ip.neigh("del", dst=address, ifindex=parent["index"], flags=_PROXY)
                except NetlinkError as error:
                    if error.code not in (errno.ENOENT, errno.ESRCH):
                        raise
        return {}

    def _routed(self, version: int, own: list[int]) -> set[str]:
        """Return the addresses that have a route of their own over another interface than `own`."""
        family, length = (socket.AF_INET, 32) if version == 4 else (socket.AF_INET6, 128)
        return {
            route.get_attr("RTA_DST")
            for route in self._ip.get_routes(family=family)
            if route["dst_len"] == length and route.get_attr("RTA_OIF") not in own
        }

    def nic_address(self, request: Request) -> Answer:
        """Give an interface inside its addresses and its way out."""
        with inside(request["pid"]) as there:
            index = index_inside(there, request["name"])
            for family in request["families"]:
                for address in family["addresses"]:
                    there.addr("add", index=index, address=address, prefixlen=128 if ":" in address else 32)
                if family["gateway"]:
                    _default(there, index, family["gateway"])
        return {}


def _default(there: Any, index: int, gateway: str) -> None:
    if ":" in gateway:
        there.route("add", dst="::/0", oif=index, gateway=gateway)
        return
    there.route("add", dst=f"{gateway}/32", oif=index, scope=253)  # it is in no subnet of the interface
    there.route("add", dst="0.0.0.0/0", oif=index, gateway=gateway)
