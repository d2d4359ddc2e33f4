"""The benchmark of virtual machines: until the agent answers, a command, what they cost in our own processes, and a live migration.

Owns the measurements; called by `incus-actors bench machines`. Uses KVM where it works and emulates elsewhere, each with its own goal. Must never
report a row that it did not measure.
"""

from __future__ import annotations

import socket
import struct
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

from incus_actors.drivers.qemu.host import KEY
from incus_actors.testing.images.tiny_machine import tiny_machine
from incus_actors.testing.lab.benchmarks.everyday import Row, client, client_environment, daemon_pid, sample
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.machines import (
    LEDGER,
    SEGMENT,
    LedgerClient,
    has_kvm,
    helpers_of,
    join_members,
    qemu_of,
    serve_command,
)
from incus_actors.testing.lab.processes import LabMember

BOOT_S = 200.0
PING_S = 0.005
REST_S = 0.5  #: after a command: connections for the next one are made
_ECHO = struct.pack("!BBHHH", 8, 0, 0xF7FF, 0, 0)  #: always the same one, with its checksum


class MachinesBench:
    """All rows, on one fresh cluster of two."""

    def __init__(self, *, rounds: int, say: Callable[[str], None]) -> None:
        self.rounds = rounds
        self.say = say
        self.rows: list[Row] = []
        self._kvm = has_kvm()

    def run(self) -> list[Row]:
        """Measure everything. Raises RuntimeError, also when a move has lost a write."""
        cluster, machine = LabCluster.in_namespaces(2, prefix="vmb"), tiny_machine()
        one = cluster.members[0]
        try:
            cluster.form()
            cluster.wait_until_healthy()
            address = join_members(cluster)
            for member in cluster.members:
                client(member, "config", "set", f"{KEY}=true")  # counts only without KVM
            client(one, "image", "import", str(machine.metadata), str(machine.disk), "--alias", "vm")
            keys = [f"-c={key}={value}" for key, value in {**machine.config(), "migration.stateful": "true"}.items()]
            sizes = []
            for number in range(11):
                client(
                    one, "init", "vm", f"v{number}", "--vm", "--target=m1", "-n", SEGMENT, "-d=root,size=64MiB", *keys
                )
                sizes.append(self._own_mib(one))
            self.add("10 more stopped machines", "MiB", [sizes[-1] - sizes[0]])
            self._starts(one, 5.0 if self._kvm else 8.0)
            self._moves(one, address)
        finally:
            cluster.destroy()
        return self.rows

    def add(self, what: str, unit: str, values: list[float], budget: float | None = None) -> None:
        """Keep and say one row."""
        row = sample(f"{what} ({'KVM' if self._kvm else 'emulated'})", "incus_actors", unit, values, budget)
        self.rows.append(row)
        self.say(f"{row.what}: p50 {row.p50:.2f} {unit}, p99 {row.p99:.2f} (n={row.samples})")

    def _own_mib(self, member: LabMember, kind: str = "Pss") -> float:
        """Return the memory of the daemon and of what it runs of ours beside machines; what they share counts once."""
        pids = (daemon_pid(member), *helpers_of(member, "vsock_helper"))
        texts = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
        return sum(int(text.partition(f"\n{kind}:")[2].split()[0]) for text in texts) / 1024

    def _start(self, member: LabMember, name: str) -> float:
        """Return the seconds until a machine's agent answers."""
        began = time.monotonic()
        client(member, "start", name)
        state = f"/1.0/instances/{name}/state"
        wait_for(lambda: member.client.get(state)["processes"] > 0, "its agent", timeout_s=BOOT_S, every_s=0.1)
        return time.monotonic() - began

    def _starts(self, member: LabMember, goal_s: float) -> None:
        before_mib, written_mib = self._own_mib(member), self._own_mib(member, "Pss_Anon")
        self.add("first start until the agent answers", "s", [self._start(member, "v0")])
        self._commands(member, "v0")
        first_mib, times = self._own_mib(member), []
        self.add("the first running machine, with the libraries", "MiB", [first_mib - before_mib], 15)
        self.add("  of that not files that the kernel caches", "MiB", [self._own_mib(member, "Pss_Anon") - written_mib])
        for number in range(self.rounds):
            times.append(self._start(member, "v1"))
            if not number:
                client(member, "exec", "v1", "--", "true")
                time.sleep(REST_S)
                self.add("another running machine", "MiB", [self._own_mib(member) - first_mib], 15)
            client(member, "stop", "-f", "v1")
        self.add("start until the agent answers", "s", times, goal_s)

    def _commands(self, member: LabMember, name: str) -> None:
        """Measure a command that does nothing, and who works meanwhile."""
        workers = {"QEMU": qemu_of(member, name), "the daemon": daemon_pid(member)}
        took, worked = [], {who: list[float]() for who in workers}
        for _ in range(33):
            before = {who: _worked_ms(pid) for who, pid in workers.items()}
            took.append(client(member, "exec", name, "--", "true") * 1e3)
            for who, pid in workers.items():
                worked[who].append(_worked_ms(pid) - before[who])
            time.sleep(REST_S)
        self.add("incus exec true", "ms", took[3:], 60)
        for who, values in worked.items():
            self.add(f"  processor time of {who} meanwhile", "ms", values[3:])
        self.add("  incus --version: the client alone", "ms", [client(member, "--version") * 1e3 for _ in range(30)])

    def _moves(self, member: LabMember, address: str) -> None:
        client(member, "exec", "v0", "--", "sh", "-c", serve_command(address))
        writer, stops, waits, whole = LedgerClient(address), [], [], []
        for number in range(2 * self.rounds):
            writer.gap_s()
            with ThreadPoolExecutor() as thread:
                move = thread.submit(client, member, "move", "v0", "--target", f"m{2 - number % 2}")
                stops.append(silence_s(address, move.done))
            whole.append(move.result())
            waits.append(writer.gap_s())
        written, command = writer.close(), f"echo 3 >/proc/sys/vm/drop_caches; cat {LEDGER}"
        inside = ["incus", "exec", "v0", "--", "sh", "-c", command]
        if (
            subprocess.check_output(inside, env=client_environment(member), stdin=subprocess.DEVNULL, text=True)
            != written
        ):
            raise RuntimeError("the disk of the machine doesn't have what was written to it")
        self.add("live migration: it answers no ping", "s", stops, 0.5)
        self.add("live migration: a TCP client waits", "s", waits)
        self.add("live migration: the whole command", "s", whole)


def _worked_ms(pid: int) -> float:
    """Return the processor time of all threads that a process has had; /proc counts it in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2) * 1e3  # as clock_getcpuclockid(3) names that clock


def silence_s(address: str, done: Callable[[], bool]) -> float:
    """Return the longest time for which an address has answered no ping, until something is `done`. Raises TimeoutError."""
    answers = [time.monotonic()]
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as link:
        link.connect((address, 0))
        link.setblocking(False)
        while not done() or time.monotonic() - answers[-1] > 2 * PING_S:
            if time.monotonic() - answers[-1] > BOOT_S:
                raise TimeoutError(f"{address} doesn't answer any more")
            link.send(_ECHO)
            time.sleep(PING_S)
            try:
                while link.recv(128):
                    answers.append(time.monotonic())
            except BlockingIOError:
                continue
    return max(later - earlier for earlier, later in pairwise(answers))
