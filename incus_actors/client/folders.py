"""Folders into an instance: as one archive where it can unpack one, else file by file.

Owns the choice and the walk through the folder; used by Cluster.push. Owners become root, modes and links stay.
"""

from __future__ import annotations

import asyncio
import io
import os
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from incus_actors.client.errors import OperationFailedError, RefusedError
from incus_actors.client.link import BODY_BYTES

if TYPE_CHECKING:
    from incus_actors.client.cluster import Instance

AT_ONCE = 8
_UNPACK = 'mkdir -p -- "$1" && exec tar -xf - -C "$1"'
_NOT_FOUND = (126, 127)  #: no shell, or no tar


async def push_path(given: str | os.PathLike[str], instance: Instance, target: str) -> None:
    """Copy a file to `target`, or what is in a folder into the directory `target`. Raises OSError, RefusedError,
    OperationFailedError."""
    source = Path(given)
    if not source.is_dir():
        found = await asyncio.to_thread(source.stat)
        data = source if found.st_size > BODY_BYTES else await asyncio.to_thread(source.read_bytes)
        await instance.write(target, data, mode=found.st_mode & 0o7777)
        return
    if instance.status == "Running":
        try:
            archive = await asyncio.to_thread(_archive, source)
            result = await instance.exec(["/bin/sh", "-c", _UNPACK, "sh", target], stdin=archive)
            if result.exit_status not in _NOT_FOUND:
                result.check()
                return
        except OperationFailedError as failure:
            if "not found" not in str(failure):
                raise
    await _one_by_one(source, instance, PurePosixPath(target))


def _archive(source: Path) -> bytes:
    import tarfile  # only who pushes folders pays for it

    def plain(info: tarfile.TarInfo) -> tarfile.TarInfo:
        info.uid = info.gid = 0
        info.uname = info.gname = ""
        return info

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for entry in sorted(source.iterdir()):
            archive.add(entry, arcname=entry.name, filter=plain)
    return buffer.getvalue()


async def _one_by_one(source: Path, instance: Instance, target: PurePosixPath) -> None:
    for parent in reversed([target, *target.parents][:-1]):
        await _directory(instance, parent, 0o755)
    turns = asyncio.Semaphore(AT_ONCE)

    async def one(path: Path, there: PurePosixPath) -> None:
        async with turns:
            if path.is_symlink():
                await instance.write(str(there), str(path.readlink()).encode(), kind="symlink")
            else:
                await push_path(path, instance, str(there))

    for folder, folders, files in os.walk(source):
        inside = target / PurePosixPath(Path(folder).relative_to(source))
        links = [name for name in folders if (Path(folder) / name).is_symlink()]
        for name in sorted(set(folders) - set(links)):
            await _directory(instance, inside / name, (Path(folder) / name).stat().st_mode & 0o7777)
        async with asyncio.TaskGroup() as group:
            for name in (*files, *links):
                group.create_task(one(Path(folder) / name, inside / name))


async def _directory(instance: Instance, target: PurePosixPath, mode: int) -> None:
    try:
        await instance.write(str(target), b"", kind="directory", mode=mode)
    except RefusedError as refusal:
        if "exist" not in str(refusal).lower():
            raise
