"""How large a volume is to be, and the files that are disks.

Owns what `size` means, with Incus' texts, and the disk and modes that a new volume begins with. Used by the storage drivers and their services; must never make a disk smaller.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from incus_actors.domain.disk_devices import state_bytes
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.storage.base import BLOCK_SIZE_DEFAULT, DISK_FILE
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.raw_stream import open_disk
from incus_actors.drivers.storage.specs import Usage, VolumeSpec
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.model.config_values import parse_size

#: What a machine has beside its disk and its memory: variables of the firmware, TPM, templates.
BESIDE_BYTES_MAX: Final = 64 << 20
_METADATA_BYTES: Final = 256 << 10
_ENTRY_BYTES: Final = 4 << 10
CANNOT_SHRINK: Final = "Block volumes cannot be shrunk: Cannot be shrunk"


def wanted_size(volume: VolumeSpec) -> int:
    """Return the bytes of the volume's `size`; the default of a disk, 0 (no limit) for a file system without one."""
    text = volume.config.get("size", "") or (BLOCK_SIZE_DEFAULT if volume.is_disk and volume.content != "iso" else "0")
    try:
        return parse_size(text)
    except ValueError as error:
        raise BadRequestError(f'Invalid value for volume "{volume.name}" option "size": {error}') from None


def own_size(volume: VolumeSpec) -> int:
    """Return the bytes of the `size` that a volume was given, 0 without one: it is as large as what it is made of."""
    return wanted_size(volume) if volume.config.get("size") else 0


def room(volume: VolumeSpec) -> int:
    """Return what the tree of a volume may hold that is made of something else, 0: as much as there is.

    A full one's copy needs a little more for its metadata; beside the disk of a virtual machine there are small files, and maybe its memory.
    """
    size = own_size(volume)
    if size and volume.kind == "virtual-machine":
        size += state_bytes(volume.config)
    spare = BESIDE_BYTES_MAX if volume.is_disk else _METADATA_BYTES
    if volume.kind == "custom":  # a tenant may have a thousand small ones
        spare = min(spare, size + 4 * _METADATA_BYTES)
    return size and size + size // 32 + spare


def enlarge(volume: VolumeSpec, disk: Path, size: int) -> None:
    """Give the file that a volume's disk is more room; 0: what it has. Raises MemberError when it would shrink, DriverError."""
    try:
        with open(disk, "r+b" if size else "rb", opener=open_disk) as file:  # each copy of a disk comes by here
            if 0 < size < file.seek(0, os.SEEK_END):
                raise MemberError(CANNOT_SHRINK)
            if size:
                file.truncate(size)
    except OSError as error:
        raise DriverError(f"Failed to resize volume {volume.label}: {error.strerror}") from error


async def check_beside(tree: Path, config: Mapping[str, str]) -> None:
    """Raise MemberError if more has come beside a disk than `size.state` of its volume's `config` leaves room for: no quota counts that."""
    await on_pool(
        _check_beside, tree, state_bytes(config) + BESIDE_BYTES_MAX, (DISK_FILE,), 'give it a larger "size.state"'
    )
    # That room is for memory alone: while there is none it can be lowered
    await on_pool(_check_beside, tree, BESIDE_BYTES_MAX, (DISK_FILE, "qemu.state"), "make its templates smaller")


def _check_beside(tree: Path, most: int, without: tuple[str, ...], remedy: str) -> None:
    left, directories = most, [str(tree)]
    uncounted = {str(tree / name) for name in without}
    while directories:
        with os.scandir(directories.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                if entry.path not in uncounted:
                    left -= entry.stat(follow_symlinks=False).st_size + _ENTRY_BYTES
                if left < 0:
                    raise MemberError(f"More than {most >> 20} MiB have come beside the disk", remedy=remedy)


async def disk_usage(disk: Path) -> Usage | None:
    """Return what is written of a disk, and its size; None if it is no file just now."""
    try:
        found = await on_pool(disk.stat)
    except OSError:
        return None
    return Usage(min(found.st_blocks * 512, found.st_size), found.st_size) if stat.S_ISREG(found.st_mode) else None


def full_bytes(size: int) -> int:
    """Return what a volume of this size may hold and be merely full: a quarter more, and something for the metadata of small ones."""
    return size * 5 // 4 + (16 << 20)


def too_much(volume: VolumeSpec, held_bytes: int) -> MemberError:
    """Return what is said when more is in a volume, or on its way there, than it may hold."""
    text = f'Volume "{volume.name}" can\'t have a size of {volume.config.get("size")}: {-(-held_bytes >> 20)} MiB are in it'
    return MemberError(text, status=400, remedy='give it a larger "size"')


def fit(volume: VolumeSpec, tree: Path, image: ImageFiles | None) -> None:
    """Give a new volume its owner, modes and disk."""
    if volume.kind == "container":
        # Nobody but root may pass: with idmapped mounts set-uid files of instances belong to real root.
        tree.chmod(0o700)
        if image is None:
            (tree / "rootfs").mkdir(mode=0o755)
        return
    if volume.kind == "virtual-machine":
        tree.chmod(0o700)
        _fit_machine(volume, tree / DISK_FILE, is_new=image is None)
        return
    if volume.content != "filesystem":
        tree.chmod(0o711)
        with (tree / DISK_FILE).open("xb") as file:
            os.fchmod(file.fileno(), 0o600)
            os.ftruncate(file.fileno(), wanted_size(volume))
        return
    tree.chmod(int(volume.config.get("initial.mode") or "711", 8))
    uid, gid = (int(volume.config.get(f"initial.{key}") or "0") for key in ("uid", "gid"))
    if uid or gid:
        os.chown(tree, uid, gid)


def _fit_machine(volume: VolumeSpec, disk: Path, *, is_new: bool) -> None:
    """Give the disk of a virtual machine its size: at least that of its image, unless somebody says how much. Raises
    BadRequestError when that is too little."""
    size = wanted_size(volume)
    with disk.open("xb" if is_new else "r+b") as file:
        there = os.fstat(file.fileno()).st_size
        if volume.config.get("size") and size < there:
            raise BadRequestError(f"Source image size ({there}) exceeds specified volume size ({size})")
        os.fchmod(file.fileno(), 0o600)
        os.ftruncate(file.fileno(), max(size, there))


def disk_at(found: Path) -> tuple[Path, int]:
    """Return the disk that a path is, or has in it, and its size. Raises OSError."""
    path = found if found.is_file() or found.is_block_device() else found / DISK_FILE
    with open(path, "rb", opener=open_disk) as file:
        return path, file.seek(0, 2)
