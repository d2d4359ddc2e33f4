"""Reads of storage volumes: rows with their configuration, snapshots, backups, and who uses a volume.

Owns the queries; services and actors call them with a Database or a snapshot. Must never write. A list of volumes
costs a handful of queries however long it is.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping

from msgspec import Struct, field

from incus_actors.domain.instance_config import HIDDEN_PREFIX, SAVED
from incus_actors.domain.leases.leases import LOST, LOST_FROM, LOST_IN
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Value
from incus_actors.state.database import atomic
from incus_actors.state.queries import plans, projects
from incus_actors.state.queries.portions import NOT_ITS_OWN_BUSINESS
from incus_actors.state.queries.portions import portions as together
from incus_actors.state.reader import Reader, moment

TYPE_NAMES = {0: "container", 1: "image", 2: "custom", 3: "virtual-machine"}
TYPE_NUMBERS = {name: number for number, name in TYPE_NAMES.items()}
CONTENT_NAMES = {0: "filesystem", 1: "block", 2: "iso"}
CONTENT_NUMBERS = {name: number for number, name in CONTENT_NAMES.items()}


class VolumeRow(Struct, frozen=True):
    """One volume. `node_id` None: no certain member's. `phase`: what its member is doing with it."""

    id: int
    name: str
    type: str
    content: str
    pool_id: int
    pool: str
    driver: str
    node_id: int | None
    location: str
    project_id: int
    project: str
    description: str
    created_at: str
    config: Mapping[str, str]
    phase: Phase | None

    @property
    def shown_content(self) -> str:
        """Return what users are told: a virtual machine's is a disk to them, whatever lies beside that here."""
        return "block" if self.type == "virtual-machine" else self.content

    def is_where(self, before: VolumeRow) -> bool:
        """Return whether it has the project, the name and the member that an older row of it tells."""
        return (self.project_id, self.name, self.node_id) == (before.project_id, before.name, before.node_id)

    @property
    def identity(self) -> str:
        """What tells it from all others, whatever its name is."""
        return f"<{self.id} {self.created_at}>"


class SnapshotRow(Struct, frozen=True):
    """One snapshot of a volume; `expires_at` "" for never."""

    id: int
    volume_id: int
    name: str
    description: str
    created_at: str
    expires_at: str
    config: Mapping[str, str]
    phase: Phase | None


class BackupRow(Struct, frozen=True):
    """One backup of a volume, kept as a file on the volume's member."""

    id: int
    volume_id: int
    name: str
    created_at: str
    expires_at: str
    volume_only: bool
    optimized: bool


class DiskUse(Struct, frozen=True):
    """An instance (on `node_id`) or a profile (None) that has a volume as a disk. `device`: its name there."""

    kind: str
    id: int
    name: str
    project: str
    node_id: int | None
    device: str


class Uses(Struct, frozen=True):
    """Who has which volume; ask `of`."""

    disks: Mapping[tuple[str, str, int], list[DiskUse]] = field(default_factory=dict)

    def of(self, volume: VolumeRow) -> list[DiskUse]:
        """Return the instances on the volume's member and the profiles that have a custom volume as a disk."""
        found = self.disks.get((volume.pool, volume.name, volume.project_id), [])
        return [use for use in found if use.node_id is None or volume.node_id in (None, use.node_id)]


_VOLUMES = (
    "SELECT v.id, v.name, v.type, v.content_type, v.storage_pool_id, s.name AS pool, s.driver, v.node_id,"
    " IFNULL(n.name, '') AS location, v.project_id, p.name AS project, v.description, v.creation_date"
    " FROM storage_volumes v JOIN storage_pools s ON s.id = v.storage_pool_id JOIN projects p ON p.id = v.project_id"
    " LEFT JOIN nodes n ON n.id = v.node_id"
)


def volumes(
    db: Reader,
    *,
    pool_id: int | None = None,
    project_ids: Collection[int] | None = None,
    type_: str | None = None,
    name: str | None = None,
    node_id: int | None = None,
    whole: bool = True,
) -> list[VolumeRow]:
    """Return volumes in order of type, name and member: all, or those that fit everything given. Not `whole`: without what is their own
    business (portions.py), for whoever looks at many."""
    conditions: list[str] = []
    params: list[Value] = []
    for column, wanted in (("v.storage_pool_id", pool_id), ("v.name", name), ("v.node_id", node_id)):
        if wanted is not None:
            conditions.append(f"{column} = ?")
            params.append(wanted)
    if type_ is not None:
        conditions.append("v.type = ?")
        params.append(TYPE_NUMBERS.get(type_, -1))
    if project_ids is not None:
        conditions.append(f"v.project_id IN ({', '.join('?' * len(project_ids))})")
        params.extend(sorted(project_ids))
    return _load(db, " AND ".join(conditions) or "1", tuple(params), "" if whole else NOT_ITS_OWN_BUSINESS)


def portions(db: Reader, pool_id: int, volume_ids: Container[int]) -> list[list[int]]:
    """Return the ids of these volumes of a pool, as many together as `by_ids` reads within some milliseconds."""
    keys = "SELECT COUNT(*) FROM storage_volumes_config c WHERE c.storage_volume_id = v.id"
    rows = db.query(
        f"SELECT v.id, ({keys}) FROM storage_volumes v WHERE v.storage_pool_id = ? ORDER BY v.id", (pool_id,)
    )
    return together((row[0], row[1]) for row in rows if row[0] in volume_ids)


def by_ids(db: Reader, volume_ids: Collection[int]) -> list[VolumeRow]:
    """Return those of these volumes that there are."""
    return _load(db, f"v.id IN ({', '.join('?' * len(volume_ids))})", tuple(sorted(volume_ids)))


def by_id(db: Reader, volume_id: int) -> VolumeRow | None:
    """Return one volume, or None."""
    found = _load(db, "v.id = ?", (volume_id,))
    return found[0] if found else None


@atomic
def with_key(db: Reader, key: str) -> list[VolumeRow]:
    """Return the custom volumes that have a key of configuration, hidden ones too."""
    having = "SELECT 1 FROM storage_volumes_config c WHERE c.storage_volume_id = v.id AND c.key = ?"
    ids = db.query(f"SELECT v.id FROM storage_volumes v WHERE v.type = 2 AND EXISTS ({having}) ORDER BY v.id", (key,))
    return [row for found in ids if (row := by_id(db, found[0])) is not None]


def only_for(db: Reader, row: VolumeRow) -> int | None:
    """Return the id of the project whose instance had this volume as its root disk before a takeover, None for any other volume. Projects
    may share their custom volumes, but never those."""
    if "/" in row.config.get(LOST_FROM, "/"):
        return None
    sql = "SELECT key, value FROM storage_volumes_config WHERE storage_volume_id = ? AND key IN (?, ?)"
    hidden = {found[0]: found[1] for found in db.query(sql, (row.id, LOST, LOST_IN))}
    if LOST not in hidden:
        return None
    return int(hidden[LOST_IN]) if LOST_IN in hidden and row.project == "default" else row.project_id


@atomic
def is_withheld(db: Reader, row: VolumeRow, project: str) -> bool:
    """Return whether a volume is only for another project than this one."""
    whose = only_for(db, row)
    return whose is not None and whose != db.scalar("SELECT id FROM projects WHERE name = ?", (project,))


def root_of(db: Reader, project_id: int, name: str, node_id: int) -> VolumeRow | None:
    """Return the root volume of an instance, or None: not one that a move brings, or has left."""
    for type_ in ("container", "virtual-machine"):
        for row in volumes(db, project_ids=[project_id], type_=type_, name=name, node_id=node_id):
            if not row.phase:
                return row
    return None


@atomic
def _load(db: Reader, where: str, params: tuple[Value, ...], keys: str = "") -> list[VolumeRow]:
    """`where` is about v alone; `keys`: a condition on those of the configuration."""
    rows = db.query(f"{_VOLUMES} WHERE {where} ORDER BY v.type, v.name, v.node_id, p.name", params)
    if not rows:
        return []
    phases = plans.phases(db, "volume")
    config: dict[int, dict[str, str]] = {}
    scope = f"IN (SELECT v.id FROM storage_volumes v WHERE {where})"
    for owner, key, value in db.query(
        f"SELECT storage_volume_id, key, value FROM storage_volumes_config WHERE storage_volume_id {scope}{keys} ORDER BY key",
        params,
    ):
        config.setdefault(owner, {})[key] = value
    return [
        VolumeRow(
            id=row["id"],
            name=row["name"],
            type=TYPE_NAMES.get(row["type"], "custom"),
            content=CONTENT_NAMES.get(row["content_type"], "filesystem"),
            pool_id=row["storage_pool_id"],
            pool=row["pool"],
            driver=row["driver"],
            node_id=row["node_id"],
            location=row["location"],
            project_id=row["project_id"],
            project=row["project"],
            description=row["description"],
            created_at=row["creation_date"],
            config=_visible(config.get(row["id"], {})),
            phase=phases.get(row["id"]),
        )
        for row in rows
    ]


def _visible(config: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in config.items() if not key.startswith(HIDDEN_PREFIX)}


# --- snapshots and backups ----------------------------------------------------------------------------------


def snapshots(db: Reader, volume_ids: Collection[int], *, whole: bool = True) -> dict[int, list[SnapshotRow]]:
    """Return the snapshots of these volumes, the oldest first; not `whole`: without configuration."""
    ids = tuple(sorted(volume_ids))
    return _snapshots(db, f"s.storage_volume_id IN ({', '.join('?' * len(ids))})", ids, whole=whole) if ids else {}


def snapshot_portions(db: Reader, pool_id: int, volume_ids: Container[int]) -> list[list[int]]:
    """Return the ids of the snapshots of these volumes of a pool, as many together as `snapshots_by_ids` reads within some milliseconds."""
    keys = "SELECT COUNT(*) FROM storage_volumes_snapshots_config c WHERE c.storage_volume_snapshot_id = s.id"
    rows = db.query(
        f"SELECT s.id, ({keys}), v.id FROM storage_volumes_snapshots s JOIN storage_volumes v ON v.id = s.storage_volume_id"
        " WHERE v.storage_pool_id = ? ORDER BY s.creation_date, s.id",
        (pool_id,),
    )
    return together((row[0], row[1]) for row in rows if row[2] in volume_ids)


def snapshots_by_ids(db: Reader, snapshot_ids: Collection[int]) -> list[SnapshotRow]:
    """Return those of these snapshots that there are."""
    found = _snapshots(db, f"s.id IN ({', '.join('?' * len(snapshot_ids))})", tuple(sorted(snapshot_ids)))
    return [row for rows in found.values() for row in rows]


@atomic
def _snapshots(db: Reader, where: str, ids: tuple[Value, ...], *, whole: bool = True) -> dict[int, list[SnapshotRow]]:
    config: dict[int, dict[str, str]] = {}
    keys = (
        "SELECT c.storage_volume_snapshot_id, c.key, c.value FROM storage_volumes_snapshots_config c"
        f" JOIN storage_volumes_snapshots s ON s.id = c.storage_volume_snapshot_id WHERE {where} ORDER BY c.key"
    )
    for owner, key, value in db.query(keys, ids) if whole else ():
        config.setdefault(owner, {})[key] = value
    phases = plans.phases(db, "volume_snapshot")
    found: dict[int, list[SnapshotRow]] = {}
    for row in db.query(
        "SELECT s.id, s.storage_volume_id, s.name, s.description, s.creation_date, s.expiry_date"
        f" FROM storage_volumes_snapshots s WHERE {where} ORDER BY s.creation_date, s.id",
        ids,
    ):
        own = config.get(row[0], {})
        found.setdefault(row[1], []).append(
            SnapshotRow(
                id=row[0],
                volume_id=row[1],
                name=row[2],
                description=row[3],
                created_at=moment(row[4]) or ZERO_TIME,
                expires_at=moment(row[5]),
                config=_visible(own),
                phase=phases.get(row[0]),
            )
        )
    return found


@atomic
def snapshot_by_id(db: Reader, snapshot_id: int) -> SnapshotRow | None:
    """Return one snapshot, or None."""
    volume_id = db.scalar("SELECT storage_volume_id FROM storage_volumes_snapshots WHERE id = ?", (snapshot_id,))
    found = [] if volume_id is None else snapshots(db, [volume_id]).get(volume_id, [])
    return next((snapshot for snapshot in found if snapshot.id == snapshot_id), None)


def backups(db: Reader, volume_id: int) -> list[BackupRow]:
    """Return the backups of a volume in the order of their making."""
    return [
        BackupRow(row[0], row[1], row[2], moment(row[3]) or ZERO_TIME, moment(row[4]), bool(row[5]), bool(row[6]))
        for row in db.query(
            "SELECT id, storage_volume_id, name, creation_date, expiry_date, volume_only, optimized_storage"
            " FROM storage_volumes_backups WHERE storage_volume_id = ? ORDER BY id",
            (volume_id,),
        )
    ]


def instance_backups(db: Reader, instance_id: int | None = None) -> dict[int, list[BackupRow]]:
    """Return instance id → backups, in the order of their making: of one instance, or of all."""
    found: dict[int, list[BackupRow]] = {}
    for row in db.query(
        "SELECT i.id, b.id, b.storage_volume_id, b.name, b.creation_date, b.expiry_date, b.volume_only,"
        " b.optimized_storage FROM storage_volumes_backups b JOIN storage_volumes v ON v.id = b.storage_volume_id"
        " JOIN instances i ON i.name = v.name AND i.project_id = v.project_id AND i.node_id = v.node_id"
        f" WHERE v.type IN (0, 3) AND {'1' if instance_id is None else 'i.id = ?'} ORDER BY b.id",
        () if instance_id is None else (instance_id,),
    ):
        times = moment(row[4]) or ZERO_TIME, moment(row[5])
        backup = BackupRow(row[1], row[2], row[3], *times, bool(row[6]), bool(row[7]))
        found.setdefault(row[0], []).append(backup)
    return found


def expired_backups(db: Reader, node_id: int, now: str) -> list[tuple[int, str]]:
    """Return (volume id, backup name) of what should be gone on this member; times compare as text (RFC 3339 UTC)."""
    rows = db.query(
        "SELECT b.storage_volume_id, b.name FROM storage_volumes_backups b JOIN storage_volumes v"
        " ON v.id = b.storage_volume_id WHERE v.node_id = ? AND b.expiry_date IS NOT NULL AND b.expiry_date <> ''"
        " AND b.expiry_date <= ? ORDER BY b.id",
        (node_id, now),
    )
    return [(row[0], row[1]) for row in rows]


# --- who uses a volume --------------------------------------------------------------------------------------


_DEVICE = (
    " JOIN {0}s_devices d ON d.{0}_id = {1}.id AND d.type = 2"
    " JOIN {0}s_devices_config a ON a.{0}_device_id = d.id AND a.key = 'pool'"
    " JOIN {0}s_devices_config b ON b.{0}_device_id = d.id AND b.key = 'source'"
)


@atomic
def uses(db: Reader, *, pool: str | None = None) -> Uses:
    """Return who has custom volumes as disks: instances by themselves or through a profile, and profiles."""
    owners = projects.owners(db, "storage.volumes")
    where, params = ("", ()) if pool is None else (" WHERE a.value = ?", (pool,))
    disks: dict[tuple[str, str, int], list[DiskUse]] = {}

    def add(owner_project: int, pool_name: str, source: str, use: DiskUse) -> None:
        # "v1/path" is a place inside the volume "v1"
        known = disks.setdefault((pool_name, source.partition("/")[0], owners.get(owner_project, 0)), [])
        if all((other.kind, other.id) != (use.kind, use.id) for other in known):
            known.append(use)

    columns = "i.id, i.name, i.project_id, p.name, i.node_id, d.name, a.value, b.value"
    owned = {
        (row[0], row[1])
        for row in db.query("SELECT instance_id, name FROM instances_devices ORDER BY instance_id, name")
    }
    for row in db.query(
        f"SELECT {columns} FROM instances i JOIN projects p ON p.id = i.project_id"
        f"{_DEVICE.format('instance', 'i')}{where} ORDER BY p.name, i.name",
        params,
    ):
        add(row[2], row[6], row[7], DiskUse("instance", row[0], row[1], row[3], row[4], row[5]))
    for row in db.query(
        f"SELECT {columns} FROM instances i JOIN projects p ON p.id = i.project_id"
        " JOIN instances_profiles ip ON ip.instance_id = i.id JOIN profiles f ON f.id = ip.profile_id"
        f"{_DEVICE.format('profile', 'f')}{where} ORDER BY p.name, i.name",
        params,
    ):
        if (row[0], row[5]) not in owned:
            add(row[2], row[6], row[7], DiskUse("instance", row[0], row[1], row[3], row[4], row[5]))
    for row in db.query(
        "SELECT f.id, f.name, f.project_id, p.name, d.name, a.value, b.value FROM profiles f"
        f" JOIN projects p ON p.id = f.project_id{_DEVICE.format('profile', 'f')}{where} ORDER BY p.name, f.name",
        params,
    ):
        add(row[2], row[5], row[6], DiskUse("profile", row[0], row[1], row[3], None, row[4]))
    return Uses(disks)


def is_remembered(db: Reader, row: VolumeRow) -> bool:
    """Return whether a machine was stopped with its memory while it could write to a volume."""
    return bool(db.query("SELECT 1 FROM instances_config WHERE key = ? AND instr(value, ?)", (SAVED, row.identity)))
