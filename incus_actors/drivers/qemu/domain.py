"""What libvirt is told of a virtual machine.

Owns the way from configuration and devices to a domain's XML; pure. Called by drivers/qemu/driver.py. What callers give
becomes the text of elements in a tree, never XML itself; must never look at the machine.
"""

from __future__ import annotations

import json
import re
import shlex
import uuid
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import Struct, field

from incus_actors.domain.instances import OF_MACHINES
from incus_actors.drivers.base import Config, DriverError, InstanceSpec
from incus_actors.drivers.limits import cpus_of_nodes, parse_cpus, parse_memory_bytes
from incus_actors.drivers.qemu.disks import (
    BUSES,
    CACHES,
    boot_order,
    check_serials,
    directories,
    disks,
    is_directory,
    kept_open,
    root_kept_open,
    serial,
)
from incus_actors.drivers.qemu.layout import Layout, settle
from incus_actors.drivers.qemu.tree import tag, written
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import is_true

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

AGENT_PORT: Final = 8443  #: of the agent in a machine
VSOCK: Final = "vsock0"  #: the virtual socket, where the kernel has no such devices
MEMORY_DEFAULT: Final = "1GiB"
#: Where devices are on PCI Express, as in Incus: images configure the nic enp5s0, which is what Linux calls the one at port 5.
#: What no user gives shares port 1. The last port is the virtual socket's.
SCSI_PORT, USB_PORT, SHARE_PORT, NIC_PORT = 2, 3, 4, 5
SHARES_MAX: Final = 8  #: functions of one port
PLUGGED_MAX: Final = 64  #: processors of a machine that can be given more while it runs
SPARE_PORTS: Final = 8  #: for what is plugged in while a machine runs
#: QEMU's own memory counts for no project: with machines of one byte a tenant could have any amount of it.
TENANT_MIB_MIN: Final = 128
_LIBVIRT = "only libvirt talks to QEMU; raw.qemu adds arguments"
#: Keys that would have to be ignored, with the reason that is told; booleans only where they are true.
_UNSUPPORTED: Final = {
    "agent.nic_config": "the agent is not told names and MTUs of nics",
    "limits.disk.priority": "machines have no weight at their disks; limits.read and limits.write of a disk work",
    "limits.memory.hugepages": "the memory of machines comes in pages of the usual size",
    "raw.apparmor": "QEMU has no AppArmor profile of its own",
    "raw.qemu.conf": "libvirt makes no such file; raw.qemu adds arguments",
    "raw.qemu.qmp.early": _LIBVIRT,
    "raw.qemu.qmp.post-start": _LIBVIRT,
    "raw.qemu.qmp.pre-start": _LIBVIRT,
    "raw.qemu.scriptlet": _LIBVIRT,
    "security.iommu": "devices of the host are not given to machines",
    "security.sev": "the memory of machines is not encrypted",
}
_FILTER: Final = "on,obsolete=deny,elevateprivileges=allow,spawn=deny,resourcecontrol=deny"
_QEMU = "http://libvirt.org/schemas/domain/qemu/1.0"
_SAFE_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9.-]{0,61}[A-Za-z0-9])?")
_NICS = ("bridged", "macvlan", "p2p", "physical")


class Firmware(Struct, frozen=True):
    """The UEFI of a machine: its program, what its variables are at first, and what they are with the keys of secure boot."""

    code: Path
    variables: Path
    enrolled: Path
    secure: bool = False


class Surroundings(Struct, frozen=True):
    """What of this host, and of this start, a machine depends on. `run` holds its sockets."""

    run: Path
    agent_drive: Path
    user: int = 65534  #: whom its QEMU becomes
    version: str = ""  #: of QEMU
    accelerated: bool = False  #: by KVM
    firmware: Firmware | None = None  #: None: the BIOS of old
    kernel_vsock: bool = False
    memory_bytes: int = 0
    cpus: int = 1
    nodes: Mapping[int, tuple[int, ...]] = field(default_factory=dict)  #: NUMA node → its cpus
    nics: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  #: as drivers.lxc.nics.nics_of gives them
    layout: Layout | None = None  #: of a machine that goes on with what it had in its memory
    incoming: bool = False  #: that comes from another member


def variables_file(spec: InstanceSpec) -> Path:
    """Return where a machine's UEFI keeps its variables: in its volume, so that snapshots and copies have them."""
    return spec.volume_dir / "qemu.nvram"


# --- what can be ---------------------------------------------------------------------------------------------


def validate(spec: InstanceSpec) -> None:
    """Raise BadRequestError for anything that would have to be ignored."""
    if not _SAFE_NAME.fullmatch(spec.name):
        raise BadRequestError(f"Invalid instance name: {spec.name}")
    config = spec.config
    for key, reason in _UNSUPPORTED.items():
        value = config.get(key, "")
        if value and (is_true(value) or key.startswith("raw.") or key == "limits.disk.priority"):
            raise BadRequestError(f"The configuration key {key} is not supported by this server: {reason}")
    if is_true(config.get("security.csm")) and secure_boot(config):
        raise BadRequestError(
            "Secure boot can't be enabled while CSM is turned on. Please set"
            ' "security.secureboot=false" on the instance'
        )
    if memory_mib(config, 1 << 40) < TENANT_MIB_MIN and spec.restricted:
        raise BadRequestError(
            f"Virtual machines of restricted projects need a limits.memory of {TENANT_MIB_MIN}MiB or more"
        )
    processors(config, 1 << 10)
    _given_arguments(config)
    for name, device in sorted(spec.devices.items()):
        _check_device(name, device)
    check_serials(spec)
    if len(directories(spec)) > SHARES_MAX:
        raise BadRequestError(f"Virtual machines can't be given more than {SHARES_MAX} directories by this server")


def secure_boot(config: Config) -> bool:
    """Return whether only signed systems may start; as in Incus they must be unless somebody says otherwise."""
    return is_true(config.get("security.secureboot") or "true")


def _check_device(name: str, device: Mapping[str, str]) -> None:
    kind = device.get("type", "")
    if kind == "nic":
        if not device.get("network") and device.get("nictype") not in _NICS:
            raise BadRequestError(
                f'Device "{name}": nictype "{device.get("nictype", "")}" is not supported by this server'
            )
    elif kind == "disk":
        bus, cache = device.get("io.bus", ""), device.get("io.cache", "")
        is_known = bus in BUSES or (bus == "virtiofs" and is_directory(device))
        if not is_known or cache not in CACHES:
            raise BadRequestError(f'Device "{name}": {bus or cache} is not supported by this server')
    elif kind not in OF_MACHINES:
        raise BadRequestError(f'Device "{name}": devices of type "{kind}" are not supported for virtual machines yet')


def memory_mib(config: Config, host_bytes: int) -> int:
    """Return how much memory a machine has. Raises BadRequestError."""
    return max(parse_memory_bytes(config.get("limits.memory") or MEMORY_DEFAULT, host_bytes) >> 20, 1)


def processors(config: Config, host_cpus: int) -> tuple[int, tuple[int, ...]]:
    """Return how many processors a machine has, and which of the host each of them is, () if any will do."""
    text = config.get("limits.cpu") or "1"
    if text.isdigit():
        if not 0 < int(text) <= 1024:
            raise BadRequestError(f"Invalid value: {text}")
        return int(text), ()
    chosen = tuple(cpu for cpu in sorted(parse_cpus(text)) if cpu < host_cpus)
    return (len(chosen), chosen) if chosen else (1, ())


def _given_arguments(config: Config) -> list[str]:
    try:
        return shlex.split(config.get("raw.qemu", ""))
    except ValueError as error:
        raise BadRequestError(f"Invalid value for raw.qemu: {error}") from None


# --- the tree ------------------------------------------------------------------------------------------------


def definition(spec: InstanceSpec, around: Surroundings) -> str:
    """Return the XML of a machine that is about to start. Raises BadRequestError."""
    validate(spec)
    count, pinned = processors(spec.config, around.cpus)
    smbios = [
        (key.removeprefix("smbios11."), value) for key, value in sorted(spec.config.items()) if key[:9] == "smbios11."
    ]
    anywhere = cpus_of_nodes(spec.config, around.nodes, spec.disk_name)
    near = {"cpuset": ",".join(map(str, anywhere))} if anywhere and not pinned else {}
    pins = [tag("vcpupin", vcpu=number, cpuset=cpu) for number, cpu in enumerate(pinned)]
    entries = [tag("entry", text=f"{key}={value}") for key, value in smbios]
    root = tag(
        "domain",
        tag("name", text=spec.disk_name),
        tag("uuid", text=_uuid(spec)),
        tag("memory", text=str(memory_mib(spec.config, around.memory_bytes)), unit="MiB"),
        # The virtual socket's queues are in the machine's memory, which its process shares.
        tag("memoryBacking", tag("source", type="memfd"), tag("access", mode="shared")),
        *_sockets(count, count if pinned else _processors_max(count, around), near),
        *([tag("cputune", *pins)] if pins else []),
        *([tag("sysinfo", tag("oemStrings", *entries), type="smbios")] if entries else []),
        tag("os", *_boot(spec, around, smbios=bool(entries))),
        tag("features", *_features(around)),
        _processor_model(around),
        tag("clock", tag("timer", name="hpet", present="no"), offset="utc"),  # on a busy host its ticks get lost
        tag("on_reboot", text="restart"),
        # One that sleeps seems to run, and can neither be paused nor moved
        tag("pm", tag("suspend-to-mem", enabled="no"), tag("suspend-to-disk", enabled="no")),
        tag("devices", *_devices(spec, around)),
        *_arguments(spec, around),
        type="kvm" if around.accelerated else "qemu",
    )
    root.set("xmlns:qemu", _QEMU)
    if around.layout is not None:
        settle(root, around.layout)
    return written(root)


def _processors_max(count: int, around: Surroundings) -> int:
    """Return for how many processors a machine has room: as many as the host has, or as it had room for before."""
    room = around.cpus if around.layout is None else around.layout.processors_max
    return max(count, min(room, PLUGGED_MAX))


def _sockets(count: int, most: int, near: Mapping[str, str]) -> Iterator[Element]:
    """Yield what says that `count` processors are there; all but the first can come and go while the machine runs."""
    yield tag("vcpu", text=str(most), current=count, **near)
    if 1 < most <= PLUGGED_MAX:
        states = (("yes" if number < count else "no", "yes" if number else "no") for number in range(most))
        yield tag("vcpus", *(tag("vcpu", id=n, enabled=on, hotpluggable=free) for n, (on, free) in enumerate(states)))


def _uuid(spec: InstanceSpec) -> str:
    try:
        return str(uuid.UUID(spec.config.get("volatile.uuid", "")))
    except ValueError:
        return str(uuid.uuid5(uuid.NAMESPACE_URL, str(spec.instance_dir)))


def _boot(spec: InstanceSpec, around: Surroundings, *, smbios: bool) -> Iterator[Element]:
    yield tag("type", text="hvm", arch="x86_64", machine="q35")
    if around.firmware is not None:
        secure = {"secure": "yes"} if around.firmware.secure else {}
        yield tag("loader", text=str(around.firmware.code), readonly="yes", type="pflash", **secure)
        yield tag("nvram", text=str(variables_file(spec)), template=around.firmware.variables)
    if smbios:
        yield tag("smbios", mode="sysinfo")


def _features(around: Surroundings) -> Iterator[Element]:
    yield tag("acpi")
    if around.firmware and around.firmware.secure:
        yield tag("smm", state="on")
    if not around.accelerated:  # else a guest that keeps changing its code fills a GiB with translations of it
        yield tag("tcg", tag("tb-cache", text="128", unit="MiB"))


def _processor_model(around: Surroundings) -> Element:
    """Without KVM the plainest one: each feature more is one for which the machine looks for drivers, slowly."""
    if around.accelerated:
        return tag("cpu", mode="host-passthrough", check="none")
    return tag("cpu", tag("model", text="qemu64", fallback="forbid"), mode="custom", match="exact", check="none")


def _arguments(spec: InstanceSpec, around: Surroundings) -> list[Element]:
    """Return what libvirt has no words for: files that stay open, whom QEMU becomes once it has opened everything, the virtual socket of a kernel without
    one, and what an administrator adds.

    The device is JSON: libvirt's own are made of that, and what isn't would come before the port that it belongs in.
    """
    user = f"{around.user}:{around.user}"
    # QEMU 10 knows `-runas` no longer; 9.1 was the first to know the other one
    is_new = int(around.version.partition(".")[0] or 0) >= 10
    become = ["-run-with", f"user={user}"] if is_new else ["-runas", user]
    files, override = root_kept_open(spec)
    if around.firmware is not None:
        files += [*kept_open("variables", variables_file(spec)), "-machine", "pflash1=variables"]
    memory = [] if around.accelerated else _uneven_memory(memory_mib(spec.config, around.memory_bytes), around.firmware)
    incoming = ["-incoming", "defer"] if around.incoming else []
    words = [*files, *memory, *incoming, *become, "-sandbox", _FILTER, *_given_arguments(spec.config)]
    if not around.kernel_vsock:
        device = json.dumps(vsock_device(_last_port(spec, around)))
        # No such device travels with a machine's memory: it is plugged in when that is there
        given = [] if around.layout is not None else ["-device", device]
        words = ["-chardev", f"socket,id=vsock,path={around.run}/device.sock", *given, *words]
    return [tag("qemu:commandline", *(tag("qemu:arg", value=word) for word in words)), *override]


def _uneven_memory(mib: int, firmware: Firmware | None) -> list[str]:
    """Return the arguments that give an emulated machine 8 KiB more than libvirt would.

    While it is migrated QEMU 7.2 misses some writes of emulated processors if the memory is a multiple of 256 KiB, and the guest panics on the other
    side. Other sizes are looked at page by page, and rightly. Secure boot needs an even end of what is below 4 GiB: there the rest lies above.
    """
    kib = (mib << 10) + 8
    memory = {"qom-type": "memory-backend-memfd", "id": "uneven.ram", "size": kib << 10, "share": True}
    below = f",max-ram-below-4g={min(mib, 4096)}M" if firmware is not None and firmware.secure else ""
    return ["-m", f"size={kib}k", "-object", json.dumps(memory), "-machine", f"memory-backend=uneven.ram{below}"]


def vsock_device(port: int) -> dict[str, str]:
    """Return the device as QEMU is told of it."""
    return {"driver": "vhost-user-vsock-pci", "chardev": "vsock", "id": VSOCK, "bus": f"pci.{port}"}


def _at(port: int, function: int | None = None) -> Element:
    """Return the place of a device that has a port to itself, or is one of several there."""
    several = {} if function is None else {"multifunction": "on" if function == 0 else "off"}
    return tag("address", type="pci", domain=0, bus=port, slot=0, function=function or 0, **several)


def _last_port(spec: InstanceSpec, around: Surroundings) -> int:
    """Return how many ports a machine has."""
    alone = sum(BUSES.get(device.get("io.bus", "")) == "virtio" for device in spec.devices.values())
    return NIC_PORT + len(around.nics) + alone + _more_scsi(spec, around) + SPARE_PORTS


def _more_scsi(spec: InstanceSpec, around: Surroundings) -> int:
    """Return how many SCSI controllers a machine needs besides the first: libvirt puts seven disks at each, and would add emulated ones of LSI."""
    return (sum(disk.find("target[@bus='virtio']") is None for disk in disks(spec, around.agent_drive)) - 1) // 7


def free_port(domain: Element) -> int:
    """Return where the next nic of a running machine goes, as libvirt shows it: the first free place from NIC_PORT on, the virtual
    socket's excepted. Raises DriverError if there is none."""
    ports = {int(one.get("index", "0")) for one in domain.iterfind("devices/controller[@model='pcie-root-port']")}
    taken = {int(one.get("bus", "0"), 0) for one in domain.iterfind("devices/*/address[@type='pci']")}
    free = [port for port in sorted(ports - taken - {max(ports, default=0)}) if port >= NIC_PORT]
    if not free:
        raise DriverError("The virtual machine has no room for another device until it is started anew")
    return free[0]


def _devices(spec: InstanceSpec, around: Surroundings) -> Iterator[Element]:
    last = _last_port(spec, around)
    yield from (tag("controller", type="pci", index=index, model="pcie-root-port") for index in range(1, last + 1))
    if _has_usb(spec.devices.values()):
        yield tag("controller", _at(USB_PORT), type="usb", model="qemu-xhci")
    else:
        yield tag("controller", type="usb", model="none")
    yield tag("controller", _at(SCSI_PORT), type="scsi", index=0, model="virtio-scsi")
    if around.layout is None:  # else that has them
        for index in range(1, _more_scsi(spec, around) + 1):
            yield tag("controller", _at(last - index), type="scsi", index=index, model="virtio-scsi")
    yield tag("controller", _at(1, 4), type="virtio-serial", index=0)
    yield from disks(spec, around.agent_drive)
    for number, (name, nic) in enumerate(sorted(around.nics.items()), NIC_PORT):
        yield interface(nic, boot_order(spec.devices, name), port=number)
    yield from _beside(spec, around)
    log = tag("log", file=spec.log_dir / "console.log", append="on")
    socket = tag("source", mode="bind", path=around.run / "console.sock")
    yield tag("serial", socket, log, tag("target", type="isa-serial", port=0), type="unix")
    # The port says to the machine that there is an agent to start. That writes to it, and would wait until somebody reads.
    port = tag("source", path="/dev/null", append="on")
    yield tag("channel", port, tag("target", type="virtio", name="org.linuxcontainers.incus"), type="file")
    yield tag("input", _at(1, 2), type="keyboard", bus="virtio")
    yield tag("input", _at(1, 3), type="tablet", bus="virtio")
    yield tag("graphics", tag("listen", type="socket", socket=around.run / "spice.sock"), type="spice")
    yield tag("video", tag("model", type="virtio"))
    yield tag("rng", tag("backend", text="/dev/urandom", model="random"), _at(1, 1), model="virtio")
    yield tag("memballoon", _at(1, 0), model="virtio")
    if around.kernel_vsock:
        yield tag("vsock", tag("cid", auto="yes"), _at(last), model="virtio")


def _beside(spec: InstanceSpec, around: Surroundings) -> Iterator[Element]:
    """Yield what other processes serve: drivers/qemu/companions.py starts them."""
    for function, name in enumerate(directories(spec)):
        source = tag("source", socket=around.run / f"{serial(name)}.sock")
        parts = (tag("driver", type="virtiofs"), source, tag("target", dir=serial(name)), _at(SHARE_PORT, function))
        yield tag("filesystem", *parts, type="mount")
    if any(device.get("type") == "tpm" for device in spec.devices.values()):
        source = tag("source", type="unix", mode="connect", path=around.run / "tpm.sock")
        yield tag("tpm", tag("backend", source, type="external"), model="tpm-crb")


def _has_usb(devices: Iterable[Mapping[str, str]]) -> bool:
    return any(device.get("io.bus") == "usb" for device in devices)


# --- disks and nics ------------------------------------------------------------------------------------------


def interface(nic: Mapping[str, str], order: int = 0, *, port: int) -> Element:
    """Return a nic. Its end on the host is made and removed by us, that of a macvlan by libvirt."""
    common = [tag("model", type="virtio"), _at(port)]
    if nic.get("hwaddr"):
        common.append(tag("mac", address=nic["hwaddr"]))
    if nic.get("mtu"):
        common.append(tag("mtu", size=nic["mtu"]))
    common.append(tag("boot", order=order) if order else tag("rom", enabled="no"))
    if nic["nictype"] in ("macvlan", "physical"):
        mode = "passthrough" if nic["nictype"] == "physical" else nic.get("mode") or "bridge"
        parent = f"{nic['parent']}.{nic['vlan']}" if nic.get("vlan") else nic["parent"]
        return tag("interface", tag("source", dev=parent, mode=mode), *common, type="direct")
    return tag("interface", tag("target", dev=nic["host_name"], managed="no"), *common, type="ethernet")
