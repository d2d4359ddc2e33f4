"""Moves that are cancelled, or whose members die, or whose answers are lost: the instance is at exactly one place."""

from __future__ import annotations

import asyncio
import os
from unittest import mock

import pytest
from instance_kit import ignore, served, until

from incus_actors.actors.instances import nics
from incus_actors.actors.instances.arrivals import ArrivalsActor
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.storage import backup_files
from incus_actors.errors import ApiError, BadRequestError, OutcomeUnknownError, UnavailableError
from incus_actors.model.instances import InstancePost
from incus_actors.model.volumes import BackupsPost
from incus_actors.state.queries import leases
from incus_actors.tasks import spawn

from .moves_kit import ONE, kept_files, location, settled

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.mark.parametrize("moment", ["while it is copied", "while it stops", "when the new place has all"])
async def test_the_old_member_dies_in_the_middle(pair, moment, monkeypatch):
    first, second = pair
    await first.create("c1", start=True)
    reached, never = asyncio.Event(), asyncio.Event()

    async def halt(*_args, **_rest):
        reached.set()
        await never.wait()

    if moment == "while it is copied":
        monkeypatch.setattr(first.storage, "readable", lambda *_: _Halting(halt))
    elif moment == "while it stops":
        first.driver.hold["stop"] = never
    else:
        monkeypatch.setattr("incus_actors.actors.instances.moves.queries.project_id", lambda *_: _die(reached))
    moves = first.instances.moves
    moving = asyncio.create_task(moves.move(moves.to_member(1, 2), ignore))  # noqa: TID251
    if moment == "while it stops":
        await until(lambda: "stop c1" in first.driver.calls)
    else:
        await reached.wait()
    await first.stop()
    with pytest.raises(ApiError):
        await moving
    monkeypatch.undo()
    first.driver.hold.clear()
    first.host.incarnation = "next"
    await first.start()
    await settled(first, second)
    await until(lambda: first.driver.running == {"c1": RunStatus.RUNNING})
    if moment == "while it stops":
        assert first.driver.calls.count("start c1") == 2, "its init had been told to end, and would have, for good"
    assert location(first) == 1
    assert second.driver.running == {}
    await until(lambda: not second.volume("c1").exists())
    assert first.database.scalar("SELECT COUNT(*) FROM storage_volumes") == 1
    await moves.move(moves.to_member(1, 2), ignore)  # and again
    assert second.driver.running == {"c1": RunStatus.RUNNING}


class _Halting:
    def __init__(self, halt):
        self.halt = halt

    async def __aenter__(self):
        await self.halt()

    async def __aexit__(self, *_):
        return None


def _die(reached):
    reached.set()
    raise DriverError("the member dies here")


async def test_one_that_is_cancelled_stays_and_leaves_nothing_there(pair):
    first, second = pair
    await first.create("c1", start=True)
    stopping = first.driver.hold["stop"] = asyncio.Event()
    moves = first.instances.moves
    moving = asyncio.create_task(moves.move(moves.to_member(1, 2), ignore))  # noqa: TID251
    await until(lambda: "stop c1" in first.driver.calls)
    moving.cancel()
    stopping.set()
    with pytest.raises(asyncio.CancelledError):
        await moving
    assert (location(first), first.driver.running) == (1, {"c1": RunStatus.RUNNING})
    await settled(first, second)
    assert not second.volume("c1").exists()


async def test_one_that_has_failed_can_be_tried_again_at_once(pair, monkeypatch):
    first, second = pair
    await first.create("c1")
    delete = second.storage.delete_volume

    async def slowly(*arguments, **options):
        await asyncio.sleep(0.3)
        await delete(*arguments, **options)

    moves = first.instances.moves
    monkeypatch.setattr(second.storage, "delete_volume", slowly)
    with mock.patch.object(ArrivalsActor, "_fill", side_effect=UnavailableError("no")), pytest.raises(ApiError):
        await moves.move(moves.to_member(1, 2), ignore)
    await moves.move(moves.to_member(1, 2), ignore)
    assert location(first) == 2


async def test_nothing_is_accepted_for_files_that_have_been_read_already(pair, monkeypatch):
    """What was pushed into a stopped instance while it moved was left behind."""
    first, second = pair
    await first.create("c1")
    reached, go_on = asyncio.Event(), asyncio.Event()

    async def held(*arguments):
        reached.set()
        await go_on.wait()
        return await take_in(*arguments)

    take_in = ArrivalsActor._take_in
    monkeypatch.setattr(ArrivalsActor, "_take_in", held)
    moves = first.instances.moves
    async with served(first) as api, first.instances.access.files("default", "c1", "sftp") as session:
        await session.ask()
        moving = spawn(moves.move(moves.to_member(1, 2), ignore), name="move")
        await reached.wait()
        assert await asyncio.wait_for(session.reader.read(), 30) == b"", "who was at its files is there no more"
        for path in ("files?path=/etc/new", "metadata/templates?path=new"):
            status, text = await api("POST", f"{ONE}/{path}", b"late")
            assert (status, 'busy running a "migrate" operation' in str(text)) == (400, True)
        assert (await api("GET", f"{ONE}/files?path=/taken/away"))[0] == 400, "nobody knows whether that is missing"
        go_on.set()
        await moving
    await settled(first, second)


async def test_one_that_only_starts_at_its_new_place_can_not_be_cancelled(pair):
    first, second = pair
    await first.create("c1", start=True)
    starting = second.driver.hold["start"] = asyncio.Event()
    async with served(first) as api:
        async with api.session.post(f"{ONE}?target=node2", json={"migration": True}) as response:
            operation = (await response.json())["metadata"]["id"]
        await until(lambda: "start c1" in second.driver.calls)
        assert (await api("DELETE", f"/1.0/operations/{operation}"))[0] == 400
        starting.set()
        assert (await api.end_of(operation))[0] == 200
    assert second.driver.running == {"c1": RunStatus.RUNNING}


async def test_one_that_is_cancelled_while_its_backups_travel_leaves_nothing_there(pair, monkeypatch):
    first, second = pair
    await first.create("c1")
    async with served(first) as api:
        assert (await api("POST", f"{ONE}/backups", {"name": "kept", "compression_algorithm": "none"}))[0] == 200
    sending = asyncio.Event()

    async def endless(_path):
        yield b"x"
        sending.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(backup_files, "plain_file", endless)
    moves = first.instances.moves
    moving = spawn(moves.move(moves.to_member(1, 2), ignore), name="move")
    await sending.wait()
    moving.cancel()
    await asyncio.wait({moving})
    await settled(first, second)
    assert (location(first), kept_files(first), kept_files(second)) == (1, ["kept"], [])


async def test_the_new_member_dies_in_the_middle(pair):
    first, second = pair
    await first.create("c1", start=True)
    first.driver.hold["stop"] = held = asyncio.Event()
    moves = first.instances.moves
    moving = asyncio.create_task(moves.move(moves.to_member(1, 2), ignore))  # noqa: TID251
    await until(lambda: "stop c1" in first.driver.calls)
    await second.stop()
    held.set()
    with pytest.raises(ApiError):
        await moving
    await until(lambda: first.driver.running == {"c1": RunStatus.RUNNING})
    second.host.incarnation = "next"
    await second.start()
    await settled(first, second)
    assert location(first) == 1
    assert not second.volume("c1").exists()


async def test_the_new_member_dies_before_the_start_and_starts_it_in_its_next_life(pair):
    first, second = pair
    await first.create("c1", start=True)
    second.driver.hold["start"] = asyncio.Event()
    moves = first.instances.moves
    moving = asyncio.create_task(moves.move(moves.to_member(1, 2), ignore))  # noqa: TID251
    await until(lambda: "start c1" in second.driver.calls)
    await second.stop()
    with pytest.raises(ApiError):
        await moving
    second.driver.hold.clear()
    second.host.incarnation = "next"
    await second.start()
    await settled(first, second)
    assert second.driver.running == {"c1": RunStatus.RUNNING}
    assert location(first) == 2


async def test_a_lost_answer_to_the_change_of_places_is_no_failure(pair, monkeypatch):
    first, second = pair
    await first.create("c1", start=True)
    (first.server.directory / "logs/c1").mkdir(parents=True, exist_ok=True)
    commit, lost = first.host.commit, []

    async def forgetful(transaction, **rest):
        outcome = await commit(transaction, **rest)
        if any("UPDATE instances SET node_id" in statement.sql for statement in transaction.statements):
            lost.append(outcome)
            raise OutcomeUnknownError("no answer in time")
        return outcome

    monkeypatch.setattr(first.host, "commit", forgetful)
    moves = first.instances.moves
    await moves.move(moves.to_member(1, 2), ignore)
    assert len(lost) == 1
    assert (location(first), second.driver.running) == (2, {"c1": RunStatus.RUNNING})
    await settled(first, second)
    assert "delete c1" in first.driver.calls  # its directories, by the plan that removes the volume


async def test_a_server_that_is_away_hears_of_a_move_to_another_name(pair):
    """It had the instance before a takeover, and kept its old volume for ever."""
    first, _ = pair
    await first.create("c1")
    await first.execute("INSERT INTO ha_instances (instance_id, epoch) VALUES (1, 1)")
    await first.execute("INSERT OR REPLACE INTO ha_members (node_id, token, longest_ms, lost) VALUES (2, '', 1, 1)")
    await first.add_pool("other")
    moves = first.instances.moves
    await moves.move(
        await moves.check("default", "c1", InstancePost(name="c2", pool="other", migration=True), ""), ignore
    )
    assert list(leases.left_behind(first.database, first.host.pool("local").id, 2).values()) == [("default", "c1")]


async def test_backups_follow_an_instance_that_was_taken_over_when_their_server_is_back(pair):
    """It removed them, and they stayed in the list."""
    first, second = pair
    await first.create("c1")
    await first.instances.backups.create("default", "c1", BackupsPost(name="old", compression_algorithm="none"))
    archive = first.instances.backups.file("default", "c1", "old").read_bytes()
    first.volume("c1").rename(second.volume("c1"))
    await second.execute("UPDATE storage_volumes SET node_id = 2")
    await second.execute("UPDATE instances SET node_id = 2")
    await second.execute("INSERT OR REPLACE INTO ha_members (node_id, token, longest_ms, lost) VALUES (1, '', 1, 1)")
    await second.instances.backups.create("default", "c1", BackupsPost(name="new", compression_algorithm="none"))
    await second.volumes.backups.store.reconcile()
    await first.host.certain()
    first.volumes.schedule.start()
    await until(lambda: not kept_files(first))
    first.volumes.schedule.stop()
    assert second.instances.backups.file("default", "c1", "old").read_bytes() == archive
    assert sorted(kept_files(second)) == ["new", "old"]


async def test_the_backup_of_what_was_deleted_elsewhere_goes_without_a_restart(pair):
    first, _ = pair
    await first.create("c1")
    await first.instances.backups.create("default", "c1", BackupsPost(name="own", compression_algorithm="none"))
    left = first.server.directory / "backups/custom/987"
    left.mkdir()
    (left / "old").touch()
    await first.volumes.schedule.tick()
    await until(lambda: not left.exists())
    assert kept_files(first) == ["own"]


async def test_a_server_that_is_cut_off_writes_no_more_into_what_others_take_over(pair, monkeypatch):
    """Its instance was frozen, but a session at the files went on, and so did an upload."""
    first, _ = pair
    monkeypatch.setattr("incus_actors.services.instances.access.CONTACT_EVERY_S", 0.01, raising=False)
    await first.create("c1")
    await first.execute("INSERT INTO ha_copies (instance_id, node_id, state, since) VALUES (1, 2, 'current', '')")
    async with first.instances.access.files("default", "c1", "sftp") as session:
        await session.ask()
        with monkeypatch.context() as cut:
            cut.setattr(first.server.consensus, "read_barrier", mock.AsyncMock(side_effect=UnavailableError("Cut")))
            assert await asyncio.wait_for(session.reader.read(), 5) == b""
            with pytest.raises(UnavailableError):
                await first.instances.metadata.put_template(("default", "c1"), "late", b"")


async def test_a_profile_that_breaks_behind_its_start_holds_up_no_move(pair, monkeypatch):
    first, second = pair
    await first.create("c1", start=True)
    spec = second.host.spec

    def breaks(record):
        if "c1" in second.driver.running:
            raise BadRequestError("Failed loading custom volume")
        return spec(record)

    monkeypatch.setattr(second.host, "spec", breaks)
    monkeypatch.setattr(nics, "_nics", lambda _record: {"eth0": {}} if "c1" in second.driver.running else {})
    moves = first.instances.moves
    await moves.move(moves.to_member(1, 2), ignore)
    await settled(first, second)
    assert second.driver.running == {"c1": RunStatus.RUNNING}
