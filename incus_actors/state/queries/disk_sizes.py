"""Which root disks don't have the size yet that a profile gives their instances, and what else instances and projects have more of than they should.

Owns the SQL; asked by who adds up what a project uses, and by who sees to it that they get it. Must never write.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress

from msgspec import Struct

from incus_actors.domain.instance_config import DISK_SIZE
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader


def left(db: Reader, project: str, key: str = DISK_SIZE) -> dict[str, str]:
    """Return the sizes that they still have in a project, by name of the instance; with a `key` of HELD, that limit."""
    rows = db.query(
        "SELECT i.name, c.value FROM instances_config c JOIN instances i ON i.id = c.instance_id"
        " JOIN projects p ON p.id = i.project_id WHERE c.key = ? AND p.name = ? ORDER BY i.name",
        (key, project),
    )
    return {row[0]: row[1] for row in rows}


def waiting(db: Reader, node_id: int) -> list[int]:
    """Return the ids of the instances of a member that have one."""
    rows = db.query(
        "SELECT i.id FROM instances i JOIN instances_config c ON c.instance_id = i.id AND c.key = ?"
        " WHERE i.node_id = ? ORDER BY i.id",
        (DISK_SIZE, node_id),
    )
    return [row[0] for row in rows]


class Remnant(Struct, frozen=True):
    """What a deleted volume still takes (actors/storage/remains.py); `number` names it for its driver."""

    project_id: int
    member_id: int
    pool_id: int
    number: int
    size_bytes: int

    @property
    def counter(self) -> str:
        """The name of its row: a counter, which a daemon of any feature level can keep."""
        return f"remains/{self.project_id}/{self.member_id}/{self.pool_id}/{self.number}"


def remains(db: Reader, project_id: int | None = None) -> list[Remnant]:
    """Return those of a project, or of all."""
    prefix = "remains" if project_id is None else f"remains/{project_id}"
    found = []
    for name, size in db.query(
        "SELECT name, value FROM counters WHERE name BETWEEN ? AND ?", (f"{prefix}/", f"{prefix}0")
    ):
        with suppress(ValueError):  # not written by a daemon
            project, member, pool, number = map(int, name.split("/")[1:])
            found.append(Remnant(project, member, pool, number, int(size)))
    return found


@atomic
def remaining(db: Reader, project_id: int) -> Counter[str]:
    """Return the bytes of a project's remains by the names of pools; not those on members that have left."""
    sizes = Counter[str]()
    if found := remains(db, project_id):
        members = {row[0] for row in db.query("SELECT id FROM nodes")}
        pools = {row[0]: row[1] for row in db.query("SELECT id, name FROM storage_pools")}
        for one in found:
            if one.member_id in members and one.pool_id in pools:
                sizes[pools[one.pool_id]] += one.size_bytes
    return sizes
