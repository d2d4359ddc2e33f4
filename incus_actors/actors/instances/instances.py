"""The instances of this member: one InstanceActor each, found again after a restart.

Owns which InstanceActors exist, what is done at the start of the daemon (adopt what runs, start what should run) and the
clean stop of all with the daemon. Asked by the instance service. It must never start anything on a state that may be old:
that waits for a read barrier; nor let anybody wait because of what a tenant has written down.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.actors.instances.host_stop import stop_for_host
from incus_actors.actors.instances.messages import (
    FOLLOW_S,
    ActorFor,
    FollowProfile,
    Freeze,
    Gone,
    HardwareChanged,
    ProfilesChanged,
    Record,
    Restart,
    Start,
    Stop,
)
from incus_actors.actors.instances.old_output import remove_old
from incus_actors.actors.instances.states import shown_status
from incus_actors.actors.runtime.actor import Actor, ChildSpec, Later
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.actors.runtime.ref import ActorRef
from incus_actors.domain.instance_config import is_false, is_true, start_priority
from incus_actors.domain.members import MemberState
from incus_actors.domain.project_rules import restricted
from incus_actors.drivers.base import RunStatus
from incus_actors.drivers.lxc import uevents
from incus_actors.errors import ApiError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.config_values import number_or
from incus_actors.state.queries import cluster, disk_sizes, projects
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions.plans import TOPIC as PLANS
from incus_actors.tasks import gather_in_turns

with lazy.imports():
    from incus_actors.actors.instances.instance import InstanceActor
    from incus_actors.drivers.lxc.liblxc import has_rebooted

_log = logging.getLogger(__name__)

BARRIER_S = 5.0
START_S = 120.0
DELAY_MAX_S = 60.0  #: between two that start with the daemon
CHANGE_S = 700.0
TIDY_S = 3600.0
HOTPLUGGED = ("unix-hotplug", "usb")
STARTS_MAX = 8  #: at once: more only wait for the same disks


class StopAll(msgspec.Struct, frozen=True):
    """The daemon shuts the machine's instances down: stop all, remember what ran. Answer: None, when all is done."""

    force: bool = False


class Tidy(msgspec.Struct, frozen=True):
    """An hour has passed."""


class Adopt(msgspec.Struct, frozen=True):
    """Look again at what belongs to this member (after a join has replaced the database)."""


@remote_message("instances.change_all")
class ChangeAll(msgspec.Struct, frozen=True, array_like=True):
    """Do one thing to all instances of this member in these projects for which it makes sense.

    Answer: a list of failures, "name: text".
    """

    projects: list[str]
    action: str
    timeout_s: int = -1
    force: bool = False
    stateful: bool = False
    caller: Caller | None = None


class InstancesSupervisor(Actor):
    """Children are named by row id; one that crashes is started anew alone."""

    serves_many = True

    def __init__(self, host: Host) -> None:
        self._host = host
        self._unsubscribe: Callable[[], None] | None = None

    async def started(self) -> None:
        """Adopt what runs, on whatever state is here; the rest follows when the state is certain."""
        await self._adopt()
        self._unsubscribe = self._host.consensus().subscribe_applied(self._applied)
        self.context.run(self._converge(), name="instances: autostart")
        self.context.run(self._follow_hardware(), name="instances: hardware")
        self.context.tell_every(TIDY_S, Tidy())

    async def stopped(self, reason: str) -> None:
        """Stop listening."""
        if self._unsubscribe is not None:
            self._unsubscribe()

    def _applied(self, _index: int, topics: frozenset[str]) -> None:
        if {"instances", PLANS} <= topics or "*" in topics:
            self.context.self_ref.tell(Gone())
        if "profiles" in topics:
            self.context.self_ref.tell(ProfilesChanged())

    async def receive(self, message: object) -> object:
        """Give references; stop everything."""
        match message:
            case ActorFor(instance_id):
                return await self._actor_for(instance_id)
            case StopAll():
                return Later(self._stop_all(message))
            case ChangeAll():
                return Later(self._change_all(message))
            case FollowProfile():
                return Later(self._follow_profile(message))
            case ProfilesChanged():
                for instance_id in self._followers():
                    with contextlib.suppress(NotFoundError):  # it was deleted just now
                        (await self._actor_for(instance_id)).tell(message)
                return None
            case Adopt():
                await self._adopt()
                return None
            case Gone():
                self._drop_gone()
                return None
            case Tidy():
                return Later(asyncio.to_thread(remove_old, self._host.directory / "logs", time.time()))
            case _:
                return self.unhandled(message)

    async def _follow_hardware(self) -> None:
        """Tell those that want something of the kind when it is plugged in or out."""
        try:
            async for _ in uevents.changes():
                for record in self._own_records():
                    if any(device.get("type") in HOTPLUGGED for device in record.expanded_devices.values()):
                        with contextlib.suppress(NotFoundError):  # it was deleted just now
                            (await self._ref(record)).tell(HardwareChanged())
        except OSError as error:
            _log.info("nobody will notice what is plugged in: %s", error)

    def _drop_gone(self) -> None:
        """The next instance may get the id of one that is gone: it must not get its actor."""
        there = {str(instance_id) for instance_id in queries.ids_on(self._host.database(), self._host.member_id())}
        for name in self.context.children():
            child = self.context.child(name)
            if name not in there and child is not None:
                child.tell(Gone())

    async def _actor_for(self, instance_id: int) -> ActorRef:
        name = str(instance_id)
        found = self.context.child(name)
        if found is not None:
            return found
        self._host.record(instance_id)
        spec = ChildSpec(name, lambda: InstanceActor(self._host, instance_id), restart="transient", max_restarts=None)
        return await self.context.spawn_child(spec)

    # --- at the start of the daemon -------------------------------------------------------------------------

    def _own_records(self) -> list[InstanceRecord]:
        with self._host.database().snapshot() as snapshot:
            return queries.all_of(snapshot, node_id=self._host.member_id())

    async def _adopt(self) -> None:
        """Start an actor for each instance that runs, which watches it. The others get one when they are asked for something: there may
        be thousands."""
        records = [record for record in self._own_records() if not record.phase]  # PlansActor has the others
        specs = [self._host.status_spec(record) for record in records]
        running = {spec.disk_name for spec in await self._host.driver.recover(specs)}
        if running:
            _log.info("found running: %s", ", ".join(sorted(running)))
        for record, spec in zip(records, specs, strict=True):
            if spec.disk_name in running:
                with contextlib.suppress(NotFoundError):
                    await self._actor_for(record.id)

    async def _converge(self) -> None:
        """Once the state is certain: start what should run."""
        await self._host.certain()
        self._drop_gone()  # who was adopted on an old state may be somebody else's
        fine = [record for record in self._own_records() if not record.phase]
        fine.sort(key=lambda record: (-start_priority(record.expanded_config), record.name))
        state = cluster.member_state(self._host.database(), self._host.member_id())
        evacuated = state is not None and MemberState(state).maintained
        wanted = []
        # all of one moment: who stops or restarts an instance from now on has decided about it
        statuses = [shown_status(self._host, record) for record in fine]
        for record, status in zip(fine, statuses, strict=True):
            if status is not RunStatus.STOPPED:
                await self._note_power(record, "RUNNING")
                if record.stateful:  # the last daemon has died in a start or a stop with its memory
                    (await self._ref(record)).tell(Record())
                (await self._ref(record)).tell(ProfilesChanged())  # they may have been changed while we were away
            elif (_should_run(record) or self._has_rebooted(record)) and not evacuated:
                wanted.append(record)
            elif not evacuated:
                await self._note_power(record, "STOPPED")
        room = asyncio.Semaphore(STARTS_MAX)
        await asyncio.gather(*(self._start_in_order(line, room) for line in self._lines(wanted)))

    def _has_rebooted(self, record: InstanceRecord) -> bool:
        """Whether its root has rebooted it while no daemon was there to start it again: that is no boot of the host."""
        ran = record.config.get("volatile.last_state.power") == "RUNNING"
        return ran and has_rebooted(self._host.status_spec(record).instance_dir)

    def _lines(self, records: Sequence[InstanceRecord]) -> list[list[InstanceRecord]]:
        """Return who waits for each other, in the order given: as in Incus all instances of the operator's, whatever their projects;
        those of a restricted project only among themselves."""
        tenants = {row.name for row in projects.projects(self._host.database()) if restricted(row.config)}
        lines: dict[str, list[InstanceRecord]] = {}
        for record in records:
            lines.setdefault(record.project if record.project in tenants else "", []).append(record)
        return list(lines.values())

    async def _start_in_order(self, line: Sequence[InstanceRecord], room: asyncio.Semaphore) -> None:
        for together in batches(line):
            await asyncio.gather(*(self._autostart(record, room) for record in together))

    async def _ref(self, record: InstanceRecord) -> ActorRef:
        found = self.context.child(str(record.id))
        return found if found is not None else await self._actor_for(record.id)

    async def _autostart(self, record: InstanceRecord, room: asyncio.Semaphore) -> None:
        """Start an instance when there is room, unless somebody else has, since `record` was read."""
        try:
            async with room:
                if self._host.record(record.id).last_used_at != record.last_used_at:
                    return
                await (await self._ref(record)).ask(Start(), deadline_s=START_S)
        except ApiError as error:
            _log.warning("instance %s could not be started: %s", record.name, error)
            return
        delay_s = number_or(record.expanded_config.get("boot.autostart.delay", ""))
        await asyncio.sleep(min(delay_s, DELAY_MAX_S))  # whoever comes after it in its line waits

    async def _note_power(self, record: InstanceRecord, power: str) -> None:
        if record.config.get("volatile.last_state.power", "STOPPED") == power:
            return
        keys: dict[str, str | None] = {"volatile.last_state.power": power}
        try:
            await self._host.commit(transactions.set_keys(record.id, record.node_id, keys))
        except ApiError as error:
            _log.warning("instance %s: the power state is not recorded yet: %s", record.name, error)
            (await self._ref(record)).tell(Record(power))

    # --- all together ---------------------------------------------------------------------------------------

    async def _change_all(self, message: ChangeAll) -> list[str]:
        driver = self._host.driver
        wanted = [
            record
            for record in self._own_records()
            if record.project in message.projects
            and not record.phase
            and driver.status(self._host.status_spec(record)) in _MAKES_SENSE.get(message.action, ())
        ]
        results = await gather_in_turns(self._change_one(record, message) for record in wanted)
        return [result for result in results if result]

    async def _change_one(self, record: InstanceRecord, message: ChangeAll) -> str:
        try:
            change = state_message(
                message.action, message.timeout_s, message.force, message.caller, stateful=message.stateful
            )
            await (await self._ref(record)).ask(change, deadline_s=CHANGE_S)
        except ApiError as error:
            return f"{record.name}: {error}"
        return ""

    async def _follow_profile(self, message: FollowProfile) -> list[list[Any]]:
        """Raises UnavailableError when it isn't certain what the profile says."""
        await self._host.consensus().read_barrier(timeout_s=BARRIER_S)
        ids = message.instance_ids
        if not message.devices:
            followers = self._followers()
            ids = [instance_id for instance_id in ids if instance_id in followers]
        texts = await gather_in_turns(self._follow_one(instance_id, message.devices) for instance_id in ids)
        return [[instance_id, text] for instance_id, text in zip(ids, texts, strict=True) if text]

    def _followers(self) -> set[int]:
        """Return who has something to do when a profile changes: who has an actor, as everybody has who runs, and whose root disk gets
        another size. The rest look at their profiles when they start."""
        resized = disk_sizes.waiting(self._host.database(), self._host.member_id())
        return {*map(int, self.context.children()), *resized}

    async def _follow_one(self, instance_id: int, devices: list[str]) -> str:
        try:
            ref = await self._actor_for(instance_id)
            return str(await ref.ask(ProfilesChanged(devices), deadline_s=FOLLOW_S))
        except NotFoundError:
            return ""  # it has gone, or moved: where it is now it is told of, too
        except ApiError as error:
            _log.info("instance %d follows its profiles later: %s", instance_id, error)
        with contextlib.suppress(NotFoundError):
            if self._host.status(self._host.record(instance_id)) is not RunStatus.STOPPED:
                return "It is busy, and tries to take the change afterwards"
        return ""

    # --- at its end -----------------------------------------------------------------------------------------

    async def _stop_all(self, message: StopAll) -> None:
        """Stop instances in order of boot.stop.priority, those of one priority together, and no tenant's after another's."""
        await asyncio.gather(*(self._stop_in_order(line, message) for line in self._lines(self._own_records())))

    async def _stop_in_order(self, line: Sequence[InstanceRecord], message: StopAll) -> None:
        by_priority: dict[int, list[InstanceRecord]] = {}
        for record in line:
            by_priority.setdefault(number_or(record.expanded_config.get("boot.stop.priority", "")), []).append(record)
        for priority in sorted(by_priority, reverse=True):
            await asyncio.gather(*(self._stop_one(record, message.force) for record in by_priority[priority]))

    async def _stop_one(self, record: InstanceRecord, force: bool) -> None:
        if record.phase or self._host.status(record) is RunStatus.STOPPED:
            return
        action = record.expanded_config.get("boot.host_shutdown_action")
        try:
            ref = await self._ref(record)
            await stop_for_host(ref, record, force=force or action == "force-stop", stateful=action == "stateful-stop")
        except ApiError as error:
            _log.warning("instance %s can't be killed: %s", record.name, error)


def batches(records: Sequence[InstanceRecord]) -> list[list[InstanceRecord]]:
    """Return who starts together, in the order given: those of one priority, at most STARTS_MAX. Whoever has a delay
    starts alone, as the next ones are to wait for him."""
    found: list[list[InstanceRecord]] = []
    for record in records:
        last = found[-1] if found else []
        alone = [bool(number_or(one.expanded_config.get("boot.autostart.delay", ""))) for one in (record, *last[:1])]
        priorities = {start_priority(one.expanded_config) for one in (record, *last[:1])}
        if last and not any(alone) and len(last) < STARTS_MAX and len(priorities) == 1:
            last.append(record)
        else:
            found.append([record])
    return found


_MAKES_SENSE = {
    "start": (RunStatus.STOPPED, RunStatus.FROZEN),
    "stop": (RunStatus.RUNNING, RunStatus.FROZEN),
    "restart": (RunStatus.RUNNING, RunStatus.FROZEN),
    "freeze": (RunStatus.RUNNING,),
    "unfreeze": (RunStatus.FROZEN,),
}


def state_message(action: str, timeout_s: float, force: bool, caller: Caller | None, *, stateful: bool) -> object:
    """Return the message for an InstanceActor that a state change of the API means."""
    match action:
        case "start":
            return Start(caller, stateful)
        case "stop":
            return Stop(force, timeout_s, caller, stateful=stateful)
        case "restart":
            return Restart(force, timeout_s, caller)
        case _:
            return Freeze(action == "freeze", caller)


def _should_run(record: InstanceRecord) -> bool:
    """Whether the instance is to be started with the daemon: asked for, or it ran before."""
    wanted = record.expanded_config.get("boot.autostart")
    if is_true(wanted):
        return True
    return not is_false(wanted) and record.config.get("volatile.last_state.power") == "RUNNING"
