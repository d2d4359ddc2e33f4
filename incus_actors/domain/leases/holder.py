"""The owner's half of the leases: which line the guard is to have for each instance, and what is proposed when (docs/ha.md 2).

A pure state machine: whoever drives it (actors/leases/keeper.py, the simulator) tells what the rows say, which proofs of contact came
and what the guard has confirmed, and does what it answers. It may be asked again at any time, and any of its proposals may be lost, late
or come twice. Must never say that an instance is free while somebody may take it over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, TypeAlias, TypeVar

from msgspec import Struct, field

from incus_actors.clock import Moment
from incus_actors.domain.leases.leases import ASKS, LEASE_MS, LeaseState

LIMIT_MS: Final = 10_000
AGAIN_MS: Final = 100  #: between two questions while one is not answered
MARGIN_MS: Final = 500

#: Until when an instance runs without another proof; None: for ever, nobody can take it over.
Line: TypeAlias = Moment | None
#: instance → member → how much older than now the complete copy is that this member has, in ms
Ages: TypeAlias = Mapping[int, Mapping[int, int]]


#: What the guard has for a group that it may not know: nothing runs there, and both are as good as behind it.
UNKNOWN: Final = Moment(0, 0)

K = TypeVar("K")


class NoLeaseError(Exception):
    """The instance may not be started now. `given`: it belongs to another member, or this one has not begun it yet."""

    def __init__(self, text: str, *, given: bool = False) -> None:
        super().__init__(text)
        self.given = given


class ExchangeToken(Struct, frozen=True):
    """Propose the token of this process; nothing that was proposed with the one `seen` counts afterwards."""

    seen: str
    new: str
    longest_ms: int  #: of leases, for a member that has no row yet


class Allow(Struct, frozen=True):
    """Propose another greatest length of leases."""

    token: str
    longest_ms: int


class MakeCurrent(Struct, frozen=True):
    """Propose that a member has a current copy."""

    instance_id: int
    epoch: int
    target: int
    token: str


class Keep(Struct, frozen=True):
    """Propose that it has none any more."""

    instance_id: int
    epoch: int
    target: int


Proposal: TypeAlias = ExchangeToken | Allow | MakeCurrent | Keep


class Ticket(Struct, frozen=True):
    """What a question may be good for: which greatest length of leases was known when it left. A shorter one that comes afterwards
    counts for it, too; a longer one doesn't."""

    length: int


class Holder(Struct):
    """One life of the daemon of member `me`.

    `certain`: the rows were read behind a barrier since this life began; after a power cut they may be older than our own promises.
    `lines`: what the guard has confirmed, for every instance with a control group under a lease, running or about to.
    """

    me: int
    new_token: Callable[[], str]
    lease_ms: int = LEASE_MS
    limit_ms: int = LIMIT_MS  #: a takeover never loses more
    lines: dict[int, Line] = field(default_factory=dict)
    token: str = ""
    certain: bool = False
    needs_token: bool = False  #: to give an instance away, also if none was ever bound here
    _state: LeaseState = field(default_factory=LeaseState)
    _applied: int = 0
    _ages: Ages = field(default_factory=dict)
    _may_bind: bool = False
    _told: dict[int, Line] = field(default_factory=dict)  #: on its way to the guard
    _binding: set[int] = field(default_factory=set)  #: need a line before they can be bound
    _left: set[int] = field(default_factory=set)  #: what is here of them is of a life before another member's
    #: Undecided: token, index if applied
    _promised: dict[tuple[int, int], tuple[str, int]] = field(default_factory=dict)
    _offered: dict[int, tuple[str, int]] = field(default_factory=dict)  #: undecided lengths of leases, likewise
    _proofs: list[tuple[Ticket, int, Moment]] = field(default_factory=list)
    _lease: tuple[Moment, Ticket] | None = None  #: when the question left that was granted last
    _lengths: list[int] = field(
        default_factory=list
    )  #: greatest lengths of leases that the rows had, one after the other

    def __post_init__(self) -> None:
        """Whatever another process has proposed: it gets another token."""
        self.token = self.new_token()

    # --- what is so -----------------------------------------------------------------------------------------

    @property
    def engaged(self) -> bool:
        """Whether this member has ever bound an instance. Until then none of its instances is anybody's concern."""
        return self.me in self._state.members

    @property
    def idle(self) -> bool:
        """Whether nothing here needs a proof of contact: no instance is bound or has a line, and nothing is to be put right."""
        if not self.engaged:
            return not self.needs_token
        bound = any(found.owner == self.me and found.current for found in self._state.instances.values())
        return self.settled and not (bound or self.lines or self._promised or self._state.member(self.me).lost)

    @property
    def settled(self) -> bool:
        """Whether nothing that an earlier process, or we before an answer was lost, have proposed can still happen."""
        return self._state.member(self.me).token == self.token

    def observe(self, state: LeaseState, applied: int) -> None:
        """Take in what the rows say, read after this member had applied `applied`."""
        self._state, self._applied = state, applied
        if self._lengths[-1:] != [longest_ms := state.member(self.me).longest_ms]:
            self._lengths.append(longest_ms)
        here = {instance_id: state.instances.get(instance_id) for instance_id in self.lines}
        self._left |= {i for i, found in here.items() if found is not None and found.ran_on not in (0, self.me)}
        self._promised = {key: undecided for key, undecided in self._promised.items() if not self._is_over(undecided)}
        self._offered = {ms: undecided for ms, undecided in self._offered.items() if not self._is_over(undecided)}
        usable = [proof for proof in self._proofs if proof[1] <= applied]
        self._proofs = [proof for proof in self._proofs if proof[1] > applied]
        for ticket, _, asked in usable:
            if self._lease is None or asked.raw_ns > self._lease[0].raw_ns:
                self._lease = asked, ticket

    def _is_over(self, undecided: tuple[str, int]) -> bool:
        """Whether the rows say what became of it: it was applied, or its token doesn't count any more."""
        token, index = undecided
        return (self.settled and token != self.token) or 0 < index <= self._applied

    def copies(self, ages: Ages, *, may_bind: bool) -> None:
        """Take in who has copies, and whether any may count as current (three voters, nobody has switched it off)."""
        self._ages, self._may_bind = ages, may_bind

    def ticket(self) -> Ticket:
        """Return what belongs to a question that is about to leave."""
        return Ticket(max(0, len(self._lengths) - 1))

    def proven(self, ticket: Ticket, index: int, asked: Moment) -> None:
        """A proof of contact has come; it counts from the next `observe` on that has applied `index`."""
        self._proofs.append((ticket, index, asked))

    @property
    def lease(self) -> Moment | None:
        """When the question left that was granted last."""
        return None if self._lease is None else self._lease[0]

    def ask_every_ms(self, now: Moment) -> int:
        """Return how far questions are apart now: closely while an answer is overdue, so that a cut which ends in time costs nothing."""
        usual_ms = self.lease_ms // ASKS
        return min(AGAIN_MS, usual_ms) if self.is_overdue(now) else usual_ms

    def is_overdue(self, now: Moment) -> bool:
        """Return whether a question has had no answer, and the leader may not have given up yet."""
        lease = self.lease
        if lease is None or lease.plus(self.lease_ms // ASKS + AGAIN_MS).is_ahead_of(now):
            return False
        return lease.plus(2 * self.lease_ms).is_ahead_of(now)

    @property
    def waits(self) -> bool:
        """Whether something is to be done as soon as rows are applied here, or the guard has a line."""
        return bool(self._proofs or self._binding)

    # --- lines ----------------------------------------------------------------------------------------------

    def _line(self) -> Moment | None:
        if self._lease is None:
            return None
        asked, ticket = self._lease
        return asked.plus(min(self.lease_ms, *self._lengths[ticket.length :], *self._offered))

    def is_bound(self, instance_id: int) -> bool:
        """Return whether somebody may take it over when we fall silent, now or by what is still undecided."""
        ownership = self._state.instances.get(instance_id)
        if ownership is not None and ownership.current:
            return True
        return any(key[0] == instance_id for key in self._promised)

    def changes(self) -> dict[int, Line]:
        """Return the lines that the guard is to have instead of those that it has; not to be asked again before `confirmed`. What another member owns, or nobody has begun, gets none: it stays as it freezes."""
        found: dict[int, Line] = {}
        line = self._line()
        for instance_id, before in self.lines.items():
            ownership = self._state.instances.get(instance_id)
            if ownership is not None and (ownership.owner != self.me or ownership.given):
                continue
            if instance_id in self._left:
                continue  # it is ours again, but not what is here of it
            held = self.is_bound(instance_id) or instance_id in self._binding
            if not held and not self.settled and before is not None:
                held = True
            if not held:
                if before is not None:
                    found[instance_id] = None
            elif line is not None and line != before and not self._too_old(instance_id):
                found[instance_id] = line
        self._told = found
        return found

    def _too_old(self, instance_id: int) -> bool:
        """Whether a copy that somebody may go on with, now or by what is still undecided, lacks too much."""
        ownership = self._state.instances.get(instance_id)
        current = frozenset[int]() if ownership is None else ownership.current
        promised = {target for bound, target in self._promised if bound == instance_id}
        return any(self._stale(instance_id, target) for target in current | promised)

    def _stale(self, instance_id: int, target: int) -> bool:
        """Whether a copy might lack more than the limit before this member's lease ends."""
        age_ms = self._ages.get(instance_id, {}).get(target)
        return age_ms is None or age_ms > self.limit_ms - self._state.member(self.me).longest_ms - MARGIN_MS

    def confirmed(self) -> None:
        """The guard has what `changes` said."""
        self.lines.update({instance_id: line for instance_id, line in self._told.items() if instance_id in self.lines})
        self._told = {}

    def doubt(self, instances: Iterable[int]) -> None:
        """The guard has not said that it has the lines of these: it may have them, or not."""
        for instance_id in instances:
            if instance_id in self.lines:
                self.lines[instance_id] = UNKNOWN

    def admit(self, instance_id: int, now: Moment) -> Line:
        """Return the line with which an instance may be started: the guard has it before anything runs. Raises NoLeaseError."""
        ownership = self._state.instances.get(instance_id)
        if ownership is not None and (ownership.owner != self.me or ownership.given):
            raise NoLeaseError("The instance is being taken over", given=True)
        if not self.certain:
            raise NoLeaseError("This member does not know yet what it may run")
        if instance_id in self._left:
            raise NoLeaseError("What ran here before another member took it over has not ended yet")
        free = not self.is_bound(instance_id) and (self.settled or not self.engaged)
        line = None if free else self._line()
        if not free and (line is None or not line.is_ahead_of(now)):
            raise NoLeaseError("This member has no contact with a majority of the database members")
        if not free and self._too_old(instance_id):
            raise NoLeaseError("The copies of the instance are too old, and still count")
        self.lines[instance_id] = line
        return line

    def ended(self, instance_id: int) -> None:
        """Nothing of it is left here."""
        self.lines.pop(instance_id, None)
        self._binding.discard(instance_id)
        self._left.discard(instance_id)

    def leave(self, instances: Iterable[int]) -> None:
        """These are no instances of ours any more."""
        self._left.update(instances)

    def foreign(self) -> list[int]:
        """Return the instances here that others have begun since: they are to be killed as they are, also when they are ours again."""
        return sorted(self._left)

    # --- proposals ------------------------------------------------------------------------------------------

    def proposals(self, now: Moment) -> list[Proposal]:
        """Return what is to be proposed now. Each is to be followed by `decided`."""
        wanted = self.needs_token or (self._may_bind and any(self._ages.values()))
        if not self.settled:
            seen = self._state.member(self.me).token
            return [ExchangeToken(seen, self.token, self.lease_ms)] if self.engaged or wanted else []
        found: list[Proposal] = [*self._length()]
        self._offered.update({one.longest_ms: (one.token, 0) for one in found if isinstance(one, Allow)})
        for instance_id in sorted({*self._ages, *self._state.instances}):
            found += self._about(instance_id, now)
        return found

    def _length(self) -> Iterable[Allow]:
        """Longer leases: first the row says so. Shorter ones: first no line is longer any more."""
        longest_ms = self._state.member(self.me).longest_ms
        if self._offered:
            return []
        if self.lease_ms > longest_ms:
            return [Allow(self.token, self.lease_ms)]
        if self.lease_ms == longest_ms or self._lease is None:
            return []
        end = self._lease[0].plus(self.lease_ms)
        lines = [line for line in self.lines.values() if line is not None]
        return [] if any(line.raw_ns > end.raw_ns for line in lines) else [Allow(self.token, self.lease_ms)]

    def _about(self, instance_id: int, now: Moment) -> list[Proposal]:
        ownership = self._state.instances.get(instance_id)
        if ownership is not None and (ownership.owner != self.me or ownership.given):
            return []
        epoch, current = (0, frozenset[int]()) if ownership is None else (ownership.epoch, ownership.current)
        ages = self._ages.get(instance_id, {})
        found: list[Proposal] = [
            Keep(instance_id, epoch, target)
            for target in sorted(current)
            if not self._may_bind or self._stale(instance_id, target)
        ]
        fresh = [target for target, age_ms in sorted(ages.items()) if target not in current and self._is_fresh(age_ms)]
        if not fresh or not self._may_bind:
            self._binding.discard(instance_id)
            return found
        if instance_id in self._told and self._told[instance_id] is None:
            return found  # it is about to be freed of its line
        if instance_id in self.lines:
            line = self.lines[instance_id]
            if line is None or not line.is_ahead_of(now):
                # First the guard has a line, then others may rely on it. Not one that is about to end: it would be frozen for nothing
                coming = self._line()
                lasts = coming is not None and coming.is_ahead_of(now.plus(self.lease_ms // ASKS))
                (self._binding.add if lasts else self._binding.discard)(instance_id)
                return found
        for target in fresh:
            if (instance_id, target) not in self._promised:
                self._promised[instance_id, target] = (self.token, 0)
                found.append(MakeCurrent(instance_id, epoch, target, self.token))
        return found

    def _is_fresh(self, age_ms: int) -> bool:
        return age_ms <= (self.limit_ms - self._state.member(self.me).longest_ms - MARGIN_MS) // 2

    def decided(self, proposal: Proposal, outcome: str, index: int = 0) -> None:
        """Take in what became of a proposal: "applied" (at `index`), "conflict", or "unknown": then it may still happen, and only
        another token ends that."""
        if outcome == "unknown":
            self.distrust()
        elif isinstance(proposal, MakeCurrent):
            _note(self._promised, (proposal.instance_id, proposal.target), proposal.token, outcome, index)
        elif isinstance(proposal, Allow):
            _note(self._offered, proposal.longest_ms, proposal.token, outcome, index)

    def distrust(self) -> None:
        """Something that we have proposed may still happen, or not."""
        self.token = self.new_token()


def _note(undecided: dict[K, tuple[str, int]], key: K, token: str, outcome: str, index: int) -> None:
    """What was applied counts as undecided until the rows that we look at say so."""
    if outcome == "applied":
        undecided[key] = (token, index)
    else:
        undecided.pop(key, None)
