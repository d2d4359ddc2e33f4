"""Where protection is worse than asked for: what keeps an instance from being taken over, and what people are warned of (docs/ha.md 7).

Owns these decisions as pure functions: `incus-actors ha status` and the warnings of all members say the same, because both ask here. Must
never put into a text what changes by itself, such as an age: each other text is an entry in the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final

from msgspec import Struct, field

from incus_actors.domain.leases.holder import LIMIT_MS
from incus_actors.domain.leases.leases import AUTO, COPY, LOSS, OFF, STATE

VOTERS: Final = 3  #: with fewer one failure takes the quorum, and with it everything that is bound
NAMED: Final = 5  #: so many instances a warning names


class Concern(IntEnum):
    """What is warned of; the numbers are those of the database."""

    UNPROTECTED = 10001  #: nobody could go on with the instance
    BEHIND = 10002  #: somebody could, but more than asked for would be lost
    HELD = 10003  #: it is to run, and does not
    FROZEN = 10004  #: its member has no proof that it may run it
    CLOCK = 10005  #: leases can't be measured
    GUARD = 10006  #: instances can't be frozen


#: For how long something must be so before anybody is warned: first copies, starts and short cuts need their time.
PATIENCE_S: Final = {
    Concern.UNPROTECTED: 60.0,
    Concern.BEHIND: 60.0,
    Concern.HELD: 30.0,
    Concern.FROZEN: 0.0,
    Concern.CLOCK: 0.0,
    Concern.GUARD: 10.0,
}


class CopyView(Struct, frozen=True):
    """A copy as somebody sees it. `state`: as its row has it; `age_s`: None if it is not whole, or if nobody has said; `evacuated`: its member is."""

    member: str
    state: str
    age_s: float | None = None
    problem: str = ""
    evacuated: bool = False


class Covered(Struct, frozen=True):
    """An instance that is to have copies, or has some. `name`: "web", or "web (project)"; `wanted`: how many; `tie`: what binds it to its member; `behind_s`: a copy that lacks more is no protection;
    `seldom`: why none can ever be current;
    `unguarded`: it runs since before it was to be protected; `frozen`: its lease has ended; `down`: it ran, is to run, and does not."""

    name: str
    mode: str = AUTO
    wanted: int = 1
    tie: str = ""
    copies: tuple[CopyView, ...] = ()
    behind_s: float = LIMIT_MS / 1000
    seldom: str = ""
    unguarded: bool = False
    frozen: bool = False
    down: bool = False


_WORDS: Final = {Concern.BEHIND: "behind", Concern.HELD: "held", Concern.FROZEN: "frozen"}

#: concern → instance → reason
Found = Mapping[Concern, Mapping[str, str]]


def stays_down(one: Covered, voters: int, troubles: Mapping[Concern, str]) -> str:
    """Return why an instance would not run elsewhere if its server died now: first what only people can change."""
    if one.mode == OFF:
        return "it is to have no copies any more"
    if one.mode == COPY and not one.tie:
        arguments = one.name.replace(" (", " --project ").removesuffix(")")
        return f'it only has copies: "incus-actors ha recover {arguments}" begins it from one'
    if any(copy.state == "current" for copy in one.copies):
        return "nobody who has a copy is left"
    return _hindrance(one, voters, troubles)[1]


def columns(one: Covered, voters: int, troubles: Mapping[Concern, str]) -> dict[str, str]:
    """Return what lists show of an instance: STATE, such as "protected: m2", and LOSS, what would be lost now ("" if nobody has said)."""
    if one.mode == OFF:
        return {}
    good = [copy for copy in one.copies if _protects(one, copy)]
    ages = [copy.age_s for copy in good or one.copies if copy.age_s is not None]
    loss = f"{min(ages):.1f}s" if ages else "" if good else "all"
    concern = _concern(one, voters, troubles)
    if good and (concern is None or concern[0] is Concern.BEHIND):
        word = "protected" if one.mode == AUTO else "copied"
        return {STATE: f"{word}: {', '.join(copy.member for copy in good)}", LOSS: loss}
    assert concern is not None
    return {STATE: f"{_WORDS.get(concern[0], 'unprotected')}: {concern[1]}", LOSS: loss}


def concerns(
    instances: Iterable[Covered], voters: int, troubles: Mapping[Concern, str], *, gone: bool = False
) -> dict[Concern, dict[str, str]]:
    """Return what is wrong with the protection of a member's instances: each is named once, for the worst.

    `voters`: how many members vote; `troubles`: of the member itself; `gone`: it is silent, and these are the instances that it still has.
    """
    found: dict[Concern, dict[str, str]] = {}
    for one in instances:
        concern = _gone(one, voters) if gone else _concern(one, voters, troubles)
        if concern is not None:
            found.setdefault(concern[0], {})[one.name] = concern[1]
    return found


def _gone(one: Covered, voters: int) -> tuple[Concern, str] | None:
    if one.mode == OFF or any(copy.state == "current" for copy in one.copies):
        return None  # it is about to be taken over
    return Concern.HELD, f"its server is silent, and {stays_down(one, voters, {})}"


def _concern(one: Covered, voters: int, troubles: Mapping[Concern, str]) -> tuple[Concern, str] | None:
    if one.mode == OFF:
        return None
    if one.down:
        return Concern.HELD, "it ran, is to run, and can't be started"
    if one.frozen:
        return Concern.FROZEN, "without contact with a majority of the database members nobody may run it"
    if troubles and one.mode == AUTO:
        return min(troubles.items())
    good = [copy for copy in one.copies if _protects(one, copy)]
    if len(good) >= one.wanted:
        return None
    if good:
        return Concern.BEHIND, f"{len(good)} of {one.wanted} copies can be used"
    return _hindrance(one, voters, troubles)


def _protects(one: Covered, copy: CopyView) -> bool:
    if one.mode == AUTO:
        return copy.state == "current"
    return copy.age_s is not None and copy.age_s <= one.behind_s


def _hindrance(one: Covered, voters: int, troubles: Mapping[Concern, str]) -> tuple[Concern, str]:
    """Return what keeps an instance from having a copy that protects it."""
    if one.mode == AUTO and voters < VOTERS:
        return Concern.UNPROTECTED, f"needs {VOTERS} database members"
    if one.tie:
        return Concern.UNPROTECTED, one.tie
    if one.unguarded:
        return Concern.UNPROTECTED, "it has run since before it was to be protected: restart it"
    if troubles:
        return min(troubles.items())
    whole = [copy for copy in one.copies if copy.state != "seeding" or copy.age_s is not None]
    if whole and one.seldom and one.mode == AUTO:
        return Concern.BEHIND, one.seldom
    kind = Concern.BEHIND if whole else Concern.UNPROTECTED
    evacuated = [copy.member for copy in one.copies if copy.evacuated]
    if whole and evacuated:
        return kind, f"{evacuated[0]} has a copy, and is evacuated: nothing goes there"
    for copy in one.copies:
        if copy.problem:
            return kind, f"the copy on {copy.member} can't follow: {copy.problem}"
    if whole:
        return kind, f"the copy on {', '.join(copy.member for copy in whole)} is behind"
    if one.copies:
        return kind, f"its first copy is on its way to {', '.join(copy.member for copy in one.copies)}"
    return kind, "no other member has a copy"


def worded(reasons: Mapping[str, str]) -> str:
    """Return one text for instance → reason: those with the same reason together, the first NAMED by name; "" for none."""
    together: dict[str, list[str]] = {}
    for name in sorted(reasons)[:NAMED]:
        together.setdefault(reasons[name], []).append(name)
    text = "; ".join(f"{', '.join(names)}: {reason}" for reason, names in together.items())
    return f"{text}; and {len(reasons) - NAMED} more" if len(reasons) > NAMED else text


class Patience(Struct):
    """Remembers since when things are so: what passes by itself is nobody's concern."""

    _since_s: dict[tuple[Concern, str], float] = field(default_factory=dict)

    def look(self, now_s: float, found: Found) -> dict[Concern, str]:
        """Return what people are to be told now of every kind of concern, "" for nothing."""
        present = {(concern, name) for concern, reasons in found.items() for name in reasons}
        self._since_s = {key: self._since_s.get(key, now_s) for key in sorted(present)}
        told: dict[Concern, str] = {}
        for concern in Concern:
            old = {
                name: reason
                for name, reason in found.get(concern, {}).items()
                if now_s - self._since_s[concern, name] >= PATIENCE_S[concern]
            }
            told[concern] = worded(old)
        return told
