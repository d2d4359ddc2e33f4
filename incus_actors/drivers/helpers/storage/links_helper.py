"""Makes a tree of directories that has the very files of another one: hard links, which take neither time nor room.

Owns the walk, directory by directory through descriptors: names are never looked up as paths, and links are never followed. Executed by
drivers/storage/dir_generations.py; must never be asked for a tree that anybody writes to, as its files are those of both.
"""

# plain os calls: no pathlib, helpers must start fast

import os
import resource
import sys

_OPEN = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def names_in(directory: int) -> "list[tuple[str, bool]]":
    """Return what is in a directory: name, and whether that is one, too."""
    with os.scandir(directory) as entries:
        return [(entry.name, entry.is_dir(follow_symlinks=False)) for entry in entries]


def be_like(directory: int, other: int) -> None:
    """Give a directory the owner, attributes, rights and times of another one, now that nothing comes into it any more."""
    known = os.fstat(other)
    os.fchown(directory, known.st_uid, known.st_gid)
    for name in os.listxattr(other):
        os.setxattr(directory, name, os.getxattr(other, name))
    os.fchmod(directory, known.st_mode & 0o7777)
    os.utime(directory, ns=(known.st_atime_ns, known.st_mtime_ns))


def link(source: str, target: str) -> bool:
    """Fill an empty directory; return whether any directory has extended attributes besides ACLs. Raises OSError."""
    found = False
    one, other = os.open(source, _OPEN), os.open(target, _OPEN)
    way = [(one, other, names_in(one))]
    while way:
        one, other, left = way[-1]
        if not left:
            be_like(other, one)
            found = found or any(not name.startswith("system.") for name in os.listxattr(one))
            os.close(one)
            os.close(other)
            way.pop()
            continue
        name, is_directory = left.pop()
        if is_directory:
            os.mkdir(name, 0o700, dir_fd=other)
            below = os.open(name, _OPEN, dir_fd=one)
            way.append((below, os.open(name, _OPEN, dir_fd=other), names_in(below)))
        else:
            os.link(name, name, src_dir_fd=one, dst_dir_fd=other, follow_symlinks=False)
    return found


def main() -> int:
    """Run `<tree> <empty directory>`."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # two for each level
    try:
        sys.stdout.write("attributes" if link(sys.argv[1], sys.argv[2]) else "")
    except OSError as error:
        sys.stderr.write(f"{error.strerror}: {error.filename!r}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
