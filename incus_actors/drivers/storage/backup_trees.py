"""What may be in a volume that came from elsewhere: in an archive of somebody's, as a stream, or file by file.

Owns the check behind the unpacking. Called by the receivers of the storage drivers and after every refresh, before anything is
used; must never follow a link, and leave none where the daemon itself reads or writes later.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import AsyncIterator, Collection
from pathlib import Path

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.helpers.storage.subvolumes_helper import MARK
from incus_actors.drivers.rootfs import MARKER as OWNERS
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.base import DISK_FILE
from incus_actors.drivers.storage.pool_threads import on_pool, to_the_end
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.templates import MARKER as TRIGGER

_APART = ".refreshing"
_COPIED_BYTES_MAX = 4 << 20
_ENTRY_BYTES = 4 << 10
_FILES = ("metadata.yaml", OWNERS, TRIGGER)
#: The last two are the memory of a machine that was stopped with it; only a row of ours has anybody read them (drivers/qemu/memory.py).
_FILES_OF_DISKS = (*_FILES, DISK_FILE, "qemu.nvram", "qemu.state", "qemu.state.json")


async def check_tree(volume: VolumeSpec, path: Path, *, shared: bool = False) -> None:
    """Remove all that has no business in a volume beside what it is for. Raises DriverError without a root file system, or disk.

    In a custom volume with files everything is its owner's. `shared`: we have given its files second names ourselves, in other trees.
    """
    if volume.kind == "container":
        await _check_instance(path)
        if not shared:
            await on_pool(_separate, path)
    elif volume.is_disk and await on_pool(path.is_dir):
        if volume.kind == "custom":  # no limit would count anything beside it
            await _drop_strange(path, (), (DISK_FILE,))
        else:
            await _drop_strange(path, ("templates", "tpm"), _FILES_OF_DISKS)
        if not await on_pool((path / DISK_FILE).exists):
            raise DriverError("There is no disk in what has come")


@contextlib.asynccontextmanager
async def set_apart(volume: VolumeSpec, path: Path) -> AsyncIterator[Path]:
    """Give a directory with all that a volume has, for somebody else to change; it is checked, and put back, at the end. So the volume never holds what
    is unchecked, whoever copies it meanwhile, and no user of the host gets at that, whatever mode the sender gives its top. After a failure the
    volume is empty but for that directory: the caller goes back to a snapshot. Raises DriverError."""
    if not (volume.kind == "container" or (volume.is_disk and await on_pool(path.is_dir))):
        yield path
        return
    closed = path / _APART
    await trees.remove_tree(closed)
    await to_the_end(trees.moving(_move_all, path, closed / "tree"))
    yield closed / "tree"
    await check_tree(volume, closed / "tree")
    await to_the_end(trees.moving(_move_all, closed / "tree", path))
    await check_tree(volume, path)  # closes its top, and removes `closed`


def _move_all(source: Path, target: Path) -> None:
    """Make what lacks of `target` for root alone, and move there what is in `source`. Raises DriverError."""
    try:
        names = [entry.name for entry in source.iterdir()]
        for directory in (target.parent, target):
            directory.mkdir(mode=0o700, exist_ok=True)
        for name in names:
            (source / name).rename(target / name)
        if _is_marked(source):
            os.setxattr(target, MARK, os.getxattr(source, MARK))
    except OSError as error:
        raise DriverError(f"Failed to set a volume apart for its refresh: {error.strerror}") from error


def _is_marked(tree: Path) -> bool:
    try:
        return MARK in os.listxattr(tree)
    except OSError as error:
        if error.errno == errno.ENOTSUP:  # zfs-fuse has no such attributes
            return False
        raise


async def _check_instance(path: Path) -> None:
    await _drop_strange(path, ("rootfs", "templates"), _FILES)
    if not await on_pool((path / "rootfs").exists):
        raise DriverError("There is no root file system in what has come")
    # Inside there may be programs that are root's and set-uid: no user of the host passes, whatever the sender says of this
    # directory. Its next start lets root of the instance in (rootfs.py).
    await on_pool(os.chown, path, os.geteuid(), os.getegid())
    await on_pool(path.chmod, 0o700)


def _separate(path: Path) -> None:
    """Put copies in the place of files that the daemon reads and that have a second name: by one in its root file system the instance could write
    them. What is too much to copy goes, as a thousand names of one large file would fill the pool."""
    left = _COPIED_BYTES_MAX
    for file in (*path.iterdir(), *path.glob("templates/*")):
        found = file.lstat()
        if not stat.S_ISREG(found.st_mode) or found.st_nlink == 1:
            continue
        cost = found.st_size + _ENTRY_BYTES
        content = file.read_bytes() if cost <= left else None
        file.unlink()
        if content is not None:
            left -= cost
            file.write_bytes(content)


async def _drop_strange(path: Path, directories: Collection[str], files: Collection[str]) -> None:
    """Leave these, and only if they are directories and plain files: a link would lead the daemon to the host."""
    for entry in await on_pool(lambda: list(os.scandir(path))):
        mode = (await on_pool(entry.stat, follow_symlinks=False)).st_mode
        known = entry.name in directories if stat.S_ISDIR(mode) else entry.name in files and stat.S_ISREG(mode)
        if not known:
            await trees.remove_tree(Path(entry.path))
        elif entry.name in ("templates", "tpm"):
            await on_pool(_drop_special, entry.path)


def _drop_special(directory: str) -> None:
    """Leave no links, pipes and devices: swtpm would wait at a pipe, and libvirtd with it. Directories stay, as images may have them: nobody looks into those."""
    for entry in list(os.scandir(directory)):
        if not (entry.is_file(follow_symlinks=False) or entry.is_dir(follow_symlinks=False)):
            Path(entry.path).unlink()
