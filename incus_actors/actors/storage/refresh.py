"""A volume brought up to date with another one: only what differs is written.

Owns the order on the machine, with the volume's own snapshots as the way back. Called by StorageActor; must never leave a volume that
is neither the old one nor the new one without the snapshot that mends it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable
from pathlib import Path

from incus_actors.actors.storage.messages import RefreshVolume, UndoRefresh
from incus_actors.drivers.disk_room import while_checked
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.backup_trees import set_apart
from incus_actors.drivers.storage.base import MOMENT, Bounds, Nests, StorageDriver
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.sizes import check_beside, disk_at, own_size, room, too_much
from incus_actors.drivers.storage.specs import VolumeSpec


async def refresh(driver: StorageDriver, wish: RefreshVolume) -> int:
    """Do it; return its size, which is less than before for a smaller ISO image. Raises what `bring` raises, and DriverError."""
    volume = wish.volume
    await driver.create_snapshot(volume, MOMENT)
    path = await driver.activate_volume(volume)
    await _bound(driver, volume, 2 * room(volume))  # the new disk is written beside the old one
    for snapshot in (*wish.snapshots, ""):
        renewing = driver.renewing(volume) if isinstance(driver, Nests) else contextlib.nullcontext()
        async with renewing, set_apart(volume, path) as tree:
            await _bounded(driver, volume, wish.bring(snapshot, tree), tree)
        if volume.kind == "virtual-machine":
            await check_beside(path, volume.config)
        size = own_size(volume)
        if volume.content == "iso" and not wish.new:
            size = min(size, (await on_pool(disk_at, path))[1]) or size  # 0 would be no limit
        if volume.is_disk and size:
            await driver.resize_volume(volume, size)  # raises if what has come is larger
        if snapshot:
            await driver.create_snapshot(volume, snapshot)
    await _bound(driver, volume, 0)
    await trees.sync(path)  # before the way back goes
    if wish.new:
        await driver.delete_snapshot(volume, MOMENT)
    return size


async def undo_refresh(driver: StorageDriver, wish: UndoRefresh) -> None:
    """Take it back, or what a half has left. Raises DriverError."""
    volume = wish.volume
    there = await driver.snapshots(volume)
    for snapshot in reversed(wish.snapshots):  # the later ones first: ZFS goes back to none but the last
        if snapshot in there:
            await driver.delete_snapshot(volume, snapshot)
    if MOMENT in there:
        await _bound(driver, volume, 0)
        await driver.restore_snapshot(volume, MOMENT)
        await driver.delete_snapshot(volume, MOMENT)


async def _bounded(driver: StorageDriver, volume: VolumeSpec, bringing: Awaitable[None], tree: Path) -> None:
    """A `dir` pool has no quotas, so there the tree of a disk is measured again and again. Raises MemberError when it holds too much."""
    most = 2 * room(volume) if volume.is_disk and volume.pool.driver == "dir" else 0

    async def check() -> None:
        if (used := (await driver.volume_usage(volume)).used_bytes) > most:
            raise too_much(volume, used)

    await (while_checked(bringing, check, tree) if most else bringing)


async def _bound(driver: StorageDriver, volume: VolumeSpec, most_bytes: int) -> None:
    if volume.is_disk and isinstance(driver, Bounds):
        await driver.bound(volume, most_bytes)
