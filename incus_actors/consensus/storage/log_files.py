"""What the log's files are opened and read with: the lock of the directory, verified entries, and what goes wrong.

Owns the errors of the log. Used by log_store.py and by those who prepare its directory (bootstrap.py, recovery.py); must
never hand out an entry whose chained hash does not match.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
from pathlib import Path

from incus_actors.consensus.core.log import LogDamagedError, verify_chain
from incus_actors.consensus.core.members.configuration import decode_configuration
from incus_actors.consensus.core.types import Entry, EntryKind, Index, SnapshotMark
from incus_actors.consensus.storage import log_format as fmt


class LogError(Exception):
    """log.db can't be used."""


class LogLockedError(LogError):
    """Another daemon has this directory."""


class LogFileDamagedError(LogError):
    """log.db is not what it must be; never start a voter on it."""


class AmnesiaError(LogFileDamagedError):
    """This member has forgotten something it promised: its id is burnt (docs/consensus.md 3.5)."""


class LogFullError(LogError):
    """No space: rolled back cleanly, the same write may be tried again."""


class LogIOError(LogError):
    """A write or fsync failed: nothing that was not confirmed can be trusted. Fail-stop."""


def lock(directory: Path) -> int:
    """Return a descriptor that holds the directory until it is closed. Raises LogLockedError."""
    descriptor = os.open(directory / fmt.LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as exc:
        os.close(descriptor)
        raise LogLockedError(f"The database in {directory} is in use by another daemon") from exc
    return descriptor


def read_entries(connection: sqlite3.Connection, snapshot: SnapshotMark) -> tuple[Entry, ...]:
    """Read the log behind a snapshot, checking that nothing is missing, changed or out of place. Raises AmnesiaError."""
    entries: list[Entry] = []
    rows = connection.execute("SELECT idx, term, kind, ts, pid, body, chain FROM entries ORDER BY idx")
    configs: dict[Index, bytes] = dict(connection.execute("SELECT idx, body FROM configs").fetchall())
    for row in rows:
        try:
            entries.append(Entry(row[0], row[1], EntryKind(row[2]), *row[3:]))
        except ValueError as exc:
            raise AmnesiaError(f"log entry {row[0]} is damaged: {exc}") from exc
    try:
        verify_chain(snapshot, entries)
    except LogDamagedError as exc:
        raise AmnesiaError(str(exc)) from exc
    for entry in entries:
        if entry.kind is EntryKind.CONFIG:
            if configs.pop(entry.index, None) != entry.body:
                raise AmnesiaError(f"configuration {entry.index} is recorded differently in log.db")
            decode_configuration(entry.body)
    if any(found > snapshot.index for found in configs):
        raise AmnesiaError("log.db records configurations that are not in the log")
    return tuple(entries)
