"""Whatever a form says, who reads it hears of a ValueError at most."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
from aiohttp import StreamReader

from incus_actors.image_form import LINES_MAX, ImageForm


def part(name: bytes, content: bytes = b"x", header: bytes = b"") -> bytes:
    return b'--b\r\nContent-Disposition: form-data; name="%s"\r\n%s\r\n%s\r\n' % (name, header, content)


async def read(body: bytes) -> list[bytes]:
    content = StreamReader(Mock(), 1 << 16, loop=asyncio.get_running_loop())
    content.feed_data(body)
    content.feed_eof()
    form = ImageForm({"Content-Type": "multipart/form-data; boundary=b"}, content)
    return [
        b"".join([chunk async for chunk in form.part(*names)]) for names in (["metadata"], ["rootfs", "rootfs.img"])
    ]


WHOLE = part(b"metadata") + part(b"rootfs.img", b"y") + b"--b--\r\n"
BAD = {
    "no header": part(b"metadata", header=b"\xff\r\n"),
    "a long header": part(b"metadata", header=b"a: %s\r\n" % (b"a" * 9000)),
    "a character set": part(b"_charset_", b"x" * 99) + WHOLE,
    "a form in it": part(b"metadata", header=b"Content-Type: multipart/mixed\r\n"),
    "another part": part(b"rootfs") + WHOLE,
    "no end": part(b"metadata"),
    "lines without end": b"\n" * LINES_MAX + WHOLE,
}


async def test_both_parts() -> None:
    assert await read(b"a preamble\r\n" + WHOLE) == [b"x", b"y"]


@pytest.mark.parametrize("what", BAD)
async def test_a_malformed_one(what: str) -> None:
    """A bad header of a tenant's server left a traceback."""
    with pytest.raises(ValueError, match=r"^Invalid multipart image"):
        await read(BAD[what])
