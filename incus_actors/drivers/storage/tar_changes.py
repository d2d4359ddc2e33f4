"""What has changed in a tree since it was last sent, while programs write to it.

Owns what of tar's notes counts, and from when. Used for instances that move; must never leave out a write that came while a tree was read.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Final

from incus_actors.drivers import commands
from incus_actors.drivers.child import helper_argv
from incus_actors.drivers.helpers.storage.changes_helper import vanished
from incus_actors.drivers.storage import trees
from incus_actors.drivers.storage.path_storage import tar_of
from incus_actors.drivers.storage.pool_threads import on_pool

#: tar's exit code; it is 2 for what goes while the tree is looked through, as for a disk that fails
_CHANGED: Final = 1


async def changes_of(path: Path, notes: Path, *, still: bool) -> AsyncGenerator[bytes, None]:
    """Yield a tar of what has changed in a directory since the one before with these `notes` (a directory). `still`: nobody writes there
    any more. Raises DriverError.

    Who has a file in memory changes its time only with the first write to a page that is on the disk. So all is written there first, and
    the next time counts from before that.
    """
    began = int(time.time()) - 1  # the kernel's time of files is a few milliseconds late
    files, unread = notes / "files", set[str]()
    if not still:
        await trees.sync(path)
    try:
        async with contextlib.aclosing(tar_of(path, notes=notes)) as chunks:
            async for chunk in chunks:
                yield chunk
    except commands.CommandError as error:
        lines = error.stderr.encode().splitlines()[: None if error.is_whole else -1]
        gone, others = vanished(lines)
        if error.code != _CHANGED and (still or not lines or others):
            raise
        if not error.is_whole or gone is None:  # who knows what was not read: all comes again
            await on_pool(files.unlink, missing_ok=True)
            return
        unread = set(map(os.fsdecode, gone))
    if not still:
        await on_pool(_count_from, files, began)
        await commands.run(*helper_argv("storage/notes_helper", str(files), *unread), timeout_s=trees.SYNC_S)


def _count_from(notes: Path, began: int) -> None:
    """Its first line names the program, then come seconds and nanoseconds, each with a zero byte behind it."""
    with notes.open("r+b") as file:
        file.readline()
        file.write(b"%010d" % began)
