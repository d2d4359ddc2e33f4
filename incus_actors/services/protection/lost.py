"""What dead servers had written beyond the copies that others went on with: `incus-actors ha lost` (docs/ha.md 7).

Owns how people look into these volumes and make instances of them; the volumes themselves are actors/copies/losers.py's, and are removed,
renamed and kept like any other. Called by ha_routes.py on the member that has the volume. Must never touch the instance that runs now,
nor believe what is in the volume: whoever may have volumes could write to it.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances.disks import spec_of
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ActivateVolume, CopyVolume
from incus_actors.domain import instances as rules
from incus_actors.domain.leases.leases import LOST, LOST_FILES, LOST_FROM, LOST_SINCE, LOST_UNTIL
from incus_actors.domain.members import parse_rfc3339_ns
from incus_actors.drivers.storage.backup_trees import check_tree
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.storage.written import Written, written_since
from incus_actors.drivers.templates import mark
from incus_actors.errors import BadRequestError, NotFoundError
from incus_actors.model.architectures import native, number_of
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancesPost
from incus_actors.model.phases import Phase
from incus_actors.services.instances.create import InstanceCreator
from incus_actors.services.instances.origins import Origin
from incus_actors.services.progress import Unwatched
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import projects
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.volumes import VolumeRow

WORK_S: Final = 24 * 3600.0


class LostVolume(Struct, frozen=True):
    """`instance`: whose it was, as "web-1", or "web-1/data" for a volume that was attached to it; `since`: what it holds beyond the copy was written after that; `until`: when it is removed, "" for never.
    `owner`: the project of that instance, which may have its volumes in another `project`; "?" if it is no more."""

    id: int
    name: str
    pool: str
    project: str
    member: str
    instance: str
    since: str
    until: str
    owner: str


class LostVolumes:
    """One per daemon."""

    def __init__(self, host: Host, system: ActorSystem, creator: InstanceCreator) -> None:
        self._host = host
        self._system = system
        self._creator = creator

    def all_of(self) -> list[LostVolume]:
        """Return those of all members, in order of name."""
        database = self._host.database()
        rows = sorted(queries.with_key(database, LOST), key=lambda row: (row.name, row.id))
        names = {project.id: project.name for project in projects.projects(database)}
        return [
            _shown(row, names.get(queries.only_for(database, row) or row.project_id, "?"))
            for row in rows
            if LOST_FROM in row.config and row.phase is not Phase.CREATING
        ]

    def member_of(self, volume_id: int) -> int | None:
        """Return who has one. Raises NotFoundError."""
        return self._row(volume_id).node_id

    def _row(self, volume_id: int) -> VolumeRow:
        for row in queries.with_key(self._host.database(), LOST):
            if row.id == volume_id and LOST_FROM in row.config and not row.phase:
                return row
        raise NotFoundError("There is no such lost volume")

    async def files(self, volume_id: int) -> list[Written]:
        """Return what was written there and nobody else had, the newest first: the first LOST_FILES that are found. Raises ApiError."""
        row = self._row(volume_id)
        path = await self._system.ref(STORAGE_PATH).ask(ActivateVolume(spec_of(self._host, row)), deadline_s=60)
        try:
            since_s = parse_rfc3339_ns(row.config.get(LOST_SINCE, "")) / 1e9
        except ValueError:  # nobody knows, or its owner has written something else there
            since_s = 0.0
        return await written_since(path, since_s, LOST_FILES)

    async def restore(self, volume_id: int, name: str, caller: Caller | None = None) -> str:
        """Make a stopped instance of it, configured like the one that wrote it, if that is still there; return its name. The volume stays.
        Raises ApiError."""
        row = self._row(volume_id)
        if "/" in row.config[LOST_FROM]:  # what was attached to it
            raise BadRequestError(
                f'It was attached to an instance: "incus storage volume attach {row.pool} {row.name} INSTANCE PATH" shows what is in it'
            )
        project = self._project_of(row)
        original = instance_queries.find(self._host.database(), project, row.config[LOST_FROM])
        post = self._like(original, row)
        post.name = name or row.name.replace(".", "-")[-63:].lstrip("-0123456789")
        checked = self._creator.check_settings(project, post)
        storage = self._system.ref(STORAGE_PATH)

        async def fill(_record: InstanceRecord, volume: VolumeSpec) -> None:
            await storage.ask(CopyVolume(spec_of(self._host, row), volume), deadline_s=WORK_S)
            path = await storage.ask(ActivateVolume(volume), deadline_s=60)
            await check_tree(volume, path)
            await on_pool(mark, path, "copy")

        architecture = native() if original is None else original.architecture
        image = "" if original is None else original.config.get("volatile.base_image", "")
        origin = Origin(number_of(architecture), image, trigger="copy")
        await self._creator.make(checked, origin, fill, Unwatched(), caller)
        return checked.post.name

    def _project_of(self, row: VolumeRow) -> str:
        """Return the project of the instance that wrote it: in "default" a tenant's files would run without his restrictions."""
        database = self._host.database()
        whose = queries.only_for(database, row)
        for project in projects.projects(database):
            if project.id == whose:
                return project.name
        raise NotFoundError("The project of the instance that wrote it is no more")

    def _like(self, original: InstanceRecord | None, row: VolumeRow) -> InstancesPost:
        """Return a request for an instance like another one, in the pool of the volume."""
        post = InstancesPost()
        if original is not None:
            post.config = {key: value for key, value in original.config.items() if rules.is_copied_key(key)}
            post.devices = {name: dict(device) for name, device in original.devices.items()}
            post.profiles = list(original.profiles)
        expanded = {} if original is None else original.expanded_devices
        name = next((name for name, device in expanded.items() if rules.is_root_disk(device)), "root")
        root = {key: value for key, value in expanded.get(name, {}).items() if not key.startswith("initial.")}
        size = {"size": row.config["size"]} if original is None and row.config.get("size") else {}
        post.devices[name] = {**root, **size, "type": "disk", "path": "/", "pool": row.pool}
        return post


def _shown(row: VolumeRow, owner: str) -> LostVolume:
    config = row.config
    return LostVolume(
        row.id,
        row.name,
        row.pool,
        row.project,
        row.location,
        config[LOST_FROM],
        config.get(LOST_SINCE, ""),
        config.get(LOST_UNTIL, ""),
        owner,
    )
