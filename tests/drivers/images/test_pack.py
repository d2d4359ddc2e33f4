"""Volumes that become images."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

from incus_actors.drivers.images.pack import pack
from incus_actors.drivers.storage.base import DISK_FILE


async def test_a_machine_without_templates_becomes_one(tmp_path: Path) -> None:
    (tmp_path / "v").mkdir()
    (tmp_path / "v" / DISK_FILE).write_bytes(bytes(1 << 20))
    data = b"".join([chunk async for chunk in pack(tmp_path / "v", {}, "none", tmp_path / "images")])
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        assert archive.getnames() == ["metadata.yaml", "rootfs.img"]
