"""Guards that nobody has changed a thing since it was read: what was accepted from others is never written over.

Owns which rows make up what users edit of a thing. Services read the guard and what they base the change
on at one moment (`reading`). Must name every row that a PUT of the thing replaces.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from incus_actors.domain.instance_config import HIDDEN_PREFIX
from incus_actors.model.transaction import Guard, Value
from incus_actors.state.reader import LiveReader, Reader

CHANGED: Final = "changed"  #: the label of these guards' conflicts: read again, decide again

INSTANCE: Final = (
    "SELECT 'c' AS kind, key AS a, value AS b FROM instances_config WHERE instance_id = ?"
    f" AND key NOT LIKE '{HIDDEN_PREFIX}%'"
    " UNION ALL SELECT 'd', d.name || '/' || IFNULL(c.key, ''), IFNULL(c.value, '') FROM instances_devices d"
    " LEFT JOIN instances_devices_config c ON c.instance_device_id = d.id WHERE d.instance_id = ?"
    " UNION ALL SELECT 'p', CAST(profile_id AS TEXT), CAST(apply_order AS TEXT) FROM instances_profiles"
    " WHERE instance_id = ?"
    # What one project allows says nothing of the one that it has moved to meanwhile
    " UNION ALL SELECT 'n', name, CAST(project_id AS TEXT) FROM instances WHERE id = ?"
    " UNION ALL SELECT 'i', description, ephemeral || '/' || stateful || '/' || architecture FROM instances"
    " WHERE id = ? ORDER BY kind, a, b"
)
#: Whatever says how large the root disk of an instance is: its own devices, and those of its profiles.
ROOT_SIZE: Final = (
    "SELECT -1 AS layer, d.name AS device, c.value AS size FROM instances_devices d LEFT JOIN instances_devices_config c"
    " ON c.instance_device_id = d.id AND c.key = 'size' WHERE d.instance_id = ?"
    " UNION ALL SELECT p.apply_order, d.name, c.value FROM instances_profiles p"
    " JOIN profiles_devices d ON d.profile_id = p.profile_id LEFT JOIN profiles_devices_config c"
    " ON c.profile_device_id = d.id AND c.key = 'size' WHERE p.instance_id = ? ORDER BY layer, device, size"
)
IMAGE: Final = (
    "SELECT 'i' AS kind, auto_update || '/' || public AS a, IFNULL(expiry_date, '') AS b FROM images WHERE id = ?"
    " UNION ALL SELECT 'p', key, value FROM images_properties WHERE image_id = ?"
    " UNION ALL SELECT 'u', CAST(profile_id AS TEXT), '' FROM images_profiles WHERE image_id = ? ORDER BY kind, a, b"
)
IMAGE_ALIAS: Final = "SELECT image_id, description FROM images_aliases WHERE id = ?"
MEMBER: Final = (
    "SELECT 'm' AS kind, description AS a, IFNULL(failure_domain_id, 0) AS b FROM nodes WHERE id = ?"
    " UNION ALL SELECT 'c', key, value FROM nodes_config WHERE node_id = ?"
    " UNION ALL SELECT 'r', role, 0 FROM nodes_roles WHERE node_id = ?"
    " UNION ALL SELECT 'g', group_id, 0 FROM nodes_cluster_groups WHERE node_id = ? ORDER BY kind, a, b"
)
#: By its name.
GROUP: Final = (
    "SELECT g.description, IFNULL(n.node_id, 0) FROM cluster_groups g LEFT JOIN nodes_cluster_groups n"
    " ON n.group_id = g.id WHERE g.name = ? ORDER BY n.node_id"
)
INSTANCE_SNAPSHOT: Final = "SELECT IFNULL(expiry_date, '') FROM instances_snapshots WHERE id = ?"
VOLUME_SNAPSHOT: Final = "SELECT description, IFNULL(expiry_date, '') FROM storage_volumes_snapshots WHERE id = ?"
#: By the key.
PROJECT_LIMIT: Final = "SELECT project_id, value FROM projects_config WHERE key = ? ORDER BY project_id"
#: By its UUID.
#: With the time of its change: a status has two values, and can be back before a write that has seen the other one is applied.
WARNING: Final = "SELECT status, updated_date, count, last_seen_date, last_message FROM warnings WHERE uuid = ?"


def since_now(db: Reader, rows: str, key: Value) -> Guard:
    """Return the guard that `rows` (one of the queries above) of the thing `key` stay as they are now."""
    parameters = (key,) * rows.count("?")
    return Guard(rows, parameters, tuple(tuple(row) for row in db.query(rows, parameters)), CHANGED)


@contextmanager
def reading(db: LiveReader, rows: str, key: Value) -> Iterator[Guard]:
    """Give the guard of `since_now`; the block, which must await nothing, reads the same moment. Else it might see a change that is undone
    before its own write comes, which would pass the guard."""
    with db.held():
        yield since_now(db, rows, key)
