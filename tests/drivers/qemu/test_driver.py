"""One tiny machine, emulated, without a daemon: what libvirt, QEMU and the stock agent really do with what we say.

It takes most of a processor for twenty seconds.
"""

from __future__ import annotations

import asyncio
import subprocess
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError, ExecRequest, InstanceSpec, RunStatus
from incus_actors.drivers.lxc.config import host_interface
from incus_actors.drivers.qemu import hotplug, memory, unplug, vsock
from incus_actors.drivers.qemu.driver import QemuDriver
from incus_actors.drivers.qemu.memory import FILE
from incus_actors.drivers.qemu.monitor import ask
from incus_actors.errors import BadRequestError
from incus_actors.testing.images.tiny_machine import tiny_machine

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(600),
]
BOOT_S, STOP_S = 200.0, 200.0  # emulated, beside whatever else runs
NIC = {"type": "nic", "nictype": "p2p"}


def is_open(file: str) -> bool:
    find = ["find", *map(str, Path("/proc").glob("[0-9]*/fd")), "-lname", file]
    return bool(subprocess.run(find, capture_output=True, check=False).stdout)


def dying_after(step: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
    async def dies(*given: object) -> None:
        await step(*given)
        raise EOFError

    return dies


@pytest.fixture
async def driver(tmp_path: Path) -> AsyncIterator[QemuDriver]:
    found = QemuDriver(tmp_path)
    found.host.emulation = lambda: True
    yield found
    await found.close()


@pytest.fixture
async def spec(tmp_path: Path, driver: QemuDriver) -> AsyncIterator[InstanceSpec]:
    image = tiny_machine()
    for name in ("i", "v", "l"):
        (tmp_path / name).mkdir()
    subprocess.run(["qemu-img", "convert", "-O", "raw", str(image.disk), str(tmp_path / "v/root.img")], check=True)
    devices = {
        "root": {"type": "disk", "path": "/", "pool": "default"},
        "eth0": {**NIC, "name": "eth0", "hwaddr": "10:66:6a:00:00:01"},
    }
    places = (tmp_path / name for name in ("i", "v", "l"))
    found = InstanceSpec("v1", "default", *places, config=image.config(), devices=devices, type="virtual-machine")
    yield found
    if driver.status(found) is not RunStatus.STOPPED:
        await driver.stop(found, force=True)


async def said(driver: QemuDriver, spec: InstanceSpec, command: str) -> str:
    """Return what a command in a machine writes, once there is an agent to run it."""
    async with asyncio.timeout(BOOT_S):
        while True:
            try:
                session = await driver.exec(spec, ExecRequest(("sh", "-c", command), {"PATH": "/bin:/sbin"}))
                break
            except BadRequestError:
                await asyncio.sleep(1)
    try:
        return (await asyncio.wait_for(session.stdout.read(), BOOT_S)).decode()
    finally:
        await session.close()


async def put(driver: QemuDriver, spec: InstanceSpec, path: str, kind: str) -> None:
    """Make a directory, or append "!" to a file."""
    helper = await driver.files(spec, "put", [("path", path), ("type", kind), ("write", "append")])
    try:
        await helper.ask()
        if kind == "file":
            helper.writer.write(b"!")
            helper.writer.write_eof()
            await helper.ask()
    finally:
        await helper.close()


async def test_a_machine_has_what_it_was_given_and_hears_its_power_button(driver, spec, tmp_path):
    # what it doesn't let go of, as while it boots, is ejected: it would fall out later
    (tmp_path / "kept.img").write_bytes(bytes(1 << 20))
    kept = {"type": "disk", "source": str(tmp_path / "kept.img"), "io.bus": "virtio-blk"}
    await driver.start(
        replace(
            spec, devices={**spec.devices, "kept": kept, "eth1": {**NIC, "name": "eth1", "hwaddr": "10:66:6a:00:00:02"}}
        )
    )
    with patch.object(unplug, "_ask_guest", return_value=False) as asked:
        await driver.update_devices(spec)
    assert asked.call_count == 1, "it is waited for once"
    assert not is_open(kept["source"])

    places = "for I in /sys/class/net/eth*; do readlink -f $I/device; done"
    assert "0000:05:00.0" in await said(driver, spec, places)  # enp5s0 of a system with udev

    # what the files API has accepted is there
    await said(driver, spec, "cd /tmp; echo long >f; ln -s f link")
    await put(driver, spec, "/tmp/link", "file")
    assert await said(driver, spec, "cat /tmp/f") == "long\n!"
    await put(driver, spec, "/tmp", "directory")
    with pytest.raises(DriverError):
        await put(driver, spec, "/sys/new", "directory")

    # a nic and a disk come while it runs, and the root disk becomes slower
    with (tmp_path / "more.img").open("wb") as file:
        file.truncate(4 << 20)
    more = {"type": "disk", "source": str(tmp_path / "more.img")}
    root = {**spec.devices["root"], "limits.read": "20MB"}
    spec = replace(
        spec,
        devices={
            **spec.devices,
            "root": root,
            "eth1": {**NIC, "name": "eth1", "hwaddr": "10:66:6a:00:00:02"},
            "more": more,
        },
    )
    await driver.update_devices(spec)
    wait = (
        "until [ -e /sys/class/net/eth1 ] && [ -e /sys/block/sdb ]; do usleep 100000; done; cat /sys/block/sdb/size; "
    )
    told = await said(driver, spec, wait + places)
    assert told.startswith("8192\n")
    assert "0000:06:00.0" in told

    # of a disk that has gone nobody keeps a file open: that would keep the space of its volume
    (tmp_path / "gone.img").write_bytes(bytes(1 << 20))
    gone = {"type": "disk", "source": str(tmp_path / "gone.img")}
    with_it = replace(spec, devices={**spec.devices, "gone": gone})
    await driver.update_devices(with_it)
    await driver.update_devices(spec)
    assert not is_open(gone["source"])

    # a daemon dies before it has heard that a disk is in, or out: the next one makes it what the rows say
    for owner, step, tried, rows in ((hotplug, "_in", with_it, spec), (unplug.Unplugging, "take", spec, with_it)):
        await driver.update_devices(rows)
        with patch.object(owner, step, dying_after(getattr(owner, step))), pytest.raises(EOFError):
            await driver.update_devices(tried)
        await driver.update_devices(rows)
        assert is_open(gone["source"]) == (rows is with_it)
    await driver.update_devices(spec)

    # a frozen one is not asked for a disk: it would give it up later
    await driver.update_devices(replace(spec, devices={**spec.devices, "gone": {**gone, "io.bus": "virtio-blk"}}))
    await driver.freeze(spec)
    with patch.object(unplug, "OUT_S", 0), pytest.raises(DriverError, match="A frozen"):
        await driver.update_devices(spec)
    await driver.unfreeze(spec)
    await driver.update_devices(spec)

    # nor does it keep the file of one that has come and gone
    await driver.freeze(spec)
    await driver.update_devices(with_it)
    await driver.update_devices(spec)
    await driver.unfreeze(spec)
    assert not is_open(gone["source"])

    # calls that guests keep waiting, by not letting go of devices, keep nobody else waiting
    together = threading.Barrier(40)
    await asyncio.gather(*(driver._hypervisor.call(lambda _: together.wait(BOOT_S)) for _ in range(together.parties)))

    # a nic that has begun without a limit gets one
    spec = replace(spec, devices={**spec.devices, "eth0": {**spec.devices["eth0"], "limits.ingress": "8Mbit"}})
    await driver.update_devices(spec)
    assert b"rate 8Mbit" in subprocess.check_output(["tc", "qdisc", "show", "dev", host_interface(spec, "eth0")])

    # a virtual socket that it gives up at a change of devices comes back
    async with driver._require(spec).turn:  # else it may be back before it is seen to be gone
        await driver._hypervisor.with_domain(spec.disk_name, vsock.unplug)
    await driver.update_devices(spec)
    assert await said(driver, spec, "echo back") == "back\n"

    # a processor comes, too
    spec = replace(spec, config={**spec.config, "limits.cpu": "2"})
    await driver.apply_limits(spec)
    online = "until echo 1 >/sys/devices/system/cpu/cpu1/online; do usleep 100000; done; nproc"
    assert await said(driver, spec, online) == "2\n"

    # memory goes if its guest gives it back
    less = replace(spec, config={**spec.config, "limits.memory": "224MiB"})
    total, balloon = "set -- $(head -1 /proc/meminfo); echo $2", "cd /sys/bus/virtio/drivers/virtio_balloon"
    had_kib = int(await said(driver, spec, f"{balloon}; ls -d virtio* >/tmp/b; cat /tmp/b >unbind; {total}"))
    with patch.object(hotplug, "SHRINK_S", 0.2), pytest.raises(DriverError, match=r"to 224MiB \(currently 256MiB"):
        await driver.apply_limits(less)
    assert int(await said(driver, spec, f"{balloon}; cat /tmp/b >bind; sleep 1; {total}")) > had_kib - 1024
    with patch.object(hotplug, "SHRINK_S", BOOT_S):
        await driver.apply_limits(less)
    assert int(await said(driver, spec, total)) < had_kib - (28 << 10)
    await driver.apply_limits(spec)

    # it is stopped with its memory, and goes on with that: once, and with its devices where they are
    await said(driver, spec, "echo here >/tmp/x")  # no disk has it
    with pytest.raises(DriverError, match="It was started with"):  # it could never go on
        await driver.save(replace(spec, config={**spec.config, "limits.memory": "99MiB"}))
    with pytest.raises(DriverError, match='has not followed the change of device "gone"'):
        await driver.save(replace(spec, devices={**spec.devices, "gone": gone}))
    with pytest.raises(BadRequestError, match=r"after the change of security\.csm$"):
        await driver.save(replace(spec, config={**spec.config, "security.csm": "false"}))
    async with driver.remembered(spec):  # for a snapshot
        assert (spec.volume_dir / FILE).exists()
        left = {"driver": "null-co", "node-name": "memory"}  # as by a daemon that is killed now
        await driver._hypervisor.with_domain(spec.disk_name, lambda domain: ask(domain, "blockdev-add", left))
    assert not (spec.volume_dir / FILE).exists()
    assert await said(driver, spec, "cat /tmp/x") == "here\n"
    await driver.save(spec)
    assert driver.status(spec) is RunStatus.STOPPED
    subprocess.check_call(
        ["mount", "--bind", "-o", "ro", spec.volume_dir, spec.volume_dir]
    )  # as snapshots on btrfs are
    try:
        await driver.check_saved(spec)
    finally:
        subprocess.check_call(["umount", spec.volume_dir])
    with pytest.raises(BadRequestError, match=r"and limits\.cpu=2"):
        await driver.check_saved(replace(spec, config={**spec.config, "limits.cpu": "1"}))
    spec = replace(spec, stateful=True)
    with patch.object(memory, "transfer", side_effect=EOFError), patch.object(driver, "_undo"), pytest.raises(EOFError):
        await driver.start(spec)  # by a daemon that dies before the memory is read
    assert await driver.recover([spec]) == []
    await driver.start(spec)
    assert (await said(driver, spec, f"cat /tmp/x; touch /root/x && sync; {places}")).startswith("here\n")
    assert not (spec.volume_dir / FILE).exists()

    assert await said(driver, spec, "nproc") == "2\n"
    with pytest.raises(BadRequestError, match="only be taken from an emulated"):
        await driver.apply_limits(replace(spec, config={**spec.config, "limits.cpu": "1"}))

    # a nic that it doesn't let go of leads nowhere
    with patch.object(unplug.Unplugging, "take", side_effect=DriverError("kept")):
        await driver.update_devices(replace(spec, devices={**spec.devices, "eth0": {"type": "none"}}))
    assert host_interface(spec, "eth0").encode() not in subprocess.check_output(["ip", "link"])

    await driver.stop(spec, timeout_s=STOP_S)
    assert driver.status(spec) is RunStatus.STOPPED
    assert "Power down" in (spec.log_dir / "console.log").read_text(errors="replace")


async def test_it_starts_again_after_it_has_ended_in_a_stop_that_broke_off(
    driver: QemuDriver, spec: InstanceSpec
) -> None:
    """Nobody tidied up after it, and its next start, or arrival, waited for that for ever."""
    await driver.start(spec)
    with patch.object(driver, "_destroy", dying_after(driver._destroy)), pytest.raises(EOFError):
        await driver.stop(spec, force=True)
    await driver.start(spec)
    assert driver.status(spec) is RunStatus.RUNNING
