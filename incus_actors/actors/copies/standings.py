"""How the copies of this member's instances stand, for heartbeats, `ha status` and metrics.

Owns one walk through all chains, and the forms in which others want its result; called by sender.py. Must change nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from incus_actors.actors.copies.kept import Kept
from incus_actors.clock import Moment

TAKEN: Final = "it has another volume with the name of one that is attached"


class Standing(NamedTuple):
    """One copy."""

    instance_id: int
    member: int
    age_ms: int | None = None  #: None while it is not whole
    newest: str = ""  #: the newest generation that the member has said to have on its disk
    problem: str = ""  #: what keeps it from following
    stuck: bool = False


class Standings:
    """All copies at one moment. `now_ms`: the same moment by `raw_ms`."""

    def __init__(self, instances: Mapping[int, Kept], now: Moment, now_ms: int) -> None:
        self._all = [copy for one, kept in instances.items() for copy in _of(one, kept, now, now_ms)]

    def report(self) -> list[list[object]]:
        """Return (instance, member, age in ms or -1, what keeps it from following) of every copy."""
        return [
            [one.instance_id, one.member, -1 if one.age_ms is None else one.age_ms, one.problem] for one in self._all
        ]

    def exposed(self) -> tuple[tuple[int, int, int], ...]:
        """Return (instance, member, age in ms) of every copy that is whole: others are to know it when this member is dead."""
        return tuple((one.instance_id, one.member, one.age_ms) for one in self._all if one.age_ms is not None)

    def exposed_s(self) -> dict[int, float]:
        """Return for each instance with a copy what would be lost now, in seconds."""
        found: dict[int, float] = {}
        for instance_id, _, age_ms in self.exposed():
            found[instance_id] = min(age_ms / 1000, found.get(instance_id, float("inf")))
        return found

    def confirmed(self) -> tuple[tuple[int, int, str], ...]:
        """Return (instance, member, its newest generation) of every copy that has one."""
        return tuple((one.instance_id, one.member, one.newest) for one in self._all if one.newest)

    def stuck(self) -> tuple[tuple[int, int], ...]:
        """Return (instance, member) of every copy that the leader had better place elsewhere."""
        return tuple((one.instance_id, one.member) for one in self._all if one.stuck)


def _of(instance_id: int, kept: Kept, now: Moment, now_ms: int) -> Iterator[Standing]:
    ages, stuck = kept.chain.ages(now), kept.chain.stuck(now_ms)
    for member, follower in kept.chain.followers.items():
        comes = kept.comes(member)
        problem = "" if comes else follower.problem or kept.problem
        yield Standing(instance_id, member, ages.get(member), follower.newest, problem, member in stuck and not comes)
    for member in sorted(kept.taken):
        yield Standing(instance_id, member, problem=TAKEN)
