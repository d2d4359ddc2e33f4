"""The virtual socket device, against a machine made of a few bytes of shared memory: no QEMU needed."""

from __future__ import annotations

import contextlib
import mmap
import os
import select
import signal
import socket
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from incus_actors.drivers.child import helper_argv

SIZE, USER, PART = 8, 1 << 32, 4096  # buffers of a ring; where QEMU has the memory; bytes of a buffer
HEAD = struct.Struct("<QQIIIHHIII")
REQUEST, RESPONSE, RESET, SHUTDOWN, DATA, TAKEN = 1, 2, 3, 4, 5, 6


class Ring:
    """A driver's side of one ring: `at` is where its table begins, its buffers follow."""

    def __init__(self, memory: mmap.mmap, at: int) -> None:
        self.memory, self.at = memory, at
        self.available, self.used, self.buffers = at + 256, at + 512, at + PART
        self.kick, self.call = os.eventfd(0), os.eventfd(0)
        self.given = self.taken = 0

    def give(self, number: int, length: int, *, flags: int = 0, following: int = 0) -> None:
        struct.pack_into(
            "<QIHH", self.memory, self.at + 16 * number, self.buffers + PART * number, length, flags, following
        )
        struct.pack_into("<H", self.memory, self.available + 4 + 2 * (self.given % SIZE), number)
        self.given += 1
        struct.pack_into("<H", self.memory, self.available + 2, self.given)
        os.eventfd_write(self.kick, 1)

    def take(self) -> int:
        """Return the number of the next buffer that the device gives back."""
        while struct.unpack_from("<H", self.memory, self.used + 2)[0] == self.taken & 0xFFFF:
            assert select.select([self.call], [], [], 20)[0], "the device says nothing"
            os.eventfd_read(self.call)
        number = struct.unpack_from("<I", self.memory, self.used + 4 + 8 * (self.taken % SIZE))[0]
        self.taken += 1
        return int(number)


class Machine:
    """QEMU and the kernel inside."""

    def __init__(self, directory: Path) -> None:
        ready, told = os.pipe()
        argv = helper_argv("vsock_helper", str(directory), "3", "8443", str(told))
        self.device = subprocess.Popen(argv, pass_fds=(told,), stderr=subprocess.PIPE)
        os.close(told)
        assert os.read(ready, 1) == b""
        os.close(ready)
        shared = os.memfd_create("memory")
        os.truncate(shared, 1 << 20)
        memory = mmap.mmap(shared, 1 << 20)
        self.inward, self.outward = Ring(memory, 0), Ring(memory, 1 << 19)
        self.link = socket.socket(socket.AF_UNIX)
        self.link.connect(str(directory / "device.sock"))
        self.agent = str(directory / "agent.sock")
        assert self.ask(1) & 1 << 32
        self.tell(5, struct.pack("<IIQQQQ", 1, 0, 0, 1 << 20, USER, 0), shared)
        for number, ring in enumerate((self.inward, self.outward)):
            self.tell(8, struct.pack("<II", number, SIZE))
            places = (USER + ring.at, USER + ring.used, USER + ring.available, 0)
            self.tell(9, struct.pack("<IIQQQQ", number, 0, *places))
            self.tell(10, struct.pack("<II", number, 0))
            self.tell(13, struct.pack("<Q", number), ring.call)
            self.tell(12, struct.pack("<Q", number), ring.kick)
        assert self.ask(17) == 2  # what was told before is done
        for number in range(SIZE):
            self.inward.give(number, PART, flags=2)

    def tell(self, what: int, body: bytes, *descriptors: int) -> None:
        socket.send_fds(self.link, [struct.pack("<III", what, 1, len(body)) + body], descriptors)

    def ask(self, what: int) -> int:
        self.tell(what, b"")
        return int(struct.unpack_from("<Q", self.link.recv(20, socket.MSG_WAITALL), 12)[0])

    def hear(self) -> tuple[int, int, bytes]:
        """Return (what, port of the host, data) of the next packet, and give its buffer back."""
        number = self.inward.take()
        at = self.inward.buffers + PART * number
        _, _, port, _, length, _, what, _, _, _ = HEAD.unpack_from(self.inward.memory, at)
        data = self.inward.memory[at + HEAD.size : at + HEAD.size + length]
        self.inward.give(number, PART, flags=2)
        return what, port, data

    def say(
        self, what: int, port: int, data: bytes = b"", *, window: int = 1 << 16, taken: int = 0, wait: bool = True
    ) -> None:
        packet = HEAD.pack(3, 2, 8443, port, len(data), 1, what, 0, window, taken) + data
        at = self.outward.buffers
        self.outward.memory[at : at + len(packet)] = packet
        self.outward.give(0, len(packet))
        if wait:
            self.outward.take()

    def connect(self) -> socket.socket:
        link = socket.socket(socket.AF_UNIX)
        link.settimeout(20)
        link.connect(self.agent)
        return link


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    made = Machine(tmp_path)
    yield made
    made.link.close()
    made.device.kill()
    made.device.communicate()


def test_connections(machine: Machine) -> None:
    first, second = machine.connect(), machine.connect()
    ports = [machine.hear()[1] for _ in range(2)]
    for port in ports:
        machine.say(RESPONSE, port, window=6000)
    second.sendall(b"x" * 10_000)
    got = [machine.hear() for _ in range(2)]  # as much as the machine has room for, in pieces that fit its buffers
    assert [(what, port) for what, port, _ in got] == [(DATA, ports[1])] * 2
    assert sum(len(data) for _, _, data in got) == 6000
    machine.say(DATA, ports[1], b"hello", window=6000, taken=6000)
    assert second.recv(100) == b"hello"
    assert len(machine.hear()[2]) == 4000
    first.close()
    assert machine.hear()[:2] == (SHUTDOWN, ports[0])
    machine.say(SHUTDOWN, ports[1])
    second.close()


def test_what_nobody_asked_for(machine: Machine) -> None:
    machine.say(REQUEST, 22)
    assert machine.hear()[:2] == (RESET, 22)
    machine.say(RESET, 23)
    link = machine.connect()
    what, port, _ = machine.hear()
    assert what == REQUEST
    machine.say(RESET, port)
    assert link.recv(1) == b""


def test_a_connection_that_ends_while_it_has_something_to_say(machine: Machine) -> None:
    link = machine.connect()
    port = machine.hear()[1]
    machine.say(RESPONSE, port)
    machine.device.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, machine.device.pid, os.WSTOPPED | os.WNOWAIT)
    machine.say(RESET, port, wait=False)
    link.sendall(b"too late")
    machine.device.send_signal(signal.SIGCONT)
    with contextlib.suppress(ConnectionResetError):  # it was not read
        assert link.recv(1) == b""
    machine.connect()
    assert machine.hear()[0] == REQUEST


def test_a_machine_that_floods_loses_its_connection(machine: Machine) -> None:
    link = machine.connect()
    port = machine.hear()[1]
    machine.say(RESPONSE, port)
    for _ in range(1000):  # nobody reads
        machine.say(DATA, port, b"x" * 4000)
    while (heard := machine.hear())[0] == TAKEN:  # as much as the socket holds
        pass
    assert heard[:2] == (RESET, port)
    link.close()
    machine.connect().close()
    while machine.hear()[0] != REQUEST:  # behind the answers to what came after
        pass


@pytest.mark.parametrize(
    ("length", "flags", "following"),
    [(64, 1, 0), (64, 1, 5000), (1 << 30, 0, 0), (4, 0, 0)],
    ids=["bites its tail", "leaves the table", "is too long", "has no head"],
)
def test_a_machine_that_writes_nonsense_loses_its_device(
    machine: Machine, length: int, flags: int, following: int
) -> None:
    machine.outward.give(0, length, flags=flags, following=following)
    assert machine.device.wait(20) == 1
    assert machine.device.stderr is not None
    (said,) = machine.device.stderr.readlines()
    assert b"BrokenMachineError" in said


def test_answers_that_a_machine_does_not_take_have_an_end(machine: Machine) -> None:
    link = machine.connect()
    port = machine.hear()[1]
    for _ in range(2000):
        machine.say(7, port)  # how much room is there?
    for _ in range(1000):
        machine.hear()
    machine.say(REQUEST, 22)
    assert sum(1 for _ in iter(lambda: machine.hear()[0], RESET)) < 100
    link.close()


def test_the_device_ends_with_its_machine(machine: Machine) -> None:
    machine.link.close()
    assert machine.device.wait(20) == 0
