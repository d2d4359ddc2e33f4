"""Read-only trees of btrfs as streams, with the subvolumes inside them (nested.py).

Owns the format. Trees without any are what `btrfs send` writes. Others begin with MAGIC and their lists; the pieces that the other side lacks
follow, then the trees, each as `btrfs send` writes it. Who doesn't know MAGIC refuses all of it. Must never believe a list that comes.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, BinaryIO, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.helpers.storage.subvolumes_helper import NESTED_MAX
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs import tools
from incus_actors.drivers.storage.btrfs.calls import in_thread
from incus_actors.drivers.storage.btrfs.nested import Entry, Nested
from incus_actors.drivers.storage.pool_threads import listed, on_pool, to_the_end

MAGIC: Final = b"IAnested1"
LISTS_BYTES_MAX: Final = 8 << 20
_TURN_BYTES: Final = 16 << 10
_DAMAGED: Final = "The list of the subvolumes inside a volume is damaged"

#: By the names of the trees
Lists: TypeAlias = Mapping[str, Sequence[Entry]]
_COMING = dict[
    Annotated[str, Meta(pattern=r"\A(?!\.\.?\Z)[^/\x00]+\Z")], Annotated[list[Entry], Meta(max_length=NESTED_MAX)]
]


class _Step(Struct, frozen=True):
    """One stream of btrfs: the difference of `path` to `before`, without the data that it has in common with the subvolumes `shared`."""

    path: Path
    before: Path | None
    shared: Sequence[int] = ()


def pieces_of(lists: Lists) -> set[str]:
    """Return their names."""
    return {entry.piece for entries in lists.values() for entry in entries}


# --- sending ------------------------------------------------------------------------------------------------


async def sent(
    nested: Nested, trees: Sequence[tuple[Path, Path | None]], threads: ThreadPoolExecutor
) -> AsyncGenerator[bytes, None]:
    """Yield read-only trees: each one's difference to another, None: all of it. Raises DriverError, at the end too."""
    lists, steps = await in_thread(_plan, nested, trees)
    with nested.holding(pieces_of(lists)):
        if lists:
            if len(data := msgspec.json.encode(lists)) > LISTS_BYTES_MAX:
                raise DriverError("The paths of the subvolumes inside the volume are too long")
            yield MAGIC + len(data).to_bytes(4, "big") + data
        reading, writing = commands.roomy_pipe()
        with os.fdopen(reading, "rb", 0) as ours:
            sending = asyncio.get_running_loop().run_in_executor(threads, _send, steps, os.fdopen(writing, "wb", 0))
            try:
                async with contextlib.aclosing(commands.written_to(ours)) as chunks:
                    async for chunk in chunks:
                        yield chunk
            finally:
                ours.close()  # else the kernel would wait for who reads no more
                await asyncio.wait([sending])
                error = sending.exception()  # asked for also when nobody has read to the end: then it is no news
            if error is not None:
                raise DriverError(f"Failed to send {trees[-1][0].name}: {error}") from error


def _plan(nested: Nested, trees: Sequence[tuple[Path, Path | None]]) -> tuple[Lists, list[_Step]]:
    lists, steps = dict[str, Sequence[Entry]](), list[_Step]()
    families: dict[str, int] = {}  #: of the pieces that the other side has by then
    ids: list[int] = []  #: of the same

    def known(piece: str) -> None:
        if piece not in families:
            ids.append(kernel.about(nested.directory / piece).id)
            families[piece] = kernel.family(nested.root, ids[-1])

    for path, before in trees:
        if kernel.inside(path, 1):  # a snapshot that a real Incus has made in this pool
            raise OSError(f"{path.name} has subvolumes in their places: copy it within its pool first")
        if not (entries := nested.entries_of(path)):
            continue
        lists[path.name] = entries
        lines = {entry.line: entry.piece for entry in (() if before is None else nested.entries_of(before))}
        for piece in lines.values():
            known(piece)
        fresh: dict[str, str] = {}
        for entry in entries:
            if entry.piece not in families:
                # The difference of two strangers can't be received, and that of two that went separate ways may be wrong
                known(entry.piece)
                kin = (lines.get(entry.line), fresh.get(entry.like))
                base = next((one for one in kin if one and families[one] == families[entry.piece]), None)
                shared = [] if base else ids[:-1]
                steps.append(_Step(nested.directory / entry.piece, nested.directory / base if base else None, shared))
            fresh[entry.line] = entry.piece
    return lists, [*steps, *(_Step(path, before) for path, before in trees)]


def _send(steps: Sequence[_Step], output: BinaryIO) -> None:
    with output, _in_turns(output) as pipe:
        for step in steps:
            before = 0 if step.before is None else kernel.about(step.before).id
            kernel.send(step.path, before, pipe, step.shared)


@contextlib.contextmanager
def _in_turns(output: BinaryIO) -> Iterator[int]:
    """Give this thread a way to `output` on which it must wait after each _TURN_BYTES: who passes them on has no other processor than it has.

    Until a sender waits, a kernel that preempts nothing gives his processor to nobody else, not to the guard either; and at a deep tree it
    works for half a minute. Raises OSError.
    """
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {kernel.processor()})
    try:
        cat = commands.program(("cat",))
        with subprocess.Popen(cat, stdin=subprocess.PIPE, stdout=output, cwd="/", start_new_session=True) as relay:
            assert relay.stdin is not None
            fcntl.fcntl(relay.stdin, fcntl.F_SETPIPE_SZ, _TURN_BYTES)
            yield relay.stdin.fileno()
    finally:
        os.sched_setaffinity(0, allowed)
    if relay.returncode:
        raise BrokenPipeError("its end was not passed on")


# --- receiving ----------------------------------------------------------------------------------------------


async def begun(chunks: AsyncIterator[bytes]) -> tuple[Lists, AsyncIterator[bytes]]:
    """Return the lists that a stream begins with, if any, and the rest of it. Raises DriverError."""
    ahead, head = bytearray(), len(MAGIC) + 4

    async def has(size: int) -> bool:
        while len(ahead) < size and (chunk := await anext(chunks, None)) is not None:
            ahead.extend(chunk)
        return len(ahead) >= size

    if not await has(head) or not ahead.startswith(MAGIC):
        return {}, _Rest(bytes(ahead), chunks)
    size = int.from_bytes(ahead[len(MAGIC) : head], "big")
    if size > LISTS_BYTES_MAX or not await has(head + size):
        raise DriverError(_DAMAGED)
    try:
        lists = msgspec.json.decode(ahead[head : head + size], type=_COMING)
    except msgspec.DecodeError as error:
        raise DriverError(f"{_DAMAGED}: {error}") from error
    return lists, _Rest(bytes(ahead[head + size :]), chunks)


class _Rest:
    """No generator: nobody has to close it."""

    def __init__(self, first: bytes, chunks: AsyncIterator[bytes]) -> None:
        self._first, self._chunks = first, chunks

    def __aiter__(self) -> _Rest:
        return self

    async def __anext__(self) -> bytes:
        first, self._first = self._first, b""
        return first or await anext(self._chunks)


async def receive(chunks: AsyncIterator[bytes], pool: Path, place: Path, *options: str) -> None:
    """Make subvolumes in `place` of streams of btrfs. Raises CommandError, and what `chunks` raises."""
    # It follows links in what it has received: it gets no other root than that, and no host around it.
    command = ("btrfs", "receive", "-q", *options, "--chroot", "-m", str(pool), str(place))
    await commands.feed(chunks, *command, within=commands.Within((pool,)))


async def take_in(
    nested: Nested,
    chunks: AsyncIterator[bytes],
    target: Path,
    limit: Callable[[Path], Awaitable[None]] | None,
    *,
    alone: bool,
) -> None:
    """Make one tree of a stream, in a directory that is removed if this fails. `limit` is called as soon as it is there. `alone`: it may have
    no subvolumes inside, for which no limit holds. Raises DriverError."""
    lists, rest = await begun(chunks)
    if lists and alone:
        raise DriverError(tools.NO_NESTED)
    pieces = pieces_of(lists)
    known = pieces | {entry.name for entry in await listed(target.parent)}

    def come() -> list[Path]:
        return [entry for entry in target.parent.iterdir() if entry.name not in known]

    async def held() -> AsyncGenerator[bytes, None]:
        due = limit
        async for chunk in rest:
            yield chunk
            if due and (made := await on_pool(come)):
                await due(made[0])
                due = None

    with nested.holding(pieces):
        async with contextlib.aclosing(tools.written_behind(held(), nested.root)) as stream:
            await receive(stream, nested.root, target.parent, *(() if lists else ("-e",)))
        if len(made := await on_pool(come)) != 1 or set(lists) - {made[0].name}:
            raise DriverError("The stream of a volume held no subvolume")
        if lists:
            await to_the_end(in_thread(nested.adopt_pieces, target.parent, lists))
    await on_pool(made[0].rename, target)
