"""Faults of servers on which instances run: they lose power with everything on them, their guard dies or hangs, their pool runs
full, they are evacuated.

Owns these classes; schedule.py chooses among them where a run has instances. Must never leave a member without a guard for longer than a
service manager would.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from math import inf
from pathlib import Path
from typing import ClassVar

from incus_actors.testing.lab import debris
from incus_actors.testing.lab.client import RequestFailedError
from incus_actors.testing.lab.cluster import wait_for
from incus_actors.testing.lab.counting import POOL, now_s, power_cut
from incus_actors.testing.lab.disks import Fillable
from incus_actors.testing.lab.faults.nemesis import Stage
from incus_actors.testing.lab.processes import LabMember
from incus_actors.testing.lab.recorder import Gap

RESTART_S = 0.5  #: a service manager's pause (packaging/)
FREEZES_S = 0.3  #: a guard that has just begun has frozen everything
GUARD_S = 60.0


def guard_of(member: LabMember) -> int | None:
    """Return the process that guards a member's instances."""
    for pid in debris.processes_of(member.directory):
        with contextlib.suppress(OSError):
            if any(word.endswith(debris.GUARD) for word in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")):
                return pid
    return None


def guarded(member: LabMember) -> bool:
    """Return whether a member has instances that could be frozen."""
    groups = [group for one in debris.digests_of(member.directory) for group in debris.groups_of(one)]
    return any(child.name.startswith("g-") for group in groups for child in group.iterdir())


class PowerCut:
    """A server is off at once, with all that runs on it: one, or the leader and others, at times a majority."""

    lasts_s: ClassVar = (0.5, 12.0)

    def begin(self, stage: Stage) -> str:
        """See Fault."""
        self.off = [stage.victim()]
        if stage.rng.random() < 0.4:
            leader = stage.cluster.leader() or stage.rng.choice(stage.members)
            others = [member for member in stage.members if member is not leader]
            self.off = [leader, *stage.rng.sample(others, stage.rng.randint(1, len(stage.members) // 2))]
        for member in self.off:
            power_cut(member)
        return f"{', '.join(m.name for m in self.off)} without power"

    def end(self, stage: Stage) -> None:
        """See Fault."""
        for member in self.off:
            member.start()


class KillGuard:
    """SIGKILL of a member's guard while its daemon lives, at times again and again."""

    lasts_s: ClassVar = (0.0, 2.0)

    def begin(self, stage: Stage) -> str:
        """See Fault."""
        member = stage.victim()
        killed = 0
        for _ in range(stage.rng.randint(1, 4)):
            pid = guard_of(member)
            if pid is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                    killed += 1
            time.sleep(stage.rng.random() * 0.5)
        return f"the guard of {member.name} is killed {killed} times"

    def end(self, stage: Stage) -> None:
        """See Fault."""


class PauseGuard:
    """SIGSTOP of a member's guard: the daemon has to notice it, to freeze by itself, and to have another."""

    lasts_s: ClassVar = (1.0, 6.0)

    def begin(self, stage: Stage) -> str:
        """See Fault."""
        member = stage.victim()
        self.pid = guard_of(member)
        if self.pid is None:
            return f"{member.name} has no guard"
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGSTOP)
        return f"the guard of {member.name} hangs"

    def end(self, stage: Stage) -> None:
        """See Fault."""
        if self.pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGCONT)


class KillGuardAndDaemon:
    """SIGKILL of both at once. Nobody can freeze anything until the service manager has started the daemon, which must have a guard first."""

    lasts_s: ClassVar = (RESTART_S, RESTART_S)

    def begin(self, stage: Stage) -> str:
        """See Fault."""
        self.member = stage.victim()
        self.gap = Gap(self.member.name, now_s(), inf)
        stage.gaps.append(self.gap)
        pid = guard_of(self.member)
        self.member.signal(signal.SIGKILL)  # first: it would have another guard
        if pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.member.kill()
        return f"kill {self.member.name} and its guard"

    def end(self, stage: Stage) -> None:
        """See Fault."""
        self.member.start()
        if guarded(self.member):
            wait_for(lambda: guard_of(self.member), f"{self.member.name} has a guard again", timeout_s=GUARD_S)
        stage.gaps[stage.gaps.index(self.gap)] = self.gap._replace(end_s=now_s() + FREEZES_S)


class FullPool:
    """What the instances of a member write to runs full."""

    lasts_s: ClassVar = (1.0, 8.0)

    def begin(self, stage: Stage) -> str:
        """See Fault."""
        member = stage.victim()
        self.pool = Fillable(member.directory / "storage-pools" / POOL)
        self.pool.fill()
        return f"the pool of {member.name} is full"

    def end(self, stage: Stage) -> None:
        """See Fault."""
        self.pool.free()


class Evacuate:
    """A member is evacuated, and restored, maybe before it is empty."""

    lasts_s: ClassVar = (0.5, 8.0)
    WORK_S: ClassVar = 120.0

    def begin(self, stage: Stage) -> str:
        """See Fault."""
        stage.cluster.wait_until_healthy(60)
        self.member = stage.victim()
        self._change(stage, "evacuate")
        return f"evacuate {self.member.name}"

    def end(self, stage: Stage) -> None:
        """See Fault."""
        wait_for(
            lambda: self._change(stage, "restore"), f"{self.member.name} is restored", timeout_s=self.WORK_S, every_s=1
        )

    def _change(self, stage: Stage, action: str) -> bool:
        """Ask for it through any member, and wait for its end if it is a restore. Raises RequestFailedError, OSError."""
        path, client = f"/1.0/cluster/members/{self.member.name}", stage.rng.choice(stage.members).client
        try:
            (client.run if action == "restore" else client.request)("POST", f"{path}/state", {"action": action})
        except RequestFailedError:
            if action == "restore" and client.get(path)["status"] == "Online":
                return True
            raise
        return True
