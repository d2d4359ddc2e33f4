"""Commands in instances: the streams of one process, gathered.

Owns the way from a command to its Result; used by Instance.exec.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from incus_actors.client.errors import DisconnectedError, OperationFailedError, RefusedError, ScriptError
from incus_actors.tasks import spawn

if TYPE_CHECKING:
    from incus_actors.client.cluster import Cluster
    from incus_actors.client.link import Talk

_JOINED = "joined"  #: the one stream of a command without input (docs/rest-api.md 9)
Sink = Callable[[bytes], object] | None  #: gets what a command writes, as it comes
_Pump = Callable[["Talk"], Awaitable[None]]


class Result(Struct, frozen=True):
    """How a command ended. `stdout` and `stderr` are text; `output` is stdout as it came."""

    exit_status: int
    output: bytes
    errors: bytes

    @property
    def stdout(self) -> str:
        """What it wrote."""
        return self.output.decode("utf-8", "replace")

    @property
    def stderr(self) -> str:
        """What it complained about."""
        return self.errors.decode("utf-8", "replace")

    def check(self) -> Result:
        """Return this. Raises OperationFailedError unless the command has succeeded."""
        if self.exit_status:
            raise OperationFailedError(f"exit status {self.exit_status}: {self.stderr.strip()}", {})
        return self


class _Command:
    """One that a member has begun, and its streams. `problems` are theirs: raised once, by who waits for the command."""

    def __init__(
        self, cluster: Cluster, operation: dict[str, Any], name: str, stdin: bytes, sinks: Sequence[Sink]
    ) -> None:
        self.problems: list[Exception] = []
        self._cluster, self._operation = cluster, operation
        self.written = {1: bytearray(), 2: bytearray()}  #: stdout and stderr
        self._keep = {number: sinks[number - 1] or kept.extend for number, kept in self.written.items()}
        self._held = []
        pumps: dict[str, _Pump] = {_JOINED: partial(_read, self._numbered)}
        if _JOINED not in operation["metadata"]["fds"]:
            self._held.append(spawn(self._hold(), name=f"hold on a command in {name}"))
            pumps = {"0": partial(_write, stdin)}
            pumps |= {str(number): partial(_read, keep) for number, keep in self._keep.items()}
        self.streams = [spawn(self._whole(fd, pump), name=f"{fd} of a command in {name}") for fd, pump in pumps.items()]
        self.ended = spawn(self._end(), name=f"end of a command in {name}")

    def close(self) -> None:
        """Let go; if it still runs, the member ends it."""
        for task in (*self.streams, self.ended, *self._held):
            task.cancel()

    def _talk(self, fd: str) -> AbstractAsyncContextManager[Talk]:
        query = {"secret": self._operation["metadata"]["fds"][fd]}
        return self._cluster.talk("operations.websocket.get", query=query, id=self._operation["id"])

    def _numbered(self, piece: bytes) -> None:
        self._keep[piece[0]](piece[1:])

    async def _whole(self, fd: str, pump: _Pump) -> None:
        try:
            async with self._talk(fd) as talk:
                await pump(talk)
        except Exception as problem:  # also of who gets the output
            self.problems.append(problem)
            for other in self.streams:
                other.cancel()

    async def _end(self) -> dict[str, Any] | ScriptError:
        try:
            found: dict[str, Any] = await self._cluster.call("operations.wait.get", id=self._operation["id"])
        except ScriptError as problem:
            return problem
        return found

    async def _hold(self) -> None:
        """The member ends the command when this is closed, by whatever ends us."""
        with contextlib.suppress(ScriptError):  # the other streams say what is wrong
            async with self._talk("control") as talk:
                while await talk.receive() is not None:
                    pass


async def _write(stdin: bytes, talk: Talk) -> None:
    if stdin:
        await talk.send(stdin)
    await talk.send("")  # the end, as over a websocket
    while isinstance(await talk.receive(), bytes):
        pass


async def _read(keep: Callable[[bytes], object], talk: Talk) -> None:
    while isinstance(piece := await talk.receive(), bytes):
        keep(piece)
    if piece is None:
        raise DisconnectedError("The output of the command broke off")


async def execute(
    cluster: Cluster,
    project: str,
    name: str,
    command: Sequence[str],
    stdin: bytes,
    more: dict[str, Any],
    sinks: Sequence[Sink],
) -> Result:
    """Run a command in an instance; who no longer waits for it ends it. Raises RefusedError, OperationFailedError,
    DisconnectedError, TypeError, and what one of `sinks` raises."""
    if isinstance(command, str):
        raise TypeError(f'a command is a list of words, such as ["sh", "-c", {command!r}]')
    body = {"command": list(command), "wait-for-websocket": True, "interactive": False, **more}
    # Input needs a stream of its own: behind some that the command doesn't read, the member would not see that we have left
    query = {} if stdin else {_JOINED: "true"}
    operation = await cluster.call("instances.exec", body, project=project, query=query, wait=False, name=name)
    begun = _Command(cluster, operation, name, stdin, sinks)
    try:
        await asyncio.wait(begun.streams)
        if begun.problems and not isinstance(begun.problems[0], RefusedError):
            raise begun.problems[0]
        last = await begun.ended  # of a command without streams it says why there are none
        if isinstance(last, ScriptError):
            raise last
        if begun.problems:
            raise OperationFailedError(last["err"], last) if last.get("err") else begun.problems[0]
    finally:
        begun.close()
    code = (last.get("metadata") or {}).get("return")
    if code is None:
        raise OperationFailedError(str(last["err"]), last)
    output, errors = map(bytes, begun.written.values())
    return Result(int(code), output, errors or str(last.get("err", "")).encode())  # such as "Command not found"
