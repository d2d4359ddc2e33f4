"""index.yaml of a backup: what an archive says of the volume in it.

Owns reading and writing that file as a real Incus 6.0.4 has it. Used by services/storage/backups.py in a thread (YAML
is slow, and imported only then); must never take types from an uploaded file for granted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from msgspec import Struct, json

from incus_actors.drivers.helpers import bounded_yaml
from incus_actors.errors import BadRequestError, ConflictError
from incus_actors.model.instances import ZERO_TIME
from incus_actors.services.storage.snapshots import check_snapshot_name, normal_time
from incus_actors.state.queries.volumes import SnapshotRow, VolumeRow, snapshots_by_ids
from incus_actors.state.reader import Reader
from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot

S = TypeVar("S", "IndexSnapshot", NewInstanceSnapshot)

#: In archives of a real Incus, before everything else: we need nothing of it.
OPTIMIZED_HEADER: Final = b"backup/optimized_header.yaml"
PARTS_MAX: Final = 200_000  #: of an index: an instance with some thousand snapshots, two seconds
_OUTER_EVENTS: Final = 16  #: the document itself, and the maps around its parts


class IndexSnapshot(Struct, frozen=True):
    """One snapshot of an archive."""

    name: str
    description: str
    created_at: str
    expires_at: str
    config: Mapping[str, str]


class BackupIndex(Struct, frozen=True):
    """What is in an archive. `optimized`: in the format of the driver `backend`."""

    name: str
    backend: str
    optimized: bool
    content: str
    description: str
    config: Mapping[str, str]
    snapshots: tuple[IndexSnapshot, ...]


class OneByOne(Struct, frozen=True):
    """A list in a document whose items are made when they are written: all snapshots together may say as much as a project has room for,
    twice over. Making one raises ApiError."""

    items: Sequence[Callable[[], Any]]


def _has_list(value: Any) -> bool:
    return isinstance(value, dict) and any(isinstance(one, OneByOne) for one in value.values())


def yaml_parts(document: Mapping[str, Any]) -> Iterator[Callable[[], bytes]]:
    """Give what writes the parts of a document as YAML, for a thread. Raises ApiError, also when `load_yaml` would refuse so many."""
    before: tuple[str, ...] = ()
    events = _OUTER_EVENTS
    for path, value in _parts(document, ()):
        events += _events(value)
        if events > PARTS_MAX:
            raise too_long()
        is_open = sum(path[: depth + 1] == before[: depth + 1] for depth in range(len(path)))
        yield partial(_yaml_below, path, value, is_open)
        before = path


def too_long() -> BadRequestError:
    """Return what is raised in the place of a backup that would look sound until the day when it is needed."""
    return BadRequestError(
        "The snapshots have so much configuration that this backup could not be imported",
        remedy="delete some, or leave them out (--instance-only, --volume-only)",
    )


def _events(value: Any) -> int:
    """Return what a parser of YAML counts for a value: one for a scalar, two for each list and map."""
    if isinstance(value, dict):
        return 2 + len(value) + sum(map(_events, value.values()))
    return 2 + sum(map(_events, value)) if isinstance(value, list | tuple) else 1


def _parts(document: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    for key, value in document.items():
        if isinstance(value, OneByOne) and value.items:
            yield from (((*path, key), [make()]) for make in value.items)
        elif _has_list(value):
            yield from _parts(value, (*path, key))
        else:
            yield path, {key: [] if isinstance(value, OneByOne) else value}


def _yaml_below(path: Sequence[str], value: Any, written: int) -> bytes:
    """Return a value as it stands below these keys, without the lines of those that are `written` already."""
    for key in reversed(path):
        value = {key: value}
    return bounded_yaml.dump(value).split(b"\n", written)[-1]


def json_parts(value: Any) -> Iterator[bytes]:
    """Give a document as JSON. Raises ApiError."""
    if isinstance(value, OneByOne):
        yield b"["
        for number, make in enumerate(value.items):
            yield b"," * bool(number) + json.encode(make())
        yield b"]"
    elif _has_list(value):
        for number, (key, one) in enumerate(value.items()):
            yield (b"," if number else b"{") + json.encode(key) + b":"
            yield from json_parts(one)
        yield b"}"
    else:
        yield json.encode(value)


def changed_meanwhile(name: str) -> ConflictError:
    """Return what is raised for a snapshot that was to be described."""
    return ConflictError(f'Snapshot "{name}" has been renamed or deleted meanwhile')


def snapshots_of(database: Callable[[], Reader], row: VolumeRow, snapshots: Sequence[SnapshotRow]) -> OneByOne:
    """Return what archives and other servers are told of these snapshots of a custom volume; their configuration is read then."""

    def told(wanted: SnapshotRow) -> dict[str, Any]:
        found = snapshots_by_ids(database(), [wanted.id])
        if [one.name for one in found] != [wanted.name]:
            raise changed_meanwhile(wanted.name)
        return {
            "description": wanted.description,
            "expires_at": wanted.expires_at or ZERO_TIME,
            "name": wanted.name,
            "config": dict(found[0].config),
            "content_type": row.content,
            "created_at": wanted.created_at,
        }

    return OneByOne([partial(told, one) for one in snapshots])


def index_of(
    database: Callable[[], Reader], row: VolumeRow, snapshots: Sequence[SnapshotRow], *, optimized: bool
) -> dict[str, Any]:
    """Return index.yaml of a volume."""
    config: dict[str, Any] = {
        "volume": {
            "config": dict(row.config),
            "description": row.description,
            "name": row.name,
            "type": row.type,
            "used_by": [],
            "location": row.location,
            "content_type": row.content,
            "project": row.project,
            "created_at": row.created_at,
        },
    }
    if snapshots:
        config["volume_snapshots"] = snapshots_of(database, row, snapshots)
    return {
        "name": row.name,
        "backend": row.driver,
        "pool": row.pool,
        **({"snapshots": [snapshot.name for snapshot in snapshots]} if snapshots else {}),
        "optimized": optimized,
        "optimized_header": False,
        "type": row.type,
        "config": config,
    }


def load_yaml(data: bytes) -> Mapping[str, Any]:
    """Return a file out of an uploaded archive. Raises BadRequestError."""
    try:
        found = bounded_yaml.load(data, parts_max=PARTS_MAX, times=False)
    except (RecursionError, ValueError) as error:
        raise BadRequestError(f"Invalid backup index: {error}") from None
    return mapping(found)


def passes(index: bytes, follows: bytes) -> bool:
    """Return whether an archive can be unpacked while it comes: there are files in it, or streams, and what `follows` its index is where
    exports have it, the snapshots before the volume. Raises BadRequestError."""
    root = load_yaml(index)
    volume = mapping(mapping(root.get("config")).get("volume"))
    begins = b"backup/volume-snapshots/" if root.get("snapshots") else b"backup/volume"
    has_files = root.get("optimized") is True or text(volume, "content_type") != "block"
    return has_files and follows.startswith((begins, OPTIMIZED_HEADER))


def load_index(data: bytes) -> BackupIndex:
    """Return what an uploaded index.yaml says. Raises BadRequestError."""
    root = load_yaml(data)
    if text(root, "type") not in ("", "custom"):
        raise BadRequestError(f'Backup of type "{text(root, "type")}" is not one of a custom volume')
    config = mapping(root.get("config"))
    volume = mapping(config.get("volume"))
    content = text(volume, "content_type") or "filesystem"
    if content not in ("filesystem", "block"):
        raise BadRequestError(f'Volume of content type "{content}" cannot be restored')
    snapshots = config.get("volume_snapshots") or []
    if not isinstance(snapshots, list):
        raise BadRequestError("Invalid backup index")
    return BackupIndex(
        name=text(root, "name") or text(volume, "name"),
        backend=text(root, "backend"),
        optimized=root.get("optimized") is True,
        content=content,
        description=text(volume, "description"),
        config=strings(volume.get("config")),
        snapshots=listed(root, map(_snapshot, snapshots)),
    )


def _snapshot(found: Any) -> IndexSnapshot:
    snapshot = mapping(found)
    name = text(snapshot, "name").rpartition("/")[2]
    check_snapshot_name(name)
    expires_at = time(snapshot, "expires_at")
    return IndexSnapshot(
        name,
        text(snapshot, "description"),
        time(snapshot, "created_at") or ZERO_TIME,
        "" if expires_at == ZERO_TIME else expires_at,
        strings(snapshot.get("config")),
    )


def mapping(found: Any) -> Mapping[str, Any]:
    """Return a part of an index, {} for one that is missing. Raises BadRequestError for something else."""
    if found is None:
        return {}
    if not isinstance(found, dict):
        raise BadRequestError("Invalid backup index")
    return found


def listed(root: Mapping[str, Any], described: Iterable[S]) -> tuple[S, ...]:
    """Return those of the snapshots that the top of an index names; there may be tens of thousands. Raises BadRequestError."""
    found = root.get("snapshots")
    names = {one for one in found if isinstance(one, str)} if isinstance(found, list) else set()
    snapshots = tuple(one for one in described if one.name in names)
    if len({one.name for one in snapshots}) < len(snapshots):
        raise BadRequestError("Invalid backup index: it has a snapshot twice")
    return snapshots


def text(part: Mapping[str, Any], key: str) -> str:
    """Return a text of an index, "" for one that is missing. Raises BadRequestError for something else."""
    value = part.get(key)
    if value is not None and not isinstance(value, str):
        raise BadRequestError(f"Invalid backup index: {key} is no text")
    return value or ""


def time(part: Mapping[str, Any], key: str) -> str:
    """Return a time of an index, "" for one that is missing. Raises BadRequestError for what no client could read."""
    found = text(part, key).replace(" ", "T", 1)  # both are YAML
    if found.startswith(ZERO_TIME.removesuffix("Z")):
        return ZERO_TIME
    in_utc = normal_time(found)
    return in_utc if key == "expires_at" and not found.endswith("Z") else found  # the schedule compares texts


def strings(found: Any) -> dict[str, str]:
    """Return a configuration of an index. Raises BadRequestError."""
    return {str(key): str(value) for key, value in mapping(found).items() if value is not None}
