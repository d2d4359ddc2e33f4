"""Whether an instance may be frozen or stopped with what it has in its memory, and go on with it.

Owns the rules, for whatever door a request comes through; used by InstanceActor and for snapshots. Must never change anything.
"""

from __future__ import annotations

import json

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.actors.instances import disks
from incus_actors.domain.disk_devices import state_bytes
from incus_actors.domain.instance_config import SAVED, is_true
from incus_actors.domain.instances import root_disk
from incus_actors.drivers import processes
from incus_actors.drivers.base import InstanceSpec, KeepsMemory, RunStatus
from incus_actors.drivers.qemu.domain import memory_mib
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import BadRequestError
from incus_actors.state.queries.instances import InstanceRecord, volatile

with lazy.imports():
    from incus_actors.drivers.qemu import memory


def check_stateful(host: Host, record: InstanceRecord, action: str) -> None:
    """Raise BadRequestError unless an instance can do this with its memory: "stop", "start" or, a virtual machine, "snapshot"."""
    if not is_true(record.expanded_config.get("migration.stateful")):
        if record.type == "virtual-machine":
            raise BadRequestError(f"Stateful {action} requires migration.stateful to be set to true")
        what = "the instance to have" if action == "stop" else "that the instance"
        raise BadRequestError(f"Stateful {action} requires {what} migration.stateful be set to true")
    if not isinstance(host.driver.of(record.type), KeepsMemory):
        raise BadRequestError(f"Stateful {action} is not supported for containers")
    needed = memory_mib(record.expanded_config, processes.memory_total_bytes()) << 20
    if action != "start" and needed > state_bytes(root_disk(record.expanded_devices)[1]):
        raise BadRequestError(
            "Stateful stop and snapshots require that the instance limits.memory is less than size.state on the root disk device"
        )


def has_memory(host: Host, record: InstanceRecord, stateful: bool) -> bool:
    """Return whether an instance was stopped with its memory. Raises BadRequestError if it is to go on with that (`stateful`), and can't."""
    if stateful:
        check_stateful(host, record, "start")
        if not record.stateful:
            raise BadRequestError("Instance has no existing state to restore")
    return record.stateful and record.type == "virtual-machine"


def _sources(host: Host, record: InstanceRecord) -> dict[str, str]:
    devices = record.expanded_devices.items()
    return {name: disks.identity(host, record.project, one) for name, one in devices if one.get("type") == "disk"}


def noted_sources(host: Host, record: InstanceRecord) -> str:
    """Return the value of SAVED for a machine that is stopped with its memory now: what its disks are."""
    return json.dumps(_sources(host, record))


def check_sources(host: Host, record: InstanceRecord) -> None:
    """Raise BadRequestError if a machine would go on with another disk in the place of one: it would write there what it remembers of the old
    one. Disks that have come or gone its driver notices."""
    if not has_memory(host, record, stateful=False):
        return
    try:
        had = dict(json.loads(volatile(host.database(), record.id).get(SAVED, "")))
    except (ValueError, TypeError):
        return  # "true": of a snapshot, or an older release
    for name, source in sorted(_sources(host, record).items()):
        if had.get(name, source) != source:
            raise BadRequestError(
                f'It can\'t go on with its memory after the change of the source of device "{name}"',
                remedy="take that back, or start it anew without its memory",
            )


def to_start(host: Host, record: InstanceRecord, stateful: bool | None) -> InstanceRecord:
    """Return an instance as it is to be started; its rows keep its memory, as that may be refused. Raises as `has_memory`."""
    anew = stateful is not None and has_memory(host, record, stateful) and not stateful
    return replace(record, stateful=False) if anew else record


async def has_lost_memory(host: Host, instance_id: int, spec: InstanceSpec) -> bool:
    """Return whether a start that has failed got as far as to remove the memory which the rows still tell of."""
    if spec.type != "virtual-machine" or not host.record(instance_id).stateful:
        return False
    return not await on_pool((spec.volume_dir / memory.FILE).exists)


def check_freeze(host: Host, record: InstanceRecord, *, frozen: bool) -> None:
    """Raise BadRequestError unless an instance can become `frozen`, or go on."""
    status = host.status(record)
    noun = "container" if record.type == "container" else "instance"
    if status is RunStatus.STOPPED:
        raise BadRequestError(f"The {'instance' if frozen else noun} isn't running")
    if status is (RunStatus.FROZEN if frozen else RunStatus.RUNNING):
        raise BadRequestError(f"The {noun} is already {'frozen' if frozen else 'running'}")
