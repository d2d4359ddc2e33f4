"""What consoles and QEMU write, kept short.

Owns the size of these files: a machine can write to its console for ever, and QEMU has no limit for that. Used by
drivers/qemu/driver.py; must never keep a machine from writing.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from pathlib import Path
from typing import Final

from incus_actors.drivers.base import InstanceSpec

EVERY_S: Final = 10.0
BYTES_MAX: Final = 4 << 20
BYTES_KEPT: Final = 1 << 20
CONSOLE: Final = "console.log"
#: `incus info --show-log` fails without it. It names templates that are left out; why QEMU doesn't start is in the answer to the start.
OF_QEMU: Final = "qemu.log"
#: Beside the instance, for administrators, as they name paths of the host: what its last QEMU has said, and what its companions say.
OF_LAST_QEMU: Final = "qemu-last.log"
OF_COMPANIONS: Final = "companions.log"


class LogKeeper:
    """Looks at the logs of running machines from time to time; at none when there are none."""

    def __init__(self, of_libvirt: Path) -> None:
        self._of_libvirt = of_libvirt  #: where it has each QEMU complain: of whatever its machine does wrong, each time
        self._files: set[Path] = set()
        self._timer: asyncio.TimerHandle | None = None

    def __call__(self, path: Path) -> None:
        """Keep another file short, that somebody appends to, for as long as machines run."""
        self._files.add(path)

    def begin(self, spec: InstanceSpec) -> None:
        """A machine starts: what was its console's log is the old one now."""
        path = spec.log_dir / CONSOLE
        with contextlib.suppress(FileNotFoundError):
            path.replace(path.with_suffix(".log.old"))
        (spec.instance_dir / OF_COMPANIONS).unlink(missing_ok=True)
        for file in (path, spec.log_dir / OF_QEMU):
            file.unlink(missing_ok=True)
            file.touch(mode=0o600)

    def follow(self, spec: InstanceSpec) -> None:
        """Keep the logs of a running machine short from now on."""
        self._files |= {spec.log_dir / CONSOLE, spec.instance_dir / OF_COMPANIONS, self._complaints(spec)}
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(EVERY_S, self._look)

    def end(self, spec: InstanceSpec) -> None:
        """A machine has ended: libvirt would keep what its QEMU has said for ever."""
        with contextlib.suppress(FileNotFoundError):
            shorten(self._complaints(spec))
            shutil.copyfile(self._complaints(spec), spec.instance_dir / OF_LAST_QEMU)
        self._complaints(spec).unlink(missing_ok=True)

    def _complaints(self, spec: InstanceSpec) -> Path:
        return self._of_libvirt / f"{spec.disk_name}.log"

    def rest(self) -> None:
        """No machine runs."""
        self._files.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(EVERY_S, self._look)
        for path in tuple(self._files):
            try:
                shorten(path)
            except FileNotFoundError:
                self._files.discard(path)


def shorten(path: Path) -> None:
    """Keep the end of a file that has become too long; whoever appends to it goes on there. Raises FileNotFoundError."""
    if path.stat().st_size <= BYTES_MAX:
        return
    with path.open("r+b") as file:
        file.seek(-BYTES_KEPT, os.SEEK_END)
        kept = file.read(BYTES_KEPT)
        file.truncate(0)
        file.seek(0)
        file.write(kept)
