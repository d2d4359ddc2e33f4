"""An instance's files, through a helper process that no link leads out of.

Owns the conversation with helpers/files_helper.py: an SFTP session, or one file at a time. Used by the instance drivers'
`files`, which say where the helper goes in, and by the instance services. It must never open a path of an instance here.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import heapq
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from itertools import islice
from pathlib import Path
from typing import Literal

from msgspec import Struct

from incus_actors.drivers.base import DriverError, IdMapEntry
from incus_actors.drivers.child import Conversation, Field, helper_argv
from incus_actors.errors import ApiError, BadRequestError, NotFoundError
from incus_actors.tasks import let_others, spawn

CHUNK_BYTES = 1 << 18
NAMES_BYTES_MAX = 4 << 20  #: of one directory: it costs the daemon some 30 times as much memory
NAMES_AT_ONCE = 10_000  #: sorted in one turn of the event loop; half a million take it for a second
_BROKE_OFF = (
    "the connection to the instance's files broke off; what is written to a tmpfs must fit into its limits.memory"
)
FileKind = Literal["file", "directory", "symlink"]
Command = Literal["sftp", "get", "put", "delete"]


class FileInfo(Struct, frozen=True):
    """What is at a path, with the ids that the instance sees. `mode` has no type bits; `modified` is seconds since the
    epoch; `size` bytes of what follows."""

    kind: str
    uid: int
    gid: int
    mode: int
    modified: int
    size: int


class NewFile(Struct, frozen=True):
    """What to make. None leaves an existing file's owner or mode, and is root or 0644 (0755) for a new one."""

    path: str
    kind: FileKind = "file"
    uid: int | None = None
    gid: int | None = None
    mode: int | None = None
    append: bool = False
    target: str = ""  #: of a link


class FileHelper:
    """One helper that is inside. `reader` and `writer` are the raw connection once it has said that it is ready."""

    _closed = False

    def __init__(self, talk: Conversation, on_close: Callable[[FileHelper], None]) -> None:
        self._talk = talk
        self._on_close = on_close
        self.reader, self.writer = talk.streams()

    async def ask(self) -> dict[str, str]:
        """Return its next message. Raises NotFoundError, DriverError with what the kernel says; as `check_open`."""
        answer = dict(await self._talk.receive() or [("error", _BROKE_OFF)])
        if "error" in answer:
            self.check_open()
            if int(answer.get("errno", "0")) in (errno.ENOENT, errno.ENOTDIR):
                raise NotFoundError("Not Found")
            if int(answer.get("errno", "0")) == errno.ESRCH:  # its init, through which the helper enters
                raise BadRequestError("The instance is stopping")
            raise DriverError(answer["error"])
        return answer

    def check_open(self) -> None:
        """Raise BadRequestError if it was ended under the hands of who uses it."""
        if self._closed:
            raise BadRequestError("The instance was stopped or removed while its files were in use")

    async def serve(self, connection: int, head: bytes) -> None:
        """Have an "sftp" helper write `head` to a client's connection and talk with it directly; return when it has left."""
        with socket.socket(fileno=os.dup(self.writer.get_extra_info("socket").fileno())) as control:
            socket.send_fds(control, [head], [connection])  # nothing else is on its way: there is room
        while await self.reader.read(CHUNK_BYTES):
            pass

    def kill(self) -> None:
        """End it now: what it held of the instance's volume is free when `close` returns."""
        self._closed = True
        self._talk.child.kill()

    async def close(self) -> None:
        """End it. Idempotent."""
        self._closed = True
        self._on_close(self)
        self._talk.child.kill()
        await self._talk.finish()


class FileHelpers:
    """The helpers of one driver, by instance, so that none keeps a volume busy that is to go away."""

    def __init__(self) -> None:
        self._open: dict[Path, set[FileHelper]] = {}

    async def begin(
        self, instance_dir: Path, command: Command, fields: Iterable[Field], *, pidfd: int | None = None
    ) -> FileHelper:
        """Start a helper for this instance; `fields` say where it goes in and what it does there."""
        given = [*fields, *([("pidfd", str(pidfd))] if pidfd is not None else [])]
        passed = () if pidfd is None else (pidfd,)
        talk = await Conversation.begin(helper_argv("files_helper", command), pass_fds=passed)
        opened = self._open.setdefault(instance_dir, set())
        helper = FileHelper(talk, opened.discard)
        opened.add(helper)
        talk.send(given)
        return helper

    async def end(self, instance_dir: Path) -> None:
        """End all of an instance: it stops, or its volume goes away."""
        await asyncio.gather(*(helper.close() for helper in tuple(self._open.pop(instance_dir, ()))))

    async def end_all(self) -> None:
        """End all."""
        for instance_dir in tuple(self._open):
            await self.end(instance_dir)


def map_fields(entries: Sequence[IdMapEntry]) -> list[Field]:
    """Return the lines of uid_map and gid_map."""
    return [
        (f"{kind}_map", f"{entry.container} {entry.host} {entry.size}")
        for kind in ("uid", "gid")
        for entry in entries
        if entry.kind in {kind, "both"}
    ]


# --- what is done with one ----------------------------------------------------------------------------------


async def look(helper: FileHelper) -> FileInfo:
    """Return what a "get" helper found. Raises NotFoundError, DriverError."""
    answer = await helper.ask()
    return FileInfo(
        kind=answer["type"],
        uid=int(answer["uid"]),
        gid=int(answer["gid"]),
        mode=int(answer["mode"], 8),
        modified=int(answer["modified"]),
        size=int(answer["size"]),
    )


async def content(helper: FileHelper) -> AsyncIterator[bytes]:
    """Yield what follows after `look`. Raises BadRequestError at the end if that may have been a part only."""
    while data := await helper.reader.read(CHUNK_BYTES):
        yield data
    helper.check_open()


async def names(listing: AsyncIterator[bytes]) -> list[str]:
    """Return the names in a directory, sorted, out of its `content`. Raises BadRequestError when there are too many."""
    found = bytearray()
    async for chunk in listing:
        found += chunk
        if len(found) > NAMES_BYTES_MAX:
            raise BadRequestError("There are too many files in this directory to list them at once: use SFTP")
    unsorted, parts, result = found.split(b"\0")[:-1], list[list[str]](), list[str]()
    for at in range(0, len(unsorted), NAMES_AT_ONCE):
        parts.append(sorted(name.decode("utf-8", "replace") for name in unsorted[at : at + NAMES_AT_ONCE]))
        await let_others()
    merged = heapq.merge(*parts)
    while part := list(islice(merged, NAMES_AT_ONCE)):
        result += part
        await let_others()
    return result


async def write(helper: FileHelper, new: NewFile, body: AsyncIterator[bytes]) -> None:
    """Give a "put" helper what it is to write, and wait until it is there. Raises NotFoundError, DriverError."""
    await helper.ask()
    if new.kind != "file":
        return
    outcome = spawn(_problem(helper), name="outcome of a file")  # it comes early when the disk is full
    try:
        async for chunk in body:
            if outcome.done() or not await _given(helper, chunk):
                break
        else:
            with contextlib.suppress(OSError):  # it says why it went away
                helper.writer.write_eof()
        problem = await outcome
    finally:
        outcome.cancel()
    if problem is not None:
        raise problem


async def _given(helper: FileHelper, chunk: bytes) -> bool:
    """Return whether a helper still takes bytes."""
    try:
        helper.writer.write(chunk)
        await helper.writer.drain()
    except ConnectionError:
        return False
    return True


async def _problem(helper: FileHelper) -> ApiError | None:
    """Return what its next message says has gone wrong."""
    try:
        await helper.ask()
    except ApiError as error:
        return error
    return None


def path_fields(path: str) -> list[Field]:
    """Return the field that names a file. Raises BadRequestError for what can be no path."""
    if "\0" in path:
        raise BadRequestError("Invalid path")
    return [("path", path)]


def new_fields(new: NewFile) -> list[Field]:
    """Return what a "put" helper wants to know."""
    if "\0" in new.target:
        raise BadRequestError("Invalid target of a symbolic link")
    return [
        *path_fields(new.path),
        ("type", new.kind),
        ("target", new.target),
        ("write", "append" if new.append else "overwrite"),
        ("uid", "" if new.uid is None else str(new.uid)),
        ("gid", "" if new.gid is None else str(new.gid)),
        ("mode", "" if new.mode is None else f"{new.mode:o}"),
    ]


def owner_fields(*, own_users: bool, single: bool = False) -> list[Field]:
    """Return how the helper is to see owners: those of the instance's own user namespace, or a `single` one."""
    return [("users", "own" if own_users else "host"), ("owner", "single" if single else "any")]
