"""Reads of the snapshots of instances.

Owns the queries; services and actors call them with a Database or a snapshot of it. Must never write.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import Struct

from incus_actors.domain.instance_config import HIDDEN_PREFIX
from incus_actors.domain.instances import DEVICE_NAMES
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Value
from incus_actors.state.database import atomic
from incus_actors.state.queries import plans
from incus_actors.state.queries.portions import portions as together
from incus_actors.state.reader import Reader, moment


class InstanceSnapshotRow(Struct, frozen=True):
    """One snapshot: what the instance itself was then (its profiles are those of now). `expires_at` "" for never; `phase`:
    what is being done to it."""

    id: int
    instance_id: int
    name: str
    description: str
    created_at: str
    expires_at: str
    stateful: bool
    config: Mapping[str, str]
    devices: Mapping[str, Mapping[str, str]]
    phase: Phase | None


def snapshots(db: Reader, instance_ids: Collection[int], *, whole: bool = True) -> dict[int, list[InstanceSnapshotRow]]:
    """Return the snapshots of these instances, the oldest first; not `whole`: without configuration and devices."""
    ids = tuple(sorted(instance_ids))
    return _load(db, f"s.instance_id IN ({', '.join('?' * len(ids))})", ids, whole=whole) if ids else {}


def portions(db: Reader, instance_ids: Collection[int]) -> list[list[int]]:
    """Return the ids of the snapshots of these instances, the oldest first, as many together as `by_ids` reads in some milliseconds."""
    sql = (
        "SELECT s.id, (SELECT COUNT(*) FROM instances_snapshots_config c WHERE c.instance_snapshot_id = s.id) FROM instances_snapshots s"
        f" WHERE s.instance_id IN ({', '.join('?' * len(instance_ids))}) ORDER BY s.creation_date, s.id"
    )
    return together((row[0], row[1]) for row in db.query(sql, tuple(sorted(instance_ids))))


def by_ids(db: Reader, snapshot_ids: Collection[int]) -> dict[int, list[InstanceSnapshotRow]]:
    """Return those of these snapshots that there are, by instance, the oldest first."""
    return _load(db, f"s.id IN ({', '.join('?' * len(snapshot_ids))})", tuple(sorted(snapshot_ids)))


@atomic
def names_of(db: Reader, project_id: int, instance: str) -> frozenset[str]:
    """Return the names of the snapshots of an instance that nothing is done to."""
    found = db.scalar("SELECT id FROM instances WHERE project_id = ? AND name = ?", (project_id, instance))
    rows = [] if found is None else snapshots(db, [int(found)]).get(int(found), [])
    return frozenset(row.name for row in rows if not row.phase)


def kept_by_schedule(db: Reader, node_id: int) -> list[int]:
    """Return the ids of the instances of a member that have a schedule or snapshots: few of thousands, each minute."""
    key = "key = 'snapshots.schedule'"
    rows = db.query(
        "SELECT i.id FROM instances i WHERE i.node_id = ? AND ("
        "EXISTS (SELECT 1 FROM instances_snapshots s WHERE s.instance_id = i.id)"
        f" OR EXISTS (SELECT 1 FROM instances_config c WHERE c.instance_id = i.id AND c.{key})"
        " OR EXISTS (SELECT 1 FROM instances_profiles u JOIN profiles_config c ON c.profile_id = u.profile_id"
        f" WHERE u.instance_id = i.id AND c.{key})) ORDER BY i.id",
        (node_id,),
    )
    return [row[0] for row in rows]


def by_id(db: Reader, snapshot_id: int) -> InstanceSnapshotRow | None:
    """Return one snapshot, or None."""
    return next((row for rows in _load(db, "s.id = ?", (snapshot_id,)).values() for row in rows), None)


@atomic
def _load(
    db: Reader, where: str, params: tuple[Value, ...], *, whole: bool = True
) -> dict[int, list[InstanceSnapshotRow]]:
    rows = db.query(
        "SELECT s.id, s.instance_id, s.name, s.description, s.creation_date, s.expiry_date, s.stateful"
        f" FROM instances_snapshots s WHERE {where} ORDER BY s.creation_date, s.id",
        params,
    )
    if not rows:
        return {}
    config, devices = (_config(db, where, params), _devices(db, where, params)) if whole else ({}, {})
    phases = plans.phases(db, "instance_snapshot")
    found: dict[int, list[InstanceSnapshotRow]] = {}
    for row in rows:
        own = {name: dict(sorted(device.items())) for name, device in devices.get(row[0], {}).items()}
        found.setdefault(row[1], []).append(
            InstanceSnapshotRow(
                id=row[0],
                instance_id=row[1],
                name=row[2],
                description=row[3],
                created_at=moment(row[4]) or ZERO_TIME,
                expires_at=moment(row[5]),
                stateful=bool(row[6]),
                config=config.get(row[0], {}),
                devices=own,
                phase=phases.get(row[0]),
            )
        )
    return found


def _config(db: Reader, where: str, params: tuple[Value, ...]) -> dict[int, dict[str, str]]:
    config: dict[int, dict[str, str]] = {}
    for owner, key, value in db.query(
        "SELECT c.instance_snapshot_id, c.key, c.value FROM instances_snapshots_config c"
        f" JOIN instances_snapshots s ON s.id = c.instance_snapshot_id WHERE {where} ORDER BY c.key",
        params,
    ):
        if not key.startswith(HIDDEN_PREFIX):
            config.setdefault(owner, {})[key] = value
    return config


def _devices(db: Reader, where: str, params: tuple[Value, ...]) -> dict[int, dict[str, dict[str, str]]]:
    devices: dict[int, dict[str, dict[str, str]]] = {}
    for owner, name, kind, key, value in db.query(
        "SELECT d.instance_snapshot_id, d.name, d.type, c.key, c.value FROM instances_snapshots_devices d"
        " JOIN instances_snapshots s ON s.id = d.instance_snapshot_id"
        f" LEFT JOIN instances_snapshots_devices_config c ON c.instance_snapshot_device_id = d.id WHERE {where}"
        " ORDER BY d.name, c.key",
        params,
    ):
        device = devices.setdefault(owner, {}).setdefault(name, {})
        if key is not None:
            device[key] = value
        device["type"] = DEVICE_NAMES.get(kind, "none")
    return devices
