"""What is left of a volume that came from elsewhere, and what the daemon makes of that."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from incus_actors.drivers.images import metadata
from incus_actors.drivers.storage.backup_trees import check_tree
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import BadRequestError, NotFoundError


async def test_strange_templates_go_or_are_refused(tmp_path: Path) -> None:
    (tmp_path / "rootfs").mkdir()
    (templates := tmp_path / "templates").mkdir()
    (templates / "folder").mkdir()
    (templates / "link").symlink_to("/etc/shadow")
    os.mkfifo(templates / "pipe")
    for name in ("plain", os.fsdecode(b"\xff")):
        (templates / name).touch()
    await check_tree(VolumeSpec(PoolSpec("p"), "c1"), tmp_path)
    assert not {"link", "pipe"} & {one.name for one in templates.iterdir()}
    assert metadata.template_names(tmp_path) == ["plain"]
    with pytest.raises(BadRequestError, match="can't be written"):
        metadata.write_template(tmp_path, "folder", b"")
    with pytest.raises(NotFoundError):
        metadata.delete_template(tmp_path, "folder")
