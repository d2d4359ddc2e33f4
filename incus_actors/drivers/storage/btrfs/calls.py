"""What the kernel is asked about subvolumes of btrfs without a program in between: a moment of each costs microseconds, not 5 ms.

Owns the layout of the kernel's structures. Used by the driver, `in_thread`: each call lets others run meanwhile, and may
wait for the disk. Must never be called by the event loop.
"""

from __future__ import annotations

import array
import asyncio
import ctypes
import errno
import os
import struct
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

from msgspec import Struct

from incus_actors.drivers.base import DriverError

_threads = ThreadPoolExecutor(32, "btrfs")  #: of its own: who waits for a disk keeps no other work waiting
P = ParamSpec("P")
R = TypeVar("R")

_NEITHER, _WRITES, _READS, _DIRECTION = (
    (1, 4, 2, 29) if os.uname().machine.startswith(("ppc", "mips")) else (0, 1, 2, 30)
)
_READ_ONLY: Final = 2  #: in requests for a snapshot
_IS_READ_ONLY: Final = 1  #: in what is told of a subvolume
_SEND_ARGUMENTS: Final = struct.Struct("=qQQQQI28s")
_SEND_AS_IT_IS: Final = 0x8 | 0x10  #: the version of the stream is named, and compressed data stays so
_SNAPSHOT_ARGUMENTS: Final = struct.Struct("=qQQ32s4040s")
_DESTROY_ARGUMENTS: Final = struct.Struct("=q4088s")
_INFO: Final = struct.Struct("=Q256sQQQQ16s16s16sQQQQ16xQI4x")
_INFO_BYTES: Final = 504
_LIMIT_ARGUMENTS: Final = struct.Struct("=QQQQQQ")
_REFERENCED: Final = 1  #: what a limit is of
_NO_LIMIT: Final = (1 << 64) - 1

_SEARCH_ARGUMENTS: Final = struct.Struct("=7Q4I4Q3992s")
_FOUND: Final = struct.Struct("=QQQII")
#: Where the file system counts, and what it writes there of each subvolume.
_QUOTA_TREE, _STATUS, _COUNTED, _LIMITED = 8, 240, 242, 244
_RESCANS, _INCONSISTENT = 2, 4  #: in the status
_ROOT_TREE, _ROOT = 1, 132  #: where it writes down its subvolumes
_INNER, _OUTER, _INODE = 156, 144, 1  #: a subvolume in another one, and the way back; a file
_INNER_NAME: Final = 18  #: where the name of the first begins
_ROOT_ITEM: Final = struct.Struct("<208xQ31x16s16s16sQQ")
_HANDLE: Final = struct.Struct("=IiQQI")
_HANDLE_KIND: Final = 0x4D  #: a file and its subvolume
_TOP: Final = 256  #: the directory that a subvolume is
_DROPPED_TO: Final = 220  #: there: how far the removal of one has come
_LEVELS: Final = 8  #: no tree has so many

_libc = ctypes.CDLL(None, use_errno=True)
_libc.ioctl.argtypes = (ctypes.c_int, ctypes.c_ulong, ctypes.c_void_p)


def _number(direction: int, call: int, size: int) -> int:
    return direction << _DIRECTION | size << 16 | 0x94 << 8 | call


_SNAPSHOT: Final = _number(_WRITES, 23, _SNAPSHOT_ARGUMENTS.size)
DESTROY: Final = _number(_WRITES, 15, _DESTROY_ARGUMENTS.size)
SET_FLAGS: Final = _number(_WRITES, 26, 8)
_SEND: Final = _number(_WRITES, 38, _SEND_ARGUMENTS.size)
_ABOUT: Final = _number(_READS, 60, _INFO_BYTES)
_SEARCH: Final = _number(_WRITES | _READS, 17, _SEARCH_ARGUMENTS.size)
_RECEIVED_BYTES: Final = struct.calcsize("@16sQQ QI0Q QI0Q 17Q")
_SET_RECEIVED: Final = _number(_WRITES | _READS, 37, _RECEIVED_BYTES)
_WAY: Final = _number(_WRITES | _READS, 18, 4096)
_LIMIT: Final = _number(_READS, 43, _LIMIT_ARGUMENTS.size)
_RESCAN: Final = _number(_WRITES, 44, 64)
_SYNC: Final = _number(_NEITHER, 8, 0)
_FILE_SYSTEM: Final = _number(_READS, 31, 1024)


class Subvolume(Struct, frozen=True):
    """What the kernel knows of one. `parent_uuid`: what it is a snapshot of; `received_uuid`: what it came as from another machine,
    "" if it didn't, or not whole; `changed`, `made`: the transactions of the last change and of its beginning, which was `made_s` seconds
    after 1970."""

    id: int
    read_only: bool
    uuid: str
    parent_uuid: str
    received_uuid: str
    changed: int
    made: int
    made_s: float


async def in_thread(work: Callable[P, R], *given: P.args, **named: P.kwargs) -> R:
    """Do what may wait for the disk. Raises DriverError."""
    try:
        return await asyncio.get_running_loop().run_in_executor(_threads, partial(work, *given, **named))
    except OSError as error:
        raise DriverError(f"btrfs: {error}") from error


def _call(descriptor: int, number: int, data: bytes, size: int, what: Path) -> bytes:
    buffer = ctypes.create_string_buffer(data, size)
    while _libc.ioctl(descriptor, number, buffer) < 0:
        error = ctypes.get_errno()
        if error != errno.EINTR:
            raise OSError(error, os.strerror(error), str(what))
    return buffer.raw


def about(path: Path) -> Subvolume:
    """Return what is known of the subvolume that a path is in. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        found = _INFO.unpack_from(_call(descriptor, _ABOUT, b"", _INFO_BYTES, path))
    finally:
        os.close(descriptor)
    uuids = [value.hex() if any(value) else "" for value in found[6:9]]
    return Subvolume(
        found[0],
        bool(found[5] & _IS_READ_ONLY),
        uuids[0],
        uuids[1],
        uuids[2],
        found[9],
        found[10],
        found[13] + found[14] / 1e9,
    )


@contextmanager
def opened(path: Path) -> Iterator[int]:
    """Give a descriptor of a directory of ours. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def snapshot(source: Path, target: Path, *, writable: bool = False) -> None:
    """Keep a subvolume as it is now, read-only unless it is to be `writable`, without those inside it. It is on the disk when this returns.
    Raises OSError."""
    with opened(source) as subvolume:
        parent = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            snapshot_at(subvolume, parent, target, writable=writable)
        finally:
            os.close(parent)


def snapshot_at(subvolume: int, parent: int, target: Path, *, writable: bool = False) -> None:
    """Do the same by descriptors; of `target` only the name counts. Raises OSError."""
    data = _SNAPSHOT_ARGUMENTS.pack(subvolume, 0, 0 if writable else _READ_ONLY, b"", os.fsencode(target.name))
    _call(parent, _SNAPSHOT, data, _SNAPSHOT_ARGUMENTS.size, target)


def set_read_only(subvolume: int, what: Path, *, read_only: bool = True) -> None:
    """Let nobody write to a subvolume, or again. Raises OSError."""
    _call(subvolume, SET_FLAGS, struct.pack("=Q", _READ_ONLY if read_only else 0), 8, what)


def seal(path: Path) -> None:
    """Make a subvolume read-only, as if it had been received from itself: `btrfs receive` takes shared data from no others, and it may come
    back here. Raises OSError."""
    known = about(path)
    with opened(path) as subvolume:
        data = struct.pack("=16sQ", bytes.fromhex(known.uuid), known.changed)
        _call(subvolume, _SET_RECEIVED, data, _RECEIVED_BYTES, path)
        set_read_only(subvolume, path)


class Inner(Struct, frozen=True):
    """A subvolume in the one with the id `outer`: it has this `name` in the `directory` with that number there."""

    id: int
    outer: int
    directory: int
    name: bytes


def inside(path: Path, most: int) -> list[Inner]:
    """Return the subvolumes in one, however deep, each after the one that it is in; `most` of them at most. No directory is read: an instance
    could hold it. Raises OSError."""
    found, outers = list[Inner](), [about(path).id]
    with opened(path) as descriptor:
        for outer in outers:
            inner = 0
            while len(found) < most and (
                one := _first(descriptor, (_ROOT_TREE, outer, outer, inner + 1, _NO_LIMIT), _INNER, path)
            ):
                inner, item = one
                found.append(Inner(inner, outer, struct.unpack_from("<Q", item)[0], item[_INNER_NAME:]))
                outers.append(inner)
    return found


def written(root: Path, number: int) -> Subvolume | None:
    """Return what the last commit has written of a subvolume, but for `made_s`; None if it is gone. Raises OSError."""
    with opened(root) as descriptor:
        where = (_ROOT_TREE, number, number, 0, _NO_LIMIT)
        item = _item(descriptor, where, _OUTER, root) and _item(descriptor, where, _ROOT, root)
    if not item:
        return None
    flags, *uuids, changed, made = _ROOT_ITEM.unpack_from(item)
    own, parent, received = (value.hex() if any(value) else "" for value in uuids)
    return Subvolume(number, bool(flags & _IS_READ_ONLY), own, parent, received, changed, made, 0.0)


def family(root: Path, number: int) -> int:
    """Return the transaction in which the top directory of a subvolume was made, which its snapshots inherit. Raises OSError."""
    with opened(root) as descriptor:
        item = _item(descriptor, (number, _TOP, _TOP, 0, 0), _INODE, root)
    if not item:
        raise OSError(errno.ESTALE, "a subvolume is gone", str(root))
    return int(struct.unpack_from("<Q", item)[0])


def open_by_id(root: Path, number: int) -> int:
    """Return a descriptor of a subvolume, whatever its path is by now. May wait for whoever holds a directory above it. Raises OSError."""
    handle = _HANDLE.pack(_HANDLE.size - 8, _HANDLE_KIND, _TOP, number, family(root, number) & 0xFFFFFFFF)
    with opened(root) as descriptor:
        found = int(_libc.open_by_handle_at(descriptor, handle, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
    if found < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error), f"subvolume {number}")
    return found


def way_to(subvolume: Path, directory: int) -> bytes:
    """Return the path of the directory with this number in a subvolume, with "/" at its end; b"" for the top. Raises OSError."""
    if directory == _TOP:
        return b""
    with opened(subvolume) as descriptor:
        return _call(descriptor, _WAY, struct.pack("=QQ", 0, directory), 4096, subvolume)[16:].partition(b"\0")[0]


def destroy(path: Path) -> None:
    """Remove a subvolume; the kernel frees its room later. Raises OSError."""
    parent = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        data = _DESTROY_ARGUMENTS.pack(0, os.fsencode(path.name))
        _call(parent, DESTROY, data, _DESTROY_ARGUMENTS.size, path)
    finally:
        os.close(parent)


def processor() -> int:
    """Return the number of the one on which this thread runs."""
    return int(_libc.sched_getcpu())


@cache
def _sends_compressed() -> bool:
    """Whether the kernel can send compressed files as they are (Linux 6.0): written out, they would take many times what a quota has counted."""
    known = Path("/sys/fs/btrfs/features/send_stream_version")
    return known.exists() and int(known.read_text()) >= 2


def send(path: Path, before: int, output: int, shared: Sequence[int] = ()) -> None:
    """Write a read-only subvolume to the descriptor `output`: its difference to the subvolume with the id `before`, 0: all of it. Data
    that it has in common with the subvolumes `shared` is only named.

    Returns when all is written. Raises OSError, BrokenPipeError when nobody reads any more.
    """
    flags, version = (_SEND_AS_IT_IS, 2) if _sends_compressed() else (0, 0)
    numbers = array.array("Q", shared)
    subvolume = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        _call(
            subvolume,
            _SEND,
            _SEND_ARGUMENTS.pack(output, len(numbers), numbers.buffer_info()[0], before, flags, version, b""),
            _SEND_ARGUMENTS.size,
            path,
        )
    finally:
        os.close(subvolume)


def limit(root: Path, subvolume: Path, size: int) -> None:
    """Let a subvolume refer to `size` bytes at most, 0: to any number. Raises OSError.

    The file system is asked by its `root`: a subvolume that is over its limit refuses even to have that raised.
    """
    _limit(root, about(subvolume).id, size, subvolume)


def stop_growth(root: Path, number: int) -> None:
    """Let a deleted subvolume take no more bytes from whoever still has a file of it open. Raises OSError."""
    with suppress(FileNotFoundError):  # it is freed, and its group with it
        if referenced(root, number) is not None:
            _limit(root, number, 1, root)


def referenced(root: Path, number: int) -> int | None:
    """Return the bytes that a subvolume refers to, also a deleted one; None if they aren't counted. Raises OSError."""
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        found = _quota(descriptor, _COUNTED, number, root)
    finally:
        os.close(descriptor)
    return int(struct.unpack_from("<2Q", found)[1]) if found else None


def _limit(root: Path, number: int, size: int, what: Path) -> None:
    data = _LIMIT_ARGUMENTS.pack(number, _REFERENCED, size or _NO_LIMIT, 0, 0, 0)
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        _call(descriptor, _LIMIT, data, _LIMIT_ARGUMENTS.size, what)
    finally:
        os.close(descriptor)


class Counted(Struct, frozen=True):
    """Bytes that a subvolume refers to, those of them that nothing else does, and how many it may refer to, 0: any number."""

    referenced: int
    own: int
    limit: int


def counted(subvolume: Path) -> Counted | None:
    """Return what the quota group of a subvolume says, None while nothing is counted. Raises OSError."""
    number = about(subvolume).id
    descriptor = os.open(subvolume, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        found = _quota(descriptor, _COUNTED, number, subvolume)
        limited = _quota(descriptor, _LIMITED, number, subvolume) if found else b""
    finally:
        os.close(descriptor)
    if not found:
        return None
    _, referenced, _, own = struct.unpack_from("<4Q", found)
    size = struct.unpack_from("<QQ", limited)[1] if limited and limited[0] & _REFERENCED else 0
    return Counted(referenced, own, 0 if size == _NO_LIMIT else size)


def recount(root: Path) -> bool:
    """Begin to count anew if the kernel has given up counting in a file system; return whether it had. Raises OSError."""
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        status = _quota(descriptor, _STATUS, 0, root)
        if not status or struct.unpack_from("<3Q", status)[2] & (_RESCANS | _INCONSISTENT) != _INCONSISTENT:
            return False
        _call(descriptor, _RESCAN, b"", 64, root)
        return True
    finally:
        os.close(descriptor)


def count_all_drops(root: Path) -> None:
    """Have the kernel go on counting when a large snapshot goes: since Linux 6.12 it gives up then, unless told. Raises OSError."""
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        name = uuid.UUID(bytes=_call(descriptor, _FILE_SYSTEM, b"", 1024, root)[16:32])
    finally:
        os.close(descriptor)
    setting = Path(f"/sys/fs/btrfs/{name}/qgroups/drop_subtree_threshold")
    if os.access(setting, os.W_OK):
        setting.write_text(str(_LEVELS))


def freed(root: Path, numbers: list[int], *, hurry: bool) -> list[int]:
    """Return those of these subvolumes that the kernel has begun to free. `hurry`: have it look now, not in half a minute.
    Raises OSError."""
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if hurry:
            _call(descriptor, _SYNC, b"", 1, root)
        found = {one: _item(descriptor, (_ROOT_TREE, one, one, 0, _NO_LIMIT), _ROOT, root) for one in numbers}
    finally:
        os.close(descriptor)
    return [one for one, item in found.items() if not item or struct.unpack_from("<Q", item, _DROPPED_TO)[0]]


def _quota(descriptor: int, kind: int, number: int, what: Path) -> bytes:
    return _item(descriptor, (_QUOTA_TREE, 0, 0, number, number), kind, what)


def _item(descriptor: int, where: tuple[int, int, int, int, int], kind: int, what: Path) -> bytes:
    """Return what the file system has written down, b"" if there is nothing. `where`: a tree, and the ranges of objects and of offsets."""
    found = _first(descriptor, where, kind, what)
    return found[1] if found else b""


def _first(descriptor: int, where: tuple[int, int, int, int, int], kind: int, what: Path) -> tuple[int, bytes] | None:
    """Return the same behind its offset, None if there is nothing."""
    key = _SEARCH_ARGUMENTS.pack(*where, 0, _NO_LIMIT, kind, kind, 1, 0, 0, 0, 0, 0, b"")
    try:
        found = _call(descriptor, _SEARCH, key, _SEARCH_ARGUMENTS.size, what)
    except FileNotFoundError:
        return None
    if not struct.unpack_from("=I", found, 64)[0]:
        return None
    begin, (_, _, offset, _, size) = 104 + _FOUND.size, _FOUND.unpack_from(found, 104)
    return offset, found[begin : begin + size]


def settle(path: Path) -> None:
    """Return when all that was written to the file system of a path is on its disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if _libc.syncfs(descriptor) != 0:
            error = ctypes.get_errno()
            raise OSError(error, os.strerror(error), str(path))
    finally:
        os.close(descriptor)
