"""`incus rebuild`: another root file system for a stopped instance, with its name, configuration and devices.

Owns the checks, with Incus' texts, and what the new image changes of the row. The work is the plan "instance.rebuild"
(actors/instances/plans.py): until the new files are whole, the old ones stay.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from incus_actors.actors.host import Host, source_of
from incus_actors.actors.instances.plans import Contents
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.instance_config import SAVED
from incus_actors.drivers.base import ProgressReport, RunStatus
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceSource
from incus_actors.services.images.images import ImageService
from incus_actors.services.images.remotes import Found, Named, RemoteImageService
from incus_actors.services.instances.create import check_image
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.instances.sources import is_confined
from incus_actors.services.progress import Report, progress_text
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.projects.remains import check_remains
from incus_actors.state.queries import images as image_queries
from incus_actors.state.queries.images import ImageRecord
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instance_snapshots as snapshot_transactions
from incus_actors.state.transactions import instances as transactions

HAS_SNAPSHOTS = "Cannot remove an instance volume that has snapshots"
STAGE = "create_instance_from_image_unpack"


class RebuildPost(msgspec.Struct, kw_only=True):
    """`POST …/rebuild`."""

    source: InstanceSource = msgspec.field(default_factory=InstanceSource)


class RebuildService:
    """Called by requests.py on the member that has the instance."""

    def __init__(
        self,
        host: Host,
        system: ActorSystem,
        instances: InstanceService,
        images: ImageService,
        remotes: RemoteImageService,
    ) -> None:
        self._host = host
        self._plans = Plans(host, system)
        self._instances = instances
        self._images = images
        self._remotes = remotes

    async def check(
        self, project: str, name: str, post: RebuildPost, caller: Caller | None = None
    ) -> ImageRecord | Found | None:
        """Return the image, or what its name means on the server that is to be asked; None for an empty root file system.

        Raises NotFoundError, BadRequestError for an instance that runs.
        """
        record = self._instances.record(project, name)
        if self._host.status(record) is not RunStatus.STOPPED:
            raise BadRequestError("Instance must be stopped to be rebuilt")
        if post.source.type == "none":
            return None
        if post.source.type != "image":
            raise BadRequestError(f'Unknown instance source type "{post.source.type}"')
        if post.source.server:
            named = Named.by(post.source, record.type, record.architecture)
            return await self._remotes.look_up(project, named, confined=is_confined(caller))
        database, wanted = self._host.database(), post.source.fingerprint
        if not wanted:
            alias = image_queries.alias(database, project, post.source.alias)
            wanted = "" if alias is None else alias.alias.target
        image = image_queries.find(database, project, wanted) if wanted else None
        if image is None:
            raise NotFoundError(f'Image "{post.source.fingerprint or post.source.alias}" not found')
        return image

    async def rebuild(
        self, instance: tuple[str, str], image: ImageRecord | Found | None, report: Report, caller: Caller | None = None
    ) -> None:
        """Do it. Raises what the operation shows as its error; then the instance is as it was."""
        record = self._instances.record(*instance)

        def unpacked(progress: ProgressReport) -> None:
            report(STAGE, progress.percent, progress.speed_bytes, progress_text("Unpacking image", progress))

        self._host.check([snapshot_transactions.none_of(record.id)], _refusals(image))  # before an image comes
        if isinstance(image, Found):
            image = await self._remotes.for_instance(instance[0], image, report, asked=self._host.member_id())
        if image is not None:
            check_image(image, record.type)
        keys = _changed_keys(record, image)
        if image is None:
            await self._run(record, keys, None)
        else:
            config, fingerprint = {**record.config, **keys}, image.image.fingerprint
            project_guard.check_size(self._host.database(), record.project, record.type, record.name, config)
            with self._host.pins.hold(fingerprint):
                files = await self._images.local_files(fingerprint, report)
                await self._run(record, keys, Contents(files, unpacked))
            await self._images.touch(image.id)
        source = source_of(record.project, record.name)
        self._host.lifecycle("instance-rebuilt", source, project=record.project, caller=caller, name=record.name)

    async def _run(self, record: InstanceRecord, keys: dict[str, str], contents: Contents | None) -> None:
        """Raises ApiError."""
        check_remains(self._host.database(), record.project)
        no_snapshots = snapshot_transactions.none_of(record.id)  # some may have been made meanwhile
        with self._plans.new("instance.rebuild", record.id, {**keys, SAVED: ""}) as plan:
            here = transactions.still_theirs(record.id, record.node_id, record.project_id)
            await self._plans.begin(
                plan, replace(here, guards=(*here.guards, no_snapshots)), refusals=_refusals(contents)
            )
            try:
                await self._plans.run(plan, contents)
            except AskError as error:
                raise MemberError(f"The rebuild of the instance was interrupted: {error}") from error


def _refusals(new: object | None) -> dict[str, ApiError]:
    what = "rebuilding as an empty instance" if new is None else "rebuilding instance from image"
    return {"snapshots": MemberError(f"Failed {what}: {HAS_SNAPSHOTS}")}


def _changed_keys(record: InstanceRecord, image: ImageRecord | None) -> dict[str, str]:
    """Return the keys that the new image changes; "" takes one away."""
    old = {key: "" for key in record.config if key.startswith("image.")}
    if image is None:
        return {**old, "volatile.base_image": ""}
    new = {f"image.{key}": value for key, value in image.image.properties.items()}
    return {**old, **new, "volatile.base_image": image.image.fingerprint}
