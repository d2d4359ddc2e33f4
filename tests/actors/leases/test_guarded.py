"""What is under a lease is frozen in time although its guard hangs, or ended together with the daemon. The guard is the real one."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cluster_kit import until
from copies_kit import Files, guards
from memory_kit import MemoryDriver

from incus_actors.actors.leases import guarded
from incus_actors.actors.leases import keeper as leases
from incus_actors.actors.leases.guarded import GuardedInstances
from incus_actors.actors.leases.keeper import LeaseKeeper
from incus_actors.clock import moment
from incus_actors.domain.leases.holder import Holder, Keep
from incus_actors.domain.leases.settings import Settings
from incus_actors.drivers import guard
from incus_actors.drivers.base import DriverError
from incus_actors.errors import UnavailableError
from incus_actors.tasks import spawn

BOUND, FREE = (
    SimpleNamespace(id=number, project="default", name=f"c{number}", disk_name=f"c{number}") for number in (1, 2)
)


@pytest.fixture
def groups(tmp_path: Path):
    found = Files(tmp_path / "leases", MemoryDriver())
    yield found
    for pid in guards(found.directory):
        os.kill(pid, signal.SIGKILL)


def without_quorum() -> Any:
    """Return what there is of a member that waits for a majority."""
    return SimpleNamespace(status_spec=lambda record: record, certain=asyncio.Event().wait, member_id=lambda: 1)


async def running(groups: Files) -> GuardedInstances:
    """Return two that run: one for the next minute, one for ever."""
    instances = GuardedInstances(without_quorum(), groups)
    assert await instances.take(BOUND, BOUND, moment().plus(60_000)) == {}
    assert await instances.take(FREE, FREE, None) == {}
    assert (groups.says("c1"), groups.says("c2")) == ("THAWED", "THAWED")
    return instances


async def test_a_guard_that_hangs_is_noticed_while_there_is_nothing_to_tell_it(
    groups: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    instances = await running(groups)
    (pid,) = guards(groups.directory)
    os.kill(pid, signal.SIGSTOP)
    monkeypatch.setattr(guarded, "HEAR_S", 0.0)
    disk, loop = threading.Event(), asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    waiting = loop.run_in_executor(None, disk.wait, 20)  # as all threads may, while a disk is slow
    with monkeypatch.context() as hasty:
        hasty.setattr(guard, "ANSWER_S", 0.1)
        assert set(await instances.hear()) == {BOUND.id, FREE.id}
    assert not waiting.done()
    disk.set()
    assert (groups.says("c1"), groups.says("c2")) == ("FROZEN", "THAWED")
    assert not instances.answers
    await until(lambda: pid not in guards(groups.directory))
    assert await instances.tell({BOUND.id: moment().plus(60_000)}) == {}
    assert groups.says("c1") == "THAWED"


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_daemon_that_finds_no_guard_freezes_before_it_knows_anything(
    groups: Files, monkeypatch: pytest.MonkeyPatch, how: signal.Signals
) -> None:
    (await running(groups)).close()
    (pid,) = guards(groups.directory)
    os.kill(pid, how)
    monkeypatch.setattr(guard, "ANSWER_S", 0.1)
    keeper = spawn(LeaseKeeper(without_quorum(), None, groups, None).run(), name="leases")  # type: ignore[arg-type]
    await until(lambda: groups.says("c1") == "FROZEN")
    assert groups.says("c2") == "THAWED"
    keeper.cancel()


async def test_the_guard_knows_a_nic_before_it_is_made(groups: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the daemon died before the next line, the instance would be frozen but keep its address on the network."""
    told, line = [], moment().plus(60_000)

    async def hold(_guard: object, held: list[guard.Held]) -> dict[str, str]:
        told.extend((one.line, [nic.interface for nic in one.nics]) for one in held)
        return {}

    monkeypatch.setattr(guard.Guard, "hold", hold)
    monkeypatch.setattr(groups, "nics_wanted", lambda spec: tuple(map(guard.GuardedNic, spec.nics)))

    def having(*nics: str) -> Any:
        return SimpleNamespace(disk_name="c1", nics=nics)

    keeper, holder = LeaseKeeper(without_quorum(), None, groups, None), Holder(1, lambda: "token")  # type: ignore[arg-type]
    keeper._holder, holder.lines[BOUND.id] = holder, line
    await keeper._prepare(holder, BOUND, having("veth0"), line, wanted=True)
    for _ in range(2):
        await keeper.expect(BOUND.id, having("veth0", "veth1"))
    await keeper.expect(FREE.id, having("veth2"))
    assert told == [(line, ["veth0"]), (line, ["veth0", "veth1"])]


def test_nothing_is_bound_with_two_voters_a_wrong_clock_or_when_it_is_switched_off() -> None:
    """L17, and assumption A1."""

    def may_bind(*voter_sets: set[int], clocks: tuple[int, ...] = (), armed: bool = True) -> bool:
        status = SimpleNamespace(configuration=SimpleNamespace(voter_sets=lambda: voter_sets))
        host: Any = SimpleNamespace(consensus=lambda: SimpleNamespace(status=lambda: status))
        keeper = LeaseKeeper(host, None, None, None)  # type: ignore[arg-type]
        keeper.clocks, keeper._settings = lambda: list(clocks), Settings(armed=armed)
        return keeper._may_bind()

    assert may_bind({1, 2, 3})
    assert not may_bind({1, 2, 3}, {1, 2})
    assert not may_bind({1, 2, 3}, clocks=(2,))
    assert not may_bind({1, 2, 3}, armed=False)


async def test_what_can_t_be_asked_is_not_tried_without_a_pause(groups: Files) -> None:
    keeper = LeaseKeeper(without_quorum(), None, groups, None)  # type: ignore[arg-type]
    loop, holder = asyncio.get_running_loop(), Holder(1, lambda: "token")
    began_s = loop.time()
    for _ in range(3):  # its last question left long ago
        await keeper._rest(holder, GuardedInstances(without_quorum(), groups))
    assert loop.time() - began_s > 2 * leases.LOOK_S


async def test_a_refusal_that_lasts_is_told_once(groups: Files, monkeypatch, caplog) -> None:
    """Proposals are tried again ten times a second: a full disk would be filled by the log."""
    refusals = iter(["the disk is full"] * 3 + ["no leader"])

    async def refuse(*_: object, **__: object) -> None:
        raise UnavailableError(next(refusals))

    monkeypatch.setattr(leases, "commit", refuse)
    host = SimpleNamespace(**vars(without_quorum()), consensus=lambda: None, now=lambda: "")
    keeper, holder = LeaseKeeper(host, None, groups, None), Holder(1, lambda: "token")  # type: ignore[arg-type]
    for instance_id in (1, 2, 1, 1):
        await keeper._propose(holder, Keep(instance_id, 0, 2))
    assert [record.args[1].args[0] for record in caplog.records] == ["the disk is full", "no leader"]


async def test_an_instance_may_end_while_the_guard_is_told_lines(groups: Files) -> None:
    instances = await running(groups)
    (pid,) = guards(groups.directory)
    os.kill(pid, signal.SIGSTOP)  # else it may have answered before anything else has its turn
    telling = spawn(instances.tell({BOUND.id: moment().plus(60_000), FREE.id: None}), name="tell")
    ending = spawn(instances.drop(BOUND.id), name="drop")
    await asyncio.sleep(0)
    os.kill(pid, signal.SIGCONT)
    await ending
    assert await telling == {}
    assert (groups.there(), groups.says("c2")) == (["c2"], "THAWED")


async def test_the_next_daemon_asks_for_contact_though_nothing_here_has_a_line(
    groups: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does so only if the guard answers, and has nothing to tell it."""
    (await running(groups)).close()
    monkeypatch.setattr(guarded.queries, "all_of", lambda _snapshot: [BOUND, FREE])
    database = SimpleNamespace(snapshot=nullcontext)
    host: Any = SimpleNamespace(database=lambda: database, status_spec=lambda record: record)
    instances = GuardedInstances(host, groups)
    assert (await instances.find())[FREE.id] is None
    assert instances.answers


async def test_what_cannot_be_killed_keeps_nobody_else_from_running(
    groups: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The actor failed for ever over a deleted instance's group, and its member started nothing."""

    async def refuse(name: str) -> None:
        raise DriverError(f"{name} can't be killed")

    (await running(groups)).close()
    monkeypatch.setattr(guarded.queries, "all_of", lambda _snapshot: [FREE])
    monkeypatch.setattr(groups, "kill", refuse)
    database = SimpleNamespace(snapshot=nullcontext)
    host: Any = SimpleNamespace(database=lambda: database, status_spec=lambda record: record)
    assert await GuardedInstances(host, groups).find() == {FREE.id: None}
