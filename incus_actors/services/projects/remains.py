"""Requests that change no size, but can leave remains of a volume (actors/storage/remains.py): a restore, a refresh, a rebuild, a move.

Owns their refusal in a project that remains have brought over its limit. Must never refuse in one that has none.
"""

from __future__ import annotations

from incus_actors.domain import project_limits
from incus_actors.services.projects.guard import counted
from incus_actors.state.database import atomic
from incus_actors.state.queries import disk_sizes, projects
from incus_actors.state.reader import Reader


@atomic
def check_remains(db: Reader, project: str) -> None:
    """Raise MemberError if a project has remains, and with them more than it may."""
    row = projects.project(db, project)
    if row is not None and disk_sizes.remaining(db, row.id):
        project_limits.check_aggregates(project, row.config, counted(db, row))
