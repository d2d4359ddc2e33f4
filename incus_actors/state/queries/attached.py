"""Which custom volumes go along when an instance changes its member (docs/ha.md 6), and what keeps others from that.

Owns the answer as the rows of one moment have it: copies, takeovers, moves and the status all ask here. Must never name a volume that
somebody else uses as well.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from functools import cached_property
from typing import Final

from msgspec import Struct

from incus_actors.domain.generations import key_of, volume_snapshot_name
from incus_actors.errors import ConflictError
from incus_actors.model.config_values import is_true
from incus_actors.model.features import ATTACHED_VOLUMES_FOLLOW
from incus_actors.model.instances import Devices
from incus_actors.state.database import atomic
from incus_actors.state.queries import plans, projects, storage
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.instances import InstanceRecord, by_id, volume_pools
from incus_actors.state.queries.volumes import Uses, VolumeRow
from incus_actors.state.reader import Reader, has_table


class Attached(Struct, frozen=True):
    """The custom volumes of an instance, on its member. `hindrance`: why they can't go elsewhere with it, "" if they can; `uncopied`: why copies
    can't follow them; `taken`: members that have others by these names in the pool."""

    volumes: tuple[VolumeRow, ...] = ()
    hindrance: str = ""
    uncopied: str = ""
    taken: frozenset[int] = frozenset()

    @property
    def ids(self) -> tuple[int, ...]:
        """Of the volumes."""
        return tuple(volume.id for volume in self.volumes)

    @property
    def keyed(self) -> dict[str, VolumeRow]:
        """The volumes by the keys that generations have for them."""
        return {key_of(volume.id, volume.created_at): volume for volume in self.volumes}

    def going(self, target: int) -> tuple[int, ...]:
        """Return the ids of those that go to a member together with their instance. Raises ConflictError if they can't."""
        if self.hindrance:
            raise ConflictError(self.hindrance)
        if target in self.taken:
            raise ConflictError("The target has another volume with the name of one that is attached")
        return self.ids

    def snapshots(self, db: Reader, key: str) -> dict[str, str]:
        """Return their snapshots that are whole, as "KEY/NAME" → generation of the instance whose `key` this is."""
        rows = queries.snapshots(db, self.ids, whole=False)
        return {
            f"{volume}/{row.name}": volume_snapshot_name(key, volume, row.id, row.created_at)
            for volume, its in self.keyed.items()
            for row in rows.get(its.id, [])
            if not row.phase
        }


NOTHING: Final = Attached()
_CARRIED: Final = "carried"


@atomic
def going(db: Reader, instance_id: int, target: int) -> tuple[int, ...]:
    """Return the ids of the volumes that go to a member together with an instance. Raises ConflictError if they can't."""
    any_there = (
        "SELECT 1 FROM storage_volumes v JOIN instances i ON i.node_id = v.node_id WHERE i.id = ? AND v.type = 2"
    )
    record = by_id(db, instance_id) if db.scalar(any_there, (instance_id,)) else None
    if record is None:
        return ()
    return AttachedVolumes(db).of(record).going(target)


def carrying(volumes: Iterable[int]) -> dict[str, str]:
    """Return the details of a plan that takes these volumes along. Until it ends they keep their names and snapshots, and are not deleted
    (`plans.WITH_VOLUME`): their rows are ahead of their files for a while, and a profile can detach them at any time."""
    return {_CARRIED: json.dumps([(one, "") for one in volumes])}


def carried(db: Reader, instance_id: int) -> tuple[int, ...] | None:
    """Return the ids of the volumes that the plan of an instance takes along; None if it doesn't say, as those of older releases."""
    plan = plans.about(db, "instance", instance_id)
    if plan is None or _CARRIED not in plan.details:
        return None
    return tuple(one for one, _ in json.loads(plan.details[_CARRIED]))


def is_carried(db: Reader, volume_id: int) -> bool:
    """Return whether any plan takes a volume along."""
    return any(_CARRIED in plan.details for plan in plans.with_volume(db, volume_id))


def _named(devices: Devices) -> set[tuple[str, str]]:
    """Return pool and name of the custom volumes among devices."""
    return {
        (device["pool"], device["source"].partition("/")[0])
        for device in devices.values()
        if device.get("type") == "disk" and device.get("pool") and device.get("source")
    }


class AttachedVolumes:
    """Of one moment: who asks for many instances has the rows read once, and not at all if none has any. `unable`: drivers whose pools have no
    copies of attached volumes."""

    def __init__(self, db: Reader, unable: Collection[str] = ()) -> None:
        self._db = db
        self._unable = unable
        self._roots: dict[int, dict[tuple[str, str], str]] = {}

    def of(self, record: InstanceRecord) -> Attached:
        """Return those of an instance."""
        disks = _named(record.expanded_devices)
        if not disks:
            return NOTHING
        project = self._projects.get(record.project_id, 0)
        found, hindrance, uncopied, taken = list[VolumeRow](), "", "", set[int]()
        for pool, name in sorted(disks):
            named = self._volumes.get((pool, name, project), [])
            row = next((one for one in named if one.node_id == record.node_id), None)
            if row is None:
                hindrance = hindrance or f'Volume "{name}" is missing'
                continue
            found.append(row)
            taken |= {one.node_id for one in named if one.node_id not in (None, record.node_id)}
            hindrance = hindrance or self._hindrance(record, row)
            uncopied = uncopied or self._uncopied(row)
        return Attached(tuple(found), hindrance, uncopied, frozenset(taken))

    def changeable(self, record: InstanceRecord, devices: Devices) -> list[VolumeRow]:
        """Return the volumes of these devices that can have snapshots, and which who has the instance may change."""
        project = self._projects.get(record.project_id, 0)
        if project != record.project_id and record.project_id in self._restricted:
            return []
        rows = (row for pool, name in sorted(_named(devices)) for row in self._volumes.get((pool, name, project), []))
        return [row for row in rows if row.node_id == record.node_id and row.content != "iso"]

    def others(self, record: InstanceRecord, row: VolumeRow) -> list[str]:
        """Return the names of the other instances that use a volume."""
        return [use.name for use in self._uses.of(row) if use.kind == "instance" and use.id != record.id]

    def _hindrance(self, record: InstanceRecord, row: VolumeRow) -> str:
        if others := self.others(record, row):
            return f'Volume "{row.name}" is used by {min(others)}, too'
        if record.node_id not in self._roots:
            self._roots[record.node_id] = volume_pools(self._db, record.node_id)
        if row.pool != self._roots[record.node_id].get((record.project, record.name)):
            return f'Volume "{row.name}" is in another storage pool than the instance'
        if (
            row.project_id != record.project_id and record.project_id in self._restricted
        ):  # who may use it may not change it
            return f'Volume "{row.name}" belongs to project "{row.project}"'
        return ""

    def _uncopied(self, row: VolumeRow) -> str:
        if self._level < ATTACHED_VOLUMES_FOLLOW:
            return f'Volume "{row.name}" has no copies before all members have this release'
        if row.phase:
            return f'Volume "{row.name}" is being changed'
        if row.pool in self._shared:
            return ""
        if row.driver in self._unable:
            return f'Storage pool "{row.pool}" ({row.driver}) has no copies of attached volumes'
        if row.project_id in self._limited:  # where copies of instances count, those of volumes would not
            return f'Volume "{row.name}" has no copies, as project "{row.project}" limits disk space'
        return ""

    # --- read when they are needed ----------------------------------------------------------------------------

    @cached_property
    def _projects(self) -> dict[int, int]:
        return projects.owners(self._db, "storage.volumes")

    @cached_property
    def _limited(self) -> frozenset[int]:
        rows = projects.projects(self._db)
        return frozenset(row.id for row in rows if any(key.startswith("limits.disk") for key in row.config))

    @cached_property
    def _restricted(self) -> frozenset[int]:
        return frozenset(row.id for row in projects.projects(self._db) if is_true(row.config.get("restricted")))

    @cached_property
    def _volumes(self) -> dict[tuple[str, str, int], list[VolumeRow]]:
        found: dict[tuple[str, str, int], list[VolumeRow]] = {}
        for row in queries.volumes(self._db, type_="custom", whole=False):
            found.setdefault((row.pool, row.name, row.project_id), []).append(row)
        return found

    @cached_property
    def _uses(self) -> Uses:
        return queries.uses(self._db)

    @cached_property
    def _shared(self) -> frozenset[str]:
        return storage.shared_pools(self._db)

    @cached_property
    def _level(self) -> int:
        return int(self._db.scalar("SELECT level FROM _features") or 0) if has_table(self._db, "_features") else 0
