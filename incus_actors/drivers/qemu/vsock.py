"""The virtual socket device of a machine, where the kernel has none (/dev/vhost-vsock).

Owns that a machine has it: helpers/vsock_helper.py lives as long as its machine, beyond the daemon, and is replaced when it dies. QEMU can't send such a device along with the memory of a
machine, so it is out for that long.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import select
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from incus_actors import lazy
from incus_actors.drivers import processes
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import Child, helper_argv
from incus_actors.drivers.qemu.layout import PORT
from incus_actors.drivers.qemu.monitor import ask
from incus_actors.drivers.qemu.tree import read

with lazy.imports():
    from incus_actors.drivers.qemu import domain as definition

if TYPE_CHECKING:
    from incus_actors.drivers.qemu.hypervisor import Hypervisor
    from incus_actors.drivers.qemu.running import RunningMachine

log = logging.getLogger(__name__)

AGAIN_S, AGAIN_S_MAX = 0.5, 300.0
CID: Final = 3  #: any will do: each machine has a device, and so a world, of its own
READY_S: Final = 30.0
OUT_S: Final = 20.0
ASK_S: Final = 3.0
LATE_S: Final = 3.0  #: so long after a change of devices it is looked for again
_NUMBER = re.compile(r'vhost-vsock-pci.{0,80}?guest-cid"?[:=]([0-9]{1,9})')


def in_kernel() -> bool:
    """Return whether the kernel has such devices."""
    return os.access("/dev/vhost-vsock", os.R_OK | os.W_OK)


def number_of(run: Path, name: str) -> int:
    """Return the number of the device that the kernel has made for a running machine, 0 if it has none."""
    try:
        pid = int((run / "qemu" / f"{name}.pid").read_text())
    except (OSError, ValueError):
        return 0
    found = _NUMBER.search(" ".join(processes.command_of(pid)))
    return int(found[1]) if found else 0


async def begin(run: Path) -> Child:
    """Start the device; return once QEMU can connect to it. Raises DriverError."""
    ours, theirs = os.pipe()
    try:
        try:
            argv = helper_argv("vsock_helper", str(run), str(CID), str(definition.AGENT_PORT), str(theirs))
            child = Child(argv, pass_fds=(theirs,))
        finally:
            os.close(theirs)
        loop = asyncio.get_running_loop()
        ready = asyncio.Event()
        loop.add_reader(ours, ready.set)
        try:
            await asyncio.wait_for(ready.wait(), READY_S)
        finally:
            loop.remove_reader(ours)
    except TimeoutError:
        child.kill()
        raise DriverError("The virtual socket of the machine does not start") from None
    finally:
        os.close(ours)
    if child.exit_code >= 0:
        raise DriverError("The virtual socket of the machine does not start")
    return child


def _is_kernels(domain: Any) -> bool:
    """Whether a machine has a device of the kernel's, which travels with its memory. libvirt gives that the same name."""
    return all(one["label"] != "vsock" for one in ask(domain, "query-chardev"))


def _is_in(domain: Any) -> bool:
    return any(one["name"] == definition.VSOCK for one in ask(domain, "qom-list", {"path": "/machine/peripheral"}))


def unplug(domain: Any) -> None:
    """Take the device out of a running machine, if it has one. Raises DriverError if the machine keeps it. Called in a thread."""
    if _is_kernels(domain):
        return
    again, until = 0.0, time.monotonic() + OUT_S
    while _is_in(domain):
        if time.monotonic() >= again:  # a guest that boots doesn't hear it
            again = time.monotonic() + ASK_S
            with contextlib.suppress(DriverError):  # it has been asked already, or has obeyed just now
                ask(domain, "device_del", {"id": definition.VSOCK})
        if time.monotonic() > until:
            raise DriverError(
                "The virtual machine does not let go of its virtual socket: its system may still be starting"
            )
        time.sleep(0.02)


def plug(domain: Any) -> None:
    """Give a machine its device again, unless it has it, or has one of the kernel's. Called in a thread."""
    if _is_kernels(domain) or _is_in(domain):
        return
    last = len(read(domain.XMLDesc()).findall(PORT))
    ask(domain, "device_add", definition.vsock_device(last))


async def keep(hypervisor: Hypervisor, running: RunningMachine, run: Path, is_busy: Callable[[], bool]) -> None:
    """Give a machine its device whenever that is gone and may be there; until it is cancelled. The pauses grow: a guest can end the process at will."""
    pause_s = AGAIN_S
    while True:
        running.socket_wanted.clear()
        try:
            async with running.turn:
                helper = 0 if is_busy() else await _restore(hypervisor, running.spec.disk_name, run)
            if not await _has_ended(helper, running.socket_wanted):
                continue
        except (DriverError, OSError) as error:
            log.warning("%s has no way to its agent: %s", running.spec.name, error)
        await asyncio.sleep(pause_s)  # it also ends with its machine, and then this is cancelled
        pause_s = min(2 * pause_s, AGAIN_S_MAX)


async def _has_ended(helper: int, wanted: asyncio.Event) -> bool:
    """Wait for the end of a process (0: of none), or for an event; return whether it was the first. Raises OSError."""
    if not helper:
        return not await wanted.wait()
    loop, process = asyncio.get_running_loop(), os.pidfd_open(helper)
    loop.add_reader(process, wanted.set)
    try:
        await wanted.wait()
        ended = select.poll()
        ended.register(process)
        return bool(ended.poll(0))
    finally:
        loop.remove_reader(process)
        os.close(process)


async def _restore(hypervisor: Hypervisor, name: str, run: Path) -> int:
    """Plug the device in, with a new process if it has none; return that. Raises DriverError, OSError."""
    if not _helper(run):
        log.warning("the virtual socket of %s has ended: it gets another one", name)
        await hypervisor.with_domain(name, unplug)
        await begin(run)
        await hypervisor.with_domain(name, lambda domain: _reconnect(domain, run))
    await hypervisor.with_domain(name, plug)
    if helper := _helper(run):
        return helper
    raise DriverError("its virtual socket has ended again")


def _helper(run: Path) -> int:
    """Return the process of a machine's device, 0 if it has none."""
    try:
        pid = int((run / "vsock.pid").read_text())
    except (FileNotFoundError, ValueError):
        return 0
    return pid if str(run) in processes.command_of(pid) else 0


def _reconnect(domain: Any, run: Path) -> None:
    """QEMU may open nothing any more: it is given the connection."""
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(str(run / "device.sock"))
        ask(domain, "getfd", {"fdname": "vsock"}, link.fileno())
    where = {"addr": {"type": "fd", "data": {"str": "vsock"}}, "server": False}
    ask(domain, "chardev-change", {"id": "vsock", "backend": {"type": "socket", "data": where}})
