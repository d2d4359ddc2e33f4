"""Pools and volumes of this member (docs/design.md D10).

Owns every call of a storage driver after the daemon has started; asked by InstanceActors and the storage services.
At its start it mounts the pools and removes what interrupted work has left, as the rows say. Must never remove a
volume that a row still wants.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import Host, pool_spec
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.storage import kept_files
from incus_actors.actors.storage.early import EarlyTrees
from incus_actors.actors.storage.growth import check_fits
from incus_actors.actors.storage.messages import (
    ActivateVolume,
    CheckPool,
    CopyVolume,
    CreatePool,
    CreateSnapshot,
    CreateVolume,
    DeletePool,
    DeleteSnapshot,
    DeleteVolume,
    ExpectImage,
    ForgetExpected,
    ForgetImages,
    HasVolume,
    PoolUsage,
    ReceiveVolume,
    RefreshVolume,
    RenameSnapshot,
    RenameVolume,
    ResizeVolume,
    RestoreSnapshot,
    SearchPool,
    UndoRefresh,
    UpdatePool,
    VolumeUsage,
)
from incus_actors.actors.storage.pool_watch import PoolWatch, Probe
from incus_actors.actors.storage.remains import Remains, check_room
from incus_actors.actors.storage.unpacked import UnpackedImages, check_origin
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.storage.base import StorageDriver
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.drivers.storage.path_trees import PathTrees
from incus_actors.drivers.storage.pool_paths import PoolPaths
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.sizes import disk_usage, own_size
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.errors import UNREADABLE, ApiError, BadRequestError, MemberError
from incus_actors.state.queries import images as image_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.transactions import volumes as transactions

with lazy.imports():
    from incus_actors.actors.storage.growth import check_apparent_size
    from incus_actors.actors.storage.refresh import refresh, undo_refresh

_log = logging.getLogger(__name__)

UNPACKS = 2  #: at a time; more only make each other slower
TENANTS_UNPACKS = (
    4  #: of all restricted projects, and one of each: who has a hundred launches of large images waits behind himself
)


class StorageActor(Actor):
    """Volumes are worked on side by side, each by one piece of work at a time."""

    serves_many = True

    def __init__(self, host: Host, probe: Probe | None = None) -> None:
        self._host = host
        self._unpacking, self._of_tenants = asyncio.Semaphore(UNPACKS), asyncio.Semaphore(TENANTS_UNPACKS)
        self._tenants: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()
        self._locks: weakref.WeakValueDictionary[tuple[str, str, str], asyncio.Lock] = weakref.WeakValueDictionary()
        self._unsubscribe: Callable[[], None] | None = None
        self._pools = PoolWatch(host, probe)
        self._early = EarlyTrees(host.images)
        self._unpacked = UnpackedImages(host)
        self._remains = Remains(host)

    async def started(self) -> None:
        """Mount the pools and remove leftovers of a crash, before anybody asks for a volume."""
        await self._pools.mount()
        self._unsubscribe = self._host.consensus().subscribe_applied(self._applied)
        self.context.run(self._put_right(), name="storage: compare volumes with rows")
        self.context.run(self._pools.follow(), name="storage: look for missing pools")
        self.context.run(self._pools.keep_sizes(), name="storage: have sizes hold")
        self.context.run(kept_files.follow(self._host), name="storage: who keeps files from being moved")
        self.context.run(self._remains.follow(), name="storage: what deleted volumes still take")

    async def stopped(self, reason: str) -> None:
        """Follow no more."""
        self._early.stop()
        if self._unsubscribe is not None:
            self._unsubscribe()

    def _applied(self, _index: int, topics: frozenset[str]) -> None:
        if "images" in topics:
            self.context.self_ref.tell(ForgetImages())
        if "storage" in topics:
            self._pools.look()

    async def receive(self, message: object) -> object:
        """Start the work; the asker gets the answer when it is done."""
        match message:
            case ForgetImages():
                return Later(self._forget_images())
            case ExpectImage(pool, fingerprint):
                self._early.expect(self._driver(pool), pool, fingerprint)
                return None
            case ForgetExpected(pool, fingerprint):
                self.context.run(self._early.forget(pool, fingerprint), name="storage: forget an expected image")
                return None
            case CheckPool(pool):
                self._pools.check(pool.name)
                return None
            case CreatePool() | UpdatePool() | DeletePool() | PoolUsage() | SearchPool():
                return Later(_answer(self._of_pool(message)))
        work = self._of_snapshot(message) or self._of_volume(message)
        makes = isinstance(message, CreateVolume | CopyVolume | ReceiveVolume)  # nobody wants what was given up
        makes = makes or (isinstance(message, RefreshVolume) and message.new)
        return self.unhandled(message) if work is None else Later(_answer(work), for_asker=makes)

    async def _of_pool(self, message: CreatePool | UpdatePool | DeletePool | PoolUsage | SearchPool) -> object:
        if isinstance(message, CreatePool):
            await self._pools.load(message.pool.driver)
        if isinstance(message, DeletePool) and await on_pool(self._never_made, message.pool):
            return None
        driver = self._driver(message.pool)
        match message:
            case CreatePool(pool):
                return await driver.create_pool(pool)
            case UpdatePool(pool, old):
                await driver.update_pool(pool, old)
            case DeletePool(pool):
                async with self._pools.working:
                    await driver.delete_pool(pool)
            case PoolUsage(pool):
                return await driver.pool_usage(pool)
            case SearchPool(pool) if isinstance(driver, PathTrees):
                async with self._pools.working:
                    await driver.activate_pool(pool)
                return await driver.search(pool)
            case SearchPool(pool):
                raise BadRequestError(f'Storage pools of driver "{pool.driver}" can\'t be searched for volumes')
        return None

    def _of_snapshot(self, message: object) -> Coroutine[Any, Any, object] | None:
        match message:
            case CreateSnapshot(volume, snapshot):
                return self._alone(self._driver(volume.pool).create_snapshot(volume, snapshot), volume)
            case DeleteSnapshot(volume, snapshot):
                return self._alone(self._driver(volume.pool).delete_snapshot(volume, snapshot), volume)
            case RenameSnapshot(volume, snapshot, new):
                return self._alone(self._driver(volume.pool).rename_snapshot(volume, snapshot, new), volume)
            case RestoreSnapshot(volume, snapshot):
                return self._alone(self._restore(self._driver(volume.pool), volume, snapshot), volume)
        return None

    def _of_volume(self, message: object) -> Coroutine[Any, Any, object] | None:
        match message:
            case CreateVolume():
                return self._alone(self._create(message), message.volume)
            case DeleteVolume(volume) if volume.kind == "image":  # who makes instances of it has its lock
                return self._driver(volume.pool).delete_image(volume.pool, volume.name)
            case DeleteVolume(volume):
                return self._alone(self._delete(self._driver(volume.pool), volume), volume)
            case RenameVolume(volume, new):
                return self._alone(self._driver(volume.pool).rename_volume(volume, new), volume, new)
            case HasVolume(volume):
                return self._alone(on_pool(self._driver(volume.pool).has_volume, volume), volume)
            case ActivateVolume(volume):
                return self._alone(self._driver(volume.pool).activate_volume(volume), volume)
            case ResizeVolume(volume, size):
                return self._alone(self._resize(volume, size), volume)
            case VolumeUsage(volume):
                return self._usage(volume)
            case CopyVolume(source, target):
                return self._alone(self._copy(message), source, target)
            case ReceiveVolume():
                return self._alone(_within_size(self._take_in(message), message.volume), message.volume)
            case RefreshVolume(volume):
                return self._alone(_within_size(self._refresh(message), volume), volume)
            case UndoRefresh(volume):
                return self._alone(self._undo_refresh(self._driver(volume.pool), message), volume)
        return None

    def _never_made(self, pool: PoolSpec) -> bool:
        """Without its driver nothing can be made of a pool; so there is nothing to remove, unless it was here once."""
        return pool.driver not in self._host.storage and not PoolPaths(self._host.directory).has_traces(pool)

    def _driver(self, pool: PoolSpec) -> StorageDriver:
        driver = self._host.storage.get(pool.driver)
        if driver is None:
            raise BadRequestError(f'Failed loading storage driver "{pool.driver}": Unknown storage driver')
        return driver

    async def _alone(self, work: Coroutine[Any, Any, object], *volumes: VolumeSpec) -> object:
        """Do work while nobody else works on these volumes; locks are taken in one order by all."""
        keys = sorted({(volume.pool.name, volume.kind, volume.disk_name) for volume in volumes})
        locks = [self._locks.setdefault(key, asyncio.Lock()) for key in keys]
        taken: list[asyncio.Lock] = []
        try:
            for lock in locks:
                await lock.acquire()
                taken.append(lock)
            return await work
        finally:
            work.close()  # not begun if we were cancelled before our turn
            for lock in reversed(taken):
                lock.release()

    @asynccontextmanager
    async def _turn(self, project: str) -> AsyncIterator[None]:
        """Make something of an image in this block."""
        if not self._host.is_restricted(project):
            async with self._unpacking:
                yield
        else:
            async with self._tenants.setdefault(project, asyncio.Lock()), self._of_tenants:
                yield

    async def _create(self, message: CreateVolume) -> Path:
        volume, driver = message.volume, self._driver(message.volume.pool)
        check_room(self._host, volume)
        async with self._turn(volume.project):
            if message.image is None:
                return await driver.create_volume(volume, None, progress=message.progress)
            async with self._unpacked.using(driver, volume, message.image) as image:
                tree = await self._early.take(volume.pool, image, message.progress)
                if tree is None:
                    path = await driver.create_volume(volume, image, progress=message.progress)
                else:
                    path = await driver.create_from_tree(volume, image, tree)
                await check_origin(self._host, driver, volume, own_size(volume))  # who asked takes the volume back
                if driver.caches_images:
                    await self._remember_image(volume.pool, image)
        return path

    async def _delete(self, driver: StorageDriver, volume: VolumeSpec) -> None:
        async with self._remains.counting(driver, volume):
            await driver.delete_volume(volume)

    async def _resize(self, volume: VolumeSpec, size: int) -> None:
        driver = self._driver(volume.pool)
        await check_origin(self._host, driver, volume, size)
        await driver.resize_volume(volume, size)

    async def _usage(self, volume: VolumeSpec) -> Usage:
        """A disk has no quota: its size is that of its file."""
        driver = self._driver(volume.pool)
        found = await driver.volume_usage(volume)
        disk = await disk_usage(driver.disk_path(volume)) if volume.is_disk else None
        return found if disk is None else replace(found, total_bytes=disk.total_bytes)

    async def _copy(self, message: CopyVolume) -> None:
        driver = self._driver(message.target.pool)
        check_room(self._host, message.target)
        await driver.copy_volume(message.source, message.target, message.snapshots, snapshot=message.snapshot)

    async def _take_in(self, message: ReceiveVolume) -> None:
        driver = self._driver(message.volume.pool)
        check_room(self._host, message.volume)
        async with AsyncExitStack() as stack:
            coming = driver.receiver(message.volume, message.form, moves=message.moves)
            receiver = await stack.enter_async_context(coming)
            async with aclosing(message.items) as items:
                async for snapshot, chunks in items:
                    await receiver.receive(snapshot, chunks)
            await receiver.keep()
            if message.moves:
                self.context.run(_tidy(stack.pop_all()), name="storage: what has helped a volume here")

    async def _refresh(self, message: RefreshVolume) -> int:
        driver = self._driver(message.volume.pool)
        check_room(self._host, message.volume)  # one that fails leaves a deleted volume

        async def bring(snapshot: str, tree: Path) -> None:
            await check_apparent_size(self._host, message.volume, tree)
            await message.bring(snapshot, tree)

        return await refresh(driver, replace(message, bring=bring))

    async def _undo_refresh(self, driver: StorageDriver, message: UndoRefresh) -> None:
        async with self._remains.counting(driver, message.volume):
            await undo_refresh(driver, message)

    async def _restore(self, driver: StorageDriver, volume: VolumeSpec, snapshot: str) -> None:
        """Removing the old files of a directory takes longer than copying the new ones, and the instance would stand still for it."""
        now = await driver.counted(volume) if volume.kind == "custom" and not volume.is_disk else None
        if now is not None and 0 < now.total_bytes < own_size(volume):  # it has shrunk while this waited
            volume = replace(volume, config={**volume.config, "size": str(now.total_bytes)})
        await check_fits(driver, volume, snapshot)
        check_room(self._host, volume)
        if not isinstance(driver, DirStorage):
            async with self._remains.counting(driver, volume):
                await driver.restore_snapshot(volume, snapshot)
            return
        stack = AsyncExitStack()
        await stack.enter_async_context(driver.restored(volume, snapshot))
        self.context.run(_tidy(stack), name="storage: what a volume held before it was restored")

    # --- images that were unpacked once ---------------------------------------------------------------------

    async def _remember_image(self, pool: PoolSpec, image: ImageFiles) -> None:
        own = self._host.member_id()
        found = queries.pool(self._host.database(), pool.name, own)
        known = volume_queries.volumes(self._host.database(), type_="image", name=image.fingerprint, node_id=own)
        if found is None or any(volume.pool_id == found.id for volume in known):
            return
        try:
            await self._host.commit(transactions.remember_image(image.fingerprint, found.id, own, self._host.now()))
        except ApiError as error:  # a list lacks a line; the copy is used and dropped all the same
            _log.warning("the unpacked image %s is not recorded: %s", image.fingerprint[:12], error)

    async def _forget_images(self) -> None:
        """Drop the copies of images that are gone, and the rows that tell of them."""
        database, own = self._host.database(), self._host.member_id()
        known = image_queries.known_fingerprints(database)
        for pool in queries.pools(database, own):
            driver = self._host.storage.get(pool.driver)
            if not pool.usable or driver is None or not driver.caches_images:
                continue
            rows = volume_queries.volumes(database, pool_id=pool.id, type_="image", node_id=own)
            gone = {row.name for row in rows} | set(await driver.cached_images(pool_spec(pool)))
            try:
                for fingerprint in sorted(gone - known):
                    await driver.delete_image(pool_spec(pool), fingerprint)
                for row in rows:
                    if row.name not in known:
                        await self._host.commit(transactions.delete(row.id, own))
            except (ApiError, OSError) as error:
                _log.warning("storage pool %s keeps images that are gone: %s", pool.name, error)

    # --- after a start --------------------------------------------------------------------------------------

    async def _put_right(self) -> None:
        """What the rows say is certain only after a barrier; until there is a quorum nothing is removed."""
        await self._host.certain()
        self.context.self_ref.tell(ForgetImages())


async def _within_size(work: Coroutine[Any, Any, object], volume: VolumeSpec) -> object:
    """Bring something into a volume. What is too much for its size is told in words that help."""
    try:
        return await work
    except DriverError as error:
        if os.strerror(errno.EDQUOT) not in str(error):
            raise
        size = volume.config.get("size", "")
        text = f'Volume "{volume.name}" can\'t hold what comes: its size is {size}'
        raise MemberError(text, status=400, remedy='give it a larger "size"') from error


async def _tidy(stack: AsyncExitStack) -> None:
    """What stays is removed at the next start."""
    try:
        await stack.aclose()
    except (ApiError, OSError) as error:
        _log.warning("unfinished work is left in a storage pool: %s", error)


async def _answer(work: Coroutine[Any, Any, object]) -> object:
    """A full disk or a missing directory is an answer for one asker, no reason to start this actor anew."""
    try:
        return await work
    except OSError as error:
        raise DriverError(f"Storage: {error}") from error
    except UNREADABLE as error:  # a name that can't be on disk, an owner that can't be
        raise BadRequestError(str(error)) from error
    except ApiError:
        raise
    except Exception as error:  # somebody's image or volume has led to it: the work on all others goes on
        _log.exception("work on a volume met something unexpected")
        raise MemberError(f"Internal error: {error!r}") from error
