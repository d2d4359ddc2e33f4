"""One standalone server's plain services over real consensus and a real database; storage is a dictionary."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from consensus_kit import NoLane
from network_kit import MemoryNetworks, network_actor
from standalone_kit import standalone

from incus_actors.actors.host import Host
from incus_actors.actors.plans.actor import PlansActor
from incus_actors.actors.plans.messages import PLANS_PATH
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.drivers.base import DriverInfo
from incus_actors.drivers.storage.specs import PoolSpec, Usage
from incus_actors.errors import MemberError
from incus_actors.gateway.operations import new_operation_id
from incus_actors.identity import Identity
from incus_actors.model.caller import Caller
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.security import certificates
from incus_actors.services.cluster import member_wait
from incus_actors.services.cluster.absence import Absence
from incus_actors.services.cluster.join_tokens import TokenOperations
from incus_actors.services.networks import use_cases as network_use_cases
from incus_actors.services.projects.profile_followers import ProfileFollowers
from incus_actors.services.projects.profiles import ProfileService
from incus_actors.services.projects.projects import ProjectService
from incus_actors.services.registry import Services
from incus_actors.services.server.config import ServerConfigService
from incus_actors.services.server.info import ServerInfoService
from incus_actors.services.server.scripting import ScriptingService
from incus_actors.services.server.sql import SqlService
from incus_actors.services.server.trust import TrustService
from incus_actors.services.server.warnings import WarningService
from incus_actors.services.storage.pool_keeper import PoolKeeper
from incus_actors.services.storage.pools import StoragePoolService
from incus_actors.state import schema

NOW_NS = 1_790_000_000_000_000_000
NOW = "2026-09-21T14:13:20Z"


class MemoryPools:
    """services.pool_keeper.PoolBackend: pools exist in a dictionary, `broken` names fail."""

    def __init__(self) -> None:
        self.made: dict[str, PoolSpec] = {}
        self.broken: set[str] = set()
        self.updated: list[tuple[str, dict[str, str], dict[str, str]]] = []

    async def create(self, pool: PoolSpec) -> Mapping[str, str]:
        if pool.name in self.broken:
            raise MemberError(f"Source path '{pool.config.get('source', '')}' doesn't exist")
        self.made[pool.name] = pool
        return {**pool.config, "source": pool.config.get("source") or f"/pools/{pool.name}"}

    async def update(self, pool: PoolSpec, old: Mapping[str, str]) -> None:
        if pool.name in self.broken:
            raise MemberError("Pool cannot be shrunk")
        self.updated.append((pool.name, dict(old), dict(pool.config)))

    async def delete(self, pool: PoolSpec) -> None:
        if pool.name in self.broken:
            raise MemberError("Storage pool directory is busy")
        self.made.pop(pool.name, None)

    async def usage(self, pool: PoolSpec) -> Usage:
        return Usage(used_bytes=1, total_bytes=2, used_inodes=3, total_inodes=4)


class JoinTokensElsewhere:
    """services.join_tokens.JoinTokens has tests of its own; here only whether it is asked matters."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    async def trust_certificate(self, text: str, fingerprint: str, certificate_pem: str) -> str:
        self.asked.append(fingerprint)
        return "node2"


class ContentsElsewhere:
    """services.projects.contents.ProjectContents has tests of its own; here nothing goes but what the project's service removes."""

    async def remove(self, project_id: int, name: str, caller: Caller | None = None) -> None:
        """Leave everything."""


class Told:
    """model.lifecycle.Lifecycle: remembers what everybody was told, as (action, source, project, context, caller)."""

    def __init__(self) -> None:
        self.events: list[tuple[str, str, str | None, dict[str, Any], Caller | None]] = []
        self.pass_on: Lifecycle | None = None  #: who else is told

    def __call__(self, action: str, source: str, **more: Any) -> None:
        context = dict(more.get("context") or {})
        self.events.append((action, source, more.get("project"), context, more.get("caller")))
        if self.pass_on is not None:
            self.pass_on(action, source, **more)


@dataclass
class ServiceKit:
    consensus: ConsensusRuntime
    identity: Identity
    services: Services
    keeper: PoolKeeper
    pools: MemoryPools
    join_tokens: JoinTokensElsewhere
    token_operations: TokenOperations
    bound: list[tuple[str, str]]
    actors: ActorSystem
    machine: MemoryNetworks
    online: set[int]
    told: Told
    plans: ChildSpec
    clock_ns: list[int] = field(default_factory=lambda: [NOW_NS])

    @property
    def database(self) -> Any:
        return self.consensus.database

    async def sql(self, *statements: str) -> None:
        """Write rows of parts that are not here."""
        outcome = await self.consensus.propose(
            Transaction(
                tuple(Statement(sql) for sql in statements), topics=("members", "storage", "config", "networks")
            )
        )
        assert outcome.applied, outcome

    async def become_clustered(self) -> None:
        await self.sql("UPDATE nodes SET name = 'node1', address = '127.0.0.1:8443' WHERE id = 1")
        self.identity.refresh()

    async def add_member(self, number: int, name: str) -> None:
        await self.sql(
            f"INSERT INTO nodes (id, name, address, schema, api_extensions, arch)"
            f" VALUES ({number}, '{name}', '10.0.0.{number}:8443', 1, 1, 2)"
        )

    async def add_instance(self, name: str, *, profile: str = "default", pool: str = "", number: int = 1) -> None:
        statements = [
            (
                "INSERT INTO instances (id, node_id, name, architecture, type, creation_date, project_id)"
                f" VALUES ({number}, 1, '{name}', 2, 0, '{NOW}', 1)"
            ),
            (
                f"INSERT INTO instances_profiles (instance_id, profile_id) VALUES ({number},"
                f" (SELECT id FROM profiles WHERE name = '{profile}' AND project_id = 1))"
            ),
        ]
        if pool:
            statements.append(
                "INSERT INTO storage_volumes (name, storage_pool_id, node_id, type, project_id)"
                f" VALUES ('{name}', (SELECT id FROM storage_pools WHERE name = '{pool}'), 1, 0, 1)"
            )
        await self.sql(*statements)


def _services(
    kit_directory: Path, consensus: ConsensusRuntime, identity: Identity, kit: dict[str, Any], plans: Plans
) -> Services:
    database = consensus.database

    async def check_bind(key: str, address: str, _current: Mapping[str, str]) -> None:
        kit["bound"].append((key, address))
        if address.startswith("1.2.3.4"):
            raise MemberError(f'Cannot listen on network HTTPS socket "{address}"')

    config = ServerConfigService(
        consensus=consensus, database=database, identity=identity, check_bind=check_bind, lifecycle=kit["told"]
    )
    driver = DriverInfo("lxc", "5.0.2", {"cgroup2": True})
    server = ServerInfoService(
        config=config,
        database=database,
        identity=identity,
        certificate=lambda: certificates.load_or_create(kit_directory, "server", "host"),
        instance_driver=lambda: driver,
        storage_drivers=lambda: {name: DriverInfo(name, "1") for name in ("btrfs", "dir")},
    )
    networks, network_changes, network_acls, network_forwards, network_leases = network_use_cases.build(
        consensus=consensus,
        database=database,
        identity=identity,
        actors=kit["actors"],
        plans=plans,
        online=lambda member_id: member_id in kit["online"],
        rng=random.Random(1),
        lifecycle=kit["told"],
    )
    followers = ProfileFollowers(database, kit["actors"], lambda member_id: member_id in kit["online"])
    return Services(
        config=config,
        profiles=ProfileService(consensus=consensus, database=database, followers=followers, lifecycle=kit["told"]),
        projects=ProjectService(
            consensus=consensus, database=database, lifecycle=kit["told"], contents=cast(Any, ContentsElsewhere())
        ),
        storage=StoragePoolService(
            consensus=consensus,
            database=database,
            identity=identity,
            keeper=kit["keeper"],
            plans=plans,
            lifecycle=kit["told"],
        ),
        trust=TrustService(
            consensus=consensus,
            database=database,
            identity=identity,
            join_tokens=kit["join_tokens"],
            addresses=server.addresses,
            fingerprint=lambda: server.certificate().fingerprint,
            config=config.value,
            new_operation_id=lambda: new_operation_id(identity.member_id),
            clock_ns=lambda: kit["clock_ns"][0],
            lifecycle=kit["told"],
        ),
        warnings=WarningService(
            consensus=consensus, database=database, lifecycle=kit["told"], clock_ns=lambda: kit["clock_ns"][0]
        ),
        server=server,
        networks=networks,
        network_changes=network_changes,
        network_acls=network_acls,
        network_forwards=network_forwards,
        network_leases=network_leases,
        cluster=cast(Any, SimpleNamespace()),
        scripting=ScriptingService(database=database, own_addresses=server.addresses, public_key=lambda: bytes(32)),
        members=cast(Any, SimpleNamespace()),
        sql=SqlService(consensus=consensus, database=database, path=lambda: consensus.database.path, identity=identity),
        metrics=cast(Any, SimpleNamespace()),
        instances=cast(Any, SimpleNamespace()),
        images=cast(Any, SimpleNamespace()),
        volumes=cast(Any, SimpleNamespace()),
        evacuation=cast(Any, SimpleNamespace()),
        protection=cast(Any, SimpleNamespace()),
    )


@asynccontextmanager
async def running_services(directory: Path) -> AsyncIterator[ServiceKit]:
    """A fresh standalone server with the rows that it starts with."""
    rows = schema.initial_rows(NOW, architecture=2, api_extensions=30)
    await standalone(directory / "database", *schema.pending_migrations(0, NOW), rows, address="one")
    consensus = ConsensusRuntime(directory / "database", NoLane, realtime=False)
    await consensus.start()
    await consensus.read_barrier()
    identity = Identity(database=lambda: consensus.database, member_id=lambda: consensus.member_id, hostname="host")
    identity.refresh()
    pools = MemoryPools()
    keeper = PoolKeeper(
        consensus=consensus,
        database=consensus.database,
        identity=identity,
        backend=pools,
        drivers=frozenset({"btrfs", "dir"}),
    )
    kit: dict[str, Any] = {
        "keeper": keeper,
        "pools": pools,
        "join_tokens": JoinTokensElsewhere(),
        "bound": [],
        "clock_ns": [NOW_NS],
        "actors": ActorSystem(member_id=lambda: consensus.member_id),
        "machine": MemoryNetworks(),
        "online": {1},
        "told": Told(),
    }
    nothing: Any = None  # plans of pools and networks need no instances and no images
    host = Host(
        directory,
        lambda: consensus,
        lambda: consensus.database,
        lambda: consensus.member_id,
        lambda: identity.location,
        nothing,
        {},
        nothing,
        kit["told"],
    )
    services = _services(directory, consensus, identity, kit, Plans(host, kit["actors"]))
    plans = ChildSpec(PLANS_PATH, lambda: PlansActor(host, (*keeper.kinds(), *services.network_changes.kinds())))
    services.config.start()
    keeper.start()
    await kit["actors"].start([network_actor(consensus, kit["machine"], services.warnings), plans])
    token_operations = TokenOperations(
        consensus=consensus, database=consensus.database, identity=identity, wall_ns=lambda: kit["clock_ns"][0]
    )
    try:
        yield ServiceKit(consensus, identity, services, token_operations=token_operations, plans=plans, **kit)
    finally:
        keeper.stop()
        services.config.stop()
        await kit["actors"].stop()
        await consensus.stop()


def wait_for_members(monkeypatch: pytest.MonkeyPatch, grace_s: float) -> None:
    """Members that are in the rows only are given up after so long; the server's own share has all the time that it needs."""
    monkeypatch.setattr(member_wait, "Absence", partial(Absence, grace_s=grace_s))


class Seen:
    """An If-Match of something that was read earlier."""

    def __init__(self, value: object) -> None:
        self.value = value

    def __call__(self, current: object) -> None:
        from incus_actors.errors import PreconditionFailedError

        if current != self.value:
            raise PreconditionFailedError("ETag doesn't match: current vs given")
