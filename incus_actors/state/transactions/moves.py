"""The one transaction by which an instance changes its place: member, pool, project, name, all at once or not at all.

Owns its statements. Proposed by the plan "instance.move" when the new place has everything; must name all that it relies on.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from incus_actors.model.transaction import Guard, Statement, Transaction, Value
from incus_actors.state.transactions import leases, plans
from incus_actors.state.transactions.instances import InstanceChange, eligible_guard, here, is_root, replace_settings
from incus_actors.state.transactions.plans import NewPlan
from incus_actors.state.transactions.projects import never_refused, snapshots_allowed
from incus_actors.state.transactions.rows import new_id

TOPICS = ("instances", "volumes", "storage")
ARRIVAL = "arrival"  #: the conflict of a new volume that is gone: its member has died, or given up
#: The keys that users can give a root volume.
_GIVEN = "FROM storage_volumes_config WHERE storage_volume_id = ? AND (key LIKE 'user.%' OR key LIKE 'snapshots.%')"


class Destination(Struct, frozen=True):
    """Where an instance goes. `volume_id` is the new root volume, `arrival` the plan that has made it, with its claim."""

    node_id: int
    project_id: int
    name: str
    volume_id: int
    arrival: tuple[int, str]


def switch_shared(
    instance_id: int, node_id: int, target: int, *, leased: bool = False, volumes: Sequence[int] = ()
) -> Transaction:
    """Return the move of an instance whose files are the same on both members, with attached `volumes`. Conflicts: "moved", "placement"."""
    key: tuple[Value, ...] = (target, node_id, instance_id, instance_id)
    root = (
        f"UPDATE storage_volumes AS v SET node_id = ? WHERE node_id = ? AND {is_root()}"
        " AND name = (SELECT name FROM instances WHERE id = ?)"
        " AND project_id = (SELECT project_id FROM instances WHERE id = ?)"
    )
    statements = (
        Statement(root, key),
        *(Statement("UPDATE storage_volumes SET node_id = ? WHERE id = ?", (target, volume)) for volume in volumes),
        Statement("UPDATE instances SET node_id = ? WHERE id = ?", (target, instance_id)),
        *(leases.leave(instance_id, node_id) if leased else ()),
    )
    return Transaction(statements, (here(instance_id, node_id), eligible_guard(target)), TOPICS)


def may_take_snapshots(instance_id: int, project_id: int) -> Guard:
    """Return the guard that an instance may come to a project with its snapshots. Conflict NO_SNAPSHOTS."""
    has = "SELECT 1 FROM instances_snapshots s JOIN instances i ON i.id = s.instance_id WHERE i.id = ?"
    return snapshots_allowed("?", (project_id, instance_id), f"EXISTS ({has} AND i.project_id <> p.id)")


def switch(
    instance_id: int,
    node_id: int,
    old_volume_id: int,
    to: Destination,
    change: InstanceChange | None,
    now: str,
    *,
    without_snapshots: bool = False,
    leased: bool = False,
    only_pool: bool = False,
) -> Transaction:
    """Return the change from the old place on `node_id` to the new one; what is left at the old one is a plan of its member.

    `leased`: the database has leases, and counts what projects have: that is no reason to refuse a move within one, at whose end all data has
    been sent. `only_pool`: nor for `change`, which only names the new pool; at most it copies a profile's root disk, once, and profiles
    times instances have their own bound. Conflicts: "moved", "placement", ARRIVAL, NO_SNAPSHOTS; a taken name is a UNIQUE error.
    """
    plan_id, claim = to.arrival
    key: tuple[Value, ...] = (instance_id,)
    gone = Statement("DELETE FROM instances_snapshots WHERE instance_id = ?", key)
    settings = () if change is None else replace_settings(instance_id, change)
    moved = [
        *((gone,) if without_snapshots else ()),
        *(leases.leave(instance_id, node_id) if leased else ()),
        *_rows_of_files(instance_id, old_volume_id, to),
        Statement("DELETE FROM plans WHERE id = ?", (plan_id,)),
        *(settings if only_pool else ()),
    ]
    statements = (
        *(never_refused("(SELECT project_id FROM instances WHERE id = ?)", key, moved) if leased else moved),
        *(() if only_pool else settings),
    )
    guards = [
        here(instance_id, node_id),
        Guard("SELECT claim, undoing FROM plans WHERE id = ?", (plan_id,), ((claim, 0),), ARRIVAL),
        # Its stop may have taken so long that the target has been evacuated since
        *(() if to.node_id == node_id else (leases.may_have(to.node_id),)),
        *(() if without_snapshots else (may_take_snapshots(instance_id, to.project_id),)),
    ]
    left = NewPlan(
        kind="volume.delete",
        subject="volume",
        subject_id=old_volume_id,
        node_id=node_id,
        claim="",
        step="",
        created_at=now,
    )
    return plans.begin(left, Transaction(statements, tuple(guards), TOPICS))


def _rows_of_files(instance_id: int, old_volume_id: int, to: Destination) -> tuple[Statement, ...]:
    """The instance, its snapshots and its backups are where the new volume is."""
    return (
        Statement(
            "UPDATE instances SET node_id = ?, project_id = ?, name = ? WHERE id = ?",
            (to.node_id, to.project_id, to.name, instance_id),
        ),
        Statement(
            "INSERT INTO storage_volumes_snapshots (id, storage_volume_id, name, description, expiry_date, creation_date)"
            f" SELECT {new_id('storage_volumes_snapshots')} + row_number() OVER (ORDER BY id) - 1,"
            " ?, name, description, expiry_date, creation_date FROM instances_snapshots WHERE instance_id = ?"
            " ORDER BY id",
            (to.volume_id, instance_id),
        ),
        Statement(
            "UPDATE storage_volumes SET description = (SELECT description FROM storage_volumes WHERE id = ?) WHERE id = ?",
            (old_volume_id, to.volume_id),
        ),
        Statement(
            "INSERT INTO storage_volumes_config (storage_volume_id, key, value)"
            f" SELECT ?, key, value {_GIVEN} ORDER BY key",
            (to.volume_id, old_volume_id),
        ),
        # What is left there is only to be removed: its words would count twice until then.
        Statement(f"DELETE {_GIVEN}", (old_volume_id,)),
        Statement("UPDATE storage_volumes SET description = '' WHERE id = ?", (old_volume_id,)),
        Statement(
            "UPDATE storage_volumes_snapshots SET description = '' WHERE storage_volume_id = ?", (old_volume_id,)
        ),
        Statement(
            "UPDATE storage_volumes_backups SET storage_volume_id = ? WHERE storage_volume_id = ?",
            (to.volume_id, old_volume_id),
        ),
    )
