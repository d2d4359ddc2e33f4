"""Reads and writes an instance's files as root of the instance, where no link leads out of it.

Owns the way in: the namespaces of a running instance, or for a stopped one a private mount of its root file system with
the instance's id map. Executed by drivers/file_access.py for one session (SFTP) or one file. It must give up everything
of the host's before it looks at the first name, and import nothing afterwards.
"""

# ruff: noqa: PTH101, PTH102, PTH115, PTH123, PTH208, PTH211
# plain os calls on bytes: names in an instance need not be text

import contextlib
import ctypes
import errno
import os
import resource
import socket
import stat
import struct
import sys
import time

sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
import sftp_server  # type: ignore[import-not-found]
from conversation import import_nothing, receive, send  # type: ignore[import-not-found]

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
OTHER_NAMESPACES = 0x02000000 | 0x04000000 | 0x08000000 | 0x40000000  #: CLONE_NEW: CGROUP, UTS, IPC, NET
OPEN_TREE, MOUNT_SETATTR = 428, 442  # the same numbers on every architecture
OPEN_TREE_CLONE, AT_EMPTY_PATH = 1, 0x1000
ATTR_NOSUID, ATTR_NODEV, ATTR_IDMAP = 2, 4, 0x00100000
FILE_CAPABILITIES = 0b11111  #: chown, dac_override, dac_read_search, fowner, fsetid
CAPABILITY_VERSION = 0x20080522
CHUNK_BYTES = 1 << 18
MEMORY_BYTES_MAX = 1 << 29
PR_SET_PDEATHSIG, SIGKILL = 1, 9
_FILES = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}

libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int, what: str) -> int:
    """Return the result of a call of libc. Raises OSError if it failed."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")
    return result


# --- the way in ---------------------------------------------------------------------------------------------


def enter_running(pidfd: int, own_users: bool) -> None:
    """Become root of a running instance, with its mounts. A process id could mean another one by now, a pidfd can't."""
    # /proc answers by the namespaces of who asks. Only root may enter one that the instance shares with the host.
    others = OTHER_NAMESPACES if os.geteuid() == 0 else 0
    checked(libc.setns(pidfd, CLONE_NEWNS | others | (CLONE_NEWUSER if own_users else 0)), "enter the instance")
    os.close(pidfd)


def user_namespace(maps: dict[str, list[str]]) -> int:
    """Return a new user namespace with these lines of uid_map and gid_map. Raises OSError."""
    ready, done = os.pipe(), os.pipe()
    child = os.fork()  # a process of ours alone, that only waits in the new namespace
    if child == 0:
        os.write(ready[1], b"1" if libc.unshare(CLONE_NEWUSER) == 0 else b"0")
        os.close(done[1])
        os.read(done[0], 1)
        os._exit(0)
    try:
        if os.read(ready[0], 1) != b"1":
            raise OSError(errno.EPERM, "user namespaces are not allowed")
        for name, lines in maps.items():
            with open(f"/proc/{child}/{name}", "w") as file:
                file.write("\n".join(lines))
        return os.open(f"/proc/{child}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        for descriptor in (*ready, *done):
            os.close(descriptor)
        os.waitpid(child, 0)


def enter_stopped(rootfs: str, maps: dict[str, list[str]], map_mount: bool) -> None:
    """Become root of a stopped instance in a mount of our own: nobody else sees it, and it has no devices.

    `map_mount`: the files have the instance's own ids on disk. Raises OSError.
    """
    users = user_namespace(maps) if maps else -1
    top = os.open(rootfs, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    flags = OPEN_TREE_CLONE | AT_EMPTY_PATH | os.O_CLOEXEC
    tree = checked(libc.syscall(OPEN_TREE, top, b"", flags), "open the root file system")
    mapped = maps and map_mount
    attributes = struct.pack(
        "=QQQQ", ATTR_NOSUID | ATTR_NODEV | (ATTR_IDMAP if mapped else 0), 0, 0, users if mapped else 0
    )
    checked(libc.syscall(MOUNT_SETATTR, tree, b"", AT_EMPTY_PATH, attributes, len(attributes)), "map the owners")
    os.close(top)
    os.fchdir(tree)
    os.chroot(".")
    if maps:
        checked(libc.setns(users, CLONE_NEWUSER), "enter the user namespace")
        os.close(users)


def enter_as_user(rootfs: str) -> None:
    """Become root of a stopped instance that belongs to a single user: ours. Raises OSError."""
    top = os.open(rootfs, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    uid, gid = os.geteuid(), os.getegid()
    if uid:
        checked(libc.unshare(CLONE_NEWUSER), "make a user namespace")
        for name, line in (("setgroups", "deny"), ("uid_map", f"0 {uid} 1"), ("gid_map", f"0 {gid} 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(line)
    os.fchdir(top)
    os.chroot(".")
    os.close(top)


def give_up(own_users: bool) -> None:
    """Keep nothing but root's power over files."""
    if own_users:
        with contextlib.suppress(PermissionError):  # a map of one user has no groups to set
            os.setgroups([])
        os.setresgid(0, 0, 0)
        os.setresuid(0, 0, 0)
    header = struct.pack("=Ii", CAPABILITY_VERSION, 0)
    sets = struct.pack("=6I", FILE_CAPABILITIES, FILE_CAPABILITIES, 0, 0, 0, 0)
    checked(libc.capset(header, sets), "drop capabilities")
    # What a tenant makes us hold (a directory of 50 million files) is no memory of its instance's.
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    libc.prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0)  # the next daemon could not end us, and we keep a volume busy
    os.umask(0)
    os.chdir("/")


def enter(fields: list[tuple[str, str]]) -> None:
    """Go where the request says, for good."""
    one = dict(fields)
    maps = {name: [value for key, value in fields if key == name] for name in ("uid_map", "gid_map")}
    maps = {name: lines for name, lines in maps.items() if lines}
    time.gmtime(0)  # reads the time zone: not that of the instance
    "".encode("ascii"), b"".decode("latin-1")
    if "group" in one:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write("1000")  # a file that doesn't fit ends us, and none of the instance's programs
        try:
            with open(one["group"], "wb", 0) as group:
                group.write(b"0")
        except FileNotFoundError:  # the caller would hear that of his file
            raise ProcessLookupError(errno.ESRCH, "the instance has ended") from None
    import_nothing()
    own_users = one["users"] == "own"
    if "pidfd" in one:
        enter_running(int(one["pidfd"]), own_users)
    elif one["owner"] == "single":
        enter_as_user(one["rootfs"])
    else:
        enter_stopped(one["rootfs"], maps, one["map_mount"] == "1")
    give_up(own_users)


# --- single files -------------------------------------------------------------------------------------------


def get(control: socket.socket, one: dict[str, str]) -> None:
    """Tell what is at `path`, then its content: bytes, the target of a link, or names that each end with NUL."""
    path = sftp_server.rooted(os.fsencode(one["path"]))
    found = os.lstat(path)
    kind = _FILES.get(stat.S_IFMT(found.st_mode))
    if kind is None:
        raise OSError(errno.EINVAL, "neither a file nor a directory", path)
    descriptor = -1
    content = b""
    if kind == "symlink":
        content = os.readlink(path)
    elif kind == "directory":
        content = b"".join(os.fsencode(name) + b"\0" for name in os.listdir(path))
    else:
        descriptor = sftp_server.open_plain(path, os.O_RDONLY)
        found = os.fstat(descriptor)
    send(
        control.fileno(),
        type=kind,
        uid=str(found.st_uid),
        gid=str(found.st_gid),
        mode=f"{stat.S_IMODE(found.st_mode):04o}",
        modified=str(int(found.st_mtime)),
        size=str(found.st_size if descriptor >= 0 else len(content)),
    )
    if one.get("head") == "1":
        return
    control.sendall(content)
    while descriptor >= 0 and (data := os.read(descriptor, CHUNK_BYTES)):
        control.sendall(data)


def check_owner(uid: int, gid: int) -> None:
    """Raise OSError unless the instance's id map has both: tried on a pipe, before a file has lost its content."""
    ends = os.pipe()
    try:
        os.fchown(ends[0], uid, gid)
    except OSError as error:
        if error.errno == errno.EINVAL:
            raise OSError(errno.EINVAL, "there is no such user or group in the id map of the instance") from None
    finally:
        for end in ends:
            os.close(end)


def put(control: socket.socket, one: dict[str, str]) -> None:
    """Make a directory, a link, or a file of what follows until the end."""
    path = sftp_server.rooted(os.fsencode(one["path"]))
    new = not os.path.lexists(path)
    if one["type"] == "symlink":
        os.symlink(os.fsencode(one["target"]), path)
        send(control.fileno(), done="1")
        return
    uid, gid = (int(one[name]) if one[name] else (0 if new else -1) for name in ("uid", "gid"))
    if owned := (uid, gid) != (-1, -1) and one["owner"] != "single":
        check_owner(uid, gid)
    if one["type"] == "directory":
        if new:
            os.mkdir(path, 0o755)
    else:
        flags = os.O_APPEND if one["write"] == "append" else os.O_TRUNC
        descriptor = sftp_server.open_plain(
            path, os.O_WRONLY | os.O_CREAT | flags, int(one["mode"] or "644", 8) & 0o644
        )
        send(control.fileno(), ready="1")
        try:
            while data := control.recv(CHUNK_BYTES):
                while data:
                    data = data[os.write(descriptor, data) :]
        except OSError as error:
            raise sftp_server.incomplete(error) from None
        os.close(descriptor)
    if owned:
        os.chown(path, uid, gid)
    if one["mode"]:
        os.chmod(path, int(one["mode"], 8))
    send(control.fileno(), done="1")


def delete(control: socket.socket, one: dict[str, str]) -> None:
    """Remove a file, a link or an empty directory."""
    sftp_server.remove(sftp_server.rooted(os.fsencode(one["path"])))
    send(control.fileno(), done="1")


def serve(control: socket.socket, one: dict[str, str]) -> None:
    """Speak SFTP until the client leaves: through the daemon, or (`lent`) on a connection of its own."""
    send(control.fileno(), ready="1")
    connection = control
    if one.get("lent") == "1":
        head, descriptors, _, _ = socket.recv_fds(control, 1024, 1)
        if not descriptors:
            return
        connection = socket.socket(fileno=descriptors[0])
        connection.setblocking(True)
        connection.sendall(head)
    sftp_server.serve(connection, one_owner=one["owner"] == "single")


def main() -> None:
    """Run `<command> <socket>`."""
    command = {"get": get, "put": put, "delete": delete, "sftp": serve}[sys.argv[1]]
    control = socket.socket(fileno=int(sys.argv[2]))
    control.set_inheritable(False)
    fields = receive(control.fileno())
    try:
        enter(fields)
        command(control, dict(fields))
    except (ConnectionError, sftp_server.ProtocolError):
        pass  # the client has left, or speaks something else
    except OSError as error:
        where = os.fsdecode(error.filename) + ": " if isinstance(error.filename, (str, bytes)) else ""
        with contextlib.suppress(OSError):
            send(
                control.fileno(), error=f"{where}{(error.strerror or str(error)).lower()}", errno=str(error.errno or 0)
            )
            # Were we gone while the daemon still writes, its connection would end before it has read the reason.
            while command is put and control.recv(CHUNK_BYTES):
                pass
    except Exception as error:  # a traceback would look for our source in the instance
        with contextlib.suppress(OSError):
            send(control.fileno(), error=f"{type(error).__name__}: {error}")
    os._exit(0)  # no farewell: the interpreter's would look for modules in the instance


if __name__ == "__main__":
    main()
