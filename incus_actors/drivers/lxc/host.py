"""What the lxc driver knows of and does to this machine: control groups, ids, devices, the shared directories.

Owns the parent control group of one daemon and liblxc's path under /run. Called by drivers/lxc/driver.py only; must
never touch a group of another daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Mapping
from itertools import product
from pathlib import Path

from incus_actors import lazy
from incus_actors.drivers import cgroups, idmap, processes
from incus_actors.drivers.base import DriverError, InstanceSpec, RunState, RunStatus
from incus_actors.drivers.child import Child, run_helper
from incus_actors.drivers.commands import program, run
from incus_actors.drivers.lxc.guard_process import run_directory
from incus_actors.drivers.lxc.project_groups import ProjectGroups
from incus_actors.drivers.rootfs import RootfsOwners
from incus_actors.errors import BadRequestError

with lazy.imports():
    from incus_actors.drivers import measured
    from incus_actors.drivers.limits import Machine, changed_files, cpu_time_ns
    from incus_actors.drivers.lxc import nodes as lxc_nodes
    from incus_actors.drivers.lxc.config import (
        LxcMachine,
        container_group,
        files_group,
        lease_group,
        monitor_group,
        nic_parent,
        seccomp_file,
        usual_rules,
    )
    from incus_actors.drivers.lxc.running import RunningContainer
    from incus_actors.drivers.measured import FileSystem, Measured
    from incus_actors.drivers.networks.links import links, look

_CONTROLLERS = ("cpu", "cpuset", "memory", "devices", "pids", "blkio", "io", "hugetlb")
_FREEZE_S = 10.0
_KILL_S = 30.0
_STUBBORN_S = 0.5  #: who is still there after this may have frozen a part of himself
_THAW = 'cat >/dev/null; printf %s "$1" >"$2"'
_MODULE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}")
_WRITERS = ".incus-files"
_LOCKS = Path("/run/lxc/lock")

log = logging.getLogger(__name__)


class LxcHost:
    """One per driver. `parent`: the control group above all of ours; `lxc_path`: liblxc's name space."""

    def __init__(self, directory: Path) -> None:
        # liblxc wants its path to be passable for root of the instance; ours need not be, and /run always is.
        self.lxc_path = run_directory(directory)
        self.parent = f"incus-actors-{self.lxc_path.name}"  # several daemons on one machine must not meet
        self.layout = cgroups.detect()
        self.running: dict[Path, RunningContainer] = {}  #: by their directories
        self.projects = ProjectGroups(self.layout, self.parent, self.running)
        self.owners = RootfsOwners()
        self.starts: list[Path] = []  #: the directories of the instances that start just now

    def require_containers(self, extension: Path | None) -> Path:
        """Return `extension`, the directory of liblxc's binding, if containers can run here. Raises DriverError with what is missing."""
        if os.geteuid() != 0:
            raise DriverError("system containers need root")
        if extension is None:
            raise DriverError("the Python binding of liblxc is not installed (pip install incus-actors[lxc])")
        if not self.layout.roots():
            raise DriverError("no control groups are mounted under /sys/fs/cgroup")
        if not Path("/proc/self/ns/user").exists():
            raise DriverError("this kernel has no user namespaces")
        idmap.default_idmap()
        return extension

    def group(self, spec: InstanceSpec) -> str:
        """Return the control group of an instance's processes: within that of its lease, if it is under one."""
        above = self.projects.above(spec.disk_name)
        outer = lease_group(above, spec.disk_name)
        freezer = self.layout.directory("freezer", outer)
        leased = freezer is not None and freezer.is_dir()
        return container_group(outer if leased else above, spec)

    def groups(self) -> frozenset[str]:
        """Return the names, as on disk, of the instances that have a control group of any kind."""
        found: set[str] = set()
        for root, above in product(self.layout.roots(), [self.parent, *self.projects.there()]):
            with contextlib.suppress(FileNotFoundError):
                found.update(group.name for group in (root / above).iterdir())
        return frozenset(name[2:] for name in found if name.startswith(("c-", "f-", "g-", "m-")))

    async def state_of(self, running: RunningContainer) -> RunState:
        """Return what the control groups, /proc and the network namespace say."""
        network = await running.interfaces()
        used = cgroups.counters(self.layout, running.group)
        count = used.processes
        if count < 0:
            count = len(await cgroups.all_processes(self.layout, running.group))
        return RunState(
            status=RunStatus.FROZEN if self.is_paused(running) else RunStatus.RUNNING,
            init_pid=running.init.pid,
            started_at=running.init.started_at,
            processes=count,
            memory_usage_bytes=used.memory_usage_bytes,
            memory_peak_bytes=used.memory_peak_bytes,
            memory_total_bytes=used.memory_limit_bytes or processes.memory_total_bytes(),
            swap_usage_bytes=used.swap_usage_bytes,
            swap_peak_bytes=used.swap_peak_bytes,
            cpu_ns=used.cpu_ns,
            cpu_allocated_ns=_cpu_time_ns(running.spec),
            network=network,
        )

    async def measured(self, running: RunningContainer, root: FileSystem | None) -> Measured:
        """Return what a running container uses, in detail."""
        state = await self.state_of(running)
        return measured.of_group(self.layout, running.group, state, len(processes.online_cpus()), root)

    async def set_frozen(self, running: RunningContainer, frozen: bool) -> None:
        """Freeze or thaw and wait until it is so. Raises DriverError (then it is thawed again)."""
        try:
            cgroups.set_frozen(self.layout, running.group, frozen)
            async with asyncio.timeout(_FREEZE_S):
                while not cgroups.is_settled(self.layout, running.group, frozen):  # noqa: ASYNC110
                    await asyncio.sleep(0.005)  # sysfs tells no one
        except (OSError, TimeoutError) as error:
            if frozen:
                with contextlib.suppress(OSError):
                    cgroups.set_frozen(self.layout, running.group, False)
            word = "freeze" if frozen else "unfreeze"
            raise DriverError(f"Failed to {word} the instance: {str(error) or 'timed out'}") from error

    async def kill(self, running: RunningContainer) -> None:
        """Kill it; return when it has ended, or after _KILL_S. Raises DriverError."""
        running.signal_init(signal.SIGKILL)
        until = time.monotonic() + _KILL_S
        while not (await asyncio.wait([running.ended], timeout=_STUBBORN_S))[0] and time.monotonic() < until:
            try:
                await cgroups.in_thread(cgroups.thaw_below, self.layout, running.group)
            except OSError as error:
                raise DriverError(f"Failed to unfreeze the instance: {error}") from error

    def is_paused(self, running: RunningContainer) -> bool:
        """Return whether somebody has frozen it."""
        return not running.still and cgroups.is_frozen(self.layout, running.group)

    @contextlib.asynccontextmanager
    async def still(self, running: RunningContainer) -> AsyncIterator[None]:
        """Keep it frozen for the length of the block. A program waits for the end of a pipe of ours, and lets it go on: also when we have been
        killed meanwhile. Raises DriverError."""
        file, word = cgroups.freezer(self.layout, running.group, False)
        theirs, ours = os.pipe()
        with os.fdopen(ours, "wb", 0) as until, os.fdopen(theirs, "rb", 0) as waiting:
            thaw = Child(program(("sh", "-c", _THAW, "sh", word, str(file))), stdin=waiting, stderr=subprocess.DEVNULL)
            running.still = True
            try:
                await self.set_frozen(running, True)
                yield
            finally:
                until.close()
                with contextlib.suppress(OSError):  # it may have ended
                    cgroups.set_frozen(self.layout, running.group, False)
                try:
                    await thaw.end(_FREEZE_S)
                finally:
                    running.still = False  # also if we are cancelled here

    @contextlib.asynccontextmanager
    async def starting(self, spec: InstanceSpec) -> AsyncIterator[None]:
        """Make what instances share, and keep it while one of them starts: the end of another must not remove it. Raises DriverError."""
        self.starts.append(spec.instance_dir)
        try:
            self.lxc_path.mkdir(mode=0o711, parents=True, exist_ok=True)
            self.lxc_path.chmod(0o711)  # as liblxc makes it, root of an unprivileged instance could not pass
            async with self.projects.room_for(spec):
                yield
        finally:
            self.starts.remove(spec.instance_dir)

    def remove_empty(self) -> None:
        """Remove what the last instance leaves: the parent group and liblxc's directories, if empty."""
        if self.starts:
            return
        projects = self.projects.there()
        if projects and self.groups():
            return
        for group in (*projects, f"{self.parent}/pivot", self.parent):
            cgroups.remove_if_empty(self.layout, group)
        for empty in (_LOCKS / str(self.lxc_path).lstrip("/"), self.lxc_path):
            with contextlib.suppress(OSError):
                empty.rmdir()

    def machine(self) -> Machine:
        """Return what limits are measured against."""
        layout = self.layout
        usable = layout.limiting()
        versions = {name: 1 if layout.v1 else 2 for name in _CONTROLLERS if name in usable}
        if not layout.v1 and layout.v2 is not None:
            versions["devices"] = 2  # by BPF, no controller file
        weighs_io = (layout.v1["blkio"] / "blkio.weight").exists() if "blkio" in layout.v1 else layout.has("io")
        return Machine(
            processes.memory_total_bytes(),
            processes.online_cpus(),
            versions,
            processes.numa_nodes(),
            weighs_io,
        )

    async def facts(self, spec: InstanceSpec) -> LxcMachine:
        """Return what the configuration of this instance depends on."""
        idmapped_mounts = not spec.privileged and await self.owners.idmapped_mounts(spec.volume_dir)
        self.projects.make(spec)
        group = self.group(spec)
        return LxcMachine(
            machine=self.machine(),
            idmap=() if spec.privileged else idmap.default_idmap(),
            idmapped_mounts=idmapped_mounts,
            cgroup_parent=self.parent,
            group=group,
            seccomp_file=seccomp_file(spec),
            post_stop_hook=spec.instance_dir / "post-stop",
            delegating=self._delegating(group),
            device_rules=tuple(lxc_nodes.rules(spec)),
        )

    def _delegating(self, group: str) -> tuple[Path, ...]:
        """One hierarchy without controllers stays its own, for systemd: that of version 2 if there is one, where `cgroups.bound` holds."""
        v1 = {root / group for name, root in self.layout.v1.items() if name != "systemd" or self.layout.v2}
        v2 = () if self.layout.v2 is None else (self.layout.v2 / group / "cgroup.subtree_control",)
        return (*sorted(v1), *v2)

    async def permit(self, running: RunningContainer, spec: InstanceSpec, extension: Path | None) -> None:
        """Let a running container's group use the device nodes of `spec`, and no others of before. Raises DriverError."""
        (certain, old), new = lxc_nodes.noted(spec), set(lxc_nodes.rules(spec))
        if certain == old == new:
            return
        lxc_nodes.note(spec, certain & new, old | new)
        gone = old.difference(new, usual_rules(spec))
        for name, changed in (("devices.deny", sorted(gone)), ("devices.allow", sorted(new - certain))):
            for rule in changed:
                directory = self.layout.directory("devices", running.group)
                if directory is None:  # the unified hierarchy: liblxc exchanges its BPF program
                    fields = [("name", spec.disk_name), ("path", str(self.lxc_path)), ("item", f"{name}={rule}")]
                    await run_helper("lxc_helper", ["permit", str(extension)], fields)
                    continue
                try:
                    (directory / name).write_text(rule)
                except OSError as error:
                    raise DriverError(f"Failed to change {name} of {spec.name}: {error.strerror}") from error
        lxc_nodes.note(spec, new)

    def files_memory(self, spec: InstanceSpec) -> Path | None:
        """Return the file by which a helper that must outlast a container enters a group beside it, with as much memory: what it writes into a pipe there
        is charged to the writer. None if that isn't in a restricted project, or has no limit. Raises DriverError."""
        if not spec.restricted:
            return None
        group = self._files_group(spec)
        directory = self.layout.directory("memory", group)
        limit = cgroups.memory_limit(self.layout, self.group(spec))
        if directory is None or not limit:
            return None
        try:
            directory.mkdir(exist_ok=True)
            if not cgroups.memory_limit(self.layout, group):  # it is new
                (directory / cgroups.memory_limit_file(self.layout)).write_text(str(limit))
        except OSError as error:
            raise DriverError(f"The memory for the files of {spec.name} can't be limited: {error}") from error
        return directory / "cgroup.procs"

    def writers_memory(self, running: RunningContainer, spec: InstanceSpec) -> Path | None:
        """Return the same for a helper that writes files, but of a group within the container's: what it puts into a tmpfs there counts as that one's own.
        In version 2 it would stand still in a paused container, and stays beside it. Raises DriverError."""
        directory = self.layout.directory("memory", f"{running.group}/{_WRITERS}")
        if not spec.restricted or directory is None or (not self.layout.v1 and self.is_paused(running)):
            return self.files_memory(spec)
        try:
            directory.mkdir(exist_ok=True)
        except FileNotFoundError as error:
            raise BadRequestError("The instance is stopping") from error
        except OSError as error:
            raise DriverError(f"The memory for the files of {spec.name} can't be limited: {error}") from error
        return directory / "cgroup.procs"

    async def write_limits(self, running: RunningContainer, files: Mapping[str, str]) -> None:
        """Write limits of a running container; that of its memory holds for `files_memory`, too. Raises DriverError, OSError."""
        group, name = self._files_group(running.spec), cgroups.memory_limit_file(self.layout)
        directory = self.layout.directory("memory", group)
        if name in files and directory is not None and directory.is_dir():
            await cgroups.write_limits(self.layout, group, {name: files[name]})
            used = cgroups.counters(self.layout, group)
            if 0 < used.memory_limit_bytes < used.memory_usage_bytes:  # version 2 takes such a limit
                raise DriverError("files that were pushed into its memory need more")
        await cgroups.write_limits(self.layout, running.group, files)

    async def change_limits(self, running: RunningContainer, spec: InstanceSpec) -> None:
        """Give a running container the limits of `spec`, or leave it its own. Raises DriverError."""
        files = changed_files(running.spec.config, spec.config, self.machine(), spec.disk_name)
        async with self.projects.room_for(spec):
            try:
                await self.write_limits(running, files)
            except (OSError, DriverError) as error:
                log.warning("%s: its limits can't be written: %s", spec.name, error)
                await self._take_limits_back(running, spec)
                raise DriverError("setting cgroup item for the container failed") from error

    async def _take_limits_back(self, running: RunningContainer, refused: InstanceSpec) -> None:
        """Give a running container the limits that it had before some of `refused` were written. Each by itself: the one that the kernel has
        refused may be refused again."""
        files = changed_files(refused.config, running.spec.config, self.machine(), refused.disk_name)
        for name, value in files.items():
            try:
                await self.write_limits(running, {name: value})
            except (OSError, DriverError) as error:
                log.warning("%s: %s can't be as it was: %s", refused.name, name, error)

    def _files_group(self, spec: InstanceSpec) -> str:
        return files_group(self.projects.above(spec.disk_name), spec)

    async def remove_groups(self, spec: InstanceSpec, *, kill: bool = False) -> None:
        """Remove the groups of an instance that does not run. Raises DriverError if the kernel will not."""
        of_files = {self._files_group(spec), files_group(self.parent, spec)}  # also from before its project had a group
        groups = (self.group(spec), monitor_group(self.parent, spec), *of_files)
        if not any(os.access(f"{root}/{group}", os.F_OK) for root in self.layout.roots() for group in groups):
            return
        for group in groups:
            left = await cgroups.in_thread(cgroups.remove, self.layout, group, kill=kill or group in of_files)
            if left:
                raise DriverError(f"Control groups of {spec.name} could not be removed: {', '.join(left)}")


def _cpu_time_ns(spec: InstanceSpec) -> int:
    """Return how much CPU time a running instance may use in a second; asked for each in every list."""
    nodes = processes.numa_nodes() if spec.config.get("limits.cpu.nodes") else {}
    return cpu_time_ns(spec.config, Machine(0, processes.online_cpus(), {"cpuset": 1}, nodes), spec.disk_name)


async def load_modules(wanted: str) -> None:
    """Have the kernel load the modules of `linux.kernel_modules`. Raises DriverError at the first that can't be."""
    for name in filter(None, (part.strip() for part in wanted.split(","))):
        if not _MODULE.fullmatch(name):
            raise DriverError(f"Failed to load kernel module '{name}': no module has such a name")
        if (Path("/sys/module") / name.replace("-", "_")).exists():
            continue
        try:
            await run("modprobe", "-b", "--", name)
        except DriverError as error:
            raise DriverError(f"Failed to load kernel module '{name}': {error}") from error


def find_init(layout: cgroups.CgroupLayout, group: str) -> int:
    """Return the host pid of the group's init (pid 1 exactly one namespace below us), 0 if there is none."""
    for pid in cgroups.processes(layout, group):
        if processes.pid_inside(pid)[1:] == (1,) and processes.identity_of(pid) is not None:
            return pid
    return 0


async def require_parents(spec: InstanceSpec) -> None:
    """Raise DriverError if a nic's parent interface is missing; asks the kernel, since /sys may show another network
    namespace."""
    if not any(device.get("type") == "nic" for device in spec.devices.values()):
        return
    await look()
    there = {link.name for link in links()}
    for name, device in sorted(spec.devices.items()):
        parent = nic_parent(device) if device.get("type") == "nic" else ""
        if parent and parent not in there:
            mark = '"' if device.get("nictype") == "bridged" else "'"  # as Incus has it
            raise DriverError(f'Failed to start device "{name}": Parent device {mark}{parent}{mark} doesn\'t exist')
