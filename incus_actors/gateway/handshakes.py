"""TLS handshakes with other members, a few at a time.

Owns whose turn it is. Each takes both ends milliseconds of computing: of some hundred at once, as commands in many instances need them, none
would be done before all are given up. Used by forwarding.py for every new connection; must never let others wait for a member that somebody
has just found silent.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.connector import Connection

AT_ONCE: Final = 4  #: with one member


class Handshakes:
    """Turns by address."""

    def __init__(self) -> None:
        self._turns: dict[str, asyncio.Semaphore] = {}
        self._heard_at: dict[str, float] = {}
        self._silent_at: dict[
            str, float
        ] = {}  #: when somebody has last waited in vain, and nobody else was answered meanwhile

    @asynccontextmanager
    async def turn(self, address: str) -> AsyncIterator[None]:
        """Wait for a turn, and have it as long as the block runs. Raises TimeoutError if nobody was there for those who had it meanwhile."""
        loop = asyncio.get_running_loop()
        since = loop.time()
        async with self._turns.setdefault(address, asyncio.Semaphore(AT_ONCE)):
            if self._silent_at.get(address, -1.0) >= since:
                raise TimeoutError(f"{address} doesn't answer")
            begun = loop.time()
            try:
                yield
            except TimeoutError:
                if self._heard_at.get(address, -1.0) < begun:
                    self._silent_at[address] = loop.time()
                raise
            self._heard_at[address] = loop.time()


class Connector(aiohttp.TCPConnector):
    """Makes connections when it is their turn; the time for them begins then."""

    def __init__(self, turns: Handshakes, **more: object) -> None:
        super().__init__(**more)  # type: ignore[arg-type]
        self._own_turns = turns

    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: aiohttp.ClientTimeout
    ) -> ResponseHandler:
        async with self._own_turns.turn(f"{req.url.host}:{req.url.port}"):
            return await super()._create_connection(req, traces, timeout)

    async def _get(self, key: ConnectionKey, traces: list[Any]) -> Connection | None:
        """Pass over kept connections whose end only the kernel knows of yet: a change can't be sent a second time."""
        while (kept := await super()._get(key, traces)) is not None and _has_ended(kept):
            kept.close()
        return kept


def _has_ended(idle: Connection) -> bool:
    raw = None if idle.transport is None else idle.transport.get_extra_info("socket")
    if raw is None or raw.fileno() < 0:
        return True
    news = select.poll()
    news.register(raw, select.POLLIN)  # who wasn't asked says nothing but goodbye
    return bool(news.poll(0))
