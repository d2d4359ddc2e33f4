"""Custom volumes copied and moved: within a pool, to another pool, from another member (docs/rest-api.md 13).

Owns the order of the steps on the member that gets the copy: its row, marked as being made; the bytes; the rows of the
snapshots; the mark goes. Called by requests.py. In a move the commit that ends the copy begins the removal of the original.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.instances.disks import check_same
from incus_actors.actors.storage.messages import CopyVolume, ReceiveVolume
from incus_actors.actors.storage.plans import renaming
from incus_actors.drivers.storage import backup_files
from incus_actors.drivers.storage.sizes import own_size
from incus_actors.drivers.storage.volume_frames import Unpacking
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.model import config_keys
from incus_actors.model.caller import Caller, check_may_use
from incus_actors.model.transaction import Transaction, joined
from incus_actors.model.volumes import VolumePost, VolumeSource, VolumesPost
from incus_actors.services.progress import Report, counter
from incus_actors.services.storage.refresh import VolumeRefreshService, without_older
from incus_actors.services.storage.streams import StreamRequest, VolumeFetcher, VolumeSender, check_snapshots
from incus_actors.services.storage.volume_tools import VolumeAddress, VolumeTools
from incus_actors.services.storage.volumes import VolumeService
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.volumes import NewSnapshot

_log = logging.getLogger(__name__)

COPY_CONFIG = "Failed generating volume copy config: "


class _Copy(Struct, frozen=True):
    """What is to be copied; `snapshot`: that one as it was, instead of the volume as it is."""

    source: VolumeRow
    snapshot: SnapshotRow | None
    snapshots: tuple[SnapshotRow, ...]


class VolumeCopyService:
    """`fetch` opens volumes on other members."""

    def __init__(
        self,
        tools: VolumeTools,
        volumes: VolumeService,
        refreshes: VolumeRefreshService,
        sender: VolumeSender,
        fetch: VolumeFetcher,
    ) -> None:
        self._tools = tools
        self._volumes = volumes
        self._refreshes = refreshes
        self._sender = sender
        self._fetch = fetch

    # --- before the operation -------------------------------------------------------------------------------

    def check(self, project: str, source: VolumeSource, caller: Caller | None = None) -> None:
        """Raise what is wrong with a source before an operation begins; ForbiddenError if it is in a project that is closed to the
        caller."""
        if source.type != "copy":
            raise BadRequestError(f'Unknown source type "{source.type}"')
        if not source.name:
            raise BadRequestError("No source volume name provided")
        check_may_use(caller, source.project or project)

    def member_for(self, pool: str, project: str, post: VolumesPost) -> int | None:
        """Return where a copy goes when the request doesn't say: to the member that has the one to be refreshed, or the source."""
        source = post.source
        there = self._refreshes.existing(pool, project, post.name) if source.refresh else None
        if there is not None:
            return there.node_id
        try:
            return self._find(project, source).source.node_id
        except (NotFoundError, MemberError):
            return None

    async def copy_or_refresh(
        self, pool: str, project: str, post: VolumesPost, report: Report, caller: Caller | None = None
    ) -> None:
        """Make a copy on this member, or bring the one that is there up to date if that is wanted. Raises ApiError."""
        if not (post.source.refresh and await self.refresh(pool, project, post, report, caller)):
            await self.copy(pool, project, post, report, caller)

    async def refresh(
        self, pool: str, project: str, post: VolumesPost, report: Report, caller: Caller | None = None
    ) -> bool:
        """Bring the volume of this member that `post` names up to date with its source; return False if there is none. Raises ApiError."""
        tools = self._tools
        target = self._refreshes.existing(pool, project, post.name)
        if target is None or target.node_id != tools.host.member_id():
            return False
        copy = self._find(project, post.source, caller)
        if copy.source.id == target.id or copy.source.content != target.content:
            raise BadRequestError("A volume can only be refreshed from another one of the same content type")
        spec = tools.spec(target)
        coming = replace(spec, config=(copy.snapshot or copy.source).config)
        if spec.is_disk and 0 < own_size(spec) < own_size(coming):  # before all of it has travelled
            remedy = "delete it, and copy anew" if target.content == "iso" else 'give it a larger "size"'
            raise MemberError(f'Volume "{target.name}" is smaller than its source', status=400, remedy=remedy)
        name = "" if copy.snapshot is None else copy.snapshot.name
        bring = self._refreshes.files.of(copy.source, name, counter(target.name, report))
        snapshots: Sequence[SnapshotRow] | None = None if name or post.source.volume_only else copy.snapshots
        if snapshots and post.source.refresh_exclude_older:
            snapshots = without_older(tools.snapshots(target), snapshots)
        await self._refreshes.refresh(target, snapshots, bring)
        return True

    # --- copying --------------------------------------------------------------------------------------------

    async def copy(
        self,
        pool: str,
        project: str,
        post: VolumesPost,
        report: Report,
        caller: Caller | None = None,
        *,
        instead_of: int | None = None,
        switch: Callable[[VolumeRow], Awaitable[Transaction]] | None = None,
    ) -> int:
        """Make a copy on this member, which takes the place of `instead_of` in what its project may have, and return its id; what `switch`
        returns when all is in it is committed with its end. Raises ConflictError, NotFoundError, MemberError, DriverError."""
        tools = self._tools
        copy = self._find(project, post.source, caller)
        content = copy.source.content
        driver = tools.pool(pool).driver
        wanted = dict(copy.source.config if copy.snapshot is None else copy.snapshot.config)
        wanted = {key: value for key, value in wanted.items() if config_keys.volume_key_fits(key, driver, content)}
        given = config_keys.without_empty(post.config)
        whole = VolumesPost(
            name=post.name,
            config={**wanted, **given},
            description=post.description or copy.source.description,
        )
        with tools.plans.new("volume.create") as plan:
            try:
                row = await self._volumes.new_row(plan, pool, project, whole, content, instead_of=instead_of)
            except NotFoundError as error:
                raise MemberError(str(error)) from error
            found = [NewSnapshot(s.name, s.description, s.created_at, s.expires_at, s.config) for s in copy.snapshots]

            async def fill() -> Transaction | None:
                await tools.fill(row, found, lambda: self._fill(row, copy, report))
                return None if switch is None else await switch(row)

            await tools.run(plan, fill, row.id)
        tools.created(row, caller)
        return row.id

    def _find(self, project: str, source: VolumeSource, caller: Caller | None = None) -> _Copy:
        check_may_use(caller, source.project or project)
        tools = self._tools
        name, _, snapshot = source.name.partition("/")
        from_project = source.project or project
        member_id = tools.member_id(source.location) if source.location and tools.identity.clustered else None
        limited = caller is not None and caller.limited
        try:
            row = tools.find(VolumeAddress(source.pool, from_project, "custom", name, member_id, limited))
        except NotFoundError as error:
            if str(error) == "Storage pool not found":
                raise
            raise NotFoundError(
                f'{COPY_CONFIG}Storage volume "{name}" in project "{from_project}" of type "custom" does not exist on'
                f' pool "{source.pool}": Storage volume not found'
            ) from None
        tools.check_idle(row)
        found = [s for s in tools.snapshots(row) if not s.phase]
        if not snapshot:
            return _Copy(row, None, () if source.volume_only else tuple(found))
        for candidate in found:
            if candidate.name == snapshot:
                return _Copy(row, candidate, ())
        raise NotFoundError(f'{COPY_CONFIG}Storage volume snapshot "{snapshot}" not found')

    async def _fill(self, row: VolumeRow, copy: _Copy, report: Report) -> None:
        """Bring the bytes into the new volume: a clone where the pool can, a stream elsewhere."""
        tools, source = self._tools, copy.source
        here = source.node_id == tools.host.member_id()
        driver = tools.driver(row)
        names = tuple(snapshot.name for snapshot in copy.snapshots)
        wanted = "" if copy.snapshot is None else copy.snapshot.name
        if here and source.pool_id == row.pool_id and driver.caches_images:
            check_same(tools.host, source, wanted)  # what begins from now on waits for the copy
            await tools.ask(CopyVolume(tools.spec(source), tools.spec(row), names, wanted))
            return
        request = StreamRequest(
            volume_id=source.id,
            forms=driver.stream_formats,
            volume_only=not names,
            snapshot=wanted,
        )
        opened = self._sender.local(request) if here else self._fetch(source.node_id or 0, request)
        async with opened as chunks:
            await self._take(row, names, chunks, report)

    async def _take(
        self, row: VolumeRow, snapshots: Sequence[str], chunks: AsyncIterator[bytes], report: Report
    ) -> None:
        stream = Unpacking(chunks, counter(row.name, report))
        head = await stream.head()
        check_snapshots(head, snapshots)
        await self._tools.ask(ReceiveVolume(self._tools.spec(row), head.form, stream.parts()))

    # --- moving ---------------------------------------------------------------------------------------------

    async def move(
        self, address: VolumeAddress, post: VolumePost, report: Report, caller: Caller | None = None
    ) -> None:
        """Copy to another pool or project of this member, let the disks and the backups follow, and remove the original."""
        tools = self._tools
        row = self._volumes.check_move(address, post, caller)
        target = VolumesPost(
            name=post.name,
            description=row.description,
            config=dict(row.config),
            source=VolumeSource(
                name=row.name,
                type="copy",
                pool=row.pool,
                project=row.project,
                location=row.location,
                volume_only=post.volume_only,
            ),
        )
        pool, project = post.pool or address.pool, post.project or address.project
        snapshots = tools.snapshots(row)
        # What an instance wrote from now on would be left behind
        with tools.leaving(row), tools.plans.new("volume.delete", row.id) as removal:

            async def switch(new: VolumeRow) -> Transaction:
                if problem := await self._share_backups(row, new.id) or self._overtaken(row, snapshots):
                    raise MemberError(problem, status=400)
                step, stays = renaming(tools.host, row, post.name), new.project_id == row.project_id
                disks = transactions.repoint(step, pool, same_project=stays)
                here = transactions.still_here(row.id, tools.host.member_id())
                saved = transactions.pass_identity(row.identity, new.identity)
                return removal.in_(joined(here, disks, saved, transactions.pass_backups(row.id, new.id)))

            await self.copy(pool, project, target, report, caller, instead_of=row.id, switch=switch)
            try:
                await tools.run(removal)
            except MemberError as error:  # it has moved, and this plan goes on by itself
                _log.warning('what volume "%s" has left in pool "%s" is still there: %s', row.name, row.pool, error)
        tools.lifecycle("storage-volume-deleted", row, caller)

    async def _share_backups(self, row: VolumeRow, new_id: int) -> str:
        """Give the copy the files of a volume's backups, too; return why it hasn't all, "" if it has."""
        host = self._tools.host
        try:
            await asyncio.to_thread(backup_files.share, host.directory, row.id, new_id)
        except OSError as error:
            return f"Failed to take its backups along: {error.strerror}"
        kept = backup_files.kept_at(host.directory, new_id)
        whole = all((kept / one.name).is_file() for one in queries.backups(host.database(), row.id))
        return "" if whole else "A backup of the volume is being made"

    def _overtaken(self, row: VolumeRow, snapshots: Sequence[SnapshotRow]) -> str:
        """Return why the copy can't take the place of a volume, "" if it can: what was under way when its move began has gone on."""
        tools = self._tools
        if tools.is_in_use(row):
            return "Volume is still in use by running instances"
        same = queries.by_id(tools.host.database(), row.id) == row and tools.snapshots(row) == snapshots
        return (
            ""
            if same and not any(one.phase for one in snapshots)
            else "The volume has changed while it was being moved"
        )
