"""The runtime on real files: one member, three members, failover, snapshots, restarts."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

import pytest
from consensus_kit import NoLane
from wires_kit import Wires

from incus_actors.consensus import engine
from incus_actors.consensus.api import RoleChange
from incus_actors.consensus.commit import decided
from incus_actors.consensus.core import events as ev
from incus_actors.consensus.core.core import Core
from incus_actors.consensus.core.effects import Resolve
from incus_actors.consensus.core.members.policy import MemberHealth
from incus_actors.consensus.core.types import Configuration, Limits, Member, RaftRole, Role
from incus_actors.consensus.diagnostics.crash_report import HISTORY_NAME, REPLAY_NAME
from incus_actors.consensus.diagnostics.history_file import read_history
from incus_actors.consensus.observers import ALL_TOPICS
from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.consensus.storage.log_files import AmnesiaError, LogIOError, LogLockedError
from incus_actors.consensus.storage.log_store import LogStore
from incus_actors.errors import BadRequestError, ForbiddenError, OutcomeUnknownError, UnavailableError
from incus_actors.model.transaction import Guard, Statement, Transaction
from incus_actors.testing.simulation.replay import replay

from .runtime_kit import COUNT, TABLE, add, applied, grown, insert, leading, standalone, stop_all, until


async def test_a_standalone_writes_reads_and_tells(tmp_path: Path) -> None:
    async with standalone(tmp_path / "database") as runtime:
        told: list[frozenset[str]] = []
        roles: list[RoleChange] = []
        configurations: list[Configuration] = []
        runtime.subscribe_applied(lambda _, topics: told.append(topics))
        runtime.subscribe_role(roles.append)
        runtime.subscribe_configuration(configurations.append)
        assert len(configurations) == 1
        await applied(runtime, TABLE)
        outcome = await applied(runtime, insert(7))
        assert outcome.changed == (1,)
        assert await runtime.read_barrier() >= outcome.index
        assert runtime.database.query("SELECT id, a FROM t")[0]["a"] == 7
        assert told == [frozenset({"schema"}), frozenset({"config"})]
        assert roles[-1].role is RaftRole.LEADER
        assert runtime.status().member_id == runtime.member_id == 1


async def test_conflicts_and_errors_are_outcomes(tmp_path: Path) -> None:
    async with standalone(tmp_path / "database") as runtime:
        await applied(runtime, TABLE)
        await applied(runtime, insert(1))
        guard = Guard(COUNT, (), ((0,),), "not_empty")
        conflict = await runtime.propose(Transaction(insert(2).statements, guards=(guard,)))
        assert (conflict.status, conflict.label) == ("conflict", "not_empty")
        error = await runtime.propose(insert(1))
        assert (error.status, error.error) == ("error", "UNIQUE constraint failed: t.a")
        assert runtime.database.scalar(COUNT) == 1


async def test_an_answer_counts_when_the_loop_comes_late_to_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy member said that nobody leads, while it did so itself."""
    async with standalone(tmp_path / "database") as runtime:

        def answer(asked: ev.ReadIndex) -> None:
            asyncio.get_running_loop().call_soon(runtime._receive, Resolve(asked.request_id, "applied", 1))
            time.sleep(0.02)  # the time is over before the loop looks again

        with monkeypatch.context() as busy:
            busy.setattr(runtime._engine, "put", answer)
            assert await runtime.read_barrier(timeout_s=0.01) == 1


async def test_many_writers_and_readers_at_once(tmp_path: Path) -> None:
    async with standalone(tmp_path / "database") as runtime:
        await applied(runtime, TABLE)
        outcomes = await asyncio.gather(*(runtime.propose(insert(n)) for n in range(300)))
        assert all(outcome.applied for outcome in outcomes)
        await asyncio.gather(*(runtime.read_barrier() for _ in range(100)))
        assert runtime.database.scalar(COUNT) == 300


async def test_refusals_before_anything_is_logged(tmp_path: Path) -> None:
    async with standalone(tmp_path / "database") as runtime:
        last = runtime.status().last
        with pytest.raises(BadRequestError, match="ORDER BY"):
            await runtime.propose(Transaction((Statement("INSERT INTO a SELECT * FROM b"),)))
        with pytest.raises(BadRequestError, match="too large"):
            await runtime.propose(Transaction((Statement("INSERT INTO a VALUES (?)", (b"x" * 2_000_000,)),)))
        with pytest.raises(BadRequestError, match="64 bits"):
            await runtime.propose(Transaction((Statement("INSERT INTO a VALUES (?)", (2**63,)),)))
        with pytest.raises(BadRequestError, match="16 bytes"):
            await runtime.propose(insert(1), proposal_id=b"short")
        assert runtime.status().last <= last + 1  # at most the leader's own first entry


async def test_the_same_proposal_id_is_applied_once_across_a_restart(tmp_path: Path) -> None:
    async with standalone(tmp_path / "database") as runtime:
        await applied(runtime, TABLE)
        proposal_id = runtime.new_proposal_id()
        first = await runtime.propose(insert(5), proposal_id=proposal_id)
        again = await asyncio.gather(*(runtime.propose(insert(5), proposal_id=proposal_id) for _ in range(3)))
        assert again == [first] * 3
    async with standalone(tmp_path / "database") as runtime:
        assert await runtime.propose(insert(5), proposal_id=proposal_id) == first
        assert runtime.database.scalar(COUNT) == 1


async def test_a_second_daemon_is_refused(tmp_path: Path) -> None:
    async with standalone(tmp_path / "database"):
        second = ConsensusRuntime(tmp_path / "database", NoLane, realtime=False)
        with pytest.raises(LogLockedError, match="in use by another daemon"):
            await second.start()


async def test_before_start_and_after_stop_nothing_is_served(tmp_path: Path) -> None:
    async with standalone(tmp_path / "database") as runtime:
        await applied(runtime, TABLE)
    with pytest.raises(UnavailableError, match="Shutting down"):
        await runtime.propose(insert(1))
    fresh = ConsensusRuntime(tmp_path / "database", NoLane)
    with pytest.raises(UnavailableError, match="starting up"):
        fresh.status()


async def test_the_log_is_compacted_and_what_was_compacted_survives(tmp_path: Path) -> None:
    limits = Limits(retained_entries=64)
    async with standalone(tmp_path / "database", limits=limits) as runtime:
        await applied(runtime, TABLE)
        for start in range(0, 1000, 100):
            await asyncio.gather(*(runtime.propose(insert(n)) for n in range(start, start + 100)))
        await until(lambda: runtime.status().first > 500)
    async with standalone(tmp_path / "database", limits=limits) as runtime:
        assert runtime.status().first > 500
        assert runtime.database.scalar(COUNT) == 1000
        assert (await runtime.propose(insert(1000))).applied


async def test_a_lost_state_file_is_rebuilt_from_the_log_or_refused(tmp_path: Path) -> None:
    directory = tmp_path / "database"
    async with standalone(directory) as runtime:
        await applied(runtime, TABLE)
        await applied(runtime, insert(1))
    for path in directory.glob("global-1.db*"):
        path.unlink()
    async with standalone(directory, limits=Limits(retained_entries=16)) as runtime:
        await runtime.read_barrier()
        assert runtime.database.scalar(COUNT) == 1
        await asyncio.gather(*(runtime.propose(insert(n)) for n in range(2, 100)))
        await until(lambda: runtime.status().first > 1)
    for path in directory.glob("global-1.db*"):
        path.unlink()
    again = ConsensusRuntime(directory, NoLane, realtime=False)
    with pytest.raises(AmnesiaError, match="missing"):
        await again.start()
    with pytest.raises(AmnesiaError):  # and for ever
        await again.start()


async def test_three_members_replicate_and_survive_their_leader(tmp_path: Path) -> None:
    wires = Wires()
    runtimes = await grown(tmp_path, wires)
    try:
        for member, runtime in runtimes.items():
            await applied(runtime, insert(member))
            await runtime.read_barrier()
            assert runtime.database.scalar("SELECT 1 FROM t WHERE a = ?", (member,)) == 1
        for runtime in runtimes.values():
            await until(lambda now=runtime.status: {p.sqlite_version for p in now().peers} == {sqlite3.sqlite_version})
            assert runtime.status().sqlite_version == sqlite3.sqlite_version
        with pytest.raises(ForbiddenError):
            await runtimes[2].change_configuration(runtimes[2].status().configuration.target)
        first = leading(runtimes)
        del runtimes[first.member_id]
        await first.stop(handover=False)
        for member, runtime in runtimes.items():
            await applied(runtime, insert(10 + member))
        await asyncio.gather(*(r.read_barrier() for r in runtimes.values()))
        rows = {m: [tuple(r) for r in rt.database.query("SELECT * FROM t ORDER BY id")] for m, rt in runtimes.items()}
        assert len({str(r) for r in rows.values()}) == 1
        assert len(rows[next(iter(rows))]) == 5
        digests = {rt.database.scalar("SELECT digest FROM _raft") for rt in runtimes.values()}
        assert len(digests) == 1
    finally:
        await stop_all(runtimes)


async def test_leadership_is_handed_over_before_a_stop(tmp_path: Path) -> None:
    wires = Wires()
    runtimes = await grown(tmp_path, wires)
    try:
        old = leading(runtimes)
        term = old.status().term
        await old.stop()
        del runtimes[old.member_id]
        await asyncio.gather(*(runtime.read_barrier() for runtime in runtimes.values()))
        assert leading(runtimes).status().term == term + 1
    finally:
        await stop_all(runtimes)


async def test_of_two_members_the_one_that_stops_gives_its_vote_to_the_other(tmp_path: Path) -> None:
    wires = Wires()
    runtimes = await grown(tmp_path, wires, size=1)
    try:
        await add(tmp_path, wires, runtimes, 2)
        first, second = runtimes[1], runtimes[2]
        await until(lambda: first.status().health().get(2, MemberHealth(0, 0, False)).caught_up)
        await first.restart()  # back at once: nothing changes
        await until(lambda: first.status().role is RaftRole.LEADER)
        assert first.status().configuration.voters() == {1}
        await until(lambda: first.status().health().get(2, MemberHealth(0, 0, False)).caught_up)
        await first.stop()
        await applied(second, insert(1))
        assert second.status().configuration.voters() == {2}
        await first.start()
        await first.read_barrier()
        assert first.database.scalar("SELECT a FROM t") == 1
    finally:
        await stop_all(runtimes)


async def test_without_a_majority_writes_say_who_is_missing(tmp_path: Path) -> None:
    wires = Wires()
    runtimes = await grown(tmp_path, wires)
    try:
        survivor = runtimes.pop(3)
        await stop_all(runtimes)
        runtimes = {3: survivor}
        await until(lambda: survivor.status().leader == 0)
        with pytest.raises(UnavailableError) as caught:
            await survivor.propose(insert(1), timeout_s=0.3)
        assert not isinstance(caught.value, OutcomeUnknownError)
        assert str(caught.value).startswith("Failed to begin transaction: no leader of the database")
        assert "2 of 3 database members needed, 1 reachable (not reachable: 1 (member-1), 2 (member-2))" in str(
            caught.value
        )
        with pytest.raises(UnavailableError):
            await survivor.read_barrier(timeout_s=0.2)
        assert survivor.database.scalar(COUNT) == 0  # a stale read still works
    finally:
        await stop_all(runtimes)


async def test_a_cut_off_leader_answers_unknown_and_the_rest_goes_on(tmp_path: Path) -> None:
    wires = Wires()
    runtimes = await grown(tmp_path, wires)
    try:
        old = leading(runtimes)
        wires.cut.add(f"member-{old.member_id}")
        lost = asyncio.gather(old.propose(insert(1), timeout_s=0.5), return_exceptions=True)
        others = {m: r for m, r in runtimes.items() if r is not old}
        await applied(next(iter(others.values())), insert(2))
        (unknown,) = await lost
        assert isinstance(unknown, OutcomeUnknownError)
        wires.cut.clear()
        await decided(old, unknown.proposal_id)
        await old.propose(insert(1), proposal_id=unknown.proposal_id)  # as if it had been on its way until now
        assert old.database.scalar("SELECT COUNT(*) FROM t WHERE a = 1") == 0
        await until(lambda: old.database.scalar("SELECT 1 FROM t WHERE a = 2") == 1)
    finally:
        await stop_all(runtimes)


async def test_a_newcomer_behind_the_log_gets_a_snapshot(tmp_path: Path) -> None:
    wires, limits = Wires(), Limits(retained_entries=32, snapshot_chunk_bytes=8192)
    runtimes = await grown(tmp_path, wires, size=1, limits=limits)
    try:
        leader = runtimes[1]
        for start in range(0, 500, 100):
            await asyncio.gather(*(leader.propose(insert(n)) for n in range(start, start + 100)))
        await until(lambda: leader.status().first > 300)
        topics: list[frozenset[str]] = []
        await add(tmp_path, wires, runtimes, 2, limits=limits, told=topics.append)
        newcomer = runtimes[2]
        await until(lambda: newcomer.status().applied >= leader.status().commit)
        assert ALL_TOPICS in topics
        assert newcomer.database.path.name == "global-2.db"
        assert newcomer.database.scalar(COUNT) == 500
        await applied(newcomer, insert(1000))
        voters = (Member(1, "member-1"), Member(2, "member-2", Role.VOTER))
        await leader.change_configuration(voters)
        await stop_all(runtimes)
        for runtime in runtimes.values():
            await runtime.start()
        await applied(newcomer, insert(1001))
        digests = [r.database.scalar("SELECT digest FROM _raft") for r in runtimes.values()]
        await until(lambda: len({r.database.scalar("SELECT digest FROM _raft") for r in runtimes.values()}) == 1)
        assert len(digests) == 2
    finally:
        await stop_all(runtimes)


CHILD = """
import asyncio, sys
from pathlib import Path
from incus_actors.consensus.storage.bootstrap import create_standalone
from consensus_kit import NoLane
from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.model.transaction import Statement, Transaction

async def main():
    directory = Path(sys.argv[1])
    if not directory.exists():
        create_standalone(directory, address="one")
    runtime = ConsensusRuntime(directory, NoLane, realtime=False)
    await runtime.start()
    await runtime.propose(Transaction((Statement(
        "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, a INTEGER) STRICT"),), schema=True))
    async def write():
        while True:
            outcome = await runtime.propose(Transaction((Statement("INSERT INTO t (a) VALUES (1) RETURNING id"),)))
            print(outcome.rows[0][0][0], flush=True)
    await asyncio.gather(*(write() for _ in range(4)))

asyncio.run(main())
"""


async def test_nothing_acknowledged_is_lost_when_the_process_is_killed(tmp_path: Path) -> None:
    directory = tmp_path / "database"
    acknowledged: set[int] = set()
    with_kits = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1] / "kits")}
    for lines in (40, 90, 150):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", CHILD, str(directory), stdout=subprocess.PIPE, env=with_kits
        )
        assert process.stdout is not None
        for _ in range(lines):
            acknowledged.add(int(await process.stdout.readline()))
        process.send_signal(signal.SIGKILL)
        acknowledged |= {int(line) for line in (await process.stdout.read()).split(b"\n")[:-1]}
        await process.wait()
    async with standalone(directory) as runtime:
        await runtime.read_barrier()
        found = {row["id"] for row in runtime.database.query("SELECT id FROM t")}
    assert acknowledged <= found
    assert len(acknowledged) >= 280


async def test_a_core_that_contradicts_itself_stops_the_daemon_and_leaves_its_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Broken(Core):
        def _on_applied(self, event: ev.Applied) -> None:
            super()._on_applied(event)
            if event.results:
                self.commit = self.log.last + 7

    monkeypatch.setattr(engine, "Core", Broken)
    reasons: list[str] = []
    async with standalone(tmp_path) as runtime:
        runtime.on_fatal = reasons.append
        with pytest.raises(OutcomeUnknownError, match="commit <= last"):
            await runtime.propose(TABLE)
        assert reasons == ["InvariantError: member 1 term 2: commit <= last"]
        with pytest.raises(UnavailableError):
            await runtime.read_barrier()
    content = read_history(tmp_path / REPLAY_NAME)
    assert content.reason == reasons[0]
    assert content.mark is not None
    assert content.mark.whole
    steps = list(replay(content))
    assert isinstance(steps[-1].event, ev.Applied)  # the one that it broke on, which a sound core takes
    assert (steps[-1].role, steps[-1].broken) == ("leader", "")
    assert f"stopped: {reasons[0]}" in (tmp_path / HISTORY_NAME).read_text()


async def test_a_disk_that_fails_is_told_apart_from_other_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon's exit code says it, whatever else fails while everything is closed."""
    reasons: list[str] = []
    async with standalone(tmp_path / "database") as runtime:
        runtime.on_fatal = reasons.append
        await applied(runtime, TABLE)
        assert runtime.stopped_by == ""

        def fails(*_: object) -> None:
            raise LogIOError("fsync failed")

        monkeypatch.setattr(LogStore, "write", fails)
        with pytest.raises((UnavailableError, OutcomeUnknownError)):
            await runtime.propose(insert(1), timeout_s=5.0)
        await until(lambda: bool(reasons))
    assert runtime.stopped_by == "io"
