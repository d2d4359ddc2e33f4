"""What binds an instance, takes it away and lets it begin elsewhere: each as often, as late and from whomever it may come."""

from __future__ import annotations

import pytest
from state_kit import NOW, ScratchState

from incus_actors.domain.leases.leases import LeaseRecord, Ownership
from incus_actors.state.queries import leases as queries
from incus_actors.state.transactions import leases as tx

C1 = 1


@pytest.fixture
def state(tmp_path):
    found = ScratchState(tmp_path)
    for member in (2, 3):
        found.sql(
            "INSERT INTO nodes (id, name, address, schema, api_extensions) VALUES (?, ?, ?, 1, 1)",
            member,
            f"m{member}",
            f"a:{member}",
        )
    found.sql("INSERT INTO storage_pools (id, name, driver, state) VALUES (1, 'default', 'dir', 1)")
    for member in (1, 2, 3):
        found.sql("INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (1, ?, 1)", member)
    found.sql(
        "INSERT INTO instances (id, node_id, name, architecture, type, ephemeral, creation_date, project_id)"
        " VALUES (?, 2, 'c1', 2, 0, 0, '2026', 1)",
        C1,
    )
    found.sql(
        "INSERT INTO storage_volumes (name, storage_pool_id, node_id, type, project_id) VALUES ('c1', 1, 2, 0, 1)"
    )
    yield found
    found.close()


def said(outcome) -> str:
    """Return "" if it was applied, else why not."""
    assert outcome.status != "error", outcome
    return outcome.label


def bind(state, target: int = 3) -> None:
    """Have instance c1 of member 2 bound, with a current copy on `target`."""
    if queries.state(state.database).member(2).token != "t":
        assert not said(state.run(tx.exchange_token(2, "", "t", 3000)))
    assert not said(state.run(tx.make_current(C1, 2, 0, "t", target, NOW)))


def ownership(state) -> Ownership:
    found = queries.ownership(state.database, C1)
    assert found == queries.state(state.database).instances[C1]
    return found


def test_only_the_present_daemon_of_the_owner_binds(state):
    assert not queries.engaged(state.database, 2)
    assert said(state.run(tx.make_current(C1, 2, 0, "t", 3, NOW))) == tx.TOKEN
    bind(state)
    assert ownership(state) == Ownership(2, current=frozenset({3}))
    assert queries.engaged(state.database, 2)
    assert said(state.run(tx.exchange_token(2, "", "late", 3000))) == tx.TOKEN
    assert not said(state.run(tx.exchange_token(2, "t", "u", 9000)))
    assert said(state.run(tx.make_current(C1, 2, 0, "t", 1, NOW))) == tx.TOKEN
    assert said(state.run(tx.allow(2, "t", 8000))) == tx.TOKEN
    assert not said(state.run(tx.allow(2, "u", 8000)))
    assert queries.state(state.database).member(2) == LeaseRecord("u", 8000)
    assert not said(state.run(tx.keep(C1, 2, 0, 3, NOW)))
    assert not ownership(state).current


def test_a_lost_member_s_instance_goes_to_who_has_a_copy_and_begins_there(state):
    bind(state)
    assert said(state.run(tx.give_of_lost(C1, 2, 3, 0, 0, 1))) == tx.LOSSES
    assert not said(state.run(tx.lose(2, 0, 1)))
    assert said(state.run(tx.lose(2, 0, 1))) == tx.LOSSES
    assert said(state.run(tx.give_of_lost(C1, 2, 1, 0, 0, 1))) == "copy"
    assert said(state.run(tx.give_of_lost(C1, 2, 3, 0, 0, 2))) == "fence"
    assert not said(state.run(tx.give_of_lost(C1, 2, 3, 0, 0, 1)))
    assert ownership(state) == Ownership(3, 1, given=True, came_from=2, current=frozenset({3}))
    assert state.database.scalar("SELECT node_id FROM storage_volumes WHERE name = 'c1'") == 3
    origin = "SELECT value FROM instances_config WHERE key = 'volatile.evacuate.origin'"
    assert state.database.scalar(origin) == "m2"

    assert not said(state.run(tx.give_again(C1, 3, 2, 1, 1)))  # the old owner is back before anybody has begun
    assert said(state.run(tx.begin(C1, 3, 1, "", NOW))) == tx.MINE
    assert not said(state.run(tx.begin(C1, 2, 2, "3.7", NOW)))
    assert ownership(state) == Ownership(2, 2)
    assert said(state.run(tx.give_again(C1, 2, 3, 2, 1))) == tx.MINE


def test_a_decision_of_before_the_return_comes_too_late(state):
    bind(state)
    assert not said(state.run(tx.lose(2, 0, 1)))
    assert not said(state.run(tx.take_back(2, 0, 1)))
    assert said(state.run(tx.take_back(2, 0, 1))) == tx.LOSSES
    assert not said(state.run(tx.lose(2, 1, 1)))
    assert said(state.run(tx.give_of_lost(C1, 2, 3, 0, 0, 1))) == tx.LOSSES
    assert ownership(state).owner == 2


def test_an_owner_gives_away_what_he_has_stopped(state):
    bind(state)
    assert said(state.run(tx.give_willingly(C1, 2, 1, 0, "old", NOW))) == tx.TOKEN
    assert not said(state.run(tx.give_willingly(C1, 2, 1, 0, "t", NOW)))
    assert ownership(state) == Ownership(1, 1, given=True, came_from=2, current=frozenset({1, 2, 3}))
    assert said(state.run(tx.make_current(C1, 2, 0, "t", 3, NOW))) == tx.MINE


def test_a_promise_from_before_a_move_does_not_count_after_the_way_back(state):
    bind(state)
    for owner, to in ((2, 1), (1, 2)):
        for statement in tx.leave(C1, owner):
            state.sql(statement.sql, *statement.parameters)
        state.sql("UPDATE instances SET node_id = ? WHERE id = ?", to, C1)
    assert ownership(state) == Ownership(2, 1)
    assert said(state.run(tx.make_current(C1, 2, 0, "t", 3, NOW))) == tx.MINE


def test_nothing_is_given_where_it_can_t_be(state):
    bind(state)
    state.run(tx.lose(2, 0, 1))
    state.sql("UPDATE storage_pools_nodes SET state = 0 WHERE node_id = 3")
    assert said(state.run(tx.give_of_lost(C1, 2, 3, 0, 0, 1))) == "pool"
    state.sql("UPDATE nodes SET state = 2 WHERE id = 3")
    assert said(state.run(tx.give_of_lost(C1, 2, 3, 0, 0, 1))) == "placement"


def test_who_is_lost_hears_later_what_is_no_more(state):
    """Only he may still have an earlier life of it, and whoever it came from: all others have seen to that."""
    bind(state, 1)
    state.run(tx.lose(2, 0, 1))
    state.run(tx.give_of_lost(C1, 2, 1, 0, 0, 1))
    state.run(tx.begin(C1, 1, 1, "", NOW))
    for _ in range(2):  # its name, then the instance itself: the first is what the lost one knows
        assert not said(state.run(tx.leave_behind(C1, "1-ab", "default", "c1")))
        state.sql("UPDATE instances SET name = 'c2'")
        state.sql("UPDATE storage_volumes SET name = 'c2'")
    left = [queries.left_behind(state.database, 1, member) for member in (1, 2, 3)]
    assert left == [{}, {"1-ab": ("default", "c1")}, {}]
    assert not said(state.run(tx.seen_to(1, 2, "1-ab")))
    assert not queries.left_behind(state.database, 1, 2)
    state.sql("INSERT INTO storage_pools_config (storage_pool_id, key, value) VALUES (1, 'user.actors.shared', 'true')")
    assert not said(state.run(tx.leave_behind(C1, "1-ab", "default", "c2")))
    assert not queries.left_behind(state.database, 1, 2), "all have the same files"
