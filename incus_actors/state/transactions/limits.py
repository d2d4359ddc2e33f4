"""What changes take of the limits of projects, so that several at once never get more than there is.

Owns the counters "limits/PROJECT/KEY", which only say how much was ever taken. Who has looked at what is there puts into its
transaction how much others may have taken since, and what it takes itself: changes that fit together never wait for each other. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from incus_actors.domain.project_limits import Growth
from incus_actors.model.transaction import Guard, Statement, Transaction, joined
from incus_actors.state.queries.devices import FURTHER
from incus_actors.state.queries.disk_sizes import Remnant
from incus_actors.state.transactions.unchanged import CHANGED

INSTANCES: Final = "instances"  #: counts changes of a project's instances
PROFILES: Final = "profiles"  #: counts changes of a project's profiles
#: These count changes, also without limits, that may decide which root disk an instance has. They are of the project that owns the profiles.
INSTANCE_ROOTS: Final = "roots/instances"
PROFILE_ROOTS: Final = "roots/profiles"
_MOST: Final = (1 << 62) - 1  #: a counter begins anew behind it: only differences matter
_RAISE: Final = (
    "INSERT INTO counters (name, value) VALUES (?, ?)"
    f" ON CONFLICT (name) DO UPDATE SET value = (value + excluded.value) & {_MOST}"
)
_FITS: Final = (
    "SELECT COUNT(*) FROM projects_config c LEFT JOIN counters n ON n.name = ?"
    f" WHERE c.project_id = ? AND c.key = ? AND c.value = ? AND ((IFNULL(n.value, 0) - ?) & {_MOST}) <= ?"
)


def counter(project_id: int, key: str) -> str:
    """Return the name of a counter."""
    return f"limits/{project_id}/{key}"


def take(project_id: int, growth: Iterable[Growth], taken: Mapping[str, int]) -> Transaction:
    """Return what takes that much. `taken`: the counters as they were before anything else was read. Conflict CHANGED: it may not fit
    any more."""
    guards, statements = [], []
    for one in growth:
        name = counter(project_id, one.key)
        seen = (name, project_id, one.key, one.limit, taken.get(name, 0), one.others)
        guards.append(Guard(_FITS, seen, ((1,),), CHANGED))
        statements.append(Statement(_RAISE, (name, min(one.amount, _MOST))))
    return Transaction(tuple(statements), tuple(guards))


def devices_at_most(project_id: int, most: int) -> Transaction:
    """Return the guard that others haven't given the project's instances more devices meanwhile than fit. Conflict CHANGED."""
    sql = f"SELECT IFNULL(SUM(further), 0) <= ? FROM ({FURTHER})"
    return Transaction((), (Guard(sql, (most, project_id), ((1,),), CHANGED),))


def changed(name: str) -> Transaction:
    """Return the note of a change for whoever relies on there being none."""
    return Transaction((Statement(_RAISE, (name, 1)),))


def unchanged(name: str, taken: Mapping[str, int]) -> Transaction:
    """Return the guard that nobody has noted a change since. Conflict CHANGED."""
    sql = "SELECT IFNULL(MAX(value), 0) FROM counters WHERE name = ?"
    return Transaction((), (Guard(sql, (name,), ((taken.get(name, 0),),), CHANGED),))


def roots(owner_id: int, key: str, taken: Mapping[str, int]) -> Transaction:
    """Return what goes with a change of the kind `key` that was found to leave all instances their root disks: two that do so alone may not
    together. Those of instances don't concern each other. Conflict CHANGED."""
    others = (PROFILE_ROOTS,) if key == INSTANCE_ROOTS else (PROFILE_ROOTS, INSTANCE_ROOTS)
    return joined(changed(counter(owner_id, key)), *(unchanged(counter(owner_id, one), taken) for one in others))


def count_remains(remains: Iterable[Remnant]) -> Transaction:
    """Return what has them count for their projects. Idempotent."""
    sql = "INSERT INTO counters (name, value) VALUES (?, ?) ON CONFLICT DO NOTHING"
    return Transaction(tuple(Statement(sql, (one.counter, one.size_bytes)) for one in remains))


def forget_remains(remains: Iterable[Remnant]) -> Transaction:
    """Return what ends that. Idempotent."""
    return Transaction(tuple(Statement("DELETE FROM counters WHERE name = ?", (one.counter,)) for one in remains))
