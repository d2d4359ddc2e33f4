"""How fast other machines' clocks run beside ours: leases rely on that being nearly the same (docs/ha.md 2, assumption A1).

Owns the measurement, out of what members say of their clocks once a second. Pure. Must never take a message that was late, or a machine that
slept, for a clock that runs wrong.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

WINDOW_S: Final = 20.0
WINDOWS: Final = 4  #: so that a minute lies between the first and the last
MOST: Final = 0.003  #: of difference; leases allow for 0.01


class Rate(Struct):
    """One member's clock. A message may be late, but never early: of each window the one that came fastest counts."""

    _windows: list[tuple[float, float]] = field(default_factory=list)  #: (when on our clock, ours - theirs), in s
    _began_s: float = 0.0
    off: float = 0.0  #: by how much our clock runs faster than that one, as a part; 0.0 until a minute has passed

    def heard(self, ours_s: float, theirs_s: float) -> None:
        """Its clock said `theirs_s` when a message left that came at `ours_s`."""
        apart_s = ours_s - theirs_s
        if not self._windows or ours_s - self._began_s >= WINDOW_S:
            self._began_s = ours_s
            self.off = self._measured()
            self._windows = [*self._windows[-WINDOWS + 1 :], (ours_s, apart_s)]
        elif apart_s < self._windows[-1][1]:
            self._windows[-1] = (ours_s, apart_s)

    def _measured(self) -> float:
        """Look at whole windows. A machine that sleeps, or is stopped, is behind once: only what goes on is a wrong rate."""
        if len(self._windows) < WINDOWS:
            return 0.0
        slopes = sorted(
            (after[1] - before[1]) / max(after[0] - before[0], 1.0)
            for before, after in zip(self._windows, self._windows[1:], strict=False)
        )
        first, last = self._windows[0], self._windows[-1]
        whole = (last[1] - first[1]) / (last[0] - first[0])
        usual = slopes[len(slopes) // 2]  # the median: WINDOWS is even
        return min(whole, usual, key=abs) if whole * usual > 0 else 0.0


class Comparison(Struct):
    """Ours with all others. Who is cut off knows no leader, and must not take its clock for right: it would bind what runs, and freeze it."""

    _leader: int = 0

    def differing(self, off: Mapping[int, float], leader: int) -> list[int]:
        """As `differing`; while nobody leads (0), by whoever did last."""
        self._leader = leader or self._leader
        return differing(off, self._leader)


def differing(off: Mapping[int, float], leader: int) -> list[int]:
    """Return the members by whose clocks ours is wrong: the leader, who counts our silence, or more than half of all."""
    apart = sorted(member for member, rate in off.items() if abs(rate) > MOST)
    return apart if leader in apart or 2 * len(apart) > len(off) else []
