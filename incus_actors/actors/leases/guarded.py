"""The instances of this member that can be frozen: each has a control group, and a line in the guard until which it may run.

Owns GuardedInstances, which knows the groups and speaks with the guard (docs/ha.md 4); LeaseKeeper says which lines there are. Must never
say that the guard has a line before it has said so itself.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Protocol

from msgspec import Struct

from incus_actors.actors.host import Host
from incus_actors.domain.leases.holder import UNKNOWN, Line
from incus_actors.drivers.base import DriverError, InstanceSpec, disk_name
from incus_actors.drivers.guard import Guard, GuardedNic, Held
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord

_log = logging.getLogger(__name__)

HEAR_S: Final = 0.75  #: at the latest after so long a guard is asked whether it is there, if it had nothing to be told
_freezing = ThreadPoolExecutor(1, "freeze")  #: of its own: everybody else's may all wait for a disk


class Groups(Protocol):
    """What a driver of instances has for leases (drivers/lxc/lease_groups.py)."""

    directory: Path
    table: str

    def file(self, disk_name: str) -> Path:
        """Return the file by which an instance is frozen."""

    def has(self, disk_name: str) -> bool:
        """Whether it is under a lease."""

    def there(self) -> list[str]:
        """Return all that are."""

    def make(self, spec: InstanceSpec) -> None:
        """Have its group, frozen."""

    async def kill(self, disk_name: str) -> None:
        """End it while it is frozen."""

    async def remove(self, disk_name: str) -> None:
        """Remove its group."""

    def nics(self, spec: InstanceSpec) -> tuple[GuardedNic, ...]:
        """Return the nics that it has now."""

    def nics_wanted(self, spec: InstanceSpec) -> tuple[GuardedNic, ...]:
        """Return those that it is about to have."""


class _Known(Struct):
    """An instance with a group here. `file`: by which it is frozen; `spec`: by which its nics are found; `wanted`: those that it has or is
    about to have; `free`: the guard lets it run for ever."""

    disk_name: str
    file: Path
    spec: InstanceSpec
    wanted: tuple[GuardedNic, ...] = ()
    free: bool = False


class GuardedInstances:
    """`answers`: whether the guard did when it was last told something; `problem`: why it can't freeze something, "" if it can."""

    def __init__(self, host: Host, groups: Groups) -> None:
        self._host = host
        self._groups = groups
        self._guard = Guard(groups.directory, groups.table)
        self._known: dict[int, _Known] = {}
        self.answers = False
        self.problem = ""
        self._heard_s = 0.0

    def __contains__(self, instance_id: int) -> bool:
        return instance_id in self._known

    def __len__(self) -> int:
        return len(self._known)

    def has_group(self, record: InstanceRecord) -> bool:
        """Whether it has one, known or left by a daemon before us."""
        return self._groups.has(disk_name(record.project, record.name))

    async def take(self, record: InstanceRecord, spec: InstanceSpec, line: Line) -> dict[int, str]:
        """Have a group for an instance that is about to start; return why the guard doesn't know its line, by instance."""
        on_disk, wanted = disk_name(record.project, record.name), self._groups.nics_wanted(spec)
        self._groups.make(spec)
        self._known[record.id] = _Known(on_disk, self._groups.file(on_disk), spec, wanted)
        return await self.tell({record.id: line})

    def expect(self, instance_id: int, spec: InstanceSpec) -> bool:
        """Note the nics that one is about to have; return whether the guard must be told. Raises DriverError."""
        known = self._known.get(instance_id)
        if known is None:
            return False
        before, known.wanted = known.wanted, self._groups.nics_wanted(spec)
        return before != known.wanted

    def _nics(self, known: _Known) -> tuple[GuardedNic, ...]:
        return tuple(dict.fromkeys((*self._groups.nics(known.spec), *known.wanted)))

    async def tell(self, lines: Mapping[int, Line]) -> dict[int, str]:
        """Have the guard know lines; return why it doesn't, by instance. One that doesn't answer freezes nothing: that is done here then, of
        all instances, and none of them has a line that anybody could rely on."""
        told = {i: known for i, known in self._known.items() if i in lines}  # any of them may end meanwhile
        files = {known.file: i for i, known in told.items()}
        held = [Held(file, lines[i], self._nics(told[i])) for file, i in files.items()]
        for i, known in told.items():
            known.free = known.free and lines[i] is None
        try:
            problems = await self._guard.hold(held)
        except DriverError as error:
            self.answers, self.problem = False, str(error)
            await self._freeze([known.disk_name for known in self._known.values() if not known.free])
            return dict.fromkeys({*lines, *self._known}, str(error))
        self.answers, self.problem, self._heard_s = True, next(iter(problems.values()), ""), time.monotonic()
        unheard = {files[Path(file)]: reason for file, reason in problems.items() if Path(file) in files}
        for i, known in told.items():
            known.free = lines[i] is None and i not in unheard
        return unheard

    async def hear(self) -> dict[int, str]:
        """See whether the guard is there if it had nothing to say for a while: without a proof of contact there are no new lines to tell it,
        and just then it must freeze what has one. As `tell`."""
        silent = any(not known.free for known in self._known.values()) and time.monotonic() - self._heard_s > HEAR_S / 2
        return await self.tell({}) if silent else {}

    async def wake(self) -> None:
        """Have a guard after a start of the daemon, before anything is known: one that ended together with the daemon before us has frozen
        nothing, and others may have taken over what goes on here. The new one freezes whatever had a line."""
        there = self._groups.there()
        for last in (False, True) if there else ():  # the first one may hang, and is ended for that
            try:
                await self._guard.lines()
                return
            except DriverError as error:
                _log.warning("instances may run here that others have taken over: %s", error)
                if last:
                    await self._freeze(there)

    async def _freeze(self, names: Collection[str]) -> None:
        """Freeze these without a guard."""

        def freeze() -> None:
            for name in names:
                file = self._groups.file(name)
                try:
                    file.write_text("FROZEN" if file.name == "freezer.state" else "1")
                except OSError as error:  # the others are frozen all the same
                    _log.warning("%s can't be frozen: %s", name, error)

        if names:
            _log.warning("%d instances are frozen until a guard is there", len(names))
            await asyncio.get_running_loop().run_in_executor(_freezing, freeze)

    async def find(self) -> dict[int, Line]:
        """After a start of the daemon: return which instances have a group here, and what the guard has for them. Raises DriverError."""
        if not self._groups.there():
            return {}
        lines, found = await self._guard.lines(), dict[int, Line]()
        self.answers = True
        with self._host.database().snapshot() as snapshot:
            everyone = {disk_name(one.project, one.name): one for one in queries.all_of(snapshot)}
        for on_disk in self._groups.there():
            record = everyone.get(on_disk)
            if record is None:
                # Its row has gone, or has another name: whoever begins it anew must not find it.
                _log.warning("%s ran here, and is no instance any more", on_disk)
                try:
                    await self._groups.kill(on_disk)
                    await self._groups.remove(on_disk)
                except DriverError as error:  # frozen or dying, it is in the way of its namesake only
                    _log.warning("%s is left until the next start of the daemon: %s", on_disk, error)
                continue
            line = found[record.id] = lines.get(self._groups.file(on_disk), UNKNOWN)
            spec = self._host.status_spec(record)
            self._known[record.id] = _Known(on_disk, self._groups.file(on_disk), spec, free=line is None)
        return found

    async def kill(self, instance_id: int) -> None:
        """End one that another member runs now, without letting it do anything more."""
        known = self._known.get(instance_id)
        if known is not None:
            _log.warning("%s runs on another member now, or was deleted there: it is ended here", known.disk_name)
            await self._groups.kill(known.disk_name)

    async def drop(self, instance_id: int) -> None:
        """Nothing of it runs any more. What can't be removed now is when it starts again."""
        known = self._known.pop(instance_id, None)
        if known is None:
            return
        try:
            await self._guard.drop([known.file])
            await self._groups.remove(known.disk_name)
        except DriverError as error:
            _log.warning("the lease of %s leaves something: %s", known.disk_name, error)

    def close(self) -> None:
        """Leave the guard alone, with the lines that it has."""
        self._guard.close()
