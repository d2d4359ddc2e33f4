"""Whether files can be moved in the pools of this member.

In each file system one rename from a directory to another goes on at a time, and waits for both. Root of an instance can have one of his wait:
for a directory that is being listed into memory which doesn't come, from a file system or a limit of his own. Then nobody else moves anything.

Owns a look now and then; run by StorageActor. The loop must never wait for the file system itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from pathlib import Path
from typing import Final

from incus_actors.actors.host import Host, pool_spec
from incus_actors.drivers.networks.network_helper import release
from incus_actors.drivers.storage import mounts
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import UNREADABLE, ApiError
from incus_actors.state.queries import instances as queries

LOOK_S: Final = 5.0
HELD_S: Final = 2.0  #: nothing is moved, so this takes microseconds
#: Kinds of file systems that another machine has: while that doesn't answer, no instance is to blame
_ELSEWHERE: Final = ("nfs", "cifs", "smb", "ceph", "9p", "fuse")
_NOTHING: Final = ".incus-actors-nothing"  #: has never been there


async def follow(host: Host) -> None:
    """Look into each pool again and again."""
    await host.certain()
    while True:
        await asyncio.sleep(LOOK_S)
        try:
            pools = queries.pools(host.database(), host.member_id())
        except sqlite3.OperationalError:  # the member is just becoming another one
            continue
        for pool in pools:
            if pool.usable and pool.driver in host.storage:
                with contextlib.suppress(*UNREADABLE, ApiError):  # PoolWatch says what is wrong with it
                    await see_to(host.volume_path(VolumeSpec(pool_spec(pool), "nothing")).parent)


async def see_to(directory: Path) -> None:
    """Return when something can be moved there, by one of the threads that everybody shares: whoever keeps all of them is ended, too."""
    trying = asyncio.get_running_loop().run_in_executor(None, _try_to_move, directory)
    while not (await asyncio.wait({trying}, timeout=HELD_S))[0]:
        mount = mounts.over(directory)
        if mount is not None and mount.kind.startswith(_ELSEWHERE):
            await asyncio.wait({trying})
        else:
            await release("files")


def _try_to_move(directory: Path) -> None:
    """Move what isn't there from a directory to the one above."""
    with contextlib.suppress(OSError):
        (directory / _NOTHING).rename(directory.parent / _NOTHING)
