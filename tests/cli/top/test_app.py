"""Keys and what they do, in a terminal that isn't there."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from test_model import facts, instance

pytest.importorskip("textual", reason="the check environment of tox has it")

from textual import events
from textual.widgets import DataTable, Input, Static

from incus_actors.cli.top.app import More, Top
from incus_actors.cli.top.model import Facts
from incus_actors.client import ScriptError


class Cluster:
    """A Source of a cluster in which nothing moves."""

    def __init__(self) -> None:
        self.facts: Facts = facts(instances=[instance("web-1", "m1"), instance("web-2", "m2"), instance("db", "m2")])
        self.done: list[tuple[str, str]] = []

    async def look(self) -> Facts:
        return self.facts

    async def news(self) -> Any:
        yield "12:00:00  instances/web-1  made"
        await asyncio.Event().wait()

    async def read(self, name: str, project: str, instance: str) -> Any:
        return b"login: " if name == "instances.console.get" else {"name": instance, "project": project}

    async def change(self, action: str, project: str, instance: str) -> None:
        self.done.append((action, instance))


async def ready(pilot: Any) -> DataTable[Any]:
    table: DataTable[Any] = pilot.app.query_one("#instances", DataTable)
    while not table.row_count:
        await pilot.pause()
    return table


async def test_words_that_are_typed_at_once_are_no_keys() -> None:
    """A terminal may bring them together: the r of "/redis" restarted something, when it came twice."""
    app = Top(Cluster())
    async with app.run_test(size=(130, 40)) as pilot:
        table = await ready(pilot)
        for character in "/web/":
            app.post_message(events.Key("slash" if character == "/" else character, character))
        line = app.query_one("#filter", Input)
        for _ in range(500):
            if line.value == "web/":
                break
            await pilot.pause()
        assert (line.display, table.row_count) == (True, 0)
        await pilot.press("escape")
        assert (line.display, table.row_count) == (False, 3)


async def test_keys_filter_look_and_act() -> None:
    cluster = Cluster()
    app = Top(cluster)
    async with app.run_test(size=(130, 40)) as pilot:
        table = await ready(pilot)
        assert table.row_count == 3
        await pilot.press("n", "slash", *"web", "enter")
        assert table.row_count == 2
        await pilot.press("down", "enter")
        while not isinstance(app.screen, More):
            await pilot.pause()
        assert "incus info web-2" in str(app.screen.query_one("#more").border_title)
        await pilot.press("escape")
        assert "incus info web-2" in str(app.query_one("#command", Static).render())
        await pilot.press("t")
        assert cluster.done == []  # it asks first
        await pilot.press("t")
        while not cluster.done:
            await pilot.pause()
        assert cluster.done == [("stop", "web-2")]
        await pilot.press("escape")
        assert table.row_count == 3
        assert "made" in str(app.query_one("#news", Static).render())


async def test_a_terminal_of_80_by_24_has_room_for_what_matters() -> None:
    app = Top(Cluster())
    async with app.run_test(size=(80, 24)) as pilot:
        table = await ready(pilot)
        await pilot.pause()
        assert table.max_scroll_y == 0
        assert "BEHIND" not in [str(column.label) for column in app.query_one("#members", DataTable).columns.values()]
        assert app.query_one("#command").region.y == 22


async def test_what_a_tenant_calls_a_device_is_only_a_name() -> None:
    """It ended the program of who started the instance, or was something to click on."""
    words = 'Failed to start device "[/x][@click=app.quit]here"'

    class Refusing(Cluster):
        async def change(self, action: str, project: str, instance: str) -> None:
            raise ScriptError(words)

    app = Top(Refusing())
    async with app.run_test(size=(130, 40)) as pilot:
        await ready(pilot)
        await pilot.press("t", "t")
        while not (shown := [one for one in app._notifications if one.severity == "error"]):
            await pilot.pause()
        assert [(one.message, one.markup) for one in shown] == [(words, False)]


async def test_what_an_instance_says_is_no_markup() -> None:
    cluster = Cluster()
    network = {"eth0": {"addresses": [{"scope": "global", "address": "[/x]"}]}}
    cluster.facts.instances[0]["state"]["network"] = network
    async with Top(cluster).run_test(size=(130, 40)) as pilot:
        table = await ready(pilot)
        await pilot.pause()
        assert "[/x]" in [str(table.get_row_at(at)[-1]) for at in range(3)]
