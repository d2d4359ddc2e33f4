"""Trees of files on the host: removed without leaving them, moved, exchanged at once.

Owns the names of unfinished work. Called by the storage drivers; must never follow a link nor cross a mount.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import CommandError, run
from incus_actors.drivers.storage import mounts
from incus_actors.drivers.storage.pool_threads import listed, on_pool

INCOMING, DELETING, SENDING = ".incoming-", ".deleting-", ".sending-"
UNFINISHED = (INCOMING, DELETING, SENDING)
SYNC_S = 3600.0  #: others may have written many GiB to that disk; whoever moves an instance gives up before
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2

_libc = ctypes.CDLL(None, use_errno=True)
_movers = ThreadPoolExecutor(8, "rename")


def unfinished(parent: Path, kind: str = INCOMING) -> Path:
    """Return a fresh name in `parent` that `reconcile` removes after a crash."""
    return parent / f"{kind}{uuid.uuid4().hex}"


async def move(path: Path, target: Path) -> None:
    """Rename into another directory. In each file system one such rename goes on at a time, and root of an instance can have his own wait: for
    a large directory of his that is being listed. Raises OSError."""
    await moving(Path.rename, path, target)


async def moving(work: Callable[[Path, Path], object], path: Path, target: Path) -> None:
    """Do work that consists of such renames, in the threads that may wait for them."""
    await asyncio.get_running_loop().run_in_executor(_movers, work, path, target)


async def remove_tree(path: Path) -> None:
    """Remove without following links or crossing mounts. Idempotent. Raises DriverError."""
    try:
        try:
            await run("rm", "-rf", "--one-file-system", "--", str(path), timeout_s=3600)
        except CommandError:
            if await on_pool(_has_mounts, path):
                raise
            await run("rm", "-rf", "--", str(path), timeout_s=3600)  # it takes subvolumes of btrfs for mounts
    except CommandError as error:
        raise DriverError(f"Failed to remove {path}: {error.stderr.strip()}") from error


def _has_mounts(path: Path) -> bool:
    real = path.parent.resolve() / path.name
    return any(mount.point.is_relative_to(real) for mount in mounts.mounts())


async def empty_tree(path: Path) -> None:
    """Remove what is in a directory. Raises DriverError."""
    for entry in await listed(path):
        await remove_tree(entry)


async def sync(path: Path) -> None:
    """Return when all that was written to the file system of a path is on its disk. Raises DriverError."""
    await run("sync", "--file-system", str(path), timeout_s=SYNC_S)


def exchange(one: Path, other: Path) -> None:
    """Let two directory entries change places at once. Raises DriverError where the file system can't."""
    if _libc.renameat2(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE) == 0:
        return
    number = ctypes.get_errno()
    if number not in (errno.EINVAL, errno.ENOSYS):
        raise DriverError(f"Failed to exchange {one} and {other}: {os.strerror(number)}")
    aside = unfinished(other.parent, DELETING)
    other.rename(aside)
    try:
        one.rename(other)
    except OSError:
        aside.rename(other)
        raise
    aside.rename(one)
