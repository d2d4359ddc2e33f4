"""A machine's disk with one pool that behaves as btrfs does, and its storage driver: what a volume holds is a moment in the history of its writes.

Owns volumes, snapshots and generations, and what of them a power cut leaves. Called by the daemon's actors. Must never decide what is kept.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct, field
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError, DriverInfo
from incus_actors.drivers.storage.base import is_reserved
from incus_actors.drivers.storage.generations import Captured, Subject
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec

if TYPE_CHECKING:
    from incus_actors.testing.simulation.daemons.machine import Machine

SIZE = 100 << 30


class Content(Struct, frozen=True, eq=False):
    """What a volume of an instance holds after a write. `number`: its place in the world's list of all, by which it travels."""

    instance: int
    number: int
    before: Content | None
    at_us: int

    def includes(self, other: Content) -> bool:
        """Return whether this is the other one, or was written on top of it."""
        return self.since(other) is not None

    def since(self, other: Content) -> list[Content] | None:
        """Return what was written since the other one, the last first; None if that is no part of this."""
        found, one = list[Content](), self
        while one.number > other.number and one.before is not None:
            found.append(one)
            one = one.before
        return found if one is other else None


class Volume(Struct, eq=False):
    """`first`: what it held when it was made; `uuid`: another one after a restore; `origin`: the generation that it was made of."""

    content: Content
    first: Content
    uuid: int
    origin: str = ""
    snapshots: dict[str, Content] = field(default_factory=dict)
    kept_us: int | None = None  #: since when it is a custom volume


class Generation(Struct, frozen=True):
    """`of`: the uuid of the volume here that it was made of, 0: it was received; `changed`: by hand, so no stream finds its parent in it."""

    content: Content
    of: int
    made_us: int
    synced: bool = True
    changed: bool = False


class Disk(Struct):
    """`volumes`: by kind and name on disk; `slow`: by how much longer everything takes."""

    volumes: dict[tuple[str, str], Volume] = field(default_factory=dict)
    generations: dict[str, Generation] = field(default_factory=dict)
    full: bool = False
    slow: float = 1.0

    def copy(self) -> Disk:
        """Return another one with the same on it."""
        volumes = {key: replace(one, snapshots=dict(one.snapshots)) for key, one in self.volumes.items()}
        return Disk(volumes, dict(self.generations))

    def lose_power(self) -> None:
        """What was not synced is gone."""
        self.generations = {name: one for name, one in self.generations.items() if one.synced}


def _key(volume: VolumeSpec) -> tuple[str, str]:
    return volume.kind, volume.disk_name


async def _chunks(*said: object) -> AsyncGenerator[bytes, None]:
    data = json.dumps(said).encode()
    yield data[:3]
    yield data[3:]


async def _read(chunks: AsyncIterator[bytes]) -> Any:
    return json.loads(b"".join([chunk async for chunk in chunks]))


class _OnDisk:
    def __init__(self, machine: Machine) -> None:
        self._machine, self._world, self._disk = machine, machine.world, machine.disk

    async def _work(self, most_s: float = 0.02) -> None:
        await asyncio.sleep(self._world.rng.uniform(0.1, 1) * most_s * self._disk.slow)

    def _volume(self, volume: VolumeSpec) -> Volume:
        found = self._disk.volumes.get(_key(volume))
        if found is None:
            raise DriverError(f"Volume {volume.label} is not there")
        return found

    def _check_free(self, volume: VolumeSpec) -> None:
        if _key(volume) in self._disk.volumes:
            raise DriverError(f"Volume {volume.label} already exists")

    def _make(self, volume: VolumeSpec, content: Content, snapshots: dict[str, Content], origin: str = "") -> None:
        self._check_free(volume)
        self._disk.volumes[_key(volume)] = Volume(content, content, self._uuid(), origin, snapshots)

    def _sync(self) -> None:
        there = self._disk.generations
        there |= {name: replace(one, synced=True) for name, one in there.items() if not one.synced}
        self._world.judge.chains()

    def _uuid(self) -> int:
        return self._world.rng.getrandbits(63) + 1


class Pool(_OnDisk):
    """drivers.storage.base.StorageDriver, as far as containers and their snapshots need it. Each call takes some time, then all of it happens."""

    info = DriverInfo("btrfs", "simulated")
    caches_images = takes_changes = unpacks_early = False
    stream_formats = ("btrfs",)

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.generations = PoolGenerations(machine)

    async def activate_pool(self, _pool: PoolSpec) -> None:
        """It is always there."""

    async def reconcile(self, _pool: PoolSpec) -> list[str]:
        """Nothing is ever half there; what the last daemon has taken in is synced."""
        self._sync()
        return []

    async def pool_usage(self, _pool: PoolSpec) -> Usage:
        """Return all or nothing."""
        return Usage(SIZE if self._disk.full else 0, SIZE)

    def volume_path(self, volume: VolumeSpec) -> Path:
        """Return a path at which nothing is."""
        return Path("/nonexistent", *_key(volume))

    def has_volume(self, volume: VolumeSpec) -> bool:
        """Return whether it is there."""
        return _key(volume) in self._disk.volumes

    async def activate_volume(self, volume: VolumeSpec) -> Path:
        """Raises DriverError."""
        self._volume(volume)
        return self.volume_path(volume)

    async def create_volume(self, volume: VolumeSpec, _image: object = None, **_how: object) -> Path:
        """Make the volume of a new instance. Raises DriverError."""
        await self._work()
        self._make(volume, self._world.written(self._world.judge.id_of(volume.name), None), {})
        return self.volume_path(volume)

    async def delete_volume(self, volume: VolumeSpec) -> None:
        """Idempotent."""
        await self._work()
        found = self._disk.volumes.pop(_key(volume), None)
        if found is not None:
            self._world.note(f"volume {volume.name} is removed")
            self._world.judge.removed(self._machine, found)

    async def volume_usage(self, volume: VolumeSpec) -> Usage:
        """Return nothing: volumes have no sizes here. Raises DriverError."""
        self._volume(volume)
        return Usage(0, 0)

    async def rename_volume(self, volume: VolumeSpec, new: VolumeSpec) -> None:
        """Raises DriverError."""
        await self._work()
        found = self._volume(volume)
        self._check_free(new)
        self._disk.volumes[_key(new)] = self._disk.volumes.pop(_key(volume))
        self._world.note(f"volume {volume.name} becomes {new.name}")
        if new.kind == "custom":
            self._world.judge.put_aside(self._machine, found)

    async def resize_volume(self, volume: VolumeSpec, _size: int) -> None:
        """Raises DriverError."""
        await self._work()
        self._volume(volume)

    async def snapshots(self, volume: VolumeSpec) -> list[str]:
        """Return their names."""
        return sorted(self._volume(volume).snapshots) if self.has_volume(volume) else []

    async def create_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Raises DriverError."""
        await self._work()
        found = self._volume(volume)
        if snapshot in found.snapshots:
            raise DriverError(f'Snapshot "{snapshot}" already exists')
        found.snapshots[snapshot] = found.content

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Idempotent."""
        await self._work()
        if self.has_volume(volume):
            self._volume(volume).snapshots.pop(snapshot, None)

    async def rename_snapshot(self, volume: VolumeSpec, snapshot: str, new: str) -> None:
        """Raises DriverError."""
        await self._work()
        content = self._snapshot(volume, snapshot)
        self._volume(volume).snapshots[new] = content
        del self._volume(volume).snapshots[snapshot]

    async def restore_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """For the history of the volume that is one more write. Raises DriverError."""
        await self._work()
        self._snapshot(volume, snapshot)
        found = self._volume(volume)
        found.content, found.uuid = self._world.written(found.content.instance, found.content), self._uuid()

    async def size_min(self, _volume: VolumeSpec, _snapshot: str) -> int:
        """Return 0."""
        return 0

    def _snapshot(self, volume: VolumeSpec, snapshot: str) -> Content:
        found = self._volume(volume).snapshots.get(snapshot)
        if found is None:
            raise DriverError(f'Snapshot "{snapshot}" is not there')
        return found

    def send(self, volume: VolumeSpec, snapshot: str, _form: str, **_how: object) -> AsyncGenerator[bytes, None]:
        """Return a stream. Raises DriverError."""
        return _chunks(self._snapshot(volume, snapshot).number)

    @contextlib.asynccontextmanager
    async def receiver(self, volume: VolumeSpec, _form: str, **_how: object) -> AsyncIterator[_Receiver]:
        """Take a whole volume in."""
        yield _Receiver(self._machine, volume)


class _Receiver(_OnDisk):
    def __init__(self, machine: Machine, volume: VolumeSpec) -> None:
        super().__init__(machine)
        self._spec, self._items = volume, dict[str, Content]()

    async def receive(self, snapshot: str, chunks: AsyncIterator[bytes]) -> None:
        (number,) = await _read(chunks)
        await self._work(0.1)
        if self._disk.full:
            raise DriverError("No space left on device")
        self._items[snapshot] = self._world.contents[number]

    async def keep(self) -> None:
        await self._work()
        snapshots = {name: content for name, content in self._items.items() if name and not is_reserved(name)}
        self._make(self._spec, self._items[""], snapshots)


class PoolGenerations(_OnDisk):
    """drivers.storage.generations.Generations, without attached volumes."""

    attaches = False
    any_order = True
    every_ms = 0

    async def there(self, _pool: PoolSpec) -> list[str]:
        """Return their names."""
        await self._work(0.001)
        return sorted(self._disk.generations)

    async def made_s(self, _pool: PoolSpec, name: str) -> float | None:
        """Return when it was made."""
        return self._disk.generations[name].made_us / 1e6 if name in self._disk.generations else None

    async def capture(self, _pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        """Keep what has changed."""
        await self._work(0.05)
        made, failed = list[str](), dict[str, str]()
        there, now_us = self._disk.generations, self._world.loop.now_us
        for subject in subjects:
            volume = self._disk.volumes.get(_key(subject.volume))
            new = {snapshot: name for snapshot, name in subject.snapshots.items() if name not in there}
            if volume is None or new.keys() - volume.snapshots.keys():
                failed[subject.new] = "No such file or directory"
            elif subject.always or not self._is_like(subject.last, volume):
                there |= {name: Generation(volume.snapshots[snapshot], 0, now_us) for snapshot, name in new.items()}
                there[subject.new] = Generation(volume.content, volume.uuid, now_us)
                made.append(subject.new)
        return Captured(made, failed)

    def _is_like(self, name: str, volume: Volume) -> bool:
        found = self._disk.generations.get(name)
        return found is not None and found.of == volume.uuid and found.content is volume.content

    async def difference(
        self, _pool: PoolSpec, name: str, before: str, _to: int = 0, _base: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """Yield a stream. Raises DriverError."""
        there = self._disk.generations
        if name not in there or (before and before not in there):
            raise DriverError(f"Failed to send {name}: No such file or directory")
        self._world.sent.append((name, before))
        async for chunk in _chunks(before, there[name].content.number):
            yield chunk

    async def take_in(
        self, _pool: PoolSpec, parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]]
    ) -> Mapping[str, str]:
        """Return name → why it has not come; as `btrfs receive` it stops at the first that fails."""
        there, answers, problem = self._disk.generations, dict[str, str](), ""
        try:
            async for name, chunks in parts:
                before, number = await _read(chunks)
                await self._work(0.01 if before else 0.3)
                if before and (before not in there or there[before].changed):
                    problem = problem or "cannot find parent subvolume"
                problem = answers[name] = problem or ("No space left on device" if self._disk.full else "")
                if not problem:
                    there[name] = Generation(self._world.contents[number], 0, self._world.loop.now_us, synced=False)
            await self._work()
        finally:
            self._sync()
        return answers

    async def drop(self, _pool: PoolSpec, names: Collection[str]) -> Collection[str]:
        """Remove them."""
        await self._work(0.005)
        for name in names:
            self._disk.generations.pop(name, None)
        self._world.judge.chains()
        return ()

    async def differs(self, _pool: PoolSpec, name: str, volume: VolumeSpec) -> bool:
        """Return whether it holds anything that the generation doesn't. Raises DriverError."""
        await self._work()
        found = self._volume(volume)
        untouched = found.content is found.first and found.origin in self._disk.generations
        return not untouched and not self._is_like(name, found)

    async def whose(self, volume: VolumeSpec) -> Collection[str]:
        """Return what begins the names of its generations. Raises DriverError."""
        found, there = self._volume(volume), self._disk.generations
        return {name.partition("@")[0] for name, one in there.items() if one.of == found.uuid or name == found.origin}

    async def promote(self, _pool: PoolSpec, name: str, volume: VolumeSpec, snapshots: Mapping[str, str]) -> None:
        """Make a volume, which syncs the file system. Raises DriverError."""
        await self._work(0.04)
        there = self._disk.generations
        if name not in there:
            raise DriverError(f"{name}: No such file or directory")
        self._sync()
        kept = {snapshot: there[one].content for snapshot, one in snapshots.items() if one in there}
        self._make(volume, there[name].content, kept, name)
