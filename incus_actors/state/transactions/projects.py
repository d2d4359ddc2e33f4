"""Builders of the transactions that change projects.

Owns their SQL; ProjectService proposes what these return. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from incus_actors.model.transaction import Guard, Statement, Transaction, Value
from incus_actors.state.transactions.rows import new_id

_ID = "(SELECT id FROM projects WHERE name = ?)"
NO_SNAPSHOTS = "restricted.snapshots"  #: the conflict of new snapshots in a project that forbids them


def snapshots_allowed(project: str, parameters: tuple[Value, ...], where: str = "1") -> Guard:
    """Return the guard of everything that writes a snapshot down, or takes one into another project. `project`: SQL for its id,
    `where`: when that matters; both have their `parameters`. Conflict NO_SNAPSHOTS."""
    key = "SELECT 1 FROM projects_config c WHERE c.project_id = p.id AND c.key = "
    sql = (
        f"SELECT COUNT(*) FROM projects p WHERE p.id = {project} AND {where}"
        f" AND EXISTS ({key}'restricted' AND lower(c.value) IN ('true', '1', 'yes', 'on'))"
        f" AND NOT EXISTS ({key}'restricted.snapshots' AND c.value = 'allow')"
    )
    return Guard(sql, parameters, ((0,),), NO_SNAPSHOTS)


def never_refused(
    project: str, parameters: tuple[Value, ...], statements: Iterable[Statement]
) -> tuple[Statement, ...]:
    """Return statements that are taken however much a project has in the database: what the daemon must be able to write, so nothing that a
    user can make larger with them. `project`: SQL for its id, with its `parameters`."""
    lift = f"UPDATE projects_usage SET lifted = 1 WHERE project_id = {project}"
    return (
        Statement(lift, parameters),
        *statements,
        Statement("UPDATE projects_usage SET lifted = 0 WHERE lifted = 1"),
    )


def _default_profile(project: str) -> Statement:
    return Statement(
        f"INSERT INTO profiles (id, name, description, project_id) VALUES ({new_id('profiles')}, 'default', ?, {_ID})",
        (f"Default Incus profile for project {project}", project),
    )


def _config(name: str, config: Mapping[str, str]) -> list[Statement]:
    return [
        Statement(f"INSERT INTO projects_config (project_id, key, value) VALUES ({_ID}, ?, ?)", (name, key, value))
        for key, value in sorted(config.items())
    ]


def create_project(name: str, description: str, config: Mapping[str, str], *, own_profiles: bool) -> Transaction:
    """A taken name is SQLite's UNIQUE error. `own_profiles` gives it a profile "default"."""
    statements = [
        Statement(
            f"INSERT INTO projects (id, name, description) VALUES ({new_id('projects')}, ?, ?)", (name, description)
        ),
        *_config(name, config),
    ]
    if own_profiles:
        statements.append(_default_profile(name))
    return Transaction(tuple(statements), topics=("projects", "profiles"))


def _unchanged(project_id: int, description: str, config: Mapping[str, str]) -> tuple[Guard, ...]:
    return (
        Guard("SELECT description FROM projects WHERE id = ?", (project_id,), ((description,),), "changed"),
        Guard(
            "SELECT key, value FROM projects_config WHERE project_id = ? ORDER BY key",
            (project_id,),
            tuple(sorted(config.items())),
            "changed",
        ),
    )


def _empty(project_id: int) -> tuple[Guard, ...]:
    """Guards labelled "not_empty": nothing is in it but a profile "default"."""
    tables = (
        ("instances", ""),
        ("images", ""),
        ("storage_volumes", ""),
        ("networks", ""),
        ("profiles", " AND name <> 'default'"),
    )
    return tuple(
        Guard(f"SELECT COUNT(*) FROM {table} WHERE project_id = ?{but}", (project_id,), ((0,),), "not_empty")
        for table, but in tables
    )


def update_project(
    project_id: int,
    name: str,
    old: tuple[str, Mapping[str, str]],
    new: tuple[str, Mapping[str, str]],
    *,
    profiles: bool | None = None,
    must_be_empty: bool = False,
) -> Transaction:
    """Give a project new (description, config). Conflict "changed" if it is not `old`, or "not_empty".

    `profiles` True makes its own profile "default", False removes it, None leaves it.
    """
    statements = [
        Statement("UPDATE projects SET description = ? WHERE id = ?", (new[0], project_id)),
        Statement("DELETE FROM projects_config WHERE project_id = ?", (project_id,)),
        *_config(name, new[1]),
    ]
    if profiles:
        statements.append(_default_profile(name))
    elif profiles is False:
        statements.append(
            Statement("DELETE FROM profiles WHERE project_id = ? AND name = 'default'", (project_id,)),
        )
    guards = _unchanged(project_id, *old)
    return Transaction(
        statements=tuple(statements),
        guards=guards + _empty(project_id) if must_be_empty else guards,
        topics=("projects", "profiles"),
    )


def rename_project(project_id: int, old: str, new: str) -> Transaction:
    """Conflict "gone", "exists" or "not_empty"."""
    count = "SELECT COUNT(*) FROM projects WHERE name = ?"
    return Transaction(
        statements=(Statement("UPDATE projects SET name = ? WHERE id = ?", (new, project_id)),),
        guards=(
            Guard(count, (old,), ((1,),), "gone"),
            Guard(count, (new,), ((0,),), "exists"),
            *_empty(project_id),
        ),
        topics=("projects", "profiles"),
    )


def delete_project(project_id: int, *, with_profiles: bool = False) -> Transaction:
    """Conflict "gone" or "not_empty"; `with_profiles` takes profiles along, but never what holds data."""
    guards = [guard for guard in _empty(project_id) if not (with_profiles and "FROM profiles" in guard.sql)]
    return Transaction(
        statements=(
            Statement("DELETE FROM projects WHERE id = ?", (project_id,)),
            Statement(
                "DELETE FROM counters WHERE name BETWEEN ? AND ?", (f"limits/{project_id}/", f"limits/{project_id}0")
            ),
        ),
        guards=(Guard("SELECT COUNT(*) FROM projects WHERE id = ?", (project_id,), ((1,),), "gone"), *guards),
        topics=("projects", "profiles", "certificates"),
    )
