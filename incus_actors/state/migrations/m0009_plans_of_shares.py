"""Version 9: plans can be about storage pools and networks."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sqlite_utils import Database


def upgrade(db: Database) -> None:
    """Add a column for each, as the other subjects have one."""
    for column, rows in (("storage_pool_id", "storage_pools"), ("network_id", "networks")):
        db.execute(f"ALTER TABLE plans ADD COLUMN {column} INTEGER REFERENCES {rows}(id) ON DELETE CASCADE")
        db.execute(f"CREATE UNIQUE INDEX plans_unique_{column} ON plans ({column})")
