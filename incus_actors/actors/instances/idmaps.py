"""The id map of an instance: that of the host, or one of its own.

Owns the choice of a free range for isolated instances. Called by InstanceActor before a start and by Host, which tells
the drivers; must never give two isolated instances of a member the same ids.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from incus_actors import lazy
from incus_actors.domain.instances import idmap_json
from incus_actors.drivers.base import IdMapEntry
from incus_actors.drivers.idmap import default_idmap
from incus_actors.model.config_values import is_true
from incus_actors.state.queries import instances as queries

with lazy.imports():
    from incus_actors.domain import idmaps
    from incus_actors.domain.idmaps import Range

if TYPE_CHECKING:
    from incus_actors.actors.host import Host
    from incus_actors.state.queries.instances import InstanceRecord

BASE = "volatile.idmap.base"


def map_of(config: Mapping[str, str]) -> tuple[IdMapEntry, ...]:
    """Return the map of an instance that has one of its own, () for the host's default. Raises BadRequestError."""
    if not idmaps.is_own(config):
        return ()
    isolated = is_true(config.get("security.idmap.isolated"))
    chosen = config.get("security.idmap.base") or (config.get(BASE, "0") if isolated else "0")
    raw = idmaps.parse_raw(config.get("raw.idmap", ""))
    entries: list[IdMapEntry] = []
    for kind in ("uid", "gid"):
        host = next(entry for entry in default_idmap() if entry.kind in (kind, "both"))
        first = host.host + (idmaps.ISOLATED_SIZE if isolated else 0)  # its first start finds it a range from there on
        base = Range(0, int(chosen) or first, idmaps.size_of(config, host.size))
        ranges = idmaps.with_raw(base, [wanted for of, wanted in raw if of == kind])
        entries += [IdMapEntry("uid" if kind == "uid" else "gid", r.inside, r.host, r.size) for r in ranges]
    return tuple(entries)


def as_json(entries: Iterable[IdMapEntry]) -> str:
    """Return a map as Incus' volatile keys have it; both kinds of ids apart."""
    return idmap_json(
        (uid, not uid, entry.host, entry.container, entry.size)
        for uid in (True, False)
        for entry in entries
        if entry.kind in ("both", "uid" if uid else "gid")
    )


def volatile_keys(host: Host, record: InstanceRecord) -> dict[str, str | None]:
    """Return the volatile keys that the next start is to have: a range for an isolated instance that has none yet, and
    the map itself. Hold `host.idmaps` until they are written. Raises BadRequestError when no range is free."""
    if not host.driver.of(record.type).info.maps_ids:
        return {}
    config = record.expanded_config
    if is_true(config.get("security.privileged")):
        wanted: dict[str, str | None] = {BASE: "0", "volatile.idmap.next": "[]"}
    else:
        base = "0"
        if is_true(config.get("security.idmap.isolated")):
            base = config.get("security.idmap.base") or _range(host, record)
        entries = map_of({**config, BASE: base}) or default_idmap()
        wanted = {BASE: base, "volatile.idmap.next": as_json(entries)}
    return {key: value for key, value in wanted.items() if record.config.get(key) != value}


def _range(host: Host, record: InstanceRecord) -> str:
    """Return the first id of the range that an isolated instance has, or of a free one."""
    entry = default_idmap()[0]
    size = idmaps.size_of(record.expanded_config, entry.size)
    with host.database().snapshot() as snapshot:
        others = [one for one in queries.all_of(snapshot, node_id=host.member_id()) if one.id != record.id]
    taken = [found for other in others if (found := _taken(other)) is not None]
    own = int(record.config.get(BASE, "0") or 0)
    clashes = any(own < base + length and base < own + size for base, length in taken)
    if own > entry.host and not clashes and own + size <= entry.host + entry.size:
        return str(own)
    return str(idmaps.free_base(entry.host, entry.size, size, taken))


def _taken(record: InstanceRecord) -> tuple[int, int] | None:
    """Return (base, size) of an isolated instance's ids: those it runs with, if it has been changed meanwhile."""
    found: list[dict[str, Any]] = []
    try:
        found = json.loads(record.config.get("volatile.idmap.next") or "[]")
        first = min((one for one in found if one["Nsid"] == 0), key=lambda one: one["Hostid"])
        base = int(record.config.get(BASE, "0") or 0)
        return (base, max(int(first["Maprange"]), idmaps.ISOLATED_SIZE)) if base else None
    except (ValueError, KeyError, TypeError):
        return None  # a row that can't be read costs no other instance its start
