"""Whether the space of deleted volumes is free: btrfs keeps all of it while any process has a file, a directory or a mount of it.

Owns which subvolumes are waited for, as long as the daemon runs; a part of driver.py. Must never look for such processes: a descriptor can be
where nobody sees it, so only the kernel knows.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from msgspec import Struct

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.pool_threads import on_pool

_log = logging.getLogger(__name__)

FREED_S: Final = 10.0
LOOK_S: Final = 0.02
HURRY_EVERY: Final = 100  #: looks; it has everything in the pool written to the disk


class _Deleted(Struct, frozen=True):
    path: Path
    size: int  #: what it can hold: what was written last is not counted yet


class Freeing:
    """Pools are named by their roots."""

    def __init__(self) -> None:
        self._kept: defaultdict[tuple[Path, str], dict[int, _Deleted]] = defaultdict(dict)  #: by project, by subvolume

    @asynccontextmanager
    async def noted(self, root: Path, project: str, path: Path) -> AsyncIterator[None]:
        """Follow a volume that is deleted in the block, and let it grow no more, unless that fails. Raises DriverError."""
        await self._look(root, project, hurry=False)
        number, counted = 0, None
        if await on_pool(path.exists):
            number, counted = (await in_thread(kernel.about, path)).id, await in_thread(kernel.counted, path)
            self._kept[root, project][number] = _Deleted(path, max(counted.limit, counted.referenced) if counted else 0)
        try:
            yield
        except BaseException:
            self._kept[root, project].pop(number, None)
            raise
        if counted is not None and counted.limit:
            try:
                await in_thread(kernel.stop_growth, root, number)
            except DriverError as error:  # it is deleted all the same
                _log.warning("what was %s can still be written to: %s", path, error)

    async def is_freed(self, root: Path, project: str, path: Path) -> bool:
        """Wait until nothing is kept of what was at `path`; return whether that came about. Raises DriverError."""
        return await self._until(root, project, lambda kept: all(one.path != path for one in kept))

    async def is_within(self, root: Path, project: str, most_bytes: int) -> bool:
        """Wait until so much is kept at most; return whether that came about. Raises DriverError."""
        return await self._until(root, project, lambda kept: sum(one.size for one in kept) <= most_bytes)

    async def _until(self, root: Path, project: str, enough: Callable[[Iterable[_Deleted]], bool]) -> bool:
        loop, looks = asyncio.get_running_loop(), itertools.count()
        end, kept = loop.time() + FREED_S, self._kept[root, project]
        while not enough(kept.values()):
            if loop.time() > end:
                return False
            await self._look(root, project, hurry=not next(looks) % HURRY_EVERY)
            await asyncio.sleep(LOOK_S)
        return True

    async def _look(self, root: Path, project: str, *, hurry: bool) -> None:
        if kept := self._kept[root, project]:
            for number in await in_thread(kernel.freed, root, list(kept), hurry=hurry):
                kept.pop(number, None)
