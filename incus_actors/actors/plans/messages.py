"""What PlansActor is asked. All local: a plan is begun by a transaction, which any member can propose."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from incus_actors.state.queries.plans import PlanRow

PLANS_PATH: Final = "plans"


class Run(Struct, frozen=True):
    """Go through a plan that was begun with a claim of ours. Answer: the result of its steps, when it has ended; the
    error that turned it round, when it is undone. `stays` is called before what leaves no way back is written; it may raise ApiError."""

    plan: PlanRow
    given: Any
    stays: Callable[[], None]


class Finish(Struct, frozen=True):
    """Try an unfinished plan now, not later. Answer: None when it has ended, else the error of this try."""

    plan_id: int


class Cancel(Struct, frozen=True):
    """Nobody wants the plan with this claim any more: undo it, if it still can be."""

    claim: str


class Look(Struct, frozen=True):
    """Rows may have changed; `again`: the pause of this plan (its id, subject and that one's id) is over."""

    again: tuple[int, str, int] = (0, "", 0)
