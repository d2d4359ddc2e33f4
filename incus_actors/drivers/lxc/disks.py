"""Disks of running containers: what is plugged in, and plugging in and out.

Owns the file `disks.json` in the directory of an instance, which says what its mount namespace was given, also to a
daemon that comes later. Called by drivers/lxc/driver.py; the mounting itself is done by a helper that enters the container.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from incus_actors.domain.disk_devices import inside_path, is_required
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.child import decode_fields, encode_fields, run_helper
from incus_actors.drivers.lxc import device_notes
from incus_actors.model.config_values import is_true

Disk = Mapping[str, str]
_KEYS = ("source", "path", "readonly", "recursive", "shift", "required", "optional", "node", "propagation", "beneath")
HELD_S: Final = 10.0  #: another container may keep a directory of a volume
_MADE = "made"  #: the inode number of a mount point that we have made
_MISSING = "missing"  #: in its place: the source was not there, so nothing was mounted
_DOUBT = (
    "doubt"  #: while it is plugged in or out: a daemon that comes later takes it out, and gives it anew if it is wanted
)


def disks_of(spec: InstanceSpec) -> dict[str, dict[str, str]]:
    """Return what matters of the disks of an instance, without its root; `path` as it is inside. `beneath`: what the
    source may not leave."""
    return {
        name: {**{key: device[key] for key in _KEYS if key in device}, "path": inside_path(device["path"])}
        for name, device in sorted(spec.devices.items())
        if device.get("type") == "disk" and device.get("path") != "/"
    }


def note(spec: InstanceSpec, disks: Mapping[str, Disk]) -> None:
    """Record what a running container has."""
    device_notes.write(_file(spec), disks)


def note_started(spec: InstanceSpec) -> None:
    """Record what a container was given after `note_wanted`, and which mount points were made for it."""
    try:
        made, other = dict(decode_fields(start_file(spec, ".made").read_bytes()[4:])), _MISSING
    except (OSError, ValueError):
        made, other = {}, "" if start_file(spec).exists() else _MISSING
    note(spec, {name: _with_made(disk, made.get(disk["path"], other)) for name, disk in disks_of(spec).items()})


def _with_made(disk: Disk, made: str) -> dict[str, str]:
    return {**disk, _MADE: made} if made else dict(disk)


def noted(spec: InstanceSpec) -> dict[str, dict[str, str]]:
    """Return what a running container has."""
    return device_notes.read(_file(spec))


def _file(spec: InstanceSpec) -> Path:
    return spec.instance_dir / "disks.json"


async def plug(spec: InstanceSpec, pid: int) -> None:
    """Give a running container (by its init's pid) exactly the disks of `spec`: first out, then in.

    Raises DriverError; what was done until then is recorded.
    """
    wanted, there = disks_of(spec), noted(spec)
    gone = [name for name, disk in there.items() if name not in wanted or _compared(wanted[name]) != _compared(disk)]
    coming = [disk for name, disk in wanted.items() if name in gone or name not in there]
    covers = tuple(f"{disk['path']}/" for disk in (*coming, *(there[name] for name in gone)))
    # What is inside one that goes would go with it, inside one that comes be hidden. Its mount point stays: that one may be read-only then
    inner = {
        name: disk.get(_MADE, "")
        for name, disk in there.items()
        if name not in gone and f"{disk['path']}/".startswith(covers)
    }
    for name in sorted([*gone, *inner], key=lambda name: there[name]["path"], reverse=True):  # the top first
        with _in_doubt(spec, there, name, there[name]):
            if there[name].get(_MADE) != _MISSING:
                await _out(spec, pid, {**there[name], _MADE: ""} if name in inner else there[name])
            del there[name]
    for name, disk in sorted(wanted.items(), key=lambda item: item[1]["path"]):  # what is on top comes later
        if name not in there:
            try:
                with _in_doubt(spec, there, name, disk):
                    there[name] = _with_made(disk, await _in(spec, pid, disk, inner.get(name, "")))
            except DriverError as error:
                raise DriverError(f'Failed to start device "{name}": {error}') from error


@contextlib.contextmanager
def _in_doubt(spec: InstanceSpec, there: Mapping[str, Disk], name: str, disk: Disk) -> Iterator[None]:
    """Record what is `there` when the helper has answered: it does its work also if nobody waits for it any more."""
    note(spec, {**there, name: {**disk, _DOUBT: "true"}})
    try:
        yield
    except DriverError:
        note(spec, there)
        raise
    note(spec, there)


def _compared(disk: Disk) -> dict[str, str]:
    """Return what makes a disk another one: not where it was looked for, nor what was made for it."""
    return {key: value for key, value in disk.items() if key not in (_MADE, "beneath")}


async def _in(spec: InstanceSpec, pid: int, disk: Disk, made: str) -> str:
    """Return the number of the mount point if it was made for this disk, or _MISSING."""
    request = await _request(spec, disk, made)
    if not request:
        return _MISSING
    return (await run_helper("mount_helper", ["attach"], [("pid", str(pid)), *request.items()])).get("made", "")


async def _request(spec: InstanceSpec, disk: Disk, made: str = "") -> dict[str, str]:
    """Return what the helper is told of a disk, nothing for one that may be missing and is. Raises DriverError.

    `made`: the number of the mount point if it was made for this disk when the container ran before.
    """
    if not await is_there(disk):
        if is_required(disk):
            raise DriverError(f'Missing source path "{disk["source"]}"')
        return {}
    return {
        "source": disk["source"],
        "beneath": disk.get("beneath", ""),
        "target": disk["path"],
        "unprivileged": "" if spec.privileged else "1",
        "readonly": "1" if is_true(disk.get("readonly")) else "",
        "recursive": "1" if is_true(disk.get("recursive")) else "",
        "idmap": "1" if is_true(disk.get("shift")) and not spec.privileged else "",
        "propagation": disk.get("propagation", ""),
        "made": made,
    }


async def is_there(disk: Disk) -> bool:
    """Return whether a source exists; it is opened again, the same way, when it is mounted. Raises DriverError.

    Directories in a volume are looked through by a helper: a container that has the volume, too, can hold them.
    """
    source, root = disk["source"], disk.get("beneath", "")
    if not root:
        return Path(source).exists()
    try:
        return bool((await run_helper("mount_helper", ["look"], disk.items(), timeout_s=HELD_S))["made"])
    except TimeoutError:
        raise DriverError(f'Source path "{source}" is held by an instance that has it') from None


async def note_wanted(spec: InstanceSpec) -> None:
    """Write what a container gets before its init begins to `start_file`; without disks there is none.

    Raises DriverError for a source that is missing.
    """
    made = {disk["path"]: disk.get(_MADE, "") for disk in noted(spec).values()}
    for suffix in ("", ".made", ".error"):
        start_file(spec, suffix).unlink(missing_ok=True)
    requests = []
    for name, disk in disks_of(spec).items():
        try:
            request = await _request(spec, disk, made.get(disk["path"], ""))
        except DriverError as error:
            raise DriverError(f'Failed to start device "{name}": {error}') from error
        if request:
            requests.append(request)
    if requests:
        requests.sort(key=lambda request: request["target"])
        start_file(spec).write_bytes(b"".join(encode_fields(request.items()) for request in requests))


def start_error(spec: InstanceSpec) -> str:
    """Return why the disks could not be given to a starting container, "" if that wasn't it."""
    try:
        return start_file(spec, ".error").read_text()
    except OSError:
        return ""


def start_file(spec: InstanceSpec, suffix: str = "") -> Path:
    """Return where the helper reads which disks a starting container gets; with a suffix, what it answers."""
    return spec.instance_dir / f"start-disks{suffix}"


async def _out(spec: InstanceSpec, pid: int, disk: Disk) -> None:
    fields = {"pid": str(pid), "target": disk["path"], "made": disk.get(_MADE, "")}
    fields["unprivileged"] = "" if spec.privileged else "1"
    await run_helper("mount_helper", ["detach"], fields.items())
