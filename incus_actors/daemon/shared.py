"""What almost every other part of a member needs, and Host, which is the same for actors.

Owns who knows whom at the bottom: consensus, drivers, events, ways to other members; called by parts.py once.
"""

from __future__ import annotations

import secrets
import socket

from msgspec import Struct, field

from incus_actors import lazy
from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.host import Host
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.core.types import Limits
from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.drivers.networks.bridge import NetworkDriver
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.registry import Drivers, choose_drivers
from incus_actors.gateway.detour import Detours
from incus_actors.gateway.events.hub import EventHub
from incus_actors.gateway.forwarding import Forwarder
from incus_actors.gateway.hooks import Hook, Hooks
from incus_actors.gateway.operations import Operations
from incus_actors.gateway.routing import Routing
from incus_actors.identity import Identity
from incus_actors.security import certificates
from incus_actors.security.cluster_files import ClusterFiles
from incus_actors.security.tls import client_context
from incus_actors.services.cluster.members import why_offline
from incus_actors.settings import Settings
from incus_actors.state.database import Database
from incus_actors.state.kept_reader import KeptReader
from incus_actors.state.queries.config import global_config
from incus_actors.transport.lanes import Lanes

with lazy.imports():
    from incus_actors.drivers.images.sources import RemoteImages
    from incus_actors.drivers.images.web import Proxies, Web


class Shared(Struct):
    """What almost everything else needs."""

    settings: Settings
    lanes: Lanes
    consensus: ConsensusRuntime
    kept: KeptReader  #: the database, for what is asked again and again on the main loop
    identity: Identity
    actors: ActorSystem
    drivers: Drivers
    networks: NetworkDriver
    events: EventHub
    operations: Operations
    routing: Routing
    forwarder: Forwarder
    heartbeats: HeartbeatTable
    cluster_files: ClusterFiles
    remote_images: RemoteImages
    web: Web
    hooks: Hooks
    incarnation: int = field(default_factory=lambda: secrets.randbits(62))  #: a new number for each start of the daemon

    @property
    def database(self) -> Database:
        """The state of the cluster, as far as it has been applied here."""
        return self.consensus.database

    def member_id(self) -> int:
        """Return this member's id."""
        return self.identity.member_id


def build_shared(settings: Settings) -> Shared:
    """Build it. Blocks some 100 ms (keys, drivers). Raises MemberError, OSError."""
    directory = settings.directory
    lanes = Lanes(directory)
    limits = Limits(min_free_kib=settings.min_free_mib << 10)
    consensus = ConsensusRuntime(settings.database_directory, lanes.lane_factory, limits=limits)
    database = consensus.database
    kept = KeptReader(database)
    consensus.subscribe_applied(lambda _index, _topics: kept.forget())  # before all who read it when they are told
    identity = Identity(database=lambda: database, member_id=lambda: consensus.member_id, hostname=socket.gethostname())
    events = EventHub(location=lambda: identity.location)
    routing = Routing(database=lambda: database, member_id=lambda: identity.member_id)
    server = certificates.load_or_create(directory, certificates.SERVER, socket.gethostname())
    cluster_files = ClusterFiles(directory)
    heartbeats = HeartbeatTable()
    network_helper = NetworkHelper()
    actors = ActorSystem(member_id=lambda: identity.member_id)

    web = lazy.built(Web, proxies=lambda: _proxies(database), members=lambda: _own_addresses(routing))
    return Shared(
        settings=settings,
        lanes=lanes,
        consensus=consensus,
        kept=kept,
        identity=identity,
        actors=actors,
        drivers=choose_drivers(
            directory,
            instance_driver="" if settings.instance_driver == "auto" else settings.instance_driver,
            helper=network_helper,
        ),
        networks=NetworkDriver(directory, network_helper),
        events=events,
        operations=Operations(
            events, member_id=lambda: identity.member_id, location=lambda: identity.location, directory=directory
        ),
        routing=routing,
        forwarder=Forwarder(
            address_of=routing.address_of,
            context=lambda: client_context(server.certificate_path, server.key_path),
            accepted=cluster_files.accepted,
            offline=lambda member_id: why_offline(database, heartbeats, member_id, identity.member_id),
            detours=Detours(consensus, heartbeats),
        ),
        heartbeats=heartbeats,
        cluster_files=cluster_files,
        remote_images=lazy.built(RemoteImages, web),
        web=web,
        hooks=Hooks(actors, lambda: _hooks_elsewhere(heartbeats)),
    )


def _hooks_elsewhere(heartbeats: HeartbeatTable) -> dict[int, list[Hook]]:
    """Return the hooks that other members have told of lately."""
    return {
        member: [Hook(*told) for told in health.beat.hooks]
        for member, health in heartbeats.view().items()
        if health.beat is not None and health.beat.hooks and heartbeats.is_alive(str(health.beat.incarnation))
    }


def _proxies(database: Database) -> Proxies:
    rows = global_config(database)
    names = ("core.proxy_http", "core.proxy_https", "core.proxy_ignore_hosts")
    return Proxies(*(rows.get(name) or "" for name in names))


def _own_addresses(routing: Routing) -> frozenset[str]:
    """Return the hosts that the members listen on: none of them is reached for a caller who is limited to projects."""
    urls = [routing.address_of(member) or "" for member in routing.others()]
    return frozenset(url.rpartition(":")[0].strip("[]") for url in urls)


def build_host(shared: Shared) -> Host:
    """Return what actors and services of instances and volumes know of this member."""
    return Host(
        directory=shared.settings.directory,
        consensus=lambda: shared.consensus,
        database=lambda: shared.database,
        member_id=shared.member_id,
        location=lambda: shared.identity.location,
        driver=shared.drivers.instances,
        storage=shared.drivers.storage,
        images=shared.drivers.images,
        lifecycle=shared.events.lifecycle,
        dhcp_leases=shared.networks.leases,
        station_of=shared.networks.station_of,
    )
