"""The disks of a virtual machine, as libvirt is told of them.

Owns their order, their names inside, and how fast they may be. Called by drivers/qemu/domain.py and, for machines that run, by
drivers/qemu/hotplug.py.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from incus_actors.domain.disk_devices import DRIVES
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.limits import parse_size_bytes
from incus_actors.drivers.qemu.tree import tag
from incus_actors.drivers.storage.base import DISK_FILE
from incus_actors.drivers.storage.raw_stream import open_disk
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import is_true

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

BUSES: Final = {"": "scsi", "auto": "scsi", "virtio-scsi": "scsi", "virtio-blk": "virtio", "usb": "usb"}
CACHES: Final = {"": "writeback", "none": "none", "writeback": "writeback", "unsafe": "unsafe"}
ROOT_NODE: Final = "root"  #: what QEMU calls the disk of a machine
_ROOT_ALIAS: Final = "ua-root"  #: and libvirt its device
_SPEED_MAX: Final = 10**15  #: libvirt takes no more


def boot_order(devices: Mapping[str, Mapping[str, str]], name: str) -> int:
    """Return when the firmware tries a device, 0 for never: those with a priority first, the highest before all; then the
    root disk."""

    def rank(one: str) -> tuple[int, bool, str]:
        return -int(devices[one].get("boot.priority") or 0), not _is_root(devices[one]), one

    able = [one for one, device in devices.items() if device.get("boot.priority") or _is_root(device)]
    return sorted(able, key=rank).index(name) + 1 if name in able else 0


def _is_root(device: Mapping[str, str]) -> bool:
    return device.get("type") == "disk" and device.get("path") == "/"


def disks(spec: InstanceSpec, agent_drive: Path) -> Iterator[Element]:
    """Yield all disks: that of the machine, those of its devices, and the CD-ROM with its agent."""
    given = {name: device for name, device in spec.devices.items() if device.get("type") == "disk"}
    shared = directories(spec)
    named = [
        (name, device) for name, device in given.items() if device.get("source") not in DRIVES and name not in shared
    ]
    letters = {"sd": 0, "vd": 0}
    for name, device in sorted(named, key=lambda item: (not _is_root(item[1]), item[0])):
        source = spec.volume_dir / DISK_FILE if _is_root(device) else Path(device["source"])
        _check_source(name, device)
        yield _disk(name, device, source, boot_order(spec.devices, name), letters)
    yield _drive(agent_drive, letters["sd"], "incus_agent")
    if needs_cloud_drive(spec):
        yield _drive(cloud_drive(spec), letters["sd"] + 1, "incus_cloud-init")


def check_serials(spec: InstanceSpec) -> None:
    """Raise BadRequestError if two disks would have one serial number: by that they are unplugged, slowed down, and put where they were."""
    taken = {serial("agent"), *([serial("cloud-init")] if needs_cloud_drive(spec) else [])}
    for name, device in sorted(spec.devices.items()):
        if device.get("type") == "disk" and device.get("source") not in DRIVES:
            if serial(name) in taken:
                text = f'Device "{name}": the virtual machine knows another disk as "{serial(name)}"'
                raise BadRequestError(text, remedy="give it another name")
            taken.add(serial(name))


def check_plain(spec: InstanceSpec) -> None:
    """Raise DriverError if a volume of a machine has a link, a node or a pipe as its disk: QEMU would open that as root. Nothing should leave one there."""
    for name, device in spec.devices.items():
        if _is_root(device) or "content" in device:
            try:
                os.close(open_disk(spec.volume_dir / DISK_FILE if _is_root(device) else device["source"]))
            except OSError as error:
                raise DriverError(f'Failed to start device "{name}": {error.strerror}') from error


def kept_open(node: str, file: Path, cache: str = "") -> list[str]:
    """Return the arguments by which QEMU opens a file for writing, once and for all.

    What libvirt has it open is opened anew whenever writing begins or ends, and a live migration is both. By then QEMU is a user who may open nothing.
    """
    how = {"discard": "unmap", "cache": {"direct": cache == "none", "no-flush": cache == "unsafe"}}
    below = {"driver": "file", "filename": str(file), "auto-read-only": False, **how}
    return ["-blockdev", json.dumps({"driver": "raw", "node-name": node, "file": below, **how})]


def root_kept_open(spec: InstanceSpec) -> tuple[list[str], list[Element]]:
    """Return such arguments for the disk of a machine, and what tells libvirt to have its device use that one; nothing if it has no disk."""
    root = next((device for device in spec.devices.values() if _is_root(device)), None)
    if root is None:
        return [], []
    drive = tag("qemu:property", name="drive", type="string", value=ROOT_NODE)
    override = tag("qemu:override", tag("qemu:device", tag("qemu:frontend", drive), alias=_ROOT_ALIAS))
    return kept_open(ROOT_NODE, spec.volume_dir / DISK_FILE, root.get("io.cache", "")), [override]


def directories(spec: InstanceSpec) -> dict[str, Mapping[str, str]]:
    """Return the disks of a machine that are directories of the host, by their names: they have a place inside."""
    return {name: device for name, device in sorted(spec.devices.items()) if is_directory(device)}


def is_directory(device: Mapping[str, str]) -> bool:
    """Return whether a device is a directory of the host."""
    return device.get("type") == "disk" and device.get("path", "/") != "/"


def _is_iso(device: Mapping[str, str]) -> bool:
    return device.get("content") == "iso" or Path(device.get("source", "")).suffix == ".iso"


def is_read_only(device: Mapping[str, str]) -> bool:
    """Return whether a machine can't write to a disk."""
    return _is_iso(device) or is_true(device.get("readonly"))


def needs_cloud_drive(spec: InstanceSpec) -> bool:
    """Return whether a machine shall find what cloud-init is to do on a CD-ROM."""
    return any(device.get("source") == "cloud-init:config" for device in spec.devices.values())


def cloud_drive(spec: InstanceSpec) -> Path:
    """Return the file that is that CD-ROM."""
    return spec.instance_dir / "cloud-init.iso"


def _drive(source: Path, number: int, name: str) -> Element:
    return tag(
        "disk",
        tag("driver", name="qemu", type="raw"),
        tag("source", file=source),
        tag("target", dev=_letter("sd", number), bus="scsi"),
        tag("readonly"),
        tag("serial", text=name),
        type="file",
        device="cdrom",
    )


def _letter(prefix: str, number: int) -> str:
    """Return sda, sdb … sdz, sdaa …"""
    text, number = "", number + 1
    while number:
        number, rest = divmod(number - 1, 26)
        text = chr(ord("a") + rest) + text
    return prefix + text


def disk_alone(name: str, device: Mapping[str, str], used: Collection[str]) -> Element:
    """Return a disk for a machine that runs, whose disks have the names `used`. Raises BadRequestError."""
    letters = {"sd": 0, "vd": 0}
    for prefix in letters:
        while _letter(prefix, letters[prefix]) in used:
            letters[prefix] += 1
    _check_source(name, device)
    return _disk(name, device, Path(device["source"]), 0, letters)


def _check_source(name: str, device: Mapping[str, str]) -> None:
    if device.get("beneath"):  # QEMU opens it by itself: what is there by then, nobody can promise
        raise BadRequestError(
            f'Device "{name}": paths of the host can\'t be given to virtual machines of restricted projects yet'
        )


def _disk(name: str, device: Mapping[str, str], source: Path, order: int, letters: dict[str, int]) -> Element:
    bus = BUSES[device.get("io.bus", "")]
    iso = _is_iso(device)
    prefix = "vd" if bus == "virtio" and not iso else "sd"
    letters[prefix] += 1
    block = str(source).startswith("/dev/")
    cache = CACHES[device.get("io.cache", "")]
    limits = [tag(key, text=str(value)) for key, value in speeds(device).items() if value]
    return tag(
        "disk",
        tag("driver", name="qemu", type="raw", cache=cache, discard="unmap"),
        tag("source", dev=source) if block else tag("source", file=source),
        tag("target", dev=_letter(prefix, letters[prefix] - 1), bus="scsi" if iso and bus == "virtio" else bus),
        *([tag("iotune", *limits)] if limits else []),
        *([tag("readonly")] if is_read_only(device) else []),
        *([tag("boot", order=order)] if order else []),
        tag("serial", text=serial(name)),
        *([tag("alias", name=_ROOT_ALIAS)] if _is_root(device) else []),
        type="block" if block else "file",
        device="cdrom" if iso else "disk",
    )


def speeds(device: Mapping[str, str]) -> dict[str, int]:
    """Return how fast a disk may be, by libvirt's names; 0: as fast as it can. Raises BadRequestError."""
    found = {}
    for way in ("read", "write"):
        text = device.get("limits.max") or device.get(f"limits.{way}", "")
        number = text.removesuffix("iops")
        found[f"{way}_iops_sec"] = int(number) if text.endswith("iops") and number.isdecimal() else 0
        found[f"{way}_bytes_sec"] = parse_size_bytes(text) if text and not text.endswith("iops") else 0
    return {name: min(speed, _SPEED_MAX) for name, speed in found.items()}


def serial(name: str) -> str:
    """Return how a machine sees which device a disk is: "incus_" and its name, as far as 36 characters allow."""
    plain = re.sub(r"[^A-Za-z0-9_.-]", "-", name)
    return f"incus_{plain}" if len(plain) <= 30 else f"incus_{hashlib.sha256(name.encode()).hexdigest()[:30]}"
