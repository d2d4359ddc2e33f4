"""Proposals leave at once when nothing is under way, else together."""

from __future__ import annotations

import asyncio

import pytest

from incus_actors.consensus import proposer as module
from incus_actors.consensus.core.effects import Resolve, Send, WriteLog
from incus_actors.consensus.core.events import Propose, ProposeBatch
from incus_actors.consensus.core.types import EntryKind
from incus_actors.consensus.proposer import Proposer
from incus_actors.model.features import PROPOSALS_TRAVEL_TOGETHER
from incus_actors.tasks import spawn

from .harness import FAR, World, pid


class Rig:
    def __init__(self) -> None:
        self.batches: asyncio.Queue[ProposeBatch] = asyncio.Queue()
        self.proposer = Proposer(self.batches.put_nowait)

    async def propose(self, key: bytes) -> asyncio.Task[Resolve]:
        task = spawn(self.proposer.ask(Propose(key, EntryKind.SQL, b"", 0, 0)), name="propose")
        for _ in range(3):  # the next one comes in a turn of its own
            await asyncio.sleep(0)
        return task

    async def sent(self) -> list[bytes]:
        return [proposal.proposal_id for proposal in (await self.batches.get()).proposals]


async def test_what_comes_while_one_is_under_way_leaves_together_with_its_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "GATHER_S", 3600.0)
    rig = Rig()
    first, *others = [await rig.propose(key) for key in (b"a", b"b", b"c")]
    assert await rig.sent() == [b"a"]
    assert rig.batches.empty()
    rig.proposer.resolve(b"a", Resolve(b"a", "applied"))
    assert (await first).status == "applied"
    assert await rig.sent() == [b"b", b"c"]
    late = await rig.propose(b"d")
    rig.proposer.fail_all(Resolve(0, "unknown"))
    assert {answer.status for answer in await asyncio.gather(*others, late)} == {"unknown"}
    assert rig.batches.empty(), "what was given up is not sent to the next database"


async def test_one_that_is_never_answered_keeps_nobody_waiting() -> None:
    rig = Rig()
    tasks = [await rig.propose(key) for key in (b"a", b"b")]
    assert [await rig.sent(), await rig.sent()] == [[b"a"], [b"b"]]
    rig.proposer.fail_all(Resolve(0, "unknown"))
    await asyncio.gather(*tasks)


def test_a_leader_writes_and_sends_a_batch_as_one() -> None:
    world = World(3)
    world.elect(1)
    world.settle()
    effects = world.step(1, ProposeBatch(tuple(Propose(pid(n), EntryKind.SQL, b"x", 0, FAR) for n in range(1, 4))))
    assert [len(one.entries) for one in effects if isinstance(one, WriteLog)] == [3]
    assert [len(one.envelope.message.entries) for one in effects if isinstance(one, Send)] == [3, 3]
    world.settle()
    assert [world.status(1, pid(n)) for n in range(1, 4)] == ["applied"] * 3


@pytest.mark.parametrize(
    ("level", "sizes"), [(PROPOSALS_TRAVEL_TOGETHER, [2, 2]), (PROPOSALS_TRAVEL_TOGETHER - 1, [1] * 4)]
)
def test_a_follower_forwards_a_batch_as_one_as_far_as_its_leader_and_the_limits_allow(
    level: int, sizes: list[int]
) -> None:
    world = World(3)
    world.elect(1)
    world.run(200)
    follower = world.cores[2]
    follower.features_of[1] = level
    body = bytes(follower.limits.append_bytes // 2)
    effects = world.step(2, ProposeBatch(tuple(Propose(pid(n), EntryKind.SQL, body, 0, FAR) for n in range(1, 5))))
    assert [1 + len(one.envelope.message.more) for one in effects if isinstance(one, Send)] == sizes
    world.run(200)
    assert [world.status(2, pid(n)) for n in range(1, 5)] == ["applied"] * 4
