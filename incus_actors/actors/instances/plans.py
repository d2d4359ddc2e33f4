"""How an instance comes, gets another name and goes on this machine: plans (docs/plans.md).

Owns their steps. Begun by the instance service and by InstanceActor; must never touch an instance that has no such plan.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances.copies import SharedPools
from incus_actors.actors.instances.messages import Settle
from incus_actors.actors.instances.moves import MovePlans, leave_behind
from incus_actors.actors.instances.recovery import Beginnings
from incus_actors.actors.instances.snapshot_plans import NAME, SnapshotPlans, ask_instance, drop_memory
from incus_actors.actors.plans.kinds import Kind, Step, Work
from incus_actors.actors.plans.plans import Plans, last_portion
from incus_actors.actors.runtime.ref import ActorRef
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import CheckPool, CreateVolume, DeleteVolume, HasVolume, RenameVolume
from incus_actors.actors.storage.plans import finish_leftovers
from incus_actors.drivers.base import DriverError, Progress, RunStatus
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.storage import backup_files
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import BadRequestError, NotFoundError
from incus_actors.model.transaction import Transaction, joined
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions.plans import instance_names, snapshots_alone, volume_names

_log = logging.getLogger(__name__)

WORK_S = 3600.0  #: the longest that unpacking or removing a volume may take
_ANY_ROOT = {"type": "disk", "path": "/", "pool": "?"}


#: Brings the contents into the root volume of a new instance, whose rows are there; it may leave a half behind. What it returns,
#: the rows of each snapshot, is committed when all is done.
Fill = Callable[[InstanceRecord, VolumeSpec], Awaitable[Sequence[Transaction] | None]]


class Contents(Struct, frozen=True):
    """An image that a new instance is made of."""

    image: ImageFiles
    progress: Progress | None = None


class InstancePlans:
    """The steps, for this member's instances."""

    def __init__(self, host: Host, system: ActorSystem, beginnings: Beginnings | None = None) -> None:
        self._host = host
        self._system = system
        self._beginnings = beginnings or Beginnings(host, system, SharedPools(host, system))

    def kinds(self) -> tuple[Kind, ...]:
        """Return them for PlansActor. What was not made whole is removed; what was half removed, too; what was half renamed
        gets its new name."""
        return (
            *SnapshotPlans(self._host, self._system).kinds(),
            *MovePlans(self._host, self._system, self._beginnings).kinds(),
            Kind("instance.rename", (Step("files", self._rename, self._rename_back),), resumes=True),
            Kind("instance.create", (Step("rows", undo=self._forget), Step("files", self._make, self._remove))),
            Kind("instance.delete", (Step("files", self._remove, final=True), Step("rows", self._forget, final=True))),
            Kind(
                "instance.rebuild",
                (
                    Step("unpack", self._make_other, self._remove_other),
                    Step("old", self._remove_old, final=True),
                    Step("new", self._exchange, final=True),
                ),
            ),
        )

    @property
    def _storage(self) -> ActorRef:
        return self._system.ref(STORAGE_PATH)

    async def _make(self, work: Work) -> Transaction | None:
        """Unpack the image that is `work.given`, or fill it as that does; the result is the root volume."""
        contents: Contents | Fill = work.given
        record = self._host.record(work.subject_id)
        volume, change = self._host.volume_of(record), None
        if isinstance(contents, Contents):
            with self._host.pins.hold(contents.image.fingerprint):
                await self._storage.ask(CreateVolume(volume, contents.image, contents.progress), deadline_s=WORK_S)
        elif (rows := await contents(record, volume)) is not None:
            change = await last_portion(self._host, work.plan, rows)
        await drop_memory(self._host, self._system, record)
        await self._host.driver.prepare(self._host.spec(record))
        work.result = volume
        return change

    async def _remove(self, work: Work) -> None:
        record = self._host.record(work.subject_id)
        spec = self._host.status_spec(record)
        self._host.driver.unwatch(spec)
        if self._host.driver.status(spec) not in (RunStatus.STOPPED, RunStatus.ERROR):
            await self._host.driver.stop(spec, force=True)
        try:
            # Its rows say where the files are, also if it has lost its root disk to a profile that changed at the same time
            volume = self._host.volume_of(replace(record, expanded_devices={**record.expanded_devices, "": _ANY_ROOT}))
        except (BadRequestError, NotFoundError):
            volume = None  # the pool is gone, and the volume with it
        if volume is not None:
            await self._storage.ask(DeleteVolume(volume), deadline_s=WORK_S)
        row = volume_queries.root_of(self._host.database(), record.project_id, record.name, record.node_id)
        if row is not None:
            await backup_files.forget_all(self._host.directory, row.id)
        await self._host.driver.delete(spec)

    # --- another root file system: made beside the old one, which goes when the new one is whole ----------------

    def _volumes(self, work: Work) -> tuple[VolumeSpec, VolumeSpec]:
        """Return the root volume, and the one that is to take its place."""
        volume = self._host.volume_of(self._host.record(work.subject_id))
        return volume, replace(volume, name=f"{volume.name}.rebuild")  # no instance can have such a name

    async def _make_other(self, work: Work) -> None:
        """Begin only when the instance stands still: it may have been started since somebody looked."""
        contents: Contents | None = work.given
        await ask_instance(self._system, work.subject_id, Settle())
        record = self._host.record(work.subject_id)
        if self._host.status(record) is not RunStatus.STOPPED:
            raise BadRequestError("Instance must be stopped to be rebuilt")
        _, other = self._volumes(work)
        await self._storage.ask(DeleteVolume(other), deadline_s=WORK_S)
        if contents is None:
            await self._storage.ask(CreateVolume(other), deadline_s=WORK_S)
            return
        with self._host.pins.hold(contents.image.fingerprint):
            await self._storage.ask(CreateVolume(other, contents.image, contents.progress), deadline_s=WORK_S)

    async def _remove_other(self, work: Work) -> None:
        await self._storage.ask(DeleteVolume(self._volumes(work)[1]), deadline_s=WORK_S)

    async def _remove_old(self, work: Work) -> None:
        """As long as the new one has its first name: after that what has the old name is the new one."""
        volume, other = self._volumes(work)
        if await on_pool(self._host.storage[other.pool.driver].has_volume, other):
            await self._storage.ask(DeleteVolume(volume), deadline_s=WORK_S)

    async def _exchange(self, work: Work) -> Transaction:
        """Give the new volume its name, unless that was done before a crash; return what the new image says."""
        volume, other = self._volumes(work)
        if await on_pool(self._host.storage[other.pool.driver].has_volume, other):
            await self._storage.ask(RenameVolume(other, volume), deadline_s=60)
        record = self._host.record(work.subject_id)
        try:
            await self._host.driver.prepare(self._host.spec(record))
        except (DriverError, BadRequestError, NotFoundError) as error:
            # The old files are gone: who waited for better ones, or for a volume that a profile names, could never remove the instance
            _log.warning("instance %s can't be started with its new root file system: %s", record.name, error)
        return transactions.set_keys(record.id, record.node_id, {k: v or None for k, v in work.details.items()})

    # --- another name ---------------------------------------------------------------------------------------

    async def _rename(self, work: Work) -> Transaction:
        record = self._host.record(work.subject_id)
        await self._give_name(record, replace(record, name=work.details[NAME]))
        planned = plan_queries.there(self._host.database())
        renamed = transactions.rename(
            record.id, record.node_id, record.name, work.details[NAME], record.project_id, planned=planned
        )
        return joined(leave_behind(self._host, record), renamed)

    async def _rename_back(self, work: Work) -> None:
        """Nothing has moved as long as the old name has its files: what has the new one then is somebody else's."""
        record = self._host.record(work.subject_id)
        volume = self._host.volume_of(record)
        if not await self._storage.ask(HasVolume(volume), deadline_s=WORK_S):
            await self._give_name(replace(record, name=work.details[NAME]), record)

    async def _give_name(self, old: InstanceRecord, new: InstanceRecord) -> None:
        """Move files and directories; those that an earlier life has moved are where they belong."""
        pool = self._host.volume_of(self._host.record(old.id)).pool
        was, will = (VolumeSpec(pool, one.name, one.project, old.type) for one in (old, new))
        if await on_pool(self._host.storage[pool.driver].has_volume, was):
            await self._storage.ask(RenameVolume(was, will), deadline_s=60)
        before, after = self._host.status_spec(old), self._host.status_spec(new)
        await self._host.driver.rename(before, replace(after, volume_dir=self._host.volume_path(will)))

    async def _forget(self, work: Work) -> Transaction:
        record = self._host.record(work.subject_id)
        planned = plan_queries.there(self._host.database())
        deleted = transactions.delete(record.id, record.node_id, record.name, record.project_id, planned=planned)
        return joined(leave_behind(self._host, record), replace(deleted, frees=True))


async def rename(host: Host, plans: Plans, record: InstanceRecord, name: str) -> None:
    """Give a stopped instance another name, unless that is somebody's who is still coming, or work on a snapshot goes by the old one. Raises
    ApiError."""
    await finish_leftovers(host, plans, record.project_id, name)
    volume = host.volume_of(record)
    await host.check_new(replace(volume, name=name))
    pool_id, type_ = host.pool(volume.pool.name).id, volume_queries.TYPE_NUMBERS[record.type]
    free = (
        *instance_names(record.project_id).free(name),
        *volume_names(pool_id, record.node_id, record.project_id, type_).free(name),
    )
    with plans.new("instance.rename", record.id, {NAME: name}) as plan:
        await plans.begin(plan, transactions.still_here(record.id, record.node_id), snapshots_alone(record.id), *free)
        await plans.run(plan)


async def check_pool(host: Host, storage: ActorRef, record: InstanceRecord) -> None:
    """Raise UnavailableError if the pool of an instance is not there just now: only the row would go."""
    with contextlib.suppress(BadRequestError, NotFoundError):  # the pool is gone, and the volume with it
        await storage.ask(CheckPool(host.volume_of(record).pool), deadline_s=60)
