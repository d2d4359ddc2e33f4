"""Rules of unix-char and unix-block devices: device nodes of the host, shown to an instance; and of gpu, usb and unix-hotplug, which say
what the nodes are of.

Owns the checks with Incus' texts; used by the rules of devices and by the drivers. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from incus_actors import lazy
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import RULES, canonical_bool

with lazy.imports():
    from incus_actors.domain.proxies import check_id, check_mode

MODE_DEFAULT: Final = 0o660
_OPTIONS: Final = frozenset({"type", "source", "path", "required", "major", "minor", "mode", "uid", "gid"})
_NUMBER = re.compile(r"[0-9]{1,7}")
_HEX: Final = re.compile(r"[0-9a-f]{4}")
_PCI: Final = re.compile(r"(?:[0-9a-fA-F]{4}:)?[0-9a-fA-F]{2}:[0-9a-fA-F]{2}\.[0-9a-fA-F]")
_OWNER: Final = frozenset({"type", "mode", "uid", "gid"})
_CHOSEN: Final = {
    "gpu": _OWNER | {"gputype", "id", "pci", "vendorid", "productid"},
    "usb": _OWNER | {"vendorid", "productid", "busnum", "devnum", "serial", "required"},
    "unix-hotplug": _OWNER | {"vendorid", "productid", "required"},
}
CHOSEN: Final = frozenset(_CHOSEN)  #: types of devices that say what they want, not where it is


def check_unix_device(device: Mapping[str, str]) -> None:
    """Raise BadRequestError, without prefix, for what can't be right whatever the machine looks like."""
    source, path = device.get("source", ""), device.get("path", "")
    if not source and not path:
        raise BadRequestError('Unix device entry is missing the required "source" or "path" property')
    if source and not _in_dev(source):
        raise BadRequestError('Invalid value for device option "source": Path needs to be in /dev')
    if path and (not path.startswith("/") or ".." in path.split("/") or "\n" in path):
        raise BadRequestError('Invalid value for device option "path": Must be absolute file path')
    for option in ("major", "minor"):
        if device.get(option) and not _NUMBER.fullmatch(device[option]):
            raise BadRequestError(f'Invalid value for device option "{option}": Invalid value for a UNIX device number')
    _check_common(device, _OPTIONS)


def _check_common(device: Mapping[str, str], options: frozenset[str]) -> None:
    for option in ("uid", "gid"):
        if device.get(option):
            check_id(option, device[option])
    if device.get("mode"):
        check_mode(device["mode"])
    if device.get("required"):
        _check_value(device, "required", canonical_bool)
    for option in sorted(device):
        if option not in options and not option.startswith("user."):
            raise BadRequestError(f'Invalid device option "{option}"')


def _check_value(device: Mapping[str, str], option: str, check: Callable[[str], object]) -> None:
    try:
        check(device[option])
    except ValueError as error:
        raise BadRequestError(f'Invalid value for device option "{option}": {error}') from None


def check_chosen(device: Mapping[str, str]) -> None:
    """Raise BadRequestError, without prefix, for a device of the types CHOSEN that can't be right whatever the machine has."""
    kind = device["type"]
    if device.get("gputype", "physical") not in ("", "physical"):
        raise BadRequestError("Unsupported device type")
    _check_common(device, _CHOSEN[kind])
    for option in ("vendorid", "productid"):
        if device.get(option) and not _HEX.fullmatch(device[option]):
            text = "Invalid value, must be four lower case hex characters"
            raise BadRequestError(f'Invalid value for device option "{option}": {text}')
    for option in ("busnum", "devnum"):
        if device.get(option):
            _check_value(device, option, lambda value: RULES["uint32"](value, ""))
    if device.get("pci") and not _PCI.fullmatch(device["pci"]):
        raise BadRequestError('Invalid value for device option "pci": Invalid PCI address')
    for strong, others in (("pci", ("id", "productid", "vendorid")), ("id", ("productid", "vendorid"))):
        for option in others:
            if device.get(strong) and device.get(option):
                raise BadRequestError(f'Cannot use "{option}" when "{strong}" is set')
    if kind == "unix-hotplug" and not (device.get("vendorid") or device.get("productid")):
        raise BadRequestError("Unix hotplug devices require a vendorid or a productid")


def _in_dev(path: str) -> bool:
    return path.startswith("/dev/") and ".." not in path.split("/") and "\n" not in path


def paths_of(device: Mapping[str, str]) -> tuple[str, str]:
    """Return (path on the host, path inside); each is the other where only one is given."""
    source, path = device.get("source", ""), device.get("path", "")
    return source or path, path or source
