"""Reads access control lists of networks. Before feature level 5 there is no such table, and nobody has any.

Used by NetworkAcls and NetworkActor. Must never write.
"""

from __future__ import annotations

import msgspec

from incus_actors.domain.networks.acls import Acl
from incus_actors.model.resources import NetworkAclRule
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader, has_table


class AclRow(msgspec.Struct, frozen=True):
    """One list."""

    id: int
    name: str
    description: str
    rules: Acl
    config: dict[str, str]


def there(db: Reader) -> bool:
    """Return whether the database has lists yet."""
    return has_table(db, "networks_acls")


@atomic
def acls(db: Reader) -> list[AclRow]:
    """Return all, in order of name. Raises ValueError for what can't be read."""
    if not there(db):
        return []
    config: dict[int, dict[str, str]] = {}
    for row in db.query("SELECT network_acl_id, key, value FROM networks_acls_config ORDER BY key"):
        config.setdefault(row[0], {})[row[1]] = row[2]
    decoder = msgspec.json.Decoder(list[NetworkAclRule])
    return [
        AclRow(row[0], row[1], row[2], Acl(decoder.decode(row[3]), decoder.decode(row[4])), config.get(row[0], {}))
        for row in db.query("SELECT id, name, description, ingress, egress FROM networks_acls ORDER BY name")
    ]
