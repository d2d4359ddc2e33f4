"""Works on root file systems: changes owners for a new id map, measures, removes subvolumes, asks whether idmapped mounts work.

Owns blocking walks over trees that belong to instances. Executed by the lxc and storage drivers as root; must
never follow a symbolic link nor leave the directory that it was given.
"""

# ruff: noqa: PTH123, PTH208
# descriptors, not paths: pathlib follows links

import contextlib
import ctypes
import errno
import fcntl
import os
import stat
import struct
import sys

sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
from conversation import receive, send  # type: ignore[import-not-found]

_CLONE_NEWUSER = 0x10000000
_SUBVOLUME_INODE = 256  #: of the root of each
_GET_FLAGS, _SET_FLAGS = (  #: of a subvolume
    (0x40089419, 0x8008941A) if os.uname().machine.startswith(("ppc", "mips")) else (0x80089419, 0x4008941A)
)
_OPEN_TREE, _MOUNT_SETATTR = 428, 442  # the same numbers on every architecture
_OPEN_TREE_CLONE, _AT_EMPTY_PATH, _MOUNT_ATTR_IDMAP = 1, 0x1000, 0x00100000
OPEN_MAX = 256  #: directories above each other, of a tree that may be as deep, and as wide, as a tenant likes
_CAPABILITY = "security.capability"
_ACLS = ("system.posix_acl_access", "system.posix_acl_default")
_ACL_ENTRY = struct.Struct("<HHI")  #: kind, rights, id; behind four bytes of version
_ACL_KINDS = {2: 0, 8: 1}  #: of entries that name a user or a group → which of two bases counts
_VFS_CAP_REVISION_2, _VFS_CAP_REVISION_3 = 0x02000000, 0x03000000

libc = ctypes.CDLL(None, use_errno=True)


def probe(control: int, request: dict[str, str]) -> None:
    """Tell whether the file system of `path` can be mounted with an id map by this kernel."""
    mapped, ready = os.pipe(), os.pipe()
    child = os.fork()  # a process of ours alone, that only waits in a new user namespace
    if child == 0:
        ok = libc.unshare(_CLONE_NEWUSER) == 0
        os.write(ready[1], b"1" if ok else b"0")
        os.close(mapped[1])
        os.read(mapped[0], 1)
        os._exit(0)
    os.close(mapped[0])
    reason = "user namespaces are not allowed"
    if os.read(ready[0], 1) == b"1":
        for name in ("uid_map", "gid_map"):
            with open(f"/proc/{child}/{name}", "w") as file:
                file.write("0 100000 65536")
        namespace = os.open(f"/proc/{child}/ns/user", os.O_RDONLY)
        tree = libc.syscall(_OPEN_TREE, -100, request["path"].encode(), _OPEN_TREE_CLONE)
        attributes = struct.pack("=QQQQ", _MOUNT_ATTR_IDMAP, 0, 0, namespace)
        result = -1
        if tree >= 0:
            result = libc.syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, attributes, len(attributes))
        reason = "" if result == 0 else os.strerror(ctypes.get_errno())
    os.close(mapped[1])
    os.waitpid(child, 0)
    send(control, idmapped="" if reason else "1", reason=reason)


def shift(control: int, request: dict[str, str]) -> None:
    """Move owners from one base to another: ids `from`+n become `to`+n. What is at the goal already stays."""
    old = int(request["from_uid"]), int(request["from_gid"])
    new = int(request["to_uid"]), int(request["to_gid"])
    size = int(request["size"])
    count = 0
    with contextlib.ExitStack() as unlocked:
        for directory, names in walk(request["path"]):
            for name in names:
                count += 1
                if os.stat(name, dir_fd=directory, follow_symlinks=False).st_ino == _SUBVOLUME_INODE:
                    unlock(directory, name, unlocked)
                shift_one(directory, name, old, new, size)
    send(control, count=str(count))


def unlock(directory: int, name: str, until: contextlib.ExitStack) -> None:
    """If this is a read-only subvolume of btrfs, make it writable for a while. Raises OSError."""
    inner = directory_in(directory, name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    if inner < 0:
        return
    if os.fstat(inner).st_dev == os.fstat(directory).st_dev or not any(
        flags := fcntl.ioctl(inner, _GET_FLAGS, bytes(8))
    ):
        os.close(inner)
        return
    until.callback(os.close, inner)
    fcntl.ioctl(inner, _SET_FLAGS, bytes(8))
    until.callback(fcntl.ioctl, inner, _SET_FLAGS, flags)


def walk(path: str):  # type: ignore[no-untyped-def]
    """Yield (descriptor of a directory, names in it), the top as (descriptor, ["."]) first; one mount only.

    Raises OSError for one that is moved meanwhile: what is above it could be the host's.
    """
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
    top = os.open(path, flags)
    yield top, ["."]
    names = os.listdir(top)
    yield top, names
    way = [[top, *identity(top)]]  #: from the top to here: descriptor (-1: closed), device and number
    left = [names]  #: what is still to be seen in each
    try:
        while way:
            here = way[-1][0]
            if left[-1]:
                inner = directory_in(here, left[-1].pop(), flags)
                if inner >= 0:
                    names = os.listdir(inner)
                    way.append([inner, *identity(inner)])
                    left.append(list(names))
                    yield inner, names
                if len(way) > OPEN_MAX and way[-OPEN_MAX - 1][0] >= 0:
                    os.close(way[-OPEN_MAX - 1][0])
                    way[-OPEN_MAX - 1][0] = -1
                continue
            if len(way) > 1 and way[-2][0] < 0:
                way[-2][0] = os.open("..", flags, dir_fd=here)
                if identity(way[-2][0]) != way[-2][1:]:
                    raise OSError(errno.ESTALE, "a directory was moved meanwhile")
            way.pop()
            left.pop()
            os.close(here)
    finally:
        for here, *_ in way:
            if here >= 0:
                os.close(here)


def identity(descriptor: int) -> list[int]:
    """Return what tells a directory from all others."""
    found = os.fstat(descriptor)
    return [found.st_dev, found.st_ino]


def directory_in(directory: int, name: str, flags: int) -> int:
    """Return a descriptor of a directory in another one, -1 if that is none, or another mount's. A subvolume of btrfs is another device."""
    with contextlib.suppress(NotADirectoryError, FileNotFoundError):
        found = os.stat(name, dir_fd=directory, follow_symlinks=False)
        if not stat.S_ISDIR(found.st_mode):
            return -1
        if found.st_dev == os.fstat(directory).st_dev:
            return os.open(name, flags, dir_fd=directory)
        if found.st_ino == _SUBVOLUME_INODE:
            inner = os.open(name, flags, dir_fd=directory)
            if mount_of(inner) == mount_of(directory):
                return inner
            os.close(inner)
    return -1


def mount_of(descriptor: int) -> str:
    """Return what tells the mount that something open is in."""
    with open(f"/proc/self/fdinfo/{descriptor}") as file:
        return next(line for line in file if line.startswith("mnt_id:"))


def shift_one(directory: int, name: str, old: tuple[int, int], new: tuple[int, int], size: int) -> None:
    """Change one entry; keeps the set-id bits and rewrites ACLs, and file capabilities for the new root."""
    found = os.lstat(name) if directory < 0 else os.stat(name, dir_fd=directory, follow_symlinks=False)
    uid, gid = moved(found.st_uid, old[0], new[0], size), moved(found.st_gid, old[1], new[1], size)
    if (uid, gid) == (found.st_uid, found.st_gid):
        return
    path = f"/proc/self/fd/{directory}/{name}"
    for kind in () if stat.S_ISLNK(found.st_mode) else _ACLS[: 1 + stat.S_ISDIR(found.st_mode)]:
        if acl := attribute(path, kind):  # before the owner, which tells a repeated run that all is done
            os.setxattr(path, kind, moved_acl(acl, old, new, size), follow_symlinks=False)
    capability = attribute(path, _CAPABILITY) if stat.S_ISREG(found.st_mode) else b""
    os.chown(name, uid, gid, dir_fd=directory, follow_symlinks=False)
    if not stat.S_ISLNK(found.st_mode):
        set_mode(directory, name, stat.S_IMODE(found.st_mode))
    if capability:
        os.setxattr(path, _CAPABILITY, moved_capability(capability, new[0]), follow_symlinks=False)


def attribute(path: str, name: str) -> bytes:
    """Return an extended attribute, b"" if there is none, or the file system knows none."""
    try:
        return os.getxattr(path, name, follow_symlinks=False)
    except OSError:
        return b""


def set_mode(directory: int, name: str, mode: int) -> None:
    """Change the mode of an entry. Whoever has the instance's files open may have put a link in its place: chmod would follow
    that to the host, and make a program there set-uid."""
    there = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        if not stat.S_ISLNK(os.fstat(there).st_mode):
            os.chmod(f"/proc/self/fd/{there}", mode)  # noqa: PTH101
    finally:
        os.close(there)


def moved(number: int, old: int, new: int, size: int) -> int:
    """Return the id after the move. Overlapping ranges: only ids below the distance of the two can be moved,
    so that repeating an interrupted run changes nothing twice."""
    return number - old + new if old <= number < old + min(size, abs(new - old)) else number


def moved_acl(value: bytes, old: tuple[int, int], new: tuple[int, int], size: int) -> bytes:
    """Return an ACL whose users and groups are moved as owners are."""
    result = bytearray(value[:4])
    for kind, rights, number in _ACL_ENTRY.iter_unpack(value[4:]):
        which = _ACL_KINDS.get(kind)
        result += _ACL_ENTRY.pack(
            kind, rights, number if which is None else moved(number, old[which], new[which], size)
        )
    return bytes(result)


def moved_capability(value: bytes, root: int) -> bytes:
    """Return the attribute bound to `root`: revision 3 inside a user namespace, revision 2 for real root."""
    (magic,) = struct.unpack_from("<I", value)
    flags = magic & 0x00FFFFFF
    sets = value[4:20]
    if root:
        return struct.pack("<I", _VFS_CAP_REVISION_3 | flags) + sets + struct.pack("<I", root)
    return struct.pack("<I", _VFS_CAP_REVISION_2 | flags) + sets


def usage(control: int, request: dict[str, str]) -> None:
    """Measure the blocks of a tree; hard links count once."""
    total = count = 0
    seen: set[tuple[int, int]] = set()
    for directory, names in walk(request["path"]):
        for name in names:
            try:
                found = os.stat(name, dir_fd=directory, follow_symlinks=False)
            except FileNotFoundError:
                continue
            if found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode):
                if (found.st_dev, found.st_ino) in seen:
                    continue
                seen.add((found.st_dev, found.st_ino))
            total += found.st_blocks * 512
            count += 1
    send(control, bytes=str(total), inodes=str(count))


def subvolumes(control: int, request: dict[str, str]) -> None:
    """Remove the subvolumes of btrfs in a tree, however deep. `destroy` and `set_flags` are the numbers of the kernel's calls.

    Raises OSError, also for a directory that is moved meanwhile.
    """
    flags, destroy, count = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, int(request["destroy"]), 0
    here = os.open(request["path"], flags)
    way = [
        ("", os.fstat(here), directories_in(here))
    ]  #: from the top to here, each with what is still to be seen in it
    while len(way) > 1 or way[0][2]:
        name, known, left = way[-1]
        if not left:
            way.pop()
            here = step(here, "..", way[-1][1])
            if known.st_ino == _SUBVOLUME_INODE:
                count += destroyed(here, name, destroy)
            continue
        name = left.pop()
        found = os.stat(name, dir_fd=here, follow_symlinks=False)
        if found.st_ino == _SUBVOLUME_INODE and destroyed(here, name, destroy):
            count += 1
        elif found.st_ino == _SUBVOLUME_INODE or found.st_dev == known.st_dev:  # else something is mounted there
            here = step(here, name, found)
            if found.st_ino == _SUBVOLUME_INODE:  # nothing leaves one that is read-only
                fcntl.ioctl(here, int(request["set_flags"]), bytes(8))
            way.append((name, found, directories_in(here)))
    send(control, count=str(count))


def directories_in(directory: int) -> list[str]:
    """Return their names."""
    with os.scandir(directory) as entries:
        return [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]


def step(here: int, name: str, expected: os.stat_result) -> int:
    """Return the descriptor of a directory for that of the one above or below it. Raises OSError if it is not the expected one."""
    there = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=here)
    os.close(here)
    if not os.path.samestat(os.fstat(there), expected):
        raise OSError(errno.ESTALE, "a directory was moved meanwhile")
    return there


def destroyed(directory: int, name: str, call: int) -> bool:
    """Remove a subvolume; return False if there are others in it. The kernel takes a name, and follows no link. Raises OSError."""
    try:
        fcntl.ioctl(directory, call, bytearray(struct.pack("=q4088s", 0, os.fsencode(name))))
    except OSError as error:
        if error.errno != errno.ENOTEMPTY:
            raise
        return False
    return True


def main() -> None:
    """Run `<command> <socket>`."""
    control = int(sys.argv[2])
    os.set_inheritable(control, False)
    request = dict(receive(control))
    try:
        {"probe": probe, "shift": shift, "usage": usage, "subvolumes": subvolumes}[sys.argv[1]](control, request)
    except OSError as error:
        if error.errno in (errno.EPIPE, errno.ECONNRESET):
            return
        send(control, error=f"{sys.argv[1]} {request.get('path', '')}: {error.strerror or error}")


if __name__ == "__main__":
    main()
