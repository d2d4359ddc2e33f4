"""Who watches gets every change once, or is told that it has missed some."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, contextmanager
from typing import Any, cast

import msgspec
import pytest

from incus_actors.errors import UnavailableError
from incus_actors.gateway import journal as journals
from incus_actors.gateway.journal import CROWD, LOOK_AT_ONCE, TOLD_AT_ONCE, WAKE_AT_ONCE, Journal, News
from incus_actors.state.changes import Change, last_position
from incus_actors.tasks import spawn


class NoObjects:
    """A state at some entry in which there is nothing, and nothing is kept."""

    applied = 100

    def scalar(self, _sql: str) -> int:
        return self.applied

    def query(self, _sql: str, _params: Any = ()) -> list[Any]:
        return []

    @contextmanager
    def snapshot(self):
        yield self


class Sees:
    """A Viewer of one project, or of everything."""

    def __init__(self, project: str = "") -> None:
        self.project = project
        self.name = project or "root"
        self.sees_everything = not project

    def sees(self, change: Change) -> bool:
        return self.project in ("", change.project)

    def is_another_after(self, change: Change) -> bool:
        return change.path == "projects/changes-everything"


def change(index: int, path: str = "instances/a", project: str = "default") -> Change:
    return Change(index << 16, 0, path, project, None, {})


def journal(kept: int = 10) -> Journal:
    found = Journal(cast(Any, NoObjects()), kept=kept, bookmark_s=0.01)
    found.add(0, None)
    add = found.add

    def applied(index: int, changes: Any) -> None:
        cast(Any, found._database).applied = index  # before anybody is told
        add(index, changes)

    found.add = applied  # type: ignore[method-assign]
    return found


async def follow(here: Journal, since: int | None, pattern: str, viewer: Sees):
    async with aclosing(here.follow(since, pattern, viewer)) as portions:
        async for lines in portions:
            for news in msgspec.json.Decoder(News).decode_lines(lines):
                yield news


async def told(watching, count: int) -> list[News]:
    async with asyncio.timeout(60):
        return [await anext(watching) for _ in range(count)]


async def test_what_is_not_wanted_only_moves_the_position() -> None:
    here = journal()
    watching = follow(here, None, "instances/*", Sees("mine"))
    await told(watching, 1)
    here.add(103, [change(101), change(102, "profiles/a", "mine"), change(103, project="mine")])
    (news,) = await told(watching, 1)
    assert (news.kind, news.position) == ("change", 103 << 16)
    (news,) = await told(watching, 1)
    assert (news.kind, news.position) == ("at", last_position(103))


async def test_who_reads_too_slowly_is_told_to_begin_anew() -> None:
    here = journal(kept=3)
    watching = follow(here, None, "*", Sees())
    await told(watching, 1)
    here.add(101, [change(101)])
    assert [news.kind for news in await told(watching, 1)] == ["change"]
    here.add(120, [change(index) for index in range(102, 120)])
    assert [news.kind for news in await told(watching, 1)] == ["reset"]


async def test_a_position_of_the_future_waits_for_it() -> None:
    """The member that a script came from was ahead of this one."""
    here = journal()
    watching = follow(here, 102 << 16, "*", Sees())
    await told(watching, 1)
    here.add(103, [change(101), change(102), change(103)])
    assert [news.position for news in await told(watching, 1)] == [103 << 16]


async def test_a_position_that_never_was_begins_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is of another cluster, or of a time that a backup has undone: whoever came with it waited for ever."""
    monkeypatch.setattr(journals, "AGAIN_S", 0)
    answers = iter((UnavailableError("nobody leads"), 150))

    async def catch_up() -> None:
        answer = next(answers)
        if isinstance(answer, Exception):
            raise answer
        cast(Any, here._database).applied = answer

    here = journal()
    here._catch_up = catch_up
    assert [news.kind for news in await told(follow(here, 200 << 16, "*", Sees()), 3)] == ["at", "reset", "at"]


async def test_large_values_push_others_out() -> None:
    here = journal(kept=1000)
    watching = follow(here, 100 << 16, "*", Sees())
    here.add(
        200,
        [
            Change(i << 16, 0, "instances/a", "default", None, {"config.user.x": "x" * (1 << 20)})
            for i in range(101, 140)
        ],
    )
    assert [news.kind for news in await told(watching, 2)] == ["at", "reset"]


async def test_nothing_is_kept_before_somebody_watches() -> None:
    """Then what was before isn't known, and what comes is told."""
    begun = []

    async def begin() -> None:
        begun.append(True)

    here = Journal(cast(Any, NoObjects()), begin=begin, bookmark_s=0.01)
    here.add(99, None)
    assert not begun
    late, now = (follow(here, since, "*", Sees()) for since in (98 << 16, None))
    assert [news.kind for news in await told(late, 3)] == ["at", "reset", "at"]
    assert [(news.kind, news.position) for news in await told(now, 1)] == [("at", last_position(100))]
    here.add(101, [change(101)])
    assert [news.kind for news in (*await told(late, 1), *await told(now, 1))] == ["change", "change"]
    assert begun == [True]


async def test_whose_rights_have_changed_begins_anew() -> None:
    """What was before was not his to know, or is not any more."""
    here = journal()
    watching = follow(here, None, "instances/a", Sees())
    await told(watching, 1)
    here.add(102, [change(101), change(102, "projects/changes-everything")])
    assert [news.kind for news in await told(watching, 2)] == ["reset", "at"]
    here.add(103, [change(103)])
    assert [news.kind for news in await told(watching, 1)] == ["change"]


async def test_many_watchers_leave_turns_to_others() -> None:
    """A thousand of them are told in small groups, and who wants something else sleeps on."""
    here = journal()
    watchers = [follow(here, None, "instances/a", Sees()) for _ in range(1000)]
    other = follow(here, None, "instances/b", Sees())
    for watching in (*watchers, other):
        await told(watching, 1)
    tasks = [asyncio.ensure_future(anext(watching)) for watching in watchers]  # noqa: TID251
    quiet = asyncio.ensure_future(anext(other))  # noqa: TID251
    await asyncio.sleep(0)
    here.add(101, [change(101)])
    most = done = 0
    while done < len(tasks):
        await asyncio.sleep(0)
        now = sum(task.done() for task in tasks)
        most, done = max(most, now - done), now
    assert most <= 2 * WAKE_AT_ONCE
    quiet.cancel()


async def test_a_crowd_gives_way_to_writes_and_is_told_more_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Who watches something else doesn't wait behind it."""
    monkeypatch.setattr(journals, "BUSY_S", 3600.0)
    here = journal()
    here._bookmark_s = 3600.0
    *crowd, lone = [here.follow(None, path, Sees()) for path in (*["instances/a"] * CROWD, "instances/*")]
    for watching in (*crowd, lone):
        await told(watching, 1)
    tasks = [spawn(told(watching, 1), name="watch") for watching in crowd] + [spawn(told(lone, 2), name="watch")]
    await asyncio.sleep(0)
    loop, pauses = asyncio.get_running_loop(), []
    with monkeypatch.context() as still:
        still.setattr(loop, "call_later", lambda _seconds, goes_on: pauses.append(goes_on))
        for index in (101, 102):
            here.add(index, [change(index)])
            for _ in range(CROWD):
                await asyncio.sleep(0)
    assert (sum(task.done() for task in tasks[:-1]), tasks[-1].done()) == (WAKE_AT_ONCE, True)
    pauses.pop()()
    found = [(await task)[0] for task in tasks[:-1]]
    assert sorted(lines.count(b"\n") for lines in found) == [1] * WAKE_AT_ONCE + [2] * (CROWD - WAKE_AT_ONCE)
    assert len(set(map(id, found))) == 2, "what is the same for many is made once"


async def test_what_was_made_for_an_administrator_goes_to_no_tenant() -> None:
    """Nor the other way round."""
    here = journal()
    here.add(102, [change(101), change(102, project="mine")])
    for viewer, entries in ((Sees("mine"), [102]), (Sees(), [101, 102]), (Sees("mine"), [102])):
        _, *found = await told(follow(here, last_position(100), "*", viewer), 1 + len(entries))
        assert [news.position >> 16 for news in found] == entries


async def test_large_changes_are_told_one_by_one() -> None:
    here = journal()
    large = {"config.user.x": "x" * journals.PORTION_BYTES}
    here.add(103, [Change(index << 16, 0, "instances/a", "default", None, large) for index in (101, 102, 103)])
    portions = await told(here.follow(last_position(100), "*", Sees()), 4)
    assert [msgspec.json.decode(one, type=News).position >> 16 for one in portions] == [100, 101, 102, 103]


async def test_patterns_are_read_when_a_watcher_comes_and_never_for_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """That takes a millisecond: with a few thousand of them each change by anybody would hold up everything."""
    read: list[str] = []
    translate = journals.translate
    monkeypatch.setattr(journals, "translate", lambda text: read.append(text) or translate(text))
    here = journal(kept=1000)
    watchers = [follow(here, None, f"i*{number}?*?*", Sees()) for number in range(100)]
    for watching in watchers:
        await told(watching, 1)
    tasks = [asyncio.ensure_future(anext(watching)) for watching in watchers]  # noqa: TID251
    await asyncio.sleep(0)
    for index in range(101, 111):
        here.add(index, [change(index)])
    here.add(111, [change(111, "instances/7xx")])
    async with asyncio.timeout(60):
        assert (await tasks[7]).change.path == "instances/7xx"
    assert len(read) == 100
    for task in tasks:
        task.cancel()


async def test_an_entry_with_very_many_changes_is_compared_with_no_pattern(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever is woken looks for himself, a portion in each turn."""
    compared = []
    matches = journals.Pattern.matches
    monkeypatch.setattr(journals, "COMPARED_MAX", 10)
    here = journal(kept=1000)
    watching = follow(here, None, "*/wanted", Sees())
    await told(watching, 1)
    waiting = asyncio.ensure_future(anext(watching))  # noqa: TID251
    await asyncio.sleep(0)
    monkeypatch.setattr(journals.Pattern, "matches", lambda self, path: compared.append(path) or matches(self, path))
    here.add(600, [*(change(index) for index in range(101, 600)), change(600, "instances/wanted")])
    assert compared == []
    async with asyncio.timeout(60):
        assert (await waiting).position == 600 << 16


async def test_history_is_read_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    """However many begin with it at once: each turn of the loop sees one portion for one of them."""
    here = journal(kept=5000)
    here.add(2100, [change(index) for index in range(101, 2101)])
    compared = 0

    def matches(_self: Any, _path: str) -> bool:
        nonlocal compared
        compared += 1
        return False

    monkeypatch.setattr(journals.Pattern, "matches", matches)
    watchers = [follow(here, last_position(100), f"nothing-{number}", Sees()) for number in range(20)]
    for watching in watchers:
        await told(watching, 1)
    tasks = [asyncio.ensure_future(anext(watching)) for watching in watchers]  # noqa: TID251
    most = 0
    while compared < 2000 * len(watchers):
        before = compared
        await asyncio.sleep(0)
        most = max(most, compared - before)
    assert most <= LOOK_AT_ONCE
    for task in tasks:
        task.cancel()


async def test_a_tenant_has_only_some_lists_of_everything_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Who doesn't read what he is told waits for himself, and for nobody else."""
    monkeypatch.setattr(journals, "present", lambda _database, position: iter([change(1, project="mine")]))
    here = journal()
    unread = [follow(here, 1, "*", Sees("mine")) for _ in range(TOLD_AT_ONCE)]
    for watching in unread:
        assert [news.kind for news in await told(watching, 2)] == ["at", "reset"]
    third = follow(here, 1, "*", Sees("mine"))
    await told(third, 1)
    waiting = asyncio.ensure_future(anext(third))  # noqa: TID251
    assert [news.kind for news in await told(follow(here, 1, "*", Sees("theirs")), 3)] == ["at", "reset", "at"]
    assert not waiting.done()
    await unread[0].aclose()
    async with asyncio.timeout(60):
        assert (await waiting).kind == "reset"


@pytest.mark.parametrize(
    ("last", "kinds"), [("instances/a", ["change"] * 3), ("projects/changes-everything", ["reset", "at"])]
)
async def test_a_tenant_goes_on_at_a_member_where_nobody_has_watched(monkeypatch, last: str, kinds: list[str]) -> None:
    """Unless its rights are others since: then not even the first portion is told."""
    older = {97: change(98), 98: change(99), 99: change(100, last)}

    def kept(_snapshot: Any, position: int) -> tuple[list[Change], int]:
        return [older[position >> 16]], last_position((position >> 16) + 1)

    monkeypatch.setattr(journals, "kept", kept)
    watching = follow(journal(), last_position(97), "*", Sees("default"))
    assert [news.kind for news in await told(watching, 1 + len(kinds))] == ["at", *kinds]
