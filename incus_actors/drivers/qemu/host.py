"""Whether this machine can run virtual machines, and what with.

Owns the verdict about KVM: a device file says nothing, some hosts offer one under which every guest hangs. So something tiny
is booted, once for each start of the host. Asked by drivers/qemu/driver.py; must never claim what was not tried.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from incus_actors import lazy
from incus_actors.drivers import commands, processes
from incus_actors.drivers.base import Config, DriverError, DriverInfo, InstanceSpec
from incus_actors.drivers.qemu import vsock
from incus_actors.drivers.qemu.layout import Layout
from incus_actors.drivers.qemu.running import user_of
from incus_actors.model.config_values import is_true

with lazy.imports():
    from incus_actors.drivers.lxc import nics
    from incus_actors.drivers.qemu.domain import Firmware, Surroundings, secure_boot

log = logging.getLogger(__name__)

QEMU: Final = "qemu-system-x86_64"
PACKAGES: Final = "qemu-system-x86 qemu-utils ovmf libvirt-daemon libvirt-daemon-driver-qemu xorriso"
PROBE_S: Final = 10.0
KEY: Final = "virtual-machines.emulation"
UNKNOWN: Final = "KVM is still being tried, ask again in a few seconds"
_OVMF = Path("/usr/share/OVMF")
_WORDS = (b"Kernel panic", b"BdsDxe")  #: of a kernel without a disk, of the firmware


class MachineHost:
    """`emulation()`: whether the member's administrator allows machines without KVM. `directory`: where all daemons of this host
    look for the verdict; what is there is gone when the host starts anew."""

    def __init__(
        self, directory: Path = Path("/run/incus-actors"), *, device: Path = Path("/dev/kvm"), probe_s: float = PROBE_S
    ) -> None:
        self.emulation: Callable[[], bool] = lambda: False
        self.info = DriverInfo("qemu", "", confines=True)
        self.accelerated = False
        self._device = device
        self._probe_s = probe_s
        self._verdict = directory / "kvm.json"
        self._missing = self._what_is_missing()
        self._why_not = self._missing or UNKNOWN

    @staticmethod
    def _what_is_missing() -> str:
        if os.geteuid() != 0:
            return "virtual machines need root"
        if os.uname().machine != "x86_64":
            return f"virtual machines on {os.uname().machine} are not supported yet"
        missing = commands.missing(QEMU, "qemu-img", "libvirtd", "xorriso")
        return f"{', '.join(missing)} not found (Debian: apt install {PACKAGES})" if missing else ""

    def refusal(self) -> str:
        """Return why no virtual machine can start here now, "" if one can."""
        if self._missing or self.accelerated or self.emulation():
            return self._missing
        return f"{self._why_not} ({KEY}=true allows to emulate, slowly)"

    async def look(self) -> None:
        """Find out; the answer of this boot of the host is kept in a file. Takes up to `probe_s`, or no time at all."""
        if self._missing:
            return
        if not os.access(self._device, os.R_OK | os.W_OK):
            self._why_not = f"KVM support is missing (no {self._device})"
            return
        try:
            verdict = await self._found()
            self._why_not = f"KVM {verdict}"
            await self.find_version()
        except (DriverError, OSError) as error:
            self._why_not = f"KVM can't be tried: {error}"
        self.accelerated = self._why_not == "KVM works"
        log.info("virtual machines: %s", self._why_not)

    async def find_version(self) -> None:
        """Ask QEMU for its version, once. Raises DriverError."""
        if not self.info.version:
            version = (await commands.run(QEMU, "--version")).split()
            self.info = DriverInfo("qemu", version[3] if len(version) > 3 else "", confines=True)

    async def _found(self) -> str:
        """Return the verdict; of several daemons that begin together one tries, the others wait for it. Raises OSError."""
        self._verdict.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
        with self._verdict.with_suffix(".lock").open("w") as lock:
            while not (known := self._known()):
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    await asyncio.sleep(1)
                else:
                    return self._known() or await self._tried()
        return known

    def _known(self) -> str:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            found = json.loads(self._verdict.read_text())
            if found["boot_id"] == processes.boot_id():
                return str(found["verdict"])
        return ""

    async def _tried(self) -> str:
        kernel = Path(f"/boot/vmlinuz-{os.uname().release}")
        verdict = await boots(probe_command(kernel if kernel.exists() else None), self._probe_s)
        temporary = self._verdict.with_suffix(".new")
        temporary.write_text(json.dumps({"boot_id": processes.boot_id(), "verdict": verdict}))
        temporary.replace(self._verdict)
        return verdict

    def around(self, spec: InstanceSpec, run: Path, layout: Layout | None) -> Surroundings:
        """Return what a machine depends on that starts here now. Raises DriverError."""
        return Surroundings(
            run=run,
            agent_drive=spec.instance_dir / "agent.iso",
            user=user_of(spec),
            version=self.info.version,
            accelerated=self.accelerated,
            firmware=self.firmware(spec.config),
            kernel_vsock=vsock.in_kernel(),
            memory_bytes=processes.memory_total_bytes(),
            cpus=os.cpu_count() or 1,
            nodes=processes.numa_nodes(),
            nics=nics.nics_of(spec),
            layout=layout,
        )

    def firmware(self, config: Config) -> Firmware | None:
        """Return the UEFI that a machine is to have, None for the BIOS of old. Raises DriverError if it isn't installed."""
        if is_true(config.get("security.csm")):
            return None
        secure = secure_boot(config)
        names = ("OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.ms.fd") if secure else ("OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd")
        found = Firmware(_OVMF / names[0], _OVMF / names[1], _OVMF / "OVMF_VARS_4M.ms.fd", secure)
        if not all(path.exists() for path in (found.code, found.variables, found.enrolled)):
            raise DriverError(f"Required EFI firmware {found.code} is missing (Debian: apt install ovmf)")
        return found


def probe_command(kernel: Path | None, accelerator: str = "kvm") -> list[str]:
    """Return what boots a kernel without a disk, or the firmware, and shows what it says."""
    model = "host" if accelerator == "kvm" else "max"
    boot = ["-kernel", str(kernel), "-append", "console=ttyS0 panic=-1"]
    if kernel is None:
        boot = ["-bios", "/usr/share/ovmf/OVMF.fd", "-net", "none"]
    command = [QEMU, "-accel", accelerator, "-M", "q35", "-cpu", model, "-m", "256", "-nodefaults", "-no-user-config"]
    return [*command, "-no-reboot", "-display", "none", "-serial", "stdio", *boot]


async def boots(command: Sequence[str], within_s: float) -> str:
    """Return "works" once a guest has said its first words, else what went wrong."""
    seen = b""
    try:
        async with asyncio.timeout(within_s), contextlib.aclosing(commands.output_of(*command)) as chunks:
            async for chunk in chunks:
                seen = (seen + chunk)[-65536:]
                if any(word in seen for word in _WORDS):
                    return "works"
    except TimeoutError:
        return f"does not work: a guest hangs (tried for {within_s:.0f} s)"
    except DriverError as error:
        return f"does not work: {str(error)[-300:]}"
    return "does not work: a guest ended without a word"
