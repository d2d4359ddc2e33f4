"""InstanceActor: one thing at a time, phases, what a crash leaves behind."""

from __future__ import annotations

import asyncio
import os

import pytest
from instance_kit import machines, until

from incus_actors.actors.host import INSTANCES_PATH
from incus_actors.actors.instances import instance
from incus_actors.actors.instances.instance import InstanceActor
from incus_actors.actors.instances.instances import ActorFor
from incus_actors.actors.instances.messages import AwaitStop, Delete, Restart, StandStill, Start, Stop
from incus_actors.domain.instance_config import HIDDEN_PREFIX
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.errors import ApiError, BadRequestError, UnavailableError
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await one.add_image()
        yield one


async def actor(machine, name="c1"):
    instance_id = machine.database.scalar("SELECT id FROM instances WHERE name = ?", (name,))
    return await machine.server.actors.ref(INSTANCES_PATH).ask(ActorFor(instance_id), deadline_s=5)


async def test_create_and_start_leave_rows_files_and_events(machine):
    await machine.create(start=True)
    assert machine.driver.running == {"c1": RunStatus.RUNNING}
    assert (machine.volume("c1") / "rootfs/etc/content").read_bytes() == b"x"
    config = machine.config("c1")
    assert not any(key.startswith(HIDDEN_PREFIX) for key in config)
    assert config["volatile.last_state.power"] == "RUNNING"
    assert config["image.os"] == "Tiny"
    assert machine.actions[-2:] == ["instance-created", "instance-started"]
    assert machine.events[-2][2]["context"] == {"location": "none", "storage-pool": "local", "type": "container"}
    assert machine.database.scalar("SELECT name FROM storage_volumes") == "c1"


async def test_a_failed_create_leaves_nothing(machine):
    machine.driver.fail["prepare"] = DriverError("no room for ids")
    with pytest.raises(DriverError, match="no room for ids"):
        await machine.create()
    assert not machine.exists("c1")
    assert not machine.volume("c1").exists()
    assert machine.database.scalar("SELECT COUNT(*) FROM storage_volumes") == 0
    await machine.create()  # the name is free again


async def test_a_failed_start_keeps_the_instance(machine):
    machine.driver.fail["start"] = DriverError("no cgroup")
    with pytest.raises(DriverError, match="no cgroup"):
        await machine.create(start=True)
    assert machine.exists("c1")
    assert machine.instances.life.get("default", "c1").status == "Stopped"


async def test_a_restart_that_fails_leaves_a_stopped_instance(machine):
    """It was still written down as running: its next move started it."""
    await machine.create(start=True, ephemeral=True)
    machine.driver.fail["start"] = DriverError("no cgroup")
    with pytest.raises(DriverError, match="no cgroup"):
        await (await actor(machine)).ask(Restart(force=True), deadline_s=60)
    assert machine.config("c1")["volatile.last_state.power"] == "STOPPED"


async def test_a_forced_stop_during_a_restart_leaves_it_stopped(machine):
    """It only hurried the restart, and said that all was well."""
    await machine.create(start=True)
    ref, machine.driver.obeys = await actor(machine), False
    restart = spawn(ref.ask(Restart(), deadline_s=5), name="restart")
    await until(lambda: "stop c1" in machine.driver.calls)
    await ref.ask(Stop(force=True), deadline_s=5)
    await restart
    assert (machine.driver.running, machine.config("c1")["volatile.last_state.power"]) == ({}, "STOPPED")


async def test_one_that_has_lost_its_root_disk_goes_with_its_files(machine):
    await machine.create()
    await machine.execute("DELETE FROM instances_profiles")
    await machine.instances.life.delete("default", "c1")
    assert not machine.volume("c1").exists()


async def test_killed_in_the_middle_of_a_create_it_is_removed_at_the_next_start(machine):
    machine.driver.hold["prepare"] = asyncio.Event()
    creating = spawn(machine.create(), name="test")
    await until(lambda: "prepare c1" in machine.driver.calls)
    assert machine.volume("c1").exists()
    machine.driver.hold.clear()
    await machine.restart()
    with pytest.raises(ApiError):
        await creating
    await until(lambda: not machine.exists("c1"))
    await until(lambda: not machine.volume("c1").exists())


async def test_killed_in_the_middle_of_a_delete_it_is_finished_at_the_next_start(machine):
    await machine.create()
    machine.driver.hold["delete"] = asyncio.Event()
    deleting = spawn(machine.instances.life.delete("default", "c1"), name="test")
    await until(lambda: "delete c1" in machine.driver.calls)
    assert machine.instances.life.get("default", "c1").status == "Error"
    machine.driver.hold.clear()
    await machine.restart()
    with pytest.raises(ApiError):
        await deleting
    await until(lambda: not machine.exists("c1"))


async def test_what_it_is_already_is_refused_with_incus_texts(machine):
    await machine.create(start=True)
    ref = await actor(machine)
    with pytest.raises(BadRequestError, match=r"^The instance is already running$"):
        await ref.ask(Start(), deadline_s=5)
    await ref.ask(Stop(), deadline_s=5)
    assert machine.actions[-1] == "instance-shutdown"
    assert machine.config("c1")["volatile.last_state.power"] == "STOPPED"
    for message in (Stop(), Stop(force=True), Restart()):
        with pytest.raises(BadRequestError, match=r"^The instance is already stopped$"):
            await ref.ask(message, deadline_s=5)


async def test_a_forced_stop_overtakes_a_clean_one_that_hangs(machine):
    await machine.create(start=True)
    ref = await actor(machine)
    machine.driver.obeys = False
    clean = spawn(ref.ask(Stop(), deadline_s=10), name="test")
    await until(lambda: "stop c1" in machine.driver.calls)
    with pytest.raises(BadRequestError, match=r'^Instance is busy running a "stop" operation$'):
        await ref.ask(Start(), deadline_s=5)
    await ref.ask(AwaitStop(), deadline_s=5)  # a plan that is undone waited for it, and meanwhile nobody could kill it
    await ref.ask(Stop(force=True), deadline_s=5)
    await clean
    assert machine.driver.running == {}


async def test_a_clean_stop_that_times_out_leaves_it_running_and_watched(machine):
    await machine.create(start=True)
    ref = await actor(machine)
    machine.driver.obeys = False
    with pytest.raises(ApiError, match="context deadline exceeded"):
        await ref.ask(Stop(timeout_s=0.01), deadline_s=5)
    assert "c1" in machine.driver.watches
    await ref.ask(Restart(force=True), deadline_s=5)
    assert machine.actions[-1] == "instance-restarted"
    assert machine.driver.running == {"c1": RunStatus.RUNNING}


async def test_one_that_ends_by_itself_is_recorded(machine):
    await machine.create(start=True)
    machine.driver.die("c1")
    await until(lambda: machine.config("c1").get("volatile.last_state.power") == "STOPPED")
    await until(lambda: machine.actions[-1] == "instance-shutdown")


async def test_what_cannot_be_recorded_now_is_soon(machine, monkeypatch):
    """It was told to run, and did; then its server lost power, and nobody started it: the rows said that it had been off."""
    await machine.create()
    set_keys, refusals = InstanceActor._set_keys, [True, True]

    async def refuse(self, keys, **rest):
        if refusals:
            refusals.pop()
            raise UnavailableError("no leader")
        await set_keys(self, keys, **rest)

    monkeypatch.setattr(instance, "RECORD_S", 0.01)
    monkeypatch.setattr(InstanceActor, "_set_keys", refuse)
    ref = await actor(machine)
    await ref.ask(Start(), deadline_s=5)
    await until(lambda: machine.config("c1").get("volatile.last_state.power") == "RUNNING")
    refusals.append(True)
    machine.driver.die("c1")
    await until(lambda: machine.config("c1").get("volatile.last_state.power") == "STOPPED")
    for stop in (Stop(), Stop(force=True)):  # else it would run again after a power cut
        await ref.ask(Start(), deadline_s=5)
        assert machine.config("c1")["volatile.last_state.power"] == "RUNNING"
        refusals.append(True)
        with pytest.raises(UnavailableError, match="has stopped, but that is not recorded yet: no leader"):
            await ref.ask(stop, deadline_s=5)
        assert machine.actions[-1] in ("instance-shutdown", "instance-stopped")
        await until(lambda: machine.config("c1").get("volatile.last_state.power") == "STOPPED")


async def test_nothing_of_an_instance_begins_while_it_is_to_stand_still(machine):
    await machine.create(start=True)
    ref, release = await actor(machine), asyncio.Event()
    machine.driver.hold["start"] = release
    restarting = spawn(ref.ask(Restart(force=True), deadline_s=5), name="test")
    await until(lambda: machine.driver.calls[-1] == "start c1" and "c1" not in machine.driver.running)
    done = []

    async def work():
        done.append(machine.driver.running.get("c1"))

    with pytest.raises(DriverError, match="being stopped or restarted"):
        await ref.ask(StandStill(work), deadline_s=5)
    release.set()
    await restarting
    await ref.ask(StandStill(work), deadline_s=5)
    assert done == [RunStatus.FROZEN]


async def test_autorestart_gives_up_after_ten_times(machine):
    await machine.create(start=True, config={"boot.autorestart": "true"})
    for number in range(10):
        starts = machine.driver.calls.count("start c1")
        machine.driver.die("c1")
        await until(lambda starts=starts: machine.driver.calls.count("start c1") == starts + 1)
        await until(lambda: "c1" in machine.driver.watches), number
    machine.driver.die("c1")
    await until(lambda: machine.config("c1").get("volatile.last_state.power") == "STOPPED")
    assert machine.driver.running == {}


async def test_an_ephemeral_one_goes_away_when_it_stops(machine):
    await machine.create(start=True, ephemeral=True)
    ref = await actor(machine)
    await ref.ask(Stop(), deadline_s=5)
    assert not machine.exists("c1")
    assert not machine.volume("c1").exists()
    assert machine.actions[-2:] == ["instance-shutdown", "instance-deleted"]


async def test_an_ephemeral_one_stays_if_it_is_protected(machine):
    await machine.create(start=True, ephemeral=True, config={"security.protection.delete": "true"})
    await (await actor(machine)).ask(Stop(), deadline_s=5)
    assert machine.config("c1")["volatile.last_state.power"] == "STOPPED"
    assert machine.volume("c1").exists()


async def test_protected_and_running_ones_are_not_deleted(machine):
    await machine.create(start=True, config={"security.protection.delete": "true"})
    ref = await actor(machine)
    with pytest.raises(BadRequestError, match=r"^Instance is protected$"):
        await ref.ask(Delete(), deadline_s=5)
    await machine.create("c2", start=True)
    with pytest.raises(BadRequestError, match=r"^Instance is running$"):
        await (await actor(machine, "c2")).ask(Delete(), deadline_s=5)


async def test_nothing_is_done_to_an_instance_that_moved_away(machine):
    await machine.create()
    ref = await actor(machine)
    await machine.execute("INSERT INTO nodes (name, address, schema, api_extensions) VALUES ('n2', 'a:1', 1, 1)")
    await machine.execute("UPDATE instances SET node_id = (SELECT id FROM nodes WHERE name = 'n2')")
    for message in (Start(), Delete()):
        with pytest.raises(ApiError, match="Instance not found"):
            await ref.ask(message, deadline_s=5)
    assert machine.volume("c1").exists()


@pytest.mark.parametrize("then", [None, Stop(force=True), Restart(force=True)])
async def test_an_ephemeral_one_that_ends_too_late_for_its_restart_keeps_its_files(machine, then):
    await machine.create(start=True, ephemeral=True)
    ref, machine.driver.obeys = await actor(machine), False
    with pytest.raises(ApiError, match="deadline exceeded"):
        await ref.ask(Restart(timeout_s=1), deadline_s=60)
    if then is not None:
        await ref.ask(then, deadline_s=60)
    if machine.driver.running:
        machine.driver.die("c1")
    await until(lambda: not machine.exists("c1") or machine.config("c1")["volatile.last_state.power"] == "STOPPED")
    assert machine.exists("c1") == (then is None)
