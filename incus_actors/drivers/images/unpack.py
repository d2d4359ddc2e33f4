"""Images become trees of files, and disks of virtual machines.

Owns the unpackers' command lines and their progress. Called by the storage drivers; must never believe that an
archive had a root file system without looking.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import subprocess
import tempfile
import uuid
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import IO

from incus_actors import lazy
from incus_actors.drivers.base import DriverError, Progress, ProgressReport
from incus_actors.drivers.child import Child, helper_argv
from incus_actors.drivers.commands import Within, program, which
from incus_actors.drivers.images.archive import DECOMPRESSORS, DEFAULT_LIMITS, sniff
from incus_actors.drivers.images.arriving import Arrival
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.files import INCOMING
from incus_actors.drivers.storage.base import DISK_FILE
from incus_actors.drivers.storage.pool_threads import listed, on_pool, open_on_pool
from incus_actors.drivers.storage.sizes import check_beside

with lazy.imports():
    from incus_actors.drivers.images.metadata import remove_notes
    from incus_actors.drivers.templates import mark

_REPORT_EVERY_S = 0.1
_BUFFERS_MIB = (
    "32"  #: for blocks on their way; unsquashfs wants 256, each page of which costs more than to use one again
)
_TOO_MUCH = "Failed to unpack the image: it unpacks to far more than its size"
PACKED_DISK = "rootfs.img"  #: the disk of a virtual machine in an image that is one archive
#: What images keep of files. ACLs as attributes, which hold numbers: tar's `--acls` would write and read the names of the host's users.
ATTRIBUTES = (
    "--xattrs",
    *(f"--xattrs-include={name}" for name in ("user.*", "security.capability", "system.posix_acl_*")),
)

#: Makes an unpacker's command for the archive at a path, or ("-") at its standard input.
Command = Callable[[str], list[str]]


async def unpack(image: ImageFiles, target: Path, progress: Progress | None) -> None:
    """Fill an empty directory with `rootfs/` (the disk of a virtual machine: `root.img`), `metadata.yaml` and the mark of a
    new instance. What still arrives is unpacked while it does. Raises DriverError."""
    arrival, room = image.arrival, image.room_bytes
    told = None if image.rootfs_format == "qcow2" else progress  # a few bytes, before the disk
    if image.rootfs_file is None and image.rootfs_format == "squashfs":
        await _both_parts(image, target, progress)
    else:
        metadata = _tar(target, image.compression, "rootfs/")
        await _extract(metadata, target, image.metadata_file, told, None if image.rootfs_file else arrival, room)
    packed = target / PACKED_DISK
    if image.rootfs_format == "qcow2" and image.rootfs_file is not None:
        await disk_of(image.rootfs_file, target, progress, room)
        await check_beside(target, {})
        await on_pool(_close, target)
        return
    if await on_pool(lambda: packed.is_file() and not packed.is_symlink()):
        if arrival is not None:
            raise DriverError("A disk is made of a whole image only: its header has not been checked yet")
        await disk_of(packed, target, progress, room)
        await on_pool(packed.unlink)
        await check_beside(target, {})
        await on_pool(_close, target)
        return
    rootfs = target / "rootfs"
    if image.rootfs_file is not None:
        if await on_pool(rootfs.is_symlink):
            raise DriverError("Failed to unpack the image: it has no root file system")
        await on_pool(rootfs.mkdir, mode=0o755, exist_ok=True)
        if any(await listed(rootfs)):  # a link in there would lead the next unpacker, who is root, to the host's files
            raise DriverError("Failed to unpack the image: there is a rootfs in the metadata of a split image")
        if image.rootfs_format == "squashfs":
            command = _unsquashfs(rootfs)
        else:
            file = image.rootfs_file if arrival is None else Path(f"/proc/self/fd/{arrival.file}")
            command = _tar(rootfs, sniff(file)[1], "")
        await _extract(command, rootfs, image.rootfs_file, progress, arrival, room)
    if await on_pool(lambda: rootfs.is_symlink() or not rootfs.is_dir()):
        raise DriverError("Failed to unpack the image: it has no root file system")
    await on_pool(_close, target)


async def _both_parts(image: ImageFiles, target: Path, progress: Progress | None) -> None:
    """Unpack a squashfs that holds everything in two turns: of a hard link from the instance's files to ours, each gets a file of its own.
    Raises DriverError."""
    ours = _unsquashfs(target, "metadata.yaml", "templates", PACKED_DISK)
    await _extract(ours, target, image.metadata_file, None, image.arrival, image.room_bytes)
    await _extract(
        _unsquashfs(target, "rootfs"), target, image.metadata_file, progress, image.arrival, image.room_bytes
    )


def _close(target: Path) -> None:
    os.chown(target, os.geteuid(), os.getegid())  # an archive may say whose this directory is: that user would pass
    target.chmod(0o700)
    remove_notes(target)
    mark(target, "create")


async def disk_of(source: Path, target: Path, progress: Progress | None, room: int | None = None) -> None:
    """Make the raw disk in `target` that a qcow2 holds: the program sees no other file, whatever a header names. Raises
    DriverError, also for a few bytes that become a disk full."""
    disk, loop = target / DISK_FILE, asyncio.get_running_loop()
    await on_pool(disk.unlink, missing_ok=True)  # the metadata may have brought one: a link, or something that blocks
    allowed = DEFAULT_LIMITS.bytes_in((await on_pool(source.stat)).st_size)
    began = loop.time()

    async def look(_pid: int) -> None:
        done = await on_pool(lambda: disk.stat().st_blocks * 512 if disk.exists() else 0)
        _check_written(done, allowed, room)
        if progress is not None:
            progress(ProgressReport(done, None, int(done / max(loop.time() - began, 1e-3))))

    command = ["qemu-img", "convert", "-f", "qcow2", "-O", "raw", "-t", "writeback", str(source), str(disk)]
    await _run(program(command, Within((target,), (source,))), look)
    await on_pool(disk.chmod, 0o600)


def can_unpack_early() -> bool:
    """Return whether images can be unpacked here while they arrive."""
    return os.geteuid() == 0 and os.access("/dev/fuse", os.R_OK | os.W_OK)


def _unsquashfs(target: Path, *names: str) -> Command:
    """All of it, or these names. What is below /dev stays out, here as in `_tar`: devices of the machine that made the image."""
    options = ("-no-progress", "-n", "-f", "-da", _BUFFERS_MIB, "-fr", _BUFFERS_MIB, "-d", str(target))
    left_out = "rootfs/dev/*" if names else "dev/*"
    return lambda archive: ["unsquashfs", *options, "-exclude-list", left_out, ";", archive, *names]


def _tar(target: Path, compression: str, inside: str) -> Command:
    options = [f"--directory={target}", "--numeric-owner", "--preserve-permissions"]
    options += ["--anchored", *(f"--exclude={root}{inside}dev/*" for root in ("", "./", "/"))]
    faster = compression == "gz" and which("pigz") is not None  # by a fifth
    options += ["--use-compress-program=pigz"] if faster else DECOMPRESSORS[compression][1]
    if os.geteuid() == 0:
        options += ["--same-owner", *ATTRIBUTES]
    else:
        options.append("--no-same-owner")
    return lambda archive: ["tar", "--extract", f"--file={archive}", *options]


async def _extract(
    command: Command, target: Path, source: Path, progress: Progress | None, arrival: Arrival | None, room: int | None
) -> None:
    """Run an unpacker, for which nothing of the host exists but the archive and the directory that it fills; how much it has read
    is the progress. Raises DriverError, also for a few bytes that become a disk full."""
    loop, total = asyncio.get_running_loop(), arrival.size_bytes if arrival else (await on_pool(source.stat)).st_size
    began = loop.time()

    def report(done: int) -> None:
        if progress is not None:
            speed = int(done / max(loop.time() - began, 1e-3))
            progress(ProgressReport(done, min(100, done * 100 // max(total, 1)), speed))

    allowed = DEFAULT_LIMITS.bytes_in(total) if total else DEFAULT_LIMITS.unpacked_bytes_max

    async def look(pid: int) -> None:
        _check_written(await on_pool(_written, pid), allowed, room)
        if (position := await on_pool(_position, pid, source)) < data_end:
            report(position)

    if arrival is None:
        by_name = command("-")[0] != "tar"
        data_end = await on_pool(_tables_of, source) if by_name else total + 1
        with await open_on_pool(lambda: source.open("rb"), lambda file: file.close()) as file:
            words = program(command(str(source) if by_name else "-"), Within((target,), (source,)))
            await _run(words, look, stdin=subprocess.DEVNULL if by_name else file)
        report(total)
        return
    place = arrival.directory / f"{INCOMING}{uuid.uuid4().hex}.archive"  # removed at the next start, if we can't
    await on_pool(place.touch, 0o600, exist_ok=False)
    try:
        numbers = (os.getpid(), arrival.file, arrival.progress, arrival.size_bytes, allowed)
        unpacker = Within((target,), (place,)).words(program(command(str(place))))
        words = helper_argv("arriving_helper", *map(str, numbers), str(place), *unpacker)

        async def tell(_pid: int) -> None:
            report(arrival.bytes_read())

        await _run(words, tell, descriptors=(arrival.file, arrival.progress))
    finally:
        await on_pool(place.unlink, missing_ok=True)
    report(total)


def _check_written(done: int, allowed: int, room: int | None) -> None:
    if done > allowed:
        raise DriverError(_TOO_MUCH)
    if room is not None and done > room:
        raise DriverError(
            f"Failed to unpack the image: it holds more than the {room >> 20} MiB that the project may have in this pool"
        )


async def _run(
    words: Sequence[str],
    look: Callable[[int], Awaitable[None]],
    *,
    stdin: int | IO[bytes] = subprocess.DEVNULL,
    descriptors: Sequence[int] = (),
) -> None:
    """Run an unpacker to its end and `look(pid)` what it does meanwhile: what that raises ends it. Raises DriverError."""
    with tempfile.TemporaryFile() as errors:
        child = Child(words, stdin=stdin, stderr=errors, pass_fds=descriptors)
        try:
            while True:
                try:
                    code = await asyncio.wait_for(child.wait(), _REPORT_EVERY_S)
                    break
                except TimeoutError:
                    await look(child.pid)
        except BaseException:
            child.kill(signal.SIGTERM if descriptors else signal.SIGKILL)  # that helper takes the unpacker with it
            await child.wait()
            raise
        if code != 0:
            errors.seek(0)
            text = errors.read(4096).decode(errors="replace").strip()
            if "Wrote only" in text:  # tar's words for a disk that became full within a file
                text = f"{os.strerror(errno.ENOSPC)} ({text.splitlines()[0]})"
            raise DriverError(f"Failed to unpack the image: {text or f'the unpacker ended with {code}'}")


def _tables_of(squashfs: Path) -> int:
    """Return where the files' contents end, and what is read before all else begins."""
    with squashfs.open("rb") as file:
        return int.from_bytes(file.read(72)[64:], "little")


def _written(pid: int) -> int:
    """Return how many bytes the threads of a program have written until now; 0 when it has ended. What /proc says of the program as a whole includes
    its children once they have ended: all that tar's decompressor has written into their pipe."""
    done = 0
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                done += int(dict(line.split(": ") for line in (thread / "io").read_text().splitlines())["wchar"])
    return done


def _position(pid: int, source: Path) -> int:
    """Return how far a program has come in a file that it reads; 0 if that can't be told."""
    try:
        wanted = source.stat()
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            if os.path.samestat(descriptor.stat(), wanted):
                return int(Path(f"/proc/{pid}/fdinfo/{descriptor.name}").read_text().split()[1])
    except (OSError, ValueError, IndexError):  # it has ended, or has no file open just now
        return 0
    return 0
