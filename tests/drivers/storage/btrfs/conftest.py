"""A btrfs in a loop file, and an image."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from drivers_kit import stream

from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.files import ImageFileStore
from incus_actors.drivers.storage.btrfs.driver import BtrfsStorage
from incus_actors.drivers.storage.specs import PoolSpec

from .btrfs_kit import clean_up, loops_gone


@pytest.fixture
async def driver(tmp_path: Path) -> AsyncIterator[BtrfsStorage]:
    found = BtrfsStorage(tmp_path)
    if not found.availability().available:
        pytest.skip(found.availability().reason)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:  # each snapshot waits for the disk otherwise
        (tmp_path / "disks").symlink_to(memory)
        yield found
        clean_up(tmp_path)
        await loops_gone(tmp_path)


@pytest.fixture
async def pool(driver: BtrfsStorage) -> PoolSpec:
    return PoolSpec("p", "btrfs", await driver.create_pool(PoolSpec("p", "btrfs", {"size": "256MiB"})))


@pytest.fixture
async def image(tmp_path: Path, tarball: Path) -> ImageFiles:
    return (await ImageFileStore(tmp_path / "images").add(stream(tarball.read_bytes()))).files
