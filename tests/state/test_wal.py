"""Checkpoints stay rare, also after the write-ahead log has once been large."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from incus_actors.state import wal


def test_a_write_behind_a_checkpoint_does_not_pay_for_another_one(tmp_path: Path) -> None:
    path, checkpoints = tmp_path / "file.db", 0
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        wal.set_up(connection)
        connection.execute("PRAGMA synchronous=OFF")
        connection.execute("CREATE TABLE blobs (content BLOB)")
        for _ in range(100):
            connection.execute("INSERT INTO blobs VALUES (zeroblob(?))", (wal.IDLE_BYTES // 40,))
            if wal.checkpoint_is_due(wal.size_bytes(path), idle=True):
                checkpoints += 1
                connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
    assert checkpoints in (2, 3)  # each write has some pages besides its own
