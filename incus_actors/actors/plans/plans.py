"""How services and actors begin plans and wait for them (docs/plans.md).

Owns the claims of this daemon: as long as one is held, PlansActor leaves the plan to whoever has begun it. Must never hold
a claim on after its `with` block: what nobody runs is undone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final
from uuid import uuid4

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import Host
from incus_actors.actors.plans.messages import PLANS_PATH, Cancel, Finish, Look, Run
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.errors import ApiError, BadRequestError, ConflictError, MemberError
from incus_actors.model.transaction import NOTHING, Guard, Outcome, Transaction, portions
from incus_actors.state.queries import plans as queries
from incus_actors.state.queries.plans import PlanRow
from incus_actors.state.transactions import plans as transactions
from incus_actors.state.transactions.plans import MADE, NewPlan

WORK_S: Final = 24 * 3600.0  #: the longest that one waits for a plan; it goes on without


def busy() -> dict[str, ApiError]:
    """Return what is said when an instance and one of its snapshots are worked on at once."""
    return {transactions.BUSY: BadRequestError("Instance is busy running another operation")}


class PlanBusyError(ConflictError):
    """Another plan has the object: `kind` tells what it does."""

    def __init__(self, kind: str) -> None:
        super().__init__(f'The object is busy with another operation ("{kind}")')
        self.kind = kind


class Beginning(Struct, frozen=True):
    """A plan that is about to be begun. `written` is False while the database has no plans yet (an older release among the
    members): then a crash leaves what it leaves."""

    new: NewPlan
    written: bool

    def in_(self, transaction: Transaction = NOTHING, *others: Guard) -> Transaction:
        """Return the transaction that begins it together with its first change of rows. `others`: guards about other plans."""
        if not self.written:
            return transaction
        return transactions.begin(self.new, replace(transaction, guards=(*transaction.guards, *others)))


class Plans:
    """Cheap to make; `host.claims` is what all of them share."""

    def __init__(self, host: Host, system: ActorSystem) -> None:
        self._host = host
        self._system = system

    @contextmanager
    def new(self, kind: str, subject_id: int = MADE, details: Mapping[str, str] | None = None) -> Iterator[Beginning]:
        """Give a plan of this member to begin and to run within the block. `subject_id` MADE: about the row that the first
        statement of the same transaction inserts.

        Whatever happens in the block, a plan that was begun and not run to its end is undone, even if it turns out only later
        that the transaction was committed.
        """
        claim = f"{self._host.incarnation}-{uuid4().hex}"
        new = NewPlan(
            kind=kind,
            subject=kind.partition(".")[0],
            subject_id=subject_id,
            node_id=self._host.member_id(),
            claim=claim,
            step="",
            created_at=self._host.now(),
            details=details or {},
        )
        self._host.claims.add(claim)
        try:
            yield Beginning(new, queries.there(self._host.database(), new.subject))
        finally:
            self._host.claims.discard(claim)
            self._system.ref(PLANS_PATH).tell(Look())

    async def begin(
        self,
        beginning: Beginning,
        transaction: Transaction = NOTHING,
        *others: Guard,
        refusals: Mapping[str, ApiError] | None = None,
    ) -> Outcome:
        """Commit the beginning; `others` as in `Beginning.in_`, `refusals` as in `commit`. Raises PlanBusyError, TransactionConflictError, MemberError,
        UnavailableError; BadRequestError when `others` are at it."""
        try:
            return await self._host.commit(beginning.in_(transaction, *others), refusals={**busy(), **(refusals or {})})
        except MemberError as error:
            if str(error).startswith(transactions.TAKEN):
                raise self._busy(beginning.new) from None
            raise

    def _busy(self, new: NewPlan) -> PlanBusyError:
        other = queries.about(self._host.database(), new.subject, new.subject_id)
        return PlanBusyError(new.kind if other is None else other.kind)

    async def run(
        self,
        beginning: Beginning,
        given: Any = None,
        *,
        subject_id: int = 0,
        stays: Callable[[], None] = lambda: None,
    ) -> Any:
        """Go through a plan that was begun; `subject_id`: of the object that its beginning has made. Return the result of its
        steps. Raises ApiError, after everything was undone or while that is being tried again.

        If whoever waits is cancelled, so is the plan, and he waits for its end. `stays` is called when that is about to become impossible; if it raises ApiError,
        everything is undone.
        """
        new = beginning.new
        if beginning.written:
            row = queries.by_claim(self._host.database(), new.claim)
            if row is None and new.kind.endswith(transactions.DELETES):
                return None  # its row went with the object
            if row is None:
                raise ConflictError("The object was removed meanwhile")
        else:
            subject_id = subject_id or new.subject_id
            row = PlanRow(0, new.kind, new.subject, subject_id, new.node_id, new.claim, "", False, new.details)
        actor = self._system.ref(PLANS_PATH)
        try:
            return await actor.ask(Run(row, given, stays), deadline_s=WORK_S)
        except asyncio.CancelledError:
            actor.tell(Cancel(new.claim))
            await self.settle(row.subject, row.subject_id)
            raise

    async def carry_out(
        self,
        kind: str,
        subject_id: int,
        first: Transaction,
        details: Mapping[str, str] | None = None,
        refusals: Mapping[str, ApiError] | None = None,
    ) -> None:
        """Begin a plan with its `first` change of rows, and go through it; what a crash has left about the object is seen to before.
        `subject_id` MADE: the first statement inserts the object, and returns its id. Raises as `begin` and `run`."""
        if subject_id != MADE:
            await self.settle(kind.partition(".")[0], subject_id)
        with self.new(kind, subject_id, details) as plan:
            outcome = await self.begin(plan, first, refusals=refusals)
            await self.run(plan, subject_id=int(outcome.rows[0][0][0] or 0) if subject_id == MADE else subject_id)

    async def settle(self, subject: str, subject_id: int) -> None:
        """Return when what was cancelled of an object is undone: whoever has cancelled it finds things as they were."""
        with suppress(ApiError):  # it is tried again, and a warning says so
            await self.finish(subject, subject_id)

    async def follow(self, plan_id: int, operation: str) -> None:
        """Return when a plan that others go through, the leader or another member, has ended well. `operation`: who waits.

        Raises MemberError with what went wrong, ConflictError when it has got another order meanwhile. It goes on without us.
        """
        changed = asyncio.Event()

        def applied(_index: int, topics: frozenset[str]) -> None:
            if transactions.TOPIC in topics:
                changed.set()

        unsubscribe = self._host.consensus().subscribe_applied(applied)
        try:
            while True:
                changed.clear()
                found = queries.ordered(self._host.database(), plan_id, operation)
                if found is None:
                    raise ConflictError("The operation was replaced by another one")
                if found.over:
                    break
                await changed.wait()
        finally:
            unsubscribe()
        if found.error:
            raise MemberError(found.error)

    def hasten(self, subject: str, subject_id: int) -> None:
        """End the pause of an object's plan that has failed, without waiting for it: what was in its way may be gone."""
        row = queries.about(self._host.database(), subject, subject_id)
        if row is not None and row.tries:
            self._system.ref(PLANS_PATH).tell(Look(again=(row.id, subject, subject_id)))

    async def finish(self, subject: str, subject_id: int) -> bool:
        """Have the unfinished plan of an object tried now; return whether there was one. Raises ApiError if it still fails."""
        row = queries.about(self._host.database(), subject, subject_id)
        if row is None:
            return False
        await self._system.ref(PLANS_PATH).ask(Finish(row.id), deadline_s=WORK_S)
        return True


async def last_portion(host: Host, plan: PlanRow, parts: Iterable[Transaction]) -> Transaction:
    """For a step that has more to write down than an entry of the log may take: commit all but the last portion, and return that. None comes
    late, when the plan is being undone already. Raises ApiError."""
    *first, last = portions(parts) or [NOTHING]
    for portion in first:
        await host.commit(transactions.move(plan, plan, portion) if plan.id else portion)
    return last
