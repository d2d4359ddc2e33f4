"""The lane between consensus runtimes of one process: calls from loop to loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable

from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.core.messages import Envelope
from incus_actors.consensus.core.types import Member
from incus_actors.consensus.lane import LaneListener


class Wires:
    """Who can talk to whom."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.lanes: dict[str, WireLane] = {}  #: transport address → lane
        self.systems: dict[str, ActorSystem] = {}
        self.cut: set[str] = set()  #: addresses from and to which nothing passes

    def lane(self, address: str) -> Callable[[], WireLane]:
        """Return what makes the lane of the runtime at `address`."""
        return lambda: WireLane(self, address)


class WireLane:
    """consensus.lane.RaftLane by calls from loop to loop."""

    def __init__(self, wires: Wires, address: str) -> None:
        self.wires = wires
        self.address = address
        self.peers: dict[int, str] = {}
        self.up: set[int] = set()
        self.own_id = 0
        self.listener: LaneListener | None = None
        self.loop: asyncio.AbstractEventLoop | None = None

    async def start(self, listener: LaneListener) -> None:
        self.listener, self.loop = listener, asyncio.get_running_loop()
        with self.wires.lock:
            self.wires.lanes[self.address] = self

    def set_peers(self, members: Iterable[Member], own_id: int) -> None:
        with self.wires.lock:
            self.own_id = own_id
            self.peers = {m.id: m.address for m in members if m.id != own_id}
            self.up &= set(self.peers)
            for lane in [self, *self.wires.lanes.values()]:
                lane.look()

    def look(self) -> None:
        """Tell the listener which links have come up or gone."""
        with self.wires.lock:
            for peer, address in self.peers.items():
                other = self.wires.lanes.get(address)
                works = (
                    other is not None
                    and self.own_id in other.peers
                    and not {self.address, address} & self.wires.cut
                    and self.wires.lanes.get(self.address) is self
                )
                if works and peer not in self.up:
                    self.up.add(peer)
                    self.tell("on_link_up", peer)
                elif not works and peer in self.up:
                    self.up.discard(peer)
                    self.tell("on_link_down", peer, "E2")

    def tell(self, method: str, *values: object) -> None:
        """Call the listener, in its own loop."""
        if self.listener is not None and self.loop is not None and not self.loop.is_closed():
            self.loop.call_soon_threadsafe(getattr(self.listener, method), *values)

    def send(self, envelope: Envelope, *, bulk: bool = False) -> None:
        with self.wires.lock:
            other = self.wires.lanes.get(self.peers.get(envelope.destination, ""))
            if other is None or {self.address, other.address} & self.wires.cut or self.own_id not in other.peers:
                return
            other.tell("on_message", envelope)

    def drain(self) -> None:
        """Nothing waits in sockets."""

    def refusing(self) -> frozenset[int]:
        return frozenset()

    def links(self) -> frozenset[int]:
        with self.wires.lock:
            return frozenset(self.up)

    async def close(self) -> None:
        with self.wires.lock:
            if self.wires.lanes.get(self.address) is self:
                del self.wires.lanes[self.address]
            self.listener, self.up = None, set()
            for lane in self.wires.lanes.values():
                lane.look()
