"""Which generations of an instance's volume there are, who has which, and what is to be sent next (docs/ha.md 6).

Owns their names, and Chain: what the owner of an instance knows of its copies. Pure; actors/copies/sender.py drives it. Must never count
what has not been confirmed, nor give up the last generation that two members have in common: without it everything would be sent again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from hashlib import sha256
from itertools import combinations
from typing import Final

from msgspec import Struct, field

from incus_actors.clock import Moment

AGAIN_MS: Final = 500
UNREACHED: Final = "it can't be reached"
STUCK_MS: Final = 60_000  #: a member that is there, and takes nothing for so long, is replaced
AGAIN_MAX_MS: Final = 60_000  #: until something is tried again that keeps failing


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:10]


def key_of(instance_id: int, created_at: str) -> str:
    """Return what begins the names of an instance's generations. Ids are used again, so they don't suffice."""
    return f"{instance_id}-{_digest(created_at)}"


def instance_of(key: str) -> int:
    """Return whose generations have names that begin like this, 0 if that isn't one of ours."""
    number = key.partition("-")[0]
    return int(number) if number.isdecimal() else 0


def snapshot_name(key: str, snapshot_id: int, created_at: str) -> str:
    """Return the name of the generation that is a snapshot of the user's."""
    return f"{key}@s{snapshot_id}-{_digest(created_at)}"


def volume_snapshot_name(key: str, volume: str, snapshot_id: int, created_at: str) -> str:
    """Return the same for a snapshot of an attached volume, by its key."""
    return f"{key}@v{volume}.{snapshot_id}-{_digest(created_at)}"


def volume_in(name: str) -> str:
    """Return the key of the attached volume of which a generation is a snapshot, "" for all others."""
    kind, dot, _ = name.partition("@")[2].partition(".")
    return kind[1:] if dot and kind.startswith("v") else ""


def of(key: str, names: Iterable[str]) -> list[str]:
    """Return those that belong to an instance."""
    return [name for name in names if name.startswith(f"{key}@")]


def position(name: str) -> tuple[int, int]:
    """Return (epoch, number) of a generation of the volume itself: later ones are greater. (-1, 0) for others."""
    epoch, _, rest = name.partition("@")[2].partition(".")
    number = rest.partition("-")[0]
    return (int(epoch), int(number)) if epoch.isdecimal() and number.isdecimal() else (-1, 0)


def newest(names: Iterable[str]) -> str:
    """Return the last of the volume's generations, "" if there is none."""
    found = max(names, key=position, default="")
    return found if position(found) >= (0, 0) else ""


def is_forgotten(confirmed: str, there: str) -> bool:
    """Return whether a member whose newest generation is `there` ("": none) has lost the one that it had `confirmed` ("": nothing is known):
    its disk has lied about a sync, or somebody has removed it. Nobody can tell what such a copy lacks."""
    another = bool(there) and there.partition("@")[0] != confirmed.partition("@")[0]  # ids are used again
    return not another and position(there) < position(confirmed)


class Part(Struct, frozen=True):
    """A generation that is to be sent as the difference to `before`, "" for all of it."""

    name: str
    before: str


class Follower(Struct):
    """A copy as its owner knows it. `placed`: the time in its row; `has`: which of our generations it has confirmed; `ask`: it must say so once
    more before anything is sent; `sending`: what is on its way; `whole`: what it has can't be built on."""

    placed: str
    has: frozenset[str] = frozenset()
    ask: bool = True
    seeding: bool = False  #: as its row says
    heard: bool = False  #: it has said so at least once
    sending: tuple[Part, ...] = ()
    failures: int = 0
    broken: int = 0  #: so often in a row something that was sent could not be used
    due_ms: int = 0
    whole: bool = False
    problem: str = ""
    failing_ms: int | None = None  #: since when it answers, and nothing comes of it

    @property
    def newest(self) -> str:
        """Its last generation of ours."""
        return newest(self.has)


class Chain(Struct, eq=False):
    """`tag` makes names different from those of another life of the daemon. `own`: generations that are here. `apart`: snapshots have nothing in
    common with the volume that would save sending it. `any_order`: a generation can be sent as its difference to a later one."""

    key: str
    epoch: int
    tag: str
    own: set[str]
    apart: bool = False
    any_order: bool = False
    followers: dict[int, Follower] = field(default_factory=dict)
    snapshots: Mapping[str, str] = field(default_factory=dict)  #: of the user: name → generation
    busy: bool = False
    anew: bool = False  #: there is to be another generation, whether anything was written or not
    _number: int = 0
    _attached: frozenset[str] = frozenset()
    _found: frozenset[str] = frozenset()  #: what was here at first: who has not said yet what it has may have that
    #: Generation → until when the volume is known to have been like it
    _alike: dict[str, Moment] = field(default_factory=dict)
    _needs: dict[str, frozenset[str]] = field(default_factory=dict)  #: generation → the snapshots that there were

    def __post_init__(self) -> None:
        """Go on behind what there is."""
        self._found = frozenset(self.own)
        self._number = max((number for epoch, number in map(position, self.own) if epoch == self.epoch), default=0)

    @property
    def last(self) -> str:
        """The newest generation here."""
        return newest(self.own)

    # --- rows -----------------------------------------------------------------------------------------------

    def assign(self, rows: Mapping[int, tuple[str, str]]) -> None:
        """Take in who is to have copies: member → (state, since). A new one is empty, whatever was there before."""
        for member in [member for member in self.followers if member not in rows]:
            del self.followers[member]
        for member, (state, since) in rows.items():
            known = self.followers.get(member)
            if known is None or (state == "seeding" and since != known.placed):
                self.followers[member] = Follower(since)
                if state != "seeding":  # as a member that has got a new id: it has some of these
                    self._found = frozenset(self.own)
            else:
                known.placed = since
            self.followers[member].seeding = state == "seeding"

    # --- the volume -----------------------------------------------------------------------------------------

    def accompany(self, volumes: Iterable[str]) -> None:
        """These volumes are attached now, by their keys. What has none of a new one is no copy any more."""
        now = frozenset(volumes)
        self.anew |= now != self._attached  # also what is attached no more holds its room until then
        if now - self._attached:
            self._alike.clear()
        self._attached = now

    def needs_more(self) -> None:
        """The instance needs something of a member that it didn't: no copy counts before its member has been asked, and taken another generation."""
        self._alike.clear()
        self.anew = True
        for follower in self.followers.values():
            follower.ask = True

    def next_name(self) -> str:
        """Return a name that no generation has had."""
        self._number += 1
        return f"{self.key}@{self.epoch}.{self._number}-{self.tag}"

    @property
    def unkept(self) -> dict[str, str]:
        """The snapshots that are no generations yet."""
        return {snapshot: name for snapshot, name in self.snapshots.items() if name not in self.own}

    def captured(self, name: str, at: Moment) -> None:
        """A new generation has what was written before `at`, and all snapshots."""
        kept = frozenset(self.snapshots.values())
        self.own |= {name, *kept}
        self._needs[name] = kept
        self.anew = False
        self._alike[name] = at
        self.busy = True

    def unchanged(self, at: Moment) -> None:
        """The volume was still like the newest generation at `at`."""
        self._alike[self.last] = at
        self.busy = False

    def left(self, there: Iterable[str]) -> None:
        """Only these are here any more: what else others have is nothing to build on."""
        self.dropped(self.own - set(there))
        for follower in self.followers.values():
            follower.has &= self.own

    # --- copies ---------------------------------------------------------------------------------------------

    def told(self, member: int, names: Iterable[str]) -> None:
        """A member has said what it has."""
        follower = self.followers.get(member)
        if follower is not None:
            follower.has, follower.ask, follower.heard = frozenset(names) & self.own, False, True
            if follower.problem == UNREACHED or not self.pending(member):
                follower.problem, follower.failing_ms = "", None

    def pending(self, member: int) -> tuple[Part, ...]:
        """Return what a member lacks, in the order in which it needs it: each part builds on the one before."""
        follower = self.followers[member]
        has = frozenset(name for name in follower.has if not (follower.whole or volume_in(name)))
        own = [name for name in self.snapshots.values() if not volume_in(name)]
        kept = [name for name in own if name in has]  # in the order of their making
        before, parts = newest(has) or (kept[-1] if kept else min(has, default="")), []
        lacking = [name for name in own if name in self.own and name not in has]
        if self.any_order and (follower.seeding or not follower.newest):
            lacking += self._between(follower.newest)
        if self.last and self.last not in has:
            lacking.append(self.last)
        for name in lacking:
            if self.apart:
                parts.append(Part(name, newest(has) if name == self.last else ""))
                continue
            parts.append(Part(name, before))
            before = name
        known = frozenset[str]() if follower.whole else follower.has
        others = [name for name in self.snapshots.values() if volume_in(name) and name in self.own - known]
        return (*parts, *(Part(name, self.last) for name in others))  # by then it has the volumes themselves

    def _between(self, had: str) -> list[str]:
        """Return the generations that are kept for others, behind `had` and before the last. With them a first copy can send anybody a difference."""
        kept = self._wanted() & self.own - {self.last}
        return sorted((name for name in kept if position(name) > position(had)), key=position)

    def base_of(self, member: int) -> str:
        """Return the generation whose attached volumes a member can build on, "" for none."""
        follower = self.followers.get(member)
        return "" if follower is None or follower.whole else follower.newest

    def _wanted(self) -> set[str]:
        wanted = {self.last, *self.snapshots.values()}
        for follower in self.followers.values():
            wanted |= {follower.newest, *(name for part in follower.sending for name in (part.name, part.before))}
        wanted |= {newest(one.has & other.has) for one, other in combinations(self.followers.values(), 2)}
        if not all(follower.heard for follower in self.followers.values()):
            wanted |= self._found
        return wanted - {""}

    def kept_by(self, member: int) -> list[str]:
        """Return what a member is to keep of what it has; all else may go."""
        return sorted(self.followers[member].has & self._wanted())

    def let_go(self, member: int) -> list[str]:
        """Return `kept_by`, which the member is about to be told. A snapshot that it may remove no longer counts as there: one that is only
        being renamed is wanted again a moment later."""
        follower, keep = self.followers[member], self.kept_by(member)
        gone = {name for name in follower.has.difference(keep) if not newest([name])}
        follower.has -= gone
        self._needs = {name: needs - gone for name, needs in self._needs.items()}
        return keep

    def surplus(self) -> list[str]:
        """Return what nobody needs here any more."""
        return sorted(self.own - self._wanted())

    def dropped(self, names: Collection[str]) -> None:
        """These are gone here."""
        self.own -= set(names)
        for table in (self._alike, self._needs):
            for name in names:
                table.pop(name, None)

    def confirmed(self, member: int, answers: Sequence[str], now_ms: int) -> None:
        """A member has answered what was sent, "" for each part that is on its disk. What follows a part that is not counts for nothing."""
        follower = self.followers.get(member)
        if follower is None:
            return
        parts, problem = follower.sending, ""
        for part, answer in zip(parts, (*answers, *("It has not come",) * len(parts)), strict=False):
            problem = answer
            if problem:
                break
            follower.has |= {part.name} & self.own
        if problem:
            self.failed(member, problem, now_ms)
            follower.broken += 1
            # To ask has not helped. Who only was away, or not ready, still has what he had
            follower.whole = follower.broken % 3 == 2
        else:
            follower.sending, follower.failures, follower.broken = (), 0, 0
            follower.problem, follower.whole, follower.failing_ms = "", False, None

    def failed(self, member: int, problem: str, now_ms: int, *, most_ms: int = AGAIN_MAX_MS) -> None:
        """What was sent has not come, or nobody knows. The next time it is asked first what it has."""
        follower = self.followers.get(member)
        if follower is None:
            return
        follower.sending, follower.problem, follower.ask = (), problem, True
        follower.failures += 1
        if problem == UNREACHED or follower.failing_ms is None:
            follower.failing_ms = None if problem == UNREACHED else now_ms
        follower.due_ms = now_ms + min(AGAIN_MS * 2 ** min(follower.failures - 1, 10), most_ms)

    def stuck(self, now_ms: int) -> list[int]:
        """Return the members that are there, lack something, and have taken nothing for long: their disk is full, or has failed."""
        return [
            member
            for member, one in self.followers.items()
            if one.failing_ms is not None and now_ms - one.failing_ms >= STUCK_MS and (one.ask or self.pending(member))
        ]

    def ages(self, now: Moment) -> dict[int, int]:
        """Return member → how many ms ago its newest generation was as the volume is now; who has none is not in it."""
        found = {}
        for member, follower in self.followers.items():
            name = follower.newest
            lacking = self._needs.get(name, frozenset()) - follower.has
            if name in self._alike and lacking.isdisjoint(self.snapshots.values()):  # deleted ones never come
                found[member] = now.ms_since(self._alike[name])
        return found
