"""What the instances, volumes and images of a project may have together (docs/rest-api.md 12).

Owns the sums with Incus' texts (asked of a real 6.0.4), and what a change adds to them; services/projects/guard.py feeds them from the
database. Pure. A limit counts what is configured, never what is used at the moment.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.domain.disk_devices import state_bytes
from incus_actors.domain.instances import is_root_disk, root_disk
from incus_actors.domain.leases.leases import AUTO, COPIES, COPY, MODE
from incus_actors.domain.project_rules import IMAGES, VOLUME, Subject, disk_of, volume_subject
from incus_actors.errors import MemberError
from incus_actors.model.config_values import number_or, parse_size

Config = Mapping[str, str]

_INSTANCES: Final = "limits.instances"
_COUNTS: Final = {"limits.containers": "container", "limits.virtual-machines": "virtual-machine"}
_AGGREGATES: Final = ("limits.cpu", "limits.disk", "limits.memory", "limits.processes")
POOL_LIMIT: Final = "limits.disk.pool."  #: before the name of a pool
#: Disks that one copy may take. Its own member and the instance's both keep what it has and what is on its way to it; when all of the disk is
#: written anew, and faster than it can be sent, these have nothing in common.
COPY_DISKS: Final = 4
USAGE: Final = "Failed getting usage of project entities: "
LET_GO: Final = "close the files that instances have open there, or stop the instances, and wait a minute"
_REMAINS: Final = "/remains"  #: no volume has such a name


class Growth(Struct, frozen=True):
    """What a change takes of something of which a project may have `limit`. `others`: how much others may have taken meanwhile, so
    that it still fits."""

    key: str
    limit: str
    amount: int
    others: int


def has_limits(project: Config) -> bool:
    """Return whether anything is limited."""
    return any(key.startswith("limits.") for key in project)


def check_room(name: str, project: Config, present: Iterable[Subject], kind: str) -> None:
    """Raise MemberError if there is no room for one more instance of type `kind`."""
    types = [subject.type for subject in present]
    for key, counted in _COUNTS.items():
        limit = project.get(key)
        if limit and counted == kind and types.count(kind) >= int(limit):
            raise MemberError(f'Reached maximum number of instances of type "{kind}" in project "{name}"')
    limit = project.get(_INSTANCES)
    if limit and len(types) >= int(limit):
        raise MemberError(f'Reached maximum number of instances in project "{name}"')


def check_aggregates(name: str, project: Config, subjects: Iterable[Subject]) -> None:
    """Raise MemberError if what these instances are given together is more than the project may have."""
    everyone = list(subjects)
    for key in _aggregates(project):
        limit = project[key]
        try:
            total = _total(name, key, everyone)
        except MemberError as error:
            raise MemberError(f"{USAGE}{error}") from None
        if total > _parsed(key, limit):
            text = f'Reached maximum aggregate value "{limit}" for "{key}" in project "{name}"'
            if kept := usage(key, (one for one in everyone if one.name == _REMAINS)):
                text += f": deleted or replaced volumes still take {_printed(key, kept)} ({LET_GO})"
            raise MemberError(text)


def remains_subject(pool: str, size_bytes: int) -> Subject:
    """Return what deleted volumes still take in a pool, which counts as one of that size."""
    return volume_subject(_REMAINS, pool, str(size_bytes))


def growth(
    name: str, project: Config, new: Iterable[Subject], old: Iterable[Subject], rest: Iterable[Subject]
) -> list[Growth]:
    """Return what a change takes that makes `new` of `old` beside the `rest` of a project. It was checked that it may."""
    after, before, others = list(new), list(old), list(rest)
    found = []
    for key in (*filter(project.get, (_INSTANCES, *_COUNTS)), *_aggregates(project)):
        total = _total(name, key, after)
        amount = total - sum(_known(name, key, subject) for subject in before)
        if amount > 0:
            left = _parsed(key, project[key]) - total - _total(name, key, others)
            found.append(Growth(key, project[key], amount, left))
    return found


def check_new_limits(name: str, old: Config, new: Config, present: Iterable[Subject]) -> None:
    """Raise MemberError if a changed limit is below what the project has already."""
    everyone = list(present)
    types = [subject.type for subject in everyone if subject.type not in (VOLUME, IMAGES)]
    for key, kind in _COUNTS.items():
        limit = _changed(key, old, new)
        if limit and types.count(kind) > int(limit):
            raise MemberError(
                f'Can\'t change "{key}" in project "{name}": "{key}" is too low: there currently are'
                f' {types.count(kind)} instances of type {kind} in project "{name}"'
            )
    limit = _changed(_INSTANCES, old, new)
    if limit and len(types) > int(limit):
        raise MemberError(
            f'Can\'t change limits.instances in project "{name}": "limits.instances" is too low: there currently are'
            f' {len(types)} total instances in project "{name}"'
        )
    for key in _AGGREGATES:  # a pool's limit may be set below, and then only keeps more from coming
        limit = _changed(key, old, new)
        if not limit:
            continue
        total = _total(name, key, everyone)
        if total > _parsed(key, limit):
            raise MemberError(f'"{key}" is too low: current total is "{_printed(key, total)}"')


def with_disk(subject: Subject, left: str) -> Subject:
    """Return an instance whose root disk has more than it should: a profile made it smaller, and it couldn't follow yet."""
    try:
        if parse_size(disk_of(subject)[1] or "0") >= parse_size(left):
            return subject
    except ValueError:
        return subject  # who adds it up says what is wrong with it
    devices = {
        name: {**device, "size": left} if is_root_disk(device) else device for name, device in subject.devices.items()
    }
    return replace(subject, devices=devices)


def larger(key: str, one: str, other: str) -> str:
    """Return the value of a limit that counts for more; `one` if they can't be compared."""
    try:
        return other if _parsed(key, other) > _parsed(key, one) else one
    except ValueError:
        return one


def _changed(key: str, old: Config, new: Config) -> str:
    return "" if old.get(key) == new.get(key) else new.get(key, "")


def disk_limit(project: Config, pool: str = "") -> int | None:
    """Return how many bytes a project's volumes may have in a pool ("": anywhere), None if there is no limit. Raises ValueError."""
    return min(
        (_parsed(key, project[key]) for key in ("limits.disk", POOL_LIMIT + pool) if project.get(key)), default=None
    )


def _aggregates(project: Config) -> list[str]:
    """Return the keys of what a project limits all together."""
    return [
        *filter(project.get, _AGGREGATES),
        *sorted(key for key in project if key.startswith(POOL_LIMIT) and project[key]),
    ]


# -- sums -------------------------------------------------------------------------------------------------------------


def _total(project: str, key: str, subjects: Iterable[Subject]) -> int:
    """Raises MemberError for one that doesn't say how much it is given."""
    total = 0
    for subject in subjects:
        amount = _amount(project, key, subject)
        total += amount if subject.becomes is None else max(amount, _known(project, key, subject.becomes))
    return total


def usage(key: str, subjects: Iterable[Subject]) -> int:
    """Return what they count for under a limit together; who doesn't say how much he is given counts for nothing."""
    return sum(max(_known("", key, one) for one in (subject, subject.becomes or subject)) for subject in subjects)


def _known(project: str, key: str, subject: Subject) -> int:
    """Return how much it is given, 0 if it doesn't say: it is from before there was a limit."""
    try:
        return _amount(project, key, subject)
    except MemberError:
        return 0


def _amount(project: str, key: str, subject: Subject) -> int:
    of_disks = key == "limits.disk" or key.startswith(POOL_LIMIT)
    if subject.type in (VOLUME, IMAGES) and not of_disks:
        return 0
    if key == "limits.processes" and subject.type == "virtual-machine":
        return 0  # it has no such key, and its processes are not the host's
    if key == _INSTANCES or key in _COUNTS:
        return int(_COUNTS.get(key, subject.type) == subject.type)
    pool, size = disk_of(subject)
    if key.startswith(POOL_LIMIT) and pool != key.removeprefix(POOL_LIMIT):
        return 0
    try:
        amount = _parsed(key, (size if of_disks else subject.config.get(key)) or "0")
        if amount > 0 and of_disks and subject.type == "virtual-machine":
            amount += state_bytes(root_disk(subject.devices)[1])
    except ValueError:
        raise MemberError(f'Failed parsing "{key}" for instance "{subject.name}" in project "{project}"') from None
    if amount > 0:
        return amount * (1 + COPY_DISKS * _copies(subject)) if of_disks else amount
    if subject.type == VOLUME:  # 0 is no limit: it could have everything
        raise MemberError(f'Custom volume "{subject.name}" in project "{project}" has no "size" config set')
    missing = '"size" config set on the root device' if of_disks else f'"{key}" config,'
    raise MemberError(
        f'Instance "{subject.name}" in project "{project}" has no {missing} either directly or via a profile'
    )


def _copies(subject: Subject) -> int:
    """Return how many copies of its disk an instance asks for, on other members (docs/ha.md); those that the server wants for all are
    the administrator's."""
    return max(number_or(subject.config.get(COPIES, ""), 1), 1) if subject.config.get(MODE) in (AUTO, COPY) else 0


def _is_size(key: str) -> bool:
    return key in ("limits.memory", "limits.disk") or key.startswith(POOL_LIMIT)


def _parsed(key: str, value: str) -> int:
    """Raises ValueError for what is no fixed number: a percentage of memory, a set of CPUs."""
    return parse_size(value) if _is_size(key) else int(value)


def _printed(key: str, total: int) -> str:
    if not _is_size(key):
        return str(total)
    size = float(total)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB", "PiB"):
        if size < 1024 or unit == "PiB":
            break
        size /= 1024
    return f"{total}B" if unit == "B" else f"{size:.1f}{unit}"
