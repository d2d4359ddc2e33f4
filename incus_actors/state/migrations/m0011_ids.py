"""Version 11: the highest id that was deleted is remembered, so that no other row gets it (`new_id` in state/transactions/rows.py)."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sqlite_utils import Database

TABLES = (
    "projects",
    "profiles",
    "images",
    "instances",
    "instances_snapshots",
    "storage_volumes",
    "storage_volumes_snapshots",
    "storage_volumes_backups",
)


def upgrade(db: Database) -> None:
    """Have triggers keep the counters "ids/TABLE": they also see what goes with its parent."""
    for rows in TABLES:
        # Now, not by the first deletion: the order of triggers would decide on the ids of the counters
        db.execute(f"INSERT INTO counters (name, value) VALUES ('ids/{rows}', 0)")
        db.execute(
            f"CREATE TRIGGER {rows}_id_is_used AFTER DELETE ON {rows} BEGIN"
            f" UPDATE counters SET value = OLD.id WHERE name = 'ids/{rows}' AND value < OLD.id; END"
        )
