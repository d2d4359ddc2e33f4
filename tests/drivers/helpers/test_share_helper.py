"""What becomes virtiofsd sees the directory that it shares, and may do to it what the machine may."""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from incus_actors.drivers.child import helper_argv
from incus_actors.drivers.qemu.companions import VIRTIOFSD

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounts: run as root")

CAP_MKNOD = 1 << 27
GET_FEATURES = struct.pack("=3I", 1, 1, 0)  #: of vhost-user

#: In place of virtiofsd: it is told the same, and says what is there.
LOOKS = """#!/bin/sh
place=${3#source=}
ls "$place"
touch "$place/new" 2>/dev/null || echo refused
"""


@pytest.mark.parametrize(
    ("path", "mode", "seen"), [("/data", "ro", "file\nrefused\n"), ("/data", "rw", "file\n"), ("/out", "rw", "")]
)
def test_a_machine_is_given_its_directory_and_no_other(tmp_path: Path, path: str, mode: str, seen: str) -> None:
    data, program = tmp_path / "root" / "data", tmp_path / "program"
    data.mkdir(parents=True)
    (data / "file").touch()
    (tmp_path / "secret").mkdir()
    (tmp_path / "secret" / "key").touch()
    (tmp_path / "root" / "out").symlink_to(tmp_path / "secret")
    program.write_text(LOOKS)
    program.chmod(0o755)
    command = helper_argv("share_helper", str(tmp_path / "root"), path, mode, "flat", "trusted", str(program), "0")
    assert subprocess.run(command, capture_output=True, text=True).stdout == seen
    assert sorted(os.listdir(data)) == (["file", "new"] if (path, mode) == ("/data", "rw") else ["file"])
    assert os.listdir(tmp_path / "secret") == ["key"]


@pytest.mark.parametrize(("whose", "said"), [("trusted", "Bad file descriptor"), ("restricted", "not implemented")])
def test_a_tenants_machine_makes_no_files_that_share_their_data(tmp_path: Path, whose: str, said: str) -> None:
    """He had 16 GB in a volume of 20 MiB, which a copy wrote out."""
    program = tmp_path / "program"
    program.write_text(f"#!{sys.executable} -I\nimport os\nos.copy_file_range(98, 99, 1)")
    program.chmod(0o755)
    command = helper_argv("share_helper", "", str(tmp_path), "rw", "flat", whose, str(program), "0")
    assert said in subprocess.run(command, capture_output=True, text=True).stderr


@pytest.mark.parametrize(("whose", "may"), [("trusted", True), ("restricted", False)])
def test_a_tenants_machine_makes_no_device_nodes(tmp_path: Path, whose: str, may: bool) -> None:
    program = next(filter(os.path.exists, VIRTIOFSD), None) or pytest.skip("needs virtiofsd")
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as qemu:
        listener.bind("")
        listener.listen()
        command = helper_argv("share_helper", "", str(tmp_path), "rw", "flat", whose, program, str(listener.fileno()))
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as parent, qemu:
            qemu.settimeout(30)
            qemu.connect(listener.getsockname())
            qemu.sendall(GET_FEATURES)
            assert qemu.recv(20)  # so it is in its sandbox
            server = int(subprocess.check_output(["pgrep", "-P", str(parent.pid)]))
            status = Path(f"/proc/{server}/status").read_text()
    assert bool(int(status.partition("CapPrm:")[2].split()[0], 16) & CAP_MKNOD) == may
