"""An event loop on virtual time, on which many processes run, can be stopped, and die between any two steps.

Owns the order of all callbacks, and to which process each belongs: that of the context in which it was asked for. Used by everything in this
folder. Must never wait, nor depend on anything but the order in which it was asked.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import heapq
import itertools
import logging
import math
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, TypeVar

from incus_actors.testing.cluster.safety import ViolationError

if TYPE_CHECKING:
    from incus_actors.testing.simulation.daemons.machine import Machine

T = TypeVar("T")

THREAD_S = 0.0002  #: what a call in a thread takes
SPINS = 20_000  #: so many callbacks at one moment: somebody never waits
CURRENT: ContextVar[Process] = ContextVar("simulated process")

_log = logging.getLogger(__name__)


class Process:
    """A daemon, or a machine's kernel. Nothing of it is done unless it `runs`: a killed one doesn't even clean up."""

    def __init__(self, loop: VirtualLoop, machine: Machine) -> None:
        self.loop = loop
        self.machine = machine
        self.runs = True
        self.held: list[asyncio.Handle] = []
        self.context = Context()
        self.context.run(CURRENT.set, self)
        loop.processes.append(self)

    def after(self, seconds: float, call: Callable[..., object], *values: Any) -> asyncio.TimerHandle:
        """Have it do something later."""
        return self.loop.call_later(seconds, call, *values, context=self.context)

    def begin(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Have it run a coroutine."""
        return self.loop.create_task(work, context=self.context.copy())

    def resume(self) -> None:
        """Let it go on with all that has become due meanwhile."""
        self.runs = True
        self.loop.ready.extend((handle, self) for handle in self.held)
        self.held.clear()


class _Task(asyncio.Task[T]):
    """Sets of tasks have the same order in each run."""

    _number = 0

    def __hash__(self) -> int:
        self._number = self._number or next(_numbers)
        return self._number


_numbers = itertools.count(1)


class VirtualLoop(asyncio.AbstractEventLoop):
    """`now_us`: the time of the world; `violation`: what ends the run."""

    def __init__(self) -> None:
        global _numbers  # noqa: PLW0603 - a task is hashed before it is made
        _numbers = itertools.count(1)
        self.now_us = 0
        self.steps = 0
        self.outside = Context()  #: of no process
        self.violation: ViolationError | None = None
        self.processes: list[Process] = []
        self.ready: deque[tuple[asyncio.Handle, Process | None]] = deque()
        self._timers: list[tuple[int, int, asyncio.Handle, Process | None]] = []
        self._closing = False
        self._order = itertools.count()
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def fail(self, name: str, text: str) -> None:
        """An invariant doesn't hold. Nothing is raised here, where the daemon would catch it."""
        if self.violation is None and not self._closing:
            self.violation = ViolationError(name, f"{text} at {self.time():.3f} s")

    def run(self, seconds: float, until: Callable[[], object] = bool) -> bool:
        """Let so much time pass, or less; return whether `until` has become true. Raises ViolationError."""
        end_us, hooks = self.now_us + round(seconds * 1e6), sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None, finalizer=self._finalize)
        asyncio._set_running_loop(self)  # noqa: SLF001 - how every loop says so
        try:
            while True:
                self._drain()
                if self.violation is not None:
                    raise self.violation
                if until():
                    return True
                if not self._advance(end_us):
                    return False
        finally:
            asyncio._set_running_loop(None)  # noqa: SLF001
            sys.set_asyncgen_hooks(*hooks)

    def _drain(self) -> None:
        ready, most = self.ready, self.steps + SPINS
        while ready:
            handle, process = ready.popleft()
            if handle.cancelled():
                continue
            if process is not None and not process.runs:
                process.held.append(handle)
                continue
            self.steps += 1
            handle._run()  # noqa: SLF001
            if self.steps > most:
                self.fail("H-SPIN", f"{handle} never waits")
                return

    def _advance(self, end_us: int) -> bool:
        timers = self._timers
        while timers and timers[0][2].cancelled():
            heapq.heappop(timers)
        if not timers or timers[0][0] > end_us:
            self.now_us = end_us
            return False
        self.now_us = timers[0][0]
        while timers and timers[0][0] == self.now_us:
            self.ready.append(heapq.heappop(timers)[2:])
        return True

    def _finalize(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self._closing:
            self.create_task(generator.aclose())

    def close(self) -> None:
        """End all tasks, also those of the dead: the garbage collector would do it in the middle of another run."""
        self._closing, self.violation = True, None
        for process in self.processes:
            process.resume()
        for _ in range(100):
            self._timers.clear()
            if not self._tasks:
                break
            for task in list(self._tasks):
                task.cancel()
            self.run(0)
        self.ready.clear()

    # --- asyncio.AbstractEventLoop ---------------------------------------------------------------------------

    def time(self) -> float:
        """Return virtual seconds."""
        return self.now_us / 1e6

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        """As asyncio's."""
        context = copy_context() if context is None else context
        handle = asyncio.Handle(callback, args, self, context)
        self.ready.append((handle, context.get(CURRENT)))
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """As asyncio's."""
        return self.call_at(self.now_us / 1e6 + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """As asyncio's; a microsecond from now at least."""
        context = copy_context() if context is None else context
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if when < math.inf:
            at_us = max(math.ceil(when * 1e6), self.now_us + 1)
            heapq.heappush(self._timers, (at_us, next(self._order), handle, context.get(CURRENT)))
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """It is passed over when its time has come."""

    def create_future(self) -> asyncio.Future[Any]:
        """As asyncio's."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> asyncio.Task[Any]:
        """As asyncio's."""
        task: asyncio.Task[Any] = _Task(coro, loop=self, name=name, context=context)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor(  # type: ignore[override]
        self, executor: concurrent.futures.Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Call it a moment later, without a thread."""
        future: asyncio.Future[T] = self.create_future()

        def call() -> None:
            if not future.cancelled():
                try:
                    future.set_result(func(*args))
                except Exception as error:  # it is the caller's
                    future.set_exception(error)

        self.call_later(THREAD_S, call)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Log it, as a daemon does."""
        _log.error("%s", context["message"], exc_info=context.get("exception"))

    def get_debug(self) -> bool:
        """Return False."""
        return False

    def is_closed(self) -> bool:
        """Return False."""
        return False

    def is_running(self) -> bool:
        """Return True."""
        return True
