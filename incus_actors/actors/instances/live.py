"""A virtual machine that moves to another member while it runs (docs/virtual-machines.md).

Owns both ends of the two connections between its old and its new QEMU, and when a move may be live. Called by the plan "instance.move" (moves.py)
and by arrivals.py. Must never let either QEMU run before the rows say whose the machine is.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, TypeVar

import msgspec

from incus_actors import lazy
from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances import disks
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ActivateVolume
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.leases.leases import SHARED
from incus_actors.drivers.base import MovesLive, RunStatus, Sockets
from incus_actors.drivers.rsync import Wire
from incus_actors.errors import MemberError
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.actors.instances import nics

T = TypeVar("T")

PIECE_BYTES: Final = 256 << 10
ACTIVATE_S: Final = 60.0
ANSWER_S: Final = 30.0  #: a machine that has been sent stands still until the new place answers

#: (member, the name of a socket that it offers) → the way to that
OpenSocket = Callable[[int, str], AbstractAsyncContextManager[Wire]]


class Live(msgspec.Struct, frozen=True, array_like=True):
    """What the new place is told. `shape`: what its driver must know; `disk`, `memory`: the names of two sockets of the old place."""

    shape: bytes
    disk: str
    memory: str


def is_possible(host: Host, record: InstanceRecord) -> bool:
    """Return whether an instance runs, and is one that may move with its memory."""
    stateful = record.type == "virtual-machine" and is_true(record.expanded_config.get("migration.stateful"))
    return stateful and host.status(record) is not RunStatus.STOPPED and host.driver.live(record.type) is not None


def obstacle(host: Host, record: InstanceRecord) -> str:
    """Return why such a one can't now, "" if it can. Raises ApiError."""
    if is_true(host.volume_of(record).pool.config.get(SHARED)):
        return "its pool is shared"
    if host.leases.holds(record.id):
        return "it is protected by a lease"
    return _driver(host, record).obstacle(host.spec(record))


def _driver(host: Host, record: InstanceRecord) -> MovesLive:
    driver = host.driver.live(record.type)
    if driver is None:
        raise MemberError("This member can't move instances while they run")
    return driver


# --- the old place -------------------------------------------------------------------------------------------


async def hand_over(
    host: Host, record: InstanceRecord, arrive: Callable[[Live], Coroutine[Any, Any, T]], sent: Callable[[int], None]
) -> T:
    """Return what `arrive` does, which has the new place take the machine in. It is paused here then, until it is removed or `stay`s, which it
    must also after an error. Raises ApiError."""
    driver, spec = _driver(host, record), host.spec(record)
    shape = await driver.leave(spec)
    connected = asyncio.Semaphore(0)

    async def send(sockets: Sockets) -> None:
        for _ in range(2):  # QEMU does nothing else while it waits for the other end of a disk
            await connected.acquire()
        await driver.send(spec, sockets)
        await asyncio.wait([arriving], timeout=ANSWER_S)
        if not arriving.done():
            raise MemberError(f"The target has the machine, and has not answered for {ANSWER_S:.0f} s")

    with (
        _offered(host, connected.release, sent) as (disk, disk_end),
        _offered(host, connected.release, sent) as (memory, memory_end),
    ):
        try:
            async with asyncio.TaskGroup() as both:
                arriving = both.create_task(arrive(Live(shape, disk, memory)))
                both.create_task(send(Sockets(disk_end, memory_end)))
                await asyncio.wait([arriving])
                if disk in host.sockets and not arriving.exception():  # it has only taken the empty disk
                    raise MemberError("The target has a release that can't take in running machines")
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
    return arriving.result()


@contextlib.contextmanager
def _offered(
    host: Host, connected: Callable[[], None], sent: Callable[[int], None]
) -> Iterator[tuple[str, socket.socket]]:
    """Yield a name, and a socket that leads to whichever member asks for that name in this block."""
    name = secrets.token_hex(16)
    ours, theirs = socket.socketpair()

    async def join(wire: Wire) -> None:
        connected()
        await carry(ours.dup(), wire, sent)

    host.sockets[name] = join
    with ours, theirs:
        try:
            yield name, theirs
        finally:
            host.sockets.pop(name, None)
            ours.shutdown(socket.SHUT_RDWR)  # whatever QEMU waits for there has failed


async def stay(host: Host, record: InstanceRecord) -> None:
    """Let a machine go on here that was about to leave; nothing happens to others. Raises DriverError."""
    driver = host.driver.live(record.type)
    if driver is not None:
        await driver.stay(host.status_spec(record))


# --- the new place -------------------------------------------------------------------------------------------


async def take_in(host: Host, system: ActorSystem, record: InstanceRecord, live: Live, connect: OpenSocket) -> None:
    """Return when a machine of another member is here, too, paused; its volume is there already. Whoever removes that ends it. Raises ApiError."""
    here = msgspec.structs.replace(record, node_id=host.member_id())  # its nics keep their names on the host, too
    with nics.arriving(host, here):
        await _take_in(host, system, here, record.node_id, live, connect)


async def _take_in(
    host: Host, system: ActorSystem, here: InstanceRecord, source: int, live: Live, connect: OpenSocket
) -> None:
    await nics.check_start(host, here)
    await nics.networks_ready(host, system, here)
    for volume in (host.volume_of(here), *disks.volumes_of(host, here.project, here.expanded_devices)):
        await system.ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=ACTIVATE_S)
    driver, spec = _driver(host, here), host.spec(here)
    with disks.giving(host, here):
        async with (
            driver.expect(spec, live.shape) as sockets,
            connect(source, live.disk) as disk,
            connect(source, live.memory) as memory,
            _ended(
                spawn(carry(sockets.disk.dup(), disk), name=f"disk of {here.name}"),
                spawn(carry(sockets.memory.dup(), memory), name=f"memory of {here.name}"),
            ),
        ):
            await driver.receive(spec)


async def arrived(host: Host, instance_id: int) -> None:
    """Let a machine run that has come with its memory, and is ours now; nothing happens to others. Raises ApiError."""
    record = host.record(instance_id)
    driver = host.driver.live(record.type)
    if driver is not None:
        await driver.arrived(host.status_spec(record))


# --- both ----------------------------------------------------------------------------------------------------


async def carry(link: socket.socket, wire: Wire, sent: Callable[[int], None] = lambda _size: None) -> None:
    """Pass bytes on in both directions until either side has gone, and close `link`. QEMU notices that, and tells whether it was too early."""
    loop = asyncio.get_running_loop()
    link.setblocking(False)

    async def out() -> None:
        with contextlib.suppress(ConnectionError):
            while data := await loop.sock_recv(link, PIECE_BYTES):
                await wire.send(data)
                sent(len(data))
                await asyncio.sleep(0)  # neither call waits while there is enough to do
            await wire.end()
            await loop.create_future()  # the other side closes, when it has read all of it

    async def into() -> None:
        with contextlib.suppress(ConnectionError):
            while (data := await wire.receive()) is not None:
                await loop.sock_sendall(link, data)

    with link:
        tasks = spawn(out(), name="from QEMU"), spawn(into(), name="to QEMU")
        try:
            async with _ended(*tasks):
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            link.shutdown(socket.SHUT_RDWR)


@contextlib.asynccontextmanager
async def _ended(*tasks: asyncio.Task[Any]) -> AsyncIterator[None]:
    """None of the tasks outlives the block."""
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
