"""Runtimes in one process: joined by wires_kit.py, databases in a temporary directory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from consensus_kit import NoLane
from wires_kit import Wires

from incus_actors.consensus.core.types import Limits, Member, MemberId, RaftRole, Role
from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.consensus.storage import log_format as fmt
from incus_actors.consensus.storage.bootstrap import create_joiner, create_standalone
from incus_actors.model.transaction import Outcome, Statement, Transaction

CLUSTER = bytes(range(16))


def insert(value: int) -> Transaction:
    return Transaction((Statement("INSERT INTO t (a) VALUES (?)", (value,)),), topics=("config",))


TABLE = Transaction(
    (Statement("CREATE TABLE t (id INTEGER PRIMARY KEY, a INTEGER UNIQUE, at TEXT DEFAULT CURRENT_TIMESTAMP) STRICT"),),
    topics=("schema",),
    schema=True,
)
COUNT = "SELECT COUNT(*) FROM t"


@asynccontextmanager
async def standalone(directory: Path, *, limits: Limits | None = None) -> AsyncIterator[ConsensusRuntime]:
    """A started one-member runtime on `directory`, which is made if it has no log."""
    if not (directory / fmt.LOG_NAME).exists():
        create_standalone(directory, address="one")
    runtime = ConsensusRuntime(directory, NoLane, realtime=False, limits=limits)
    await runtime.start()
    try:
        yield runtime
    finally:
        await runtime.stop()


async def grown(
    root: Path, wires: Wires, *, size: int = 3, limits: Limits | None = None
) -> dict[MemberId, ConsensusRuntime]:
    """Return started runtimes of a cluster of `size` voters, grown from a standalone as a daemon does it."""
    create_standalone(root / "1", address="member-1", cluster_id=CLUSTER)
    runtimes = {1: ConsensusRuntime(root / "1", wires.lane("member-1"), realtime=False, limits=limits)}
    await runtimes[1].start()
    await applied(runtimes[1], TABLE)
    for member in range(2, size + 1):
        await add(root, wires, runtimes, member, limits=limits)
    everyone = tuple(Member(m, f"member-{m}", Role.VOTER) for m in range(1, size + 1))
    await runtimes[1].change_configuration(everyone)
    return runtimes


async def add(
    root: Path,
    wires: Wires,
    runtimes: dict[MemberId, ConsensusRuntime],
    member: MemberId,
    *,
    limits: Limits | None = None,
    told: Callable[[frozenset[str]], None] | None = None,
    epoch: int = 1,
) -> None:
    """Join one member as a standby; `told` hears its topics from the first."""
    leader = leading(runtimes)
    known = leader.status().configuration
    await leader.change_configuration((*known.target, Member(member, f"member-{member}", Role.STANDBY)))
    create_joiner(root / str(member), cluster_id=CLUSTER, epoch=epoch, member_id=member, configuration=known)
    runtimes[member] = ConsensusRuntime(
        root / str(member), wires.lane(f"member-{member}"), realtime=False, limits=limits
    )
    if told is not None:
        runtimes[member].subscribe_applied(lambda _, topics: told(topics))
    await runtimes[member].start()


async def applied(runtime: ConsensusRuntime, transaction: Transaction) -> Outcome:
    outcome = await runtime.propose(transaction)
    assert outcome.applied, outcome
    return outcome


def leading(runtimes: dict[MemberId, ConsensusRuntime]) -> ConsensusRuntime:
    """The one that leads in the highest term."""
    leaders = [r for r in runtimes.values() if r.status().role is RaftRole.LEADER]
    return max(leaders, key=lambda runtime: runtime.status().term)


async def until(condition: Callable[[], bool], *, seconds: float = 20.0) -> None:
    """Wait for something that becomes true by itself."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.01)


async def stop_all(runtimes: dict[MemberId, ConsensusRuntime]) -> None:
    for runtime in runtimes.values():
        await runtime.stop(handover=False)
