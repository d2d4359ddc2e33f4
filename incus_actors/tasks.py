"""The one place that starts asyncio tasks: none is ever lost or fails in silence.

Owns a strong reference to every task until it is done; called by everything that runs something beside itself.
Must never swallow an exception: what nobody awaits is logged with its name.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from typing import Any, Final, Generic, TypeVar

T = TypeVar("T")

log = logging.getLogger(__name__)

SETTLE_S: Final = 0.1  #: a hundred changes in a row that may concern somebody cost him ten looks a second
TOGETHER_S: Final = 0.25  #: what comes more often keeps its own time

_running: set[asyncio.Task[Any]] = set()
_phase_s = random.random()  # noqa: S311 - so that the daemons of one machine don't all wake at once


def spawn(coro: Coroutine[Any, Any, T], *, name: str) -> asyncio.Task[T]:
    """Run `coro` on the running loop and return its task.

    A failure is logged as an error with `name` (cancellation is not a failure); who awaits the task gets the
    exception as well. Raises RuntimeError without a running loop.
    """
    task = asyncio.get_running_loop().create_task(coro, name=name)
    _running.add(task)
    task.add_done_callback(_ended)
    return task


def next_turn(now_s: float, interval_s: float) -> float:
    """Return when something that happens every `interval_s` is next due, on the clock of a loop: everything with the same
    interval at the same moment, so that an idle process wakes up once for all of it."""
    if interval_s < TOGETHER_S:
        return now_s + interval_s
    turns = round((now_s - _phase_s) / interval_s) + 1  # half an interval from now at least, one and a half at most
    return _phase_s + turns * interval_s


async def let_others() -> None:
    """Let the event loop do whatever else is due: between the portions of something long."""
    await asyncio.sleep(0)


async def gather_in_turns(works: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Return what `asyncio.gather` does, but begin one in each turn of the event loop: hundreds that begin together hold it for the sum of
    their first steps."""
    begun: list[asyncio.Task[T]] = []
    try:
        for work in works:
            begun.append(spawn(work, name="one of many"))
            await let_others()
    except BaseException:
        for task in begun:
            task.cancel()
        raise
    return await asyncio.gather(*begun)


@contextlib.contextmanager
def among(counter: Counter[T], *keys: T) -> Iterator[None]:
    """Count these for the length of the block; what nobody counts any more is not in the counter."""
    counter.update(keys)
    try:
        yield
    finally:
        for key in keys:
            counter[key] -= 1
            if not counter[key]:
                del counter[key]


class Readers(Generic[T]):
    """Who reads what just now, for those who would take it away."""

    def __init__(self) -> None:
        self._read: dict[asyncio.Event, T] = {}  #: by the end of its reader

    def __iter__(self) -> Iterator[T]:
        return iter(self._read.values())

    @contextlib.contextmanager
    def reading(self, what: T) -> Iterator[None]:
        """Be a reader of `what` for the length of the block."""
        self._read[over := asyncio.Event()] = what
        try:
            yield
        finally:
            del self._read[over]
            over.set()

    async def wait(self, goes: Callable[[T], bool], timeout_s: float) -> None:
        """Return when nobody reads anything that `goes`. Raises TimeoutError."""
        async with asyncio.timeout(timeout_s):
            while over := next((event for event, what in self._read.items() if goes(what)), None):
                await over.wait()


@contextlib.asynccontextmanager
async def interruptible(error: Exception) -> AsyncIterator[Callable[[], None]]:
    """Give what ends the block with `error`, wherever that waits. It may be called more than once, but not after the block."""

    def interrupt() -> None:
        if not scope.expired():
            scope.reschedule(asyncio.get_running_loop().time())

    try:
        async with asyncio.timeout(None) as scope:
            yield interrupt
    except TimeoutError:
        if not scope.expired():
            raise
        raise error from None


def running() -> list[str]:
    """Return the names of the tasks that are not done, sorted: for diagnosis and for leak tests."""
    return sorted(task.get_name() for task in tuple(_running))


def _ended(task: asyncio.Task[Any]) -> None:
    _running.discard(task)
    if task.cancelled():
        return
    error = task.exception()
    if error is not None:
        log.error("task %s failed: %s", task.get_name(), error, exc_info=error)


def report_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log what a callback has raised: the exception handler of the daemon's loop.

    If a TLS connection breaks just when writing to it goes on, asyncio closes its socket twice and trips over that. Everybody was told
    of the loss by the first time, so this is no error.
    """
    twice = "_SelectorSocketTransport._call_connection_lost" in context["message"]
    error = context.get("exception")
    if twice and isinstance(error, AttributeError) and (error.obj, error.name) == (None, "close"):
        log.debug("asyncio has closed a lost connection twice")
    else:
        loop.default_exception_handler(context)


def gathered(call: Callable[[], object], within_s: float) -> Callable[[], None]:
    """Return how to ask for `call` on the running loop: it comes within so many seconds, once for all who have asked until then."""
    waiting = False

    def now() -> None:
        nonlocal waiting
        waiting = False
        call()

    def ask() -> None:
        nonlocal waiting
        if not waiting:
            waiting = True
            asyncio.get_running_loop().call_later(within_s, now)

    return ask
