"""The remains of volumes: a tenant who keeps a file open keeps the space of one that is deleted, and of what one was before a restore.

Owns the rows by which they count for restricted projects that limit their disks, until the kernel frees them; a part of StorageActor. Must never
refuse a deletion: that would keep an instance from leaving its member.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from incus_actors.actors.host import Host, pool_spec
from incus_actors.domain.project_limits import LET_GO, disk_limit
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers.storage.base import FreesLater, StorageDriver
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import ApiError, MemberError
from incus_actors.state.queries import disk_sizes, instances, projects
from incus_actors.state.queries.disk_sizes import Remnant
from incus_actors.state.transactions import limits as transactions

_log = logging.getLogger(__name__)

LOOK_S: Final = 2.0


class Remains:
    """Those on this member."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._unwritten: set[Remnant] = set()
        self._more = asyncio.Event()

    @asynccontextmanager
    async def counting(self, driver: StorageDriver, volume: VolumeSpec) -> AsyncIterator[None]:
        """Delete or restore a volume in the block. At its end the remains count: that is before the volume's own row goes. Raises DriverError."""
        host = self._host
        if not isinstance(driver, FreesLater) or limit_of(host, volume) is None:
            yield
            return
        project_id, pool = instances.project_id(host.database(), volume.project) or 0, host.pool(volume.pool.name)
        number = await driver.number_of(volume)
        try:
            yield
        finally:  # it may have failed after the old one was gone
            if number and number != await driver.number_of(volume) and (size := await driver.seal(volume, number)):
                self._unwritten.add(Remnant(project_id, host.member_id(), pool.id, number, size))
                self._more.set()
                await self._write()

    async def follow(self) -> None:
        """For ever: remove the rows of what is freed, also those of an earlier daemon."""
        await self._host.certain()
        while True:
            self._more.clear()
            await self._write()
            try:
                own = self._host.member_id()
                here = [one for one in disk_sizes.remains(self._host.database()) if one.member_id == own]
                for pool_id in {one.pool_id for one in here}:
                    await self._forget_freed(pool_id, [one for one in here if one.pool_id == pool_id])
                if not here and not self._unwritten:
                    await self._more.wait()
            except sqlite3.OperationalError as error:  # the member is just becoming another one
                _log.info("the remains of volumes can't be read: %s", error)
            await asyncio.sleep(LOOK_S)

    async def _write(self) -> None:
        if new := set(self._unwritten):
            try:
                await self._host.commit(transactions.count_remains(new))
            except ApiError as error:
                _log.info("the remains of volumes don't count yet: %s", error)
            else:
                self._unwritten -= new

    async def _forget_freed(self, pool_id: int, remains: list[Remnant]) -> None:
        host = self._host
        pool = next((one for one in instances.pools(host.database(), host.member_id()) if one.id == pool_id), None)
        driver: object = pool and host.storage.get(pool.driver)
        try:
            if pool is not None and isinstance(driver, FreesLater):
                freed = await driver.freed(pool_spec(pool), [one.number for one in remains])
                remains = [one for one in remains if one.number in freed]
            if remains:
                await host.commit(transactions.forget_remains(remains))
        except ApiError as error:
            _log.debug("the remains of volumes go on counting: %s", error)


def check_room(host: Host, volume: VolumeSpec) -> None:
    """Raise MemberError if the remains of a new volume's project are more than all it may have. Requests are refused long before
    (services/projects/remains.py); this is the end for whatever else comes here."""
    if (limit := limit_of(host, volume)) is None:
        return
    database = host.database()
    if disk_sizes.remaining(database, instances.project_id(database, volume.project) or 0)[volume.pool.name] > limit:
        text = f'Deleted volumes of project "{volume.project}" still take more space in pool "{volume.pool.name}" than its limit'
        raise MemberError(text, status=409, remedy=LET_GO)


def limit_of(host: Host, volume: VolumeSpec) -> int | None:
    """Return what the volumes of a restricted project may take in this one's pool; None for other projects, and without a limit."""
    project = projects.project(host.database(), volume.project)
    return disk_limit(project.config, volume.pool.name) if project and restricted(project.config) else None
