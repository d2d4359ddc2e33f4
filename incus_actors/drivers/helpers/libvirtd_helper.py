"""Becomes a libvirtd of our own, beside that of the machine's administrator.

Owns a mount namespace in which libvirtd's fixed places are directories of ours, and the user that it looks up is there.
Executed by drivers/qemu/hypervisor.py; must never change what others see, nor hold mounts of the host that are gone.
"""

# ruff: noqa: PTH103, PTH118, PTH120, PTH123
# plain os calls: no pathlib, helpers must start fast

import ctypes
import os
import sys
import uuid

sys.path.insert(0, os.path.dirname(__file__))
import lxc_helper  # type: ignore[import-not-found]

_CLONE_NEWNS = 0x00020000
_MS_BIND, _MS_REC, _MS_SLAVE = 4096, 16384, 1 << 19
_libc = ctypes.CDLL(None, use_errno=True)

#: Files, control groups and namespaces are the daemon's business. QEMU begins as root, opens what it is given, and becomes a user of
#: its own before the machine runs (`-runas` in drivers/qemu/domain.py), for which it needs its capabilities and a filter that lets it.
_QEMU = """stdio_handler = "file"
security_driver = "none"
user = "root"
group = "root"
dynamic_ownership = 0
remember_owner = 0
namespaces = []
cgroup_controllers = []
clear_emulator_capabilities = 0
seccomp_sandbox = 0
"""
_DAEMON = """auth_unix_rw = "none"
unix_sock_rw_perms = "0600"
host_uuid = "{}"
max_workers = 1024
max_client_requests = 1024
"""
#: Looked up by libvirt when it starts, though no machine runs as that.
_USER = "libvirt-qemu"


def checked(result: int, what: str) -> None:
    """Raise OSError if a system call has failed."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def bind(source: str, target: str) -> None:
    """Show `source` at `target`. Raises OSError."""
    checked(_libc.mount(os.fsencode(source), os.fsencode(target), b"", _MS_BIND, b""), f"mount {target}")


def write(path: str, text: str) -> str:
    """Write a file of ours; return its path."""
    with open(path, "w", encoding="utf-8") as file:
        file.write(text)
    return path


def with_user(table: str, entry: str, home: str) -> None:
    """Add the user, or its group, for libvirtd alone, unless the machine has it."""
    with open(table, encoding="utf-8", errors="surrogateescape") as file:
        text = file.read()
    if not any(line.startswith(f"{_USER}:") for line in text.splitlines()):
        copy = os.path.join(home, os.path.basename(table))  # noqa: PTH119
        with open(copy, "w", encoding="utf-8", errors="surrogateescape") as file:
            file.write(f"{text.rstrip()}\n{entry}\n")
        bind(copy, table)


def main() -> None:
    """Run `<directory for sockets> <directory for files>`."""
    lxc_helper.leave_keys()  # what machines run in has libvirtd's
    run, files = sys.argv[1:3]
    places = {
        "/run/libvirt": run,
        "/var/lib/libvirt": f"{files}/lib",
        "/var/cache/libvirt": f"{files}/cache",
        "/var/log/libvirt": f"{files}/log",
        "/etc/libvirt": f"{files}/etc",
    }
    for place, ours in places.items():
        os.makedirs(place, exist_ok=True)
        os.makedirs(ours, mode=0o700, exist_ok=True)
    os.makedirs("/run/lock", exist_ok=True)  # consoles are locked there
    write(f"{files}/etc/qemu.conf", _QEMU)
    write(f"{files}/etc/libvirtd.conf", _DAEMON.format(uuid.uuid4()))
    checked(_libc.unshare(_CLONE_NEWNS), "unshare the mount namespace")
    checked(_libc.mount(b"none", b"/", b"", _MS_REC | _MS_SLAVE, b""), "follow the host's mounts")
    with_user("/etc/passwd", f"{_USER}:x:64055:64055::/nonexistent:/usr/sbin/nologin", files)
    with_user("/etc/group", f"{_USER}:x:64055:", files)
    for place, ours in places.items():
        bind(ours, place)
    program = next((path for path in ("/usr/sbin/libvirtd", "/usr/bin/libvirtd") if os.path.exists(path)), "libvirtd")  # noqa: PTH110
    os.execv(program, [program, "--pid-file", f"{run}/libvirtd.pid"])  # noqa: S606


if __name__ == "__main__":
    main()
