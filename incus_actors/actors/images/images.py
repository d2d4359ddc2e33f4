"""The image files of this member: fetched from other members, removed when the image is gone.

Owns which files are here and the rows that say so (`images_nodes`). Asked by the image and instance services, and by
those of other members to keep copies. Must never remove a file that somebody uses, nor trust bytes whose hash is not
the fingerprint.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

import msgspec

from incus_actors.actors.host import IMAGES_PATH, Host
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.consensus.commit import commit_if_current
from incus_actors.drivers.base import DriverError, Progress, ProgressReport
from incus_actors.drivers.images.base import ImageFiles, Source
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError, UnavailableError
from incus_actors.model.images import FINGERPRINT
from incus_actors.state.queries import images as queries
from incus_actors.state.transactions import images as transactions
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)

BARRIER_S = 5.0
AGAIN_S = 1.0
BUSY_AGAIN_S = 10.0
FETCH_S = 3600.0
COPIES_MAX = 2  #: that this member fetches at a time to keep them; those that an instance waits for don't wait
LOOK_EVERY_S = 1.0  #: whether files came, went or were written to behind our back
LOOK_IMAGES_S = 500  #: but at no more than so many a second
LAUNCH_S = 60.0  #: so long copies wait while the member that has an image makes instances of it
SOUND_EVERY_S = 600.0  #: one image after the other is read and compared with its hash
_NO_ANSWER = 1 << 30


class IncomingImage(msgspec.Struct, frozen=True):
    """The bytes of an image on another member: metadata (or unified) file first, then the root file system."""

    metadata: Source
    rootfs: Source | None


class ImageFetcher(Protocol):
    """Opens an image on another member over HTTPS (gateway/image_transfer.py)."""

    def __call__(self, member_id: int, fingerprint: str) -> AbstractAsyncContextManager[IncomingImage]:
        """Raises MemberError when that member can't be reached or doesn't have it."""


@remote_message("images.ensure")
class EnsureImage(msgspec.Struct, frozen=True, array_like=True):
    """Have the file of this image, from wherever it is. Answer: None when it is here."""

    fingerprint: str


@remote_message("images.transfers")
class Transfers(msgspec.Struct, frozen=True, array_like=True):
    """What is on its way to this member, and how many read its files? Answer: [{fingerprint: bytes so far}, readers]."""


@remote_message("images.launching")
class Launching(msgspec.Struct, frozen=True, array_like=True):
    """Are instances being made here, right now? Answer: bool. An older release only tells of those of this image."""

    fingerprint: str


class LookAtFiles(msgspec.Struct, frozen=True):
    """Is every file still there, and is the next one still sound?"""


class FetchImage(msgspec.Struct, frozen=True):
    """The same from this member, with progress. Answer: ImageFiles."""

    fingerprint: str
    progress: Progress | None = None


class Reconcile(msgspec.Struct, frozen=True):
    """The rows of images may have changed: remove files of images that are gone. `unclaimed`: one that came, and was refused its row."""

    unclaimed: str = ""


class ImagesActor(Actor):
    """Transfers run beside the mailbox, each image once however many ask for it."""

    serves_many = True

    def __init__(self, host: Host, fetcher: ImageFetcher) -> None:
        self._host = host
        self._fetcher = fetcher
        self._fetching: dict[str, asyncio.Task[ImageFiles | Exception]] = {}
        self._mine: frozenset[str] = frozenset()
        self._doomed: set[str] = set()
        self._strangers: list[str] = []  #: files that no row named at the start
        self._waiting = False
        self._copies = asyncio.Semaphore(COPIES_MAX)
        self._done_bytes: dict[str, int] = {}
        self._looking = False
        self._look_at = 0.0
        self._checked = ""
        self._sound_at = asyncio.get_running_loop().time()
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Remove leftovers of interrupted transfers; compare files with rows when the state is certain."""
        database = self._host.database()
        try:
            self._strangers = await self._host.images.reconcile(queries.known_fingerprints(database))
        except OSError as error:  # the next start tries again
            _log.warning("what is left of interrupted transfers of images can't be removed: %s", error)
        self._mine = queries.fingerprints_on(database, self._host.member_id())
        self._unsubscribe = self._host.consensus().subscribe_applied(self._applied)
        self.context.run(self._compare(), name="images: compare files with rows")
        self.context.tell_every(LOOK_EVERY_S, LookAtFiles())

    async def stopped(self, reason: str) -> None:
        """Stop listening and fetching."""
        if self._unsubscribe is not None:
            self._unsubscribe()
        for task in self._fetching.values():
            task.cancel()

    def _applied(self, _index: int, topics: frozenset[str]) -> None:
        if "images" in topics and not self._waiting:
            self._waiting = True
            self.context.self_ref.tell(Reconcile())

    async def receive(self, message: object) -> object:
        """Fetch and clean."""
        match message:
            case EnsureImage(fingerprint):
                return Later(_answer(self._ensure(fingerprint)))
            case FetchImage(fingerprint, progress):
                return Later(_answer(self._fetch(fingerprint, progress)))
            case Reconcile(unclaimed):
                self._doomed.update({unclaimed} - {""})
                await self._reconcile()
                return None
            case Transfers():
                return [dict(self._done_bytes), self._host.pins.total()]
            case Launching():
                return self._host.launches.any()
            case LookAtFiles():
                if self._mine and not self._looking and asyncio.get_running_loop().time() >= self._look_at:
                    self._looking = True
                    self.context.run(self._look_at_files(), name="images: look at files")
                return None
            case _:
                return self.unhandled(message)

    # --- fetching -------------------------------------------------------------------------------------------

    async def _ensure(self, fingerprint: str) -> None:
        """The asker's state may be ahead of ours: first catch up with it."""
        if not FINGERPRINT.fullmatch(fingerprint):
            raise BadRequestError("Not a fingerprint")
        await self._host.consensus().read_barrier(timeout_s=BARRIER_S)
        await self._after_launches(fingerprint)
        async with self._copies:
            await self._fetch(fingerprint, None)

    async def _after_launches(self, fingerprint: str) -> None:
        """Somebody waits for instances, nobody for the copies of a new image: those come after them."""
        own, loop = self._host.member_id(), asyncio.get_running_loop()
        deadline = loop.time() + LAUNCH_S

        async def is_launching(member: int) -> bool:
            try:
                answer = await self.context.system.ref(IMAGES_PATH, member).ask(Launching(fingerprint), deadline_s=1)
            except ApiError:  # it is away, or of a release that doesn't tell
                return False
            return answer is True

        while loop.time() < deadline:
            holders = [member for member in queries.holders(self._host.database(), fingerprint) if member != own]
            if not holders or not all(await asyncio.gather(*map(is_launching, holders))):
                return
            await asyncio.sleep(AGAIN_S)

    async def _fetch(self, fingerprint: str, progress: Progress | None) -> ImageFiles:
        """Return the files, fetched if they aren't here. Raises NotFoundError, MemberError."""
        here = self._host.images.get(fingerprint)
        if here is not None and fingerprint in self._mine:
            return here
        task = self._fetching.get(fingerprint)
        if task is None:
            task = spawn(self._transfer_or_why_not(fingerprint, progress), name=f"image {fingerprint[:12]}")
            self._fetching[fingerprint] = task
            task.add_done_callback(lambda _task: self._fetching.pop(fingerprint, None))
        await asyncio.wait({task})
        if task.cancelled():
            raise MemberError("The image transfer was interrupted")
        result = task.result()
        if isinstance(result, Exception):
            raise result
        return result

    async def _transfer_or_why_not(self, fingerprint: str, progress: Progress | None) -> ImageFiles | Exception:
        """Several may wait for one transfer, or nobody any more: the failure is a result."""
        try:
            return await self._transfer(fingerprint, progress)
        except (ApiError, OSError) as error:
            return error

    async def _transfer(self, fingerprint: str, progress: Progress | None) -> ImageFiles:
        with self._host.pins.hold(fingerprint):
            files = self._host.images.get(fingerprint)
            if files is None:
                files = await self._from_others(fingerprint, progress)
            here = transactions.add_location(fingerprint, self._host.member_id())
            known = await commit_if_current(self._host.consensus(), here)
        if not known:  # deleted while we fetched it
            await self._removed(fingerprint)
            raise NotFoundError("Image not found")
        self._mine |= {fingerprint}
        return files

    async def _from_others(self, fingerprint: str, progress: Progress | None) -> ImageFiles:
        def told(report: ProgressReport) -> None:
            self._done_bytes[fingerprint] = report.processed_bytes
            if progress is not None:
                progress(report)

        self._done_bytes[fingerprint] = 0
        try:
            return await self._from_one_of(await self._least_busy(fingerprint), fingerprint, told)
        finally:
            self._done_bytes.pop(fingerprint, None)

    async def _least_busy(self, fingerprint: str) -> list[int]:
        """Return the other members that have an image, those first whose files are read by the fewest."""
        own = self._host.member_id()
        holders = [member for member in queries.holders(self._host.database(), fingerprint) if member != own]
        if len(holders) < 2:
            return holders

        async def readers(member: int) -> tuple[int, int]:
            try:
                answer = await self.context.system.ref(IMAGES_PATH, member).ask(Transfers(), deadline_s=1)
            except ApiError:
                return _NO_ANSWER, member
            return (int(answer[1]), member) if isinstance(answer, list) and len(answer) == 2 else (_NO_ANSWER, member)

        return [member for _, member in sorted(await asyncio.gather(*map(readers, holders)))]

    async def _from_one_of(self, holders: list[int], fingerprint: str, progress: Progress) -> ImageFiles:
        last: Exception | None = None
        for member in holders:
            try:
                async with self._fetcher(member, fingerprint) as incoming:
                    files = await self._host.images.copy(
                        incoming.metadata, incoming.rootfs, fingerprint, progress=progress
                    )
            except (ApiError, OSError) as error:
                _log.warning("image %s can't be fetched from member %d: %s", fingerprint[:12], member, error)
                last = error
            else:
                _log.info("fetched image %s from member %d", fingerprint[:12], member)
                return files
        raise MemberError(f"Failed getting image {fingerprint[:12]} from another member: {last or 'none has it'}")

    # --- lost and damaged files -----------------------------------------------------------------------------

    async def _look_at_files(self) -> None:
        """Say of files that went behind our back, or that are not what they were, that they are not here any more: the
        leader has them copied again."""
        loop = asyncio.get_running_loop()
        self._look_at = loop.time() + len(self._mine) / LOOK_IMAGES_S
        try:
            seen = await self._host.images.changed()
            if seen is not None:
                for fingerprint in sorted(self._mine - seen.present):
                    await self._lost(fingerprint, "missing")
                for fingerprint in sorted(self._mine & seen.written):
                    await self._check(fingerprint)
            if loop.time() - self._sound_at >= SOUND_EVERY_S:
                self._sound_at = loop.time()
                await self._check_next()
        except UnavailableError:
            _log.debug("lost images can't be reported now: without a quorum")
        except OSError as error:
            _log.warning("the files of images can't be looked at: %s", error)
        finally:
            self._looking = False

    async def _check_next(self) -> None:
        if self._mine:
            mine = sorted(self._mine)
            self._checked = next((one for one in mine if one > self._checked), mine[0])
            await self._check(self._checked)

    async def _check(self, fingerprint: str) -> None:
        """Compare a file with its hash. One that is damaged goes before anybody hears of it: who is asked for a new copy must not
        find the old one."""
        with self._host.pins.hold(fingerprint):
            sound = await self._host.images.is_sound(fingerprint)
        damaged = not sound and fingerprint in self._mine and fingerprint not in self._fetching
        if damaged and await self._removed(fingerprint):
            await self._lost(fingerprint, "damaged")

    async def _lost(self, fingerprint: str, what: str) -> None:
        if fingerprint in self._fetching:
            return
        _log.warning("the file of image %s is %s here", fingerprint[:12], what)
        await self._host.commit(transactions.remove_location(fingerprint, self._host.member_id()))
        self._mine -= {fingerprint}

    # --- removing -------------------------------------------------------------------------------------------

    async def _compare(self) -> None:
        """After a start: rows without a file and files without a row are put right."""
        while True:
            try:
                await self._host.consensus().read_barrier(timeout_s=BARRIER_S)
                await self._put_right()
            except UnavailableError:
                await asyncio.sleep(AGAIN_S)
            except OSError as error:
                _log.warning("the files of images can't be compared with their rows: %s", error)
                await asyncio.sleep(BUSY_AGAIN_S)
            else:
                return

    async def _put_right(self) -> None:
        database = self._host.database()
        own, known = self._host.member_id(), queries.known_fingerprints(database)
        said = queries.fingerprints_on(database, own)
        for fingerprint in sorted(said):
            if self._host.images.get(fingerprint) is None and not self._host.pins.held(fingerprint):
                _log.warning("the file of image %s is missing here", fingerprint[:12])
                await self._host.commit(transactions.remove_location(fingerprint, own))
        for fingerprint in sorted(known - said):
            if self._host.images.get(fingerprint) is not None:
                await commit_if_current(self._host.consensus(), transactions.add_location(fingerprint, own))
        self._doomed.update(set(self._strangers) - queries.known_fingerprints(database))
        self.context.self_ref.tell(Reconcile())

    async def _reconcile(self) -> None:
        """Remove the files of images that are gone; one that is in use waits."""
        self._waiting = False
        database = self._host.database()
        known = queries.known_fingerprints(database)
        self._doomed = (self._doomed | self._mine) - known
        self._mine = queries.fingerprints_on(database, self._host.member_id())
        for fingerprint in sorted(self._doomed):
            if self._host.pins.held(fingerprint) or fingerprint in self._fetching:
                continue
            if await self._removed(fingerprint):
                self._doomed.discard(fingerprint)
        if self._doomed:
            self.context.tell_after(BUSY_AGAIN_S, Reconcile())

    async def _removed(self, fingerprint: str) -> bool:
        """Remove the files of an image; return whether the disk has let us."""
        try:
            await self._host.images.delete(fingerprint)
        except OSError as error:
            _log.warning("the files of image %s can't be removed: %s", fingerprint[:12], error)
            return False
        return True


async def _answer(work: Coroutine[Any, Any, object]) -> object:
    """What a disk refuses is an answer for one asker, no reason to start this actor anew."""
    try:
        return await work
    except OSError as error:
        raise DriverError(f"Failed to read or store an image: {error}") from error
