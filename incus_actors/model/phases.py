"""The states of whatever is made in steps: pools and networks with their share on each member, instances, volumes and snapshots.

Owns the numbers of `storage_pools`, `storage_pools_nodes`, `networks` and `networks_nodes`; the others have their phase from their plan
(docs/plans.md).
"""

from __future__ import annotations

from enum import IntEnum


class Phase(IntEnum):
    """The first three are Incus'. The others are ours and tell a member what to do: make it; remove it for good;
    remove it and wait for another try; give it another name; give it other files."""

    PENDING = 0
    CREATED = 1
    ERRORED = 2
    CREATING = 3
    DELETING = 4
    UNDOING = 5
    RENAMING = 6
    REBUILDING = 7

    @property
    def label(self) -> str:
        """The word of the API."""
        return _LABELS.get(self, "Pending")


_LABELS = {Phase.CREATED: "Created", Phase.ERRORED: "Errored", Phase.UNDOING: "Errored"}
#: The phase in which a plan of this sort ("instance.create") keeps its object; it can't be used meanwhile
OF_VERB = {
    "create": Phase.CREATING,
    "keep": Phase.CREATING,
    "delete": Phase.DELETING,
    "rename": Phase.RENAMING,
    "rebuild": Phase.REBUILDING,
}
