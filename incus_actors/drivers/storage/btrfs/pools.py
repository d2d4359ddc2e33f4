"""Where a pool of btrfs is: in a loop file of ours, on a block device, or in a subvolume that is there already.

Owns the file system mounted at `<dir>/storage-pools/<pool>`. Extended by driver.py; must never format what is in use.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from incus_actors.drivers import commands
from incus_actors.drivers.base import Config, DriverError
from incus_actors.drivers.storage import loop, mounts
from incus_actors.drivers.storage.btrfs import tools
from incus_actors.drivers.storage.btrfs.quotas import Quotas
from incus_actors.drivers.storage.generations import DIRECTORY
from incus_actors.drivers.storage.path_storage import PathStorage
from incus_actors.drivers.storage.path_trees import DIRECTORIES
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import is_true

_OPTIONS = "user_subvol_rm_allowed"
_OWN_MARK = ".made-by-incus-actors"  #: in a subvolume that we made, so that we may remove it with the pool


class BtrfsPools(PathStorage):
    """Pools are made, mounted, grown and removed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._quotas = Quotas()

    def validate_pool(self, pool: PoolSpec) -> None:
        """Raise BadRequestError for a source that is no absolute path."""
        source = pool.config.get("source", "")
        if source and not tools.is_uuid(source) and (not source.startswith("/") or ".." in source.split("/")):
            raise BadRequestError("Only absolute paths are supported")

    async def create_pool(self, pool: PoolSpec) -> Mapping[str, str]:
        """Make it; return the config as it is now (`source` and `size` filled in). Raises DriverError if not empty."""
        self.validate_pool(pool)
        target = self._default_path(pool)
        source = pool.config.get("source", "")
        try:
            if self._is_on_file(pool):
                config = await self._make_on_file(pool, target)
            elif tools.is_uuid(source) or await on_pool(loop.is_device, source):
                config = await self._make_on_device(pool, target)
            else:
                config = await self._make_on_subvolume(pool, target)
        except OSError as error:
            raise DriverError(f'Failed to create storage pool "{pool.name}": {error.strerror or error}') from error
        await on_pool(self._make_directories, target)
        return config

    def _mount_options(self, pool: PoolSpec) -> str:
        wanted = pool.config.get("btrfs.mount_options", "")
        return f"{_OPTIONS},{wanted}" if wanted else _OPTIONS

    async def _mount(self, pool: PoolSpec, source: str, target: Path) -> None:
        await on_pool(target.mkdir, mode=0o711, parents=True, exist_ok=True)
        options = self._mount_options(pool)
        if source.startswith("/") and not await on_pool(loop.is_device, source):
            options = f"loop,{options}"  # the device goes with the mount, also after a crash
        try:
            await mounts.mount(source, target, "-t", "btrfs", "-o", options)
        except DriverError:
            await on_pool(target.rmdir)
            raise
        if options.startswith("loop,"):
            await loop.bypass_cache(Path(source))

    async def _refuse_or_clear(self, pool: PoolSpec, target: Path) -> None:
        """What is mounted there already was made by an interrupted attempt; it is taken away unless it holds volumes.

        Raises DriverError.
        """
        if await on_pool(mounts.mounted_at, target) is None:
            return
        left = await on_pool(self._left_in, target)
        if left:
            raise DriverError(f'Storage pool "{pool.name}" is not empty: {", ".join(left[:5])}')
        await mounts.unmount(target)

    async def _make_on_file(self, pool: PoolSpec, target: Path) -> dict[str, str]:
        file = self._file(pool)
        size = pool.config.get("size") or await on_pool(loop.default_size, self._directory)
        config = {**pool.config, "source": str(file), "size": size}
        if bool(pool.config.get("source")) and await on_pool(file.exists):  # made and recorded earlier
            await self.activate_pool(pool)
            return config
        if await on_pool(file.exists) and await on_pool(mounts.mounted_at, target) is None:
            await self._mount(pool, str(file), target)
        await self._refuse_or_clear(pool, target)
        await on_pool(file.unlink, missing_ok=True)
        half_made = self._half_made_file(pool)
        await on_pool(loop.make, half_made, loop.size_bytes(size))
        try:
            await commands.run("mkfs.btrfs", "-q", "-L", pool.name[:200], str(half_made))
            await on_pool(half_made.rename, file)
            await self._mount(pool, str(file), target)
        except BaseException as error:
            await on_pool(half_made.unlink, missing_ok=True)
            await on_pool(file.unlink, missing_ok=True)
            if isinstance(error, commands.CommandError):
                raise DriverError(f"Failed to format sparse file: {error}") from error
            raise
        return config

    async def _make_on_device(self, pool: PoolSpec, target: Path) -> dict[str, str]:
        source = pool.config["source"]
        if tools.is_uuid(source):
            await self.activate_pool(pool)
            return dict(pool.config)
        await self._refuse_or_clear(pool, target)
        device = str(await on_pool(Path(source).resolve))
        if mounted := [mount.point for mount in mounts.mounts() if mount.source == device]:
            raise DriverError(f'Source "{source}" is in use: it is mounted at {mounted[0]}')
        found = await tools.identify(source)
        ours = found.kind == "btrfs" and found.label == pool.name[:200]
        if ours:  # by an interrupted attempt, if nothing is in it
            await self._mount(pool, source, target)
            await self._refuse_or_clear(pool, target)
        if ours or is_true(pool.config.get("source.wipe")):
            await mounts.wipe(source)
        elif found.kind:
            raise DriverError(f'Source "{source}" isn\'t empty (it holds {found.kind}): set source.wipe to use it')
        await commands.run("mkfs.btrfs", "-q", "-L", pool.name[:200], source)
        uuid = (await tools.identify(source)).uuid
        await self._mount(pool, source, target)
        config = {**pool.config, "source": uuid, "volatile.initial_source": source}
        config.pop("source.wipe", None)
        return config

    async def _make_on_subvolume(self, pool: PoolSpec, target: Path) -> dict[str, str]:
        source = Path(pool.config["source"])
        if await on_pool(source.exists) and not await on_pool(source.is_dir):
            raise DriverError(f'Source "{source}" is neither a block device nor a directory')
        await self._refuse_or_clear(pool, target)
        if not await on_pool(source.exists):
            await commands.run("btrfs", "subvolume", "create", str(source))
            await on_pool((source / _OWN_MARK).touch, 0o600)
        elif (kind := await on_pool(tools.file_system_of, source)) != "btrfs":
            raise DriverError(f"Provided path does not reside on a btrfs filesystem (detected {kind})")
        elif not await on_pool(tools.is_subvolume, source):
            raise DriverError(f'Source "{source}" is no btrfs subvolume')
        await on_pool(self._require_empty, source)
        config = {**pool.config, "source": str(source)}
        await self.activate_pool(PoolSpec(pool.name, pool.driver, config))
        return config

    def _require_empty(self, source: Path) -> None:
        """Raise DriverError unless a subvolume is empty, or holds only what an interrupted attempt has made."""
        allowed = {*DIRECTORIES, DIRECTORY, tools.NESTED, _OWN_MARK}
        strange = [entry.name for entry in source.iterdir() if entry.name not in allowed]
        if strange or self._left_in(source, images=True):
            raise DriverError(f"Source path '{source}' isn't empty")

    async def activate_pool(self, pool: PoolSpec) -> None:
        """Mount it if it isn't. Raises DriverError."""
        target = self._default_path(pool)
        source = pool.config.get("source", "") or str(self._file(pool))
        if await on_pool(mounts.mounted_at, target) is None and source != str(target):
            if tools.is_uuid(source):
                await self._mount(pool, f"UUID={source}", target)
            elif await on_pool(Path(source).is_dir):
                await on_pool(target.mkdir, mode=0o711, parents=True, exist_ok=True)
                await mounts.mount(source, target, "--bind")
            else:
                await self._mount(pool, source, target)
        await on_pool(self._make_directories, target)

    async def update_pool(self, pool: PoolSpec, old: Config) -> None:
        """Grow the loop file, take over mount options. Raises MemberError "Pool cannot be shrunk", DriverError."""
        target, file = self._default_path(pool), self._file(pool)
        size = pool.config.get("size", "")
        if size and size != old.get("size", ""):
            if not await on_pool(file.exists) or pool.config.get("source") != str(file):
                raise DriverError("Cannot resize non-loopback pools")
            loop.size_bytes(size)
            await loop.grow(file, loop.size_bytes(size))
            await commands.run("btrfs", "filesystem", "resize", "max", str(target))
        if pool.config.get("btrfs.mount_options", "") != old.get("btrfs.mount_options", ""):
            await commands.run("mount", "-o", f"remount,{self._mount_options(pool)}", "--", str(target))

    async def delete_pool(self, pool: PoolSpec) -> None:
        """Remove it. Raises DriverError if volumes are left. Idempotent."""
        target, file = self._default_path(pool), self._file(pool)
        source = pool.config.get("source", "") or str(file)
        mounted = await on_pool(mounts.mounted_at, target) is not None
        if mounted or source == str(target):
            await self._empty_directories(pool)
            await self.drop_tree(target / DIRECTORY)
            await tools.drop(target / tools.NESTED)
        if mounted:
            await mounts.unmount(target)
        if source == str(file):
            await on_pool(self._half_made_file(pool).unlink, missing_ok=True)
            await on_pool(file.unlink, missing_ok=True)
        elif not tools.is_uuid(source) and await on_pool((Path(source) / _OWN_MARK).exists):
            await tools.delete_subvolume(Path(source))
        with contextlib.suppress(FileNotFoundError, OSError):
            await on_pool(target.rmdir)
        self._quotas.forget(target)
