"""How many devices the instances of a project have, with those of their profiles, beyond the few that any instance has.

Owns that count; asked by services/projects/guard.py. Must never read a device itself: only their numbers.
"""

from __future__ import annotations

from typing import Final

from incus_actors.state.reader import Reader

USUAL: Final = 8  #: devices of an instance that are not counted
ROOM_BYTES: Final = (
    4096  #: of a project's room in the database for each further one: 8,192 unless an administrator gives more
)

#: Name and number of each instance of a project that has more. A device that hides one of a profile counts as two.
FURTHER: Final = (
    "SELECT name, further FROM (SELECT i.name, (SELECT COUNT(*) FROM instances_devices d WHERE d.instance_id = i.id)"
    " + (SELECT COUNT(*) FROM instances_profiles u JOIN profiles_devices d ON d.profile_id = u.profile_id"
    f" WHERE u.instance_id = i.id) - {USUAL} AS further FROM instances i WHERE i.project_id = ?) WHERE further > 0"
)


def further(db: Reader, project_id: int) -> dict[str, int]:
    """Return how many devices more than usual the instances of a project have, by name."""
    return {row[0]: row[1] for row in db.query(FURTHER, (project_id,))}


def further_max(db: Reader, project_id: int) -> int | None:
    """Return how many they may have together; None where there is no end."""
    row = db.one("SELECT room FROM projects_usage WHERE project_id = ?", (project_id,))
    return None if row is None or row[0] is None else int(row[0]) // ROOM_BYTES
