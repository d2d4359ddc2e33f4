"""Everything about the cluster that a gateway needs, as one object: `Services.cluster`.

Owns the construction order of the cluster's services, and which of them a change of clustering means; built by the composition root.
Must hold no other logic.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol, cast

from msgspec import Struct

from incus_actors import lazy
from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import Expect
from incus_actors.errors import NotImplementedHereError
from incus_actors.identity import Identity
from incus_actors.model.caller import Caller
from incus_actors.model.cluster import ClusterPut
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.security.cluster_files import ClusterFiles
from incus_actors.services.cluster.acceptance import AcceptService, ServerFacts
from incus_actors.services.cluster.address_change import AddressHooks, ClusterAddressService
from incus_actors.services.cluster.certificate import ClusterCertificateService
from incus_actors.services.cluster.clustering import ClusterHooks, ClusterService
from incus_actors.services.cluster.join import JoinService
from incus_actors.services.cluster.join_tokens import JoinTokens, Publish, TokenOperations
from incus_actors.services.cluster.leave import LeaveHooks, LeaveService
from incus_actors.services.cluster.members import MembersService
from incus_actors.services.cluster.peer_client import PeerClient
from incus_actors.services.cluster.replacement import ReplaceService
from incus_actors.services.jobs import Job, silent
from incus_actors.state.reader import LiveReader

with lazy.imports():
    from incus_actors.services.cluster.groups import GroupsService
    from incus_actors.services.cluster.removal import RemovalService

#: What Incus writes into `resources` of operations on the cluster.
_RESOURCES = cast("dict[str, list[str]]", {"cluster": None})


class Hooks(ClusterHooks, LeaveHooks, AddressHooks, Protocol):
    """All that the daemon does for the cluster's services."""


class ClusterUseCases(Struct, frozen=True):
    """`Services.cluster`; `members` is also `Services.members`."""

    bootstrap: ClusterService
    join: JoinService
    acceptance: AcceptService
    leave: LeaveService
    members: MembersService
    removal: RemovalService
    groups: GroupsService
    tokens: JoinTokens
    token_operations: TokenOperations
    certificate: ClusterCertificateService
    address: ClusterAddressService
    replace: ReplaceService

    def change(self, put: ClusterPut, caller: Caller, expect: Expect) -> Job:
        """Return how this server begins a cluster, or joins one if the request says where. Raises what is refused before the operation
        begins."""
        expect(self.bootstrap.view())
        if not put.enabled:
            raise NotImplementedHereError("Clustering can't be disabled; remove the member from its cluster instead")
        if put.server_address or put.cluster_address:
            self.join.check_join(put)
            return silent("Joining cluster", partial(self.join.join, put, caller), _RESOURCES)
        self.bootstrap.check_bootstrap(put)
        return silent("Creating bootstrap node", partial(self.bootstrap.bootstrap, put, caller), _RESOURCES)


class Dependencies(Struct, frozen=True, kw_only=True):
    """What the cluster's services are built on. `directory` is $INCUS_DIR; `config` reads one of this server's keys ("":
    unset); `lanes_address` is where the other members reach ours."""

    directory: Path
    hostname: str
    identity: Identity
    consensus: Consensus
    database: LiveReader
    kept: LiveReader  #: the same, but it asks only once between two changes
    hooks: Hooks
    heartbeats: HeartbeatTable
    actors: ActorSystem
    facts: ServerFacts
    config: Callable[[str], str]
    lifecycle: Lifecycle
    publish: Publish
    peers: PeerClient
    files: ClusterFiles
    lanes_address: Callable[[], str]


def build(on: Dependencies) -> ClusterUseCases:
    """Return the cluster's services."""
    becoming = asyncio.Lock()
    bootstrap = ClusterService(
        directory=on.directory,
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        hooks=on.hooks,
        config=on.config,
        hostname=on.hostname,
        lifecycle=on.lifecycle,
        becoming=becoming,
    )
    tokens = JoinTokens(
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        heartbeats=on.heartbeats,
        fingerprint=lambda: bootstrap.certificate().fingerprint,
        lifecycle=on.lifecycle,
        publish=on.publish,
    )
    leave = _leave(on)
    members = _members(on)
    return ClusterUseCases(
        bootstrap=bootstrap,
        join=lazy.built(_join, on, becoming),
        acceptance=lazy.built(_acceptance, on, tokens),
        leave=leave,
        members=members,
        removal=lazy.built(_removal, on, members, leave),
        groups=lazy.built(
            GroupsService, identity=on.identity, consensus=on.consensus, database=on.database, lifecycle=on.lifecycle
        ),
        tokens=tokens,
        token_operations=TokenOperations(
            consensus=on.consensus, database=on.database, identity=on.identity, wall_ns=time.time_ns
        ),
        address=_address(on),
        certificate=_certificate(on, members),
        replace=lazy.built(_replace, on),
    )


def _leave(on: Dependencies) -> LeaveService:
    return LeaveService(
        directory=on.directory,
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        peers=on.peers,
        hooks=on.hooks,
        config=on.config,
    )


def _members(on: Dependencies) -> MembersService:
    return MembersService(
        identity=on.identity,
        consensus=on.consensus,
        database=on.kept,
        heartbeats=on.heartbeats,
        actors=on.actors,
        version=(on.facts.schema, on.facts.api_extensions),
        instance_types=on.facts.instance_types,
        lifecycle=on.lifecycle,
    )


def _removal(on: Dependencies, members: MembersService, leave: LeaveService) -> RemovalService:
    return RemovalService(
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        actors=on.actors,
        online=members.online,
        dismiss=leave.tell,
        lifecycle=on.lifecycle,
    )


def _join(on: Dependencies, becoming: asyncio.Lock) -> JoinService:
    return JoinService(
        directory=on.directory,
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        hooks=on.hooks,
        peers=on.peers,
        facts=on.facts,
        config=on.config,
        lifecycle=on.lifecycle,
        becoming=becoming,
    )


def _acceptance(on: Dependencies, tokens: JoinTokens) -> AcceptService:
    return AcceptService(
        directory=on.directory,
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        tokens=tokens,
        actors=on.actors,
        facts=on.facts,
        wall_ns=time.time_ns,
    )


def _address(on: Dependencies) -> ClusterAddressService:
    return ClusterAddressService(
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        hooks=on.hooks,
        actors=on.actors,
        lanes_address=on.lanes_address,
    )


def _certificate(on: Dependencies, members: MembersService) -> ClusterCertificateService:
    return ClusterCertificateService(
        files=on.files,
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        peers=on.peers,
        online=members.online,
        reload=on.hooks.reload_listeners,
        lifecycle=on.lifecycle,
        wall_ns=time.time_ns,
    )


def _replace(on: Dependencies) -> ReplaceService:
    return ReplaceService(
        directory=on.directory,
        identity=on.identity,
        consensus=on.consensus,
        database=on.database,
        actors=on.actors,
        wall_ns=time.time_ns,
    )
