"""Containers that count, and servers that lose power: how long an instance was away, what it lost, and whether it ever ran twice.

Owns the counter and how it is read. Used by `incus-actors bench ha` and the acceptance tests; every member of a lab has the same clock, so
moments can be compared. Must never be run on anything but a lab.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from incus_actors.testing.lab import debris
from incus_actors.testing.lab.cluster import wait_for
from incus_actors.testing.lab.processes import LabMember

POOL: Final = "near"
#: As /etc/rc: each life of the instance has a name of its own, and notes on its disk until when it has lived.
RC: Final = """#!/bin/sh
life=$(cat /proc/sys/kernel/random/uuid)
(n=0; while :; do n=$((n+1)); echo "$life $n $(cut -d' ' -f1 /proc/uptime)" >> /counted; usleep 20000; done) &
"""


class Rebirth(NamedTuple):
    """Where an instance counts again, since when, and all that is there of its lives."""

    member: LabMember
    first_s: float
    lives: dict[str, list[float]]


def now_s() -> float:
    """Return what the clock says that the containers look at."""
    return float(Path("/proc/uptime").read_text().split()[0])


def counted(file: Path) -> dict[str, list[float]]:
    """Return life → the moments at which it counted, in order."""
    found: dict[str, list[float]] = {}
    for line in file.read_text().splitlines():
        match line.split():
            case [life, _, moment] if "." in moment:
                found.setdefault(life, []).append(float(moment))
    return found


def lives(member: LabMember, name: str) -> dict[str, list[float]]:
    """Return what an instance counted on a member's disk, with what was kept there of earlier lives."""
    found: dict[str, list[float]] = {}
    pool = member.directory / "storage-pools" / POOL
    for place in (*pool.glob(f"containers/{name}"), *pool.glob(f"custom/default_{name}.lost-*")):
        with contextlib.suppress(FileNotFoundError):  # it has not begun, or is being put aside
            for life, moments in counted(place / "rootfs/counted").items():
                found[life] = max(found.get(life, []), moments, key=len)
    return found


def counts_since(member: LabMember, name: str, moment_s: float) -> bool:
    """Return whether an instance has counted on a member's disk after a moment. Reads only the end of its file: who looks often must not
    take the time that he measures."""
    file = member.directory / "storage-pools" / POOL / "containers" / name / "rootfs/counted"
    try:
        with file.open("rb") as counting:
            counting.seek(max(0, file.stat().st_size - 200))
            lines = counting.read().splitlines()
    except FileNotFoundError:
        return False
    whole = [line.split() for line in lines if line.count(b" ") == 2 and b"." in line.rpartition(b" ")[2]]
    return any(len(fields) == 3 and float(fields[2]) > moment_s for fields in whole[1:])


def begun_again(members: Sequence[LabMember], name: str, died_s: float) -> Rebirth | None:
    """Return the first life of an instance after a moment, None while there is none on any of these members."""
    for member in members:
        if not counts_since(member, name, died_s):
            continue
        found = lives(member, name)
        new = [moments[0] for moments in found.values() if moments[0] > died_s]
        if new:
            return Rebirth(member, min(new), found)
    return None


def copied(member: LabMember, life: str) -> bool:
    """Return whether a copy on a member has something of a life."""
    files = (member.directory / "storage-pools" / POOL / "replicas").glob("*/rootfs/counted")
    return any(life in counted(file) for file in files)


def power_cut(member: LabMember) -> float:
    """Kill the daemon, its guard, and every process of its instances at the same moment, and return that.

    The daemon goes first: if it saw an instance end it would write down that this has stopped, and nobody would start it elsewhere.
    """
    digests = debris.digests_of(member.directory)
    pids = [pid for pid in debris.processes_of(member.directory) if pid != os.getpid()]
    pids += [pid for digest in digests for pid in debris.inside_groups(digest)]
    died_s = now_s()
    member.signal(signal.SIGKILL)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for digest in digests:
        debris.thaw(digest)  # who was frozen dies now, without doing anything more
    member.kill()
    return died_s


def end_zpools(members: Sequence[LabMember], prefix: str) -> None:
    """Cut the power of these members, and destroy their zpools, called prefix and member: those outlive a lab. Raises TimeoutError."""

    def is_gone(name: str) -> bool:
        done = subprocess.run(["zpool", "destroy", "-f", name], capture_output=True, check=False)
        return done.returncode == 0 or b"no such pool" in done.stderr

    for member in members:
        power_cut(member)
    for member in members:
        wait_for(partial(is_gone, f"{prefix}{member.name}"), f"the end of the zpool of {member.name}", every_s=0.5)
