"""What a project has, as its limits count it.

Owns how rows become the subjects of domain/project_limits.py; called by guard.py. Must never refuse anything.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.domain import project_limits as limits
from incus_actors.domain import project_rules as rules
from incus_actors.domain.instance_config import HELD
from incus_actors.domain.instances import expand_config, expand_devices
from incus_actors.domain.leases.leases import MODE
from incus_actors.domain.project_rules import Subject
from incus_actors.state.queries import disk_sizes as size_queries
from incus_actors.state.queries import images as image_queries
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries import storage as storage_queries
from incus_actors.state.queries import volumes as volume_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.reader import Reader

with lazy.imports():
    from incus_actors.actors.instances import snapshot_plans


def subject_of(record: InstanceRecord) -> Subject:
    """Return an instance as it is configured, with its profiles."""
    return Subject(record.name, record.type, record.expanded_config, record.expanded_devices)


def instances_of(db: Reader, project: str) -> dict[str, Subject]:
    """Return the instances of a project; those that go back to a snapshot know what they become."""
    records = queries.all_of(db, projects=[project])
    returning = {one.subject_id: one.details for one in plan_queries.plans(db) if one.kind == snapshot_plans.RESTORE}
    found = {record.name: subject_of(record) for record in records}
    for name, size in size_queries.left(db, project).items():
        if name in found:
            found[name] = limits.with_disk(found[name], size)
    for record in records:
        snapshots = snapshot_queries.snapshots(db, [record.id]) if record.id in returning else {}
        for row in snapshots.get(record.id, []):
            if row.name == returning[record.id].get(snapshot_plans.NAME):
                config, devices = expand_config(record.layers, row.config), expand_devices(record.layers, row.devices)
                size = returning[record.id].get(snapshot_plans.SIZE, "0")
                becomes = limits.with_disk(Subject(record.name, record.type, config, devices), size)
                found[record.name] = replace(found[record.name], becomes=becomes)
    return {one.name: one for one in with_held(db, project, found.values())}


def with_held(db: Reader, project: str, instances: Iterable[Subject]) -> list[Subject]:
    """Return them with the memory and processors that they can still use: a limit that is lowered is not always obeyed."""
    found = {one.name: one for one in instances}
    for key, hidden in HELD.items():
        for name, held in size_queries.left(db, project, hidden).items():
            one = found.get(name)
            if one is not None and key in one.config and limits.larger(key, one.config[key], held) != one.config[key]:
                found[name] = replace(one, config={**one.config, key: held})
    return list(found.values())


def volumes_of(db: Reader, project_id: int) -> dict[int, Subject]:
    """Return the custom volumes that belong to a project itself, by id."""
    found = volume_queries.volumes(db, project_ids=[project_id], type_="custom", whole=False)
    return {row.id: rules.volume_subject(row.name, row.pool, row.config.get("size", "")) for row in found}


def besides(db: Reader, project_id: int, without: int = 0) -> list[Subject]:
    """Return the images that belong to a project itself, all as one, and the remains of its deleted volumes."""
    size = image_queries.bytes_of(db, project_id, without=without)
    remains = [limits.remains_subject(*in_pool) for in_pool in size_queries.remaining(db, project_id).items()]
    return [rules.images_subject(size), *remains] if size else remains


def stored(db: Reader, project_id: int, without_image: int = 0) -> list[Subject]:
    """Return what takes space in a project besides its instances."""
    return [*volumes_of(db, project_id).values(), *besides(db, project_id, without_image)]


def as_counted(db: Reader, subjects: Iterable[Subject]) -> list[Subject]:
    """Return them without the copies that a shared pool doesn't need."""
    shared = storage_queries.shared_pools(db)
    return [_without_copies(one) if rules.disk_of(one)[0] in shared else one for one in subjects]


def _without_copies(subject: Subject) -> Subject:
    """Return an instance whose disk all members share: it needs no copies, whatever it asks for."""
    return replace(subject, config={key: value for key, value in subject.config.items() if key != MODE})
