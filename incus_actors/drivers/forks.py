"""Helpers that are started before they are needed: where somebody waits for an instance to run, each start of a program counts.

Owns processes that do nothing yet, by the name of whom they are for, and those that fork for each command. Used by drivers/lxc/start.py
and its driver; must never keep one that nobody has come for.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

from incus_actors.drivers.child import FAREWELL_S, Child, Conversation, Watched, readable
from incus_actors.tasks import spawn

IDLE_S: Final = 60.0
FULL_S: Final = 0.01  #: until there is room for another order


class Spares:
    """Helpers of one kind. `argv`: their command."""

    def __init__(self, argv: Sequence[str], *, idle_s: float = IDLE_S) -> None:
        self._argv = argv
        self._idle_s = idle_s
        self._waiting: dict[str, tuple[Conversation, asyncio.TimerHandle]] = {}

    async def foresee(self, name: str) -> None:
        """Have one for `name`; asked again, it is kept for longer. Raises OSError."""
        talk = self.take(name) or await Conversation.begin(self._argv)
        if name in self._waiting:  # two have foreseen the same
            await talk.finish()
            return
        timer = asyncio.get_running_loop().call_later(self._idle_s, self._give_up, name)
        self._waiting[name] = talk, timer

    def take(self, name: str) -> Conversation | None:
        """Return the one for `name`, which is the caller's from now on; None if there is none."""
        talk, timer = self._waiting.pop(name, (None, None))
        if talk is None or timer is None:
            return None
        timer.cancel()
        if talk.child.exit_code >= 0:
            talk.hang_up()
            return None
        return talk

    def _give_up(self, name: str) -> None:
        talk, _ = self._waiting.pop(name)
        spawn(talk.finish(), name=f"end a spare helper of {name}")

    async def close(self) -> None:
        """End all."""
        for name in list(self._waiting):
            talk = self.take(name)
            if talk is not None:
                await talk.finish()


class Forks:
    """A helper that has everything loaded, and forks for each conversation: loading is most of what a short one costs. `argv`: its command."""

    def __init__(self, argv: Sequence[str], *, idle_s: float = IDLE_S) -> None:
        self._argv = argv
        self._idle_s = idle_s
        self._one: tuple[Child, socket.socket] | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def begin(self, *, stdin: int, stdout: int, stderr: int | None = None) -> Conversation:
        """Return the conversation with a new process. Raises OSError."""
        given = [one for one in (stdin, stdout, stderr) if one is not None]
        try:
            return await self._begin(given)
        except ConnectionError:  # it has ended, by whatever: the next one is as good
            self.end()
            return await self._begin(given)

    async def _begin(self, given: Sequence[int]) -> Conversation:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        try:
            with theirs:
                while not self._order([theirs.fileno(), *given]):  # noqa: ASYNC110  # of a hundred at once, rarely
                    await asyncio.sleep(FULL_S)
            child = await _introduced(ours)
            reader, writer = await asyncio.open_connection(sock=ours)
        except BaseException:
            ours.close()
            raise
        return Conversation(child, reader, writer)

    def _order(self, descriptors: Sequence[int]) -> bool:
        """Have it fork, and start it if it isn't there; False when it has to do first what was ordered before. Raises OSError."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(self._idle_s, self.end)
        if self._one is None:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            ours.setblocking(False)
            with theirs:
                number = theirs.fileno()
                self._one = Child([*self._argv, str(number)], pass_fds=[number]), ours
        try:
            socket.send_fds(self._one[1], [b"."], descriptors)
        except BlockingIOError:
            return False
        return True

    def end(self) -> None:
        """Let it end; what it has forked goes on."""
        if self._timer is not None:
            self._timer.cancel()
        if self._one is not None:
            self._one[1].close()
        self._one = self._timer = None

    async def close(self) -> None:
        """Return when it has ended."""
        one = self._one
        self.end()
        if one is not None:
            await one[0].end(FAREWELL_S)


async def _introduced(ours: socket.socket) -> Watched:
    """Return the process at the other end, which says first who it is. Raises ConnectionResetError if there is none."""
    await readable(ours.fileno())
    pid, descriptors, _, _ = socket.recv_fds(ours, 4, 1, socket.MSG_CMSG_CLOEXEC)
    if not descriptors:
        raise ConnectionResetError("a helper has ended before it began")
    return Watched(int.from_bytes(pid, "little"), descriptors[0])
