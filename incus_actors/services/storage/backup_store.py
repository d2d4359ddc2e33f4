"""Backups of any volume: the rows, and the archives below `<dir>/backups/custom`.

Owns how an archive is made, kept, renamed and removed; the services of volumes and of instances say what is in it and who may.
Must never let a name of a user's become more than the last part of a path.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, TypeVar

from msgspec import Struct, field

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.actors.instances.disks import read_later, snapshot_ids, still
from incus_actors.actors.plans.plans import Plans, busy
from incus_actors.actors.storage.plans import NAME, VOLUME
from incus_actors.consensus.commit import DuplicateError
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.disk_room import LOOK_EVERY_BYTES, with_room
from incus_actors.drivers.storage import backup_files
from incus_actors.drivers.storage.backup_files import FileItem, TreeItem
from incus_actors.drivers.storage.base import DISK_FILE, RAW, TAR, backup_prefix
from incus_actors.drivers.storage.path_storage import tar_of
from incus_actors.drivers.storage.pool_threads import on_pool, to_the_end
from incus_actors.drivers.storage.sizes import disk_at
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
    OutcomeUnknownError,
)
from incus_actors.model.caller import Caller
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.transaction import Transaction, joined
from incus_actors.model.volumes import BackupsPost
from incus_actors.services.progress import Report, counter
from incus_actors.services.projects.guard import disk_left
from incus_actors.state.queries import leases
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.volumes import BackupRow, VolumeRow
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.plans import alone
from incus_actors.state.transactions.volumes import NewBackup

with lazy.imports():
    from incus_actors.drivers.storage.spool import as_file, save
    from incus_actors.services.storage.backup_index import too_long, yaml_parts
    from incus_actors.services.storage.snapshots import check_snapshot_name, normal_time

T = TypeVar("T")

UPLOAD = "upload-"  #: begins the names of archives that come in


class Contents(Struct, frozen=True):
    """What goes into an archive. `index(optimized)` gives index.yaml; `beside`: files that the volume's tree lacks (or that
    take the place of its own), by their names there, as functions of the snapshot's name, "" for the volume; `prepare` is awaited when it is its turn. `check` raises ApiError unless
    `volume` still means that of `row`, with nothing under way: a tenant says how long he waits for his turn."""

    row: VolumeRow
    volume: VolumeSpec
    snapshots: tuple[str, ...]
    index: Callable[[bool], Mapping[str, Any]]
    check: Callable[[], None]
    beside: Mapping[str, Callable[[str], Mapping[str, Any]]] = field(default_factory=dict)
    prepare: Callable[[], Awaitable[None]] | None = None


class BackupStore:
    """`algorithm` gives the server's `backups.compression_algorithm`."""

    def __init__(self, host: Host, plans: Plans, algorithm: Callable[[], str]) -> None:
        self._host = host
        self._plans = plans
        self._algorithm = algorithm
        self._indexing = asyncio.Lock()
        self._base = backup_files.kept_at(host.directory, 0).parent

    # --- reading --------------------------------------------------------------------------------------------

    def rows(self, row: VolumeRow) -> list[BackupRow]:
        """Return the backups of a volume in the order of their making."""
        return queries.backups(self._host.database(), row.id)

    def file(self, row: VolumeRow, name: str) -> Path | None:
        """Return the archive of a backup, None if it isn't there (yet)."""
        path = self._path(row, name)
        return path if path.is_file() else None

    def _path(self, row: VolumeRow, name: str) -> Path:
        return backup_files.kept_at(self._host.directory, row.id) / name

    def _make_base(self) -> None:
        for directory in (self._base.parent, self._base):
            directory.mkdir(mode=0o700, exist_ok=True)

    # --- making ---------------------------------------------------------------------------------------------

    def check_new(self, row: VolumeRow, post: BackupsPost) -> None:
        """Fill in a name; raise BadRequestError for what can't be. A taken name passes."""
        if not post.name:
            taken = {backup.name for backup in self.rows(row)}
            number = 0
            while f"backup{number}" in taken:
                number += 1
            post.name = f"backup{number}"
        check_name(post.name)
        backup_files.compressor(post.compression_algorithm or self._algorithm())
        if post.expires_at is not None:
            post.expires_at = normal_time(post.expires_at)

    async def create(
        self,
        contents: Contents,
        post: BackupsPost,
        caller: Caller | None,
        *,
        taken: str,
        gone: str,
        report: Report | None = None,
        check_here: Callable[[], None] = lambda: None,
    ) -> None:
        """Make the archive, whole or not at all, when it is the caller's turn. Raises ConflictError `taken`, NotFoundError `gone`,
        DriverError, and what `check_here` raises at the end: whether the volume is still where the archive is."""
        host, row = self._host, contents.row
        expires_at = "" if post.expires_at in (None, ZERO_TIME) else str(post.expires_at)
        new = NewBackup(post.name, host.now(), expires_at, post.volume_only, post.optimized_storage)
        path = self._path(row, post.name)

        def check_wanted() -> None:
            check_here()
            # Its plan has gone with the row, and another may have the name
            if all(backup.id != made for backup in self.rows(row)):
                raise ConflictError(f'Backup "{post.name}" was deleted while it was made')

        async def write() -> None:
            self._make_base()
            path.parent.mkdir(mode=0o700, exist_ok=True)
            async with host.packing.turn(caller), self._items(contents, post, path) as items:
                told = None if report is None else counter("", report, stage="create_backup")
                try:
                    await backup_files.write_archive(path, items, self._chosen(post), told, check_wanted)
                finally:
                    with contextlib.suppress(OSError):  # it stays with this archive in it, or others
                        path.parent.rmdir()
            check_here()

        with self._plans.new("backup.create", details={VOLUME: str(row.id), NAME: post.name}) as plan:
            try:
                made_row = transactions.create_backup(row.id, host.member_id(), new)
                outcome = await self._plans.begin(plan, made_row, refusals={"gone": NotFoundError(gone)})
            except DuplicateError:
                raise ConflictError(taken) from None
            made = int(outcome.rows[0][0][0] or 0)
            await self._plans.run(plan, write, subject_id=made)

    def _chosen(self, post: BackupsPost) -> str:
        return post.compression_algorithm or self._algorithm()

    async def stream(self, contents: Contents, post: BackupsPost, caller: Caller | None) -> AsyncGenerator[bytes, None]:
        """Yield an archive that is kept nowhere, from the caller's turn on. Only an optimized one passes over the disk. Raises
        DriverError."""
        self._make_base()
        spool = self._base / f"{UPLOAD}{self._host.clock_ns()}"
        async with (
            self._host.packing.turn(caller),
            self._items(contents, post, spool) as items,
            contextlib.aclosing(backup_files.packed(items, self._chosen(post))) as chunks,
        ):
            async for chunk in chunks:
                yield chunk

    @contextlib.asynccontextmanager
    async def _items(
        self, contents: Contents, post: BackupsPost, path: Path
    ) -> AsyncIterator[list[FileItem | TreeItem]]:
        """Give what an archive consists of, in order, for as long as the block lasts. `path`: where it may spool."""
        volume, ids = contents.volume, snapshot_ids(self._host, contents.row)
        driver = self._host.storage[contents.volume.pool.driver]
        form = driver.stream_formats[0]
        optimized = post.optimized_storage and form not in (TAR, RAW)
        if volume.kind == "virtual-machine" and not optimized:
            _check_apart(contents.snapshots)
        if contents.prepare is not None:
            await contents.prepare()
        contents.check()

        def document(name: str, content: Mapping[str, Any]) -> TreeItem:
            return TreeItem(as_file(name, self.yaml_of(content), path.with_name(f"{UPLOAD}index")))

        items: list[FileItem | TreeItem] = [document(backup_files.INDEX, contents.index(optimized))]
        async with contextlib.AsyncExitStack() as held:
            if optimized:
                items += self._streams(contents, ids, form, path.with_name(f"{path.name}.stream"))
            else:
                for name in (*contents.snapshots, ""):
                    prefix = backup_prefix(name, volume.kind)
                    found = await held.enter_async_context(driver.readable(volume, name))
                    contents.check()
                    later = partial(read_later, self._host, contents.row, name, ids)
                    if volume.is_disk:
                        disk = await _disk(found, f"{prefix}.img")
                        items.append(
                            FileItem(disk.name, disk.size, later(still(self._host, volume, name, disk.chunks)))
                        )
                    if volume.content == "block":
                        continue
                    left_out = (*contents.beside, *([DISK_FILE] if volume.is_disk else ()))
                    items.append(TreeItem(later(tar_of(found, prefix=prefix, without=left_out))))
                    items += [document(f"{prefix}/{file}", give(name)) for file, give in contents.beside.items()]
            yield items

    async def yaml_of(self, document: Mapping[str, Any]) -> AsyncGenerator[bytes, None]:
        """Yield a document, of which only a part is in memory at a time. Raises ApiError."""
        size = 0
        for write in yaml_parts(document):
            part = await self.on_index(write)
            size += len(part)
            if size > backup_files.INDEX_BYTES_MAX:
                raise too_long()
            yield part

    @contextlib.asynccontextmanager
    async def spooled(self, document: Mapping[str, Any]) -> AsyncIterator[BinaryIO]:
        """Give a document as a file that is gone afterwards. Raises ApiError, OSError."""
        path = self._base / f"{UPLOAD}{self._host.clock_ns()}-notes"
        try:
            await save(self.yaml_of(document), path)
            with await asyncio.to_thread(path.open, "rb") as file:
                yield file
        finally:
            path.unlink(missing_ok=True)

    def _streams(self, contents: Contents, ids: Mapping[str, int], form: str, path: Path) -> Iterator[TreeItem]:
        """Give the streams of the driver's own format, each as a file. One after the other they wait at `path` until they are whole."""
        driver, volume, parent = self._host.storage[contents.volume.pool.driver], contents.volume, ""
        for name in (*contents.snapshots, ""):
            chunks = read_later(self._host, contents.row, name, ids, driver.send(volume, name, form, parent=parent))
            yield TreeItem(as_file(f"{backup_prefix(name, volume.kind)}.bin", chunks, path))
            parent = name

    # --- changing and removing ------------------------------------------------------------------------------

    async def rename(self, row: VolumeRow, name: str, new: str, users: Iterable[int]) -> None:
        """Give a backup another name, unless one of the instances that use the volume is busy: a move takes it along under the old one. Whichever
        name its row has, there is such a file. Raises BadRequestError, ConflictError, OSError."""
        check_name(new)
        old_path, new_path = self._path(row, name), self._path(row, new)
        if new_path.exists() or any(backup.name == new for backup in self.rows(row)):
            raise ConflictError(f'Backup "{new}" already exists')
        try:
            new_path.hardlink_to(old_path)
        except FileNotFoundError:
            raise ConflictError(f'Backup "{name}" is still being written, or is being removed') from None
        try:
            here = transactions.still_here(row.id, self._host.member_id())
            idle = Transaction((), tuple(map(alone, users)))
            await self._host.commit(joined(here, idle, transactions.rename_backup(row.id, name, new)), refusals=busy())
        except OutcomeUnknownError:  # `reconcile` removes the name that has no row
            raise
        except ApiError:
            new_path.unlink(missing_ok=True)
            raise
        old_path.unlink(missing_ok=True)

    async def drop(self, volume_id: int, name: str) -> None:
        """Remove file and row of a backup of this member. Raises ApiError, OSError."""
        path = self._base / str(volume_id) / name
        await asyncio.to_thread(path.unlink, missing_ok=True)
        await self._host.commit(transactions.delete_backup(volume_id, name))
        await backup_files.remove_archive(path)  # it may have been finished just before its row went

    def strays(self) -> set[int]:
        """Return the volumes of which backups lie here though they are another member's, or nobody's. Raises OSError."""
        database, own = self._host.database(), self._host.member_id()
        kept = {int(path.name) for path in self._base.glob("*") if path.name.isdecimal()}
        return {number for number in kept if (row := queries.by_id(database, number)) is None or row.node_id != own}

    async def reconcile(self) -> None:
        """Files and rows that lost each other, and unfinished files, go: after a start. Those of volumes that others have taken over
        stay: they may be nowhere but here. Raises ApiError, OSError."""
        database = self._host.database()
        rows = queries.volumes(database, node_id=self._host.member_id())
        others = [row for number in sorted(self.strays()) if (row := queries.by_id(database, number)) is not None]
        wanted = {str(row.id): {one.name for one in self.rows(row)} for row in (*rows, *others) if row.type != "image"}
        for row in () if leases.lost(database) - {self._host.member_id()} else rows:  # who is lost may have the files
            for name in wanted.get(str(row.id), ()):
                if not self._path(row, name).is_file():
                    await self.drop(row.id, name)
        for directory in self._base.iterdir() if self._base.is_dir() else ():
            for path in directory.iterdir() if directory.is_dir() else (directory,):
                if path.name not in wanted.get(directory.name, ()):
                    path.unlink()
            if directory.is_dir() and not wanted.get(directory.name):
                directory.rmdir()

    # --- what comes in --------------------------------------------------------------------------------------

    async def on_index(self, work: Callable[..., T], *arguments: object) -> T:
        """Return the result of reading or writing an index. One at a time, also when cancelled: many such threads leave the event loop no turn."""
        async with self._indexing:
            return await to_the_end(asyncio.to_thread(work, *arguments))

    async def save_upload(self, chunks: AsyncIterator[bytes], project: str) -> Path:
        """Write an upload for a project into a file; whoever gets it removes it. Raises DriverError when there is no room, MemberError
        when the project has none, and what `chunks` raises."""
        self._make_base()
        path = self._base / f"{UPLOAD}{self._host.clock_ns()}"
        try:
            with _storing():
                await save(self._within(chunks, path, project), path)
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        return path

    async def _within(self, chunks: AsyncIterator[bytes], path: Path, project: str) -> AsyncIterator[bytes]:
        """Yield what is written to `path`, while all uploads of a project that still lie here fit into what is left of its limit."""
        uploads, unseen = self._host.uploads, 0
        left = disk_left(self._host.database(), project)
        async for chunk in chunks:
            uploads.add(project, path, len(chunk))
            unseen += len(chunk)
            if unseen >= LOOK_EVERY_BYTES or (left is not None and uploads.bytes_of(project, exactly=False) > left):
                left, unseen = disk_left(self._host.database(), project), 0
                if left is not None and uploads.bytes_of(project) > left:
                    raise MemberError(
                        f'The uploads of project "{project}" are larger together than the {left >> 20} MiB that are left'
                        ' of its "limits.disk"',
                        remedy="send one at a time, compressed, or delete what the project doesn't need",
                    )
            yield chunk

    async def in_passing(self, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
        """Yield an upload that is kept nowhere. Raises as `save_upload`: what it becomes may be on the same disk."""
        self._make_base()
        with _storing():
            async for piece in with_room(chunks, self._base):
                yield piece


@contextlib.contextmanager
def _storing() -> Iterator[None]:
    try:
        yield
    except ConnectionError:
        raise
    except OSError as error:
        raise DriverError(f"Failed to store the upload: {error.strerror or error}") from error


def check_name(name: str) -> None:
    """Raise BadRequestError for a name that no backup can have."""
    if "/" in name:
        raise BadRequestError("Backup names may not contain slashes")
    check_snapshot_name(name)


def _check_apart(snapshots: Collection[str]) -> None:
    """Raise BadRequestError if the disk of one snapshot of a machine would have the name of another one's directory, in Incus' format."""
    for name in snapshots:
        if f"{name}.img" in snapshots:
            raise BadRequestError(
                f'A backup can\'t tell the snapshots "{name}" and "{name}.img" apart: rename one of them'
            )


async def _disk(found: Path, name: str) -> FileItem:
    """Return a disk as one file of the archive."""
    path, size = await on_pool(disk_at, found)
    return FileItem(name, size, backup_files.plain_file(path))
