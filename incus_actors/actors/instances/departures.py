"""The root volume of an instance on its way to another place, while the instance runs for as long as possible.

Owns the order: its snapshots, all that is there while it runs, what has changed meanwhile, again until that is little, and after its stop
the rest. Opened by whoever receives it, through the streams of volumes; must never send the last part while the instance can still write.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import shutil
import tempfile
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct, field

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import CreateSnapshot, DeleteSnapshot
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.base import CHANGES, DISK_FILE, RAW, ROUND, TAR, choose_form
from incus_actors.drivers.storage.path_storage import tar_of
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.storage.tar_changes import changes_of
from incus_actors.drivers.storage.volume_frames import Head, pack
from incus_actors.errors import ApiError, ConflictError

_log = logging.getLogger(__name__)

PASSES: Final = 2  #: before the instance stops, when the receiver doesn't say how far it is
PASSES_MAX: Final = 5  #: else; who writes all the time would never stop
SHORT_S: Final = 0.5  #: what has changed during a pass of this length is little
LITTLE_BYTES: Final = 4 << 20  #: so is this, on a machine that has no time: the next pass would not be smaller
TAKEN_S: Final = 600.0  #: so long the receiver may take for what it has got; the instance runs meanwhile
TELLS: Final = "tells"  #: said by receivers that tell when they have a pass, and leave out empty ones
WORK_S: Final = 3600.0
SILENT_S: Final = 600.0  #: root of an instance can hold a directory, and so whoever reads it
_TORN: Final = re.compile(
    r"tar --extract .*: (Not a directory|Is a directory|File exists|Directory not empty|No such file or directory|Too many levels)"
)


class Departure(Struct):
    """`snapshots` go along, the oldest first. `stop` lets the instance end; None: it doesn't run. `work`: a directory for notes.
    `sent` is told the size of each piece. `mirrored`: the disk of a running machine follows in another way, and may be left empty."""

    host: Host
    system: ActorSystem
    volume: VolumeSpec
    snapshots: Sequence[str]
    stop: Callable[[], Awaitable[None]] | None
    work: Path
    sent: Callable[[int], None]
    mirrored: bool = False
    _form: str = ""
    _before: str = ""  #: the moment that was sent last
    _tells: bool = False  #: whether the receiver does
    _under_way: str = ""  #: a pass that the receiver doesn't have yet
    _enough: bool = False  #: no further pass is worth it
    _news: asyncio.Event = field(default_factory=asyncio.Event)  #: it has one, or wants no more
    _began: float = 0.0  #: when that was
    _bytes: int = 0  #: how much is in it
    _over: bool = False
    _notes: Path | None = None  #: of what this very departure has sent

    async def stream(self, forms: Sequence[str]) -> AsyncGenerator[bytes, None]:
        """Yield everything in the best of `forms`. Raises BadRequestError, DriverError."""
        driver = self.host.storage[self.volume.pool.driver]
        ours = (TAR,) if self.mirrored and not self.snapshots else driver.stream_formats
        self._form = choose_form("filesystem", ours, forms)
        passes: list[str] = []
        if self.stop is not None and (self._moments or CHANGES in forms):
            self._tells = TELLS in forms
            passes = [f"{ROUND}{number}" for number in range(PASSES_MAX if self._tells else PASSES)]
        head = Head(self._form, (*self.snapshots, *passes, ""))
        async with contextlib.aclosing(pack(head, self._item)) as chunks:
            async for chunk in chunks:
                self.sent(len(chunk))
                yield chunk

    def taken(self, item: str) -> None:
        """The receiver has a pass, and is ready for the next one."""
        if item == self._under_way:
            self._under_way = ""
            took_s = asyncio.get_running_loop().time() - self._began
            self._enough = took_s < SHORT_S or self._bytes < LITTLE_BYTES
            self._news.set()

    def end(self) -> None:
        """Nobody waits for it any more: the instance is let alone."""
        self._over = True
        self._news.set()

    @property
    def _moments(self) -> bool:
        """Whether the pool keeps moments of a volume at no cost, and sends the difference of two."""
        return self._form not in (TAR, RAW)

    async def _item(self, item: str, _before: str) -> AsyncGenerator[bytes, None]:
        if self.stop is not None and item not in self.snapshots:
            await self._until_taken()
            if item and self._enough:
                return
            if item and self._tells:
                self._under_way, self._began = item, asyncio.get_running_loop().time()
            elif not item:
                await self.stop()
        self._bytes = 0
        async with contextlib.aclosing(self._difference(item)) as chunks:
            async for chunk in chunks:
                self._bytes += len(chunk)
                yield chunk

    async def _until_taken(self) -> None:
        """Wait for the receiver: what it still has to do must not keep the instance from running. Raises ConflictError when nobody
        wants the rest."""
        if self._under_way and not self._over:
            self._news.clear()
            try:
                async with asyncio.timeout(TAKEN_S):
                    await self._news.wait()
            except TimeoutError:
                _log.warning("%s: the new place doesn't say whether it has all until now", self.volume.name)
                self._under_way = ""
        if self._over:
            raise ConflictError("The instance stays where it is")

    async def _difference(self, item: str) -> AsyncGenerator[bytes, None]:
        """Yield what one pass has that those before had not."""
        driver = self.host.storage[self.volume.pool.driver]
        if item in self.snapshots or self._moments:
            name = item or f"{ROUND}last"
            if item not in self.snapshots:
                await self._ask(CreateSnapshot(self.volume, name))
            sending = driver.send(self.volume, name, self._form, parent=self._before if self._moments else "")
            self._before = name
            async with contextlib.aclosing(sending) as chunks:
                async for chunk in chunks:
                    yield chunk
            return
        if self._notes is None:
            self._notes = await asyncio.to_thread(_fresh_notes, self.work)
        async with driver.readable(self.volume, "") as path:
            files = await self._without_disk(path) if self.mirrored else changes_of(path, self._notes, still=not item)
            async with contextlib.aclosing(files) as chunks:
                while (piece := await self._next_of(chunks)) is not None:
                    yield piece

    async def _without_disk(self, path: Path) -> AsyncGenerator[bytes, None]:
        """Return a tar of a machine's volume with an empty disk of the same size. Raises OSError."""
        empty, size = self.work / DISK_FILE, (await on_pool((path / DISK_FILE).stat)).st_size
        empty.touch(mode=0o600)
        os.truncate(empty, size)
        return tar_of(path, without=(DISK_FILE,), besides=empty)

    async def _next_of(self, chunks: AsyncGenerator[bytes, None]) -> bytes | None:
        """Return the next piece, None at the end. Raises DriverError if none comes: few instances leave a member at a time, and all others
        would wait."""
        try:
            async with asyncio.timeout(SILENT_S):
                return await anext(chunks, None)
        except TimeoutError:
            raise DriverError(
                f"Nothing of its files can be read for {SILENT_S:.0f} s: it may hold a directory"
            ) from None

    async def _ask(self, message: object) -> None:
        await self.system.ref(STORAGE_PATH).ask(message, deadline_s=WORK_S)


def is_torn(error: ApiError) -> bool:
    """Return whether the new place says that the passes don't fit together. tar lists a tree first and reads it afterwards: if a directory
    becomes a file in between, or the other way round, it writes what no tar unpacks."""
    return _TORN.search(str(error)) is not None


def _fresh_notes(work: Path) -> Path:
    """Return an empty directory. With the notes of a move that failed, only what has changed since would be sent. Raises OSError."""
    work.mkdir(mode=0o700, parents=True, exist_ok=True)
    for old in work.iterdir():
        shutil.rmtree(old, ignore_errors=True)  # what stays is never read
    return Path(tempfile.mkdtemp(dir=work))


async def forget_moments(host: Host, system: ActorSystem, volume: VolumeSpec) -> None:
    """Remove what a departure has kept of a volume. Raises ApiError."""
    for name in await host.storage[volume.pool.driver].snapshots(volume):
        if name.startswith(ROUND):
            await system.ref(STORAGE_PATH).ask(DeleteSnapshot(volume, name), deadline_s=WORK_S)
