"""Keeps this member's instances under their leases (docs/ha.md 2, 4): asks for proofs, tells the guard, proposes what the rules say.

Owns LeaseKeeper, which every start of an instance passes. What is decided is `domain/leases/holder.py`'s. As
long as nobody wants an instance to be taken over, and none ever was bound here, it does nothing at all. Must never let anything run of
which the guard has not said that it has its line.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Final

from incus_actors.actors.host import Host
from incus_actors.actors.instances.copies import CONCERNED, Copies, mode
from incus_actors.actors.instances.messages import Resume, actor_of
from incus_actors.actors.leases.guarded import HEAR_S, Groups, GuardedInstances
from incus_actors.actors.leases.rows import LeaseRows
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.clock import Moment, moment
from incus_actors.consensus.commit import TransactionConflictError, commit
from incus_actors.domain.leases.concerns import VOTERS
from incus_actors.domain.leases.holder import (
    UNKNOWN,
    Holder,
    Line,
    NoLeaseError,
    Proposal,
)
from incus_actors.domain.leases.leases import AUTO, MODE
from incus_actors.domain.leases.settings import Settings, heals, settings
from incus_actors.domain.members import MemberState
from incus_actors.drivers.base import DriverError, InstanceSpec, RunStatus
from incus_actors.errors import ApiError, OutcomeUnknownError, UnavailableError
from incus_actors.state.queries import cluster, config, leases
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)

PATH: Final = "leases"
LOOK_S: Final = 0.1  #: changes that come together cost one look
PROOF_S: Final = 0.2  #: a proof comes with the next heartbeat
LINGER_S: Final = 1.5
TOKEN_S: Final = 3.0
START_S: Final = 10.0  #: a start waits so long for contact


class LeaseKeeper:
    """One per daemon. `groups` None: instances can't be frozen here, so none is ever bound."""

    def __init__(
        self,
        host: Host,
        system: ActorSystem,
        groups: Groups | None,
        copies: Copies,
        *,
        now: Callable[[], Moment] = moment,
    ) -> None:
        self._host = host
        self._system = system
        self._copies = copies
        self._now = now
        self._guarded = None if groups is None else GuardedInstances(host, groups)
        self._holder: Holder | None = None
        self._rows = LeaseRows(host)
        self._records: dict[int, InstanceRecord] | None = None  #: ours to be taken over; None: read them again
        self._full: set[int] = set()  #: whose copies may count as current: one that is evacuated takes nothing over
        self._changed = asyncio.Event()
        self._due = asyncio.Event()  #: the next look
        self._timer: asyncio.TimerHandle | None = None
        self._under_way: set[Proposal] = set()
        self._refusal = ""
        self._asked_s = 0.0
        self.clocks: Callable[[], list[int]] = list  #: whose run at another rate: leases can't be measured
        self.reconnect: Callable[[], Awaitable[None]] | None = None  #: tries to reach the voters now, not in a while
        self._settings = Settings()
        self._lingers = False
        self._leaving: set[int] = set()  #: they are being ended here, because others run them
        self._tasks: set[asyncio.Task[None]] = set()
        self._telling = asyncio.Lock()  #: what the guard is told and what we think that it has change together

    # --- starts and ends ------------------------------------------------------------------------------------

    def wants(self, record: InstanceRecord) -> bool:
        """Return whether an instance is to be taken over when this member dies."""
        return self._is_wanted(record, config.global_config(self._host.database()))

    def _is_wanted(self, record: InstanceRecord, server: Mapping[str, str]) -> bool:
        return mode(record, server, self._copies.shared) == AUTO

    async def admit(self, record: InstanceRecord, spec: InstanceSpec) -> None:
        """Return when an instance may be started: at once if nobody could take it over, else when the guard has its line.

        Raises UnavailableError when this member has no contact, DriverError.
        """
        if self._guarded is None or not leases.there(self._host.database()):
            return
        wanted = self.wants(record)
        if not wanted and not leases.engaged(self._host.database(), self._host.member_id()):
            return
        until = asyncio.get_running_loop().time() + START_S
        while True:
            late = asyncio.get_running_loop().time() > until
            if await self._admitted(record, spec, wanted=wanted, late=late):
                return
            await asyncio.sleep(LOOK_S)

    async def _admitted(self, record: InstanceRecord, spec: InstanceSpec, *, wanted: bool, late: bool) -> bool:
        """Return whether it may start now. Raises as `admit`, for want of contact or of a guard only when it is `late`."""
        holder = self._holder
        self._soon()
        async with self._telling:
            try:
                if holder is None:
                    raise NoLeaseError("This member does not know yet what it may run")
                if record.id in self._leaving:
                    raise NoLeaseError("What ran here before another member took it over has not ended yet")
                self._observe(holder)
                line = holder.admit(record.id, self._now())
            except NoLeaseError as error:
                if error.given or late:
                    raise UnavailableError(str(error)) from None
                return False
            problem = await self._prepare(holder, record, spec, line, wanted=wanted)
            if problem and (late or (self._guarded is not None and self._guarded.answers)):
                raise DriverError(f"The instance can't be guarded: {problem}")
            return not problem  # a guard that has just died is started again

    async def _prepare(
        self, holder: Holder, record: InstanceRecord, spec: InstanceSpec, line: Line, *, wanted: bool
    ) -> str:
        """Have a group that the guard knows, or none if nobody could take the instance over; return why that can't be."""
        assert self._guarded is not None
        if line is None and not wanted and not self._guarded.has_group(record):
            holder.ended(record.id)
            return ""
        problems = await self._guarded.take(record, spec, line)
        holder.doubt(problems)
        if record.id in problems:
            holder.ended(record.id)
        return problems.get(record.id, "")

    async def expect(self, instance_id: int, spec: InstanceSpec) -> None:
        """See LeaseGate."""
        holder, guarded = self._holder, self._guarded
        if holder is None or guarded is None or not guarded.expect(instance_id, spec):
            return
        async with self._telling:
            line = holder.lines.get(instance_id, UNKNOWN)
            if line is not UNKNOWN:  # else it is told with its next line
                holder.doubt(await guarded.tell({instance_id: line}))

    async def ended(self, instance_id: int) -> None:
        """Nothing of an instance runs here any more. What can't be removed now is when it starts again."""
        if self._holder is not None:
            self._holder.ended(instance_id)
        if self._guarded is not None:
            await self._guarded.drop(instance_id)

    async def linger(self) -> None:
        """Before a planned stop: have longer leases, so that what runs here is neither frozen nor given away before the next daemon is there,
        which has its usual ones. Return when the guard knows them, or when that takes too long."""
        holder = self._holder
        if holder is None:
            return
        self._lingers, longer_ms = True, self._settings.linger_ms

        def are_longer() -> bool:
            now = self._now()
            soon = now.plus(longer_ms - int(LINGER_S * 1000))
            lines = [line for line in holder.lines.values() if line is not None and line.is_ahead_of(now)]
            return all(line.is_ahead_of(soon) for line in lines)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                while not are_longer():
                    self._asked_s = 0.0
                    self._soon()
                    await asyncio.sleep(LOOK_S / 2)

    async def token(self) -> str:
        """See LeaseGate. A member that has never bound anything gets its first one now."""
        until_s = time.monotonic() + TOKEN_S
        while self._guarded is not None and time.monotonic() < until_s:
            if self._holder is not None:
                if self._holder.settled:
                    return self._holder.token
                self._holder.needs_token = True
                self._soon()
            await asyncio.sleep(LOOK_S / 2)
        return ""

    # --- the loop -------------------------------------------------------------------------------------------

    def holds(self, instance_id: int) -> bool:
        """See LeaseGate."""
        return self._guarded is not None and instance_id in self._guarded

    @property
    def guard_problem(self) -> str:
        """Why instances can't be frozen here, "" if they can."""
        return "it runs no containers through liblxc" if self._guarded is None else self._guarded.problem

    @property
    def armed(self) -> bool:
        """Whether instances may be bound, as the server's configuration has it."""
        return self._settings.armed

    def unguarded(self) -> list[int]:
        """Return the instances that run without a group for the guard, because they have since before they were to be taken over."""
        own = self._own().values() if self._guarded is not None else ()
        return [one.id for one in own if not self.holds(one.id) and self._host.status(one) is not RunStatus.STOPPED]

    def frozen(self) -> list[int]:
        """Return the instances here whose lease has ended."""
        lines, now = {} if self._holder is None else self._holder.lines, self._now()
        return [one for one, line in lines.items() if line not in (None, UNKNOWN) and not line.is_ahead_of(now)]

    def applied(self, topics: frozenset[str]) -> None:
        """Rows have changed."""
        self._rows.forget()
        if topics & CONCERNED:
            self._records = None
            self._soon()

    async def run(self) -> None:
        """For as long as the daemon lives. A join makes another member of it."""
        try:
            while True:
                await self._live()
        finally:
            for task in self._tasks:
                task.cancel()
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None  # the next run needs one, too
            if self._guarded is not None:
                self._guarded.close()

    async def _live(self) -> None:
        """Return when this is another member than before."""
        self._holder = None
        if self._guarded is not None:
            await self._guarded.wake()
        await self._host.certain()
        holder = Holder(self._host.member_id(), lambda: secrets.token_hex(16))
        holder.certain = True
        self._rows = LeaseRows(self._host)
        if self._guarded is not None:
            await self._guarded.wake()  # it may have ended while there was no quorum
            holder.lines.update(await self._guarded.find())
        self._holder = holder
        resumed = False
        while holder.me == self._host.member_id():
            self._changed.clear()
            self._due.clear()
            self._observe(holder)
            if self._guarded is None or (holder.idle and not self._own()):
                await self._changed.wait()
                await asyncio.sleep(LOOK_S)  # where nothing is bound, many changes cost one look
                continue
            try:
                await self._round(holder, self._guarded)
                if holder.settled and not resumed:
                    resumed = True
                    self._resume()
            except (ApiError, OSError) as error:
                _log.warning("leases: %s", error)
            await self._rest(holder, self._guarded)

    async def _rest(self, holder: Holder, guarded: GuardedInstances) -> None:
        """Return when a proof has come, rows have changed, or it is time for the next question, or to hear the guard."""
        rest_s = min(HEAR_S, self._asked_s + holder.ask_every_ms(self._now()) / 1000 - time.monotonic())
        # It should have asked by now, and could not: what fails is not tried again without a pause
        if rest_s <= 0 or holder.waits or (guarded and guarded.problem):
            rest_s = LOOK_S
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(rest_s):
                await self._due.wait()

    def _soon(self) -> None:
        """Look again: what changes within LOOK_S is looked at together."""
        self._changed.set()
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._now_due)

    def _now_due(self) -> None:
        self._timer = None
        self._due.set()

    def _begin(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = spawn(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _own(self) -> dict[int, InstanceRecord]:
        """Return this member's instances that are to be taken over when it dies."""
        if self._records is None:
            with self._host.database().snapshot() as snapshot:
                self._full = {facts.id for facts in cluster.members(snapshot) if facts.state == MemberState.CREATED}
                server = config.global_config(snapshot)
                wanted = heals(server) or leases.wanted(snapshot, MODE, AUTO)
                own = queries.all_of(snapshot, node_id=self._host.member_id()) if wanted else []
            self._settings = settings(server)
            self._records = {one.id: one for one in own if not one.phase and self._is_wanted(one, server)}
        return self._records

    def _observe(self, holder: Holder) -> None:
        self._rows.show(holder)

    async def _round(self, holder: Holder, guarded: GuardedInstances) -> None:
        self._observe(holder)
        every_s = holder.ask_every_ms(self._now()) / 1000
        if time.monotonic() - self._asked_s >= every_s and (guarded.answers or not guarded):
            self._asked_s = time.monotonic()
            self._begin(self._ask(holder), "leases: ask for a proof")
            if holder.is_overdue(self._now()):
                self._begin(self._reconnect(), "leases: reconnect")
            with contextlib.suppress(TimeoutError):  # one look, and one word with the guard, for both
                async with asyncio.timeout(min(PROOF_S, every_s / 2)):
                    await self._due.wait()
            self._due.clear()
            self._observe(holder)
        ages = self._ages()
        holder.limit_ms = self._settings.limit_ms
        holder.lease_ms = self._settings.linger_ms if self._lingers else self._settings.lease_ms
        holder.copies(ages, may_bind=self._may_bind())
        for instance_id in set(holder.foreign()) - self._leaving:
            self._leaving.add(instance_id)
            self._begin(self._let_go(instance_id), f"leases: end instance {instance_id}")
        async with self._telling:
            changes = holder.changes()
            problems = await (guarded.tell(changes) if changes else guarded.hear())
            holder.confirmed()
            holder.doubt(problems)
        for proposal in holder.proposals(self._now()):
            if proposal not in self._under_way:
                self._under_way.add(proposal)
                self._begin(self._propose(holder, proposal), "leases: propose")

    def _ages(self) -> dict[int, Mapping[int, int]]:
        """Return who has copies of what can be bound: an instance that began without a group for the guard can't be."""
        found = dict[int, Mapping[int, int]]()
        for record in self._own().values():
            if self.holds(record.id) or self._host.status(record) is RunStatus.STOPPED:
                ages = {member: age for member, age in self._copies.ages(record).items() if member in self._full}
                if ages:
                    found[record.id] = ages
        return found

    def _may_bind(self) -> bool:
        configuration = self._host.consensus().status().configuration
        enough = all(len(voters) >= VOTERS for voters in configuration.voter_sets())
        return self._settings.armed and enough and not self.clocks()

    async def _ask(self, holder: Holder) -> None:
        ticket = holder.ticket()
        try:
            proof = await self._host.consensus().prove_contact(timeout_s=holder.lease_ms / 1000)
        except UnavailableError:
            return
        if proof is not None:
            holder.proven(ticket, proof.index, proof.asked)
            self._due.set()  # the guard is to know the new lines at once

    async def _reconnect(self) -> None:
        try:
            if self.reconnect is not None:
                await self.reconnect()
        except (OSError, RuntimeError) as error:
            _log.debug("leases: reconnecting can't be hurried: %s", error)

    async def _propose(self, holder: Holder, proposal: Proposal) -> None:
        """Propose once; what becomes of it is seen in the rows, too."""
        try:
            outcome = await commit(
                self._host.consensus(), self._rows.transaction(proposal, self._copies), timeout_s=5.0
            )
            holder.decided(proposal, "applied", outcome.index)
        except OutcomeUnknownError:
            holder.decided(proposal, "unknown")
        except ApiError as error:  # it was not proposed, or can't be: it is tried again all the time, and told once
            if not isinstance(error, TransactionConflictError) and str(error) != self._refusal:
                _log.warning("leases: %s: %s", proposal, error)
                self._refusal = str(error)
            holder.decided(proposal, "conflict")
        except BaseException:
            holder.decided(proposal, "unknown")
            raise
        finally:
            self._under_way.discard(proposal)
            self._soon()

    # --- what others have begun -----------------------------------------------------------------------------

    async def _let_go(self, instance_id: int) -> None:
        """Another member runs it: end it here, without letting it do anything more, then see to its volume. Beside the loop, for which the
        lines of all others wait. What fails is found again, the volume by whoever keeps copies."""
        try:
            with self._host.database().snapshot() as snapshot:
                record = queries.by_id(snapshot, instance_id)
            if record is not None:
                # It may be ours again before this has ended: that is not the end of the instance.
                self._host.driver.unwatch(self._host.status_spec(record))
            if self._guarded is not None:
                await self._guarded.kill(instance_id)
            await self._host.guests.closed(instance_id)
            await self.ended(instance_id)
        except ApiError as error:
            _log.warning("leases: %s", error)
            return
        finally:
            self._leaving.discard(instance_id)
        try:
            if record is not None:
                await self._copies.let_go(record)
        except ApiError as error:
            _log.warning("the old volume of instance %d stays for now: %s", instance_id, error)

    def _resume(self) -> None:
        """What wanted to start anew while no daemon was here does so now that it may."""
        for record in self._own().values():
            if self._host.status(record) is RunStatus.STOPPED and self.holds(record.id):
                self._begin(self._resume_one(record), f"leases: start {record.name} again")

    async def _resume_one(self, record: InstanceRecord) -> None:
        try:
            actor = await actor_of(self._system, record.id, deadline_s=START_S)
            await actor.ask(Resume(), deadline_s=60)
        except ApiError as error:
            _log.warning("instance %s can't be started again: %s", record.name, error)
