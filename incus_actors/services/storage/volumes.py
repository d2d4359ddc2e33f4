"""Custom storage volumes: create, list, show, change, restore, rename, delete (docs/rest-api.md 13).

Owns their rules with Incus' texts; called by volume_routes.py and requests.py, for everything but reading on the member that has
the volume. Rows come first and carry a mark until the work is done, so that a crash in between is repaired.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from weakref import WeakValueDictionary

from msgspec.structs import replace

from incus_actors.actors.host import pool_spec
from incus_actors.actors.plans.plans import Beginning
from incus_actors.actors.storage.messages import (
    CheckPool,
    CreateVolume,
    RestoreSnapshot,
    VolumeUsage,
)
from incus_actors.actors.storage.plans import NAME
from incus_actors.consensus.commit import Expect, until_unchanged
from incus_actors.domain.project_rules import VOLUME, volume_subject
from incus_actors.drivers.storage.sizes import wanted_size
from incus_actors.drivers.storage.specs import Usage, VolumeSpec
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
)
from incus_actors.model import config_keys
from incus_actors.model.caller import Caller, check_may_use
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import NOTHING, Outcome, Transaction, joined
from incus_actors.model.volumes import Volume, VolumePost, VolumePut, VolumesPost, VolumeState
from incus_actors.model.volumes import VolumeUsage as ShownUsage
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.projects.remains import check_remains
from incus_actors.services.projects.sharing import shared_with
from incus_actors.services.storage.volume_rules import (
    check_combination,
    check_instance_volume,
    check_name,
    check_new_name,
)
from incus_actors.services.storage.volume_tools import EXISTS, IN_USE, VolumeAddress, VolumeTools
from incus_actors.services.urls import url_of
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.volumes import SnapshotRow, Uses, VolumeRow
from incus_actors.state.transactions import plans as plan_transactions
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.volumes import NewVolume
from incus_actors.tasks import let_others

SHIFTED = "security.shifted"


class VolumeService:
    """`tools` finds volumes and asks the StorageActor."""

    def __init__(self, tools: VolumeTools) -> None:
        self._tools = tools
        self._changing: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()  #: by volume

    # --- reading --------------------------------------------------------------------------------------------

    def locate(self, address: VolumeAddress) -> int | None:
        """Return the member that has a volume, or the volume of a snapshot "volume/snapshot". Raises NotFoundError,
        MemberError when several have it."""
        return self._tools.find(replace(address, name=address.name.partition("/")[0])).node_id

    async def all_of(
        self,
        pool: str,
        project: str | None,
        type_: str | None = None,
        member_id: int | None = None,
        *,
        caller: Caller | None = None,
        turn: Callable[[], Awaitable[None]] = let_others,
    ) -> list[Volume]:
        """Return the volumes of a pool with their snapshots: of a project (None: of all), of a type, of a member; a `caller` who is limited
        to projects sees only theirs, and no unpacked images. `turn` is awaited between the portions of a long list."""
        tools = self._tools
        row = tools.pool(pool)
        if type_ is not None:
            tools.check_type(type_)
        owners = {} if project is None else {kind: tools.project_id(project, kind) for kind in queries.TYPE_NUMBERS}
        projects = set(owners.values()) or None
        with tools.host.database().snapshot() as database:
            found = queries.volumes(
                database, pool_id=row.id, project_ids=projects, type_=type_, node_id=member_id, whole=False
            )
            if projects is not None and type_ in (None, "image"):
                others = queries.volumes(database, pool_id=row.id, type_="image", node_id=member_id, whole=False)
                found = [volume for volume in found if volume.type != "image"] + others
            if owners:
                found = [one for one in found if one.type == "image" or one.project_id == owners[one.type]]
            if caller is not None and caller.limited:
                found = [one for one in found if one.type != "image" and (owners or caller.may_use(one.project))]
            uses = queries.uses(database, pool=pool)
            volumes, shown = {volume.id: volume for volume in found}, list[Volume]()
            for ids in queries.portions(database, row.id, volumes):
                shown += [shared_with(caller, _shown(volume, uses)) for volume in queries.by_ids(database, ids)]
                await turn()
            for ids in queries.snapshot_portions(database, row.id, volumes):
                shown += [
                    _shown_snapshot(volumes[one.volume_id], one) for one in queries.snapshots_by_ids(database, ids)
                ]
                await turn()
        return sorted(shown, key=lambda volume: (volume.type, volume.name, volume.location))

    def get(self, address: VolumeAddress, caller: Caller | None = None) -> Volume:
        """Return one volume, or a snapshot named "volume/snapshot", wherever it is. Raises NotFoundError, MemberError when
        several members have it."""
        name, slash, snapshot = address.name.partition("/")
        row = self._tools.find(replace(address, name=name))
        if slash:
            return _shown_snapshot(row, self._tools.snapshot(row, snapshot))
        return shared_with(caller, _shown(row, queries.uses(self._tools.host.database(), pool=row.pool)))

    async def state(self, address: VolumeAddress) -> VolumeState:
        """Return what a volume of this member uses. Raises NotFoundError, MemberError."""
        name, slash, snapshot = address.name.partition("/")
        if slash:
            self._tools.snapshot(self._tools.find(replace(address, name=name)), snapshot)
            return VolumeState(usage=None)
        row = self._tools.find(address, here=True)
        try:
            usage: Usage = await self._tools.ask(VolumeUsage(self._tools.spec(row)), deadline_s=600)
        except MemberError:
            self._tools.check_idle(self._tools.find(address, here=True))  # it may not be there yet, or no longer
            raise
        return VolumeState(usage=ShownUsage(used=usage.used_bytes, total=usage.total_bytes))

    # --- creating -------------------------------------------------------------------------------------------

    def check_pool(self, pool: str, type_: str) -> None:
        """Raise what keeps any volume of this type from being made in a pool."""
        self._tools.check_type(type_)
        if type_ != "custom":
            raise BadRequestError(f'Currently not allowed to create storage volumes of type "{type_}"')
        self._tools.pool(pool)

    def check_new(self, pool: str, type_: str, post: VolumesPost) -> None:
        """Raise what is wrong with a request for a new volume, before an operation begins."""
        self._tools.check_type(type_)
        if not post.name:
            raise BadRequestError("No name provided")
        if type_ != "custom":
            raise BadRequestError(f'Currently not allowed to create storage volumes of type "{type_}"')
        check_name(post.name)
        if post.content_type not in ("", *queries.CONTENT_NUMBERS):
            raise BadRequestError("Invalid volume content type name")
        if self._tools.pool(pool).state is not Phase.CREATED:
            raise MemberError("Specified pool is not fully created")

    def check_free(self, pool: str, project: str, name: str) -> None:
        """Raise ConflictError if this member has a custom volume of that name."""
        tools = self._tools
        if queries.volumes(
            tools.host.database(),
            pool_id=tools.pool(pool).id,
            project_ids=[tools.project_id(project)],
            type_="custom",
            name=name,
            node_id=tools.host.member_id(),
        ):
            raise ConflictError(EXISTS)

    async def create(self, pool: str, project: str, post: VolumesPost, caller: Caller | None = None) -> None:
        """Create an empty volume on this member. Raises ConflictError, MemberError (500: keys), DriverError."""
        self.check_free(pool, project, post.name)
        content = post.content_type or "filesystem"
        if content == "iso" and not (post.config or {}).get("size"):
            raise MemberError("Size cannot be zero")
        with self._tools.plans.new("volume.create") as plan:
            row = await self.new_row(plan, pool, project, post, content)
            await self._tools.run(plan, lambda: self._tools.ask(CreateVolume(self._tools.spec(row))), row.id)
        self._tools.created(row, caller)

    async def new_row(
        self,
        plan: Beginning,
        pool: str,
        project: str,
        post: VolumesPost,
        content: str,
        *,
        instead_of: int | None = None,
    ) -> VolumeRow:
        """Write a volume of this member down, and that it is being made; `instead_of`: it takes the place of that one.

        Raises ConflictError, MemberError, NotFoundError.
        """
        tools = self._tools
        pool_row, here = tools.pool(pool), pool_spec(tools.host.pool(pool))
        config = tools.new_config(pool_row, post.config or {}, content)
        tools.check_config(post.name, config, pool_row.driver, content)
        check_combination(config)
        new = NewVolume(
            name=post.name,
            pool_id=pool_row.id,
            node_id=tools.host.member_id(),
            project_id=tools.project_id(project),
            type=queries.TYPE_NUMBERS["custom"],
            content=queries.CONTENT_NUMBERS[content],
            description=post.description or "",
            created_at=tools.host.now(),
            config=config,
        )
        owner, counted = tools.project_name(project), volume_subject(post.name, pool, config.get("size", ""))
        project_guard.check_size(tools.host.database(), owner, VOLUME, post.name, config)
        await tools.host.check_new(VolumeSpec(here, post.name, owner, "custom", config, content))  # type: ignore[arg-type]

        async def attempt() -> Outcome:
            room = project_guard.check_volume(tools.host.database(), owner, counted, instead_of=instead_of)
            names = plan_transactions.volume_names(new.pool_id, new.node_id, new.project_id, new.type)
            return await tools.commit(plan.in_(joined(transactions.create(new), room), names.not_promised(new.name)))

        outcome = await until_unchanged(attempt)
        row = queries.by_id(tools.host.database(), int(outcome.rows[0][0][0] or 0))
        if row is None:
            raise NotFoundError("Storage pool volume not found")
        return row

    # --- changing -------------------------------------------------------------------------------------------

    async def update(
        self,
        address: VolumeAddress,
        put: VolumePut,
        *,
        patch: bool = False,
        expect: Expect | None = None,
        caller: Caller | None = None,
    ) -> None:
        """Replace or merge description and config; restore a snapshot, then only with a config that. Raises NotFoundError, MemberError (500),
        PreconditionFailedError; BadRequestError for going back with an instance's volume alone, whose size and state are the instance's."""
        if put.restore:
            self._tools.check_custom(address.type)

        async def attempt() -> VolumeRow:
            row = await self._grown(address)
            if expect is not None:
                expect(editable(_shown(row, Uses())))
            if put.restore:
                check_remains(self._tools.host.database(), row.project)
            if put.restore and put.config is None:
                with self._restoring(row, put.restore):
                    await self._tools.ask(RestoreSnapshot(self._tools.spec(row), put.restore))
                return row
            given = config_keys.without_empty(put.config)
            config = config_keys.merged(row.config, (put.config or {}).items()) if patch else given
            keep = patch and put.description is None
            description = row.description if keep else put.description or ""
            unset = [key for key in put.config or {} if key not in config]
            with self._restoring(row, put.restore) if put.restore else nullcontext():
                await self._change(row, description, config, self._checked(row, config, unset))
                if put.restore:  # last: lost files are what can't be taken back
                    await self._restore_changed(address, row, put.restore)
            return row

        # Who loses gives the volume its old size again, which must not be after another one's change.
        async with self._changing.setdefault(self._tools.find_here(address).id, asyncio.Lock()):
            changed = await until_unchanged(attempt)
        if put.restore:
            self._tools.lifecycle("storage-volume-restored", changed, caller, snapshot=put.restore)
        if not put.restore or put.config is not None:
            self._tools.lifecycle("storage-volume-updated", changed, caller)

    async def _grown(self, address: VolumeAddress) -> VolumeRow:
        """Return a volume when no plan of an earlier request is left that could give it that one's size after ours. Raises ApiError."""
        tools = self._tools
        row = tools.find_here(address)
        plan = plan_queries.about(tools.host.database(), "volume", row.id)
        if plan is None or plan.kind not in ("volume.grow", "volume.shrink"):
            return row
        await tools.plans.finish("volume", row.id)
        return tools.find_here(address)

    def _checked(self, row: VolumeRow, config: dict[str, str], unset: list[str]) -> Transaction:
        """Return what must be in the transaction that gives a volume this config. Raises MemberError."""
        tools = self._tools
        if row.type == "custom":
            named = {**config, **dict.fromkeys(unset, "")}  # also what is to be unset must be a key
            tools.check_config(f"{row.project}_{row.name}", named, row.driver, row.content)
            if row.content == "iso" and config != dict(row.config):
                raise MemberError("Custom ISO volume config cannot be changed")
            check_combination(config)
            if config.get(SHIFTED, "") != row.config.get(SHIFTED, "") and tools.is_in_use(row):
                raise MemberError("Cannot modify shifting with running instances using the volume")
            counted = volume_subject(row.name, row.pool, config.get("size", ""))
            project_guard.check_size(tools.host.database(), row.project, VOLUME, row.name, config)
            return project_guard.check_volume(tools.host.database(), row.project, counted, changed=row.id)
        check_instance_volume(row, {**config, **dict.fromkeys(unset, "")})
        return NOTHING

    async def _change(self, row: VolumeRow, description: str, config: dict[str, str], room: Transaction) -> None:
        tools = self._tools
        old = tools.spec(row)
        new = replace(old, config=config)
        resized = row.type == "custom" and config.get("size", "") != row.config.get("size", "")
        shrinks = resized and (wanted_size(new) or math.inf) < (wanted_size(old) or math.inf)
        old_rows, new_rows = (row.description, row.config), (description, config)
        me = tools.host.member_id()
        change = joined(transactions.update(row.id, me, old_rows, new_rows), room)
        # At no moment is it larger than its row says, which is what its project counts.
        if shrinks:
            await self._resize("volume.shrink", row, transactions.still_here(row.id, me), (config, change))
        elif resized:
            await self._resize("volume.grow", row, change, transactions.update(row.id, me, new_rows, old_rows))
        else:
            await tools.commit(change)

    async def _resize(self, kind: str, row: VolumeRow, first: Transaction, given: object) -> None:
        """Its plan leaves it with the size that its row says, whatever becomes of this. Raises ApiError."""
        tools = self._tools
        with tools.plans.new(kind, row.id) as plan:
            await tools.commit(plan.in_(first))
            if refusal := await asyncio.shield(tools.plans.run(plan, given)):
                raise refusal

    @contextmanager
    def _restoring(self, row: VolumeRow, snapshot: str) -> Iterator[None]:
        with self._tools.replacing(row, "restore"):
            if not any(one.name == snapshot and not one.phase for one in self._tools.snapshots(row)):
                raise MemberError("Snapshot not found")
            yield

    async def _restore_changed(self, address: VolumeAddress, old: VolumeRow, snapshot: str) -> None:
        """If that fails it gets its `old` settings back, as far as pool and project allow. Raises ApiError."""
        row, config = self._tools.find_here(address), dict(old.config)
        try:
            await self._tools.ask(RestoreSnapshot(self._tools.spec(row), snapshot))
        except ApiError:
            with suppress(ApiError):
                await until_unchanged(
                    lambda: self._change(row, old.description, config, self._checked(row, config, []))
                )
            raise

    async def rename(self, address: VolumeAddress, post: VolumePost, caller: Caller | None = None) -> None:
        """Give a volume another name within its pool; disks of instances follow. Raises ConflictError, MemberError."""
        tools = self._tools
        row = self.check_move(address, post, caller)
        await tools.host.check_new(replace(tools.spec(row), name=post.name))
        with tools.plans.new("volume.rename", row.id, {NAME: post.name}) as plan:
            with tools.leaving(row):
                me, custom = tools.host.member_id(), queries.TYPE_NUMBERS["custom"]
                free = plan_transactions.volume_names(row.pool_id, me, row.project_id, custom).free(post.name)
                alone = plan_transactions.volume_snapshots_alone(row.id)
                await tools.commit(plan.in_(transactions.still_here(row.id, me), alone, *free))
            await tools.run(plan)
        tools.lifecycle("storage-volume-renamed", row, caller, name=post.name, old_name=row.name)

    def check_move(self, address: VolumeAddress, post: VolumePost, caller: Caller | None = None) -> VolumeRow:
        """Return the volume that is to get another name, pool or project. Raises what forbids it; ForbiddenError if it would go
        to a project, or to volumes that a project borrows, that are closed to the caller."""
        tools, project = self._tools, post.project or address.project
        check_new_name(address.type, post)
        check_may_use(caller, project)
        check_may_use(caller, tools.project_name(project))
        row = tools.find_here(address)
        self.check_free(post.pool or address.pool, project, post.name)
        tools.check_unused(row)
        if tools.project_id(project) != row.project_id and queries.uses(tools.host.database(), pool=row.pool).of(row):
            raise BadRequestError(IN_USE, remedy="disks don't follow it to another project: detach it first")
        if tools.project_id(project) != row.project_id and queries.backups(tools.host.database(), row.id):
            project_guard.check_may(tools.host.database(), project, "backup")  # they go with it
        if (post.pool or row.pool, post.name) != (row.pool, row.name):
            tools.check_profiles_can_follow(row)
        return row

    # --- deleting -------------------------------------------------------------------------------------------

    async def delete(self, address: VolumeAddress, caller: Caller | None = None) -> None:
        """Remove a volume with its snapshots. Raises NotFoundError, BadRequestError (in use), UnavailableError (its pool
        is not there: only its row would go)."""
        tools = self._tools
        tools.check_type(address.type)
        if address.type not in ("custom", "image"):
            raise BadRequestError(f'Storage volumes of type "{address.type}" cannot be deleted with the storage API')
        row = tools.find(address, here=True)
        tools.check_stays(row)
        if row.type == "custom" and queries.uses(tools.host.database(), pool=row.pool).of(row):
            raise BadRequestError(IN_USE)
        await tools.ask(CheckPool(tools.spec(row).pool))
        if row.phase is Phase.DELETING:
            await tools.plans.finish("volume", row.id)
        else:
            tools.check_idle(row)
            with tools.plans.new("volume.delete", row.id) as plan:
                with tools.leaving(row):
                    await tools.commit(plan.in_(transactions.still_here(row.id, tools.host.member_id())))
                await tools.run(plan)
        tools.lifecycle("storage-volume-deleted", row, caller)


def editable(volume: Volume) -> object:
    """Return what the ETag of a volume covers."""
    return [volume.name, volume.type, volume.description, volume.config]


def _used_by(row: VolumeRow, uses: Uses) -> list[str]:
    if row.type in ("container", "virtual-machine"):
        return [url_of("instances", row.name, project=row.project)]
    if row.type == "image":
        return [url_of("images", row.name)]
    found = {url_of(f"{use.kind}s", use.name, project=use.project) for use in uses.of(row)}
    return sorted(found)


def _shown(row: VolumeRow, uses: Uses) -> Volume:
    return Volume(
        config=dict(row.config),
        description=row.description,
        name=row.name,
        type=row.type,
        used_by=_used_by(row, uses),
        location=row.location,
        content_type=row.shown_content,
        project=row.project,
        created_at=row.created_at,
    )


def _shown_snapshot(row: VolumeRow, snapshot: SnapshotRow) -> Volume:
    return Volume(
        config=dict(snapshot.config),
        description=snapshot.description,
        name=f"{row.name}/{snapshot.name}",
        type=row.type,
        used_by=[],
        location=row.location,
        content_type=row.shown_content,
        project=row.project,
        created_at=snapshot.created_at,
    )
