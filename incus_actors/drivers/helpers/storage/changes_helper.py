"""Finds what has changed in a tree of files since it was looked through last, and has a program write that down.

Owns the listing `seen` in a directory for notes: of each file its kind, number and time of change, which nobody can set back. Answers with
the paths that are gone (behind their length in 8 bytes), then comes the program's output. Executed confined by
drivers/storage/dir_generations.py; must never follow a link, nor wait at a pipe that a tenant has made.
"""

# ruff: noqa: PTH105, PTH123
# plain os calls: no pathlib, helpers must start fast, and this one while an instance stands still

import contextlib
import ctypes
import os
import resource
import stat
import sys
from collections.abc import Iterable, Sequence

SEEN = "seen"
TOO_MUCH = 3  #: exit code: more has changed than may be written down now
FAILED = 2
#: Of a tenant's tree, before it is in memory twice. Directories within each other cost the square of their number.
LISTING_BYTES_MAX = 256 << 20
_SIGXFSZ = 25  # the module `signal` takes 5 ms
_GONE = (
    b": No such file or directory",
    b": Not a directory",
    b": Too many levels of symbolic links",
    b": File removed before we read it",
    b": Cannot readlink: Invalid argument",
)
_WRITE_AND_WAIT = 7  #: SYNC_FILE_RANGE_WAIT_BEFORE | WRITE | WAIT_AFTER
_libc = ctypes.CDLL(None, use_errno=True)

Listing = dict[bytes, bytes]


def run(argv: Sequence[str], stdin: int, stdout: int, stderr: int = 2) -> int:
    """Run a program to its end; return its exit code, negative for a signal."""
    places = [(os.POSIX_SPAWN_DUP2, file, number) for number, file in enumerate((stdin, stdout, stderr))]
    child = os.posix_spawnp(argv[0], list(argv), os.environ, file_actions=places, setsigdef=[_SIGXFSZ])
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def memory(data: bytes = b"") -> int:
    """Return a file without a name that holds these bytes."""
    file = os.memfd_create("list")
    with open(file, "wb", closefd=False) as writer:
        writer.write(data)
    os.lseek(file, 0, os.SEEK_SET)
    return file


def written(file: int) -> bytes:
    """Return what a program has written into such a file."""
    os.lseek(file, 0, os.SEEK_SET)
    with open(file, "rb") as reader:
        return reader.read()


def look(tree: str) -> tuple[Listing, int]:
    """Return path → what is different after any change, parents first; and the exit code of who has looked: 1 if something went meanwhile."""
    found, limits = memory(), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (LISTING_BYTES_MAX, limits[1]))
    try:
        code = run(["find", tree, "-xdev", "-mindepth", "1", "-printf", "%P\\0%y %i %C@\\0"], 0, found)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    if code == -_SIGXFSZ:
        os.write(2, b"The names of its files are too long, or too many")
    return ({} if code < 0 else parsed(written(found))), code


def parsed(data: bytes) -> Listing:
    """Return a listing as it was written down."""
    words = data.split(b"\0")
    return dict(zip(words[::2], words[1::2]))  # noqa: B905  # behind the last one there is an empty word


def compared(before: Listing, now: Listing) -> tuple[list[bytes], list[bytes]]:
    """Return the paths that have changed or come, with the directories that they are in, and those that must go first."""
    gone: list[bytes] = []
    for path, known in before.items():
        if now.get(path, b"")[:1] != known[:1] and not (gone and path.startswith(gone[-1] + b"/")):
            gone.append(path)
    changed = {path for path, known in now.items() if before.get(path) != known}
    changed |= {path.rpartition(b"/")[0] for path in (*changed, *gone)}
    return [path for path in now if path in changed], gone


def settle(tree: str, paths: Iterable[bytes], most: int) -> bool:
    """Have what was written to these files on its way to the disk: whoever has a file in its memory changes its time only with the first
    write after that. Return whether they hold more than `most` (0: as much as there is)."""
    top, size = os.open(tree, os.O_PATH | os.O_DIRECTORY), 0
    for path in paths:
        with contextlib.suppress(OSError):  # it has gone
            file = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=top)
            try:
                known = os.fstat(file)
                if stat.S_ISREG(known.st_mode):
                    size += known.st_blocks * 512
                    if 0 < most < size:
                        return True
                    _libc.sync_file_range(file, ctypes.c_int64(0), ctypes.c_int64(0), _WRITE_AND_WAIT)
            finally:
                os.close(file)
    return False


def vanished(complaints: Iterable[bytes]) -> tuple[set[bytes] | None, list[bytes]]:
    """Return the names ("./etc") that tar says went while it read them, None if it has quoted one, which could then be any; and its other
    complaints, without the line that sums up."""
    names, others = set(), []
    for line in complaints:
        said = line.partition(b"tar: ")[2]
        if said.startswith(b".") and said.endswith(_GONE):
            names.add(said.partition(b": ")[0])
        elif said != b"Exiting with failure status due to previous errors":
            others.append(line)
    return None if any(b"\\" in name for name in names) else names, others


def write_down(command: Sequence[str], paths: Sequence[bytes], *, runs: bool) -> tuple[int, list[bytes]]:
    """Have a program write these files down; return its exit code, and those that it may not have found. `runs`: that is no failure."""
    errors = memory()
    code = run(command, memory(b"".join(b"./%b\0" % path for path in paths)), 1, errors)
    said = written(errors).splitlines()
    if code < 0:  # it was ended: nobody knows what is missing
        return FAILED, []
    missed, others = vanished(said)
    os.write(2, b"\n".join(others if runs else said))
    fine = code == 1 or (runs and not others)  # 1: one has changed while it was read
    return 0 if fine else code, [path for path in paths if missed is None or b"./" + path in missed]


def note(notes: str, listing: Listing) -> None:
    """Write a listing down for the next time."""
    with open(f"{notes}/{SEEN}.new", "wb") as file:
        file.write(b"".join(b"%b\0%b\0" % entry for entry in listing.items()))
    os.replace(f"{notes}/{SEEN}.new", f"{notes}/{SEEN}")


def main() -> int:
    """Run `<tree> <directory for notes> <most bytes> -- <program that reads a list of names> …`; 0 for as many as there are, of an instance that
    runs meanwhile. Without a program: say only whether anything has changed."""
    tree, notes, most, command = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[5:]
    try:
        with open(f"{notes}/{SEEN}", "rb") as file:
            before = parsed(file.read())
    except FileNotFoundError:
        before = {}
    now, code = look(tree)
    if code == -_SIGXFSZ and before and not command:  # it was not so long when it was noted
        os.write(1, b"changed")
        return 0
    if code < 0 or code > (not most):
        return FAILED
    changed, gone = compared(before, now)
    if command and settle(tree, changed, most):
        return TOO_MUCH
    note(notes, now)
    if not command:
        os.write(1, b"changed" if changed or gone else b"")
        return 0
    away = b"\0".join(gone)
    with open(1, "wb", closefd=False) as answer:
        answer.write(len(away).to_bytes(8, "big") + away)
    code, missed = write_down(command, changed, runs=not most) if changed else (0, [])
    if missed:  # their directory may be back the next time, and they are as they were
        note(notes, now | {path: now[path][:1] for path in missed})
    return code


if __name__ == "__main__":
    sys.exit(main())
