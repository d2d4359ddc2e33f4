"""Version 10: plans can be about backups."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sqlite_utils import Database


def upgrade(db: Database) -> None:
    """Add a column, as the other subjects have one."""
    db.execute(
        "ALTER TABLE plans ADD COLUMN backup_id INTEGER REFERENCES storage_volumes_backups(id) ON DELETE CASCADE"
    )
    db.execute("CREATE UNIQUE INDEX plans_unique_backup_id ON plans (backup_id)")
