"""Storage pools that are plain directories.

Owns `<dir>/storage-pools/<pool>` or the directory named by `source`, one directory per volume (path_storage.py).
Called by StorageActor; must never show a half-made volume, follow a link out of a volume or cross a mount when it
deletes.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

from incus_actors.drivers import commands
from incus_actors.drivers.base import Availability, Config, DriverError, DriverInfo
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.dir_generations import DirGenerations
from incus_actors.drivers.storage.generations import DIRECTORY, Generations
from incus_actors.drivers.storage.path_storage import PathStorage
from incus_actors.drivers.storage.path_trees import DIRECTORIES
from incus_actors.drivers.storage.pool_paths import KINDS
from incus_actors.drivers.storage.pool_threads import listed, on_pool, to_the_end
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import BadRequestError
from incus_actors.tasks import among

_CONFIG_KEYS = {"source", "source.wipe", "rsync.bwlimit", "rsync.compression"}
_FS_IOC_GETFLAGS, _FS_IOC_SETFLAGS, _FS_TOPDIR_FL = 0x80086601, 0x40086602, 0x20000


def _spread(directory: Path) -> None:
    """Have ext4 put the directories in there far from each other (`chattr +T`): where many files were removed within the last minutes, the kernel
    looks at each of them before it makes a new one."""
    descriptor, flags = os.open(directory, os.O_RDONLY | os.O_DIRECTORY), array("i", [0, 0])
    with contextlib.suppress(OSError):  # a hint that other file systems don't take
        fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, flags)
        flags[0] |= _FS_TOPDIR_FL
        fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, flags)
    os.close(descriptor)


def _key_of(tree: Path) -> tuple[int, int]:
    found = tree.lstat()
    return found.st_dev, found.st_ino


class DirStorage(PathStorage):
    """The StorageDriver "dir"."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.info = DriverInfo("dir", "1")
        self._generations = DirGenerations(self)
        self.generations: Generations | None = self._generations
        self._readers: Counter[tuple[int, int]] = Counter()  #: of trees, whatever their names are by now
        self._doomed: dict[tuple[int, int], Path] = {}  #: those of them that go with their last reader

    def availability(self) -> Availability:
        """Return whether tar, cp and rm are here."""
        missing = commands.missing("tar", "rm", "cp", "gzip")
        if missing:
            return Availability(False, f"{', '.join(missing)} not found in PATH")
        return Availability(True)

    # --- pools ----------------------------------------------------------------------------------------------

    def validate_pool(self, pool: PoolSpec) -> None:
        """Raise BadRequestError for config that this driver does not know."""
        for key in pool.config:
            if key not in _CONFIG_KEYS and not key.startswith(("user.", "volatile.", "volume.")):
                raise BadRequestError(f'Invalid option "{key}"')
        source = pool.config.get("source", "")
        if source and (not source.startswith("/") or ".." in source.split("/")):
            raise BadRequestError("Only absolute paths are supported")

    def pool_path(self, pool: PoolSpec) -> Path:
        """Return the pool's directory."""
        source = pool.config.get("source", "")
        return Path(source) if source else self._default_path(pool)

    async def create_pool(self, pool: PoolSpec) -> Mapping[str, str]:
        """Make it; return the config as it is now (`source` filled in). Raises DriverError if not empty."""
        self.validate_pool(pool)
        path, default = self.pool_path(pool), self._default_path(pool)
        if path != default:
            if not await on_pool(path.is_dir):
                raise DriverError(f"Source path '{path}' doesn't exist")
            if (await on_pool(path.resolve)).is_relative_to(await on_pool(self._directory.resolve)):
                raise DriverError(f'Source path "{path}" is within the directory of the server')
            if any(entry.name not in DIRECTORIES for entry in await listed(path)):  # those are of an unfinished attempt
                raise DriverError(f"Source path '{path}' isn't empty")
        await on_pool(self._make_pool, path)
        return {**pool.config, "source": str(path)}

    def _make_pool(self, path: Path) -> None:
        self._base.mkdir(mode=0o711, parents=True, exist_ok=True)
        path.mkdir(mode=0o711, exist_ok=True)
        self._prepare(path)

    def _prepare(self, path: Path) -> None:
        self._make_directories(path)
        _spread(path / KINDS["container"])

    async def update_pool(self, pool: PoolSpec, old: Config) -> None:
        """No key of a directory's asks for anything on the machine."""

    async def activate_pool(self, pool: PoolSpec) -> None:
        """Make the directories that a release before this one had not. Raises DriverError if the pool is gone."""
        path = self.pool_path(pool)
        if not await on_pool(path.is_dir):
            raise DriverError(f"Source path '{path}' doesn't exist")
        await on_pool(self._prepare, path)

    async def delete_pool(self, pool: PoolSpec) -> None:
        """Remove it. Raises DriverError if volumes are left. Idempotent."""
        path = self.pool_path(pool)
        if not await on_pool(path.is_dir):
            return
        await self._empty_directories(pool)
        await self.drop_tree(path / DIRECTORY)
        if path == self._default_path(pool):
            await on_pool(path.rmdir)

    async def reconcile(self, pool: PoolSpec) -> list[str]:
        """At start: remove unfinished work, of copies as well."""
        removed = await super().reconcile(pool)
        return removed + [f"unfinished generation {name} removed" for name in await self._generations.tidy(pool)]

    async def delete_volume(self, volume: VolumeSpec) -> None:
        """Remove it and its snapshots, unless it is a copy that nobody has begun with."""
        await self._generations.retire(volume)
        await super().delete_volume(volume)

    # --- trees ----------------------------------------------------------------------------------------------

    async def make_tree(self, path: Path) -> None:
        """Make a directory."""
        await on_pool(path.parent.mkdir, mode=0o711, parents=True, exist_ok=True)
        await on_pool(path.mkdir, mode=0o700)

    async def clone_tree(self, source: Path, target: Path, *, readonly: bool = False) -> None:
        """Copy every file; blocks are shared where the file system can."""
        options = ("--archive", "--sparse=always", "--reflink=auto", *commands.no_mounts(), "--no-target-directory")
        await on_pool(target.mkdir, mode=0o700)  # cp gives it the owner and mode of the source
        # For a directory whose owner may not write to it cp needs lchmod, and glibc for that the program's own descriptors
        within = commands.Within(live=(source,), writes=(target,), reads=(Path("/proc/self/fd"),))
        await commands.run("cp", *options, "--", str(source), str(target), timeout_s=24 * 3600, within=within)

    async def drop_tree(self, path: Path) -> None:
        """Remove every file; of a tree that is being read, when that has ended: tar and rsync would take what is left for all."""
        try:
            key = await on_pool(_key_of, path) if self._readers else None
        except FileNotFoundError:
            return
        if key in self._readers and path.parent.parent.name.endswith("-snapshots"):  # its directory goes, or is renamed
            path, old = trees.unfinished(path.parent.parent, trees.DELETING), path
            await trees.move(old, path)
        if key is not None and key in self._readers:
            self._doomed[key] = path
        else:
            await trees.remove_tree(path)

    @contextlib.asynccontextmanager
    async def readable(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[Path]:
        """See PathStorage; its files outlast the block, also if it is deleted or restored meanwhile."""
        async with super().readable(volume, snapshot) as path:
            try:
                key = await on_pool(_key_of, path)
            except OSError as error:
                raise DriverError(f"Volume {volume.label} is missing: {error.strerror}") from error
            try:
                with among(self._readers, key):
                    yield path
            finally:
                if key not in self._readers and key in self._doomed:
                    await to_the_end(trees.remove_tree(self._doomed.pop(key)))
