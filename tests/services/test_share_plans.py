"""A daemon dies while members make a pool or a network, and one of them fails: the next daemon takes all of it back."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from instance_kit import until
from service_kit import ServiceKit, running_services, wait_for_members

from incus_actors.errors import ApiError
from incus_actors.model.phases import Phase
from incus_actors.model.resources import NetworksPost, PoolsPost
from incus_actors.services.server.plans import unfinished
from incus_actors.state import schema
from incus_actors.state.queries import networks, storage
from incus_actors.state.queries.plans import PlanRow
from incus_actors.state.transactions import networks as network_transactions
from incus_actors.state.transactions import plans as plan_transactions
from incus_actors.state.transactions import storage as pool_transactions
from incus_actors.tasks import spawn

NO_ADDRESSES = {"ipv4.address": "none", "ipv6.address": "none"}


@pytest.fixture
async def two(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ServiceKit]:
    """This server, and node2, which is not there: the test writes down what it would."""
    wait_for_members(monkeypatch, 60)
    async with running_services(tmp_path) as kit:
        await kit.become_clustered()
        await kit.add_member(2, "node2")
        kit.online.add(2)
        yield kit


@pytest.mark.parametrize("subject", ["storage_pool", "network"])
async def test_a_creation_that_fails_after_a_crash_is_undone(two: ServiceKit, subject: str) -> None:
    if subject == "network":
        rows, post = networks.networks, NetworksPost(name="n1", type="bridge", config=NO_ADDRESSES)
        command = two.services.network_changes.create("default", post)
    else:
        rows, command = storage.pools, two.services.storage.create(PoolsPost(name="n1", driver="dir"))

    def shares() -> dict[int, Phase]:
        return {member: state for row in rows(two.database) for member, state in row.members.items()}

    async def ask() -> None:
        with pytest.raises(ApiError):
            await command

    asked = spawn(ask(), name="create")
    await until(lambda: shares() == {1: Phase.CREATED, 2: Phase.CREATING})
    assert (unfinished(two.database)[0]["kind"], unfinished(two.database)[0]["id"]) == (f"{subject}.create", 1)
    await two.actors.stop_child(two.plans.name)
    await asked

    (row,) = rows(two.database)
    if subject == "network":
        failed = network_transactions.failed(row.id, row.name, 2, Phase.CREATING, "no such bridge")
    else:
        failed = pool_transactions.pool_failed(row.id, row.name, 2, Phase.CREATING, "no such disk")
    assert (await two.consensus.propose(failed)).applied
    await two.actors.start_child(two.plans)
    await until(lambda: shares() == {2: Phase.DELETING})  # ours is gone, and node2 is told


def test_plans_of_members_end_before_the_schema_has_those_of_pools() -> None:
    """While a cluster is being upgraded members are evacuated."""
    with closing(sqlite3.connect(":memory:")) as database:
        (migration,) = schema.pending_migrations(0, upto=8)
        ended = plan_transactions.end(PlanRow(1, "member.evacuate", "member", 1, None, "", "", False, {}, "operation"))
        for statement in (*migration.statements, *ended.statements):
            changed = database.execute(statement.sql, statement.parameters).rowcount
        assert changed == 0
