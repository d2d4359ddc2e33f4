"""Backups of custom volumes: made, listed, exported, removed, and volumes made of them or of ISO images (docs/rest-api.md 13).

Owns their rules with Incus' texts; called by volume_backup_routes.py
on the member that has the volume. An archive is one that a real Incus takes, and the other way round.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from pathlib import Path

from incus_actors.actors.plans.plans import Beginning
from incus_actors.actors.storage.messages import ReceiveVolume
from incus_actors.drivers.storage.arriving_backup import ArrivingArchive
from incus_actors.drivers.storage.backup_files import Archive, Chunks, naming_damage
from incus_actors.drivers.storage.base import BACKUP, RAW, backup_prefix
from incus_actors.drivers.storage.raw_stream import read_disk
from incus_actors.errors import ApiError, BadRequestError, ConflictError, ForbiddenError, MemberError, NotFoundError
from incus_actors.model import config_keys
from incus_actors.model.caller import Caller
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.volumes import Backup, BackupsPost, VolumesPost
from incus_actors.services.progress import Report
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.storage import uploads
from incus_actors.services.storage.backup_index import BackupIndex, index_of, load_index, passes
from incus_actors.services.storage.backup_store import BackupStore, Contents
from incus_actors.services.storage.volume_rules import check_name
from incus_actors.services.storage.volume_tools import NOT_FOUND, VolumeAddress, VolumeTools
from incus_actors.services.storage.volumes import VolumeService
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.attached import is_carried
from incus_actors.state.queries.volumes import BackupRow, VolumeRow
from incus_actors.state.transactions.volumes import NewSnapshot

BACKUP_NOT_FOUND = "Storage volume backup not found"
RESTORE = "Create custom volume from backup: "
FROM_ISO = "Failed creating custom volume from ISO: "
CREATE = "Create volume backup: Backup create: "
Opened = tuple[str, AsyncIterator[bytes]]


class VolumeBackupService:
    """Backups of custom volumes; `store` keeps them."""

    def __init__(self, tools: VolumeTools, volumes: VolumeService, store: BackupStore) -> None:
        self._tools = tools
        self._volumes = volumes
        self.store = store
        self.save_upload = store.save_upload

    # --- reading --------------------------------------------------------------------------------------------

    def all_of(self, address: VolumeAddress) -> list[Backup]:
        """Return the backups of a volume."""
        return [_shown(row) for row in self.store.rows(self._tools.find(address))]

    def get(self, address: VolumeAddress, name: str) -> Backup:
        """Return one backup. Raises NotFoundError."""
        return _shown(self._find(self._tools.find(address), name))

    def _find(self, row: VolumeRow, name: str) -> BackupRow:
        for found in self.store.rows(row):
            if found.name == name:
                return found
        raise NotFoundError(BACKUP_NOT_FOUND)

    def file(self, address: VolumeAddress, name: str, caller: Caller | None = None) -> Path:
        """Return the archive of a backup of this member. Raises NotFoundError."""
        row = self._tools.find_here(address)
        self._find(row, name)
        path = self.store.file(row, name)
        if path is None:
            raise NotFoundError(BACKUP_NOT_FOUND)
        self._tools.lifecycle("storage-volume-backup-retrieved", row, caller, suffix=f"/backups/{name}")
        return path

    # --- making, changing and removing ----------------------------------------------------------------------

    def check_new(self, address: VolumeAddress, post: BackupsPost) -> None:
        """Fill in a name; raise what is wrong before the operation begins."""
        self._tools.check_custom(address.type)
        row = self._tools.find_here(address)
        project_guard.check_may(self._tools.host.database(), address.project, "backup")
        self.store.check_new(row, post)
        if any(backup.name == post.name for backup in self.store.rows(row)):
            raise ConflictError(f'Backup "{post.name}" already exists')

    async def create(
        self, address: VolumeAddress, post: BackupsPost, caller: Caller | None = None, report: Report | None = None
    ) -> None:
        """Make the archive. Raises MemberError, DriverError."""
        tools = self._tools
        row = tools.find_here(address)
        if row.content == "iso":
            raise MemberError(f'{CREATE}Volume of content type "iso" cannot be backed up')
        found = () if post.volume_only else tuple(one for one in tools.snapshots(row, whole=False) if not one.phase)
        contents = Contents(
            row,
            tools.spec(row),
            tuple(one.name for one in found),
            lambda optimized: index_of(tools.host.database, row, found, optimized=optimized),
            lambda: self._check_same(address, row),
        )
        taken = f'Backup "{post.name}" already exists'
        await self.store.create(
            contents, post, caller, taken=taken, gone=NOT_FOUND, report=report, check_here=lambda: self._check_here(row)
        )
        tools.lifecycle("storage-volume-backup-created", row, caller, suffix=f"/backups/{post.name}")

    def _check_here(self, row: VolumeRow) -> None:
        """Raise ConflictError if a volume has gone with an instance while its backup was made, or is going: it takes along what was whole before."""
        with self._tools.host.database().snapshot() as snapshot:
            has_gone = any(now.node_id != row.node_id for now in queries.by_ids(snapshot, [row.id]))
            moves = has_gone or is_carried(snapshot, row.id)
        if moves:
            raise ConflictError(f"{CREATE}The volume moves to another member: try again when it is there")

    def _check_same(self, address: VolumeAddress, row: VolumeRow) -> None:
        """Raise ApiError unless an address still means this volume, with nothing under way."""
        if self._tools.find_here(address).id != row.id:
            raise ConflictError(f'{CREATE}Another volume is called "{row.name}" by now')

    async def rename(self, address: VolumeAddress, name: str, new: str, caller: Caller | None = None) -> None:
        """Give a backup another name. Raises NotFoundError, BadRequestError, ConflictError."""
        row = self._tools.find_here(address)
        self._find(row, name)
        uses = queries.uses(self._tools.host.database(), pool=row.pool).of(row)
        await self.store.rename(row, name, new, [use.id for use in uses if use.kind == "instance"])
        self._tools.lifecycle("storage-volume-backup-renamed", row, caller, suffix=f"/backups/{new}")

    async def delete(self, address: VolumeAddress, name: str, caller: Caller | None = None) -> None:
        """Remove a backup. Raises NotFoundError."""
        row = self._tools.find_here(address)
        self._find(row, name)
        await self.store.drop(row.id, name)
        self._tools.lifecycle("storage-volume-backup-deleted", row, caller, suffix=f"/backups/{name}")

    # --- volumes out of archives ----------------------------------------------------------------------------

    async def take(self, chunks: AsyncIterator[bytes], restore: uploads.Use, project: str) -> uploads.Run:
        """Return what the operation of an import has to do, once everything has come. It is unpacked while it comes, if it can be."""
        return await uploads.take(self.store, chunks, restore, passes, project)

    async def import_backup(
        self,
        pool: str,
        project: str,
        name: str,
        upload: Path | ArrivingArchive,
        caller: Caller | None = None,
        *,
        limited: bool = False,
    ) -> None:
        """Make a volume of an archive; `name` "" takes the one inside. Raises what the operation shows.

        `limited`: the caller is held to some projects. A stream of btrfs or ZFS is a list of orders to the kernel, and may name
        what is of others in the pool: those are taken from administrators only.
        """
        async with self._tools.host.packing.turn(caller):
            with naming_damage():
                row = await self._import(pool, project, name, upload, limited=limited)
        self._tools.created(row, caller)

    async def _import(
        self, pool: str, project: str, name: str, upload: Path | ArrivingArchive, *, limited: bool
    ) -> VolumeRow:
        archive = Archive(upload) if isinstance(upload, Path) else upload
        index = await self.store.on_index(load_index, await archive.index())
        driver = self._tools.pool(pool).driver
        if index.optimized and index.backend != driver:
            raise BadRequestError(
                f'Optimized backup storage driver "{index.backend}" differs from the target storage pool driver'
                f' "{driver}"'
            )
        if index.optimized and limited:
            raise ForbiddenError(
                "Optimized backups can only be imported by administrators of the server",
                remedy="export the volume without --optimized-storage",
            )
        post = VolumesPost(
            name=name or index.name,
            config=_fitting(index.config, driver, index.content),
            description=index.description,
        )
        check_name(post.name)
        with self._tools.plans.new("volume.create") as plan:
            row = await self._new_row(plan, pool, project, post, index.content)
            await self._tools.run(plan, lambda: self._restore(row, archive, index, driver), row.id)
        return row

    async def _restore(
        self, row: VolumeRow, archive: Archive | ArrivingArchive, index: BackupIndex, driver: str
    ) -> None:
        tools, form = self._tools, driver if index.optimized else BACKUP if index.content == "filesystem" else RAW
        found = await asyncio.to_thread(_snapshots, index, driver)
        await tools.fill(row, found, lambda: tools.ask(ReceiveVolume(tools.spec(row), form, _items(archive, index))))

    async def import_iso(self, pool: str, project: str, name: str, upload: Path, caller: Caller | None = None) -> None:
        """Make an ISO volume of a file. Raises what the operation shows."""
        size = upload.stat().st_size
        if not size:
            raise MemberError("Size cannot be zero")
        post = VolumesPost(name=name, config={"size": str(size)})
        with self._tools.plans.new("volume.create") as plan:
            try:
                row = await self._volumes.new_row(plan, pool, project, post, "iso")
            except ConflictError:
                raise ConflictError(f"{FROM_ISO}Cannot create volume, already exists on target storage") from None
            except ApiError as error:
                raise type(error)(f"{FROM_ISO}{error}") from None

            async def fill() -> None:
                await self._tools.ask(ReceiveVolume(self._tools.spec(row), RAW, _only(read_disk(upload))))

            await self._tools.run(plan, fill, row.id)
        self._tools.created(row, caller)

    async def _new_row(self, plan: Beginning, pool: str, project: str, post: VolumesPost, content: str) -> VolumeRow:
        try:
            return await self._volumes.new_row(plan, pool, project, post, content)
        except ConflictError:
            raise ConflictError(f'{RESTORE}Volume "{post.name}" already exists in pool "{pool}"') from None
        except ApiError as error:
            raise type(error)(f"{RESTORE}{error}") from None


def _snapshots(index: BackupIndex, driver: str) -> list[NewSnapshot]:
    """Return what is written down of the snapshots of an archive: a tenant's may have a hundred thousand keys."""
    return [
        NewSnapshot(s.name, s.description, s.created_at, s.expires_at, _fitting(s.config, driver, index.content))
        for s in index.snapshots
    ]


def _fitting(config: Mapping[str, str], driver: str, content: str) -> dict[str, str]:
    return {
        key: value
        for key, value in config.items()
        if config_keys.volume_key_fits(key, driver, content) and not key.startswith("volatile.")
    }


async def _items(archive: Archive | ArrivingArchive, index: BackupIndex) -> AsyncGenerator[Opened, None]:
    names = (*(snapshot.name for snapshot in index.snapshots), "")
    if isinstance(archive, ArrivingArchive):
        places = {name: backup_prefix(name) for name in names}
        async with contextlib.aclosing(archive.parts(places, packed=index.optimized)) as parts:
            async for part in parts:
                yield part
        return
    if index.optimized:
        await archive.check_streams([f"{backup_prefix(name)}.bin" for name in names])
    for name in names:
        chunks: Chunks
        if index.optimized:
            chunks = archive.member(f"{backup_prefix(name)}.bin")
        elif index.content == "filesystem":
            chunks = archive.whole()
        else:
            chunks = archive.disk(f"{backup_prefix(name)}.img")
        async with contextlib.aclosing(chunks):
            yield name, chunks


async def _only(chunks: AsyncGenerator[bytes, None]) -> AsyncGenerator[Opened, None]:
    async with contextlib.aclosing(chunks):
        yield "", chunks


def _shown(row: BackupRow) -> Backup:
    return Backup(
        name=row.name,
        created_at=row.created_at,
        expires_at=row.expires_at or ZERO_TIME,
        volume_only=row.volume_only,
        optimized_storage=row.optimized,
    )
