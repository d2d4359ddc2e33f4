"""The bulk lane: actor messages, and Raft messages too large for the control lane, on the main event loop.

Owns its own mesh (same keys and members as the control lane); TransportActor drives it. Must never delay a heartbeat,
which is why it is not the control lane, and never queue without bound.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from incus_actors.consensus.core.messages import Envelope
from incus_actors.consensus.core.types import MemberId
from incus_actors.transport.codec import BULK_MAX, CodecError, encode
from incus_actors.transport.control_lane import KIND_RAFT, checked_envelope
from incus_actors.transport.frames import ActorFrame, decode_frame, encode_frame
from incus_actors.transport.keys import CurveKeys
from incus_actors.transport.lane import Lane
from incus_actors.transport.options import LaneOptions

KIND_ACTOR = 2
HANDED_OVER_MAX = 64  #: Raft messages on their way from the consensus thread; more are dropped (Raft repairs that)

BULK_OPTIONS = LaneOptions("bulk", BULK_MAX, silent_ms=20_000, rest_ms=8_000)

_REASONS = {"": "", "down": "remote_down", "full": "remote_full", "too_large": "too_large"}


class BulkListener(Protocol):
    """What the owner of the lane is told, on the main loop."""

    def on_actor_frame(self, member: MemberId, frame: ActorFrame) -> None:
        """A frame that this member sent."""

    def on_link_up(self, member: MemberId) -> None:
        """Both directions work; again without a down: the link was remade and something may have been lost."""

    def on_link_down(self, member: MemberId, evidence: str) -> None:
        """The member can't be reached any more."""


class BulkLane(Lane):
    """See the module. `deliver_raft` takes Raft envelopes that came in, on the main loop, and must not block: give it
    `ControlLane.receive_bulk`."""

    def __init__(
        self,
        keys: CurveKeys,
        bind_host: str | None,
        port: int = 0,
        *,
        deliver_raft: Callable[[Envelope], None] | None = None,
        options: LaneOptions = BULK_OPTIONS,
    ) -> None:
        self.deliver_raft = deliver_raft
        super().__init__(keys, bind_host, port, options, lambda address: address.bulk_port)
        self._limit = options.max_bytes
        self._listener: BulkListener | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._handed_over = 0

    async def start(self, listener: BulkListener) -> None:
        """Bind and dial on the running loop. Raises OSError if the port is taken."""
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._mesh.start(*self._bind)

    def send_frame(self, member: MemberId, frame: ActorFrame) -> str:
        """Queue an actor frame. Returns "", "remote_down", "remote_full" or "too_large"."""
        return _REASONS[self._mesh.send(member, KIND_ACTOR, encode_frame(frame))]

    def send_raft(self, envelope: Envelope) -> None:
        """Queue a Raft envelope, dropped and counted if there is no room. Call it from the consensus thread."""
        loop = self._loop
        if loop is None or loop.is_closed() or self._handed_over >= HANDED_OVER_MAX:
            self._mesh.tally.add("raft_dropped")
            return
        self._handed_over += 1
        loop.call_soon_threadsafe(self._send_raft, envelope)

    def _send_raft(self, envelope: Envelope) -> None:
        self._handed_over -= 1
        if self._loop is not None:
            self._mesh.send(envelope.destination, KIND_RAFT, encode(envelope))

    async def close(self) -> None:
        """Release sockets without lingering."""
        self._listener = None
        self._loop = None
        await self._mesh.close()

    # -- MeshListener ----------------------------------------------------------------------------------------------

    def on_frame(self, member: int, kind: int, data: bytes) -> None:
        """See MeshListener."""
        if kind == KIND_RAFT:
            envelope = checked_envelope(member, data, self._limit, self._mesh.tally)
            if envelope is not None and self.deliver_raft is not None:
                self.deliver_raft(envelope)
        elif kind == KIND_ACTOR:
            try:
                frame = decode_frame(data)
            except CodecError as error:
                self._mesh.tally.note("malformed", f"member {member}: {error}")
                return
            if self._listener is not None:
                self._listener.on_actor_frame(member, frame)
        else:
            self._mesh.tally.note("unknown_kind", f"kind {kind} from member {member}")

    def on_up(self, member: int) -> None:
        """See MeshListener."""
        if self._listener is not None:
            self._listener.on_link_up(member)

    def on_down(self, member: int, evidence: str) -> None:
        """See MeshListener."""
        if self._listener is not None:
            self._listener.on_link_down(member, evidence)
