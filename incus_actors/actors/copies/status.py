"""How the copies of this member's instances stand, for heartbeats, `ha status` and metrics.

Owns the forms in which others want it, each of which works out only what it tells; called by sender.py. Must change nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from incus_actors.actors.copies.kept import Kept
from incus_actors.clock import Moment

TAKEN: Final = "it has another volume with the name of one that is attached"


class CopyStatus:
    """All copies now: to be asked at once, before a chain changes. `now_ms`: the same moment by `raw_ms`."""

    def __init__(self, instances: Mapping[int, Kept], now: Moment, now_ms: int) -> None:
        self._instances, self._now, self._now_ms = instances, now, now_ms

    def report(self) -> list[list[object]]:
        """Return (instance, member, age in ms or -1, what keeps it from following) of every copy."""
        found: list[list[object]] = []
        for one, kept in self._instances.items():
            ages = kept.chain.ages(self._now)
            for member, follower in kept.chain.followers.items():
                problem = "" if kept.comes(member) else follower.problem or kept.problem
                found.append([one, member, ages.get(member, -1), problem])
            found += [[one, member, -1, TAKEN] for member in sorted(kept.taken)]
        return found

    def exposed(self) -> tuple[tuple[int, int, int], ...]:
        """Return (instance, member, age in ms) of every copy that is whole: others are to know it when this member is dead."""
        return tuple((one, *age) for one, kept in self._instances.items() for age in kept.chain.ages(self._now).items())

    def exposed_s(self) -> dict[int, float]:
        """Return for each instance with a copy what would be lost now, in seconds."""
        found: dict[int, float] = {}
        for instance_id, _, age_ms in self.exposed():
            found[instance_id] = min(age_ms / 1000, found.get(instance_id, float("inf")))
        return found

    def confirmed(self) -> tuple[tuple[int, int, str], ...]:
        """Return (instance, member, its newest generation) of every copy that has one."""
        return tuple(
            (one, member, follower.newest)
            for one, kept in self._instances.items()
            for member, follower in kept.chain.followers.items()
            if follower.newest
        )

    def stuck(self) -> tuple[tuple[int, int], ...]:
        """Return (instance, member) of every copy that the leader had better place elsewhere."""
        return tuple(
            (one, member)
            for one, kept in self._instances.items()
            for member in kept.chain.stuck(self._now_ms)
            if not kept.comes(member)
        )
