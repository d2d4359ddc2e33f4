"""Disks that come and go while a real container runs, and stay for the daemon that comes later."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
import stuck_kit
from drivers_kit import Machine, mounts_naming
from msgspec.structs import replace

from incus_actors.drivers import child
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.lxc import disks as lxc_disks
from incus_actors.drivers.lxc.driver import LxcDriver

pytestmark = pytest.mark.real


@pytest.fixture
async def running(lxc_machine: Machine) -> InstanceSpec:
    spec = await lxc_machine.create("g1-disks")
    await lxc_machine.driver.start(spec)
    return spec


def disk(source: Path, path: str, **more: str) -> dict[str, str]:
    return {"type": "disk", "source": str(source), "path": path, **more}


async def sh(machine: Machine, spec: InstanceSpec, script: str) -> str:
    code, out, err = await machine.run(spec, "sh", "-c", script)
    assert code == 0, err
    return out.decode()


async def stays_readonly(machine: Machine, spec: InstanceSpec, path: str) -> bool:
    """Whether root of the container can't write there, nor change that."""
    code, _, _ = await machine.run(spec, "sh", "-c", f"mount -o remount,bind,rw {path}; touch {path}/more")
    return code != 0


def own_disks(spec: InstanceSpec) -> list[str]:
    """What a container was given besides /dev/incus."""
    return [name for name, disk in lxc_disks.noted(spec).items() if disk["path"] != "/dev/incus"]


async def test_volumes_are_plugged_in_and_out(lxc_machine: Machine, running: InstanceSpec, tmp_path: Path) -> None:
    volume, other = tmp_path / "volume", tmp_path / "other"
    for path in (volume, other):
        path.mkdir(mode=0o711)
    (other / "file").write_text("kept")
    spec = replace(
        running,
        devices={
            "v": disk(volume, "/mnt/deep/v", shift="true"),
            "o": disk(other, "/mnt/o", readonly="true"),
            "f": disk(other / "file", "/etc/given"),
            "gone": disk(tmp_path / "nothing", "/mnt/gone", required="false"),
        },
    )
    await lxc_machine.driver.update_devices(spec)
    assert await sh(lxc_machine, spec, "touch /mnt/deep/v/made && stat -c %u:%g /mnt/deep/v/made") == "0:0\n"
    found = (volume / "made").stat()
    assert (found.st_uid, found.st_gid) == (0, 0)  # root inside is root of the volume
    assert await sh(lxc_machine, spec, "cat /mnt/o/file /etc/given") == "keptkept"
    assert await stays_readonly(lxc_machine, spec, "/mnt/o")
    await lxc_machine.driver.update_devices(spec)  # nothing is done twice
    assert (await sh(lxc_machine, spec, "cat /proc/mounts")).count("/mnt/deep/v") == 1

    later = LxcDriver(lxc_machine.directory)  # the daemon was restarted
    assert await later.recover([spec]) == [spec]
    fewer = replace(spec, devices={"o": disk(other, "/mnt/elsewhere")})
    await later.update_devices(fewer)
    mounts = await sh(lxc_machine, spec, "cat /proc/mounts")
    assert " /mnt/elsewhere " in mounts
    assert "/mnt/deep/v" not in mounts
    assert " /mnt/o " not in mounts
    await sh(lxc_machine, spec, "touch /mnt/elsewhere/more 2>/dev/null || true")
    await later.close()
    assert mounts_naming("deep/v") == []  # nothing of it is on the host


async def test_what_is_read_only_from_the_start_stays_so(lxc_machine: Machine, tmp_path: Path) -> None:
    volume = tmp_path / "volume"
    volume.mkdir(mode=0o711)
    spec = await lxc_machine.create("g1-disks")
    devices = {"v": disk(volume, "/mnt/v", readonly="true", shift="true"), "w": disk(volume, "/mnt/w", shift="true")}
    spec = replace(spec, devices={**spec.devices, **devices})
    await lxc_machine.driver.start(spec)
    assert await stays_readonly(lxc_machine, spec, "/mnt/v")
    assert await sh(lxc_machine, spec, "touch /mnt/w/made && stat -c %u:%g /mnt/v/made") == "0:0\n"


async def test_what_cannot_be_plugged_says_so(lxc_machine: Machine, running: InstanceSpec, tmp_path: Path) -> None:
    good = tmp_path / "good"
    good.mkdir()
    for device, reason in (
        (disk(tmp_path / "missing", "/mnt/x"), "Missing source path"),
        (disk(good, "/proc/nonsense/x"), "No such file|Permission|not permitted"),
        (disk(Path("/proc"), "/mnt/p", shift="true"), "map the owners of /proc"),
    ):
        with pytest.raises(DriverError, match=f'Failed to start device "bad": .*({reason})'):
            await lxc_machine.driver.update_devices(replace(running, devices={"bad": device}))
    await lxc_machine.driver.update_devices(replace(running, devices={"d": disk(good, "/mnt/d")}))
    assert own_disks(running) == ["d"]
    await sh(lxc_machine, running, "umount /mnt/d")  # somebody inside was faster
    await lxc_machine.driver.update_devices(running)
    assert own_disks(running) == []


async def test_a_mount_point_goes_with_its_disk_if_it_was_made_for_it(
    lxc_machine: Machine, running: InstanceSpec, tmp_path: Path
) -> None:
    source = tmp_path / "source"
    (source / "below").mkdir(parents=True)
    (source / "below").chmod(0o777)
    (source / "file").touch()
    driver = lxc_machine.driver
    await sh(lxc_machine, running, "mkdir -p /mnt/old && touch /mnt/empty")
    devices = {
        "made": disk(source, "/mnt/deep/made/"),
        "file": disk(source / "file", "/mnt/file"),
        "top": disk(source, "/mnt/top"),
        "above": disk(source, "/mnt/top/below/made"),
        "old": disk(source, "/mnt/old"),
        "empty": disk(source / "file", "/mnt/empty"),
        "used": disk(source, "/mnt/used"),
        "swapped": disk(source, "/mnt/swapped"),
    }
    await driver.update_devices(replace(running, devices=devices))
    await sh(lxc_machine, running, "umount /mnt/used && touch /mnt/used/it")
    await sh(lxc_machine, running, "umount /mnt/swapped && mv /mnt/swapped /mnt/kept && mkdir /mnt/swapped")
    await driver.update_devices(replace(running, devices={"made": devices["made"]}))
    assert await sh(lxc_machine, running, "cd /mnt; ls -d * deep/*") == (
        "deep\ndeep/made\nempty\nkept\nold\nswapped\nused\n"
    )
    assert not (source / "below" / "made").exists()
    moved = replace(running, devices={"made": disk(source, "/mnt/moved")})
    await driver.update_devices(moved)
    assert await sh(lxc_machine, running, "ls /mnt/deep; ls -d /mnt/moved") == "/mnt/moved\n"
    await driver.stop(moved, force=True)
    await driver.start(moved)  # it is there now, but not because of anybody inside
    await driver.update_devices(running)
    assert await sh(lxc_machine, running, "ls /mnt | grep moved || true") == ""


@pytest.mark.parametrize("when", ["start", "later"])
async def test_what_is_mounted_on_the_host_later_is_seen_as_propagation_says(
    lxc_machine: Machine, tmp_path: Path, when: str
) -> None:
    modes = ["", "private", "rprivate", "shared", "rshared", "slave", "rslave", "unbindable", "runbindable"]
    source = tmp_path / "source"
    (source / "sub").mkdir(parents=True)
    (source / "inside").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", str(source)], check=True)
    try:
        subprocess.run(["mount", "--make-shared", str(source)], check=True)
        for name in ("sub", "inside"):
            (source / name).mkdir()
        (source / "inside").chmod(0o777)
        spec = await lxc_machine.create("g1-propagation")
        devices = {f"d{mode}": disk(source, f"/mnt/d{mode}", propagation=mode) for mode in modes}
        given = replace(spec, devices=devices)
        await lxc_machine.driver.start(given if when == "start" else spec)
        await lxc_machine.driver.update_devices(given)
        subprocess.run(["mount", "-t", "tmpfs", "none", str(source / "sub")], check=True)
        mounts = [line.split() for line in (await sh(lxc_machine, spec, "cat /proc/self/mountinfo")).splitlines()]
        seen = {fields[4].split("/")[2][1:] for fields in mounts if fields[4].endswith("/sub")}
        assert seen == {"", "shared", "rshared", "slave", "rslave"}
        flags = {fields[4][6:]: fields[6] for fields in mounts if fields[4].startswith("/mnt/d")}
        assert (flags["unbindable"], flags["private"]) == ("unbindable", "-")
        for mode in modes:  # never the other way round
            await sh(lxc_machine, spec, f"mount -t tmpfs none /mnt/d{mode}/inside")
        assert mounts_naming(f"{source}/inside") == []
    finally:
        subprocess.run(["umount", "-R", str(source)], check=True)


async def test_a_link_inside_leads_nowhere_outside(lxc_machine: Machine, running: InstanceSpec, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    source = tmp_path / "source"
    source.mkdir()
    await sh(lxc_machine, running, f"mkdir -p /mnt {tmp_path} && ln -s {tmp_path} /mnt/evil")
    await lxc_machine.driver.update_devices(replace(running, devices={"d": disk(source, "/mnt/evil/outside")}))
    assert not outside.exists()
    assert f" {tmp_path}/outside " in await sh(lxc_machine, running, "cat /proc/mounts")


@pytest.mark.parametrize("when", ["start", "later"])
async def test_a_link_in_a_volume_leads_nowhere_outside(lxc_machine: Machine, tmp_path: Path, when: str) -> None:
    volume = tmp_path / "volume"
    (volume / "real/deep").mkdir(parents=True)
    volume.chmod(0o711)
    (volume / "esc").symlink_to("/etc")
    (volume / "in").symlink_to("real")
    spec = await lxc_machine.create("g1-escape")
    below = replace(spec, devices={"v": disk(volume / "in/deep", "/srv/v", beneath=str(volume))})
    await lxc_machine.driver.start(below)
    assert " /srv/v " in await sh(lxc_machine, below, "cat /proc/mounts")
    if when == "start":
        await lxc_machine.driver.stop(below, force=True)
    for source in (volume / "esc", volume / "esc/ssh", volume / "../x"):
        evil = replace(spec, devices={"v": disk(source, "/srv/v", beneath=str(volume))})
        with pytest.raises(DriverError, match="resolves outside of"):
            await (lxc_machine.driver.start if when == "start" else lxc_machine.driver.update_devices)(evil)


async def test_a_source_that_is_exchanged_after_the_check_is_refused_by_who_mounts_it(
    lxc_machine: Machine, running: InstanceSpec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "volume").mkdir()
    (tmp_path / "volume/esc").symlink_to("/etc")

    async def found(_disk: object) -> bool:
        return True

    monkeypatch.setattr(lxc_disks, "is_there", found)
    evil = disk(tmp_path / "volume/esc", "/srv/v", beneath=str(tmp_path / "volume"))
    with pytest.raises(DriverError, match="leads out of its place"):
        await lxc_machine.driver.update_devices(replace(running, devices={"v": evil}))


async def test_a_volume_is_there_from_the_start(lxc_machine: Machine, tmp_path: Path) -> None:
    volume = tmp_path / "volume"
    volume.mkdir(mode=0o711)
    (volume / "old").touch()
    os.chown(volume / "old", 33, 33)
    spec = await lxc_machine.create("g1-cold")
    spec = replace(spec, devices={"v": disk(volume, "/srv/v", shift="true")})
    await lxc_machine.driver.start(spec)
    assert await sh(lxc_machine, spec, "stat -c %u:%g /srv/v/old; touch /srv/v/new") == "33:33\n"
    assert (volume / "new").stat().st_uid == 0
    assert own_disks(spec) == ["v"]
    await lxc_machine.driver.update_devices(replace(spec, devices={}))
    assert "/srv/v" not in await sh(lxc_machine, spec, "cat /proc/mounts")
    await lxc_machine.driver.stop(spec, force=True)
    for bad, reason in ((tmp_path / "missing", "Missing source path"), (Path("/proc"), "map the owners of /proc")):
        with pytest.raises(DriverError, match=f"Failed to start .*{reason}"):
            await lxc_machine.driver.start(replace(spec, devices={"v": disk(bad, "/srv/v", shift="true")}))
    root = {"type": "disk", "path": "/", "pool": "p", "readonly": "true"}
    nowhere = replace(spec, devices={"root": root, "v": disk(volume, "/not/there", shift="true")})
    with pytest.raises(DriverError, match=r"Failed to start .*Read-only file system"):  # found out inside the container
        await lxc_machine.driver.start(nowhere)
    await lxc_machine.driver.start(replace(spec, devices={"root": root}))
    assert await sh(lxc_machine, spec, "touch /x 2>/dev/null; echo $?") == "1\n"


def test_only_what_matters_is_compared(tmp_path: Path) -> None:
    spec = InstanceSpec(
        "c", "default", tmp_path, tmp_path, tmp_path,
        devices={
            "root": {"type": "disk", "path": "/", "pool": "p"},
            "d": {"type": "disk", "source": "/a", "path": "/b", "user.x": "1", "limits.max": "1MB"},
            "n": {"type": "nic"},
        },
    )  # fmt: skip
    assert lxc_disks.disks_of(spec) == {"d": {"source": "/a", "path": "/b"}}
    assert lxc_disks.noted(spec) == {}
    (tmp_path / "disks.json").write_text("{broken")
    assert lxc_disks.noted(spec) == {}


def test_paths_are_those_inside_however_they_are_written(tmp_path: Path) -> None:
    devices = {"r": disk(tmp_path, "srv/x"), "u": disk(tmp_path, "/../y/")}
    spec = InstanceSpec("c", "default", tmp_path, tmp_path, tmp_path, devices=devices)
    assert {name: found["path"] for name, found in lxc_disks.disks_of(spec).items()} == {"r": "/srv/x", "u": "/y"}


async def test_an_optional_disk_may_be_missing(tmp_path: Path) -> None:
    devices = {"o": disk(tmp_path / "gone", "/x", optional="true")}
    spec = InstanceSpec("c", "default", tmp_path, tmp_path, tmp_path, devices=devices)
    await lxc_disks.note_wanted(spec)
    assert not lxc_disks.start_file(spec).exists()
    with pytest.raises(DriverError, match="Missing source path"):
        await lxc_disks.note_wanted(replace(spec, devices={"o": disk(tmp_path / "gone", "/x", optional="false")}))


async def test_a_directory_of_a_volume_that_another_container_holds_is_not_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lxc_disks, "HELD_S", 0.5)
    monkeypatch.setattr(child, "FAREWELL_S", 0.01)
    monkeypatch.setattr(child, "KILLED_S", 0.01)
    (tmp_path / "volume/shared").mkdir(parents=True)
    given = disk(tmp_path / "volume/shared/new", "/x", beneath=str(tmp_path / "volume"))
    spec = InstanceSpec("c", "default", tmp_path, tmp_path, tmp_path, devices={"v": given})
    with (
        stuck_kit.held(tmp_path / "notes", tmp_path / "volume/shared"),
        pytest.raises(DriverError, match="is held by an instance"),
    ):
        await lxc_disks.note_wanted(spec)
    with pytest.raises(DriverError, match="Missing source path"):
        await lxc_disks.note_wanted(spec)


async def test_what_the_host_has_read_only_stays_so(
    lxc_machine: Machine, running: InstanceSpec, tmp_path: Path
) -> None:
    """Plugged in without `readonly`, a remount made it writable."""
    source = tmp_path / "shared"
    source.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=777", "none", source], check=True)
    try:
        subprocess.run(["mount", "-o", "remount,bind,ro", source], check=True)
        spec = replace(running, devices={"s": disk(source, "/mnt/s")})
        await lxc_machine.driver.update_devices(spec)
        assert await stays_readonly(lxc_machine, spec, "/mnt/s")
    finally:
        subprocess.run(["umount", "--lazy", source], check=True)


@pytest.mark.parametrize("had", [False, True])
async def test_a_change_whose_daemon_dies_before_the_helper_answers_is_taken_back(
    lxc_machine: Machine, running: InstanceSpec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, had: bool
) -> None:
    async def dies(*given: Any) -> None:
        await child.run_helper(*given)
        raise asyncio.CancelledError

    (tmp_path / "v").mkdir()
    given = replace(running, devices={"v": disk(tmp_path / "v", "/mnt/v")})
    before, after = (given, running) if had else (running, given)
    await lxc_machine.driver.update_devices(before)
    with monkeypatch.context() as patched:
        patched.setattr(lxc_disks, "run_helper", dies)
        with pytest.raises(asyncio.CancelledError):
            await lxc_machine.driver.update_devices(after)
    await lxc_machine.driver.update_devices(before)
    assert (await sh(lxc_machine, running, "cat /proc/mounts")).count(" /mnt/v ") == had


async def test_a_disk_stays_when_one_around_it_comes_changes_or_goes(
    lxc_machine: Machine, running: InstanceSpec, tmp_path: Path
) -> None:
    for name in ("outer", "inner"):
        (tmp_path / name).mkdir()
    (tmp_path / "inner/file").write_text("here")
    outer, inner = disk(tmp_path / "outer", "/m", shift="true"), disk(tmp_path / "inner", "/m/x")
    for around in ({}, {"o": outer}, {"o": {**outer, "readonly": "true"}}, {}):
        await lxc_machine.driver.update_devices(replace(running, devices={"i": inner, **around}))
        assert await sh(lxc_machine, running, "cat /m/x/file; grep -c ' /m/x ' /proc/mounts") == "here1\n"


async def follow(machine: Machine, spec: InstanceSpec, **devices: dict[str, str]) -> None:
    """As an update does it."""
    await machine.driver.apply_limits(replace(spec, devices=devices))
    await machine.driver.update_devices(replace(spec, devices=devices))


async def test_a_device_node_may_be_used_just_while_it_is_given(
    lxc_machine: Machine, running: InstanceSpec, tmp_path: Path
) -> None:
    async def forbidden() -> bool:  # no driver has this number
        return "not permitted" in await sh(lxc_machine, running, "cat /kept 2>&1; true")

    for name in ("node", "kept"):
        os.mknod(tmp_path / name, 0o20000, os.makedev(60, 1))
    (tmp_path / "kept").chmod(0o666)
    node, kept = {"type": "unix-char", "source": f"{tmp_path}/node", "path": "/n"}, disk(tmp_path / "kept", "/kept")
    with pytest.raises(DriverError, match="Missing source"):
        await follow(lxc_machine, running, n=node, bad=disk(tmp_path / "nothing", "/bad"))
    await follow(lxc_machine, running, kept=kept)
    assert await forbidden()
    await follow(lxc_machine, running, kept=kept, n=node)
    assert not await forbidden()
    await lxc_machine.driver.stop(running, force=True)
    await lxc_machine.driver.start(replace(running, devices={"n": node}))
    await follow(lxc_machine, running, n=node, z={**node, "source": "/dev/zero", "path": "/z"})
    (tmp_path / "node").unlink()
    await follow(lxc_machine, running, kept=kept)
    assert await forbidden()
    await sh(lxc_machine, running, "head -c1 /dev/zero")  # which all have


async def test_a_device_node_gets_another_source(lxc_machine: Machine, running: InstanceSpec) -> None:
    for source, minor in (("/dev/null", "3\n"), ("/dev/zero", "5\n")):
        await follow(lxc_machine, running, n={"type": "unix-char", "source": source, "path": "/dev/n"})
        assert await sh(lxc_machine, running, "stat -c %T /dev/n") == minor


async def test_a_disk_that_was_missing_takes_no_other_mount_along(lxc_machine: Machine, tmp_path: Path) -> None:
    spec = await lxc_machine.create("g1-disks")
    a, b = (disk(tmp_path / "nothing", path, required="false") for path in ("/a", "/b"))
    await lxc_machine.driver.start(replace(spec, devices={"a": a}))
    await follow(lxc_machine, spec, a=a, b=b)
    await sh(lxc_machine, spec, "for d in /a /b; do mkdir $d && mount -t tmpfs none $d && touch $d/own; done")
    await follow(lxc_machine, spec)
    await sh(lxc_machine, spec, "cat /a/own /b/own")


async def test_other_limits_do_not_stay_when_that_of_a_disk_is_refused(
    lxc_machine: Machine, running: InstanceSpec
) -> None:
    before = (await lxc_machine.driver.state(running)).memory_total_bytes
    slow = disk(Path("/proc"), "/m", **{"limits.max": "1MB"})
    with pytest.raises(DriverError, match="limits need a disk"):
        await follow(lxc_machine, replace(running, config={"limits.memory": "64MiB"}), slow=slow)
    await follow(lxc_machine, running)
    assert (await lxc_machine.driver.state(running)).memory_total_bytes == before
