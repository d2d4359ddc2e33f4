"""A volume that comes into a pool on ZFS, as streams of ZFS, archives or a disk.

Owns its dataset until it is kept. Made by driver.py; must never touch a volume that is there.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.base import BACKUP, DISK_FILE, RAW, ROUND, TAR
from incus_actors.drivers.storage.path_storage import take_tree
from incus_actors.drivers.storage.raw_stream import write_disk
from incus_actors.drivers.storage.sizes import own_size, room
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.storage.zfs import tools
from incus_actors.drivers.storage.zfs.lines import USERS
from incus_actors.drivers.storage.zfs.pools import ZFS
from incus_actors.errors import BadRequestError

if TYPE_CHECKING:
    from incus_actors.drivers.storage.zfs.driver import ZfsStorage


class ZfsReceiver:
    """See storage.VolumeReceiver. Everything is in `dataset`, mounted at `path`, until it is kept."""

    def __init__(
        self, storage: ZfsStorage, volume: VolumeSpec, form: str, dataset: str, path: Path, *, moves: bool
    ) -> None:
        self._storage = storage
        self._volume = volume
        self._form = form
        self._dataset = dataset
        self._path = path
        self._moves = moves
        #: Of all that comes together, 0: any. In a move a difference writes before it removes
        self._size_max = 2 * volume.most_bytes if moves else own_size(volume)
        self._snapshots: list[str] = []  #: that have come in
        self._whole = False
        self._begun = False  #: a stream of ZFS has made the dataset
        self._prepared = False  #: it has the mount point of the volume

    async def receive(self, snapshot: str, chunks: AsyncIterator[bytes]) -> None:
        """Take one snapshot, or ("") the volume itself. Raises DriverError."""
        self._whole = not snapshot
        if snapshot:
            self._storage.check_snapshot(snapshot)  # other pools take more
            self._snapshots.append(snapshot)
        if self._form == ZFS:
            await commands.feed(chunks, "zfs", "receive", *(["-F"] if self._begun else []), "-u", self._dataset)
            self._begun = True
            if self._moves and snapshot.startswith(ROUND) and not self._prepared:  # the instance still runs
                await self._storage.prepare_mountpoint(self._volume, self._dataset)
                self._prepared = True
            return
        if self._form not in (TAR, RAW, BACKUP):
            raise BadRequestError(f"Unknown format of streams: {self._form}")
        if not await tools.exists(self._dataset):
            await self._storage.make_dataset(self._dataset, self._path, 0 if self._volume.is_disk else self._size_max)
        if self._form == RAW:
            await trees.empty_tree(self._path)
            await write_disk(self._path / DISK_FILE, chunks, size_max=self._size_max)
        elif self._volume.is_disk and not self._moves:
            await tools.bound(self._dataset, room(self._volume))
            await take_tree(self._volume, self._path, self._form, snapshot, chunks)
            await tools.bound(self._dataset, 0)
        else:
            await take_tree(self._volume, self._path, self._form, snapshot, chunks)
        if snapshot:
            await tools.snapshot(f"{self._dataset}@{USERS}{snapshot}")

    async def keep(self) -> None:
        """Make it visible. Raises DriverError."""
        if not self._whole:
            raise DriverError("The volume itself is missing in the stream")
        if self._prepared:
            await self._storage.adopt_prepared(self._volume, self._dataset)
        else:
            await self._storage.adopt(self._volume, self._dataset, self._snapshots, moves=self._moves)
