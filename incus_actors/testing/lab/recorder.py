"""A recorder outside of all members: what containers say of themselves while they run, and whether an instance ever ran twice.

Owns the script by which they speak, and the reading of their words. Every member of a lab has the same clock, so moments can be compared. A
life is what runs from one start of a container to its end, by whatever that comes. Must never take a life for a frozen one: who is frozen says
nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct, field

from incus_actors.domain.leases.holder import LIMIT_MS

MOUNTPOINT: Final = "/recorder"  #: where the directory is seen inside
#: As /etc/rc. Each life has a file outside: until when its disk had counted when it began, that it runs, and what it has counted on its disk.
RC: Final = f"""#!/bin/sh
read -r name < /etc/hostname
read -r life < /proc/sys/kernel/random/uuid
told={MOUNTPOINT}/$name.$life
echo "$life" > /life
echo "from $(tail -n 2 /counted 2>/dev/null | head -n 1)" >> "$told"
mkfifo /dev/ticks
(exec 9<>/dev/ticks
while read -r now _ < /proc/uptime; do echo "runs $now" >> "$told"; read -r -t 0.05 _ <&9; done) &
(exec 9<>/dev/ticks
while read -r now _ < /proc/uptime; do echo "$now $life" >> /counted && echo "counted $now" >> "$told"; read -r -t 0.05 _ <&9; done) &
"""
LOOK_S: Final = 0.5
PAUSE_S: Final = 0.5  #: who has not counted for ten of his steps was frozen


class Life(Struct):
    """What is known of one. `found_s`: until when the disk that it began with had counted, None for the first one; `counted_s`: when it has
    counted last on its own; `pauses`: from when to when it did not count in between."""

    instance: str
    name: str
    member: str = ""
    found_s: float | None = None
    first_s: float = 0.0
    last_s: float = 0.0
    counted_s: float = 0.0
    pauses: list[tuple[float, float]] = field(default_factory=list)

    def hear(self, line: str) -> None:
        """Take in what it says. Half a line is none: a disk may have been full."""
        match line.split():
            case ["from", moment, *_] if "." in moment:
                self.found_s = float(moment)
            case ["runs" | "counted" as word, moment] if "." in moment:
                now_s = float(moment)
                self.first_s, self.last_s = self.first_s or now_s, max(self.last_s, now_s)
                if word == "counted":
                    if self.counted_s and now_s - self.counted_s > PAUSE_S:
                        self.pauses.append((self.counted_s, now_s))
                    self.counted_s = now_s

    def unchanged_until_s(self, moment_s: float) -> float:
        """Return until when its disk stayed as it was at a moment: a copy that is made while it is frozen lacks nothing until the thaw."""
        return next((end_s for begin_s, end_s in self.pauses if begin_s - PAUSE_S <= moment_s < end_s), moment_s)


class Gap(NamedTuple):
    """A time in which nothing on a member could have frozen its instances: guard and daemon were killed together (docs/ha.md 9)."""

    member: str
    begin_s: float
    end_s: float


class Twice(NamedTuple):
    """Two lives of one instance ran at the same time: the older one still at `end_s`, the newer one since `begin_s`."""

    older: Life
    newer: Life
    begin_s: float
    end_s: float

    def __str__(self) -> str:
        return (
            f"{self.older.instance} ran twice for {self.end_s - self.begin_s:.2f} s: life {self.older.name[:8]} on {self.older.member} until "
            f"{self.end_s:.2f}, life {self.newer.name[:8]} on {self.newer.member} since {self.begin_s:.2f}"
        )


def _in_order(lives: Iterable[Life]) -> Mapping[str, list[Life]]:
    found: dict[str, list[Life]] = {}
    for life in sorted((life for life in lives if life.first_s), key=lambda life: life.first_s):
        found.setdefault(life.instance, []).append(life)
    return found


def ran_twice(lives: Iterable[Life], gaps: Sequence[Gap] = ()) -> list[Twice]:
    """Return where two lives of an instance ran at the same time, but for what happened in a gap of the older one's member."""
    found = []
    for those in _in_order(lives).values():
        longest = those[0]
        for life in those[1:]:
            if longest.last_s > life.first_s:
                twice = Twice(longest, life, life.first_s, min(longest.last_s, life.last_s))
                if not any(
                    g.member == longest.member and g.begin_s <= life.first_s <= longest.last_s <= g.end_s for g in gaps
                ):
                    found.append(twice)
            longest = max(longest, life, key=lambda one: one.last_s)
    return found


def losses_s(lives: Iterable[Life]) -> dict[str, float]:
    """Return life → for how long the life before it had counted, and what that had begun with, of which it found nothing on its disk. The time
    between two lives is nobody's loss."""
    found = {}
    for those in _in_order(lives).values():
        for before, life in pairwise(one for one in those if one.counted_s or one is those[-1]):
            known_s = life.found_s or those[0].first_s
            own_s = before.counted_s - max(before.first_s, before.unchanged_until_s(known_s))
            found[life.name] = max(0.0, own_s) + max(0.0, (before.found_s or known_s) - known_s)
    return found


def verdict(lives: Collection[Life], gaps: Sequence[Gap] = ()) -> list[str]:
    """Return what must never be: instances that ran twice, or lost more than the limit."""
    lost_s = losses_s(lives)
    return [str(twice) for twice in ran_twice(lives, gaps)] + [
        f"{life.instance} began on {life.member} at {life.first_s:.2f} without the last {lost_s[life.name]:.1f} s that it had counted"
        for life in lives
        if lost_s.get(life.name, 0.0) > LIMIT_MS / 1000
    ]


class Recorder(threading.Thread):
    """Reads what is said in a directory all the time. `member_of`: where an instance lives whose disk names this life; `gaps` grows meanwhile;
    `alarm` is told at once when an instance has run twice."""

    def __init__(self, directory: Path, member_of: Callable[[str, str], str], gaps: Sequence[Gap]) -> None:
        super().__init__(name="recorder", daemon=True)
        self.lives: dict[str, Life] = {}
        self.twice: list[Twice] = []
        self._directory = directory
        self._member_of = member_of
        self._gaps = gaps
        self._read: dict[Path, int] = {}
        self._stop_requested = threading.Event()
        self._looking = threading.Lock()

    def run(self) -> None:
        """Look until `finish`."""
        while not self._stop_requested.wait(LOOK_S):
            self.look()

    def finish(self) -> list[Life]:
        """Stop, and return all lives."""
        self._stop_requested.set()
        self.join()
        self.look()
        return list(self.lives.values())

    def look(self) -> None:
        """Read what is new."""
        with self._looking:
            for file in sorted(self._directory.iterdir()):
                instance, _, name = file.name.rpartition(".")
                life = self.lives.setdefault(name, Life(instance, name))
                with file.open("rb") as said:
                    said.seek(self._read.get(file, 0))
                    text, newline, _ = said.read().rpartition(b"\n")
                self._read[file] = self._read.get(file, 0) + len(text) + len(newline)
                for line in text.decode(errors="replace").splitlines():
                    life.hear(line)
                life.member = life.member or self._member_of(instance, name)
            self.twice = ran_twice(self.lives.values(), self._gaps)

    def running(self, since_s: float) -> dict[str, list[Life]]:
        """Return instance → its lives that have said something after a moment."""
        self.look()
        with self._looking:
            found: dict[str, list[Life]] = {}
            for life in self.lives.values():
                if life.last_s > since_s:
                    found.setdefault(life.instance, []).append(life)
            return found
