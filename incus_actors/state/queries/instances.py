"""Reads about instances: whole records with their profiles applied, where one is, what a profile is used by.

Owns the SQL; a record needs a handful of queries however many instances there are. Used by services, actors and
routing; give it a `Database.snapshot()` when several reads must agree.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec import Struct

from incus_actors.domain.instance_config import HIDDEN_PREFIX, SAVED
from incus_actors.domain.instances import (
    DEVICE_NAMES,
    INSTANCE_TYPES,
    ProfileLayer,
    expand_config,
    expand_devices,
)
from incus_actors.errors import NotFoundError
from incus_actors.model.architectures import name_of
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Value
from incus_actors.state.database import atomic
from incus_actors.state.queries import plans
from incus_actors.state.queries.portions import (
    ITS_OWN_BUSINESS,
    KEYS_TOGETHER,
    NOT_ITS_OWN_BUSINESS,
    packed,
)
from incus_actors.state.queries.projects import owner_id
from incus_actors.state.reader import Reader, grouped
from incus_actors.state.schema import STANDALONE_NAME

Config = dict[str, str]
Devices = dict[str, dict[str, str]]


class InstanceRecord(Struct, frozen=True, weakref=True):
    """Everything the database knows of one instance. `phase`: what keeps it from being used."""

    id: int
    name: str
    project_id: int
    project: str
    node_id: int
    location: str
    architecture: str
    type: str
    ephemeral: bool
    stateful: bool
    description: str
    created_at: str
    last_used_at: str | None
    config: Config
    devices: Devices
    profiles: tuple[str, ...]
    expanded_config: Config
    expanded_devices: Devices
    phase: Phase | None
    layers: tuple[ProfileLayer, ...] = ()  #: what the profiles contribute, in order


class InstanceLocation(Struct, frozen=True):
    """Where an instance is: all that routing needs."""

    instance_id: int
    node_id: int


_BASE = (
    "SELECT i.id, i.name, i.project_id, p.name AS project, i.node_id, n.name AS location, i.architecture, i.type,"
    " i.ephemeral, i.stateful, i.description, i.creation_date, i.last_use_date FROM instances i"
    " JOIN projects p ON p.id = i.project_id JOIN nodes n ON n.id = i.node_id"
)


_VOLATILE: Final = " AND key > 'volatile.' AND key < 'volatile/'"
_WITH_NICS_TOGETHER: Final = 16
_PROFILES_TOGETHER: Final = 64 << 20  #: characters that the instances of one list may have from profiles


def location_of(db: Reader, project: str, name: str) -> InstanceLocation | None:
    """Return where the instance is, or None if there is none."""
    row = db.one(
        "SELECT i.id, i.node_id FROM instances i JOIN projects p ON p.id = i.project_id WHERE p.name = ? AND i.name = ?",
        (project, name),
    )
    return None if row is None else InstanceLocation(row[0], row[1])


def missing(db: Reader, project: str, name: str) -> NotFoundError:
    """Return Incus' error for an instance that isn't there: a server without a cluster also says which."""
    alone = db.scalar("SELECT COUNT(*) FROM nodes WHERE name = ?", (STANDALONE_NAME,))
    wanted = f'Failed to fetch instance "{name}" in project "{project}": ' if alone else ""
    return NotFoundError(f"{wanted}Instance not found")


@atomic
def find(db: Reader, project: str, name: str) -> InstanceRecord | None:
    """Return one instance by name, or None."""
    found = location_of(db, project, name)
    return None if found is None else by_id(db, found.instance_id)


def by_id(db: Reader, instance_id: int) -> InstanceRecord | None:
    """Return one instance by id, or None."""
    records = _load(db, "i.id = ?", (instance_id,))
    return records[0] if records else None


def by_ids(db: Reader, instance_ids: Collection[int], *, whole: bool = True) -> dict[int, InstanceRecord]:
    """Return those of these instances that there are, by id; not `whole`: as `all_of` does."""
    keys = "" if whole else NOT_ITS_OWN_BUSINESS
    found = _load(db, f"i.id IN ({', '.join('?' * len(instance_ids))})", tuple(sorted(instance_ids)), keys)
    return {record.id: record for record in found}


def without_own_business(config: Mapping[str, str]) -> Config:
    """Return a configuration as the records of `all_of` have it."""
    return {
        key: value
        for key, value in config.items()
        if key.startswith("user.actors.") or not key.startswith(ITS_OWN_BUSINESS)
    }


def sizes(db: Reader, project: str, but: int, each: int) -> dict[str, int]:
    """Return how many bytes of configuration each instance of a project has, with its profiles `but` one, by name; a key counts as
    `each` more."""
    size = f"SUM(LENGTH(CAST(key AS BLOB)) + IFNULL(LENGTH(CAST(value AS BLOB)), 0) + {each})"
    rows = db.query(
        f"WITH sizes AS MATERIALIZED (SELECT profile_id, {size} AS size FROM profiles_config WHERE profile_id <> ? GROUP BY profile_id)"
        f" SELECT i.name, (SELECT IFNULL({size}, 0) FROM instances_config c WHERE c.instance_id = i.id)"
        " + (SELECT IFNULL(SUM(s.size), 0) FROM instances_profiles u JOIN sizes s ON s.profile_id = u.profile_id WHERE u.instance_id = i.id)"
        " FROM instances i JOIN projects p ON p.id = i.project_id WHERE p.name = ?",
        (but, project),
    )
    return {row[0]: row[1] for row in rows}


def qualified_names(db: Reader, projects: Collection[str] | None) -> list[tuple[str, str]]:
    """Return (project, name) of the instances of these projects (None: all), sorted."""
    where = "" if projects is None else f" WHERE p.name IN ({', '.join('?' * len(projects))})"
    sql = f"SELECT p.name, i.name FROM instances i JOIN projects p ON p.id = i.project_id{where} ORDER BY 1, 2"
    return [(row[0], row[1]) for row in db.query(sql, tuple(sorted(projects or ())))]


def portions(db: Reader, projects: Collection[str] | None) -> list[tuple[list[int], bool]]:
    """Return the ids of the instances of these projects (None: all), in order of project and name: as many together as `by_ids` reads
    within some milliseconds, and whether as whole ones. A large profile that very many have would fill the memory: those are read as by
    `all_of`."""
    where = "" if projects is None else f" WHERE p.name IN ({', '.join('?' * len(projects))})"
    of_profiles = "FROM instances_profiles u JOIN sizes s ON s.profile_id = u.profile_id WHERE u.instance_id = i.id"
    rows = db.query(
        "WITH sizes AS MATERIALIZED (SELECT profile_id, COUNT(*) AS keys, SUM(LENGTH(key) + IFNULL(LENGTH(value), 0)) AS size"
        " FROM profiles_config GROUP BY profile_id)"
        " SELECT i.id, (SELECT COUNT(*) FROM instances_config c WHERE c.instance_id = i.id),"
        f" (SELECT IFNULL(SUM(s.keys), 0) {of_profiles}), (SELECT IFNULL(SUM(s.size), 0) {of_profiles})"
        f" FROM instances i JOIN projects p ON p.id = i.project_id{where} ORDER BY p.name, i.name",
        tuple(sorted(projects or ())),
    )
    whole = [keys <= KEYS_TOGETHER and size * len(rows) <= _PROFILES_TOGETHER for _, _, keys, size in rows]
    return packed((row[0], row[1] + row[2] * each, each) for row, each in zip(rows, whole, strict=True))


def all_of(db: Reader, *, projects: Collection[str] | None = None, node_id: int | None = None) -> list[InstanceRecord]:
    """Return instances in order of project and name: of these projects (None: all), on this member (None: any).

    They lack what matters to nobody but the instance itself (`ITS_OWN_BUSINESS`, and `user.*` of devices): a tenant may have hundreds of
    thousands of such keys, and this is asked on the event loop. For whole records there is `by_ids`.
    """
    conditions: list[str] = []
    params: list[Value] = []
    if projects is not None:
        conditions.append(f"p.name IN ({', '.join('?' * len(projects))})")
        params.extend(sorted(projects))
    if node_id is not None:
        conditions.append("i.node_id = ?")
        params.append(node_id)
    return _load(db, " AND ".join(conditions) or "1", tuple(params), NOT_ITS_OWN_BUSINESS)


def with_nics(db: Reader, node_id: int) -> Iterator[list[InstanceRecord]]:
    """Yield the instances of a member as its networks need them, which look again at every change of any instance: as many together as are
    read in a millisecond or two. Of their configuration they have what is volatile."""
    ids = ids_on(db, node_id)
    for at in range(0, len(ids), _WITH_NICS_TOGETHER):
        some = ids[at : at + _WITH_NICS_TOGETHER]
        yield _load(db, "i.node_id = ? AND i.id BETWEEN ? AND ?", (node_id, some[0], some[-1]), _VOLATILE)


def called(db: Reader, name: str, node_id: int) -> list[InstanceRecord]:
    """Return the instances of a member that have this name in DNS, which knows no capitals, as `all_of` does."""
    return _load(db, "i.name = ? COLLATE NOCASE AND i.node_id = ?", (name, node_id), NOT_ITS_OWN_BUSINESS)


def volatile(db: Reader, instance_id: int) -> Config:
    """Return what the daemon notes of an instance: few rows, however many its owner has written beside them."""
    rows = db.query(f"SELECT key, value FROM instances_config WHERE instance_id = ?{_VOLATILE}", (instance_id,))
    return {row[0]: row[1] for row in rows}


def names(db: Reader, project: str) -> list[str]:
    """Return the names of a project's instances, sorted."""
    sql = "SELECT i.name FROM instances i JOIN projects p ON p.id = i.project_id WHERE p.name = ? ORDER BY i.name"
    return [row[0] for row in db.query(sql, (project,))]


def ids_on(db: Reader, node_id: int) -> list[int]:
    """Return the ids of the instances of one member."""
    return [row[0] for row in db.query("SELECT id FROM instances WHERE node_id = ? ORDER BY id", (node_id,))]


def away_from(db: Reader, node_id: int) -> list[int]:
    """Return the ids of the instances that left a member in an evacuation and are not back."""
    rows = db.query(
        "SELECT i.id FROM instances i JOIN instances_config c ON c.instance_id = i.id AND c.key = 'volatile.evacuate.origin'"
        " JOIN nodes n ON n.name = c.value WHERE n.id = ? AND i.node_id <> n.id ORDER BY i.id",
        (node_id,),
    )
    return [row[0] for row in rows]


def using_profile(db: Reader, profile_id: int) -> list[tuple[str, str]]:
    """Return (project, name) of the instances that a profile applies to (`used_by`, "currently in use")."""
    rows = db.query(
        "SELECT p.name, i.name FROM instances_profiles ip JOIN instances i ON i.id = ip.instance_id"
        " JOIN projects p ON p.id = i.project_id WHERE ip.profile_id = ? ORDER BY p.name, i.name",
        (profile_id,),
    )
    return [(row[0], row[1]) for row in rows]


@atomic
def _load(db: Reader, where: str, params: tuple[Value, ...], keys: str = "") -> list[InstanceRecord]:
    """`keys`: a condition on those of the configuration; with one, devices are without `user.*`."""
    rows = db.query(f"{_BASE} WHERE {where} ORDER BY p.name, i.name", params)
    if not rows:
        return []
    scope = "= ?"
    ids: tuple[Value, ...] = (rows[0]["id"],)
    if len(rows) > 1:
        scope, ids = f"IN (SELECT i.id FROM instances i JOIN projects p ON p.id = i.project_id WHERE {where})", params
    config = _config(
        db, f"SELECT instance_id, key, value FROM instances_config WHERE instance_id {scope}{keys} ORDER BY key", ids
    )
    devices = _devices(db, "instances", "instance", scope, ids, whole=not keys)
    applied = grouped(
        db,
        f"SELECT instance_id, profile_id FROM instances_profiles WHERE instance_id {scope} ORDER BY apply_order, id",
        ids,
    )
    layers = profile_layers(db, {profile for found in applied.values() for profile in found}, keys)
    phases = plans.phases(db, "instance")
    records = []
    for row in rows:
        instance_id = row["id"]
        own = config.get(instance_id, {})
        shown = {key: value for key, value in own.items() if not key.startswith(HIDDEN_PREFIX)}
        own_devices = devices.get(instance_id, {})
        profiles = [layers[profile] for profile in applied.get(instance_id, ())]
        records.append(
            InstanceRecord(
                id=instance_id,
                name=row["name"],
                project_id=row["project_id"],
                project=row["project"],
                node_id=row["node_id"],
                location=row["location"],
                architecture=name_of(row["architecture"]),
                type=INSTANCE_TYPES.get(row["type"], "unknown"),
                ephemeral=bool(row["ephemeral"]),
                stateful=SAVED in own if row["type"] else bool(row["stateful"]),
                description=row["description"],
                created_at=row["creation_date"],
                last_used_at=row["last_use_date"],
                config=shown,
                devices=own_devices,
                profiles=tuple(layer.name for layer in profiles),
                expanded_config=expand_config(profiles, shown),
                expanded_devices=expand_devices(profiles, own_devices),
                phase=phases.get(instance_id),
                layers=tuple(profiles),
            )
        )
    return records


def _config(db: Reader, sql: str, params: tuple[Value, ...]) -> dict[int, Config]:
    found: dict[int, Config] = {}
    for owner, key, value in db.query(sql, params):
        found.setdefault(owner, {})[key] = value
    return found


def _devices(
    db: Reader, table: str, owner: str, scope: str, params: tuple[Value, ...], *, whole: bool
) -> dict[int, Devices]:
    """Return the devices of each owner; the type is one of the options, as users see it."""
    found: dict[int, Devices] = {}
    column, few = f"{owner}_id", "" if whole else " AND c.key NOT GLOB 'user.*'"
    for whose, name, kind, key, value in db.query(
        f"SELECT d.{column}, d.name, d.type, c.key, c.value FROM {table}_devices d"
        f" LEFT JOIN {table}_devices_config c ON c.{owner}_device_id = d.id{few}"
        f" WHERE d.{column} {scope} ORDER BY d.name, c.key",
        params,
    ):
        device = found.setdefault(whose, {}).setdefault(name, {})
        if key is not None:
            device[key] = value
        device["type"] = DEVICE_NAMES.get(kind, "none")
    return {whose: {n: dict(sorted(d.items())) for n, d in devices.items()} for whose, devices in found.items()}


# --- profiles and projects as instances need them -----------------------------------------------------------


@atomic
def profile_layers(db: Reader, profile_ids: Collection[int], keys: str = "") -> dict[int, ProfileLayer]:
    """Return what these profiles contribute, by id; ids that don't exist are missing. `keys`: see `_load`."""
    if not profile_ids:
        return {}
    marks = f"IN ({', '.join('?' * len(profile_ids))})"
    ids = tuple(sorted(profile_ids))
    config = _config(
        db, f"SELECT profile_id, key, value FROM profiles_config WHERE profile_id {marks}{keys} ORDER BY key", ids
    )
    devices = _devices(db, "profiles", "profile", marks, ids, whole=not keys)
    return {
        row[0]: ProfileLayer(row[1], config.get(row[0], {}), devices.get(row[0], {}))
        for row in db.query(f"SELECT id, name FROM profiles WHERE id {marks} ORDER BY id", ids)
    }


@atomic
def profile_ids(db: Reader, project: str, wanted: Collection[str]) -> dict[str, int]:
    """Return name → id of those profiles of the project (or of "default" if it shares those) that exist."""
    if not wanted:
        return {}
    rows = db.query(
        f"SELECT id, name FROM profiles WHERE project_id = ? AND name IN ({', '.join('?' * len(wanted))}) ORDER BY id",
        (owner_id(db, project, "profiles"), *sorted(wanted)),
    )
    return {row[1]: row[0] for row in rows}


def project_id(db: Reader, project: str) -> int | None:
    """Return the id of a project, or None."""
    found = db.scalar("SELECT id FROM projects WHERE name = ?", (project,))
    return None if found is None else int(found)


# --- storage as instances need it ---------------------------------------------------------------------------


class PoolRecord(Struct, frozen=True):
    """A storage pool as one member sees it. `usable`: created here."""

    id: int
    name: str
    driver: str
    config: Mapping[str, str]
    usable: bool


def pool(db: Reader, name: str, node_id: int) -> PoolRecord | None:
    """Return a pool with the config that holds on one member, or None if there is no such pool."""
    found = [record for record in pools(db, node_id) if record.name == name]
    return found[0] if found else None


@atomic
def pools(db: Reader, node_id: int) -> list[PoolRecord]:
    """Return all pools with the config that holds on one member."""
    config = _config(
        db,
        "SELECT storage_pool_id, key, value FROM storage_pools_config WHERE node_id IS NULL OR node_id = ?"
        " ORDER BY storage_pool_id, key",
        (node_id,),
    )
    return [
        PoolRecord(row["id"], row["name"], row["driver"], config.get(row["id"], {}), row["here"] == 1)
        for row in db.query(
            "SELECT p.id, p.name, p.driver, n.state AS here FROM storage_pools p LEFT JOIN storage_pools_nodes n"
            " ON n.storage_pool_id = p.id AND n.node_id = ? ORDER BY p.id",
            (node_id,),
        )
    ]


def usable_pools(db: Reader, node_ids: Iterable[int]) -> dict[int, list[str]]:
    """Return the names of the pools that were made on each of these members."""
    return {node_id: [found.name for found in pools(db, node_id) if found.usable] for node_id in node_ids}


def root_pool(db: Reader, node_id: int, project: str, name: str) -> str | None:
    """Return the pool of one instance's root volume on a member, as `volume_pools` does."""
    return _volume_pools(db, node_id, " AND p.name = ? AND v.name = ?", (project, name)).get((project, name))


def volume_pools(db: Reader, node_id: int) -> dict[tuple[str, str], str]:
    """Return (project, instance) → pool of the root volumes on one member. While an instance goes from one pool to another there are two:
    plans have the one that comes, and the one that is left."""
    return _volume_pools(db, node_id)


def _volume_pools(db: Reader, node_id: int, which: str = "", names: tuple[str, ...] = ()) -> dict[tuple[str, str], str]:
    idle = " AND v.id NOT IN (SELECT volume_id FROM plans WHERE volume_id IS NOT NULL)" if plans.there(db) else ""
    return {
        (row[0], row[1]): row[2]
        for row in db.query(
            "SELECT p.name, v.name, s.name FROM storage_volumes v JOIN projects p ON p.id = v.project_id"
            f" JOIN storage_pools s ON s.id = v.storage_pool_id WHERE v.type IN (0, 3) AND v.node_id = ?{which}{idle} ORDER BY v.id",
            (node_id, *names),
        )
    }
