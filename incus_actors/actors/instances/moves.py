"""How an instance changes its place: the plan "instance.move" (docs/plans.md).

Owns its two steps: the old member sends the volume, lets the instance stop for the last of it, and changes all rows in one
transaction; the new one lets it run. Killed anywhere, the instance is where its row says, and the other place tidies up.
Begun by the service of moves and by evacuations; must never start an instance here whose row has gone elsewhere.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import Host
from incus_actors.actors.instances import live
from incus_actors.actors.instances.arrivals import ARRIVALS_PATH, SEND, Arrive, Expect
from incus_actors.actors.instances.departures import Departure, forget_moments, is_torn
from incus_actors.actors.instances.disks import check_left_alone, check_there
from incus_actors.actors.instances.host_stop import note_asked, timeout_of, was_asked
from incus_actors.actors.instances.kept_backups import LeavingBackups, TakeBackups, leaving, offered
from incus_actors.actors.instances.messages import Settle, Stop
from incus_actors.actors.instances.recovery import Beginnings
from incus_actors.actors.instances.snapshot_plans import ask_instance, resume_instance
from incus_actors.actors.plans.kinds import Kind, Step, Work
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.generations import key_of
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.instances import expand_devices, root_disk
from incus_actors.domain.leases.leases import SHARED
from incus_actors.drivers.base import RunStatus, StopTimeoutError
from incus_actors.drivers.storage import backup_files
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError
from incus_actors.model.architectures import number_of
from incus_actors.model.transaction import NOTHING, Transaction, joined
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import leases
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.attached import AttachedVolumes, carried, going
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import leases as lease_transactions
from incus_actors.state.transactions import moves as transactions
from incus_actors.state.transactions.instances import InstanceChange
from incus_actors.state.transactions.moves import Destination

_log = logging.getLogger(__name__)

WORK_S: Final = 24 * 3600.0
EXPECT_S: Final = 60.0
MOVE: Final = "instance.move"
MEMBER, POOL, PROJECT, INSTANCE = "member", "pool", "project", "name"  #: details: where it goes


async def _nothing(_change: InstanceChange) -> Transaction:
    return NOTHING


class MoveOptions(Struct, frozen=True):
    """What only the one who begins a move can give. `sent`: told the size of each piece. `change`: returns what the instance
    becomes with its new place, from what it is by then; None: it stays what it is. `instance_only`: without its snapshots. `besides`: what must be in the transaction of such a
    change, by the state of that moment. `live`: a machine goes with its memory, and runs on."""

    sent: Callable[[int], None]
    change: Callable[[InstanceRecord], InstanceChange | None] | None = None
    instance_only: bool = False
    besides: Callable[[InstanceChange], Awaitable[Transaction]] = _nothing
    live: bool = False


class Stopwatch:
    """For how long an instance has stood still because it moves, for the log."""

    def __init__(self) -> None:
        self.began = self._ended = 0.0

    async def around(self, stop: Awaitable[None]) -> None:
        """Stop it. Raises what that raises."""
        self.began = time.monotonic()
        await stop
        self._ended = time.monotonic()

    def __str__(self) -> str:
        """Return both parts of the time until now."""
        took_s, rest_s = self._ended - self.began, time.monotonic() - self._ended
        return f"{took_s * 1e3:.0f} ms until it had stopped, {rest_s * 1e3:.0f} ms for the last difference"


class MovePlans:
    """The steps, for instances that leave or come to this member."""

    def __init__(self, host: Host, system: ActorSystem, beginnings: Beginnings) -> None:
        self._host = host
        self._system = system
        self._beginnings = beginnings

    def kinds(self) -> tuple[Kind, ...]:
        """Return it for PlansActor. A crash of the old place before the rows have changed leaves the instance there."""
        return (Kind(MOVE, (Step(SEND, self._send, self._stay), Step("start", self._run, final=True))),)

    # --- the old place --------------------------------------------------------------------------------------

    async def _send(self, work: Work) -> Transaction:
        host, options = self._host, work.given
        assert isinstance(options, MoveOptions)
        await ask_instance(self._system, work.subject_id, Settle())  # a start that was under way has made it run by now
        record = host.record(work.subject_id)
        to, name, project = int(work.details[MEMBER]), work.details[INSTANCE], work.details[PROJECT]
        volume = host.volume_of(record)
        if (to, project, name, work.details[POOL]) == (host.member_id(), record.project, record.name, volume.pool.name):
            raise BadRequestError("The instance is there already")
        if options.live and (reason := live.obstacle(host, record)):  # it may have got a disk, or been frozen, since
            raise BadRequestError(f"The instance can't be moved while it runs: {reason}")
        check_attached(host, record)
        old_volume_id = self._volume_id(record)
        backups = None if to == host.member_id() else leaving(host, old_volume_id, options.sent)
        if not options.live and self._stays_itself(record, volume, options, work):
            if self._shared(volume, to):
                return await self._by_rows(work, record, to, backups)
            if (given := await self._by_copy(record, volume, to, options)) is not None:
                work.turn = to
                return given
        stopped = Stopwatch()
        departure = self._departure(record, volume, options, stopped)
        await forget_moments(host, self._system, volume)  # of an earlier try
        try:
            volume_id, plan_id, claim = await self._bring(record, departure, backups, work)
        except ApiError as error:
            if departure.stop is None or not is_torn(error):
                raise
            _log.warning("instance %s stops, and all of it is sent again: %s", record.name, error)
            await departure.stop()
            whole = self._departure(record, volume, options, stopped)
            volume_id, plan_id, claim = await self._bring(record, whole, backups, work)
        if stopped.began:
            _log.info("instance %s is on member %d: %s", record.name, to, stopped)
        work.turn = to
        project_id = queries.project_id(host.database(), project)
        if project_id is None:
            raise NotFoundError("Project not found")
        if to == host.member_id():
            await asyncio.to_thread(backup_files.share, host.directory, old_volume_id, int(volume_id))
        there = Destination(to, project_id, name, int(volume_id), (int(plan_id), str(claim)))
        return await self._switch(record, volume, old_volume_id, there, work)

    async def _switch(
        self, record: InstanceRecord, volume: VolumeSpec, old_volume_id: int, to: Destination, work: Work
    ) -> Transaction:
        """Return the change of all rows, when the new place has everything."""
        host, options = self._host, work.given
        assert isinstance(options, MoveOptions)
        change = self._change(host.record(record.id), options, volume.pool.name, work.details[POOL])
        if change is None:  # a profile may have given it a volume since the new place looked; else `besides` does
            check_there(host, replace(host.record(record.id), node_id=to.node_id))
        switch = transactions.switch(
            record.id,
            record.node_id,
            old_volume_id,
            to,
            change,
            host.now(),
            without_snapshots=options.instance_only,
            leased=leases.there(host.database()),
            only_pool=options.change is None,
        )
        if (to.project_id, to.name, work.details[POOL]) != (record.project_id, record.name, volume.pool.name):
            switch = joined(leave_behind(host, record), switch)
        return switch if change is None else joined(switch, await options.besides(change))

    async def _bring(
        self, record: InstanceRecord, departure: Departure, backups: LeavingBackups | None, work: Work
    ) -> Any:
        """Return the answer of the new place, when that has everything. Raises ApiError."""
        host, options, there = self._host, work.given, work.details
        assert isinstance(options, MoveOptions)

        async def arrive(running: live.Live | None = None) -> Any:
            return await self._system.ref(ARRIVALS_PATH, int(there[MEMBER])).ask(
                replace(wish, live=running, devices=self._new_devices(record, options)), deadline_s=WORK_S
            )

        if departure.stop is not None:
            await host.driver.foresee(record.type)
        with offered(host, departure) as secret, offered(host, backups) as kept:
            wish = Arrive(
                record.id, host.member_id(), work.plan.claim, secret, there[POOL], there[PROJECT], there[INSTANCE], kept
            )
            try:
                return await (live.hand_over(host, record, arrive, options.sent) if options.live else arrive())
            finally:
                departure.end()

    def _new_devices(self, record: InstanceRecord, options: MoveOptions) -> dict[str, dict[str, str]] | None:
        """Return all devices that it has after a move that changes it. Raises ApiError."""
        change = None if options.change is None else options.change(record)
        if change is None:
            return None
        found = queries.profile_layers(self._host.database(), change.profile_ids)
        return expand_devices([found[one] for one in change.profile_ids if one in found], change.devices)

    def _departure(
        self, record: InstanceRecord, volume: VolumeSpec, options: MoveOptions, stopped: Stopwatch
    ) -> Departure:
        """Return how its files leave; if it runs, it is stopped on the way."""
        snapshots = snapshot_queries.snapshots(self._host.database(), [record.id]).get(record.id, [])
        return Departure(
            host=self._host,
            system=self._system,
            volume=volume,
            snapshots=[] if options.instance_only else [row.name for row in snapshots],
            stop=(lambda: stopped.around(self._stop(record))) if self._runs(record) and not options.live else None,
            work=self._host.status_spec(record).instance_dir / "moving",
            sent=options.sent,
            mirrored=options.live,
        )

    def _stays_itself(self, record: InstanceRecord, volume: VolumeSpec, options: MoveOptions, work: Work) -> bool:
        """Whether nothing of it changes but its member."""
        place = (work.details[PROJECT], work.details[INSTANCE], work.details[POOL])
        same = place == (record.project, record.name, volume.pool.name)
        return same and options.change is None and not options.instance_only

    def _shared(self, volume: VolumeSpec, to: int) -> bool:
        """Whether the target has the files already."""
        pool = queries.pool(self._host.database(), volume.pool.name, to)
        return pool is not None and pool.usable and is_true(pool.config.get(SHARED))

    async def _backups_first(self, backups: LeavingBackups | None, volume_id: int, to: int) -> None:
        """Bring them to the member that takes the very volume over. Raises ApiError."""
        with offered(self._host, backups) as departure:
            if departure:
                wish = TakeBackups(self._host.member_id(), departure, volume_id)
                await self._system.ref(ARRIVALS_PATH, to).ask(wish, deadline_s=WORK_S)

    async def _by_rows(
        self, work: Work, record: InstanceRecord, to: int, backups: LeavingBackups | None
    ) -> Transaction:
        """In a pool that both members share no file of the volume travels."""
        host = self._host
        going(host.database(), record.id, to)  # raises while the instance still runs
        await self._backups_first(backups, self._volume_id(record), to)
        await self._stop(record)
        work.turn = to
        leased, volumes = leases.there(host.database()), going(host.database(), record.id, to)
        return transactions.switch_shared(record.id, record.node_id, to, leased=leased, volumes=volumes)

    async def _by_copy(
        self, record: InstanceRecord, volume: VolumeSpec, to: int, options: MoveOptions
    ) -> Transaction | None:
        """Let the copy become the instance that the target has already: only the last difference travels. None: it has none that would do, and
        nothing was touched. What is left here is the next copy."""
        host, database = self._host, self._host.database()
        token = await host.leases.token() if self._has_or_gets_copy(record, to) else ""
        ownership = leases.ownership(database, record.id)
        if not token or ownership is None:
            return None
        volumes = going(database, record.id, to)
        await self._system.ref(ARRIVALS_PATH, to).ask(Expect(record.id, volume.pool.name), deadline_s=EXPECT_S)
        for volume_id in (self._volume_id(record), *volumes):
            await self._backups_first(leaving(host, volume_id, options.sent), volume_id, to)
        stopped = Stopwatch()
        if not await self._beginnings.copies.hand_over(record, to, lambda: stopped.around(self._stop(record))):
            if volumes:
                raise MemberError("The copy on the target lacks too much, and attached volumes go by copies only")
            return None
        _log.info("instance %s is on member %d, which had a copy: %s", record.name, to, stopped)
        if not volumes == going(database, record.id, to) == carried(database, record.id):
            raise MemberError(
                "A volume was attached or detached while the instance was being moved", remedy="try again"
            )
        return lease_transactions.give_willingly(
            record.id, record.node_id, to, ownership.epoch, token, host.now(), volumes
        )

    def _has_or_gets_copy(self, record: InstanceRecord, to: int) -> bool:
        """Attached volumes have no other way: if their instance is to have copies, the leader places one at the target of a move."""
        database = self._host.database()
        if to in leases.followers(database, record.id):
            return True
        attached = AttachedVolumes(database).of(record).volumes
        return bool(attached) and any(row.instance_id == record.id for row in leases.copies(database))

    def _volume_id(self, record: InstanceRecord) -> int:
        found = volume_queries.root_of(self._host.database(), record.project_id, record.name, record.node_id)
        if found is None:
            raise MemberError("Failed getting instance pool: Instance storage pool not found")
        return found.id

    def _change(self, record: InstanceRecord, options: MoveOptions, old_pool: str, pool: str) -> InstanceChange | None:
        """Return what the instance becomes: what was asked for; in another pool, with a root disk of its own that says so."""
        wanted = None if options.change is None else options.change(record)
        if wanted is not None or pool == old_pool:
            return wanted
        name, root = root_disk(record.expanded_devices)
        return change_of(self._host, record, {**record.devices, name: {**root, "pool": pool}})

    def _runs(self, record: InstanceRecord) -> bool:
        return self._host.status(record) is not RunStatus.STOPPED

    async def _stop(self, record: InstanceRecord) -> None:
        """Let it end as with its host; one that takes too long is killed."""
        if not self._runs(record):
            return
        if record.expanded_config.get("boot.host_shutdown_action") == "force-stop":
            await ask_instance(self._system, record.id, Stop(force=True, keep_power=True, by_plan=True))
            return
        note_asked(self._host, record)
        try:
            await ask_instance(
                self._system, record.id, Stop(timeout_s=timeout_of(record), keep_power=True, by_plan=True)
            )
        except StopTimeoutError as error:
            _log.warning("instance %s is killed in order to move: %s", record.name, error)
            await ask_instance(self._system, record.id, Stop(force=True, keep_power=True, by_plan=True))

    async def _stay(self, work: Work) -> None:
        """Nothing has become of it: the instance goes on here if it ran."""
        record = self._host.record(work.subject_id)
        await live.stay(self._host, record)
        if work.given is None and was_asked(
            self._host, record
        ):  # by the daemon before: it may still be on its way down
            with contextlib.suppress(BadRequestError):  # it has just ended
                await self._stop(record)
        await resume_instance(self._system, work.subject_id)
        await forget_moments(self._host, self._system, self._host.volume_of(self._host.record(work.subject_id)))

    # --- the new place --------------------------------------------------------------------------------------

    async def _run(self, work: Work) -> None:
        """Start it if it ran. A start that fails is told, and leaves a stopped instance: nothing is unfinished."""
        began = time.monotonic()
        await live.arrived(self._host, work.subject_id)
        work.result = error = await self._beginnings.begin(work.subject_id)
        _log.info("instance %d has come; its start took %.0f ms", work.subject_id, (time.monotonic() - began) * 1e3)
        if error is not None:
            self._host.arrived[work.plan.created_at] = f"The instance has moved, but doesn't run: {error}"
        try:  # on ZFS the passes have come as snapshots
            await forget_moments(self._host, self._system, self._host.volume_of(self._host.record(work.subject_id)))
        except ApiError as problem:
            _log.warning("instance %d may keep snapshots of its move until the next one: %s", work.subject_id, problem)


def check_attached(host: Host, record: InstanceRecord) -> None:
    """Raise BadRequestError while a volume that would go along gets other files, whose way back would stay here, or another place. From now on none does
    (`VolumeTools.replacing`, `leaving`)."""
    for row in AttachedVolumes(host.database()).of(record).volumes:
        check_left_alone(host, row)


def change_of(host: Host, record: InstanceRecord, devices: dict[str, dict[str, str]]) -> InstanceChange:
    """Return the instance as it is, with other devices of its own."""
    ids = queries.profile_ids(host.database(), record.project, record.profiles)
    return InstanceChange(
        architecture=number_of(record.architecture),
        ephemeral=record.ephemeral,
        stateful=record.stateful,
        description=record.description,
        config=record.config,
        devices=devices,
        profile_ids=[ids[name] for name in record.profiles],
    )


def leave_behind(host: Host, record: InstanceRecord) -> Transaction:
    """Return what tells servers that are away that this name, in this project and pool, is no more: one of them may have had the instance before."""
    ownership = leases.ownership(host.database(), record.id)
    if ownership is None or not ownership.epoch:
        return NOTHING
    key = key_of(record.id, record.created_at)
    return lease_transactions.leave_behind(record.id, key, record.project, record.name)
