"""What is unfinished in the cluster, for people (docs/plans.md).

Owns how plans, and shares of pools and networks that are not yet as they are to be, are shown; called by internal_routes.py.
Must never change one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from incus_actors.model.phases import Phase
from incus_actors.state.database import Database
from incus_actors.state.queries import plans as queries
from incus_actors.state.queries.cluster import known_member
from incus_actors.state.queries.networks import networks
from incus_actors.state.queries.storage import pools
from incus_actors.state.reader import Reader
from incus_actors.state.transactions.storage import ERROR_KEY

#: What a member still has to do about its share, and whether that takes back what was begun.
_SHARES: Final = {
    Phase.CREATING: ("create", False),
    Phase.ERRORED: ("create", True),
    Phase.UNDOING: ("create", True),
    Phase.DELETING: ("delete", False),
}


def unfinished(database: Database) -> list[dict[str, Any]]:
    """Return all plans, the oldest first, and behind them the shares, whose `id` is 0."""
    with database.snapshot() as moment:
        plans = [
            {
                "id": plan.id,
                "parent": plan.parent_id,
                "kind": plan.kind,
                "about": queries.title(moment, plan),
                "member": "" if plan.node_id is None else known_member(moment, plan.node_id) or "",
                "step": plan.step,
                "undoing": plan.undoing,
                "details": plan.details,
                "operation": plan.operation,
                "created_at": plan.created_at,
                "tries": plan.tries,
                "error": plan.error,
            }
            for plan in queries.plans(moment)
        ]
        return [*plans, *_shares(moment)]


def _shares(moment: Reader) -> Iterator[dict[str, Any]]:
    for kind, rows in (("storage_pool", pools(moment)), ("network", networks(moment))):
        for row in rows:
            for member, state in row.members.items():
                if state in _SHARES:
                    work, undoing = _SHARES[state]
                    yield {
                        "id": 0,
                        "parent": None,
                        "kind": f"{kind}.{work}",
                        "about": f"{kind.replace('_', ' ')} {row.name}",
                        "member": known_member(moment, member) or "",
                        "step": "share",
                        "undoing": undoing,
                        "details": {},
                        "operation": "",
                        "created_at": "",
                        "tries": 0,
                        "error": row.local.get(member, {}).get(ERROR_KEY, ""),
                    }
