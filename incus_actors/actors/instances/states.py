"""What the instances of this member are doing right now, told to any member that lists instances.

Owns the reading of states for lists; asked over the network by the instance service of every member. Read-only, and
never behind a long piece of work: it has a mailbox of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import STATES_PATH, Host
from incus_actors.actors.instances import disks
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.actors.runtime.parts import first_part
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.members import rfc3339
from incus_actors.drivers.base import NetworkAddress, NetworkInterface, RunState, RunStatus
from incus_actors.errors import UNREADABLE, ApiError
from incus_actors.model.config_values import is_true
from incus_actors.model.instances import ZERO_TIME, InstanceCpu, InstanceMemory, InstanceState
from incus_actors.model.network_values import parse_address, subnet_of
from incus_actors.model.phases import Phase
from incus_actors.state.kept_reader import KeptReader
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.reader import Reader
from incus_actors.tasks import let_others

with lazy.imports():
    from incus_actors.actors.networks.specs import nics_on

_log = logging.getLogger(__name__)

Seen = tuple[int, InstanceState | None]  #: the code of its status, and its state if that was asked for
STATES_S = 1.0  #: a member that takes longer to tell its states is shown as unreachable
TOGETHER = 16  #: states that are read side by side: of containers, and of each project's machines
READ_TOGETHER = 50  #: instances that are read from the database in one go


@remote_message("instances.collect")
class CollectStates(msgspec.Struct, frozen=True, array_like=True):
    """Which instances (row ids), and whether with memory, network and so on. Answer: dict of id → as below.

    Short: `[status code]`; full: `[status code, state as JSON]`. An instance that isn't ours is left out, and so are the last ones when
    there is too much to tell for one message: ask again for them. Of one that can't be read within `within_s` only the status is told.
    """

    ids: list[int]
    full: bool = False
    within_s: float = 0.7


class InstanceStatesActor(Actor):
    """Every question is answered beside the mailbox."""

    serves_many = True

    def __init__(self, host: Host) -> None:
        self._host = host

    async def receive(self, message: object) -> object:
        """Answer CollectStates."""
        if isinstance(message, CollectStates):
            return Later(self._collect(message))
        return self.unhandled(message)

    async def _collect(self, message: CollectStates) -> dict[str, list[Any]]:
        records: list[InstanceRecord] = []
        for first in range(0, len(message.ids), READ_TOGETHER):
            if records:
                await let_others()
            found = queries.by_ids(self._host.database(), message.ids[first : first + READ_TOGETHER], whole=False)
            records += [record for record in found.values() if record.node_id == self._host.member_id()]
        if not message.full:
            return {str(record.id): [shown_status(self._host, record).code] for record in records}
        states = await read_states(self._host, records, within_s=message.within_s)
        part = first_part(states.items(), lambda one: len(msgspec.json.encode(one[1])))
        return {str(found): [state.status_code, msgspec.to_builtins(state)] for found, state in part}


async def ask_states(system: ActorSystem, member: int, wanted: list[int], *, full: bool) -> dict[int, Seen]:
    """Return what another member tells in time of these instances, by id."""
    found: dict[int, Seen] = {}
    before = 0
    while wanted and len(wanted) != before:
        question = CollectStates(wanted, full, 0.7 * STATES_S)
        try:
            answer = await system.ref(STATES_PATH, member).ask(question, deadline_s=STATES_S)
        except ApiError as error:
            _log.info("member %d doesn't tell the states of its instances: %s", member, error)
            break
        found |= {
            int(instance_id): (int(code), msgspec.convert(state[0], InstanceState) if state else None)
            for instance_id, (code, *state) in answer.items()
        }
        wanted, before = [instance_id for instance_id in wanted if instance_id not in found], len(wanted)
    return found


async def read_states(host: Host, records: Sequence[InstanceRecord], *, within_s: float) -> dict[int, InstanceState]:
    """Return the states of these instances of this member, by id; of those that can't be read in time only the status."""
    found, lines = dict[int, InstanceState](), dict[str, list[InstanceRecord]]()
    for record in records:  # agents may be silent: nobody waits behind the machines of another project
        lines.setdefault("" if record.type == "container" else record.project, []).append(record)
    db = KeptReader(host.database())  # most are in the same pool

    async def read(waiting: Iterator[InstanceRecord]) -> None:
        for record in waiting:
            found[record.id] = await read_state(host, record, db)
            await asyncio.sleep(0)  # a hundred of them in a row would keep others from their turn

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            readers = [waiting for line in lines.values() for waiting in [iter(line)] * min(TOGETHER, len(line))]
            await asyncio.gather(*map(read, readers))
    for record in records:
        if record.id not in found:
            found[record.id] = _brief(shown_status(host, record))
    return found


def shown_status(host: Host, record: InstanceRecord) -> RunStatus:
    """Return the status that users see: an instance that is half removed is an error, not a stopped one."""
    if record.phase is Phase.DELETING:
        return RunStatus.ERROR
    if record.phase:
        return RunStatus.STOPPED
    try:
        return _as_told(record, host.status(record))
    except (OSError, *UNREADABLE) as error:
        _log.warning("the status of %s can't be read: %s", record.name, error)
        return RunStatus.ERROR


def _as_told(record: InstanceRecord, status: RunStatus) -> RunStatus:
    ready = status is RunStatus.RUNNING and is_true(record.config.get("volatile.last_state.ready"))
    return RunStatus.READY if ready else status


async def read_state(host: Host, record: InstanceRecord, db: Reader | None = None) -> InstanceState:
    """Return the whole state of an instance of this member; one that can't be read has status Error."""
    status = shown_status(host, record)
    if record.phase:
        return _brief(status)
    used = await disks.counted(host, record, db)
    disk = {name: {"usage": usage.used_bytes, "total": usage.total_bytes} for name, usage in used.items()}
    if status is RunStatus.STOPPED:
        return replace(_brief(status), disk=disk)
    try:
        state = with_leases(host, record, await host.driver.state(host.status_spec(record)))
        return replace(shown_state(replace(state, status=_as_told(record, state.status))), disk=disk)
    except (ApiError, OSError, *UNREADABLE) as error:
        _log.warning("the state of %s can't be read: %s", record.name, error)
        return _brief(RunStatus.ERROR)


def with_leases(host: Host, record: InstanceRecord, state: RunState) -> RunState:
    """Return the state of a virtual machine whose agent tells nothing with the addresses that DHCP has given its nics; any other as
    it is."""
    interfaces = state.network or {}
    if record.type != "virtual-machine" or any(one.addresses for one in interfaces.values()):
        return state
    given: dict[str, list[NetworkAddress]] = {}
    for network, facts in host.networks(record.project).items():
        if facts.type != "bridge" or not nics_on(network, record):
            continue
        for lease in host.dhcp_leases(network):
            version = parse_address(lease.address).version
            subnet = subnet_of(facts.config.get(f"ipv{version}.address"))
            netmask = "" if subnet is None else str(subnet.prefixlen)
            address = NetworkAddress("inet6" if version == 6 else "inet", lease.address, netmask, "global")
            if lease.hwaddr:  # of some only a DUID is known: whose they are can't be told
                given.setdefault(lease.hwaddr, []).append(address)
    found = {name: replace(one, addresses=tuple(given.get(one.hwaddr, ()))) for name, one in interfaces.items()}
    return replace(state, network=found) if found else state


def _brief(status: RunStatus) -> InstanceState:
    return InstanceState(status=str(status), status_code=status.code)


def shown_state(state: RunState) -> InstanceState:
    """Return a driver's state as the API shows it."""
    started = rfc3339(int(state.started_at * 1e9)) if state.started_at else ZERO_TIME
    return InstanceState(
        status=str(state.status),
        status_code=state.status.code,
        memory=InstanceMemory(
            usage=max(0, state.memory_usage_bytes),
            usage_peak=max(0, state.memory_peak_bytes),
            total=max(0, state.memory_total_bytes),
            swap_usage=max(0, state.swap_usage_bytes),
            swap_usage_peak=max(0, state.swap_peak_bytes),
        ),
        network=None if state.network is None else {n: _interface(i) for n, i in sorted(state.network.items())},
        os_info=None if state.os_info is None else dict(state.os_info),
        pid=state.init_pid,
        processes=state.processes,
        cpu=InstanceCpu(usage=state.cpu_ns, allocated_time=max(0, state.cpu_allocated_ns)),
        started_at=started,
    )


def _interface(interface: NetworkInterface) -> dict[str, Any]:
    return {
        "addresses": [
            {"family": a.family, "address": a.address, "netmask": a.netmask, "scope": a.scope}
            for a in interface.addresses
        ],
        "counters": dict(interface.counters),
        "hwaddr": interface.hwaddr,
        "host_name": interface.host_name,
        "mtu": interface.mtu,
        "state": interface.state,
        "type": interface.type,
    }
