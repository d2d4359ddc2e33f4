"""What a running instance uses, in the detail that Prometheus is told (services/server/metrics.py).

Owns reading the statistics of control groups, both versions, and of the file system below a root disk. Called by the
instance drivers' `measure`, a dozen small files for each instance; must never start a process.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path

from msgspec import Struct, field

from incus_actors.drivers import cgroups
from incus_actors.drivers.base import NetworkInterface, RunState
from incus_actors.drivers.cgroups import CgroupLayout
from incus_actors.drivers.storage import mounts
from incus_actors.drivers.storage.pool_threads import on_pool

#: Words of memory.stat in version 1 (of the group and those below it) and version 2 → names that Prometheus knows.
_MEMORY_V1 = {
    "total_active_anon": "Active_anon",
    "total_active_file": "Active_file",
    "total_inactive_anon": "Inactive_anon",
    "total_inactive_file": "Inactive_file",
    "total_cache": "Cached",
    "total_dirty": "Dirty",
    "total_mapped_file": "Mapped",
    "total_rss": "RSS",
    "total_shmem": "Shmem",
    "total_swap": "Swap",
    "total_unevictable": "Unevictable",
    "total_writeback": "Writeback",
}
_MEMORY_V2 = {
    "active_anon": "Active_anon",
    "active_file": "Active_file",
    "inactive_anon": "Inactive_anon",
    "inactive_file": "Inactive_file",
    "file": "Cached",
    "file_dirty": "Dirty",
    "file_mapped": "Mapped",
    "anon": "RSS",
    "shmem": "Shmem",
    "unevictable": "Unevictable",
    "file_writeback": "Writeback",
}
#: Everything that is told of memory, in bytes.
MEMORY = (
    *(*dict.fromkeys((*_MEMORY_V1.values(), *_MEMORY_V2.values())), "Active", "Inactive"),
    *("MemTotal", "MemFree", "MemAvailable", "HugepagesTotal", "HugepagesFree"),
)


class DiskCounters(Struct, frozen=True):
    """Bytes and requests since the instance began."""

    read_bytes: int = 0
    reads: int = 0
    written_bytes: int = 0
    writes: int = 0


class FileSystem(Struct, frozen=True):
    """What a directory is on. Bytes; `available` for those who aren't root."""

    device: str
    kind: str
    size: int
    free: int
    available: int


class Measured(Struct, frozen=True):
    """`cpu_seconds`: (processor, mode) → seconds; `memory`: names of MEMORY → bytes; `disks` by device; `file_systems` by where
    they are mounted."""

    processes: int = 0
    processors: int = 0
    oom_kills: int = 0
    cpu_seconds: Mapping[tuple[str, str], float] = field(default_factory=dict)
    memory: Mapping[str, int] = field(default_factory=dict)
    disks: Mapping[str, DiskCounters] = field(default_factory=dict)
    network: Mapping[str, NetworkInterface] = field(default_factory=dict)
    file_systems: Mapping[str, FileSystem] = field(default_factory=dict)


def of_state(state: RunState, processors: int, root: FileSystem | None) -> Measured:
    """Return what follows from a state alone: for drivers that can't tell more."""
    total, used = max(0, state.memory_total_bytes), max(0, state.memory_usage_bytes)
    left = max(0, total - used)
    return Measured(
        processes=max(0, state.processes),
        processors=processors,
        cpu_seconds={("0", "user"): max(0, state.cpu_ns) / 1e9},
        memory={**dict.fromkeys(MEMORY, 0), "RSS": used, "MemTotal": total, "MemFree": left, "MemAvailable": left},
        network=state.network or {},
        file_systems={} if root is None else {"/": root},
    )


def of_group(layout: CgroupLayout, group: str, state: RunState, processors: int, root: FileSystem | None) -> Measured:
    """Return what the control groups of an instance say besides its `state`. `processors`: of the machine."""
    return Measured(
        processes=max(0, state.processes),
        processors=_processors(layout, group) or processors,
        oom_kills=_oom_kills(layout, group),
        cpu_seconds=_cpu_seconds(layout, group),
        memory=_memory(layout, group, state),
        disks=_disks(layout, group),
        network=state.network or {},
        file_systems={} if root is None else {"/": root},
    )


def held_bytes(layout: CgroupLayout, group: str) -> int:
    """Return the memory of a group and those below it, without the files' cache: what is not to be had by waiting."""
    raw, below = _numbers(_in(layout, "memory", group, "memory.stat")), "total_" if "memory" in layout.v1 else ""
    cached = raw.get(f"{below}active_file", 0) + raw.get(f"{below}inactive_file", 0)
    return cgroups.counters(layout, group).memory_usage_bytes - cached


def _lines(path: Path | None) -> Iterator[list[str]]:
    """Yield the words of each line; nothing if there is no such file."""
    if path is not None:
        with contextlib.suppress(OSError):
            for line in path.read_text().splitlines():
                yield line.split()


def _numbers(path: Path | None) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in _lines(path) if len(words) == 2 and words[1].isdecimal()}


def _in(layout: CgroupLayout, controller: str, group: str, name: str) -> Path | None:
    directory = layout.directory(controller, group)
    return None if directory is None else directory / name


def _processors(layout: CgroupLayout, group: str) -> int:
    """Return how many processors the instance may use, 0 if that isn't limited here."""
    name = "cpuset.effective_cpus" if "cpuset" in layout.v1 else "cpuset.cpus.effective"
    count = 0
    for words in _lines(_in(layout, "cpuset", group, name)):
        for part in words[0].split(","):
            first, _, last = part.partition("-")
            count += int(last or first) - int(first) + 1
    return count


def _cpu_seconds(layout: CgroupLayout, group: str) -> dict[tuple[str, str], float]:
    found: dict[tuple[str, str], float] = {}
    if "cpuacct" in layout.v1:
        for words in _lines(layout.v1["cpuacct"] / group / "cpuacct.usage_all"):
            if len(words) == 3 and words[0].isdecimal():  # the first line has the names
                found[words[0], "user"], found[words[0], "system"] = int(words[1]) / 1e9, int(words[2]) / 1e9
        return found
    if layout.v2 is not None:  # version 2 knows the sum of all processors only
        used = _numbers(layout.v2 / group / "cpu.stat")
        found = {("0", mode): used.get(f"{mode}_usec", 0) / 1e6 for mode in ("user", "system")}
    return found


def _memory(layout: CgroupLayout, group: str, state: RunState) -> dict[str, int]:
    names = _MEMORY_V1 if "memory" in layout.v1 else _MEMORY_V2
    raw = _numbers(_in(layout, "memory", group, "memory.stat"))
    found = {**dict.fromkeys(MEMORY, 0), **{name: raw.get(word, 0) for word, name in names.items()}}
    if names is _MEMORY_V2:
        found["Swap"] = max(0, state.swap_usage_bytes)
    for name in ("Active", "Inactive"):
        found[name] = found[f"{name}_anon"] + found[f"{name}_file"]
    total = max(0, state.memory_total_bytes)
    found["MemTotal"] = total
    found["MemFree"] = max(0, total - max(0, state.memory_usage_bytes))
    found["MemAvailable"] = min(total, found["MemFree"] + found["Active_file"] + found["Inactive_file"])
    found["HugepagesTotal"], found["HugepagesFree"] = _huge_pages(layout, group)
    return found


def _huge_pages(layout: CgroupLayout, group: str) -> tuple[int, int]:
    """Return how many bytes of huge pages the instance may have, and how many are left; (0, 0) without a limit."""
    directory = layout.directory("hugetlb", group)
    if directory is None:
        return 0, 0
    limit, usage = (".limit_in_bytes", ".usage_in_bytes") if "hugetlb" in layout.v1 else (".max", ".current")
    total = left = 0
    for path in directory.glob(f"hugetlb.*{limit}"):
        if ".rsvd" in path.name:
            continue
        most = cgroups.read_int(path, 0)
        if 0 < most < 1 << 60:
            total += most
            left += max(0, most - cgroups.read_int(path.with_name(path.name.removesuffix(limit) + usage), 0))
    return total, left


def _oom_kills(layout: CgroupLayout, group: str) -> int:
    name = "memory.oom_control" if "memory" in layout.v1 else "memory.events"
    return _numbers(_in(layout, "memory", group, name)).get("oom_kill", 0)


def _disks(layout: CgroupLayout, group: str) -> dict[str, DiskCounters]:
    counted: dict[str, dict[str, int]] = {}
    if "blkio" in layout.v1:
        for name, words_of in (
            ("io_service_bytes", {"Read": "read_bytes", "Write": "written_bytes"}),
            ("io_serviced", {"Read": "reads", "Write": "writes"}),
        ):
            for words in _lines(layout.v1["blkio"] / group / f"blkio.throttle.{name}_recursive"):
                if len(words) == 3 and words[1] in words_of:
                    counted.setdefault(words[0], {})[words_of[words[1]]] = int(words[2])
    else:
        names = {"rbytes": "read_bytes", "wbytes": "written_bytes", "rios": "reads", "wios": "writes"}
        for number, *words in _lines(_in(layout, "io", group, "io.stat")):
            pairs = [word.partition("=") for word in words]
            counted[number] = {names[key]: int(value) for key, _, value in pairs if key in names}
    return {device_name(number): DiskCounters(**counts) for number, counts in counted.items()}


@lru_cache(maxsize=256)
def device_name(number: str) -> str:
    """Return "sda" for "8:0"; the numbers themselves where the kernel knows no name."""
    try:
        return (Path("/sys/dev/block") / number).resolve(strict=True).name
    except OSError:
        return number


async def file_system(root: Path) -> FileSystem | None:
    """Return what a directory is on, None if it isn't there. Asked in a thread: a disk that hangs must not hold up the daemon."""
    return await on_pool(_file_system, root)


def _file_system(root: Path) -> FileSystem | None:
    try:
        found, device = os.statvfs(root), root.stat().st_dev
    except OSError:
        return None
    source, kind = _mounted(root, device)
    unit = found.f_frsize
    return FileSystem(source, kind, found.f_blocks * unit, found.f_bfree * unit, found.f_bavail * unit)


@lru_cache(maxsize=1024)
def _mounted(root: Path, _device: int) -> tuple[str, str]:
    """Return source and type of the mount; read once for each volume, as the table can be long."""
    mount = mounts.holding(root)
    return ("", "") if mount is None else (mount.source, mount.kind)
