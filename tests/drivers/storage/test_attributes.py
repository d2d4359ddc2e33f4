"""Files don't arrive without their ACLs and extended attributes."""

from __future__ import annotations

import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.path_storage import tar_of, untar

pytestmark = pytest.mark.real
ENTRIES = ((1, 6, -1), (2, 6, 7), (4, 0, -1), (16, 6, -1), (32, 0, -1))  # user 7 may, the group may not
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ENTRIES)


@pytest.fixture
def plain(tmp_path: Path) -> Iterator[Path]:
    """A file system that has neither."""
    subprocess.check_call(["mount", "--mkdir", "-t", "ramfs", "none", tmp_path / "plain"])
    yield tmp_path / "plain"
    subprocess.check_call(["umount", tmp_path / "plain"])


@pytest.mark.parametrize(("name", "value"), [("user.a", b"1"), ("system.posix_acl_access", ACL)], ids=["user", "acl"])
async def test_a_pool_that_would_drop_one_refuses(tmp_path: Path, plain: Path, name: str, value: bytes) -> None:
    source = tmp_path / "source"
    for number in range(100):  # tar has a harmless warning for each
        (source / str(number)).mkdir(parents=True)
    (source / "file").touch()
    await untar(tar_of(source), plain)
    os.setxattr(source / "file", name, value)
    with pytest.raises(DriverError, match=r"can't keep all that the files have: .*file"):
        await untar(tar_of(source), plain)
