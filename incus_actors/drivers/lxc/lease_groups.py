"""The control groups around those of containers under a lease: only the guard thaws them (docs/ha.md 4).

Owns their making, their end, and the killing of what is frozen in them. Used by the lxc driver and by actors/leases/keeper.py; must
never thaw a group in which anything could go on.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from incus_actors import lazy
from incus_actors.drivers import cgroups
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.guard import GuardedNic
from incus_actors.drivers.lxc.guard_process import table
from incus_actors.model.network_values import interface_name

with lazy.imports():
    from incus_actors.drivers.lxc import config
    from incus_actors.drivers.lxc.nics import Nic, nics_of, noted

if TYPE_CHECKING:
    from incus_actors.drivers.lxc.host import LxcHost

END_S: Final = 10.0
STUBBORN_S: Final = 1.0  #: who can be frozen is within milliseconds
_PREFIX: Final = "g-"


class LeaseGroups:
    """`directory`: where the guard of this daemon has its socket; `table`: the name of its nftables table."""

    def __init__(self, host: LxcHost) -> None:
        self._host = host
        self.directory = host.lxc_path
        self.table = table(host.lxc_path)

    def _group(self, disk_name: str) -> str:
        return config.lease_group(self._host.projects.above(disk_name), disk_name)

    def _freezer(self, disk_name: str) -> Path | None:
        return self._host.layout.directory("freezer", self._group(disk_name))

    def file(self, disk_name: str) -> Path:
        """Return the file by which the guard freezes an instance. Raises DriverError where there is no freezer."""
        directory = self._freezer(disk_name)
        if directory is None:
            raise DriverError("This machine has no freezer for control groups")
        return directory / ("freezer.state" if "freezer" in self._host.layout.v1 else "cgroup.freeze")

    def has(self, disk_name: str) -> bool:
        """Return whether an instance is, or is about to be, under a lease."""
        directory = self._freezer(disk_name)
        return directory is not None and directory.is_dir()

    def there(self) -> list[str]:
        """Return the names of all that have such a group."""
        names: list[str] = []
        for above in (self._host.parent, *self._host.projects.there()):
            directory = self._host.layout.directory("freezer", above)
            if directory is not None and directory.is_dir():
                names += [path.name for path in directory.iterdir()]
        return sorted(name.removeprefix(_PREFIX) for name in names if name.startswith(_PREFIX))

    def make(self, spec: InstanceSpec) -> None:
        """Have the group, frozen if it is new: whatever is started in it runs only when the guard says so. Raises DriverError."""
        self._host.projects.make(spec)
        disk_name = spec.disk_name
        file = self.file(disk_name)
        try:
            file.parent.parent.mkdir(parents=True, exist_ok=True)
            file.parent.mkdir()
            cgroups.set_frozen(self._host.layout, self._group(disk_name), True)
        except FileExistsError:
            return
        except OSError as error:
            raise DriverError(f"The control group of {disk_name} can't be made: {error.strerror}") from error

    def is_frozen(self, disk_name: str) -> bool:
        """Return whether the guard has frozen an instance."""
        return self.has(disk_name) and cgroups.is_frozen(self._host.layout, self._group(disk_name))

    async def kill(self, disk_name: str) -> None:
        """End every process of a frozen instance without letting it do anything more: the signal is there before the thaw.

        Raises DriverError.
        """
        layout, group = self._host.layout, self._group(disk_name)
        killed = False
        try:
            async with asyncio.timeout(END_S):
                while not cgroups.is_empty(layout, group):
                    await self._stand_still(group)
                    # Only now: the number of one that ended before could be another process of the host; and who goes from group to group
                    # could be missed
                    found = await cgroups.all_processes(layout, group)
                    cgroups.end_all(layout, group)
                    for pid in found:
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(pid, signal.SIGKILL)
                    if found:
                        await cgroups.in_thread(cgroups.thaw_below, layout, group)
                    if found or killed:
                        cgroups.set_frozen(layout, group, False)
                    if not found:
                        return
                    killed = True
                    await asyncio.sleep(0.005)
        except (OSError, TimeoutError) as error:
            if isinstance(error, FileNotFoundError) and not self.has(disk_name):
                return  # the group has gone: nobody is left in it
            raise DriverError(f"{disk_name} can't be killed: {str(error) or 'timed out'}") from error

    async def _stand_still(self, group: str) -> None:
        """Freeze a group; return when nothing in it runs. Who waits for a file system of the instance's own can't be frozen, as that one stands
        still already: he is killed. Raises OSError."""
        layout, asked_s = self._host.layout, time.monotonic()
        cgroups.set_frozen(layout, group, True)
        while not cgroups.is_settled(layout, group, True):
            if time.monotonic() - asked_s > STUBBORN_S:
                asked_s = time.monotonic()
                await cgroups.in_thread(cgroups.end_inside, layout, group)
            await asyncio.sleep(0.002)

    async def remove(self, disk_name: str) -> None:
        """Remove the group of an instance that has ended. Raises DriverError if something is left in it."""
        if self.has(disk_name):
            group = self._group(disk_name)
            left = await cgroups.in_thread(cgroups.remove, self._host.layout, group, kill=False)
            if left:
                raise DriverError(f"Control groups of {disk_name} could not be removed: {', '.join(left)}")

    def nics(self, spec: InstanceSpec) -> tuple[GuardedNic, ...]:
        """Return the nics that were made for an instance, also after its start or by a daemon before us: `spec` only says which it is."""
        return _guarded(noted(spec).values())

    def nics_wanted(self, spec: InstanceSpec) -> tuple[GuardedNic, ...]:
        """Return the nics that an instance has once it is as `spec` says. Raises DriverError for one that can't be made."""
        return _guarded(nics_of(spec).values())


def _guarded(nics: Iterable[Nic]) -> tuple[GuardedNic, ...]:
    found = []
    for nic in nics:
        if nic["nictype"] in config.PAIRED:
            found.append(GuardedNic(nic["host_name"]))
        elif nic["nictype"] == "macvlan" and "hwaddr" in nic and _is_interface(nic["parent"]):
            found.append(GuardedNic(nic["parent"], nic["hwaddr"]))
    return tuple(found)


def _is_interface(name: str) -> bool:
    try:
        interface_name(name)
    except ValueError:
        return False
    return True
