"""The leader's plans "member.evacuate", "member.restore" and "member.balance" (docs/plans.md): instances of a member go, or come home.

Owns who is next and where it goes, by what the rows say at that moment: so whoever leads next goes on from there. What is done on a
machine is EvacuationActor's. Must never give up the others for one instance that fails.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from incus_actors.actors.cluster.evacuation import ORIGIN
from incus_actors.actors.cluster.evacuation_messages import EVACUATION_PATH, EvacuationProgress, HandleInstance
from incus_actors.actors.cluster.evacuees import evacuee, ran
from incus_actors.actors.host import Host
from incus_actors.actors.plans.kinds import Kind, Step, Work
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.evacuation import (
    LEFT_OUT,
    MOVING,
    NOWHERE,
    SKIP,
    Evacuee,
    Way,
    destinations,
    in_turn,
    moves_live,
    way_out,
)
from incus_actors.domain.members import MemberState
from incus_actors.domain.placement import Candidate
from incus_actors.errors import ApiError, MemberError, NotFoundError
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Transaction, joined
from incus_actors.state.queries import cluster, leases
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.attached import AttachedVolumes
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import members as transactions
from incus_actors.state.transactions import warnings

_log = logging.getLogger(__name__)

EVACUATE: Final = "member.evacuate"
RESTORE: Final = "member.restore"
#: Some of them go elsewhere because the member has more to do than others (balance.py)
BALANCE: Final = "member.balance"
MOVES: Final = 2  #: at a time from one member, and to one: more only wait for the same disks
WORK_S: Final = 24 * 3600.0
AGAIN_S: Final = 1.0  #: between two questions to a member that is away, and to an instance that is busy
TRIES: Final = 60  #: of what another work on the instance, or a crash, keeps from being done
TURNS: Final = 8  #: of one instance
TARGETS: Final = 3  #: so many members are tried for one instance
WARNING_CHARACTERS_MAX: Final = 16 << 10


Choose = Callable[[InstanceRecord, Sequence[int]], Awaitable[int | None]]
Location = tuple[int, int]  #: the member that has an instance, and in which epoch


class _LeftOutError(MemberError):
    """An instance of a restricted project has failed. Its tenant can cause that, so it holds up no member."""


class _BusyError(MemberError):
    """Something else is being done to an instance that is to move."""


async def _no_choice(_record: InstanceRecord, _members: Sequence[int]) -> None:
    """Leave it to the plan."""


class EvacuationPlans:
    """`candidates`: every member as placement sees it; `choose`: what administrators say to an instance and the members that
    may get it (services/instances/scriptlet.py)."""

    def __init__(
        self,
        host: Host,
        system: ActorSystem,
        candidates: Callable[[], list[Candidate]],
        choose: Choose = _no_choice,
    ) -> None:
        self._choose = choose
        self._host = host
        self._system = system
        self._candidates = candidates
        self._doors: defaultdict[tuple[str, int], asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MOVES))
        self._arriving: Counter[int] = Counter()

    def kinds(self) -> tuple[Kind, ...]:
        """Return them for PlansActor."""
        return (
            Kind(EVACUATE, (Step("instances", self._evacuate),), resumes=True, leads=True),
            Kind(RESTORE, (Step("instances", self._restore),), resumes=True, leads=True),
            Kind(BALANCE, (Step("instances", self._balance),), resumes=True, leads=True),
        )

    # --- away -----------------------------------------------------------------------------------------------

    async def _evacuate(self, work: Work) -> Transaction | None:
        name = self._name(work.subject_id)

        def waiting() -> list[InstanceRecord]:
            """Who is still here; and who has gone, and may not have begun there, or not have been started."""
            everyone, unbegun = self._records(), leases.given_by(self._host.database(), work.subject_id)
            away = [one for one in everyone if one.node_id != work.subject_id]
            gone = [one for one in away if one.id in unbegun or (_from(one, name) and ran(one))]
            return [*(one for one in everyone if one.node_id == work.subject_id), *gone]

        failures, left_out = await self._each(work, waiting, "boot.stop.priority", self._leave)
        if failures:
            work.outcome = (
                f"Failed to evacuate instances: {'; '.join([*failures, *left_out.values()])}."
                f' The others have been evacuated; "incus cluster evacuate {name}" tries again'
            )
            return None
        done = transactions.maintained(work.subject_id, MemberState.EVACUATING, MemberState.EVACUATED)
        return joined(done, self._warning(work, left_out))

    async def _leave(self, work: Work, record: InstanceRecord) -> None:
        if record.node_id != work.subject_id:
            await self._begun(work, record)
            if ran(record):
                await self._at_its_own_cost(record, self._ask(work, record, Way.START))
            return
        record = await self._made(work, record)
        if record.phase is Phase.CREATING:
            return
        one = evacuee(self._host, record)
        way = way_out(one, work.details.get("mode", ""))
        if way in (Way.STOP, Way.KILL, Way.SAVE):
            self._say(work, f"Stopping {one.title}")
            await self._at_its_own_cost(record, self._ask(work, record, way))
            if one.mode in MOVING and not work.details.get("mode"):
                raise _LeftOutError(f"{one.title} was stopped, as it can't be moved: {one.ties}")
        elif way is Way.MOVE:
            try:
                await self._at_door(work, record, lambda: self._send(work, record, one))
            except MemberError as error:
                if not one.running:
                    return  # it stays where it is: it doesn't run, and that is what counts
                if not (one.restricted and work.details.get("mode", "auto") == "auto" and self.is_ours(work)):
                    raise MemberError(f"Failed to migrate instance {one.title}: {error}") from error
                self._say(work, f"Stopping {one.title}")
                await self._at_its_own_cost(record, self._ask(work, record, Way.STOP))
                raise _LeftOutError(f"{one.title} was stopped, as it can't be moved: {error}") from error

    async def _at_door(self, work: Work, record: InstanceRecord, move: Callable[[], Awaitable[None]]) -> None:
        """Do a move when it is its turn. An instance that is busy, for as long as its owner likes, lets the others go first. Raises ApiError."""
        for left in reversed(range(TRIES * TARGETS)):
            try:
                async with self._doors["from", record.node_id]:
                    return await move()
            except _BusyError:
                if not left or not self.is_ours(work):
                    raise
            await asyncio.sleep(AGAIN_S)
        return None

    async def _begun(self, work: Work, record: InstanceRecord) -> None:
        """Return when an instance has begun where it went. Until then it may have to come back: nobody else need have its last writes.
        Raises NotFoundError if it is given to another member, MemberError after TRIES."""
        for _ in range(TRIES):
            ownership = leases.ownership(self._host.database(), record.id)
            if ownership is None or not ownership.given or not self.is_ours(work):
                return
            if ownership.owner != record.node_id:
                raise NotFoundError("Instance not found")
            await asyncio.sleep(AGAIN_S)
        raise MemberError(f'"{record.location}" has not begun it')

    async def _made(self, work: Work, record: InstanceRecord) -> InstanceRecord:
        """Return an instance when it has been made, or as it still is after TRIES: an archive may come for hours. Nobody waits at a door for that.
        Raises NotFoundError if it has come to nothing."""
        for _ in range(TRIES):
            if record.phase is not Phase.CREATING or not self.is_ours(work):
                break
            await asyncio.sleep(AGAIN_S)
            found = queries.by_id(self._host.database(), record.id)
            if found is None:
                raise NotFoundError("Instance not found")
            record = found
        return record

    async def _send(self, work: Work, record: InstanceRecord, one: Evacuee) -> None:
        """Move it to the best member that takes it, and start it there. Raises MemberError."""
        refusal, tried = MemberError(NOWHERE), {record.node_id}
        while len(tried) <= TARGETS and self.is_ours(work):
            members = [member for member in self._candidates() if member.member_id not in tried]
            pools = queries.usable_pools(self._host.database(), [member.member_id for member in members])
            found = destinations(one, members, pools, self._arriving)
            if not found:
                raise refusal
            target = await self._choose(record, found) or found[0]
            tried.add(target)
            try:
                await self._move(work, record, target, origin=self._home(record))
            except _BusyError:
                raise
            except ApiError as error:
                await self._host.certain()
                now = queries.by_id(self._host.database(), record.id)
                if now is None or now.node_id != record.node_id:
                    return  # it has gone, but could not be started there: the next look tries that again
                refusal = MemberError(str(error))
            else:
                return
        raise refusal

    # --- home -----------------------------------------------------------------------------------------------

    async def _restore(self, work: Work) -> Transaction | None:
        name = self._name(work.subject_id)

        def waiting() -> list[InstanceRecord]:
            """Who was here before the evacuation, and who is here and should run."""
            everyone = self._records()
            home = [one for one in everyone if one.node_id == work.subject_id and ran(one)]
            return [*(one for one in everyone if _from(one, name) and one.node_id != work.subject_id), *home]

        def bring(work: Work, record: InstanceRecord) -> Awaitable[None]:
            return self._at_its_own_cost(record, self._return(work, record))

        left_out: dict[int, str] = {}
        if work.details.get("mode") != SKIP:
            failures, left_out = await self._each(work, waiting, "boot.autostart.priority", bring)
            if failures:
                work.outcome = f"Failed to restore instances: {'; '.join(failures)}"
            if any(one.node_id != work.subject_id and one.id not in left_out for one in waiting()):
                work.outcome += f'. Not all are back: "incus cluster restore {name}" tries again'
                return None
        done = transactions.maintained(work.subject_id, MemberState.RESTORING, MemberState.CREATED, home=name)
        return joined(done, self._warning(work, left_out))

    async def _return(self, work: Work, record: InstanceRecord) -> None:
        one = evacuee(self._host, record)
        if record.node_id != work.subject_id:
            await self._at_door(work, record, lambda: self._move(work, record, work.subject_id))
            return
        self._say(work, f"Starting {one.title}")
        await self._ask(work, record, Way.START)

    # --- for balance ----------------------------------------------------------------------------------------

    async def _balance(self, work: Work) -> None:
        """Move those that the plan names. What can't be moved runs on where it is."""

        async def one(instance_id: int, target: int) -> None:
            record = queries.by_id(self._host.database(), instance_id)
            if record is None or record.node_id != work.subject_id or not self.is_ours(work):
                return
            try:
                await self._at_door(work, record, lambda: self._move(work, record, target))
            except ApiError as error:
                _log.warning("%s stays where it is: %s", evacuee(self._host, record).title, error)

        await asyncio.gather(*(one(int(number), int(to)) for number, to in work.details.items()))

    # --- all ------------------------------------------------------------------------------------------------

    async def _each(
        self,
        work: Work,
        waiting: Callable[[], list[InstanceRecord]],
        order: str,
        handle: Callable[[Work, InstanceRecord], Awaitable[None]],
    ) -> tuple[list[str], dict[int, str]]:
        """Handle everyone who waits, those of one priority together, until nobody new does. Return why some could not be;
        and, by instance, why those could not that hold up nothing.

        Who has gone and is here again, because nobody began it where it went, has another turn, also if it was back before the next look.
        """
        seen: dict[int, list[Location]] = {}  #: instance → where it was at each of its turns
        failures: list[str] = []
        left_out: dict[int, str] = {}

        async def one(record: InstanceRecord) -> None:
            try:
                if self.is_ours(work):
                    await handle(work, record)
            except NotFoundError:
                return  # it has been deleted or moved meanwhile: the next look tells
            except ApiError as error:
                text, title = str(error), evacuee(self._host, record).title
                text = text if title in text else f"{title}: {text}"
                if isinstance(error, _LeftOutError):
                    left_out[record.id] = text
                else:
                    failures.append(text)

        while self.is_ours(work):
            await self._host.certain()  # others' machines may have written what this one has not applied yet
            places = {record.id: (record, self._location(record)) for record in waiting()}
            todo = {one: record for one, (record, place) in places.items() if _has_turn(place, seen.get(one, []))}
            if not todo:
                break
            volumes = AttachedVolumes(self._host.database())
            together = in_turn(evacuee(self._host, record, order, volumes) for record in todo.values())[0]
            records = [todo[each.instance_id] for each in together]
            for record in records:
                seen.setdefault(record.id, []).append(places[record.id][1])
            await asyncio.gather(*(one(record) for record in records))
        return failures, left_out

    async def _at_its_own_cost(self, record: InstanceRecord, doing: Awaitable[None]) -> None:
        """Await what is done to an instance, and holds up no member if it is a tenant's: a warning says how it ended."""
        try:
            await doing
        except ApiError as error:
            if isinstance(error, NotFoundError) or not evacuee(self._host, record).restricted:
                raise
            raise _LeftOutError(str(error)) from error

    def _warning(self, work: Work, left_out: dict[int, str]) -> Transaction:
        """Return what tells the administrator of them, or that there are none any more."""
        if not left_out:
            return warnings.resolve_warnings(LEFT_OUT, work.subject_id, self._host.now())
        told = warnings.Occurrence(LEFT_OUT, "; ".join(left_out.values())[:WARNING_CHARACTERS_MAX], work.subject_id)
        return warnings.raise_warning(told, str(uuid.uuid4()), self._host.now())

    def _location(self, record: InstanceRecord) -> Location:
        ownership = leases.ownership(self._host.database(), record.id)
        return record.node_id, 0 if ownership is None else ownership.epoch

    async def _move(self, work: Work, record: InstanceRecord, target: int, *, origin: str = "") -> None:
        one = evacuee(self._host, record)
        title, way = one.title, f'to "{self._name(target)}"' if origin else f'from "{record.location}"'
        async with self._doors["to", target]:
            self._arriving[target] += 1
            try:
                self._say(work, f"Migrating {title} {way}")
                live = moves_live(one, work.details.get("mode", ""))
                await self._ask(work, record, Way.MOVE, target, origin, live=live)
            finally:
                self._arriving[target] -= 1
        await self._host.certain()
        moved = queries.by_id(self._host.database(), record.id)
        if moved is not None and ran(moved):
            self._say(work, f"Starting {title}")
            await self._ask(work, moved, Way.START)

    async def _ask(
        self, work: Work, record: InstanceRecord, way: Way, target: int = 0, origin: str = "", *, live: bool = False
    ) -> None:
        """Have something done to an instance where it is. A member that is away is asked again when it is back, however long that
        takes; one that is there and gives no answer is given up after TRIES.

        Raises ApiError; NotFoundError if it isn't there any more.
        """
        wish = HandleInstance(record.id, way, target, origin, live)
        tries = 0
        while True:
            try:
                await self._system.ref(EVACUATION_PATH, member=record.node_id).ask(wish, deadline_s=WORK_S)
            except ApiError as error:
                silent = isinstance(error, AskError)
                there = any(one.online for one in self._candidates() if one.member_id == record.node_id)
                tries += there or not silent
                now = queries.by_id(self._host.database(), record.id)
                if now is None or now.node_id != record.node_id:
                    raise NotFoundError("Instance not found") from error  # another member has taken it over
                is_busy = str(error).startswith("Instance is busy")
                if is_busy and way is Way.MOVE:
                    raise _BusyError(str(error)) from error
                if tries > TRIES or not (silent or is_busy) or not self.is_ours(work):
                    raise
            else:
                return
            await asyncio.sleep(AGAIN_S)

    def is_ours(self, work: Work) -> bool:
        """Whether the order still stands: somebody may have changed his mind."""
        found = plan_queries.by_id(self._host.database(), work.plan.id)
        return found is not None and found.claim == work.plan.claim

    def _say(self, work: Work, text: str) -> None:
        if work.plan.operation:
            self._system.ref(EVACUATION_PATH, member=work.subject_id).tell(
                EvacuationProgress(work.plan.operation, text)
            )

    def _home(self, record: InstanceRecord) -> str:
        """Return the member whose restore brings an instance back: the first that it had to leave, as in Incus."""
        origin = record.config.get(ORIGIN, "")
        return origin if any(one.name == origin for one in cluster.members(self._host.database())) else record.location

    def _name(self, member_id: int) -> str:
        return cluster.known_member(self._host.database(), member_id) or str(member_id)

    def _records(self) -> list[InstanceRecord]:
        with self._host.database().snapshot() as snapshot:
            return queries.all_of(snapshot)


def _has_turn(location: Location, before: Sequence[Location]) -> bool:
    return before[-1:] != [location] and len(before) < TURNS


def _from(record: InstanceRecord, member: str) -> bool:
    return record.config.get(ORIGIN) == member
