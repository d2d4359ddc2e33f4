"""A machine with a member, a guard and containers: what outlives the daemon, and the two clocks that a lease is measured with.

Owns which instances execute here at every moment, and tells the world of each change; used by the daemon's layers in owner.py. Must
never let a container run that its guard has not thawed.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from incus_actors.clock import Moment
from incus_actors.consensus.core import effects as fx
from incus_actors.consensus.core.messages import ContactProof
from incus_actors.domain.leases.holder import Line
from incus_actors.drivers.helpers.guard_lines import Lines
from incus_actors.testing.cluster.safety import ViolationError
from incus_actors.testing.simulation.disk import Disk
from incus_actors.testing.simulation.host import Host

if TYPE_CHECKING:
    from incus_actors.testing.simulation.leases.world import LeaseWorld

LATE_US = (0, 0, 1_000, 19_000, 19_000, 200_000)  #: how late a guard may be; the rules allow it 250 ms


class Box(Host):
    """`containers`: instance → epoch in which it was started."""

    world: LeaseWorld

    def __init__(self, world: LeaseWorld, disk: Disk, rng: random.Random) -> None:
        super().__init__(world, disk, rng)
        self.boots = 0
        self.booted_us: int | None = None  #: None while it has no power
        self.stopped_us = 0  #: when its daemon ended last
        self.pauses = 0  #: how often its guard has frozen something that executed
        self.slept_us = 0
        self.asleep_since_us: int | None = None
        self.hung_until_us = 0  #: the main loop of the daemon; consensus goes on
        self.guard = Lines()
        self.deaf = False  #: the guard is stopped, waits in the kernel, or is gone: it does nothing
        self.containers: dict[int, int] = {}
        self.born: dict[int, int] = {}  #: the newest entry of the log when it was started
        self.last_lines: dict[int, Moment] = {}  #: H-LINE: what the guard was given last, also if it has ended since
        self.ran_us: dict[int, int] = {}  #: when it executed last

    # --- clocks ---------------------------------------------------------------------------------------------

    def _local_us(self) -> int:
        now = self.world.now_us
        return self.offset_us + now + now * self.drift_ppm // 1_000_000

    def local_ms(self) -> int:
        """Return what the clock says that stands still while the machine sleeps."""
        return (self._local_us() - self.slept_us) // 1_000

    def _at_local(self, local_ms: int) -> int:
        us = local_ms * 1_000 + self.slept_us - self.offset_us
        return us * 1_000_000 // (1_000_000 + self.drift_ppm) + 2

    def moment(self) -> Moment:
        """Return both clocks."""
        local = self._local_us()
        return Moment((local - self.slept_us) * 1_000, local * 1_000)

    # --- life -----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the daemon, with its layers above consensus."""
        if not self.running and self.asleep_since_us is None:
            life = self.life
            super().start()
            if self.life != life:
                self.hung_until_us = 0
                if self.booted_us is None:
                    self.booted_us = self.world.now_us
                self.world.daemon(self)

    def stop(self, *, power: bool = False, silent: bool = False) -> None:
        """The daemon dies; with `power` everything else here, too."""
        if power:
            self.wake()
        self.stopped_us = self.world.now_us
        super().stop(power=power, silent=silent)
        if power:
            self.boots, self.booted_us = self.boots + 1, None
            self._note_ends()
            self.containers.clear()
            self.last_lines.clear()
            self.guard, self.deaf = Lines(), False
            self.offset_us, self.slept_us = self.rng.randint(0, 10**9), 0

    def sleep(self) -> None:
        """The lid is closed: nothing happens here, and one of the clocks stands still."""
        if self.asleep_since_us is None:
            self._note_ends()
            self.freeze()
            self.asleep_since_us = self.world.now_us

    def wake(self) -> None:
        """The guard is the first to look at the clock."""
        if self.asleep_since_us is not None:
            self.slept_us += self.world.now_us - self.asleep_since_us
            self.asleep_since_us = None
            ran_us = dict(self.ran_us)
            self.act()
            self.ran_us = ran_us  # what is frozen now has not run since it fell asleep
            self.thaw()

    def main(self, us: int, call: Callable[..., object], *values: Any) -> None:
        """Have the daemon's main loop do something after some time: later if it hangs, never if it dies."""

        def run() -> None:
            if self.world.now_us < self.hung_until_us:
                self.main(self.hung_until_us - self.world.now_us + self.rng.randint(1, 3_000), call, *values)
            else:
                call(*values)

        self.soon(us, run)

    def _send(self, effect: fx.Send) -> None:
        """H-BARRED: a leader proves nothing to whom it has barred."""
        leadership, envelope = None if self.core is None else self.core.leadership, effect.envelope
        barred = () if leadership is None else leadership.contacts.barred
        if isinstance(envelope.message, ContactProof) and envelope.destination in barred:
            raise ViolationError("H-BARRED", f"{envelope.destination} gets a proof although it is barred")
        super()._send(effect)

    # --- the guard ------------------------------------------------------------------------------------------

    def hold(self, lines: dict[int, Line]) -> None:
        """The guard gets these lines."""
        for instance, line in lines.items():
            if line is None and self.world.promises.under_way(
                instance, self.world.book.states[-1].member(self.id).token
            ):
                raise ViolationError(
                    "H-FREE", f"instance {instance} gets no line, and a promise of {self.id} is under way"
                )
            self.guard.hold(str(instance), None if line is None else (line.raw_ns, line.boot_ns))
            if line is not None:
                self.last_lines[instance] = line  # also a nearer one: leases become shorter at times
        self.act()

    def relieve(self) -> None:
        """Another guard takes the place of one that does nothing: whatever had a line is frozen, since nobody knows it any more."""
        self._note_ends()
        before, self.guard, self.deaf = self.guard, Lines(), False
        for group, line in before.lines.items():
            self.guard.hold(group, None if line is None else (0, 0))
            self.guard.done(group, line is not None)
        self.world.look(self)

    def line_of(self, instance: int) -> Line:
        """Return what the guard has for an instance; a group that it doesn't know was never thawed, as behind a line."""
        line = self.guard.lines.get(str(instance), (0, 0))
        return None if line is None else Moment(*line)

    def act(self) -> None:
        """The guard looks at its clocks, and will again at the next line."""
        if self.asleep_since_us is not None or self.deaf:
            return
        now = self.moment()
        for group, freeze in self.guard.due(now.raw_ns, now.boot_ns):
            self._note_ends()
            self.pauses += freeze and self.executes(int(group))
            self.guard.done(group, freeze)
        left = self.guard.next_ns(now.raw_ns, now.boot_ns)
        if left is not None:
            self.world.after(left // 1_000 + 1 + self.rng.choice(LATE_US), self.act)
        self.world.look(self)

    def executes(self, instance: int) -> bool:
        """Whether its processes run. What nobody has thawed is frozen since its birth."""
        thawed = self.guard.frozen.get(str(instance)) is False
        return instance in self.containers and thawed and self.asleep_since_us is None

    def run(self, instance: int, epoch: int) -> None:
        """The program that starts a container is through; it may have taken its time."""
        if instance not in self.containers:
            self.containers[instance], self.born[instance] = epoch, self.world.seen
        self.world.look(self)

    def kill(self, instance: int) -> None:
        """Every process of it is killed, while it is frozen if it is."""
        self._note_ends()
        self.containers.pop(instance, None)
        self.guard.drop(str(instance))

    def _note_ends(self) -> None:
        for instance in self.containers:
            if self.executes(instance):
                self.ran_us[instance] = self.world.now_us
