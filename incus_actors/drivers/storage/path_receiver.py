"""Volumes that come in as streams, for drivers whose volumes are trees of files.

Owns the unseen place where items gather until all are there. Made by PathStorage.receiver; must never show a part.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.backup_trees import check_tree
from incus_actors.drivers.storage.base import BACKUP, ROUND, TAR, backup_prefix
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec

if TYPE_CHECKING:
    from incus_actors.drivers.storage.path_storage import PathStorage


class PathReceiver:
    """See storage.VolumeReceiver. Everything is below `work` until it is kept."""

    def __init__(self, storage: PathStorage, volume: VolumeSpec, form: str, work: Path, *, moves: bool) -> None:
        self._storage = storage
        self._volume = volume
        self._moves = moves
        #: With room for whatever comes, or for what it may hold
        self._coming = replace(volume, config={}) if moves else volume
        #: Twice as much, as a difference writes before it removes; not behind a snapshot, which may be of a larger disk
        self._bounded = replace(volume, config={"size": str(2 * volume.most_bytes)}) if volume.most_bytes else None
        self._form = form
        self._work = work
        self._name = ""  #: of what has come in last
        self._last: Path | None = None  #: where that is
        self._count = 0
        self._helped: list[Path] = []  #: what is in `work`
        self.kept = False

    async def receive(self, snapshot: str, chunks: AsyncIterator[bytes]) -> None:
        """Take one snapshot, or ("") the volume itself. Raises DriverError."""
        await self._receive(snapshot, chunks)
        if self._last is not None and self._is_pass(snapshot):
            if self._form == TAR:  # the next one brings every directory, with the attributes that it still has
                strip = commands.confined_helper(
                    "storage/attributes_helper", "all", str(self._last), writes=(self._last,), patient=False
                )
                await commands.run(*strip, timeout_s=trees.SYNC_S)
            await self._storage.persist(self._last)  # now, while the instance runs

    async def _receive(self, snapshot: str, chunks: AsyncIterator[bytes]) -> None:
        storage, before, passed = self._storage, self._last, self._is_pass(self._name)
        if self._form == TAR and before is not None and passed:
            await storage.take_changes(chunks, before)
            await check_tree(self._volume, before)
            self._name = snapshot
            return
        item = self._work / str(self._count)
        self._count += 1
        prefix = backup_prefix(snapshot, self._volume.kind)
        form = f"{TAR}@{prefix}" if self._form == BACKUP else self._form
        if snapshot and not self._is_pass(snapshot):
            self._bounded = None
        await storage.take_in(self._bounded or self._coming, form, chunks, item, before)
        if self._form in (TAR, BACKUP):
            await check_tree(self._volume, item)
        if snapshot and not self._is_pass(snapshot):
            item = await self._keep_snapshot(snapshot, item)
        if snapshot and before is not None and passed:
            await storage.drop_tree(before)  # now, while nobody waits for the volume
            self._helped.remove(before)
        if item.parent == self._work:
            self._helped.append(item)
        self._name, self._last = snapshot, item

    def _is_pass(self, item: str) -> bool:
        return item.startswith(ROUND)

    async def _keep_snapshot(self, snapshot: str, item: Path) -> Path:
        path = self._storage.snapshot_path(self._volume, snapshot)
        await on_pool(path.parent.mkdir, mode=0o700, exist_ok=True)
        await self._settle(item, path, readonly=True)
        if await on_pool(item.exists):
            await self._storage.drop_tree(item)
        return path

    async def _settle(self, item: Path, path: Path, *, readonly: bool = False) -> None:
        if self._form in (TAR, BACKUP):
            await self._storage.unflatten(self._volume, item)
        await self._storage.settle(item, path, readonly=readonly)

    async def tidy(self) -> None:
        """Remove what has only helped. Raises DriverError."""
        for item in self._helped:
            if await on_pool(item.exists):
                await self._storage.drop_tree(item)

    async def keep(self) -> None:
        """Make the volume visible, as its snapshots are already, and return when all is on the disk. Raises DriverError."""
        storage, volume = self._storage, self._volume
        if self._last is None or self._name:
            raise DriverError("The volume itself is missing in the stream")
        path = storage.volume_path(volume)
        ready = trees.unfinished(path.parent)
        try:
            await self._settle(self._last, ready)
            await storage.hold(volume, ready, strict=not self._moves)
            await on_pool(ready.rename, path)
        finally:
            if await on_pool(ready.exists):
                await storage.drop_tree(ready)
        self.kept = True
        await storage.persist(path)  # what it was made of may be removed next
