"""What the programs of btrfs are asked, and how their answers are read.

Owns the parsers and the removal of subvolumes within subvolumes. Called by driver.py; must never follow a link
while it looks for subvolumes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Final

from msgspec import Struct

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import run_helper
from incus_actors.drivers.storage import mounts
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.trees import remove_tree
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.drivers.helpers.storage import subvolumes_helper

_log = logging.getLogger(__name__)

_SUBVOLUME_INODE = 256
NESTED: Final = "nested"  #: the directory of a pool that btrfs/nested.py owns
NO_NESTED: Final = "The volume has subvolumes inside, for which no quota holds: a restricted project takes none"
WALK_S: Final = 600.0
BEHIND_BYTES: Final = 32 << 20
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_VERSION = re.compile(r"v([0-9.]+)")


class Signature(Struct, frozen=True):
    """What is on a block device; `kind` is "" for nothing known."""

    kind: str
    label: str
    uuid: str


class Group(Struct, frozen=True):
    """One quota group in bytes; `limit` 0 means none."""

    id: str
    referenced: int
    exclusive: int
    limit: int


def is_uuid(text: str) -> bool:
    """Return whether this is the UUID of a file system."""
    return _UUID.fullmatch(text) is not None


def kernel_problem() -> str:
    """Return why this kernel has no btrfs, "" if it has (a module is loaded if need be)."""
    known = Path("/proc/filesystems").read_text().split()
    if "btrfs" in known:
        return ""
    modprobe = commands.which("modprobe")
    if modprobe is not None and subprocess.run([modprobe, "-q", "btrfs"], check=False, timeout=10).returncode == 0:
        return ""
    return "this kernel has no btrfs"


def version() -> str:
    """Return the version of btrfs-progs, "" if it doesn't tell."""
    program = commands.which("btrfs")
    if program is None:
        return ""
    done = subprocess.run([program, "--version"], capture_output=True, text=True, check=False, timeout=10)
    found = _VERSION.search(done.stdout)
    return found[1] if found else ""


def file_system_of(path: Path) -> str:
    """Return the kind of file system that a path is on, such as "ext4"."""
    found = mounts.holding(path)
    return found.kind if found is not None else "unknown"


def is_subvolume(path: Path) -> bool:
    """Return whether a directory on btrfs is the root of a subvolume."""
    return path.stat().st_ino == _SUBVOLUME_INODE


def take_mark(tree: Path) -> bool:
    """Return whether directories in a tree are marked as subvolumes; the next time it says no. Raises OSError."""
    if subvolumes_helper.MARK not in os.listxattr(tree, follow_symlinks=False):
        return False
    os.removexattr(tree, subvolumes_helper.MARK, follow_symlinks=False)
    return True


async def identify(device: str) -> Signature:
    """Return what is on a device. Raises CommandError, DriverError."""
    try:
        text = await commands.run("blkid", "--probe", "--output", "export", "--", device)
    except commands.CommandError as error:
        if error.code == 2 and not error.stderr.strip():
            return Signature("", "", "")  # nothing that it knows
        raise
    return parse_signature(text)


def parse_signature(text: str) -> Signature:
    """Read the lines KEY=value of `blkid -o export`."""
    values = dict(line.partition("=")[::2] for line in text.splitlines() if "=" in line)
    kind = values.get("TYPE") or values.get("PTTYPE", "")
    return Signature(kind, values.get("LABEL", "").replace("\\", ""), values.get("UUID", ""))


def parse_groups(text: str) -> list[Group]:
    """Read `btrfs qgroup show --raw -r`, level 0 only."""
    found = []
    for line in text.splitlines():
        fields = line.split()
        if len(fields) < 4 or not fields[0].startswith("0/") or not fields[1].isdigit():
            continue
        limit = int(fields[3]) if fields[3].isdigit() else 0
        found.append(Group(fields[0], int(fields[1]), int(fields[2]), limit))
    return found


def stale_groups(groups: str, subvolumes: str) -> list[str]:
    """Return quota groups ("0/259") whose subvolume isn't in `btrfs subvolume list`."""
    living = {line.split()[1] for line in subvolumes.splitlines() if line.startswith("ID ")}
    return [group.id for group in parse_groups(groups) if group.id not in {"0/5", *(f"0/{id_}" for id_ in living)}]


async def forget_stale_groups(root: Path) -> None:
    """Remove quota groups of subvolumes that are gone (newer kernels do that by themselves)."""
    groups = await commands.run("btrfs", "qgroup", "show", "--raw", "-r", str(root))
    # In this order, and also those that are still being removed: without their groups the kernel's numbers go wrong.
    listed = [await commands.run("btrfs", "subvolume", "list", *which, str(root)) for which in ((), ("-d",))]
    for group in stale_groups(groups, "\n".join(listed)):
        await commands.run_quietly("btrfs", "qgroup", "destroy", group, str(root))


async def written_behind(chunks: AsyncIterator[bytes], pool: Path) -> AsyncGenerator[bytes, None]:
    """Yield the same, and have the pool write to its disk meanwhile: `btrfs receive` waits at its end for all that is still in memory."""
    writing: asyncio.Task[None] | None = None
    size = 0
    try:
        async for chunk in chunks:
            yield chunk
            size += len(chunk)
            if size >= BEHIND_BYTES and (writing is None or writing.done()):
                writing, size = spawn(write_early(pool), name="write a stream down"), 0
    finally:
        if writing is not None:
            await asyncio.wait([writing])  # it keeps the pool from being unmounted


async def write_early(path: Path) -> None:
    """Have a file system write to its disk what somebody will wait for soon. If that fails, he is told."""
    try:
        await in_thread(kernel.settle, path)
    except DriverError as error:
        _log.info("nothing is written down early: %s", error)


async def drop(path: Path) -> None:
    """Remove a subvolume with those inside it, or a directory with subvolumes in it. Idempotent. Raises DriverError."""
    try:
        if not await on_pool(is_subvolume, path):
            await _drop_directory(path)
            return
        await delete_subvolume(path)
    except FileNotFoundError:
        return


async def delete_subvolume(path: Path) -> None:
    """Remove a subvolume; only if it can't be removed are subvolumes inside looked for. Raises DriverError."""
    try:
        await in_thread(kernel.destroy, path)
    except DriverError:
        if not await on_pool(path.exists):
            return
        if not await delete_inner(path):
            raise
        await in_thread(kernel.destroy, path)


async def _drop_directory(path: Path) -> None:
    await delete_inner(path)
    await remove_tree(path)


async def delete_inner(top: Path) -> int:
    """Remove the subvolumes in a tree; return how many they were. A helper does, through descriptors: who has the tree open can hold its
    directories or put links in their place, and paths in it may be longer than any that the kernel takes. Raises DriverError."""
    fields = [("path", str(top)), ("destroy", str(kernel.DESTROY)), ("set_flags", str(kernel.SET_FLAGS))]
    try:
        return int((await run_helper("rootfs_helper", ["subvolumes"], fields, timeout_s=WALK_S))["count"])
    except TimeoutError:
        raise DriverError(f"{top} can't be looked through: an instance may hold a directory of it") from None
