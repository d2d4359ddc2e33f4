"""Machines and connections in memory: tests decide when instances start, hang, die or fail, and when a wire breaks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pty
import termios
import tty
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from incus_actors.drivers.base import (
    Availability,
    DriverInfo,
    ExecError,
    ExecRequest,
    ExitNotice,
    InstanceBusyError,
    InstanceSpec,
    OnExit,
    RunState,
    RunStatus,
    StopTimeoutError,
    exit_code_of,
)
from incus_actors.drivers.file_access import Command, FileHelper, FileHelpers, owner_fields
from incus_actors.drivers.measured import Measured, of_state
from incus_actors.tasks import spawn


class LocalSession:
    """drivers.base.ExecSession of a process of this very machine."""

    interactive = False

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self.process = process
        self.stdin, self.stdout, self.stderr = process.stdin, process.stdout, process.stderr
        self.resized: list[tuple[int, int]] = []

    def resize(self, width: int, height: int) -> None:
        self.resized.append((width, height))

    def signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(number)

    async def wait(self) -> int:
        return exit_code_of(await self.process.wait())

    async def close(self) -> None:
        self.signal(9)
        await self.process.wait()
        self.stdin.close()
        with contextlib.suppress(ConnectionError):
            await self.stdin.wait_closed()


class LocalConsole:
    """drivers.base.ConsoleSession; `inside` is the terminal that an instance's getty would have."""

    stdin: asyncio.StreamWriter

    def __init__(self) -> None:
        self._outside, self.inside = pty.openpty()
        tty.setraw(self.inside)
        os.set_blocking(self._outside, False)
        self.stdout = asyncio.StreamReader()
        asyncio.get_running_loop().add_reader(self._outside, self._read)

    def _read(self) -> None:
        try:
            self.stdout.feed_data(os.read(self._outside, 4096))
        except OSError:  # nobody has the terminal any more
            self._end()

    def _end(self) -> None:
        if asyncio.get_running_loop().remove_reader(self._outside):
            self.stdout.feed_eof()

    async def open(self) -> None:
        loop, pipe = asyncio.get_running_loop(), os.fdopen(os.dup(self._outside), "wb", buffering=0)
        protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader())
        transport, _ = await loop.connect_write_pipe(lambda: protocol, pipe)
        self.stdin = asyncio.StreamWriter(transport, protocol, None, loop)

    @property
    def closed(self) -> bool:
        return self._outside < 0

    def resize(self, width: int, height: int) -> None:
        termios.tcsetwinsize(self._outside, (height, width))

    async def close(self) -> None:
        if self._outside >= 0:
            self._end()
            os.close(self._outside)
            self._outside = -1
            self.stdin.close()
            with contextlib.suppress(OSError):
                await self.stdin.wait_closed()


@dataclass
class MemoryDriver:
    """drivers.base.InstanceDriver whose instances are entries of `running`. `fail[method]` is raised once."""

    info: DriverInfo = field(default_factory=lambda: DriverInfo("memory", "1", confines=True))
    running: dict[str, RunStatus] = field(default_factory=dict)
    fail: dict[str, Exception] = field(default_factory=dict)
    calls: list[str] = field(default_factory=list)
    watches: dict[str, OnExit] = field(default_factory=dict)
    devices: dict[str, dict[str, dict[str, str]]] = field(default_factory=dict)  #: last given to a running one
    obeys: bool = True  #: whether instances end when they are asked to
    hold: dict[str, asyncio.Event] = field(default_factory=dict)  #: method → it waits for this
    helpers: FileHelpers = field(default_factory=FileHelpers)
    consoles: list[LocalConsole] = field(default_factory=list)

    def availability(self) -> Availability:
        return Availability(True)

    async def _call(self, method: str, spec: InstanceSpec) -> None:
        self.calls.append(f"{method} {spec.disk_name}")
        if method in self.hold:
            await self.hold[method].wait()
        if method in self.fail:
            raise self.fail.pop(method)

    def validate(self, spec: InstanceSpec) -> None:
        if "validate" in self.fail:
            raise self.fail.pop("validate")

    async def check(self, spec: InstanceSpec) -> None:
        if "check" in self.fail:
            raise self.fail.pop("check")

    async def prepare(self, spec: InstanceSpec) -> None:
        await self._call("prepare", spec)

    async def start(self, spec: InstanceSpec) -> RunState:
        await self._call("start", spec)
        if spec.disk_name in self.running:
            raise InstanceBusyError("The instance is already running")
        self.running[spec.disk_name] = RunStatus.RUNNING
        return RunState(RunStatus.RUNNING, init_pid=1000)

    async def stop(
        self, spec: InstanceSpec, *, timeout_s: float = -1, force: bool = False, hurry: bool = False
    ) -> None:
        await self._call("kill" if force else "stop", spec)
        if spec.disk_name not in self.running:
            raise InstanceBusyError("The instance is already stopped")
        if not force and not self.obeys:
            if timeout_s < 0:
                await asyncio.Event().wait()
            raise StopTimeoutError('Failed shutting down instance, status is "Running": context deadline exceeded')
        del self.running[spec.disk_name]

    async def freeze(self, spec: InstanceSpec) -> None:
        await self._call("freeze", spec)
        self.running[spec.disk_name] = RunStatus.FROZEN

    async def unfreeze(self, spec: InstanceSpec) -> None:
        await self._call("unfreeze", spec)
        self.running[spec.disk_name] = RunStatus.RUNNING

    async def state(self, spec: InstanceSpec) -> RunState:
        if "state" in self.fail:
            raise self.fail.pop("state")
        return RunState(self.status(spec), init_pid=1000, started_at=1.5, memory_usage_bytes=4096, processes=3)

    async def measure(self, spec: InstanceSpec) -> Measured | None:
        if self.status(spec) is RunStatus.STOPPED:
            return None
        return of_state(await self.state(spec), 2, None)

    def status(self, spec: InstanceSpec) -> RunStatus:
        return self.running.get(spec.disk_name, RunStatus.STOPPED)

    async def exec(self, spec: InstanceSpec, request: ExecRequest) -> LocalSession:
        if request.ready is not None:
            await request.ready()
        await self._call("exec", spec)
        try:
            process = await asyncio.create_subprocess_exec(
                *request.argv, env=dict(request.environment), stdin=-1, stdout=-1, stderr=-1
            )
        except FileNotFoundError:
            raise ExecError("Command not found", 127) from None
        return LocalSession(process)

    async def files(self, spec: InstanceSpec, command: Command, fields: Any = ()) -> FileHelper:
        given = [*owner_fields(own_users=False, single=True), ("rootfs", str(spec.rootfs)), *fields]
        return await self.helpers.begin(spec.instance_dir, command, given)

    def guest_directory(self, spec: InstanceSpec) -> Path | None:
        spec.instance_dir.mkdir(parents=True, exist_ok=True)
        return spec.instance_dir / "guest"

    async def console(self, spec: InstanceSpec, *, force: bool = False) -> LocalConsole:
        await self._call("console", spec)
        console = LocalConsole()
        await console.open()
        self.consoles.append(console)
        return console

    def watch(self, spec: InstanceSpec, on_exit: OnExit) -> None:
        self.watches[spec.disk_name] = on_exit

    def unwatch(self, spec: InstanceSpec) -> None:
        self.watches.pop(spec.disk_name, None)

    async def recover(self, specs: Any) -> list[InstanceSpec]:
        return [spec for spec in specs if spec.disk_name in self.running]

    async def apply_limits(self, spec: InstanceSpec) -> None:
        await self._call("apply_limits", spec)

    async def update_devices(self, spec: InstanceSpec) -> None:
        await self._call("update_devices", spec)
        self.devices[spec.disk_name] = {name: dict(device) for name, device in spec.devices.items()}

    async def rename(self, spec: InstanceSpec, new: InstanceSpec) -> None:
        await self._call("rename", spec)

    async def delete(self, spec: InstanceSpec) -> None:
        await self._call("delete", spec)

    async def close(self) -> None:
        self.watches.clear()

    def die(self, name: str) -> None:
        """The instance ends by itself."""
        del self.running[name]
        watch = self.watches.pop(name, None)
        if watch is not None:
            watch(ExitNotice(name, "default", 1000))


class QueueWire:
    """One end of a drivers.rsync.Wire between two parts of a test."""

    def __init__(self, incoming: asyncio.Queue[Any], outgoing: asyncio.Queue[Any], gone: asyncio.Event) -> None:
        self.incoming, self.outgoing = incoming, outgoing
        self.gone = gone  #: one of both has hung up

    async def send(self, data: bytes | None) -> None:
        if self.gone.is_set():
            raise ConnectionResetError("the other side has closed the connection")
        await self.outgoing.put(data)

    async def end(self) -> None:
        await self.send(None)

    async def receive(self) -> bytes | None:
        getting, gone = (spawn(one, name="wire") for one in (self.incoming.get(), self.gone.wait()))
        await asyncio.wait({getting, gone}, return_when=asyncio.FIRST_COMPLETED)
        gone.cancel()
        if getting.done():
            return getting.result()  # type: ignore[no-any-return]
        getting.cancel()
        if self.incoming.empty():
            raise ConnectionResetError("the other side has closed the connection")
        return self.incoming.get_nowait()  # type: ignore[no-any-return]

    def hang_up(self) -> None:
        """What was sent still arrives; who waits for room goes on, and hears of it next time."""
        self.gone.set()
        while self.incoming.full():
            self.incoming.get_nowait()

    @classmethod
    def pair(cls) -> tuple[QueueWire, QueueWire]:
        """Return both ends; each holds back who sends too much."""
        one: asyncio.Queue[Any] = asyncio.Queue(8)
        other: asyncio.Queue[Any] = asyncio.Queue(8)
        gone = asyncio.Event()
        return cls(one, other, gone), cls(other, one, gone)


@dataclass
class MachineDriver(MemoryDriver):
    """Says when its machines stand still."""

    @contextlib.asynccontextmanager
    async def still(self, spec: InstanceSpec) -> AsyncIterator[None]:
        self.calls.append(f"still {spec.disk_name}")
        yield
        self.calls.append(f"goes on {spec.disk_name}")
