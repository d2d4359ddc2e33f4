"""A clean stop that a forced one may cut short.

Owns the waiting; used by InstanceActor only. Must never leave two calls into the driver for one instance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from incus_actors.actors.host import Host
from incus_actors.actors.instances.messages import Stop
from incus_actors.actors.runtime.ref import ActorRef
from incus_actors.drivers.base import InstanceDriver, InstanceSpec, KeepsMemory, RunStatus
from incus_actors.tasks import spawn

KILL_S = 700.0  #: with whatever else is in its mailbox


class CleanStop:
    """`impatient` is set by who wants it over; `done` when the instance has stopped or refused to."""

    def __init__(self, *, by_plan: bool = False, saves: bool = False) -> None:
        self._by_plan = by_plan
        self._saves = saves
        self.saved = False  #: it has stopped with its memory
        self.impatient = asyncio.Event()
        self.done = asyncio.Event()

    async def wait(self) -> None:
        """Return when it is over."""
        await self.done.wait()

    async def cut_short(self, host: Host, instance_id: int, actor: ActorRef, kill: Stop) -> None:
        """Return when the instance has stopped; its `actor` is asked again if it runs after this, as after a restart. Raises ApiError."""
        spec = host.status_spec(host.record(instance_id))
        self.impatient.set()
        await self.wait()
        if host.driver.status(spec) is not RunStatus.STOPPED:
            await actor.ask(kill, deadline_s=KILL_S)

    async def see_out(self, within_s: float | None) -> None:
        """See AwaitStop. Who asked for the stop may have given it all the time in the world; saving a machine's memory has an end by itself."""
        if within_s is None and not self._by_plan:
            return
        try:
            async with asyncio.timeout(None if self._saves else within_s):
                await self.wait()
        except TimeoutError:
            self.impatient.set()
            await self.wait()

    async def run(
        self,
        driver: InstanceDriver,
        spec: InstanceSpec,
        timeout_s: float,
        *,
        hurry: bool = False,
        stateful: bool = False,
    ) -> None:
        """Wait for a clean end, or for one with its memory kept (`stateful`); kill it as soon as somebody loses patience. Raises what the driver
        raises."""
        stays_frozen = stateful and driver.status(spec) is RunStatus.FROZEN
        if stateful and isinstance(driver, KeepsMemory):
            work = driver.save(spec)
        else:
            work = driver.stop(spec, timeout_s=timeout_s, hurry=hurry)
        stopping = spawn(_outcome(work), name=f"stop {spec.disk_name}")
        impatient = spawn(self.impatient.wait(), name=f"impatience {spec.disk_name}")
        try:
            await asyncio.wait({stopping, impatient}, return_when=asyncio.FIRST_COMPLETED)
            if stopping.done():
                failure = stopping.result()
                if failure is not None:
                    if stays_frozen and driver.status(spec) is RunStatus.RUNNING:  # it was woken to let go of devices
                        await driver.freeze(spec)
                    raise failure
                self.saved = stateful
                return
            stopping.cancel()
            await asyncio.wait({stopping})
            if driver.status(spec) is not RunStatus.STOPPED:
                await driver.stop(spec, force=True, hurry=hurry)
        finally:
            stopping.cancel()
            impatient.cancel()


async def _outcome(work: Awaitable[None]) -> Exception | None:
    """Return the failure instead of raising it: nobody may be left to look at the task."""
    try:
        await work
    except Exception as error:
        return error
    return None
