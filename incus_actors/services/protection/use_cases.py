"""Everything about protection that the gateways reach as `services.protection`.

Owns the bundle and its construction; called by the composition root. Must never hold logic.
"""

from __future__ import annotations

from msgspec import Struct

from incus_actors import lazy
from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.host import Host
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.services.instances.use_cases import InstanceUseCases
from incus_actors.services.storage.pools import StoragePoolService

with lazy.imports():
    from incus_actors.services.protection.lost import LostVolumes
    from incus_actors.services.protection.recovery import RecoveryService
    from incus_actors.services.protection.status import ProtectionService
    from incus_actors.services.protection.unknown import UnknownVolumes


class ProtectionUseCases(Struct, frozen=True):
    """`status`: who is protected, and rehearsals; `recovery`: instances of dead members, by command; `lost`: what such a member had written
    beyond the copies; `unknown`: what is in pools and not in the database."""

    status: ProtectionService
    recovery: RecoveryService
    lost: LostVolumes
    unknown: UnknownVolumes


def build(
    host: Host,
    system: ActorSystem,
    heartbeats: HeartbeatTable,
    instances: InstanceUseCases,
    pools: StoragePoolService,
) -> ProtectionUseCases:
    """Return the services of one daemon."""
    return ProtectionUseCases(
        status=lazy.built(ProtectionService, host, system, heartbeats),
        recovery=lazy.built(RecoveryService, host, system, heartbeats),
        lost=lazy.built(LostVolumes, host, system, instances.creator),
        unknown=lazy.built(UnknownVolumes, host, system, instances.imports, pools),
    )
