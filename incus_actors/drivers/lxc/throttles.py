"""`limits.read`, `limits.write` and `limits.max` of disks: how fast a container may use the device below.

Owns the way from a disk to the block device that the kernel counts by. Called by drivers/lxc/driver.py after a start and
when limits change. Two disks on one device share it: the lowest limit counts, as the kernel knows devices only.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from incus_actors.drivers import cgroups
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.cgroups import CgroupLayout
from incus_actors.drivers.limits import parse_size_bytes
from incus_actors.drivers.storage import mounts

_KEYS = {"limits.read": ("read",), "limits.write": ("write",), "limits.max": ("read", "write")}
_V1 = {
    ("read", "bps"): "blkio.throttle.read_bps_device",
    ("read", "iops"): "blkio.throttle.read_iops_device",
    ("write", "bps"): "blkio.throttle.write_bps_device",
    ("write", "iops"): "blkio.throttle.write_iops_device",
}
_V2 = {("read", "bps"): "rbps", ("read", "iops"): "riops", ("write", "bps"): "wbps", ("write", "iops"): "wiops"}
#: For instances of restricted projects: whoever waits for a page may have locks of the kernel meanwhile that are everybody's
LEAST: Final = {"bps": 1 << 20, "iops": 100}
_IOPS = re.compile(r"(\d+)\s*iops")

Wanted = dict[tuple[str, str, str], int]  #: (device "major:minor", read or write, bps or iops) → a second


def wanted(spec: InstanceSpec) -> Wanted:
    """Return the limits of all disks. Raises DriverError where the kernel can't count."""
    found: Wanted = {}
    for name, device in sorted(spec.devices.items()):
        if device.get("type") != "disk" or not any(device.get(key) for key in _KEYS):
            continue
        # What is further inside of a volume can be held by who has it mounted
        source = spec.rootfs if device.get("path") == "/" else Path(device.get("beneath") or device["source"])
        if not source.exists():
            continue  # a disk that may be missing
        number = _block_device(source)
        if not number:
            raise DriverError(f'Failed to start device "{name}": limits need a disk on a block device of this server')
        for key, ways in _KEYS.items():
            if text := device.get(key, ""):
                unit, value = parsed(text, restricted=spec.restricted)
                for way in ways if value else ():  # 0 is no limit
                    place = (number, way, unit)
                    found[place] = min(value, found.get(place, value))
    return found


def parsed(text: str, *, restricted: bool) -> tuple[str, int]:
    """Return unit and number of a limit, for an instance of a `restricted` project no less than LEAST. Raises BadRequestError."""
    match = _IOPS.fullmatch(text)
    unit, value = ("iops", int(match[1])) if match else ("bps", parse_size_bytes(text))
    return unit, max(value, LEAST[unit]) if restricted and value else value


def _block_device(path: Path) -> str:
    """Return "major:minor" of the whole disk below a path, "" if there is none."""
    try:
        number = path.stat().st_dev
        if os.major(number) == 0:  # btrfs, overlay: a number of its own for each volume
            found = mounts.holding(path)
            number = Path(found.source).stat().st_rdev if found is not None and found.source.startswith("/") else 0
    except OSError:
        return ""
    if os.major(number) == 0:
        return ""
    entry = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")
    whole = entry.resolve().parent if (entry / "partition").exists() else entry
    try:
        return (whole / "dev").read_text().strip()
    except OSError:
        return ""


async def apply(layout: CgroupLayout, group: str, old: Mapping[tuple[str, str, str], int], new: Wanted) -> None:
    """Make `new` true for a running container that had `old`. Raises DriverError."""
    for place in sorted(old.keys() | new.keys()):
        if old.get(place) == new.get(place):
            continue
        device, way, unit = place
        if "blkio" in layout.v1:
            files = {_V1[way, unit]: f"{device} {new.get(place, 0)}"}
        elif layout.has("io"):
            files = {"io.max": f"{device} {_V2[way, unit]}={new.get(place, 'max')}"}
        else:
            raise DriverError("Limits of disks need the blkio control group, which this server hasn't")
        try:
            await cgroups.write_limits(layout, group, files)
        except OSError as error:
            raise DriverError(f"The limits of device {device} can't be set: {error.strerror}") from error
