"""What a server wrote before it died and nobody had a copy of: kept as a custom volume, for a while (docs/ha.md 6).

Owns these volumes: `web-1.lost-20261218-1604` on the member that wrote it. Called by holder.py; must never remove what somebody has decided
to keep, by taking the key away that says until when.
"""

from __future__ import annotations

import asyncio
import datetime
import logging
from typing import Final

from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.plans.plans import Beginning, Plans
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import DeleteSnapshot, DeleteVolume, RenameVolume, VolumeUsage
from incus_actors.consensus.commit import DuplicateError
from incus_actors.domain.leases.leases import LOST, LOST_FROM, LOST_IN, LOST_SINCE, LOST_UNTIL
from incus_actors.domain.leases.settings import settings
from incus_actors.domain.members import parse_rfc3339_ns, rfc3339
from incus_actors.drivers.storage.generations import Generations
from incus_actors.drivers.storage.pool_threads import listed, on_pool
from incus_actors.drivers.storage.sizes import own_size
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import ApiError, NotFoundError
from incus_actors.state.queries import config, plans, projects
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.projects import never_refused
from incus_actors.state.transactions.volumes import NewVolume

_log = logging.getLogger(__name__)

LOOK_S: Final = 3600.0
WORK_S: Final = 3600.0
_NAMES: Final = 100


class Losers:
    """One per daemon."""

    def __init__(self, host: Host, system: ActorSystem) -> None:
        self._host = host
        self._system = system

    async def _ask(self, message: object) -> None:
        await self._system.ref(STORAGE_PATH).ask(message, deadline_s=WORK_S)

    async def remove(self, volume: VolumeSpec) -> None:
        """Remove a volume of which the instance's next life has everything."""
        await self._ask(DeleteVolume(volume))

    async def keep(self, record: InstanceRecord, volume: VolumeSpec, since_s: float | None) -> None:
        """Make a custom volume of it, by a plan. After a crash it is either whole, or has no row and lies where it was. `since_s`: when the
        copy was made that the next life began with, on this machine's clock; None: nobody knows."""
        known = volume.project if volume.kind == "custom" else record.project
        project = projects.owner_of(self._host.database(), known, "storage.volumes")
        if project is None:
            raise NotFoundError("Project not found")

        volume = await self._with_own_size(volume)

        async def take_files() -> None:
            for snapshot in await self._host.storage[volume.pool.driver].snapshots(volume):
                await self._ask(DeleteSnapshot(volume, snapshot))  # the generations have them
            await self._ask(RenameVolume(volume, VolumeSpec(volume.pool, name, project.name, kind="custom")))

        plans = Plans(self._host, self._system)
        with plans.new("volume.keep") as plan:
            name = await self._begin(plan, self._row(record, volume, project.id, since_s))
            await plans.run(plan, take_files)
        _log.warning('what "%s" wrote here, and is not where it runs now, is kept as volume "%s"', record.name, name)

    async def _with_own_size(self, volume: VolumeSpec) -> VolumeSpec:
        """Return it with the size that it has here, which its project is to count: its next life may have been given another one."""
        usage = await self._system.ref(STORAGE_PATH).ask(VolumeUsage(volume), deadline_s=WORK_S)
        if usage.total_bytes in (0, own_size(volume)):
            return volume
        return replace(volume, config={**volume.config, "size": f"{usage.total_bytes}B"})

    async def see_to_strays(
        self, generations: Generations, pool: PoolSpec, key: str, record: InstanceRecord | None
    ) -> None:
        """Keep the volumes that were attached to an earlier life of an instance, and that no row here tells of: they, or the instance, have lost
        their names meanwhile. They go if the instance is no more (`record` None). `key`: of its generations. Raises ApiError, OSError."""
        host = self._host
        place = host.volume_path(VolumeSpec(pool, "any", kind="custom")).parent
        names = sorted(path.name for path in await listed(place, "[!.]*_*"))
        if not names or any(plan.kind == "volume.rename" for plan in plans.plans(host.database())):
            return  # while one gets another name, its files have it before its row
        for project, _, name in (one.partition("_") for one in self._without_rows(pool, names)):
            volume = VolumeSpec(pool, name, project, kind="custom")
            is_its = await on_pool(host.storage[pool.driver].has_volume, volume)
            is_its = is_its and set(await generations.whose(volume)) == {key}
            if not is_its or not self._without_rows(pool, [volume.disk_name]):
                continue
            if record is None or projects.project(host.database(), project) is None:
                await self.remove(volume)
            else:
                await self.keep(record, volume, None)

    def _without_rows(self, pool: PoolSpec, disk_names: list[str]) -> list[str]:
        rows = queries.volumes(self._host.database(), type_="custom", node_id=self._host.member_id(), whole=False)
        known = {f"{row.project}_{row.name}" for row in rows if row.pool == pool.name}
        return [name for name in disk_names if name not in known]

    def _row(self, record: InstanceRecord, volume: VolumeSpec, project_id: int, since_s: float | None) -> NewVolume:
        host, now_ns = self._host, self._host.clock_ns()
        until_s = now_ns // 10**9 + settings(config.global_config(host.database())).keep_ms // 1000
        now = datetime.datetime.fromtimestamp(now_ns // 10**9, datetime.UTC)
        whose = f"{record.name}/{volume.name}" if volume.kind == "custom" else record.name
        return NewVolume(
            name=f"{volume.name}.lost-{now:%Y%m%d-%H%M}",
            pool_id=host.pool(volume.pool.name).id,
            node_id=host.member_id(),
            project_id=project_id,
            type=2,
            content=0,
            description=f"What {record.name} had written on {host.location()} before {record.location} took it over",
            created_at=host.now(),
            config={
                **volume.config,
                LOST_UNTIL: rfc3339(until_s * 10**9),
                LOST_FROM: whose,
                **({} if since_s is None else {LOST_SINCE: rfc3339(int(since_s) * 10**9)}),
                LOST: "true",
                **({} if record.project_id == project_id else {LOST_IN: str(record.project_id)}),
            },
        )

    async def _begin(self, plan: Beginning, new: NewVolume) -> str:
        """Write it down under a name that is free, and return that; also for a project that may have nothing more: it isn't its doing."""
        for number in range(1, _NAMES):
            named = replace(new, name=f"{new.name}-{number}" if number > 1 else new.name)
            made = plan.in_(transactions.create(named))
            try:
                await self._host.commit(
                    replace(made, statements=never_refused("?", (new.project_id,), made.statements))
                )
            except DuplicateError:
                continue
            return named.name
        raise DuplicateError("storage_volumes.name", f'There are too many lost volumes with the name "{new.name}"')

    async def run(self) -> None:
        """For as long as the daemon lives: remove those whose time is up, unless an instance uses them."""
        while True:
            await self._host.certain()
            for row in queries.volumes(
                self._host.database(), type_="custom", node_id=self._host.member_id(), whole=False
            ):
                if row.phase or not _is_over(row.config.get(LOST_UNTIL, ""), self._host.clock_ns()):
                    continue
                if not queries.uses(self._host.database(), pool=row.pool).of(row):
                    await self._expire(row.id, row.name)
            await asyncio.sleep(LOOK_S)

    async def _expire(self, volume_id: int, name: str) -> None:
        plans = Plans(self._host, self._system)
        try:
            with plans.new("volume.delete", volume_id) as plan:
                await plans.begin(plan, transactions.still_here(volume_id, self._host.member_id()))
                await plans.run(plan)
        except ApiError as error:
            _log.warning('lost volume "%s" can\'t be removed yet: %s', name, error)


def _is_over(until: str, now_ns: int) -> bool:
    """Whether a time has passed; nonsense never does."""
    try:
        return bool(until) and parse_rfc3339_ns(until) < now_ns
    except ValueError:
        return False
