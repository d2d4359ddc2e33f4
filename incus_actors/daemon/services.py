"""The services of one member: what each is given.

Owns their construction, with the use_cases.py of each noun; called by parts.py once. Must hold no behaviour.
"""

from __future__ import annotations

import random
import socket

from incus_actors import __version__, lazy
from incus_actors.actors.host import Host
from incus_actors.actors.plans.plans import Plans
from incus_actors.daemon.cluster_hooks import DaemonHooks
from incus_actors.daemon.shared import Shared
from incus_actors.daemon.state_setup import own_architecture
from incus_actors.gateway.operations import new_operation_id
from incus_actors.gateway.scriptlet_facts import ScriptletFacts
from incus_actors.gateway.volume_transfer import MemberVolumes
from incus_actors.model.api_extensions import API_EXTENSIONS
from incus_actors.security import script_keys
from incus_actors.services.cluster import use_cases as cluster_use_cases
from incus_actors.services.cluster.acceptance import ServerFacts
from incus_actors.services.cluster.peer_client import PeerClient
from incus_actors.services.cluster.use_cases import ClusterUseCases
from incus_actors.services.instances import use_cases as instance_use_cases
from incus_actors.services.instances.use_cases import InstanceUseCases
from incus_actors.services.networks import use_cases as network_use_cases
from incus_actors.services.projects.profile_followers import ProfileFollowers
from incus_actors.services.projects.profiles import ProfileService
from incus_actors.services.protection import use_cases as protection_use_cases
from incus_actors.services.registry import Services
from incus_actors.services.server.config import ServerConfigService
from incus_actors.services.server.info import ServerInfoService
from incus_actors.services.server.scripting import ScriptingService
from incus_actors.services.server.warnings import WarningService
from incus_actors.services.storage import use_cases as volume_use_cases
from incus_actors.services.storage.pool_keeper import PoolKeeper
from incus_actors.services.storage.pools import StoragePoolService
from incus_actors.state.queries import warnings as warning_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.schema import SCHEMA_VERSION

with lazy.imports():
    from incus_actors.services.cluster.evacuation import EvacuationService
    from incus_actors.services.images.images import ImageService
    from incus_actors.services.instances.backups.notes import InstanceNotes
    from incus_actors.services.instances.scriptlet import PlacementScriptlet
    from incus_actors.services.networks.changes import NetworkChanges
    from incus_actors.services.projects.contents import ProjectContents
    from incus_actors.services.projects.projects import ProjectService
    from incus_actors.services.server.metrics import MetricsService
    from incus_actors.services.server.sql import SqlService
    from incus_actors.services.server.trust import TrustService


def build_services(
    shared: Shared, host: Host, keeper: PoolKeeper, cluster: ClusterUseCases, config: ServerConfigService
) -> Services:
    """Return what both front doors call."""
    consensus, database, identity = shared.consensus, shared.database, shared.identity
    lifecycle, plans = shared.events.lifecycle, Plans(host, shared.actors)
    server = _server(shared, cluster, config)
    instances, images = _instances(shared, host, cluster, config)
    _note_starts(host, instances)
    facts = lazy.built(ScriptletFacts, shared.forwarder, shared.routing, cluster.members, server)
    instances.placer.scriptlet = lazy.built(PlacementScriptlet, host, cluster.members, facts)
    networks, network_changes, network_acls, network_forwards, network_leases = network_use_cases.build(
        consensus=consensus,
        database=database,
        identity=identity,
        actors=shared.actors,
        plans=plans,
        online=cluster.members.online,
        rng=random.SystemRandom(),
        lifecycle=lifecycle,
    )
    storage = lazy.built(_storage, shared, cluster, keeper, plans)
    return Services(
        config=config,
        profiles=lazy.built(_profiles, shared, cluster),
        projects=lazy.built(_projects, shared, host, network_changes),
        storage=storage,
        trust=lazy.built(_trust, shared, cluster, config, server),
        warnings=WarningService(consensus=consensus, database=database, lifecycle=lifecycle),
        server=server,
        networks=networks,
        network_changes=network_changes,
        network_acls=network_acls,
        network_forwards=network_forwards,
        network_leases=network_leases,
        cluster=cluster,
        members=cluster.members,
        sql=lazy.built(_sql, shared),
        metrics=lazy.built(_metrics, shared, host),
        instances=instances,
        images=images,
        volumes=_volumes(shared, host, config, instances),
        evacuation=lazy.built(EvacuationService, host, shared.actors, cluster.members.candidates),
        scripting=lazy.built(_scripting, shared, cluster, server),
        protection=protection_use_cases.build(host, shared.actors, shared.heartbeats, instances, storage),
    )


def build_cluster(shared: Shared, hooks: DaemonHooks, config: ServerConfigService) -> ClusterUseCases:
    """Return the services about members, which the others need."""
    directory = shared.settings.directory
    return cluster_use_cases.build(
        cluster_use_cases.Dependencies(
            directory=directory,
            hostname=socket.gethostname(),
            identity=shared.identity,
            consensus=shared.consensus,
            database=shared.database,
            kept=shared.kept,
            hooks=hooks,
            heartbeats=shared.heartbeats,
            actors=shared.actors,
            facts=ServerFacts(
                version=__version__,
                schema=SCHEMA_VERSION,
                api_extensions=len(API_EXTENSIONS),
                architecture=own_architecture(),
                storage_root=str(directory / "storage-pools"),
                instance_types=lambda: shared.drivers.instances.types,
            ),
            config=config.configured,
            lifecycle=shared.events.lifecycle,
            publish=shared.events.publish,
            peers=PeerClient(directory / "server.crt", directory / "server.key"),
            files=shared.cluster_files,
            lanes_address=lambda: shared.lanes.address,
        )
    )


def _server(shared: Shared, cluster: ClusterUseCases, config: ServerConfigService) -> ServerInfoService:
    return ServerInfoService(
        config=config,
        database=shared.kept,
        identity=shared.identity,
        certificate=cluster.bootstrap.certificate,
        instance_driver=lambda: shared.drivers.instances.info,
        storage_drivers=lambda: {name: driver.info for name, driver in shared.drivers.storage.items()},
        firewall="nftables" if shared.networks.availability().available else "none",
    )


def _storage(shared: Shared, cluster: ClusterUseCases, keeper: PoolKeeper, plans: Plans) -> StoragePoolService:
    return StoragePoolService(
        consensus=shared.consensus,
        database=shared.database,
        identity=shared.identity,
        keeper=keeper,
        plans=plans,
        online=cluster.members.online,
        lifecycle=shared.events.lifecycle,
    )


def _profiles(shared: Shared, cluster: ClusterUseCases) -> ProfileService:
    return ProfileService(
        consensus=shared.consensus,
        database=shared.database,
        followers=lazy.built(ProfileFollowers, shared.database, shared.actors, cluster.members.online),
        lifecycle=shared.events.lifecycle,
    )


def _projects(shared: Shared, host: Host, networks: NetworkChanges) -> ProjectService:
    return ProjectService(
        consensus=shared.consensus,
        database=shared.database,
        lifecycle=shared.events.lifecycle,
        contents=lazy.built(ProjectContents, host, networks),
    )


def _sql(shared: Shared) -> SqlService:
    database = shared.database
    return SqlService(
        consensus=shared.consensus, database=database, path=lambda: database.path, identity=shared.identity
    )


def _trust(
    shared: Shared, cluster: ClusterUseCases, config: ServerConfigService, server: ServerInfoService
) -> TrustService:
    return TrustService(
        consensus=shared.consensus,
        database=shared.database,
        identity=shared.identity,
        join_tokens=cluster.tokens,
        addresses=server.addresses,
        fingerprint=lambda: server.certificate().fingerprint,
        config=config.value,
        new_operation_id=lambda: new_operation_id(shared.identity.member_id),
        lifecycle=shared.events.lifecycle,
    )


def _scripting(shared: Shared, cluster: ClusterUseCases, server: ServerInfoService) -> ScriptingService:
    def public_key() -> bytes:
        return script_keys.public_key(script_keys.members_secret(cluster.bootstrap.certificate().key_pem))

    return ScriptingService(database=shared.database, own_addresses=server.addresses, public_key=public_key)


def _metrics(shared: Shared, host: Host) -> MetricsService:
    return MetricsService(
        host,
        operations=lambda: len(shared.operations.running()),
        warnings=lambda: len(warning_queries.warnings(shared.database)),
        lanes=shared.lanes.counters,
    )


def _instances(
    shared: Shared, host: Host, cluster: ClusterUseCases, config: ServerConfigService
) -> tuple[InstanceUseCases, ImageService]:
    return instance_use_cases.build(
        host,
        shared.actors,
        cluster.members,
        identity=shared.identity,
        kept=shared.kept,
        fetch=lazy.built(MemberVolumes, shared.forwarder),
        remotes=shared.remote_images,
        rng=random.SystemRandom(),
        algorithm=lambda: config.value("backups.compression_algorithm"),
    )


def _note_starts(host: Host, instances: InstanceUseCases) -> None:
    notes, take_snapshot = lazy.built(InstanceNotes, host, instances.backups), host.on_started

    def started(record: InstanceRecord) -> None:
        take_snapshot(record)
        notes.started(record)

    host.on_started = started


def _volumes(
    shared: Shared, host: Host, config: ServerConfigService, instances: InstanceUseCases
) -> volume_use_cases.VolumeUseCases:
    return volume_use_cases.build(
        host,
        shared.actors,
        shared.identity,
        lazy.built(MemberVolumes, shared.forwarder),
        lambda: config.value("backups.compression_algorithm"),
        instances.snapshots.kept,
    )
