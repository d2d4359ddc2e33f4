"""What a program makes of an archive, on its way into another program.

Owns both programs and the pipe between them. Called by whoever reads backups; no byte of what is unpacked may pass the daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final, Self

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import Child
from incus_actors.drivers.commands import (
    CommandError,
    Complaints,
    Within,
    all_of,
    output_of,
    program,
    roomy_pipe,
    written_to,
)
from incus_actors.tasks import spawn

_REST_BYTES_MAX: Final = 1 << 20  #: archives are filled up with zeros, which nobody needs to read


class Poured:
    """What a program makes of a file, or of bytes that are still coming: chunks for whoever reads them, or the input of another program
    (`into`), of which no byte passes the daemon. `before` comes first; it is less than a pipe holds."""

    def __init__(self, given: Path | AsyncIterator[bytes], *argv: str, before: bytes = b"") -> None:
        self._given, self._argv, self._before = given, argv, before
        self._chunks = self._read()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        return await anext(self._chunks)

    async def aclose(self) -> None:
        """End the program, if it runs for a reader."""
        await self._chunks.aclose()

    async def _read(self) -> AsyncGenerator[bytes, None]:
        if self._before:
            yield self._before
        async with (
            _opened(self._given) as file,
            contextlib.aclosing(output_of(*self._argv, stdin=file, within=Within())) as chunks,
        ):
            async for chunk in chunks:
                yield chunk

    async def into(self, *argv: str, within: Within, grave: re.Pattern[bytes] | None = None) -> None:
        """Run another program on it, to its end. Raises CommandError of the one that failed first, and what went wrong with bytes that
        were coming. `grave`: see Complaints."""
        reading, writing = roomy_pipe()
        with os.fdopen(reading, "rb", 0) as ours, os.fdopen(writing, "wb", 0) as pipe:
            pipe.write(self._before)
            async with _opened(self._given) as file:
                await self._run(file, pipe, ours, argv, within=within, grave=grave)

    async def _run(
        self,
        file: BinaryIO,
        pipe: BinaryIO,
        ours: BinaryIO,
        argv: Sequence[str],
        *,
        within: Within,
        grave: re.Pattern[bytes] | None,
    ) -> None:
        with Complaints() as of_giver, Complaints(grave) as of_taker:
            with file, pipe:
                giver = Child(program(self._argv, Within()), stdin=file, stdout=pipe, stderr=of_giver.pipe)
            try:
                taker = Child(program(argv, within), stdin=ours, stderr=of_taker.pipe)
                try:
                    code = await taker.wait()
                finally:
                    await taker.end()
                # if nobody else ends it now: a tar may end between any two files
                is_whole = code == 0 and await has_ended(written_to(ours))
                given = await giver.wait() if is_whole else await giver.end()
            finally:
                await giver.end()
            if given != 0 and (is_whole or given != 128 + signal.SIGKILL):
                raise CommandError(self._argv, given, of_giver.text())
            of_taker.check(argv, code)


@contextlib.asynccontextmanager
async def _opened(given: Path | AsyncIterator[bytes]) -> AsyncIterator[BinaryIO]:
    """Give a file, or a pipe for bytes that are coming; it may be closed as soon as a program has it. All bytes have come when the block is
    left. Raises what went wrong with them: the program has only seen their end."""
    if isinstance(given, Path):
        with await asyncio.to_thread(given.open, "rb") as file:
            yield file
        return
    reading, writing = roomy_pipe()
    with os.fdopen(reading, "rb", 0) as theirs, os.fdopen(writing, "wb", 0) as ours:
        feeding = spawn(all_of(given, ours), name="an archive that comes")
        try:
            yield theirs
            theirs.close()
            failure = await feeding
        except BaseException as error:
            feeding.cancel()
            await asyncio.wait([feeding])
            if isinstance(error, DriverError) and not feeding.cancelled() and (reason := feeding.result()):
                raise reason from error
            raise
    if failure is not None:
        raise failure


async def has_ended(given: AsyncGenerator[bytes, None] | Poured) -> bool:
    """Return whether hardly anything comes any more; whoever gives it is told then that nobody reads on."""
    rest = 0
    async with contextlib.aclosing(given) as chunks:
        async for chunk in chunks:
            rest += len(chunk)
            if rest > _REST_BYTES_MAX:
                return False
    return True
