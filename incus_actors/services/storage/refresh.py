"""Custom volumes that are brought up to date with another one, and how the files of any volume get to a refresh.

Owns which snapshots go and come; the files are the plan "volume.refresh" (actors/storage/plans.py). Called by services/storage/copies.py
and services/instances/refresh.py on the member that has the target. Only what differs travels.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Protocol, TypeVar
from weakref import WeakValueDictionary

from incus_actors.actors.host import Host
from incus_actors.actors.instances.disks import reading, spec_of
from incus_actors.actors.storage.growth import check_apparent_size
from incus_actors.actors.storage.messages import Bring
from incus_actors.actors.storage.plans import SNAPSHOTS, Refresh
from incus_actors.drivers import rsync
from incus_actors.drivers.rsync import Wire
from incus_actors.errors import ApiError, MemberError, NotFoundError
from incus_actors.model.transaction import guards_of
from incus_actors.services.projects.remains import check_remains
from incus_actors.services.storage.snapshots import VolumeSnapshotService
from incus_actors.services.storage.streams import VolumeFetcher
from incus_actors.services.storage.volume_tools import NOT_FOUND, VolumeTools
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.plans import volume_snapshots_alone
from incus_actors.state.transactions.volumes import NewSnapshot

REFRESHES_MAX = 4  #: from the volumes of one project, at the same time on one member
_BROKEN = "The connection to the source broke off"


class Dated(Protocol):
    """Any snapshot."""

    @property
    def name(self) -> str:
        """Its name."""

    @property
    def created_at(self) -> str:
        """When it was made, RFC 3339."""


Old = TypeVar("Old", bound=Dated)
New = TypeVar("New", bound=Dated)
_log = logging.getLogger(__name__)

T = TypeVar("T")
Row = TypeVar("Row", SnapshotRow, InstanceSnapshotRow)


class VolumeFiles:
    """The files of volumes of all members, for refreshes; and of this one's, for those of others."""

    def __init__(self, host: Host, fetch: VolumeFetcher) -> None:
        self._host = host
        self._fetch = fetch
        #: By project: rsync reads all of both sides, which no limit of processors counts. Who sends takes none, so no two wait for each other.
        self._turns: WeakValueDictionary[int, asyncio.Semaphore] = WeakValueDictionary()

    def of(self, row: VolumeRow, snapshot: str, counted: Callable[[int], None]) -> Bring:
        """Return how a directory becomes what a volume is, or what one `snapshot` of it holds. `counted`: told the size of each piece
        that comes from another member."""
        host = self._host

        async def bring(wanted: str, path: Path) -> None:
            async with self._turns.setdefault(row.project_id, asyncio.Semaphore(REFRESHES_MAX)):
                await renew(wanted or snapshot, path)

        async def renew(name: str, path: Path) -> None:
            if row.node_id != host.member_id():
                async with self._fetch.wire(row.node_id or 0, row.id, name) as wire:
                    counting = CountingWire(wire, counted)
                    await receive(path, counting, whole=True, sums=await counting.skips_end())
                return
            async with self._source(row, name) as source:
                await rsync.renew(source, path)

        return bring

    async def send(self, volume_id: int, snapshot: str, wire: Wire, *, sums: bool = False) -> None:
        """Bring the files of a volume of this member to another one. `sums`: that has asked to compare contents; an end before all else
        says yes, and an older release says nothing. Raises NotFoundError, DriverError, ConnectionError."""
        host = self._host
        row = queries.by_id(host.database(), volume_id)
        if row is None or row.node_id != host.member_id():
            raise NotFoundError(NOT_FOUND)
        async with self._source(row, snapshot) as source:
            if sums:
                await wire.end()
            await rsync.send(source, wire, whole=True, sums=sums)

    @contextlib.asynccontextmanager
    async def _source(self, row: VolumeRow, snapshot: str) -> AsyncIterator[Path]:
        host, volume = self._host, spec_of(self._host, row)
        with reading(host, row, snapshot):
            async with host.storage[row.driver].readable(volume, snapshot) as tree:
                await check_apparent_size(host, volume, tree)
                yield tree


async def receive(path: Path, wire: Wire, *, whole: bool, sums: bool = False, of_tenant: bool = False) -> None:
    """As `rsync.receive`, but whoever sends may go. Raises MemberError then, DriverError."""
    try:
        await rsync.receive(path, wire, whole=whole, sums=sums, of_tenant=of_tenant)
    except ConnectionError as error:
        raise MemberError(f"{_BROKEN}: {error}") from error


class CountingWire:
    """A Wire that tells the size of each piece that was `received` or `sent`. `gone`: the other side has left in the middle."""

    def __init__(
        self, wire: Wire, received: Callable[[int], None], *, sent: Callable[[int], None] = lambda _size: None
    ) -> None:
        self._wire = wire
        self._received = received
        self._sent = sent
        self.gone = False
        self.end = wire.end
        self._early: bytes | None = None  #: what `skips_end` has seen instead

    async def skips_end(self) -> bool:
        """Return whether an end comes next, and take it then. Raises MemberError if the other side has gone."""
        try:
            self._early = await self.receive()
        except ConnectionError as error:
            raise MemberError(f"{_BROKEN}: {error}") from error
        return self._early is None

    async def send(self, data: bytes) -> None:
        """Send some bytes. Raises ConnectionError."""
        await self._wire.send(data)
        self._sent(len(data))

    async def receive(self) -> bytes | None:
        """Return the next bytes, None at an end. Raises ConnectionError."""
        data, self._early = self._early, None
        if data is not None:
            return data
        try:
            data = await self._wire.receive()
        except ConnectionError:
            self.gone = True
            raise
        self._received(len(data or b""))
        return data


def _key(snapshot: Dated) -> tuple[str, str]:
    """Return what tells a snapshot from others: its name and time, which copies keep to the last digit."""
    return snapshot.name, snapshot.created_at


def differences(own: Iterable[Old], wanted: Iterable[New]) -> tuple[list[Old], list[New]]:
    """Return the snapshots that are to go, and those that are to come."""
    have, want = [(one, _key(one)) for one in own], [(one, _key(one)) for one in wanted]
    there, there_too = {key for _, key in have}, {key for _, key in want}
    return [one for one, key in have if key not in there_too], [one for one, key in want if key not in there]


def without_older(own: Iterable[Dated], offered: Iterable[New]) -> list[New]:
    """Return the snapshots of a source but for those that have gone here, and are older than the latest that is here, too."""
    have = {_key(one) for one in own}
    return since_latest(offered, lambda one: _key(one) in have, lambda one: one.created_at)


def since_latest(offered: Iterable[T], is_here: Callable[[T], bool], when: Callable[[T], Any]) -> list[T]:
    """As `without_older`, whatever tells of a snapshot whether it `is_here` and `when` it was made."""
    everything = list(offered)
    latest = max((when(one) for one in everything if is_here(one)), default=None)
    return [one for one in everything if latest is None or is_here(one) or when(one) >= latest]


@contextlib.asynccontextmanager
async def renamed_aside(
    own: Collection[Row], gone: Iterable[Row], coming: Collection[str], rename: Callable[[Row, str], Awaitable[None]]
) -> AsyncIterator[None]:
    """Call snapshots "replaced-ID" whose names are `coming` in the block; they get their own back if that fails. After a crash they keep the
    other one, until the next refresh removes them. The number is a higher one if one of its `own`, or one that comes, is called so."""
    aside, taken = [], {*coming, *(one.name for one in own)}
    try:
        for one in gone:
            if one.name in coming:
                free = next(name for number in count(one.id) if (name := f"replaced-{number}") not in taken)
                taken.add(free)
                await rename(one, free)
                aside.append((one, free))
        yield
    except (ApiError, asyncio.CancelledError):
        for one, free in aside:
            try:
                await rename(one, one.name)
            except ApiError as error:
                _log.warning('snapshot "%s" stays "%s": %s', one.name, free, error)
        raise


class VolumeRefreshService:
    """Works on the member that has the target."""

    def __init__(self, tools: VolumeTools, snapshots: VolumeSnapshotService, files: VolumeFiles) -> None:
        self._tools = tools
        self._snapshots = snapshots
        self.files = files

    def existing(self, pool: str, project: str, name: str) -> VolumeRow | None:
        """Return the volume that is to be brought up to date, of this member if it has one, or None."""
        tools = self._tools
        found = queries.volumes(
            tools.host.database(),
            pool_id=tools.pool(pool).id,
            project_ids=[tools.project_id(project)],
            type_="custom",
            name=name,
        )
        found = [row for row in found if not queries.is_withheld(tools.host.database(), row, project)]
        own = [row for row in found if row.node_id == tools.host.member_id()]
        return next(iter(own or found), None)

    async def refresh(
        self, row: VolumeRow, snapshots: Iterable[SnapshotRow | NewSnapshot] | None, bring: Bring
    ) -> None:
        """Bring a volume of this member up to date; `snapshots` None: it keeps its own. Raises NotFoundError, BadRequestError, MemberError,
        DriverError; then it is what it was."""
        now = queries.by_id(self._tools.host.database(), row.id)  # its source may have taken long
        if now is None or not now.is_where(row):
            raise NotFoundError(NOT_FOUND)
        self._tools.check_idle(now)
        self._tools.check_stays(now)
        with self._tools.replacing(now, "refresh"):
            check_remains(self._tools.host.database(), now.project)  # one that fails is undone by a restore
            await self._refresh(now, snapshots, bring)

    async def _refresh(
        self, row: VolumeRow, snapshots: Iterable[SnapshotRow | NewSnapshot] | None, bring: Bring
    ) -> None:
        tools = self._tools
        own = tools.snapshots(row)
        gone, new = ([], []) if snapshots is None else differences(own, snapshots)
        rows = tools.new_snapshots(
            row, (NewSnapshot(one.name, one.description, one.created_at, one.expires_at, one.config) for one in new)
        )
        tools.host.check(guards_of(rows))
        names = [one.name for one in new]
        async with renamed_aside(own, gone, names, partial(self._snapshots.rename_row, row)):
            with tools.plans.new("volume.refresh", row.id, {SNAPSHOTS: "/".join(names)}) as plan:
                here = transactions.still_here(row.id, tools.host.member_id())
                await tools.commit(plan.in_(here, volume_snapshots_alone(row.id)))
                await tools.plans.run(plan, Refresh(bring, rows))
        for one in gone:
            await self._snapshots.delete_row(row, one)
