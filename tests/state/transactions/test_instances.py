"""Transactions about instances, applied as a replica applies them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from state_kit import NOW, ScratchState

from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans
from incus_actors.state.transactions import expectations, unchanged
from incus_actors.state.transactions import instances as tx
from incus_actors.state.transactions import plans as plans_tx
from incus_actors.state.transactions.instances import InstanceChange, NewInstance
from incus_actors.state.transactions.plans import NewPlan


@pytest.fixture
def state(tmp_path):
    found = ScratchState(tmp_path)
    found.sql("INSERT INTO storage_pools (name, driver, state) VALUES ('local', 'dir', 1)")
    found.sql("INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (1, 1, 1)")
    yield found
    found.close()


NEW = NewInstance(
    name="c1",
    project_id=1,
    node_id=1,
    pool_id=1,
    architecture=2,
    ephemeral=False,
    stateful=False,
    description="d",
    created_at=NOW,
    config={"user.a": "1", "user.empty": ""},
    devices={"root": {"type": "disk", "path": "/", "pool": "local"}, "n": {"type": "none"}},
    profile_ids=[1],
)
CHANGE = InstanceChange(
    architecture=2,
    ephemeral=True,
    stateful=False,
    description="new",
    config={"user.b": "2"},
    devices={"root": {"type": "disk", "path": "/", "pool": "local", "size": "1GiB"}},
    profile_ids=[],
)


def record(state, instance_id=1):
    return queries.by_id(state.database, instance_id)


def test_a_new_instance_is_marked_until_its_volume_is_there(state):
    plan = NewPlan("instance.create", "instance", plans_tx.MADE, 1, "claim", "", NOW)
    outcome = state.run(plans_tx.begin(plan, tx.create(NEW)))
    assert outcome.rows[0] == ((1,),)
    found = record(state)
    assert (found.phase, found.config) == (Phase.CREATING, {"user.a": "1"})
    assert found.devices == {"n": {"type": "none"}, "root": {"path": "/", "pool": "local", "type": "disk"}}
    assert (found.profiles, found.created_at, found.architecture) == (("default",), NOW, "x86_64")
    assert queries.volume_pools(state.database, 1) == {("default", "c1"): "local"}
    deletion = NewPlan("instance.delete", "instance", 1, 1, "other", "", NOW)
    assert state.run(plans_tx.begin(deletion)).error == f"{plans_tx.TAKEN}instance_id"
    making = plans.by_claim(state.database, "claim")
    assert making is not None
    assert state.run(plans_tx.end(making)).applied
    assert record(state).phase is None
    assert state.run(plans_tx.move(making, making)).label == plans_tx.LOST  # it is fine: nobody undoes it now
    assert state.run(plans_tx.begin(deletion)).applied
    assert record(state).phase is Phase.DELETING


def test_what_a_new_instance_needs_is_guarded(state):
    assert state.run(tx.create(replace(NEW, profile_ids=[1, 99]))).label == "profile"
    assert state.run(tx.create(replace(NEW, pool_id=9))).label == "pool"
    state.sql("UPDATE nodes SET state = 2")
    assert state.run(tx.create(NEW)).label == "placement"
    state.sql("UPDATE nodes SET state = 0")
    assert state.run(tx.create(NEW)).applied
    assert state.run(tx.create(NEW)).error == "UNIQUE constraint failed: instances.project_id, instances.name"
    assert state.database.scalar("SELECT COUNT(*) FROM storage_volumes") == 1


def test_keys_are_set_and_removed_one_by_one(state):
    state.run(tx.create(NEW))
    assert state.run(tx.set_keys(1, 1, {"user.a": None, "user.x": "1"}, last_used_at=NOW)).applied
    assert record(state).config == {"user.x": "1"}
    assert record(state).last_used_at == NOW
    assert state.run(tx.set_keys(1, 1, {"user.x": "2"})).applied
    assert record(state).config == {"user.x": "2"}


def test_an_update_replaces_all_but_what_is_hidden(state):
    state.run(tx.create(NEW))
    guard = unchanged.since_now(state.database, unchanged.INSTANCE, 1)
    assert state.run(tx.update(1, 1, CHANGE, [guard])).applied
    found = record(state)
    assert (found.config, found.profiles, found.ephemeral) == ({"user.b": "2"}, (), True)
    assert found.devices["root"]["size"] == "1GiB"
    assert "n" not in found.devices
    assert state.run(tx.update(1, 1, CHANGE, [guard])).label == unchanged.CHANGED
    assert state.run(tx.update(1, 1, replace(CHANGE, profile_ids=[7]))).label == "profile"


def test_a_change_and_an_expectation_follow_no_instance_to_another_project(state):
    """It was checked in a project with much room, and came into one with little."""
    state.run(tx.create(NEW))
    guard = unchanged.since_now(state.database, unchanged.INSTANCE, 1)
    there = Transaction((), (expectations.is_there(1, "default", NEW.name, "expected"),))
    assert state.run(there).applied
    other = Statement("INSERT INTO projects (id, name, description) VALUES (9, 'small', '')")
    assert state.run(Transaction((other, Statement("UPDATE instances SET project_id = 9")))).applied
    assert state.run(tx.update(1, 1, CHANGE, [guard])).label == unchanged.CHANGED
    assert state.run(there).label == "expected"


def test_only_the_member_that_has_it_changes_it(state):
    state.run(tx.create(NEW))
    for transaction in (
        tx.set_keys(1, 2, {"user.x": "1"}),
        tx.update(1, 2, CHANGE),
        tx.rename(1, 2, "c1", "c2", 1, planned=True),
        tx.delete(1, 2, "c1", 1, planned=True),
        tx.delete(99, 1, "c1", 1, planned=True),
    ):
        assert state.run(transaction).label == "moved"


def test_rename_and_delete_take_the_volume_along(state):
    state.run(tx.create(NEW))
    state.run(tx.create(replace(NEW, name="c2")))
    assert state.run(tx.rename(1, 1, "c1", "c2", 1, planned=True)).error.startswith(
        "UNIQUE constraint failed: instances."
    )
    assert state.run(tx.rename(1, 1, "c1", "c3", 1, planned=True)).applied
    assert queries.volume_pools(state.database, 1) == {("default", "c3"): "local", ("default", "c2"): "local"}
    assert state.run(tx.delete(1, 1, "c3", 1, planned=True)).applied
    assert queries.volume_pools(state.database, 1) == {("default", "c2"): "local"}
    for table in ("instances_config", "instances_devices", "instances_profiles"):
        assert state.database.scalar(f"SELECT COUNT(*) FROM {table} WHERE instance_id = 1") == 0


def test_guard_holds_only_for_a_full_member():
    guard = tx.eligible_guard(2)
    assert guard.expected == ((0,),)
    assert guard.label == "placement"
