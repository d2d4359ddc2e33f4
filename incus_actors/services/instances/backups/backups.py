"""Backups of instances: made, listed, exported, removed (docs/rest-api.md 8).

Owns their rules with Incus' texts; called by instance_backup_routes.py on the member that has the instance. The way
back is imports.py. An archive is one that a real Incus takes.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host, source_of
from incus_actors.actors.instances.snapshot_plans import check_idle
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ActivateVolume
from incus_actors.domain.instances import idmap_json
from incus_actors.drivers.images.metadata import write_plain
from incus_actors.drivers.rootfs import IDS, RootfsOwners
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import NOTES
from incus_actors.errors import BadRequestError, ConflictError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceBackup, InstanceBackupsPost, InstanceSnapshot
from incus_actors.model.volumes import BackupsPost
from incus_actors.services.instances.backups.backup_index import described, index_of, shown, without_snapshots
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.instances.snapshots import InstanceSnapshotService
from incus_actors.services.instances.snapshots import shown as shown_snapshot
from incus_actors.services.progress import Report
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.storage.backup_index import changed_meanwhile
from incus_actors.services.storage.backup_store import BackupStore, Contents, check_name
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.volumes import BackupRow, VolumeRow

NOT_FOUND = "Instance backup not found"
CREATE = "Create backup: "


class InstanceBackupService:
    """`project` in every method is the one that the request names."""

    def __init__(
        self,
        host: Host,
        system: ActorSystem,
        life: InstanceService,
        snapshots: InstanceSnapshotService,
        store: BackupStore,
    ) -> None:
        self._host = host
        self._system = system
        self._life = life
        self._snapshots = snapshots
        self._store = store

    # --- reading --------------------------------------------------------------------------------------------

    def all_of(self, project: str, name: str) -> list[InstanceBackup]:
        """Return the backups of an instance. Raises NotFoundError."""
        record = self._life.record(project, name)
        return [shown(row) for row in self._store.rows(self._volume(record))]

    def get(self, project: str, name: str, backup: str) -> InstanceBackup:
        """Return one backup. Raises NotFoundError."""
        return shown(self._find(self._volume(self._life.record(project, name)), backup))

    def _volume(self, record: InstanceRecord) -> VolumeRow:
        found = volume_queries.root_of(self._host.database(), record.project_id, record.name, record.node_id)
        if found is None:
            raise NotFoundError("Storage pool volume not found")
        return found

    def _find(self, volume: VolumeRow, backup: str) -> BackupRow:
        for found in self._store.rows(volume):
            if found.name == backup:
                return found
        raise NotFoundError(NOT_FOUND)

    def file(self, project: str, name: str, backup: str, caller: Caller | None = None) -> Path:
        """Return the archive of a backup. Raises NotFoundError."""
        record = self._life.record(project, name)
        volume = self._volume(record)
        self._find(volume, backup)
        path = self._store.file(volume, backup)
        if path is None:
            raise NotFoundError(NOT_FOUND)
        self._tell("instance-backup-retrieved", record, backup, caller)
        return path

    # --- making ---------------------------------------------------------------------------------------------

    def check_new(self, project: str, name: str, post: InstanceBackupsPost) -> BackupsPost:
        """Return what is to be made, with a name; raise what is wrong before the operation begins."""
        record = self._life.record(project, name)
        project_guard.check_may(self._host.database(), project, "backup")
        wish = BackupsPost(
            name=post.name,
            expires_at=post.expires_at,
            volume_only=post.instance_only or post.container_only,
            optimized_storage=post.optimized_storage,
            compression_algorithm=post.compression_algorithm,
        )
        self._store.check_new(self._volume(record), wish)
        return wish

    async def create(
        self,
        project: str,
        name: str,
        wish: BackupsPost,
        caller: Caller | None = None,
        report: Report | None = None,
    ) -> None:
        """Make the archive. Raises ApiError."""
        record = self._life.record(project, name)
        contents = await self._contents(record, wish)
        taken = f'{CREATE}Backup "{name}/{wish.name}" already exists'
        await self._store.create(
            contents,
            wish,
            caller,
            taken=taken,
            gone="Instance not found",
            report=report,
            check_here=lambda: self._check_here(record, contents.row.id),
        )
        self._tell("instance-backup-created", record, wish.name, caller)

    def _check_here(self, record: InstanceRecord, volume_id: int) -> None:
        """Raise ConflictError if an instance has gone while its backup was made, or is going: it takes along what was whole before."""
        with self._host.database().snapshot() as snapshot:
            now, plan = queries.by_id(snapshot, record.id), plans.about(snapshot, "instance", record.id)
        stays = now is not None and now.node_id == record.node_id and self._volume(now).id == volume_id
        if not stays or (plan is not None and plan.kind == "instance.move"):
            raise ConflictError(f"{CREATE}The instance moves to another place: try again when it is there")

    async def stream(
        self, project: str, name: str, wish: BackupsPost, caller: Caller | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Return the bytes of an archive that is kept nowhere; what fails on the way is raised there. Raises ApiError."""
        return self._store.stream(await self._contents(self._life.record(project, name), wish), wish, caller)

    async def _contents(self, record: InstanceRecord, wish: BackupsPost) -> Contents:
        check_idle(self._host, record)
        row, volume = self._volume(record), self._host.volume_of(record)
        root = await self._system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=60)
        owners = await _owners_of(record, root)
        kept = self._kept(record, alone=wish.volume_only)
        found, snapshots = self._described(record, row, owners, kept), tuple(one.name for one in kept)
        # Each snapshot with all the others would be the square of their number
        alone = without_snapshots(found)
        return Contents(
            row,
            volume,
            snapshots,
            lambda optimized: index_of(record.name, row, snapshots, found, optimized=optimized),
            lambda: self._check_same(record, row),
            {NOTES: lambda snapshot: alone if snapshot else found},
            partial(self._write_notes, record, row, root, found) if wish.optimized_storage else None,
        )

    async def _write_notes(self, record: InstanceRecord, row: VolumeRow, root: Path, found: dict[str, Any]) -> None:
        """An optimized stream has the volume as it is. Raises ApiError."""
        async with self._store.spooled(found) as file:
            self._check_same(record, row)
            try:
                await on_pool(write_plain, root / NOTES, file)
            except OSError as error:
                raise BadRequestError(
                    f"{CREATE}An optimized backup writes {NOTES} into the root disk: {error.strerror}."
                    " Make room there, or export without --optimized-storage"
                ) from error

    def _check_same(self, record: InstanceRecord, row: VolumeRow) -> None:
        """Raise ApiError unless the name of an instance still means this root volume, with nothing under way."""
        now = self._life.record(record.project, record.name)
        check_idle(self._host, now)
        if self._volume(now).id != row.id:
            raise ConflictError(f'{CREATE}Instance "{record.name}" has moved, or is another one by now')

    async def description(self, record: InstanceRecord, *, alone: bool, whole: bool = True) -> dict[str, Any]:
        """Return what an archive says of an instance, and what other servers are told. Not `whole`: snapshots have no configuration there.
        Raises ApiError."""
        volume = self._host.volume_of(record)
        root = await self._system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=60)
        row, owners = self._volume(record), await _owners_of(record, root)
        return self._described(record, row, owners, self._kept(record, alone=alone), whole=whole)

    def _kept(self, record: InstanceRecord, *, alone: bool) -> list[InstanceSnapshotRow]:
        return [] if alone else [one for one in self._snapshots.rows(record, whole=False) if not one.phase]

    def _described(
        self,
        record: InstanceRecord,
        row: VolumeRow,
        owners: str,
        kept: list[InstanceSnapshotRow],
        *,
        whole: bool = True,
    ) -> dict[str, Any]:
        def show(one: InstanceSnapshotRow) -> InstanceSnapshot:
            if not whole:
                return replace(shown_snapshot(record, one), expanded_config={}, expanded_devices={})
            now = snapshot_queries.by_id(self._host.database(), one.id)
            if now is None or now.name != one.name:
                raise changed_meanwhile(one.name)
            return shown_snapshot(record, now)

        instance = self._life.get(record.project, record.name)
        if owners:
            instance.config = {**(instance.config or {}), "volatile.last_state.idmap": owners}
        profiles = [
            {
                "config": dict(layer.config),
                "description": "",
                "devices": {name: dict(device) for name, device in layer.devices.items()},
                "name": layer.name,
                "used_by": [],
                "project": record.project,
            }
            for layer in record.layers
        ]
        return described(instance, kept, show, profiles, row)

    # --- changing and removing ------------------------------------------------------------------------------

    def check_rename(self, project: str, name: str, backup: str, new: str) -> None:
        """Raise NotFoundError, BadRequestError before the operation begins."""
        self.get(project, name, backup)
        check_name(new)

    async def rename(self, project: str, name: str, backup: str, new: str, caller: Caller | None = None) -> None:
        """Give a backup another name. Raises NotFoundError, BadRequestError, ConflictError."""
        record = self._life.record(project, name)
        volume = self._volume(record)
        self._find(volume, backup)
        await self._store.rename(volume, backup, new, [record.id])
        self._tell("instance-backup-renamed", record, new, caller, old_name=f"{name}/{backup}")

    async def delete(self, project: str, name: str, backup: str, caller: Caller | None = None) -> None:
        """Remove a backup. Raises NotFoundError."""
        record = self._life.record(project, name)
        volume = self._volume(record)
        self._find(volume, backup)
        await self._store.drop(volume.id, backup)
        self._tell("instance-backup-deleted", record, backup, caller)

    def _tell(self, action: str, record: InstanceRecord, backup: str, caller: Caller | None, **context: str) -> None:
        path, mark, query = source_of(record.project, record.name).partition("?")
        source = f"{path}/backups/{backup}{mark}{query}"
        self._host.lifecycle(action, source, project=record.project, caller=caller, context=context or None)


async def _owners_of(record: InstanceRecord, root: Path) -> str:
    return await on_pool(_owners, root) if record.type == "container" else ""


def _owners(volume: Path) -> str:
    """Return the ids that the files have on disk, as a real Incus has them: "[]" are those inside."""
    uid, gid = RootfsOwners().on_disk(volume)
    if (uid, gid) == (0, 0):
        return "[]"
    return idmap_json((of_uid, not of_uid, uid if of_uid else gid, 0, IDS) for of_uid in (True, False))
