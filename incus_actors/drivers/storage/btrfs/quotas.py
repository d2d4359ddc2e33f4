"""The quota groups of btrfs pools: switched on with the first size, and kept true.

Owns which pools count; a part of driver.py. The kernel gives up counting when its numbers seem wrong, and from then on no size in that pool
holds, without a word to anybody. Must never leave it at that. Why these are not simple quotas: docs/ha.md 6.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs import tools
from incus_actors.drivers.storage.btrfs.calls import in_thread

_log = logging.getLogger(__name__)

STALE_GROUPS: Final = 32  #: so many may wait


class Quotas:
    """Pools are named by their roots."""

    def __init__(self) -> None:
        self._dropped: dict[Path, int] = {}  #: pool that counts → subvolumes since stale groups were last removed

    async def are_on(self, root: Path) -> bool:
        """Return whether a pool counts."""
        if root not in self._dropped and await commands.run_quietly("btrfs", "qgroup", "show", str(root)):
            await self._known(root)
        return root in self._dropped

    async def switch_on(self, root: Path) -> None:
        """Have a pool count. Raises DriverError."""
        if root not in self._dropped:
            await commands.run("btrfs", "quota", "enable", str(root))
            await self._known(root)

    async def _known(self, root: Path) -> None:
        await in_thread(kernel.count_all_drops, root)
        self._dropped.setdefault(root, 0)

    def forget(self, root: Path) -> None:
        """The pool is gone."""
        self._dropped.pop(root, None)

    async def dropped(self, path: Path) -> None:
        """A subvolume is gone: from time to time remove the groups that such leave, which slow every write down. Raises DriverError."""
        root = next((root for root in self._dropped if path.is_relative_to(root)), None)
        if root is not None:
            self._dropped[root] = (self._dropped[root] + 1) % STALE_GROUPS
            if not self._dropped[root]:
                await tools.forget_stale_groups(root)

    async def recount(self) -> None:
        """Have the kernel count anew wherever it has given up."""
        for root in list(self._dropped):
            try:
                if await in_thread(kernel.recount, root):
                    _log.warning("btrfs had stopped counting in %s, so sizes did not hold: it counts anew", root)
            except DriverError as error:
                _log.warning("sizes may not hold in %s: %s", root, error)
