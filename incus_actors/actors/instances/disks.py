"""Disk devices of instances: what they mean on this member, and what is wrong with them.

Owns the way from a volume's name to a path of the host, with Incus' texts. Used by Host for every specification, and
by the services before a device is recorded. Must never make a path that leaves the volume.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.domain.disk_devices import DRIVES, is_required
from incus_actors.domain.instance_config import is_true
from incus_actors.domain.instances import check_each_device, is_root_disk
from incus_actors.domain.project_rules import disk_root
from incus_actors.drivers.base import DriverError, InstanceSpec, RunStatus
from incus_actors.drivers.storage.sizes import disk_usage
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import ApiError, BadRequestError, ConflictError, MemberError, NotFoundError
from incus_actors.model.phases import Phase
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries import projects as project_queries
from incus_actors.state.queries import volumes as queries
from incus_actors.state.queries.projects import owner_id
from incus_actors.state.queries.volumes import VolumeRow
from incus_actors.state.reader import Reader
from incus_actors.state.transactions.plans import TOPIC as PLANS
from incus_actors.tasks import among

with lazy.imports():
    from incus_actors.domain.networks.nics import check_names
    from incus_actors.drivers.instance_directories import make_directories
    from incus_actors.drivers.lxc import device_notes
    from incus_actors.drivers.lxc.disks import is_there

if TYPE_CHECKING:
    from incus_actors.actors.host import Host
    from incus_actors.drivers.storage.specs import Usage
    from incus_actors.state.queries.instances import InstanceRecord

Devices = Mapping[str, Mapping[str, str]]
_GIVEN = "volumes.json"  #: beside an instance: what GivenVolumes knows of it


def is_volume(device: Mapping[str, str]) -> bool:
    """Return whether a device is a custom volume (not the root disk, nor a path of the host)."""
    return device.get("type") == "disk" and bool(device.get("pool")) and bool(device.get("source"))


def _row(host: Host, project: str, device: Mapping[str, str], member_id: int = 0) -> VolumeRow:
    """Return the custom volume of a device, on this member unless another is named. Raises BadRequestError with Incus' reasons."""
    database, pool = host.database(), device["pool"]
    try:
        pool_id = host.pool(pool).id
    except NotFoundError:
        raise BadRequestError(f'Failed to get storage pool "{pool}": Storage pool not found') from None
    project_id = owner_id(database, project, "storage.volumes")
    name = device["source"].partition("/")[0]
    found = queries.volumes(
        database,
        pool_id=pool_id,
        project_ids=[project_id],
        type_="custom",
        name=name,
        node_id=member_id or host.member_id(),
    )
    if not found or found[0].phase in (Phase.CREATING, Phase.DELETING):
        raise BadRequestError("Failed loading custom volume: Storage volume not found")
    if queries.is_withheld(database, found[0], project):
        raise BadRequestError("Failed loading custom volume: It was the root disk of an instance of another project")
    if found[0].id in host.leaving_volumes or found[0].phase is Phase.RENAMING:
        raise BadRequestError("Failed loading custom volume: It is being moved")
    # The plan of a refresh outlasts a crash
    if found[0].id in host.replaced_volumes or plan_queries.refreshes(database, "volume", found[0].id):
        raise BadRequestError("Failed loading custom volume: It is being restored or refreshed")
    return found[0]


async def counted(host: Host, record: InstanceRecord, db: Reader | None = None) -> dict[str, Usage]:
    """Return what the pools count for the volumes of an instance, by device. One that can't be read is left out."""
    found: dict[str, Usage] = {}
    for name, device in record.expanded_devices.items():
        if not is_root_disk(device) and not is_volume(device):
            continue
        with contextlib.suppress(ApiError):
            root = is_root_disk(device)
            volume = host.volume_of(record, db) if root else spec_of(host, _row(host, record.project, device))
            driver = host.storage[volume.pool.driver]
            usage = await (disk_usage(driver.disk_path(volume)) if volume.is_disk else driver.counted(volume))
            if usage is not None:
                found[name] = usage
    return found


def check(host: Host, project: str, name: str, device: Mapping[str, str], *, of: str = "container") -> None:
    """Raise BadRequestError `Failed add validation for device "d": …` for a disk that can't be given to an instance
    of this member; `of`: its type."""
    if device.get("type") != "disk" or device.get("path") == "/":
        return
    try:
        if is_volume(device):
            _check_content(_row(host, project, device), device, of)
            _inside(Path("/"), device["source"])
            return
        if _is_needed(device):
            _confined(host, project, device)
    except BadRequestError as error:
        raise BadRequestError(f'Failed add validation for device "{name}": {error}') from None


def check_there(host: Host, moved: InstanceRecord) -> None:
    """Raise the same unless an instance, as it will be after its move, can have its custom volumes on the member that it goes to."""
    for name, device in moved.expanded_devices.items():
        try:
            if is_volume(device):
                _check_content(_row(host, moved.project, device, moved.node_id), device, moved.type)
                _inside(Path("/"), device["source"])
        except BadRequestError as error:
            raise BadRequestError(f'Failed add validation for device "{name}": {error}') from None


def _check_content(row: VolumeRow, device: Mapping[str, str], of: str) -> None:
    """Raise BadRequestError unless an instance of the type `of` can have a volume of this content in that way."""
    kind = "ISO" if row.content == "iso" else row.content
    if of == "container" and kind != "filesystem":
        raise BadRequestError(f"Custom {kind} volumes cannot be used on containers")
    if (kind == "filesystem") != bool(device.get("path")):
        needs = "require a path to be defined" if kind == "filesystem" else "cannot have a path defined"
        raise BadRequestError(f"Custom {kind} volumes {needs}")


def _is_needed(device: Mapping[str, str]) -> bool:
    """Return whether a disk is a path of the host that must be there."""
    is_path = device.get("type") == "disk" and device.get("path") != "/" and not is_volume(device)
    return is_path and is_required(device) and device.get("source", "").startswith("/")


async def look(host: Host, project: str, old: Devices, new: Devices) -> None:
    """Raise BadRequestError, as `check` does, when a path of the host is missing that a new or different disk needs.

    What is below a directory that a project was given can be held by instances that have it: that costs only who asks.
    """
    for name, device in sorted(new.items()):
        if device != old.get(name) and _is_needed(device) and not await _is_there(_confined(host, project, device)):
            missing = f'Missing source path "{device["source"]}" for disk "{name}"'
            raise BadRequestError(f'Failed add validation for device "{name}": {missing}')


def check_devices(host: Host, project: str, old: Devices, new: Devices, *, of: str) -> None:
    """Raise BadRequestError unless an instance of the type `of` may have these devices here; disks are looked at that are new or
    different."""
    networks, owner = host.networks(project), host.networks_project(project)
    checked = "devices"
    try:
        check_each_device(new, networks, owner, of)
        checked = "expanded devices" if old else "devices"  # in Incus' words, who is new has no other ones
        check_names(new)
    except BadRequestError as error:
        raise BadRequestError(f"Invalid {checked}: {error}") from None
    check_changed(host, project, old, new, of=of)


def check_changed(host: Host, project: str, old: Devices, new: Devices, *, of: str = "container") -> None:
    """Check the disks that are new or different. Raises BadRequestError."""
    for name, device in sorted(new.items()):
        if device != old.get(name):
            check(host, project, name, device, of=of)


def resolved(host: Host, project: str, devices: Devices, *, of: str = "container") -> dict[str, dict[str, str]]:
    """Return the devices with every volume's place on this member instead of its name, and `beneath` for the directory that
    a source may not leave; `of`: the type of their instance. Raises BadRequestError."""
    found: dict[str, dict[str, str]] = {}
    for name, device in devices.items():
        found[name] = {key: value for key, value in device.items() if key != "beneath"}  # that is ours to say
        is_drive = of == "virtual-machine" and device.get("source") in DRIVES and not device.get("pool")
        if device.get("type") != "disk" or is_root_disk(device) or is_drive:
            continue
        try:
            found[name] = (
                _resolved(host, project, device, of) if is_volume(device) else _confined(host, project, device)
            )
        except BadRequestError as error:
            raise BadRequestError(f'Failed to start device "{name}": {error}') from None
    return found


def spec_to_enter(host: Host, record: InstanceRecord) -> InstanceSpec:
    """Return what the driver needs for commands, files and the console. One that runs has its devices already: what they name by now
    needn't be there. Raises as `Host.spec`."""
    if host.status(record) is RunStatus.STOPPED:
        return host.spec(record)
    root = {name: device for name, device in record.expanded_devices.items() if is_root_disk(device)}
    return host.spec(replace(record, expanded_devices=root))


def _confined(host: Host, project: str, device: Mapping[str, str]) -> dict[str, str]:
    """Return a disk that is a path of the host. Raises BadRequestError for one that its project may not have.

    Who may write below a directory that a project was given may make links there, so a comparison of texts is not enough.
    """
    source = device.get("source", "")
    row = project_queries.project(host.database(), project)
    root = disk_root({} if row is None else row.config, source)
    if root is None:
        raise BadRequestError(f'Disk source path "{source}" not allowed')
    found = {key: value for key, value in device.items() if key != "beneath"}
    if root:
        place = os.path.realpath(root)  # the directory itself was named by an administrator
        found |= {"beneath": place, "source": place + source[len(root) :]}
    return found


async def _is_there(disk: Mapping[str, str]) -> bool:
    try:
        return await is_there(disk)
    except DriverError:
        return False  # also for a link that leads out: nobody is told what is behind it


def _resolved(host: Host, project: str, device: Mapping[str, str], of: str) -> dict[str, str]:
    row = _row(host, project, device)
    _check_content(row, device, of)  # a profile's change is saved though its instances refuse it
    volume = spec_of(host, row)
    driver = host.storage.get(row.driver)
    if driver is None:
        raise MemberError(f'Failed loading storage driver "{row.driver}": Unknown storage driver')
    plain = {key: value for key, value in device.items() if key not in ("pool", "shift")}
    if row.content != "filesystem":
        return {**plain, "source": str(driver.disk_path(volume)), "content": row.content}
    plain["beneath"] = str(driver.volume_path(volume))
    plain["source"] = str(_inside(driver.volume_path(volume), device["source"]))
    if not is_true(row.config.get("security.unmapped")):
        plain["shift"] = "true"  # owners inside the volume are those inside the instance
    return plain


def _inside(root: Path, source: str) -> Path:
    """Return the place that "volume/some/path" means. Raises BadRequestError for one outside of the volume."""
    below = source.partition("/")[2]
    if ".." in PurePosixPath(below).parts:
        raise BadRequestError(f'Volume sub-path "{below}" resolves outside of the volume')
    return root / below.lstrip("/") if below else root


def spec_of(host: Host, row: VolumeRow) -> VolumeSpec:
    """Return a volume for its driver. Raises NotFoundError when its pool isn't usable here."""
    pool = host.pool(row.pool)
    return VolumeSpec(
        PoolSpec(pool.name, pool.driver, pool.config),
        row.name,
        row.project,
        row.type,
        row.config,
        row.content,  # type: ignore[arg-type]
    )


def check_left_alone(host: Host, row: VolumeRow) -> None:
    """Raise BadRequestError, for work on an instance that takes a volume along, while that gets other files or another place."""
    if row.id in host.replaced_volumes or plan_queries.refreshes(host.database(), "volume", row.id):
        raise BadRequestError(f'Its volume "{row.name}" is being restored or refreshed')
    if row.id in host.leaving_volumes or row.phase:
        raise BadRequestError(f'Its volume "{row.name}" is being changed')


def check_same(host: Host, row: VolumeRow, snapshot: str) -> None:
    """Raise ApiError unless the place of a volume is still its own, and what is to be read there is whole: others say how long ago it was found."""
    now = queries.by_id(host.database(), row.id)
    if now is None or now.phase or not now.is_where(row):
        raise ConflictError(f'Volume "{row.name}" has been renamed, moved or deleted meanwhile')
    if not snapshot and plan_queries.refreshes(host.database(), *_subject(host, row)):
        raise BadRequestError(f'Volume "{row.name}" is being refreshed')


def snapshot_ids(host: Host, row: VolumeRow) -> dict[str, int]:
    """Return what the names of a volume's snapshots mean now, for who reads them later."""
    return {one.name: one.id for one in queries.snapshots(host.database(), [row.id], whole=False).get(row.id, [])}


def check_named(host: Host, snapshot: str, ids: Mapping[str, int]) -> None:
    """Raise ConflictError unless a name still means the snapshot that it did in `snapshot_ids`."""
    if snapshot in ids and [one.name for one in queries.snapshots_by_ids(host.database(), [ids[snapshot]])] != [
        snapshot
    ]:
        raise ConflictError(f'Snapshot "{snapshot}" has been renamed or deleted meanwhile')


def _subject(host: Host, row: VolumeRow) -> tuple[str, int]:
    """Return what the plan is about that refreshes a volume."""
    record = None if row.type == "custom" else instance_queries.find(host.database(), row.project, row.name)
    return ("volume", row.id) if record is None else ("instance", record.id)


@contextlib.contextmanager
def reading(host: Host, row: VolumeRow, snapshot: str) -> Iterator[None]:
    """Read a volume, or a snapshot, by its place in this block. Raises as `check_same`; also afterwards, if a refresh has begun under the reader."""
    check_same(host, row, snapshot)
    if snapshot or host.storage[row.driver].caches_images:  # it is read as it was at one moment
        yield
        return
    subject, refreshed = _subject(host, row), False

    def applied(_index: int, topics: frozenset[str]) -> None:
        nonlocal refreshed  # one may be over long before the reader is
        refreshed = refreshed or (PLANS in topics and plan_queries.refreshes(host.database(), *subject))

    unsubscribe = host.consensus().subscribe_applied(applied)
    try:
        yield
    finally:
        unsubscribe()
    if refreshed:
        raise BadRequestError(f'Volume "{row.name}" was being refreshed while it was read')


async def read_later(
    host: Host, row: VolumeRow, snapshot: str, ids: Mapping[str, int], chunks: AsyncGenerator[bytes, None]
) -> AsyncGenerator[bytes, None]:
    """Yield such bytes while `reading`: they begin when whoever takes them has taken all that comes before. `ids`: see `check_named`."""
    async with contextlib.aclosing(chunks):
        check_named(host, snapshot, ids)
        with reading(host, row, snapshot):
            async for chunk in chunks:
                yield chunk


def still(
    host: Host, volume: VolumeSpec, snapshot: str, chunks: AsyncGenerator[bytes, None]
) -> AsyncGenerator[bytes, None]:
    """Return the bytes of a volume, or of a snapshot. A running virtual machine writes nothing while its disk is read, unless the pool reads
    it as it was at one moment."""
    at_once = snapshot or host.storage[volume.pool.driver].caches_images
    return chunks if volume.kind != "virtual-machine" or at_once else _held(host, volume, chunks)


async def _held(host: Host, volume: VolumeSpec, chunks: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
    async with held(host, volume, ""), contextlib.aclosing(chunks):
        async for chunk in chunks:
            yield chunk


def held(host: Host, volume: VolumeSpec, snapshot: str) -> contextlib.AbstractAsyncContextManager[None]:
    """Have the virtual machine whose volume this is write nothing for the length of the block, unless only a `snapshot` is read."""
    is_read = volume.kind == "virtual-machine" and not snapshot
    record = instance_queries.find(host.database(), volume.project, volume.name) if is_read else None
    if record is None or record.node_id != host.member_id():
        return contextlib.nullcontext()
    return host.driver.still(host.status_spec(record))


class GivenVolumes:
    """Which custom volumes the instances of this member were given, by ids, whatever their rows say by now.

    Drivers go by paths, also long after they were told: a start takes seconds, a container that reboots mounts them again. Meanwhile a profile can
    lose the disk. If another volume got the name, QEMU would open a tenant's link, or a container get the tree of a disk.
    """

    def __init__(self) -> None:
        self._under_way = Counter[int]()
        self._of: dict[int, frozenset[int]] = {}

    @contextlib.contextmanager
    def giving(self, instance: int, volumes: frozenset[int]) -> Iterator[None]:
        """Give an instance just these in the block; if that fails, it may have those of before, too."""
        self._of[instance] = self.of(instance) | volumes
        try:
            with among(self._under_way, *volumes):
                yield
            self._of[instance] = volumes
        finally:
            if not self._of.get(instance):
                self._of.pop(instance, None)

    def of(self, instance: int) -> frozenset[int]:
        """Return those that an instance may have, if it runs."""
        return self._of.get(instance, frozenset())

    def is_held(self, volume: int, runs: Callable[[int], bool]) -> bool:
        """Return whether a volume is being given, or an instance has it that `runs`."""
        if volume in self._under_way:
            return True
        for instance in [one for one, volumes in self._of.items() if volume in volumes]:
            if runs(instance):
                return True
            del self._of[instance]
        return False


@contextlib.contextmanager
def giving(host: Host, record: InstanceRecord) -> Iterator[None]:
    """Have a driver give an instance its devices in this block: its custom volumes keep their places. Raises BadRequestError, DriverError."""
    devices = filter(is_volume, record.expanded_devices.values())
    volumes = frozenset(_row(host, record.project, device).id for device in devices)
    if any(other != record.id for one in volumes for other in plan_queries.restored_with(host.database(), one)):
        raise BadRequestError("Failed loading custom volume: It is being restored with another instance")
    had = host.given.of(record.id)
    if volumes - had:
        _note_given(host, record, had | volumes)
    with host.given.giving(record.id, volumes):
        yield
    if had - volumes:
        with contextlib.suppress(DriverError):  # the next daemon holds too many, until it has looked at the instance
            _note_given(host, record, volumes)


def found_running(host: Host, record: InstanceRecord) -> None:
    """Hold the volumes that an earlier daemon has given an instance: a machine need not let go of one that its rows have lost."""
    volumes = set(map(int, device_notes.read(host.status_spec(record).instance_dir / _GIVEN)))
    for device in filter(is_volume, record.expanded_devices.values()):  # older releases noted nothing
        with contextlib.suppress(BadRequestError):  # a profile names one that is missing
            volumes.add(_row(host, record.project, device).id)
    with host.given.giving(record.id, frozenset(volumes)):
        pass


def _note_given(host: Host, record: InstanceRecord, volumes: frozenset[int]) -> None:
    spec = host.status_spec(record)
    try:
        make_directories(spec)
        device_notes.write(spec.instance_dir / _GIVEN, {str(one): {} for one in volumes})
    except OSError as error:
        raise DriverError(f"Failed to note the volumes of the instance: {error.strerror}") from error


def volumes_of(host: Host, project: str, devices: Devices) -> list[VolumeSpec]:
    """Return the custom volumes that an instance needs, to be made usable before it starts. Raises BadRequestError."""
    return [spec_of(host, _row(host, project, device)) for _, device in sorted(devices.items()) if is_volume(device)]


def identity(host: Host, project: str, device: Mapping[str, str]) -> str:
    """Return the source of a disk in words that stay when its volume gets another name; "" for a volume that is not there."""
    if not is_volume(device):
        return device.get("source", "")
    try:
        row = _row(host, project, device)
    except BadRequestError:
        return ""
    only_read = row.content == "iso" or is_true(device.get("readonly"))  # each member may have its own
    return "read-only" if only_read else row.identity + device["source"].partition("/")[2]
