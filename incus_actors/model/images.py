"""Images as the REST API shows and takes them (docs/rest-api.md 11).

Owns the shapes, in Incus' order of fields; used by services and rest. Must hold no behaviour.
"""

from __future__ import annotations

import re

import msgspec
from msgspec import field

from incus_actors.model.instances import ZERO_TIME

FINGERPRINT = re.compile(r"[0-9a-f]{64}")  #: a whole one


class ImageAliasName(msgspec.Struct, kw_only=True):
    """An alias inside an image."""

    name: str
    description: str = ""


class ImageUpdateSource(msgspec.Struct, kw_only=True):
    """Where newer versions of an image come from."""

    alias: str = ""
    certificate: str = ""
    protocol: str = ""
    server: str = ""
    image_type: str = ""


class ImageOrigin(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An image on another server, as somebody named it. `protocol`: simplestreams, incus, or direct (`server` is an address
    that answers with a hash then). `confined`: asked for by a caller who may reach public addresses only. `project` is the one
    on that server, `asked_for` ours."""

    protocol: str
    server: str
    alias: str = ""
    fingerprint: str = ""
    certificate: str = ""
    secret: str = ""
    project: str = ""
    kind: str = ""
    architectures: tuple[str, ...] = ()
    confined: bool = False
    asked_for: str = ""


class Image(msgspec.Struct, kw_only=True):
    """One image."""

    auto_update: bool = False
    properties: dict[str, str] = {}
    public: bool = False
    expires_at: str = ZERO_TIME
    profiles: list[str] = []
    aliases: list[ImageAliasName] = []
    architecture: str = ""
    cached: bool = False
    filename: str = ""
    fingerprint: str = ""
    size: int = 0
    update_source: ImageUpdateSource | msgspec.UnsetType = msgspec.UNSET
    type: str = "container"
    created_at: str = ZERO_TIME
    last_used_at: str = ZERO_TIME
    uploaded_at: str = ZERO_TIME
    project: str = "default"
    locations: list[str] = []  #: members that have its file; ours, not Incus'


class ImageAlias(msgspec.Struct, kw_only=True):
    """`GET /1.0/images/aliases/<a>`."""

    description: str = ""
    target: str = ""
    name: str = ""
    type: str = "container"


# --- requests -----------------------------------------------------------------------------------------------


class ImagePut(msgspec.Struct, kw_only=True):
    """`PUT /1.0/images/<fp>`: the whole writable part."""

    auto_update: bool = False
    properties: dict[str, str] = {}
    public: bool = False
    expires_at: str = ZERO_TIME
    profiles: list[str] | None = None


class ImagePatch(msgspec.Struct, kw_only=True):
    """`PATCH /1.0/images/<fp>`: what is absent stays; properties are merged."""

    auto_update: bool | None = None
    properties: dict[str, str] | None = None
    public: bool | None = None
    expires_at: str | None = None
    profiles: list[str] | None = None


class ImageSource(msgspec.Struct, kw_only=True):
    """Where `POST /1.0/images` with a JSON body wants an image from."""

    type: str = ""
    mode: str = ""
    name: str = ""
    alias: str = ""
    fingerprint: str = ""
    server: str = ""
    protocol: str = ""
    url: str = ""
    certificate: str = ""
    secret: str = ""
    project: str = ""
    image_type: str = ""


class ImagesPost(msgspec.Struct, kw_only=True):
    """`POST /1.0/images` with a JSON body."""

    source: ImageSource = field(default_factory=ImageSource)
    auto_update: bool = False
    properties: dict[str, str] = {}
    public: bool = False
    expires_at: str = ZERO_TIME
    profiles: list[str] | None = None
    aliases: list[ImageAliasName] = []
    filename: str = ""
    compression_algorithm: str = ""


class ImageExportPost(msgspec.Struct, kw_only=True):
    """`POST /1.0/images/<fp>/export`: push it to another server."""

    target: str = ""
    secret: str = ""
    certificate: str = ""
    aliases: list[ImageAliasName] = []
    project: str = ""
    profiles: list[str] = []


class ImageAliasPost(msgspec.Struct, kw_only=True):
    """`POST /1.0/images/aliases`."""

    name: str = ""
    description: str = ""
    target: str = ""
    type: str = ""


class ImageAliasPut(msgspec.Struct, kw_only=True):
    """`PUT /1.0/images/aliases/<a>`."""

    description: str = ""
    target: str = ""


class ImageAliasPatch(msgspec.Struct, kw_only=True):
    """`PATCH /1.0/images/aliases/<a>`."""

    description: str | None = None
    target: str | None = None


class ImageAliasRename(msgspec.Struct, kw_only=True):
    """`POST /1.0/images/aliases/<a>`."""

    name: str = ""
