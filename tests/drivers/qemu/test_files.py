"""What a client's SFTP requests become on their way to an agent."""

from __future__ import annotations

import asyncio
import socket

import pytest

from incus_actors.drivers.qemu.files import AgentFiles, from_root


def request(kind: int, *texts: bytes) -> bytes:
    return bytes([kind, 0, 0, 0, 7]) + b"".join(len(text).to_bytes(4, "big") + text for text in texts)


@pytest.mark.parametrize(
    ("sent", "passed"),
    [
        (request(13, b"root/x"), request(13, b"/root/x")),
        (request(3, b"x") + b"flags", request(3, b"/x") + b"flags"),
        (request(18, b"/a", b"b"), request(18, b"/a", b"/b")),
        (request(20, b"target", b"link"), request(20, b"target", b"/link")),
        (request(6, b"handle", b"data"),) * 2,
        (request(13, b"cut off")[:-1],) * 2,
        (b"\x0d",) * 2,
    ],
    ids=["remove", "open", "rename", "symlink", "write", "too short", "no number"],
)
def test_paths_begin_at_the_root(sent: bytes, passed: bytes) -> None:
    assert from_root(sent) == passed


async def test_a_file_has_its_mode_before_its_content() -> None:
    ours, (reader, writer) = [await asyncio.open_connection(sock=end) for end in socket.socketpair()]
    fields = {"path": "/key", "type": "file", "write": "overwrite", "mode": "4700"}
    files = AgentFiles(ours, "put", list(fields.items()), lambda _: None)
    await files.begin()
    files.writer.write(b"secret")
    files.writer.write_eof()
    seen: list[object] = []
    while 0o4700 not in seen:
        asked = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
        seen += {6: ["write"], 9: [int.from_bytes(asked[-4:], "big")]}.get(asked[0], [])
        writer.write(bytes([0, 0, 0, 9, 101]) + bytes(8))  # all is well
    await files.close()
    writer.close()
    assert seen == [0o700, "write", 0o4700]
