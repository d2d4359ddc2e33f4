"""Whose instances are given away, step by step; what holds in all kinds of trouble is the simulator's."""

from __future__ import annotations

from incus_actors.domain.leases.leases import LeaseRecord, LeaseState, Ownership
from incus_actors.domain.leases.planner import Bar, Planner, TakeBack

STATE = LeaseState({7: Ownership(owner=2, current=frozenset({1}))}, {2: LeaseRecord(longest_ms=1_000)})


def test_a_member_that_may_still_boot_keeps_its_instances_and_is_waited_for_afresh_afterwards() -> None:
    planner = Planner(1)

    def look(now_ms: int, *booting: int) -> list[object]:
        return list(planner.look(now_ms, STATE, {}, lambda _i, _ownership, _members: 1, booting=booting))

    assert look(0, 2) == look(60_000, 2) == []
    assert look(60_100) == [], "it may have asked a moment ago"
    assert look(61_300) == []
    assert look(61_400) == [Bar(2, 1_261)]


def test_a_barred_member_that_has_nothing_to_lose_any_more_is_taken_back() -> None:
    planner, unbound = Planner(1), LeaseState(members=STATE.members)
    planner.barred(Bar(2, 1_261), 0)
    planner.sure(2, unbound)
    assert planner.look(0, unbound, {}, lambda _i, _ownership, _members: 1) == [TakeBack(2, 0)]
