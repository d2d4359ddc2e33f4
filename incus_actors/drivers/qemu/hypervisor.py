"""Our own libvirtd, and how to talk to it.

Owns one process for all virtual machines of this member: started with the first one, started anew when it dies while some
run, ended when none does. Machines outlive it. Called by drivers/qemu/driver.py. libvirt's calls block, so they run in
threads; one that doesn't return costs libvirtd its life, which ends the call and no machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import logging
import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeVar

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import Child, helper_argv
from incus_actors.tasks import spawn

T = TypeVar("T")
log = logging.getLogger(__name__)

CALL_S: Final = 90.0  #: the first start of a machine after an upgrade of QEMU takes seconds, a busy host makes it many
START_S: Final = 60.0
LOOK_S: Final = 0.05
ALIVE_S: Final = 20.0
AGAIN_S: Final = 1.0
AGAIN_S_MAX: Final = 60.0
#: Calls side by side, here and in libvirtd (helpers/libvirtd_helper.py); threads are made when they are needed. A guest can keep a call
#: waiting for long, by not letting go of a device: there must be enough for every machine.
_THREADS: Final = 1024


def run_directory(directory: Path) -> Path:
    """Return where the sockets of a member's machines are: short names, and gone when the host starts anew."""
    return Path("/run/incus-actors") / f"{hashlib.sha256(str(directory.resolve()).encode()).hexdigest()[:10]}-vm"


class Hypervisor:
    """`wanted()` says whether machines run: then it is kept alive."""

    def __init__(self, directory: Path, wanted: Callable[[], bool]) -> None:
        self.run = run_directory(directory)
        self._files = directory / "libvirt"
        self._wanted = wanted
        self._threads: ThreadPoolExecutor | None = None
        self._connection: Any = None
        self._process = -1  #: pidfd of libvirtd
        self._turn = asyncio.Lock()
        self._again_s = AGAIN_S
        self._closed = False

    async def call(self, work: Callable[[Any], T], *, timeout_s: float = CALL_S) -> T:
        """Return what `work(connection)` returns; it runs in a thread, and once more if libvirtd died meanwhile.

        Raises DriverError with what libvirt says.
        """
        connection = await self._connected()
        import libvirt  # costs memory: only where machines run

        for attempt in (1, 2):
            try:
                return await self._in_thread(functools.partial(work, connection), timeout_s)
            except libvirt.libvirtError as error:
                if attempt == 2 or await self._in_thread(functools.partial(_is_alive, connection), ALIVE_S):
                    raise DriverError(error.get_error_message() or str(error)) from error
            if self._connection is connection:
                self._connection = None
            connection = await self._connected()
        raise AssertionError

    async def with_domain(self, name: str, work: Callable[[Any], T]) -> T:
        """Return what `work(domain)` returns, with the machine of this name; as `call`."""
        return await self.call(lambda connection: work(connection.lookupByName(name)))

    async def _in_thread(self, work: Callable[[], T], timeout_s: float) -> T:
        if self._threads is None:
            self._threads = ThreadPoolExecutor(_THREADS, "libvirt")
        future = asyncio.get_running_loop().run_in_executor(self._threads, work)
        future.add_done_callback(lambda done: done.cancelled() or done.exception())  # who asked may be gone by then
        try:
            async with asyncio.timeout(timeout_s):
                return await asyncio.shield(future)
        except TimeoutError:
            log.error("libvirtd does not answer: ending it; machines go on")
            self._signal(signal.SIGKILL)
            raise DriverError(f"libvirtd did not answer within {timeout_s:.0f} s") from None

    # --- its life -------------------------------------------------------------------------------------------

    async def _connected(self) -> Any:
        async with self._turn:
            if self._connection is None:
                self._connection = await self._open()
            return self._connection

    async def _open(self) -> Any:
        """Return a connection to the libvirtd that is there, else to a new one. Raises DriverError."""
        try:
            import libvirt
        except ImportError as error:
            raise DriverError(f"The Python binding of libvirt is not installed: {error}") from error
        libvirt.registerErrorHandler(_ignore, None)  # errors come as exceptions; this only printed them
        self._adopt()
        if self._process < 0:
            self._start()
        address = f"qemu+unix:///system?socket={self.run}/libvirt-sock"
        until = asyncio.get_running_loop().time() + START_S
        while True:
            try:
                return await self._in_thread(functools.partial(libvirt.open, address), START_S)
            except libvirt.libvirtError as error:
                if self._process < 0 or asyncio.get_running_loop().time() > until:
                    raise DriverError(f"libvirtd does not start: {self._said() or error}") from error
            await asyncio.sleep(LOOK_S)

    def _start(self) -> None:
        for directory in (self.run, self._files):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self._files / "libvirtd.log").unlink(missing_ok=True)
        with (self._files / "libvirtd.log").open("ab") as file:
            child = Child(helper_argv("libvirtd_helper", str(self.run), str(self._files)), stderr=file)
        self._watch(child.pid)

    @property
    def log_file(self) -> Path:
        """Return where libvirtd complains: of much that is none of our business."""
        return self._files / "libvirtd.log"

    def _said(self) -> str:
        try:
            lines = (self._files / "libvirtd.log").read_text(errors="replace").splitlines()
        except OSError:
            return ""
        return lines[-1][-300:] if lines else ""

    def _adopt(self) -> None:
        """Take over the libvirtd of an earlier daemon."""
        if self._process >= 0:
            return
        try:
            pid = int((self.run / "libvirtd.pid").read_text())
            if b"libvirtd" in Path(f"/proc/{pid}/cmdline").read_bytes():
                self._watch(pid)
        except (OSError, ValueError):
            return

    def _watch(self, pid: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._process = os.pidfd_open(pid)
            asyncio.get_running_loop().add_reader(self._process, self._ended)

    def _forget(self) -> None:
        if self._process >= 0:
            asyncio.get_running_loop().remove_reader(self._process)
            os.close(self._process)
            self._process = -1
        self._connection = None

    def _ended(self) -> None:
        self._forget()
        if self._wanted() and not self._closed:
            log.warning("libvirtd has ended: starting another one; machines go on")
            spawn(self._again(), name="start libvirtd again")

    async def _again(self) -> None:
        """Without it a machine that powers itself off would never be noticed."""
        await asyncio.sleep(self._again_s)
        self._again_s = min(2 * self._again_s, AGAIN_S_MAX)
        if self._wanted() and not self._closed:
            try:
                await self._connected()
            except DriverError as error:
                log.error("%s", error)
                spawn(self._again(), name="start libvirtd again")
            else:
                self._again_s = AGAIN_S

    def _signal(self, number: int) -> None:
        if self._process >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._process, number)

    async def found(self) -> None:
        """Machines of an earlier daemon run: see that libvirtd does. Raises DriverError."""
        await self._connected()

    async def sees(self, path: Path) -> None:
        """Have a libvirtd that sees a directory. It knows the mounts of its start, and later ones only where the host shares
        them. Raises DriverError."""
        await self._connected()
        with contextlib.suppress(OSError, ValueError):
            pid = int((self.run / "libvirtd.pid").read_text())
            theirs, ours = Path(f"/proc/{pid}/root{path}").stat(), path.stat()
            if (theirs.st_dev, theirs.st_ino) == (ours.st_dev, ours.st_ino):
                return
        await self.rest()
        await self._connected()

    async def rest(self) -> None:
        """End it: nothing runs that needs it, or another one must take its place. Idempotent."""
        async with self._turn:
            process = os.dup(self._process) if self._process >= 0 else -1
            if process < 0:
                return
            self._signal(signal.SIGTERM)
            self._forget()
            try:
                await _gone(process)
            except TimeoutError:
                signal.pidfd_send_signal(process, signal.SIGKILL)
            finally:
                os.close(process)

    async def close(self) -> None:
        """Let go of it; it goes on if machines run."""
        self._closed = True
        if not self._wanted():
            await self.rest()
        self._forget()
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)


async def _gone(process: int, within_s: float = 10.0) -> None:
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    loop.add_reader(process, ended.set)
    try:
        await asyncio.wait_for(ended.wait(), within_s)
    finally:
        loop.remove_reader(process)


def _is_alive(connection: Any) -> bool:
    """Return whether libvirtd answers: what a connection knows of itself is old."""
    import libvirt

    try:
        connection.getLibVersion()
    except libvirt.libvirtError:
        return False
    return True


def _ignore(_context: object, _error: object) -> None:
    return
