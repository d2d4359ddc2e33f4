"""Snapshots of volumes and instances by schedule, and the removal of what has expired.

Owns the minute: each member looks after its own, so nobody has to agree on anything. Started and stopped by the daemon; a
failure with one of them is warned of and never keeps another from its turn, nor does a project whose snapshots take hours.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

from msgspec import Struct

from incus_actors import lazy
from incus_actors.domain import schedules
from incus_actors.drivers.base import guests_words
from incus_actors.errors import UNREADABLE, ApiError, UnavailableError
from incus_actors.model.volumes import SnapshotsPost
from incus_actors.services.projects.database_room import check_database_room
from incus_actors.services.server.warnings import WarningKind, WarningService
from incus_actors.services.storage.backup_store import BackupStore
from incus_actors.services.storage.volume_tools import VolumeAddress, VolumeTools, rfc3339
from incus_actors.state.queries import plans
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.services.storage.late_backups import hand_over
    from incus_actors.services.storage.snapshots import VolumeSnapshotService

_log = logging.getLogger(__name__)

BARRIER_S = 5.0
AGAIN_S = 1.0


class Kept(Struct, frozen=True):
    """Something of a project with snapshots. `title` for the log, `schedule` as configured, `take` makes a snapshot; of each
    `snapshots` its name, when it expires ("" never), and how it is removed, unless that time is another by then."""

    project: str
    title: str
    schedule: str
    take: Callable[[], Awaitable[None]]
    snapshots: Sequence[tuple[str, str, Callable[[], Awaitable[None]]]]


class VolumeSchedule:
    """`now` is local time, as in cron. `others`: who else has things with snapshots on this member."""

    def __init__(
        self,
        tools: VolumeTools,
        snapshots: VolumeSnapshotService,
        backups: BackupStore,
        *,
        now: Callable[[], datetime] = lambda: datetime.now().astimezone(),
    ) -> None:
        self._tools = tools
        self._snapshots = snapshots
        self._backups = backups
        self._now = now
        self._task: asyncio.Task[None] | None = None
        self._ticks: set[asyncio.Task[None]] = set()
        self._busy: set[str] = set()  #: projects that an earlier minute still works for
        self._following: set[int] = set()  #: volumes whose backups are on their way to them
        self._missed: dict[tuple[str, str], str] = {}  #: project and title → why its last snapshot was not taken
        self._warned: str | None = None
        self.others: list[Callable[[], Iterable[Kept]]] = []

    def start(self) -> None:
        """Begin with what is wanted at the start, then look every minute."""
        self._task = spawn(self._run(), name="volume schedule")

    def stop(self) -> None:
        """Look no more."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        for tick in self._ticks:
            tick.cancel()

    async def _run(self) -> None:
        while True:
            try:
                await self._tools.host.consensus().read_barrier(timeout_s=BARRIER_S)
                break
            except UnavailableError:
                await asyncio.sleep(AGAIN_S)  # what rows say is certain only then
        try:
            await self._backups.reconcile()
        except (ApiError, OSError) as error:
            _log.warning("backups of volumes are not looked through: %s", error)
        self._begin(starting=True)
        while True:
            now = self._now()
            await asyncio.sleep(60 - now.second - now.microsecond / 1e6 + 0.05)
            self._begin()

    def _begin(self, *, starting: bool = False) -> None:
        self._beside(self.tick(starting=starting), "one minute")

    def _look_for_strays(self) -> None:
        """Have backups follow that a takeover has left here: a member that was only cut off doesn't start again. Not during a move, which brings
        them before their volume. Raises ApiError, OSError."""
        strays = self._backups.strays() - self._following
        if strays and not any(plan.kind == "instance.move" for plan in plans.plans(self._tools.host.database())):
            self._following |= strays
            self._beside(self._follow(strays), "backups follow a takeover")

    async def _follow(self, volume_ids: set[int]) -> None:
        try:
            await hand_over(self._tools.host, self._tools.system, sorted(volume_ids))
        finally:
            self._following -= volume_ids

    def _beside(self, work: Coroutine[Any, Any, None], name: str) -> None:
        tick = spawn(work, name=f"volume schedule: {name}")
        self._ticks.add(tick)
        tick.add_done_callback(self._ticks.discard)

    async def tick(self, *, starting: bool = False) -> None:
        """Do what this minute asks for."""
        moment = self._now()
        now = rfc3339(moment.astimezone(UTC))
        database, own = self._tools.host.database(), self._tools.host.member_id()
        try:
            rows = [row for row in queries.volumes(database, type_="custom", node_id=own, whole=False) if not row.phase]
            snapshots = queries.snapshots(database, [row.id for row in rows], whole=False)
            volumes = [self._kept(row, snapshots.get(row.id, ())) for row in rows]
            others = [kept for give in self.others for kept in give()]
        except ApiError as error:  # no state yet: a join is under way
            _log.info("snapshots are not looked at in this minute: %s", error)
            return
        work: dict[str, list[tuple[Kept, bool]]] = {}
        for kept in volumes:
            due = schedules.at_startup(kept.schedule) if starting else schedules.due(kept.schedule, moment)
            work.setdefault(kept.project, []).append((kept, due))
        for kept in others:  # what they want at their start they do themselves
            due = not starting and schedules.due(kept.schedule, moment)
            work.setdefault(kept.project, []).append((kept, due))
        projects = [self._of_project(project, theirs, now) for project, theirs in work.items()]
        await asyncio.gather(self._drop_backups(now), *projects)
        wanted = {(kept.project, kept.title) for kept in (*volumes, *others) if kept.schedule}
        self._missed = {which: why for which, why in self._missed.items() if which in wanted}
        await self._warn()

    async def _warn(self) -> None:
        """Have the member's warning say what has been missed since the daemon's start. It names one thing of each project: no tenant
        crowds out another."""
        projects: dict[str, list[str]] = {}
        for (project, title), why in sorted(self._missed.items()):
            projects.setdefault(project, []).append(f'{title} of project "{project}": {why}')
        text = "; ".join(first + (f" (and {len(more)} more)" if more else "") for first, *more in projects.values())
        if text == self._warned:
            return
        host = self._tools.host
        try:
            warnings = WarningService(consensus=host.consensus(), database=host.database(), lifecycle=host.lifecycle)
            await warnings.tell(WarningKind.SNAPSHOTS_MISSED, text, member_id=host.member_id())
        except ApiError as error:
            _log.info("missed snapshots are warned of in another minute: %s", error)
        else:
            self._warned = text

    async def _of_project(self, project: str, work: list[tuple[Kept, bool]], now: str) -> None:
        if project in self._busy:
            _log.warning("snapshots of project %s are not looked at in this minute: those before take long", project)
            return
        self._busy.add(project)
        try:
            for kept, due in work:
                await self._look_after(kept, now, due=due)
        finally:
            self._busy.discard(project)

    async def _look_after(self, kept: Kept, now: str, *, due: bool) -> None:
        if due:
            try:
                check_database_room(self._tools.host.database(), kept.project)
                await kept.take()
            except (ApiError, OSError, *UNREADABLE) as error:
                _log.warning("no scheduled snapshot of %s: %s", kept.title, error)
                self._missed[kept.project, kept.title] = guests_words(str(error))
            else:
                self._missed.pop((kept.project, kept.title), None)
        for name, expires_at, remove in kept.snapshots:
            if expires_at and expires_at <= now:
                try:
                    await remove()
                except (ApiError, OSError, *UNREADABLE) as error:
                    _log.warning("the expired snapshot %s of %s stays: %s", name, kept.title, error)

    async def _drop_backups(self, now: str) -> None:
        try:
            self._look_for_strays()
        except (ApiError, OSError) as error:
            _log.warning("backups that others should have are not looked for: %s", error)
        for volume_id, name in queries.expired_backups(self._tools.host.database(), self._tools.host.member_id(), now):
            try:
                await self._backups.drop(volume_id, name)
            except (ApiError, OSError, *UNREADABLE) as error:
                _log.warning("the expired backup %s can't be removed: %s", name, error)

    def _kept(self, row: VolumeRow, snapshots: Iterable[SnapshotRow]) -> Kept:
        address = VolumeAddress(row.pool, row.project, row.type, row.name, self._tools.host.member_id())

        async def take() -> None:
            post = SnapshotsPost()
            self._snapshots.check_new(address, post)
            await self._snapshots.create(address, post)

        async def expire(found: SnapshotRow) -> None:
            now = queries.snapshot_by_id(self._tools.host.database(), found.id)
            if now is not None and now.expires_at == found.expires_at:
                await self._snapshots.delete_row(row, now)

        return Kept(
            project=row.project,
            title=f"volume {row.name} in storage pool {row.pool}",
            schedule=row.config.get("snapshots.schedule", ""),
            take=take,
            snapshots=[
                (found.name, found.expires_at, partial(expire, found)) for found in snapshots if not found.phase
            ],
        )
