"""Reads plans: what is unfinished, whose it is and how far.

Used by PlansActor, by lists of objects (what is being made or removed) and by `incus-actors plans`. Before feature level 3
there is no such table, and nothing is unfinished.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from incus_actors.model.phases import OF_VERB, Phase
from incus_actors.model.transaction import Value
from incus_actors.state.reader import Reader, has_table, json_object
from incus_actors.state.schema import current_version

#: What a plan can be about, and the column that says about which one.
SUBJECTS: Final = (
    "instance",
    "instance_snapshot",
    "volume",
    "volume_snapshot",
    "backup",
    "member",
    "storage_pool",
    "network",
)
_SINCE_SCHEMA: Final = {"storage_pool": 9, "network": 9, "backup": 10}  #: the others came with the table
#: The step of a plan that is over: its row only says, to the operation that waits for it, what came of it.
ENDED: Final = "(ended)"
#: The condition that a plan about an instance, or its snapshot, works on the volume whose id is the parameter, too: it has "[id, " in a detail
#: (actors/storage/attached_snapshots.py, attached.py), as no name can. Not every SQLite reads JSON.
WITH_VOLUME: Final = "(kind LIKE 'instance%' AND instr(details, '[' || ? || ', ') > 0)"


class PlanRow(Struct, frozen=True):
    """One plan. `node_id`: whose turn it is, None: the leader's. `claim`: of the daemon that is at it, or was last."""

    id: int
    kind: str
    subject: str  #: one of SUBJECTS, or ""
    subject_id: int
    node_id: int | None
    claim: str
    step: str
    undoing: bool
    details: Mapping[str, str]
    operation: str = ""
    parent_id: int | None = None
    created_at: str = ""
    tries: int = 0
    error: str = ""


def there(db: Reader, subject: str = "") -> bool:
    """Return whether the database has plans yet, and such about `subject`."""
    return has_table(db, "plans") and (subject not in _SINCE_SCHEMA or current_version(db) >= _SINCE_SCHEMA[subject])


def plans(db: Reader) -> list[PlanRow]:
    """Return all plans that have not ended, the oldest first."""
    return _load(db, "1", ())


def by_id(db: Reader, plan_id: int) -> PlanRow | None:
    """Return one plan, or None."""
    return next(iter(_load(db, "id = ?", (plan_id,))), None)


def by_claim(db: Reader, claim: str) -> PlanRow | None:
    """Return the plan that was begun, or taken over, with this claim, or None."""
    return next(iter(_load(db, "claim = ?", (claim,))), None)


class Ordered(Struct, frozen=True):
    """What became of a plan that an operation waits for. `error`: why it failed, when it is `over`."""

    over: bool
    error: str = ""


def ordered(db: Reader, plan_id: int, operation: str) -> Ordered | None:
    """Return how far a plan is for the operation that waits for it; None: it is gone, or has another order now."""
    row = db.one("SELECT step, error FROM plans WHERE id = ? AND operation = ?", (plan_id, operation))
    return None if row is None else Ordered(row["step"] == ENDED, row["error"])


def id_for(db: Reader, operation: str) -> int | None:
    """Return the id of the plan that an operation waits for, ended or not."""
    found = db.scalar("SELECT id FROM plans WHERE operation = ?", (operation,))
    return None if found is None else int(found)


def about(db: Reader, subject: str, subject_id: int) -> PlanRow | None:
    """Return the plan about one object; there is at most one."""
    return next(iter(_load(db, f"{subject}_id = ?", (subject_id,), subject)), None)


def refreshes(db: Reader, subject: str, subject_id: int) -> bool:
    """Return whether an instance or a volume is being refreshed, or that is being taken back: its files are neither the old nor the new ones,
    and their sender says for how long."""
    plan = about(db, subject, subject_id)
    return plan is not None and plan.kind == f"{subject}.refresh"


def with_volume(db: Reader, volume_id: int) -> list[PlanRow]:
    """Return the plans about instances, or their snapshots, that work on a custom volume, too."""
    return _load(db, WITH_VOLUME, (volume_id,))


def restored_with(db: Reader, volume_id: int) -> list[int]:
    """Return the ids of the instances with which a volume goes back to a snapshot."""
    return [plan.subject_id for plan in with_volume(db, volume_id) if plan.kind == "instance.restore"]


def phases(db: Reader, subject: str) -> dict[int, Phase]:
    """Return what is done to objects that can't be used meanwhile, by id."""
    if not there(db):
        return {}
    rows = db.query(f"SELECT {subject}_id, kind FROM plans WHERE {subject}_id IS NOT NULL ORDER BY id")
    found = {row[0]: OF_VERB.get(row[1].partition(".")[2]) for row in rows}
    return {subject_id: phase for subject_id, phase in found.items() if phase}


def _load(db: Reader, where: str, params: tuple[Value, ...], about: str = "") -> list[PlanRow]:
    if not there(db, about):
        return []
    found = []
    for row in db.query(f"SELECT * FROM plans WHERE step <> ? AND {where} ORDER BY id", (ENDED, *params)):
        columns = row.keys()
        subject = next((name for name in SUBJECTS if f"{name}_id" in columns and row[f"{name}_id"] is not None), "")
        found.append(
            PlanRow(
                id=row["id"],
                kind=row["kind"],
                subject=subject,
                subject_id=row[f"{subject}_id"] if subject else 0,
                node_id=row["node_id"],
                claim=row["claim"],
                step=row["step"],
                undoing=bool(row["undoing"]),
                details={key: str(value) for key, value in json_object(row["details"]).items()},
                operation=row["operation"],
                parent_id=row["parent_id"],
                created_at=row["created_at"],
                tries=row["tries"],
                error=row["error"],
            )
        )
    return found


_TITLES: Final = {
    "instance": "SELECT 'instance ' || name FROM instances WHERE id = ?",
    "instance_snapshot": "SELECT 'snapshot ' || i.name || '/' || s.name FROM instances_snapshots s"
    " JOIN instances i ON i.id = s.instance_id WHERE s.id = ?",
    "volume": "SELECT 'volume ' || name FROM storage_volumes WHERE id = ?",
    "volume_snapshot": "SELECT 'snapshot ' || v.name || '/' || s.name FROM storage_volumes_snapshots s"
    " JOIN storage_volumes v ON v.id = s.storage_volume_id WHERE s.id = ?",
    "backup": "SELECT 'backup ' || v.name || '/' || b.name FROM storage_volumes_backups b"
    " JOIN storage_volumes v ON v.id = b.storage_volume_id WHERE b.id = ?",
    "member": "SELECT 'member ' || name FROM nodes WHERE id = ?",
    "storage_pool": "SELECT 'storage pool ' || name FROM storage_pools WHERE id = ?",
    "network": "SELECT 'network ' || name FROM networks WHERE id = ?",
}


def title(db: Reader, plan: PlanRow) -> str:
    """Return what a plan is about, for people: "instance c1"."""
    found = db.scalar(_TITLES[plan.subject], (plan.subject_id,)) if plan.subject else None
    return str(found or plan.subject or "nothing")
