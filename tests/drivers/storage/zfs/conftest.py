"""Real ZFS pools, and an image for them."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from drivers_kit import mounts_naming, stream

from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.files import ImageFileStore
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.drivers.storage.zfs.driver import ZfsStorage

from .datasets_kit import run, spec


@pytest.fixture
async def driver(tmp_path: Path) -> AsyncIterator[ZfsStorage]:
    found = ZfsStorage(tmp_path)
    assert found.availability().available, found.availability().reason
    name = f"t{os.getpid()}-{time.monotonic_ns() % 1_000_000}"
    found.test_name = name  # type: ignore[attr-defined]
    yield found
    for pool in run("zpool", "list", "-H", "-o", "name").split():
        if pool.startswith(name):
            subprocess.run(["zpool", "destroy", "-f", pool], check=False)
    assert mounts_naming(str(tmp_path)) == []


@pytest.fixture
async def pool(driver: ZfsStorage) -> PoolSpec:
    return PoolSpec("p", "zfs", await driver.create_pool(spec(driver, size="200MiB")))


@pytest.fixture
async def image(tmp_path: Path, tarball: Path) -> ImageFiles:
    return (await ImageFileStore(tmp_path / "images").add(stream(tarball.read_bytes()))).files


@pytest.fixture
async def second(driver: ZfsStorage, tmp_path: Path) -> tuple[ZfsStorage, PoolSpec]:
    """Another member."""
    (tmp_path / "b").mkdir()
    other = ZfsStorage(tmp_path / "b")
    assert other.availability().available
    there = PoolSpec("p", "zfs", {"zfs.pool_name": f"{driver.test_name}b", "size": "100MiB"})  # type: ignore[attr-defined]
    return other, PoolSpec("p", "zfs", await other.create_pool(there))
