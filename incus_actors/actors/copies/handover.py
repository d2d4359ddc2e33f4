"""The last way of an instance to a member that follows it already: only what has changed since the last look travels (docs/moves.md).

Owns the order: all that there is while it runs, then its end, then the rest. Asked by the plan "instance.move"; must never say that a copy has
everything before that is on the disk there, nor touch the instance when the copy won't do.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

from incus_actors.actors.copies.kept import Kept, Sending, kept_snapshots
from incus_actors.actors.copies.sender import CopySender
from incus_actors.actors.host import Host
from incus_actors.clock import moment
from incus_actors.domain.generations import Part
from incus_actors.drivers.storage.generations import Generations, Subject
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.errors import ApiError, MemberError
from incus_actors.state.queries import instance_snapshots as queries
from incus_actors.state.queries import leases
from incus_actors.state.queries.attached import AttachedVolumes
from incus_actors.state.queries.instances import InstanceRecord

FRESH_MS: Final = 1500  #: what has changed in so short a time is little
PASSES_MAX: Final = 5  #: who writes all the time would never leave
PATIENCE_S: Final = 15.0  #: with a copy that is not on its way
HEARD_S: Final = 3.0  #: each member is asked within a second or two
LOOK_S: Final = 0.1
UNPLACED: Final = 'see "user.actors.ha.targets", and whether it has the storage pool'

Stop = Callable[[], Awaitable[None]]


class _Last(Sending):
    """Opened while the instance runs, so that nobody has to wait for a connection or a program when it stands still. `close`: lets it end, and
    keeps what there is then; `opened`: that has begun; `problem`: why it failed."""

    def __init__(self, pool: PoolSpec, generations: Generations, member: int, close: Stop) -> None:
        super().__init__(pool, generations, member)
        self.opened = False
        self.problem: ApiError | None = None
        self._close = close

    async def _difference(self, name: str, item_before: str) -> AsyncGenerator[bytes, None]:
        self.opened = True
        self.moved_s = math.inf  # an instance may take its time to end
        try:
            await self._close()
        except ApiError as error:
            self.problem = error
            raise
        finally:
            self.moved_s = time.monotonic()
        async with contextlib.aclosing(super()._difference(name, item_before)) as chunks:
            async for chunk in chunks:
                yield chunk


class Handover:
    """One per daemon."""

    def __init__(self, host: Host, sender: CopySender) -> None:
        self._host = host
        self._sender = sender

    async def hand_over(self, record: InstanceRecord, member: int, stop: Stop) -> bool:
        """See Copies."""
        if AttachedVolumes(self._host.database()).of(record).volumes:
            await self._followed(record, member)
        else:
            await self._heard(record, member)
        async with self._sender.leaving(record.id, member) as kept:
            return kept is not None and await self._catches_up(kept, member) and await self._last(kept, member, stop)

    async def _heard(self, record: InstanceRecord, member: int) -> None:
        """Return when it is known how far a member's copy is, or why it isn't. An instance that has only just come from there could not go back in any other
        way: its old volume is there until that member is asked."""
        until_s = time.monotonic() + HEARD_S
        while self._said(record, member, "") == (-1, "") and time.monotonic() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)

    def _said(self, record: InstanceRecord, member: int, unplaced: str) -> tuple[object, ...]:
        """Return the age of a member's copy in ms or -1, and what keeps it from following."""
        rows = self._sender.status().report()
        return next((tuple(row[2:]) for row in rows if row[:2] == [record.id, member]), (-1, unplaced))

    async def _followed(self, record: InstanceRecord, member: int) -> None:
        """Return when a member has a copy: the leader places one where an instance is to move. Raises MemberError if none comes."""
        fine_s = time.monotonic()
        while True:
            age_ms, problem = self._said(record, member, UNPLACED)
            if age_ms != -1 and member in leases.followers(self._host.database(), record.id):
                return
            if not problem and age_ms == -1:  # it is on its way; the sender has a problem when that stands still
                fine_s = time.monotonic()
            elif time.monotonic() - fine_s > PATIENCE_S:
                raise MemberError(
                    f"Attached volumes go by copies only, and the target gets none: {problem or 'no reason is known'}"
                )
            await asyncio.sleep(LOOK_S)

    async def _catches_up(self, kept: Kept, member: int) -> bool:
        """Return whether the copy lacks little now, and no snapshot. The instance runs meanwhile."""
        chain, database = kept.chain, self._host.database()
        own = kept_snapshots(chain.key, queries.snapshots(database, [kept.record.id]).get(kept.record.id, []))
        others = AttachedVolumes(database).of(kept.record).snapshots(database, chain.key)
        chain.snapshots = {**own, **{one: at for one, at in others.items() if one.partition("/")[0] in kept.attached}}
        for _ in range(1 if chain.apart else PASSES_MAX):  # where each has it stand still, one brings most of it
            follower = chain.followers.get(member)
            if follower is None or follower.ask:
                return False  # it has lost its place, or nobody knows what it has
            whole = set(chain.snapshots.values()) <= follower.has
            if whole and chain.ages(moment()).get(member, math.inf) <= FRESH_MS:
                return True
            await self._sender.capture([kept])
            parts = chain.pending(member)
            if parts:
                await self._sender.send(member, [(kept, parts)])
        follower = chain.followers.get(member)
        return follower is not None and not follower.ask and set(chain.snapshots.values()) <= follower.has

    async def _last(self, kept: Kept, member: int, stop: Stop) -> bool:
        """Return whether the copy has everything now; if not, the instance runs on. Raises ApiError when it was stopped, and is still here."""
        chain, name = kept.chain, kept.chain.next_name()
        generations = self._host.generations(kept.pool)
        assert generations is not None

        async def close() -> None:
            await stop()
            if kept.is_unsettled(self._host.database()):  # from now on its plan keeps them as they are
                raise MemberError("One of its volumes has just been renamed", remedy="try again")
            at, wish = moment(), Subject(kept.volume, chain.last, name, always=True, attached=kept.attached)
            found = await generations.capture(kept.pool, [wish])
            if name not in found.made:
                raise MemberError(found.failed.get(name) or "The volume can't be kept as it is")
            chain.captured(name, at)

        last = _Last(kept.pool, generations, member, close)
        await self._sender.send(member, [(kept, (Part(name, chain.followers[member].newest),))], last)
        follower = chain.followers.get(member)
        if last.problem is not None:
            raise last.problem
        if follower is not None and name in follower.has:
            return True
        if last.opened:
            problem = "it is to have none any more" if follower is None else follower.problem
            raise MemberError(f"The copy on the target has not got everything: {problem}")
        return False
