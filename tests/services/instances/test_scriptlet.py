"""`instances.placement.scriptlet` decides among the members that may have an instance, and nothing else."""

from __future__ import annotations

from typing import Any

import pytest
from instance_kit import Machine, machines

from incus_actors.domain.placement import SCRIPTLET_KEY
from incus_actors.errors import MemberError, NotFoundError
from incus_actors.model.cluster import ClusterMember
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.services.instances.scriptlet import PlacementScriptlet

HEAD = "def instance_placement(request, candidate_members):\n"


class Members:
    """The cluster as its rows have it, with made up hardware."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    def members(self) -> list[ClusterMember]:
        rows = self.machine.database.query("SELECT name FROM nodes ORDER BY id")
        plain: dict[str, Any] = {"failure_domain": "", "description": "", "url": "", "status": "", "message": ""}
        groups = ["default"]
        return [
            ClusterMember(
                **plain, server_name=row[0], roles=[], config={}, groups=groups, database=True, architecture="x86_64"
            )
            for row in rows
        ]

    async def resources(self, member_id: int) -> dict[str, Any]:
        return {"cpu": {"total": member_id}, "memory": {"total": 1 << 30}}

    async def state(self, member_id: int) -> dict[str, Any]:
        if member_id == 2:
            raise NotFoundError("it is away")
        return {"sysinfo": {"load_averages": [0.5]}, "storage_pools": {"local": {"space": {"used": 7}}}}


@pytest.fixture
async def place(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (first, _):
        await first.add_image()
        await first.create("old", config={"limits.memory": "1GiB"})
        members = Members(first)
        first.instances.placer.scriptlet = PlacementScriptlet(first.host, members, members)

        async def ask(body: str, target: str = "") -> list[int]:
            await first.execute("DELETE FROM config WHERE key = ?", SCRIPTLET_KEY, topic="config")
            await first.execute(
                "INSERT INTO config (key, value) VALUES (?, ?)", SCRIPTLET_KEY, HEAD + body, topic="config"
            )
            post = InstancesPost(
                name="c1",
                source=InstanceSource(type="image", alias="tiny"),
                config={"limits.cpu": "2", "limits.memory": "1GiB"},
            )
            return await first.instances.placer.place(target, "c1", post=post)

        yield ask


async def test_it_chooses_or_leaves_the_choice(place) -> None:
    assert await place("  set_target(candidate_members[1].server_name)\n") == [1]  # the emptiest comes first
    assert await place("  return\n") == [2, 1]
    assert await place("  set_target('node1')\n", "@default") == [1]
    assert await place("  fail('not asked')\n", "node2") == [2]


async def test_what_it_may_ask(place) -> None:
    body = """
    wanted = get_instance_resources()
    if [wanted.cpu_cores, wanted.memory_size, wanted.root_disk_size] != [2, 1 << 30, 0]:
        fail(wanted)
    if request.reason != "new" or request.project != "default" or request.devices["root"]["pool"] != "local":
        fail(request)
    if [get_instances_count(location = "node1"), get_instances_count(project = "no"), get_instances()[0].name] != [1, 0, "old"]:
        fail("instances")
    if get_instances()[0].config["image.os"] != "Tiny":
        fail("without what it was made of")
    if [len(get_cluster_members()), len(get_cluster_members(group = "no")), get_project("default").name] != [2, 0, "default"]:
        fail("members")
    if get_cluster_member_state("node1").storage_pools["local"].space.used != 7:
        fail("state")
    most = [member for member in candidate_members if get_cluster_member_resources(member.server_name).cpu.total == 2]
    set_target(most[0].server_name)
"""
    assert await place(body) == [2]


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("  fail('no more of these')\n", "fail: no more of these$"),
        ("  set_target('node7')\n", "Invalid member name: node7"),
        ("  get_cluster_member_state('node2')\n", "it is away"),
        ("  get_project('nope')\n", "Project not found"),
        ("  set_target(candidate_members[9].server_name)\n", r"\(line 2\)"),
    ],
)
async def test_what_it_refuses_is_not_placed(place, body, reason) -> None:
    with pytest.raises(MemberError, match=rf"^Failed instance placement scriptlet: Failed to run: .*{reason}"):
        await place(body)
