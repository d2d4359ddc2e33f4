"""Instances that change their place: another member, pool, project or name (docs/rest-api.md 8).

Owns what is allowed and where it goes; the work is the plan "instance.move" (actors/instances/moves.py). Called by
requests.py on the member that has the instance, and by evacuations, for as many at once as they like.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.cluster.evacuation import ORIGIN
from incus_actors.actors.host import Host, source_of
from incus_actors.actors.instances import disks, live, nics
from incus_actors.actors.instances.arrivals import ARRIVALS_PATH, Landed
from incus_actors.actors.instances.moves import INSTANCE, MEMBER, POOL, PROJECT, MoveOptions
from incus_actors.actors.instances.snapshot_plans import check_idle
from incus_actors.actors.instances.updates import check_honoured
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain import instances as rules
from incus_actors.domain.instance_config import check_config
from incus_actors.domain.instances import check_state_kept
from incus_actors.domain.names import check_instance_name
from incus_actors.domain.project_rules import Subject, disk_of
from incus_actors.drivers.storage import backup_files
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    ForbiddenError,
    MemberError,
    NotFoundError,
)
from incus_actors.model.architectures import number_of
from incus_actors.model.caller import Caller, check_may_use
from incus_actors.model.instances import InstancePost
from incus_actors.model.transaction import Transaction, joined
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.instances.placement import InstancePlacer
from incus_actors.services.progress import Report, counter
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.projects.remains import check_remains
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.attached import AttachedVolumes, carrying
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.plans import PlanRow
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions import plans as plan_transactions
from incus_actors.state.transactions.instances import InstanceChange
from incus_actors.state.transactions.moves import may_take_snapshots

LANDED_S = 700.0


class Move(Struct, frozen=True):
    """A move that was checked. `pool` "": that of the same name; `change`: the request, if it changes the instance besides; `origin`: the member that an
    evacuation takes it from; `live`: a machine goes with its memory."""

    instance_id: int
    member_id: int
    project: str
    name: str
    pool: str = ""
    change: InstancePost | None = None
    instance_only: bool = False
    origin: str = ""
    live: bool = False


class InstanceMoveService:
    """`project` in every method is the one that the request names."""

    def __init__(self, host: Host, system: ActorSystem, life: InstanceService, placer: InstancePlacer) -> None:
        self._host = host
        self._system = system
        self._life = life
        self._placer = placer
        self._plans = Plans(host, system)

    async def check(
        self, project: str, name: str, post: InstancePost, target: str, caller: Caller | None = None
    ) -> Move:
        """Return what a request means. `target`: a member, "@group", or "" for this one. Raises what is refused before the
        operation begins."""
        check_may_use(caller, post.project or project)
        record, database = self._life.record(project, name), self._host.database()
        check_remains(database, project)
        own = member_id = self._host.member_id()
        to_project, to_name = post.project or project, post.name or record.name
        if target:
            members = await self._placer.place(
                target,
                record.name,
                architecture=record.architecture,
                project=to_project,
                instance_type=record.type,
                caller=caller,
            )
            others = [member for member in members if member != own]
            if not others and target.startswith("@"):
                raise MemberError("Couldn't find a cluster member for the instance")
            if not others:
                raise BadRequestError("Requested target server is the same as current server")
            member_id = others[0]
        elif to_project != record.project and not self._placer.may_have(to_project):
            raise ForbiddenError(f'Project "{to_project}" may not have instances on this cluster member')
        if (to_project, to_name) != (record.project, record.name):
            check_instance_name(to_name)
            if queries.project_id(database, to_project) is None:
                raise NotFoundError("Project not found")
            if queries.location_of(database, to_project, to_name) is not None:
                raise ConflictError(f'Name "{to_name}" already in use')
        pool = self._host.volume_of(record).pool.name
        if post.pool == pool and not target and to_project == record.project:
            raise BadRequestError("Requested storage pool is the same as current pool")
        pool = post.pool or next(iter(rules.root_pools(post.devices or {})), "") or pool
        change = self._change(record, post, to_project, pool)
        move = Move(
            record.id, member_id, to_project, to_name, pool, None if change is None else post, post.instance_only
        )
        if change is not None:
            after = self._after(database, move, change)
            await check_honoured(self._host, record, replace(record, expanded_config=after.expanded_config))
            disks.check_there(self._host, after)
            await nics.check_change(self._host, record, after)
        return self._live(record, move) if post.live and live.is_possible(self._host, record) else move

    def _live(self, record: InstanceRecord, move: Move) -> Move:
        """Return the same move of a machine that runs on. Raises BadRequestError if it can't."""
        reason = live.obstacle(self._host, record)
        if move.member_id == record.node_id:
            reason = "it stays on its member"
        elif move.change is not None or (move.project, move.name) != (record.project, record.name):
            reason = "its name, project or configuration changes"
        elif move.pool != self._host.volume_of(record).pool.name:
            reason = "its pool changes"
        if reason:
            raise BadRequestError(
                f"The instance can't be moved while it runs: {reason}", remedy="--stateless stops and starts it"
            )
        return replace(move, live=True)

    def _change(self, record: InstanceRecord, post: InstancePost, project: str, pool: str) -> InstanceChange | None:
        """Return what the instance becomes, None if that is what it is, but for its pool. Raises unless the project allows it."""
        other_project = project != record.project
        other_settings = other_project or post.config or post.devices or post.profiles is not None
        if not other_settings and pool == self._host.volume_of(record).pool.name:
            return None
        database = self._host.database()
        names = list(record.profiles) if post.profiles is None else post.profiles
        if len(set(names)) < len(names):
            raise BadRequestError("Duplicate profile found in request")
        ids = queries.profile_ids(database, project, set(names))
        for profile in names:
            if profile not in ids:
                raise BadRequestError(f'Requested profile "{profile}" doesn\'t exist')
        given = {key: value for key, value in (post.config or {}).items() if not key.startswith("volatile.")}
        check_config(given, instance_type=record.type)
        config = {key: value for key, value in {**record.config, **given}.items() if value}
        devices = rules.canonical_devices({**record.devices, **(post.devices or {})})
        found = queries.profile_layers(database, ids.values())
        layers = [found[ids[profile]] for profile in names]
        project_guard.check_layers(database, project, layers)
        expanded = rules.expand_devices(layers, devices)
        root_name, root = rules.root_disk(expanded)
        if root.get("pool") != pool:
            devices[root_name] = {**root, "pool": pool}
            expanded = rules.expand_devices(layers, devices)
        rules.check_expanded_devices(
            expanded,
            self._host.networks(project),
            project=self._host.networks_project(project),
            instance_type=record.type,
        )
        subject = Subject(post.name or record.name, record.type, rules.expand_config(layers, config), expanded)
        if other_project and not post.instance_only:
            self._host.check([may_take_snapshots(record.id, queries.project_id(database, project) or 0)])
        if other_project and volume_queries.instance_backups(database, record.id):  # they go with it
            project_guard.check_may(database, project, "backup")
        _admitted(database, record, project, subject, config)
        if not other_settings:
            return None  # the plan looks again at what it is then
        return InstanceChange(
            architecture=number_of(record.architecture),
            ephemeral=record.ephemeral,
            stateful=record.stateful,
            description=record.description,
            config=config,
            devices=devices,
            profile_ids=[ids[profile] for profile in names],
        )

    def _after(self, database: Reader, move: Move, change: InstanceChange) -> InstanceRecord:
        """Return the instance as it will be."""
        found = queries.profile_layers(database, change.profile_ids)
        layers = [found[profile_id] for profile_id in change.profile_ids if profile_id in found]
        return replace(
            self._host.record(move.instance_id),
            name=move.name,
            project=move.project,
            node_id=move.member_id,
            expanded_config=rules.expand_config(layers, change.config),
            expanded_devices=rules.expand_devices(layers, change.devices),
        )

    async def _room(self, move: Move, change: InstanceChange) -> Transaction:
        """Return what must be in the transaction by which an instance becomes this: until then others may have taken its addresses, or
        what its project had left. Raises ApiError."""
        host = self._host
        after = self._after(host.database(), move, change)
        free = Transaction((), await nics.check_change(host, host.record(move.instance_id), after))
        record = host.record(move.instance_id)
        with host.database().snapshot() as database:
            after = self._after(database, move, change)
            disks.check_there(host, after)
            subject = Subject(move.name, record.type, after.expanded_config, after.expanded_devices)
            room = _admitted(database, record, move.project, subject, change.config)
            had = project_guard.largest_disk(database, record)
        if rules.root_disk(record.expanded_devices)[1].get("size", "") == disk_of(subject)[1]:
            return joined(free, room)
        return joined(free, room, Transaction(transactions.note_disk_sizes({record.id: had})))  # until its next start

    def to_member(self, instance_id: int, member_id: int, origin: str = "", *, rather_live: bool = False) -> Move:
        """Return the move of an instance of this member to another, as it is; `rather_live`: with its memory, if it can. Raises ApiError."""
        record = self._host.record(instance_id)
        runs_on = rather_live and live.is_possible(self._host, record) and not live.obstacle(self._host, record)
        return Move(record.id, member_id, record.project, record.name, origin=origin, live=runs_on)

    def is_here(self, instance_id: int) -> bool:
        """Return whether an instance's row says that it is this member's."""
        found = queries.by_id(self._host.database(), instance_id)
        return found is not None and found.node_id == self._host.member_id()

    async def move(self, move: Move, report: Report, caller: Caller | None = None) -> None:
        """Do it, and return when the instance runs again, if it did. Whatever is raised, it is in exactly one place: where its
        row says. Once that is the new one it can't be cancelled. Raises ApiError."""
        host = self._host
        record = host.record(move.instance_id)
        root = volume_queries.root_of(host.database(), record.project_id, record.name, record.node_id)
        check_idle(host, record)
        attached = AttachedVolumes(host.database()).of(record)
        carried = () if move.member_id == record.node_id or attached.hindrance else attached.ids
        details = {
            **carrying(carried),
            MEMBER: str(move.member_id),
            POOL: move.pool or host.volume_of(record).pool.name,
            PROJECT: move.project,
            INSTANCE: move.name,
        }
        options = MoveOptions(
            counter(record.name, report),
            None if (post := move.change) is None else lambda now: self._change(now, post, move.project, move.pool),
            move.instance_only,
            lambda change: self._room(move, change),
            move.live,
        )
        with self._plans.new("instance.move", record.id, details) as plan:
            here = transactions.still_here(record.id, record.node_id)
            if move.origin:
                here = transactions.set_keys(record.id, record.node_id, {ORIGIN: move.origin})
            alone = map(plan_transactions.volume_snapshots_alone, carried)
            await self._plans.begin(plan, here, plan_transactions.snapshots_alone(record.id), *alone)
            row = plan_queries.by_claim(host.database(), plan.new.claim)
            try:
                problem = await self._plans.run(plan, options, stays=report.stays)
            except AskError as error:
                raise MemberError(f"The move of the instance was interrupted: {error}") from error
        # After a crash before this whoever removes the volume does it, or the next start.
        await host.forget_moved(record.project, record.name, record.type)
        await self._forget_backups([*(() if root is None else (root.id,)), *attached.ids])
        if move.member_id != host.member_id() and row is not None:
            problem = await self._landed(move, row)
        host.lifecycle(
            "instance-migrated",
            source_of(move.project, move.name),
            project=move.project,
            caller=caller,
            name=move.name,
        )
        if problem:
            raise problem if isinstance(problem, ApiError) else MemberError(str(problem))

    async def _forget_backups(self, volumes: Collection[int]) -> None:
        """Remove the files of those that have gone with these very volumes to another member."""
        for row in volume_queries.by_ids(self._host.database(), volumes):
            if row.node_id != self._host.member_id():
                await backup_files.forget_all(self._host.directory, row.id)

    async def _landed(self, move: Move, plan: PlanRow) -> str:
        """Return why the instance doesn't run there, "" if all is well."""
        ref = self._system.ref(ARRIVALS_PATH, move.member_id)
        return str(await ref.ask(Landed(plan.id, plan.created_at), deadline_s=LANDED_S))


def _admitted(
    database: Reader, record: InstanceRecord, project: str, subject: Subject, config: Mapping[str, str]
) -> Transaction:
    """Return what must hold when an instance becomes `subject`, with `config` of its own, in this project. Raises unless that allows it."""
    if record.stateful:
        check_state_kept(record.name, record.expanded_devices, subject.devices)
    project_guard.check_moved_disk(database, record, project, subject)
    if project == record.project:
        return project_guard.check_update(database, record, subject.config, subject.devices)
    given = {key: value for key, value in config.items() if not key.startswith("volatile.")}
    return project_guard.check_creation(database, project, subject, given)
