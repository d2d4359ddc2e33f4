"""A helper that is loaded once and forks for each use: where somebody waits for an instance or a command, each start of a program counts.

Owns that process. Used by the driver of containers; must never keep it when nobody has come for a while.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from incus_actors.drivers.child import FAREWELL_S, Child, Conversation, Watched, readable

IDLE_S: Final = 60.0
FULL_S: Final = 0.01  #: until there is room for another order
_LOADER: Final = re.compile(rb"/\S*/ld(?:-[^/\s]*|64)?\.so[.0-9]*(?=\s)")
_MFD_EXEC: Final = 0x10  #: known since Linux 6.3, as is this setting, which can make it necessary
_MEMFD_NOEXEC: Final = Path("/proc/sys/vm/memfd_noexec")


class Forks:
    """A helper that has everything loaded, and forks for each conversation: loading is most of what a short one costs. `argv`: its command."""

    def __init__(self, argv: Sequence[str], *, idle_s: float = IDLE_S) -> None:
        self._argv = argv
        self._idle_s = idle_s
        self._one: tuple[Child, socket.socket] | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def begin(
        self, *, stdin: int | None = None, stdout: int | None = None, stderr: int | None = None
    ) -> Conversation:
        """Return the conversation with a new process; of its stdio only the last ones may be left out. Raises OSError."""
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

    def warm_up(self) -> socket.socket:
        """Start it if it isn't there, and keep it for another while; return where it takes orders. Raises OSError."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(self._idle_s, self.end)
        if self._one is None:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            ours.setblocking(False)
            with theirs, _sealed_loader() as loader:
                number = theirs.fileno()
                self._one = Child([loader, *self._argv, str(number)], pass_fds=[number]), ours
        return self._one[1]

    def _order(self, descriptors: Sequence[int]) -> bool:
        """Have it fork; False when it has to do first what was ordered before. Raises OSError."""
        try:
            socket.send_fds(self.warm_up(), [b"."], descriptors)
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


@contextmanager
def _sealed_loader() -> Iterator[str]:
    """Give the path of a copy of ld.so that only we can read or run, and nobody can write. What it starts has that as `/proc/self/exe`, which an
    instance can name as its command or interpreter (CVE-2019-5736). A copy of Python would be thirty times as large. Raises OSError."""
    found = _LOADER.search(Path("/proc/self/maps").read_bytes())
    if found is None:
        raise FileNotFoundError("This Python has no dynamic loader")
    flags = os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING | (_MFD_EXEC if _MEMFD_NOEXEC.exists() else 0)
    with os.fdopen(os.memfd_create("ld.so", flags), "wb") as copy:
        copy.write(Path(os.fsdecode(found[0])).read_bytes())
        copy.flush()
        os.fchmod(copy.fileno(), 0o500)
        fcntl.fcntl(copy, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SHRINK)
        yield f"/proc/{os.getpid()}/fd/{copy.fileno()}"


async def _introduced(ours: socket.socket) -> Watched:
    """Return the process at the other end, which says first who it is. Raises ConnectionResetError if there is none."""
    await readable(ours.fileno())
    pid, descriptors, _, _ = socket.recv_fds(ours, 4, 1, socket.MSG_CMSG_CLOEXEC)
    if not descriptors:
        raise ConnectionResetError("a helper has ended before it began")
    return Watched(int.from_bytes(pid, "little"), descriptors[0])
