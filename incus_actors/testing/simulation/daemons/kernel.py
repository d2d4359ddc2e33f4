"""What a machine's kernel does for containers: control groups and their freezer, signals, the table that cuts networks, and the guard's process.

Owns which containers execute and whose frames pass. The guard itself, the daemon's way to it and LeaseGroups are the product's: outside.py leads
their system calls here. Must never freeze, thaw or kill anything unless it is told to.
"""

from __future__ import annotations

import asyncio
import errno
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, cast
from unittest.mock import patch

from msgspec import Struct

from incus_actors.drivers.base import DriverError, DriverInfo, InstanceBusyError, InstanceSpec, RunState, RunStatus
from incus_actors.drivers.cgroups import CgroupLayout
from incus_actors.drivers.guard import Guard, GuardedNic
from incus_actors.drivers.lxc.guard_process import GUARDED
from incus_actors.drivers.lxc.host import LxcHost
from incus_actors.drivers.lxc.lease_groups import LeaseGroups
from incus_actors.drivers.lxc.project_groups import ProjectGroups
from incus_actors.testing.simulation.daemons.disks import Volume
from incus_actors.testing.simulation.daemons.loop import CURRENT, Process

with patch.object(sys, "path", [*sys.path]):  # it is a program, and puts its own folder first
    from incus_actors.drivers.helpers import guard as program

if TYPE_CHECKING:
    from incus_actors.testing.simulation.daemons.machine import Machine

GUARD_START_S = 0.04
LATE_S = (0.0, 0.001, 0.019, 0.2)  #: how late a guard may be; the rules allow it 250 ms


class Container(Struct, eq=False):
    """`group`: its own control group; `killed`: it ends as soon as it is not frozen, without another instruction."""

    name: str
    group: str
    volume: Volume
    pid: int
    killed: bool = False


class Kernel:
    """One boot. `groups`: control group → whether it is frozen itself; `live`: guarded interface → until when its frames pass, None without
    the table; `refuses`: the freezer answers EIO."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self.machine = machine
        self.process = Process(machine.world.loop, machine)
        self.groups: dict[str, bool] = {}
        self.containers: dict[str, Container] = {}
        self.live: dict[str, int] | None = None
        self.refuses = self.has_refused = False
        self.guard: program.Guard | None = None
        self._alarm: asyncio.TimerHandle | None = None
        self.parent, self.layout, self.lxc_path = "incus", _Layout(), directory  # LxcHost, as LeaseGroups needs it
        self.projects = ProjectGroups(cast("CgroupLayout", self.layout), self.parent, {})
        directory.mkdir(parents=True)

    def is_frozen(self, group: str) -> bool:
        """Return whether a group is, by itself or by the one around it."""
        return self.groups.get(group, False) or self.groups.get(group.rpartition("/")[0], False)

    def executes(self, container: Container) -> bool:
        """Return whether its processes run."""
        return not container.killed and not self.is_frozen(container.group)

    def is_reachable(self, container: Container) -> bool:
        """Return whether its frames pass."""
        until_us = None if self.live is None else self.live.get(_nic(container.name))
        return until_us is None or self.machine.world.loop.now_us < until_us

    def within(self, group: str) -> list[Container]:
        """Return what is in a group, or below it."""
        return [one for one in self.containers.values() if f"{one.group}/".startswith(f"{group}/")]

    def set_frozen(self, group: str, frozen: bool) -> None:
        """Raises OSError."""
        if self.refuses or group not in self.groups:
            self.has_refused |= self.refuses
            code = errno.EIO if group in self.groups else errno.ENOENT
            raise OSError(code, os.strerror(code))
        if self.groups[group] != frozen:
            self.groups[group] = frozen
            self.machine.world.note(f"{group} is {'frozen' if frozen else 'thawed'}")
            self.changed()

    def changed(self) -> None:
        """What was killed, and is not frozen, ends."""
        for one in [one for one in self.containers.values() if one.killed and not self.is_frozen(one.group)]:
            del self.containers[one.name], self.groups[one.group]
        self.machine.world.judge.look()

    # --- the guard's process --------------------------------------------------------------------------------

    def resume_guard(self) -> None:
        """What a daemon does first (guard_process.resume)."""
        if (self.lxc_path / GUARDED).exists():
            self.process.after(GUARD_START_S, self.start_guard)

    def start_guard(self) -> None:
        """A second one ends at once."""
        if self.guard is None:
            self.guard = program.Guard(str(self.lxc_path), "table")
            self.act()

    def act(self) -> None:
        """One turn of its loop."""
        if self._alarm is not None:
            self._alarm.cancel()
        if self.guard is None:
            return
        problems, left_ns = self.guard.act(), self.guard.lines.next_ns(*program.now())
        if problems:
            self._alarm = self.process.after(program.TICK_MS / 1000, self.act)
        elif left_ns is not None:
            self._alarm = self.process.after(left_ns / 1e9 + self.machine.world.rng.choice(LATE_S), self.act)


def _kernel() -> Kernel:
    return CURRENT.get().machine.kernel


def _nic(name: str) -> str:
    return f"veth-{name}"


class _GroupPath(PurePosixPath):
    """A directory or file of the freezer."""

    def is_dir(self) -> bool:
        return str(self) in _kernel().groups

    def iterdir(self) -> list[_GroupPath]:
        return [_GroupPath(group) for group in _kernel().groups if group.rpartition("/")[0] == str(self)]

    def mkdir(self, *, parents: bool = False, exist_ok: bool = False) -> None:
        if self.is_dir() and not exist_ok:
            raise FileExistsError(self)
        _kernel().groups.setdefault(str(self), False)

    def write_text(self, word: str) -> None:
        write_freezer(str(self), word == "FROZEN")


class _Layout:
    v1 = ("freezer",)

    def directory(self, controller: str, group: str) -> _GroupPath | None:
        return _GroupPath(group) if controller in self.v1 else None


def write_freezer(file: str, freeze: bool) -> None:
    """Write to the freezer's file of a group. Raises OSError."""
    _kernel().set_frozen(file.rpartition("/")[0], freeze)


def send_signal(pid: int, _signal: int) -> None:
    """SIGKILL."""
    for one in _kernel().containers.values():
        one.killed |= one.pid == pid
    _kernel().changed()


class Cgroups:
    """drivers/cgroups.py, as far as LeaseGroups calls it: version 1, which has no way to kill a whole group."""

    def set_frozen(self, _layout: object, group: str, frozen: bool) -> None:
        """Raises OSError."""
        _kernel().set_frozen(group, frozen)

    def is_frozen(self, _layout: object, group: str) -> bool:
        """Return whether it is."""
        return _kernel().is_frozen(group)

    def is_settled(self, _layout: object, group: str, frozen: bool) -> bool:
        """Return whether it is so."""
        return _kernel().is_frozen(group) == frozen

    def is_empty(self, _layout: object, group: str) -> bool:
        """Return whether it is."""
        return not _kernel().within(group)

    async def all_processes(self, _layout: object, group: str) -> list[int]:
        """Return those in it, and below."""
        await asyncio.sleep(0.001)
        return [one.pid for one in _kernel().within(group)]

    def end_all(self, _layout: object, group: str) -> None:
        """Do nothing."""

    def thaw_below(self, _layout: object, group: str) -> None:
        """Do nothing: no simulated instance freezes groups of its own."""

    def remove(self, _layout: object, group: str, *, kill: bool) -> list[str]:
        """Return what could not be removed."""
        if _kernel().within(group):
            return [group]
        _kernel().groups.pop(group, None)
        return []

    async def in_thread(self, call: Callable[..., Any], *values: object, **named: object) -> Any:
        """Return what it returns."""
        return await asyncio.to_thread(call, *values, **named)


class GuardNetwork:
    """The guard's netlink socket. All nics are on bridges."""

    def __init__(self, _table: str, family: int) -> None:
        self._bridges = family == program.BRIDGE

    def hold(self, live: dict[str, int]) -> None:
        """Raises OSError without the table."""
        if self._bridges and live:
            now_us = CURRENT.get().loop.now_us
            self._table().update({name: now_us + left_ms * 1000 for name, left_ms in live.items()})

    def free(self, names: list[str]) -> None:
        """Raises OSError without the table."""
        for name in names if self._bridges else ():
            self._table().pop(name, None)

    def _table(self) -> dict[str, int]:
        live = _kernel().live
        if live is None:
            raise FileNotFoundError(errno.ENOENT, "no table")
        return live


class _Connection(Struct):
    guard: program.Guard | None

    def close(self) -> None:
        """Nothing is held."""


class GuardClient(Guard):
    """The daemon's way to its guard, without the socket."""

    async def _connect(self) -> Any:
        self._starts = _kernel().guard is None
        if self._starts:
            _kernel().process.after(GUARD_START_S, _kernel().start_guard)
            await asyncio.sleep(GUARD_START_S + 0.005)
        return _Connection(_kernel().guard)

    async def _answer(self, connection: Any, message: bytes, patience_s: float) -> bytes:
        kernel = _kernel()
        if kernel.guard is None or connection.guard is not kernel.guard:
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        answer = kernel.guard.answer(message.decode())
        kernel.act()
        if kernel.machine.world.rng.random() < 0.2:  # mostly the daemon has the answer without a turn of its loop
            await asyncio.sleep(0.003)
        return answer.encode()

    async def _load(self, rules: str) -> None:
        await asyncio.sleep(0.02)
        _kernel().live = {}


class Groups(LeaseGroups):
    """Each container has one nic."""

    def nics(self, spec: InstanceSpec) -> tuple[GuardedNic, ...]:
        """Return it."""
        return (GuardedNic(_nic(spec.disk_name)),)

    nics_wanted = nics


class Containers:
    """drivers.base.InstanceDriver, as far as the life of a container goes."""

    info = DriverInfo("lxc", "simulated", confines=True)

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._host = cast("LxcHost", kernel)
        self.leases = Groups(self._host)

    async def start(self, spec: InstanceSpec) -> RunState:
        """The program that starts it goes on when the daemon dies. Raises DriverError, InstanceBusyError."""
        kernel, world = self._kernel, self._kernel.machine.world
        volume = kernel.machine.disk.volumes.get(("container", spec.disk_name))
        if volume is None:
            raise DriverError(f"{spec.name} has no root file system")
        if spec.disk_name in kernel.containers:
            raise InstanceBusyError("The instance is already running")
        made = Container(spec.disk_name, LxcHost.group(self._host, spec), volume, world.rng.getrandbits(31))

        def run() -> None:
            outer = made.group.rpartition("/")[0]
            if made.name not in kernel.containers and (outer == kernel.parent or outer in kernel.groups):
                kernel.containers[made.name], kernel.groups[made.group] = made, False
                world.note(f"{made.name} starts")
                kernel.changed()

        took_s = world.rng.uniform(0.04, 0.2)
        kernel.process.after(took_s, run)
        await asyncio.sleep(took_s + 0.001)
        if kernel.containers.get(made.name) is not made:
            raise DriverError(f"{spec.name} has not started")
        return RunState(RunStatus.RUNNING, init_pid=made.pid)

    async def stop(self, spec: InstanceSpec, *, force: bool = False, **_how: object) -> None:
        """As LxcDriver. Raises DriverError, InstanceBusyError."""
        kernel = self._kernel
        found = kernel.containers.get(spec.disk_name)
        if found is None:
            raise InstanceBusyError("The instance is already stopped")
        if self.leases.is_frozen(spec.disk_name):
            if not force:
                raise DriverError("The instance is frozen: its member has no contact with a majority of the cluster")
            await self.leases.kill(spec.disk_name)
        kernel.process.after(0 if force else kernel.machine.world.rng.uniform(0.02, 0.3), send_signal, found.pid, 9)
        while kernel.containers.get(found.name) is found:  # noqa: ASYNC110 - the kernel tells nobody here
            await asyncio.sleep(0.05)

    def status(self, spec: InstanceSpec) -> RunStatus:
        """Return it."""
        found = self._kernel.containers.get(spec.disk_name)
        if found is None:
            return RunStatus.STOPPED
        return RunStatus.FROZEN if self._kernel.is_frozen(found.group) else RunStatus.RUNNING

    async def state(self, spec: InstanceSpec) -> RunState:
        """Return it."""
        return RunState(self.status(spec))

    async def recover(self, specs: Sequence[InstanceSpec]) -> list[InstanceSpec]:
        """Return those that are there."""
        return [spec for spec in specs if spec.disk_name in self._kernel.containers]

    def _ignore(self, *_given: object) -> None:
        """None ends by itself or has /dev/incus, and all configurations are fine."""

    async def _done(self, *_given: object) -> None:
        """Nothing is kept beside the volume. A user's thaw is for the inner group."""

    validate = watch = unwatch = guest_directory = _ignore
    check = prepare = rename = delete = apply_limits = update_devices = unfreeze = _done
