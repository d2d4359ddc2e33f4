"""What requests on images mean: refused at once, passed on to another member, or a job that the front door runs.

Owns these decisions, and what an operation is called and is about. Called by whoever lets requests in, with who asks; the work is
ImageService's. Must never do it itself.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.services.images.aliases import check_wished
from incus_actors.services.images.rows import missing
from incus_actors.services.images.secrets import VALID_S
from incus_actors.services.jobs import Job, Task, Token, Watched
from incus_actors.services.projects.sharing import visible
from incus_actors.services.storage.snapshots import normal_time
from incus_actors.services.urls import url_of
from incus_actors.state.queries import instances as queries

if TYPE_CHECKING:
    from incus_actors.actors.host import Host
    from incus_actors.drivers.images.base import ImageFiles
    from incus_actors.model.caller import Caller
    from incus_actors.model.images import Image, ImageExportPost, ImagesPost
    from incus_actors.services.images.images import ImageService, Upload
    from incus_actors.services.progress import Report

T = TypeVar("T")
HasToken = Callable[[str, str], Awaitable[bool]]  #: by project and secret
_TOKEN = "Image download token"  # noqa: S105 - what an operation is called


class Expected(Protocol):
    """The operation of a token for an image that another server was to bring (`create` made it)."""

    metadata: dict[str, Any] | None

    async def cancel(self) -> None:
        """End it: the image is here."""


class ImageRequests:
    """`project` in every method is the one that the request names. Each raises what is refused before an operation begins."""

    def __init__(self, host: Host, images: ImageService) -> None:
        self._host = host
        self._images = images

    def listed(self, project: str | None, caller: Caller) -> list[Image]:
        """Return the images that a project uses (None: all the caller's); for a stranger the public ones. Raises NotFoundError."""
        if not caller.trusted:
            return self._images.public_images(project or "default")
        return visible(caller, project, self._images.list_images(project))

    async def shown(self, project: str, fingerprint: str, secret: str, caller: Caller, has_token: HasToken) -> Image:
        """Return an image if the caller may see it: a stranger a public one, or with its `secret`, for as long as the project
        `has_token` with that. Raises NotFoundError."""
        if caller.trusted:
            return self._images.get(project, fingerprint)
        # The signature first: a guess costs other members nothing
        image = self._images.shown_to_strangers(project, fingerprint, secret)
        if not image.public and not await has_token(project, secret):
            raise NotFoundError(f'Image "{fingerprint}" not found')
        return image

    @contextlib.asynccontextmanager
    async def exported(
        self, project: str, fingerprint: str, secret: str, caller: Caller, has_token: HasToken
    ) -> AsyncIterator[tuple[Image, ImageFiles]]:
        """Give an image that is `shown`, and its files, which are kept meanwhile. Raises NotFoundError."""
        image = await self.shown(project, fingerprint, secret, caller, has_token)
        async with self._images.exporting(project, image.fingerprint, caller) as files:
            yield image, files

    def holder(self, fingerprint: str, caller: Caller) -> int | None:
        """Return another member that is to send an image's files; None: this one."""
        if caller.forwarded or self._images.files(fingerprint) is not None:
            return None
        return next((member for member in self._images.holders(fingerprint) if member != self._host.member_id()), None)

    async def create(
        self, project: str, post: ImagesPost, pass_on: Callable[[int], Awaitable[T]], caller: Caller
    ) -> Job | Token | T:
        """Return how an image is made of an instance, or fetched from another server, or with which secret that one can bring it; or
        what `pass_on` returns, if the instance is another member's: it is given the id of that one."""
        check_wished(post.aliases)
        images, source = self._images, post.source
        if source.mode == "push" and source.type in ("", "image"):
            normal_time(post.expires_at)
            images.profile_ids(project, post.profiles or ())
            return _expect(post)
        if source.type in ("image", "url"):

            async def fetch(report: Report) -> Mapping[str, Any]:
                normal_time(post.expires_at)
                images.profile_ids(project, post.profiles)
                record = await images.remotes.add(project, post, report, confined=caller.limited, caller=caller)
                return {"fingerprint": record.image.fingerprint, "size": str(record.image.size)}

            return Job("Downloading image", fetch, may_cancel=True)
        if source.type not in ("instance", "snapshot"):
            raise MemberError("Invalid images JSON")
        name = source.name.partition("/")[0]
        location = queries.location_of(self._host.database(), project, name)
        if location is None:
            raise missing(project, name)
        if location.node_id != self._host.member_id():
            return await pass_on(location.node_id)

        async def publish(report: Report) -> Mapping[str, Any]:
            images.profile_ids(project, post.profiles)
            told: dict[str, str] = {}
            await images.publisher.publish(
                project, post, report, lambda found, size: told.update(fingerprint=found, size=str(size)), caller
            )
            return told

        return Job("Downloading image", publish, open_to_others=post.public)

    def take(self, upload: Upload, expected: Expected | None, caller: Caller) -> Task:
        """Return how an image is checked and registered that comes in right now. `expected`: it came with the secret of this one."""
        wished = {} if expected is None else expected.metadata or {}
        if expected is not None:
            upload.public, upload.properties = bool(wished["public"]), wished["properties"] or {}
            upload.expires_at, upload.filename = wished["expires_at"], wished.get("filename", upload.filename)
            upload.profiles = wished.get("profiles", upload.profiles)

        upload.aliases = {**upload.aliases, **{one["name"]: one["description"] for one in wished.get("aliases", ())}}

        async def take(operation: Watched) -> None:
            self._images.aliases.check_free(upload.project, list(upload.aliases))
            self._images.profile_ids(upload.project, upload.profiles)
            upload.found = lambda found, size: operation.update({"fingerprint": found, "size": str(size)})
            await self._images.add(upload, caller)
            if expected is not None:
                await expected.cancel()

        # Whoever brings it may wait for its end.
        metadata = None if expected is None else {"secret": secrets.token_hex(32)}
        return Task("Downloading image", take, metadata=metadata)

    def secret(self, project: str, fingerprint: str, caller: Caller) -> Token:
        """Return a secret with which another server can fetch this image for a while; a tenant's ends with his rights."""
        whole = self._images.get(project, fingerprint).fingerprint
        about = {"images": [url_of("images", whole, project=project)]}
        secret = self._images.secrets.make(project, whole, caller.username if caller.limited else "")
        return Token(_TOKEN, about, {"secret": secret}, VALID_S)

    def delete(self, project: str, fingerprint: str, caller: Caller) -> Job:
        """Return how an image is removed, also one that instances were made from."""
        self._images.editable(project, fingerprint)

        async def delete(_report: Report) -> None:
            await self._images.delete(project, fingerprint, caller)

        return Job("Deleting image", delete, {"images": [url_of("images", fingerprint)]})

    def refresh(self, project: str, fingerprint: str) -> Job:
        """Return how an image is replaced by a newer one from where it came."""
        whole = self._images.whole(project, fingerprint)

        async def refresh(report: Report) -> Mapping[str, Any]:
            return {"refreshed": await self._images.refresh(project, whole, report)}

        return Job("Refreshing image", refresh)

    def push(self, project: str, fingerprint: str, post: ImageExportPost, caller: Caller) -> Job:
        """Return how an image is brought to another server, which has given a secret for it."""
        images, whole = self._images, self._images.get(project, fingerprint).fingerprint

        async def push(report: Report) -> None:
            files = await images.local_files(whole, report)
            async with images.lend(project, whole):
                await images.remotes.push(project, files, post, report, confined=caller.limited)

        return Job("Exporting image", push, open_to_others=True)


def _expect(post: ImagesPost) -> Token:
    """Return a secret with which another server can bring this image. Raises BadRequestError."""
    if not post.source.fingerprint:
        raise BadRequestError("A fingerprint is needed for an image that is pushed")
    metadata = {
        "aliases": [{"name": alias.name, "description": alias.description} for alias in post.aliases],
        "expires_at": post.expires_at,
        "properties": post.properties or None,
        "public": post.public,
        "secret": secrets.token_hex(32),
        **({"filename": post.filename} if post.filename else {}),
        **({} if post.profiles is None else {"profiles": post.profiles}),
    }
    return Token(_TOKEN, {"images": [url_of("images", post.source.fingerprint)]}, metadata, VALID_S)
