"""What the daemon has for leases and copies, on the machines of instance_kit: control groups are files, and generations plain copies."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from instance_kit import Machine
from memory_kit import MemoryDriver

from incus_actors.actors.cluster.takeover import TakeoverActor
from incus_actors.actors.copies.actor import CopiesActor
from incus_actors.actors.copies.by_pool import CopiesByPool
from incus_actors.actors.copies.holder import CopyHolder
from incus_actors.actors.copies.losers import Losers
from incus_actors.actors.copies.messages import PATH
from incus_actors.actors.copies.sender import CopySender
from incus_actors.actors.copies.watch import ProtectionWatch
from incus_actors.actors.instances.copies import SharedPools
from incus_actors.actors.instances.plans import InstancePlans
from incus_actors.actors.instances.recovery import Beginnings, RecoveryPlans
from incus_actors.actors.leases.actor import LeaseActor
from incus_actors.actors.leases.keeper import LeaseKeeper
from incus_actors.actors.plans.actor import PlansActor
from incus_actors.actors.plans.messages import PLANS_PATH
from incus_actors.actors.runtime.actor import Actor, ChildSpec
from incus_actors.actors.storage.plans import VolumePlans
from incus_actors.consensus.core.types import RaftRole
from incus_actors.domain.leases.concerns import Concern
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.guard import GuardedNic
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.drivers.storage.generations import DIRECTORY, PART, Captured, Subject, part_of
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import UnavailableError
from incus_actors.gateway.hooks import Hooks
from incus_actors.model.features import SUPPORTED
from incus_actors.services.server.warnings import WarningKind, WarningService


class Files:
    """actors.leases.keeper.Groups: a group is a directory, and what the guard writes into it can be read."""

    table = "incus_actors_test_ha"

    def __init__(self, directory: Path, driver: MemoryDriver) -> None:
        self.directory = directory
        self.driver = driver

    def file(self, disk_name: str) -> Path:
        return self.directory / f"g-{disk_name}" / "freezer.state"

    def has(self, disk_name: str) -> bool:
        return self.file(disk_name).exists()

    def there(self) -> list[str]:
        return sorted(path.name.removeprefix("g-") for path in self.directory.glob("g-*"))

    def make(self, spec: InstanceSpec) -> None:
        self.file(spec.disk_name).parent.mkdir(parents=True, exist_ok=True)
        self.file(spec.disk_name).write_text("FROZEN")

    async def kill(self, disk_name: str) -> None:
        assert self.says(disk_name) == "FROZEN"
        self.driver.running.pop(disk_name, None)

    async def remove(self, disk_name: str) -> None:
        shutil.rmtree(self.file(disk_name).parent)

    def nics(self, spec: InstanceSpec) -> tuple[()]:
        return ()

    def nics_wanted(self, spec: InstanceSpec) -> tuple[GuardedNic, ...]:
        return ()

    def says(self, disk_name: str) -> str:
        return self.file(disk_name).read_text()[:6]


class Trees:
    """drivers.storage.generations.Generations: directories; `sent`: (generation, the one before), in order."""

    attaches = True
    any_order = True
    every_ms = 0

    def __init__(self, storage: DirStorage) -> None:
        self.storage = storage
        self.sent: list[tuple[str, str]] = []
        self.kept: dict[str, Path] = {}  #: what begins the names of generations → the volume that they are of

    def place(self, pool: PoolSpec) -> Path:
        place = self.storage.pool_path(pool) / DIRECTORY
        place.mkdir(exist_ok=True)
        return place

    async def there(self, pool: PoolSpec) -> list[str]:
        return sorted(entry.name for entry in self.place(pool).iterdir() if PART not in entry.name)

    def parts(self, pool: PoolSpec, name: str) -> dict[str, dict[str, str]]:
        """What a generation holds: of the volume itself (""), and of those that are attached."""
        place = self.place(pool)
        return {path.name.removeprefix(name): contents(path) for path in place.glob(f"{name}*")}

    async def made_s(self, pool: PoolSpec, name: str) -> float | None:
        path = self.place(pool) / name
        return path.stat().st_ctime if path.is_dir() else None

    async def capture(self, pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        made, place = set(), self.place(pool)
        for subject in subjects:
            volume = self.kept[subject.new.partition("@")[0]] = self.storage.volume_path(subject.volume)
            attached = {part_of("", key): self.storage.volume_path(other) for key, other in subject.attached.items()}
            now = {part: contents(path) for part, path in {"": volume, **attached}.items()}
            for snapshot, name in subject.snapshots.items():
                key, _, its = snapshot.rpartition("/")
                whose = subject.attached[key] if key else subject.volume
                shutil.copytree(self.storage.snapshot_path(whose, its), place / name)
            if subject.always or not subject.last or self.parts(pool, subject.last) != now:
                shutil.copytree(volume, place / subject.new)
                for part, path in attached.items():
                    shutil.copytree(path, place / f"{subject.new}{part}")
                made.add(subject.new)
        return Captured(made, {})

    async def difference(
        self, pool: PoolSpec, name: str, before: str, _to: int = 0, _base: str = ""
    ) -> AsyncGenerator[bytes, None]:
        self.sent.append((name, before))
        yield json.dumps([before, self.parts(pool, name)]).encode()

    async def take_in(
        self, pool: PoolSpec, parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]]
    ) -> Mapping[str, str]:
        answers, place = {}, self.place(pool)
        async for name, chunks in parts:
            before, parts = json.loads(b"".join([chunk async for chunk in chunks]))
            files = {f"{part}/{path}": text for part, found in parts.items() for path, text in found.items()}
            answers[name] = "" if not before or (place / before).is_dir() else "cannot find parent"
            for path, content in files.items() if not answers[name] else ():
                target = place / f"{name}{path}"
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_text(content)
        return answers

    async def drop(self, pool: PoolSpec, names: Collection[str]) -> Collection[str]:
        for name in names:
            for path in self.place(pool).glob(f"{name}*"):
                shutil.rmtree(path, ignore_errors=True)
        return ()

    async def differs(self, pool: PoolSpec, name: str, volume: VolumeSpec) -> bool:
        path = self.place(pool) / name
        return not name or not path.is_dir() or contents(path) != contents(self.storage.volume_path(volume))

    async def whose(self, volume: VolumeSpec) -> Collection[str]:
        return [key for key, path in self.kept.items() if path == self.storage.volume_path(volume)]

    async def promote(self, pool: PoolSpec, name: str, volume: VolumeSpec, snapshots: Mapping[str, str]) -> None:
        if self.storage.has_volume(volume):
            raise DriverError("it exists")
        shutil.copytree(self.place(pool) / name, self.storage.volume_path(volume))
        for snapshot, kept in snapshots.items():
            if (self.place(pool) / kept).is_dir():
                shutil.copytree(self.place(pool) / kept, self.storage.snapshot_path(volume, snapshot))


def guards(directory: Path) -> list[int]:
    """Return the processes that guard from this directory."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            words = (entry / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if str(directory).encode() in words:
            found.append(int(entry.name))
    return found


def contents(tree: Path) -> dict[str, str]:
    """Return path → text of all files in a tree."""
    files = [path for path in tree.rglob("*") if path.is_file()]
    return {str(path.relative_to(tree)): path.read_text(errors="replace") for path in files}


async def leader_of(everybody: Sequence[Machine]) -> Machine:
    """Return who leads, once somebody does."""
    while True:
        for machine in everybody:
            if machine.server.consensus.status().role is RaftRole.LEADER:
                return machine
        await asyncio.sleep(0.01)


async def up_to_date(everybody: Sequence[Machine]) -> None:
    """Return when the cluster uses all that this release knows, as one of real daemons does."""
    while any(machine.server.consensus.status().feature_level < SUPPORTED for machine in everybody):
        with contextlib.suppress(UnavailableError):  # somebody else leads by now
            await (await leader_of(everybody)).server.consensus.upgrade()
        await asyncio.sleep(0.01)


class Leadership(Actor):
    """What a leader has for copies and leases, for as long as its member leads (as actors/cluster/leadership.py)."""

    def __init__(self, machine: Machine, hooks: Hooks) -> None:
        self.machine = machine
        self.hooks = hooks

    async def started(self) -> None:
        self.context.run(self._follow(), name="leadership")

    async def _follow(self) -> None:
        server, host, led = self.machine.server, self.machine.host, 0
        while True:
            status = server.consensus.status()
            term = status.term if status.role is RaftRole.LEADER else 0
            if led and led != term:
                await server.actors.stop_child("takeover")
            if term and led != term:
                make = partial(TakeoverActor, host, server.heartbeats, term, self.hooks.first)
                await server.actors.start_child(ChildSpec("takeover", make))
            led = term
            await asyncio.sleep(0.05)


class Protection:
    """What one machine has."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        host, actors = machine.host, machine.server.actors
        self.groups = Files(machine.server.directory / "leases", machine.driver)
        self.sender, self.losers = CopySender(host, actors), Losers(host, actors)
        self.holder = CopyHolder(host, self.losers, machine.fetch_departure)
        self.copies = CopiesByPool(host, SharedPools(host, actors), self.sender, self.holder)
        self.keeper = LeaseKeeper(host, actors, self.groups, self.copies)
        self.hooks = Hooks(actors, dict)
        self.watch = ProtectionWatch(
            host, self.sender, self.copies, self.keeper, machine.server.heartbeats, self._concerned
        )

    async def _concerned(self, concern: Concern, member: int, text: str) -> None:
        """As the daemon does (daemon/actors.py)."""
        server = self.machine.server
        warnings = WarningService(
            consensus=server.consensus, database=server.database, lifecycle=self.machine.host.lifecycle
        )
        await warnings.tell(WarningKind[concern.name], text, member_id=member)

    async def start(self) -> None:
        """Start the actors, as the daemon does."""
        host, actors = self.machine.host, self.machine.server.actors
        host.leases, host.protection = self.keeper, self.watch.columns
        beginnings = Beginnings(host, actors, self.copies)
        kinds = (
            *InstancePlans(host, actors, beginnings).kinds(),
            *VolumePlans(host, actors).kinds(),
            *RecoveryPlans(host, actors, beginnings).kinds(),
        )
        await actors.stop_child(PLANS_PATH)  # the machine's own knows no copies
        for spec in (
            ChildSpec(PATH, lambda: CopiesActor(host, self.sender, self.holder, self.losers, self.watch)),
            ChildSpec("leases", lambda: LeaseActor(host, self.keeper)),
            ChildSpec(PLANS_PATH, lambda: PlansActor(host, kinds)),
        ):
            await actors.start_child(spec)
        await actors.start_child(ChildSpec("leadership", lambda: Leadership(self.machine, self.hooks)))

    def close(self) -> None:
        """A guard ends when its groups have gone."""
        shutil.rmtree(self.groups.directory, ignore_errors=True)
