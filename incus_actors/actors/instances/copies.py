"""Who else has the data of an instance, and how old that is: all that leases and takeovers want to know of copies (docs/ha.md 5).

Owns the protocol Copies, and its simplest answer: a pool whose files are the same on all members, so that everybody has everything. For
local disks actors/copies answers. Used by leases.py, moves.py and recovery.py. Where an instance has no copy the answer is empty,
and it is nobody's to take over.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol

from incus_actors import lazy
from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ActivateVolume
from incus_actors.domain.evacuation import host_bridges, tie
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.instances import is_root_disk
from incus_actors.domain.leases.leases import AUTO, MODE, OFF, SHARED
from incus_actors.domain.leases.settings import heals
from incus_actors.domain.project_rules import allowed_groups
from incus_actors.drivers.storage.base import StorageDriver
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import MemberError
from incus_actors.state.queries import cluster, projects
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.attached import Attached, AttachedVolumes
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.storage import heirs
from incus_actors.state.reader import Reader

with lazy.imports():
    from incus_actors.drivers.networks import links

TARGETS: Final = 3
WORK_S: Final = 600.0
#: Topics of the rows that say who has copies, and who may run what.
CONCERNED: Final = frozenset({"leases", "instances", "members", "config", "profiles", "storage", "volumes", "*"})


class Copies(Protocol):
    """Asked on the member that the instance belongs to; `take` on the one that gets it."""

    def ages(self, record: InstanceRecord) -> Mapping[int, int]:
        """Return member → how many ms ago its newest complete copy was as the instance is now. Cheap: asked four times a second."""

    def shared(self, record: InstanceRecord) -> bool:
        """Whether other members have its very files, in a pool that is declared to be the same on all."""

    def placed(self, instance_id: int, member: int) -> str | None:
        """Return the time in the row by which a member is to have a copy, as it was when its age was found; None where copies need no place."""

    async def hand_over(self, record: InstanceRecord, member: int, stop: Callable[[], Awaitable[None]]) -> bool:
        """Bring the copy of a member up to date, `stop` the instance, and return when the copy has everything. False: it has none that would
        do, and the instance was not touched. Raises ApiError."""

    async def take(self, record: InstanceRecord) -> str:
        """Make the newest copy here the instance's volume; return its name, "" if it has none. Repeatable. Raises ApiError."""

    async def let_go(self, record: InstanceRecord) -> None:
        """Another member runs it now: what becomes of the volume here. Repeatable. Raises ApiError."""


class SharedPools:
    """Copies of instances in pools that are declared to be shared."""

    def __init__(self, host: Host, system: ActorSystem) -> None:
        self._host = host
        self._system = system
        #: By the very record that was asked with, for as long as somebody has it: several ask, each with his own
        self._known: dict[int, tuple[weakref.ref[InstanceRecord], Mapping[int, int]]] = {}

    def ages(self, record: InstanceRecord) -> Mapping[int, int]:
        """See Copies. Every other member that has the pool has everything, at every moment; so that changes only with the rows, of
        which `record` is."""
        key = id(record)
        if key not in self._known:
            found = self._look(record)
            self._known[key] = weakref.ref(record, lambda _record: self._known.pop(key, None)), found
        return self._known[key][1]

    def shared(self, record: InstanceRecord) -> bool:
        """See Copies."""
        return bool(self.ages(record))

    def _look(self, record: InstanceRecord) -> Mapping[int, int]:
        database = self._host.database()
        name = queries.root_pool(database, record.node_id, record.project, record.name) or ""
        pool = queries.pool(database, name, record.node_id)
        if pool is None or not is_true(pool.config.get(SHARED)):
            return {}
        attached = AttachedVolumes(database).of(record)
        if tied(record, attached, shared=True):
            return {}
        allowed = allowed_members(database, record.project)
        others = [one for one in heirs(database, pool.id, record.node_id) if one not in attached.taken]
        found = [one for one in others if allowed is None or one in allowed]
        return dict.fromkeys(found[:TARGETS], 0)

    def placed(self, instance_id: int, member: int) -> str | None:
        """See Copies. Without a copy here, a place that nobody has."""
        for reference, found in reversed(self._known.values()):
            record = reference()
            if record is not None and record.id == instance_id:
                return None if member in found else ""
        return ""

    async def hand_over(self, record: InstanceRecord, member: int, stop: Callable[[], Awaitable[None]]) -> bool:
        """See Copies. There is nothing to bring: whoever moves it changes the rows."""
        return False

    async def take(self, record: InstanceRecord) -> str:
        """See Copies."""
        volume = self._host.volume_of(record)
        await self._system.ref(STORAGE_PATH).ask(
            ActivateVolume(volume), deadline_s=WORK_S
        )  # the start sees to those that are attached
        if not await on_pool(self._host.storage[volume.pool.driver].has_volume, volume):
            raise MemberError(f'There is no copy of "{record.name}" in storage pool "{volume.pool.name}"')
        return ""

    async def let_go(self, record: InstanceRecord) -> None:
        """See Copies. Its files are those of the new owner."""


def mode(
    record: InstanceRecord, server: Mapping[str, str], shared: Callable[[InstanceRecord], bool] = lambda _record: False
) -> str:
    """Return whether an instance is to have copies, and to be taken over by itself: OFF, COPY or AUTO, as it says, a profile, or the
    `server` for all (state.queries.config.global_config). Where nobody has said anything `cluster.healing_threshold` is, as in Incus, for all
    in pools that members share: `shared` says which are; who gives copies their places has nothing to do with those."""
    said = record.expanded_config.get(MODE) or server.get(MODE)
    return said or (AUTO if heals(server) and shared(record) else OFF)


def allowed_members(db: Reader, project: str) -> frozenset[int] | None:
    """Return the members that may have anything of a project, as `restricted.cluster.groups` says; None: all."""
    row = projects.project(db, project)
    groups = None if row is None else allowed_groups(row.config)
    if groups is None:
        return None
    return frozenset(facts.id for facts in cluster.members(db) if not groups.isdisjoint(facts.groups))


def attached_volumes(db: Reader, storage: Mapping[str, StorageDriver]) -> AttachedVolumes:
    """Return who has which volumes, for whoever makes copies of them in the pools of these drivers. One that isn't here is believed to."""
    able = [name for name, driver in storage.items() if driver.generations is not None and driver.generations.attaches]
    return AttachedVolumes(db, storage.keys() - able)


def tied(record: InstanceRecord, attached: Attached, *, shared: bool = False) -> str:
    """Return what keeps an instance, and what is `attached` to it, on its member, "" if nothing does. `shared`: its pool is, and then
    nobody is asked whether he has its bridges."""
    if record.type != "container":
        return "Virtual machines have no copies yet"
    return (
        attached.hindrance
        or attached.uncopied
        or tie(without_volumes(record.expanded_devices), bridges_there=not shared)
    )


async def lacking_bridge(record: InstanceRecord) -> str:
    """Return which bridge of the host an instance needs and this member lacks, as a text; "" if none."""
    wanted = set(host_bridges(record.expanded_devices).values())
    if wanted:
        await links.look()
        wanted -= {link.name for link in links.links()}
    return f'it has no bridge "{min(wanted)}"' if wanted else ""


def without_volumes(devices: Mapping[str, Mapping[str, str]]) -> dict[str, Mapping[str, str]]:
    """Return the devices of an instance whose attached volumes go wherever it goes."""
    return {
        name: device
        for name, device in devices.items()
        if device.get("type") != "disk" or not device.get("pool") or is_root_disk(device)
    }
