"""System containers through liblxc.

Owns, per running instance, two pidfds (init and its liblxc monitor) and a netlink socket. Called by
InstanceActor. Forks happen in `helpers/lxc_helper.py` only (docs/design.md D14); a stop needs no helper at all: a
signal to init, then the end of the monitor, which frees everything. Must never trust a pid without its start
time, nor believe its own memory after a restart: the control group tells what runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from incus_actors import lazy
from incus_actors.drivers import cgroups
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
    OnExit,
    RunState,
    RunStatus,
    StopTimeoutError,
)
from incus_actors.drivers.child import helper_argv, run_helper
from incus_actors.drivers.file_access import Command, FileHelper, FileHelpers
from incus_actors.drivers.instance_directories import remove_directories, rename_directories
from incus_actors.drivers.lxc import liblxc, notify
from incus_actors.drivers.lxc.host import LxcHost, find_init, load_modules
from incus_actors.drivers.lxc.lease_groups import LeaseGroups
from incus_actors.drivers.lxc.raw import parse_raw
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import UNREADABLE, ApiError, BadRequestError
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.drivers.exec_session import HelperExecSession
    from incus_actors.drivers.forks import Forks
    from incus_actors.drivers.limits import limit_files
    from incus_actors.drivers.lxc import access as lxc_access
    from incus_actors.drivers.lxc import devices as lxc_devices
    from incus_actors.drivers.lxc import disks as lxc_disks
    from incus_actors.drivers.lxc import nics as lxc_nics
    from incus_actors.drivers.lxc import throttles
    from incus_actors.drivers.lxc.config import oom_score, process_limits, validate
    from incus_actors.drivers.lxc.running import RunningContainer, change_running
    from incus_actors.drivers.lxc.start import Starter, filter_field
    from incus_actors.drivers.measured import Measured, file_system

log = logging.getLogger(__name__)


class LxcDriver:
    """The InstanceDriver of real containers. `directory` is the daemon's own (`$INCUS_DIR`)."""

    def __init__(self, directory: Path, helper: NetworkHelper | None = None) -> None:
        self._host = LxcHost(directory)
        self.leases = LeaseGroups(self._host)
        self._helper = NetworkHelper() if helper is None else helper
        self._running = self._host.running
        self._rebooting: dict[Path, tuple[RunningContainer, asyncio.Task[None]]] = {}
        self._leaving: dict[Path, asyncio.Task[None]] = {}  #: containers that have ended, and are being tidied up after
        self._extension = liblxc.extension_directory()
        self._forks = lazy.built(Forks, helper_argv("lxc_helper", "forks", str(self._extension)))
        self._starter = lazy.built(Starter, self._host, self._helper, self._forks)
        self._files = lazy.built(FileHelpers)
        self._consoles = lazy.built(lambda: lxc_access.Consoles(self._extension))
        self.info = DriverInfo("lxc", "", maps_ids=True, confines=True)

    # --- what is possible here ---

    def availability(self) -> Availability:
        """Return whether containers can run here; starts one helper for some 10 ms, the first time."""
        try:
            extension = self._host.require_containers(self._extension)
            version = self.info.version or liblxc.version(extension)
        except DriverError as error:
            return Availability(False, str(error))
        features = {"cgroup2": self._host.layout.v2 is not None, "pidfd": True, "seccomp_notify": False}
        self.info = DriverInfo("lxc", version, features, maps_ids=True, confines=True)
        return Availability(True)

    def validate(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError for config or devices that this driver cannot honour. Pure."""
        validate(spec)
        limit_files(spec.config, self._host.machine(), spec.disk_name)

    async def check(self, spec: InstanceSpec) -> None:
        """Raise BadRequestError for `raw.lxc` that liblxc would refuse at the start."""
        items = parse_raw(spec.config.get("raw.lxc", ""))
        if items:
            fields = [("name", "check"), ("path", "/run"), *(("config", f"{key}={value}") for key, value in items)]
            answer = await run_helper("lxc_helper", ["check", str(self._extension)], fields)
            if answer["refused"]:
                raise BadRequestError(f"liblxc refuses the raw.lxc line: {answer['refused']}")

    # --- life ---

    async def prepare(self, spec: InstanceSpec) -> None:
        """Make the volume fit to start: owners for the id map (unless the mount maps them), directories."""
        await self._starter.prepare(spec)

    async def foresee(self, volumes: Path | None, *, nics: bool = True) -> None:
        """See Foresight."""
        with contextlib.suppress(ApiError, OSError):  # whoever needs it says what is wrong
            if nics:
                await self._helper.warm_up()
            if volumes is not None:
                self._forks.warm_up()
                await self._host.owners.idmapped_mounts(volumes)

    async def start(self, spec: InstanceSpec) -> RunState:
        """Start, return once init runs. Raises InstanceBusyError, BadRequestError, DriverError."""
        await self._settled(spec)
        if self._find(spec) is not None:
            raise InstanceBusyError("The instance is already running")
        await self._start(spec)
        return await self.state(spec)

    async def _start(self, spec: InstanceSpec) -> RunningContainer:
        items, given = await self._starter.configuration(spec)
        async with self._host.starting(spec):
            pid = await self._starter.run(spec, items)
            running = self._adopt(spec, pid)
            if running is None:
                excerpt = liblxc.log_excerpt(spec.log_file)
                raise DriverError(f'Instance "{spec.name}" ended right after its start', log_excerpt=excerpt)
            with contextlib.suppress(OSError):  # it has ended
                cgroups.bound(self._host.layout, running.group)
            lxc_disks.note_started(given)
            try:
                await self._host.projects.grow(spec)  # in version 2 a new group could take no limit before
                await throttles.apply(self._host.layout, running.group, {}, await on_pool(throttles.wanted, spec))
                await lxc_devices.begun(spec, running.init.pid)
            except DriverError:
                await self.stop(spec, force=True)
                raise
            return running

    async def stop(
        self, spec: InstanceSpec, *, timeout_s: float = -1, force: bool = False, hurry: bool = False
    ) -> None:
        """Stop and wait until every trace is gone. Raises InstanceBusyError, StopTimeoutError."""
        running = await self._living(spec)
        if running is None:
            raise InstanceBusyError("The instance is already stopped")
        if self.leases.is_frozen(spec.disk_name):
            if not force:
                raise DriverError("The instance is frozen: its member has no contact with a majority of the cluster")
            await self.leases.kill(spec.disk_name)
        running.stops += 1
        try:
            await lxc_nics.release(self._helper, running.spec, running.init.pid)
            if cgroups.is_frozen(self._host.layout, running.group):
                await self._host.set_frozen(running, False)
            if force:
                await self._host.kill(running)
                await self._wait_ended(running, 0, hurry)
            else:
                limit_s = STOP_TIMEOUT_DEFAULT_S if timeout_s < 0 else timeout_s
                await running.halt()
                await self._wait_ended(running, limit_s, hurry)
        except StopTimeoutError:
            await lxc_nics.release(self._helper, running.spec, running.init.pid, undo=True)
            raise
        finally:
            running.stops -= 1

    async def _wait_ended(self, running: RunningContainer, timeout_s: float, hurry: bool) -> None:
        try:
            await asyncio.wait_for(asyncio.shield(running.ended), timeout_s)
        except TimeoutError:
            raise StopTimeoutError(
                'Failed shutting down instance, status is "Running": context deadline exceeded'
            ) from None
        await self._host.remove_groups(running.spec, kill=True)
        if not hurry:
            await self._settled(running.spec)

    async def _leave(self, spec: InstanceSpec) -> None:
        """It has ended: remove what it and its devices have left on the host."""
        try:
            await lxc_access.end_access(self._files, self._consoles, spec.instance_dir)
            notify.ended(spec, self._host.lxc_path)
            await lxc_devices.ended(self._helper, spec)
        except (ApiError, OSError) as error:
            log.warning("%s has ended, and leaves something on the host: %s", spec.name, error)
        finally:
            del self._leaving[spec.instance_dir]

    async def freeze(self, spec: InstanceSpec) -> None:
        """Suspend every process inside. Raises InstanceBusyError if it doesn't run."""
        await change_running(partial(self._living, spec), self._freeze)
        self._require(spec)

    async def _freeze(self, running: RunningContainer) -> None:
        await self._host.set_frozen(running, True)
        await running.await_end_if_begun()  # what a reboot has emptied freezes, too

    async def unfreeze(self, spec: InstanceSpec) -> None:
        """Let them go on."""
        await self._host.set_frozen(self._require(spec), False)

    def still(self, spec: InstanceSpec) -> contextlib.AbstractAsyncContextManager[None]:
        """See StandsStill."""
        return self._host.still(self._require(spec))

    async def apply_limits(self, spec: InstanceSpec) -> None:
        """Write changed `limits.*` to the control groups of a running instance; nothing for a stopped one."""
        await change_running(partial(self._living, spec), partial(self._apply_limits, spec))

    async def _apply_limits(self, spec: InstanceSpec, running: RunningContainer) -> None:
        await load_modules(spec.config.get("linux.kernel_modules", ""))
        old, new = await on_pool(throttles.wanted, running.spec), await on_pool(throttles.wanted, spec)
        await self._host.change_limits(running, spec)
        running.spec = spec  # if the rest fails, the way back begins here
        await throttles.apply(self._host.layout, running.group, old, new)

    async def update_devices(self, spec: InstanceSpec) -> None:
        """Plug devices in and out of a running container. Raises DriverError."""
        await change_running(partial(self._living, spec), partial(self._update_devices, spec))

    async def _update_devices(self, spec: InstanceSpec, running: RunningContainer) -> None:
        await self._host.permit(running, spec, self._extension)
        await lxc_devices.plug(self._helper, spec, running.init.pid)
        running.spec = spec

    # --- looking ---

    def status(self, spec: InstanceSpec) -> RunStatus:
        """Return only the status, at once: one or two small reads."""
        if spec.instance_dir in self._rebooting:
            return RunStatus.RUNNING
        running = self._find(spec)
        if running is None:
            return RunStatus.STOPPED
        return RunStatus.FROZEN if self._host.is_paused(running) else RunStatus.RUNNING

    async def state(self, spec: InstanceSpec) -> RunState:
        """Return what is true now; starts no process, reads some ten small files, and asks a thread for the network."""
        running = await self._living(spec)
        if running is None:
            return STOPPED
        state = await self._host.state_of(running)
        return STOPPED if running.ended.done() else state

    async def measure(self, spec: InstanceSpec) -> Measured | None:
        """Return what the control groups and the root disk's file system say; None if it doesn't run."""
        running = await self._living(spec)
        return None if running is None else await self._host.measured(running, await file_system(spec.rootfs))

    async def exec(self, spec: InstanceSpec, request: ExecRequest) -> ExecSession:
        """Run a command inside; returns once it runs. Raises BadRequestError, ExecError (127, 126)."""
        running = await self._living(spec)
        if running is None:
            raise BadRequestError("Instance is not running")
        if self._host.is_paused(running):
            raise BadRequestError("Instance is frozen")
        lxc_access.check_ids(running, request)
        fields = [("name", spec.disk_name), ("path", str(self._host.lxc_path)), filter_field(spec)]
        fields += [("limit", f"{name}={value}") for name, value in process_limits(running.spec.config)]
        fields += [("oom_score", oom_score(running.spec))]
        fields += [("group", str(group))] if (group := self._host.files_memory(spec)) else []
        return await HelperExecSession.begin(self._forks, fields, request)

    async def files(self, spec: InstanceSpec, command: Command, fields: Sequence[tuple[str, str]] = ()) -> FileHelper:
        """Return a helper that does `command` at the container's files, running or not. Raises DriverError."""
        running = await self._living(spec)
        if running is None:
            await self.prepare(spec)
        return await lxc_access.open_files(self._files, self._host, spec, running, (command, fields))

    def guest_directory(self, spec: InstanceSpec) -> Path | None:
        """Return the directory that the container sees as /dev/incus, None without `security.guestapi`."""
        return lxc_devices.guest_directory(spec)

    async def console(self, spec: InstanceSpec, *, force: bool = False) -> ConsoleSession:
        """Attach to its console. Raises BadRequestError if it doesn't run or somebody else has it, DriverError."""
        await self._settled(spec)
        if self._find(spec) is None:
            raise BadRequestError("Instance is not running")
        return await self._consoles.attach(self._host, spec, force=force)

    def watch(self, spec: InstanceSpec, on_exit: OnExit) -> None:
        """Call `on_exit` once when the running instance ends without `stop`. Replaces an earlier watch."""
        running = self._watched(spec) or self._find(spec)
        if running is not None:
            running.on_exit = on_exit
        else:
            on_exit(ExitNotice(spec.name, spec.project, 0))

    def unwatch(self, spec: InstanceSpec) -> None:
        """Forget the watch."""
        running = self._watched(spec)
        if running is not None:
            running.on_exit = None

    def _watched(self, spec: InstanceSpec) -> RunningContainer | None:
        rebooting = self._rebooting.get(spec.instance_dir)
        return rebooting[0] if rebooting is not None else self._running.get(spec.instance_dir)

    # --- across restarts and names ---

    async def recover(self, specs: Sequence[InstanceSpec]) -> list[InstanceSpec]:
        """After a daemon restart: return those that still run. Found through their control group."""
        alive = []
        groups = await cgroups.in_thread(self._host.groups)
        for spec in specs:
            try:
                if await self._recover(spec, grouped=spec.disk_name in groups):
                    alive.append(spec)
            except (ApiError, OSError, *UNREADABLE) as error:
                log.error("container %s is not found again: %s", spec.disk_name, error)
            await asyncio.sleep(0)
        return alive

    async def _recover(self, spec: InstanceSpec, *, grouped: bool) -> bool:
        """Return whether it runs: not without a control group. Most have none, and there may be thousands."""
        pid = await cgroups.in_thread(find_init, self._host.layout, self._host.group(spec)) if grouped else 0
        if running := self._find(spec, pid):
            await lxc_devices.found(spec, running.init.pid)
            return True
        if grouped:
            await self._host.remove_groups(spec, kill=True)
        await lxc_devices.ended(self._helper, spec)
        return False

    async def rename(self, spec: InstanceSpec, new: InstanceSpec) -> None:
        """A stopped instance gets a new name or project. Raises InstanceBusyError, DriverError."""
        await self._settled(spec)
        if self._find(spec) is not None:
            raise InstanceBusyError("Renaming of running instance not allowed")
        await self._files.end(spec.instance_dir)
        await on_pool(rename_directories, spec, new)

    async def delete(self, spec: InstanceSpec) -> None:
        """Remove all that the driver keeps for a stopped instance (not its volume). Idempotent."""
        await self._settled(spec)
        if self._find(spec) is not None:
            raise InstanceBusyError("The instance is running")
        await self._files.end(spec.instance_dir)
        await self._host.remove_groups(spec, kill=True)
        if (spec.instance_dir / "nics.json").exists():  # a reboot has failed, or tidying up
            await lxc_devices.ended(self._helper, spec)
        await remove_directories(spec)
        self._host.remove_empty()

    async def close(self) -> None:
        """Free watches; instances go on."""
        for _, task in list(self._rebooting.values()):
            await asyncio.wait([task])
        if self._leaving:
            await asyncio.wait(self._leaving.values())
        for running in list(self._running.values()):
            running.release()
            await self._consoles.end(running.spec.instance_dir)
        self._running.clear()
        await self._host.projects.close()
        await self._files.end_all()
        await self._forks.close()
        await self._helper.close()

    # --- inside ---

    def _find(self, spec: InstanceSpec, pid: int | None = None) -> RunningContainer | None:
        """Return the living container of this spec, adopting one that runs without our knowing. `pid`: what `find_init` has found."""
        running = self._running.get(spec.instance_dir)
        if running is not None:
            if not running.ended.done():
                return running  # also when init is gone: the monitor still tidies up, and starts no other (liblxc.POST_STOP_HOOK)
            self._running.pop(spec.instance_dir, None)
        if spec.instance_dir in self._host.starts:
            return None  # who starts it adopts it: of two that watch it, one would know of no stop
        if pid is None:
            pid = find_init(self._host.layout, self._host.group(spec))
        return self._adopt(spec, pid) if pid else None

    def _adopt(self, spec: InstanceSpec, pid: int) -> RunningContainer | None:
        running = RunningContainer.adopt(spec, self._host.group(spec), pid, self._container_ended)
        if running is not None:
            self._running[spec.instance_dir] = running
            self._host.projects.shrink_soon(spec.project)  # another may have ended while no daemon ran
        return running

    def _container_ended(self, running: RunningContainer) -> None:
        """Called in the loop when the monitor is gone: a reboot from inside, a death, or a stop of ours."""
        path = running.spec.instance_dir
        if self._running.get(path) is running:
            del self._running[path]
        self._host.projects.shrink_soon(running.spec.project)
        if running.stops:  # not left to who stops it: he may give up at this very moment
            self._leaving[path] = spawn(self._leave(running.spec), name=f"what {running.spec.name} leaves")
        elif (path / liblxc.REBOOT_MARKER).exists():
            task = spawn(self._reboot(running), name=f"reboot {running.spec.name}")
            self._rebooting[path] = running, task
        else:
            self._leaving[path] = spawn(self._tidy(running), name=f"after {running.spec.name}")

    async def _tidy(self, running: RunningContainer) -> None:
        """It ended without our doing: remove what its nics leave on the host, then tell."""
        await self._leave(running.spec)
        if running.on_exit is not None:
            running.on_exit(ExitNotice(running.spec.name, running.spec.project, running.init.pid))

    async def _reboot(self, running: RunningContainer) -> None:
        spec = running.spec
        try:
            await self._files.end(spec.instance_dir)  # they are among its old mounts, and in its old group
            again = await self._start(spec)
            again.on_exit = running.on_exit
        except ApiError as error:
            log.warning("%s wanted to reboot but can't be started: %s", spec.name, error)
            if running.on_exit is not None:
                running.on_exit(ExitNotice(spec.name, spec.project, running.init.pid))
        finally:
            del self._rebooting[spec.instance_dir]

    async def _settled(self, spec: InstanceSpec) -> None:
        """Wait for a reboot that is under way, and for the tidying up after its end."""
        rebooting = self._rebooting.get(spec.instance_dir)
        if rebooting is not None and rebooting[1] is not asyncio.current_task():
            await asyncio.wait([rebooting[1]])
        if spec.instance_dir in self._leaving:
            await asyncio.wait([self._leaving[spec.instance_dir]])

    async def _living(self, spec: InstanceSpec) -> RunningContainer | None:
        await self._settled(spec)
        return self._find(spec)

    def _require(self, spec: InstanceSpec) -> RunningContainer:
        running = self._find(spec)
        if running is None:
            raise InstanceBusyError("The instance is not running")
        return running
