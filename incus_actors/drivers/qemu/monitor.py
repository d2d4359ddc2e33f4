"""What QEMU itself is asked, where libvirt has no words for it.

Owns one question at a time; called in libvirt's threads (`Hypervisor.with_domain`). Must change nothing that libvirt keeps in mind
itself, but what it notices by events.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from incus_actors.drivers.base import DriverError

_PAUSED = 3  #: VIR_DOMAIN_PAUSED


def ask(domain: Any, command: str, arguments: Mapping[str, object] | None = None, file: int = -1) -> Any:
    """Return the answer. `file`: a descriptor that goes along. Raises DriverError with what QEMU says, libvirt.libvirtError."""
    import libvirt_qemu  # costs memory: only where machines run

    text = json.dumps({"execute": command, "arguments": arguments or {}})
    if file >= 0:
        answer, _ = libvirt_qemu.qemuMonitorCommandWithFiles(domain, text, [file], 0)
    else:
        answer = libvirt_qemu.qemuMonitorCommand(domain, text, 0)
    told = json.loads(answer)
    if "error" in told:
        raise DriverError(str(told["error"].get("desc", "QEMU refuses"))[:1000])
    return told.get("return")


def is_paused(domain: Any) -> bool:
    """Return whether a machine stands still. Raises libvirt.libvirtError."""
    return bool(domain.state()[0] == _PAUSED)
