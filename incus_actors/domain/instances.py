"""Rules of instances: profiles under own settings, root disk, devices, volatile keys.

Owns what is decided from data alone, with Incus' texts. Used by services, actors and state queries; pure: uuids
and times are parameters.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from incus_actors import lazy
from incus_actors.domain.disk_devices import check_disk, effective, inside_path, state_bytes
from incus_actors.domain.leases.leases import LOSS, STATE
from incus_actors.domain.unix_devices import CHOSEN, check_chosen, check_unix_device
from incus_actors.errors import BadRequestError, MemberError

with lazy.imports():
    from incus_actors.domain.networks.nics import Networks, check_names, check_nic
    from incus_actors.domain.proxies import check_proxy, is_nat

Config = Mapping[str, str]
Devices = Mapping[str, Mapping[str, str]]

#: Incus' numbers in instances_devices.type and profiles_devices.type.
DEVICE_TYPES: Final[dict[str, int]] = {
    "none": 0,
    "nic": 1,
    "disk": 2,
    "unix-char": 3,
    "unix-block": 4,
    "usb": 5,
    "gpu": 6,
    "infiniband": 7,
    "proxy": 8,
    "unix-hotplug": 9,
    "tpm": 10,
    "pci": 11,
}
DEVICE_NAMES: Final = {number: name for name, number in DEVICE_TYPES.items()}
#: Types of devices that may come and go while an instance runs.
PLUGGABLE: Final = frozenset({"disk", "nic", "proxy", "unix-block", "unix-char"}) | CHOSEN
DEVICES_MAX: Final = 1000
ADDRESSES_MAX: Final = 2000
SUPPORTED_TYPES: Final = PLUGGABLE | {"none"}  #: the others are known, but no driver can give them
OF_MACHINES: Final = frozenset({"disk", "nic", "none", "proxy", "tpm"})
_TYPES_OF: Final = {"container": SUPPORTED_TYPES, "virtual-machine": OF_MACHINES}
#: Types of devices and nics that Incus, too, has for the other type of instance only.
_NEVER_OF: Final = {"container": ("pci",), "virtual-machine": ("ipvlan", "unix-block", "unix-char", "unix-hotplug")}
INSTANCE_TYPES: Final = {0: "container", 1: "virtual-machine"}


class ProfileLayer(Struct, frozen=True):
    """What one profile contributes."""

    name: str
    config: Config
    devices: Devices


def _each_once(profiles: Iterable[ProfileLayer]) -> Iterable[ProfileLayer]:
    """Return each at its last place. A request or an archive can name a large one 50,000 times, and Incus refuses that only late."""
    return reversed({id(profile): profile for profile in reversed(list(profiles))}.values())


def expand_config(profiles: Iterable[ProfileLayer], own: Config) -> dict[str, str]:
    """Return the profiles' config in order, the instance's own on top; sorted by key."""
    expanded: dict[str, str] = {}
    for profile in _each_once(profiles):
        expanded.update(profile.config)
    for told in (STATE, LOSS):  # only the cluster says how an instance is protected
        expanded.pop(told, None)
    expanded.update(own)
    return dict(sorted(expanded.items()))


def expand_devices(profiles: Iterable[ProfileLayer], own: Devices) -> dict[str, dict[str, str]]:
    """Return whole devices, a later one of the same name replacing an earlier one; sorted by name."""
    expanded: dict[str, dict[str, str]] = {}
    for profile in _each_once(profiles):
        expanded.update({name: dict(device) for name, device in profile.devices.items()})
    expanded.update({name: dict(device) for name, device in own.items()})
    return dict(sorted(expanded.items()))


def overridden(profiles: Iterable[ProfileLayer]) -> int:
    """Return how many keys and options of devices these profiles have that later ones replace."""

    def rows(config: Config, devices: Devices) -> int:
        return len(config) + sum(map(len, devices.values()))

    layers = list(_each_once(profiles))
    given = sum(rows(one.config, one.devices) for one in layers)
    return given - rows(expand_config(layers, {}), expand_devices(layers, {}))


# --- devices ------------------------------------------------------------------------------------------------


def is_root_disk(device: Mapping[str, str]) -> bool:
    """Return whether this is the disk that / is on."""
    return device.get("type") == "disk" and device.get("path") == "/" and not device.get("source")


def root_disk(devices: Devices) -> tuple[str, Mapping[str, str]]:
    """Return name and device of the root disk. Raises BadRequestError "No root device could be found"."""
    found = [(name, device) for name, device in devices.items() if is_root_disk(device)]
    if not found:
        raise BadRequestError("No root device could be found")
    return found[0]


def root_pools(devices: Devices) -> list[str]:
    """Return the pool of each root disk; an instance has exactly one."""
    return [device.get("pool", "") for device in devices.values() if is_root_disk(device)]


def canonical_devices(devices: Devices | None) -> dict[str, dict[str, str]]:
    """Return devices without their unset ("") options, sorted by name; options, too. Raises BadRequestError for too many."""
    _check_number(devices or {})
    return {
        name: {option: value for option, value in sorted(device.items()) if value != "" or option == "type"}
        for name, device in sorted((devices or {}).items())
    }


def check_own_devices(devices: Devices) -> None:
    """Raise BadRequestError for what can be told from the instance's own devices: their type, a "pool" for /."""
    _check_number(devices)
    for name, device in sorted(devices.items()):
        kind = device.get("type", "")
        if kind not in DEVICE_TYPES:
            raise BadRequestError(f'Invalid device type "{kind}"')
        if len(name) > 64:
            raise BadRequestError(f"Invalid device name {name!r}: Name must be 1-64 characters long")


def check_expanded_devices(
    devices: Devices,
    networks: Networks | None = None,
    *,
    project: str = "default",
    instance_type: str = "container",
) -> None:
    """Raise BadRequestError `Device validation failed for "d": …` for what an instance can't have.

    `networks`: those that the instance may use; without them nics are not looked at.
    """
    check_each_device(devices, networks, project, instance_type)
    check_names(devices)


def check_profile_devices(devices: Devices, networks: Networks, *, project: str = "default") -> None:
    """Raise BadRequestError `Device validation failed for "d": …` for what no instance can have from a profile."""
    check_each_device(devices, networks, project, "")


def _check_number(devices: Devices) -> None:
    """Each nic is compared with all others, each route is parsed, and nobody else is answered meanwhile."""
    if len(devices) > DEVICES_MAX:
        raise BadRequestError(f"Too many devices: {len(devices)}, {DEVICES_MAX} may be")
    options = (option for device in devices.values() for option in device.items())
    if sum(value.count(",") for name, value in options if name.startswith(("ipv4.", "ipv6."))) > ADDRESSES_MAX:
        raise BadRequestError(f"Too many addresses and routes in devices: {ADDRESSES_MAX} may be")


def check_each_device(devices: Devices, networks: Networks | None, project: str, instance_type: str) -> None:
    """Raise BadRequestError for a device that can't be right by itself. `instance_type`: "" for a profile's."""
    _check_number(devices)
    paths: set[str] = set()
    for name, device in sorted(devices.items()):
        try:
            _check_name_and_type(name, device, instance_type)
            if device["type"] == "disk":
                _check_disk(device, paths, instance_type)
            elif device["type"] != "nic":
                _check_options(device)
            elif networks is not None:
                check_nic(name, device, networks, project=project)
        except BadRequestError as error:
            raise BadRequestError(f'Device validation failed for "{name}": {error}') from None


def _check_name_and_type(name: str, device: Mapping[str, str], instance_type: str) -> None:
    if not re.fullmatch(r"[A-Za-z0-9/:_.-]{1,64}", name) or ".." in name.split("/"):
        raise BadRequestError(
            "Name can only contain alphanumeric, forward slash, hyphen, colon, underscore and full stop characters"
        )
    kind = device.get("type", "")
    if not kind:
        raise BadRequestError(f'Failed loading device "{name}": Missing device type in config')
    if kind not in DEVICE_TYPES:
        raise BadRequestError(f'Failed loading device "{name}": Unsupported device type')
    if (device.get("nictype") if kind == "nic" else kind) in _NEVER_OF.get(instance_type, ()):
        raise BadRequestError("Unsupported device type")
    if kind not in _TYPES_OF.get(instance_type, SUPPORTED_TYPES | OF_MACHINES):  # a profile may be for either
        raise BadRequestError(f'Unsupported device type "{kind}"')
    if instance_type == "virtual-machine" and kind == "proxy" and not is_nat(device):
        raise BadRequestError("Only NAT mode is supported for proxies on VM instances")


def _check_options(device: Mapping[str, str]) -> None:
    if device["type"] in ("none", "tpm"):
        known = ("type", "path", "pathrm") if device["type"] == "tpm" else ("type",)  # places in containers
        for option in sorted(device):
            if option not in known and not option.startswith("user."):
                raise BadRequestError(f'Invalid device option "{option}"')
    elif device["type"] == "proxy":
        check_proxy(device)
    elif device["type"] in ("unix-char", "unix-block"):
        check_unix_device(device)
    elif device["type"] in CHOSEN:
        check_chosen(device)


def _check_disk(device: Mapping[str, str], paths: set[str], instance_type: str) -> None:
    check_disk(device, container=instance_type == "container", machine=instance_type == "virtual-machine")
    path = inside_path(device["path"]) if device.get("path") else ""
    if path in paths:
        raise BadRequestError(f'More than one disk device uses the same path "{path}"')
    if path:
        paths.add(path)


def check_state_kept(name: str, before: Devices, after: Devices) -> None:
    """Raise BadRequestError if a machine that was stopped with its memory would have less room for that: projects count the room, not the file."""
    old, new = (sum(state_bytes(one) for one in devices.values() if is_root_disk(one)) for devices in (before, after))
    if new < old:
        raise BadRequestError(
            f'"size.state" can\'t be lowered while instance "{name}" has saved state', remedy="start it first"
        )


def check_hotplug(old: Devices, new: Devices) -> None:
    """Raise BadRequestError when a device would have to come, go or change while the instance runs.

    What nothing is done about while it runs (a disk's size or limits, user.* options, devices of type none) may change any
    time, and what the driver plugs in and out (PLUGGABLE).
    """
    for name in sorted(old.keys() | new.keys()):
        before, after = _effective(old.get(name)), _effective(new.get(name))
        if before != after and not (_pluggable(before) and _pluggable(after)):
            raise BadRequestError(f'Invalid devices: Device "{name}" can only be changed while the instance is stopped')


def _pluggable(device: Mapping[str, str]) -> bool:
    return not device or (device.get("type") in PLUGGABLE and not is_root_disk(device))


def _effective(device: Mapping[str, str] | None) -> dict[str, str]:
    if device is None or device.get("type") == "none":
        return {}
    changing = effective(device) if device.get("type") == "disk" else device
    return {key: value for key, value in changing.items() if not key.startswith("user.")}


# --- volatile keys ------------------------------------------------------------------------------------------


def first_volatile(*, fingerprint: str, uuid: str, instance_id: str, idmap: str | None, trigger: str) -> dict[str, str]:
    """Return the volatile keys of a new container. `idmap`: JSON as `idmap_json` gives, None if privileged.
    `trigger`: of the templates that are still to be filled in, "" for none."""
    keys = {
        "volatile.base_image": fingerprint,
        "volatile.cloud-init.instance-id": instance_id,
        "volatile.idmap.base": "0",
        "volatile.idmap.next": idmap if idmap is not None else "[]",
        "volatile.last_state.idmap": "[]",
        "volatile.uuid": uuid,
        "volatile.uuid.generation": uuid,
    }
    if trigger:
        keys["volatile.apply_template"] = trigger
    return {key: value for key, value in keys.items() if value}


def is_copied_key(key: str) -> bool:
    """Return whether a copy of an instance takes this key over: what makes it itself (MAC, UUID, ids) is its own."""
    return not key.startswith("volatile.") or key == "volatile.base_image"


def idmap_json(entries: Iterable[tuple[bool, bool, int, int, int]]) -> str:
    """Return Incus' JSON of an id map; each entry is (is uid, is gid, host, inside, count)."""
    return json.dumps(
        [
            {"Isuid": uid, "Isgid": gid, "Hostid": host, "Nsid": inside, "Maprange": count}
            for uid, gid, host, inside, count in entries
        ],
        separators=(",", ":"),
    )


def with_own_identity(old: Config, new: Config) -> dict[str, str]:
    """Return `new`; if that is the configuration of another instance, with the volatile keys of `old`. `incus copy --refresh` ends by
    writing the source's, which a restricted project may not set."""
    if not all(new.get(key) and new[key] != old.get(key) for key in ("volatile.uuid", "volatile.uuid.generation")):
        return dict(new)
    given = {key: value for key, value in new.items() if not key.startswith("volatile.")}
    return given | {key: value for key, value in old.items() if key.startswith("volatile.")}


def check_volatile_kept(old: Config, new: Config) -> None:
    """Raise MemberError when a user's PUT drops volatile idmap keys."""
    if any(key.startswith("volatile.idmap.") and not new.get(key) for key in old):
        raise MemberError("Volatile idmap keys can't be deleted by the user")


def only_removes(old: tuple[Config, Devices], new: tuple[Config, Devices]) -> bool:
    """Return whether a change of keys and devices does nothing but take devices away."""
    (keys, had), (new_keys, has) = old, new
    return keys == new_keys and all(had.get(name) == device for name, device in has.items())
