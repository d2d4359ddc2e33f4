"""/1.0/images: import, list, show, change, export, delete; aliases; and the copies between members (docs/rest-api.md 11).

Owns the shapes of requests and answers: bodies that stream in and out. Handlers parse and call services; they must
hold no rule, nor a whole image in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from functools import cached_property, partial
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl

from aiohttp import ClientError as ClientError_
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from incus_actors import lazy
from incus_actors.errors import (
    BadRequestError,
    ClientError,
    ForbiddenError,
    NotFoundError,
)
from incus_actors.gateway.image_transfer import send_image, write_file
from incus_actors.model.images import (
    Image,
    ImageAliasName,
    ImagePatch,
    ImagePut,
    ImagesPost,
)
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    accepted,
    check_etag,
    decode_json,
    etag_of,
    project_of,
    read_body,
    read_json,
    sync,
    url_of,
)
from incus_actors.rest.jobs import begin, shown_when_long, start
from incus_actors.rest.listing import listed, project_listed
from incus_actors.rest.routes.images.image_push_routes import SECRET, token_of
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.gateway.visible_operations import VisibleOperations
    from incus_actors.image_form import ImageForm
    from incus_actors.services.images.aliases import check_wished
    from incus_actors.services.images.images import ImageService, Upload, editable

if TYPE_CHECKING:
    from incus_actors.drivers.images.base import ImageFiles
    from incus_actors.gateway.operations import Operation
    from incus_actors.model.caller import Caller
    from incus_actors.services.images.requests import HasToken

_ONE = "/1.0/images/{fingerprint:[^/]+}"
_CHUNK_BYTES = 256 << 10
_BROKEN = (ConnectionError, asyncio.IncompleteReadError, ClientError_, HttpProcessingError)
_EXTENSIONS = {"": "tar", **{name: f"tar.{name}" for name in ("gz", "xz", "bz2", "zst", "lzma", "lz4")}}


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", "/1.0/images", get_images, access="shared", project_scoped=True, collection="of projects"),
        RouteSpec("POST", "/1.0/images", post_images, access="shared", forward="target", project_scoped=True),
        RouteSpec("GET", _ONE, get_image, access="shared", project_scoped=True),
        RouteSpec("PUT", _ONE, put_image, project_scoped=True),
        RouteSpec("PATCH", _ONE, patch_image, project_scoped=True),
        RouteSpec("DELETE", _ONE, delete_image, project_scoped=True),
        RouteSpec("GET", f"{_ONE}/export", export_image, access="shared", project_scoped=True, forward=_holder),
        RouteSpec("POST", f"{_ONE}/refresh", refresh_image, project_scoped=True),
        RouteSpec("GET", "/internal/images/replicas", get_replicas, access="member"),
        RouteSpec(
            "GET", "/internal/images/{fingerprint}/export", export_to_member, access="member", consistency="local"
        ),
    ]


def _service(request: web.Request) -> ImageService:
    return gateway(request).services.images


def _fingerprint(request: web.Request) -> str:
    return request.match_info["fingerprint"]


# --- list and show ----------------------------------------------------------------------------------------------


async def get_images(request: web.Request) -> web.StreamResponse:
    """URLs or images, filtered; strangers see public ones."""
    asked = project_listed(request) if caller(request).trusted else project_of(request)
    found = _service(request).requests.listed(asked, caller(request))
    return await listed(request, found, lambda one: url_of("images", one.fingerprint))


def _asked(request: web.Request) -> tuple[str, str, str, Caller, HasToken]:
    """Return which image is asked for, and what says whether the caller may see it."""
    has_token = VisibleOperations(gateway(request).operations, caller(request)).has_token
    return project_of(request), _fingerprint(request), request.query.get("secret", ""), caller(request), has_token


async def _shown(request: web.Request) -> Image:
    return await _service(request).requests.shown(*_asked(request))


async def get_replicas(request: web.Request) -> web.StreamResponse:
    """GET /internal/images/replicas: who has which image, and what is on its way."""
    return sync(await _service(request).replicas())


async def get_image(request: web.Request) -> web.StreamResponse:
    """One image; the beginning of its fingerprint is enough."""
    image = await _shown(request)
    return sync(image, etag=etag_of(editable(image)))


# --- import -----------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _told() -> Iterator[None]:
    """Say in the operation what went wrong with a body."""
    try:
        yield
    except _BROKEN as error:
        raise ClientError(f"The upload was interrupted: {error}") from error
    except ValueError as error:  # a malformed form
        raise BadRequestError(str(error)) from error


class _Body:
    """A request body on its way into an operation: the answer waits until it has been read, or given up."""

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self._over = asyncio.Event()

    async def metadata(self) -> AsyncIterator[bytes]:
        """Yield a plain body: the whole image."""
        with _told():
            async for chunk in self._request.content.iter_chunked(_CHUNK_BYTES):
                yield chunk
        self._over.set()

    def rootfs(self) -> AsyncIterator[bytes] | None:
        """There is no second part."""
        return None

    async def taken(self, operation: Operation) -> None:
        """Return when the operation has read it; what it doesn't want is dropped, so that the client gets its answer."""
        waiting = {spawn(self._over.wait(), name="upload is read"), spawn(operation.wait(), name="upload is refused")}
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()
        with contextlib.suppress(*_BROKEN):  # the client has gone: it doesn't wait for an answer
            while await self._request.content.read(_CHUNK_BYTES):
                pass


class _Parts(_Body):
    """A multipart body: `metadata`, then `rootfs`."""

    @cached_property
    def _form(self) -> ImageForm:
        return ImageForm(self._request.headers, self._request.content)

    async def metadata(self) -> AsyncIterator[bytes]:
        """Yield the first part."""
        with _told():
            async for chunk in self._form.part("metadata"):
                yield chunk

    async def rootfs(self) -> AsyncIterator[bytes]:
        """Yield the second part."""
        with _told():
            async for chunk in self._form.part("rootfs", "rootfs.img"):  # the second: of a virtual machine
                yield chunk
        self._over.set()


async def post_images(request: web.Request) -> web.StreamResponse:
    """Take an image in; the operation ends when it is checked and registered."""
    token = token_of(request) if SECRET in request.headers else None
    is_wish = request.content_type == "application/json"
    if not caller(request).trusted and (token is None or is_wish):  # a token is for the bytes of one image
        raise ForbiddenError
    if is_wish:
        return await _post_json(request)
    if token is not None and token.caller is not None:
        gateway(request).operations.check_room(token.caller)
    body = _Parts(request) if request.content_type == "multipart/form-data" else _Body(request)
    upload = _upload(request, project_of(request) if token is None else token.project or "default", body)
    taking = _service(request).requests.take(upload, token, caller(request))
    operation = start(request, taking, upload.project, token=token)
    operation.open_to_others = True  # whoever sends it can keep it waiting
    await body.taken(operation)
    return accepted(operation)


def _upload(request: web.Request, project: str, body: _Body) -> Upload:
    """Return what the headers say of the image that the body brings."""
    headers = request.headers
    aliases = _listed(headers.get("X-Incus-aliases", ""), "alias")
    check_wished([ImageAliasName(name=name) for name in aliases])
    return Upload(
        project=project,
        metadata=body.metadata(),
        rootfs=body.rootfs(),
        filename=headers.get("X-Incus-filename", ""),
        public=headers.get("X-Incus-public", headers.get("X-LXD-public", "")).lower() in ("1", "t", "true"),
        properties=dict(parse_qsl(headers.get("X-Incus-properties", ""), keep_blank_values=True)),
        expected_fingerprint=headers.get("X-Incus-fingerprint", ""),
        aliases=dict.fromkeys(aliases, ""),
        profiles=_listed(headers["X-Incus-profiles"], "profile") if "X-Incus-profiles" in headers else None,
    )


def _listed(header: str, name: str) -> list[str]:
    """Return the values of a header such as "alias=a&alias=b"."""
    return [value for key, value in parse_qsl(header) if key == name]


async def _post_json(request: web.Request) -> web.StreamResponse:
    body = await read_body(request)

    async def pass_on(member: int) -> web.StreamResponse:
        return await gateway(request).forwarder.forward(request, member, body=body)

    requests, post = _service(request).requests, decode_json(body, ImagesPost)
    return begin(request, await requests.create(project_of(request), post, pass_on, caller(request)))


# --- change and delete ------------------------------------------------------------------------------------------


async def put_image(request: web.Request) -> web.StreamResponse:
    """Replace what can be changed."""
    service, project, fingerprint = _service(request), project_of(request), _fingerprint(request)
    put = await read_json(request, ImagePut)
    await service.update(project, fingerprint, put, caller(request), expect=partial(check_etag, request))
    return sync()


async def patch_image(request: web.Request) -> web.StreamResponse:
    """Change single fields and properties."""
    service, project, fingerprint = _service(request), project_of(request), _fingerprint(request)
    patch = await read_json(request, ImagePatch)
    await service.patch(project, fingerprint, patch, caller(request), expect=partial(check_etag, request))
    return sync()


async def delete_image(request: web.Request) -> web.StreamResponse:
    """Remove an image, also one that instances were made from."""
    return begin(
        request, _service(request).requests.delete(project_of(request), _fingerprint(request), caller(request))
    )


async def refresh_image(request: web.Request) -> web.StreamResponse:
    """Replace an image by a newer one from where it came."""
    return begin(request, _service(request).requests.refresh(project_of(request), _fingerprint(request)))


# --- export -----------------------------------------------------------------------------------------------------


async def export_image(request: web.Request) -> web.StreamResponse:
    """The files, from this member or through it from one that has them."""
    async with (
        shown_when_long(request, "Exporting image"),
        _service(request).requests.exported(*_asked(request)) as (image, files),
    ):
        if files.rootfs_file is None:
            extension = "squashfs" if files.rootfs_format == "squashfs" else _EXTENSIONS.get(files.compression, "tar")
            name = f"{image.fingerprint}.{extension}"
            headers = {
                "Content-Type": "application/octet-stream",
                "Content-Disposition": f"inline;filename={name}",
                "X-Incus-Type": "incus",
            }
            response = web.StreamResponse(headers=headers)
            response.content_length = files.size_bytes
            await response.prepare(request)
            await write_file(response, files.metadata_file)
            await response.write_eof()
            return response
        return await export_split(request, image.fingerprint, files)


async def _holder(request: web.Request) -> int | None:
    """Return a member that has the image's files, None if we do."""
    return _service(request).requests.holder((await _shown(request)).fingerprint, caller(request))


async def export_split(request: web.BaseRequest, fingerprint: str, files: ImageFiles) -> web.StreamResponse:
    """Answer multipart/form-data with parts "metadata" and "rootfs", as written by Go."""
    boundary = f"incus-actors-{fingerprint[:32]}"
    rootfs = "rootfs.img" if files.rootfs_format == "qcow2" else "rootfs"
    names = {
        "metadata": f"meta-{fingerprint}.{_EXTENSIONS.get(files.compression, 'tar')}",
        rootfs: f"{fingerprint}.{files.rootfs_format}",
    }
    content_type = f"multipart/form-data; boundary={boundary}"
    response = web.StreamResponse(headers={"Content-Type": content_type, "X-Incus-Type": "incus"})
    await response.prepare(request)
    for part, path in (("metadata", files.metadata_file), (rootfs, files.rootfs_file)):
        if path is None:
            continue
        head = (
            f'--{boundary}\r\nContent-Disposition: form-data; name="{part}"; filename="{names[part]}"\r\n'
            "Content-Type: application/octet-stream\r\n\r\n"
        )
        await response.write(head.encode())
        await write_file(response, path)
        await response.write(b"\r\n")
    await response.write(f"--{boundary}--\r\n".encode())
    await response.write_eof()
    return response


async def export_to_member(request: web.Request) -> web.StreamResponse:
    """The files for another member, in a private format; only full fingerprints."""
    service, fingerprint = _service(request), _fingerprint(request)
    files = service.files(fingerprint)
    if files is None:
        raise NotFoundError("Image not found")
    with service.hold(fingerprint):
        return await send_image(request, files)
