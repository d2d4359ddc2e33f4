"""How much a restricted project has in the database, which every member holds and every newcomer is sent.

Owns the early refusal, with the limit in its text; asked by the REST middleware before a request that may add something, and by the
schedule of snapshots. What gets by, as many come at the same time or rows arrive late, is refused with its entry of the log: triggers count
every row (state/migrations/m0006_usage.py). Must never keep anybody from taking things away.
"""

from __future__ import annotations

from typing import Final

from incus_actors.errors import MemberError
from incus_actors.state.database import atomic
from incus_actors.state.queries import projects as queries
from incus_actors.state.reader import Reader

KEY: Final = "user.actors.database"  #: of a project, for administrators to change
DEFAULT: Final = "32MiB"  #: some 2,500 instances, or 8,000 snapshots


@atomic
def check_database_room(database: Reader, project: str, *, changes: bool = False) -> None:
    """Raise MemberError if a restricted project has as much as it may. `changes`: what is there already may still become other things
    until users have written twice as much, so that who is at the limit can make them smaller."""
    usage = queries.usage(database, project)
    if usage is None or usage.room is None:
        return
    if usage.written_bytes < usage.room * 2 if changes else usage.stored_bytes < usage.room:
        return
    row = queries.project(database, project)
    limit = DEFAULT if row is None else row.config.get(KEY) or DEFAULT
    raise MemberError(
        f'Reached maximum aggregate value "{limit}" for "{KEY}" in project "{project}": delete snapshots, images or'
        " instances that nobody needs, or ask an administrator for more"
    )
