"""A saved state may be a tenant's own work: a backup brings it in a snapshot."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives import serialization

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.qemu import memory
from incus_actors.drivers.qemu.layout import Layout
from incus_actors.errors import BadRequestError
from incus_actors.security.certificates import make_certificate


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


def test_its_keys_are_like_ours(tmp_path: Path) -> None:
    """The daemon signs with them, on its event loop: with RSA of 40,000 bits for a minute."""
    certificate, key = make_certificate("server", small=True)
    locked = serialization.load_pem_private_key(key.encode(), None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x")
    )

    def put(own: str) -> None:
        keys = {"server.crt": certificate, "server.key": own, "agent.crt": certificate * 2, "agent.key": key}
        memory.put_keys(tmp_path, memory.Remembered(Layout("", 1, 1, 1, {}, {}), keys))

    for other in ("", key + " " * 1000, locked.decode(), make_certificate("other")[1]):
        with pytest.raises(DriverError, match="damaged"):
            put(other)
    assert list(tmp_path.iterdir()) == []
    put(key)
    assert (tmp_path / "agent.crt").read_text() == certificate


def test_a_snapshot_may_only_be_said_to_have_one(tmp_path: Path) -> None:
    with pytest.raises(BadRequestError, match="no existing state"):
        memory.saved_layout(tmp_path)
    (tmp_path / memory.KNOWN).write_text('{"x":' + "[" * 30_000)
    with pytest.raises(DriverError, match="damaged"):
        memory.saved_layout(tmp_path)
