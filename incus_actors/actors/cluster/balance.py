"""Moves instances from the busiest member to idler ones while this member leads, if `cluster.rebalance.interval` asks for it.

Owns BalanceActor, one term long, a child of leadership.py's. What goes where is decided by domain/balance.py; it is done by the plan
"member.balance" (evacuation_plans.py), so another leader goes on with it. Must never move what has not said `user.actors.ha.balance`: a
move stops an instance for a moment.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final, TypeAlias

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.cluster.evacuation_messages import EVACUATION_PATH, WeighInstances
from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.cluster.host_facts import read_host_facts
from incus_actors.actors.host import Host
from incus_actors.actors.runtime.actor import Actor
from incus_actors.consensus.commit import DuplicateError, commit_if_current
from incus_actors.domain.balance import Guest, Move, Server, Settings, busiest, is_resting, moves
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.members import MemberState, expiry_seconds
from incus_actors.domain.placement import Candidate
from incus_actors.errors import ApiError
from incus_actors.model.config_keys import server_value
from incus_actors.model.transaction import joined
from incus_actors.state.queries import config, plans
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as instance_transactions
from incus_actors.state.transactions import plans as transactions
from incus_actors.state.transactions.plans import NewPlan
from incus_actors.tasks import SETTLE_S

with lazy.imports():
    from incus_actors.actors.cluster import evacuation_plans, evacuees

_log = logging.getLogger(__name__)

MINUTE_S = 60.0
WEIGH_S: Final = 30.0
BALANCED: Final = "user.actors.ha.balance"  #: of an instance or profile: it may be moved for this
LAST_MOVE: Final = "volatile.rebalance.last_move"

Servers: TypeAlias = Callable[[], list[Server]]


class BalanceActor(Actor):
    """Idle unless it is asked for. `servers`: all members in reach with their load."""

    def __init__(self, host: Host, term: int, servers: Servers) -> None:
        self._host = host
        self._term = term
        self._servers = servers
        self._changed = asyncio.Event()
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Follow the configuration, and begin."""

        def told(_index: int, topics: frozenset[str]) -> None:
            if topics & {"config", "*"}:
                self._changed.set()

        self._unsubscribe = self._host.consensus().subscribe_applied(told)
        self.context.run(self._run(), name="balance")

    async def stopped(self, reason: str) -> None:
        """Follow it no more."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    async def receive(self, message: object) -> object:
        """Nobody asks it anything."""
        return self.unhandled(message)

    def _settings(self) -> Settings:
        given = config.global_config(self._host.database())
        interval, threshold, batch, cooldown = (
            server_value(given, f"cluster.rebalance.{key}") for key in ("interval", "threshold", "batch", "cooldown")
        )
        return Settings(int(interval), int(threshold), int(batch), expiry_seconds(cooldown) or 0)

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            settings = self._settings()
            try:
                async with asyncio.timeout(settings.interval_min * MINUTE_S if settings.interval_min > 0 else None):
                    while self._settings() == settings:
                        await self._changed.wait()
                        await asyncio.sleep(SETTLE_S)
                        self._changed.clear()
                continue
            except TimeoutError:
                pass
            try:
                await self._look(settings)
            except ApiError as error:  # tried again after the next interval
                _log.warning("the load can't be balanced now: %s", error)

    async def _look(self, settings: Settings) -> None:
        """Compare all members; begin a plan if one is busier than another by the threshold."""
        servers = self._servers()
        source = busiest(servers, settings.threshold)
        if source is None or plans.about(self._host.database(), "member", source) is not None:
            return
        used = await self.context.system.ref(EVACUATION_PATH, source).ask(WeighInstances(), deadline_s=WEIGH_S)
        weights = {int(instance_id): (float(cores), int(memory)) for instance_id, cores, memory in used}
        records = self._movable(source, settings)
        guests = [
            Guest(evacuees.evacuee(self._host, one), *weights[one.id]) for one in records.values() if one.id in weights
        ]
        pools = queries.usable_pools(self._host.database(), [server.candidate.member_id for server in servers])
        found = moves(servers, source, guests, pools, settings)
        if found:
            await self._begin(source, found, records)

    def _movable(self, source: int, settings: Settings) -> dict[int, InstanceRecord]:
        now_s, database = self._host.clock_ns() / 1e9, self._host.database()
        with database.snapshot() as snapshot:
            records = queries.all_of(snapshot, node_id=source)
        return {
            one.id: one
            for one in records
            if is_true(one.expanded_config.get(BALANCED))
            and not is_resting(one.config.get(LAST_MOVE, ""), now_s, settings.cooldown_s)
            and plans.about(database, "instance", one.id) is None
        }

    async def _begin(self, source: int, found: list[Move], records: Mapping[int, InstanceRecord]) -> None:
        """Write down what is to go where, and that it rests from now on: one that can't be moved is not tried again at once."""
        last_move = {LAST_MOVE: str(self._host.clock_ns() // 10**9)}
        for move in found:
            _log.info(
                "%s goes from member %d to member %d for balance", records[move.instance_id].name, source, move.target
            )
        rests = [instance_transactions.set_keys(move.instance_id, source, last_move) for move in found]
        details = {str(move.instance_id): str(move.target) for move in found}
        new = NewPlan(evacuation_plans.BALANCE, "member", source, None, "", "", self._host.now(), details)
        try:
            begun = replace(transactions.begin(new, joined(*rests)), fence_term=self._term)
            await commit_if_current(self._host.consensus(), begun)
        except DuplicateError:
            _log.info("member %d is being evacuated or restored: nothing is moved for balance", source)


def loads(members: Iterable[Candidate], heartbeats: HeartbeatTable, own: int) -> list[Server]:
    """Return those of these members that may have instances, with what they have said of themselves last; an older release says too little."""
    found = []
    for one in members:
        facts = read_host_facts() if one.member_id == own else heartbeats.last_beat(one.member_id)
        if one.online and one.state == MemberState.CREATED and facts is not None and facts.cpus and facts.total_ram:
            used = facts.total_ram - facts.available_ram
            found.append(Server(one, facts.cpus, facts.load[0], facts.total_ram, used))
    return found
