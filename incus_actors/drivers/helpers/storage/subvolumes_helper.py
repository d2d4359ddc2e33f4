"""Makes subvolumes of btrfs again of directories that have come by tar or rsync, which know of none.

Owns the attribute that marks them; no instance can set it, but any archive. Executed by drivers/storage/btrfs/driver.py, confined to the tree
that it is given, which is dropped or restored if this fails; must never be run otherwise, for it goes by paths.
"""

# ruff: noqa: PTH101, PTH104, PTH118, PTH120
# no pathlib: helpers must start fast

import os
import subprocess
import sys

MARK = "trusted.incus_actors.subvolume"
READ_ONLY = b"ro"
NESTED_MAX = 1024  #: subvolumes in one volume; each costs a commit of the file system whenever that is cloned
_SUBVOLUME_INODE = 256


def _run(*command: str) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"})


def _open_directories(top: str) -> list[tuple[str, int]]:
    """Let owners do everything in their directories; return those that were otherwise, with their modes. cp would, by a /proc that isn't here."""
    left, closed = [top], []
    while left:
        path = left.pop()
        if (mode := os.lstat(path).st_mode) & 0o700 != 0o700:
            closed.append((path, mode))
            os.chmod(path, mode | 0o700)
        with os.scandir(path) as entries:
            left += [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
    return closed


def _convert(path: str) -> None:
    """No data is copied. Directories inside keep their marks."""
    parent = os.path.dirname(path)
    before, aside = os.lstat(parent), os.path.join(parent, f".flat-{os.urandom(8).hex()}")
    os.rename(path, aside)
    _run("btrfs", "subvolume", "create", path)
    closed = _open_directories(aside)
    _run("cp", "--archive", "--preserve=xattr", "--reflink=auto", "--no-target-directory", aside, path)
    for directory, mode in closed:
        os.chmod(path + directory.removeprefix(aside), mode)
    _run("rm", "-rf", aside)
    os.utime(parent, ns=(before.st_atime_ns, before.st_mtime_ns))


def unflatten(top: str) -> None:
    """Outer ones first. Raises OSError, CalledProcessError."""
    left, locked, count = [top], [], 0
    while left:
        path = left.pop()
        if MARK in os.listxattr(path, follow_symlinks=False):
            if (count := count + 1) > NESTED_MAX:
                raise OSError(f"the volume has more than {NESTED_MAX} subvolumes inside")
            if os.getxattr(path, MARK, follow_symlinks=False) == READ_ONLY:
                locked.append(path)
            os.removexattr(path, MARK, follow_symlinks=False)
            if os.lstat(path).st_ino != _SUBVOLUME_INODE:
                _convert(path)
        with os.scandir(path) as entries:
            left += [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
    for path in locked:
        _run("btrfs", "property", "set", "-t", "subvol", path, "ro", "true")


if __name__ == "__main__":
    try:
        unflatten(sys.argv[1])
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))
