"""What a storage pool or a network is on each member: a share, in one of these states.

Owns the numbers of `storage_pools`, `storage_pools_nodes`, `networks` and `networks_nodes`; docs/plans.md says how
plans set them and wait for them.
"""

from __future__ import annotations

from enum import IntEnum


class ShareState(IntEnum):
    """The first three are Incus'. The others are ours and tell a member what to do: make its share; remove it for good;
    remove it and wait for another try."""

    PENDING = 0
    CREATED = 1
    ERRORED = 2
    CREATING = 3
    DELETING = 4
    UNDOING = 5

    @property
    def label(self) -> str:
        """The word of the API."""
        return _LABELS.get(self, self.name.capitalize())


_LABELS = {ShareState.CREATING: "Pending", ShareState.DELETING: "Pending", ShareState.UNDOING: "Errored"}
