"""Which files of a volume have changed since a moment, and how long all of them are.

Owns the questions to `find`, which follows no links; what tenants call their files is only passed on. Called
by services/protection/lost.py and actors/storage/growth.py. Must never hold the event loop up, however many files there are.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from msgspec import Struct

from incus_actors.drivers import commands

_FORMAT: Final = "%C@ %s %P\\0"


class Written(Struct, frozen=True):
    """A file, link or device. `changed_s`: since 1970; `path`: within the volume."""

    path: str
    size: int
    changed_s: float


async def written_since(volume: Path, since_s: float, most: int) -> list[Written]:
    """Return what was written to, or made, after `since_s`: the newest first, at most `most` of those that are found first. Raises
    DriverError."""
    found: list[Written] = []
    rest = b""
    newer = ("!", "-type", "d", "-newerct", f"@{since_s:.9f}")
    # Without -xdev: to `find` a subvolume of btrfs that the instance has made is another file system
    command = ("find", str(volume), *newer, "-printf", _FORMAT)
    async with contextlib.aclosing(commands.output_of(*command, within=commands.Within(reads=(volume,)))) as chunks:
        async for chunk in chunks:
            *lines, rest = (rest + chunk).split(b"\0")
            for line in lines:
                changed, size, path = line.decode(errors="replace").split(" ", 2)
                found.append(Written(path, int(size), float(changed)))
            if len(found) >= most:
                break
    return sorted(found[:most], key=lambda one: (-one.changed_s, one.path))


async def apparent_bytes(tree: Path) -> int:
    """Return what a program reads that knows no holes or hard links; files up to 16 KiB are left out. Raises DriverError."""
    total, rest = 0, b""
    command = ("find", str(tree), "-type", "f", "-size", "+16k", "-printf", r"%s\n")
    sizes = commands.output_of(*command, accepted=(0, 1), within=commands.Within(reads=(tree,)))  # 1: a file has gone
    async with contextlib.aclosing(sizes) as chunks:
        async for chunk in chunks:
            *lines, rest = (rest + chunk).split(b"\n")
            total += sum(map(int, lines))
    return total
