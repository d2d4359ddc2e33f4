"""What deleted subvolumes still take: btrfs keeps all of one while any process has a file, a directory or a mount of it.

A part of driver.py. Must never look for such processes: a descriptor can be where nobody sees it, so only the kernel knows.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.calls import in_thread

_log = logging.getLogger(__name__)

FREED_S: Final = 2.0
LOOK_S: Final = 0.02


async def seal(root: Path, number: int, most_bytes: int) -> int:
    """Let a subvolume that was just deleted grow no more; return the bytes that it still takes after FREED_S, `most_bytes` if nobody can tell."""
    loop = asyncio.get_running_loop()
    try:
        await in_thread(kernel.stop_growth, root, number)
        await in_thread(kernel.freed, root, [], hurry=True)  # also has what was written last counted
        end = loop.time() + FREED_S
        while not await in_thread(kernel.freed, root, [number], hurry=False):
            if loop.time() > end:
                return await in_thread(kernel.referenced, root, number) or most_bytes
            await asyncio.sleep(LOOK_S)
    except DriverError as error:  # it is deleted all the same
        _log.warning("the deleted subvolume %d of %s may still be written to: %s", number, root, error)
        return most_bytes
    return 0
