"""Reads image archives from beginning to end and refuses what must not be unpacked as root.

Owns the rules for entries (names, links, devices, sizes) and for metadata.yaml. Executed by
drivers/images/archive.py; must never write anything, nor keep an entry's bytes in memory other
than metadata.yaml.
"""

# ruff: noqa: PTH116, PTH123
# names of archives, not paths of ours

import os
import posixpath
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from typing import IO, Any

sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
from conversation import receive, send_fields  # type: ignore[import-not-found]
from storage.tar_reading import Entry, Tail  # type: ignore[import-not-found]

Fields = list[tuple[str, str]]

ARCHITECTURES = {
    "i686": ("i386", "i486", "i586"),
    "x86_64": ("amd64",),
    "armv7l": ("armhf", "armel", "arm"),
    "aarch64": ("arm64",),
    "ppc": ("powerpc",),
    "ppc64": ("powerpc64",),
    "ppc64le": ("ppc64el",),
    "s390x": (),
    "mips": (),
    "mips64": (),
    "riscv32": (),
    "riscv64": (),
    "loongarch64": (),
    "armv6l": (),
    "armv8l": (),
}
BLOCK = 512
AT_ONCE = 1 << 18
DISK = "rootfs.img"  #: of a virtual machine, in an archive that holds everything
DISK_BYTES_MAX = 1 << 44
PATH_BYTES_MAX, NAME_BYTES_MAX = 4095, 255  #: what the kernel takes
TARGET_BYTES = 512  #: unsquashfs goes by whole paths: room for the directory that it fills
SQUASHFS_ROOT = "squashfs-root/"  #: what unsquashfs writes before each name


class InvalidImageError(Exception):
    """What the user reads."""


class Archive:
    """One tarball. `inside` is the prefix below which files of the instance are ("rootfs/" or "")."""

    def __init__(self, path: str, decompress: list[str], limits: dict[str, int], inside: str) -> None:
        self.path = path
        self.decompress = decompress
        self.limits = limits
        self.inside = inside
        self.size = os.stat(path).st_size
        self.links: set[str] = set()
        self.names: set[str] = set()
        self.metadata: bytes | None = None
        self.disk: bytes | None = None  #: its first bytes
        self.misplaced: InvalidImageError | None = None
        self.has_inside = False
        self.files_inside = False

    def check_size(self, total: int) -> None:
        """Raise for a bomb."""
        if total > self.limits["unpacked_bytes_max"]:
            raise InvalidImageError(
                f"Invalid image: it unpacks to more than {self.limits['unpacked_bytes_max'] >> 20} MiB"
            )
        if total > self.limits["ratio_from_bytes"] and total > self.size * self.limits["ratio_max"]:
            raise InvalidImageError(f"Invalid image: it unpacks to more than {self.limits['ratio_max']} times its size")

    def read(self) -> None:
        """Read to the end. Raises InvalidImageError."""
        with open(self.path, "rb") as file:
            if not self.decompress:
                self.read_tar(file)
                return
            try:
                process = subprocess.Popen(self.decompress, stdin=file, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            except FileNotFoundError:
                raise InvalidImageError(f"{self.decompress[0]} is not installed on this server") from None
            assert process.stdout is not None
            assert process.stderr is not None
            with process:  # it ends when its pipes are closed: we may send no signals
                self.read_tar(process.stdout)
                if process.stderr.read() or process.wait() != 0:  # bzip2 only warns of what follows its data
                    raise InvalidImageError("Invalid image: the archive is broken or truncated")

    def read_tar(self, stream: IO[bytes]) -> None:
        """Check every entry, and that the archive has a proper end."""
        tail = Tail(stream, self.check_size)
        try:
            with tarfile.open(
                fileobj=tail, mode="r|", bufsize=AT_ONCE, encoding="utf-8", errors="surrogateescape", tarinfo=Entry
            ) as archive:
                for entry in archive:
                    entry.name = entry.pax_headers.get("GNU.sparse.name", entry.name)  # for tar it counts before "path"
                    self.check(entry)
                    if len(self.names) > self.limits["entries_max"]:
                        raise InvalidImageError("Invalid image: it has too many entries")
                    name = posixpath.normpath(entry.name.lstrip("/") or ".")
                    if name == "metadata.yaml" and self.metadata is None:
                        self.keep_metadata(archive, entry)
                    elif name == DISK and entry.isreg():
                        content = archive.extractfile(entry)
                        self.disk = b"" if content is None else content.read(BLOCK)
                    archive.members.clear()  # type: ignore[attr-defined]
        except (tarfile.TarError, EOFError, ValueError, OverflowError):
            raise InvalidImageError("Invalid image: the archive is broken or truncated") from None
        while tail.read(AT_ONCE):
            pass
        # With more behind its end, the bytes of another image could be cut elsewhere into two files: the same fingerprint
        if not self.names or tail.zeros_from > min(archive.offset, tail.total - BLOCK):
            raise InvalidImageError("Invalid image: the archive is broken or truncated")

    def keep_metadata(self, archive: tarfile.TarFile, entry: tarfile.TarInfo) -> None:
        """Read metadata.yaml."""
        if not entry.isreg() or entry.size > self.limits["metadata_bytes_max"]:
            raise InvalidImageError("Invalid image: metadata.yaml is no small file")
        content = archive.extractfile(entry)
        self.metadata = content.read() if content is not None else b""

    def check(self, entry: tarfile.TarInfo) -> None:
        """Raise InvalidImageError if this entry must not be unpacked. As with tar, a leading "/" counts for nothing."""
        shown = entry.name.encode("utf-8", "replace").decode()
        if ".." in entry.name.split("/") or "\0" in entry.name:
            raise InvalidImageError(f'Invalid image: entry "{shown}" leaves the archive')
        check_length(entry.name.encode("utf-8", "surrogateescape"))
        name = posixpath.normpath(entry.name.lstrip("/") or ".")
        if entry.name.startswith(tuple(f"{root}{self.inside}dev/" for root in ("", "./", "/"))):
            return  # the unpacker leaves out just these names (unpack.py): an instance gets its /dev when it starts
        parent = name
        while parent := posixpath.dirname(parent):
            if parent in self.links:
                raise InvalidImageError(f'Invalid image: entry "{shown}" passes through a symbolic link')
        inside = self.is_inside(name)
        self.has_inside |= inside
        if inside:
            self.check_inside(entry, name, shown)
        else:
            self.check_outside(entry, shown)
        if entry.issym() or (entry.islnk() and link_target(entry) in self.links):
            self.links.add(name)  # a hard link to a symbolic link is a second link of the same text
        elif not entry.isdir():  # whether a directory takes the place of a link is up to the unpacker
            self.links.discard(name)
        self.names.add(name)
        if inside and name != self.inside.rstrip("/"):
            self.files_inside = True

    def is_inside(self, name: str) -> bool:
        """Return whether a normal name is a file of the instance."""
        return not self.inside or name == self.inside.rstrip("/") or name.startswith(self.inside)

    def check_outside(self, entry: tarfile.TarInfo, shown: str) -> None:
        """Keep the first complaint about what is not the instance's (metadata.yaml, templates): the daemon reads and writes
        it on the host, so it is plain files, nothing that blocks or points away. An archive without metadata.yaml is
        refused for that first: everything in it may be a folder too deep."""
        what = "is a device node" if entry.ischr() or entry.isblk() else "is no file or directory"
        if entry.issym():
            what = "is a symbolic link"
        if self.misplaced is None and not (entry.isreg() or entry.isdir()):
            self.misplaced = InvalidImageError(f'Invalid image: entry "{shown}" {what}')

    def check_inside(self, entry: tarfile.TarInfo, name: str, shown: str) -> None:
        """Raise for hard links that escape, device nodes and unknown types. A symbolic link may say what it likes: it means
        the instance's own root, above which there is nothing."""
        root = name == self.inside.rstrip("/")
        if entry.ischr() or entry.isblk():
            if entry.ischr() and (entry.devmajor, entry.devminor) == (0, 0):
                return  # the whiteout of an overlay: opens nothing
            raise InvalidImageError(f'Invalid image: entry "{shown}" is a device node')
        if entry.issym():
            if root or name == ".":
                raise InvalidImageError(f'Invalid image: entry "{shown}" is a symbolic link')
        elif entry.islnk():
            target = link_target(entry)
            if ".." in entry.linkname.split("/") or target not in self.names:
                raise InvalidImageError(f'Invalid image: hard link "{shown}" leaves the archive')
            if not self.is_inside(target) or root:
                raise InvalidImageError(f'Invalid image: hard link "{shown}" leaves the root file system')
        elif not (entry.isreg() or entry.isdir() or entry.isfifo()):
            raise InvalidImageError(f'Invalid image: entry "{shown}" has an unknown type')


def check_length(path: bytes, most_bytes: int = PATH_BYTES_MAX) -> None:
    """Raise InvalidImageError for a path that no unpacker could make."""
    if len(path) > NAME_BYTES_MAX and (len(path) > most_bytes or max(map(len, path.split(b"/"))) > NAME_BYTES_MAX):
        shown = path[:80].decode(errors="replace")
        raise InvalidImageError(f'Invalid image: the path "{shown}…" is too long to be unpacked')


def link_target(entry: tarfile.TarInfo) -> str:
    """Return the name of the entry that a hard link means, as tar finds it."""
    return posixpath.normpath(entry.linkname.lstrip("/") or ".")


class Squashfs:
    """What `Archive` is, for an image whose one file is a file system. unsquashfs keeps names inside, and unpack.py takes what is
    the instance's and what isn't in two turns: no hard link joins them."""

    def __init__(self, path: str, limits: dict[str, int]) -> None:
        self.path = path
        self.limits = limits
        self.names: set[str] = set()  #: what the daemon takes of it besides the files of the instance
        self.metadata: bytes | None = None
        self.disk: bytes | None = None
        self.misplaced: InvalidImageError | None = None
        self.has_inside = False
        self.files_inside = False

    def read(self) -> None:
        """List it, and read what the daemon has to know. Raises InvalidImageError."""
        for line in squashfs_entries(self.path):
            name = line.partition(SQUASHFS_ROOT)[2].rstrip("\n")
            if name == "rootfs" and line[0] == "d":
                self.has_inside = True
            elif name.startswith("rootfs/"):
                check_node(line, "rootfs/")
            elif name:
                self.check_outside(line, name)
        if "metadata.yaml" in self.names:
            self.metadata = self.begin_of("metadata.yaml", self.limits["metadata_bytes_max"] + 1)
            if len(self.metadata) > self.limits["metadata_bytes_max"]:
                raise InvalidImageError("Invalid image: metadata.yaml is no small file")
        if DISK in self.names:
            self.disk = self.begin_of(DISK, BLOCK)

    def check_outside(self, line: str, name: str) -> None:
        """Keep the first complaint about what is not the instance's, as `Archive` does."""
        if line[0] == "-" and name in {"metadata.yaml", DISK}:
            self.names.add(name)
        elif line[0] not in "-d" and self.misplaced is None:
            what = "is a symbolic link" if line[0] == "l" else "is no file or directory"
            shown = name.partition(" -> ")[0] if line[0] == "l" else name
            self.misplaced = InvalidImageError(f'Invalid image: entry "{shown}" {what}')

    def begin_of(self, name: str, size: int) -> bytes:
        """Return the first `size` bytes of a file, fewer if it has no more. Raises InvalidImageError."""
        command = ["unsquashfs", "-p", "1", "-da", "32", "-fr", "32", "-cat", self.path, name]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            assert process.stdout is not None
            found = process.stdout.read(size)
        if len(found) < size and process.returncode != 0:  # else it was ended by that we read no more
            raise InvalidImageError("Invalid image: the squashfs is broken or truncated")
        return found


def squashfs_entries(path: str) -> Iterator[str]:
    """Yield what unsquashfs says of each entry: type and mode, owner, size or numbers, time, name. Names may look like anything: one with a
    line feed makes lines of its own, but hides none. Raises InvalidImageError."""
    with open(path, "rb") as file:
        superblock = file.read(96)
    if len(superblock) < 96 or int.from_bytes(superblock[40:48], "little") > os.stat(path).st_size:
        raise InvalidImageError("Invalid image: the squashfs is broken or truncated")
    try:
        command = ["unsquashfs", "-p", "1", "-lln", path]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, errors="replace") as process:
            assert process.stdout is not None
            for line in process.stdout:
                name = line.rstrip("\n").partition(SQUASHFS_ROOT)[2].partition(" -> ")[0]
                check_length(name.replace("\ufffd", "?").encode(), PATH_BYTES_MAX - TARGET_BYTES)
                yield line
    except FileNotFoundError:
        raise InvalidImageError("unsquashfs is not installed on this server") from None
    if process.returncode != 0:
        raise InvalidImageError("Invalid image: the squashfs is broken or truncated")


def check_node(line: str, inside: str) -> None:
    """Raise InvalidImageError for a line about a device, if the unpacker doesn't leave that out."""
    if line[0] not in "cb" or line[1:2] not in {"r", "-"}:  # most are files and directories
        return
    what, _, name = line.rstrip("\n").partition(SQUASHFS_ROOT)
    if " 0, 0 " not in " ".join(what.split()) and not name.startswith(f"{inside}dev/"):
        raise InvalidImageError(f'Invalid image: entry "{name}" is a device node')


def check_disk(head: bytes) -> None:
    """Refuse a disk that is no qcow2 by itself: what a header names would be read on the host. Raises InvalidImageError."""
    version, size = int.from_bytes(head[4:8], "big"), int.from_bytes(head[24:32], "big")
    if len(head) < 104 or not head.startswith(b"QFI\xfb") or version not in (2, 3):
        raise InvalidImageError("Invalid image: the disk is not in the format qcow2")
    if any(head[8:20]):
        raise InvalidImageError("Invalid image: the disk needs another file")
    if version == 3 and head[79] & 4:  # incompatible features: an external data file
        raise InvalidImageError("Invalid image: the disk needs another file")
    if any(head[32:36]):
        raise InvalidImageError("Invalid image: the disk is encrypted")
    if not 0 < size <= DISK_BYTES_MAX:
        raise InvalidImageError(f"Invalid image: a disk of {size} bytes")


def parse_metadata(content: bytes | None, directory: str) -> Fields:
    """Return metadata.yaml as fields. Raises InvalidImageError."""
    if content is None:
        raise InvalidImageError("Metadata tarball is missing metadata.yaml")
    sys.path.append(directory)
    import bounded_yaml  # type: ignore[import-not-found]

    try:
        loaded = bounded_yaml.load(content)
    except ValueError:
        raise InvalidImageError("Invalid image: metadata.yaml can't be parsed") from None
    if not isinstance(loaded, dict):
        raise InvalidImageError("Invalid image: metadata.yaml is no mapping")
    fields = [
        ("architecture", architecture(loaded.get("architecture"))),
        ("created_at", str(whole(loaded.get("creation_date"), "creation_date", required=True))),
        ("expires_at", str(whole(loaded.get("expiry_date"), "expiry_date", required=False))),
    ]
    properties = mapping(loaded.get("properties"), "properties")
    fields += [(f"property:{name}", scalar(value, name)) for name, value in properties.items()]
    for path, template in mapping(loaded.get("templates"), "templates").items():
        fields += template_fields(path, mapping(template, path))
    return fields


def template_fields(path: str, template: dict[str, Any]) -> Fields:
    """Return one template."""
    source, when = template.get("template"), template.get("when", [])
    if not isinstance(source, str) or "/" in source or source in {"", ".", ".."} or not isinstance(when, list):
        raise InvalidImageError(f'Invalid image: template of "{path}" in metadata.yaml')
    create_only = "1" if template.get("create_only") is True else "0"
    fields = [(f"template:{path}", "\n".join([source, create_only, *(scalar(word, path) for word in when)]))]
    for name, value in mapping(template.get("properties"), path).items():
        fields.append((f"template_property:{path}:{name}", scalar(value, name)))
    return fields


def mapping(value: Any, name: str) -> dict[str, Any]:
    """Return a mapping with text keys; none is an empty one."""
    if value is None:
        return {}
    if not isinstance(value, dict) or not all(isinstance(key, str) and "\0" not in key for key in value):
        raise InvalidImageError(f'Invalid image: "{name}" in metadata.yaml')
    return value


def scalar(value: Any, name: str) -> str:
    """Return text for a plain value."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if value is None or isinstance(value, (dict, list, set)) or "\0" in str(value):
        raise InvalidImageError(f'Invalid image: "{name}" in metadata.yaml is no text')
    return str(value)


def whole(value: Any, name: str, *, required: bool) -> int:
    """Return seconds since the epoch."""
    if value is None and not required:
        return 0
    if required and not value:
        raise InvalidImageError("Missing creation date")
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 1 << 40:
        raise InvalidImageError(f'Invalid image: "{name}" is wrong in metadata.yaml')
    return value


def architecture(value: Any) -> str:
    """Return the kernel's name of an architecture."""
    for name, aliases in ARCHITECTURES.items():
        if value == name or value in aliases:
            return name
    raise InvalidImageError(f"Architecture isn't supported: {'' if value is None else str(value)[:64]}")


def validate(fields: Fields) -> Fields:
    """Return the metadata's fields. Raises InvalidImageError."""
    one = dict(fields)
    limits = {key: int(value) for key, value in fields if key.endswith(("_max", "_bytes")) and value.isdigit()}
    split = "rootfs" in one

    def words(key: str) -> list[str]:
        return [value for name, value in fields if name == key]

    metadata: Archive | Squashfs = Archive(one["metadata"], words("metadata_decompress"), limits, "rootfs/")
    if one["metadata_kind"] == "squashfs":
        metadata = Squashfs(one["metadata"], limits)
    metadata.read()
    answer = parse_metadata(metadata.metadata, one["yaml"])
    if metadata.misplaced is not None:
        raise metadata.misplaced
    kind = "container"
    if not split and DISK in metadata.names:
        if metadata.has_inside:
            raise InvalidImageError("Invalid image: there is a rootfs beside the disk")
        check_disk(metadata.disk or b"")
        kind = "virtual-machine"
    elif not split:
        if not metadata.has_inside:
            raise InvalidImageError("Invalid image: there is no rootfs in it")
    elif metadata.files_inside:  # the second archive would be unpacked through what the first has put there
        raise InvalidImageError("Invalid image: there is a rootfs in the metadata of a split image")
    elif one["rootfs_kind"] == "squashfs":
        for line in squashfs_entries(one["rootfs"]):
            check_node(line, "")
    elif one["rootfs_kind"] == "qcow2":
        with open(one["rootfs"], "rb") as file:
            check_disk(file.read(BLOCK))
        kind = "virtual-machine"
    else:
        rootfs = Archive(one["rootfs"], words("rootfs_decompress"), limits, "")
        rootfs.read()
    return [*answer, ("type", kind)]


def main() -> None:
    """Run `<socket>`."""
    control = int(sys.argv[1])
    os.set_inheritable(control, False)
    fields = receive(control)
    try:
        answer = validate(fields)
    except InvalidImageError as error:
        answer = [("invalid", str(error))]
    except (MemoryError, RecursionError):
        answer = [("invalid", "Invalid image: its headers and names are too large")]
    except OSError as error:
        answer = [("error", f"Failed to read the image: {error}")]
    send_fields(control, answer)


if __name__ == "__main__":
    main()
