"""What the instance, image and storage actors of one member work with.

Owns the bundle of drivers, consensus and database, and how records become specifications for drivers. Built by the
daemon, given to the actors and to the services above them; must never decide anything itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
import weakref
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Protocol

from msgspec import Struct, field
from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.instances import disks, idmaps
from incus_actors.actors.leases.gate import LeaseGate, NoLeases
from incus_actors.actors.storage.uploads import Uploads
from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import commit, conflict
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.instances import root_disk
from incus_actors.domain.leases.leases import SHARED
from incus_actors.domain.members import rfc3339
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers.base import IdMapEntry, InstanceSpec, RunStatus, disk_name
from incus_actors.drivers.commands import in_a_hurry
from incus_actors.drivers.images.base import ImageStore
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.drivers.rsync import Wire
from incus_actors.drivers.storage.base import Nests, StorageDriver
from incus_actors.drivers.storage.generations import Generations
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import ApiError, BadRequestError, ConflictError, NotFoundError, UnavailableError
from incus_actors.model.caller import Caller
from incus_actors.model.config_values import parse_size
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.model.phases import OF_VERB, Phase
from incus_actors.model.transaction import Guard, Outcome, Transaction
from incus_actors.state.database import Database
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import networks as network_queries
from incus_actors.state.queries.instances import InstanceRecord, PoolRecord
from incus_actors.state.queries.projects import DEFAULT_PROJECT, owner_id, owner_of
from incus_actors.state.queries.projects import project as project_of
from incus_actors.state.reader import Reader
from incus_actors.tasks import among

with lazy.imports():
    from incus_actors.domain.networks import nic_filters, nics
    from incus_actors.domain.networks.nics import NetworkFacts
    from incus_actors.drivers.lxc import hardware
    from incus_actors.drivers.networks.dnsmasq import Lease

INSTANCES_PATH = "instances"  #: InstancesSupervisor; its children are InstanceActors, named by row id
STATES_PATH = "instance-states"
PACKING_MAX = 4  #: archives that are made or read at the same time for one certificate that is limited to projects
LAUNCHED_S = 3.0  #: after an instance was made the next one may still follow
WAITING_MAX = 64  #: with those that have their turn: each keeps the configuration of what it is about in memory
IMAGES_MAX = 4  #: images that have come in and are read at the same time, for everybody but administrators
IMAGES_OF_ONE = 2  #: of these, for one project: the others needn't wait behind it
STORAGE_PATH = "storage"
IMAGES_PATH = "images"

NOWHERE = Path("/nonexistent")
BARRIER_S = 5.0
BARRIER_AGAIN_S = 1.0


class Leaving(Protocol):
    """An instance that moves away (actors/instances/departures.py)."""

    def stream(self, forms: Sequence[str]) -> AsyncGenerator[bytes, None]:
        """Yield its volume in the best of `forms`."""

    def taken(self, item: str) -> None:
        """Its new place has a part of the stream."""


class Guests(Protocol):
    """Gives running instances their /dev/incus/sock (rest.guests.GuestApi)."""

    async def opened(self, record: InstanceRecord) -> None:
        """It runs, or is about to."""

    async def closed(self, instance_id: int) -> None:
        """It has stopped."""

    def changed(self, record: InstanceRecord) -> None:
        """Its configuration or devices are others now."""


class NoGuests:
    """Nobody listens: tests, and the time before the daemon is built."""

    async def opened(self, record: InstanceRecord) -> None:
        """Do nothing."""

    async def closed(self, instance_id: int) -> None:
        """Do nothing."""

    def changed(self, record: InstanceRecord) -> None:
        """Do nothing."""


class ImagePins:
    """Image files that somebody reads or writes at the moment: they are not removed meanwhile."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    def hold(self, fingerprint: str) -> contextlib.AbstractContextManager[None]:
        """Keep the files of `fingerprint` for the length of the block."""
        return among(self._counts, fingerprint)

    def held(self, fingerprint: str) -> bool:
        """Return whether anybody holds it."""
        return fingerprint in self._counts

    def total(self) -> int:
        """Return how many hold any."""
        return self._counts.total()


@contextlib.contextmanager
def _hurry() -> Iterator[None]:
    before = in_a_hurry.get()
    in_a_hurry.set(True)
    try:
        yield
    finally:
        in_a_hurry.set(before)  # no reset by token: a stream may be closed by another task than its reader


class Launches(ImagePins):
    """Images of which instances are being made."""

    def __init__(self) -> None:
        super().__init__()
        self._last_s = -LAUNCHED_S

    @contextlib.contextmanager
    def hold(self, fingerprint: str) -> Iterator[None]:
        """Make an instance of this image in the block."""
        try:
            with super().hold(fingerprint):
                yield
        finally:
            self._last_s = time.monotonic()

    def any(self) -> bool:
        """Return whether one is being made, or was a moment ago: who makes several in a row isn't done yet."""
        return self.total() > 0 or time.monotonic() - self._last_s < LAUNCHED_S


class PackingTurns:
    """Who packs or unpacks something at the moment: images and backups that are made or read."""

    def __init__(self) -> None:
        self._turns: weakref.WeakValueDictionary[str, asyncio.Semaphore] = weakref.WeakValueDictionary()
        self._projects: weakref.WeakValueDictionary[str, asyncio.Semaphore] = weakref.WeakValueDictionary()
        self._wanted = Counter[str]()
        self._images = asyncio.Semaphore(IMAGES_MAX)

    @contextlib.asynccontextmanager
    async def turn(self, caller: Caller | None) -> AsyncIterator[None]:
        """Do it in this block. Who is limited to projects waits while PACKING_MAX of theirs are under way: each keeps programs of the host
        busy, with a lot of memory, for as long as its maker likes. Raises BadRequestError if too many wait."""
        if caller is None or not caller.limited:
            with _hurry():
                yield
            return
        if self._wanted[caller.username] >= WAITING_MAX:
            raise BadRequestError(
                f"{WAITING_MAX} backups and images of this client are under way: wait for some to end"
            )
        with among(self._wanted, caller.username):
            async with self._turns.setdefault(caller.username, asyncio.Semaphore(PACKING_MAX)):
                yield

    @contextlib.asynccontextmanager
    async def image(self, project: str | None) -> AsyncIterator[None]:
        """Read an image that has come in, in this block. `project`: whose it will be; None: an administrator brings it, who waits for
        nobody. A small file may say that half a GiB of memory is needed to read it."""
        if project is None:
            with _hurry():
                yield
            return
        async with self._projects.setdefault(project, asyncio.Semaphore(IMAGES_OF_ONE)), self._images:
            yield


class Host(Struct, dict=True):
    """One member's machine. `consensus()`, `database()`, `member_id()` and `location()` (the member's name) are
    asked anew each time: a join replaces all of them."""

    directory: Path
    consensus: Callable[[], Consensus]
    database: Callable[[], Database]
    member_id: Callable[[], int]
    location: Callable[[], str]
    driver: InstanceDrivers
    storage: dict[str, StorageDriver]
    images: ImageStore
    lifecycle: Lifecycle
    clock_ns: Callable[[], int] = time.time_ns
    departures: dict[str, Leaving] = field(default_factory=dict)  #: by a secret name
    #: Of machines that move while they run: a secret name → what joins another member to it (actors/instances/live.py)
    sockets: dict[str, Callable[[Wire], Awaitable[None]]] = field(default_factory=dict)
    #: Custom volumes, by id, that are about to lose their place, or are copied for that: no instance is given one
    leaving_volumes: set[int] = field(default_factory=set)
    replaced_volumes: Counter[int] = field(default_factory=Counter)  #: nor one that is being restored or refreshed
    given: disks.GivenVolumes = field(default_factory=disks.GivenVolumes)
    #: When its plan was made → why an instance that came does not run
    arrived: dict[str, str] = field(default_factory=dict)
    exposed_s: Callable[[], Mapping[int, float]] = dict  #: instance → what would be lost if this member died now
    stuck_copies: Callable[[], Sequence[tuple[int, int]]] = tuple  #: of instances here: Beat.stuck
    #: Instance → keys that lists show, and nobody stores
    protection: Callable[[], Mapping[int, Mapping[str, str]]] = dict
    on_started: Callable[[InstanceRecord], None] = lambda _record: None  #: told of every instance that begins to run
    dhcp_leases: Callable[[str], Sequence[Lease]] = lambda _network: ()  #: that this member has given out on a network
    station_of: Callable[[str, str], Awaitable[str]] | None = None  #: see NetworkDriver
    pins: ImagePins = field(default_factory=ImagePins)
    launches: Launches = field(default_factory=Launches)
    packing: PackingTurns = field(default_factory=PackingTurns)
    uploads: Uploads = field(default_factory=Uploads)
    guests: Guests = field(default_factory=NoGuests)
    leases: LeaseGate = field(default_factory=NoLeases)
    idmaps: asyncio.Lock = field(default_factory=asyncio.Lock)  #: held while an instance is given ids of its own
    #: Of this daemon: begins the claims of its plans
    incarnation: str = field(default_factory=lambda: secrets.token_hex(4))
    starting: set[int] = field(default_factory=set)  #: instances that don't run yet, but whose names count already
    #: Instances that run and are being given other nics, or come here, as they will be: their rows don't say so yet
    plugging: dict[int, InstanceRecord] = field(default_factory=dict)
    #: Of plans that somebody here is about to run (actors/plans/plans.py)
    claims: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        for driver in self.storage.values():
            if isinstance(driver, Nests):
                driver.is_restricted = self.is_restricted

    def is_restricted(self, project: str) -> bool:
        """Return whether a project is; not one that is gone."""
        found = project_of(self.database(), project)
        return found is not None and restricted(found.config)

    def now(self) -> str:
        """Return the time for new rows, RFC 3339."""
        return rfc3339(self.clock_ns())

    async def certain(self) -> None:
        """Return when a read barrier has been passed: what the rows say now is so. Waits for a quorum as long as it takes."""
        while True:
            try:
                await self.consensus().read_barrier(timeout_s=BARRIER_S)
            except UnavailableError:
                await asyncio.sleep(BARRIER_AGAIN_S)
            else:
                return

    def check(self, guards: Iterable[Guard], refusals: Mapping[str, ApiError] | None = None) -> None:
        """Raise what a commit with these `refusals` would if one of the guards fails already, as far as this member knows."""
        for guard in guards:
            if tuple(tuple(row) for row in self.database().query(guard.sql, guard.parameters)) != guard.expected:
                raise conflict(guard.label, refusals)

    async def commit(
        self, transaction: Transaction, *, refusals: Mapping[str, ApiError] | None = None, failed: str = ""
    ) -> Outcome:
        """Return the outcome of a transaction that was applied. Raises as `consensus.commit.commit`."""
        return await commit(self.consensus(), transaction, refusals=refusals, failed=failed)

    # --- from records to specifications ---------------------------------------------------------------------

    def record(self, instance_id: int) -> InstanceRecord:
        """Return the instance as the database has it now. Raises NotFoundError when it is gone or not ours."""
        with self.database().snapshot() as snapshot:
            found = queries.by_id(snapshot, instance_id)
        if found is None or found.node_id != self.member_id():
            raise NotFoundError("Instance not found")
        return found

    def pool(self, name: str, db: Reader | None = None) -> PoolRecord:
        """Return a pool that is usable here. Raises NotFoundError "Storage pool not found"."""
        found = queries.pool(db or self.database(), name, self.member_id())
        if found is None or not found.usable or found.driver not in self.storage:
            raise NotFoundError("Storage pool not found")
        return found

    def generations(self, pool: PoolSpec) -> Generations | None:
        """Return what makes copies of the volumes in a pool that follow on other members' disks; None: nothing does, or all members have the
        very same files."""
        driver = self.storage.get(pool.driver)
        return None if driver is None or is_true(pool.config.get(SHARED)) else driver.generations

    def networks(self, project: str) -> dict[str, NetworkFacts]:
        """Return the managed networks that instances of a project can use, as this member has them."""
        database, own = self.database(), self.member_id()
        rows = network_queries.networks(database, owner_id(database, project, "networks"))
        return {
            row.name: NetworkFacts(row.name, row.type, row.config_on(own), row.state is Phase.CREATED) for row in rows
        }

    def networks_project(self, project: str) -> str:
        """Return the name of the project whose networks instances of a project use."""
        owner = owner_of(self.database(), project, "networks")
        return project if owner is None else owner.name

    def volume_of(self, record: InstanceRecord, db: Reader | None = None) -> VolumeSpec:
        """Return where the root volume of an instance is. Raises BadRequestError, NotFoundError without a pool."""
        found = queries.root_pool(db or self.database(), record.node_id, record.project, record.name)
        _, device = root_disk(record.expanded_devices)
        pool = self.pool(found or device.get("pool", ""), db)
        return VolumeSpec(pool_spec(pool), record.name, record.project, record.type, volume_config(device))

    async def check_new(self, volume: VolumeSpec) -> None:
        """Raise ConflictError if the files of a volume to be are there already. To be asked before there is a plan: one that fails
        removes what it was to make, and must not remove what others have left."""
        if await on_pool(self.storage[volume.pool.driver].has_volume, volume):
            raise ConflictError(
                f'Volume "{volume.name}" already exists in storage pool "{volume.pool.name}"',
                remedy="try again; if it stays so, the database doesn't know these files: move them away",
            )

    async def check_new_snapshot(self, volume: VolumeSpec, snapshot: str, known: Iterable[str]) -> None:
        """Do the same for a snapshot to be; `known`: the names that rows have, which refuse another one themselves."""
        if snapshot not in known and snapshot in await self.storage[volume.pool.driver].snapshots(volume):
            raise ConflictError(
                f'Snapshot "{snapshot}" of volume "{volume.name}" already exists in storage pool "{volume.pool.name}"',
                remedy="try again; if it stays so, the database doesn't know these files: move them away",
            )

    def volume_path(self, volume: VolumeSpec) -> Path:
        """Return the directory of a volume."""
        return self.storage[volume.pool.driver].volume_path(volume)

    def spec(self, record: InstanceRecord) -> InstanceSpec:
        """Return what the instance driver needs. Raises BadRequestError, NotFoundError without a root disk,
        NotImplementedHereError for a type that can't run here."""
        idmap = idmaps.map_of(record.expanded_config) if self.driver.of(record.type).info.maps_ids else ()
        spec = self._spec(record, self.volume_path(self.volume_of(record)), idmap)
        devices = disks.resolved(self, record.project, record.expanded_devices, of=record.type)
        if record.type == "container":
            devices = {name: dict(device) for name, device in hardware.resolved(devices).items()}
        networks = self.networks(record.project)
        project = project_of(self.database(), record.project)
        held = project is not None and restricted(project.config)
        memory_bytes = _memory_bytes(project.config) if project and held else 0
        if held and self.networks_project(record.project) == DEFAULT_PROJECT:
            devices = {name: nic_filters.among_strangers(device, networks) for name, device in devices.items()}
        filtered = {
            name: nic_filters.filled(name, device, networks, record.expanded_config) for name, device in devices.items()
        }
        return replace(
            spec, devices=nics.resolved(filtered, networks), restricted=held, project_memory_bytes=memory_bytes
        )

    def spec_or_less(self, record: InstanceRecord) -> InstanceSpec:
        """Return the same for a stop, which must be possible without a pool or a root disk, too."""
        try:
            return self.spec(record)
        except (BadRequestError, NotFoundError):
            return self.status_spec(record)

    def status(self, record: InstanceRecord) -> RunStatus:
        """Return whether an instance of this member runs, by one or two small reads."""
        return self.driver.status(self.status_spec(record))

    def status_spec(self, record: InstanceRecord) -> InstanceSpec:
        """Return enough for the driver to tell the status, also of an instance whose pool is gone."""
        return self._spec(record, NOWHERE)

    async def forget_moved(self, project: str, name: str, type_: str) -> None:
        """Remove what the driver keeps here for an instance that is here no more, besides its volume. Raises DriverError."""
        there = queries.location_of(self.database(), project, name)
        if there is None or there.node_id != self.member_id():
            await self.driver.delete(self.spec_of_gone(project, name, type_))

    def spec_of_gone(self, project: str, name: str, type_: str) -> InstanceSpec:
        """Return enough to end an instance, and to remove what the driver keeps for it, when there is no record of it."""
        instance_dir, log_dir = _places(self.directory, project, name)
        return InstanceSpec(name, project, instance_dir, NOWHERE, log_dir, config={}, devices={}, type=type_)

    def _spec(self, record: InstanceRecord, volume_dir: Path, idmap: tuple[IdMapEntry, ...] = ()) -> InstanceSpec:
        instance_dir, log_dir = _places(self.directory, record.project, record.name)
        return InstanceSpec(
            name=record.name,
            project=record.project,
            instance_dir=instance_dir,
            volume_dir=volume_dir,
            log_dir=log_dir,
            config=record.expanded_config,
            devices=record.expanded_devices,
            architecture=record.architecture,
            ephemeral=record.ephemeral,
            idmap=idmap,
            type=record.type,
            stateful=record.stateful,
        )


def _memory_bytes(project: Mapping[str, str]) -> int:
    try:
        return parse_size(project.get("limits.memory") or "0")
    except ValueError as error:
        raise BadRequestError(f"limits.memory of its project: {error}") from error


@lru_cache(maxsize=4096)
def _places(directory: Path, project: str, name: str) -> tuple[Path, Path]:
    """Return where a driver keeps things and logs of an instance. Lists ask for every one: paths are slow to make."""
    on_disk = disk_name(project, name)
    return directory / "instances" / on_disk, directory / "logs" / on_disk


def pool_spec(pool: PoolRecord) -> PoolSpec:
    """Return a pool for its driver."""
    return PoolSpec(pool.name, pool.driver, pool.config)


def volume_config(root: Mapping[str, str]) -> dict[str, str]:
    """Return what a root disk says of its volume."""
    return {key: root[key] for key in ("size", "size.state") if root.get(key)}


def source_of(project: str, name: str) -> str:
    """Return the source of an instance's lifecycle events."""
    return f"/1.0/instances/{name}" if project == "default" else f"/1.0/instances/{name}?project={project}"


def check_free(present: bool, what: str) -> None:
    """Raise BadRequestError `Instance is busy running a "stop" operation`."""
    if present:
        raise BadRequestError(f'Instance is busy running a "{what}" operation')


def check_usable(phase: Phase | None) -> None:
    """Raise the same for an instance, or its snapshot, that a plan keeps in a phase."""
    for verb, kept in OF_VERB.items():
        check_free(phase is kept, verb)
