"""Snapshots of instances, through the REST API: real files, rows and plans."""

from __future__ import annotations

import os
from datetime import UTC, datetime

import pytest
from instance_kit import machines, served, until

from incus_actors.actors.host import STORAGE_PATH
from incus_actors.actors.instances import disks
from incus_actors.actors.plans.plans import Plans
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.volumes import VolumesPost
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instance_snapshots import kept_by_schedule
from incus_actors.state.transactions import instances as transactions

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

ONE = "/1.0/instances/c1"
ALL = f"{ONE}/snapshots"


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await one.add_image()
        await one.create(config={"user.color": "red"})
        yield one


@pytest.fixture
async def api(machine):
    async with served(machine) as found:
        yield found


async def snapshot(api, name="", **fields):
    status, operation = await api("POST", ALL, {"name": name, **fields})
    assert status == 200, operation
    return operation


def content(machine, name="c1"):
    return machine.volume(name) / "rootfs/etc/content"


async def test_a_snapshot_holds_files_config_and_devices(machine, api):
    operation = await snapshot(api, "s1")
    assert operation["description"] == "Snapshotting instance"
    assert operation["resources"] == {"instances": [ONE], "instances_snapshots": [f"{ALL}/s1"]}
    assert await api("GET", ALL) == (200, [f"{ALL}/s1"])
    _, (shown,) = await api("GET", f"{ALL}?recursion=1")
    assert (shown["name"], shown["expires_at"], shown["size"]) == ("s1", ZERO_TIME, -1)
    assert shown["config"]["user.color"] == "red"
    assert shown["expanded_devices"]["root"]["pool"] == "local"
    assert shown["profiles"] == ["default"]
    _, full = await api("GET", f"{ONE}?recursion=1")
    assert full["snapshots"] == [shown]
    _, (listed,) = await api("GET", "/1.0/instances?recursion=2")
    assert listed["snapshots"] == [shown]
    assert machine.actions[-1] == "instance-snapshot-created"
    assert machine.events[-1][1] == f"{ALL}/s1"


async def test_going_back_brings_files_and_config_but_not_another_identity(machine, api):
    await snapshot(api, "s1")
    content(machine).write_text("later")
    await machine.execute("UPDATE instances_config SET value = 'blue' WHERE key = 'user.color'")
    await machine.execute("UPDATE instances_config SET value = 'me' WHERE key = 'volatile.uuid'")
    status, operation = await api("PUT", ONE, {"restore": "c1/s1", "config": None, "devices": None, "profiles": None})
    assert (status, operation["description"]) == (200, "Restoring snapshot")
    assert content(machine).read_bytes() == b"x"
    assert machine.config("c1")["user.color"] == "red"
    assert machine.config("c1")["volatile.uuid"] == "me"
    assert machine.driver.running == {}
    assert machine.events[-1][:2] == ("instance-restored", ONE)


async def test_a_running_instance_runs_again_after_going_back(machine, api):
    await snapshot(api, "s1")
    await api("PUT", f"{ONE}/state", {"action": "start"})
    content(machine).write_text("later")
    status, _ = await api("PUT", ONE, {"restore": "s1"})
    assert status == 200
    assert content(machine).read_bytes() == b"x"
    assert machine.driver.running == {"c1": RunStatus.RUNNING}
    assert "kill c1" in machine.driver.calls


async def test_an_instance_that_cannot_start_again_is_back_all_the_same_and_says_so(machine, api):
    await snapshot(api, "s1")
    await api("PUT", f"{ONE}/state", {"action": "start"})
    content(machine).write_text("later")
    machine.driver.fail["start"] = DriverError("no cgroup")
    status, operation = await api("PUT", ONE, {"restore": "s1"})
    assert (status, operation["err"]) == (400, "no cgroup")
    assert content(machine).read_bytes() == b"x"
    assert plan_queries.plans(machine.database) == []


async def test_a_crash_in_the_middle_of_going_back_is_gone_on_with(machine, api):
    await snapshot(api, "s1")
    await api("PUT", f"{ONE}/state", {"action": "start"})
    content(machine).write_text("later")
    record = machine.host.record(machine.database.scalar("SELECT id FROM instances"))
    plans = Plans(machine.host, machine.server.actors)
    with plans.new("instance.restore", record.id, {"name": "s1"}) as plan:
        await plans.begin(plan, transactions.still_here(record.id, record.node_id))
        await machine.stop()
        machine.driver.running.clear()  # it had stopped the instance, and died
    await machine.start()
    await until(lambda: machine.driver.running == {"c1": RunStatus.RUNNING})
    await until(lambda: plan_queries.plans(machine.database) == [])
    assert content(machine).read_bytes() == b"x"


async def test_others_are_told_that_it_is_busy_meanwhile(machine, api):
    await snapshot(api, "s1")
    record = machine.host.record(machine.database.scalar("SELECT id FROM instances"))
    plans = Plans(machine.host, machine.server.actors)
    with plans.new("instance.restore", record.id, {"name": "s1"}) as plan:
        await plans.begin(plan, transactions.still_here(record.id, record.node_id))
        for method, path, body in (
            ("PUT", f"{ONE}/state", {"action": "start"}),
            ("DELETE", ONE, None),
            ("POST", ONE, {"name": "c2"}),
            ("POST", ALL, {"name": "s2"}),
            ("DELETE", f"{ALL}/s1", None),
        ):
            status, operation = await api(method, path, body)
            assert (status, operation["err"]) == (400, 'Instance is busy running a "restore" operation'), (method, path)


async def test_names_are_given_and_checked(machine, api):
    assert (await snapshot(api))["resources"]["instances_snapshots"] == [f"{ALL}/snap0"]
    assert (await snapshot(api))["resources"]["instances_snapshots"] == [f"{ALL}/snap1"]
    status, operation = await api("POST", ALL, {"name": "snap1"})
    assert status == 400
    assert operation["err"] == (
        'Failed creating instance snapshot record "snap1": Add snapshot info to the database: Failed to create'
        ' "instances_snapshots" entry: UNIQUE constraint failed: instances_snapshots.instance_id, instances_snapshots.name'
    )
    for name in ("a/b", "a b", ".hidden", "x" * 129):
        assert (await api("POST", ALL, {"name": name}))[0] == 400, name
    assert await api("GET", f"{ALL}/nope") == (
        404,
        'Failed to fetch snapshot "nope" of instance "c1" in project "default": Instance_snapshot not found',
    )
    assert (await api("PUT", ONE, {"restore": "c1/nope"}))[0] == 404
    assert len(list((machine.volume("c1").parent.parent / "containers-snapshots/c1").iterdir())) == 2


async def test_renamed_and_deleted_it_is_so_on_disk_and_in_the_list_of_volumes(machine, api):
    await snapshot(api, "s1")
    await snapshot(api, "s2")
    place = machine.volume("c1").parent.parent / "containers-snapshots/c1"
    assert await api("POST", f"{ALL}/s1", {"name": "s2"}) == (409, "Name 'c1/s2' already in use")
    assert await api("POST", f"{ALL}/s1", {"name": "a/b"}) == (400, 'Invalid snapshot name: Cannot contain "/"')
    status, operation = await api("POST", f"{ALL}/s1", {"name": "old"})
    assert (status, operation["description"]) == (200, "Renaming snapshot")
    assert sorted(path.name for path in place.iterdir()) == ["old", "s2"]
    names = "SELECT name FROM storage_volumes_snapshots ORDER BY name"
    assert [row[0] for row in machine.database.query(names)] == ["old", "s2"]
    for name in ("old", "s2"):
        assert (await api("DELETE", f"{ALL}/{name}"))[0] == 200
    assert not place.exists()
    assert machine.database.query(names) == []
    assert await api("GET", ALL) == (200, [])


async def test_a_snapshot_that_fails_leaves_nothing(machine, api, monkeypatch):
    async def no_room(*_):
        raise DriverError("no space left")

    monkeypatch.setattr(machine.storage, "create_snapshot", no_room)
    status, operation = await api("POST", ALL, {"name": "s1"})
    assert (status, operation["err"]) == (400, "no space left")
    assert await api("GET", ALL) == (200, [])


async def test_expiry_comes_from_the_instance_or_the_request_and_can_be_changed(machine, api):
    await machine.execute("INSERT INTO instances_config (instance_id, key, value) VALUES (1, 'snapshots.expiry', '1d')")
    await snapshot(api, "day")
    await snapshot(api, "never", expires_at=ZERO_TIME)
    await snapshot(api, "past", expires_at="2020-01-01T00:00:00Z")
    _, shown = await api("GET", f"{ALL}?recursion=1")
    assert [one["expires_at"] > ZERO_TIME for one in shown] == [True, False, True]
    no_time = 'parsing time "soon" as "2006-01-02T15:04:05Z07:00": cannot parse "soon" as "2006"'
    assert await api("PUT", f"{ALL}/never", {"expires_at": "soon"}) == (400, no_time)
    assert (await api("PUT", f"{ALL}/never", {"expires_at": "2021-01-01T00:00:00Z"}))[0] == 200
    await machine.volumes.schedule.tick()
    assert await api("GET", ALL) == (200, [f"{ALL}/day"])


async def test_the_schedule_takes_running_ones_and_stopped_ones_if_they_want(machine, api):
    machine.volumes.schedule._now = lambda: datetime(2026, 12, 19, 12, 0, tzinfo=UTC)
    assert kept_by_schedule(machine.database, 1) == []
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) VALUES (1, 'snapshots.schedule', '@hourly')"
    )
    await machine.volumes.schedule.tick()
    assert await api("GET", ALL) == (200, [])
    await api("PUT", f"{ONE}/state", {"action": "start"})
    await machine.volumes.schedule.tick()
    assert await api("GET", ALL) == (200, [f"{ALL}/snap0"])
    await api("PUT", f"{ONE}/state", {"action": "stop", "force": True})
    await api("PATCH", ONE, {"config": {"snapshots.schedule.stopped": "true", "snapshots.pattern": "at-%d"}})
    await machine.volumes.schedule.tick()
    assert await api("GET", ALL) == (200, [f"{ALL}/snap0", f"{ALL}/at-0"])
    await machine.execute("DELETE FROM instances_snapshots")
    await machine.execute("UPDATE instances_config SET key = 'user.x' WHERE key = 'snapshots.schedule'")
    assert kept_by_schedule(machine.database, 1) == []
    await machine.execute("INSERT INTO profiles_config (profile_id, key, value) VALUES (1, 'snapshots.schedule', 'x')")
    assert kept_by_schedule(machine.database, 1) == [1]


async def test_startup_means_the_start_of_the_instance(machine, api):
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) VALUES (1, 'snapshots.schedule', '@startup')"
    )
    await api("PUT", f"{ONE}/state", {"action": "start"})
    await until(lambda: machine.actions[-1] == "instance-snapshot-created")


async def test_a_restricted_project_may_forbid_them(machine, api):
    for key, value in (("restricted", "true"), ("restricted.snapshots", "block")):
        await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, ?, ?)", key, value)
    assert await api("POST", ALL, {"name": "s1"}) == (
        403,
        'Project "default" doesn\'t allow for snapshot creation',
    )


async def test_the_volume_of_a_deleted_instance_takes_its_snapshots_along(machine, api):
    await snapshot(api, "s1")
    assert (await api("DELETE", ONE))[0] == 200
    assert machine.database.scalar("SELECT COUNT(*) FROM instances_snapshots") == 0
    assert machine.database.scalar("SELECT COUNT(*) FROM storage_volumes_snapshots") == 0
    assert not list((machine.volume("c1").parent.parent / "containers-snapshots").iterdir())
    assert machine.server.actors.ref(STORAGE_PATH) is not None


async def test_limits_hold_when_an_instance_goes_back(machine, api):
    """What it had then has been given to others since."""
    await api("PATCH", ONE, {"config": {"limits.memory": "2GiB"}})
    await snapshot(api, "s1")
    await api("PATCH", ONE, {"config": {"limits.memory": "1GiB"}})
    limit = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'limits.memory', '1GiB')"
    await machine.execute(limit, topic="projects")
    status, operation = await api("PUT", ONE, {"restore": "s1"})
    assert (status, operation["err"][:75]) == (
        400,
        "Failed checking if instance update allowed: Reached maximum aggregate value",
    )
    assert machine.config("c1")["limits.memory"] == "1GiB"


async def test_the_root_disk_gets_the_size_back_that_is_counted(machine, api, monkeypatch):
    """A project's limits count what the rows say, so the volume must not keep the size that it had grown to."""
    root, limited = {"type": "disk", "path": "/", "pool": "local"}, []

    async def limit(_pool, _path, size):
        limited.append(size)

    async def size_min(_volume, _snapshot):
        return 9 << 30

    def size():
        return machine.host.record(1).expanded_devices["root"]["size"]

    monkeypatch.setattr(machine.storage, "limit", limit)
    await api("PATCH", ONE, {"devices": {"root": {**root, "size": "1GiB"}}})
    await snapshot(api, "s1")
    await api("PATCH", ONE, {"devices": {"root": {**root, "size": "9GiB"}}})
    assert (await api("PUT", ONE, {"restore": "s1"}))[0] == 200
    assert (size(), limited) == ("1GiB", [1 << 30, 9 << 30, 1 << 30])

    monkeypatch.setattr(machine.storage, "size_min", size_min)  # a pool whose volumes never shrink
    assert (await api("PUT", ONE, {"restore": "s1"}))[0] == 200
    assert (size(), limited[-1]) == (str(9 << 30), 9 << 30)
    limit_of_project = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'limits.disk', '5GiB')"
    await machine.execute(limit_of_project, topic="projects")
    status, operation = await api("PUT", ONE, {"restore": "s1"})
    assert (status, operation["err"][:57]) == (400, "Failed checking if instance update allowed: Reached maxim")


async def test_numbers_that_nobody_can_read_are_not_gone_back_to(machine, api):
    """Rows from before it was looked at: with this value nobody's instances would be started, or taken over."""
    await snapshot(api, "s1")
    await machine.execute(
        "INSERT INTO instances_snapshots_config (instance_snapshot_id, key, value) VALUES (1, 'boot.autostart.priority', ?)",
        "9" * 5000,
    )
    status, operation = await api("PUT", ONE, {"restore": "s1"})
    assert (status, operation["err"][:41]) == (400, "Invalid config: Invalid value for an inte")
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) VALUES (1, 'boot.autostart.priority', ?)", "9" * 5000
    )
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) VALUES (1, 'volatile.last_state.power', 'RUNNING')"
    )
    await machine.restart()
    await until(lambda: "c1" in machine.driver.running)


async def test_devices_that_a_backup_brought_are_checked_when_an_instance_goes_back(machine, api):
    """Its maker may have written anything: here that a volume's place is the host's root."""
    await snapshot(api, "s1")
    await machine.volumes.life.create("local", "default", VolumesPost(name="agent:config", config={}))
    await machine.execute(
        "INSERT INTO instances_snapshots_devices (instance_snapshot_id, name, type)"
        " SELECT id, 'x', 2 FROM instances_snapshots ORDER BY id"
    )
    device = {"pool": "local", "source": "agent:config", "beneath": "/./././././././", "path": "/mnt", "shift": "true"}
    for key, value in device.items():
        await machine.execute(
            "INSERT INTO instances_snapshots_devices_config (instance_snapshot_device_id, key, value)"
            " SELECT id, ?, ? FROM instances_snapshots_devices WHERE name = 'x' ORDER BY id",
            key,
            value,
        )
    status, operation = await api("PUT", ONE, {"restore": "s1"})
    assert (status, "x" in machine.config("c1")) == (400, False), operation
    found = disks.resolved(machine.host, "default", {"x": {"type": "disk", **device}})["x"]
    assert found["beneath"].endswith("/custom/default_agent:config")


async def test_files_of_a_snapshot_that_no_row_knows_are_nobodys_to_remove(machine, api):
    await snapshot(api, "s0")
    kept = machine.volume("c1").parent.parent / "containers-snapshots/c1/s1/precious"
    kept.parent.mkdir(parents=True)
    kept.write_text("x")
    taken = 'Snapshot "s1" of volume "c1" already exists in storage pool "local"'
    taken += " (try again; if it stays so, the database doesn't know these files: move them away)"
    assert (await api("POST", ALL, {"name": "s1"}))[1]["err"] == taken
    assert (await api("POST", f"{ALL}/s0", {"name": "s1"}))[1]["err"] == taken
    assert kept.read_text() == "x"
    assert (await api("POST", f"{ALL}/s0", {"name": "s2"}))[0] == 200
    assert await api("GET", ALL) == (200, [f"{ALL}/s2"])
