"""Nics of running containers: what is plugged in, plugging in and out, rates and filters.

Owns the file `nics.json` in the directory of an instance, which says what its network namespace was given, also to a
daemon that comes later, and the nftables tables of single nics. Called by drivers/lxc/driver.py; interfaces are changed by
the network helper. Must never touch an interface that is not in the file.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, Protocol
from weakref import WeakValueDictionary

from incus_actors import lazy
from incus_actors.domain.networks.networks import slaac_address
from incus_actors.domain.networks.nic_filters import SHARED
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.lxc import device_notes, routed
from incus_actors.drivers.lxc.config import (
    PAIRED,
    host_interface,
    ifb_interface,
    inside_name,
    nic_parent,
    peer_interface,
    temporary_interface,
)
from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.networks.nic_tables import IFB, OWNER, PROJECT, filters_of, nic_rules, rates_bytes, table_of
from incus_actors.model.config_values import is_true
from incus_actors.model.network_values import items, parse_address, parse_hwaddr, parse_network

with lazy.imports():
    from incus_actors.drivers.networks import links

log = logging.getLogger(__name__)

Nic = Mapping[str, str]

_UNFINISHED: Final = "unfinished"  #: in the file: it is being tuned, and may have what it had or what it is to get
_COMING: Final = "coming"  #: in the file: half made or half gone; as no wanted nic has this, it is taken out
#: What can change without taking the nic out.
_TUNED: Final = (
    "limits.ingress",
    "limits.egress",
    "limits.max",
    "limits.priority",
    "security.port_isolation",
    "security.mac_filtering",
    "security.ipv4_filtering",
    "security.ipv6_filtering",
    "ipv4.address",
    "ipv6.address",
    "ipv4.routes",
    "ipv6.routes",
    SHARED,
    PROJECT,
    IFB,
    _UNFINISHED,
)
_PLUGGED: Final = "plugged"  #: in the file: it came while the container ran, so liblxc does not know of it
#: In the file, of an interface of the host: what it was like there.
_WAS: Final = ("was.hwaddr", "was.mtu")
_MADE: Final = ("nictype", "parent", "name", "hwaddr", "mtu", "vlan", "mode", "queue.tx.length", *routed.OPTIONS)
_turns: Final[WeakValueDictionary[Path, asyncio.Lock]] = WeakValueDictionary()


def nics_of(spec: InstanceSpec) -> dict[str, dict[str, str]]:
    """Return what matters of the nics of an instance, with what its volatile keys add. Raises DriverError for a value that
    can't be put into a rule or a request."""
    found = {}
    for name, device in sorted(spec.devices.items()):
        if device.get("type") != "nic":
            continue
        nic = {key: device[key] for key in (*_MADE, *_TUNED) if device.get(key)}
        nic["name"] = inside_name(spec, name)
        nic["host_name"] = host_interface(spec, name)
        nic[OWNER] = hashlib.sha256(f"{spec.instance_dir}/{name}".encode()).hexdigest()[:20]
        if SHARED in nic:
            nic[PROJECT], nic[IFB] = spec.project, ifb_interface(nic[OWNER])
        hwaddr = device.get("hwaddr") or spec.config.get(f"volatile.{name}.hwaddr", "")
        if hwaddr:
            nic["hwaddr"] = hwaddr
        try:
            found[name] = _parsed(nic)
        except ValueError as error:
            raise DriverError(f'Failed to start device "{name}": {error}') from None
    return found


def _parsed(nic: Nic) -> dict[str, str]:
    """Return a nic whose values are written anew from what they mean. Raises ValueError."""
    found = dict(nic)
    if "hwaddr" in nic:
        found["hwaddr"] = parse_hwaddr(nic["hwaddr"])
    for version in (4, 6):
        address, routes = nic.get(f"ipv{version}.address", "none"), nic.get(f"ipv{version}.routes")
        if nic["nictype"] == routed.KIND:
            found[f"ipv{version}.address"] = ",".join(routed.addresses(nic, version))
        elif address != "none":
            found[f"ipv{version}.address"] = str(parse_address(address))
        if routes:
            found[f"ipv{version}.routes"] = ",".join(str(parse_network(route)) for route in items(routes))
    if nic.get(SHARED, "none") != "none":
        found[SHARED] = ",".join(str(parse_address(address)) for address in items(nic[SHARED]))
    for key in ("mtu", "limits.priority", "queue.tx.length", "vlan"):
        if key in nic:
            found[key] = str(int(nic[key]))
    return found


def note(spec: InstanceSpec, nics: Mapping[str, Nic]) -> None:
    """Record what a running container has."""
    device_notes.write(_file(spec), nics)


def noted(spec: InstanceSpec) -> dict[str, dict[str, str]]:
    """Return what a running container has."""
    return device_notes.read(_file(spec))


def _file(spec: InstanceSpec) -> Path:
    return spec.instance_dir / "nics.json"


def _turn(spec: InstanceSpec) -> asyncio.Lock:
    """Return what is held while the nics of an instance change: its root ends or reboots it whenever he likes."""
    return _turns.setdefault(spec.instance_dir, asyncio.Lock())


def _made(nic: Nic) -> dict[str, str]:
    return {key: value for key, value in _asked(nic).items() if key not in _TUNED or key in routed.fixed(nic)}


def _asked(nic: Nic) -> dict[str, str]:
    """Return a nic without what only we note."""
    return {key: value for key, value in nic.items() if key not in (_PLUGGED, OWNER, *_WAS)}


async def _as_it_was(helper: NetworkHelper, nic: Nic) -> dict[str, str]:
    """Return what must be noted of an interface of the host before it is given away. Raises DriverError."""
    if nic["nictype"] != "physical":
        return {}
    found = await helper.call("link_facts", {"name": nic_parent(nic)})
    return {"was.hwaddr": str(found["hwaddr"]), "was.mtu": str(found["mtu"])}


async def _check_not_the_bridge(nic: Nic) -> None:
    """Raise DriverError if a stranger has the MAC address of his bridge, or the one that its link-local address was made of: the rules let
    him say what is made of his own, so he would speak as everybody's router."""
    if SHARED not in nic or "hwaddr" not in nic:
        return
    await links.look()
    bridge = {link.index: link.hwaddr for link in links.links() if link.name == nic["parent"]}
    own = slaac_address(parse_network("fe80::/64"), nic["hwaddr"])
    if nic["hwaddr"] in bridge.values() or any(one.index in bridge and one.address == own for one in links.addresses()):
        raise DriverError(f'MAC address "{nic["hwaddr"]}" belongs to the network itself: choose another "hwaddr"')


async def prepare(helper: NetworkHelper, spec: InstanceSpec) -> None:
    """Before an instance starts: record its nics, make the pairs that a container gets one end of, or what a machine's nics
    end in. Raises DriverError."""
    async with _turn(spec):
        await _clear(helper, spec)  # after a reboot it may have other nics than those that are noted
        await _prepare(helper, spec)


async def _prepare(helper: NetworkHelper, spec: InstanceSpec) -> None:
    nics = nics_of(spec)
    note(spec, nics)
    for name, nic in nics.items():
        try:
            await _check_not_the_bridge(nic)
            was = await _as_it_was(helper, nic)
            if was:
                nics[name] = {**nic, **was}
                note(spec, nics)
            if spec.type == "virtual-machine":
                await make_tap(helper, nic)
            elif nic["nictype"] in PAIRED:
                await helper.call("nic_pair", _request(nic, 0))
            await routed.connect(helper, nic, _mark(nic))
            await _tune(helper, nic)
        except DriverError as error:
            raise DriverError(f'Failed to start device "{name}": {error}') from error


async def limit_again(helper: NetworkHelper, spec: InstanceSpec) -> None:
    """Set the rates towards a running machine anew: libvirt removes them from the interfaces that it opens. Raises DriverError."""
    for nic in noted(spec).values():
        if rates_bytes(nic)[0]:
            await _tune(helper, nic)


class Hands(Protocol):
    """What gives a running instance a nic and takes it away; both raise DriverError."""

    async def give(self, name: str, nic: Nic) -> None:
        """Plug it in."""

    async def take(self, name: str, nic: Nic) -> None:
        """Take it out; nothing happens if it is not there."""


class _OfContainer:
    """By way of the network namespace of its init."""

    def __init__(self, helper: NetworkHelper, pid: int) -> None:
        self._helper = helper
        self._pid = pid

    async def give(self, name: str, nic: Nic) -> None:
        if nic["nictype"] not in PAIRED:
            await self._helper.call("nic_add", _request(nic, self._pid))
            return
        await self._helper.call("nic_pair", _request(nic, 0))
        try:
            await load_filters(self._helper, nic)
            await self._helper.call("nic_add", _request(nic, self._pid))
            await routed.connect(self._helper, nic, _mark(nic), self._pid)
        except DriverError:
            await self.take(name, nic)
            raise

    async def take(self, name: str, nic: Nic) -> None:
        await self._helper.call("nic_remove", _request(nic, self._pid))


async def load_filters(helper: NetworkHelper, nic: Nic) -> None:
    """Have the filters of a nic in force before a running instance gets it. Raises DriverError."""
    if filters_of(nic):
        await _load_rules(helper, nic)


async def _load_rules(helper: NetworkHelper, nic: Nic) -> None:
    if IFB in nic:
        await helper.call("nic_ifb", {"name": nic[IFB], "mark": _mark(nic)})
    await nft.load(nic_rules(nic))


async def _remove_ifb(helper: NetworkHelper, nic: Nic) -> None:
    if IFB in nic:
        await helper.call("link_down", {"name": nic[IFB], "mark": _mark(nic)})


async def make_tap(helper: NetworkHelper, nic: Nic) -> None:
    """Make what a machine's nic ends in on the host. Raises DriverError."""
    if nic["nictype"] in PAIRED:
        await helper.call("nic_tap", _request(nic, 0))


async def remove_tap(helper: NetworkHelper, nic: Nic) -> None:
    """Remove it. Raises DriverError."""
    if nic["nictype"] in PAIRED:
        await helper.call("nic_remove", _request(nic, 0))


async def plug(helper: NetworkHelper, spec: InstanceSpec, pid: int, hands: Hands | None = None) -> None:
    """Give a running container (by its init's pid), or what `hands` belong to, exactly the nics of `spec`: first out, then in,
    then tuned.

    Raises DriverError; what was done until then is recorded.
    """
    async with _turn(spec):
        await _plug(helper, spec, hands or _OfContainer(helper, pid))


async def _plug(helper: NetworkHelper, spec: InstanceSpec, hands: Hands) -> None:
    wanted, there = nics_of(spec), noted(spec)
    for name in [name for name, nic in there.items() if _made(wanted.get(name, {})) != _made(nic)]:
        note(spec, {**there, name: {**there[name], _COMING: "1"}})
        try:
            await hands.take(name, there[name])  # first: until then it needs its filters
        except DriverError:
            note(spec, there)
            raise
        await _untune(helper, there[name])
        del there[name]
        note(spec, there)
    for name, nic in [*_losing_routes(there, wanted), *wanted.items()]:
        before = there.get(name, {})
        if _asked(before) == _asked(nic):
            continue
        try:
            if name not in there:
                await _check_not_the_bridge(nic)
                was = await _as_it_was(helper, nic)
                await _give(helper, hands, spec, there, name, nic)
                before = there[name] = {**_made(nic), **was, OWNER: nic[OWNER], _PLUGGED: "1"}
            nic = {**_asked(nic), **{key: before[key] for key in (_PLUGGED, OWNER, *_WAS) if key in before}}
            note(spec, {**there, name: _between(before, nic)})
            await _tune(helper, nic, before)
        except DriverError as error:
            raise DriverError(f'Failed to start device "{name}": {error}') from error
        there[name] = nic
        note(spec, there)


def _losing_routes(there: Mapping[str, Nic], wanted: Mapping[str, Nic]) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the nics that lose a route, with only those that they keep. They come first: another one may get it."""
    for name, old in there.items():
        new, had = wanted[name], set(routed.others(old))
        if had.difference(routed.others(new)):
            keys = new.keys() & {"ipv4.routes", "ipv6.routes"}
            yield name, {**new, **{key: ",".join(one for one in items(new[key]) if one in had) for key in keys}}


def _between(old: Nic, new: Nic) -> Nic:
    """Return what is noted of a nic before it is tuned: whoever comes after a failure or a kill removes all that it may have."""
    routes = {
        key: ",".join(dict.fromkeys([*items(old.get(key)), *items(new.get(key))]))
        for key in ("ipv4.routes", "ipv6.routes")
        if old.get(key)
    }
    return {**old, **new, **routes, _UNFINISHED: "1"}


async def _give(
    helper: NetworkHelper, hands: Hands, spec: InstanceSpec, there: Mapping[str, Nic], name: str, nic: Nic
) -> None:
    if nic["nictype"] in PAIRED:
        note(spec, {**there, name: {**nic, _COMING: "1"}})
    try:
        await hands.give(name, nic)
    except DriverError:
        await _remove_rules(helper, nic)
        note(spec, there)
        raise


async def release(helper: NetworkHelper, spec: InstanceSpec, pid: int, *, undo: bool = False) -> None:
    """Before a container ends: give back interfaces of the host that liblxc would not give back. `undo`: it runs on after all."""
    hands = _OfContainer(helper, pid)
    for name, nic in noted(spec).items():
        if nic.get("nictype") == "physical" and _PLUGGED in nic:
            try:
                await (hands.give if undo else hands.take)(name, nic)
            except DriverError as error:
                log.warning("%s: %s of %s does not come back: %s", spec.name, nic["parent"], name, error)


async def ended(helper: NetworkHelper, spec: InstanceSpec) -> None:
    """The container is gone: remove what its nics leave on the host."""
    async with _turn(spec):
        if await _clear(helper, spec):
            _file(spec).unlink(missing_ok=True)


async def _clear(helper: NetworkHelper, spec: InstanceSpec) -> bool:
    """Return whether nothing is left of the nics that are noted."""
    for name, nic in noted(spec).items():
        try:
            if nic.get("nictype") in PAIRED:
                await helper.call("nic_remove", _request(nic, 0))
            elif "was.mtu" in nic:
                await helper.call("link_restore", _request(nic, 0))
            await _untune(helper, nic)
        except DriverError as error:  # the next start, or the next look, tries again
            log.warning("%s: what nic %s leaves can't be removed: %s", spec.name, name, error)
            return False
    return True


def _mark(nic: Nic) -> str:
    return f"incus-actors nic {nic.get(OWNER, '')}"


def _request(nic: Nic, pid: int) -> dict[str, Any]:
    return {
        "kind": nic["nictype"],
        "host_name": nic["host_name"],
        "peer": peer_interface(nic["host_name"]),
        "temporary": temporary_interface(nic["host_name"]),
        "mark": _mark(nic),
        "name": nic["name"],
        "parent": nic_parent(nic),
        "hwaddr": nic.get("hwaddr", ""),
        "mtu": int(nic.get("mtu") or 0),
        "mode": nic.get("mode", ""),
        "queue": int(nic.get("queue.tx.length") or 0),
        "was": {"address": nic.get("was.hwaddr", ""), "mtu": int(nic.get("was.mtu") or 0)},
        "pid": pid,
    }


# -- rates and filters ------------------------------------------------------------------------------------------------


def _tuned(nic: Nic) -> bool:
    return any(nic.get(key) for key in _TUNED if not key.endswith(".address"))


async def _tune(helper: NetworkHelper, nic: Nic, old: Nic | None = None) -> None:
    if nic.get("nictype") not in PAIRED or not (_tuned(nic) or _tuned(old or {})):
        return
    ingress, _ = rates_bytes(nic)
    request = {
        "host_name": nic["host_name"],
        "mark": _mark(nic),
        "rate_bytes": ingress,
        "isolated": is_true(nic.get("security.port_isolation")),
        **_routes(nic, old or {}),
    }
    await helper.call("nic_tune", request)
    await _load_rules(helper, nic)
    if old and IFB not in nic:
        await _remove_ifb(helper, old)


def _routes(nic: Nic, old: Nic) -> dict[str, Any]:
    """Return the routes to what is behind a nic, those that go, and the bridge that they lead over: what is a port of a
    bridge never hears the answers to its ARP requests."""
    wanted, before = routed.others(nic), routed.others(old)
    bridge = nic_parent(nic) if nic.get("nictype") == "bridged" else ""
    return {"bridge": bridge, "routes": wanted, "gone": [route for route in before if route not in wanted]}


async def _untune(helper: NetworkHelper, nic: Nic) -> None:
    """Remove the tables and routes of a nic that goes; its end on the host takes its rate along."""
    if nic.get("nictype") == "bridged" and (nic.get("ipv4.routes") or nic.get("ipv6.routes")):
        await helper.call("nic_unroute", _routes({**nic, "ipv4.routes": "", "ipv6.routes": ""}, nic))
    await routed.disconnect(helper, nic, _mark(nic))
    await _remove_rules(helper, nic)


async def _remove_rules(helper: NetworkHelper, nic: Nic) -> None:
    if not _may_have_tables(nic):
        return
    there = await nft.tables()
    table = table_of(nic)
    for family in ("netdev", "bridge"):
        if f"{family} {table}" in there:
            await nft.remove(family, table)
    await _remove_ifb(helper, nic)


def _may_have_tables(nic: Nic) -> bool:
    return nic.get("nictype") in PAIRED and any(
        nic.get(key) for key in _TUNED if not key.endswith((".address", ".routes"))
    )
