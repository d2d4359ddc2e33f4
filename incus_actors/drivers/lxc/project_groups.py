"""The control group around the containers of a restricted project that limits its memory.

The kernel charges memory to whoever wrote it, also after his group is gone: what one container hands to another (a memfd, through a
socket in a shared volume) would count for nobody once the writer has stopped. Here it goes on counting for the project. Used by host.py;
must never remove such a group while any container could hold memory that is charged to it.
"""

from __future__ import annotations

import os

from incus_actors.drivers import cgroups
from incus_actors.drivers.base import DriverError, InstanceSpec

PREFIX = "p-"


class ProjectGroups:
    """`parent`: the control group above all of one daemon."""

    def __init__(self, layout: cgroups.CgroupLayout, parent: str) -> None:
        self._layout = layout
        self._parent = parent
        self._memory = layout.directory("memory", "")
        self._freezer = layout.directory("freezer", "")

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

    async def limit(self, spec: InstanceSpec) -> None:
        """Give the group of an instance's project the limit that this has now. Raises DriverError."""
        group, name = self._of(spec.project), cgroups.memory_limit_file(self._layout)
        # In version 2 the file comes with the first container
        if not self._is_there(f"{group}/{name}"):
            return
        page = os.sysconf("SC_PAGESIZE")
        wanted = -(-spec.project_memory_bytes // page) * page
        if cgroups.counters(self._layout, group).memory_limit_bytes != wanted:
            first = "memory" in self._layout.v1  # that version counts buffers of sockets apart
            names = ("memory.kmem.tcp.limit_in_bytes", name) if first else (name,)
            try:
                await cgroups.write_limits(
                    self._layout, group, dict.fromkeys(names, str(wanted or (-1 if first else "max")))
                )
            except DriverError as error:
                raise DriverError(
                    f'The instances of project "{spec.project}" hold more memory here than its limits.memory allows',
                    remedy="stop some of them",
                ) from error

    def _of(self, project: str) -> str:
        return f"{self._parent}/{PREFIX}{project}"

    def _is_there(self, path: str) -> bool:
        return self._memory is not None and os.access(f"{self._memory}/{path}", os.F_OK)
