"""The actors of one member, as specifications: which there are, what each is given, who stops first.

Owns the list; called by parts.py once, started by member.py. Must hold no behaviour beyond small adapters.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from incus_actors import __version__, lazy
from incus_actors.actors.cluster.balance import BalanceActor, loads
from incus_actors.actors.cluster.evacuation import EvacuationActor
from incus_actors.actors.cluster.evacuation_messages import EVACUATION_PATH
from incus_actors.actors.cluster.heartbeat_actor import PATH as HEARTBEAT_PATH
from incus_actors.actors.cluster.heartbeat_actor import HeartbeatActor, LinkUp, OwnFacts, Tick
from incus_actors.actors.cluster.leader import PATH as LEADER_PATH
from incus_actors.actors.cluster.leader import LeaderTools
from incus_actors.actors.cluster.leadership import LeadershipActor
from incus_actors.actors.cluster.offline_watch import PATH as OFFLINE_PATH
from incus_actors.actors.cluster.offline_watch import OfflineWatchActor
from incus_actors.actors.cluster.raft import raft_spec
from incus_actors.actors.cluster.takeover import TakeoverActor
from incus_actors.actors.cluster.transport import transport_spec
from incus_actors.actors.copies.actor import CopiesActor
from incus_actors.actors.copies.by_pool import CopiesByPool
from incus_actors.actors.copies.holder import CopyHolder
from incus_actors.actors.copies.losers import Losers
from incus_actors.actors.copies.messages import PATH as COPIES_PATH
from incus_actors.actors.copies.sender import CopySender
from incus_actors.actors.copies.watch import ProtectionWatch
from incus_actors.actors.host import IMAGES_PATH, INSTANCES_PATH, STATES_PATH, STORAGE_PATH, Host
from incus_actors.actors.images.downloads import DOWNLOADS_PATH, DownloadsActor
from incus_actors.actors.images.images import ImagesActor
from incus_actors.actors.images.keeping import KEEPER_PATH, ImageKeeperActor
from incus_actors.actors.instances.arrivals import ARRIVALS_PATH, ArrivalsActor
from incus_actors.actors.instances.copies import SharedPools
from incus_actors.actors.instances.instances import InstancesSupervisor
from incus_actors.actors.instances.states import InstanceStatesActor
from incus_actors.actors.leases.actor import LeaseActor
from incus_actors.actors.leases.keeper import PATH as LEASES_PATH
from incus_actors.actors.leases.keeper import LeaseKeeper
from incus_actors.actors.networks.messages import NETWORKS_PATH
from incus_actors.actors.networks.network import NetworkActor
from incus_actors.actors.plans.actor import PlansActor
from incus_actors.actors.plans.kinds import Kinds
from incus_actors.actors.plans.messages import PLANS_PATH
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.actors.runtime.supervisor import CalmWatch
from incus_actors.actors.storage.storage import StorageActor
from incus_actors.daemon.shared import Shared
from incus_actors.domain.leases.concerns import Concern
from incus_actors.domain.leases.rates import Comparison
from incus_actors.domain.placement import Candidate
from incus_actors.drivers.networks.neighbours import forget_unresolved
from incus_actors.drivers.networks.netlink import in_thread
from incus_actors.drivers.registry import probe_again
from incus_actors.errors import ApiError
from incus_actors.gateway.events.relay import EventRelay, EventRelayActor
from incus_actors.gateway.image_transfer import MemberImages
from incus_actors.gateway.routing import Routing
from incus_actors.gateway.volume_transfer import MemberVolumes
from incus_actors.model.api_extensions import API_EXTENSIONS
from incus_actors.services.cluster.members import offline_threshold_s
from incus_actors.services.projects.guard import check_image
from incus_actors.services.registry import Services
from incus_actors.services.server.warnings import WarningKind, WarningService
from incus_actors.services.storage.pool_keeper import PoolKeeper
from incus_actors.state.kept_reader import KeptReader
from incus_actors.state.queries.cluster import instance_counts
from incus_actors.state.schema import SCHEMA_VERSION
from incus_actors.tasks import SETTLE_S, gathered, spawn

with lazy.imports():
    from incus_actors.actors.cluster.evacuation_plans import EvacuationPlans
    from incus_actors.actors.instances.plans import InstancePlans
    from incus_actors.actors.instances.recovery import Beginnings, RecoveryPlans
    from incus_actors.actors.storage.plans import VolumePlans
    from incus_actors.services.cluster.evacuation import Moves

log = logging.getLogger(__name__)


def foundation(shared: Shared) -> list[ChildSpec]:
    """Return the actors below everything: without them the daemon ends."""

    def link_up(member: int) -> None:
        shared.actors.ref(HEARTBEAT_PATH).tell(LinkUp(member))

    return [raft_spec(shared.consensus), transport_spec(shared.lanes, shared.consensus, link_up)]


def upper_actors(shared: Shared, host: Host, services: Services, pools: PoolKeeper) -> list[ChildSpec]:
    """Return every actor that may restart without the daemon: each is a permanent child of the root. They stop in the
    opposite order."""
    kept = shared.kept
    others = Routing(database=lambda: kept, member_id=shared.member_id).others
    relay = EventRelay(shared.events, shared.operations, system=shared.actors, members=others)
    shared.operations.elsewhere = relay.operations_elsewhere
    warnings = WarningService(consensus=shared.consensus, database=shared.database, lifecycle=shared.events.lifecycle)
    shared.actors.on_trouble = _warns_of_trouble(shared, warnings)
    volumes = MemberVolumes(shared.forwarder)
    protected = _protected(shared, host, warnings, volumes)
    kinds = _plan_kinds(shared, host, services, pools, protected.copies)
    leader_tools = _leader_tools(shared, host, kinds, services.members.candidates)
    mover = lazy.built(Moves, services.instances.moves)
    fetcher = lazy.built(MemberImages, shared.forwarder)
    probe = partial(probe_again, shared.drivers, shared.settings.directory)
    specs = [
        ChildSpec("events", lambda: EventRelayActor(relay)),
        shared.hooks.spec(),
        ChildSpec(HEARTBEAT_PATH, _heartbeat(shared, kept, others, protected.sender)),
        ChildSpec(
            OFFLINE_PATH,
            lambda: OfflineWatchActor(consensus=shared.consensus, database=kept, heartbeats=shared.heartbeats),
        ),
        ChildSpec(LEADER_PATH, lambda: LeadershipActor(leader_tools)),
        ChildSpec(STORAGE_PATH, lambda: StorageActor(host, probe)),
        ChildSpec(IMAGES_PATH, lambda: ImagesActor(host, fetcher)),
        ChildSpec(DOWNLOADS_PATH, lambda: DownloadsActor(host, shared.remote_images, check_image)),
        ChildSpec(KEEPER_PATH, lambda: ImageKeeperActor(host, shared.remote_images)),
        ChildSpec(NETWORKS_PATH, lambda: NetworkActor(host, shared.networks, _warns_of_networks(shared, warnings))),
        ChildSpec(ARRIVALS_PATH, lambda: ArrivalsActor(host, volumes.departure, volumes.socket)),
        ChildSpec(COPIES_PATH, protected.actor),
        ChildSpec(LEASES_PATH, lambda: LeaseActor(host, protected.keeper)),  # before those who ask it
        ChildSpec(INSTANCES_PATH, lambda: InstancesSupervisor(host)),
        ChildSpec(PLANS_PATH, lambda: PlansActor(host, kinds)),  # after those that its steps ask: it stops first
        ChildSpec(EVACUATION_PATH, lambda: EvacuationActor(host, mover)),
        ChildSpec(STATES_PATH, lambda: InstanceStatesActor(host)),
        ChildSpec("calm", lambda: CalmWatch(partial(_trouble_is_over, shared, warnings))),
    ]
    return [replace(spec, max_restarts=None) for spec in specs]  # whatever one of them meets, the others go on


def _plan_kinds(shared: Shared, host: Host, services: Services, pools: PoolKeeper, copies: CopiesByPool) -> Kinds:
    """Return every kind of plan (docs/plans.md); each group is built when one of them is first needed."""
    beginnings = lazy.built(Beginnings, host, shared.actors, copies)
    candidates, choose = services.members.candidates, services.instances.placer.evacuation_target
    return Kinds(
        pools.kinds,
        lambda: services.network_changes.kinds(),  # noqa: PLW0108 - would build it now
        lambda: InstancePlans(host, shared.actors, beginnings).kinds(),
        lambda: VolumePlans(host, shared.actors).kinds(),
        lambda: RecoveryPlans(host, shared.actors, beginnings).kinds(),
        lambda: EvacuationPlans(host, shared.actors, candidates, choose).kinds(),
    )


def _leader_tools(shared: Shared, host: Host, kinds: Kinds, candidates: Callable[[], list[Candidate]]) -> LeaderTools:
    """Return what the leader's actors are made of, anew for each term."""
    return LeaderTools(
        consensus=shared.consensus,
        database=shared.kept,
        heartbeats=shared.heartbeats,
        plans=lambda term: PlansActor(host, kinds, term=term),
        takeover=lambda term: TakeoverActor(host, shared.heartbeats, term, shared.hooks.first),
        balance=lambda term: BalanceActor(host, term, lambda: loads(candidates(), shared.heartbeats, host.member_id())),
    )


class _Protected(NamedTuple):
    """What lets instances outlive their member (docs/ha.md)."""

    copies: CopiesByPool
    sender: CopySender
    keeper: LeaseKeeper
    actor: Callable[[], CopiesActor]


def _protected(shared: Shared, host: Host, warnings: WarningService, volumes: MemberVolumes) -> _Protected:
    """Build it, and have `host` ask it."""
    sender, losers = CopySender(host, shared.actors), Losers(host, shared.actors)
    holder = CopyHolder(host, losers, volumes.departure)
    copies = CopiesByPool(host, SharedPools(host, shared.actors), sender, holder)
    host.leases = keeper = LeaseKeeper(host, shared.actors, shared.drivers.lease_groups, copies)
    host.exposed_s = lambda: sender.status().exposed_s()
    host.stuck_copies = lambda: sender.status().stuck()
    clocks = Comparison()
    keeper.clocks = lambda: clocks.differing(shared.heartbeats.clock_rates(), shared.consensus.status().leader)

    keeper.reconnect = lambda: shared.lanes.reconnect(lambda hosts: in_thread(lambda: forget_unresolved(hosts)))

    async def concerned(concern: Concern, member: int, text: str) -> None:
        await warnings.tell(WarningKind[concern.name], text, member_id=member)

    protection = ProtectionWatch(host, sender, copies, keeper, shared.heartbeats, concerned)
    host.protection = protection.columns
    return _Protected(copies, sender, keeper, lambda: CopiesActor(host, sender, holder, losers, protection))


def _heartbeat(
    shared: Shared, kept: KeptReader, others: Callable[[], Iterable[int]], sender: CopySender
) -> Callable[[], HeartbeatActor]:
    """Return how to make the actor; what a member says of itself once a second is put together here."""

    def own_facts() -> OwnFacts:
        member_id, status = shared.identity.member_id, shared.consensus.status()
        mine = instance_counts(kept).get(member_id, 0)
        types = shared.drivers.instances.types
        hooks = tuple((hook.name, hook.kind, hook.deadline_ms, hook.refuses) for hook in shared.hooks.own())
        copied = sender.status()
        copies = copied.exposed(), copied.stuck(), copied.confirmed()
        return OwnFacts(member_id, status.applied, mine, mine, status.leader, status.disk_full, types, hooks, *copies)

    tick = gathered(lambda: shared.actors.ref(HEARTBEAT_PATH).tell(Tick()), SETTLE_S)

    def applied(_index: int, topics: frozenset[str]) -> None:
        if "config" in topics:  # members may count as offline sooner from now on
            tick()

    shared.consensus.subscribe_applied(applied)
    return lambda: HeartbeatActor(
        shared.heartbeats,
        peers=others,
        own=own_facts,
        version=(__version__, SCHEMA_VERSION, len(API_EXTENSIONS)),
        incarnation=shared.incarnation,
        threshold_s=lambda: float(offline_threshold_s(kept)),
    )


def _warns_of_networks(
    shared: Shared, warnings: WarningService
) -> Callable[[dict[str, str]], Coroutine[Any, Any, None]]:
    async def warn(problems: dict[str, str]) -> None:
        text = "; ".join(f"{name}: {problem}" for name, problem in sorted(problems.items()))
        await warnings.tell(WarningKind.NETWORK_UNAVAILABLE, text, member_id=shared.identity.member_id)

    return warn


def _warns_of_trouble(shared: Shared, warnings: WarningService) -> Callable[[str, Exception | None], None]:
    async def warn(path: str, cause: Exception | None) -> None:
        try:
            await warnings.raised(WarningKind.PART_FAILS, f"{path}: {cause}", member_id=shared.identity.member_id)
        except ApiError as error:
            log.warning("nobody is warned of %s, which keeps failing: %s", path, error)

    def trouble(path: str, cause: Exception | None) -> None:
        spawn(warn(path, cause), name="warn of a failing actor")

    return trouble


async def _trouble_is_over(shared: Shared, warnings: WarningService) -> None:
    with suppress(ApiError, sqlite3.OperationalError):  # it is said again
        await warnings.tell(WarningKind.PART_FAILS, "", member_id=shared.identity.member_id)
