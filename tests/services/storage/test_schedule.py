"""Snapshots that come by themselves, and those that go."""

from __future__ import annotations

import asyncio
import os
from datetime import datetime, timedelta

import pytest
from instance_kit import until

from incus_actors.errors import MemberError
from incus_actors.model.instances import InstanceSnapshotPut, InstanceSnapshotsPost, InstanceSource
from incus_actors.model.volumes import BackupsPost, SnapshotPut, SnapshotsPost, VolumesPost
from incus_actors.services.storage.schedule import VolumeSchedule
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import volumes as queries
from incus_actors.tasks import spawn

from .volumes_kit import at

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


async def make(machine, name: str, **config: str) -> None:
    given = {f"snapshots.{key}": value for key, value in config.items()}
    await machine.volumes.life.create("local", "default", VolumesPost(name=name, config=given))


def schedule_at(machine, moment: datetime) -> VolumeSchedule:
    cases = machine.volumes
    return VolumeSchedule(cases.life._tools, cases.snapshots, cases.backups.store, now=lambda: moment)


async def test_a_snapshot_comes_when_it_is_due(machine):
    await make(machine, "daily", schedule="@daily", pattern="auto%d")
    await make(machine, "startup", schedule="@startup")
    await make(machine, "nothing")
    midnight = datetime(2026, 3, 1).astimezone()
    await schedule_at(machine, midnight + timedelta(minutes=1)).tick()
    names = machine.volumes.snapshots.names
    assert names(at("daily")) == []
    await schedule_at(machine, midnight).tick()
    await schedule_at(machine, midnight).tick(starting=True)
    assert names(at("daily")) == ["auto0"]
    assert names(at("startup")) == ["snap0"]
    assert names(at("nothing")) == []


async def test_what_has_expired_goes(machine):
    await make(machine, "v", expiry="1d")
    for name, expires_at in (("old", None), ("kept", "2100-01-01T00:00:00Z"), ("never", "0001-01-01T00:00:00Z")):
        await machine.volumes.snapshots.create(at("v"), SnapshotsPost(name=name, expires_at=expires_at))
    post = BackupsPost(expires_at="2026-12-01T00:00:00Z")
    machine.volumes.backups.check_new(at("v"), post)
    await machine.volumes.backups.create(at("v"), post)
    await schedule_at(machine, datetime.now().astimezone()).tick()
    assert machine.volumes.snapshots.names(at("v")) == ["old", "kept", "never"]
    await schedule_at(machine, datetime(2099, 1, 1).astimezone()).tick()
    assert machine.volumes.snapshots.names(at("v")) == ["kept", "never"]
    assert machine.volumes.backups.all_of(at("v")) == []
    assert list((machine.server.directory / "backups/custom").iterdir()) == []


@pytest.mark.parametrize("kind", ["volume", "instance"])
async def test_a_snapshot_stays_whose_time_was_extended_while_the_schedule_was_busy(machine, kind):
    """It looks at all at once, and then may work for hours."""
    past, later = "2020-01-01T00:00:00Z", "2100-01-01T00:00:00Z"
    if kind == "volume":
        await make(machine, "v")
        snapshots, (row,) = machine.volumes.snapshots, queries.volumes(machine.database, type_="custom")
        await snapshots.create(at("v"), SnapshotsPost(name="s", expires_at=past))
        kept = schedule_at(machine, datetime.now().astimezone())._kept(row, machine.volumes.tools.snapshots(row))
        await snapshots.update(at("v"), "s", SnapshotPut(expires_at=later))
        await kept.snapshots[0][2]()
        assert snapshots.names(at("v")) == ["s"]
        return
    await machine.create("c1", source=InstanceSource(type="none"))
    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s", expires_at=past))
    (kept,) = machine.instances.snapshots.kept()
    await machine.instances.snapshots.update("default", "c1", "s", InstanceSnapshotPut(expires_at=later))
    await kept.snapshots[0][2]()
    assert machine.instances.snapshots.all_of("default", "c1")


async def test_one_that_fails_keeps_no_other_from_its_turn(machine, monkeypatch, caplog):
    for name in ("a", "b"):
        await make(machine, name, schedule="* * * * *")
    real = machine.storage.create_snapshot

    async def broken(volume, snapshot):
        if volume.name == "a":
            raise MemberError("No space left on device")
        await real(volume, snapshot)

    monkeypatch.setattr(machine.storage, "create_snapshot", broken)
    await schedule_at(machine, datetime(2026, 3, 1).astimezone()).tick()
    assert machine.volumes.snapshots.names(at("a")) == []
    assert machine.volumes.snapshots.names(at("b")) == ["snap0"]
    assert "no scheduled snapshot of volume a" in caplog.text


async def test_no_name_and_no_expiry_of_a_tenant_ends_the_schedule(machine):
    for name in ("a", "b"):
        await make(machine, name, schedule="* * * * *", expiry="99999999y")
    await machine.volumes.snapshots.create(at("a"), SnapshotsPost(name="snap\u00b2"))  # a digit, and no number
    await schedule_at(machine, datetime(2026, 3, 1).astimezone()).tick()
    assert machine.volumes.snapshots.names(at("a")) == ["snap\u00b2", "snap0"]
    assert machine.volumes.snapshots.names(at("b")) == ["snap0"]


async def test_a_project_whose_snapshots_take_hours_holds_up_no_other(machine, monkeypatch):
    await machine.execute("INSERT INTO projects (id, name) VALUES (9, 'slow')", topic="projects")
    own = "INSERT INTO projects_config (project_id, key, value) VALUES (9, 'features.storage.volumes', 'true')"
    await machine.execute(own, topic="projects")
    every = {"snapshots.schedule": "* * * * *"}
    await machine.volumes.life.create("local", "slow", VolumesPost(name="big", config=every))
    await make(machine, "small", schedule="* * * * *")
    real, go_on = machine.storage.create_snapshot, asyncio.Event()

    async def slow(volume, snapshot):
        if volume.name == "big":
            await go_on.wait()
        await real(volume, snapshot)

    monkeypatch.setattr(machine.storage, "create_snapshot", slow)
    schedule = schedule_at(machine, datetime(2026, 3, 1).astimezone())
    minutes = []
    for number in (1, 2):
        minutes.append(spawn(schedule.tick(), name="a minute"))
        await until(lambda count=number: len(machine.volumes.snapshots.names(at("small"))) == count)
        await until(lambda: schedule._busy == {"slow"})
    go_on.set()
    await asyncio.gather(*minutes)
    assert len(machine.volumes.snapshots.names(VolumeAddress("local", "slow", "custom", "big"))) == 1


async def test_the_daemon_begins_with_what_is_wanted_at_the_start(machine):
    await make(machine, "startup", schedule="@startup")
    machine.volumes.schedule.start()
    await until(lambda: machine.volumes.snapshots.names(at("startup")) == ["snap0"])
    machine.volumes.schedule.stop()


async def test_a_warning_names_missed_snapshots_until_they_are_taken_or_not_wanted(machine):
    def warned() -> list[tuple[str, int]]:
        return [
            tuple(row) for row in machine.database.query("SELECT last_message, count FROM warnings WHERE status = 1")
        ]

    for name in ("a", "b"):
        await make(machine, name, schedule="* * * * *", pattern="no/name")
    schedule = schedule_at(machine, datetime(2026, 3, 1).astimezone())
    await schedule.tick()
    await schedule.tick()
    why = 'in storage pool local of project "default": Storage name cannot contain "/"'
    assert warned() == [(f"volume a {why} (and 1 more)", 1)]
    await machine.volumes.life.delete(at("a"))
    await schedule.tick()
    assert warned() == [(f"volume b {why}", 2)]
    await machine.execute("DELETE FROM storage_volumes_config WHERE key = 'snapshots.pattern'")
    await schedule.tick()
    assert (warned(), machine.volumes.snapshots.names(at("b"))) == ([], ["snap0"])
