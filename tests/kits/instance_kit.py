"""Members that can have instances: real consensus, database, actors, dir storage and image files; instances live in a
dictionary (MemoryDriver), so that tests decide when they start, hang, die or fail."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest import mock

import aiohttp
import msgspec
from aiohttp import web
from cluster_kit import Server, servers, until
from images_kit import split, unified, validated_once
from memory_kit import MemoryDriver, QueueWire
from state_kit import miscounted

from incus_actors.actors.host import IMAGES_PATH, INSTANCES_PATH, STATES_PATH, STORAGE_PATH, Host
from incus_actors.actors.images.downloads import DOWNLOADS_PATH, DownloadsActor
from incus_actors.actors.images.images import ImagesActor, IncomingImage
from incus_actors.actors.instances.arrivals import ARRIVALS_PATH, ArrivalsActor
from incus_actors.actors.instances.instances import InstancesSupervisor
from incus_actors.actors.instances.plans import InstancePlans
from incus_actors.actors.instances.states import InstanceStatesActor
from incus_actors.actors.plans.actor import PlansActor
from incus_actors.actors.plans.messages import PLANS_PATH
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.actors.storage.plans import VolumePlans
from incus_actors.actors.storage.storage import StorageActor
from incus_actors.domain.placement import Candidate
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.images import archive
from incus_actors.drivers.images.files import ImageFileStore
from incus_actors.drivers.images.sources import RemoteImages
from incus_actors.drivers.images.web import Web
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.errors import UnavailableError
from incus_actors.gateway.access import Access
from incus_actors.gateway.events.hub import EventHub
from incus_actors.gateway.operations import Operations
from incus_actors.gateway.routing import Routing
from incus_actors.model.images import ImageAliasPost
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.rest.app import build_app
from incus_actors.rest.context import Gateway
from incus_actors.rest.listeners import Listeners
from incus_actors.rest.routes.images import image_alias_routes, image_push_routes, image_routes
from incus_actors.rest.routes.instances import (
    console_routes,
    exec_routes,
    file_routes,
    instance_backup_routes,
    instance_log_routes,
    instance_routes,
    instance_snapshot_routes,
    transaction_routes,
)
from incus_actors.rest.routes.server import hook_routes, operation_routes, scripting_routes
from incus_actors.services.images.images import Upload
from incus_actors.services.instances import use_cases as instance_use_cases
from incus_actors.services.progress import Unwatched
from incus_actors.services.projects.guard import check_image
from incus_actors.services.storage import use_cases as volume_use_cases
from incus_actors.services.storage.streams import StreamRequest
from incus_actors.tasks import spawn


class KnownMembers:
    """services.instances.Members: as the database has them; `offline` ids are not online."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.offline: set[int] = set()

    def online(self, member_id: int) -> bool:
        return member_id not in self.offline

    def candidates(self) -> list[Candidate]:
        rows = self.machine.database.query(
            "SELECT n.id, n.name, n.state, (SELECT COUNT(*) FROM instances i WHERE i.node_id = n.id) AS instances"
            " FROM nodes n WHERE n.state <> 1 ORDER BY n.id"
        )
        return [
            Candidate(
                member_id=row["id"],
                name=row["name"],
                instances=row["instances"],
                online=self.online(row["id"]),
                state=row["state"],
                architectures=frozenset({"x86_64"}),
                instance_types=frozenset(self.machine.everybody[row["id"] - 1].host.driver.types),
            )
            for row in rows
        ]


class MachineVolumes:
    """services.storage.streams.VolumeFetcher out of other machines."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    def __call__(self, member_id: int, request: StreamRequest) -> Any:
        return self.machine.fetch_volume(member_id, request)

    @asynccontextmanager
    async def wire(self, member_id: int, volume_id: int, snapshot: str) -> AsyncIterator[QueueWire]:
        other = next(m for m in self.machine.everybody if m.server.consensus.member_id == member_id)
        ours, theirs = QueueWire.pair()
        sending = spawn(
            other.volumes.files.send(volume_id, snapshot, theirs, sums=True), name="rsync of another member"
        )
        try:
            yield ours
            await sending
        finally:
            ours.hang_up()
            sending.cancel()
            await asyncio.wait([sending])


class Machine:
    """One member with drivers, actors and services."""

    def __init__(self, server: Server, everybody: list[Machine]) -> None:
        self.server = server
        self.everybody = everybody
        self.driver = MemoryDriver()
        self.storage = DirStorage(server.directory)
        self.images = ImageFileStore(server.directory / "images")
        self.events: list[tuple[str, str, dict[str, Any]]] = []
        self.fetches: list[int] = []
        self.members = KnownMembers(self)
        self.remotes = RemoteImages(Web())
        self.scripting: list[str] = []  #: where members listen for scripts
        self.host = Host(
            directory=server.directory,
            consensus=lambda: server.consensus,
            database=lambda: server.database,
            member_id=lambda: server.consensus.member_id,
            location=lambda: server.identity.location,
            driver=InstanceDrivers({"container": self.driver}),
            storage={"dir": self.storage},
            images=self.images,
            lifecycle=self._lifecycle,
        )
        self.instances, self.image_service = instance_use_cases.build(
            self.host,
            server.actors,
            self.members,
            identity=server.identity,
            kept=self.host.database(),
            fetch=MachineVolumes(self),
            remotes=self.remotes,
            rng=random.Random(7),
        )
        self.volumes = volume_use_cases.build(
            self.host,
            server.actors,
            server.identity,
            MachineVolumes(self),
            lambda: "gzip",
            self.instances.snapshots.kept,
        )
        everybody.append(self)

    @property
    def database(self) -> Any:
        return self.server.database

    def _lifecycle(self, action: str, source: str, **rest: Any) -> None:
        self.events.append((action, source, rest))

    @property
    def actions(self) -> list[str]:
        """What lifecycle events said, in order."""
        return [action for action, _, _ in self.events]

    @asynccontextmanager
    async def fetch(self, member_id: int, fingerprint: str) -> AsyncIterator[IncomingImage]:
        """actors.images.ImageFetcher out of another machine's store."""
        self.fetches.append(member_id)
        other = next(m for m in self.everybody if m.server.consensus.member_id == member_id)
        files = other.images.get(fingerprint)
        if files is None:
            raise DriverError("it isn't there")
        rootfs = None if files.rootfs_file is None else chunks(files.rootfs_file.read_bytes())
        yield IncomingImage(chunks(files.metadata_file.read_bytes()), rootfs)

    @asynccontextmanager
    async def fetch_volume(self, member_id: int, request: StreamRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        """services.volume_streams.VolumeFetcher out of another machine."""
        other = next(m for m in self.everybody if m.server.consensus.member_id == member_id)
        async with other.volumes.sender.local(request) as chunks:
            yield chunks

    def fetch_departure(self, member_id: int, departure: str, forms: Any) -> Any:
        """actors.instances.arrivals.OpenDeparture."""
        return self.fetch_volume(member_id, StreamRequest(0, tuple(forms), departure=departure))

    @asynccontextmanager
    async def connect(self, member_id: int, name: str) -> AsyncIterator[QueueWire]:
        """actors.instances.live.OpenSocket."""
        other = next(m for m in self.everybody if m.server.consensus.member_id == member_id)
        ours, theirs = QueueWire.pair()
        joined = spawn(other.volumes.sender.join(name, theirs), name="socket of another member")
        joined.add_done_callback(lambda _done: theirs.hang_up())
        try:
            yield ours
        finally:
            ours.hang_up()
            await asyncio.wait([joined])

    async def start(self) -> None:
        """Start the actors, as the daemon does."""
        actors = self.server.actors
        kinds = self.kinds = (*InstancePlans(self.host, actors).kinds(), *VolumePlans(self.host, actors).kinds())
        for spec in (
            ChildSpec(STORAGE_PATH, lambda: StorageActor(self.host)),
            ChildSpec(IMAGES_PATH, lambda: ImagesActor(self.host, self.fetch)),
            ChildSpec(DOWNLOADS_PATH, lambda: DownloadsActor(self.host, self.remotes, check_image)),
            ChildSpec(ARRIVALS_PATH, lambda: ArrivalsActor(self.host, self.fetch_departure, self.connect)),
            ChildSpec(INSTANCES_PATH, lambda: InstancesSupervisor(self.host)),
            ChildSpec(PLANS_PATH, lambda: PlansActor(self.host, kinds)),
            ChildSpec(STATES_PATH, lambda: InstanceStatesActor(self.host)),
        ):
            await self.server.actors.start_child(spec)

    async def stop(self) -> None:
        """Stop them, as a killed daemon would."""
        for path in (STATES_PATH, PLANS_PATH, INSTANCES_PATH, ARRIVALS_PATH, DOWNLOADS_PATH, IMAGES_PATH, STORAGE_PATH):
            await self.server.actors.stop_child(path)

    async def restart(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        """The daemon dies and comes again."""
        await self.stop()
        meanwhile()
        await self.start()

    async def keep_copies(self, wanted: int) -> None:
        """Set `cluster.images_minimal_replica`; 1 means that images stay where they are."""
        await self.execute("DELETE FROM config WHERE key = 'cluster.images_minimal_replica'", topic="config")
        sql = "INSERT INTO config (key, value) VALUES ('cluster.images_minimal_replica', ?)"
        await self.execute(sql, str(wanted), topic="config")

    async def execute(self, sql: str, *params: Any, topic: str = "instances") -> None:
        """Change the state behind everybody's back."""
        outcome = await self.server.consensus.propose(Transaction((Statement(sql, params),), (), (topic,)))
        assert outcome.applied, outcome

    async def add_pool(self, name: str = "local") -> None:
        """A dir pool on this member, in the default profile."""
        config = await self.storage.create_pool(PoolSpec(name))
        own = self.server.consensus.member_id
        await self.server.consensus.read_barrier(timeout_s=60)  # another member may just have made it
        if not self.database.scalar("SELECT COUNT(*) FROM storage_pools WHERE name = ?", (name,)):
            await self.execute("INSERT INTO storage_pools (name, driver, state) VALUES (?, 'dir', 1)", name)
            first = not self.database.scalar("SELECT COUNT(*) FROM profiles_devices")
            if first:
                await self.execute("INSERT INTO profiles_devices (profile_id, name, type) VALUES (1, 'root', 2)")
            for key, value in (("path", "/"), ("pool", name)) if first else ():
                await self.execute(
                    "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (1, ?, ?)", key, value
                )
        await self.execute(
            "INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES"
            " ((SELECT id FROM storage_pools WHERE name = ?), ?, 1)",
            name,
            own,
        )
        for key, value in config.items():
            await self.execute(
                "INSERT INTO storage_pools_config (storage_pool_id, node_id, key, value) VALUES"
                " ((SELECT id FROM storage_pools WHERE name = ?), ?, ?, ?)",
                name,
                own,
                key,
                value,
            )

    async def add_image(self, alias: str = "tiny", *, content: bytes = b"x") -> str:
        """Import a small unified image; return its fingerprint."""
        upload = Upload("default", chunks(unified(content)), None, found=lambda _f, _s: None, filename="tiny.tar.gz")
        fingerprint = await self.image_service.add(upload)
        if alias:
            await self.image_service.aliases.create("default", ImageAliasPost(name=alias, target=fingerprint))
        return fingerprint

    async def create(self, name: str = "c1", **fields: Any) -> None:
        """Create an instance as the REST handler does."""
        post = InstancesPost(**{"source": InstanceSource(type="image", alias="tiny"), "name": name, **fields})
        creator = self.instances.creator
        await creator.create(creator.check("default", post), ignore)

    def volume(self, name: str) -> Path:
        """Where the root volume of an instance is."""
        return self.server.directory / "storage-pools" / "local" / "containers" / name

    def config(self, name: str) -> dict[str, str]:
        """The config rows of an instance, hidden ones too."""
        rows = self.database.query(
            "SELECT key, value FROM instances_config c JOIN instances i ON i.id = c.instance_id WHERE i.name = ?",
            (name,),
        )
        return {row[0]: row[1] for row in rows}

    def exists(self, name: str) -> bool:
        """Whether there is a row."""
        return bool(self.database.scalar("SELECT COUNT(*) FROM instances WHERE name = ?", (name,)))


class Api:
    """The REST API of a machine on a unix socket, with little helpers."""

    def __init__(self, session: aiohttp.ClientSession, gateway: Gateway, app: web.Application) -> None:
        self.app = app
        self.session = session
        self.gateway = gateway

    async def __call__(self, method: str, path: str, body: Any = None, **rest: Any) -> tuple[int, Any]:
        """Return status and metadata, or status and error text; an operation is waited for: its end instead."""
        if body is not None:
            given = isinstance(body, (bytes, aiohttp.FormData))
            rest["data"] = body if given else msgspec.json.encode(body)
            if not given:
                rest["headers"] = {"Content-Type": "application/json", **rest.get("headers", {})}
        async with self.session.request(method, path, **rest) as response:
            answer = await response.json(content_type=None)
        if answer["type"] == "async":
            return await self.end_of(answer["metadata"]["id"])
        return response.status, answer["error"] if answer["type"] == "error" else answer["metadata"]

    async def end_of(self, operation_id: str) -> tuple[int, Any]:
        """Return status code and object of a finished operation."""
        operation = self.gateway.operations.get(operation_id)
        assert operation is not None
        await operation.wait(20)
        return operation.status_code, operation.render()


@asynccontextmanager
async def served(machine: Machine, *more: ModuleType) -> AsyncIterator[Api]:
    """Serve the instance, exec, image and operation routes of a machine, and those of `more` modules."""
    server = machine.server
    location = lambda: server.identity.location  # noqa: E731
    events = EventHub(location=location)
    operations = Operations(events, member_id=lambda: server.consensus.member_id, location=location)
    nothing: Any = None
    services = SimpleNamespace(
        instances=machine.instances,
        images=machine.image_service,
        scripting=SimpleNamespace(about=lambda: {"addresses": machine.scripting, "server_key": ""}),
    )
    gateway = Gateway(
        settings=nothing,
        identity=server.identity,
        access=Access(list),
        operations=operations,
        events=events,
        forwarder=SimpleNamespace(stand_in=lambda: 0),  # type: ignore[arg-type]
        routing=Routing(database=lambda: server.database, member_id=lambda: server.consensus.member_id),
        consensus=server.consensus,
        database=server.database,
        services=services,  # type: ignore[arg-type]
        shutdown=nothing,
        exit=nothing,
        phase="ready",
    )
    modules = (
        instance_routes,
        instance_backup_routes,
        instance_snapshot_routes,
        exec_routes,
        file_routes,
        console_routes,
        instance_log_routes,
        image_alias_routes,
        image_push_routes,
        image_routes,
        operation_routes,
        hook_routes,
        scripting_routes,
        transaction_routes,
        *more,
    )
    app = build_app(gateway, [route for module in modules for route in module.routes()])
    listeners = Listeners(app)
    await listeners.start()
    socket = server.directory / "unix.socket"
    await listeners.open_unix(socket)
    connector = aiohttp.UnixConnector(str(socket), force_close=True)
    try:
        async with aiohttp.ClientSession("http://unix.socket", connector=connector) as session:
            yield Api(session, gateway, app)
    finally:
        await operations.stop(timeout_s=1)
        events.close()
        await listeners.close()


ignore = Unwatched()
_validate = validated_once(archive.validate)


async def chunks(data: bytes, size: int = 1000) -> AsyncIterator[bytes]:
    """A body in pieces."""
    for start in range(0, len(data), size):
        yield data[start : start + size]


@asynccontextmanager
async def machines(directory: Path, count: int = 1, *, clustered: bool = False) -> AsyncIterator[list[Machine]]:
    """Members with a pool each and everything started."""
    async with servers(directory, count, clustered=clustered) as found:
        everybody: list[Machine] = []
        for server in found:
            machine = Machine(server, everybody)
            await machine.add_pool()
            await machine.start()
        with mock.patch.object(archive, "validate", _validate):
            yield everybody
        for machine in everybody:
            with contextlib.suppress(UnavailableError):  # the test has stopped this one
                assert miscounted(machine.database) == []


__all__ = ["Machine", "MemoryDriver", "chunks", "ignore", "machines", "served", "split", "unified", "until"]
