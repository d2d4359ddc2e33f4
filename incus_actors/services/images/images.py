"""Images: import, list, change, delete (docs/rest-api.md 11).

Owns their rules with Incus' texts and who gets copies; called by image_routes.py and by the creation of
instances. Image files are kept by ImagesActors; bytes come from HTTP bodies through ImageStore. Must never list an
image whose file is nowhere.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from incus_actors.actors.host import IMAGES_PATH, Host
from incus_actors.actors.images.images import FetchImage, Reconcile
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.uploads import Uploads
from incus_actors.consensus.commit import Expect, decided, until_unchanged
from incus_actors.domain.image_times import time_of
from incus_actors.drivers.base import ProgressReport
from incus_actors.drivers.disk_room import LOOK_EVERY_BYTES
from incus_actors.drivers.images.base import AddedImage, ImageFiles
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
    OutcomeUnknownError,
)
from incus_actors.model.architectures import number_of
from incus_actors.model.caller import Caller
from incus_actors.model.images import (
    FINGERPRINT,
    Image,
    ImagePatch,
    ImagePut,
    ImageUpdateSource,
)
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.transaction import joined
from incus_actors.services.images.aliases import ImageAliasService
from incus_actors.services.images.replicas import replicas
from incus_actors.services.images.requests import ImageRequests
from incus_actors.services.images.rows import DUPLICATE, check_project, commit, find_record, while_counted
from incus_actors.services.images.secrets import ImageSecrets
from incus_actors.services.instances.instances import Members
from incus_actors.services.progress import Report, Unwatched, progress_text
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.storage.snapshots import normal_time
from incus_actors.state.queries import certificates
from incus_actors.state.queries import images as queries
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries.projects import owner_id
from incus_actors.state.transactions import images as transactions
from incus_actors.state.transactions import unchanged
from incus_actors.state.transactions.images import ImageChange, NewImage
from incus_actors.tasks import spawn

if TYPE_CHECKING:
    from incus_actors.services.images.publish import PublishService
    from incus_actors.services.images.remotes import RemoteImageService

_log = logging.getLogger(__name__)

FETCH_S = 3600.0
DROP_S = 60.0
LISTS_MAX = 8  #: kept between two changes


def _untold(_fingerprint: str, _size_bytes: int) -> None:
    """Nobody wants to know."""


class Upload(msgspec.Struct):
    """An image that comes in. `found(fingerprint, size_bytes)` is called when the hash is known. Without `profiles` it has the default one."""

    project: str
    metadata: AsyncIterator[bytes]
    rootfs: AsyncIterator[bytes] | None
    found: Callable[[str, int], None] = _untold
    filename: str = ""
    public: bool = False
    properties: Mapping[str, str] = msgspec.field(default_factory=dict)
    expected_fingerprint: str = ""
    aliases: Mapping[str, str] = msgspec.field(default_factory=dict)  #: with their descriptions
    profiles: Sequence[str] | None = None
    expires_at: str = ""  #: instead of what the image says


class ImageService:
    """`project` in every method is the one that the request names; images may belong to "default"."""

    def __init__(self, host: Host, system: ActorSystem, members: Members) -> None:
        self._host = host
        self._system = system
        self._members = members
        self._listed: dict[str | None, list[Image]] = {}
        self._listed_at: object = None
        self.secrets = ImageSecrets(host.directory)
        self.aliases = ImageAliasService(host)
        self.requests = ImageRequests(host, self)
        self.publisher: PublishService  #: images of instances; set likewise
        self.remotes: RemoteImageService  #: images of other servers; set by whoever builds both

    # --- reading --------------------------------------------------------------------------------------------

    def list_images(self, project: str | None) -> list[Image]:
        """Return the images that a project uses (None: all projects). They are kept until anything in the database changes, and
        shared: not to be changed. Raises NotFoundError for a project that isn't there."""
        if project is not None:
            check_project(self._host.database(), project)
        return self._listed_images(project)

    def public_images(self, project: str) -> list[Image]:
        """Return what strangers see of a project's images, whom it is nobody's business to tell which projects there are."""
        return [for_strangers(image) for image in self._listed_images(project) if image.public]

    def _listed_images(self, project: str | None) -> list[Image]:
        database = self._host.database()
        version = database.scalar("PRAGMA data_version"), database.switches  # asking may be a switch
        if version != self._listed_at or len(self._listed) >= LISTS_MAX:
            self._listed, self._listed_at = {}, version
        if project not in self._listed:
            with database.snapshot() as snapshot:
                self._listed[project] = [record.image for record in queries.all_of(snapshot, project)]
        return self._listed[project]

    def get(self, project: str, fingerprint: str) -> Image:
        """Return one image by fingerprint or the beginning of it. Raises NotFoundError `Image "x" not found`."""
        return find_record(self._host.database(), project, fingerprint, f'Image "{fingerprint}" not found').image

    def whole(self, project: str, fingerprint: str) -> str:
        """Return the fingerprint that begins so. Raises NotFoundError "Image not found"."""
        return find_record(self._host.database(), project, fingerprint).image.fingerprint

    def holders(self, fingerprint: str) -> list[int]:
        """Return the members that have the file, this one first, then those that answer."""
        own = self._host.member_id()
        found = queries.holders(self._host.database(), fingerprint)
        return sorted(found, key=lambda member: (member != own, not self._members.online(member), member))

    async def replicas(self) -> list[dict[str, Any]]:
        """Return who has which image, and what is on its way (services/images/replicas.py)."""
        return await replicas(self._host, self._system)

    async def refresh(self, project: str, fingerprint: str, report: Report) -> bool:
        """Replace an image by a newer one from its source; return whether there was one. Raises ApiError."""
        record = find_record(self._host.database(), project, fingerprint)
        failed = f'Failed to update image "{record.image.fingerprint}" in project "{project}": '
        if not isinstance(record.image.update_source, ImageUpdateSource):
            raise BadRequestError(f"{failed}Image source not found")
        try:
            return await self.remotes.refresh(record, record.image.update_source, report)
        except MemberError as error:
            raise MemberError(f"{failed}{error}") from error

    def shown_to_strangers(self, project: str, fingerprint: str, secret: str) -> Image:
        """Return a public image, or one that the secret is for. Raises NotFoundError, as for one that there isn't."""
        image = self.get(project, fingerprint)
        may_use = partial(certificates.may_use, self._host.database(), project)
        if not image.public and not self.secrets.check(project, image.fingerprint, secret, may_use):
            raise NotFoundError(f'Image "{fingerprint}" not found')
        return for_strangers(image)

    def files(self, fingerprint: str) -> ImageFiles | None:
        """Return the files if they are on this member (full fingerprint)."""
        return self._host.images.get(fingerprint) if FINGERPRINT.fullmatch(fingerprint) else None

    @contextlib.asynccontextmanager
    async def exporting(self, project: str, fingerprint: str, caller: Caller) -> AsyncIterator[ImageFiles]:
        """Give the files to somebody who takes them, and keep them meanwhile. Raises NotFoundError if they aren't here."""
        files = self.files(fingerprint)
        if files is None and not caller.trusted:  # another member would not know who asks: the files come here
            files = await self.local_files(fingerprint, Unwatched())
        if files is None:
            raise NotFoundError(f'Image "{fingerprint}" not found')
        if caller.trusted:  # strangers, who may do so without end, are nobody's concern
            self._tell("image-retrieved", project, fingerprint, caller)
        async with self.lend(project, fingerprint):
            yield files

    def lend(self, project: str, fingerprint: str) -> contextlib.AbstractAsyncContextManager[None]:
        """Keep the files for a reader outside of the cluster: see `while_counted`."""
        return while_counted(self._host, project, fingerprint)

    def hold(self, fingerprint: str) -> contextlib.AbstractContextManager[None]:
        """Keep the files from being removed while they are read."""
        return self._host.pins.hold(fingerprint)

    # --- import ---------------------------------------------------------------------------------------------

    async def add(self, upload: Upload, caller: Caller | None = None) -> str:
        """Store, check and register an image; return its fingerprint. Only administrators' are checked at once.

        Raises BadRequestError, ConflictError with what the operation shows.
        """
        project = upload.project
        sizes = _Counted(
            self._host.uploads, project, lambda size: project_guard.check_image(self._host.database(), project, size)
        )
        with contextlib.ExitStack() as held:
            held.callback(sizes.end)

            async def accept(fingerprint: str) -> None:
                held.enter_context(self._host.pins.hold(fingerprint))
                if upload.expected_fingerprint and upload.expected_fingerprint != fingerprint:
                    raise BadRequestError(
                        f"fingerprints don't match, got {fingerprint} expected {upload.expected_fingerprint}"
                    )
                upload.found(fingerprint, sizes.size_bytes)
                if self._exists(upload.project, fingerprint):
                    raise ConflictError(DUPLICATE)

            turn = self._host.packing.image(None if caller is None or caller.unlimited else upload.project)
            rootfs = None if upload.rootfs is None else sizes.of(upload.rootfs)
            added = await self._host.images.add(sizes.of(upload.metadata), rootfs, accept=accept, turn=turn)
            try:
                await self._register(upload, added)
            except OutcomeUnknownError as error:  # the row may still come; so it may for who is cancelled
                spawn(self._drop_when_decided(added.files.fingerprint, error), name="an image that may have no row")
                raise
            except Exception:  # its project may have gone meanwhile: nobody would ever see the files
                held.close()
                await self._drop_unclaimed(added.files.fingerprint)
                raise
        fingerprint = added.files.fingerprint
        source = f"/1.0/images/{fingerprint}"
        self._host.lifecycle(
            "image-created", source, project=upload.project, caller=caller, context={"type": added.metadata.type}
        )
        for name in upload.aliases:
            self.aliases.created(project, name, fingerprint, caller)
        return fingerprint

    async def _drop_when_decided(self, fingerprint: str, error: OutcomeUnknownError) -> None:
        await decided(self._host.consensus(), error.proposal_id)
        await self._drop_unclaimed(fingerprint)

    async def _drop_unclaimed(self, fingerprint: str) -> None:
        """Have files removed that have no row, unless somebody else is about to make one."""
        try:
            await self._system.ref(IMAGES_PATH).ask(Reconcile(fingerprint), deadline_s=DROP_S)
        except ApiError as error:  # the next start does it
            _log.warning("the files of image %s stay: %s", fingerprint[:12], error)

    def _exists(self, project: str, fingerprint: str) -> bool:
        found = queries.find(self._host.database(), project, fingerprint)
        return found is not None

    async def _register(self, upload: Upload, added: AddedImage) -> None:
        database = self._host.database()
        project_id = owner_id(database, upload.project, "images")
        if not project_id:
            raise NotFoundError("Project not found")
        metadata = added.metadata
        new = NewImage(
            fingerprint=added.files.fingerprint,
            filename=upload.filename,
            size_bytes=added.files.size_bytes,
            public=upload.public,
            architecture=number_of(metadata.architecture),
            created_at=time_of(metadata.created_at),
            expires_at=time_of(upload.expires_at) or time_of(metadata.expires_at),
            uploaded_at=self._host.now(),
            project_id=project_id,
            properties={**metadata.properties, **upload.properties},
            profile_ids=self.profile_ids(upload.project, upload.profiles),
            node_id=self._host.member_id(),
            aliases=list(upload.aliases.items()),
            type=metadata.type,
        )
        project_guard.check_size(database, upload.project, "image", new.fingerprint, new.properties)

        async def attempt() -> None:
            with self._host.database().snapshot() as now:
                room = project_guard.check_image(now, upload.project, new.size_bytes)
            self.aliases.check_free(upload.project, list(upload.aliases))
            await commit(self._host, joined(transactions.create(new), room), ", ".join(upload.aliases))

        await until_unchanged(attempt, attempts=None)

    async def local_files(self, fingerprint: str, report: Report) -> ImageFiles:
        """Return the files, fetched from another member if they aren't here."""

        def told(progress: ProgressReport) -> None:
            report("download", progress.percent, progress.speed_bytes, progress_text("Downloading image", progress))

        try:
            found = await self._system.ref(IMAGES_PATH).ask(FetchImage(fingerprint, told), deadline_s=FETCH_S)
        except AskError as error:
            raise MemberError(f"The image transfer was interrupted: {error}") from error
        if not isinstance(found, ImageFiles):
            raise TypeError(f"the images actor answered {type(found).__name__}")
        return found

    async def touch(self, image_id: int) -> None:
        """Note the use of an image; that this may fail is no reason to fail anything else."""
        try:
            await self._host.commit(transactions.touch(image_id, self._host.now()))
        except ApiError as error:
            _log.info("the last use of image %d is not recorded: %s", image_id, error)

    # --- change, delete -------------------------------------------------------------------------------------

    def editable(self, project: str, fingerprint: str) -> dict[str, Any]:
        """Return what a PUT replaces: the ETag is made of it. Raises NotFoundError "Image not found"."""
        return editable(find_record(self._host.database(), project, fingerprint).image)

    async def update(
        self,
        project: str,
        fingerprint: str,
        put: ImagePut,
        caller: Caller | None = None,
        *,
        expect: Expect | None = None,
    ) -> None:
        """Replace what a user may change. Raises PreconditionFailedError."""
        await self._update(project, fingerprint, lambda _image: put, caller, expect)

    async def patch(
        self,
        project: str,
        fingerprint: str,
        patch: ImagePatch,
        caller: Caller | None = None,
        *,
        expect: Expect | None = None,
    ) -> None:
        """Change single fields and properties. Raises PreconditionFailedError."""
        await self._update(project, fingerprint, lambda image: _patched(image, patch), caller, expect)

    async def _update(
        self,
        project: str,
        fingerprint: str,
        wanted: Callable[[Image], ImagePut],
        caller: Caller | None,
        expect: Expect | None,
    ) -> None:
        async def attempt() -> str:
            image_id = find_record(self._host.database(), project, fingerprint).id
            with unchanged.reading(self._host.database(), unchanged.IMAGE, image_id) as guard:
                image = find_record(self._host.database(), project, fingerprint).image
            if expect is not None:
                expect(editable(image))
            change = self._change(project, wanted(image))
            project_guard.check_size(self._host.database(), project, "image", image.fingerprint, change.properties)
            await commit(self._host, transactions.update(image_id, change, guard))
            return image.fingerprint

        self._tell("image-updated", project, await until_unchanged(attempt), caller)

    def _change(self, project: str, put: ImagePut) -> ImageChange:
        normal_time(put.expires_at)
        return ImageChange(
            auto_update=put.auto_update,
            public=put.public,
            expires_at=None if put.expires_at in ("", ZERO_TIME) else put.expires_at,
            properties={key: value for key, value in put.properties.items() if value},
            profile_ids=self.profile_ids(project, put.profiles),
        )

    def profile_ids(self, project: str, wanted: Sequence[str] | None) -> list[int]:
        """Return the ids of an image's profiles, None: of the default one. Raises MemberError for one that isn't there."""
        wanted = ["default"] if wanted is None else wanted
        ids = instance_queries.profile_ids(self._host.database(), project, set(wanted))
        for profile in wanted:
            if profile not in ids:
                raise MemberError(f"Profile '{profile}' doesn't exist")
        return sorted(ids.values())

    async def delete(self, project: str, fingerprint: str, caller: Caller | None = None) -> None:
        """Remove an image; the members that have its file remove that when they see it."""
        record = find_record(self._host.database(), project, fingerprint)
        await commit(self._host, transactions.delete(record.id))
        self._tell("image-deleted", project, record.image.fingerprint, caller)
        for alias in record.image.aliases:
            self._tell("image-alias-deleted", project, f"aliases/{alias.name}", caller)

    def _tell(self, action: str, project: str, name: str, caller: Caller | None) -> None:
        self._host.lifecycle(action, f"/1.0/images/{name}", project=project, caller=caller)


class _Counted:
    """Counts the bytes of one upload, also among all `uploads` of its project. Now and then `check` is told of those, and may
    raise: what can't be kept isn't written to its end."""

    def __init__(self, uploads: Uploads, project: str, check: Callable[[int], object]) -> None:
        self._uploads = uploads
        self._project = project
        self._check = check
        self.size_bytes = 0

    async def of(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the same."""
        async for chunk in chunks:
            before = self._uploads.images[self._project]
            if (before + len(chunk)) // LOOK_EVERY_BYTES > before // LOOK_EVERY_BYTES:
                self._check(self._uploads.bytes_of(self._project) + len(chunk))
            self._uploads.images[self._project] += len(chunk)
            self.size_bytes += len(chunk)
            yield chunk

    def end(self) -> None:
        """It has its row, or is gone."""
        self._uploads.images -= Counter({self._project: self.size_bytes})


def for_strangers(image: Image) -> Image:
    """Return an image without what is nobody's business outside: the names of our members."""
    return msgspec.structs.replace(image, locations=[])


def editable(image: Image) -> dict[str, Any]:
    """Return what a PUT replaces, the same on every member."""
    return {
        "auto_update": image.auto_update,
        "properties": image.properties,
        "public": image.public,
        "expires_at": image.expires_at,
        "profiles": image.profiles,
    }


def _patched(image: Image, patch: ImagePatch) -> ImagePut:
    return ImagePut(
        auto_update=image.auto_update if patch.auto_update is None else patch.auto_update,
        properties={**image.properties, **(patch.properties or {})},
        public=image.public if patch.public is None else patch.public,
        expires_at=image.expires_at if patch.expires_at is None else patch.expires_at,
        profiles=image.profiles if patch.profiles is None else patch.profiles,
    )
