"""Limits of a project hold against everything that happens at the same time, and nobody waits who doesn't have to."""

from __future__ import annotations

import asyncio
import os
from unittest.mock import Mock

import pytest
from instance_kit import ignore, machines, served, until

from incus_actors.domain.instance_config import HELD
from incus_actors.domain.instances import ProfileLayer
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.errors import ApiError, MemberError
from incus_actors.model.instances import (
    InstancePatch,
    InstancePost,
    InstanceSnapshotsPost,
    InstanceSource,
    InstanceStatePut,
)
from incus_actors.model.transaction import joined
from incus_actors.model.volumes import VolumePut, VolumesPost
from incus_actors.services.projects import guard
from incus_actors.services.projects.projects import ProjectService
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.projects import usage
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")

NAMES = ("c1", "c2", "c3", "c4")


@pytest.fixture
async def machine(tmp_path):
    """With four stopped instances of 1 GiB each."""
    async with machines(tmp_path) as (one,):
        for name in NAMES:
            await one.create(name, source=InstanceSource(type="none"), config={"limits.memory": "1GiB"})
        yield one


async def limit(machine, project: int = 1, **config: str) -> None:
    for key, value in config.items():
        await machine.execute(
            "INSERT INTO projects_config (project_id, key, value) VALUES (?, ?, ?)",
            project,
            key.replace("__", "."),
            value,
        )


async def together(*doings) -> list[str]:
    """Return why each failed, "" if it didn't."""
    results = await asyncio.gather(*doings, return_exceptions=True)
    assert all(result is None or isinstance(result, ApiError) for result in results), results
    return sorted("" if result is None else str(result) for result in results)


def memory(machine, size: str):
    life = machine.instances.life
    return [life.patch("default", name, InstancePatch(config={"limits.memory": size})) for name in NAMES]


async def test_changes_at_the_same_time_fit_together_or_are_refused(machine):
    await limit(machine, limits__memory="12GiB")
    found = await together(*memory(machine, "8GiB"))
    assert found[0] == ""
    assert all("Reached maximum aggregate value" in text for text in found[1:]), found
    assert sorted(machine.config(name)["limits.memory"] for name in NAMES) == ["1GiB", "1GiB", "1GiB", "8GiB"]
    assert await together(*memory(machine, "1GiB")) == [""] * 4
    assert await together(*memory(machine, "3GiB")) == [""] * 4  # all that there is


async def test_volumes_grow_within_the_limit(machine):
    life = machine.volumes.life
    for name in NAMES:
        await life.create("local", "default", VolumesPost(name=name, config={"size": "1MiB"}))
    await machine.execute("DELETE FROM instances")
    await limit(machine, limits__disk="12MiB")
    found = await together(
        *(
            life.update(VolumeAddress("local", "default", "custom", name), VolumePut(config={"size": "8MiB"}))
            for name in NAMES
        )
    )
    assert (found[0], len([text for text in found if "Reached maximum aggregate value" in text])) == ("", 3)


async def test_instances_that_go_back_at_the_same_time(machine):
    snapshots = machine.instances.snapshots
    assert await together(*memory(machine, "8GiB")) == [""] * 4
    for name in NAMES:
        await snapshots.create("default", name, InstanceSnapshotsPost(name="s1"))
    assert await together(*memory(machine, "1GiB")) == [""] * 4
    await limit(machine, limits__memory="12GiB")
    found = await together(*(snapshots.restore("default", name, "s1") for name in NAMES))
    assert (found[0], len([text for text in found if "Reached maximum aggregate value" in text])) == ("", 3)


async def test_instances_that_come_from_another_project_at_the_same_time(machine):
    await machine.execute("INSERT INTO projects (id, name) VALUES (7, 'p')")
    await limit(machine, 7, limits__instances="2")
    moves = machine.instances.moves
    checked = [await moves.check("default", name, InstancePost(name=name, project="p"), "") for name in NAMES]
    found = await together(*(moves.move(move, ignore) for move in checked))
    assert found[:2] == ["", ""], found
    assert "" not in found[2:]
    assert len(queries.all_of(machine.database, projects=["p"])) == 2


async def test_a_profile_that_changes_meanwhile_is_noticed_and_notices(machine):
    """Each is fine by itself, with the other as it was."""
    await limit(machine, limits__memory="12GiB")
    record, database = queries.find(machine.database, "default", "c1"), machine.database
    layer = ProfileLayer("default", {"limits.memory": "5GiB"}, record.layers[0].devices)
    without = {key: value for key, value in record.expanded_config.items() if key != "limits.memory"}
    for first in (0, 1):
        parts = (
            guard.check_profile(database, "default", 1, layer),
            guard.check_update(database, record, {**without, "limits.memory": "2GiB"}, record.expanded_devices),
        )
        assert (await machine.server.consensus.propose(parts[first])).applied
        assert (await machine.server.consensus.propose(parts[1 - first])).label == "changed"


async def test_the_database_has_no_room_for_many_that_come_at_the_same_time(machine):
    """Each found room when it was asked for; nor do snapshots get by that no request has asked for."""
    await limit(machine, restricted="true", restricted__snapshots="allow", user__actors__database="60KiB")
    big, nothing = {"user.a": "x" * 10_000}, InstanceSource(type="none")
    found = await together(*(machine.create(f"n{number}", source=nothing, config=big) for number in range(12)))
    assert 0 < found.count("") < 7
    assert all("Reached maximum aggregate value" in text for text in found if text), found
    assert 60 << 10 <= usage(machine.database, "default").stored_bytes < 75 << 10
    with pytest.raises(MemberError, match="Reached maximum aggregate value"):
        await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s1"))
    await machine.instances.life.delete("default", "c1")


async def test_what_is_not_limited_costs_nothing(machine):
    record = queries.find(machine.database, "default", "c1")
    assert guard.check_update(machine.database, record, record.expanded_config, record.expanded_devices) == joined(
        guard.NOTHING
    )


async def test_memory_can_not_be_limited_while_instances_have_soft_limits(machine):
    """They would be counted, and hold nobody to it."""
    await machine.instances.life.patch("default", "c1", InstancePatch(config={"limits.memory.enforce": "soft"}))
    tenant = {"restricted": "true"}
    eight, nine = ({**tenant, "limits.memory": size} for size in ("8GiB", "9GiB"))
    with pytest.raises(MemberError, match=r'^Conflict detected when changing "limits\.memory" in project "default"'):
        guard.check_project(machine.database, "default", tenant, eight)
    guard.check_project(machine.database, "default", eight, nine)


async def profile_memory(machine, size: str) -> None:
    """Change the default profile."""
    sql = (
        "INSERT INTO profiles_config (profile_id, key, value) VALUES (1, 'limits.memory', ?)"
        " ON CONFLICT (profile_id, key) DO UPDATE SET value = excluded.value"
    )
    await machine.execute(sql, size, topic="profiles")


async def test_memory_counts_until_the_instance_has_given_it_back(machine) -> None:
    """A profile lowered the limit of a container that had filled its memory: it kept it, and the project could have it again."""
    await limit(machine, limits__memory="6GiB")
    await profile_memory(machine, "2GiB")
    await machine.create("big", source=InstanceSource(type="none"), start=True)
    machine.driver.fail["apply_limits"] = DriverError("it is in use")
    await profile_memory(machine, "1GiB")
    await until(lambda: not machine.driver.fail)
    more, less = {"config": {"limits.memory": "2GiB"}}, {"config": {"limits.memory": "1GiB"}}
    async with served(machine) as api:
        assert "Reached maximum aggregate" in (await api("PATCH", "/1.0/instances/c1", more))[1]
        assert (await api("PATCH", "/1.0/instances/big", less))[0] == 200
        assert (await api("PATCH", "/1.0/instances/c1", more))[0] == 200


async def test_a_machine_counts_with_the_memory_that_it_began_with(machine) -> None:
    """Its guest needn't give any back."""
    await limit(machine, limits__memory="4GiB")
    await machine.execute("UPDATE instances SET type = 1 WHERE name = 'c2'")
    machine.host.driver = InstanceDrivers({"container": machine.driver, "virtual-machine": machine.driver})
    machine.driver.running["c2"] = RunStatus.RUNNING
    more = {"config": {"limits.memory": "1536MiB"}}
    async with served(machine) as api:
        for size in ("1GiB", "512MiB"):
            assert (await api("PATCH", "/1.0/instances/c2", {"config": {"limits.memory": size}}))[0] == 200
        assert "Reached maximum aggregate" in (await api("PATCH", "/1.0/instances/c1", more))[1]
        assert (await api("PUT", "/1.0/instances/c2/state", {"action": "stop", "force": True}))[0] == 200
        assert (await api("PATCH", "/1.0/instances/c1", more))[0] == 200


async def test_the_usage_of_a_project_has_the_processors_that_its_limit_counts(machine) -> None:
    life = machine.instances.life
    for name in NAMES:
        await life.patch("default", name, InstancePatch(config={"limits.cpu": "1"}))
    await limit(machine, limits__cpu="12")
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) VALUES (1, ?, '5')", HELD["limits.cpu"]
    )
    host = machine.host
    projects = ProjectService(
        consensus=host.consensus(), database=machine.database, lifecycle=host.lifecycle, contents=Mock()
    )
    assert projects.state("default").resources["cpu"].usage == len(NAMES) + 4


async def test_a_container_counts_with_the_processes_that_it_may_still_have(machine) -> None:
    """A lower limit ends none of them."""
    life = machine.instances.life
    for name in NAMES:
        await life.patch("default", name, InstancePatch(config={"limits.processes": "10"}))
    await limit(machine, limits__processes="40")
    await life.change_state("default", "c2", InstanceStatePut(action="start"))
    await life.patch("default", "c2", InstancePatch(config={"limits.processes": "1"}))
    more = InstancePatch(config={"limits.processes": "19"})
    with pytest.raises(MemberError, match="Reached maximum aggregate"):
        await life.patch("default", "c1", more)
    await life.change_state("default", "c2", InstanceStatePut(action="stop", force=True))
    await life.patch("default", "c1", more)


async def test_a_restart_begins_with_the_profiles_of_that_moment(machine) -> None:
    """It began with those of before its stop, which the tenant can drag out."""
    await machine.create("c5", source=InstanceSource(type="none"), start=True)
    stopping = machine.driver.hold["stop"] = asyncio.Event()
    started: list[str] = []
    machine.host.on_started = lambda record: started.append(record.expanded_config.get("limits.memory", ""))
    async with served(machine) as api:
        restart = spawn(api("PUT", "/1.0/instances/c5/state", {"action": "restart"}), name="restart")
        await until(lambda: "stop c5" in machine.driver.calls)
        await profile_memory(machine, "64MiB")
        stopping.set()
        assert (await restart)[0] == 200
    assert started == ["64MiB"]


async def test_what_an_instance_gets_is_counted_before_it_runs(machine, monkeypatch):
    """Its member was cut off a moment later, and a profile said less: a project of 1 GiB had two."""
    await limit(machine, limits__memory="4GiB")
    noted = []

    async def start(_drivers, _spec):
        noted.append(machine.config("c1").get(HELD["limits.memory"]))
        raise DriverError("enough")

    monkeypatch.setattr(InstanceDrivers, "start", start)
    with pytest.raises(ApiError, match="enough"):
        await machine.instances.life.change_state("default", "c1", InstanceStatePut(action="start"))
    assert noted == ["1GiB"]
