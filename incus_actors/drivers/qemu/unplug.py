"""How a disk or a nic leaves a running machine.

Owns the order: its guest is asked, and if that doesn't let go, the device is ejected for it. The question can't be taken back, so after a refusal the device
would fall out at some later time. Called by drivers/qemu/hotplug.py.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Final

from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.qemu.hypervisor import Hypervisor
from incus_actors.drivers.qemu.monitor import ask, is_paused
from incus_actors.drivers.qemu.tree import LIVE, devices_of, written

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

_log = logging.getLogger(__name__)

OUT_S: Final = 20.0
_EJECTED_S: Final = 20.0  #: until libvirt has heard of it
_LOOK_S: Final = 0.1
_ASKED: Final = "already in the process of unplug"  #: not every QEMU asks a guest twice
_PCI: Final = "address[@type='pci']"
_EJECT, _SELECT = (
    0x08,
    0x10,
)  #: registers of QEMU's ACPI PCI hotplug (its docs/specs/acpi_pci_hotplug.rst), from their base

Still = Callable[[InstanceSpec], AbstractAsyncContextManager[None]]  #: has a machine stand still
_Find = Callable[[Any], list["Element"]]


class Unplugging:
    """For one change of a machine's devices: a guest that has kept one isn't waited for again."""

    def __init__(self, hypervisor: Hypervisor, spec: InstanceSpec, still: Still) -> None:
        self._hypervisor, self._spec, self._still = hypervisor, spec, still
        self._deaf = False

    async def take(self, kind: str, is_it: Callable[[Element], bool]) -> None:
        """Take a device out and wait until it is. Raises DriverError, also if its guest would have to be asked and is frozen."""

        def find(domain: Any) -> list[Element]:
            return list(filter(is_it, devices_of(domain, kind)))

        def lets_go(domain: Any) -> bool:
            return not (self._deaf and any(map(_is_card, find(domain)))) and _ask_guest(domain, find)

        if await self._hypervisor.with_domain(self._spec.disk_name, lets_go):
            return
        _log.warning("%s does not let go of its %s: it is ejected", self._spec.name, kind)
        self._deaf = True
        async with self._still(self._spec):
            await self._hypervisor.with_domain(self._spec.disk_name, lambda domain: _eject(domain, find))


def _is_card(device: Element) -> bool:
    """Only for these the guest is asked."""
    return device.find(_PCI) is not None


def _ask_guest(domain: Any, find: _Find) -> bool:
    """Ask again and again, for one that boots doesn't hear it; return whether it has let go. Called in a thread."""
    until = time.monotonic() + OUT_S
    frozen = DriverError("A frozen virtual machine can't let go of the device", remedy="resume it first")
    while is_paused(domain) and any(tag.tag == "disk" and _is_card(tag) for tag in find(domain)):
        if time.monotonic() > until - OUT_S / 2:
            raise frozen
        time.sleep(_LOOK_S)  # it may only stand still for a snapshot
    while True:
        for tag in find(domain):
            _detach(domain, tag)
        if not (kept := find(domain)):
            return True
        if time.monotonic() > until:
            if is_paused(domain) and kept[0].tag != "disk":  # a nic is cut off on the host, and goes when it is resumed
                raise frozen
            return False
        time.sleep(_LOOK_S)


def _detach(domain: Any, device: Element) -> None:
    """libvirt waits some seconds for the guest."""
    import libvirt

    try:
        domain.detachDeviceFlags(written(device), LIVE)
    except libvirt.libvirtError as error:
        if error.get_error_code() != libvirt.VIR_ERR_DEVICE_MISSING and _ASKED not in str(error):
            raise


def _eject(domain: Any, find: _Find) -> None:
    """Do what the guest would have done last. It must stand still: it has the same registers. Called in a thread."""

    def value(path: str, name: str) -> int:
        return int(ask(domain, "qom-get", {"path": path, "property": name}))

    def monitor(line: str) -> str:
        return str(ask(domain, "human-monitor-command", {"command-line": line}))

    for address in (address for tag in find(domain) for address in tag.iterfind(_PCI)):
        port, slot = f"pci.{int(address.attrib['bus'], 0)}", int(address.attrib["slot"], 0)
        base = value("/machine/acpi-device", "acpi-pcihp-io-base")
        bus = value(f"/machine/peripheral/{port}/{port}", "acpi-pcihp-bsel")
        selected = int(monitor(f"i /w {base + _SELECT}").rpartition("=")[2], 16)
        for register, word in ((_SELECT, bus), (_EJECT, 1 << slot), (_SELECT, selected)):
            monitor(f"o /w {base + register} {word}")
    until = time.monotonic() + _EJECTED_S
    while find(domain):
        if time.monotonic() > until:
            raise DriverError("The virtual machine does not let go of the device", remedy="stop it first")
        time.sleep(_LOOK_S)
