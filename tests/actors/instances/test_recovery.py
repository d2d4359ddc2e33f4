"""An instance comes back to a member on which it still runs as it was before others had it."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from incus_actors.actors.instances import recovery
from incus_actors.actors.instances.recovery import Beginnings
from incus_actors.actors.leases.keeper import LeaseKeeper
from incus_actors.domain.leases.leases import Ownership
from incus_actors.drivers.base import RunStatus
from incus_actors.state.queries import instances, leases

RECORD = SimpleNamespace(id=7, name="c1", node_id=1, expanded_devices={})


class Here:
    """What there is of member 1; `done`: in order."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.runs = True
        self.driver = self.guests = self

    def database(self) -> Any:
        return SimpleNamespace(snapshot=nullcontext)

    def record(self, _id: int) -> Any:
        return RECORD

    def status(self, _record: object) -> RunStatus:
        return RunStatus.FROZEN if self.runs else RunStatus.STOPPED

    def status_spec(self, record: object) -> object:
        return record

    def volume_of(self, record: object) -> object:
        return record

    def volume_path(self, _volume: object) -> Path:
        return Path(__file__).parent  # on a disk that works

    def now(self) -> str:
        return ""

    def unwatch(self, _spec: object) -> None:
        self.done.append("unwatch")

    async def stop(self, _spec: object, *, force: bool) -> None:
        self.runs = not force
        self.done.append("stop")

    async def kill(self, _id: int) -> None:
        self.done.append("kill")

    async def closed(self, _id: int) -> None:
        self.done.append("closed")

    async def drop(self, _id: int) -> None:
        self.done.append("drop")

    async def take(self, _record: object) -> str:
        self.done.append("take")
        return ""

    async def let_go(self, _record: object) -> None:
        self.done.append("let go")

    async def commit(self, _transaction: object) -> None:
        self.done.append("begin")


@pytest.mark.parametrize(("came_from", "first"), [(2, ["unwatch", "stop"]), (1, [])])
async def test_its_earlier_life_ends_before_it_begins(
    monkeypatch: pytest.MonkeyPatch, came_from: int, first: list[str]
) -> None:
    """Unless nobody else has begun it: then it goes on."""
    here = Here()
    monkeypatch.setattr(leases, "ownership", lambda _db, _id: Ownership(1, 3, given=True, came_from=came_from))
    monkeypatch.setattr(recovery.snapshots, "snapshots", lambda _db, _ids: {})

    async def resumed(_system: object, _id: int) -> None:
        here.done.append("resume")

    monkeypatch.setattr(recovery, "resume_instance", resumed)
    await Beginnings(cast(Any, here), cast(Any, None), cast(Any, here)).begin(7)
    assert here.done == [*first, "take", "begin", "resume"]


async def test_the_end_of_an_earlier_life_is_not_that_of_the_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else it would be written down as stopped, and not be started by its next life."""
    here = Here()
    monkeypatch.setattr(instances, "by_id", lambda _snapshot, _id: RECORD)
    keeper = LeaseKeeper(cast(Any, here), cast(Any, None), None, cast(Any, here))
    keeper._guarded = cast(Any, here)
    await keeper._let_go(7)
    assert here.done == ["unwatch", "kill", "closed", "drop", "let go"]
