"""How snapshots of instances come, get another name and go, how an instance goes back to one, and how it becomes what another
one is (docs/plans.md).

Owns the steps. Begun by the service of snapshots; must never touch a snapshot or instance that has no such plan.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import STORAGE_PATH, Host, check_free, check_usable
from incus_actors.actors.instances.messages import AwaitStop, ProfilesChanged, Resume, Settle, Stop, Update, actor_of
from incus_actors.actors.plans.kinds import Kind, Step, Work
from incus_actors.actors.plans.plans import last_portion
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.attached_snapshots import VOLUMES, AttachedSteps
from incus_actors.actors.storage.growth import size_in_copies
from incus_actors.actors.storage.messages import (
    ActivateVolume,
    Bring,
    CreateSnapshot,
    DeleteSnapshot,
    RefreshVolume,
    RenameSnapshot,
    RestoreSnapshot,
    UndoRefresh,
)
from incus_actors.actors.storage.plans import added
from incus_actors.domain.instance_config import DISK_SIZE, SAVED, parse_size
from incus_actors.domain.instances import expand_config, expand_devices, only_removes, root_disk
from incus_actors.drivers.base import DriverError, KeepsMemory, RunStatus
from incus_actors.drivers.storage.base import MOMENT
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.sizes import check_beside, own_size
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import ApiError, BadRequestError, NotFoundError
from incus_actors.model.instances import Devices
from incus_actors.model.transaction import Transaction, joined
from incus_actors.state.queries import instance_snapshots as queries
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import leases
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instance_snapshots as transactions
from incus_actors.state.transactions import instances as instance_transactions

with lazy.imports():
    from incus_actors.drivers.qemu import memory

_log = logging.getLogger(__name__)

WORK_S: Final = 24 * 3600.0
STOP_S: Final = 700.0
NAME: Final = "name"  #: the detail of a renaming: the new name; of a restoration: the snapshot's
STATEFUL: Final = "stateful"  #: of a restoration: the instance goes on with what it had in its memory
SIZE: Final = "size"  #: of a restoration: what the root disk will have, which its project counts from now on
RESTORE: Final = "instance.restore"
#: Plans that have an instance to themselves while it is there, and what is said to others.
EXCLUSIVE: Final = {
    RESTORE: "restore",
    "instance.move": "migrate",
    "instance.refresh": "copy",
    "instance.recover": "recover",
    "instance.abandon": "recover",
}


class Refresh(Struct, frozen=True):
    """What an instance becomes: `bring` brings the files, `rows` returns what is written down of each new snapshot."""

    bring: Bring
    rows: Callable[[InstanceRecord], list[Transaction]]


def check_no_plan(host: Host, instance_id: int, message: object = None) -> None:
    """Raise BadRequestError `Instance is busy running a "restore" operation` while a plan has the instance to itself.

    One that was taken over and has not begun takes a `message` that only removes devices: it may be waiting for a volume of a member that
    never comes back.
    """
    plan = plan_queries.about(host.database(), "instance", instance_id)
    if plan is None or plan.kind not in EXCLUSIVE:
        return
    ownership = leases.ownership(host.database(), instance_id) if EXCLUSIVE[plan.kind] == "recover" else None
    check_free(ownership is None or not ownership.given, EXCLUSIVE[plan.kind])
    record = host.record(instance_id)
    had = record.expanded_config, record.expanded_devices
    if not (isinstance(message, Update) and only_removes(had, (message.config, message.devices))):
        remedy = f'{plan.error}; "incus config device remove" lets it begin without a device' if plan.error else ""
        raise BadRequestError('Instance is busy running a "recover" operation', remedy=remedy)


def check_whole(host: Host, instance_id: int) -> None:
    """Raise the same while an instance is being refreshed: its volume is neither the old nor the new one, and whoever asks for it would wait."""
    check_free(plan_queries.refreshes(host.database(), "instance", instance_id), EXCLUSIVE["instance.refresh"])


def check_idle(host: Host, record: InstanceRecord) -> None:
    """Raise BadRequestError likewise, and also while the instance is being made or removed."""
    check_no_plan(host, record.id)
    check_usable(record.phase)


async def drop_memory(host: Host, system: ActorSystem, record: InstanceRecord) -> None:
    """Remove the memory that has come with the volume of a machine which is to begin anew: nothing keeps its "size.state", which is what
    projects count, from being lowered. Raises ApiError."""
    if record.type != "virtual-machine":
        return
    volume = host.volume_of(record)
    await system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=WORK_S)
    try:
        await on_pool(memory.forget, host.volume_path(volume))
    except OSError as error:
        raise DriverError(f"Its saved state can't be removed: {error.strerror}") from error


class SnapshotPlans:
    """The steps, for this member's instances."""

    def __init__(self, host: Host, system: ActorSystem) -> None:
        self._host = host
        self._system = system
        self._attached = AttachedSteps(host, self._ask)

    def kinds(self) -> tuple[Kind, ...]:
        """Return them for PlansActor. A crash ends a making with nothing left; all else is gone on with."""
        return (
            Kind(
                "instance_snapshot.create",
                (Step("rows", self._attached.check, self._forget), Step("files", self._make, self._undo_make)),
            ),
            Kind(
                "instance_snapshot.delete",
                (Step("files", self._remove_all, final=True), Step("rows", self._forget, final=True)),
            ),
            Kind("instance_snapshot.rename", (Step("files", self._rename, self._rename_back),), resumes=True),
            Kind(
                RESTORE,
                (
                    Step("stop", self._stop, self._go_on),
                    Step("files", self._restore),
                    Step("rows", self._restore_rows, final=True),
                    Step("start", self._go_on, final=True),
                ),
                resumes=True,
            ),
            Kind(
                "instance.refresh",
                (Step("files", self._refresh, self._undo_refresh), Step("tidy", self._refreshed, final=True)),
            ),
        )

    async def _ask(self, message: object) -> None:
        await self._system.ref(STORAGE_PATH).ask(message, deadline_s=WORK_S)

    # --- snapshots ------------------------------------------------------------------------------------------

    def _found(self, work: Work) -> tuple[InstanceSnapshotRow, VolumeSpec]:
        found = queries.by_id(self._host.database(), work.subject_id)
        if found is None:
            raise NotFoundError("Instance snapshot not found")
        return found, self._host.volume_of(self._host.record(found.instance_id))

    async def _make(self, work: Work) -> Transaction | None:
        found, volume = self._found(work)
        record, driver = self._host.record(found.instance_id), self._host.driver
        hold = driver.paused if VOLUMES in work.details else driver.still  # all its volumes are of one moment
        held = driver.remembered(self._host.spec(record)) if found.stateful else hold(self._host.status_spec(record))
        async with held:
            await self._ask(CreateSnapshot(volume, found.name))
            rows = await self._attached.create(work, found)
        await self._drop_left_memory(found)
        return rows

    async def _drop_left_memory(self, found: InstanceSnapshotRow) -> None:
        """A machine that has ended in the middle of a stateful snapshot has not gone on, which would have removed that."""
        record = self._host.record(found.instance_id)
        if found.stateful and not record.stateful and not self._runs(record):
            await drop_memory(self._host, self._system, record)

    async def _undo_make(self, work: Work) -> None:
        await self._attached.undo_create(work)
        await self._drop_left_memory(self._found(work)[0])
        await self._remove(work)

    async def _remove_all(self, work: Work) -> Transaction | None:
        await self._remove(work)
        return await self._attached.delete(work)

    async def _remove(self, work: Work) -> None:
        found, volume = self._found(work)
        await self._ask(DeleteSnapshot(volume, found.name))

    async def _forget(self, work: Work) -> Transaction:
        found = queries.by_id(self._host.database(), work.subject_id)
        if found is None:
            raise NotFoundError("Instance snapshot not found")
        planned = plan_queries.there(self._host.database())
        return transactions.delete(found.id, found.instance_id, found.name, planned=planned)

    async def _rename(self, work: Work) -> Transaction:
        found, volume = self._found(work)
        await self._give_name(volume, found.name, work.details[NAME])
        planned = plan_queries.there(self._host.database())
        return transactions.rename(found.id, found.instance_id, found.name, work.details[NAME], planned=planned)

    async def _rename_back(self, work: Work) -> None:
        found, volume = self._found(work)
        if found.name not in await self._host.storage[volume.pool.driver].snapshots(volume):
            await self._give_name(volume, work.details[NAME], found.name)

    async def _give_name(self, volume: VolumeSpec, old: str, new: str) -> None:
        if old in await self._host.storage[volume.pool.driver].snapshots(volume):  # else an earlier life has done it
            await self._ask(RenameSnapshot(volume, old, new))

    # --- back to a snapshot ---------------------------------------------------------------------------------

    def _runs(self, record: InstanceRecord) -> bool:
        return self._host.status(record) is not RunStatus.STOPPED

    async def _stop(self, work: Work) -> None:
        """Kill it: what it would still write is lost anyway."""
        await self._attached.check(work)
        record, found = self._wanted(work)
        if work.details.get(STATEFUL) and found is not None:
            await self._check_saved(record, found)
        await ask_instance(self._system, work.subject_id, Settle())
        if self._runs(self._host.record(work.subject_id)):
            await ask_instance(self._system, work.subject_id, Stop(force=True, keep_power=True, by_plan=True))

    async def _check_saved(self, record: InstanceRecord, found: InstanceSnapshotRow) -> None:
        """Raise ApiError unless an instance could go on with the memory of a snapshot: its profiles don't go back."""
        config = expand_config(record.layers, restored_config(record, found))
        devices = expand_devices(record.layers, await restored_devices(self._host, record, found))
        spec = self._host.spec(replace(record, expanded_config=config, expanded_devices=devices))
        volume, driver = self._host.volume_of(record), self._host.driver.of(record.type)
        if isinstance(driver, KeepsMemory):
            async with self._host.storage[volume.pool.driver].readable(volume, found.name) as path:
                await check_beside(path, root_disk(devices)[1])
                await driver.check_saved(replace(spec, volume_dir=path))

    def _wanted(self, work: Work) -> tuple[InstanceRecord, InstanceSnapshotRow | None]:
        """Return an instance, and the snapshot that it goes back to; None: that was removed by other means in the middle of it."""
        record = self._host.record(work.subject_id)
        of_instance = queries.snapshots(self._host.database(), [record.id]).get(record.id, [])
        return record, next((one for one in of_instance if one.name == work.details[NAME]), None)

    async def _restore(self, work: Work) -> None:
        self._attached.check_unused(work)
        record, found = self._wanted(work)
        if found is not None:  # with the size that it will be said to have
            devices = await restored_devices(self._host, record, found)
            record = replace(record, expanded_devices=expand_devices(record.layers, devices))
            work.details[SIZE] = str(own_size(self._host.volume_of(record)))  # its copies may go meanwhile
        await self._ask(RestoreSnapshot(self._host.volume_of(record), work.details[NAME]))

    async def _restore_rows(self, work: Work) -> Transaction | None:
        await self._attached.restore(work)  # in the final step: once the root has gone back, they must
        record, found = self._wanted(work)
        if not work.details.get(STATEFUL):
            await drop_memory(self._host, self._system, record)
        if found is None:
            return None
        got = work.details.get(SIZE, "0")
        devices = await restored_devices(self._host, record, found, parse_size(got))
        again = instance_transactions.restore(record.id, record.node_id, restored_config(record, found), devices)
        # What the volume has now of its memory counts only if that is wanted.
        keys: dict[str, str | None] = (
            {SAVED: "true", "volatile.last_state.power": "RUNNING"} if work.details.get(STATEFUL) else {SAVED: None}
        )
        if 0 < parse_size(got) < parse_size(root_disk(expand_devices(record.layers, devices))[1].get("size") or "0"):
            keys[DISK_SIZE] = (
                got  # it has got its first copy meanwhile: its start makes it as large as it is said to be
            )
        return joined(again, instance_transactions.set_keys(record.id, record.node_id, keys))

    async def _go_on(self, work: Work) -> None:
        """Let it run if it did. A start that fails is told, and leaves a stopped instance: nothing is unfinished."""
        if DISK_SIZE in instance_queries.volatile(self._host.database(), work.subject_id):  # it may fit now
            await ask_instance(self._system, work.subject_id, ProfilesChanged())
        work.result = await resume_instance(self._system, work.subject_id)

    # --- what another instance is ---------------------------------------------------------------------------

    async def _refresh(self, work: Work) -> Transaction:
        """Only one that stands still: it would write into what comes."""
        wish: Refresh = work.given
        await ask_instance(self._system, work.subject_id, Settle())
        record = self._host.record(work.subject_id)
        if self._runs(record):
            raise BadRequestError("Failed getting exclusive access to target instance: Instance is running")
        await self._ask(RefreshVolume(self._host.volume_of(record), added(work), wish.bring))
        await drop_memory(self._host, self._system, record)
        anew = instance_transactions.set_keys(record.id, record.node_id, {SAVED: None})  # its own memory is gone
        return await last_portion(self._host, work.plan, [*wish.rows(record), anew])

    async def _refreshed(self, work: Work) -> None:
        await self._ask(DeleteSnapshot(self._host.volume_of(self._host.record(work.subject_id)), MOMENT))

    async def _undo_refresh(self, work: Work) -> None:
        """A snapshot with a row stays: it has come whole, or somebody has taken that name just before this began."""
        record = self._host.record(work.subject_id)
        others = {one.name for one in queries.snapshots(self._host.database(), [record.id]).get(record.id, [])}
        await self._ask(UndoRefresh(self._host.volume_of(record), [name for name in added(work) if name not in others]))


def restored_config(record: InstanceRecord, found: InstanceSnapshotRow) -> dict[str, str]:
    """Return the config of an instance that goes back to a snapshot: what a user has set is the snapshot's again; what the instance is
    to the world (its MAC, its ids) stays."""
    config = {key: value for key, value in found.config.items() if not key.startswith("volatile.")}
    config |= {key: value for key, value in record.config.items() if key.startswith("volatile.")}
    if "volatile.base_image" in found.config:
        config["volatile.base_image"] = found.config["volatile.base_image"]
    return config


async def restored_devices(host: Host, record: InstanceRecord, found: InstanceSnapshotRow, got: int = 0) -> Devices:
    """Return the devices of an instance that goes back to a snapshot: those that it had, in the pool where it is now. If that can't make the root disk as small as
    they say, or it has copies of a larger one, they say how large it will be: limits of projects count that.
    `got`: its size, if it has gone back already. Raises DriverError."""
    devices = {name: dict(device) for name, device in found.devices.items()}
    expanded = expand_devices(record.layers, devices)
    name, root = root_disk(expanded)
    volume = host.volume_of(replace(record, expanded_devices=expanded))
    if root.get("pool") != volume.pool.name:  # it has moved since
        root = devices[name] = {**root, "pool": volume.pool.name}
    if size := own_size(volume):
        least = await host.storage[volume.pool.driver].size_min(volume, found.name)
        least = max(least, got, await size_in_copies(host, record))
        if size < least:
            devices[name] = {**root, "size": str(least)}
    return devices


async def ask_instance(system: ActorSystem, instance_id: int, message: object) -> None:
    """Have the actor of an instance of this member do something for a plan. Raises what it raises."""
    ref = await actor_of(system, instance_id)
    await ref.ask(message, deadline_s=STOP_S)


async def resume_instance(system: ActorSystem, instance_id: int) -> ApiError | None:
    """Let an instance run again if it ran before its plan; return why it can't. Raises AskError when this daemon ends: the next one
    goes on."""
    try:
        await ask_instance(system, instance_id, AwaitStop())  # the plan may have failed in the middle of its own
        await ask_instance(system, instance_id, Resume())
    except AskError:
        raise
    except ApiError as error:
        _log.warning("instance %d can't be started again: %s", instance_id, error)
        return error
    return None
