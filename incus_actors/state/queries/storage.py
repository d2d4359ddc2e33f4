"""Reads of storage pools: rows, configuration of a member, who uses them.

Owns the queries; services and actors call them with a Database or a snapshot. Must never write.
"""

from __future__ import annotations

from msgspec import Struct

from incus_actors.domain.leases.leases import SHARED
from incus_actors.domain.members import MemberState
from incus_actors.model.config_values import is_true
from incus_actors.model.phases import Phase
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader

VOLUME_TYPES = {0: "container", 1: "image", 2: "custom", 3: "virtual-machine"}


class PoolRow(Struct, frozen=True):
    """One pool. `config` is the same everywhere; `local` member id → its own keys; `members` id → state."""

    id: int
    name: str
    driver: str
    description: str
    state: Phase
    config: dict[str, str]
    local: dict[int, dict[str, str]]
    members: dict[int, Phase]

    def config_on(self, member_id: int) -> dict[str, str]:
        """Return the whole configuration as one member has it, sorted."""
        return dict(sorted({**self.config, **self.local.get(member_id, {})}.items()))


class PoolUse(Struct, frozen=True):
    """Something that needs a pool. `kind`: container, virtual-machine, image, custom or profile; member_id None: no
    certain member's."""

    kind: str
    name: str
    project: str
    member_id: int | None


def shared_pools(db: Reader) -> frozenset[str]:
    """Return the pools whose volumes are the same on every member."""
    rows = db.query(
        "SELECT p.name, c.value FROM storage_pools p JOIN storage_pools_config c ON c.storage_pool_id = p.id WHERE c.key = ?",
        (SHARED,),
    )
    return frozenset(row[0] for row in rows if is_true(row[1]))


@atomic
def pools(db: Reader) -> list[PoolRow]:
    """Return all pools in order of name."""
    shared: dict[int, dict[str, str]] = {}
    local: dict[int, dict[int, dict[str, str]]] = {}
    for row in db.query("SELECT storage_pool_id, node_id, key, value FROM storage_pools_config ORDER BY key"):
        if row[1] is None:
            shared.setdefault(row[0], {})[row[2]] = row[3]
        else:
            local.setdefault(row[0], {}).setdefault(row[1], {})[row[2]] = row[3]
    members: dict[int, dict[int, Phase]] = {}
    for row in db.query("SELECT storage_pool_id, node_id, state FROM storage_pools_nodes ORDER BY node_id"):
        members.setdefault(row[0], {})[row[1]] = Phase(row[2])
    return [
        PoolRow(
            id=row["id"],
            name=row["name"],
            driver=row["driver"],
            description=row["description"],
            state=Phase(row["state"]),
            config=shared.get(row["id"], {}),
            local=local.get(row["id"], {}),
            members=members.get(row["id"], {}),
        )
        for row in db.query("SELECT id, name, driver, description, state FROM storage_pools ORDER BY name")
    ]


def pool(db: Reader, name: str) -> PoolRow | None:
    """Return one pool. There are few, so reading them all costs nothing."""
    return next((row for row in pools(db) if row.name == name), None)


@atomic
def pool_uses(db: Reader, pool_id: int, name: str) -> list[PoolUse]:
    """Return what is in a pool or names it: volumes of every type, and profiles with a disk on it."""
    found = [
        PoolUse(VOLUME_TYPES.get(row[0], "custom"), row[1], row[2], row[3])
        for row in db.query(
            "SELECT v.type, v.name, p.name, v.node_id FROM storage_volumes v JOIN projects p ON p.id = v.project_id"
            " WHERE v.storage_pool_id = ? ORDER BY v.type, p.name, v.name, v.node_id",
            (pool_id,),
        )
    ]
    found += [
        PoolUse("profile", row[0], row[1], None)
        for row in db.query(
            "SELECT DISTINCT f.name, p.name FROM profiles f JOIN projects p ON p.id = f.project_id"
            " JOIN profiles_devices d ON d.profile_id = f.id AND d.type = 2"
            " JOIN profiles_devices_config c ON c.profile_device_id = d.id AND c.key = 'pool' AND c.value = ?"
            " ORDER BY p.name, f.name",
            (name,),
        )
    ]
    return found


def drivers(db: Reader) -> list[str]:
    """Return the drivers of all pools, each once, sorted."""
    return [row[0] for row in db.query("SELECT DISTINCT driver FROM storage_pools ORDER BY driver")]


def members_with(db: Reader, pool_id: int) -> list[int]:
    """Return the members on which a pool was made."""
    sql = "SELECT node_id FROM storage_pools_nodes WHERE storage_pool_id = ? AND state = 1 ORDER BY node_id"
    return [row[0] for row in db.query(sql, (pool_id,))]


def heirs(db: Reader, pool_id: int, owner: int) -> list[int]:
    """Return the other members that have a pool, too, and are not evacuated: those behind its owner first."""
    rows = db.query(
        "SELECT n.id FROM nodes n JOIN storage_pools_nodes s ON s.node_id = n.id AND s.storage_pool_id = ?"
        " WHERE s.state = 1 AND n.state = ? AND n.id <> ? ORDER BY (n.id < ?), n.id",
        (pool_id, int(MemberState.CREATED), owner, owner),
    )
    return [row[0] for row in rows]


def member_names(db: Reader) -> dict[int, str]:
    """Return id → name of all members, joining ones too."""
    return {row[0]: row[1] for row in db.query("SELECT id, name FROM nodes ORDER BY id")}
