"""Runs a program for which nothing of the host exists but the directories that it works on, and its own code.

Owns a mount namespace with a root of its own, and a network namespace with nothing in it. Archives, streams and trees of files that
tenants wrote are read and written by programs that run as root; a link in them, made before or exchanged while they work, leads nowhere
here. A program that works on no file of the host, but only on what it is handed, isn't even root; one that is may do to files whatever it
likes, and nothing else. Executed by drivers/commands.py; must never leave a mount on the host.
"""

# ruff: noqa: PTH103, PTH109, PTH110, PTH112, PTH114, PTH115, PTH120, PTH123, PTH211
# plain os calls: no pathlib, helpers must start fast

import ctypes
import errno
import os
import resource
import struct
import sys

_CLONE_NEWNS, _CLONE_NEWNET = 0x00020000, 0x40000000
_NOBODY = (1 << 32) - 16  # no process of the host and no instance has this id, so there is nobody to send a signal to
_KNOWN_NOBODY = 65534  # some daemons are this one, too
_OPEN_TREE, _MOVE_MOUNT, _PIVOT_ROOT = (
    428,
    429,
    {"x86_64": 155, "i686": 217, "armv7l": 218, "ppc64le": 203, "s390x": 217},
)
_AT_FDCWD, _AT_EMPTY_PATH, _OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH = -100, 0x1000, 1, 4
_MOUNT_SETATTR, _ATTR_RDONLY, _ATTR_NOSUID, _ATTR_NODEV, _ATTR_NOSYMFOLLOW = 442, 1, 2, 4, 0x200000
_MS_NOSUID, _MS_REC, _MS_PRIVATE = 2, 16384, 1 << 18
_MNT_DETACH = 2
_CODE = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/etc/ld.so.cache", "/etc/alternatives")
#: They keep in memory whatever an archive calls a header or a name. Others need more for large trees, or for their threads.
_READERS, _READER_BYTES_MAX = ("/tar", "/archive_helper.py"), 768 << 20
_WORKSHOP = "/tmp"  # noqa: S108  # any directory that is everywhere: only we see what is mounted on it

#: CHOWN, DAC_OVERRIDE, DAC_READ_SEARCH, FOWNER, FSETID, SETGID, SETUID, SYS_CHROOT, SYS_ADMIN (`trusted.*`, btrfs), SYS_RESOURCE, MKNOD,
#: SETFCAP
_POWERS = {0, 1, 2, 3, 4, 6, 7, 18, 21, 24, 27, 31}
_PR_CAPBSET_DROP = 24
_LANDLOCK, _SCOPE_SIGNAL = (444, 446), 2  # the same numbers on every architecture
#: What those powers give beyond files: mounts, namespaces, files by their number in a file system, the memory of others, the kernel.
_DENIED = """mount umount umount2 pivot_root fsopen fspick fsconfig fsmount move_mount open_tree mount_setattr setns unshare
open_by_handle_at fanotify_init quotactl quotactl_fd swapon swapoff acct ptrace process_vm_readv process_vm_writev process_madvise
pidfd_getfd kcmp move_pages migrate_pages userfaultfd bpf perf_event_open io_uring_setup add_key request_key keyctl kexec_load
kexec_file_load init_module finit_module delete_module reboot syslog sethostname setdomainname settimeofday clock_settime adjtimex
clock_adjtime iopl ioperm vhangup lookup_dcookie nfsservctl pidfd_send_signal rt_sigqueueinfo rt_tgsigqueueinfo ioprio_set
sched_setscheduler sched_setattr sched_setparam sched_setaffinity"""
_OPEN_TREE_ATTR = 467  # Linux 6.15: libseccomp doesn't know it yet
_NEW_NAMESPACES = [1 << bit for bit in (17, 25, 26, 27, 28, 29, 30)]  # flags of clone
_HOLD_FILE_SYSTEM = (0xC0045877, 0xC0045878, 0x8004587D)  # ioctl: freeze, thaw, shut down
_SIGUSR2 = 12  # the module `signal` takes 5 ms
_ALLOW, _ERRNO, _NOT_EQUAL, _MASKED_EQUAL = 0x7FFF0000, 0x00050000, 1, 7  # of libseccomp

_libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int, what: str) -> int:
    """Return the result of a system call. Raises OSError."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")
    return result


def mount(source: str, target: str, kind: str, flags: int, data: str = "") -> None:
    """Mount. Raises OSError."""
    checked(_libc.mount(source.encode(), os.fsencode(target), kind.encode(), flags, data.encode()), f"mount {target}")


def cloned(path: str) -> int:
    """Return a mount of exactly this file or directory, that is nowhere yet."""
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC
    return checked(_libc.syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(path), flags), f"open {path}")


def confine(readable: list[str], writable: list[str], live: list[str]) -> None:
    """Leave the host: from now on / holds these paths, the programs of the machine, and /dev/null. `live` ones are read, and no link in them is
    followed. Raises OSError."""
    where = os.getcwd()
    checked(_libc.unshare(_CLONE_NEWNS | _CLONE_NEWNET), "unshare the namespaces")
    mount("none", "/", "", _MS_REC | _MS_PRIVATE)
    read = [(path, _ATTR_RDONLY) for path in (*_CODE, *readable)]
    read += [(path, _ATTR_RDONLY | _ATTR_NOSYMFOLLOW) for path in live]
    places = [(path, attributes) for path, attributes in read if os.path.exists(path) and not os.path.islink(path)]
    places += [(path, 0) for path in ("/dev/null", *writable)]
    trees = [(path, cloned(path), os.path.isdir(path), attributes) for path, attributes in places]
    links = [(path, os.readlink(path)) for path in _CODE if os.path.islink(path)]
    mount("none", _WORKSHOP, "tmpfs", _MS_NOSUID, "mode=755,size=1m")
    for path, target in links:
        os.symlink(target, _WORKSHOP + path)
    for path, tree, is_directory, attributes in sorted(trees):  # what is inside another comes after it
        settle(path, tree, is_directory, attributes)
    os.chdir(_WORKSHOP)
    checked(_libc.syscall(_PIVOT_ROOT.get(os.uname().machine, 41), b".", b"."), "pivot_root")
    checked(_libc.umount2(b".", _MNT_DETACH), "leave the old root")
    os.chdir(where if os.path.isdir(where) else "/")


def settle(path: str, tree: int, is_directory: bool, attributes: int) -> None:
    """Put a cloned mount where it was on the host."""
    target = _WORKSHOP + path
    if not os.path.lexists(target):
        os.makedirs(target if is_directory else os.path.dirname(target), exist_ok=True)
        if not is_directory:
            os.close(os.open(target, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    arguments = (tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH)
    attributes |= _ATTR_NOSUID | (_ATTR_NODEV if is_directory else 0)
    packed = struct.pack("=4Q", attributes, 0, 0, 0)
    checked(_libc.syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, packed, len(packed)), f"protect {path}")
    checked(_libc.syscall(_MOVE_MOUNT, *arguments), f"mount {path}")
    os.close(tree)


def give_up_power() -> None:
    """Be nobody, with no capability, from now on. Raises OSError."""
    os.setgroups([])
    try:
        os.setresgid(_NOBODY, _NOBODY, _NOBODY)
        os.setresuid(_NOBODY, _NOBODY, _NOBODY)
    except OSError:  # the host is a container, which has no such id
        os.setresgid(_KNOWN_NOBODY, _KNOWN_NOBODY, _KNOWN_NOBODY)
        os.setresuid(_KNOWN_NOBODY, _KNOWN_NOBODY, _KNOWN_NOBODY)


def touch_only_files() -> None:
    """Keep no power, from the next program on, but over files; whoever takes over such a program reaches nobody else. Raises OSError."""
    for capability in set(range(64)) - _POWERS:
        dropped = _libc.prctl(_PR_CAPBSET_DROP, capability, 0, 0, 0) == 0
        if not dropped and ctypes.get_errno() != errno.EINVAL:  # this kernel has no such capability
            raise OSError(ctypes.get_errno(), "capabilities can't be dropped")
    scope = struct.pack("=3Q", 0, 0, _SCOPE_SIGNAL)
    ruleset = _libc.syscall(_LANDLOCK[0], scope, len(scope), 0)
    if ruleset >= 0:  # Linux 6.12, with Landlock: signals reach nobody outside
        checked(_libc.syscall(_LANDLOCK[1], ruleset, 0), "keep signals inside")
        os.close(ruleset)
    deny_calls()


class Seccomp:
    """System calls that the kernel is to refuse this process, and all that it becomes. Its methods raise OSError."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL("libseccomp.so.2")
        self._library.seccomp_init.restype = ctypes.c_void_p
        self._rules = ctypes.c_void_p(self._library.seccomp_init(_ALLOW))

    def deny(self, call: "str | int", *conditions: "tuple[int, int, int, int]", error: int = errno.EPERM) -> None:
        """Add one. `conditions`: the number of an argument, a comparison and its two values."""
        number = self._library.seccomp_syscall_resolve_name(call.encode()) if isinstance(call, str) else call
        packed = b"".join(struct.pack("=IiQQ", *condition) for condition in conditions)
        result = self._library.seccomp_rule_add_array(self._rules, _ERRNO | error, number, len(conditions), packed)
        if result < 0:
            raise OSError(-result, f"{call} can't be denied: {os.strerror(-result)}")

    def load(self) -> None:
        """Have them refused from now on."""
        if result := self._library.seccomp_load(self._rules):
            raise OSError(-result, f"system calls can't be denied: {os.strerror(-result)}")


def deny_calls() -> None:
    """Have the kernel refuse what has nothing to do with files. Raises OSError."""
    rules = Seccomp()
    deny = rules.deny
    for call in _DENIED.split():
        deny(call)
    deny(_OPEN_TREE_ATTR)
    deny("clone3", error=errno.ENOSYS)  # its flags can't be seen: clone is used instead
    for flag in _NEW_NAMESPACES:
        deny("clone", (0, _MASKED_EQUAL, flag, flag))
    for request in _HOLD_FILE_SYSTEM:
        deny("ioctl", (1, _MASKED_EQUAL, 0xFFFFFFFF, request))
    deny("prlimit64", (0, _NOT_EQUAL, 0, 0))  # 0: its own
    for argument in (0, 1):
        deny("setpriority", (argument, _NOT_EQUAL, 0, 0))
    for call in ("kill", "tgkill", "tkill"):  # a program may end itself, and rsync ends its other half
        signal_at = 2 if call == "tgkill" else 1
        deny(call, (0, _NOT_EQUAL, os.getpid(), 0), (signal_at, _NOT_EQUAL, _SIGUSR2, 0))
    rules.load()


def be_patient() -> None:
    """Let everybody else have the processor first, and be the first to go when memory is short. Raises OSError."""
    os.nice(10)
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write("800")


def run(words: "list[str]") -> int:
    """Become `[--patient] -r <path to read> … -w <path to write> … -l <live tree> … -- <program> <argument> …`. Return 125 if that can't be."""
    split = words.index("--")
    given, command = words[:split], words[split + 1 :]
    patient = given[:1] == ["--patient"]
    given = given[patient:]
    pairs = list(zip(given[::2], given[1::2], strict=True))
    try:
        if patient:
            be_patient()
        if any(word.endswith(_READERS) for word in command):
            resource.setrlimit(resource.RLIMIT_DATA, (_READER_BYTES_MAX, _READER_BYTES_MAX))
        confine(*([path for flag, path in pairs if flag == wanted] for wanted in ("-r", "-w", "-l")))
        touch_only_files()
        if not pairs:
            give_up_power()
        os.execv(command[0], command)  # noqa: S606
    except OSError as error:
        sys.stderr.write(f"{command[0]} can't be confined: {error.strerror or error}\n")
    return 125


def main() -> None:
    """Be what `run` is told by the command line."""
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
