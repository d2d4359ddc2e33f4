"""One download of an image: who wants it, how much of it lies here, and what is written down of where it came from.

Used by DownloadsActor only. Must never count the same bytes twice for one project.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

import msgspec

from incus_actors.domain.image_times import time_of
from incus_actors.drivers.images.base import ImageFiles, ImageMetadata
from incus_actors.drivers.images.sources import Offer
from incus_actors.errors import ConflictError, NotFoundError
from incus_actors.model.images import Image, ImageOrigin, ImageUpdateSource
from incus_actors.model.transaction import NOTHING, Transaction, joined
from incus_actors.state.queries import images as queries
from incus_actors.state.reader import Reader, has_table
from incus_actors.state.transactions import unchanged
from incus_actors.state.transactions.images import NewImage, NewSource, amend, set_filename

if TYPE_CHECKING:
    from incus_actors.actors.images.downloads import Wish

LOOK_S: Final = 0.1
LOOK_BYTES: Final = 64 << 10  #: a thousand that stand still cost no look at the database


class Transfer(msgspec.Struct):
    """Bytes on their way to this member, and where they are. `wishes`: the project of each who wants to register them. `pins` keeps the files from
    when they are whole: until then their fingerprint is only the word of a server, which takes as long as it likes."""

    task: asyncio.Task[tuple[Offer, ImageFiles, ImageMetadata] | Exception]
    pins: ExitStack
    progress: list[str | int] = msgspec.field(default_factory=lambda: ["metadata", 0, 0, 0])
    parts: dict[str, int] = {}  #: bytes of each so far
    wishes: list[str] = []

    async def wait(self, check: Callable[[], object]) -> None:
        """Return when it has ended. `check` is called while it grows, and may raise."""
        seen = 0
        while not (await asyncio.wait({self.task}, timeout=LOOK_S))[0]:
            if (size := sum(self.parts.values())) >= seen + LOOK_BYTES:
                seen = size
                check()


def bytes_for(project: str, transfers: Iterable[Transfer]) -> int:
    """Return how much has come of those that a project is waiting for."""
    return sum(sum(one.parts.values()) for one in transfers if project in one.wishes and not one.task.done())


def key_of(origin: ImageOrigin) -> str:
    """Return what two requests for the same bytes from the same place have in common."""
    parts = (origin.protocol, origin.server, origin.fingerprint, origin.secret, origin.certificate, origin.project)
    tenant = (origin.asked_for,) if origin.confined else ()  # nobody waits for another project's turn
    return hashlib.sha256(msgspec.json.encode((*parts, origin.confined, *tenant))).hexdigest()


def here_already(image: Image, files: ImageFiles) -> tuple[Offer, ImageFiles, ImageMetadata]:
    """Return what would come."""
    offer = Offer(image.fingerprint, image.type, image.architecture, files.size_bytes, properties=image.properties)
    return offer, files, ImageMetadata(image.architecture, 0, type=image.type)


def source_of(origin: ImageOrigin, follow: str) -> NewSource | None:
    """Return where newer ones come from, which are called `follow` there."""
    if not follow:
        return None
    numbers = {name: number for number, name in queries.PROTOCOLS.items()}
    number = numbers.get(origin.protocol, 0)
    return NewSource(origin.server, number, origin.certificate, follow, confined=origin.confined)


def _name_at(origin: ImageOrigin, image: Image) -> str:
    """Return the name under which an image came from that server, "" if it didn't."""
    source = image.update_source
    return source.alias if isinstance(source, ImageUpdateSource) and source.server == origin.server else ""


def needs_no_proof(known: Image, origin: ImageOrigin, wish: Wish) -> bool:
    """Return whether a server needn't show the bytes of an image that is here. With the fingerprint of a private one it could have that
    published, or become its source."""
    return wish.cached or bool(_name_at(origin, known)) or not (wish.public or wish.follow)


def _is_in_line(known: Image, old: Image, origin: ImageOrigin, wish: Wish) -> bool:
    """Return whether an image that is here can succeed `old`, and lose nothing that somebody has wanted of it."""
    name = _name_at(origin, known)
    if wish.cached:  # it stays as it is, but for the aliases that it inherits
        return bool(name) or known.cached or not old.aliases
    alike = (name, known.public, known.auto_update) == (wish.follow, old.public, old.auto_update)
    return bool(name) and (known.cached or alike)


def as_successor(
    db: Reader, origin: ImageOrigin, wish: Wish, known: queries.ImageRecord | None
) -> tuple[Wish, Transaction]:
    """Return a wish with what the image that it replaces is by now, and the guard of that: it may have been closed to strangers during
    the download. `known`: the new one, if it is there. Raises NotFoundError if the old one was deleted, ConflictError if the new one is another's."""
    old = queries.by_id(db, wish.replaces) if wish.replaces else None
    if old is not None:
        image, same = old.image, Transaction((), (unchanged.since_now(db, unchanged.IMAGE, old.id),))
    elif not wish.replaces:
        return wish, NOTHING
    elif known is not None:  # another refresh was faster
        image, same = known.image, NOTHING
    else:
        raise NotFoundError("The image was deleted while it was refreshed")
    if known is not None and not _is_in_line(known.image, image, origin, wish):
        raise ConflictError(
            f'Its source names the image "{known.image.fingerprint[:12]}", which the project has already as another one',
            remedy="use that one, or delete it and refresh again",
        )
    now = {"public": image.public, "auto_update": image.auto_update, "profiles": tuple(image.profiles)}
    return msgspec.structs.replace(wish, **now), same


def as_wished(db: Reader, known: queries.ImageRecord | None, wish: Wish, new: NewImage) -> Transaction:
    """Return what gives an image that is here already the file name, expiry, properties and profiles that a wish names; the rest stays."""
    if known is None:
        return NOTHING
    profile_ids = new.profile_ids if wish.names_profiles else None
    counted = has_table(db, "projects_usage")
    named = set_filename(known.id, wish.filename, counted=counted) if wish.filename else NOTHING
    return joined(amend(known.id, time_of(wish.expires_at), wish.properties, profile_ids), named)
