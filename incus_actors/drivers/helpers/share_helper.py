"""Becomes virtiofsd, which gives one directory of the host to a virtual machine.

Owns a mount namespace in which that directory has a name of ours, and can't be written to if it is only to be read: virtiofsd itself
knows no such thing. Executed by drivers/qemu/companions.py; must never follow a link out of the directory that a project was given.
"""

# ruff: noqa: PTH100, PTH120
# plain os calls: no pathlib, helpers must start fast

import ctypes
import errno
import os
import struct
import sys

sys.path.insert(0, os.path.dirname(__file__))
import beneath  # type: ignore[import-not-found]
from confine_helper import Seccomp, checked  # type: ignore[import-not-found]

_CLONE_NEWNS = 0x00020000
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442  # the same numbers on every architecture
_AT_FDCWD, _AT_EMPTY_PATH, _AT_RECURSIVE = -100, 0x1000, 0x8000
_OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH = 1, 4
_RDONLY, _NODEV = 1, 4
_MS_REC, _MS_SLAVE = 16384, 1 << 19
_libc = ctypes.CDLL(None, use_errno=True)


def show(source: int, mountpoint: str, *, readonly: bool, deep: bool) -> None:
    """Have a directory at `mountpoint`, for this process alone; with what is mounted in it if it is `deep`. Raises OSError."""
    recursive = _AT_RECURSIVE if deep else 0
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC | _AT_EMPTY_PATH | recursive
    tree = checked(_libc.syscall(_OPEN_TREE, source, b"", flags), "open the directory")
    attributes = struct.pack("=4Q", _NODEV | (_RDONLY if readonly else 0), 0, 0, 0)
    flags = _AT_EMPTY_PATH | recursive
    checked(_libc.syscall(_MOUNT_SETATTR, tree, b"", flags, attributes, len(attributes)), "protect the directory")
    checked(_libc.unshare(_CLONE_NEWNS), "unshare the mount namespace")
    checked(_libc.mount(b"none", b"/", b"", _MS_REC | _MS_SLAVE, b""), "follow the host's mounts")
    moved = _libc.syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(mountpoint), _MOVE_MOUNT_F_EMPTY_PATH)
    checked(moved, "mount the directory")


def main() -> None:
    """Run `<root that it may not leave, or ""> <path> ro|rw deep|flat restricted|trusted <virtiofsd> <descriptor of a listening socket>`."""
    root, path, mode, depth, whose, program, link = sys.argv[1:8]
    source = beneath.open_beneath(root, path) if root else os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    mountpoint = os.path.dirname(os.path.abspath(__file__))  # any directory will do: only we see what is mounted there
    show(source, mountpoint, readonly=mode == "ro", deep=depth == "deep")
    options = ["-o", f"source={mountpoint}", "-o", "cache=auto"]
    if whose == "restricted":  # as for its containers (drivers/lxc/seccomp.py): no reflinks, the guest copies the bytes
        rules = Seccomp()
        rules.deny("copy_file_range", error=errno.ENOSYS)
        rules.load()
        options += ["-o", "modcaps=-mknod"]  # containers that have the volume would find devices of the host there
    os.chdir("/")
    os.execv(program, [program, f"--fd={link}", *options])  # noqa: S606


if __name__ == "__main__":
    main()
