"""Storage pools on btrfs.

Owns what is in them (pools.py has where they are): volumes are subvolumes, snapshots read-only ones, images are unpacked once and cloned,
sizes are quota groups. Called by StorageActor; must never leave out what an instance has in subvolumes of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import Availability, DriverError, DriverInfo
from incus_actors.drivers.storage import mounts, trees
from incus_actors.drivers.storage.base import RAW, READERS_S, TAR
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs import freeing, tools
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.btrfs.pools import BtrfsPools
from incus_actors.drivers.storage.generations import Generations
from incus_actors.drivers.storage.pool_paths import KINDS
from incus_actors.drivers.storage.pool_threads import on_pool, to_the_end
from incus_actors.drivers.storage.sizes import own_size, room, too_much
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.durable import sync_directory
from incus_actors.tasks import Readers, among, spawn

with lazy.imports():
    from incus_actors.drivers.storage.btrfs import streams
    from incus_actors.drivers.storage.btrfs.generations import BtrfsGenerations
    from incus_actors.drivers.storage.btrfs.nested import Nested

BTRFS = "btrfs"  #: the format of streams that only btrfs understands
#: Not those of copies that follow: who reads a volume may be slow. As many as anybody may want, for one tenant's readers keep theirs
_senders = ThreadPoolExecutor(1024, "btrfs-send-volume")
_PROGRAMS = ("btrfs", "mkfs.btrfs", "mount", "umount", "losetup", "blkid", "tar")


WRITE_EVERY_S = 0.3  #: while an image is unpacked


def _number_of(subvolume: Path) -> int:
    """Return what tells it from all others, in any pool. Raises OSError."""
    return subvolume.lstat().st_dev


class BtrfsStorage(BtrfsPools):
    """The StorageDriver "btrfs"."""

    caches_images = True
    stream_formats: tuple[str, ...] = (BTRFS, TAR, RAW)

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.info = DriverInfo("btrfs", "")
        self._generations = lazy.built(BtrfsGenerations, self)
        self.generations: Generations | None = self._generations
        self._nested: dict[Path, Nested] = {}
        self._readers, self._going = Readers[int](), Counter[int]()  #: of snapshots, whatever their names are by now
        self.is_restricted: Callable[[str], bool] = lambda _project: False  #: see Nests

    def nested(self, path: Path) -> Nested:
        """Return what keeps the subvolumes inside the trees of the pool that a path is in."""
        root = self._base / path.relative_to(self._base).parts[0]
        return self._nested.get(root) or self._nested.setdefault(root, Nested(root))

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
        if await in_thread(self.nested(path).has_any, path):
            await tools.delete_inner(path)
        await trees.empty_tree(path)

    async def clone_tree(self, source: Path, target: Path, *, readonly: bool = False) -> None:
        """Make a snapshot, with the subvolumes that an instance has made inside. `target` is an unfinished name. Raises DriverError."""
        await to_the_end(in_thread(self.nested(target).clone_whole, source, target, writable=not readonly))

    async def settle(self, source: Path, target: Path, *, readonly: bool = False) -> None:
        """Make it read-only or writable as it is to be; the kernel moves no read-only subvolume to another directory."""
        if readonly and source.parent == target.parent:  # a snapshot would have everything written to the disk first
            await commands.run("btrfs", "property", "set", "-t", "subvol", str(source), "ro", "true")
            await on_pool(source.rename, target)
            return
        await self.clone_tree(source, target, readonly=readonly)

    async def hold(self, volume: VolumeSpec, tree: Path, *, strict: bool) -> None:
        """See PathStorage. Raises DriverError, too."""
        if await in_thread(kernel.inside, tree, 1) and self.is_restricted(volume.project):
            raise DriverError(tools.NO_NESTED)
        await super().hold(volume, tree, strict=strict)

    async def unflatten(self, volume: VolumeSpec, tree: Path) -> None:
        """See PathTrees; in a restricted project they stay directories, for which its quotas hold."""
        if await in_thread(tools.take_mark, tree) and not self.is_restricted(volume.project):
            helper = commands.confined_helper("storage/subvolumes_helper", str(tree), writes=(tree,), patient=False)
            await commands.run(*helper, timeout_s=trees.SYNC_S)

    @contextlib.asynccontextmanager
    async def renewing(self, volume: VolumeSpec) -> AsyncIterator[None]:
        """See Nests."""
        path = self.volume_path(volume)
        await in_thread(self.nested(path).unlock_all, path)
        yield
        await self.unflatten(volume, path)

    async def persist(self, tree: Path) -> None:
        """See PathTrees. What is in a snapshot, or has come in a stream of btrfs, is on the disk already."""
        await in_thread(sync_directory, tree.parent)

    async def drop_tree(self, path: Path) -> None:
        """Remove a subvolume with those inside it, or a directory with subvolumes in it."""
        await tools.drop(path)
        await in_thread(self.nested(path).sweep_pieces)
        await self._quotas.dropped(path)
        if path.parent.name == KINDS["image"]:  # in half a minute a tenant has many more unpacked, and dropped
            await in_thread(kernel.freed, path.parent, [], hurry=True)

    async def number_of(self, volume: VolumeSpec) -> int:
        """See FreesLater."""
        path = self.volume_path(volume)
        return (await in_thread(kernel.about, path)).id if await on_pool(path.exists) else 0

    async def seal(self, volume: VolumeSpec, number: int) -> int:
        """See FreesLater."""
        return await freeing.seal(self.pool_path(volume.pool), number, own_size(volume))

    async def freed(self, pool: PoolSpec, numbers: list[int]) -> list[int]:
        """See FreesLater. The kernel looks every half minute; to hurry it for as long as a tenant likes would slow the pool down."""
        return await in_thread(kernel.freed, self.pool_path(pool), numbers, hurry=False)

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Remove a snapshot after its readers. If they take too long it stays under its name: whoever tries again finds it by that.
        Idempotent. Raises DriverError."""
        path, number = self.snapshot_path(volume, snapshot), 0
        with contextlib.suppress(FileNotFoundError):
            number = await on_pool(_number_of, path)
        with among(self._going, number):
            try:
                await self._readers.wait(lambda read: read == number, READERS_S)
            except TimeoutError:
                raise DriverError(f'Snapshot "{snapshot}" is being read: it goes when that has ended') from None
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
        """See StorageDriver. With a size, all that counts against it; else, as with Incus, what it shares with no image or snapshot."""
        found = await in_thread(kernel.counted, self.volume_path(volume))
        if found is None:
            return None
        return Usage(used_bytes=found.referenced if found.limit else found.own, total_bytes=found.limit)

    async def reconcile(self, pool: PoolSpec) -> list[str]:
        """At start: remove unfinished work, and quota groups that lost their subvolume."""
        removed = await super().reconcile(pool)
        removed += [f"unfinished generation {name} removed" for name in await self._generations.tidy(pool)]
        root = self._default_path(pool)
        await in_thread(self.nested(root).sweep_pieces)
        if await on_pool(mounts.mounted_at, root) is not None and await self._quotas.are_on(root):
            await tools.forget_stale_groups(root)
        return removed

    # --- streams --------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def readable(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[Path]:
        """Give a snapshot: the one that is named, or one of this moment. The subvolumes inside are put into one that is made for that."""
        async with super().readable(volume, snapshot) as path, contextlib.AsyncExitStack() as made:
            if snapshot:  # what is left of a deleted one is all to tar and rsync
                await made.enter_async_context(self._staying(path))
            kept = path if snapshot else await made.enter_async_context(self._moment(volume, path))
            if await in_thread(self.nested(path).has_any, kept):
                kept = await made.enter_async_context(self._moment(volume, kept, whole=True))
            yield kept

    @contextlib.asynccontextmanager
    async def _staying(self, snapshot: Path) -> AsyncIterator[None]:
        """Keep a snapshot from being deleted. Raises DriverError if it is gone, or about to be."""
        number = None
        with contextlib.suppress(FileNotFoundError):
            number = await on_pool(_number_of, snapshot)
        if number is None or number in self._going:
            raise DriverError(f'Snapshot "{snapshot.name}" has been deleted')
        with self._readers.reading(number):
            yield

    @contextlib.asynccontextmanager
    async def _moment(self, volume: VolumeSpec, path: Path, *, whole: bool = False) -> AsyncIterator[Path]:
        frozen = trees.unfinished(self.volume_path(volume).parent, trees.SENDING)
        try:
            if whole:
                await to_the_end(in_thread(self.nested(path).clone_whole, path, frozen, writable=True, marked=True))
            else:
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
        kept = super().readable(volume, snapshot) if snapshot else self._moment(volume, self.volume_path(volume))
        async with kept as path, contextlib.AsyncExitStack() as staying:
            for name in filter(None, (snapshot, parent)):  # the kernel would refuse to delete them
                await staying.enter_async_context(self._staying(self.snapshot_path(volume, name)))
            before = self.snapshot_path(volume, parent) if parent else None
            async with contextlib.aclosing(streams.sent(self.nested(path), [(path, before)], _senders)) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def take_in(
        self, volume: VolumeSpec, form: str, chunks: AsyncIterator[bytes], target: Path, before: Path | None = None
    ) -> None:
        """Also what `btrfs send` wrote; the parents must have come in beside it."""
        if form != BTRFS:
            await super().take_in(volume, form, chunks, target, before)
            return
        limit = partial(self.limit, volume.pool, size=most) if (most := room(volume)) else None
        await streams.take_in(self.nested(target), chunks, target, limit, alone=bool(volume.most_bytes))
