"""Committing a transaction: the one place where an outcome becomes an error.

Owns the mapping of outcomes to exceptions and the read-decide-commit loop. Services and actors call it for every row
that they change; must never retry an error, only a conflict that its caller calls harmless.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from itertools import count
from typing import Final, TypeVar

from incus_actors.consensus.api import Consensus
from incus_actors.errors import ApiError, ConflictError, ForbiddenError, MemberError, UnavailableError
from incus_actors.model.transaction import Outcome, Transaction
from incus_actors.state.transactions.projects import NO_SNAPSHOTS
from incus_actors.state.transactions.rows import note
from incus_actors.state.transactions.unchanged import CHANGED

T = TypeVar("T")

ATTEMPTS: Final = 8  #: of a read-modify-write; more than this many writers in a row came first
AGAIN_S: Final = 1.0

#: Compares what the caller has seen (If-Match) with what is there now; raises PreconditionFailedError.
Expect = Callable[[object], None]


class TransactionConflictError(ConflictError):
    """A guard failed: `label` tells which. Who knows what that means to the user says it in its own words."""

    def __init__(self, label: str) -> None:
        super().__init__(f"Something else has changed at the same time ({label}), try again")
        self.label = label


class DuplicateError(MemberError):
    """A UNIQUE constraint failed: `column` is like "projects.name"."""

    def __init__(self, column: str, message: str = "") -> None:
        super().__init__(message or f"{_UNIQUE}{column}")
        self.column = column


_UNIQUE = "UNIQUE constraint failed: "


def conflict(label: str, refusals: Mapping[str, ApiError] | None = None) -> ApiError:
    """Return what it means that the guard with this label has failed: as `refusals` say, or what everybody is told."""
    if label == NO_SNAPSHOTS:
        return ForbiddenError(
            "Project doesn't allow for snapshot creation", remedy="copy without snapshots, or ask an administrator"
        )
    return (refusals or {}).get(label) or TransactionConflictError(label)


async def commit(
    consensus: Consensus,
    transaction: Transaction,
    *,
    refusals: Mapping[str, ApiError] | None = None,
    failed: str = "",
    timeout_s: float = 10.0,
    proposal_id: bytes | None = None,
) -> Outcome:
    """Return the outcome of a transaction that was applied; of the one before, if there was one with this `proposal_id`.

    `refusals`: what to raise when the guard with that label fails; TransactionConflictError for all others. Raises
    DuplicateError, MemberError for any other error of the database, their texts beginning with `failed`;
    UnavailableError, OutcomeUnknownError.
    """
    outcome = await consensus.propose(transaction, timeout_s=timeout_s, proposal_id=proposal_id)
    if outcome.status == "conflict":
        raise conflict(outcome.label, refusals)
    if not outcome.applied:
        message = f"{failed}{outcome.error}"
        if outcome.error.startswith(_UNIQUE):
            raise DuplicateError(outcome.error.removeprefix(_UNIQUE), message)
        raise MemberError(message)
    return outcome


async def commit_if_current(consensus: Consensus, transaction: Transaction) -> bool:
    """Return whether the transaction was applied; False when a guard failed: the world has moved on, and what this was
    about is somebody else's to do, or done. Raises as `commit` does."""
    try:
        await commit(consensus, transaction)
    except TransactionConflictError:
        return False
    return True


async def decided(consensus: Consensus, proposal_id: bytes | None) -> None:
    """Return when a proposal whose outcome was not known has been applied here, or never will be. Waits for a quorum as long as it takes.

    A read barrier could overtake it. Of two entries with one id only the first counts, so one that does nothing is sent after it.
    """
    while True:
        try:
            await consensus.propose(note(frees=True), proposal_id=proposal_id)
        except UnavailableError:
            await asyncio.sleep(AGAIN_S)
        else:
            return


async def until_unchanged(
    attempt: Callable[[], Awaitable[T]], *, label: str = CHANGED, attempts: int | None = ATTEMPTS
) -> T:
    """Return what `attempt` returns; it is run again when it ends with the conflict `label`.

    `attempts` None: however often others come first, for what was long in the making. Raises ConflictError when others were always
    faster; what `attempt` raises goes through.
    """
    for _ in count() if attempts is None else range(attempts):
        try:
            return await attempt()
        except TransactionConflictError as conflict:
            if conflict.label != label:
                raise
    raise ConflictError("The object was changed by others at the same time, try again")
