"""A tenant who keeps files of deleted volumes open keeps their space, which no row counts any more.

Owns what is done about that in restricted projects that limit their disks; used by StorageActor and the service of volumes. Must never refuse the deletion of an
instance's volume: that would keep it from leaving its member.
"""

from __future__ import annotations

from typing import Final

from incus_actors.actors.host import Host
from incus_actors.domain.project_limits import disk_limit
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers.storage.base import FreesLater, StorageDriver
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import MemberError
from incus_actors.state.queries import projects

_REMEDY: Final = "close the files that instances have open there, or stop the instances"


async def delete(host: Host, driver: StorageDriver, volume: VolumeSpec) -> None:
    """Delete a volume. Raises DriverError, and MemberError while a custom one keeps its space: so its row stays, and counts."""
    if not isinstance(driver, FreesLater) or limit_of(host, volume) is None:
        await driver.delete_volume(volume)
        return
    await driver.delete_counted(volume)
    if volume.kind == "custom" and not await driver.is_freed(volume):
        text = "The volume is deleted, but its space is still taken, and counts for the project until it is free"
        raise MemberError(text, status=409, remedy=_REMEDY)


async def check_let_go(host: Host, volume: VolumeSpec) -> None:
    """Raise MemberError while what a custom volume was before a restore keeps its space: that has one such self at most, by its name and within
    the size that counts. Asked before a plan begins: in the middle of one a refusal would leave it half done."""
    driver = host.storage[volume.pool.driver]
    is_counted = volume.kind == "custom" and limit_of(host, volume) is not None
    if is_counted and isinstance(driver, FreesLater) and not await driver.is_freed(volume):
        raise MemberError(
            f'What volume "{volume.name}" was before its restore still takes space', status=409, remedy=_REMEDY
        )


async def check_room(host: Host, driver: StorageDriver, volume: VolumeSpec) -> None:
    """Raise MemberError if a new volume's project has deleted ones that keep more than all it may have. Not at the first: the kernel may
    take minutes for those that nobody holds."""
    if not isinstance(driver, FreesLater) or (limit := limit_of(host, volume)) is None:
        return
    if not await driver.keeps_within(volume.pool, volume.project, limit):
        text = f'Deleted volumes of project "{volume.project}" still take more space in pool "{volume.pool.name}" than its limit'
        raise MemberError(text, status=409, remedy=_REMEDY)


def limit_of(host: Host, volume: VolumeSpec) -> int | None:
    """Return what the volumes of a restricted project may take in this one's pool; None for other projects, and without a limit."""
    project = projects.project(host.database(), volume.project)
    return disk_limit(project.config, volume.pool.name) if project and restricted(project.config) else None
