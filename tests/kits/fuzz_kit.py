"""Requests, frames and packets that no client of good faith sends, out of a seed: the same seed makes the same ones.

What is asked for is mostly possible, so that it gets past the first check; then one thing or two are wrong.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import re
import string
import struct
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
import msgspec
import pytest

from incus_actors.model import instances as shapes
from incus_actors.services.instances.metadata import Metadata, MetadataPatch
from incus_actors.services.instances.rebuild import RebuildPost
from incus_actors.tasks import spawn

NASTY = (
    "", " ", "\0", "a/b", "..", "../../etc/passwd", "/", "-", "-x", "é", "\U0001f4a5", "a\nb", "a\r\nX: y", "x" * 300,
    "%s%n%x", "' OR 1=1 --", "${HOME}", "true", "null", "0", "-1", "1e400", "9" * 40, "\ud800", "default", "\u202e",
    "a,b", "@", "@x", "*", "volatile.uuid", "2001-01-01T00:00:00Z", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59Z",
)  # fmt: skip
NUMBERS = (-1, 0, 1, 2, 3, 1 << 31, 1 << 32, 1 << 63, 1 << 64, -(1 << 63), 1e308, 0.5)
WORDS = (
    "c1", "c2", "s0", "tiny", "default", "local", "root", "eth0", "disk", "nic", "none", "proxy", "unix-char", "/",
    "/etc", "/etc/content", "image", "copy", "migration", "backup", "start", "stop", "restart", "freeze", "unfreeze",
    "10MiB", "1d", "@daily", "x86_64", "container", "virtual-machine", "user.x", "limits.memory", "limits.cpu",
    "boot.autostart", "raw.lxc", "raw.idmap", "security.privileged", "environment.A", "gzip", "none", "pool", "path",
    "source", "type", "size", "bridged", "parent", "c1/s0", "console", "vga", "pull", "push", "m1", "m2", "m3",
)  # fmt: skip
NAMES = {
    "name": ("c1", "c2") * 4 + ("c3", "new"),
    "snapshot": ("s0", "s0", "s1"),
    "backup": ("b0", "b0", "b1"),
    "file": ("lxc.log", "exec_x.stdout"),
    "fingerprint": ("tiny",),
    "id": ("00000000-0000-4000-8000-000100000000",),
}
BODIES: dict[tuple[str, str], type] = {
    ("POST", "/1.0/instances"): shapes.InstancesPost,
    ("PUT", "/1.0/instances"): shapes.InstancesPut,
    ("PUT", "/1.0/instances/{name}"): shapes.InstancePut,
    ("PATCH", "/1.0/instances/{name}"): shapes.InstancePatch,
    ("POST", "/1.0/instances/{name}"): shapes.InstancePost,
    ("PUT", "/1.0/instances/{name}/state"): shapes.InstanceStatePut,
    ("POST", "/1.0/instances/{name}/exec"): shapes.InstanceExecPost,
    ("POST", "/1.0/instances/{name}/rebuild"): RebuildPost,
    ("POST", "/1.0/instances/{name}/snapshots"): shapes.InstanceSnapshotsPost,
    ("POST", "/1.0/instances/{name}/snapshots/{snapshot}"): shapes.InstanceSnapshotPost,
    ("PUT", "/1.0/instances/{name}/snapshots/{snapshot}"): shapes.InstanceSnapshotPut,
    ("PATCH", "/1.0/instances/{name}/snapshots/{snapshot}"): shapes.InstanceSnapshotPut,
    ("POST", "/1.0/instances/{name}/backups"): shapes.InstanceBackupsPost,
    ("PUT", "/1.0/instances/{name}/metadata"): Metadata,
    ("PATCH", "/1.0/instances/{name}/metadata"): MetadataPatch,
}
QUERY = ("project", "target", "recursion", "filter", "all-projects", "path", "type", "secret", "force")
HEADERS = (
    "X-Incus-uid", "X-Incus-gid", "X-Incus-mode", "X-Incus-type", "X-Incus-write", "X-Incus-name", "X-Incus-pool",
    "If-Match", "Content-Type", "Range",
)  # fmt: skip


class Fuzz:
    """Draws from one seed."""

    def __init__(self, seed: int | str) -> None:
        self.rng = random.Random(seed)

    def chance(self, part: float) -> bool:
        return self.rng.random() < part

    def text(self) -> str:
        if self.chance(0.7):
            return self.rng.choice(WORDS)
        if self.chance(0.8):
            return self.rng.choice(NASTY)
        return "".join(self.rng.choice(string.printable) for _ in range(self.rng.randrange(1, 40)))

    def anything(self, depth: int = 0) -> Any:
        """Any JSON."""
        kind = self.rng.randrange(9 if depth < 3 else 6)
        match kind:
            case 0:
                return None
            case 1:
                return self.chance(0.5)
            case 2:
                return self.rng.choice(NUMBERS)
            case 3 | 4 | 5:
                return self.text()
            case 6 | 7:
                return {self.text(): self.anything(depth + 1) for _ in range(self.rng.randrange(4))}
            case _:
                return [self.anything(depth + 1) for _ in range(self.rng.randrange(4))]

    def value(self, kind: Any, depth: int = 0) -> Any:
        """A value of a documented type (as msgspec sees it), or now and then of another."""
        if self.chance(0.04):
            return self.anything(depth)
        info = msgspec.inspect
        match kind:
            case info.StructType():
                return self.body(kind, depth + 1)
            case info.UnionType():
                return self.value(self.rng.choice(kind.types), depth)
            case info.ListType():
                return [self.value(kind.item_type, depth + 1) for _ in range(self.rng.randrange(3))]
            case info.DictType():
                return {self.text(): self.value(kind.value_type, depth + 1) for _ in range(self.rng.randrange(3))}
            case info.BoolType():
                return self.chance(0.5)
            case info.IntType() | info.FloatType():
                return self.rng.choice(NUMBERS)
            case info.NoneType():
                return None
            case _:
                return self.text()

    def body(self, shape: Any, depth: int = 0) -> dict[str, Any]:
        """An object of a documented shape, with some of its fields."""
        return {field.encode_name: self.value(field.type, depth) for field in shape.fields if self.chance(0.5)}

    def encoded(self, shape: type | None) -> bytes:
        """The body of a request: JSON, or what is left of it."""
        if self.chance(0.03):
            return self.rng.choice(
                (b"", b"{", b"null", b"[" * 5000, b"\xff\xfe", b'{"a":1e999}', b"{}{}", b'"\\ud800"')
            )
        value = self.anything() if shape is None else self.body(msgspec.inspect.type_info(shape))
        data = json.dumps(value).encode()
        return data[: self.rng.randrange(len(data) + 1)] if self.chance(0.02) else data

    def path(self, pattern: str, names: dict[str, tuple[str, ...]]) -> str:
        """The path of a route with something for each `{name}`, mostly what is there."""
        parts = []
        for part in pattern.split("/"):
            if part.startswith("{"):
                known = names.get(part.strip("{}").partition(":")[0], ("x",))
                found = self.rng.choice(known) if self.chance(0.85) else self.rng.choice(NASTY)
                part = quote(found.encode("utf-8", "surrogatepass"), safe="") or "-"
            parts.append(part)
        return "/".join(parts)

    def query(self, names: tuple[str, ...]) -> str:
        """Some parameters that are known, with some values."""
        pairs = [
            f"{name}={quote(self.text().encode('utf-8', 'surrogatepass'), safe='')}"
            for name in names
            if self.chance(0.15)
        ]
        return f"?{'&'.join(pairs)}" if pairs else ""

    def request(self, method: str, pattern: str) -> tuple[str, dict[str, str], bytes | None]:
        """Path, headers and body of a request to a route."""
        path = self.path(pattern, NAMES) + self.query(QUERY)
        headers = {name: re.sub(r"[^\x20-\x7e]", "?", self.text()) for name in HEADERS if self.chance(0.05)}
        body = self.encoded(BODIES.get((method, pattern))) if method not in ("GET", "HEAD") else None
        if pattern == "/1.0/instances" and method == "POST" and self.chance(0.1):
            headers["Content-Type"], body = "application/octet-stream", self.data(5000)
        return path, headers, body

    def data(self, most: int = 200) -> bytes:
        return self.rng.randbytes(self.rng.randrange(most))

    # --- SFTP ---

    def packet(self, paths: tuple[bytes, ...]) -> bytes:
        """One packet of SFTP 3: a known request with some fields, or none."""
        number = self.rng.randrange(1 << 32).to_bytes(4, "big")
        kind = self.rng.choice((3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 200, 1, 77))
        fields = b"".join(self._field(paths) for _ in range(self.rng.randrange(1, 5)))
        body = bytes([kind]) + number + fields
        if self.chance(0.01):
            body = body[: self.rng.randrange(len(body))]
        size = len(body) if self.chance(0.995) else self.rng.choice((0, 1 << 31, len(body) + 7))
        return struct.pack(">I", size) + body

    def _field(self, paths: tuple[bytes, ...]) -> bytes:
        match self.rng.randrange(5):
            case 0 | 1 | 2:
                text = self.rng.choice((*paths, b"1", b"2", b"3", b"statvfs@openssh.com", b"hardlink@openssh.com"))
                return struct.pack(">I", len(text)) + text
            case 3:
                return struct.pack(">I", self.rng.choice((0, 1, 2, 3, 0x1A, 15, 0x80000000, 0xFFFFFFFF)))
            case _:
                return struct.pack(">Q", self.rng.choice((0, 1, 4096, 1 << 20, 1 << 62, (1 << 64) - 1)))


async def talk(session: aiohttp.ClientSession, fuzz: Fuzz, operation: dict[str, Any]) -> None:
    """Connect the sockets of an operation in any order, say nonsense, and leave."""
    names = list(operation["metadata"]["fds"])
    fuzz.rng.shuffle(names)
    url = f"/1.0/operations/{operation['id']}/websocket"
    sockets = []
    for name in names:
        if fuzz.chance(0.05):
            with pytest.raises(aiohttp.WSServerHandshakeError):
                await session.ws_connect(url, params={"secret": fuzz.rng.choice(("", "x", "é"))})
        given = {"secret": operation["metadata"]["fds"][name]}
        sockets.append(await session.ws_connect(url, params=given, timeout=aiohttp.ClientWSTimeout(ws_close=0.1)))
    for _ in range(fuzz.rng.randrange(20)):
        socket = fuzz.rng.choice(sockets)
        with contextlib.suppress(ConnectionError):
            match fuzz.rng.randrange(5):
                case 0:
                    await socket.send_bytes(fuzz.data())
                case 1:
                    await socket.send_str(
                        fuzz.rng.choice(('{"command":"signal","signal":70}', "{", "[]", "null", *NASTY[:8]))
                    )
                case 2:
                    size = {"width": fuzz.rng.choice(("0", "-1", "x", "99999999")), "height": "5"}
                    await socket.send_json({"command": "window-resize", "args": size})
                case 3:
                    await socket.ping(fuzz.data(100))
                case _:
                    await socket.send_bytes(b"")
    for socket in sockets:
        await socket.close()


async def sftp(socket: Path, instance: str, fuzz: Fuzz, outside: Path) -> bool:
    """Send packets until the helper hangs up; some name `outside`, a file of the host. Return False if the session was refused."""
    paths = (b"/etc", b"/etc/content", b"/", b"..", b"/way out", b"/new", b"", bytes(outside), b"/x" * 3000, b"/\0")
    reader, writer = await asyncio.open_unix_connection(socket)
    with contextlib.closing(writer):
        upgrade = "Host: x\r\nConnection: Upgrade\r\nUpgrade: sftp"
        writer.write(f"GET /1.0/instances/{instance}/sftp HTTP/1.1\r\n{upgrade}\r\n\r\n".encode())
        answer = await reader.readuntil(b"\r\n\r\n")
        # The instance may be stopping; a member that hardly gets the processor loses its leadership for a moment.
        if b" 400 " in answer or b" 503 " in answer:
            await asyncio.sleep(1)
            return False
        assert b" 101 " in answer, answer + await reader.read(1000)
        reading = spawn(_all_of(reader), name="what SFTP answers")
        with contextlib.suppress(ConnectionError):
            for _ in range(300):
                writer.write(fuzz.packet(paths))
                await writer.drain()
            writer.write_eof()
        async with asyncio.timeout(30):
            await reading
    return True


async def _all_of(reader: asyncio.StreamReader) -> None:
    with contextlib.suppress(ConnectionError):
        await reader.read()


def surprises(caplog: pytest.LogCaptureFixture) -> list[str]:
    """What was logged with a traceback, or as an error: nobody foresaw it."""
    return [
        f"{record.getMessage()}\n{record.exc_text or record.exc_info}"
        for record in caplog.records
        if record.levelno >= logging.ERROR or (record.exc_info and record.exc_info[0] is not None)
    ]
