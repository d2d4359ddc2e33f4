"""Copies of instances and of their snapshots: within a pool, to another pool, from another member (docs/rest-api.md 8).

Owns bringing the contents to the member that gets the copy; the rows are create.py's. Called by
requests.py. Must never leave a copy with less than it says.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances.disks import check_same, spec_of
from incus_actors.actors.instances.snapshot_plans import check_whole
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ActivateVolume, CopyVolume, ReceiveVolume
from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.storage.volume_frames import Unpacking
from incus_actors.drivers.templates import mark
from incus_actors.model.architectures import number_of
from incus_actors.model.caller import Caller
from incus_actors.model.transaction import Transaction, guards_of
from incus_actors.services.instances.create import CheckedRequest, InstanceCreator
from incus_actors.services.instances.origins import Origin
from incus_actors.services.instances.sources import CopySource, find_source
from incus_actors.services.progress import Report, counter
from incus_actors.services.storage.streams import StreamRequest, VolumeFetcher, VolumeSender, check_snapshots
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instance_snapshots as transactions
from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot

WORK_S = 24 * 3600.0


class Streams(Struct, frozen=True):
    """Where volumes come from: `sender` of this member, `fetch` of the others."""

    sender: VolumeSender
    fetch: VolumeFetcher


class InstanceCopyService:
    """Works on the member that gets the copy."""

    def __init__(self, host: Host, system: ActorSystem, creator: InstanceCreator, streams: Streams) -> None:
        self._host = host
        self._system = system
        self._creator = creator
        self._streams = streams

    async def copy(self, checked: CheckedRequest, report: Report, caller: Caller | None = None) -> None:
        """Make the copy that was checked. Raises what the operation shows as its error."""
        source = find_source(self._host.database(), checked.project, checked.post, caller)

        async def fill(record: InstanceRecord, volume: VolumeSpec) -> list[Transaction]:
            rows = taken_over(self._host, record, source.snapshots)
            self._host.check(guards_of(rows))
            self._check_whole(source)
            await self._fill(volume, source, report)
            self._check_whole(source)
            path = await self._system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=60)
            await on_pool(mark, path, "copy")
            return rows

        origin = Origin(
            architecture=number_of(source.record.architecture),
            fingerprint=source.config.get("volatile.base_image", ""),
            trigger="copy",
        )
        await self._creator.make(checked, origin, fill, report, caller)

    def _check_whole(self, source: CopySource) -> None:
        """Raise BadRequestError while the original is being refreshed: its volume is neither the old nor the new one."""
        if source.snapshot is None:
            check_whole(self._host, source.record.id)

    async def _fill(self, volume: VolumeSpec, source: CopySource, report: Report) -> None:
        """Bring the bytes into the new volume, a clone where the pool can, else a stream, with all snapshots."""
        storage, own = self._system.ref(STORAGE_PATH), self._host.member_id()
        driver = self._host.storage[volume.pool.driver]
        names = tuple(row.name for row in source.snapshots)
        here = source.record.node_id == own
        wanted = "" if source.snapshot is None else source.snapshot.name
        # Where a clone is a copy of each file, none may go meanwhile: a stream bears that.
        clones = driver.caches_images or wanted or self._host.status(source.record) is RunStatus.STOPPED
        if here and source.volume.pool == volume.pool.name and clones:
            check_same(self._host, source.volume, wanted)
            copying = CopyVolume(spec_of(self._host, source.volume), volume, names, wanted)
            await storage.ask(copying, deadline_s=WORK_S)
            return
        request = StreamRequest(
            volume_id=source.volume.id,
            forms=driver.stream_formats,
            volume_only=not names,
            snapshot=wanted,
        )
        opened = self._streams.sender.local(request) if here else self._streams.fetch(source.record.node_id, request)
        async with opened as chunks:
            stream = Unpacking(chunks, counter(volume.name, report))
            head = await stream.head()
            check_snapshots(head, names)
            await storage.ask(ReceiveVolume(volume, head.form, stream.parts()), deadline_s=WORK_S)


def taken_over(
    host: Host, record: InstanceRecord, rows: Sequence[InstanceSnapshotRow | NewInstanceSnapshot]
) -> list[Transaction]:
    """Return the rows of the copy's snapshots; they keep their time, but not the identity of the original."""
    planned = plan_queries.there(host.database())
    return [
        transactions.insert(
            record.id,
            NewInstanceSnapshot(
                name=row.name,
                description=row.description,
                created_at=row.created_at,
                expires_at=row.expires_at,
                config={
                    **{key: value for key, value in row.config.items() if not key.startswith("volatile.")},
                    **{key: value for key, value in record.config.items() if key.startswith("volatile.")},
                },
                devices=_in_pool(row, record),
                stateful=row.stateful,
            ),
            planned=planned,
        )
        for row in rows
    ]


def _in_pool(row: InstanceSnapshotRow | NewInstanceSnapshot, record: InstanceRecord) -> dict[str, dict[str, str]]:
    """Return a snapshot's devices; its root disk is in the copy's pool."""
    devices = {name: dict(device) for name, device in row.devices.items()}
    for name, device in record.devices.items():
        if name in devices and device.get("path") == "/" and "pool" in device:
            devices[name]["pool"] = device["pool"]
    return devices
