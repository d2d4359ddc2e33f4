"""Images of other servers: what a name means there, and having the image here.

Owns whom a request may reach and what becomes of what it fetched; called by the creation of instances and by the front doors.
The member that was asked connects to the outside; the others copy from it. Must never let a caller who is limited to projects
look into our own network.
"""

from __future__ import annotations

import asyncio
import logging

import msgspec

from incus_actors.actors.host import Host
from incus_actors.actors.images import keeping
from incus_actors.actors.images.downloads import DOWNLOADS_PATH, FETCH_S, Obtain, Told, Wish
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.instance_config import is_true
from incus_actors.drivers.base import ProgressReport
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.sources import RemoteImages
from incus_actors.errors import BadRequestError, ForbiddenError, MemberError, NotFoundError
from incus_actors.model import architectures
from incus_actors.model.caller import Caller
from incus_actors.model.images import ImageExportPost, ImageOrigin, ImageSource, ImagesPost, ImageUpdateSource
from incus_actors.model.instances import InstanceSource
from incus_actors.services.progress import Report, progress_text
from incus_actors.state.queries import images as queries
from incus_actors.state.queries.images import ImageRecord
from incus_actors.state.queries.projects import owner_id, owner_of

_log = logging.getLogger(__name__)

FAILED = "Failed getting remote image info: "


class Named(msgspec.Struct, frozen=True):
    """An image as a request names it, on another server."""

    protocol: str
    server: str
    alias: str = ""
    fingerprint: str = ""
    certificate: str = ""
    secret: str = ""
    project: str = ""
    kind: str = ""
    architecture: str = ""

    @classmethod
    def by(cls, source: InstanceSource | ImageSource, kind: str, architecture: str = "") -> Named:
        """Return the image that is wanted, or that an instance is to be made of."""
        return cls(
            source.protocol,
            source.server,
            alias=source.alias,
            fingerprint=source.fingerprint,
            certificate=source.certificate,
            secret=source.secret,
            project=source.project,
            kind=kind,
            architecture=architecture,
        )


class Found(msgspec.Struct, frozen=True):
    """What it means now: an image that is here already, or one to fetch. `name`: what newer ones will be called."""

    origin: ImageOrigin
    fingerprint: str
    architecture: str
    name: str = ""


class RemoteImageService:
    """`confined` in every method: the caller is limited to projects."""

    def __init__(self, host: Host, system: ActorSystem, remotes: RemoteImages) -> None:
        self._host = host
        self._system = system
        self._remotes = remotes

    async def look_up(self, project: str, named: Named, *, confined: bool) -> Found:
        """Return what a name means. Asks the server; if that can't answer, what is here under this name will do.

        Raises ApiError with Incus' texts.
        """
        origin = self._origin(project, named, confined=confined)
        name = named.alias or named.fingerprint
        try:
            offer = await self._remotes.look_up(origin, project)
        except (ForbiddenError, NotFoundError, BadRequestError):
            raise
        except MemberError as error:
            cached = queries.cached_from(self._host.database(), project, named.server, named.alias or "-")
            if cached is None:
                raise
            _log.warning("%s: image %s is used as it was: %s", named.server, name, error)
            image = cached.image
            return Found(_with(origin, image.fingerprint), image.fingerprint, image.architecture, name)
        return Found(_with(origin, offer.fingerprint), offer.fingerprint, offer.architecture, name)

    def known(self, project: str, named: Named, *, confined: bool) -> Found:
        """Return what a name means that was looked up by another member: `named.fingerprint` is the whole one."""
        origin = self._origin(project, named, confined=confined)
        return Found(origin, named.fingerprint, named.architecture, named.alias)

    def _origin(self, project: str, named: Named, *, confined: bool) -> ImageOrigin:
        wanted = named.architecture or queries.setting(self._host.database(), project, "images.default_architecture")
        try:
            known = [architectures.name_of(architectures.number_of(wanted))] if wanted else architectures.supported()
        except ValueError as error:
            raise BadRequestError(str(error)) from error
        if named.protocol not in ("simplestreams", "incus", "lxd", "direct", ""):
            raise BadRequestError(f"Unsupported protocol: {named.protocol}")
        if named.protocol != "direct" and not named.server.startswith("https://"):
            raise BadRequestError(f'Invalid image server "{named.server}": it must begin with https://')
        return ImageOrigin(
            protocol=named.protocol or "incus",
            server=named.server,
            alias=named.alias,
            fingerprint=named.fingerprint,
            certificate=named.certificate,
            secret=named.secret,
            project=named.project,
            kind=named.kind,
            architectures=tuple(known),
            confined=confined,
            asked_for=project,
        )

    async def for_instance(self, project: str, found: Found, report: Report, *, asked: int) -> ImageRecord:
        """Return the image for a new instance: what is here, or fetched and kept as a cache."""
        here = queries.find(self._host.database(), project, found.fingerprint)
        if here is not None:
            return here
        refreshed = queries.setting(self._host.database(), project, "images.auto_update_cached")
        follow = "" if found.origin.secret else found.name
        wish = Wish(project, cached=True, auto_update=is_true(refreshed), follow=follow)
        owner = owner_of(self._host.database(), project, "images")
        if found.origin.confined and (owner is None or owner.name != project):
            # Others will take this row for the same bytes from a server that they trust, and give it names. So the tenant's server says
            # nothing about it, least of all what its successor is.
            wish = Wish(project, cached=True, plain=True)
        return await self.obtain(found, wish, report, asked=asked)

    async def add(
        self, project: str, post: ImagesPost, report: Report, *, confined: bool, caller: Caller | None = None
    ) -> ImageRecord:
        """Copy an image from another server, as `POST /1.0/images` asks. Raises ApiError with Incus' texts."""
        if not owner_id(self._host.database(), project, "images"):
            raise NotFoundError("Fetch project database object: Project not found")
        source = post.source
        if source.type == "url":
            named = Named("direct", source.url, certificate=source.certificate)
        else:
            if not (source.alias or source.fingerprint):
                raise BadRequestError("must specify one of alias or fingerprint for init from image")
            named = Named.by(source, source.image_type)
        try:
            found = await self.look_up(project, named, confined=confined)
        except MemberError as error:
            if source.type == "url" or str(error).startswith(FAILED):
                raise
            raise MemberError(f"{FAILED}{error}") from error
        return await self.obtain(found, _wanted(project, post, found), report, caller=caller)

    async def push(
        self, project: str, files: ImageFiles, post: ImageExportPost, report: Report, *, confined: bool
    ) -> None:
        """Bring an image to another server. Raises ApiError."""
        if not post.target.startswith("https://"):
            raise BadRequestError(f'Invalid image server "{post.target}": it must begin with https://')
        target = ImageOrigin(
            protocol="incus",
            server=post.target,
            certificate=post.certificate,
            secret=post.secret,
            confined=confined,
            asked_for=project,
        )
        told, loop = _teller(report), asyncio.get_running_loop()
        async with self._remotes.turn(target):
            began = loop.time()
            await self._remotes.push(
                files,
                target,
                lambda part, done, total: told(part, done, total, int(done / max(loop.time() - began, 1e-3))),
                post.profiles,
            )

    async def refresh(self, record: ImageRecord, source: ImageUpdateSource, report: Report) -> bool:
        """Replace an image by a newer one from its source; return whether there was one. Raises ApiError."""
        return await keeping.refresh(self._host, self._system, self._remotes, record, source, _teller(report))

    async def obtain(
        self, found: Found, wish: Wish, report: Report, *, asked: int = 0, caller: Caller | None = None
    ) -> ImageRecord:
        """Have the image fetched by one member, and return it as it is registered then. Raises ApiError."""

        # A cache is no result: it may stay when its instance is given up
        stays = (lambda: None) if wish.cached else report.stays
        message = Obtain(found.origin, wish, asked or self._host.member_id(), _teller(report), stays)
        try:
            fingerprint = await self._system.ref(DOWNLOADS_PATH).ask(message, deadline_s=FETCH_S)
        except AskError as error:
            raise MemberError(f"The image download was interrupted: {error}") from error
        await self._host.consensus().read_barrier(timeout_s=5.0)
        record = queries.find(self._host.database(), wish.project, fingerprint)
        if record is None:
            raise NotFoundError("Image not found")
        source = f"/1.0/images/{fingerprint}"
        self._host.lifecycle(
            "image-created", source, project=wish.project, caller=caller, context={"type": record.image.type}
        )
        return record


def _teller(report: Report) -> Told:
    def told(part: str, done: int, total: int, speed: int) -> None:
        percent = min(100, done * 100 // total) if total else None
        report("download", percent, speed, progress_text(part, ProgressReport(done, percent, speed)))

    return told


def _with(origin: ImageOrigin, fingerprint: str) -> ImageOrigin:
    return msgspec.structs.replace(origin, fingerprint=fingerprint)


def _wanted(project: str, post: ImagesPost, found: Found) -> Wish:
    """Return what a request wants to make of an image that it has another server asked for."""
    follow = found.name if not found.fingerprint.startswith(found.name) and not found.origin.secret else ""
    return Wish(
        project,
        auto_update=post.auto_update,
        public=post.public,
        follow=follow if found.origin.protocol != "direct" else "",
        filename=post.filename,
        properties=post.properties,
        aliases=[(alias.name, alias.description) for alias in post.aliases],
        profiles=("default",) if post.profiles is None else tuple(post.profiles),
        names_profiles=post.profiles is not None,
        expires_at=post.expires_at,
    )
