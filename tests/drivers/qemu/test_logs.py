"""What a machine can have written on the host."""

from __future__ import annotations

from pathlib import Path

from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.qemu import logs


async def test_what_qemu_complains_of_has_an_end(tmp_path: Path) -> None:
    """A boot sector had it write 10 MB in each second beside the cluster's database, which stayed when the machine had gone."""
    spec = InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path, type="virtual-machine")
    keeper, said = logs.LogKeeper(tmp_path), tmp_path / f"{spec.disk_name}.log"
    for path in (said, tmp_path / logs.OF_COMPANIONS):
        path.write_bytes(bytes(logs.BYTES_MAX + 1))
    keeper.follow(spec)
    keeper._look()
    keeper.rest()
    assert said.stat().st_size == (tmp_path / logs.OF_COMPANIONS).stat().st_size == logs.BYTES_KEPT
    said.write_bytes(bytes(logs.BYTES_MAX + 1))
    keeper.end(spec)
    assert not said.exists()
    assert (tmp_path / logs.OF_LAST_QEMU).stat().st_size == logs.BYTES_KEPT
