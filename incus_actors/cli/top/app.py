"""Paints the cluster in a terminal, once a second, and does what keys ask for.

Owns widgets and keys, those of htop and k9s where they have one. Every number comes from model.py; must never show a key without the command
that does the same.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import time
from collections import deque
from collections.abc import Mapping
from typing import Any, ClassVar, Final

import msgspec
from rich.text import Text
from textual.app import App, ComposeResult, SuspendNotSupported
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, VerticalScroll
from textual.css.query import NoMatches
from textual.screen import ModalScreen
from textual.widgets import DataTable, Footer, Input, Static

from incus_actors.cli.output import printable
from incus_actors.cli.top.model import (
    RUNNING,
    Facts,
    InstanceRow,
    MemberRow,
    Screen,
    View,
    command,
    console,
    ended,
    human,
    screen,
)
from incus_actors.cli.top.source import Source
from incus_actors.client import ScriptError

EVERY_S: Final = 1.0
SURE_S: Final = 4.0  #: within this a second press of the same key confirms it
NEWS: Final = 200
QUIET: Final = "nothing since this was started"

_ORDER_NAMES: Final = {"cpu": "CPU"}
_MEMBERS: Final = ("SERVER", "STATUS", "ROLE", "LOAD", "MEMORY", "BEHIND", "LEASES", "INSTANCES", "IF IT DIED NOW")
#: Below so many columns these give way to the last one, and below so many lines the panels to the instances
WIDE: Final = 110
HIGH: Final = 30
_LESSER: Final = ("BEHIND", "LEASES", "INSTANCES")
_INSTANCES: Final = ("NAME", "STATUS", "SERVER", "CPU", "MEMORY", "DISK", "IN/S", "OUT/S", "PROCESSES", "ADDRESS")


class More(ModalScreen[None]):
    """A text over the rest; any of the usual keys closes it."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,q,enter", "dismiss", "Back")]

    def __init__(self, title: str, text: str, *, from_end: bool = False) -> None:
        super().__init__()
        self._title, self._text, self._from_end = title, text, from_end

    def on_mount(self) -> None:
        """Of a log the last lines matter."""
        if self._from_end:
            self.query_one("#more").scroll_end(animate=False)

    def compose(self) -> ComposeResult:
        """Make the one box."""
        with VerticalScroll(id="more") as box:
            box.border_title = self._title
            box.border_subtitle = "esc: back"
            yield Static(Text(printable(self._text)))


class Instances(DataTable[Any]):
    """The table's own Enter would hide that key from the last line."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("enter", "select_cursor", "Details")]


class Top(App[None]):
    """`source` looks at the cluster. `reach` is the environment with which `incus` reaches the same one, None if it may not."""

    TITLE = "incus-actors top"
    ENABLE_COMMAND_PALETTE = False
    VERTICAL_BREAKPOINTS = [(0, "tiny"), (20, "low"), (HIGH, "high")]  # noqa: RUF012  # textual's
    CSS = """
    Screen { background: $background; }
    #headline { height: 1; padding: 0 2; color: $text; }
    #headline.trouble { background: $error-darken-2; text-style: bold; }
    DataTable { background: $background; scrollbar-size: 0 1; }
    DataTable > .datatable--header { background: $background; color: $text-muted; text-style: none; }
    DataTable > .datatable--cursor { background: $primary-darken-2; color: $text; text-style: bold; }
    #members, #instances, .panel { border: round $surface-lighten-2; border-title-color: $text-muted; padding: 0 1; }
    #members { height: auto; max-height: 12; }
    #instances { height: 1fr; min-height: 6; }
    #instances:focus { border: round $primary; }
    #below { height: 9; }
    .low #below { height: 5; }
    .tiny #below { display: none; }
    .tiny #instances { min-height: 4; }
    .panel { width: 1fr; height: 100%; color: $text-muted; text-wrap: nowrap; text-overflow: ellipsis; }
    #warnings { text-wrap: wrap; }
    #warnings.some { color: $warning; }
    #filter { display: none; height: 1; border: none; padding: 0 1; }
    #command { height: 1; padding: 0 2; color: $text-muted; }
    #more { margin: 2 6; padding: 1 2; border: round $primary; background: $surface; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("slash", "filter", "Filter", priority=True),  # before what is typed behind it goes anywhere
        Binding("l", "log", "Log"),
        Binding("s", "shell", "Shell"),
        Binding("t", "switch", "Start/stop"),
        Binding("r", "restart", "Restart"),
        Binding("c", "sort('cpu')", "by CPU"),
        Binding("m", "sort('memory')", "memory"),
        Binding("w", "sort('network')", "network"),
        Binding("n", "sort('name')", "name"),
        Binding("escape", "clear", "All", show=False),
        Binding("q", "quit", "Quit"),
    ]

    def __init__(self, source: Source, reach: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._source = source
        self._reach = reach
        self._facts: list[Facts] = []
        self._choice = View()
        self._rows: dict[str, InstanceRow] = {}
        self._news: deque[str] = deque(maxlen=NEWS)
        self._sure: tuple[str, str, float] = ("", "", 0.0)
        self._told = ""  #: the row that the line with the command is about

    def compose(self) -> ComposeResult:
        """Make the widgets."""
        yield Static("looking …", id="headline")
        members: DataTable[Any] = DataTable(id="members", cursor_type="none", zebra_stripes=False)
        members.border_title = "Servers"
        yield members
        instances = Instances(id="instances", cursor_type="row")
        instances.border_title = "Instances"
        yield instances
        yield Input(placeholder="words that must be there: a name, a server, running …", id="filter")
        with Horizontal(id="below"):
            for name, title in (("operations", "Under way"), ("warnings", "Warnings"), ("news", "Just changed")):
                panel = Static("looking …" if name != "news" else QUIET, id=name, classes="panel")
                panel.border_title = title
                yield panel
        yield Static("", id="command")
        yield Footer()

    def on_mount(self) -> None:
        """Begin to look."""
        table = self.query_one("#instances", DataTable)
        table.add_columns(*_INSTANCES)
        table.focus()
        self.run_worker(self._look(), name="look")
        self.run_worker(self._listen(), name="listen")

    async def _look(self) -> None:
        over: dict[str, str] = {}
        while True:
            begin = time.monotonic()
            self._facts = [*self._facts[-1:], await self._source.look()]
            over, before = ended(self._facts[-1]), over
            try:
                self._tell_news(*(line for id_, line in over.items() if id_ not in before))
                self.paint()
            except NoMatches:  # the screen is on its way out, one widget after the other
                return
            await asyncio.sleep(max(0.1, begin + EVERY_S - time.monotonic()))

    async def _listen(self) -> None:
        while True:
            try:
                async for line in self._source.news():
                    self._tell_news(line)
            except ScriptError as problem:
                self._tell_news(f"changes can't be followed: {problem}")
                await asyncio.sleep(5 * EVERY_S)

    def _tell_news(self, *lines: str) -> None:
        self._news.extend(lines)
        self._show_lines("news", list(self._news)[::-1], QUIET)

    # -- painting -----------------------------------------------------------------------------------------------------

    def paint(self) -> None:
        """Show the last look."""
        if not self._facts:
            return
        now, before = self._facts[-1], self._facts[0] if len(self._facts) > 1 else None
        found = screen(now, before, self._choice)
        headline = self.query_one("#headline", Static)
        headline.update(Text.assemble(("● ", "green" if found.healthy else "white"), found.headline))
        headline.set_class(not found.healthy, "trouble")
        members = self.query_one("#members", DataTable)
        shown = [at for at, name in enumerate(_MEMBERS) if self.size.width >= WIDE or name not in _LESSER]
        members.clear(columns=True).add_columns(*(_MEMBERS[at] for at in shown))
        for cells in map(_member_cells, found.members):
            members.add_row(*(cells[at] for at in shown))
        self._paint_instances(found)
        self._show_lines("operations", found.operations, "nothing")
        self._show_lines("warnings", found.warnings, "none")
        self.query_one("#warnings").set_class(bool(found.warnings), "some")

    def _paint_instances(self, found: Screen) -> None:
        table = self.query_one("#instances", DataTable)
        chosen, (left, top) = self._chosen(), table.scroll_offset
        table.clear()
        self._rows = {row.key: row for row in found.instances}
        several = len({row.project for row in found.instances}) > 1
        for row in found.instances:
            table.add_row(*_instance_cells(row, with_project=several), key=row.key)
        words = [f"Instances by {_ORDER_NAMES.get(self._choice.sort, self._choice.sort)}"]
        words += [f'with "{self._choice.filter}", {found.hidden} others'] if self._choice.filter else []
        table.border_title = " ".join(words)
        if chosen is not None and chosen.key in self._rows:
            table.move_cursor(row=table.get_row_index(chosen.key), scroll=False)
            table.scroll_to(left, top, animate=False)

    def _show_lines(self, panel: str, lines: list[str], nothing: str) -> None:
        text = Text("\n".join(lines[:7]) if lines else nothing)
        for found in self.query(f"#{panel}").results(Static):
            found.update(text)

    def _chosen(self) -> InstanceRow | None:
        table = self.query_one("#instances", DataTable)
        if not self._rows or not table.is_valid_row_index(table.cursor_row):
            return None
        key = table.coordinate_to_cell_key(table.cursor_coordinate).row_key.value
        return self._rows.get(str(key))

    def on_data_table_row_highlighted(self, _event: DataTable.RowHighlighted) -> None:
        """Tell what Enter does here."""
        row = self._chosen() if self.is_running else None  # the table goes before its last events are heard
        if row is not None and row.key != self._told:  # the same row is highlighted again with every look
            self._told = row.key
            self._tell_command("details", row)

    def _tell_command(self, action: str, row: InstanceRow) -> None:
        self.query_one("#command", Static).update(Text(f"$ {' '.join(command(action, row))}"))

    # -- keys ---------------------------------------------------------------------------------------------------------

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """Return whether a key does what it says: in the line for words it is a letter."""
        return action != "filter" or not isinstance(self.focused, Input)

    def action_filter(self) -> None:
        """Open the line for words."""
        line = self.query_one("#filter", Input)
        line.display = True
        self.screen.set_focus(line)

    def on_input_changed(self, event: Input.Changed) -> None:
        """Filter while it is typed."""
        self._choice = View(event.value, self._choice.sort, self._choice.project)
        self.paint()

    def on_input_submitted(self, _event: Input.Submitted) -> None:
        """Back to the instances; the filter stays."""
        self.query_one("#filter", Input).display = False
        self.query_one("#instances", DataTable).focus()

    def action_clear(self) -> None:
        """Show all again."""
        self.query_one("#filter", Input).value = ""
        self.on_input_submitted(Input.Submitted(self.query_one("#filter", Input), ""))

    def action_sort(self, by: str) -> None:
        """Put the most interesting first."""
        self._choice = View(self._choice.filter, by, self._choice.project)
        self.paint()

    def on_data_table_row_selected(self, _event: DataTable.RowSelected) -> None:
        """Enter."""
        self.action_details()

    def action_details(self) -> None:
        """Show all that is known of the instance."""
        self._show("details", "instances.get")

    def action_log(self) -> None:
        """Show its console."""
        self._show("log", "instances.console.get")

    def _show(self, action: str, name: str) -> None:
        row = self._chosen()
        if row is not None:
            self._tell_command(action, row)
            self.run_worker(self._read(action, name, row), name=action)

    async def _read(self, action: str, name: str, row: InstanceRow) -> None:
        try:
            found = await self._source.read(name, row.project, row.name)
        except ScriptError as problem:
            self._complain(problem)
            return
        title = " ".join(command(action, row))
        is_log = isinstance(found, bytes)
        self.push_screen(More(title, console(found) if is_log else _readable(found), from_end=is_log))

    def _complain(self, problem: ScriptError) -> None:
        """Show what the daemon says: its words may be a tenant's, and "[…]" in them means nothing."""
        self.notify(printable(str(problem)), severity="error", markup=False)

    def action_shell(self) -> None:
        """Leave the screen to a shell in the instance, and come back."""
        row = self._chosen()
        if row is None:
            return
        words = command("shell", row)
        self._tell_command("shell", row)
        if self._reach is None:
            self._tell_where(words)
            return
        try:
            with self.suspend():
                subprocess.run(words, check=False, env={**os.environ, **self._reach})
        except SuspendNotSupported:
            self._tell_where(words)
        except OSError as problem:
            self.notify(f"{words[0]}: {problem.strerror}", severity="error")

    def _tell_where(self, words: list[str]) -> None:
        """There is no terminal here, or another cluster may have an instance of this name."""
        self.notify(f"In a terminal of that cluster: {' '.join(words)}", timeout=10)

    def action_switch(self) -> None:
        """Start, or stop, the instance."""
        self._change("switch")

    def action_restart(self) -> None:
        """Stop and start it."""
        self._change("restart")

    def _change(self, action: str) -> None:
        row = self._chosen()
        if row is None:
            return
        self._tell_command(action, row)
        words = command(action, row)
        asked, key, at = self._sure
        if (asked, key) != (action, row.key) or time.monotonic() - at > SURE_S:
            self._sure = action, row.key, time.monotonic()
            self.notify(f"{' '.join(words)}: press it again to do it", timeout=SURE_S)
            return
        self._sure = "", "", 0.0
        self.run_worker(self._do(words[1], row), name=action)

    async def _do(self, verb: str, row: InstanceRow) -> None:
        try:
            await self._source.change(verb, row.project, row.name)
        except ScriptError as problem:
            self._complain(problem)


def _readable(found: Any) -> str:
    return msgspec.yaml.encode(found).decode()


def _dot(status: str) -> Text:
    style = {RUNNING: "green", "Online": "green", "Stopped": "bright_black", "Frozen": "cyan"}.get(status, "red")
    return Text.assemble(("○ " if status == "Stopped" else "● ", style), status)


def _member_cells(row: MemberRow) -> list[Any]:
    quiet = "" if row.if_lost == "nothing" else "yellow"
    if "nobody" in row.if_lost:
        quiet = "red"
    cells = [
        row.name,
        _dot(row.status),
        row.role,
        row.load,
        row.memory,
        row.lag,
        str(row.leases or ""),
        str(row.instances),
        Text(row.if_lost, quiet),
    ]
    return [_right(cell) if number in (3, 4, 5, 6, 7) else cell for number, cell in enumerate(cells)]


def _instance_cells(row: InstanceRow, *, with_project: bool) -> list[Any]:
    busy = "bold red" if row.cpu_percent >= 90 else "yellow" if row.cpu_percent >= 50 else ""
    running = row.status == RUNNING
    return [
        row.key if with_project else row.name,
        _dot(row.status),
        row.location,
        Text(f"{row.cpu_percent:.0f} %" if running else "", busy, justify="right"),
        *(_right(human(size)) for size in (row.memory, row.disk, row.received, row.sent)),
        _right(str(row.processes) if running else ""),
        Text(row.address),  # a plain text would be markup
    ]


def _right(cell: Any) -> Text:
    return Text(str(cell), justify="right")
