"""Storage pools on LVM: a file of ours, a block device, or a volume group that is there already.

Owns the thin volumes of a pool: one with a file system per volume (or the bare device, for disks), snapshots and images as
thin snapshots. Called by StorageActor. Pools are pools.py's. A volume is made under a name that `reconcile` knows and
then renamed: must never leave a half volume under a volume's name.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import Path

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError, Progress
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.unpack import unpack
from incus_actors.drivers.storage import mounts
from incus_actors.drivers.storage.base import BACKUP, BLOCK_SIZE_DEFAULT, RAW, TAR
from incus_actors.drivers.storage.lvm import tools
from incus_actors.drivers.storage.lvm.pools import LvmPools
from incus_actors.drivers.storage.path_storage import take_tree, tar_of
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.raw_stream import read_disk, write_disk
from incus_actors.drivers.storage.sizes import CANNOT_SHRINK, fit, own_size, wanted_size
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.model.config_values import parse_size

FILE_SYSTEMS = ("ext4", "xfs", "btrfs")
_MOUNT_OPTIONS = "discard"


def file_system_of(volume: VolumeSpec) -> str:
    """Return what a volume is formatted with. Raises BadRequestError."""
    found = volume.config.get("block.filesystem") or volume.pool.config.get("volume.block.filesystem") or "ext4"
    if found not in FILE_SYSTEMS:
        raise BadRequestError(f'Invalid value for option "block.filesystem": {found}')
    return found


def size_of(volume: VolumeSpec) -> int:
    """Return the bytes of a new volume: every volume of LVM has a size. Raises BadRequestError."""
    return wanted_size(volume) or parse_size(volume.pool.config.get("volume.size") or BLOCK_SIZE_DEFAULT)


class LvmStorage(LvmPools):
    """The StorageDriver "lvm"."""

    # --- volumes --------------------------------------------------------------------------------------------

    def disk_path(self, volume: VolumeSpec) -> Path:
        """Return the device that a block or ISO volume is."""
        return self._device(volume.pool, self._name(volume))

    def has_volume(self, volume: VolumeSpec) -> bool:
        """Return whether it is there."""
        return self.disk_path(volume).exists()

    async def activate_volume(self, volume: VolumeSpec) -> Path:
        """Mount it if it isn't; return its path. Raises DriverError."""
        path = self.volume_path(volume)
        if volume.content == "filesystem" and await on_pool(mounts.mounted_at, path) is None:
            await self._mount(self.disk_path(volume), path, volume)
        return path

    async def _mount(self, device: Path, path: Path, volume: VolumeSpec, *extra: str) -> None:
        await on_pool(path.mkdir, mode=0o700, exist_ok=True)
        wanted = volume.config.get("block.mount_options") or volume.pool.config.get("volume.block.mount_options", "")
        options = [tools.mount_options(wanted or _MOUNT_OPTIONS), *extra]
        if file_system_of(volume) == "xfs":
            options.append("nouuid")  # a snapshot has the UUID of its origin
        await mounts.mount(str(device), path, "-o", ",".join(options))

    async def _format(self, device: Path, volume: VolumeSpec) -> None:
        kind = file_system_of(volume)
        options = ["-q", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0"] if kind == "ext4" else ["-q"]
        await commands.run(f"mkfs.{kind}", *options, str(device))

    async def create_volume(
        self, volume: VolumeSpec, image: ImageFiles | None = None, *, progress: Progress | None = None
    ) -> Path:
        """Make it, empty or from an image, complete or not at all; return its path. Raises DriverError, BadRequestError for a
        virtual machine's."""
        if volume.kind == "virtual-machine":  # its disk would be a file that just doesn't fit
            raise BadRequestError("Virtual machines can't be in storage pools on LVM yet")
        pool, name, path = volume.pool, self._name(volume), self.volume_path(volume)
        await self._require_free(volume)
        async with self.working(pool) as (work, mountpoint):
            if image is not None and await self._is_larger(volume, image):
                await self._mount(
                    await self.clone(pool, await self._image(volume, image, progress), work), mountpoint, volume
                )
                await self._grow(volume, work, mountpoint, size_of(volume))
            elif volume.content == "filesystem":
                await self.make_mounted(volume, work, mountpoint)
                if image is not None:
                    await unpack(image, mountpoint, progress)
            else:
                await self.make(pool, work, wanted_size(volume))
            if volume.content == "filesystem":
                await on_pool(fit, volume, mountpoint, image)
                await mounts.unmount(mountpoint)
            await self.rename(pool, work, name)
        return await self.activate_volume(volume) if volume.content == "filesystem" else path

    async def _require_free(self, volume: VolumeSpec) -> None:
        if await self.has(volume.pool, self._name(volume)):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{volume.pool.name}"')

    async def make_mounted(self, volume: VolumeSpec, name: str, mountpoint: Path) -> None:
        """Make a logical volume with an empty file system, as large as `volume` is to be, mounted at `mountpoint`. Raises DriverError."""
        await self._format(await self.make(volume.pool, name, size_of(volume)), volume)
        await self._mount(self._device(volume.pool, name), mountpoint, volume)
        with contextlib.suppress(OSError):
            await on_pool((mountpoint / "lost+found").rmdir)

    async def _clone(self, source: str, work: str, mountpoint: Path, volume: VolumeSpec) -> None:
        """Make a writable clone of a logical volume, at least as large as `volume` is to be."""
        device, size = await self.clone(volume.pool, source, work), own_size(volume)
        found = await self.find(volume.pool, work) if size else None
        if found is not None and size > found.size:
            if volume.content == "filesystem":
                await self._mount(device, mountpoint, volume)
            await self._grow(volume, work, mountpoint, size)
            await mounts.unmount(mountpoint)

    async def _is_larger(self, volume: VolumeSpec, image: ImageFiles) -> bool:
        """Return whether a volume is at least as large as that of its image: as nothing shrinks here, it can't be a clone else."""
        cached = VolumeSpec(volume.pool, image.fingerprint, kind="image")
        found = await self.find(volume.pool, self._name(cached))
        return size_of(volume) >= (size_of(cached) if found is None else found.size_min)

    async def _grow(self, volume: VolumeSpec, name: str, mountpoint: Path, size: int) -> None:
        """Give a volume more room, files where they are mounted; one that is large enough stays as it is."""
        found = await self.find(volume.pool, name)
        if found is None or size <= found.size:
            return
        await commands.run("lvextend", "--size", f"{size}b", f"{self._group(volume.pool)}/{name}")
        if volume.content != "filesystem":
            return
        kind = file_system_of(volume)
        grow = {"ext4": ("resize2fs",), "xfs": ("xfs_growfs",), "btrfs": ("btrfs", "filesystem", "resize", "max")}[kind]
        await commands.run(*grow, str(self._device(volume.pool, name) if kind == "ext4" else mountpoint))

    async def _image(self, volume: VolumeSpec, image: ImageFiles, progress: Progress | None) -> str:
        """Return the volume that instances of an image are cloned from, unpacked by the first who needs it."""
        pool = volume.pool
        cached = VolumeSpec(pool, image.fingerprint, kind="image", config={"block.filesystem": file_system_of(volume)})
        name = self._name(cached)
        async with self._images.setdefault(f"{self._group(pool)}/{name}", asyncio.Lock()):
            if not await self.has(pool, name):
                async with self.working(pool) as (work, mountpoint):
                    await self.make_mounted(cached, work, mountpoint)
                    await unpack(image, mountpoint, progress)
                    await mounts.unmount(mountpoint)
                    await self.rename(pool, work, name)
        return name

    async def delete_volume(self, volume: VolumeSpec) -> None:
        """Remove it and its snapshots. Idempotent."""
        for snapshot in await self.snapshots(volume):
            await self.delete_snapshot(volume, snapshot)
        path, name = self.volume_path(volume), self._name(volume)
        await mounts.unmount(path)
        if await self.has(volume.pool, name):
            await self._drop(volume.pool, name)
        with contextlib.suppress(OSError):
            await on_pool(path.rmdir)

    async def rename_volume(self, volume: VolumeSpec, new: VolumeSpec) -> None:
        """Rename within the pool, snapshots too. Raises DriverError if the new name is taken."""
        await self._require_free(new)
        old_path = self.volume_path(volume)
        await mounts.unmount(old_path)
        for snapshot in await self.snapshots(volume):
            await self.rename(volume.pool, self._name(volume, snapshot), self._name(new, snapshot))
        await self.rename(volume.pool, self._name(volume), self._name(new))
        with contextlib.suppress(OSError):
            await on_pool(old_path.rmdir)
        await self.activate_volume(new)

    async def resize_volume(self, volume: VolumeSpec, size: int) -> None:
        """Give it more room. Raises MemberError when it would shrink."""
        name = self._name(volume)
        await self._check_size(volume, name, size)
        mountpoint = await self.activate_volume(volume) if volume.content == "filesystem" else self.volume_path(volume)
        await self._grow(volume, name, mountpoint, size)

    async def _check_size(self, volume: VolumeSpec, name: str, size: int) -> None:
        """Raise MemberError if a logical volume is larger than a `size`, 0: than none."""
        found = await self.find(volume.pool, name) if size else None
        if found is not None and 0 < size < found.size_min:
            if volume.content == "filesystem":
                raise MemberError("Filesystem volumes of this storage driver cannot be shrunk")
            raise MemberError(CANNOT_SHRINK)

    async def volume_usage(self, volume: VolumeSpec) -> Usage:
        """Return what its file system, or its device, uses."""
        path = self.volume_path(volume)
        if volume.content == "filesystem" and await on_pool(mounts.mounted_at, path) is not None:
            found = await on_pool(shutil.disk_usage, path)
            return Usage(used_bytes=found.used, total_bytes=found.total)
        lv = await self.find(volume.pool, self._name(volume))
        return Usage(used_bytes=lv.used_bytes if lv else 0, total_bytes=lv.size if lv else 0)

    async def counted(self, volume: VolumeSpec) -> Usage | None:
        """Return None: only a program could tell."""
        return None

    async def copy_volume(
        self, source: VolumeSpec, target: VolumeSpec, snapshots: Sequence[str] = (), *, snapshot: str = ""
    ) -> None:
        """Copy within a pool by thin snapshots. Raises DriverError if the target is there."""
        origin = self._name(source, snapshot) if snapshot else self._name(source)
        await self._require_free(target)
        await self._check_size(target, origin, own_size(target))
        pool = target.pool
        try:
            for name in snapshots:
                await self.clone(pool, self._name(source, name), self._name(target, name), readonly=True)
            async with self.working(pool) as (work, mountpoint):
                await self._clone(origin, work, mountpoint, target)
                await self.rename(pool, work, self._name(target))
        except BaseException:
            for name in await self.snapshots(target):
                await self.delete_snapshot(target, name)
            raise
        await self.activate_volume(target)

    # --- snapshots ------------------------------------------------------------------------------------------

    async def snapshots(self, volume: VolumeSpec) -> list[str]:
        """Return the names of the snapshots that are there, sorted."""
        name = self._name(volume)
        found = (tools.snapshot_of(lv.name, name) for lv in await self.volumes_in(self._group(volume.pool)))
        return sorted(snapshot for snapshot in found if snapshot)

    async def create_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Keep the volume as it is now. Raises DriverError if the name is taken."""
        self.snapshot_path(volume, snapshot)
        if snapshot in await self.snapshots(volume):
            raise DriverError(f'Snapshot "{snapshot}" already exists')
        await self.clone(volume.pool, self._name(volume), self._name(volume, snapshot), readonly=True)

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Remove a snapshot. Idempotent."""
        name = self._name(volume, snapshot)
        if await self.has(volume.pool, name):
            await self._drop(volume.pool, name)

    async def rename_snapshot(self, volume: VolumeSpec, snapshot: str, new: str) -> None:
        """Give it another name. Raises DriverError if that is taken."""
        self.snapshot_path(volume, new)
        if new in await self.snapshots(volume):
            raise DriverError(f'Snapshot "{new}" already exists')
        await self.rename(volume.pool, self._name(volume, snapshot), self._name(volume, new))

    async def restore_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Put a clone of the snapshot in the volume's place; until the last rename the old one is all there."""
        pool, name, path = volume.pool, self._name(volume), self.volume_path(volume)
        if snapshot not in await self.snapshots(volume):
            raise DriverError(f'Snapshot "{snapshot}" of volume {volume.label} is missing')
        async with self.working(pool) as (work, mountpoint), self.working(pool) as (old, _):
            await self._clone(self._name(volume, snapshot), work, mountpoint, volume)
            await mounts.unmount(path)
            await self.rename(pool, name, old)
            try:
                await self.rename(pool, work, name)
            except BaseException:
                await self.rename(pool, old, name)
                raise
        await self.activate_volume(volume)

    async def size_min(self, volume: VolumeSpec, snapshot: str) -> int:
        """See StorageDriver: nothing shrinks."""
        found = await self.find(volume.pool, self._name(volume, snapshot))
        return 0 if found is None else found.size_min

    # --- streams --------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def readable(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[Path]:
        """Give a clone of a snapshot, or of this moment, mounted read-only."""
        async with self.working(volume.pool) as (work, mountpoint):
            device = await self.clone(volume.pool, self._name(volume, snapshot), work)
            await self._mount(device, mountpoint, volume)
            yield mountpoint

    async def send(
        self, volume: VolumeSpec, snapshot: str, form: str, *, parent: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """Yield a snapshot, or ("") the volume as it is: a tar of its files, or its disk."""
        if form == RAW:
            async with self.working(volume.pool) as (work, _):
                device = await self.clone(volume.pool, self._name(volume, snapshot), work)
                async with contextlib.aclosing(read_disk(device)) as chunks:
                    async for chunk in chunks:
                        yield chunk
            return
        if form != TAR:
            raise BadRequestError(f"Unknown format of streams: {form}")
        async with self.readable(volume, snapshot) as path, contextlib.aclosing(tar_of(path)) as chunks:
            async for chunk in chunks:
                yield chunk

    @contextlib.asynccontextmanager
    async def receiver(self, volume: VolumeSpec, form: str, *, moves: bool = False) -> AsyncIterator[LvmReceiver]:
        """Take a new volume in, which has its size from the beginning. Leaving the block without `keep` leaves nothing behind."""
        await self._require_free(volume)
        async with self.working(volume.pool) as (work, mountpoint):
            receiver = LvmReceiver(self, volume, form, work, mountpoint)
            try:
                yield receiver
            finally:
                if not receiver.kept:
                    for snapshot in await self.snapshots(volume):
                        await self.delete_snapshot(volume, snapshot)

    async def begin_incoming(self, volume: VolumeSpec, work: str, mountpoint: Path) -> None:
        """Make the volume that a stream fills. Raises DriverError."""
        if volume.content == "filesystem":
            await self.make_mounted(volume, work, mountpoint)
        else:
            await self.make(volume.pool, work, size_of(volume))

    async def keep_snapshot(self, volume: VolumeSpec, work: str, snapshot: str) -> None:
        """Make what has come in so far a snapshot of the volume that is to be. Raises DriverError."""
        await self.clone(volume.pool, work, self._name(volume, snapshot), readonly=True)

    async def adopt(self, volume: VolumeSpec, work: str, mountpoint: Path) -> None:
        """Make what has come in the volume. Raises DriverError."""
        await mounts.unmount(mountpoint)
        await self.rename(volume.pool, work, self._name(volume))
        await self.activate_volume(volume)

    def incoming_device(self, pool: PoolSpec, work: str) -> Path:
        """Return the device that a stream of a disk is written to."""
        return self._device(pool, work)


class LvmReceiver:
    """See storage.VolumeReceiver. Everything is in the logical volume `work`, mounted at `mountpoint`, until it is kept."""

    def __init__(self, storage: LvmStorage, volume: VolumeSpec, form: str, work: str, mountpoint: Path) -> None:
        self._storage = storage
        self._volume = volume
        self._form = form
        self._work = work
        self._mountpoint = mountpoint
        self._begun = self._whole = self.kept = False

    async def receive(self, snapshot: str, chunks: AsyncIterator[bytes]) -> None:
        """Take one snapshot, or ("") the volume itself. Raises DriverError."""
        if self._form not in (TAR, RAW, BACKUP):
            raise BadRequestError(f"Unknown format of streams: {self._form}")
        self._whole = not snapshot
        if not self._begun:
            await self._storage.begin_incoming(self._volume, self._work, self._mountpoint)
            self._begun = True
        if self._form == RAW:
            device = self._storage.incoming_device(self._volume.pool, self._work)
            await commands.run("blkdiscard", "--zeroout", str(device))  # the stream leaves out what is zero
            await write_disk(device, chunks, device=True)
        else:
            await take_tree(self._volume, self._mountpoint, self._form, snapshot, chunks)
        if snapshot:
            await self._storage.keep_snapshot(self._volume, self._work, snapshot)

    async def keep(self) -> None:
        """Make it visible. Raises DriverError."""
        if not self._whole:
            raise DriverError("The volume itself is missing in the stream")
        await self._storage.adopt(self._volume, self._work, self._mountpoint)
        self.kept = True
