"""Takes the extended attributes off directories that a tar is about to bring again: tar adds those that it has, and removes none but ACLs.

Owns which attributes stay. Executed confined by drivers/storage/path_receiver.py and dir_generations.py; must never follow a link, nor touch
a file, which may be that of an older generation, too.
"""

# plain os calls: no pathlib, helpers must start fast

import os
import resource
import sys
from io import BufferedReader, BufferedWriter

sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
from pax import records  # type: ignore[import-not-found]

BLOCK = 512
AT_ONCE = 1 << 18
_RECORDS_BYTES_MAX = 64 << 20
_OPEN = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_STAY = ("system.", "btrfs.", "security.selinux", "trusted.incus_actors.")  #: tar's business, the host's, or ours


def strip(directory: int) -> None:
    """Remove those of one directory, as far as its file system has any and lets us."""
    try:
        for name in os.listxattr(directory):
            if not name.startswith(_STAY):
                os.removexattr(directory, name)
    except OSError:
        return  # tar doesn't fail for them either


def _entered(directory: int) -> "tuple[int, list[str]]":
    strip(directory)
    with os.scandir(directory) as entries:
        return directory, [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]


def strip_all(tree: str) -> None:
    """Remove those of every directory. Raises OSError."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # one for each level
    way = [_entered(os.open(tree, _OPEN))]
    while way:
        directory, left = way[-1]
        if left:
            way.append(_entered(os.open(left.pop(), _OPEN, dir_fd=directory)))
        else:
            os.close(way.pop()[0])


def _strip_at(tree: str, path: bytes) -> None:
    directory = os.open(tree, _OPEN)
    try:
        for name in filter(None, path.split(b"/")):
            if name == b"..":
                return
            above, directory = directory, os.open(name, _OPEN, dir_fd=directory)
            os.close(above)
        strip(directory)
    except OSError:
        return  # it is new
    finally:
        os.close(directory)


def strip_named(tree: str, source: BufferedReader, target: BufferedWriter) -> None:
    """Pass a pax archive on as it is; each directory in it has lost its own before. Raises OSError, ValueError."""
    said: dict[bytes, bytes] = {}  #: of the next entry
    while (header := source.read(BLOCK)).strip(b"\0"):
        kind, length = header[156:157], int(said[b"size"]) if b"size" in said else int(header[124:135], 8)
        if kind == b"5":
            _strip_at(tree, said.get(b"path") or header[:100].partition(b"\0")[0])
        target.write(header)
        said, left = {}, length + -length % BLOCK
        if kind == b"x" and 0 < length <= _RECORDS_BYTES_MAX:
            data = source.read(length)
            said = {key: data[begin:end] for key, begin, end in records(data)}
            left -= target.write(data)
        while left > 0 and (piece := source.read(min(left, AT_ONCE))):
            left -= target.write(piece)
    target.write(header)
    while piece := source.read(AT_ONCE):
        target.write(piece)


def main() -> None:
    """Run `all <tree>`, or `named <tree>` between an archive and tar."""
    if sys.argv[1] == "all":
        strip_all(sys.argv[2])
        return
    with open(0, "rb") as source, open(1, "wb") as target:
        strip_named(sys.argv[2], source, target)


if __name__ == "__main__":
    main()
