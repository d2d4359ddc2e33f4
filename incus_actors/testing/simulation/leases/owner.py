"""What a member's daemon does about its instances, on top of the real core and the real rules.

Owns one life of the daemon's main loop: actors/leases/keeper.py and actors/cluster/takeover.py do the same with real machines. Every
step may come late, and any two of them may have a crash between them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from msgspec.structs import replace

from incus_actors.consensus.core import events as ev
from incus_actors.consensus.core import views
from incus_actors.consensus.core.effects import Resolve
from incus_actors.consensus.core.types import EntryKind, RaftRole
from incus_actors.domain.leases.holder import (
    MARGIN_MS,
    Allow,
    ExchangeToken,
    Holder,
    Keep,
    Line,
    MakeCurrent,
    NoLeaseError,
    Proposal,
)
from incus_actors.domain.leases.leases import LeaseState, Ownership
from incus_actors.domain.leases.planner import (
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
from incus_actors.model.transaction import Transaction
from incus_actors.state.codec import encode_transaction
from incus_actors.state.transactions import leases as transactions
from incus_actors.testing.cluster.safety import ViolationError
from incus_actors.testing.simulation.leases.book import NOW

if TYPE_CHECKING:
    from incus_actors.testing.simulation.leases.box import Box
    from incus_actors.testing.simulation.leases.world import LeaseWorld

TICK_US = 50_000
ASKS = 6  #: for each of its short leases, so that there are as many moments at which something can go wrong
#: A guard that has nothing to be told is heard after so long, and has so long to answer: together half of the shortest lease
HEAR_US, ANSWER_US = 100_000, 150_000
SLACK_MS = 100  #: from a look at ages to a line
#: How long it may take to end what others have begun: a process that waits in the kernel can't be killed
ENDING_US = (0, 3_000_000, 10_000_000)
NOT_DONE = ("busy", "too_large", "disk_full", "unsupported")
Told = Callable[[str, int], None]


class Daemon:
    """Both halves: that of an owner, and of the leader while this member leads."""

    def __init__(self, box: Box) -> None:
        self.box = box
        self.world: LeaseWorld = box.world
        self.rng = box.rng
        self.holder = Holder(
            box.id, lambda: f"{self.rng.getrandbits(64):x}", lease_ms=self.world.lease_ms, limit_ms=self.world.limit_ms
        )
        self.under_way: set[Proposal] = set()
        self.telling = False
        self.born_us, self.asked_us = self.world.now_us, 0
        self.allowed_ms: dict[int, int] = {}  #: when a question left → the longest lease that the rows allowed then
        self.starting: set[int] = set()
        self.ending: set[int] = set()
        self.restarted: set[tuple[int, int]] = set()
        #: instance → token and epoch of a proposal to give it away that is not answered
        self.moving: dict[int, tuple[str, int]] = {}
        self.planner: tuple[int, Planner] | None = None
        self.barred: set[tuple[int, int]] = set()  #: term and member, as the core has answered
        if box.deaf:
            box.relieve()  # before anything is known: others may have taken over what goes on here
        self._become_certain("", 0)
        box.main(self.rng.randint(0, 30_000), self.tick)
        box.main(self.rng.randint(0, 30_000), self.ask)
        box.main(self.rng.randint(0, 30_000), self.lead)

    def _state(self) -> tuple[LeaseState, int]:
        applied = self.box.disk.machine.index
        return self.world.book.states[applied], applied

    def _owner_of(self, instance: int) -> Ownership:
        """Return an instance's row, also of one that no copy was ever made of."""
        state, applied = self._state()
        return state.instances.get(instance) or Ownership(self.world.book.owners[applied][instance])

    def propose(self, transaction: Transaction, told: Told, late_us: int = 0) -> None:
        """Propose, and tell the main loop what came of it: "applied", "conflict" or "unknown"."""
        world, box = self.world, self.box
        world.proposed += 1
        key = world.proposed.to_bytes(16, "big")

        def answer(end: Resolve) -> None:
            if end.status == "lost":
                return
            if end.status == "applied" and isinstance(end.result, tuple):
                box.main(0, told, str(end.result[0]), int(end.result[2]))
            else:
                box.main(0, told, "conflict" if end.status in NOT_DONE else "unknown", 0)

        def send() -> None:
            body = encode_transaction(transaction)
            event = ev.Propose(key, EntryKind.SQL, body, box.wall_ms(), box.local_ms() + 2_000)
            box.request(key, event, answer)

        box.main(late_us, send)

    # --- the owner ------------------------------------------------------------------------------------------

    def ask(self) -> None:
        """Ask for a proof of contact: some times per lease, if the guard has answered."""
        if self.world.wanted.punctual:
            self.box.main(TICK_US // 5, self.ask)
            if self.world.now_us < self.asked_us + self.holder.ask_every_ms(self.box.moment()) * 1_000:
                return
            self.asked_us = self.world.now_us
        else:
            self.box.main(self.world.lease_ms * 1_000 // ASKS, self.ask)
        if self.telling or (self.holder.idle and not self.world.binding):
            return
        world, ticket, asked = self.world, self.holder.ticket(), self.box.moment()
        world.requests += 1
        self.allowed_ms[asked.raw_ns] = self._state()[0].member(self.box.id).longest_ms

        def answer(end: Resolve) -> None:
            if end.status == "granted":
                self.box.main(self.rng.choice((0, 0, 500, 3_000)), self.holder.proven, ticket, end.index, asked)

        self.box.request(world.requests, ev.AskContact(world.requests), answer)

    def _become_certain(self, status: str, _index: int) -> None:
        self.holder.certain = status == "applied"
        if not self.holder.certain:
            self._request(lambda key: ev.ReadIndex(key, self.box.local_ms() + 1_000), self._become_certain)

    def tick(self) -> None:
        """Do what the rules say."""
        box, holder, world = self.box, self.holder, self.world
        box.main(TICK_US + self.rng.randint(0, 5_000), self.tick)
        for instance in box.containers:
            if instance not in holder.lines and instance not in self.starting:
                holder.lines[instance] = box.line_of(instance)  # as the guard says when it is asked
        holder.lease_ms = world.lease_ms
        holder.observe(*self._state())
        holder.copies(world.ages(box), may_bind=world.binding)
        for instance in holder.foreign():
            self._end(instance)
        changes = {} if self.telling else holder.changes()
        if changes:
            self._check(changes)
            self.telling = True
            box.main(self.rng.choice((0, 100, 1_000, 5_000)), self._tell, changes)
        elif box.deaf and not self.telling and holder.certain:
            self.telling = True
            box.main(self.rng.randint(0, HEAR_US) + ANSWER_US, self._unheard)
        for proposal in holder.proposals(box.moment()):
            self._propose(proposal)
        for instance in world.instances:
            self._look_after(instance)

    def _check(self, lines: dict[int, Line]) -> None:
        """H-LENGTH, H-AGE: a line is as long as was allowed when its question left, and ends before a copy lacks too much."""
        box, world, lease = self.box, self.world, self.holder.lease
        state, now = self._state()[0], box.moment()
        for instance, line in lines.items():
            if line is None or lease is None:
                continue
            if line.raw_ns > lease.plus(self.allowed_ms.get(lease.raw_ns, 0)).raw_ns:
                raise ViolationError(
                    "H-LENGTH", f"member {box.id} gives instance {instance} a longer line than allowed"
                )
            ends_us = world.now_us + (line.raw_ns - now.raw_ns) // 1_000
            ownership = state.instances.get(instance)
            for target in () if ownership is None else ownership.current:
                lacks_ms = (ends_us - world.copies[instance].get(target, 0)) // 1_000
                if lacks_ms > world.limit_ms - MARGIN_MS + SLACK_MS:
                    raise ViolationError(
                        "H-AGE", f"instance {instance} may run until {target} lacks {lacks_ms} ms of it"
                    )

    def _unheard(self) -> None:
        """The guard has not answered: there is another one now, which knows no lines."""
        if self.box.deaf:
            self.box.relieve()
        self.telling = False
        self.holder.confirmed()
        self.holder.doubt(list(self.holder.lines))

    def _tell(self, changes: dict[int, Line]) -> None:
        if self.box.deaf:
            self.box.main(ANSWER_US, self._unheard)
            return
        self.box.hold({instance: line for instance, line in changes.items() if instance in self.holder.lines})
        self.box.main(self.rng.choice((50, 200, 2_000)), self._told)

    def _told(self) -> None:
        self.telling = False
        self.holder.confirmed()

    def _propose(self, proposal: Proposal) -> None:
        if proposal in self.under_way:
            return
        self.under_way.add(proposal)
        if isinstance(proposal, MakeCurrent):
            self.world.promises.made(proposal)

        def told(outcome: str, index: int) -> None:
            self.under_way.discard(proposal)
            if isinstance(proposal, MakeCurrent) and outcome != "unknown":
                self.world.promises.decided(proposal)
            self.holder.decided(proposal, outcome, index)

        self.propose(_written(proposal, self.box.id), told, self._late_us(0, 1_000, 1_000, 300_000, 1_000_000))

    def _late_us(self, *choices: int) -> int:
        return choices[0] if self.world.wanted.punctual else self.rng.choice(choices)

    def _kill(self, instance: int) -> None:
        self.box.kill(instance)
        self.holder.ended(instance)

    def _end(self, instance: int) -> None:
        """End what others have begun."""
        if not self.world.slow:
            self._kill(instance)
        elif instance not in self.ending:
            self.ending.add(instance)
            self.box.main(self.rng.choice(ENDING_US), self._has_ended, instance)

    def _has_ended(self, instance: int) -> None:
        self.ending.discard(instance)
        self._kill(instance)

    def _look_after(self, instance: int) -> None:
        """Start what should run here, begin what was given to us; at times a user stops it or sends it away."""
        box, rng, ownership = self.box, self.rng, self._owner_of(instance)
        if ownership.owner != box.id:
            self.moving.pop(instance, None)
            return
        if instance in self.moving:
            token, epoch = self.moving[instance]
            if epoch != ownership.epoch or (self.holder.settled and token != self.holder.token):
                del self.moving[instance]  # it went and came back, or the proposal can no longer apply
            return
        if ownership.given:
            if instance not in self.ending and rng.random() < 0.5:
                begin = transactions.begin(instance, box.id, ownership.epoch, "", NOW)
                self.propose(begin, lambda _outcome, _index: None)
            return
        if instance in self.starting or self.telling:
            return
        if instance not in box.containers:
            self._start(instance, ownership)
        elif self.world.restless and self._is_bad_moment(instance, ownership):
            self.restarted.add((instance, ownership.epoch))
            self._kill(instance)
        elif self.world.chaos and self.holder.settled and rng.random() < 0.015:
            self._kill(instance)  # a user's restart
        elif self.world.chaos and self.holder.settled and rng.random() < 0.002:
            self._send_away(instance, ownership)

    def _is_bad_moment(self, instance: int, ownership: Ownership) -> bool:
        """Whether nobody has a current copy yet, and somebody is about to: once for each owner that is when a user restarts it."""
        fresh = not ownership.current and (instance, ownership.epoch) not in self.restarted
        return fresh and self.holder.settled and self.world.promises.under_way(instance, self.holder.token)

    def _start(self, instance: int, ownership: Ownership) -> None:
        try:
            line = self.holder.admit(instance, self.box.moment())
        except NoLeaseError:
            return
        self.starting.add(instance)

        def program() -> None:
            """What was started to start it; it lives on when the daemon dies, and finds a frozen group if it comes late."""
            if instance in self.starting or line is not None:
                self.box.run(instance, ownership.epoch)
            self.starting.discard(instance)

        def begin() -> None:
            if self.box.deaf:
                self.starting.discard(instance)
                self.holder.ended(instance)
                self.box.main(ANSWER_US, self._unheard)
                return
            self.telling = False
            self.box.hold({instance: line})
            late_us = self.rng.choice((1_000, 20_000, 20_000, 100_000))
            if line is None:
                self.box.main(late_us, program)
            else:
                life = self.box.boots
                late_us = self._late_us(late_us, late_us, self.world.lease_ms * 2_000)
                self.world.after(late_us, lambda: program() if life == self.box.boots else None)

        self.telling = True  # the guard is told one thing after the other
        self.box.main(self.rng.choice((0, 500)), begin)

    def _send_away(self, instance: int, ownership: Ownership) -> None:
        """A planned move: it is stopped first, and not started here before we know what became of the proposal."""
        self._kill(instance)
        token = self.holder.token
        sent = self.moving[instance] = token, ownership.epoch
        target = self.rng.choice([member for member in self.world.hosts if member != self.box.id])
        self.world.copies[instance][target] = self.world.now_us  # what is moved goes with it

        def told(outcome: str, _index: int) -> None:
            if outcome == "unknown":
                self.holder.distrust()
            elif self.moving.get(instance) == sent and outcome == "conflict":
                del self.moving[instance]

        give = transactions.give_willingly(instance, self.box.id, target, ownership.epoch, token, NOW)
        self.propose(give, told)

    # --- the leader -----------------------------------------------------------------------------------------

    def lead(self) -> None:
        """Look after the others' instances while this member leads."""
        box, core = self.box, self.box.core
        box.main(TICK_US + self.rng.randint(0, 20_000), self.lead)
        if core is None or core.role is not RaftRole.LEADER or core.leadership is None:
            self.planner = None
            return
        if self.planner is None or self.planner[0] != core.term:
            self.planner = core.term, Planner(box.id)
        term, planner = self.planner
        known = core.leadership.contacts
        # Runs from seeds wait for no longer than safety needs
        heard_ms = {peer.id: core.now - peer.contact_age_ms for peer in views.peers(core) if self.world.wanted.punctual}
        asked = {
            member: Asked(
                box.local_ms() - at_ms, at_ms > known.barred.get(member, at_ms), heard_ms.get(member, at_ms) - at_ms
            )
            for member, at_ms in known.asked_ms.items()
        }
        state, _ = self._state()
        stuck = [i for i, found in state.instances.items() if found.given and self.rng.random() < 0.02]
        for action in planner.look(box.local_ms(), state, asked, self._choose, stuck, self._booting()):
            match action:
                case Bar():
                    self._bar(term, planner, action, state)
                case MakeSure(member):
                    self._request(lambda key: ev.ReadIndex(key, box.local_ms() + 1_000), self._sure, planner, member)
                case Unbar(member):
                    if state.member(member).lost:
                        raise ViolationError("H-BACK", f"{member} may have proofs, and its instances are given away")
                    self.barred.discard((term, member))
                    box.main(0, box.step, ev.Unbar(term, member))
                case Give(target=target) | GiveAgain(target=target) if (term, target) in self.barred:
                    raise ViolationError("H-PLACE", f"{target} is barred, and is to get an instance")
                case _:
                    self.propose(_decided(action, term), lambda _outcome, _index: None, self._queue_us())

    def _booting(self) -> Collection[int]:
        world = self.world
        unheard = [box.id for box in world.boxes() if not box.running and box.stopped_us <= self.born_us]
        there = [box.booted_us for box in world.boxes() if box.running and box.booted_us is not None]
        return still_booting(unheard, [(world.now_us - us) / 1e6 for us in there], world.wanted.boot_grace_ms)

    def _queue_us(self) -> int:
        """From a decision to the log is a way, too."""
        return self.rng.choice((0, 0, 1_000, 5_000, 200_000, 1_500_000)) if self.world.chaos else 0

    def _choose(self, _instance: int, _ownership: Ownership, members: Collection[int]) -> int | None:
        there = [member for member in sorted(members) if self.world.hosts[member].running or self.rng.random() < 0.1]
        return self.rng.choice(there) if there else None

    def _request(self, event: Callable[[int], ev.Event], told: Callable[..., None], *values: object) -> None:
        self.world.requests += 1
        key = self.world.requests

        def answer(end: Resolve) -> None:
            self.box.main(0, told, end.status, end.index, *values)

        self.box.request(key, event(key), answer)

    def _sure(self, status: str, _index: int, planner: Planner, member: int) -> None:
        if status == "applied":
            planner.sure(member, self._state()[0])

    def _bar(self, term: int, planner: Planner, action: Bar, state: LeaseState) -> None:
        def told(status: str, left_ms: int) -> None:
            if status == "applied":
                self.barred.add((term, action.member))
                planner.barred(action, state.member(action.member).losses)
            elif status == "waiting":
                planner.postponed(self.box.local_ms(), action.member, left_ms)

        self._request(lambda key: ev.Bar(key, term, action.member, action.wait_ms), told)


def _written(proposal: Proposal, member: int) -> Transaction:
    match proposal:
        case ExchangeToken(seen, new, longest_ms):
            return transactions.exchange_token(member, seen, new, longest_ms)
        case Allow(token, longest_ms):
            return transactions.allow(member, token, longest_ms)
        case MakeCurrent(instance_id, epoch, target, token):
            return transactions.make_current(instance_id, member, epoch, token, target, NOW)
        case Keep(instance_id, epoch, target):
            return transactions.keep(instance_id, member, epoch, target, NOW)


def _decided(action: Lose | TakeBack | Give | GiveAgain, term: int) -> Transaction:
    match action:
        case Lose(member, losses):
            return transactions.lose(member, losses, term)
        case TakeBack(member, losses):
            return transactions.take_back(member, losses, term)
        case Give(instance_id, owner, target, epoch, losses):
            given = transactions.give_of_lost(instance_id, owner, target, epoch, losses, term)
            return replace(given, fence_term=term)
        case GiveAgain(instance_id, owner, target, epoch):
            return transactions.give_again(instance_id, owner, target, epoch, term)
