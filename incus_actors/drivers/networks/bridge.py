"""The networks of this machine: bridges with address, firewall, DHCP and DNS; parents of macvlan and physical ones.

Owns `<dir>/networks/<name>`, the interfaces that carry this daemon's mark and the nftables tables with its digest.
Called by NetworkActor. Everything says what shall be and may be repeated; must never touch an interface, a table or a
process that it did not make.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import json
import logging
import os
import shutil
import socket
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec import Struct, field

from incus_actors import lazy
from incus_actors.domain.networks.acls import Acl
from incus_actors.domain.networks.forwards import Lead
from incus_actors.domain.networks.static_addresses import StaticAddresses
from incus_actors.drivers.base import Availability, DriverError
from incus_actors.drivers.commands import missing
from incus_actors.drivers.networks import nft, tracking
from incus_actors.drivers.networks.network_helper import NetworkHelper, library_directory
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import is_true
from incus_actors.model.network_values import Network, address_of, items, subnet_of

with lazy.imports():
    from incus_actors.drivers.networks import dnsmasq, links, lost_tables
    from incus_actors.drivers.networks.claims import claims
    from incus_actors.drivers.networks.dnsmasq import Dnsmasq, Lease

log = logging.getLogger(__name__)

MTU_DEFAULT: Final = 1500
_STATE: Final = "network.json"


class NetworkSpec(Struct, frozen=True):
    """One network on this member. `hwaddr` is used unless `bridge.hwaddr` is configured, for a new bridge or in its place.
    `hosts`: file name → dnsmasq's line of a nic. `leads`: what its forwards are in the firewall; `hairpin`: the host's
    ends of nics that they may lead back to. `acls`: the access control lists that it names. `static`: of the whole cluster."""

    name: str
    type: str
    config: Mapping[str, str]
    hwaddr: str = ""
    hosts: Mapping[str, str] = field(default_factory=dict)
    leads: tuple[Lead, ...] = ()
    acls: tuple[Acl, ...] = ()
    hairpin: tuple[str, ...] = ()
    static: StaticAddresses = StaticAddresses()


class NetworkDriver:
    """`directory` is $INCUS_DIR; `helper` is shared with whoever else changes interfaces."""

    def __init__(self, directory: Path, helper: NetworkHelper | None = None) -> None:
        self._directory = directory / "networks"
        self._instances = directory / "instances"
        self.digest = hashlib.sha256(str(directory.resolve()).encode()).hexdigest()[:10]
        self.mark = f"incus-actors {self.digest}"
        self.helper = NetworkHelper() if helper is None else helper
        self._reserved: dict[str, dict[str, str]] = {}  #: by network: what the kernel was told of static addresses

    def availability(self) -> Availability:
        """Return whether managed networks work here; looks, changes nothing."""
        if os.geteuid() != 0:
            return Availability(False, "managed networks need root")
        if library_directory() is None:
            return Availability(False, "the Python library pyroute2 is not installed")
        lacking = missing("nft", "dnsmasq")
        if lacking:
            return Availability(False, f"not installed: {', '.join(lacking)} (Debian: nftables, dnsmasq-base)")
        return Availability(True)

    def directory_of(self, name: str) -> Path:
        """Return where the files of a network are."""
        return self._directory / name

    def other_subnets(self, name: str) -> dict[str, list[Network]]:
        """Return interface → subnets that this machine has an address in, without those of the bridge `name`."""
        interfaces = {link.index: link.name for link in links.links() if link.name != name}
        found: dict[str, list[Network]] = {}
        for one in links.addresses():
            if one.index in interfaces and one.scope == "global":
                subnet = ipaddress.ip_network(f"{one.address}/{one.prefix}", strict=False)
                found.setdefault(interfaces[one.index], []).append(subnet)
        return found

    # -- one network --------------------------------------------------------------------------------------------------

    async def ensure(self, spec: NetworkSpec) -> list[str]:
        """Make it what the spec says, without its DHCP and DNS; return what could not be done but is no failure.

        Raises DriverError, BadRequestError.
        """
        available = self.availability()
        if spec.type == "bridge":
            if not available.available:
                raise DriverError(f"Managed networks don't work here: {available.reason}")
            return await self._ensure_bridge(spec)
        await self._ensure_parent(spec)
        return []

    async def _ensure_bridge(self, spec: NetworkSpec) -> list[str]:
        config = spec.config
        directory = self._make_directory(spec.name)
        state = _read_state(directory)
        external = items(config.get("bridge.external_interfaces"))
        release = [name for name in state.get("external", []) if name not in external]
        # Written before it is done: after a kill it is better to know too many of our own than too few.
        fixed = bool(config.get("bridge.hwaddr"))
        was_fixed = fixed or bool(state.get("fixed_hwaddr"))
        all_external = sorted({*external, *release})
        _write_state(directory, {"type": spec.type, "external": all_external, "fixed_hwaddr": was_fixed})
        request = {
            "name": spec.name,
            "mark": self.mark,
            "temporary": self._temporary,
            "mtu": int(config.get("bridge.mtu") or MTU_DEFAULT),
            "hwaddr": (config.get("bridge.hwaddr") or spec.hwaddr).lower(),
            "fixed_hwaddr": was_fixed,
            "addresses": [a for a in (_address(config, 4), _address(config, 6)) if a],
            "routes": [*items(config.get("ipv4.routes")), *items(config.get("ipv6.routes"))],
            "ipv6": _address(config, 6) != "",
            "route4": _routed(config, 4),
            "route6": _routed(config, 6),
            "external": external,
            "release": release,
            "hairpin": spec.hairpin,
        }
        answer = await self.helper.call("bridge_up", request)
        try:
            await self._load_tables(spec)
        except BaseException:
            if answer["created"]:
                await self.helper.call("bridge_down", self._down(spec.name, external))
                shutil.rmtree(directory, ignore_errors=True)
            raise
        _write_state(directory, {"type": spec.type, "external": external, "fixed_hwaddr": fixed})
        return [str(problem) for problem in answer["problems"]]

    async def _load_tables(self, spec: NetworkSpec) -> None:
        rules = nft.ruleset(nft.table_name(self.digest, spec.name), spec.name, spec.config, spec.leads, spec.acls)
        await nft.apply(self.directory_of(spec.name) / "nft.rules", rules)
        await self._watch_tenants(spec)

    async def _watch_tenants(self, spec: NetworkSpec) -> None:
        given = self.leases(spec.name)
        leases = [(lease.address, lease.hwaddr) for lease in given if lease.hwaddr]
        reserved = dnsmasq.reservations(spec.hosts.values(), given)
        table = nft.table_name(self.digest, spec.name)
        counted = tracking.connections(table, spec.name, spec.config, tracking.connections_share())
        known = nft.owners(table, spec.name, spec.config, leases) + nft.stations(table, spec.name, spec.config)
        known += claims(table, spec.name, spec.config)
        try:
            await nft.load(known + nft.reserve(table, reserved) + counted)
            self._reserved[spec.name] = reserved
        except DriverError as error:  # an old nft; who has no tenants misses nothing
            log.warning("tenants on network %s can take others' addresses and connections: %s", spec.name, error)

    async def _ensure_parent(self, spec: NetworkSpec) -> None:
        parent = spec.config.get("parent", "")
        if not _exists(parent):
            raise BadRequestError(f'Parent interface "{parent}" not found', status=500)
        directory = self._make_directory(spec.name)
        vlan = spec.config.get("vlan", "")
        made = _read_state(directory).get("vlan", "")
        name = f"{parent}.{vlan}" if vlan else ""
        if made and made != name:
            await self.helper.call("link_down", {"name": made, "mark": self.mark})
        _write_state(directory, {"type": spec.type, "vlan": name})
        if name:
            request = {"name": name, "parent": parent, "vlan": int(vlan), "mark": self.mark}
            await self.helper.call("vlan_up", request)

    def _make_directory(self, name: str) -> Path:
        directory = self.directory_of(name)
        directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        return directory

    async def remove(self, name: str) -> None:
        """Remove all that we have made for a network of this name. Idempotent. Raises DriverError."""
        directory = self.directory_of(name)
        state = _read_state(directory)
        self._reserved.pop(name, None)
        await Dnsmasq(directory).stop()
        if state.get("vlan"):
            await self.helper.call("link_down", {"name": state["vlan"], "mark": self.mark})
        if state.get("type", "bridge") == "bridge" and library_directory() is not None:
            await self.helper.call("bridge_down", self._down(name, state.get("external", [])))
            if not missing("nft"):
                table = nft.table_name(self.digest, name)
                for one in (table, nft.stations_table(table)):
                    await nft.remove("bridge", one)
                for one in (table, tracking.connections_table(table)):
                    await nft.remove("inet", one)
        await asyncio.to_thread(shutil.rmtree, directory, True)

    def _down(self, name: str, external: list[str]) -> dict[str, Any]:
        return {"name": name, "mark": self.mark, "temporary": self._temporary, "release": external}

    @property
    def _temporary(self) -> str:
        return f"ia{self.digest}"

    async def made(self) -> set[str]:
        """Return the names of all networks that have left anything on this machine."""
        found = {path.name for path in self._directory.iterdir()} if self._directory.is_dir() else set()
        return found | set(await nft.tables_of(self.digest))

    # -- tables that others remove ------------------------------------------------------------------------------------

    def watch_tables(self, lost: Callable[[], None]) -> Callable[[], None]:
        """Call `lost` whenever a table may have been removed by somebody else; return how to end that."""
        try:
            return nft.watch(lost)
        except OSError as error:
            level = logging.WARNING if os.geteuid() == 0 else logging.DEBUG  # others have no tables
            log.log(level, "tables of nftables won't come back if somebody removes them: %s", error)
            return lambda: None

    async def restore_nics(self) -> list[str]:
        """Give the nics of running instances the rules that this release has for them, whatever has happened to them while no daemon was
        there; return what has failed."""
        files = await asyncio.to_thread(self._notes, "nics.json")
        return await lost_tables.restore(files, ()) if files else []

    async def restore_tables(self, specs: Iterable[NetworkSpec]) -> list[str]:
        """Bring back the tables that these networks and the instances have lost; return what has failed. Raises DriverError."""
        there, problems = await nft.tables(), []
        for spec in specs:
            table = nft.table_name(self.digest, spec.name)
            wanted = {f"inet {table}", f"inet {tracking.connections_table(table)}", f"bridge {table}"}
            if spec.type == "bridge" and not {*wanted, f"bridge {nft.stations_table(table)}"} <= there:
                log.warning("network %s has lost tables of nftables: they are made again", spec.name)
                try:
                    await self._load_tables(spec)
                except (DriverError, OSError) as error:
                    problems.append(f"{spec.name}: {error}")
        files = await asyncio.to_thread(self._notes, "nics.json", "nat.nft")
        return problems + (await lost_tables.restore(files, there) if files else [])

    def _notes(self, *names: str) -> list[Path]:
        return [path for name in names for path in self._instances.glob(f"*/{name}")]

    # -- DHCP and DNS -------------------------------------------------------------------------------------------------

    def process(self, name: str) -> Dnsmasq:
        """Return the handle of a network's dnsmasq."""
        return Dnsmasq(self.directory_of(name))

    async def serve(self, process: Dnsmasq, spec: NetworkSpec) -> bool:
        """Have dnsmasq run as the network wants it, or not at all; return whether it runs. Raises DriverError."""
        if spec.type != "bridge" or not dnsmasq.wanted(spec.config):
            await process.stop()
            return False
        argv = dnsmasq.arguments(self.directory_of(spec.name), spec.name, spec.config)
        own = dnsmasq.claims_of(spec.hosts.values())
        given = self.leases(spec.name) if own or spec.static.addresses else []
        leases = {one.address: one.hwaddr for one in given}
        hosts = dnsmasq.without(spec.hosts, spec.static.waiting(leases, own))
        hosts |= dnsmasq.withholding(spec.static.withheld(leases, own))
        await process.ensure(argv, spec.config.get("raw.dnsmasq", ""), hosts)
        if address := address_of(spec.config.get("ipv4.address")):
            try:
                process.free_addresses(spec.name, address, spec.static.forfeited(leases, own))
            except DriverError as error:  # they run out by themselves
                log.warning("network %s: %s", spec.name, error)
        await self._reserve(spec, given)
        return True

    async def _reserve(self, spec: NetworkSpec, leases: list[Lease]) -> None:
        """Tell the bridge's rules of static addresses, if it has such rules and they know others."""
        reserved = dnsmasq.reservations(spec.hosts.values(), leases)
        if self._reserved.get(spec.name, reserved) != reserved:
            try:
                await nft.load(nft.reserve(nft.table_name(self.digest, spec.name), reserved))
                self._reserved[spec.name] = reserved
            except DriverError as error:  # a table that is lost is made again, with these
                log.warning("network %s: %s", spec.name, error)

    def is_contested(self, spec: NetworkSpec) -> bool:
        """Return whether the bridge's rules lack a static address: as long as somebody else has a lease of it."""
        told = self._reserved.get(spec.name)
        return told is not None and told != dnsmasq.reservations(spec.hosts.values(), ())

    def leases(self, name: str) -> list[Lease]:
        """Return the leases that were given out here."""
        return dnsmasq.read_leases(self.directory_of(name))

    async def station_of(self, name: str, address: str) -> str:
        """Return the MAC address of who has said within the last hour to have an IPv4 address here, and is no tenant; else "". Raises DriverError."""
        return await nft.station_of(nft.table_name(self.digest, name), address)

    async def close(self) -> None:
        """Let go; networks and dnsmasq go on."""
        await self.helper.close()


def _address(config: Mapping[str, str], version: int) -> str:
    value = config.get(f"ipv{version}.address")
    return value or "" if subnet_of(value) is not None else ""


def _routed(config: Mapping[str, str], version: int) -> bool:
    return bool(_address(config, version)) and is_true(config.get(f"ipv{version}.routing") or "true")


def _exists(name: str) -> bool:
    try:
        socket.if_nametoindex(name)
    except OSError:
        return False
    return True


def _read_state(directory: Path) -> dict[str, Any]:
    try:
        found = json.loads((directory / _STATE).read_text())
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}


def _write_state(directory: Path, state: Mapping[str, Any]) -> None:
    temporary = directory / f"{_STATE}.new"
    temporary.write_text(json.dumps(state))
    temporary.replace(directory / _STATE)
