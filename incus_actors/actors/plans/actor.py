"""The one actor that goes through plans: those of its member, or on the leader those of the cluster (docs/plans.md).

Owns what is done when: steps in order, what is written down before and after them, and what becomes of plans that a crash, a
lost answer or a removed member has left. Must never do a step of a plan that is not its own by the row it has read.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Any, Final
from uuid import uuid4

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import Host
from incus_actors.actors.plans.kinds import Kind, StepWork, Work
from incus_actors.actors.plans.messages import Cancel, Finish, Look, Run
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.runtime.ref import ActorDeadError
from incus_actors.consensus.commit import TransactionConflictError
from incus_actors.domain.plans import Position
from incus_actors.errors import ApiError, ConflictError, MemberError, with_remedy
from incus_actors.model.transaction import NOTHING, Transaction, joined
from incus_actors.state.queries import plans as queries
from incus_actors.state.queries.plans import PlanRow
from incus_actors.state.queries.warnings import unresolved_entities
from incus_actors.state.transactions import plans as transactions
from incus_actors.state.transactions import warnings
from incus_actors.state.transactions.warnings import Occurrence

_log = logging.getLogger(__name__)

AGAIN_S: Final = 5.0  #: until a step that can't be undone, or not be given up, is tried again; doubled each time
AGAIN_MAX_S: Final = 300.0
PATIENCE: Final = 5  #: so often an actor may die under a step of a plan that goes on after crashes, before it is undone
UNFINISHED_WORK: Final = 10007  #: the type of the warning about it


class _LostError(Exception):
    """The plan has ended, or somebody else has taken it over."""


class _Run(Struct):
    """`written` is what the database says, `at` where we are."""

    kind: Kind
    work: Work
    at: Position
    scope: asyncio.Timeout | None = None  #: around a step that may be cancelled
    cancelled: bool = False
    ending: bool = False  #: its end, or that it is another one's turn, has been proposed
    failure: ApiError | None = None  #: what has turned it round
    stays: Callable[[], None] = lambda: None  #: called before there is no way back any more

    @property
    def written(self) -> PlanRow:
        return self.work.plan

    def cancel(self) -> None:
        self.cancelled = True
        if self.scope is not None:
            self.scope.reschedule(asyncio.get_running_loop().time())


_Key = tuple[int, str, int]


def _key(plan: PlanRow) -> _Key:
    """Its id alone won't do: the row goes with its object, and anybody's next plan gets the id, while a tenant keeps the old one's step waiting,
    or that pauses."""
    return plan.id, plan.subject, plan.subject_id


class PlansActor(Actor):
    """`term`: this is the leader's, for as long as it leads that term."""

    serves_many = True

    def __init__(self, host: Host, kinds: Iterable[Kind], *, term: int | None = None) -> None:
        self._host = host
        self._kinds = kinds
        self._term = term
        self._busy: dict[_Key, asyncio.Event] = {}  #: plans that we are at; set when we have stopped
        self._running: dict[str, _Run] = {}  #: those that somebody waits for, by claim
        self._resting: dict[_Key, Callable[[], None]] = {}  #: plan → how to cancel its alarm
        self._strange: set[tuple[int, str, str]] = set()  #: plans of kinds that this release doesn't know
        self._certain = False
        self._looking = False
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Follow the rows; what they say now is acted on when it is certain."""
        self._unsubscribe = self._host.consensus().subscribe_applied(self._applied)
        self.context.run(self._begin(), name="plans: what was interrupted")

    async def stopped(self, reason: str) -> None:
        """Follow them no more."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    async def _begin(self) -> None:
        await self._host.certain()
        self._certain = True
        self._look()

    def _applied(self, _index: int, topics: frozenset[str]) -> None:
        if transactions.TOPIC in topics and not self._looking:
            self._looking = True
            self.context.self_ref.tell(Look())

    async def receive(self, message: object) -> object:
        """Go through a plan; look for those that nobody goes through."""
        match message:
            case Run():
                return Later(self._run(message))
            case Look(again):
                self._looking = False
                self._end_pause(again)
                self._look()
                return None
            case Finish(plan_id):
                return Later(self._finish(plan_id))
            case Cancel(claim):
                if claim in self._running:
                    self._running[claim].cancel()
                return None
            case _:
                return self.unhandled(message)

    def _kind(self, name: str) -> Kind | None:
        return next((kind for kind in self._kinds if kind.name == name), None)

    # --- what nobody is at ----------------------------------------------------------------------------------

    def _look(self) -> None:
        if not self._certain:
            return
        rows = queries.plans(self._host.database())
        for row in rows:
            known = _key(row) in self._resting or (row.id, row.kind, row.step) in self._strange
            if self._is_ours(row) and not known:
                self.context.run(self._adopt(row, self._hold(row)), name=f"plan {row.id}: {row.kind}")
        warned = unresolved_entities(self._host.database(), UNFINISHED_WORK, self._turn)
        if gone := sorted(warned - {row.id for row in rows}):
            self.context.run(self._resolve(gone), name="plans: warnings about those that are gone")

    async def _resolve(self, gone: list[int]) -> None:
        """A plan goes with its object, and then nobody ends it."""
        try:
            await self._host.commit(
                warnings.resolve_warnings(UNFINISHED_WORK, self._turn, self._host.now(), about=gone)
            )
        except ApiError as error:
            _log.warning("warnings about plans that are gone stay until the next look: %s", error)

    @property
    def _turn(self) -> int | None:
        """Whose the plans are that we go through; None: the leader's."""
        return None if self._term is not None else self._host.member_id()

    def _is_ours(self, row: PlanRow) -> bool:
        """Whether it is our turn, and nobody here is at it."""
        return row.node_id == self._turn and _key(row) not in self._busy and row.claim not in self._host.claims

    def _hold(self, plan: PlanRow) -> asyncio.Event:
        held = self._busy[_key(plan)] = asyncio.Event()
        return held

    def _release(self, plan: PlanRow, held: asyncio.Event) -> None:
        """The id of a plan that has ended may be that of the next one already."""
        if self._busy.get(_key(plan)) is held:
            del self._busy[_key(plan)]
        held.set()

    async def _adopt(self, row: PlanRow, held: asyncio.Event) -> None:
        try:
            await self._take_over(row, held)
        except ApiError as error:
            _log.warning("plan %d (%s) is unfinished: %s", row.id, row.kind, error)

    async def _take_over(self, row: PlanRow, held: asyncio.Event) -> None:
        """Go on with a plan, or undo it. Raises ApiError if that fails; it is tried again then."""
        try:
            kind = self._kind(row.kind)
            number = None if kind is None else kind.step_number(row.step)
            if kind is None or number is None:
                self._strange.add((row.id, row.kind, row.step))
                _log.warning("plan %d waits for a newer release: %s, step %s", row.id, row.kind, row.step)
            elif row.node_id is None and not kind.leads:
                _log.warning("plan %d (%s) was of a member that is no more: it is dropped", row.id, row.kind)
                await self._host.commit(transactions.end(row, term=self._term))
            else:
                await self._go_on(row, kind, number)
        finally:
            self._release(row, held)

    async def _go_on(self, row: PlanRow, kind: Kind, number: int) -> None:
        written = Position(number, row.undoing)
        at = kind.route.interrupted(written) if row.claim else written  # without a claim nobody has begun this step
        run = _Run(kind, Work(row, details=dict(row.details)), at)
        try:
            if row.claim or at.step < kind.route.final or self._term is not None:
                claim = f"{self._host.incarnation}-{uuid4().hex}"
                taken = replace(row, claim=claim, step=kind.steps[at.step].name, undoing=at.undoing)
                await self._commit(transactions.move(row, taken, term=self._term))
                run.work.plan = taken
            # else whoever finds it after a crash does the same, begun or not: nobody has to wait for a row that says so
            if row.claim:
                _log.warning(
                    "plan %d (%s) was interrupted: %s", row.id, row.kind, "undone" if at.undoing else "goes on"
                )
            await self._walk(run)
        except _LostError:
            if queries.by_id(self._host.database(), row.id) not in (None, run.written):
                self.context.self_ref.tell(Look())  # it has another order now
        except ApiError:
            self._rest(run)
            raise

    def _rest(self, run: _Run) -> None:
        """Try again later, at growing intervals; what the database says then counts."""
        plan = run.written
        if plan.id and _key(plan) not in self._resting:
            pause_s = min(AGAIN_S * 2.0 ** max(plan.tries - 1, 0), AGAIN_MAX_S)
            self._resting[_key(plan)] = self.context.tell_after(pause_s, Look(again=_key(plan)))

    def _end_pause(self, key: _Key) -> None:
        if (cancel := self._resting.pop(key, None)) is not None:
            cancel()

    async def _finish(self, plan_id: int) -> None:
        meant = queries.by_id(self._host.database(), plan_id)
        if meant is None:
            return
        self._end_pause(_key(meant))
        if _key(meant) in self._busy:
            await self._busy[_key(meant)].wait()
        row = queries.by_id(self._host.database(), plan_id)
        if row is None or _key(row) != _key(meant):
            return
        if not self._is_ours(row):
            raise ConflictError(f'The object is busy with another operation ("{row.kind}")')
        await self._take_over(row, self._hold(row))

    # --- going through one ----------------------------------------------------------------------------------

    async def _run(self, order: Run) -> Any:
        plan = order.plan
        kind = self._kind(plan.kind)
        assert kind is not None, plan.kind
        run = _Run(kind, Work(plan, order.given, dict(plan.details)), Position(0), stays=order.stays)
        self._running[plan.claim] = run
        held = self._hold(plan)
        try:
            await self._walk(run)
        except _LostError:
            if not run.ending:  # else the proposal whose answer was lost has taken place
                raise run.failure or ConflictError("The object was removed meanwhile") from None
        except ApiError as error:
            if queries.by_id(self._host.database(), plan.id) is not None:
                self._rest(run)
                if run.at.step >= kind.route.final and not error.remedy:
                    error.remedy = "this has begun and can't be taken back: it is tried again until it is done"
            raise
        finally:
            del self._running[plan.claim]
            self._release(plan, held)
        return run.work.result

    async def _walk(self, run: _Run) -> None:
        """Go to the end, or back to the beginning. Raises the ApiError that turned it round, or that stops it here."""
        route = run.kind.route
        while True:
            step = run.kind.steps[run.at.step]
            try:
                change = await self._do(run, step.undo if run.at.undoing else step.do)
                next_position = route.done(run.at)
                if route.decides(run.at):
                    if run.cancelled:
                        raise MemberError("The operation was cancelled")
                    run.stays()
                if await self._write(run, next_position, change):
                    break
            except ApiError as error:
                next_position = self._after_failure(run, error)
                if next_position == run.at:
                    await self._stuck(run, error)
                    raise run.failure or error from error
                run.failure = error
                await self._turn_round(run, next_position, error)
            if next_position is not None:
                run.at = next_position
        if run.failure is not None:
            raise run.failure

    def _after_failure(self, run: _Run, error: ApiError) -> Position:
        """An actor that dies under a step, or isn't there yet, says nothing about the step: that is a crash like our own."""
        if isinstance(error, ActorDeadError) and run.written.id > 0 and run.written.tries < PATIENCE:
            return run.kind.route.interrupted(run.at)
        return run.kind.route.failed(run.at)

    async def _turn_round(self, run: _Run, next_position: Position, error: ApiError) -> None:
        """Nothing is undone before the row says so. Raises `error` if that can't be written now."""
        try:
            await self._write(run, next_position, None, with_remedy(error) if run.written.operation else "")
        except ApiError as problem:
            _log.warning("plan %d (%s) is not undone yet: %s", run.written.id, run.kind.name, problem)
            raise error from problem

    async def _do(self, run: _Run, work: StepWork | None) -> Transaction | None:
        """Raises ApiError, whatever goes wrong: one plan's trouble is not that of the others."""
        if work is None:
            return None
        try:
            if run.at.undoing or run.at.step >= run.kind.route.final:
                return await work(run.work)
            async with asyncio.timeout(0 if run.cancelled else None) as run.scope:
                return await work(run.work)
        except ApiError:
            raise
        except TimeoutError as error:
            raise MemberError("The operation was cancelled" if run.cancelled else str(error)) from error
        except OSError as error:
            raise MemberError(str(error)) from error
        except Exception as error:
            _log.exception("plan %d (%s): step %d", run.written.id, run.kind.name, run.at.step)
            raise MemberError(f"Internal error: {error!r}") from error
        finally:
            run.scope = None

    async def _write(
        self, run: _Run, next_position: Position | None, change: Transaction | None, failure: str = ""
    ) -> bool:
        """Write down what must be; return whether our part has ended. `failure`: what turned it round, for the operation that
        waits for it. Raises ApiError, _LostError."""
        work, plan = run.work, run.written
        if not plan.id:
            if change is not None:
                await self._commit(change)
            return next_position is None
        if next_position is None:
            run.ending = not run.at.undoing
            about = [plan.id]
            over = warnings.resolve_warnings(UNFINISHED_WORK, plan.node_id, self._host.now(), about=about)
            outcome = plan.error if run.at.undoing else work.outcome
            change = joined(change or NOTHING, over if plan.error else NOTHING)
            await self._commit(transactions.end(plan, change, term=self._term, outcome=outcome))
            return True
        handed_over = work.turn != plan.node_id and not run.at.undoing and not next_position.undoing
        at = Position(run.kind.step_number(plan.step) or 0, plan.undoing)
        if change is not None or handed_over or run.kind.route.must_write(at, next_position):
            to = replace(
                plan,
                claim="" if handed_over else plan.claim,
                node_id=work.turn if handed_over else plan.node_id,
                error=failure or plan.error,
                step=run.kind.steps[next_position.step].name,
                undoing=next_position.undoing,
                details=dict(work.details),
            )
            run.ending |= handed_over
            await self._commit(transactions.move(plan, to, change or NOTHING, term=self._term))
            run.ending = handed_over
            work.plan = to
        return handed_over

    async def _stuck(self, run: _Run, error: ApiError) -> None:
        """Say in the row and in a warning what keeps the plan from its end."""
        plan = run.written
        _log.warning("plan %d (%s) can't go on: %s", plan.id, plan.kind, error)
        if not plan.id:
            return
        to = replace(plan, tries=min(plan.tries + 1, 10), error=str(error))
        text = f"{plan.kind} of {queries.title(self._host.database(), plan)} is unfinished: {error}"
        told = warnings.raise_warning(
            Occurrence(UNFINISHED_WORK, text, plan.node_id, entity_id=plan.id), str(uuid4()), self._host.now()
        )
        try:
            await self._commit(transactions.move(plan, to, told, term=self._term))
            run.work.plan = to
        except ApiError as problem:
            _log.warning("plan %d: that is not recorded: %s", plan.id, problem)

    async def _commit(self, transaction: Transaction) -> None:
        try:
            await self._host.commit(transaction)
        except TransactionConflictError as conflict:
            if conflict.label in (transactions.LOST, "fence"):
                raise _LostError from None
            raise
