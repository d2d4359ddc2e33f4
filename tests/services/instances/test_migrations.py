"""Instances and volumes between servers that don't know each other: real files, rows and rsyncs, with the wires in memory."""

from __future__ import annotations

import asyncio
import contextlib
import os
from unittest.mock import AsyncMock

import pytest
from files_kit import check_strange_files, strange_files
from instance_kit import ignore, machines, served
from memory_kit import MachineDriver, QueueWire
from msgspec.structs import replace

from incus_actors.actors.host import PACKING_MAX
from incus_actors.drivers import rsync
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.drivers.storage.volume_frames import Head
from incus_actors.errors import ApiError, BadRequestError, MemberError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancePost, InstanceSource, InstancesPost
from incus_actors.model.migration import WHOLE, Outcome
from incus_actors.model.resources import ProjectPut
from incus_actors.model.volumes import SnapshotsPost, VolumePost, VolumeSource, VolumesPost
from incus_actors.services.instances.rebuild import RebuildPost
from incus_actors.services.instances.requests import InstanceRequests
from incus_actors.services.projects.contents import ProjectContents
from incus_actors.services.projects.projects import ProjectService
from incus_actors.services.storage import migration, streams
from incus_actors.services.storage.migration import Line, VolumeMigrator
from incus_actors.services.storage.streams import SUMS
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

ONE = "/1.0/instances/c1"


@pytest.fixture
async def pair(tmp_path):
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    async with machines(tmp_path / "a") as (first,), machines(tmp_path / "b") as (second,):
        await first.add_image()
        await first.create("c1", config={"user.color": "red"})
        yield first, second


async def restrict(machine):
    projects = ProjectService(
        consensus=machine.server.consensus,
        database=machine.server.database,
        lifecycle=machine._lifecycle,
        contents=ProjectContents(machine.host, None),
    )
    await projects.update("default", ProjectPut(config={"restricted": "true"}), patch=True)


async def carry(send, take):
    """Let both sides work; who ends hangs up. Raise what went wrong where the instance arrives, else at its source."""
    control, files = QueueWire.pair(), QueueWire.pair()

    async def side(work, number):
        try:
            await work(Line(control[number], files[number]))
        finally:
            control[number].hang_up()
            files[number].hang_up()

    sent, taken = await asyncio.gather(side(send, 0), side(take, 1), return_exceptions=True)
    return sent, taken


def posted(name, *, refresh=False, alone=False, **config):
    source = InstanceSource(type="migration", refresh=refresh, instance_only=alone)
    return InstancesPost(name=name, architecture="x86_64", config=config, source=source, type="container")


async def migrate(first, second, post, *, snapshot="", limited=False, name="c1"):
    away, come = first.instances.migrations, second.instances.migrations
    leaving = InstancePost(migration=True, instance_only=post.source.instance_only)
    departing = away.check_source("default", name, leaving, snapshot)
    target = second.instances.refreshes.target("default", post)

    async def take(line):
        if target is None:
            await come.take_in(come.check_new("default", post), line, ignore, limited=limited)
        else:
            await come.refresh(target, post, line, ignore, limited=limited)

    return await carry(lambda line: away.send(departing, line), take)


def content(machine, name="c1"):
    return (machine.volume(name) / "rootfs/etc/content").read_text()


@pytest.mark.parametrize("real", [False, True])
async def test_there_with_snapshots_and_then_only_what_has_changed(pair, monkeypatch, real):
    first, second = pair
    if real:  # a real Incus says nothing of our formats
        offer = VolumeMigrator._offer
        monkeypatch.setattr(VolumeMigrator, "_offer", lambda *arguments: replace(offer(*arguments), ours=()))
    strange_files(first.volume("c1") / "rootfs")
    async with served(first) as api:
        assert (await api("POST", f"{ONE}/snapshots", {"name": "s1"}))[0] == 200
        (first.volume("c1") / "rootfs/etc/content").write_text("later")
        assert await migrate(first, second, posted("c2", **{"user.color": "red"})) == (None, None)
        assert content(second, "c2") == "later"
        if not real:
            check_strange_files(second.volume("c2") / "rootfs")
        assert (await api("DELETE", f"{ONE}/snapshots/s1"))[0] == 200
        assert (await api("POST", f"{ONE}/snapshots", {"name": "s2"}))[0] == 200
    (first.volume("c1") / "rootfs/etc/content").write_text("latest")
    assert await migrate(first, second, posted("c2", refresh=True)) == (None, None)
    assert content(second, "c2") == "latest"
    async with served(second) as api:
        _, found = await api("GET", "/1.0/instances/c2?recursion=1")
        assert [one["name"] for one in found["snapshots"]] == ["s2"]
        assert (found["config"]["user.color"], found["config"]["volatile.apply_template"]) == ("red", "copy")
        assert (await api("PUT", "/1.0/instances/c2", {"restore": "s2"}))[0] == 200
    assert content(second, "c2") == "later"
    assert plan_queries.plans(second.database) == []


async def test_the_source_does_not_end_before_the_target(pair):
    """The client starts what it has moved when either has ended. A real Incus was still busy, and the move failed."""
    first, second = pair
    away, come, ended = first.instances.migrations, second.instances.migrations, []

    async def send(line):
        await away.send(away.check_source("default", "c1", InstancePost(migration=True)), line)
        ended.append("source")

    async def take(line):
        await come.take_in(come.check_new("default", posted("c2")), line, ignore, limited=False)
        assert Outcome.read(await line.control.receive()).success  # which a real one waits for
        await asyncio.sleep(0.1)
        ended.append("target")

    assert await carry(send, take) == (None, None)
    assert ended == ["target", "source"]


async def test_a_snapshot_becomes_an_instance_and_a_move_keeps_its_identity(pair):
    first, second = pair
    async with served(first) as api:
        assert (await api("POST", f"{ONE}/snapshots", {"name": "s1"}))[0] == 200
    (first.volume("c1") / "rootfs/etc/content").write_text("later")
    assert await migrate(first, second, posted("old"), snapshot="s1") == (None, None)
    assert content(second, "old") == "x"
    await second.execute("INSERT INTO profiles_devices (profile_id, name, type) VALUES (1, 'eth0', 0)")
    identity = {**first.config("c1"), "volatile.eth0.hwaddr": "10:66:6a:00:00:01"}
    identity["volatile.nothing.hwaddr"] = "10:66:6a:00:00:02"
    identity["volatile.uuid"] = "a2489580-7f8a-4338-9577-99ed7c6ba6cb"  # both machines make up the same ones
    assert await migrate(first, second, posted("c1", alone=True, **identity)) == (None, None)
    new = second.config("c1")
    assert new["volatile.uuid"] == identity["volatile.uuid"]
    assert new["volatile.eth0.hwaddr"] == "10:66:6a:00:00:01"
    assert "volatile.nothing.hwaddr" not in new  # there may be thousands of them
    assert queries.find(second.database, "default", "c1").config["user.color"] == "red"


async def test_a_restricted_project_takes_the_copies_that_clients_make(pair):
    first, second = pair
    await restrict(second)
    image = first.config("c1")["volatile.base_image"]
    assert await migrate(first, second, posted("c2", **{"volatile.base_image": image})) == (None, None)
    assert second.config("c2")["volatile.base_image"] == image
    _, refused = await migrate(first, second, posted("c3", **{"volatile.uuid": "x"}))
    assert str(refused) == 'Setting "volatile.uuid" on container "c3" in project "default" is forbidden'


async def test_each_side_hears_why_the_other_has_failed_and_nothing_is_left(pair, monkeypatch):
    first, second = pair
    second.driver.fail["prepare"] = DriverError("no room for ids")
    sent, taken = await migrate(first, second, posted("c2"))
    assert str(taken) == "Error transferring instance data: no room for ids"
    assert str(sent) == "no room for ids"
    assert not second.exists("c2")
    assert not second.volume("c2").exists()

    def broken(*_):
        raise DriverError("the disk has gone")

    monkeypatch.setattr(first.storage, "readable", broken)
    sent, taken = await migrate(first, second, posted("c2"))
    assert (str(sent), str(taken)) == ("the disk has gone", "Error transferring instance data: the disk has gone")
    assert not second.exists("c2")
    assert plan_queries.plans(second.database) == []


async def test_what_is_refused_before_anything_is_made(pair):
    first, second = pair
    first.driver.running["c1"] = RunStatus.RUNNING
    with pytest.raises(MemberError, match="Unable to perform live container migration"):
        first.instances.migrations.check_source("default", "c1", InstancePost(migration=True, live=True))
    with pytest.raises(ApiError, match="UNIQUE constraint failed"):
        first.instances.migrations.check_new("default", posted("c1"))
    async with served(second) as api:
        body = {"name": "c2", "source": {"type": "migration", "mode": "pull", "operation": "http://127.0.0.1/x"}}
        status, text = await api("POST", "/1.0/instances", body)
        assert (status, text.startswith("Invalid operation")) == (400, True)


async def test_a_caller_of_some_projects_gets_no_stream_of_a_pools_own_kind(pair, monkeypatch):
    first, second = pair
    chosen = []
    choose = "incus_actors.services.storage.migration.choose_form"

    def noted(_content, _ours, theirs):
        chosen.append(list(theirs))
        return "tar"

    monkeypatch.setattr(choose, noted)
    monkeypatch.setattr(first.storage, "stream_formats", ("btrfs", "tar", "raw"), raising=False)
    for limited in (False, True):
        assert await migrate(first, second, posted(f"c{int(limited) + 2}"), limited=limited) == (None, None)
    assert chosen == [[WHOLE, SUMS, "btrfs", "tar", "raw"], ["tar", "raw"]]


@pytest.mark.parametrize("real", [False, True])
async def test_no_link_comes_along_that_leads_to_the_host(pair, monkeypatch, real):
    """A server of a tenant's own may send anything: what the daemon would take for files of its own, too."""
    first, second = pair
    if real:
        offer = VolumeMigrator._offer
        monkeypatch.setattr(VolumeMigrator, "_offer", lambda *arguments: replace(offer(*arguments), ours=()))
    await second.add_image()
    await second.create("c3")
    volume = first.volume("c1")
    (volume / "metadata.yaml").unlink()
    (volume / "metadata.yaml").symlink_to("/etc/passwd")
    (volume / "more").symlink_to("/etc")
    volume.chmod(0o777)
    assert await migrate(first, second, posted("c2"), limited=True) == (None, None)
    assert {path.name for path in second.volume("c2").iterdir()} <= {"rootfs", "templates", "apply-template"}
    assert not any(path.is_symlink() for path in second.volume("c2").iterdir())
    assert second.volume("c2").stat().st_mode & 0o777 == 0o700
    (volume / "rootfs").rename(volume.parent / "away")
    (volume / "rootfs").symlink_to("/")
    for name, refresh in (("c4", False), ("c3", True)):
        _, taken = await migrate(first, second, posted(name, refresh=refresh), limited=True)
        assert str(taken) == "Error transferring instance data: There is no root file system in what has come"
    assert not second.exists("c4")
    assert content(second, "c3") == "x"
    assert not (second.volume("c3") / "rootfs").is_symlink()


async def test_volumes_go_the_same_way(pair):
    first, second = pair
    address = VolumeAddress("local", "default", "custom", "v1")
    await first.volumes.life.create("local", "default", VolumesPost(name="v1"))
    path = first.server.directory / "storage-pools/local/custom/default_v1"
    (path / "f").write_text("1")

    async def go(**source):
        row = first.volumes.migrations.check_source(address)
        post = VolumesPost(name="v2", source=VolumeSource(type="migration", **source))
        away = first.volumes.migrations.send
        come = second.volumes.migrations.take_in
        return await carry(
            lambda line: away(row, VolumePost(migration=True), line),
            lambda line: come("local", "default", post, line, ignore, Caller("unix", "root", "@"), limited=False),
        )

    assert await go() == (None, None)
    copy = second.server.directory / "storage-pools/local/custom/default_v2"
    assert (copy / "f").read_text() == "1"
    (path / "f").write_text("2")
    assert await go(refresh=True) == (None, None)
    assert (copy / "f").read_text() == "2"
    there = VolumeAddress("local", "default", "custom", "v2")
    for name in ("old", "new"):
        await first.volumes.snapshots.create(address, SnapshotsPost(name=name))
    long_ago = "UPDATE storage_volumes_snapshots SET creation_date = '2020-01-01T00:00:00Z' WHERE name = 'old'"
    await first.execute(long_ago)
    assert await go(refresh=True) == (None, None)
    assert second.volumes.snapshots.names(there) == ["old", "new"]
    await second.volumes.snapshots.delete(there, "old")
    assert await go(refresh=True, refresh_exclude_older=True) == (None, None)
    assert second.volumes.snapshots.names(there) == ["new"]
    _, taken = await go()
    assert isinstance(taken, ApiError)
    assert not isinstance(taken, BadRequestError)


async def test_a_disk_is_never_a_link_to_one_of_the_host(pair):
    first, second = pair
    for machine in pair:
        await machine.volumes.life.create(
            "local", "default", VolumesPost(name="d1", content_type="block", config={"size": "1MiB"})
        )
    disk = first.server.directory / "storage-pools/local/custom/default_d1/root.img"
    disk.unlink()
    disk.symlink_to("/etc/passwd")
    row = first.volumes.migrations.check_source(VolumeAddress("local", "default", "custom", "d1"))
    source = VolumeSource(type="migration", refresh=True)
    post = VolumesPost(name="d1", source=source, content_type="block")
    caller = Caller("tls", "a", "@", projects=frozenset({"default"}), trusted=True)
    _, taken = await carry(
        lambda line: first.volumes.migrations.send(row, VolumePost(migration=True), line),
        lambda line: second.volumes.migrations.take_in("local", "default", post, line, ignore, caller, limited=True),
    )
    assert "There is no disk" in str(taken)
    there = second.server.directory / "storage-pools/local/custom/default_d1/root.img"
    assert not there.is_symlink()
    assert there.stat().st_size == 1 << 20


async def test_what_another_server_says_of_snapshots_is_checked(pair):
    """Its configuration would come into force when somebody goes back to it."""
    first, second = pair
    async with served(first) as api:
        assert (await api("POST", f"{ONE}/snapshots", {"name": "s1"}))[0] == 200
    add = "INSERT INTO instances_snapshots_config (instance_snapshot_id, key, value) VALUES (1, ?, ?)"
    for key, value in (("boot.autostart.priority", "9" * 5000), ("limits.cpu", "-1000")):
        await first.execute(add, key, value)
        _, taken = await migrate(first, second, posted("c2"))
        assert "nvalid" in str(taken)
        assert not second.exists("c2")
        await first.execute("DELETE FROM instances_snapshots_config WHERE key = ?", key)
    assert await migrate(first, second, posted("c2")) == (None, None)
    await restrict(second)
    _, taken = await migrate(first, second, posted("c3"))
    assert str(taken) == "Error transferring instance data: Project doesn't allow for snapshot creation"
    assert not second.exists("c3")
    assert await migrate(first, second, posted("c3", alone=True)) == (None, None)


async def test_the_last_word_of_another_server_is_short(pair, monkeypatch):
    """Some MiB of fields would keep the event loop from everything else for seconds."""
    encode = Outcome.encode
    monkeypatch.setattr(Outcome, "encode", lambda self: encode(self) * 100_000)
    sent, _ = await migrate(*pair, posted("c2"))
    assert str(sent) == "The last word of the other server is too long"


async def test_so_is_its_answer_to_an_index(pair, monkeypatch):
    monkeypatch.setattr(migration, "OUTCOME_BYTES_MAX", 10)
    sent, _ = await migrate(*pair, posted("c2"))
    assert str(sent) == "The other server says too much"


@pytest.mark.parametrize("real", [False, True])
async def test_a_running_machine_goes_to_a_server_of_ours_as_one_moment_of_it(pair, monkeypatch, real):
    first, second = pair
    for machine in pair:
        machine.host.driver = InstanceDrivers({"container": machine.driver, "virtual-machine": MachineDriver()})
    root = {"root": {"type": "disk", "path": "/", "pool": "local", "size": "8MiB"}}
    await first.create("v1", type="virtual-machine", source=InstanceSource(type="none"), devices=root, start=True)
    here, there = (one.server.directory / "storage-pools/local/virtual-machines/v1/root.img" for one in pair)
    if real:
        offer = VolumeMigrator._offer
        monkeypatch.setattr(VolumeMigrator, "_offer", lambda *arguments: replace(offer(*arguments), ours=()))
    for refresh in (False, True):
        here.write_bytes(os.urandom(8 << 20))
        post = replace(posted("v1", refresh=refresh), type="virtual-machine", devices=root)
        sent, taken = await migrate(first, second, post, name="v1")
        if real:
            assert "can't be copied from a real Incus" in str(taken)
            assert not there.exists()
            return
        assert (sent, taken, there.read_bytes()) == (None, None, here.read_bytes())
    assert first.host.driver.of("virtual-machine").calls[-4:] == ["still v1", "goes on v1"] * 2


async def test_a_refresh_that_was_kept_waiting_does_not_find_the_next_instance_in_place_of_a_deleted_one(pair):
    """That had its id: a tenant read and overwrote what other projects made."""
    first, second = pair
    assert await migrate(first, second, posted("c2")) == (None, None)
    post = posted("c2", refresh=True)
    target, away = second.instances.refreshes.target("default", post), first.instances.migrations
    await second.instances.life.delete("default", "c2")
    assert await migrate(first, second, posted("theirs")) == (None, None)
    (first.volume("c1") / "rootfs/etc/content").write_text("later")
    _, taken = await carry(
        lambda line: away.send(away.check_source("default", "c1", InstancePost(migration=True)), line),
        lambda line: second.instances.migrations.refresh(target, post, line, ignore, limited=True),
    )
    assert isinstance(taken, ApiError)
    assert content(second, "theirs") == "x"


async def test_a_stream_has_each_item_once(pair, monkeypatch):
    """Each was kept until the end, with a quota of its own."""
    first, second = pair
    monkeypatch.setattr(streams, "Head", lambda form, items: Head(form, items * 2))
    _, taken = await migrate(first, second, posted("c2"), limited=True)
    assert "something else than was agreed on" in str(taken)


async def test_a_tenant_sends_only_a_few_at_a_time(pair):
    """For as long as he likes the pool keeps a moment of each, which no limit counts."""
    first, _ = pair
    away, caller = first.instances.migrations, Caller("tls", "a", "@", projects=frozenset({"default"}), trusted=True)
    departing = away.check_source("default", "c1", InstancePost(migration=True))
    ours, theirs = QueueWire.pair()
    async with contextlib.AsyncExitStack() as turns:
        for _ in range(PACKING_MAX):
            await turns.enter_async_context(first.host.packing.turn(caller))
        sending = spawn(away.send(departing, Line(ours, ours), caller), name="send")
        offer = spawn(theirs.receive(), name="offer")
        assert not (await asyncio.wait([offer], timeout=0.2))[0]
    assert await offer
    sending.cancel()


async def test_a_creation_by_rsync_ends_when_it_is_cancelled(pair, monkeypatch):
    """Its undoing waited for the sender, who had lost his rights and was hung up on only afterwards."""
    first, second = pair
    reached, offer = asyncio.Event(), VolumeMigrator._offer

    async def silent(*_given, **_named):
        reached.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(VolumeMigrator, "_offer", lambda *arguments: replace(offer(*arguments), ours=()))
    monkeypatch.setattr(rsync, "receive", silent)
    task = spawn(migrate(first, second, posted("c2")), name="migrate")
    await reached.wait()
    task.cancel()
    assert (await asyncio.wait([task], timeout=10))[0]
    assert plan_queries.plans(second.database) == []


async def test_a_rebuild_from_another_server_ends_with_the_rights_of_who_asked(pair, monkeypatch):
    cases, post = pair[0].instances, RebuildPost(source=InstanceSource(type="image", server="https://theirs"))
    monkeypatch.setattr(cases.rebuilder, "check", AsyncMock())
    assert (await InstanceRequests(cases).rebuild("default", "c1", post, None)).open_to_others


async def test_a_tenants_first_refresh_makes_a_copy_with_an_identity_of_its_own(pair):
    """With `--refresh` the client leaves the source's volatile keys in, and writes them once more at the end."""
    first, second = pair
    await restrict(second)
    source = {**first.config("c1"), "volatile.eth0.host_name": "eth0"}
    source |= dict.fromkeys(("volatile.uuid", "volatile.uuid.generation"), "a2489580-7f8a-4338-9577-99ed7c6ba6cb")
    assert await migrate(first, second, posted("c2", refresh=True, **source), limited=True) == (None, None)
    async with served(second) as api:
        assert (await api("PUT", "/1.0/instances/c2", {"config": source, "profiles": ["default"]}))[0] == 200
    new = second.config("c2")
    assert (new["user.color"], new["volatile.base_image"]) == ("red", source["volatile.base_image"])
    assert new["volatile.uuid"] != source["volatile.uuid"]
    assert "volatile.eth0.host_name" not in new
