"""Each `restricted.*` key, and every way around it that the API has: what is forbidden is refused, and never started."""

from __future__ import annotations

import os
import re
import resource

import pytest
from instance_kit import chunks, ignore, machines, until

from incus_actors.actors.host import INSTANCES_PATH
from incus_actors.actors.instances.instances import ActorFor
from incus_actors.actors.instances.messages import Start
from incus_actors.domain.instance_config import HIDDEN_PREFIX
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.errors import ApiError, ForbiddenError
from incus_actors.model import config_keys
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
from incus_actors.services.projects.contents import ProjectContents
from incus_actors.services.projects.profile_followers import ProfileFollowers
from incus_actors.services.projects.profiles import ProfileService
from incus_actors.services.projects.projects import ProjectService
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.transactions import instances as transactions

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

NIC = {"type": "nic", "nictype": "bridged", "parent": "br0"}
DISK = {"type": "disk", "source": "/tmp", "path": "/x"}
#: Key → (the project's other keys, config of an instance, a device of it) that it forbids.
FORBIDDEN: dict[str, tuple[dict[str, str], dict[str, str], dict[str, str]]] = {
    "restricted.containers.interception": ({}, {"security.syscalls.intercept.mknod": "true"}, {}),
    "restricted.containers.lowlevel": ({}, {"boot.host_shutdown_timeout": "5"}, {}),
    "restricted.containers.nesting": ({}, {"security.nesting": "true"}, {}),
    "restricted.containers.privilege": ({}, {"security.privileged": "true"}, {}),
    "restricted.devices.disk": ({}, {}, DISK),
    "restricted.devices.disk.paths": (
        {"restricted.devices.disk": "allow", "restricted.devices.disk.paths": "/srv/own"}, {}, DISK
    ),
    "restricted.devices.gpu": ({}, {}, {"type": "gpu"}),
    "restricted.devices.infiniband": ({}, {}, {"type": "infiniband", "nictype": "physical", "parent": "ib0"}),
    "restricted.devices.nic": ({}, {}, NIC),
    "restricted.devices.pci": ({}, {}, {"type": "pci", "address": "0000:00:00.0"}),
    "restricted.devices.proxy": ({}, {}, {"type": "proxy", "listen": "tcp:127.0.0.1:80", "connect": "tcp:127.0.0.1:80"}),
    "restricted.devices.unix-block": ({}, {}, {"type": "unix-block", "path": "/dev/loop0", "major": "7", "minor": "0"}),
    "restricted.devices.unix-char": ({}, {}, {"type": "unix-char", "path": "/dev/null"}),
    "restricted.devices.unix-hotplug": ({}, {}, {"type": "unix-hotplug", "vendorid": "1d6b"}),
    "restricted.devices.usb": ({}, {}, {"type": "usb", "vendorid": "1d6b"}),
    "restricted.idmap.gid": ({}, {"raw.idmap": "gid 0 1000"}, {}),
    "restricted.idmap.uid": ({}, {"raw.idmap": "uid 0 1000"}, {}),
    "restricted.networks.access": ({"restricted.devices.nic": "allow", "restricted.networks.access": "mine"}, {}, NIC),
    "restricted.networks.subnets": (
        {"restricted.devices.nic": "allow", "restricted.networks.subnets": "br0:10.7.0.0/24"},
        {},
        {**NIC, "ipv4.routes": "10.7.0.0/25,8.8.8.8/32"},
    ),
    "restricted.virtual-machines.lowlevel": ({}, {"raw.qemu": "-S"}, {}),
}  # fmt: skip
#: What refuses; no driver has devices of some types, which is said first.
REFUSALS = re.compile("forbidden|allowed|outside of the subnets|Unsupported device type")
ONE, OTHER = ("default", "c1"), ("free", "c3")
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
    assert known == FORBIDDEN.keys() | ELSEWHERE


class Tenant:
    """Everything that the API lets a tenant do with an instance c1 and a profile `dev` that it has, and with c3 in another project
    of its, `free`, where nothing is forbidden."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.archive = b""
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

    async def had(self, key, config, devices, of) -> None:
        """It was allowed once: c1 has a snapshot of that time, called `key`, c3 is so still, and there is a backup of it."""
        instances = self.machine.instances
        await self.machine.execute("UPDATE instances SET type = 0")
        for place in (ONE, OTHER):
            await self._become(place, config, devices)
        await instances.snapshots.create(*ONE, InstanceSnapshotsPost(name=key))
        post = InstanceBackupsPost(instance_only=True, compression_algorithm="none")
        backup = await instances.backups.stream(*OTHER, instances.backups.check_new(*OTHER, post))
        self.archive = b"".join([chunk async for chunk in backup])
        await self._become(ONE, {}, {})
        await self.machine.execute("UPDATE instances SET type = ?", int(of == "virtual-machine"))

    async def _become(self, place, config, devices) -> None:
        record = self.machine.instances.life.record(*place)
        kept = {key: value for key, value in record.config.items() if key.startswith("volatile.")}
        config = {key: value for key, value in {**kept, **config}.items() if not key.startswith(HIDDEN_PREFIX)}
        await self.machine.host.commit(transactions.restore(record.id, record.node_id, config, devices))

    async def ways(self, key, config, devices, of):
        """Yield (what is done, the doing of it)."""
        life, snapshots = self.machine.instances.life, self.machine.instances.snapshots
        yield "create", self.machine.create("c2", config=config, devices=devices, type=of)
        kept = {**life.get(*ONE).config, **config}
        yield "put", life.update(*ONE, InstancePut(config=kept, devices=devices, profiles=["default", "dev"]))
        yield "patch", life.patch(*ONE, InstancePatch(config=config, devices=devices))
        yield "profile", self.profiles.update("default", "dev", ProfilePut(config=config, devices=devices))
        yield "new profile", self.profiles.create("default", ProfilesPost(name="p2", config=config, devices=devices))
        yield "move", self._move(ONE, InstancePost(name="c2", config=config, devices=devices))
        yield "move from another project", self._move(OTHER, InstancePost(name="c2", project="default"))
        yield "copy", self._copy("c3", project="free")
        yield "copy of a snapshot", self._copy(f"c1/{key}")
        yield "snapshot restore", snapshots.restore(*ONE, key)
        if of == "container":  # of others there are no backups
            yield "backup import", self._take_in()
        if config:
            settings = [Setting(path="instances/c1", key=name, value=value) for name, value in config.items()]
            yield "together", self.machine.instances.together.commit("default", TogetherPost(set=settings))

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

    async def _copy(self, source, project="") -> None:
        post = InstancesPost(name="c2", source=InstanceSource(type="copy", source=source, project=project))
        instances = self.machine.instances
        await instances.copies.copy(instances.creator.check("default", post), ignore)

    async def _take_in(self) -> None:
        imports = self.machine.instances.imports
        await imports.restore("default", "c2", "", await imports.save_upload(chunks(self.archive)), ignore)

    async def open_another_project(self) -> None:
        """Make `free`, and c3 in it."""
        shared = {"features.images": "false", "features.profiles": "false"}
        await self.projects.create(ProjectsPost(name="free", config=shared))
        creator = self.machine.instances.creator
        post = InstancesPost(name="c3", source=InstanceSource(type="image", alias="tiny"))
        await creator.create(creator.check("free", post), ignore)


@pytest.fixture
async def tenant(tmp_path):
    async with machines(tmp_path) as (machine,):
        machine.host.driver = InstanceDrivers({"container": machine.driver, "virtual-machine": machine.driver})
        await machine.add_image()
        found = Tenant(machine)
        await found.profiles.create("default", ProfilesPost(name="dev"))
        await machine.create(profiles=["default", "dev"])
        yield found


async def test_every_way_leads_there_where_nothing_is_forbidden(tenant):
    """Or the next test would show nothing."""
    key, config = "restricted.containers.nesting", {"security.nesting": "true"}
    await tenant.open_another_project()
    await tenant.had(key, config, {}, "container")
    async for way, doing in tenant.ways(key, config, {}, "container"):
        await doing
        if "profile" not in way:
            nested = tenant.machine.config("c2") or tenant.machine.config("c1")
            assert nested.get("security.nesting") == "true", way
        await tenant.go_back()


async def test_no_way_leads_around_a_restriction(tenant):
    machine, wrong = tenant.machine, []
    await tenant.open_another_project()
    features = {name: value for name, value in tenant.projects.get("default").config.items() if "features" in name}
    for key, (project, config, device) in FORBIDDEN.items():
        devices, of = {"d": device} if device else {}, "virtual-machine" if "machines" in key else "container"
        await tenant.projects.update("default", ProjectPut(config=features))
        await tenant.had(key, config, devices, of)
        await tenant.projects.update("default", ProjectPut(config={**features, "restricted": "true", **project}))
        async for way, doing in tenant.ways(key, config, devices, of):
            try:
                await doing
            except ApiError as error:
                if not REFUSALS.search(str(error)):
                    wrong.append(f"{key}: {way} is refused for another reason: {error}")
            else:
                wrong.append(f"{key}: {way} is a way around it")
        assert not wrong, "\n".join(wrong)
        assert not machine.exists("c2"), key
        assert not config.keys() & machine.config("c1").keys(), key
    assert machine.driver.running == {}


@pytest.mark.parametrize(
    "key",
    [
        "restricted.containers.privilege",
        "restricted.containers.nesting",
        "restricted.devices.disk",
        "restricted.virtual-machines.lowlevel",
    ],
)
async def test_what_is_there_all_the_same_is_not_started(tenant, key):
    """Rows that no service has looked at."""
    machine, (project, config, device) = tenant.machine, FORBIDDEN[key]
    await tenant.restrict(project)
    for name, value in config.items():
        await machine.execute("INSERT INTO profiles_config (profile_id, key, value) VALUES (1, ?, ?)", name, value)
    if device:
        await machine.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (77, 1, 'd', 2)")
        for name, value in device.items():
            sql = "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (77, ?, ?)"
            await machine.execute(sql, name, value)
    if "machines" in key:
        await machine.execute("UPDATE instances SET type = 1")
    instance_id = machine.database.scalar("SELECT id FROM instances WHERE name = 'c1'")
    actor = await machine.server.actors.ref(INSTANCES_PATH).ask(ActorFor(instance_id), deadline_s=60)
    with pytest.raises(ApiError, match="forbidden"):
        await actor.ask(Start(), deadline_s=60)
    assert machine.driver.running == {}


@pytest.mark.parametrize(("key", "more"), [("rtprio", "99"), ("nofile", "1024:unlimited"), ("nice", "40")])
async def test_no_tenant_gets_more_of_the_machine_than_others(tenant, key, more, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (10, 20))
    life, start = tenant.machine.instances.life, InstanceStatePut(action="start")
    await life.patch("default", "c1", InstancePatch(config={f"limits.kernel.{key}": more}))
    await tenant.restrict({})
    forbidden = (
        f'^Use of low-level config "limits.kernel.{key}" above 20 on container "c1" of project "default" is forbidden$'
    )
    with pytest.raises(ApiError, match=forbidden):
        await life.change_state("default", "c1", start)
    await life.patch("default", "c1", InstancePatch(config={f"limits.kernel.{key}": "20"}))
    with pytest.raises(ApiError, match=forbidden):
        await tenant.machine.instances.together.commit(
            "default", TogetherPost(set=[Setting(path="instances/c1", key=f"limits.kernel.{key}", value=more)])
        )
    await life.change_state("default", "c1", start)


async def test_a_project_with_something_forbidden_can_not_become_restricted(tenant):
    await tenant.profiles.update("default", "dev", ProfilePut(config={"security.nesting": "true"}))
    with pytest.raises(ApiError, match="Conflict detected"):
        await tenant.restrict({})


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
