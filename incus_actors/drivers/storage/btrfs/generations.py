"""Generations on btrfs: read-only snapshots in `<pool>/replicas`, sent as their difference to an older one.

Owns that directory; a part of driver.py. What the kernel is asked about costs next to nothing while nothing changes: one sync of the file
system, and a look at each volume. Must never take what has not come whole for a generation.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from incus_actors import lazy
from incus_actors.domain.generations import volume_in
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.generations import DIRECTORY, PART, Captured, Subject, part_of
from incus_actors.drivers.storage.pool_threads import listed, on_pool, to_the_end
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec

with lazy.imports():
    from incus_actors.drivers.storage.btrfs import capture, streams
    from incus_actors.drivers.storage.btrfs.nested import Nested

if TYPE_CHECKING:
    from incus_actors.drivers.storage.btrfs.driver import BtrfsStorage

_senders = ThreadPoolExecutor(8, "btrfs-send")  #: one of them writes for as long as somebody reads


class BtrfsGenerations:
    """See Generations. What a generation holds of attached volumes lies beside it, and goes before it, wherever it comes or is sent: it is whole
    when the volume itself is."""

    attaches = True
    any_order = True
    every_ms = 0

    def __init__(self, storage: BtrfsStorage) -> None:
        self._storage = storage
        self._arriving: list[tuple[set[str], asyncio.Event]] = []  #: pieces, and the end of their stream

    def _made_directory(self, pool: PoolSpec) -> Path:
        directory = self._storage.pool_path(pool) / DIRECTORY
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    def _nested(self, pool: PoolSpec) -> Nested:
        return self._storage.nested(self._storage.pool_path(pool))

    async def there(self, pool: PoolSpec) -> list[str]:
        """See Generations. Asked of every pool, also of those that never have any: it makes nothing there."""
        return list(await in_thread(_complete, self._storage.pool_path(pool) / DIRECTORY))

    async def made_s(self, pool: PoolSpec, name: str) -> float | None:
        """See Generations."""
        try:
            return (await on_pool(kernel.about, await on_pool(self._made_directory, pool) / name)).made_s
        except OSError:
            return None

    async def tidy(self, pool: PoolSpec) -> list[str]:
        """At the start of the daemon: remove what did not come whole; return its names. The rest is synced: the last daemon may have
        died before it could, and whatever is here counts as confirmed as soon as its owner asks (docs/ha.md R2)."""
        directory = self._storage.pool_path(pool) / DIRECTORY
        if not await on_pool(directory.is_dir):
            return []
        whole = await in_thread(_complete, directory)
        halves = sorted(entry.name for entry in await listed(directory) if entry.name.partition(PART)[0] not in whole)
        await in_thread(capture.remove, directory, halves)
        await in_thread(kernel.settle, directory)
        return halves

    async def capture(self, pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        """See Generations."""
        storage, sources = self._storage, {}
        for subject in subjects:
            snapshots = {self._snapshot_path(subject, name): new for name, new in subject.snapshots.items()}
            attached = {key: storage.volume_path(volume) for key, volume in subject.attached.items()}
            sources[subject.new] = capture.Sources(storage.volume_path(subject.volume), snapshots, attached)
        return await in_thread(
            capture.capture, self._nested(pool), await on_pool(self._made_directory, pool), subjects, sources
        )

    def _snapshot_path(self, subject: Subject, name: str) -> Path:
        key, slash, its = name.partition("/")
        volume = subject.attached[key] if slash else subject.volume
        return self._storage.snapshot_path(volume, its if slash else name)

    async def difference(
        self, pool: PoolSpec, name: str, before: str, _to: int = 0, base: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """See Generations."""
        directory = await on_pool(self._made_directory, pool)
        attached, wanted = volume_in(name), list[tuple[Path, Path | None]]()
        for part in (*await in_thread(_parts, directory, name), ""):
            known = f"{base}{part}" if base and part else f"{before}{part}"
            older = directory / (part_of(before, attached) if attached else known) if before else None
            if (part or attached) and older is not None and not await on_pool(older.is_dir):
                older = None  # it was attached since
            wanted.append((directory / f"{name}{part}", older))
        async with contextlib.aclosing(streams.sent(self._nested(pool), wanted, _senders)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def take_in(
        self, pool: PoolSpec, parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]]
    ) -> Mapping[str, str]:
        """See Generations. One program takes all of them, one stream after the other; one with subvolumes inside has a program to itself."""
        directory = await on_pool(self._made_directory, pool)
        root, names, problems = self._storage.pool_path(pool), list[str](), list[str]()
        special: list[tuple[str, streams.Lists, AsyncIterator[bytes]]] = []

        async def joined(plain: list[str]) -> AsyncGenerator[bytes, None]:
            async for name, chunks in parts:
                names.append(name)
                lists, rest = await streams.begun(chunks)
                if lists:
                    special.append((name, lists, rest))
                    return
                plain.append(name)
                async for chunk in rest:
                    yield chunk

        async def until_special() -> None:
            plain: list[str] = []
            try:
                async with contextlib.aclosing(joined(plain)) as stream:
                    await streams.receive(stream, root, directory)
            except commands.CommandError:
                if plain or not names:  # else it only says that it was given nothing
                    raise

        try:
            await until_special()
            while special:
                problems += await self._take_nested(pool, *special.pop())
                await until_special()
        except commands.CommandError as error:
            problems.append(_last_line(error))
        except BaseException:
            await in_thread(_settled, directory, names)
            raise
        whole = await in_thread(_settled, directory, names)
        return {name: "" if name in whole else next(iter(problems), "It held another generation") for name in names}

    async def _take_nested(
        self, pool: PoolSpec, name: str, lists: streams.Lists, chunks: AsyncIterator[bytes]
    ) -> list[str]:
        """Take a generation that is none until the subvolumes inside it are kept, too; return what went wrong. Raises what `chunks` raises."""
        directory, nested = await on_pool(self._made_directory, pool), self._nested(pool)
        if await on_pool((directory / name).exists):
            return []
        if any(tree.partition(PART)[0] != name for tree in lists):
            return ["It held another generation"]
        mark, pieces = directory / f"{name}{PART}", streams.pieces_of(lists)
        async with self._alone_with(pieces):
            await on_pool(mark.touch, 0o600)
            try:
                with nested.holding(pieces):
                    await streams.receive(chunks, self._storage.pool_path(pool), directory)
                    await to_the_end(in_thread(nested.adopt_pieces, directory, lists))
                await on_pool(mark.unlink)
            except BaseException as error:
                await in_thread(capture.remove, directory, [name, *pieces])
                await in_thread(nested.sweep_pieces)
                if not isinstance(error, commands.CommandError):
                    raise
                return [_last_line(error)]
        return []

    @contextlib.asynccontextmanager
    async def _alone_with(self, pieces: set[str]) -> AsyncIterator[None]:
        """Pieces come under their own names, and an instance has the same ones as its copies."""
        while other := next((over for theirs, over in self._arriving if theirs & pieces), None):
            await other.wait()
        self._arriving.append(ours := (pieces, asyncio.Event()))
        try:
            yield
        finally:
            self._arriving.remove(ours)
            ours[1].set()

    async def weight(self, pool: PoolSpec, name: str) -> int:
        """See Weighs."""
        path = await on_pool(self._made_directory, pool) / name
        pieces = await in_thread(self._nested(pool).pieces_in, path)
        return sum([await self._storage.weight(pool, one) for one in (path, *pieces)])

    async def drop(self, pool: PoolSpec, names: Collection[str]) -> Collection[str]:
        """See Generations."""
        stay = await in_thread(capture.remove, await on_pool(self._made_directory, pool), names)
        await in_thread(self._nested(pool).sweep_pieces)
        return stay

    async def differs(self, pool: PoolSpec, name: str, volume: VolumeSpec) -> bool:
        """See Generations."""
        directory, path = await on_pool(self._made_directory, pool), self._storage.volume_path(volume)
        return await in_thread(_differs, self._nested(pool), directory, name, path)

    async def whose(self, volume: VolumeSpec) -> Collection[str]:
        """See Generations."""
        return await in_thread(
            _whose, await on_pool(self._made_directory, volume.pool), self._storage.volume_path(volume)
        )

    async def promote(self, pool: PoolSpec, name: str, volume: VolumeSpec, snapshots: Mapping[str, str]) -> None:
        """See Generations."""
        storage, directory = self._storage, await on_pool(self._made_directory, pool)
        path = storage.volume_path(volume)
        if await on_pool(path.exists):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{pool.name}"')
        for snapshot, kept in snapshots.items():
            target = storage.snapshot_path(volume, snapshot)
            if await on_pool((directory / kept).is_dir) and not await on_pool(target.exists):
                await storage.clone_snapshot(directory / kept, target)
        await on_pool(path.parent.mkdir, mode=0o711, parents=True, exist_ok=True)
        if await in_thread(self._nested(pool).pieces_in, directory / name):
            ready = trees.unfinished(path.parent)
            try:
                await storage.clone_tree(directory / name, ready)
                await on_pool(ready.rename, path)
            finally:
                await storage.drop_tree(ready)
            await storage.persist(path)
        else:  # at once, and not moved: that would count as a change
            await in_thread(partial(kernel.snapshot, writable=True), directory / name, path)
        await storage.limit(pool, path, storage.quota(volume))  # it has none by itself, or one of long ago


def _last_line(error: commands.CommandError) -> str:
    return error.stderr.strip().splitlines()[-1] if error.stderr.strip() else str(error)


def _complete(directory: Path, *, parts: bool = False) -> dict[str, kernel.Subvolume]:
    """Return what is a generation, sorted by name: what has not come whole can still be written, and what is being made has a mark. Also the
    `parts` of them, if wanted."""
    names = sorted(entry.name for entry in directory.iterdir()) if directory.is_dir() else []
    found, unfinished = {}, {name.removesuffix(PART) for name in names if name.endswith(PART)}
    for name in names:
        if name.partition(PART)[0] in unfinished or (PART in name and not parts):
            continue
        with contextlib.suppress(OSError):  # it is being removed, or no subvolume
            known = kernel.about(directory / name)
            if known.read_only:
                found[name] = known
    return found


def _parts(directory: Path, name: str) -> list[str]:
    """Return what follows the name of a generation in those of its parts."""
    return sorted(entry.name.removeprefix(name) for entry in directory.iterdir() if entry.name.startswith(name + PART))


def _settled(directory: Path, names: Collection[str]) -> set[str]:
    """Return which of these have come whole, once they are on the disk; remove the others."""
    whole = set()
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            found = kernel.about(directory / name)
            if found.read_only and found.received_uuid:
                whole.add(name)
    capture.remove(directory, set(names) - whole)
    kernel.settle(directory)
    return whole


def _differs(nested: Nested, directory: Path, name: str, volume: Path) -> bool:
    kernel.settle(volume)
    found, there = kernel.about(volume), _complete(directory, parts=True)
    if found.changed <= found.made and any(one.uuid == found.parent_uuid for one in there.values()):
        return False  # it has no subvolumes inside: putting them there is a change
    return (
        name not in there or capture.has_changed(there[name], found) or nested.changed_inside(directory / name, volume)
    )


def _whose(directory: Path, path: Path) -> set[str]:
    """Those that were made of it, and the one that it was made of."""
    volume, there = kernel.about(path), _complete(directory, parts=True)
    return {
        n.partition("@")[0]
        for n, one in there.items()
        if one.parent_uuid == volume.uuid or one.uuid == volume.parent_uuid
    }
