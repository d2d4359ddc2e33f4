"""Virtual machines that stand still: paused, held for a moment, or stopped with what they have in their memory.

Owns the marks beside a machine's sockets by which the next daemon knows that one is paused, or is to go on. Part of QemuDriver. Must never
let a machine go on while its volume still has the memory of an earlier moment.
"""

from __future__ import annotations

import contextlib
import os
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from incus_actors import lazy
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.qemu import memory, vsock
from incus_actors.drivers.qemu.host import MachineHost
from incus_actors.drivers.qemu.hypervisor import Hypervisor
from incus_actors.drivers.qemu.layout import Layout
from incus_actors.drivers.qemu.monitor import is_paused
from incus_actors.drivers.qemu.running import RunningMachine
from incus_actors.drivers.storage.pool_threads import on_pool, open_on_pool
from incus_actors.errors import BadRequestError
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.drivers.qemu import drive
    from incus_actors.drivers.qemu.domain import definition

FROZEN: Final = "frozen"
HELD: Final = "held"  #: for a moment; says in which volume the memory of this moment is, if it is kept
LOADING: Final = "loading"  #: it has not got all of its saved memory yet, and must never run so
LEAVING: Final = "leaving"  #: for another member, which may have all of it already
ARRIVING: Final = "arriving"  #: from another member, which may still keep it
PAUSED: Final = 1  #: VIR_DOMAIN_START_PAUSED
_STILL_THERE: Final = re.compile(r"domain '.*' (is already|already exists)")


class Holding(ABC):
    """What QemuDriver does with machines that don't run on."""

    host: MachineHost
    _hypervisor: Hypervisor

    @abstractmethod
    def _run(self, spec: InstanceSpec) -> Path:
        """Return the directory of a machine's sockets."""

    @abstractmethod
    def _find(self, spec: InstanceSpec) -> RunningMachine | None:
        """Return what runs, None if nothing does."""

    @abstractmethod
    def _require(self, spec: InstanceSpec) -> RunningMachine:
        """Return it. Raises InstanceBusyError."""

    async def freeze(self, spec: InstanceSpec) -> None:
        """Have its processors stand still. Raises InstanceBusyError, DriverError."""
        running = self._require(spec)
        await self._hypervisor.with_domain(spec.disk_name, lambda domain: domain.suspend())
        (self._run(spec) / FROZEN).touch()
        running.frozen = True

    async def unfreeze(self, spec: InstanceSpec) -> None:
        """Let them go on, as soon as nobody holds the machine."""
        running = self._require(spec)
        if not running.holders:
            await self._hypervisor.with_domain(spec.disk_name, resume)
        (self._run(spec) / FROZEN).unlink(missing_ok=True)
        running.frozen = False
        running.socket_wanted.set()

    @contextlib.asynccontextmanager
    async def still(self, spec: InstanceSpec) -> AsyncIterator[None]:
        """Have a running machine stand still for a moment; the next daemon lets it go on if this one dies meanwhile."""
        running = self._to_hold(spec)
        running.holders += 1  # there may be two copies of it at a time
        try:
            async with running.turn:
                (self._run(spec) / HELD).touch()
                await self._hypervisor.with_domain(spec.disk_name, lambda domain: domain.suspend())
            yield
        finally:
            running.holders -= 1
            await self._go_on(running)

    @contextlib.asynccontextmanager
    async def remembered(self, spec: InstanceSpec) -> AsyncIterator[None]:
        """Have it stand still with its memory in its volume. It goes on at the end of the block, unless it was ended there. Raises DriverError."""
        await self._check_running_fits(spec)  # first: without its virtual socket its commands end
        running = self._to_hold(spec)
        if running.frozen:
            raise BadRequestError("Instance is frozen")
        running.holders += 1
        try:
            async with running.turn:
                (self._run(spec) / HELD).write_text(str(spec.volume_dir))
            await self._hypervisor.with_domain(spec.disk_name, vsock.unplug)  # the machine must run for that
            async with self.still(spec):
                await memory.save(self._hypervisor, spec, drive.keys_directory(spec))
                yield
        finally:
            running.holders -= 1
            await self._go_on(running)

    async def check_saved(self, spec: InstanceSpec) -> None:
        """See KeepsMemory."""
        self._check_fits(spec, await on_pool(memory.saved_layout, spec.volume_dir))

    async def _check_running_fits(self, spec: InstanceSpec) -> None:
        """Raise ApiError unless a start would make the machine that runs now: much of what has changed since only a start applies."""
        self._require(spec)
        layout = (await memory.remembered(self._hypervisor, spec, drive.keys_directory(spec))).layout
        await memory.check_followed(spec, layout)
        self._check_fits(spec, layout)

    def _check_fits(self, spec: InstanceSpec, layout: Layout) -> None:
        """Raise what a start with the memory of such a machine would be refused with."""
        definition(spec, self.host.around(spec, self._run(spec), layout))

    def _to_hold(self, spec: InstanceSpec) -> RunningMachine:
        """Raises BadRequestError for one of two QEMUs: whoever holds a machine lets it go on afterwards."""
        running = self._require(spec)
        if self._is_double(spec):
            raise BadRequestError('Instance is busy running a "migrate" operation')
        return running

    def _is_double(self, spec: InstanceSpec) -> bool:
        """Return whether another member may have a QEMU of this machine, too."""
        return any((self._run(spec) / mark).exists() for mark in (LEAVING, ARRIVING))

    def _keep_socket(self, running: RunningMachine) -> None:
        """From now on a machine has its virtual socket whenever it runs by itself."""
        spec = running.spec

        def is_busy() -> bool:
            return running.frozen or (self._run(spec) / HELD).exists() or self._is_double(spec)

        if running.keeper is None and not vsock.number_of(self._hypervisor.run, spec.disk_name):
            keeping = vsock.keep(self._hypervisor, running, self._run(spec), is_busy)
            running.keeper = spawn(keeping, name=f"virtual socket of {spec.name}")

    async def _create(self, spec: InstanceSpec, xml: str, saved: SavedMemory | None) -> None:
        """Start QEMU; what it is to have in its memory is there when this returns. Raises DriverError."""
        if saved is None:
            await self._create_anew(spec, xml, 0)
            return
        (self._run(spec) / HELD).write_text(str(spec.volume_dir))
        (self._run(spec) / LOADING).touch()
        await self._create_anew(spec, xml, PAUSED)
        await memory.transfer(self._hypervisor, spec.disk_name, "snapshot-load", saved.file)
        (self._run(spec) / LOADING).unlink()
        await self._let_go(spec)

    async def _create_anew(self, spec: InstanceSpec, xml: str, flags: int) -> None:
        """We see the end of a QEMU before libvirtd does, who then still has its domain. Raises DriverError."""
        try:
            await self._hypervisor.call(lambda libvirt: libvirt.createXML(xml, flags))
        except DriverError as error:
            if not _STILL_THERE.search(str(error)) or self._find(spec) is not None:
                raise
            with contextlib.suppress(DriverError):  # it has noticed by now; else the second try says why
                await self._hypervisor.with_domain(spec.disk_name, lambda domain: domain.destroy())
            await self._hypervisor.call(lambda libvirt: libvirt.createXML(xml, flags))

    async def _go_on(self, running: RunningMachine) -> None:
        """Let a machine go on that nobody holds any more: else somebody reads its disk."""
        async with running.turn:
            if not running.holders:
                await self._let_go(running.spec)

    async def _let_go(self, spec: InstanceSpec) -> None:
        """Let a machine that was held go on, once only."""
        held, running = self._run(spec) / HELD, self._find(spec)
        if not held.exists():
            return
        if running is not None and (volume := held.read_text()):
            await self._hypervisor.with_domain(spec.disk_name, memory.end_transfer)
            await on_pool(memory.forget, Path(volume))  # gigabytes, and a sync
        if running is not None and not running.frozen:
            await self._hypervisor.with_domain(spec.disk_name, resume)
            running.socket_wanted.set()
        held.unlink(missing_ok=True)


def resume(domain: Any) -> None:
    """Let a machine go on if it stands still. Called in a thread."""
    if is_paused(domain):
        domain.resume()


class SavedMemory(Struct, frozen=True):
    """What a machine is to go on with. `file`: a descriptor from which its memory comes."""

    layout: Layout
    file: int


@contextlib.asynccontextmanager
async def saved_memory(spec: InstanceSpec) -> AsyncIterator[SavedMemory | None]:
    """Open what a machine is to go on with, None if it begins anew. Raises DriverError."""
    found = None
    if spec.stateful:
        found = await open_on_pool(
            lambda: memory.open_saved(spec.volume_dir), lambda it: os.close(it[1]) if it else None
        )
    if found is None:
        yield None
        return
    known, file = found
    with os.fdopen(file, "rb"):
        await on_pool(memory.put_keys, drive.keys_directory(spec), known)
        yield SavedMemory(known.layout, file)
