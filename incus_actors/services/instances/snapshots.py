"""Snapshots of instances: create, list, show, change, rename, delete, go back to one (docs/rest-api.md 8).

Owns their rules with Incus' texts; called by instance_snapshot_routes.py on the member that has the instance, and by
the schedule. Must never remove a snapshot that has not expired.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import Host, check_usable, source_of
from incus_actors.actors.instances import disks
from incus_actors.actors.plans.plans import Plans, busy
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.commit import DuplicateError, Expect, TransactionConflictError, until_unchanged
from incus_actors.domain import instances as rules
from incus_actors.domain import schedules
from incus_actors.domain.instance_config import check_config, is_true
from incus_actors.domain.instances import expand_config, expand_devices
from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.storage.base import is_reserved
from incus_actors.errors import ApiError, BadRequestError, ConflictError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import ZERO_TIME, InstanceSnapshot, InstanceSnapshotPut, InstanceSnapshotsPost
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Transaction, joined
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.storage.schedule import Kept
from incus_actors.state.queries import instance_snapshots as queries
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as instance_transactions
from incus_actors.state.transactions import plans as plan_transactions
from incus_actors.state.transactions import unchanged
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.actors.instances import nics, snapshot_plans
    from incus_actors.actors.instances.stateful import check_stateful
    from incus_actors.actors.instances.updates import check_honoured
    from incus_actors.actors.storage import attached_snapshots
    from incus_actors.services.storage.snapshots import expiry, next_name, normal_time
    from incus_actors.state.transactions import instance_snapshots as transactions
    from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot

if TYPE_CHECKING:
    from incus_actors.services.instances.instances import InstanceService

_log = logging.getLogger(__name__)

NAME_BYTES_MAX = 128
Devices = dict[str, dict[str, str]]


class InstanceSnapshotService:
    """`project` in every method is the one that the request names."""

    def __init__(self, host: Host, system: ActorSystem, life: InstanceService) -> None:
        self._host = host
        self._life = life
        self._plans = Plans(host, system)

    # --- reading --------------------------------------------------------------------------------------------

    def all_of(self, project: str, name: str) -> list[InstanceSnapshot]:
        """Return the snapshots of an instance, the oldest first. Raises NotFoundError."""
        record = self._life.record(project, name)
        return [shown(record, row) for row in self.rows(record)]

    def rows(self, record: InstanceRecord, *, whole: bool = True) -> list[InstanceSnapshotRow]:
        """Return the rows of an instance's snapshots, the oldest first; not `whole`: without configuration and devices."""
        return queries.snapshots(self._host.database(), [record.id], whole=whole).get(record.id, [])

    def get(self, project: str, name: str, snapshot: str) -> InstanceSnapshot:
        """Return one snapshot. Raises NotFoundError."""
        record = self._life.record(project, name)
        return shown(record, self._row(record, snapshot))

    def _row(self, record: InstanceRecord, snapshot: str) -> InstanceSnapshotRow:
        for row in self.rows(record, whole=False):
            if row.name == snapshot and (found := queries.by_id(self._host.database(), row.id)) is not None:
                return found
        raise NotFoundError(
            f'Failed to fetch snapshot "{snapshot}" of instance "{record.name}" in project "{record.project}":'
            " Instance_snapshot not found"
        )

    # --- creating -------------------------------------------------------------------------------------------

    def check_new(self, project: str, name: str, post: InstanceSnapshotsPost) -> None:
        """Fill in a name; raise what is wrong before the operation begins."""
        record = self._life.record(project, name)
        project_guard.check_may(self._host.database(), project, "snapshot")
        if not post.name:
            taken = {row.name for row in self.rows(record, whole=False)}
            post.name = next_name(record.expanded_config.get("snapshots.pattern", ""), taken, self._now())
        if "/" in post.name:
            raise BadRequestError('Invalid snapshot name: Cannot contain "/"')
        try:
            check_name(post.name)
        except BadRequestError as error:
            raise BadRequestError(f'Failed creating instance snapshot record "{post.name}": {error}') from None
        if post.expires_at is not None:
            post.expires_at = normal_time(post.expires_at)

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self._host.clock_ns() / 1e9, UTC)

    async def create(self, project: str, name: str, post: InstanceSnapshotsPost, caller: Caller | None = None) -> None:
        """Keep an instance as it is now, running or not. Raises what the operation shows as its error."""
        record = self._life.record(project, name)
        snapshot_plans.check_idle(self._host, record)
        if post.stateful:
            if record.type == "virtual-machine":
                check_stateful(self._host, record, "snapshot")
            elif not is_true(record.expanded_config.get("migration.stateful")):
                raise BadRequestError(
                    "Stateful snapshots require that the instance has migration.stateful be set to true"
                )
            if self._host.status(record) is RunStatus.STOPPED:
                raise BadRequestError("Unable to create a stateful snapshot. The instance isn't running")
            if record.type != "virtual-machine":
                raise BadRequestError("Unable to create a stateful snapshot. CRIU isn't installed")
        expires_at = post.expires_at
        if expires_at is None:
            expires_at = expiry(record.expanded_config.get("snapshots.expiry", ""), self._now())
        new = NewInstanceSnapshot(
            name=post.name,
            description="",
            created_at=self._host.now(),
            expires_at="" if expires_at == ZERO_TIME else expires_at,
            config=record.config,
            devices=record.devices,
            stateful=post.stateful,
        )
        failed = f'Failed creating instance snapshot record "{post.name}": '
        known = [row.name for row in self.rows(record, whole=False)]
        await self._host.check_new_snapshot(self._host.volume_of(record), post.name, known)
        volumes = await attached_snapshots.to_create(self._host, record, post.name)
        with self._plans.new("instance_snapshot.create", details=volumes) as plan:
            rows = transactions.create(record.id, record.node_id, new, planned=plan.written)
            free = plan_transactions.instance_snapshot_names(record.id).not_promised(post.name)
            try:
                outcome = await self._host.commit(
                    plan.in_(rows, plan_transactions.alone(record.id), free),
                    refusals={"moved": NotFoundError("Instance not found"), **busy()},
                    failed=failed,
                )
            except DuplicateError as error:
                raise MemberError(
                    f'{failed}Add snapshot info to the database: Failed to create "instances_snapshots" entry:'
                    f" UNIQUE constraint failed: {error.column}"
                ) from None
            await self._run(plan, subject_id=int(outcome.rows[0][0][0] or 0))
        self._tell("instance-snapshot-created", record, post.name, caller)

    async def _run(self, plan: object, *, subject_id: int = 0) -> object:
        try:
            return await self._plans.run(plan, subject_id=subject_id)  # type: ignore[arg-type]
        except AskError as error:
            raise MemberError(f"The work on the instance was interrupted: {error}") from error

    def _tell(self, action: str, record: InstanceRecord, name: str, caller: Caller | None, **context: str) -> None:
        path, mark, query = source_of(record.project, record.name).partition("?")
        self._host.lifecycle(
            action,
            f"{path}/snapshots/{name}{mark}{query}",
            project=record.project,
            caller=caller,
            context=context or None,
            name=record.name,
        )

    # --- changing -------------------------------------------------------------------------------------------

    def check_update(self, project: str, name: str, snapshot: str, put: InstanceSnapshotPut, expect: Expect) -> None:
        """Raise NotFoundError, PreconditionFailedError, BadRequestError before the operation begins."""
        expect(editable(self.get(project, name, snapshot)))
        normal_time(put.expires_at or "")

    async def update(
        self,
        project: str,
        name: str,
        snapshot: str,
        put: InstanceSnapshotPut,
        *,
        expect: Expect | None = None,
        caller: Caller | None = None,
    ) -> None:
        """Change when it expires. Raises NotFoundError, BadRequestError, PreconditionFailedError."""

        async def attempt() -> InstanceRecord:
            record = self._life.record(project, name)
            found = self._row(record, snapshot)
            with unchanged.reading(self._host.database(), unchanged.INSTANCE_SNAPSHOT, found.id) as guard:
                found = self._row(record, snapshot)
            if expect is not None:
                expect(editable(found))
            expires_at = normal_time(put.expires_at or "")
            volumes = attached_snapshots.to_expire(self._host, record, found)
            await self._host.commit(
                transactions.update(found.id, "" if expires_at == ZERO_TIME else expires_at, (guard,), volumes)
            )
            return record

        record = await until_unchanged(attempt)
        self._tell("instance-snapshot-updated", record, snapshot, caller)

    def check_rename(self, project: str, name: str, snapshot: str, new: str) -> None:
        """Raise NotFoundError, BadRequestError, ConflictError before the operation begins."""
        record = self._life.record(project, name)
        self._row(record, snapshot)
        if not new:
            raise BadRequestError("A new name for the instance must be provided")
        if "/" in new:
            raise BadRequestError('Invalid snapshot name: Cannot contain "/"')
        check_name(new)
        if any(row.name == new for row in self.rows(record, whole=False)):
            raise ConflictError(f"Name '{name}/{new}' already in use")

    async def rename(self, project: str, name: str, snapshot: str, new: str, caller: Caller | None = None) -> None:
        """Give it another name. Raises ApiError."""
        record = self._life.record(project, name)
        snapshot_plans.check_no_plan(self._host, record.id)
        await self.rename_row(record, self._row(record, snapshot), new)
        self._tell("instance-snapshot-renamed", record, new, caller, old_name=f"{name}/{snapshot}")

    async def rename_row(self, record: InstanceRecord, found: InstanceSnapshotRow, new: str) -> None:
        """Give files and rows of a snapshot of this member another name. Raises ApiError."""
        await self._host.check_new_snapshot(
            self._host.volume_of(record), new, [row.name for row in self.rows(record, whole=False)]
        )
        with self._plans.new("instance_snapshot.rename", found.id, {snapshot_plans.NAME: new}) as plan:
            free = plan_transactions.instance_snapshot_names(record.id).free(new)
            await self._plans.begin(plan, transactions.still_there(found.id), plan_transactions.alone(record.id), *free)
            await self._run(plan)

    def check_delete(self, project: str, name: str, snapshot: str) -> None:
        """Raise NotFoundError before the operation begins."""
        self._row(self._life.record(project, name), snapshot)

    async def delete(self, project: str, name: str, snapshot: str, caller: Caller | None = None) -> None:
        """Remove it. Raises ApiError."""
        record = self._life.record(project, name)
        await self.delete_row(record, self._row(record, snapshot))
        self._tell("instance-snapshot-deleted", record, snapshot, caller)

    async def delete_row(self, record: InstanceRecord, found: InstanceSnapshotRow) -> None:
        """Remove files and rows of a snapshot of this member. Raises ApiError."""
        snapshot_plans.check_no_plan(self._host, record.id)
        if found.phase is Phase.DELETING:
            await self._plans.finish("instance_snapshot", found.id)
            return
        volumes = attached_snapshots.to_delete(self._host, record, found)
        # It may have left this member while the schedule was at others
        here = joined(transactions.still_there(found.id), instance_transactions.still_here(record.id, record.node_id))
        left = {"moved": NotFoundError("Instance not found")}
        with self._plans.new("instance_snapshot.delete", found.id, volumes) as plan:
            try:
                await self._plans.begin(plan, here, plan_transactions.alone(record.id), refusals=left)
            except TransactionConflictError:
                return  # somebody else has just done it
            await self._run(plan)

    # --- by schedule ----------------------------------------------------------------------------------------

    def kept(self) -> Iterator[Kept]:
        """Yield the instances of this member for the schedule; those that don't run only if they want that."""
        with self._host.database().snapshot() as database:
            ids = queries.kept_by_schedule(database, self._host.member_id())
            records = instance_queries.by_ids(database, ids, whole=False)
            snapshots = queries.snapshots(database, ids, whole=False)
        for record in records.values():
            config = record.expanded_config
            schedule = config.get("snapshots.schedule", "")
            if not record.phase and (schedule or snapshots.get(record.id)):
                runs = self._host.status(record) is not RunStatus.STOPPED
                yield Kept(
                    project=record.project,
                    title=f"instance {record.name}",
                    schedule=schedule if runs or is_true(config.get("snapshots.schedule.stopped")) else "",
                    take=partial(self._take, record),
                    snapshots=[
                        (row.name, row.expires_at, partial(self._expire, record, row))
                        for row in snapshots.get(record.id, [])
                        if not row.phase
                    ],
                )

    async def _expire(self, record: InstanceRecord, found: InstanceSnapshotRow) -> None:
        now = queries.by_id(self._host.database(), found.id)
        if now is not None and now.expires_at == found.expires_at:
            await self.delete_row(record, now)

    async def _take(self, record: InstanceRecord) -> None:
        post = InstanceSnapshotsPost()
        self.check_new(record.project, record.name, post)
        await self.create(record.project, record.name, post)

    def started(self, record: InstanceRecord) -> None:
        """An instance begins to run: it may want a snapshot of that moment (`@startup`)."""
        if schedules.at_startup(record.expanded_config.get("snapshots.schedule", "")):
            spawn(self._take_quietly(record), name=f"snapshot of {record.name} at its start")

    async def _take_quietly(self, record: InstanceRecord) -> None:
        try:
            await self._take(record)
        except (ApiError, OSError) as error:
            _log.warning("no snapshot of instance %s at its start: %s", record.name, error)

    # --- going back -----------------------------------------------------------------------------------------

    def check_restore(self, project: str, name: str, restore: str) -> None:
        """Raise NotFoundError before the operation begins. `restore`: "c1/s1", or "s1"."""
        of, _, wanted = restore.rpartition("/")
        if of not in ("", name):
            raise NotFoundError(
                f"Snapshot {restore} is not one of {name}", remedy='"incus copy" makes an instance of it'
            )
        if not any(row.name == wanted for row in self.rows(self._life.record(project, name))):
            raise NotFoundError(f"Snapshot {name}/{wanted} does not exist")

    async def restore(
        self, project: str, name: str, restore: str, *, stateful: bool = False, caller: Caller | None = None
    ) -> None:
        """Make the instance what it was then; one that runs is stopped for that and started again. Raises ApiError."""
        record = self._life.record(project, name)
        found = self._row(record, restore.rpartition("/")[2])
        if stateful and not found.stateful:
            raise BadRequestError("Stateful snapshot restore requested but snapshot is stateless")
        check_usable(record.phase or found.phase)
        details = {snapshot_plans.NAME: found.name, **({snapshot_plans.STATEFUL: "true"} if stateful else {})}
        details |= await attached_snapshots.to_restore(self._host, record, found)
        own = await snapshot_plans.restored_devices(self._host, record, found)
        if size := rules.root_disk(expand_devices(record.layers, own))[1].get("size"):
            details[snapshot_plans.SIZE] = size
        with self._plans.new(snapshot_plans.RESTORE, record.id, details) as plan:

            async def begin() -> None:
                now = self._host.record(record.id)
                devices = await snapshot_plans.restored_devices(self._host, now, found)
                room = self._check_allowed(record.id, found, devices)
                after = replace(now, expanded_devices=expand_devices(now.layers, devices))
                config = expand_config(now.layers, snapshot_plans.restored_config(now, found))
                await check_honoured(self._host, now, replace(now, expanded_config=config))
                await disks.look(self._host, project, now.expanded_devices, after.expanded_devices)
                free = Transaction((), await nics.check_change(self._host, now, after))
                here = joined(instance_transactions.still_here(record.id, record.node_id), room, free)
                # The plan goes by the name, and only this one was checked
                alone, same = plan_transactions.snapshots_alone(record.id), transactions.is_named(found.id, found.name)
                gone = NotFoundError(f"Snapshot {name}/{found.name} does not exist")
                await self._plans.begin(plan, here, alone, same, refusals={"gone": gone})

            await until_unchanged(begin)
            problem = await self._run(plan)
        self._host.lifecycle(
            "instance-restored",
            source_of(record.project, record.name),
            project=record.project,
            caller=caller,
            context={"snapshot": f"{record.name}/{found.name}"},
            name=record.name,
        )
        if isinstance(problem, ApiError):
            raise problem

    def _check_allowed(self, instance_id: int, found: InstanceSnapshotRow, own: Devices) -> Transaction:
        """Return what must be in the transaction that begins it. Raises MemberError, BadRequestError unless the project allows the
        instance to be again what it was: it may have got limits since, or given to others what this one had. What a backup says of a
        snapshot is nobody's word but its maker's."""
        with self._host.database().snapshot() as database:
            record = instance_queries.by_id(database, instance_id)
            if record is None:
                raise NotFoundError("Instance not found")
            config, devices = self._checked(record, found, own)
            return project_guard.check_update(database, record, expand_config(record.layers, config), devices)

    def _checked(
        self, record: InstanceRecord, found: InstanceSnapshotRow, own: Devices
    ) -> tuple[dict[str, str], Devices]:
        """Return the own config and all devices that an instance would have again. Raises BadRequestError."""
        config, devices = snapshot_plans.restored_config(record, found), expand_devices(record.layers, own)
        changed = {key: value for key, value in config.items() if record.config.get(key) != value}
        try:
            check_config(changed, instance_type=record.type)
        except BadRequestError as error:
            raise BadRequestError(f"Invalid config: {error}") from None
        rules.check_own_devices(found.devices)
        self._life.check_devices(record, devices)
        return config, devices


def check_name(name: str) -> None:
    """Raise BadRequestError for a name that a snapshot of an instance can't have."""
    if "/" in name or any(character.isspace() for character in name):
        raise BadRequestError("Invalid instance snapshot name: Cannot contain space or / characters")
    unfit = name.startswith(".") or not name.isprintable() or len(name.encode()) > NAME_BYTES_MAX
    if not name or unfit or is_reserved(name):
        raise BadRequestError(f"Invalid instance snapshot name {name!r}")


def editable(snapshot: InstanceSnapshotRow | InstanceSnapshot) -> object:
    """Return what the ETag of a snapshot covers."""
    return [snapshot.name, snapshot.expires_at or ZERO_TIME]


def shown(record: InstanceRecord, row: InstanceSnapshotRow) -> InstanceSnapshot:
    """Return a snapshot as the API shows it: its own config and devices over the profiles that the instance has now."""
    return InstanceSnapshot(
        expires_at=row.expires_at or ZERO_TIME,
        architecture=record.architecture,
        config=dict(row.config),
        created_at=row.created_at,
        devices={name: dict(device) for name, device in row.devices.items()},
        ephemeral=record.ephemeral,
        expanded_config=expand_config(record.layers, row.config),
        expanded_devices=expand_devices(record.layers, row.devices),
        name=row.name,
        profiles=list(record.profiles),
        stateful=row.stateful,
    )
