"""Transactions about instances: create, mark, update, rename, delete.

Owns the statements and their guards (docs/design.md D2); called by services and InstanceActor. Pure and deterministic:
times come in as RFC 3339 text, new ids are found by name inside the transaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from incus_actors.domain.instance_config import DISK_SIZE, HIDDEN_PREFIX
from incus_actors.domain.instances import DEVICE_TYPES
from incus_actors.domain.leases.leases import LOSS, STATE
from incus_actors.domain.members import MemberState
from incus_actors.model.transaction import Guard, Statement, Transaction, Value
from incus_actors.state.transactions.rows import inserts, new_id, options

ADDRESSES_TAKEN = "addresses"  #: the conflict of `holders_guard`
TOPICS = ("instances",)

Config = Mapping[str, str]
Devices = Mapping[str, Mapping[str, str]]


class NewInstance(Struct, frozen=True):
    """What goes into the rows of a new instance. `profile_ids` in order of application."""

    name: str
    project_id: int
    node_id: int
    pool_id: int
    architecture: int
    ephemeral: bool
    stateful: bool
    description: str
    created_at: str
    config: Config
    devices: Devices
    profile_ids: Sequence[int]
    type: str = "container"
    volume: tuple[str, Config] = ("", {})  #: description and keys of its root volume


def create(new: NewInstance) -> Transaction:
    """Return the rows of `new`; their plan comes with them. Statement 0 returns the id.

    Conflicts: "placement" (evacuated or gone), "profile" (one is gone), "pool". A taken name is the error
    "UNIQUE constraint failed: instances.project_id, instances.name".
    """
    guards = [
        eligible_guard(new.node_id),
        Guard(
            "SELECT COUNT(*) FROM storage_pools_nodes WHERE storage_pool_id = ? AND node_id = ? AND state = 1",
            (new.pool_id, new.node_id),
            ((1,),),
            "pool",
        ),
        *_profiles_exist(new.profile_ids),
    ]
    key: tuple[Value, ...] = (new.project_id, new.name)
    machine = new.type == "virtual-machine"
    volume = (new.name, new.pool_id, new.node_id, 3 if machine else 0, new.project_id)
    description, keys = new.volume
    statements = [
        Statement(
            "INSERT INTO instances (id, node_id, name, architecture, type, ephemeral, creation_date, stateful,"
            f" last_use_date, description, project_id) VALUES ({new_id('instances')}, ?, ?, ?, ?, ?, ?, ?, NULL, ?, ?) RETURNING id",
            (
                new.node_id,
                new.name,
                new.architecture,
                int(machine),
                int(new.ephemeral),
                new.created_at,
                int(new.stateful),
                new.description,
                new.project_id,
            ),
        ),
        *_insert_settings(_BY_NAME, key, new.config, new.devices, new.profile_ids),
        Statement(
            "INSERT INTO storage_volumes (id, name, storage_pool_id, node_id, type, project_id, creation_date, description)"
            f" VALUES ({new_id('storage_volumes')}, ?, ?, ?, ?, ?, ?, ?)",
            (*volume, new.created_at, description),
        ),
        *inserts("storage_volumes_config (storage_volume_id, key, value)", _VOLUME, volume, sorted(keys.items())),
    ]
    return Transaction(tuple(statements), tuple(guards), (*TOPICS, "storage"))


_BY_NAME = "(SELECT id FROM instances WHERE project_id = ? AND name = ?)"
_BY_ID = "?"
_VOLUME = "(SELECT id FROM storage_volumes WHERE name = ? AND storage_pool_id = ? AND node_id = ? AND type = ? AND project_id = ?)"


def _profiles_exist(profile_ids: Sequence[int]) -> list[Guard]:
    if not profile_ids:
        return []
    marks = ", ".join("?" * len(profile_ids))
    return [
        Guard(
            f"SELECT COUNT(*) FROM profiles WHERE id IN ({marks})",
            tuple(profile_ids),
            ((len(profile_ids),),),
            "profile",
        )
    ]


def _insert_settings(
    instance: str, key: tuple[Value, ...], config: Config, devices: Devices, profile_ids: Iterable[int]
) -> list[Statement]:
    """Return the inserts below an instance; `instance` is SQL for its id and `key` the parameters of that."""
    keys = [(k, v) for k, v in sorted(config.items()) if v and k not in (STATE, LOSS)]
    statements = [*inserts("instances_config (instance_id, key, value)", instance, key, keys)]
    for name, device in sorted(devices.items()):
        kind = DEVICE_TYPES[device["type"]]
        statements.append(
            Statement(
                f"INSERT INTO instances_devices (instance_id, name, type) VALUES ({instance}, ?, ?)", (*key, name, kind)
            )
        )
        its = f"(SELECT id FROM instances_devices WHERE instance_id = {instance} AND name = ?)"
        table = "instances_devices_config (instance_device_id, key, value)"
        statements += inserts(table, its, (*key, name), options(device))
    statements.extend(
        Statement(
            f"INSERT INTO instances_profiles (instance_id, profile_id, apply_order) VALUES ({instance}, ?, ?)",
            (*key, profile_id, order),
        )
        for order, profile_id in enumerate(profile_ids, start=1)
    )
    return statements


def eligible_guard(member_id: int) -> Guard:
    """Return a guard (label "placement") that holds while the member is a full, not evacuated member."""
    return Guard("SELECT state FROM nodes WHERE id = ?", (member_id,), ((int(MemberState.CREATED),),), "placement")


def here(instance_id: int, node_id: int) -> Guard:
    """The instance still exists and still belongs to the member that writes about it."""
    return Guard("SELECT node_id FROM instances WHERE id = ?", (instance_id,), ((node_id,),), "moved")


def still_here(instance_id: int, node_id: int) -> Transaction:
    """Return what begins work on an instance of a member. Conflict "moved"."""
    return Transaction((), (here(instance_id, node_id),))


def still_theirs(instance_id: int, node_id: int, project_id: int) -> Transaction:
    """Return the same for work that was asked for long ago: who asked may have no say in the project that it is in now."""
    theirs = Guard("SELECT project_id FROM instances WHERE id = ?", (instance_id,), ((project_id,),), "moved")
    return Transaction((), (here(instance_id, node_id), theirs))


def set_keys(
    instance_id: int, node_id: int, keys: Mapping[str, str | None], *, last_used_at: str | None = None
) -> Transaction:
    """Return the change of single config keys by the host (None or "" removes). Conflict "moved".

    That an instance has ended is taken on a low disk, too: `incus delete --force` stops it first.
    """
    statements: list[Statement] = []
    for key, value in sorted(keys.items()):
        if value:
            statements.append(
                Statement(
                    "INSERT INTO instances_config (instance_id, key, value) VALUES (?, ?, ?)"
                    " ON CONFLICT (instance_id, key) DO UPDATE SET value = excluded.value",
                    (instance_id, key, value),
                )
            )
        else:
            statements.append(
                Statement("DELETE FROM instances_config WHERE instance_id = ? AND key = ?", (instance_id, key))
            )
    if last_used_at is not None:
        statements.append(Statement("UPDATE instances SET last_use_date = ? WHERE id = ?", (last_used_at, instance_id)))
    ended = keys.get("volatile.last_state.power") == "STOPPED"
    return Transaction(tuple(statements), (here(instance_id, node_id),), TOPICS, frees=ended)


def note_disk_sizes(sizes: Mapping[int, str]) -> tuple[Statement, ...]:
    """Return what notes the sizes that root disks still have, by instance, in place of older notes."""
    found = []
    for size in sorted(set(sizes.values())):
        ids = sorted(one for one, its in sizes.items() if its == size)
        sql = (
            "INSERT INTO instances_config (instance_id, key, value) SELECT id, ?, ? FROM instances"
            f" WHERE id IN ({', '.join('?' * len(ids))}) ORDER BY id ON CONFLICT (instance_id, key)"
            " DO UPDATE SET value = excluded.value"
        )
        found.append(Statement(sql, (DISK_SIZE, size or "0", *ids)))
    return tuple(found)


class InstanceChange(Struct, frozen=True):
    """The whole writable part after a PUT or PATCH. `config` holds no hidden key."""

    architecture: int
    ephemeral: bool
    stateful: bool
    description: str
    config: Config
    devices: Devices
    profile_ids: Sequence[int]


def holders_sql(count: int) -> str:
    """Return the query of (instance id, address) of all that have one of `count` static addresses, themselves or from a
    profile. Its parameters are the addresses, and the addresses again."""
    having = f"c.key IN ('ipv4.address', 'ipv6.address', 'hwaddr') AND c.value IN ({', '.join('?' * count)})"
    return (
        "SELECT d.instance_id, c.value FROM instances_devices_config c"
        f" JOIN instances_devices d ON d.id = c.instance_device_id WHERE {having}"
        " UNION SELECT u.instance_id, c.value FROM profiles_devices_config c"
        " JOIN profiles_devices d ON d.id = c.profile_device_id"
        f" JOIN instances_profiles u ON u.profile_id = d.profile_id WHERE {having} ORDER BY 1, 2"
    )


def holders_guard(addresses: Sequence[str], holders: tuple[tuple[Value, ...], ...]) -> Guard:
    """Return the guard "nobody has been given one of these addresses meanwhile"; `holders` as `holders_sql` reads."""
    return Guard(holders_sql(len(addresses)), (*addresses, *addresses), holders, ADDRESSES_TAKEN)


def update(instance_id: int, node_id: int, change: InstanceChange, guards: Sequence[Guard] = ()) -> Transaction:
    """Return the replacement of everything a user may change. Conflicts: "moved", "profile", those of `guards`."""
    all_guards = (here(instance_id, node_id), *_profiles_exist(change.profile_ids), *guards)
    return Transaction(replace_settings(instance_id, change), all_guards, TOPICS)


def replace_settings(instance_id: int, change: InstanceChange) -> tuple[Statement, ...]:
    """Return the statements of such a replacement."""
    return (
        Statement(
            "UPDATE instances SET architecture = ?, ephemeral = ?, stateful = ?, description = ? WHERE id = ?",
            (change.architecture, int(change.ephemeral), int(change.stateful), change.description, instance_id),
        ),
        Statement(
            f"DELETE FROM instances_config WHERE instance_id = ? AND key NOT LIKE '{HIDDEN_PREFIX}%'", (instance_id,)
        ),
        Statement("DELETE FROM instances_devices WHERE instance_id = ?", (instance_id,)),
        Statement("DELETE FROM instances_profiles WHERE instance_id = ?", (instance_id,)),
        *_insert_settings(_BY_ID, (instance_id,), change.config, change.devices, change.profile_ids),
    )


def restore(instance_id: int, node_id: int, config: Config, devices: Devices) -> Transaction:
    """Return the replacement of config and devices by those of a snapshot. Conflict "moved"."""
    return Transaction(
        (
            Statement(
                f"DELETE FROM instances_config WHERE instance_id = ? AND key NOT LIKE '{HIDDEN_PREFIX}%'",
                (instance_id,),
            ),
            Statement("DELETE FROM instances_devices WHERE instance_id = ?", (instance_id,)),
            *_insert_settings(_BY_ID, (instance_id,), config, devices, ()),
        ),
        (here(instance_id, node_id),),
        TOPICS,
    )


def is_root(*, planned: bool = True) -> str:
    """Return the condition that the volume `v`, which has the name of an instance, is its root: not one that a move to another pool brings, or has
    left. That stays for as long as somebody reads it. `planned`: the database has plans."""
    idle = " AND NOT EXISTS (SELECT 1 FROM plans WHERE volume_id = v.id)" if planned else ""
    return f"v.type IN (0, 3){idle}"


def rename(
    instance_id: int, node_id: int, old_name: str, new_name: str, project_id: int, *, planned: bool
) -> Transaction:
    """Return the rename of an instance and its volume. Conflict "moved"; a taken name is a UNIQUE error. Its next start fills in the
    templates for that, unless it has others to fill in."""
    return Transaction(
        (
            Statement("UPDATE instances SET name = ? WHERE id = ?", (new_name, instance_id)),
            Statement(
                "INSERT INTO instances_config (instance_id, key, value) VALUES (?, 'volatile.apply_template', 'rename')"
                " ON CONFLICT (instance_id, key) DO NOTHING",
                (instance_id,),
            ),
            Statement(
                "UPDATE storage_volumes AS v SET name = ? WHERE name = ? AND project_id = ? AND node_id = ?"
                f" AND {is_root(planned=planned)}",
                (new_name, old_name, project_id, node_id),
            ),
        ),
        (here(instance_id, node_id),),
        (*TOPICS, "storage"),
    )


def delete(instance_id: int, node_id: int, name: str, project_id: int, *, planned: bool) -> Transaction:
    """Return the removal of all rows of an instance. Conflict "moved" (somebody else has it, or it is gone)."""
    return Transaction(
        (
            Statement("DELETE FROM instances WHERE id = ?", (instance_id,)),
            Statement(
                "DELETE FROM storage_volumes AS v WHERE name = ? AND project_id = ? AND node_id = ?"
                f" AND {is_root(planned=planned)}",
                (name, project_id, node_id),
            ),
        ),
        (here(instance_id, node_id),),
        (*TOPICS, "storage"),
    )
