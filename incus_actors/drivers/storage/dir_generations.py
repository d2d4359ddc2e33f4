"""Generations of plain directories, which keep no moments: whole trees on other members, and here only lists of what was in the volume.

Owns `<pool>/replicas`; a part of dir.py. A tree shares the files that have not changed with the one before it, by hard links. What has
changed is found in those lists, sent while the instance runs, and once more while it stands still, so that its files belong together
(docs/ha.md 6). Must never give a file that a volume writes to a second name, nor take what has not come whole for a generation.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from incus_actors import lazy
from incus_actors.domain.generations import position
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.btrfs.calls import settle
from incus_actors.drivers.storage.generations import DIRECTORY, Captured, Still, Subject
from incus_actors.drivers.storage.path_storage import TAR_OPTIONS, untar
from incus_actors.drivers.storage.pool_threads import listed, on_pool
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.durable import sync_directory

with lazy.imports():
    from incus_actors.drivers.storage import dir_stream
    from incus_actors.drivers.storage.backup_trees import check_tree

if TYPE_CHECKING:
    from incus_actors.drivers.storage.dir import DirStorage

#: In the directory of a generation: its files; when it was made; what was in the volume that it is of, for each member that has it so
TREE, MADE, SEEN = "tree", "made", "seen"
BEGUN: Final = "begun"  #: the same list, of a volume that has become of a generation
SHARED: Final = f"{BEGUN}-with"  #: an older tree that has files in common with such a volume: no generation any more
OF: Final = ".volume"  #: ends the name of the link from the generations of an instance to its volume

STILL_S: Final = 10.0  #: no longer does an instance stand still
STILL_BYTES: Final = 256 << 20  #: nor for more than this
TOO_MUCH: Final = 3  #: exit code of changes_helper

_ANY_BYTES: Final = 1 << 62
_TAR: Final = ("tar", "--create", "--file=-", "--sparse", *TAR_OPTIONS)
_LISTED: Final = ("--no-recursion", "--null", "--no-unquote", "--files-from=-")


class DirGenerations:
    """See Generations."""

    attaches = False
    any_order = False
    every_ms = 60_000

    def __init__(self, storage: DirStorage) -> None:
        self._storage = storage
        self._stills: dict[str, tuple[Path, Still]] = {}  #: by what begins the names of an instance's generations
        self._snapshots: dict[str, Path] = {}  #: the user's, by generation

    def _directory(self, pool: PoolSpec) -> Path:
        return self._storage.pool_path(pool) / DIRECTORY

    async def there(self, pool: PoolSpec) -> list[str]:
        """See Generations."""
        return await on_pool(lambda: sorted(entry.name for entry in _entries(self._directory(pool))))

    async def made_s(self, pool: PoolSpec, name: str) -> float | None:
        """See Generations."""
        try:
            return (await on_pool((self._directory(pool) / name / MADE).stat)).st_mtime
        except OSError:
            return None

    async def tidy(self, pool: PoolSpec) -> list[str]:
        """At the start of the daemon: remove what did not come whole, and lists of volumes that are gone; return their names."""
        place = self._directory(pool)
        if not await on_pool(place.is_dir):
            return []
        there = set(await self.there(pool))
        left = await on_pool(lambda: [e.name for e in place.iterdir() if e.name not in there and not _is_used(e)])
        for name in left:
            await trees.remove_tree(place / name)
        return sorted(left)

    # --- the owner ------------------------------------------------------------------------------------------

    async def capture(self, pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        """See Generations. To look whether something has changed would take as long as to send it: that is found out on the way."""
        place, made, failed, gone = self._directory(pool), set[str](), dict[str, str](), set[str]()
        await on_pool(place.mkdir, mode=0o700, exist_ok=True)
        for subject in subjects:
            key, volume = subject.new.partition("@")[0], self._storage.volume_path(subject.volume)
            try:
                for begun in await listed(place, f"{key}@*/{BEGUN}*"):  # since then the volume was written to
                    await trees.remove_tree(begun.parent)
                    gone.add(subject.new)
                await on_pool(_point, place, key, volume)
                await on_pool((place / subject.new).mkdir, mode=0o700)
                await on_pool((place / subject.new / MADE).touch)
            except (OSError, DriverError) as error:
                failed[subject.new] = str(error)
                continue
            self._stills[key] = volume, subject.still
            for snapshot, name in subject.snapshots.items():
                self._snapshots[name] = self._storage.snapshot_path(subject.volume, snapshot)
            made.add(subject.new)
        return Captured(made, failed, gone)

    async def difference(
        self, pool: PoolSpec, name: str, before: str, to: int = 0, _base: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """See Generations. What `to` has is only known of what was sent there from here: else it gets everything."""
        async with contextlib.aclosing(
            dir_stream.lively(self._difference(pool, name, before, f"{SEEN}-{to}"))
        ) as pieces:
            async for piece in pieces:
                yield piece

    async def _difference(self, pool: PoolSpec, name: str, before: str, seen: str) -> AsyncGenerator[bytes, None]:
        place, key = self._directory(pool), name.partition("@")[0]
        if name not in self._snapshots and key not in self._stills:
            raise DriverError(f"It is not known whose generation {name} is")
        notes = trees.unfinished(place, trees.SENDING)
        await on_pool(notes.mkdir, mode=0o700)
        try:
            known = place / before / seen
            before = before if bool(before) and await on_pool(known.is_file) else ""
            if before:
                await on_pool(os.link, known, notes / SEEN)
            yield dir_stream.as_piece(dir_stream.BEFORE, before.encode())
            if name in self._snapshots:  # nobody writes to it
                async for piece in dir_stream.passed(self._changes(self._snapshots[name], notes, _ANY_BYTES)):
                    yield piece
                return
            volume, still = self._stills[key]
            size = 0
            async for piece in dir_stream.passed(self._changes(volume, notes, 0)):
                size += len(piece)
                yield piece
            if not before or size > dir_stream.SAME_BYTES:
                async for piece in dir_stream.passed(self._last(volume, notes, still)):
                    yield piece
            await trees.move(notes / SEEN, place / name / seen)
        finally:
            await trees.remove_tree(notes)

    def _command(self, tree: Path, notes: Path, most: int) -> list[str]:
        """Return what writes down how a tree differs from the notes; `most`: as much as that, 0: anything, of one that is in use."""
        arguments = (str(tree), str(notes), str(most), "--", *_TAR, f"--directory={tree}", *_LISTED)
        return commands.confined_helper(
            "storage/changes_helper", *arguments, reads=(tree,), writes=(notes,), patient=not most
        )

    async def _changes(self, tree: Path, notes: Path, most: int) -> AsyncGenerator[bytes, None]:
        async with contextlib.aclosing(commands.output_of(*self._command(tree, notes, most))) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _last(self, tree: Path, notes: Path, still: Still) -> AsyncGenerator[bytes, None]:
        """Yield what has changed meanwhile. It is written down while the volume stands still, whoever waits for it."""
        with await on_pool(lambda: tempfile.TemporaryFile(dir=notes)) as file:

            async def write_down() -> None:
                try:
                    async with asyncio.timeout(STILL_S):
                        await commands.feed(dir_stream.nothing(), *self._command(tree, notes, STILL_BYTES), stdout=file)
                except TimeoutError:
                    raise DriverError(f"It would have to stand still for more than {STILL_S:.0f} s") from None
                except commands.CommandError as error:
                    if error.code != TOO_MUCH:
                        raise
                    raise DriverError(f"More than {STILL_BYTES >> 20} MiB of it change all the time") from None

            await still(write_down)
            file.seek(0)
            while chunk := await on_pool(file.read, commands.CHUNK_BYTES):
                yield chunk

    # --- who has copies -------------------------------------------------------------------------------------

    async def take_in(
        self, pool: PoolSpec, parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]]
    ) -> Mapping[str, str]:
        """See Generations. The one before stays as it is until the next is whole, and on the disk."""
        place, answers = self._directory(pool), dict[str, str]()
        await on_pool(place.mkdir, mode=0o700, exist_ok=True)
        async for name, chunks in parts:
            await self._forget_lost(place, name.partition("@")[0])
            try:
                await self._take(pool, name, chunks)
            except (DriverError, OSError) as error:
                answers[name] = _reason(error)
            else:
                answers[name] = ""
        return answers

    async def _take(self, pool: PoolSpec, name: str, chunks: AsyncIterator[bytes]) -> None:
        place = self._directory(pool)
        coming = trees.unfinished(place)
        await on_pool((coming / TREE).mkdir, mode=0o700, parents=True)
        await on_pool((coming / MADE).touch)
        try:
            async with contextlib.aclosing(dir_stream.pieces_of(chunks)) as pieces:
                _, head = await anext(pieces, (dir_stream.BEFORE, b""))
                before = place / head.decode() if head else None
                if before is not None and not await on_pool((before / TREE).is_dir):
                    raise DriverError("there is nothing here that it could follow")
                is_new = False
                async for _, data in pieces:
                    gone, files = await dir_stream.split(dir_stream.until_end(data, pieces))
                    first = await anext(files, None)
                    attributes = is_new  # the piece before may have brought some
                    if before is not None and not is_new and (gone or first is not None):
                        attributes = await self._link(pool, before / TREE, coming / TREE)
                    is_new = is_new or bool(gone) or first is not None
                    await _apply(coming / TREE, gone, first, files, attributes=attributes)
            if before is not None and not is_new:
                await on_pool(before.rename, place / name)
                await on_pool((place / name / MADE).touch)
                await on_pool(sync_directory, place)
                return
            await on_pool(settle, place)
            await on_pool(coming.rename, place / name)
            await on_pool(sync_directory, place)
        finally:
            await trees.remove_tree(coming)

    async def _forget_lost(self, place: Path, key: str) -> None:
        """Remove the lists of a volume of ours that has been put aside: what comes now is of its next life."""
        link = place / f"{key}{OF}"
        if await on_pool(link.is_symlink) and not await on_pool(link.exists):
            for entry in await listed(place, f"{key}@*"):
                if not await on_pool((entry / TREE).exists):
                    await trees.remove_tree(entry)
            await on_pool(link.unlink)

    async def _link(self, pool: PoolSpec, source: Path, target: Path) -> bool:
        """Give an empty directory the files of one that nobody writes to; return whether directories have extended attributes there."""
        within = (self._storage.pool_path(pool),)  # one mount: there are no links between two
        helper = commands.confined_helper("storage/links_helper", str(source), str(target), writes=within)
        return bool(await commands.run(*helper, timeout_s=3600))

    async def drop(self, pool: PoolSpec, names: Collection[str]) -> Collection[str]:
        """See Generations."""
        place = self._directory(pool)
        for name in names:
            doomed = trees.unfinished(place, trees.DELETING)
            with contextlib.suppress(FileNotFoundError):
                await on_pool((place / name).rename, doomed)
                await trees.remove_tree(doomed)
        return ()

    # --- what becomes of them -------------------------------------------------------------------------------

    async def promote(self, pool: PoolSpec, name: str, volume: VolumeSpec, snapshots: Mapping[str, str]) -> None:
        """See Generations. Its files become those of the volume, and are those of no generation any more."""
        place, path, key = self._directory(pool), self._storage.volume_path(volume), name.partition("@")[0]
        if await on_pool(path.exists):
            raise DriverError(f'Volume "{volume.name}" already exists in storage pool "{pool.name}"')
        tree = place / name / TREE
        if not await on_pool(tree.is_dir):
            raise DriverError(f"There is no generation {name}")
        for snapshot, kept in snapshots.items():
            target = self._storage.snapshot_path(volume, snapshot)
            if await on_pool((place / kept / TREE).is_dir) and not await on_pool(target.exists):
                await on_pool(target.parent.mkdir, mode=0o700, exist_ok=True)
                coming = trees.unfinished(target.parent)
                await on_pool(coming.mkdir, mode=0o700)
                await self._link(pool, place / kept / TREE, coming)
                await check_tree(volume, coming, shared=True)
                await on_pool(coming.rename, target)
        await check_tree(volume, tree, shared=True)
        for entry in await listed(place, f"{key}@*"):
            if entry.name != name and not await on_pool(
                (entry / TREE).exists
            ):  # a list of a volume that was here before
                await trees.remove_tree(entry)
            elif entry.name != name and position(entry.name) >= (0, 0):  # removed later: that would count as a change
                await on_pool((entry / TREE).rename, entry / SHARED)
        await self._has_changed(pool, tree, None, place / name / BEGUN)
        await on_pool(_point, place, key, path)
        await on_pool(path.parent.mkdir, mode=0o711, parents=True, exist_ok=True)
        await trees.move(tree, path)

    async def differs(self, pool: PoolSpec, name: str, volume: VolumeSpec) -> bool:
        """See Generations."""
        for entry in await on_pool(self._lists_of, volume):
            known = [
                entry / BEGUN,
                *(await listed(entry, f"{SEEN}-*") if position(entry.name) <= position(name) else ()),
            ]
            for file in known:
                if await on_pool(file.exists) and not await self._has_changed(
                    pool, self._storage.volume_path(volume), file
                ):
                    return False
        return True

    async def whose(self, volume: VolumeSpec) -> Collection[str]:
        """See Generations."""
        return {entry.name.partition("@")[0] for entry in await on_pool(self._lists_of, volume)}

    async def retire(self, volume: VolumeSpec) -> None:
        """Before a volume is removed: one that was made of a generation, and never written to since, becomes that again. Who wants no copy of
        it here removes that. All other lists of what was in it are of no use any more."""
        for entry in await on_pool(lambda: sorted(self._lists_of(volume), key=lambda e: not (e / BEGUN).exists())):
            path, begun = self._storage.volume_path(volume), entry / BEGUN
            if (
                await on_pool(begun.exists)
                and await on_pool(path.is_dir)
                and not await self._has_changed(volume.pool, path, begun)
            ):
                await trees.move(path, entry / TREE)
                await on_pool(begun.unlink)
            else:
                await trees.remove_tree(entry)
        for link in await on_pool(self._links_to, volume):
            await on_pool(link.unlink, missing_ok=True)

    def _links_to(self, volume: VolumeSpec) -> list[Path]:
        path, found = self._storage.volume_path(volume), []
        for link in self._directory(volume.pool).glob(f"*{OF}"):
            with contextlib.suppress(FileNotFoundError):  # of another volume that goes just now
                found += [link] if link.readlink() == path else []
        return found

    def _lists_of(self, volume: VolumeSpec) -> list[Path]:
        """Return the generations here that are lists of what is, or was, in a volume."""
        place, keys = self._directory(volume.pool), {link.name.removesuffix(OF) for link in self._links_to(volume)}
        return [e for key in keys for e in sorted(place.glob(f"{key}@*")) if not (e / TREE).exists()]

    async def _has_changed(self, pool: PoolSpec, tree: Path, known: Path | None, listed: Path | None = None) -> bool:
        """Return whether a tree is not as a list has it; `listed`: where to write down how it is."""
        notes = trees.unfinished(self._directory(pool), trees.SENDING)
        await on_pool(notes.mkdir, mode=0o700)
        try:
            if known is not None:
                await on_pool(os.link, known, notes / SEEN)
            arguments = (str(tree), str(notes), str(_ANY_BYTES))
            helper = commands.confined_helper(
                "storage/changes_helper", *arguments, reads=(tree,), writes=(notes,), patient=False
            )
            found = await commands.run(*helper, timeout_s=3600)
            if listed is not None:
                await trees.move(notes / SEEN, listed)
            return bool(found)
        finally:
            await trees.remove_tree(notes)


def _entries(place: Path) -> Iterator[Path]:
    """Yield the generations that are whole: trees, and lists of a volume that is still there."""
    for entry in place.iterdir() if place.is_dir() else ():
        key, at, _ = entry.name.partition("@")
        if at and ((entry / TREE).is_dir() or ((place / f"{key}{OF}").is_dir() and any(entry.glob(f"{SEEN}-*")))):
            yield entry


def _is_used(entry: Path) -> bool:
    """Whether what is no generation is still of use: it belongs to a volume that is there."""
    if entry.name.endswith(OF):
        return entry.is_dir()
    key = entry.name.partition("@")[0]
    return any(entry.glob(f"{BEGUN}*")) and entry.with_name(f"{key}{OF}").is_dir()


def _point(place: Path, key: str, volume: Path) -> None:
    """Note where the volume is of which the generations of an instance are."""
    link = place / f"{key}{OF}"
    if not link.is_symlink() or link.readlink() != volume:
        link.unlink(missing_ok=True)
        link.symlink_to(volume)


def _reason(error: Exception) -> str:
    """Return what a program has said, without the command."""
    said = error.stderr.strip().splitlines() if isinstance(error, commands.CommandError) else []
    return said[0] if said else str(error)


async def _apply(
    tree: Path, gone: bytes, first: bytes | None, files: AsyncIterator[bytes], *, attributes: bool
) -> None:
    """Remove what is gone, then unpack what has changed. `attributes`: its directories may have extended ones."""
    if gone:
        # Names as they came: there may be millions, and others wait for this thread
        remove = ("env", f"--chdir={tree}", "xargs", "-0", "rm", "-rf", "--")
        await commands.feed(dir_stream.joined(gone), *remove, within=commands.Within(writes=(tree,)))
    if first is None:
        return
    archive = dir_stream.joined(first, files)
    if attributes:  # they would keep those that they have lost
        strip = commands.confined_helper("storage/attributes_helper", "named", str(tree), writes=(tree,), patient=False)
        archive = commands.through(archive, *strip)
    async with contextlib.aclosing(archive):
        await untar(archive, tree)
        async for _ in archive:
            pass  # tar ends before its archive does
