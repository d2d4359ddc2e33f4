"""Copies go where something else fails, and are moved only when one is missing for long."""

from __future__ import annotations

from msgspec.structs import replace

from incus_actors.domain.copy_placement import GONE_S, LEAVES_S, AddCopy, CopyCandidate, Protected, Remove, changes
from incus_actors.domain.members import MemberState

ALL = frozenset({1, 2, 3, 4})


def one(copies: int = 1, instance: int = 7, **has: str) -> Protected:
    return Protected(instance, 1, copies, ALL, {int(member[1:]): (state, "t") for member, state in has.items()})


def homes(**silent_s: float) -> list[CopyCandidate]:
    return [CopyCandidate(member, silent_s.get(f"m{member}", 0.0)) for member in sorted(ALL)]


def test_a_copy_goes_to_another_failure_domain_then_to_who_has_the_least() -> None:
    assert changes([one()], homes()) == [AddCopy(7, 1, 2)]
    assert changes([one(2)], homes()) == [AddCopy(7, 1, 2), AddCopy(7, 1, 3)]
    assert changes([one(), one(instance=8)], homes()) == [AddCopy(7, 1, 2), AddCopy(8, 1, 3)]
    apart = [CopyCandidate(1, domain="a"), CopyCandidate(2, domain="a"), CopyCandidate(3, domain="b", instances=9)]
    assert changes([one()], apart) == [AddCopy(7, 1, 3)]
    assert (
        changes(
            [one()], [CopyCandidate(1), CopyCandidate(2, state=MemberState.EVACUATED), CopyCandidate(3, silent_s=11)]
        )
        == []
    )


def test_who_is_lost_again_and_again_gets_a_copy_only_if_nobody_else_can() -> None:
    flaps = [CopyCandidate(1), CopyCandidate(2, domain="b", flaps=True)]
    assert changes([one()], [*flaps, CopyCandidate(3, instances=9)]) == [AddCopy(7, 1, 3)]
    assert changes([one()], flaps) == [AddCopy(7, 1, 2)]


def test_who_is_away_for_long_is_replaced_and_then_let_go() -> None:
    assert changes([one(m2="current")], homes(m2=GONE_S - 1)) == []
    assert changes([one(m2="current")], homes(m2=GONE_S)) == [AddCopy(7, 1, 3)]
    assert changes([one(m2="current", m3="seeding")], homes(m2=GONE_S)) == []
    assert changes([one(m2="current", m3="current")], homes(m2=GONE_S)) == [Remove(7, 1, 2, "t")]


def test_who_takes_nothing_is_replaced_but_not_by_one_member_after_the_other() -> None:
    assert changes([replace(one(m2="kept"), stuck=frozenset({2}))], homes()) == [AddCopy(7, 1, 3)]
    assert changes([replace(one(m2="kept", m3="current"), stuck=frozenset({2}))], homes()) == [Remove(7, 1, 2, "t")]
    nowhere = replace(one(m2="kept", m3="seeding", m4="seeding"), able=ALL | {5}, stuck=frozenset({2, 3, 4}))
    assert changes([nowhere], [*homes(), CopyCandidate(5)]) == []


def test_what_nobody_wants_goes_when_nobody_relies_on_it() -> None:
    assert changes([one(0, m2="current", m3="kept")], homes()) == [Remove(7, 1, 3, "t")]
    assert changes([one(1, m2="kept", m3="seeding")], homes()) == [], "which of them will do is not known yet"
    by_hand = replace(one(1, m2="kept", m3="seeding"), by_hand=True)
    assert changes([by_hand], homes()) == [Remove(7, 1, 3, "t")], "none of these is ever current"


def test_a_member_that_is_maintained_keeps_what_will_come_back() -> None:
    away = [CopyCandidate(1), CopyCandidate(2, state=MemberState.EVACUATED), CopyCandidate(3)]
    assert changes([one(m2="kept")], away) == [AddCopy(7, 1, 3)]
    assert changes([one(m2="kept", m3="current")], away) == []
    gone = [CopyCandidate(1), CopyCandidate(2, GONE_S, MemberState.EVACUATED), CopyCandidate(3)]
    assert changes([one(m2="kept", m3="current")], gone) == [Remove(7, 1, 2, "t")]


def test_an_evacuation_is_not_held_up_by_first_copies() -> None:
    """What has just left a member has its copy there."""
    for leaving_s, expected in ((LEAVES_S - 1, []), (LEAVES_S, [AddCopy(7, 1, 3)])):
        leaves = CopyCandidate(2, state=MemberState.EVACUATING, leaving_s=leaving_s)
        assert changes([one(m2="kept")], [CopyCandidate(1), leaves, CopyCandidate(3)]) == expected
    assert changes([one()], [CopyCandidate(1), CopyCandidate(2, state=MemberState.EVACUATING), CopyCandidate(3)]) == [
        AddCopy(7, 1, 3)
    ]


def test_the_target_of_a_move_gets_a_copy_beside_those_that_protect() -> None:
    assert changes([replace(one(m2="current"), moving_to=3)], homes()) == [AddCopy(7, 1, 3)]
    for state in ("seeding", "current"):
        assert changes([replace(one(m3="current", m2=state), moving_to=2)], homes()) == []
    assert changes([replace(one(m2="current"), moving_to=3, able=frozenset({1, 2}))], homes()) == []
