"""Daemons that are forked from a process which has loaded their modules: most of a start is loading, and the tests start a thousand.

Owns one such process for each process that asks; called by processes.py when the tests say so. A daemon that begins like this has a session, an
environment, files and a command line of its own, as `python -m incus_actors.cli.daemon` would have. It has also what a daemon
imports lazily: what is about the start itself, or about lazy imports, is tried with daemons that start `by_itself`.
"""

from __future__ import annotations

import ctypes
import importlib
import json
import os
import runpy
import selectors
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from incus_actors import lazy
from incus_actors.daemon.loading import quickly

_ROOM = 1 << 16  #: for the environment and the command line of a daemon, as /proc shows them
_MOST = 1 << 18
_ENVIRONMENT = "INCUS_ACTORS_ROOM"
#: Libraries that daemons import in the function that needs them, and nearly all of them call
_LIBRARIES = ("click", "cryptography.hazmat.backends.openssl", "cryptography.hazmat.primitives.serialization", "yaml")
_ARG_START, _ARG_END, _ENV_START, _ENV_END = range(47, 51)  #: fields of /proc/PID/stat, from 0


class LoadedDaemon:
    """A daemon that another process has forked, used as subprocess.Popen is."""

    def __init__(self, pid: int, told: socket.socket) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._told = told

    def poll(self) -> int | None:
        """Return the exit code, or None while it runs."""
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code. Raises subprocess.TimeoutExpired."""
        if self.returncode is None:
            self._told.settimeout(timeout)
            try:
                said = self._told.recv(16)
            except (BlockingIOError, TimeoutError):
                raise subprocess.TimeoutExpired(f"daemon {self.pid}", timeout or 0) from None
            if not said:
                raise ChildProcessError(f"who started daemon {self.pid} has ended")
            self.returncode = int(said)
            self._told.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        """SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL."""
        self.send_signal(signal.SIGKILL)


class Loader:
    """The process that has everything loaded: begun with the first daemon, it ends with this one."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._orders: socket.socket

    def _begin(self) -> None:
        self._orders, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "incus_actors.testing.lab.loaded", str(theirs.fileno()), "-" * _ROOM],
                env={**os.environ, _ENVIRONMENT: "-" * _ROOM},
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )

    def start(
        self, arguments: Sequence[str], environment: Mapping[str, str], *, network: str, output: IO[bytes]
    ) -> LoadedDaemon:
        """Start a daemon in the network namespace of this path ("": ours). `arguments` are Python's: `-m MODULE` or a script, then
        the daemon's. Raises OSError if it can't."""
        if self._process is None or self._process.poll() is not None:
            self._begin()
        order = {
            "arguments": list(arguments),
            "environment": dict(environment),
            "network": network,
            "place": str(Path.cwd()),
        }
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            socket.send_fds(self._orders, [json.dumps(order).encode()], [output.fileno(), theirs.fileno()])
        pid = ours.recv(16)
        if not pid:
            raise ChildProcessError("who forks daemons has ended")
        return LoadedDaemon(int(pid), ours)


def _serve(orders: socket.socket) -> dict[str, Any] | None:
    """Fork for each order and tell how each child has ended. Returns None when nobody orders any more, and in each child its order."""
    running: dict[int, tuple[int, socket.socket]] = {}  #: pidfd → process, who is told
    with selectors.DefaultSelector() as ready:
        ready.register(orders, selectors.EVENT_READ)
        while True:
            for key, _ in ready.select():
                if key.fd != orders.fileno():
                    pid, asker = running.pop(key.fd)
                    ready.unregister(key.fd)
                    os.close(key.fd)
                    _tell(asker, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                    asker.close()
                    continue
                message, descriptors, _, _ = socket.recv_fds(orders, _MOST, 2, socket.MSG_CMSG_CLOEXEC)
                if not message:
                    return None
                output, asking = descriptors
                if (pid := os.fork()) == 0:
                    for number in (1, 2):
                        os.dup2(output, number)
                    ready.close()
                    os.closerange(3, max(asking, output, *running, orders.fileno()) + 1)
                    orders.detach()
                    for _, other in running.values():
                        other.detach()
                    order: dict[str, Any] = json.loads(message)
                    return order
                os.close(output)
                child, asker = os.pidfd_open(pid), socket.socket(fileno=asking)
                running[child] = pid, asker
                ready.register(child, selectors.EVENT_READ)
                _tell(asker, pid)


def _tell(asker: socket.socket, number: int) -> None:
    try:
        asker.send(str(number).encode())
    except (BrokenPipeError, ConnectionResetError):
        return  # who asked has ended, or doesn't care any more


def _become(order: dict[str, Any]) -> None:
    """Be what a Python with these arguments is at its beginning."""
    os.setsid()
    if order["network"]:
        space = os.open(order["network"], os.O_RDONLY | os.O_CLOEXEC)
        if ctypes.CDLL(None, use_errno=True).setns(space, 0) != 0:
            raise OSError(ctypes.get_errno(), f"enter {order['network']}")
        os.close(space)
    os.chdir(order["place"])
    os.environ.clear()
    os.environ.update(order["environment"])
    sys.orig_argv[:] = [sys.executable, *order["arguments"]]
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    bounds = [int(fields[number - 2]) for number in (_ARG_START, _ARG_END, _ENV_START, _ENV_END)]
    variables = [f"{name}={value}" for name, value in order["environment"].items()]
    for words, (start, end) in ((sys.orig_argv, bounds[:2]), (variables, bounds[2:])):
        text = b"".join(os.fsencode(word) + b"\0" for word in words)
        if len(text) > end - start:
            raise ValueError(f"{len(text)} bytes don't fit where /proc shows them")
        ctypes.memset(start, 0, end - start)
        ctypes.memmove(start, text, len(text))


def _load() -> None:
    """Import all that a daemon does."""
    for name in ("incus_actors.daemon.member", *_LIBRARIES):
        importlib.import_module(name)
    importlib.import_module("incus_actors.rest.app").collect_routes()
    for _ in lazy.preload(("incus_actors.",)):
        pass


def _run(arguments: list[str]) -> None:
    """Do what Python does with these arguments."""
    if arguments[0] == "-m":
        sys.argv[:] = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv[:] = arguments
        runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    with quickly():
        _load()
    asked = _serve(socket.socket(fileno=int(sys.argv[1])))
    if asked is not None:
        _become(asked)
        _run(asked["arguments"])
