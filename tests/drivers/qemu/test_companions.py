"""What runs beside a machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.qemu import companions


async def test_a_directory_that_is_missing_is_named(tmp_path: Path) -> None:
    """Its helper left a traceback in the log, and the user got what QEMU says of a closed socket."""
    devices = {"d": {"type": "disk", "path": "/d", "source": str(tmp_path / "gone")}}
    spec = InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path, devices=devices, type="virtual-machine")
    with pytest.raises(DriverError, match='device "d": its source is missing'):
        await companions.begin(spec, tmp_path, kernel_vsock=True)


async def test_what_is_no_directory_is_named_too(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    devices = {"d": {"type": "disk", "path": "/d", "source": str(tmp_path / "file"), "beneath": str(tmp_path)}}
    spec = InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path, devices=devices, type="virtual-machine")
    with pytest.raises(DriverError, match="or no directory"):
        await companions.begin(spec, tmp_path, kernel_vsock=True)
