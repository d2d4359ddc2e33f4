"""How many helpers of the host work for one instance at the same time: commands, and sessions at its files.

Owns the count, also of those that an instance holds in the kernel. Each is a process of the daemon's, outside of what limits the
instance; used by the services of commands and files.
Holds back restricted projects only: an administrator may need many.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from incus_actors.actors.host import Host
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers.child import left_behind, working_for
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import parse_size
from incus_actors.services.projects import guard as project_guard
from incus_actors.tasks import among

HELPERS_MAX: Final = 64
#: A project has one on each member for so much of its limit of memory. Each takes some 7 MiB, however small its instance is.
BYTES_PER_HELPER: Final = 16 << 20


class InstanceHelpers:
    """One per daemon."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._working: Counter[tuple[str, str]] = Counter()

    def check(self, project: str, name: str) -> None:
        """Raise BadRequestError if there are as many as an instance, or its project, may have."""
        counts = self._working + left_behind
        in_project = sum(count for whose, count in counts.items() if whose[0] == project)
        if in_project < HELPERS_MAX:
            return
        config = project_guard.config_of(self._host.database(), project)
        if not restricted(config):
            return
        if counts[project, name] >= HELPERS_MAX:
            raise BadRequestError(
                f'Instance "{name}" has {HELPERS_MAX} commands and sessions at its files already, as many as a restricted project'
                " allows"
            )
        if (limit := config.get("limits.memory")) and in_project >= parse_size(limit) // BYTES_PER_HELPER:
            raise BadRequestError(
                f'Project "{project}" has {in_project} commands and sessions at files on this server, as many as its "limits.memory" allows',
                remedy="wait for some to end",
            )

    @contextmanager
    def one(self, project: str, name: str) -> Iterator[None]:
        """Count one for the length of the block. Raises BadRequestError."""
        self.check(project, name)
        before = working_for.get()
        working_for.set((project, name))
        try:
            with among(self._working, (project, name)):
                yield
        finally:
            working_for.set(before)  # no token: a session at files may end in another task
