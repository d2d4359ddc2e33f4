"""The control group around the containers of a restricted project that limits its memory.

The kernel charges memory to whoever wrote it, also after his group is gone: what one container hands to another (a memfd, through a
socket in a shared volume) would count for nobody once the writer has stopped. Here it goes on counting for the project, which has on each member
what its containers there may have together. Used by host.py and driver.py; must never remove such a group while any container could hold memory that is charged to it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from weakref import WeakValueDictionary

from incus_actors import lazy
from incus_actors.drivers import cgroups, processes
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.drivers import measured
    from incus_actors.drivers.limits import parse_memory_bytes
    from incus_actors.drivers.lxc.running import RunningContainer

PREFIX = "p-"
BESIDE_BYTES = 32 << 20  #: for helpers, and for what the kernel keeps of groups that are gone
SHRINK_AFTER_S = 2.0
KILLED = "killed: its project holds more memory on this member than its running containers may have together"

log = logging.getLogger(__name__)


class ProjectGroups:
    """`parent`: the control group above all of one daemon; `running`: the containers that its driver knows."""

    def __init__(self, layout: cgroups.CgroupLayout, parent: str, running: Mapping[Path, RunningContainer]) -> None:
        self._layout = layout
        self._parent = parent
        self._memory = layout.directory("memory", "")
        self._freezer = layout.directory("freezer", "")
        self._running = running
        self._coming: list[InstanceSpec] = []
        self._shrinking: dict[str, asyncio.Task[None]] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def above(self, disk_name: str) -> str:
        """Return the group in which those of an instance are made. One that began before its project had a group stays where it is."""
        group = self._of(disk_name.rpartition("_")[0] or "default")
        if not self._is_there(group):
            return self._parent
        earlier = (f"{self._memory}/{self._parent}/c-{disk_name}", f"{self._freezer}/{self._parent}/g-{disk_name}")
        return self._parent if any(os.access(path, os.F_OK) for path in earlier) else group

    def there(self) -> list[str]:
        """Return the groups of all projects that have one."""
        if self._memory is None or not self._is_there(self._parent):
            return []
        return [f"{self._parent}/{group.name}" for group in (self._memory / self._parent).glob(f"{PREFIX}*")]

    def make(self, spec: InstanceSpec) -> None:
        """Have the group, if the project of an instance that is about to start needs one. Raises DriverError."""
        if spec.project_memory_bytes and self._memory is not None:
            try:
                (self._memory / self._of(spec.project)).mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise DriverError(f"The control group of {spec.project} can't be made: {error.strerror}") from error

    @asynccontextmanager
    async def room_for(self, spec: InstanceSpec) -> AsyncIterator[None]:
        """Start a container in this block, or give it other limits: its project's group has room for what it gets. Raises DriverError."""
        self._coming.append(spec)
        try:
            await self.grow(spec)
            yield
        finally:
            self._coming.remove(spec)
            self.shrink_soon(spec.project)

    async def grow(self, spec: InstanceSpec) -> None:
        """Give the group of an instance's project what its containers need, within the limit that the project has now. Raises DriverError."""
        project, most = spec.project, spec.project_memory_bytes
        if not self._has_limit_file(project):
            return
        async with self._locks.setdefault(project, asyncio.Lock()):
            now = self._limit(self._of(project))
            wanted = min(_in_pages(most), max(now, self._needed(project) or _in_pages(most)))
            if wanted != now and not await self._write(project, wanted):
                raise DriverError(
                    f'The instances of project "{project}" hold more memory here than its limits.memory allows',
                    remedy="stop some of them",
                )

    def shrink_soon(self, project: str) -> None:
        """Take from a project's group what its containers need no more. Not at once: the kernel frees a tmpfs after its container has gone,
        and one that restarts shall find its files in the cache."""
        if project not in self._shrinking and self._has_limit_file(project):
            self._shrinking[project] = spawn(self._shrink(project), name=f"memory of project {project}")

    async def close(self) -> None:
        """Shrink nothing any more."""
        tasks = list(self._shrinking.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._shrinking.clear()

    async def _shrink(self, project: str) -> None:
        """Version 2 takes any limit, and kills processes until it holds. Version 1 refuses one that is too low, and leaves that to us."""
        group, was_over = self._of(project), False
        try:
            while 0 < self._needed(project) < self._limit(group):
                await asyncio.sleep(SHRINK_AFTER_S)
                async with self._locks.setdefault(project, asyncio.Lock()):
                    needed = self._needed(project)
                    refused = 0 < needed < self._limit(group) and not await self._write(project, needed)
                    is_over = refused and 0 < self._needed(project) < measured.held_bytes(self._layout, group)
                    if is_over and was_over:
                        await self._end_one(project)
                    was_over = is_over and not was_over
        finally:
            del self._shrinking[project]

    async def _end_one(self, project: str) -> None:
        """Nobody can tell who holds it: most likely one with a disk that others have, too."""
        inside = [one for one in self._running.values() if one.group.startswith(f"{self._of(project)}/")]
        if victim := max(inside, key=lambda one: (_has_more_disks(one.spec), one.init.started_at), default=None):
            log.warning("%s is %s", victim.spec.disk_name, KILLED)
            victim.signal_init(signal.SIGKILL)
            with suppress(OSError):  # it has ended
                cgroups.set_frozen(self._layout, victim.group, False)
            await asyncio.to_thread(_tell, victim.spec)

    def _needed(self, project: str) -> int:
        """Return the bytes that a project's containers may have here together; 0 without any, or with one that has no limit. The kernel
        is asked: a daemon that has just begun doesn't know them all."""
        above, limits = self._of(project), dict[str, int]()
        with suppress(FileNotFoundError):
            names = os.listdir(f"{self._memory}/{above}")  # noqa: PTH208 - paths are slow to make
            for name in (name for name in names if name.startswith(("c-", "g-"))):
                group = f"{above}/{name}" if name.startswith("c-") else f"{above}/{name}/c-{name[2:]}"
                limit = self._limit(group)
                if not cgroups.is_empty(self._layout, group) and self._is_there(group):
                    limits[name[2:]] = limit
        for spec in self._coming:
            if spec.project == project:
                asked = parse_memory_bytes(spec.config.get("limits.memory") or "0", processes.memory_total_bytes())
                limits[spec.disk_name] = asked and max(_in_pages(asked), limits.get(spec.disk_name, 0))
        return sum(limits.values()) + BESIDE_BYTES if limits and all(limits.values()) else 0

    async def _write(self, project: str, limit_bytes: int) -> bool:
        """Return whether the kernel has taken a limit; 0 is none."""
        name, first = cgroups.memory_limit_file(self._layout), "memory" in self._layout.v1
        names = (name, "memory.kmem.tcp.limit_in_bytes") if first else (name,)  # that counts buffers of sockets apart
        files = dict.fromkeys(names, str(limit_bytes or (-1 if first else "max")))
        try:
            await cgroups.write_limits(self._layout, self._of(project), files)
        except DriverError as error:
            log.info("project %s doesn't fit into %d bytes: %s", project, limit_bytes, error)
            return False
        return True

    def _limit(self, group: str) -> int:
        return cgroups.memory_limit(self._layout, group)

    def _has_limit_file(self, project: str) -> bool:
        """In version 2 it comes with the first container."""
        return self._is_there(f"{self._of(project)}/{cgroups.memory_limit_file(self._layout)}")

    def _of(self, project: str) -> str:
        return f"{self._parent}/{PREFIX}{project}"

    def _is_there(self, path: str) -> bool:
        return self._memory is not None and os.access(f"{self._memory}/{path}", os.F_OK)


def _tell(spec: InstanceSpec) -> None:
    """Say why where its tenant looks: `incus info --show-log`."""
    with suppress(OSError), spec.log_file.open("a") as file:  # it may be deleted by now; the daemon's log has it, too
        file.write(f"incus-actors {spec.name} {time.strftime('%Y%m%d%H%M%S', time.gmtime())} ERROR {KILLED}\n")


def _in_pages(size_bytes: int) -> int:
    return size_bytes + -size_bytes % os.sysconf("SC_PAGESIZE")


def _has_more_disks(spec: InstanceSpec) -> bool:
    return any(device.get("type") == "disk" and device.get("path") != "/" for device in spec.devices.values())
