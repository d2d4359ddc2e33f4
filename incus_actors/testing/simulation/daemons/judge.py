"""What must hold at every moment of a world of daemons, by what is on disks, in kernels, and in the newest committed rows (docs/ha.md 8).

Owns H-ONE, H-BEGIN, H-LIMIT, H-BASE, H-KEEP, H-CHAIN and the first half of H-PLAN; told of every change by kernels, disks and appliers. Must never
ask a daemon what it believes.
"""

from __future__ import annotations

from collections import Counter
from itertools import combinations
from typing import TYPE_CHECKING

from msgspec import Struct

from incus_actors.domain.leases.settings import Settings, settings
from incus_actors.domain.members import MemberState
from incus_actors.state.apply import Batch
from incus_actors.state.database import Database
from incus_actors.state.queries import config, plans
from incus_actors.state.queries.plans import PlanRow
from incus_actors.testing.simulation.daemons.disks import Content, Volume

if TYPE_CHECKING:
    from incus_actors.testing.simulation.daemons.machine import Machine
    from incus_actors.testing.simulation.daemons.world import World

#: A member that nothing has happened to for so long is asked by the leader, and answers with what it had a little earlier
CALM_US, ASKED_US = 6_000_000, 1_000_000
#: After so long the leader knows that a member is there again
BACK_US = 2_000_000

_INSTANCES = (
    "SELECT i.id, i.name, i.node_id, IFNULL(h.epoch, 0), IFNULL(h.phase, ''), c.value FROM instances i"
    " LEFT JOIN ha_instances h ON h.instance_id = i.id"
    " LEFT JOIN instances_config c ON c.instance_id = i.id AND c.key = 'volatile.last_state.power' ORDER BY i.id"
)
_MEMBERS = "SELECT n.id, n.name, n.state, IFNULL(h.lost, 0) FROM nodes n LEFT JOIN ha_members h ON h.node_id = n.id"


class Row(Struct, frozen=True):
    """An instance. `copies`: who has one → its state."""

    name: str
    owner: Machine
    epoch: int
    given: bool
    to_run: bool
    copies: dict[Machine, str]

    @property
    def current(self) -> list[Machine]:
        """Who could take it over."""
        return [machine for machine, state in self.copies.items() if state == "current"]


class Life(Struct):
    """An instance on one owner, from BEGIN on. `lost_us`: of the life before it; `taken`: it is given away against its owner's will."""

    machine: Machine
    volume: Volume
    first: Content
    lost_us: int = 0
    taken: bool = False


class Judge:
    """`rows`, `states`, `lost` and `plans` are as of entry `index`. `deleted`: instances that a user has asked to be."""

    def __init__(self, world: World, index: int) -> None:
        self._world, self._fail = world, world.loop.fail
        self.index = index
        self.rows: dict[int, Row] = {}
        self.states: dict[Machine, MemberState] = {}
        self.lost: list[Machine] = []
        self.plans: list[PlanRow] = []
        self.lives: dict[int, list[Life]] = {}
        self.deleted: set[int] = set()
        self.settings = Settings()
        self._machines: dict[int, Machine] = {}

    def id_of(self, name: str) -> int:
        """Return the id of an instance."""
        return next(one for one, row in self.rows.items() if row.name == name)

    def machine_of(self, member_id: int) -> Machine | None:
        """Return whose id that is, or was."""
        return self._machines.get(member_id)

    def running_on(self, instance: int) -> list[Machine]:
        """Return where an instance executes. What a freezer that has refused lets run counts only while its frames pass."""
        return [
            machine
            for machine in self._world.machines
            for one in machine.kernel.containers.values()
            if one.volume.content.instance == instance
            and machine.kernel.executes(one)
            and (not machine.kernel.has_refused or machine.kernel.is_reachable(one))
        ]

    # --- rows -----------------------------------------------------------------------------------------------

    def applied(self, batch: Batch, database: Database) -> None:
        """A member has applied entries."""
        if batch.position.index > self.index:
            self.index = batch.position.index
            if batch.topics - {"warnings"}:
                self.read(database)

    def read(self, database: Database) -> None:
        """Take in the newest rows."""
        named = {machine.name: machine for machine in self._world.machines}
        members = database.query(_MEMBERS)
        self._machines |= {row[0]: named[row[1]] for row in members}
        self.states = {named[row[1]]: MemberState(row[2]) for row in members}
        self.lost = [named[row[1]] for row in members if row[3]]
        self.plans, self.settings = plans.plans(database), settings(config.global_config(database))
        before, self.rows = self.rows, {}
        for one, name, owner, epoch, phase, power in database.query(_INSTANCES):
            self.rows[one] = Row(name, self._machines[owner], epoch, phase == "given", power == "RUNNING", {})
        for one, member, state in database.query("SELECT instance_id, node_id, state FROM ha_copies ORDER BY 1, 2"):
            self.rows[one].copies[self._machines[member]] = state
        for one, row in self.rows.items():
            if row != before.get(one):
                self._world.note(f"{row}")
                self._changed(one, before.get(one), row)
        steps = Counter(plan.subject_id for plan in self.plans if plan.subject == "instance")
        if max(steps.values(), default=0) > 1:
            self._fail("H-PLAN", f"an instance is in two plans: {self.plans}")
        self.look()
        self.chains()

    def _changed(self, instance: int, before: Row | None, row: Row) -> None:
        lives, volume = self.lives.setdefault(instance, []), row.owner.disk.volumes.get(("container", row.name))
        if not lives or before is None:
            if volume is not None:
                lives.append(Life(row.owner, volume, volume.first))
        elif row.given:
            if not before.given and before.owner in self.lost and not self._is_moved(instance):
                lives[-1].taken = True
                self._taken(instance, before, row.owner)
            elif before.given and row.owner not in (before.owner, lives[-1].machine):
                lives[-1].taken |= not self._world.is_calm(lives[-1].machine, BACK_US)  # else it goes back
        elif before.given or before.owner is not row.owner:
            if volume is None:
                self._fail("H-BASE", f"{row.owner} begins {row.name} without a volume")
            else:
                lives.append(self._begun(row, lives[-1], volume))

    def _is_moved(self, instance: int) -> bool:
        return any(plan.kind == "instance.move" and plan.subject_id == instance for plan in self.plans)

    def _taken(self, instance: int, before: Row, target: Machine) -> None:
        """H-BASE: nobody whom the leader could ask has a newer copy."""
        world, now_us = self._world, self._world.loop.now_us
        leader = world.leader()

        def newest(machine: Machine, by_us: int) -> int:
            there = machine.disk.generations.values()
            return max(
                (g.content.number for g in there if g.content.instance == instance and g.made_us <= by_us), default=0
            )

        for other in before.current if leader is not None and world.is_calm(leader, CALM_US) else ():
            asked = world.is_calm(other, CALM_US) and self.states[other] == MemberState.CREATED
            if asked and newest(other, now_us - ASKED_US) > newest(target, now_us):
                self._fail("H-BASE", f"{before.name} goes to {target}, and {other} has a newer copy")

    def _begun(self, row: Row, last: Life, volume: Volume) -> Life:
        """H-BASE: it begins with something that the last owner had, and with all of it if that one gave it away. H-LIMIT."""
        lacks = last.volume.content.since(volume.content)
        if lacks is None or not volume.content.includes(last.first):
            self._fail("H-BASE", f"{row.owner} begins {row.name} with what is not of its life on {last.machine}")
        elif lacks and not last.taken:
            self._fail("H-BASE", f"{row.name} was moved to {row.owner}, and lacks {len(lacks)} writes")
        lost_us = lacks[0].at_us - lacks[-1].at_us if lacks else 0
        if lost_us > self.settings.limit_ms * 1000:
            self._fail("H-LIMIT", f"{row.name} loses {lost_us // 1000} ms")
        return Life(row.owner, volume, volume.content, lost_us)

    # --- machines -------------------------------------------------------------------------------------------

    def look(self) -> None:
        """H-ONE, H-BEGIN."""
        for instance in self.lives:
            row, places = self.rows.get(instance), self.running_on(instance)
            if len(places) > 1:
                self._fail("H-ONE", f"instance {instance} runs on {places}")
            elif places and (row is None or row.given or row.owner is not places[0]):
                self._fail("H-BEGIN", f"instance {instance} runs on {places[0]}, the rows say {row}")

    def put_aside(self, machine: Machine, volume: Volume) -> None:
        """A root volume has become a custom one."""
        volume.kept_us = self._world.loop.now_us
        self._check_left(machine, volume)

    def removed(self, machine: Machine, volume: Volume) -> None:
        """H-KEEP: what was written to it is in a later life, or was kept for as long as the server says."""
        content = volume.content
        if content.instance in self.deleted or not self._check_left(machine, volume):
            return
        if content is volume.first or any(life.first.includes(content) for life in self.lives[content.instance]):
            return
        kept_ms = None if volume.kept_us is None else (self._world.loop.now_us - volume.kept_us) // 1000
        if kept_ms is None or kept_ms < self.settings.keep_ms - 2000:  # its row is older, and has whole seconds
            self._fail(
                "H-KEEP", f"{machine} removes what only it has of instance {content.instance}, kept: {kept_ms} ms"
            )

    def _check_left(self, machine: Machine, volume: Volume) -> bool:
        """H-KEEP: nobody touches the volume of the last life before the next has begun. Return whether the instance has had any."""
        lives = self.lives.get(volume.content.instance)
        if lives and lives[-1].volume is volume:
            self._fail("H-KEEP", f"{machine} gives up its volume of instance {volume.content.instance} too early")
        return bool(lives)

    def chains(self) -> None:
        """H-CHAIN: any two members with an instance or a copy of it have a generation in common, or one of them is seeding."""
        names: dict[tuple[int, Machine], set[str]] = {}
        for machine in self._world.machines:
            for name, kept in machine.disk.generations.items():
                if kept.synced:
                    names.setdefault((kept.content.instance, machine), set()).add(name)
        for instance, row in self.rows.items():
            have = [
                row.owner,
                *(one for one, state in row.copies.items() if state != "seeding" and one is not row.owner),
            ]
            for one, other in combinations(have if instance not in self.deleted else (), 2):
                if names.get((instance, one), set()).isdisjoint(names.get((instance, other), ())):
                    self._fail("H-CHAIN", f"{one} and {other} have no generation of {row.name} in common")
