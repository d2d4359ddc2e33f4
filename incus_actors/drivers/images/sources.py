"""Images on other servers: what they are, and their bytes.

Owns the three ways to ask (docs/rest-api.md 11): simplestreams catalogues, other Incus servers, and plain addresses that answer with
a hash. Used by the actor that downloads and by the services that ask what a name means; every byte comes through `Web`. Must
never say that an image is what its server called it: whoever stores it compares the hash.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec

from incus_actors.domain import simplestreams
from incus_actors.domain.names import one_line
from incus_actors.domain.simplestreams import StreamError, StreamFile, StreamImage
from incus_actors.drivers.images.base import ImageFiles, Source
from incus_actors.drivers.images.catalogues import Catalogues, below
from incus_actors.drivers.images.pulled import Pulled
from incus_actors.drivers.images.reading import ReadingRoom, Said
from incus_actors.drivers.images.web import Way, Web, WebError, leads_to
from incus_actors.drivers.storage.backup_files import plain_file
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.image_form import ImageForm
from incus_actors.model import architectures
from incus_actors.model.images import FINGERPRINT, Image, ImageOrigin

SIZE_BYTES_MAX: Final = 64 << 30
_OBJECT_BYTES_MAX: Final = 1 << 20
_OBJECT_PARTS_MAX: Final = 10_000  #: lists and maps: nothing else runs in this process while they are made
_CHUNK_BYTES: Final = 256 << 10
_FINGERPRINT_LENGTH: Final = 64
_FAILED: Final = "Failed getting remote image info: Failed getting image: "
NOT_FOUND: Final = "The requested image couldn't be found"

Told = Callable[[str, int, int], None]  #: part ("metadata", "rootfs"), bytes so far, bytes in all (0: not known)


class Incoming(msgspec.Struct, frozen=True):
    """The bytes of an image: metadata (or unified) file first, then the root file system."""

    metadata: Source
    rootfs: Source | None


class Offer(msgspec.Struct, frozen=True):
    """What a server says that it has. Times in seconds since the epoch or RFC 3339, as given; "" and 0 are none."""

    fingerprint: str
    kind: str
    architecture: str
    size_bytes: int
    filename: str = ""
    created_at: str | int = 0
    expires_at: str | int = 0
    public: bool = False
    properties: Mapping[str, str] = msgspec.field(default_factory=dict)
    aliases: tuple[str, ...] = ()
    stream: StreamImage | None = None
    address: str = ""  #: of the file that makes the difference, for messages


class RemoteImages:
    """Asks other servers. One per daemon: it keeps the catalogues that it has read."""

    def __init__(self, web: Web) -> None:
        self._web = web
        self._catalogues = Catalogues(web)
        self._room = ReadingRoom()

    async def look_up(self, origin: ImageOrigin, project: str) -> Offer:
        """Return what an origin means now to somebody of a project. Raises ApiError with Incus' texts."""
        if not origin.confined:
            return await self._found(origin, lambda _size: None)
        async with self._room.reading(project) as said:
            return await self._found(origin, said)

    def turn(self, origin: ImageOrigin) -> AbstractAsyncContextManager[object]:
        """Return what is held while an image is fetched from there, or brought there. Administrators wait for nobody."""
        return self._room.turn(origin.asked_for, "transfer") if origin.confined else nullcontext()

    async def _found(self, origin: ImageOrigin, said: Said) -> Offer:
        match origin.protocol:
            case "simplestreams":
                return await self._in_catalogue(origin, said)
            case "incus" | "lxd" | "":
                return await self._on_incus(origin, said)
            case "direct":
                return await self._at_address(origin)
            case _:
                raise BadRequestError("Unsupported protocol")

    @asynccontextmanager
    async def open(self, origin: ImageOrigin, offer: Offer, told: Told) -> AsyncIterator[Incoming]:
        """Open the bytes of an offer. Reading them raises ApiError."""
        way = _way(origin)
        if offer.stream is not None:
            files = (("metadata", offer.stream.metadata), ("rootfs", offer.stream.rootfs))
            metadata, rootfs = (self._file(origin.server, way, part, file, told) for part, file in files)
            yield Incoming(metadata, rootfs)
        elif origin.protocol == "direct":
            chunks = self._web.file(
                offer.address,
                way,
                size_bytes=None,
                limit_bytes=SIZE_BYTES_MAX,
                told=lambda done: told("metadata", done, 0),
            )
            yield Incoming(chunks, None)
        else:
            async with self._exported(origin, offer, way, told) as incoming:
                yield incoming

    def _file(self, server: str, way: Way, part: str, file: StreamFile, told: Told) -> Pulled:
        return self._web.file(
            below(server, file.path),
            way,
            size_bytes=file.size_bytes,
            limit_bytes=SIZE_BYTES_MAX,
            told=lambda done: told(part, done, file.size_bytes),
        )

    # --- simplestreams ----------------------------------------------------------------------------------------------

    async def _in_catalogue(self, origin: ImageOrigin, said: Said) -> Offer:
        wanted = origin.fingerprint or origin.alias
        kind: simplestreams.Kind = "virtual-machine" if origin.kind == "virtual-machine" else "container"
        kept = await self._catalogues.read(origin.server, _way(origin), origin.fingerprint, said)
        try:
            found = kept.catalogue.find(wanted, origin.architectures or architectures.supported(), kind)
        except StreamError as error:
            raise MemberError(f"{_FAILED}{error}") from error
        if found is None and kept.problem is not None:
            # as Incus says it: without its first words while the server doesn't answer at all
            failed = _FAILED if isinstance(kept.problem, StreamError) else "Failed getting image: "
            raise MemberError(f"{failed}Failed parsing stream: {kept.problem}") from kept.problem
        if found is None:
            raise MemberError(f"{_FAILED}{NOT_FOUND}")
        return Offer(
            fingerprint=found.fingerprint,
            kind=found.kind,
            architecture=found.architecture,
            size_bytes=found.size_bytes,
            filename=found.metadata.path.rpartition("/")[2],
            created_at=found.created_at,
            expires_at=found.expires_at,
            public=True,
            properties=found.properties,
            aliases=found.aliases,
            stream=found,
            address=below(origin.server, found.rootfs.path),
        )

    # --- other Incus servers ------------------------------------------------------------------------------------------

    async def _on_incus(self, origin: ImageOrigin, said: Said) -> Offer:
        wanted = origin.fingerprint or origin.alias
        if not FINGERPRINT.fullmatch(wanted.lower()):
            wanted = await self._target_of(origin, wanted, said) or origin.fingerprint
        found = await self._object(origin, f"/1.0/images/{quote(wanted, safe='')}", said, secret=True)
        try:
            image = msgspec.convert(found, Image, strict=False)
            if not FINGERPRINT.fullmatch(image.fingerprint):
                raise ValueError("its fingerprint is none")
            if image.architecture:
                architectures.number_of(image.architecture)
        except (msgspec.ValidationError, RecursionError, ValueError) as error:
            raise MemberError(f"Failed getting image: the server's answer is no image: {error}") from error
        if not image.fingerprint.startswith(wanted.lower()):
            raise MemberError(f"Failed getting image: the server offers {image.fingerprint} instead of {wanted!r}")
        return Offer(
            fingerprint=image.fingerprint,
            kind=image.type,
            architecture=image.architecture,
            size_bytes=image.size,
            filename=image.filename,
            created_at=image.created_at,
            expires_at=image.expires_at,
            public=image.public,
            properties=image.properties,
            aliases=tuple(alias.name for alias in image.aliases),
        )

    async def _target_of(self, origin: ImageOrigin, name: str, said: Said) -> str:
        """Return what an alias stands for, "" if there is none: the stock client calls a public image that is to be kept up to date by its alias
        where others have a fingerprint. Raises NotFoundError if it can be nothing else."""
        try:
            alias = await self._object(origin, f"/1.0/images/aliases/{quote(name, safe='')}", said)
        except NotFoundError:
            if origin.fingerprint:
                return ""
            raise
        target = alias.get("target")
        return target if isinstance(target, str) and len(target) <= _FINGERPRINT_LENGTH else ""

    async def _object(self, origin: ImageOrigin, path: str, said: Said, *, secret: bool = False) -> dict[str, Any]:
        url = _incus_url(origin, path, secret=secret)
        answer = await self._web.get(url, _way(origin), limit_bytes=_OBJECT_BYTES_MAX, said=said)
        try:
            envelope = answer_in(answer.body)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise MemberError(
                f"Failed to fetch {below(origin.server, path)}: {answer.status}, but no answer of an Incus server"
            ) from error
        metadata = envelope.get("metadata")
        if answer.status == 404:
            raise NotFoundError(str(envelope.get("error") or "Image not found")[:500])
        if answer.status != 200 or not isinstance(metadata, dict):
            raise MemberError(str(envelope.get("error") or f"the server answered {answer.status}")[:500])
        return metadata

    @asynccontextmanager
    async def _exported(self, origin: ImageOrigin, offer: Offer, way: Way, told: Told) -> AsyncIterator[Incoming]:
        url = _incus_url(origin, f"/1.0/images/{offer.fingerprint}/export", secret=True)
        done = 0

        def count(part: str) -> Callable[[int], None]:
            before = done

            def tell(bytes_: int) -> None:
                nonlocal done
                done = before + bytes_
                told(part, done, offer.size_bytes)

            return tell

        async with self._web.response(url, way) as response:
            if response.status != 200:
                said = one_line(f"{response.status} {response.reason}")
                raise WebError(f"Failed to fetch the image from {origin.server}: {said}")
            if response.content_type != "multipart/form-data":
                yield Incoming(_counted(response.content.iter_chunked(_CHUNK_BYTES), count("metadata")), None)
                return
            form = ImageForm(response.headers, response.content)
            yield Incoming(
                _counted(form.part("metadata"), count("metadata")),
                _counted(form.part("rootfs", "rootfs.img"), count("rootfs")),
            )

    async def push(self, files: ImageFiles, target: ImageOrigin, told: Told, profiles: Sequence[str] = ()) -> None:
        """Bring an image to a server that has given `target.secret` for it; returns when it is registered there. Raises
        ApiError."""
        way, url, boundary = _way(target), f"{target.server.rstrip('/')}/1.0/images", secrets.token_hex(16)
        split = files.rootfs_file is not None
        kind = f"multipart/form-data; boundary={boundary}" if split else "application/octet-stream"
        headers = {"Content-Type": kind, "X-Incus-secret": target.secret, "X-Incus-fingerprint": files.fingerprint}
        if profiles:
            headers["X-Incus-profiles"] = urlencode([("profile", name) for name in profiles])
        body = _counted(_body(files, boundary), lambda done: told("image", done, files.size_bytes))
        async with self._web.response(url, way, headers=headers, data=body) as response:
            answer = _envelope(await response.content.read(_OBJECT_BYTES_MAX), url)
        operation = answer.get("metadata")
        if response.status != 202 or not isinstance(operation, dict):
            raise MemberError(str(answer.get("error") or f"{url} answered {response.status}")[:500])
        told_of = operation.get("metadata")
        secret = told_of.get("secret", "") if isinstance(told_of, dict) else ""
        wait = f"{target.server.rstrip('/')}/1.0/operations/{quote(str(operation.get('id')), safe='')}/wait"
        async with self._web.response(f"{wait}?{urlencode({'secret': secret})}", way) as response:
            ended = _envelope(await response.content.read(_OBJECT_BYTES_MAX), wait)
        result = ended.get("metadata")
        if response.status != 200 or not isinstance(result, dict) or result.get("status_code") != 200:
            reason = result.get("err") if isinstance(result, dict) else ended.get("error")
            raise MemberError(str(reason or f"{wait} answered {response.status}")[:500])

    # --- addresses ----------------------------------------------------------------------------------------------------

    async def _at_address(self, origin: ImageOrigin) -> Offer:
        if not origin.server:
            raise BadRequestError("Missing URL")
        headers = {
            "Incus-Server-Architectures": ", ".join(architectures.supported()),
            "Incus-Server-Version": "6.0.4",
        }
        answer = await self._web.get(origin.server, _way(origin), limit_bytes=1 << 10, headers=headers, method="HEAD")
        fingerprint = answer.headers.get("Incus-Image-Hash") or answer.headers.get("LXD-Image-Hash") or ""
        address = answer.headers.get("Incus-Image-URL") or answer.headers.get("LXD-Image-URL") or ""
        if not fingerprint:
            raise MemberError("Missing Incus-Image-Hash header")
        if not FINGERPRINT.fullmatch(fingerprint.lower()):
            raise MemberError("Invalid Incus-Image-Hash header")
        if not address:
            raise MemberError("Missing Incus-Image-URL header")
        return Offer(fingerprint.lower(), "container", "", 0, address=leads_to(origin.server, address))


def answer_in(body: bytes) -> dict[str, Any]:
    """Return what another server says. Raises MsgspecError, RecursionError."""
    if body.count(b"[") + body.count(b"{") > _OBJECT_PARTS_MAX:
        raise msgspec.DecodeError("there is too much in it")
    return msgspec.json.decode(body, type=dict[str, Any])


def _envelope(body: bytes, url: str) -> dict[str, Any]:
    try:
        return answer_in(body)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise MemberError(f"Failed to fetch {url}: no answer of an Incus server") from error


async def _body(files: ImageFiles, boundary: str) -> AsyncIterator[bytes]:
    """Yield a unified image as it is, the parts of a split one as a form."""
    if files.rootfs_file is None:
        async for chunk in plain_file(files.metadata_file):
            yield chunk
        return
    rootfs = "rootfs.img" if files.rootfs_format == "qcow2" else "rootfs"
    for name, path in (("metadata", files.metadata_file), (rootfs, files.rootfs_file)):
        head = f'--{boundary}\r\nContent-Disposition: form-data; name="{name}"; filename="{name}"\r\n'
        yield f"{head}Content-Type: application/octet-stream\r\n\r\n".encode()
        async for chunk in plain_file(path):
            yield chunk
        yield b"\r\n"
    yield f"--{boundary}--\r\n".encode()


async def _counted(chunks: AsyncIterator[bytes], told: Callable[[int], None]) -> AsyncIterator[bytes]:
    done = 0
    async for chunk in chunks:
        done += len(chunk)
        told(done)
        yield chunk


def _way(origin: ImageOrigin) -> Way:
    return Way(confined=origin.confined, certificate=origin.certificate, project=origin.asked_for)


def _incus_url(origin: ImageOrigin, path: str, *, secret: bool) -> str:
    query = {"project": origin.project} if origin.project else {}
    if secret and origin.secret:
        query["secret"] = origin.secret
    return f"{origin.server.rstrip('/')}{path}{'?' if query else ''}{urlencode(query)}"
