"""One running virtual machine: its process, its agent, and what ends when it ends.

Owns a pidfd. Made by drivers/qemu/driver.py; must never signal a pid: only the pidfd, which cannot mean another process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from incus_actors.drivers import processes
from incus_actors.drivers.base import InstanceSpec, OnExit
from incus_actors.drivers.processes import ProcessIdentity

if TYPE_CHECKING:
    from incus_actors.drivers.qemu.agent import Agent


_USERS: Final = 3_000_000_000  #: ids that nobody else gives out


def user_of(spec: InstanceSpec, ids: Path = Path("/proc/self/uid_map")) -> int:
    """Return whom the QEMU of a machine becomes: a user of its own, or nobody where the host is a container without such ids."""
    user = _USERS + zlib.crc32(str(spec.instance_dir).encode()) % (1 << 24)
    ranges = [[int(word) for word in line.split()] for line in ids.read_text().splitlines()]
    return user if any(first <= user < first + count for first, _, count in ranges) else 65534


class RunningMachine:
    """`ended` is done once QEMU is gone."""

    def __init__(
        self, spec: InstanceSpec, process: ProcessIdentity, agent: Agent, on_end: Callable[[RunningMachine], None]
    ) -> None:
        self.spec = spec
        self.process = process
        self.agent = agent
        self.on_exit: OnExit | None = None
        self.stops = 0  #: calls of `stop` under way: an end is no surprise then
        self.frozen = False
        self.holders = 0  #: who has it stand still for a moment
        self.turn = asyncio.Lock()  #: of whoever has it stand still, or go on, or takes its picture
        self.socket_wanted = asyncio.Event()  #: its virtual socket may be plugged in again
        self.keeper: asyncio.Task[None] | None = None  #: of that
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.cleaned = asyncio.Event()  #: nothing of it is left on the host
        self._on_end = on_end
        self._pidfd = os.pidfd_open(process.pid)
        asyncio.get_running_loop().add_reader(self._pidfd, self._gone)

    @contextlib.contextmanager
    def stopping(self) -> Iterator[None]:
        """Count the block among `stops`. If it breaks off after QEMU has ended, that end is told again: the next start waits for `cleaned`."""
        self.stops += 1
        try:
            yield
        finally:
            self.stops -= 1
            if self.ended.done() and not self.cleaned.is_set():
                self._on_end(self)

    def kill(self) -> None:
        """End it like a power cut."""
        if self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)

    def release(self) -> None:
        """Close what is ours; the machine goes on."""
        if self.keeper is not None:
            self.keeper.cancel()
        if self._pidfd >= 0:
            asyncio.get_running_loop().remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1

    def _gone(self) -> None:
        self.release()
        if not self.ended.done():
            self.ended.set_result(None)
        self._on_end(self)


def process_of(run: Path, name: str) -> ProcessIdentity | None:
    """Return the QEMU of a machine, by the file that libvirt writes; None if none runs."""
    try:
        pid = int((run / "qemu" / f"{name}.pid").read_text())
    except (OSError, ValueError):
        return None
    is_it = any(word.startswith(f"guest={name},") for word in processes.command_of(pid))
    return processes.identity_of(pid) if is_it else None
