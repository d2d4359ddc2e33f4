"""The other half of copies: takes in what owners send, keeps what they say, and makes an instance of it when that is given to us.

Owns the generations of instances that this member doesn't own; run by CopiesActor. Must never take anything from a member that does not own
the instance now, as our own rows have it, nor give up the data of a life that ended here unless the next one began with all of it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from contextlib import AsyncExitStack
from typing import Final

from msgspec.structs import replace

from incus_actors.actors.copies.losers import Losers
from incus_actors.actors.copies.messages import ANOTHER, NOT_OURS, Follow, Have
from incus_actors.actors.host import Host, pool_spec
from incus_actors.actors.instances.arrivals import OpenDeparture
from incus_actors.actors.instances.copies import lacking_bridge
from incus_actors.actors.instances.disks import spec_of
from incus_actors.actors.storage import growth
from incus_actors.domain.generations import instance_of, key_of, newest, of, position, snapshot_name
from incus_actors.domain.instance_config import is_true, start_priority
from incus_actors.domain.leases.leases import SHARED
from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.storage.generations import Generations, part_of
from incus_actors.drivers.storage.mounts import has_failed
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.volume_frames import Unpacking
from incus_actors.errors import UNREADABLE, ApiError, MemberError
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import leases
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.attached import AttachedVolumes
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import leases as transactions
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)

FREE_LEAST: Final = 0.05  #: of a pool: with less it takes no copies
SWEEP_S: Final = 1.0
AGAIN_S: Final = 30.0  #: until what could not be removed is tried again
FORESEEN_MOST: Final = 8  #: starts that are prepared


class CopyHolder:
    """One per daemon. `fetch` opens departures of other members."""

    def __init__(self, host: Host, losers: Losers, fetch: OpenDeparture) -> None:
        self._host = host
        self._losers = losers
        self._fetch = fetch
        self._locks: dict[int, asyncio.Lock] = {}
        self._coming: dict[asyncio.Task[list[str] | ApiError], frozenset[int]] = {}
        self._changed = asyncio.Event()

    # --- what owners ask ------------------------------------------------------------------------------------

    def _ours(self) -> dict[int, leases.CopyRow]:
        """Return the copies that this member is to have, by instance."""
        own = self._host.member_id()
        with self._host.database().snapshot() as snapshot:
            return {row.instance_id: row for row in leases.copies(snapshot) if row.member_id == own}

    @contextlib.asynccontextmanager
    async def _alone(self, instances: Collection[int]) -> AsyncIterator[None]:
        """Hold these instances: whoever takes in, removes or makes a volume of generations does it alone."""
        async with AsyncExitStack() as stack:
            for instance_id in sorted(set(instances)):
                await stack.enter_async_context(self._locks.setdefault(instance_id, asyncio.Lock()))
            yield

    async def have(self, sender: int, message: Have) -> list[list[str]]:
        """Answer what we have of a member's instances. What an earlier life has left here is put aside first."""
        pool, generations = self._pool(message.pool)
        async with self._alone([instance_id for instance_id, _ in message.instances]):
            ours = self._ours()
            refusals = {one: _refusal(ours.get(one), sender, epoch) for one, epoch in message.instances}
            # Only its old generations tell whose that is, and new ones replace them
            for key in self._left_behind(pool):
                refusals[instance_of(key)] = "what it has left here under another name is not put aside yet"
            for instance_id in [i for i, refusal in refusals.items() if not refusal]:
                try:
                    refusals[instance_id] = await self._left_over(instance_id)
                except (ApiError, OSError, *UNREADABLE) as error:  # of one instance: the others have their copies
                    refusals[instance_id] = f"what an earlier life has left here can't be put aside: {error}"
            names = await generations.there(pool)
        found = []
        for instance_id, _ in message.instances:
            record = self._record(instance_id)
            own = [] if record is None else of(key_of(record.id, record.created_at), names)
            refusal = refusals[instance_id] or ("" if record is None else await lacking_bridge(record))
            found.append([refusal] if refusal else ["", *own])
        return found

    async def held(self, instance_id: int) -> str | None:
        """Return the newest generation that is here of an instance, None for none; "" where all members have the same files."""
        record = self._record(instance_id)
        if record is None:
            return None
        volume = self._host.volume_of(record)
        generations = self._host.generations(volume.pool)
        if generations is None:
            has_volume = await on_pool(self._host.storage[volume.pool.driver].has_volume, volume)
            return "" if is_true(volume.pool.config.get(SHARED)) and has_volume else None
        own = of(key_of(record.id, record.created_at), await generations.there(volume.pool))
        return newest(own) or None

    async def newest_of(self, instances: Collection[int]) -> list[str]:
        """Return the newest generation that is here of each of these instances, "" for none."""
        there = [name for pool, generations in self._pools() for name in await generations.there(pool)]
        records = queries.by_ids(self._host.database(), instances, whole=False)
        keys = {one: key_of(one, record.created_at) for one, record in records.items()}
        return [newest(of(keys[one], there)) if one in keys else "" for one in instances]

    async def follow(self, sender: int, message: Follow) -> list[str]:
        """Take generations in. Answers when they are on the disk, or when one of the instances is given to us: then nothing more comes.
        Raises ApiError."""
        coming = spawn(self._tried(sender, message), name=f"copies of member {sender}")
        self._coming[coming] = frozenset(part.instance_id for part in message.parts)
        try:
            await asyncio.wait({coming})
            found = [ANOTHER] * len(message.parts) if coming.cancelled() else coming.result()
        finally:
            coming.cancel()
            del self._coming[coming]
        if isinstance(found, ApiError):
            raise found
        return found

    async def _tried(self, sender: int, message: Follow) -> list[str] | ApiError:
        """Return also what went wrong: that an owner dies while it sends is no defect of ours, and worth a line."""
        try:
            return await self._follow(sender, message)
        except ApiError as error:
            _log.warning("copies of member %d have not come: %s", sender, error)
            return error

    async def _follow(self, sender: int, message: Follow) -> list[str]:
        pool, generations = self._pool(message.pool)
        usage = await self._host.storage[pool.driver].pool_usage(pool)
        if usage.total_bytes and usage.total_bytes - usage.used_bytes < FREE_LEAST * usage.total_bytes:
            return [f'the disk of storage pool "{pool.name}" on {self._host.location()} is full'] * len(message.parts)
        async with self._alone([part.instance_id for part in message.parts]):
            ours = self._ours()
            refusals = {part.name: _refusal(ours.get(part.instance_id), sender, part.epoch) for part in message.parts}
            if all(refusals.values()):
                return list(refusals.values())
            async with self._fetch(sender, message.departure, (pool.driver,)) as chunks:
                stream = Unpacking(chunks)
                await stream.head()  # the owner still waits for this very message: what it wants to be kept is so
                await self._make_room(pool, generations, message, refusals)
                found = await generations.take_in(pool, stream.accepted(refusals))
            come = {part.name: part.instance_id for part in message.parts if found.get(part.name) == ""}
            refusals |= await growth.drop_overgrown(self._host, pool, generations, come)
        return [refusals[part.name] or found.get(part.name, "it has not come") for part in message.parts]

    async def _make_room(
        self, pool: PoolSpec, generations: Generations, message: Follow, refusals: Mapping[str, str]
    ) -> None:
        """Let go of what the owner needs no more: only what is older than what comes, and what comes anew."""
        there, gone = await generations.there(pool), set[str]()
        for part in message.parts:
            if refusals[part.name]:
                continue
            own = of(part.name.partition("@")[0], there)
            last = max(position(other.name) for other in message.parts if other.instance_id == part.instance_id)
            gone |= {name for name in own if name not in part.keep and position(name) < last}
            gone |= {part.name} & set(own)
        if gone:
            await generations.drop(pool, gone)

    async def foresee(self, owner: int) -> None:
        """An owner is silent: while his leases run out, prepare the start of those that he might lose to us."""
        host = self._host
        bound = [one for one, row in self._ours().items() if row.owner == owner and row.state == "current"]
        found = queries.by_ids(host.database(), bound, whole=False)
        records = [record for record in found.values() if not record.phase]
        records.sort(key=lambda record: (-start_priority(record.expanded_config), record.name))
        pools = queries.volume_pools(host.database(), owner)
        for record in records[:FORESEEN_MOST]:
            with contextlib.suppress(ApiError):  # whoever takes it over says what is wrong
                pool, _ = self._pool(pools.get((record.project, record.name), ""))
                volume = VolumeSpec(pool, record.name, record.project, record.type)
                await host.driver.foresee(record.type, host.volume_path(volume).parent)

    # --- what becomes of them -------------------------------------------------------------------------------

    async def take(self, record: InstanceRecord) -> str:
        """See Copies: the newest generation becomes the volume. Who has had the instance before, and gets it back before anybody has
        begun, still has all of it."""
        host, volume = self._host, self._host.volume_of(record)
        _, generations = self._pool(volume.pool.name)
        for coming, instances in self._coming.items():
            if record.id in instances:
                coming.cancel()  # whoever sent that is gone
        async with self._alone([record.id]):
            driver = host.storage[volume.pool.driver]
            if await on_pool(driver.has_volume, volume):
                with host.database().snapshot() as snapshot:
                    ownership = leases.ownership(snapshot, record.id)
                if ownership is not None and ownership.came_from == host.member_id():
                    return ""
                await self._put_aside(record, volume)
            key = key_of(record.id, record.created_at)
            name = newest(of(key, await generations.there(volume.pool)))
            if not name:
                raise MemberError(f'There is no copy of "{record.name}" in storage pool "{volume.pool.name}"')
            await self._prepare_attached(record, generations, name)
            rows = snapshot_queries.snapshots(host.database(), [record.id]).get(record.id, [])
            snapshots = {row.name: snapshot_name(key, row.id, row.created_at) for row in rows}
            await generations.promote(volume.pool, name, volume, snapshots)
            await self._take_attached(record, generations, name)
            return name

    async def _prepare_attached(self, record: InstanceRecord, generations: Generations, name: str) -> None:
        """Put aside what an earlier life has left of attached volumes. Raises MemberError if the copy has not all of them."""
        for key, other in self._attached(record).items():
            if await generations.made_s(other.pool, part_of(name, key)) is None:
                raise MemberError(f'The copy of "{record.name}" is from before volume "{other.name}" was attached')
            if await on_pool(self._host.storage[other.pool.driver].has_volume, other):
                await self._put_aside(record, other, key)

    async def _take_attached(self, record: InstanceRecord, generations: Generations, name: str) -> None:
        """Make the volumes that are attached to an instance, with their snapshots, as `take` does with its own."""
        with self._host.database().snapshot() as snapshot:
            found = AttachedVolumes(snapshot).of(record).snapshots(snapshot, key_of(record.id, record.created_at))
        for key, other in self._attached(record).items():
            its = {one.partition("/")[2]: kept for one, kept in found.items() if one.startswith(f"{key}/")}
            await generations.promote(other.pool, part_of(name, key), other, its)

    async def let_go(self, record: InstanceRecord) -> None:
        """See Copies: what the other one did not begin with is kept."""
        async with self._alone([record.id]):
            await self._left_over(record.id)

    async def _left_over(self, instance_id: int) -> str:
        """Put the volume aside that an instance which others run has left here; return why that can't be now."""
        record, host = self._record(instance_id), self._host
        if record is None or record.node_id == host.member_id():
            return ""
        with host.database().snapshot() as snapshot:
            ownership = leases.ownership(snapshot, instance_id)
            rows = volume_queries.volumes(
                snapshot, project_ids=[record.project_id], type_=record.type, name=record.name, node_id=host.member_id()
            )
        if rows or (ownership is not None and ownership.given):
            return ""  # it is about to come here, or nobody has begun it elsewhere
        volume = host.volume_of(record)
        driver = host.storage[volume.pool.driver]
        if self._host.generations(volume.pool) is None or not await on_pool(driver.has_volume, volume):
            return ""
        left, own = self._left_behind(volume.pool).items(), key_of(record.id, record.created_at)
        if any(place == (record.project, record.name) and key != own for key, place in left):
            return "what another instance has left here under its name is not put aside yet"
        if host.status(record) is not RunStatus.STOPPED:
            if host.leases.holds(record.id):
                return "it still runs here"  # for a moment: whoever keeps the leases ends it
            _log.warning("%s runs on another member now: it is ended here", record.name)
            await host.driver.stop(host.status_spec(record), force=True)
            await host.guests.closed(record.id)
        if await on_pool(has_failed, driver.volume_path(volume)):
            return f'the disk of storage pool "{volume.pool.name}" has failed'
        for key, other in {**self._attached(record), **await self._detached(record, volume.pool)}.items():
            if await on_pool(driver.has_volume, other):
                await self._put_aside(record, other, key)
        await self._put_aside(record, volume)  # last: as long as it is here, all of this is tried again
        return ""

    def _attached(self, record: InstanceRecord) -> dict[str, VolumeSpec]:
        """Return where the volumes that are attached to an instance are on this member, or were: by their keys in generations. One that another
        volume here has the name of was never here."""
        with self._host.database().snapshot() as snapshot:
            found = AttachedVolumes(snapshot).of(record)
        if record.node_id != self._host.member_id() and self._host.member_id() in found.taken:
            return {}
        return {key_of(row.id, row.created_at): spec_of(self._host, row) for row in found.volumes}

    async def _detached(self, record: InstanceRecord, pool: PoolSpec) -> dict[str, VolumeSpec]:
        """Return the same of volumes that went away with an instance, and may belong to it no more: what it began with tells."""
        host, driver = self._host, self._host.storage[pool.driver]
        me, base = host.member_id(), leases.base(host.database(), record.id)
        _, generations = self._pool(pool.name)
        rows = volume_queries.volumes(host.database(), pool_id=host.pool(pool.name).id, type_="custom", whole=False)
        here = {(row.project_id, row.name) for row in rows if row.node_id == me}
        found = {}
        for row in rows:
            key, volume = key_of(row.id, row.created_at), spec_of(self._host, row)
            if (row.project_id, row.name) in here or not await on_pool(driver.has_volume, volume):
                continue
            if await generations.made_s(pool, part_of(base, key)) is not None:
                found[key] = volume
        return found

    async def _put_aside(self, record: InstanceRecord, volume: VolumeSpec, key: str = "") -> None:
        """See to what an earlier life has left: the root volume, or the attached one with this key."""
        _, generations = self._pool(volume.pool.name)
        if not key:
            await self._losers.see_to_strays(generations, volume.pool, key_of(record.id, record.created_at), record)
        base = leases.base(self._host.database(), record.id)
        known = part_of(base, key) if key else base
        if await generations.differs(volume.pool, known, volume):
            await self._losers.keep(record, volume, await generations.made_s(volume.pool, known) if base else None)
        else:
            await self._losers.remove(volume)
        if not key:
            await self._host.forget_moved(volume.project, volume.name, volume.kind)

    # --- what nobody wants any more -------------------------------------------------------------------------

    def applied(self) -> None:
        """Rows have changed."""
        self._changed.set()

    async def run(self) -> None:
        """For as long as the daemon lives: look at what is here whenever rows have changed."""
        await self._host.certain()
        while True:
            self._changed.clear()
            again_s: float | None = None
            for pool, generations in self._pools():
                try:
                    done = await self._sweep(pool, generations)
                except ApiError as error:
                    _log.warning('copies in storage pool "%s": %s', pool.name, error)
                    done = False
                if not done:
                    again_s = AGAIN_S
            await asyncio.sleep(SWEEP_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(again_s):
                    await self._changed.wait()

    async def _sweep(self, pool: PoolSpec, generations: Generations) -> bool:
        """Put aside what earlier lives have left, and remove generations of instances that nobody protects here. Return whether all of that
        could be done: what can't be of one instance keeps nobody else's."""
        me, failed = self._host.member_id(), list[int]()
        with self._host.database().snapshot() as snapshot:
            rows = leases.copies(snapshot)
        left = self._left_behind(pool)
        ours = {row.instance_id for row in rows if row.member_id == me or row.owner == me}
        for instance_id in sorted({row.instance_id for row in rows if row.member_id == me}):
            async with self._apart(instance_id, failed):
                await self._left_over(instance_id)
        for key, (project, name) in left.items():
            async with self._apart(instance_of(key), failed):
                await self._see_to(generations, key, VolumeSpec(pool, name, project))
        for key in sorted({name.partition("@")[0] for name in await generations.there(pool)}):
            instance_id = instance_of(key)
            if (instance_id in ours and self._is_of(key, instance_id)) or (key in left and instance_id in failed):
                continue
            async with self._apart(instance_id, failed):
                await self._forget(pool, generations, key, instance_id)
        return not failed

    @contextlib.asynccontextmanager
    async def _apart(self, instance_id: int, failed: list[int]) -> AsyncIterator[None]:
        """Hold one instance; what goes wrong with it is noted and over."""
        async with self._alone([instance_id]):
            try:
                yield
            except (ApiError, OSError, *UNREADABLE) as error:
                _log.warning("what is here of instance %d can't be tidied up: %s", instance_id, error)
                failed.append(instance_id)

    def _is_of(self, key: str, instance_id: int) -> bool:
        record = self._record(instance_id)
        return record is not None and key_of(record.id, record.created_at) == key

    async def _see_to(self, generations: Generations, key: str, volume: VolumeSpec) -> None:
        """An instance was deleted, or got another name, project or pool, while this member was away: its old volume here is nobody's now. Only one is touched of
        which the generations say that it is this instance's, and nobody has made another one of."""
        host, instance_id = self._host, instance_of(key)
        record = self._record(instance_id) if self._is_of(key, instance_id) else None
        named = queries.location_of(host.database(), volume.project, volume.name)
        now = None if record is None else host.volume_of(record)  # if it is this one, it is seen to with its copies
        volume = volume if now is None else replace(now, pool=volume.pool, name=volume.name, project=volume.project)
        used = volume == now or (named is not None and named.node_id == host.member_id())
        there = await on_pool(host.storage[volume.pool.driver].has_volume, volume)
        if there and not used and set(await generations.whose(volume)) == {key}:
            await self._end(instance_id, volume)
            _log.warning('"%s" is no more since this member was away: what it has left here goes', volume.name)
            if record is None:
                await self._losers.see_to_strays(generations, volume.pool, key, None)
                await self._losers.remove(volume)
                await host.forget_moved(volume.project, volume.name, volume.kind)
            else:
                await self._put_aside(record, volume)
        await host.commit(transactions.seen_to(host.pool(volume.pool.name).id, host.member_id(), key))

    async def _end(self, instance_id: int, volume: VolumeSpec) -> None:
        """End what goes on here of an instance that has no row with this name. Raises MemberError while others see to that."""
        spec = self._host.spec_of_gone(volume.project, volume.name, volume.kind)
        if self._host.driver.status(spec) is not RunStatus.STOPPED:
            if self._host.leases.holds(instance_id):
                raise MemberError("it still runs here")  # for a moment: whoever keeps the leases ends it
            await self._host.driver.stop(spec, force=True)

    async def _forget(self, pool: PoolSpec, generations: Generations, key: str, instance_id: int) -> None:
        """Remove an instance's generations, unless somebody has begun to want them."""
        if self._is_of(key, instance_id):
            rows = [row for row in leases.copies(self._host.database()) if row.instance_id == instance_id]
            if any(self._host.member_id() in (row.member_id, row.owner) for row in rows):
                return
            ownership = leases.ownership(self._host.database(), instance_id)
            if ownership is not None and ownership.given and ownership.came_from == self._host.member_id():
                return  # it was ours, and whoever begins it will want to send only the difference
            if await self._left_over(instance_id):
                return
        names = of(key, await generations.there(pool))
        _log.info("%d generations of instance %s are needed no more", len(names), key)
        await generations.drop(pool, names)

    # --- helpers --------------------------------------------------------------------------------------------

    def _left_behind(self, pool: PoolSpec) -> dict[str, tuple[str, str]]:
        return leases.left_behind(self._host.database(), self._host.pool(pool.name).id, self._host.member_id())

    def _record(self, instance_id: int) -> InstanceRecord | None:
        with self._host.database().snapshot() as snapshot:
            return queries.by_id(snapshot, instance_id)

    def _pool(self, name: str) -> tuple[PoolSpec, Generations]:
        """Raises NotFoundError, MemberError."""
        pool = pool_spec(self._host.pool(name))
        generations = self._host.generations(pool)
        if generations is None:
            raise MemberError(f'Storage pool "{name}" ({pool.driver}) can\'t have copies that follow')
        return pool, generations

    def _pools(self) -> Iterator[tuple[PoolSpec, Generations]]:
        for record in queries.pools(self._host.database(), self._host.member_id()):
            pool = pool_spec(record)
            generations = self._host.generations(pool)
            if record.usable and generations is not None:
                yield pool, generations


def _refusal(row: leases.CopyRow | None, sender: int, epoch: int) -> str:
    """Return why nothing is taken from a member for an instance, "" if it owns that in this epoch and we are to have a copy."""
    if row is None:
        return NOT_OURS
    return "" if (row.owner, row.epoch, row.given) == (sender, epoch, False) else ANOTHER
