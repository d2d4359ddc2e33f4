"""What drivers share whose volumes are trees of files below the pool's directory (dir, btrfs).

Owns the order of steps that makes every change all or nothing: work in a place that nobody sees, then one rename.
Extended by the drivers, which add the primitives of path_trees.py; must never show a half-made volume.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from pathlib import Path

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError, Progress
from incus_actors.drivers.child import run_helper
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.unpack import unpack
from incus_actors.drivers.poured import Poured
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.base import BACKUP, DISK_FILE, RAW, TAR, backup_prefix
from incus_actors.drivers.storage.path_trees import PathTrees
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.raw_stream import read_disk, write_disk
from incus_actors.drivers.storage.sizes import (
    check_beside,
    enlarge,
    fit,
    own_size,
    room,
    too_much,
    wanted_size,
)
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.durable import sync_directory
from incus_actors.errors import BadRequestError

with lazy.imports():
    from incus_actors.drivers.storage.backup_trees import check_tree
    from incus_actors.drivers.storage.path_receiver import PathReceiver

TAR_OPTIONS = ("--numeric-owner", "--xattrs", "--xattrs-include=*", "--acls")
#: tar only warns of these. Without its ACL a file is open to whom that kept out.
_DROPPED = re.compile(rb"(?m)^\S+: \w+: Cannot set '(user\.|system\.posix_acl_|security\.capability).*")
_NO_NEWS = ("--warning=no-file-changed", "--warning=no-file-shrank", "--warning=no-file-ignored", "--warning=no-xdev")


class PathStorage(PathTrees):
    """Volumes and snapshots by way of the primitives."""

    def quota(self, volume: VolumeSpec) -> int:
        """Return the limit of a volume's files; a disk has its size instead."""
        return 0 if volume.is_disk else wanted_size(volume)

    async def bound(self, volume: VolumeSpec, most_bytes: int) -> None:
        """See Bounds."""
        await self.limit(volume.pool, self.volume_path(volume), most_bytes)

    # --- volumes --------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _incoming(self, path: Path, what: str, tree: Path | None = None) -> AsyncIterator[Path]:
        """Yield an unseen place beside `path`, or `tree`, which is one; what is still there at the end is removed. Raises
        DriverError."""
        incoming = tree or trees.unfinished(path.parent)
        try:
            yield incoming
        except OSError as error:
            raise DriverError(f"Failed to {what}: {error.strerror or error}") from error
        finally:
            with contextlib.suppress(OSError):
                await on_pool(incoming.rmdir)  # of what has come in nothing is left but its place
            if await on_pool(incoming.exists):
                await self.drop_tree(incoming)

    async def create_volume(
        self, volume: VolumeSpec, image: ImageFiles | None = None, *, progress: Progress | None = None
    ) -> Path:
        """Make it, empty or from an image, complete or not at all; return its path. Raises DriverError."""
        return await self._create(volume, image, progress, None)

    async def create_from_tree(self, volume: VolumeSpec, image: ImageFiles | None, tree: Path) -> Path:
        """See StorageDriver."""
        return await self._create(volume, image, None, tree)

    async def _create(
        self, volume: VolumeSpec, image: ImageFiles | None, progress: Progress | None, tree: Path | None
    ) -> Path:
        path = self.volume_path(volume)
        if await on_pool(path.exists):
            if tree is not None:
                await self.drop_tree(tree)
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{volume.pool.name}"')
        cached = image is not None and self.caches_images
        async with self._incoming(path, f'create volume "{volume.name}"', None if cached else tree) as incoming:
            if image is not None and cached:
                await self.clone_tree(await self._image(volume.pool, image, progress, tree), incoming)
            elif tree is None:
                await self.make_tree(incoming)
                if image is not None:
                    await unpack(image, incoming, progress)
            await on_pool(fit, volume, incoming, image)
            await self.hold(volume, incoming, strict=image is not None)
            await on_pool(incoming.rename, path)
        return path

    async def _image(self, pool: PoolSpec, image: ImageFiles, progress: Progress | None, tree: Path | None) -> Path:
        """Return the tree of an image, unpacked by the first who needs it, if that was not done before (`tree`)."""
        path = self.volume_path(VolumeSpec(pool, image.fingerprint, kind="image"))
        async with (
            self._images.setdefault(path, asyncio.Lock()),
            self._incoming(path, "unpack the image", tree) as incoming,
        ):
            if not await on_pool(path.is_dir):
                if tree is None:
                    await self.make_tree(incoming)
                    async with self.filling(incoming):
                        await unpack(image, incoming, progress)
                await self.settle(incoming, path, readonly=True)
        return path

    @contextlib.asynccontextmanager
    async def filling(self, _tree: Path) -> AsyncIterator[None]:
        """In the block an image is unpacked into this tree."""
        yield

    async def unpack_early(self, pool: PoolSpec, image: ImageFiles, progress: Progress | None) -> Path:
        """See StorageDriver: where images are cached, the tree becomes that of the image, else that of an instance."""
        kind = "image" if self.caches_images else "container"
        tree = trees.unfinished(self.volume_path(VolumeSpec(pool, image.fingerprint, kind=kind)).parent)
        try:
            await self.make_tree(tree)
            async with self.filling(tree):
                await unpack(image, tree, progress)
        except BaseException:
            await self.drop_tree(tree)
            raise
        return tree

    async def drop_early(self, tree: Path) -> None:
        """See StorageDriver."""
        await self.drop_tree(tree)

    async def delete_volume(self, volume: VolumeSpec) -> None:
        """Remove it and its snapshots; never follows links or crosses mounts. Idempotent."""
        for snapshot in await self.snapshots(volume):
            await self.delete_snapshot(volume, snapshot)
        with contextlib.suppress(OSError):  # it is there, and empty, after a death before the first snapshot had come
            await on_pool(self._snapshots_of(volume).rmdir)
        await self._discard(self.volume_path(volume), f'volume "{volume.name}"')

    async def _discard(self, path: Path, what: str) -> None:
        """Let a tree vanish at once, then remove it; a crash in between leaves only work for `reconcile`."""
        doomed = trees.unfinished(path.parent, trees.DELETING)
        try:
            await trees.move(path, doomed)
        except FileNotFoundError:
            return
        except OSError as error:
            raise DriverError(f"Failed to delete {what}: {error.strerror}") from error
        await self.drop_tree(doomed)

    async def rename_volume(self, volume: VolumeSpec, new: VolumeSpec) -> None:
        """Rename within the pool. Raises DriverError if the new name is taken or the old one missing."""
        old_path, new_path = self.volume_path(volume), self.volume_path(new)
        if await on_pool(new_path.exists):
            raise DriverError(f'Volume "{new.name}" already exists in storage pool "{new.pool.name}"')
        old_snapshots, new_snapshots = self._snapshots_of(volume), self._snapshots_of(new)
        try:
            if not await on_pool(old_path.is_dir):
                raise FileNotFoundError(2, os.strerror(2))
            if await on_pool(old_snapshots.is_dir):
                await trees.move(old_snapshots, new_snapshots)
            try:
                await trees.move(old_path, new_path)
            except OSError:
                if await on_pool(new_snapshots.is_dir):  # also if it was an earlier daemon that moved them
                    await trees.move(new_snapshots, old_snapshots)
                raise
        except OSError as error:
            raise DriverError(f'Failed to rename volume "{volume.name}": {error.strerror}') from error

    async def hold(self, volume: VolumeSpec, tree: Path, *, strict: bool) -> None:
        """Give a tree that a volume was made of the size of that. `strict`: raise MemberError if there is more in it already."""
        if volume.is_disk:
            if strict:
                await check_beside(tree, volume.config)
            disk = tree / DISK_FILE
            await on_pool(
                enlarge, volume, disk, max(own_size(volume), 0 if strict else (await on_pool(disk.stat)).st_size)
            )
            await self.limit(volume.pool, tree, 0)  # its `room` would stay when the disk is made larger
        elif size := self.quota(volume):
            await self.limit(volume.pool, tree, size)
            most = room(volume) if strict else volume.most_bytes
            found = await self.measured(volume.pool, tree) if most else None
            if found is not None and found.used_bytes > most:
                raise too_much(volume, found.used_bytes)

    async def resize_volume(self, volume: VolumeSpec, size: int) -> None:
        """Limit what it may hold, or give a disk its size. Raises MemberError for a disk that would shrink."""
        if not volume.is_disk:
            await self.limit(volume.pool, self.volume_path(volume), size)
            return
        await on_pool(enlarge, volume, self.disk_path(volume), size)

    async def volume_usage(self, volume: VolumeSpec) -> Usage:
        """Return what it uses; where the driver doesn't count, a helper walks the tree."""
        path = self.volume_path(volume)
        found = await self.measured(volume.pool, path)
        if found is not None:
            return found
        answer = await run_helper("rootfs_helper", ["usage"], [("path", str(path))], timeout_s=600)
        return Usage(used_bytes=int(answer["bytes"]), total_bytes=0, used_inodes=int(answer["inodes"]))

    async def counted(self, volume: VolumeSpec) -> Usage | None:
        """See StorageDriver."""
        return None

    async def copy_volume(
        self, source: VolumeSpec, target: VolumeSpec, snapshots: Sequence[str] = (), *, snapshot: str = ""
    ) -> None:
        """See StorageDriver."""
        path = self.volume_path(target)
        if await on_pool(path.exists):
            raise DriverError(f'Volume "{target.name}" already exists in storage pool "{target.pool.name}"')
        try:
            for name in snapshots:
                await self.clone_snapshot(self.snapshot_path(source, name), self.snapshot_path(target, name))
            async with self._incoming(path, f'copy volume "{source.name}"') as incoming:
                tree = self.snapshot_path(source, snapshot) if snapshot else self.volume_path(source)
                await self.clone_tree(tree, incoming)
                await self.hold(target, incoming, strict=True)
                await on_pool(incoming.rename, path)
        except BaseException:
            await self._drop_snapshots(target)
            raise
        await self.persist(path)  # the source may be removed next

    async def _drop_snapshots(self, volume: VolumeSpec) -> None:
        for snapshot in await self.snapshots(volume):
            await self.delete_snapshot(volume, snapshot)

    # --- snapshots ------------------------------------------------------------------------------------------

    async def create_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Keep the volume as it is now; return when that is on the disk. Raises DriverError if the name is taken."""
        path = self.snapshot_path(volume, snapshot)
        source = await self.activate_volume(volume)  # one that is gone gets no directory of snapshots
        await self.clone_snapshot(source, path)
        await self.persist(path)

    async def clone_snapshot(self, source: Path, path: Path) -> None:
        """Keep a tree as a snapshot. Raises DriverError if its name is taken."""
        if await on_pool(path.exists):
            raise DriverError(f'Snapshot "{path.name}" already exists')
        await on_pool(path.parent.mkdir, mode=0o700, exist_ok=True)
        async with self._incoming(path, f'create snapshot "{path.name}"') as incoming:
            await self.clone_tree(source, incoming, readonly=True)
            await on_pool(incoming.rename, path)

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Remove a snapshot. Idempotent."""
        path = self.snapshot_path(volume, snapshot)
        await self._discard(path, f'snapshot "{snapshot}"')
        with contextlib.suppress(OSError):
            await on_pool(path.parent.rmdir)  # only the last one succeeds

    async def rename_snapshot(self, volume: VolumeSpec, snapshot: str, new: str) -> None:
        """Give it another name. Raises DriverError if that is taken."""
        old_path, new_path = self.snapshot_path(volume, snapshot), self.snapshot_path(volume, new)
        if await on_pool(new_path.exists):
            raise DriverError(f'Snapshot "{new}" already exists')
        try:
            await on_pool(old_path.rename, new_path)
        except OSError as error:
            raise DriverError(f'Failed to rename snapshot "{snapshot}": {error.strerror}') from error

    async def restore_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Make the volume what the snapshot holds; all or nothing. Raises DriverError."""
        async with self.restored(volume, snapshot):
            pass

    @contextlib.asynccontextmanager
    async def restored(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[None]:
        """Do the same before the block; what the volume held is removed after it."""
        path, source = self.volume_path(volume), self.snapshot_path(volume, snapshot)
        if not await on_pool(source.is_dir):
            raise DriverError(f'Snapshot "{snapshot}" of volume {volume.label} is missing')
        async with self._incoming(path, f'restore snapshot "{snapshot}"') as incoming:
            await self.clone_tree(source, incoming)
            await self.hold(volume, incoming, strict=False)
            await self.persist(incoming)  # else a loss of power would leave empty files in the place of the old ones
            await on_pool(trees.exchange, incoming, path)  # the old one is dropped as unfinished
            await on_pool(sync_directory, path.parent)
            yield

    async def size_min(self, volume: VolumeSpec, snapshot: str) -> int:
        """See StorageDriver: a disk has its size; files need what a quota counts of them, if that is more than a full volume has."""
        path = self.snapshot_path(volume, snapshot)
        if volume.is_disk:
            return (await on_pool((path / DISK_FILE).stat)).st_size
        found = await self.measured(volume.pool, path)
        return found.used_bytes if found is not None and found.used_bytes > room(volume) else 0

    @contextlib.asynccontextmanager
    async def readable(self, volume: VolumeSpec, snapshot: str) -> AsyncIterator[Path]:
        """Give the directory itself; files may change while they are read."""
        path = self.snapshot_path(volume, snapshot) if snapshot else self.volume_path(volume)
        if not await on_pool(path.is_dir):
            raise DriverError(f"Volume {volume.label} is missing: {path}")
        yield path

    # --- streams --------------------------------------------------------------------------------------------

    async def send(
        self, volume: VolumeSpec, snapshot: str, form: str, *, parent: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """Yield a snapshot, or ("") the volume as it is: a tar of its files, or its disk. Raises DriverError."""
        if form not in (TAR, RAW):
            raise BadRequestError(f"Unknown format of streams: {form}")
        async with self.readable(volume, snapshot) as path:
            stream = read_disk(path / DISK_FILE) if form == RAW else tar_of(path)
            async with contextlib.aclosing(stream) as chunks:
                async for chunk in chunks:
                    yield chunk

    @contextlib.asynccontextmanager
    async def receiver(self, volume: VolumeSpec, form: str, *, moves: bool = False) -> AsyncIterator[PathReceiver]:
        """Take a new volume in. Leaving the block without `keep` leaves nothing behind."""
        path = self.volume_path(volume)
        if await on_pool(path.exists):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{volume.pool.name}"')
        async with self._incoming(path, f'receive volume "{volume.name}"') as work:
            await on_pool(work.mkdir, mode=0o700)
            receiver = PathReceiver(self, volume, form, work, moves=moves)
            try:
                yield receiver
            except BaseException:
                await self._drop_snapshots(volume)
                raise
            if not receiver.kept:
                await self._drop_snapshots(volume)
            await receiver.tidy()

    async def take_in(
        self, volume: VolumeSpec, form: str, chunks: AsyncIterator[bytes], target: Path, before: Path | None = None
    ) -> None:
        """Make a tree for a volume of a stream, which never holds more than that has room; "tar@prefix" takes what is below `prefix` in a
        larger tar. `before`: the tree that came in before it. Raises DriverError."""
        kind, _, prefix = form.partition("@")
        if kind not in (TAR, RAW):
            raise BadRequestError(f"Unknown format of streams: {form}")
        await self.next_tree(before, target)
        if kind == RAW:
            await write_disk(target / DISK_FILE, chunks, size_max=own_size(volume))
            return
        if most := room(volume):
            await self.limit(volume.pool, target, most)
        await take_part(volume, target, prefix, chunks)

    async def take_changes(self, chunks: AsyncIterator[bytes], target: Path) -> None:
        """Bring a tree up to date by a tar of what has changed since. Raises DriverError."""
        await untar(chunks, target, changes=True)


def tar_of(
    path: Path, *, prefix: str = "", without: Iterable[str] = (), notes: Path | None = None, besides: Path | None = None
) -> AsyncGenerator[bytes, None]:
    """Yield a tar of a directory; its names begin with "./", or with `prefix`. `without`: files directly in it; `besides`: one from elsewhere.

    `notes`: a directory in which it is written down what was there: the next tar with the same notes has only what has changed,
    and what is gone (`untar` with `changes`).
    """
    renamed = [_transform("\\.", re.sub(r"([\\&])", r"\\\1", prefix))] if prefix else []
    if notes is not None:
        renamed += [f"--listed-incremental={notes / 'files'}", "--no-check-device", *_NO_NEWS]
    left_out = ["--anchored", "--no-wildcards", *(f"--exclude=./{name}" for name in without)]
    options = (*commands.no_mounts(), *TAR_OPTIONS, "--sparse", *renamed, *left_out)
    command = ("tar", "--create", "--file=-", f"--directory={path}", *options, ".")
    more = () if besides is None else (f"--directory={besides.parent}", besides.name)
    reads = (path,) if besides is None else (path, besides.parent)
    within = commands.Within(reads=reads, writes=() if notes is None else (notes,))
    # 1: a file changed while it was read, as in every copy of something that is in use. Who keeps notes must hear of it.
    return commands.output_of(*command, *more, accepted=(0, 1) if notes is None else (0,), within=within)


async def untar(
    chunks: AsyncIterator[bytes], target: Path, *, prefix: str = "", without: str = "", changes: bool = False
) -> None:
    """Fill a directory from a tar whose names begin with "./", or with `prefix` (the rest of it is left out, and a file `without` there).
    `changes`: over what is there, without what is gone. Raises DriverError, and whatever `chunks` raises."""
    wanted = (
        [
            _transform(re.sub(r"([\\.*\[^$])", r"\\\1", prefix), "."),
            "--no-wildcards",
            "--no-unquote",
            "--anchored",
            *([f"--exclude={prefix}/{without}"] if without else []),
            prefix,
        ]
        if prefix
        else []
    )
    # 512: 256 KiB at a time, as each read wakes whoever writes. An archive that is made so would have as many zeros at its end.
    options = ("--blocking-factor=512", "--preserve-permissions", "--same-owner", *TAR_OPTIONS)
    over = ("--incremental",) if changes else ()
    command = ("tar", "--extract", "--file=-", f"--directory={target}", *options, *over, *wanted)
    within = commands.Within(writes=(target,))
    try:
        if isinstance(chunks, Poured):
            await chunks.into(*command, within=within, grave=_DROPPED)
        else:
            await commands.feed(chunks, *command, within=within, grave=_DROPPED)
    except commands.CommandError as error:
        if error.code == 0:
            text = f"The storage pool can't keep all that the files have: {error.stderr}"
            raise DriverError(text, remedy="choose another pool, or remove that from the file") from error
        if "Wrote only" not in error.stderr:
            raise
        # The room has ended in the middle of a block: then tar knows no reason
        raise DriverError(f"Disk quota exceeded, or no space left on device: {error}") from error


async def take_tree(volume: VolumeSpec, path: Path, form: str, snapshot: str, chunks: AsyncIterator[bytes]) -> None:
    """Make a directory what a stream of the form TAR or BACKUP holds, a volume or one `snapshot` of it; what was in it goes. Raises
    DriverError."""
    await trees.empty_tree(path)
    await take_part(volume, path, backup_prefix(snapshot, volume.kind) if form == BACKUP else "", chunks)
    await check_tree(volume, path)


async def take_part(volume: VolumeSpec, path: Path, prefix: str, chunks: AsyncIterator[bytes]) -> None:
    """Fill a directory with what is below `prefix` in a tar, "": with all. Raises DriverError."""
    if prefix and volume.kind == "virtual-machine":
        await write_disk(path / DISK_FILE, chunks, size_max=own_size(volume))
        await untar(chunks, path, prefix=prefix, without=DISK_FILE)  # the one that is there has the right size
        return
    await untar(chunks, path, prefix=prefix)


def _transform(pattern: str, replacement: str) -> str:
    """Return tar's option that gives names another beginning. Its separator can be in no name of ours."""
    return f"--transform=flags=rh;s\1^{pattern}\1{replacement}\1"
