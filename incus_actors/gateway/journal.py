"""The last changes of the cluster, in the order of the log, for who watches it through this member.

Owns a ring of them, filled by consensus as entries are applied; older ones are in the state file (state/kept_changes.py). Every
member tells the same under the same positions, so a watcher goes on at any of them. Must never wait for a watcher, keep more
for a slow one, nor make those who are told nothing cost anything.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from fnmatch import translate
from typing import Final, Literal, Protocol
from weakref import WeakValueDictionary

from msgspec import Struct, field, json

from incus_actors.errors import UnavailableError
from incus_actors.gateway.turnstile import Turnstile
from incus_actors.state.changes import Change, last_position, position_of, present
from incus_actors.state.database import Database
from incus_actors.state.kept_changes import kept

KEPT: Final = 5_000
KEPT_BYTES: Final = 8 << 20
AGAIN_S: Final = 0.5
BOOKMARK_S: Final = 60.0  #: while nothing happens that it wants, a watcher is told so often how far the log is
#: Watchers in one turn of the loop, a quarter of a millisecond: others have their turn between them
WAKE_AT_ONCE: Final = 8
CROWD: Final = 64  #: watchers who wait for the same
BUSY_S: Final = 0.03  #: for so long after a change its writer may wait for his answer, or have the next one under way
CROWD_SHARE: Final = 0.02  #: of the loop's time that a crowd gets meanwhile: writes feel a tenth
PAUSE_MAX_S: Final = 0.02
LOOK_AT_ONCE: Final = 200  #: changes, or objects
PORTION_BYTES: Final = 64 << 10  #: no change is added to so much
COMPARED_MAX: Final = 10_000  #: paths with patterns: beyond that whoever is woken finds out himself
TOLD_AT_ONCE: Final = 2  #: lists of everything for one caller limited to projects: each lies in memory until it is read


class News(Struct, frozen=True):
    """What a watcher is told. "change": this has changed. "at": nothing more up to `position`. "reset": what lies between
    where you were and `position` isn't known here, or not yours to know; everything there is now follows as "state"."""

    kind: Literal["change", "at", "reset", "state"]
    position: int
    change: Change | None = None

    @property
    def line(self) -> bytes:
        """As it travels: one line of JSON."""
        return json.encode(self) + b"\n"


class _Portion(Struct, frozen=True):
    """What is told at once: `lines` has all that is wanted up to `upto`, the last of it at `last`. `left`: there is more already."""

    lines: bytes
    last: int
    upto: int
    left: bool


class Viewer(Protocol):
    """Who watches, as of now: rights may change meanwhile."""

    @property
    def name(self) -> str:
        """Whoever it is: all of one caller's watchers have the same."""

    @property
    def sees_everything(self) -> bool:
        """Whether nothing is hidden from it."""

    def sees(self, change: Change) -> bool:
        """Return whether it may know of what is there."""

    def is_another_after(self, change: Change) -> bool:
        """Return whether this changes what it may know: then it knows nothing of what was before."""


class Pattern:
    """Paths that are wanted, as in `fnmatch`. One for each watcher, made when it comes: that costs a millisecond."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.is_path = not any(mark in text for mark in "*?[")
        self._match = None if self.is_path else re.compile(translate(text)).match

    def matches(self, path: str) -> bool:
        """Return whether this one is wanted."""
        return path == self.text if self._match is None else self._match(path) is not None


class _Group(Struct, eq=False):
    """Who waits for the same. `size` also counts those who are about to be woken."""

    wanted: Pattern
    sleepers: set[asyncio.Future[bool]] = field(default_factory=set)
    size: int = 0


class _Waking:
    """Who is to be woken, in order and a few at a time. Until `busy_until_s` they get CROWD_SHARE of the loop's time."""

    def __init__(self) -> None:
        self.busy_until_s = 0.0
        self._due: deque[tuple[asyncio.Future[bool], bool]] = deque()

    def wake(self, sleepers: Iterable[asyncio.Future[bool]], *, changed: bool) -> None:
        """Give these their answer, behind those who wait for theirs."""
        idle = not self._due
        self._due.extend((sleeper, changed) for sleeper in sleepers)
        if idle:
            self._wake_some()

    def _wake_some(self) -> None:
        for _ in range(min(WAKE_AT_ONCE, len(self._due))):
            sleeper, changed = self._due.popleft()
            if not sleeper.done():
                sleeper.set_result(changed)
        if self._due:
            asyncio.get_running_loop().call_soon(self._have_run, time.thread_time())

    def _have_run(self, began_s: float) -> None:
        """Called behind those who were woken last."""
        if time.monotonic() < self.busy_until_s:
            pause_s = (time.thread_time() - began_s) * (1 / CROWD_SHARE - 1)
            asyncio.get_running_loop().call_later(min(pause_s, PAUSE_MAX_S), self._wake_some)
        else:
            self._wake_some()


class _Sleepers:
    """Who waits for what. `exactly` by path, `like` by pattern. A crowd gives way to writes: who is woken later is told more at once."""

    def __init__(self) -> None:
        self.exactly: dict[str, _Group] = {}
        self.like: dict[str, _Group] = {}
        self._few, self._crowds = _Waking(), _Waking()

    async def sleep(self, wanted: Pattern) -> bool:
        """Return True when something may have happened that is wanted, False when it is time to say how far the log is."""
        groups = self.exactly if wanted.is_path else self.like
        group = groups.setdefault(wanted.text, _Group(wanted))
        sleeper: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        group.sleepers.add(sleeper)
        group.size += 1
        try:
            return await sleeper
        finally:
            group.sleepers.discard(sleeper)
            group.size -= 1
            if not group.size:
                del groups[wanted.text]

    def wake_for(self, changes: Sequence[Change]) -> None:
        """Wake those that want one of these."""
        self._crowds.busy_until_s = time.monotonic() + BUSY_S
        if any(map(_is_decisive, changes)):
            self.wake_all(changed=True)
            return
        for change in changes:
            if change.path in self.exactly:
                self._wake(self.exactly[change.path], changed=True)
        few = len(changes) * len(self.like) <= COMPARED_MAX
        for group in self.like.values():
            if not few or any(group.wanted.matches(change.path) for change in changes):
                self._wake(group, changed=True)

    def wake_all(self, *, changed: bool) -> None:
        """Wake everybody."""
        for group in (*self.exactly.values(), *self.like.values()):
            self._wake(group, changed=changed)

    def _wake(self, group: _Group, *, changed: bool) -> None:
        sleepers, group.sleepers = group.sleepers, set()
        (self._crowds if group.size >= CROWD else self._few).wake(sleepers, changed=changed)


class Journal:
    """Changes behind `floor` are all here, or have yet to come. `begin` is called for the first watcher, and returns when
    changes are noted; `catch_up` returns when all that was agreed on is in the database, or raises UnavailableError."""

    def __init__(
        self,
        database: Database,
        *,
        begin: Callable[[], Awaitable[None]] | None = None,
        catch_up: Callable[[], Awaitable[object]] | None = None,
        kept: int = KEPT,
        bookmark_s: float = BOOKMARK_S,
    ) -> None:
        self._database = database
        self._begin = begin
        self._catch_up = catch_up
        self._ring: deque[Change] = deque()
        self._kept = kept
        self._bookmark_s = bookmark_s
        self._bytes = 0
        self._end = 0  #: how many were ever added
        self._floor = self._reached = 0
        self._sleepers = _Sleepers()
        self._ticking = False
        #: The last portion for somebody who sees everything, by position and pattern: the next of a crowd gets the same
        self._shared: tuple[tuple[int, str], _Portion] | None = None
        self._turnstile = Turnstile()
        self._telling: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def add(self, index: int, changes: Iterable[Change] | None) -> None:
        """Take what was applied up to the entry `index`; None: the state is another one now, or nobody has noted them."""
        if self._begin is not None:
            return  # nobody has ever watched here
        if changes is None:
            self._restart()
            self._sleepers.wake_all(changed=True)
            return
        added = tuple(changes)
        self._shared = None
        for change in added:
            self._ring.append(change)
            self._end += 1
            self._bytes += _size(change)
        while self._ring and (len(self._ring) > self._kept or self._bytes > KEPT_BYTES):
            oldest = self._ring.popleft()
            self._floor = oldest.position
            self._bytes -= _size(oldest)
        self._reached = max(self._reached, last_position(index))
        self._sleepers.wake_for(added)

    def _restart(self) -> None:
        """What led to this state isn't in memory."""
        self._ring.clear()
        self._shared = None
        self._bytes = 0
        self._floor = self._reached = position_of(self._database)

    async def _begin_once(self) -> None:
        if self._begin is not None:
            await self._begin()
            if self._begin is not None:  # of several at once, the first to come back
                self._begin = None
                self._restart()

    async def follow(self, since: int | None, pattern: str, viewer: Viewer) -> AsyncGenerator[bytes, None]:
        """Give what happens behind `since` (None: from now on) to objects whose path matches, in order and once: lines of News."""
        await self._turnstile.enter(viewer.name)
        paths = Pattern(pattern)

        def wanted(change: Change) -> bool:
            return paths.matches(change.path) and viewer.sees(change)

        await self._begin_once()
        position = told = self._reached if since is None else since
        yield News("at", position).line
        if await self._never_was(position):
            position = -1  # too old, like any that isn't known
        end = self._end if since is None else 0  #: how many changes there were when we last looked,
        left = False  #: and whether some were left for the next time
        same = position  #: up to here its rights are known to have stayed the same
        while True:
            if left or position < self._floor or self._end - end > LOOK_AT_ONCE:
                await self._turnstile.enter(viewer.name)
            end = self._end
            if position >= self._floor:
                portion = self._recent(position, pattern, wanted, viewer)
            elif (same := await self._same_until(max(same, position), viewer)) >= 0 and (old := self._older(position)):
                portion = None if _make_another(old[0], viewer) else _portion(*old, wanted)
            else:
                portion = None
            if portion is None:
                async with self._turn_to_tell(viewer):
                    position, objects = await self._present(wanted, viewer)
                    yield News("reset", position).line
                    for change in objects:
                        yield News("state", position, change).line
                yield News("at", position).line  # that was all: go on from here
                told = position
                continue
            if portion.lines:
                yield portion.lines
            position, told, left = max(position, portion.upto), max(told, portion.last), portion.left
            del portion  # else each who sleeps keeps his last one
            if not left and end == self._end and position >= self._floor and not await self._sleep(paths):
                position = max(position, self._reached) if self._behind(position) == [] else position
                if position > told:
                    yield News("at", position).line
                    told = position

    def _recent(self, position: int, pattern: str, wanted: Callable[[Change], bool], viewer: Viewer) -> _Portion | None:
        """Return what is next of the changes in memory; None if the viewer has other rights since."""
        if viewer.sees_everything and self._shared and self._shared[0] == (position, pattern):
            return self._shared[1]
        changes = self._behind(position) or []
        if _make_another(changes, viewer):
            return None
        portion = _portion(changes, self._reached, wanted)
        if viewer.sees_everything and not any(map(_is_decisive, changes)):
            self._shared = (position, pattern), portion
        return portion

    async def _never_was(self, position: int) -> bool:
        """Return whether the cluster hasn't come so far: the position is that of another one, or of a time that a backup has undone."""
        while self._catch_up is not None and position > position_of(self._database):
            try:
                await self._catch_up()
            except UnavailableError:  # there is nothing to tell meanwhile, either
                await asyncio.sleep(AGAIN_S)
            else:
                return position > position_of(self._database)
        return False

    def _behind(self, position: int) -> list[Change] | None:
        """Return what is in memory behind a position; None if some of it isn't."""
        if position < self._floor:
            return None
        found: list[Change] = []
        for change in reversed(self._ring):
            if change.position <= position:
                break
            found.append(change)
        return found[::-1]

    def _older(self, position: int) -> tuple[list[Change], int] | None:
        with self._database.snapshot() as snapshot:
            return kept(snapshot, position)

    async def _same_until(self, position: int, viewer: Viewer) -> int:
        """Return how far the log is, if the viewer has had its present rights ever since `position`; else -1, as when nobody knows. Older changes
        are read in portions, so a tenant would be told some before one that says that they were not its own."""
        while not viewer.sees_everything and position < self._reached:
            await self._turnstile.enter(viewer.name)
            found = self._older(position)
            if found is None or _make_another(found[0], viewer):
                return -1
            position = found[1]
        return position

    def _turn_to_tell(self, viewer: Viewer) -> AbstractAsyncContextManager[object]:
        """Return what is to be held while a viewer is told everything there is."""
        if viewer.sees_everything:
            return nullcontext()
        return self._telling.setdefault(viewer.name, asyncio.Semaphore(TOLD_AT_ONCE))

    async def _present(self, wanted: Callable[[Change], bool], viewer: Viewer) -> tuple[int, list[Change]]:
        """Return everything there is, and the position of that moment."""
        found: list[Change] = []
        with self._database.snapshot() as snapshot:
            position = position_of(snapshot)
            for number, change in enumerate(present(snapshot, position), start=1):
                if wanted(change):
                    found.append(change)
                if number % LOOK_AT_ONCE == 0:
                    await self._turnstile.enter(viewer.name)
        return position, found

    async def _sleep(self, wanted: Pattern) -> bool:
        if not self._ticking:
            self._ticking = True
            asyncio.get_running_loop().call_later(self._bookmark_s, self._tick)
        return await self._sleepers.sleep(wanted)

    def _tick(self) -> None:
        """One clock for all of them; it stands still while nobody watches."""
        self._ticking = False
        self._sleepers.wake_all(changed=False)


def _portion(changes: Sequence[Change], upto: int, wanted: Callable[[Change], bool]) -> _Portion:
    """Return the first of these changes, which are all up to `upto`."""
    lines, last = bytearray(), 0
    for number, change in enumerate(changes):
        if number == LOOK_AT_ONCE or len(lines) >= PORTION_BYTES:
            return _Portion(bytes(lines), last, changes[number - 1].position, left=True)
        if wanted(change):
            lines += News("change", change.position, change).line
            last = change.position
    return _Portion(bytes(lines), last, upto, left=False)


def _is_decisive(change: Change) -> bool:
    """Return whether it may decide what others see."""
    return change.path.startswith(("certificates/", "projects/"))


def _make_another(changes: Iterable[Change], viewer: Viewer) -> bool:
    return any(_is_decisive(change) and viewer.is_another_after(change) for change in changes)


def _size(change: Change) -> int:
    """Return about how much memory a change takes: configuration may hold whole files."""
    fields = (*(change.before or {}).values(), *(change.after or {}).values())
    return 500 + sum(100 + len(value) if isinstance(value, str) else 100 for value in fields)
