"""The guard: freezes instances when the lease of their member ends, also when the daemon hangs or is dead (docs/ha.md 4).

Usage: guard.py DIRECTORY TABLE. Owns the socket and the list of groups in DIRECTORY, and the elements of two nftables sets, by which the
kernel cuts a frozen instance's network by itself. Started by drivers/guard.py, which it outlives. It knows files of control groups, lines
and interfaces, nothing else; it never kills, and never thaws without being told a line.

Messages are texts: a word, then one group per line: "hold FILE RAW BOOT NICS", with "-" for a group that is free and for no nics,
"drop FILE", "list", "end". A nic is the name of its end on the host, or "/" and the digits of the MAC address of a macvlan, which has none.
Each is answered: "ok" and what was asked for, with "! FILE REASON" for what could not be done.
"""

# ruff: noqa: PTH105, PTH108, PTH118, PTH120, PTH123
# plain os calls: pathlib costs more to import than all the rest

import _socket
import contextlib
import errno
import fcntl
import gc
import os
import select
import struct
import sys
import time

sys.path.insert(0, os.path.dirname(__file__))
import guard_lines  # type: ignore[import-not-found]

#: So often it looks at its clocks where the kernel has no alarm for it, and tries again what could not be done
TICK_MS = 20
EXACT_NS = 20_000_000  #: nearer lines are waited for to the end
#: Of the time to farther ones: clocks are slewed by up to a tenth, so the one that the alarm goes by may be behind
CAREFULLY = 0.9
BOOTTIME, NONBLOCKING, CLOSE_ON_EXEC = 7, 0o4000, 0o2000000
LOOK_S = 1.0  #: for groups that have gone
IDLE_S = 5.0  #: without anything to guard, and nobody connected
#: A frozen instance's interfaces live so much longer than its line: a renewal may come at the last moment
NETWORK_MS = 150
LIMIT = 1 << 20
PRIORITY = 50

NETFILTER, NETDEV, BRIDGE, SUBSYSTEM = 12, 5, 7, 10
BATCH_BEGIN, BATCH_END, ADD, DELETE = 0x10, 0x11, 12, 14
REQUEST, ACK, CREATE = 1, 4, 0x400
NESTED = 0x8000


def now() -> tuple[int, int]:
    """Return both clocks in ns."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW), time.clock_gettime_ns(time.CLOCK_BOOTTIME)


# --- the network --------------------------------------------------------------------------------------------


def attribute(kind: int, value: bytes) -> bytes:
    """Return a netlink attribute."""
    return struct.pack("=HH", 4 + len(value), kind) + value + b"\0" * (-len(value) % 4)


class Network:
    """Frames of nics in the set "guarded" pass only while they are in "live", whose elements the kernel lets go by itself. The table of the
    `family` BRIDGE has interfaces, that of NETDEV MAC addresses; each ignores the other's nics."""

    def __init__(self, table: str, family: int) -> None:
        self._family = family
        self._table = table.encode() + b"\0"
        self._socket = _socket.socket(_socket.AF_NETLINK, _socket.SOCK_RAW, NETFILTER)
        self._socket.settimeout(0.2)
        self._sequence = 0

    def hold(self, live: dict[str, int]) -> None:
        """Let these interfaces live for so many ms from now. Raises OSError, as when somebody has removed the table."""
        changes = []
        for name in self._own(live):
            left_ms = live[name]
            changes.append(self._element(ADD, "guarded", name))
            changes += [self._element(ADD, "live", name, left_ms), self._element(DELETE, "live", name)]
            if left_ms > 0:
                changes.append(self._element(ADD, "live", name, left_ms))
        self._send(changes)

    def free(self, names: list[str]) -> None:
        """Nobody watches these any more, whether we or a guard before us did, or nobody. Raises OSError."""
        self._send([self._element(action, "guarded", name) for name in self._own(names) for action in (ADD, DELETE)])

    def _own(self, names: list[str] | dict[str, int]) -> list[str]:
        return [name for name in names if name.startswith("/") == (self._family == NETDEV)]

    def _element(self, action: int, where: str, name: str, left_ms: int = 0) -> tuple[int, bytes]:
        value = bytes.fromhex(name[1:]) if self._family == NETDEV else name.encode().ljust(16, b"\0")
        key = attribute(1 | NESTED, attribute(1, value))
        timeout = attribute(4, struct.pack(">Q", left_ms)) if left_ms > 0 else b""
        elements = attribute(3 | NESTED, attribute(1 | NESTED, key + timeout))
        return action, attribute(1, self._table) + attribute(2, where.encode() + b"\0") + elements

    def _send(self, changes: list[tuple[int, bytes]]) -> None:
        """Do all, or nothing."""
        if not changes:
            return
        first = self._sequence
        messages = [self._message(BATCH_BEGIN, REQUEST, 0, struct.pack(">H", SUBSYSTEM))]
        for number, (action, body) in enumerate(changes):
            last = ACK if number == len(changes) - 1 else 0
            create = CREATE if action == ADD else 0
            messages.append(
                self._message(SUBSYSTEM << 8 | action, REQUEST | create | last, self._family, b"\0\0" + body)
            )
        acknowledged = self._sequence
        messages.append(self._message(BATCH_END, REQUEST, 0, struct.pack(">H", SUBSYSTEM)))
        self._socket.send(b"".join(messages))
        while True:
            data = self._socket.recv(1 << 16)
            while len(data) >= 20:
                length, _, _, sequence, _, code = struct.unpack_from("=IHHIIi", data)
                if code and sequence > first:  # else it is about a batch before this one
                    raise OSError(-code, os.strerror(-code))
                if sequence == acknowledged:
                    return
                data = data[(length + 3) & ~3 :]

    def _message(self, kind: int, flags: int, family: int, rest: bytes) -> bytes:
        self._sequence += 1
        body = struct.pack("=BB", family, 0) + rest
        return struct.pack("=IHHII", 16 + len(body), kind, flags, self._sequence, 0) + body + b"\0" * (-len(body) % 4)


# --- the groups ---------------------------------------------------------------------------------------------


def set_frozen(group: str, freeze: bool) -> None:
    """Freeze or thaw a group, by its file. Raises OSError."""
    words = ("FROZEN", "THAWED") if group.endswith("freezer.state") else ("1", "0")
    descriptor = os.open(group, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, words[not freeze].encode())
    finally:
        os.close(descriptor)


class Guard:
    """What it was told, and the files that it writes."""

    def __init__(self, directory: str, table: str) -> None:
        self.lines = guard_lines.Lines()
        self.nics: dict[str, list[str]] = {}
        self.networks = {"network": Network(table, BRIDGE), "macvlan": Network(table, NETDEV)}
        self.file = os.path.join(directory, "guarded")
        self.written = ""
        with contextlib.suppress(FileNotFoundError), open(self.file) as known:
            for group in known.read().split():
                self.lines.hold(group, (0, 0))  # nobody knows its line any more

    def act(self) -> dict[str, str]:
        """Freeze and thaw what is due; return what could not be done. It is tried again."""
        problems = {}
        for group, freeze in self.lines.due(*now()):
            try:
                set_frozen(group, freeze)
            except OSError as error:
                problems[group] = os.strerror(error.errno or 0)
                if error.errno in (errno.ENOENT, errno.ENODEV):
                    self.drop(group)
            else:
                self.lines.done(group, freeze)
        return problems

    def drop(self, group: str) -> None:
        """Nothing is left of it."""
        self.lines.drop(group)
        self.free(self.nics.pop(group, []))

    def free(self, nics: list[str]) -> None:
        """Cut these no more."""
        for network in self.networks.values():
            with contextlib.suppress(OSError):  # without a table nothing is cut
                network.free(nics)

    def hold(self, rows: list[list[str]]) -> dict[str, str]:
        """Take lines in, and act on them at once."""
        raw_ns, boot_ns = now()
        live: dict[str, int] = {}
        for group, raw, boot, nics in rows:
            names = [] if nics == "-" else nics.split(",")
            if raw == "-":
                self.lines.hold(group, None)
                self.free(self.nics.pop(group, []) + names)
                continue
            line = int(raw), int(boot)
            self.lines.hold(group, line)
            self.free([name for name in self.nics.get(group, []) if name not in names])
            self.nics[group] = names
            left_ms = min(line[0] - raw_ns, line[1] - boot_ns) // 1_000_000 + NETWORK_MS
            live.update(dict.fromkeys(names, max(0, left_ms)))
        self.write()  # first: whoever comes after us must know what we let run
        problems = self.act()
        for kind, network in self.networks.items():
            try:
                network.hold(live)
            except OSError as error:
                problems[kind] = os.strerror(error.errno or 0)
        return problems

    def look(self) -> None:
        """Nobody says when a group has gone while no daemon is here."""
        for group in [group for group in self.lines.lines if not os.path.exists(group)]:  # noqa: PTH110
            self.drop(group)

    def write(self) -> None:
        """Remember which groups have a line, for the next guard; only when they are others than before."""
        text = "\n".join(sorted(group for group, line in self.lines.lines.items() if line is not None))
        if text == self.written:
            return
        with open(f"{self.file}.new", "w") as file:
            file.write(text)
        os.replace(f"{self.file}.new", self.file)
        self.written = text

    def answer(self, request: str) -> str:
        """Do what a message says."""
        word, *rest = request.split("\n")
        rows = [row.split(" ") for row in rest if row]
        said: list[str] = []
        problems: dict[str, str] = {}
        if word == "hold":
            problems = self.hold(rows)
        elif word == "drop":
            for (group,) in rows:
                self.drop(group)
            self.write()
        elif word == "list":
            for group, line in self.lines.lines.items():
                said.append(f"{group} {'- -' if line is None else f'{line[0]} {line[1]}'}")
        else:
            problems["message"] = f"unknown: {word[:20]}"
        return "\n".join(["ok", *said, *(f"! {group} {reason}" for group, reason in problems.items())])


# --- the program --------------------------------------------------------------------------------------------


class Alarm:
    """Wakes the guard at a moment of the boot clock, which goes on while the machine sleeps: then it is the first thing that happens when that
    wakes up. `file`: can be read then; -1 where the kernel has none."""

    def __init__(self) -> None:
        import ctypes

        self._set = ctypes.CDLL(None).timerfd_settime
        self._time = ctypes.c_long * 4
        self.file = ctypes.CDLL(None).timerfd_create(BOOTTIME, NONBLOCKING | CLOSE_ON_EXEC)

    def ring_in(self, left_ns: int | None) -> None:
        """Ring once in so many ns, None: not at all. What has rung is forgotten."""
        at = divmod(max(1, left_ns), 1_000_000_000) if left_ns is not None else (0, 0)
        self._set(self.file, 0, self._time(0, 0, *at), None)


def rise() -> None:
    """Be faster than whoever is guarded, as far as this machine lets us."""
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(PRIORITY))
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("-1000")
    import ctypes

    ctypes.CDLL(None).mlockall(3)


def listen(path: str) -> _socket.socket | None:
    """Return the socket; None if another guard has it. Of several that begin at the same moment one has it: its place is looked at and taken
    by one after the other."""
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        return _take(path)
    finally:
        os.close(directory)


def _take(path: str) -> _socket.socket | None:
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    try:
        server.connect(path)
        return None
    except ConnectionRefusedError:
        os.unlink(path)
    except FileNotFoundError:
        pass
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    mask = os.umask(0o177)
    try:
        server.bind(path)
    finally:
        os.umask(mask)
    server.listen(4)
    return server


def run(guard: Guard, server: _socket.socket, path: str) -> None:
    """Until there is nothing to guard, or it is told to end."""
    poll, connected, alarm = select.poll(), dict[int, _socket.socket](), Alarm()
    told = bytearray(LIMIT)  # once: new memory is locked page by page, and a message has a few hundred bytes
    poll.register(server.fileno(), select.POLLIN)
    if alarm.file >= 0:
        poll.register(alarm.file, select.POLLIN)
    idle_since = looked = time.monotonic()
    while connected or guard.lines.lines or time.monotonic() - idle_since < IDLE_S:
        problems = guard.act()
        left = guard.lines.next_ns(*now())
        alarm.ring_in(left if left is None or left < EXACT_NS else int(left * CAREFULLY))
        often = problems or (alarm.file < 0 and left is not None)
        ready = poll.poll(min(TICK_MS, (left or EXACT_NS) / 1e6) if often else 1000)
        moment = time.monotonic()
        if not connected and moment - looked > LOOK_S:
            guard.look()
            looked = moment
        if connected or guard.lines.lines:
            idle_since = moment
        for descriptor, _ in ready:
            if descriptor == alarm.file:
                continue
            if descriptor == server.fileno():
                taken, _address = server._accept()  # type: ignore[attr-defined]  # noqa: SLF001
                poll.register(taken, select.POLLIN)
                connected[taken] = _socket.socket(fileno=taken)
                continue
            connection = connected[descriptor]
            try:
                request = told[: connection.recv_into(told)].decode()
                if request == "end":
                    os.unlink(path)
                    return
                if request:
                    connection.send(guard.answer(request).encode())
            except OSError:
                request = ""
            if not request:
                poll.unregister(descriptor)
                del connected[descriptor]
                connection.close()
    for left in (path, guard.file):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(left)


def main() -> None:
    """Guard."""
    directory, table = sys.argv[1:3]
    path = os.path.join(directory, "guard")
    server = listen(path)
    if server is None:
        return
    gc.disable()
    guard = Guard(directory, table)
    guard.act()
    rise()
    run(guard, server, path)


if __name__ == "__main__":
    main()
