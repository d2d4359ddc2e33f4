"""When the write-ahead log of one of our SQLite files is checkpointed: the same rule for the Raft log and for the state.

Owns the rule and the setting that it depends on; used by the one thread that writes each file. Must never make every write pay for a
checkpoint, which is three more syncs.
"""

from __future__ import annotations

import os
import sqlite3
from pathlib import Path
from typing import Final

IDLE_BYTES: Final = 1 << 20  #: writes wait for a checkpoint: some 8 ms with this much, 30 with four times as much
FORCED_BYTES: Final = 32 << 20


def set_up(connection: sqlite3.Connection) -> None:
    """Give a file a write-ahead log that only its writer checkpoints. Raises sqlite3.Error."""
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute("PRAGMA wal_autocheckpoint=0")
    # After a checkpoint SQLite writes the file again from its start. It is cut back to this size then, so a larger one is really full.
    connection.execute(f"PRAGMA journal_size_limit={IDLE_BYTES}")


def size_bytes(database: Path) -> int:
    """Return the size of the write-ahead log of a database, 0 if it has none."""
    try:
        return os.stat(f"{database}-wal").st_size  # noqa: PTH116 - after each write; a Path triples the cost
    except FileNotFoundError:
        return 0


def checkpoint_is_due(size: int, *, idle: bool) -> bool:
    """Return whether to checkpoint after a write: early if no other write waits."""
    return size > (IDLE_BYTES if idle else FORCED_BYTES)
