"""Instances become images.

Owns the rules of `publish` with Incus' texts; called by image_routes.py on the member that has the instance.
Must never read a volume that is in use.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from pathlib import Path

from incus_actors.actors.host import STORAGE_PATH, Host, check_usable
from incus_actors.actors.instances.disks import reading
from incus_actors.actors.instances.snapshot_plans import check_whole
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.growth import check_apparent_size
from incus_actors.actors.storage.messages import ActivateVolume, VolumeUsage
from incus_actors.drivers.base import DriverError, ProgressReport, RunStatus
from incus_actors.drivers.images.metadata import read_metadata
from incus_actors.drivers.images.pack import SQUASHFS, pack
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import ApiError, BadRequestError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.images import ImagesPost
from incus_actors.model.instances import ZERO_TIME
from incus_actors.services.images.images import ImageService, Upload
from incus_actors.services.images.rows import missing
from incus_actors.services.instances.sources import root_volume
from incus_actors.services.progress import Report, progress_text
from incus_actors.state.queries import images as queries
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries.instances import InstanceRecord

STAGE = "create_image_from_container_pack"
RUNNING = "Cannot export a running instance as an image"


class PublishService:
    """`found(fingerprint, size_bytes)` in `publish` is told when the hash is known."""

    def __init__(self, host: Host, system: ActorSystem, images: ImageService) -> None:
        self._host = host
        self._system = system
        self._images = images

    async def publish(
        self, project: str, post: ImagesPost, report: Report, found: Callable[[str, int], None], caller: Caller
    ) -> str:
        """Make an image of an instance when it is the caller's turn; return its fingerprint. Raises ApiError with Incus' texts."""
        async with self._host.packing.turn(caller):
            self._images.aliases.check_free(project, [alias.name for alias in post.aliases])
            record, snapshot = self._found(project, post)
            try:
                async with self._tree(record, snapshot) as volume:
                    return await self._add(record, snapshot, volume, post, report, found, caller)
            except (DriverError, OSError):
                self._found(project, post)  # if it has gone meanwhile, that is the reason
                raise

    async def _add(
        self,
        record: InstanceRecord,
        snapshot: str,
        volume: Path,
        post: ImagesPost,
        report: Report,
        found: Callable[[str, int], None],
        caller: Caller,
    ) -> str:
        project = record.project
        metadata = await on_pool(read_metadata, volume)
        metadata |= {"architecture": record.architecture, "creation_date": int(time.time())}
        metadata["expiry_date"] = _seconds(post.expires_at)
        metadata["properties"] = {**(metadata.get("properties") or {}), **post.properties}
        algorithm = post.compression_algorithm or queries.setting(
            self._host.database(), project, "images.compression_algorithm"
        )
        if algorithm == SQUASHFS:
            await check_apparent_size(self._host, self._host.volume_of(record), volume)
        packed = pack(volume, metadata, algorithm, self._host.directory / "images")
        watched = self._watched(packed, record, snapshot, report)
        upload = Upload(
            project=project,
            metadata=watched,
            rootfs=None,
            found=found,
            filename=post.filename,
            public=post.public,
            profiles=post.profiles,
            aliases={alias.name: alias.description for alias in post.aliases},
        )
        return await self._images.add(upload, caller)

    def _found(self, project: str, post: ImagesPost) -> tuple[InstanceRecord, str]:
        """Return the instance, and the snapshot that is meant, "" for none."""
        name, _, snapshot = post.source.name.partition("/")
        with self._host.database().snapshot() as database:
            record = instance_queries.find(database, project, name)
            snapshots = [] if record is None else snapshot_queries.snapshots(database, [record.id]).get(record.id, [])
        if record is None:
            raise missing(project, name)
        if not snapshot:
            self._check_stopped(record)
        elif not any(row.name == snapshot and not row.phase for row in snapshots):
            raise NotFoundError(
                f'Failed to fetch snapshot "{snapshot}" of instance "{name}" in project "{project}":'
                " Instance_snapshot not found"
            )
        return record, snapshot

    def _check_stopped(self, record: InstanceRecord) -> None:
        if self._host.status(record) is not RunStatus.STOPPED:
            raise BadRequestError(RUNNING)

    @contextlib.asynccontextmanager
    async def _tree(self, record: InstanceRecord, snapshot: str) -> AsyncIterator[Path]:
        """Give the place of the files for as long as the block lasts: `rootfs/`, `metadata.yaml`, `templates/`."""
        check_usable(record.phase)
        check_whole(self._host, record.id)
        volume = self._host.volume_of(record)
        await self._system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=60)
        async with self._host.storage[volume.pool.driver].readable(volume, snapshot) as path:
            yield path

    async def _size(self, record: InstanceRecord) -> int:
        """Return about how many bytes are to be packed, 0 if the pool can't say."""
        try:
            usage = await self._system.ref(STORAGE_PATH).ask(VolumeUsage(self._host.volume_of(record)), deadline_s=60)
        except ApiError:
            return 0
        return int(getattr(usage, "used_bytes", 0) or 0)

    async def _watched(
        self, chunks: AsyncIterator[bytes], record: InstanceRecord, snapshot: str, report: Report
    ) -> AsyncIterator[bytes]:
        """Pass an archive on; its end is refused if the instance itself is read, and ran or was refreshed meanwhile: what was read fits nothing then."""
        row, size_bytes = root_volume(self._host.database(), record), await self._size(record)
        began, done = time.monotonic(), 0
        with reading(self._host, row, snapshot):
            async for chunk in chunks:
                yield chunk
                done += len(chunk)
                speed = int(done / max(time.monotonic() - began, 1e-3))
                progress = ProgressReport(done, min(99, done * 100 // size_bytes) if size_bytes else None, speed)
                report(STAGE, progress.percent, speed, progress_text("Image pack", progress))
        if not snapshot:
            self._check_stopped(record)


def _seconds(expires_at: str) -> int:
    if expires_at in ("", ZERO_TIME):
        return 0
    try:
        return max(0, int(datetime.fromisoformat(expires_at).timestamp()))
    except (ValueError, OverflowError) as error:
        raise BadRequestError(f"Invalid expiry date: {expires_at}") from error
