"""Targets, groups, evacuated members, and many instances at once."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from cluster_kit import until
from instance_kit import machines, served
from memory_kit import MemoryDriver
from msgspec.structs import replace

from incus_actors.actors.cluster import placement
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.errors import BadRequestError, ForbiddenError, NotFoundError, NotImplementedHereError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceSource, InstancesPost

ROOT = Caller("unix", "root", "@", trusted=True)
FOREIGN = r"^Failed creating instance record: Requested architecture isn't supported by this host$"


async def test_targets_of_a_standalone_server(tmp_path):
    async with machines(tmp_path, 1) as (machine,):
        placer = machine.instances.placer
        assert await placer.place("", "c1") == [1]
        with pytest.raises(BadRequestError, match=r"^Target only allowed when clustered$"):
            await placer.place("m2", "c1")
        with pytest.raises(BadRequestError, match=FOREIGN):
            await placer.place("", "c1", architecture="s390x")


async def test_placement_in_a_cluster(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        await first.add_image()
        placer = first.instances.placer
        assert (await placer.place("", "c1"))[0] == 1
        await first.create("c1")
        await second.server.consensus.read_barrier()
        assert await placer.place("", "c2") == [2, 1]
        assert await placer.place("", "c2") == [2, 1]  # asked again for the same instance: it counts once
        assert (await placer.place("@default", "c2"))[0] == 2
        assert await placer.place("node1", "c3") == [1]
        with pytest.raises(BadRequestError, match=FOREIGN):
            await placer.place("node1", "c3", architecture="s390x")
        with pytest.raises(NotImplementedHereError, match=r'"virtual-machine" is not supported by any cluster member$'):
            await placer.place("", "v1", instance_type="virtual-machine")
        second.host.driver = InstanceDrivers({"container": second.driver, "virtual-machine": MemoryDriver()})
        assert await placer.place("", "v1", instance_type="virtual-machine") == [2]
        with pytest.raises(NotFoundError, match=r'^Cluster member "nodezz" not found$'):
            await placer.place("nodezz", "c3")
        with pytest.raises(BadRequestError, match=r'^Cluster group "nope" doesn\'t exist$'):
            await placer.place("@nope", "c3")
        first.members.offline = {2}
        assert await placer.place("", "c3") == [1]
        await first.execute("UPDATE nodes SET state = 2 WHERE id = 2")
        with pytest.raises(ForbiddenError, match=r"^Cluster member is evacuated$"):
            await placer.place("node2", "c3")


async def test_a_copy_goes_where_its_type_can_run(tmp_path):
    """A request for one doesn't say what it is: asked through a member without KVM, a copy of a virtual machine was refused."""
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        second.host.driver = InstanceDrivers({"container": second.driver, "virtual-machine": MemoryDriver()})
        await second.create("v1", type="virtual-machine", source=InstanceSource(type="none"))
        await first.server.consensus.read_barrier()

        async def send(member: int) -> int:
            return member

        post = InstancesPost(name="v2", source=InstanceSource(type="copy", source="v1"))
        assert await first.instances.creator.hand_over("default", post, "", send) == 2


async def test_instances_that_are_asked_for_at_once_are_spread(tmp_path):
    """Asked through every member, none of them has a row yet."""
    async with machines(tmp_path, 3, clustered=True) as members:
        wishes = [m.instances.placer.place("", f"c{i}") for i, m in enumerate(members * 12)]
        places = await asyncio.gather(*wishes)
    assert Counter(place[0] for place in places) == {1: 12, 2: 12, 3: 12}


async def test_a_member_that_does_not_answer_the_leader_comes_last(tmp_path, monkeypatch):
    """Its own heartbeats may still reach who asks, but it could not write what it has made."""
    monkeypatch.setattr(placement, "AWAY_AFTER_MS", 1500)
    async with machines(tmp_path, 3, clustered=True) as (first, second, third):
        assert (await second.instances.placer.place("", "c1"))[0] == 1
        assert (await second.instances.placer.place("", "c2"))[0] == 2
        third.server.cut_off()
        peers = first.server.consensus.status
        await until(lambda: [one.id for one in peers().peers if one.last_contact_ms > 1500] == [3])
        assert await second.instances.placer.place("", "c3") == [1, 2, 3]


async def test_without_a_leader_the_known_rows_decide(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        await first.server.actors.stop_child("leader")
        assert await second.instances.placer.place("", "c1") == [1, 2]


async def test_an_instance_for_a_group_stays_with_it_also_in_a_restricted_project(tmp_path):
    async with machines(tmp_path, 1, clustered=True) as (machine,):
        await machine.add_image()
        restricted = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')"
        await machine.execute(restricted, topic="projects")
        async with served(machine) as api:
            body = {"name": "c1", "source": {"type": "image", "alias": "tiny"}}
            status, operation = await api("POST", "/1.0/instances?target=@default", body)
            assert status == 200, operation
        assert machine.config("c1")["volatile.cluster.group"] == "default"


async def test_in_a_restricted_project_only_an_administrator_names_a_member(tmp_path):
    async with machines(tmp_path, 1, clustered=True) as (machine,):
        restricted = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')"
        await machine.execute(restricted, topic="projects")
        placer = machine.instances.placer
        assert await placer.place("node1", "c1", caller=ROOT) == [1]
        for caller in (None, replace(ROOT, projects=frozenset({"default"}))):
            with pytest.raises(ForbiddenError, match="doesn't allow cluster member targeting"):
                await placer.place("node1", "c1", caller=caller)
