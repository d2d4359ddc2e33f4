"""The image files of one member: `<fingerprint>` and, for split images, `<fingerprint>.rootfs`.

Owns the directory `<dir>/images`. Called by the image service; must never show an image that is not complete,
checked and on stable storage.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from msgspec import Struct

from incus_actors import lazy
from incus_actors.drivers.base import DriverError, Progress
from incus_actors.drivers.images import archive as image_archive
from incus_actors.drivers.images.arriving import Arrival
from incus_actors.drivers.images.base import (
    AddedImage,
    FilesSeen,
    ImageFiles,
    ImageMetadata,
    OtherImageError,
    Source,
)
from incus_actors.durable import sync_directory
from incus_actors.errors import ApiError, BadRequestError
from incus_actors.model.images import FINGERPRINT
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.drivers.images.receiving import Receiver

INCOMING = "incoming-"
_BATCH_BYTES = 1 << 20
_Marks = tuple[int, ...]


class _Incoming(Struct, frozen=True):
    """What was received, complete."""

    fingerprint: str
    metadata: Path
    rootfs: Path | None
    is_spoilt: bool  #: who has read it before all of it was there may have seen something else


class _Check:
    """Whether an image is one. Of a squashfs only the tables are looked at: where those came first, while the rest still comes."""

    def __init__(self, limits: image_archive.ArchiveLimits) -> None:
        self._limits = limits
        self._early: asyncio.Task[ImageMetadata | None] | None = None

    def begin(self, metadata: Path, rootfs: Path | None) -> None:
        """Look at what is there. Of an image in one file, metadata.yaml may be still to come."""
        if rootfs is None:
            return
        self._early = spawn(self._try(metadata, rootfs), name="look through an image that arrives")

    async def _try(self, metadata: Path, rootfs: Path | None) -> ImageMetadata | None:
        try:
            return await image_archive.validate(metadata, rootfs, limits=self._limits)
        except (ApiError, OSError):  # whoever looks at the whole will say what is wrong
            return None

    async def answer(self, incoming: _Incoming) -> ImageMetadata:
        """Return what an image says of itself, now that all of it is there. Raises BadRequestError."""
        early = None if self._early is None or incoming.is_spoilt else await self._early
        return early or await image_archive.validate(incoming.metadata, incoming.rootfs, limits=self._limits)

    def end(self) -> None:
        """Nobody wants to know."""
        if self._early is not None:
            self._early.cancel()


def _later(_metadata: Path, _rootfs: Path | None) -> None:
    """Look at files when they are whole."""


@asynccontextmanager
async def _settled(incoming: _Incoming) -> AsyncIterator[None]:
    """Have files on stable storage after the block, which needn't wait for that. Raises OSError."""
    writing = asyncio.get_running_loop().run_in_executor(None, _sync, incoming.metadata, incoming.rootfs)
    try:
        yield
    finally:
        await asyncio.wait({writing})
        problem = writing.exception()
    if problem is not None:
        raise problem


def _sync(*paths: Path | None) -> None:
    for path in paths:
        if path is not None:
            with path.open("rb") as file:
                os.fsync(file.fileno())


class ImageFileStore:
    """The ImageStore of a member. `size_bytes_max` bounds one upload (both files together)."""

    def __init__(
        self,
        directory: Path,
        *,
        size_bytes_max: int = 64 << 30,
        limits: image_archive.ArchiveLimits = image_archive.DEFAULT_LIMITS,
    ) -> None:
        self._directory = directory
        self._size_bytes_max = size_bytes_max
        self._limits = limits
        self._seen: dict[str, _Marks] | None = None
        self._arriving: dict[str, ImageFiles] = {}
        self._awaited: dict[str, list[asyncio.Future[ImageFiles]]] = {}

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
        """Write, hash, validate, accept; see ImageStore.add."""
        check = _Check(self._limits)
        begin = check.begin if turn is None else _later  # who has to wait for his turn looks at nothing before
        # Nor does anybody else unpack it early: it may only say that it is the image which he waits for
        shown_as = (expected_fingerprint or "") if turn is None else ""
        try:
            async with self._receiving(metadata, rootfs, expected_fingerprint, shown_as, progress, begin) as incoming:
                async with _settled(incoming), turn or contextlib.nullcontext():
                    if accept is not None:
                        await accept(incoming.fingerprint)
                    parsed = await check.answer(incoming)
                files = await self._publish(incoming)
        finally:
            check.end()
        return AddedImage(files, parsed)

    async def copy(
        self,
        metadata: Source,
        rootfs: Source | None,
        fingerprint: str,
        *,
        progress: Progress | None = None,
    ) -> ImageFiles:
        """Write and hash; see ImageStore.copy."""
        async with self._receiving(metadata, rootfs, fingerprint, fingerprint, progress, _later) as incoming:
            async with _settled(incoming):
                pass
            return await self._publish(incoming)

    @asynccontextmanager
    async def _receiving(
        self,
        metadata: Source,
        rootfs: Source | None,
        expected_fingerprint: str | None,
        shown_as: str,
        progress: Progress | None,
        tables_came: Callable[[Path, Path | None], None],
    ) -> AsyncIterator[_Incoming]:
        """Write streams to files that are gone afterwards, unless they were published. `tables_came(metadata, rootfs)` is called if these can
        be listed before they are whole. Who waits for the image `shown_as` gets them while they come."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self._directory / f"{INCOMING}{uuid.uuid4().hex}"
        path_rootfs = None if rootfs is None else path.with_suffix(".rootfs")
        receiver = Receiver(
            self._size_bytes_max,
            progress,
            lambda arrival: self._announce(shown_as, path, path_rootfs, arrival),
            lambda: shown_as in self._awaited,
            lambda: tables_came(path, path_rootfs),
        )
        sound = False
        try:
            await receiver.write(metadata, path, is_last=rootfs is None)
            if rootfs is not None and path_rootfs is not None:
                await receiver.write(rootfs, path_rootfs, is_last=True)
            fingerprint = receiver.fingerprint()
            if expected_fingerprint is not None and fingerprint != expected_fingerprint:
                raise OtherImageError(fingerprint, expected_fingerprint)
            yield _Incoming(fingerprint, path, path_rootfs, receiver.arrival is not None and receiver.arrival.is_spoilt)
            sound = True
        except OSError as error:
            raise DriverError(f"Failed to store the image: {error.strerror or error}") from error
        finally:
            if receiver.arrival is not None:
                receiver.arrival.end(receiver.arrival.size_bytes, is_sound=sound)
                self._arriving.pop(shown_as, None)
            for one in (path, path_rootfs):
                if one is not None:
                    one.unlink(missing_ok=True)

    def _announce(self, fingerprint: str, metadata: Path, rootfs: Path | None, arrival: Arrival) -> None:
        """Give an image that has begun to come in to those who wait for it."""
        try:
            kind, compression = image_archive.sniff(metadata)
            if rootfs is not None:
                kind = image_archive.sniff(rootfs)[0]
        except (OSError, BadRequestError):  # it has failed already, or will
            return
        found = ImageFiles(fingerprint, metadata, rootfs, arrival.size_bytes, kind, compression, arrival)
        if fingerprint:
            self._arriving[fingerprint] = found
        for waiting in self._awaited.pop(fingerprint, ()):
            if not waiting.done():  # given up in this very moment
                waiting.set_result(found)

    async def arriving(self, fingerprint: str) -> ImageFiles:
        """See ImageStore.arriving."""
        if fingerprint in self._arriving:
            return self._arriving[fingerprint]
        waiting: asyncio.Future[ImageFiles] = asyncio.get_running_loop().create_future()
        everybody = self._awaited.setdefault(fingerprint, [])
        everybody.append(waiting)
        try:
            return await waiting
        except asyncio.CancelledError:
            everybody.remove(waiting)
            if not everybody and self._awaited.get(fingerprint) is everybody:
                del self._awaited[fingerprint]
            raise

    async def _publish(self, incoming: _Incoming) -> ImageFiles:
        await asyncio.to_thread(self._rename, incoming)
        files = self.get(incoming.fingerprint)
        if files is None:
            raise DriverError(f"The image {incoming.fingerprint} vanished from {self._directory}")
        if self._seen is not None and (marks := await asyncio.to_thread(self._marks_of, incoming.fingerprint)):
            self._seen[incoming.fingerprint] = marks
        return files

    def _rename(self, incoming: _Incoming) -> None:
        if incoming.rootfs is not None:
            incoming.rootfs.replace(self._rootfs(incoming.fingerprint))
        incoming.metadata.replace(self._directory / incoming.fingerprint)  # last: with it the image exists
        sync_directory(self._directory)

    def _rootfs(self, fingerprint: str) -> Path:
        return self._directory / f"{fingerprint}.rootfs"

    def get(self, fingerprint: str) -> ImageFiles | None:
        """Return the files if this member has them, complete. Raises ValueError for no fingerprint."""
        if not FINGERPRINT.fullmatch(fingerprint):
            raise ValueError(f"{fingerprint!r} is no fingerprint")
        metadata = self._directory / fingerprint
        if not metadata.is_file():
            return None
        try:
            return self._read(fingerprint, metadata)
        except (FileNotFoundError, BadRequestError):  # deleted meanwhile, or damaged beyond recognition
            return None

    def _read(self, fingerprint: str, metadata: Path) -> ImageFiles:
        rootfs: Path | None = self._rootfs(fingerprint)
        size = metadata.stat().st_size
        kind, compression = image_archive.sniff(metadata)
        if rootfs is not None and rootfs.is_file():
            size += rootfs.stat().st_size
            kind = image_archive.sniff(rootfs)[0]
        else:
            rootfs = None
        return ImageFiles(fingerprint, metadata, rootfs, size, kind, compression)

    async def delete(self, fingerprint: str) -> None:
        """Remove them. Idempotent."""
        if not FINGERPRINT.fullmatch(fingerprint):
            raise ValueError(f"{fingerprint!r} is no fingerprint")
        for path in (self._directory / fingerprint, self._rootfs(fingerprint)):
            await asyncio.to_thread(path.unlink, missing_ok=True)

    async def reconcile(self, known: frozenset[str]) -> list[str]:
        """At start: remove leftovers of interrupted adds; return fingerprints on disk not in `known`."""
        return await asyncio.to_thread(self._reconcile, known)

    def _reconcile(self, known: frozenset[str]) -> list[str]:
        if not self._directory.is_dir():
            return []
        self._directory.chmod(0o700)  # earlier releases let everybody pass who knew a fingerprint
        names = {entry.name for entry in self._directory.iterdir()}
        for name in names:
            stem = name.removesuffix(".rootfs")
            orphan = name.endswith(".rootfs") and stem not in names and FINGERPRINT.fullmatch(stem)
            if name.startswith(INCOMING) and (self._directory / name).is_dir():  # what images are made of
                shutil.rmtree(self._directory / name)
            elif name.startswith(INCOMING) or orphan:
                (self._directory / name).unlink(missing_ok=True)
        return sorted(name for name in names if FINGERPRINT.fullmatch(name) and name not in known)

    async def changed(self) -> FilesSeen | None:
        """See ImageStore.changed."""
        before, found = self._seen, await asyncio.to_thread(self._marks)
        if found == before:
            return None
        self._seen = found
        known = before or {}
        written = (fingerprint for fingerprint, marks in found.items() if known.get(fingerprint, marks) != marks)
        return FilesSeen(frozenset(found), frozenset(written))

    def _marks(self) -> dict[str, _Marks]:
        """Return size and time of the last write of every image's files."""
        if not self._directory.is_dir():
            return {}
        with os.scandir(self._directory) as entries:
            names = [entry.name for entry in entries if FINGERPRINT.fullmatch(entry.name)]
        return {name: marks for name in names if (marks := self._marks_of(name))}

    def _marks_of(self, fingerprint: str) -> _Marks:
        found: _Marks = ()
        for path in (self._directory / fingerprint, self._rootfs(fingerprint)):
            with contextlib.suppress(FileNotFoundError):  # unified, or it went this very moment
                file = path.stat()
                found = (*found, file.st_size, file.st_mtime_ns)
        return found

    async def is_sound(self, fingerprint: str) -> bool:
        """See ImageStore.is_sound."""
        return await asyncio.to_thread(self._is_sound, fingerprint)

    def _is_sound(self, fingerprint: str) -> bool:
        found = hashlib.sha256()
        try:
            for path in (self._directory / fingerprint, self._rootfs(fingerprint)):
                if path.name == fingerprint or path.exists():
                    with path.open("rb") as file:
                        while chunk := file.read(_BATCH_BYTES):
                            found.update(chunk)
        except OSError:  # a disk that can't read it has lost it
            return False
        return found.hexdigest() == fingerprint
