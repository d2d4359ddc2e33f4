"""A server: its clock, disk and kernel, and one life after the other of its daemon, which is put together by the daemon's own build_parts.

Owns what a kill and a power cut leave; struck by nemesis.py and by scenarios. Must never do anything in a daemon's place.
"""

from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from incus_actors.actors.host import IMAGES_PATH
from incus_actors.actors.images.downloads import DOWNLOADS_PATH
from incus_actors.actors.images.keeping import KEEPER_PATH
from incus_actors.actors.networks.messages import NETWORKS_PATH
from incus_actors.daemon.member import IDENTITY_TOPICS
from incus_actors.daemon.parts import Parts, build_parts
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.drivers.registry import Drivers
from incus_actors.settings import Settings
from incus_actors.state.queries.cluster import known_member
from incus_actors.state.schema import current_version
from incus_actors.testing.cluster.disk import Log
from incus_actors.testing.simulation.daemons.consensus import Runtime
from incus_actors.testing.simulation.daemons.disks import Disk, Pool
from incus_actors.testing.simulation.daemons.kernel import Containers, Kernel
from incus_actors.testing.simulation.daemons.loop import Process
from incus_actors.testing.simulation.daemons.network import Lane

if TYPE_CHECKING:
    from incus_actors.testing.simulation.daemons.world import World

#: Actors that have nothing to do with the places of instances, and would want the host's network and files
LEFT_OUT = ("events", IMAGES_PATH, DOWNLOADS_PATH, KEEPER_PATH, NETWORKS_PATH)
UP_US = 3600 * 10**6  #: for so long machines have been on when a world begins


def absent(**has: object) -> Any:
    """Return a part of the daemon that no run needs: it has what it is given, and nothing else."""
    return SimpleNamespace(**has)


async def _never(*_given: object) -> None:
    raise NotImplementedError


async def _nothing(_prepare: object) -> None:
    """Links come when network.py says so."""


def address_of(number: int) -> str:
    """Return where the lanes of a machine listen."""
    return f"10.0.0.{number}:20001:20002:{number:064x}"


class Daemon:
    """One process. `ready`: it serves."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.process = Process(machine.world.loop, machine)
        self.alive = self.ready = False
        self.control: Lane = Lane(self)
        self.bulk: Lane = Lane(self)
        self.consensus: Runtime
        self.parts: Parts

    async def main(self) -> None:
        """Start as MemberDaemon does."""
        self.machine.kernel.resume_guard()
        settings = Settings(self.machine.directory)
        parts = self.parts = build_parts(settings, reload=_never, listen_also=_never, shutdown=_never, end=lambda: None)
        await parts.actors.start(parts.foundation)
        while not current_version(parts.database) or not known_member(parts.database, self.consensus.member_id):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        parts.identity.refresh()
        self.consensus.subscribe_applied(
            lambda _, topics: parts.identity.refresh() if topics & IDENTITY_TOPICS else None
        )
        for spec in parts.upper_actors:
            if spec.name not in LEFT_OUT:
                await parts.actors.start_child(spec)
        self.ready = True

    def lanes(self, _directory: object) -> Any:
        """Return transport.lanes.Lanes."""
        return absent(bulk_lane=lambda: self.bulk, lane_factory=None, counters=dict, reconnect=_nothing)

    def runtime(self, *_given: object, **_named: object) -> Runtime:
        """Return its consensus."""
        self.consensus = Runtime(self)
        self.machine.world.closing.callback(self.consensus.close)
        return self.consensus

    def drivers(self, *_given: object, **_named: object) -> Drivers:
        """Return those of its machine."""
        containers: Any = Containers(self.machine.kernel)
        pool: Any = Pool(self.machine)
        instances, machines = InstanceDrivers({"container": containers}), absent(host=absent())
        return Drivers(instances, {"btrfs": pool}, absent(), machines, lease_groups=containers.leases)


class Machine:
    """`log`: what consensus has on the disk; `rate`: of its clocks; `troubled_us`: when a fault was last begun or ended here."""

    def __init__(self, world: World, number: int, log: Log, disk: Disk) -> None:
        self.world, self.log, self.disk = world, log, disk
        self.name, self.address = f"m{number}", address_of(number)
        self.directory = world.directory / self.name
        self._numbers = itertools.count()
        self.state_path = self.directory / "state.db"
        self.rate = 1.0
        self._clock_us = (0, UP_US + number * 1_234_567)  #: at this time of the world it said that
        self.powered = True
        self.troubled_us = 0
        self.kernel = Kernel(self, self.directory / f"run-{next(self._numbers)}")
        self.daemon = Daemon(self)

    def __repr__(self) -> str:
        """Return its name."""
        return self.name

    def uptime_ns(self) -> int:
        """Return what CLOCK_MONOTONIC_RAW and CLOCK_BOOTTIME say."""
        then_us, said_us = self._clock_us
        return (said_us + int((self.world.loop.now_us - then_us) * self.rate)) * 1000

    def set_rate(self, rate: float) -> None:
        """Its clocks run so fast from now on."""
        self._clock_us, self.rate = (self.world.loop.now_us, self.uptime_ns() // 1000), rate

    @property
    def answers(self) -> bool:
        """Whether its kernel refuses connections, or a daemon reads them."""
        return self.powered and (self.daemon.process.runs or not self.daemon.alive)

    def start(self) -> None:
        """Switch it on, and start its daemon, if they are not."""
        if not self.powered:
            self.powered, self._clock_us = True, (self.world.loop.now_us, 10**7)
            self.kernel = Kernel(self, self.directory / f"run-{next(self._numbers)}")
        if not self.daemon.alive:
            self.daemon = Daemon(self)
            self.daemon.alive = True
            self.world.watch(self.daemon.process.begin(self.daemon.main()))
            self.changed("its daemon starts")

    def kill(self) -> None:
        """SIGKILL for the daemon."""
        self.daemon.alive = self.daemon.ready = self.daemon.process.runs = False
        self.changed("its daemon is killed")

    def power_off(self) -> None:
        """Everything here ends without a word."""
        self.powered = self.kernel.process.runs = False
        self.kernel.containers.clear()
        self.disk.lose_power()
        self.kill()
        self.changed("loses power")

    def pause(self) -> None:
        """SIGSTOP for the daemon."""
        self.daemon.process.runs = False
        self.changed("its daemon is stopped")

    def resume(self) -> None:
        """SIGCONT."""
        if self.daemon.alive:
            self.daemon.process.resume()
            self.changed("its daemon goes on")

    def exchange_database(self, log: Log) -> None:
        """It has this log from its next start on, and no state."""
        self.log, self.state_path = log, self.directory / f"state-{next(self._numbers)}.db"

    def changed(self, what: str) -> None:
        """A fault begins or ends here."""
        self.troubled_us = self.world.loop.now_us
        self.world.note(f"{self.name}: {what}")
        self.world.network.look()
