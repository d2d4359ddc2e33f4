"""What an evacuation does on one machine: its instances are stopped, sent away and started there.

Owns EvacuationActor, one on each member; asked by the leader's plan (evacuation_plans.py), which may ask twice, or a second time
after another leader has. Must never do two things to one instance at once, nor decide where it goes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Protocol
from weakref import WeakValueDictionary

from incus_actors.actors.cluster.evacuation_messages import (
    EvacuationProgress,
    FollowEvacuation,
    HandleInstance,
    UnfollowEvacuation,
    WeighInstances,
)
from incus_actors.actors.host import Host
from incus_actors.actors.instances.host_stop import see_out_stop, stop_for_host
from incus_actors.actors.instances.messages import Start, actor_of
from incus_actors.actors.instances.snapshot_plans import check_no_plan
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.runtime.ref import ActorRef
from incus_actors.domain.evacuation import Way
from incus_actors.drivers.base import RunStatus
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord

_log = logging.getLogger(__name__)

START_S = 120.0
WEIGH_S = 3.0
ORIGIN = "volatile.evacuate.origin"


class Mover(Protocol):
    """Gives an instance of this member to another one."""

    async def move(self, instance_id: int, target: int, origin: str, *, live: bool) -> None:
        """Return when it is there, and runs if it ran. `origin`: the member that it is to come back to, "" for none; `live`: with its memory, if it can. Raises ApiError; it
        is in exactly one place then: where its row says."""


class EvacuationActor(Actor):
    """Hands and ears of the leader's plan on this member."""

    def __init__(self, host: Host, mover: Mover) -> None:
        self._host = host
        self._mover = mover
        self._turns: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        self._listeners: dict[str, list[Callable[[str], None]]] = {}

    async def receive(self, message: object) -> object:
        """Do something to an instance; pass on what is said."""
        match message:
            case HandleInstance():
                return Later(self._in_turn(message))
            case WeighInstances():
                return Later(self._weigh())
            case EvacuationProgress(operation, text):
                for report in self._listeners.get(operation, ()):
                    report(text)
            case FollowEvacuation(operation, report):
                self._listeners.setdefault(operation, []).append(report)
            case UnfollowEvacuation(listen):
                left = [one for one in self._listeners.pop(listen.operation, ()) if one is not listen.report]
                if left:
                    self._listeners[listen.operation] = left
            case _:
                return self.unhandled(message)
        return None

    async def _weigh(self) -> list[tuple[int, float, int]]:
        """Measure twice: what an instance has used since it began says little of now."""
        with self._host.database().snapshot() as snapshot:
            records = queries.all_of(snapshot, node_id=self._host.member_id())
        before = await self._used(records)
        begin = time.monotonic()
        await asyncio.sleep(WEIGH_S)
        after, took_s = await self._used(records), time.monotonic() - begin
        return [
            (one, max(seconds - before[one][0], 0.0) / took_s, memory)
            for one, (seconds, memory) in after.items()
            if one in before
        ]

    async def _used(self, records: Sequence[InstanceRecord]) -> dict[int, tuple[float, int]]:
        """Return (seconds of processors, bytes) of each that runs."""
        found = {}
        for record in records:
            measured = await self._host.driver.measure(self._host.status_spec(record))
            if measured is not None:
                found[record.id] = (sum(measured.cpu_seconds.values()), measured.memory.get("RSS", 0))
        return found

    async def _in_turn(self, wish: HandleInstance) -> None:
        turn = self._turns.setdefault(wish.instance_id, asyncio.Lock())
        async with turn:
            try:
                await self._handle(wish)
            except ApiError:
                raise
            except Exception as error:  # one instance's trouble is not that of the others
                _log.exception("instance %d can't be handled", wish.instance_id)
                raise MemberError(f"Internal error: {error!r}") from error

    async def _handle(self, wish: HandleInstance) -> None:
        """Raises NotFoundError if the instance isn't here (any more), ApiError."""
        try:
            record = self._host.record(wish.instance_id)
        except NotFoundError:  # it may have come a moment ago: the leader has applied that already, this member not yet
            await self._host.certain()
            record = self._host.record(wish.instance_id)
        if record.phase:
            raise BadRequestError(f'Instance is busy: "{record.phase.name.lower()}"')
        match wish.way:
            case Way.STOP | Way.KILL | Way.SAVE:
                await self._stop(record, wish.way)
            case Way.START:
                await self._start(record)
            case Way.MOVE:
                await self._move(record, wish)
            case _:
                raise BadRequestError(f'Invalid value "{wish.way}"')

    async def _ref(self, record: InstanceRecord) -> ActorRef:
        return await actor_of(self.context.system, record.id, deadline_s=START_S)

    def _stopped(self, record: InstanceRecord) -> bool:
        return self._host.status(record) is RunStatus.STOPPED

    async def _stop(self, record: InstanceRecord, way: str) -> None:
        """It is started again where it goes, or when its member is restored: `volatile.last_state.power` stays RUNNING."""
        if not self._stopped(record):
            how = {"force": way == Way.KILL, "stateful": way == Way.SAVE}
            await stop_for_host(await self._ref(record), record, **how)
        # Then it is asked again. A plan that has stopped it would start it at its end
        if record.config.get("volatile.last_state.power") == "RUNNING" or not self._stopped(record):
            check_no_plan(self._host, record.id)
        if not self._stopped(record):  # a start that was under way has ended since
            raise BadRequestError("Instance is busy: it is still running")

    async def _start(self, record: InstanceRecord) -> None:
        if self._stopped(record):
            await (await self._ref(record)).ask(Start(), deadline_s=START_S)

    async def _move(self, record: InstanceRecord, wish: HandleInstance) -> None:
        if not self._stopped(record):
            await see_out_stop(await self._ref(record), record)
        await self._mover.move(record.id, wish.target, wish.origin, live=wish.live)
