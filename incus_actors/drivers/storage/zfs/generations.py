"""Generations on ZFS: snapshots of the volumes themselves, and on other members datasets in `replicas/` that take their differences.

Owns the snapshots `copy-…` and those datasets; a part of driver.py. ZFS keeps snapshots of a dataset in one line, so the next one can only be
sent behind the newest that has come: after a restored snapshot, or when a server had written more than others have, what is missing travels
anew. Must never remove a snapshot that a user has made, nor touch a volume but in `promote` and `retire`.
"""

from __future__ import annotations

import contextlib
import logging
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from incus_actors.domain.generations import position, volume_in
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import CommandError, run
from incus_actors.drivers.storage.generations import DIRECTORY, PART, Captured, Subject, part_of
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.volume_frames import Head, pack
from incus_actors.drivers.storage.zfs import tools
from incus_actors.drivers.storage.zfs.arrival import SEVERAL, Arrival
from incus_actors.drivers.storage.zfs.lines import (
    COPY,
    KEPT,
    USERS,
    Line,
    line_of,
    parse,
    snapshot_of,
    strays,
    written_since,
)
from incus_actors.drivers.storage.zfs.pools import COMPARING
from incus_actors.errors import ApiError

if TYPE_CHECKING:
    from incus_actors.drivers.storage.zfs.driver import ZfsStorage

_log = logging.getLogger(__name__)

BEGAN: Final = "incus-actors:began"  #: of a volume: the generation that it was made of
#: A stream with a beginning and an end, and nothing between them
EMPTY_BYTES: Final = 624
#: A snapshot of a user's that nobody has told us of by then is nobody's
UNKNOWN_S: Final = 30.0


class _Look(Struct, frozen=True):
    """One volume of a subject. `new`: its next generation, or part; `snapshots`: as in Subject; `last`: the snapshot that is its newest one, ""
    without; `later`: what came since."""

    dataset: str
    new: str
    snapshots: Mapping[str, str]
    last: str
    later: Sequence[Line]

    @property
    def next(self) -> str:
        """The snapshot that is to be made."""
        return f"{self.dataset}@{snapshot_of(self.new)}"


class ZfsGenerations:
    """See Generations."""

    attaches = True
    any_order = False  # snapshots are in one line
    every_ms = 0

    def __init__(self, storage: ZfsStorage) -> None:
        self._storage = storage
        self._known: dict[str, str] = {}  #: generation → its snapshot, as it was seen last
        self._parts: dict[str, int] = {}  #: generation that was made here → how many attached volumes it has
        self._unknown_s: dict[str, float] = {}  #: snapshot of a user's → since when we wonder whose it is

    def _replicas(self, pool: PoolSpec) -> str:
        return f"{self._storage.root(pool)}/{DIRECTORY}"

    def _has_any(self, pool: PoolSpec) -> bool:
        """Whether there ever were generations: pools without are not asked for them."""
        return (self._storage.pool_path(pool) / DIRECTORY).is_dir()

    async def _prepare(self, pool: PoolSpec) -> None:
        if not await on_pool(self._has_any, pool):
            if not await tools.exists(self._replicas(pool)):
                await run("zfs", "create", "-o", "mountpoint=none", self._replicas(pool))
            # Whoever takes copies in and whoever makes some may both be the first
            await on_pool((self._storage.pool_path(pool) / DIRECTORY).mkdir, mode=0o700, exist_ok=True)

    async def _listed(self, pool: PoolSpec, dataset: str = "") -> list[Line]:
        """Return the snapshots that are generations or parts, in the order of their making: all, or those of one dataset."""
        root = self._storage.root(pool)
        where = [dataset] if dataset else [f"{root}/containers", f"{root}/custom", self._replicas(pool)]
        text = await run("zfs", "list", "-H", "-r", "-t", "snapshot", "-s", "creation", "-o", f"name,{KEPT}", *where)
        return [line for line in parse(text) if line.generation]

    async def _places(self, pool: PoolSpec, dataset: str = "") -> dict[str, str]:
        """Return the same as generation or part → its snapshot."""
        found = {line.generation: line.full for line in await self._listed(pool, dataset)}
        self._known.update(found)
        return found

    async def there(self, pool: PoolSpec) -> list[str]:
        """See Generations."""
        return (
            sorted(name for name in await self._places(pool) if PART not in name)
            if await on_pool(self._has_any, pool)
            else []
        )

    async def made_s(self, pool: PoolSpec, name: str) -> float | None:
        """See Generations."""
        snapshot = (await self._places(pool)).get(name)
        return None if snapshot is None else (await tools.numbers(snapshot, "creation"))["creation"]

    # --- the owner ------------------------------------------------------------------------------------------

    async def capture(self, pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        """See Generations."""
        await self._prepare(pool)
        made, failed, gone = set[str](), dict[str, str](), set[str]()
        datasets = [self._storage.dataset(volume) for subject in subjects for volume in _volumes(subject).values()]
        try:
            lines = await self._lines(pool, datasets)
        except CommandError as error:
            if not tools.is_missing(error):
                raise
            return await self._without_missing(pool, subjects, error)
        for subject in subjects:
            looks = [self._look(subject, key, volume, lines) for key, volume in _volumes(subject).items()]
            if subject.last and not looks[-1].last:
                gone.add(subject.new)
            if any(self._unknown(look) for look in looks if look.last):
                failed[subject.new] = "a snapshot has just been made"
                continue
            try:
                if await self._keep(subject, looks):
                    made.add(subject.new)
            except ApiError as error:
                failed[subject.new] = str(error)
        return Captured(made, failed, gone)

    def _look(self, subject: Subject, key: str, volume: VolumeSpec, lines: Sequence[Line]) -> _Look:
        dataset = self._storage.dataset(volume)
        own = [line for line in lines if line.dataset == dataset]
        last, new = (part_of(name, key) if key else name for name in (subject.last, subject.new))
        at = next((at for at, line in enumerate(own) if subject.last and line.generation == last), -1)
        snapshots = {
            name.rpartition("/")[2]: kept for name, kept in subject.snapshots.items() if name.rpartition("/")[0] == key
        }
        return _Look(dataset, new, snapshots, own[at].full if at >= 0 else "", own[at + 1 :])

    async def _without_missing(self, pool: PoolSpec, subjects: Sequence[Subject], error: CommandError) -> Captured:
        """ZFS lists all or fails: a volume that is gone keeps nobody else's from being captured."""
        missing = {
            subject.new: f"{volume.label} is missing"
            for subject in subjects
            for volume in _volumes(subject).values()
            if not await tools.exists(self._storage.dataset(volume))
        }
        if not missing:
            raise error
        there = [subject for subject in subjects if subject.new not in missing]
        found = await self.capture(pool, there) if there else Captured((), {})
        return Captured(found.made, {**found.failed, **missing}, found.gone)

    async def _lines(self, pool: PoolSpec, datasets: Sequence[str]) -> list[Line]:
        """Return the snapshots of datasets, the oldest first, and last of each what was written since, if ZFS can tell."""
        listed, columns = ("zfs", "list", "-H", "-r", "-d", "1", "-s", "creation"), f"name,{KEPT}"
        if self._storage.info.version != "fuse" and await commands.run_quietly(
            "zpool", "sync", self._storage.root(pool).partition("/")[0]
        ):
            text = await run(*listed, "-p", "-t", "filesystem,snapshot", "-o", f"{columns},written", *datasets)
            # The volumes themselves are behind all snapshots
            return sorted(parse(text), key=lambda line: not line.name)
        lines = parse(await run(*listed, "-t", "snapshot", "-o", columns, *datasets))
        return [*lines, *(Line(dataset, "", "") for dataset in datasets)]

    def _unknown(self, look: _Look) -> bool:
        """Return whether nothing can follow yet: a user's snapshot that we are about to hear of must be sent before what is newer."""
        known = {f"{USERS}{snapshot}" for snapshot in look.snapshots}
        odd = [one for one in look.later if one.name.startswith(USERS) and not one.kept and one.name not in known]
        now_s = time.monotonic()
        return any(now_s - self._unknown_s.setdefault(one.full, now_s) < UNKNOWN_S for one in odd)

    async def _keep(self, subject: Subject, looks: Sequence[_Look]) -> bool:
        """Make the next generation; return whether it is there: not if it would be like the last one."""
        written = written_since([line for look in looks for line in look.later])
        doubtful = not subject.always and all(look.last for look in looks)
        if doubtful and written == 0:
            return False
        # zfs-fuse makes one snapshot at a time, and tells what was written only by comparing two: who is idle doesn't stand still for that
        singly = self._storage.info.version == "fuse" and len(looks) > 1
        compare = doubtful and written is None
        try:
            if compare or not singly:
                await self._snapshot(looks)
            if compare and all([await self._is_same(look.last, look.next) for look in looks]):
                await self._discard(looks)
                return False
            if compare and singly:  # they are not of one moment
                await self._discard(looks)
            if singly:
                await subject.still(partial(self._snapshot, looks))
            await self._mark(looks)
        except BaseException:
            for look in reversed(looks):
                await commands.run_quietly("zfs", "destroy", look.next)
            raise
        return True

    async def _snapshot(self, looks: Sequence[_Look]) -> None:
        """OpenZFS makes all that one command names at the same moment."""
        names = [look.next for look in looks]
        for together in ([name] for name in names) if self._storage.info.version == "fuse" else [names]:
            await tools.snapshot(*together)

    async def _discard(self, looks: Sequence[_Look]) -> None:
        for look in reversed(looks):
            await run("zfs", "destroy", look.next)

    async def _mark(self, looks: Sequence[_Look]) -> None:
        for look in looks:
            for snapshot, generation in look.snapshots.items():
                await run("zfs", "set", f"{KEPT}={generation}", f"{look.dataset}@{USERS}{snapshot}")
                self._known[generation] = f"{look.dataset}@{USERS}{snapshot}"
            self._known[look.new] = look.next
        self._parts[looks[-1].new] = len(looks) - 1

    async def _is_same(self, before: str, after: str) -> bool:
        """Return whether nothing was written between two snapshots: then there is no difference to send."""
        size = 0
        async with contextlib.aclosing(commands.output_of("zfs", "send", "-i", before, after)) as chunks:
            async for chunk in chunks:
                size += len(chunk)
                if size > EMPTY_BYTES:
                    return False
        return True

    async def difference(
        self, pool: PoolSpec, name: str, before: str, _to: int = 0, base: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """See Generations, and arrival.py for the stream. The snapshots of an attached volume travel with the next generation, in their order."""
        if volume_in(name):
            yield b"\n"
            return
        listed = await self._listed(pool) if position(name) >= (0, 0) and self._parts.get(name) != 0 else []
        behind = {**_attached_steps(listed, name, base or before), name: before}
        if sum(PART in step for step in behind) < self._parts.get(name, 0):
            raise DriverError("An attached volume has just gone back to a snapshot")
        self._known.update({line.generation: line.full for line in listed})
        if len(behind) == 1:
            stream = self._stream(pool, name, before)
        else:
            yield f"{SEVERAL}\n".encode()
            stream = pack(Head(pool.driver, tuple(behind)), lambda item, _: self._stream(pool, item, behind[item]))
        async with contextlib.aclosing(stream) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _stream(self, pool: PoolSpec, name: str, before: str) -> AsyncGenerator[bytes, None]:
        """First comes a line with the one before: who takes it in looks for that. What can't be sent behind it is sent as nothing, which nobody
        can take in, and then all is sent anew."""
        if not {name, before} <= {"", *self._known}:
            await self._places(pool)
        yield f"{before}\n".encode()
        sent = False
        try:
            relative = ["-i", self._known[before]] if before else []
            async with contextlib.aclosing(commands.output_of("zfs", "send", *relative, self._known[name])) as chunks:
                async for chunk in chunks:
                    sent = True
                    yield chunk
        except (KeyError, CommandError) as error:
            self._known.clear()  # the volume may have another name by now
            if sent:
                raise DriverError(f"Failed to send {name}: {error}") from error
            _log.warning("%s can't be sent behind %s: %s", name, before or "nothing", error)

    # --- who has copies -------------------------------------------------------------------------------------

    async def take_in(
        self, pool: PoolSpec, parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]]
    ) -> Mapping[str, str]:
        """See Generations. ZFS itself keeps nothing of a stream that broke off, and all of one that has come is on the disk."""
        await self._prepare(pool)
        arrival, ended = Arrival(self._replicas(pool), await self._places(pool), self._storage.destroy), False
        try:
            async for name, chunks in parts:
                await arrival.take(name, chunks)
            ended = True
        finally:
            await arrival.settle(ended=ended)
        return arrival.answers

    async def drop(self, pool: PoolSpec, names: Collection[str]) -> Collection[str]:
        """See Generations. A user's snapshot stays, and is none any more."""
        listed, keys = await self._listed(pool), {line_of(name)[0] for name in names}
        its = {line.generation for line in listed if line_of(line.generation)[0] in keys}
        gone = {name for name in its if name.partition(PART)[0] in names}
        await self._remove(pool, listed, gone | strays(its, at_rest=False))
        return ()

    async def tidy(self, pool: PoolSpec) -> list[str]:
        """At the start of the daemon: remove the parts of generations that did not get whole; return their names."""
        listed = await self._listed(pool) if await on_pool(self._has_any, pool) else []
        found = strays({line.generation for line in listed}, at_rest=True)
        await self._remove(pool, listed, found)
        return sorted(found)

    async def _remove(self, pool: PoolSpec, listed: Sequence[Line], names: Collection[str]) -> None:
        """A generation goes before its parts: what is left of it without that is none."""
        gone = sorted((line for line in listed if line.generation in names), key=lambda line: PART in line.generation)
        for line in gone:
            await tools.if_there("zfs", *(("destroy",) if line.name.startswith(COPY) else ("inherit", KEPT)), line.full)
            self._known.pop(line.generation, None)
            self._parts.pop(line.generation, None)
        for dataset in {line.dataset for line in gone} - {line.dataset for line in listed if line not in gone}:
            if dataset.startswith(f"{self._replicas(pool)}/"):
                await self._storage.destroy(dataset)

    async def differs(self, pool: PoolSpec, name: str, volume: VolumeSpec) -> bool:
        """See Generations."""
        dataset = self._storage.dataset(volume)
        places = await self._places(pool, dataset)
        began = await tools.value(dataset, BEGAN)
        if name not in places and list(places)[-1:] != [began]:
            return True
        now = f"{dataset}@{COMPARING}{uuid.uuid4().hex}"
        await tools.snapshot(now)
        try:
            return not await self._is_same(places[name if name in places else began], now)
        finally:
            await run("zfs", "destroy", now)

    async def whose(self, volume: VolumeSpec) -> Collection[str]:
        """See Generations."""
        places = (
            await self._places(volume.pool, self._storage.dataset(volume))
            if await on_pool(self._has_any, volume.pool)
            else ()
        )
        return {name.partition("@")[0] for name in places}

    async def promote(self, pool: PoolSpec, name: str, volume: VolumeSpec, snapshots: Mapping[str, str]) -> None:
        """See Generations. The dataset becomes the volume, with all generations that it has."""
        places, dataset = await self._places(pool), self._storage.dataset(volume)
        source = places.get(name, "").partition("@")[0]
        if await tools.exists(dataset) and (source != dataset or await on_pool(self._storage.has_volume, volume)):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{pool.name}"')
        if not source:
            raise DriverError(f"There is no generation {name}")
        if source != dataset:
            await tools.when_free("zfs", "rollback", "-r", places[name])
            for snapshot, generation in snapshots.items():
                here, _, old = places.get(generation, "").partition("@")
                if here == source and old.startswith(COPY):
                    await run("zfs", "set", f"{KEPT}={generation}", f"{here}@{old}")
                    await tools.when_free("zfs", "rename", f"{here}@{old}", f"{here}@{USERS}{snapshot}")
            await run("zfs", "set", f"{BEGAN}={name}", source)
        await self._storage.settle(volume, source)

    async def retire(self, volume: VolumeSpec) -> bool:
        """Make a copy of a volume that is to go, so that it can follow the instance where that is now; return whether it has generations. Who
        wants no copy of it here removes that."""
        dataset, pool = self._storage.dataset(volume), volume.pool
        places = await self._places(pool, dataset) if await on_pool(self._has_any, pool) else {}
        if not places:
            return False
        for name in await tools.snapshots_of(dataset):
            if name.startswith(USERS):
                kept = next((one for one, snapshot in places.items() if snapshot == f"{dataset}@{name}"), "")
                if kept:
                    await tools.when_free("zfs", "rename", f"{dataset}@{name}", f"{dataset}@{snapshot_of(kept)}")
                else:
                    await run("zfs", "destroy", f"{dataset}@{name}")
        path = Path(await tools.value(dataset, "mountpoint"))
        aside = f"{self._replicas(pool)}/{uuid.uuid4().hex}"
        await self._storage.unmount(dataset)
        with contextlib.suppress(OSError):  # first: another mount namespace keeps it busy until the directory goes
            await on_pool(path.rmdir)
        await tools.when_free("zfs", "rename", dataset, aside)
        for key in ("mountpoint", "quota"):
            await run("zfs", "set", f"{key}=none", aside)
        if not await self._places(pool, aside):  # they were dropped meanwhile: nobody would ever find it again
            await self._storage.destroy(aside)
        return True


def _volumes(subject: Subject) -> dict[str, VolumeSpec]:
    """Return a subject's volumes by their keys. Its own ("") is last: with that snapshot a generation is there."""
    return {**subject.attached, "": subject.volume}


def _attached_steps(listed: Sequence[Line], name: str, base: str) -> dict[str, str]:
    """Return what a member that has the generation `base` needs of the volumes attached to `name`, in order, each → the one that it follows."""
    steps = {}
    for part in (line for line in listed if line.generation.startswith(name + PART)):
        key = line_of(part.generation)
        line = [one.generation for one in listed if one.dataset == part.dataset and line_of(one.generation) == key]
        line, known = line[: line.index(part.generation) + 1], part_of(base, key[1])
        before, later = (known, line[line.index(known) + 1 :]) if known in line else ("", line)
        for step in later:
            if step == part.generation or volume_in(step):
                steps[step], before = before, step
    return steps
