"""The daemon's own runtime, driver, core and applier, without their threads: the log is that of testing/cluster, the state a real file.

Owns what stands in for consensus/engine.py and its two disk threads. What torn writes, snapshots and full disks do to consensus is left to the
core's own simulator. Must never decide anything.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from incus_actors.clock import SystemClock
from incus_actors.consensus.api import ConsensusStatus
from incus_actors.consensus.core.core import Core
from incus_actors.consensus.core.effects import WriteLog
from incus_actors.consensus.core.types import DAEMON_TIMING, Entry, Limits
from incus_actors.consensus.diagnostics.view import look
from incus_actors.consensus.driver import Driver
from incus_actors.consensus.inbox import Inbox
from incus_actors.consensus.notices import Incoming, Notice, StartedNotice
from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.consensus.storage.apply_thread import ApplyDone
from incus_actors.consensus.storage.log_thread import LogDone
from incus_actors.model.features import supported_with
from incus_actors.state.apply import Applier

if TYPE_CHECKING:
    from incus_actors.testing.simulation.daemons.machine import Daemon


class _Thread:
    """Does one thing after the other, each after some time."""

    def __init__(self, daemon: Daemon, post: Callable[[Incoming], None]) -> None:
        self._daemon, self._machine, self._post = daemon, daemon.machine, post
        self._free_s = 0.0

    def _later(self, work: Callable[[Any], None], item: object) -> None:
        world = self._machine.world
        self._free_s = max(self._free_s, world.loop.time()) + world.rng.uniform(0.0002, 0.002) * self._machine.disk.slow
        world.loop.call_at(self._free_s, work, item)

    def depth(self) -> int:
        return 0


class _Log(_Thread):
    def submit(self, write: WriteLog) -> None:
        self._later(self._write, write)

    def _write(self, write: WriteLog) -> None:
        self._machine.log.store(write)
        self._post(LogDone(write.write_id, 1, 0.0, 0.0))

    def tail_record_lag(self) -> int:
        return 0


class _State(_Thread):
    def __init__(self, daemon: Daemon, post: Callable[[Incoming], None]) -> None:
        super().__init__(daemon, post)
        self.applier = Applier(self._machine.state_path)

    @property
    def feature_level(self) -> int:
        return self.applier.level

    def submit(self, entries: tuple[Entry, ...]) -> None:
        self._later(self._apply, entries)

    def _apply(self, entries: tuple[Entry, ...]) -> None:
        """What nobody has applied before is judged entry by entry."""
        judge = self._machine.world.judge
        for part in [entries] if entries[-1].index <= judge.index else [(entry,) for entry in entries]:
            batch = self.applier.apply(part)
            judge.applied(batch, self._daemon.consensus.database)
            self._post(ApplyDone(batch, len(part), 0.0))


class _NoHistory:
    def add(self, _now_ms: int, _event: object) -> None:
        """The seed is the history."""


class _Engine:
    def __init__(self, daemon: Daemon, tell: Callable[[Notice], None]) -> None:
        machine, self._loop, self._clock = daemon.machine, daemon.machine.world.loop, SystemClock()
        self._lane = daemon.control
        self._timer: asyncio.TimerHandle | None = None
        inbox = Inbox[Incoming](self._loop, lambda item: self.driver.receive(item))  # noqa: PLW0108 - it is made below
        self.put, self.state = inbox.put, _State(daemon, inbox.put)
        machine.log.features = supported_with(sqlite3.sqlite_version_info)
        incarnation = machine.world.rng.getrandbits(63) + 1
        self._durable = durable = machine.log.state_at(self.state.applier.position.index, incarnation)
        self.core = Core(
            durable,
            rng=random.Random(durable.incarnation),
            timing=DAEMON_TIMING,
            limits=Limits(),
            now_ms=self._clock.monotonic_ms(),
            wall_ms=self._clock.wall_ms(),
            checks=False,
        )
        history: Any = _NoHistory()
        self.driver: Driver = Driver(
            self.core,
            log=_Log(daemon, inbox.put),
            state=self.state,
            lane=self._lane,
            clock=self._clock,
            durable_index=len(durable.entries),
            applied_index=durable.applied,
            own_id=durable.member_id,
            directory=machine.directory,
            history=history,
            tell=tell,
            drain=inbox.drain,
            publish=self.publish,
            arm=self._arm,
        )
        self.status: ConsensusStatus

    def publish(self) -> None:
        self.status = look(self.core, self.driver, self._durable, self._lane, {}, self._clock.monotonic_ms(), 0)

    def _arm(self, at_ms: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later((at_ms - self._clock.monotonic_ms()) / 1000, self.driver.tick)


class Runtime(ConsensusRuntime):
    """Of one daemon."""

    def __init__(self, daemon: Daemon) -> None:
        super().__init__(daemon.machine.directory, lambda: daemon.control, realtime=False)
        self._daemon = daemon
        self._applier: Applier | None = None

    async def start(self) -> None:
        """As Engine does; nobody does the upkeep, for which no run is long enough."""
        inbox = Inbox[Notice](asyncio.get_running_loop(), self._receive)
        engine: Any = _Engine(self._daemon, inbox.put)
        self._starting, self._applier = engine, engine.state.applier
        await self._daemon.control.start(engine.driver)
        engine.publish()
        self._receive(StartedNotice(engine.status, self._daemon.machine.state_path))
        engine.driver.adopt(engine.core.log.configuration, engine.core.log.configuration_index)
        engine.driver.tick()

    async def stop(self, *, handover: bool = True, keep_vote: bool = False) -> None:
        """Daemons are only ever killed here."""

    def close(self) -> None:
        """Release the files."""
        self.database.close()
        if self._applier is not None:
            self._applier.close()
