"""Which members are to have copies of which instances (docs/ha.md 6).

Owns the choice as a pure function; asked by the leader (actors/copies/placement.py). Must never move a copy without need, nor take away the
last one that counts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from msgspec import Struct

from incus_actors.domain.members import MemberState

GONE_S: Final = 300.0  #: a member that is away for longer may be away for good: another one gets a copy, too
#: An evacuation is not held up by first copies for those whose copy is where they have just left
LEAVES_S: Final = 20.0
STUCK_MOST: Final = 2  #: so many copies that don't follow are replaced: when more fail, it is the instance's doing
THERE_S: Final = 10.0  #: only who was heard of within this time is given a new one


class CopyCandidate(Struct, frozen=True):
    """A member as placement of copies sees it. `silent_s`: since it was heard of; `domain`: what fails together with it; `instances`: how many it has;
    `leaving_s`: since it is being evacuated; `flaps`: it was lost again and again."""

    member_id: int
    silent_s: float = 0.0
    state: int = MemberState.CREATED
    domain: str = "default"
    instances: int = 0
    leaving_s: float = 0.0
    flaps: bool = False


class Protected(Struct, frozen=True):
    """An instance. `copies`: how many it is to have; `able`: who may have them; `has`: who has one, or is to: member → (state,
    since); `by_hand`: nobody takes it over by himself, so none of them is ever current; `stuck`: who is there, and takes nothing; `moving_to`: the
    member that it is to move to by a copy, 0 for none."""

    instance_id: int
    owner: int
    copies: int
    able: frozenset[int]
    has: Mapping[int, tuple[str, str]]
    by_hand: bool = False
    stuck: frozenset[int] = frozenset()
    moving_to: int = 0


class AddCopy(Struct, frozen=True):
    """A member is to have a copy."""

    instance_id: int
    owner: int
    member_id: int


class Remove(Struct, frozen=True):
    """A member needs to have one no more; `since` as its row had it."""

    instance_id: int
    owner: int
    member_id: int
    since: str


Change: TypeAlias = AddCopy | Remove


def changes(instances: Iterable[Protected], candidates: Iterable[CopyCandidate]) -> list[Change]:
    """Return what is to be changed now: who gets a copy, and who is left without."""
    known = {candidate.member_id: candidate for candidate in candidates}
    wanted = list(instances)
    load = {candidate.member_id: candidate.instances for candidate in known.values()}
    for one in wanted:
        for member in one.has:
            load[member] = load.get(member, 0) + 1
    found: list[Change] = []
    for one in wanted:
        counted = {member for member in one.has if _counts(one, known.get(member))} - {*sorted(one.stuck)[:STUCK_MOST]}
        placed: set[int] = set()
        while len(counted | placed) < one.copies:
            taken = {one.owner, *one.has, *placed}
            domains = {known[member].domain for member in {one.owner, *counted, *placed} if member in known}
            target = _best((known[member] for member in one.able - taken if member in known), load, domains)
            if target is None:
                break
            found.append(AddCopy(one.instance_id, one.owner, target))
            placed.add(target)
            load[target] = load.get(target, 0) + 1
        if one.copies and one.moving_to in one.able - {one.owner, *one.has, *placed}:
            found.append(AddCopy(one.instance_id, one.owner, one.moving_to))
        back = {member for member in one.has if _comes_back(known.get(member))}
        found += _surplus(one, counted - {one.moving_to}, {*back, one.moving_to})
    return found


def _counts(one: Protected, candidate: CopyCandidate | None) -> bool:
    """Whether the copy of a member is one of those that are wanted."""
    if candidate is None or candidate.silent_s >= GONE_S or candidate.member_id not in one.able:
        return False
    leaves = candidate.state == MemberState.EVACUATING and candidate.leaving_s < LEAVES_S
    return leaves or candidate.state == MemberState.CREATED


def _comes_back(candidate: CopyCandidate | None) -> bool:
    """Whether a member is only being maintained: when it is restored, its instances need no more than the last difference."""
    return candidate is not None and candidate.silent_s < GONE_S and MemberState(candidate.state).maintained


def _best(able: Iterable[CopyCandidate], load: Mapping[int, int], domains: set[str]) -> int | None:
    """Another failure domain first, then whoever has the least to do; one that flaps only if the instance would have no copy else."""
    fit = [candidate for candidate in able if candidate.silent_s < THERE_S and candidate.state == MemberState.CREATED]
    best = min(
        fit, key=lambda one: (one.flaps, one.domain in domains, load[one.member_id], one.member_id), default=None
    )
    return None if best is None else best.member_id


def _surplus(one: Protected, counted: set[int], back: set[int]) -> list[Change]:
    """What is too much goes when enough of the others are whole; what nobody wants, as soon as nobody relies on it."""
    good = ("kept", "current") if one.by_hand else ("current",)
    current = {member for member, (state, _) in one.has.items() if state in good}
    keep = sorted(counted, key=lambda member: (member not in current, member))[: one.copies]
    if len(current & set(keep)) < one.copies:
        return []
    gone = set(one.has) - set(keep) - back if one.copies else set(one.has) - current
    return [Remove(one.instance_id, one.owner, member, one.has[member][1]) for member in sorted(gone)]
