"""What the leader tells everybody of everybody, so that members need not all tell each other.

Owns which member knows what: a beat is passed on only to those who don't have what it says. Used by heartbeat_actor.py on the
member that leads. Must never pass on what another leader has told, as if it had been heard here.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator

from incus_actors.actors.cluster.heartbeat import Beat, HeartbeatTable, MembershipView

PUNCTUAL = 1.5  #: beats may come so many intervals apart
SLACK_S = 0.1


class MembershipViews:
    """The views of one daemon. Each member says with its beat which of them it has (`Beat.known`)."""

    def __init__(self, table: HeartbeatTable) -> None:
        self._table = table
        #: Never a number of the daemon that ran here before: what was known of that one is old.
        self._first = self._number = secrets.randbits(48) + 1
        self._said: dict[int, tuple[object, ...]] = {}
        self._changed: dict[int, int] = {}  #: member: the number of the first view with what it says now

    def is_news(self, beat: Beat) -> bool:
        """Return whether a member says something that others wait for."""
        said = self._said.get(beat.member_id)
        return said is None or said[0] != _facts(beat)

    def make(
        self, own: Beat, members: Iterable[int], own_id: int, interval_s: float
    ) -> Iterator[tuple[int, MembershipView]]:
        """Give each of `members` its view. `own`: what we say of ourselves; `interval_s`: how often others do."""
        self._number += 1
        beats = {member: health.beat for member, health in self._table.view().items() if health.beat is not None}
        for member, beat in beats.items():
            says = (_facts(beat), _load(beat))
            if self._said.get(member) != says:
                self._said[member], self._changed[member] = says, self._number
        for gone in self._said.keys() - beats.keys():
            del self._said[gone], self._changed[gone]
        ages_ms = tuple((member, self._age_ms(member, own_id, interval_s)) for member in beats)
        views: dict[int, MembershipView] = {}
        for member in members:
            known = beats[member].known if member in beats else 0
            since = known if self._first < known < self._number else 0
            if since not in views:
                news = (beat for other, beat in beats.items() if self._changed[other] > since)
                views[since] = MembershipView(self._number, ages_ms, (own, *news))
            yield member, views[since]

    def _age_ms(self, member: int, own_id: int, interval_s: float) -> int:
        age_s = self._table.sighting(member, own_id).age_s
        return 0 if age_s <= PUNCTUAL * interval_s + SLACK_S else int(age_s * 1000)


def _facts(beat: Beat) -> tuple[object, ...]:
    return (
        beat.incarnation,
        beat.version,
        beat.schema,
        beat.api_extensions,
        beat.total_ram,
        beat.leader,
        beat.disk_full,
        beat.instance_types,
        beat.hooks,
        beat.relays,
    )


def _load(beat: Beat) -> tuple[object, ...]:
    """What may change all the time, and can wait for the next view; load and memory so coarse that they are told when it matters."""
    free = 16 * beat.available_ram // max(1, beat.total_ram)
    return round(beat.load[0]), free, beat.instances, beat.exposed
