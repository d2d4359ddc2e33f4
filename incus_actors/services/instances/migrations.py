"""Instances that go to another server, or come from one: copies and moves of the stock client between remotes (docs/rest-api.md 8).

Owns what is offered, what of another server's word becomes rows here, and Incus' texts. Called by
requests.py; the files are services/storage/migration.py's. The client itself removes what has moved.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec import Struct

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances.disks import snapshot_ids
from incus_actors.actors.instances.snapshot_plans import check_idle
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ActivateVolume
from incus_actors.domain.instances import is_copied_key
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers import templates
from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.images.metadata import write_plain
from incus_actors.drivers.rootfs import MARKER
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import ApiError, MemberError, NotFoundError, NotImplementedHereError
from incus_actors.model.architectures import native, number_of
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancePost, InstancesPost
from incus_actors.model.migration import Header, OfferedSnapshot
from incus_actors.model.transaction import Transaction, guards_of
from incus_actors.services.instances.backups.backup_index import snapshot_of
from incus_actors.services.instances.backups.backups import InstanceBackupService
from incus_actors.services.instances.backups.imports import bases_of, kept_volatile
from incus_actors.services.instances.copies import taken_over
from incus_actors.services.instances.create import RECORD, UNIQUE, CheckedRequest, InstanceCreator
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.instances.origins import Origin
from incus_actors.services.instances.refresh import InstanceRefreshService
from incus_actors.services.instances.snapshots import InstanceSnapshotService
from incus_actors.services.instances.sources import root_volume
from incus_actors.services.progress import Report, counter
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.storage.migration import Arrival, Line, Parcel, VolumeMigrator, second
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot

NO_CRIU = (
    "Unable to perform live container migration. CRIU isn't installed on the source server. To migrate the container, stop the"
    " container before migration or install CRIU on the source server"
)
FAILED = "Error transferring instance data: "


class Departing(Struct, frozen=True):
    """An instance, or one `snapshot` of it, that a client wants to have elsewhere."""

    record: InstanceRecord
    ids: Mapping[str, int]  #: which snapshots their names meant when it was asked for
    snapshot: str = ""
    alone: bool = False


class InstanceMigrationService:
    """`project` in every method is the one that the request names."""

    def __init__(
        self,
        host: Host,
        system: ActorSystem,
        life: InstanceService,
        snapshots: InstanceSnapshotService,
        backups: InstanceBackupService,
        creator: InstanceCreator,
        refreshes: InstanceRefreshService,
        migrator: VolumeMigrator,
    ) -> None:
        self._host = host
        self._system = system
        self._life = life
        self._snapshots = snapshots
        self._backups = backups
        self._creator = creator
        self._refreshes = refreshes
        self._migrator = migrator

    # --- to another server ----------------------------------------------------------------------------------

    def check_source(self, project: str, name: str, post: InstancePost, snapshot: str = "") -> Departing:
        """Return what is to be sent. Raises what is refused before the operation begins."""
        record = self._life.record(project, name)
        check_idle(self._host, record)
        if snapshot:
            self._snapshots.get(project, name, snapshot)
        elif post.live and self._host.status(record) is not RunStatus.STOPPED:
            if record.type == "container":
                raise MemberError(NO_CRIU)
            raise NotImplementedHereError(
                "A machine's memory goes to no other server", remedy="--stateless leaves it out"
            )
        ids = snapshot_ids(self._host, root_volume(self._host.database(), record))
        return Departing(record, ids, snapshot, post.instance_only or bool(snapshot))

    async def send(self, departing: Departing, line: Line, caller: Caller | None = None) -> None:
        """Send it, and return when the other server has it. Raises ApiError."""
        record = departing.record
        index = await self._backups.description(record, alone=departing.alone)
        rows = [] if departing.alone else [row for row in self._snapshots.rows(record, whole=False) if not row.phase]
        header = Header(
            snapshots=tuple(OfferedSnapshot(row.name, second(row.created_at)) for row in rows),
            idmap=bases_of_files(index),
        )
        row = root_volume(self._host.database(), record)
        shown = {_NAMES.get(name, name): value for name, value in index.items()}
        ids = departing.ids if departing.snapshot else snapshot_ids(self._host, row)
        await self._migrator.send(Parcel(row, header, shown, ids, departing.snapshot), line, caller)

    # --- from another server --------------------------------------------------------------------------------

    def check_new(self, project: str, post: InstancesPost) -> CheckedRequest:
        """Return a request for an instance that another server sends. Raises what is refused before the operation begins."""
        if queries.location_of(self._host.database(), project, post.name) is not None:
            raise MemberError(f"{RECORD}{UNIQUE}instances.project_id, instances.name")
        if post.source.refresh and restricted(project_guard.config_of(self._host.database(), project)):
            # With --refresh the client leaves the source's volatile keys in, which such a project may not set
            post.config = {key: value for key, value in post.config.items() if is_copied_key(key)}
        return self._creator.check(project, post)

    async def take_in(
        self, checked: CheckedRequest, line: Line, report: Report, caller: Caller | None = None, *, limited: bool
    ) -> None:
        """Make the instance that another server sends. Raises ApiError; then nothing is left of it."""
        post, given = checked.post, dict(checked.post.config)
        moves = "volatile.uuid" in given  # a copy has no identity yet: the client leaves it out
        post.config = {key: value for key, value in given.items() if not key.startswith("volatile.")}
        checked = self._creator.check_settings(checked.project, post)
        origin = Origin(
            architecture=number_of(post.architecture or native()),
            fingerprint=given.get("volatile.base_image", ""),
            trigger=given.get("volatile.apply_template", "") if moves else "copy",
            volatile=kept_volatile(self._host, given, checked) if moves else {},
        )
        counted = counter(post.name, report)

        async def receive(arrival: Arrival) -> None:
            async def fill(record: InstanceRecord, volume: VolumeSpec) -> list[Transaction]:
                return await self._fill(arrival, record, volume, origin, alone=post.source.instance_only)

            await self._creator.make(checked, origin, fill, report, caller)

        try:
            await self._migrator.take(line, counted, receive, limited=limited)
        except ApiError as error:
            raise _failed(error) from error

    async def _fill(
        self, arrival: Arrival, record: InstanceRecord, volume: VolumeSpec, origin: Origin, *, alone: bool
    ) -> list[Transaction]:
        if record.type == "virtual-machine" and not arrival.offer.ours:
            raise NotImplementedHereError("Virtual machines can't be copied from a real Incus yet", remedy="import it")
        index = await arrival.agree(volume.pool.driver, "filesystem", alone=alone)
        rows = taken_over(self._host, record, await self._snapshots_in(record, index, arrival))
        self._host.check(guards_of(rows))
        await arrival.fill(volume, lambda path: note_ids(path, index))
        path = await self._system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=60)
        if origin.trigger:
            await on_pool(templates.mark, path, origin.trigger)
        return rows

    async def _snapshots_in(
        self, record: InstanceRecord, index: Mapping[str, Any], arrival: Arrival
    ) -> list[NewInstanceSnapshot]:
        """Return what is known of the snapshots that come to an instance. Raises BadRequestError, NotFoundError, MemberError."""
        found = await asyncio.to_thread(snapshots_in, index, arrival, record.type)
        known = ((one.name, (one.config, *one.devices.values())) for one in found)
        project_guard.check_snapshots(self._host.database(), record.project, known)
        return found

    async def refresh(
        self,
        target: InstanceRecord,
        post: InstancesPost,
        line: Line,
        report: Report,
        caller: Caller | None = None,
        *,
        limited: bool,
    ) -> None:
        """Bring an instance up to date with that of another server. Raises ApiError; then its files are what they were."""
        own = self._snapshots.rows(target, whole=False)
        alone = post.source.instance_only

        async def receive(arrival: Arrival) -> None:
            driver = self._host.volume_of(target).pool.driver
            newer = post.source.refresh_exclude_older
            index = await arrival.agree(driver, "filesystem", alone=alone, since_latest=newer)
            offered = {(one.name, one.created_s) for one in arrival.offer.snapshots}
            kept = [row for row in own if (row.name, second(row.created_at)) in offered]
            come: list[InstanceSnapshotRow | NewInstanceSnapshot] = [
                *kept,
                *await self._snapshots_in(target, index, arrival),
            ]
            wanted = None if alone else come
            await self._refreshes.refresh(target, wanted, arrival.bring(lambda path: note_ids(path, index)), caller)

        known = [(row.name, second(row.created_at)) for row in own]
        try:
            await self._migrator.take(line, counter(target.name, report), receive, limited=limited, known=known)
        except ApiError as error:
            raise _failed(error) from error


_NAMES = {
    "container": "Container",
    "snapshots": "Snapshots",
    "pool": "Pool",
    "profiles": "Profiles",
    "volume": "Volume",
    "volume_snapshots": "VolumeSnapshots",
}


def _failed(error: ApiError) -> ApiError:
    return error if str(error).startswith(FAILED) else MemberError(f"{FAILED}{error}", status=error.status)


def snapshots_in(index: Mapping[str, Any], arrival: Arrival, instance_type: str) -> list[NewInstanceSnapshot]:
    """Return what is known of the snapshots that come to an instance of this type, in their order. Raises BadRequestError, NotFoundError."""
    listed = index.get("Snapshots") or []
    told = (snapshot_of(one, instance_type) for one in (listed if isinstance(listed, list) else []))
    found = {one.name: one for one in told}
    missing = [one.name for one in arrival.wanted if one.name not in found]
    if missing:
        raise NotFoundError(f"The source says nothing of its snapshots {', '.join(missing)}")
    return [found[one.name] for one in arrival.wanted]


def note_ids(path: Path, index: Mapping[str, Any]) -> None:
    """Write down whose ids the files have that a real Incus has sent: it has that in its database. Raises OSError, BadRequestError."""
    container = index.get("Container")
    config = container.get("config") if isinstance(container, dict) else None
    bases = bases_of(str((config or {}).get("volatile.last_state.idmap") or "")) if isinstance(config, dict) else (0, 0)
    if bases != (0, 0):
        write_plain(path / MARKER, b"%d %d\n" % bases)


def bases_of_files(index: Mapping[str, Any]) -> tuple[Mapping[str, int], ...]:
    """Return the id map of the files as the offer has it; () if they have the ids that they have inside."""
    text = (index["container"].get("config") or {}).get("volatile.last_state.idmap", "[]")
    return tuple({key: int(value) for key, value in entry.items()} for entry in json.loads(text))
