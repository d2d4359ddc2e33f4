"""PlansActor over a real state file: deaths before and behind every step and every commit, lost answers, failures."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from actor_kit import until
from plans_kit import FORGET, Mortal, creation, insertion

from incus_actors.actors.plans import actor
from incus_actors.actors.plans.kinds import Kind, Step
from incus_actors.actors.plans.plans import PlanBusyError, Plans
from incus_actors.actors.runtime.ref import ActorDeadError
from incus_actors.errors import ApiError, MemberError
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.tasks import spawn


@pytest.fixture
def mortal(tmp_path):
    found = Mortal(tmp_path)
    yield found
    found.state.close()


async def create(plans: Plans) -> int:
    with plans.new("instance.create") as plan:
        outcome = await plans.begin(plan, insertion())
        instance_id = int(outcome.rows[0][0][0] or 0)
        await plans.run(plan, subject_id=instance_id)
    return instance_id


async def delete(plans: Plans, instance_id: int) -> None:
    with plans.new("instance.delete", instance_id) as plan:
        await plans.begin(plan)
        await plans.run(plan)


def deletion(mortal: Mortal) -> Kind:
    async def files(_work: object) -> None:
        await mortal.event("before files")
        mortal.made.clear()
        await mortal.event("behind files")

    async def rows(_work: object) -> Transaction:
        return FORGET

    return Kind("instance.delete", (Step("files", files, final=True), Step("rows", rows, final=True)))


async def test_what_ends_well_costs_two_commits_and_leaves_no_row(mortal):
    async with mortal.life(creation(mortal), deletion(mortal)) as plans:
        instance_id = await create(plans)
        assert (mortal.made, mortal.instances(), mortal.rows(), mortal.commits) == (
            ["rows", "volume", "files"],
            1,
            [],
            2,
        )
        await delete(plans, instance_id)
        assert (mortal.made, mortal.instances(), mortal.rows(), mortal.commits) == ([], 0, [], 4)


async def died_at(mortal: Mortal, number: int, work: object, *kinds: Kind) -> bool:
    """Let the daemon die at an event; return False if all was over before."""
    mortal.dies_at = number
    async with mortal.life(*kinds) as plans:
        task = spawn(work(plans), name="work")  # type: ignore[operator]
        dead = spawn(mortal.dead.wait(), name="death")
        await asyncio.wait({task, dead}, return_when=asyncio.FIRST_COMPLETED)
        dead.cancel()
        died = mortal.dead.is_set()
        if died:
            task.cancel()
    with contextlib.suppress(asyncio.CancelledError):  # it waits for its plan as long as the actor is there
        await task
    mortal.dies_at = 0
    return died


async def test_a_creation_killed_at_any_event_leaves_all_or_nothing(tmp_path):
    number, ends = 1, set()
    while True:
        directory = tmp_path / str(number)
        directory.mkdir()
        mortal = Mortal(directory)
        kind = creation(mortal)
        if not await died_at(mortal, number, create, kind):
            break
        again = number % 5 + 1  # the next daemon dies, too, in the midst of its repairs
        async with mortal.life(kind):
            mortal.dies_at = again
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.1):
                    await mortal.dead.wait()
        mortal.dies_at = 0
        async with mortal.life(kind):
            await until(lambda: not mortal.rows())  # noqa: B023  # of this very round
        ends.add((tuple(mortal.made), mortal.instances()))
        mortal.state.close()
        number += 1
    mortal.state.close()
    assert number > 8
    assert ends == {((), 0), (("rows", "volume", "files"), 1)}


async def test_a_deletion_killed_at_any_event_is_finished(tmp_path):
    number = 1
    while True:
        directory = tmp_path / str(number)
        directory.mkdir()
        mortal = Mortal(directory)
        kinds = creation(mortal), deletion(mortal)
        async with mortal.life(*kinds) as plans:
            instance_id = await create(plans)
        if not await died_at(mortal, number, lambda plans: delete(plans, instance_id), *kinds):  # noqa: B023
            break
        async with mortal.life(*kinds) as plans:
            await until(lambda: not mortal.rows())  # noqa: B023
        assert (mortal.made, mortal.instances()) in (([], 0), (["rows", "volume", "files"], 1))
        assert number == 1 or not mortal.made, "once it had begun there was no way back"
        mortal.state.close()
        number += 1
    mortal.state.close()
    assert number > 4


async def test_a_failure_is_told_after_all_was_undone(mortal):
    mortal.fails["do files"] = MemberError("No space left on device")
    async with mortal.life(creation(mortal)) as plans:
        with pytest.raises(MemberError, match="No space left"):
            await create(plans)
        assert (mortal.made, mortal.instances(), mortal.rows()) == ([], 0, [])


async def test_a_bug_in_a_step_is_not_the_end_of_the_actor(mortal):
    mortal.fails["do volume"] = ZeroDivisionError("oops")
    async with mortal.life(creation(mortal)) as plans:
        with pytest.raises(MemberError, match="oops"):
            await create(plans)
        mortal.fails.clear()
        assert await create(plans)


async def test_who_can_not_undo_leaves_a_warning_that_names_it_and_tries_again(mortal, monkeypatch):
    monkeypatch.setattr(actor, "AGAIN_S", 0.01)
    mortal.fails = {"do files": MemberError("full"), "undo volume": MemberError("Device or resource busy")}

    def warned() -> list[tuple[int, str]]:
        return [tuple(row) for row in mortal.state.database.query("SELECT status, last_message FROM warnings")]

    async with mortal.life(creation(mortal)) as plans:
        with pytest.raises(MemberError, match="full"):
            await create(plans)
        assert warned() == [(1, "instance.create of instance c1 is unfinished: Device or resource busy")]
        assert [(row.undoing, row.error) for row in mortal.rows()] == [(True, "Device or resource busy")]
        del mortal.fails["undo volume"]
        await until(lambda: not mortal.rows())
        assert (mortal.made, mortal.instances(), warned()[0][0]) == ([], 0, 3)


@pytest.mark.parametrize("deaths", [1, actor.PATIENCE + 1])
async def test_an_actor_that_dies_under_a_step_turns_nobody_round_at_once(mortal, monkeypatch, deaths):
    monkeypatch.setattr(actor, "AGAIN_S", 0.01)
    done: list[str] = []

    async def files(_work: object) -> None:
        done.append("files")
        if len(done) <= deaths:
            raise ActorDeadError("instances: no_actor")

    async def back(_work: object) -> None:
        done.append("back")

    async with mortal.life(
        creation(mortal), Kind("instance.restore", (Step("files", files, back),), resumes=True)
    ) as plans:
        instance_id = await create(plans)
        with plans.new("instance.restore", instance_id) as plan:
            await plans.begin(plan)
            with pytest.raises(ActorDeadError):
                await plans.run(plan)
        await until(lambda: not mortal.rows())
    assert done == (["files"] * (deaths + 1) if deaths == 1 else [*["files"] * deaths, "back"])


async def test_one_object_has_one_plan_at_a_time(mortal):
    async with mortal.life(creation(mortal), deletion(mortal)) as plans:
        instance_id = await create(plans)
        with plans.new("instance.delete", instance_id) as first:
            await plans.begin(first)
            with pytest.raises(PlanBusyError, match=r"instance\.delete"):
                await delete(plans, instance_id)
            await plans.run(first)
        assert mortal.instances() == 0


@pytest.mark.parametrize("lost", [1, 2])
async def test_a_commit_whose_answer_is_lost_leaves_all_or_nothing(mortal, lost):
    mortal.answers_lost.add(lost)
    async with mortal.life(creation(mortal)) as plans:
        with contextlib.suppress(ApiError):
            await create(plans)
        await until(lambda: not mortal.rows())
        assert (len(mortal.made), mortal.instances()) in ((0, 0), (3, 1))


async def test_the_warning_is_over_when_the_plan_has_gone_with_its_object(mortal):
    mortal.fails = {"do files": MemberError("full"), "undo volume": MemberError("busy")}
    async with mortal.life(creation(mortal)) as plans:
        with pytest.raises(MemberError, match="full"):
            await create(plans)
        assert mortal.state.database.scalar("SELECT status FROM warnings") == 1
        await plans._host.commit(Transaction((Statement("DELETE FROM instances"),), (), ("plans",)))
        await until(lambda: mortal.state.database.scalar("SELECT status FROM warnings") == 3)


async def test_what_was_begun_and_not_run_is_undone(mortal):
    async with mortal.life(creation(mortal)) as plans:
        with contextlib.suppress(KeyError), plans.new("instance.create") as plan:
            await plans.begin(plan, insertion())
            raise KeyError
        await until(lambda: not mortal.rows())
        assert mortal.instances() == 0


async def test_a_cancelled_wait_cancels_the_plan(mortal):
    waits = asyncio.Event()

    async def hang(_work: object) -> None:
        waits.set()
        await asyncio.Event().wait()

    kind = Kind("instance.create", (mortal.step("rows", gone=FORGET), Step("volume", hang)))
    async with mortal.life(kind) as plans:
        task = spawn(create(plans), name="work")
        await waits.wait()
        task.cancel()
        await until(lambda: not mortal.rows())
        assert (mortal.made, mortal.instances()) == ([], 0)
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.mark.parametrize("final", [False, True], ids=["before its end", "before what can't be undone"])
async def test_who_cancels_at_the_last_moment_finds_things_as_they_were(mortal, final):
    """What is asked then can still turn it round; after that nothing does."""
    asked: list[int] = []

    def stays() -> None:
        asked.append(mortal.commits)
        if len(asked) == 1:
            raise MemberError("Operation cancelled")

    steps = (
        mortal.step("rows", gone=FORGET),
        mortal.step("volume"),
        *([mortal.step("start", final=True)] if final else []),
    )
    async with mortal.life(Kind("instance.create", steps)) as plans:

        async def make() -> None:
            with plans.new("instance.create") as plan:
                outcome = await plans.begin(plan, insertion())
                await plans.run(plan, subject_id=int(outcome.rows[0][0][0] or 0), stays=stays)

        with pytest.raises(MemberError, match="Operation cancelled"):
            await make()
        assert (mortal.made, mortal.instances(), mortal.rows()) == ([], 0, [])
        before = mortal.commits
        await make()
        assert (asked, mortal.instances()) == ([1, before + 1], 1)
        assert mortal.made == [step.name for step in steps]


async def test_a_plan_of_a_newer_release_waits_and_keeps_its_object(mortal):
    mortal.state.run(insertion())
    mortal.state.sql(
        "INSERT INTO plans (kind, instance_id, node_id, claim, step) VALUES ('instance.fly', 1, 1, 'x', 'up')"
    )
    async with mortal.life(creation(mortal), deletion(mortal)) as plans:
        with pytest.raises(PlanBusyError, match=r"instance\.fly"):
            await delete(plans, 1)
        assert [row.kind for row in mortal.rows()] == ["instance.fly"]


async def test_what_a_removed_member_had_under_way_goes_with_its_objects_or_to_the_leader(mortal):
    mortal.state.sql(
        "INSERT INTO nodes (id, name, address, schema, api_extensions, arch) VALUES (2, 'm2', 'a', 1, 1, 2)"
    )
    mortal.state.run(insertion())
    mortal.state.sql("UPDATE instances SET node_id = 2")
    for subject, number in (("instance", 1), ("member", 1)):
        mortal.state.sql(
            f"INSERT INTO plans (kind, {subject}_id, node_id, claim, step) VALUES ('{subject}.create', ?, 2, 'x', '')",
            number,
        )
    mortal.state.sql("DELETE FROM nodes WHERE id = 2")
    assert [(row.kind, row.node_id) for row in mortal.rows()] == [("member.create", None)]
    async with mortal.life(Kind("member.create", (Step("one"),)), term=1):
        await until(lambda: not mortal.rows())


async def test_a_leaders_plan_that_another_member_ends(mortal):
    """The leader chooses, the member does; each writes down whose turn it is with what it has done."""

    async def choose(work: object) -> Transaction:
        work.turn, work.details["target"] = 1, "m1"  # type: ignore[attr-defined]
        return Transaction((Statement("UPDATE instances SET description = 'chosen'"),), topics=("instances",))

    kind = Kind("instance.move", (Step("choose", choose), mortal.step("move", final=True)), leads=True)
    mortal.state.run(insertion())
    mortal.state.sql("INSERT INTO plans (kind, instance_id, claim, step) VALUES ('instance.move', 1, '', '')")
    async with mortal.life(kind, term=1):
        await until(lambda: mortal.rows()[0].node_id == 1)
    assert (mortal.rows()[0].step, mortal.rows()[0].details, mortal.made) == ("move", {"target": "m1"}, [])
    assert mortal.state.database.scalar("SELECT description FROM instances") == "chosen"
    mortal.dies_at = 2
    async with mortal.life(kind):
        await mortal.dead.wait()
    assert mortal.events[0] == "before do move", "what can't be undone begins without a commit"
    mortal.dies_at = 0
    async with mortal.life(kind):
        await until(lambda: not mortal.rows())
    assert mortal.made == ["move"]


async def test_nobody_ends_a_plan_that_was_given_to_another_member_meanwhile(mortal):
    reached, go_on = asyncio.Event(), asyncio.Event()

    async def slow(_work: object) -> None:
        reached.set()
        await go_on.wait()

    mortal.state.run(insertion())
    mortal.state.sql(
        "INSERT INTO nodes (id, name, address, schema, api_extensions, arch) VALUES (2, 'm2', 'a', 1, 1, 2)"
    )
    mortal.state.sql(
        "INSERT INTO plans (kind, node_id, instance_id, claim, step) VALUES ('instance.move', 1, 1, '', '')"
    )
    async with mortal.life(Kind("instance.move", (Step("start", slow, final=True),))):
        await reached.wait()
        mortal.state.sql("UPDATE plans SET node_id = 2")
        commits = mortal.commits
        go_on.set()
        await until(lambda: mortal.commits > commits)
    assert [row.node_id for row in mortal.rows()] == [2]


async def test_a_step_that_outlasts_its_row_holds_up_no_plan_that_gets_the_id(mortal):
    """A tenant deleted backups that were waiting for their turn, and others' instances could not move to that member."""
    reached = asyncio.Event()

    async def for_ever(_work: object) -> None:
        reached.set()
        await asyncio.Event().wait()

    async with mortal.life(Kind("instance.create", (Step("files", for_ever),)), deletion(mortal)) as plans:
        waiting = spawn(create(plans), name="held")
        await reached.wait()
        (held,) = mortal.rows()
        await mortal.propose(insertion("c2"))
        await mortal.propose(Transaction((Statement("DELETE FROM instances WHERE name = 'c1'"),)))
        handed = "INSERT INTO plans (id, kind, instance_id, node_id, step) VALUES (?, 'instance.delete', 2, 1, 'files')"
        await mortal.propose(Transaction((Statement(handed, (held.id,)),), topics=("plans",)))
        await until(lambda: not mortal.rows())
        waiting.cancel()


async def test_nor_does_one_that_pauses(mortal, monkeypatch):
    """For five minutes, after a deletion that its tenant had made fail again and again."""
    monkeypatch.setattr("incus_actors.actors.plans.actor.AGAIN_S", 300.0)

    async def fails(_work: object) -> None:
        raise MemberError("It is being read")

    handed = "INSERT INTO plans (id, kind, instance_id, node_id, step) VALUES (7, ?, ?, 1, 'files')"
    async with mortal.life(Kind("instance.stuck", (Step("files", fails, final=True),)), deletion(mortal)):
        for name in ("c1", "c2"):
            await mortal.propose(insertion(name))
        await mortal.propose(Transaction((Statement(handed, ("instance.stuck", 1)),), topics=("plans",)))
        await until(lambda: mortal.rows()[0].tries)
        await mortal.propose(Transaction((Statement("DELETE FROM instances WHERE name = 'c1'"),)))
        await mortal.propose(Transaction((Statement(handed, ("instance.delete", 2)),), topics=("plans",)))
        await until(lambda: not mortal.rows())


async def test_who_hears_of_a_failure_that_cannot_be_undone_hears_that_it_goes_on(mortal):
    async def fails(_work: object) -> None:
        raise MemberError("It is being read")

    async with mortal.life(Kind("instance.stuck", (Step("files", fails, final=True),))) as plans:
        await mortal.propose(insertion("c1"))
        with pytest.raises(MemberError, match="being read") as failure:
            await plans.carry_out("instance.stuck", 1, Transaction(()))
        assert "tried again" in failure.value.remedy


async def test_who_is_cancelled_goes_on_only_when_all_is_undone(mortal):
    async def slowly(_work):
        await asyncio.sleep(0.02)

    steps = (mortal.step("rows", gone=FORGET), Step("files", lambda _: asyncio.Event().wait(), slowly))
    async with mortal.life(Kind("instance.create", steps)) as plans:
        task = spawn(create(plans), name="creation")
        await until(lambda: mortal.made)
        task.cancel()
        await asyncio.wait({task})
        assert (task.cancelled(), mortal.made, mortal.rows()) == (True, [], [])
