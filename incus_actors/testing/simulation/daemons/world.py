"""A cluster of whole daemons with protected containers that write, and what users ask of it.

Owns one run from its first moment to the removal of its files, and how a cluster is founded: once for each shape, and all runs begin with its disks.
Used by nemesis.py and by scenarios. Must depend on nothing but its shape and its seed.
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import logging
import random
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any, Self, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.consensus.core.types import RaftRole
from incus_actors.daemon.parts import Parts
from incus_actors.errors import ApiError, UnavailableError
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.services.progress import Unwatched
from incus_actors.testing.cluster.disk import Log
from incus_actors.testing.simulation.daemons.disks import Content, Disk
from incus_actors.testing.simulation.daemons.founding import first_state
from incus_actors.testing.simulation.daemons.judge import Judge
from incus_actors.testing.simulation.daemons.loop import CURRENT, VirtualLoop
from incus_actors.testing.simulation.daemons.machine import Daemon, Machine
from incus_actors.testing.simulation.daemons.network import Network
from incus_actors.testing.simulation.daemons.outside import simulated

T = TypeVar("T")

WRITE_S = 0.25
_MEMORY = Path("/dev/shm")  # noqa: S108 - a directory of our own is made there


class Shape(Struct, frozen=True):
    """`homes`: for each instance the number of its member; `copies`: of each, 0: they are not protected."""

    members: int = 3
    homes: tuple[int, ...] = (1, 2, 3)
    copies: int = 1


class Image(Struct, frozen=True):
    """A cluster that is switched off: for each member its log, its state and its disk."""

    members: list[tuple[Log, bytes, Disk]]
    contents: tuple[Content, ...] = ()
    age_us: int = 0


class Request(Struct):
    """What a user has asked of a daemon."""

    daemon: Daemon
    task: asyncio.Task[Any]

    @property
    def over(self) -> bool:
        """Whether he has an answer, or has lost his connection."""
        return self.task.done() or not self.daemon.alive


class _Log(logging.Handler):
    """H-CRASH: no daemon logs an exception that it did not expect."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.INFO if world.trace else logging.ERROR)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        self._world.note(self.format(record), counts=False)
        if record.exc_info and record.levelno >= logging.ERROR:
            self._world.loop.fail("H-CRASH", f"{record.getMessage()}: {record.exc_info[1]!r}")


class World:
    """To be entered with `with`. `idle`: instances that write nothing; `sent`: each generation that has left, with the one that it builds on;
    `digest`: of all that has happened, and when."""

    def __init__(self, shape: Shape, seed: int = 0, *, trace: bool = False, image: Image | None = None) -> None:
        self._image = image or _founded(shape)
        self.shape, self.trace = shape, trace
        self.rng, self.secrets = random.Random(f"world {seed}"), random.Random(f"secrets {seed} {image is None}")
        self.loop = VirtualLoop()  # type: ignore[abstract]  # it has no sockets, signals or programs
        self.closing = ExitStack()
        self.age_us, self.contents = self._image.age_us, list(self._image.contents)
        self.idle: set[int] = set()
        self.sent: list[tuple[str, str]] = []
        self.requests: list[Request] = []
        self.digest = hashlib.blake2b(digest_size=8)
        self.network, self.judge = Network(self), Judge(self, 0)
        self.machines: list[Machine] = []
        self.directory: Path

    def __enter__(self) -> Self:
        """Switch all machines on; return when their daemons serve."""
        with self.closing as stack:
            if gc.isenabled():  # it would close generators at moments that no seed tells
                gc.disable()
                stack.callback(gc.enable)
            memory = _MEMORY if _MEMORY.is_dir() else None
            self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="simulation-", dir=memory)))
            stack.enter_context(simulated(_Log(self)))
            for number, (log, state, disk) in enumerate(self._image.members, 1):
                self.machines.append(Machine(self, number, log.copy(), disk.copy()))
                self.machines[-1].state_path.write_bytes(state)
            self.closing = stack.pop_all()
        try:
            self._begin()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _begin(self) -> None:
        for machine in self.machines:
            machine.start()
        self.until(lambda: all(machine.daemon.ready for machine in self.machines), 1)
        first = self.machines[0].daemon.consensus
        self.judge.index = first.status().applied
        self.judge.read(first.database)
        self.after(WRITE_S, self._write)

    def __exit__(self, *_error: object) -> None:
        """Leave nothing."""
        self.trace = False
        with self.closing:
            self.loop.close()

    # --- time -----------------------------------------------------------------------------------------------

    def after(self, seconds: float, call: Callable[..., object], *values: Any) -> asyncio.TimerHandle:
        """Do something later, whoever is dead by then."""
        return self.loop.call_later(seconds, call, *values, context=self.loop.outside)

    def wait(self, seconds: float) -> None:
        """Let time pass. Raises ViolationError."""
        self.loop.run(seconds)

    def until(self, true: Callable[[], object], within_s: float, name: str = "H-LIVE1") -> None:
        """Let time pass until something is so. Raises ViolationError, by this `name` if it doesn't happen in time."""
        if not self.loop.run(within_s, true):
            self.loop.fail(name, f"not within {within_s} s: {[*self.judge.rows.values(), *self.judge.plans]}")
            self.wait(0)

    def note(self, text: str, *, counts: bool = True) -> None:
        """Something has happened."""
        process = CURRENT.get(None)
        line = f"{self.loop.time():9.4f} {'  ' if process is None else process.machine.name} {text}\n"
        if counts:
            self.digest.update(line.encode())
        if self.trace:
            sys.stdout.write(line)

    def watch(self, task: asyncio.Task[Any]) -> None:
        """H-CRASH: it ends with nothing but an answer."""

        def ended(_task: object) -> None:
            error = None if task.cancelled() else task.exception()
            if error is not None:
                self.note(f"answer: {error}")
                if not isinstance(error, ApiError):
                    logging.getLogger(__name__).error("a request has failed", exc_info=error)

        task.add_done_callback(ended, context=self.loop.outside)

    # --- containers -----------------------------------------------------------------------------------------

    def written(self, instance: int, before: Content | None) -> Content:
        """Return what a volume holds after one more write."""
        self.contents.append(Content(instance, len(self.contents), before, self.age_us + self.loop.now_us))
        return self.contents[-1]

    def _write(self) -> None:
        self.after(WRITE_S, self._write)
        for machine in self.machines:
            for one in machine.kernel.containers.values():
                content = one.volume.content
                if content.instance not in self.idle and machine.kernel.executes(one):
                    one.volume.content = self.written(content.instance, content)

    # --- what is so -----------------------------------------------------------------------------------------

    def leader(self) -> Machine | None:
        """Return who leads the newest term."""
        found = [(one.daemon.consensus.status(), one) for one in self.machines if one.daemon.ready]
        leaders = {status.term: one for status, one in found if status.role is RaftRole.LEADER}
        return leaders[max(leaders)] if leaders else None

    def is_calm(self, machine: Machine, for_us: int) -> bool:
        """Return whether a machine works, and no fault has touched it for so long."""
        works = machine.daemon.ready and machine.answers and machine.disk.slow == 1
        uncut = not any(machine.name in cut and all(self._is_up(name) for name in cut) for cut in self.network.cuts)
        return works and uncut and self.loop.now_us - machine.troubled_us >= for_us

    def _is_up(self, name: str) -> bool:
        return any(one.name == name and one not in self.judge.lost for one in self.machines)

    def all_run(self) -> bool:
        """Return whether everything runs that is to."""
        return all(self.judge.running_on(one) for one, row in self.judge.rows.items() if row.to_run)

    def protected(self) -> bool:
        """Return whether it does, with all its copies current, and no plan is left."""
        enough = all(len(row.current) >= self.shape.copies for row in self.judge.rows.values())
        return enough and not self.judge.plans and self.all_run()

    # --- users and faults -----------------------------------------------------------------------------------

    def ask(self, machine: Machine, work: Callable[[Parts], Awaitable[object]]) -> Request:
        """Have a daemon begin something, behind a read barrier as all requests are."""
        daemon = machine.daemon

        async def serve() -> object:
            if not daemon.ready:
                raise UnavailableError("Daemon is starting up")
            await daemon.consensus.read_barrier()
            return await work(daemon.parts)

        self.requests.append(Request(daemon, daemon.process.begin(serve())))
        self.watch(self.requests[-1].task)
        return self.requests[-1]

    def do(self, machine: Machine, work: Callable[[Parts], Awaitable[T]], within_s: float = 30) -> T:
        """Return the answer of a daemon. Raises that, ViolationError."""
        request = self.ask(machine, work)
        self.until(request.task.done, within_s, "H-PLAN")
        answer: T = request.task.result()
        return answer

    def cut(self, machine: Machine, *others: Machine) -> Callable[[], None]:
        """Cut a machine off from these, or from all; return how to mend that."""
        cuts = [frozenset((machine.name, one.name)) for one in others or self.machines if one is not machine]

        def changed(what: str) -> None:
            for one in others:
                one.troubled_us = self.loop.now_us
            machine.changed(f"{what} {others or 'all'}")

        def mend() -> None:
            for cut in cuts:
                self.network.cuts.remove(cut)
            changed("reaches")

        self.network.cuts += cuts
        changed("is cut off from")
        return mend

    def image(self) -> Image:
        """Switch everything off, and return what is on the disks."""
        members = []
        for machine in self.machines:
            machine.power_off()
            machine.daemon.consensus.close()
            generations = {name: replace(one, made_us=0) for name, one in machine.disk.generations.items()}
            members.append(
                (machine.log, machine.state_path.read_bytes(), Disk(machine.disk.volumes, generations).copy())
            )
        return Image(members, tuple(self.contents), self.age_us + self.loop.now_us)


async def launch(parts: Parts, name: str, copies: int) -> None:
    """Make an instance on this member, and start it. Raises ApiError."""
    config = {"user.actors.ha": "auto", "user.actors.ha.copies": str(copies)} if copies else {}
    post = InstancesPost(name=name, source=InstanceSource(type="none"), config=config, start=True)
    creator = parts.services.instances.creator
    await creator.create(creator.check("default", post), Unwatched())


@cache
def _founded(shape: Shape) -> Image:
    logs, state = first_state(shape.members)
    with World(shape, image=Image([(log, state, Disk()) for log in logs])) as world:
        world.until(world.leader, 5)
        for number, home in enumerate(shape.homes, 1):
            world.do(world.machines[home - 1], lambda parts, n=number: launch(parts, f"c{n}", shape.copies))  # type: ignore[misc]
        world.until(world.protected, 20)
        world.wait(0.5)
        return world.image()
