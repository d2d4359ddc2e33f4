"""Mounts directories and files of the host inside a container, and takes them out again.

Owns one process that enters the namespaces of the container. Executed by drivers/lxc/disks.py as root, and called by lxc_helper.py
when everything is set up and init has not begun. Every path
inside is resolved after entering, as root of the container, so that nothing outside can be reached through it.
"""

# ruff: noqa: PTH100, PTH102, PTH103, PTH106, PTH108, PTH120, PTH123
# descriptors and plain paths: no pathlib in what enters a container

import ctypes
import errno
import os
import stat
import struct
import sys

sys.path.insert(0, os.path.dirname(__file__))
import beneath  # type: ignore[import-not-found]
from conversation import import_nothing, receive, send, send_fields  # type: ignore[import-not-found]

_CLONE_NEWNS, _CLONE_NEWUSER = 0x00020000, 0x10000000
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442  # the same numbers on every architecture
_AT_FDCWD, _AT_EMPTY_PATH, _AT_RECURSIVE = -100, 0x1000, 0x8000
_OPEN_TREE_CLONE, _OPEN_TREE_CLOEXEC = 1, os.O_CLOEXEC
_MOVE_MOUNT_F_EMPTY_PATH = 4
_MOUNT_ATTR_RDONLY, _MOUNT_ATTR_IDMAP = 1, 0x00100000
_MNT_DETACH, _UMOUNT_NOFOLLOW = 2, 8
_MS_REC = 0x4000
_PROPAGATIONS = {"unbindable": 1 << 17, "private": 1 << 18, "slave": 1 << 19, "shared": 1 << 20}

libc = ctypes.CDLL(None, use_errno=True)


class Refused(Exception):  # noqa: N818  # the helper's way to say why not
    """Sent to the daemon as text."""


def checked(result: int, what: str) -> int:
    """Return the result of a system call. Raises Refused."""
    if result < 0:
        raise Refused(f"{what}: {os.strerror(ctypes.get_errno())}")
    return result


def cloned(request: dict[str, str], user: int) -> tuple[int, bool]:
    """Clone the mount of a source, detached and changed; return its descriptor, and whether it is a directory."""
    recursive = _AT_RECURSIVE if request["recursive"] else 0
    source = opened(request)
    flags = _OPEN_TREE_CLONE | _OPEN_TREE_CLOEXEC | _AT_EMPTY_PATH | recursive
    tree = checked(libc.syscall(_OPEN_TREE, source, b"", flags), f"open {request['source']}")
    os.close(source)
    wanted = (_MOUNT_ATTR_RDONLY if request["readonly"] else 0) | (_MOUNT_ATTR_IDMAP if request["idmap"] else 0)
    if wanted:
        what = "map the owners of" if request["idmap"] else "make read-only"
        change(tree, f"{what} {request['source']}", attributes=wanted, user=user if request["idmap"] else 0)
    # what is mounted inside must never appear on the host, whatever the container shares of it later
    change(tree, f"cut off {request['source']}", propagation=_PROPAGATIONS["slave"])
    return tree, stat.S_ISDIR(os.fstat(tree).st_mode)


def opened(request: dict[str, str]) -> int:
    """Return a descriptor of a source: beneath its root if it has one, so that no link leads elsewhere. Raises Refused."""
    source, root = request["source"], request.get("beneath", "")
    try:
        if root:
            descriptor: int = beneath.open_beneath(root, source[len(root) :])
            return descriptor
        return os.open(source, os.O_PATH | os.O_CLOEXEC)
    except OSError as error:
        raise Refused(f"open {source}: {error.strerror}") from None


def look(request: dict[str, str]) -> str:
    """Return whether a source is there. Raises Refused."""
    source, root = request["source"], request["beneath"]
    try:
        os.close(beneath.open_beneath(root, source[len(root) :]))
    except beneath.OutsideError:
        raise Refused(f'Source path "{source}" resolves outside of "{root}"') from None
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except OSError as error:
        raise Refused(f'Source path "{source}" can\'t be opened: {error.strerror}') from None
    return "1"


def change(
    tree: int, what: str, *, attributes: int = 0, propagation: int = 0, user: int = 0, recursive: bool = True
) -> None:
    """Change a mount, with those below it if `recursive`. Raises Refused."""
    packed = struct.pack("=QQQQ", attributes, 0, propagation, user)
    flags = _AT_EMPTY_PATH | (_AT_RECURSIVE if recursive else 0)
    checked(libc.syscall(_MOUNT_SETATTR, tree, b"", flags, packed, len(packed)), what)


def mount_at_target(tree: int, request: dict[str, str], is_directory: bool) -> str:
    """Move a cloned mount to its place; we are inside. Return what `make_target` does."""
    target = request["target"]
    made = make_target(target.rstrip("/"), is_directory, request.get("made", ""))
    path = target.encode("utf-8", "surrogateescape")
    checked(
        libc.syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, path, _MOVE_MOUNT_F_EMPTY_PATH),
        f"mount at {target}",
    )
    mode = request.get("propagation", "")
    kind = mode if mode in _PROPAGATIONS else mode[1:]
    if kind and kind != "slave":  # which it is already
        what = f"make {mode} what is mounted at {target}"
        change(tree, what, propagation=_PROPAGATIONS[kind], recursive=kind != mode)
    return made


def user_namespace(pid: str) -> int:
    """Return a descriptor of the container's user namespace."""
    return os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)


def locked(trees: list[tuple[int, bool]], user: int) -> list[int]:
    """Return these mounts as root of the container can't change them, and be in its user namespace.

    What is read-only, by its device or on the host, would be writable after a remount. The kernel locks the flags of mounts that a
    mount namespace gets from one of more rights: so they go through one that nobody else sees.
    """
    here = os.path.dirname(os.path.abspath(__file__))
    checked(libc.unshare(_CLONE_NEWNS), "leave the host's mounts")
    checked(libc.mount(None, b"/", None, _MS_REC | _PROPAGATIONS["private"], None), "leave the host's mounts")
    checked(libc.mount(b"none", here.encode(), b"tmpfs", 0, b"mode=700"), "make room for mounts")
    places = []
    for number, (tree, is_directory) in enumerate(trees):
        made = f"{here}/{number}"
        make_target(made, is_directory, "")
        places.append(made.encode())
        moved = libc.syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, places[-1], _MOVE_MOUNT_F_EMPTY_PATH)
        checked(moved, "lock a mount")
    checked(libc.setns(user, _CLONE_NEWUSER), "enter the user namespace")
    checked(libc.unshare(_CLONE_NEWNS), "lock the mounts")
    flags = _OPEN_TREE_CLONE | _OPEN_TREE_CLOEXEC | _AT_RECURSIVE
    return [checked(libc.syscall(_OPEN_TREE, _AT_FDCWD, place, flags), "open a locked mount") for place in places]


def attach(request: dict[str, str]) -> str:
    """Give a running container one disk."""
    user = user_namespace(request["pid"])
    tree, is_directory = cloned(request, user)
    (tree,) = enter(request, user, [(tree, is_directory)])
    return mount_at_target(tree, request, is_directory)


def begin(path: str, pid: str) -> None:
    """Give a container its disks just before its init begins (lxc.hook.start-host). Raises Refused, OSError."""
    with open(path, "rb") as given:  # messages, for the module json would cost every start 10 ms
        requests = [dict(fields) for fields in iter(lambda: receive(given.fileno()), [])]
    user = user_namespace(pid)
    trees = [(*cloned(request, user), request) for request in requests]
    with open(f"{path}.made", "wb") as file:
        inside: list[int] = []
        if trees:
            inside = enter({**requests[0], "pid": pid}, user, [found[:2] for found in trees])
        made = {
            request["target"]: mount_at_target(tree, request, is_directory)
            for tree, (_, is_directory, request) in zip(inside, trees, strict=True)
        }
        send_fields(file.fileno(), list(made.items()))


def enter(request: dict[str, str], user: int, trees: list[tuple[int, bool]]) -> list[int]:
    """Become root of the container, at its root directory; return the mounts, which it can't change if it is no root
    of the host. Raises Refused."""
    mounts = os.open(f"/proc/{request['pid']}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
    if not request.get("unprivileged"):
        enter_mounts(mounts)
        become_root(request, user)
        return [tree for tree, _ in trees]
    found = locked(trees, user)
    enter_mounts(mounts)
    take_ids()
    return found


def enter_mounts(mounts: int) -> None:
    """Be at the root directory of the container. Raises Refused."""
    import_nothing()
    checked(libc.setns(mounts, _CLONE_NEWNS), "enter the mount namespace")
    os.chdir("/")


def become_root(request: dict[str, str], user: int) -> None:
    """Be nobody that the container's own root isn't. Raises Refused."""
    if request.get("unprivileged"):
        checked(libc.setns(user, _CLONE_NEWUSER), "enter the user namespace")
        take_ids()


def take_ids() -> None:
    """Be root in the user namespace that we are in."""
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)


def make_target(target: str, is_directory: bool, before: str) -> str:
    """Make the mount point as the container would, unless it is there. Return its inode's number if it is of our
    making: now, or earlier, when its number was `before`; else ""."""
    os.umask(0o022)
    os.makedirs(os.path.dirname(target), exist_ok=True)
    try:
        if is_directory:
            os.mkdir(target)
        else:
            os.close(os.open(target, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o644))
    except FileExistsError:
        return before if before == number_of(target) else ""
    return number_of(target)


def number_of(path: str) -> str:
    """Return the number of an inode, "" if there is none."""
    try:
        return str(os.lstat(path).st_ino)
    except OSError:
        return ""


def detach(request: dict[str, str]) -> str:
    """Unmount inside, also while it is in use; nothing if it is gone."""
    user = user_namespace(request["pid"])
    enter_mounts(os.open(f"/proc/{request['pid']}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC))
    target = request["target"].encode("utf-8", "surrogateescape")
    if libc.umount2(target, _MNT_DETACH | _UMOUNT_NOFOLLOW) < 0:
        number = ctypes.get_errno()
        if number not in (errno.EINVAL, errno.ENOENT):
            raise Refused(f"unmount {request['target']}: {os.strerror(number)}")
    if request["made"]:
        become_root(request, user)
        remove_target(request["target"].rstrip("/"), request["made"])
    return ""


def remove_target(target: str, made: str) -> None:
    """Remove the mount point that we made, if it is still that one, and empty."""
    try:
        found = os.lstat(target)
        if str(found.st_ino) != made:
            return
        if stat.S_ISDIR(found.st_mode):
            os.rmdir(target)
        elif stat.S_ISREG(found.st_mode) and not found.st_size:
            os.unlink(target)
    except OSError:
        return  # something is in it, or mounted on it, or it is gone


def hook(path: str, pid: str) -> bool:
    """Return whether `begin` has succeeded; the reason of a failure goes into a file for the daemon."""
    with open(f"{path}.error", "w") as file:  # now: later we may be inside, where no such path is
        try:
            begin(path, pid)
        except Exception as error:  # a path of a thousand directories is a RecursionError
            file.write(str(error))
            return False
    return True


def main() -> int:
    """Run `attach <socket>`, `detach <socket>` or `look <socket>`."""
    command, argument = sys.argv[1:3]
    control = int(argument)
    os.set_inheritable(control, False)
    request = dict(receive(control))
    try:
        send(control, made={"attach": attach, "detach": detach, "look": look}[command](request))
    except Refused as refused:
        send(control, error=str(refused))
    except OSError as error:
        if error.errno not in (errno.EPIPE, errno.ECONNRESET):
            send(control, error=f"{command} {request.get('target', '')}: {error.strerror or error}")
    except Exception as error:  # a path of a thousand directories is a RecursionError
        send(control, error=f"{command}: {type(error).__name__}: {error}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
