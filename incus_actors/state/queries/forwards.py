"""Reads forwards of networks. Before feature level 4 there is no such table, and no network has any.

Used by NetworkForwards and NetworkActor. Must never write.
"""

from __future__ import annotations

import msgspec

from incus_actors.model.resources import NetworkForwardPort
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader, has_table


class ForwardRow(msgspec.Struct, frozen=True):
    """One forward; `node_id`: the member that has it."""

    id: int
    node_id: int
    listen_address: str
    description: str
    ports: list[NetworkForwardPort]
    config: dict[str, str]


def there(db: Reader) -> bool:
    """Return whether the database has forwards yet."""
    return has_table(db, "networks_forwards")


@atomic
def forwards(db: Reader, network_id: int, node_id: int | None = None) -> list[ForwardRow]:
    """Return the forwards of a network, on one member or on all. Raises ValueError for what can't be read."""
    if not there(db):
        return []
    config: dict[int, dict[str, str]] = {}
    for row in db.query(
        "SELECT c.network_forward_id, c.key, c.value FROM networks_forwards_config c"
        " JOIN networks_forwards f ON f.id = c.network_forward_id WHERE f.network_id = ? ORDER BY c.key",
        (network_id,),
    ):
        config.setdefault(row[0], {})[row[1]] = row[2]
    here, parameters = ("", (network_id,)) if node_id is None else (" AND node_id = ?", (network_id, node_id))
    return [
        ForwardRow(
            id=row[0],
            node_id=row[1],
            listen_address=row[2],
            description=row[3],
            ports=msgspec.json.decode(row[4], type=list[NetworkForwardPort]),
            config=config.get(row[0], {}),
        )
        for row in db.query(
            "SELECT id, node_id, listen_address, description, ports FROM networks_forwards"
            f" WHERE network_id = ?{here} ORDER BY listen_address, node_id",
            parameters,
        )
    ]
