"""The scenarios of docs/ha.md 8 that need kernels, disks or plans, by their numbers: whole daemons, and one fault at a chosen moment.

Time is virtual. The invariants are looked at after every step, as in the runs from seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from incus_actors.domain.generations import newest
from incus_actors.domain.leases.concerns import Concern
from incus_actors.domain.members import MemberState
from incus_actors.errors import ConflictError, MemberError
from incus_actors.model.instances import InstancePatch
from incus_actors.model.transaction import NOTHING
from incus_actors.testing.simulation.daemons import disks, users
from incus_actors.testing.simulation.daemons.kernel import Container
from incus_actors.testing.simulation.daemons.machine import Machine
from incus_actors.testing.simulation.daemons.nemesis import come_to_rest
from incus_actors.testing.simulation.daemons.network import BREAKS_S
from incus_actors.testing.simulation.daemons.world import Shape, World

ONE = Shape(3, (2,), 1)  #: c1 on m2, with a copy on m1
TWO_COPIES = Shape(3, (2,), 2)
SIX = Shape(3, (2,) * 6, 1)
GOAL_S = 5.0  #: from a death until all of its instances run elsewhere
REST_S = 15.0


@contextmanager
def cluster(shape: Shape) -> Iterator[tuple[World, Machine, Machine, Machine]]:
    """Give it with its members when m1 leads, everything is protected, and all copies have followed once."""
    with World(shape) as world:
        world.until(world.leader, 5)
        if (leader := world.leader()) is not world.machines[0]:
            assert world.do(leader, lambda parts: parts.consensus.transfer_leadership(1))
        world.until(lambda: world.protected() and len(world.sent) >= len(shape.homes) * shape.copies, 5)
        world.wait(0.3)
        yield world, *world.machines


def container(machine: Machine) -> Container:
    return machine.kernel.containers["c1"]


def places(world: World) -> list[str]:
    """Where each instance runs."""
    return [machine.name for one in world.judge.rows for machine in world.judge.running_on(one)]


def warned(world: World, concern: Concern) -> list[str]:
    sql = "SELECT n.name FROM warnings w JOIN nodes n ON n.id = w.node_id WHERE w.type_code = ? AND w.status <> 3"
    return [row[0] for row in world.machines[0].daemon.parts.database.query(sql, (int(concern),))]


def follows(world: World, copy: Machine, within_s: float = 5) -> None:
    """Return when a copy has what c1 has written by now."""
    now, there = world.judge.lives[1][-1].volume.content, copy.disk
    world.until(lambda: any(one.synced and one.content.includes(now) for one in there.generations.values()), within_s)


def whole_ones(world: World) -> int:
    """How often more than a difference has travelled."""
    return sum(not before for _, before in world.sent)


def test_23_the_firewall_is_flushed_every_second() -> None:
    """The table is there again with the next lease: then the kernel cuts the network even if guard and daemon are killed together."""
    with cluster(ONE) as (world, _, owner, _):
        for _ in range(3):
            owner.kernel.live = None
            world.wait(1)
            assert owner.kernel.live
            assert owner.kernel.is_reachable(container(owner))
        assert len(world.judge.lives[1]) == 1
        owner.kernel.guard = None
        owner.kill()
        world.until(lambda: not owner.kernel.is_reachable(container(owner)), 3.2)
        assert world.judge.rows[1].owner is owner, "before anybody else has it"


def test_24_the_freezer_refuses() -> None:
    """Its frames pass no more when another member begins it, and it is frozen as soon as that can be done."""
    with cluster(ONE) as (world, _, owner, _):
        owner.kernel.refuses = True
        mend = world.cut(owner)
        world.until(lambda: places(world) == ["m1"], GOAL_S)
        assert owner.kernel.executes(container(owner))
        owner.kernel.refuses = False
        world.wait(0.021)
        assert not owner.kernel.executes(container(owner))
        mend()
        come_to_rest(world, REST_S)


def test_25_the_root_of_a_container_thaws_its_own_group() -> None:
    with cluster(ONE) as (world, _, owner, _):
        world.cut(owner)
        for _ in range(50):
            owner.kernel.set_frozen(container(owner).group, False)
            world.wait(0.1)
        assert places(world) == ["m1"]


def test_28_a_clock_runs_half_a_percent_fast() -> None:
    with cluster(ONE) as (world, _, owner, _):
        world.idle.add(1)
        owner.set_rate(1.005)
        world.until(lambda: not world.judge.rows[1].current, 90)
        world.wait(3)
        assert warned(world, Concern.CLOCK) == ["m2"]
        world.cut(owner)
        world.wait(GOAL_S)
        assert places(world) == ["m2"]


@pytest.mark.parametrize("then", ["it goes on", "it is cut off"])
def test_36_a_member_loses_its_database_while_its_containers_run(then: str) -> None:
    """Under its new id it has never asked the leader, who has led for longer than anybody is waited for."""
    with cluster(ONE) as (world, leader, owner, _):
        world.wait(3)
        running = container(owner)
        owner.kill()
        world.wait(0.2)
        users.rejoin(world, owner, leader)
        if then == "it is cut off":
            world.cut(owner)
            world.until(lambda: places(world) == ["m1"], GOAL_S)
        else:
            world.wait(GOAL_S)
            assert (owner.daemon.consensus.member_id, places(world), container(owner)) == (4, ["m2"], running)
            follows(world, leader)


def test_38_the_disk_of_the_target_is_full_and_then_free() -> None:
    with cluster(ONE) as (world, copy, owner, _):
        copy.disk.full = True
        world.until(lambda: not world.judge.rows[1].current, 10)
        (said,) = world.do(copy, lambda parts: parts.services.protection.status.shown())["instances"]
        assert (said["goes_to"], said["copies"][0]["problem"]) == ("", 'the disk of storage pool "local" on m1 is full')
        copy.disk.full = False
        world.until(world.protected, 10)
        assert (whole_ones(world), len(world.judge.lives[1])) == (0, 1)
        users.die_as_rehearsed(world, owner, copy)


def test_39_a_stream_breaks_at_every_frame() -> None:
    with cluster(ONE) as (world, copy, owner, _):
        for frame in range(1, 6):  # the head, two pieces, the end of the generation and of the stream
            world.network.breaks_at = frame
            world.until(lambda: not world.network.breaks_at, 2)
            world.wait(0.3)
            follows(world, copy)
        assert whole_ones(world) == 0
        users.die_as_rehearsed(world, owner, copy)


def test_40_a_copy_is_changed_by_hand() -> None:
    """Nothing is built on it: the copy comes whole."""
    with cluster(ONE) as (world, copy, owner, _):
        there, before = copy.disk.generations, world.judge.lives[1][-1].volume.content
        name = newest(there)
        there[name] = replace(there[name], content=world.written(1, None), changed=True)
        world.until(lambda: whole_ones(world), 10)
        follows(world, copy)
        world.wait(0.1)
        users.die_as_rehearsed(world, owner, copy)
        assert world.judge.lives[1][-1].first.includes(before)


def test_41_snapshots_and_other_changes_while_copies_follow() -> None:
    with cluster(ONE) as (world, copy, owner, _):
        larger = InstancePatch(devices={"root": {"type": "disk", "path": "/", "pool": "local", "size": "2GiB"}})
        wishes: list[Callable[[], users.Request]] = [
            lambda: users.snapshot(world, 1, "create", "s1"),
            lambda: users.snapshot(world, 1, "create", "s2"),
            lambda: users.snapshot(world, 1, "restore", "s1"),
            lambda: world.ask(owner, lambda p: p.services.instances.snapshots.rename("default", "c1", "s1", "s3")),
            lambda: users.snapshot(world, 1, "delete", "s2"),
            lambda: world.ask(owner, lambda parts: parts.services.instances.life.patch("default", "c1", larger)),
            lambda: users.change_state(world, 1, "stop"),
            lambda: users.rename(world, 1, "web"),
            lambda: users.change_state(world, 1, "start"),
        ]
        for wish in wishes:
            sent = len(world.sent)
            world.loop.run(1, lambda sent=sent: len(world.sent) > sent)
            task = wish().task
            world.until(task.done, 2)
            task.result()
        world.wait(0.3)
        follows(world, copy)
        kept = dict(world.judge.lives[1][-1].volume.snapshots)
        users.die_as_rehearsed(world, owner, copy)
        assert copy.disk.volumes["container", "web"].snapshots == kept == {"s3": kept["s3"]}
        assert whole_ones(world) == 0
        world.until(lambda: not world.judge.plans, 1)
        world.until(users.change_state(world, 1, "stop").task.done, 2)
        world.until(users.delete(world, 1).task.done, 2)
        owner.start()
        world.until(lambda: not any(one.disk.generations or one.disk.volumes for one in world.machines), 10)


def test_42_the_newer_copy_goes_on() -> None:
    with cluster(TWO_COPIES) as (world, behind, owner, _):
        behind.disk.full = True
        world.wait(2)
        users.die_as_rehearsed(world, owner, behind)
        assert places(world) == ["m3"]


def test_43_taken_over_and_back_ten_times() -> None:
    """Only differences travel, and what each life wrote after its last copy is kept."""
    with cluster(ONE) as (world, *_):
        for _ in range(10):
            old = world.judge.rows[1].owner
            mend = world.cut(old)
            world.until(lambda old=old: places(world) not in ([], [old.name]), GOAL_S)
            mend()
            world.until(world.protected, 10)
        kept = [name for one in world.machines for kind, name in one.disk.volumes if kind == "custom"]
        assert (len(world.judge.lives[1]), len(kept), whole_ones(world)) == (11, 10, 0)


def evacuated(world: World, machine: Machine) -> None:
    come_to_rest(world, REST_S)
    world.until(world.all_run, GOAL_S)
    assert machine.name not in places(world)
    assert len(places(world)) == len(world.shape.homes)
    assert world.judge.states[machine] == MemberState.EVACUATED


@pytest.mark.parametrize("step", ["waiting", "copying", "last", "given", "begun"])
@pytest.mark.parametrize("who", ["leader", "owner's daemon", "owner", "target's daemon", "target"])
def test_44_somebody_dies_in_a_step_of_an_evacuation(who: str, step: str) -> None:
    with cluster(SIX) as (world, leader, owner, target):
        judge = world.judge
        one = next(one for one, row in judge.rows.items() if row.current == [target])
        steps = {
            "waiting": lambda: judge.plans,
            "copying": lambda: any(plan.kind == "instance.move" and plan.subject_id == one for plan in judge.plans),
            "last": lambda: not judge.running_on(one),
            "given": lambda: judge.rows[one].given,
            "begun": lambda: len(judge.lives[one]) > 1,
        }
        users.maintain(world, owner, "evacuate")
        world.until(steps[step], 2)
        dies = {"leader": leader, "owner": owner, "target": target}[who.removesuffix("'s daemon")]
        dies.kill() if who.endswith("daemon") else dies.power_off()
        world.wait(0.5 if who.endswith("daemon") else GOAL_S)
        dies.start()
        evacuated(world, owner)


def test_44_an_answer_is_lost_with_a_link_that_is_back_before_it_counts_as_down() -> None:
    """Whoever had asked waited for a day."""
    with cluster(ONE) as (world, _, owner, target):
        users.move(world, 1, target)
        world.until(lambda: world.judge.rows[1].owner is target, 2)
        world.wait(0.02)
        world.after(BREAKS_S + 0.01, world.cut(owner, target))
        come_to_rest(world, REST_S)
        assert places(world) == ["m3"]


def test_44_a_member_is_not_evacuated_before_all_have_begun_elsewhere() -> None:
    """Nobody else has the last writes of one that it had only taken in. They were lost when its target died."""
    with cluster(Shape(4, (1,), 2)) as (world, first, *_):
        users.maintain(world, first, "evacuate")
        evacuated(world, first)
        owner = world.judge.rows[1].owner
        world.until(lambda: len(world.judge.rows[1].current) > 1, REST_S)
        users.maintain(world, owner, "evacuate")
        world.until(lambda: world.judge.rows[1].given, 2)
        world.judge.rows[1].owner.power_off()
        world.until(world.all_run, REST_S)
        assert world.judge.lives[1][-1].lost_us == 0


def test_an_evacuation_goes_by_boot_stop_priority() -> None:
    with cluster(SIX) as (world, _, owner, _):
        for name, priority in (("c6", "9"), ("c4", "5")):
            patch = InstancePatch(config={"boot.stop.priority": priority})
            world.do(owner, lambda parts, n=name, p=patch: parts.services.instances.life.patch("default", n, p))

        def gone() -> list[str]:
            return [row.name for row in world.judge.rows.values() if row.owner is not owner]

        users.maintain(world, owner, "evacuate")
        for count, names in enumerate((["c6"], ["c4", "c6"])):
            world.until(lambda count=count: len(gone()) > count, 2)
            assert gone() == names
        evacuated(world, owner)


def test_in_a_pool_without_copies_an_instance_runs_on_and_the_status_says_why(monkeypatch) -> None:
    monkeypatch.setattr(disks, "PoolGenerations", lambda _machine: None)
    with cluster(Shape(3, (2,), 0)) as (world, first, owner, _):
        patch = InstancePatch(config={"user.actors.ha": "auto"})
        world.do(owner, lambda parts: parts.services.instances.life.patch("default", "c1", patch))
        world.wait(3)
        (said,) = world.do(first, lambda parts: parts.services.protection.status.shown())["instances"]
        assert 'Storage pool "local" (btrfs) has no copies' in said.values()
        assert (said["goes_to"], world.judge.rows[1].copies, places(world)) == ("", {}, ["m2"])


def test_45_one_of_six_can_not_move() -> None:
    """Both other members have files of that name, which nobody knows."""
    with cluster(Shape(3, SIX.homes, 0)) as (world, first, owner, other):
        for machine in (first, other):
            machine.disk.volumes["container", "c4"] = replace(owner.disk.volumes["container", "c4"])
        task = users.maintain(world, owner, "evacuate").task
        world.until(task.done, 10)
        with pytest.raises(
            MemberError, match=r'^Failed to evacuate instances: Failed to migrate instance "c4"[^;]*\. The others'
        ):
            task.result()
        assert [one for one, place in enumerate(places(world), 1) if place == "m2"] == [4]
        assert (len(places(world)), world.judge.states[owner]) == (6, MemberState.EVACUATING)


@pytest.mark.parametrize("after_s", [0.1, 1, 2])
def test_46_a_member_is_restored_while_it_is_evacuated(after_s: float) -> None:
    with cluster(SIX) as (world, _, owner, _):
        owner.disk.slow = 10
        away = users.maintain(world, owner, "evacuate").task
        world.wait(after_s)
        home = users.maintain(world, owner, "restore").task
        come_to_rest(world, REST_S)
        assert isinstance(away.exception(), ConflictError)
        home.result()
        assert (places(world), world.judge.states[owner]) == (["m2"] * 6, MemberState.CREATED)


def test_47_a_member_dies_in_the_middle_of_its_evacuation() -> None:
    """And doesn't come back."""
    with cluster(SIX) as (world, _, owner, _):
        users.maintain(world, owner, "evacuate")
        world.until(lambda: len(owner.kernel.containers) == 3, 2)
        owner.power_off()
        world.until(world.all_run, GOAL_S)
        world.until(lambda: not world.judge.plans, 10, "H-PLAN")
        assert world.judge.states[owner] == MemberState.EVACUATED


def test_48_two_members_are_evacuated_at_once() -> None:
    with cluster(Shape(3, (2, 2, 3, 3), 1)) as (world, _, *both):
        for action, where in (("evacuate", ["m1"] * 4), ("restore", ["m2", "m2", "m3", "m3"])):
            tasks = [users.maintain(world, machine, action).task for machine in both]
            come_to_rest(world, REST_S)
            assert [task.result() for task in tasks] == [None, None]
            assert places(world) == where


def test_49_a_member_with_protected_instances_is_not_removed_by_force() -> None:
    with cluster(ONE) as (world, leader, owner, _):
        owner.power_off()
        with pytest.raises(MemberError, match=r"Other members have copies of its instances, .* with it: c1"):
            world.do(leader, lambda parts: parts.services.cluster.removal.remove("m2", force=True))
        world.until(world.all_run, GOAL_S)


def test_a_member_that_is_cut_off_with_a_proposal_under_way_is_not_busy() -> None:
    """Its thread of consensus woke a thousand times a second."""
    with cluster(ONE) as (world, _, _, third):
        world.cut(third)
        third.daemon.process.begin(third.daemon.consensus.propose(NOTHING, timeout_s=60))
        world.wait(2)
        before = world.loop.steps
        world.wait(1)
        assert world.loop.steps - before < 700
