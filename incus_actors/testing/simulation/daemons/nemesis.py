"""One seed of whole daemons: faults and users' wishes at random, then none, and everything must come to rest (docs/ha.md 8).

Owns what a seed means, and what is looked at when the faults are over: H-PLAN, H-LIVE1. Called by leases/runner.py. Must depend on nothing but
the seed.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from incus_actors.domain.leases.concerns import VOTERS
from incus_actors.domain.leases.settings import KEEP
from incus_actors.domain.members import MemberState
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.testing.simulation.daemons import users
from incus_actors.testing.simulation.daemons.machine import Machine
from incus_actors.testing.simulation.daemons.network import DIAL_S
from incus_actors.testing.simulation.daemons.world import Shape, World

DAEMONS = 1_000_000  #: the first seed of these runs
SHAPES = (
    Shape(3, (1, 2, 2), 1),
    Shape(3, (1, 2, 2), 2),
    Shape(4, (2, 2, 3), 2),
    Shape(4, (2, 2, 3), 1),
    Shape(3, (2, 2, 3), 0),
)
#: The longest pause before something is tried again is a minute; plans that have failed many times wait for longer
REST_S = 150
#: kind → (weight, least s, most s)
FAULTS = {
    "power": (12, 2.0, 8.0),
    "power_all": (1, 2.0, 3.0),
    "kill": (8, 0.1, 6.0),
    "amnesia": (3, 1.0, 1.0),
    "pause": (4, 0.2, 6.0),
    "isolate": (10, 0.5, 8.0),
    "cut": (5, 0.5, 8.0),
    "guard": (2, 1.0, 1.0),
    "flush": (1, 1.0, 1.0),
    "full": (3, 1.0, 8.0),
    "slow": (4, 1.0, 6.0),
    "streams": (3, 0.5, 4.0),
}
WISHES = {"evacuate": 5, "restore": 4, "move": 6, "snapshot": 5, "state": 3, "idle": 2, "rename": 1, "delete": 1}


def shape_of(seed: int) -> Shape:
    """Return the cluster of a seed."""
    return SHAPES[seed % len(SHAPES)]


class Nemesis:
    """Each fault returns how it ends."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._rng = random.Random(world.rng.getrandbits(64))
        self._ends: list[Callable[[], object]] = []
        self._kinds = self._rng.sample(sorted(FAULTS), self._rng.randint(2, 6))
        self._wishes = self._rng.sample(sorted(WISHES), self._rng.randint(1, 5))

    def play(self, chaos_s: float) -> None:
        """Run the seed to its end. Raises ViolationError."""
        world, rng = self.world, self._rng
        rehearsal = rng.choice(("first", "last", "", ""))
        world.until(world.protected, 10)
        if rng.random() < 0.3:  # so that the time of lost volumes can be over
            short = Statement("INSERT INTO config (key, value) VALUES (?, '5s')", (KEEP,))
            world.do(world.machines[0], lambda parts: parts.consensus.propose(Transaction((short,), (), ("config",))))
        if rehearsal == "first":
            self._for(rng.uniform(0.1, 3), self._rehearse().start)
        end_s = world.loop.time() + chaos_s
        while world.loop.time() < end_s:
            if rng.random() < 0.5:
                self._wish()
                self._until_entry(rng.choice((0, *range(1, 12))))
            if rng.random() < 0.7:
                self._strike()
            world.wait(rng.expovariate(1 / 1.2))
        self._heal()
        if rehearsal == "last":
            self._rehearse()

    def _heal(self) -> None:
        """H-LIVE1: when the faults are over and all members restored, everything runs, and is protected."""
        world = self.world
        while self._ends:
            self._ends.pop(0)()
        come_to_rest(world)
        for machine in world.machines:
            if world.judge.states[machine] != MemberState.CREATED:
                world.wait(DIAL_S[1])  # a member that has no link to it yet would be named, to be tried again
                users.maintain(world, machine, "restore")
                come_to_rest(world)
        world.until(world.protected, REST_S)

    def _until_entry(self, number: int) -> None:
        """So that the next fault comes right behind a step of some plan."""
        judge = self.world.judge
        index = judge.index + number
        self.world.loop.run(1.0, lambda: judge.index >= index)

    def _rehearse(self) -> Machine:
        world = self.world
        world.wait(self._rng.uniform(1.2, 2.2))  # daemons that have just started know nothing of their copies yet
        world.until(lambda: world.protected() and all(world.is_calm(one, 1_200_000) for one in world.machines), 30)
        dies = self._machine()
        users.die_as_rehearsed(world, dies, self._rng.choice(world.machines))
        return dies

    def _machine(self) -> Machine:
        """Mostly one that has an instance, or is about to."""
        busy = [row.owner for row in self.world.judge.rows.values()]
        return self._rng.choice([*busy, *self.world.machines])

    # --- faults ---------------------------------------------------------------------------------------------

    def _strike(self) -> None:
        (kind,) = self._rng.choices(self._kinds, [FAULTS[kind][0] for kind in self._kinds])
        _, least_s, most_s = FAULTS[kind]
        machine = self._machine()
        if machine.daemon.alive:
            self._for(self._rng.uniform(least_s, most_s), getattr(self, f"_{kind}")(machine))

    def _for(self, seconds: float, end: Callable[[], object] | None) -> None:
        def over() -> None:
            if end in self._ends:
                self._ends.remove(end)
                end()

        if end is not None:
            self._ends.append(end)
            self.world.after(seconds, over)

    def _power(self, machine: Machine) -> Callable[[], object]:
        machine.power_off()
        return machine.start

    def _power_all(self, _machine: Machine) -> None:
        for one in self.world.machines:
            self._for(self._rng.uniform(2, 4), self._power(one))

    def _kill(self, machine: Machine) -> Callable[[], object]:
        machine.kill()
        return machine.start

    def _amnesia(self, machine: Machine) -> None:
        """It loses its database, when all others can give it a new id."""
        world = self.world
        if all(world.is_calm(one, 0) for one in world.machines) and not world.network.cuts and self._all_vote():
            machine.kill()
            world.wait(self._rng.uniform(0.1, 5))
            users.rejoin(world, machine, next(one for one in world.machines if one is not machine))

    def _all_vote(self) -> bool:
        known = [one.daemon.consensus.status().configuration for one in self.world.machines]
        return all(not one.joint and len(one.voters()) >= VOTERS for one in known)

    def _pause(self, machine: Machine) -> Callable[[], object] | None:
        if machine.kernel.guard is None and machine.kernel.containers:
            return None  # without a guard and a daemon only the network is cut (docs/ha.md 9)
        machine.pause()
        return machine.resume

    def _isolate(self, machine: Machine) -> Callable[[], object]:
        return self.world.cut(machine)

    def _cut(self, machine: Machine) -> Callable[[], object]:
        return self.world.cut(machine, self._rng.choice([one for one in self.world.machines if one is not machine]))

    def _guard(self, machine: Machine) -> None:
        if machine.daemon.ready and machine.answers:
            machine.kernel.guard = None
            machine.changed("its guard is killed")

    def _flush(self, machine: Machine) -> None:
        machine.kernel.live = None
        machine.changed("its firewall is flushed")

    def _full(self, machine: Machine) -> Callable[[], object]:
        return self._set(machine, machine.disk, "full", True)

    def _slow(self, machine: Machine) -> Callable[[], object]:
        return self._set(machine, machine.disk, "slow", self._rng.choice((10.0, 40.0)))

    def _streams(self, machine: Machine) -> Callable[[], object]:
        return self._set(machine, self.world.network, "breaks", 0.1)

    def _set(self, machine: Machine, of: object, name: str, value: object) -> Callable[[], object]:
        usual = {"full": False, "slow": 1.0, "breaks": 0.0}[name]

        def change(to: object) -> None:
            setattr(of, name, to)
            machine.changed(f"{name} = {to}")

        change(value)
        return lambda: change(usual)

    # --- users ----------------------------------------------------------------------------------------------

    def _wish(self) -> None:
        world, rng = self.world, self._rng
        (wish,) = rng.choices(self._wishes, [WISHES[wish] for wish in self._wishes])
        instance = rng.choice(list(world.judge.rows))
        row = world.judge.rows[instance]
        match wish:
            case "evacuate":
                users.maintain(world, self._machine(), wish)
            case "restore":
                away = [one for one, state in world.judge.states.items() if state.maintained]
                users.maintain(world, rng.choice(away or world.machines), wish)
            case "move":
                users.move(world, instance, rng.choice([one for one in world.machines if one is not row.owner]))
            case "snapshot":
                volume = world.judge.lives[instance][-1].volume
                name = rng.choice(("s1", "s2"))
                action = rng.choice(("restore", "delete")) if name in volume.snapshots else "create"
                users.snapshot(world, instance, action, name)
            case "idle":
                world.idle ^= {instance}
            case "state":
                users.change_state(world, instance, rng.choice(("restart", "stop")) if row.to_run else "start")
            case _ if row.to_run:
                users.change_state(world, instance, "stop")
            case "rename":
                users.rename(world, instance, f"{row.name}x")
            case "delete" if len(world.judge.rows) - len(world.judge.deleted) > 1:
                users.delete(world, instance)


def come_to_rest(world: World, within_s: float = REST_S) -> None:
    """H-PLAN: every plan ends, whoever waits for one has an answer, and each instance is in one place. Raises ViolationError."""

    def at_rest() -> bool:
        waits = world.judge.plans or world.judge.lost or not all(request.over for request in world.requests)
        return not waits and all(one.daemon.ready for one in world.machines) and in_one_place(world)

    world.until(at_rest, within_s, "H-PLAN")


def in_one_place(world: World) -> bool:
    """Return whether volumes and containers are where the rows say, and nowhere else."""
    rows = {(row.owner.name, row.name) for row in world.judge.rows.values()}
    volumes = {(one.name, name) for one in world.machines for kind, name in one.disk.volumes if kind == "container"}
    return rows == volumes and rows >= {(one.name, name) for one in world.machines for name in one.kernel.containers}
