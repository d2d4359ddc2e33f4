"""What is written about plans, together with what their steps write about objects.

Owns the statements and the guards that fence them: whoever writes a position names the claim and the position that it has
seen, whose turn it was, and the leader its term. So nothing that an earlier daemon, or an earlier try, had under way can happen afterwards.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from incus_actors.model.transaction import NOTHING, Guard, Statement, Transaction, Value
from incus_actors.state.queries.plans import ENDED, SUBJECTS, WITH_VOLUME, PlanRow

TOPIC: Final = "plans"
MADE: Final = -1  #: the object that the first statement of the same transaction inserts
LOST: Final = "plan"  #: the conflict of a plan that has ended, or that somebody else has taken over
BUSY: Final = "busy"  #: the conflict of work on an instance, or a volume, with that on its snapshots
TAKEN: Final = "UNIQUE constraint failed: plans."  #: begins the error of a second plan for one object

KEPT: Final = 20  #: so many plans later nobody asks any more what came of one

DELETES: Final = ".delete"  #: ends the names of kinds that make room: they are written on a low disk, too

_ABOUT: Final = {
    "instance": ("instances",),
    "instance_snapshot": ("instances",),
    "volume": ("volumes",),
    "volume_snapshot": ("volumes",),
    "member": ("members",),
}


class NewPlan(msgspec.Struct, frozen=True):
    """What goes into the row. `node_id`: whose turn it is first, None: the leader's."""

    kind: str
    subject: str
    subject_id: int
    node_id: int | None
    claim: str
    step: str
    created_at: str
    details: Mapping[str, str] = msgspec.field(default_factory=dict)
    operation: str = ""
    parent_id: int | None = None


def alone(instance_id: int) -> Guard:
    """No plan is about the instance: work on one of its snapshots can begin. Conflict BUSY."""
    return Guard("SELECT COUNT(*) FROM plans WHERE instance_id = ?", (instance_id,), ((0,),), BUSY)


def snapshots_alone(instance_id: int) -> Guard:
    """No plan is about a snapshot of the instance: work that needs them whole can begin. Conflict BUSY."""
    sql = (
        "SELECT COUNT(*) FROM plans WHERE instance_snapshot_id IN"
        " (SELECT id FROM instances_snapshots WHERE instance_id = ?)"
    )
    return Guard(sql, (instance_id,), ((0,),), BUSY)


def volume_stays(volume_id: int) -> Guard:
    """No plan takes the volume from its place, or has it together with an instance, or refreshes it: work on one of its snapshots, which goes by
    names, can begin. Conflict BUSY."""
    sql = f"SELECT COUNT(*) FROM plans WHERE (volume_id = ? AND kind <> 'volume.create') OR {WITH_VOLUME}"
    return Guard(sql, (volume_id, volume_id), ((0,),), BUSY)


def volume_snapshots_alone(volume_id: int) -> Guard:
    """No plan is about a snapshot of the volume: it can get another name, or be refreshed. Conflict BUSY."""
    sql = (
        "SELECT COUNT(*) FROM plans WHERE volume_snapshot_id IN"
        " (SELECT id FROM storage_volumes_snapshots WHERE storage_volume_id = ?)"
    )
    return Guard(sql, (volume_id,), ((0,),), BUSY)


class Names(msgspec.Struct, frozen=True):
    """The objects of one `subject` among which each has a name of its own: those that `where` finds in `table`.

    Files get a new name before their row does. Who makes an object of that name meanwhile fails, and his undoing removes them.
    """

    subject: str
    table: str
    where: str
    key: tuple[Value, ...]

    def not_promised(self, name: str) -> Guard:
        """No plan gives one of them this name: another one can be made with it. Conflict BUSY."""
        sql = (
            f"SELECT COUNT(*) FROM plans JOIN {self.table} o ON o.id = plans.{self.subject}_id"
            f" WHERE kind = ? AND details = ? AND {self.where}"
        )
        details = msgspec.json.encode({"name": name}).decode()
        return Guard(sql, (f"{self.subject}.rename", details, *self.key), ((0,),), BUSY)

    def free(self, name: str) -> tuple[Guard, Guard]:
        """Nor has one of them got it: a plan can give it. Conflict BUSY."""
        sql = f"SELECT COUNT(*) FROM {self.table} o WHERE o.name = ? AND {self.where}"
        return Guard(sql, (name, *self.key), ((0,),), BUSY), self.not_promised(name)


def instance_names(project_id: int) -> Names:
    """Return those of the instances of a project."""
    return Names("instance", "instances", "o.project_id = ?", (project_id,))


def volume_names(pool_id: int, node_id: int, project_id: int, type_: int) -> Names:
    """Return those of a project's volumes of one type in a pool of a member."""
    where = "o.storage_pool_id = ? AND o.node_id = ? AND o.project_id = ? AND o.type = ?"
    return Names("volume", "storage_volumes", where, (pool_id, node_id, project_id, type_))


def instance_snapshot_names(instance_id: int) -> Names:
    """Return those of the snapshots of an instance."""
    return Names("instance_snapshot", "instances_snapshots", "o.instance_id = ?", (instance_id,))


def volume_snapshot_names(volume_id: int) -> Names:
    """Return those of the snapshots of a custom volume."""
    return Names("volume_snapshot", "storage_volumes_snapshots", "o.storage_volume_id = ?", (volume_id,))


def begin(new: NewPlan, transaction: Transaction = NOTHING) -> Transaction:
    """Return `transaction` with the row of its plan; the numbers of its own results stay for statement 0.

    The error of a second plan for one object begins with TAKEN.
    """
    if new.subject not in SUBJECTS:
        raise ValueError(f"a plan can't be about a {new.subject}")
    made = new.subject_id == MADE
    row: tuple[Value, ...] = (
        new.kind,
        new.node_id,
        new.claim,
        new.step,
        msgspec.json.encode(dict(new.details), order="sorted").decode(),
        new.operation,
        new.parent_id,
        new.created_at,
    )
    insert = Statement(
        "INSERT INTO plans (kind, node_id, claim, step, details, operation, parent_id, created_at,"
        f" {new.subject}_id) VALUES (?, ?, ?, ?, ?, ?, ?, ?, {'last_insert_rowid()' if made else '?'})",
        row if made else (*row, new.subject_id),
    )
    first, rest = transaction.statements[:1], transaction.statements[1:]
    frees = transaction.frees or new.kind.endswith(DELETES)
    return replace(
        transaction, statements=(*first, insert, *rest), topics=_topics(transaction, new.subject), frees=frees
    )


def _topics(transaction: Transaction, subject: str) -> tuple[str, ...]:
    """What is done to an object is a part of how it looks."""
    about = _ABOUT.get(subject, ())
    return tuple(dict.fromkeys((*transaction.topics, *about, TOPIC)))


def _seen(plan: PlanRow) -> Guard:
    expected = ((plan.node_id, plan.claim, plan.step, int(plan.undoing)),)
    return Guard("SELECT node_id, claim, step, undoing FROM plans WHERE id = ?", (plan.id,), expected, LOST)


def _with(
    plan: PlanRow, statement: Statement, transaction: Transaction, term: int | None, *, frees: bool
) -> Transaction:
    return replace(
        transaction,
        statements=(*transaction.statements, statement),
        guards=(_seen(plan), *transaction.guards),
        topics=_topics(transaction, plan.subject),
        fence_term=term,
        frees=transaction.frees or frees,
    )


def move(plan: PlanRow, to: PlanRow, transaction: Transaction = NOTHING, *, term: int | None = None) -> Transaction:
    """Return `transaction` with the plan's way from the row that was read to `to`: its step, direction, whose turn it is,
    what it remembers. Conflict LOST. The way back is open on a low disk, too."""
    statement = Statement(
        "UPDATE plans SET claim = ?, node_id = ?, step = ?, undoing = ?, details = ?, tries = ?, error = ? WHERE id = ?",
        (
            to.claim,
            to.node_id,
            to.step,
            int(to.undoing),
            msgspec.json.encode(dict(to.details), order="sorted").decode(),
            to.tries,
            to.error,
            plan.id,
        ),
    )
    return _with(plan, statement, transaction, term, frees=to.undoing or to.kind.endswith(DELETES))


def end(
    plan: PlanRow, transaction: Transaction = NOTHING, *, term: int | None = None, outcome: str = ""
) -> Transaction:
    """Return `transaction` with the end of the plan. Conflict LOST.

    If an operation waits for it, on whatever member, the row stays a while to say what came of it: `outcome` is the error, ""
    for none. It is about no object any more, and goes when KEPT newer plans have come.
    """
    if not plan.operation:
        return _with(plan, Statement("DELETE FROM plans WHERE id = ?", (plan.id,)), transaction, term, frees=False)
    nothing = f"{plan.subject}_id = NULL, " if plan.subject else ""  # an older schema lacks the columns of others
    told = Statement(
        f"UPDATE plans SET {nothing}node_id = NULL, parent_id = NULL, claim = '', step = ?, undoing = 0, details = '{{}}',"
        " error = ? WHERE id = ?",
        (ENDED, outcome, plan.id),
    )
    old = Statement("DELETE FROM plans WHERE step = ? AND id < ?", (ENDED, plan.id - KEPT))
    return _with(plan, told, replace(transaction, statements=(*transaction.statements, old)), term, frees=False)


def for_next_owner(instance_id: int, member_id: int) -> Statement:
    """Return what gives the plan of an instance to another member, which begins it anew."""
    sql = "UPDATE plans SET node_id = ?, claim = '', tries = 0, error = '' WHERE instance_id = ?"
    return Statement(sql, (member_id, instance_id))


def redirect(plan: PlanRow, to: NewPlan, transaction: Transaction = NOTHING) -> Transaction:
    """Return `transaction` with another order for the object of a plan that is under way. Conflict LOST.

    Whoever is at the old one has lost it: he finishes what he has in his hands, and then the new one begins.
    """
    statement = Statement(
        "UPDATE plans SET kind = ?, node_id = ?, claim = '', step = ?, undoing = 0, details = ?, operation = ?, tries = 0,"
        " error = '' WHERE id = ?",
        (
            to.kind,
            to.node_id,
            to.step,
            msgspec.json.encode(dict(to.details), order="sorted").decode(),
            to.operation,
            plan.id,
        ),
    )
    return _with(plan, statement, transaction, None, frees=False)
