"""A member whose disk has failed gives its protected instances to members with a current copy (docs/ha.md 5).

Owns the look at the volumes, and the beginning of the plan "instance.abandon" (actors/instances/recovery.py); run by CopiesActor. Such a
member still holds its lease, so the leader would never take anything away from it. Must never give up an instance without a current copy.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from incus_actors import lazy
from incus_actors.actors.cluster.takeover import takeover_candidates
from incus_actors.actors.copies.sender import CopySender
from incus_actors.actors.host import Host
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.leases.takeover import rehearse
from incus_actors.drivers.storage.mounts import has_failed
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import ApiError
from incus_actors.model.features import FAILED_DISKS_ARE_LEFT
from incus_actors.state.queries import leases
from incus_actors.state.transactions import instances as transactions

with lazy.imports():
    from incus_actors.actors.instances import recovery

_log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
CONFIRM_S: Final = 1.0  #: both together are well below the age at which a copy stops being current


async def watch_pools(host: Host, system: ActorSystem, sender: CopySender) -> None:
    """For as long as the daemon lives. Idle where no instance has copies."""
    while True:
        await sender.busy.wait()
        await asyncio.sleep(LOOK_S)
        paths = {one: host.storage[volume.pool.driver].volume_path(volume) for one, volume in sender.volumes().items()}
        suspects = await on_pool(_failed, paths)
        if suspects and host.consensus().status().feature_level >= FAILED_DISKS_ARE_LEFT:
            await asyncio.sleep(CONFIRM_S)
            failed = await on_pool(_failed, suspects)
            targets = _successors(host, sender, failed)
            await asyncio.gather(*(_abandon(host, system, one, target) for one, target in targets.items()))


def _failed(paths: Mapping[int, Path]) -> dict[int, Path]:
    return {instance_id: path for instance_id, path in paths.items() if has_failed(path)}


def _successors(host: Host, sender: CopySender, failed: Mapping[int, Path]) -> dict[int, int]:
    """Return instance → who is to have it, chosen as the leader would if this member had died."""
    database = host.database()
    with database.snapshot() as snapshot:
        ownerships = leases.state(snapshot).instances
    bound = {one: ownerships[one].current for one in failed if one in ownerships}
    ages = {(one, member): age_ms / 1000 for one, member, age_ms in sender.status().exposed()}
    chosen = rehearse(bound, [host.member_id()], takeover_candidates(database, host.consensus().status()), ages)
    return {one: target for one, target in chosen.items() if target is not None}


async def _abandon(host: Host, system: ActorSystem, instance_id: int, target: int) -> None:
    plans = Plans(host, system)
    try:
        with plans.new(
            recovery.ABANDON, instance_id, {recovery.FROM: host.location(), recovery.TO: str(target)}
        ) as plan:
            await plans.begin(plan, transactions.still_here(instance_id, host.member_id()))
            await plans.run(plan)
    except ApiError as error:  # the next look finds it again
        _log.warning("instance %d is on a disk that has failed, and can't leave yet: %s", instance_id, error)
