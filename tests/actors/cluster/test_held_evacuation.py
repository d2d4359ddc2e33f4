"""What a tenant does to keep a member from being emptied."""

from __future__ import annotations

import asyncio

import pytest
from instance_kit import until

from incus_actors.actors.cluster import evacuation_plans, evacuees
from incus_actors.actors.host import Host
from incus_actors.domain.members import MemberState
from incus_actors.errors import BadRequestError, ForbiddenError, MemberError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceSnapshotsPost, InstanceStatePut
from incus_actors.tasks import spawn

from .test_evacuation import cluster


async def test_a_stop_without_an_end_holds_up_no_member(tmp_path, monkeypatch):
    """A tenant asked for one, and his init didn't listen. Nor does he start anything where all is to be empty."""
    async with cluster(tmp_path) as here:
        machine, life = here.members[1], here.members[1].instances.life
        for name, mode in (("moves", "auto"), ("stays", "stop")):
            await here.launch(1, name, cluster__evacuate=mode, boot__host_shutdown_timeout="0")
        machine.driver.obeys = False
        endless = InstanceStatePut(action="stop", timeout=-1)
        stops = [spawn(life.change_state("default", name, endless), name="stop") for name in ("moves", "stays")]
        await until(lambda: {"stop moves", "stop stays"} <= set(machine.driver.calls))
        await here.change(1, "evacuate")
        await asyncio.gather(*stops)
        assert (machine.driver.running, here.state(1)) == ({}, MemberState.EVACUATED)
        tenant = Caller("tls", "ab12", "", projects=frozenset({"default"}), trusted=True)
        with pytest.raises(ForbiddenError, match="Cluster member is evacuated"):
            await life.change_state("default", "stays", InstanceStatePut(action="start"), tenant)
        with pytest.raises(MemberError, match="stays: Cluster member is evacuated"):
            await life.change_everywhere({"default"}, InstanceStatePut(action="start"), tenant)
        await machine.instances.snapshots.create("default", "stays", InstanceSnapshotsPost(name="s"))
        monkeypatch.setattr(Host, "is_restricted", lambda *_: True)
        await machine.instances.snapshots.restore("default", "stays", "s")
        assert not machine.driver.running


async def test_nobody_waits_behind_those_that_are_busy(tmp_path, monkeypatch):
    """A refresh takes as long as the tenant's server likes."""
    monkeypatch.setattr(evacuation_plans, "TRIES", 1_000_000)
    monkeypatch.setattr(evacuation_plans, "AGAIN_S", 0.01)
    async with cluster(tmp_path) as here:
        for name in ("a1", "a2", "v1"):
            await here.launch(1, name, start=False)
        move = here.carrier.move

        async def last_first(instance_id: int, target: int, origin: str, *, live: bool) -> None:
            if instance_id != 3 and not here.carrier.moved:
                raise BadRequestError('Instance is busy running a "copy" operation')
            await move(instance_id, target, origin, live=live)

        monkeypatch.setattr(here.carrier, "move", last_first)
        await asyncio.wait_for(here.change(1, "evacuate"), 20)
        assert here.carrier.moved[0] == "v1"
        assert "1" not in {place[0] for place in here.places().values()}


async def test_no_restore_starts_what_an_evacuation_is_to_stop(tmp_path, monkeypatch):
    """Neither one that has it stopped when its turn comes, nor one that begins while the others are still leaving."""
    monkeypatch.setattr(evacuation_plans, "AGAIN_S", 0.01)
    async with cluster(tmp_path) as here:
        machine, snapshots = here.members[1], here.members[1].instances.snapshots
        await here.launch(1, "c1", cluster__evacuate="stop")
        await snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
        monkeypatch.setattr(Host, "is_restricted", lambda *_: True)
        starting = machine.driver.hold["start"] = asyncio.Event()
        machine.driver.calls.clear()
        restore = spawn(snapshots.restore("default", "c1", "s"), name="restore")
        await until(lambda: "start c1" in machine.driver.calls)
        evacuation = spawn(here.change(1, "evacuate"), name="evacuation")
        await asyncio.wait({evacuation}, timeout=0.5)
        starting.set()
        await asyncio.gather(restore, evacuation)
        assert not machine.driver.running
        await machine.execute("UPDATE nodes SET state = ? WHERE id = 1", int(MemberState.EVACUATING), topic="members")
        await snapshots.restore("default", "c1", "s")
        assert not machine.driver.running


async def test_a_warning_names_who_wanted_to_move_and_was_stopped_for_a_device(tmp_path, monkeypatch):
    async with cluster(tmp_path) as here:
        for name, mode in (("wanted", "migrate"), ("indifferent", "auto")):
            await here.launch(1, name, cluster__evacuate=mode)
        await here.members[0].execute(
            "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')"
        )
        monkeypatch.setattr(evacuees, "tie", lambda *_, **__: "a device")
        await here.change(1, "evacuate")
        assert (set(here.places().values()), here.state(1)) == ({"1 stopped"}, MemberState.EVACUATED)
        warned = here.members[1].database.scalar("SELECT last_message FROM warnings WHERE status = 1")
        assert warned == '"wanted" in project "default" was stopped, as it can\'t be moved: a device'
