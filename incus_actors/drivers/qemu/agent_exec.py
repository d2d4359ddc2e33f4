"""A command in a virtual machine, as streams.

Owns the websockets of one command and the pipes that the daemon's side reads and writes. Made by drivers/qemu/driver.py for
the exec operation; must never buffer more than the sockets between the two sides hold.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import signal as signals
import socket
from typing import Any, Final

import aiohttp

from incus_actors.drivers.base import DriverError, ExecRequest
from incus_actors.drivers.qemu.agent import NONSENSE, Agent
from incus_actors.errors import ApiError
from incus_actors.memory import untie
from incus_actors.tasks import spawn

CONTROL: Final = "control"
_READ_BYTES: Final = 32 << 10
_NEVER: Final = None
#: Ids and secrets: addresses are made of them, which aiohttp remembers
_WORD: Final = re.compile(r"[A-Za-z0-9-]{1,128}")
HANG_UP_S: Final = 15.0

Pipe = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class AgentExecSession:
    """drivers.base.ExecSession of a command that an agent runs."""

    def __init__(self, agent: Agent, url: str, sockets: dict[str, aiohttp.ClientWebSocketResponse]) -> None:
        self.interactive = "1" not in sockets
        self.stdin: asyncio.StreamWriter
        self.stdout: asyncio.StreamReader
        self.stderr: asyncio.StreamReader | None = None
        self._agent = agent
        self._url = url
        self._sockets = sockets
        self._exit: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._tasks: list[asyncio.Task[None]] = []
        self._pipes: list[Pipe] = []

    @classmethod
    async def begin(cls, agent: Agent, request: ExecRequest) -> AgentExecSession:
        """Return once it runs. Raises BadRequestError without an agent, DriverError."""
        agent.prepare()
        if request.ready is not None:
            await request.ready()  # connections are made meanwhile
        operation = await agent.ask("POST", "/1.0/exec", _body(request))
        wanted = ("0", CONTROL) if request.interactive else ("0", "1", "2", CONTROL)
        try:
            url = f"/1.0/operations/{_word(operation['id'])}"
            secrets = [_word(operation["metadata"]["fds"][name]) for name in wanted]
        except (KeyError, TypeError) as error:
            raise DriverError(NONSENSE) from error
        del operation  # it may be long, and the next step, too
        links = await asyncio.gather(*(agent.websocket(f"{url}/websocket?secret={secret}") for secret in secrets))
        session = cls(agent, url, dict(zip(wanted, links, strict=True)))
        await session.connect()
        return session

    async def connect(self) -> None:
        """Lay pipes from our side to the websockets. Called by `begin`."""
        outputs = ["0"] if self.interactive else ["1", "2"]
        pipes = {name: await _pipe() for name in dict.fromkeys(["0", *outputs])}
        self._pipes = [end for pair in pipes.values() for end in pair]
        self.stdin, self.stdout = pipes["0"][0][1], pipes[outputs[0]][0][0]
        self.stderr = None if self.interactive else pipes["2"][0][0]
        shown = [spawn(self._out(name, pipes[name][1][1]), name=f"exec output {name}") for name in outputs]
        self._tasks = [*shown, spawn(self._in(pipes["0"][1][0]), name="exec input")]
        self._tasks.append(spawn(self._follow(shown), name="exec end"))

    async def _out(self, name: str, writer: asyncio.StreamWriter) -> None:
        """Pass on what the command writes; an empty text is the end."""
        try:
            async for message in self._sockets[name]:
                if message.type is not aiohttp.WSMsgType.BINARY:
                    break
                writer.write(message.data)
                await writer.drain()
        except (ConnectionError, aiohttp.ClientError):
            pass  # nobody listens any more, or the machine is gone: the end either way
        finally:
            with contextlib.suppress(OSError, RuntimeError):
                writer.write_eof()

    async def _in(self, reader: asyncio.StreamReader) -> None:
        socket_ = self._sockets["0"]
        try:
            while data := await reader.read(_READ_BYTES):
                await socket_.send_bytes(data)
            if not self.interactive:
                await socket_.send_str("")
        except (ConnectionError, aiohttp.ClientError, RuntimeError):
            return  # the command doesn't read any more

    async def _follow(self, shown: list[asyncio.Task[None]]) -> None:
        """Ask for the exit code while the command runs, which saves a round trip; a terminal's can be had only after we have hung up."""
        code = 128 + signals.SIGKILL
        try:
            if self.interactive:
                await asyncio.wait(shown)
                await asyncio.gather(*(link.close() for link in self._sockets.values()))
            # The machine has stopped under it, or says nonsense
            with contextlib.suppress(ApiError, KeyError, TypeError, ValueError, OverflowError):
                code = await self._exit_code()
            await asyncio.wait(shown)
        finally:
            if not self._exit.done():
                self._exit.set_result(code)

    async def _exit_code(self) -> int:
        """Nothing else of the answer is kept: the output may never end, and the collector of cycles would look through all of it."""
        ended = await self._agent.ask("GET", f"{self._url}/wait", within_s=_NEVER)
        return int(ended["metadata"]["return"]) & 0xFF

    def resize(self, width: int, height: int) -> None:
        """Set the terminal's size."""
        self._tell("window-resize", args={"width": str(width), "height": str(height)})

    def signal(self, number: int) -> None:
        """Send a signal to the command. Raises ValueError if no signal."""
        if not 0 < number < signals.NSIG:
            raise ValueError(f"no signal {number}")
        self._tell("signal", signal=number)

    def _tell(self, command: str, **arguments: Any) -> None:
        control = self._sockets[CONTROL]
        if not control.closed and not self._exit.done():
            spawn(_said(control, json.dumps({"command": command, **arguments})), name=f"exec {command}")

    async def wait(self) -> int:
        """Return the exit code: 0–255. All output is still to be read then."""
        return await asyncio.shield(self._exit)

    async def close(self) -> None:
        """Kill the command if it still runs, and free everything. Idempotent."""
        if not self._exit.done():
            kill = json.dumps({"command": "signal", "signal": int(signals.SIGKILL)})
            with contextlib.suppress(TimeoutError):  # it doesn't read
                await asyncio.wait_for(_said(self._sockets[CONTROL], kill), HANG_UP_S)
        for task in self._tasks:
            task.cancel()
        for _, writer in self._pipes:
            writer.close()
        with contextlib.suppress(TimeoutError):  # aiohttp waits for as long as anything comes; cancelled, it hangs up
            async with asyncio.timeout(HANG_UP_S):
                await asyncio.gather(*(link.close() for link in self._sockets.values()), return_exceptions=True)
        for link in self._sockets.values():
            untie(link.exception())
        if not self._exit.done():
            self._exit.set_result(128 + signals.SIGKILL)
        self._agent.refill()


def _word(said: Any) -> str:
    """Return an id or a secret. Raises DriverError."""
    if not isinstance(said, str) or not _WORD.fullmatch(said):
        raise DriverError(NONSENSE)
    return said


def _body(request: ExecRequest) -> dict[str, Any]:
    return {
        "command": list(request.argv),
        "environment": dict(request.environment),
        "wait-for-websocket": True,
        "interactive": request.interactive,
        "width": request.width,
        "height": request.height,
        "user": request.uid,
        "group": request.gid,
        "cwd": request.cwd,
    }


async def _said(control: aiohttp.ClientWebSocketResponse, text: str) -> None:
    with contextlib.suppress(ConnectionError, aiohttp.ClientError, RuntimeError):
        await control.send_str(text)


async def _pipe() -> tuple[Pipe, Pipe]:
    """Return both ends of a pipe that goes both ways."""
    ours, theirs = socket.socketpair()
    return await asyncio.open_connection(sock=ours), await asyncio.open_connection(sock=theirs)
