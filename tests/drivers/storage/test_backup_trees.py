"""What is left of a volume that came from elsewhere, and what the daemon makes of that."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from incus_actors.drivers.images import metadata
from incus_actors.drivers.storage.backup_trees import check_tree, set_apart
from incus_actors.drivers.storage.sizes import room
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


async def test_a_volume_never_holds_what_a_refresh_has_brought_unchecked(tmp_path: Path) -> None:
    """A copy that was made meanwhile kept `templates` as a link, and its start read any file of the host."""
    (tmp_path / "rootfs").mkdir()
    (tmp_path / "rootfs/kept").touch()
    async with set_apart(VolumeSpec(PoolSpec("p"), "c1"), tmp_path) as tree:
        (tree / "templates").symlink_to("/etc")
        (tree / "metadata.yaml").touch()
        tree.chmod(0o755)
        assert [(one.name, one.stat().st_mode & 0o777) for one in tmp_path.iterdir()] == [(".refreshing", 0o700)]
    found = sorted(str(one.relative_to(tmp_path)) for one in tmp_path.rglob("*"))
    assert found == ["metadata.yaml", "rootfs", "rootfs/kept"]


def test_a_small_disk_has_little_room() -> None:
    """A thousand of 1 MiB, each with a refresh that is held open, could take 130 GiB."""
    assert room(VolumeSpec(PoolSpec("p"), "v", kind="custom", content="block", config={"size": "1MiB"})) < 4 << 20


async def test_no_pipe_comes_as_the_state_of_a_tpm(tmp_path: Path) -> None:
    """swtpm waited at it, and libvirtd, which all machines share, was ended for not answering."""
    (tmp_path / "root.img").touch()
    (tmp_path / "tpm").mkdir()
    (tmp_path / "tpm/.lock").touch()
    os.mkfifo(tmp_path / "tpm/tpm2-00.permall")
    await check_tree(VolumeSpec(PoolSpec("p"), "v1", kind="virtual-machine"), tmp_path)
    assert [one.name for one in (tmp_path / "tpm").iterdir()] == [".lock"]


async def test_second_names_do_not_fill_the_pool_with_copies(tmp_path: Path) -> None:
    for name in ("rootfs", "templates"):
        (tmp_path / name).mkdir()
    (large := tmp_path / "rootfs/large").write_bytes(bytes(3 << 20))
    for name in "abc":
        (tmp_path / "templates" / name).hardlink_to(large)
    await check_tree(VolumeSpec(PoolSpec("p"), "c1"), tmp_path)
    assert [one.stat().st_nlink for one in (tmp_path / "templates").iterdir()] == [1]
