"""What tests on real btrfs share."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

from drivers_kit import mounts_naming

from incus_actors.drivers.storage.btrfs.driver import BtrfsStorage
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec


def run(*argv: object) -> str:
    return subprocess.run([str(a) for a in argv], check=True, capture_output=True, errors="replace").stdout


def loops_of(directory: Path) -> list[str]:
    disks = (directory / "disks").resolve()
    return [line for line in run("losetup", "--all").splitlines() if str(disks) in line or str(directory) in line]


async def loops_gone(directory: Path) -> None:
    async with asyncio.timeout(60):  # a container that others start just now has a copy of our mounts for a moment
        while loops_of(directory):
            await asyncio.sleep(0.05)


def clean_up(tmp_path: Path) -> None:
    """What a failed test leaves."""
    for line in reversed(mounts_naming(str(tmp_path))):
        subprocess.run(["umount", line.split()[1]], check=False)
    for line in loops_of(tmp_path):
        subprocess.run(["losetup", "-d", line.split(":")[0]], check=False)


def custom(pool: PoolSpec, name: str, **config: str) -> VolumeSpec:
    return VolumeSpec(pool, name, kind="custom", config=config)


def subvolumes(driver: BtrfsStorage, pool: PoolSpec) -> list[str]:
    text = run("btrfs", "subvolume", "list", driver.pool_path(pool))
    return sorted(line.split(" path ")[1] for line in text.splitlines())
