"""An image is unpacked once in a pool and stays there, where no volume's size counts it.

Owns how much of that a restricted project which limits its disks may cause: as much again as its limit; used by StorageActor. Must never
drop an image of which a volume is being made.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import replace

from incus_actors.actors.host import Host, ImagePins
from incus_actors.actors.storage.remains import limit_of
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.storage.base import KeepsOrigin, StorageDriver
from incus_actors.drivers.storage.sizes import too_much
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import ApiError
from incus_actors.state.queries import images as image_queries
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.transactions import volumes as transactions

_log = logging.getLogger(__name__)


async def check_origin(host: Host, driver: StorageDriver, volume: VolumeSpec, size: int) -> None:
    """Raise MemberError if a volume of this size would keep a larger image in its pool: tiny clones of many images would fill that."""
    if not size or not isinstance(driver, KeepsOrigin) or limit_of(host, volume) is None:
        return
    if (kept := await driver.origin_bytes(volume)) > size:
        raise too_much(volume, kept)


class UnpackedImages:
    """Of one member."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._in_use = ImagePins()
        #: By pool and project, those that it has had unpacked: it may delete its row, while that of another project keeps one here
        self._caused: dict[tuple[str, str], set[str]] = {}

    @asynccontextmanager
    async def using(self, driver: StorageDriver, volume: VolumeSpec, image: ImageFiles) -> AsyncIterator[ImageFiles]:
        """Give the image that `volume` is made of in the block. If that unpacks it, those go afterwards that are too much by then; so
        does this one if no volume came of it."""
        limit, fingerprint, is_made = limit_of(self._host, volume), image.fingerprint, False
        is_new = limit is not None and driver.caches_images and fingerprint not in self._rows(volume)
        try:
            with self._in_use.hold(fingerprint):
                yield replace(image, room_bytes=limit)
            is_made = True
        finally:
            if is_new:
                try:
                    if not is_made:
                        await self._drop(driver, volume, fingerprint)
                    await self._trim(driver, volume, fingerprint, limit or 0)
                except (ApiError, OSError) as error:  # the next one that is unpacked tries again
                    _log.warning(
                        "storage pool %s keeps unpacked images of %s: %s", volume.pool.name, volume.project, error
                    )

    def _rows(self, volume: VolumeSpec) -> dict[str, int]:
        """Return the ids of the rows that tell of unpacked images in a volume's pool, by fingerprint."""
        rows = volume_queries.volumes(self._host.database(), type_="image", node_id=self._host.member_id(), whole=False)
        return {row.name: row.id for row in rows if row.pool == volume.pool.name}

    async def _trim(self, driver: StorageDriver, volume: VolumeSpec, newest: str, left: int) -> None:
        """Keep those of the project that were used last, as far as they fit."""
        there = set(await driver.cached_images(volume.pool))
        key, brought = (
            (volume.pool.name, volume.project),
            image_queries.brought_by(self._host.database(), volume.project),
        )
        caused = self._caused[key] = {newest, *self._caused.get(key, ())} & there
        its = [one for one in dict.fromkeys((*brought, *sorted(caused))) if one in there]
        for fingerprint in sorted(its, key=lambda one: one != newest):
            size = (await driver.volume_usage(VolumeSpec(volume.pool, fingerprint, kind="image"))).used_bytes
            if size <= left:
                left -= size
            else:
                await self._drop(driver, volume, fingerprint)

    async def _drop(self, driver: StorageDriver, volume: VolumeSpec, fingerprint: str) -> None:
        if not self._in_use.held(fingerprint):
            await driver.delete_image(volume.pool, fingerprint)
            if (row_id := self._rows(volume).get(fingerprint)) is not None:
                await self._host.commit(transactions.delete(row_id, self._host.member_id()))
