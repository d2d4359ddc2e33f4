"""Real containers: life, what is left behind, and surviving the daemon."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from actor_kit import until
from drivers_kit import PATH, Machine, groups_naming, mounts_naming, processes_naming
from msgspec.structs import replace

from incus_actors.drivers import cgroups, processes
from incus_actors.drivers.base import (
    DriverError,
    ExecRequest,
    ExitNotice,
    InstanceBusyError,
    InstanceSpec,
    RunStatus,
)
from incus_actors.drivers.lxc import driver as lxc_driver
from incus_actors.drivers.lxc import liblxc
from incus_actors.drivers.lxc.config import lease_group
from incus_actors.drivers.lxc.driver import LxcDriver
from incus_actors.drivers.lxc.host import find_init
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.tasks import spawn

pytestmark = pytest.mark.real


async def test_start_state_stop(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-life")
    assert driver.status(spec) is RunStatus.STOPPED
    state = await driver.start(spec)
    assert state.status is RunStatus.RUNNING
    assert Path(f"/proc/{state.init_pid}").exists()
    with pytest.raises(InstanceBusyError, match=r"^The instance is already running$"):
        await driver.start(spec)
    state = await driver.state(spec)
    assert state.processes >= 1
    assert state.memory_usage_bytes > 0
    assert state.cpu_ns > 0
    assert abs(state.started_at - Path(f"/proc/{state.init_pid}").stat().st_ctime) < 5
    assert state.network is not None
    loopback = state.network["lo"]
    assert (loopback.state, loopback.type) == ("up", "loopback")
    assert next((a.family, a.address, a.netmask, a.scope) for a in loopback.addresses) == (
        "inet",
        "127.0.0.1",
        "8",
        "local",
    )
    await driver.stop(spec, force=True)
    assert (await driver.state(spec)).status is RunStatus.STOPPED
    with pytest.raises(InstanceBusyError, match=r"^The instance is already stopped$"):
        await driver.stop(spec, force=True)


async def test_nothing_is_left_behind(lxc_machine: Machine) -> None:
    driver, name = lxc_machine.driver, "g1-leak"
    spec = await lxc_machine.create(name)
    descriptors = len(os.listdir("/proc/self/fd"))
    for hurry in (False, True):
        if hurry:
            await driver.foresee(spec.volume_dir.parent)  # type: ignore[attr-defined]
        await driver.start(spec)
        await driver.state(spec)
        await lxc_machine.run(spec, "true", interactive=True)
        await driver.stop(spec, force=True, hurry=hurry)
    assert groups_naming(f"?-{name}") == []
    await driver.delete(spec)
    await driver.delete(spec)
    await lxc_machine.storage.delete_volume(VolumeSpec(lxc_machine.pool, name))
    parent = driver._host.parent  # type: ignore[attr-defined]
    assert groups_naming(parent) == []
    assert mounts_naming(name) == []
    assert processes_naming(f"[lxc monitor] {driver._host.lxc_path}") == []  # type: ignore[attr-defined]
    assert not spec.instance_dir.exists()
    assert not spec.log_dir.exists()
    assert not spec.volume_dir.exists()
    await driver._helper.close()  # type: ignore[attr-defined]
    await driver._forks.close()  # type: ignore[attr-defined]
    assert len(os.listdir("/proc/self/fd")) <= descriptors, "fewer: those of earlier tests were collected"


@pytest.mark.parametrize("leased", [False, True])
async def test_what_root_has_frozen_inside_ends_too(lxc_machine: Machine, leased: bool) -> None:
    """With control groups of version 1 not even an administrator could stop it."""
    driver = lxc_machine.driver
    assert isinstance(driver, LxcDriver)
    spec, layout = await lxc_machine.create("g1-stubborn"), driver._host.layout
    if leased:
        driver.leases.make(spec)
        cgroups.set_frozen(layout, lease_group(driver._host.parent, spec.disk_name), False)
    await driver.start(spec)
    inner = f"{driver._host.group(spec)}/own"
    directory = cgroups.freezer(layout, inner, True)[0].parent
    directory.mkdir()
    (directory / "cgroup.procs").write_text(str((await driver.state(spec)).init_pid))
    cgroups.set_frozen(layout, inner, True)
    await until(lambda: cgroups.is_settled(layout, inner, True))
    await (driver.leases.kill(spec.disk_name) if leased else driver.stop(spec, force=True))
    await until(lambda: driver.status(spec) is RunStatus.STOPPED)
    await driver.leases.remove(spec.disk_name)


#: Prints the error of each request to no descriptor: the kernel says EBADF, the policy ENOTTY.
IOCTLS = """#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
int main(int n, char **v) { while (--n) { ioctl(-1, strtoul(*++v, 0, 0)); printf("%d ", errno); } }
"""


@pytest.mark.parametrize("restricted", [False, True])
async def test_requests_of_btrfs_that_reach_beyond_a_volume(lxc_machine: Machine, restricted: bool) -> None:
    """A tenant removed the subvolumes in another project's volumes by their ids."""
    spec = replace(await lxc_machine.create("g1-ioctl"), restricted=restricted)
    program = str(spec.rootfs / "ioctls")
    await asyncio.to_thread(
        subprocess.run, ["gcc", "-static", "-xc", "-o", program, "-"], input=IOCTLS.encode(), check=True
    )
    await lxc_machine.driver.start(spec)
    by_id, high_bits, create, clone, of_terminals = "0x5000943f", "0x15000943f", "0x5000940e", "0x40049409", "0x5413"
    _, said, _ = await lxc_machine.run(spec, "/ioctls", by_id, high_bits, create, clone, of_terminals)
    denied = [int(number) == errno.ENOTTY for number in said.split()]
    assert denied == [True, True, restricted, restricted, False]


async def test_freeze_and_stop_while_frozen(lxc_machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = lxc_machine.driver
    assert isinstance(driver, LxcDriver)
    spec = await lxc_machine.create("g1-freeze")
    await driver.start(spec)
    layout, group = driver._host.layout, driver._host.group(spec)
    with monkeypatch.context() as without_us:
        async with driver.still(spec):
            assert cgroups.is_frozen(layout, group)
            assert driver.status(spec) is RunStatus.RUNNING, "nobody else's concern"
            command = spawn(lxc_machine.run(spec, "true"), name="a command that comes meanwhile")
            without_us.setattr(cgroups, "set_frozen", lambda *_: None)  # as if we had been killed
    assert not cgroups.is_frozen(layout, group)
    assert (await command)[0] == 0
    await driver.freeze(spec)
    assert driver.status(spec) is RunStatus.FROZEN
    assert (await driver.state(spec)).status is RunStatus.FROZEN
    await driver.unfreeze(spec)
    assert driver.status(spec) is RunStatus.RUNNING
    await driver.freeze(spec)
    await driver.stop(spec, force=True)
    assert driver.status(spec) is RunStatus.STOPPED


async def test_under_a_lease_it_runs_only_while_its_guard_lets_it(lxc_machine: Machine) -> None:
    driver, name = lxc_machine.driver, "g1-lease"
    assert isinstance(driver, LxcDriver)
    spec, groups = await lxc_machine.create(name), driver.leases
    groups.make(spec)
    starting = spawn(driver.start(spec), name="a start that comes late")
    layout, parent = driver._host.layout, driver._host.parent
    await until(lambda: list(cgroups.processes(layout, f"{parent}/g-{name}")))
    assert not starting.done(), "it is frozen from its birth"
    groups.file(name).write_text("THAWED")
    await starting
    assert driver.status(spec) is RunStatus.RUNNING
    groups.file(name).write_text("FROZEN")
    await until(lambda: driver.status(spec) is RunStatus.FROZEN)
    with pytest.raises(DriverError, match="no contact with a majority"):
        await driver.stop(spec)
    await driver.stop(spec, force=True)
    await groups.remove(name)
    assert groups_naming(f"g-{name}") == []


async def test_death_is_noticed(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-death")
    state = await driver.start(spec)
    noticed: asyncio.Future[ExitNotice] = asyncio.get_running_loop().create_future()
    driver.watch(spec, noticed.set_result)
    os.kill(state.init_pid, signal.SIGKILL)
    notice = await asyncio.wait_for(noticed, 60)
    assert (notice.name, notice.init_pid) == ("g1-death", state.init_pid)
    assert driver.status(spec) is RunStatus.STOPPED
    assert (await driver.start(spec)).status is RunStatus.RUNNING  # whatever is left is no obstacle


async def test_a_stop_of_ours_is_no_death(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-watch")
    await driver.start(spec)
    notices: list[ExitNotice] = []
    driver.watch(spec, notices.append)
    await driver.stop(spec, force=True)
    await asyncio.sleep(0.05)
    assert notices == []
    driver.watch(spec, notices.append)  # too late: told at once
    assert len(notices) == 1


async def test_a_reboot_from_inside_is_no_end(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-reboot")
    first = await driver.start(spec)
    notices: list[ExitNotice] = []
    driver.watch(spec, notices.append)
    await lxc_machine.run(spec, "reboot", "-f")
    async with asyncio.timeout(60):
        while (state := await driver.state(spec)).init_pid == first.init_pid or not processes.identity_of(
            state.init_pid
        ):
            await asyncio.sleep(0.02)
    assert state.status is RunStatus.RUNNING
    assert notices == []
    async with asyncio.timeout(60):
        while True:
            try:
                code, _, _ = await lxc_machine.run(spec, "true")
                break
            except DriverError:
                await asyncio.sleep(0.05)
    assert code == 0


async def test_who_looks_while_it_starts_does_not_watch_it_a_second_time(lxc_machine: Machine, monkeypatch) -> None:
    """The second one knew of no stop: it started the container again, also one that was being deleted or moved."""
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-looked")
    run, adopt, adopted = driver._starter.run, driver._adopt, []

    async def run_and_look(*arguments):
        pid = await run(*arguments)
        driver.status(spec)
        return pid

    monkeypatch.setattr(driver._starter, "run", run_and_look)
    monkeypatch.setattr(driver, "_adopt", lambda *arguments: adopted.append(arguments) or adopt(*arguments))
    assert (await driver.start(spec)).status is RunStatus.RUNNING
    assert len(adopted) == 1


async def test_a_reboot_while_no_daemon_is_there(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-reboot2")
    first = await lxc_machine.driver.start(spec)
    stat = processes.stat_of(first.init_pid)
    assert stat is not None
    session = await lxc_machine.driver.exec(spec, ExecRequest(("sh", "-c", "sleep 0.3; reboot -f"), PATH))
    await lxc_machine.driver.close()
    async with asyncio.timeout(60):
        while processes.identity_of(stat.parent) is not None:
            await asyncio.sleep(0.02)
    await session.close()
    driver = LxcDriver(lxc_machine.directory)
    assert driver.availability().available
    lxc_machine.driver = driver
    assert await driver.recover([spec]) == [], "whether it may run is known when a quorum has confirmed the rows"
    assert liblxc.has_rebooted(spec.instance_dir)
    assert (await driver.start(spec)).init_pid != first.init_pid
    assert not liblxc.has_rebooted(spec.instance_dir)


async def test_a_dead_monitor_is_cleaned_up_after(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-monitor")
    state = await driver.start(spec)
    stat = processes.stat_of(state.init_pid)
    assert stat is not None
    noticed: asyncio.Future[ExitNotice] = asyncio.get_running_loop().create_future()
    driver.watch(spec, noticed.set_result)
    os.kill(stat.parent, signal.SIGKILL)
    await asyncio.wait_for(noticed, 60)
    async with asyncio.timeout(60):
        while Path(f"/proc/{state.init_pid}").exists():
            await asyncio.sleep(0.01)
    assert (await driver.start(spec)).init_pid != state.init_pid


_STARTER = """
import asyncio, json, os, sys
from pathlib import Path
from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.lxc.driver import LxcDriver

async def main():
    directory, name, volume = Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3])
    driver = LxcDriver(directory)
    assert driver.availability().available
    spec = InstanceSpec(name, "default", directory / "instances" / name, volume, directory / "logs" / name)
    state = await driver.start(spec)
    print(json.dumps(state.init_pid), flush=True)
    await asyncio.sleep(600)

asyncio.run(main())
"""


async def test_an_instance_outlives_a_killed_daemon(lxc_machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-outlive")
    starter = subprocess.Popen(
        [sys.executable, "-c", _STARTER, str(lxc_machine.directory), spec.name, str(spec.volume_dir)],
        stdout=subprocess.PIPE,
    )
    assert starter.stdout is not None
    pid = json.loads(await asyncio.to_thread(starter.stdout.readline))
    starter.kill()
    starter.wait()
    assert starter.stdout.read() == b""  # end of file: nobody inherited the daemon's pipe
    starter.stdout.close()
    assert processes.identity_of(pid) is not None
    gone = replace(spec, name="g1-gone", instance_dir=spec.instance_dir.with_name("g1-gone"))
    looked = []
    monkeypatch.setattr(lxc_driver, "find_init", lambda *which: looked.append(which[1]) or find_init(*which))
    assert await driver.recover([gone, spec]) == [spec]
    assert len(looked) == 1, "the processes of thousands that don't run are not looked for"
    state = await driver.state(spec)
    assert (state.status, state.init_pid) == (RunStatus.RUNNING, pid)
    assert (await lxc_machine.run(spec, "true"))[0] == 0
    await driver.stop(spec, force=True)


async def test_the_monitor_holds_nothing_of_ours(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-inherit")
    read_end, write_end = os.pipe()
    os.set_inheritable(write_end, True)  # as a careless library would
    state = await lxc_machine.driver.start(spec)
    stat = processes.stat_of(state.init_pid)
    assert stat is not None
    ours = os.readlink(f"/proc/self/fd/{write_end}")
    for pid in (stat.parent, state.init_pid):
        targets = [os.readlink(entry) for entry in Path(f"/proc/{pid}/fd").iterdir()]
        assert ours not in targets
        assert not [target for target in targets[:3] if target.startswith("socket:")]
    os.close(read_end)
    os.close(write_end)


async def test_two_daemons_with_the_same_names_do_not_meet(lxc_machine: Machine, tmp_path: Path) -> None:
    spec = await lxc_machine.create("g1-twin")
    await lxc_machine.driver.start(spec)
    other = tmp_path / "other"
    other.mkdir()
    driver = LxcDriver(other)
    assert driver.availability().available
    volume = await lxc_machine.storage.create_volume(VolumeSpec(lxc_machine.pool, "g1-twin-2"), lxc_machine.image)
    twin = InstanceSpec("g1-twin", "default", other / "instances/g1-twin", volume, other / "logs/g1-twin")
    assert driver.status(twin) is RunStatus.STOPPED
    await driver.start(twin)
    try:
        first, second = await lxc_machine.driver.state(spec), await driver.state(twin)
        assert first.init_pid != second.init_pid
    finally:
        await driver.stop(twin, force=True)
        await driver.delete(twin)
        await driver.close()
    assert lxc_machine.driver.status(spec) is RunStatus.RUNNING


@pytest.mark.parametrize(("key", "value"), [("limits.memory", "512"), ("security.syscalls.allow", "read")])
async def test_a_start_that_its_configuration_kills_names_the_key(lxc_machine: Machine, key: str, value: str) -> None:
    spec = await lxc_machine.create("g1-starved", **{key: value})
    with pytest.raises(DriverError) as failure:
        await lxc_machine.driver.start(spec)
    assert key in failure.value.remedy
    await lxc_machine.driver.delete(spec)


async def test_a_failed_start_says_why_and_leaves_nothing(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-broken")
    (spec.rootfs / "sbin/init").unlink()
    with pytest.raises(DriverError, match=r'^Failed to start instance "g1-broken": .*|ended right after'):
        await driver.start(spec)
    async with asyncio.timeout(60):
        while driver.status(spec) is not RunStatus.STOPPED:
            await asyncio.sleep(0.01)
    await driver.delete(spec)
    assert groups_naming("?-g1-broken") == []


async def test_rename(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-old")
    await driver.start(spec)
    target = replace(
        spec,
        name="g1-new",
        instance_dir=spec.instance_dir.with_name("g1-new"),
        log_dir=spec.log_dir.with_name("g1-new"),
    )
    with pytest.raises(InstanceBusyError, match="Renaming of running instance not allowed"):
        await driver.rename(spec, target)
    await driver.stop(spec, force=True)
    await lxc_machine.storage.rename_volume(
        VolumeSpec(lxc_machine.pool, "g1-old"), VolumeSpec(lxc_machine.pool, "g1-new")
    )
    target = replace(target, volume_dir=spec.volume_dir.with_name("g1-new"))
    await driver.rename(spec, target)
    lxc_machine.specs.append(target)
    await driver.start(target)
    assert (await lxc_machine.run(target, "hostname"))[1] == b"g1-new\n"


async def test_six_at_once(lxc_machine: Machine) -> None:
    specs = [await lxc_machine.create(f"g1-six{number}") for number in range(6)]
    states = await asyncio.gather(*(lxc_machine.driver.start(spec) for spec in specs))
    assert len({state.init_pid for state in states}) == 6
    await asyncio.gather(*(lxc_machine.driver.stop(spec, force=True) for spec in specs))


async def test_deleting_the_last_others_does_not_disturb_a_start(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-last")
    others = await lxc_machine.create("g1-others")
    starting = spawn(driver.start(spec), name="start")
    while not starting.done():
        await driver.delete(others)
        await asyncio.sleep(0)
    assert (await starting).status is RunStatus.RUNNING
    await driver.stop(spec, force=True)


async def test_find_init_ignores_other_groups() -> None:
    assert find_init(cgroups.detect(), "incus-actors-nothing/c-nothing") == 0
