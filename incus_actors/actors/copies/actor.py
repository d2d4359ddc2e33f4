"""What members say to each other about copies, and the work behind it.

Owns CopiesActor, one per member; started by the daemon before leases and plans, which ask for copies. Must never keep a message waiting for
the work that it asks for.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from incus_actors.actors.copies.failed_pools import watch_pools
from incus_actors.actors.copies.holder import CopyHolder
from incus_actors.actors.copies.losers import Losers
from incus_actors.actors.copies.messages import PATH, Follow, Have, Holds, Newest, Report
from incus_actors.actors.copies.sender import CopySender
from incus_actors.actors.copies.watch import ProtectionWatch
from incus_actors.actors.host import Host
from incus_actors.actors.instances.copies import CONCERNED
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.runtime.messages import Terminated

_CONCERNED: Final = CONCERNED | {"volumes", "plans"}


class CopiesActor(Actor):
    """Runs both halves, and the watch over them."""

    serves_many = True

    def __init__(
        self,
        host: Host,
        sender: CopySender,
        holder: CopyHolder,
        losers: Losers,
        protection: ProtectionWatch,
    ) -> None:
        self._host = host
        self._protection = protection
        self._sender = sender
        self._holder = holder
        self._losers = losers
        self._watched: set[int] = set()
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Follow the rows, and begin."""

        def applied(_index: int, topics: frozenset[str]) -> None:
            if topics & _CONCERNED:
                self._sender.applied()
                self._holder.applied()
                self._protection.applied()

        self._unsubscribe = self._host.consensus().subscribe_applied(applied)
        self._sender.watch = self._watch
        self.context.run(self._sender.run(), name="copies: owner")
        self.context.run(self._holder.run(), name="copies: holder")
        self.context.run(watch_pools(self._host, self.context.system, self._sender), name="copies: failed pools")
        self.context.run(self._losers.run(), name="copies: lost volumes")
        self.context.run(self._protection.run(), name="copies: protection")

    async def stopped(self, reason: str) -> None:
        """Follow them no more."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    def _watch(self, member: int) -> None:
        if member not in self._watched:
            self._watched.add(member)
            self.context.watch(self.context.system.ref(PATH, member))

    async def receive(self, message: object) -> object:
        """Answer owners; hear that a member's daemon has ended."""
        match message:
            case Have():
                self._watch(self.context.sender_member)
                return Later(self._holder.have(self.context.sender_member, message))
            case Follow():
                return Later(self._holder.follow(self.context.sender_member, message))
            case Holds(instance_id):
                return Later(self._holder.held(instance_id))
            case Newest(instances):
                return Later(self._holder.newest_of(instances))
            case Report():
                return self._protection.said()
            case Terminated(member=member):
                self._watched.discard(member)
                self._sender.doubt(member)
                self.context.run(self._holder.foresee(member), name=f"copies: member {member} may be gone")
                return None
            case _:
                return self.unhandled(message)
