"""Generations on btrfs: read-only snapshots in `<pool>/replicas`, sent as their difference to an older one.

Owns that directory; a part of driver.py. What the kernel is asked about costs next to nothing while nothing changes: one sync of the file
system, and a look at each volume. Must never take what has not come whole for a generation.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from msgspec import Struct

from incus_actors.domain.generations import volume_in
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.generations import DIRECTORY, PART, Captured, Subject, part_of
from incus_actors.drivers.storage.pool_threads import listed, on_pool
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec

if TYPE_CHECKING:
    from incus_actors.drivers.storage.btrfs.driver import BtrfsStorage

_TOGETHER: Final = 12  #: snapshots that are made at the same moment wait for one commit of the file system
#: For so long all subjects of a call together may try again to have one moment of their volumes: others' copies wait for them
_AGAIN_S: Final = 0.3

_senders = ThreadPoolExecutor(8, "btrfs-send")  #: one of them writes for as long as somebody reads


class _Sources(Struct, frozen=True):
    """Where a subject is: its volume, its snapshots (→ their names as generations), and what is attached, by keys."""

    volume: Path
    snapshots: Mapping[Path, str]
    attached: Mapping[str, Path]

    def of(self, name: str) -> dict[str, Path]:
        """Return what a generation consists of → which volume that is of. The volume itself is first: programs write more to what is attached."""
        return {name: self.volume, **{part_of(name, key): path for key, path in self.attached.items()}}


class BtrfsGenerations:
    """See Generations. What a generation holds of attached volumes lies beside it, and goes before it, wherever it comes or is sent: it is whole
    when the volume itself is."""

    attaches = True
    any_order = True
    every_ms = 0

    def __init__(self, storage: BtrfsStorage) -> None:
        self._storage = storage

    def _directory(self, pool: PoolSpec) -> Path:
        directory = self._storage.pool_path(pool) / DIRECTORY
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    async def there(self, pool: PoolSpec) -> list[str]:
        """See Generations. Asked of every pool, also of those that never have any: it makes nothing there."""
        return list(await in_thread(_complete, self._storage.pool_path(pool) / DIRECTORY))

    async def made_s(self, pool: PoolSpec, name: str) -> float | None:
        """See Generations."""
        try:
            return (await on_pool(kernel.about, await on_pool(self._directory, pool) / name)).made_s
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
        await in_thread(_remove, directory, halves)
        await in_thread(kernel.settle, directory)
        return halves

    async def capture(self, pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        """See Generations."""
        storage, sources = self._storage, {}
        for subject in subjects:
            snapshots = {self._snapshot_path(subject, name): new for name, new in subject.snapshots.items()}
            attached = {key: storage.volume_path(volume) for key, volume in subject.attached.items()}
            sources[subject.new] = _Sources(storage.volume_path(subject.volume), snapshots, attached)
        return await in_thread(_capture, await on_pool(self._directory, pool), subjects, sources)

    def _snapshot_path(self, subject: Subject, name: str) -> Path:
        key, slash, its = name.partition("/")
        volume = subject.attached[key] if slash else subject.volume
        return self._storage.snapshot_path(volume, its if slash else name)

    async def difference(
        self, pool: PoolSpec, name: str, before: str, _to: int = 0, base: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """See Generations."""
        directory = await on_pool(self._directory, pool)
        attached = volume_in(name)
        for part in (*await in_thread(_parts, directory, name), ""):
            known = f"{base}{part}" if base and part else f"{before}{part}"
            older = directory / (part_of(before, attached) if attached else known) if before else None
            if (part or attached) and older is not None and not await on_pool(older.is_dir):
                older = None  # it was attached since
            async with contextlib.aclosing(sent(directory / f"{name}{part}", older, _senders)) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def take_in(
        self, pool: PoolSpec, parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]]
    ) -> Mapping[str, str]:
        """See Generations. One program takes all of them, one stream after the other."""
        directory = await on_pool(self._directory, pool)
        root, names, problem = self._storage.pool_path(pool), list[str](), ""

        async def joined() -> AsyncGenerator[bytes, None]:
            async for name, chunks in parts:
                names.append(name)
                async for chunk in chunks:
                    yield chunk

        # It follows links in what it has received: it gets no other root than that, and no host around it.
        command = ("btrfs", "receive", "-q", "--chroot", "-m", str(root), str(directory))
        try:
            async with contextlib.aclosing(joined()) as stream:
                await commands.feed(stream, *command, within=commands.Within((root,)))
        except commands.CommandError as error:
            problem = error.stderr.strip().splitlines()[-1] if error.stderr.strip() else str(error)
        except BaseException:
            await in_thread(_settled, directory, names)
            raise
        whole = await in_thread(_settled, directory, names)
        return {name: "" if name in whole else problem or "It held another generation" for name in names}

    async def weight(self, pool: PoolSpec, name: str) -> int:
        """See Weighs."""
        return await self._storage.weight(pool, await on_pool(self._directory, pool) / name)

    async def drop(self, pool: PoolSpec, names: Collection[str]) -> Collection[str]:
        """See Generations."""
        return await in_thread(_remove, await on_pool(self._directory, pool), names)

    async def differs(self, pool: PoolSpec, name: str, volume: VolumeSpec) -> bool:
        """See Generations."""
        return await in_thread(_differs, await on_pool(self._directory, pool), name, self._storage.volume_path(volume))

    async def whose(self, volume: VolumeSpec) -> Collection[str]:
        """See Generations."""
        return await in_thread(_whose, await on_pool(self._directory, volume.pool), self._storage.volume_path(volume))

    async def promote(self, pool: PoolSpec, name: str, volume: VolumeSpec, snapshots: Mapping[str, str]) -> None:
        """See Generations."""
        storage, directory = self._storage, await on_pool(self._directory, pool)
        path = storage.volume_path(volume)
        if await on_pool(path.exists):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{pool.name}"')
        for snapshot, kept in snapshots.items():
            target = storage.snapshot_path(volume, snapshot)
            if await on_pool((directory / kept).is_dir) and not await on_pool(target.exists):
                await storage.clone_snapshot(directory / kept, target)
        await on_pool(path.parent.mkdir, mode=0o711, parents=True, exist_ok=True)
        # At once, and not moved: that would count as a change.
        await in_thread(partial(kernel.snapshot, writable=True), directory / name, path)
        await storage.limit(pool, path, storage.quota(volume))  # it has none by itself, or one of long ago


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


def _remove(directory: Path, names: Iterable[str]) -> set[str]:
    """First the generation itself: what is left of it without that is none. Return those that stay, whole or in part: somebody is being sent
    them."""
    names, stay = set(names), set[str]()
    there = [entry.name for entry in directory.iterdir() if entry.name.partition(PART)[0] in names]
    for name in sorted({*names, *there}):
        if (whole := name.partition(PART)[0]) in stay:
            continue
        try:
            if name.endswith(PART):
                (directory / name).unlink()
            else:
                kernel.destroy(directory / name)
        except FileNotFoundError:
            continue
        except PermissionError:
            stay.add(whole)
    return stay


def _settled(directory: Path, names: Collection[str]) -> set[str]:
    """Return which of these have come whole, once they are on the disk; remove the others."""
    whole = set()
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            found = kernel.about(directory / name)
            if found.read_only and found.received_uuid:
                whole.add(name)
    _remove(directory, set(names) - whole)
    kernel.settle(directory)
    return whole


async def sent(path: Path, before: Path | None, threads: ThreadPoolExecutor) -> AsyncGenerator[bytes, None]:
    """Yield a read-only subvolume as btrfs sends it: its difference to `before`, None: all of it. Raises DriverError, at the end too."""
    reading, writing = commands.roomy_pipe()
    with os.fdopen(reading, "rb", 0) as ours:
        theirs = os.fdopen(writing, "wb", 0)
        sending = asyncio.get_running_loop().run_in_executor(threads, _send, path, before, theirs)
        try:
            async with contextlib.aclosing(commands.written_to(ours)) as chunks:
                async for chunk in chunks:
                    yield chunk
        finally:
            ours.close()  # else the kernel would wait for who reads no more
            await asyncio.wait([sending])
            error = sending.exception()  # asked for also when nobody has read to the end: then it is no news
        if error is not None:
            raise DriverError(f"Failed to send {path.name}: {error}") from error


def _send(path: Path, before: Path | None, output: BinaryIO) -> None:
    with output:
        kernel.send(path, 0 if before is None else kernel.about(before).id, output.fileno())


def _has_changed(generation: kernel.Subvolume, volume: kernel.Subvolume) -> bool:
    """Whether a volume is not what a generation has kept: it is another subvolume, or was written to in a later transaction."""
    return generation.parent_uuid != volume.uuid or volume.changed > generation.made


def _differs(directory: Path, name: str, volume: Path) -> bool:
    kernel.settle(volume)
    found, there = kernel.about(volume), _complete(directory, parts=True)
    if found.changed <= found.made and any(one.uuid == found.parent_uuid for one in there.values()):
        return False
    return name not in there or _has_changed(there[name], found)


def _whose(directory: Path, path: Path) -> set[str]:
    """Those that were made of it, and the one that it was made of."""
    volume, there = kernel.about(path), _complete(directory, parts=True)
    return {
        n.partition("@")[0]
        for n, one in there.items()
        if one.parent_uuid == volume.uuid or one.uuid == volume.parent_uuid
    }


def _capture(directory: Path, subjects: Sequence[Subject], sources: Mapping[str, _Sources]) -> Captured:
    """Those that have probably changed first, all at the same moment; then the sync that shows who else has."""
    made: set[str] = set()
    failed: dict[str, str] = {}
    patience = _Patience()

    def keep(subject: Subject) -> None:
        source = sources[subject.new]
        try:
            for path in source.of(subject.new).values() if subject.leaves else ():
                kernel.require_whole(path)
            for path, name in source.snapshots.items():
                if not (directory / name).exists():
                    kernel.snapshot(path, directory / name)
            if source.attached:
                try:
                    _keep_together(directory, subject.new, source, patience)
                except OSError:
                    _remove(directory, [subject.new])
                    raise
            else:
                kernel.snapshot(source.volume, directory / subject.new)
            made.add(subject.new)
        except OSError as error:
            failed[subject.new] = str(error)

    at_once = [subject for subject in subjects if subject.busy or subject.always or not subject.last]
    _together(keep, at_once)
    if not all(subject.always for subject in subjects):  # else nobody asks who has changed
        kernel.settle(directory)
    later = []
    for subject in subjects:
        if subject in at_once:
            continue
        try:
            if _is_another(directory, subject.last, sources[subject.new]):
                later.append(subject)
        except OSError as error:
            failed[subject.new] = str(error)
    _together(keep, later)
    for subject in at_once:
        if subject.new in made and subject.last and not subject.always and _is_same(directory, subject):
            made.discard(subject.new)
            _remove(directory, [subject.new])
    return Captured(made, failed)


@lru_cache(maxsize=4096)
def _kept(path: Path) -> kernel.Subvolume:
    """Return what is known of a generation that is whole: it never changes, nor is there another one of that name. Raises OSError."""
    return kernel.about(path)


def _is_another(directory: Path, last: str, source: _Sources) -> bool:
    """Return whether anything has changed since the `last` generation, or was attached. Raises OSError."""
    for name, volume in source.of(last).items():
        found = kernel.about(volume)
        if PART in name and not (directory / name).is_dir():
            return True
        if _has_changed(_kept(directory / name), found):
            return True
    return False


class _Patience(Struct):
    """What is left of _AGAIN_S."""

    left_s: float = _AGAIN_S


def _keep_together(directory: Path, name: str, source: _Sources, patience: _Patience) -> None:
    """Keep a volume and what is attached as they were at the moment of the last snapshot: what was changed since its own one is kept anew. What a
    program knows to be on the disk is in them in that order, as after a power cut, and nobody has to stand still for it. Raises OSError."""
    volumes = source.of(name)
    mark, kept, due = directory / f"{name}{PART}", list[str](), list(volumes)
    mark.touch(0o600)
    while patience.left_s > 0 or len(kept) < len(volumes):
        began, part = time.monotonic(), due.pop(0)
        if part in kept:
            kept.remove(part)
            kernel.destroy(directory / part)
            kernel.snapshot(volumes[part], directory / part)
            patience.left_s -= time.monotonic() - began
        else:
            kernel.snapshot(volumes[part], directory / part)
        kept.append(part)
        due = due or [
            one for one in kept[:-1] if _has_changed(kernel.about(directory / one), kernel.about(volumes[one]))
        ]
        if not due:
            mark.unlink()
            return
    raise OSError("its volumes are written to all the time: there is no moment of all of them")


def _is_same(directory: Path, subject: Subject) -> bool:
    for part in ("", *(part_of("", key) for key in subject.attached)):
        try:
            before, after = (kernel.about(directory / f"{name}{part}") for name in (subject.last, subject.new))
        except OSError:
            return False
        if before.parent_uuid != after.parent_uuid or after.changed > before.made:
            return False
    return True


def _together(work: Callable[[Subject], None], subjects: Sequence[Subject]) -> None:
    """Those with attached volumes last, and alone: nobody else's snapshots are to be between theirs."""
    alone = [subject for subject in subjects if subject.attached or len(subjects) == 1]
    if len(alone) < len(subjects):
        with ThreadPoolExecutor(min(_TOGETHER, len(subjects)), "btrfs-snapshot") as threads:
            list(threads.map(work, [subject for subject in subjects if subject not in alone]))
    for subject in alone:
        work(subject)
