"""This member's proposals, from the moment they are made to their answers, on the main loop.

Owns who waits for which, and when they are handed to the consensus thread; used by runtime.py. A lone proposal leaves at once. While
earlier ones are unanswered the next are gathered, as in Nagle's algorithm: a batch costs little more than one entry, and writes that come
evenly spaced would never form one. Must never hold a proposal back for longer than GATHER_S.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from incus_actors.consensus.core.effects import Resolve
from incus_actors.consensus.core.events import Propose, ProposeBatch

GATHER_S: Final = 0.004


class Proposer:
    """`send` hands a batch to the consensus thread."""

    def __init__(self, send: Callable[[ProposeBatch], None]) -> None:
        self._send = send
        self._waiting: dict[bytes, list[asyncio.Future[Resolve]]] = {}
        self._gathered: list[Propose] = []
        self._leaving: asyncio.Handle | None = None

    async def ask(self, proposal: Propose) -> Resolve:
        """Return the answer to a proposal. Several may wait for the same id."""
        future: asyncio.Future[Resolve] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault(proposal.proposal_id, [])
        waiting.append(future)
        self._gathered.append(proposal)
        if self._leaving is None:
            self._leave(soon=self._all_answered())
        try:
            return await future
        finally:
            waiting.remove(future)
            if not waiting and self._waiting.get(proposal.proposal_id) is waiting:
                del self._waiting[proposal.proposal_id]

    def resolve(self, proposal_id: bytes, answer: Resolve) -> None:
        """Answer whoever waits for a proposal."""
        for future in self._waiting.pop(proposal_id, ()):
            if not future.done():
                future.set_result(answer)
        if isinstance(self._leaving, asyncio.TimerHandle) and self._all_answered():
            self._leaving.cancel()
            self._leave(soon=True)  # behind those that were just answered: their next ones go along

    def fail_all(self, answer: Resolve) -> None:
        """Nobody will answer any more; what has not left never does."""
        self._gathered = []
        for proposal_id in list(self._waiting):
            self.resolve(proposal_id, answer)

    def _all_answered(self) -> bool:
        return len(self._waiting) <= len(self._gathered)

    def _leave(self, *, soon: bool) -> None:
        loop = asyncio.get_running_loop()
        self._leaving = loop.call_soon(self._flush) if soon else loop.call_later(GATHER_S, self._flush)

    def _flush(self) -> None:
        proposals, self._gathered, self._leaving = self._gathered, [], None
        if proposals:
            self._send(ProposeBatch(tuple(proposals)))
