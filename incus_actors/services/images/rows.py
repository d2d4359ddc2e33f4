"""Rows of images: found and written with Incus' texts, for the services of images and of their aliases."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from incus_actors.actors.host import Host
from incus_actors.consensus.commit import DuplicateError
from incus_actors.errors import ConflictError, NotFoundError
from incus_actors.model.transaction import Transaction
from incus_actors.state.database import Database
from incus_actors.state.queries import images as queries
from incus_actors.state.queries.images import ImageRecord
from incus_actors.state.queries.projects import owner_id, owner_of
from incus_actors.state.reader import Reader
from incus_actors.state.transactions.images import TOPICS
from incus_actors.tasks import interruptible

DUPLICATE = "Image with same fingerprint already exists"


def check_project(database: Reader, project: str) -> None:
    """Raise NotFoundError for a project that isn't there: a list would only be empty."""
    if not owner_id(database, project, "images"):
        raise NotFoundError("Check if project has images: fetch project: Project not found")


def find_record(database: Database, project: str, fingerprint: str, text: str = "Image not found") -> ImageRecord:
    """Return the image of a fingerprint or of the beginning of one. Raises NotFoundError with `text`."""
    with database.snapshot() as snapshot:
        found = queries.find(snapshot, project, fingerprint) if fingerprint else None
    if found is None:
        raise NotFoundError(text)
    return found


@contextlib.asynccontextmanager
async def while_counted(host: Host, project: str, fingerprint: str) -> AsyncIterator[None]:
    """Keep the files of an image in this block, for a reader who takes as long as he likes. Where its project limits its disks, the block ends with
    NotFoundError when the image is deleted: they would stay, and no longer count."""

    def look(_index: int = 0, topics: frozenset[str] = frozenset(TOPICS)) -> None:
        if topics.isdisjoint(TOPICS):
            return
        owner = owner_of(host.database(), project, "images")
        if (owner is None or owner.config.get("limits.disk")) and not queries.find(
            host.database(), project, fingerprint
        ):
            interrupt()

    async with interruptible(NotFoundError("The image was deleted while it was read")) as interrupt:
        with host.pins.hold(fingerprint), contextlib.ExitStack() as afterwards:
            afterwards.callback(host.consensus().subscribe_applied(look))
            look()
            yield


def missing(project: str, name: str) -> NotFoundError:
    """Return Incus' text for an instance that isn't there to be published."""
    return NotFoundError(f'Failed to fetch instance "{name}" in project "{project}": Instance not found')


async def commit(host: Host, transaction: Transaction, alias: str = "") -> None:
    """Raises NotFoundError for an image that is gone, ConflictError for one or an `alias` that is there."""
    taken = ConflictError(f'Alias "{alias}" already exists')
    refusals = {"gone": NotFoundError("Image not found"), "exists": taken, "alias": taken}
    try:
        await host.commit(transaction, refusals=refusals)
    except DuplicateError as duplicate:
        if duplicate.column.startswith("images."):
            raise ConflictError(DUPLICATE) from None
        raise
