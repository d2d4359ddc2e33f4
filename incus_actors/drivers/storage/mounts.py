"""What is mounted where, and mounting (for the storage drivers).

Owns reading /proc/self/mountinfo. Called by the storage drivers and by the one that maps owners of root file systems;
must never unmount by force: data of others may be behind it.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec import Struct

from incus_actors.drivers.commands import CommandError, run
from incus_actors.drivers.storage.pool_threads import on_pool

_MOUNTINFO = Path("/proc/self/mountinfo")
_ESCAPE = re.compile(r"\\([0-7]{3})")
_BUSY_S = 15.0  #: whoever has just been ended there lets go late on a busy machine


class Mount(Struct, frozen=True):
    """One line of mountinfo. `device` is major:minor of the mounted root, `root` the path of it in its file system."""

    device: str
    root: str
    point: Path
    kind: str
    source: str
    options: str


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 8)), text)


def parse(text: str) -> list[Mount]:
    """Return the mounts of a mountinfo file, oldest first."""
    found = []
    for line in text.splitlines():
        fields = line.split(" ")
        if "-" not in fields[6:]:
            continue
        after = fields.index("-", 6)
        kind, source, options = fields[after + 1 : after + 4]
        point = Path(_unescaped(fields[4]))
        found.append(Mount(fields[2], _unescaped(fields[3]), point, kind, _unescaped(source), f"{fields[5]},{options}"))
    return found


def mounts() -> list[Mount]:
    """Return what is mounted in our namespace."""
    return parse(_MOUNTINFO.read_text())


def has_failed(path: Path) -> bool:
    """Return whether the file system of a path has turned read-only, as btrfs does at an error of its disk, or answers with such an error.
    May wait for the disk."""
    try:
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    except OSError as error:
        return error.errno == errno.EIO


def mounted_at(path: Path) -> Mount | None:
    """Return what is mounted exactly there, the topmost if several are."""
    path = path.resolve()
    return next((mount for mount in reversed(mounts()) if mount.point == path), None)


def holding(path: Path) -> Mount | None:
    """Return the mount that a path is on."""
    return over(path.resolve())


def over(path: Path) -> Mount | None:
    """Do the same for a path without links, which is not asked itself: what has it may not answer."""
    topmost = {mount.point: mount for mount in mounts()}
    return next((topmost[point] for point in (path, *path.parents) if point in topmost), None)


async def mount(source: str, target: Path, *arguments: str) -> None:
    """Mount; `arguments` go to mount(8). Raises CommandError."""
    await run("mount", *arguments, "--", source, str(target))


async def unmount(target: Path) -> None:
    """Unmount everything at exactly this place; nothing if nothing is. Raises CommandError if it stays busy."""

    async def all_of_them() -> None:
        while await on_pool(mounted_at, target) is not None:
            await run("umount", "--", str(target))

    await _patiently(all_of_them)


async def wipe(device: str) -> None:
    """Remove the signatures from a device. One that was just unmounted is busy until the last process has let go of its file system, as one
    that has copied our mounts meanwhile. Raises CommandError if it stays so."""
    await _patiently(lambda: run("wipefs", "--all", device), says="busy")


async def _patiently(work: Callable[[], Awaitable[object]], says: str = "") -> None:
    """Try again for a while if a program fails and `says` this. Raises CommandError."""
    deadline = asyncio.get_running_loop().time() + _BUSY_S
    while True:
        try:
            await work()
        except CommandError as error:
            if says not in error.stderr or asyncio.get_running_loop().time() > deadline:
                raise
            await asyncio.sleep(0.05)
        else:
            return
