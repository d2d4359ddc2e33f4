"""A command inside an instance, as streams: bytes, signals, the size of a terminal, exit code.

Owns the pipes to the helper that runs the command, which copies (helpers/exec_streams.py). Made by the instance drivers' `exec` and
`console`, used by the operations of the gateway; must never hold an end of what a guest holds: who does can be made to wait for ever.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal as signals
from collections.abc import Iterable, Sequence
from functools import partial
from typing import IO, Final, Self, cast

from incus_actors.drivers.base import ExecError, ExecRequest
from incus_actors.drivers.child import Conversation, Field
from incus_actors.drivers.forks import Forks
from incus_actors.tasks import spawn

_READ_BYTES = 65_536
KILLED_S: Final = 10.0  #: a helper has to say that a killed command has ended; a guest may have got hold of it


class _Output(asyncio.ReadTransport):
    """Feeds a StreamReader from a descriptor, with backpressure; can be told to end when nothing is left: a helper that a guest has got
    hold of keeps the pipe open."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._fd = descriptor
        self._paused = False
        self._dry_is_end = False
        self.reader = asyncio.StreamReader()
        self.reader.set_transport(self)
        os.set_blocking(descriptor, False)
        self._loop.add_reader(descriptor, self._ready)

    def pause_reading(self) -> None:
        if not self._paused and self._fd >= 0:
            self._paused = True
            self._loop.remove_reader(self._fd)

    def resume_reading(self) -> None:
        if self._paused and self._fd >= 0:
            self._paused = False
            self._loop.add_reader(self._fd, self._ready)
            if self._dry_is_end:
                self._loop.call_soon(self._ready)

    def is_reading(self) -> bool:
        return not self._paused and self._fd >= 0

    def is_closing(self) -> bool:
        return self._fd < 0

    def end_when_dry(self) -> None:
        """Treat an empty pipe as its end from now on."""
        self._dry_is_end = True
        if not self._paused:
            self._ready()

    def close(self) -> None:
        if self._fd >= 0:
            if not self._paused:
                self._loop.remove_reader(self._fd)
            os.close(self._fd)
            self._fd = -1
            self.reader.feed_eof()

    def _ready(self) -> None:
        while self._fd >= 0 and not self._paused:
            try:
                data = os.read(self._fd, _READ_BYTES)
            except BlockingIOError:
                if self._dry_is_end:
                    self.close()
                return
            if not data:
                self.close()
                return
            self.reader.feed_data(data)
            if not self._dry_is_end:
                return  # let others run; the loop calls again


async def _writer(descriptor: int) -> asyncio.StreamWriter:
    loop = asyncio.get_running_loop()
    pipe = cast("IO[bytes]", os.fdopen(descriptor, "wb", buffering=0))
    protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader())
    transport, _ = await loop.connect_write_pipe(lambda: protocol, pipe)
    return asyncio.StreamWriter(transport, protocol, None, loop)


class HelperExecSession:
    """The ExecSession of all drivers whose helper speaks the exec protocol of lxc_helper.supervise."""

    def __init__(self, talk: Conversation, pid: int, stdin: asyncio.StreamWriter, descriptors: Sequence[int]) -> None:
        self._talk = talk
        self.pid = pid
        self.stdin = stdin
        self._outputs = [_Output(descriptor) for descriptor in descriptors]
        self.stdout = self._outputs[0].reader
        self.stderr = self._outputs[1].reader if len(descriptors) > 1 else None
        self.interactive = self.stderr is None
        self._exit: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        spawn(self.follow(), name=f"exec {pid}")

    @classmethod
    async def begin(cls, helper: Sequence[str] | Forks, fields: Iterable[Field], request: ExecRequest) -> Self:
        """Start the helper, of this command line or one that forks, and return once the command runs. Raises ExecError."""
        pipes = [os.pipe() for _ in range(2 if request.interactive else 3)]
        theirs = [pipes[0][0], *(writing for _, writing in pipes[1:])]
        ours = [pipes[0][1], *(reading for reading, _ in pipes[1:])]
        try:
            try:
                errors = None if request.interactive else theirs[2]
                begin = helper.begin if isinstance(helper, Forks) else partial(Conversation.begin, helper)
                talk = await begin(stdin=theirs[0], stdout=theirs[1], stderr=errors)
            finally:
                _close_all(theirs)
            pid = await _started(talk, [*fields, *request_fields(request)], request)
        except BaseException:
            _close_all(ours)
            raise
        return cls(talk, pid, await _writer(ours[0]), ours[1:])

    async def follow(self) -> None:
        """Wait for the end of the command, then end the streams: what it wrote is in them. Run by `begin`."""
        answer = dict(await self._talk.receive() or [])
        for output in self._outputs:
            output.end_when_dry()
        if not self._exit.done():
            self._exit.set_result(int(answer.get("exit", 128 + signals.SIGKILL)))
        await self._talk.finish()

    @property
    def closed(self) -> bool:
        """Whether its end has come, from either side."""
        return self._outputs[0].is_closing()

    def resize(self, width: int, height: int) -> None:
        """Set the terminal's size (characters); nothing without one. Sizes no terminal has are cut to 0–65535."""
        if self.interactive and not self._exit.done():
            self._talk.send([("width", str(_side(width))), ("height", str(_side(height)))])

    def signal(self, number: int) -> None:
        """Send a signal to the process inside; nothing if it is gone. Raises ValueError if no signal."""
        if not 0 < number < signals.NSIG:
            raise ValueError(f"no signal {number}")
        if not self._exit.done():
            self._talk.send([("signal", str(number))])
            if number == signals.SIGKILL:
                asyncio.get_running_loop().call_later(KILLED_S, self._talk.hang_up)

    async def wait(self) -> int:
        """Return the exit code: 0–255, 128+n if killed by signal n. All output is still to be read then."""
        return await asyncio.shield(self._exit)

    async def close(self) -> None:
        """Kill the process if it still runs (the helper does, at our end of file) and free everything."""
        await self._talk.finish()
        if self.stdin.transport.get_write_buffer_size():  # a helper that is left behind would never take it
            self.stdin.transport.abort()
        self.stdin.close()
        with contextlib.suppress(OSError):
            await self.stdin.wait_closed()
        for output in self._outputs:
            output.close()


async def _started(talk: Conversation, fields: list[Field], request: ExecRequest) -> int:
    """Send the request; return the pid once the command runs, or end the helper and raise ExecError."""
    try:
        if request.ready is not None:
            await request.ready()  # the helper's interpreter starts meanwhile
        talk.send(fields)
        answer = dict(await talk.receive() or [("error", "The exec helper ended without an answer")])
        if "failure" in answer:
            raise ExecError(answer["failure"], int(answer["code"]), log_excerpt=answer.get("errno", ""))
        if "error" in answer:
            raise ExecError(answer["error"], 255)
        return int(answer["pid"])
    except BaseException:
        await talk.finish()
        raise


def _close_all(descriptors: Iterable[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def request_fields(request: ExecRequest) -> list[Field]:
    """Return the request as the helper reads it."""
    return [
        *(("argv", word) for word in request.argv),
        *(("env", f"{key}={value}") for key, value in request.environment.items()),
        ("uid", str(request.uid)),
        ("gid", str(request.gid)),
        ("cwd", request.cwd or "/"),
        ("interactive", "1" if request.interactive else "0"),
        ("width", str(_side(request.width) or 80)),
        ("height", str(_side(request.height) or 24)),
    ]


def _side(characters: int) -> int:
    return min(max(characters, 0), 65_535)
