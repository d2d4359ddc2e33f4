"""Backups of volumes as files: the archives that Incus exports and imports.

Owns their layout (`backup/index.yaml`, `backup/volume`, `backup/volume-snapshots/s1`, `backup/volume.img`) and the way
from several tars to one. Called by services/storage/backups.py; must never hold an archive in memory, nor believe what
an uploaded one says of itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import uuid
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.disk_room import with_room
from incus_actors.drivers.images.archive import DECOMPRESSORS, DEFAULT_LIMITS, sniff
from incus_actors.drivers.poured import Poured
from incus_actors.drivers.storage.pool_threads import on_pool, open_on_pool
from incus_actors.drivers.storage.raw_stream import open_disk, plain_to_raw
from incus_actors.durable import sync_directory
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import parse_compression

with lazy.imports():
    from incus_actors.drivers.storage import tar_parts

#: Bytes out of an archive, which whoever has read enough closes.
Chunks = AsyncGenerator[bytes, None] | Poured
INDEX = "backup/index.yaml"
INDEX_BYTES_MAX = 4 << 20
#: What tar says of its input, and not of the place where it writes.
_TAR_OF_DAMAGE = re.compile("Unexpected EOF|Not found in archive|Skipping to next header|Child returned status")
#: Compressors by Incus' names; a level may follow the name.
_COMPRESSORS = {
    "bzip2": ["bzip2"],
    "gzip": ["gzip"],
    "lzma": ["xz", "--format=lzma"],
    "pigz": ["pigz"],
    "xz": ["xz"],
    "zstd": ["zstd", "-q"],
}


# --- writing ------------------------------------------------------------------------------------------------


class FileItem(Struct, frozen=True):
    """One file of an archive: `size` bytes out of `chunks`."""

    name: str
    size: int
    chunks: AsyncGenerator[bytes, None]


class TreeItem(Struct, frozen=True):
    """A tar whose names are right already; its end is left out."""

    chunks: AsyncGenerator[bytes, None]


def compressor(algorithm: str) -> list[str] | None:
    """Return the command for a `compression_algorithm` ("zstd -3"), None for "none". Raises BadRequestError."""
    try:
        program, level = parse_compression(algorithm or "none")
    except ValueError as error:
        raise BadRequestError(str(error)) from None
    if program == "none":
        return None
    if program not in _COMPRESSORS:
        raise BadRequestError(f'Compression algorithm "{program}" isn\'t currently supported')
    command = _COMPRESSORS[program]
    if program == "gzip" and commands.which("pigz") is not None:
        command = _COMPRESSORS["pigz"]  # the same format, on all cores
    if commands.which(command[0]) is None:
        raise BadRequestError(f'Compression algorithm "{program}" isn\'t supported on this system')
    return [*command, *([level] if level else []), "-c"]


async def write_archive(
    path: Path,
    items: Sequence[FileItem | TreeItem],
    algorithm: str,
    told: Callable[[int], None] | None = None,
    check: Callable[[], None] = lambda: None,
) -> None:
    """Write an archive, complete and on the disk or not at all; `told` gets the size of each piece before it is packed. Raises DriverError,
    and what `check` raises just before it gets its name."""
    command = compressor(algorithm)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f"{uuid.uuid4().hex}.new")  # no backup is called so
    try:
        with temporary.open("xb") as file:
            os.fchmod(file.fileno(), 0o600)
            async with contextlib.aclosing(with_room(_joined(items, told), path.parent)) as chunks:
                if command is not None:
                    await commands.feed(chunks, *command, stdout=file, within=commands.Within(patient=True))
                else:
                    async for chunk in chunks:
                        await asyncio.to_thread(file.write, chunk)
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())
        check()
        temporary.rename(path)
        await asyncio.to_thread(sync_directory, path.parent)
    except OSError as error:
        raise DriverError(f"Failed to write the backup: {error.strerror or error}") from error
    finally:
        temporary.unlink(missing_ok=True)


async def remove_archive(path: Path) -> None:
    """Remove an archive that is kept, and its directory with the last one. Idempotent. Raises OSError."""
    await asyncio.to_thread(path.unlink, missing_ok=True)
    with contextlib.suppress(OSError):
        path.parent.rmdir()


async def packed(items: Sequence[FileItem | TreeItem], algorithm: str) -> AsyncGenerator[bytes, None]:
    """Yield an archive that is kept nowhere. Raises DriverError, at the end too."""
    command, plain = compressor(algorithm), _joined(items)
    source = plain if command is None else commands.through(plain, *command, within=commands.Within(patient=True))
    async with contextlib.aclosing(source) as chunks:
        async for chunk in chunks:
            yield chunk


async def _joined(
    items: Sequence[FileItem | TreeItem], told: Callable[[int], None] | None = None
) -> AsyncGenerator[bytes, None]:
    tell = told or (lambda _size: None)
    for item in items:
        async with contextlib.aclosing(item.chunks) as chunks:
            if isinstance(item, TreeItem):
                async for chunk in tar_parts.without_end(chunks):
                    tell(len(chunk))
                    yield chunk
                continue
            yield tar_parts.header_of(item.name, item.size)
            left = item.size
            async for chunk in chunks:
                left -= len(chunk)
                tell(len(chunk))
                yield chunk
            if left:
                raise DriverError(f"{item.name} changed its size while it was read")
            yield bytes(-item.size % tar_parts.BLOCK)
    yield bytes(2 * tar_parts.BLOCK)


async def bytes_of(data: bytes) -> AsyncGenerator[bytes, None]:
    """Yield bytes that are there already."""
    yield data


async def plain_file(path: Path) -> AsyncGenerator[bytes, None]:
    """Yield a file. Raises OSError."""
    file = os.fdopen(await open_on_pool(lambda: open_disk(path), os.close), "rb")
    try:
        while chunk := await on_pool(file.read, commands.CHUNK_BYTES):
            yield chunk
    finally:
        file.close()


def kept_at(directory: Path, volume_id: int) -> Path:
    """Return where the backups of a volume are: by row id, because the volume may get another name."""
    return directory / "backups" / "custom" / str(volume_id)


def share(directory: Path, volume_id: int, new_id: int) -> None:
    """Let the backups of a volume be those of another one, too, which takes its place. Blocking. Raises OSError."""
    old, new = kept_at(directory, volume_id), kept_at(directory, new_id)
    if old.is_dir():
        new.mkdir(mode=0o700, exist_ok=True)
        for path in old.iterdir():
            if not (new / path.name).exists():
                (new / path.name).hardlink_to(path)


async def forget_all(directory: Path, volume_id: int) -> None:
    """Remove the backups of a volume that goes. Raises OSError."""
    kept = kept_at(directory, volume_id)
    if kept.is_dir():
        await asyncio.to_thread(shutil.rmtree, kept)


# --- reading ------------------------------------------------------------------------------------------------


def check_stream(name: bytes, paths: Collection[str]) -> None:
    """Raise BadRequestError for a file of an optimized archive that would be left out: beside the streams `paths` a real Incus has one for
    each subvolume inside."""
    found = os.fsdecode(name)
    if found.endswith(".bin") and found not in paths and any(found.startswith(f"{one[:-4]}_") for one in paths):
        raise BadRequestError(
            f'The backup has a subvolume inside its volume ("{found}"), in a form that can\'t be imported',
            remedy="export it without --optimized-storage",
        )


@contextlib.contextmanager
def naming_damage() -> Iterator[None]:
    """Raise BadRequestError when the block fails because an uploaded archive is cut off or garbled."""
    try:
        yield
    except tar_parts.BrokenTarError as error:
        raise BadRequestError(f"Backup is damaged: {error}") from error
    except commands.CommandError as error:
        unpacks = any(command[:1] == [error.program] for command, _ in DECOMPRESSORS.values())
        if not (unpacks or (error.program == "tar" and _TAR_OF_DAMAGE.search(error.stderr))):
            raise
        said = error.stderr.strip().partition("\n")[0]
        raise BadRequestError(f"Backup is damaged: {said}") from error


class Archive:
    """An archive that was uploaded. Whatever reads it is confined, and handed nothing but the file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        kind, self._compression = sniff(path)
        if kind != "tar":
            raise BadRequestError("Unsupported compression")

    async def _output_of(self, *command: str) -> AsyncGenerator[bytes, None]:
        file = await asyncio.to_thread(self._path.open, "rb")
        with file:
            async with contextlib.aclosing(
                commands.output_of(*command, stdin=file, within=commands.Within())
            ) as chunks:
                async for chunk in chunks:
                    yield chunk

    def _plain(self) -> AsyncGenerator[bytes, None]:
        command = DECOMPRESSORS[self._compression][0]
        return self._output_of(*command) if command else plain_file(self._path)

    async def index(self) -> bytes:
        """Return backup/index.yaml. Raises BadRequestError."""
        try:
            return await self.text(INDEX)
        except commands.CommandError as error:
            if error.program != "tar":  # it can't be decompressed
                raise BadRequestError(f"Backup is damaged: {error.stderr.strip()}") from error
            raise BadRequestError(f'Backup is missing at "{INDEX}"') from error

    async def text(self, name: str) -> bytes:
        """Return a file of the archive that is to be read before the rest is believed. Raises CommandError if it isn't there,
        BadRequestError for what is no text of that kind, or comes after more than such a file can hold."""
        data = b""
        before = _bounded(self._plain(), DEFAULT_LIMITS.bytes_in(self._path.stat().st_size))
        reading = commands.through(before, "tar", "--file=-", *_wanted(name), within=commands.Within())
        async with contextlib.aclosing(reading) as chunks:
            async for chunk in chunks:
                data += chunk
                if len(data) > INDEX_BYTES_MAX:
                    raise BadRequestError("Backup index is too large")
        return data

    def whole(self, first: Mapping[str, bytes] | None = None) -> Poured:
        """Return the archive as a plain tar, with small files of ours before its own. Whoever reads it may get a DriverError."""
        files = (tar_parts.small_file(name, data) for name, data in (first or {}).items())
        return Poured(self._path, *(DECOMPRESSORS[self._compression][0] or ("cat",)), before=b"".join(files))

    async def check_streams(self, paths: Collection[str]) -> None:
        """Raise BadRequestError if an optimized archive has more of a volume than these streams; CommandError."""
        rest = b""
        options = (*DECOMPRESSORS[self._compression][1], "--list", "--quoting-style=literal")
        async with contextlib.aclosing(self._output_of("tar", "--file=-", *options)) as chunks:
            async for chunk in chunks:
                *names, rest = (rest + chunk).split(b"\n")
                for name in names:
                    check_stream(name, paths)

    def member(self, name: str) -> AsyncGenerator[bytes, None]:
        """Yield one file of the archive. Raises CommandError if it isn't there."""
        return self._tar(*_wanted(name))

    def _tar(self, *options: str) -> AsyncGenerator[bytes, None]:
        """Yield what tar makes of the archive. It is not left to unpack that: where it ends early, its decompressor would fail, and so would it."""
        if not self._compression:
            return self._output_of("tar", "--file=-", *options)
        return commands.through(self._plain(), "tar", "--file=-", *options, within=commands.Within())

    async def disk(self, name: str) -> AsyncGenerator[bytes, None]:
        """Yield one file of the archive as the stream of a disk. Raises BadRequestError if it isn't there."""
        try:
            listed = b"".join([chunk async for chunk in self._tar(*_wanted(name, "--list", "--verbose"))])
        except commands.CommandError as error:
            raise BadRequestError(f"The backup has no {name}") from error
        fields = listed.split()
        if len(fields) < 3 or not listed.startswith(b"-") or not fields[2].isdigit():
            raise BadRequestError(f"The backup has no {name}")
        async with contextlib.aclosing(self.member(name)) as chunks:
            async for chunk in plain_to_raw(chunks, int(fields[2])):
                yield chunk


def _wanted(name: str, *how: str) -> tuple[str, ...]:
    """Return tar's options for the first file of exactly this name, which goes to its output unless `how` says something else."""
    return (
        *(how or ("--extract", "--to-stdout")),
        "--occurrence=1",
        "--no-wildcards",
        "--no-unquote",
        "--anchored",
        name,
    )


async def _bounded(chunks: AsyncGenerator[bytes, None], bytes_max: int) -> AsyncGenerator[bytes, None]:
    """Yield the same. Raises BadRequestError for a few bytes that unpack to a disk full."""
    left = bytes_max
    async with contextlib.aclosing(chunks):
        async for chunk in chunks:
            left -= len(chunk)
            if left < 0:
                raise BadRequestError(f"Invalid backup: there is no index in its first {bytes_max >> 20} MiB")
            yield chunk
