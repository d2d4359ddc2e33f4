"""Operations of somebody who has lost his certificate, or a project.

Owns which of them end then; asked by the daemon whenever rights have changed. Must never leave one that a secret alone, or a server of that
caller's choosing, can still read or write through: his own connections are closed, but these are strangers'.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

from incus_actors.gateway.access import OTHER_PROJECT
from incus_actors.tasks import spawn

if TYPE_CHECKING:
    from incus_actors.gateway.operations import Operations
    from incus_actors.model.caller import Caller

REASON: Final = "Who asked for this may do less now"


def end_operations(operations: Operations, has_lost: Callable[[Caller], bool], there: Collection[str]) -> None:
    """End what can be taken back, and what is open to others, of whoever `has_lost` rights to what is `there`, the projects."""
    for operation in operations.running():
        if operation.caller is None or not (operation.may_cancel or operation.open_to_others):
            continue
        operation.caller = operation.caller.among(there)
        if has_lost(operation.caller):
            spawn(operation.cancel(REASON), name=f"end operation {operation.id}")


def end_in_projects(operations: Operations, projects: Collection[str]) -> None:
    """End all that tenants have begun in projects whose names mean others now. These were empty, so nothing is left half done."""
    for operation in operations.running():
        if operation.caller is not None and operation.caller.limited and operation.project in projects:
            spawn(operation.cancel(OTHER_PROJECT), name=f"end operation {operation.id}")
