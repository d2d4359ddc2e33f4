"""Who owns the files of a root file system: mapped at mount time where possible, changed on disk elsewhere.

Owns the marker `idmap` in a volume (which base its files have on disk) and the knowledge which file systems
can be mapped. Called by the lxc driver before each start; must never leave a half-changed tree marked as done, nor follow a link
or wait at a pipe that somebody has put into the marker's place.
"""

from __future__ import annotations

import asyncio
import os
import stat
from pathlib import Path
from weakref import WeakValueDictionary

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import run_helper
from incus_actors.drivers.storage import mounts
from incus_actors.drivers.storage.pool_threads import on_pool

MARKER = "idmap"  #: the file in a volume that says which ids its files have on disk
_BEGUN = f"{MARKER}.new"  #: and which they are being given
IDS = 1_000_000_000  #: that an instance can have
_SHIFT_TIMEOUT_S = 3600.0
_ZFS = ("zfs", "fuse.zfs")  #: each volume is a mount of its own, and all are alike
_MARKER_BYTES_MAX = 64  #: an archive may have brought one of any size


class RootfsOwners:
    """Remembers per mounted file system whether idmapped mounts work (on btrfs each volume has a device number)."""

    def __init__(self) -> None:
        self._idmapped: dict[str, bool] = {}
        self._changing: WeakValueDictionary[Path, asyncio.Lock] = WeakValueDictionary()

    async def idmapped_mounts(self, directory: Path) -> bool:
        """Return whether the file system of `directory` can be mounted with an id map here; asks once."""
        # The table of mounts can't be read while the kernel copies it for a container that starts
        found = await on_pool(mounts.holding, directory)
        device = f"{found.device} {found.kind} {found.point}" if found else str((await on_pool(directory.stat)).st_dev)
        if found is not None and found.kind in _ZFS:
            device = found.kind
        if device not in self._idmapped:
            answer = await run_helper("rootfs_helper", ["probe"], [("path", str(directory))])
            self._idmapped[device] = answer["idmapped"] == "1"
        return self._idmapped[device]

    def on_disk(self, volume: Path) -> tuple[int, int]:
        """Return the uid and gid that root of the instance has on disk now."""
        return _read_marker(volume / MARKER)

    async def ensure(self, volume: Path, base: tuple[int, int]) -> None:
        """Make the files' owners on disk start at `base`. An interrupted run is finished first."""
        async with self._changing.setdefault(volume, asyncio.Lock()):  # a start and `incus file` may both ask
            await self._ensure(volume, base)

    async def _ensure(self, volume: Path, base: tuple[int, int]) -> None:
        if (begun := await on_pool(_begun, volume)) is not None:  # some files have those ids already
            await _shift(volume, begun)
        changes = await on_pool(_read_marker, volume / MARKER) != base
        if changes:
            await on_pool(_begin, volume, base)
            await _shift(volume, base)
        # One out of an archive may be closed to all but root of the host
        if changes or begun is not None or base != (0, 0):
            await on_pool(_open_to, volume, base)


async def _shift(volume: Path, base: tuple[int, int]) -> None:
    """Change the owners, and make the note of that change the marker."""
    uid, gid = await on_pool(_read_marker, volume / MARKER)
    ids = {"from_uid": uid, "from_gid": gid, "to_uid": base[0], "to_gid": base[1], "size": IDS}
    fields = [("path", str(volume / "rootfs")), *((name, str(value)) for name, value in ids.items())]
    await run_helper("rootfs_helper", ["shift"], fields, timeout_s=_SHIFT_TIMEOUT_S)
    await on_pool((volume / _BEGUN).replace, volume / MARKER)


def _begun(volume: Path) -> tuple[int, int] | None:
    """Return the base to which a change was begun and not ended, as by a full disk."""
    try:
        return _read_marker(volume / _BEGUN) if os.path.lexists(volume / _BEGUN) else None
    except DriverError:
        return None  # not even the note was finished


def _begin(volume: Path, base: tuple[int, int]) -> None:
    (volume / _BEGUN).unlink(missing_ok=True)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with os.fdopen(os.open(volume / _BEGUN, flags, 0o644), "w") as file:
        file.write(f"{base[0]} {base[1]}\n")


def _open_to(volume: Path, base: tuple[int, int]) -> None:
    """Root of the instance must pass here itself where the mount does not map it; nobody else may. What is so already is left
    alone: on ZFS a full volume refuses even that."""
    mode, found = 0o700 if base == (0, 0) else 0o100, volume.stat()
    if (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) != (mode, base[0], 0):
        volume.chmod(mode)
        os.chown(volume, base[0], 0)


def _read_marker(marker: Path) -> tuple[int, int]:
    try:
        with os.fdopen(os.open(marker, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
            plain = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
            uid, gid = map(int, file.read(_MARKER_BYTES_MAX).split() if plain else ())
    except FileNotFoundError:
        return 0, 0
    except (OSError, ValueError):
        raise DriverError(f"It is not known whose ids the instance's files have: {marker} is damaged") from None
    return uid, gid
