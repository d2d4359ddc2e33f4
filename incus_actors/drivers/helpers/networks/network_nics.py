"""Nics of running containers: made, put into the container, limited, and taken out again.

Owns both ends of a pair of interfaces. Part of network_helper.py; must never change an interface of the host that does not
carry the mark of that very nic.
"""

from __future__ import annotations

import array
import errno
import fcntl
import os
import socket
import struct
from typing import Any

from network_bridges import write_sysctl  # type: ignore[import-not-found]
from network_links import PROTO_BOOT, Answer, Links, Refused, Request, index_inside, inside  # type: ignore[import-not-found]

TC_H_ROOT = 0xFFFFFFFF
TBF_HANDLE = 0x10000
TUNSETIFF, TUNSETPERSIST = 0x400454CA, 0x400454CB
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x0002, 0x1000, 0x4000
SIOCETHTOOL, ETHTOOL_GFEATURES, ETHTOOL_SFEATURES = 0x8946, 0x3A, 0x3B
NETIF_F_SG = 1


def make_tap(name: str) -> None:
    """Make an interface that a program of the host will be the other end of; it stays when we close it."""
    with open("/dev/net/tun", "r+b", buffering=0) as device:  # noqa: PTH123
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))
        fcntl.ioctl(device, TUNSETPERSIST, 1)


def _no_offload(name: str) -> None:
    """Have the kernel write checksums and cut packets before an interface gets them. Scattered memory (SG) alone is left to it."""

    def ethtool(*words: int) -> array.array[int]:
        data = array.array("I", words)
        with socket.socket(type=socket.SOCK_DGRAM) as kernel:
            fcntl.ioctl(kernel, SIOCETHTOOL, struct.pack("16sP16x", name.encode(), data.buffer_info()[0]))
        return data

    features = ethtool(ETHTOOL_GFEATURES, 2, *[0] * 8)  # for each 32: changeable, asked for, active, never changed
    ethtool(ETHTOOL_SFEATURES, 2, features[2], NETIF_F_SG, features[6], 0)


class Nics:
    """`pid` in a request is a process in the network namespace of the container."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._ip = links.ip

    def nic_pair(self, request: Request) -> Answer:
        """Make a pair of interfaces and put its end on the host into the bridge; what an earlier start left goes."""
        self._links.link_down({"name": request["host_name"], "mark": request["mark"]})
        self._add_pair(request, self._parent(request), _wanted(request))
        return {}

    def nic_tap(self, request: Request) -> Answer:
        """Make the end of a virtual machine's nic and put it into the bridge; what an earlier start left goes."""
        end, temporary = request["host_name"], request["temporary"]
        self._links.link_down({"name": end, "mark": request["mark"]})
        parent = self._parent(request)
        if self._links.find(end) is not None:
            raise Refused(f'Failed to create the tap interface "{end}": File exists')
        for index in self._ip.link_lookup(ifname=temporary):  # a kill came before its mark
            self._ip.link("del", index=index)
        make_tap(temporary)
        self._finish_end(self._ip.link_lookup(ifname=temporary)[0], request, parent)
        return {}

    def nic_ifb(self, request: Request) -> Answer:
        """Make the intermediate functional block of a nic, unless it is there: what is sent to it comes back as it would be on a wire."""
        from pyroute2.netlink.exceptions import NetlinkError

        name = request["name"]
        link = self._links.find(name)
        if link is None:
            try:
                self._ip.link("add", ifname=name, kind="ifb")
            except NetlinkError as error:
                if error.code == errno.EOPNOTSUPP:
                    raise Refused('Nics of restricted projects need the kernel module "ifb"') from None
                raise
            link = self._links.need(name)
        elif link.get_nested("IFLA_LINKINFO", "IFLA_INFO_KIND") != "ifb":  # one without our mark: a kill came before it
            raise Refused(f'Network interface "{name}" belongs to somebody else')
        self._ip.link("set", index=link["index"], ifalias=request["mark"])
        _no_offload(name)
        _deafen(name)
        self._ip.link("set", index=link["index"], state="up")
        return {}

    def _parent(self, request: Request) -> int:
        if not request["parent"]:
            return 0
        found = self._links.find(request["parent"])
        if found is None:
            mark = '"' if request["kind"] == "bridged" else "'"  # as Incus has it
            raise Refused(f"Parent device {mark}{request['parent']}{mark} doesn't exist")
        return int(found["index"])

    def nic_add(self, request: Request) -> Answer:
        """Put an interface into the network namespace of a process: the other end of `nic_pair`, a macvlan or the parent itself."""
        kind, parent, wanted = request["kind"], self._parent(request), _wanted(request)
        if kind == "physical":
            self._move_in(parent, request, wanted)
        elif kind == "macvlan":
            self._ip.link(
                "add",
                ifname=request["host_name"],
                kind="macvlan",
                link=parent,
                macvlan_mode=request["mode"] or "bridge",
                **wanted,
            )
            self._in_or_gone(self._ip.link_lookup(ifname=request["host_name"])[0], request, {})
        else:
            self._move_in(self._links.need(request["peer"])["index"], request, {})
        return {}

    def _add_pair(self, request: Request, parent: int, wanted: dict[str, Any]) -> None:
        end, peer, temporary = request["host_name"], request["peer"], request["temporary"]
        if self._links.find(end) is not None:
            raise Refused(f'Failed to create the veth interfaces "{end}" and "{peer}": File exists')
        for index in self._ip.link_lookup(ifname=temporary):  # a kill came before its mark
            self._ip.link("del", index=index)
        self._ip.link("add", ifname=temporary, kind="veth", peer={"ifname": peer, **wanted})
        self._finish_end(self._ip.link_lookup(ifname=temporary)[0], request, parent)
        if request["queue"]:
            self._ip.link("set", index=self._ip.link_lookup(ifname=peer)[0], txqlen=request["queue"])

    def _finish_end(self, index: int, request: Request, parent: int) -> None:
        """Give an end that we made its mark, its name and its place; nothing of it stays if that fails."""
        try:
            self._ip.link("set", index=index, ifalias=request["mark"])
            self._ip.link("set", index=index, ifname=request["host_name"])
            if request["mtu"]:
                self._ip.link("set", index=index, mtu=request["mtu"])
            if request["queue"]:
                self._ip.link("set", index=index, txqlen=request["queue"])
            write_sysctl("ipv6", f"conf/{request['host_name']}/accept_ra", "0")
            if parent:
                _deafen(request["host_name"])
                self._ip.link("set", index=index, master=parent)
            self._ip.link("set", index=index, state="up")
        except Exception:
            self._ip.link("del", index=index)
            raise

    def _in_or_gone(self, index: int, request: Request, wanted: dict[str, Any]) -> None:
        """Move an interface that we made; nothing of it stays if it can't be moved."""
        try:
            self._move_in(index, request, wanted)
        except Exception:
            self._ip.link("del", index=index)
            raise

    def _move_in(self, index: int, request: Request, wanted: dict[str, Any]) -> None:
        with inside(request["pid"]) as there:
            if there.link_lookup(ifname=request["name"]):
                raise Refused(f'"{request["name"]}": File exists')
        self._ip.link("set", index=index, net_ns_pid=request["pid"], ifname=request["name"])
        with inside(request["pid"]) as there:
            there.link("set", index=index_inside(there, request["name"]), state="up", **wanted)

    def nic_remove(self, request: Request) -> Answer:
        """Take an interface out again; nothing happens if it is not there. The parent itself gets its own name back."""
        if request["kind"] not in ("physical", "macvlan"):
            link = self._links.find(request["host_name"])
            if link is not None and link.get_attr("IFLA_IFALIAS"):
                self._links.link_down({"name": request["host_name"], "mark": request["mark"]})
            elif link is not None and request["pid"]:  # made by a release that left no marks: taken by its other end
                with inside(request["pid"]) as there:
                    for index in there.link_lookup(ifname=request["name"]):
                        there.link("del", index=index)
            return {}
        home = os.getpid()
        with inside(request["pid"]) as there:
            for index in there.link_lookup(ifname=request["name"]):
                if request["kind"] == "macvlan":
                    there.link("del", index=index)
                else:
                    there.link("set", index=index, state="down")
                    _restore(there, index, request)
                    there.link("set", index=index, net_ns_pid=home, ifname=request["parent"])
        return {}

    def link_restore(self, request: Request) -> Answer:
        """Make an interface that liblxc has given back what it was; nothing happens if it did not come back."""
        link = self._links.find(request["parent"])
        if link is not None:
            _restore(self._ip, link["index"], request)
        return {}

    def nic_tune(self, request: Request) -> Answer:
        """Set the rate towards the instance (bytes per second, 0: none) and the routes to what is behind it."""
        link = self._links.need(request["host_name"])
        if (link.get_attr("IFLA_IFALIAS") or request["mark"]) != request["mark"]:
            raise Refused(f'Network interface "{request["host_name"]}" belongs to somebody else')
        index = link["index"]
        limited = any(q.get_attr("TCA_KIND") == "tbf" for q in self._ip.get_qdiscs(index=index))
        if limited:
            self._ip.tc("del", index=index, handle=TBF_HANDLE, parent=TC_H_ROOT)
        rate = request["rate_bytes"]
        if rate:
            burst = max(rate // 100, 16384)
            # not "add": libvirt gives the interface of a machine a queue of its own choice
            self._ip.tc("replace", "tbf", index, TBF_HANDLE, parent=TC_H_ROOT, rate=rate, burst=burst, latency="100ms")
        if request["bridge"]:
            self._ip.brport("set", index=index, isolated=int(request["isolated"]))
            self._nic_routes(self._links.need(request["bridge"])["index"], request)
        else:
            self._links.set_routes(index, request["routes"])
        return {}

    def nic_unroute(self, request: Request) -> Answer:
        """Remove the routes of a nic over its bridge, which may be gone."""
        link = self._links.find(request["bridge"])
        if link is not None:
            self._nic_routes(link["index"], request)
        return {}

    def _nic_routes(self, index: int, request: Request) -> None:
        """Those of nics differ from those of the network by their protocol, as in Incus."""
        present = self._links.present_routes(index, PROTO_BOOT)
        for route in request["routes"]:
            if route not in present:
                self._links.route("add", index, route, "boot")
        for route in request["gone"]:
            if route in present:
                self._links.route("del", index, route, "boot")


def _deafen(port: str) -> None:
    """Let the host take no packet from a port of a bridge itself: what is sent to 01:80:c2:00:00:0x arrives there, past all rules of the bridge."""
    write_sysctl("ipv6", f"conf/{port}/disable_ipv6", "1")
    write_sysctl("ipv4", f"conf/{port}/rp_filter", "1")  # no route leads back by it


def _restore(ip: Any, index: int, request: Request) -> None:
    was = {key: value for key, value in request["was"].items() if value}
    if was:
        ip.link("set", index=index, **was)


def _wanted(request: Request) -> dict[str, Any]:
    wanted = {"address": request["hwaddr"], "mtu": request["mtu"]}
    return {key: value for key, value in wanted.items() if value}
