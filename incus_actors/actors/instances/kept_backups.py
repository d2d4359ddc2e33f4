"""Backups that are kept of an instance, on their way to its next place.

Owns how their files travel: before anything stops, for they may be large. Sent by the plan "instance.move" (moves.py), taken in by
arrivals.py; their rows follow with the change of places. Must never remove a file here: whoever has the old volume does.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from pathlib import Path

import msgspec

from incus_actors.actors.host import Host, Leaving
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.disk_room import with_room
from incus_actors.drivers.storage import backup_files
from incus_actors.drivers.storage.volume_frames import Head, Unpacking, pack
from incus_actors.state.queries import volumes as queries


@remote_message("instances.take_backups")
class TakeBackups(msgspec.Struct, frozen=True, array_like=True):
    """Fetch the `departure` of an instance's backups: its volume is about to be the asked member's. Answer: None, when all are there.

    `late`: the volume was taken over without them; what was made there since stays.
    """

    member_id: int
    departure: str
    volume_id: int
    late: bool = False


class LeavingBackups(msgspec.Struct, frozen=True):
    """A departure. `sent` is told the size of each piece."""

    directory: Path
    names: tuple[str, ...]
    sent: Callable[[int], None]

    async def stream(self, _forms: Sequence[str]) -> AsyncGenerator[bytes, None]:
        """Yield the files, one after the other. Raises OSError."""
        stream = pack(Head("file", self.names), lambda name, _before: backup_files.plain_file(self.directory / name))
        async with aclosing(stream) as chunks:
            async for chunk in chunks:
                self.sent(len(chunk))
                yield chunk

    def taken(self, item: str) -> None:
        """Nobody waits for that."""


def leaving(host: Host, volume_id: int, sent: Callable[[int], None]) -> LeavingBackups | None:
    """Return the backups of a volume that are whole, None if it has none: what is being written has another name in a moment."""
    directory = backup_files.kept_at(host.directory, volume_id)
    rows = queries.backups(host.database(), volume_id)
    names = tuple(sorted(row.name for row in rows if (directory / row.name).is_file()))
    return LeavingBackups(directory, names, sent) if names else None


@contextmanager
def offered(host: Host, departure: Leaving | None) -> Iterator[str]:
    """Let the new place open a departure for as long as the block lasts; give its name, "" if there is nothing."""
    if departure is None:
        yield ""
        return
    name = secrets.token_hex(16)
    host.departures[name] = departure
    try:
        yield name
    finally:
        del host.departures[name]


async def take_in(host: Host, volume_id: int, chunks: AsyncIterator[bytes]) -> None:
    """Write what arrives to where the backups of a volume are, instead of what is left there of an earlier try; return when the disk has it:
    the old place removes its files then. Raises DriverError, OSError."""
    await backup_files.forget_all(host.directory, volume_id)
    directory = backup_files.kept_at(host.directory, volume_id)
    for path in (directory.parent.parent, directory.parent, directory):
        path.mkdir(mode=0o700, exist_ok=True)
    stream = Unpacking(chunks)
    await stream.head()
    try:
        async for name, pieces in stream.parts():
            if "/" in name or name in ("", ".", ".."):
                raise DriverError(f"No name of a backup: {name!r}")
            with (directory / name).open("xb") as file:
                os.fchmod(file.fileno(), 0o600)
                async for piece in with_room(pieces, directory):
                    await asyncio.to_thread(file.write, piece)
        await asyncio.to_thread(_sync, directory)
    except BaseException:
        await backup_files.forget_all(host.directory, volume_id)
        raise


async def take_in_late(host: Host, volume_id: int, chunks: AsyncIterator[bytes]) -> None:
    """Take those of the backups that arrive which a volume still has rows of, and no files. Raises DriverError, OSError."""
    come, directory = (backup_files.kept_at(host.directory, number) for number in (-volume_id, volume_id))
    await take_in(host, -volume_id, chunks)  # of no volume: what a crash leaves of it goes at the next start
    try:
        for row in queries.backups(host.database(), volume_id):
            if (come / row.name).is_file() and not (directory / row.name).exists():
                directory.mkdir(mode=0o700, exist_ok=True)
                (come / row.name).rename(directory / row.name)
        if directory.is_dir():
            await asyncio.to_thread(_sync, directory)
    finally:
        await backup_files.forget_all(host.directory, -volume_id)


def _sync(directory: Path) -> None:
    for path in (*directory.iterdir(), directory, directory.parent):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
