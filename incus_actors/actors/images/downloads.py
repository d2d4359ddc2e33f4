"""Images from outside the cluster: one member fetches, everybody who wants the same one waits for it.

Owns downloads in flight: DownloadsActor of the leader knows who fetches what, that of the one who does has the bytes. Asked by
the image service. What was fetched is registered by a transaction; nothing else lasts. Must never register an image whose
bytes did not come from the server that was named: a fingerprint alone proves nothing about who may have it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial

import msgspec
from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import IMAGES_PATH, Host
from incus_actors.actors.images.images import Reconcile
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.actors.runtime.ref import ActorRef, AskError
from incus_actors.consensus.commit import DuplicateError, TransactionConflictError
from incus_actors.domain.image_times import time_of
from incus_actors.drivers.images.base import ImageFiles, ImageMetadata, OtherImageError
from incus_actors.errors import ApiError, ConflictError, MemberError, NotFoundError, OutcomeUnknownError
from incus_actors.model.architectures import number_of
from incus_actors.model.images import ImageOrigin
from incus_actors.model.transaction import NOTHING, Transaction, joined
from incus_actors.state.queries import images as queries
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries.projects import owner_id
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import images as transactions
from incus_actors.state.transactions.images import NewImage
from incus_actors.state.transactions.unchanged import CHANGED
from incus_actors.tasks import spawn

with lazy.imports():
    from incus_actors.actors.images import transfers
    from incus_actors.actors.images.transfers import Transfer, as_successor, bytes_for, here_already, key_of, source_of
    from incus_actors.drivers.images.sources import Offer, RemoteImages

_log = logging.getLogger(__name__)

DOWNLOADS_PATH = "image-downloads"
FETCH_S = 4 * 3600.0  #: the longest that anybody waits
ASK_S = 5.0
LOOK_EVERY_S = 0.3
CLAIM_S = 30.0  #: who fetches says so again within this time, or somebody else may
RENEW_S = 8.0
#: Characters: every member keeps what a server says of its images. Of one that a tenant names each key counts as some more, as in all that
#: restricted projects have: the image may belong to a project that isn't.
PROPERTIES_MAX = 64 << 10
PROPERTY_COSTS = 1000  #: so much more each counts in what a tenant has named
NAME_MAX = 255

Told = Callable[[str, int, int, int], None]  #: part, bytes so far, bytes in all, bytes per second
#: Project, size, id of the image that it replaces → what takes its room in the project. Raises MemberError if there is none.
Room = Callable[[Reader, str, int, int], Transaction]


class Wish(msgspec.Struct, frozen=True, array_like=True):
    """What the image is to be here once its bytes are. `aliases`: name and description. `follow`: name at the server whose
    newer images replace this one; empty: none do."""

    project: str
    cached: bool = False
    auto_update: bool = False
    public: bool = False
    follow: str = ""
    filename: str = ""
    properties: dict[str, str] = {}
    aliases: list[tuple[str, str]] = []
    profiles: tuple[str, ...] = ("default",)
    replaces: int = 0  #: row id of an older image, whose names go over
    plain: bool = False  #: it is what its files say, and nothing that the server says beside them
    names_profiles: bool = False  #: also one that is here already gets `profiles`
    expires_at: str = ""


@remote_message("images.download")
class Download(msgspec.Struct, frozen=True, array_like=True):
    """Fetch an image here, or wait for it if somebody does, and register it. Answer: its fingerprint."""

    origin: ImageOrigin
    wish: Wish


@remote_message("images.whose")
class FindDownloader(msgspec.Struct, frozen=True, array_like=True):
    """To the leader's: who fetches this? Answer: a member's id; `candidate` if nobody did."""

    key: str
    candidate: int


@remote_message("images.download_over")
class DownloadEnded(msgspec.Struct, frozen=True, array_like=True):
    """To the leader's: this member fetches it no more."""

    key: str
    member: int


@remote_message("images.look")
class LookAtDownload(msgspec.Struct, frozen=True, array_like=True):
    """How far is it? Answer: [part, bytes so far, bytes in all, bytes per second]."""

    key: str


class Obtain(msgspec.Struct, frozen=True):
    """From this member: have the image fetched by whoever does, `asked` if nobody does yet. Answer: its fingerprint. Who doesn't wait for it
    any more wants it no more: `stays` is called before that would be too late, and may raise ApiError."""

    origin: ImageOrigin
    wish: Wish
    asked: int
    told: Told
    stays: Callable[[], None] = lambda: None


class DownloadsActor(Actor):
    """One per member."""

    serves_many = True

    def __init__(self, host: Host, remotes: RemoteImages, room: Room) -> None:
        self._room = room
        self._host = host
        self._remotes = remotes
        self._transfers: dict[str, Transfer] = {}
        self._claims: dict[str, tuple[int, float]] = {}

    async def stopped(self, reason: str) -> None:
        """Stop fetching; the store removes what is not complete."""
        for transfer in self._transfers.values():
            transfer.task.cancel()

    async def receive(self, message: object) -> object:
        """Fetch, say who fetches, say how far it is."""
        match message:
            case Obtain() | Download():
                return Later(self._had(message), for_asker=isinstance(message, Obtain))
            case FindDownloader(key, candidate):
                return self._claim(key, candidate)
            case DownloadEnded(key, member):
                if self._claims.get(key, (0, 0.0))[0] == member:
                    del self._claims[key]
                return None
            case LookAtDownload(key):
                transfer = self._transfers.get(key)
                return None if transfer is None else transfer.progress
            case _:
                return self.unhandled(message)

    def _others(self, member_id: int) -> ActorRef:
        return self.context.system.ref(DOWNLOADS_PATH, member_id)

    # --- who ----------------------------------------------------------------------------------------------------------

    def _claim(self, key: str, candidate: int) -> int:
        """Return who fetches; a claim that was not renewed counts no more."""
        now = asyncio.get_running_loop().time()
        self._claims = {known: claim for known, claim in self._claims.items() if claim[1] > now}
        member = self._claims.get(key, (candidate, 0.0))[0]
        if member == candidate:
            self._claims[key] = (member, now + CLAIM_S)
        return member

    async def _ask_leader(self, key: str, candidate: int) -> int:
        """Return who is to fetch. Without an answer that is the candidate: the same image twice does no harm."""
        leader = self._host.consensus().status().leader
        if not leader:
            return candidate
        if leader == self._host.member_id():
            return self._claim(key, candidate)
        try:
            found = await self._others(leader).ask(FindDownloader(key, candidate), deadline_s=ASK_S)
        except ApiError as error:
            _log.info("who fetches an image can't be asked: %s", error)
            return candidate
        return found if isinstance(found, int) else candidate

    async def _obtain(self, wanted: Obtain) -> str:
        own, key, candidate = self._host.member_id(), key_of(wanted.origin), wanted.asked
        while True:
            member = await self._ask_leader(key, candidate)
            if member == own:
                work = self._download(wanted.origin, wanted.wish, wanted.stays)
                return await self._watched(key, work, own, wanted.told)
            wanted.stays()  # what another member makes of it isn't taken back
            ask = self._others(member).ask(Download(wanted.origin, wanted.wish), deadline_s=FETCH_S)
            try:
                return str(await self._watched(key, ask, member, wanted.told))
            except AskError as error:
                _log.warning("member %d does not fetch an image any more: %s", member, error)
                if candidate == own and member == candidate:
                    raise
                self._give_up_on(key, member)
                candidate = own

    def _give_up_on(self, key: str, member: int) -> None:
        leader = self._host.consensus().status().leader
        if leader:
            self._others(leader).tell(DownloadEnded(key, member))

    async def _watched(self, key: str, work: Awaitable[object], member: int, told: Told) -> str:
        """Return what `work` gives, telling meanwhile how far it is."""
        task = spawn(_awaited(work), name="image: wait for a download")
        try:
            while not (await asyncio.wait({task}, timeout=LOOK_EVERY_S))[0]:
                progress = await self._look(key, member)
                if progress is not None:
                    told(*progress)
        finally:
            task.cancel()
        result = task.result()
        if isinstance(result, ApiError):
            raise result
        return str(result)

    async def _look(self, key: str, member: int) -> tuple[str, int, int, int] | None:
        if member == self._host.member_id():
            progress: object = self._transfers[key].progress if key in self._transfers else None
        else:
            try:
                progress = await self._others(member).ask(LookAtDownload(key), deadline_s=ASK_S)
            except ApiError:
                return None  # whoever waits for the download itself learns more
        if not isinstance(progress, list) or len(progress) != 4:
            return None
        part, done, total, speed = progress
        return str(part), int(done), int(total), int(speed)

    # --- what ---------------------------------------------------------------------------------------------------------

    async def _had(self, message: Obtain | Download) -> str:
        """Return the fingerprint of an image once it is here. Whatever a stranger's server leads to is an answer: the downloads of all others go
        on. Raises ApiError."""
        try:
            if isinstance(message, Obtain):
                return await self._obtain(message)
            return await self._download(message.origin, message.wish)
        except ApiError:
            raise
        except Exception as error:
            _log.warning("an image can't be had from %s", message.origin.server, exc_info=error)
            raise MemberError(f"Failed getting image: {error}") from error

    async def _download(self, origin: ImageOrigin, wish: Wish, stays: Callable[[], None] = lambda: None) -> str:
        """Fetch with all others who want the same bytes, then register for this one. Once nobody wants them any more that ends. Raises
        ApiError."""
        key, stays = key_of(origin), partial(self._stays, wish, self._owner(wish), stays)
        if key not in self._transfers:
            await self._host.consensus().read_barrier()
            wanted, known, files = origin.fingerprint, None, None
            if wanted and (known := queries.find(self._host.database(), wish.project, wanted)) is not None:
                files = self._host.images.get(wanted)
            if known is not None and wish.cached and not wish.replaces:
                return wanted  # whoever asks has not heard yet that it is here
            if known is not None and files is not None and transfers.needs_no_proof(known.image, origin, wish):
                await self._registered(origin, wish, here_already(known.image, files), stays)
                return wanted
        transfer = self._transfers.get(key)
        if transfer is None:
            pins = ExitStack()
            transfer = Transfer(
                spawn(self._transfer_or_why_not(key, origin, wish.project, pins), name="image: download"), pins
            )
            self._transfers[key] = transfer
            transfer.task.add_done_callback(lambda _task: self._over(key))
        transfer.wishes.append(wish.project)
        try:
            await transfer.wait(partial(self._check_room, origin, wish))
            if transfer.task.cancelled():
                raise MemberError("The image download was interrupted")
            result = transfer.task.result()
            if isinstance(result, Exception):
                raise result
            registering = spawn(_awaited(self._registered(origin, wish, result, stays)), name="image: register")
            problem = await asyncio.shield(registering)  # who leaves now leaves a row with its files
            if isinstance(problem, ApiError):
                raise problem
        finally:
            transfer.wishes.remove(wish.project)
            if not transfer.wishes:
                transfer.task.cancel()
            self._over(key)
        return result[1].fingerprint

    def _check_room(self, origin: ImageOrigin, wish: Wish) -> None:
        """Raise MemberError when all that is coming for a project is more than it has room for. Others who want the same go on."""
        database, project = self._host.database(), wish.project
        known = queries.find(database, project, origin.fingerprint) if origin.fingerprint else None
        coming = bytes_for(project, self._transfers.values()) + self._host.uploads.bytes_of(project)
        self._room(database, project, coming, wish.replaces if known is None else known.id)

    def _owner(self, wish: Wish) -> int:
        return owner_id(self._host.database(), wish.project, "images")

    def _stays(self, wish: Wish, owner: int, stays: Callable[[], None]) -> None:
        if owner not in (0, self._owner(wish)):  # a slow server has outlasted it, and another one may have its name
            raise NotFoundError("Project not found")
        stays()

    async def _registered(
        self, origin: ImageOrigin, wish: Wish, came: tuple[Offer, ImageFiles, ImageMetadata], stays: Callable[[], None]
    ) -> None:
        """Make a row for what came, or have its files removed. Raises ApiError."""
        offer, files, metadata = came
        try:
            stays()
            # Also from whom the same bytes were refused a moment ago
            with self._host.pins.hold(files.fingerprint):
                await self._register(origin, wish, offer, files, metadata)
        except OutcomeUnknownError:  # the row may still come
            raise
        except Exception:  # another one may have it already, or be about to
            self.context.system.ref(IMAGES_PATH).tell(Reconcile(files.fingerprint))
            raise

    def _over(self, key: str) -> None:
        """Fetch it no more once everybody has what came, or nobody wants it: until then whoever asks joins in."""
        transfer = self._transfers.get(key)
        if transfer is not None and not transfer.wishes and (transfer.task.done() or transfer.task.cancelling()):
            self._transfers.pop(key).pins.close()
            self._give_up_on(key, self._host.member_id())

    async def _transfer_or_why_not(
        self, key: str, origin: ImageOrigin, project: str, pins: ExitStack
    ) -> tuple[Offer, ImageFiles, ImageMetadata] | Exception:
        """Several may wait for one transfer, or nobody any more: the failure is a result."""
        renewing = spawn(self._renew(key), name="image: claim")
        try:
            async with self._remotes.turn(origin):
                return await self._transfer(key, origin, project, pins)
        except (ApiError, OSError) as error:
            return error
        finally:
            renewing.cancel()

    async def _renew(self, key: str) -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            await self._ask_leader(key, self._host.member_id())

    async def _transfer(
        self, key: str, origin: ImageOrigin, project: str, pins: ExitStack
    ) -> tuple[Offer, ImageFiles, ImageMetadata]:
        loop = asyncio.get_running_loop()
        began = loop.time()

        def told(part: str, done: int, total: int) -> None:
            if (transfer := self._transfers.get(key)) is not None:
                transfer.parts[part] = done
                transfer.progress[:] = [part, done, total, int(done / max(loop.time() - began, 1e-3))]

        async def accept(fingerprint: str) -> None:
            pins.enter_context(self._host.pins.hold(fingerprint))

        offer = await self._remotes.look_up(origin, project)
        async with self._remotes.open(origin, offer, told) as incoming:
            try:
                added = await self._host.images.add(
                    incoming.metadata,
                    incoming.rootfs,
                    expected_fingerprint=offer.fingerprint,
                    accept=accept,
                    turn=self._host.packing.image(project) if origin.confined else None,
                )
            except OtherImageError as error:
                named = f'"{offer.address}"' if origin.protocol == "direct" else offer.address or origin.server
                raise MemberError(f"Hash mismatch for {named}: {error.found} != {offer.fingerprint}") from error
        _log.info("fetched image %s from %s", offer.fingerprint[:12], origin.server)
        return offer, added.files, added.metadata

    async def _register(
        self, origin: ImageOrigin, wish: Wish, offer: Offer, files: ImageFiles, metadata: ImageMetadata
    ) -> None:
        """Make the row, or change the one that is there into what is wished. Raises ApiError."""
        with self._host.database().snapshot() as database:
            project_id = owner_id(database, wish.project, "images")
            if not project_id:
                raise NotFoundError("Project not found")
            known = queries.find(database, wish.project, files.fingerprint)
            wish, same = as_successor(database, origin, wish, known)
            profiles = instance_queries.profile_ids(database, wish.project, set(wish.profiles))
            room = NOTHING if known else self._room(database, wish.project, files.size_bytes, wish.replaces)
        offer = replace(offer, properties={}, architecture="", created_at=0, expires_at=0) if wish.plain else offer
        properties = {
            **(known.image.properties if known else offer.properties or metadata.properties),
            **wish.properties,
        }
        size = sum(map(len, (*properties, *properties.values()))) + origin.confined * PROPERTY_COSTS * len(properties)
        if size > PROPERTIES_MAX and (known is None or wish.properties):
            raise MemberError(f'The properties of image "{files.fingerprint[:12]}" are too long')
        new = NewImage(
            fingerprint=files.fingerprint,
            filename=wish.filename or ("" if wish.plain else offer.filename[:NAME_MAX]),
            size_bytes=files.size_bytes,
            public=wish.public,
            architecture=number_of(offer.architecture or metadata.architecture),
            created_at=time_of(offer.created_at) or time_of(metadata.created_at),
            expires_at=time_of(wish.expires_at) or time_of(offer.expires_at) or time_of(metadata.expires_at),
            uploaded_at=self._host.now(),
            project_id=project_id,
            properties=properties,
            profile_ids=sorted(profiles.values()),
            node_id=self._host.member_id(),
            cached=wish.cached,
            auto_update=wish.auto_update,
            aliases=wish.aliases,
            source=source_of(origin, wish.follow),
            type=metadata.type,
        )
        wished = transfers.as_wished(self._host.database(), known, wish, new)
        write = transactions.create if known is None else partial(transactions.adopt, known.id)
        try:
            await self._host.commit(joined(write(new, replaces=wish.replaces), room, same, wished))
        except TransactionConflictError as conflict:
            if conflict.label == "alias":
                taken = [name for name, _ in wish.aliases if queries.alias(self._host.database(), wish.project, name)]
                raise ConflictError(f"Alias already exists: {', '.join(taken)}") from None
            if conflict.label != CHANGED:
                raise
        except DuplicateError as duplicate:
            if not duplicate.column.startswith("images."):
                raise
        else:
            return
        await self._register(origin, wish, offer, files, metadata)  # somebody was faster


async def _awaited(work: Awaitable[object]) -> object:
    """Return an answer, or the error that the asker is to read: a task that fails is an error of ours in the log."""
    try:
        return await work
    except ApiError as error:
        return error
