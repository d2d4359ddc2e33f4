"""Commands and consoles over the websockets of operations (docs/rest-api.md 9).

Owns the wiring of a session of the driver to those sockets. A command begins when they are there, everything it wrote is sent before
the end markers, and its operation ends after them. Called for each Command and Console that a service returns; must never decide who
may have one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from incus_actors.drivers.base import ConsoleSession, ExecError, ExecSession
from incus_actors.errors import ApiError
from incus_actors.gateway.websockets import (
    CHUNK_BYTES,
    CONTROL,
    DisplaySockets,
    OperationSocket,
    Signal,
    SocketSet,
    WindowResize,
    follow_control,
    pump_stream_to_ws,
    pump_ws_to_stream,
)
from incus_actors.tasks import spawn

if TYPE_CHECKING:
    from incus_actors.gateway.operations import Operation, Operations
    from incus_actors.model.caller import Caller
    from incus_actors.services.instances.access import Console
    from incus_actors.services.instances.exec import Command

#: The only websocket of a command without input, where four would cost four handshakes with another member. The client's messages are
#: those of "control"; each of ours begins with the number of its stream, 1 or 2.
JOINED = "joined"
_HANGUP = 1
_KILL = 9
#: What goes to a command for as long as it runs, by name; and what comes from it, which is awaited.
_Pumps = tuple[dict[str, Coroutine[Any, Any, None]], list[Coroutine[Any, Any, int]]]


# --- commands ---------------------------------------------------------------------------------------------------


def execute(operations: Operations, command: Command, *, project: str | None, caller: Caller) -> Operation:
    """Start the operation of a command; it runs when the client has connected its websockets, if it wants any."""
    sockets = None
    if command.attached:
        sockets = SocketSet((JOINED,)) if command.joined else SocketSet.for_exec(interactive=command.interactive)

    async def run(operation: Operation) -> None:
        client = _Client(operation.id, sockets)
        try:
            operation.update(await command.run(client))
        except ApiError as error:
            if not client.connected and sockets is not None:
                await sockets.wait_required()  # the client hears of it where it listens
            if isinstance(error, ExecError):
                operation.update({"return": error.exit_code})
            raise

    return operations.create(
        kind="websocket" if sockets is not None else "task",
        description="Executing command",
        project=project,
        resources=command.resources,
        metadata={
            **command.told,
            "fds": sockets.fds() if sockets is not None else {},
            "interactive": command.interactive,
        },
        run=run,
        caller=caller,
        sockets=sockets,
    )


class _Client:
    """Who talks with one command, or only waits for its end: `sockets` is None then. See services.instances.exec.Client."""

    def __init__(self, operation: str, sockets: SocketSet | None) -> None:
        self.operation = operation
        self.connected: dict[str, OperationSocket] = {}
        self._sockets = sockets

    async def ready(self) -> None:
        """Return when its websockets are connected. Raises MemberError."""
        if self._sockets is not None:
            self.connected = await self._sockets.wait_required()

    async def talk(self, session: ExecSession) -> int:
        """Pump until the process has ended and all of its output is sent; return its exit code."""
        inputs, outputs = self._joined(session) if JOINED in self.connected else self._apart(session)
        background = [spawn(pump, name=f"exec {name}") for name, pump in inputs.items()]
        try:
            *_, code = await asyncio.gather(*outputs, session.wait())
        finally:
            for task in background:
                task.cancel()
        return code

    def _joined(self, session: ExecSession) -> _Pumps:
        assert self._sockets is not None
        session.stdin.close()
        streams = enumerate((session.stdout, session.stderr), start=1)
        outputs = [_numbered(one, number, self.connected[JOINED]) for number, one in streams if one is not None]
        return {"control": _control(session, self._sockets, JOINED)}, outputs

    def _apart(self, session: ExecSession) -> _Pumps:
        socket = self.connected.get
        inputs = {} if self._sockets is None else {"control": _control(session, self._sockets, CONTROL)}
        if session.interactive:
            return {**inputs, "terminal": _terminal_input(session, socket("0"))}, [_output(session.stdout, socket("0"))]
        streams = {"1": session.stdout, "2": session.stderr}
        outputs = [_output(one, socket(fd)) for fd, one in streams.items() if one is not None]
        return {**inputs, "stdin": _input(session, socket("0"))}, outputs


async def _output(reader: asyncio.StreamReader, socket: OperationSocket | None) -> int:
    """Send a stream to its end; without a socket, read it so that the process doesn't block."""
    if socket is not None:
        return await pump_stream_to_ws(reader, socket)
    while await reader.read(65536):
        pass
    return 0


async def _numbered(reader: asyncio.StreamReader, number: int, socket: OperationSocket) -> int:
    """Send a stream to its end, each piece behind its number. It is read to its end also when the client has left."""
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(CHUNK_BYTES):
            await socket.send(bytes((number,)) + data)
    return await _output(reader, None)


async def _input(session: ExecSession, socket: OperationSocket | None) -> None:
    if socket is None:
        session.stdin.close()
        return
    await pump_ws_to_stream(socket, session.stdin)


async def _terminal_input(session: ExecSession, socket: OperationSocket | None) -> None:
    """What is typed goes to the terminal; who closes the window hangs up."""
    if socket is None:
        return
    if not await pump_ws_to_stream(socket, session.stdin, close=False):
        session.signal(_HANGUP)


async def _control(session: ExecSession, sockets: SocketSet, name: str) -> None:
    """Window sizes and signals; a client that vanishes takes its process with it, as in Incus."""
    socket = await sockets.wait_for(name)

    def act(message: WindowResize | Signal) -> None:
        if isinstance(message, WindowResize):
            session.resize(message.width, message.height)
        else:
            session.signal(message.number)

    await follow_control(socket, act)
    session.signal(_KILL)


# --- consoles ---------------------------------------------------------------------------------------------------


def show(operations: Operations, console: Console, *, project: str | None, caller: Caller) -> Operation:
    """Start the operation of a console; it ends when the client detaches or the instance stops."""
    seen = console.seen
    sockets = DisplaySockets(seen) if callable(seen) else SocketSet.for_exec(interactive=True)

    async def run(_operation: Operation) -> None:
        if callable(seen):  # a viewer connects as often as it likes, until it closes the control socket
            await sockets.wait_required()
            await follow_control(await sockets.wait_for(CONTROL), lambda _message: None)
            return
        try:
            await _show(seen, sockets)
        finally:
            await seen.close()

    return operations.create(
        kind="websocket",
        description="Showing console",
        project=project,
        resources=console.resources,
        metadata={"fds": sockets.fds()},
        run=run,
        may_cancel=True,
        caller=caller,
        sockets=sockets,
    )


async def _show(session: ConsoleSession, sockets: SocketSet) -> None:
    """Pump both ways until the console ends or the client leaves: the stock one says so by closing the control socket."""
    terminal = (await sockets.wait_required())["0"]

    def act(message: WindowResize | Signal) -> None:
        if isinstance(message, WindowResize):
            session.resize(message.width, message.height)

    async def control() -> None:
        await follow_control(await sockets.wait_for(CONTROL), act)

    sizes = spawn(control(), name="console control")
    typed = spawn(pump_ws_to_stream(terminal, session.stdin, close=False), name="console input")
    shown = spawn(pump_stream_to_ws(session.stdout, terminal), name="console output")
    try:
        await asyncio.wait({sizes, typed, shown}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in (sizes, typed, shown):
            task.cancel()
