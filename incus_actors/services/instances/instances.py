"""Instances: list, show, change state, update, rename, delete (docs/rest-api.md 8).

Owns their rules with Incus' texts; called by instance_routes.py and requests.py on the member that has the instance (lists: on
any member). The work on the machine is done by InstanceActors. Must never touch an instance of another member.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Protocol

import msgspec

from incus_actors import lazy
from incus_actors.actors.host import INSTANCES_PATH, STORAGE_PATH, Host
from incus_actors.actors.instances import disks
from incus_actors.actors.instances.instances import CHANGE_S, ChangeAll, state_message
from incus_actors.actors.instances.messages import Delete, Rename, Update, actor_of
from incus_actors.actors.instances.states import Seen, ask_states, read_state, read_states, shown_status
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ActivateVolume
from incus_actors.consensus.commit import Expect, until_unchanged
from incus_actors.domain import instances as rules
from incus_actors.domain.instance_config import check_config
from incus_actors.domain.instances import ProfileLayer
from incus_actors.domain.names import check_instance_name
from incus_actors.domain.placement import Candidate
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers.base import DriverError
from incus_actors.errors import (
    MOVED,
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
    UnavailableError,
    refused_change,
)
from incus_actors.model.architectures import number_of
from incus_actors.model.caller import Caller
from incus_actors.model.instances import (
    Instance,
    InstanceFull,
    InstancePatch,
    InstancePut,
    InstanceState,
    InstanceStatePut,
)
from incus_actors.model.transaction import Guard, Transaction, joined
from incus_actors.services.instances.snapshots import shown as shown_snapshot
from incus_actors.services.projects import guard as project_guard
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import leases
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.cluster import has_instances
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceLocation, InstanceRecord
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import unchanged
from incus_actors.state.transactions.instances import InstanceChange
from incus_actors.tasks import let_others

with lazy.imports():
    from incus_actors.actors.instances.snapshot_plans import check_idle, check_whole
    from incus_actors.services.instances.backups.backup_index import shown as shown_backup
    from incus_actors.services.instances.shapes import editable, patched, show, show_in_list


CONTACT_S = 2.0  #: an election takes less
ACTIVATE_S = 60.0
OWN_STATES_S = 7.0  #: for the states of this member: it is there, however busy
WORK_S = 3700.0
ACTIONS = {
    "start": "Starting instance",
    "stop": "Stopping instance",
    "restart": "Restarting instance",
    "freeze": "Freezing instance",
    "unfreeze": "Unfreezing instance",
}


class Members(Protocol):
    """What is needed of the membership service."""

    def candidates(self) -> list[Candidate]:
        """Return every full member as placement sees it."""

    def online(self, member_id: int) -> bool:
        """Return whether a member was heard of lately."""


class InstanceService:
    """`project` in every method is the one that the request names."""

    def __init__(self, host: Host, system: ActorSystem, members: Members, kept: Reader) -> None:
        self._host, self._system, self._members, self._kept = host, system, members, kept

    # --- reading --------------------------------------------------------------------------------------------

    def urls(self, projects: Collection[str] | None) -> list[tuple[str, str]]:
        """Return (project, name) of the instances of these projects (None: all)."""
        return queries.qualified_names(self._host.database(), projects)

    async def list_instances(
        self, projects: Collection[str] | None, *, full: bool, turn: Callable[[], Awaitable[None]] = let_others
    ) -> list[Instance]:
        """Return the instances of these projects (None: all) with their present status from every member; with `full`, InstanceFull.
        Other members that don't answer within a second have status Error. `turn` is awaited between the portions of a long list."""
        if not has_instances(self._kept):
            return []
        with self._host.database().snapshot() as snapshot:
            records, snapshots = list[InstanceRecord](), dict[int, list[InstanceSnapshotRow]]()
            for portion, whole in queries.portions(snapshot, projects):
                if records:
                    await turn()
                known = queries.by_ids(snapshot, portion, whole=whole)
                records += [known[instance_id] for instance_id in portion]
                for ids in snapshot_queries.portions(snapshot, portion) if full else ():
                    await turn()
                    for instance_id, rows in snapshot_queries.by_ids(snapshot, ids).items():
                        snapshots.setdefault(instance_id, []).extend(rows)
            backups = volume_queries.instance_backups(snapshot) if full else {}
        states = await self._all_states(records, full)
        # What has moved or gone meanwhile is no error
        untold = [one for one in records if one.id not in states]
        there = {member: set(queries.ids_on(self._host.database(), member)) for member in {o.node_id for o in untold}}
        if left := {one.id for one in untold if one.id not in there[one.node_id]}:
            moved = queries.by_ids(self._host.database(), left)
            moved = {one.id: one for one in moved.values() if projects is None or one.project in projects}
            states |= await self._all_states(moved.values(), full)
            records = [moved.get(one.id, one) for one in records if one.id in moved or one.id not in left]
        found = [show_in_list(record, states.get(record.id), snapshots.get(record.id), full=full) for record in records]
        protection = self._host.protection()
        for record, one in zip(records, found, strict=True):
            if protection:
                one.expanded_config = {**(one.expanded_config or {}), **protection.get(record.id, {})}
            if isinstance(one, InstanceFull) and record.id in backups and record.id in states:
                one.backups = [shown_backup(row) for row in backups[record.id]]
        return found

    async def _all_states(self, records: Collection[InstanceRecord], full: bool) -> dict[int, Seen]:
        by_member: dict[int, list[InstanceRecord]] = {}
        for record in records:
            by_member.setdefault(record.node_id, []).append(record)
        answers = await asyncio.gather(*(self._states(member, own, full) for member, own in by_member.items()))
        return {instance_id: state for answer in answers for instance_id, state in answer.items()}

    async def _states(self, member: int, records: list[InstanceRecord], full: bool) -> dict[int, Seen]:
        """Return what each instance of one member does; empty when it doesn't answer."""
        if member == self._host.member_id():
            if not full:
                return {record.id: (shown_status(self._host, record).code, None) for record in records}
            read = await read_states(self._host, records, within_s=OWN_STATES_S)
            return {found: (state.status_code, state) for found, state in read.items()}
        if not self._members.online(member):
            return {}
        return await ask_states(self._system, member, [record.id for record in records], full=full)

    def record(self, project: str, name: str) -> InstanceRecord:
        """Return an instance of this member. Raises NotFoundError with Incus' text."""
        found = queries.find(self._host.database(), project, name)
        if found is None:
            raise queries.missing(self._host.database(), project, name)
        if found.node_id != self._host.member_id():
            raise UnavailableError(MOVED)
        return found

    @asynccontextmanager
    async def mounted(self, project: str, name: str) -> AsyncIterator[InstanceRecord]:
        """Give an instance of this member for work on its volume. Raises as `record`, also for one that is half made or half removed, or has
        gone meanwhile; BadRequestError if the work fails beside a plan that has the instance; DriverError."""
        record = self.record(project, name)
        if record.phase:
            raise NotFoundError("Instance not found")
        check_whole(self._host, record.id)
        volume = self._host.volume_of(record)
        try:
            await self._system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=ACTIVATE_S)
            yield record
        except (DriverError, OSError):
            now = self.record(project, name)
            check_idle(self._host, now)
            if (now.id, self._host.volume_of(now).pool.name) != (record.id, volume.pool.name):
                raise NotFoundError("Instance not found") from None
            raise

    async def check_ours(self, instance_id: int) -> None:
        """Raise ApiError if others may be running an instance by now: what is written here then is lost."""
        ownership = leases.ownership(self._host.database(), instance_id)
        if ownership is not None and ownership.current:
            await self._host.consensus().read_barrier(timeout_s=CONTACT_S)
        if ownership is not None and ownership.owner != self._host.member_id():
            raise NotFoundError("Instance not found")

    def location(self, project: str, name: str) -> InstanceLocation:
        """Return where an instance is. Raises NotFoundError "Instance not found"."""
        found = queries.location_of(self._host.database(), project, name)
        if found is None:
            raise queries.missing(self._host.database(), project, name)
        return found

    def get(self, project: str, name: str) -> Instance:
        """Return one instance of this member."""
        record = self.record(project, name)
        return show(record, shown_status(self._host, record).code, Instance)

    async def get_full(self, project: str, name: str) -> InstanceFull:
        """Return one instance of this member with its state."""
        record = self.record(project, name)
        state = await read_state(self._host, record)
        shown = show(record, state.status_code, InstanceFull)
        shown.state = state
        rows = snapshot_queries.snapshots(self._host.database(), [record.id]).get(record.id)
        shown.snapshots = [shown_snapshot(record, row) for row in rows] if rows else None
        backups = volume_queries.instance_backups(self._host.database(), record.id).get(record.id)
        shown.backups = [shown_backup(row) for row in backups] if backups else None
        return shown

    async def state(self, project: str, name: str) -> InstanceState:
        """Return the present state of an instance of this member."""
        return await read_state(self._host, self.record(project, name))

    # --- state changes --------------------------------------------------------------------------------------

    def check_action(self, put: InstanceStatePut) -> str:
        """Return the description of the operation. Raises BadRequestError "Unknown action: 'x'"."""
        description = ACTIONS.get(put.action)
        if description is None:
            raise BadRequestError(f"Unknown action: '{put.action}'")
        return description

    async def change_state(self, project: str, name: str, put: InstanceStatePut, caller: Caller | None = None) -> None:
        """Start, stop, restart, freeze or unfreeze. Raises what the operation shows as its error. `change_everywhere` doesn't come through
        here: what must hold for every change is checked by InstanceActor."""
        record = self.record(project, name)
        await self._ask(record.id, state_message(put.action, put.timeout, put.force, caller, stateful=put.stateful))

    async def _ask(self, instance_id: int, message: object) -> Any:
        try:
            ref = await actor_of(self._system, instance_id)
            return await ref.ask(message, deadline_s=WORK_S)
        except AskError as error:
            self._host.record(instance_id)  # its actor ends with it: who was behind a deletion is told that it is gone
            raise MemberError(f"The work on the instance was interrupted: {error}") from error

    def concerned(self, project: str, action: str) -> list[str]:
        """Return the instances of a project that an action on all of them is about, by what is written down of each."""
        with self._host.database().snapshot() as snapshot:
            records = queries.all_of(snapshot, projects=(project,))
        running = {one.name for one in records if one.config.get("volatile.last_state.power") == "RUNNING"}
        return sorted(one.name for one in records if (one.name in running) != (action == "start"))

    async def change_everywhere(
        self, projects: Collection[str], put: InstanceStatePut, caller: Caller | None = None
    ) -> None:
        """Do `put` to all instances of these projects, on every member, for which it makes sense.

        Raises BadRequestError, MemberError with all failures in one text.
        """
        with self._host.database().snapshot() as snapshot:
            members = {record.node_id for record in queries.all_of(snapshot, projects=projects)}
        message = ChangeAll(sorted(projects), put.action, put.timeout, put.force, put.stateful, caller)
        answers = await asyncio.gather(*(self._change_all(member, message) for member in sorted(members)))
        failures = [failure for answer in answers for failure in answer]
        if failures:
            raise MemberError("\n - Instance: ".join(["The following instances failed to update state:", *failures]))

    async def _change_all(self, member: int, message: ChangeAll) -> list[str]:
        try:
            return list(await self._system.ref(INSTANCES_PATH, member).ask(message, deadline_s=CHANGE_S))
        except ApiError as error:
            return [f"member {member}: {error}"]

    def log_directory(self, project: str, name: str) -> Path:
        """Return where the log files of an instance of this member are."""
        return self._host.status_spec(self.record(project, name)).log_dir

    # --- update, rename, delete -----------------------------------------------------------------------------

    def editable(self, project: str, name: str) -> dict[str, Any]:
        """Return what a PUT replaces: the ETag is made of it."""
        return editable(self.record(project, name))

    def check_put(self, project: str, put: InstancePut) -> None:
        """Raise NotFoundError, BadRequestError for what is refused before the operation begins."""
        wanted = put.profiles if put.profiles is not None else []
        if len(queries.profile_ids(self._host.database(), project, set(wanted))) < len(set(wanted)):
            raise NotFoundError("Profile not found")

    def expect(self, project: str, name: str, expected: Expect) -> None:
        """Raise PreconditionFailedError if the instance isn't what the caller has seen."""
        expected(editable(self.record(project, name)))

    async def update(
        self, project: str, name: str, put: InstancePut, caller: Caller | None = None, *, expect: Expect | None = None
    ) -> None:
        """Replace what a user may change. Raises what the operation shows as its error; PreconditionFailedError."""

        def wanted(record: InstanceRecord) -> InstancePut:
            if not restricted(project_guard.config_of(self._host.database(), project)):
                return put
            return msgspec.structs.replace(put, config=rules.with_own_identity(record.config, put.config))

        await self._update(project, name, wanted, caller, expect)

    async def patch(
        self,
        project: str,
        name: str,
        patch: InstancePatch,
        caller: Caller | None = None,
        *,
        expect: Expect | None = None,
    ) -> None:
        """Change single fields and keys. Raises as `update`."""

        def wanted(record: InstanceRecord) -> InstancePut:
            put = patched(record, patch)
            self.check_put(project, put)
            return put

        try:
            await self._update(project, name, wanted, caller, expect)
        except BadRequestError as error:
            raise refused_change(error) from error

    async def _update(
        self,
        project: str,
        name: str,
        wanted: Callable[[InstanceRecord], InstancePut],
        caller: Caller | None,
        expect: Expect | None,
    ) -> None:
        """Have the actor make the instance what is `wanted` of it as it is now; again if others were faster."""

        async def attempt() -> None:
            instance_id = self.record(project, name).id
            with unchanged.reading(self._host.database(), unchanged.INSTANCE, instance_id) as guard:
                record = self._host.record(instance_id)
            if expect is not None:
                expect(editable(record))
            message = self._change_of(record, wanted(record), guard, caller)
            await disks.look(self._host, project, record.expanded_devices, message.devices)
            await self._ask(record.id, message)

        await until_unchanged(attempt)

    def patched(self, record: InstanceRecord, patch: InstancePatch, guard: Guard, caller: Caller | None) -> Update:
        """Return the change of single fields, checked but not done; `record` may be of any member. Raises as `update`."""
        put = patched(record, patch)
        self.check_put(record.project, put)
        return self._change_of(record, put, guard, caller)

    def _change_of(self, record: InstanceRecord, put: InstancePut, guard: Guard, caller: Caller | None) -> Update:
        with self._host.database().snapshot() as snapshot:
            change, layers = self._checked_change(snapshot, record, put)
            devices = rules.expand_devices(layers, change.devices)
            self.check_devices(record, devices)
            self._check_root(record, devices)
            expanded = rules.expand_config(layers, change.config)
            room = project_guard.check_update(snapshot, record, expanded, devices)
            if (tuple(put.profiles or ()), change.devices) != (record.profiles, record.devices):
                room = joined(room, project_guard.root_kept(snapshot, record.project))
        return Update(change, expanded, devices, joined(Transaction((), (guard,)), room), caller, tuple(layers))

    def _checked_change(
        self, db: Reader, record: InstanceRecord, put: InstancePut
    ) -> tuple[InstanceChange, list[ProfileLayer]]:
        names = put.profiles if put.profiles is not None else []
        if len(set(names)) < len(names):
            raise BadRequestError("Duplicate profile found in request")
        ids = queries.profile_ids(db, record.project, set(names))
        if len(ids) < len(names):
            raise NotFoundError("Profile not found")
        config = {key: value for key, value in put.config.items() if value}
        try:
            changed = {key: value for key, value in config.items() if record.config.get(key) != value}
            check_config(changed, instance_type=record.type)
        except BadRequestError as error:
            raise BadRequestError(f"Invalid config: {error}") from None
        rules.check_volatile_kept(record.config, config)
        try:
            architecture = number_of(put.architecture or record.architecture)
        except ValueError:
            architecture = number_of(record.architecture)
        layers = queries.profile_layers(db, ids.values())
        if tuple(names) != record.profiles:
            project_guard.check_layers(db, record.project, [layers[ids[name]] for name in names])
        change = InstanceChange(
            architecture=architecture,
            ephemeral=put.ephemeral,
            stateful=put.stateful,
            description=put.description,
            config=config,
            devices=rules.canonical_devices(put.devices),
            profile_ids=[ids[name] for name in names],
        )
        return change, [layers[ids[name]] for name in names]

    def check_devices(self, record: InstanceRecord, expanded: Mapping[str, Mapping[str, str]]) -> None:
        """Raise BadRequestError unless an instance may have these devices here, as its project and this member are."""
        disks.check_devices(self._host, record.project, record.expanded_devices, expanded, of=record.type)

    def _check_root(self, record: InstanceRecord, expanded: Mapping[str, Mapping[str, str]]) -> None:
        for name in expanded.keys() - record.expanded_devices.keys():
            if any(option.startswith("initial.") for option in expanded[name]):
                raise BadRequestError(
                    "New device with initial configuration cannot be added once the instance is created"
                )
        try:
            _, root = rules.root_disk(expanded)
        except BadRequestError as error:
            what = "expanded devices: Failed detecting root disk" if expanded else "root disk"
            raise BadRequestError(f"Invalid {what} device: {error}") from None
        _, old_root = rules.root_disk(record.expanded_devices)
        if root.get("pool") != old_root.get("pool"):
            raise BadRequestError(f'Cannot update root disk device pool name to "{root.get("pool", "")}"')

    def check_rename(self, project: str, name: str, new_name: str) -> None:
        """Raise BadRequestError, ConflictError 409 `Name "x" already in use`."""
        self.record(project, name)
        check_instance_name(new_name)
        if queries.location_of(self._host.database(), project, new_name) is not None:
            raise ConflictError(f'Name "{new_name}" already in use')

    async def rename(self, project: str, name: str, new_name: str, caller: Caller | None = None) -> None:
        """Give a stopped instance another name."""
        await self._ask(self.record(project, name).id, Rename(new_name, caller))

    def check_delete(self, project: str, name: str) -> None:
        """Raise BadRequestError 400 "Instance is running"."""
        record = self.record(project, name)
        if not record.phase and shown_status(self._host, record).code not in (102, 112):
            raise BadRequestError("Instance is running")

    async def delete(self, project: str, name: str, caller: Caller | None = None) -> None:
        """Remove a stopped instance."""
        await self._ask(self.record(project, name).id, Delete(caller))
