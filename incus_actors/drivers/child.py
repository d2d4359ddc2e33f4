"""Helper processes: freshly executed, watched through a pidfd, talked to over one socket pair.

Owns the way drivers start programs (docs/design.md D14): never a fork without exec, no inherited descriptors but the
ones given, no shell. Called by every driver of this package; must never be used for the instances' own
processes, which belong to the helpers' offspring.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from pathlib import Path
from types import TracebackType
from typing import IO, Final, Self

from incus_actors.drivers.base import DriverError, exit_code_of

_log = logging.getLogger(__name__)

_HELPERS = Path(__file__).parent / "helpers"
#: Runs a file as Python does, but for compiling it each time: that takes up to 20 ms, and a MiB that is never given back.
#: The loader is that of importlib.machinery, whose import alone takes a millisecond
_AS_SCRIPT = (
    "import sys; from _frozen_importlib_external import SourceFileLoader; del sys.argv[0]; __file__ = sys.argv[0];"
    " exec(SourceFileLoader(__name__, __file__).get_code(__name__))"
)
_ENVIRONMENT_KEPT = ("PATH", "INCUS_ACTORS_TEST_DELAY")
MESSAGE_LIMIT_BYTES = 8 << 20
FAREWELL_S: Final = 5.0  #: a helper has to end by itself
KILLED_S: Final = 2.0  #: the kernel has to end one that was killed
#: Who answers for the processes that are started: project and instance.
working_for: ContextVar[tuple[str, str]] = ContextVar("working_for", default=("", ""))
left_behind: Counter[tuple[str, str]] = Counter()  #: of whom how many can't be ended

Field = tuple[str, str]


def encode_fields(fields: Iterable[Field]) -> bytes:
    """Return one message: key NUL value NUL … newline is allowed in values, NUL is not (DriverError)."""
    parts: list[str] = []
    for key, value in fields:
        if "\0" in key or "\0" in value:
            raise DriverError("A value for a helper holds NUL")
        parts += (key, value)
    body = "\0".join(parts).encode("utf-8", "surrogateescape")
    return len(body).to_bytes(4, "big") + body


def decode_fields(body: bytes) -> list[Field]:
    """Return what encode_fields was given, without the length prefix."""
    if not body:
        return []
    parts = body.decode("utf-8", "surrogateescape").split("\0")
    return list(zip(parts[::2], parts[1::2], strict=True))


def helper_argv(name: str, *arguments: str) -> list[str]:
    """Return the command of a helper: isolated, without site-packages (9 ms instead of 20), from its bytecode."""
    return [sys.executable, "-I", "-S", "-B", "-c", _AS_SCRIPT, str(_HELPERS / f"{name}.py"), *arguments]


class Watched:
    """A process that another one has started. `exit_code` is -1 while it runs, and 0 after it, as only its parent knows more; `wait` may be
    called by many. `pidfd` is closed at its end."""

    def __init__(self, pid: int, pidfd: int) -> None:
        self.pid = pid
        self._pidfd = pidfd
        self._for, self._is_left = working_for.get(), False
        self._loop = asyncio.get_running_loop()
        self._exit: asyncio.Future[int] = self._loop.create_future()
        self._loop.add_reader(self._pidfd, self._exited)

    def _status(self) -> int | None:
        """Return how it has ended, None if it runs."""
        return 0

    def _exited(self) -> None:
        status = self._status()
        if status is None:
            return
        self._loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        self._pidfd = -1
        if self._is_left:
            left_behind[self._for] -= 1
            if not left_behind[self._for]:
                del left_behind[self._for]
        if not self._exit.done():
            self._exit.set_result(exit_code_of(status))

    @property
    def exit_code(self) -> int:
        """Return 0–255, or -1 while it runs."""
        return self._exit.result() if self._exit.done() and not self._exit.cancelled() else -1

    async def wait(self) -> int:
        """Return 0–255 (128+n for signal n)."""
        return await asyncio.shield(self._exit)

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal; nothing if it is gone."""
        if self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, number)

    async def end(self, grace_s: float = 0.0) -> int:
        """Wait a moment for its end, then kill it; return its exit code.

        Who waits in the kernel for what a guest holds can't be killed: it is left behind, 137, and nobody waits with it.
        """
        for limit_s in (grace_s, KILLED_S):
            try:
                return await asyncio.wait_for(self.wait(), limit_s)
            except TimeoutError:
                self.kill()
        if self._exit.done():
            return self._exit.result()
        if not self._is_left:
            self._is_left = True
            left_behind[self._for] += 1
            _log.warning("process %d was killed and doesn't end: it is left behind", self.pid)
        return 128 + signal.SIGKILL


class Child(Watched):
    """A program that we have started. `exit_code` is -1 while it runs."""

    def __init__(
        self,
        argv: Sequence[str],
        *,
        stdin: int | IO[bytes] = subprocess.DEVNULL,
        stdout: int | IO[bytes] = subprocess.DEVNULL,
        stderr: int | IO[bytes] | None = None,
        pass_fds: Sequence[int] = (),
    ) -> None:
        environment = {key: os.environ[key] for key in _ENVIRONMENT_KEPT if key in os.environ}
        self._process = subprocess.Popen(  # vfork + exec: about a millisecond
            list(argv),
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            pass_fds=tuple(pass_fds),
            start_new_session=True,
            cwd="/",
            env={"LC_ALL": "C.UTF-8", **environment},
        )
        self.stdin = self._process.stdin
        self.stdout = self._process.stdout
        super().__init__(self._process.pid, os.pidfd_open(self._process.pid))

    def _status(self) -> int | None:
        return self._process.poll()


async def readable(descriptor: int) -> None:
    """Return when there is something to read, or its end."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(descriptor)


async def writable(descriptor: int) -> None:
    """Return when there is room in a pipe, or nobody reads it any more."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_writer(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_writer(descriptor)


class Conversation:
    """A helper with its socket: fields out, fields in. Use as `async with`; leaving it ends the helper."""

    def __init__(self, child: Watched, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.child = child
        self._reader = reader
        self._writer = writer

    @classmethod
    async def begin(
        cls,
        argv: Sequence[str],
        *,
        stdin: int | IO[bytes] = subprocess.DEVNULL,
        stdout: int | IO[bytes] = subprocess.DEVNULL,
        stderr: int | IO[bytes] | None = None,
        pass_fds: Sequence[int] = (),
    ) -> Conversation:
        """Start the helper; the number of its end of the socket is appended to `argv`."""
        ours, theirs = socket.socketpair()
        try:
            ours.setblocking(False)
            with theirs:
                child = Child(
                    [*argv, str(theirs.fileno())],
                    stdin=stdin,
                    stdout=stdout,
                    stderr=stderr,
                    pass_fds=(theirs.fileno(), *pass_fds),
                )
            reader, writer = await asyncio.open_connection(sock=ours)
        except BaseException:
            ours.close()
            raise
        return cls(child, reader, writer)

    def send(self, fields: Iterable[Field]) -> None:
        """Queue a message. A helper that is gone is noticed at the next receive."""
        if not self._writer.is_closing():
            self._writer.write(encode_fields(fields))

    async def receive(self) -> list[Field] | None:
        """Return the next message, None when the helper closed. Raises DriverError if it is nonsense."""
        try:
            size = int.from_bytes(await self._reader.readexactly(4), "big")
            if size > MESSAGE_LIMIT_BYTES:
                raise DriverError(f"A helper sent a message of {size} bytes")
            return decode_fields(await self._reader.readexactly(size))
        except (asyncio.IncompleteReadError, ConnectionError):
            return None

    def streams(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return the connection itself, for a helper that speaks something else once it has answered."""
        return self._reader, self._writer

    def hang_up(self) -> None:
        """Close our end and let the helper go on: it has become something that lasts."""
        self._writer.close()

    async def finish(self) -> int:
        """Close, give the helper a moment to end, then kill it. Returns its exit code (`Child.end`)."""
        self._writer.close()
        code = await self.child.end(FAREWELL_S)
        self._writer.transport.abort()  # what it hasn't read by now is for nobody
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()
        return code

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            self.child.kill()
        await self.finish()


async def run_helper(
    name: str,
    arguments: Sequence[str],
    fields: Iterable[Field],
    *,
    timeout_s: float = 60.0,
    begun: Conversation | None = None,
) -> dict[str, str]:
    """Run a helper of ours to its end; return its answer as a mapping. `begun`: the same one, started otherwise.

    A message with the key "error" raises DriverError with that text (and "log" as excerpt). Cancelling kills the helper.
    """
    begun = begun or await Conversation.begin(helper_argv(name, *arguments))
    async with asyncio.timeout(timeout_s), begun as talk:
        talk.send(fields)
        if (message := await talk.receive()) is not None:
            answer = dict(message)
            if "error" in answer:
                raise DriverError(answer["error"], log_excerpt=answer.get("log", ""))
            return answer
        code = await talk.finish()
    raise DriverError(f"The helper {name} {' '.join(arguments)} ended without an answer (exit code {code})")
