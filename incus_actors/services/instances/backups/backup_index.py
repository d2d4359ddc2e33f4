"""index.yaml and backup.yaml of an instance's archive: what it says of the instance in it.

Owns both directions, as a real Incus 6.0.4 writes them; LXD's and older ones are read as well. Used by
services/instances/backups/backups.py and imports.py in a thread; must never take a type of an uploaded file for granted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from incus_actors.domain.instance_config import HIDDEN_PREFIX, check_config
from incus_actors.domain.instances import INSTANCE_TYPES, check_own_devices
from incus_actors.errors import BadRequestError
from incus_actors.model.instances import ZERO_TIME, Instance, InstanceBackup, InstanceSnapshot
from incus_actors.services.instances.snapshots import check_name
from incus_actors.services.storage.backup_index import (
    OPTIMIZED_HEADER,
    OneByOne,
    listed,
    load_yaml,
    mapping,
    strings,
    text,
    time,
)
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.volumes import BackupRow, VolumeRow
from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot

OTHER_INDEX = "backup/container/backup.yaml"  #: where the oldest archives have what index.yaml lacks
#: Keys that Incus has given other names.
_OF_LXD = {"security.devlxd": "security.guestapi", "security.devlxd.images": "security.guestapi.images"}


class InstanceIndex(msgspec.Struct, frozen=True):
    """What is in an archive. `optimized`: in the format of the driver `backend`."""

    name: str
    pool: str
    backend: str
    optimized: bool
    architecture: str
    description: str
    ephemeral: bool
    created_at: str
    profiles: tuple[str, ...]
    config: Mapping[str, str]
    devices: Mapping[str, Mapping[str, str]]
    snapshots: tuple[NewInstanceSnapshot, ...]
    type: str = "container"
    volume_description: str = ""
    volume_config: Mapping[str, str] = {}


# --- writing ------------------------------------------------------------------------------------------------


def described(
    instance: Instance,
    snapshots: Sequence[InstanceSnapshotRow],
    show: Callable[[InstanceSnapshotRow], InstanceSnapshot],
    profiles: Sequence[Mapping[str, Any]],
    row: VolumeRow,
) -> dict[str, Any]:
    """Return what both files say of an instance. Of the pool only what a tenant may know. `show` is asked when a snapshot is written."""

    def snapshot(one: InstanceSnapshotRow) -> Any:
        return msgspec.to_builtins(show(one))

    def volume_of(one: InstanceSnapshotRow) -> Any:
        return {**volume, "expires_at": one.expires_at or ZERO_TIME, "name": one.name, "created_at": one.created_at}

    found: dict[str, Any] = {"container": msgspec.to_builtins(instance)}
    if snapshots:
        found["snapshots"] = OneByOne([partial(snapshot, one) for one in snapshots])
    found["pool"] = {
        "config": {},
        "description": "",
        "name": row.pool,
        "driver": row.driver,
        "used_by": [],
        "status": "Created",
        "locations": [row.location],
    }
    found["profiles"] = list(profiles)
    volume = {"config": dict(row.config), "description": "", "content_type": row.shown_content}
    found["volume"] = {
        **volume,
        "description": row.description,
        "name": row.name,
        "type": row.type,
        "used_by": [],
        "location": row.location,
        "project": row.project,
        "created_at": row.created_at,
    }
    if snapshots:
        found["volume_snapshots"] = OneByOne([partial(volume_of, one) for one in snapshots])
    return found


def without_snapshots(found: Mapping[str, Any]) -> dict[str, Any]:
    """Return what `described` gives of the instance alone."""
    return {key: value for key, value in found.items() if not isinstance(value, OneByOne)}


def index_of(
    name: str, row: VolumeRow, snapshots: Sequence[str], found: Mapping[str, Any], *, optimized: bool
) -> dict[str, Any]:
    """Return index.yaml; `found` as `described` gives it."""
    return {
        "name": name,
        "backend": row.driver,
        "pool": row.pool,
        **({"snapshots": list(snapshots)} if snapshots else {}),
        "optimized": optimized,
        "optimized_header": False,
        "type": row.type,
        "config": found,
    }


# --- reading ------------------------------------------------------------------------------------------------


def needs_other(index: bytes) -> bool:
    """Return whether an index says too little, so that OTHER_INDEX is needed. Raises BadRequestError."""
    return not mapping(load_yaml(index).get("config"))


def type_in(index: bytes) -> str:
    """Return the type of the instance in an archive. Raises BadRequestError."""
    return _type(load_yaml(index))


def _type(root: Mapping[str, Any]) -> str:
    kind = text(root, "type") or "container"
    if kind not in INSTANCE_TYPES.values():
        raise BadRequestError(f'Backup of type "{kind}" is not one of an instance')
    return kind


def passes(index: bytes, follows: bytes) -> bool:
    """Return whether an archive can be unpacked while it comes: its index says enough, and what `follows` that is where exports have it, the
    snapshots before the instance. Raises BadRequestError."""
    begins = b"backup/snapshots/" if load_yaml(index).get("snapshots") else b"backup/container"
    return follows.startswith((begins, OPTIMIZED_HEADER)) and not needs_other(index)


def load_index(index: bytes, other: bytes = b"") -> InstanceIndex:
    """Return what an uploaded archive says; `other`: its OTHER_INDEX, if needed. Raises BadRequestError."""
    root = load_yaml(index)
    kind = _type(root)
    config = load_yaml(other) if other else mapping(root.get("config"))
    instance = mapping(config.get("container") or config.get("instance"))
    if not instance:
        raise BadRequestError("Invalid backup index: it has no instance")
    snapshots = config.get("snapshots") or []
    profiles = instance.get("profiles") or []
    if not all(isinstance(found, list) for found in (snapshots, profiles)):
        raise BadRequestError("Invalid backup index")
    volume = mapping(config.get("volume"))
    return InstanceIndex(
        name=text(root, "name") or text(instance, "name"),
        pool=text(root, "pool"),
        backend=text(root, "backend"),
        optimized=root.get("optimized") is True,
        architecture=text(instance, "architecture"),
        description=text(instance, "description"),
        ephemeral=instance.get("ephemeral") is True,
        created_at=text(instance, "created_at") or ZERO_TIME,
        profiles=tuple(str(profile) for profile in profiles),
        config=_config(instance.get("config")),
        devices=_devices(instance.get("devices")),
        snapshots=listed(root, (snapshot_of(found, kind) for found in snapshots)),
        type=kind,
        volume_description=text(volume, "description"),
        volume_config=strings(volume.get("config")),
    )


def snapshot_of(found: Any, instance_type: str) -> NewInstanceSnapshot:
    """Return a snapshot of an instance of this type as another server, or an archive, describes it. What it says is nobody's word but its maker's: it passes the
    checks of every instance's configuration. Raises BadRequestError."""
    snapshot = mapping(found)
    name = text(snapshot, "name").rpartition("/")[2]
    check_name(name)
    expires_at = time(snapshot, "expires_at")
    config, devices = _config(snapshot.get("config")), _devices(snapshot.get("devices"))
    config = {key: value for key, value in config.items() if not key.startswith(HIDDEN_PREFIX)}
    check_config(config, instance_type=instance_type)
    check_own_devices(devices)
    return NewInstanceSnapshot(
        name=name,
        description="",
        created_at=time(snapshot, "created_at") or ZERO_TIME,
        expires_at="" if expires_at == ZERO_TIME else expires_at,
        config=config,
        devices=devices,
        stateful=instance_type == "virtual-machine" and snapshot.get("stateful") is True,
    )


def _config(found: Any) -> dict[str, str]:
    return {_OF_LXD.get(key, key): value for key, value in strings(found).items()}


def _devices(found: Any) -> dict[str, dict[str, str]]:
    return {str(name): strings(device) for name, device in mapping(found).items()}


def shown(row: BackupRow) -> InstanceBackup:
    """Return a backup as the API shows it."""
    return InstanceBackup(
        name=row.name,
        created_at=row.created_at,
        expires_at=row.expires_at or ZERO_TIME,
        instance_only=row.volume_only,
        optimized_storage=row.optimized,
    )
