"""How custom volumes and their snapshots come, get another name and go, and how backups come: plans of the member that has them (docs/plans.md).

Owns their steps. Begun by the services of volumes; must never touch a volume that has no such plan.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.instances.disks import spec_of
from incus_actors.actors.plans.kinds import Kind, Step, Work
from incus_actors.actors.plans.plans import Plans, last_portion
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import (
    Bring,
    DeleteSnapshot,
    DeleteVolume,
    HasVolume,
    RefreshVolume,
    RenameSnapshot,
    RenameVolume,
    ResizeVolume,
    UndoRefresh,
)
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import backup_files
from incus_actors.drivers.storage.base import MOMENT
from incus_actors.drivers.storage.sizes import wanted_size
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import ApiError, NotFoundError
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Transaction, joined
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.volumes import Renaming

WORK_S: Final = 3600.0
DAY_S: Final = 24 * 3600.0
NAME: Final = "name"  #: the detail of a renaming: the new one; of a backup: its own
VOLUME: Final = "volume"  #: the detail of a backup: the id of the volume with whose archives it is kept
SNAPSHOTS: Final = "snapshots"  #: the detail of a refresh: the names of those that it adds, joined by slashes

#: Brings the contents into a volume or snapshot whose rows are there; it may leave a half behind. A transaction that it returns is
#: committed with the end of the plan.
Fill = Callable[[], Awaitable[object]]


class Refresh(Struct, frozen=True):
    """What a volume becomes: `bring` brings the files, `rows` is what is written down of each new snapshot."""

    bring: Bring
    rows: list[Transaction]


async def finish_leftovers(host: Host, plans: Plans, project_id: int, name: str) -> None:
    """Return when no instance of this name leaves a volume on this member any more: one may have moved away a moment ago, or failed to
    come, and its volume is still being removed. Raises ApiError."""
    for row in queries.volumes(host.database(), project_ids=[project_id], name=name, node_id=host.member_id()):
        plan = plan_queries.about(host.database(), "volume", row.id)
        given_up = plan is not None and plan.kind == "volume.create" and plan.claim not in host.claims
        if (given_up or row.phase is Phase.DELETING) and row.type in ("container", "virtual-machine"):
            await plans.finish("volume", row.id)


class VolumePlans:
    """The steps, for this member's volumes."""

    def __init__(self, host: Host, system: ActorSystem) -> None:
        self._host = host
        self._system = system

    def kinds(self) -> tuple[Kind, ...]:
        """Return them for PlansActor. A crash ends a making with nothing left, a renaming with the new name."""
        return (
            Kind("volume.create", (Step("rows", undo=self._forget), Step("files", _fill, self._remove))),
            Kind("volume.keep", (Step("files", _fill, self._forget_if_empty),)),
            Kind("volume.delete", (Step("files", self._remove, final=True), Step("rows", self._forget, final=True))),
            Kind("volume.grow", (Step("files", self._grow),), resumes=True),
            Kind("volume.shrink", (Step("files", self._shrink, self._shrink_back),)),
            Kind("volume.rename", (Step("files", self._rename, self._rename_back),), resumes=True),
            Kind(
                "volume.refresh",
                (Step("files", self._refresh, self._undo_refresh), Step("tidy", self._refreshed, final=True)),
            ),
            Kind(
                "volume_snapshot.create",
                (Step("rows", undo=_forget_snapshot), Step("files", _fill, self._remove_snapshot)),
            ),
            Kind(
                "volume_snapshot.delete",
                (Step("files", self._remove_snapshot, final=True), Step("rows", _forget_snapshot, final=True)),
            ),
            Kind(
                "volume_snapshot.rename",
                (Step("files", self._rename_snapshot, self._rename_snapshot_back),),
                resumes=True,
            ),
            Kind("backup.create", (Step("rows", undo=_forget_backup), Step("files", _fill, self._remove_backup))),
        )

    async def _ask(self, message: object) -> None:
        await self._system.ref(STORAGE_PATH).ask(message, deadline_s=WORK_S)

    # --- volumes --------------------------------------------------------------------------------------------

    def _volume(self, work: Work) -> tuple[VolumeRow, VolumeSpec]:
        row = queries.by_id(self._host.database(), work.subject_id)
        if row is None:
            raise NotFoundError("Storage pool volume not found")
        return row, spec_of(self._host, row)

    async def _remove(self, work: Work) -> None:
        row, volume = self._volume(work)
        if row.type in ("container", "virtual-machine"):  # of an instance that has moved away, or was about to come
            await self._host.forget_moved(
                row.project, row.name, row.type
            )  # first: a paused QEMU may have its disk open
        await self._ask(DeleteVolume(volume))
        await backup_files.forget_all(self._host.directory, row.id)

    async def _forget(self, work: Work) -> Transaction:
        return transactions.delete(work.subject_id, self._host.member_id())

    async def _forget_if_empty(self, work: Work) -> Transaction | None:
        """Files that it has got in one step are the only ones of their kind: then it is whole, and stays."""
        _, volume = self._volume(work)
        return None if await self._has(volume) else await self._forget(work)

    async def _has(self, volume: VolumeSpec) -> bool:
        return bool(await self._system.ref(STORAGE_PATH).ask(HasVolume(volume), deadline_s=WORK_S))

    async def _grow(self, work: Work) -> Transaction | None:
        """Give it the size that its row says. A refusal is the result, and what was given takes the row back."""
        back: Transaction | None = work.given
        work.result = await self._resize(work)
        if work.result and back is None:
            raise work.result
        return back if work.result else None

    async def _shrink(self, work: Work) -> Transaction | None:
        """Given its new keys, and the change of its row: that comes with the end of the plan, so never after the way back. A refusal is the result."""
        config, change = work.given
        work.result = await self._resize(work, config)
        return None if work.result else change

    async def _shrink_back(self, work: Work) -> None:
        """Only a plan that is written down keeps its change from coming late. A pool that fails is asked again; one that refuses the old size has
        never taken the smaller one."""
        if work.plan.id and isinstance(error := await self._resize(work), DriverError):
            raise error

    async def _resize(self, work: Work, config: Mapping[str, str] | None = None) -> ApiError | None:
        """Give it the size in `config`, or in its row; return why not. Raises AskError: it may have got it."""
        row, volume = self._volume(work)
        if row.node_id != self._host.member_id():  # it was taken over while we were dead
            return None
        volume = volume if config is None else replace(volume, config=config)
        try:
            await self._ask(ResizeVolume(volume, wanted_size(volume)))
        except AskError:
            raise
        except ApiError as error:
            return error
        return None

    async def _rename(self, work: Work) -> Transaction:
        row, volume = self._volume(work)
        await self._move(volume, replace(volume, name=work.details[NAME]))
        return transactions.rename(renaming(self._host, row, work.details[NAME]))

    async def _rename_back(self, work: Work) -> None:
        _, volume = self._volume(work)
        # If our volume is there, what has the new name is somebody else's
        if not await self._has(volume):
            await self._move(replace(volume, name=work.details[NAME]), volume)

    async def _move(self, old: VolumeSpec, new: VolumeSpec) -> None:
        if await self._has(old):  # else it has its name from an earlier life
            await self._ask(RenameVolume(old, new))

    async def _refresh(self, work: Work) -> Transaction:
        wish: Refresh = work.given
        _, volume = self._volume(work)
        message = RefreshVolume(volume, added(work), wish.bring)
        size = await self._system.ref(STORAGE_PATH).ask(message, deadline_s=DAY_S)
        last = await last_portion(self._host, work.plan, wish.rows)
        if volume.content != "iso" or size == wanted_size(volume):
            return last
        row, _ = self._volume(work)
        old, new = (row.description, row.config), (row.description, {**row.config, "size": str(size)})
        return joined(last, transactions.update(row.id, self._host.member_id(), old, new))

    async def _refreshed(self, work: Work) -> None:
        await self._ask(DeleteSnapshot(self._volume(work)[1], MOMENT))

    async def _undo_refresh(self, work: Work) -> None:
        """A snapshot with a row stays: it has come whole, or somebody has taken that name just before this began."""
        row, volume = self._volume(work)
        others = {one.name for one in queries.snapshots(self._host.database(), [row.id]).get(row.id, [])}
        await self._ask(UndoRefresh(volume, [name for name in added(work) if name not in others]))

    # --- snapshots ------------------------------------------------------------------------------------------

    def _snapshot(self, work: Work) -> tuple[SnapshotRow, VolumeSpec]:
        found = queries.snapshot_by_id(self._host.database(), work.subject_id)
        row = None if found is None else queries.by_id(self._host.database(), found.volume_id)
        if found is None or row is None:
            raise NotFoundError("Storage volume snapshot not found")
        return found, spec_of(self._host, row)

    async def _remove_snapshot(self, work: Work) -> None:
        snapshot, volume = self._snapshot(work)
        await self._ask(DeleteSnapshot(volume, snapshot.name))

    async def _rename_snapshot(self, work: Work) -> Transaction:
        snapshot, volume = self._snapshot(work)
        await self._move_snapshot(volume, snapshot.name, work.details[NAME])
        return transactions.rename_snapshot(snapshot.id, work.details[NAME])

    async def _rename_snapshot_back(self, work: Work) -> None:
        snapshot, volume = self._snapshot(work)
        if snapshot.name not in await self._host.storage[volume.pool.driver].snapshots(volume):
            await self._move_snapshot(volume, work.details[NAME], snapshot.name)

    async def _move_snapshot(self, volume: VolumeSpec, old: str, new: str) -> None:
        if old in await self._host.storage[volume.pool.driver].snapshots(volume):
            await self._ask(RenameSnapshot(volume, old, new))

    # --- backups, of instances too --------------------------------------------------------------------------

    async def _remove_backup(self, work: Work) -> None:
        kept = backup_files.kept_at(self._host.directory, int(work.details[VOLUME]))
        await backup_files.remove_archive(kept / work.details[NAME])


def added(work: Work) -> list[str]:
    """Return the names of the snapshots that a refresh adds."""
    return [name for name in work.details[SNAPSHOTS].split("/") if name]


async def _fill(work: Work) -> Transaction | None:
    fill: Fill = work.given
    last = await fill()
    return last if isinstance(last, Transaction) else None


async def _forget_snapshot(work: Work) -> Transaction:
    return transactions.delete_snapshot(work.subject_id)


async def _forget_backup(work: Work) -> Transaction:
    return transactions.forget_backup(work.subject_id)


def renaming(host: Host, row: VolumeRow, new: str) -> Renaming:
    """Return the step of the rows; disks of instances on this member and of profiles follow the name."""
    found = queries.uses(host.database(), pool=row.pool).of(row)
    return Renaming(
        volume_id=row.id,
        node_id=host.member_id(),
        pool=row.pool,
        old=row.name,
        new=new,
        instance_ids=tuple(sorted(use.id for use in found if use.kind == "instance")),
        profile_ids=tuple(sorted(use.id for use in found if use.kind == "profile")),
    )
