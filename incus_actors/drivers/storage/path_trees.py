"""Pools whose volumes are trees of files, and what a driver must be able to do with a tree.

Owns the directories of such a pool and what is left in them. Extended by path_storage.py; must never follow a link out of
the pool.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import stat
from pathlib import Path

from incus_actors import lazy
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.images.unpack import can_unpack_early
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.base import DISK_FILE, RAW, TAR
from incus_actors.drivers.storage.generations import Generations
from incus_actors.drivers.storage.pool_paths import KINDS, PoolPaths
from incus_actors.drivers.storage.pool_threads import listed, on_pool
from incus_actors.drivers.storage.specs import NOTES, FoundVolume, PoolSpec, Usage, VolumeSpec
from incus_actors.errors import MemberError

with lazy.imports():
    from incus_actors.drivers.images.metadata import read_plain

_log = logging.getLogger(__name__)

DIRECTORIES = {
    "containers": 0o711,
    "containers-snapshots": 0o711,
    "custom": 0o700,
    "custom-snapshots": 0o700,
    "images": 0o700,
    "virtual-machines": 0o700,
    "virtual-machines-snapshots": 0o700,
}


class PathTrees(PoolPaths):
    """`directory` is the daemon's own (`$INCUS_DIR`)."""

    caches_images = False
    stream_formats: tuple[str, ...] = (TAR, RAW)
    takes_changes = True
    unpacks_early = can_unpack_early()
    generations: Generations | None = None

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._images: dict[Path, asyncio.Lock] = {}

    # --- primitives -----------------------------------------------------------------------------------------

    async def make_tree(self, path: Path) -> None:
        """Make an empty tree."""
        raise NotImplementedError

    async def next_tree(self, before: Path | None, path: Path) -> None:
        """Make an empty tree that follows `before`, that of an older snapshot of the same volume."""
        await self.make_tree(path)

    async def clone_tree(self, source: Path, target: Path, *, readonly: bool = False) -> None:
        """Make a copy as it is at one moment."""
        raise NotImplementedError

    async def drop_tree(self, path: Path) -> None:
        """Remove a tree; one that is gone is fine."""
        raise NotImplementedError

    async def settle(self, source: Path, target: Path, *, readonly: bool = False) -> None:
        """Give a finished tree its place; the source may stay behind, to be dropped."""
        await on_pool(source.rename, target)

    async def unflatten(self, volume: VolumeSpec, tree: Path) -> None:
        """In a tree that has come file by file, make subvolumes of the directories that were such where it came from. Raises DriverError."""

    async def persist(self, tree: Path) -> None:
        """Return when a tree that has come in would outlast a loss of power, under this name. Raises DriverError."""
        await trees.sync(tree)

    async def limit(self, pool: PoolSpec, path: Path, size: int) -> None:
        """Let a tree grow to `size` bytes at most, 0: as far as it can."""

    async def measured(self, pool: PoolSpec, path: Path) -> Usage | None:
        """Return what a tree uses, None if only a walk can tell."""
        return None

    # --- places ---------------------------------------------------------------------------------------------

    def has_volume(self, volume: VolumeSpec) -> bool:
        """Return whether it is there, complete."""
        return self.volume_path(volume).is_dir()

    async def activate_volume(self, volume: VolumeSpec) -> Path:
        """Return its path: it is there as long as the pool is. Raises DriverError if it is missing."""
        path = self.volume_path(volume)
        if not await on_pool(path.is_dir):
            raise DriverError(f"Volume {volume.label} is missing: {path}")
        return path

    async def snapshots(self, volume: VolumeSpec) -> list[str]:
        """Return the names of the snapshots that are there, sorted."""
        try:
            found = await listed(self._snapshots_of(volume))
        except (FileNotFoundError, NotADirectoryError):  # it goes with the last one, at any moment
            return []
        return sorted(entry.name for entry in found if not entry.name.startswith("."))

    # --- pools ----------------------------------------------------------------------------------------------

    async def search(self, pool: PoolSpec) -> list[FoundVolume]:
        """Return what is in a pool that is active, except for cached images: custom volumes first. Raises OSError."""
        return await on_pool(_volumes_in, self.pool_path(pool))

    def _make_directories(self, root: Path) -> None:
        for name, mode in DIRECTORIES.items():
            (root / name).mkdir(mode=mode, exist_ok=True)

    def _left_in(self, root: Path, *, images: bool = False) -> list[str]:
        """Return what is in a pool: volumes (with `images` cached images too) as "custom/default_v1"."""
        found = []
        for name in DIRECTORIES:
            if (name != "images" or images) and (root / name).is_dir():
                found += [f"{name}/{entry.name}" for entry in (root / name).iterdir()]
        return sorted(found)

    async def _empty_directories(self, pool: PoolSpec) -> None:
        """Take everything of ours out of a pool's root. Raises DriverError if volumes are left."""
        root = self.pool_path(pool)
        await self.reconcile(pool)
        left = await on_pool(self._left_in, root)
        if left:
            raise DriverError(f'Storage pool "{pool.name}" is not empty: {", ".join(left[:5])}')
        for fingerprint in await self.cached_images(pool):
            await self.delete_image(pool, fingerprint)
        for name in DIRECTORIES:
            with contextlib.suppress(FileNotFoundError):
                await on_pool((root / name).rmdir)

    async def pool_usage(self, pool: PoolSpec) -> Usage:
        """Return space and inodes of the file system that the pool is on. Raises DriverError."""
        try:
            found = await on_pool(os.statvfs, self.pool_path(pool))
        except OSError as error:
            raise DriverError(f'Storage pool "{pool.name}" is unavailable: {error.strerror}') from error
        return Usage(
            used_bytes=(found.f_blocks - found.f_bfree) * found.f_frsize,
            total_bytes=found.f_blocks * found.f_frsize,
            used_inodes=found.f_files - found.f_ffree,
            total_inodes=found.f_files,
        )

    async def reconcile(self, pool: PoolSpec) -> list[str]:
        """At start: remove unfinished work; return a line for each thing removed."""
        removed = []
        for entry in await on_pool(_unfinished_in, self.pool_path(pool)):
            await self.drop_tree(entry)
            removed.append(f"unfinished volume {entry} removed")
        return removed

    async def cached_images(self, pool: PoolSpec) -> list[str]:
        """Return the fingerprints of the images that are cached in a pool."""
        directory = self.pool_path(pool) / KINDS["image"]
        if not self.caches_images or not await on_pool(directory.is_dir):
            return []
        return sorted(entry.name for entry in await listed(directory) if not entry.name.startswith("."))

    async def delete_image(self, pool: PoolSpec, fingerprint: str) -> None:
        """Drop a cached image; its clones stay. Idempotent."""
        path = self.volume_path(VolumeSpec(pool, fingerprint, kind="image"))
        async with self._images.setdefault(path, asyncio.Lock()):
            await self.drop_tree(path)
        self._images.pop(path, None)


def _volumes_in(root: Path) -> list[FoundVolume]:
    found = []
    for kind in ("custom", "container", "virtual-machine"):
        directory = root / KINDS[kind]
        kept = directory.with_name(f"{directory.name}-snapshots")
        for entry in _trees_in(directory):
            disk = (entry / DISK_FILE).lstat() if (entry / DISK_FILE).is_file() else None
            found.append(
                FoundVolume(
                    kind,
                    entry.name,
                    snapshots=tuple(snapshot.name for snapshot in _trees_in(kept / entry.name)),
                    notes=b"" if kind == "custom" else _notes_in(entry),
                    disk_bytes=0 if disk is None or not stat.S_ISREG(disk.st_mode) else disk.st_size,
                )
            )
    return found


def _trees_in(directory: Path) -> list[Path]:
    """Return the directories in one, sorted; none if it isn't there."""
    if not directory.is_dir():
        return []
    return sorted(e for e in directory.iterdir() if e.is_dir() and not e.is_symlink() and not e.name.startswith("."))


def _notes_in(tree: Path) -> bytes:
    """Return what an Incus has written down beside an instance; what can't be read says nothing."""
    try:
        return read_plain(tree / NOTES)
    except (OSError, MemberError) as error:
        if not isinstance(error, FileNotFoundError):
            _log.warning("%s can't be read: %s", tree / NOTES, error)
        return b""


def _unfinished_in(root: Path) -> list[Path]:
    """Return what interrupted work has left: in the directories of volumes, and one deeper in those of snapshots."""
    found = []
    for name in DIRECTORIES:
        if not (root / name).is_dir():
            continue
        for entry in (root / name).iterdir():
            if entry.name.startswith(trees.UNFINISHED):
                found.append(entry)
            elif name.endswith("-snapshots") and entry.is_dir():
                found += [inner for inner in entry.iterdir() if inner.name.startswith(trees.UNFINISHED)]
    return found
