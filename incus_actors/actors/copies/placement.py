"""Gives copies to members while this member leads: who has a copy is a row before anything is sent.

Owns CopyPlacementActor, a child of the takeover actor's, one term long. What is decided is `domain/copy_placement.py`'s. Must never keep what
the next leader would need.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.copies.views import wanted_copies
from incus_actors.actors.host import Host
from incus_actors.actors.instances.copies import CONCERNED, allowed_members, attached_volumes, mode, tied
from incus_actors.actors.runtime.actor import Actor
from incus_actors.consensus.commit import commit_if_current
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.leases.flapping import Flapping
from incus_actors.domain.leases.leases import AUTO, COPY, MODE, OFF, SHARED, TARGETS
from incus_actors.domain.members import MemberState
from incus_actors.domain.project_rules import may_name_members
from incus_actors.errors import ApiError
from incus_actors.model.config_values import number_or
from incus_actors.model.transaction import Transaction
from incus_actors.state.queries import cluster, config, leases, plans, projects
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.storage import members_with
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import leases as transactions
from incus_actors.state.transactions.plans import TOPIC as PLANS

with lazy.imports():
    from incus_actors.actors.instances import moves as move_plans
    from incus_actors.domain.copy_placement import AddCopy, Change, CopyCandidate, Protected, changes

_log = logging.getLogger(__name__)

NAME: Final = "copies"
LOOK_S: Final = 5.0  #: between two looks at who is silent
SETTLE_S: Final = 0.2  #: rows that change together are looked at together


class CopyPlacementActor(Actor):
    """Idle as long as no instance is to have copies."""

    def __init__(self, host: Host, heartbeats: HeartbeatTable, term: int, flapping: Flapping) -> None:
        self._host = host
        self._flapping = flapping
        self._heartbeats = heartbeats
        self._term = term
        self._changed = asyncio.Event()
        self._protected: list[Protected] | None = None  #: as the rows have them; None: to be read again
        self._leaving_s: dict[int, float] = {}  #: member → since when we have seen that it is being evacuated
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Follow the rows, and begin."""

        def told(_index: int, topics: frozenset[str]) -> None:
            if topics & CONCERNED or PLANS in topics:
                self._protected = None
                self._changed.set()

        self._unsubscribe = self._host.consensus().subscribe_applied(told)
        self.context.run(self._run(), name="placement of copies")

    async def stopped(self, reason: str) -> None:
        """Follow them no more."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            if self._protected is None:
                with self._host.database().snapshot() as snapshot:
                    self._protected = self._wanted(snapshot)
            if not self._protected:
                await self._changed.wait()
                await asyncio.sleep(SETTLE_S)
                continue
            for change in changes(self._with_stuck(self._protected), self._candidates()):
                try:
                    await self._commit(change)
                except ApiError as error:
                    _log.warning("placement of copies: %s: %s", change, error)
            try:
                async with asyncio.timeout(LOOK_S):
                    await self._changed.wait()
                    await asyncio.sleep(SETTLE_S)
            except TimeoutError:
                continue

    def _with_stuck(self, protected: list[Protected]) -> list[Protected]:
        """Return them with what their owners say of copies that don't follow."""
        beats = [health.beat for health in self._heartbeats.view().values() if health.beat is not None]
        said = {(beat.member_id, *copy) for beat in beats for copy in beat.stuck}
        said |= {(self._host.member_id(), *copy) for copy in self._host.stuck_copies()}
        return [
            replace(one, stuck=frozenset(member for member in one.has if (one.owner, one.instance_id, member) in said))
            for one in protected
        ]

    async def _commit(self, change: Change) -> None:
        await commit_if_current(self._host.consensus(), self._transaction(change))

    def _transaction(self, change: Change) -> Transaction:
        if isinstance(change, AddCopy):
            return transactions.place_copy(
                change.instance_id, change.owner, change.member_id, self._term, self._host.now()
            )
        return transactions.remove_copy(change.instance_id, change.owner, change.member_id, change.since, self._term)

    # --- what the rows say ----------------------------------------------------------------------------------

    def _wanted(self, snapshot: Reader) -> list[Protected]:
        """Return the instances that are to have copies, and those that have some."""
        has: dict[int, dict[int, tuple[str, str]]] = {}
        given = set()
        for row in leases.copies(snapshot):
            has.setdefault(row.instance_id, {})[row.member_id] = (row.state, row.since)
            if row.given:
                given.add(row.instance_id)
        if not has and (not leases.there(snapshot) or not leases.wanted(snapshot, MODE, AUTO, COPY)):
            return []
        found = []
        pools: dict[int, dict[tuple[str, str], str]] = {}
        able_of = cache(partial(self._able, snapshot))  # many instances, few pools,
        targets_of = cache(partial(self._targets, snapshot))  # and few wishes: those of profiles
        allowed_of = cache(partial(allowed_members, snapshot))
        server, volumes = config.global_config(snapshot), attached_volumes(snapshot, self._host.storage)
        moves = {
            plan.subject_id: number_or(plan.details.get(move_plans.MEMBER, ""))
            for plan in plans.plans(snapshot)
            if plan.kind == move_plans.MOVE
        }
        for record in queries.all_of(snapshot):
            asked = mode(record, server)
            wanted = asked != OFF
            if record.phase or record.id in given or not (wanted or record.id in has):
                continue
            if record.node_id not in pools:
                pools[record.node_id] = queries.volume_pools(snapshot, record.node_id)
            able = able_of(pools[record.node_id].get((record.project, record.name), ""), record.node_id)
            if able is not None:
                able &= targets_of(record.expanded_config.get(TARGETS, ""), record.project, able)
                allowed = allowed_of(record.project)
                able = able if allowed is None else able & allowed
                attached = volumes.of(record)
                able -= attached.taken
                copies = wanted_copies(record, server) if wanted and not tied(record, attached) else 0
                followers = has.get(record.id, {})
                to = moves.get(record.id, 0) if attached.volumes else 0
                found.append(
                    Protected(record.id, record.node_id, copies, able, followers, by_hand=asked == COPY, moving_to=to)
                )
        return found

    def _targets(self, snapshot: Reader, wanted: str, project: str, everybody: frozenset[int]) -> frozenset[int]:
        """Return who is named by `user.actors.ha.targets`: members (if the project may name any) and @groups, or nobody in particular."""
        names = {name.strip() for name in wanted.split(",")} - {""}
        row = projects.project(snapshot, project) if names else None
        if row is not None and not may_name_members(row.config):
            names = {name for name in names if name.startswith("@")}
        if not names:
            return everybody
        for group in cluster.groups(snapshot):
            if f"@{group.name}" in names:
                names |= set(group.members)
        return frozenset(facts.id for facts in cluster.members(snapshot) if facts.name in names)

    def _able(self, snapshot: Reader, name: str, owner: int) -> frozenset[int] | None:
        """Return who has a pool; None for one whose volumes have no generations, or that all share."""
        pool = queries.pool(snapshot, name, owner)
        driver = None if pool is None else self._host.storage.get(pool.driver)
        if pool is None or driver is None or driver.generations is None or is_true(pool.config.get(SHARED)):
            return None
        return frozenset(members_with(snapshot, pool.id))

    def _candidates(self) -> list[CopyCandidate]:
        database, own = self._host.database(), self._host.member_id()
        counts, now_s, members = cluster.instance_counts(database), time.monotonic(), cluster.members(database)
        leaving = [facts.id for facts in members if facts.state == MemberState.EVACUATING]
        self._leaving_s = {member: self._leaving_s.get(member, now_s) for member in leaving}
        flapping = self._flapping.members(now_s)
        return [
            CopyCandidate(
                facts.id,
                self._heartbeats.sighting(facts.id, own).age_s,
                facts.state,
                facts.failure_domain,
                counts.get(facts.id, 0),
                now_s - self._leaving_s.get(facts.id, now_s),
                facts.id in flapping,
            )
            for facts in members
        ]
