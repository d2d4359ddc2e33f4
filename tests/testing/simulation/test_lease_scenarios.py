"""The scenarios of docs/ha.md 8, by their numbers: one fault at a chosen moment, with the daemon's own lengths of time, and what a user sees of it.

Time is virtual. The invariants are looked at after every step, as in the runs from seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from msgspec.structs import replace

from incus_actors.consensus.core import events as ev
from incus_actors.consensus.core.types import EntryKind
from incus_actors.domain.leases.holder import LIMIT_MS
from incus_actors.domain.leases.leases import LEASE_MS
from incus_actors.domain.leases.settings import BOOT_GRACE_MS, LINGER_MS
from incus_actors.model.transaction import Transaction
from incus_actors.state.codec import encode_transaction
from incus_actors.state.transactions import leases as transactions
from incus_actors.testing.simulation.leases.book import NOW
from incus_actors.testing.simulation.leases.box import Box
from incus_actors.testing.simulation.leases.world import LeasePlan, LeaseWorld, draw_lease_plan
from incus_actors.testing.simulation.plan import DiskPlan, NetworkPlan

LAN = NetworkPlan(200, 100, loss=0, duplicate=0, late=0, ordered=True, buffered=0, notice_lost=0, notice_us=1000)
SSD = DiskPlan(1000, 500, tail=0, apply_us=200, lost_on_crash=0.5, snapshot_fails=0)
GOAL_S = 5.0  #: from a death until all of its instances run elsewhere


class Scene:
    """Members with three protected instances each. `owner` is a follower, `its` are its instances."""

    def __init__(self, members: int, *, lease_ms: int = LEASE_MS, boot_grace_ms: int = BOOT_GRACE_MS) -> None:
        plan = replace(draw_lease_plan(1).plan, voters=members, network=LAN, disk=SSD, drift_ppm=0, events=())
        limit_ms = max(LIMIT_MS, lease_ms + 2000)
        wanted = LeasePlan(plan, 3 * members, lease_ms, limit_ms=limit_ms, boot_grace_ms=boot_grace_ms, punctual=True)
        self.world = world = LeaseWorld(wanted)
        world.chaos = False
        self.until(self.protected, 10)
        self.wait(1)
        self.leader = next(box for box in world.boxes() if box is world.leader())
        self.owner, self.third, *_ = (box for box in world.boxes() if box is not self.leader)
        self.its = set(self.owner.containers)
        self.pauses_before = sum(box.pauses for box in world.boxes())

    def wait(self, seconds: float) -> None:
        self.world.run_until(self.world.now_us + int(seconds * 1e6))

    def until(self, true: Callable[[], object], within_s: float) -> None:
        end_us = self.world.now_us + within_s * 1e6
        while not true():
            assert self.world.now_us < end_us, f"not within {within_s} s"
            self.wait(0.001)

    def runs(self, box: Box) -> set[int]:
        return {instance for instance in box.containers if box.executes(instance)}

    def all_run(self, *, but_on: tuple[Box, ...] = ()) -> bool:
        found = [instance for box in self.world.boxes() if box not in but_on for instance in self.runs(box)]
        return sorted(found) == list(self.world.instances)

    def protected(self) -> bool:
        rows = self.world.book.states[-1].instances
        return self.all_run() and all(one in rows and rows[one].current for one in self.world.instances)

    def is_lost(self, box: Box) -> bool:
        return self.world.book.states[-1].member(box.id).lost

    def pairs(self, box: Box, *others: Box) -> list[tuple[int, int]]:
        """Both ways between a member and these, or all others."""
        ids = [other.id for other in others or self.world.boxes() if other is not box]
        return [pair for other in ids for pair in ((box.id, other), (other, box.id))]

    def cut(self, pairs: list[tuple[int, int]], seconds: float) -> None:
        self.world.network.cut(pairs)
        self.wait(seconds)
        self.world.network.mend(pairs)

    def outcome(self) -> str:
        """Return what the fault has cost, once everything runs and is protected again."""
        self.until(self.protected, 15)
        self.wait(5)
        assert self.protected()
        if self.world.lives:
            return "restart"
        return "pause" if sum(box.pauses for box in self.world.boxes()) > self.pauses_before else "nothing"


@pytest.fixture
def scenes() -> Iterator[Callable[..., Scene]]:
    made: list[Scene] = []

    def make(members: int = 3, **options: int) -> Scene:
        made.append(Scene(members, **options))
        return made[-1]

    yield make
    for one in made:
        one.world.close()


@pytest.fixture
def scene(scenes: Callable[..., Scene]) -> Scene:
    return scenes()


def unbound(scene: Scene) -> None:
    """Return when the owner's copies have fallen so far behind that they count no more."""
    scene.world.stalled.update(dict.fromkeys(scene.its, 10**12))
    scene.until(lambda: not any(scene.world.book.states[-1].instances[one].current for one in scene.its), 10)
    scene.wait(1)


def power_off(*boxes: Box) -> None:
    for box in boxes:
        box.stop(power=True, silent=True)


@pytest.mark.parametrize(
    ("members", "who"), [(3, ["owner"]), (3, ["leader"]), (5, ["leader", "owner"])], ids=["1", "2", "3"]
)
def test_1_to_3_a_power_cut(scenes: Callable[..., Scene], members: int, who: list[str]) -> None:
    scene = scenes(members)
    scene.until(lambda: all(len(row.current) == 2 for row in scene.world.book.states[-1].instances.values()), 5)
    dead = [getattr(scene, name) for name in who]
    theirs = {instance for box in dead for instance in box.containers}
    power_off(*dead)
    scene.until(scene.all_run, GOAL_S)
    assert set(scene.world.lives) == theirs


def test_4_all_lose_power_and_one_boots_100_s_later(scene: Scene) -> None:
    power_off(*scene.world.boxes())
    scene.leader.start()
    scene.third.start()
    scene.wait(100)
    scene.owner.start()
    assert scene.outcome() != "restart"
    assert scene.runs(scene.owner) == scene.its


def test_5_all_lose_power_and_one_never_returns(scenes: Callable[..., Scene]) -> None:
    scene = scenes(boot_grace_ms=20_000)
    power_off(*scene.world.boxes())
    scene.leader.start()
    scene.third.start()
    scene.wait(20)
    assert not scene.world.lives
    scene.until(scene.all_run, GOAL_S)


@pytest.mark.parametrize(
    ("seconds", "outcomes"),
    [
        (1, {"nothing"}),
        (2.9, {"pause"}),
        (3.2, {"pause", "restart"}),
        (5, {"restart"}),
        (60, {"restart"}),
    ],
)
def test_6_the_link_of_an_owner_is_cut(scene: Scene, seconds: float, outcomes: set[str]) -> None:
    scene.cut(scene.pairs(scene.owner), seconds)
    assert scene.outcome() in outcomes


@pytest.mark.parametrize(("seconds", "outcomes"), [(2, {"nothing"}), (2.95, {"pause"})])
def test_6_a_short_cut_costs_little_whenever_it_begins(scene: Scene, seconds: float, outcomes: set[str]) -> None:
    for number in range(100):
        scene.cut(scene.pairs(scene.owner), seconds)
        scene.wait(1.5 + number * 0.007)
    assert scene.outcome() in outcomes


@pytest.mark.parametrize("way", ["it can't send", "it can't hear", "it reaches all but the leader"])
def test_7_and_8_a_link_is_half_cut(scene: Scene, way: str) -> None:
    both = scene.pairs(scene.owner)
    pairs = {"it can't send": both[::2], "it can't hear": both[1::2]}.get(way, scene.pairs(scene.owner, scene.leader))
    scene.world.network.cut(pairs)
    scene.wait(LEASE_MS / 1000 + 0.5)
    scene.until(scene.all_run, 10)
    scene.world.network.mend(pairs)
    assert scene.outcome() == "restart"


def test_9_copies_do_not_get_through(scene: Scene) -> None:
    """It gives up its protection, and then not even a cut freezes it."""
    unbound(scene)
    scene.cut(scene.pairs(scene.owner), 10)
    scene.world.stalled.clear()
    assert scene.outcome() == "nothing"


def test_10_the_switch_is_off_for_a_minute(scene: Scene) -> None:
    scene.cut([*scene.pairs(scene.owner), *scene.pairs(scene.leader, scene.third)], 60)
    assert scene.outcome() == "pause"


def test_11_a_link_flaps_every_two_seconds(scene: Scene) -> None:
    for _ in range(15):
        scene.cut(scene.pairs(scene.owner), 2)
        scene.wait(2)
    assert scene.outcome() == "nothing"


def test_12_an_owner_dies_after_ten_leaders_in_ten_seconds(scene: Scene) -> None:
    for number in range(10):
        old, new = (scene.third, scene.leader) if number % 2 else (scene.leader, scene.third)
        scene.world.ask(old, lambda key, new=new: ev.Transfer(key, new.id))
        scene.wait(1)
        assert scene.world.leader() is new
    assert all(not box.pauses for box in scene.world.boxes())
    power_off(scene.owner)
    scene.until(scene.all_run, GOAL_S)


@pytest.mark.parametrize(("seconds", "outcome"), [(0.5, "nothing"), (10, "restart")], ids=["13", "14"])
def test_13_and_14_the_daemon_is_killed(scene: Scene, seconds: float, outcome: str) -> None:
    scene.owner.stop()
    scene.wait(seconds)
    scene.owner.start()
    assert scene.outcome() == outcome


@pytest.mark.parametrize(("seconds", "outcomes"), [(1, {"nothing"}), (3, {"pause", "restart"}), (10, {"restart"})])
def test_15_the_daemon_is_stopped(scene: Scene, seconds: float, outcomes: set[str]) -> None:
    scene.owner.freeze()
    scene.wait(seconds)
    scene.owner.thaw()
    assert scene.outcome() in outcomes


def test_16_the_main_loop_of_an_owner_hangs(scene: Scene) -> None:
    scene.owner.hung_until_us = 10**12
    scene.until(lambda: scene.all_run(but_on=(scene.owner,)), GOAL_S)


def test_17_the_main_loop_of_the_leader_hangs(scene: Scene) -> None:
    """Proofs come from the core. Its own instances wait for their lines."""
    scene.leader.hung_until_us = scene.world.now_us + 5_000_000
    scene.wait(5)
    assert scene.outcome() == "pause"
    assert (scene.owner.pauses, scene.third.pauses) == (0, 0)


@pytest.mark.parametrize("back", [True, False], ids=["18", "19"])
def test_18_and_19_a_planned_restart(scene: Scene, back: bool) -> None:
    scene.world.lease_ms = LINGER_MS
    soon = lambda: scene.owner.moment().plus(LINGER_MS - 1500)  # noqa: E731
    scene.until(lambda: all(scene.owner.last_lines[one].is_ahead_of(soon()) for one in scene.its), 5)
    scene.owner.stop()
    scene.world.lease_ms = LEASE_MS
    scene.wait(6)
    assert scene.runs(scene.owner) == scene.its
    if back:
        scene.owner.start()
        assert scene.outcome() == "nothing"
    else:
        scene.until(lambda: scene.all_run(but_on=(scene.owner,)), GOAL_S)


def test_20_and_21_the_guard_is_killed_or_stopped(scene: Scene) -> None:
    guard, scene.owner.deaf = scene.owner.guard, True
    scene.until(lambda: scene.owner.guard is not guard, 1)
    assert scene.outcome() != "restart"


def test_22_guard_and_daemon_are_killed_and_the_next_daemon_reaches_nobody(scene: Scene) -> None:
    """Without a next daemon only the kernel's rules for its network are left: tests/drivers/test_guard.py."""
    scene.owner.deaf = True
    scene.owner.stop()
    scene.world.network.cut(scene.pairs(scene.owner))
    scene.wait(0.5)
    scene.owner.start()
    assert not scene.runs(scene.owner)
    scene.until(lambda: scene.all_run(but_on=(scene.owner,)), GOAL_S)


def test_26_a_machine_sleeps_for_ten_seconds(scene: Scene) -> None:
    scene.owner.sleep()
    scene.wait(10)
    scene.owner.wake()
    assert not scene.runs(scene.owner)
    assert scene.outcome() == "restart"


def test_27_wall_clocks_jump(scene: Scene) -> None:
    for step_ms in (3_600_000, -7_200_000):
        scene.owner.wall_offset_ms += step_ms
        scene.leader.wall_offset_ms -= step_ms
        scene.wait(4)
    assert scene.outcome() == "nothing"
    power_off(scene.owner)
    scene.until(scene.all_run, GOAL_S)


def test_29_the_leader_dies_when_leases_have_become_shorter(scenes: Callable[..., Scene]) -> None:
    scene = scenes(5, lease_ms=10_000)
    scene.world.lease_ms, scene.owner.hung_until_us = 2_000, 10**12
    scene.world.network.cut(scene.pairs(scene.owner))
    power_off(scene.leader)
    scene.wait(6)
    assert scene.runs(scene.owner) == scene.its, "it has what it was allowed before"
    scene.until(lambda: scene.all_run(but_on=(scene.owner,)), 10)


@pytest.mark.parametrize("moment", ["lost", "one is given", "all are given", "one has begun", "all run"])
def test_30_and_31_an_owner_is_back_in_the_middle(scene: Scene, moment: str) -> None:
    def gone() -> set[int]:
        return {one for one in scene.its if scene.world.book.owners[-1][one] != scene.owner.id}

    moments = {
        "lost": lambda: scene.is_lost(scene.owner),
        "one is given": gone,
        "all are given": lambda: gone() == scene.its,
        "one has begun": lambda: scene.world.lives,
        "all run": lambda: scene.all_run(but_on=(scene.owner,)),
    }
    scene.world.network.cut(scene.pairs(scene.owner))
    scene.until(moments[moment], GOAL_S)
    scene.world.network.mend_all()
    scene.outcome()
    assert not scene.is_lost(scene.owner)
    assert scene.runs(scene.owner) == scene.its - gone(), "what was not given away goes on where it is"


def test_30_a_member_that_was_lost_comes_back_as_the_leader(scene: Scene) -> None:
    """Nobody took it back, since that is the leader's business: it was shown as offline for as long as it led."""
    power_off(scene.owner)
    scene.until(lambda: scene.is_lost(scene.owner), GOAL_S)
    scene.leader.hung_until_us = 10**12
    scene.owner.start()
    scene.wait(2)
    scene.world.ask(scene.leader, lambda key: ev.Transfer(key, scene.owner.id))
    scene.until(lambda: scene.world.leader() is scene.owner, 2)
    assert scene.is_lost(scene.owner)
    scene.until(lambda: not scene.is_lost(scene.owner), 2)


def arrives_late(scene: Scene, transaction: Transaction) -> None:
    """Return when it is applied, or refused."""
    last = scene.world.book.last
    scene.world.propose(scene.leader, EntryKind.SQL, encode_transaction(transaction), "late")
    scene.until(lambda: scene.world.book.last > last, 1)
    scene.wait(0.1)


def test_30_a_decision_of_the_leader_arrives_when_the_owner_is_back(scene: Scene) -> None:
    owner, instance = scene.owner, min(scene.its)
    assert scene.leader.core is not None
    term = scene.leader.core.term
    arrives_late(scene, transactions.take_back(owner.id, 0, term))
    arrives_late(scene, transactions.give_of_lost(instance, owner.id, scene.third.id, 0, 0, term))
    assert scene.runs(owner) == scene.its


@pytest.mark.parametrize("fault", ["dies before", "dies after", "sleeps after"], ids=["32 before", "32 after", "33"])
def test_32_and_33_the_new_owner_fails_around_its_beginning(scenes: Callable[..., Scene], fault: str) -> None:
    """What has begun and has no current copy yet waits for its member."""
    scene = scenes(5)
    world, instance = scene.world, min(scene.its)
    scene.until(lambda: len(world.book.states[-1].instances[instance].current) == 2, 5)
    power_off(scene.owner)
    scene.until(lambda: world.book.states[-1].instances[instance].given, GOAL_S)
    if fault != "dies before":
        scene.until(lambda: instance in world.lives, 1)
    new = next(box for box in world.boxes() if box.id == world.book.owners[-1][instance])
    new.freeze() if fault == "sleeps after" else power_off(new)
    scene.wait(10)
    assert any(box.executes(instance) for box in world.boxes()) == (fault == "dies before")
    for box in (new, scene.owner):
        box.thaw()
        box.start()
    assert scene.outcome() == "restart"


def test_34_an_instance_is_restarted_while_a_promise_is_undecided(scene: Scene) -> None:
    world, instance = scene.world, min(scene.its)
    unbound(scene)
    world.stalled.clear()
    scene.until(lambda: world.promises.under_way(instance, world.book.states[-1].member(scene.owner.id).token), 2)
    scene.owner.kill(instance)
    scene.until(lambda: scene.owner.executes(instance), 1)
    assert scene.owner.line_of(instance) is not None
    scene.cut(scene.pairs(scene.owner), 10)
    assert scene.outcome() == "restart"


def test_35_a_promise_of_a_daemon_that_has_died_arrives_five_seconds_later(scene: Scene) -> None:
    """Its successor has freed the instance by then. The token of the dead one comes once more, too."""
    world, instance, owner = scene.world, min(scene.its), scene.owner
    unbound(scene)
    token = world.book.states[-1].member(owner.id).token
    owner.stop()
    owner.start()
    scene.wait(5)
    assert owner.line_of(instance) is None
    owner.hung_until_us = 10**12
    arrives_late(scene, transactions.exchange_token(owner.id, "", token, LEASE_MS))
    arrives_late(scene, transactions.make_current(instance, owner.id, 0, token, scene.third.id, NOW))
    assert not world.book.states[-1].instances[instance].current


def test_37_copies_fall_behind_and_catch_up(scene: Scene) -> None:
    unbound(scene)
    scene.wait(60)
    scene.world.stalled.clear()
    assert scene.outcome() == "nothing"


def test_42_the_member_that_was_to_go_on_dies_too(scenes: Callable[..., Scene]) -> None:
    scene = scenes(5)
    world, instance = scene.world, min(scene.its)
    scene.until(lambda: all(len(row.current) == 2 for row in world.book.states[-1].instances.values()), 5)
    holder = next(box for box in world.boxes() if box.id in world.book.states[-1].instances[instance].current)
    power_off(scene.owner, holder)
    scene.until(lambda: any(box.executes(instance) for box in world.boxes()), GOAL_S)
