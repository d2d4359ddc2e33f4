"""Transactions about snapshots of instances. What the root volume keeps of each is a row beside it, as for custom volumes.

Owns the statements and their guards; called by services and plans. Pure and deterministic: times come in as text.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from incus_actors.domain.instances import DEVICE_TYPES
from incus_actors.model.transaction import Guard, Statement, Transaction, Value, joined
from incus_actors.state.transactions.instances import here, is_root
from incus_actors.state.transactions.projects import snapshots_allowed
from incus_actors.state.transactions.rows import inserts, new_id, options

TOPICS = ("instances", "volumes")

Config = Mapping[str, str]
Devices = Mapping[str, Mapping[str, str]]


class NewInstanceSnapshot(Struct, frozen=True):
    """What goes into the rows of a new snapshot; `expires_at` "" for never."""

    name: str
    description: str
    created_at: str
    expires_at: str
    config: Config
    devices: Devices
    stateful: bool = False  #: with what the instance had in its memory


_SNAPSHOT = "(SELECT id FROM instances_snapshots WHERE instance_id = ? AND name = ?)"


def _volume(planned: bool) -> str:
    """Return SQL for the root volume of an instance on its member; `planned` as in `is_root`."""
    return (
        "(SELECT v.id FROM storage_volumes v JOIN instances i ON i.name = v.name AND i.project_id = v.project_id"
        f" AND i.node_id = v.node_id WHERE {is_root(planned=planned)} AND i.id = ?)"
    )


def none_of(instance_id: int) -> Guard:
    """The instance has no snapshots. Conflict "snapshots"."""
    return Guard("SELECT COUNT(*) FROM instances_snapshots WHERE instance_id = ?", (instance_id,), ((0,),), "snapshots")


def create(instance_id: int, node_id: int, new: NewInstanceSnapshot, *, planned: bool) -> Transaction:
    """Return the rows of a snapshot; their plan comes with them. Statement 0 returns the id. Conflict "moved"; a taken name
    is the error "UNIQUE constraint failed: instances_snapshots.instance_id, instances_snapshots.name"."""
    return joined(insert(instance_id, new, planned=planned), Transaction((), (here(instance_id, node_id),)))


def insert(instance_id: int, new: NewInstanceSnapshot, *, planned: bool) -> Transaction:
    """Return the rows of one snapshot of an instance that has its volume. Conflict NO_SNAPSHOTS."""
    key: tuple[Value, ...] = (instance_id, new.name)
    expires_at = new.expires_at or None
    statements = [
        Statement(
            "INSERT INTO instances_snapshots (id, instance_id, name, description, creation_date, expiry_date, stateful)"
            f" VALUES ({new_id('instances_snapshots')}, ?, ?, ?, ?, ?, ?) RETURNING id",
            (*key, new.description, new.created_at, expires_at, int(new.stateful)),
        )
    ]
    table = "instances_snapshots_config (instance_snapshot_id, key, value)"
    statements += inserts(table, _SNAPSHOT, key, sorted(new.config.items()))
    for name, device in sorted(new.devices.items()):
        statements.append(
            Statement(
                f"INSERT INTO instances_snapshots_devices (instance_snapshot_id, name, type) VALUES ({_SNAPSHOT}, ?, ?)",
                (*key, name, DEVICE_TYPES[device["type"]]),
            )
        )
        its = f"(SELECT id FROM instances_snapshots_devices WHERE instance_snapshot_id = {_SNAPSHOT} AND name = ?)"
        table = "instances_snapshots_devices_config (instance_snapshot_device_id, key, value)"
        statements += inserts(table, its, (*key, name), options(device))
    statements.append(
        Statement(
            "INSERT INTO storage_volumes_snapshots (id, storage_volume_id, name, description, expiry_date, creation_date)"
            f" VALUES ({new_id('storage_volumes_snapshots')}, {_volume(planned)}, ?, ?, ?, ?)",
            (instance_id, new.name, new.description, expires_at, new.created_at),
        )
    )
    allowed = snapshots_allowed("(SELECT project_id FROM instances WHERE id = ?)", (instance_id,))
    return Transaction(tuple(statements), (allowed,), TOPICS)


def update(snapshot_id: int, expires_at: str, guards: Sequence[Guard] = (), volumes: Sequence[int] = ()) -> Transaction:
    """Return the change of what can be changed; also of what `volumes` keep of that moment, unless it has got a time of its own.
    Conflicts: "gone", those of `guards`."""
    theirs = (
        "UPDATE storage_volumes_snapshots SET expiry_date = ? WHERE storage_volume_id = ?"
        " AND (creation_date, expiry_date) IS (SELECT creation_date, expiry_date FROM instances_snapshots WHERE id = ?)"
    )
    first = (Statement(theirs, (expires_at or None, volume, snapshot_id)) for volume in volumes)
    statement = Statement(
        "UPDATE instances_snapshots SET expiry_date = ? WHERE id = ?",
        (expires_at or None, snapshot_id),
    )
    return Transaction((*first, statement), (_there(snapshot_id), *guards), TOPICS)


def rename(snapshot_id: int, instance_id: int, old: str, new: str, *, planned: bool) -> Transaction:
    """Return the new name. Conflict "gone"; a taken name is a UNIQUE error."""
    return Transaction(
        (
            Statement("UPDATE instances_snapshots SET name = ? WHERE id = ?", (new, snapshot_id)),
            Statement(
                f"UPDATE storage_volumes_snapshots SET name = ? WHERE storage_volume_id = {_volume(planned)} AND name = ?",
                (new, instance_id, old),
            ),
        ),
        (_there(snapshot_id),),
        TOPICS,
    )


def delete(snapshot_id: int, instance_id: int, name: str, *, planned: bool) -> Transaction:
    """Return the removal of the rows; such as are gone are fine."""
    return Transaction(
        (
            Statement(
                f"DELETE FROM storage_volumes_snapshots WHERE storage_volume_id = {_volume(planned)} AND name = ?",
                (instance_id, name),
            ),
            Statement("DELETE FROM instances_snapshots WHERE id = ?", (snapshot_id,)),
        ),
        topics=TOPICS,
    )


def still_there(snapshot_id: int) -> Transaction:
    """Return what begins work on a snapshot. Conflict "gone"."""
    return Transaction((), (_there(snapshot_id),))


def is_named(snapshot_id: int, name: str) -> Guard:
    """The name still means this snapshot. Conflict "gone"."""
    return Guard("SELECT name FROM instances_snapshots WHERE id = ?", (snapshot_id,), ((name,),), "gone")


def _there(snapshot_id: int) -> Guard:
    return Guard("SELECT COUNT(*) FROM instances_snapshots WHERE id = ?", (snapshot_id,), ((1,),), "gone")
