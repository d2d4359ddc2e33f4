"""Custom volumes that go to another server, or come from one: `incus storage volume copy` between remotes (docs/rest-api.md 13).

Owns what is offered, and what of another server's word becomes rows here. Called by requests.py; the
files are migration.py's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from incus_actors.errors import BadRequestError, NotFoundError
from incus_actors.model import config_keys
from incus_actors.model.caller import Caller
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.migration import Header, OfferedSnapshot
from incus_actors.model.volumes import VolumePost, VolumesPost
from incus_actors.services.progress import Report, counter
from incus_actors.services.storage.backup_index import mapping, snapshots_of, strings, text, time
from incus_actors.services.storage.migration import Arrival, Line, Parcel, VolumeMigrator, second
from incus_actors.services.storage.refresh import VolumeRefreshService
from incus_actors.services.storage.snapshots import check_snapshot_name
from incus_actors.services.storage.volume_tools import VolumeAddress, VolumeTools
from incus_actors.services.storage.volumes import VolumeService
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow
from incus_actors.state.transactions.volumes import NewSnapshot


class VolumeMigrationService:
    """Works on the member that has, or gets, the volume."""

    def __init__(
        self, tools: VolumeTools, volumes: VolumeService, refreshes: VolumeRefreshService, migrator: VolumeMigrator
    ) -> None:
        self._tools = tools
        self._volumes = volumes
        self._refreshes = refreshes
        self._migrator = migrator

    # --- to another server ----------------------------------------------------------------------------------

    def check_source(self, address: VolumeAddress) -> VolumeRow:
        """Return the volume of this member that is to be sent. Raises NotFoundError, BadRequestError."""
        return self._tools.find_here(address)

    async def send(self, row: VolumeRow, request: VolumePost, line: Line, caller: Caller | None = None) -> None:
        """Send it, and return when the other server has it. Raises ApiError."""
        found = [] if request.volume_only else [one for one in self._tools.snapshots(row, whole=False) if not one.phase]
        header = Header(snapshots=tuple(OfferedSnapshot(one.name, second(one.created_at)) for one in found), size=0)
        volume = {"config": dict(row.config), "description": row.description, "content_type": row.content}
        index = {
            "Container": None,
            "Volume": {
                **volume,
                "name": row.name,
                "type": row.type,
                "created_at": row.created_at,
                "project": row.project,
            },
            "VolumeSnapshots": snapshots_of(self._tools.host.database, row, found),
        }
        await self._migrator.send(Parcel(row, header, index, {one.name: one.id for one in found}), line, caller)

    # --- from another server --------------------------------------------------------------------------------

    def target(self, pool: str, project: str, post: VolumesPost) -> VolumeRow | None:
        """Return the volume that is to be brought up to date, on whatever member; None: it is to be made."""
        return self._refreshes.existing(pool, project, post.name) if post.source.refresh else None

    async def take_in(
        self,
        pool: str,
        project: str,
        post: VolumesPost,
        line: Line,
        report: Report,
        caller: Caller | None = None,
        *,
        limited: bool,
    ) -> None:
        """Make the volume that another server sends, or bring the one of this member up to date. Raises ApiError; then nothing has
        changed."""
        tools, alone = self._tools, post.source.volume_only
        there = self.target(pool, project, post)
        content = post.content_type or "filesystem"

        async def refresh(arrival: Arrival) -> None:
            assert there is not None
            own = tools.snapshots(there, whole=False)
            newer = post.source.refresh_exclude_older
            index = await arrival.agree(there.driver, there.content, alone=alone, since_latest=newer)
            offered = {(one.name, one.created_s) for one in arrival.offer.snapshots}
            kept = [one for one in own if (one.name, second(one.created_at)) in offered]
            come: list[SnapshotRow | NewSnapshot] = [
                *kept,
                *await asyncio.to_thread(_snapshots_in, index, arrival, there.driver, there.content),
            ]
            await self._refreshes.refresh(there, None if alone else come, arrival.bring())

        async def make(arrival: Arrival) -> VolumeRow:
            if content != "filesystem" and not arrival.offer.ours:
                raise BadRequestError("Disks of a real Incus can't be taken over: only volumes with a file system")
            with tools.plans.new("volume.create") as plan:
                row = await self._volumes.new_row(plan, pool, project, post, content)

                async def fill() -> None:
                    index = await arrival.agree(row.driver, content, alone=alone)
                    found = await asyncio.to_thread(_snapshots_in, index, arrival, row.driver, content)
                    await tools.fill(row, found, lambda: arrival.fill(tools.spec(row)))

                await tools.run(plan, fill, row.id)
            return row

        counted = counter(post.name, report)
        if there is not None:
            known = [(one.name, second(one.created_at)) for one in tools.snapshots(there, whole=False)]
            await self._migrator.take(line, counted, refresh, limited=limited, known=known)
            return
        tools.created(await self._migrator.take(line, counted, make, limited=limited), caller)


def _snapshots_in(index: Mapping[str, Any], arrival: Arrival, driver: str, content: str) -> list[NewSnapshot]:
    """Return what is known of the snapshots that come, in their order. Raises NotFoundError, BadRequestError."""
    listed = index.get("VolumeSnapshots") or []
    found = {
        text(mapping(one), "name").rpartition("/")[2]: mapping(one)
        for one in (listed if isinstance(listed, list) else [])
    }
    new = []
    for wanted in arrival.wanted:
        check_snapshot_name(wanted.name)
        if wanted.name not in found:
            raise NotFoundError(f"The source says nothing of its snapshot {wanted.name}")
        one = found[wanted.name]
        expires_at = time(one, "expires_at")
        config = {
            k: v for k, v in strings(one.get("config")).items() if config_keys.volume_key_fits(k, driver, content)
        }
        new.append(
            NewSnapshot(
                name=wanted.name,
                description=text(one, "description"),
                created_at=time(one, "created_at") or ZERO_TIME,
                expires_at="" if expires_at == ZERO_TIME else expires_at,
                config=config,
            )
        )
    return new
