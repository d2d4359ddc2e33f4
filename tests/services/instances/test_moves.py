"""Instances that change their place, running or not: real files, rows, streams and plans of two members."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil

import msgspec
import pytest
from files_kit import check_strange_files, strange_files
from instance_kit import ignore, machines, served, until

from incus_actors.actors.host import INSTANCES_PATH
from incus_actors.actors.instances import departures
from incus_actors.actors.instances.messages import ActorFor, Rename
from incus_actors.drivers import disk_room
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.storage.tar_parts import small_file
from incus_actors.errors import ApiError, NotFoundError
from incus_actors.model.instances import InstancePost, InstanceSnapshotsPost, InstanceSource
from incus_actors.state.queries import plans as plan_queries
from incus_actors.tasks import spawn

from .moves_kit import ONE, content, kept_files, location, settled

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


async def backup(api):
    async with api.session.get(f"{ONE}/backups/kept/export") as response:
        assert response.status == 200
        return await response.read()


def no_room(directory):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(directory))


async def test_a_stopped_instance_goes_with_everything_and_leaves_nothing(pair):
    first, second = pair
    await first.create("c1")
    strange_files(first.volume("c1") / "rootfs")
    before = first.config("c1")
    async with served(first) as api:
        assert (await api("POST", f"{ONE}/snapshots", {"name": "s1"}))[0] == 200
        assert (await api("POST", f"{ONE}/backups", {"name": "kept", "compression_algorithm": "none"}))[0] == 200
        archive = await backup(api)
        content(first).write_text("later")
        status, operation = await api("POST", f"{ONE}?target=node2", {"name": "c1", "migration": True, "live": True})
        assert (status, operation["description"]) == (200, "Migrating instance"), operation
        assert operation["metadata"]["fs_progress"].startswith("c1: ")
        assert first.actions[-1] == "instance-migrated"
        assert await api("POST", f"{ONE}?target=node2", {"migration": True}) != (202, None)
    await settled(first, second)
    assert location(first) == 2
    check_strange_files(second.volume("c1") / "rootfs")
    assert content(second).read_text() == "later"
    assert second.config("c1") == before
    assert not first.volume("c1").exists()
    assert not (first.volume("c1").parent.parent / "containers-snapshots/c1").exists()
    assert (kept_files(first), kept_files(second)) == ([], ["kept"])
    async with served(second) as api:
        assert await backup(api) == archive
        assert (await api("PUT", ONE, {"restore": "s1"}))[0] == 200
    assert content(second).read_text() == "x"


async def test_a_running_instance_stops_only_for_the_last_difference(pair):
    first, second = pair
    await first.create("c1", start=True)
    rootfs = first.volume("c1") / "rootfs"
    (rootfs / "doomed").write_text("x")
    os.link(rootfs / "doomed", rootfs / "linked")
    stopping = asyncio.Event()
    first.driver.hold["stop"] = stopping
    async with served(first) as api:
        moving = asyncio.create_task(api("POST", f"{ONE}?target=node2", {"migration": True}))  # noqa: TID251
        await until(lambda: "stop c1" in first.driver.calls)
        # Nearly everything is there by now. What it writes while it ends must come, too.
        (rootfs / "doomed").unlink()
        (rootfs / "last words").write_text("bye")
        content(first).write_text("changed")
        for body in ({"action": "stop"}, {"action": "restart"}):
            assert (await api("PUT", f"{ONE}/state", body))[1][
                "err"
            ] == 'Instance is busy running a "migrate" operation'
        stopping.set()
        status, operation = await moving
        assert status == 200, operation
    assert first.driver.running == {}
    assert second.driver.running == {"c1": RunStatus.RUNNING}
    new = second.volume("c1") / "rootfs"
    assert (new / "last words").read_text() == "bye"
    assert content(second).read_text() == "changed"
    assert sorted(path.name for path in new.iterdir()) == ["etc", "last words", "linked"]
    assert (new / "linked").read_text() == "x"


@pytest.mark.parametrize(("short_s", "passes"), [(0.0, departures.PASSES_MAX), (3600.0, 1)])
async def test_it_stops_when_the_new_place_has_all_until_then(pair, monkeypatch, short_s, passes):
    """However far behind that is; and each pass is as long as the one before has left something to do."""
    first, second = pair
    monkeypatch.setattr(departures, "SHORT_S", short_s)
    monkeypatch.setattr(departures, "LITTLE_BYTES", 0)
    take_in, take_changes, order = second.storage.take_in, second.storage.take_changes, first.driver.calls

    async def whole(*arguments):
        await take_in(*arguments)
        order.append("taken")

    async def changes(*arguments):
        await take_changes(*arguments)
        order.append("taken")

    monkeypatch.setattr(second.storage, "take_in", whole)
    monkeypatch.setattr(second.storage, "take_changes", changes)
    await first.create("c1", start=True)
    order.clear()
    moves = first.instances.moves
    await moves.move(moves.to_member(1, 2), ignore)
    assert order[: passes + 2] == [*(["taken"] * passes), "stop c1", "taken"]
    assert second.driver.running == {"c1": RunStatus.RUNNING}


async def test_passes_that_do_not_fit_together_are_followed_by_all_of_the_stopped_instance(pair, monkeypatch):
    first, second = pair
    await first.create("c1", start=True)
    changes_of, passes = departures.changes_of, []

    async def torn(path, notes, *, still):
        passes.append(still)
        if not still:  # it was a file when it was read, and a directory again for what is in it
            yield small_file("./rootfs/d", b"") + small_file("./rootfs/d/f", b"") + bytes(1024)
            return
        async for chunk in changes_of(path, notes, still=still):
            yield chunk

    monkeypatch.setattr(departures, "changes_of", torn)
    moves = first.instances.moves
    await moves.move(moves.to_member(1, 2), ignore)
    await settled(first, second)
    assert (passes, first.driver.running, second.driver.running) == ([False, True], {}, {"c1": RunStatus.RUNNING})
    assert [path.name for path in (second.volume("c1") / "rootfs").iterdir()] == ["etc"]
    assert content(second).read_text() == "x"


async def test_in_a_pool_that_members_share_only_the_rows_change(pair, monkeypatch):
    first, second = pair
    pool = second.volume("c1").parent.parent
    shutil.rmtree(pool)
    pool.symlink_to(first.volume("c1").parent.parent)
    shared = "INSERT INTO storage_pools_config (storage_pool_id, key, value) VALUES (1, 'user.actors.shared', 'true')"
    await first.execute(shared, topic="storage")
    await first.create("c1", start=True)
    async with served(first) as api:
        assert (await api("POST", f"{ONE}/snapshots", {"name": "s1"}))[0] == 200
        assert (await api("POST", f"{ONE}/backups", {"name": "kept", "compression_algorithm": "none"}))[0] == 200
        archive = await backup(api)
        (next((first.server.directory / "backups/custom").iterdir()) / "other.new").write_text("is being written")
        with monkeypatch.context() as full:
            full.setattr(disk_room, "check_room", no_room)
            status, operation = await api("POST", f"{ONE}?target=node2", {"migration": True})
            assert (status, operation["err"]) == (400, "Failed to take backups in: No space left on device")
        assert (kept_files(second), first.driver.running) == ([], {"c1": RunStatus.RUNNING})
        status, operation = await api("POST", f"{ONE}?target=node2", {"migration": True})
        assert status == 200, operation
    await settled(first, second)
    assert (kept_files(first), kept_files(second)) == ([], ["kept"])
    assert (location(first), first.driver.running, second.driver.running) == (2, {}, {"c1": RunStatus.RUNNING})
    assert content(first).read_text() == "x", "the old place removes nothing"
    async with served(second) as api:
        assert await backup(api) == archive
        assert (await api("GET", f"{ONE}/snapshots"))[1] == ["/1.0/instances/c1/snapshots/s1"]


@pytest.mark.parametrize(
    ("failure", "told"),
    [(DriverError("no cgroup"), "no cgroup"), (ValueError(), 'Failed to start instance "c1": ValueError()')],
)
async def test_a_start_that_fails_there_is_told_and_the_instance_is_there(pair, failure, told):
    first, second = pair
    await first.create("c1", start=True)
    second.driver.fail["start"] = failure
    async with served(first) as api:
        status, operation = await api("POST", f"{ONE}?target=node2", {"migration": True})
    assert (status, operation["err"]) == (400, f"The instance has moved, but doesn't run: {told}")
    assert location(first) == 2
    await settled(first, second)


async def test_a_target_that_cannot_have_it_changes_nothing(pair):
    first, second = pair
    await first.create("c1", start=True)
    await first.execute("DELETE FROM storage_pools_nodes WHERE node_id = 2", topic="storage")
    async with served(first) as api:
        status, operation = await api("POST", f"{ONE}?target=node2", {"migration": True})
        assert (status, operation["err"]) == (400, "Storage pool not found")
        assert await api("POST", f"{ONE}?target=node1", {"migration": True}) == (
            400,
            "Requested target server is the same as current server",
        )
        assert (await api("POST", f"{ONE}?target=nope", {"migration": True}))[0] == 404
    assert first.driver.running == {"c1": RunStatus.RUNNING}
    assert not second.volume("c1").exists()


async def test_its_old_name_is_free_at_once(pair, monkeypatch):
    """Also while its old volume is still being removed, or could not be yet."""
    first, second = pair
    await first.create("c1")
    await first.create("c2")
    delete = first.storage.delete_volume

    async def busy(_volume):
        raise DriverError("Device or resource busy")

    monkeypatch.setattr(first.storage, "delete_volume", busy)
    moves = first.instances.moves
    for name in ("c1", "c2"):
        post = InstancePost(name=f"{name}-there", migration=True)
        await moves.move(await moves.check("default", name, post, "node2"), ignore)
    await until(lambda: [plan.tries for plan in plan_queries.plans(first.database)] == [1, 1])
    monkeypatch.setattr(first.storage, "delete_volume", delete)
    await first.create("c1")
    await first.instances.life.rename("default", "c1", "c2")
    assert content(first, "c2").read_text() == "x"
    await settled(first, second)


async def test_there_and_back_again_many_at_once(pair):
    first, second = pair
    names = [f"c{number}" for number in range(4)]
    for name in names:
        await first.create(name, start=True)
    for old, new in ((first, second), (second, first)):
        await old.server.consensus.read_barrier()
        moves = old.instances.moves
        rows = old.database.query("SELECT id FROM instances ORDER BY id")
        await asyncio.gather(*(moves.move(moves.to_member(row[0], new.host.member_id()), ignore) for row in rows))
        assert sorted(new.driver.running) == names
        assert old.driver.running == {}
    await settled(first, second)
    assert not any(second.volume(name).exists() for name in names)


async def test_to_another_pool_and_project_of_the_same_member(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create("c1", start=True)
        await machine.add_pool("fast")
        await machine.execute("INSERT INTO projects (name, description) VALUES ('p', '')", topic="projects")
        limit = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'limits.disk.pool.fast', '0')"
        await machine.execute(limit, topic="projects")
        async with served(machine) as api:
            assert (await api("POST", f"{ONE}/backups", {"name": "kept", "compression_algorithm": "none"}))[0] == 200
            here = {"name": "c2", "migration": True, "pool": "local"}
            assert await api("POST", ONE, here) == (400, "Requested storage pool is the same as current pool")
            to_fast = {"name": "c1", "migration": True, "pool": "fast"}
            status, text = await api("POST", ONE, to_fast)
            assert (status, text[:40]) == (
                500,
                "Failed checking if instance update allow",
            )  # it has nothing in that pool
            await machine.execute("DELETE FROM projects_config WHERE key = 'limits.disk.pool.fast'", topic="projects")
            status, operation = await api("POST", ONE, to_fast)
            assert status == 200, operation
            assert machine.driver.running == {"c1": RunStatus.RUNNING}
            assert (machine.volume("c1").parent.parent.parent / "fast/containers/c1/rootfs/etc/content").exists()
            assert [one["name"] for one in (await api("GET", f"{ONE}/backups?recursion=1"))[1]] == ["kept"]
            async with api.session.get(f"{ONE}/backups/kept/export") as response:
                assert len(await response.read()) > 100
            assert not machine.volume("c1").exists()
            _, shown = await api("GET", ONE)
            assert shown["expanded_devices"]["root"]["pool"] == "fast"
            status, operation = await api("POST", ONE, {"name": "c9", "migration": True, "project": "p"})
            assert status == 200, operation
            assert machine.driver.running == {"p_c9": RunStatus.RUNNING}
            assert (await api("GET", "/1.0/instances/c9?project=p"))[1]["project"] == "p"
            assert (await api("GET", ONE))[0] == 404
        await settled(machine)


async def test_what_stands_still_and_stays_in_its_pool_is_cloned(tmp_path, monkeypatch):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create("c1")
        await machine.execute("INSERT INTO projects (name, description) VALUES ('p', '')", topic="projects")
        monkeypatch.setattr(machine.storage, "caches_images", True)
        async with served(machine) as api:
            await api("POST", f"{ONE}/snapshots", {"name": "s0"})
            content(machine).write_text("later")
            status, operation = await api("POST", ONE, {"migration": True, "project": "p"})
            assert (status, "fs_progress" in (operation["metadata"] or {})) == (200, False), "nothing was sent"
            assert content(machine, "p_c1").read_text() == "later"
            assert (await api("PUT", f"{ONE}?project=p", {"restore": "s0"}))[0] == 200
            assert content(machine, "p_c1").read_text() == "x"
        await settled(machine)
        assert not machine.volume("c1").exists()


async def test_a_start_that_is_under_way_is_part_of_the_move(pair):
    first, second = pair
    await first.create("c1")
    starting = first.driver.hold["start"] = asyncio.Event()
    async with served(first) as api:
        start = spawn(api("PUT", f"{ONE}/state", {"action": "start"}), name="start")
        await until(lambda: "start c1" in first.driver.calls)
        moving = spawn(api("POST", f"{ONE}?target=node2", {"migration": True}), name="move")
        await until(lambda: plan_queries.plans(first.database) != [])
        await asyncio.wait({moving}, timeout=1)  # far longer than such a move takes
        starting.set()
        assert (await start)[0] == 200
        assert (await moving)[0] == 200
    assert first.driver.running == {}
    assert second.driver.running == {"c1": RunStatus.RUNNING}


async def test_one_that_ends_by_itself_on_its_way_is_started_again_only_there(pair):
    first, second = pair
    await first.create("c1", start=True, config={"boot.autorestart": "true"})
    cleaning = first.driver.hold["kill"] = asyncio.Event()
    stopping = first.driver.hold["stop"] = asyncio.Event()
    async with served(first) as api:
        moving = spawn(api("POST", f"{ONE}?target=node2", {"migration": True}), name="move")
        await until(lambda: plan_queries.plans(first.database) != [])
        await until(lambda: any((first.server.directory / "instances/c1").glob("moving/*")))
        first.driver.die("c1")
        cleaning.set()
        stopping.set()
        status, operation = await moving
        assert status == 200, operation
    assert first.driver.calls.count("start c1") == 1
    assert first.driver.running == {}
    assert second.driver.running == {"c1": RunStatus.RUNNING}


async def test_no_instance_leaves_a_half_made_snapshot_behind(pair, monkeypatch):
    first, _ = pair
    await first.create("c1")
    reached, go_on = asyncio.Event(), asyncio.Event()
    create = first.storage.create_snapshot

    async def slow(*arguments):
        reached.set()
        await go_on.wait()
        await create(*arguments)

    monkeypatch.setattr(first.storage, "create_snapshot", slow)
    async with served(first) as api:
        making = spawn(api("POST", f"{ONE}/snapshots", {"name": "s1"}), name="snapshot")
        await reached.wait()
        status, operation = await api("POST", f"{ONE}?target=node2", {"migration": True})
        assert (status, operation["err"]) == (400, "Instance is busy running another operation")
        go_on.set()
        assert (await making)[0] == 200
        assert (await api("POST", f"{ONE}?target=node2", {"migration": True}))[0] == 200


async def test_files_that_no_row_knows_at_the_new_place_stay(pair):
    first, second = pair
    await first.create("c1")
    kept = second.volume("c1") / "rootfs/precious"
    kept.parent.mkdir(parents=True)
    kept.write_text("x")
    async with served(first) as api:
        status, operation = await api("POST", f"{ONE}?target=node2", {"migration": True})
    remedy = "try again; if it stays so, the database doesn't know these files: move them away"
    assert (status, operation["err"]) == (400, f'Volume "c1" already exists in storage pool "local" ({remedy})')
    assert (kept.read_text(), location(first)) == ("x", 1)


async def test_a_rename_into_a_name_that_was_taken_meanwhile_leaves_both_as_they_were(pair):
    first, _ = pair
    await first.create("c1")
    await first.create("c2", source=InstanceSource(type="image", alias="tiny"))
    (first.volume("c2") / "rootfs/etc/content").write_text("theirs")
    actor = await first.server.actors.ref(INSTANCES_PATH).ask(ActorFor(1), deadline_s=10)
    with pytest.raises(ApiError):
        await actor.ask(Rename("c2"), deadline_s=10)  # as if c2 had come behind the check
    assert (content(first).read_text(), content(first, "c2").read_text()) == ("x", "theirs")
    await settled(first)


async def test_what_it_is_to_become_is_added_to_what_it_is_by_then(pair):
    """A key that was accepted between the check of a move and its beginning was lost; `config` in small letters was ignored."""
    first, second = pair
    await first.create("c1")
    post = msgspec.json.decode(b'{"migration": true, "config": {"user.moved": "1"}}', type=InstancePost)
    move = await first.instances.moves.check("default", "c1", post, "node2")
    async with served(first) as api:
        assert (await api("PATCH", ONE, {"config": {"user.between": "1"}}))[0] == 200
    await first.instances.moves.move(move, ignore)
    await settled(first, second)
    assert {"user.moved", "user.between"} <= second.config("c1").keys()


async def test_nothing_lands_on_a_member_that_was_evacuated_meanwhile(pair):
    first, second = pair
    await first.create("c1", start=True)
    move = await first.instances.moves.check("default", "c1", InstancePost(migration=True), "node2")
    await first.execute("UPDATE nodes SET state = 2 WHERE id = 2", topic="members")
    with pytest.raises(ApiError, match="placement"):
        await first.instances.moves.move(move, ignore)
    await settled(first, second)
    assert (location(first), list(first.driver.running)) == (1, ["c1"])


async def test_a_snapshot_that_expires_is_left_to_the_member_that_has_it_by_then(pair):
    """The schedule had listed it, and came to it after the move: that removal never ended."""
    first, second = pair
    await first.create("c1")
    await first.instances.snapshots.create(
        "default", "c1", InstanceSnapshotsPost(name="s", expires_at="2001-01-01T00:00:00Z")
    )
    ((_, _, expire),) = next(first.instances.snapshots.kept()).snapshots
    moves = first.instances.moves
    await moves.move(await moves.check("default", "c1", InstancePost(migration=True), "node2"), ignore)
    await settled(first, second)
    with pytest.raises(NotFoundError):
        await expire()
    assert plan_queries.plans(first.database) == []
    await second.instances.life.delete("default", "c1")


async def test_a_project_that_has_too_much_in_the_database_changes_pools_and_nothing_else(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_pool("fast")
        await machine.create("c1", source=InstanceSource(type="none"), config={"user.a": "x" * 1000})
        await machine.execute("UPDATE projects_usage SET room = 100")
        async with served(machine) as api:
            move = {"name": "c1", "migration": True, "pool": "fast"}
            _, operation = await api("POST", ONE, {**move, "Config": {"user.b": "more"}})
            assert operation["err"].startswith("Reached maximum")
            status, operation = await api("POST", ONE, move)
            assert status == 200, operation
        assert machine.instances.life.record("default", "c1").devices["root"]["pool"] == "fast"
