"""Which drivers this machine has, and why not the others.

Owns the choice at start. Called by the daemon's composition root and by the server object; must never choose in
silence: every driver that is left out has its reason.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec import Struct, field

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import Availability, InstanceDriver
from incus_actors.drivers.images.files import ImageFileStore
from incus_actors.drivers.instances import InstanceDrivers
from incus_actors.drivers.lxc.driver import LxcDriver
from incus_actors.drivers.lxc.lease_groups import LeaseGroups
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.qemu.driver import QemuDriver
from incus_actors.drivers.storage.base import StorageDriver
from incus_actors.drivers.storage.btrfs.driver import BtrfsStorage
from incus_actors.drivers.storage.dir import DirStorage
from incus_actors.errors import MemberError

with lazy.imports():
    from incus_actors.drivers.process.driver import ProcessDriver
    from incus_actors.drivers.storage.lvm.driver import LvmStorage
    from incus_actors.drivers.storage.zfs.driver import ZfsStorage

_LATE = ("zfs", "lvm")


class Drivers(Struct, frozen=True):
    """What the actors work with. `reasons`: every driver looked at → what was found."""

    instances: InstanceDrivers
    storage: dict[str, StorageDriver]
    images: ImageFileStore
    machines: QemuDriver
    reasons: dict[str, Availability] = field(default_factory=dict)
    lease_groups: LeaseGroups | None = None  #: None: instances can't be frozen from outside here


async def probe_again(drivers: Drivers, directory: Path, name: str) -> StorageDriver | None:
    """Return ZFS or LVM if it works by now: their services may come after the daemon. `reasons` says what was found."""
    driver = _storage_drivers(directory).get(name) if name in _LATE and name in drivers.reasons else None
    if driver is None:
        return None
    found = drivers.reasons[name] = await asyncio.to_thread(driver.availability)
    return driver if found.available else None


def choose_drivers(directory: Path, *, instance_driver: str = "", helper: NetworkHelper | None = None) -> Drivers:
    """Look what works; `instance_driver` ("lxc", "process") insists on one for containers. Blocks some 20 ms.

    Raises MemberError when the one insisted on does not work here.
    """
    lxc = LxcDriver(directory, helper)
    containers: InstanceDriver = lxc
    pools = _storage_drivers(directory)
    with ThreadPoolExecutor(thread_name_prefix="probe") as probes:  # each waits for a program
        asked = {name: probes.submit(driver.availability) for name, driver in pools.items()}
        reasons = {"lxc": lxc.availability()}
    if instance_driver == "process" or not reasons["lxc"].available:
        containers = ProcessDriver(directory)
        reasons["process"] = containers.availability()
    if instance_driver and instance_driver not in reasons:
        raise MemberError(f"There is no instance driver {instance_driver}")
    if instance_driver and not reasons[instance_driver].available:
        raise MemberError(f"The instance driver {instance_driver} does not work: {reasons[instance_driver].reason}")
    reasons |= {name: Availability(False, f"Required tool '{name}' is missing") for name in _LATE}
    reasons |= {name: answer.result() for name, answer in asked.items()}
    machines = QemuDriver(directory, helper)
    return Drivers(
        instances=InstanceDrivers(
            {"container": containers, "virtual-machine": machines},
            {"virtual-machine": machines.host.refusal},
        ),
        machines=machines,
        storage={name: driver for name, driver in pools.items() if reasons[name].available},
        images=ImageFileStore(directory / "images"),
        reasons=reasons,
        lease_groups=lxc.leases if containers is lxc else None,
    )


def _storage_drivers(directory: Path) -> dict[str, StorageDriver]:
    """Return the drivers of pools that may work here: most machines have neither ZFS nor LVM, and then load neither."""
    found: dict[str, StorageDriver] = {"dir": DirStorage(directory), "btrfs": BtrfsStorage(directory)}
    if commands.which("zfs"):
        found["zfs"] = ZfsStorage(directory)
    if commands.which("lvm"):
        found["lvm"] = LvmStorage(directory)
    return found
