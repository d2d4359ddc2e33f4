"""Virtual machines in a lab: a tiny one that can move while it runs, and a client that writes to it and reads from it meanwhile.

Owns the segment that all members share for it. Used by the tests of machines and their benchmark; needs root, QEMU and libvirt. Must never
connect again by itself: a connection that breaks is what it is there to notice.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

from incus_actors.drivers.qemu.agent import MISSING
from incus_actors.drivers.qemu.host import MachineHost
from incus_actors.drivers.qemu.hypervisor import run_directory
from incus_actors.drivers.qemu.running import process_of
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.processes import LabMember

SEGMENT = "lan0"  #: a network whose bridges are all joined
PORT = 7
BOOT_S = 200.0  #: emulated, beside whatever else runs
SILENCE_S = 120.0
LEDGER = "/root/ledger"
#: Answers each line with what it reads back, when the disk has it
_SERVICE = f"exec 3<{LEDGER}; while read N; do echo $N >>{LEDGER}; read M <&3; echo $M; done"


def has_kvm() -> bool:
    """Return whether the daemons of this host find that KVM works."""
    host = MachineHost()
    asyncio.run(host.look())
    return host.accelerated


def join_members(lab: LabCluster) -> str:
    """Give a cluster the network SEGMENT, whose bridges are all on the lab's; return an address that a machine can have there."""
    network = lab.network
    assert network is not None
    for number, member in enumerate(lab.members, 1):
        outside = f"{network.prefix}l{number}"  # goes with the namespace
        pair = (
            f"link add {outside} master {network.bridge} up type veth peer name lan netns {network.namespace(number)}"
        )
        subprocess.run(["ip", *pair.split()], check=True)
        own = {"name": SEGMENT, "type": "bridge", "config": {"bridge.external_interfaces": "lan"}}
        member.client.run("POST", f"/1.0/networks?target={member.name}", own)
    shared = {"name": SEGMENT, "type": "bridge", "config": {"ipv4.address": "none", "ipv6.address": "none"}}
    lab.members[0].client.run("POST", "/1.0/networks", shared)
    return network.address(200)


def serve_command(address: str) -> str:
    """Return the shell command with which a tiny machine takes this address, and begins an empty ledger."""
    return (
        f"killall -q udhcpc nc; ip addr flush dev eth0; ip addr add {address}/24 dev eth0; mount -o remount,sync /; : >{LEDGER};"
        f" setsid nc -l -p {PORT} -e sh -c '{_SERVICE}' </dev/null >/dev/null 2>&1 &"
        " until netstat -ltn | grep -q :7; do usleep 10000; done"
    )


def said(run: Callable[..., subprocess.CompletedProcess[str]], name: str, command: str) -> str:
    """Return what a shell command in a machine writes, once its agent answers; `run`: the stock client. Raises RuntimeError, TimeoutError.

    An agent that has answered may fail to the next time: on an overloaded host it gives a command up whose connections take seconds.
    """

    def attempt() -> subprocess.CompletedProcess[str] | None:
        done = run("exec", name, "--", "sh", "-c", command)
        return None if MISSING in done.stderr else done

    done = wait_for(attempt, f"the agent of {name}", timeout_s=BOOT_S, every_s=0.3)
    if done.returncode:
        raise RuntimeError(f"{command}: {done.stderr}")
    return str(done.stdout)


def qemu_of(member: LabMember, name: str) -> int:
    """Return the process of a machine on a member, 0 if it has none."""
    found = process_of(run_directory(member.directory), name)
    return 0 if found is None else found.pid


def helpers_of(member: LabMember, program: str) -> list[int]:
    """Return the processes beside the machines of a member with this word in their command lines."""
    wanted = (program.encode(), str(run_directory(member.directory)).encode())
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes()
        except OSError:
            continue  # it has ended
        if all(word in command for word in wanted):
            found.append(int(path.parent.name))
    return found


class LedgerClient:
    """Writes 1, 2, 3 … over one connection, each when the one before has been read back. `error`: what has ended it before `close`."""

    def __init__(self, address: str, *, every_s: float = 0.02) -> None:
        self.written = 0
        self.error = ""
        self._gap_s = 0.0
        self._every_s = every_s
        self._link = socket.create_connection((address, PORT), SILENCE_S)
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def _write(self) -> None:
        try:
            with self._link, self._link.makefile("r") as answers:
                while not self._closing.wait(self._every_s):
                    began, line = time.monotonic(), f"{self.written + 1}\n"
                    self._link.sendall(line.encode())
                    if (answer := answers.readline()) != line:
                        raise ConnectionError(f"{answer!r} instead of {line!r}")
                    self._gap_s = max(self._gap_s, time.monotonic() - began)
                    self.written += 1
        except OSError as error:
            self.error = repr(error)

    def gap_s(self) -> float:
        """Return the longest wait for an answer since this was asked last, once another one has come. Raises ConnectionError."""
        before = self.written
        while self.written < before + 2:
            if self.error:
                raise ConnectionError(self.error)
            time.sleep(self._every_s)
        found, self._gap_s = self._gap_s, 0.0
        return found

    def close(self) -> str:
        """Stop; return what the ledger must hold."""
        self._closing.set()
        self._thread.join()
        return "".join(f"{number}\n" for number in range(1, self.written + 1))
