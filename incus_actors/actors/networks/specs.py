"""From rows to what the network driver needs: one NetworkSpec per network of this member, with the hosts that DHCP and
DNS know.

Owns no state; called by NetworkActor. Must only read.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address

from msgspec.structs import replace

from incus_actors.domain.networks.acls import Acl, names_of
from incus_actors.domain.networks.forwards import leads
from incus_actors.domain.networks.networks import bridge_hwaddr
from incus_actors.domain.networks.nic_filters import filled
from incus_actors.domain.networks.nics import NetworkFacts
from incus_actors.domain.networks.static_addresses import StaticAddress, StaticAddresses
from incus_actors.drivers.networks.bridge import NetworkSpec
from incus_actors.drivers.networks.dnsmasq import host_line
from incus_actors.errors import UNREADABLE
from incus_actors.state.queries.forwards import ForwardRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.networks import NetworkRow, static_in_profiles, static_nics
from incus_actors.state.reader import Reader
from incus_actors.tasks import let_others

Claim = Callable[[InstanceRecord], int]

_UNSAFE = re.compile(r"[^A-Za-z0-9_.-]")
_FILE_MAX = 200  #: characters in the name of a file of dnsmasq's hosts


def network_spec(
    row: NetworkRow,
    member_id: int,
    instances: Iterable[InstanceRecord],
    forwards: Iterable[ForwardRow],
    acls: Mapping[str, Acl],
    cluster_id: str,
    odd: MutableMapping[str, str],
    claim: Claim = lambda _record: 0,
    yielded: Callable[[InstanceRecord], bool] = lambda _record: False,
) -> NetworkSpec:
    """Return what one network shall be here. `instances` and `forwards`: those of this member; `acls`: by name; `odd` gets what can't be read of
    instances, by their name; `claim`: who has the higher one gets a name or a MAC address; `yielded`: who leaves his name to any namesake.
    Raises ValueError for a network that can't be read itself."""
    config = row.config_on(member_id)
    led = tuple(lead for one in forwards for lead in leads(one.listen_address, one.config, one.ports))
    return NetworkSpec(
        name=row.name,
        type=row.type,
        config=config,
        hwaddr=bridge_hwaddr(cluster_id, row.name),
        hosts=_hosts(row.name, config, _without_twins(row.name, instances, claim), odd, claim, yielded)
        if row.type == "bridge"
        else {},
        leads=led,
        acls=tuple(acls[name] for name in names_of(config)),
        hairpin=_host_ends(row.name, instances) if led else (),
    )


async def read_static(db: Reader, restricted: Callable[[str], bool]) -> dict[str, tuple[StaticAddress, ...]]:
    """Return the static addresses of the whole cluster and of the operator's profiles, by network. Of a tenant's instance one counts, from its first start on: he would
    use up the addresses of members on which he has nothing."""
    found = dict[str, dict[object, StaticAddress]]()
    for portion in static_nics(db):
        for nic in (one for one in portion if one.started or not restricted(one.project)):
            trusted = not restricted(nic.project)
            with suppress(ValueError):  # "none"; of a bad row its own member warns
                static = StaticAddress(str(IPv4Address(nic.address)), nic.hwaddr, trusted)
                found.setdefault(nic.network, {}).setdefault(nic if trusted else nic.instance_id, static)
        await let_others()
    for network, address in static_in_profiles(db):
        with suppress(ValueError):
            found.setdefault(network, {})[address] = StaticAddress(str(IPv4Address(address)), "", trusted=True)
    return {network: tuple(its.values()) for network, its in found.items()}


def with_static(
    spec: NetworkSpec,
    addresses: tuple[StaticAddress, ...],
    instances: Iterable[InstanceRecord],
    restricted: Callable[[str], bool],
) -> NetworkSpec:
    """Return a network with what `read_static` has found for it; `instances`: of this member."""
    nics = (nic for one in instances if addresses and restricted(one.project) for nic in nics_on(spec.name, one))
    return replace(spec, static=StaticAddresses(addresses, frozenset(hwaddr for _, _, hwaddr in nics)))


def _without_twins(network: str, instances: Iterable[InstanceRecord], claim: Claim) -> list[InstanceRecord]:
    """Leave out those whose MAC address one with a better claim has: he would be given their name, and that may be a neighbour's."""
    everybody = list(instances)
    yielding = _yielding(((hwaddr, one) for one in everybody for _, _, hwaddr in nics_on(network, one)), claim)
    return [record for record in everybody if record.id not in yielding]


def _yielding(wishes: Iterable[tuple[str, InstanceRecord]], claim: Claim) -> set[int]:
    """Return the ids of those who want what somebody with a better claim wants, too."""
    wanting = dict[str, list[InstanceRecord]]()
    for what, record in wishes:
        wanting.setdefault(what, []).append(record)
    found = set()
    for rivals in (rivals for rivals in wanting.values() if len(rivals) > 1):
        claims = {one.id: claim(one) for one in rivals}
        best = max(claims.values())
        found |= {one for one, own in claims.items() if own < best}
    return found


def _host_ends(network: str, instances: Iterable[InstanceRecord]) -> tuple[str, ...]:
    """Return the interfaces of the host through which running instances are on a bridge."""
    nics = ((record, device) for record in instances for device, _, _ in nics_on(network, record))
    names = {record.config.get(f"volatile.{device}.host_name", "") for record, device in nics}
    return tuple(sorted(names - {""}))


def nics_on(network: str, record: InstanceRecord) -> list[tuple[str, Mapping[str, str], str]]:
    """Return (device, options, MAC address) of the nics of an instance that are on a bridge."""
    found: list[tuple[str, Mapping[str, str], str]] = []
    for name, device in sorted(record.expanded_devices.items()):
        if device.get("type") != "nic":
            continue
        on = device.get("network") or (device.get("parent") if device.get("nictype") == "bridged" else "")
        hwaddr = device.get("hwaddr") or record.config.get(f"volatile.{name}.hwaddr", "")
        if on == network and hwaddr:
            found.append((name, device, hwaddr.lower()))
    return found


def _hosts(
    network: str,
    config: Mapping[str, str],
    instances: Sequence[InstanceRecord],
    odd: MutableMapping[str, str],
    claim: Claim = lambda _record: 0,
    yielded: Callable[[InstanceRecord], bool] = lambda _record: False,
) -> dict[str, str]:
    hosts = {}
    wishes = [(one.name.lower(), one) for one in instances if nics_on(network, one)]
    rivals = Counter(name for name, _ in wishes)
    aliased = {one.id for name, one in wishes if rivals[name] > 1 and yielded(one)}
    # A lease outlives the run of its instance, and dnsmasq gives it the name of its line, whoever has had that
    nameless = _yielding(((name, one) for name, one in wishes if one.id not in aliased), claim)
    bridge = {network: NetworkFacts(network, "bridge", config)}
    for record in instances:
        for device, given_options, hwaddr in nics_on(network, record):
            name = f"{record.project}_{record.name}.{_UNSAFE.sub('-', device)}"
            if len(name) > _FILE_MAX:  # it would be refused, and all of this bridge with it
                name = f"{record.id}.{device}"
            try:
                options = filled(device, given_options, bridge, record.config)
                addresses = [options.get(key, "") for key in ("ipv4.address", "ipv6.address")]
                given = [address for address in addresses if address and address != "none"]
                # With no name at all, one that runs could choose any
                called = f"mac-{hwaddr.replace(':', '')}" if record.id in aliased else record.name
                hosts[_UNSAFE.sub("-", name)] = host_line(
                    hwaddr, given, None if record.id in nameless else called, config
                )
            except UNREADABLE as error:
                odd[f"{record.project}/{record.name}"] = f'device "{device}": {error}'
    return hosts
