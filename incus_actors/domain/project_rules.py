"""What a project lets its instances be: restrictions, members and groups (docs/rest-api.md 12); limits are project_limits.py's.

Owns the rules with Incus' texts (asked of a real 6.0.4); services/projects/guard.py feeds them from the database. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec import Struct

from incus_actors import lazy
from incus_actors.domain.disk_devices import THROTTLES
from incus_actors.domain.instances import is_root_disk
from incus_actors.domain.leases.leases import TARGETS
from incus_actors.errors import ForbiddenError, MemberError
from incus_actors.model import config_keys
from incus_actors.model.config_values import has_own, is_true
from incus_actors.model.network_values import items, parse_network

with lazy.imports():
    from incus_actors.domain.networks import nic_conflicts

Config = Mapping[str, str]
Devices = Mapping[str, Mapping[str, str]]

_LOW_LEVEL: Final = frozenset(
    {
        "boot.host_shutdown_action",
        "boot.host_shutdown_timeout",
        "limits.memory.swap",
        "linux.kernel_modules",
        "linux.kernel_modules.load",
        "security.guestapi.images",
        "security.idmap.base",
        "security.idmap.size",
        "security.syscalls.intercept.mount.allowed",
        "security.syscalls.intercept.mount.fuse",
        "security.syscalls.intercept.mount.shift",
        "security.syscalls.intercept.sched_setscheduler",
    }
)
_LOW_LEVEL_VM: Final = frozenset({"boot.host_shutdown_action", "boot.host_shutdown_timeout", "limits.memory.hugepages"})
#: Type of instances → (key of the project, what it restricts besides all `raw.*` of that type); a profile may be for either.
_LOW_LEVELS: Final = {
    "container": ("restricted.containers.lowlevel", _LOW_LEVEL),
    "virtual-machine": ("restricted.virtual-machines.lowlevel", _LOW_LEVEL_VM),
}
#: Device type → (key that restricts it, what is forbidden).
_BLOCKED: Final = {
    "gpu": ("restricted.devices.gpu", "GPU devices are forbidden"),
    "infiniband": ("restricted.devices.infiniband", "Infiniband devices are forbidden"),
    "pci": ("restricted.devices.pci", "PCI devices are forbidden"),
    "proxy": ("restricted.devices.proxy", "Proxy devices are forbidden"),
    "unix-block": ("restricted.devices.unix-block", "Unix block devices are forbidden"),
    "unix-char": ("restricted.devices.unix-char", "Unix character devices are forbidden"),
    "unix-hotplug": ("restricted.devices.unix-hotplug", "Unix hotplug devices are forbidden"),
    "usb": ("restricted.devices.usb", "USB devices are forbidden"),
}
_ISOLATED: Final = "security.idmap.isolated"
NETWORK_NOT_ALLOWED: Final = "Network not allowed in project"
VOLUME: Final = "custom volume"
IMAGES: Final = "images"
#: Bytes: whoever looks at an instance reads all of its configuration, with its profiles, and a change of it is one entry of the log with the
#: old and the new one. A key counts as so many more.
CONFIG_MAX: Final = 400 << 10
KEY_BYTES: Final = 400  #: so there are at most some thousand keys
OVERRIDDEN_MAX: Final = 1000  #: keys and options in the profiles of an instance that later ones replace
#: So much of `volatile.*` doesn't count: what the daemon notes, as in an evacuation, must not keep a full instance from starting.
_VOLATILE_FREE: Final = 32 << 10


class Subject(Struct, frozen=True):
    """An instance as the rules see it: profiles applied, volatile keys included; or a custom volume (`volume_subject`).

    `becomes`: what it is about to be, as it goes back to a snapshot.
    """

    name: str
    type: str
    config: Config
    devices: Devices
    becomes: Subject | None = None


def volume_subject(name: str, pool: str, size: str) -> Subject:
    """Return a custom volume, which counts as if it was a root disk of that size."""
    return Subject(name, VOLUME, {}, {"root": {"type": "disk", "path": "/", "pool": pool, "size": size}})


def images_subject(size_bytes: int) -> Subject:
    """Return files of images, which count as if they were a root disk of that size, in no pool."""
    return Subject("", IMAGES, {}, {"root": {"type": "disk", "path": "/", "pool": "", "size": str(size_bytes)}})


def disk_of(subject: Subject) -> tuple[str, str]:
    """Return pool and configured size ("" without) of an instance's root disk, or of a volume."""
    root = next((device for device in subject.devices.values() if is_root_disk(device)), {})
    return root.get("pool", ""), root.get("size", "")


def restricted(project: Config) -> bool:
    """Return whether the project restricts at all."""
    return is_true(project.get("restricted"))


# -- restrictions -----------------------------------------------------------------------------------------------


def check_given(name: str, project: Config, subject: Subject, given: Config) -> None:
    """Raise MemberError for keys that a request itself may not set in a restricted project."""
    if not restricted(project):
        return
    for key in sorted(given):
        if key.startswith("volatile.") and key != "volatile.base_image":  # clients send that one with every copy
            raise MemberError(f'Setting "{key}" on {_noun(subject)} "{subject.name}" in project "{name}" is forbidden')
    if not may_name_members(project) and any(not one.startswith("@") for one in items(given.get(TARGETS, ""))):
        raise MemberError(f'This project doesn\'t allow cluster member targeting: "{TARGETS}" takes groups ("@NAME")')


def check_restrictions(name: str, project: Config, subject: Subject) -> None:
    """Raise MemberError for what a restricted project forbids its instances (or its profiles)."""
    if not restricted(project):
        return
    texts = [subject.config, *subject.devices.values()]
    check_size(name, subject, sum(map(config_bytes, texts)))
    for key, value in sorted(subject.config.items()):
        _check_key(name, project, subject, key, value)
    if subject.type == "container":  # Incus lets who leaves the key out get around it
        _check_key(name, project, subject, _ISOLATED, subject.config.get(_ISOLATED, ""))
    addressed = set[str]()
    for device_name, device in sorted(subject.devices.items()):
        problem = _device_problem(project, device) or _address_problem(name, project, subject, device, addressed)
        if not problem and subject.type == "virtual-machine":
            problem = _share_problem(project, device)
        if not problem and subject.type == "container":
            problem = _throttle_problem(project, device)
        if problem:
            raise MemberError(
                f'Invalid device "{device_name}" on {_noun(subject)} "{subject.name}" of project "{name}": {problem}'
            )


def config_bytes(config: Config) -> int:
    """Return how much a configuration counts."""
    sizes = {key: len(f"{key}{value}".encode(errors="replace")) + KEY_BYTES for key, value in config.items()}
    volatile = sum(size for key, size in sizes.items() if key.startswith("volatile."))
    return sum(sizes.values()) - min(volatile, _VOLATILE_FREE)


def check_size(name: str, subject: Subject, size: int) -> None:
    """Raise MemberError if an instance, or profile, of a restricted project would have so much that others wait while it is read."""
    if size > CONFIG_MAX:
        raise MemberError(
            f'The configuration of {_noun(subject)} "{subject.name}" of project "{name}" is too large:'
            f" {CONFIG_MAX >> 10} KiB, in which each key counts as {KEY_BYTES} bytes more"
        )


def _noun(subject: Subject) -> str:
    return subject.type


def _check_key(name: str, project: Config, subject: Subject, key: str, value: str) -> None:
    where = f'on {_noun(subject)} "{subject.name}" of project "{name}"'
    container = subject.type != "virtual-machine"
    if key == "raw.idmap" and container:
        for number, line in enumerate(filter(None, (part.strip() for part in value.splitlines()))):
            if not _idmap_allowed(project, line):
                raise MemberError(f'Use of low-level "raw.idmap" element {number} {where} is forbidden')
        return
    raw = config_keys.find("instance", key) if key.startswith("raw.") and key != "raw.idmap" else None
    levels = [
        level
        for of, (level, keys) in _LOW_LEVELS.items()
        if subject.type in (of, "profile") and (key in keys or (raw is not None and raw.only in ("", of)))
    ]
    if levels:
        if not any(project.get(level) == "allow" for level in levels):
            raise MemberError(f'Use of low-level config "{key}" {where} is forbidden')
        return
    problem = _value_problem(project, key, value) if container else ""
    if problem:
        raise MemberError(f'Invalid value "{value}" for config "{key}" {where}: {problem}')


def _value_problem(project: Config, key: str, value: str) -> str:
    privilege = project.get("restricted.containers.privilege") or "unprivileged"
    if key == "security.privileged" and is_true(value) and privilege != "allow":
        return "Privileged containers are forbidden"
    if key == _ISOLATED and not is_true(value) and privilege == "isolated":
        return "Non-isolated containers are forbidden"
    if key == "limits.memory.enforce" and value == "soft" and project.get("limits.memory"):
        return "Soft limits don't hold the project to its limits.memory"
    if key == "security.nesting" and is_true(value) and project.get("restricted.containers.nesting") != "allow":
        return "Container nesting is forbidden"
    if key.startswith("security.syscalls.intercept.") and is_true(value):
        interception = project.get("restricted.containers.interception") or "block"
        if interception == "block" or (interception == "allow" and key == "security.syscalls.intercept.mount"):
            return "Container syscall interception is forbidden"
    return ""


def _idmap_allowed(project: Config, line: str) -> bool:
    """Whether "both 1000 5" maps only host ids that the project owns."""
    fields = line.split()
    if len(fields) != 3 or fields[0] not in ("both", "uid", "gid"):
        return False
    wanted = _range(fields[1])
    kinds = ("uid", "gid") if fields[0] == "both" else (fields[0],)
    return wanted is not None and all(
        any(
            own is not None and own[0] <= wanted[0] and wanted[1] <= own[1]
            for own in map(_range, filter(None, project.get(f"restricted.idmap.{kind}", "").split(",")))
        )
        for kind in kinds
    )


def _range(text: str) -> tuple[int, int] | None:
    first, dash, last = text.strip().partition("-")
    if len(first + last) > 99 or not first.isdecimal() or (dash and not last.isdecimal()):
        return None
    return int(first), int(last) if dash else int(first)


def _device_problem(project: Config, device: Mapping[str, str]) -> str:
    kind = device.get("type", "")
    if kind in _BLOCKED:
        key, text = _BLOCKED[kind]
        return "" if project.get(key) == "allow" else text
    check = _DEVICE_RULES.get(kind)
    return check(project, device) if check is not None else ""


def _nic_problem(project: Config, device: Mapping[str, str]) -> str:
    rule = project.get("restricted.devices.nic") or "managed"
    if rule == "block":
        return "Network devices are forbidden"
    if rule == "managed" and not device.get("network"):
        return "Only managed network devices are allowed"
    if rule == "managed" and device.get("host_name"):  # whoever needs that name next would not start
        return 'Choosing "host_name" is forbidden: it needs restricted.devices.nic=allow'
    network, accessible = device.get("network") or device.get("parent", ""), _accessible(project)
    if network and accessible is not None and network not in accessible:
        return NETWORK_NOT_ALLOWED
    return _route_problem(project, network, device)


def _address_problem(
    name: str, project: Config, subject: Subject, device: Mapping[str, str], addressed: set[str]
) -> str:
    """On a network that others share an address is taken from them: by every instance with the profile, which nobody has asked them about,
    and by hundreds of nics of one that never starts. `addressed`: the networks where an earlier nic has one; this one's is added."""
    if device.get("type") != "nic":
        return ""
    given = [key for key in nic_conflicts.ADDRESS_KEYS if device.get(key, "none") not in ("", "none")]
    if not given or (device.get("network") and name != "default" and has_own(name, project, "networks")):
        return ""
    if subject.type == "profile":
        return f'"{given[0]}" in a profile is forbidden on a shared network: set it for the instance itself'
    network = device.get("network") or (device.get("parent") if device.get("nictype") == "bridged" else "")
    if not network or given == ["hwaddr"]:
        return ""
    if network in addressed:
        return f'Only one nic of an instance may have static addresses on the shared network "{network}"'
    addressed.add(network)
    return ""


def _route_problem(project: Config, network: str, device: Mapping[str, str]) -> str:
    """The host sends what is for a nic's routes to the instance: a tenant may have that only for subnets of its own."""
    own = []
    for item in items(project.get("restricted.networks.subnets")):
        uplink, _, subnet = item.partition(":")
        if uplink == network:
            own.append(parse_network(subnet))
    routed = [f"ipv{version}.routes" for version in (4, 6)]
    if device.get("nictype") == "routed":  # the host sends to its addresses, too, and answers for them
        routed += [f"ipv{version}.{key}" for version in (4, 6) for key in ("address", "host_address")]
    for route in (route for key in routed for route in items(device.get(key))):
        try:
            wanted = parse_network(route)
        except ValueError:
            return f'Route "{route}" is no subnet'
        if not any(wanted.version == subnet.version and wanted.subnet_of(subnet) for subnet in own):  # type: ignore[arg-type]
            return f'Route "{route}" is outside of the subnets of the project (restricted.networks.subnets)'
    return ""


def _accessible(project: Config) -> frozenset[str] | None:
    """Return the networks that a restricted project names; None: it names none."""
    value = project.get("restricted.networks.access", "")
    return frozenset(name.strip() for name in value.split(",")) if value else None


def network_allowed(project: Config, network: str, *, managed: bool) -> bool:
    """Return whether a project may see a network, or an interface of the host that is none."""
    if not restricted(project):
        return True
    rule = project.get("restricted.devices.nic") or "managed"
    if rule == "block" or (rule == "managed" and not managed):
        return False
    accessible = _accessible(project)
    return accessible is None or network in accessible


def _disk_problem(project: Config, device: Mapping[str, str]) -> str:
    if is_root_disk(device):
        return ""
    rule = project.get("restricted.devices.disk") or "managed"
    if rule == "block":
        return "Disk devices are forbidden"
    if device.get("pool"):
        return ""
    if rule == "managed":
        return "Attaching disks not backed by a pool is forbidden"
    source = device.get("source", "")
    if disk_root(project, source) is None or ".." in source.split("/"):
        return f'Disk source path "{source}" not allowed'
    if is_true(device.get("shift")) and disk_root(project, source):  # root of the container would be the host's there
        return 'The "shift" property cannot be used with a restricted source path'
    return ""


def _share_problem(project: Config, device: Mapping[str, str]) -> str:
    """Root of a virtual machine is the host's in a directory that it is given: he reads all, and makes programs that are set-uid."""
    is_directory = device.get("type") == "disk" and device.get("path") and not device.get("pool")
    if (
        is_directory
        and disk_root(project, device.get("source", ""))
        and project.get("restricted.virtual-machines.lowlevel") != "allow"
    ):
        return "A restricted source path can't be shared with a virtual machine: it needs restricted.virtual-machines.lowlevel=allow"
    return ""


def _throttle_problem(project: Config, device: Mapping[str, str]) -> str:
    """What the kernel holds back of a container, its file system waits for, with everybody in it. QEMU holds back before that."""
    keys = [key for key in THROTTLES if device.get(key)]
    if keys and device.get("type") == "disk" and project.get("restricted.containers.lowlevel") != "allow":
        return (
            f'"{keys[0]}" is forbidden, as it can hold up the whole pool: it needs restricted.containers.lowlevel=allow'
        )
    return ""


def disk_root(project: Config, source: str) -> str | None:
    """Return the directory of the host that a disk's source may not leave, "" if it may be anywhere; None: it may not be
    where it is."""
    paths = project.get("restricted.devices.disk.paths", "") if restricted(project) else ""
    allowed = sorted(filter(None, (path.strip().rstrip("/") for path in paths.split(","))), key=len)
    if not allowed:
        return ""
    return next((path for path in allowed if source == path or source.startswith(f"{path}/")), None)


_DEVICE_RULES: Final[dict[str, Callable[[Config, Mapping[str, str]], str]]] = {
    "disk": _disk_problem,
    "nic": _nic_problem,
}


def check_may(project_name: str, project: Config, what: str) -> None:
    """Raise ForbiddenError unless a restricted project allows `what`: "backup" or "snapshot"."""
    if restricted(project) and project.get(f"restricted.{what}s") != "allow":
        raise ForbiddenError(f'Project "{project_name}" doesn\'t allow for {what} creation')


# -- members and groups -----------------------------------------------------------------------------------------


def allowed_groups(project: Config) -> frozenset[str] | None:
    """Return the cluster groups that a restricted project may use; None: all of them."""
    if not restricted(project):
        return None
    groups = frozenset(
        filter(None, (group.strip() for group in project.get("restricted.cluster.groups", "").split(",")))
    )
    return groups or None


def may_name_members(project: Config) -> bool:
    """Return whether a project may say which members have its instances, and their copies."""
    return not restricted(project) or project.get("restricted.cluster.target") == "allow"


def check_target(project: Config, target: str, groups_of_member: Iterable[str], *, admin: bool = False) -> None:
    """Raise ForbiddenError if the project may not name this target ("m1" or "@group", "" is no target). An `admin` may name any member that the
    project may use, as in Incus."""
    allowed = allowed_groups(project)
    if target.startswith("@"):
        if allowed is not None and target[1:] not in allowed:
            raise ForbiddenError(f'Project isn\'t allowed to use this cluster group: "{target[1:]}"')
        return
    if not target or not restricted(project):
        return
    if not admin and not may_name_members(project):
        raise ForbiddenError("This project doesn't allow cluster member targeting")
    if allowed is not None and not allowed & frozenset(groups_of_member):
        raise ForbiddenError(f'Project isn\'t allowed to use this cluster member: "{target}"')
