"""What a confined program may do, and what it may not."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from incus_actors.drivers.commands import Within, confined_helper, program

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="leaves the host's namespaces: run as root")

#: Does to files what archives ask for, and tries what else root can do; says how each ended.
OVERREACH = """
import ctypes, errno, json, os, subprocess, sys, threading
libc, (place, victim) = ctypes.CDLL(None, use_errno=True), sys.argv[1:]
os.chdir(place)
os.mknod("null", 0o20666, os.makedev(1, 3))
os.chown("null", 100000, 100000)
os.setxattr(".", "trusted.x", b"x")
thread = threading.Thread(target=subprocess.run, args=(["touch", "made"],))
thread.start()
thread.join()
handle = ctypes.create_string_buffer((128).to_bytes(4, "little"), 136)
libc.name_to_handle_at(-100, b".", handle, ctypes.byref(ctypes.c_int()), 0)
here, group = os.open(".", os.O_RDONLY), os.getpgid(0)
calls = {
    "mount": (b"x", place.encode(), b"tmpfs", 0, None), "umount2": (place.encode(), 2), "unshare": (0x20000,), "setns": (here, 0),
    "open_by_handle_at": (here, handle, 0), "ptrace": (0x4206, int(victim), 0, 0), "kill": (int(victim), 9),
    "sethostname": (b"evil", 0), "setpriority": (0, int(victim), 19), "ioctl": (here, ctypes.c_ulong(0xC0045878), 0), "fsopen": (b"tmpfs", 0),
}
ended = {name: "done" if libc[name](*given) >= 0 else errno.errorcode[ctypes.get_errno()] for name, given in calls.items()}
print(json.dumps(ended))
"""


@needs_root
def test_a_confined_program_has_power_over_files_alone(tmp_path: Path) -> None:
    """Whoever takes over tar by an archive is root, among the volumes of all."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as victim:
        argv = [str(Path(sys.executable).resolve()), "-I", "-S", "-c", OVERREACH, str(tmp_path), str(victim.pid)]
        command = Within((tmp_path,), (Path(sys.base_prefix),)).around(argv)
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert victim.stdin is not None
        victim.stdin.close()
    assert done.returncode == 0, done.stderr
    assert set(json.loads(done.stdout).values()) == {"EPERM"}, done.stdout
    assert victim.returncode == 0
    assert (tmp_path / "null").stat().st_uid == 100000
    assert os.getxattr(tmp_path, "trusted.x") == b"x"
    assert (tmp_path / "made").exists()
    with pytest.raises(
        subprocess.CalledProcessError
    ):  # no device of the host is reached through a node that was brought along
        subprocess.run(program(["cat", str(tmp_path / "null")], Within((tmp_path,))), check=True, capture_output=True)


@needs_root
def test_a_patient_program_lets_others_go_first() -> None:
    with subprocess.Popen(program(["cat"], Within(patient=True)), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cat:
        assert cat.stdin is not None
        assert cat.stdout is not None
        cat.stdin.write(b"x")
        cat.stdin.flush()
        assert cat.stdout.read(1) == b"x"
        assert os.getpriority(os.PRIO_PROCESS, cat.pid) == min(19, os.getpriority(os.PRIO_PROCESS, 0) + 10)
        assert Path(f"/proc/{cat.pid}/oom_score_adj").read_text() == "800\n"
        cat.stdin.close()
    assert "--patient" in confined_helper("archive_helper", reads=())  # it reads what anybody has uploaded


@needs_root
def test_a_confined_program_without_files_has_no_power_either(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("secret")
    wanted = f"id -u; grep CapEff /proc/self/status; cat {tmp_path}/secret; kill -0 {os.getpid()} && echo reached; cat"
    command = program(["sh", "-c", wanted], Within())
    done = subprocess.run(command, input="given", capture_output=True, text=True, check=False)
    assert done.stdout == f"{2**32 - 16}\ngiven"


@needs_root
def test_no_link_in_a_live_tree_leads_to_the_programs_of_the_host(tmp_path: Path) -> None:
    """A tenant exchanged a directory for a link while cp made a snapshot, and read root's files below /usr."""
    (tmp_path / "d").symlink_to("/usr/lib")
    through = ["/bin/cat", str(tmp_path / "d/os-release")]
    ends = [
        subprocess.run(within.around(through), capture_output=True, check=False).returncode
        for within in (Within(reads=(tmp_path,)), Within(live=(tmp_path,)))
    ]
    assert ends == [0, 1]


@needs_root
def test_tar_has_a_bound_on_its_memory() -> None:
    asking = ["--checkpoint=1", "--checkpoint-action=exec=ulimit -d"]
    command = program(["tar", "--create", "--file=/dev/null", *asking, "--directory=/dev", "null"], Within())
    assert subprocess.check_output(command).split()[0] == b"%d" % (768 << 10)
