"""The old place of a live migration, with a new place that is slow or silent; real ones are in tests/acceptance/instances/test_live_migration.py."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from incus_actors.actors.instances import live
from incus_actors.drivers.base import Sockets
from incus_actors.errors import MemberError

MACHINE: Any = SimpleNamespace(type="virtual-machine")


class Places:
    """A driver whose `send` takes `sending_s`, and a new place that takes both sockets and then waits for `answers`."""

    def __init__(self, sending_s: float) -> None:
        self.sent, self.answers = asyncio.Event(), asyncio.Event()
        self.given_up = False
        self._sending_s = sending_s
        drivers = SimpleNamespace(live=lambda _type: self)
        self.host: Any = SimpleNamespace(driver=drivers, spec=lambda _record: None, sockets={})

    async def leave(self, _spec: object) -> bytes:
        return b""

    async def send(self, _spec: object, _sockets: Sockets) -> None:
        await asyncio.sleep(self._sending_s)
        self.sent.set()

    async def arrive(self, told: live.Live) -> str:
        closed = SimpleNamespace(receive=lambda: asyncio.sleep(0), end=lambda: asyncio.sleep(0))
        for name in (told.disk, told.memory):
            await self.host.sockets.pop(name)(closed)
        with contextlib.ExitStack() as unanswered:
            unanswered.callback(setattr, self, "given_up", True)
            await self.answers.wait()
            unanswered.pop_all()
        return "arrived"


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "ANSWER_S", 0.05)


async def test_a_machine_that_has_been_sent_does_not_wait_for_ever() -> None:
    places = Places(0)
    with pytest.raises(MemberError, match="The target has the machine, and has not answered"):
        await asyncio.wait_for(live.hand_over(places.host, MACHINE, places.arrive, lambda _size: None), 20)
    assert places.sent.is_set()
    assert places.given_up


async def test_sending_itself_may_take_longer() -> None:
    places = Places(0.15)
    places.answers = places.sent
    assert await live.hand_over(places.host, MACHINE, places.arrive, lambda _size: None) == "arrived"
