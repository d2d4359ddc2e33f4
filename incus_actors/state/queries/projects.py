"""Reads of projects: their rows, whose objects they use, what is in them.

Owns the queries; services call them with a Database or a snapshot. Must never write.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from incus_actors.model.config_values import has_own
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader, has_table

DEFAULT_PROJECT = "default"


class ProjectRow(Struct, frozen=True):
    """One project; `config` sorted by key."""

    id: int
    name: str
    description: str
    config: dict[str, str]

    def has(self, feature: str) -> bool:
        """See model.config_values.has_own."""
        return has_own(self.name, self.config, feature)


class ProjectEntity(Struct, frozen=True):
    """Something in a project: kind is instance, profile, image, volume or network; `pool` only for volumes."""

    kind: str
    name: str
    project: str
    pool: str = ""


@atomic
def projects(db: Reader) -> list[ProjectRow]:
    """Return all projects in order of name."""
    config: dict[int, dict[str, str]] = {}
    for row in db.query("SELECT project_id, key, value FROM projects_config ORDER BY project_id, key"):
        config.setdefault(row[0], {})[row[1]] = row[2]
    return [
        ProjectRow(row[0], row[1], row[2], config.get(row[0], {}))
        for row in db.query("SELECT id, name, description FROM projects ORDER BY name")
    ]


def meanings(db: Reader) -> dict[str, tuple[int, tuple[bool, ...]]]:
    """Return what the name of each project means: its id, and whether it has its own images, profiles and volumes."""
    features = ("images", "profiles", "storage.volumes")
    return {row.name: (row.id, tuple(map(row.has, features))) for row in projects(db)}


@atomic
def project(db: Reader, name: str) -> ProjectRow | None:
    """Return one project."""
    row = db.one("SELECT id, name, description FROM projects WHERE name = ?", (name,))
    if row is None:
        return None
    config = db.query("SELECT key, value FROM projects_config WHERE project_id = ? ORDER BY key", (row[0],))
    return ProjectRow(row[0], row[1], row[2], {c[0]: c[1] for c in config})


def taken(db: Reader, project_id: int) -> dict[str, int]:
    """Return the counters of what was taken of a project's limits (transactions/limits.py)."""
    between = (f"limits/{project_id}/", f"limits/{project_id}0")
    return {row[0]: row[1] for row in db.query("SELECT name, value FROM counters WHERE name BETWEEN ? AND ?", between)}


@atomic
def owner_of(db: Reader, name: str, feature: str) -> ProjectRow | None:
    """Return the project whose things a project uses: itself, or "default". None: no such project.

    `feature`: "images", "profiles", "networks", "storage.volumes". Whoever asks whose something is asks this, or `owners`.
    """
    found = project(db, name)
    if found is None or found.has(feature):
        return found
    return project(db, DEFAULT_PROJECT)


def owner_id(db: Reader, name: str, feature: str) -> int:
    """Return the id of `owner_of`, 0 (which no row has) if there is no such project."""
    found = owner_of(db, name, feature)
    return 0 if found is None else found.id


def owners(db: Reader, feature: str) -> dict[int, int]:
    """Return for every project's id the id of the project whose things it uses."""
    rows = projects(db)
    shared = next((row.id for row in rows if row.name == DEFAULT_PROJECT), 0)
    return {row.id: row.id if row.has(feature) else shared for row in rows}


_ENTITIES = (
    ("instance", "SELECT o.name, p.name, '' FROM instances o JOIN projects p ON p.id = o.project_id"),
    ("profile", "SELECT o.name, p.name, '' FROM profiles o JOIN projects p ON p.id = o.project_id"),
    ("image", "SELECT o.fingerprint, p.name, '' FROM images o JOIN projects p ON p.id = o.project_id"),
    (
        "volume",
        """SELECT o.name, p.name, s.name FROM storage_volumes o JOIN projects p ON p.id = o.project_id
        JOIN storage_pools s ON s.id = o.storage_pool_id AND o.type = 2""",
    ),
    ("network", "SELECT o.name, p.name, '' FROM networks o JOIN projects p ON p.id = o.project_id"),
)


def entities(db: Reader, name: str | None = None) -> list[ProjectEntity]:
    """Return everything that belongs to one project, or to any: instances, profiles, images, custom volumes, networks."""
    where, parameters = ("", ()) if name is None else (" WHERE p.name = ?", (name,))
    return [
        ProjectEntity(kind, row[0], row[1], row[2])
        for kind, sql in _ENTITIES
        for row in db.query(f"{sql}{where} ORDER BY 2, 1, 3", parameters)
    ]


class Held(Struct, frozen=True):
    """Something of a project; `node_id`: the member that has it, 0: all."""

    id: int
    name: str
    node_id: int = 0


_HELD = {
    "instance": "SELECT id, name, node_id FROM instances WHERE project_id = ? ORDER BY id",
    "volume": "SELECT id, name, node_id FROM storage_volumes WHERE project_id = ? AND type = 2 ORDER BY id",
    "image": "SELECT id, fingerprint, 0 FROM images WHERE project_id = ? ORDER BY id",
    "network": "SELECT id, name, 0 FROM networks WHERE project_id = ? ORDER BY id",
}


def held(db: Reader, project_id: int, kind: Literal["instance", "volume", "image", "network"]) -> list[Held]:
    """Return what a project has of one kind, the oldest first; of volumes only custom ones."""
    return [Held(row[0], row[1], row[2]) for row in db.query(_HELD[kind], (project_id,))]


class Usage(Struct, frozen=True):
    """What a project has in the database, and may have there: `room` None without a limit. `written_bytes`: without what only the daemon says."""

    stored_bytes: int
    written_bytes: int
    room: int | None


def usage(db: Reader, name: str) -> Usage | None:
    """Return what a project has there; None for none of that name, and before version 6 of the tables, which counts."""
    if not has_table(db, "projects_usage"):
        return None
    row = db.one(
        "SELECT u.bytes, u.bytes - u.own, u.room FROM projects_usage u JOIN projects p ON p.id = u.project_id WHERE p.name = ?",
        (name,),
    )
    return None if row is None else Usage(row[0], row[1], row[2])


def with_kernel_limits(db: Reader, project_id: int) -> list[int]:
    """Return the ids of a project's instances that have `limits.kernel.*`, their own or a profile's: queries for many leave those keys out."""
    has = "key GLOB 'limits.kernel.*'"
    rows = db.query(
        f"SELECT id FROM instances WHERE project_id = ? AND (id IN (SELECT instance_id FROM instances_config WHERE {has}) OR id IN"
        f" (SELECT instance_id FROM instances_profiles WHERE profile_id IN (SELECT profile_id FROM profiles_config WHERE {has})))"
        " ORDER BY id",
        (project_id,),
    )
    return [row[0] for row in rows]
