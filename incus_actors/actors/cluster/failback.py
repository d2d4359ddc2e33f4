"""Brings instances home by itself while this member leads: those that say so, when their server has been back for a while (docs/ha.md 5).

Owns FailbackActor, one term long, a child of the takeover actor's. They travel by the plan "member.balance" (evacuation_plans.py), so another leader
goes on with that. Must never move one that has not asked for it: a move stops it for a moment.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.cluster.evacuation import ORIGIN
from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.host import Host
from incus_actors.actors.runtime.actor import Actor
from incus_actors.consensus.commit import DuplicateError, commit_if_current
from incus_actors.domain.leases.flapping import Flapping
from incus_actors.domain.leases.leases import FAILBACK
from incus_actors.domain.members import MemberState
from incus_actors.errors import ApiError
from incus_actors.state.queries import cluster, leases, plans
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as instance_transactions
from incus_actors.state.transactions import plans as transactions
from incus_actors.state.transactions.plans import NewPlan

with lazy.imports():
    from incus_actors.actors.cluster import evacuation_plans

_log = logging.getLogger(__name__)

NAME: Final = "failback"
LOOK_S = 15.0
BACK_S = 600.0  #: a server that is lost again and again keeps nobody moving
AGAIN_S = 600.0  #: what its server doesn't take is not sent, and perhaps stopped for it, all the time


class FailbackActor(Actor):
    """Idle unless an instance or a profile asks for it."""

    def __init__(self, host: Host, heartbeats: HeartbeatTable, term: int, flapping: Flapping) -> None:
        self._host = host
        self._flapping = flapping
        self._heartbeats = heartbeats
        self._term = term
        self._back_s: dict[int, float] = {}  #: member → since when it is there without a break
        self._sent_s: dict[int, float] = {}  #: instance → when it was sent home last

    async def started(self) -> None:
        """Begin."""
        self.context.run(self._run(), name=NAME)

    async def receive(self, message: object) -> object:
        """Nobody asks it anything."""
        return self.unhandled(message)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            database = self._host.database()
            if not leases.there(database) or not leases.wanted(database, FAILBACK, "auto"):
                self._back_s.clear()
                continue
            try:
                await self._look()
            except ApiError as error:  # the next look tries again
                _log.warning("nobody is brought home now: %s", error)

    def _homes(self) -> dict[str, int]:
        """Return the members that have been there for long enough, by name."""
        database, me, now_s = self._host.database(), self._host.member_id(), time.monotonic()
        members, lost = cluster.members(database), leases.lost(database)
        threshold_s = cluster.settings(database).offline_threshold_s
        there = [
            one
            for one in members
            if one.state == MemberState.CREATED
            and one.id not in lost
            and self._heartbeats.online(one.id, me, threshold_s)
        ]
        self._back_s = {one.id: self._back_s.get(one.id, now_s) for one in there}
        steady = [one for one in there if one.id not in self._flapping.members(now_s)]
        return {one.name: one.id for one in steady if now_s - self._back_s[one.id] >= BACK_S}

    async def _look(self) -> None:
        homes, away = self._homes(), dict[int, list[tuple[InstanceRecord, int]]]()
        now_s = time.monotonic()
        self._sent_s = {one: sent_s for one, sent_s in self._sent_s.items() if now_s - sent_s < AGAIN_S}
        with self._host.database().snapshot() as snapshot:
            records = [one for one in queries.all_of(snapshot) if one.expanded_config.get(FAILBACK) == "auto"]
            idle = [one for one in records if not one.phase and plans.about(snapshot, "instance", one.id) is None]
        for record in idle:
            home = homes.get(record.config.get(ORIGIN, ""))
            if home == record.node_id:  # it is there: wherever somebody sends it next, it stays
                arrived = instance_transactions.set_keys(record.id, home, {ORIGIN: None})
                await commit_if_current(self._host.consensus(), replace(arrived, fence_term=self._term))
            elif home is not None and record.id not in self._sent_s:
                away.setdefault(record.node_id, []).append((record, home))
        for source, found in away.items():
            await self._bring(source, found)

    async def _bring(self, source: int, found: list[tuple[InstanceRecord, int]]) -> None:
        if plans.about(self._host.database(), "member", source) is not None:
            return
        details = {str(record.id): str(home) for record, home in found}
        new = NewPlan(evacuation_plans.BALANCE, "member", source, None, "", "", self._host.now(), details)
        try:
            begun = replace(transactions.begin(new), fence_term=self._term)
            if await commit_if_current(self._host.consensus(), begun):
                self._sent_s.update({record.id: time.monotonic() for record, _ in found})
                _log.info("%s go home from member %d", ", ".join(record.name for record, _ in found), source)
        except DuplicateError:
            _log.info("member %d is being evacuated or restored: nobody is brought home from there", source)
