"""The bytes of small images."""

from __future__ import annotations

import gzip
import io
import tarfile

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
