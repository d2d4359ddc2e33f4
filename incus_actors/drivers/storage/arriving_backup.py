"""Backups that are unpacked while they come: nothing of them is kept, and they pass only once.

Owns which can be: those that have their parts in the order in which exports write them. Called by services/storage/uploads.py; must
never believe what an archive says of itself.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from typing import Final

from msgspec import Struct

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.images.archive import DECOMPRESSORS, HEAD_BYTES, kind_of
from incus_actors.drivers.poured import Poured, has_ended
from incus_actors.drivers.storage.backup_files import INDEX, INDEX_BYTES_MAX, Chunks, bytes_of, check_stream
from incus_actors.drivers.storage.tar_parts import BLOCK, entry_at, grouped, small_file
from incus_actors.errors import BadRequestError

AHEAD_BYTES: Final = 1 << 20  #: looked at before anything is unpacked; what is smaller may as well be kept


class Beginning(Struct, frozen=True):
    """What an archive begins with: index.yaml, and after it an entry with the name `follows`."""

    compression: str
    index: bytes
    follows: bytes


async def look(
    chunks: AsyncIterator[bytes], *, small: bool = False
) -> tuple[AsyncGenerator[bytes, None], Beginning | None]:
    """Return all that comes, and how it begins; None for what doesn't begin with its index, or is small, unless `small` ones count, too."""
    ahead, is_long = bytearray(), False
    async for chunk in chunks:
        ahead += chunk
        if is_long := len(ahead) >= AHEAD_BYTES:
            break
    begun = bytes(ahead)
    return _after(begun, chunks), await _beginning(begun) if is_long or small else None


async def _beginning(data: bytes) -> Beginning | None:
    try:
        kind, compression = kind_of(data[:HEAD_BYTES])
    except BadRequestError:
        return None
    if kind != "tar":
        return None
    plain, command = bytearray(), DECOMPRESSORS[compression][0]
    source = commands.through(bytes_of(data), *command, within=commands.Within()) if command else bytes_of(data)
    # the program says that this is not all, and a damaged one is looked at by whoever unpacks it
    with contextlib.suppress(DriverError):
        async with contextlib.aclosing(source) as chunks:
            async for chunk in chunks:
                plain += chunk
                first = entry_at(plain, 0)
                if first is not None and (first.name != INDEX.encode() or first.size > INDEX_BYTES_MAX):
                    return None
                if first is not None and (after := entry_at(plain, first.end)) is not None:
                    return Beginning(compression, bytes(plain[first.begin :][: first.size]), after.name or b"")
    return None


class ArrivingArchive:
    """A backup that passes once. `chunks`: all of it, from its beginning."""

    def __init__(self, chunks: AsyncIterator[bytes], beginning: Beginning) -> None:
        self._chunks = chunks
        self._beginning = beginning

    async def index(self) -> bytes:
        """Return backup/index.yaml."""
        return self._beginning.index

    async def parts(
        self, paths: Mapping[str, str], *, packed: bool = False, first: Mapping[str, bytes] | None = None
    ) -> AsyncGenerator[tuple[str, Chunks], None]:
        """Yield each part of a volume: as a tar that has it below its path, with the files `first` before all others there; or, `packed`, as
        the stream that the archive has in a file of that name. Each has to be read before the next one.

        `paths`: where the snapshots are, and ("") the volume. Raises DriverError for an archive that lacks one, or has them in another order.
        """
        command = DECOMPRESSORS[self._beginning.compression][0]
        notes = {
            name: b"".join(small_file(f"{path}/{file}", data) for file, data in (first or {}).items())
            for name, path in paths.items()
        }
        if len(paths) == 1 and not packed:
            ((name, before),) = notes.items()
            yield name, Poured(self._chunks, *command, before=before) if command else _after(before, self._chunks)
            return
        if packed:
            paths = {name: f"{path}.bin" for name, path in paths.items()}
        plain: Chunks = Poured(self._chunks, *command) if command else _after(b"", self._chunks)
        async with (
            contextlib.aclosing(plain),
            contextlib.aclosing(grouped(plain, _finder(paths, packed=packed))) as pieces,
        ):
            async for name, chunks in _in_turn(pieces, paths):
                async with contextlib.aclosing(content(chunks) if packed else _after(notes[name], chunks)) as given:
                    yield name, given
            await has_ended(plain)  # the program's last word


def _finder(paths: Mapping[str, str], *, packed: bool) -> Callable[[bytes], str | None]:
    """Return what gives the part that an entry with this name belongs to, None if it's of none."""
    names = {path.encode(): name for name, path in paths.items()}

    def find(name: bytes) -> str | None:
        if packed:
            check_stream(name, paths.values())
        words = name.split(b"/", 3)
        return next((names[at] for length in (2, 3) if (at := b"/".join(words[:length])) in names), None)

    return find


async def _in_turn(
    pieces: AsyncGenerator[tuple[str | None, bytes], None], paths: Mapping[str, str]
) -> AsyncGenerator[tuple[str, AsyncGenerator[bytes, None]], None]:
    """Yield the parts as they come, the volume itself last. Raises DriverError."""
    waiting = set(paths)
    found = await anext(pieces, None)

    async def part(name: str) -> AsyncGenerator[bytes, None]:
        nonlocal found
        while found is not None and found[0] == name:
            yield found[1]
            found = await anext(pieces, None)
        yield bytes(2 * BLOCK)

    while found is not None:
        name = found[0]
        if name is not None:
            if name not in waiting or (not name and len(waiting) > 1):
                raise DriverError(f'The backup has "{paths[name]}" too early, or twice')
            waiting.remove(name)
            async with contextlib.aclosing(part(name)) as chunks:
                yield name, chunks
        while found is not None and found[0] == name:  # whoever read it needed no more
            found = await anext(pieces, None)
    if waiting:
        raise DriverError(f'The backup has no "{paths[min(waiting)]}"')


async def content(chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield the bytes of the first file of a tar, whose headers come in one piece."""
    left = -1
    async for chunk in chunks:
        data = chunk
        if left < 0:
            entry = entry_at(bytearray(chunk), 0)
            left, data = (entry.size, chunk[entry.begin :]) if entry is not None else (0, b"")
        if data[:left]:
            yield data[:left]
        left -= min(left, len(data))


async def _after(before: bytes, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    if before:
        yield before
    async for chunk in chunks:
        yield chunk
