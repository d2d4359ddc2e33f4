"""Each `restricted.*` key, and every way around it that the API has: what is forbidden is refused, and never started."""

from __future__ import annotations

import json
import os
import re
import resource
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest
from instance_kit import chunks, ignore, machines, until

from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.drivers.storage.backup_files import Archive
from incus_actors.errors import ApiError, ForbiddenError
from incus_actors.model import config_keys
from incus_actors.model.architectures import native
from incus_actors.model.instances import (
    InstanceBackupsPost,
    InstancePatch,
    InstancePost,
    InstancePut,
    InstanceSnapshotsPost,
    InstanceSource,
    InstancesPost,
    InstanceStatePut,
)
from incus_actors.model.resources import ProfilePut, ProfilesPost, ProjectPut, ProjectsPost
from incus_actors.model.together import Setting, TogetherPost
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.model.volumes import VolumesPost
from incus_actors.services.instances.rebuild import RebuildPost
from incus_actors.services.projects.contents import ProjectContents
from incus_actors.services.projects.profile_followers import ProfileFollowers
from incus_actors.services.projects.profiles import ProfileService
from incus_actors.services.projects.projects import ProjectService
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.transactions import instance_snapshots as snapshot_transactions
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions import profiles as profile_transactions
from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot

from .forbidden import FORBIDDEN, HARMLESS, KEYS, VM, Case

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

#: What refuses; no driver has devices of some types, which is said first.
REFUSALS = re.compile(
    "forbidden|not allowed|are allowed|outside of the subnets|restricted source path|Unsupported device type|nictype .* not supported"
)
ONE, OTHER = ("default", "c1"), ("free", "c3")
HARMLESS_CASE = Case("")
ISOLATED = {"security.idmap.isolated": "true"}
#: Looked at elsewhere: placement, backups and snapshots of volumes, and what there is none of yet.
ELSEWHERE = {
    "restricted",
    "restricted.backups",
    "restricted.cluster.groups",
    "restricted.cluster.target",
    "restricted.networks.integrations",
    "restricted.networks.uplinks",
    "restricted.networks.zones",
    "restricted.snapshots",
}


def test_no_key_is_forgotten():
    known = {key for key in config_keys._tables()["project"].exact if key.startswith("restricted")}
    assert known == {f"restricted.{case.key}" for case in FORBIDDEN} | ELSEWHERE
    of_instances = {*KEYS.exact, *(spec.name for _, _, spec in KEYS.patterns)}
    below = tuple(name for name in HARMLESS if name.endswith("."))
    harmful = {key for key in of_instances if key not in HARMLESS and not key.startswith(below)}
    assert harmful == {key for case in FORBIDDEN for key in case.config if not key.startswith("limits.kernel.")}


class Tenant:
    """Everything that the API lets a tenant do with an instance c1 and a profile `dev` that it has, and with c3 in another project
    of its, `free`, where nothing is forbidden. `had` gives c3, the snapshot c1/old and the profile `old` what was allowed once."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.archive = b"\x1f\x8b"  #: as one begins
        server = machine.server
        followers = ProfileFollowers(server.database, server.actors, lambda _member: True)
        self.profiles = ProfileService(
            consensus=server.consensus, database=server.database, followers=followers, lifecycle=machine._lifecycle
        )
        self.projects = ProjectService(
            consensus=server.consensus,
            database=server.database,
            lifecycle=machine._lifecycle,
            contents=ProjectContents(machine.host, None),
        )

    async def restrict(self, config: dict[str, str]) -> None:
        await self.projects.update("default", ProjectPut(config={"restricted": "true", **config}), patch=True)

    async def had(self, case: Case) -> None:
        """Write that down behind the services' backs; only rows differ from case to case, which keeps hundreds of them cheap."""
        one, config = self.machine.instances.life.record(*ONE), self._with_volatile(ONE, case.config)
        snapshot = NewInstanceSnapshot("old", "", one.created_at, "", config, case.devices)
        forget = ("DELETE FROM instances_snapshots", "DELETE FROM storage_volumes_snapshots")
        await self._commit(
            *self._project({}),
            *map(Statement, forget),
            Statement("UPDATE instances SET type = ?", (int(case.of == VM),)),
            Statement("UPDATE storage_volumes SET type = ? WHERE name IN ('c1', 'c3')", (3 * (case.of == VM),)),
            *snapshot_transactions.insert(one.id, snapshot, planned=True).statements,
            Statement("UPDATE images SET type = ?", (int(case.of == VM),)),
            *self._instance(OTHER, case),
            *self._instance(ONE, HARMLESS_CASE),
            *self._profile("old", case),
            *self._profile("dev", HARMLESS_CASE),
            *self._project(case.restrictions),
        )

    async def _commit(self, *statements: Statement) -> None:
        await self.machine.host.commit(Transaction(statements, topics=("instances", "profiles", "projects")))

    def _with_volatile(self, place, config) -> dict[str, str]:
        own = self.machine.instances.life.record(*place).config
        return {key: value for key, value in own.items() if key.startswith("volatile.")} | config

    def _instance(self, place, case: Case) -> tuple[Statement, ...]:
        record, config = self.machine.instances.life.record(*place), self._with_volatile(place, case.config)
        return transactions.restore(record.id, record.node_id, config, case.devices).statements

    def _profile(self, name: str, case: Case) -> tuple[Statement, ...]:
        found = self.machine.database.scalar("SELECT id FROM profiles WHERE name = ?", (name,))
        return profile_transactions.replace_profile(found, (1, name), (), "", case.config, case.devices).statements

    def _project(self, restrictions: dict[str, str]) -> list[Statement]:
        add = "INSERT INTO projects_config (project_id, key, value) VALUES (1, ?, ?)"
        forget = Statement("DELETE FROM projects_config WHERE key LIKE 'restricted%'")
        return [forget, *(Statement(add, item) for item in restrictions.items())]

    def ways(self, case: Case) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return what is done → the doing of it."""
        instances, config, devices = self.machine.instances, case.config, case.devices
        life, own, old = instances.life, {"config": config, "devices": devices}, ["default", "dev", "old"]
        put = InstancePut(config=self._with_volatile(ONE, config), devices=devices, profiles=["default", "dev"])
        empty = {"source": InstanceSource(type="none"), "type": case.of}
        found = {
            "create": lambda: self.machine.create("c2", **empty, **own),
            "create with a profile": lambda: self.machine.create("c2", **empty, profiles=old),
            "profiles of an image": lambda: self._launch(case.of),
            "put": lambda: life.update(*ONE, put),
            "patch": lambda: life.patch(*ONE, InstancePatch(**own)),
            "another profile": lambda: life.patch(*ONE, InstancePatch(profiles=old)),
            "changed profile": lambda: self.profiles.update("default", "dev", ProfilePut(**own)),
            "patched profile": lambda: self.profiles.update("default", "dev", ProfilePut(**own), patch=True),
            "move": lambda: self._move(ONE, InstancePost(name="c2", **own)),
            "move with a profile": lambda: self._move(ONE, InstancePost(name="c2", profiles=old)),
            "move from another project": lambda: self._move(OTHER, InstancePost(name="c2", project="default")),
            "copy": lambda: self._copy("c3", project="free"),
            "copy with changes": lambda: self._copy("c1", **own),
            "copy of a snapshot": lambda: self._copy("c1/old"),
            "snapshot restore": lambda: instances.snapshots.restore(*ONE, "old"),
            "backup import": lambda: self._take_in_with(case),
        }
        if case.in_profiles:
            found["new profile"] = lambda: self.profiles.create("default", ProfilesPost(name="p2", **own))
        if config:
            settings = [Setting(path="instances/c1", key=name, value=value) for name, value in config.items()]
            found["transaction"] = lambda: instances.together.commit("default", TogetherPost(set=settings))
        return found

    def afterwards(self, case: Case) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return the ways on which c1 or a profile has it first."""

        async def tighten(*rows: Statement) -> None:
            await self._commit(*rows, *self._project({}))
            await self.projects.update("default", ProjectPut(config=case.restrictions), patch=True)

        async def start(*rows: Statement) -> None:
            await self._commit(*rows, *self._project(case.restrictions))
            await self.machine.instances.life.change_state(*ONE, InstanceStatePut(action="start"))

        by_profile = (*self._instance(ONE, HARMLESS_CASE), *self._profile("dev", case))
        return {
            **({"tightening, with a profile": tighten} if case.in_profiles else {}),
            "tightening": lambda: tighten(*self._profile("old", HARMLESS_CASE), *self._instance(ONE, case)),
            "start": start,
            "start with a profile": lambda: start(*by_profile),
        }

    async def go_back(self) -> None:
        """Have c1 and c3 again, and no c2, whatever a way has made of them."""
        if not self.machine.exists("c1"):
            await self._move(("default", "c2"), InstancePost(name="c1"))
        elif not self.machine.exists("c3"):
            await self._move(("default", "c2"), InstancePost(name="c3", project="free"))
        elif self.machine.exists("c2"):
            await self.machine.instances.life.delete("default", "c2")
        await until(lambda: plan_queries.plans(self.machine.database) == [])  # what has moved leaves a volume to remove

    async def _move(self, place, post) -> None:
        moves = self.machine.instances.moves
        await moves.move(await moves.check(*place, post, ""), ignore)

    async def _copy(self, source, project="", **fields) -> None:
        origin = InstanceSource(type="copy", source=source, project=project, instance_only=bool(fields))
        instances = self.machine.instances
        await instances.copies.copy(
            instances.creator.check("default", InstancesPost(name="c2", source=origin, **fields)), ignore
        )

    async def _launch(self, of: str) -> None:
        creator = self.machine.instances.creator
        post = InstancesPost(name="c2", type=of, source=InstanceSource(type="image", alias="tiny"))
        await creator.sources.find("default", post, None)
        await creator.create(creator.check("default", post), ignore)

    async def _take_in(self) -> None:
        imports = self.machine.instances.imports
        await imports.restore(
            "default", "c2", "", await imports.save_upload(chunks(self.archive, 1 << 20), "default"), ignore
        )

    async def _take_in_with(self, case: Case) -> None:
        """Whoever makes an archive says what he likes in its index. No program is started to find that."""
        instance = {"architecture": native(), "profiles": ["default"], "config": case.config, "devices": case.devices}
        index = json.dumps({"type": case.of, "config": {"container": instance}}).encode()
        with mock.patch.object(Archive, "index", mock.AsyncMock(return_value=index)):
            await self._take_in()

    async def open_another_project(self) -> None:
        """Make `free`, and c3 in it."""
        shared = {"features.images": "false", "features.profiles": "false"}
        await self.projects.create(ProjectsPost(name="free", config=shared))
        creator = self.machine.instances.creator
        post = InstancesPost(name="c3", source=InstanceSource(type="image", alias="tiny"))
        await creator.create(creator.check("free", post), ignore)

    async def prepare(self) -> None:
        """Make what the ways and the cases name."""
        machine = self.machine
        await self.open_another_project()
        await self.profiles.create("default", ProfilesPost(name="old"))
        await machine.execute(
            "INSERT INTO images_profiles (image_id, profile_id) VALUES (1, (SELECT id FROM profiles WHERE name = 'old'))"
        )
        await machine.instances.snapshots.create(*ONE, InstanceSnapshotsPost(name="old"))
        await machine.volumes.life.create("local", "default", VolumesPost(name="v"))
        await machine.execute(
            "INSERT INTO networks (project_id, name, state, type) VALUES (1, 'br0', 1, 0)", topic="networks"
        )


@pytest.fixture
async def tenant(tmp_path):
    async with machines(tmp_path) as (machine,):
        machine.host.driver = InstanceDrivers({"container": machine.driver, VM: machine.driver})
        await machine.add_image()
        found = Tenant(machine)
        await found.profiles.create("default", ProfilesPost(name="dev"))
        await machine.create(profiles=["default", "dev"])
        yield found


async def test_every_way_leads_there_where_nothing_is_forbidden(tenant):
    """Or the next test would show nothing."""
    machine, backups = tenant.machine, tenant.machine.instances.backups
    case = Case("", {"security.nesting": "true"}, project={"containers.nesting": "allow", "snapshots": "allow"})
    await tenant.prepare()
    backup = await backups.stream(*OTHER, backups.check_new(*OTHER, InstanceBackupsPost(compression_algorithm="none")))
    tenant.archive = b"".join([chunk async for chunk in backup])
    for way, doing in tenant.ways(case).items():
        await tenant.had(case)
        await doing()
        if way != "new profile":
            made = machine.instances.life.record("default", "c2" if machine.exists("c2") else "c1")
            assert made.expanded_config.get("security.nesting") == "true", way
        await tenant.go_back()
        await machine.instances.life.patch(*ONE, InstancePatch(profiles=["default", "dev"]))
    await tenant.had(case)
    for doing in list(tenant.afterwards(case).values())[:-1]:
        await doing()
    assert len(machine.driver.running) == 1


async def test_no_way_leads_around_a_restriction(tenant, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (10, 20))
    machine = tenant.machine
    await tenant.prepare()
    for case in FORBIDDEN:
        await tenant.had(case)
        for way, doing in (tenant.ways(case) | tenant.afterwards(case)).items():
            try:
                await doing()
            except ApiError as error:
                said = str(error)
            else:
                said = "nothing: it is a way around"
            assert REFUSALS.search(said), f"{case}: {way} says {said}"
        assert not machine.exists("c2"), case
    assert machine.driver.running == {}


async def test_a_refresh_and_a_rebuild_bring_files_and_no_settings(tenant):
    """Of an instance, and an image, that have all that is forbidden at once."""
    machine, instances = tenant.machine, tenant.machine.instances
    config = {key: value for case in FORBIDDEN for key, value in case.config.items()}
    await tenant.prepare()
    await tenant.had(Case("", config, {"type": "disk", "source": "/", "path": "/x"}))
    for item in config.items():
        await machine.execute("INSERT INTO images_properties (image_id, type, key, value) VALUES (1, 0, ?, ?)", *item)
    post = InstancesPost(name="c1", source=InstanceSource(type="copy", source="c3", project="free", refresh=True))
    await instances.refreshes.from_copy("default", instances.life.record(*ONE), post, ignore)
    image = await instances.rebuilder.check(*ONE, RebuildPost(source=InstanceSource(type="image", alias="tiny")))
    await instances.rebuilder.rebuild(ONE, image, ignore)
    after = instances.life.record(*ONE)
    assert "image.security.privileged" in after.config
    assert (after.expanded_config.keys() & config.keys(), list(after.expanded_devices)) == (set(), ["root"])


async def test_a_container_that_says_nothing_of_its_ids_is_not_isolated(tenant):
    await tenant.profiles.update("default", "dev", ProfilePut(config=ISOLATED))
    await tenant.restrict({"restricted.containers.privilege": "isolated"})
    for doing in (
        tenant.machine.create("c2"),
        tenant.profiles.update("default", "dev", ProfilePut()),
        tenant.machine.instances.life.patch(*ONE, InstancePatch(profiles=["default"])),
    ):
        with pytest.raises(ApiError, match="Non-isolated containers are forbidden"):
            await doing


async def test_no_profile_names_members_where_no_request_may(tenant):
    await tenant.restrict({})
    with pytest.raises(ApiError, match="doesn't allow cluster member targeting"):
        await tenant.profiles.update("default", "dev", ProfilePut(config={"user.actors.ha.targets": "@a,m2"}))
    await tenant.profiles.update("default", "dev", ProfilePut(config={"user.actors.ha.targets": "@a"}))


async def test_a_tenant_gets_as_much_of_the_machine_as_others(tenant, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (10, 20))
    life = tenant.machine.instances.life
    await tenant.restrict({})
    forbidden = (
        'Use of low-level config "limits.kernel.nice" above 20 on container "c1" of project "default" is forbidden$'
    )
    with pytest.raises(ApiError, match=forbidden):
        await life.patch(*ONE, InstancePatch(config={"limits.kernel.nice": "21"}))
    await life.patch(*ONE, InstancePatch(config={"limits.kernel.nice": "20"}))
    await life.change_state(*ONE, InstanceStatePut(action="start"))


@pytest.mark.parametrize(
    "key", ["volatile.eth0.hwaddr", "volatile.idmap.next", "volatile.last_state.power", "volatile.eth0.host_name"]
)
async def test_what_is_volatile_is_the_daemons(tenant, key):
    await tenant.restrict({})
    value = "10:66:6a:00:00:01" if key.endswith("hwaddr") else "xx"
    with pytest.raises(ApiError, match=f'Setting "{key}" on container "c1" in project "default" is forbidden'):
        await tenant.machine.instances.life.patch("default", "c1", InstancePatch(config={key: value}))
    await tenant.machine.instances.life.patch("default", "c1", InstancePatch(config={"user.a": "b"}))


async def test_no_snapshots_come_to_a_project_that_forbids_them(tenant):
    """By a copy, a refresh, a move, a backup."""
    machine, instances = tenant.machine, tenant.machine.instances
    await tenant.open_another_project()
    await instances.snapshots.create(*OTHER, InstanceSnapshotsPost(name="s1"))
    backup = await instances.backups.stream(*OTHER, instances.backups.check_new(*OTHER, InstanceBackupsPost()))
    tenant.archive = b"".join([chunk async for chunk in backup])
    await tenant.restrict({})

    async def refresh() -> None:
        post = InstancesPost(name="c1", source=InstanceSource(type="copy", source="c3", project="free", refresh=True))
        await instances.refreshes.from_copy("default", instances.life.record(*ONE), post, ignore)

    for doing in (
        tenant._copy("c3", project="free"),
        refresh(),
        tenant._move(OTHER, InstancePost(name="c2", project="default")),
        tenant._take_in(),
    ):
        with pytest.raises(ForbiddenError, match=r"^Project doesn't allow for snapshot creation$"):
            await doing
        assert not machine.exists("c2")
        assert instances.snapshots.all_of(*ONE) == []
    await tenant._move(OTHER, InstancePost(name="c2", project="default", instance_only=True))
    assert instances.snapshots.all_of("default", "c2") == []
