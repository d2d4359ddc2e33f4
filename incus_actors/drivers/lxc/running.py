"""One running container: its init, its liblxc monitor, and what ends when they end.

Owns two pidfds and a netlink socket. Made by drivers/lxc/driver.py; must never signal a pid: only pidfds, which
cannot mean another process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from incus_actors.drivers import processes
from incus_actors.drivers.base import DriverError, InstanceSpec, NetworkInterface, OnExit
from incus_actors.drivers.lxc import nics
from incus_actors.drivers.networks.netlink import NamespaceNetwork, in_thread_with_others
from incus_actors.drivers.processes import ProcessIdentity
from incus_actors.tasks import spawn

_SYSTEMD_HALT = signal.SIGRTMIN + 3
_INIT_READY_S = 1.0
_ENDING_S = 1.0  #: from the end of its init until liblxc has tidied up
_REBOOTS = 3


def _with_own_ends(spec: InstanceSpec, found: dict[str, NetworkInterface]) -> dict[str, NetworkInterface]:
    """Return the interfaces with no `host_name` but those of its nics. It is found by the number of the other end, which root inside can
    choose in a namespace of his own: he would read the names of all of the host's."""
    if not any(one.host_name for one in found.values()):
        return found
    own = {"", *(nic["host_name"] for nic in nics.noted(spec).values())}
    return {name: one if one.host_name in own else replace(one, host_name="") for name, one in found.items()}


class RunningContainer:
    """`ended` is done once the monitor is gone: then liblxc has freed mounts, interfaces and groups."""

    def __init__(
        self,
        spec: InstanceSpec,
        group: str,
        init: ProcessIdentity,
        monitor: ProcessIdentity,
        on_end: Callable[[RunningContainer], None],
    ) -> None:
        self.spec = spec
        self.group = group
        self.init = init
        self.monitor = monitor
        self.on_exit: OnExit | None = None
        self.stops = 0  #: calls of `stop` under way: an end is no surprise then
        self.still = False  #: frozen by ourselves, for a moment that is nobody's concern
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self._init_pidfd = os.pidfd_open(init.pid)
        self._monitor_pidfd = os.pidfd_open(monitor.pid)
        self._network: NamespaceNetwork | None = None
        self._looking: asyncio.Task[dict[str, NetworkInterface] | None] | None = None
        self._loop.add_reader(self._monitor_pidfd, self._monitor_ended)

    @classmethod
    def adopt(
        cls, spec: InstanceSpec, group: str, pid: int, on_end: Callable[[RunningContainer], None]
    ) -> RunningContainer | None:
        """Take over a container by the host pid of its init; None if it is gone meanwhile."""
        init = processes.identity_of(pid)
        found = processes.stat_of(pid)
        if init is None or found is None:
            return None
        monitor = processes.identity_of(found.parent)
        if monitor is None or monitor.pid <= 1:
            # The monitor was killed: init gets its death signal any moment. Watch init alone.
            monitor = init
        try:
            return cls(spec, group, init, monitor, on_end)
        except ProcessLookupError:
            return None

    def signal_init(self, number: int) -> None:
        """Send a signal to init; nothing if it is gone."""
        if self._init_pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._init_pidfd, number)

    async def halt(self) -> None:
        """Send the signal that init takes as shutdown, once it can hear it. One that isn't seen to listen is told again while a stop waits."""
        deadline = self._loop.time() + _INIT_READY_S
        while self.init.alive() and self._loop.time() < deadline:
            pid = self.init.pid
            if processes.blocks_signal(pid, _SYSTEMD_HALT) or processes.catches_signal(pid, _SYSTEMD_HALT):
                self.signal_init(_SYSTEMD_HALT)
                return
            if processes.blocks_signal(pid, signal.SIGPWR) or processes.catches_signal(pid, signal.SIGPWR):
                break
            await asyncio.sleep(0.01)
        else:
            if self.stops and self.init.alive():  # the kernel drops what an init has no handler for yet
                spawn(self.halt(), name=f"halt of {self.spec.name}")
        self.signal_init(signal.SIGPWR)

    async def await_end_if_begun(self) -> None:
        """Wait a moment for the end of one whose init is going, or gone."""
        found = processes.stat_of(self.init.pid)
        if found is None or found.start_ticks != self.init.start_ticks or found.exiting:
            await asyncio.wait([self.ended], timeout=_ENDING_S)

    @property
    def init_pidfd(self) -> int:
        """The descriptor of init, for a helper that is to enter its namespaces."""
        return self._init_pidfd

    async def interfaces(self) -> dict[str, NetworkInterface] | None:
        """Return its network interfaces, None if they can't be told. Who asks meanwhile gets the same answer."""
        if self._looking is None:
            self._looking = spawn(self._look(), name=f"network of {self.spec.name}")
            self._looking.add_done_callback(lambda _: setattr(self, "_looking", None))
        return await asyncio.shield(self._looking)

    async def _look(self) -> dict[str, NetworkInterface] | None:
        """Ask in a thread, which alone has the view into the namespace meanwhile: that is opened at the first look."""
        init, before, self._network = self.init, self._network, None

        def ask() -> tuple[NamespaceNetwork, dict[str, NetworkInterface]]:
            network = before or NamespaceNetwork(init.pid)
            try:
                if before is None and not init.alive():  # its number may be another process' by now
                    raise ProcessLookupError(init.pid)
                return network, _with_own_ends(self.spec, network.interfaces())
            except BaseException:
                network.close()
                raise

        try:
            network, found = await in_thread_with_others(ask)
        except OSError:  # it is ending under our eyes
            return None
        if self.init is init and self._monitor_pidfd >= 0:
            self._network = network
        else:
            network.close()
        return found

    def release(self) -> None:
        """Close everything of ours; the container goes on."""
        self._close_network()
        if self._monitor_pidfd >= 0:
            self._loop.remove_reader(self._monitor_pidfd)
            os.close(self._monitor_pidfd)
            os.close(self._init_pidfd)
            self._monitor_pidfd = self._init_pidfd = -1

    def _close_network(self) -> None:
        if self._network is not None:
            self._network.close()
            self._network = None

    def _monitor_ended(self) -> None:
        self.release()
        if not self.ended.done():
            self.ended.set_result(None)
        self._on_end(self)


async def change_running(
    find: Callable[[], Awaitable[RunningContainer | None]], change: Callable[[RunningContainer], Awaitable[None]]
) -> None:
    """Change a container if it runs. Its root may reboot it meanwhile, and it begins with what it had: then the new one is changed. Raises what
    `change` raises for one that goes on, DriverError for one that reboots all the time."""
    for _ in range(_REBOOTS):
        running = await find()
        if running is None:
            return
        try:
            await change(running)
        except (DriverError, OSError):
            if not (await asyncio.wait([running.ended], timeout=_ENDING_S))[0]:
                raise
        if not running.ended.done():
            return
    raise DriverError("The instance reboots again and again while it is changed", remedy="stop it first")
