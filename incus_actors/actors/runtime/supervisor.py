"""Supervisors: actors whose only work is to keep other actors alive.

Owns the static kind (a list of specifications, started in order); what happens at the death of a child is decided
in `cell.py`, for every actor with children. Must never do work of its own in `receive`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from incus_actors.actors.runtime.actor import Actor, ChildSpec, Strategy
from incus_actors.actors.runtime.supervision import PAUSE_MAX_S, SOUND_S


class Supervisor(Actor):
    """Starts its children in order and stops them in reverse.

    When a child dies and is to be restarted: "one_for_one" restarts it alone, "rest_for_one" it and those started
    after it, "one_for_all" all. Others are stopped in reverse order first, then started in order. Too many
    restarts (see ChildSpec) crash the supervisor, and its own supervisor decides; at the root the daemon exits.
    """

    def __init__(self, children: Sequence[ChildSpec] = (), *, strategy: Strategy = "one_for_one") -> None:
        self.strategy = strategy
        self._specs = tuple(children)

    async def started(self) -> None:
        """Start the children, each after the one before is ready. Raises ActorStartError if one does not start."""
        for spec in self._specs:
            await self.context.spawn_child(spec)


def supervisor(name: str, children: Sequence[ChildSpec], *, strategy: Strategy = "one_for_one") -> ChildSpec:
    """Return the specification of a supervisor with these children: trees are data."""
    return ChildSpec(name, lambda: Supervisor(children, strategy=strategy), shutdown_s=5)


class CalmWatch(Actor):
    """Calls `over` whenever no actor was in trouble during a `wait`: so long that one has had its longest pause, and counts as sound again."""

    def __init__(
        self,
        over: Callable[[], Awaitable[None]],
        wait: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(PAUSE_MAX_S + SOUND_S),
    ) -> None:
        self._over = over
        self._wait = wait

    async def started(self) -> None:
        """Watch from the start: an earlier daemon may have been in trouble."""
        self.context.run(self._watch(), name="is the trouble of actors over")

    async def _watch(self) -> None:
        while True:
            before = self.context.system.troubles
            await self._wait()
            if self.context.system.troubles == before:
                await self._over()
