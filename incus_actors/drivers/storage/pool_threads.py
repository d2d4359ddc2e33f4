"""Threads for calls on the files of storage pools: a pool that hangs keeps waiting only those who use it.

Owns these threads. Used wherever a coroutine touches a pool (tests/drivers/storage/test_pool_threads.py checks that); must never share them with
other work of the daemon.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")

CANCELLED_S: Final = 2.0  #: how long a cancelled caller still waits for its call

#: Made only while all others are busy. So many, because each call to a pool that hangs keeps one.
_threads: Final = ThreadPoolExecutor(1024, "pool")


async def on_pool(work: Callable[P, R], /, *given: P.args, **named: P.kwargs) -> R:
    """Return what `work` returns, and raise what it raises.

    A caller that is cancelled waits for the call, so that its cleanup doesn't overtake it; but only for CANCELLED_S.
    """
    call = asyncio.get_running_loop().run_in_executor(_threads, partial(work, *given, **named))
    return await to_the_end(call, CANCELLED_S)


async def open_on_pool(open_it: Callable[[], R], close: Callable[[R], object]) -> R:
    """Return what `open_it` returns, as `on_pool` does. If the caller is cancelled meanwhile, that is closed whenever it comes: an open
    file would keep the room of a deleted volume for as long as the daemon lives."""

    def discard(call: Future[R]) -> None:
        if not call.cancelled() and call.exception() is None:
            close(call.result())

    call = _threads.submit(open_it)
    try:
        return await to_the_end(asyncio.wrap_future(call), CANCELLED_S)
    except asyncio.CancelledError:
        call.add_done_callback(discard)
        raise


async def to_the_end(work: Awaitable[R], within_s: float = 60.0) -> R:
    """Return the result of a step that must not be left half done. A cancelled caller still waits for it, `within_s` at most."""
    step = asyncio.gather(work)
    try:
        return (await asyncio.shield(step))[0]
    except asyncio.CancelledError:
        # Its own failure is not told: the cancellation is the news
        await asyncio.wait([asyncio.gather(step, return_exceptions=True)], timeout=within_s)
        raise


async def listed(directory: Path, pattern: str = "") -> list[Path]:
    """Return the entries of a directory, or those that match a pattern. Raises OSError."""
    return await on_pool(lambda: list(directory.glob(pattern) if pattern else directory.iterdir()))
