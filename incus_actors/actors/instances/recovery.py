"""How an instance begins on the member that was given it (docs/ha.md 5).

Owns Beginnings, which all such instances pass, and two plans: "instance.recover" of those whose member was lost, begun by the leader together
with the change of place (actors/cluster/takeover.py), and "instance.abandon" of those whose disk has failed (actors/copies/failed_pools.py).
The leader chooses another member when this one doesn't begin. Must never let the instance run before the rows say that it has begun here.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Iterable
from typing import Final

from incus_actors.actors.host import Host, source_of
from incus_actors.actors.instances.copies import Copies, lacking_bridge
from incus_actors.actors.instances.disks import spec_of
from incus_actors.actors.instances.messages import Settle, Stop
from incus_actors.actors.instances.nics import announce
from incus_actors.actors.instances.snapshot_plans import ask_instance, resume_instance
from incus_actors.actors.plans.kinds import Kind, Step, Work
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.commit import TransactionConflictError
from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.storage.mounts import has_failed
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import ApiError, ConflictError, MemberError, NotFoundError
from incus_actors.model.transaction import Transaction, joined
from incus_actors.state.queries import instance_snapshots as snapshots
from incus_actors.state.queries import leases as queries
from incus_actors.state.queries import plans
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.attached import AttachedVolumes, carried, carrying, going
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import instance_snapshots as snapshot_transactions
from incus_actors.state.transactions import leases as transactions
from incus_actors.state.transactions import plans as plan_transactions
from incus_actors.state.transactions import volumes as volume_transactions
from incus_actors.state.transactions.plans import NewPlan

_log = logging.getLogger(__name__)

RECOVER: Final = "instance.recover"
ABANDON: Final = "instance.abandon"
FROM, TO = "from", "to"  #: details: the name of the member that had it; the id of the one that is to have it
AGAIN_S: Final = (0.5, 2.0, 10.0)  #: until a start that has failed is tried again
AT_ONCE: Final = (os.cpu_count() or 1) + 1  #: more only make the first one later, and the last one no sooner
WAIT_S: Final = 2.0  #: whoever has waited for so long says that he is here: the leader would try another member


def begin_elsewhere(
    instance_id: int, target: int, came_from: str, now: str, given: Transaction, volumes: Iterable[int]
) -> Transaction:
    """Return `given`, the change of an instance's place, with the plan by which `target` begins it; `came_from`: who had it, by name;
    `volumes`: those that are given with it."""
    plan = NewPlan(
        kind=RECOVER,
        subject="instance",
        subject_id=instance_id,
        node_id=target,
        claim="",
        step="",
        created_at=now,
        details={FROM: came_from, **carrying(volumes)},
    )
    return plan_transactions.begin(plan, given)


def is_unfinished(database: Reader, instance_id: int) -> bool:
    """Return whether the new owner of an instance is still at it."""
    plan = plans.about(database, "instance", instance_id)
    return plan is not None and plan.kind == RECOVER


class Beginnings:
    """One per daemon: many instances may come at once, when a member is lost. They begin in the order in which they were given."""

    def __init__(self, host: Host, system: ActorSystem, copies: Copies) -> None:
        self.copies = copies
        self._host = host
        self._system = system
        self._turns = asyncio.Semaphore(AT_ONCE)

    async def begin(self, instance_id: int) -> ApiError | None:
        """Let an instance begin here if it was given to us, and run if it ran; return why it doesn't run. Raises ApiError when it has not
        begun; may be repeated."""
        in_turn = await self._turn(WAIT_S)
        try:
            await self._take(instance_id)
            if not in_turn:
                in_turn = await self._turn(None)
            error = await resume_instance(self._system, instance_id)
            if error is None:
                announce(self._host, instance_id)
            return error
        finally:
            if in_turn:
                self._turns.release()

    async def _turn(self, limit_s: float | None) -> bool:
        try:
            async with asyncio.timeout(limit_s):
                return await self._turns.acquire()
        except TimeoutError:
            return False

    async def _take(self, instance_id: int) -> None:
        record = self._host.record(instance_id)
        ownership = queries.ownership(self._host.database(), record.id)
        if ownership is None or not ownership.given:
            return  # a life before this one has begun it, or it came in another way
        if ownership.came_from != record.node_id:
            if lacking := await lacking_bridge(
                record
            ):  # before it has begun: the leader can still choose another member
                raise MemberError(f'"{self._host.location()}" can\'t run the instance: {lacking}')
            await self._end_earlier_life(record)
        elif await on_pool(has_failed, self._host.volume_path(self._host.volume_of(record))):
            raise MemberError(f'"{self._host.location()}" has given the instance up: its disk has failed')
        began = time.monotonic()
        base = await self.copies.take(record)
        taken = time.monotonic()
        begin = transactions.begin(record.id, record.node_id, ownership.epoch, base, self._host.now())
        for volume_id in self._detached(record) if base else ():
            if ownership.came_from:
                begin = joined(begin, transactions.give_volumes([volume_id], record.node_id, ownership.came_from))
            else:  # that member was removed by force, with all its volumes
                begin = joined(begin, volume_transactions.delete(volume_id, record.node_id))
        await self._host.commit(await self._without_lost_snapshots(record, begin))
        took_ms, rest_ms = (taken - began) * 1e3, (time.monotonic() - taken) * 1e3
        _log.info("instance %s begins here: %.0f ms for its volume, %.0f ms to say so", record.name, took_ms, rest_ms)

    def _detached(self, record: InstanceRecord) -> list[int]:
        """Return the volumes that were given with an instance, and not made here as it has lost them since: their files are where they were."""
        database = self._host.database()
        return sorted(set(carried(database, record.id) or ()) - set(AttachedVolumes(database).of(record).ids))

    async def _end_earlier_life(self, record: InstanceRecord) -> None:
        """What has run here since before others had the instance must not go on, nor have its volume taken away under it. Whoever keeps the
        leases may be at it, too: then this fails, and is tried again."""
        host = self._host
        if host.status(record) in (RunStatus.RUNNING, RunStatus.FROZEN):
            _log.warning("%s ran here before another member had it: that is ended first", record.name)
            spec = host.status_spec(record)
            host.driver.unwatch(spec)  # it isn't the end of the instance
            await host.driver.stop(spec, force=True)

    async def _without_lost_snapshots(self, record: InstanceRecord, begin: Transaction) -> Transaction:
        """Snapshots that were made after the copy are lost, as all that was written since."""
        begin = await self._without_those_of_volumes(record, begin)
        rows = snapshots.snapshots(self._host.database(), [record.id]).get(record.id, [])
        if not rows:
            return begin
        volume = self._host.volume_of(record)
        there = await self._host.storage[volume.pool.driver].snapshots(volume)
        for row in rows:
            if row.name not in there:
                _log.warning('snapshot "%s" of "%s" is lost: it was made after the copy', row.name, record.name)
                begin = joined(begin, snapshot_transactions.delete(row.id, record.id, row.name, planned=True))
        return begin

    async def _without_those_of_volumes(self, record: InstanceRecord, begin: Transaction) -> Transaction:
        with self._host.database().snapshot() as snapshot:
            volumes = AttachedVolumes(snapshot).of(record).volumes
            rows = volume_queries.snapshots(snapshot, [volume.id for volume in volumes], whole=False)
        for volume in volumes:
            its = rows.get(volume.id, [])
            there = await self._host.storage[volume.driver].snapshots(spec_of(self._host, volume)) if its else []
            for row in its:
                if row.name not in there:
                    _log.warning(
                        'snapshot "%s" of volume "%s" is lost: it was made after the copy', row.name, volume.name
                    )
                    begin = joined(begin, volume_transactions.delete_snapshot(row.id))
        return begin


class RecoveryPlans:
    """The plans of instances that go on from a copy which may lack their last second."""

    def __init__(self, host: Host, system: ActorSystem, beginnings: Beginnings) -> None:
        self._host = host
        self._system = system
        self._beginnings = beginnings

    def kinds(self) -> tuple[Kind, ...]:
        """Return them for PlansActor. From the start there is no way back: the instance is ours, or the leader gives it to somebody else."""
        start = Step("start", self._start, final=True)
        return Kind(RECOVER, (start,)), Kind(ABANDON, (Step("give", self._give, self._stay), start))

    async def _give(self, work: Work) -> Transaction:
        """Kill it here, and give it away. Nobody starts it in between: the plan has it to itself."""
        host, target = self._host, int(work.details[TO])
        await ask_instance(self._system, work.subject_id, Settle())  # a start that was under way has made it run by now
        token, record = await host.leases.token(), host.record(work.subject_id)
        ownership = queries.ownership(host.database(), record.id)
        if not token or ownership is None or target not in ownership.current:
            raise ConflictError("Its copy is not known to be current")
        volumes = going(host.database(), record.id, target)
        _log.warning("the disk of instance %s has failed: it goes to member %d", record.name, target)
        if host.status(record) is not RunStatus.STOPPED:
            await ask_instance(self._system, record.id, Stop(force=True, keep_power=True, by_plan=True))
        work.turn = target
        work.details |= carrying(volumes)
        return transactions.give_up(record.id, record.node_id, target, ownership.epoch, token, volumes)

    async def _stay(self, work: Work) -> None:
        await resume_instance(self._system, work.subject_id)

    async def _start(self, work: Work) -> None:
        """What fails is tried again: many may begin at once on a member that has just taken them over. A start that keeps failing is told,
        and leaves a stopped instance."""
        came_from = work.details.get(FROM, "")
        for pause_s in (*AGAIN_S, None):
            began = time.monotonic()
            error = await self._begin(work.subject_id, last=pause_s is None)
            record = self._host.record(work.subject_id)
            if error is None or pause_s is None:
                break
            _log.warning("instance %s can't be started yet: %s", record.name, error)
            await asyncio.sleep(pause_s)
        if error is not None:
            _log.error("instance %s has come from %s, but can't be started: %s", record.name, came_from, error)
            return
        _log.info("instance %s has come from %s; its start took %.0f ms", record.name, came_from, _ms_since(began))
        self._host.lifecycle(
            "instance-recovered",
            source_of(record.project, record.name),
            project=record.project,
            caller=None,
            context={"from": came_from, "to": self._host.location()},
            name=record.name,
        )

    async def _begin(self, instance_id: int, *, last: bool) -> ApiError | None:
        """Return what went wrong. Raises ApiError when the `last` try has not even begun it: the plan goes on then."""
        try:
            return await self._beginnings.begin(instance_id)
        except (NotFoundError, TransactionConflictError):
            raise  # it has been removed, or another member has it now
        except ApiError as error:
            if last:
                raise
            return error


def _ms_since(began: float) -> float:
    return (time.monotonic() - began) * 1e3
