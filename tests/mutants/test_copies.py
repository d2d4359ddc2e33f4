"""Broken rules of copies and leases that no seed of the simulator sees (docs/ha.md 2, 6), each with the test that does."""

from __future__ import annotations

import inspect
import socket
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from actors.copies import test_holder as holders
from actors.leases import test_guarded as keepers
from domain import test_generations as chains
from domain.leases import test_planner as planners
from testing.simulation import test_lease_scenarios as scenarios

from incus_actors.domain import generations
from incus_actors.drivers.storage.btrfs import generations as btrfs
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.testing.cluster.safety import ViolationError
from incus_actors.testing.simulation.daemons.kernel import program

from .leases import DAEMON, HOLDER, PLANNER, ROWS, Broken, broken
from .mutation import switched_on

CHAIN = "incus_actors.domain.generations:"
SETTLED = "incus_actors.drivers.storage.btrfs.generations:_settled"


def test_what_has_come_whole_is_synced_before_it_is_confirmed(monkeypatch: pytest.MonkeyPatch) -> None:
    """R2, R4. No power is cut here, so only the order of the calls can be seen."""
    done: list[object] = []
    about = lambda path: SimpleNamespace(read_only=path.name == "whole", received_uuid=path.name == "whole")  # noqa: E731
    monkeypatch.setattr(btrfs, "kernel", SimpleNamespace(about=about, settle=lambda _path: done.append("synced")))
    monkeypatch.setattr(btrfs.capture, "remove", lambda _directory, names: done.append(names))
    assert btrfs._settled(Path("replicas"), ["whole", "half"]) == {"whole"}
    assert done == [{"half"}, "synced"]


async def test_what_a_dead_daemon_has_taken_in_is_synced_by_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R2. It was not, and counted as confirmed all the same."""
    synced: list[Path] = []
    monkeypatch.setattr(btrfs, "kernel", SimpleNamespace(settle=synced.append))
    (tmp_path / "replicas").mkdir()
    storage: Any = SimpleNamespace(pool_path=lambda _pool: tmp_path)
    await btrfs.BtrfsGenerations(storage).tidy(PoolSpec("local"))
    assert synced == [tmp_path / "replicas"]


def test_a_guard_that_ends_thaws_nothing(tmp_path: Path) -> None:
    file, path = tmp_path / "freezer.state", str(tmp_path / "guard")
    file.write_text("THAWED")
    (tmp_path / "guarded").write_text(str(file))
    server, guard = program.listen(path), program.Guard(str(tmp_path), "incus_actors_test")
    assert server is not None
    with closing(server), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as daemon:
        daemon.connect(path)
        daemon.send(b"end")
        program.run(guard, server, path)
    assert file.read_text() == "FROZEN"


def a_copy_has_less(monkeypatch: pytest.MonkeyPatch) -> None:
    """That test has the function by its name, and would not get the broken one."""
    monkeypatch.setattr(chains, "is_forgotten", generations.is_forgotten)
    chains.test_a_copy_that_has_less_than_it_has_confirmed("7-a@3.10-x", "7-a@3.9-x", forgotten=True)


SEEN_BY: list[tuple[Broken, Callable[..., Any]]] = [
    (
        broken("L7", "promises don't name their process", 0, (f"{ROWS}make_current", "_token_is(owner, token), ", "")),
        scenarios.test_35_a_promise_of_a_daemon_that_has_died_arrives_five_seconds_later,
    ),
    (
        broken("L7", "a token is just set", 0, (f"{ROWS}exchange_token", "(_token_is(member_id, seen),)", "()")),
        scenarios.test_35_a_promise_of_a_daemon_that_has_died_arrives_five_seconds_later,
    ),
    (
        broken(
            "L11",
            "an instance is given away whatever the count of losses is",
            0,
            (f"{ROWS}give_of_lost", "_lost_is(owner, lost=True, losses=losses),", ""),
        ),
        scenarios.test_30_a_decision_of_the_leader_arrives_when_the_owner_is_back,
    ),
    (
        broken("L2", "the thread of consensus asks", 0, (f"{DAEMON}.ask", "main(TICK_US // 5", "soon(TICK_US // 5")),
        scenarios.test_16_the_main_loop_of_an_owner_hangs,
    ),
    (
        broken(
            "L14",
            "a guard that is told to end thaws everything",
            0,
            (
                "incus_actors.drivers.helpers.guard:run",
                "os.unlink(path)",
                "[set_frozen(group, False) for group in guard.lines.lines]",
            ),
        ),
        test_a_guard_that_ends_thaws_nothing,
    ),
    (
        broken("L5", "a line that has passed is taken", 0, (f"{HOLDER}._about", "if lasts else", "if True else")),
        scenarios.test_9_copies_do_not_get_through,
    ),
    (
        broken(
            "L10",
            "a member that is new to the leader counts as silent since long ago",
            0,
            (f"{PLANNER}._about", "self._seen_ms.setdefault(member, now_ms)", "-wait_ms"),
        ),
        planners.test_a_member_that_may_still_boot_keeps_its_instances_and_is_waited_for_afresh_afterwards,
    ),
    (
        broken(
            "L17",
            "two voters are enough",
            0,
            ("incus_actors.actors.leases.keeper:LeaseKeeper._may_bind", ">= VOTERS", ">= 2"),
        ),
        keepers.test_nothing_is_bound_with_two_voters_a_wrong_clock_or_when_it_is_switched_off,
    ),
    (
        broken(
            "R1",
            "a copy obeys an old epoch",
            0,
            ("incus_actors.actors.copies.holder:_refusal", "(sender, epoch, False)", "(sender, row.epoch, False)"),
        ),
        holders.test_generations_are_taken_from_the_owner_of_this_epoch_only,
    ),
    (
        broken("R2", "it is confirmed before the sync", 0, (SETTLED, "kernel.settle(directory)", "pass")),
        test_what_has_come_whole_is_synced_before_it_is_confirmed,
    ),
    (
        broken("R3", "the common generation goes", 0, (f"{CHAIN}Chain._wanted", "values(), 2)", "values(), 9)")),
        chains.test_two_copies_always_have_a_generation_in_common,
    ),
    (
        broken("R4", "a half one stays", 0, (SETTLED, "capture.remove(directory, set(names) - whole)", "pass")),
        test_what_has_come_whole_is_synced_before_it_is_confirmed,
    ),
    (
        broken(
            "R5",
            "a copy is as young as the newest generation of its owner",
            0,
            (f"{CHAIN}Chain.ages", "self._alike[name])", "self._alike[self.last])"),
        ),
        chains.test_only_differences_travel_and_nothing_while_nothing_changes,
    ),
    (
        broken("R6", "a disk is believed", 0, (f"{CHAIN}is_forgotten", "return not another", "return False")),
        a_copy_has_less,
    ),
]


@pytest.mark.parametrize(("bug", "test"), SEEN_BY, ids=[f"{bug.rule}-{bug.what}" for bug, _ in SEEN_BY])
async def test_a_broken_rule_is_seen(
    bug: Broken, test: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    fixtures = {"tmp_path": lambda: tmp_path, "monkeypatch": lambda: monkeypatch, "scene": lambda: scenarios.Scene(3)}

    async def run(given: dict[str, Any]) -> None:
        if inspect.isawaitable(running := test(**given)):
            await running

    with switched_on(bug.mutant):
        given = {name: fixtures[name]() for name in inspect.signature(test).parameters}
        with pytest.raises((AssertionError, ViolationError)):
            await run(given)
