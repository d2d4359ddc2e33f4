"""An instance that has copies, as its owner sees it, and its generations on their way.

Owns only data, and the stream; used by sender.py and handover.py.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct, field

from incus_actors import lazy
from incus_actors.actors.instances.messages import StandStill
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.generations import Chain, newest, snapshot_name
from incus_actors.domain.leases.settings import AIM_MS
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.generations import Generations, Still, Work
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.volume_frames import Head, pack
from incus_actors.state.queries import plans, volumes
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.reader import Reader

with lazy.imports():
    from incus_actors.actors.instances.snapshot_plans import ask_instance

LITTLE_BYTES: Final = 1024  #: no more than signs of life
#: Others wait no longer for the difference of a tenant (`stream_bytes_max`): btrfs takes a minute for a deep tree of a few MiB
SHARED_S: Final = 1.5


def kept_snapshots(key: str, rows: Iterable[InstanceSnapshotRow]) -> dict[str, str]:
    """Return the snapshots of an instance that are whole: name → generation."""
    return {row.name: snapshot_name(key, row.id, row.created_at) for row in rows if not row.phase}


class Kept(Struct, eq=False):
    """An instance of ours that has copies. `attached`: its other volumes, by the keys that generations have for them; `taken`: members that can't
    have a copy, as they have others by these names. `aim_ms`: no more than this is to be lost; `looked_ms`: when its volume was looked at last; `bytes`: what its last difference was; `leaves`: it is about to become one of them, and whoever
    sees to that is alone with it; `alone_ms`: when it was last sent alone, by member; `seldom`: others never go on with a copy by themselves."""

    record: InstanceRecord
    volume: VolumeSpec
    chain: Chain
    aim_ms: int = AIM_MS
    looked_ms: int = -(1 << 62)
    bytes: int = 0
    problem: str = ""
    leaves: bool = False
    attached: Mapping[str, VolumeSpec] = field(default_factory=dict)
    taken: frozenset[int] = frozenset()
    seldom: bool = False
    alone_ms: dict[int, int] = field(default_factory=dict)
    #: A stream broke at its difference, and took those of others along: it goes alone until one has come
    spoils: bool = False
    stream_bytes_max: int = 0  #: of one generation of the volume; 0: any number
    volume_names: Mapping[int, str] = {}  #: of those that are attached, by id
    rests: bool = False  #: `is_unsettled`, when the rows were last looked at

    def is_unsettled(self, db: Reader) -> bool:
        """Return whether one of its volumes is a half of a refresh, or its name may be another one's by now: nobody could go on with a generation of that."""
        rows = volumes.by_ids(db, list(self.volume_names)) if self.volume_names else []
        if {row.id: row.name for row in rows if not row.phase} != self.volume_names:
            return True
        subjects = [("instance", self.record.id), *(("volume", one) for one in self.volume_names)]
        return any(plans.refreshes(db, *subject) for subject in subjects)

    @property
    def pool(self) -> PoolSpec:
        """Where it is."""
        return self.volume.pool

    def comes(self, member: int) -> bool:
        """Return whether something is reaching a member now: then what went wrong before is over."""
        return bool(self.chain.followers[member].sending) and self.bytes > LITTLE_BYTES


class Sending:
    """A stream on its way to a `member`: a host.Leaving. `parts`: generation → (the one before, whose it is); `moved_s`: when somebody last took something."""

    def __init__(self, pool: PoolSpec, generations: Generations, member: int) -> None:
        self.pool = pool
        self._member = member
        self.parts: dict[str, tuple[str, Kept]] = {}
        self.moved_s = time.monotonic()
        self.failure = ""  #: why something can't be sent, which the member can't know
        self.over = False  #: nobody wants it any more, though the member may not know that yet
        self.shared = False  #: all small differences to this member wait for it
        self.gave_way = False  #: it was ended for their sake: nothing is broken
        self._generations = generations

    def taken(self, item: str) -> None:
        """Nobody says so: the answer tells what has come."""

    async def stream(self, forms: Sequence[str]) -> AsyncGenerator[bytes, None]:
        """Yield generations in frames that tell a whole stream from a broken one."""
        async with contextlib.aclosing(pack(Head(self.pool.driver, tuple(self.parts)), self._difference)) as frames:
            async for frame in frames:
                yield frame

    async def _difference(self, name: str, _item_before: str) -> AsyncGenerator[bytes, None]:
        before, kept = self.parts[name]
        base, size = kept.chain.base_of(self._member), 0
        most = kept.stream_bytes_max if newest([name]) and not kept.attached else 0
        until_s = time.monotonic() + SHARED_S if self.shared and kept.stream_bytes_max else math.inf
        try:
            async with contextlib.aclosing(
                self._generations.difference(self.pool, name, before, self._member, base)
            ) as chunks:
                async for chunk in chunks:
                    if self.over:
                        raise DriverError("It is not wanted any more")
                    if time.monotonic() > until_s:
                        self.gave_way = True
                        raise DriverError("A difference takes long, and is sent again by itself")
                    size += len(chunk)
                    if 0 < most < size:
                        raise DriverError("Written out, its files are many times what its disk may hold")
                    kept.bytes += len(chunk)
                    self.moved_s = time.monotonic()
                    yield chunk
        except DriverError as error:
            self.failure, kept.spoils = str(error), True
            raise

    def answered(self, answers: Sequence[object]) -> None:
        """Note at whom the member has stopped taking in; there is an answer for each part, "" if it has come."""
        for (_, kept), answer in zip(self.parts.values(), answers, strict=False):
            kept.spoils = bool(answer)
            if answer:
                break


def still_instance(system: ActorSystem, instance_id: int) -> Still:
    """Return how to have nobody write to the volume of an instance of ours, running or not."""

    async def still(work: Work) -> None:
        wanted = True

        async def once() -> None:
            if wanted:  # else its actor had no time until nobody asked any more
                await work()

        try:
            await ask_instance(system, instance_id, StandStill(once))
        finally:
            wanted = False

    return still
