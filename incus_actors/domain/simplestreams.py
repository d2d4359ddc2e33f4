"""Image servers' catalogues in the simplestreams format: which images there are, under which names, in which files.

Owns the reading of `streams/v1/index.json` and of the lists of products it names; called by drivers/images/sources.py with
bytes that strangers wrote. Pure. Must never fail for one bad product, nor let a catalogue name a file of another server.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import count
from typing import Final, Literal, TypeVar

import msgspec

from incus_actors.errors import MemberError
from incus_actors.model.architectures import name_of, number_of
from incus_actors.model.images import FINGERPRINT

INDEX_PATH: Final = "streams/v1/index.json"
Kind = Literal["container", "virtual-machine"]
T = TypeVar("T")

_VERSION = re.compile(r"\d{8}(_?\d\d:?\d\d)?.*")
_METADATA: Final = ("incus.tar.xz", "lxd.tar.xz")  #: the first is preferred
#: What a root file system's item is called, what it makes, and the metadata's field with the hash of both. Best first.
_ROOTFS: Final[tuple[tuple[str, Kind, str], ...]] = (
    ("squashfs", "container", "combined_squashfs_sha256"),
    ("root.tar.xz", "container", "combined_rootxz_sha256"),
    ("disk-kvm.img", "virtual-machine", "combined_disk-kvm-img_sha256"),
    ("disk1.img", "virtual-machine", "combined_disk1-img_sha256"),
    ("uefi1.img", "virtual-machine", "combined_uefi1-img_sha256"),
)


class StreamError(MemberError):
    """The server's catalogue can't be read. The text goes behind "Failed parsing stream: "."""


class StreamFile(msgspec.Struct, frozen=True):
    """One file below the server's address."""

    path: str
    sha256: str
    size_bytes: int


class About(msgspec.Struct):
    """What a product says of all its images."""

    arch: str = ""
    os: str = ""
    release: str = ""
    release_title: str = ""
    variant: str = ""
    version: str = ""
    requirements: dict[str, str] = {}


class StreamImage(msgspec.Struct, frozen=True):
    """One image: metadata and a root file system. Times in seconds since the epoch, 0 = none."""

    fingerprint: str
    kind: Kind
    architecture: str
    aliases: tuple[str, ...]
    created_at: int
    expires_at: int
    metadata: StreamFile
    rootfs: StreamFile
    about: About
    version: str
    label: str
    ftype: str

    @property
    def size_bytes(self) -> int:
        """Return what is to be fetched."""
        return self.metadata.size_bytes + self.rootfs.size_bytes

    @property
    def properties(self) -> dict[str, str]:
        """Return what the image is to say of itself. Made anew each time: thousands of versions may share one long text."""
        about = self.about
        title = about.release_title or about.release
        found = {
            "architecture": about.arch,
            "description": f"{about.os} {title} {about.arch} ({self.label})",
            "os": about.os,
            "release": about.release,
            "serial": self.version,
            "type": self.ftype,
            "variant": about.variant,
            "version": about.version,
            **{f"requirements.{key}": value for key, value in about.requirements.items()},
        }
        return {key: value for key, value in found.items() if value}


class _Item(msgspec.Struct):
    ftype: str = ""
    path: str = ""
    sha256: str = ""
    size: int = 0
    combined_sha256: str = ""
    combined_squashfs_sha256: str = ""
    combined_rootxz_sha256: str = ""
    combined_disk_kvm_img_sha256: str = msgspec.field(default="", name="combined_disk-kvm-img_sha256")
    combined_disk1_img_sha256: str = msgspec.field(default="", name="combined_disk1-img_sha256")
    combined_uefi1_img_sha256: str = msgspec.field(default="", name="combined_uefi1-img_sha256")

    def combined(self, name: str) -> str:
        found: str = getattr(self, name.replace("-", "_"))
        return found or (self.combined_sha256 if name == "combined_rootxz_sha256" else "")


class _Version(msgspec.Struct):
    items: dict[str, _Item] = {}
    label: str = ""


class _Product(About):
    aliases: str = ""
    support_eol: str = ""
    versions: dict[str, msgspec.Raw] = {}


class _Counted:
    """A name that only counts: whoever reads it is asked for each, and other threads have their turn then."""


class _Products(msgspec.Struct):
    products: dict[_Counted, msgspec.Raw] = {}


class _Source(msgspec.Struct):
    datatype: str = ""
    path: str = ""
    products: list[str] = []


class _Index(msgspec.Struct):
    index: dict[str, msgspec.Raw] = {}


#: Names in each, with all that is below it: nothing else runs in this process while one is read, and real ones have a tenth of this
_NAMES_MAX: Final[Mapping[type, int]] = {
    _Index: 100_000,
    _Source: 100_000,  # the names of its products have colons, too: thousands in the index of a public server
    _Products: 1_000_000,  # of cloud-images.ubuntu.com maybe 250,000: thousands of versions with some sixty each
    _Product: 100_000,
    _Version: 10_000,
}
_IMAGES_MAX: Final = 50_000  #: and names of them, in one list: they stay in memory
_ALIASES_MAX: Final = 64 << 10  #: characters, of one product
_TEXT_MAX: Final = 4 << 10  #: of a path or a version: the event loop makes addresses and properties of them
_ABOUT_BYTES_MAX: Final = 64 << 10  #: no image may have more properties


def _decode(data: bytes | msgspec.Raw, type_: type[T]) -> T | None:
    """Return what a stranger's JSON says, None if it is no such thing, or has too much in it."""
    if bytes(data).count(b":") > _NAMES_MAX[type_]:
        return None
    numbers = count()

    def counted(_type: type, _name: object) -> _Counted:
        if next(numbers) == _IMAGES_MAX:
            raise ValueError("too many products")
        return _Counted()

    try:
        return msgspec.json.decode(data, type=type_, dec_hook=counted)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return None


def product_lists(index: bytes) -> list[str]:
    """Return the paths of the lists of images that an index names. Raises StreamError if it is none."""
    found = _decode(index, _Index)
    if found is None:
        raise StreamError("the index is no JSON of the simplestreams format")
    sources = [_decode(raw, _Source) for raw in found.index.values()]
    paths = [source.path for source in sources if source and source.datatype == "image-downloads" and source.products]
    return list(dict.fromkeys(path for path in paths if _inside(path)))


def images(products: bytes) -> list[StreamImage]:
    """Return the images of a list of products. What can't be used is left out. Raises StreamError if it is no list, or too long."""
    found = _decode(products, _Products)
    if found is None:
        raise StreamError("the list of products is no JSON of the simplestreams format")
    made, names = list[StreamImage](), 0
    for image in (image for raw in found.products.values() for image in _images_of(raw)):
        made.append(image)
        names += len(image.aliases)
        if len(made) + names > _IMAGES_MAX:
            raise StreamError("the list of products has too many images")
    return made


def _images_of(raw: msgspec.Raw) -> Iterator[StreamImage]:
    product = _decode(raw, _Product)
    if product is None or len(product.aliases) > _ALIASES_MAX:
        return
    try:
        number_of(product.arch)
    except ValueError:
        return
    about = About(
        *(getattr(product, name) for name in About.__struct_fields__)
    )  # without the lists that it was read from
    if len(msgspec.json.encode(about)) > _ABOUT_BYTES_MAX:
        return
    newest = True
    for version in sorted(filter(_VERSION.fullmatch, product.versions), reverse=True):
        content = _decode(product.versions[version], _Version)
        made = [] if content is None else list(_images_in(product, about, version, content, newest=newest))
        newest = newest and not made
        yield from made


def _images_in(
    product: _Product, about: About, version: str, content: _Version, *, newest: bool
) -> Iterator[StreamImage]:
    """Yield an image for each form of the root file system; of each kind, the best one of the newest version is named."""
    by_type = {item.ftype: item for item in reversed(content.items.values())}
    metadata = next((by_type[ftype] for ftype in _METADATA if ftype in by_type), None)
    if metadata is None or not _sound(metadata) or len(version) + len(content.label) > _TEXT_MAX:
        return
    seen: set[Kind] = set()
    for ftype, kind, combined in _ROOTFS:
        rootfs = by_type.get(ftype)
        fingerprint = metadata.combined(combined)
        if rootfs is None or not _sound(rootfs) or not FINGERPRINT.fullmatch(fingerprint):
            continue
        named = newest and kind not in seen
        seen.add(kind)
        yield StreamImage(
            fingerprint=fingerprint,
            kind=kind,
            architecture=name_of(number_of(product.arch)),
            aliases=_aliases(product) if named else (),
            created_at=_seconds(version[:8]),
            expires_at=_seconds(product.support_eol.replace("-", "")),
            metadata=StreamFile(metadata.path, metadata.sha256, metadata.size),
            rootfs=StreamFile(rootfs.path, rootfs.sha256, rootfs.size),
            about=about,
            version=version,
            label=content.label or version,
            ftype=ftype,
        )


def _sound(item: _Item) -> bool:
    return bool(_inside(item.path) and FINGERPRINT.fullmatch(item.sha256) and 0 < item.size < 1 << 42)


def _inside(path: str) -> bool:
    """Whether a path stays below the server's address, whatever is done with it."""
    if len(path) > _TEXT_MAX:
        return False
    parts = path.split("/")
    return (
        bool(path)
        and path.isprintable()
        and ".." not in parts
        and "" not in parts
        and "\\" not in path
        and ":" not in parts[0]
    )


def _aliases(product: _Product) -> tuple[str, ...]:
    """Return the names, each also with the architecture behind it."""
    names = [name.strip() for name in product.aliases.split(",") if name.strip()]
    return (*names, *(f"{name}/{product.arch}" for name in names))


def _seconds(day: str) -> int:
    try:
        return int(datetime.strptime(day, "%Y%m%d").replace(tzinfo=UTC).timestamp())
    except ValueError:
        return 0


class Catalogue(msgspec.Struct, frozen=True):
    """All images of one server, and how users name them."""

    images: Sequence[StreamImage]
    _by_alias: dict[str, list[StreamImage]] = msgspec.field(default_factory=dict)
    _fingerprints: set[str] = msgspec.field(default_factory=set)

    def __post_init__(self) -> None:
        self._fingerprints.update(image.fingerprint for image in self.images)
        for image in self.images:
            for alias in image.aliases:
                self._by_alias.setdefault(alias, []).append(image)

    def has(self, fingerprint: str) -> bool:
        """Return whether there is an image of this whole fingerprint."""
        return fingerprint in self._fingerprints

    def find(self, name: str, architectures: Iterable[str], kind: Kind = "container") -> StreamImage | None:
        """Return the image of an alias (the first of `architectures` that it has, else any), or of a fingerprint or its beginning; None
        if there is none. Raises StreamError if several begin so."""
        called = (
            () if FINGERPRINT.fullmatch(name) else self._by_alias.get(name, ())
        )  # who gives a whole one means those bytes
        named = [image for image in called if image.kind == kind]
        for architecture in architectures:
            for image in named:
                if image.architecture == architecture:
                    return image
        if named:  # its name says which one is wanted, or there is no other
            return named[0]
        found = {image.fingerprint: image for image in self.images if name and image.fingerprint.startswith(name)}
        if len(found) > 1:
            raise StreamError("More than one match for the provided partial fingerprint")
        return next(iter(found.values()), None)
