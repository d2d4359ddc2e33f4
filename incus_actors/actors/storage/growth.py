"""A volume can take more room where it arrives than its quota has counted where it was: holes, shared data and pieces of compressed files
may be written out.

Owns how much of that is taken from restricted projects that limit their disks; used for moves, refreshes and for copies that follow. Must never
refuse a volume that is merely full.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from incus_actors.actors.host import Host
from incus_actors.actors.storage.remains import limit_of
from incus_actors.domain.generations import key_of, newest, of
from incus_actors.domain.instance_config import DISK_SIZE
from incus_actors.drivers.storage.base import StorageDriver
from incus_actors.drivers.storage.generations import Generations, Weighs
from incus_actors.drivers.storage.sizes import full_bytes, own_size, room, too_much
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.written import apparent_bytes
from incus_actors.errors import UNREADABLE, ApiError, BadRequestError
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import leases
from incus_actors.state.queries.instances import InstanceRecord

APPARENT_BYTES_FREE: Final = 4 << 30


def as_it_is(host: Host, record: InstanceRecord, volume: VolumeSpec) -> VolumeSpec:
    """Return the root `volume` of an instance with the size that it still has, while it is to get another one."""
    noted = queries.volatile(host.database(), record.id).get(DISK_SIZE)
    return volume if noted is None else replace(volume, config={**volume.config, "size": noted})


def most_bytes(host: Host, record: InstanceRecord, volume: VolumeSpec) -> int:
    """Return what the root `volume` of an instance may hold when it has arrived, 0 for any amount: a quarter more than it counts for."""
    if volume.is_disk or limit_of(host, volume) is None:
        return 0
    sizes = own_size(volume), own_size(as_it_is(host, record, volume))
    return full_bytes(max(sizes)) if all(sizes) else 0


async def size_in_copies(host: Host, record: InstanceRecord) -> int:
    """Return the size that a root disk keeps for as long as it has generations, here or on other members, 0 if it is free: they hold what it had, and
    its project counts them by its size. Raises DriverError."""
    volume = host.volume_of(record)
    generations = host.generations(volume.pool)
    if generations is None or limit_of(host, volume) is None:
        return 0
    placed = leases.has_copies(host.database(), record.id)  # from before the first one is begun
    kept = placed or of(key_of(record.id, record.created_at), await generations.there(volume.pool))
    return max(own_size(volume), own_size(as_it_is(host, record, volume))) if kept else 0


async def check_copies_fit(host: Host, before: InstanceRecord, after: InstanceRecord) -> None:
    """Raise BadRequestError if a root disk would be smaller than that; DriverError."""
    if 0 < own_size(host.volume_of(after)) < await size_in_copies(host, before):
        raise BadRequestError(
            "The root disk can't shrink while it has copies, as the project limits its disks",
            remedy='set "user.actors.ha=off" first, and wait some seconds',
        )


async def check_fits(driver: StorageDriver, volume: VolumeSpec, snapshot: str) -> None:
    """Raise MemberError if a volume that goes back to a snapshot would be more than its size, which may have been larger then."""
    if (size := own_size(volume)) and size < (least := await driver.size_min(volume, snapshot)):
        raise too_much(volume, least)


async def check_apparent_size(host: Host, volume: VolumeSpec, tree: Path) -> None:
    """Raise BadRequestError before rsync or sqfstar are given a `tree` of a volume whose files are far longer than that is: they read
    every hole, and a petabyte of them costs no quota. Also DriverError."""
    if (limit := limit_of(host, volume)) is None:
        return
    if volume.kind != "custom" and not own_size(volume):  # its instance says that, not its row
        record = queries.find(host.database(), volume.project, volume.name)
        volume = volume if record is None else host.volume_of(record)
    most = APPARENT_BYTES_FREE + 4 * (room(volume) or limit)
    if (length := await apparent_bytes(tree)) > most:
        raise BadRequestError(
            f'With holes and hard links the files of "{volume.name}" have {length >> 20} MiB: at most {most >> 20} are read for this',
            remedy="remove its large sparse files, or make a new copy or a tarball instead",
        )


def stream_bytes_max(host: Host, record: InstanceRecord, volume: VolumeSpec) -> int:
    """Return how long the stream of one generation may be, 0 for any length: a disk full of empty files takes some three times its size."""
    return 4 * most_bytes(host, record, volume) if isinstance(host.generations(volume.pool), Weighs) else 0


async def drop_overgrown(
    host: Host, pool: PoolSpec, generations: Generations, come: Mapping[str, int]
) -> dict[str, str]:
    """Remove those of the generations that have `come` (name → instance) that hold too much; return name → why. Snapshots count for no
    limit, and may be of a time when the disk was larger. Raises DriverError."""
    refused: dict[str, str] = {}
    if not isinstance(generations, Weighs):
        return refused
    records = queries.by_ids(host.database(), set(come.values()), whole=False)
    for name, instance_id in come.items():
        if not newest([name]) or (record := records.get(instance_id)) is None:
            continue
        try:
            volume = host.volume_of(record)
            most = most_bytes(host, record, volume)
            if most and (held := await generations.weight(pool, name)) > most:
                refused[name] = str(too_much(volume, held))
        except (ApiError, *UNREADABLE) as error:  # of one instance: the others have their copies
            refused[name] = f"its size can't be checked: {error}"
    if refused:
        await generations.drop(pool, list(refused))
    return refused
