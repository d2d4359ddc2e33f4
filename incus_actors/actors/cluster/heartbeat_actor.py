"""Says how this member is, and hears how the others are: one message a second to the leader, and one back.

Owns who is told what. The leader tells everybody of everybody (membership_view.py). Whoever doesn't hear it, or follows nobody,
says so and is told by each member itself; so are members of releases that don't know the leader's views. Must never keep anybody
from being heard because of what another one says: a member's own word counts if it is younger.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence

import msgspec

from incus_actors.actors.cluster.heartbeat import Beat, Farewell, HeartbeatTable, MembershipView
from incus_actors.actors.cluster.host_facts import NO_FACTS, HostFacts, read_host_facts
from incus_actors.actors.cluster.membership_view import MembershipViews
from incus_actors.actors.runtime.actor import Actor
from incus_actors.clock import raw_ms

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
LEAST_S = 0.25  #: between two beats, however soon a silent member counts as offline
HOST_S = 10.0  #: how often load and memory are read
SOON_S = 0.1  #: what has changed at one member is passed on with what changes at others in this time
PATIENCE = 2.5  #: intervals without a word: something is wrong with the way
EARLY, ANSWER, LATE = (
    0.9,
    0.5,
    1.4,
)  #: parts of an interval: a tick may come early, and who answers the leader needs none
PATH = "heartbeat"


class SayFarewell(msgspec.Struct, frozen=True):
    """This member stops: tell all others. Answered when that has left."""


class Tick(msgspec.Struct, frozen=True):
    """A beat may be due. `extra`: between two regular ones."""

    extra: bool = False


class PassOn(msgspec.Struct, frozen=True):
    """A member has said something new: the others are to hear of it now."""


class LinkUp(msgspec.Struct, frozen=True):
    """The way to a member is there (again): it shall hear of us now, not with the next beat."""

    member_id: int


class OwnFacts(msgspec.Struct, frozen=True):
    """What HeartbeatActor can't read from /proc."""

    member_id: int
    applied: int
    instances: int
    running: int
    leader: int = 0
    disk_full: bool = False
    instance_types: tuple[str, ...] = ("container",)
    hooks: tuple[tuple[str, str, int, bool], ...] = ()
    exposed: tuple[tuple[int, int, int], ...] = ()
    stuck: tuple[tuple[int, int], ...] = ()
    confirmed: tuple[tuple[int, int, str], ...] = ()


class HeartbeatActor(Actor):
    """One per member, path "heartbeat".

    `peers()`: ids of all members of the configuration; `own()`: our numbers; both cheap. `version`: (software,
    schema, api_extensions); `threshold_s()`: after how much silence a member counts as offline.
    """

    mailbox_limit = 512

    def __init__(
        self,
        table: HeartbeatTable,
        *,
        peers: Callable[[], Iterable[int]],
        own: Callable[[], OwnFacts],
        version: tuple[str, int, int],
        incarnation: int,
        host: Callable[[], HostFacts] = read_host_facts,
        interval_s: float = INTERVAL_S,
        threshold_s: Callable[[], float] = lambda: float("inf"),
    ) -> None:
        self._table = table
        self._peers = peers
        self._own = own
        self._version = version
        self._incarnation = incarnation
        self._host = host
        self._interval_s = interval_s
        self._threshold_s = threshold_s
        self._views = MembershipViews(table)
        self._told_at_s = -math.inf
        self._host_facts = NO_FACTS
        self._host_at_s = 0.0
        self._due_s = interval_s  #: between two beats now
        self._extra = self._passing_on = self._leaving = False
        self._leader = 0
        self._leader_at_s = -math.inf  #: when it was heard, or became it
        self._known = 0  #: the number of its last view
        self._asked_at_s: dict[int, float] = {}  #: who is alone, and when he said so

    async def started(self) -> None:
        """Begin to tick."""
        self.context.tell_every(self._interval_s, Tick())
        self._tick()

    async def receive(self, message: object) -> object:
        """Take what others say, or a tick."""
        match message:
            case Beat():
                # A member speaks for itself; of others only the leader tells.
                if message.member_id == self.context.sender_member:
                    self._heard(message)
            case MembershipView():
                self._learn(message, self.context.sender_member)
            case Farewell():
                if message.member_id == self.context.sender_member:
                    self._table.farewell(message)
            case SayFarewell():
                self._say_farewell()
            case LinkUp(member_id=member_id):
                self._tell(self._own(), [member_id])
            case Tick(extra=extra):
                self._extra = self._extra and not extra
                self._tick()
            case PassOn():
                self._passing_on = False
                self._tell_all()
            case _:
                return self.unhandled(message)
        return None

    # -- hearing --------------------------------------------------------------------------------------------------

    def _heard(self, beat: Beat) -> None:
        now, own = time.monotonic(), self.context.system.member_id()
        news = self._leader == own and self._views.is_news(beat)
        self._table.record(beat, own)
        if beat.alone:
            before, self._asked_at_s[beat.member_id] = self._asked_at_s.get(beat.member_id, -math.inf), now
            if now - before > PATIENCE * self._due_s and not self._leaving:
                self._tell(self._own(), [beat.member_id])
        if news and not self._passing_on:
            self._passing_on = True
            self.context.tell_after(SOON_S, PassOn())

    def _learn(self, view: MembershipView, sender: int) -> None:
        if sender != self._leader:
            self._follow(self._own().leader)
        if sender == self._leader != self.context.system.member_id():
            self._leader_at_s, self._known = time.monotonic(), view.number
            self._table.learn(view, sender, self.context.system.member_id())
            if self._leader_at_s - self._told_at_s >= ANSWER * self._due_s:
                self._tell_all()  # we are awake, and the leader hears all of us at once

    def _follow(self, leader: int) -> None:
        if leader != self._leader:
            self._leader, self._leader_at_s, self._known = leader, time.monotonic(), 0

    # -- telling --------------------------------------------------------------------------------------------------

    def _say_farewell(self) -> None:
        self._leaving = True
        own = self._own().member_id
        for peer in self._peers():
            if peer != own:
                self.context.system.ref(PATH, member=peer).tell(Farewell(own, self._incarnation))

    def _tick(self) -> None:
        """Four beats within the threshold, so that one that is late makes nobody offline."""
        self._due_s = min(self._interval_s, max(self._threshold_s() / 4, LEAST_S))
        if self._due_s < self._interval_s and not self._extra:
            self._extra = True
            self.context.tell_after(self._due_s, Tick(extra=True))
        now = time.monotonic()
        answers = now - self._leader_at_s < self._due_s and self._leader != self.context.system.member_id()
        if now - self._told_at_s >= (LATE if answers else EARLY) * self._due_s:
            self._tell_all()

    def _tell_all(self) -> None:
        if self._leaving:
            return
        self._told_at_s = time.monotonic()
        own = self._own()
        peers = [peer for peer in self._peers() if peer != own.member_id]
        self._table.forget(peers)
        for peer in peers:
            self._table.watch(peer)
        self._follow(own.leader)
        if own.leader == own.member_id:
            relaying = {peer for peer in peers if self._relays(peer)}
            self._tell(own, [peer for peer in peers if peer not in relaying])
            self._tell_views(own, sorted(relaying))
        else:
            alone = not own.leader or self._told_at_s - self._leader_at_s > PATIENCE * self._due_s
            self._tell(own, [peer for peer in peers if alone or self._wants_word(peer, own)], alone=alone)

    def _relays(self, peer: int) -> bool:
        beat = self._table.last_beat(peer)
        return beat is not None and beat.relays

    def _wants_word(self, peer: int, own: OwnFacts) -> bool:
        """Whether a member hears of us from nobody else; or it is silent, and a word on the way shows whether the link stands."""
        if peer == own.leader or not self._relays(peer):
            return True
        patience_s = PATIENCE * self._due_s
        silent_s = self._table.sighting(peer, own.member_id).age_s
        return (
            self._told_at_s - self._asked_at_s.get(peer, -patience_s) < patience_s
            or patience_s < silent_s < 4 * patience_s
        )

    def _read_host(self) -> HostFacts:
        """Return the readings, or those of before while there can't be any: a beat matters more than what it says."""
        now = time.monotonic()
        if self._host_facts is NO_FACTS or now - self._host_at_s >= HOST_S:
            self._host_at_s = now
            try:
                self._host_facts = self._host()
            except OSError as error:
                log.warning("this host's load and memory can't be read: %s", error)
        return self._host_facts

    def _tell(self, own: OwnFacts, peers: Sequence[int], *, alone: bool = False) -> None:
        if peers:
            beat = self._beat(own, peers, alone=alone)
            for peer in peers:
                self.context.system.ref(PATH, member=peer).tell(beat)

    def _tell_views(self, own: OwnFacts, peers: Sequence[int]) -> None:
        if peers:
            beat = self._beat(own, (), alone=False)
            for peer, view in self._views.make(beat, peers, own.member_id, self._due_s):
                self.context.system.ref(PATH, member=peer).tell(view)

    def _beat(self, own: OwnFacts, peers: Sequence[int], *, alone: bool) -> Beat:
        host = self._read_host()
        software, schema, api_extensions = self._version
        return Beat(
            member_id=own.member_id,
            incarnation=self._incarnation,
            sent_us=int(time.monotonic() * 1e6),
            wall_us=time.time_ns() // 1000,
            applied=own.applied,
            version=software,
            schema=schema,
            api_extensions=api_extensions,
            uptime_s=host.uptime_s,
            load=host.load,
            total_ram=host.total_ram,
            available_ram=host.available_ram,
            instances=own.instances,
            running=own.running,
            echoes=self._table.echoes(peers),
            leader=own.leader,
            disk_full=own.disk_full,
            instance_types=own.instance_types,
            hooks=own.hooks,
            raw_us=raw_ms() * 1000,
            exposed=own.exposed,
            cpus=host.cpus,
            relays=True,
            alone=alone,
            known=self._known,
            stuck=own.stuck,
            confirmed=own.confirmed,
        )
