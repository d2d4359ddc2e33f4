"""What a store of images can do, and what an image is once it is there.

Owns the protocol ImageStore. Implemented by image_files, called by ImagesActor and, for reading, by the drivers that unpack
images. A store must never touch the database or another member.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Literal, Protocol

from msgspec import Struct, field

from incus_actors.drivers.base import Progress
from incus_actors.drivers.images.arriving import Arrival
from incus_actors.drivers.images.pulled import Pulled
from incus_actors.errors import BadRequestError

#: Where a file of an image comes from: a thread that fetches it, or pieces that others have.
Source = AsyncIterator[bytes] | Pulled


class ImageTemplate(Struct, frozen=True):
    """One entry of `templates` in metadata.yaml; `path` is its key."""

    path: str
    template: str
    when: tuple[str, ...]
    create_only: bool = False
    properties: Mapping[str, str] = field(default_factory=dict)


class ImageMetadata(Struct, frozen=True):
    """metadata.yaml, validated. Times in seconds since the epoch, 0 = none."""

    architecture: str
    created_at: int
    expires_at: int = 0
    properties: Mapping[str, str] = field(default_factory=dict)
    templates: tuple[ImageTemplate, ...] = ()
    type: str = "container"  #: of the instances that can be made of it


class ImageFiles(Struct, frozen=True):
    """An image in the store: unified (`rootfs` None) or split."""

    fingerprint: str
    metadata_file: Path
    rootfs_file: Path | None
    size_bytes: int
    rootfs_format: Literal["tar", "squashfs", "qcow2"]
    compression: str  #: "", gz, xz, bz2, zst, lzma, lz4 of the unified or metadata file
    arrival: Arrival | None = None  #: its last file is still being written
    room_bytes: int | None = None  #: who unpacks it may write no more


class AddedImage(Struct, frozen=True):
    """The answer of ImageStore.add."""

    files: ImageFiles
    metadata: ImageMetadata


class FilesSeen(Struct, frozen=True):
    """What is in a store: the fingerprints of all images, and of those whose files somebody has written to since the last look."""

    present: frozenset[str]
    written: frozenset[str]


class OtherImageError(BadRequestError):
    """What came is not the image that was asked for: its hash is `found`."""

    def __init__(self, found: str, expected: str) -> None:
        super().__init__(f"Image fingerprint doesn't match. Got {found} expected {expected}")
        self.found = found


class ImageStore(Protocol):
    """Image files of this member, under `<dir>/images`. `fingerprint` is always the full one."""

    async def add(
        self,
        metadata: Source,
        rootfs: Source | None = None,
        *,
        expected_fingerprint: str | None = None,
        progress: Progress | None = None,
        accept: Callable[[str], Awaitable[None]] | None = None,
        turn: AbstractAsyncContextManager[None] | None = None,
    ) -> AddedImage:
        """Write, hash, validate, accept; nothing is left behind on failure. Raises BadRequestError with the
        reason. `accept(fingerprint)` is asked after hashing and may raise (already exists). `metadata` is
        read to its end before `rootfs` is begun. Adding what is there already is no error. `turn` is entered when all
        has come: it is accepted and validated within."""

    async def copy(
        self,
        metadata: Source,
        rootfs: Source | None,
        fingerprint: str,
        *,
        progress: Progress | None = None,
    ) -> ImageFiles:
        """The same for an image that another member has validated: its hash says that it is the one. Raises BadRequestError."""

    async def arriving(self, fingerprint: str) -> ImageFiles:
        """Wait until an image that is said to have this fingerprint begins to come in; return its files, the last of which is
        still being written: to unpack them where nobody sees it. They move when they are whole."""

    def get(self, fingerprint: str) -> ImageFiles | None:
        """Return the files if this member has them, complete."""

    async def delete(self, fingerprint: str) -> None:
        """Remove them. Idempotent."""

    async def reconcile(self, known: frozenset[str]) -> list[str]:
        """At start: remove leftovers of interrupted adds; return fingerprints on disk not in `known`."""

    async def changed(self) -> FilesSeen | None:
        """Return what is here if any file came, went or was written to since the last call, else None. Cheap: nothing is read."""

    async def is_sound(self, fingerprint: str) -> bool:
        """Read an image to its end; return whether it is still what its name says."""
