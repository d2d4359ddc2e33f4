"""Reads of warnings.

Owns the queries and the meaning of the stored codes; services call them with a Database. Must never write.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.model.instances import ZERO_TIME
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader, moment

STATUSES: Final = {1: "new", 2: "acknowledged", 3: "resolved"}
STATUS_NUMBERS: Final = {name: number for number, name in STATUSES.items()}


class WarningRow(Struct, frozen=True):
    """One warning; `location` and `project` are names or ""; times RFC 3339."""

    uuid: str
    location: str
    project: str
    type_code: int
    status: int
    count: int
    first_seen_at: str
    last_seen_at: str
    last_message: str


_COLUMNS = (
    "SELECT w.uuid, IFNULL(n.name, '') AS location, IFNULL(p.name, '') AS project, w.type_code, w.status, w.count,"
    " w.first_seen_date, w.last_seen_date, w.last_message FROM warnings w LEFT JOIN nodes n ON n.id = w.node_id"
    " LEFT JOIN projects p ON p.id = w.project_id"
)


@atomic
def warnings(db: Reader, project: str | None = None) -> list[WarningRow]:
    """Return all warnings, or those of one project, in order of uuid."""
    if project is None:
        rows = db.query(f"{_COLUMNS} ORDER BY w.uuid")
    else:
        rows = db.query(f"{_COLUMNS} WHERE p.name = ? ORDER BY w.uuid", (project,))
    return [_warning(row) for row in rows]


def warning(db: Reader, uuid: str) -> WarningRow | None:
    """Return one warning."""
    row = db.one(f"{_COLUMNS} WHERE w.uuid = ?", (uuid,))
    return None if row is None else _warning(row)


def _warning(row: sqlite3.Row) -> WarningRow:
    found = WarningRow(*tuple(row))
    first, last = (moment(time) or ZERO_TIME for time in (found.first_seen_at, found.last_seen_at))
    return replace(found, first_seen_at=first, last_seen_at=last)


def warned_members(db: Reader, type_code: int) -> frozenset[int]:
    """Return the ids of members about which there is a warning of this kind that isn't resolved."""
    rows = db.query(
        "SELECT node_id FROM warnings WHERE type_code = ? AND status <> 3 AND node_id IS NOT NULL ORDER BY node_id",
        (type_code,),
    )
    return frozenset(int(row[0]) for row in rows)


def unresolved(db: Reader, type_code: int, member_id: int) -> bool:
    """Return whether there is a warning of this kind about a member that is not resolved."""
    found = db.scalar(
        "SELECT COUNT(*) FROM warnings WHERE type_code = ? AND node_id = ? AND status <> 3", (type_code, member_id)
    )
    return bool(found)


def open_texts(db: Reader, member_id: int, type_codes: Collection[int]) -> dict[int, str]:
    """Return what warnings of these kinds about a member say, by kind, as far as they are not resolved."""
    marks = ", ".join("?" * len(type_codes))
    rows = db.query(
        f"SELECT type_code, last_message FROM warnings WHERE node_id = ? AND status <> 3 AND type_code IN ({marks})"
        " ORDER BY type_code",
        (member_id, *type_codes),
    )
    return {int(row[0]): str(row[1]) for row in rows}


def unresolved_entities(db: Reader, type_code: int, member_id: int | None) -> frozenset[int]:
    """Return what the warnings of this kind about a member (None: about none) are about, as far as they are not resolved."""
    rows = db.query(
        "SELECT entity_id FROM warnings WHERE type_code = ? AND node_id IS ? AND status <> 3 ORDER BY entity_id",
        (type_code, member_id),
    )
    return frozenset(int(row[0]) for row in rows)
