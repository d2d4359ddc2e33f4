"""The bytes of small images."""

from __future__ import annotations

import copy
import gzip
import io
import tarfile
from collections.abc import Awaitable, Callable
from pathlib import Path

from incus_actors.drivers.images.base import ImageMetadata

METADATA = b"architecture: x86_64\ncreation_date: 1795221957\nproperties:\n  description: Tiny\n  os: Tiny\n"


def unified(content: bytes = b"x", metadata: bytes = METADATA) -> bytes:
    """The bytes of a small unified image: the same every time."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        _add(archive, "metadata.yaml", metadata)
        for directory in ("rootfs", "rootfs/etc"):
            info = tarfile.TarInfo(directory)
            info.type, info.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(info)
        _add(archive, "rootfs/etc/content", content)
    return gzip.compress(buffer.getvalue(), mtime=0)


def split(content: bytes = b"x", metadata: bytes = METADATA) -> tuple[bytes, bytes]:
    """The bytes of the same image in two parts: metadata, root file system."""
    parts = []
    for name, data in (("metadata.yaml", metadata), ("./content", content)):
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            _add(archive, name, data)
        parts.append(gzip.compress(buffer.getvalue(), mtime=0))
    return parts[0], parts[1]


def _add(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    info = tarfile.TarInfo(name)
    info.size, info.mode = len(content), 0o644
    archive.addfile(info, io.BytesIO(content))


def validated_once(validate: Callable[..., Awaitable[ImageMetadata]]) -> Callable[..., Awaitable[ImageMetadata]]:
    """Return `validate`, which looks through the very bytes of `unified()` only once: hundreds of tests need just any image, and each look
    starts two Pythons."""
    usual, found = unified(), {}

    async def once(metadata: Path, rootfs: Path | None, **how: object) -> ImageMetadata:
        if rootfs is not None or metadata.stat().st_size != len(usual) or metadata.read_bytes() != usual:
            return await validate(metadata, rootfs, **how)
        key = tuple(how.items())
        if key not in found:
            found[key] = await validate(metadata, rootfs, **how)
        return copy.deepcopy(found[key])

    return once
