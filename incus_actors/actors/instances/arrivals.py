"""The new place of an instance that moves: takes its volume in, and keeps it until the old place has let go.

Owns the volume that comes, by a plan of its own: what is not wanted after all is removed here, whatever happened to the other
member. Asked by the plan "instance.move"; must never let an instance run that the rows place elsewhere.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import msgspec

from incus_actors import lazy
from incus_actors.actors.host import STORAGE_PATH, Host, pool_spec, volume_config
from incus_actors.actors.instances import disks, live
from incus_actors.actors.instances.copies import without_volumes
from incus_actors.actors.instances.kept_backups import TakeBackups, take_in, take_in_late
from incus_actors.actors.instances.live import Live, OpenSocket
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.actors.storage import growth
from incus_actors.actors.storage.messages import CopyVolume, ReceiveVolume
from incus_actors.consensus.commit import DuplicateError
from incus_actors.domain.instances import root_disk
from incus_actors.drivers.storage.base import CHANGES, ROUND
from incus_actors.drivers.storage.path_storage import PathStorage
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.storage.volume_frames import Unpacking, lent
from incus_actors.errors import ApiError, ConflictError, MemberError, NotFoundError
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.plans import TOPIC, instance_names
from incus_actors.state.transactions.volumes import NewVolume
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.actors.instances import departures
    from incus_actors.actors.storage.plans import finish_leftovers

_log = logging.getLogger(__name__)

ARRIVALS_PATH: Final = "arrivals"
WORK_S: Final = 24 * 3600.0
BARRIER_S: Final = 10.0
TELL_S: Final = 10.0
SEND: Final = "send"  #: the step of "instance.move" during which the new place waits

#: (member, departure, formats) → its stream
OpenDeparture = Callable[[int, str, Sequence[str]], AbstractAsyncContextManager[AsyncIterator[bytes]]]


@remote_message("instances.arrive")
class Arrive(msgspec.Struct, frozen=True, array_like=True):
    """Take an instance's volume in. `claim`: of the plan that moves it; `departure`: the name of the stream; `backups`: of another one, with
    those that are kept of it, "" if there are none; `live`: of a machine that comes with its memory; `devices`: all that it will have, if the
    move changes it.

    Answer, when all is there: [volume id, id of its plan, claim of its plan].
    """

    instance_id: int
    member_id: int
    claim: str
    departure: str
    pool: str
    project: str
    name: str
    backups: str = ""
    live: Live | None = None
    devices: dict[str, dict[str, str]] | None = None


@remote_message("instances.expect")
class Expect(msgspec.Struct, frozen=True, array_like=True):
    """An instance is about to come of which the asked member has a copy. Answer: None, when it can, and its start is prepared."""

    instance_id: int
    pool: str


@remote_message("instances.taken")
class Taken(msgspec.Struct, frozen=True, array_like=True):
    """The asking member has this part of a `departure` of ours."""

    departure: str
    item: str


@remote_message("instances.landed")
class Landed(msgspec.Struct, frozen=True, array_like=True):
    """Has the plan with this id ended here? Answer, then: why the instance doesn't run, "" if all is well. `created_at`: of the plan, as
    its id may be that of another one soon."""

    plan_id: int
    created_at: str = ""


class ArrivalsActor(Actor):
    """Several at a time. `fetch` opens departures of other members, `connect` their sockets."""

    serves_many = True

    def __init__(self, host: Host, fetch: OpenDeparture, connect: OpenSocket) -> None:
        self._host = host
        self._fetch = fetch
        self._connect = connect
        self._changed = asyncio.Event()
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Follow plans: they say when an old place has let go."""
        self._unsubscribe = self._host.consensus().subscribe_applied(self._applied)

    async def stopped(self, reason: str) -> None:
        """Follow them no more."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    def _applied(self, _index: int, topics: frozenset[str]) -> None:
        if TOPIC in topics:
            self._changed.set()
            self._changed = asyncio.Event()

    async def receive(self, message: object) -> object:
        """Take an instance in; tell how it has landed."""
        match message:
            case Arrive():
                ready: asyncio.Future[list[object]] = asyncio.get_running_loop().create_future()
                self.context.run(self._arrive(message, ready), name=f"arrival of instance {message.instance_id}")
                return Later(_answer(ready))
            case Expect():
                return Later(self._expect(message))
            case Taken(departure, item):
                if departure in self._host.departures:
                    self._host.departures[departure].taken(item)
                return None
            case TakeBackups():
                return Later(
                    self._take_backups(message.member_id, message.departure, message.volume_id, late=message.late)
                )
            case Landed():
                return Later(self._landed(message))
            case _:
                return self.unhandled(message)

    async def _arrive(self, message: Arrive, ready: asyncio.Future[list[object]]) -> None:
        try:
            await self._host.consensus().read_barrier(timeout_s=BARRIER_S)
            await self._take_in(message, ready)
        except (ApiError, OSError) as error:
            if not ready.done():
                ready.set_exception(error if isinstance(error, ApiError) else MemberError(str(error)))
        except Exception as error:  # something of this instance's: all others go on arriving
            _log.exception("instance %d can't arrive", message.instance_id)
            if not ready.done():
                ready.set_exception(MemberError(f"Internal error: {error!r}"))
        finally:
            ready.cancel()

    async def _expect(self, message: Expect) -> None:
        """Raises ApiError if this member can't have the instance."""
        record = queries.by_id(self._host.database(), message.instance_id)
        if record is None:
            raise NotFoundError("Instance not found")
        devices = without_volumes(record.expanded_devices)  # it brings them
        volume = self._room_for(record, message.pool, record.project, record.name, devices)[0]
        await disks.look(self._host, record.project, {}, record.expanded_devices)
        await self._host.driver.foresee(volume.kind, self._host.volume_path(volume).parent)

    async def _take_in(self, message: Arrive, ready: asyncio.Future[list[object]]) -> None:
        """Leaving this without the switch of places undoes it: files and row go."""
        host = self._host
        record, volume, new = self._checked(message)
        await disks.look(host, message.project, {}, message.devices or record.expanded_devices)
        plans = Plans(host, self.context.system)
        await finish_leftovers(host, plans, new.project_id, new.name)
        await host.check_new(volume)
        with plans.new("volume.create") as plan:
            try:
                free = instance_names(new.project_id).not_promised(new.name)
                outcome = await plans.begin(plan, transactions.create(new), free)
            except DuplicateError:
                raise ConflictError(f'Instance volume "{message.name}" already exists on the target') from None
            volume_id = int(outcome.rows[0][0][0] or 0)
            if message.backups:
                await self._take_backups(message.member_id, message.backups, volume_id, message.claim)
            await self._fill(message, record, volume)
            if message.live is not None:
                await live.take_in(host, self.context.system, record, message.live, self._connect)
            row = plan_queries.by_claim(host.database(), plan.new.claim)
            if row is None:
                raise ConflictError("The instance was removed meanwhile")
            ready.set_result([volume_id, row.id, row.claim])
            await self._given_up(message.claim)

    async def _fill(self, message: Arrive, record: InstanceRecord, volume: VolumeSpec) -> None:
        """Make the volume. A stopped container that stays in its btrfs pool is cloned: a stream would write all again that it shares with its image."""
        host, storage = self._host, self.context.system.ref(STORAGE_PATH)
        sized = growth.as_it_is(host, record, volume)
        own = host.departures.get(message.departure) if message.member_id == host.member_id() else None
        driver = host.storage[volume.pool.driver]
        clones = isinstance(driver, PathStorage) and driver.caches_images and not volume.is_disk  # ZFS would send it
        if clones and isinstance(own, departures.Departure) and own.stop is None and own.volume.pool == volume.pool:
            await storage.ask(CopyVolume(own.volume, sized, own.snapshots), deadline_s=WORK_S)
            return
        async with self._open(message, volume) as chunks:
            stream = Unpacking(self._while_wanted(chunks, message.claim))
            head = await stream.head()
            parts = self._parts(stream, message, volume)
            bounded = msgspec.structs.replace(sized, most_bytes=growth.most_bytes(host, record, volume))
            await storage.ask(ReceiveVolume(bounded, head.form, parts, moves=True), deadline_s=WORK_S)

    async def _take_backups(
        self, member_id: int, departure: str, volume_id: int, claim: str = "", *, late: bool = False
    ) -> None:
        """Take them in for as long as the move with this `claim` goes on. Raises ApiError, also for a full disk: anything else would end all
        other arrivals."""
        try:
            async with self._fetch(member_id, departure, ()) as chunks:
                take = take_in_late if late else take_in
                await take(self._host, volume_id, self._while_wanted(chunks, claim) if claim else chunks)
        except OSError as error:
            raise MemberError(f"Failed to take backups in: {error.strerror or error}") from error

    async def _parts(
        self, stream: Unpacking, message: Arrive, volume: VolumeSpec
    ) -> AsyncGenerator[tuple[str, AsyncIterator[bytes]], None]:
        """Yield those that hold anything. The instance runs until we have told that we have all until now, so whatever its start here
        needs is done before."""
        async for item, chunks in stream.parts():
            if not item.startswith(ROUND):
                yield item, chunks
                continue
            first = await anext(chunks, None)
            if first is None:
                continue
            yield item, _whole(first, chunks)
            around = self._host.volume_path(volume).parent
            await self._host.driver.foresee(volume.kind, around)
            await self._tell(message, item)

    async def _tell(self, message: Arrive, item: str) -> None:
        """Unheard, the old place waits for a while, and goes on."""
        try:
            old = self.context.system.ref(ARRIVALS_PATH, message.member_id)
            await old.ask(Taken(message.departure, item), deadline_s=TELL_S)
        except ApiError as error:
            _log.info("instance %d: its old place doesn't hear us: %s", message.instance_id, error)

    async def _given_up(self, claim: str) -> None:
        """Return when the old place doesn't mean to give the instance away any more: it has, or it keeps it."""
        while self._is_sent(claim):
            await self._changed.wait()

    async def _while_wanted(self, chunks: AsyncIterator[bytes], claim: str) -> AsyncGenerator[bytes, None]:
        """Yield the same. Raises ConflictError as soon as the old place keeps the instance, however silent the stream is."""
        waiting: asyncio.Timeout | None = None

        async def watch() -> None:
            await self._given_up(claim)
            if waiting is not None:
                waiting.reschedule(asyncio.get_running_loop().time())

        given_up = spawn(watch(), name="watch over a move")
        try:
            while not given_up.done():
                try:
                    async with asyncio.timeout(None) as waiting:
                        chunk = await anext(chunks, None)
                except TimeoutError:
                    if given_up.done():
                        break
                    raise
                finally:
                    waiting = None
                if chunk is None:
                    return
                yield chunk
        finally:
            given_up.cancel()
        raise ConflictError("The instance stays where it is")

    def _is_sent(self, claim: str) -> bool:
        """Whether the old place still has the instance, and means to give it away."""
        plan = plan_queries.by_claim(self._host.database(), claim)
        return plan is not None and plan.step in ("", SEND) and not plan.undoing

    def _checked(self, message: Arrive) -> tuple[InstanceRecord, VolumeSpec, NewVolume]:
        """Return the instance, and its volume to be. Raises ApiError if this member can't have the instance."""
        host = self._host
        record = queries.by_id(host.database(), message.instance_id)
        project_id = queries.project_id(host.database(), message.project)
        if record is None or project_id is None:
            raise NotFoundError("Instance not found")
        devices = message.devices or record.expanded_devices
        volume, pool_id = self._room_for(record, message.pool, message.project, message.name, devices)
        new = NewVolume(
            name=message.name,
            pool_id=pool_id,
            node_id=host.member_id(),
            project_id=project_id,
            type=3 if record.type == "virtual-machine" else 0,
            content=0,
            description="",
            created_at=host.now(),
            config={},
        )
        return record, volume, new

    def _room_for(
        self, record: InstanceRecord, pool_name: str, project: str, name: str, devices: Mapping[str, Mapping[str, str]]
    ) -> tuple[VolumeSpec, int]:
        """Return the root volume that an instance would have here, and the id of its pool. Raises ApiError if this member can't have it
        with these `devices`."""
        host = self._host
        pool = host.pool(pool_name)
        host.driver.require(record.type)
        disks.check_changed(host, project, {}, devices, of=record.type)
        _, root = root_disk(record.expanded_devices)
        return VolumeSpec(pool_spec(pool), name, project, record.type, volume_config(root)), pool.id

    @asynccontextmanager
    async def _open(self, message: Arrive, volume: VolumeSpec) -> AsyncIterator[AsyncIterator[bytes]]:
        driver = self._host.storage[volume.pool.driver]
        forms = (*driver.stream_formats, *((CHANGES,) if driver.takes_changes else ()), departures.TELLS)
        if message.member_id != self._host.member_id():
            async with self._fetch(message.member_id, message.departure, forms) as chunks:
                yield chunks
            return
        departure = self._host.departures.get(message.departure)
        if departure is None:  # it was cancelled meanwhile
            raise ConflictError("The instance is not on its way any more")
        async with lent(departure.stream(forms)) as chunks:
            yield chunks

    async def _landed(self, message: Landed) -> str:
        await self._host.consensus().read_barrier(timeout_s=BARRIER_S)
        while (plan := plan_queries.by_id(self._host.database(), message.plan_id)) is not None:
            if plan.created_at != message.created_at:
                break
            await self._changed.wait()
            record = queries.by_id(self._host.database(), plan.subject_id)
            if record is not None and record.node_id != self._host.member_id():
                self._host.arrived[plan.created_at] = f'The instance could not stay there: it is on "{record.location}"'
        return self._host.arrived.pop(message.created_at, "")


async def _whole(first: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for chunk in rest:
        yield chunk


async def _answer(ready: asyncio.Future[list[object]]) -> list[object]:
    try:
        return await ready
    except asyncio.CancelledError:
        if ready.cancelled():
            raise MemberError("The target gave up") from None
        raise
