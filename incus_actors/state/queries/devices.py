"""How many devices the instances of a project have, with those of their profiles, beyond the few that any instance has; whose nics have which addresses.

Asked by services/projects/guard.py, and before addresses are given. Must never read whole devices.
"""

from __future__ import annotations

from collections.abc import Collection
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


def having_hwaddr(db: Reader, wanted: Collection[str]) -> list[int]:
    """Return the ids of the instances whose nics have been given one of these MAC addresses."""
    rows = db.query(
        "SELECT DISTINCT instance_id FROM instances_config WHERE key GLOB 'volatile.*.hwaddr'"
        f" AND value IN ({', '.join('?' * len(wanted))}) ORDER BY instance_id",
        tuple(sorted(wanted)),
    )
    return [row[0] for row in rows]


def static_addresses(db: Reader) -> list[tuple[int, str]]:
    """Return (instance id, address) of every address (IP, MAC) in the devices of instances and in those of their
    profiles."""
    keys = "c.key IN ('ipv4.address', 'ipv6.address', 'hwaddr')"
    rows = db.query(
        "SELECT d.instance_id, c.value FROM instances_devices_config c"
        f" JOIN instances_devices d ON d.id = c.instance_device_id WHERE {keys}"
        " UNION SELECT u.instance_id, c.value FROM profiles_devices_config c"
        " JOIN profiles_devices d ON d.id = c.profile_device_id"
        f" JOIN instances_profiles u ON u.profile_id = d.profile_id WHERE {keys} ORDER BY 1, 2"
    )
    return [(row[0], row[1]) for row in rows]


def volatile_addresses(db: Reader, wanted: Collection[str]) -> frozenset[str]:
    """Return those of these MAC addresses and UUIDs that instances have been given."""
    rows = db.query(
        "SELECT DISTINCT value FROM instances_config WHERE (key GLOB 'volatile.*.hwaddr' OR key = 'volatile.uuid')"
        f" AND value IN ({', '.join('?' * len(wanted))}) ORDER BY value",
        tuple(sorted(wanted)),
    )
    return frozenset(row[0] for row in rows)
