"""Reads of managed networks: rows, the configuration of a member, who uses them.

Owns the queries; services and actors call them with a Database or a snapshot. Must never write.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from incus_actors import lazy
from incus_actors.model.phases import Phase
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader
from incus_actors.state.transactions.networks import ADDRESSES_SQL, HIDDEN_PREFIX, Rows

with lazy.imports():
    from incus_actors.domain.networks.networks import TYPE_NAMES


class NetworkRow(Struct, frozen=True):
    """One managed network; `config` is the same everywhere; `local` member id → its own keys; `members` id → state."""

    id: int
    name: str
    description: str
    type: str
    state: Phase
    project: str
    config: dict[str, str]
    local: dict[int, dict[str, str]]
    members: dict[int, Phase]

    def config_on(self, member_id: int) -> dict[str, str]:
        """Return the whole configuration as one member has it, sorted, without what only we use."""
        found = {**self.config, **self.local.get(member_id, {})}
        return {key: found[key] for key in sorted(found) if not key.startswith(HIDDEN_PREFIX)}


@atomic
def networks(db: Reader, project_id: int | None = None) -> list[NetworkRow]:
    """Return the networks of a project, or all, in order of name."""
    shared: dict[int, dict[str, str]] = {}
    local: dict[int, dict[int, dict[str, str]]] = {}
    for row in db.query("SELECT network_id, node_id, key, value FROM networks_config ORDER BY key"):
        if row[1] is None:
            shared.setdefault(row[0], {})[row[2]] = row[3]
        else:
            local.setdefault(row[0], {}).setdefault(row[1], {})[row[2]] = row[3]
    members: dict[int, dict[int, Phase]] = {}
    for row in db.query("SELECT network_id, node_id, state FROM networks_nodes ORDER BY node_id"):
        members.setdefault(row[0], {})[row[1]] = Phase(row[2])
    where, parameters = ("", ()) if project_id is None else (" WHERE n.project_id = ?", (project_id,))
    return [
        NetworkRow(
            id=row[0],
            name=row[1],
            description=row[2],
            type=TYPE_NAMES.get(row[3], "bridge"),
            state=Phase(row[4]),
            project=row[5],
            config=shared.get(row[0], {}),
            local=local.get(row[0], {}),
            members=members.get(row[0], {}),
        )
        for row in db.query(
            "SELECT n.id, n.name, n.description, n.type, n.state, p.name FROM networks n"
            f" JOIN projects p ON p.id = n.project_id{where} ORDER BY n.name",
            parameters,
        )
    ]


def network(db: Reader, name: str) -> NetworkRow | None:
    """Return one network by name. There are few, so reading them all costs nothing."""
    return next((row for row in networks(db) if row.name == name), None)


def network_by_id(db: Reader, network_id: int) -> NetworkRow | None:
    """Return one network by id."""
    return next((row for row in networks(db) if row.id == network_id), None)


def addresses(db: Reader) -> Rows:
    """Return what `transactions_networks.addresses_guard` compares."""
    return tuple(tuple(row) for row in db.query(ADDRESSES_SQL))


class StaticNic(Struct, frozen=True):
    """A nic of an instance's own with an `ipv4.address`, as its rows have it. `started`: its instance ever was."""

    id: int
    instance_id: int
    project: str
    started: bool
    network: str
    address: str
    hwaddr: str


_STATIC_NICS = (
    "SELECT d.id, i.id, p.name, i.last_use_date IS NOT NULL, n.value, a.value, LOWER(COALESCE(h.value, v.value, ''))"
    " FROM instances_devices d"
    " CROSS JOIN instances_devices_config a ON a.instance_device_id = d.id AND a.key = 'ipv4.address'"
    " CROSS JOIN instances_devices_config n ON n.instance_device_id = d.id AND n.key IN ('network', 'parent')"
    " CROSS JOIN instances i ON i.id = d.instance_id CROSS JOIN projects p ON p.id = i.project_id"
    " LEFT JOIN instances_devices_config h ON h.instance_device_id = d.id AND h.key = 'hwaddr'"
    " LEFT JOIN instances_config v ON v.instance_id = i.id AND v.key = 'volatile.' || d.name || '.hwaddr'"
    " WHERE d.id > ? AND d.type = 1 ORDER BY d.id LIMIT 256"
)


def static_nics(db: Reader) -> Iterator[list[StaticNic]]:
    """Yield those of the whole cluster, as many together as are read in a millisecond or two."""
    after = 0
    while rows := db.query(_STATIC_NICS, (after,)):
        yield [StaticNic(*row) for row in rows]
        after = rows[-1][0]


def static_in_profiles(db: Reader) -> list[tuple[str, str]]:
    """Return (network, `ipv4.address`) of the nics in profiles of projects that are not restricted."""
    rows = db.query(
        "SELECT DISTINCT n.value, a.value FROM profiles p CROSS JOIN profiles_devices d ON d.profile_id = p.id AND d.type = 1"
        " CROSS JOIN profiles_devices_config a ON a.profile_device_id = d.id AND a.key = 'ipv4.address'"
        " CROSS JOIN profiles_devices_config n ON n.profile_device_id = d.id AND n.key IN ('network', 'parent')"
        " WHERE p.project_id NOT IN (SELECT project_id FROM projects_config WHERE key = 'restricted'"
        " AND LOWER(value) IN ('true', '1', 'yes', 'on')) ORDER BY 1, 2"
    )
    return [(row[0], row[1]) for row in rows]


class NetworkUse(Struct, frozen=True):
    """Something that needs a network. `kind`: instance, profile or network."""

    kind: str
    name: str
    project: str


_BY_PROFILE = (
    "SELECT DISTINCT i.name, p.name FROM instances i JOIN projects p ON p.id = i.project_id"
    " JOIN instances_profiles a ON a.instance_id = i.id"
    " JOIN profiles_devices d ON d.profile_id = a.profile_id AND d.type = 1"
    " JOIN profiles_devices_config c ON c.profile_device_id = d.id AND c.key IN ('network', 'parent') AND c.value = ?"
    " WHERE NOT EXISTS (SELECT 1 FROM instances_devices o WHERE o.instance_id = i.id AND o.name = d.name)"
    " AND NOT EXISTS (SELECT 1 FROM instances_profiles b JOIN profiles_devices e ON e.profile_id = b.profile_id"
    " WHERE b.instance_id = i.id AND b.apply_order > a.apply_order AND e.name = d.name)"
    " ORDER BY p.name, i.name"
)


@atomic
def uses(db: Reader, name: str) -> list[NetworkUse]:
    """Return the instances (by a device of their own or of a profile) and profiles with a nic on a network or on the
    interface of its name, and the networks that have it as their parent."""
    found = [NetworkUse("instance", row[0], row[1]) for row in db.query(_BY_PROFILE, (name,))]
    for kind in ("profile", "instance"):
        found += [
            NetworkUse(kind, row[0], row[1])
            for row in db.query(
                f"SELECT DISTINCT o.name, p.name FROM {kind}s o JOIN projects p ON p.id = o.project_id"
                f" JOIN {kind}s_devices d ON d.{kind}_id = o.id AND d.type = 1"
                f" JOIN {kind}s_devices_config c ON c.{kind}_device_id = d.id AND c.key IN ('network', 'parent')"
                " AND c.value = ? ORDER BY p.name, o.name",
                (name,),
            )
        ]
    found += [
        NetworkUse("network", row[0], row[1])
        for row in db.query(
            "SELECT DISTINCT n.name, p.name FROM networks n JOIN projects p ON p.id = n.project_id"
            " JOIN networks_config c ON c.network_id = n.id AND c.key = 'parent' AND c.value = ? ORDER BY n.name",
            (name,),
        )
    ]
    return list(dict.fromkeys(found))
