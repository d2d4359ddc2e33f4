"""What the two QEMUs of a live migration are told: one mirrors its disk over NBD and sends its memory, the other takes both in.

Owns the commands and their order; called by drivers/qemu/live/migrating.py. libvirt's `migrateToURI3` would give the same ones, but it ends the
old QEMU before the cluster has agreed on the new place. Must never let a machine run: both QEMUs end up paused.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.qemu.disks import ROOT_NODE
from incus_actors.drivers.qemu.hypervisor import Hypervisor
from incus_actors.drivers.qemu.monitor import ask

DOWNTIME_MS: Final = 50  #: the machine is paused when the rest of its memory can be sent in this time
LOOK_S: Final = 0.05
HURRY_S: Final = 0.005  #: between two looks while the machine may be standing still
#: A machine that is as slow as it can be made, in percent, is given up after so many more passes and seconds: it could hold up an evacuation for ever
SLOWEST, SLOWEST_PASSES, SLOWEST_S = 99, 5, 30.0
_MIRROR: Final = "mirror"  #: the name of the job, of its target, and of the export
_OVER: Final = ("", "none", "completed", "failed", "cancelled")


class Transfer:
    """One end: the machine with this `name`. Every method raises DriverError."""

    def __init__(self, hypervisor: Hypervisor, name: str) -> None:
        self._hypervisor = hypervisor
        self._name = name

    async def _do(self, work: Callable[[Any], Any]) -> Any:
        return await self._hypervisor.with_domain(self._name, work)

    async def _ask(self, command: str, arguments: Mapping[str, object] | None = None) -> Any:
        return await self._do(lambda domain: ask(domain, command, arguments))

    async def _give(self, name: str, link: socket.socket) -> None:
        """Let QEMU have a socket under a name, and close ours."""
        with link:
            await self._do(lambda domain: ask(domain, "getfd", {"fdname": name}, link.fileno()))

    # --- the old place --------------------------------------------------------------------------------------

    async def follow(self, size: int) -> None:
        """Let QEMU know if the disk has grown to `size` since its start: it mirrors only to one of the same size."""
        for node in await self._ask("query-named-block-nodes", {"flat": True}):
            if node["node-name"] == ROOT_NODE and node["image"]["virtual-size"] < size:
                await self._ask("block_resize", {"node-name": ROOT_NODE, "size": size})

    async def mirror(self, link: socket.socket) -> None:
        """Return when the other end has all of the disk. From then on each write waits until both have it."""
        await self._give("disk", link)
        server = {"type": "fd", "str": "disk"}
        target = {"driver": "nbd", "node-name": _MIRROR, "export": _MIRROR, "server": server, "discard": "unmap"}
        await self._ask("blockdev-add", target)
        job = {"job-id": _MIRROR, "device": ROOT_NODE, "target": _MIRROR, "sync": "full"}
        await self._ask("blockdev-mirror", {**job, "copy-mode": "write-blocking", "auto-dismiss": False})
        await self._until_mirror("ready", LOOK_S)

    async def send(self, link: socket.socket) -> None:
        """Return when the other end has been sent all of the memory and has the last write; the machine is paused then."""
        # auto-converge: a machine that changes its memory faster than that is sent is slowed down
        wanted = [{"capability": name, "state": True} for name in ("pause-before-switchover", "auto-converge")]
        await self._ask("migrate-set-capabilities", {"capabilities": wanted})
        await self._ask("migrate-set-parameters", {"downtime-limit": DOWNTIME_MS, "max-bandwidth": 1 << 40})
        await self._give("memory", link)
        await self._ask("migrate", {"uri": "fd:memory"})
        await self._until_migration("pre-switchover")
        await self._until_mirror("ready", HURRY_S)
        await self._ask("block-job-cancel", {"device": _MIRROR})  # of a mirror that is ready: finish, and stay here
        await self._until_mirror("concluded", HURRY_S)
        await self._ask("migrate-continue", {"state": "pre-switchover"})
        await self._until_migration("completed")

    async def cancel(self) -> None:
        """End whatever has been begun of `mirror` and `send`. Idempotent."""
        await self._ask("migrate_cancel")
        while (await self._ask("query-migrate")).get("status", "") not in _OVER:  # noqa: ASYNC110 - no event reaches us
            await asyncio.sleep(HURRY_S)
        await self._do(_end_mirror)
        while (job := await self._do(_mirror_job)) is not None:
            if job["status"] == "concluded":
                await self._ask("job-dismiss", {"id": _MIRROR})
            await asyncio.sleep(HURRY_S)
        if any(node["node-name"] == _MIRROR for node in await self._ask("query-named-block-nodes", {"flat": True})):
            await self._ask("blockdev-del", {"node-name": _MIRROR})

    async def _until_mirror(self, status: str, every_s: float) -> None:
        while True:
            job = await self._do(_mirror_job)
            if job is not None and job["status"] == status and "error" not in job:
                return
            if job is None or job["status"] == "concluded":
                raise DriverError(f"Its disk could not be mirrored: {(job or {}).get('error', 'that was cancelled')}")
            await asyncio.sleep(every_s)

    async def _until_migration(self, status: str) -> None:
        last_pass, until = 0, 0.0
        while (now := await self._ask("query-migrate")).get("status") != status:
            passes = now.get("ram", {}).get("dirty-sync-count", 0)
            if now.get("status") != "active" or now.get("cpu-throttle-percentage", 0) < SLOWEST:
                last_pass, until = passes + SLOWEST_PASSES, time.monotonic() + SLOWEST_S
            elif passes > last_pass and time.monotonic() > until:
                raise DriverError("It changes its memory faster than that can be sent", remedy="use --stateless")
            if now.get("status") in ("failed", "cancelled"):
                raise DriverError(f"Its memory could not be transferred: {now.get('error-desc', now['status'])}")
            await asyncio.sleep(HURRY_S)

    # --- the new place --------------------------------------------------------------------------------------

    async def listen(self, path: Path, memory: socket.socket) -> None:
        """Have a QEMU that waits for a machine take its disk at a socket at `path`, and its memory from `memory`."""
        server = socket.socket(socket.AF_UNIX)
        server.bind(str(path))
        server.listen(1)
        await self._give("disk", server)
        await self._ask("nbd-server-start", {"addr": {"type": "fd", "data": {"str": "disk"}}})
        export = {"type": "nbd", "id": _MIRROR, "name": _MIRROR, "node-name": ROOT_NODE, "writable": True}
        await self._ask("block-export-add", export)
        await self._give("memory", memory)
        await self._ask("migrate-incoming", {"uri": "fd:memory"})

    async def receive(self) -> None:
        """Return when the machine is all there, paused."""
        await self._until_migration("completed")
        await self._ask("nbd-server-stop")


def _mirror_job(domain: Any) -> dict[str, Any] | None:
    return next((job for job in ask(domain, "query-jobs") if job["id"] == _MIRROR), None)


def _end_mirror(domain: Any) -> None:
    try:
        ask(domain, "job-cancel", {"id": _MIRROR})
    except DriverError:
        job = _mirror_job(domain)
        if job is not None and job["status"] not in ("aborting", "concluded"):
            raise
