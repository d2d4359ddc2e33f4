"""Copies of instances, within a member and between two, through the REST API: real files, rows and streams."""

from __future__ import annotations

import os
from unittest.mock import AsyncMock

import pytest
from files_kit import check_strange_files, strange_files
from instance_kit import machines, served, until

from incus_actors.actors.instances import snapshot_plans
from incus_actors.drivers import rsync
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.model.instances import InstanceSnapshotsPost
from incus_actors.state.queries import plans as plan_queries

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

ALL = "/1.0/instances"


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await one.add_image()
        await one.create("c1", config={"user.color": "red"})
        yield one


@pytest.fixture
async def api(machine):
    async with served(machine) as found:
        yield found


def copy_of(original, name, *, source=None, **fields):
    return {"name": name, "source": {"type": "copy", "source": original, **(source or {})}, **fields}


async def test_a_copy_has_everything_but_the_identity(machine, api):
    await api("POST", f"{ALL}/c1/snapshots", {"name": "s1"})
    (machine.volume("c1") / "rootfs/etc/content").write_text("later")
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) VALUES (1, 'volatile.eth0.hwaddr', '10:66:6a:00:00:01')"
    )
    status, operation = await api("POST", ALL, copy_of("c1", "c2", config={"user.size": "9"}))
    assert (status, operation["description"]) == (200, "Creating instance"), operation
    old, new = machine.config("c1"), machine.config("c2")
    assert (new["user.color"], new["user.size"], new["image.os"]) == ("red", "9", "Tiny")
    assert new["volatile.base_image"] == old["volatile.base_image"]
    assert new["volatile.apply_template"] == "copy"
    assert "volatile.eth0.hwaddr" not in new
    for key in ("volatile.uuid", "volatile.uuid.generation", "volatile.cloud-init.instance-id"):
        assert new[key] != old[key]
    assert (machine.volume("c2") / "rootfs/etc/content").read_text() == "later"
    assert (machine.volume("c2") / "apply-template").read_text() == "copy\n"
    _, (snapshot,) = await api("GET", f"{ALL}/c2/snapshots?recursion=1")
    assert (snapshot["name"], snapshot["config"]["volatile.uuid"]) == ("s1", new["volatile.uuid"])
    assert (await api("PUT", f"{ALL}/c2", {"restore": "s1"}))[0] == 200
    assert (machine.volume("c2") / "rootfs/etc/content").read_text() == "x"
    assert (machine.volume("c1") / "rootfs/etc/content").read_text() == "later"


async def test_of_a_snapshot_and_of_the_instance_only(machine, api):
    await api("POST", f"{ALL}/c1/snapshots", {"name": "s1"})
    (machine.volume("c1") / "rootfs/etc/content").write_text("later")
    assert (await api("POST", ALL, copy_of("c1/s1", "old")))[0] == 200
    assert (await api("POST", ALL, copy_of("c1", "alone", source={"instance_only": True})))[0] == 200
    assert (machine.volume("old") / "rootfs/etc/content").read_text() == "x"
    assert (machine.volume("alone") / "rootfs/etc/content").read_text() == "later"
    for name in ("old", "alone"):
        assert await api("GET", f"{ALL}/{name}/snapshots") == (200, [])


@pytest.mark.parametrize("clones", [True, False])
async def test_what_stays_in_its_pool_is_copied_there(machine, api, monkeypatch, clones):
    await api("POST", f"{ALL}/c1/snapshots", {"name": "s1"})
    (machine.volume("c1") / "rootfs/etc/content").write_text("later")
    monkeypatch.setattr(machine.storage, "caches_images", clones)
    for original, name, content in (("c1/s1", "old", "x"), ("c1", "new", "later")):
        status, operation = await api("POST", ALL, copy_of(original, name))
        assert (status, "fs_progress" in (operation["metadata"] or {})) == (200, False), "nothing was sent"
        assert (machine.volume(name) / "rootfs/etc/content").read_text() == content


async def test_files_may_go_while_a_running_instance_is_copied(machine, api):
    """`cp` fails then."""
    await api("PUT", f"{ALL}/c1/state", {"action": "start"})
    _, operation = await api("POST", ALL, copy_of("c1", "c2"))
    assert operation["metadata"]["fs_progress"].startswith("c2: ")


async def test_what_is_wrong_is_said_before_anything_is_made(machine, api):
    assert await api("POST", ALL, copy_of("", "c2")) == (400, "Must specify a source instance")
    missing = 'Failed to fetch instance "nope" in project "default": Instance not found'
    assert await api("POST", ALL, copy_of("nope", "c2")) == (404, missing)
    assert (await api("POST", ALL, copy_of("c1/nope", "c2")))[0] == 404
    assert await api("POST", ALL, copy_of("c1", "c2", profiles=["nope"])) == (
        500,
        'Requested profile "nope" doesn\'t exist',
    )
    status, operation = await api("POST", ALL, copy_of("c1", "c1"))
    assert status == 400
    assert operation["err"].endswith("UNIQUE constraint failed: instances.project_id, instances.name")
    assert [path.name for path in machine.volume("c1").parent.iterdir()] == ["c1"]


async def test_a_copy_that_fails_leaves_nothing(machine, api):
    machine.driver.fail["prepare"] = DriverError("no room for ids")
    status, operation = await api("POST", ALL, copy_of("c1", "c2"))
    assert (status, operation["err"]) == (400, "no room for ids")
    assert not machine.exists("c2")
    assert not machine.volume("c2").exists()
    assert plan_queries.plans(machine.database) == []


async def test_limits_of_the_project_hold_for_copies(machine, api):
    await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'limits.instances', '1')")
    status, text = await api("POST", ALL, copy_of("c1", "c2"))
    assert status == 500
    assert "limits.instances" in text or "maximum number" in text.lower()


async def test_from_another_member_with_snapshots_and_every_kind_of_file(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        await first.add_image()
        await first.create("c1", start=True)
        strange_files(first.volume("c1") / "rootfs")
        async with served(first) as api:
            assert (await api("POST", f"{ALL}/c1/snapshots", {"name": "s1"}))[0] == 200
        (first.volume("c1") / "rootfs/etc/content").write_text("later")
        await second.server.consensus.read_barrier()
        async with served(second) as api:
            status, operation = await api("POST", f"{ALL}?target=node2", copy_of("c1", "c2", start=True))
            assert status == 200, operation
            assert operation["metadata"]["fs_progress"].startswith("c2: ")
            assert await api("GET", f"{ALL}/c2/snapshots") == (200, [f"{ALL}/c2/snapshots/s1"])
        assert second.driver.running == {"c2": RunStatus.RUNNING}
        check_strange_files(second.volume("c2") / "rootfs")
        assert (second.volume("c2") / "rootfs/etc/content").read_text() == "later"
        snapshot = second.volume("c2").parent.parent / "containers-snapshots/c2/s1/rootfs"
        check_strange_files(snapshot)
        assert (snapshot / "etc/content").read_text() == "x"
        await until(lambda: first.exists("c2"))


def contents(machine, name, snapshot=""):
    place = (
        machine.volume(name)
        if not snapshot
        else machine.volume(name).parent.parent / f"containers-snapshots/{name}/{snapshot}"
    )
    return (place / "rootfs/etc/content").read_text()


def refresh_of(original, name, **source):
    return copy_of(original, name, source={"refresh": True, **source})


async def test_a_refresh_brings_what_has_changed_with_new_snapshots_and_without_old_ones(machine, api):
    for name in ("s1", "s2"):
        assert (await api("POST", f"{ALL}/c1/snapshots", {"name": name}))[0] == 200
    assert (await api("POST", ALL, refresh_of("c1", "c2")))[0] == 200  # there is none: a copy
    (machine.volume("c1") / "rootfs/etc/content").write_text("third")
    strange_files(machine.volume("c1") / "rootfs")
    (machine.volume("c2") / "rootfs/etc/own").write_text("goes")
    assert (await api("DELETE", f"{ALL}/c1/snapshots/s1"))[0] == 200
    assert (await api("POST", f"{ALL}/c1/snapshots", {"name": "s3"}))[0] == 200
    (machine.volume("c1") / "rootfs/etc/content").write_text("later")
    status, operation = await api("POST", ALL, refresh_of("c1", "c2"))
    assert status == 200, operation
    assert await api("GET", f"{ALL}/c2/snapshots") == (200, [f"{ALL}/c2/snapshots/{name}" for name in ("s2", "s3")])
    assert [contents(machine, "c2", one) for one in ("s2", "s3", "")] == ["x", "third", "later"]
    assert not (machine.volume("c2") / "rootfs/etc/own").exists()
    check_strange_files(machine.volume("c2") / "rootfs")
    assert len(list((machine.volume("c2").parent.parent / "containers-snapshots/c2").iterdir())) == 2
    assert (await api("DELETE", f"{ALL}/c2/snapshots/s2"))[0] == 200
    assert (await api("POST", ALL, refresh_of("c1", "c2", refresh_exclude_older=True)))[0] == 200
    assert await api("GET", f"{ALL}/c2/snapshots") == (200, [f"{ALL}/c2/snapshots/s3"])
    assert (await api("POST", ALL, refresh_of("c1", "c2")))[0] == 200
    (machine.volume("c1") / "rootfs/etc/content").write_text("latest")
    assert (await api("DELETE", f"{ALL}/c1/snapshots/s2"))[0] == 200
    assert (await api("POST", ALL, refresh_of("c1", "c2", instance_only=True)))[0] == 200
    assert contents(machine, "c2") == "latest"
    assert len((await api("GET", f"{ALL}/c2/snapshots"))[1]) == 2


async def test_in_a_restricted_project_a_refreshed_copy_gets_the_settings_and_keeps_its_identity(machine, api):
    """The stock client ends a refresh with a PUT of all that the source has."""
    await api("POST", ALL, copy_of("c1", "c2"))
    await api("PATCH", f"{ALL}/c1", {"config": {"user.new": "1"}})
    restrict = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')"
    await machine.execute(restrict, topic="projects")
    before, (_, source) = machine.config("c2"), await api("GET", f"{ALL}/c1")
    assert (await api("PUT", f"{ALL}/c2", source))[0] == 200
    assert machine.config("c2") == {**before, "user.new": "1"}


async def test_a_refresh_that_fails_leaves_what_was_there(machine, api, monkeypatch):
    assert (await api("POST", ALL, copy_of("c1", "c2")))[0] == 200
    (machine.volume("c1") / "rootfs/etc/content").write_text("later")
    assert (await api("POST", f"{ALL}/c1/snapshots", {"name": "s1"}))[0] == 200
    renew, calls = rsync.renew, []

    async def breaks(source, target):
        calls.append(target)
        await renew(source, target)
        if len(calls) == 2:
            raise DriverError("the disk has gone")

    monkeypatch.setattr(rsync, "renew", breaks)
    status, operation = await api("POST", ALL, refresh_of("c1", "c2"))
    assert (status, operation["err"]) == (400, "the disk has gone")
    assert contents(machine, "c2") == "x"
    assert await api("GET", f"{ALL}/c2/snapshots") == (200, [])
    assert not (machine.volume("c2").parent.parent / "containers-snapshots/c2").exists()
    machine.driver.running["c2"] = RunStatus.RUNNING
    text = "Failed getting exclusive access to target instance: Instance is running"
    assert await api("POST", ALL, refresh_of("c1", "c2")) == (400, text)


async def test_a_refresh_has_its_way_back_until_the_rows_say_that_it_is_done(machine, api, monkeypatch):
    """One that failed at its very end was "undone", and its target had lost its own files, and the snapshot whose name its source had, too."""
    assert (await api("POST", ALL, copy_of("c1", "c2")))[0] == 200
    (machine.volume("c1") / "rootfs/etc/content").write_text("later")
    await machine.instances.snapshots.create("default", "c2", InstanceSnapshotsPost(name="s"))
    await machine.execute("UPDATE instances_snapshots SET creation_date = '2020-01-01T00:00:00Z'")
    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
    with monkeypatch.context() as patch:
        patch.setattr(snapshot_plans, "last_portion", AsyncMock(side_effect=DriverError("no rows")))
        assert (await api("POST", ALL, refresh_of("c1", "c2")))[1]["err"] == "no rows"
    assert contents(machine, "c2") == contents(machine, "c2", "s") == "x"
    assert (await api("POST", ALL, refresh_of("c1", "c2")))[0] == 200
    assert contents(machine, "c2") == contents(machine, "c2", "s") == "later"
    assert len(list((machine.volume("c2").parent.parent / "containers-snapshots/c2").iterdir())) == 1


async def test_a_refresh_from_another_member(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        await first.add_image()
        await first.create("c1", start=True)
        async with served(second) as api:
            assert (await api("POST", f"{ALL}?target=node2", copy_of("c1", "c2")))[0] == 200
        (first.volume("c1") / "rootfs/etc/content").write_text("later")
        strange_files(first.volume("c1") / "rootfs")
        async with served(first) as api:
            assert (await api("POST", f"{ALL}/c1/snapshots", {"name": "s1"}))[0] == 200
        await second.server.consensus.read_barrier()
        async with served(second) as api:
            status, operation = await api("POST", ALL, refresh_of("c1", "c2"))
            assert status == 200, operation
            assert operation["metadata"]["fs_progress"].startswith("c2: ")
            assert await api("GET", f"{ALL}/c2/snapshots") == (200, [f"{ALL}/c2/snapshots/s1"])
        assert [contents(second, "c2", one) for one in ("s1", "")] == ["later", "later"]
        check_strange_files(second.volume("c2") / "rootfs")


@pytest.mark.parametrize("source", ["here", "elsewhere", "older"])
async def test_a_refresh_sees_other_contents_of_the_same_size_and_time(tmp_path, monkeypatch, source):
    """A member of an older release doesn't, and is understood."""
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        target = first if source == "here" else second
        await first.add_image()
        await first.create("c1")
        if source == "older":
            send = first.volumes.files.send
            monkeypatch.setattr(first.volumes.files, "send", lambda *given, sums: send(*given))
        async with served(target) as api:
            there = f"{ALL}?target=node{target.host.member_id()}"
            assert (await api("POST", there, copy_of("c1", "c2")))[0] == 200
            (first.volume("c1") / "rootfs/etc/content").write_text("y")
            for volume in (first.volume("c1"), target.volume("c2")):
                os.utime(volume / "rootfs/etc/content", (5, 5))
            assert (await api("POST", ALL, refresh_of("c1", "c2")))[0] == 200
        assert contents(target, "c2") == ("x" if source == "older" else "y")


async def test_a_refresh_from_a_snapshot_brings_that_and_leaves_the_snapshots(machine, api):
    await api("POST", f"{ALL}/c1/snapshots", {"name": "s1"})
    (machine.volume("c1") / "rootfs/etc/content").write_text("later")
    await api("POST", ALL, copy_of("c1", "c2"))
    assert (await api("POST", ALL, copy_of("c1/s1", "c2", source={"refresh": True})))[0] == 200
    assert (machine.volume("c2") / "rootfs/etc/content").read_text() == "x"
    assert (await api("GET", f"{ALL}/c2/snapshots"))[1] == [f"{ALL}/c2/snapshots/s1"]
