"""Storage pools on ZFS: a file of ours, a block device, or a pool or dataset that is there already.

Owns the datasets below the pool's root: one per volume (`containers/c1`, `custom/default_v1`), its snapshots as
`@snapshot-s1`, images unpacked once and cloned. Called by StorageActor. Uses only what both OpenZFS and Debian's
zfs-fuse have; disks are files in datasets (zfs-fuse has no block volumes). Pools are pools.py's. Must never leave a
half volume under a volume's name.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterator, Sequence
from pathlib import Path

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError, Progress
from incus_actors.drivers.commands import CommandError, run
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.unpack import unpack
from incus_actors.drivers.storage.base import DISK_FILE, RAW, READERS_S, ROUND, TAR
from incus_actors.drivers.storage.generations import Generations
from incus_actors.drivers.storage.path_storage import tar_of
from incus_actors.drivers.storage.pool_threads import on_pool, to_the_end
from incus_actors.drivers.storage.raw_stream import read_disk
from incus_actors.drivers.storage.sizes import check_beside, enlarge, fit, full_bytes, own_size, too_much, wanted_size
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.drivers.storage.zfs import tools
from incus_actors.drivers.storage.zfs.pools import DELETED, SENDING, ZFS, ZfsPools
from incus_actors.errors import BadRequestError
from incus_actors.tasks import Readers

with lazy.imports():
    from incus_actors.drivers.storage.zfs import lines
    from incus_actors.drivers.storage.zfs.generations import ZfsGenerations
    from incus_actors.drivers.storage.zfs.receiver import ZfsReceiver

_SNAPSHOT = "snapshot-"
_CLONED = "readonly"  #: the snapshot of an image that instances are cloned from
_SETTLING_BYTES = 256 << 10  #: by so much ZFS may correct what it says a volume uses


class ZfsStorage(ZfsPools):
    """The StorageDriver "zfs"."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._generations = lazy.built(ZfsGenerations, self)
        self.generations: Generations | None = self._generations
        self._readers = Readers[str]()  #: of the snapshots that they send, or have a clone of
        self._renamed: set[str] = set()  #: just now

    async def reconcile(self, pool: PoolSpec) -> list[str]:
        """At start: remove unfinished work; return a line for each thing removed."""
        halves = [f"unfinished copy {name} removed" for name in await self._generations.tidy(pool)]
        return [*await super().reconcile(pool), *halves]

    # --- volumes --------------------------------------------------------------------------------------------

    def has_volume(self, volume: VolumeSpec) -> bool:
        """Return whether it is there."""
        return self.volume_path(volume).is_dir()

    async def activate_volume(self, volume: VolumeSpec) -> Path:
        """Mount it if it isn't; return its path. Raises DriverError."""
        path, dataset = self.volume_path(volume), self.dataset(volume)
        if not await on_pool(os.path.ismount, path) and not await tools.mounted(dataset):
            if await tools.value(dataset, "mountpoint") != str(path):  # its rename has ended after `reconcile`
                await self._move(dataset, dataset, path)
                return path
            await on_pool(path.mkdir, mode=0o700, exist_ok=True)
            await tools.mounting("zfs", "mount", dataset)
        return path

    async def create_volume(
        self, volume: VolumeSpec, image: ImageFiles | None = None, *, progress: Progress | None = None
    ) -> Path:
        """Make it, empty or from an image, complete or not at all; return its path. Raises DriverError."""
        path, dataset = self.volume_path(volume), self.dataset(volume)
        if await tools.exists(dataset):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{volume.pool.name}"')
        try:
            if image is not None:
                await self._clone(await self._image(volume.pool, image, progress), dataset, path)
            else:
                await self._make(dataset, path)
            await on_pool(fit, volume, path, image)
            await self._limit(volume, wanted_size(volume))
        except BaseException as error:
            if await tools.exists(dataset):
                await self.destroy(dataset)
            if isinstance(error, OSError):
                raise DriverError(f'Failed to create volume "{volume.name}": {error.strerror or error}') from error
            raise
        return path

    async def _limit(self, volume: VolumeSpec, size: int, *, full: bool = False) -> None:
        """Raises MemberError if more is in it; a volume that is merely `full` is let have what it has."""
        if volume.is_disk:
            return
        try:
            await run("zfs", "set", f"quota={size or 'none'}", self.dataset(volume))
        except CommandError as error:
            if "less than current used" not in error.stderr:
                raise
            used = (await self.volume_usage(volume)).used_bytes
            if not full or used > full_bytes(size):
                raise too_much(volume, used) from None
            await self._limit(volume, used + _SETTLING_BYTES)

    async def bound(self, volume: VolumeSpec, most_bytes: int) -> None:
        """See Bounds."""
        await tools.bound(self.dataset(volume), most_bytes)

    async def _image(self, pool: PoolSpec, image: ImageFiles, progress: Progress | None) -> str:
        """Return the snapshot that instances of an image are cloned from."""
        volume = VolumeSpec(pool, image.fingerprint, kind="image")
        dataset = self.dataset(volume)
        async with self._images.setdefault(dataset, asyncio.Lock()):
            try:
                if await tools.value(f"{dataset}@{_CLONED}", DELETED):  # it is wanted again
                    await run("zfs", "inherit", DELETED, dataset)
            except CommandError as error:
                if not tools.is_missing(error):
                    raise
                async with self._working(pool) as (work, path):
                    await self._make(work, path)
                    await unpack(image, path, progress)
                    await tools.snapshot(f"{work}@{_CLONED}")
                    await self.unmount(work)
                    await on_pool(self._remove_mountpoint, path)  # another mount namespace may keep it busy until then
                    await tools.when_free("zfs", "rename", work, dataset)
                    await run("zfs", "set", "mountpoint=none", dataset)
        return f"{dataset}@{_CLONED}"

    async def delete_volume(self, volume: VolumeSpec) -> None:
        """Remove it and its snapshots. Idempotent."""
        if not tools.PART.fullmatch(volume.disk_name):
            return  # it was never made
        await self._after_readers(volume, lambda name: name.partition("@")[0] == self.dataset(volume))
        if await tools.exists(self.dataset(volume)) and not await self._generations.retire(volume):
            await self.destroy(self.dataset(volume))
        await on_pool(self._remove_mountpoint, self.volume_path(volume))

    async def _after_readers(self, volume: VolumeSpec, goes: Callable[[str], bool]) -> None:
        """Return when nobody reads a snapshot that `goes`: ZFS would refuse, or unmount it under him. Raises DriverError."""
        try:
            await self._readers.wait(goes, READERS_S)
        except TimeoutError:
            raise DriverError(f"Volume {volume.label} is being copied or backed up", remedy="end that first") from None

    async def rename_volume(self, volume: VolumeSpec, new: VolumeSpec) -> None:
        """Rename within the pool, snapshots too. Raises DriverError if the new name is taken."""
        dataset = self.dataset(volume)
        if await tools.exists(self.dataset(new)):
            place = await tools.value(self.dataset(new), "mountpoint")
            if place != str(self.volume_path(volume)) or await tools.exists(dataset):
                raise DriverError(f'Volume "{new.name}" already exists in storage pool "{new.pool.name}"')
            dataset = self.dataset(new)  # `zfs rename` has outlived the daemon that began it
        with self._renaming(volume, dataset):
            if new.kind == "custom":  # it may be what a dead server had written: no copy is to be made of that
                await self._forget_generations(dataset)
            await self._move(dataset, self.dataset(new), self.volume_path(new))
            await on_pool(self._remove_mountpoint, self.volume_path(volume))  # of a try that has failed half way

    @contextlib.contextmanager
    def _renaming(self, volume: VolumeSpec, name: str) -> Iterator[None]:
        """Keep readers from a dataset or a snapshot: ZFS would unmount their clone, and they might find an empty directory. Raises DriverError."""
        if any(name in (read, read.partition("@")[0]) for read in self._readers):
            raise DriverError(f"Volume {volume.label} is being copied or backed up", remedy="rename it afterwards")
        self._renamed.add(name)
        try:
            yield
        finally:
            self._renamed.discard(name)

    async def _forget_generations(self, dataset: str) -> None:
        for name in await tools.snapshots_of(dataset):
            if name.startswith(lines.COPY):
                await tools.if_there("zfs", "destroy", f"{dataset}@{name}")

    async def resize_volume(self, volume: VolumeSpec, size: int) -> None:
        """Limit what it may hold, or give a disk its size. Raises MemberError for a disk that would shrink."""
        if not volume.is_disk:
            await self._limit(volume, size)
            return
        await on_pool(enlarge, volume, await self.activate_volume(volume) / DISK_FILE, size)

    async def volume_usage(self, volume: VolumeSpec) -> Usage:
        """Return what it uses."""
        found = await tools.numbers(self.dataset(volume), "used", "quota")
        return Usage(used_bytes=found["used"], total_bytes=found["quota"])

    async def origin_bytes(self, volume: VolumeSpec) -> int:
        """See KeepsOrigin."""
        origin = await tools.value(self.dataset(volume), "origin")
        return (await tools.numbers(origin, "referenced"))["referenced"] if "@" in origin else 0

    async def counted(self, volume: VolumeSpec) -> Usage | None:
        """Return None: only a program could tell."""
        return None

    async def copy_volume(
        self, source: VolumeSpec, target: VolumeSpec, snapshots: Sequence[str] = (), *, snapshot: str = ""
    ) -> None:
        """Copy within a pool by sending and receiving: a clone would keep its source from ever going."""
        async with self.receiver(target, ZFS) as receiver:
            parent = ""
            for name in (*snapshots, ""):
                async with contextlib.aclosing(self.send(source, name or snapshot, ZFS, parent=parent)) as chunks:
                    await receiver.receive(name, chunks)
                parent = name
            await receiver.keep()

    # --- snapshots ------------------------------------------------------------------------------------------

    def snapshot_path(self, volume: VolumeSpec, snapshot: str) -> Path:
        """Return where OpenZFS shows a snapshot; zfs-fuse shows none: use `readable`."""
        self.check_snapshot(snapshot)
        return self.volume_path(volume) / ".zfs" / "snapshot" / f"{_SNAPSHOT}{snapshot}"

    def check_snapshot(self, snapshot: str) -> None:
        """Raise BadRequestError for a name that means something else to `zfs`."""
        if not snapshot or snapshot.startswith(".") or not tools.PART.fullmatch(snapshot):
            raise BadRequestError(f"Invalid snapshot name: {snapshot}")

    async def snapshots(self, volume: VolumeSpec) -> list[str]:
        """Return the names of the snapshots that are there, sorted."""
        try:
            names = await tools.snapshots_of(self.dataset(volume))
        except CommandError as error:
            if not tools.is_missing(error):
                raise
            names = []  # it has moved away, or was removed: as in other pools
        return sorted(name.removeprefix(_SNAPSHOT) for name in names if name.startswith(_SNAPSHOT))

    async def create_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Keep the volume as it is now. Raises DriverError if the name is taken."""
        self.check_snapshot(snapshot)
        try:
            await tools.snapshot(f"{self.dataset(volume)}@{_SNAPSHOT}{snapshot}")
        except CommandError as error:
            if "already exists" in error.stderr:
                raise DriverError(f'Snapshot "{snapshot}" already exists') from error
            raise

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Remove a snapshot. Idempotent."""
        if not tools.PART.fullmatch(snapshot):
            return  # it was never made
        name = f"{self.dataset(volume)}@{_SNAPSHOT}{snapshot}"
        await self._after_readers(volume, lambda read: read == name)
        if await tools.exists(name):
            await run("zfs", "destroy", name)

    async def rename_snapshot(self, volume: VolumeSpec, snapshot: str, new: str) -> None:
        """Give it another name. Raises DriverError if that is taken."""
        self.check_snapshot(new)
        dataset = self.dataset(volume)
        if new in await self.snapshots(volume):
            raise DriverError(f'Snapshot "{new}" already exists')
        with self._renaming(volume, old := f"{dataset}@{_SNAPSHOT}{snapshot}"):
            await tools.when_free("zfs", "rename", old, f"{dataset}@{_SNAPSHOT}{new}")

    async def restore_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Roll back, at once. Raises DriverError when later snapshots would be lost by that."""
        await self._after_readers(volume, lambda name: name.startswith(f"{self.dataset(volume)}@{SENDING}"))
        async with tools.no_snapshots(self.dataset(volume)):
            await self._roll_back(volume, snapshot)
        await self._hold(volume, strict=False)

    async def _roll_back(self, volume: VolumeSpec, snapshot: str) -> None:
        dataset, wanted = self.dataset(volume), f"{_SNAPSHOT}{snapshot}"
        names = await tools.snapshots_of(dataset)  # in the order of their making
        if wanted not in names:
            raise DriverError(f'Snapshot "{snapshot}" of volume {volume.label} is missing')
        if any(not name.startswith(lines.COPY) for name in names[names.index(wanted) + 1 :]):
            raise DriverError(f'Snapshot "{snapshot}" cannot be restored due to subsequent snapshot(s)')
        for last in (False, False, True):  # it takes the generations along, of which some may be going just now
            try:
                await tools.when_free("zfs", "rollback", "-r", f"{dataset}@{wanted}")
                break
            except CommandError:
                if last:
                    raise

    async def _hold(self, volume: VolumeSpec, *, strict: bool) -> None:
        """Give a volume that was made of something else its size. `strict`: raise MemberError if it has more. Else it may be
        full: ZFS stops a writer only beyond the quota, and takes none that is below what is there."""
        if strict and volume.is_disk:
            await check_beside(await self.activate_volume(volume), volume.config)
        if (size := own_size(volume)) and not volume.is_disk:
            await self._limit(volume, size, full=not strict)
        elif size:
            await self.resize_volume(volume, size if strict else max(size, await self.size_min(volume, "")))

    async def size_min(self, volume: VolumeSpec, snapshot: str) -> int:
        """See StorageDriver: files have a quota, that can be any; a disk has its size."""
        if not volume.is_disk:
            return 0
        if not snapshot:
            return (await on_pool((await self.activate_volume(volume) / DISK_FILE).stat)).st_size
        async with self.readable(volume, snapshot) as path:
            return (await on_pool((path / DISK_FILE).stat)).st_size

    # --- streams --------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _frozen(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[str]:
        """Yield the full name of a snapshot: the one that is named, or one of this moment."""
        dataset = self.dataset(volume)
        name = f"{dataset}@{_SNAPSHOT}{snapshot}" if snapshot else f"{dataset}@{SENDING}{uuid.uuid4().hex}"
        if self._renamed & {dataset, name}:
            raise DriverError(f"Volume {volume.label} is being renamed")
        async with contextlib.AsyncExitStack() as afterwards:
            afterwards.enter_context(self._readers.reading(name))
            if snapshot:
                self.check_snapshot(snapshot)
                yield name
                return
            afterwards.push_async_callback(lambda: to_the_end(tools.if_there("zfs", "destroy", name)))
            await to_the_end(tools.snapshot(name))
            yield name

    @contextlib.asynccontextmanager
    async def readable(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[Path]:
        """Give a clone of a snapshot: the one that is named, or one of this moment."""
        async with self._frozen(volume, snapshot) as name, self._working(volume.pool) as (work, path):
            await to_the_end(self._clone(name, work, path))
            yield path

    async def send(
        self, volume: VolumeSpec, snapshot: str, form: str, *, parent: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """Yield a snapshot, or ("") the volume as it is: as `zfs send` writes it, a tar of its files, or its disk."""
        if form == ZFS:
            async with self._frozen(volume, snapshot) as name:
                relative = ["-i", f"{self.dataset(volume)}@{_SNAPSHOT}{parent}"] if parent else []
                async with contextlib.aclosing(commands.output_of("zfs", "send", *relative, name)) as chunks:
                    async for chunk in chunks:
                        yield chunk
            return
        if form not in (TAR, RAW):
            raise BadRequestError(f"Unknown format of streams: {form}")
        async with (
            self.readable(volume, snapshot) as path,
            contextlib.aclosing(read_disk(path / DISK_FILE) if form == RAW else tar_of(path)) as chunks,
        ):
            async for chunk in chunks:
                yield chunk

    @contextlib.asynccontextmanager
    async def receiver(self, volume: VolumeSpec, form: str, *, moves: bool = False) -> AsyncIterator[ZfsReceiver]:
        """Take a new volume in. Leaving the block without `keep` leaves nothing behind."""
        if await tools.exists(self.dataset(volume)):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{volume.pool.name}"')
        async with self._working(volume.pool) as (work, path):
            yield ZfsReceiver(self, volume, form, work, path, moves=moves)

    async def adopt(self, volume: VolumeSpec, dataset: str, snapshots: Collection[str], *, moves: bool) -> None:
        """Make a received dataset the volume, with these snapshots: what it was sent as is none of them, even if it was one of its source.
        Raises DriverError, MemberError if it is too large."""
        kept = {f"{_SNAPSHOT}{name}" for name in snapshots if not name.startswith(ROUND)}
        for name in await tools.snapshots_of(dataset):
            if name not in kept:
                await run("zfs", "destroy", f"{dataset}@{name}")
        try:
            await self.settle(volume, dataset, strict=not moves)
        except BaseException:
            await self.destroy(self.dataset(volume))
            raise

    async def prepare_mountpoint(self, volume: VolumeSpec, dataset: str) -> None:
        """Give a dataset that is still being received the mount point of a volume, without mounting it. Raises DriverError."""
        await run("zfs", "set", "canmount=noauto", dataset)
        await tools.mounting("zfs", "set", f"mountpoint={self.volume_path(volume)}", dataset)

    async def adopt_prepared(self, volume: VolumeSpec, dataset: str) -> None:
        """Make it the volume. Its instance stands still, and each command that writes waits for the disk: so the snapshots of the passes
        stay, until the move has started the instance. Raises DriverError."""
        await tools.when_free("zfs", "rename", dataset, self.dataset(volume))
        try:
            await on_pool(self.volume_path(volume).mkdir, mode=0o700, exist_ok=True)
            await tools.mounting("zfs", "mount", self.dataset(volume))
            await self._hold(volume, strict=False)
        except BaseException:
            await self.destroy(self.dataset(volume))
            raise

    async def settle(self, volume: VolumeSpec, dataset: str, *, strict: bool = False) -> None:
        """Give a dataset the place and the size of a volume. Raises DriverError, MemberError if it is too large and `strict`."""
        await self._move(dataset, self.dataset(volume), self.volume_path(volume))
        await run("zfs", "set", "canmount=noauto", self.dataset(volume))
        await self._hold(volume, strict=strict)

    async def make_dataset(self, dataset: str, path: Path, size_max: int) -> None:
        """Make an empty, mounted dataset for so many bytes, 0: for any number. Raises DriverError."""
        await self._make(dataset, path)
        if size_max:
            await run("zfs", "set", f"quota={size_max}", dataset)
