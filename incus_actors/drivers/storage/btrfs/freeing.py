"""Waits until the space of a deleted volume is free: btrfs keeps all of it while any process has a file, a directory or a mount of it.

Owns which subvolumes are waited for, as long as the daemon runs; a part of driver.py. Must never look for such processes: a descriptor can be
where nobody sees it, so only the kernel knows.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import MemberError

FREED_S: Final = 10.0
LOOK_S: Final = 0.02
HURRY_EVERY: Final = 100  #: looks; it has everything in the pool written to the disk


class Freeing:
    """Volumes are named by their paths."""

    def __init__(self) -> None:
        self._numbers: dict[Path, int] = {}

    async def after(self, delete: Callable[[], Awaitable[None]], root: Path, path: Path) -> None:
        """Delete the volume at `path` in the pool at `root`, and wait for its space. Raises MemberError if it stays taken, DriverError."""
        if await on_pool(path.exists):
            self._numbers[path] = (await in_thread(kernel.about, path)).id
        await delete()
        if path not in self._numbers:
            return
        loop = asyncio.get_running_loop()
        end = loop.time() + FREED_S
        for look in itertools.count():
            if not await in_thread(kernel.is_kept, root, self._numbers[path], hurry=not look % HURRY_EVERY):
                break
            if loop.time() > end:
                raise MemberError(
                    "The volume is deleted, but its space is still taken, and counts for the project until it is free",
                    remedy="close the files that instances have open in it, or stop them",
                )
            await asyncio.sleep(LOOK_S)
        del self._numbers[path]
