"""From an InstanceSpec to liblxc's configuration.

Owns `lxc_config`, the names of nics, and the checks of what liblxc cannot express; all pure. Called by the lxc driver; must
never read the machine (facts come in as LxcMachine) and passes on liblxc lines of users only from `raw.lxc`.
"""

from __future__ import annotations

import base64
import hashlib
import re
import shlex
import zlib
from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from incus_actors.domain.instances import is_root_disk
from incus_actors.drivers.base import Config, DriverError, IdMapEntry, InstanceSpec
from incus_actors.drivers.idmap import lxc_lines
from incus_actors.drivers.limits import Machine, limit_files
from incus_actors.drivers.lxc import routed, seccomp
from incus_actors.drivers.lxc.raw import parse_raw
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import is_true

#: What a privileged instance keeps out of as well; an unprivileged one is bounded by its user namespace.
#: Others have all: in a user namespace of their own they are none of the machine's.
_DROPPED_PRIVILEGED = "sys_time sys_module sys_rawio mac_admin mac_override syslog wake_alarm"

#: major:minor of null, zero, full, random, urandom, tty, ptmx, pts/*, net/tun. Not 5:1: an instance's /dev/console is a
#: pts, but a node of that number, out of a backup or made by mknod, is the console of the host.
_DEVICES_ALLOWED = (
    "c *:* m",
    "b *:* m",
    *(f"c {numbers} rwm" for numbers in ("1:3", "1:5", "1:7", "1:8", "1:9", "5:0", "5:2", "136:*", "10:200")),
)
#: What containers have where the host has it, as in Incus: for file systems in user space and for VPNs
_FUSE, _TUN = "/dev/fuse", "/dev/net/tun"
_FUSE_ALLOWED = "c 10:229 rwm"
#: As if each had a tenth of the host's memory. With much more they would go before files_helper.py when their own limit is reached.
_TENANTS_OOM_SCORE = "100"
_CALLS = "of the system calls, only mknod and setxattr are intercepted"
#: Keys that would have to be ignored, with the reason that is told; booleans only where they are true.
_UNSUPPORTED = {
    "nvidia.runtime": "the container runtime of NVIDIA is not used",
    "raw.apparmor": "containers have no AppArmor profile of their own",
    "raw.qemu": "this is no virtual machine",
    "security.syscalls.deny_compat": "calls of other architectures can't be told apart",
    "security.syscalls.intercept.bpf": _CALLS,
    "security.syscalls.intercept.bpf.devices": _CALLS,
    "security.syscalls.intercept.mount": _CALLS,
    "security.syscalls.intercept.mount.shift": _CALLS,
    "security.syscalls.intercept.sched_setscheduler": _CALLS,
    "security.syscalls.intercept.sysinfo": _CALLS,
}
#: Keys whose values have lines; the others are single words of liblxc's configuration.
_LINES = ("user.", "cloud-init.", "volatile.", "image.", "raw.", "security.syscalls.")
#: What an unprivileged container sees of the kernel's other file systems: without them systemd calls itself degraded.
_KERNEL_MOUNTS = (
    "sys/fs/fuse/connections",
    "sys/fs/pstore",
    "sys/kernel/debug",
    "sys/kernel/security",
    "sys/kernel/tracing",
)
_SAFE_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9.-]{0,61}[A-Za-z0-9])?")
_INTERFACE = re.compile(r"[A-Za-z0-9._-]{1,15}")
PAIRED = ("bridged", "p2p", routed.KIND)  #: kinds of nics with an end on the host
_CHECKED_BY_RULES = ("proxy", "unix-block", "unix-char")  #: by domain/, whatever the driver
_PRLIMIT = re.compile(
    r"limits\.kernel\."
    r"(as|core|cpu|data|fsize|locks|memlock|msgqueue|nice|nofile|nproc|rss|rtprio|rttime|sigpending|stack)"
)
_PRLIMIT_VALUE = re.compile(r"(unlimited|\d{1,19})(:(unlimited|\d{1,19}))?")  #: soft and hard
_SYSCTL = re.compile(r"linux\.sysctl\.([a-z0-9._/-]+)")


class LxcMachine(Struct, frozen=True):
    """The facts of this machine that the configuration depends on."""

    machine: Machine
    idmap: tuple[IdMapEntry, ...]
    idmapped_mounts: bool  #: the root file system can be mapped at mount time
    cgroup_parent: str
    seccomp_file: Path
    post_stop_hook: Path
    group: str = ""  #: its control group, if that is under a lease
    device_rules: tuple[str, ...] = ()  #: what its control group may use besides the usual, as "c 1:5 rwm"
    delegating: tuple[Path, ...] = ()  #: what it must write to make control groups with limits of its own


def seccomp_file(spec: InstanceSpec) -> Path:
    """Return where the policy of its last start is."""
    return spec.instance_dir / "seccomp"


def container_group(parent: str, spec: InstanceSpec) -> str:
    """Return the control group of the instance's processes."""
    return f"{parent}/c-{spec.disk_name}"


def lease_group(parent: str, disk_name: str) -> str:
    """Return the control group around that of an instance under a lease: the guard's alone (docs/ha.md 4)."""
    return f"{parent}/g-{disk_name}"


def files_group(parent: str, spec: InstanceSpec) -> str:
    """Return the control group of the helpers that read its files or attend its commands. Not the instance's own: that may be frozen, and ends with its init."""
    return f"{parent}/f-{spec.disk_name}"


def monitor_group(parent: str, spec: InstanceSpec) -> str:
    """Return the control group of its liblxc monitor."""
    return f"{parent}/m-{spec.disk_name}"


def validate(spec: InstanceSpec) -> None:
    """Raise BadRequestError for anything that this driver would have to ignore or that is unsafe."""
    if not _SAFE_NAME.fullmatch(spec.name):
        raise BadRequestError(f"Invalid instance name: {spec.name}")
    for key, reason in _UNSUPPORTED.items():
        value = spec.config.get(key, "")
        if value and (is_true(value) or key.startswith("raw.")):
            raise BadRequestError(f"The configuration key {key} is not supported by this server: {reason}")
    for key, value in spec.config.items():
        if "\0" in value or ("\n" in value and not key.startswith(_LINES)):
            raise BadRequestError(f"Invalid value for configuration key {key}")
        if key.startswith("limits.kernel.") and value:
            if not _PRLIMIT.fullmatch(key):
                raise BadRequestError(f"Unknown configuration key: {key}")
            if not _PRLIMIT_VALUE.fullmatch(value):
                raise BadRequestError(f"Invalid value for {key}: {value}")
    seccomp.policy(spec.config, restricted=spec.restricted)
    parse_raw(spec.config.get("raw.lxc", ""))
    for name, device in sorted(spec.devices.items()):
        _validate_device(name, device)


def _validate_device(name: str, device: Mapping[str, str]) -> None:
    kind = device.get("type", "")
    if kind == "none":
        return
    if kind == "nic":
        _validate_nic(name, device)
    elif kind == "disk":
        if device.get("path") != "/":
            _validate_disk(name, device)
    elif kind not in _CHECKED_BY_RULES:
        raise BadRequestError(f'Unsupported device type "{kind}" of device "{name}"')


def _validate_nic(name: str, device: Mapping[str, str]) -> None:
    """A nic on a managed network becomes one of these kinds before the start (domain.networks.nics.resolved)."""
    get = device.get
    parent = get("parent", "") or get("network", "")
    if not get("network"):
        if get("nictype") not in {"bridged", "macvlan", "p2p", "physical", routed.KIND}:
            raise BadRequestError(f'Device "{name}": nictype "{get("nictype", "")}" is not supported by this server')
        if not parent and get("nictype") not in ("p2p", routed.KIND):
            raise BadRequestError(f'Device "{name}": Required property "parent" is missing')
    for value in (parent, get("name", name), get("host_name", "")):
        if value and not _INTERFACE.fullmatch(value):
            raise BadRequestError(f'Device "{name}": Invalid interface name "{value}"')


def nic_parent(nic: Mapping[str, str]) -> str:
    """Return the interface of the host that a nic hangs on, "" for none: of a VLAN the one that carries it."""
    parent = "" if nic.get("nictype") in ("p2p", routed.KIND) else nic.get("parent", "")
    return f"{parent}.{nic['vlan']}" if parent and nic.get("vlan") and nic.get("nictype") != "bridged" else parent


def inside_name(spec: InstanceSpec, device: str) -> str:
    """Return the name of a nic inside the instance."""
    return spec.devices[device].get("name") or spec.config.get(f"volatile.{device}.name", "") or device


def host_interface(spec: InstanceSpec, device: str) -> str:
    """Return the name of a nic's end on the host, at most 15 characters: the same as long as pool, project, instance and device
    keep their names. A nic without one has that name while it is made."""
    if spec.devices[device].get("nictype") in ("macvlan", "physical"):
        return _device_interface("mac", spec, device)
    known = spec.devices[device].get("host_name") or spec.config.get(f"volatile.{device}.host_name", "")
    if known and _INTERFACE.fullmatch(known):
        return known
    return _device_interface("veth", spec, device)


def _device_interface(prefix: str, spec: InstanceSpec, device: str) -> str:
    place = f"{spec.volume_dir}/{device}"
    return _hashed(prefix, place) if spec.restricted else f"{prefix}{zlib.crc32(place.encode()):08x}"


def _hashed(prefix: str, text: str) -> str:
    """Return a name as long as an interface's may be. A tenant can name a device so that a checksum is that of a neighbour's, who then
    doesn't start."""
    return (prefix + base64.b32encode(hashlib.sha256(text.encode()).digest()).decode().lower())[:15]


def peer_interface(host_name: str) -> str:
    """Return the name of a pair's other end while it is on the host."""
    return _hashed("in", host_name)


def ifb_interface(owner: str) -> str:
    """Return the name of the interface through which goes what a tenant's nic sends."""
    return _hashed("ifb", owner)


def temporary_interface(host_name: str) -> str:
    """Return the name that a pair's end on the host has until it is marked as ours: nobody else's looks like that."""
    return _hashed("ia", host_name)


def lxc_config(spec: InstanceSpec, facts: LxcMachine) -> list[tuple[str, str]]:
    """Return (key, value) in the order liblxc must be given them. Raises BadRequestError."""
    validate(spec)
    items = [
        ("lxc.log.file", str(spec.log_file)),
        ("lxc.log.level", "warn"),
        # No "dir:" prefix: the binding reads back what it set (docs/design.md D14)
        ("lxc.rootfs.path", str(spec.rootfs)),
        ("lxc.arch", _architecture(spec.architecture)),
        ("lxc.uts.name", spec.name),
        ("lxc.init.cmd", "/sbin/init"),
        ("lxc.autodev", "1"),
        ("lxc.pty.max", "1024"),
        ("lxc.tty.max", "0"),
        ("lxc.console.buffer.size", "auto"),
        ("lxc.console.logfile", str(spec.log_dir / "console.log")),
        ("lxc.console.size", "auto"),
        ("lxc.seccomp.profile", str(facts.seccomp_file)),
        # liblxc gives this line to a shell, so the path is quoted; the script's text is ours (POST_STOP_HOOK).
        ("lxc.hook.post-stop", f"/bin/sh {shlex.quote(str(facts.post_stop_hook))}"),
        ("lxc.cgroup.dir.container", facts.group or container_group(facts.cgroup_parent, spec)),
        ("lxc.cgroup.dir.monitor", monitor_group(facts.cgroup_parent, spec)),
        ("lxc.cgroup.dir.monitor.pivot", f"{facts.cgroup_parent}/pivot"),
    ]
    if facts.delegating and is_held_close(spec):
        # liblxc has given them to root's group inside
        closing = shlex.join(["chmod", "g-w", *map(str, facts.delegating)])
        items.append(("lxc.hook.start-host", f"/bin/sh -c {shlex.quote(closing)}"))
    items += _privileges(spec, facts)
    items += _limits(spec, facts)
    for key, value in sorted(spec.config.items()):
        if key.startswith("environment."):
            items.append(("lxc.environment", f"{key.removeprefix('environment.')}={value}"))
        elif match := _PRLIMIT.fullmatch(key):
            items.append((f"lxc.prlimit.{match[1]}", value))
        elif match := _SYSCTL.fullmatch(key):
            items.append((f"lxc.sysctl.{match[1]}", value))
    return items + _network(spec) + parse_raw(spec.config.get("raw.lxc", ""))


def is_held_close(spec: InstanceSpec) -> bool:
    """Return whether root of an instance is kept from what makes the kernel wait for him. With a limit of his own, a write of his takes days, and
    every sync of the pool waits for it."""
    return spec.restricted and not is_true(spec.config.get("security.nesting"))


def oom_score(spec: InstanceSpec) -> str:
    """Return the oom_score_adj of its processes, "" for the daemon's. A small container can pin memory that is charged to nobody: without this the kernel
    would end the daemon first, which frees none of it. Runtimes of nested containers fail where they can't go back to 0."""
    return _TENANTS_OOM_SCORE if is_held_close(spec) else ""


def has_fuse(spec: InstanceSpec) -> bool:
    """Return whether an instance may have file systems of its own making. Who answers for one decides how long the kernel waits for memory or
    a file, and with which of its locks: those are everybody's (docs/security.md)."""
    return not is_held_close(spec)


def usual_rules(spec: InstanceSpec) -> tuple[str, ...]:
    """Return the device nodes that an instance may use without being given them."""
    return (*_DEVICES_ALLOWED, _FUSE_ALLOWED) if has_fuse(spec) else _DEVICES_ALLOWED


def process_limits(config: Config) -> list[tuple[str, str]]:
    """Return what each process of an instance may use, ("nofile", "100:200"): liblxc sees to that for init and its children only."""
    return [(match[1], value) for key, value in sorted(config.items()) if value and (match := _PRLIMIT.fullmatch(key))]


def _privileges(spec: InstanceSpec, facts: LxcMachine) -> list[tuple[str, str]]:
    idmap = () if spec.privileged else (spec.idmap or facts.idmap)
    if not idmap and not spec.privileged:
        raise BadRequestError("No id map for an unprivileged instance")
    items = [("lxc.idmap", line) for line in lxc_lines(idmap)]
    options = ["idmap=container"] if idmap and facts.idmapped_mounts else []
    if any(is_root_disk(device) and is_true(device.get("readonly")) for device in spec.devices.values()):
        options.append("ro")
    # liblxc opens its mount points before the group for devices holds, and a backup can bring any node in their place
    if spec.restricted and not spec.privileged and not is_true(spec.config.get("security.syscalls.intercept.mknod")):
        options.append("nodev")
    if options:
        items.append(("lxc.rootfs.options", ",".join(options)))
    if spec.privileged:
        items += [
            ("lxc.mount.auto", "proc:mixed sys:mixed cgroup:mixed:force"),
            ("lxc.cap.drop", _DROPPED_PRIVILEGED),
        ]
    else:
        items.append(("lxc.mount.auto", "proc:rw sys:rw cgroup:rw:force"))
    given = (_FUSE, _TUN) if has_fuse(spec) else (_TUN,)
    items += [("lxc.mount.entry", f"{path} {path[1:]} none bind,create=file,optional 0 0") for path in given]
    items += [("lxc.mount.entry", f"/{path} {path} none rbind,create=dir,optional 0 0") for path in _KERNEL_MOUNTS]
    if is_true(spec.config.get("security.nesting")):
        # A nested manager may mount proc and sysfs only if it can see a fully visible one.
        items += [
            ("lxc.mount.entry", "proc dev/.lxc/proc proc create=dir,optional 0 0"),
            ("lxc.mount.entry", "sys dev/.lxc/sys sysfs create=dir,optional 0 0"),
        ]
    return items


def _limits(spec: InstanceSpec, facts: LxcMachine) -> list[tuple[str, str]]:
    versions = facts.machine.versions
    items: list[tuple[str, str]] = []
    if "devices" in versions:
        prefix = "lxc.cgroup" if versions["devices"] == 1 else "lxc.cgroup2"
        items.append((f"{prefix}.devices.deny", "a"))
        items += [(f"{prefix}.devices.allow", rule) for rule in (*usual_rules(spec), *facts.device_rules)]
    elif (
        spec.restricted
    ):  # a backup or a machine can bring any device node, and root inside can take "nodev" off a mount
        raise DriverError(
            "Containers of restricted projects don't run on a host without the control group for devices",
            remedy="mount it, or use control groups of version 2 alone",
        )
    for name, value in limit_files(spec.config, facts.machine, spec.disk_name).items():
        prefix = "lxc.cgroup" if versions[name.partition(".")[0]] == 1 else "lxc.cgroup2"
        items.append((f"{prefix}.{name}", value))
    if score := oom_score(spec):
        items.append(("lxc.proc.oom_score_adj", score))
    return items


def _network(spec: InstanceSpec) -> list[tuple[str, str]]:
    nics = [(name, device) for name, device in sorted(spec.devices.items()) if device.get("type") == "nic"]
    if not nics:
        return [("lxc.net.0.type", "empty"), ("lxc.net.0.flags", "up")]
    items: list[tuple[str, str]] = []
    for index, (name, device) in enumerate(nics):
        items += _nic(f"lxc.net.{index}", spec, name, device)
    return items


def comes_by_hook(spec: InstanceSpec, device: Mapping[str, str]) -> bool:
    """Return whether liblxc must not know of a device (helpers/networks/network_start.py)."""
    return spec.restricted and device.get("type") == "nic" and device.get("nictype") == "bridged"


def _nic(prefix: str, spec: InstanceSpec, name: str, device: Mapping[str, str]) -> list[tuple[str, str]]:
    if comes_by_hook(spec, device):
        return [(f"{prefix}.type", "empty"), (f"{prefix}.flags", "up")]
    pair = device.get("nictype") in PAIRED
    kind = "macvlan" if device.get("nictype") == "macvlan" else "phys"
    items = [(f"{prefix}.type", kind), (f"{prefix}.flags", "up"), (f"{prefix}.name", inside_name(spec, name))]
    if kind == "macvlan":
        items.append((f"{prefix}.macvlan.mode", device.get("mode") or "bridge"))
    # One end of a pair is made, and put into its bridge, before the start (lxc_nics.prepare): liblxc looks for bridges in
    # /sys, which need not be that of the daemon's network namespace.
    link = peer_interface(host_interface(spec, name)) if pair else nic_parent(device)
    items.append((f"{prefix}.link", link))
    hwaddr = device.get("hwaddr") or spec.config.get(f"volatile.{name}.hwaddr", "")
    if hwaddr:
        items.append((f"{prefix}.hwaddr", hwaddr))
    if device.get("mtu"):
        items.append((f"{prefix}.mtu", device["mtu"]))
    if device.get("nictype") == routed.KIND:
        items += [(f"{prefix}.{key}", value) for key, value in routed.lines(device)]
    return items


def _validate_disk(name: str, device: Mapping[str, str]) -> None:
    """A volume's name becomes a path of the host before the start (actors/instances/disks.py); the mounting is lxc_disks'."""
    source, path = "/" if device.get("pool") else device.get("source", ""), device.get("path", "")
    if not source.startswith("/") or not path or "\n" in source + path:
        raise BadRequestError(f'Device "{name}": "source" must be absolute, and "path" be one line')


def _architecture(name: str) -> str:
    return {"i686": "i686", "aarch64": "aarch64", "armv7l": "armv7l"}.get(name, name)
