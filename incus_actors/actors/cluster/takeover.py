"""Gives the instances of members that are gone to others, while this member leads (docs/ha.md 5).

Owns TakeoverActor, one term long, a child of leadership.py's. What is decided is `domain/leases/planner.py`'s, who gets what
`domain/leases/takeover.py`'s; everything is committed in this term. Must never keep what the next leader would need.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, TypeAlias

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.cluster import failback
from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.cluster.host_facts import read_host_facts
from incus_actors.actors.copies.messages import PATH as COPIES_PATH
from incus_actors.actors.copies.messages import Newest
from incus_actors.actors.copies.placement import NAME, CopyPlacementActor
from incus_actors.actors.host import Host
from incus_actors.actors.leases.rows import LeaseRows
from incus_actors.actors.runtime.actor import Actor, ChildSpec
from incus_actors.clock import raw_ms
from incus_actors.consensus.api import ConsensusStatus
from incus_actors.consensus.commit import commit_if_current
from incus_actors.domain.generations import is_forgotten, position
from incus_actors.domain.instance_config import start_priority
from incus_actors.domain.leases.flapping import Flapping
from incus_actors.domain.leases.leases import LeaseState, Ownership
from incus_actors.domain.leases.planner import (
    Action,
    Asked,
    Bar,
    Give,
    GiveAgain,
    Lose,
    MakeSure,
    Planner,
    TakeBack,
    Unbar,
    still_booting,
)
from incus_actors.domain.leases.settings import THRESHOLD, settings
from incus_actors.domain.leases.takeover import Successor, Waiting, choose, furthest, in_order
from incus_actors.domain.members import MemberState
from incus_actors.errors import ApiError
from incus_actors.model.config_values import number_or
from incus_actors.model.transaction import Transaction
from incus_actors.state.queries import cluster, config, instances, leases, plans
from incus_actors.state.queries.attached import Attached, AttachedVolumes, carried, going
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import leases as transactions
from incus_actors.state.transactions import members as member_transactions
from incus_actors.state.transactions import plans as plan_transactions

with lazy.imports():
    from incus_actors.actors.instances import recovery

_log = logging.getLogger(__name__)

IDLE_S: Final = 0.1  #: where nothing is to be taken over, many changes cost one look
TOGETHER_S: Final = 0.005  #: what changes within this time is looked at together
THERE_MS: Final = 1500  #: a member that has answered within this time may get instances
PATIENCE_MS: Final = 5000  #: for a new owner to begin, before another one gets the instance
COMPARE_S: Final = 0.5  #: for a member to say how far its copies go; who doesn't comes last
HEAL_MS: Final = 1000  #: between two looks for members that are to be evacuated

#: Asked with the name of a member that is gone and its instances, as "project/name": returns those that come first.
First: TypeAlias = Callable[[str, list[str]], Awaitable[list[str]]]


async def nobody_first(_member: str, _instances: list[str]) -> list[str]:
    """Leave the order to the instances' priorities."""
    return []


class TakeoverActor(Actor):
    """Idle as long as nothing is bound."""

    def __init__(self, host: Host, heartbeats: HeartbeatTable, term: int, first: First = nobody_first) -> None:
        self._host = host
        self._heartbeats = heartbeats
        self._term = term
        self._first = first
        self._planner = Planner(host.member_id())
        self._rows = LeaseRows(host)
        self._flapping = Flapping()
        self._changed = asyncio.Event()
        self._given_ms: dict[tuple[int, int], int] = {}  #: (instance, epoch) → when we saw that it was given
        #: (instance, epoch) → member → how far its copy goes
        self._reached: dict[tuple[int, int], dict[int, tuple[int, int]]] = {}
        self._busy: set[Action] = set()
        self._attached: dict[int, Attached] = {}  #: what goes along with those that are being given away
        self._heal_ms = 0
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Follow the rows, and begin."""

        def told(_index: int, topics: frozenset[str]) -> None:
            self._rows.forget()
            if topics & {transactions.TOPIC, "config", "*"}:
                self._changed.set()

        self._unsubscribe = self._host.consensus().subscribe_applied(told)
        copies = lambda: CopyPlacementActor(self._host, self._heartbeats, self._term, self._flapping)  # noqa: E731
        await self.context.spawn_child(ChildSpec(NAME, copies, max_restarts=None))
        homecoming = lambda: failback.FailbackActor(self._host, self._heartbeats, self._term, self._flapping)  # noqa: E731
        await self.context.spawn_child(ChildSpec(failback.NAME, homecoming, max_restarts=None))
        self.context.run(self._run(), name="takeover")

    async def stopped(self, reason: str) -> None:
        """Follow them no more."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    async def receive(self, message: object) -> object:
        """Nobody asks it anything."""
        return self.unhandled(message)

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            state = self._rows.read()[0]
            threshold_s = self._threshold_s()
            if not state.members and not threshold_s:
                await self._changed.wait()
                await asyncio.sleep(IDLE_S)
                continue
            actions = [action for action in self._actions(state) if action not in self._busy]
            self._busy.update(actions)
            gives: dict[int, list[Give]] = {}
            for action in actions:
                if isinstance(action, Give):
                    gives.setdefault(action.owner, []).append(action)
                else:
                    self.context.run(self._do(action, state), name=f"takeover: {type(action).__name__}")
            for owner, found in gives.items():
                self.context.run(self._give_all(owner, found, state), name="takeover: Give")
            if threshold_s and raw_ms() >= self._heal_ms:
                self._heal_ms = raw_ms() + HEAL_MS
                await self._heal(state, threshold_s)
            await self._until_due(state)

    async def _until_due(self, state: LeaseState) -> None:
        """Return when rows have changed or something was done, or when the time has come for what nobody tells us."""
        await asyncio.sleep(TOGETHER_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._planner.rest_ms(raw_ms(), state) / 1000):
                await self._changed.wait()

    # --- what is to be done ---------------------------------------------------------------------------------

    def _actions(self, state: LeaseState) -> list[Action]:
        status, now_ms = self._host.consensus().status(), raw_ms()
        heard_ms = {peer.id: peer.last_contact_ms for peer in status.peers if peer.last_contact_ms >= 0}
        asked = {
            view.member: Asked(view.age_ms, view.asks, view.age_ms - heard_ms.get(view.member, view.age_ms))
            for view in status.contacts
        }
        candidates: dict[int, Successor] = {}
        coming: dict[int, int] = {}

        def best(instance_id: int, ownership: Ownership, members: Collection[int]) -> int | None:
            if not candidates:
                found = takeover_candidates(self._host.database(), status)
                candidates.update({one.member_id: one for one in found})
            home = ownership.came_from if ownership.given else 0
            target = choose({home} & set(members), candidates, home=home)
            if target is None:
                there = [member for member in members if member in candidates and candidates[member].able]
                target = choose(
                    furthest(there, self._reached.get((instance_id, ownership.epoch), {})), candidates, coming
                )
            if target is not None:
                coming[target] = coming.get(target, 0) + 1
            return target

        given = {(i, found.epoch) for i, found in state.instances.items() if found.given}
        self._given_ms = {key: self._given_ms.get(key, now_ms) for key in given}
        epochs = {(i, found.epoch) for i, found in state.instances.items()}
        self._reached = {key: reached for key, reached in self._reached.items() if key in epochs}
        stuck = [key[0] for key, since_ms in self._given_ms.items() if now_ms - since_ms > PATIENCE_MS]
        return self._planner.look(now_ms, state, asked, best, stuck, self._booting(state, status))

    def _booting(self, state: LeaseState, status: ConsensusStatus) -> Collection[int]:
        bound = {found.owner for found in state.instances.values() if found.current} - {status.member_id}
        unheard = {member for member in bound if self._heartbeats.last_beat(member) is None}
        if not unheard:
            return ()
        there = [peer.id for peer in status.peers if 0 <= peer.last_contact_ms <= THERE_MS]
        uptimes_s = [beat.uptime_s for beat in map(self._heartbeats.last_beat, there) if beat is not None]
        grace_ms = settings(config.global_config(self._host.database())).boot_grace_ms
        return still_booting(unheard, [read_host_facts().uptime_s, *uptimes_s], grace_ms)

    async def _do(self, action: Action, state: LeaseState) -> None:
        """Do one thing. What doesn't work now is found again by the next look."""
        try:
            match action:
                case Bar():
                    await self._bar(action, state)
                case MakeSure(member):
                    known = self._rows.read()[0].instances
                    bound = {i: one for i, one in known.items() if one.owner == member and not one.given}
                    await asyncio.gather(self._host.consensus().read_barrier(), self._compare(bound))
                    with self._host.database().snapshot() as snapshot:
                        self._planner.sure(member, leases.state(snapshot))
                case Unbar(member):
                    self._host.consensus().unbar(self._term, member)
                    _log.warning("%s is back", self._name(member))
                case Lose(member, losses):
                    _log.warning("%s is gone: its instances go to others", self._name(member))
                    if await self._commit(transactions.lose(member, losses, self._term)):
                        self._flapping.lost(member, time.monotonic())
                case TakeBack(member, losses):
                    await self._commit(transactions.take_back(member, losses, self._term))
                case Give():
                    await self._give(action)
                case GiveAgain():
                    await self._give_again(action, state.instances[action.instance_id])
        except ApiError as error:
            _log.warning("takeover: %s: %s", action, error)
        finally:
            self._busy.discard(action)
            self._changed.set()

    async def _compare(self, wanted_of: Mapping[int, Ownership]) -> None:
        """Learn how far the copies of instances go that lose their member, where that matters: the newest is to go on, and none that
        has lost what it had confirmed (docs/ha.md R6). Raises ApiError."""
        candidates = takeover_candidates(self._host.database(), self._host.consensus().status())
        there = {one.member_id for one in candidates if one.able}
        reached: dict[tuple[int, int], dict[int, tuple[int, int]]] = {}
        asked: dict[int, list[int]] = {}
        confirmed: dict[tuple[int, int], str] = {}
        for owner in {ownership.owner for ownership in wanted_of.values() if not ownership.given}:
            confirmed |= self._heartbeats.confirmed(owner)
        for instance_id, ownership in wanted_of.items():
            reached[instance_id, ownership.epoch] = {}
            holders = (ownership.current & there) - {ownership.owner}
            for member in holders:
                if len(holders) > 1 or (instance_id, member) in confirmed:
                    asked.setdefault(member, []).append(instance_id)

        async def ask(member: int, wanted: list[int]) -> None:
            try:
                answer = await self.context.system.ref(COPIES_PATH, member).ask(Newest(wanted), deadline_s=COMPARE_S)
            except ApiError as error:
                _log.warning("%s does not say how far its copies go: %s", self._name(member), error)
                return
            for instance_id, name in zip(wanted, answer, strict=True):
                reached[instance_id, wanted_of[instance_id].epoch][member] = position(name)
                if is_forgotten(confirmed.get((instance_id, member), ""), name):
                    await self._distrust(instance_id, wanted_of[instance_id], member)

        await asyncio.gather(*(ask(member, wanted) for member, wanted in asked.items()))
        self._reached.update(reached)

    async def _distrust(self, instance_id: int, ownership: Ownership, member: int) -> None:
        """Nobody goes on with this copy by himself: `incus-actors ha recover --accept-loss` does."""
        _log.warning(
            "%s has lost what it had confirmed of instance %d: check its disk", self._name(member), instance_id
        )
        kept = transactions.keep(instance_id, ownership.owner, ownership.epoch, member, self._host.now())
        await self._commit(replace(kept, fence_term=self._term))

    async def _commit(self, transaction: Transaction) -> bool:
        return await commit_if_current(self._host.consensus(), transaction)

    async def _bar(self, action: Bar, state: LeaseState) -> None:
        left_ms = await self._host.consensus().bar(self._term, action.member, action.wait_ms)
        if left_ms == 0:
            self._planner.barred(action, state.member(action.member).losses)
        else:  # None: we don't lead any more, and are about to be stopped
            self._planner.postponed(raw_ms(), action.member, HEAL_MS if left_ms is None else left_ms)

    async def _give_all(self, owner: int, gives: list[Give], state: LeaseState) -> None:
        """Give away what a lost member had: first what a script names, then by `boot.autostart.priority`."""
        with self._host.database().snapshot() as snapshot:
            records, volumes = instances.all_of(snapshot, node_id=owner), AttachedVolumes(snapshot)
            given = {give.instance_id for give in gives}
            self._attached |= {record.id: volumes.of(record) for record in records if record.id in given}
        waiting = [
            Waiting(record.id, f"{record.project}/{record.name}", start_priority(record.expanded_config))
            for record in records
            if record.id in given
        ]
        first = await self._first(self._name(owner), [one.name for one in waiting])
        turns = in_order(waiting, first)
        gives.sort(key=lambda give: turns.get(give.instance_id, len(turns)))
        await asyncio.gather(*(self._do(give, state) for give in gives))

    async def _give(self, action: Give) -> None:
        """Change the instance's place, together with the plan by which the new owner begins it."""
        instance_id, owner, target = action.instance_id, action.owner, action.target
        if await self._interrupted(instance_id, owner):
            return
        known = self._attached.pop(instance_id, None)  # None: it was to go to another member a moment ago
        volumes = going(self._host.database(), instance_id, target) if known is None else known.going(target)
        given = transactions.give_of_lost(instance_id, owner, target, action.epoch, action.losses, self._term, volumes)
        if await self._commit(
            recovery.begin_elsewhere(instance_id, target, self._name(owner), self._host.now(), given, volumes)
        ):
            _log.warning("instance %d goes from %s to %s", instance_id, self._name(owner), self._name(target))

    async def _interrupted(self, instance_id: int, owner: int) -> bool:
        """End what the lost member was doing with the instance, also what was left of its own beginning there; others who wait for that take
        their part back. Return whether there was anything: then it is given away when that has been seen."""
        plan = plans.about(self._host.database(), "instance", instance_id)
        if plan is None or (plan.kind == recovery.RECOVER and plan.node_id != owner):  # that one is its next beginning
            return False
        _log.warning("plan %d (%s) ends with its member", plan.id, plan.kind)
        await self._commit(plan_transactions.end(replace(plan, operation=""), term=self._term))
        return True

    async def _give_again(self, action: GiveAgain, ownership: Ownership) -> None:
        instance_id, target = action.instance_id, action.target
        if target != ownership.came_from and (instance_id, action.epoch) not in self._reached:
            await self._compare({instance_id: ownership})
            self._planner.postponed(raw_ms(), action, 0)  # the next look chooses by that
            return
        with self._host.database().snapshot() as snapshot:
            volumes = carried(snapshot, instance_id)
            if volumes is None:
                volumes = going(snapshot, instance_id, target)
        given = transactions.give_again(instance_id, action.owner, target, action.epoch, self._term, volumes)
        turn = plan_transactions.for_next_owner(instance_id, target)
        topics = (*given.topics, plan_transactions.TOPIC)
        if await self._commit(replace(given, statements=(*given.statements, turn), topics=topics)):
            _log.warning("instance %d has not begun: it goes to %s", instance_id, self._name(target))

    # --- cluster.healing_threshold --------------------------------------------------------------------------

    def _threshold_s(self) -> int:
        return number_or(config.global_config(self._host.database()).get(THRESHOLD, ""))

    async def _heal(self, state: LeaseState, threshold_s: int) -> None:
        """A member that is silent for so long is evacuated, once none of its instances waits for another place. One that was being
        evacuated is the business of that plan, which finds its instances elsewhere."""
        database, own = self._host.database(), self._host.member_id()
        for member in cluster.members(database):
            waits = any(found.owner == member.id and found.current for found in state.instances.values())
            fresh = self._heartbeats.sighting(member.id, own).age_s <= threshold_s
            if member.id == own or fresh or waits or member.state != MemberState.CREATED:
                continue
            healed = member_transactions.maintained(member.id, MemberState.CREATED, MemberState.EVACUATED)
            try:
                if await self._commit(replace(healed, fence_term=self._term)):
                    _log.warning("%s was silent for %d s: it counts as evacuated", member.name, threshold_s)
                    source = f"/1.0/cluster/members/{member.name}"
                    self._host.lifecycle("cluster-member-healed", source, project="default", caller=None)
            except ApiError as error:  # the next look finds it again
                _log.warning("takeover: %s does not count as evacuated yet: %s", member.name, error)

    def _name(self, member_id: int) -> str:
        return cluster.known_member(self._host.database(), member_id) or str(member_id)


def takeover_candidates(database: Reader, status: ConsensusStatus) -> list[Successor]:
    """Return all members as a takeover sees them. Who is in contact is known on the leader only; elsewhere all links count."""
    there = {peer.id for peer in status.peers if 0 <= peer.last_contact_ms <= THERE_MS}
    linked = there or {peer.id for peer in status.peers if peer.link}
    counts = cluster.instance_counts(database)
    return [
        Successor(facts.id, facts.id in linked or facts.id == status.member_id, facts.state, counts.get(facts.id, 0))
        for facts in cluster.members(database)
    ]
