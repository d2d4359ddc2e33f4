"""How an evacuation moves a machine that should keep its memory."""

from __future__ import annotations

import pytest

from incus_actors.errors import MemberError
from incus_actors.services.cluster.evacuation import Moves
from incus_actors.services.instances.moves import Move


class NeverLive:
    """InstanceMoveService whose live moves fail: before the instance has left if `stays`, else afterwards."""

    def __init__(self, stays: bool) -> None:
        self._stays = stays
        self.tried: list[bool] = []

    def to_member(self, instance_id: int, target: int, origin: str, *, rather_live: bool = False) -> Move:
        return Move(instance_id, target, "default", "v1", origin=origin, live=rather_live)

    def is_here(self, _instance_id: int) -> bool:
        return self._stays

    async def move(self, move: Move, _report: object) -> None:
        self.tried.append(move.live)
        if move.live:
            raise MemberError("The target lacks a feature of the processor")


async def test_a_machine_that_can_not_go_live_leaves_all_the_same():
    service = NeverLive(stays=True)
    await Moves(service).move(1, 2, "m1", live=True)
    assert service.tried == [True, False]


async def test_one_that_has_left_is_not_moved_twice():
    service = NeverLive(stays=False)
    with pytest.raises(MemberError, match="lacks a feature"):
        await Moves(service).move(1, 2, "m1", live=True)
    assert service.tried == [True]
