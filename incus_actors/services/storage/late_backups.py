"""Backups whose instance or volume was taken over while this member was away: they follow it now (docs/ha.md 6).

Owns their way there. Begun by schedule.py, which looks every minute; must never remove a file that the volume's member may lack.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from itertools import chain, repeat
from typing import Final

from incus_actors.actors.host import Host
from incus_actors.actors.instances.arrivals import ARRIVALS_PATH
from incus_actors.actors.instances.kept_backups import TakeBackups, leaving, offered
from incus_actors.actors.instances.moves import MOVE, WORK_S
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.drivers.storage import backup_files
from incus_actors.errors import ApiError
from incus_actors.state.queries import plans
from incus_actors.state.queries import volumes as queries

_log = logging.getLogger(__name__)

AGAIN_S: Final = (1.0, 5.0, 30.0, 300.0)


async def hand_over(host: Host, system: ActorSystem, volume_ids: list[int]) -> None:
    """Return when the backups of all these volumes are where they belong, however long that takes."""
    for pause_s in chain(AGAIN_S, repeat(AGAIN_S[-1])):
        volume_ids = [one for one in volume_ids if not await _handed_over(host, system, one)]
        if not volume_ids:
            return
        await asyncio.sleep(pause_s)


async def _handed_over(host: Host, system: ActorSystem, volume_id: int) -> bool:
    before = queries.by_id(host.database(), volume_id)
    to = None if before is None else before.node_id
    if to == host.member_id():
        return True  # it has come home
    try:
        with offered(host, None if to is None else leaving(host, volume_id, lambda _size: None)) as departure:
            if departure:
                wish = TakeBackups(host.member_id(), departure, volume_id, late=True)
                await system.ref(ARRIVALS_PATH, to).ask(wish, deadline_s=WORK_S)
        await host.certain()
        now = queries.by_id(host.database(), volume_id)
        # A move that began before they came leaves them there; one to this member brings them to this very place
        if (now and now.node_id) != to or any(plan.kind == MOVE for plan in plans.plans(host.database())):
            return False
        if (kept := backup_files.kept_at(host.directory, volume_id)).is_dir():
            shutil.rmtree(kept)  # at once, before another move begins
    except (ApiError, OSError) as error:
        _log.warning("the backups of volume %d can't follow it yet: %s", volume_id, error)
        return False
    return True
