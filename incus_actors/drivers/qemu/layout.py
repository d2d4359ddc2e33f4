"""Where a running virtual machine has its devices: whoever goes on with its memory must have them at the same places.

Owns the way from libvirt's description of a machine to that, and from there into a definition; pure. Devices that have come while it ran are
not where a machine that begins anew has them. Must take nothing from a layout but places: it may have been in a stranger's hands.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final

from msgspec import Struct, field

from incus_actors.drivers.base import guests_words
from incus_actors.drivers.qemu.tree import tag
from incus_actors.errors import BadRequestError

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

PORT: Final = "devices/controller[@model='pcie-root-port']"
_MORE_SCSI: Final = "devices/controller[@model='virtio-scsi'][@index!='0']"  #: one for every seven disks
_PORTS_MAX: Final = 200
_MACHINE: Final = re.compile(r"pc-q35-[0-9.]{1,8}")
_NAME: Final = re.compile(r"[sv]d[a-z]{1,3}")


class Layout(Struct, frozen=True):
    """`machine`: what QEMU calls this kind, with its version. `disks`: by serial number the name, and the port of one that has its own, else 0.
    `nics`: by MAC address the port. `parts`: what it is made of, by what users call that; only compared."""

    machine: str
    memory_kib: int
    processors: int
    ports: int
    disks: dict[str, tuple[str, int]]
    nics: dict[str, int]
    processors_max: int = 0
    parts: dict[str, str] = field(default_factory=dict)
    controllers: dict[int, int] = field(default_factory=dict)  #: of SCSI, the ports of all but the first


def layout_of(domain: Element) -> Layout:
    """Return the layout of a machine as libvirt describes it."""
    return Layout(
        machine=_attribute(domain, "os/type", "machine"),
        memory_kib=int(domain.findtext("memory", "0")),
        processors=_processors(domain),
        processors_max=int(domain.findtext("vcpu", "1")),
        ports=len(domain.findall(PORT)),
        disks={
            disk.findtext("serial", ""): (_attribute(disk, "target", "dev"), _port(disk))
            for disk in domain.iterfind("devices/disk")
        },
        nics={_attribute(nic, "mac", "address"): _port(nic) for nic in domain.iterfind("devices/interface")},
        parts=_parts(domain),
        controllers={int(one.get("index", "0")): _port(one) for one in domain.iterfind(_MORE_SCSI)},
    )


def _parts(domain: Element) -> dict[str, str]:
    """Return what has a share in a machine's memory: the same for a definition and for libvirt's description of what runs by it."""
    words = [one.get("value", "") for one in domain.iter() if one.tag.endswith(("}arg", ":arg"))]
    given = words[words.index("-sandbox") + 2 :] if "-sandbox" in words else []  # the last one of ours
    nics = [
        (nic.find("mtu") is None, _attribute(nic, "rom", "enabled") == "no")
        for nic in domain.iterfind("devices/interface")
    ]
    found: dict[str, object] = {
        "the use of KVM": domain.get("type") == "kvm",
        "security.csm": domain.find("os/loader") is None,
        "security.secureboot": _attribute(domain, "os/loader", "secure") == "yes",
        "raw.qemu": hashlib.sha256(repr(given).encode()).hexdigest(),
        "the TPM": domain.find("devices/tpm") is not None,
        "the use of io.bus=usb": domain.find("devices/controller[@model='qemu-xhci']") is not None,
        "nics": sorted(nics),
    }
    for disk in domain.iterfind("devices/disk"):
        name = disk.findtext("serial", "").removeprefix("incus_")
        found[f'device "{name}"'] = disk.get("device"), _attribute(disk, "target", "bus")
    for directory in domain.iterfind("devices/filesystem/target"):
        found[f'device "{directory.get("dir", "").removeprefix("incus_")}"'] = "directory"
    return {name: str(value) for name, value in found.items()}


def _check_parts(had: dict[str, str], has: dict[str, str]) -> None:
    """Raise BadRequestError unless they are the same; older releases have not noted them."""
    if had and (names := sorted({name for name, _ in had.items() ^ has.items()})):
        raise BadRequestError(
            f"It can't go on with its memory after the change of {guests_words(', '.join(names))}",
            remedy="take that back, or start it anew without its memory",
        )


def _processors(domain: Element) -> int:
    return int(_attribute(domain, "vcpu", "current") or domain.findtext("vcpu", "1"))


def _attribute(element: Element, path: str, name: str) -> str:
    found = element.find(path)
    return "" if found is None else found.get(name, "")


def _port(device: Element) -> int:
    address = device.find("address[@type='pci']")
    return 0 if address is None else int(address.get("bus", "0"), 0)


def _check_size(layout: Layout, memory_mib: int, processors: int) -> None:
    """Raise BadRequestError unless it is that of a machine of this size."""
    if (memory_mib << 10, processors) != (layout.memory_kib, layout.processors):
        raise BadRequestError(
            f"Its saved state is that of a machine with limits.memory={layout.memory_kib >> 10}MiB and"
            f" limits.cpu={layout.processors}"
        )


def settle(domain: Element, layout: Layout) -> None:
    """Put the devices of a definition where they were. Raises BadRequestError if it is a machine of another size, or of other parts."""
    _check_size(layout, int(domain.findtext("memory", "0")), _processors(domain))
    _check_parts(layout.parts, _parts(domain))
    kind, devices = domain.find("os/type"), domain.find("devices")
    fits = _MACHINE.fullmatch(layout.machine) and 0 < layout.ports <= _PORTS_MAX
    if kind is None or devices is None or not fits or not all(0 < one < layout.ports for one in layout.controllers):
        raise BadRequestError("Its saved state is that of another machine")
    kind.set("machine", layout.machine)
    for controller in domain.findall(PORT):
        devices.remove(controller)
    for index in range(1, layout.ports + 1):
        devices.append(tag("controller", type="pci", index=index, model="pcie-root-port"))
    for index, port in layout.controllers.items():
        devices.append(controller := tag("controller", type="scsi", index=index, model="virtio-scsi"))
        _plug_into(controller, port)
    for disk in devices.iterfind("disk"):
        name, port = layout.disks.get(disk.findtext("serial", ""), ("", 0))
        target = disk.find("target")
        if target is not None and _NAME.fullmatch(name):
            target.set("dev", name)
            _plug_into(disk, port)
    for socket in devices.iterfind("vsock"):
        _plug_into(socket, layout.ports)  # always the last one
    for nic in devices.iterfind("interface"):
        _plug_into(nic, layout.nics.get(_attribute(nic, "mac", "address"), 0))


def _plug_into(device: Element, port: int) -> None:
    """Put a device that has a port to itself there; 0: it has none."""
    if not port:
        return
    address = device.find("address")
    if address is None:
        address = tag("address", type="pci", domain=0, slot=0, function=0)
        device.append(address)
    address.set("bus", str(port))
