"""Everything by which a daemon reaches the world outside of its process, led to the simulated machine that it is on.

Owns the list of these places: clocks, random numbers, /proc, control groups, the guard's socket, HTTPS. They are replaced while a world lives;
other threads get the real ones. Must never replace anything that decides.
"""

from __future__ import annotations

import logging
import os
import random
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.cluster.leader import LeaderTools
from incus_actors.actors.cluster.offline_watch import OfflineWatchActor
from incus_actors.actors.host import Host
from incus_actors.drivers.base import Availability
from incus_actors.services.server.warnings import WarningService
from incus_actors.testing.simulation.daemons import kernel
from incus_actors.testing.simulation.daemons.loop import CURRENT, Process
from incus_actors.testing.simulation.daemons.machine import Daemon, absent
from incus_actors.testing.simulation.daemons.network import Streams

EPOCH_NS = 1_800_000_000 * 10**9  #: what wall clocks say when a world begins


def _either(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    """A module that is imported while a world lives may keep this for ever."""

    def call(*values: Any) -> Any:
        process = CURRENT.get(None)
        return real(*values) if process is None else simulated(process, *values)

    return call


def _urandom(process: Process, size: int) -> bytes:
    return process.machine.world.secrets.randbytes(size)


def _wall_ns(process: Process) -> int:
    return EPOCH_NS + (process.machine.world.age_us + process.loop.now_us) * 1000


_CLOCKS = {
    "monotonic": _either(time.monotonic, lambda process: process.loop.now_us / 1e6),
    "monotonic_ns": _either(time.monotonic_ns, lambda process: process.loop.now_us * 1000),
    "time": _either(time.time, lambda process: _wall_ns(process) / 1e9),
    "time_ns": _either(time.time_ns, _wall_ns),
    "clock_gettime_ns": _either(time.clock_gettime_ns, lambda process, _clock: process.machine.uptime_ns()),
}


def _proc(path: Any) -> str:
    return str(CURRENT.get().machine.uptime_ns() / 1e9) if path.name == "uptime" else "0 0 0 0/1"


async def _nothing_is_plugged_in() -> AsyncGenerator[None, None]:
    never: tuple[None, ...] = ()
    for one in never:
        yield one


def _of_daemon(method: Callable[..., object]) -> Callable[..., object]:
    return lambda *values, **named: method(CURRENT.get().machine.daemon, *values, **named)


def _replacements() -> dict[str, object]:
    wall_ns, monotonic = _CLOCKS["time_ns"], _CLOCKS["monotonic"]
    return {
        "actors.cluster.host_facts._read": _proc,
        "actors.instances.instances.uevents": absent(changes=_nothing_is_plugged_in),
        "actors.instances.recovery.AT_ONCE": 3,
        "actors.leases.guarded.Guard": kernel.GuardClient,
        "daemon.actors.LeaderTools": partial(LeaderTools, wall_ns=wall_ns, monotonic_s=monotonic),
        "daemon.actors.MemberVolumes": Streams,
        "daemon.services.InstanceNotes": lambda *_: absent(started=lambda _record: None),
        "daemon.shared.ConsensusRuntime": _of_daemon(Daemon.runtime),
        "daemon.shared.Lanes": _of_daemon(Daemon.lanes),
        "daemon.shared.NetworkDriver": lambda *_: absent(
            station_of=None, leases=None, availability=lambda: Availability(False)
        ),
        "daemon.shared.NetworkHelper": absent,
        "daemon.shared.certificates": absent(load_or_create=lambda *_: None, SERVER=""),
        "daemon.shared.choose_drivers": _of_daemon(Daemon.drivers),
        "daemon.shared.Host": partial(Host, clock_ns=wall_ns),
        "drivers.helpers.guard.Network": kernel.GuardNetwork,
        "drivers.helpers.guard.set_frozen": kernel.write_freezer,
        "drivers.lxc.lease_groups.cgroups": kernel.Cgroups(),
        "drivers.lxc.lease_groups.os": absent(kill=kernel.send_signal),
        "tasks._phase_s": 0.37,
    }


@contextmanager
def simulated(heard: logging.Handler) -> Iterator[None]:
    """Have all of it replaced in this block; only `heard` gets the daemons' logs, from its own level on."""
    logger = logging.getLogger("incus_actors")
    by_real = {getattr(time, name): clock for name, clock in _CLOCKS.items()}
    with ExitStack() as stack:
        for made in (HeartbeatTable, OfflineWatchActor, WarningService):  # their defaults are the real clocks
            defaults = vars(made)["__init__"].__kwdefaults__
            stack.enter_context(patch.dict(defaults, {k: by_real[v] for k, v in defaults.items() if v in by_real}))
        stack.enter_context(patch.multiple(time, **_CLOCKS))  # type: ignore[call-overload]
        urandom = _either(os.urandom, _urandom)
        stack.enter_context(patch.object(os, "urandom", urandom))
        stack.enter_context(patch.object(random, "_urandom", urandom))
        for place, other in _replacements().items():
            stack.enter_context(patch(f"incus_actors.{place}", other))
        stack.enter_context(patch.multiple(logger, handlers=[heard], propagate=False))
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(heard.level)
        yield
