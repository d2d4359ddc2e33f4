"""Virtual machines that leave this member, or come to it, while they run.

Owns the marks beside a machine's sockets by which every daemon knows that it is one of two QEMUs of the same machine. Part of QemuDriver, called by
actors/instances/live.py. Must never let such a one run by itself: only `stay` and `arrived` do, when the rows say where the machine is.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.domain.disk_devices import DRIVES
from incus_actors.drivers.base import DriverError, InstanceSpec, Sockets
from incus_actors.drivers.qemu import memory, vsock
from incus_actors.drivers.qemu.holding import ARRIVING, LEAVING, PAUSED, Holding, resume
from incus_actors.drivers.qemu.monitor import ask
from incus_actors.drivers.qemu.running import RunningMachine
from incus_actors.drivers.storage.base import DISK_FILE
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import ApiError, BadRequestError

with lazy.imports():
    from incus_actors.drivers.qemu import drive
    from incus_actors.drivers.qemu.disks import is_directory, is_read_only
    from incus_actors.drivers.qemu.domain import Surroundings
    from incus_actors.drivers.qemu.live.transfer import Transfer

log = logging.getLogger(__name__)

AGENT_S: Final = 3.0
_WITH_AGENT: Final = "agent"  #: in ARRIVING
_UNPLUGGED: Final = "unplugged"  #: in LEAVING: the machine has been asked to let go of its virtual socket
#: In ms, QEMU's own defaults: so switches learn where a machine is now
_ANNOUNCE: Final = {"initial": 50, "max": 550, "rounds": 5, "step": 100}


class Shape(msgspec.Struct, frozen=True):
    """What a QEMU must be like to take a running machine over. `features`: of the processor that it sees through KVM, none if that is emulated."""

    known: memory.Remembered
    features: frozenset[str]
    kernel_vsock: bool
    has_agent: bool


class Migrating(Holding):
    """What QemuDriver does as drivers.base.MovesLive."""

    @abstractmethod
    async def _begin(
        self, spec: InstanceSpec, around: Surroundings, create: Callable[[str], Awaitable[object]]
    ) -> RunningMachine:
        """Start QEMU by `create(xml)`, with all that it needs."""

    @abstractmethod
    def _starting_one(self, spec: InstanceSpec) -> contextlib.AbstractAsyncContextManager[None]:
        """In this block a machine may be started."""

    # --- the old place --------------------------------------------------------------------------------------

    def obstacle(self, spec: InstanceSpec) -> str:
        """See MovesLive."""
        if self._require(spec).frozen:
            return "it is frozen"
        for name, device in sorted(spec.devices.items()):
            if device.get("nictype") == "physical":
                return f'device "{name}" is an interface of the host'
            if device.get("type") != "disk" or device.get("path") == "/" or device.get("source") in DRIVES:
                continue
            if is_directory(device) or not is_read_only(device):
                return f'device "{name}" is {"a directory" if is_directory(device) else "written to"} on the host'
        return ""

    async def leave(self, spec: InstanceSpec) -> bytes:
        """See MovesLive."""
        running = self._require(spec)
        async with running.turn:
            if running.holders:
                raise BadRequestError('Instance is busy running a "copy" operation')
            (self._run(spec) / LEAVING).touch()
        known = await memory.remembered(self._hypervisor, spec, drive.keys_directory(spec))
        kvm = await self._hypervisor.with_domain(spec.disk_name, lambda domain: ask(domain, "query-kvm")["enabled"])
        in_kernel = bool(vsock.number_of(self._hypervisor.run, spec.disk_name))
        return msgspec.json.encode(
            Shape(known, processor_features() if kvm else frozenset(), in_kernel, await _answers(running))
        )

    async def send(self, spec: InstanceSpec, sockets: Sockets) -> None:
        """See MovesLive."""
        transfer = Transfer(self._hypervisor, spec.disk_name)
        await transfer.follow((await on_pool((spec.volume_dir / DISK_FILE).stat)).st_size)
        await transfer.mirror(sockets.disk)
        (self._run(spec) / LEAVING).write_text(_UNPLUGGED)
        await self._hypervisor.with_domain(spec.disk_name, vsock.unplug)
        await transfer.send(sockets.memory)

    async def stay(self, spec: InstanceSpec) -> None:
        """See MovesLive."""
        mark, running = self._run(spec) / LEAVING, self._find(spec)
        if running is None or not mark.exists():
            return
        await Transfer(self._hypervisor, spec.disk_name).cancel()
        await self._hypervisor.with_domain(spec.disk_name, resume)
        if mark.read_text() == _UNPLUGGED:
            try:  # it may be just letting go: then the device would be gone after we have seen it
                await self._hypervisor.with_domain(spec.disk_name, vsock.unplug)
            except DriverError as error:
                log.warning("%s: %s", spec.name, error)
        mark.unlink()
        running.socket_wanted.set()

    # --- the new place --------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def expect(self, spec: InstanceSpec, shape: bytes) -> AsyncIterator[Sockets]:
        """See MovesLive."""
        wanted, run = msgspec.json.decode(shape, type=Shape), self._run(spec)
        self._check(wanted)
        async with self._starting_one(spec):
            (run / ARRIVING).write_text(_WITH_AGENT if wanted.has_agent else "")
            await on_pool(memory.put_keys, drive.keys_directory(spec), wanted.known)
            around = self.host.around(spec, run, wanted.known.layout)
            around = replace(around, incoming=True, accelerated=bool(wanted.features), kernel_vsock=wanted.kernel_vsock)
            await self._begin(
                spec, around, lambda xml: self._hypervisor.call(lambda libvirt: libvirt.createXML(xml, PAUSED))
            )
        ours, theirs = socket.socketpair()
        with ours, theirs, socket.socket(socket.AF_UNIX) as disk:
            await Transfer(self._hypervisor, spec.disk_name).listen(run / "disk.sock", theirs)
            disk.connect(str(run / "disk.sock"))
            yield Sockets(disk, ours)

    def _check(self, shape: Shape) -> None:
        """Raise BadRequestError if the machine would miss something here that it has now."""
        if shape.features and not self.host.accelerated:
            raise BadRequestError("The virtual machine runs with KVM, which the target doesn't have")
        if not shape.features and not self.host.emulation():
            raise BadRequestError("The virtual machine is emulated, which the target doesn't allow")
        if missing := sorted(shape.features - processor_features()):
            raise BadRequestError(f"The processors of the target lack features: {' '.join(missing)}")
        if shape.kernel_vsock and not vsock.in_kernel():
            raise BadRequestError("The virtual machine uses /dev/vhost-vsock, which the target doesn't have")

    async def receive(self, spec: InstanceSpec) -> None:
        """See MovesLive."""
        await Transfer(self._hypervisor, spec.disk_name).receive()

    async def arrived(self, spec: InstanceSpec) -> None:
        """See MovesLive."""
        mark, running = self._run(spec) / ARRIVING, self._find(spec)
        if running is None or not mark.exists():
            return
        await self._hypervisor.with_domain(spec.disk_name, resume)
        await self._hypervisor.with_domain(spec.disk_name, lambda domain: ask(domain, "announce-self", _ANNOUNCE))
        until = time.monotonic() + (AGENT_S if mark.read_text() == _WITH_AGENT else 0)
        mark.unlink()
        self._keep_socket(running)
        running.socket_wanted.set()
        while time.monotonic() < until and not await _answers(running):  # noqa: ASYNC110 - nobody tells
            await asyncio.sleep(0.05)  # whoever has moved it runs the next command in it at once


async def _answers(running: RunningMachine) -> bool:
    """Return whether a machine has an agent."""
    try:
        await running.agent.ask("GET", "/1.0", within_s=AGENT_S)
    except ApiError:
        return False
    return True


def processor_features(info: Path = Path("/proc/cpuinfo")) -> frozenset[str]:
    """Return what the processors of this host can do."""
    with info.open() as lines:
        return frozenset(next((line.partition(":")[2].split() for line in lines if line.startswith("flags")), ()))
