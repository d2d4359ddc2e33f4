"""What an InstanceActor does for its instance's nics: volatile keys, working networks, no conflicts, host names.

Owns no state; called by actors/instances/instance.py before a start, before nics are plugged in, and after either.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from incus_actors.actors.host import Host
from incus_actors.actors.networks.messages import NETWORKS_PATH, CollectLeases, NicsReady
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.commit import until_unchanged
from incus_actors.domain.networks import nic_conflicts, nic_filters
from incus_actors.domain.networks.nics import (
    Devices,
    NetworkFacts,
    Seen,
    check_nic,
    missing_volatile,
    running_volatile,
    stale_volatile,
    unneeded_volatile,
)
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers.base import DriverError, NetworkInterface, RunStatus
from incus_actors.drivers.instance_directories import has_yielded_name, note_name
from incus_actors.drivers.lxc.config import nic_parent
from incus_actors.drivers.lxc.nics import nics_of, noted
from incus_actors.drivers.networks import announcements
from incus_actors.drivers.networks.dnsmasq import Lease
from incus_actors.errors import ApiError, BadRequestError, UnavailableError
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Guard, Transaction
from incus_actors.state.queries import devices as device_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import networks as network_queries
from incus_actors.state.queries import projects
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions.instances import InstanceChange
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)

READY_S: Final = 60.0
BARRIER_S: Final = 5.0


def _nics(record: InstanceRecord) -> dict[str, dict[str, str]]:
    return {name: device for name, device in record.expanded_devices.items() if device.get("type") == "nic"}


async def with_volatile(host: Host, system: ActorSystem, record: InstanceRecord) -> InstanceRecord:
    """Give the nics of an instance the MAC addresses, names and filtered addresses that they lack; return the instance as
    it is then.

    Raises ApiError.
    """
    networks = host.networks(record.project)
    keys = missing_volatile(record.expanded_devices, record.expanded_config, networks, random.SystemRandom())
    keys |= await _chosen(host, system, record, record.expanded_devices, record.expanded_config)
    if not keys:
        return record
    await host.commit(transactions.set_keys(record.id, record.node_id, {**keys}))
    return host.record(record.id)


async def with_volatile_change(
    host: Host,
    system: ActorSystem,
    before: InstanceRecord,
    change: InstanceChange,
    whole: tuple[Mapping[str, str], Devices],
) -> tuple[InstanceChange, dict[str, str]]:
    """Return a change of an instance with the volatile keys that its nics will need, without those of devices that go,
    and the keys that were added. `whole`: config and devices of the instance as it will be, with its profiles."""
    config, devices = whole
    keys = missing_volatile(devices, config, host.networks(before.project), random.SystemRandom())
    keys |= await _chosen(host, system, before, devices, config)
    stale = stale_volatile(change.config, before.expanded_devices, devices)
    kept = {key: value for key, value in change.config.items() if key not in stale}
    return replace(change, config={**kept, **keys}), keys


async def _chosen(
    host: Host, system: ActorSystem, record: InstanceRecord, devices: Devices, config: Mapping[str, str]
) -> dict[str, str]:
    """Return the volatile keys of the addresses for filtered nics that lack one: free in the rows of this member, and not
    leased to anybody."""
    networks = host.networks(record.project)
    lacking = nic_filters.lacking(devices, config, networks)
    if not lacking:
        return {}
    keys: dict[str, str] = {}
    others = [one for one in queries.all_of(host.database(), node_id=host.member_id()) if one.id != record.id]
    taken = {
        nic_filters.filled(name, nic, networks, one.expanded_config).get("ipv4.address", "")
        for one in others
        for name, nic in _nics(one).items()
    }
    taken |= {nic.get("ipv4.address", "") for nic in devices.values()}
    for name, bridge in lacking.items():
        hwaddr = devices[name].get("hwaddr") or config.get(f"volatile.{name}.hwaddr", "")
        leases = await leases_here(system, bridge.name)
        elsewhere = {address for address, station, _ in leases if station != hwaddr}
        address = nic_filters.choose(bridge, taken | elsewhere)
        if address:
            keys[nic_filters.chosen_key(name)] = address
            taken.add(address)
    return keys


async def leases_here(system: ActorSystem, network: str) -> list[tuple[str, str, str]]:
    """Return (address, MAC address, host name) of what DHCP of this member has given out. Raises ApiError."""
    found = await system.ref(NETWORKS_PATH).ask(CollectLeases(network), deadline_s=READY_S)
    return [(str(address), str(hwaddr), str(name)) for address, hwaddr, name in found]


async def check_start(host: Host, record: InstanceRecord) -> None:
    """Raise BadRequestError if a nic of an instance gets in the way of another, or its network has changed so that it can't
    be given any more."""
    networks, project = host.networks(record.project), host.networks_project(record.project)
    for name, nic in _nics(record).items():
        try:
            check_nic(name, nic, networks, project=project)
        except BadRequestError as error:
            raise BadRequestError(f'Failed start validation for device "{name}": {error}') from None
    stages = dict.fromkeys(_nics(record), "start")
    await _check_conflicts(host, record, stages, had=True)
    devices = _with_hwaddrs(record)  # `incus copy --refresh` gives a copy those of its source
    if own := {devices[name]["hwaddr"] for name in stages if "hwaddr" in devices[name]}:
        twins = (
            queries.by_id(host.database(), one)
            for one in device_queries.having_hwaddr(host.database(), own)
            if one != record.id
        )
        here = (one for one in twins if one is not None and one.node_id == record.node_id)
        running = [_with_hwaddrs(one) for one in here if host.status(one) is not RunStatus.STOPPED]
        nic_conflicts.check_conflicts(record.name, devices, stages, running, networks)


@contextmanager
def name_taken(host: Host, record: InstanceRecord) -> Iterator[None]:
    """Have the name of an instance to itself in the DNS of its networks while it starts: of two that start at once only one
    does. Raises BadRequestError if another project's instance has it. One that ran before a move or a takeover runs again, without the
    name: anybody could keep it down by a namesake."""
    networks, spec = host.networks(record.project), host.status_spec(record)
    try:
        nic_conflicts.check_names(record.name, record.expanded_devices, _namesakes(host, record), networks)
    except BadRequestError:
        if record.config.get("volatile.last_state.power") != "RUNNING" and not has_yielded_name(spec):
            raise
        _log.warning(
            "instance %s of project %s starts without its name in DNS: another has it", record.name, record.project
        )
        note_name(spec, yielded=True)
    else:
        note_name(spec, yielded=False)
    host.starting.add(record.id)  # nobody was asked since: the one who comes next sees it
    try:
        yield
    finally:
        host.starting.discard(record.id)


def _namesakes(host: Host, record: InstanceRecord) -> list[dict[str, dict[str, str]]]:
    """Return the devices of those instances of this member that run, or begin to, under the same name."""
    same = [other for other in queries.called(host.database(), record.name, host.member_id()) if other.id != record.id]
    running = (RunStatus.RUNNING, RunStatus.FROZEN)
    found = [other for other in same if other.id in host.starting or host.status(other) in running]
    found += [one for one in host.plugging.values() if one.id != record.id and one.name.lower() == record.name.lower()]
    return [other.expanded_devices for other in found if not has_yielded_name(host.status_spec(other))]


@contextmanager
def plugging(host: Host, before: InstanceRecord, after: InstanceRecord) -> Iterator[None]:
    """Have the name of a running instance to itself on the bridges that it comes to, until its rows say so. Raises BadRequestError if
    another has it."""
    if _nics(after) and host.status(before) is not RunStatus.STOPPED:
        # Not by its rows: they have what a profile wants for it, also if that was refused
        on = {nic.get("parent") for nic in noted(host.status_spec(before)).values()}
        new = {name: nic for name, nic in _nics(after).items() if (nic.get("network") or nic.get("parent")) not in on}
        _check_plugged(host, after, new)
        if new or _nics(before) != _nics(after):
            host.plugging[after.id] = after
    try:
        yield
    finally:
        host.plugging.pop(after.id, None)


@contextmanager
def arriving(host: Host, record: InstanceRecord) -> Iterator[None]:
    """Do the same for a machine that comes from another member while it runs. Only a tenant's is refused: he could keep others' away."""
    if host.is_restricted(record.project):
        networks = host.networks(record.project)
        nic_conflicts.check_names(record.name, record.expanded_devices, _namesakes(host, record), networks)
    host.plugging[record.id] = record
    try:
        yield
    finally:
        host.plugging.pop(record.id, None)


async def check_change(host: Host, before: InstanceRecord, after: InstanceRecord) -> tuple[Guard, ...]:
    """Return what must still hold when the change is written down. Raises BadRequestError if a new or changed nic of
    an instance gets in the way of another, or takes what DHCP has given to one."""
    old = _nics(before)
    changed = {name: nic for name, nic in _nics(after).items() if nic != old.get(name)}
    had = all(name in old and nic_conflicts.same_addresses(old[name], nic) for name, nic in changed.items())
    guards = await _check_conflicts(
        host, after, {name: "update" if name in old else "add" for name in changed}, had=had
    )
    if before.node_id == after.node_id:
        await check_leased(host, before, after)
        _check_plugged(host, after, {name: nic for name, nic in changed.items() if _on(nic) != _on(old.get(name, {}))})
    return guards


def _on(nic: Mapping[str, str]) -> tuple[str | None, ...]:
    return nic.get("network"), nic.get("parent"), nic.get("nictype")


def _check_plugged(host: Host, record: InstanceRecord, new: Mapping[str, Mapping[str, str]]) -> None:
    """Raise BadRequestError if an instance that runs comes to a bridge where its name is taken: it could start without a nic."""
    namesakes = _namesakes(host, record) if new else []
    if namesakes and host.status(host.record(record.id)) is not RunStatus.STOPPED:
        nic_conflicts.check_names(record.name, new, namesakes, host.networks(record.project))


async def commit_change(
    host: Host,
    change: tuple[InstanceRecord, InstanceRecord],
    free: tuple[Guard, ...],
    transaction: Callable[[tuple[Guard, ...]], Transaction],
) -> None:
    """Write a change from one record to another down while the addresses are still `free`; when somebody was given one
    meanwhile, look again. Raises ApiError."""
    looked = [free]

    async def attempt() -> None:
        await host.commit(transaction(looked.pop() if looked else await check_change(host, *change)))

    await until_unchanged(attempt, label=transactions.ADDRESSES_TAKEN)


async def _check_conflicts(
    host: Host, record: InstanceRecord, stages: Mapping[str, str], *, had: bool
) -> tuple[Guard, ...]:
    """`had`: the addresses are not new to it."""
    if not stages:
        return ()
    wanted = nic_conflicts.static_addresses({name: record.expanded_devices[name] for name in stages})
    if wanted:  # what any member has answered counts; without a quorum, what is known here
        try:
            await host.consensus().read_barrier(timeout_s=BARRIER_S)
        except UnavailableError as error:
            _log.info("instance %s: addresses given out elsewhere may be unknown: %s", record.name, error)
    with host.database().snapshot() as snapshot:
        used = device_queries.static_addresses(snapshot) if wanted else []
        having = {instance_id for instance_id, address in used if nic_conflicts.canonical(address) in wanted}
        having |= {*device_queries.having_hwaddr(snapshot, wanted)} if wanted else set()
        found = [queries.by_id(snapshot, instance_id) for instance_id in sorted(having - {record.id})]
        rows = network_queries.networks(snapshot)
        spellings = sorted({*wanted, *(address for _, address in used if nic_conflicts.canonical(address) in wanted)})
        guards = _unchanged(snapshot, spellings)
        project = projects.project(snapshot, record.project)
    confined = project is not None and restricted(project.config)
    others = [
        _with_hwaddrs(other) if confined and other.project != record.project else other.expanded_devices
        for other in found
        if other is not None
        and other.phase is not Phase.DELETING
        and _counts(host, record, other, had=had, confined=confined)
    ]
    networks = {row.name: NetworkFacts(row.name, row.type, row.config_on(host.member_id())) for row in rows}
    nic_conflicts.check_conflicts(record.name, record.expanded_devices, stages, others, networks)
    return guards


def _with_hwaddrs(record: InstanceRecord) -> Devices:
    """Return the devices of an instance with the MAC addresses that its nics were given: a tenant who takes one is sent what is theirs."""
    config = record.expanded_config
    given = {name: config.get(f"volatile.{name}.hwaddr", "") for name in _nics(record)}
    return {
        name: {"hwaddr": given[name], **device} if given.get(name) else device
        for name, device in record.expanded_devices.items()
    }


async def check_leased(host: Host, before: InstanceRecord | None, after: InstanceRecord) -> None:
    """Raise BadRequestError if a restricted project's instance would be given an address that DHCP has given to another one, or
    that another has by himself: he would lose it. `before`: None if this is its first start."""
    if not host.is_restricted(after.project):
        return
    networks, old = host.networks(after.project), {} if before is None else _nics(before)
    for name, nic in _nics(after).items():
        bridge = nic_filters.bridge_of(nic, networks)
        asked = {nic_conflicts.canonical(nic[key]) for key in ("ipv4.address", "ipv6.address") if nic.get(key)}
        if bridge is None or nic == old.get(name) or not asked - {"none"}:
            continue
        own = (nic.get("hwaddr") or after.expanded_config.get(f"volatile.{name}.hwaddr", "")).lower()
        taken = [
            lease.address
            for lease in host.dhcp_leases(bridge.name)
            if nic_conflicts.canonical(lease.address) in asked and _is_anothers(lease, after.name, own, bridge)
        ]
        address = nic.get("ipv4.address") or "none"
        if address != "none" and host.station_of and await host.station_of(bridge.name, address) not in ("", own):
            taken.append(address)
        if taken:
            raise BadRequestError(
                f'Failed {"update" if old else "start"} validation for device "{name}":'
                f' IP address "{taken[0]}" is in use by another instance'
            )


def _is_anothers(lease: Lease, name: str, hwaddr: str, bridge: NetworkFacts) -> bool:
    """Whether a lease is known not to be that of a nic. DHCPv6 tells no MAC address, but dnsmasq has seen one: where it gives the names,
    only that instance has this one."""
    if not lease.hwaddr and lease.hostname and (bridge.config.get("dns.mode") or "managed") == "managed":
        return lease.hostname != name
    return (lease.hwaddr or lease.claimed_hwaddr) not in ("", hwaddr)


def _counts(host: Host, record: InstanceRecord, other: InstanceRecord, *, had: bool, confined: bool) -> bool:
    """Whether an address that another instance has is taken for this one. Each member has a bridge of its own, so only that member's count.

    But who shares a bridge with other projects could take their addresses: on the members where theirs may run next, or with instances that
    never run. So a restricted project's instances leave alone what others have on any member, and of two projects' instances the older one
    goes on with what it `had`, unless the other runs.
    """
    here = other.node_id == record.node_id
    if other.project == record.project:
        return here
    if had and other.id > record.id:
        return here and host.status(other) is not RunStatus.STOPPED
    return here or confined


def _unchanged(db: Reader, addresses: Sequence[str]) -> tuple[Guard, ...]:
    if not addresses:
        return ()
    holders = db.query(transactions.holders_sql(len(addresses)), (*addresses, *addresses))
    return (transactions.holders_guard(addresses, tuple(tuple(row) for row in holders)),)


async def networks_ready(host: Host, system: ActorSystem, record: InstanceRecord) -> None:
    """Return once the managed networks of an instance work here and DHCP knows its nics. Raises DriverError."""
    managed = host.networks(record.project)
    if not any((nic.get("network") or nic.get("parent")) in managed for nic in _nics(record).values()):
        return
    try:
        await system.ref(NETWORKS_PATH).ask(NicsReady(record), deadline_s=READY_S)
    except ApiError as error:
        raise DriverError(f"Failed start validation for device: {error}") from error


def announce(host: Host, instance_id: int) -> None:
    """Tell the switches, beside all other work, that an instance is behind this member now, if it runs. Raises ApiError."""
    record = host.record(instance_id)
    if _nics(record) and host.status(record) is RunStatus.RUNNING:
        try:
            spec = host.spec(record)
        except BadRequestError as error:  # a profile may name a missing volume by now: that must hold up no move
            _log.warning("instance %s is not announced: %s", record.name, error)
            return
        found = [nic for nic in nics_of(spec).values() if nic["nictype"] in ("bridged", "macvlan")]
        stations = [(nic_parent(nic), nic["hwaddr"]) for nic in found if "hwaddr" in nic]
        spawn(announcements.announce(stations), name=f"announce {record.name}")


def before_start(host: Host, record: InstanceRecord) -> InstanceRecord:
    """Return the record without what its nics had when it last ran: names of the host may be another's by now."""
    stale = running_keys(host, record, None)

    def kept(config: Mapping[str, str]) -> dict[str, str]:
        return {key: value for key, value in config.items() if key not in stale}

    return replace(record, config=kept(record.config), expanded_config=kept(record.expanded_config))


def running_keys(
    host: Host, record: InstanceRecord, interfaces: Mapping[str, NetworkInterface] | None
) -> dict[str, str | None]:
    """Return the volatile keys of an instance's nics that change with these interfaces inside (None: it doesn't run),
    and those that no nic needs any more (None: remove)."""
    networks, rng = host.networks(record.project), random.SystemRandom()
    keys: dict[str, str | None] = dict.fromkeys(unneeded_volatile(record.config, record.expanded_devices))
    made = noted(host.status_spec(record)) if interfaces and _nics(record) else {}
    for name, nic in _nics(record).items():
        inside = nic.get("name") or record.expanded_config.get(f"volatile.{name}.name", "") or name
        interface = (interfaces or {}).get(inside)
        if interface is None and record.type == "virtual-machine":  # its kernel gives the names
            hwaddr = nic.get("hwaddr") or record.expanded_config.get(f"volatile.{name}.hwaddr", "")
            interface = next((one for one in (interfaces or {}).values() if one.hwaddr == hwaddr), None)
        seen = None
        if interface is not None:
            seen = Seen(_host_end(host, record, made.get(name), interface), interface.hwaddr, interface.mtu)
        keys |= running_volatile(name, nic, networks, record.config, seen, rng)
    return keys


def _host_end(host: Host, record: InstanceRecord, made: Mapping[str, str] | None, inside: NetworkInterface) -> str:
    """Return the name that a nic keeps on the host. Root inside can make an interface that looks like the other end of any."""
    if made is not None:
        return made["host_name"]
    return "" if host.is_restricted(record.project) else inside.host_name
