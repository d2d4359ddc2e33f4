"""The world of one seed of leases: members with instances, and what must hold of them at every moment (docs/ha.md 8).

Owns the invariants H-ONE, H-BEGIN, H-LIFE, H-LINE, H-BOUND, H-TOKEN, H-LIMIT, H-IDLE, H-LIVE1 and H-LIVE2, and who has copies (those of
single rules are in owner.py and box.py); called by the runner. Must depend on nothing but its plan.
"""

from __future__ import annotations

import random

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.consensus.core.types import Limits, Timing
from incus_actors.domain.leases.holder import Ages
from incus_actors.domain.leases.leases import ACTING_MS, LeaseState, waiting_ms
from incus_actors.testing.cluster.safety import ViolationError
from incus_actors.testing.simulation.healing import heal
from incus_actors.testing.simulation.host import Host
from incus_actors.testing.simulation.leases.book import Book, BookMachine
from incus_actors.testing.simulation.leases.box import Box
from incus_actors.testing.simulation.leases.owner import ENDING_US, Daemon
from incus_actors.testing.simulation.leases.promises import Promises
from incus_actors.testing.simulation.nemesis import Nemesis
from incus_actors.testing.simulation.plan import NemesisEvent, Plan, draw_plan
from incus_actors.testing.simulation.world import World

CHAOS_MS = 12_000
LATE_MS = 2_000
RESTLESS = 1_000  #: the first seed of runs in which users restart instances when it suits least, and much comes late
GUARDLESS = 100_000  #: the first seed of runs in which guards hang, or end together with their daemons
SLOW = 200_000  #: the first seed of runs in which it takes long to end what others have begun
COPY_US = 200_000
CLOCKS_MS = 50  #: what two clocks may differ by in one lease
#: kind -> (weight, least ms, most ms); what the core's own simulator does to disks and configurations is left to that
KINDS: dict[str, tuple[int, int, int]] = {
    "away": (30, 1, 1),
    "kill": (10, 50, 3000),
    "power": (8, 300, 5000),
    "power_all": (1, 300, 2000),
    "freeze": (10, 200, 4000),
    "hang": (8, 200, 4000),
    "swoon": (14, 1, 1),
    "pair": (8, 1, 1),
    "suspend": (8, 500, 4000),
    "isolate": (6, 100, 3000),
    "one_way": (8, 100, 3000),
    "split": (4, 100, 3000),
    "clog": (5, 50, 1500),
    "transfer": (6, 1, 1),
    "length": (4, 1, 1),
}


#: Of those runs. Who has neither a guard nor a daemon for longer than a lease is cut off from the network only, so daemons don't hang there.
GUARDLESS_KINDS = {
    **{kind: KINDS[kind] for kind in ("away", "power", "isolate", "one_way", "split", "clog", "transfer")},
    "stun": (30, 1, 1),
    "both": (20, 1, 1),
}
#: Of those: owners that are lost one after the other
SLOW_KINDS = {**{kind: KINDS[kind] for kind in ("away", "hang", "kill", "power", "swoon")}, "twice": (60, 1, 1)}


class LeasePlan(Struct, frozen=True):
    """What a seed means. `plan` is that of the core's simulator."""

    plan: Plan
    instances: int
    lease_ms: int
    restless: bool = False
    slow: bool = False
    limit_ms: int = 6_000  #: more than this is never lost
    boot_grace_ms: int = 0
    punctual: bool = (
        False  #: no proposal and no start is late by chance, and questions are as far apart as the daemon's
    )


def draw_lease_plan(seed: int, *, chaos_ms: int = CHAOS_MS) -> LeasePlan:
    """Return the plan of a seed."""
    rng = random.Random(f"leases {seed}")
    base = draw_plan(seed, chaos_ms=chaos_ms, real_state=False)
    lease_ms = rng.choice((600, 600, 900))
    known = SLOW_KINDS if seed >= SLOW else GUARDLESS_KINDS if seed >= GUARDLESS else KINDS
    kinds = ["away", *sorted(rng.sample(sorted(known), rng.randint(1, 6)))]
    weights = [known[kind][0] for kind in kinds]
    events, at_ms = list[NemesisEvent](), 2_500
    pause_ms = rng.choice((100, 500))
    while at_ms < chaos_ms:
        kind = rng.choices(kinds, weights)[0]
        _, least, most = known[kind]
        lasts_ms = int(least * (most / least) ** rng.random())
        if kind in ("away", "swoon", "pair", "stun", "both", "twice"):  # for about as long as a takeover needs
            lasts_ms = int(lease_ms * rng.uniform(0.9, 2.2)) + rng.randint(200, 900)
        events.append(NemesisEvent(at_ms, kind, rng.getrandbits(32), lasts_ms))
        at_ms += int(lasts_ms * rng.uniform(0.2, 1.5)) + int(rng.expovariate(1 / pause_ms))
    plan = replace(
        base,
        voters=5 if seed % 4 == 0 else 3,
        standbys=0,
        spares=0,
        clients=0,
        timing=Timing(),
        limits=Limits(),
        drift_ppm=rng.choice((0, 4_000)),
        disk=replace(base.disk, apply_us=rng.choice((200, 2_000, 2_000, 250_000))),
        network=replace(base.network, late=0.05) if seed >= RESTLESS else base.network,
        policy=False,
        calm=False,
        careless=False,
        upgrades=False,
        events=tuple(events),
    )
    return LeasePlan(plan, 3, lease_ms, restless=seed >= RESTLESS, slow=seed >= SLOW)


class LeaseNemesis(Nemesis):
    """Beside the faults of the core's simulator those that matter to leases."""

    world: LeaseWorld

    def _away(self, rng: random.Random, ms: int) -> str:
        """One is cut off, most often not the leader: else the next one waits afresh."""
        leader = self.world.leader()
        others = [host for host in self._ids() if leader is None or host != leader.id or rng.random() < 0.2]
        one = rng.choice(others)
        return self._cut(rng, ms, self._between({one}, set(self._ids()) - {one}))

    def _one_of(self, rng: random.Random, but: int) -> Box:
        found = self.world.hosts[rng.choice([member for member in self._ids() if member != but])]
        assert isinstance(found, Box)
        return found

    def _swoon(self, rng: random.Random, ms: int) -> str:
        """A member stops while answers are on their way to it, and is cut off before it goes on."""
        leader = self.world.leader()
        box = self._one_of(rng, 0 if leader is None else leader.id)
        if box.frozen:
            return ""
        box.freeze()
        pairs = self._between({box.id}, set(self._ids()) - {box.id})
        self._later(rng.randint(20, 200), self.world.network.cut, pairs)
        self._later(ms, self._thawed, box, box.life)
        self._later(ms + rng.randint(200, 1500), self.world.network.mend, pairs)
        return f"member {box.id}"

    def _pair(self, rng: random.Random, ms: int) -> str:
        """The leader and another one are cut off together, and the leader sleeps through its own deposition."""
        leader = self.world.leader()
        if leader is None or leader.frozen:
            return ""
        pair = {leader.id, self._one_of(rng, leader.id).id}
        leader.freeze()
        self._later(ms, self._thawed, leader, leader.life)
        return self._cut(rng, ms + rng.randint(200, 1500), self._between(pair, set(self._ids()) - pair))

    def _suspend(self, rng: random.Random, ms: int) -> str:
        """A laptop's lid, or a hypervisor that stops a guest whose boot clock goes on."""
        box = self._target(rng)
        if not isinstance(box, Box) or box.frozen or box.asleep_since_us is not None:
            return ""
        box.sleep()
        self._later(ms, box.wake)
        return f"member {box.id}"

    def _hang(self, rng: random.Random, ms: int) -> str:
        """The daemon's main loop doesn't come round; consensus lives."""
        box = self._target(rng)
        if not isinstance(box, Box):
            return ""
        box.hung_until_us = self.world.now_us + ms * 1_000
        return f"member {box.id}"

    def _stun(self, rng: random.Random, ms: int) -> str:
        """A guard is stopped, or waits in the kernel, and its member is cut off before there is anything to tell it."""
        leader = self.world.leader()
        box = self._one_of(rng, 0 if leader is None else leader.id)
        if box.deaf:
            return ""
        box.deaf, guard = True, box.guard

        def go_on() -> None:
            if box.guard is guard:  # nobody has ended it
                box.deaf = False
                box.act()

        self._later(ms, go_on)
        self._later(rng.randint(0, 50), self._lonely, box, ms)
        return f"member {box.id}"

    def _both(self, rng: random.Random, ms: int) -> str:
        """Guard and daemon are killed together; the service manager starts the daemon again, which reaches nobody."""
        leader = self.world.leader()
        box = self._one_of(rng, 0 if leader is None else leader.id)
        if not box.running:
            return ""
        box.deaf = True
        box.stop()
        self._later(rng.randint(50, 200), box.start)
        self._lonely(box, ms)
        return f"member {box.id}"

    def _twice(self, rng: random.Random, ms: int) -> str:
        """The owner of an instance is cut off, and then whoever has got it: it may come back before what it left has ended."""
        instance = rng.choice(self.world.instances)

        def lose_owner() -> None:
            if not self.world.chaos:
                return  # the faults are over, and this one would be looked at as if it were none
            box = self.world.hosts[self.world.book.owners[-1][instance]]
            assert isinstance(box, Box)
            self._lonely(box, ms)

        lose_owner()
        self._later(ms + rng.randint(300, 1_000), lose_owner)
        return f"instance {instance}"

    def _lonely(self, box: Box, ms: int) -> None:
        pairs = self._between({box.id}, set(self._ids()) - {box.id})
        self.world.network.cut(pairs)
        self._later(ms, self.world.network.mend, pairs)

    def _length(self, rng: random.Random, ms: int) -> str:
        """Somebody changes how long leases are."""
        self.world.lease_ms = rng.choice((500, 700, 1000, 2000))
        return f"{self.world.lease_ms} ms"


class LeaseWorld(World):
    """`book`: the replicated rows; `copies`: instance → member → when its newest complete copy was captured."""

    host_class = Box
    nemesis_class = LeaseNemesis

    def __init__(self, wanted: LeasePlan, *, trace: bool = False) -> None:
        self.book = Book(wanted.plan.voters, wanted.instances)
        self.instances = tuple(range(1, wanted.instances + 1))
        self.wanted = wanted
        self.lease_ms, self.limit_ms = wanted.lease_ms, wanted.limit_ms
        self.binding = True
        self.restless, self.slow = wanted.restless, wanted.slow
        self.copies: dict[int, dict[int, int]] = {instance: {} for instance in self.instances}
        self.stalled: dict[int, int] = {}  #: instance → until when its copies don't follow
        self.promises = Promises()
        self.taken_over = 0
        self.seen = 0  #: the newest entry whose effect was looked at
        self.lives: dict[int, int] = {}  #: instance → the entry by which another member than before has begun it
        super().__init__(wanted.plan, trace=trace)
        self.after(COPY_US, self._copy)

    def _make_machine(self) -> BookMachine:
        return BookMachine(self.book)

    def _add_host(self, configuration: object) -> Host:
        return super()._add_host(configuration)  # type: ignore[arg-type]

    def daemon(self, box: Box) -> None:
        """The daemon of a machine has started."""
        Daemon(box)

    def boxes(self) -> list[Box]:
        """Return all machines."""
        return [host for host in self.hosts.values() if isinstance(host, Box)]

    def close(self) -> None:
        """Release what the machines hold."""
        super().close()
        self.book.close()

    # --- copies ---------------------------------------------------------------------------------------------

    def _copy(self) -> None:
        """Owners send what has changed to others that they reach; at times that stalls."""
        self.after(COPY_US, self._copy)
        owners = self.book.owners[-1]
        for instance, owner in owners.items():
            box = self.hosts[owner]
            if not box.running or box.frozen or self.stalled.get(instance, 0) > self.now_us:
                continue
            if self.chaos and self.rng.random() < 0.01:
                self.stalled[instance] = self.now_us + self.rng.randint(1, 8) * 1_000_000
            for shift in (1, 2):
                target = (owner - 1 + shift) % len(self.hosts) + 1
                if self.hosts[target].running and self.network.reachable(owner, target):
                    self.copies[instance][target] = self.now_us

    def ages(self, box: Box) -> Ages:
        """Return what the owner knows of the copies of its instances."""
        owners = self.book.owners[box.disk.machine.index]
        return {
            instance: {member: (self.now_us - at_us) // 1_000 for member, at_us in found.items() if member != box.id}
            for instance, found in self.copies.items()
            if owners[instance] == box.id
        }

    # --- what must hold -------------------------------------------------------------------------------------

    def look(self, box: Box) -> None:
        """Something has changed on a machine: H-ONE, H-BEGIN, H-LIFE, H-BOUND."""
        owners, state = self.book.owners[-1], self.book.states[-1]
        for instance in box.containers:
            if not box.executes(instance):
                continue
            ownership = state.instances.get(instance)
            others = [other.id for other in self.boxes() if other is not box and other.executes(instance)]
            if others:
                raise ViolationError("H-ONE", f"instance {instance} runs on {box.id} and on {others}")
            if owners[instance] != box.id or (ownership is not None and ownership.given):
                raise ViolationError("H-BEGIN", f"instance {instance} runs on {box.id}, the rows say {ownership}")
            if box.born[instance] < self.lives.get(instance, 0):
                raise ViolationError(
                    "H-LIFE", f"instance {instance} goes on on {box.id} as it was before others had it"
                )
            if ownership is not None and ownership.current and box.guard.lines.get(str(instance)) is None:
                raise ViolationError("H-BOUND", f"instance {instance} is bound to {box.id} and has no line")

    def run_until(self, us: int) -> None:
        """As always; what the log has brought is looked at at once."""
        heap = self._heap
        while heap and heap[0][0] <= us:
            super().run_until(heap[0][0])
            while self.seen < self.book.last:
                self.seen += 1
                self._entered(self.book.states[self.seen - 1], self.book.states[self.seen])
        super().run_until(us)

    def _entered(self, before: LeaseState, after: LeaseState) -> None:
        if before is after:
            return
        for instance, ownership in after.instances.items():
            was = before.instances.get(instance)
            owner = ownership.came_from
            same = ownership.epoch == (0 if was is None else was.epoch)
            if same and was is not None and was.given and not ownership.given and was.came_from != ownership.owner:
                self.lives[instance] = self.seen
            for target in ownership.current - (frozenset() if was is None else was.current) if same else ():
                if not self.promises.by(instance, ownership.epoch, target, after.member(ownership.owner).token):
                    raise ViolationError("H-TOKEN", f"a process that is no more has bound instance {instance}")
            if not same and ownership.given and was is not None and was.owner == owner and after.member(owner).lost:
                self.taken_over += 1
                self._taken(instance, owner, ownership.owner)
        for box in self.boxes():
            if after.member(box.id).lost and not before.member(box.id).lost:
                self._lost(box)
            self.look(box)

    def _lost(self, box: Box) -> None:
        """Its instances will be given away: H-LINE, with the time that a guard may take."""
        now = box.moment()
        for instance, line in box.last_lines.items():
            if line.plus(ACTING_MS - CLOCKS_MS).is_ahead_of(now):
                raise ViolationError(
                    "H-LINE", f"{box.id} is lost, and its line for instance {instance} has hardly passed"
                )

    def _taken(self, instance: int, owner: int, target: int) -> None:
        """An instance of a lost member was given away: H-LINE, H-LIMIT."""
        box = self.hosts[owner]
        assert isinstance(box, Box)
        self.note("given", owner, f"instance {instance} to member {target}")
        line = box.last_lines.get(instance)
        if line is not None and instance in box.containers and line.is_ahead_of(box.moment()):
            raise ViolationError("H-LINE", f"instance {instance} is given away, but {owner} may still run it")
        lost_ms = (box.ran_us.get(instance, 0) - self.copies[instance].get(target, 0)) // 1_000
        if lost_ms > self.limit_ms:
            raise ViolationError("H-LIMIT", f"instance {instance} loses {lost_ms} ms")

    # --- a run ----------------------------------------------------------------------------------------------

    def play(self) -> None:
        """Run one seed to its end. Raises ViolationError, or what the core raises about itself."""
        self.run_until(self.plan.chaos_ms * 1_000)
        for box in self.boxes():
            box.wake()
            box.hung_until_us = 0
        self.stalled.clear()
        self.plan = replace(self.plan, disk=replace(self.plan.disk, apply_us=200))
        heal(self)
        longest_ms = max((known.longest_ms for known in self.book.states[-1].members.values()), default=self.lease_ms)
        # A copy that nobody renews any more, where an owner before has sent it, is given up when it is too old; an election and a proposal
        # that comes late may take until then.
        self.run_until(self.now_us + max(waiting_ms(longest_ms) + 4_000, self.limit_ms + LATE_MS) * 1_000)
        if self.slow:
            # Nobody begins an instance where what an earlier life has left still ends; then there are copies once more
            self.run_until(self.now_us + max(ENDING_US) + self.limit_ms * 1_000)
        for instance in self.instances:
            if not any(box.executes(instance) for box in self.boxes()):
                raise ViolationError("H-LIVE1", f"instance {instance} doesn't run: {self._picture(instance)}")
        leader = self.leader()
        if leader is not None and leader.core is not None and leader.core.leadership is not None:
            barred = sorted(leader.core.leadership.contacts.barred)
            if barred:
                raise ViolationError("H-LIVE2", f"{barred} get no proofs although they ask")
        if lost := sorted(member for member, known in self.book.states[-1].members.items() if known.lost):
            raise ViolationError("H-LIVE2", f"{lost} count as lost although they are there")
        last = self.book.last
        self.run_until(self.now_us + 2_000_000)
        if self.book.last != last:
            raise ViolationError("H-IDLE", f"{self.book.last - last} entries without a reason")

    def _picture(self, instance: int) -> str:
        ownership, members = self.book.states[-1].instances.get(instance), self.book.states[-1].members
        where = [(box.id, box.guard.frozen.get(str(instance))) for box in self.boxes() if instance in box.containers]
        return f"{ownership}, containers on {where}, owner {self.book.owners[-1][instance]}, {members}"
