"""Warnings: raise, show, acknowledge, delete (docs/rest-api.md 15).

Owns the kinds of warnings that this release raises; called by warning_routes.py, LeaderActor and start-up
checks. Must never hold up what it warns about: callers propose through `raised` in the background.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from enum import Enum

from msgspec import Struct

from incus_actors.actors.cluster.offline_watch import OFFLINE_MEMBER
from incus_actors.actors.plans.actor import UNFINISHED_WORK
from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import Expect, commit, until_unchanged
from incus_actors.domain.evacuation import LEFT_OUT
from incus_actors.domain.leases.concerns import Concern
from incus_actors.domain.members import rfc3339
from incus_actors.errors import BadRequestError, ForbiddenError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.model.resources import Warning as ShownWarning
from incus_actors.model.transaction import Transaction
from incus_actors.services.urls import url_of
from incus_actors.state.queries import warnings as queries
from incus_actors.state.reader import LiveReader
from incus_actors.state.transactions import unchanged
from incus_actors.state.transactions import warnings as transactions
from incus_actors.state.transactions.warnings import Occurrence


class _Kind(Struct, frozen=True):
    code: int
    text: str
    severity: str


class WarningKind(Enum):
    """What is warned about: stored number, text and severity as Incus shows them."""

    NETWORK_UNAVAILABLE = _Kind(19, "Network unavailable", "high")
    OFFLINE_MEMBER = _Kind(OFFLINE_MEMBER, "Offline cluster member", "low")
    POOL_UNAVAILABLE = _Kind(23, "Storage pool unavailable", "high")
    UNFINISHED_WORK = _Kind(UNFINISHED_WORK, "Unfinished work", "moderate")  # ours: Incus has no such number
    PART_FAILS = _Kind(1001, "Part of the daemon keeps failing", "high")  # ours: Incus has no such thing
    KERNEL_LIMITS = _Kind(1002, "Kernel limits too low", "moderate")  # ours, too
    CONTROLLERS = _Kind(1020, "Control group controllers missing", "high")  # ours, too
    LEFT_OUT = _Kind(LEFT_OUT, "Instances left out of an evacuation or restoration", "moderate")  # ours, too
    SNAPSHOTS_MISSED = _Kind(1003, "Scheduled snapshots not taken", "moderate")  # ours: Incus only logs that
    # Ours: Incus takes nothing over.
    UNPROTECTED = _Kind(Concern.UNPROTECTED, "Instance unprotected", "low")
    BEHIND = _Kind(Concern.BEHIND, "Copy is behind", "moderate")
    HELD = _Kind(Concern.HELD, "Instance held", "high")
    FROZEN = _Kind(Concern.FROZEN, "Instances frozen", "high")
    CLOCK = _Kind(Concern.CLOCK, "Clock rate differs", "high")
    GUARD = _Kind(Concern.GUARD, "Guard missing", "high")


_BY_CODE = {kind.value.code: kind.value for kind in WarningKind}


class WarningService:
    """`clock_ns` is the wall clock."""

    def __init__(
        self,
        *,
        consensus: Consensus,
        database: LiveReader,
        lifecycle: Lifecycle,
        clock_ns: Callable[[], int] = time.time_ns,
    ) -> None:
        self._lifecycle = lifecycle
        self._consensus = consensus
        self._database = database
        self._clock_ns = clock_ns

    def list(self, project: str | None = None) -> list[ShownWarning]:
        """Return all warnings, or those of one project."""
        return [_shown(row) for row in queries.warnings(self._database, project)]

    def get(self, uuid_: str) -> ShownWarning:
        """Return one warning. Raises NotFoundError."""
        row = queries.warning(self._database, uuid_)
        if row is None:
            raise NotFoundError("Warning not found")
        return _shown(row)

    async def set_status(
        self, uuid_: str, status: str, caller: Caller | None = None, *, expect: Expect | None = None
    ) -> None:
        """Acknowledge a warning or make it new again. Raises NotFoundError, BadRequestError, ForbiddenError,
        PreconditionFailedError."""
        self.get(uuid_)
        number = queries.STATUS_NUMBERS.get(status)
        if number is None:
            raise BadRequestError(f'Invalid warning type "{status}"')
        if number == transactions.RESOLVED:
            raise ForbiddenError('Status may only be set to "acknowledge" or "new"')

        async def attempt() -> None:
            with unchanged.reading(self._database, unchanged.WARNING, uuid_) as guard:
                shown = self.get(uuid_)
            if expect is not None:
                expect(shown)
            await self._change(transactions.set_status(uuid_, number, self._now(), guard))

        await until_unchanged(attempt)
        action = "warning-acknowledged" if number == transactions.ACKNOWLEDGED else "warning-reset"
        self._lifecycle(action, url_of("warnings", uuid_), caller=caller)

    async def delete(self, uuid_: str, caller: Caller | None = None) -> None:
        """Delete. Raises NotFoundError."""
        await self._change(transactions.delete_warning(uuid_))
        self._lifecycle("warning-deleted", url_of("warnings", uuid_), caller=caller)

    async def raised(self, kind: WarningKind, message: str, *, member_id: int | None = None) -> None:
        """Warn once more of `kind`. Raises UnavailableError without a quorum."""
        occurrence = Occurrence(kind.value.code, message, member_id)
        await commit(self._consensus, transactions.raise_warning(occurrence, str(uuid.uuid4()), self._now()))

    async def resolved(self, kind: WarningKind, *, member_id: int | None = None) -> None:
        """What `kind` warned of is over."""
        await commit(self._consensus, transactions.resolve_warnings(kind.value.code, member_id, self._now()))

    async def tell(self, kind: WarningKind, message: str, *, member_id: int) -> None:
        """Warn of `kind` about a member, or ("") resolve what was warned of. Raises UnavailableError."""
        if message:
            await self.raised(kind, message, member_id=member_id)
        elif queries.unresolved(self._database, kind.value.code, member_id):
            await self.resolved(kind, member_id=member_id)

    async def _change(self, transaction: Transaction) -> None:
        await commit(self._consensus, transaction, refusals={"gone": NotFoundError("Warning not found")})

    def _now(self) -> str:
        return rfc3339(self._clock_ns())


def _shown(row: queries.WarningRow) -> ShownWarning:
    kind = _BY_CODE.get(row.type_code)
    return ShownWarning(
        status=queries.STATUSES.get(row.status, "new"),
        uuid=row.uuid,
        location=row.location,
        project=row.project,
        type=kind.text if kind else f"Unknown warning {row.type_code}",
        count=row.count,
        first_seen_at=row.first_seen_at,
        last_seen_at=row.last_seen_at,
        last_message=row.last_message,
        severity=kind.severity if kind else "low",
        entity_url="",
    )
