"""The sending side of volumes: which format, which snapshots, how fast.

Owns the choice of the format and the brake (`rsync.bwlimit`). Used by services/storage/copies.py for another pool of
the same member, and by the gateway for another member.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from typing import Protocol

from msgspec import Struct

from incus_actors.actors.instances.disks import read_later, snapshot_ids, still
from incus_actors.drivers.rsync import Wire
from incus_actors.drivers.storage.base import RAW, TAR, choose_form
from incus_actors.drivers.storage.volume_frames import Head, lent, pack
from incus_actors.errors import MemberError, NotFoundError
from incus_actors.model.config_values import parse_size
from incus_actors.services.storage.volume_tools import NOT_FOUND, VolumeTools
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.instance_snapshots import names_of as snapshots_of
from incus_actors.state.queries.volumes import VolumeRow

BRAKE_S = 0.1

SUMS = "rsync-sums"  #: a form: by rsync with all that a file can have, and contents are compared. Older releases go by size and time


class StreamRequest(Struct, frozen=True):
    """What to send: a volume by its row, with its snapshots (or none), or one snapshot as if it were the volume."""

    volume_id: int
    forms: tuple[str, ...]
    volume_only: bool = False
    snapshot: str = ""
    departure: str = ""  #: of an instance that moves (actors/instances/departures.py), instead of a volume


class VolumeFetcher(Protocol):
    """Opens volumes on another member over HTTPS (gateway/volume_transfer.py)."""

    def __call__(self, member_id: int, request: StreamRequest) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Open the stream of one. Raises MemberError when that member can't be reached or doesn't have it."""

    def wire(self, member_id: int, volume_id: int, snapshot: str) -> AbstractAsyncContextManager[Wire]:
        """Open a connection to the rsync that reads one, or one `snapshot` of it. Raises MemberError."""


class VolumeSender:
    """Sends volumes of this member."""

    def __init__(self, tools: VolumeTools) -> None:
        self._tools = tools

    def open(self, request: StreamRequest) -> AsyncGenerator[bytes, None]:
        """Return the stream of a volume of this member. Raises NotFoundError, BadRequestError."""
        tools = self._tools
        if request.departure:
            departure = tools.host.departures.get(request.departure)
            if departure is None:
                raise NotFoundError("The instance is not on its way any more")
            return departure.stream(request.forms)
        row = queries.by_id(tools.host.database(), request.volume_id)
        if row is None or row.node_id != tools.host.member_id():
            raise NotFoundError(NOT_FOUND)
        tools.check_idle(row)
        driver, volume = tools.driver(row), tools.spec(row)
        form = choose_form(row.content, driver.stream_formats, request.forms)
        names = [] if request.volume_only or request.snapshot else self._snapshots(row)
        optimized, ids = form not in (TAR, RAW), snapshot_ids(tools.host, row)

        def open_item(item: str, before: str) -> AsyncGenerator[bytes, None]:
            snapshot = item or request.snapshot
            chunks = driver.send(volume, snapshot, form, parent=before if optimized else "")
            return read_later(tools.host, row, snapshot, ids, still(tools.host, volume, snapshot, chunks))

        stream = pack(Head(form, (*names, "")), open_item)
        limit = tools.pool(row.pool).config_on(tools.host.member_id()).get("rsync.bwlimit", "")
        return stream if not limit else slowed(stream, parse_size(limit))

    async def join(self, name: str, wire: Wire) -> None:
        """Join another member to a socket of a machine that leaves, until either has gone. Nothing is done if it doesn't leave any more: who
        asks sees the end of the connection."""
        join = self._tools.host.sockets.pop(name, None)
        if join is not None:
            await join(wire)

    def _snapshots(self, row: VolumeRow) -> list[str]:
        found = [snapshot.name for snapshot in self._tools.snapshots(row, whole=False) if not snapshot.phase]
        if row.type == "custom":
            return found
        # An instance's are made by its own plans
        whole = snapshots_of(self._tools.host.database(), row.project_id, row.name)
        return [name for name in found if name in whole]

    @asynccontextmanager
    async def local(self, request: StreamRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        """Yield the stream for a pool of this member."""
        async with lent(self.open(request)) as chunks:
            yield chunks


def check_snapshots(head: Head, expected: Iterable[str]) -> None:
    """Raise MemberError unless a stream brings just the snapshots that a copy has rows for: its sender has looked later."""
    if others := set(head.items) ^ {*expected, ""}:
        raise MemberError(
            f"Snapshots have come or gone as the copy began: {', '.join(sorted(others))}", remedy="try again"
        )


async def slowed(chunks: AsyncGenerator[bytes, None], bytes_per_s: int) -> AsyncGenerator[bytes, None]:
    """Yield the same at no more than so many bytes per second (0: as it comes)."""
    loop = asyncio.get_running_loop()
    began, sent = loop.time(), 0
    async with aclosing(chunks):
        async for chunk in chunks:
            yield chunk
            sent += len(chunk)
            ahead_s = sent / bytes_per_s - (loop.time() - began) if bytes_per_s else 0
            if ahead_s > BRAKE_S:
                await asyncio.sleep(ahead_s)
