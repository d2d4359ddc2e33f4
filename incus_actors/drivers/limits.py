"""From `limits.*` to the numbers of the kernel.

Owns parsing and the choice of control files for both versions of control groups; pure. Called by the drivers
when an instance starts or its limits change; must never read the machine itself.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

from incus_actors.drivers.base import Config
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import FALSE_WORDS, is_true

_UNITS = {"": 1, "B": 1}
for _power, _letter in enumerate("kMGTPE", start=1):
    _UNITS[f"{_letter}B"] = 1000**_power
    _UNITS[f"{_letter}iB"] = 1024**_power
_UNITS["KB"] = 1000
_UNITS["KiB"] = 1024
_SIZE = re.compile(r"(\d+)\s*([A-Za-z]*)")

#: What to write into a control file to take a limit away.
_NO_LIMIT = {
    "memory.limit_in_bytes": "-1",
    "memory.kmem.tcp.limit_in_bytes": "-1",
    "memory.soft_limit_in_bytes": "-1",
    "memory.swappiness": "60",
    "memory.max": "max",
    "memory.high": "max",
    "memory.swap.max": "max",
    "pids.max": "max",
    "cpu.cfs_period_us": "100000",
    "cpu.cfs_quota_us": "-1",
    "cpu.shares": "1024",
    "cpu.max": "max 100000",
    "cpu.weight": "100",
    "blkio.weight": "500",
    "io.weight": "100",
}
_HARD: Final = re.compile(r"(\d+)ms/(\d+)ms")  #: an allowance that isn't exceeded when CPUs are idle
_PAGES: Final = {"64KB": "64KB", "1MB": "1MB", "2MB": "2MB", "1GB": "1GB"}


class Machine(Struct, frozen=True):
    """What limits are measured against. `versions`: controller → 1 or 2; a missing one can't be limited."""

    memory_bytes: int
    cpus: tuple[int, ...]
    versions: Mapping[str, int]
    nodes: Mapping[int, tuple[int, ...]] = field(default_factory=dict)  #: NUMA node → its cpus
    weighs_io: bool = False  #: whether disks can be shared by weight


def parse_size_bytes(text: str) -> int:
    """Return bytes of "512MiB", "1GB", "42". Raises BadRequestError."""
    match = _SIZE.fullmatch(text.strip())
    if match is None or _UNITS.get(match[2], 0) == 0:
        raise BadRequestError(f"Invalid value: {text}")
    return int(match[1]) * _UNITS[match[2]]


def parse_memory_bytes(text: str, total_bytes: int) -> int:
    """Return bytes of a size or of a percentage of the machine's memory. Raises BadRequestError."""
    if text.endswith("%"):
        if not text[:-1].isdecimal() or not 0 < int(text[:-1]) <= 100:
            raise BadRequestError(f"Invalid value: {text}")
        return total_bytes * int(text[:-1]) // 100
    return parse_size_bytes(text)


def choose_cpus(text: str, online: tuple[int, ...], name: str) -> str:
    """Return a cpuset ("0-1,3"): what there is of the set asked for, or as many cpus as asked for, spread by name.

    A count of at least the number of cpus is no limit: ""; nor, as in Incus, is a set of which there is nothing. Raises
    BadRequestError.
    """
    if text.isdecimal():
        count = int(text)
        if count <= 0:
            raise BadRequestError(f"Invalid value: {text}")
        if count >= len(online):
            return ""
        first = zlib.crc32(name.encode()) % len(online)
        chosen = {online[(first + step) % len(online)] for step in range(count)}
    else:
        chosen = parse_cpus(text) & set(online)
    return ",".join(str(cpu) for cpu in sorted(chosen))


def parse_cpus(text: str) -> set[int]:
    """Return the CPUs of a set such as "0-3,7". Raises BadRequestError."""
    chosen: set[int] = set()
    for part in text.split(","):
        first, dash, last = part.strip().partition("-")
        if not first.isdecimal() or (dash and not last.isdecimal()):
            raise BadRequestError(f"Invalid CPU set: {text}")
        if dash and int(last) - int(first) > 8192:
            raise BadRequestError(f"Invalid CPU set: {text}")
        chosen |= set(range(int(first), int(last or first) + 1))
    return chosen


def limit_files(config: Config, machine: Machine, name: str) -> dict[str, str]:
    """Return control file → value for all limits set, in the order they must be written.

    Raises BadRequestError for bad values. A controller that is missing here is left out.
    """
    files: dict[str, str] = {}
    _memory(config, machine, files)
    _swap(config, machine, files)
    if config.get("limits.processes"):
        if not config["limits.processes"].isdecimal():
            raise BadRequestError(f"Invalid value: {config['limits.processes']}")
        if "pids" in machine.versions:
            files["pids.max"] = config["limits.processes"]
    _cpuset(config, machine, files, name)
    _allowance(config, machine, files)
    _huge_pages(config, machine, files)
    _disk_priority(config, machine, files)
    return files


def cpus_of_nodes(config: Config, nodes: Mapping[int, tuple[int, ...]], name: str) -> tuple[int, ...]:
    """Return the cpus that `limits.cpu.nodes` leaves of those of each NUMA node, () if all may be used. Raises BadRequestError."""
    text, known = config.get("limits.cpu.nodes", ""), sorted(nodes)
    if not text or (text == "balanced" and not known):
        return ()
    chosen = {known[zlib.crc32(name.encode()) % len(known)]} if text == "balanced" else parse_cpus(text)
    if not chosen <= set(known):
        raise BadRequestError(f"Invalid value for limits.cpu.nodes: this server has the NUMA nodes {known}")
    return tuple(cpu for node in sorted(chosen) for cpu in nodes[node])


def _cpuset(config: Config, machine: Machine, files: dict[str, str], name: str) -> None:
    if "cpuset" not in machine.versions:
        return
    near = cpus_of_nodes(config, machine.nodes, name)
    there = tuple(cpu for cpu in near if cpu in machine.cpus) or machine.cpus
    cpus = choose_cpus(config["limits.cpu"], there, name) if config.get("limits.cpu") else ""
    if not cpus and len(there) < len(machine.cpus):
        cpus = ",".join(str(cpu) for cpu in there)
    if cpus:
        files["cpuset.cpus"] = cpus


def _huge_pages(config: Config, machine: Machine, files: dict[str, str]) -> None:
    for size in _PAGES:
        text = config.get(f"limits.hugepages.{size}", "")
        if not text:
            continue
        version = machine.versions.get("hugetlb", 0)
        if not version:
            raise BadRequestError(f"limits.hugepages.{size} needs the hugetlb control group, which this server hasn't")
        files[f"hugetlb.{size}.{'limit_in_bytes' if version == 1 else 'max'}"] = str(parse_size_bytes(text))


def _disk_priority(config: Config, machine: Machine, files: dict[str, str]) -> None:
    text = config.get("limits.disk.priority", "")
    if not text:
        return
    if not text.isdecimal() or int(text) > 10:
        raise BadRequestError(f"Invalid value: {text}")
    if not machine.weighs_io:
        raise BadRequestError("limits.disk.priority needs an I/O scheduler with weights, which this server hasn't")
    if machine.versions.get("blkio") == 1:
        files["blkio.weight"] = str(max(10, int(text) * 100))
    else:
        files["io.weight"] = str(max(1, int(text) * 20))


def cpu_time_ns(config: Config, machine: Machine, name: str) -> int:
    """Return how much CPU time an instance may use in a second. Raises BadRequestError for bad values."""
    hard = _HARD.fullmatch(config.get("limits.cpu.allowance", ""))
    if hard is not None:
        return int(hard[1]) * 1_000_000_000 // max(1, int(hard[2]))
    files: dict[str, str] = {}
    _cpuset(config, machine, files, name)
    cpus = parse_cpus(files["cpuset.cpus"]) if files else machine.cpus
    return len(cpus) * 1_000_000_000


def changed_files(old: Config, new: Config, machine: Machine, name: str) -> dict[str, str]:
    """Return what to write so that a running instance goes from `old` limits to `new` ones: also "no limit".

    Raises BadRequestError for bad new values; bad old ones count as none.
    """
    files = limit_files(new, machine, name)
    try:
        gone = limit_files(old, machine, name).keys() - files.keys()
    except BadRequestError:
        gone = set()
    everything = {"cpuset.cpus": ",".join(str(cpu) for cpu in machine.cpus)}
    return files | {file: everything.get(file) or _no_limit(file) for file in sorted(gone)}


def _no_limit(file: str) -> str:
    if file.startswith("hugetlb."):
        return "max" if file.endswith(".max") else str((1 << 63) - (1 << 30))
    return _NO_LIMIT[file]


def _swap(config: Config, machine: Machine, files: dict[str, str]) -> None:
    """`limits.memory.swap` is false for none, or how much; its priority says how soon memory goes there."""
    text, priority = config.get("limits.memory.swap", ""), config.get("limits.memory.swap.priority", "")
    version = machine.versions.get("memory", 0)
    if not version:
        return
    if priority:
        if not priority.isdecimal() or int(priority) > 10:
            raise BadRequestError(f"Invalid value: {priority}")
        if version == 2:
            raise BadRequestError("limits.memory.swap.priority needs version 1 of the memory control group")
        files["memory.swappiness"] = str(60 + 4 * (10 - int(priority)))  # 10, the highest, is what all have
    if text and not is_true(text):
        none = text.lower() in FALSE_WORDS
        if version == 2:
            files["memory.swap.max"] = "0" if none else str(parse_size_bytes(text))
        elif none:
            files["memory.swappiness"] = "0"
        else:
            raise BadRequestError("A size for limits.memory.swap needs version 2 of the memory control group")


def _memory(config: Config, machine: Machine, files: dict[str, str]) -> None:
    text = config.get("limits.memory", "")
    version = machine.versions.get("memory", 0)
    if not text:
        return
    value = parse_memory_bytes(text, machine.memory_bytes)
    soft = config.get("limits.memory.enforce") == "soft"
    if version == 1:
        files["memory.soft_limit_in_bytes" if soft else "memory.limit_in_bytes"] = str(value)
        if not soft:  # this version counts buffers of sockets apart, and only where they have a limit
            files["memory.kmem.tcp.limit_in_bytes"] = str(value)
    elif version == 2:
        files["memory.high" if soft else "memory.max"] = str(value)


def _allowance(config: Config, machine: Machine, files: dict[str, str]) -> None:
    text, priority = config.get("limits.cpu.allowance", ""), config.get("limits.cpu.priority", "")
    version = machine.versions.get("cpu", 0)
    if priority and (not priority.isdecimal() or int(priority) > 10):
        raise BadRequestError(f"Invalid value: {priority}")
    behind = 10 - int(priority or 10)  #: between those with the same share, who is behind gets a little less
    percent = 100
    if hard := _HARD.fullmatch(text):
        quota_us, period_us = int(hard[1]) * 1000, int(hard[2]) * 1000
        if not quota_us > 0 or not 1000 <= period_us <= 1_000_000:
            raise BadRequestError(f"Invalid value: {text}")
        if version == 1:
            files["cpu.cfs_period_us"], files["cpu.cfs_quota_us"] = str(period_us), str(quota_us)
        elif version == 2:
            files["cpu.max"] = f"{quota_us} {period_us}"
    elif re.fullmatch(r"\d{1,3}%", text) and 0 < int(text[:-1]) <= 100:
        percent = int(text[:-1])
    elif text:
        raise BadRequestError(f"Invalid value: {text}")
    if behind or text.endswith("%"):
        if version == 1:
            files["cpu.shares"] = str(max(2, 1024 * percent // 100 - behind))
        elif version == 2:
            files["cpu.weight"] = str(max(1, percent - behind))
