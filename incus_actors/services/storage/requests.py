"""What requests on storage volumes mean where there are several ways: done at once, passed on to another member, or a job.

Owns these decisions, and what an operation is called and is about. Called by whoever lets requests in, with who asks; the work is that
of the other services of volumes. Must never do it itself.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from incus_actors.services.jobs import Job, Transfer, receiver, sender, silent
from incus_actors.services.storage.volume_rules import check_name, check_new_name
from incus_actors.services.urls import url_of

if TYPE_CHECKING:
    from pathlib import Path

    from incus_actors.drivers.storage.arriving_backup import ArrivingArchive
    from incus_actors.model.caller import Caller
    from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumePost, VolumesPost
    from incus_actors.services.progress import Report
    from incus_actors.services.storage.use_cases import VolumeUseCases
    from incus_actors.services.storage.volume_tools import VolumeAddress

T = TypeVar("T")


class VolumeRequests:
    """`project` in every method is the one that the request names. Each raises what is refused before an operation begins."""

    def __init__(self, cases: VolumeUseCases) -> None:
        self._cases = cases
        self._member_id = cases.tools.host.member_id

    async def create(
        self,
        pool: str,
        type_: str,
        project: str,
        post: VolumesPost,
        target: str,
        pass_on: Callable[[int], Awaitable[T]],
        caller: Caller,
    ) -> Job | Transfer | T | None:
        """Make an empty volume here, and return None. Anything else: how it is made, or one that is there brought up to date; or what
        `pass_on` returns, if another member does it: it is given the id of that one."""
        life, copies, source = self._cases.life, self._cases.copies, post.source
        life.check_new(pool, type_ or post.type, post)
        if not source.type:
            await life.create(pool, project, post, caller)
            return None
        if source.type == "migration":
            return await self._take(pool, project, post, pass_on, caller)
        copies.check(project, source, caller)
        member_id = None if target or caller.forwarded else copies.member_for(pool, project, post)
        if member_id not in (None, self._member_id()):
            return await pass_on(member_id)
        if not source.refresh:
            life.check_free(pool, project, post.name)
        return Job("Copying storage volume", partial(copies.copy_or_refresh, pool, project, post, caller=caller))

    async def _take(
        self, pool: str, project: str, post: VolumesPost, pass_on: Callable[[int], Awaitable[T]], caller: Caller
    ) -> Transfer | T:
        """Take one in that another server sends; with `refresh`, over the one that is there."""
        migrations = self._cases.migrations
        there = migrations.target(pool, project, post)
        if there is None:
            self._cases.life.check_free(pool, project, post.name)
        elif there.node_id is not None and there.node_id != self._member_id():
            return await pass_on(there.node_id)
        take = partial(migrations.take_in, pool, project, post, caller=caller, limited=caller.limited)
        return Transfer("Creating storage volume", take, _about(pool, project, post.name), sender(post.source))

    async def upload(
        self,
        pool: str,
        type_: str,
        project: str,
        name: str,
        archive: AsyncIterator[bytes],
        caller: Caller,
        *,
        is_iso: bool,
    ) -> Job:
        """Return how a volume is made of a backup or an ISO image, which is here by then; `name` "": as the backup says."""
        backups = self._cases.backups
        self._cases.life.check_pool(pool, type_ or "custom")
        if name or is_iso:
            check_name(name or " ")
        about = _about(pool, project, name)
        if not is_iso:

            async def restore(upload: Path | ArrivingArchive, _report: Report) -> None:
                await backups.import_backup(pool, project, name, upload, caller, limited=caller.limited)

            return Job("Restoring custom volume backup", await backups.take(archive, restore, project), about)
        path = await backups.save_upload(archive, project)  # its size has to be known first

        async def make() -> None:
            try:
                await backups.import_iso(pool, project, name, path, caller)
            finally:
                path.unlink(missing_ok=True)

        return silent("Creating storage volume", make, about)

    async def move(self, address: VolumeAddress, post: VolumePost, caller: Caller) -> Job | Transfer | None:
        """Give a volume another name, and return None; else how it goes to another pool, project or server."""
        cases = self._cases
        check_new_name(address.type, post)
        if post.migration:
            row = cases.migrations.check_source(address)
            return Transfer(
                "Migrating storage volume",
                lambda line, _report: cases.migrations.send(row, post, line, caller),
                _about(address.pool, address.project, address.name),
                receiver(post.target),
            )
        if post.pool in ("", address.pool) and post.project in ("", address.project):
            await cases.life.rename(address, post, caller)
            return None
        cases.life.check_move(address, post, caller)
        return Job("Moving storage volume", partial(cases.copies.move, address, post, caller=caller))

    # --- snapshots and backups ------------------------------------------------------------------------------

    def take_snapshot(self, address: VolumeAddress, post: SnapshotsPost, caller: Caller) -> Job:
        """Return how a snapshot is made; `post` gets a name."""
        snapshots = self._cases.snapshots
        snapshots.check_new(address, post)
        about = _snapshot(address, post.name) | {"storage_volumes": [_url(address)]}
        return silent("Creating storage volume snapshot", partial(snapshots.create, address, post, caller), about)

    def rename_snapshot(self, address: VolumeAddress, name: str, new: str, caller: Caller) -> Job:
        """Return how a snapshot gets another name."""
        snapshots = self._cases.snapshots
        snapshots.check_rename(new)
        rename = partial(snapshots.rename, address, name, new, caller)
        return silent("Renaming storage volume snapshot", rename, _snapshot(address, name))

    def delete_snapshot(self, address: VolumeAddress, name: str, caller: Caller) -> Job:
        """Return how a snapshot is removed."""
        snapshots = self._cases.snapshots
        snapshots.check_delete(address, name)
        delete = partial(snapshots.delete, address, name, caller)
        return silent("Deleting storage volume snapshot", delete, _snapshot(address, name))

    def back_up(self, address: VolumeAddress, post: BackupsPost, caller: Caller) -> Job:
        """Return how a backup is made; `post` gets a name."""
        backups = self._cases.backups
        backups.check_new(address, post)
        create = partial(backups.create, address, post, caller)
        return Job("Creating custom volume backup", create, _backup(address, post.name), may_cancel=True)

    def rename_backup(self, address: VolumeAddress, name: str, new: str, caller: Caller) -> Job:
        """Return how a backup gets another name."""
        backups = self._cases.backups
        backups.get(address, name)
        rename = partial(backups.rename, address, name, new, caller)
        return silent("Renaming custom volume backup", rename, _backup(address, name))

    def delete_backup(self, address: VolumeAddress, name: str, caller: Caller) -> Job:
        """Return how a backup is removed."""
        backups = self._cases.backups
        backups.get(address, name)
        delete = partial(backups.delete, address, name, caller)
        return silent("Deleting custom volume backup", delete, _backup(address, name))


def _url(address: VolumeAddress, *parts: str) -> str:
    path = ("storage-pools", address.pool, "volumes", address.type, address.name, *parts)
    return url_of(*path, project=address.project)


def _snapshot(address: VolumeAddress, name: str) -> dict[str, list[str]]:
    return {"storage_volume_snapshots": [_url(address, "snapshots", name)]}


def _backup(address: VolumeAddress, name: str) -> dict[str, list[str]]:
    return {"backups": [_url(address, "backups", name)], "storage_volumes": [_url(address)]}


def _about(pool: str, project: str, name: str) -> dict[str, list[str]]:
    return {"storage_volumes": [url_of("storage-pools", pool, "volumes", "custom", name, project=project)]}
