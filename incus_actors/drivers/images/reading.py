"""What servers that tenants name have said, for as long as somebody reads it: all of it together has an end.

Owns who has how much of it in memory. Used by `RemoteImages`; must never let one project's servers cost another's anything: when it is too
much, who has most gives up.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from incus_actors.errors import MemberError

READING_BYTES_MAX: Final = 128 << 20  #: twice what one server may say of its images
#: Questions for one project, and as many transfers: what each answer costs the event loop, or a thread, is little only once
AT_ONCE: Final = 4

Said = Callable[[int], None]  #: told of so many bytes more


class _Reading(msgspec.Struct, eq=False):
    project: str
    limit: asyncio.Timeout
    size_bytes: int = 0


class ReadingRoom:
    """One per daemon."""

    def __init__(self, bytes_max: int = READING_BYTES_MAX) -> None:
        self._max = bytes_max
        self._total = 0
        self._readings: list[_Reading] = []
        self._turns: WeakValueDictionary[tuple[str, str], asyncio.Semaphore] = WeakValueDictionary()

    def turn(self, project: str, what: str) -> asyncio.Semaphore:
        """Return what is held while something of a kind is done for a project."""
        return self._turns.setdefault((project, what), asyncio.Semaphore(AT_ONCE))

    @asynccontextmanager
    async def reading(self, project: str) -> AsyncIterator[Said]:
        """Read for a project in this block, and tell what has come; it stays until the block ends. Raises MemberError if there is no room, and
        this project has most."""
        limit = asyncio.timeout(None)
        reading = _Reading(project, limit)
        try:
            async with self.turn(project, "question"), limit:
                self._readings.append(reading)
                try:
                    yield partial(self._said, reading)
                finally:
                    self._leave(reading)
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise MemberError(f'Servers that project "{project}" names say too much at once') from error

    def _said(self, reading: _Reading, size_bytes: int) -> None:
        if reading not in self._readings:
            return  # it is about to end
        reading.size_bytes += size_bytes
        self._total += size_bytes
        while self._total > self._max:
            of_projects = Counter[str]()
            for one in self._readings:
                of_projects[one.project] += one.size_bytes
            [(project, _)] = of_projects.most_common(1)
            last = max((one for one in self._readings if one.project == project), key=lambda one: one.size_bytes)
            self._leave(last)
            last.limit.reschedule(asyncio.get_running_loop().time())

    def _leave(self, reading: _Reading) -> None:
        if reading in self._readings:
            self._readings.remove(reading)
            self._total -= reading.size_bytes
