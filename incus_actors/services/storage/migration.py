"""A volume on its way to another server, or from one: what is said before, the files, and how it ended.

Owns Incus' migration protocol: a `control` connection for offers and the end, a `files` connection for an index and then each snapshot
and the volume itself, by rsync, or between servers of ours in the best format that both pools know. Used for instances and for custom
volumes; the rows are theirs. Must never take more from the other side than was agreed on.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances.disks import check_named, check_same, held, reading, spec_of
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.growth import check_apparent_size
from incus_actors.actors.storage.messages import Bring, CreateVolume, ReceiveVolume, RefreshVolume
from incus_actors.drivers import rsync
from incus_actors.drivers.rsync import Wire
from incus_actors.drivers.storage.base import RAW, TAR, choose_form
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.storage.volume_frames import Unpacking
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotImplementedHereError
from incus_actors.model.caller import Caller
from incus_actors.model.migration import WHOLE, Header, OfferedSnapshot, Outcome, refusal
from incus_actors.services.storage import refresh as refreshes
from incus_actors.services.storage.backup_index import json_parts
from incus_actors.services.storage.refresh import CountingWire, receive
from incus_actors.services.storage.streams import SUMS, StreamRequest, VolumeSender
from incus_actors.state.queries.volumes import VolumeRow
from incus_actors.tasks import let_others

T = TypeVar("T")

WORK_S: Final = 24 * 3600.0
STUCK_S: Final = 1800.0  #: a target on `dir` says nothing while it copies the volume for a snapshot
LAST_WORD_S: Final = 1.0  #: for the reason of the other side, which is on its way once something breaks off
HANG_UP_S: Final = 3.0  #: for a target that has everything to finish its own operation
INDEX_BYTES_MAX: Final = 16 << 20
INDEX_PARTS_MAX: Final = 200_000  #: lists and maps: nothing else runs in this process while they are made
TENANT_VALUES_MAX: Final = 50_000  #: of any kind, in an index: some hundred snapshots
TENANT_INDEX_BYTES_MAX: Final = 2 << 20  #: from who is limited to projects: nobody else is answered while it is read
OFFER_BYTES_MAX: Final = 1 << 20  #: thousands of snapshots
OUTCOME_BYTES_MAX: Final = 64 << 10  #: a reason. 16 MiB of fields would take the event loop for 8 s
_SHORT_BYTES: Final = 2 << 10  #: of an offer that is read in a millisecond
#: Not the threads that all other work needs: a tenant may have a thousand offers made at once
_LONG_OFFERS: Final = ThreadPoolExecutor(1, "offers")


class Line(Struct, frozen=True):
    """The two connections to the other server."""

    control: Wire
    files: Wire


class Parcel(Struct, frozen=True):
    """What is sent: a volume with `snapshots`, or one `snapshot` of it as if it were the volume. `header` is the offer without
    formats, `index` what Incus writes into its backups, too, `ids` which snapshots their names mean."""

    row: VolumeRow
    header: Header
    index: Any
    ids: Mapping[str, int]
    snapshot: str = ""


class VolumeMigrator:
    """Sends volumes of this member, and takes in those of others."""

    def __init__(self, host: Host, system: ActorSystem, sender: VolumeSender) -> None:
        self._host = host
        self._system = system
        self._sender = sender

    # --- sending --------------------------------------------------------------------------------------------

    async def send(self, parcel: Parcel, line: Line, caller: Caller | None = None) -> None:
        """Send it when it is the caller's turn, and return when the other side has it all: until then the pool keeps a moment of the volume,
        which no limit counts. Raises MemberError with its reason, DriverError."""
        try:
            async with self._host.packing.turn(caller), _hearing(line.control):
                await line.control.send(self._offer(parcel).encode())
                wanted = await _header(line.control)
                await self._agree(parcel, line.files)
                async with _watched(line.files) as files:
                    await self._files(parcel, wanted, files)
            outcome = await _outcome(line.control)
        except ConnectionError as error:
            raise MemberError(f"The connection to the target broke off: {error}") from error
        except ApiError as error:
            await _tell(line.control, Outcome(False, str(error)))
            raise
        if not outcome.success:
            raise MemberError(outcome.message or "The target has failed")
        await _hung_up(line.control)

    def _offer(self, parcel: Parcel) -> Header:
        forms = self._host.storage[parcel.row.driver].stream_formats
        return replace(parcel.header, ours=(WHOLE, SUMS, *forms))

    async def _agree(self, parcel: Parcel, files: Wire) -> None:
        """Send the index, as Incus does, and hear what becomes of it."""
        await files.send(b'{"config":')
        for part in json_parts(parcel.index):
            await files.send(part)
            await let_others()
        await files.send(b"}")
        await files.end()
        answer = _json(await _whole(files, OUTCOME_BYTES_MAX))
        if answer.get("StatusCode") != 200:
            raise MemberError(str(answer.get("Error") or "The target refuses the volume"))

    async def _files(self, parcel: Parcel, wanted: Header, files: Wire) -> None:
        """Send what was agreed on. Raises BadRequestError if that is none of what was offered."""
        names = [one.name for one in wanted.snapshots]
        offered = [one.name for one in parcel.header.snapshots]
        if not set(names) <= set(offered):
            raise BadRequestError("The target asks for snapshots that were not offered")
        form = wanted.ours[0] if wanted.ours else ""
        if form not in ("", WHOLE, SUMS):
            check_same(self._host, parcel.row, parcel.snapshot)
            for name in (*offered, parcel.snapshot):
                check_named(self._host, name, parcel.ids)
            request = StreamRequest(parcel.row.id, (form,), volume_only=not offered, snapshot=parcel.snapshot)
            async with aclosing(self._sender.open(request)) as chunks:
                async for chunk in chunks:
                    await files.send(chunk)
            await files.end()
            return
        driver, volume = self._host.storage[parcel.row.driver], spec_of(self._host, parcel.row)
        if not form and volume.kind == "virtual-machine":
            raise NotImplementedHereError("Virtual machines can't be copied to a real Incus yet", remedy="export it")
        for name in (*names, parcel.snapshot):
            check_named(self._host, name, parcel.ids)
            with reading(self._host, parcel.row, name):
                async with held(self._host, volume, name), driver.readable(volume, name) as path:
                    await check_apparent_size(self._host, volume, path)
                    await rsync.send(path, files, whole=bool(form), sums=form == SUMS)

    # --- taking in ------------------------------------------------------------------------------------------

    async def take(
        self,
        line: Line,
        counted: Callable[[int], None],
        work: Callable[[Arrival], Awaitable[T]],
        *,
        limited: bool,
        known: Collection[tuple[str, int]] | None = None,
    ) -> T:
        """Let `work` take a volume in, and tell the other side how that ended. `known`: the snapshots, with the second of their making,
        that a volume to be refreshed has already; None: it is a new one. `limited`: the caller is held to some projects: a stream of
        btrfs or ZFS is a list of orders to the kernel, and is taken from administrators only.

        Raises MemberError, what the other side says when it fails, and what `work` raises.
        """
        files = CountingWire(line.files, counted)
        line = Line(line.control, files)
        try:
            offer = await _header(line.control)
            result = await work(Arrival(self._host, self._system, line, offer, limited, known))
        except (ConnectionError, ApiError) as error:
            if (isinstance(error, ConnectionError) or files.gone) and (reason := await _reason(line.control)):
                raise MemberError(reason) from error
            await _tell(line.control, Outcome(False, str(error)))
            if isinstance(error, ApiError):
                raise
            raise MemberError(f"The connection to the source broke off: {error}") from error
        await _tell(line.control, Outcome(True))
        return result


class Arrival(Struct):
    """A volume that another server sends: `agree` first, then `fill` or `bring`."""

    host: Host
    system: ActorSystem
    line: Line
    offer: Header
    limited: bool
    known: Collection[tuple[str, int]] | None
    wanted: tuple[OfferedSnapshot, ...] = ()
    form: str = ""

    async def agree(self, driver: str, content: str, *, alone: bool, since_latest: bool = False) -> dict[str, Any]:
        """Choose the format and the snapshots (`alone`: none; `since_latest`: none that are older than the latest that is here); return
        the index: what the source says of all of them. Raises MemberError."""
        refresh = self.known is not None
        offered: Iterable[OfferedSnapshot] = () if alone else self.offer.snapshots
        if since_latest:
            offered = refreshes.since_latest(offered, self._is_here, lambda one: one.created_s)
        self.wanted = tuple(one for one in offered if not self._is_here(one))
        if self.offer.ours:
            ours = self.host.storage[driver].stream_formats
            safe = [form for form in self.offer.ours if form in (TAR, RAW) or not self.limited]
            whole = refresh or len(self.wanted) < len(self.offer.snapshots)
            by_rsync = SUMS if SUMS in self.offer.ours else WHOLE
            self.form = by_rsync if whole else choose_form(content, ours, safe)
        named = (self.form,) if self.form else ()
        answer = Header(snapshots=self.wanted, ours=named, refresh=refresh, runs=self.offer.runs)
        await self.line.control.send(answer.encode())
        most = TENANT_INDEX_BYTES_MAX if self.limited else INDEX_BYTES_MAX
        index = _json(await _whole(self.line.files, most), limited=self.limited).get("config")
        await self.line.files.send(json.dumps({"StatusCode": 200, "Error": "", "Refresh": refresh}).encode())
        await self.line.files.end()
        return index if isinstance(index, dict) else {}

    def _is_here(self, one: OfferedSnapshot) -> bool:
        return (one.name, one.created_s) in (self.known or ())

    async def fill(self, volume: VolumeSpec, after: Callable[[Path], None] = lambda _path: None) -> None:
        """Bring everything into a new volume. `after`: what is done to a volume that a real Incus has sent. Raises DriverError,
        MemberError."""
        storage = self.system.ref(STORAGE_PATH)
        if self.form in ("", WHOLE, SUMS):
            await storage.ask(CreateVolume(volume), deadline_s=WORK_S)
            names = [one.name for one in self.wanted]
            await storage.ask(RefreshVolume(volume, names, self.bring(after), new=True), deadline_s=WORK_S)
            return
        stream = Unpacking(_chunks(self.line.files))
        head = await stream.head()
        if head.form != self.form or sorted(head.items) != sorted(["", *(one.name for one in self.wanted)]):
            # Each once: every item has a quota of its own
            raise MemberError("The source sends something else than was agreed on")
        await storage.ask(ReceiveVolume(volume, head.form, stream.parts()), deadline_s=WORK_S)
        if await self.line.files.receive() is not None:
            raise MemberError("The source sends more than was agreed on")

    def bring(self, after: Callable[[Path], None] = lambda _path: None) -> Bring:
        """Return what makes a directory what the source sends next."""

        async def bring(snapshot: str, path: Path) -> None:
            await receive(path, self.line.files, whole=bool(self.form), sums=self.form == SUMS, of_tenant=self.limited)
            if self.offer.runs and not snapshot:  # a real Incus sends what has changed meanwhile, in a second run
                await receive(path, self.line.files, whole=False, of_tenant=self.limited)
            if not self.form:
                await on_pool(after, path)

        return bring


# --- what is said ----------------------------------------------------------------------------------------------------


async def _message(wire: Wire) -> bytes:
    """Return the next message. Raises ConnectionError."""
    data = None
    while data is None:
        data = await wire.receive()
    return data


async def _header(control: Wire) -> Header:
    """Return what the other side offers, or wants. Raises MemberError when it gives up instead."""
    data = await _message(control)
    if len(data) > OFFER_BYTES_MAX:
        raise MemberError("The offer of the other server is too large")
    if len(data) <= _SHORT_BYTES:
        return _offer(data)
    return await asyncio.get_running_loop().run_in_executor(_LONG_OFFERS, _offer, data)


def _offer(data: bytes) -> Header:
    if reason := _read(refusal, data):
        raise MemberError(reason)
    return _read(Header.read, data)


async def _outcome(control: Wire) -> Outcome:
    """Return how it ended for the other side. Raises MemberError, ConnectionError."""
    data = await _message(control)
    if len(data) > OUTCOME_BYTES_MAX:
        raise MemberError("The last word of the other server is too long")
    return _read(Outcome.read, data)


async def _hung_up(control: Wire) -> None:
    """Return when the target has hung up. The client goes on as soon as either operation ends, and starts what it has moved: a real
    Incus that has told us of its success is still "busy" creating it, and waits for a last word of ours."""
    await _tell(control, Outcome(True))
    with suppress(ConnectionError, TimeoutError):
        async with asyncio.timeout(HANG_UP_S):
            await _message(control)


@asynccontextmanager
async def _hearing(control: Wire) -> AsyncIterator[None]:
    """What breaks in the block may have its reason on the other side, which says so before it hangs up. Raises MemberError then."""
    try:
        yield
    except (ConnectionError, MemberError) as error:
        if reason := await _reason(control):
            raise MemberError(reason) from error
        raise


async def _reason(control: Wire) -> str:
    """Return why the other side has given up, "" if it doesn't say."""
    try:
        async with asyncio.timeout(LAST_WORD_S):
            outcome = await _outcome(control)
    except (ConnectionError, TimeoutError, MemberError):
        return ""
    return "" if outcome.success else outcome.message


async def _tell(control: Wire, outcome: Outcome) -> None:
    """Say how it ended; one that has gone doesn't hear it."""
    try:
        await control.send(outcome.encode())
    except ConnectionError:
        return


async def _whole(wire: Wire, most: int = INDEX_BYTES_MAX) -> bytes:
    """Return everything up to the next end. Raises MemberError, ConnectionError."""
    data = bytearray()
    async for chunk in _chunks(wire):
        data += chunk
        if len(data) > most:
            raise MemberError("The other server says too much")
    return bytes(data)


async def _chunks(wire: Wire) -> AsyncIterator[bytes]:
    """Yield everything up to the next end. Raises MemberError."""
    try:
        while (data := await wire.receive()) is not None:
            yield data
    except ConnectionError as error:
        raise MemberError(f"The connection broke off: {error}") from error


def _json(data: bytes, *, limited: bool = False) -> dict[str, Any]:
    parts = data.count(b"[") + data.count(b"{")
    if parts > INDEX_PARTS_MAX or (limited and parts + data.count(b",") > TENANT_VALUES_MAX):
        raise MemberError("The index of the other server has too much in it")
    try:
        found = msgspec.json.decode(data)  # several times as fast as the standard library's
    except (msgspec.MsgspecError, ValueError, RecursionError):
        found = None
    if not isinstance(found, dict):
        raise MemberError("The other server sends no index")
    return found


def _read(read: Callable[[bytes], T], data: bytes) -> T:
    try:
        return read(data)
    except ValueError as error:
        raise MemberError(f"The other server can't be understood: {error}") from error


def second(time: str) -> int:
    """Return the Unix time of an RFC 3339 one; 0 for one that can't be read."""
    try:
        return int(datetime.fromisoformat(time).timestamp())
    except (ValueError, OverflowError):
        return 0


@asynccontextmanager
async def _watched(wire: Wire) -> AsyncIterator[Wire]:
    """End the block with MemberError when nothing has passed for STUCK_S: a machine stands still while its disk is sent."""
    loop = asyncio.get_running_loop()

    def passed(_size: int) -> None:
        if not deadline.expired():
            deadline.reschedule(loop.time() + STUCK_S)

    try:
        async with asyncio.timeout(STUCK_S) as deadline:
            yield CountingWire(wire, passed, sent=passed)
    except TimeoutError as error:
        raise MemberError(f"The target has taken nothing for {STUCK_S:.0f} s") from error
