"""A virtual socket device in user space, for hosts without /dev/vhost-vsock: the way to the agent in a virtual machine.

Owns one device of one machine for as long as that runs: QEMU connects to `device.sock` (vhost-user) and shares the machine's
memory; each connection to `agent.sock` becomes one to the agent's port inside. Started by drivers/qemu/vsock.py, outlives the
daemon. The machine is a stranger: whatever it writes into its queues costs at most its own agent, and memory has an end.
"""

# ruff: noqa: PTH108, PTH118, PTH123, SIM105
# One runs for each machine: pathlib, contextlib, collections, selectors and socket would make it a third larger

import _socket
import mmap
import os
import select
import struct
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

VERSION_1, PROTOCOL = 1 << 32, 1 << 30  # features of the device, of the way to talk
QUEUES, CONFIGURATION = 1, 1 << 9  # features of the protocol
ACKNOWLEDGED = 5  # flags of an answer: version 1, reply
RING_MAX = 1024
REGIONS_MAX = 64

PACKET = struct.Struct("<QQIIIHHIII")  # cids from, to; ports from, to; length, type, what, flags; window, taken
REQUEST, RESPONSE, RESET, SHUTDOWN, DATA, TAKEN, ASK = range(1, 8)
HOST, STREAM = 2, 1
WINDOW, WRAP = 256 << 10, 0xFFFFFFFF
PART = 32 << 10
STREAMS_MAX, WAITING_MAX = 80, 512  # a command has five streams
READ, WRITE = select.EPOLLIN, select.EPOLLOUT
FIRST_S = 60.0  # QEMU connects right after its start, or never


class BrokenMachineError(Exception):
    """The machine, or QEMU, has written what makes no sense."""


class Memory:
    """What QEMU shares of the machine."""

    def __init__(self) -> None:
        self.regions: list[tuple[int, int, int, memoryview]] = []

    def share(self, body: bytes, descriptors: list[int]) -> None:
        """Map other regions than before."""
        self.regions = []
        for number, descriptor in enumerate(descriptors[:REGIONS_MAX]):
            guest, length, user, offset = struct.unpack_from("<QQQQ", body, 8 + 32 * number)
            mapped = memoryview(mmap.mmap(descriptor, length + offset))[offset:]
            self.regions.append((guest, length, user, mapped))
            os.close(descriptor)

    def view(self, address: int, length: int, *, by_qemu: bool = False) -> memoryview:
        """Return a piece by the machine's address, or QEMU's own. Raises BrokenMachineError."""
        for guest, size, user, view in self.regions:
            start = address - (user if by_qemu else guest)
            if start >= 0 and start + length <= size:
                return view[start : start + length]
        raise BrokenMachineError(f"no such memory: {address:#x}")


class Ring:
    """One queue of buffers that the machine gives and gets back."""

    def __init__(self, memory: Memory) -> None:
        self.memory = memory
        self.kick = self.call = -1
        self.at = self.size = 0
        self.table = self.used = self.used_index = self.available = memoryview(b"")

    def set_addresses(self, descriptors: int, used: int, available: int) -> None:
        """Say where it is, in QEMU's addresses."""
        view = self.memory.view
        self.table, self.used = (
            view(descriptors, 16 * self.size, by_qemu=True),
            view(used + 4, 8 * self.size, by_qemu=True),
        )
        self.used_index = view(used, 4, by_qemu=True).cast("H")
        self.available = view(available, 4 + 2 * self.size, by_qemu=True).cast("H")

    @property
    def running(self) -> bool:
        """Whether the machine's driver uses it."""
        return self.kick >= 0 and len(self.available) > 2

    def take(self) -> tuple[int, list[memoryview]] | None:
        """Return the next buffer, its number and its pieces; None if there is none. Raises BrokenMachineError."""
        if not self.running or self.available[1] == self.at & 0xFFFF:
            return None
        head = index = self.available[2 + self.at % self.size]
        self.at += 1
        pieces: list[memoryview] = []
        while True:
            if index >= self.size or len(pieces) >= self.size:  # a chain that leaves the table, or bites its tail
                raise BrokenMachineError("a chain of buffers without an end")
            address, length, flags, following = struct.unpack_from("<QIHH", self.table, 16 * index)
            pieces.append(self.memory.view(address, length))
            if not flags & 1:
                return head, pieces
            index = following

    def give(self, head: int, written: int) -> None:
        """Give a buffer back and tell the machine."""
        index = self.used_index[1]
        struct.pack_into("<II", self.used, 8 * (index % self.size), head, written)
        self.used_index[1] = (index + 1) & 0xFFFF  # one 16-bit store, after the entry
        if not self.available[0] & 1 and self.call >= 0:
            os.eventfd_write(self.call, 1)


class Poll:
    """Who is called when a descriptor is ready."""

    def __init__(self) -> None:
        self.epoll = select.epoll()
        self.acts: dict[int, Callable[[int], None]] = {}

    def watch(self, descriptor: int, events: int, act: "Callable[[int], None]") -> None:
        """Call `act` with those of these events that there are, instead of what was wanted before."""
        (self.epoll.modify if descriptor in self.acts else self.epoll.register)(descriptor, events)
        self.acts[descriptor] = act

    def forget(self, descriptor: int) -> None:
        """Watch it no more."""
        if self.acts.pop(descriptor, None) is not None:
            self.epoll.unregister(descriptor)

    def turn(self) -> None:
        """Wait, and call who is ready. A hang-up is found out by reading or writing."""
        for descriptor, events, act in [(*ready, self.acts[ready[0]]) for ready in self.epoll.poll()]:
            if self.acts.get(descriptor) is act:  # an earlier one may have ended it; what changed comes again
                act(READ | WRITE if events & ~(READ | WRITE) else events)


class Stream:
    """One connection. Each side sends no more than the other has room for (`window`) beyond what that has `taken`."""

    def __init__(self, device: "Device", port: int, link: _socket.socket) -> None:
        self.device, self.port, self.link = device, port, link
        self.sent = self.window = self.theirs = self.taken = self.told = 0
        self.inbox = bytearray()
        self.open = self.ending = False
        self.watched = 0
        link.setblocking(False)

    @property
    def credit(self) -> int:
        """How many bytes the machine has room for."""
        return self.window - (self.sent - self.theirs & WRAP)

    def watch(self) -> None:
        """Listen for what can be done now."""
        reading = self.open and not self.ending and self.credit > 0 and len(self.device.waiting) < WAITING_MAX
        wanted = (READ if reading else 0) | (WRITE if self.inbox else 0)
        if wanted == self.watched:
            return
        if wanted:
            self.device.poll.watch(self.link.fileno(), wanted, self.ready)
        else:
            self.device.poll.forget(self.link.fileno())
        self.watched = wanted

    def ready(self, events: int) -> None:
        """The daemon's end can be written to, or has something."""
        try:
            if events & WRITE and self.inbox:
                done = self.link.send(self.inbox)
                del self.inbox[:done]
                self.taken = self.taken + done & WRAP
                if self.taken - self.told & WRAP > WINDOW // 4:
                    self.send(TAKEN)
            if events & self.watched & READ:
                data = self.link.recv(max(1, min(self.credit, PART)))
                if not data:
                    self.send(SHUTDOWN, flags=3)
                    self.device.drop(self)
                    return
                self.sent = self.sent + len(data) & WRAP
                self.send(DATA, data)
        except BlockingIOError:
            pass
        except OSError:
            self.send(RESET)
            self.device.drop(self)
            return
        self.settle()

    def settle(self) -> None:
        """Go on, or end once the daemon has everything."""
        if self.ending and not self.inbox:
            self.device.drop(self)
        else:
            self.watch()

    def send(self, what: int, data: bytes = b"", flags: int = 0) -> None:
        """Say something to the machine."""
        self.told = self.taken
        self.device.send(self.port, self.device.agent_port, what, data, flags, self.taken)

    def hear(self, what: int, flags: int, data: bytes) -> None:
        """The machine has said something."""
        if what == RESPONSE:
            self.open = True
        elif what == DATA:
            if len(self.inbox) + len(data) > 2 * WINDOW:  # it was told how much room there is
                self.send(RESET)
                self.device.drop(self)
                return
            self.inbox += data
        elif what == ASK:
            self.send(TAKEN)
        elif what == RESET or (what == SHUTDOWN and flags & 2):
            if what == SHUTDOWN:
                self.send(RESET)
            self.ending = True
        self.settle()


class Device:
    """The device of one machine."""

    def __init__(self, cid: int, agent_port: int, poll: Poll) -> None:
        self.cid, self.agent_port, self.poll = cid, agent_port, poll
        self.memory = Memory()
        self.rings = [Ring(self.memory), Ring(self.memory)]
        self.streams: dict[int, Stream] = {}
        self.waiting: list[bytes] = []
        self.port = 1 << 20

    # -- packets --

    def send(self, host_port: int, guest_port: int, what: int, data: bytes, flags: int, taken: int) -> None:
        """Queue a packet for the machine."""
        if len(self.waiting) >= 2 * WAITING_MAX:
            return  # answers to a flood: nothing is read for the machine from half of that on
        head = PACKET.pack(HOST, self.cid, host_port, guest_port, len(data), STREAM, what, flags, WINDOW, taken)
        self.waiting.append(head + data)
        self.deliver()

    def deliver(self) -> None:
        """Put packets into the buffers that the machine has given; kernels differ in how long those are."""
        ring = self.rings[0]
        while self.waiting and (buffer := ring.take()):
            packet, at = self.waiting.pop(0), 0
            room = sum(len(piece) for piece in buffer[1]) - PACKET.size
            if room <= 0:
                raise BrokenMachineError("buffers without room")
            if len(packet) - PACKET.size > room:
                head, data = packet[: PACKET.size], packet[PACKET.size :]
                self.waiting.insert(0, head[:24] + struct.pack("<I", len(data) - room) + head[28:] + data[room:])
                packet = head[:24] + struct.pack("<I", room) + head[28:] + data[:room]
            for piece in buffer[1]:
                part = packet[at : at + len(piece)]
                piece[: len(part)] = part
                at += len(part)
            ring.give(buffer[0], len(packet))

    def receive(self) -> None:
        """Take what the machine sends."""
        ring = self.rings[1]
        while buffer := ring.take():
            packet = b"".join(buffer[1]) if sum(map(len, buffer[1])) <= 1 << 20 else b""
            ring.give(buffer[0], 0)
            if len(packet) < PACKET.size:
                raise BrokenMachineError("a packet without a head")
            _, _, guest_port, host_port, length, kind, what, flags, window, theirs = PACKET.unpack_from(packet)
            stream = self.streams.get(host_port)
            if stream is None or guest_port != self.agent_port or kind != STREAM:
                if what != RESET:
                    self.send(host_port, guest_port, RESET, b"", 0, 0)
                continue
            stream.window, stream.theirs = window, theirs
            stream.hear(what, flags, packet[PACKET.size : PACKET.size + length])

    def kicked(self, number: int) -> None:
        """The machine has done something to a ring."""
        os.eventfd_read(self.rings[number].kick)
        if number == 1:
            self.receive()
            return
        self.deliver()
        for stream in tuple(self.streams.values()):
            stream.watch()

    # -- connections of the daemon --

    def connect(self, link: _socket.socket) -> None:
        """Begin a connection to the agent; without a driver in the machine there is nobody to connect to."""
        if not self.rings[0].running or len(self.streams) >= STREAMS_MAX:
            link.close()
            return
        self.port += 1
        stream = self.streams[self.port] = Stream(self, self.port, link)
        stream.send(REQUEST)

    def drop(self, stream: Stream) -> None:
        """End a connection."""
        if self.streams.pop(stream.port, None) is not None:
            self.poll.forget(stream.link.fileno())
            stream.link.close()

    # -- QEMU --

    def message(self, link: _socket.socket) -> bool:
        """Answer one message of QEMU; return whether there was one."""
        head, beside, _, _ = link.recvmsg(12, _socket.CMSG_LEN(4 * REGIONS_MAX))
        descriptors = [number for *_, numbers in beside for number in memoryview(numbers).cast("i")]
        if len(head) < 12:
            return False
        what, _, size = struct.unpack("<III", head)
        body = link.recv(size, _socket.MSG_WAITALL) if size else b""
        answer = self.answer(what, body, descriptors)
        if answer is not None:
            link.sendall(struct.pack("<III", what, ACKNOWLEDGED, len(answer)) + answer)
        return True

    def answer(self, what: int, body: bytes, descriptors: list[int]) -> bytes | None:
        """Return what a request of vhost-user asks for, None if it only tells."""
        number = struct.unpack_from("<Q", body)[0] if len(body) >= 8 else 0
        if what == 1:
            return struct.pack("<Q", VERSION_1 | PROTOCOL)
        if what == 15:
            return struct.pack("<Q", QUEUES | CONFIGURATION)
        if what == 17:
            return struct.pack("<Q", len(self.rings))
        if what == 24:
            return body[:12] + struct.pack("<Q", self.cid)[: max(0, len(body) - 12)]
        if what == 5:
            self.memory.share(body, descriptors)
        elif 8 <= what <= 13:
            return self.of_ring(what, number, body, descriptors)
        return None

    def of_ring(self, what: int, number: int, body: bytes, descriptors: list[int]) -> bytes | None:
        """Set up, start or stop a ring."""
        index = number & 0xFF
        if index >= len(self.rings):
            return struct.pack("<II", index, 0) if what == 11 else None
        ring = self.rings[index]
        if what == 8:
            ring.size = min(number >> 32, RING_MAX)
        elif what == 9:
            ring.set_addresses(*struct.unpack_from("<QQQ", body, 8))
        elif what == 10:
            ring.at = number >> 32
        elif what == 11:
            self.stop(ring)
            return struct.pack("<II", index, ring.at & 0xFFFF)
        elif what == 12 and descriptors:
            self.stop(ring)
            ring.kick = descriptors[0]
            self.poll.watch(ring.kick, READ, lambda _events: self.kicked(index))
        elif what == 13 and descriptors:
            if ring.call >= 0:
                os.close(ring.call)
            ring.call = descriptors[0]
        return None

    def stop(self, ring: Ring) -> None:
        """The machine's driver has gone, or begins anew: connections that it had are no more."""
        if ring.kick >= 0:
            self.poll.forget(ring.kick)
            os.close(ring.kick)
            ring.kick = -1
            self.waiting.clear()
            for stream in tuple(self.streams.values()):
                self.drop(stream)


def listen(path: str) -> _socket.socket:
    """Return a socket that listens at a path, whatever was there."""
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass
    server = _socket.socket(_socket.AF_UNIX)
    server.bind(path)
    server.listen(STREAMS_MAX)
    return server


def accept(server: _socket.socket) -> _socket.socket:
    """Return the next connection, which blocks. Raises OSError."""
    return _socket.socket(fileno=server._accept()[0])  # type: ignore[attr-defined]  # noqa: SLF001


def serve(directory: str, cid: int, agent_port: int, told: int) -> None:
    """Be the device until QEMU has gone; the descriptor `told` is closed when both sockets listen."""
    poll = Poll()
    device, ended = Device(cid, agent_port, poll), []
    qemu, agent = listen(os.path.join(directory, "device.sock")), listen(os.path.join(directory, "agent.sock"))
    with open(os.path.join(directory, "vsock.pid"), "wb") as file:
        file.write(b"%d" % os.getpid())
    os.close(told)
    qemu.settimeout(FIRST_S)
    link = accept(qemu)  # it blocks: whole messages, a few dozen in a machine's life

    def spoken(_events: int) -> None:
        if not device.message(link):
            ended.append(True)

    poll.watch(link.fileno(), READ, spoken)
    poll.watch(agent.fileno(), READ, lambda _events: device.connect(accept(agent)))
    while not ended:
        poll.turn()


def main() -> None:
    """Run `<directory> <cid> <port of the agent> <descriptor>`."""
    try:
        serve(sys.argv[1], *map(int, sys.argv[2:5]))
    except (KeyboardInterrupt, BrokenPipeError, ConnectionResetError, TimeoutError):
        return  # QEMU has gone, or never came
    except (BrokenMachineError, IndexError, ValueError, TypeError, ZeroDivisionError, struct.error) as error:
        sys.exit(f"the virtual socket in {sys.argv[1]} ends: {error!r}")  # its log is the daemon's


if __name__ == "__main__":
    main()
