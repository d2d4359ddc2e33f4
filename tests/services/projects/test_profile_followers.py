"""A change of a profile is answered when the instances of all members have taken it over, and tells of those that could
not, with the words of a real Incus 6.0.4."""

from __future__ import annotations

import asyncio
import os

import pytest
from instance_kit import Machine, ignore, machines, until
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError
from incus_actors.errors import ApiError, ConflictError, MemberError
from incus_actors.model.instances import (
    InstancePatch,
    InstancePut,
    InstanceSnapshotsPost,
    InstanceSource,
    InstancesPost,
    InstanceStatePut,
)
from incus_actors.model.resources import NamePost, ProfilePut, ProfilesPost
from incus_actors.services.projects.profile_followers import ProfileFollowers
from incus_actors.services.projects.profiles import ProfileService
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

HEAD = "The following instances failed to update (profile change still saved):\n"


@pytest.fixture
async def two(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as found:
        await found[0].add_image()
        for machine, name in zip(found, ("c1", "c2"), strict=True):
            await machine.create(name, start=True)
        yield found


def service(machine: Machine) -> ProfileService:
    server = machine.server
    followers = ProfileFollowers(server.database, server.actors, machine.members.online)
    return ProfileService(
        consensus=server.consensus, database=server.database, followers=followers, lifecycle=machine.host.lifecycle
    )


async def patch(machine: Machine, **devices: dict[str, str]) -> str:
    """Add devices to the default profile; return what is said against it."""
    try:
        await service(machine).update("default", "default", ProfilePut(devices=devices), patch=True)
    except MemberError as error:
        return str(error)
    return ""


def given(found: list[Machine]) -> list[list[str]]:
    """What the running instances of each were given last."""
    return [sorted(one.driver.devices.get(name, {})) for one, name in zip(found, ("c1", "c2"), strict=True)]


def disk(source: str, path: str = "/mnt/d") -> dict[str, str]:
    return {"type": "disk", "source": source, "path": path}


async def test_instances_of_all_members_have_it_when_the_change_is_answered(two):
    assert await patch(two[0], d=disk("/tmp")) == ""
    assert given(two) == [["d", "root"], ["d", "root"]]
    assert await patch(two[0], d=disk("/usr")) == ""
    assert [one.driver.devices[name]["d"]["source"] for one, name in ((two[0], "c1"), (two[1], "c2"))] == ["/usr"] * 2


async def test_what_fails_is_told_of_each_instance_and_the_change_is_kept(two):
    assert await patch(two[1], bad=disk("/nonexistent")) == (
        f'{HEAD} - Project: default, Instance: c1: Failed add validation for device "bad": Missing source path'
        ' "/nonexistent" for disk "bad"\n'
        ' - Project: default, Instance: c2: Failed add validation for device "bad": Missing source path'
        ' "/nonexistent" for disk "bad"\n'
    )
    assert "bad" in service(two[0]).get("default", "default").devices
    assert two[1].events[-1][0] == "profile-updated"
    assert given(two) == [[], []]
    # It is told once, and keeps nothing else away.
    assert await patch(two[1], d=disk("/tmp", "/mnt/e")) == ""
    assert given(two) == [["d", "root"], ["d", "root"]]
    # A stopped one is not given anything, but is asked.
    await two[1].instances.life.change_state("default", "c2", InstanceStatePut(action="stop", force=True))
    assert (await patch(two[1], worse=disk("/nope", "/mnt/w"))).count("Failed add validation") == 2


async def test_a_machine_that_refuses_goes_back_and_says_so(two):
    two[1].driver.fail["update_devices"] = DriverError('Failed to start device "d": the port is taken')
    text = 'Project: default, Instance: c2: Failed to start device "d": the port is taken'
    assert await patch(two[0], d=disk("/tmp")) == f"{HEAD} - {text}\n"
    assert given(two) == [["d", "root"], ["root"]]


async def test_of_several_devices_those_that_can_be_given_are(two):
    said = await patch(two[0], a=disk("/nope", "/mnt/a"), b=disk("/tmp", "/mnt/b"))
    assert said.count('Missing source path "/nope"') == 2
    assert given(two) == [["b", "root"], ["b", "root"]]


async def test_limits_are_taken_over_though_every_device_is_refused(two):
    put = ProfilePut(config={"limits.processes": "9"}, devices={n: disk("/nope", f"/mnt/{n}") for n in "ab"})
    with pytest.raises(MemberError, match="Missing source path"):
        await service(two[0]).update("default", "default", put, patch=True)
    assert ["apply_limits c1" in two[0].driver.calls, "apply_limits c2" in two[1].driver.calls] == [True, True]


async def test_an_instances_own_change_is_possible_beside_a_refused_device_of_a_profile(two):
    await patch(two[0], bad=disk("/nonexistent"))
    own = InstancePatch(devices={"own": disk("/usr", "/mnt/own")})
    await two[0].instances.life.patch("default", "c1", own)
    assert given(two)[0] == ["own", "root"]


async def test_a_member_that_is_away_is_not_waited_for(two):
    two[0].members.offline = {two[1].server.consensus.member_id}
    hold = two[1].driver.hold["update_devices"] = asyncio.Event()
    assert await asyncio.wait_for(patch(two[0], d=disk("/tmp")), 15) == ""
    assert given(two)[0] == ["d", "root"]
    hold.set()


async def test_one_that_hangs_is_not_waited_for_for_long(two, monkeypatch):
    monkeypatch.setattr("incus_actors.actors.instances.instances.FOLLOW_S", 0.2)
    hold = two[1].driver.hold["update_devices"] = asyncio.Event()
    work = spawn(patch(two[0], d=disk("/tmp")), name="test")
    assert "Instance: c2: It is busy" in await asyncio.wait_for(work, 15)
    hold.set()


async def test_root_disks_have_the_size_that_their_profile_says(two, monkeypatch):
    """They kept the one that they were made with: a tenant made each while the profile said "all that there is", and then said less."""
    sizes: dict[str, list[int]] = {"c1": [], "c2": []}

    async def limit(_pool, path, size):
        if path.name == "c2" and size < min(sizes["c2"], default=0):
            raise MemberError("there is more in it")
        sizes.setdefault(path.name, []).append(size)

    for one in two:
        monkeypatch.setattr(one.storage, "limit", limit)
    root = {"type": "disk", "path": "/", "pool": "local"}
    assert await patch(two[0], root={**root, "size": "9GiB"}) == ""
    assert sizes == {"c1": [9 << 30], "c2": [9 << 30]}
    assert await patch(two[0], root={**root, "size": "1GiB"}) == (
        f"{HEAD} - Project: default, Instance: c2: there is more in it\n"
    )
    assert sizes == {"c1": [9 << 30, 1 << 30], "c2": [9 << 30]}
    # The second one still has its 9 GiB, and counts as that. A MiB is for the image.
    await two[0].execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'limits.disk', '11265MiB')")
    one = InstancesPost(name="c3", source=InstanceSource(type="none"))
    creator = two[0].instances.creator
    await creator.create(creator.check("default", one), ignore)
    with pytest.raises(MemberError, match="Reached maximum aggregate value"):
        creator.check("default", replace(one, name="c4"))
    monkeypatch.undo()
    await two[1].instances.life.change_state("default", "c2", InstanceStatePut(action="restart", force=True))
    creator.check("default", replace(one, name="c4"))  # there was room by now


async def test_what_is_meant_for_a_profile_goes_into_no_other_that_gets_its_name(two, monkeypatch):
    """Nobody had the one, so no limit was asked; an instance had the other."""
    profiles, consensus = service(two[0]), two[0].server.consensus
    for name in ("p", "used"):
        await profiles.create("default", ProfilesPost(name=name))
    propose = consensus.propose

    async def late(transaction, **rest):
        monkeypatch.undo()
        await profiles.rename("default", "p", NamePost(name="q"))
        await profiles.rename("default", "used", NamePost(name="p"))
        outcome = await propose(transaction, **rest)
        assert profiles.get("default", "p").config == {}
        return outcome

    monkeypatch.setattr(consensus, "propose", late)
    await profiles.update("default", "p", ProfilePut(config={"limits.memory": "100GiB"}))


async def test_limits_of_a_profile_stay_while_an_instance_goes_back(two):
    """Its own limit hid the profile's when that was raised, and went with the restore."""
    machine, profiles = two[0], service(two[0])
    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    stopping = machine.driver.hold["kill"] = asyncio.Event()
    restore = spawn(machine.instances.snapshots.restore("default", "c1", "s"), name="restore")
    await until(lambda: "kill c1" in machine.driver.calls)
    more = ProfilePut(config={"limits.memory": "100GiB"})
    with pytest.raises(ConflictError, match="going back to a snapshot"):
        await profiles.update("default", "default", more, patch=True)
    stopping.set()
    await restore
    await profiles.update("default", "default", more, patch=True)


async def test_one_that_outlives_its_stop_follows_afterwards(two):
    """It kept what the profile had lost meanwhile, and nobody was told."""
    machine = two[0]
    stopping, machine.driver.obeys = machine.driver.hold.setdefault("stop", asyncio.Event()), False
    put = InstanceStatePut(action="stop", timeout=1)
    stop = spawn(machine.instances.life.change_state("default", "c1", put), name="stop")
    await until(lambda: "stop c1" in machine.driver.calls)
    assert 'c1: Instance is busy running a "stop" operation' in await patch(machine, d=disk("/tmp"))
    stopping.set()
    with pytest.raises(DriverError, match="Failed shutting down"):
        await stop
    await until(lambda: given(two)[0] == ["d", "root"])


async def test_a_change_that_was_worked_out_before_brings_back_no_old_profile(two, monkeypatch):
    machine, life = two[0], two[0].instances.life
    ask = life._ask

    async def late(instance_id, message):
        assert await patch(machine, d=disk("/tmp")) == ""
        return await ask(instance_id, message)

    monkeypatch.setattr(life, "_ask", late)
    await life.patch("default", "c1", InstancePatch(description="x"))
    assert given(two)[0] == ["d", "root"]


@pytest.mark.parametrize("late", ["instance", "profile"])
async def test_changes_of_an_instance_and_a_profile_do_not_take_its_root_disk_together(tmp_path, monkeypatch, late):
    """Each left it the one that the other took."""
    async with machines(tmp_path) as (machine,):
        life, profiles, consensus = machine.instances.life, service(machine), machine.server.consensus
        await machine.create(
            "c1", source=InstanceSource(type="none"), devices=profiles.get("default", "default").devices
        )
        changes = {
            "instance": lambda: life.update(
                "default", "c1", InstancePut(config=machine.config("c1"), profiles=["default"])
            ),
            "profile": lambda: profiles.update("default", "default", ProfilePut()),
        }
        second, (first,) = changes.pop(late), changes.values()
        where = (life, "_ask") if late == "instance" else (consensus, "propose")

        async def overtaken(*arguments, **rest):
            monkeypatch.undo()
            await first()
            return await getattr(*where)(*arguments, **rest)

        monkeypatch.setattr(*where, overtaken)
        with pytest.raises(ApiError, match="root disk"):
            await second()
        assert "root" in life.record("default", "c1").expanded_devices


@pytest.mark.parametrize("case", ["together", "later", "next daemon", "forbidden"])
async def test_a_device_goes_whatever_else_the_instance_cannot_take(tmp_path, monkeypatch, case):
    async def apply_limits(spec):
        if "limits.memory" in spec.config:
            raise DriverError("it uses more")

    async def change(*names, **config):
        put = ProfilePut(config=config, devices={name: devices[name] for name in ("root", *names)})
        await profiles.update("default", "default", put)

    async with machines(tmp_path) as (machine,):
        profiles, less = service(machine), {"limits.memory": "64MiB"}
        await machine.create("c1", source=InstanceSource(type="none"), start=True)
        await patch(machine, a=disk("/tmp", "/a"), b=disk("/tmp", "/b"))
        devices = profiles.get("default", "default").devices
        monkeypatch.setattr(machine.driver, "apply_limits", apply_limits)
        if case == "forbidden":
            machine.driver.fail["update_devices"] = DriverError("it keeps it")
            with pytest.raises(MemberError, match="it keeps it"):
                await change("b")
            await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', '1')")
            await change()
        else:
            if case != "together":
                with pytest.raises(MemberError, match="it uses more"):
                    await change("a", "b", **less)
            if case == "next daemon":
                await machine.restart()
            with pytest.raises(MemberError, match="it uses more"):
                await change("a", **less)
        assert sorted(machine.driver.devices["c1"]) == ["a", "root"]
