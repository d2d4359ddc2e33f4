"""What StorageActor is asked to do; all local, because requests about a volume go to the member that has it.

Owns only data. Used by the storage services, InstanceActors and StorageActor.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

from msgspec import Struct

from incus_actors.drivers.base import Config, Progress
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec

# --- pools --------------------------------------------------------------------------------------------------


class CreatePool(Struct, frozen=True):
    """Make a pool here. Answer: its config with the defaults filled in."""

    pool: PoolSpec


class UpdatePool(Struct, frozen=True):
    """Make a changed config true."""

    pool: PoolSpec
    old: Config


class DeletePool(Struct, frozen=True):
    """Remove a pool from this machine."""

    pool: PoolSpec


class PoolUsage(Struct, frozen=True):
    """Answer: Usage."""

    pool: PoolSpec


class SearchPool(Struct, frozen=True):
    """What is in this pool, which need not be in the database? Answer: a list of FoundVolume. The pool stays mounted."""

    pool: PoolSpec


class CheckPool(Struct, frozen=True):
    """Is this pool there? Asked before what would seem to work on an empty mount point. Answer: None, or
    UnavailableError."""

    pool: PoolSpec


# --- volumes ------------------------------------------------------------------------------------------------


class CreateVolume(Struct, frozen=True):
    """Make a volume, empty or from an image. Answer: its path."""

    volume: VolumeSpec
    image: ImageFiles | None = None
    progress: Progress | None = None


class ExpectImage(Struct, frozen=True):
    """A volume will be made of an image that is about to be fetched: unpack it while it comes. Answer: None, at once."""

    pool: PoolSpec
    fingerprint: str


class ForgetExpected(Struct, frozen=True):
    """No volume will be made of it after all, or it is there."""

    pool: PoolSpec
    fingerprint: str


class DeleteVolume(Struct, frozen=True):
    """Remove a volume with its snapshots; nothing happens if there is none."""

    volume: VolumeSpec


class RenameVolume(Struct, frozen=True):
    """Give a volume another name within its pool."""

    volume: VolumeSpec
    new: VolumeSpec


class HasVolume(Struct, frozen=True):
    """Answer: whether its files are there, once all work on them that has begun is over."""

    volume: VolumeSpec


class ActivateVolume(Struct, frozen=True):
    """Make a volume usable. Answer: its path."""

    volume: VolumeSpec


class ResizeVolume(Struct, frozen=True):
    """Limit a volume to so many bytes; 0 is no limit."""

    volume: VolumeSpec
    size: int


class VolumeUsage(Struct, frozen=True):
    """Answer: Usage."""

    volume: VolumeSpec


class CopyVolume(Struct, frozen=True):
    """Copy within a pool, where the driver does that cheaply. `snapshot`: that one as it was, instead of the volume as it is."""

    source: VolumeSpec
    target: VolumeSpec
    snapshots: Sequence[str] = ()
    snapshot: str = ""


class ReceiveVolume(Struct, frozen=True):
    """Make a volume of streams: (snapshot or "", bytes), the volume itself last. `moves`: it has to leave another member, so it is taken
    even if more is in it than its size allows (see `most_bytes`), and answered as soon as it is there; what has only helped is removed after that."""

    volume: VolumeSpec
    form: str
    items: AsyncGenerator[tuple[str, AsyncIterator[bytes]], None]
    moves: bool = False


#: Makes a directory what a snapshot of another volume holds, or ("") that volume itself.
Bring = Callable[[str, Path], Awaitable[None]]


class RefreshVolume(Struct, frozen=True):
    """Bring a volume up to date: `bring` gives it what each of `snapshots` holds, the oldest first, and in the end what the other
    volume holds now. Each of them is kept as a snapshot. UndoRefresh makes it what it was, until the asker deletes the snapshot MOMENT:
    when the rows say that it is done. `new`: it is being made, there is no way back, and this ends when its asker gives up."""

    volume: VolumeSpec
    snapshots: Sequence[str]
    bring: Bring
    new: bool = False


class UndoRefresh(Struct, frozen=True):
    """Make a volume what it was before a refresh that would have added `snapshots`; nothing happens if there was none."""

    volume: VolumeSpec
    snapshots: Sequence[str]


# --- snapshots ----------------------------------------------------------------------------------------------


class CreateSnapshot(Struct, frozen=True):
    """Keep a volume as it is now."""

    volume: VolumeSpec
    snapshot: str


class DeleteSnapshot(Struct, frozen=True):
    """Remove a snapshot; nothing happens if there is none."""

    volume: VolumeSpec
    snapshot: str


class RenameSnapshot(Struct, frozen=True):
    """Give a snapshot another name."""

    volume: VolumeSpec
    snapshot: str
    new: str


class RestoreSnapshot(Struct, frozen=True):
    """Make a volume what a snapshot holds."""

    volume: VolumeSpec
    snapshot: str


# --- from the actor to itself -------------------------------------------------------------------------------


class ForgetImages(Struct, frozen=True):
    """Images may be gone: drop their unpacked copies."""
