"""The control lane: Raft messages between members, on the event loop of the consensus thread.

Implements `consensus.lane.RaftLane` over `mesh.py`; the consensus runtime makes it through a LaneFactory. What is too
large for it goes out through a hand-over to the bulk lane. Must never let a member speak in another's name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TypeVar

from incus_actors.consensus.core.messages import Envelope
from incus_actors.consensus.core.types import Member, MemberId, Role
from incus_actors.consensus.lane import LaneListener
from incus_actors.tasks import spawn
from incus_actors.transport.codec import CONTROL_MAX, CodecError, VersionError, decode, encode
from incus_actors.transport.keys import CurveKeys
from incus_actors.transport.lane import Lane
from incus_actors.transport.mesh import REMOVED
from incus_actors.transport.options import LaneOptions
from incus_actors.transport.tally import Tally

T = TypeVar("T")


KIND_RAFT = 1

#: It dials quickly: a cut must be over, and known to be, before a lease is (docs/ha.md 5)
CONTROL_OPTIONS = LaneOptions("control", CONTROL_MAX, connect_ms=250)


class ControlLane(Lane):
    """Sends and receives Raft envelopes. Everything but `counters` and `receive_bulk` belongs to the consensus loop.

    `bulk`: called with envelopes that were sent with bulk=True (snapshot chunks), on the consensus loop; it must hand them to the bulk
    lane without waiting. Without it they go over this lane.
    """

    def __init__(
        self,
        keys: CurveKeys,
        bind_host: str | None,
        port: int = 0,
        *,
        bulk: Callable[[Envelope], None] | None = None,
        options: LaneOptions = CONTROL_OPTIONS,
    ) -> None:
        self.bulk = bulk
        super().__init__(keys, bind_host, port, options, lambda address: address.control_port)
        self._listener: LaneListener | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._voters: set[MemberId] = set()

    async def start(self, listener: LaneListener) -> None:
        """Bind and dial. Raises OSError if the port is taken."""
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._mesh.start(*self._bind)

    def set_peers(self, members: Iterable[Member], own_id: MemberId) -> None:
        """See Lane."""
        members = tuple(members)
        self._voters = {member.id for member in members if member.role is Role.VOTER}
        super().set_peers(members, own_id)

    def missing_voters(self) -> list[str]:
        """Return the hosts of the voters that we have no connection to."""
        return [dialer.target[0] for dialer in self._mesh.unconnected(self._voters)]

    def knock(self) -> None:
        """Try whether these can be reached again, and dial them at once if so."""
        for dialer in self._mesh.unconnected(self._voters):
            spawn(dialer.knock(), name=f"knock at {dialer.target[0]}")

    def _watched(self, members: Sequence[Member], own_id: MemberId) -> Collection[MemberId]:
        """Between a spare and anybody but its leader, who talks to it all the time, there is nothing to be said."""
        spares = {member.id for member in members if member.role is Role.SPARE}
        return () if own_id in spares else {member.id for member in members} - spares

    def send(self, envelope: Envelope, *, bulk: bool = False) -> None:
        """See RaftLane."""
        if bulk and self.bulk is not None:
            self.bulk(envelope)
        else:
            self._mesh.send(envelope.destination, KIND_RAFT, encode(envelope))

    def drain(self) -> None:
        """See RaftLane."""
        self._mesh.drain()

    def refusing(self) -> frozenset[MemberId]:
        """See RaftLane."""
        return self._mesh.refusing()

    async def close(self) -> None:
        """See RaftLane."""
        self._listener = None
        self._loop = None
        await self._mesh.close()

    async def on_own_loop(self, change: Callable[[], T]) -> T:
        """Run `change` on the consensus loop, from any other loop; returns what it returns, raises what it raises."""
        loop = self._loop
        if loop is None:
            raise RuntimeError("the lane is not started")

        async def call() -> T:
            return change()

        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), loop))

    def receive_bulk(self, envelope: Envelope) -> None:
        """Take in an envelope that came by the bulk lane (its source is proven). Any thread."""
        loop = self._loop
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(self._hand_over, envelope)

    def _hand_over(self, envelope: Envelope) -> None:
        if self._listener is not None:
            self._listener.on_message(envelope)

    # -- MeshListener ----------------------------------------------------------------------------------------------

    def on_frame(self, member: int, kind: int, data: bytes) -> None:
        """See MeshListener."""
        if kind != KIND_RAFT:
            self._mesh.tally.note("unknown_kind", f"kind {kind} from member {member}")
            return
        envelope = checked_envelope(member, data, CONTROL_MAX, self._mesh.tally)
        if envelope is not None and self._listener is not None:
            self._listener.on_message(envelope)

    def on_up(self, member: int) -> None:
        """See MeshListener."""
        if self._listener is not None:
            self._listener.on_link_up(member)

    def on_down(self, member: int, evidence: str) -> None:
        """See MeshListener."""
        if self._listener is not None and evidence != REMOVED:  # our own doing is no evidence of anything
            self._listener.on_link_down(member, evidence)


def checked_envelope(member: int, data: bytes, limit: int, tally: Tally) -> Envelope | None:
    """Return the envelope of a frame, or None (counted) if it is malformed or speaks in another member's name."""
    try:
        envelope = decode(data, limit=limit)
    except VersionError as error:
        tally.note("unknown_version", f"member {member}: {error}")
        return None
    except CodecError as error:
        tally.note("malformed", f"member {member}: {error}")
        return None
    if envelope.source != member:
        tally.note("wrong_source", f"member {member} claims to be member {envelope.source}")
        return None
    return envelope
