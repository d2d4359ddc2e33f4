"""Storage pools on btrfs: a loop file of ours, a block device, or a subvolume that is there already.

Owns the file system mounted at `<dir>/storage-pools/<pool>`; volumes are subvolumes, snapshots read-only ones, images
are unpacked once and cloned, sizes are quota groups. Called by StorageActor; must never format what is in use.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import Availability, Config, DriverError, DriverInfo
from incus_actors.drivers.storage import loop, mounts, trees
from incus_actors.drivers.storage.base import RAW, TAR
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs import tools
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.btrfs.freeing import Freeing
from incus_actors.drivers.storage.btrfs.quotas import Quotas
from incus_actors.drivers.storage.generations import DIRECTORY, Generations
from incus_actors.drivers.storage.path_storage import PathStorage
from incus_actors.drivers.storage.path_trees import DIRECTORIES
from incus_actors.drivers.storage.pool_paths import KINDS
from incus_actors.drivers.storage.pool_threads import listed, on_pool, to_the_end
from incus_actors.drivers.storage.sizes import too_much
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.durable import sync_directory
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import is_true
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.drivers.storage.btrfs.generations import BtrfsGenerations, sent

BTRFS = "btrfs"  #: the format of streams that only btrfs understands
_OPTIONS = "user_subvol_rm_allowed"
_OWN_MARK = ".made-by-incus-actors"  #: in a subvolume that we made, so that we may remove it with the pool
#: Not those of copies that follow: who reads a volume may be slow. As many as anybody may want, for one tenant's readers keep theirs
_senders = ThreadPoolExecutor(1024, "btrfs-send-volume")
_PROGRAMS = ("btrfs", "mkfs.btrfs", "mount", "umount", "losetup", "blkid", "tar")


WRITE_EVERY_S = 0.3  #: while an image is unpacked


class BtrfsStorage(PathStorage):
    """The StorageDriver "btrfs"."""

    caches_images = True
    stream_formats: tuple[str, ...] = (BTRFS, TAR, RAW)

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.info = DriverInfo("btrfs", "")
        self._generations = lazy.built(BtrfsGenerations, self)
        self.generations: Generations | None = self._generations
        self._quotas = Quotas()
        self._freeing = Freeing()

    def availability(self) -> Availability:
        """Return whether the programs and the kernel's part are here."""
        missing = commands.missing(*_PROGRAMS)
        if missing:
            return Availability(False, f"{', '.join(missing)} not found in PATH (Debian: btrfs-progs)")
        reason = tools.kernel_problem()
        if reason:
            return Availability(False, reason)
        self.info = DriverInfo("btrfs", tools.version())
        return Availability(True)

    def validate_pool(self, pool: PoolSpec) -> None:
        """Raise BadRequestError for a source that is no absolute path."""
        source = pool.config.get("source", "")
        if source and not tools.is_uuid(source) and (not source.startswith("/") or ".." in source.split("/")):
            raise BadRequestError("Only absolute paths are supported")

    # --- pools ----------------------------------------------------------------------------------------------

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
            await commands.run("wipefs", "--all", source)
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
        allowed = {*DIRECTORIES, DIRECTORY, _OWN_MARK}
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

    # --- trees ----------------------------------------------------------------------------------------------

    async def make_tree(self, path: Path) -> None:
        """Make a subvolume."""
        await on_pool(path.parent.mkdir, mode=0o711, parents=True, exist_ok=True)
        await commands.run("btrfs", "subvolume", "create", str(path))

    @contextlib.asynccontextmanager
    async def filling(self, tree: Path) -> AsyncIterator[None]:
        """See PathStorage. The first instance is a snapshot, which waits until all of the tree is on the disk: that begins now, not then."""
        filled = asyncio.Event()

        async def write() -> None:
            while not filled.is_set():
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(filled.wait(), WRITE_EVERY_S)
                    return
                await tools.write_early(tree)

        writing = spawn(write(), name="write an image down")
        try:
            yield
        finally:
            filled.set()
            await writing

    async def next_tree(self, before: Path | None, path: Path) -> None:
        """Make an empty subvolume that descends from `before`: the difference of two strangers is a stream that nobody can receive."""
        if before is None:
            await self.make_tree(path)
            return
        await self.clone_tree(before, path)
        await trees.empty_tree(path)

    async def clone_tree(self, source: Path, target: Path, *, readonly: bool = False) -> None:
        """Make a snapshot. Raises DriverError if an instance has files in subvolumes inside: a move or a restore would lose them."""
        await in_thread(kernel.clone, source, target, writable=not readonly)

    async def settle(self, source: Path, target: Path, *, readonly: bool = False) -> None:
        """Make it read-only or writable as it is to be; the kernel moves no read-only subvolume to another directory."""
        if readonly and source.parent == target.parent:  # a snapshot would have everything written to the disk first
            await commands.run("btrfs", "property", "set", "-t", "subvol", str(source), "ro", "true")
            await on_pool(source.rename, target)
            return
        await self.clone_tree(source, target, readonly=readonly)

    async def persist(self, tree: Path) -> None:
        """See PathTrees. What is in a snapshot, or has come in a stream of btrfs, is on the disk already."""
        await in_thread(sync_directory, tree.parent)

    async def drop_tree(self, path: Path) -> None:
        """Remove a subvolume with those inside it, or a directory with subvolumes in it."""
        await tools.drop(path)
        await self._quotas.dropped(path)
        if path.parent.name == KINDS["image"]:  # in half a minute a tenant has many more unpacked, and dropped
            await in_thread(kernel.freed, path.parent, [], hurry=True)

    async def delete_counted(self, volume: VolumeSpec) -> None:
        """See FreesLater."""
        async with self._freeing.noted(self.pool_path(volume.pool), volume.project, self.volume_path(volume)):
            await self.delete_volume(volume)

    async def restore_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """See PathStorage; what it was until now is a deleted volume like any."""
        async with self._freeing.noted(self.pool_path(volume.pool), volume.project, self.volume_path(volume)):
            await super().restore_snapshot(volume, snapshot)

    async def is_freed(self, volume: VolumeSpec) -> bool:
        """See FreesLater."""
        return await self._freeing.is_freed(self.pool_path(volume.pool), volume.project, self.volume_path(volume))

    async def keeps_within(self, pool: PoolSpec, project: str, most_bytes: int) -> bool:
        """See FreesLater."""
        return await self._freeing.is_within(self.pool_path(pool), project, most_bytes)

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Remove a snapshot, or leave it under its name: one that is still being sent can't go yet, and whoever tries again finds it by that.
        Idempotent. Raises DriverError."""
        path = self.snapshot_path(volume, snapshot)
        await self.drop_tree(path)
        with contextlib.suppress(OSError):
            await on_pool(path.parent.rmdir)  # only the last one succeeds

    async def limit(self, pool: PoolSpec, path: Path, size: int) -> None:
        """Set the quota group of a subvolume; nothing is switched on before the first size."""
        root = self._default_path(pool)
        if not size and not await self._quotas.are_on(root):
            return
        await self._quotas.switch_on(root)
        await in_thread(kernel.limit, root, path, size)

    async def resize_volume(self, volume: VolumeSpec, size: int) -> None:
        """Also refuses less than there is in it. Raises MemberError."""
        path = self.volume_path(volume)
        before = None if volume.is_disk else await self.measured(volume.pool, path)
        await super().resize_volume(volume, size)  # from now on nothing more comes in
        if not size or volume.is_disk or (before is not None and 0 < before.total_bytes <= size):
            return
        await in_thread(kernel.settle, path)  # what was written a moment ago isn't counted yet
        now = await self.measured(volume.pool, path)
        if now is not None and now.used_bytes > size:
            await self.limit(volume.pool, path, 0 if before is None else before.total_bytes)
            raise too_much(volume, now.used_bytes)

    async def recount(self) -> None:
        """See Recounts."""
        await self._quotas.recount()

    async def measured(self, pool: PoolSpec, path: Path) -> Usage | None:
        """Return what the quota group counts; None while quota groups are off."""
        found = await in_thread(kernel.counted, path)
        return None if found is None else Usage(used_bytes=found.referenced, total_bytes=found.limit)

    async def weight(self, pool: PoolSpec, path: Path) -> int:
        """Return what a subvolume holds; the pool counts from now on. Raises DriverError."""
        await self._quotas.switch_on(self._default_path(pool))
        found = await self.measured(pool, path)
        return 0 if found is None else found.used_bytes

    async def counted(self, volume: VolumeSpec) -> Usage | None:
        """See StorageDriver: as with Incus, what it shares with its image or its snapshots is not its own."""
        found = await in_thread(kernel.counted, self.volume_path(volume))
        return None if found is None else Usage(used_bytes=found.own, total_bytes=found.limit)

    async def reconcile(self, pool: PoolSpec) -> list[str]:
        """At start: remove unfinished work, and quota groups that lost their subvolume."""
        removed = await super().reconcile(pool)
        removed += [f"unfinished generation {name} removed" for name in await self._generations.tidy(pool)]
        root = self._default_path(pool)
        if await on_pool(mounts.mounted_at, root) is not None and await self._quotas.are_on(root):
            await tools.forget_stale_groups(root)
        return removed

    # --- streams --------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def readable(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[Path]:
        """Give a snapshot: the one that is named, or one of this moment."""
        if snapshot:
            async with super().readable(volume, snapshot) as path:
                yield path
            return
        path = self.volume_path(volume)
        frozen = trees.unfinished(path.parent, trees.SENDING)
        try:
            await to_the_end(self.clone_tree(path, frozen, readonly=True))
            yield frozen
        finally:
            await to_the_end(self.drop_tree(frozen))

    async def send(
        self, volume: VolumeSpec, snapshot: str, form: str, *, parent: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """Also as btrfs sends it, relative to the snapshot `parent` if there is one."""
        if form != BTRFS:
            async with contextlib.aclosing(super().send(volume, snapshot, form)) as plain:
                async for chunk in plain:
                    yield chunk
            return
        async with self.readable(volume, snapshot) as path:
            before = self.snapshot_path(volume, parent) if parent else None
            async with contextlib.aclosing(sent(path, before, _senders)) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def take_in(
        self, volume: VolumeSpec, form: str, chunks: AsyncIterator[bytes], target: Path, before: Path | None = None
    ) -> None:
        """Also what `btrfs send` wrote; the parents must have come in beside it."""
        if form != BTRFS:
            await super().take_in(volume, form, chunks, target, before)
            return
        known = {entry.name for entry in await listed(target.parent)}

        def come() -> list[Path]:
            return [entry for entry in target.parent.iterdir() if entry.name not in known]

        async def held() -> AsyncGenerator[bytes, None]:
            """A stream begins with its subvolume, which gets its limit as soon as it is there."""
            room = self.room(volume)
            async for chunk in chunks:
                yield chunk
                if room and (made := await on_pool(come)):
                    await self.limit(volume.pool, made[0], room)
                    room = 0

        # It follows links in what it has received: it gets no other root than that, and no host around it.
        pool = self._base / target.relative_to(self._base).parts[0]
        command = ("btrfs", "receive", "-q", "-e", "--chroot", "-m", str(pool), str(target.parent))
        async with contextlib.aclosing(tools.written_behind(held(), pool)) as stream:
            await commands.feed(stream, *command, within=commands.Within((pool,)))
        if len(made := await on_pool(come)) != 1:
            raise DriverError("The stream of a volume held no subvolume")
        await on_pool(made[0].rename, target)
