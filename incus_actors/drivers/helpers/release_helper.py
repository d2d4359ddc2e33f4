"""Ends instances that keep locks of the kernel which are everybody's.

Root of a container can have the kernel write an answer about interfaces into memory that a file system of its own never delivers: until it
does nobody on this machine can change an interface, nor look at any. With the list of a directory nobody moves files (actors/storage/kept_files.py).
Executed by drivers/networks/network_helper.py when somebody has waited for long. Must never end a process that isn't in an instance, nor wait for one: each look has a thread, as a guest may hold what is looked at.
"""

# No pathlib: helpers must start fast.

import contextlib
import functools
import os
import re
import signal
import sys
import threading
import time

sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
from conversation import receive, send_fields  # type: ignore[import-not-found]

LOOK_S = 1.0
LONG_S = 4.0  #: for one page of memory
#: Where a thread sleeps that waits for a page of its memory.
_WAITS = re.compile(r"fault|folio|page|fuse|request_wait")
#: The group of an instance, and its name: others have programs in containers, too.
_GROUP = re.compile(r"/incus-actors-[^/\n]+/(?:p-[^/\n]+/)?(?:g-[^/\n]+/)?c-([^/\n]+)")
#: It does so within one of the calls that have the lock meanwhile, or has a ring of the kernel's make one.
#: From Linux 6.15 on who lists /sys keeps everybody from making anything there.
_HOLDS = re.compile(
    r"handle_mm_fault.*(_sys_(ioctl|getsockopt|setsockopt)|\bio_uring_cmd|\bkernfs_fop_readdir)\b", re.DOTALL
)
_CALLS = re.compile(
    r"handle_mm_fault.*(_sys_\w+|\bio_wq_submit_work)\b", re.DOTALL
)  #: all others may have locks of files


def read(path: str) -> str:
    """Return what a file of /proc says, "" if the process has gone."""
    with contextlib.suppress(OSError), open(path) as file:  # noqa: PTH123
        return file.read()
    return ""


def numbers_of(pid: int) -> list[int]:
    """Return the numbers that a process has, from our view inwards: one, if it is in no instance."""
    found = re.search(r"^NSpid:(.*)$", read(f"/proc/{pid}/status"), re.MULTILINE)
    return [int(word) for word in found[1].split()] if found else []


def waiting() -> list[tuple[int, str]]:
    """Return the threads in instances that wait for memory: process and directory."""
    found = []
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):  # noqa: PTH208
        if len(numbers_of(pid)) > 1:
            with contextlib.suppress(OSError):
                threads = [f"/proc/{pid}/task/{thread}" for thread in os.listdir(f"/proc/{pid}/task")]  # noqa: PTH208
                found += [(pid, thread) for thread in threads if _WAITS.search(read(f"{thread}/wchan"))]
    return found


def within(calls: "re.Pattern[str]") -> dict[tuple[int, str], str]:
    """Return the threads that wait for memory within one of these calls: process and directory → how often it has slept until now."""
    found = dict[tuple[int, str], str]()

    def look(pid: int, thread: str) -> None:
        slept = re.search(r"^voluntary_ctxt_switches:\s*(\d+)", read(f"{thread}/status"), re.MULTILINE)
        if calls.search(read(f"{thread}/stack")):
            found[pid, thread] = slept[1] if slept else ""

    looks = [threading.Thread(target=look, args=one, daemon=True) for one in waiting()]
    for one in looks:
        one.start()
    until = time.monotonic() + LOOK_S  # for all of them: a guest may hold many
    for one in looks:
        one.join(max(0.0, until - time.monotonic()))
    return dict(found)


def holders() -> set[int]:
    """Return the processes that have the lock of all interfaces, or one like it, while they wait."""
    return {pid for pid, _ in within(_HOLDS)}


def stubborn() -> set[int]:
    """Return the first processes of the instances that have it, and still do a moment later: whoever only waits for a page from a busy disk
    has gone on by then."""
    before = {init_of(pid) for pid in holders()} - {0}
    if before:
        time.sleep(LOOK_S)
        before &= {init_of(pid) for pid in holders()}
    return before


def asleep() -> set[int]:
    """Return the first processes of the instances in which a call waits for one and the same page all the time: no disk is so busy. But one
    that stands still has everybody wait who begins a program."""
    before, disks = within(_CALLS), at_work()
    if before:
        time.sleep(LONG_S)
    now = within(_CALLS) if before else {}
    if disks & at_work():
        return set()
    return {init_of(pid) for (pid, thread), slept in before.items() if now.get((pid, thread)) == slept} - {0}


def at_work() -> set[tuple[str, ...]]:
    """Return the disks that have something to do, each with how much it has done until now: reads, and writes. What waits for the limit of a group
    isn't theirs yet."""
    rows = (line.split() for line in read("/proc/diskstats").splitlines())
    return {(row[2], row[3], row[7]) for row in rows if row[11] != "0"}


def init_of(pid: int) -> int:
    """Return the first process of the instance that a process is in, 0 if it has gone."""
    while len(numbers := numbers_of(pid)) > 2:  # of an instance within that one
        above = re.search(r"^PPid:\s*(\d+)$", read(f"/proc/{pid}/status"), re.MULTILINE)
        pid = int(above[1]) if above else 0
    if len(numbers) != 2:
        return 0
    with contextlib.suppress(OSError):
        return first_in(os.stat(f"/proc/{pid}/ns/pid").st_ino)  # noqa: PTH116
    return 0


@functools.cache
def first_in(namespace: int) -> int:
    """Return the first process in a namespace, 0 if it has gone. Once for each: an instance may have a thousand processes that look as if they
    had the lock."""
    for other in map(int, filter(str.isdecimal, os.listdir("/proc"))):  # noqa: PTH208
        with contextlib.suppress(OSError):
            if numbers_of(other)[1:] == [1] and os.stat(f"/proc/{other}/ns/pid").st_ino == namespace:  # noqa: PTH116
                return other
    return 0


def name_of(init: int) -> str:
    """Return which instance a first process is of, "" if it is in none. Where the kernel has no words for a group, as its path is too long, only
    an instance can have made that."""
    groups = read(f"/proc/{init}/cgroup")
    found = _GROUP.search(groups)
    return f"instance {found[1]}" if found else "" if groups else f"process {init}"


def main() -> None:
    """Run `<socket>`: answer with those that were ended, the number of each one's init and what it is called."""
    control = int(sys.argv[1])
    os.set_inheritable(control, False)
    what = dict(receive(control)).get("what")
    if what is None:  # the daemon has ended
        return
    ended = [("done", "")]
    for init in stubborn() if what == "interfaces" else asleep():
        name = name_of(init)
        if name:
            with contextlib.suppress(ProcessLookupError):
                os.kill(init, signal.SIGKILL)
                ended.append((str(init), name))
    send_fields(control, ended)
    os._exit(0)  # a look may still wait


if __name__ == "__main__":
    main()
