"""Whoever talks much, or in many small pieces, is read in turns with others."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter

import pytest

from incus_actors import pacing
from incus_actors.pacing import Pace, PacedSocket
from incus_actors.rest.visitors import Visitors
from incus_actors.tasks import spawn

SAID = 100_000


class _Listener(asyncio.Protocol):
    def __init__(self, reads: list[tuple[int, int]], turn: Counter[str], total: Counter[int], number: int) -> None:
        self._reads, self._turn, self._total, self._number = reads, turn, total, number

    def data_received(self, data: bytes) -> None:
        self._reads.append((self._turn["now"], len(data)))
        self._total[self._number] += len(data)


async def test_of_many_who_talk_at_once_one_is_read_in_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """All of them were: some dozens of strangers could keep a member from everything else for seconds."""
    monkeypatch.setattr(pacing, "TURN_S", 0)
    loop, pace, turn = asyncio.get_running_loop(), Pace(), Counter[str]()
    reads, total, ends = list[tuple[int, int]](), Counter[int](), list[socket.socket]()

    async def count() -> None:
        while True:
            turn["now"] += 1
            await asyncio.sleep(0)

    counting = spawn(count(), name="turns")
    for number in range(5):
        ours, theirs = socket.socketpair()
        for size in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            theirs.setsockopt(socket.SOL_SOCKET, size, 4 * SAID)
        paced = PacedSocket(fileno=ours.detach())
        paced.pace = pace
        theirs.sendall(bytes(SAID))
        ends.append(theirs)
        await loop.connect_accepted_socket(lambda number=number: _Listener(reads, turn, total, number), paced)  # type: ignore[misc]
    async with asyncio.timeout(30):
        while total.total() < 5 * SAID:  # each turn counts
            await asyncio.sleep(0)
    counting.cancel()
    assert max(Counter(when for when, _ in reads).values()) == 1
    assert max(size for _, size in reads) <= pacing.READ_BYTES
    assert total == dict.fromkeys(range(5), SAID)
    for end in ends:
        end.close()


async def test_who_has_nothing_more_to_say_keeps_nobody_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "TURN_S", 0)
    pace = Pace()
    with PacedSocket() as one, PacedSocket() as two, PacedSocket() as three:
        assert [pace.may_read(each) for each in (one, two, three)] == [True, False, False]
        await asyncio.sleep(0)
        assert not pace.may_read(three)  # it is the turn of the second one, which has gone
        await asyncio.sleep(0)
        assert pace.may_read(three)


async def test_only_administrators_and_members_are_read_at_once() -> None:
    visitors = Visitors()
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        accepted = visitors.admit(server.accept()[0], "127.0.0.1")
        assert isinstance(accepted, PacedSocket)
        assert accepted.pace is None  # so that its handshake waits for nobody
        assert accepted.is_short
        (visit,) = visitors._strangers
        for told, waits in (
            ({"trusted": False}, True),
            ({"trusted": True}, False),
            ({"trusted": True, "tenant": "a"}, True),
            ({"trusted": True, "waits": True}, True),
        ):
            visitors.recognise(visit, **told)  # type: ignore[arg-type]
            assert (accepted.pace is not None, accepted.is_short) == (waits, waits)
        accepted.close()
