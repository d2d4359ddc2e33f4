"""Volumes that are in pools and not in the database: `incus admin recover`, after a database was lost, or for the pool of a real Incus.

Owns what is unknown, and how it is written down; the files stay where they are. Called by internal_routes.py, for root of this member.
What a real Incus has noted beside an instance says how it was configured; without that it has the default profile.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Collection, Sequence
from pathlib import Path

from msgspec import Struct

from incus_actors.actors.host import STORAGE_PATH, Host, pool_spec
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import SearchPool
from incus_actors.drivers.storage.specs import FoundVolume, PoolSpec, VolumeSpec
from incus_actors.errors import UNREADABLE, ApiError, BadRequestError, MemberError
from incus_actors.model.architectures import native
from incus_actors.model.caller import Caller
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.resources import PoolsPost
from incus_actors.model.volumes import Recoverable, UnknownVolume
from incus_actors.services.instances.backups.backup_index import InstanceIndex, load_index
from incus_actors.services.instances.backups.imports import InstanceImportService
from incus_actors.services.storage.pools import StoragePoolService
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import projects, volumes
from incus_actors.state.queries.instances import PoolRecord
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot
from incus_actors.state.transactions.volumes import NewSnapshot, NewVolume

_log = logging.getLogger(__name__)

SEARCH_S = 600.0


class _Unknown(Struct, frozen=True):
    """One volume; `index`: what is known of an instance."""

    project: str
    name: str
    found: FoundVolume
    index: InstanceIndex | None = None


class UnknownVolumes:
    """One per daemon."""

    def __init__(
        self, host: Host, system: ActorSystem, imports: InstanceImportService, pools: StoragePoolService
    ) -> None:
        self._host = host
        self._system = system
        self._imports = imports
        self._pools = pools

    async def look(self, pools: Sequence[PoolsPost]) -> Recoverable:
        """Return what is in these pools that nobody knows. Raises ApiError for one that can't be searched."""
        database, listed, missing = self._host.database(), list[UnknownVolume](), set[str]()
        for pool in pools:
            for one in await self._unknown_in(pool):
                kind = "volume" if one.index is None else one.found.kind
                count = len(one.found.snapshots)
                listed.append(
                    UnknownVolume(name=one.name, type=kind, snapshot_count=count, project=one.project, pool=pool.name)
                )
                if projects.project(database, one.project) is None:
                    missing.add(f'Project "{one.project}"')
                elif one.index is not None:
                    profiles = set(one.index.profiles)
                    gone = profiles - queries.profile_ids(database, one.project, profiles).keys()
                    missing |= {f'Profile "{profile}" in project "{one.project}"' for profile in gone}
        return Recoverable(volumes=listed, missing=sorted(missing))

    async def recover(self, pools: Sequence[PoolsPost], caller: Caller | None = None) -> None:
        """Write down all that `look` finds, pools included. Raises ApiError for the first thing that can't be; what came before it stays,
        and the rest is found again."""
        for pool in pools:
            unknown = await self._unknown_in(pool)
            if self._record(pool.name) is None:
                await self._pools.adopt(self._whole(pool), caller)
            for one in unknown:
                try:
                    if one.index is None:
                        await self._add_volume(pool.name, one)
                    else:
                        await self._imports.adopt(one.project, one.found.kind, pool.name, one.index, caller)
                except (ApiError, OSError, *UNREADABLE) as error:
                    what = f'"{one.name}" in project "{one.project}" on pool "{pool.name}"'
                    raise MemberError(f"Failed recovering {what}: {error}") from error

    # --- looking --------------------------------------------------------------------------------------------

    def _record(self, pool: str) -> PoolRecord | None:
        return queries.pool(self._host.database(), pool, self._host.member_id())

    def _whole(self, pool: PoolsPost) -> PoolsPost:
        """Return a pool with the place where it is if nobody names another one."""
        places = {"dir": f"storage-pools/{pool.name}", "btrfs": f"disks/{pool.name}.img"}
        config = dict(pool.config or {})
        if not config.get("source") and pool.driver in places:
            config["source"] = str(self._host.directory / places[pool.driver])
        if pool.driver == "btrfs" and (file := Path(config["source"])).is_file():
            config.setdefault("size", f"{file.stat().st_size}B")
        return PoolsPost(name=pool.name, driver=pool.driver, description=pool.description, config=config)

    async def _unknown_in(self, pool: PoolsPost) -> list[_Unknown]:
        known, record = set[tuple[str, str]](), self._record(pool.name)
        if record is not None and not record.usable:  # it was never made here, or not yet
            return []
        if record is not None:
            spec, own = pool_spec(record), self._host.member_id()
            for row in volumes.volumes(self._host.database(), pool_id=record.id, node_id=own, whole=False):
                known.add((row.type, VolumeSpec(spec, row.name, row.project, row.type).disk_name))
        elif pool.driver not in self._host.storage:
            raise MemberError(f'Failed to initialize unknown pool "{pool.name}": Unknown driver')
        else:
            spec = PoolSpec(pool.name, pool.driver, self._whole(pool).config or {})
        try:
            found = await self._system.ref(STORAGE_PATH).ask(SearchPool(spec), deadline_s=SEARCH_S)
        except ApiError as error:
            raise MemberError(f'Failed mounting pool "{pool.name}": {error}', status=error.status) from error
        names = [row.name for row in projects.projects(self._host.database())]
        unknown = list[_Unknown]()
        for one in found:
            project, name = _named(one, names)
            there = one.kind != "custom" and queries.location_of(self._host.database(), project, name)
            if (one.kind, one.disk_name) not in known and not there:  # one that is on its way is another member's
                unknown.append(await self._described(pool.name, project, name, one))
        return unknown

    async def _described(self, pool: str, project: str, name: str, found: FoundVolume) -> _Unknown:
        if found.kind == "custom":
            return _Unknown(project, name, found)
        plain = InstanceIndex(
            name=name,
            pool=pool,
            backend="",
            optimized=False,
            architecture=native(),
            description="",
            ephemeral=False,
            created_at=ZERO_TIME,
            profiles=("default",),
            config={},
            devices={},
            snapshots=tuple(
                NewInstanceSnapshot(snapshot, "", self._host.now(), "", {}, {}) for snapshot in found.snapshots
            ),
        )
        if not found.notes:
            return _Unknown(project, name, found, plain)
        head = json.dumps({"name": name, "pool": pool, "snapshots": found.snapshots}).encode()  # JSON is YAML
        try:
            index = await asyncio.to_thread(load_index, head, found.notes)
        except BadRequestError as error:
            _log.warning("what is written down beside instance %s can't be read: %s", name, error)
            index = plain
        return _Unknown(project, name, found, index)

    # --- writing down ---------------------------------------------------------------------------------------

    async def _add_volume(self, pool: str, one: _Unknown) -> None:
        """Write down a custom volume with its snapshots. Raises ApiError."""
        host, is_disk = self._host, one.found.disk_bytes > 0
        config = {"size": str(one.found.disk_bytes)} if is_disk else {}
        new = NewVolume(
            name=one.name,
            pool_id=host.pool(pool).id,
            node_id=host.member_id(),
            project_id=queries.project_id(host.database(), one.project) or 0,
            type=volumes.TYPE_NUMBERS["custom"],
            content=volumes.CONTENT_NUMBERS["block" if is_disk else "filesystem"],
            description="",
            created_at=host.now(),
            config=config,
        )
        snapshots = [NewSnapshot(name, "", host.now(), "", config) for name in one.found.snapshots]
        await host.commit(transactions.create(new, snapshots))


def _named(found: FoundVolume, known: Collection[str]) -> tuple[str, str]:
    """Return project and name of a volume. Names of custom volumes may have a "_", those of instances don't."""
    if found.kind != "custom":
        project, _, name = found.disk_name.rpartition("_")
        return project or "default", name
    fitting = [project for project in known if found.disk_name.startswith(f"{project}_")]
    project = max(fitting, key=len, default=found.disk_name.partition("_")[0])
    return project, found.disk_name[len(project) + 1 :]
