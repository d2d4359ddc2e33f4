"""What a driver of storage pools can do.

Owns the protocol StorageDriver. Implemented by dir.py, btrfs/, zfs/ and lvm/, called by StorageActor. A driver must never touch the database or another member.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol, runtime_checkable

from incus_actors.drivers.base import Availability, Config, DriverInfo, Progress
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.storage.generations import Generations
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.errors import BadRequestError

DISK_FILE = "root.img"  #: block and ISO volumes of drivers that keep them as files
BLOCK_SIZE_DEFAULT = "10GiB"
TAR, RAW = "tar", "raw"  #: formats of streams that every driver understands: of file systems, and of disks
CHANGES = "changes"  #: said by a receiver that takes, as TAR, what has changed since the pass before
#: Begins the names of items that only prepare the next one, and of moments that a pool keeps for that
ROUND = "moving:"
READERS_S = 60.0  #: so long a removal waits for those who read what is to go
MOMENT = "refreshing.moment"  #: a name that every pool can have: the snapshot to which a volume goes back whose refresh has failed
#: Only received: for each item the tar of a whole backup, of which it takes its part; of a virtual machine after its disk (RAW)
BACKUP = "backup"


def backup_prefix(snapshot: str, kind: str = "custom") -> str:
    """Return where a snapshot, or ("") the volume, is in the archive of a backup; `kind`: of the volume."""
    if kind == "container":
        return f"backup/snapshots/{snapshot}" if snapshot else "backup/container"
    if kind == "virtual-machine":  # small files; the disk is beside them, with ".img" after this name
        return f"backup/virtual-machine-snapshots/{snapshot}" if snapshot else "backup/virtual-machine"
    return f"backup/volume-snapshots/{snapshot}" if snapshot else "backup/volume"


def is_reserved(snapshot: str) -> bool:
    """Return whether a snapshot's name is one that moves and refreshes give to their own."""
    return snapshot.startswith((ROUND, MOMENT))


def choose_form(content: str, ours: Collection[str], theirs: Collection[str]) -> str:
    """Return the best format that both know: of a pool's kind, else of what is inside. Raises BadRequestError."""
    plain = TAR if content == "filesystem" else RAW
    for form in ours:
        if form in theirs and form not in (TAR, RAW):
            return form
    if plain in ours and plain in theirs:
        return plain
    raise BadRequestError("The two storage pools have no format in common")


class VolumeReceiver(Protocol):
    """A volume that comes in, snapshots first (oldest first), then perhaps passes (ROUND), which are not kept. It is there after `keep`, and not at all before."""

    async def receive(self, snapshot: str, chunks: AsyncIterator[bytes]) -> None:
        """Take one snapshot, or ("") the volume itself. Raises DriverError."""

    async def keep(self) -> None:
        """Make it visible. Raises DriverError."""


@runtime_checkable
class StorageDriver(Protocol):
    """Keeps volumes in pools of one kind. All calls are idempotent towards repetition after a crash.

    `caches_images`: an image is unpacked once and then cloned. `stream_formats`: what `send` and `receiver` know,
    the best first. `takes_changes`: its receivers know CHANGES. `unpacks_early`: has `unpack_early` and what belongs to it. `generations`:
    its pools keep moments of volumes for copies that follow; None: they can't.
    """

    info: DriverInfo
    caches_images: bool
    stream_formats: tuple[str, ...]
    takes_changes: bool
    unpacks_early: bool
    generations: Generations | None

    def availability(self) -> Availability:
        """Return whether this kind of pool works here; looks, changes nothing."""

    # --- pools ---

    def validate_pool(self, pool: PoolSpec) -> None:
        """Raise BadRequestError for config that this driver does not know."""

    async def create_pool(self, pool: PoolSpec) -> Mapping[str, str]:
        """Make it; return the config as it is now (`source` filled in). Raises DriverError if not empty."""

    async def update_pool(self, pool: PoolSpec, old: Config) -> None:
        """Make a changed config (size, mount options) true. Raises MemberError, DriverError."""

    async def activate_pool(self, pool: PoolSpec) -> None:
        """Make it usable after a restart of the machine (mount, import). Raises DriverError."""

    async def delete_pool(self, pool: PoolSpec) -> None:
        """Remove it, cached images with it. Raises DriverError if volumes are left."""

    async def pool_usage(self, pool: PoolSpec) -> Usage:
        """Return space and inodes of the pool."""

    async def reconcile(self, pool: PoolSpec) -> list[str]:
        """At start: remove unfinished work; return a line for each thing removed."""

    async def cached_images(self, pool: PoolSpec) -> list[str]:
        """Return the fingerprints of the images that are cached in a pool."""

    async def delete_image(self, pool: PoolSpec, fingerprint: str) -> None:
        """Drop a cached image; its clones stay. Idempotent."""

    # --- volumes ---

    def volume_path(self, volume: VolumeSpec) -> Path:
        """Return where the volume is (or would be)."""

    def disk_path(self, volume: VolumeSpec) -> Path:
        """Return the file or device that a block or ISO volume is."""

    def has_volume(self, volume: VolumeSpec) -> bool:
        """Return whether it is there, complete."""

    async def activate_volume(self, volume: VolumeSpec) -> Path:
        """Make a volume usable (mounted); return its path. Idempotent. Raises DriverError."""

    async def create_volume(
        self, volume: VolumeSpec, image: ImageFiles | None = None, *, progress: Progress | None = None
    ) -> Path:
        """Make it, empty or from an image, complete or not at all; return its path. Raises DriverError."""

    async def unpack_early(self, pool: PoolSpec, image: ImageFiles, progress: Progress | None) -> Path:
        """Unpack an image, perhaps while it arrives, where nobody sees it; return that tree. It is for `create_from_tree` or
        `drop_early`; a crash leaves it to `reconcile`. Raises DriverError."""

    async def create_from_tree(self, volume: VolumeSpec, image: ImageFiles | None, tree: Path) -> Path:
        """As `create_volume`, from what `unpack_early` gave; the tree is gone afterwards, whatever happens. Raises DriverError."""

    async def drop_early(self, tree: Path) -> None:
        """Remove what `unpack_early` gave."""

    async def delete_volume(self, volume: VolumeSpec) -> None:
        """Remove it and its snapshots; never follows links or crosses mounts. Idempotent."""

    async def rename_volume(self, volume: VolumeSpec, new: VolumeSpec) -> None:
        """Rename within the pool, snapshots too. Raises DriverError if the new name is taken."""

    async def resize_volume(self, volume: VolumeSpec, size: int) -> None:
        """Limit what it may hold, or give a disk its size; 0 is no limit. Raises MemberError when it can't be: where limits are kept it is
        never less than what the volume holds."""

    async def volume_usage(self, volume: VolumeSpec) -> Usage:
        """Return what it uses; walks the tree if it must (in a helper)."""

    async def counted(self, volume: VolumeSpec) -> Usage | None:
        """Return what the pool counts for a volume, None if it doesn't: asked for each instance of a list, so it walks through nothing and
        starts no program. Raises DriverError."""

    async def copy_volume(
        self, source: VolumeSpec, target: VolumeSpec, snapshots: Sequence[str] = (), *, snapshot: str = ""
    ) -> None:
        """Copy within a pool, as cheaply as possible: the volume as it is, or as this `snapshot` of it was. Raises DriverError if the target is
        there."""

    # --- snapshots ---

    def snapshot_path(self, volume: VolumeSpec, snapshot: str) -> Path:
        """Return where a snapshot can be read."""

    async def snapshots(self, volume: VolumeSpec) -> list[str]:
        """Return the names of the snapshots that are there, sorted."""

    async def create_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Keep the volume as it is now. Raises DriverError if the name is taken."""

    async def delete_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Remove a snapshot. Idempotent."""

    async def rename_snapshot(self, volume: VolumeSpec, snapshot: str, new: str) -> None:
        """Give it another name. Raises DriverError if that is taken."""

    async def restore_snapshot(self, volume: VolumeSpec, snapshot: str) -> None:
        """Make the volume what the snapshot holds, with the size that `volume` says, if it can have that; all or nothing. Raises DriverError."""

    async def size_min(self, volume: VolumeSpec, snapshot: str) -> int:
        """Return the least size that a volume can have which is made of a snapshot: what doesn't shrink stays as large as it was."""

    def readable(self, volume: VolumeSpec, snapshot: str) -> AbstractAsyncContextManager[Path]:
        """Give a directory that holds a snapshot, or ("") the volume, for as long as the block lasts; at one moment
        if the driver can. Raises DriverError."""

    # --- streams ---

    def send(self, volume: VolumeSpec, snapshot: str, form: str, *, parent: str = "") -> AsyncGenerator[bytes, None]:
        """Yield a snapshot, or ("") the volume as it is, in one of `stream_formats`; relative to an earlier snapshot
        if the format can. Raises DriverError, at the end too."""

    def receiver(
        self, volume: VolumeSpec, form: str, *, moves: bool = False
    ) -> AbstractAsyncContextManager[VolumeReceiver]:
        """Take a new volume in. Leaving the block without `keep` leaves nothing behind. None of its parts may hold more than the size of the
        volume, from the first byte on, unless it `moves`: it is in the cluster already, and has to get away from where it is."""


@runtime_checkable
class Recounts(Protocol):
    """A StorageDriver whose sizes hold only while somebody looks after them."""

    async def recount(self) -> None:
        """Make them hold again where they don't; called every few seconds. Says in the log what it can't do."""


@runtime_checkable
class Nests(Protocol):
    """A StorageDriver in whose volumes an instance can make subvolumes. No quota holds for those, so it asks whether a project `is_restricted`
    before it brings any there."""

    is_restricted: Callable[[str], bool]

    def renewing(self, volume: VolumeSpec) -> AbstractAsyncContextManager[None]:
        """In the block rsync makes a volume what another one is; afterwards it has the same subvolumes. Raises DriverError."""


@runtime_checkable
class Bounds(Protocol):
    """A StorageDriver whose disks are files in a tree. That has no quota, as a disk has its size: but for while others write there."""

    async def bound(self, volume: VolumeSpec, most_bytes: int) -> None:
        """Let the tree of a disk hold so much at most, 0: any amount again. Raises DriverError."""


@runtime_checkable
class FreesLater(Protocol):
    """A StorageDriver that can delete a volume which is still in use; its space stays taken until that use ends."""

    async def number_of(self, volume: VolumeSpec) -> int:
        """Return what names a volume in its pool also after it is deleted or restored; 0 if it isn't there. Raises DriverError."""

    async def seal(self, volume: VolumeSpec, number: int) -> int:
        """Let what was this volume until now grow no more. Return the bytes that it still takes, after some seconds unless they are 0."""

    async def freed(self, pool: PoolSpec, numbers: list[int]) -> list[int]:
        """Return those whose space is being freed. Raises DriverError."""


@runtime_checkable
class KeepsOrigin(Protocol):
    """A StorageDriver whose clones keep all of their image in the pool, even a deleted one, and whose quotas don't count it."""

    async def origin_bytes(self, volume: VolumeSpec) -> int:
        """Return how much a volume keeps so, 0 if it is no clone. Raises DriverError."""
