"""What a change of its configuration, devices or profiles means for an instance, whether it runs or not.

Owns the order: look at everything, change the machine, then the rows, and go back if they can't be changed. Used by
InstanceActor only, one change at a time; must never start or stop anything.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from msgspec.structs import replace

from incus_actors.actors.host import STORAGE_PATH, Host, check_free
from incus_actors.actors.instances import disks, idmaps, nics
from incus_actors.actors.instances.allowed import held_keys
from incus_actors.actors.instances.messages import Update
from incus_actors.actors.instances.profile_update import ProfileUpdate, check_stopped
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.growth import check_copies_fit
from incus_actors.actors.storage.messages import ActivateVolume, ResizeVolume
from incus_actors.actors.storage.remains import limit_of
from incus_actors.consensus.commit import conflict, until_unchanged
from incus_actors.domain.instance_config import DISK_SIZE, parse_size
from incus_actors.domain.instances import check_hotplug, check_state_kept, expand_devices, is_root_disk, root_disk
from incus_actors.domain.project_limits import larger
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.storage.sizes import own_size
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError, OutcomeUnknownError
from incus_actors.model.transaction import Guard, Transaction, joined
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans, projects
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions.unchanged import CHANGED, ROOT_SIZE, reading

_log = logging.getLogger(__name__)

#: Of which an instance can't be made to give back what it uses. A machine never gets more memory than it began with, which counts.
_KEPT = {"container": ("limits.memory", "limits.processes"), "virtual-machine": ("limits.cpu",)}
_TOGETHER = ("security.syscalls.", ("security.csm", "security.secureboot"))  #: keys of which some exclude others


class Updates:
    """Of one instance. `profiles` knows what it was given of them while it runs. `undecided` is told the id of a change that the rows may
    still get, though the machine has gone back."""

    def __init__(
        self, host: Host, system: Callable[[], ActorSystem], undecided: Callable[[bytes | None], None]
    ) -> None:
        self._host = host
        self._undecided = undecided
        self._system = system
        self.profiles = ProfileUpdate(host, self._follow, partial(self._follow, limits=False))
        self.missed_profiles = False  #: they have changed while it was being stopped

    def found(self, record: InstanceRecord) -> None:
        """It runs, since an earlier life of the daemon; most likely with this."""
        disks.found_running(self._host, record)
        self.profiles.found(record)

    async def before_start(self, record: InstanceRecord) -> None:
        """Have the volumes mounted that the instance needs, and its project count what it gets: afterwards this member may be cut off, while a
        profile says less. Raises ApiError."""
        keys = held_keys(self._host, record, starting=True)
        if keys and not keys.items() <= queries.volatile(self._host.database(), record.id).items():
            await self._host.commit(transactions.set_keys(record.id, record.node_id, keys))
        volumes = disks.volumes_of(self._host, record.project, record.expanded_devices)
        for volume in (self._host.volume_of(record), *volumes):
            await self._system().ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=60)

    async def apply(self, before: InstanceRecord, message: Update) -> None:
        """First the machine, then the rows; when the rows can't be changed, the machine goes back. But more of what its project counts it gets
        after them: what it has used by then it would keep. Raises ApiError."""
        _check_same_root(before, message)
        devices = {name: dict(device) for name, device in message.devices.items()}
        whole = (message.config, devices)
        change, keys = await nics.with_volatile_change(self._host, self._system(), before, message.change, whole)
        expanded = {**message.config, **keys}
        after = replace(before, config=dict(change.config), expanded_config=expanded, expanded_devices=devices)
        await check_honoured(self._host, before, after)
        if before.stateful:
            check_state_kept(before.name, before.expanded_devices, devices)
        if _root_size(before) != _root_size(after):
            await check_copies_fit(self._host, before, after)
        free = await nics.check_change(self._host, before, after)
        with nics.plugging(self._host, before, self.profiles.wanted(after)):
            await self._apply(before, after, message, change, free)
        if before.expanded_devices.keys() - devices.keys():
            Plans(self._host, self._system()).hasten("instance", before.id)

    async def _apply(
        self,
        before: InstanceRecord,
        after: InstanceRecord,
        message: Update,
        change: transactions.InstanceChange,
        free: tuple[Guard, ...],
    ) -> None:
        running = self._host.status(before) in (RunStatus.RUNNING, RunStatus.FROZEN)
        first = self._not_raised(before, after) if running else after
        if running:
            check_hotplug(before.expanded_devices, message.devices)
            await self._follow_or_back(before, first)
        besides, grows = message.besides, self._grows_counted(before, after)
        was_noted = self._has_other_size(before)
        # Until it is certain to have its new size: others may take the room first, and it goes back if we hear nothing of the commit
        if _root_size(before) != _root_size(after) and not was_noted:
            besides = joined(besides, Transaction(transactions.note_disk_sizes({before.id: _root_size(before)})))
        try:
            if not grows and _root_size(before) != _root_size(after):
                await self._resize_root(before, after)
                await check_copies_fit(self._host, before, after)  # again: the first may have been made meanwhile
            await nics.commit_change(
                self._host,
                (before, after),
                free,
                lambda guards: joined(transactions.update(before.id, before.node_id, change, guards), besides),
            )
        except ApiError as error:
            if isinstance(error, OutcomeUnknownError):
                self._undecided(error.proposal_id)
            try:
                if running:
                    await self._follow(self.profiles.wanted(before))
            finally:
                if not grows and not (was_noted and isinstance(error, OutcomeUnknownError)):  # that note may say less
                    await self._resize_root(after, before)
            raise
        problem = await self._saved(before, first, after, grows=grows, running=running)
        if running and self._host.record(before.id).layers != message.layers:  # they changed while the message waited
            await self.follow_profiles(before.id, (), stopping=False)
        if problem:
            raise MemberError(f"Saved, but the root disk has not grown yet: {problem}")

    async def _saved(
        self, before: InstanceRecord, first: InstanceRecord, after: InstanceRecord, *, grows: bool, running: bool
    ) -> str:
        """Do what comes after the rows; the machine has got `first`. Return as `settle_disk`. Raises ApiError."""
        problem = await self.settle_disk(after) if grows else ""
        if not grows and _root_size(before) != _root_size(after) and self._has_other_size(before):  # it has that now
            with _noting(after):
                await self._note_settled(after)
        if running:
            self.profiles.took(first)
            if first != after:
                try:
                    await self._follow(self.profiles.wanted(after))
                except ApiError as error:
                    raise MemberError(
                        f"Saved, but the running instance has not got its higher limits: {error}"
                    ) from error
                self.profiles.took(after)
            self._host.guests.changed(after)
            with _noting(after):
                await self._note_nics(after)
        with _noting(after):
            await self._note_held(after)
        return problem

    def _not_raised(self, before: InstanceRecord, after: InstanceRecord) -> InstanceRecord:
        """Return what an instance becomes, with no more of what it would keep than it has, where its project counts them."""
        project = projects.project(self._host.database(), before.project)
        old, new = before.expanded_config, dict(after.expanded_config)
        counted = project.config if project is not None else {}
        for key in _KEPT[before.type]:
            if counted.get(key) and key in old and larger(key, old[key], new.get(key, "")) != old[key]:
                new[key] = old[key]
        return replace(after, expanded_config=new)

    def _grows_counted(self, before: InstanceRecord, after: InstanceRecord) -> bool:
        """Whether the root disk is to grow, in a project that limits its disks."""
        old, new = (self._host.volume_of(record) for record in (before, after))
        return own_size(new) > own_size(old) and limit_of(self._host, new) is not None

    def _is_leaving(self, record: InstanceRecord) -> bool:
        """Whether its volume is on its way to another place, with the size that it had."""
        plan = plans.about(self._host.database(), "instance", record.id)
        return plan is not None and plan.kind == "instance.move" and plan.step != "start" and not plan.undoing

    async def _note_nics(self, record: InstanceRecord, *, running: bool = True) -> None:
        network = (await self._host.driver.state(self._host.status_spec(record))).network if running else None
        keys = nics.running_keys(self._host, record, network)
        if keys:
            await self._host.commit(transactions.set_keys(record.id, record.node_id, keys))

    async def _note_held(self, record: InstanceRecord) -> None:
        if keys := held_keys(self._host, record):
            await self._host.commit(transactions.set_keys(record.id, record.node_id, keys))

    async def _follow(self, record: InstanceRecord, *, limits: bool = True) -> None:
        """Make limits and devices of a running instance those of `record`. Raises ApiError."""
        for volume in disks.volumes_of(self._host, record.project, record.expanded_devices):
            await self._system().ref(STORAGE_PATH).ask(ActivateVolume(volume), deadline_s=60)
        await nics.networks_ready(self._host, self._system(), record)
        spec = self._host.spec(record)
        with disks.giving(self._host, record):
            if limits:
                await self._host.driver.apply_limits(spec)
            await self._host.leases.expect(record.id, spec)
            await self._host.driver.update_devices(spec)

    async def _follow_or_back(self, before: InstanceRecord, after: InstanceRecord) -> None:
        try:
            await self._follow(self.profiles.wanted(after))
        except ApiError:
            await self._follow(self.profiles.wanted(before))
            raise

    async def _resize_root(self, before: InstanceRecord, after: InstanceRecord) -> None:
        """Let the root disk grow or shrink to its `size`. Raises ApiError."""
        old, new = (self._host.volume_of(record) for record in (before, after))
        if old.config.get("size") != new.config.get("size"):
            size = parse_size(new.config.get("size") or "0")
            await self._system().ref(STORAGE_PATH).ask(ResizeVolume(new, size), deadline_s=60)

    async def settle_disk(self, record: InstanceRecord) -> str:
        """Give the root disk the size that a profile has given it meanwhile; return why it can't have that, "" if all is well.

        There may be more in it: until it is as it should be, it counts as what it was (services/projects/guard.py).
        """
        if not self._has_other_size(record) or self._is_leaving(record):
            return ""
        try:
            await until_unchanged(partial(self._settle, record.id))
        except ApiError as error:
            _log.warning("the root disk of instance %s keeps its size: %s", record.name, error)
            return str(error)
        return ""

    async def _settle(self, instance_id: int) -> None:
        record = self._host.record(instance_id)
        await check_copies_fit(self._host, record, record)
        volume = self._host.volume_of(record)
        size = parse_size(volume.config.get("size") or "0")
        await self._system().ref(STORAGE_PATH).ask(ResizeVolume(volume, size), deadline_s=60)
        await check_copies_fit(self._host, record, record)  # as in `_apply`
        await self._note_settled(record)

    async def _note_settled(self, record: InstanceRecord) -> None:
        """The root disk has the size of `record`. Conflict CHANGED if a profile says another one by now: the note is about that change, too."""
        with reading(self._host.database(), ROOT_SIZE, record.id) as same:
            now = self._host.record(record.id)
        if _root_size(now) != _root_size(record):
            raise conflict(CHANGED)
        settled = transactions.set_keys(record.id, record.node_id, {DISK_SIZE: None})
        await self._host.commit(joined(settled, Transaction((), (same,))))

    def _has_other_size(self, record: InstanceRecord) -> bool:
        return DISK_SIZE in queries.volatile(self._host.database(), record.id)

    async def follow_profiles(self, instance_id: int, devices: Sequence[str], *, stopping: bool) -> str:
        """Give the instance what its profiles say now, as far as it goes; return why it can't have one of these devices, ""
        if all is well."""
        try:
            record = self._host.record(instance_id)
        except NotFoundError:
            return ""  # it is another member's now
        self.missed_profiles = stopping
        try:
            check_free(stopping and bool(devices) and self._host.status(record) is not RunStatus.STOPPED, "stop")
            if stopping or record.phase or plans.refreshes(self._host.database(), "instance", record.id):
                return ""  # its next start looks at all of them
            problem = await self.settle_disk(record)
            if self._host.status(record) not in (RunStatus.RUNNING, RunStatus.FROZEN):
                if devices:
                    await check_stopped(self._host, record, devices)
                    await self._note_nics(record, running=False)
                await self._note_held(record)
                return problem
            record = await nics.with_volatile(self._host, self._system(), record)
            try:
                await self.profiles.follow(record)
            finally:  # it has its devices, also if it can't take a limit
                await self._note_nics(self.profiles.wanted(record))
            self._host.guests.changed(record)
            await self._note_held(record)
        except ApiError as error:
            _log.warning("instance %d doesn't follow its profiles: %s", instance_id, error)
            return str(error)
        return problem or self.profiles.refusal(devices)

    async def follow_hardware(self, instance_id: int, *, stopping: bool) -> None:
        """Give a running instance the device nodes that its devices mean now; the log has why it can't."""
        try:
            record = self._host.record(instance_id)
            if not (stopping or record.phase) and self._host.status(record) is RunStatus.RUNNING:
                with disks.giving(self._host, wanted := self.profiles.wanted(record)):
                    await self._host.driver.update_devices(self._host.spec(wanted))
        except ApiError as error:
            _log.warning("instance %d doesn't follow the hardware: %s", instance_id, error)

    async def stand_still(self, instance_id: int, work: Callable[[], Awaitable[None]], *, stopping: bool) -> None:
        """Do some work while nothing of an instance runs. Raises what that raises, and DriverError if it may begin to run meanwhile."""
        record = self._host.record(instance_id)
        if stopping and self._host.status(record) is RunStatus.STOPPED:
            raise DriverError("The instance is being stopped or restarted")
        if plans.refreshes(self._host.database(), "instance", instance_id):  # one that begins now waits for us
            raise DriverError("The instance is being refreshed")
        async with self._host.driver.paused(self._host.status_spec(record)):
            await work()


async def check_honoured(host: Host, before: InstanceRecord, after: InstanceRecord) -> None:
    """Raise BadRequestError "Invalid config: …" for new values that this machine can't honour."""
    old, new = before.expanded_config, after.expanded_config
    changed = {key: value for key, value in new.items() if old.get(key) != value}
    for group in _TOGETHER:
        if any(key.startswith(group) and old.get(key) != new.get(key) for key in old.keys() | new.keys()):
            changed.update({key: value for key, value in new.items() if key.startswith(group)})
    spec = replace(host.status_spec(after), config=changed, devices={}, restricted=host.is_restricted(after.project))
    try:
        host.driver.validate(spec)
        await host.driver.check(spec)
        if "raw.idmap" in changed:
            idmaps.map_of(new)
    except BadRequestError as error:
        raise BadRequestError(f"Invalid config: {error}") from None


@contextmanager
def _noting(record: InstanceRecord) -> Iterator[None]:
    """A change that is saved and true doesn't fail for volatile keys: the next start writes them, at the latest."""
    try:
        yield
    except ApiError as error:
        _log.warning("instance %s has changed, but not all about that is noted: %s", record.name, error)


def _check_same_root(before: InstanceRecord, message: Update) -> None:
    """Have a change worked out again if a profile has got another root disk since: the instance's may have followed, and would go back."""
    now = {layer.name: layer for layer in before.layers}
    devices = message.change.devices
    then, since = (
        [device for device in expand_devices(layers, devices).values() if is_root_disk(device)]
        for layers in (message.layers, [now.get(layer.name, layer) for layer in message.layers])
    )
    if then != since:
        raise conflict(CHANGED)


def _root_size(record: InstanceRecord) -> str:
    return root_disk(record.expanded_devices)[1].get("size", "")
