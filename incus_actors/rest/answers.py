"""Long answers to callers who are limited to projects: each is written in pieces, and waits in the daemon's memory until it was read.

Owns how much of that one caller may have, and how many of his lists are made at a time. Used by the middleware for every answer; must never hold up who reads what it asked for.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final

from aiohttp import hdrs, web

from incus_actors.errors import UnavailableError
from incus_actors.model.caller import Caller
from incus_actors.rest.http import RouteSpec, recursion, yield_turn

SHORT_BYTES: Final = 64 << 10  #: as much as a connection has on its way anyway
PIECE_BYTES: Final = 256 << 10  #: encrypted in a millisecond or two
UNREAD_BYTES_MAX: Final = 64 << 20  #: of one caller; a single answer may be longer
#: Made for one caller at a time: each is in memory a few times before its length is known
LISTS_MAX: Final = 4


class Answers:
    """All long answers that are being read, by the fingerprints of callers."""

    def __init__(self, most: int = UNREAD_BYTES_MAX) -> None:
        self._most = most
        self._unread: Counter[str] = Counter()
        self._turns: weakref.WeakValueDictionary[tuple[str, bool], asyncio.Semaphore] = weakref.WeakValueDictionary()

    @contextlib.asynccontextmanager
    async def turn(self, request: web.Request, spec: RouteSpec, requestor: Caller) -> AsyncIterator[None]:
        """Make a tenant's answer in the block, a list when it is its turn. Raises ConnectionResetError if who asked has gone by then."""
        is_list = spec.collection or spec.path.endswith("/snapshots") or recursion(request)
        if not (request.method == hdrs.METH_GET and is_list):
            yield
            return
        # Those that other members ask for have their own turns: two members' lists must not wait for each other.
        key = requestor.username, bool(requestor.forwarded)
        turns = self._turns.setdefault(key, asyncio.Semaphore(LISTS_MAX))
        has_waited = turns.locked()
        async with turns:
            if has_waited and request.transport is None:
                raise ConnectionResetError("the client is gone")
            yield

    async def deliver(self, request: web.Request, response: web.StreamResponse, fingerprint: str) -> None:
        """Return when the caller has read nearly all of a long answer, or has gone. Raises UnavailableError while too many others wait
        for that."""
        body = response.body if isinstance(response, web.Response) and not response.prepared else None
        if not isinstance(body, bytes) or not isinstance(response, web.Response) or len(body) <= SHORT_BYTES:
            return
        size = len(body)
        if self._unread[fingerprint] and self._unread[fingerprint] + size > self._most:
            raise UnavailableError("Too many long answers are waiting to be read", remedy="read them first")
        self._unread[fingerprint] += size
        try:
            await _write(request, response, body)
        finally:
            self._unread[fingerprint] -= size
            if not self._unread[fingerprint]:
                del self._unread[fingerprint]


async def _write(request: web.Request, response: web.Response, body: bytes) -> None:
    """Write a long answer; everybody else has his turn between its pieces."""
    with contextlib.suppress(ConnectionResetError):  # who has gone needs no answer, and no line in the log
        await response.prepare(request)
        if request.method != hdrs.METH_HEAD:
            response.body = None  # it is written here
            for begin in range(0, len(body), PIECE_BYTES):
                if begin:
                    await yield_turn(request)
                await response.write(memoryview(body)[begin : begin + PIECE_BYTES])
        await response.write_eof()
