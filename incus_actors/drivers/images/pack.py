"""Volumes of instances become images.

Owns the command that packs one; called by the image service for `publish`. The other way is unpack.py. Must never believe
the files' owners on disk: what root of the instance owns belongs to root in the image.
"""

from __future__ import annotations

import contextlib
import shlex
import tempfile
from collections.abc import AsyncGenerator, Mapping, Sequence
from pathlib import Path
from typing import Any

from incus_actors.drivers import commands
from incus_actors.drivers.commands import Within
from incus_actors.drivers.disk_room import while_room
from incus_actors.drivers.helpers import bounded_yaml
from incus_actors.drivers.images.files import INCOMING
from incus_actors.drivers.images.unpack import ATTRIBUTES, PACKED_DISK
from incus_actors.drivers.rootfs import IDS, RootfsOwners
from incus_actors.drivers.storage.backup_files import compressor, plain_file
from incus_actors.drivers.storage.base import DISK_FILE
from incus_actors.drivers.storage.pool_threads import on_pool

DISK_S = 24 * 3600.0  #: the longest that compressing a disk may take
SQUASHFS = "squashfs"  #: the algorithm that is a file system


async def pack(volume: Path, metadata: Mapping[str, Any], algorithm: str, beside: Path) -> AsyncGenerator[bytes, None]:
    """Yield a unified image of a volume that nobody changes, compressed by one of Incus' algorithms. A squashfs, and the disk of a virtual
    machine, are made on the disk first, `beside` the images: there a daemon that is killed leaves it to its next life.

    Raises BadRequestError for an unknown algorithm, CommandError, OSError.
    """

    disk = volume / DISK_FILE  # of a virtual machine
    makes_squashfs = algorithm == SQUASHFS and not await on_pool(disk.is_file)  # such a disk is compressed by itself
    packer = compressor("none" if algorithm == SQUASHFS else algorithm)
    await on_pool(beside.mkdir, mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=INCOMING, dir=beside) as name:
        work = Path(name)
        await on_pool(lambda: (work / "metadata.yaml").write_bytes(bounded_yaml.dump(dict(metadata), sort_keys=True)))
        command = ["tar", "--create", "--file=-", "--numeric-owner", *ATTRIBUTES]
        if makes_squashfs:
            packer = ["sqfstar", "-quiet", "-no-progress", "-comp", "zstd", str(work / SQUASHFS)]
            command.append("--pax-option=delete=mtime")  # sqfstar ends at a time that a squashfs can't hold
        else:
            command.append("--sparse")  # sqfstar finds holes by itself, and fails at those of tar
        bases = await on_pool(RootfsOwners().on_disk, volume)
        if makes_squashfs or bases != (0, 0):
            acls = (*map(str, (*bases, IDS)), "lost" if makes_squashfs else "kept")
            packer = commands.helper_inside("storage/acls_helper", *acls, *(packer or ["cat"]))
        command += [f"--use-compress-program={shlex.join(packer)}"] if packer else []
        templates = ["templates"] if await on_pool((volume / "templates").is_dir) else []
        if await on_pool(disk.is_file):
            convert = ("qemu-img", "convert", "-f", "raw", "-O", "qcow2", "-c", str(disk), str(work / PACKED_DISK))
            within = Within((work,), (disk,), patient=True)
            await while_room(commands.run(*convert, timeout_s=DISK_S, within=within), work)
            command += [f"--directory={work}", "metadata.yaml", PACKED_DISK]
            command += [f"--directory={volume}", *templates] if templates else []  # tar refuses one without files
        else:
            command += await _owner_maps(volume, work, bases)
            command += [f"--directory={work}", "metadata.yaml", f"--directory={volume}", *templates, "rootfs"]
        async with contextlib.aclosing(
            _output(command, volume, work, work / SQUASHFS if makes_squashfs else None)
        ) as chunks:
            async for chunk in chunks:
                yield chunk


async def _output(command: Sequence[str], volume: Path, work: Path, file: Path | None) -> AsyncGenerator[bytes, None]:
    """Yield what a packer writes, to its output or to `file`: the beginning of a squashfs says where its end is. Raises CommandError,
    OSError."""
    if file is None:
        output = commands.output_of(*command, within=Within((), (work, volume, *commands.HELPER_CODE), patient=True))
    else:
        within = Within((work,), (volume, *commands.HELPER_CODE), patient=True)
        await while_room(commands.run(*command, timeout_s=DISK_S, within=within), work)
        output = plain_file(file)
    async with contextlib.aclosing(output) as chunks:
        async for chunk in chunks:
            yield chunk


async def _owner_maps(volume: Path, work: Path, bases: tuple[int, int]) -> list[str]:
    """Return the options that give files their owners inside, nothing where they have them on disk."""
    if bases == (0, 0):
        return []
    found = bytearray()
    listing = commands.output_of("find", str(volume), "-printf", r"u%U\ng%G\n", within=Within((), (volume,)))
    owners: set[bytes] = set()
    async with contextlib.aclosing(listing) as chunks:
        async for chunk in chunks:
            found += chunk
            whole, _, rest = bytes(found).rpartition(b"\n")
            owners.update(whole.split())
            found[:] = rest
    options = []
    for kind, option, base in (("u", "owner-map", bases[0]), ("g", "group-map", bases[1])):
        ids = sorted(int(one[1:]) for one in owners if one[:1] == kind.encode())
        lines = [f"+{id_} +{id_ - base}\n" for id_ in ids if base <= id_ < base + IDS]
        await on_pool((work / option).write_text, "".join(lines))
        options.append(f"--{option}={work / option}")
    return options
