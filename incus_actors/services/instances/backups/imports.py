"""Instances out of archives that somebody uploaded (docs/rest-api.md 8).

Owns what an archive may decide and what not, with Incus' texts; called by instance_backup_routes.py on the member that
is to have the instance. Must never believe an archive: its settings pass the checks of every new instance.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from incus_actors.actors.host import STORAGE_PATH, Host, pool_spec, source_of
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ReceiveVolume
from incus_actors.domain import instances as rules
from incus_actors.domain.instance_config import HIDDEN_PREFIX, check_config
from incus_actors.domain.project_rules import VOLUME
from incus_actors.drivers.images.metadata import write_plain
from incus_actors.drivers.rootfs import MARKER
from incus_actors.drivers.storage.arriving_backup import ArrivingArchive, look
from incus_actors.drivers.storage.backup_files import Archive, Chunks, naming_damage
from incus_actors.drivers.storage.base import BACKUP, backup_prefix
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.drivers.templates import MARKER as TRIGGER
from incus_actors.errors import ApiError, BadRequestError, ForbiddenError, NotFoundError
from incus_actors.model.architectures import name_of, number_of, supported
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.model.transaction import Transaction, guards_of, portions
from incus_actors.services.instances.backups.backup_index import (
    OTHER_INDEX,
    InstanceIndex,
    load_index,
    needs_other,
    passes,
    type_in,
)
from incus_actors.services.instances.create import CheckedRequest, InstanceCreator
from incus_actors.services.instances.origins import Origin
from incus_actors.services.instances.placement import InstancePlacer, check_runs
from incus_actors.services.progress import Report
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.storage import uploads
from incus_actors.services.storage.backup_store import BackupStore
from incus_actors.services.storage.volume_rules import imported_keys
from incus_actors.state.queries import devices as device_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instance_snapshots as transactions

FAILED = "Failed importing backup: "
RECEIVE_S = 24 * 3600.0
_TRIGGERS = ("create", "copy", "rename")
#: More than the kernel takes. Some MiB of lists would keep everybody waiting for seconds
IDMAP_CHARACTERS_MAX = 64 << 10
#: What the daemon itself has written down, and what stays true in another place.
_KEPT = ("volatile.base_image", "volatile.cloud-init.instance-id", "volatile.uuid", "volatile.uuid.generation")


class InstanceImportService:
    """`project` in every method is the one that the request names."""

    def __init__(
        self,
        host: Host,
        system: ActorSystem,
        creator: InstanceCreator,
        placer: InstancePlacer,
        store: BackupStore,
    ) -> None:
        self._host = host
        self._system = system
        self._creator = creator
        self._placer = placer
        self.save_upload = store.save_upload
        self._store = store

    async def member_for(
        self, project: str, name: str, target: str, archive: AsyncIterator[bytes], caller: Caller
    ) -> tuple[int, AsyncIterator[bytes]]:
        """Return the member that is to have a new instance, 0 if it is this one: whoever is asked has it if that may be. And all of the
        archive, whose beginning may have been read for that.

        Raises as `InstancePlacer.place`.
        """
        kind = ""
        if self._placer.types_differ():
            archive, beginning = await look(archive, small=True)
            with contextlib.suppress(BadRequestError):  # whoever reads the whole says so
                kind = "" if beginning is None else await self._store.on_index(type_in, beginning.index)
        if not target and self._placer.may_have(project, kind):
            return 0, archive
        fit = await self._placer.place(target, name, project=project, instance_type=kind or "container", caller=caller)
        return 0 if fit[0] == self._host.member_id() else fit[0], archive

    def check(self, project: str, name: str, pool: str) -> None:
        """Raise what is wrong before an archive has come."""
        if queries.project_id(self._host.database(), project) is None:
            raise NotFoundError("Project not found")
        if pool:
            self._host.pool(pool)
        self._check_free(project, name)

    def _check_free(self, project: str, name: str) -> None:
        if queries.location_of(self._host.database(), project, name) is not None:
            raise BadRequestError(f'{FAILED}Entry for instance "{name}" already exists in the database')

    async def take(self, chunks: AsyncIterator[bytes], restore: uploads.Use, project: str) -> uploads.Run:
        """Return what the operation of an import has to do, once everything has come. It is unpacked while it comes, if it can be."""
        return await uploads.take(self._store, chunks, restore, passes, project)

    async def restore(
        self,
        project: str,
        name: str,
        pool: str,
        upload: Path | ArrivingArchive,
        report: Report,
        caller: Caller | None = None,
        *,
        limited: bool = False,
        target: str = "",
    ) -> None:
        """Make an instance of an archive; `name` and `pool` "" as the archive says. Raises what the operation shows.

        `limited`: the caller is held to some projects. A stream of btrfs or ZFS is a list of orders to the kernel, and may name
        what is of others in the pool: those are taken from administrators only.
        """
        async with self._host.packing.turn(caller):
            with naming_damage():
                await self._restore(project, name, pool, upload, report, caller, limited=limited, target=target)

    async def _restore(
        self,
        project: str,
        name: str,
        pool: str,
        upload: Path | ArrivingArchive,
        report: Report,
        caller: Caller | None,
        *,
        limited: bool,
        target: str,
    ) -> None:
        archive, other = Archive(upload) if isinstance(upload, Path) else upload, b""
        data = await archive.index()
        if isinstance(archive, Archive) and await self._store.on_index(needs_other, data):
            other = await archive.text(OTHER_INDEX)
        index = await self._store.on_index(load_index, data, other)
        name = name or index.name
        self._check_free(project, name)
        if index.optimized and limited:
            raise ForbiddenError(
                "Optimized backups can only be imported by administrators of the server",
                remedy="export the instance without --optimized-storage",
            )
        try:
            await self._make(project, name, pool, archive, index, report, caller, target)
        except ApiError as error:
            if type(error) in (BadRequestError, NotFoundError) and not str(error).startswith(FAILED):
                raise type(error)(f"{FAILED}{error}") from error
            raise

    async def _make(
        self,
        project: str,
        name: str,
        pool: str,
        archive: Archive | ArrivingArchive,
        index: InstanceIndex,
        report: Report,
        caller: Caller | None,
        target: str,
    ) -> None:
        checked, origin = self._checked(project, name, pool, index, target)
        check_runs(name_of(origin.architecture), supported())
        await self._creator.make(checked, origin, partial(self._fill, archive, index), report, caller)
        for snapshot in index.snapshots:
            path, mark, query = source_of(project, name).partition("?")
            source = f"{path}/snapshots/{snapshot.name}{mark}{query}"
            self._host.lifecycle("instance-snapshot-created", source, project=project, caller=caller)

    async def adopt(self, project: str, kind: str, pool: str, index: InstanceIndex, caller: Caller | None) -> None:
        """Write down an instance of this type whose files are in a pool of this member already. Raises ApiError; then there is none, or one
        without the snapshots that are refused."""
        host, name = self._host, index.name
        self._check_free(project, name)
        checked, origin = self._checked(project, name, pool, index, type_=kind)
        volume = VolumeSpec(pool_spec(host.pool(pool)), name, project, kind)
        driver = host.storage[volume.pool.driver]
        trees = [driver.snapshot_path(volume, snapshot.name) for snapshot in index.snapshots]
        await on_pool(_write_notes, driver.volume_path(volume), trees, index)
        instance_id = await self._creator.adopt(checked, origin, caller)
        for portion in portions(self._snapshot_rows(instance_id, index)):
            await host.commit(portion)

    def _snapshot_rows(self, instance_id: int, index: InstanceIndex) -> list[Transaction]:
        planned = plan_queries.there(self._host.database())
        return [transactions.insert(instance_id, one, planned=planned) for one in index.snapshots]

    def _checked(
        self, project: str, name: str, pool: str, index: InstanceIndex, target: str = "", *, type_: str = ""
    ) -> tuple[CheckedRequest, Origin]:
        """Return what is to be made of an index, and of what. Raises ApiError."""
        given = {key: value for key, value in index.config.items() if not key.startswith(("volatile.", HIDDEN_PREFIX))}
        post = InstancesPost(
            name=name,
            type=type_ or index.type,
            config=given,
            devices={name: dict(device) for name, device in index.devices.items()},
            ephemeral=index.ephemeral,
            profiles=list(index.profiles),
            description=index.description,
            source=InstanceSource(type="backup"),
        )
        self._check_profiles(project, index)
        driver = self._choose_pool(project, post, pool, index)
        if index.optimized and index.backend != driver:
            raise BadRequestError(
                f'Optimized backup storage driver "{index.backend}" differs from the target storage pool driver "{driver}"'
            )
        try:
            architecture = number_of(index.architecture)
        except ValueError as error:
            raise BadRequestError(f"Invalid backup index: {error}") from None
        checked = self._creator.check_settings(project, post, target)
        known = ((one.name, (one.config, *one.devices.values())) for one in index.snapshots)
        project_guard.check_snapshots(self._host.database(), project, known)
        noted = {**index.volume_config, "description": index.volume_description}
        project_guard.check_size(self._host.database(), project, VOLUME, name, noted)
        origin = Origin(
            architecture=architecture,
            fingerprint=index.config.get("volatile.base_image", ""),
            trigger="",
            volatile=kept_volatile(self._host, index.config, checked),
            volume=(index.volume_description, imported_keys(name, index.volume_config, driver)),
        )
        return checked, origin

    def _check_profiles(self, project: str, index: InstanceIndex) -> None:
        known = queries.profile_ids(self._host.database(), project, set(index.profiles))
        if missing := [profile for profile in index.profiles if profile not in known]:
            raise NotFoundError(f"Failed loading profiles ({', '.join(missing)}) for instance: Profile not found")

    def _choose_pool(self, project: str, post: InstancesPost, wanted: str, index: InstanceIndex) -> str:
        """Have the root disk in the pool that was asked for, in that of the archive, or where the profiles say; return the
        pool's driver.

        Raises NotFoundError for a pool that was asked for and isn't here.
        """
        database = self._host.database()
        ids = queries.profile_ids(database, project, set(index.profiles))
        layers = queries.profile_layers(database, ids.values())
        expanded = rules.expand_devices([layers[ids[profile]] for profile in index.profiles], post.devices)
        found = [(name, device) for name, device in expanded.items() if rules.is_root_disk(device)]
        name, device = found[0] if found else ("root", {"type": "disk", "path": "/"})
        pool = wanted
        if wanted:
            self._host.pool(wanted)
        else:
            with contextlib.suppress(NotFoundError):
                pool = self._host.pool(index.pool).name
        if pool and device.get("pool") != pool:
            post.devices[name] = {**device, "pool": pool}
        return self._host.pool(pool or device.get("pool", "")).driver

    async def _fill(
        self, archive: Archive | ArrivingArchive, index: InstanceIndex, record: InstanceRecord, volume: VolumeSpec
    ) -> list[Transaction]:
        """Bring the files with those of the snapshots; return what is known of these."""
        rows = self._snapshot_rows(record.id, index)
        self._host.check(guards_of(rows))
        form = index.backend if index.optimized else BACKUP
        message = ReceiveVolume(volume, form, _items(archive, index))
        await self._system.ref(STORAGE_PATH).ask(message, deadline_s=RECEIVE_S)
        return rows


def kept_volatile(host: Host, config: Mapping[str, str], checked: CheckedRequest) -> dict[str, str]:
    """Return the volatile keys that come along; a MAC address only for a device that the new instance has. That, and the UUID, only if no
    instance of the cluster has it: of two machines with one UUID only the first would start."""
    kept = {key: config[key] for key in _KEPT if config.get(key)}
    keys = [f"volatile.{device}.hwaddr" for device in rules.expand_devices(checked.profiles, checked.post.devices)]
    macs = {key: config[key] for key in keys if config.get(key)}
    own = kept.get("volatile.uuid", "").lower()
    taken = device_queries.volatile_addresses(host.database(), {own, *macs.values()})
    kept |= {key: value for key, value in macs.items() if value not in taken}
    if own in taken:
        kept = {key: value for key, value in kept.items() if not key.startswith("volatile.uuid")}
    if config.get("volatile.apply_template") in _TRIGGERS:
        kept["volatile.apply_template"] = config["volatile.apply_template"]
    check_config(kept)
    return kept


async def _items(
    archive: Archive | ArrivingArchive, index: InstanceIndex
) -> AsyncGenerator[tuple[str, AsyncIterator[bytes]], None]:
    names, notes = (*(snapshot.name for snapshot in index.snapshots), ""), _notes(index)
    if isinstance(archive, ArrivingArchive):
        places = {name: backup_prefix(name, index.type) for name in names}
        async with contextlib.aclosing(archive.parts(places, packed=index.optimized, first=notes)) as parts:
            async for part in parts:
                yield part
        return
    if index.optimized:
        await archive.check_streams([f"{backup_prefix(name, index.type)}.bin" for name in names])
    for name in names:
        prefix = backup_prefix(name, index.type)
        chunks: Chunks
        if index.optimized:
            chunks = archive.member(f"{prefix}.bin")
        else:
            chunks = archive.whole({f"{prefix}/{file}": data for file, data in notes.items()})
            if index.type == "virtual-machine":
                chunks = _joined(archive.disk(f"{prefix}.img"), chunks)
        async with contextlib.aclosing(chunks):
            yield name, chunks


async def _joined(*parts: Chunks) -> AsyncGenerator[bytes, None]:
    """Yield the disk of a machine, which needs a stream that knows of holes, then what is beside it."""
    for part in parts:
        async with contextlib.aclosing(part) as chunks:
            async for chunk in chunks:
                yield chunk


def _notes(index: InstanceIndex) -> dict[str, bytes]:
    """Return the files in which our volumes say what Incus has in its database: whose ids the files have on disk, and which
    templates are due. An archive of ours brings its own."""
    notes = {}
    if index.config.get("volatile.apply_template") in _TRIGGERS:
        notes[TRIGGER] = index.config["volatile.apply_template"].encode()
    bases = bases_of(index.config.get("volatile.last_state.idmap", ""))
    if bases != (0, 0):
        notes[MARKER] = b"%d %d\n" % bases
    return notes


def _write_notes(volume: Path, snapshots: Iterable[Path], index: InstanceIndex) -> None:
    """Do as `_notes` says where there are no such files yet, and let nobody but root pass. Raises OSError."""
    for tree in (volume, *snapshots):
        for file, data in _notes(index).items():
            if (tree == volume or file == MARKER) and not (tree / file).exists():
                write_plain(tree / file, data)
    volume.chmod(0o700)


def bases_of(idmap: str) -> tuple[int, int]:
    """Return the ids that root of the instance has on disk. Raises BadRequestError."""
    if len(idmap) > IDMAP_CHARACTERS_MAX:
        raise BadRequestError("Invalid id map in the backup: it is too long")
    try:
        entries: list[dict[str, Any]] = json.loads(idmap or "[]") or []
        found = {
            kind: next((int(one["Hostid"]) for one in entries if one[kind] and one["Nsid"] == 0), 0)
            for kind in ("Isuid", "Isgid")
        }
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        raise BadRequestError(f"Invalid id map in the backup: {error}") from None
    if not all(0 <= base < 1 << 32 for base in found.values()):
        raise BadRequestError("Invalid id map in the backup")
    return found["Isuid"], found["Isgid"]
