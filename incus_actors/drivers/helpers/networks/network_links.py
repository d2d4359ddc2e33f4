"""Network interfaces of this machine, one by one: found, made, removed; their addresses and routes.

Owns what bridges (network_bridges.py) and nics (network_nics.py) have in common. Part of network_helper.py; must never remove an
interface that does not carry the daemon's mark.
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

Request = dict[str, Any]
Answer = dict[str, Any]

PROTO_BOOT = 3
PROTO_STATIC = 4
RT_SCOPE_UNIVERSE = 0
RT_SCOPE_LINK = 253


class Refused(Exception):  # noqa: N818 - an answer
    """What the user reads."""


class Links:
    """`ip` is a pyroute2.IPRoute of the daemon's network namespace."""

    def __init__(self, ip: Any) -> None:
        self.ip = ip

    def find(self, name: str) -> Any:
        """Return the link message of an interface, None if there is none."""
        with _unless_gone():
            for index in self.ip.link_lookup(ifname=name):
                return self.ip.get_links(index)[0]
        return None

    def need(self, name: str) -> Any:
        """Return the link message of an interface that must exist."""
        link = self.find(name)
        if link is None:
            raise Refused(f'Network interface "{name}" not found')
        return link

    def owned(self, request: Request) -> Answer:
        """Return the names of all interfaces with our mark."""
        names = [
            link.get_attr("IFLA_IFNAME")
            for link in self.ip.get_links()
            if (link.get_attr("IFLA_IFALIAS") or "") == request["mark"]
        ]
        return {"names": sorted(names)}

    def exists(self, request: Request) -> Answer:
        """Return whether there is an interface of this name."""
        return {"exists": self.find(request["name"]) is not None}

    def link_facts(self, request: Request) -> Answer:
        """Return MAC address and MTU of an interface of the host, nothing if there is none."""
        link = self.find(request["name"])
        if link is None:
            return {"hwaddr": "", "mtu": 0}
        return {"hwaddr": link.get_attr("IFLA_ADDRESS") or "", "mtu": link.get_attr("IFLA_MTU") or 0}

    def vlan_up(self, request: Request) -> Answer:
        """Make the VLAN interface of a parent, unless it is there; return whether we made it."""
        if self.find(request["name"]) is not None:
            return {"created": False}
        parent = self.find(request["parent"])
        if parent is None:
            raise Refused(f'Parent interface "{request["parent"]}" not found')
        self.ip.link("add", ifname=request["name"], kind="vlan", link=parent["index"], vlan_id=request["vlan"])
        index = self.ip.link_lookup(ifname=request["name"])[0]
        self.ip.link("set", index=index, ifalias=request["mark"])
        self.ip.link("set", index=index, state="up")
        return {"created": True}

    def link_down(self, request: Request) -> Answer:
        """Remove an interface of ours; nothing happens if there is none, or one of somebody else."""
        link = self.find(request["name"])
        if link is not None and link.get_attr("IFLA_IFALIAS") == request["mark"]:
            with _unless_gone():
                self.ip.link("del", index=link["index"])
        return {}

    # -- addresses and routes -------------------------------------------------------------------------------------------

    def set_addresses(self, index: int, wanted: list[str]) -> None:
        """Give an interface these addresses, and no others but link-local ones."""
        present = {
            f"{a.get_attr('IFA_LOCAL') or a.get_attr('IFA_ADDRESS')}/{a['prefixlen']}"
            for a in self.ip.get_addr(index=index)
            if a["scope"] == RT_SCOPE_UNIVERSE
        }
        for address in wanted:
            if address not in present:
                self._address("add", index, address)
        for address in present - set(wanted):
            self._address("del", index, address)

    def _address(self, verb: str, index: int, text: str) -> None:
        address, _, prefix = text.partition("/")
        self.ip.addr(verb, index=index, address=address, prefixlen=int(prefix))

    def present_routes(self, index: int, protocol: int) -> set[str]:
        """Return the destinations of the routes over an interface that were made under this protocol."""
        return {
            f"{r.get_attr('RTA_DST')}/{r['dst_len']}"
            for r in self.ip.get_routes(oif=index)
            if r["proto"] == protocol and r.get_attr("RTA_DST")
        }

    def set_routes(self, index: int, wanted: list[str]) -> None:
        """Have these static routes over an interface, and no others."""
        present = self.present_routes(index, PROTO_STATIC)
        for route in wanted:
            if route not in present:
                self.route("add", index, route, "static")
        for route in present - set(wanted):
            self.route("del", index, route, "static")

    def route(self, verb: str, index: int, route: str, protocol: str) -> None:
        """Add or delete (`verb`) one."""
        scope = {} if ":" in route else {"scope": RT_SCOPE_LINK}
        self.ip.route(verb, dst=route, oif=index, proto=protocol, **scope)


@contextmanager
def _unless_gone() -> Iterator[None]:
    """End the block quietly if its interface has just gone: the kernel removes those of a container that has ended, whenever it gets to it."""
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        yield
    except NetlinkError as error:
        if error.code != errno.ENODEV:
            raise


@contextmanager
def inside(pid: int) -> Iterator[Any]:
    """Give a pyroute2.IPRoute of the network namespace of a process. Only a thread that ends goes in: it opens the
    socket, and a socket stays in the namespace that it was opened in."""
    from pyroute2.iproute.linux import NetNS

    with NetNS(f"/proc/{pid}/ns/net", flags=0) as there:
        yield there


def index_inside(there: Any, name: str) -> int:
    """Return the index of an interface that an instance was just given. Raises Refused: its root may have been quicker."""
    for index in there.link_lookup(ifname=name):
        return int(index)
    raise Refused(f'Interface "{name}" was renamed or removed in the instance while it was plugged in')
