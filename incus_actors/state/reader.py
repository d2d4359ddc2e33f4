"""What a read function needs of a database.

Owns the Reader protocol, which both `state.database.Database` and the object given by its `snapshot()` satisfy;
used by everything under `state/queries`. Must never offer a way to write.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from incus_actors.model.transaction import Value


class Reader(Protocol):
    """Read-only access to the state. A snapshot sees one moment; a Database sees the latest applied entry."""

    def query(self, sql: str, params: Sequence[Value] = ()) -> list[sqlite3.Row]:
        """Return all rows."""

    def one(self, sql: str, params: Sequence[Value] = ()) -> sqlite3.Row | None:
        """Return the first row, or None."""

    def scalar(self, sql: str, params: Sequence[Value] = ()) -> Any:
        """Return the first column of the first row, or None."""


class LiveReader(Reader, Protocol):
    """One that follows the log."""

    def held(self) -> AbstractContextManager[None]:
        """Have all reads see one moment, whoever makes them. The block must await nothing."""


def has_table(db: Reader, name: str) -> bool:
    """Return whether the database has a table yet: those of younger feature levels come when every member knows them."""
    # Most reads ask this first, and sqlite_master has no index: going through it takes five times as long
    return db.scalar("SELECT 1 FROM pragma_table_info(?)", (name,)) is not None


def grouped(db: Reader, sql: str, params: Sequence[Value] = ()) -> dict[int, list[Any]]:
    """Return for each id in the first column what stands beside it in the second, in the order of the rows."""
    found: dict[int, list[Any]] = {}
    for owner, value in db.query(sql, params):
        found.setdefault(owner, []).append(value)
    return found


#: What every client can read as a time; one that isn't makes a client give up a whole list.
_TIME = re.compile(r"\d{4}-[01]\d-[0-3]\dT[0-2]\d:[0-5]\d:[0-5]\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)", re.ASCII)


def moment(text: str | None) -> str:
    """Return a time that a column holds, "" for none and for one that can't be read."""
    return text if text and _TIME.fullmatch(text) else ""


def json_object(text: str | None) -> dict[str, Any]:
    """Return an object that a column holds as JSON, {} for one that can't be read: it costs its own row and no other."""
    try:
        found = json.loads(text or "{}")
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}
