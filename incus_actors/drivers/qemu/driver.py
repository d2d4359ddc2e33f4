"""Virtual machines through libvirt.

Owns, for each running one, its process, its agent's connections, and the directory of its sockets. Called by InstanceActor.
What runs is told by processes, never by our memory: machines outlive the daemon and libvirtd. Must never start a machine that
this host can't run.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import logging
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from incus_actors import lazy
from incus_actors.drivers.base import (
    STOP_TIMEOUT_DEFAULT_S,
    STOPPED,
    Availability,
    ConsoleSession,
    DriverError,
    DriverInfo,
    ExecRequest,
    ExecSession,
    ExitNotice,
    InstanceBusyError,
    InstanceSpec,
    RunState,
    RunStatus,
    StopTimeoutError,
)
from incus_actors.drivers.exits import ExitWatches
from incus_actors.drivers.file_access import Command, FileHelper
from incus_actors.drivers.instance_directories import make_directories, remove_directories, rename_directories
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.qemu import vsock
from incus_actors.drivers.qemu.console import Consoles
from incus_actors.drivers.qemu.display import Display, connect, picture
from incus_actors.drivers.qemu.holding import FROZEN, LOADING, saved_memory
from incus_actors.drivers.qemu.host import MachineHost
from incus_actors.drivers.qemu.hypervisor import Hypervisor
from incus_actors.drivers.qemu.live.migrating import Migrating
from incus_actors.drivers.qemu.logs import OF_QEMU, LogKeeper
from incus_actors.drivers.qemu.running import RunningMachine, process_of
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import BadRequestError
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.drivers import templates
    from incus_actors.drivers.lxc import nics
    from incus_actors.drivers.measured import Measured
    from incus_actors.drivers.qemu import companions, disks, drive, hotplug, memory, variables
    from incus_actors.drivers.qemu.agent import Agent
    from incus_actors.drivers.qemu.agent_exec import AgentExecSession
    from incus_actors.drivers.qemu.domain import Surroundings, definition, validate
    from incus_actors.drivers.qemu.files import MachineFiles
    from incus_actors.drivers.qemu.state import measured_of, state_of

if TYPE_CHECKING:
    from incus_actors.drivers.child import Child
    from incus_actors.drivers.qemu.agent import Address

log = logging.getLogger(__name__)

PRESS_S: Final = 5.0  #: a machine that is still booting doesn't hear the power button
KILL_S: Final = 30.0
ACPI: Final = 1  #: libvirt.VIR_DOMAIN_SHUTDOWN_ACPI_POWER_BTN


class QemuDriver(Migrating, ExitWatches[RunningMachine]):
    """The InstanceDriver of virtual machines. `directory` is the daemon's own (`$INCUS_DIR`)."""

    def __init__(self, directory: Path, helper: NetworkHelper | None = None) -> None:
        self.host = MachineHost()
        self._helper = NetworkHelper() if helper is None else helper
        self._running: dict[Path, RunningMachine] = {}
        self._starting = 0
        self._hypervisor = Hypervisor(directory, lambda: bool(self._running or self._starting))
        self._files = lazy.built(MachineFiles)
        self._consoles = lazy.built(Consoles)
        self._logs = LogKeeper(directory / "libvirt/log/qemu")
        self.info: DriverInfo = self.host.info

    def availability(self) -> Availability:
        """Return whether a machine could start now."""
        refusal = self.host.refusal()
        return Availability(not refusal, refusal)

    def validate(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError for config or devices that this driver cannot honour. Pure."""
        validate(spec)

    async def check(self, spec: InstanceSpec) -> None:
        """There is nothing that only the machine could judge."""

    # --- life -----------------------------------------------------------------------------------------------

    async def prepare(self, spec: InstanceSpec) -> None:
        """Make directories."""
        make_directories(spec)

    def _run(self, spec: InstanceSpec) -> Path:
        """Return the directory of a machine's sockets, whose names must be short."""
        return self._hypervisor.run / f"m-{hashlib.sha256(spec.disk_name.encode()).hexdigest()[:16]}"

    async def start(self, spec: InstanceSpec) -> RunState:
        """Start, return once QEMU runs. Raises InstanceBusyError, BadRequestError, DriverError."""
        async with self._starting_one(spec), saved_memory(spec) as saved:
            around = self.host.around(spec, self._run(spec), None if saved is None else saved.layout)
            running = await self._begin(spec, around, lambda xml: self._create(spec, xml, saved))
        return await self.state(running.spec)

    @contextlib.asynccontextmanager
    async def _starting_one(self, spec: InstanceSpec) -> AsyncIterator[None]:
        if self._find(spec) is not None:
            raise InstanceBusyError("The instance is already running")
        before = self._running.get(spec.instance_dir)
        if before is not None:  # it has ended a moment ago
            await before.cleaned.wait()
        if refusal := self.host.refusal():
            raise DriverError(f'Failed to start instance "{spec.name}": {refusal}')
        self._starting += 1
        try:
            await self.prepare(spec)
            await self.host.find_version()
            self.info = self.host.info
            shutil.rmtree(self._run(spec), ignore_errors=True)
            self._run(spec).mkdir(mode=0o700, parents=True)
            yield
        finally:
            self._starting -= 1
            if not self._running and not self._starting:
                await self._hypervisor.rest()

    async def _begin(
        self, spec: InstanceSpec, around: Surroundings, create: Callable[[str], Awaitable[object]]
    ) -> RunningMachine:
        xml = definition(spec, around)
        await on_pool(disks.check_plain, spec)
        if around.layout is None:
            await on_pool(memory.forget, spec.volume_dir)  # after all refusals, before anything is written
            await on_pool(variables.renew, spec, around.firmware)
        _, skipped = await drive.build(spec)
        self._logs.begin(spec)
        await on_pool(templates.report_left_out, spec, skipped, spec.log_dir / OF_QEMU)
        beside: list[Child] = []
        try:
            await nics.prepare(self._helper, spec)
            await self._hypervisor.sees(spec.volume_dir)
            beside = await companions.begin(spec, around.run, kernel_vsock=around.kernel_vsock)
            await hotplug.begun(spec)  # first: libvirtd finishes the start also when this daemon dies
            await create(xml)
            running = self._find(spec)
            if running is None:
                raise DriverError("it ended right after its start")
            await nics.limit_again(self._helper, spec)
        except BaseException as error:
            companions.end(beside)
            await self._undo(spec)
            if isinstance(error, DriverError):
                raise DriverError(f'Failed to start instance "{spec.name}": {error}') from error
            raise
        await on_pool(templates.applied, spec)
        self._keep_socket(running)
        return running

    async def _undo(self, spec: InstanceSpec) -> None:
        """End a QEMU that is not wanted, if there is one: its start has failed, or its machine is elsewhere."""
        running = self._find(spec)
        if running is None:
            await self._clean(spec)
            return
        with running.stopping():
            await self._destroy(running)
            await self._over(running)

    async def _clean(self, spec: InstanceSpec) -> None:
        """Remove what a machine that has ended leaves on the host."""
        await self._files.end(spec.instance_dir)
        await self._consoles.end(spec.instance_dir)
        await hotplug.ended(self._helper, spec)
        shutil.rmtree(self._run(spec), ignore_errors=True)
        self._logs.end(spec)
        (spec.instance_dir / "agent.iso").unlink(missing_ok=True)

    async def stop(
        self, spec: InstanceSpec, *, timeout_s: float = -1, force: bool = False, hurry: bool = False
    ) -> None:
        """Stop and wait until every trace is gone. Raises InstanceBusyError, StopTimeoutError."""
        running = self._find(spec)
        if running is None:
            raise InstanceBusyError("The instance is already stopped")
        with running.stopping():
            if force:
                await self._destroy(running)
            else:
                limit_s = STOP_TIMEOUT_DEFAULT_S if timeout_s < 0 else timeout_s
                await self._power_off(running, limit_s)
            await self._over(running)

    async def save(self, spec: InstanceSpec) -> None:
        """Stop it, and keep what it has in its memory in its volume. Raises ApiError: it runs on then."""
        running = self._require(spec)
        if running.frozen:
            await self._check_running_fits(spec)  # one that is refused stays frozen
            await self.unfreeze(spec)
        with running.stopping():
            async with self.remembered(spec):
                await self._destroy(running)
            await self._over(running)

    async def _destroy(self, running: RunningMachine) -> None:
        """Ask libvirtd, who then knows at once; without its help the process is killed."""
        try:
            await self._hypervisor.with_domain(running.spec.disk_name, lambda domain: domain.destroy())
        except DriverError as error:
            log.debug("%s: %s", running.spec.name, error)  # it has ended by itself meanwhile, or libvirtd is gone
        if not running.ended.done():
            running.kill()
        await asyncio.wait_for(asyncio.shield(running.ended), KILL_S)

    async def _power_off(self, running: RunningMachine, timeout_s: float) -> None:
        """Press the power button until somebody hears it. Raises StopTimeoutError."""
        if running.frozen:
            await self.unfreeze(running.spec)
        until = asyncio.get_running_loop().time() + timeout_s
        while not running.ended.done():
            left_s = until - asyncio.get_running_loop().time()
            if left_s <= 0:
                raise StopTimeoutError('Failed shutting down instance, status is "Running": context deadline exceeded')
            try:
                await self._hypervisor.with_domain(running.spec.disk_name, lambda domain: domain.shutdownFlags(ACPI))
            except DriverError as error:
                log.debug("%s: %s", running.spec.name, error)
            await asyncio.wait([running.ended], timeout=min(PRESS_S, left_s))

    async def _over(self, running: RunningMachine) -> None:
        try:
            await running.agent.close()
            await self._clean(running.spec)
        finally:
            if self._running.get(running.spec.instance_dir) is running:
                del self._running[running.spec.instance_dir]
            running.cleaned.set()
        if not self._running and not self._starting:
            self._logs.rest()
            await self._hypervisor.rest()

    async def apply_limits(self, spec: InstanceSpec) -> None:
        """Make a changed `limits.memory` or `limits.cpu` true for a running machine. Raises BadRequestError for what needs a start."""
        running = self._find(spec)
        if running is not None:
            await hotplug.resize(self._hypervisor, spec)
            running.spec = spec

    async def unfreeze(self, spec: InstanceSpec) -> None:
        """See Holding. Disks that have come and gone meanwhile give their room back."""
        await super().unfreeze(spec)
        await self._hypervisor.with_domain(spec.disk_name, hotplug.close_unused)

    async def update_devices(self, spec: InstanceSpec) -> None:
        """Plug disks and nics in and out of a running machine. Raises DriverError."""
        running = self._find(spec)
        if running is not None:
            validate(spec)
            await hotplug.plug(self._hypervisor, self._helper, spec, self.still)
            # A guest that looks at its slots now also gives up what it was asked for in vain, as while it booted
            asyncio.get_running_loop().call_later(vsock.LATE_S, running.socket_wanted.set)
            running.spec = spec

    # --- looking --------------------------------------------------------------------------------------------

    def status(self, spec: InstanceSpec) -> RunStatus:
        """Return only the status, at once."""
        running = self._find(spec)
        if running is None:
            return RunStatus.STOPPED
        return RunStatus.FROZEN if running.frozen else RunStatus.RUNNING

    async def state(self, spec: InstanceSpec) -> RunState:
        """Return what is true now: of the process, and what the agent says if there is one."""
        running = self._find(spec)
        return STOPPED if running is None else await state_of(running, self.status(spec))

    async def measure(self, spec: InstanceSpec) -> Measured | None:
        """Return what its agent has counted, else what its process tells; None if it doesn't run."""
        running = self._find(spec)
        return None if running is None else await measured_of(running, self.status(spec))

    def _up(self, spec: InstanceSpec) -> RunningMachine:
        running = self._find(spec)
        if running is None:
            raise BadRequestError("Instance is not running")
        return running

    def _inside(self, spec: InstanceSpec) -> RunningMachine:
        running = self._up(spec)
        if running.frozen:
            raise BadRequestError("Instance is frozen")
        return running

    async def exec(self, spec: InstanceSpec, request: ExecRequest) -> ExecSession:
        """Run a command inside. Raises BadRequestError, also without an agent, DriverError."""
        return await AgentExecSession.begin(self._inside(spec).agent, request)

    async def files(self, spec: InstanceSpec, command: Command, fields: Sequence[tuple[str, str]] = ()) -> FileHelper:
        """Return what does `command` at the files of a running machine. Raises BadRequestError, DriverError."""
        if command == "sftp" and self._find(spec) is None:
            raise BadRequestError("Failed getting instance SFTP connection: Instance is not running")
        return await self._files.begin(spec.instance_dir, self._inside(spec).agent, command, fields)

    def guest_directory(self, spec: InstanceSpec) -> Path | None:
        """Return None: nothing of the host is mounted into a machine."""
        return None

    async def console(self, spec: InstanceSpec, *, force: bool = False) -> ConsoleSession:
        """Attach to its serial console. Raises BadRequestError."""
        self._up(spec)
        return await self._consoles.attach(spec.instance_dir, self._run(spec) / "console.sock", force=force)

    def display(self, spec: InstanceSpec) -> Display:
        """Return what connects to its screen, keyboard and mouse (SPICE). Raises BadRequestError."""
        self._up(spec)
        return functools.partial(connect, self._run(spec) / "spice.sock")

    async def screenshot(self, spec: InstanceSpec) -> bytes:
        """Return what it shows, as PNG. Raises BadRequestError, DriverError."""
        async with self._up(spec).turn:  # however many are asked for, one thread waits for this machine
            return await self._hypervisor.with_domain(spec.disk_name, picture)

    # --- across restarts and names --------------------------------------------------------------------------

    async def recover(self, specs: Sequence[InstanceSpec]) -> list[InstanceSpec]:
        """After a daemon restart: return those that still run, and find out whether KVM works."""
        spawn(self._look(), name="look for KVM")
        alive = [spec for spec in specs if self._find(spec) is not None]
        for spec in [spec for spec in alive if (self._run(spec) / LOADING).exists()]:
            await self._undo(spec)  # its volume still has the memory
            alive.remove(spec)
        for spec in specs:
            if spec not in alive:
                await self._clean(spec)
        for running in filter(None, map(self._find, alive)):
            self._keep_socket(running)
        if alive:
            spawn(self._follow(alive), name="follow virtual machines")
        return alive

    async def _look(self) -> None:
        await self.host.look()
        self.info = self.host.info

    async def _follow(self, specs: Sequence[InstanceSpec]) -> None:
        try:
            await self._hypervisor.found()
            for running in filter(None, map(self._find, specs)):
                await self._go_on(running)
            for running in filter(None, map(self._find, specs)):  # the last daemon may have died within a start
                await nics.limit_again(self._helper, running.spec)
        except DriverError as error:
            log.error("virtual machines run, but %s", error)

    async def rename(self, spec: InstanceSpec, new: InstanceSpec) -> None:
        """A stopped instance gets a new name or project."""
        if self._find(spec) is not None:
            raise InstanceBusyError("Renaming of running instance not allowed")
        await on_pool(rename_directories, spec, new)

    async def delete(self, spec: InstanceSpec) -> None:
        """Remove all that the driver keeps for a stopped instance, or for one that runs on another member now. Idempotent."""
        if self._is_double(spec):
            await self._undo(spec)
        if self._find(spec) is not None:
            raise InstanceBusyError("The instance is running")
        await self._clean(spec)
        await remove_directories(spec)

    async def close(self) -> None:
        """Free watches and connections; machines go on."""
        await self._hypervisor.close()
        self._logs.rest()
        for running in self._running.values():
            running.release()
            await running.agent.close()
            await self._files.end(running.spec.instance_dir)
            await self._consoles.end(running.spec.instance_dir)
        self._running.clear()
        await self._helper.close()

    # --- inside ---------------------------------------------------------------------------------------------

    def _find(self, spec: InstanceSpec) -> RunningMachine | None:
        """Return the living machine of this spec, adopting one that runs without our knowing."""
        running = self._running.get(spec.instance_dir)
        if running is not None:
            return None if running.ended.done() else running
        process = process_of(self._hypervisor.run, spec.disk_name)
        if process is None:
            return None
        with contextlib.suppress(ProcessLookupError):
            running = RunningMachine(spec, process, Agent(self._address(spec), drive.keys_directory(spec)), self._ended)
            running.frozen = (self._run(spec) / FROZEN).exists()
            self._running[spec.instance_dir] = running
            self._logs.follow(spec)
            self._logs(self._hypervisor.log_file)
            return running
        return None

    def _address(self, spec: InstanceSpec) -> Address:
        """Return the way to a machine's agent; of a device that the kernel made, its number is in QEMU's command line."""
        return vsock.number_of(self._hypervisor.run, spec.disk_name) or self._run(spec) / "agent.sock"

    def _ended(self, running: RunningMachine) -> None:
        """Called in the loop when QEMU is gone: powered off from inside, dead, or stopped by us."""
        if not running.stops:
            spawn(self._after(running), name=f"after {running.spec.name}")

    async def _after(self, running: RunningMachine) -> None:
        await self._over(running)
        if running.on_exit is not None:
            running.on_exit(ExitNotice(running.spec.name, running.spec.project, running.process.pid))

    def _require(self, spec: InstanceSpec) -> RunningMachine:
        running = self._find(spec)
        if running is None:
            raise InstanceBusyError("The instance is not running")
        return running
