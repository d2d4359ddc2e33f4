"""What the services of storage volumes share: finding a volume, asking the StorageActor, taking back half-made ones.

Owns the lookups with Incus' texts. Used by services/storage/volumes.py and its siblings; must never act on a volume of
another member.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from msgspec import Struct

from incus_actors import lazy
from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances.disks import spec_of
from incus_actors.actors.plans.plans import Beginning, Plans
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.commit import DuplicateError, commit
from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.storage.base import StorageDriver
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import BadRequestError, ConflictError, MemberError, NotFoundError
from incus_actors.identity import Identity
from incus_actors.model import config_keys
from incus_actors.model.caller import Caller
from incus_actors.model.transaction import Outcome, Transaction, guards_of, portions
from incus_actors.services.projects import guard as project_guard
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries import projects
from incus_actors.state.queries import storage as pool_queries
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.projects import ProjectRow, owner_of
from incus_actors.state.queries.storage import PoolRow
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.volumes import NewSnapshot
from incus_actors.tasks import among

with lazy.imports():
    from incus_actors.actors.storage.plans import Fill


WORK_S = 24 * 3600.0  #: the longest that copying a volume may take
NOT_FOUND = "Storage pool volume not found"
NOT_ON_MEMBER = "Storage volume not found"  #: a member was named, and that one has no such volume
IN_USE = "The storage volume is still in use"
BUSY = "The storage volume is busy with something else"
EXISTS = "Volume by that name already exists"


class VolumeAddress(Struct, frozen=True):
    """How a request names a volume; `member_id` None: on whichever member it is. `limited`: by somebody who is held to some projects."""

    pool: str
    project: str
    type: str
    name: str
    member_id: int | None = None
    limited: bool = False


class VolumeTools:
    """One per daemon."""

    def __init__(self, host: Host, system: ActorSystem, identity: Identity) -> None:
        self.host = host
        self.system = system
        self.identity = identity
        self.plans = Plans(host, system)

    # --- finding --------------------------------------------------------------------------------------------

    def pool(self, name: str) -> PoolRow:
        """Return a pool. Raises NotFoundError "Storage pool not found"."""
        found = pool_queries.pool(self.host.database(), name)
        if found is None:
            raise NotFoundError("Storage pool not found")
        return found

    def project_id(self, project: str, type_: str = "custom") -> int:
        """Return the id of the project whose volumes of a type `project` uses: those of instances are never borrowed. Raises NotFoundError."""
        owner = self._owner(project)
        own = None if type_ == "custom" or owner.name == project else projects.project(self.host.database(), project)
        return (own or owner).id

    def project_name(self, project: str) -> str:
        """Return the name of the project whose volumes `project` uses. Raises NotFoundError."""
        return self._owner(project).name

    def _owner(self, project: str) -> ProjectRow:
        found = owner_of(self.host.database(), project, "storage.volumes")
        if found is None:
            raise NotFoundError(f'Failed to load project "{project}": Project not found')
        return found

    def check_type(self, type_: str) -> None:
        """Raise BadRequestError for a type that doesn't exist."""
        if type_ not in queries.TYPE_NUMBERS:
            raise BadRequestError("Invalid storage volume type name")

    def check_custom(self, type_: str) -> None:
        """Raise BadRequestError for any type but custom volumes: those of images belong to whoever has the image."""
        self.check_type(type_)
        if type_ != "custom":
            raise BadRequestError(f'Invalid storage volume type "{type_}"')

    def find(self, address: VolumeAddress, *, here: bool = False) -> VolumeRow:
        """Return one volume, of this member if it must be `here`. Raises NotFoundError, and MemberError (500, as Incus) when several members have one.

        Unpacked images are in no project, as instances of all share them: who is limited to projects finds none. Nor does he find what was the
        root disk of another project's instance.
        """
        self.check_type(address.type)
        pool_id = self.pool(address.pool).id
        project_id = self.project_id(address.project, address.type)
        found = queries.volumes(
            self.host.database(),
            pool_id=pool_id,
            project_ids=None if address.type == "image" else [project_id],
            type_=address.type,
            name=address.name,
            node_id=self.host.member_id() if here else address.member_id,
        )
        if address.limited:
            found = [one for one in found if not queries.is_withheld(self.host.database(), one, address.project)]
        if not found or (address.type == "image" and address.limited):
            raise NotFoundError(NOT_FOUND if address.member_id is None else NOT_ON_MEMBER)
        if len(found) > 1 and address.type != "custom":  # an instance that moves has a second one for a while
            found = [one for one in found if not one.phase] or found
        if len(found) > 1:
            raise MemberError(
                f'More than one cluster member has a volume named "{address.name}". Please target a specific member'
            )
        return found[0]

    def find_here(self, address: VolumeAddress) -> VolumeRow:
        """Return a custom volume of this member with nothing under way. Raises NotFoundError, BadRequestError."""
        row = self.find(address, here=True)
        self.check_idle(row)
        self.check_stays(row)
        return row

    def check_stays(self, row: VolumeRow) -> None:
        """Raise BadRequestError while a volume goes to another pool or project: what is done to it now would be left behind."""
        if row.id in self.host.leaving_volumes:
            raise BadRequestError(f'Storage volume "{row.name}" is being moved')

    def snapshots(self, row: VolumeRow, *, whole: bool = True) -> list[SnapshotRow]:
        """Return the snapshots of a volume; not `whole`: without their configuration."""
        return queries.snapshots(self.host.database(), [row.id], whole=whole).get(row.id, [])

    def snapshot(self, row: VolumeRow, name: str) -> SnapshotRow:
        """Return one snapshot of a volume. Raises NotFoundError."""
        for found in self.snapshots(row):
            if found.name == name:
                return found
        raise NotFoundError(NOT_FOUND)

    def check_idle(self, row: VolumeRow) -> None:
        """Raise BadRequestError while something is under way."""
        if row.phase:
            raise BadRequestError(f'Storage volume "{row.name}" is busy ({row.phase.name.lower()})')
        # What is made of it now would keep a half that nobody has checked, and on ZFS the way back
        if plan_queries.refreshes(self.host.database(), "volume", row.id):
            raise BadRequestError(f'Storage volume "{row.name}" is being refreshed')

    def member_id(self, name: str) -> int:
        """Return the id of a member by name. Raises NotFoundError."""
        for member_id, member in pool_queries.member_names(self.host.database()).items():
            if member == name:
                return member_id
        raise NotFoundError("Cluster member not found")

    # --- deciding -------------------------------------------------------------------------------------------

    def new_config(self, pool: PoolRow, given: Mapping[str, str], content: str) -> dict[str, str]:
        """Return the config of a new volume: what was given over the pool's `volume.*`."""
        config = config_keys.without_empty(given)
        for key, value in pool.config_on(self.host.member_id()).items():
            name = key.removeprefix("volume.")
            if name != key and name not in given and config_keys.volume_key_fits(name, pool.driver, content):
                config[name] = value
        return dict(sorted(config.items()))

    @staticmethod
    def check_config(name: str, config: Mapping[str, str], driver: str, content: str) -> None:
        """Raise MemberError (500, as Incus) for keys and values that can't be."""
        try:
            config_keys.validate_volume_config(name, config, driver, content)
        except config_keys.ConfigError as error:
            raise MemberError(str(error)) from None

    def is_in_use(self, row: VolumeRow) -> bool:
        """Return whether an instance of this member that runs, or is starting, has a volume as a disk: by its rows, or in fact."""
        uses = queries.uses(self.host.database(), pool=row.pool).of(row)
        named = (use.id for use in uses if use.kind == "instance" and use.node_id == self.host.member_id())
        return any(map(self._runs, named)) or self.host.given.is_held(row.id, self._runs)

    def _runs(self, instance_id: int) -> bool:
        try:
            record = self.host.record(instance_id)
        except NotFoundError:
            return False  # it has left, or never came
        return instance_id in self.host.starting or self.host.status(record) is not RunStatus.STOPPED

    def check_unused(self, row: VolumeRow) -> None:
        """Raise ApiError while somebody goes by the place of a volume."""
        self.check_stays(row)
        if row.id in self.host.replaced_volumes:  # before that has a plan, or without one
            raise BadRequestError(f'Storage volume "{row.name}" is being restored or refreshed')
        if self.is_in_use(row):
            raise MemberError("Volume is still in use by running instances")

    def check_profiles_can_follow(self, row: VolumeRow) -> None:
        """On each member the disk of a profile is that one's volume of the name. Raises BadRequestError if there are several."""
        database = self.host.database()
        in_profile = any(use.kind == "profile" for use in queries.uses(database, pool=row.pool).of(row))
        named = queries.volumes(
            database, pool_id=row.pool_id, project_ids=[row.project_id], type_="custom", name=row.name
        )
        if in_profile and any(one.node_id != row.node_id and not one.phase for one in named):
            raise BadRequestError(
                IN_USE,
                remedy="a profile has it, and the one of this name on another member: detach it first",
            )

    # --- acting ---------------------------------------------------------------------------------------------

    @contextmanager
    def replacing(self, row: VolumeRow, how: str) -> Iterator[None]:
        """Give a volume other files in this block, while no instance has it: what that wrote would be lost. Raises ApiError."""
        if self.is_in_use(row):
            raise MemberError(f"Cannot {how} custom volume used by running instances")
        if queries.is_remembered(self.host.database(), row):  # it would write what it remembers into the new ones
            raise BadRequestError(
                f"Cannot {how} custom volume of an instance that has saved state", remedy="start and stop that first"
            )
        self._check_instances(row, how)
        with among(self.host.replaced_volumes, row.id):
            yield

    def _check_instances(self, row: VolumeRow, how: str) -> None:
        if plan_queries.with_volume(self.host.database(), row.id):
            raise BadRequestError(BUSY)
        for use in queries.uses(self.host.database(), pool=row.pool).of(row):
            plan = plan_queries.about(self.host.database(), "instance", use.id) if use.kind == "instance" else None
            if plan is not None and plan.kind == "instance.move":
                raise MemberError(f"Cannot {how} custom volume of an instance that is being moved")

    @contextmanager
    def leaving(self, row: VolumeRow) -> Iterator[None]:
        """Take a volume from its place in this block, or begin the plan for that: no instance is given it meanwhile. Raises as `check_unused`."""
        self.check_unused(row)
        self._check_instances(row, "rename or move")
        self.host.leaving_volumes.add(row.id)
        try:
            yield
        finally:
            self.host.leaving_volumes.discard(row.id)

    def spec(self, row: VolumeRow) -> VolumeSpec:
        """Return a volume for its driver. Raises NotFoundError when its pool isn't usable here."""
        return spec_of(self.host, row)

    def driver(self, row: VolumeRow) -> StorageDriver:
        """Return the driver of a volume's pool. Raises MemberError where this machine has none."""
        found = self.host.storage.get(row.driver)
        if found is None:
            raise MemberError(f'Failed loading storage driver "{row.driver}": Unknown storage driver')
        return found

    async def ask(self, message: object, *, deadline_s: float = WORK_S) -> Any:
        """Have the StorageActor do something. Raises what it raises; MemberError when it was interrupted."""
        try:
            return await self.system.ref(STORAGE_PATH).ask(message, deadline_s=deadline_s)
        except AskError as error:
            raise MemberError(f"The work on the storage volume was interrupted: {error}") from error

    async def commit(self, transaction: Transaction) -> Outcome:
        """Raises ConflictError for a taken name, NotFoundError for a volume that is gone, BadRequestError while it
        is busy, MemberError; TransactionConflictError "changed" goes through."""
        busy = BadRequestError(BUSY)
        refusals = {
            "gone": NotFoundError(NOT_FOUND),
            "busy": busy,
            "pool": NotFoundError("Storage pool not found"),
            "in_use": BadRequestError(IN_USE),
        }
        try:
            return await commit(self.host.consensus(), transaction, refusals=refusals)
        except DuplicateError as duplicate:
            if duplicate.column.startswith("plans."):
                raise busy from None
            raise ConflictError(EXISTS) from None

    async def fill(self, row: VolumeRow, snapshots: Iterable[NewSnapshot], bring: Fill) -> None:
        """Have `bring` fill a new volume of this member, and write down which snapshots came with it. Raises ForbiddenError, before
        anything comes, if its project has none; MemberError if they have too much to them; what `bring` and `commit` raise."""
        rows = self.new_snapshots(row, snapshots)
        self.host.check(guards_of(rows))
        await bring()
        for portion in portions(rows):
            await self.commit(portion)

    def new_snapshots(self, row: VolumeRow, snapshots: Iterable[NewSnapshot]) -> list[Transaction]:
        """Return what writes down the snapshots that come to a volume of this member. Raises MemberError if one has too much to it."""
        found = list(snapshots)
        project_guard.check_snapshots(self.host.database(), row.project, ((one.name, (one.config,)) for one in found))
        return [transactions.create_snapshot(row.id, self.host.member_id(), one) for one in found]

    async def run(self, plan: Beginning, fill: Fill | None = None, subject_id: int = 0) -> None:
        """Go through a plan that was begun. Raises what a step raises, after all was undone; ConflictError for a name that was
        taken meanwhile, MemberError when it was interrupted."""
        try:
            await self.plans.run(plan, fill, subject_id=subject_id)
        except AskError as error:
            raise MemberError(f"The work on the storage volume was interrupted: {error}") from error
        except MemberError as error:
            if str(error).startswith("UNIQUE constraint failed"):
                raise ConflictError(EXISTS) from None
            raise

    def created(self, row: VolumeRow, caller: Caller | None) -> None:
        """Tell everybody that a volume has come."""
        where = {"location": row.location} if self.identity.clustered else {}
        self.lifecycle("storage-volume-created", row, caller, **where, type=row.type)

    def lifecycle(
        self, action: str, row: VolumeRow, caller: Caller | None, *, name: str = "", suffix: str = "", **context: str
    ) -> None:
        """Tell everybody; `context` is what Incus says besides."""
        project = "" if row.project == "default" else f"?project={row.project}"
        source = f"/1.0/storage-pools/{row.pool}/volumes/{row.type}/{name or row.name}{suffix}{project}"
        self.host.lifecycle(action, source, project=row.project, caller=caller, context=context, name=name or row.name)


def rfc3339(moment: datetime) -> str:
    """Return a time as rows have it."""
    return moment.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
