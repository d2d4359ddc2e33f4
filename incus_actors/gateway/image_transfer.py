"""Image files between members, over HTTPS with the member certificates (docs/design.md D9).

Owns the private format of `GET /internal/images/<fingerprint>/export`: the metadata (or unified) file, directly
followed by the root file system, sizes in headers. Used by ImagesActor through its ImageFetcher. Must never hand on a
stream that ended early as a whole one.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from http.client import HTTPResponse
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web

from incus_actors import lazy
from incus_actors.actors.images.images import IncomingImage
from incus_actors.drivers.images.pulled import Download, Line, Pulled
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.gateway.forwarding import is_accepted

with lazy.imports():
    from incus_actors.drivers.images import dialing

if TYPE_CHECKING:
    from incus_actors.drivers.images.base import ImageFiles
    from incus_actors.gateway.forwarding import Forwarder

METADATA_SIZE = "X-Incus-Actors-Metadata-Size"
ROOTFS_SIZE = "X-Incus-Actors-Rootfs-Size"  #: absent for a unified image
FROM = "X-Incus-Actors-From"  #: the byte that this answer begins with
ATTEMPTS_MAX = 4  #: in a row, without a new byte
_OFFSET = re.compile(r"[0-9]{1,15}")
_CHUNK_BYTES = 1 << 20  #: each is a turn for a thread
_AT_ONCE_BYTES = 128 << 10  #: a socket holds a little more


class MemberImages:
    """An ImageFetcher: opens images on other members."""

    def __init__(self, forwarder: Forwarder) -> None:
        self._forwarder = forwarder

    @asynccontextmanager
    async def __call__(self, member_id: int, fingerprint: str) -> AsyncIterator[IncomingImage]:
        """See ImageFetcher. Raises MemberError."""
        name = f"Failed getting the image from member {member_id}"
        download = Download(self._door(member_id, fingerprint), name=name, attempts_max=ATTEMPTS_MAX)
        try:
            headers = await download.begin()
            try:
                metadata_size = int(headers.get(METADATA_SIZE, ""))
                rootfs_size = int(headers[ROOTFS_SIZE]) if ROOTFS_SIZE in headers else None
            except ValueError as error:
                raise MemberError(f"{name}: {error}") from error
            metadata = Pulled(download, metadata_size, shared=True)
            yield IncomingImage(metadata, None if rootfs_size is None else Pulled(download, rootfs_size, shared=True))
        finally:
            download.close()

    def _door(self, member_id: int, fingerprint: str) -> Callable[[int, Line], HTTPResponse]:
        """Return what opens an image from a byte on, in a thread: everything that only the event loop may ask is asked now."""
        url = str(self._forwarder.url(member_id, f"/internal/images/{fingerprint}/export"))
        tls, accepted = self._forwarder.tls(), self._forwarder.accepted()

        def check(certificate: bytes | None) -> None:
            if not is_accepted(certificate, accepted):
                raise MemberError(f"member {member_id} shows a foreign certificate")

        def connect(begin: int, line: Line) -> HTTPResponse:
            answer = dialing.request(f"{url}?from={begin}", line, {}, tls=tls, check_certificate=check)
            said = "" if answer.status == 200 else f"answered {answer.status}: {_text(answer)}"
            if not said and begin and answer.headers.get(FROM) != str(begin):
                said = "can't go on in the middle of an image"
            if said:
                answer.close()
                raise MemberError(f"member {member_id} {said}")
            return answer

        return connect


def _text(answer: HTTPResponse) -> str:
    return answer.read1(300).decode(errors="replace")


async def send_image(request: web.Request, files: ImageFiles) -> web.StreamResponse:
    """Answer with the files of an image in the private format, with `?from=` from a byte on. Raises BadRequestError, NotFoundError."""
    paths = [files.metadata_file, *([files.rootfs_file] if files.rootfs_file is not None else [])]
    try:
        sizes = [(await asyncio.to_thread(path.stat)).st_size for path in paths]
    except FileNotFoundError:  # its removal was under way when it was found
        raise NotFoundError("Image not found") from None
    begin = request.query.get("from", "0")
    if not _OFFSET.fullmatch(begin) or int(begin) > sum(sizes):
        raise BadRequestError("Invalid offset")
    headers = {"Content-Type": "application/octet-stream", METADATA_SIZE: str(sizes[0]), FROM: begin}
    if len(sizes) > 1:
        headers[ROOTFS_SIZE] = str(sizes[1])
    response = web.StreamResponse(headers=headers)
    skip = int(begin)
    response.content_length = sum(sizes) - skip
    await response.prepare(request)
    for path, size in zip(paths, sizes, strict=True):
        if skip < size:
            await write_file(response, path, skip)
        skip = max(0, skip - size)
    await response.write_eof()
    return response


async def write_file(response: web.StreamResponse, path: Path, begin: int = 0) -> None:
    """Send a file from a byte on; read in a thread, paced by the peer. Raises NotFoundError."""
    try:
        file = await asyncio.to_thread(path.open, "rb")
    except FileNotFoundError:
        raise NotFoundError("Image not found") from None
    try:
        file.seek(begin)
        while chunk := await asyncio.to_thread(file.read, _CHUNK_BYTES):
            # What a socket doesn't take at once is copied, and again for each part of it that it takes
            for at in range(0, len(chunk), _AT_ONCE_BYTES):
                await response.write(memoryview(chunk)[at : at + _AT_ONCE_BYTES])
    finally:
        file.close()
