"""Which root disks don't have the size yet that a profile gives their instances, and what else instances have more of than they should.

Owns the SQL; asked by who adds up what a project uses, and by who sees to it that they get it. Must never write.
"""

from __future__ import annotations

from incus_actors.domain.instance_config import DISK_SIZE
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
