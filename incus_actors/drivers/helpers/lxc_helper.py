"""Starts containers and runs commands inside them through liblxc, then ends (docs/design.md D14).

Owns the processes in which liblxc may fork. Executed by drivers/lxc/driver.py; must stay small (each container's monitor is a fork of it; starts and
commands come from one that forks for each) and must never keep running once the daemon's end of the socket is closed.
"""

# ruff: noqa: S606
# No pathlib, socket, signal: they import enum and collections, which doubles the start-up time.

import _signal  # type: ignore[import-not-found]
import errno
import os
import sys

sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
from conversation import import_nothing, receive, send  # type: ignore[import-not-found]
from exec_streams import Streams  # type: ignore[import-not-found]

Fields = list[tuple[str, str]]

SIGKILL = 9
PR_SET_DUMPABLE = 4
PR_SET_SECCOMP, _MODE_FILTER = 22, 2
_KEYCTL = {"x86_64": 250, "i686": 288, "armv7l": 311, "ppc64le": 271, "s390x": 280}  #: the same number, 219, elsewhere
_KEYRING_ID, _JOIN_SESSION, _SESSION = 0, 1, -3
#: Without it liblxc silently loads no policy where there is a filter already: ours, or one that the daemon runs under.
_NESTING = "lxc.seccomp.allow_nesting"
_RLIMIT_LOCKS = 10  #: the only one without a name in Python


def all_of(fields: Fields, key: str) -> list[str]:
    """Return every value of a repeated key."""
    return [value for name, value in fields if name == key]


def configure(container: object, items: list[str]) -> str:
    """Give a container exactly these lines; return the one that liblxc refuses, "" if none.

    Newer ones set `lxc.environment` for hooks too, which run as root on the host: LD_PRELOAD would be a way out. Those know a
    key for the instance alone; older ones don't, and never set it for hooks.
    """
    apart = container.set_config_item("lxc.environment.runtime", "container=lxc")  # type: ignore[attr-defined]
    container.clear_config()  # type: ignore[attr-defined]
    for item in items:
        key, _, value = item.partition("=")
        inside = "lxc.environment.runtime" if apart and key == "lxc.environment" else key
        if not container.set_config_item(inside, value):  # type: ignore[attr-defined]
            return f"{key} = {value}"
    return ""


def device_hook(control: int, path: str, nics: list[str]) -> str:
    """Return the hook that gives a container `nics` ("link name") and the disks that `path` names, if any. All it does is to wake a fork of ours, which has loaded mount_helper.py meanwhile: to
    start Python then would be a quarter of a start."""
    (asked, ask), (answer, answering) = os.pipe(), os.pipe()
    if os.fork() == 0:
        try:
            for descriptor in (control, ask, answer):
                os.close(descriptor)
            import mount_helper  # type: ignore[import-not-found]

            if nics:
                from networks.network_start import move_in  # type: ignore[import-not-found]

            pid = os.read(asked, 32).decode().strip()
            for nic in nics:
                move_in(*nic.split(" ", 1), int(pid))
            if pid and (not path or mount_helper.hook(path, pid)):
                os.write(answering, b"\n")
        finally:
            os._exit(0)  # without an answer the hook fails
    os.close(asked)
    os.close(answering)
    ours = f"/proc/{os.getpid()}/fd"
    return f"/bin/sh -c 'echo $LXC_PID >{ours}/{ask} && read -r done <{ours}/{answer}'"


def start(control: int, module: object, fields: Fields) -> None:
    """Start a container with a monitor of liblxc as its parent; answer with the pid of init."""
    one = dict(fields)
    container = module.Container(one["name"], one["path"])  # type: ignore[attr-defined]
    disks, nics = one.get("disks", ""), all_of(fields, "nic")
    hooks = [f"lxc.hook.start-host={device_hook(control, disks, nics)}"] if disks or nics else []
    if refused := configure(container, [*all_of(fields, "config"), f"{_NESTING}=1", *hooks]):
        send(control, error=f"liblxc refused {refused}")
        return
    # Where it finds newuidmap, liblxc starts it four times, each with a shell. Root may write id maps itself, and what the host has
    # given to root is checked before (drivers/idmap.py).
    os.environ.pop("PATH", None)
    if not container.start(useinit=False, daemonize=True, close_fds=True) or container.init_pid <= 0:
        send(control, error=f"Failed to run: start {one['name']}")
        return
    send(control, pid=str(container.init_pid))


def libc(function: str, *arguments: "int | bytes") -> int:
    """Return what a function of the C library returns."""
    import _ctypes  # a tenth of what ctypes takes

    return _ctypes.call_function(_ctypes.dlsym(_ctypes.dlopen(None, 0), function), arguments)  # type: ignore[arg-type,no-any-return]


def hide() -> None:
    """Let no instance trace us, nor our children before they exec. One of those enters it with the host's root as its user, and takes that of
    the instance's root then: whoever traced it meanwhile had it open what is the host's. Raises OSError."""
    if libc("prctl", PR_SET_DUMPABLE, 0, 0, 0, 0) != 0:
        raise OSError(errno.EPERM, "Failed to keep others from tracing a command")
    leave_keys()


def load_filter(program: bytes) -> None:
    """Have a seccomp filter hold for us and all that we start. Raises OSError."""
    import _ctypes
    import _struct

    pointer = type("c_char_p", (_ctypes._SimpleCData,), {"_type_": "z"})(program)  # noqa: SLF001
    described = _struct.pack("H0P", len(program) // 8) + bytes(pointer)  # struct sock_fprog
    if libc("prctl", PR_SET_SECCOMP, _MODE_FILTER, described, 0, 0) != 0:
        raise OSError(errno.EPERM, "Failed to load a filter of system calls")


def leave_keys() -> None:
    """Have an empty keyring for this session. Commands would have the daemon's: the keys of who started it, and those that commands in other
    instances keep there. Raises OSError."""

    def keyctl(*arguments: int) -> int:
        return libc("syscall", _KEYCTL.get(os.uname().machine, 219), *arguments)

    if keyctl(_JOIN_SESSION, 0) < 0 and keyctl(_KEYRING_ID, _SESSION, 0) >= 0:  # else this kernel has no keys
        raise OSError(errno.EPERM, "Failed to keep the host's keys from a command")


def execute(control: int, module: object, fields: Fields) -> None:
    """Run one command inside, and copy between its stdio and ours. Pass on signals, answer with its exit status."""
    hide()
    one = dict(fields)
    streams = Streams(one)
    container = module.Container(one["name"], one["path"])  # type: ignore[attr-defined]
    if not container.set_config_item(_NESTING, "1"):
        send(control, error=f"liblxc refused {_NESTING}")
        return
    failed, failing = os.pipe()  # closed by a successful exec, else tells the errno
    limits = all_of(fields, "limit")
    go, ready = os.pipe()  # a byte comes once its limits hold

    def inside(argv: tuple[str, ...]) -> int:
        import_nothing()  # the instance's rules can make any call fail
        os.close(ready)
        if not os.read(go, 1):  # we were killed before
            return 127
        return become(argv, ["container=lxc", *all_of(fields, "env")], one, (streams, failing))

    pid = container.attach(
        inside,
        tuple(all_of(fields, "argv")),
        env_policy=module.LXC_ATTACH_CLEAR_ENV,  # type: ignore[attr-defined]
        initial_cwd="/",
        uid=int(one["uid"]),
        gid=int(one["gid"]),
    )
    os.close(failing)
    if pid <= 0:
        send(control, error="Failed to attach to the instance")
        return
    try:
        limit(pid, limits, one.get("oom_score", ""))
        # The kernel charges a pipe's pages to who writes them, and the command can keep any number (splice)
        if "group" in one:
            with open(one["group"], "wb", 0) as group:  # noqa: PTH123
                group.write(b"0")
    except ProcessLookupError:  # it has been killed
        pass
    except (OSError, ValueError, OverflowError) as error:
        os.kill(pid, SIGKILL)
        send(control, error=f"Failed to set the limits of a command: {error}")
        return
    os.write(ready, b"1")
    os.close(ready)
    supervise(control, pid, failed, streams)


def limit(pid: int, limits: list[str], oom_score: str) -> None:
    """Give a process the limits ("nofile=100:200") and the oom_score_adj that all of its instance have. Raises OSError, ValueError."""
    if oom_score:
        with open(f"/proc/{pid}/oom_score_adj", "wb", 0) as file:  # noqa: PTH123
            file.write(oom_score.encode())
    if not limits:
        return
    import resource  # on the host, and only for who has some

    for one in limits:
        name, _, value = one.partition("=")
        soft, _, hard = value.partition(":")
        numbers = [resource.RLIM_INFINITY if text == "unlimited" else int(text) for text in (soft, hard or soft)]
        which = getattr(resource, f"RLIMIT_{name.upper()}", _RLIMIT_LOCKS)
        resource.prlimit(pid, which, (numbers[0], numbers[1]))


def permit(control: int, module: object, fields: Fields) -> None:
    """Change what devices a running container may use, where its group has no file for that (cgroup2)."""
    one = dict(fields)
    container = module.Container(one["name"], one["path"])  # type: ignore[attr-defined]
    name, _, rule = one["item"].partition("=")
    if not container.set_cgroup_item(name, rule):
        send(control, error=f"liblxc refused {name} {rule}")
        return
    send(control, done="1")


def check(control: int, module: object, fields: Fields) -> None:
    """Tell which line of a configuration liblxc would refuse, "" if none; nothing is started or saved."""
    one = dict(fields)
    container = module.Container(one["name"], one["path"])  # type: ignore[attr-defined]
    send(control, refused=configure(container, all_of(fields, "config")))


def console(control: int, module: object, fields: Fields) -> None:
    """Copy between the container's console and our stdio, and keep it taken until the daemon lets go."""
    one = dict(fields)
    container = module.Container(one["name"], one["path"])  # type: ignore[attr-defined]
    streams = Streams({**one, "interactive": "0"})
    try:
        streams.attached(container.console_getfd(0))
    except (ValueError, OSError):
        send(control, error="Failed to attach to the console")
        return
    send(control, pid="0")
    while streams.wait(control) and (asked := dict(receive(control))):
        if "width" in asked:
            streams.resize(asked)


def become(argv: tuple[str, ...], environment: list[str], one: dict[str, str], given: tuple[Streams, int]) -> int:
    """In the new process, already inside: take the streams, change directory, exec. Returns on failure."""
    import_nothing()
    streams, failing = given
    try:
        os.setsid()
        streams.taken()
        for number in range(1, _signal.NSIG):
            if _signal.getsignal(number) == _signal.SIG_IGN:  # Python ignores SIGPIPE; what it starts must not
                _signal.signal(number, _signal.SIG_DFL)
        go_to(one["cwd"], one.get("root", "/"))
        run(argv, dict(item.partition("=")[::2] for item in environment))
    except OSError as error:
        os.write(failing, str(error.errno or errno.EIO).encode())
    return 127


def go_to(directory: str, root: str) -> None:
    """Change the directory; a command whose directory isn't there runs in the instance's root, as in Incus."""
    try:
        os.chdir(directory)
    except OSError:
        os.chdir(root)


def run(argv: tuple[str, ...], environment: dict[str, str]) -> None:
    """Exec as execvpe does, without its lazy import. Raises the OSError that tells most."""
    if "/" in argv[0]:
        os.execve(argv[0], argv, environment)
    best = FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    for directory in environment.get("PATH", "/usr/bin:/bin").split(":"):
        try:
            os.execve(f"{directory or '.'}/{argv[0]}", argv, environment)
        except (FileNotFoundError, NotADirectoryError):
            continue
        except PermissionError as error:
            best = error  # type: ignore[assignment]
    raise best


def supervise(control: int, pid: int, failed: int, streams: Streams) -> None:
    """Copy until the process has ended; the daemon's end of file means that nobody listens any more: kill it."""
    if failed not in streams.wait(failed, control):
        # It can't begin: its files are where nobody answers. It must not do so later
        os.kill(pid, SIGKILL)
        return
    reason = os.read(failed, 16)
    if reason:
        os.waitpid(pid, 0)
        number = int(reason)
        missing = number in (errno.ENOENT, errno.ENOTDIR)
        text, code = ("Command not found", "127") if missing else ("Command not executable", "126")
        send(control, failure=text, code=code, errno=os.strerror(number))
        return
    streams.opened()
    send(control, pid=str(pid))
    pidfd = os.pidfd_open(pid)
    others = [pidfd, control]
    while pidfd not in streams.wait(*others):
        asked = dict(receive(control))
        if "width" in asked:
            streams.resize(asked)
            continue
        if not asked:
            others.remove(control)
        _signal.pidfd_send_signal(pidfd, int(asked.get("signal", "0")) if asked else SIGKILL)
    _, status = os.waitpid(pid, 0)
    if control in others:
        streams.finish(control)
    result = os.waitstatus_to_exitcode(status)
    send(control, exit=str(result if result >= 0 else 128 - result))


def forked(orders: int) -> int:
    """Fork whenever this socket brings descriptors: a control socket, and stdio. Return the former in each new process, and never here."""
    import _ctypes  # noqa: F401  # each needs it: see libc
    import _socket

    with open("/proc/self/comm", "wb", 0) as name:  # noqa: PTH123
        name.write(b"lxc_helper")  # else it is the number of a descriptor (drivers/forks.py)
    _signal.signal(_signal.SIGCHLD, _signal.SIG_IGN)  # the daemon hears of their end, and nobody else
    mailbox = _socket.socket(fileno=orders)
    while True:
        _, messages, _, _ = mailbox.recvmsg(1, 64, _socket.MSG_CMSG_CLOEXEC)
        if not messages:
            os._exit(0)
        control, *stdio = memoryview(messages[0][2]).cast("i")
        if os.fork() == 0:
            break
        for descriptor in (control, *stdio):
            os.close(descriptor)
    mailbox.close()
    _signal.signal(_signal.SIGCHLD, _signal.SIG_DFL)
    os.setsid()
    for number, descriptor in enumerate(stdio):
        os.dup2(descriptor, number)
        os.close(descriptor)
    me, line = os.pidfd_open(os.getpid()), _socket.socket(fileno=control)
    line.sendmsg(
        [os.getpid().to_bytes(4, "little")], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, me.to_bytes(4, "little"))]
    )
    os.close(me)
    return line.detach()


def main() -> None:
    """Run `<command> <directory of _lxc> <socket>`. What "forks" makes runs a command, unless its field `do` says otherwise."""
    command, directory, number = sys.argv[1:4]
    sys.path.insert(0, directory)
    import _lxc  # type: ignore[import-not-found]

    if command == "version":
        sys.stdout.write(_lxc.get_version())
        return
    control = int(number)
    os.set_inheritable(control, False)
    if command == "forks":
        command, control = "exec", forked(control)
    fields = receive(control)
    if not fields:
        return
    if program := dict(fields).get("filter"):
        load_filter(bytes.fromhex(program))
    commands = {"start": start, "exec": execute, "permit": permit, "console": console, "check": check}
    commands[dict(fields).get("do", command)](control, _lxc, fields)
    os._exit(0)  # no time for the interpreter's farewell: the daemon waits for our end


if __name__ == "__main__":
    main()
