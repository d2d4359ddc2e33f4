"""What kind of entry a transaction becomes, and what a low disk still takes."""

from __future__ import annotations

import pytest

from incus_actors.consensus.admission import FREEING_BYTES, Admission
from incus_actors.consensus.core.types import EntryKind, Limits
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.state.transactions import images as image_transactions
from incus_actors.state.transactions import instances as instance_transactions
from incus_actors.state.transactions import plans as transactions_plans
from incus_actors.state.transactions import volumes as volume_transactions
from incus_actors.state.transactions import warnings as warning_transactions


def kind(transaction: Transaction) -> EntryKind:
    return Admission(Limits()).encode(transaction, None)[0]


def begun(plan: str, subject: str) -> Transaction:
    return transactions_plans.begin(transactions_plans.NewPlan(plan, subject, 1, 1, "claim", "step", "2026-01-01"))


def test_ways_out_of_a_full_disk_are_marked() -> None:
    for transaction in (
        *(begun(f"{subject}.delete", subject) for subject in ("instance", "volume", "volume_snapshot")),
        instance_transactions.set_keys(1, 1, {"volatile.last_state.power": "STOPPED", "volatile.eth0.name": None}),
        instance_transactions.delete(1, 1, "c1", 1, planned=True),
        volume_transactions.delete(1, 1),
        volume_transactions.delete_snapshot(1),
        volume_transactions.delete_backup(1, "b"),
        image_transactions.delete(1),
        warning_transactions.delete_warning("uuid"),
    ):
        assert kind(transaction) is EntryKind.DELETE, transaction


@pytest.mark.parametrize("sql", ["UPDATE t SET a = 1", "INSERT INTO t VALUES (1)", "SELECT 1"])
def test_what_does_anything_else_is_not(sql: str) -> None:
    assert kind(Transaction((Statement("DELETE FROM t"), Statement("SELECT 1")))) is EntryKind.DELETE
    assert kind(Transaction((Statement(sql),))) is EntryKind.SQL
    beside = "UPDATE t SET a = 1" if sql == "SELECT 1" else sql
    assert kind(Transaction((Statement("DELETE FROM t"), Statement(beside)))) is EntryKind.SQL
    assert kind(begun("instance.move", "instance")) is EntryKind.SQL
    assert kind(begun("volume.rename", "volume")) is EntryKind.SQL


def test_what_makes_room_must_not_take_much_itself() -> None:
    large = Transaction((Statement("DELETE FROM t WHERE a = ?", (b"x" * FREEING_BYTES,)),))
    assert kind(large) is EntryKind.SQL
    assert kind(Transaction((Statement("DROP TABLE t"),), schema=True, frees=True)) is EntryKind.SCHEMA
