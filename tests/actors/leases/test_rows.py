"""An owner that was cut off comes back, and what others took over from it was deleted meanwhile: no row says so."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from state_kit import ScratchState

from incus_actors.actors.leases.rows import LeaseRows
from incus_actors.clock import Moment
from incus_actors.domain.leases.holder import Holder, NoLeaseError

NOW = Moment(10**12, 10**12)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[ScratchState]:
    found = ScratchState(tmp_path)
    found.sql("INSERT INTO nodes (id, name, address, schema, api_extensions) VALUES (2, 'm2', 'a:2', 1, 1)")
    found.sql(
        "INSERT INTO instances (id, node_id, name, architecture, type, ephemeral, creation_date, project_id)"
        " VALUES (7, 2, 'c1', 2, 0, 0, '2026', 1)"
    )
    found.sql("INSERT INTO ha_members (node_id, token, longest_ms) VALUES (2, 't', 3000)")
    found.sql("INSERT INTO ha_copies (instance_id, node_id, state, since) VALUES (7, 1, 'current', '2026')")
    yield found
    found.close()


def owner(state: ScratchState) -> tuple[Holder, LeaseRows]:
    """Return that of member 2, where instance 7 runs under a lease."""
    applied = count(5)
    host: Any = SimpleNamespace(
        database=lambda: state.database,
        consensus=lambda: SimpleNamespace(status=lambda: SimpleNamespace(applied=next(applied))),
    )
    holder, rows = Holder(2, lambda: "t", certain=True), LeaseRows(host)
    rows.show(holder)
    holder.proven(holder.ticket(), 5, NOW)
    rows.show(holder)
    holder.copies({7: {1: 100}}, may_bind=True)
    assert holder.admit(7, NOW) == NOW.plus(3_000)
    return holder, rows


def test_what_was_deleted_elsewhere_never_goes_on(state: ScratchState) -> None:
    """It had a line once, and nobody has a copy: it looked like an instance that is nobody's concern, and was thawed."""
    holder, rows = owner(state)
    state.sql("DELETE FROM instances WHERE id = 7")
    rows.show(holder)
    assert (holder.foreign(), holder.changes()) == ([7], {})
    with pytest.raises(NoLeaseError, match="has not ended yet"):
        holder.admit(7, NOW)
    holder.ended(7)
    rows.show(holder)
    assert holder.foreign() == []


def test_an_instance_without_copies_is_free(state: ScratchState) -> None:
    holder, rows = owner(state)
    state.sql("DELETE FROM ha_copies")
    rows.show(holder)
    assert (holder.foreign(), holder.changes()) == ([], {7: None})


def test_who_was_removed_keeps_what_he_has(state: ScratchState) -> None:
    """All instances of his have gone from the rows then, and their only data may be here."""
    holder, rows = owner(state)
    state.sql("DELETE FROM instances WHERE id = 7")
    state.sql("DELETE FROM nodes WHERE id = 2")
    rows.show(holder)
    assert holder.foreign() == []
