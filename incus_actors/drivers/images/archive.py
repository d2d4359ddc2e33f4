"""What an image archive is: its compression by magic bytes, and its validated contents.

Owns sniffing and the helper that reads a whole archive before anyone unpacks it. Called by the image store and
the storage drivers; must never unpack, and never read archives in the daemon's process.
"""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Final, Literal

from msgspec import Struct

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import Conversation, Field, run_helper
from incus_actors.drivers.commands import confined_helper
from incus_actors.drivers.images.base import ImageMetadata, ImageTemplate
from incus_actors.errors import BadRequestError

Kind = Literal["tar", "squashfs", "qcow2"]
_MAGIC: tuple[tuple[bytes, str], ...] = (
    (b"\x1f\x8b", "gz"),
    (b"BZh", "bz2"),
    (b"\xfd7zXZ\x00", "xz"),
    (b"\x28\xb5\x2f\xfd", "zst"),
    (b"\x5d\x00\x00", "lzma"),
    (b"\x04\x22\x4d\x18", "lz4"),
)
_TAR_MAGIC_AT = 257
HEAD_BYTES: Final = _TAR_MAGIC_AT + 8  #: enough to tell what a file is

#: An archive says how much memory it takes to read it, up to 4 GiB; the highest level of xz makes it take 65 MiB.
_XZ: Final = ("xz", "--memlimit-decompress=512MiB")

#: How tar and the helper read each: program that decompresses stdin to stdout, tar's own option.
DECOMPRESSORS: dict[str, tuple[list[str], list[str]]] = {
    "": ([], []),
    "gz": (["gzip", "-dc"], ["--gzip"]),
    "bz2": (["bzip2", "-dc"], ["--bzip2"]),
    "xz": ([*_XZ, "-dc"], [f"--use-compress-program={' '.join(_XZ)}"]),
    "lzma": ([*_XZ, "--format=lzma", "-dc"], [f"--use-compress-program={' '.join(_XZ)} --format=lzma"]),
    "zst": (["zstd", "-dcq"], ["--zstd"]),
    "lz4": (["lz4", "-dcq"], ["--use-compress-program=lz4"]),
}


class ArchiveLimits(Struct, frozen=True):
    """Bounds against decompression bombs. `ratio_max` counts only beyond `ratio_from_bytes`."""

    unpacked_bytes_max: int = 64 << 30
    entries_max: int = 5_000_000
    metadata_bytes_max: int = 1 << 20
    ratio_max: int = 250
    ratio_from_bytes: int = 1 << 30

    def bytes_in(self, size: int) -> int:
        """Return how much an archive of `size` bytes may hold."""
        return min(self.unpacked_bytes_max, max(self.ratio_from_bytes, size * self.ratio_max))


DEFAULT_LIMITS = ArchiveLimits()


def sniff(path: Path) -> tuple[Kind, str]:
    """Return what a file is, as `kind_of`."""
    with path.open("rb") as file:
        return kind_of(file.read(HEAD_BYTES))


def kind_of(head: bytes) -> tuple[Kind, str]:
    """Return what begins like this: (tar, compression), (squashfs, "") or (qcow2, ""). Raises BadRequestError "Unsupported compression"."""
    if head.startswith((b"hsqs", b"sqsh")):
        return "squashfs", ""
    if head.startswith(b"QFI\xfb"):
        return "qcow2", ""
    for magic, name in _MAGIC:
        if head.startswith(magic):
            return "tar", name
    if head[_TAR_MAGIC_AT : _TAR_MAGIC_AT + 5] == b"ustar":
        return "tar", ""
    raise BadRequestError("Unsupported compression")


async def validate(
    metadata: Path, rootfs: Path | None, *, limits: ArchiveLimits = DEFAULT_LIMITS, timeout_s: float = 900.0
) -> ImageMetadata:
    """Read the archive(s) to the end in a helper; return what metadata.yaml says.

    Raises BadRequestError naming the entry and what is wrong with it.
    """
    kind, compression = sniff(metadata)
    if kind == "qcow2" or (kind == "squashfs" and rootfs is not None):
        raise BadRequestError("Invalid image: the metadata is no tarball")
    fields: list[Field] = [
        ("metadata", str(metadata)),
        ("metadata_kind", kind),
        *(("metadata_decompress", word) for word in DECOMPRESSORS[compression][0]),
        ("yaml", _yaml_directory()),
        *((name, str(getattr(limits, name))) for name in ArchiveLimits.__struct_fields__),
    ]
    if rootfs is not None:
        kind, compression = sniff(rootfs)
        fields += [("rootfs", str(rootfs)), ("rootfs_kind", kind)]
        fields += [("rootfs_decompress", word) for word in DECOMPRESSORS[compression][0]]
    files = (metadata,) if rootfs is None else (metadata, rootfs)
    try:
        reader = await Conversation.begin(confined_helper("archive_helper", reads=(*files, Path(_yaml_directory()))))
        answer = await run_helper("archive_helper", [], fields, timeout_s=timeout_s, begun=reader)
    except TimeoutError as error:
        raise BadRequestError("Invalid image: it takes too long to read") from error
    if "invalid" in answer:
        raise BadRequestError(answer["invalid"])
    return _metadata(answer)


def _metadata(answer: dict[str, str]) -> ImageMetadata:
    properties = {}
    templates = []
    for key, value in answer.items():
        word, _, name = key.partition(":")
        if word == "property":
            properties[name] = value
        elif word == "template":
            source, create_only, *when = value.split("\n")
            prefix = f"template_property:{name}:"
            options = {word.removeprefix(prefix): text for word, text in answer.items() if word.startswith(prefix)}
            templates.append(ImageTemplate(name, source, tuple(when), create_only == "1", options))
    return ImageMetadata(
        architecture=answer["architecture"],
        created_at=int(answer["created_at"]),
        expires_at=int(answer["expires_at"]),
        properties=properties,
        templates=tuple(templates),
        type=answer["type"],
    )


def _yaml_directory() -> str:
    found = importlib.util.find_spec("yaml")
    if found is None or found.origin is None:
        raise DriverError("PyYAML is not installed")
    return str(Path(found.origin).parent.parent)
