"""What is known of the protection of instances, from the rows and from what their owners say.

Owns the gathering; ha status (services/protection/status.py) and the warnings (watch.py) both look at this. Must never decide anything.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from incus_actors.actors.instances.copies import attached_volumes, mode, tied
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.leases.concerns import Concern, CopyView, Covered
from incus_actors.domain.leases.leases import AUTO, COPIES, COPY, MODE, OFF, SHARED
from incus_actors.domain.leases.settings import behind_ms, heals, too_seldom
from incus_actors.domain.members import MemberState
from incus_actors.drivers.storage.base import StorageDriver
from incus_actors.model.config_values import number_or
from incus_actors.state.queries import cluster, config, leases
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord, PoolRecord
from incus_actors.state.reader import Reader


class Said(Struct):
    """What owners have said. `ages`: (instance, member) → seconds; `problems`: likewise; `troubles`: of each owner."""

    ages: dict[tuple[int, int], float] = field(default_factory=dict)
    problems: dict[tuple[int, int], str] = field(default_factory=dict)
    unguarded: set[int] = field(default_factory=set)
    frozen: set[int] = field(default_factory=set)
    down: set[int] = field(default_factory=set)
    troubles: dict[int, Mapping[Concern, str]] = field(default_factory=dict)

    def take(self, owner: int, answer: Mapping[str, Any]) -> None:
        """Take in the answer to a Report; an older release says less, a newer one more."""
        for instance_id, member, age_ms, problem in answer["copies"]:
            if age_ms >= 0:
                self.ages[instance_id, member] = age_ms / 1000
            self.problems[instance_id, member] = problem
        self.unguarded |= set(answer["unguarded"])
        self.frozen |= set(answer.get("frozen", ()))
        self.down |= set(answer.get("down", ()))
        known = {int(concern) for concern in Concern}
        troubles = answer.get("troubles", ())
        self.troubles[owner] = {Concern(number): text for number, text in troubles if number in known}

    def heard(self, exposed: Iterable[tuple[int, int, int]]) -> None:
        """Take in what heartbeats have told (HeartbeatTable.exposed)."""
        self.ages.update({(instance_id, member): age_ms / 1000 for instance_id, member, age_ms in exposed})


def wanted_copies(record: InstanceRecord, server: Mapping[str, str]) -> int:
    """Return how many copies an instance is to have; `server` as for `mode`."""
    text = record.expanded_config.get(COPIES) or server.get(COPIES) or "1"
    return number_or(text, 1)


class Rows(Struct, frozen=True):
    """What the rows say of the instances that are to have copies, or have some. `holders`: instance → who is to have a copy → its state."""

    instances: Mapping[int, tuple[InstanceRecord, Covered]] = field(default_factory=dict)
    holders: Mapping[int, Mapping[int, str]] = field(default_factory=dict)
    names: Mapping[int, str] = field(default_factory=dict)
    evacuated: frozenset[int] = frozenset()

    def told(self, said: Said) -> dict[int, tuple[InstanceRecord, Covered]]:
        """Return these instances with what their owners have said, by id."""
        holders = {instance_id: dict(members) for instance_id, members in self.holders.items()}
        # A pool that all members share has no rows for those who only want copies
        for instance_id, member in said.ages:
            known = self.instances.get(instance_id)
            if known is not None and known[0].node_id != member:  # else that was said before it was taken over
                holders.setdefault(instance_id, {}).setdefault(member, "kept")
        found = {}
        for instance_id, (record, view) in self.instances.items():
            copies = tuple(
                CopyView(
                    self.names.get(member, str(member)),
                    state,
                    said.ages.get((instance_id, member)),
                    said.problems.get((instance_id, member), ""),
                    member in self.evacuated,
                )
                for member, state in sorted(holders.get(instance_id, {}).items())
            )
            found[instance_id] = (
                record,
                replace(
                    view,
                    copies=copies,
                    unguarded=instance_id in said.unguarded,
                    frozen=instance_id in said.frozen,
                    down=instance_id in said.down,
                ),
            )
        return found


def wanting(snapshot: Reader, storage: Mapping[str, StorageDriver]) -> Rows:
    """Return what the rows say now. `storage`: the drivers here."""
    holders: dict[int, dict[int, str]] = {}
    for row in leases.copies(snapshot):
        if row.member_id != row.owner:
            holders.setdefault(row.instance_id, {})[row.member_id] = row.state
    server = config.global_config(snapshot)
    healed = heals(server) and leases.any_shared(snapshot)
    if not holders and not healed and not leases.wanted(snapshot, MODE, AUTO, COPY):
        return Rows()
    found, pools, volumes = {}, _Pools(snapshot, storage), attached_volumes(snapshot, storage)
    for record in queries.all_of(snapshot):
        wanted = mode(record, server, pools.shared)
        if wanted != OFF or record.id in holders:
            refusal = tied(record, volumes.of(record), shared=pools.shared(record)) or pools.refusal(record)
            every_ms = pools.every_ms(record)
            view = Covered(
                title(record),
                wanted,
                wanted_copies(record, server),
                refusal,
                behind_s=behind_ms(record.expanded_config, server, every_ms) / 1000,
                seldom="" if pools.shared(record) else too_seldom(record.expanded_config, server, every_ms),
            )
            found[record.id] = record, view
    members = cluster.members(snapshot)
    evacuated = frozenset(
        facts.id for facts in members if facts.state in (MemberState.EVACUATING, MemberState.EVACUATED)
    )
    return Rows(found, holders, {facts.id: facts.name for facts in members}, evacuated)


def covered(
    snapshot: Reader, said: Said, storage: Mapping[str, StorageDriver]
) -> dict[int, tuple[InstanceRecord, Covered]]:
    """Return the instances that are to have copies, or have some, by id."""
    return wanting(snapshot, storage).told(said)


class _Pools:
    """Which pools members share, and which can't have copies."""

    def __init__(self, snapshot: Reader, storage: Mapping[str, StorageDriver]) -> None:
        self._snapshot = snapshot
        self._storage = storage
        self._of_member: dict[int, dict[tuple[str, str], str]] = {}
        self._known: dict[tuple[str, int], PoolRecord | None] = {}

    def _pool(self, record: InstanceRecord) -> PoolRecord | None:
        member = record.node_id
        if member not in self._of_member:
            self._of_member[member] = queries.volume_pools(self._snapshot, member)
        key = self._of_member[member].get((record.project, record.name), ""), member
        if key not in self._known:
            self._known[key] = queries.pool(self._snapshot, *key)
        return self._known[key]

    def shared(self, record: InstanceRecord) -> bool:
        """Return whether the pool of an instance is declared to be the same on all members."""
        pool = self._pool(record)
        return pool is not None and is_true(pool.config.get(SHARED))

    def refusal(self, record: InstanceRecord) -> str:
        """Return why the pool of an instance has no copies, "" if it has. A driver that isn't here is believed to."""
        pool = self._pool(record)
        driver = None if pool is None else self._storage.get(pool.driver)
        if pool is None or driver is None or driver.generations is not None or self.shared(record):
            return ""
        return f'Storage pool "{pool.name}" ({pool.driver}) has no copies'

    def every_ms(self, record: InstanceRecord) -> int:
        """Return how seldom copies of an instance can follow in its pool at best."""
        pool = self._pool(record)
        driver = None if pool is None else self._storage.get(pool.driver)
        return 0 if driver is None or driver.generations is None else driver.generations.every_ms


def title(record: InstanceRecord) -> str:
    """Return what people call an instance: with its project, if that is not the default one."""
    return record.name if record.project == "default" else f"{record.name} ({record.project})"
