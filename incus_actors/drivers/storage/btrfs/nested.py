"""Subvolumes that an instance has made inside its volume, as Docker does: no snapshot of btrfs has them.

Owns `<pool>/nested`. A read-only tree has a *list* there, named by its id and UUID, so it follows every rename and ends with the tree. The list
names *pieces*: read-only snapshots beside it, which all trees share in which that subvolume is the same. A writable tree gets snapshots of them
in their places. Called by the driver, in threads. Must never go by a path in a tree that an instance can change.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from incus_actors.drivers.helpers.beneath import open_beneath
from incus_actors.drivers.helpers.storage.subvolumes_helper import MARK, NESTED_MAX, READ_ONLY
from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.tools import NESTED

PATH_BYTES_MAX: Final = 4000
OPEN_S: Final = 5.0
_TRIES: Final = 5
_MOVED: Final = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR)
_PLACEHOLDER: Final = 2  #: the inode of what a snapshot shows in the place of a subvolume
#: With PART: where generations come in, it is then taken for a leftover, and never for one of them
_PIECE: Final = re.compile(r"piece\+[0-9a-f]{32}")
_LIST: Final = re.compile(r"([0-9]+)-([0-9a-f]{32})")

_openers = ThreadPoolExecutor(1024, "btrfs-open")  #: an instance can keep one of them waiting


class Entry(Struct, frozen=True):
    """A subvolume at `path` in a tree. `line`: the UUID of the one that was seen there; `like`: the line that it was a snapshot of, if that has
    not changed since. Their differences can be sent."""

    path: bytes
    piece: str
    read_only: bool
    line: str
    like: str = ""

    def __post_init__(self) -> None:
        """It may have come in a stream. Raises ValueError."""
        if len(self.path) > PATH_BYTES_MAX or b"\0" in self.path or {b"", b".", b".."} & set(self.path.split(b"/")):
            raise ValueError("no path of a subvolume")
        if not _PIECE.fullmatch(self.piece):
            raise ValueError("no name of a piece")


class Nested:
    """Of one pool. All raise OSError."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.directory = root / NESTED
        self._lock = threading.Lock()  #: of the directory
        self._counting = threading.Lock()  #: of `_held`; nobody waits for a disk with it
        self._held = Counter[str]()  #: pieces that stay though no list may name them
        self._begun: dict[str, set[str]] = {}  #: the same, until the tree with this key is cloned again
        self._loose = True  #: there may be pieces that nobody needs
        self._stuck: dict[str, Future[int]] = {}

    def entries_of(self, tree: Path) -> tuple[Entry, ...]:
        """Return what belongs into a read-only tree, older subvolumes first."""
        try:
            return _read(self.directory / _key(tree))
        except FileNotFoundError:
            tree.lstat()  # else its list has gone with it
            return ()

    def pieces_in(self, tree: Path) -> list[Path]:
        """Return where those are."""
        return [self.directory / entry.piece for entry in self.entries_of(tree)]

    def has_any(self, tree: Path) -> bool:
        """Return whether a plain snapshot of a tree would lack something."""
        return bool(kernel.inside(tree, 1) or self.entries_of(tree))

    def changed_inside(self, kept: Path, volume: Path) -> bool:
        """Return whether a subvolume in a volume is not what a read-only tree has of it, as of the last commit."""
        if not (found := kernel.inside(volume, NESTED_MAX + 1)):
            return False  # had there been any, the directory that they were in has changed
        entries = {entry.line: entry for entry in self.entries_of(kept)}
        for one in found:
            now = kernel.written(self.root, one.id)
            entry = entries.get(now.uuid) if now else None
            if not now or not entry or entry.read_only != now.read_only:
                return True
            if not _is_of(kernel.about(self.directory / entry.piece), now):
                return True
        return False

    @contextlib.contextmanager
    def holding(self, pieces: Iterable[str] = ()) -> Iterator[Callable[[str], None]]:
        """Have pieces stay during the block, also those that it names to what it is given."""
        held: list[str] = []

        def hold(piece: str) -> None:
            with self._counting:
                self._held[piece] += 1
            held.append(piece)

        for piece in pieces:
            hold(piece)
        try:
            yield hold
        finally:
            with self._counting:
                self._held -= Counter(held)
                self._loose = self._loose or bool(held)

    # --- cloning --------------------------------------------------------------------------------------------

    def clone_whole(
        self, source: Path, target: Path, *, writable: bool = False, marked: bool = False, within_s: float | None = None
    ) -> None:
        """Make a snapshot with all that is inside, on the disk. After a failure the caller removes `target`. `within_s`: fail when that long
        is not enough; the next call needn't do again what this one has done. `marked`: for tar and rsync, which take subvolumes for
        directories, but carry their attributes (subvolumes_helper.py)."""
        entries = self.entries_of(source)
        if not entries and not kernel.inside(source, 1):
            kernel.snapshot(source, target, writable=writable)
            return
        try:
            with self.holding(entry.piece for entry in entries) as hold:
                if entries:
                    kernel.snapshot(source, target, writable=writable)
                else:
                    entries = self._capture(source, target, writable, hold, within_s)
                if writable:
                    self._assemble(target, entries, marked=marked)
                else:
                    self._write(target, entries)
                kernel.settle(target)
        finally:
            self.sweep_pieces()

    def _capture(
        self, source: Path, target: Path, writable: bool, hold: Callable[[str], None], within_s: float | None
    ) -> tuple[Entry, ...]:
        """Keep each subvolume, then the tree itself; anew if meanwhile any was made, moved or removed."""
        key, end = _key(source), time.monotonic() + (within_s or float("inf"))
        for _ in range(_TRIES):
            kernel.settle(source)  # only a commit tells what has changed
            if len(found := kernel.inside(source, NESTED_MAX + 1)) > NESTED_MAX:
                raise OSError(f"the volume has more than {NESTED_MAX} subvolumes inside: remove some")
            kept: dict[int, tuple[kernel.Subvolume, str]] = {}
            try:
                known = self._known()
                for one in found:
                    kept[one.id] = self._piece(key, one.id, known, hold)
                    if time.monotonic() > end:
                        self._begun[key] = {piece for _, piece in kept.values()} | self._begun.get(key, set())
                        raise OSError(f"{len(kept)} of the {len(found)} subvolumes inside the volume are kept so far")
                self._begun.pop(key, None)
                kernel.snapshot(source, target, writable=writable)
                if kernel.inside(source, NESTED_MAX + 1) == found:
                    return self._entries(target, found, kept)
            except OSError as error:
                if error.errno not in _MOVED:
                    raise
            with contextlib.suppress(FileNotFoundError):
                kernel.destroy(target)
        raise OSError("subvolumes inside the volume are made, moved or removed all the time: try again, or stop it")

    def _known(self) -> dict[str, list[str]]:
        """Return the pieces by their own UUIDs, and by those of what they are snapshots of."""
        self.directory.mkdir(mode=0o700, exist_ok=True)
        known: dict[str, list[str]] = {}
        with self._lock:
            for name in filter(_PIECE.fullmatch, self._names()):
                piece = kernel.about(self.directory / name)
                for key in (piece.uuid, piece.parent_uuid):
                    known.setdefault(key, []).append(name)
        return known

    def _piece(
        self, key: str, number: int, known: Mapping[str, Sequence[str]], hold: Callable[[str], None]
    ) -> tuple[kernel.Subvolume, str]:
        """Return a subvolume, and a piece that is what it is now."""
        if (now := kernel.written(self.root, number)) is None:
            raise OSError(errno.ESTALE, "a subvolume is gone")
        for name in (*known.get(now.uuid, ()), *(known.get(now.parent_uuid, ()) if now.parent_uuid else ())):
            with self._lock, contextlib.suppress(FileNotFoundError):
                if _is_of(kernel.about(self.directory / name), now):
                    hold(name)
                    return now, name
        hold(name := f"piece+{uuid.uuid4().hex}")
        with _closing(self._open(key, number)) as subvolume, kernel.opened(self.directory) as directory:
            kernel.snapshot_at(subvolume, directory, self.directory / name, writable=True)
        kernel.seal(self.directory / name)
        return now, name

    def _open(self, key: str, number: int) -> int:
        """Return a descriptor of a subvolume in the tree with this key. Who holds a directory keeps one thread waiting, and nobody else."""
        if key not in self._stuck:
            opening = _openers.submit(kernel.open_by_id, self.root, number)
            with contextlib.suppress(TimeoutError):
                return opening.result(OPEN_S)

            def over(late: Future[int]) -> None:
                self._stuck.pop(key, None)
                if late.exception() is None:
                    os.close(late.result())

            self._stuck[key] = opening
            opening.add_done_callback(over)
        raise OSError("a subvolume inside the volume can't be reached: the instance may hold a directory")

    def _entries(
        self, top: Path, found: Sequence[kernel.Inner], kept: Mapping[int, tuple[kernel.Subvolume, str]]
    ) -> tuple[Entry, ...]:
        """Paths are looked up in the snapshots, where they stay what they are."""
        paths: dict[int, bytes] = {}
        for one in found:
            outer = self.directory / kept[one.outer][1] if one.outer in kept else top
            way = kernel.way_to(outer, one.directory) + one.name
            paths[one.id] = paths[one.outer] + b"/" + way if one.outer in kept else way
            if len(paths[one.id]) > PATH_BYTES_MAX:
                raise OSError(f"the path of a subvolume inside the volume is longer than {PATH_BYTES_MAX} bytes")
            with _closing(open_beneath(str(outer), os.fsdecode(way), os.O_PATH | os.O_NOFOLLOW)) as there:
                if os.fstat(there).st_ino != _PLACEHOLDER:
                    raise OSError(errno.ESTALE, "a subvolume was moved")
        changed = {now.uuid: kernel.about(self.directory / piece).changed for now, piece in kept.values()}
        entries = []
        for number, (now, piece) in sorted(kept.items()):
            like = now.parent_uuid if changed.get(now.parent_uuid, now.made + 1) <= now.made else ""
            entries.append(Entry(paths[number], piece, now.read_only, now.uuid, like))
        return tuple(entries)

    def _assemble(self, top: Path, entries: Sequence[Entry], *, marked: bool) -> None:
        """Put the subvolumes into a tree that nobody else sees yet. No path leads out of it, wherever the list came from."""
        for entry in sorted(entries, key=lambda one: one.path.count(b"/")):
            place = Path(os.fsdecode(entry.path))
            with _directory_in(top, place.parent) as parent, kernel.opened(self.directory / entry.piece) as piece:
                before = os.fstat(parent)
                with contextlib.suppress(FileNotFoundError):  # what came in a stream has no placeholders
                    os.rmdir(place.name, dir_fd=parent)
                kernel.snapshot_at(piece, parent, place, writable=True)
                os.utime(parent, ns=(before.st_atime_ns, before.st_mtime_ns))
        for entry in entries:
            with _directory_in(top, place := Path(os.fsdecode(entry.path))) as subvolume:
                if marked:
                    os.setxattr(subvolume, MARK, READ_ONLY if entry.read_only else b"rw")
                elif entry.read_only:
                    kernel.set_read_only(subvolume, place)
        if marked:
            os.setxattr(top, MARK, b"inside")

    def unlock_all(self, volume: Path) -> None:
        """Make the subvolumes in a volume writable."""
        for one in kernel.inside(volume, NESTED_MAX):
            with _closing(self._open(_key(volume), one.id)) as subvolume:
                kernel.set_read_only(subvolume, volume, read_only=False)

    # --- lists and pieces -----------------------------------------------------------------------------------

    def adopt_pieces(self, place: Path, lists: Mapping[str, Sequence[Entry]]) -> None:
        """Give trees that have come into `place` their lists, and take the pieces that came with them. The caller holds those."""
        self.directory.mkdir(mode=0o700, exist_ok=True)
        for name in {entry.piece for entries in lists.values() for entry in entries}:
            come, piece = place / name, self.directory / name
            with self._lock:
                if os.path.lexists(come):
                    if not piece.exists():
                        _require_received(come)
                        kernel.snapshot(come, piece)  # the kernel moves no read-only one
                    kernel.destroy(come)
                if not piece.exists():
                    raise OSError("a subvolume inside the volume is missing in its stream")
        for name, entries in lists.items():
            _require_received(place / name)
            self._write(place / name, entries)
        kernel.settle(place)

    def _write(self, tree: Path, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        new = self.directory / "new"
        with self._lock:
            with new.open("wb") as file:
                file.write(msgspec.json.encode(entries))
                file.flush()
                os.fsync(file.fileno())
            new.rename(self.directory / _key(tree))

    def _names(self) -> list[str]:
        try:
            return [entry.name for entry in self.directory.iterdir()]
        except FileNotFoundError:
            return []

    def _is_there(self, key: str) -> bool:
        number, _, name = key.partition("-")
        found = kernel.written(self.root, int(number))
        return found is not None and found.uuid == name

    def sweep_pieces(self) -> None:
        """Remove the lists of trees that are gone, and the pieces that nobody needs."""
        if not self.directory.exists():
            return
        with self._lock:
            names = self._names()
            lists = set(filter(_LIST.fullmatch, names))
            gone = {key for key in (*lists, *self._begun) if not self._is_there(key)}
            with self._counting:
                if not gone and not self._loose:
                    return
                needed, self._loose = set(self._held), False
            if gone:
                kernel.settle(self.directory)  # else a loss of power could bring a tree back without its list
            for key in gone:
                self._begun.pop(key, None)
                (self.directory / key).unlink(missing_ok=True)
            needed.update(*list(self._begun.values()))
            needed.update(entry.piece for key in lists - gone for entry in _read(self.directory / key))
            self._destroy(set(filter(_PIECE.fullmatch, names)) - needed)

    def _destroy(self, pieces: Collection[str]) -> None:
        for name in pieces:
            try:
                kernel.destroy(self.directory / name)
            except PermissionError:  # the kernel still sends it
                self._loose = True


def _key(tree: Path) -> str:
    found = kernel.about(tree)
    return f"{found.id}-{found.uuid}"


def _read(file: Path) -> tuple[Entry, ...]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=tuple[Entry, ...])
    except msgspec.DecodeError as error:
        raise OSError(f"{file} is damaged: {error}") from error


def _is_of(piece: kernel.Subvolume, now: kernel.Subvolume) -> bool:
    """Whether one is a snapshot of the other, and nothing was written since."""
    if not piece.read_only:
        return False  # it is being made
    if piece.parent_uuid == now.uuid:
        return now.changed <= piece.made
    return now.parent_uuid == piece.uuid and now.changed <= now.made


def _require_received(path: Path) -> None:
    found = kernel.about(path)
    if not (found.read_only and found.received_uuid):
        raise OSError("a subvolume has not come whole")


@contextlib.contextmanager
def _closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _directory_in(top: Path, place: Path) -> contextlib.AbstractContextManager[int]:
    return _closing(open_beneath(str(top), str(place), os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))
