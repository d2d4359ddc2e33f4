"""Reads who may run which instance (docs/ha.md 3). Before version 5 of the tables nothing is under a lease.

Owns the SQL; the lease and takeover actors, and the simulator, call it. Must never say more than one moment's rows do.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import Struct

from incus_actors.domain.leases.leases import SHARED, LeaseRecord, LeaseState, Ownership
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader, has_table
from incus_actors.state.transactions.storage import LEFT_PREFIX

_INSTANCES = (
    "SELECT i.id, i.node_id, IFNULL(h.epoch, 0), IFNULL(h.phase, ''), IFNULL(h.came_from, 0) FROM instances i"
    " LEFT JOIN ha_instances h ON h.instance_id = i.id"
    " WHERE (h.id IS NOT NULL OR i.id IN (SELECT instance_id FROM ha_copies))"
)


def there(db: Reader) -> bool:
    """Return whether the database has these tables yet."""
    return has_table(db, "ha_members")


@atomic
def state(db: Reader) -> LeaseState:
    """Return all that concerns leases."""
    if not there(db):
        return LeaseState()
    current: dict[int, set[int]] = {}
    for instance_id, node_id in db.query(
        "SELECT instance_id, node_id FROM ha_copies WHERE state = 'current' ORDER BY instance_id, node_id"
    ):
        current.setdefault(instance_id, set()).add(node_id)
    return LeaseState(
        instances={row[0]: _ownership(row, current.get(row[0], ())) for row in db.query(f"{_INSTANCES} ORDER BY i.id")},
        members={
            row[0]: LeaseRecord(row[1], row[2], bool(row[3]), row[4])
            for row in db.query("SELECT node_id, token, longest_ms, lost, losses FROM ha_members ORDER BY node_id")
        },
    )


@atomic
def ownership(db: Reader, instance_id: int) -> Ownership | None:
    """Return who may run one instance, None if nothing is known of it: as `state` has it, without all the others."""
    if not there(db):
        return None
    current = db.query("SELECT node_id FROM ha_copies WHERE state = 'current' AND instance_id = ?", (instance_id,))
    rows = db.query(f"{_INSTANCES} AND i.id = ?", (instance_id,))
    return _ownership(rows[0], (row[0] for row in current)) if rows else None


def _ownership(row: Sequence[Any], current: Iterable[int]) -> Ownership:
    return Ownership(row[1], row[2], row[3] == "given", row[4], frozenset(current))


class CopyRow(Struct, frozen=True):
    """Who has, or is to have, a copy: `state` is "seeding", "kept" or "current" since `since`; `owner` and `epoch` are the instance's, which
    nobody has begun yet if it is `given`."""

    instance_id: int
    member_id: int
    state: str
    since: str
    owner: int
    epoch: int
    given: bool


def copies(db: Reader) -> list[CopyRow]:
    """Return all copies in order of instance and member."""
    if not there(db):
        return []
    return [
        CopyRow(row[0], row[1], row[2], row[3], row[4], row[5], row[6] == "given")
        for row in db.query(
            "SELECT c.instance_id, c.node_id, c.state, c.since, i.node_id, IFNULL(h.epoch, 0), IFNULL(h.phase, '')"
            " FROM ha_copies c JOIN instances i ON i.id = c.instance_id LEFT JOIN ha_instances h ON h.instance_id = i.id"
            " ORDER BY c.instance_id, c.node_id"
        )
    ]


def has_copies(db: Reader, instance_id: int) -> bool:
    """Return whether any member has, or is to have, a copy of an instance."""
    return there(db) and db.scalar("SELECT 1 FROM ha_copies WHERE instance_id = ?", (instance_id,)) is not None


def followers(db: Reader, instance_id: int) -> frozenset[int]:
    """Return the members that have had a whole copy of an instance, and are to have one."""
    if not there(db):
        return frozenset()
    sql = "SELECT node_id FROM ha_copies WHERE instance_id = ? AND state <> 'seeding' ORDER BY node_id"
    return frozenset(row[0] for row in db.query(sql, (instance_id,)))


def with_copies(db: Reader, owner: int) -> dict[str, frozenset[int]]:
    """Return the instances of a member, as "project/name", of which others have a whole copy or the volume itself → those members."""
    if not there(db):
        return {}
    found: dict[str, set[int]] = {}
    for name, member in db.query(
        "SELECT p.name || '/' || i.name, c.node_id FROM instances i JOIN projects p ON p.id = i.project_id"
        " JOIN (SELECT instance_id, node_id FROM ha_copies WHERE state <> 'seeding'"
        " UNION SELECT instance_id, came_from FROM ha_instances WHERE came_from IS NOT NULL) c ON c.instance_id = i.id"
        " WHERE i.node_id = ? AND c.node_id <> i.node_id ORDER BY p.name, i.name, c.node_id",
        (owner,),
    ):
        found.setdefault(name, set()).add(member)
    return {name: frozenset(members) for name, members in found.items()}


def given_by(db: Reader, member_id: int) -> frozenset[int]:
    """Return the instances that a member had last, and nobody has begun since."""
    sql = "SELECT instance_id FROM ha_instances WHERE phase = 'given' AND came_from = ?"
    return frozenset(row[0] for row in db.query(sql, (member_id,))) if there(db) else frozenset()


def base(db: Reader, instance_id: int) -> str:
    """Return the generation from which the owner of an instance has begun, "" if it never changed hands."""
    return str(db.scalar("SELECT base FROM ha_instances WHERE instance_id = ?", (instance_id,)) or "")


def wanted(db: Reader, key: str, *values: str) -> bool:
    """Return whether any instance, profile or the server says one of these: most clusters answer no, without a look at each instance."""
    tables, marks = ("instances_config", "profiles_config", "config"), ", ".join("?" * len(values))
    sql = "SELECT 1 FROM {} WHERE key = ? AND value IN (" + marks + ")"
    return any(db.scalar(sql.format(table), (key, *values)) for table in tables)


def any_shared(db: Reader) -> bool:
    """Return whether any pool says something of being the same on all members."""
    return db.scalar("SELECT 1 FROM storage_pools_config WHERE key = ?", (SHARED,)) is not None


def left_behind(db: Reader, pool_id: int, member_id: int) -> dict[str, tuple[str, str]]:
    """Return the instances that were deleted, or lost their name, while a member that may still have an earlier life of them in a pool was away:
    key of their generations → (project, name)."""
    rows = db.query(
        "SELECT key, value FROM storage_pools_config WHERE storage_pool_id = ? AND node_id = ? AND key LIKE ? ORDER BY key",
        (pool_id, member_id, f"{LEFT_PREFIX}%"),
    )
    found = {row[0].removeprefix(LEFT_PREFIX): row[1].partition("/") for row in rows}
    return {key: (project, name) for key, (project, _, name) in found.items()}


def lost(db: Reader) -> frozenset[int]:
    """Return the members whose instances the leader gives to others."""
    if not there(db):
        return frozenset()
    return frozenset(row[0] for row in db.query("SELECT node_id FROM ha_members WHERE lost = 1 ORDER BY node_id"))


def engaged(db: Reader, member_id: int) -> bool:
    """Return whether a member has ever bound an instance: from then on it asks its leases before it starts any."""
    return there(db) and db.scalar("SELECT 1 FROM ha_members WHERE node_id = ?", (member_id,)) is not None


def in_use(db: Reader) -> bool:
    """Return whether any instance has a copy, or any member has ever bound one: only then is there anything to take over."""
    return there(db) and db.scalar("SELECT 1 FROM ha_members UNION ALL SELECT 1 FROM ha_copies") is not None


def to_run(db: Reader) -> list[tuple[int, str, str, int]]:
    """Return (id, project, name, member) of the instances that were running when they were seen last, by project and name."""
    sql = (
        "SELECT i.id, p.name, i.name, i.node_id FROM instances i JOIN projects p ON p.id = i.project_id JOIN instances_config c"
        " ON c.instance_id = i.id AND c.key = 'volatile.last_state.power' AND c.value = 'RUNNING' ORDER BY p.name, i.name"
    )
    return [(row[0], row[1], row[2], row[3]) for row in db.query(sql)]
