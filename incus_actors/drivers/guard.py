"""The daemon's way to its guard (helpers/guard.py): starts it, tells it lines, hears what it has.

Owns one connection; used by actors/leases/guarded.py. Must never say that the guard has a line before it has said so itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import select
import signal
import socket
import struct
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct

from incus_actors.clock import Moment
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.lxc import guard_process
from incus_actors.drivers.networks import nft
from incus_actors.tasks import spawn

log = logging.getLogger(__name__)

START_S: Final = 10.0
#: A guard that says nothing for so long hangs. With what a lease leaves behind the last question, that is early enough to freeze by other means
ANSWER_S: Final = 1.0
#: Most answers come within a part of this: to wait for them here costs less than a turn of the loop
AT_ONCE_MS: Final = 2
LIMIT_BYTES: Final = 1 << 20
NETWORK: Final = "network"  #: stands for the interfaces of all groups in answers
MACVLAN: Final = "macvlan"  #: the same for nics without an end on the host


class GuardedNic(Struct, frozen=True):
    """What is cut off with a frozen instance: an `interface` of the host, or of a macvlan what leaves that parent from `hwaddr`."""

    interface: str
    hwaddr: str = ""

    def __str__(self) -> str:
        return f"/{self.hwaddr.replace(':', '')}" if self.hwaddr else self.interface


class Held(Struct, frozen=True):
    """What the guard is to do for a group. `file`: by which the group is frozen; `line`: None lets it run; `nics`: cut with it."""

    file: Path
    line: Moment | None
    nics: tuple[GuardedNic, ...] = ()


class Guard:
    """`directory`: where its socket is. All calls raise DriverError when it doesn't answer; it is ended then, and the next one starts another."""

    def __init__(self, directory: Path, table: str) -> None:
        self._directory = directory
        self._table = table
        self._socket: socket.socket | None = None
        self._starts = False  #: the one that we are connected to has not said anything yet
        self._turn = asyncio.Lock()
        self._parents: set[str] = set()  #: of macvlans: those that have rules

    async def lines(self) -> dict[Path, Moment | None]:
        """Return what it has, starting it if there is none."""
        found: dict[Path, Moment | None] = {}
        for row in await self._ask("list"):
            file, raw, boot = row.split(" ")
            found[Path(file)] = None if raw == "-" else Moment(int(raw), int(boot))
        return found

    async def hold(self, groups: Collection[Held]) -> Mapping[str, str]:
        """Have it know these lines; return why it could not act on some, by file, or NETWORK or MACVLAN."""
        rows = [
            f"{held.file} {'- -' if held.line is None else f'{held.line.raw_ns} {held.line.boot_ns}'}"
            f" {','.join(map(str, held.nics)) or '-'}"
            for held in groups
        ]
        problems = _problems(await self._ask("hold", rows))
        parents = {nic.interface for held in groups if held.line for nic in held.nics if nic.hwaddr}
        if MACVLAN in problems:
            self._parents.clear()
        if parents - self._parents:
            await self._load(macvlan_rules(self._table, parents))
            self._parents |= parents
        if NETWORK in problems:
            await self._load(ruleset(self._table))
        if NETWORK in problems or MACVLAN in problems:
            problems = _problems(await self._ask("hold", rows))
        return problems

    async def drop(self, files: Collection[Path]) -> None:
        """Nothing is left of these groups."""
        await self._ask("drop", [str(file) for file in files])

    def close(self) -> None:
        """Leave it alone."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    async def _ask(self, word: str, rows: Iterable[str] = ()) -> list[str]:
        message = "\n".join([word, *rows]).encode()
        async with self._turn:
            try:
                if self._socket is None:
                    async with asyncio.timeout(START_S):
                        self._socket = await self._connect()
                answer = (await self._answer(self._socket, message, START_S if self._starts else ANSWER_S)).decode()
                self._starts = False
            except (OSError, TimeoutError) as error:
                if self._socket is not None and isinstance(error, TimeoutError):
                    self._end(self._socket)
                self.close()
                raise DriverError(f"The guard doesn't answer: {str(error) or 'timed out'}") from error
            except BaseException:
                self.close()  # its answer to this must not be taken for that to another
                raise
        if not answer.startswith("ok"):
            self.close()
            raise DriverError("The guard has ended")
        return answer.split("\n")[1:]

    async def _answer(self, connection: socket.socket, message: bytes, patience_s: float) -> bytes:
        """An answer that came in time counts, also if it was our loop that stood still. Raises OSError, TimeoutError."""
        loop, sent, at_once = asyncio.get_running_loop(), False, select.poll()
        at_once.register(connection, select.POLLIN)
        with contextlib.suppress(BlockingIOError):  # it has not read what it was told before
            connection.send(message)
            sent = True
            if at_once.poll(AT_ONCE_MS):
                return connection.recv(LIMIT_BYTES)

        async def ask() -> bytes:
            if not sent:
                await loop.sock_sendall(connection, message)
            return await loop.sock_recv(connection, LIMIT_BYTES)

        asking = spawn(ask(), name="a question to the guard")
        try:
            answered, _ = await asyncio.wait([asking], timeout=patience_s)
            if not answered:
                raise TimeoutError
            return asking.result()
        finally:
            asking.cancel()

    async def _connect(self) -> socket.socket:
        """Return a connection; start the program if nobody listens. It lives on when this daemon ends, and nobody waits for it."""
        path, self._starts = self._directory / "guard", False
        while True:
            connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            connection.setblocking(False)
            try:
                connection.connect(str(path))
            except (FileNotFoundError, ConnectionRefusedError):
                connection.close()
                if not self._starts:
                    self._starts = True
                    self._directory.mkdir(mode=0o711, parents=True, exist_ok=True)
                    self._start()
                await asyncio.sleep(0.005)
            else:
                return connection

    def _end(self, connection: socket.socket) -> None:
        """End a guard that is stopped, or waits in the kernel: it guards nothing, and if it went on later it would act by lines of long ago.
        Its successor needs its place also if even this has to wait."""
        pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        with contextlib.suppress(ProcessLookupError):
            process = os.pidfd_open(pid)
            try:
                hung_up = select.poll()
                hung_up.register(connection, 0)
                if not hung_up.poll(0):  # so the number is still its own
                    log.error("the guard (process %d) hangs: it is ended, and another one takes its place", pid)
                    signal.pidfd_send_signal(process, signal.SIGKILL)
            finally:
                os.close(process)
        (self._directory / "guard").unlink(missing_ok=True)

    def _start(self) -> None:
        guard_process.start(self._directory, self._table)
        log.info("started a guard in %s", self._directory)

    async def _load(self, rules: str) -> None:
        """Make rules by which the kernel cuts the nics of instances whose line has passed."""
        try:
            await nft.load(rules)
        except DriverError as error:
            log.warning("frozen instances can't be cut off from the network: %s", error)


def _problems(rows: Iterable[str]) -> dict[str, str]:
    found = {}
    for row in rows:
        if row.startswith("! "):
            group, _, reason = row[2:].partition(" ")
            found[group] = reason
    return found


def ruleset(table: str) -> str:
    """Return what `nft -f` makes the table of, whatever was there before."""
    lines = [f"table bridge {table} {{}}", f"delete table bridge {table}", f"table bridge {table} {{"]
    lines += [" set guarded { type ifname; }", " set live { type ifname; flags timeout; }"]
    lines += nft.chain("arriving", "filter", "prerouting", -300, ["iifname @guarded iifname != @live drop"])
    lines += nft.chain("leaving", "filter", "postrouting", 300, ["oifname @guarded oifname != @live drop"])
    return "\n".join([*lines, "}", ""])


def macvlan_rules(table: str, parents: Iterable[str]) -> str:
    """Return what `nft -f` adds to the table of macvlans for these interfaces, whose names have been checked. Needs Linux 5.16."""
    lines = [f"table netdev {table} {{"]
    lines += [" set guarded { type ether_addr; }", " set live { type ether_addr; flags timeout; }", "}"]
    for parent in sorted(parents):
        chain = f"netdev {table} leaving_{parent.encode().hex()}"
        lines += [f'add chain {chain} {{ type filter hook egress device "{parent}" priority 300; }}']
        lines += [f"flush chain {chain}", f"add rule {chain} ether saddr @guarded ether saddr != @live drop"]
    return "\n".join([*lines, ""])
