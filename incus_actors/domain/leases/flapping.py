"""Members that are lost again and again (docs/ha.md 5).

Owns what one leader remembers of losses; pure, and the next leader begins anew. Must never bear on safety: it only says whom to avoid.
"""

from __future__ import annotations

from collections import deque
from typing import Final

LOSSES: Final = 3
WITHIN_S: Final = 600.0
AVOIDED_S: Final = 1800.0


class Flapping:
    """Times are seconds of one monotonic clock."""

    def __init__(self) -> None:
        self._lost_s: dict[int, deque[float]] = {}
        self._until_s: dict[int, float] = {}

    def lost(self, member: int, now_s: float) -> None:
        """Note that a member's instances have been given to others."""
        times = self._lost_s.setdefault(member, deque(maxlen=LOSSES))
        times.append(now_s)
        if len(times) == LOSSES and now_s - times[0] <= WITHIN_S:
            self._until_s[member] = now_s + AVOIDED_S

    def members(self, now_s: float) -> set[int]:
        """Return those that are to be avoided now."""
        return {member for member, until_s in self._until_s.items() if now_s < until_s}
