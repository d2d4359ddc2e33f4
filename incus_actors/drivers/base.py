"""The vocabulary between those who decide (actors, services) and those who touch the machine (drivers).

Owns the protocol InstanceDriver and the frozen data all drivers share (storage: storage/base.py, specs.py; images: images/base.py).
Called by InstanceActor and StorageActor. A driver must never touch the database, the network API or
another member; its errors are DriverError (ours) or a ClientError (theirs), with the text the user reads.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Protocol, runtime_checkable

from msgspec import Struct, field

from incus_actors.domain.names import one_line
from incus_actors.errors import MemberError
from incus_actors.model.config_values import is_true

if TYPE_CHECKING:
    from incus_actors.drivers.file_access import Command, FileHelper
    from incus_actors.drivers.measured import Measured

Config = Mapping[str, str]
Devices = Mapping[str, Mapping[str, str]]


class DriverError(MemberError):
    """The machine refused. `log_excerpt` holds the last lines of the driver's own log, for ours."""

    def __init__(self, message: str, *, log_excerpt: str = "", remedy: str = "") -> None:
        super().__init__(message, remedy=remedy)
        self.log_excerpt = log_excerpt


class InstanceBusyError(DriverError):
    """It runs although it should not, or does not although it should ("The instance is already running")."""


class StopTimeoutError(DriverError):
    """A clean stop did not end in time; the instance still runs."""


# --- who may do what here ---------------------------------------------------------------------------------


class Availability(Struct, frozen=True):
    """Whether a driver works on this machine, and if not why (one sentence for the user)."""

    available: bool
    reason: str = ""


class DriverInfo(Struct, frozen=True):
    """What GET /1.0 tells: name, version and feature flags, as found on this machine. For instance drivers also:
    `maps_ids`, whether instances have ids of their own (idmaps); `confines`, whether a stranger may be root inside."""

    name: str
    version: str
    features: Mapping[str, bool] = field(default_factory=dict)
    maps_ids: bool = False
    confines: bool = False


# --- instances --------------------------------------------------------------------------------------------


class RunStatus(StrEnum):
    """Words of Incus; `code` is the number that goes with it."""

    RUNNING = "Running"
    STOPPED = "Stopped"
    FROZEN = "Frozen"
    STARTING = "Starting"
    STOPPING = "Stopping"
    ERROR = "Error"
    READY = "Ready"  #: runs, and has said through its socket that it is done with starting; no driver tells it

    @property
    def code(self) -> int:
        """Return Incus' status code (docs/rest-api.md 2)."""
        return _STATUS_CODES[self]


_STATUS_CODES = {
    RunStatus.RUNNING: 103,
    RunStatus.STOPPED: 102,
    RunStatus.FROZEN: 110,
    RunStatus.STARTING: 106,
    RunStatus.STOPPING: 107,
    RunStatus.ERROR: 112,
    RunStatus.READY: 113,
}


class IdMapEntry(Struct, frozen=True):
    """`size` ids from `container` on are `host`, `host`+1 ... outside."""

    kind: Literal["uid", "gid", "both"]
    container: int
    host: int
    size: int


class InstanceSpec(Struct, frozen=True):
    """Everything a driver needs to know of one instance; made afresh for each call from the database.

    `instance_dir` (`<dir>/instances/<project>_<name>`) belongs to the driver and outlives a daemon, not the
    instance; `volume_dir` is the storage volume: `rootfs/`, `metadata.yaml`, `templates/`. `config` and
    `devices` are the expanded ones. `idmap` empty means: the driver's default map.
    """

    name: str
    project: str
    instance_dir: Path
    volume_dir: Path
    log_dir: Path
    config: Config = field(default_factory=dict)
    devices: Devices = field(default_factory=dict)
    architecture: str = "x86_64"
    ephemeral: bool = False
    idmap: tuple[IdMapEntry, ...] = ()
    type: str = "container"  #: chooses the driver
    restricted: bool = False  #: so is its project: root inside is to be held to its limits
    project_memory_bytes: int = 0  #: what all instances of that restricted project may have; 0: no limit
    stateful: bool = False  #: it goes on with the memory that its volume has

    @property
    def rootfs(self) -> Path:
        """Return the directory that the instance sees as /."""
        return self.volume_dir / "rootfs"

    @property
    def log_file(self) -> Path:
        """Return the driver's log of this instance (`GET …/logs/lxc.log`)."""
        return self.log_dir / "lxc.log"

    @property
    def privileged(self) -> bool:
        """Return whether root inside is root outside (security.privileged)."""
        return is_true(self.config.get("security.privileged"))

    @property
    def disk_name(self) -> str:
        """Return the name on disk: `name`, or `project_name` outside the default project."""
        return disk_name(self.project, self.name)


def disk_name(project: str, name: str) -> str:
    """Return the file name of an instance. Raises ValueError for names that could leave their directory."""
    for part in (project, name):
        if not part or part in {".", ".."} or "/" in part or "\0" in part or len(part) > 200:
            raise ValueError(f"unsafe name {part!r}")
    return name if project == "default" else f"{project}_{name}"


class NetworkAddress(Struct, frozen=True):
    """`netmask` is the prefix length in decimal; scope: global, link or local."""

    family: Literal["inet", "inet6"]
    address: str
    netmask: str
    scope: str


class NetworkInterface(Struct, frozen=True):
    """One interface as seen inside the instance; `counters` has the keys of Incus (bytes_received ...)."""

    name: str
    addresses: tuple[NetworkAddress, ...]
    counters: Mapping[str, int]
    hwaddr: str = ""
    host_name: str = ""
    mtu: int = 0
    state: str = "up"
    type: str = "broadcast"


class RunState(Struct, frozen=True):
    """One look at an instance. `-1` means not known (no such cgroup controller here)."""

    status: RunStatus
    init_pid: int = 0
    started_at: float = 0.0  #: seconds since the epoch; 0 if not running
    processes: int = 0
    memory_usage_bytes: int = 0
    memory_peak_bytes: int = 0
    memory_total_bytes: int = 0
    swap_usage_bytes: int = 0
    swap_peak_bytes: int = 0
    cpu_ns: int = 0
    cpu_allocated_ns: int = 0
    network: Mapping[str, NetworkInterface] | None = None
    os_info: Mapping[str, str] | None = None  #: what the agent of a virtual machine says of its system


STOPPED = RunState(RunStatus.STOPPED)


class ExecRequest(Struct, frozen=True):
    """What to run inside. `environment` is complete (the driver adds nothing); width/height in characters.

    `ready`: awaited before the command begins, while what will run it is started already.
    """

    argv: tuple[str, ...]
    environment: Mapping[str, str] = field(default_factory=dict)
    uid: int = 0
    gid: int = 0
    cwd: str = "/"
    interactive: bool = False
    width: int = 80
    height: int = 24
    ready: Callable[[], Awaitable[object]] | None = None


class ExecError(DriverError):
    """The command could not be run: `exit_code` 127 "Command not found", 126 "Command not executable"."""

    def __init__(self, message: str, exit_code: int, *, log_excerpt: str = "") -> None:
        super().__init__(message, log_excerpt=log_excerpt)
        self.exit_code = exit_code


class ExecSession(Protocol):
    """A process running inside. With a pty `stdin` and `stdout` are the pty and `stderr` is None.

    Backpressure: write to `stdin` and `await stdin.drain()`; reading pauses by itself. `stdin.close()` is end
    of file (on a pty: nothing is sent, the terminal just is not written to any more).
    """

    interactive: bool
    stdin: asyncio.StreamWriter
    stdout: asyncio.StreamReader
    stderr: asyncio.StreamReader | None

    def resize(self, width: int, height: int) -> None:
        """Set the pty's size; nothing without one. Sizes no terminal has are cut to 0–65535."""

    def signal(self, number: int) -> None:
        """Send a signal to the process inside; nothing if it is gone. Raises ValueError if no signal."""

    async def wait(self) -> int:
        """Return the exit code: 0–255, 128+n if killed by signal n. All output is still to be read then."""

    async def close(self) -> None:
        """Kill the process if it still runs and free everything. Idempotent."""


class ConsoleSession(Protocol):
    """The instance's /dev/console. What is read is also in its log (`log_dir/console.log`)."""

    stdin: asyncio.StreamWriter
    stdout: asyncio.StreamReader

    def resize(self, width: int, height: int) -> None:
        """Set its size in characters."""

    async def close(self) -> None:
        """Detach. Idempotent."""


class ExitNotice(Struct, frozen=True):
    """An instance ended by itself or by someone else than `stop` of this driver."""

    name: str
    project: str
    init_pid: int


OnExit = Callable[[ExitNotice], None]


@runtime_checkable
class InstanceDriver(Protocol):
    """Runs instances. One call at a time per instance (InstanceActor sees to it); `state` and `exec` any time."""

    info: DriverInfo

    def availability(self) -> Availability:
        """Return whether instances can be run here; looks, changes nothing."""

    def validate(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError for config or devices that this driver cannot honour. Pure."""

    async def check(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError for config that only the machine itself can judge; asked when it is set."""

    async def prepare(self, spec: InstanceSpec) -> None:
        """Make the volume fit to start (ownership of the root file system, directories). Idempotent."""

    async def start(self, spec: InstanceSpec) -> RunState:
        """Start, return once init runs. Raises InstanceBusyError "The instance is already running"."""

    async def stop(
        self, spec: InstanceSpec, *, timeout_s: float = -1, force: bool = False, hurry: bool = False
    ) -> None:
        """Stop and wait until every trace is gone. Raises InstanceBusyError "The instance is already stopped",
        StopTimeoutError. `timeout_s` -1 waits for 600 s at most (a clean stop only). `hurry`: return as soon as nothing of it can write
        any more; what else it leaves may go later."""

    async def freeze(self, spec: InstanceSpec) -> None:
        """Suspend every process inside."""

    async def unfreeze(self, spec: InstanceSpec) -> None:
        """Let them go on."""

    async def state(self, spec: InstanceSpec) -> RunState:
        """Return what is true now; STOPPED if it doesn't run. Cheap: starts no process."""

    async def measure(self, spec: InstanceSpec) -> Measured | None:
        """Return what a running instance uses, in detail; None if it doesn't run. Starts no process either."""

    def status(self, spec: InstanceSpec) -> RunStatus:
        """Return only the status, at once (for lists)."""

    async def exec(self, spec: InstanceSpec, request: ExecRequest) -> ExecSession:
        """Run a command inside once `request.ready` says so; returns when it runs. Raises BadRequestError "Instance is
        not running" / "Instance is frozen", ExecError with exit code 127 or 126 (the operation's text and `return`)."""

    async def files(self, spec: InstanceSpec, command: Command, fields: Sequence[tuple[str, str]] = ()) -> FileHelper:
        """Return a helper that is at the instance's files, running or not, and does `command` there (file_access.py).
        The volume must be active. Raises DriverError."""

    def guest_directory(self, spec: InstanceSpec) -> Path | None:
        """Return the directory that the instance sees as /dev/incus, for a socket; None if it sees none."""

    async def console(self, spec: InstanceSpec, *, force: bool = False) -> ConsoleSession:
        """Attach to the console of a running instance; `force` takes it from whoever has it. Raises BadRequestError."""

    def watch(self, spec: InstanceSpec, on_exit: OnExit) -> None:
        """Call `on_exit` once when the running instance ends without `stop`. Replaces an earlier watch."""

    def unwatch(self, spec: InstanceSpec) -> None:
        """Forget the watch."""

    async def recover(self, specs: Sequence[InstanceSpec]) -> list[InstanceSpec]:
        """After a daemon restart: return those that still run (verified: pid and start time)."""

    async def apply_limits(self, spec: InstanceSpec) -> None:
        """Make changed `limits.*` true for a running instance; nothing for a stopped one."""

    async def update_devices(self, spec: InstanceSpec) -> None:
        """Give a running instance the devices of `spec`, as far as they can come and go while it runs; nothing for a
        stopped one. Raises DriverError; what was done until then stays, so that the old spec leads back."""

    async def rename(self, spec: InstanceSpec, new: InstanceSpec) -> None:
        """A stopped instance gets a new name or project: move what the driver keeps for it."""

    async def delete(self, spec: InstanceSpec) -> None:
        """Remove all that the driver keeps for a stopped instance (not its volume). Idempotent."""

    async def close(self) -> None:
        """Free watches and helpers; instances go on."""


@runtime_checkable
class Foresight(InstanceDriver, Protocol):
    """What an InstanceDriver may have besides: it does beforehand what would keep an instance from running."""

    async def foresee(self, volumes: Path | None, *, nics: bool = True) -> None:
        """An instance will stop here soon; with `volumes` start, from a volume that will be in that directory. `nics`: it may have some.
        Never raises an error, and nothing is lost if it comes otherwise."""


@runtime_checkable
class StandsStill(InstanceDriver, Protocol):
    """What an InstanceDriver may have besides."""

    def still(self, spec: InstanceSpec) -> AbstractAsyncContextManager[None]:
        """Have a running instance do nothing for the length of the block, and go on also when this daemon dies in it."""


@runtime_checkable
class KeepsMemory(InstanceDriver, Protocol):
    """What an InstanceDriver may have besides."""

    async def save(self, spec: InstanceSpec) -> None:
        """Stop it with its memory in its volume: a start with `spec.stateful` goes on with that. Raises ApiError: it runs on then."""

    async def check_saved(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError, DriverError unless it could go on with memory that is in `spec.volume_dir`, which is only read."""

    def remembered(self, spec: InstanceSpec) -> AbstractAsyncContextManager[None]:
        """Have it stand still for the length of the block, with what it has in its memory in its volume."""


class Sockets(Struct, frozen=True):
    """One end of each of the two connections of a live migration."""

    disk: socket.socket
    memory: socket.socket


@runtime_checkable
class MovesLive(InstanceDriver, Protocol):
    """What an InstanceDriver may have besides. While an instance moves it is at both places; `delete` ends it where it doesn't belong. All raise
    DriverError."""

    def obstacle(self, spec: InstanceSpec) -> str:
        """Return why a running instance can't move as it is, "" if it can."""

    async def leave(self, spec: InstanceSpec) -> bytes:
        """It is about to; return its shape, for `expect`. Raises BadRequestError while somebody reads its disk."""

    async def send(self, spec: InstanceSpec, sockets: Sockets) -> None:
        """Send its disk and its memory while it runs; it is paused at the end."""

    async def stay(self, spec: InstanceSpec) -> None:
        """Let it go on, if it was about to leave. Idempotent."""

    def expect(self, spec: InstanceSpec, shape: bytes) -> AbstractAsyncContextManager[Sockets]:
        """Make ready for one, and give where it is to be sent to. Raises BadRequestError if it can't run here."""

    async def receive(self, spec: InstanceSpec) -> None:
        """Return when all of it is here, paused."""

    async def arrived(self, spec: InstanceSpec) -> None:
        """Let it go on, if it has come that way. Idempotent."""


# --- transfers -----------------------------------------------------------------------------------------------


class ProgressReport(Struct, frozen=True):
    """Where a long transfer is. `percent` None: total not known."""

    processed_bytes: int
    percent: int | None
    speed_bytes: int  #: per second


Progress = Callable[[ProgressReport], None]


def exit_code_of(status: int) -> int:
    """Return 0–255 for a `subprocess` return code (negative = signal → 128+n)."""
    return 128 - status if status < 0 else status & 0xFF


STOP_TIMEOUT_DEFAULT_S = 600.0


def guests_words(text: str) -> str:
    """Return the beginning of what a guest has said, without what a terminal takes for an order: operators read it."""
    return one_line(text[:1000])
