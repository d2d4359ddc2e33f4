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
from incus_actors.services.projects import guard as project_guard
from incus_actors.tasks import among

HELPERS_MAX: Final = 64


class InstanceHelpers:
    """One per daemon."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._working: Counter[tuple[str, str]] = Counter()

    def check(self, project: str, name: str) -> None:
        """Raise BadRequestError if there are as many as an instance may have."""
        full = self._working[project, name] + left_behind[project, name] >= HELPERS_MAX
        if full and restricted(project_guard.config_of(self._host.database(), project)):
            raise BadRequestError(
                f'Instance "{name}" has {HELPERS_MAX} commands and sessions at its files already, as many as a restricted project'
                " allows"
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
