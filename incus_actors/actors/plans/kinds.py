"""What a kind of plan is made of: named steps, each with its way back (docs/plans.md).

Owns the data that one writes to make a kind, and what a step is given. Registered with PlansActor by the daemon.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import cache
from typing import Any

from msgspec import Struct, field

from incus_actors.domain.plans import Route
from incus_actors.model.transaction import Transaction
from incus_actors.state.queries.plans import PlanRow


class Work(Struct):
    """One plan at work, as its steps see it.

    `given` is what `Plans.run` was given; None after a crash, so a kind that needs it to go on can't be resumed.
    `details` last: what a step changes in it is written down with the next position.
    """

    plan: PlanRow
    given: Any = None
    details: dict[str, str] = field(default_factory=dict)
    result: Any = None  #: what `Plans.run` returns
    outcome: str = ""  #: what the operation that waits for the plan fails with, though there is nothing to undo
    turn: int | None = None  #: whose turn it is after this step: a member, None for the leader

    def __post_init__(self) -> None:
        """It stays with whoever has it."""
        self.turn = self.plan.node_id

    @property
    def subject_id(self) -> int:
        """The id of the object that the plan is about."""
        return self.plan.subject_id


#: Does a step, or undoes it. What it returns is committed in one transaction with the fact that it is done.
StepWork = Callable[[Work], Awaitable[Transaction | None]]


class Step(Struct, frozen=True):
    """`do` may be repeated; `undo` may find nothing to undo. `final`: once this has begun there is no way back, and what
    fails is tried again until it is done."""

    name: str
    do: StepWork | None = None
    undo: StepWork | None = None
    final: bool = False


class Kind(Struct, frozen=True):
    """`name` is "<subject>.<verb>", such as "instance.create". `resumes`: after a crash the plan goes on; else it is
    undone, if it still can be. `leads`: when it is nobody else's turn it is the leader's, in its term."""

    name: str
    steps: tuple[Step, ...]
    resumes: bool = False
    leads: bool = False

    @property
    def route(self) -> Route:
        """Its shape for the state machine."""
        final = next((number for number, step in enumerate(self.steps) if step.final), len(self.steps))
        return Route(len(self.steps), final, self.resumes)

    def step_number(self, name: str) -> int | None:
        """Return the number of a step; "" is the first. None: an older or newer release has such a one."""
        if not name:
            return 0
        return next((number for number, step in enumerate(self.steps) if step.name == name), None)


class Kinds:
    """Kinds in groups. A group is made, and its modules are imported, when a search has not ended before it."""

    def __init__(self, *groups: Callable[[], Iterable[Kind]]) -> None:
        self._groups = [cache(group) for group in groups]

    def __iter__(self) -> Iterator[Kind]:
        for group in self._groups:
            yield from group()
