"""A saved state may be a tenant's own work: a refresh brings it to a machine that was stopped with its memory."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.qemu import memory
from incus_actors.drivers.qemu.layout import Layout


@pytest.mark.skipif(shutil.which("qemu-img") is None, reason="needs qemu-img")
def test_a_saved_state_names_no_other_file(tmp_path: Path) -> None:
    (tmp_path / memory.KNOWN).write_bytes(msgspec.json.encode(memory.Remembered(Layout("", 1, 1, 1, {}, {}), {})))

    def opened(*options: str) -> None:
        subprocess.run(
            ["qemu-img", "create", "-q", "-f", "qcow2", *options, memory.FILE, "1M"], cwd=tmp_path, check=True
        )
        found = memory.open_saved(tmp_path)
        assert found is not None
        os.close(found[1])

    opened()
    for options in (("-o", "data_file=other"), ("-b", "other", "-F", "raw")):
        with pytest.raises(DriverError, match="damaged"):
            opened(*options)
