"""Servers' names become addresses in threads of their own.

Owns these threads. A name server that never answers keeps one of them for half a minute, and whoever names an image server may have such
a one: in the threads that everybody shares all other work of the daemon would wait for it. Used by `Web`; must never let those who are
limited to projects keep an administrator, or another project, waiting.
"""

from __future__ import annotations

import asyncio
import socket
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, TypeVar

from aiohttp.abc import AbstractResolver, ResolveResult

T = TypeVar("T")

_OF_ADMINISTRATORS: Final = ThreadPoolExecutor(32, "names")
PROJECT_THREADS: Final = 4
#: Of the projects for which somebody waits; their threads end with them
_OF_PROJECTS: Final = weakref.WeakValueDictionary[str, ThreadPoolExecutor]()


async def apart(work: Callable[[], T], tenant: str | None) -> T:
    """Return what `work` returns, which may ask for names. `tenant`: the project of somebody who is limited to projects."""
    threads = _OF_ADMINISTRATORS
    if tenant is not None:
        threads = _OF_PROJECTS.setdefault(tenant, ThreadPoolExecutor(PROJECT_THREADS, "names"))
    running = threads.submit(work)
    running.add_done_callback(lambda _done: threads)  # keeps them: who gives up waiting gets no new ones
    return await asyncio.wrap_future(running)


class Names(AbstractResolver):
    """What aiohttp asks."""

    def __init__(self, tenant: str | None) -> None:
        self._tenant = tenant

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the addresses of a host. Raises OSError."""
        look = partial(socket.getaddrinfo, host, port, family, socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
        return [
            ResolveResult(
                hostname=host,
                host=str(address[0]),
                port=int(address[1]),
                family=found,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for found, _, protocol, _, address in await apart(look, self._tenant)
        ]

    async def close(self) -> None:
        """Nothing is kept."""
