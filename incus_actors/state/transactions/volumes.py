"""Builders of the transactions that change storage volumes, their snapshots and backups.

Owns their SQL; the volume services and StorageActor propose what these return. Pure. The row comes first, marked with
what its member is about to do; the mark goes when that is done, so that a crash in between is repaired from the rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from incus_actors.domain.instance_config import HIDDEN_PREFIX, SAVED
from incus_actors.model.transaction import Guard, Statement, Transaction, Value
from incus_actors.state.transactions.projects import snapshots_allowed
from incus_actors.state.transactions.rows import inserts, new_id

TOPICS = ("volumes",)
_CONFIG = "storage_volumes_config (storage_volume_id, key, value)"

Config = Mapping[str, str]


class NewVolume(Struct, frozen=True):
    """What goes into the rows of a new volume; `type` and `content` are the numbers of the database."""

    name: str
    pool_id: int
    node_id: int
    project_id: int
    type: int
    content: int
    description: str
    created_at: str
    config: Config


def create(new: NewVolume, snapshots: Sequence[NewSnapshot] = ()) -> Transaction:
    """Statement 0 returns the id. Conflicts "pool" (not there on this member), NO_SNAPSHOTS; a taken name is a UNIQUE error."""
    made = "(SELECT id FROM storage_volumes WHERE storage_pool_id = ? AND node_id = ? AND project_id = ? AND type = ? AND name = ?)"
    key: tuple[Value, ...] = (new.pool_id, new.node_id, new.project_id, new.type, new.name)
    return Transaction(
        (
            Statement(
                "INSERT INTO storage_volumes (id, storage_pool_id, node_id, project_id, type, name, description,"
                f" content_type, creation_date) VALUES ({new_id('storage_volumes')}, ?, ?, ?, ?, ?, ?, ?, ?) RETURNING id",
                (*key, new.description, new.content, new.created_at),
            ),
            *inserts(_CONFIG, made, key, sorted(new.config.items())),
            *(row for snapshot in snapshots for row in _snapshot_rows(made, key, snapshot)),
        ),
        (
            Guard(
                "SELECT COUNT(*) FROM storage_pools_nodes WHERE storage_pool_id = ? AND node_id = ? AND state = 1",
                (new.pool_id, new.node_id),
                ((1,),),
                "pool",
            ),
            *([snapshots_allowed("?", (new.project_id,))] if snapshots else ()),
        ),
        TOPICS,
    )


def _here(volume_id: int, node_id: int) -> Guard:
    """The volume still exists and still belongs to the member that writes about it."""
    return Guard("SELECT node_id FROM storage_volumes WHERE id = ?", (volume_id,), ((node_id,),), "gone")


def still_here(volume_id: int, node_id: int) -> Transaction:
    """Return what begins work on a volume of a member. Conflict "gone"."""
    return Transaction((), (_here(volume_id, node_id),))


def update(volume_id: int, node_id: int, old: tuple[str, Config], new: tuple[str, Config]) -> Transaction:
    """Give a volume new (description, config). Conflicts "gone", "changed"."""
    where = "WHERE storage_volume_id = ? AND key NOT LIKE ?"
    hidden = f"{HIDDEN_PREFIX}%"
    return Transaction(
        (
            Statement("UPDATE storage_volumes SET description = ? WHERE id = ?", (new[0], volume_id)),
            Statement(f"DELETE FROM storage_volumes_config {where}", (volume_id, hidden)),
            *inserts(_CONFIG, "?", (volume_id,), sorted(new[1].items())),
        ),
        (
            _here(volume_id, node_id),
            Guard("SELECT description FROM storage_volumes WHERE id = ?", (volume_id,), ((old[0],),), "changed"),
            Guard(
                f"SELECT key, value FROM storage_volumes_config {where} ORDER BY key",
                (volume_id, hidden),
                tuple(sorted(old[1].items())),
                "changed",
            ),
        ),
        TOPICS,
    )


class Renaming(Struct, frozen=True):
    """A custom volume's way to another name; the disks of instances on its member and of profiles follow."""

    volume_id: int
    node_id: int
    pool: str
    old: str
    new: str
    instance_ids: tuple[int, ...] = ()
    profile_ids: tuple[int, ...] = ()


def _names(source: str) -> str:
    """Return the condition that a disk's `source` is the volume of the next parameter, or a path in it."""
    return f"instr({source} || '/', ? || '/') = 1"


def _in_snapshots(step: Renaming, pool: str) -> list[Statement]:
    """Let the disks of those snapshots of instances follow that have taken the volume along (actors/storage/attached_snapshots.py).

    No trigger counts changes of their options (m0006_usage.py): new rows come, with keys in capitals until the old ones have gone.
    """
    options, device = "instances_snapshots_devices_config", "instance_snapshot_device_id"
    disks = (
        "SELECT d.id FROM storage_volumes v JOIN instances i ON i.node_id = v.node_id"
        f" AND (i.project_id = v.project_id OR i.id IN ({', '.join('?' * len(step.instance_ids))}))"
        " JOIN instances_snapshots s ON s.instance_id = i.id"
        " JOIN instances_snapshots_devices d ON d.instance_snapshot_id = s.id AND d.type = 2"
        " WHERE v.id = ? AND s.creation_date IN"
        " (SELECT creation_date FROM storage_volumes_snapshots WHERE storage_volume_id = ?)"
    )
    has = f"EXISTS (SELECT 1 FROM {options} c WHERE c.{device} = d.id AND c.key ="
    old = (
        f"FROM {options} WHERE key IN ('pool', 'source') AND {device} IN"
        f" ({disks} AND {has} 'pool' AND c.value = ?) AND {has} 'source' AND {_names('c.value')}))"
    )
    ids = (*step.instance_ids, step.volume_id, step.volume_id)
    return [
        Statement(
            f"INSERT INTO {options} ({device}, key, value) SELECT {device}, upper(key),"
            f" CASE key WHEN 'pool' THEN ? ELSE ? || substr(value, length(?) + 1) END {old} ORDER BY id",
            (pool, step.new, step.old, *ids, step.pool, step.old),
        ),
        Statement(f"DELETE {old}", (*ids, step.pool, step.old)),
        Statement(
            f"UPDATE {options} SET key = lower(key) WHERE key IN ('POOL', 'SOURCE') AND {device} IN ({disks})", ids
        ),
    ]


def rename(step: Renaming) -> Transaction:
    """The new name, in rows and devices. Conflict "gone"; a taken name is a UNIQUE error."""
    statements = [Statement("UPDATE storage_volumes SET name = ? WHERE id = ?", (step.new, step.volume_id))]
    statements += _in_snapshots(step, step.pool)
    for owner, ids in (("instance", step.instance_ids), ("profile", step.profile_ids)):
        statements += [
            Statement(
                f"UPDATE {owner}s_devices_config SET value = ? || substr(value, length(?) + 1)"
                f" WHERE key = 'source' AND {_names('value')}"
                f" AND {owner}_device_id IN (SELECT d.id FROM {owner}s_devices d JOIN {owner}s_devices_config c"
                f" ON c.{owner}_device_id = d.id AND c.key = 'pool' AND c.value = ?"
                f" WHERE d.{owner}_id = ? AND d.type = 2)",
                (step.new, step.old, step.old, step.pool, owner_id),
            )
            for owner_id in ids
        ]
    return Transaction(tuple(statements), (_here(step.volume_id, step.node_id),), (*TOPICS, "instances", "profiles"))


def pass_identity(old: str, new: str) -> Transaction:
    """Let machines that were stopped with their memory take the copy of a volume that moves for the disk which they had."""
    sql = "UPDATE instances_config SET value = replace(value, ?, ?) WHERE key = ? AND instr(value, ?)"
    return Transaction((Statement(sql, (old, new, SAVED, old)),))


def repoint(step: Renaming, pool: str, *, same_project: bool = True) -> Transaction:
    """Let the disks of a volume that has been copied mean the copy, in another pool perhaps."""
    statements = _in_snapshots(step, pool) if same_project else []
    for owner, ids in (("instance", step.instance_ids), ("profile", step.profile_ids)):
        device = (
            f"SELECT d.id FROM {owner}s_devices d"
            f" JOIN {owner}s_devices_config c ON c.{owner}_device_id = d.id AND c.key = 'pool' AND c.value = ?"
            f" JOIN {owner}s_devices_config e ON e.{owner}_device_id = d.id AND e.key = 'source' AND {_names('e.value')}"
            f" WHERE d.{owner}_id = ? AND d.type = 2"
        )
        for owner_id in ids:
            both = (step.pool, step.old, owner_id)
            # One statement for both keys: after the first of two, the devices would not be found any more.
            statements.append(
                Statement(
                    f"UPDATE {owner}s_devices_config SET value = CASE key WHEN 'pool' THEN ?"
                    " ELSE ? || substr(value, length(?) + 1) END"
                    f" WHERE key IN ('pool', 'source') AND {owner}_device_id IN ({device})",
                    (pool, step.new, step.old, *both),
                )
            )
    return Transaction(tuple(statements), topics=(*TOPICS, "instances", "profiles"))


def delete(volume_id: int, node_id: int) -> Transaction:
    """The rows go, those of snapshots and backups too. Conflict "gone"."""
    return Transaction(
        (Statement("DELETE FROM storage_volumes WHERE id = ?", (volume_id,)),), (_here(volume_id, node_id),), TOPICS
    )


def remember_image(fingerprint: str, pool_id: int, node_id: int, created_at: str) -> Transaction:
    """A pool holds an unpacked copy of an image; once is enough."""
    return Transaction(
        (
            Statement(
                "INSERT INTO storage_volumes (id, storage_pool_id, node_id, project_id, type, name, creation_date)"
                f" VALUES ({new_id('storage_volumes')}, ?, ?, (SELECT id FROM projects WHERE name = 'default'), 1, ?, ?) ON CONFLICT DO NOTHING",
                (pool_id, node_id, fingerprint, created_at),
            ),
        ),
        (Guard("SELECT COUNT(*) FROM storage_pools WHERE id = ?", (pool_id,), ((1,),), "gone"),),
        TOPICS,
    )


# --- snapshots ----------------------------------------------------------------------------------------------


class NewSnapshot(Struct, frozen=True):
    """What goes into the rows of a new snapshot; `expires_at` "" for never."""

    name: str
    description: str
    created_at: str
    expires_at: str
    config: Config


def _snapshot_rows(volume: str, key: tuple[Value, ...], new: NewSnapshot) -> tuple[Statement, ...]:
    """`volume`: SQL for the id of its volume, with the parameters `key`."""
    return (
        Statement(
            "INSERT INTO storage_volumes_snapshots (id, storage_volume_id, name, description, expiry_date,"
            f" creation_date) VALUES ({new_id('storage_volumes_snapshots')}, {volume}, ?, ?, ?, ?) RETURNING id",
            (*key, new.name, new.description, new.expires_at or None, new.created_at),
        ),
        *inserts(
            "storage_volumes_snapshots_config (storage_volume_snapshot_id, key, value)",
            f"(SELECT id FROM storage_volumes_snapshots WHERE storage_volume_id = {volume} AND name = ?)",
            (*key, new.name),
            sorted(new.config.items()),
        ),
    )


def create_snapshot(volume_id: int, node_id: int, new: NewSnapshot) -> Transaction:
    """Conflicts "gone", "busy" (the volume), NO_SNAPSHOTS; a taken name is a UNIQUE error."""
    return Transaction(
        _snapshot_rows("?", (volume_id,), new),
        (
            _here(volume_id, node_id),
            snapshots_allowed("(SELECT project_id FROM storage_volumes WHERE id = ?)", (volume_id,)),
        ),
        TOPICS,
    )


def _snapshot_there(snapshot_id: int) -> Guard:
    return Guard("SELECT COUNT(*) FROM storage_volumes_snapshots WHERE id = ?", (snapshot_id,), ((1,),), "gone")


def update_snapshot(snapshot_id: int, description: str, expires_at: str, *guards: Guard) -> Transaction:
    """Conflicts: "gone", those of `guards`."""
    return Transaction(
        (
            Statement(
                "UPDATE storage_volumes_snapshots SET description = ?, expiry_date = ? WHERE id = ?",
                (description, expires_at or None, snapshot_id),
            ),
        ),
        (_snapshot_there(snapshot_id), *guards),
        TOPICS,
    )


def rename_snapshot(snapshot_id: int, name: str) -> Transaction:
    """Conflict "gone"; a taken name is a UNIQUE error."""
    return Transaction(
        (Statement("UPDATE storage_volumes_snapshots SET name = ? WHERE id = ?", (name, snapshot_id)),),
        (_snapshot_there(snapshot_id),),
        TOPICS,
    )


def delete_snapshot(snapshot_id: int) -> Transaction:
    """The row goes; one that is gone is fine."""
    return Transaction(
        (Statement("DELETE FROM storage_volumes_snapshots WHERE id = ?", (snapshot_id,)),), topics=TOPICS
    )


# --- backups ------------------------------------------------------------------------------------------------


class NewBackup(Struct, frozen=True):
    """What goes into the row of a new backup."""

    name: str
    created_at: str
    expires_at: str
    volume_only: bool
    optimized: bool


def create_backup(volume_id: int, node_id: int, new: NewBackup) -> Transaction:
    """Conflict "gone"; a taken name is a UNIQUE error."""
    return Transaction(
        (
            Statement(
                "INSERT INTO storage_volumes_backups (id, storage_volume_id, name, creation_date, expiry_date, volume_only,"
                f" optimized_storage) VALUES ({new_id('storage_volumes_backups')}, ?, ?, ?, ?, ?, ?) RETURNING id",
                (
                    volume_id,
                    new.name,
                    new.created_at,
                    new.expires_at or None,
                    int(new.volume_only),
                    int(new.optimized),
                ),
            ),
        ),
        (_here(volume_id, node_id),),
        TOPICS,
    )


def delete_backup(volume_id: int, name: str) -> Transaction:
    """The row goes; one that is gone is fine."""
    return Transaction(
        (Statement("DELETE FROM storage_volumes_backups WHERE storage_volume_id = ? AND name = ?", (volume_id, name)),),
        topics=TOPICS,
    )


def forget_backup(backup_id: int) -> Transaction:
    """Likewise, of a backup that may have gone to another volume with its instance."""
    return Transaction((Statement("DELETE FROM storage_volumes_backups WHERE id = ?", (backup_id,)),), topics=TOPICS)


def pass_backups(volume_id: int, new_id: int) -> Transaction:
    """The backups of a volume become those of the one that takes its place."""
    sql = "UPDATE storage_volumes_backups SET storage_volume_id = ? WHERE storage_volume_id = ?"
    return Transaction((Statement(sql, (new_id, volume_id)),), topics=TOPICS)


def rename_backup(volume_id: int, name: str, new: str) -> Transaction:
    """Conflict "gone"; a taken name is a UNIQUE error."""
    there = "SELECT COUNT(*) FROM storage_volumes_backups WHERE storage_volume_id = ? AND name = ?"
    return Transaction(
        (
            Statement(
                "UPDATE storage_volumes_backups SET name = ? WHERE storage_volume_id = ? AND name = ?",
                (new, volume_id, name),
            ),
        ),
        (Guard(there, (volume_id, name), ((1,),), "gone"),),
        TOPICS,
    )
