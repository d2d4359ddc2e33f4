"""What is sent next, what may go, and how old copies are: nothing that two members have in common is lost."""

from __future__ import annotations

import pytest

from incus_actors.clock import Moment
from incus_actors.domain.generations import (
    STUCK_MS,
    UNREACHED,
    Chain,
    Part,
    is_forgotten,
    key_of,
    newest,
    of,
    position,
    snapshot_name,
    volume_in,
    volume_snapshot_name,
)

KEY = key_of(7, "2026-12-20T10:00:00Z")


def at(ms: int) -> Moment:
    return Moment(ms * 1_000_000, ms * 1_000_000)


def chain(*own: str, **followers: str) -> Chain:
    found = Chain(KEY, 3, "tag", set(own))
    found.assign({int(member[1:]): (state, "t0") for member, state in followers.items()})
    for member in found.followers:
        found.told(member, [])
    return found


def capture(one: Chain, ms: int) -> str:
    name = one.next_name()
    one.captured(name, at(ms))
    return name


def send(one: Chain, member: int, *answers: str) -> tuple[Part, ...]:
    parts = one.followers[member].sending = one.pending(member)
    one.confirmed(member, answers or [""] * len(parts), 0)
    return parts


def test_names_tell_whose_and_which_generation() -> None:
    assert key_of(7, "another instance with this id") != KEY
    names = [f"{KEY}@2.9-a", f"{KEY}@2.10-b", f"{KEY}@3.1-c", snapshot_name(KEY, 99, "now"), "8-x@4.1-d"]
    assert newest(of(KEY, names)) == f"{KEY}@3.1-c"
    assert position(names[3]) < (0, 0)
    assert newest([names[3]]) == "" == newest([])
    assert chain(names[2]).next_name() == f"{KEY}@3.2-tag"


def test_only_differences_travel_and_nothing_while_nothing_changes() -> None:
    one = chain(m2="seeding")
    first = capture(one, 1000)
    assert one.ages(at(1100)) == {}
    assert send(one, 2) == (Part(first, ""),)
    assert one.ages(at(1500)) == {2: 500}
    one.unchanged(at(2000))
    assert (one.pending(2), one.ages(at(2100))) == ((), {2: 100})
    second = capture(one, 3000)
    assert one.ages(at(3100)) == {2: 1100}, "what it has is from before the change"
    assert (one.kept_by(2), one.surplus()) == ([first], [])
    assert send(one, 2) == (Part(second, first),)
    assert (one.kept_by(2), one.surplus()) == ([second], [first])


def test_a_snapshot_that_a_copy_was_told_to_remove_is_sent_again() -> None:
    """While it is renamed it is not wanted. It was believed to be there afterwards, and a move to that copy lost it."""
    one, kept = chain(m2="current"), snapshot_name(KEY, 1, "2026-12-20T11:00:00Z")
    one.snapshots = {"s": kept}
    capture(one, 0)
    send(one, 2)
    one.snapshots = {}
    capture(one, 1)
    assert kept not in one.let_go(2)
    send(one, 2)
    one.snapshots = {"t": kept}
    assert [part.name for part in send(one, 2)] == [kept]


def test_two_copies_always_have_a_generation_in_common() -> None:
    one = chain(m2="current", m3="current")
    common = capture(one, 0)
    send(one, 2)
    send(one, 3)
    for ms in range(1, 4):
        newer = capture(one, ms)
        send(one, 2)  # the other one is slow
    assert one.kept_by(2) == sorted([common, newer])
    assert set(one.own) - set(one.surplus()) == {common, newer}
    capture(one, 4)
    send(one, 3)  # now each has a newest one that the other never gets
    assert common in set(one.kept_by(2)) & set(one.kept_by(3))


def test_what_somebody_may_have_who_is_away_stays() -> None:
    one = Chain(KEY, 3, "tag", {f"{KEY}@2.8-a"})
    one.assign({2: ("kept", "t0")})
    newer = [capture(one, ms) for ms in (1, 2)]
    assert one.surplus() == newer[:1]
    one.told(2, [f"{KEY}@2.8-a"])
    assert one.pending(2) == (Part(newer[1], f"{KEY}@2.8-a"),)
    one.told(2, [])
    assert f"{KEY}@2.8-a" in one.surplus()


def test_snapshots_go_before_the_generation_that_needs_them() -> None:
    one = chain(m2="seeding")
    kept = snapshot_name(KEY, 1, "s")
    one.snapshots = {"s": kept}
    assert one.unkept == {"s": kept}
    name = capture(one, 5)
    assert one.unkept == {}
    assert send(one, 2, "", "broken") == (Part(kept, ""), Part(name, kept))
    assert (one.ages(at(9)), one.followers[2].ask, one.followers[2].problem) == ({}, True, "broken")
    one.told(2, [kept, "what nobody knows"])
    assert send(one, 2) == (Part(name, kept),)
    assert one.ages(at(9)) == {2: 4}


def test_snapshots_of_attached_volumes_come_behind_what_has_these() -> None:
    one = chain(m2="current")
    one.accompany(["12-x"])
    first = capture(one, 0)
    assert send(one, 2) == (Part(first, ""),)
    assert one.ages(at(5)) == {2: 5}
    one.accompany(["12-x", "13-y"])
    assert one.ages(at(5)) == {}, "it has nothing of the volume that was attached just now"
    kept = volume_snapshot_name(KEY, "13-y", 1, "s")
    assert (volume_in(kept), volume_in(first), volume_in(snapshot_name(KEY, 1, "s"))) == ("13-y", "", "")
    one.snapshots = {"13-y/s": kept}
    second = capture(one, 6)
    assert send(one, 2, "", "broken") == (Part(second, first), Part(kept, second))
    assert one.ages(at(9)) == {}
    one.told(2, [first, second])
    assert send(one, 2) == (Part(kept, second),)
    one.accompany(["13-y"])
    assert one.ages(at(9)) == {2: 3}, "it may have more than is needed"
    assert one.anew, "what is attached no more is to be let go of"
    capture(one, 10)
    assert not one.anew


def test_what_can_t_be_built_on_is_sent_anew() -> None:
    one = chain(m2="current")
    first = capture(one, 0)
    send(one, 2)
    second = capture(one, 1)
    send(one, 2, "cannot find parent")
    assert one.ages(at(2)) == {2: 2}, "it still counts for what it has"
    one.told(2, [first])
    assert send(one, 2, "cannot find parent") == (Part(second, first),)
    one.told(2, [first])
    assert send(one, 2) == (Part(second, ""),)
    assert one.followers[2].failures == 0


def test_who_was_only_away_needs_no_more_than_the_difference() -> None:
    one = chain(m2="current")
    first = capture(one, 0)
    send(one, 2)
    second = capture(one, 1)
    for _ in range(2):
        one.failed(2, "it can't be reached", 0)
    one.told(2, [first])
    assert send(one, 2) == (Part(second, first),)


def test_a_new_place_is_empty_and_a_kept_one_is_not() -> None:
    one = chain(m2="seeding")
    capture(one, 0)
    send(one, 2)
    one.assign({2: ("current", "t1")})
    assert one.ages(at(0)) == {2: 0}
    one.assign({2: ("seeding", "t2")})
    assert (one.ages(at(0)), one.followers[2].placed) == ({}, "t2")
    one.assign({})
    assert one.followers == {}


def test_after_a_restored_snapshot_the_next_generation_follows_that() -> None:
    one = chain(m2="seeding")
    one.snapshots = {"s0": f"{KEY}@s1-a", "s1": f"{KEY}@s2-b"}
    capture(one, 0)
    send(one, 2)
    one.left([f"{KEY}@s1-a", f"{KEY}@s2-b"])  # what came later has gone with the restored snapshot
    assert one.ages(at(500)) == {}, "nothing there is like the volume now"
    again = capture(one, 1000)
    assert one.pending(2) == (Part(again, f"{KEY}@s2-b"),)
    assert position(again) == (3, 2), "a name that no other has had"


def test_a_member_is_stuck_when_it_answers_and_takes_nothing_for_a_minute() -> None:
    chain = Chain("7-a", 0, "tag", set())
    chain.assign({2: ("seeding", "t"), 3: ("seeding", "t")})
    for now_ms in (0, STUCK_MS - 1):
        chain.failed(2, "its disk is full", now_ms)
        chain.failed(3, UNREACHED, now_ms)
    assert (chain.stuck(STUCK_MS - 1), chain.stuck(STUCK_MS)) == ([], [2])
    chain.told(2, [])
    assert chain.stuck(STUCK_MS) == [], "it lacks nothing"
    chain.told(3, [])
    assert chain.followers[3].problem == "", "it has been reached"


def test_no_copy_counts_before_its_member_was_asked_for_what_the_instance_needs_now() -> None:
    chain, now = Chain("7-a", 0, "tag", set()), Moment(0, 0)
    chain.assign({2: ("current", "t")})
    chain.captured(chain.next_name(), now)
    chain.told(2, chain.own)
    assert chain.ages(now) == {2: 0}
    chain.needs_more()
    assert (chain.ages(now), chain.followers[2].ask, chain.anew) == ({}, True, True)


def test_a_snapshot_that_is_gone_is_not_waited_for() -> None:
    """An idle instance has no next generation: a member that came later had the last one, and never counted."""
    one = chain(m2="seeding")
    one.snapshots = {"s": snapshot_name(KEY, 1, "now")}
    capture(one, 1)
    one.snapshots = {}
    send(one, 2)
    assert one.ages(at(5)) == {2: 4}


@pytest.mark.parametrize(
    ("confirmed", "there", "forgotten"),
    [
        ("7-a@3.10-x", "7-a@3.9-x", True),
        ("7-a@3.10-x", "", True),
        ("7-a@3.10-x", "7-a@3.10-x", False),
        ("7-a@3.10-x", "7-a@4.1-x", False),
        ("7-a@3.10-x", "7-b@0.1-x", False),
        ("", "", False),
    ],
)
def test_a_copy_that_has_less_than_it_has_confirmed(confirmed: str, there: str, forgotten: bool) -> None:
    assert is_forgotten(confirmed, there) == forgotten


def test_a_first_copy_does_not_cost_two_others_what_they_have_in_common() -> None:
    """Only what all of them had was kept, and these three have nothing."""
    old, away, new = (f"1-a@0.{number}-x" for number in (1, 2, 3))
    chain = Chain("1-a", 0, "x", {old, away, new})
    chain.assign({2: ("current", ""), 3: ("kept", ""), 4: ("seeding", "")})
    for member, names in {2: [old, new], 3: [old, away], 4: [new]}.items():
        chain.told(member, names)
    assert chain.kept_by(2) == [old, new]


def test_a_first_copy_gets_what_one_has_that_is_away() -> None:
    one = chain(m2="seeding", m3="seeding")
    one.any_order = True
    first = capture(one, 1000)
    send(one, 2)
    capture(one, 2000)
    last = capture(one, 3000)
    assert send(one, 3) == (Part(first, ""), Part(last, first))
    assert one.kept_by(3) == [first, last]


def test_a_first_copy_that_breaks_off_gets_the_rest_of_what_others_have() -> None:
    older = [f"{KEY}@2.{number}-a" for number in (9, 10)]
    one = Chain(KEY, 3, "tag", set(older), any_order=True)
    one.assign({2: ("kept", "t0"), 3: ("seeding", "t0")})
    last = capture(one, 1000)
    one.told(3, older[:1])
    assert one.pending(3) == (Part(older[1], older[0]), Part(last, older[1]))


def test_a_member_with_a_new_id_needs_only_a_difference() -> None:
    """What it had was removed here before it was asked."""
    chain = Chain("1-a", 0, "x", set())
    chain.assign({2: ("current", "")})
    chain.captured(had := chain.next_name(), Moment(0, 0))
    chain.told(2, [had])
    chain.assign({4: ("current", "")})
    chain.captured(chain.next_name(), Moment(0, 0))
    assert chain.surplus() == []
