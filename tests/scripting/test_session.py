"""What one caller may have under way, over however many connections and from wherever."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import zmq
from actor_kit import until
from msgspec.structs import replace

from incus_actors.client.wire import (
    SESSION_WINDOW,
    Answer,
    Call,
    Cancel,
    Credit,
    Data,
    Ping,
    Pong,
    encode,
    from_member,
    from_script,
)
from incus_actors.errors import BadRequestError
from incus_actors.gateway.journal import News
from incus_actors.model.caller import Caller
from incus_actors.rest import calls
from incus_actors.scripting import port as ports
from incus_actors.scripting import session as sessions
from incus_actors.scripting.house import House
from incus_actors.scripting.port import Port
from incus_actors.scripting.session import BrokenRulesError, Session
from incus_actors.scripting.shares import TENANT_SESSIONS_MAX, TENANT_WATCHES_MAX, Share

TENANT = Caller("tls", "f" * 64, "10.0.0.1", projects=frozenset(("p1",)), trusted=True)


class Routes:
    """Handlers that count, and never end unless they may."""

    def __init__(self) -> None:
        self.runs: Counter[str] = Counter()
        self.may_end = asyncio.Event()

    def changes(self, call: calls.Call) -> bool:
        return not call.name.endswith(".get")

    async def run(self, call: calls.Call, *_: Any) -> calls.Answer:
        self.runs[call.name] += 1
        await self.may_end.wait()
        return calls.Answer(200, {}, b"{}")


class Quiet:
    """A journal in which nothing happens."""

    async def follow(self, *_: Any) -> AsyncIterator[bytes]:
        yield News("at", 1).line
        await asyncio.Event().wait()


class Script:
    """One connection, and what it was told."""

    def __init__(self, house: House, share: Share, caller: Caller = TENANT) -> None:
        self.heard: list[Any] = []
        self.session = Session(lambda: caller, house, lambda data: self.heard.append(from_member(data)), share)

    def answers(self) -> Counter[int]:
        return Counter(message.status for message in self.heard if isinstance(message, Answer))


@pytest.fixture
def house() -> House:
    return House(cast(Any, Routes()), journal=cast(Any, Quiet()))


async def turns(count: int = 20) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize("where", ["parameters", "query", "headers"])
def test_nobody_waits_for_a_message_of_names(where: str) -> None:
    """A MiB of them took the event loop for a tenth of a second."""
    few, many = ({f"{number:x}": "" for number in range(count)} for count in (100, 20_000))
    message = Call(1, "instances.get", body=bytes(900_000), **{where: few})  # type: ignore[arg-type]
    assert from_script(encode(message)) == message
    with pytest.raises(msgspec.DecodeError, match="64 KiB of names"):
        from_script(encode(replace(message, **{where: many})))


async def test_watches_count_for_the_caller(house: House) -> None:
    share = Share()
    one, two = Script(house, share), Script(house, share)
    for number in range(1, TENANT_WATCHES_MAX):
        one.session.take(Call(number, "changes.watch", query={"path": f"i*{number}"}))
    for number in range(1, 4):
        two.session.take(Call(number, "changes.watch"))
    await turns()
    assert (one.answers()[200], two.answers()) == (TENANT_WATCHES_MAX - 1, {200: 1, 400: 2})
    one.session.close()
    await turns()
    two.session.take(Call(9, "changes.watch"))
    other, administrator = Script(house, Share()), Script(house, share, replace(TENANT, projects=None))
    other.session.take(Call(1, "changes.watch"))
    for number in range(1, TENANT_WATCHES_MAX + 9):
        administrator.session.take(Call(number, "changes.watch"))
    await turns()
    assert (two.answers()[200], other.answers()[200], administrator.answers()[400]) == (2, 1, 0)
    for script in (two, other, administrator):
        script.session.close()


async def test_what_nobody_has_taken_counts_for_the_caller(house: House, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "HELD_MAX", 1000)
    share = Share()
    one, two = Script(house, share), Script(house, share)
    one.session.take(Call(1, "images.create", body=b"x" * 600))
    with pytest.raises(BrokenRulesError, match="wait to be taken"):
        two.session.take(Call(1, "images.create", body=b"x" * 600))
    two.session.close()
    await turns()
    one.session.take(Data(1, b"x" * 200))
    assert 800 < share.held < 1000, "with what a piece takes by itself"
    cast(Routes, house.routes).may_end.set()
    await turns()
    assert (share.held, share.calls) == (0, 0)


async def test_a_change_that_nobody_waits_for_counts_until_it_is_done(house: House) -> None:
    """It goes on: a tenant who cancelled each one at once could have the member hold any number of them."""
    script = Script(house, share := Share())
    for number in (1, 2):
        script.session.take(Call(number, "profiles.update", body=b"x" * 600, once=bytes([number]) * 16))
    await turns()
    script.session.take(Cancel(1))
    script.session.close()
    await turns()
    assert (share.held, share.calls) == (1200, 2)
    cast(Routes, house.routes).may_end.set()
    await turns()
    assert (share.held, share.calls, script.heard) == (0, 0, [])


async def test_a_call_that_was_cancelled_before_it_began_leaves_nothing(house: House) -> None:
    script = Script(house, share := Share())
    script.session.take(Call(1, "images.get"))
    script.session.close()
    await turns()
    assert (share.calls, share.sessions, script.session._running) == (0, 0, {})


async def test_few_answers_are_made_at_a_time(house: House) -> None:
    """Of six thousand that nobody read each was made at once: the member took 900 MB, and a minute for the next write."""
    script, routes = Script(house, Share()), cast(Routes, house.routes)
    for number in range(1, 100):
        script.session.take(Call(number, "instances.get"))
    script.session.take(Call(100, "operations.wait.get"))
    await turns()
    assert routes.runs == {"instances.get": sessions.READS_AT_ONCE, "operations.wait.get": 1}
    routes.may_end.set()
    await turns(200)
    assert script.answers() == {200: 100}
    script.session.close()


async def test_who_does_not_read_gets_no_answer_to_pings(house: House) -> None:
    """They would lie in our memory: it has more unread than its windows allow."""
    script = Script(house, Share())
    script.session.take(Ping())
    assert script.heard == [Pong()]
    script.session._window.count(SESSION_WINDOW)
    script.session.take(Ping())
    assert script.heard == [Pong()]
    script.session.take(Credit(0, SESSION_WINDOW))
    script.session.take(Ping())
    assert script.heard == [Pong(), Pong()]


async def test_only_changes_are_remembered(house: House) -> None:
    """What is read is read anew, and costs the log nothing."""
    routes = cast(Routes, house.routes)
    routes.may_end.set()
    for name in ("images.get", "images.get", "images.create", "images.create"):
        await house.change(calls.Call(name), TENANT, b"1" * 16, cast(Any, None))
    assert routes.runs == {"images.get": 2, "images.create": 1}


class Keys:
    """Who comes is known by a key, from any address."""

    def name_of(self, _frame: zmq.Frame) -> str:
        raise NotImplementedError

    def caller(self, name: str) -> Caller:
        return TENANT if name.startswith("tenant ") else replace(TENANT, projects=None)


async def test_sessions_count_by_key_and_not_by_address(house: House, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "EACH_MAX", TENANT_SESSIONS_MAX + 5)
    context = zmq.Context[zmq.Socket[bytes]]()
    port = Port(context, house, Keys(), lambda: ("m1", "one"), Counter())
    try:
        kept = [port._session(b"", f"tenant 10.0.0.{number}") for number in range(TENANT_SESSIONS_MAX)]
        with pytest.raises(BrokenRulesError, match="64 scripts of yours"):
            port._session(b"", "tenant 10.0.1.1")
        kept += [port._session(b"", "administrator 10.0.0.1") for _ in range(TENANT_SESSIONS_MAX + 5)]
        kept[0].close()
        port._session(b"", "tenant 10.0.1.1")
    finally:
        port.close()
        context.term()


async def test_an_answer_that_breaks_off_for_a_known_reason_leaves_no_traceback(caplog) -> None:
    routes = Mock(run=AsyncMock(side_effect=BadRequestError("stopped")), told_to=lambda _caller, text: text)
    script = Script(cast(Any, Mock(routes=routes)), Share())
    script.session.take(Call(1, "instances.files.get"))
    await until(lambda: script.heard)
    assert script.heard[0].error == "the answer broke off: stopped"
    assert not any(record.exc_info for record in caplog.records)


@pytest.mark.parametrize("where", ["name", "entries", "query", "error", "empty pieces"])
async def test_all_that_a_script_sends_counts(house: House, monkeypatch: pytest.MonkeyPatch, where: str) -> None:
    monkeypatch.setattr(sessions, "HELD_MAX", 100_000)
    session = Script(house, Share()).session
    session.take(Call(1, "instances.create", more=True))
    messages: list[Any] = {
        "name": [Call(2, "n" * 200_000)],
        "entries": [Call(2, "instances.get", query={f"{number:x}": "" for number in range(300)})],
        "query": [Call(number, "instances.get", query={"a": "b" * 60_000}) for number in (2, 3)],
        "error": [Data(1, error="e" * 200_000)],
        "empty pieces": [Data(1)] * 1000,
    }[where]
    with pytest.raises(BrokenRulesError):
        list(map(session.take, messages))
    session.close()
    await turns()
