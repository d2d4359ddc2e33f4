"""Snapshots of custom volumes that come, go and are restored together with a snapshot of their instance (docs/rest-api.md 8).

Owns which ones belong to it, those with the very same time of creation, and their part of the steps in actors/instances/snapshot_plans.py.
Must never touch a volume that another instance uses.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterator
from itertools import count
from typing import Final

from incus_actors.actors.host import Host
from incus_actors.actors.instances.disks import check_left_alone, spec_of
from incus_actors.actors.plans.kinds import Work
from incus_actors.actors.storage.growth import check_fits
from incus_actors.actors.storage.messages import CreateSnapshot, DeleteSnapshot, RestoreSnapshot
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.instances import expand_devices
from incus_actors.drivers.base import RunStatus
from incus_actors.errors import BadRequestError, NotFoundError
from incus_actors.model.transaction import Transaction, joined
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.attached import AttachedVolumes
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow
from incus_actors.state.transactions import volumes as transactions

KEY: Final = "user.actors.snapshots.volumes"  #: of an instance or a profile: asks for them
#: The detail of a plan, as JSON: pairs of a volume's id and the name of its new snapshot, or the time of its old one.
VOLUMES: Final = "volumes"


def _snapshots(host: Host, volume: VolumeRow) -> list[SnapshotRow]:
    return queries.snapshots(host.database(), [volume.id], whole=False).get(volume.id, [])


def _detail(found: list[tuple[int, str]]) -> dict[str, str]:
    return {VOLUMES: json.dumps(found)} if found else {}


# --- what a plan is to do -------------------------------------------------------------------------------------


async def to_create(host: Host, record: InstanceRecord, name: str) -> dict[str, str]:
    """Return the details for a new snapshot. Those of the volumes get its name, with a number if that is taken. Raises ApiError."""
    if not is_true(record.expanded_config.get(KEY)):
        return {}
    attached, found = AttachedVolumes(host.database()), []
    for volume in [
        one for one in attached.changeable(record, record.expanded_devices) if not attached.others(record, one)
    ]:
        check_left_alone(host, volume)  # else the undoing would wait for that
        taken = {one.name for one in _snapshots(host, volume)}
        free = next(one for number in count() if (one := f"{name}-{number}" if number else name) not in taken)
        await host.check_new_snapshot(spec_of(host, volume), free, ())
        found.append((volume.id, free))
    return _detail(found)


def to_delete(host: Host, record: InstanceRecord, snapshot: InstanceSnapshotRow) -> dict[str, str]:
    """Return the details for the removal of a snapshot."""
    own = (its for _, its, others in _of(host, record, snapshot) if its and not others and not its.phase)
    return _detail([(its.volume_id, its.created_at) for its in own])


def to_expire(host: Host, record: InstanceRecord, snapshot: InstanceSnapshotRow) -> list[int]:
    """Return the ids of the volumes that keep a part of a snapshot, the root's too: none is to expire before the others."""
    root = queries.root_of(host.database(), record.project_id, record.name, record.node_id)
    own = [volume.id for volume, its, others in _of(host, record, snapshot) if its and not others]
    return own if root is None else [root.id, *own]


async def to_restore(host: Host, record: InstanceRecord, snapshot: InstanceSnapshotRow) -> dict[str, str]:
    """Return the details for going back to a snapshot. Raises ApiError if a volume is to go back, too, and can't."""
    if not is_true(record.expanded_config.get(KEY)):
        return {}
    found = []
    for volume, its, others in _of(host, record, snapshot):
        if its is None and others:
            continue  # shared then as now
        if its is None or its.phase:
            why = "has no snapshot of that moment"
        elif others:
            why = f"is used by {min(others)}, too"
        elif volume.driver == "zfs" and its != _snapshots(host, volume)[-1]:
            why = "cannot be restored due to subsequent snapshot(s)"
        else:
            await check_fits(host.storage[volume.driver], spec_of(host, volume), its.name)
            found.append((volume.id, its.created_at))
            continue
        raise BadRequestError(f'Volume "{volume.name}" {why}. With {KEY}=false the instance is restored alone')
    return _detail(found)


def _of(
    host: Host, record: InstanceRecord, snapshot: InstanceSnapshotRow
) -> Iterator[tuple[VolumeRow, SnapshotRow | None, list[str]]]:
    """Yield each volume that the instance had, its snapshot of that moment, and who else uses it."""
    attached = AttachedVolumes(host.database())
    for volume in attached.changeable(record, expand_devices(record.layers, snapshot.devices)):
        its = next((one for one in _snapshots(host, volume) if one.created_at == snapshot.created_at), None)
        yield volume, its, attached.others(record, volume)


# --- the steps ------------------------------------------------------------------------------------------------


class AttachedSteps:
    """Each does nothing for a plan without volumes. `ask` reaches the StorageActor."""

    def __init__(self, host: Host, ask: Callable[[object], Awaitable[None]]) -> None:
        self._host = host
        self._ask = ask

    async def check(self, work: Work) -> None:
        """Raise BadRequestError while something else is done to one of the volumes, or to their snapshots. From now on nothing begins
        (`VolumeTools.replacing`, `leaving`; `volume_stays`)."""
        for volume, _ in self._named(work):
            check_left_alone(self._host, volume)
            if any(one.phase for one in _snapshots(self._host, volume)):
                raise BadRequestError(f'Its volume "{volume.name}" is busy with a snapshot')

    def check_unused(self, work: Work) -> None:
        """Raise BadRequestError if another instance got one of the volumes just before the plan of a restore began. Since then none does
        (`giving` in actors/instances/disks.py)."""
        for volume, _ in self._named(work):
            if self._host.given.is_held(volume.id, self._runs):
                raise BadRequestError(f'Its volume "{volume.name}" is used by another instance, too')

    def _runs(self, instance_id: int) -> bool:
        try:
            return self._host.status(self._host.record(instance_id)) is not RunStatus.STOPPED
        except NotFoundError:
            return False  # it has left

    async def create(self, work: Work, snapshot: InstanceSnapshotRow) -> Transaction | None:
        """Make the files and return the rows: nobody sees one of them before all are whole. Raises ApiError."""
        rows = []
        for volume, name in self._named(work):
            await self._ask(CreateSnapshot(spec_of(self._host, volume), name))
            new = transactions.NewSnapshot(
                name=name,
                description=volume.description,
                created_at=snapshot.created_at,
                expires_at=snapshot.expires_at,
                config=volume.config,
            )
            rows.append(transactions.create_snapshot(volume.id, self._host.member_id(), new))
        return joined(*rows) if rows else None

    async def undo_create(self, work: Work) -> None:
        """Remove the files, unless somebody has made a snapshot of that name meanwhile. Raises ApiError."""
        for volume, name in self._named(work):
            if all(one.name != name for one in _snapshots(self._host, volume)):
                await self._ask(DeleteSnapshot(spec_of(self._host, volume), name))

    async def delete(self, work: Work) -> Transaction | None:
        """Remove the files, and return the removal of the rows. Raises ApiError."""
        found = self._old(work)
        for volume, _ in found:
            check_left_alone(self._host, volume)
        for volume, its in found:
            await self._ask(DeleteSnapshot(spec_of(self._host, volume), its.name))
        return joined(*(transactions.delete_snapshot(its.id) for _, its in found)) if found else None

    async def restore(self, work: Work) -> None:
        """Make the volumes what they were. Raises ApiError."""
        for volume, its in self._old(work):
            await self._ask(RestoreSnapshot(spec_of(self._host, volume), its.name))

    def _named(self, work: Work) -> list[tuple[VolumeRow, str]]:
        database, named = self._host.database(), json.loads(work.details.get(VOLUMES, "[]"))
        return [(volume, name) for volume_id, name in named if (volume := queries.by_id(database, volume_id))]

    def _old(self, work: Work) -> list[tuple[VolumeRow, SnapshotRow]]:
        named = self._named(work)
        return [(volume, its) for volume, at in named for its in _snapshots(self._host, volume) if its.created_at == at]
