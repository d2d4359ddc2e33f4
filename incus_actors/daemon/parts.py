"""Every part of one member, built and connected but not yet started.

Owns the order: what all others need (shared.py), services (services.py), the gateway, actors (actors.py). Called by member.py
once. Must hold no behaviour beyond small adapters between parts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import Struct

from incus_actors import lazy
from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.networks.messages import NETWORKS_PATH, Converge
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.daemon.actors import foundation, upper_actors
from incus_actors.daemon.cluster_hooks import DaemonHooks
from incus_actors.daemon.journal import RoleJournal
from incus_actors.daemon.services import build_cluster, build_services
from incus_actors.daemon.shared import Shared, build_host, build_shared
from incus_actors.daemon.state_setup import prepare_state
from incus_actors.drivers.qemu.host import KEY as EMULATION
from incus_actors.drivers.registry import Drivers, probe_again
from incus_actors.errors import UnavailableError
from incus_actors.gateway.access import Access, read_trusted_certificates
from incus_actors.gateway.events.hub import EventHub
from incus_actors.gateway.forwarding import Forwarder
from incus_actors.gateway.journal import Journal
from incus_actors.gateway.operations import Operations
from incus_actors.identity import Identity
from incus_actors.rest.context import Gateway
from incus_actors.rest.guests import GuestApi
from incus_actors.scripting.claims import Claims
from incus_actors.services.instances.guests import GuestService
from incus_actors.services.registry import Services
from incus_actors.services.server.config import ServerConfigService
from incus_actors.services.server.kernel_limits import KernelLimits
from incus_actors.services.storage.pool_keeper import PoolKeeper, StorageActorPools
from incus_actors.settings import Settings
from incus_actors.state.database import Database


class Parts(Struct):
    """What member.py starts and stops. `foundation` are the actors below everything, `upper_actors` the others."""

    consensus: ConsensusRuntime
    database: Database
    identity: Identity
    access: Access
    actors: ActorSystem
    drivers: Drivers
    events: EventHub
    operations: Operations
    forwarder: Forwarder
    services: Services
    keeper: PoolKeeper
    gateway: Gateway
    guests: GuestApi
    journal: RoleJournal
    changes: Journal
    claims: Claims
    limits: KernelLimits
    daemon: str  #: this start of it, as scripts and heartbeats know it
    foundation: list[ChildSpec]
    upper_actors: list[ChildSpec]


def _emulation(config: ServerConfigService) -> bool:
    try:
        return config.configured(EMULATION) == "true"
    except UnavailableError:  # the database is not open yet
        return False


def build_parts(
    settings: Settings,
    *,
    reload: Callable[[], Awaitable[None]],
    listen_also: Callable[[str], Awaitable[None]],
    shutdown: Callable[[bool], Awaitable[None]],
    end: Callable[[], None],
) -> Parts:
    """Build everything. `reload` re-reads identity and listeners, `listen_also` adds one for now, `shutdown(force)`
    stops all but the listeners, `end` ends the process. Blocks some 100 ms (keys, drivers). Raises MemberError,
    OSError."""
    shared = build_shared(settings)
    host = build_host(shared)
    keeper = _pool_keeper(shared)
    services = _services(shared, host, keeper, _hooks(shared, keeper, reload, listen_also))
    host.guests = guests = GuestApi(host, lazy.built(GuestService, host, services.images))
    journal = RoleJournal()
    changes = Journal(shared.database, begin=shared.consensus.note_changes, catch_up=shared.consensus.read_barrier)
    shared.consensus.subscribe_changes(changes.add)
    gateway = _gateway(shared, services, journal, shutdown=shutdown, end=end)
    daemon = str(shared.incarnation)
    return Parts(
        consensus=shared.consensus,
        database=shared.database,
        identity=shared.identity,
        access=gateway.access,
        actors=shared.actors,
        drivers=shared.drivers,
        events=shared.events,
        operations=shared.operations,
        forwarder=shared.forwarder,
        services=services,
        keeper=keeper,
        gateway=gateway,
        guests=guests,
        journal=journal,
        changes=changes,
        claims=Claims(shared.consensus, shared.database, daemon=daemon, is_alive=shared.heartbeats.is_alive),
        limits=KernelLimits(services.warnings, shared.member_id, host.certain),
        daemon=daemon,
        foundation=foundation(shared),
        upper_actors=upper_actors(shared, host, services, keeper),
    )


def _services(shared: Shared, host: Host, keeper: PoolKeeper, hooks: DaemonHooks) -> Services:
    """Build them, and give what was built before them what it needs of them."""
    config = ServerConfigService(
        consensus=shared.consensus,
        database=shared.kept,
        identity=shared.identity,
        lifecycle=shared.events.lifecycle,
    )
    shared.drivers.machines.host.emulation = partial(_emulation, config)
    cluster = build_cluster(shared, hooks, config)
    shared.operations.tokens = cluster.token_operations
    config.mover = cluster.address
    services = build_services(shared, host, keeper, cluster, config)
    services.instances.placer.ask = shared.hooks.place
    return services


def _pool_keeper(shared: Shared) -> PoolKeeper:
    async def probe(name: str) -> str:
        await probe_again(shared.drivers, shared.settings.directory, name)
        return shared.drivers.reasons[name].reason

    return PoolKeeper(
        consensus=shared.consensus,
        database=shared.database,
        identity=shared.identity,
        backend=StorageActorPools(shared.actors.ref(STORAGE_PATH)),
        drivers=frozenset(shared.drivers.storage),
        reasons={name: found.reason for name, found in shared.drivers.reasons.items() if not found.available},
        probe=probe,
    )


def _hooks(
    shared: Shared,
    keeper: PoolKeeper,
    reload: Callable[[], Awaitable[None]],
    listen_also: Callable[[str], Awaitable[None]],
) -> DaemonHooks:
    async def networks_ready() -> None:
        await shared.actors.ref(NETWORKS_PATH).ask(Converge(), deadline_s=60)

    async def own_share_ready() -> None:
        await keeper.own_pools_ready()
        await networks_ready()

    return DaemonHooks(
        directory=shared.settings.directory,
        lanes=shared.lanes,
        actors=shared.actors,
        reload=reload,
        listen_also=listen_also,
        prepare_state=lambda: prepare_state(shared.consensus, shared.database),
        pools=own_share_ready,
        networks=networks_ready,
    )


def _gateway(
    shared: Shared,
    services: Services,
    journal: RoleJournal,
    *,
    shutdown: Callable[[bool], Awaitable[None]],
    end: Callable[[], None],
) -> Gateway:
    return Gateway(
        settings=shared.settings,
        identity=shared.identity,
        access=Access(lambda: read_trusted_certificates(shared.database)),
        operations=shared.operations,
        events=shared.events,
        forwarder=shared.forwarder,
        routing=shared.routing,
        consensus=shared.consensus,
        database=shared.database,
        services=services,
        shutdown=shutdown,
        exit=end,
        actor_tree=shared.actors.tree,
        role_journal=journal.rows,
        lane_counters=shared.lanes.counters,
        web=shared.web,
        hooks=shared.hooks,
    )
