"""What comes and goes while a virtual machine runs: disks, nics, memory, processors.

Owns the file `machine.json` beside an instance, which says what the machine was given, also to a daemon that comes later.
Called by drivers/qemu/driver.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from incus_actors.domain.disk_devices import DRIVES
from incus_actors.drivers import processes
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.lxc import device_notes, nat, nics
from incus_actors.drivers.lxc.config import PAIRED
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.qemu.disks import disk_alone, is_directory, serial, speeds
from incus_actors.drivers.qemu.domain import free_port, interface, memory_mib, processors
from incus_actors.drivers.qemu.hypervisor import Hypervisor
from incus_actors.drivers.qemu.layout import layout_of
from incus_actors.drivers.qemu.monitor import ask
from incus_actors.drivers.qemu.tree import LIVE, devices_of, tree_of, written
from incus_actors.drivers.qemu.unplug import Still, Unplugging
from incus_actors.drivers.storage.raw_stream import open_disk
from incus_actors.errors import BadRequestError

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

_log = logging.getLogger(__name__)

SHRINK_S: Final = 10.0  #: how long a guest may take to give memory back
_SIZE: Final = "size of the machine"  #: no device of a user can have this name: it has spaces
_HANDED: Final = "incus-actors disk"  #: marks the files that we give QEMU past libvirt
_INDIFFERENT: Final = ("boot.priority", "initial.", "limits.", "size", "user.")

Device = Mapping[str, str]


def _file(spec: InstanceSpec) -> Path:
    return spec.instance_dir / "machine.json"


async def begun(spec: InstanceSpec) -> None:
    """Record what a machine starts with, and lead to it as its proxies say. Raises DriverError."""
    _note(spec, _disks(spec), _size(spec))
    await nat.plug(spec)


async def ended(helper: NetworkHelper, spec: InstanceSpec) -> None:
    """Remove what the devices of a machine that has ended leave on the host."""
    await nat.ended(spec)
    await nics.ended(helper, spec)


def _note(spec: InstanceSpec, disks: Mapping[str, Device], size: Device) -> None:
    device_notes.write(_file(spec), {**disks, _SIZE: size})


def _noted(spec: InstanceSpec) -> tuple[dict[str, dict[str, str]], dict[str, str]]:
    found = device_notes.read(_file(spec))
    size = found.pop(_SIZE, {})
    return found, size


def _size(spec: InstanceSpec) -> dict[str, str]:
    mib = memory_mib(spec.config, processes.memory_total_bytes())
    return {"memory": str(mib), "processors": str(processors(spec.config, 1 << 10))}


def _disks(spec: InstanceSpec) -> dict[str, dict[str, str]]:
    """Return the disks of a machine with what can't change while it runs; its root disk is always there."""
    return {
        name: {key: value for key, value in device.items() if not key.startswith(_INDIFFERENT)}
        for name, device in spec.devices.items()
        if device.get("type") == "disk" and device.get("path") != "/"
    }


def lagging_disks(spec: InstanceSpec) -> list[str]:
    """Return the names of the disks that a running machine has and is not to have, or the other way round."""
    there, wanted = _noted(spec)[0], _disks(spec)
    return sorted(name for name in there.keys() | wanted.keys() if there.get(name) != wanted.get(name))


async def resize(hypervisor: Hypervisor, spec: InstanceSpec) -> None:
    """Give a running machine the memory and the processors that it is to have now. Raises BadRequestError for more than it has room for, DriverError."""
    disks, was = _noted(spec)
    now = _size(spec)
    if not was or was == now:
        return
    began = int(was.get("began") or was["memory"])
    if int(now["memory"]) > began:
        raise BadRequestError(
            "Cannot increase memory size beyond boot time size when VM is running"
            f" (Boot time size {began}MiB, new size {now['memory']}MiB)"
        )
    if was["memory"] != now["memory"]:  # first: processors that came can't always go again
        await _set_memory(hypervisor, spec, int(was["memory"]), int(now["memory"]))
        _note(spec, disks, {**was, "memory": now["memory"], "began": str(began)})
    if was["processors"] != now["processors"]:
        await hypervisor.with_domain(spec.disk_name, lambda domain: _set_processors(domain, spec))
        _note(spec, disks, {**now, "began": str(began)})


async def _set_memory(hypervisor: Hypervisor, spec: InstanceSpec, was_mib: int, mib: int) -> None:
    """Return when the guest has no more than that. Raises DriverError; it may have what it had then."""
    await hypervisor.with_domain(spec.disk_name, lambda domain: domain.setMemoryFlags(mib << 10, LIVE))
    until = time.monotonic() + SHRINK_S
    while mib < was_mib:
        has_mib = (await hypervisor.with_domain(spec.disk_name, partial(ask, command="query-balloon")))["actual"] >> 20
        if has_mib <= mib:
            return
        if time.monotonic() > until:
            await hypervisor.with_domain(spec.disk_name, lambda domain: domain.setMemoryFlags(was_mib << 10, LIVE))
            raise DriverError(
                f"Failed setting memory to {mib}MiB (currently {has_mib}MiB) as it was taking too long",
                remedy="its guest needs the driver virtio_balloon and must not use that memory; or stop it first",
            )
        await asyncio.sleep(0.1)


def _set_processors(domain: Any, spec: InstanceSpec) -> None:
    """Raises BadRequestError, libvirt.libvirtError when the machine keeps one."""
    count, pinned = processors(spec.config, 1 << 10)
    tree = tree_of(domain)
    if pinned or tree.find("cputune/vcpupin") is not None:
        raise BadRequestError("Pinned processors of a virtual machine can only be changed while it is stopped")
    if count > (most := int(tree.findtext("vcpu", "1"))):
        raise BadRequestError(f"The virtual machine has room for {most} processors until it is started anew")
    if count < layout_of(tree).processors and tree.get("type") != "kvm":  # QEMU goes on using what it has freed then
        raise BadRequestError("Processors can only be taken from an emulated virtual machine while it is stopped")
    domain.setVcpusFlags(count, LIVE)


async def plug(hypervisor: Hypervisor, helper: NetworkHelper, spec: InstanceSpec, still: Still) -> None:
    """Give a running machine exactly the disks and nics of `spec`: first out, then in. Raises DriverError; what was done until
    then is recorded."""
    there, size = _noted(spec)
    wanted, out = _disks(spec), Unplugging(hypervisor, spec, still)
    if {name: disk for name, disk in there.items() if is_directory(disk)} != {
        name: disk for name, disk in wanted.items() if is_directory(disk)
    }:
        raise BadRequestError("The directories that a virtual machine sees can only be changed while it is stopped")
    for name in await hypervisor.with_domain(spec.disk_name, lambda domain: _missing(domain, there)):
        del there[name]
        _note(spec, there, size)
    for name in [name for name, disk in there.items() if wanted.get(name) != disk]:
        await out.take("disk", partial(_is_disk, name))
        await hypervisor.with_domain(spec.disk_name, close_unused)  # it may have stood still for that
        del there[name]
        _note(spec, there, size)
    for name, disk in wanted.items():
        if name not in there:
            if disk.get("source") not in DRIVES:  # first: libvirt goes on when the daemon dies
                _note(spec, {**there, name: disk}, size)
            await _in(
                hypervisor, spec, name, lambda tree, name=name: disk_alone(name, spec.devices[name], _names(tree))
            )
            there[name] = disk
            _note(spec, there, size)
    await hypervisor.with_domain(spec.disk_name, lambda domain: _slow(domain, spec.devices))
    await nics.plug(helper, spec, 0, _Hands(hypervisor, helper, spec, out))
    await nat.plug(spec)


def _is_disk(name: str, disk: Element) -> bool:
    return disk.findtext("serial") == serial(name)


def _missing(domain: Any, noted: Mapping[str, Device]) -> list[str]:
    """Return the names of disks that are noted and that a machine hasn't, as after a plugging that was broken off; QEMU closes what it was handed
    for them."""
    serials = {disk.findtext("serial") for disk in devices_of(domain, "disk")}
    plugged = (name for name, disk in noted.items() if not is_directory(disk) and disk.get("source") not in DRIVES)
    missing = [name for name in plugged if serial(name) not in serials]
    if missing:
        close_unused(domain)
    return missing


def close_unused(domain: Any) -> None:
    """Have QEMU close the files of disks that it hasn't; it doesn't while the machine stands still. Called in a thread."""
    for files in ask(domain, "query-fdsets"):
        if any(file.get("opaque") == _HANDED for file in files["fds"]):
            ask(domain, "remove-fd", {"fdset-id": files["fdset-id"]})


def _slow(domain: Any, devices: Mapping[str, Device]) -> None:
    """Let disks be as fast as they may be now."""
    wanted = {serial(name): speeds(device) for name, device in devices.items() if device.get("type") == "disk"}
    for disk in devices_of(domain, "disk"):
        target, limits = disk.find("target"), wanted.get(disk.findtext("serial", ""))
        if target is not None and limits is not None:
            now = {key: int(disk.findtext(f"iotune/{key}", "0")) for key in limits}
            if now != limits:
                domain.setBlockIoTune(target.get("dev"), limits, LIVE)


class _Hands:
    """Gives nics to a machine and takes them away: see nics.Hands."""

    def __init__(self, hypervisor: Hypervisor, helper: NetworkHelper, spec: InstanceSpec, out: Unplugging) -> None:
        self._out = out
        self._hypervisor = hypervisor
        self._helper = helper
        self._spec = spec

    async def give(self, name: str, nic: Device) -> None:
        """Make its end on the host, then the nic."""
        await nics.make_tap(self._helper, nic)
        try:
            await nics.load_filters(self._helper, nic)
            await _in(self._hypervisor, self._spec, name, lambda tree: interface(nic, port=free_port(tree)))
        except DriverError:
            await nics.remove_tap(self._helper, nic)
            raise

    async def take(self, name: str, nic: Device) -> None:
        """The other way round. A machine that keeps the nic, or is frozen, loses its end on the host all the same."""

        def is_it(tag: Element) -> bool:
            target, mac = tag.find("target"), tag.find("mac")
            hwaddr = mac is not None and mac.get("address") == nic.get("hwaddr")
            return hwaddr or (target is not None and target.get("dev") == nic["host_name"])

        try:
            await self._out.take("interface", is_it)
        except DriverError as error:
            if nic["nictype"] not in PAIRED:
                raise
            _log.warning("%s keeps nic %s, which leads nowhere from now on: %s", self._spec.name, name, error)
            await self._hypervisor.with_domain(self._spec.disk_name, lambda domain: _close_taps(domain, is_it))
        await nics.remove_tap(self._helper, nic)


def _close_taps(domain: Any, is_it: Callable[[Element], bool]) -> None:
    """QEMU would ask one that is gone for packets without a pause."""
    for alias in (alias for tag in filter(is_it, devices_of(domain, "interface")) for alias in tag.iterfind("alias")):
        with contextlib.suppress(DriverError):  # it has kept an earlier nic of this name, too
            ask(domain, "netdev_del", {"id": f"host{alias.get('name')}"})


def _names(tree: Element) -> set[str]:
    """Return the names of the disks that a machine has."""
    return {target.get("dev", "") for target in tree.iterfind("devices/disk/target")}


def _attach(domain: Any, element: Element) -> None:
    """Plug a device in. Raises DriverError, libvirt.libvirtError."""
    source = element.find("source")
    path = None if element.tag != "disk" or source is None else source.get("file") or source.get("dev")
    if source is None or path is None:
        domain.attachDeviceFlags(written(element), LIVE)
        return
    # QEMU may not open files any more: it is given them open. It begins with reading, also where it will write.
    modes = (os.O_RDONLY,) if element.find("readonly") is not None else (os.O_RDWR, os.O_RDONLY)
    group = element.findtext("serial", "")
    source.set("fdgroup", group)
    with contextlib.ExitStack() as opened:
        files = []
        for mode in modes:
            try:
                files.append(open_disk(path, mode))
            except OSError as error:
                raise DriverError(f"{path}: {error.strerror}") from error
            opened.callback(os.close, files[-1])
        domain.FDAssociate(group, files, 0)
        try:
            _attach_open(domain, written(element), files)
        finally:
            # libvirt keeps the files of a group until the machine ends, and with them the space of a volume that was deleted since
            with Path(os.devnull).open("rb") as nothing:
                domain.FDAssociate(group, [nothing.fileno()], 0)


def _attach_open(domain: Any, xml: str, files: list[int]) -> None:
    """Plug in a disk whose files are open. Raises libvirt.libvirtError.

    libvirt 9.0 forgets to hand them over when a machine runs, and then QEMU misses their set by its number. The next try has the next
    number: under that one they are there.
    """
    import libvirt
    import libvirt_qemu

    try:
        domain.attachDeviceFlags(xml, LIVE)
    except libvirt.libvirtError as error:
        missed = re.search(r"Could not dup FD for /dev/fdset/(\d+) ", str(error))
        if missed is None:
            raise
        number = {"fdset-id": int(missed[1]) + 1}
        for file in files:
            ask(domain, "add-fd", {**number, "opaque": _HANDED}, file=file)
        try:
            domain.attachDeviceFlags(xml, LIVE)
        finally:  # what QEMU uses stays open until the disk goes
            libvirt_qemu.qemuMonitorCommand(domain, json.dumps({"execute": "remove-fd", "arguments": number}), 0)


async def _in(hypervisor: Hypervisor, spec: InstanceSpec, name: str, make: Any) -> None:
    """Plug in what `make(the machine as it is)` returns. Raises DriverError."""

    def work(domain: Any) -> None:
        element = make(tree_of(domain))
        _attach(domain, element)

    try:
        await hypervisor.with_domain(spec.disk_name, work)
    except DriverError as error:
        raise DriverError(f'Failed to start device "{name}": {error}') from error
