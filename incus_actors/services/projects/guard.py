"""Holds requests against the limits and restrictions of their project, before they change anything.

Owns what is compared with what; called by the services of instances, volumes, profiles and projects. What is limited is checked for
one moment: what these functions return goes into the transaction that makes the change, and is a conflict when others have taken what
there was. The rules are domain/project_rules.py and project_limits.py; must never hold a rule itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.domain import project_limits as limits
from incus_actors.domain import project_rules as rules
from incus_actors.domain.instance_config import DISK_SIZE, SAVED
from incus_actors.domain.instances import ProfileLayer, check_state_kept, expand_config, expand_devices, overridden
from incus_actors.domain.project_rules import Subject
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.model.config_values import parse_size
from incus_actors.model.transaction import NOTHING, Transaction, joined
from incus_actors.services.projects.subjects import (
    as_counted,
    besides,
    instances_of,
    stored,
    subject_of,
    volumes_of,
    with_held,
)
from incus_actors.state.database import atomic
from incus_actors.state.queries import devices as device_queries
from incus_actors.state.queries import disk_sizes as size_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import profiles as profile_queries
from incus_actors.state.queries import projects as project_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import limits as transactions

with lazy.imports():
    from incus_actors.actors.instances import allowed

Config = Mapping[str, str]
Devices = Mapping[str, Mapping[str, str]]


def config_of(db: Reader, project: str) -> Config:
    """Return the project's configuration, nothing for one that is gone."""
    row = project_queries.project(db, project)
    return {} if row is None else row.config


def check_may(db: Reader, project: str, what: str) -> None:
    """Raise ForbiddenError unless a project allows `what`: "backup" or "snapshot"."""
    rules.check_may(project, config_of(db, project), what)


def hidden_pools(db: Reader, project: str) -> frozenset[str]:
    """Return the pools that a project may have nothing in, so that it isn't shown them."""
    config = config_of(db, project)
    return frozenset(
        key.removeprefix(limits.POOL_LIMIT)
        for key, value in config.items()
        if key.startswith(limits.POOL_LIMIT) and value == "0"
    )


class _Project(Struct, frozen=True):
    """A project at one moment. `taken`: its counters (state/transactions/limits.py), read before all that is compared with limits."""

    id: int
    name: str
    config: Config
    taken: Mapping[str, int]
    profiles: str  #: the counter of changes of the profiles that it uses

    @property
    def matters(self) -> bool:
        """Whether it limits or restricts anything."""
        return rules.restricted(self.config) or limits.has_limits(self.config)


def _project(db: Reader, name: str) -> _Project:
    row = project_queries.project(db, name)
    if row is None or not limits.has_limits(row.config):
        return _Project(0 if row is None else row.id, name, {} if row is None else row.config, {}, "")
    owner = project_queries.owner_id(db, name, "profiles")
    taken = {**project_queries.taken(db, row.id), **(project_queries.taken(db, owner) if owner != row.id else {})}
    return _Project(row.id, name, row.config, taken, transactions.counter(owner, transactions.PROFILES))


@atomic
def resized(db: Reader, profile_id: int, layer: ProfileLayer) -> dict[int, str]:
    """Return the sizes of root disks that another version of a profile gives other ones, by instance."""
    users = set(queries.using_profile(db, profile_id))
    found = {}
    for record in queries.all_of(db, projects={project for project, _ in users}) if users else ():
        if (record.project, record.name) in users:
            before, after = rules.disk_of(subject_of(record))[1], rules.disk_of(_with_layer(record, layer))[1]
            if before != after:
                found[record.id] = largest_disk(db, record)
    return found


def largest_disk(db: Reader, record: InstanceRecord) -> str:
    """Return the size that the root disk of an instance has at most, "0" for none. A note of a smaller one may be out of date: a rebuild or a
    restore gives it the size that is configured."""
    size = rules.disk_of(subject_of(record))[1] or "0"
    noted = queries.volatile(db, record.id).get(DISK_SIZE, size)
    return "0" if "0" in (size, noted) else limits.larger("limits.disk", size, noted)


@atomic
def counted(db: Reader, project: project_queries.ProjectRow) -> list[Subject]:
    """Return all that a project has as its limits count it."""
    return as_counted(db, [*instances_of(db, project.name).values(), *stored(db, project.id)])


@atomic
def disk_left(db: Reader, project: str) -> int | None:
    """Return how many bytes of its `limits.disk` a project doesn't use, None if it has no such limit."""
    row = project_queries.project(db, project)
    if row is None or (limit := limits.disk_limit(row.config)) is None:
        return None
    return max(limit - limits.usage("limits.disk", counted(db, row)), 0)


# -- what there may be together ---------------------------------------------------------------------------------------


def _take(
    db: Reader, project: _Project, new: Sequence[Subject], old: Sequence[Subject], rest: Iterable[Subject]
) -> Transaction:
    """Return what the transaction must have with it that makes `new` of `old` beside the `rest`. Raises MemberError if that is too
    much."""
    after, before, others = (as_counted(db, subjects) for subjects in (new, old, rest))
    limits.check_aggregates(project.name, project.config, [*after, *others])
    found = limits.growth(project.name, project.config, after, before, others)
    return transactions.take(project.id, found, project.taken)


def _take_for_instances(
    db: Reader, project: _Project, new: Sequence[Subject], old: Sequence[str], instances: Mapping[str, Subject]
) -> Transaction:
    """Do the same for instances, `old` by name; a profile of theirs that changes at the same time is a conflict."""
    if not limits.has_limits(project.config):
        return NOTHING
    rest = [one for name, one in instances.items() if name not in old]
    rest += stored(db, project.id)
    before = [instances[name] for name in old if name in instances]
    return joined(
        _take(db, project, with_held(db, project.name, new), before, rest),
        transactions.changed(transactions.counter(project.id, transactions.INSTANCES)),
        transactions.unchanged(project.profiles, project.taken),
    )


def check_size(db: Reader, project: str, kind: str, name: str, config: Config) -> None:
    """Raise MemberError if something of a restricted project, of whatever `kind`, would have so much that others wait for it."""
    if rules.restricted(config_of(db, project)):
        rules.check_size(project, Subject(name, kind, {}, {}), rules.config_bytes(config))


def check_layers(db: Reader, project: str, profiles: Sequence[ProfileLayer]) -> None:
    """Raise BadRequestError if the profiles of a tenant's instance replace too much of each other: no other limit counts that, and it
    is read at each look at the instance."""
    if len(profiles) > 1 and rules.restricted(config_of(db, project)) and overridden(profiles) > rules.OVERRIDDEN_MAX:
        raise BadRequestError(
            f"The profiles of an instance replace more than {rules.OVERRIDDEN_MAX} keys and options of each other",
            remedy="leave out what has no effect",
        )


def check_snapshots(db: Reader, project: str, snapshots: Iterable[tuple[str, Iterable[Config]]]) -> None:
    """Raise MemberError if a snapshot that comes to a restricted project with its volume, or instance, has so much. Each is given as its name
    and all that is configured of it: archives and other servers may say anything."""
    if rules.restricted(config_of(db, project)):
        for name, configs in snapshots:
            rules.check_size(project, Subject(name, "snapshot", {}, {}), sum(map(rules.config_bytes, configs)))


@atomic
def check_volume(
    db: Reader, project: str, new: Subject, *, changed: int | None = None, instead_of: int | None = None
) -> Transaction:
    """Return what must be in the transaction that makes a new volume (`instead_of` another, by id), or `new` of the volume `changed`.
    Raises MemberError unless the project that owns it has room for it."""
    its = _project(db, project)
    if not limits.has_limits(its.config):
        return NOTHING
    volumes, instances = volumes_of(db, its.id), instances_of(db, project)
    old = [volumes.pop(one) for one in (changed, instead_of) if one in volumes]
    try:
        return _take(db, its, [new], old, [*instances.values(), *volumes.values(), *besides(db, its.id)])
    except MemberError as error:
        what = "creation" if changed is None else "update"
        raise MemberError(f"Failed checking if volume {what} allowed: {error}") from None


@atomic
def check_image(db: Reader, project: str, size_bytes: int, instead_of: int = 0) -> Transaction:
    """Return what must be in the transaction that makes a new image for a project (`instead_of` another, by id). Raises MemberError
    unless the project that owns it has room for it."""
    owner = project_queries.owner_of(db, project, "images")
    if owner is None or not owner.config.get("limits.disk"):
        return NOTHING
    its = replace(_project(db, owner.name), config={"limits.disk": owner.config["limits.disk"]})
    rest = [*instances_of(db, its.name).values(), *stored(db, its.id, instead_of)]
    try:
        return _take(db, its, [rules.images_subject(size_bytes)], [], rest)
    except MemberError as error:
        raise MemberError(f"Failed checking if image creation allowed: {error}") from None


@atomic
def check_creation(db: Reader, project: str, new: Subject, given: Config) -> Transaction:
    """Return what must be in the transaction that makes `new`. Raises MemberError (500 with Incus' texts) unless the project has room
    for it and allows what it is.

    `given`: the keys of the request itself.
    """
    its = _project(db, project)
    if not its.matters:
        return NOTHING
    present = instances_of(db, project) if limits.has_limits(its.config) else {}
    present.pop(new.name, None)
    limits.check_room(project, its.config, present.values(), new.type)
    rules.check_given(project, its.config, new, given)
    try:
        allowed.check_subject(project, its.config, new)
        return joined(_take_devices(db, its, [new]), _take_for_instances(db, its, [new], [], present))
    except MemberError as error:
        raise MemberError(f"Failed checking if instance creation allowed: {error}") from None


def _take_devices(db: Reader, project: _Project, new: Sequence[Subject]) -> Transaction:
    """Return what must be in the transaction that makes instances these. Raises MemberError if the project's would have so many devices
    that others wait while they are looked through: a profile gives its own to each."""
    wanted = sum(max(len(one.devices) - device_queries.USUAL, 0) for one in new)
    most = device_queries.further_max(db, project.id) if wanted else None
    if most is None:
        return NOTHING
    there, names = device_queries.further(db, project.id), {one.name for one in new}
    left = most - wanted - sum(count for name, count in there.items() if name not in names)
    if left < 0:
        raise MemberError(
            f'The instances of project "{project.name}" would have too many devices: {most} may be together, besides'
            f' {device_queries.USUAL} of each. An administrator can allow more by a larger "user.actors.database"'
        )
    return transactions.devices_at_most(project.id, sum(there.values()) + left)


@atomic
def check_updates(db: Reader, name: str, changes: Sequence[tuple[InstanceRecord, Config, Devices]]) -> Transaction:
    """Return what must be in the transaction that changes all these instances (expanded) together. Raises MemberError unless the
    project has room for that."""
    if len(changes) < 2:
        return NOTHING  # each alone was checked by check_update
    project = _project(db, name)
    changed = [Subject(record.name, record.type, config, devices) for record, config, devices in changes]
    return _check_changed(db, "instance", project, changed)


@atomic
def check_update(db: Reader, record: InstanceRecord, config: Config, devices: Devices) -> Transaction:
    """Return what must be in the transaction that makes an instance this (expanded). Raises MemberError unless the project allows it."""
    project = _project(db, record.project)
    changed = Subject(record.name, record.type, config, devices)
    given = {key: value for key, value in config.items() if record.config.get(key) != value}
    try:
        rules.check_given(record.project, project.config, changed, given)  # what is volatile is the daemon's to write
    except MemberError as error:
        raise MemberError(f"Failed checking if instance update allowed: {error}") from None
    return _check_changed(db, "instance", project, [changed])


@atomic
def root_kept(db: Reader, project: str, *, profile: bool = False) -> Transaction:
    """Return what must be in the transaction that gives an instance, or a `profile`, other devices: root disks were checked for this moment."""
    owner = project_queries.owner_id(db, project, "profiles")
    key = transactions.PROFILE_ROOTS if profile else transactions.INSTANCE_ROOTS
    return transactions.roots(owner, key, project_queries.taken(db, owner))


@atomic
def check_moved_disk(db: Reader, record: InstanceRecord, project: str, new: Subject) -> None:
    """Raise BadRequestError if an instance would count for less than its root disk is, in the `project` and pool that it moves to: that
    arrives as large as it is."""
    (pool, size), (old_pool, had) = rules.disk_of(new), rules.disk_of(subject_of(record))
    if (project, pool, size) == (record.project, old_pool, had) or not size:
        return
    had = largest_disk(db, record)
    if limits.disk_limit(config_of(db, project), pool) is not None and not 0 < parse_size(had) <= parse_size(size):
        raise BadRequestError(
            f'A move doesn\'t make the root disk smaller, and project "{project}" limits its disks',
            remedy=f'give it a "size" of {size} first',
        )


@atomic
def check_profile(db: Reader, owner: str, profile_id: int, layer: ProfileLayer) -> Transaction:
    """Return what must be in the transaction that makes a profile this. Raises MemberError unless every project allows its instances
    what that makes of them, BadRequestError if one would lose room for its saved state."""
    users: dict[str, set[str]] = {owner: set()}
    for name, instance in queries.using_profile(db, profile_id):
        users.setdefault(name, set()).add(instance)
    parts = []
    for name, names in sorted(users.items()):
        for saved in sorted(names & size_queries.left(db, name, SAVED).keys()):
            if (record := queries.find(db, name, saved)) is not None:
                check_state_kept(saved, record.expanded_devices, _with_layer(record, layer).devices)
        project = _project(db, name)
        if project.matters:
            records = [one for one in queries.all_of(db, projects=[name]) if one.name in names] if names else []
            for layers in {record.profiles: record.layers for record in records}.values():
                check_layers(db, name, [layer if one.name == layer.name else one for one in layers])
            changed = [_with_layer(record, layer) for record in records]
            parts.append(_check_changed(db, "profile", project, changed))
            _check_sizes(db, project, profile_id, layer, changed)
        if limits.has_limits(project.config):
            instances = transactions.counter(project.id, transactions.INSTANCES)
            parts.append(transactions.unchanged(instances, project.taken))
    owner_id = project_queries.owner_id(db, owner, "profiles")
    return joined(transactions.changed(transactions.counter(owner_id, transactions.PROFILES)), *parts)


def _check_changed(db: Reader, what: str, project: _Project, changed: Sequence[Subject]) -> Transaction:
    try:
        devices = _take_devices(db, project, changed)
        for subject in changed:
            allowed.check_subject(project.name, project.config, subject)
        if not changed or not limits.has_limits(project.config):
            return devices
        names, present = [subject.name for subject in changed], instances_of(db, project.name)
        room = _take_for_instances(db, project, changed, names, present)
        # Disks follow a profile afterwards, if they can: what they have not given back yet pays for no copies, and no "size.state"
        before = [present[name] for name in names if name in present]
        had = {one.name: rules.disk_of(one)[1] for one in before}
        sizes = had if what == "profile" else size_queries.left(db, project.name)
        meanwhile = [limits.with_disk(one, sizes.get(one.name) or "0") for one in changed]
        if meanwhile != list(changed) and limits.growth(project.name, project.config, meanwhile, before, ()):
            room = _take_for_instances(db, project, meanwhile, names, present)
        return joined(devices, room)
    except MemberError as error:
        raise MemberError(f"Failed checking if {what} update allowed: {error}") from None


def check_profile_itself(db: Reader, project: str, layer: ProfileLayer, *, creating: bool = False) -> None:
    """Raise MemberError if a restricted project forbids what is in a profile of its own."""
    config, subject = config_of(db, project), Subject(layer.name, "profile", layer.config, layer.devices)
    try:
        rules.check_given(project, config, subject, layer.config)
        allowed.check_subject(project, config, subject)
    except MemberError as error:
        raise MemberError(
            f"Failed checking if profile {'creation' if creating else 'update'} allowed: {error}"
        ) from None


def _with_layer(record: InstanceRecord, layer: ProfileLayer) -> Subject:
    """Return what an instance becomes with another version of one of its profiles, without what is its own business: however many
    there are, each is a short look."""
    known = replace(layer, config=queries.without_own_business(layer.config))
    applied = [known if one.name == layer.name else one for one in record.layers]
    return Subject(
        record.name, record.type, expand_config(applied, record.config), expand_devices(applied, record.devices)
    )


def _check_sizes(
    db: Reader, project: _Project, profile_id: int, layer: ProfileLayer, changed: Sequence[Subject]
) -> None:
    """Raise MemberError if one of these instances would have too much with the new profile."""
    if not changed or not rules.restricted(project.config):
        return
    sizes, new = queries.sizes(db, project.name, profile_id, rules.KEY_BYTES), rules.config_bytes(layer.config)
    try:
        for subject in changed:
            rules.check_size(project.name, subject, sizes.get(subject.name, 0) + new)
    except MemberError as error:
        raise MemberError(f"Failed checking if profile update allowed: {error}") from None


@atomic
def check_project(db: Reader, name: str, old: Config, new: Config) -> None:
    """Raise MemberError if what is in the project does not fit its new configuration."""
    if not (rules.restricted(new) or limits.has_limits(new)):
        return
    row, present = project_queries.project(db, name), list(instances_of(db, name).values())
    others = [] if row is None else stored(db, row.id)
    limits.check_new_limits(name, old, new, [*present, *others])
    keys = sorted(
        key for key in old.keys() | new.keys() if key.startswith("restricted") and old.get(key) != new.get(key)
    )
    if new.get("limits.memory") and not old.get("limits.memory"):  # it has a rule of its own
        keys.append("limits.memory")
    if not keys:
        return
    whole = queries.by_ids(db, [] if row is None else project_queries.with_kernel_limits(db, row.id))
    for subject in [*present, *map(subject_of, whole.values()), *_profiles(db, name)]:
        try:
            allowed.check_subject(name, new, subject)
        except MemberError as error:
            raise MemberError(f'Conflict detected when changing "{keys[0]}" in project "{name}": {error}') from None


def _profiles(db: Reader, project: str) -> list[Subject]:
    """Return the profiles of a project's own."""
    row = project_queries.project(db, project)
    found = [] if row is None else profile_queries.profiles(db, row.id)
    return [Subject(profile.name, "profile", profile.config, profile.devices) for profile in found]
