"""New instances: what is wrong with the request, row first, then the volume (docs/rest-api.md 8).

Owns validation with Incus' texts and the order of the steps; called by requests.py. The rows
come first; the plan "instance.create" (actors/instances/plans.py) makes the volume, or takes everything back.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host, pool_spec, source_of
from incus_actors.actors.instances import disks
from incus_actors.actors.instances.messages import Start, actor_of
from incus_actors.actors.instances.plans import Contents, Fill
from incus_actors.actors.plans.plans import Beginning, Plans, busy
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import CreateVolume
from incus_actors.actors.storage.plans import finish_leftovers
from incus_actors.consensus.commit import DuplicateError, until_unchanged
from incus_actors.domain import instances as rules
from incus_actors.domain.instance_config import HIDDEN_PREFIX, check_config
from incus_actors.domain.instance_types import limits_of
from incus_actors.domain.instances import ProfileLayer
from incus_actors.domain.names import check_instance_name, petname
from incus_actors.domain.project_rules import Subject
from incus_actors.drivers.base import InstanceSpec, ProgressReport
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ForbiddenError,
    MemberError,
    MemberUnreachableError,
    NotFoundError,
)
from incus_actors.model.architectures import native, number_of
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancesPost
from incus_actors.model.transaction import Outcome, Transaction, joined
from incus_actors.services.images.images import ImageService
from incus_actors.services.images.remotes import RemoteImageService
from incus_actors.services.instances.first_launch import launching
from incus_actors.services.instances.instances import WORK_S
from incus_actors.services.instances.origins import Origin, first_config
from incus_actors.services.instances.placement import InstancePlacer
from incus_actors.services.instances.sources import (
    InstanceSources,
    complete,
    find_source,
    is_confined,
    named,
    type_of,
)
from incus_actors.services.progress import Report, progress_text
from incus_actors.services.projects import guard as project_guard
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.images import ImageRecord
from incus_actors.state.queries.instances import InstanceRecord, PoolRecord
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions.images import touch
from incus_actors.state.transactions.instances import NewInstance
from incus_actors.state.transactions.plans import instance_names

T = TypeVar("T")

RECORD = "Failed creating instance record: "
UNIQUE = 'Add instance info to the database: Failed to create "instances" entry: UNIQUE constraint failed: '
STAGE = "create_instance_from_image_unpack"


class CheckedRequest(Struct, frozen=True):
    """A request that is worth an operation, with what was looked up for it: `profiles` in the order of the request."""

    project: str
    post: InstancesPost
    given: dict[str, str]  #: the keys of the request itself that have a value
    profile_ids: tuple[int, ...]
    profiles: tuple[ProfileLayer, ...]
    group: str = ""  #: the cluster group that was asked for: an evacuation keeps it there


class _Plan(Struct, frozen=True):
    """A checked request."""

    new: NewInstance
    pool: PoolRecord
    spec: InstanceSpec  #: with the profiles' settings, without places


@contextmanager
def _initializing() -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        raise BadRequestError(f"Failed initializing instance: {error}") from None


class InstanceCreator:
    """`project` in every method is the one that the request names."""

    def __init__(
        self,
        host: Host,
        system: ActorSystem,
        images: ImageService,
        remotes: RemoteImageService,
        placer: InstancePlacer,
        *,
        rng: random.Random,
    ) -> None:
        self._host = host
        self._system = system
        self._images = images
        self._remotes = remotes
        self.sources = InstanceSources(host, remotes)
        self._placer = placer
        self._rng = rng
        self._plans = Plans(host, system)

    # --- before the operation -------------------------------------------------------------------------------

    async def hand_over(
        self,
        project: str,
        post: InstancesPost,
        target: str,
        send: Callable[[int], Awaitable[T]],
        caller: Caller | None = None,
    ) -> T | None:
        """Return the answer of the member that makes the instance, None if it is this one's to make.

        `target`: a member, "@group" or "". `send` passes the request on to a member, with what `post` says by
        then. A member that has just died counts as online for a while: nothing was done there, so the next one is
        asked. Raises as `InstancePlacer.place`, and what `send` raises.
        """
        if not post.name:  # made up here, so that the leader and the member that makes it mean the same instance
            post.name = self.free_name(project)
        there = queries.location_of(self._host.database(), project, post.name) if post.source.refresh else None
        if there is not None:  # it is brought up to date where it is
            return None if there.node_id == self._host.member_id() else await send(there.node_id)
        architecture = await self.sources.find(project, post, caller)
        members = await self._placer.place(
            target,
            post.name,
            architecture=architecture,
            project=project,
            instance_type=type_of(post),
            post=post,
            caller=caller,
        )
        for number, member in enumerate(members, start=1):
            if member == self._host.member_id():
                break
            try:
                return await send(member)
            except MemberUnreachableError:
                if number == len(members):
                    raise
        return None

    def free_name(self, project: str) -> str:
        """Return a made-up name that no instance of the project has."""
        return petname(self._rng, frozenset(queries.names(self._host.database(), project)))

    def check(
        self, project: str, post: InstancesPost, target: str = "", caller: Caller | None = None
    ) -> CheckedRequest:
        """Return what `create` makes, with a name; `target` as in `hand_over`. Raises ApiError for what is refused before the
        operation begins."""
        source = post.source
        if source.type == "copy":
            complete(post, find_source(self._host.database(), project, post, caller))
        elif source.type not in ("image", "none", "migration"):  # the last is the other server's to judge
            raise BadRequestError(f"Unknown source type {source.type}")
        elif source.type == "image" and not (source.alias or source.fingerprint or source.properties):
            raise MemberError("Must specify one of alias, fingerprint or properties for init from image")
        return self.check_settings(project, post, target)

    def check_settings(self, project: str, post: InstancesPost, target: str = "") -> CheckedRequest:
        """Return a request, with a name, whose source is somebody else's to judge. Raises ApiError."""
        if type_of(post) not in rules.INSTANCE_TYPES.values():
            raise BadRequestError("Invalid instance type")
        self._host.driver.require(type_of(post))
        if post.instance_type:
            post.config = {**limits_of(post.instance_type), **post.config}
        with self._host.database().snapshot() as database:
            if queries.project_id(database, project) is None:
                raise NotFoundError("Project not found")
            if not post.name:
                post.name = self.free_name(project)
            check_instance_name(post.name)
            names = profiles_of(post)
            ids = queries.profile_ids(database, project, set(names))
            for profile in names:
                if profile not in ids:
                    raise MemberError(f'Requested profile "{profile}" doesn\'t exist')
            layers = queries.profile_layers(database, ids.values())
            checked = CheckedRequest(
                project=project,
                post=post,
                given={key: value for key, value in post.config.items() if value},
                profile_ids=tuple(ids[name] for name in names),
                profiles=tuple(layers[ids[name]] for name in names),
                group=target.removeprefix("@") if target.startswith("@") else "",
            )
            self._check_room(database, checked, checked.profiles)
        return checked

    def _check_room(self, database: Reader, checked: CheckedRequest, profiles: Sequence[ProfileLayer]) -> Transaction:
        """Return what its transaction must have with it. Raises MemberError unless the project has room for this instance, with these
        profiles, and allows what it is."""
        project_guard.check_layers(database, checked.project, profiles)
        post = checked.post
        new = Subject(
            post.name,
            type_of(post),
            rules.expand_config(profiles, checked.given),
            rules.expand_devices(profiles, post.devices),
        )
        return project_guard.check_creation(database, checked.project, new, checked.given)

    # --- the operation --------------------------------------------------------------------------------------

    async def create(self, checked: CheckedRequest, report: Report, caller: Caller | None = None) -> None:
        """Create it here, and start it if asked to. Raises what the operation shows as its error."""
        project, post, known = checked.project, checked.post, None
        if post.source.type == "none":
            await self.make(checked, Origin(number_of(post.architecture or native()), ""), self._empty, report, caller)
            return
        if post.source.server:
            found = self._remotes.known(project, named(post), confined=is_confined(caller))
            fingerprint = found.fingerprint
        elif (known := self.sources.image(project, post)) is not None:
            fingerprint = known.image.fingerprint
        else:
            raise BadRequestError("Image not provided for instance creation")
        # What a tenant names is unpacked when it has been looked through: it may be a bomb, or lead elsewhere.
        pool, is_registered = None if is_confined(caller) else self._pool(checked), known is not None
        async with launching(self._host, self._system, fingerprint, pool, is_registered=is_registered):
            if known is None:
                known = await self._remotes.for_instance(project, found, report, asked=post.source.asked)
            await self._create_from(checked, known, report, caller)

    def _pool(self, checked: CheckedRequest) -> PoolSpec | None:
        """Return where the root of a container will be, None if the request is wrong, which is told later."""
        if type_of(checked.post) != "container":  # a disk can't be made of a part of its file
            return None
        devices = rules.expand_devices(checked.profiles, rules.canonical_devices(checked.post.devices))
        try:
            return pool_spec(self._host.pool(rules.root_disk(devices)[1].get("pool", "")))
        except ApiError:
            return None

    async def _create_from(
        self, checked: CheckedRequest, image: ImageRecord, report: Report, caller: Caller | None
    ) -> None:
        check_image(image, type_of(checked.post))
        fingerprint = image.image.fingerprint
        used = touch(image.id, self._host.now())
        origin = Origin(number_of(image.image.architecture), fingerprint, dict(image.image.properties), used=used)
        with self._host.pins.hold(fingerprint):
            files = await self._images.local_files(fingerprint, report)

            def unpacked(progress: ProgressReport) -> None:
                report(STAGE, progress.percent, progress.speed_bytes, progress_text("Unpacking image", progress))

            await self.make(checked, origin, Contents(files, unpacked), report, caller)

    async def _empty(self, _record: InstanceRecord, volume: VolumeSpec) -> None:
        await self._system.ref(STORAGE_PATH).ask(CreateVolume(volume), deadline_s=WORK_S)

    async def make(
        self,
        checked: CheckedRequest,
        origin: Origin,
        contents: Contents | Fill,
        report: Report,
        caller: Caller | None = None,
    ) -> None:
        """Create an instance of these contents here, and start it if asked to. Raises ApiError; then nothing is left. Once it is there it
        can't be cancelled."""
        try:
            plan = self._plan(checked, origin)
            with _initializing():
                await disks.look(self._host, checked.project, {}, plan.spec.devices)
            await self._host.driver.check(plan.spec)
            await finish_leftovers(self._host, self._plans, plan.new.project_id, plan.new.name)
            volume = VolumeSpec(pool_spec(plan.pool), checked.post.name, checked.project, type_of(checked.post))
            await self._host.check_new(volume)
        except ApiError as error:
            raise BadRequestError(f"{RECORD}{error}") from None
        instance_id = 0
        try:
            with self._plans.new("instance.create") as creation:
                instance_id = await self._insert(checked, plan.new, origin.used, creation)
                if checked.post.start:  # its helpers load while its files are made
                    nics = any(device.get("type") == "nic" for device in plan.spec.devices.values())
                    around = self._host.volume_path(volume).parent
                    await self._host.driver.foresee(volume.kind, around, nics=nics)
                volume = await self._plans.run(creation, contents, subject_id=instance_id, stays=report.stays)
                self._tell_created(instance_id, volume.pool.name, caller)
                if checked.post.start:
                    ref = await actor_of(self._system, instance_id)
                    await ref.ask(Start(caller), deadline_s=WORK_S)
        except AskError as error:
            raise MemberError(f"The creation of the instance was interrupted: {error}") from error
        except asyncio.CancelledError:  # maybe before the plan was run
            await self._plans.settle("instance", instance_id)
            raise

    async def adopt(self, checked: CheckedRequest, origin: Origin, caller: Caller | None = None) -> int:
        """Write down an instance whose volume is there; return its id. Raises ApiError."""
        plan = self._plan(checked, origin)
        outcome = await self._commit(transactions.create(plan.new))
        instance_id = int(outcome.rows[0][0][0] or 0)
        self._tell_created(instance_id, plan.pool.name, caller)
        return instance_id

    def _tell_created(self, instance_id: int, pool: str, caller: Caller | None) -> None:
        record = self._host.record(instance_id)
        self._host.lifecycle(
            "instance-created",
            source_of(record.project, record.name),
            project=record.project,
            caller=caller,
            context={"location": record.location, "storage-pool": pool, "type": record.type},
            name=record.name,
        )

    async def _insert(self, checked: CheckedRequest, new: NewInstance, used: Transaction, creation: Beginning) -> int:
        async def attempt() -> Outcome:
            with self._host.database().snapshot() as database:
                found = queries.profile_layers(database, checked.profile_ids)
                now = [found[profile_id] for profile_id in checked.profile_ids if profile_id in found]
                room = self._check_room(database, checked, now)  # others may have taken it while the image came
                _check_same_pool(checked, now)
            free = instance_names(new.project_id).not_promised(new.name)
            return await self._commit(creation.in_(joined(transactions.create(new), used, room), free))

        outcome = await until_unchanged(attempt, attempts=None)
        return int(outcome.rows[0][0][0] or 0)

    async def _commit(self, transaction: Transaction) -> Outcome:
        """Raises ApiError with Incus' texts; the conflict "changed" when others came first."""
        no_pool = f"{RECORD}Failed initializing instance: Failed loading storage pool: not found"
        refusals: dict[str, ApiError] = {
            "placement": ForbiddenError("Cluster member is evacuated"),
            "profile": NotFoundError(f"{RECORD}Profile not found"),
            "pool": NotFoundError(no_pool),
            **busy(),
        }
        try:
            return await self._host.commit(transaction, refusals=refusals, failed=RECORD)
        except DuplicateError as duplicate:
            if duplicate.column.startswith("instances."):
                raise MemberError(f"{RECORD}{UNIQUE}instances.project_id, instances.name") from None
            raise

    def _plan(self, checked: CheckedRequest, origin: Origin) -> _Plan:
        """Return the rows to be. Raises ClientError, MemberError with Incus' text behind RECORD."""
        project, post, given = checked.project, checked.post, checked.given
        if len(set(checked.profile_ids)) < len(checked.profile_ids):
            raise BadRequestError("Duplicate profile found in request")
        if any(key.startswith(HIDDEN_PREFIX) for key in given):
            raise BadRequestError(f"Unknown configuration key: {HIDDEN_PREFIX}")
        check_config(given, instance_type=type_of(post))
        rules.check_own_devices(post.devices)
        with self._host.database().snapshot() as database:
            project_id = queries.project_id(database, project) or 0
            if queries.location_of(database, project, post.name) is not None:
                raise MemberError(f"{UNIQUE}instances.project_id, instances.name")
        pool, spec = self._check_expanded(checked)
        maps_ids = self._host.driver.of(type_of(post)).info.maps_ids
        expanded = rules.expand_config(checked.profiles, given)
        config = first_config(given, expanded, origin, self._rng, start=post.start, maps_ids=maps_ids)
        if checked.group:
            config["volatile.cluster.group"] = checked.group
        # With what its image or archive says, which the request doesn't.
        project_guard.check_size(self._host.database(), project, type_of(post), post.name, config)
        return _Plan(
            NewInstance(
                name=post.name,
                project_id=project_id,
                node_id=self._host.member_id(),
                pool_id=pool.id,
                architecture=origin.architecture,
                ephemeral=post.ephemeral,
                stateful=post.stateful,
                description=post.description,
                created_at=self._host.now(),
                config=config,
                devices=rules.canonical_devices(post.devices),
                profile_ids=checked.profile_ids,
                type=type_of(post),
                volume=origin.volume,
            ),
            pool,
            spec,
        )

    def _check_expanded(self, checked: CheckedRequest) -> tuple[PoolRecord, InstanceSpec]:
        """Return the pool of the root disk, and the instance as the driver sees it. Raises "Failed initializing instance: …"."""
        project, post = checked.project, checked.post
        devices = rules.expand_devices(checked.profiles, rules.canonical_devices(post.devices))
        with _initializing():
            disks.check_devices(self._host, project, {}, devices, of=type_of(post))
            try:
                _, root = rules.root_disk(devices)
            except BadRequestError as error:
                raise BadRequestError(f"Failed getting root disk: {error}") from None
            try:
                pool = self._host.pool(root.get("pool", ""))
            except NotFoundError as error:
                raise NotFoundError(f"Failed loading storage pool: {error}") from None
            nowhere, expanded = Path("/nonexistent"), rules.expand_config(checked.profiles, checked.given)
            spec = InstanceSpec(post.name, project, nowhere, nowhere, nowhere, config=expanded, devices=devices)
            spec = replace(spec, type=type_of(post), restricted=self._host.is_restricted(project))
            self._host.driver.validate(spec)
        return pool, spec


def _check_same_pool(checked: CheckedRequest, now: Sequence[ProfileLayer]) -> None:
    """Raise BadRequestError if its profiles give another root disk by now than the one that is about to be made."""
    own = rules.canonical_devices(checked.post.devices)
    before, after = (rules.root_pools(rules.expand_devices(layers, own)) for layers in (checked.profiles, now))
    if len(now) == len(checked.profiles) and before != after:  # that one is gone says its transaction
        raise BadRequestError(f"{RECORD}The root disk in its profiles has changed meanwhile", remedy="try again")


def check_image(image: ImageRecord, kind: str) -> None:
    """Raise BadRequestError if no instance of this type can be made of an image."""
    if image.image.type != kind:
        raise BadRequestError(f'Requested image\'s type "{image.image.type}" doesn\'t match instance type "{kind}"')


def profiles_of(post: InstancesPost) -> list[str]:
    """Return the names of the profiles that a request means."""
    return ["default"] if post.profiles is None else post.profiles
