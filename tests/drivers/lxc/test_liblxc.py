from __future__ import annotations

import ctypes
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import encode_fields
from incus_actors.drivers.helpers import lxc_helper
from incus_actors.drivers.lxc import liblxc


def test_the_log_tells_the_cause_first(tmp_path: Path) -> None:
    log = tmp_path / "lxc.log"
    log.write_text(
        "lxc 20261121031706.918 WARN     cgfsng - ../src/a.c:f:1 - No such file - not important\n"
        "lxc 20261121031706.919 ERROR    start - ../src/b.c:g:99 - Permission denied - Could not access /x\n"
        "lxc 20261121031706.919 ERROR    start - ../src/b.c:h:2107 - Failed to spawn container\n"
    )
    assert liblxc.log_excerpt(log).splitlines() == [
        "Permission denied - Could not access /x",
        "Failed to spawn container",
    ]
    assert liblxc.log_excerpt(tmp_path / "missing") == ""


def test_a_binding_that_does_not_load(tmp_path: Path) -> None:
    (tmp_path / "_lxc.py").write_text("raise ImportError('liblxc.so.1: cannot open shared object file')\n")
    with pytest.raises(DriverError, match=r"cannot open shared object file"):
        liblxc.version(tmp_path)


@pytest.mark.parametrize(("target", "code", "marked"), [("stop", 0, False), ("reboot", 1, True)])
def test_the_hook_stops_only_reboots(tmp_path: Path, target: str, code: int, marked: bool) -> None:
    hook = tmp_path / "a dir" / "post-stop"
    hook.parent.mkdir()
    hook.write_text(liblxc.POST_STOP_HOOK)
    environment = {**os.environ, "LXC_TARGET": target}
    assert subprocess.run(["/bin/sh", hook, "c1", "lxc", "post-stop"], env=environment, check=False).returncode == code
    assert (hook.parent / liblxc.REBOOT_MARKER).exists() is marked


def test_no_instance_may_trace_what_enters_it_nor_use_our_keys(tmp_path: Path) -> None:
    """Until it has taken the user of the instance's root it is the host's: it opened what its tracer liked. And commands in all instances had
    the daemon's keyring."""
    syscall, number = ctypes.CDLL(None).syscall, lxc_helper._KEYCTL.get(os.uname().machine, 219)
    ours = syscall(number, 0, -3, 1)  # makes one if we have none
    (tmp_path / "_lxc.py").write_text(
        """import _ctypes
LXC_ATTACH_CLEAR_ENV = 0
class Container:
    def __init__(self, name, path):
        pass
    def set_config_item(self, key, value):
        return True
    def attach(self, *_arguments, **_more):
        prctl = _ctypes.dlsym(_ctypes.dlopen(None, 0), "prctl")
        print(_ctypes.call_function(prctl, (3, 0, 0, 0, 0)), flush=True)  # PR_GET_DUMPABLE
        syscall = _ctypes.dlsym(_ctypes.dlopen(None, 0), "syscall")
        print(_ctypes.call_function(syscall, (NUMBER, 0, -3, 0)), flush=True)  # KEYCTL_GET_KEYRING_ID
        return -1
""".replace("NUMBER", str(number))
    )
    one = {"interactive": "0", "width": "80", "height": "24", "name": "c1", "path": "/x", "uid": "0", "gid": "0"}
    here, theirs = socket.socketpair()
    with here, theirs:
        here.sendall(encode_fields(one.items()))
        command = [sys.executable, "-I", "-S", "-B", lxc_helper.__file__, "exec", str(tmp_path), str(theirs.fileno())]
        done = subprocess.run(command, pass_fds=[theirs.fileno()], capture_output=True, text=True, check=True)
    dumpable, keyring = map(int, done.stdout.split())
    assert dumpable == 0
    assert keyring != ours or ours < 0  # this kernel has no keys


@pytest.mark.parametrize(
    ("helper", "then"),
    [
        # Until it has its own, and begins with what would be an instance
        ("process_helper", "os.fork = told; helper.start(1, [('mode', 'plain'), ('console', '/dev/null')])"),
        ("libvirtd_helper", "os.makedirs = told; sys.argv[1:] = ['/x', '/x']; helper.main()"),
    ],
)
def test_no_instance_has_the_keys_of_who_started_the_daemon(helper: str, then: str) -> None:
    syscall, number = ctypes.CDLL(None).syscall, lxc_helper._KEYCTL.get(os.uname().machine, 219)
    ours = syscall(number, 0, -3, 1)  # makes one if we have none
    code = f"""import ctypes, os, sys
sys.path.insert(0, {str(Path(lxc_helper.__file__).parent)!r})
import {helper} as helper
def told(*_arguments, **_more):
    print(ctypes.CDLL(None).syscall({number}, 0, -3, 0), flush=True)
    os._exit(0)
{then}
"""
    done = subprocess.run([sys.executable, "-I", "-S", "-B", "-c", code], capture_output=True, text=True, check=True)
    assert int(done.stdout) != ours or ours < 0  # this kernel has no keys


def test_a_command_whose_helper_is_killed_before_it_has_its_limits_never_begins(tmp_path: Path) -> None:
    """Root of an instance that uses up the memory of the host can have that done."""
    (tmp_path / "_lxc.py").write_text(
        """import os
LXC_ATTACH_CLEAR_ENV = 0
class Container:
    def __init__(self, name, path):
        pass
    def set_config_item(self, key, value):
        return True
    def attach(self, function, argv, **_more):
        if os.fork():
            os.kill(os.getpid(), 9)
        os._exit(function(argv))
"""
    )
    begun = tmp_path / "begun"
    one = {"interactive": "0", "width": "80", "height": "24", "name": "c1", "path": "/x", "uid": "0", "gid": "0"}
    one |= {"cwd": "/", "limit": "nofile=100"}
    here, theirs = socket.socketpair()
    with here:
        with theirs:
            here.sendall(encode_fields([*one.items(), *(("argv", word) for word in ("/bin/mkdir", str(begun)))]))
            command = [sys.executable, "-I", "-S", "-B", lxc_helper.__file__, "exec", str(tmp_path)]
            command.append(str(theirs.fileno()))
            done = subprocess.run(command, pass_fds=[theirs.fileno()], capture_output=True, check=False)
        assert done.returncode == -signal.SIGKILL
    assert not begun.exists()


class Configured:
    """Stands for liblxc's container: `keys` are those it knows besides `lxc.environment` and `lxc.uts.name`."""

    def __init__(self, *keys: str) -> None:
        self.known = {"lxc.environment", "lxc.uts.name", *keys}
        self.items: list[tuple[str, str]] = []

    def clear_config(self) -> None:
        self.items.clear()

    def set_config_item(self, key: str, value: str) -> bool:
        if key in self.known:
            self.items.append((key, value))
        return key in self.known


def test_hooks_on_the_host_never_see_an_instances_environment() -> None:
    given = ["lxc.uts.name=c1", "lxc.environment=LD_PRELOAD=/evil.so"]
    new, old = Configured("lxc.environment.runtime", "lxc.environment.hooks"), Configured()
    assert lxc_helper.configure(new, given) == ""
    assert new.items == [("lxc.uts.name", "c1"), ("lxc.environment.runtime", "LD_PRELOAD=/evil.so")]
    assert lxc_helper.configure(old, given) == ""
    assert old.items == [("lxc.uts.name", "c1"), ("lxc.environment", "LD_PRELOAD=/evil.so")]
    assert lxc_helper.configure(old, ["lxc.nonsense=1"]) == "lxc.nonsense = 1"


def test_a_command_that_cannot_begin_yet_never_does_without_its_client() -> None:
    """Its program may be where nobody answers, until nobody is there to end it."""
    failed, failing = os.pipe()  # it says nothing, and is still open: no exec yet
    os.set_blocking(failed, False)
    streams = lxc_helper.Streams({"interactive": "0", "width": "80", "height": "24"})
    ours, theirs = socket.socketpair()
    ours.close()
    with subprocess.Popen(["sleep", "60"]) as waiting, theirs:
        try:
            lxc_helper.supervise(theirs.fileno(), waiting.pid, failed, streams)
            assert waiting.wait() == -signal.SIGKILL
        finally:
            waiting.kill()
            for descriptor in (failed, failing, *streams._theirs, *streams._ours):
                os.close(descriptor)
