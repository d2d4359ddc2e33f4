"""The files of a running virtual machine, through its agent.

Owns one SFTP session with the agent: passed on to `incus file`, or used for one file by the files API. Made by
drivers/qemu/driver.py. Paths mean something only inside the machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import stat
import struct
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from incus_actors.drivers.base import DriverError, guests_words
from incus_actors.drivers.child import Field
from incus_actors.drivers.file_access import CHUNK_BYTES, Command, FileHelper
from incus_actors.errors import NotFoundError
from incus_actors.tasks import let_others, spawn

if TYPE_CHECKING:
    from incus_actors.drivers.qemu.agent import Agent

_PART: Final = 32 << 10
_NAME_BYTES_MIN: Final = 12  #: two lengths and flags
_NAMES_MAX: Final = 4096  #: in one answer; agents send some hundred, and nobody else is answered while they are read
_MESSAGE_MAX: Final = 1 << 20
_READ, _WRITE, _APPEND, _CREATE, _TRUNCATE = 1, 2, 4, 8, 16
(_INIT, _VERSION, _OPEN, _CLOSE, _GET, _PUT, _LSTAT, _SETSTAT, _OPENDIR, _READDIR) = (1, 2, 3, 4, 5, 6, 7, 9, 11, 12)
(_REMOVE, _MKDIR, _RMDIR, _READLINK, _SYMLINK, _STATUS, _HANDLE, _NAME, _ATTRS) = (
    13,
    14,
    15,
    19,
    20,
    101,
    102,
    104,
    105,
)
_STAT, _RENAME, _REALPATH = 17, 18, 16
#: Requests → which of their first texts are paths; the target of a link stays as it is
_PATHS: Final[dict[int, tuple[bool, ...]]] = {
    **dict.fromkeys((_OPEN, _LSTAT, _SETSTAT, _OPENDIR, _REMOVE, _MKDIR, _RMDIR, _REALPATH, _STAT, _READLINK), (True,)),
    _RENAME: (True, True),
    _SYMLINK: (False, True),
}
_OK, _EOF, _MISSING = 0, 1, 2
_KINDS = {stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


def _text(value: bytes) -> bytes:
    return struct.pack(">I", len(value)) + value


class Sftp:
    """The few requests of SFTP 3 that the files API needs, one after the other."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._number = 0

    async def begin(self) -> None:
        """Agree on the version. Raises DriverError."""
        await self._send(_INIT, struct.pack(">I", 3))
        await self._receive()

    async def _send(self, kind: int, body: bytes) -> None:
        self._writer.write(struct.pack(">IB", len(body) + 1, kind) + body)
        await self._writer.drain()

    async def _receive(self) -> tuple[int, bytes]:
        await let_others()  # thousands of answers may be there before their requests
        try:
            size, kind = struct.unpack(">IB", await self._reader.readexactly(5))
            if not 1 <= size <= _MESSAGE_MAX:
                raise DriverError("The agent of the virtual machine answers with nonsense")
            return kind, await self._reader.readexactly(size - 1)
        except (asyncio.IncompleteReadError, OSError) as error:
            raise DriverError("The connection to the instance's files broke off") from error

    async def ask(self, kind: int, *parts: bytes) -> tuple[int, bytes]:
        """Return kind and body of an answer; of a status its code. Raises NotFoundError, DriverError."""
        self._number += 1
        await self._send(kind, struct.pack(">I", self._number) + b"".join(parts))
        answer, body = await self._receive()
        body = body[4:]
        if answer != _STATUS:
            return answer, body
        code = int.from_bytes(body[:4], "big")
        if code in (_OK, _EOF):
            return code, b""
        if code == _MISSING:
            raise NotFoundError("Not Found")
        said = body[8 : 8 + int.from_bytes(body[4:8], "big")].decode(errors="replace")
        raise DriverError(guests_words(said) or "Failure")

    async def handle(self, kind: int, *parts: bytes) -> bytes:
        """Open something; return its handle as requests hold it."""
        _, body = await self.ask(kind, *parts)
        return body


def _attributes(body: bytes) -> dict[str, int]:
    """Return size, uid, gid, mode and mtime of ATTRS, as far as they are there."""
    flags, at, found = int.from_bytes(body[:4], "big"), 4, dict.fromkeys(("size", "uid", "gid", "mode", "mtime"), 0)
    if flags & 1:
        found["size"], at = int.from_bytes(body[at : at + 8], "big"), at + 8
    if flags & 2:
        found["uid"], found["gid"], at = *struct.unpack_from(">II", body, at), at + 8
    if flags & 4:
        found["mode"], at = int.from_bytes(body[at : at + 4], "big"), at + 4
    if flags & 8:
        found["mtime"] = int.from_bytes(body[at + 4 : at + 8], "big")
    return found


def _names(body: bytes) -> list[bytes]:
    """Return the names of a NAME answer; how many there are, its length says as well. Raises ValueError for more than any agent sends."""
    found, at, count = [], 4, min(int.from_bytes(body[:4], "big"), len(body) // _NAME_BYTES_MIN)
    if count > _NAMES_MAX:
        raise ValueError(f"{count} names at once")
    for _ in range(count):
        texts = []
        for _ in range(2):
            size = int.from_bytes(body[at : at + 4], "big")
            texts.append(body[at + 4 : at + 4 + size])
            at += 4 + size
        flags = int.from_bytes(body[at : at + 4], "big")
        at += 4 + 8 * (flags & 1) + 8 * (flags >> 1 & 1) + 4 * (flags >> 2 & 1) + 8 * (flags >> 3 & 1)
        found.append(texts[0])
    return found


def _is_entry(name: bytes) -> bool:
    """Whether a directory can have this in it: who fetches a tree makes paths of the names, on his own machine."""
    return name not in (b"", b".", b"..") and b"/" not in name and b"\0" not in name


class AgentFiles(FileHelper):
    """A FileHelper whose other end is the agent in a machine."""

    def __init__(
        self,
        connection: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        command: Command,
        fields: Sequence[Field],
        on_close: Callable[[FileHelper], None],
    ) -> None:
        self.reader, self.writer = connection
        self._agent = connection
        self._command = command
        self._fields = dict(fields)
        self._ended = on_close
        self._answers: asyncio.Queue[Mapping[str, str] | Exception] = asyncio.Queue()
        self._work: asyncio.Task[None] | None = None
        self._failure: Exception | None = None

    async def begin(self) -> None:
        """Start what is asked for; once. The answers come by `ask`."""
        ours, theirs = socket.socketpair()
        self.reader, self.writer = await asyncio.open_connection(sock=ours)
        bytes_in, bytes_out = await asyncio.open_connection(sock=theirs)
        work = self._session if self._command == "sftp" else self._done
        self._work = spawn(work(bytes_in, bytes_out), name=f"file {self._command} in a machine")

    async def ask(self) -> dict[str, str]:
        """Return the next answer. Raises NotFoundError, DriverError."""
        answer = await self._answers.get()
        if isinstance(answer, Exception):
            raise answer
        return dict(answer)

    def check_open(self) -> None:
        """Also raise what has ended its work: a part of a file is not the file."""
        super().check_open()
        if self._failure is not None:
            raise self._failure

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self._answers.put_nowait(error)

    async def serve(self, connection: int, head: bytes) -> None:
        """Pass a local client's connection on; return when either side has left."""
        link = socket.socket(fileno=os.dup(connection))
        link.setblocking(False)
        reader, writer = await asyncio.open_connection(sock=link)
        writer.write(head)
        ways = [
            spawn(_poured(reader, self.writer), name="sftp to a machine"),
            spawn(_poured(self.reader, writer), name="sftp from a machine"),
        ]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for way in ways:
                way.cancel()
            writer.close()

    def kill(self) -> None:
        """End it now."""
        self._closed = True
        self._fail(DriverError("The connection to the instance's files broke off"))  # somebody may wait for an answer
        for _, writer in (self._agent, (self.reader, self.writer)):
            writer.close()

    async def close(self) -> None:
        """End it. Idempotent."""
        self._ended(self)
        if self._work is not None:
            self._work.cancel()
        self.kill()

    async def _session(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._answers.put_nowait({})
        asking = spawn(_requests(reader, self._agent[1]), name="sftp requests")
        try:
            await _poured(self._agent[0], writer)
        finally:
            asking.cancel()
            writer.close()

    # --- one file ---

    async def _done(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        sftp = Sftp(*self._agent)
        try:
            await sftp.begin()
            path = _text(self._fields["path"].encode())
            if self._command == "get":
                await self._get(sftp, path, writer)
            elif self._command == "put":
                await self._put(sftp, path, reader)
            else:
                await self._delete(sftp, path)
        except (DriverError, NotFoundError, OSError) as error:
            self._fail(error if not isinstance(error, OSError) else DriverError(str(error)))
        except (struct.error, IndexError, ValueError):
            self._fail(DriverError("The agent of the virtual machine answers with nonsense"))
        finally:
            writer.close()

    async def _get(self, sftp: Sftp, path: bytes, writer: asyncio.StreamWriter) -> None:
        found = _attributes((await sftp.ask(_LSTAT, path))[1])
        kind = _KINDS.get(stat.S_IFMT(found["mode"]), "file")
        self._answers.put_nowait(
            {
                "type": kind,
                **{key: str(found[key]) for key in ("uid", "gid", "size")},
                "mode": f"{stat.S_IMODE(found['mode']):o}",
                "modified": str(found["mtime"]),
            }
        )
        if self._fields.get("head") == "1":
            return
        if kind == "symlink":
            writer.write(_names((await sftp.ask(_READLINK, path))[1])[0])
        elif kind == "directory":
            handle = await sftp.handle(_OPENDIR, path)
            while (answer := await sftp.ask(_READDIR, handle))[0] == _NAME:
                writer.write(b"".join(name + b"\0" for name in _names(answer[1]) if _is_entry(name)))
                await writer.drain()
        else:
            handle, at = await sftp.handle(_OPEN, path, struct.pack(">II", _READ, 0)), 0
            while (answer := await sftp.ask(_GET, handle, struct.pack(">QI", at, _PART)))[0] > _STATUS:
                data = answer[1][4:]
                at += len(data)
                writer.write(data)
                await writer.drain()
        await writer.drain()

    async def _put(self, sftp: Sftp, path: bytes, reader: asyncio.StreamReader) -> None:
        kind = self._fields["type"]
        if kind == "symlink":
            await sftp.ask(_SYMLINK, _text(self._fields["target"].encode()), path)
        elif kind == "directory":
            try:
                await sftp.ask(_LSTAT, path)
            except NotFoundError:
                await sftp.ask(_MKDIR, path, struct.pack(">I", 0))
        else:
            append = self._fields["write"] == "append"
            flags = _WRITE | _CREATE | (_APPEND if append else _TRUNCATE)
            at = 0
            if append:
                with contextlib.suppress(NotFoundError):
                    at = _attributes((await sftp.ask(_STAT, path))[1])["size"]
            handle = await sftp.handle(_OPEN, path, struct.pack(">II", flags, 0))
            await self._owned(sftp, path, without=stat.S_ISUID | stat.S_ISGID)  # those only for the whole file
            self._answers.put_nowait({})
            while data := await reader.read(_PART):
                await sftp.ask(_PUT, handle, struct.pack(">Q", at), _text(data))
                at += len(data)
            await sftp.ask(_CLOSE, handle)
        if kind != "symlink":
            await self._owned(sftp, path)
        self._answers.put_nowait({})

    async def _owned(self, sftp: Sftp, path: bytes, *, without: int = 0) -> None:
        uid, gid, mode = (self._fields.get(name, "") for name in ("uid", "gid", "mode"))
        if uid or gid:
            now = _attributes((await sftp.ask(_STAT, path))[1])
            owner = struct.pack(">III", 2, int(uid or now["uid"]), int(gid or now["gid"]))
            await sftp.ask(_SETSTAT, path, owner)
        if mode:
            await sftp.ask(_SETSTAT, path, struct.pack(">II", 4, int(mode, 8) & ~without))

    async def _delete(self, sftp: Sftp, path: bytes) -> None:
        found = _attributes((await sftp.ask(_LSTAT, path))[1])
        await sftp.ask(_RMDIR if stat.S_ISDIR(found["mode"]) else _REMOVE, path)
        self._answers.put_nowait({})


async def _poured(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, RuntimeError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()


async def _requests(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Pass a client's requests on, until it has left or says what is none."""
    with contextlib.suppress(OSError, RuntimeError, asyncio.IncompleteReadError), contextlib.closing(writer):
        while 0 < (size := int.from_bytes(await reader.readexactly(4), "big")) <= _MESSAGE_MAX:
            writer.write(_text(from_root(await reader.readexactly(size))))
            await writer.drain()
            await let_others()


def from_root(request: bytes) -> bytes:
    """Return a request whose paths begin at "/", as in a container. The agent would begin in its own directory, and `incus file delete v1/root/x`
    sends "root/x"."""
    parts, at = [request[:5]], 5
    for is_path in _PATHS.get(request[0], ()):
        end = at + 4 + int.from_bytes(request[at : at + 4], "big")
        if end > len(request):
            return request  # the agent says what is wrong with it
        text, at = request[at + 4 : end], end
        parts.append(_text(b"/" + text if is_path and not text.startswith(b"/") else text))
    return b"".join((*parts, request[at:]))


class MachineFiles:
    """The sessions of all machines, by instance, so that they end with it."""

    def __init__(self) -> None:
        self._open: dict[Path, set[FileHelper]] = {}

    async def begin(self, instance_dir: Path, agent: Agent, command: Command, fields: Sequence[Field]) -> AgentFiles:
        """Return a session that does `command`. Raises BadRequestError without an agent."""
        connection = await agent.upgraded("/1.0/sftp", "sftp")
        opened = self._open.setdefault(instance_dir, set())
        helper = AgentFiles(connection, command, fields, opened.discard)
        opened.add(helper)
        await helper.begin()
        return helper

    async def end(self, instance_dir: Path) -> None:
        """End all of a machine."""
        for helper in tuple(self._open.pop(instance_dir, ())):
            await helper.close()
