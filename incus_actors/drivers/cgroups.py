"""Control groups of instances, version 1, version 2 and the mix of both.

Owns where they are, what they count, freezing, and removing what a dead instance left. Called by the instance
drivers; must never touch a group outside the parent it was given, and never blocks longer than sysfs does.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from itertools import islice
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

from msgspec import Struct, field

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import feed
from incus_actors.drivers.processes import read_small

P = ParamSpec("P")
R = TypeVar("R")

MEMORY_S: Final = 30.0  #: what is above a new limit may have to be swapped out
GROUPS_MAX: Final = 10_000  #: within an instance, which may have others within it
DEPTH_MAX: Final = 64
_threads: Final = ThreadPoolExecutor(32, "control-groups")  #: of its own: everybody else's may all wait for a disk
_V1_CONTROLLERS = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "hugetlb", "pids", "systemd")


class CgroupLayout(Struct, frozen=True):
    """`v1`: controller → mount point of its hierarchy. `v2`: the unified hierarchy, if any, and its controllers."""

    v1: Mapping[str, Path] = field(default_factory=dict)
    v2: Path | None = None
    v2_controllers: frozenset[str] = frozenset()

    def directory(self, controller: str, path: str) -> Path | None:
        """Return where `controller` counts for the group `path`; None if this machine has it not."""
        if controller in self.v1:
            return self.v1[controller] / path
        if self.v2 is not None and controller in self.v2_controllers:
            return self.v2 / path
        return None

    def limiting(self) -> frozenset[str]:
        """Return the controllers that can limit containers: where there are groups of both versions, liblxc leaves the limits of version 2
        out without a word."""
        return frozenset(self.v1 or self.v2_controllers)

    def roots(self) -> list[Path]:
        """Return every hierarchy once."""
        return list(_distinct(tuple(self.v1.values()), self.v2))

    def has(self, controller: str) -> bool:
        """Return whether limits of this controller can be set here."""
        return controller in self.v1 or controller in self.v2_controllers


@lru_cache(8)  # each resolving asks the kernel, and a list of instances asks for each of them
def _distinct(v1: tuple[Path, ...], v2: Path | None) -> tuple[Path, ...]:
    roots = dict.fromkeys(root.resolve() for root in v1)
    if v2 is not None:
        roots[v2] = None
    return tuple(roots)


def detect(mounts: str | None = None) -> CgroupLayout:
    """Read /proc/self/mounts. An empty layout means that there are no usable control groups."""
    text = Path("/proc/self/mounts").read_text() if mounts is None else mounts
    v1: dict[str, Path] = {}
    v2: Path | None = None
    for line in text.splitlines():
        _, target, kind, options, *_ = line.split()
        if kind == "cgroup":
            for option in options.split(","):
                controller = option.removeprefix("name=")
                if controller in _V1_CONTROLLERS:
                    v1.setdefault(controller, Path(target))
        elif kind == "cgroup2" and v2 is None:
            v2 = Path(target)
    controllers: frozenset[str] = frozenset()
    if v2 is not None:
        with contextlib.suppress(OSError):
            controllers = frozenset((v2 / "cgroup.controllers").read_text().split())
        if "cgroup.controllers" in {entry.name for entry in _entries(v2)} and not v1:
            controllers |= {"freezer", "cpuacct"}  # part of the core of version 2
    return CgroupLayout(v1, v2, controllers)


def _entries(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except OSError:
        return []


def read_int(path: Path | str | None, default: int = -1) -> int:
    """Return the number in a control file; `default` if it is missing, `0` for "max"."""
    if path is None:
        return default
    try:
        text = read_small(path).strip()
    except OSError:
        return default
    if text == "max":
        return 0
    try:
        return int(text)
    except ValueError:
        return default


class Counters(Struct, frozen=True):
    """What a group used; -1 = not counted on this machine. A limit of 0 = none."""

    processes: int = -1
    memory_usage_bytes: int = -1
    memory_peak_bytes: int = -1
    memory_limit_bytes: int = 0
    swap_usage_bytes: int = -1
    swap_peak_bytes: int = -1
    cpu_ns: int = -1


_V1_NO_LIMIT_BYTES = 1 << 60


def counters(layout: CgroupLayout, path: str) -> Counters:
    """Read all counters of a group; a handful of small files. By strings: to join a Path takes longer than to read one."""
    pids = layout.directory("pids", path)
    processes = read_int(f"{pids}/pids.current") if pids else -1
    if "memory" in layout.v1:
        memory = f"{layout.v1['memory']}/{path}"
        usage = read_int(f"{memory}/memory.usage_in_bytes")
        peak = read_int(f"{memory}/memory.max_usage_in_bytes")
        with_swap = read_int(f"{memory}/memory.memsw.usage_in_bytes")
        swap_peak = read_int(f"{memory}/memory.memsw.max_usage_in_bytes")
        swap = max(0, with_swap - usage) if with_swap >= 0 else -1
        swap_peak = max(0, swap_peak - peak) if swap_peak >= 0 else -1
    elif memory_dir := layout.directory("memory", path):
        usage = read_int(f"{memory_dir}/memory.current")
        peak = read_int(f"{memory_dir}/memory.peak")
        swap = read_int(f"{memory_dir}/memory.swap.current")
        swap_peak = read_int(f"{memory_dir}/memory.swap.peak")
    else:
        usage, peak, swap, swap_peak = -1, -1, -1, -1
    return Counters(processes, usage, peak, memory_limit(layout, path), swap, swap_peak, _cpu_ns(layout, path))


def memory_limit(layout: CgroupLayout, path: str) -> int:
    """Return the hard limit of a group in bytes, 0 without one."""
    root = layout.v1.get("memory", layout.v2)
    limit = read_int(f"{root}/{path}/{memory_limit_file(layout)}", 0) if root else 0
    return 0 if limit >= _V1_NO_LIMIT_BYTES else limit


def memory_limit_file(layout: CgroupLayout) -> str:
    """Return the name of the file with a group's hard limit of memory."""
    return "memory.limit_in_bytes" if "memory" in layout.v1 else "memory.max"


def _cpu_ns(layout: CgroupLayout, path: str) -> int:
    if "cpuacct" in layout.v1:
        return read_int(f"{layout.v1['cpuacct']}/{path}/cpuacct.usage")
    if layout.v2 is not None:
        with contextlib.suppress(OSError, ValueError):
            for line in (layout.v2 / path / "cpu.stat").read_text().splitlines():
                if line.startswith("usage_usec "):
                    return int(line.split()[1]) * 1000
    return -1


def is_frozen(layout: CgroupLayout, path: str) -> bool:
    """Return whether the group is frozen (or on its way there)."""
    if "freezer" in layout.v1:
        try:
            return read_small(f"{layout.v1['freezer']}/{path}/freezer.state").strip() in {"FROZEN", "FREEZING"}
        except OSError:
            return False
    return layout.v2 is not None and read_int(layout.v2 / path / "cgroup.freeze", 0) == 1


def set_frozen(layout: CgroupLayout, path: str, frozen: bool) -> None:
    """Ask for it; `is_settled` says when it is so. Raises OSError."""
    file, word = freezer(layout, path, frozen)
    file.write_text(word)


def freezer(layout: CgroupLayout, path: str, frozen: bool) -> tuple[Path, str]:
    """Return the file by which a group is frozen, or thawed, and the word for it. Raises OSError."""
    if "freezer" in layout.v1:
        return layout.v1["freezer"] / path / "freezer.state", "FROZEN" if frozen else "THAWED"
    if layout.v2 is not None:
        return layout.v2 / path / "cgroup.freeze", "1" if frozen else "0"
    raise OSError("this machine has no freezer")


def is_settled(layout: CgroupLayout, path: str, frozen: bool) -> bool:
    """Return whether every process of the group is in the state asked for."""
    if "freezer" in layout.v1:
        wanted = "FROZEN" if frozen else "THAWED"
        return (layout.v1["freezer"] / path / "freezer.state").read_text().strip() == wanted
    if layout.v2 is None:
        return not frozen
    return f"frozen {int(frozen)}" in (layout.v2 / path / "cgroup.events").read_text()


def is_empty(layout: CgroupLayout, path: str) -> bool:
    """Return whether the kernel counts no process in a group and all below it; False also where it doesn't count."""
    pids = layout.directory("pids", path)
    if pids is not None and read_int(pids / "pids.current") == 0:
        return True
    if layout.v1 or layout.v2 is None:
        return False
    try:
        return "populated 0" in (layout.v2 / path / "cgroup.events").read_text()
    except OSError:
        return False


def end_all(layout: CgroupLayout, path: str) -> None:
    """Have the kernel end everything in a group and all below it, where it can: version 2, from Linux 5.14 on. Raises OSError."""
    file = None if layout.v2 is None else layout.v2 / path / "cgroup.kill"
    if file is not None and file.exists():
        file.write_text("1")


def end_inside(layout: CgroupLayout, path: str) -> None:
    """Kill what is in a group and all below it while some of that may end by itself: never another process with the number of one that has.
    Raises OSError."""
    for pid in processes(layout, path):
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            process = os.pidfd_open(pid)
            try:
                if _is_inside(pid, path):
                    signal.pidfd_send_signal(process, signal.SIGKILL)
            finally:
                os.close(process)


def thaw_below(layout: CgroupLayout, path: str) -> None:
    """Thaw the groups below this one, as far as they are frozen by themselves. Raises OSError.

    In version 1 even SIGKILL waits for that, and root of an instance can freeze groups of his own.
    """
    if "freezer" not in layout.v1:
        return
    groups = (group for group, below in _walk(layout.v1["freezer"] / path) if not below)
    for group in islice(groups, 1, None):
        with _gone():
            Path(f"/proc/self/fd/{group}/freezer.state").write_text("THAWED")


def _is_inside(pid: int, path: str) -> bool:
    try:
        return f"/{path}/" in Path(f"/proc/{pid}/cgroup").read_text().replace("\n", "/\n")
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:
            raise
        return True  # nobody else hides so deep


def bound(layout: CgroupLayout, path: str) -> None:
    """Let an instance make no more groups below its own than we can look through. Version 1 knows no such limit."""
    for name, most in (("cgroup.max.descendants", GROUPS_MAX), ("cgroup.max.depth", DEPTH_MAX)):
        file = None if layout.v2 is None else layout.v2 / path / name
        if file is not None and file.exists():
            file.write_text(str(most))


def processes(layout: CgroupLayout, path: str) -> Iterator[int]:
    """Yield the pids of a group and those below it, in the first hierarchy that has it. Raises OSError when it can't look everywhere.

    An instance can have made 100,000 groups: a look through those takes seconds, and is for a thread. None is taken once it has ended.
    """
    tops = [top for top in (f"{root}/{path}" for root in layout.roots()) if _may_be_there(top)]
    if not tops or is_empty(layout, path):
        return
    for top in tops:
        found = False
        for group, below in _walk(top):
            if below:
                continue
            with _gone():
                for line in Path(f"/proc/self/fd/{group}/cgroup.procs").read_text().split():
                    found = True
                    yield int(line)
        if found:
            return


async def in_thread(work: Callable[P, R], *given: P.args, **named: P.kwargs) -> R:
    """Return what a look through many groups returns. Raises what it raises."""
    return await asyncio.get_running_loop().run_in_executor(_threads, partial(work, *given, **named))


async def all_processes(layout: CgroupLayout, path: str) -> list[int]:
    """Return what `processes` yields, looked for in a thread."""
    return await in_thread(lambda: list(processes(layout, path)))


async def write_limits(layout: CgroupLayout, path: str, limits: Mapping[str, str]) -> None:
    """Write limits ("memory.max" → value) of a running instance. Raises DriverError for memory, OSError for all else, with
    the kernel's reason.

    For less memory the kernel first writes down what is too much, also into file systems of the instance's own, and whoever asks for it
    waits: that is a program, which may be left behind.
    """
    for name, value in limits.items():
        directory = layout.directory(name.partition(".")[0], path)
        if directory is not None and name.startswith("memory."):
            await _write_patiently(directory / name, value)
        elif directory is not None:
            (directory / name).write_text(value)


async def _write_patiently(file: Path, value: str) -> None:
    async def text() -> AsyncIterator[bytes]:
        yield value.encode()

    try:
        async with asyncio.timeout(MEMORY_S):
            await feed(text(), "tee", str(file))
    except TimeoutError:
        raise DriverError(f"The kernel did not take {value} for {file.name} within {MEMORY_S:.0f} s") from None


def remove(layout: CgroupLayout, path: str, *, kill: bool = False, deadline_s: float = 2.0) -> list[str]:
    """Remove the group everywhere, children first; return what could not be removed. Blocking: a few ms.

    `kill` ends processes that are left (their monitor is dead). Only empty groups can vanish.
    """
    _checked(path)
    until = time.monotonic() + deadline_s
    while True:
        if kill:
            with contextlib.suppress(OSError):  # what can't be looked through can't be removed, either
                for pid in processes(layout, path):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                thaw_below(layout, path)
        left = [str(root / path) for root in layout.roots() if not _remove_tree(root / path)]
        if not left or time.monotonic() > until:
            return left
        time.sleep(0.002)


def remove_if_empty(layout: CgroupLayout, path: str) -> None:
    """Remove a group where nothing is left: itself and the empty `lxc.pivot` that liblxc makes below pivots."""
    _checked(path)
    for root in layout.roots():
        for directory in (root / path / "lxc.pivot", root / path):
            with contextlib.suppress(OSError):
                directory.rmdir()


def _checked(path: str) -> None:
    if not path or path.startswith("/") or ".." in path.split("/"):
        raise ValueError(f"unsafe control group {path!r}")


def _remove_tree(directory: Path) -> bool:
    with contextlib.suppress(OSError):
        for group, below in _walk(directory):
            if below:
                with contextlib.suppress(OSError):
                    os.rmdir(below, dir_fd=group)
        directory.rmdir()
    return not directory.exists()


def _may_be_there(group: str) -> bool:
    """Lists ask for each instance that doesn't run, in up to ten hierarchies."""
    try:
        os.stat(group)  # noqa: PTH116 - paths are slow to make
    except FileNotFoundError:
        return False
    except OSError:
        return True  # whoever looks there says what is wrong
    return True


def _walk(top: Path | str) -> Iterator[tuple[int, str]]:
    """Go through a group and all below it: yield (its descriptor, "") on the way down, and on the way back (that of the one above, its name).

    Root of an instance may make thousands of groups within each other: too deep for a recursion, with paths that are longer than the kernel
    takes. What he hid there would live on.
    """
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
    here = -1
    with _gone():
        here = os.open(top, flags)
    if here < 0:
        return
    try:
        yield here, ""
        way = [("", _inner(here))]  # names from the top to here, each with what is still to be seen in it
        while way:
            name, inner = way[-1]
            if inner:
                below = inner.pop()
                there = -1
                with _gone():
                    there = os.open(below, flags, dir_fd=here)
                if there < 0:
                    continue
                os.close(here)
                here = there
                yield here, ""
                way.append((below, _inner(here)))
                continue
            way.pop()
            if way:
                there = os.open("..", flags, dir_fd=here)
                os.close(here)
                here = there
                yield here, name
    finally:
        os.close(here)


def _inner(group: int) -> list[str]:
    found: list[str] = []
    with _gone(), os.scandir(group) as entries:
        found += [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
    return found


@contextlib.contextmanager
def _gone() -> Iterator[None]:
    """A group may vanish while it is looked at, and threads are listed above theirs. Whatever else goes wrong would hide processes."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENODEV, errno.EOPNOTSUPP):
            raise
