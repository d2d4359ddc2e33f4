"""The processes beside a virtual machine: its virtual socket where the kernel has none, a server for each directory of the host that it
sees, and its TPM.

Owns that they listen before QEMU begins, which connects to each; they end with it, and outlive the daemon. Called by
drivers/qemu/driver.py. What they serve is a stranger: none can do more than it is there for.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.child import Child, helper_argv
from incus_actors.drivers.lxc.disks import is_there
from incus_actors.drivers.qemu import vsock
from incus_actors.drivers.qemu.disks import directories, serial
from incus_actors.drivers.qemu.logs import OF_COMPANIONS
from incus_actors.model.config_values import is_true

#: Debian 12 has it beside QEMU, later ones in a package of its own.
VIRTIOFSD: Final = ("/usr/lib/qemu/virtiofsd", "/usr/libexec/virtiofsd")
FIRST_S: Final = 60.0  #: QEMU connects right after its start, or never
_FD: Final = "\0"  #: can be in no path that a tenant gives
TPM_DIRECTORY: Final = "tpm"  #: in the volume, so that snapshots and copies have it


async def begin(spec: InstanceSpec, run: Path, *, kernel_vsock: bool) -> list[Child]:
    """Start what a machine needs beside it; whoever gets them ends them if QEMU doesn't begin. Raises DriverError."""
    found: list[Child] = []
    try:
        for name, device in directories(spec).items():
            if not await is_there({**device, "source": f"{device['source']}/."}):
                raise DriverError(f'Failed to start device "{name}": its source is missing, or no directory')
            found.append(_listening(spec, run / f"{serial(name)}.sock", _server(spec, name, device)))
        if any(device.get("type") == "tpm" for device in spec.devices.values()):
            found.append(_listening(spec, run / "tpm.sock", _tpm(spec)))
        if not kernel_vsock:
            found.append(await vsock.begin(run))
    except BaseException:
        end(found)
        raise
    return found


def end(companions: list[Child]) -> None:
    """End them: there is no machine."""
    for companion in companions:
        companion.kill()


def _listening(spec: InstanceSpec, path: Path, argv: list[str]) -> Child:
    """Start a program that finds a listening socket as the descriptor that _FD in its arguments stands for. What it says its machine can have it say
    for ever, so that is nothing for the daemon's log."""
    with socket.socket(socket.AF_UNIX) as link, (spec.instance_dir / OF_COMPANIONS).open("ab") as log:
        link.bind(str(path))
        link.listen(1)
        argv = helper_argv("called_helper", str(FIRST_S), _FD, *argv)
        return Child([word.replace(_FD, str(link.fileno())) for word in argv], pass_fds=(link.fileno(),), stderr=log)


def _server(spec: InstanceSpec, name: str, device: Mapping[str, str]) -> list[str]:
    program = next((path for path in VIRTIOFSD if Path(path).exists()), None)
    if program is None:
        raise DriverError(f'Failed to start device "{name}": virtiofsd is missing')
    source, root = device["source"], device.get("beneath", "")
    where = (root, source[len(root) :]) if root else ("", source)
    mode = "ro" if is_true(device.get("readonly")) else "rw"
    deep = "deep" if is_true(device.get("recursive")) else "flat"
    return helper_argv("share_helper", *where, mode, deep, "restricted" if spec.restricted else "trusted", program, _FD)


def _tpm(spec: InstanceSpec) -> list[str]:
    state = spec.volume_dir / TPM_DIRECTORY
    state.mkdir(mode=0o700, exist_ok=True)
    control = ("--ctrl", f"type=unixio,fd={_FD}", "--terminate")
    within = commands.Within(writes=(state,))
    return commands.program(("swtpm", "socket", "--tpm2", "--tpmstate", f"dir={state}", *control), within)


def mounts(spec: InstanceSpec) -> list[dict[str, Any]]:
    """Return what the agent is to mount, as it reads it."""
    return [
        {
            "source": serial(name),
            "target": device["path"],
            "fstype": "virtiofs",
            "options": ["ro"] if is_true(device.get("readonly")) else [],
        }
        for name, device in directories(spec).items()
    ]
