"""One actor per instance, on the member that has it (docs/design.md D10).

Owns everything that changes the instance on this machine: start, stop, restart, freeze, update, rename,
delete, one at a time, and the watch over its death. Asked by the instance service; spawned by InstancesSupervisor.
It must never act on an instance whose row says another member, nor on one that is being made or removed: plans.py does that.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host, check_free, check_usable, source_of
from incus_actors.actors.instances import allowed, disks, idmaps, nics, stateful
from incus_actors.actors.instances.clean_stop import CleanStop
from incus_actors.actors.instances.host_stop import was_asked
from incus_actors.actors.instances.messages import (
    AwaitStop,
    Delete,
    Exited,
    Freeze,
    Gone,
    HardwareChanged,
    ProfilesChanged,
    Record,
    Rename,
    Restart,
    Resume,
    Settle,
    StandStill,
    Start,
    Stop,
    Update,
)
from incus_actors.actors.instances.plans import check_pool, rename
from incus_actors.actors.instances.snapshot_plans import check_no_plan, drop_memory
from incus_actors.actors.instances.updates import Updates
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.actor import Actor, Later
from incus_actors.consensus.commit import decided
from incus_actors.domain.instance_config import SAVED, is_true
from incus_actors.drivers.base import InstanceSpec, RunStatus
from incus_actors.errors import ApiError, BadRequestError, ConflictError, NotFoundError, UnavailableError
from incus_actors.model.caller import Caller
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as transactions

_log = logging.getLogger(__name__)

RECORD_S = 1.0  #: between two attempts to record what it has become
_POWER = "volatile.last_state.power"


class InstanceActor(Actor):
    """Serialises the work on one instance. Only a clean stop is done beside the mailbox: a kill may overtake it."""

    def __init__(self, host: Host, instance_id: int) -> None:
        self._host = host
        self._id = instance_id
        self._clean_stop: CleanStop | None = None
        self._updates = Updates(host, lambda: self.context.system, self._follow_when_decided)
        self._autorestarts = allowed.Autorestarts()
        self._for_host = False  #: it was last stopped because its host goes away
        self._restarting = False  #: also after a restart has failed: it may end for that yet
        self._unrecorded: dict[str, str | None] = {}  #: what it has become, and the rows don't say

    async def started(self) -> None:
        """Watch the instance if it runs."""
        try:
            record = self._host.record(self._id)
        except NotFoundError:
            return
        if not record.phase:
            spec = self._host.status_spec(record)
            if self._host.driver.status(spec) in (RunStatus.RUNNING, RunStatus.FROZEN):
                self._watch(spec)
                self._updates.found(record)
                # Beside the mailbox: it may hold its directory, and whoever starts all of us waits for this
                self.context.run(self._host.guests.opened(record), name="guest API")

    async def receive(self, message: object) -> object:
        """Do one thing to the instance."""
        match message:
            case Stop(by_plan=by_plan):
                if not by_plan:
                    check_no_plan(self._host, self._id)
                return await self._receive_stop(message)
            case Exited(pid):
                await self._exited(pid)
                return None
            case ProfilesChanged(devices):
                return await self._updates.follow_profiles(self._id, devices, stopping=self._clean_stop is not None)
            case HardwareChanged():
                await self._updates.follow_hardware(self._id, stopping=self._clean_stop is not None)
                return None
            case Record(power):
                self._unrecorded |= {_POWER: power} if power else {}
                await self._record()
                return None
            case AwaitStop(within_s):
                return None if self._clean_stop is None else Later(self._clean_stop.see_out(within_s))
            case StandStill(work):
                await self._updates.stand_still(self._id, work, stopping=self._clean_stop is not None)
                return None
            case Gone():
                if self._clean_stop is None:  # else it is about to end by itself
                    self.context.stop()
                return None
        return await self._receive_unless_stopping(message)

    async def _receive_unless_stopping(self, message: object) -> object:
        if not isinstance(message, Resume | Settle):
            check_no_plan(self._host, self._id, message)
        check_free(self._clean_stop is not None, "stop")
        match message:
            case Settle():
                pass  # this mailbox is in order: whoever came before has been served
            case Resume():
                await self._resume()
            case Start(caller, goes_on):
                await self._start(stateful.to_start(self._host, self._ready(), goes_on), caller)
            case Restart():
                return self._receive_restart(message)
            case Freeze():
                await self._freeze(message)
            case Update():
                await self._update(message)
            case Rename():
                await self._rename(message)
            case Delete(caller):
                await self._delete(caller)
            case _:
                return self.unhandled(message)
        return None

    # --- helpers --------------------------------------------------------------------------------------------

    def _ready(self) -> InstanceRecord:
        """Return the record. Raises NotFoundError, BadRequestError while it is half made or half removed."""
        record = self._host.record(self._id)
        check_usable(record.phase)
        return record

    def _tell_all(
        self, action: str, record: InstanceRecord, caller: Caller | None, context: dict[str, Any] | None = None
    ) -> None:
        self._host.lifecycle(
            action,
            source_of(record.project, record.name),
            project=record.project,
            caller=caller,
            context=context,
            name=record.name,
        )

    def _watch(self, spec: InstanceSpec) -> None:
        ref = self.context.self_ref
        self._host.driver.watch(spec, lambda notice: ref.tell(Exited(notice.init_pid)))

    async def _set_keys(self, keys: dict[str, str | None], *, last_used_at: str | None = None) -> None:
        keys, me = {**self._unrecorded, **keys}, self._host.member_id()
        await self._host.commit(transactions.set_keys(self._id, me, keys, last_used_at=last_used_at))
        self._unrecorded = {}

    def _record_later(self, keys: Mapping[str, str | None]) -> None:
        """Whoever takes it over, or starts it after a power cut, goes by what is recorded."""
        self._unrecorded |= keys
        self.context.tell_after(RECORD_S, Record())

    async def _record(self) -> None:
        """Record what could not be until now, if it is still so."""
        try:
            record = self._host.record(self._id)
            power = "STOPPED" if self._host.status(record) is RunStatus.STOPPED else "RUNNING"
            if power == "RUNNING" and self._clean_stop is None and stateful.has_memory(self._host, record, False):
                self._unrecorded[SAVED] = None
            if self._unrecorded and (self._clean_stop is not None or not self._host.consensus().status().leader):
                self._record_later({})  # nobody is to wait behind an attempt that can't succeed
            elif self._unrecorded and self._unrecorded.get(_POWER, power) == power:
                await self._set_keys({})
        except (NotFoundError, ConflictError):
            return  # it is another member's now
        except ApiError:
            self._record_later({})

    async def _remove(self, record: InstanceRecord) -> None:
        """Remove it, or finish that. Raises ApiError; it is tried again then. Other work on it is waited for only when it got
        stuck: then nobody else would end it."""
        check_no_plan(self._host, record.id)
        plans = Plans(self._host, self.context.system)
        other = plan_queries.about(self._host.database(), "instance", record.id)
        if other is not None and other.kind != "instance.delete":
            check_free(not other.tries, other.kind.partition(".")[2])
            await plans.finish("instance", record.id)
        if not await plans.finish("instance", record.id):
            with plans.new("instance.delete", record.id) as plan:
                await plans.begin(plan, transactions.still_here(record.id, record.node_id))
                await plans.run(plan)
        self.context.stop()

    # --- start, stop, freeze --------------------------------------------------------------------------------

    async def _start(self, record: InstanceRecord, caller: Caller | None, *, action: str = "instance-started") -> None:
        status = self._host.status(record)
        if status is RunStatus.FROZEN:
            await self._host.driver.unfreeze(self._host.spec_or_less(record))
            self._tell_all("instance-resumed", record, caller)
            return
        if status is RunStatus.RUNNING:
            raise BadRequestError("The instance is already running")
        allowed.check_allowed(self._host, record, caller)
        with nics.name_taken(self._host, record), disks.giving(self._host, record):
            await self._start_now(record, caller, action)

    async def _start_now(self, record: InstanceRecord, caller: Caller | None, action: str) -> None:
        stateful.check_sources(self._host, record)
        await nics.check_start(self._host, record)
        if record.last_used_at is None:  # later its address is kept for it
            await nics.check_leased(self._host, None, record)
        record = replace(await nics.with_volatile(self._host, self.context.system, record), stateful=record.stateful)
        record = await self._with_ids(record)
        await nics.networks_ready(self._host, self.context.system, record)
        await self._updates.before_start(record)
        await self._updates.settle_disk(record)
        spec = self._host.spec(nics.before_start(self._host, record))
        self._host.driver.validate(spec)
        await self._host.leases.admit(record, spec)
        await self._host.guests.opened(record)
        try:
            state = await self._host.driver.start(spec)
        except Exception:
            await self._host.guests.closed(self._id)
            await self._host.leases.ended(self._id)
            if await stateful.has_lost_memory(self._host, self._id, spec):
                await self._set_keys({SAVED: None})
            raise
        self._updates.profiles.started(record)
        self._restarting = False
        self._watch(spec)
        keys: dict[str, str | None] = {
            _POWER: "RUNNING",
            "volatile.last_state.ready": "false" if record.config.get("volatile.last_state.ready") else None,
            "volatile.apply_template": None,
            "volatile.apply_nvram": None,
            **({SAVED: None} if record.type == "virtual-machine" else {}),
            "volatile.idmap.current": record.config.get("volatile.idmap.next"),
            **nics.running_keys(self._host, record, state.network),
            **allowed.held_keys(self._host, record, starting=True),
        }
        try:
            await self._set_keys(keys, last_used_at=self._host.now())
        except ApiError as error:  # it runs, and that is what was asked for; the next daemon finds it running
            _log.warning("instance %s runs, but that is not recorded yet: %s", record.name, error)
            self._record_later(keys)
        self._tell_all(action, record, caller)
        self._host.on_started(record)

    async def _resume(self) -> None:
        record = self._ready()
        is_due = record.config.get(_POWER) == "RUNNING" and self._host.status(record) is RunStatus.STOPPED
        if is_due and not allowed.waits_for_its_member(self._host, record, stopped_for_host=self._for_host):
            await self._start(record, None)

    async def _with_ids(self, record: InstanceRecord) -> InstanceRecord:
        """Return the record with the id map that it starts with. Raises BadRequestError when no ids are free."""
        async with self._host.idmaps:
            keys = idmaps.volatile_keys(self._host, record)
            if not keys:
                return record
            await self._set_keys(keys)
        given = {key: value for key, value in keys.items() if value is not None}
        return replace(record, config={**record.config, **given}, expanded_config={**record.expanded_config, **given})

    async def _receive_stop(self, message: Stop) -> object:
        waiting = self._clean_stop
        if waiting is not None:
            if not message.force:
                check_free(True, "stop")
            return Later(waiting.cut_short(self._host, self._id, self.context.self_ref, message))
        record = self._ready()
        self._check_running(record)
        self._for_host, self._restarting = message.keep_power and not message.by_plan, False
        if message.stateful:
            stateful.check_stateful(self._host, record, "stop")
        elif message.force:
            spec = self._host.status_spec(record)
            self._host.driver.unwatch(spec)
            await self._host.driver.stop(self._host.spec_or_less(record), force=True, hurry=message.by_plan)
            await self._stopped(record, message.caller, "instance-stopped", message.keep_power)
            return None
        self._clean_stop = CleanStop(by_plan=message.by_plan, saves=message.stateful)
        return Later(self._stop_cleanly(record, message, self._clean_stop))

    def _check_running(self, record: InstanceRecord) -> None:
        if self._host.status(record) is RunStatus.STOPPED:
            raise BadRequestError("The instance is already stopped")

    async def _stop_cleanly(self, record: InstanceRecord, message: Stop, clean: CleanStop) -> None:
        try:
            if message.stateful:  # first: afterwards this daemon may be dead or alone, and a start would begin anew
                await self._set_keys({SAVED: stateful.noted_sources(self._host, record)})
            await self._clean_or_killed(
                record, message.timeout_s, clean, hurry=message.by_plan, stateful=message.stateful
            )
            await self._stopped(record, message.caller, "instance-shutdown", message.keep_power, saved=clean.saved)
            if message.stateful and not clean.saved:
                if message.keep_power or not allowed.goes_when_stopped(record):
                    await drop_memory(self._host, self.context.system, record)
                raise BadRequestError("The instance was stopped by force before its memory was saved")
        finally:
            if message.stateful and not clean.saved:
                self._unrecorded[SAVED] = None
                self.context.self_ref.tell(Record())
            self._stop_is_over(clean)

    def _stop_is_over(self, clean: CleanStop) -> None:
        self._clean_stop = None
        clean.done.set()
        if self._updates.missed_profiles:  # it may run on, or again
            self.context.self_ref.tell(ProfilesChanged())

    async def _clean_or_killed(self, record: InstanceRecord, timeout_s: float, clean: CleanStop, **how: bool) -> None:
        spec = self._host.spec_or_less(record)
        self._host.driver.unwatch(spec)
        try:
            await clean.run(self._host.driver.of(spec.type), spec, timeout_s, **how)
        except Exception:
            if self._host.status(record) is not RunStatus.STOPPED:
                self._watch(spec)
            raise

    async def _stopped(
        self, record: InstanceRecord, caller: Caller | None, action: str, keep_power: bool, *, saved: bool = False
    ) -> None:
        """Record the end of an instance; an ephemeral one goes away, unless it is to go on."""
        await self._host.guests.closed(self._id)
        await self._host.leases.ended(self._id)
        if allowed.goes_when_stopped(record) and not (keep_power or saved or self._restarting):
            self._tell_all(action, record, caller)
            await self._remove(record)
            self._tell_all("instance-deleted", record, caller)
            return
        if not keep_power:
            keys: dict[str, str | None] = {_POWER: "STOPPED", "volatile.last_state.ready": "false"}
            keys |= {**nics.running_keys(self._host, record, None), **allowed.held_keys(self._host, record)}
            self._record_later(keys)  # if it can't be now
            try:
                await self._set_keys({})
            except UnavailableError as error:  # no success: whoever took it over now would start it
                self._tell_all(action, record, caller)
                raise type(error)(f"The instance has stopped, but that is not recorded yet: {error}") from error
        self._tell_all(action, record, caller)

    def _receive_restart(self, message: Restart) -> Later:
        record = self._ready()
        self._check_running(record)
        clean = self._clean_stop = CleanStop()
        self._restarting = True
        if message.force:
            clean.impatient.set()
        return Later(self._restart(record, message, clean))

    async def _restart(self, record: InstanceRecord, message: Restart, clean: CleanStop) -> None:
        try:
            if message.force:
                self._host.driver.unwatch(self._host.status_spec(record))
                await self._host.driver.stop(self._host.spec_or_less(record), force=True)
            else:
                await self._clean_or_killed(record, message.timeout_s, clean)
            record = self._ready()  # again: its profiles may have changed while it stopped
            try:
                await self._start(record, message.caller, action="instance-restarted")
            except ApiError:  # it counts as stopped, or its next move would start it; an ephemeral one keeps its files
                await self._stopped(record, message.caller, "instance-stopped", False)
                raise
        finally:
            self._stop_is_over(clean)

    async def _freeze(self, message: Freeze) -> None:
        record = self._ready()
        stateful.check_freeze(self._host, record, frozen=message.frozen)
        change = self._host.driver.freeze if message.frozen else self._host.driver.unfreeze
        await change(self._host.spec_or_less(record))
        self._tell_all("instance-paused" if message.frozen else "instance-resumed", record, message.caller)

    async def _exited(self, pid: int) -> None:
        """The instance ended without us (poweroff inside, a kill from outside)."""
        if self._clean_stop is not None:
            return
        try:
            record = self._ready()
        except ApiError:
            return
        if self._host.status(record) is not RunStatus.STOPPED:
            return  # it has been started again meanwhile
        _log.info("instance %s (process %d) has ended by itself", record.name, pid)
        try:
            await self._host.driver.stop(self._host.spec_or_less(record), force=True)
        except ApiError as error:
            _log.debug("instance %s left nothing behind: %s", record.name, error)
        again = is_true(record.expanded_config.get("boot.autorestart"))
        plan = plan_queries.about(self._host.database(), "instance", self._id)
        if again and plan is None and self._autorestarts.may():
            try:
                await self._start(record, None, action="instance-restarted")
            except ApiError as error:
                _log.warning("instance %s can't be restarted: %s", record.name, error)
            else:
                return
        try:
            # A plan that has the instance to itself starts it at its end, wherever that is, if it is to run.
            keep_power = plan is not None and (again or was_asked(self._host, record))
            await self._stopped(record, None, "instance-shutdown", keep_power)
        except ApiError as error:
            _log.warning("instance %s has stopped, but that is not recorded yet: %s", record.name, error)

    # --- update, rename, delete -----------------------------------------------------------------------------

    async def _update(self, message: Update) -> None:
        self._host.check(message.besides.guards)  # what would be refused at the end must not touch the machine first
        before = self._ready()
        await self._updates.apply(before, message)
        self._tell_all("instance-updated", before, message.caller)

    def _follow_when_decided(self, proposal_id: bytes | None) -> None:
        async def follow() -> None:
            await decided(self._host.consensus(), proposal_id)
            self.context.self_ref.tell(ProfilesChanged())

        self.context.run(follow(), name="a change that may have been saved")

    async def _rename(self, message: Rename) -> None:
        record = self._ready()
        if self._host.status(record) is not RunStatus.STOPPED:
            raise BadRequestError("Renaming of running instance not allowed")
        await rename(self._host, Plans(self._host, self.context.system), record, message.name)
        renamed = replace(record, name=message.name)
        self._tell_all("instance-renamed", renamed, message.caller, {"old_name": record.name})

    async def _delete(self, caller: Caller | None) -> None:
        record = self._host.record(self._id)
        allowed.check_deletable(self._host, record)
        await check_pool(self._host, self.context.system.ref(STORAGE_PATH), record)
        await self._remove(record)
        self._tell_all("instance-deleted", record, caller)
