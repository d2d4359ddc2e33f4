"""What a new instance is made from: an image, here or on another server, or another instance or a snapshot of it.

Owns finding it, with Incus' texts, and what a request that says little takes over from it. Used by the services that create;
must never look at the machine: what is copied may be another member's.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from incus_actors.actors.host import Host, check_usable
from incus_actors.domain.instances import is_copied_key
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.model.caller import Caller, check_may_use
from incus_actors.model.instances import InstancesPost
from incus_actors.services.images.remotes import Named, RemoteImageService
from incus_actors.state.queries import images as image_queries
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.images import ImageRecord
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.volumes import VolumeRow
from incus_actors.state.reader import Reader


class InstanceSources:
    """`project` is the one that the request names."""

    def __init__(self, host: Host, remotes: RemoteImageService) -> None:
        self._host = host
        self._remotes = remotes

    async def find(self, project: str, post: InstancesPost, caller: Caller | None = None) -> str | None:
        """Return the architecture that the member must be able to run, None if there is no such image here.

        An image of another server is looked up there, and what its name means now is written into the request: the member
        that will have the instance need not ask again. Raises ApiError.
        """
        source = post.source
        source.asked = self._host.member_id()
        if source.type == "copy":
            record = find_source(self._host.database(), project, post, caller).record
            post.type = record.type  # not every member can have each
            return record.architecture
        if source.type in ("none", "migration"):
            return post.architecture or None
        if not source.server:
            found = self.image(project, post)
            if found is not None:
                post.type = post.type or found.image.type
            if found is not None and post.profiles is None:  # the image says which ones its instances get
                known = queries.profile_ids(self._host.database(), project, set(found.image.profiles))
                post.profiles = [name for name in found.image.profiles if name in known]
            return found.image.architecture if found else None
        meant = await self._remotes.look_up(project, named(post), confined=is_confined(caller))
        source.fingerprint = meant.fingerprint
        return meant.architecture or None

    def image(self, project: str, post: InstancesPost) -> ImageRecord | None:
        """Return the image of this cluster that a request means, the newest if its properties name several.

        Cached ones have the properties that somebody's server gave them: they are found by name only.
        """
        database, source = self._host.database(), post.source
        if source.fingerprint:
            return image_queries.find(database, project, source.fingerprint)
        if source.alias:
            alias = image_queries.alias(database, project, source.alias)
            return None if alias is None else image_queries.find(database, project, alias.alias.target)
        found = [
            record
            for record in image_queries.own_of(database, project)
            if all(record.image.properties.get(key) == value for key, value in source.properties.items())
        ]
        return max(found, key=lambda record: record.image.created_at, default=None)


def type_of(post: InstancesPost) -> str:
    """Return the type of instance that a request means."""
    return post.type or "container"


def named(post: InstancesPost) -> Named:
    """Return the image of another server that a request names."""
    return Named.by(post.source, post.type, post.architecture)


def is_confined(caller: Caller | None) -> bool:
    """Return whether a caller is limited to projects: it may have the daemon connect to public addresses only."""
    return caller is not None and caller.limited


# --- other instances ---------------------------------------------------------------------------------------------


class CopySource(Struct, frozen=True):
    """`snapshot`: that one as it was, instead of the instance as it is; `snapshots`: those that come along, the oldest first."""

    record: InstanceRecord
    volume: VolumeRow
    snapshot: InstanceSnapshotRow | None
    snapshots: tuple[InstanceSnapshotRow, ...]

    @property
    def config(self) -> Mapping[str, str]:
        """What it is configured as."""
        return self.record.config if self.snapshot is None else self.snapshot.config

    @property
    def devices(self) -> Mapping[str, Mapping[str, str]]:
        """Its own devices."""
        return self.record.devices if self.snapshot is None else self.snapshot.devices


def find_source(db: Reader, project: str, post: InstancesPost, caller: Caller | None) -> CopySource:
    """Return what `post` copies. Raises BadRequestError, NotFoundError; ForbiddenError if it is in a project that is closed to the
    caller (None: ourselves)."""
    source = post.source
    if not source.source:
        raise BadRequestError("Must specify a source instance")
    check_may_use(caller, source.project or project)
    name, _, wanted = source.source.partition("/")
    record = queries.find(db, source.project or project, name)
    if record is None:
        raise queries.missing(db, source.project or project, name)
    check_usable(record.phase)
    snapshots = [row for row in snapshot_queries.snapshots(db, [record.id]).get(record.id, []) if not row.phase]
    snapshot = next((row for row in snapshots if row.name == wanted), None)
    if wanted and snapshot is None:
        raise NotFoundError("Instance snapshot not found")
    return CopySource(
        record=record,
        volume=root_volume(db, record),
        snapshot=snapshot,
        snapshots=() if wanted or source.instance_only else tuple(snapshots),
    )


def root_volume(db: Reader, record: InstanceRecord) -> VolumeRow:
    """Return the row of the root volume of an instance. Raises MemberError without one."""
    found = volume_queries.root_of(db, record.project_id, record.name, record.node_id)
    if found is None:
        raise MemberError("Failed getting instance pool: Instance storage pool not found")
    return found


def complete(post: InstancesPost, source: CopySource) -> None:
    """Fill in what the request doesn't say with what the source has."""
    copied = {key: value for key, value in source.config.items() if is_copied_key(key)}
    given = {key: value for key, value in post.config.items() if is_copied_key(key)}
    post.config = {**copied, **given}
    post.devices = {**{name: dict(device) for name, device in source.devices.items()}, **post.devices}
    if post.profiles is None:
        post.profiles = list(source.record.profiles)
    post.type = source.record.type
