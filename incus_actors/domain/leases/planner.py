"""The leader's half of the leases: whose instances are given away, when, and to whom (docs/ha.md 2).

A pure state machine, one term long: whoever drives it (actors/cluster/takeover.py, the simulator) tells what the rows say and what the
core knows of questions, and does what it answers. Must never give away what a member may still run: that member is barred first, and
every decision names the count of losses for which it was made.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, TypeAlias

from msgspec import Struct, field

from incus_actors.domain.leases.leases import ASKS, LeaseState, Ownership, waiting_ms

AGAIN_MS: Final = 300  #: until something is proposed again that has not happened
HEARD_MS: Final = 1000  #: who has asked within this time is there
LOOK_MS: Final = 100  #: between two looks as long as somebody is lost, or has not begun
REST_MS: Final = 1000


class Asked(Struct, frozen=True):
    """What the core knows of a member's questions. `again`: it is barred, and has asked since; `later_ms`: for so long after the last
    one other messages have come."""

    age_ms: int
    again: bool = False
    later_ms: int = 0


class Bar(Struct, frozen=True):
    """Ask the core to bar a member; then `barred` or `postponed`."""

    member: int
    wait_ms: int


class MakeSure(Struct, frozen=True):
    """Read the rows again behind a barrier, then call `sure`: it may have been allowed longer leases before it was barred."""

    member: int


class Unbar(Struct, frozen=True):
    """Tell the core that it may have answers again."""

    member: int


class Lose(Struct, frozen=True):
    """Propose that its instances are given away."""

    member: int
    losses: int


class TakeBack(Struct, frozen=True):
    """Propose that it is back."""

    member: int
    losses: int


class Give(Struct, frozen=True):
    """Propose that an instance of a lost member goes to another one."""

    instance_id: int
    owner: int
    target: int
    epoch: int
    losses: int


class GiveAgain(Struct, frozen=True):
    """Propose that another member than the one that has not begun is to have it."""

    instance_id: int
    owner: int
    target: int
    epoch: int


Action: TypeAlias = Bar | MakeSure | Unbar | Lose | TakeBack | Give | GiveAgain
#: (instance, where it is, who may have it) → the best of them, or None: nobody now
Choose: TypeAlias = Callable[[int, Ownership, Collection[int]], int | None]


def still_booting(unheard: Collection[int], uptimes_s: Iterable[float], grace_ms: int) -> Collection[int]:
    """Return the members that may not be up yet since all of them were off: whoever boots first doesn't take everything over. `unheard`: since
    this daemon began; `uptimes_s`: of the machines that are there. If one of these has been up for as long as booting may take, nobody is."""
    return unheard if all(uptime_s * 1000 < grace_ms for uptime_s in uptimes_s) else ()


class _Barred(Struct):
    wait_ms: int
    losses: int
    sure: bool = False


class Planner(Struct):
    """`me` leads. Times are milliseconds of the clock that the core has."""

    me: int
    _seen_ms: dict[int, int] = field(default_factory=dict)  #: since when a member is seen to have something bound
    _barred: dict[int, _Barred] = field(default_factory=dict)
    _not_before_ms: dict[object, int] = field(default_factory=dict)

    def look(
        self,
        now_ms: int,
        state: LeaseState,
        asked: Mapping[int, Asked],
        choose: Choose,
        stuck: Collection[int] = (),
        booting: Collection[int] = (),
    ) -> list[Action]:
        """Return what is to be done now. `stuck`: instances that were given to somebody who doesn't begin; `booting`: members that keep theirs
        for now, as if they had none."""
        bound: dict[int, list[int]] = {}
        for instance_id, ownership in state.instances.items():
            if ownership.current and not ownership.given and ownership.owner not in {self.me, *booting}:
                bound.setdefault(ownership.owner, []).append(instance_id)
        for member in list(self._seen_ms):
            if member not in bound and member not in self._barred:
                del self._seen_ms[member]
        found: list[Action] = []
        for member in sorted({*bound, *self._barred, *(m for m, known in state.members.items() if known.lost)}):
            if member != self.me:
                found += self._about(now_ms, state, member, bound.get(member, []), asked.get(member), choose)
            elif state.member(member).lost:  # by an earlier leader
                found += self._once(now_ms, TakeBack(member, state.member(member).losses))
        found += self._again(now_ms, state, choose, stuck)
        return found

    def _about(
        self, now_ms: int, state: LeaseState, member: int, bound: list[int], asked: Asked | None, choose: Choose
    ) -> list[Action]:
        known, barred = state.member(member), self._barred.get(member)
        wait_ms = waiting_ms(known.longest_ms)
        if barred is None:
            if known.lost and asked is not None and asked.age_ms < HEARD_MS:
                return self._once(now_ms, TakeBack(member, known.losses))  # an earlier leader has lost it
            if not bound or now_ms < self._seen_ms.setdefault(member, now_ms) + wait_ms:
                return []
            # Not for safety: a cut begins between two questions, and one that is shorter than a lease is to end before this wait does
            more_ms = 0 if asked is None else min(max(0, asked.later_ms), known.longest_ms // ASKS + AGAIN_MS)
            return [Bar(member, wait_ms + more_ms)] if self._is_due(now_ms, member) else []
        if not barred.sure:
            return self._once(now_ms, MakeSure(member))
        if known.losses > barred.losses:
            del self._barred[member]
            return [Unbar(member)]
        if asked is not None and asked.again:
            return self._once(now_ms, TakeBack(member, barred.losses))
        if wait_ms > barred.wait_ms:
            return [Bar(member, wait_ms)] if self._is_due(now_ms, member) else []
        if not bound:  # who has nothing bound, and isn't lost, doesn't ask any more
            return [] if known.lost else self._once(now_ms, TakeBack(member, barred.losses))
        if not known.lost:
            return self._once(now_ms, Lose(member, barred.losses))
        given: list[Action] = []
        for instance_id in bound:
            ownership = state.instances[instance_id]
            target = choose(instance_id, ownership, ownership.current - {member, *self._barred})
            if target is not None:
                given += self._once(now_ms, Give(instance_id, member, target, ownership.epoch, barred.losses))
        return given

    def _again(self, now_ms: int, state: LeaseState, choose: Choose, stuck: Collection[int]) -> list[Action]:
        found: list[Action] = []
        for instance_id, ownership in state.instances.items():
            if not ownership.given or (instance_id not in stuck and ownership.owner not in self._barred):
                continue
            others = (ownership.current | {ownership.came_from}) - {0, ownership.owner, *self._barred}
            target = choose(instance_id, ownership, others) if others else None
            if target is not None:
                found += self._once(now_ms, GiveAgain(instance_id, ownership.owner, target, ownership.epoch))
        return found

    def rest_ms(self, now_ms: int, state: LeaseState) -> int:
        """Return for how long nothing is to be done, unless rows change: what members ask, and when waiting is over, nobody tells."""
        lost = any(known.lost for known in state.members.values())
        if self._barred or lost or any(found.given for found in state.instances.values()):
            return LOOK_MS
        dues = [
            max(self._not_before_ms.get(member, 0), seen_ms + waiting_ms(state.member(member).longest_ms)) - now_ms
            for member, seen_ms in self._seen_ms.items()
        ]
        return min([REST_MS, *(max(due, 10) for due in dues)])

    def _is_due(self, now_ms: int, what: object) -> bool:
        return now_ms >= self._not_before_ms.get(what, now_ms)

    def _once(self, now_ms: int, action: Action) -> list[Action]:
        """The same again only when it has not happened for a while."""
        if not self._is_due(now_ms, action):
            return []
        self._not_before_ms = {what: at for what, at in self._not_before_ms.items() if at > now_ms}
        self._not_before_ms[action] = now_ms + AGAIN_MS
        return [action]

    # --- answers --------------------------------------------------------------------------------------------

    def postponed(self, now_ms: int, what: object, left_ms: int) -> None:
        """The core says that a member can't be barred for so long yet, or an action waits for something else."""
        self._not_before_ms[what] = now_ms + max(1, left_ms)

    def barred(self, action: Bar, losses: int) -> None:
        """A member is barred; `losses` as the rows have it. What we know of it may be older than that."""
        before = self._barred.get(action.member)
        self._barred[action.member] = _Barred(action.wait_ms, losses if before is None else before.losses)

    def sure(self, member: int, state: LeaseState) -> None:
        """`state` was read behind a barrier that began when the member was barred already."""
        barred = self._barred.get(member)
        if barred is not None:
            barred.sure = True
            barred.losses = state.member(member).losses
