"""The instance drivers of this machine, one for each type of instance; the type in an instance's row says which.

Owns the choice for each call; given to the actors as `Host.driver`. Must know nothing of what a driver does.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from incus_actors.drivers.base import (
    ConsoleSession,
    DriverError,
    DriverInfo,
    ExecRequest,
    ExecSession,
    Foresight,
    InstanceDriver,
    InstanceSpec,
    KeepsMemory,
    MovesLive,
    OnExit,
    RunState,
    RunStatus,
    StandsStill,
)
from incus_actors.drivers.qemu.display import Display
from incus_actors.drivers.qemu.driver import QemuDriver
from incus_actors.errors import UNREADABLE, BadRequestError, NotImplementedHereError

if TYPE_CHECKING:
    from incus_actors.drivers.file_access import Command, FileHelper
    from incus_actors.drivers.measured import Measured

_log = logging.getLogger(__name__)


class InstanceDrivers:
    """Answers as drivers.base.InstanceDriver does, each call by the driver of `spec.type`. What is asked of a type that
    this machine can't run raises NotImplementedHereError; its status is Error, so that lists go on.

    `refusals`: of a type that can't always start, why it can't just now, "" if it can. What runs is driven all the same.
    """

    def __init__(
        self, by_type: Mapping[str, InstanceDriver], refusals: Mapping[str, Callable[[], str]] | None = None
    ) -> None:
        self._by_type = dict(by_type)
        self._refusals = dict(refusals or {})
        self._pauses: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @property
    def types(self) -> tuple[str, ...]:
        """Return the types of instances that can start here now."""
        return tuple(sorted(of for of in self._by_type if not self.refusal(of)))

    def refusal(self, instance_type: str) -> str:
        """Return why instances of a type can't start here just now, "" if they can, or never could."""
        return self._refusals[instance_type]() if instance_type in self._refusals else ""

    def require(self, instance_type: str) -> None:
        """Raise NotImplementedHereError, with the reason, for a type that can't start here now."""
        self.of(instance_type)
        if reason := self.refusal(instance_type):
            raise NotImplementedHereError(f'Instance type "{instance_type}" is not supported on this server: {reason}')

    @property
    def info(self) -> DriverInfo:
        """Return all of them as `GET /1.0` shows them: "lxc | qemu"."""
        found = [self._by_type[of].info for of in self.types]
        features = {name: there for info in found for name, there in info.features.items()}
        return DriverInfo(" | ".join(i.name for i in found), " | ".join(i.version for i in found), features)

    def of(self, instance_type: str) -> InstanceDriver:
        """Return the driver of a type. Raises NotImplementedHereError."""
        try:
            return self._by_type[instance_type]
        except KeyError:
            message = f'Instance type "{instance_type}" is not supported on this server'
            raise NotImplementedHereError(message) from None

    def validate(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError for config or devices that the driver cannot honour."""
        self.of(spec.type).validate(spec)

    async def check(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError for config that only the machine itself can judge."""
        await self.of(spec.type).check(spec)

    async def prepare(self, spec: InstanceSpec) -> None:
        """Make the volume fit to start."""
        await self.of(spec.type).prepare(spec)

    async def foresee(self, instance_type: str, volumes: Path | None = None, *, nics: bool = True) -> None:
        """Have the driver do beforehand what it can, if an instance will stop here soon, or start from a volume in `volumes`."""
        driver = self._by_type.get(instance_type)
        if isinstance(driver, Foresight):
            await driver.foresee(volumes, nics=nics)

    async def start(self, spec: InstanceSpec) -> RunState:
        """Start, return once it runs."""
        try:
            return await self.of(spec.type).start(spec)
        except OSError as error:  # as of a full disk: without an answer the plan that starts it would never end
            raise DriverError(f'Failed to start instance "{spec.name}": {error.strerror or error}') from error
        except (*UNREADABLE, RecursionError) as error:  # nor if its files have what nobody has thought of
            _log.exception("the start of %s has met a defect", spec.disk_name)
            raise DriverError(f'Failed to start instance "{spec.name}": {error!r}') from error

    async def stop(
        self, spec: InstanceSpec, *, timeout_s: float = -1, force: bool = False, hurry: bool = False
    ) -> None:
        """Stop and wait until every trace is gone."""
        await self.of(spec.type).stop(spec, timeout_s=timeout_s, force=force, hurry=hurry)

    async def freeze(self, spec: InstanceSpec) -> None:
        """Suspend it."""
        await self.of(spec.type).freeze(spec)

    async def unfreeze(self, spec: InstanceSpec) -> None:
        """Let it go on."""
        await self.of(spec.type).unfreeze(spec)

    async def state(self, spec: InstanceSpec) -> RunState:
        """Return what is true now."""
        return await self._by_type[spec.type].state(spec) if spec.type in self._by_type else RunState(RunStatus.ERROR)

    async def measure(self, spec: InstanceSpec) -> Measured | None:
        """Return what a running instance uses, in detail."""
        return await self._by_type[spec.type].measure(spec) if spec.type in self._by_type else None

    def status(self, spec: InstanceSpec) -> RunStatus:
        """Return only the status, at once."""
        return self._by_type[spec.type].status(spec) if spec.type in self._by_type else RunStatus.ERROR

    async def exec(self, spec: InstanceSpec, request: ExecRequest) -> ExecSession:
        """Run a command inside."""
        return await self.of(spec.type).exec(spec, request)

    async def files(self, spec: InstanceSpec, command: Command, fields: Sequence[tuple[str, str]] = ()) -> FileHelper:
        """Return a helper that is at the instance's files."""
        return await self.of(spec.type).files(spec, command, fields)

    def guest_directory(self, spec: InstanceSpec) -> Path | None:
        """Return the directory that the instance sees as /dev/incus."""
        return self.of(spec.type).guest_directory(spec)

    async def console(self, spec: InstanceSpec, *, force: bool = False) -> ConsoleSession:
        """Attach to the console."""
        return await self.of(spec.type).console(spec, force=force)

    def watch(self, spec: InstanceSpec, on_exit: OnExit) -> None:
        """Call `on_exit` once when the running instance ends without `stop`."""
        self.of(spec.type).watch(spec, on_exit)

    def unwatch(self, spec: InstanceSpec) -> None:
        """Forget the watch."""
        if spec.type in self._by_type:
            self._by_type[spec.type].unwatch(spec)

    async def recover(self, specs: Sequence[InstanceSpec]) -> list[InstanceSpec]:
        """After a daemon restart: return those that still run."""
        running: list[InstanceSpec] = []
        for of, driver in self._by_type.items():
            running += await driver.recover([spec for spec in specs if spec.type == of])
        return running

    async def apply_limits(self, spec: InstanceSpec) -> None:
        """Make changed `limits.*` true for a running instance."""
        await self.of(spec.type).apply_limits(spec)

    @asynccontextmanager
    async def still(self, spec: InstanceSpec) -> AsyncIterator[None]:
        """Have a running virtual machine write nothing for the length of the block: its disk is one file, and half of what
        it is at one moment with half of the next is no disk."""
        driver = self._by_type.get(spec.type)
        if (
            spec.type != "virtual-machine"
            or not isinstance(driver, StandsStill)
            or driver.status(spec) not in (RunStatus.RUNNING, RunStatus.FROZEN)  # a frozen one may be thawed meanwhile
        ):
            yield
        else:
            async with driver.still(spec):
                yield

    def remembered(self, spec: InstanceSpec) -> AbstractAsyncContextManager[None]:
        """Have a running instance stand still for the length of the block, with what it has in its memory in its volume. Raises
        NotImplementedHereError, DriverError."""
        driver = self.of(spec.type)
        if not isinstance(driver, KeepsMemory):
            raise NotImplementedHereError("Only virtual machines can be kept with their memory")
        return driver.remembered(spec)

    @asynccontextmanager
    async def paused(self, spec: InstanceSpec) -> AsyncIterator[None]:
        """Have a running instance of any type do nothing for the length of the block, so that its files belong together. Raises DriverError."""
        # In turn: the first to finish would let it go on under the other one.
        async with self._pauses.setdefault(spec.disk_name, asyncio.Lock()), self._paused(spec):
            yield

    @asynccontextmanager
    async def _paused(self, spec: InstanceSpec) -> AsyncIterator[None]:
        driver = self.of(spec.type)
        if driver.status(spec) is not RunStatus.RUNNING:
            yield
        elif isinstance(driver, StandsStill):
            async with driver.still(spec):
                yield
        else:
            await driver.freeze(spec)
            try:
                yield
            finally:
                if driver.status(spec) is RunStatus.FROZEN:  # it may have ended
                    await driver.unfreeze(spec)

    def live(self, instance_type: str) -> MovesLive | None:
        """Return what moves instances of a type while they run, None if nothing does."""
        driver = self._by_type.get(instance_type)
        return driver if isinstance(driver, MovesLive) else None

    def _machine(self, spec: InstanceSpec) -> QemuDriver:
        driver = self.of(spec.type)
        if not isinstance(driver, QemuDriver):
            raise BadRequestError("VGA console is only supported by virtual machines")
        return driver

    def display(self, spec: InstanceSpec) -> Display:
        """Return what connects to the display of a running machine. Raises BadRequestError."""
        return self._machine(spec).display(spec)

    async def screenshot(self, spec: InstanceSpec) -> bytes:
        """Return what a running machine shows, as PNG. Raises BadRequestError, DriverError."""
        return await self._machine(spec).screenshot(spec)

    async def update_devices(self, spec: InstanceSpec) -> None:
        """Give a running instance the devices of `spec`."""
        await self.of(spec.type).update_devices(spec)

    async def rename(self, spec: InstanceSpec, new: InstanceSpec) -> None:
        """Move what the driver keeps for a stopped instance."""
        await self.of(spec.type).rename(spec, new)

    async def delete(self, spec: InstanceSpec) -> None:
        """Remove all that the driver keeps for a stopped instance."""
        await self.of(spec.type).delete(spec)

    async def close(self) -> None:
        """Free watches and helpers; instances go on."""
        for driver in self._by_type.values():
            await driver.close()
