"""Facts about processes, from /proc: identity that survives pid reuse, parents, namespaces, boot time.

Owns nothing. Called by the instance drivers on the event loop: each function reads one or two small files.
Must never signal anything.
"""

from __future__ import annotations

import functools
import os
import time
from pathlib import Path

from msgspec import Struct

_PROC = Path("/proc")
_PF_EXITING = 0x4
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class ProcessIdentity(Struct, frozen=True):
    """A pid and the tick when it started: together unique until the next boot."""

    pid: int
    start_ticks: int

    def alive(self) -> bool:
        """Return whether this very process still exists and is no zombie."""
        found = stat_of(self.pid)
        return found is not None and found.start_ticks == self.start_ticks and found.state not in "ZX"

    @property
    def started_at(self) -> float:
        """Return when it started, seconds since the epoch (resolution 10 ms)."""
        return boot_time_s() + self.start_ticks / _TICKS_PER_S


class ProcessStat(Struct, frozen=True):
    """The part of /proc/<pid>/stat that we use. `cpu_ns` is that of the process alone."""

    state: str
    parent: int
    start_ticks: int
    cpu_ns: int
    rss_bytes: int
    exiting: bool = False  #: it runs nothing any more, though it may not be a zombie yet


def read_small(path: Path | str) -> str:
    """Return a file of /proc or /sys that has at most a page, or its beginning. Raises OSError.

    Three system calls where `read_text` makes seven, and each hands the interpreter to another thread: a list reads ten files for an instance.
    """
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 4096).decode(errors="replace")
    finally:
        os.close(descriptor)


def stat_of(pid: int) -> ProcessStat | None:
    """Return None if there is no such process."""
    try:
        text = read_small(_PROC / f"{pid}/stat")
    except (OSError, ValueError):
        return None
    fields = text[text.rindex(")") + 2 :].split()
    cpu_ns = (int(fields[11]) + int(fields[12])) * 1_000_000_000 // _TICKS_PER_S
    rss_bytes, exiting = int(fields[21]) * os.sysconf("SC_PAGESIZE"), bool(int(fields[6]) & _PF_EXITING)
    return ProcessStat(fields[0], int(fields[1]), int(fields[19]), cpu_ns, rss_bytes, exiting)


def identity_of(pid: int) -> ProcessIdentity | None:
    """Return what identifies a living process."""
    found = stat_of(pid)
    return ProcessIdentity(pid, found.start_ticks) if found is not None and found.state not in "ZX" else None


def status_field(pid: int | str, name: str) -> str:
    """Return one line's value of /proc/<pid>/status, "" if missing."""
    try:
        for line in (_PROC / str(pid) / "status").read_text().splitlines():
            key, _, value = line.partition(":")
            if key == name:
                return value.strip()
    except OSError:
        pass
    return ""


def command_of(pid: int) -> list[str]:
    """Return the command of a process of the host, [] for none. Those of instances aren't asked: one can keep its memory locked, and who reads
    this waits for it."""
    if len(pid_inside(pid)) != len(status_field("self", "NSpid").split()):
        return []
    try:
        return (_PROC / str(pid) / "cmdline").read_bytes().decode(errors="surrogateescape").split("\0")[:-1]
    except OSError:
        return []


def pid_inside(pid: int) -> tuple[int, ...]:
    """Return the pids in each namespace from ours inwards: (host, container)."""
    return tuple(int(word) for word in status_field(pid, "NSpid").split())


def blocks_signal(pid: int, number: int) -> bool:
    """Return whether the process blocks this signal (systemd does so with SIGRTMIN+3)."""
    return _in_mask(pid, "SigBlk", number)


def catches_signal(pid: int, number: int) -> bool:
    """Return whether the process has a handler for this signal; pid 1 ignores all others."""
    return _in_mask(pid, "SigCgt", number)


def _in_mask(pid: int, field: str, number: int) -> bool:
    mask = status_field(pid, field)
    return bool(mask) and bool(int(mask, 16) & (1 << (number - 1)))


@functools.cache
def boot_time_s() -> int:
    """Return when the kernel booted, seconds since the epoch."""
    for line in (_PROC / "stat").read_text().splitlines():
        if line.startswith("btime "):
            return int(line.split()[1])
    return 0


def own_age_s() -> float:
    """Return how long this process has been running (resolution 10 ms)."""
    found = stat_of(os.getpid())
    return 0.0 if found is None else time.clock_gettime(time.CLOCK_BOOTTIME) - found.start_ticks / _TICKS_PER_S


@functools.cache
def boot_id() -> str:
    """Return what tells this boot of the kernel from all others."""
    return (_PROC / "sys/kernel/random/boot_id").read_text().strip()


@functools.cache
def memory_total_bytes() -> int:
    """Return the machine's memory."""
    for line in read_small(_PROC / "meminfo").splitlines():
        if line.startswith("MemTotal:"):
            return int(line.split()[1]) * 1024
    return 0


def numa_nodes() -> dict[int, tuple[int, ...]]:
    """Return the cpus of each NUMA node; {} where the kernel tells of none."""
    found = {}
    for path in Path("/sys/devices/system/node").glob("node[0-9]*/cpulist"):
        parts = [part.partition("-") for part in path.read_text().strip().split(",") if part]
        cpus = tuple(cpu for first, _, last in parts for cpu in range(int(first), int(last or first) + 1))
        found[int(path.parent.name[4:])] = cpus
    return found


def online_cpus() -> tuple[int, ...]:
    """Return the cpus that we may use."""
    return tuple(sorted(os.sched_getaffinity(0)))
