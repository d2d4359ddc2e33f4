"""What becomes of images with time: newer versions replace them, caches that nobody uses go.

Owns ImageKeeperActor, one per member, which works while its member leads, and the way from an image to its successor, which
the image service uses as well. Must never take away what an instance is being made from: the files stay while they are held.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import msgspec

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.actors.images.downloads import DOWNLOADS_PATH, FETCH_S, Obtain, Told, Wish
from incus_actors.actors.runtime.actor import Actor
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.commit import commit_if_current
from incus_actors.errors import UNREADABLE, ApiError
from incus_actors.model.images import ImageOrigin, ImageUpdateSource
from incus_actors.state.queries import images as queries
from incus_actors.state.queries.certificates import open_to_limited
from incus_actors.state.queries.images import ImageRecord
from incus_actors.state.transactions import images as transactions

with lazy.imports():
    from incus_actors.drivers.images.sources import RemoteImages

_log = logging.getLogger(__name__)

KEEPER_PATH = "image-keeper"
LOOK_EVERY_S = 60.0


class Look(msgspec.Struct, frozen=True):
    """Is anything due?"""


def quiet(part: str, done: int, total: int, speed: int) -> None:
    """Nobody watches."""


async def refresh(
    host: Host, system: ActorSystem, remotes: RemoteImages, record: ImageRecord, source: ImageUpdateSource, told: Told
) -> bool:
    """Replace an image by what its source has under its name now, which takes over names, profiles and flags; return whether
    there was anything newer. Instances keep what they have. Raises ApiError.

    Whoever asks for it, the source is reached as by who named it. An older release has not noted who that was: then it is confined if
    it may have been a caller limited to projects.
    """
    image, confined = record.image, record.is_source_confined
    origin = ImageOrigin(
        protocol=source.protocol,
        server=source.server,
        alias=source.alias,
        certificate=source.certificate,
        kind=image.type,
        architectures=(image.architecture,),
        confined=open_to_limited(host.database(), image.project) if confined is None else confined,
        asked_for=image.project,
    )
    offer = await remotes.look_up(origin, image.project)
    if offer.fingerprint == image.fingerprint:
        return False
    wish = Wish(
        image.project,
        cached=image.cached,
        auto_update=image.auto_update,
        public=image.public,
        follow=source.alias,
        profiles=tuple(image.profiles),
        replaces=record.id,
    )
    found = msgspec.structs.replace(origin, fingerprint=offer.fingerprint)
    message = Obtain(found, wish, host.member_id(), told)
    await system.ref(DOWNLOADS_PATH).ask(message, deadline_s=FETCH_S)
    _log.info("image %s of %s was replaced by %s", image.fingerprint[:12], source.alias, offer.fingerprint[:12])
    return True


class ImageKeeperActor(Actor):
    """`now()` is the time of day, UTC."""

    def __init__(
        self, host: Host, remotes: RemoteImages, *, now: Callable[[], datetime] = lambda: datetime.now(UTC)
    ) -> None:
        self._host = host
        self._remotes = remotes
        self._now = now
        self._refreshed: dict[str, datetime] = {}  #: project → when its images were last compared with their sources
        self._busy = False
        self._refreshing: set[str] = set()  #: projects whose images are being compared with their sources

    async def started(self) -> None:
        """Begin to look at the clock."""
        self.context.tell_every(LOOK_EVERY_S, Look())

    async def receive(self, message: object) -> object:
        """Do what is due, if this member leads."""
        if not isinstance(message, Look):
            return self.unhandled(message)
        if not self._busy and self._host.consensus().status().leader == self._host.member_id():
            self._busy = True
            self.context.run(self._work(), name="images: what is due")
        return None

    async def _work(self) -> None:
        try:
            for record in queries.kept_up(self._host.database()):
                if record.image.cached:
                    try:
                        await self._expire(record)
                    except UNREADABLE as error:
                        _log.warning(
                            "image %s is kept, its dates can't be read: %s", record.image.fingerprint[:12], error
                        )
            self._refresh_due()
        except ApiError as error:  # the next look tries again
            _log.warning("images can't be kept up to date now: %s", error)
        finally:
            self._busy = False

    async def _expire(self, record: ImageRecord) -> None:
        image = record.image
        days = _whole(queries.setting(self._host.database(), image.project, "images.remote_cache_expiry"))
        used = max(image.last_used_at, image.uploaded_at)
        if days <= 0 or datetime.fromisoformat(used) > self._now() - timedelta(days=days):
            return
        if await commit_if_current(
            self._host.consensus(), transactions.delete(record.id, unused_since=image.last_used_at)
        ):
            _log.info("image %s was not used for %d days: gone", image.fingerprint[:12], days)
            source = f"/1.0/images/{image.fingerprint}"
            self._host.lifecycle("image-deleted", source, project=image.project)

    def _refresh_due(self) -> None:
        """Begin with every project whose time has come, side by side: a slow server keeps only those waiting who named it."""
        following: dict[str, list[ImageRecord]] = {}
        for record in queries.kept_up(self._host.database()):
            if record.image.auto_update:
                following.setdefault(record.image.project, []).append(record)
        for project, records in following.items():
            if project not in self._refreshing and self._is_due(project):
                self._refreshing.add(project)
                self.context.run(self._refresh(project, records), name=f"images: newer ones for {project}")

    async def _refresh(self, project: str, records: list[ImageRecord]) -> None:
        try:
            for record in records:
                source = record.image.update_source
                if not isinstance(source, ImageUpdateSource):
                    continue
                try:
                    await refresh(self._host, self.context.system, self._remotes, record, source, quiet)
                except (ApiError, *UNREADABLE) as error:
                    _log.warning("image %s can't be refreshed: %s", record.image.fingerprint[:12], error)
                except Exception:  # whatever a tenant's server has led to
                    _log.exception("image %s can't be refreshed", record.image.fingerprint[:12])
        finally:
            self._refreshing.discard(project)

    def _is_due(self, project: str) -> bool:
        hours = _whole(queries.setting(self._host.database(), project, "images.auto_update_interval"))
        last = self._refreshed.setdefault(project, self._now())
        if hours <= 0 or self._now() < last + timedelta(hours=hours):
            return False
        self._refreshed[project] = self._now()
        return True


def _whole(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        return 0
