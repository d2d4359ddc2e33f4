"""A member dies, and its instance begins on another one: real consensus, the real guard on files that stand for control groups."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from copies_kit import Protection, Trees, leader_of, up_to_date
from instance_kit import Machine, machines, until

from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.cluster.takeover import TakeoverActor
from incus_actors.actors.instances.messages import Linger
from incus_actors.actors.leases.actor import LeaseActor
from incus_actors.actors.leases.keeper import LeaseKeeper
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.domain.generations import key_of
from incus_actors.domain.leases.leases import STATE
from incus_actors.domain.leases.planner import Give
from incus_actors.domain.members import MemberState
from incus_actors.drivers.guard import Guard
from incus_actors.gateway.hooks import Hook
from incus_actors.model.instances import InstanceStatePut
from incus_actors.model.transaction import Transaction
from incus_actors.model.volumes import VolumesPost
from incus_actors.services.protection.status import protection
from incus_actors.state.queries import leases
from incus_actors.state.queries.attached import AttachedVolumes
from incus_actors.state.reader import Reader


def attached(machine: Machine) -> Path:
    """Where the volume "data" is."""
    return machine.server.directory / "storage-pools/local/custom/default_data"


async def restarts(owner: Machine, protection: Protection, rows: Reader) -> None:
    """A planned restart of the daemon: leases last longer than that may take, and the next daemon's are as long as ever."""
    guard, actors = Guard(protection.groups.directory, protection.groups.table), owner.server.actors
    own, file = owner.server.consensus.member_id, protection.groups.file("c1")

    async def line() -> int:
        found = (await guard.lines())[file]
        assert found is not None
        return found.raw_ns

    before = await line()
    await actors.ref("leases").ask(Linger(), deadline_s=10)
    while await line() < before + 4 * 10**9:
        await asyncio.sleep(0.05)
    assert leases.state(rows).member(own).longest_ms == 8_000, "and nobody takes anything over before that is over"
    await actors.stop_child("leases")
    keeper = owner.host.leases = LeaseKeeper(owner.host, actors, protection.groups, protection.copies)
    await actors.start_child(ChildSpec("leases", lambda: LeaseActor(owner.host, keeper)))
    await until(lambda: leases.state(rows).member(own).longest_ms == 3_000)
    after = await line()
    while await line() <= after:  # the new one asks, and is answered
        await asyncio.sleep(0.05)
    assert "c1" in owner.driver.running
    assert protection.groups.says("c1") == "THAWED"
    guard.close()


@pytest.mark.timeout(120)
async def test_an_instance_outlives_its_member(tmp_path: Path) -> None:
    async with machines(tmp_path, 3, clustered=True) as everybody:
        await until(lambda: all(len(m.server.consensus.status().configuration.voters()) == 3 for m in everybody))
        protections = [Protection(machine) for machine in everybody]
        for one in protections:
            await one.start()
        await up_to_date(everybody)
        leader = await leader_of(everybody)
        owner = next(m for m in everybody if m is not leader)
        guarded = protections[everybody.index(owner)].groups
        await owner.execute(
            "INSERT INTO storage_pools_config (storage_pool_id, node_id, key, value)"
            " SELECT id, NULL, 'user.actors.shared', 'true' FROM storage_pools ORDER BY id",
            topic="storage",
        )
        await owner.execute("INSERT INTO config (key, value) VALUES ('cluster.healing_threshold', '4')", topic="config")
        await owner.add_image()
        await owner.volumes.life.create("local", "default", VolumesPost(name="data"))
        data = {"type": "disk", "path": "/data", "pool": "local", "source": "data"}
        await owner.create("c1", config={"user.actors.ha": "auto"}, devices={"data": data})
        await owner.create("c2")  # says nothing: `cluster.healing_threshold` is for all in shared pools
        for name in ("c1", "c2"):
            for other in everybody:
                if other is not owner:
                    shutil.copytree(owner.volume(name), other.volume(name))
                    shutil.copytree(attached(owner), attached(other), dirs_exist_ok=True)
            await owner.instances.life.change_state("default", name, InstanceStatePut(action="start"))
        own = owner.server.consensus.member_id

        def bound() -> bool:
            found = leases.state(leader.database).instances
            return sum(ownership.owner == own and len(ownership.current) == 2 for ownership in found.values()) == 2

        await until(bound)
        assert guarded.says("c1") == "THAWED"
        row, healed = protection(leader.host)["instances"]
        name = owner.server.identity.location
        assert (row["name"], row["member"], len(row["copies"]), bool(row["goes_to"])) == ("c1", name, 2, True)
        assert (healed["name"], len(healed["copies"]), bool(healed["goes_to"])) == ("c2", 2, True)
        shown = {one.name: one for one in await leader.instances.life.list_instances(None, full=False)}
        assert shown["c2"].expanded_config[STATE].startswith("protected: ")

        await restarts(owner, protections[everybody.index(owner)], leader.database)

        asked = []

        async def answer(question: dict[str, object]) -> list[str]:
            asked.append(question)
            return ["default/c1"]

        for one in protections:  # on a busy machine another one may lead by then
            one.hooks.add(Hook("mine", "gone", 1000), answer, lambda: None)
        await leader.execute("DELETE FROM instances WHERE name = 'c2'")  # it has shown that it is bound, too

        await owner.server.stop()
        await leader.execute(  # it had come there in the same way, and that was never written down as done
            "INSERT INTO plans (kind, node_id, instance_id, claim, step, details, created_at)"
            " VALUES ('instance.recover', ?, 1, 'gone', 'start', '{}', '')",
            own,
            topic="plans",
        )
        await until(lambda: any("c1" in m.driver.running for m in everybody if m is not owner), 60)
        assert asked[0] == {"member": name, "instances": ["default/c1"]}, "a script says what comes first"
        assert guarded.says("c1") == "FROZEN", "its guard lives, and froze it before anybody else began"
        new = next(m for m in everybody if m is not owner and "c1" in m.driver.running)
        await until(lambda: "instance-recovered" in new.actions)
        assert new.server.identity.location == row["goes_to"], "as it was rehearsed"
        where = leader.database.scalar("SELECT node_id FROM storage_volumes WHERE name = 'data'")
        assert where == new.server.consensus.member_id, "what is attached goes along"
        state = "SELECT state FROM nodes WHERE id = ?"
        await until(lambda: leader.database.scalar(state, (own,)) == MemberState.EVACUATED)
        await until(lambda: "cluster-member-healed" in leader.actions)
        for one in protections:
            one.close()


async def test_what_is_attached_goes_along_also_when_another_member_was_chosen_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.volumes.life.create("local", "default", VolumesPost(name="data"))
        data = {"type": "disk", "path": "/data", "pool": "local", "source": "data"}
        await machine.create("c1", devices={"data": data})
        volume = machine.database.scalar("SELECT id FROM storage_volumes WHERE name = 'data'")
        proposed: list[Transaction] = []

        async def refuse(_self: TakeoverActor, transaction: Transaction) -> bool:
            proposed.append(transaction)
            return False

        monkeypatch.setattr(TakeoverActor, "_commit", refuse)
        takeover, own = TakeoverActor(machine.host, HeartbeatTable(), 1), machine.server.consensus.member_id
        gives = [Give(1, own, target, 0, 0) for target in (own + 1, own + 2)]
        takeover._attached = {1: AttachedVolumes(machine.database).of(machine.host.record(1))}
        for give in gives:
            await takeover._give(give)
            assert any(one.parameters == (give.target, own, volume) for one in proposed[-1].statements)


@pytest.mark.timeout(120)
async def test_the_member_whose_copy_is_newest_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """But none whose disk has lost what it had confirmed (R6): c3 goes to the one that is behind, and c4 nowhere."""
    async with machines(tmp_path, 4, clustered=True) as everybody:
        leader = await leader_of(everybody)
        owner, behind, ahead = (m for m in everybody if m is not leader)
        protections = [Protection(machine) for machine in everybody if machine is not owner]
        instances = {7: "c1", 8: "c2", 9: "c3", 10: "c4"}
        for number, name in instances.items():
            await leader.execute(
                "INSERT INTO instances (id, node_id, name, architecture, type, ephemeral, creation_date, project_id)"
                " VALUES (?, ?, ?, 2, 0, 0, '2026', 1)",
                number,
                owner.server.consensus.member_id,
                name,
            )
            await leader.execute(
                "INSERT INTO storage_volumes (name, storage_pool_id, node_id, type, project_id)"
                " SELECT ?, id, ?, 0, 1 FROM storage_pools ORDER BY id",
                name,
                owner.server.consensus.member_id,
            )
        # An earlier leader has given it to the one that is gone now, which had not begun it.
        await leader.execute("INSERT INTO ha_instances (instance_id, epoch, phase) VALUES (8, 1, 'given')")
        for machine, newest in ((behind, 2), (ahead, 10)):
            machine.storage.generations = Trees(machine.storage)
            place = machine.server.directory / "storage-pools/local/replicas"
            created = leader.database.scalar("SELECT creation_date FROM instances")
            for instance in instances:
                for number in (1, newest):
                    (place / f"{key_of(instance, created)}@0.{number}-x").mkdir(parents=True)
                await leader.execute(
                    "INSERT INTO ha_copies (instance_id, node_id, state) VALUES (?, ?, 'current')",
                    instance,
                    machine.server.consensus.member_id,
                    topic="leases",
                )
        ids = {machine: machine.server.consensus.member_id for machine in (owner, behind, ahead)}
        said = {(7, ahead): 10, (9, ahead): 11, (9, behind): 2, (10, ahead): 11, (10, behind): 3}
        confirmed = {(i, ids[who]): f"{key_of(i, created)}@0.{number}-x" for (i, who), number in said.items()}
        monkeypatch.setattr(HeartbeatTable, "confirmed", lambda _self, _owner: confirmed)
        monkeypatch.setattr("incus_actors.actors.cluster.takeover.COMPARE_S", 30.0)
        for one in protections:
            await one.start()
        await leader.execute(
            "INSERT INTO ha_members (node_id, longest_ms) VALUES (?, 100)",
            owner.server.consensus.member_id,
            topic="leases",
        )
        has = "SELECT node_id FROM instances WHERE id = ?"
        for instance, goes_to in ((7, ahead), (8, ahead), (9, behind)):
            await until(lambda i=instance: leader.database.scalar(has, (i,)) != ids[owner], 30)
            assert leader.database.scalar(has, (instance,)) == ids[goes_to]
        assert leader.database.scalar(has, (10,)) == ids[owner]
        assert {row.state for row in leases.copies(leader.database) if row.instance_id == 10} == {"kept"}
        for one in protections:
            one.close()
