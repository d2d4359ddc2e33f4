"""Archives that somebody sends, up to the operation that makes something of them.

Owns when that begins: while they come, so that the disk never has them beside what they become, or when they are whole. Called by the
services of requests; must never answer before everything has come: most clients don't listen until then.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from incus_actors.drivers.storage.arriving_backup import ArrivingArchive, look
from incus_actors.errors import ApiError, MemberError
from incus_actors.services.progress import Report
from incus_actors.services.storage.backup_store import BackupStore
from incus_actors.tasks import spawn

#: Makes something of an upload: of a file, or of what is still coming.
Use = Callable[[Path | ArrivingArchive, Report], Awaitable[None]]
Run = Callable[[Report], Awaitable[None]]


async def take(
    store: BackupStore, chunks: AsyncIterator[bytes], use: Use, passes: Callable[[bytes, bytes], bool], project: str
) -> Run:
    """Return what the operation has to do for an upload, all of which has come by then. `passes` says of an index, and of the name after it,
    whether that is enough to begin. Raises DriverError when there is no room, and what `chunks` raises."""
    whole, beginning = await look(chunks)
    if beginning is None or not await _is_enough(store, passes, beginning.index, beginning.follows):
        path = await store.save_upload(whole, project)

        async def use_file(report: Report) -> None:
            try:
                await use(path, report)
            finally:
                path.unlink(missing_ok=True)

        return use_file
    come = asyncio.get_running_loop().create_future()

    async def coming() -> AsyncGenerator[bytes, None]:
        try:
            async for chunk in store.in_passing(whole):
                yield chunk
        except ApiError:
            raise
        except Exception as error:  # the client has gone, or talks nonsense
            come.set_result(None)
            raise MemberError(f"The upload broke off: {error}") from error
        come.set_result(None)

    early = _Early(partial(use, ArrivingArchive(coming(), beginning)))
    await early.while_coming(come)
    if not come.done():
        async for _ in chunks:  # it has failed, and the client hears of that when it has sent everything
            pass
    return early.run


async def _is_enough(store: BackupStore, passes: Callable[[bytes, bytes], bool], index: bytes, follows: bytes) -> bool:
    try:
        return await store.on_index(passes, index, follows)
    except ApiError:  # whoever reads the whole says so
        return False


class _Early:
    """Work that begins before its operation; it tells that as soon as there is one."""

    def __init__(self, work: Callable[[Report], Awaitable[None]]) -> None:
        self._report: Report | None = None
        self._stays = False
        self._working = spawn(self._outcome(work), name="unpack an upload")

    async def _outcome(self, work: Callable[[Report], Awaitable[None]]) -> Exception | None:
        try:
            await work(self)
        except Exception as error:
            return error
        return None

    def __call__(self, stage: str, percent: int | None, speed_bytes: int | None, text: str) -> None:
        """See Report."""
        if self._report is not None:
            self._report(stage, percent, speed_bytes, text)

    def stays(self) -> None:
        """See Report."""
        self._stays = True
        if self._report is not None:
            self._report.stays()

    async def while_coming(self, come: asyncio.Future[None]) -> None:
        """Return when everything has come, or the work has ended without that. Whoever gives up here ends the work."""
        either: set[asyncio.Future[Any]] = {come, self._working}
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._working.cancel()
            await asyncio.wait({self._working})
            raise

    async def run(self, report: Report) -> None:
        """Be its operation: return when it has ended, and raise how. Cancelling ends it."""
        self._report = report
        if self._stays:
            report.stays()
        if (failure := await self._working) is not None:
            raise failure
