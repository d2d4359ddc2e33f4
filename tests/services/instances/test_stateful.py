"""Virtual machines that are stopped with what they have in their memory, through the REST API; what QEMU does is in tests/drivers/qemu."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from instance_kit import ignore, machines, served, until
from memory_kit import MemoryDriver
from msgspec.structs import replace

from incus_actors.actors.host import INSTANCES_PATH
from incus_actors.actors.instances.instances import StopAll
from incus_actors.drivers.base import DriverError, DriverInfo, InstanceSpec, RunState, RunStatus
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.drivers.qemu.memory import FILE, KNOWN
from incus_actors.errors import BadRequestError
from incus_actors.model.instances import InstanceSource
from incus_actors.model.volumes import SnapshotsPost, VolumePost, VolumePut, VolumeSource, VolumesPost
from incus_actors.services.projects.guard import check_profile
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.tasks import spawn

from .backups_kit import export, take_in

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="makes volumes with owners: run as root")

ONE = "/1.0/instances/v1"
STOP = {"action": "stop", "stateful": True}


class RememberingDriver(MemoryDriver):
    """A driver of machines whose memory is a file. `calls` say which start had one."""

    async def start(self, spec: InstanceSpec) -> RunState:
        state = await super().start(spec)
        there = (spec.volume_dir / FILE).exists() and spec.stateful
        self.calls.append("goes on" if there else "begins anew")
        (spec.volume_dir / FILE).unlink(missing_ok=True)
        return state

    async def check_saved(self, spec: InstanceSpec) -> None:
        await self._call("check_saved", spec)
        assert (spec.volume_dir / FILE).exists()

    async def save(self, spec: InstanceSpec) -> None:
        self.running[spec.disk_name] = RunStatus.RUNNING  # as QEMU's does
        async with self.remembered(spec):
            del self.running[spec.disk_name]

    @asynccontextmanager
    async def remembered(self, spec: InstanceSpec) -> AsyncIterator[None]:
        await self._call("remember", spec)
        (spec.volume_dir / FILE).touch()
        yield
        if spec.disk_name in self.running:
            (spec.volume_dir / FILE).unlink()


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        one.qemu = RememberingDriver(DriverInfo("qemu", "9.1", confines=True))
        one.host.driver = InstanceDrivers({"container": one.driver, "virtual-machine": one.qemu})
        empty = InstanceSource(type="none")
        config = {"migration.stateful": "true", "limits.memory": "256MiB"}
        await one.create("v1", type="virtual-machine", source=empty, start=True, config=config)
        yield one


@pytest.fixture
async def api(machine):
    async with served(machine) as found:
        yield found


async def change(api, **put) -> str:
    """Return why it failed, "" if it didn't."""
    _, operation = await api("PUT", f"{ONE}/state", put)
    return operation["err"]


async def test_a_frozen_one_that_can_not_be_saved_is_frozen_again(machine, api):
    await change(api, action="freeze")
    machine.qemu.fail["remember"] = DriverError("it keeps its socket")
    assert await change(api, **STOP) == "it keeps its socket"
    assert (await api("GET", ONE))[1]["status"] == "Frozen"


async def test_it_goes_on_with_its_memory_once(machine, api):
    assert await change(api, **STOP) == ""
    assert (await api("GET", ONE))[1]["stateful"] is True
    assert await change(api, action="start", stateful=True) == ""
    assert machine.qemu.calls[-1] == "goes on"
    assert (await api("GET", ONE))[1]["stateful"] is False
    assert await change(api, action="stop", force=True) == ""
    assert await change(api, action="start", stateful=True) == "Instance has no existing state to restore"


async def test_whoever_wants_it_to_begin_anew_gives_its_memory_up(machine, api):
    await change(api, **STOP)
    assert await change(api, action="start") == ""
    assert machine.qemu.calls[-1] == "begins anew"
    assert (await api("GET", ONE))[1]["stateful"] is False


async def test_a_stop_that_fails_leaves_it_running(machine, api):
    machine.qemu.fail["remember"] = DriverError("no room")
    assert "no room" in await change(api, **STOP)
    assert (await api("GET", ONE))[1]["status"] == "Running"
    assert "v1" in machine.qemu.watches
    await until(lambda: not machine.host.record(1).stateful)


async def test_it_is_refused_without_the_key(machine, api):
    await api("PATCH", ONE, {"config": {"migration.stateful": "false"}})
    assert await change(api, **STOP) == "Stateful stop requires migration.stateful to be set to true"


async def test_its_memory_must_fit_into_the_room_for_it(machine, api):
    refusal = "limits.memory is less than size.state on the root disk device"
    await api("PATCH", ONE, {"config": {"limits.memory": "600MiB"}})
    root = (await api("GET", ONE))[1]["expanded_devices"]["root"]
    for size in ("", "599MiB"):
        await api("PATCH", ONE, {"devices": {"root": {**root, "size.state": size}}})
        assert (await change(api, **STOP)).endswith(refusal)
        assert (await api("POST", f"{ONE}/snapshots", {"stateful": True}))[1]["err"].endswith(refusal)
    await api("PATCH", ONE, {"devices": {"root": {**root, "size.state": "600MiB"}}})
    assert await change(api, **STOP) == ""


async def test_the_room_stays_while_its_memory_is_in_it(machine, api):
    """Projects count the room."""
    refusal = '"size.state" can\'t be lowered while instance "v1" has saved state'
    root = (await api("GET", ONE))[1]["expanded_devices"]["root"]
    less = {"devices": {"root": {**root, "size.state": "1MiB"}}}
    assert await change(api, **STOP) == ""
    assert refusal in (await api("PATCH", ONE, less))[1]
    record = machine.host.record(machine.database.scalar("SELECT id FROM instances"))
    profile = machine.database.scalar("SELECT id FROM profiles")
    with pytest.raises(BadRequestError, match=refusal):
        check_profile(machine.database, "default", profile, replace(record.layers[0], **less))
    await machine.add_pool("other")
    assert refusal in str((await api("POST", ONE, {"migration": True, "pool": "other", **less}))[1])
    await change(api, action="start")
    assert (await api("PATCH", ONE, less))[0] == 200


async def test_a_host_that_goes_down_keeps_it(machine, api):
    await api("PATCH", ONE, {"config": {"boot.host_shutdown_action": "stateful-stop"}})
    await machine.server.actors.ref(INSTANCES_PATH).ask(StopAll(), deadline_s=60)
    assert machine.qemu.running == {}
    await machine.restart()
    await until(lambda: machine.qemu.calls[-1] == "goes on")


async def test_back_to_a_snapshot_with_its_memory(machine, api):
    status, operation = await api("POST", f"{ONE}/snapshots", {"name": "s1", "stateful": True})
    assert status == 200, operation
    assert (await api("GET", f"{ONE}/snapshots/s1"))[1]["stateful"] is True
    await change(api, action="stop", force=True)
    assert (await api("PUT", ONE, {"restore": "s1", "stateful": True}))[0] == 200
    assert machine.qemu.calls[-1] == "goes on"
    assert (await api("PUT", ONE, {"restore": "s1"}))[0] == 200
    assert machine.qemu.calls[-1] == "begins anew"


async def test_it_runs_on_if_it_could_not_go_on_with_the_memory_of_a_snapshot(machine, api):
    machine.qemu.fail["check_saved"] = DriverError("Its saved state is damaged")
    await api("POST", f"{ONE}/snapshots", {"name": "s1", "stateful": True})
    assert (await api("PUT", ONE, {"restore": "s1", "stateful": True}))[1]["err"] == "Its saved state is damaged"
    assert "v1" in machine.qemu.running
    assert machine.qemu.calls.count("start v1") == 1


async def test_a_copy_knows_which_snapshots_have_a_memory(api):
    await api("POST", f"{ONE}/snapshots", {"name": "s1", "stateful": True})
    await change(api, action="stop", force=True)
    await api("POST", "/1.0/instances", {"name": "v2", "source": {"type": "copy", "source": "v1"}})
    assert (await api("GET", "/1.0/instances/v2/snapshots/s1"))[1]["stateful"] is True


async def test_its_memory_goes_where_it_goes(pair):
    first, second = pair
    for one in pair:
        qemu = MemoryDriver(DriverInfo("qemu", "9.1", confines=True))
        one.host.driver = InstanceDrivers({"container": one.driver, "virtual-machine": qemu})
    await first.create("v1", type="virtual-machine", source=InstanceSource(type="none"))
    old, new = (one.server.directory / "storage-pools/local/virtual-machines/v1" for one in pair)
    for name in (FILE, KNOWN):
        (old / name).write_text(name)
    async with served(first) as api:
        status, operation = await api("POST", f"{ONE}?target=node2", {"name": "v1", "migration": True})
    assert status == 200, operation
    assert [(new / name).read_text() for name in (FILE, KNOWN)] == [FILE, KNOWN]
    assert second.host.record(1).name == "v1"


async def test_a_machine_is_not_refreshed_from_a_container(machine, api):
    await machine.create("c1", source=InstanceSource(type="none"))
    await api("PUT", f"{ONE}/state", STOP)
    source = {"type": "copy", "source": "c1", "refresh": True}
    _, operation = await api("POST", "/1.0/instances", {"name": "v1", "source": source})
    assert operation["err"] == "An instance can only be refreshed from another one of the same type"


async def test_its_saved_memory_goes_with_a_rebuild(api):
    await api("PUT", f"{ONE}/state", STOP)
    assert (await api("POST", f"{ONE}/rebuild", {"source": {"type": "none"}}))[0] == 200
    assert not (await api("GET", ONE))[1]["stateful"]


async def test_an_ephemeral_one_stays_while_it_is_to_go_on(api):
    await api("PATCH", ONE, {"ephemeral": True})
    assert await change(api, **STOP) == ""
    assert (await api("GET", ONE))[0] == 200
    assert await change(api, action="start", stateful=True) == ""
    await change(api, action="stop", force=True)
    assert (await api("GET", ONE))[0] == 404


async def test_a_snapshot_has_its_memory_after_export_and_import(machine, api):
    os.truncate(machine.host.spec(machine.host.record(1)).volume_dir / "root.img", 1 << 20)
    await api("POST", f"{ONE}/snapshots", {"name": "s1", "stateful": True})
    await take_in(machine, await export(machine, "v1", compression_algorithm="none"), "v2")
    assert (await api("PUT", "/1.0/instances/v2", {"restore": "s1", "stateful": True}))[1]["err"] == ""
    assert machine.qemu.calls[-1] == "goes on"


async def test_one_that_is_found_running_has_no_saved_memory(machine, api):
    await change(api, **STOP)
    await machine.qemu.start(machine.host.spec(machine.host.record(1)))  # and the daemon dies
    await machine.restart()
    await until(lambda: not machine.host.record(1).stateful)


async def test_its_memory_counts_though_nothing_is_recorded_after_the_stop(machine, api, monkeypatch):
    commit = type(machine.host).commit

    async def while_it_runs(*given, **more):
        if not machine.qemu.running:
            raise DriverError("the other members are down already")
        return await commit(*given, **more)

    await api("PATCH", ONE, {"config": {"boot.host_shutdown_action": "stateful-stop"}})
    monkeypatch.setattr(type(machine.host), "commit", while_it_runs)
    await machine.server.actors.ref(INSTANCES_PATH).ask(StopAll(), deadline_s=60)
    await machine.restart(monkeypatch.undo)
    await until(lambda: machine.qemu.running)
    assert machine.qemu.calls[-1] == "goes on"


async def test_one_that_is_killed_meanwhile_is_not_said_to_be_saved(machine, api):
    machine.qemu.hold["remember"] = asyncio.Event()
    saving = spawn(change(api, **STOP), name="saving")
    await until(lambda: "remember v1" in machine.qemu.calls)
    assert await change(api, action="stop", force=True) == ""
    assert "before its memory was saved" in await saving
    await until(lambda: not machine.host.record(1).stateful)


async def test_its_saved_memory_goes_with_a_refresh(machine, api):
    await machine.create("v2", type="virtual-machine", source=InstanceSource(type="none"))
    for number in (1, 2):
        os.truncate(machine.host.spec(machine.host.record(number)).volume_dir / "root.img", 1 << 20)
    await change(api, **STOP)
    source = {"type": "copy", "source": "v2", "refresh": True}
    assert (await api("POST", "/1.0/instances", {"name": "v1", "source": source}))[1]["err"] == ""
    assert not (await api("GET", ONE))[1]["stateful"]


@pytest.mark.parametrize("way", ["copy", "import", "refresh", "restore"])
async def test_no_memory_is_left_with_one_that_begins_anew(machine, api, way):
    """Its "size.state" can be lowered, and then no project would count the file."""
    volume = machine.host.spec(machine.host.record(1)).volume_dir
    os.truncate(volume / "root.img", 1 << 20)
    await api("POST", f"{ONE}/snapshots", {"name": "s1", "stateful": True})
    await change(api, **STOP)
    if way == "restore":
        assert (await api("PUT", ONE, {"restore": "s1"}))[1]["err"] == ""
    elif way == "import":
        await take_in(machine, await export(machine, "v1", compression_algorithm="none"), "v2")
    else:
        for refresh in sorted({False, way == "refresh"}):
            source = {"type": "copy", "source": "v1", "refresh": refresh}
            assert (await api("POST", "/1.0/instances", {"name": "v2", "source": source}))[1]["err"] == ""
    left = [] if way == "restore" else [volume / FILE]
    await until(lambda: list(volume.parent.glob(f"*/{FILE}")) == left)  # what was replaced is removed afterwards


@pytest.mark.parametrize("removed", [False, True])
async def test_a_start_anew_that_is_refused_keeps_its_memory(machine, api, removed):
    await change(api, **STOP)
    machine.qemu.fail["start"] = DriverError("not now")
    if removed:  # as by a driver that got further
        (machine.host.spec(machine.host.record(1)).volume_dir / FILE).unlink()
    assert "not now" in await change(api, action="start")
    assert (await api("GET", ONE))[1]["stateful"] is not removed


async def test_it_goes_on_only_with_the_volumes_that_it_had_whatever_their_names(machine, api):
    pool = (await api("GET", ONE))[1]["expanded_devices"]["root"]["pool"]
    volumes = machine.volumes

    async def attach(name):
        assert (await api("PATCH", ONE, {"devices": {"d": {"type": "disk", "pool": pool, "source": name}}}))[0] == 200

    for name in "ab":
        await volumes.life.create(
            pool, "default", VolumesPost(name=name, type="custom", content_type="block", config={"size": "1MiB"})
        )
    await attach("a")
    await change(api, **STOP)
    await attach("b")
    assert 'the source of device "d"' in await change(api, action="start", stateful=True)
    await attach("a")
    await machine.add_pool("other")
    await volumes.life.rename(VolumeAddress(pool, "default", "custom", "a"), VolumePost(name="c"))
    await volumes.copies.move(VolumeAddress(pool, "default", "custom", "c"), VolumePost(name="e", pool="other"), ignore)
    assert (await api("GET", ONE))[1]["devices"]["d"]["source"] == "e"
    assert await change(api, action="start", stateful=True) == ""
    assert machine.qemu.calls[-1] == "goes on"


async def test_the_memory_of_a_snapshot_must_fit_into_the_room_that_its_profile_gives_now(machine, api):
    await api("POST", f"{ONE}/snapshots", {"name": "s1", "stateful": True})
    os.truncate(next(machine.server.directory.glob(f"storage-pools/**/s1/{FILE}")), 256 << 20)
    await machine.execute(
        "INSERT INTO profiles_devices_config (profile_device_id, key, value) SELECT id, 'size.state', '1MiB' FROM profiles_devices ORDER BY id"
    )
    assert "size.state" in (await api("PUT", ONE, {"restore": "s1", "stateful": True}))[1]["err"]
    assert machine.qemu.calls.count("start v1") == 1


async def test_one_that_is_killed_at_the_last_moment_keeps_no_memory(machine, api, monkeypatch):
    save = machine.qemu.save

    async def slowly(spec):
        await save(spec)
        await asyncio.Event().wait()

    monkeypatch.setattr(machine.qemu, "save", slowly)
    saving = spawn(change(api, **STOP), name="saving")
    await until(lambda: not machine.qemu.running)
    await change(api, action="stop", force=True)
    assert "before its memory was saved" in await saving
    assert not (machine.host.spec(machine.host.record(1)).volume_dir / FILE).exists()


@pytest.mark.parametrize("fails", [False, True])
async def test_nor_does_one_that_is_killed_in_a_snapshot(machine, api, monkeypatch, fails):
    create, volume = machine.storage.create_snapshot, machine.host.spec(machine.host.record(1)).volume_dir
    os.truncate(volume / "root.img", 1 << 20)

    async def killed(*given):
        assert await change(api, action="stop", force=True) == ""
        if fails:
            raise DriverError("no room")
        await create(*given)

    monkeypatch.setattr(machine.storage, "create_snapshot", killed)
    answer = (await api("POST", f"{ONE}/snapshots", {"name": "s1", "stateful": True}))[1]
    assert ("no room" in answer["err"]) is fails
    assert [path.parent.name for path in machine.server.directory.rglob(FILE)] == ([] if fails else ["s1"])


async def test_it_goes_on_with_another_members_volume_that_it_only_reads(pair):
    for one in pair:
        qemu = RememberingDriver(DriverInfo("qemu", "9.1", confines=True))
        one.host.driver = InstanceDrivers({"container": one.driver, "virtual-machine": qemu})
        await one.volumes.life.create(
            "local", "default", VolumesPost(name="a", content_type="block", config={"size": "1MiB"})
        )
    config = {"migration.stateful": "true", "limits.memory": "256MiB"}
    devices = {"d": {"type": "disk", "pool": "local", "source": "a", "readonly": "true"}}
    await pair[0].create(
        "v1", type="virtual-machine", source=InstanceSource(type="none"), start=True, config=config, devices=devices
    )
    async with served(pair[0]) as api:
        assert await change(api, **STOP) == ""
        status, operation = await api("POST", f"{ONE}?target=node2", {"name": "v1", "migration": True})
        assert status == 200, operation
    async with served(pair[1]) as api:
        assert await change(api, action="start", stateful=True) == ""


@pytest.mark.parametrize("how", ["restore", "refresh"])
async def test_a_volume_gets_no_other_contents_while_a_saved_machine_remembers_them(machine, api, how):
    pool = (await api("GET", ONE))[1]["expanded_devices"]["root"]["pool"]
    volumes, address = machine.volumes, VolumeAddress(pool, "default", "custom", "a")
    for name in "ab":
        await volumes.life.create(
            pool, "default", VolumesPost(name=name, type="custom", content_type="block", config={"size": "1MiB"})
        )
    await volumes.snapshots.create(address, SnapshotsPost(name="s"))

    async def other_contents():
        if how == "restore":
            await volumes.life.update(address, VolumePut(restore="s"))
        else:
            source = VolumeSource(type="copy", name="b", pool=pool, refresh=True)
            post = VolumesPost(name="a", type="custom", content_type="block", source=source)
            await volumes.copies.copy_or_refresh(pool, "default", post, ignore)

    assert (await api("PATCH", ONE, {"devices": {"d": {"type": "disk", "pool": pool, "source": "a"}}}))[0] == 200
    await change(api, **STOP)
    with pytest.raises(BadRequestError, match=f"Cannot {how} custom volume of an instance that has saved state"):
        await other_contents()
    assert await change(api, action="start", stateful=True) == ""
    await change(api, action="stop", force=True)
    await other_contents()
