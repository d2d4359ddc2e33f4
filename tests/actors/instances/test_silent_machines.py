"""Whose states are read in the time that a list has."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from incus_actors.actors.instances import states
from incus_actors.drivers.base import RunStatus
from incus_actors.model.instances import InstanceState


async def test_silent_machines_cost_only_their_own_project_its_states(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each had a reader for half a second: behind thirty-two of them the operator saw nobody's addresses."""

    async def read_state(_host: object, record: Any, _db: object) -> InstanceState:
        if record.project == "silent":
            await asyncio.Event().wait()
        return InstanceState(status="Running", status_code=103, pid=7)

    monkeypatch.setattr(states, "read_state", read_state)
    monkeypatch.setattr(states, "shown_status", lambda *_: RunStatus.RUNNING)
    kinds = [("silent", "virtual-machine")] * 32 + [("other", "virtual-machine"), ("other", "container")]
    records: Any = [SimpleNamespace(id=at, project=project, type=kind) for at, (project, kind) in enumerate(kinds)]
    host: Any = SimpleNamespace(database=lambda: None)
    found = await states.read_states(host, records, within_s=0.1)
    assert (len(found), found[32].pid, found[33].pid) == (34, 7, 7)
