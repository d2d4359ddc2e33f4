"""InstancesSupervisor: what is found, repaired, started and stopped with the daemon."""

from __future__ import annotations

import asyncio
import os
from types import SimpleNamespace

import pytest
from instance_kit import ignore, machines, until

from incus_actors.actors.host import INSTANCES_PATH, STATES_PATH, Host
from incus_actors.actors.instances import states
from incus_actors.actors.instances.instances import ActorFor, InstancesSupervisor, StopAll
from incus_actors.actors.instances.messages import FollowProfile
from incus_actors.actors.instances.old_output import EXEC_OUTPUT, KEPT_S, remove_old
from incus_actors.actors.instances.states import CollectStates
from incus_actors.domain.instance_config import DISK_SIZE
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.lxc.liblxc import REBOOT_MARKER
from incus_actors.errors import MemberError, NotFoundError
from incus_actors.model.instances import InstancePatch, InstanceSource, InstancesPost, InstanceStatePut
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await one.add_image()
        yield one


async def test_instances_outlive_the_daemon_and_are_watched_again(machine):
    await machine.create(start=True)
    machine.driver.watches.clear()
    await machine.restart()
    assert machine.driver.running == {"c1": RunStatus.RUNNING}
    assert "c1" in machine.driver.watches
    assert machine.driver.calls.count("start c1") == 1


async def test_who_does_not_run_has_no_actor_until_there_is_something_to_do(machine):
    """There may be thousands: after a start of the daemon, and after a change of a profile that all of them use."""
    for name in ("runs", "rests", "other"):
        await machine.create(name, start=name == "runs")
    await machine.restart()
    ids = {row[0]: row[1] for row in machine.database.query("SELECT name, id FROM instances")}

    def awake():
        prefix = f"{INSTANCES_PATH}/"
        paths = [info.path for info in machine.server.actors.tree() if info.path.startswith(prefix)]
        return {name for name, instance_id in ids.items() if f"{prefix}{instance_id}" in paths}

    supervisor = machine.server.actors.ref(INSTANCES_PATH)
    assert await supervisor.ask(FollowProfile(list(ids.values()), []), deadline_s=60) == []
    assert awake() == {"runs"}
    sql = "INSERT INTO instances_config (instance_id, key, value) VALUES (?, ?, '0')"
    await machine.execute(sql, ids["other"], DISK_SIZE, topic="profiles")  # its disk gets another size
    await until(lambda: DISK_SIZE not in machine.config("other"))
    assert awake() == {"runs", "other"}
    await machine.instances.life.change_state("default", "rests", InstanceStatePut(action="start"))
    assert set(machine.driver.running) == {"runs", "rests"}


async def test_what_others_took_over_while_the_daemon_was_down_has_no_actor(machine, monkeypatch):
    """The state that a daemon starts with may be old: what it has learnt by the time it is certain counts."""
    await machine.create(start=True)
    adopt = InstancesSupervisor._adopt

    async def adopt_and_learn(self):
        await adopt(self)
        await machine.execute("DELETE FROM instances")

    monkeypatch.setattr(InstancesSupervisor, "_adopt", adopt_and_learn)
    await machine.restart()
    await until(lambda: not [info for info in machine.server.actors.tree() if info.path.startswith("instances/")])


async def test_what_profiles_became_meanwhile_is_taken_over(machine):
    await machine.create(start=True)
    await machine.stop()
    await machine.execute("INSERT INTO profiles_devices (profile_id, name, type) VALUES (1, 'nu', 3)", topic="profiles")
    for key in ("source", "path"):
        await machine.execute(
            "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (2, ?, '/dev/null')", key
        )
    await machine.start()
    await until(lambda: "nu" in machine.driver.devices.get("c1", {}))


async def test_after_a_reboot_what_ran_runs_again_by_priority(machine):
    await machine.create("a", start=True)
    await machine.create("b", start=True, config={"boot.autostart.priority": "5"})
    await machine.create("never", start=True, config={"boot.autostart": "false"})
    await machine.create("always", config={"boot.autostart": "true"})
    await machine.create("off")
    machine.driver.calls.clear()
    await machine.restart(machine.driver.running.clear)
    await until(lambda: set(machine.driver.running) == {"a", "b", "always"})
    starts = [call for call in machine.driver.calls if call.startswith("start")]
    assert starts[0] == "start b"
    await until(lambda: machine.config("never")["volatile.last_state.power"] == "STOPPED")


async def test_what_has_rebooted_itself_while_the_daemon_was_away_runs_again(machine):
    await machine.create("c1", start=True, config={"boot.autostart": "false"})
    directory = machine.host.status_spec(machine.host.record(1)).instance_dir
    directory.mkdir(parents=True, exist_ok=True)
    (directory / REBOOT_MARKER).touch()
    await machine.restart(machine.driver.running.clear)
    await until(lambda: "c1" in machine.driver.running)


async def test_nothing_starts_after_a_reboot_until_a_quorum_has_confirmed_the_rows(machine, monkeypatch):
    await machine.create(start=True)
    asked, quorum, certain = asyncio.Event(), asyncio.Event(), Host.certain

    async def late(host):
        asked.set()
        await quorum.wait()
        await certain(host)

    monkeypatch.setattr(Host, "certain", late)
    await machine.restart(machine.driver.running.clear)
    await asked.wait()
    await asyncio.sleep(0.1)
    assert machine.driver.running == {}
    quorum.set()
    await until(lambda: "c1" in machine.driver.running)


async def test_those_of_one_priority_start_together(machine):
    for name, config in (("a", {}), ("b", {}), ("late", {"boot.autostart.priority": "-1"})):
        await machine.create(name, start=True, config=config)
    machine.driver.calls.clear()
    machine.driver.hold["start"] = asyncio.Event()
    await machine.restart(machine.driver.running.clear)
    await until(lambda: {"start a", "start b"} <= set(machine.driver.calls))
    assert "start late" not in machine.driver.calls
    machine.driver.hold.pop("start").set()
    await until(lambda: "late" in machine.driver.running)


async def test_an_instance_that_is_just_restarted_is_not_started_by_the_daemon(machine, monkeypatch):
    """Its turn came after those before it, and what was down for a moment looked like left behind."""
    await machine.create("a")
    await machine.create("b", start=True, config={"boot.autostart": "true"})
    await machine.create("last", config={"boot.autostart": "true"})
    await machine.execute("DELETE FROM instances_config WHERE key = 'volatile.last_state.power'")
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) SELECT id, 'volatile.last_state.power', 'x' FROM instances"
        " ORDER BY id"
    )
    await machine.stop()
    commit = machine.host.commit

    async def meanwhile(transaction):
        machine.driver.running.pop("b", None)
        return await commit(transaction)

    monkeypatch.setattr(machine.host, "commit", meanwhile)
    machine.driver.calls.clear()
    await machine.start()
    await until(lambda: "last" in machine.driver.running)
    assert "start b" not in machine.driver.calls


async def test_what_was_started_and_stopped_before_its_turn_stays_stopped(machine):
    for number, name in enumerate(("first", "mine", "last")):
        await machine.create(name, config={"boot.autostart": "true", "boot.autostart.priority": str(-number)})
    machine.driver.hold["start"] = asyncio.Event()
    await machine.restart()
    await until(lambda: "start first" in machine.driver.calls)
    first = machine.driver.hold.pop("start")
    for action in ("start", "stop"):
        await machine.instances.life.change_state("default", "mine", InstanceStatePut(action=action, force=True))
    first.set()
    await until(lambda: "last" in machine.driver.running)
    assert machine.driver.calls.count("start mine") == 1


async def test_whoever_has_a_delay_lets_the_next_wait(machine):
    for number, config in enumerate(({"boot.autostart.delay": "1"}, {})):
        await machine.create(f"c{number}", config={"boot.autostart": "true", **config})
    machine.driver.calls.clear()
    await machine.restart()
    await until(lambda: "c0" in machine.driver.running)
    assert "start c1" not in machine.driver.calls
    await until(lambda: "c1" in machine.driver.running)


async def of_a_tenant(machine, name, **config):
    """An instance in a restricted project of its own, which shares images and profiles."""
    await machine.execute("INSERT INTO projects (id, name, description) VALUES (9, 'p1', '')")
    await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (9, 'restricted', 'true')")
    creator, source = machine.instances.creator, InstanceSource(type="image", alias="tiny")
    given = {key.replace("_", "."): value for key, value in config.items()}
    await creator.create(creator.check("p1", InstancesPost(name=name, source=source, config=given)), ignore)


async def test_nobody_waits_for_a_tenants_order_when_instances_start(machine):
    first = {"boot_autostart": "true", "boot_autostart_priority": "9", "boot_autostart_delay": "60"}
    await of_a_tenant(machine, "t1", **first)
    await machine.create("a", config={"boot.autostart": "true"})
    await machine.restart()
    await until(lambda: set(machine.driver.running) == {"p1_t1", "a"})


async def test_nobody_waits_for_a_tenants_order_when_the_host_goes_down(machine):
    await of_a_tenant(machine, "t1", boot_stop_priority="9")
    await machine.instances.life.change_state("p1", "t1", InstanceStatePut(action="start"))
    await machine.create("a", start=True)
    machine.driver.hold["stop"] = asyncio.Event()  # it ignores the signal, until systemd kills everybody
    stopping = spawn(machine.server.actors.ref(INSTANCES_PATH).ask(StopAll(), deadline_s=60), name="shutdown")
    await until(lambda: {"stop p1_t1", "stop a"} <= set(machine.driver.calls))
    machine.driver.hold.pop("stop").set()
    await stopping
    assert machine.driver.running == {}


def test_old_output_of_commands_goes_away(tmp_path):
    directory = tmp_path / "c1" / EXEC_OUTPUT
    directory.mkdir(parents=True)
    for name, age_s in (("exec_old.stdout", KEPT_S + 60), ("exec_new.stdout", KEPT_S - 60), ("other", KEPT_S + 60)):
        (directory / name).write_text("x")
        os.utime(directory / name, (1e9 - age_s, 1e9 - age_s))
    assert remove_old(tmp_path, 1e9) == 1
    assert sorted(path.name for path in directory.iterdir()) == ["exec_new.stdout", "other"]


async def test_on_an_evacuated_member_nothing_is_started(machine):
    await machine.create(start=True)
    await machine.execute("UPDATE nodes SET state = 2")
    await machine.restart(machine.driver.running.clear)
    await asyncio.sleep(0.1)
    assert machine.driver.running == {}
    await machine.execute("UPDATE nodes SET state = 0")


async def test_one_that_cannot_start_does_not_keep_the_others(machine):
    await machine.create("a", start=True, config={"boot.autostart.priority": "1"})  # or b might meet the failure
    await machine.create("b", start=True)
    machine.driver.fail["start"] = DriverError("broken")
    await machine.restart(machine.driver.running.clear)
    await until(lambda: set(machine.driver.running) == {"b"})


async def test_stop_all_remembers_what_ran(machine):
    await machine.create("a", start=True)
    await machine.create("b", start=True, config={"boot.stop.priority": "1"})
    await machine.create("stubborn", start=True, config={"boot.host_shutdown_timeout": "0"})
    machine.driver.obeys = False
    machine.driver.calls.clear()
    for name in ("a", "b"):
        await machine.instances.life.patch("default", name, _patch({"boot.host_shutdown_action": "force-stop"}))
    await machine.server.actors.ref(INSTANCES_PATH).ask(StopAll(), deadline_s=10)
    assert machine.driver.running == {}
    stops = [call for call in machine.driver.calls if call.startswith(("kill", "stop "))]
    assert stops[0] == "kill b"
    assert stops.index("stop stubborn") < stops.index("kill stubborn")
    await machine.restart()
    await until(lambda: set(machine.driver.running) == {"a", "b", "stubborn"})


def _patch(config):
    return InstancePatch(config=config)


async def test_states_are_told_short_and_full(machine, monkeypatch):
    await machine.create("a", start=True)
    await machine.create("b")
    read, by_ids = [], states.queries.by_ids

    def counted(db, ids, *, whole):
        read.append((len(ids), whole))
        return by_ids(db, ids, whole=whole)

    monkeypatch.setattr(states, "READ_TOGETHER", 2)
    monkeypatch.setattr(states, "queries", SimpleNamespace(by_ids=counted))
    ref = machine.server.actors.ref(STATES_PATH)
    ids = {row[0]: row[1] for row in machine.database.query("SELECT name, id FROM instances")}
    short = await ref.ask(CollectStates([*ids.values(), 999]), deadline_s=5)
    assert short == {str(ids["a"]): [103], str(ids["b"]): [102]}
    assert read == [(2, False), (1, False)]  # those that were asked for, in portions, without what nobody needs
    full = await ref.ask(CollectStates(list(ids.values()), True), deadline_s=5)
    assert full[str(ids["a"])][1]["memory"]["usage"] == 4096
    assert full[str(ids["b"])][1]["network"] is None
    machine.driver.fail["state"] = DriverError("gone")
    broken = await ref.ask(CollectStates([ids["a"]], True), deadline_s=5)
    assert broken[str(ids["a"])][0] == 112


async def test_one_whose_state_cannot_be_read_costs_the_others_nothing(machine, monkeypatch):
    await machine.create("a", start=True)
    await machine.create("b", start=True)
    ids = {row[0]: row[1] for row in machine.database.query("SELECT name, id FROM instances")}
    status, state = machine.driver.status, machine.driver.state

    async def slow(spec):
        await (asyncio.Event().wait() if spec.name == "a" else asyncio.sleep(0))
        return await state(spec)

    monkeypatch.setattr(machine.driver, "state", slow)
    ref = machine.server.actors.ref(STATES_PATH)
    told = await ref.ask(CollectStates(list(ids.values()), True, 0.1), deadline_s=20)
    assert [told[str(ids[name])][0] for name in "ab"] == [103, 103]
    monkeypatch.setattr(machine.driver, "status", lambda spec: int("x") if spec.name == "a" else status(spec))
    told = await ref.ask(CollectStates(list(ids.values())), deadline_s=20)
    assert [told[str(ids[name])][0] for name in "ab"] == [112, 103]


async def test_there_is_no_actor_for_what_is_not_here(machine):
    with pytest.raises(NotFoundError):
        await machine.server.actors.ref(INSTANCES_PATH).ask(ActorFor(999), deadline_s=5)


async def test_all_at_once_touches_only_those_for_which_it_makes_sense(machine):
    await machine.create("a", start=True)
    await machine.create("b")
    life = machine.instances.life
    machine.driver.fail["start"] = DriverError("no room")
    with pytest.raises(MemberError) as refused:
        await life.change_everywhere({"default"}, InstanceStatePut(action="start"))
    assert str(refused.value) == "The following instances failed to update state:\n - Instance: b: no room"
    await life.change_everywhere({"default"}, InstanceStatePut(action="start"))
    assert set(machine.driver.running) == {"a", "b"}
    await life.change_everywhere({"other"}, InstanceStatePut(action="stop", force=True))
    assert set(machine.driver.running) == {"a", "b"}
    await life.change_everywhere({"default"}, InstanceStatePut(action="stop", force=True))
    assert machine.driver.running == {}
