"""A profile attaches and detaches volumes at any moment of a move or a takeover: each row ends on the member that has the files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from copies_kit import Protection, Trees, leader_of, up_to_date
from instance_kit import Machine, ignore, machines, until

from incus_actors.actors.cluster import takeover
from incus_actors.actors.copies.handover import Handover
from incus_actors.actors.instances import recovery
from incus_actors.actors.instances.moves import MovePlans
from incus_actors.actors.instances.recovery import Beginnings
from incus_actors.actors.plans import actor as plans_actor
from incus_actors.errors import ApiError, MemberError
from incus_actors.model.instances import InstancePatch, InstancePut
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumesPost
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import leases

from .test_copies import attached


@pytest.fixture
async def owner(tmp_path) -> AsyncIterator[Machine]:
    """One of three that doesn't lead, with the volume "data"."""
    async with machines(tmp_path, 3, clustered=True) as everybody:
        await until(lambda: all(len(m.server.consensus.status().configuration.voters()) == 3 for m in everybody))
        for machine in everybody:
            machine.storage.generations = Trees(machine.storage)
        protections = [Protection(machine) for machine in everybody]
        for protection in protections:
            await protection.start()
        await up_to_date(everybody)
        leader = await leader_of(everybody)
        found = next(machine for machine in everybody if machine is not leader)
        await found.add_image()
        await found.volumes.life.create("local", "default", VolumesPost(name="data"))
        attached(found).write_text("precious")
        yield found
        for protection in protections:
            protection.close()


async def launch(owner: Machine) -> Machine:
    """Return who has the copy of the new instance."""
    await owner.create("c1", config={"user.actors.ha": "auto"}, start=True)
    await until(lambda: any(row.state == "current" for row in leases.copies(owner.database)))
    return next(one for one in owner.everybody if one.host.member_id() in leases.followers(owner.database, 1))


async def attach(machine: Machine, to: str = "profile") -> None:
    device = Statement(f"INSERT INTO {to}s_devices (id, {to}_id, name, type) VALUES (9, 1, 'data', 2)")
    keys = Statement(
        f"INSERT INTO {to}s_devices_config ({to}_device_id, key, value)"
        " VALUES (9, 'pool', 'local'), (9, 'source', 'data'), (9, 'path', '/data')"
    )
    await machine.host.commit(Transaction((device, keys), topics=(f"{to}s",)))


async def detach(machine: Machine) -> None:
    await machine.execute("DELETE FROM profiles_devices WHERE id = 9", topic="profiles")


async def move(owner: Machine, target: Machine) -> None:
    await owner.instances.moves.move(owner.instances.moves.to_member(1, target.host.member_id()), ignore)


def data_on(machine: Machine) -> VolumeAddress:
    return VolumeAddress("local", "default", "custom", "data", machine.host.member_id())


async def has_data(machine: Machine) -> bool:
    await machine.host.certain()
    member = machine.database.scalar("SELECT node_id FROM storage_volumes WHERE name = 'data'")
    return member == machine.host.member_id() and attached(machine).read_text() == "precious"


async def test_one_that_comes_behind_the_last_difference_ends_the_move(owner, monkeypatch):
    target, hand_over = await launch(owner), Handover.hand_over

    async def late(*given):
        done = await hand_over(*given)
        await attach(owner)
        return done

    monkeypatch.setattr(Handover, "hand_over", late)
    with pytest.raises(MemberError, match="A volume was attached or detached"):
        await move(owner, target)
    assert await has_data(owner)
    assert "c1" in owner.driver.running


async def test_no_snapshot_or_backup_is_accepted_that_would_stay_behind(owner, monkeypatch):
    await attach(owner)
    target, hand_over, answers = await launch(owner), Handover.hand_over, []

    async def late(*given):
        done = await hand_over(*given)
        snapshot = owner.volumes.snapshots.create(data_on(owner), SnapshotsPost(name="s"))
        backup = owner.volumes.backups.create(data_on(owner), BackupsPost(name="b"))
        answers.extend(await asyncio.gather(snapshot, backup, return_exceptions=True))
        return done

    monkeypatch.setattr(Handover, "hand_over", late)
    await move(owner, target)
    assert "busy" in str(answers[0])
    assert "The volume moves to another member" in str(answers[1])
    assert await has_data(target)


async def test_one_that_no_copy_has_stays_with_its_files_after_a_takeover(owner, monkeypatch):
    """Its row stayed on the new member. Deleting that gave the project its room back, and the files stayed for good."""
    target, take, go_on = await launch(owner), Beginnings._take, asyncio.Event()

    async def held(*given):
        await go_on.wait()
        await take(*given)

    monkeypatch.setattr(Beginnings, "_take", held)
    owner.server.cut_off()
    await attach(target)
    await until(lambda: target.instances.moves.is_here(1))
    await detach(target)
    with pytest.raises(ApiError, match="busy"):
        await target.volumes.life.delete(data_on(target))
    go_on.set()
    await until(lambda: "c1" in target.driver.running)
    owner.server.cut_off(False)
    await until(lambda: not owner.volume("c1").exists())
    assert await has_data(owner)


@pytest.mark.parametrize("removed", [False, True])
async def test_who_waits_for_a_volume_that_no_copy_has_begins_when_that_is_detached(owner, monkeypatch, removed):
    """Nobody could change or delete it, for good if its old member never came back."""
    monkeypatch.setattr(recovery, "AGAIN_S", ())
    monkeypatch.setattr(plans_actor, "AGAIN_S", 300.0)
    target = await launch(owner)
    life = target.instances.life
    owner.server.cut_off()
    await attach(target, to="instance")
    await until(lambda: target.database.scalar("SELECT tries FROM plans"))
    if removed:
        await target.execute("UPDATE ha_instances SET came_from = NULL")
    with pytest.raises(ApiError, match="busy") as refusal:
        await life.patch("default", "c1", InstancePatch(config={"limits.cpu": "1"}))
    assert 'before volume "data" was attached; "incus config device remove"' in refusal.value.remedy

    config = dict(life.record("default", "c1").config)
    await life.update("default", "c1", InstancePut(config=config, profiles=["default"]))
    await until(lambda: "c1" in target.driver.running)
    member = target.database.scalar("SELECT node_id FROM storage_volumes WHERE name = 'data'")
    assert member == (None if removed else owner.host.member_id())


async def test_a_move_that_comes_back_says_so_and_brings_back_what_it_took(owner, monkeypatch):
    await attach(owner)
    target, take = await launch(owner), Beginnings._take

    async def only_at_home(self, instance_id):
        if self._host is target.host:
            await detach(target)
            monkeypatch.setattr(takeover, "PATIENCE_MS", 500)
            await until(lambda: not target.instances.moves.is_here(1))
        await take(self, instance_id)

    monkeypatch.setattr(Beginnings, "_take", only_at_home)
    with pytest.raises(MemberError, match=f'could not stay there: it is on "{owner.host.location()}"'):
        await move(owner, target)
    await until(lambda: "c1" in owner.driver.running)
    assert await has_data(owner)


async def test_a_volume_that_stays_with_others_is_not_held_by_a_move(owner, monkeypatch):
    """It may be the operator's, which a tenant only uses."""
    data = {"type": "disk", "path": "/data", "pool": "local", "source": "data", "required": "false"}
    for name in ("c1", "c2"):
        await owner.create(name, devices={"data": data})
    target, bring = await leader_of(owner.everybody), MovePlans._bring
    await target.volumes.life.create("local", "default", VolumesPost(name="data"))

    async def meanwhile(*given):
        await owner.volumes.snapshots.create(data_on(owner), SnapshotsPost(name="s"))
        return await bring(*given)

    monkeypatch.setattr(MovePlans, "_bring", meanwhile)
    await move(owner, target)
    assert owner.volumes.snapshots.names(data_on(owner)) == ["s"]
