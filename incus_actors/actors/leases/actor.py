"""The actor that runs a member's LeaseKeeper."""

from __future__ import annotations

from collections.abc import Callable

from incus_actors.actors.host import Host
from incus_actors.actors.instances.messages import Linger
from incus_actors.actors.leases.keeper import LeaseKeeper
from incus_actors.actors.runtime.actor import Actor, Later


class LeaseActor(Actor):
    """Runs the keeper; a failure of its loop starts it anew, on the lines that the guard has."""

    def __init__(self, host: Host, keeper: LeaseKeeper) -> None:
        self._host = host
        self._keeper = keeper
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Follow the rows, and begin."""
        self._unsubscribe = self._host.consensus().subscribe_applied(
            lambda _index, topics: self._keeper.applied(topics)
        )
        self.context.run(self._keeper.run(), name="leases")

    async def stopped(self, reason: str) -> None:
        """Follow them no more. The guard lives on, with the lines that it has."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    async def receive(self, message: object) -> object:
        """Only the daemon asks something, when it stops."""
        match message:
            case Linger():
                return Later(self._keeper.linger())
            case _:
                return self.unhandled(message)
