"""Images between members: what breaks off goes on where it stopped, and what ends early is no image."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.pulled import Pulled
from incus_actors.errors import MemberError, NotFoundError
from incus_actors.gateway.image_transfer import MemberImages, send_image

METADATA, ROOTFS = os.urandom(700_000), os.urandom(2_000_000)


class Sender:
    """Another member, whose connections break after `cut` bytes, `cuts` times."""

    def __init__(self, directory: Path) -> None:
        (directory / "m").write_bytes(METADATA)
        (directory / "r").write_bytes(ROOTFS)
        self.files = ImageFiles("a" * 64, directory / "m", directory / "r", 2_700_000, "squashfs", "")
        self.cut, self.cuts, self.asked = 0, 0, list[str]()
        self.asks_for_end = False

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(request.query["from"])
        if self.cuts == 0:
            return await send_image(request, self.files)
        self.cuts -= 1
        whole = METADATA + ROOTFS
        begin = int(request.query["from"])
        sizes = {"X-Incus-Actors-Metadata-Size": str(len(METADATA)), "X-Incus-Actors-Rootfs-Size": str(len(ROOTFS))}
        response = web.StreamResponse(headers={**sizes, "X-Incus-Actors-From": str(begin)})
        response.content_length = len(whole) - begin
        await response.prepare(request)
        await response.write(whole[begin : begin + self.cut])
        assert request.transport is not None
        request.transport.close()
        return response


async def fetched(sender: Sender) -> tuple[bytes, bytes]:
    app = web.Application()
    app.router.add_get("/internal/images/{fingerprint}/export", sender.answer)
    async with TestServer(app) as server:
        forwarder: Any = SimpleNamespace(
            tls=lambda: None,
            accepted=lambda: (),
            url=lambda _member, path: server.make_url("/").origin().join(aiohttp.client.URL(path)),
        )
        async with MemberImages(forwarder)(2, "a" * 64) as incoming:
            assert isinstance(incoming.metadata, Pulled)
            assert isinstance(incoming.rootfs, Pulled)
            metadata, rootfs = bytearray(), bytearray()
            await incoming.metadata.into(metadata.extend)
            parts = incoming.rootfs

            def sink(piece: memoryview) -> None:
                if sender.asks_for_end and not rootfs:
                    assert parts.end_from(5) == ROOTFS[5:]
                rootfs.extend(piece)

            await parts.into(sink)
            return bytes(metadata), bytes(rootfs)


async def test_a_copy_goes_on_where_it_stopped(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    sender.cut, sender.cuts = 500_000, 3
    assert await fetched(sender) == (METADATA, ROOTFS)
    assert sender.asked == ["0", "500000", "1000000", "1500000"]


async def test_the_end_may_come_first(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    sender.asks_for_end = True
    assert await fetched(sender) == (METADATA, ROOTFS)
    assert sender.asked == ["0", "700005"]


async def test_one_that_never_ends_is_given_up(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    sender.cut, sender.cuts = 0, 99
    with pytest.raises(MemberError, match="unexpected EOF"):
        await fetched(sender)
    assert len(sender.asked) == 4


async def test_an_image_that_has_just_been_removed_is_not_found(tmp_path: Path) -> None:
    files = ImageFiles("a" * 64, tmp_path / "gone", None, 1, "tar", "")
    nobody: Any = None
    with pytest.raises(NotFoundError):
        await send_image(nobody, files)
