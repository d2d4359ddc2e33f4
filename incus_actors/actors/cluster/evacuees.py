"""Instances as the planners of evacuations see them (domain/evacuation.py).

Owns what is read of the rows for that; used by evacuation_plans.py and the service. Must never change anything.
"""

from __future__ import annotations

from incus_actors.actors.host import Host
from incus_actors.actors.instances.copies import without_volumes
from incus_actors.domain.evacuation import (
    Evacuee,
    host_bridges,
    tie,
)
from incus_actors.domain.instance_config import is_true, priority
from incus_actors.domain.members import MemberState
from incus_actors.domain.project_rules import allowed_groups, restricted
from incus_actors.state.queries import cluster, leases, projects
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.attached import AttachedVolumes
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.storage import shared_pools


def evacuee(
    host: Host, record: InstanceRecord, order: str = "boot.stop.priority", volumes: AttachedVolumes | None = None
) -> Evacuee:
    """Return an instance as planners see it; `order`: the key that says when its turn is; `volumes`: for whoever asks for many."""
    config, database = record.expanded_config, host.database()
    project = projects.project(database, record.project)
    rules = {} if project is None else project.config
    root = queries.root_pool(database, record.node_id, record.project, record.name)
    attached, copies = (volumes or AttachedVolumes(database)).of(record), leases.followers(database, record.id)
    shared = root in shared_pools(database)
    there = any(cluster.member_state(database, member) == MemberState.CREATED for member in copies)
    goes_along = bool(attached.volumes) and not attached.hindrance and (shared or there)
    return Evacuee(
        instance_id=record.id,
        name=record.name,
        project=record.project,
        running=ran(record),
        mode=config.get("cluster.evacuate") or "auto",
        architecture=record.architecture,
        instance_type=record.type,
        priority=priority(config, order),
        ties=tie(
            without_volumes(record.expanded_devices) if goes_along else record.expanded_devices,
            bridges_there=there and not shared,
        ),
        stateful=is_true(config.get("migration.stateful")),
        pools=frozenset({root} if root else ()),
        groups=frozenset(filter(None, config.get("volatile.cluster.group", "").split(","))),
        allowed=allowed_groups(rules),
        restricted=restricted(rules),
        copies=copies,
        only_there=not shared and (goes_along or (there and bool(host_bridges(record.expanded_devices)))),
    )


def ran(record: InstanceRecord) -> bool:
    """Whether it runs, or did until its member was evacuated."""
    return record.config.get("volatile.last_state.power") == "RUNNING"
