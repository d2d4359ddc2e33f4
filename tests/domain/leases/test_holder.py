"""The owner's half of the leases, where a line decides: what the simulator finds only with luck."""

from __future__ import annotations

import pytest

from incus_actors.clock import Moment
from incus_actors.domain.leases.holder import Holder, Keep, MakeCurrent, NoLeaseError
from incus_actors.domain.leases.leases import LeaseRecord, LeaseState, Ownership

NOW = Moment(10**12, 10**12)
FRESH, OLD = {7: {2: 100}}, {7: {2: 9_000}}


def rows(*current: int) -> LeaseState:
    return LeaseState({7: Ownership(1, current=frozenset(current))}, {1: LeaseRecord("t")})


def holder(state: LeaseState) -> Holder:
    """Return that of member 1, which has just proven its contact."""
    found = Holder(1, lambda: "t", certain=True)
    found.observe(state, 5)
    found.proven(found.ticket(), 5, NOW)
    found.observe(state, 5)
    return found


def test_an_instance_whose_copies_are_too_old_starts_when_they_count_no_more():
    one = holder(rows(2))
    one.copies(OLD, may_bind=True)
    with pytest.raises(NoLeaseError, match="too old"):
        one.admit(7, NOW)
    assert one.proposals(NOW) == [Keep(7, 0, 2)]
    one.observe(rows(), 6)
    assert one.admit(7, NOW) is None
    one.observe(rows(2), 7)
    one.copies(FRESH, may_bind=True)
    assert one.admit(7, NOW) == NOW.plus(3_000)


def test_a_copy_that_may_still_become_current_counts_as_one():
    one = holder(rows())
    one.copies(FRESH, may_bind=True)
    (promise,) = one.proposals(NOW)
    assert promise == MakeCurrent(7, 0, 2, "t")
    assert one.admit(7, NOW) == NOW.plus(3_000)
    one.proven(one.ticket(), 5, NOW.plus(500))
    one.observe(rows(), 5)
    one.copies(OLD, may_bind=True)
    assert one.changes() == {}, "its line is not renewed"
    one.decided(promise, "conflict")
    assert one.changes() == {7: None}


def test_what_others_have_begun_does_not_go_on_when_it_is_given_back():
    one = holder(rows())
    assert one.admit(7, NOW) is None
    member = {1: LeaseRecord("t")}
    one.observe(LeaseState({7: Ownership(2, 1, given=True, came_from=1)}, member), 6)
    assert one.foreign() == [], "nobody has begun it"
    one.observe(LeaseState({7: Ownership(1, 3, given=True, came_from=2)}, member), 7)
    assert one.foreign() == [7], "2 had begun it, also if we never saw that"
    one.observe(LeaseState({7: Ownership(1, 3, current=frozenset({2}))}, member), 8)
    one.copies(FRESH, may_bind=True)
    assert (one.foreign(), one.changes()) == ([7], {}), "it is ours again, and its old life has no line"
    with pytest.raises(NoLeaseError, match="has not ended yet"):
        one.admit(7, NOW)
    one.ended(7)
    assert (one.foreign(), one.admit(7, NOW)) == ([], NOW.plus(3_000))


def test_what_was_asked_before_leases_became_shorter_is_good_for_no_longer_one_afterwards():
    """The leader may have waited for the shorter one alone: the question that it counts from is the same."""
    one = holder(rows(2))
    one.copies(FRESH, may_bind=True)
    assert one.admit(7, NOW) == NOW.plus(3_000)
    under_way, state = one.ticket(), rows(2)
    for index, longest_ms in ((6, 1_000), (7, 2_000)):
        one.observe(LeaseState(state.instances, {1: LeaseRecord("t", longest_ms)}), index)
        assert one.changes() == {7: NOW.plus(1_000)}
    one.proven(under_way, 7, NOW.plus(10))
    one.observe(LeaseState(state.instances, {1: LeaseRecord("t", 2_000)}), 7)
    assert one.changes() == {7: NOW.plus(1_010)}
    one.proven(one.ticket(), 7, NOW.plus(20))
    one.observe(LeaseState(state.instances, {1: LeaseRecord("t", 2_000)}), 7)
    assert one.changes() == {7: NOW.plus(2_020)}


def test_a_member_asks_for_no_proofs_once_nothing_is_bound_any_more():
    one = holder(rows(2))
    assert not one.idle
    one.observe(rows(), 6)
    assert one.idle
    one.observe(LeaseState(members={1: LeaseRecord("t", lost=True)}), 7)
    assert not one.idle, "it is taken back only when it asks"
    one.observe(LeaseState(members={1: LeaseRecord("of the daemon before")}), 8)
    assert not one.idle
