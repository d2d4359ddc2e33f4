"""A part of each disk is the daemon's own: what callers send or have made never takes the last of it.

Owns how much that is. Called wherever uploads, images, backups and recorded output are written: the cluster's database is on the
same disk as a rule, and a member that can't write it is lost to the others.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Final

from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.tasks import spawn

RESERVE_BYTES_MAX: Final = 1 << 30  #: of smaller disks it is a tenth
LOOK_EVERY_BYTES: Final = 16 << 20
LOOK_EVERY_S: Final = 0.5
_PIECE_BYTES: Final = 1 << 20


def check_room(directory: Path) -> None:
    """Raise OSError (ENOSPC) if the disk that a directory is on has no more than what is kept free."""
    space = os.statvfs(directory)
    reserve = min(RESERVE_BYTES_MAX, space.f_blocks * space.f_frsize // 10)
    if space.f_bavail * space.f_frsize <= reserve:
        text = f"No space left on device: the last {reserve >> 20} MiB are kept for the server itself"
        raise OSError(errno.ENOSPC, text, str(directory))


async def with_room(chunks: AsyncIterable[bytes], directory: Path) -> AsyncGenerator[bytes, None]:
    """Yield what is about to be written in `directory`, in large pieces, for as long as there is room. Raises OSError."""
    unseen = LOOK_EVERY_BYTES
    async for piece in _gathered(chunks):
        unseen += len(piece)
        if unseen >= LOOK_EVERY_BYTES:
            unseen = 0
            await on_pool(check_room, directory)
        yield piece


async def _gathered(chunks: AsyncIterable[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield the same in fewer pieces: whoever writes them waits for a thread each time."""
    gathered: list[bytes] = []
    size = 0
    async for chunk in chunks:
        gathered.append(chunk)
        size += len(chunk)
        if size >= min(_PIECE_BYTES, LOOK_EVERY_BYTES):
            yield b"".join(gathered)
            gathered, size = [], 0
    if size:
        yield b"".join(gathered)


async def while_room(work: Coroutine[Any, Any, object], directory: Path) -> None:
    """Await programs that write in `directory` by themselves; they are ended when there is no more room. Raises OSError, and what `work`
    raises."""
    await while_checked(work, lambda: on_pool(check_room, directory), directory)


async def while_checked(work: Awaitable[object], check: Callable[[], Awaitable[None]], directory: Path) -> None:
    """The same, for as long as `check` raises nothing. Raises what either raises."""

    async def outcome() -> Exception | None:
        try:
            await work
        except Exception as error:
            return error
        return None

    running = spawn(outcome(), name=f"write in {directory}")
    try:
        while not running.done():
            await check()
            await asyncio.wait({running}, timeout=LOOK_EVERY_S)
        if (failure := running.result()) is not None:
            raise failure
    finally:
        running.cancel()
        await asyncio.wait({running})
