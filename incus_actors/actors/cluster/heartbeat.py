"""Liveness, load and clock skew of the members, as far as it has come to this one.

Owns HeartbeatTable (who was heard when), and what travels: a member's beat, and the leader's view of all members.
heartbeat_actor.py tells and listens; services read the table for `cluster list` and placement. Must never decide anything
from another machine's clock, nor about Raft: an offline member here is a display and a placement rule, elections have
their own timers (docs/design.md D7).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable

import msgspec

from incus_actors.actors.runtime.messages import remote_message
from incus_actors.clock import raw_ms
from incus_actors.domain.leases.rates import Rate
from incus_actors.domain.members import Sighting

JUST_BEGUN_S = 3.0  #: by then every member has been heard that can be
GONE_S = 10.0  #: a daemon that says nothing for so long does nothing for anybody
HISTORY = 64  #: arrival intervals kept per member


@remote_message("heartbeat.beat")
class Beat(msgspec.Struct, frozen=True, array_like=True):
    """What a member says of itself once a second, to the leader.

    `echoes`: for each member heard of lately (id, its `sent_us`, how long ago that came, in µs), so that it can
    compute round trip and skew. Times in µs; `sent_us` is monotonic and only ever compared with itself.
    """

    member_id: int
    incarnation: int  #: a new number for each start of the daemon
    sent_us: int
    wall_us: int
    applied: int
    version: str
    schema: int
    api_extensions: int
    uptime_s: int
    load: tuple[float, float, float]
    total_ram: int
    available_ram: int
    instances: int
    running: int  #: the same as `instances`, and nobody reads it: it keeps its place on the wire
    echoes: tuple[tuple[int, int, int], ...] = ()
    leader: int = 0  #: whom it follows (itself if it leads)
    disk_full: bool = False  #: its database waits for disk space
    instance_types: tuple[str, ...] = ("container",)  #: what it can run
    hooks: tuple[tuple[str, str, int, bool], ...] = ()  #: of scripts that are connected to it (gateway/hooks.py)
    raw_us: int = 0  #: on the clock that leases are measured with
    exposed: tuple[tuple[int, int, int], ...] = ()  #: (instance, who has a copy of it, what that lacks in ms)
    cpus: int = 0
    relays: bool = False  #: it hears of others from the leader; releases before this field hear each by itself
    alone: bool = False  #: it does not hear its leader: everybody is to tell it himself
    known: int = 0  #: the number of the last MembershipView that has come from its leader
    stuck: tuple[tuple[int, int], ...] = ()  #: (instance, who is to have a copy of it, and takes none)
    confirmed: tuple[tuple[int, int, str], ...] = ()  #: (instance, who has a copy, the newest generation on his disk)


@remote_message("heartbeat.view")
class MembershipView(msgspec.Struct, frozen=True, array_like=True):
    """What the leader has heard of all members. `ages_ms`: of each, for how long nothing has come from it; 0 if it was
    punctual. `beats`: the leader's own, and those that say something else than what the receiver knows."""

    number: int
    ages_ms: tuple[tuple[int, int], ...]
    beats: tuple[Beat, ...]


@remote_message("heartbeat.farewell")
class Farewell(msgspec.Struct, frozen=True, array_like=True):
    """A member stops as planned. What its daemon (`incarnation`) says afterwards is old."""

    member_id: int
    incarnation: int


class MemberLiveness(msgspec.Struct):
    """What is known of one member. Ages count from `seen_at_s`, on our monotonic clock."""

    member_id: int
    seen_at_s: float
    seen_wall_ns: int
    beat: Beat | None = None
    intervals_s: deque[float] = msgspec.field(default_factory=lambda: deque(maxlen=HISTORY))
    round_trip_ms: float | None = None
    skew_ms: float | None = None  #: its wall clock minus ours
    restarts: int = 0  #: how often its daemon was seen to have started anew
    stopped: int = 0  #: the incarnation that said goodbye, as long as no other is heard
    clock: Rate = msgspec.field(default_factory=Rate)

    def says(self, beat: Beat) -> None:
        """Take over what the member says of itself; another incarnation is another daemon."""
        if self.beat is not None and self.beat.incarnation != beat.incarnation:
            self.restarts += 1
            self.clock = Rate()
        self.beat, self.stopped = beat, 0


class HeartbeatTable:
    """Shared by the actor, which writes it, and by services, which read it; all on the main loop."""

    def __init__(
        self,
        *,
        monotonic_s: Callable[[], float] = time.monotonic,
        wall_ns: Callable[[], int] = time.time_ns,
        raw_ms: Callable[[], int] = raw_ms,
    ) -> None:
        self._raw_ms = raw_ms
        self._monotonic_s = monotonic_s
        self._wall_ns = wall_ns
        self._born = (monotonic_s(), wall_ns())
        self._members: dict[int, MemberLiveness] = {}

    def record(self, beat: Beat, own_id: int) -> MemberLiveness:
        """Take a beat in; returns what is now known of its sender."""
        now = self._monotonic_s()
        wall_ns = self._wall_ns()
        health = self._members.get(beat.member_id)
        if health is not None and health.stopped == beat.incarnation:
            return health
        if health is None:
            health = self._members[beat.member_id] = MemberLiveness(beat.member_id, now, wall_ns)
        else:
            health.intervals_s.append(now - health.seen_at_s)
        health.seen_at_s, health.seen_wall_ns = now, wall_ns
        health.says(beat)
        if beat.raw_us:
            health.clock.heard(self._raw_ms() / 1000, beat.raw_us / 1e6)
        for member_id, sent_us, held_us in beat.echoes:
            if member_id == own_id:
                self._measure(health, beat, sent_us, held_us, now, wall_ns)
        return health

    def learn(self, view: MembershipView, leader: int, own_id: int) -> None:
        """Take in what `leader` has heard of the others. What a member has told us itself counts if it is younger."""
        now, wall_ns = self._monotonic_s(), self._wall_ns()
        for beat in view.beats:
            if beat.member_id == leader:
                self.record(beat, own_id)
            elif beat.member_id != own_id:
                self._believe(beat)
        for member_id, age_ms in view.ages_ms:
            health = self._members.get(member_id)
            seen_at_s = now - age_ms / 1000
            if health is not None and not health.stopped and member_id != leader and seen_at_s > health.seen_at_s:
                health.seen_at_s, health.seen_wall_ns = seen_at_s, wall_ns - age_ms * 1_000_000

    def _believe(self, beat: Beat) -> None:
        self.watch(beat.member_id)
        health = self._members[beat.member_id]
        if health.stopped != beat.incarnation:
            health.says(beat)

    def farewell(self, message: Farewell) -> None:
        """A member has said that it stops: it is offline from now on, not only after a time of silence."""
        self.watch(message.member_id)
        health = self._members[message.member_id]
        health.seen_at_s, health.seen_wall_ns = self._monotonic_s(), self._wall_ns()
        health.stopped = message.incarnation

    def stopped(self, member_id: int) -> bool:
        """Return whether a member has said goodbye and has not been heard again."""
        health = self._members.get(member_id)
        return health is not None and health.stopped != 0

    def _measure(
        self, health: MemberLiveness, beat: Beat, sent_us: int, held_us: int, now_s: float, wall_ns: int
    ) -> None:
        round_trip_us = now_s * 1e6 - sent_us - held_us
        if not 0 <= round_trip_us < 60e6:  # an echo to a daemon that ran here before: another clock's zero
            return
        skew_us = beat.wall_us - (wall_ns / 1000 - round_trip_us / 2)
        health.round_trip_ms = round_trip_us / 1000
        health.skew_ms = skew_us / 1000

    def echoes(self, peer_ids: Iterable[int]) -> tuple[tuple[int, int, int], ...]:
        """Return what to echo to these members."""
        now = self._monotonic_s()
        return tuple(
            (health.member_id, health.beat.sent_us, int((now - health.seen_at_s) * 1e6))
            for health in (self._members.get(peer) for peer in peer_ids)
            if health is not None and health.beat is not None and now - health.seen_at_s < 30
        )

    def sighting(self, member_id: int, own_id: int) -> Sighting:
        """Return when `member_id` was last heard of. Never heard of: since this daemon runs, so that a start of
        ours doesn't make everyone offline at once."""
        if member_id == own_id:
            return Sighting(0.0, self._wall_ns())
        health = self._members.get(member_id)
        seen_at_s, seen_wall_ns = self._born if health is None else (health.seen_at_s, health.seen_wall_ns)
        return Sighting(max(0.0, self._monotonic_s() - seen_at_s), seen_wall_ns, self.stopped(member_id))

    def online(self, member_id: int, own_id: int, threshold_s: float) -> bool:
        """Return whether the member was heard of within the threshold; our own always is."""
        return self.sighting(member_id, own_id).online(threshold_s)

    def clock_rates(self) -> dict[int, float]:
        """Return by how much our clock runs faster than that of each other member that is heard of."""
        now = self._monotonic_s()
        heard = [health for health in self._members.values() if now - health.seen_at_s < GONE_S]
        return {health.member_id: health.clock.off for health in heard}

    def is_alive(self, daemon: str) -> bool:
        """Return whether the daemon with this incarnation was heard of lately. Who has just begun to listen believes it."""
        if self._monotonic_s() - self._born[0] < JUST_BEGUN_S:
            return True
        now = self._monotonic_s()
        return any(
            health.beat is not None
            and str(health.beat.incarnation) == daemon
            and not health.stopped
            and now - health.seen_at_s < GONE_S
            for health in self._members.values()
        )

    def last_beat(self, member_id: int) -> Beat | None:
        """Return what a member has said last of itself."""
        health = self._members.get(member_id)
        return None if health is None else health.beat

    def exposed(self, member_id: int) -> list[tuple[int, int, int]]:
        """Return (instance, who has a copy, what that lacks at most in ms) of a member's instances: what it has said last, and the time
        since then. A member that is silent may only be cut off, or have lost its daemon, while its instances go on writing."""
        health = self._members.get(member_id)
        if health is None or health.beat is None:
            return []
        silent_ms = int((self._monotonic_s() - health.seen_at_s) * 1000)
        return [(instance_id, holder, age_ms + silent_ms) for instance_id, holder, age_ms in health.beat.exposed]

    def confirmed(self, owner: int) -> dict[tuple[int, int], str]:
        """Return (instance, member) → the newest generation that the member has confirmed to its owner, by what that one has said last."""
        beat = self.last_beat(owner)
        return {} if beat is None else {(instance_id, holder): name for instance_id, holder, name in beat.confirmed}

    def forget(self, keep: Iterable[int]) -> None:
        """Drop members that are no more."""
        kept = set(keep)
        for member_id in [m for m in self._members if m not in kept]:
            del self._members[member_id]

    def watch(self, member_id: int) -> None:
        """Begin to count the silence of a member that has just been added."""
        if member_id not in self._members:
            self._members[member_id] = MemberLiveness(member_id, self._monotonic_s(), self._wall_ns())

    def view(self) -> dict[int, MemberLiveness]:
        """Return what is known of each other member; not to be changed."""
        return dict(sorted(self._members.items()))
