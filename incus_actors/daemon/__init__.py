"""The composition root: builds every part of one member, owns the order of start and stop.

Called by cli/daemon.py. The only package that knows all the others; must never decide anything that a service
should decide.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import resource
import tempfile
from pathlib import Path

import incus_actors
from incus_actors import lazy, logs
from incus_actors.consensus.storage.log_format import AMNESIA_NAME
from incus_actors.daemon import kept_code
from incus_actors.daemon.loading import quickly
from incus_actors.errors import ApiError, with_remedy
from incus_actors.settings import Settings

log = logging.getLogger(__name__)

DESCRIPTORS = 1 << 16  #: files and connections that one daemon may have open, if its hard limit lets it


#: Exit code: this server has just forgotten what it promised, and has to start anew to join its cluster again.
START_ANEW = 75

#: Exit code: a write or a sync of the log failed (docs/recovery.md). The next start writes the log anew; whoever restarts
#: us should.
DISK_FAILED = 74


def run(settings: Settings, *, log_level: int) -> int:
    """Run one daemon until it is told to stop; return the exit code: 0, 1 when it could not start or go on,
    DISK_FAILED or START_ANEW."""
    logs.configure(level=log_level, log_format=settings.log_format, logfile=settings.logfile)
    raise_descriptor_limit()
    with quickly():
        from incus_actors.daemon.member import MemberDaemon
    _keep_code()

    marker = settings.database_directory / AMNESIA_NAME
    known = marker.exists()
    daemon = MemberDaemon(settings)
    try:
        code = asyncio.run(daemon.main())
    except ApiError as problem:
        log.critical("the daemon ends: %s", with_remedy(problem))
        code = 1
    except Exception:
        log.exception("the daemon ends")
        code = 1
    if code and (daemon.disk_failed or disk_fails(settings.database_directory)):
        log.critical("the disk of %s has failed: what is written there is lost", settings.database_directory)
        code = DISK_FAILED
    return START_ANEW if marker.exists() and not known else code


def _keep_code() -> None:
    try:
        kept_code.keep(incus_actors)
    except OSError as problem:
        log.warning("all modules are imported now, since no copy of them can be kept: %s", problem)
        for _ in lazy.preload(("incus_actors.",)):
            pass


def raise_descriptor_limit() -> int:
    """Let this process have as many files and connections open as it may; return how many. The usual soft limit of 1024
    is for programs that use select()."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(hard, DESCRIPTORS) if hard != resource.RLIM_INFINITY else DESCRIPTORS
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        return wanted
    return soft


def disk_fails(directory: Path) -> bool:
    """Whether what is written there is lost just now. Whoever reads the state may notice it before the log does, and
    then calls it a damaged file."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(b"?")
            file.flush()
            os.fsync(file.fileno())
    except OSError as problem:
        return problem.errno in (errno.EIO, errno.EROFS)
    return False
