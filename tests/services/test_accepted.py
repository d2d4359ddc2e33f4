"""What was accepted is there: twelve writers through three members at once, for each kind of thing that has an ETag.

/1.0/cluster has one too, but changes once in the life of a server: tests/services/cluster/test_clustering.py.
"""

from __future__ import annotations

import asyncio
import base64
import inspect
import os
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import pytest
from instance_kit import Machine, machines
from network_kit import MemoryNetworks, network_actor
from service_kit import Seen

from incus_actors.actors.host import STORAGE_PATH
from incus_actors.actors.plans.actor import PlansActor
from incus_actors.actors.plans.messages import PLANS_PATH
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.consensus.commit import Expect
from incus_actors.errors import ConflictError, PreconditionFailedError
from incus_actors.model.cluster import ClusterGroupPost, ClusterGroupPut, ClusterMemberPatch
from incus_actors.model.images import ImageAliasPatch, ImagePatch
from incus_actors.model.instances import InstancePatch, InstanceSnapshotPut, InstanceSnapshotsPost
from incus_actors.model.resources import (
    CertificatePut,
    CertificatesPost,
    NetworkPut,
    NetworksPost,
    PoolPut,
    ProfilePut,
    ProjectPut,
)
from incus_actors.model.volumes import SnapshotPut, SnapshotsPost, VolumePut, VolumesPost
from incus_actors.security import certificates
from incus_actors.services.cluster.members import editable as editable_member
from incus_actors.services.images.aliases import editable as editable_alias
from incus_actors.services.instances.metadata import MetadataPatch
from incus_actors.services.instances.snapshots import editable as editable_instance_snapshot
from incus_actors.services.networks import use_cases as network_use_cases
from incus_actors.services.networks.changes import NetworkChanges
from incus_actors.services.networks.changes import editable as editable_network
from incus_actors.services.networks.networks import NetworkService
from incus_actors.services.projects.contents import ProjectContents
from incus_actors.services.projects.profile_followers import ProfileFollowers
from incus_actors.services.projects.profiles import ProfileService
from incus_actors.services.projects.profiles import editable as editable_profile
from incus_actors.services.projects.projects import ProjectService
from incus_actors.services.server.config import ServerConfigService
from incus_actors.services.server.trust import TrustService
from incus_actors.services.server.warnings import WarningKind, WarningService
from incus_actors.services.storage.pool_keeper import PoolKeeper, StorageActorPools
from incus_actors.services.storage.pools import StoragePoolService
from incus_actors.services.storage.pools import editable as editable_pool
from incus_actors.services.storage.snapshots import editable as editable_snapshot
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.services.storage.volumes import editable as editable_volume
from incus_actors.testing.simulation.linearizability import Call, is_linearizable

WRITERS = 12
VOLUME = VolumeAddress("local", "default", "custom", "v1")  # of the first member
ONE = ("default", "c1")
WARNED = WarningKind.PART_FAILS


@dataclass(frozen=True)
class Register:
    """One text of a thing. `read` gives what its ETag covers and the text; `write` puts another one there; `text` makes one,
    of what is there, the writer's number and its turn. `returns`: a text may be there again."""

    read: Callable[[Machine], tuple[object, str] | Awaitable[tuple[object, str]]]
    write: Callable[[Machine, str, Expect | None], Awaitable[Any]]
    text: Callable[[str, int, int], str] = lambda _before, number, turn: f"{number}/{turn}"
    returns: bool = False

    async def seen(self, machine: Machine) -> tuple[object, str]:
        found = self.read(machine)
        return await found if inspect.isawaitable(found) else found


def _profiles(machine: Machine) -> ProfileService:
    server = machine.server
    followers = ProfileFollowers(server.database, server.actors, machine.members.online)
    return ProfileService(
        consensus=server.consensus, database=server.database, followers=followers, lifecycle=machine.host.lifecycle
    )


def _projects(machine: Machine) -> ProjectService:
    return ProjectService(
        consensus=machine.server.consensus,
        database=machine.database,
        lifecycle=machine.host.lifecycle,
        contents=ProjectContents(machine.host, cast(Any, None)),
    )


def _config(machine: Machine) -> ServerConfigService:
    server = machine.server
    return ServerConfigService(
        consensus=server.consensus, database=server.database, identity=server.identity, lifecycle=machine.host.lifecycle
    )


def _networks(machine: Machine) -> tuple[NetworkService, NetworkChanges]:
    server = machine.server
    return network_use_cases.build(
        consensus=server.consensus,
        database=server.database,
        identity=server.identity,
        actors=server.actors,
        plans=Plans(machine.host, server.actors),
        online=machine.members.online,
        rng=random.Random(1),
        lifecycle=machine.host.lifecycle,
    )[:2]


def _pools(machine: Machine) -> StoragePoolService:
    server = machine.server
    given = {"consensus": server.consensus, "database": server.database, "identity": server.identity}
    backend = StorageActorPools(server.actors.ref(STORAGE_PATH))
    keeper = PoolKeeper(**given, backend=backend, drivers=frozenset({"dir"}))
    return StoragePoolService(
        **given, keeper=keeper, plans=Plans(machine.host, server.actors), lifecycle=machine.host.lifecycle
    )


def _trust(machine: Machine) -> TrustService:
    nothing: Any = None  # what only tokens need
    return TrustService(
        consensus=machine.server.consensus,
        database=machine.database,
        identity=machine.server.identity,
        join_tokens=nothing,
        addresses=nothing,
        fingerprint=nothing,
        config=nothing,
        new_operation_id=nothing,
        lifecycle=machine.host.lifecycle,
    )


def _warnings(machine: Machine) -> WarningService:
    return WarningService(
        consensus=machine.server.consensus, database=machine.database, lifecycle=machine.host.lifecycle
    )


def _instance(machine: Machine) -> tuple[object, str]:
    shown = machine.everybody[0].instances.life.editable("default", "c1")
    return shown, shown["description"]


def _image(machine: Machine) -> tuple[object, str]:
    shown = machine.image_service.editable("default", machine.image_service.aliases.get("default", "tiny").target)
    return shown, shown["properties"].get("user", "")


def _alias(machine: Machine) -> tuple[object, str]:
    alias = machine.image_service.aliases.get("default", "tiny")
    return editable_alias(alias), alias.description


def _profile(machine: Machine) -> tuple[object, str]:
    profile = _profiles(machine).get("default", "default")
    return editable_profile(profile), profile.description


def _project(machine: Machine) -> tuple[object, str]:
    project = _projects(machine).get("default")
    return [project.config, project.description], project.description


def _member(machine: Machine) -> tuple[object, str]:
    member = machine.server.cases.members.get("node2")
    return editable_member(member), member.description


def _group(machine: Machine) -> tuple[object, str]:
    group = machine.server.cases.groups.get("racks")
    return group, group.description


def _server(machine: Machine) -> tuple[object, str]:
    config = _config(machine).effective()
    return config, config.get("user.text", "")


def _volume(machine: Machine) -> tuple[object, str]:
    volume = machine.everybody[0].volumes.life.get(VOLUME)
    return editable_volume(volume), volume.description


def _snapshot(machine: Machine) -> tuple[object, str]:
    snapshot = machine.everybody[0].volumes.snapshots.get(VOLUME, "s1")
    return editable_snapshot(snapshot), snapshot.description


def _network(machine: Machine) -> tuple[object, str]:
    network = _networks(machine)[0].get("default", "nb0")
    return editable_network(network), network.description


def _pool(machine: Machine) -> tuple[object, str]:
    pool = _pools(machine).get("local")
    return editable_pool(pool), pool.description


def _certificate(machine: Machine) -> tuple[object, str]:
    certificate = next(one for one in _trust(machine).list() if one.type == "client")
    return certificate, certificate.description


def _warning(machine: Machine) -> tuple[Any, str]:
    warning = next(one for one in _warnings(machine).list() if one.type == WARNED.value.text)
    return warning, warning.status


def _instance_snapshot(machine: Machine) -> tuple[object, str]:
    snapshot = machine.everybody[0].instances.snapshots.get(*ONE, "s1")
    return editable_instance_snapshot(snapshot), snapshot.expires_at


async def _metadata(machine: Machine) -> tuple[object, str]:
    metadata = await machine.everybody[0].instances.metadata.get(ONE)
    return metadata, metadata.properties.get("user", "")


def _on_host(machine: Machine) -> Any:
    """Requests about an instance go to the member that has it."""
    return machine.everybody[0].instances.life


REGISTERS = {
    "instance": Register(
        _instance, lambda m, text, e: _on_host(m).patch("default", "c1", InstancePatch(description=text), expect=e)
    ),
    "image": Register(
        _image,
        lambda m, text, e: m.image_service.patch(
            "default",
            m.image_service.aliases.get("default", "tiny").target,
            ImagePatch(properties={"user": text}),
            expect=e,
        ),
    ),
    "alias": Register(
        _alias,
        lambda m, text, e: m.image_service.aliases.patch(
            "default", "tiny", ImageAliasPatch(description=text), expect=e
        ),
    ),
    "profile": Register(
        _profile,
        lambda m, text, e: _profiles(m).update(
            "default", "default", ProfilePut(description=text), patch=True, expect=e
        ),
    ),
    "project": Register(
        _project, lambda m, text, e: _projects(m).update("default", ProjectPut(description=text), patch=True, expect=e)
    ),
    "member": Register(
        _member,
        lambda m, text, e: m.server.cases.members.patch("node2", ClusterMemberPatch(description=text), expect=e),
    ),
    "group": Register(
        _group, lambda m, text, e: m.server.cases.groups.patch("racks", ClusterGroupPut(description=text), expect=e)
    ),
    "volume": Register(
        _volume,
        lambda m, text, e: m.everybody[0].volumes.life.update(
            VOLUME, VolumePut(description=text), patch=True, expect=e
        ),
    ),
    "snapshot": Register(
        _snapshot,
        lambda m, text, e: m.everybody[0].volumes.snapshots.update(
            VOLUME, "s1", SnapshotPut(description=text), patch=True, expect=e
        ),
    ),
    "server": Register(_server, lambda m, text, e: _config(m).patch({"user.text": text}, expect=e)),
    "network": Register(
        _network,
        lambda m, text, e: _networks(m)[1].update("default", "nb0", NetworkPut(description=text), patch=True, expect=e),
    ),
    "pool": Register(
        _pool, lambda m, text, e: _pools(m).update("local", PoolPut(description=text), patch=True, expect=e)
    ),
    "certificate": Register(
        _certificate,
        lambda m, text, e: _trust(m).update(
            _certificate(m)[0].fingerprint,  # type: ignore[attr-defined]
            CertificatePut(description=text),
            patch=True,
            expect=e,
        ),
    ),
    "warning": Register(
        _warning,
        lambda m, text, e: _warnings(m).set_status(_warning(m)[0].uuid, text, expect=e),
        text=lambda before, _number, _turn: "new" if before == "acknowledged" else "acknowledged",
        returns=True,
    ),
    "instance snapshot": Register(
        _instance_snapshot,
        lambda m, text, e: m.everybody[0].instances.snapshots.update(
            *ONE, "s1", InstanceSnapshotPut(expires_at=text), expect=e
        ),
        text=lambda _before, number, turn: f"2100-01-01T{number:02}:{turn:02}:00.000000Z",
    ),
    "instance metadata": Register(
        _metadata,
        lambda m, text, e: m.everybody[0].instances.metadata.patch(
            ONE, MetadataPatch(properties={"user": text}), expect=e
        ),
    ),
}
#: What adds one key to a thing and leaves the others alone, and the keys that are there.
KEYS: dict[str, tuple[Callable[[Machine, str], Awaitable[Any]], Callable[[Machine], Any]]] = {
    "instance": (
        lambda m, key: _on_host(m).patch("default", "c1", InstancePatch(config={key: "1"})),
        lambda m: m.everybody[0].instances.life.get("default", "c1").config,
    ),
    "image": (
        lambda m, key: m.image_service.patch(
            "default", m.image_service.aliases.get("default", "tiny").target, ImagePatch(properties={key: "1"})
        ),
        lambda m: _image(m)[0]["properties"],  # type: ignore[index]
    ),
    "member": (
        lambda m, key: m.server.cases.members.patch("node2", ClusterMemberPatch(config={key: "1"})),
        lambda m: m.server.cases.members.get("node2").config,
    ),
    "profile": (
        lambda m, key: _profiles(m).update("default", "default", ProfilePut(config={key: "1"}), patch=True),
        lambda m: _profiles(m).get("default", "default").config,
    ),
    "server": (lambda m, key: _config(m).patch({key: "1"}), lambda m: _config(m).effective()),
    "network": (
        lambda m, key: _networks(m)[1].update("default", "nb0", NetworkPut(config={key: "1"}), patch=True),
        lambda m: _networks(m)[0].get("default", "nb0").config,
    ),
    "pool": (
        lambda m, key: _pools(m).update("local", PoolPut(config={key: "1"}), patch=True),
        lambda m: _pools(m).get("local").config,
    ),
}


async def _three(directory: Path, work: Callable[[list[Machine]], Awaitable[None]]) -> None:
    async with machines(directory, 3, clustered=True) as found:
        await found[0].add_image()
        await found[0].create("c1")
        await found[0].volumes.life.create("local", "default", VolumesPost(name="v1"))
        await found[0].volumes.snapshots.create(VOLUME, SnapshotsPost(name="s1"))
        await found[0].server.cases.groups.create(ClusterGroupPost(name="racks", members=["node1"]))
        await found[0].instances.snapshots.create(*ONE, InstanceSnapshotsPost(name="s1"))
        await _warnings(found[0]).raised(WARNED, "x")
        der = certificates.pem_to_der(certificates.make_certificate("alice")[0])
        await _trust(found[0]).add(
            CertificatesPost(name="alice", type="client", certificate=base64.b64encode(der).decode())
        )
        for machine in found:
            actor = network_actor(machine.server.consensus, MemoryNetworks(), _warnings(machine))
            await machine.server.actors.start_child(actor)
        no_addresses = {"ipv4.address": "none", "ipv6.address": "none"}
        changes, actors = _networks(found[0])[1], found[0].server.actors
        kinds = (*found[0].kinds, *changes.kinds())
        await actors.stop_child(PLANS_PATH)  # the machine's own knows no networks
        await actors.start_child(ChildSpec(PLANS_PATH, lambda: PlansActor(found[0].host, kinds)))
        await changes.create("default", NetworksPost(name="nb0", type="bridge", config=no_addresses))
        await work(found)


async def _history(register: Register, members: list[Machine], kind: str) -> list[Call]:
    """Each of twelve writers reads, and writes if nothing has changed since; twice."""
    calls: list[Call] = []

    async def writer(number: int) -> None:
        member = members[number % len(members)]
        for turn in range(2):
            begin = time.monotonic_ns()  # a read begins with its barrier: what is decided after that may be missing
            await member.server.consensus.read_barrier()
            seen, before = await register.seen(member)
            calls.append(Call(kind, "read", begin, time.monotonic_ns(), result=before))
            new, begin = register.text(before, number, turn), time.monotonic_ns()
            try:
                await register.write(member, new, Seen(seen))
                done = True
            except PreconditionFailedError:
                done = False
                if register.returns:  # what was there for a moment may be gone again: a refusal proves nothing
                    continue
            calls.append(Call(kind, "cas", begin, time.monotonic_ns(), (before, new), done))

    await asyncio.gather(*(writer(number) for number in range(WRITERS)))
    for member in members:
        await member.server.consensus.read_barrier()
        begin = time.monotonic_ns()
        found = (await register.seen(member))[1]
        calls.append(Call(kind, "read", begin, time.monotonic_ns(), result=found))
    return calls


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_twelve_writers_end_with_what_was_accepted(tmp_path: Path) -> None:
    async def work(members: list[Machine]) -> None:
        for kind, register in REGISTERS.items():
            _, initial = await register.seen(members[0])
            history = await _history(register, members, kind)
            assert any(call.result is True for call in history), kind
            assert is_linearizable(history, initial), (kind, history)
        for kind, (add, there) in KEYS.items():
            accepted: set[str] = set()

            async def writer(number: int, add: Any = add, accepted: set[str] = accepted) -> None:
                try:
                    await add(members[number % len(members)], f"user.k{number}")
                except ConflictError:  # refused, as too many came first: that's no loss
                    return
                accepted.add(f"user.k{number}")

            await asyncio.gather(*(writer(number) for number in range(WRITERS)))
            for member in members:
                await member.server.consensus.read_barrier()
                assert accepted, kind
                assert accepted <= set(there(member)), kind

    await _three(tmp_path, work)
