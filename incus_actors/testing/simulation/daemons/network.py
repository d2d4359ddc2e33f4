"""The connections between daemons: both lanes, and the streams of volumes, as TCP and the transport's timeouts have them.

Owns what arrives when, and who hears that a link has come or gone. A short cut delays, a longer one loses what was on its way: then the link is
made anew, with or without having been called down (transport/evidence.py). Must never reorder what one connection carries.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Sequence
from itertools import combinations
from typing import TYPE_CHECKING, Any

from incus_actors.consensus.core.messages import Envelope
from incus_actors.consensus.core.types import Member
from incus_actors.drivers.storage.volume_frames import with_reason
from incus_actors.errors import ApiError, MemberError, MemberUnreachableError
from incus_actors.services.storage.streams import StreamRequest
from incus_actors.testing.simulation.daemons.loop import CURRENT
from incus_actors.transport.frames import ActorFrame

if TYPE_CHECKING:
    from incus_actors.testing.simulation.daemons.machine import Daemon, Machine
    from incus_actors.testing.simulation.daemons.world import World

BREAKS_S = 1.5  #: LaneOptions.unacknowledged_ms: the first direction is given up
DOWN_S = 5.0  #: LaneOptions.keepalive_s: by then the second one is, too
DIAL_S = (0.005, 0.4)
CONNECT_S, SILENT_S = 3.0, 10.0  #: of HTTPS


class Lane:
    """One daemon's control lane (consensus.lane.RaftLane) or bulk lane."""

    def __init__(self, daemon: Daemon) -> None:
        self.daemon = daemon
        self.listener: Any = None
        self.own_id = 0
        self.peers: dict[int, str] = {}
        self.up: dict[int, _Link] = {}
        self._network = daemon.machine.world.network

    async def start(self, listener: object) -> None:
        """Begin to dial."""
        self.listener = listener

    def set_peers(self, members: Iterable[Member], own_id: int) -> None:
        """Talk to these only."""
        self.own_id, self.peers = own_id, {one.id: one.address for one in members if one.id != own_id}
        self._network.look()

    def knows(self, other: Lane) -> bool:
        """Return whether it dials the other one, and lets it in."""
        return self.daemon.alive and self.peers.get(other.own_id) == other.daemon.machine.address

    def send(self, envelope: Envelope, *, bulk: bool = False) -> None:
        """Send it, or drop it."""
        if link := self.up.get(envelope.destination):
            link.send(self, "on_message", envelope)

    def send_frame(self, member: int, frame: ActorFrame) -> str:
        """Return why it is not sent."""
        link = self.up.get(member)
        return "" if link and link.send(self, "on_actor_frame", self.own_id, frame) else "remote_down"

    def links(self) -> frozenset[int]:
        """Return whose links stand."""
        return frozenset(member for member, link in self.up.items() if not link.broken)

    def refusing(self) -> frozenset[int]:
        """Return nobody."""
        return frozenset()

    def drain(self) -> None:
        """Nothing waits in sockets."""

    async def close(self) -> None:
        """Only a world that ends does so."""

    def tell(self, delay_s: float, method: str, *values: object) -> None:
        """Have its daemon hear something."""
        self.daemon.process.after(delay_s, getattr(self.listener, method), *values)


class _Link:
    """Between two lanes. `held`: what waits for the end of a silence, None while there is none."""

    def __init__(self, network: Network, one: Lane, other: Lane) -> None:
        self._network, self._rng = network, network.world.rng
        self.ends = {one: other, other: one}
        self.broken = True
        self.held: list[tuple[Lane, str, tuple[object, ...]]] | None = None
        self._timers: list[asyncio.TimerHandle] = []
        self._last_s = dict.fromkeys(self.ends, 0.0)

    def send(self, source: Lane, method: str, *values: object) -> bool:
        if self.broken:
            return False
        if self.held is not None:
            self.held.append((source, method, values))
            return True
        now_s = self._network.world.loop.time()
        at_s = self._last_s[source] = max(now_s + self._network.latency_s(), self._last_s[source] + 2e-6)
        self.ends[source].tell(at_s - now_s, method, *values)
        return True

    def become(self, state: str) -> None:
        """`state`: "open", "silent", or "refused"."""
        for timer in self._timers:
            timer.cancel()
        after, held, self.held = self._network.world.after, self.held or [], None
        if state == "silent":
            self.held = held
            self._timers = [after(BREAKS_S, self._break), after(self._rng.uniform(BREAKS_S, DOWN_S), self._down, "E1")]
        elif state == "refused":
            self._down("E2")
        elif self.broken:
            self._timers = [after(self._rng.uniform(*DIAL_S), self._up)]
        else:
            for source, method, values in held:
                self.send(source, method, *values)

    def _break(self) -> None:
        self.broken, self.held = True, []

    def _up(self) -> None:
        self.broken = False
        for lane, other in self.ends.items():
            lane.up[other.own_id] = self
            lane.tell(0, "on_link_up", other.own_id)

    def _down(self, evidence: str) -> None:
        self.broken = True
        now_s = self._network.world.loop.time()
        for lane, other in self.ends.items():
            if lane.up.get(other.own_id) is self:
                del lane.up[other.own_id]
                lane.tell(max(0, self._last_s[other] - now_s) + 0.001, "on_link_down", other.own_id, evidence)


class Network:
    """`cuts`: pairs of names, each as often as it is cut; `breaks`: how likely a stream is to at each frame; `breaks_at`: the next one with
    so many frames does at the last of them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.cuts: list[frozenset[str]] = []
        self.breaks, self.breaks_at = 0.0, 0
        self.readers: list[Daemon] = []  #: of streams that are open
        self._links: dict[tuple[Lane, Lane], tuple[_Link, str]] = {}

    def latency_s(self) -> float:
        """Return how long the next message takes."""
        return 0.0002 + self.world.rng.expovariate(3000)

    def reaches(self, one: Machine, other: Machine) -> bool:
        """Return whether packets pass, and somebody reads them."""
        return one.answers and other.answers and frozenset((one.name, other.name)) not in self.cuts

    def look(self) -> None:
        """Something has changed: cuts, daemons, or whom they know."""
        daemons = [one.daemon for one in self.world.machines if one.daemon.alive]
        for one, other in combinations(daemons, 2):
            for pair in ((one.control, other.control), (one.bulk, other.bulk)):
                if pair not in self._links and pair[0].knows(pair[1]) and pair[1].knows(pair[0]):
                    self._links[pair] = _Link(self, *pair), ""
        for pair, (link, before) in list(self._links.items()):
            state = "open" if pair[0].knows(pair[1]) and pair[1].knows(pair[0]) else "refused"
            if not self.reaches(pair[0].daemon.machine, pair[1].daemon.machine):
                state = "silent"
            if state != before:
                self._links[pair] = link, state
                link.become(state)
            if state == "refused":
                del self._links[pair]


class Streams:
    """gateway.volume_transfer.MemberVolumes: the stream is made in the other member's daemon."""

    def __init__(self, _forwarder: object) -> None:
        self._machine = CURRENT.get().machine
        self._network = self._machine.world.network

    def socket(self, member_id: int, name: str) -> Any:
        """No virtual machine moves here."""
        raise NotImplementedError

    @contextlib.asynccontextmanager
    async def departure(
        self, member_id: int, departure: str, forms: Sequence[str]
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open it. Raises MemberError."""
        source = self._machine.world.judge.machine_of(member_id)
        if source is None or not await self._passes(source, CONNECT_S) or not source.daemon.ready:
            raise MemberUnreachableError("The member can't be reached")
        daemon, pipe = source.daemon, asyncio.Queue[bytes | ApiError | None]()
        serving = daemon.process.begin(self._serve(daemon, StreamRequest(0, tuple(forms), departure=departure), pipe))
        reader = self._machine.daemon
        self._network.readers.append(reader)
        try:
            yield self._read(daemon, pipe)
        finally:
            self._network.readers.remove(reader)
            daemon.process.after(self._network.latency_s(), serving.cancel)

    async def _passes(self, other: Machine, patience_s: float) -> bool:
        await asyncio.sleep(self._network.latency_s())
        for _ in range(round(patience_s / 0.25)):
            if self._network.reaches(self._machine, other):
                return True
            await asyncio.sleep(0.25)
        return False

    async def _serve(self, daemon: Daemon, request: StreamRequest, pipe: asyncio.Queue[Any]) -> None:
        try:
            async with contextlib.aclosing(with_reason(daemon.parts.services.volumes.sender.open(request))) as frames:
                async for frame in frames:
                    pipe.put_nowait(frame)
        except ApiError as error:
            pipe.put_nowait(MemberError(f"The source failed: {error}"))
        pipe.put_nowait(None)

    async def _read(self, daemon: Daemon, pipe: asyncio.Queue[bytes | ApiError | None]) -> AsyncIterator[bytes]:
        network, number, lost = self._network, 0, MemberError("Lost the connection in the middle of a volume")
        while True:
            if not (network.reaches(self._machine, daemon.machine) or await self._passes(daemon.machine, SILENT_S)):
                raise lost
            if pipe.empty():
                if not daemon.alive:
                    raise lost
                await asyncio.sleep(0.01)
                continue
            frame, number = pipe.get_nowait(), number + 1
            if frame is None:
                return
            if isinstance(frame, ApiError):
                raise frame
            if number == network.breaks_at or network.world.rng.random() < network.breaks:
                network.breaks_at = 0
                raise lost
            yield frame
