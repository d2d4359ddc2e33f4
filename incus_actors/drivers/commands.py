"""Programs of the machine (mkfs, mount, btrfs, zfs, lvm …): run to their end, or as one end of a stream of bytes.

Owns how they are found, started and reported. Called by the storage drivers; must never use a shell, nor hide what a
program said when it failed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import BinaryIO, Self

from msgspec import Struct

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import Child, helper_argv, readable, writable
from incus_actors.tasks import spawn

_SBIN = "/usr/local/sbin:/usr/sbin:/sbin"  #: not in everybody's PATH, and half of what we need is there
_TEXT_BYTES_MAX = 4096
_READS_MAX = 16  #: a pipe holds less
_HEAR_S = 0.02
CHUNK_BYTES = 256 << 10
_PIPE_BYTES = 1 << 20  #: what a process may pass to everybody's pipes; by itself one holds 64 KiB
_GATHER_S, _GATHER_S_MAX, _SLOWER = 0.002, 0.016, 1.01  # slowly: a move is many short streams, each waits for the last
DEADLINE_S = 120.0
HELPER_CODE = (Path(__file__).parent / "helpers", Path(sys.base_prefix))
#: Whoever waits for the programs has a right to the whole machine: they are as quick as any other, also those that are `patient`.
in_a_hurry: ContextVar[bool] = ContextVar("in_a_hurry", default=False)


class Within(Struct, frozen=True):
    """All that a program may see of the host besides programs: for those that work on what tenants have written. It has no network, and
    with no path at all it runs as nobody: on what it is handed. `patient`: the processor is everybody else's first, and when memory is short
    it is the one that has to go. `live`: trees that are read while their owners may exchange a directory for a link, for programs that go by paths."""

    writes: Sequence[Path] = ()
    reads: Sequence[Path] = ()
    patient: bool = False
    live: Sequence[Path] = ()

    def around(self, argv: Sequence[str]) -> list[str]:
        """Return the command that runs another one like this. Who isn't root has nothing that must be kept from them."""
        return list(argv) if os.geteuid() != 0 else helper_argv("confine_helper", *self.words(argv))

    def words(self, argv: Sequence[str]) -> list[str]:
        """Return what confine_helper.py is told to run a command like this."""
        kinds = (("-r", self.reads), ("-w", self.writes), ("-l", self.live))
        given = [(flag, str(path)) for flag, paths in kinds for path in paths]
        patient = ["--patient"] if self.patient and not in_a_hurry.get() else []
        return [*patient, *(word for pair in given for word in pair), "--", *argv]


def no_mounts() -> tuple[str, ...]:
    """Return the option that keeps cp, tar and rsync out of what is mounted in a tree. Confined they see no such mounts, and need none: it would
    keep them out of subvolumes of btrfs, too."""
    return () if os.geteuid() == 0 else ("--one-file-system",)


def confined_helper(
    name: str, *arguments: str, reads: Sequence[Path] = (), writes: Sequence[Path] = (), patient: bool = True
) -> list[str]:
    """Return the command of a helper of ours that sees nothing of the host but these paths, and the code that it is made of."""
    return Within(reads=(*HELPER_CODE, *reads), writes=writes, patient=patient).around(helper_inside(name, *arguments))


def helper_inside(name: str, *arguments: str) -> list[str]:
    """Return the command of a helper for whoever is confined already, and reads HELPER_CODE."""
    python, *rest = helper_argv(name, *arguments)
    return [str(Path(python).resolve()), *rest]


class CommandError(DriverError):
    """A program failed; `stderr` is what it said, `code` how it ended."""

    def __init__(self, argv: Sequence[str], code: int, stderr: str) -> None:
        said = " ".join(line.strip() for line in stderr.splitlines() if line.strip())
        super().__init__(f"Failed to run: {' '.join(argv)}: exit status {code} ({said})")
        self.program = argv[0]
        self.stderr = stderr
        self.code = code

    @property
    def is_whole(self) -> bool:
        """Whether `stderr` is all that it said."""
        return len(self.stderr.encode()) < _TEXT_BYTES_MAX


def which(name: str) -> str | None:
    """Return the path of a program, None if it isn't installed."""
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:{_SBIN}")


def missing(*names: str) -> list[str]:
    """Return those of the programs that aren't installed."""
    return [name for name in names if which(name) is None]


def program(argv: Sequence[str], within: Within | None = None) -> list[str]:
    """Return a command with the path of its program, confined `within` what it works on. Raises DriverError without it."""
    path = which(argv[0])
    if path is None:
        raise DriverError(f'Required tool "{argv[0]}" is missing')
    command = [path, *argv[1:]]
    return command if within is None else within.around(command)


def roomy_pipe() -> tuple[int, int]:
    """Return the ends of a pipe, to read and to write. It holds enough that neither side waits for the other at every few blocks: on a
    busy machine each time costs a turn of both."""
    reading, writing = os.pipe()
    with contextlib.suppress(PermissionError):  # we aren't root, and have many
        fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
    return reading, writing


def _memory_file() -> BinaryIO:
    return os.fdopen(os.memfd_create("output", os.MFD_CLOEXEC), "w+b")


class Complaints:
    """What a program says of what went wrong, and no more than its beginning: there may be a line for each of a tenant's files. Whoever goes
    on is heard now and then only. `grave`: a warning that is a failure for us, wherever it stands."""

    def __init__(self, grave: re.Pattern[bytes] | None = None) -> None:
        self._grave = grave
        self._warning = self._line = b""

    def __enter__(self) -> Self:
        self._reading, writing = os.pipe()
        os.set_blocking(self._reading, False)
        self.pipe = os.fdopen(writing, "wb", 0)
        self._begin = b""
        self._again: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._reading, self._listen)
        return self

    def __exit__(self, *_: object) -> None:
        if self._again is not None:
            self._again.cancel()
        self._loop.remove_reader(self._reading)
        os.close(self._reading)
        self.pipe.close()

    def _listen(self) -> None:
        self._read()
        if len(self._begin) == _TEXT_BYTES_MAX:
            self._loop.remove_reader(self._reading)
            self._again = self._loop.call_later(_HEAR_S, self._listen)

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(_READS_MAX):  # somebody may go on saying something
                chunk = os.read(self._reading, CHUNK_BYTES)
                self._begin += chunk[: _TEXT_BYTES_MAX - len(self._begin)]
                if self._grave is not None and not self._warning:
                    found = self._grave.search(said := self._line + chunk)
                    self._warning = found[0][:_TEXT_BYTES_MAX] if found else b""
                    self._line = said.rpartition(b"\n")[2][:_TEXT_BYTES_MAX]

    def check(self, argv: Sequence[str], code: int) -> None:
        """Raise CommandError if the program, which has ended, has failed; also, with the code 0, for a grave warning."""
        text = self.text()
        if code != 0 or self._warning:
            raise CommandError(argv, code, text if code else self._warning.decode(errors="replace"))

    def text(self) -> str:
        """Return the beginning, once the program has ended."""
        self._read()
        return self._begin.decode(errors="replace")


def _text(file: BinaryIO, limit: int) -> str:
    file.seek(0)
    return file.read(limit).decode(errors="replace")


async def run(*argv: str, timeout_s: float = DEADLINE_S, within: Within | None = None) -> str:
    """Run a program; return what it wrote to its stdout. Cancelling kills it.

    Raises CommandError when it fails, DriverError when it isn't there or takes longer than `timeout_s`.
    """
    with _memory_file() as output, Complaints() as errors:
        child = Child(program(argv, within), stdout=output, stderr=errors.pipe)
        try:
            code = await asyncio.wait_for(child.wait(), timeout_s)
        except BaseException as error:
            await child.end()
            if isinstance(error, TimeoutError):
                raise DriverError(f"{argv[0]} did not end within {timeout_s:.0f} s") from error
            raise
        errors.check(argv, code)
        return _text(output, 64 << 20)


async def run_quietly(*argv: str) -> bool:
    """Run a program whose failure doesn't matter; return whether it succeeded."""
    try:
        await run(*argv)
    except DriverError:
        return False
    return True


@contextlib.asynccontextmanager
async def reader_of(pipe: BinaryIO) -> AsyncIterator[asyncio.StreamReader]:
    """Read a pipe without blocking; it is closed with the block."""
    reader = asyncio.StreamReader(limit=CHUNK_BYTES)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), pipe
    )
    with contextlib.closing(transport):
        yield reader


async def written_to(pipe: BinaryIO) -> AsyncGenerator[bytes, None]:
    """Yield what comes out of a pipe, to its end. Programs write a few KiB at a time: they are given a moment, or each of these would wake
    us."""
    descriptor, pause_s = pipe.fileno(), _first_pause_s(pipe)
    os.set_blocking(descriptor, False)
    while True:
        try:
            chunk = os.read(descriptor, CHUNK_BYTES)
        except BlockingIOError:
            await readable(descriptor)
            continue
        if not chunk:
            return
        yield chunk
        pause_s = _longer(pause_s, len(chunk))
        await asyncio.sleep(0 if len(chunk) == CHUNK_BYTES else pause_s)


def _first_pause_s(pipe: BinaryIO) -> float:
    """Return how long to let a program work at first. Not at all with a small pipe: it would stand still for most of each pause."""
    return _GATHER_S if fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ) >= CHUNK_BYTES else 0


def _longer(pause_s: float, moved_bytes: int) -> float:
    """Return how long to let a program work after a pause in which it has moved so much: a slow one longer, so that it wakes us less often."""
    return min(pause_s * _SLOWER, _GATHER_S_MAX) if moved_bytes < CHUNK_BYTES // 2 else min(pause_s, _GATHER_S)


async def output_of(
    *argv: str, stdin: BinaryIO | None = None, accepted: Collection[int] = (0,), within: Within | None = None
) -> AsyncGenerator[bytes, None]:
    """Yield what a program writes; close the iterator to stop it. Raises CommandError at the end if it failed: its exit
    code is none of `accepted`."""
    command = program(argv, within)
    reading, writing = roomy_pipe()
    with os.fdopen(reading, "rb", 0) as ours, Complaints() as errors:
        with os.fdopen(writing, "wb", 0) as theirs:
            child = Child(command, stdin=stdin or subprocess.DEVNULL, stdout=theirs, stderr=errors.pipe)
        try:
            async with contextlib.aclosing(written_to(ours)) as chunks:
                async for chunk in chunks:
                    yield chunk
            code = await child.wait()
        except BaseException:
            await child.end()
            raise
        if code not in accepted:
            raise CommandError(argv, code, errors.text())


async def feed(
    chunks: AsyncIterator[bytes],
    *argv: str,
    stdout: BinaryIO | None = None,
    within: Within | None = None,
    grave: re.Pattern[bytes] | None = None,
) -> None:
    """Give a program its standard input, at its own pace; what it writes goes to `stdout`, or nowhere. `grave`: see Complaints.

    Raises CommandError, and whatever `chunks` raises.
    """
    command = program(argv, within)
    reading, writing = roomy_pipe()
    with os.fdopen(writing, "wb", 0) as ours, Complaints(grave) as errors:
        with os.fdopen(reading, "rb", 0) as theirs:
            child = Child(command, stdin=theirs, stdout=stdout or subprocess.DEVNULL, stderr=errors.pipe)
        try:
            await _pour(chunks, ours)
            code = await child.wait()
        except BaseException:
            await child.end()
            raise
        errors.check(argv, code)


async def through(
    chunks: AsyncGenerator[bytes, None], *argv: str, within: Within | None = None
) -> AsyncGenerator[bytes, None]:
    """Yield what a program makes of a stream, which is closed when the program needs no more of it. Close the iterator to stop both.

    Raises CommandError, and whatever `chunks` raises, at the end.
    """
    reading, writing = roomy_pipe()
    with os.fdopen(reading, "rb", 0) as ours:
        feeding = spawn(_feed_all(chunks, argv, os.fdopen(writing, "wb", 0), within), name=f"input of {argv[0]}")
        try:
            async with contextlib.aclosing(written_to(ours)) as made:
                async for chunk in made:
                    yield chunk
            if (failure := await feeding) is not None:
                raise failure
        finally:
            feeding.cancel()
            await asyncio.wait([feeding])


async def _feed_all(
    chunks: AsyncGenerator[bytes, None], argv: Sequence[str], output: BinaryIO, within: Within | None
) -> Exception | None:
    """Feed a program; whoever reads `output` sees its end when this is over. Return what went wrong."""
    try:
        with output:
            async with contextlib.aclosing(chunks):
                await feed(chunks, *argv, stdout=output, within=within)
    except Exception as error:
        return error
    return None


async def _pour(chunks: AsyncIterator[bytes], pipe: BinaryIO) -> None:
    """Write everything into a pipe and close it. Who reads it may end early: his exit code says why."""
    with pipe:
        descriptor, pause_s, moved = pipe.fileno(), _first_pause_s(pipe), CHUNK_BYTES
        os.set_blocking(descriptor, False)
        async for chunk in chunks:
            rest = memoryview(chunk)
            while rest:
                try:
                    written = os.write(descriptor, rest)
                except BlockingIOError:
                    await writable(descriptor)
                    pause_s, moved = _longer(pause_s, moved), 0
                    await asyncio.sleep(pause_s)  # there is room for a page now, and soon for many
                except BrokenPipeError:
                    return
                else:
                    rest, moved = rest[written:], moved + written


async def converse(
    chunks: AsyncIterator[bytes],
    take: Callable[[bytes], Awaitable[None]],
    *argv: str,
    accepted: Collection[int] = (0,),
    within: Within | None = None,
    done: Callable[[], Awaitable[None]],
) -> None:
    """Run a program that talks with somebody: what `chunks` gives is its standard input, its output goes to `take`, both at once.

    Calls `done` when it has ended well; returns when `chunks` has ended, too. Raises CommandError, and whatever `chunks`, `take` or
    `done` raises.
    """
    their_input, our_output = roomy_pipe()
    our_input, their_output = roomy_pipe()
    with os.fdopen(our_input, "rb", 0) as hears, os.fdopen(our_output, "wb", 0) as says, Complaints() as errors:
        with os.fdopen(their_input, "rb", 0) as their_ear, os.fdopen(their_output, "wb", 0) as their_mouth:
            child = Child(program(argv, within), stdin=their_ear, stdout=their_mouth, stderr=errors.pipe)
        feeding = spawn(all_of(chunks, says), name=f"input of {argv[0]}")
        try:
            await _listen(hears, take, feeding)
            code = await child.wait()
            if code not in accepted:
                raise CommandError(argv, code, errors.text())
            await done()
            if (failure := await feeding) is not None:
                raise failure
        except BaseException:
            await child.end()
            raise
        finally:
            feeding.cancel()
            await asyncio.wait([feeding])


async def _listen(
    pipe: BinaryIO, take: Callable[[bytes], Awaitable[None]], feeding: asyncio.Task[Exception | None]
) -> None:
    """Pass on what a program says, to its end. Raises the failure of whoever feeds it: it would wait for ever."""
    async with reader_of(pipe) as reader:
        while True:
            reading = spawn(reader.read(CHUNK_BYTES), name="output of a program")
            await asyncio.wait({reading, feeding}, return_when=asyncio.FIRST_COMPLETED)
            if not reading.done() and (failure := feeding.result()) is not None:
                reading.cancel()
                raise failure
            if not (chunk := await reading):
                return
            await take(chunk)


async def all_of(chunks: AsyncIterator[bytes], pipe: BinaryIO) -> Exception | None:
    """Write everything into a pipe, also when its reader has gone; return what went wrong with `chunks`."""
    try:
        await _pour(chunks, pipe)
        async for _ in chunks:
            pass  # it ended before its input did
    except Exception as error:
        return error
    return None
