"""Instances that a cluster has been told to have while it is struck: each must be in one place afterwards, and run if it should.

Owns their image, pool and profile, and the client that makes, moves, stops and removes some of them all the time and notes what it was told.
Used by chaos.py. Must never call something certain that was not acknowledged.
"""

from __future__ import annotations

import os
import random
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from incus_actors.testing.images.tiny_image import TinyImage
from incus_actors.testing.lab.benchmarks.everyday import client
from incus_actors.testing.lab.client import RequestFailedError
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.counting import POOL, now_s
from incus_actors.testing.lab.faults.nemesis import Stage
from incus_actors.testing.lab.processes import LabMember
from incus_actors.testing.lab.recorder import MOUNTPOINT, RC, Gap, Life, Recorder, verdict
from incus_actors.testing.lab.registers import Registers

POOL_MIB: Final = 256
IMAGE: Final = "counting"
EXTRA: Final = 2  #: so many beside those that always run come and go
PROTECTED_S: Final = 120.0
WHOLE_S: Final = 120.0
_INSTANCES: Final = "/1.0/instances"


class Told(Struct):
    """What a client was told of an instance; None: it can't know."""

    there: bool | None = None
    runs: bool | None = None


def volume(member: LabMember, name: str) -> Path:
    """Return where an instance's files are if it is on a member."""
    return member.directory / "storage-pools" / POOL / "containers" / name


class Placements:
    """`count` instances that always run, protected, and some that come and go."""

    def __init__(self, cluster: LabCluster, count: int, gaps: list[Gap]) -> None:
        assert cluster.directory is not None
        self.cluster = cluster
        self.told: dict[str, Told] = {f"c{number}": Told(True, True) for number in range(1, count + 1)}
        self._heard = cluster.directory / "recorder"
        self.recorder = Recorder(self._heard, self._member_of, gaps)
        self._gaps = gaps
        self.lives: list[Life] = []
        self.done: dict[str, int] = {}  #: what was acknowledged, and how often
        self.failures: dict[str, int] = {}
        self._tenant: Tenant

    def _member_of(self, instance: str, life: str) -> str:
        for member in self.cluster.members:
            file = volume(member, instance) / "rootfs/life"
            if file.exists() and file.read_text().strip() == life:
                return member.name
        return ""

    def prepare(self) -> None:
        """Have all that always run, each with a copy elsewhere."""
        self._heard.mkdir()
        self._heard.chmod(0o777)  # for the mapped roots of containers
        first = self.cluster.members[0].client
        config = {"btrfs.mount_options": "nodiscard"}
        for member in self.cluster.members:
            own = {"name": POOL, "driver": "btrfs", "config": {"size": f"{POOL_MIB}MiB"}}
            first.run("POST", f"/1.0/storage-pools?target={member.name}", own)
        first.run("POST", "/1.0/storage-pools", {"name": POOL, "driver": "btrfs", "config": config})
        for member in self.cluster.members:
            with (member.directory / "disks" / f"{POOL}.img").open("r+b") as image:
                # The disk of the daemon may run full: that of the instances is another one then, as it would be
                os.posix_fallocate(image.fileno(), 0, POOL_MIB << 20)
        with tempfile.TemporaryDirectory(prefix="counting-image-") as directory:
            file = TinyImage(rc=RC).write_unified(Path(directory) / "counting.tar.gz")
            client(self.cluster.members[0], "image", "import", str(file), "--alias", IMAGE)
        mount = f"lxc.mount.entry = {self._heard} {MOUNTPOINT[1:]} none bind,create=dir 0 0"
        profile = {
            "name": IMAGE,
            "config": {"user.actors.ha": "auto", "raw.lxc": mount},
            "devices": {"root": {"type": "disk", "path": "/", "pool": POOL}},
        }
        first.run("POST", "/1.0/profiles", profile)
        for number, name in enumerate(self.told):
            make(self.cluster.members[number % len(self.cluster.members)], name)
        wait_for(self.protected, "every instance has a copy", timeout_s=PROTECTED_S, every_s=0.3)
        self.recorder.start()

    def protected(self) -> bool:
        """Return whether all that are to run would be taken over now."""
        rows = self.cluster.members[0].client.get("/internal/ha")["instances"]
        wanted = {name for name, told in self.told.items() if told.there and told.runs}
        return wanted <= {row["name"] for row in rows if row["goes_to"]}

    def begin(self, registers: Registers, stage: Stage) -> None:
        """From now on some come and go, asked for through the members that other clients ask, too."""
        stage.alarmed = lambda: bool(self.recorder.twice)
        self._tenant = Tenant(self, registers, random.Random(stage.rng.random()))  # noqa: S311
        self._tenant.start()

    def finish(self, *, healthy: bool) -> list[str]:
        """End that when all faults are over. Return what is wrong with a healthy cluster, after as much time as it takes to mend it."""
        self._tenant.finish()
        self.done, self.failures = self._tenant.done, self._tenant.failures
        problems = self._look_at_the_end() if healthy else []
        self.lives = self.recorder.finish()
        return problems + verdict(self.lives, self._gaps)

    def _look_at_the_end(self) -> list[str]:
        wrong: list[str] = []

        def well() -> bool:
            wrong[:] = [*self._misplaced(), *self._silent()]
            return not wrong

        try:
            wait_for(well, "every instance is where it belongs, and runs if it should", timeout_s=WHOLE_S, every_s=0.5)
        except TimeoutError as problem:
            return wrong or [str(problem)]
        return []

    def _misplaced(self) -> list[str]:
        """Return which instances are not as their client was told, or have files where they are not. (Of one that was taken over and then
        deleted, its first member may have some: docs/ha.md 9.)"""
        rows: list[dict[str, Any]] = self.cluster.members[0].client.get(f"{_INSTANCES}?recursion=1")
        found = {row["name"]: row for row in rows}
        wrong = []
        for name, told in self.told.items():
            row = found.get(name)
            places = [member.name for member in self.cluster.members if volume(member, name).exists()]
            if row is None:
                if told.there:
                    wrong.append(f"{name} is lost: its client was told that it exists")
                continue
            if told.there is False:
                wrong.append(f"{name} was deleted, and is there")
            if told.runs is not None and (row["status"] == "Running") is not told.runs:
                wrong.append(
                    f"{name} on {row['location']} is {row['status']}, and should {'' if told.runs else 'not '}run"
                )
            if places != [row["location"]]:
                wrong.append(f"{name} is on {row['location']}, and has files on {', '.join(places) or 'nobody'}")
        return wrong

    def _silent(self) -> list[str]:
        """Return which instances do not run although they should, or of which more than one life does."""
        running = self.recorder.running(now_s() - 1.0)
        return [f"{name} says nothing" for name, told in self.told.items() if told.runs and name not in running] + [
            f"{name} {'was deleted, and runs' if self.told[name].there is False else f'runs {len(lives)} times'}"
            for name, lives in running.items()
            if len(lives) > 1 or self.told[name].there is False
        ]


def make(member: LabMember, name: str) -> None:
    """Make an instance that counts, and start it, on a member. Raises what the client raises."""
    request = {
        "name": name,
        "source": {"type": "image", "alias": IMAGE},
        "profiles": [IMAGE],
        "type": "container",
        "start": True,
    }
    member.client.run("POST", f"{_INSTANCES}?target={member.name}", request)


class Tenant(threading.Thread):
    """Makes, stops, starts, moves and deletes instances through all members until told to finish."""

    def __init__(
        self, placements: Placements, registers: Registers, rng: random.Random, *, pause_s: float = 1.0
    ) -> None:
        super().__init__(name="tenant", daemon=True)
        self.done: dict[str, int] = {}  #: what was acknowledged, and how often
        self.failures: dict[str, int] = {}
        self._told = placements.told
        self._members = placements.cluster.members
        self._registers = registers
        self._rng = rng
        self._pause_s = pause_s
        self._own: list[str] = []  #: those that it has not deleted, or may not have
        self._made = 0
        self._stop_requested = threading.Event()

    def run(self) -> None:
        """Ask for one thing after the other until `finish`."""
        while not self._stop_requested.wait(self._pause_s):
            member, draw = self._registers.enter()
            try:
                if len(self._own) < EXTRA:
                    self._make(member)
                else:
                    self._change(member, self._rng.choice(self._own), draw)
            finally:
                self._registers.leave(member)

    def finish(self) -> None:
        """Stop after the request in flight."""
        self._stop_requested.set()
        self.join(200)

    def _make(self, member: LabMember) -> None:
        self._made += 1
        name = f"t{self._made}"
        self._own.append(name)
        if self._asked("make", name, lambda: make(member, name)):
            self._told[name] = Told(True, True)
        elif self._told[name].there is False:
            self._leave(name)

    def _change(self, member: LabMember, name: str, draw: float) -> None:
        told, path, ask = self._told[name], f"{_INSTANCES}/{name}", member.client.run
        if told.there is None or told.runs is None or draw > 0.6:
            if told.runs is not False:
                stop = {"action": "stop", "force": True}
                stopped = self._asked("stop", name, lambda: ask("PUT", f"{path}/state", stop))
                if told.runs and not stopped:
                    return
            if self._asked("delete", name, lambda: ask("DELETE", path)):
                self._told[name] = Told(False, False)
                self._leave(name)
        elif draw < 0.3:
            action = "stop" if told.runs else "start"
            if self._asked(action, name, lambda: ask("PUT", f"{path}/state", {"action": action, "force": True})):
                self._told[name] = Told(True, action == "start")
        elif self._asked("move", name, lambda: self._move(member, path)):
            self._told[name] = told

    def _leave(self, name: str) -> None:
        self._own = [one for one in self._own if one != name]

    def _move(self, member: LabMember, path: str) -> None:
        here = member.client.get(path)["location"]
        target = self._rng.choice([one.name for one in self._members if one.name != here])
        member.client.run("POST", f"{path}?target={target}", {"migration": True})

    def _asked(self, what: str, name: str, request: Callable[[], object]) -> bool:
        """Return whether something was acknowledged. Until then nobody knows what is so; and if it never is, nobody will."""
        before = self._told.get(name, Told(False, False))
        self._told[name] = Told(None if what in ("make", "delete") else before.there)
        try:
            request()
        except (OSError, RequestFailedError, ValueError) as problem:
            text = f"{what}: {problem}"[:200]
            self.failures[text] = self.failures.get(text, 0) + 1
            if isinstance(problem, ConnectionRefusedError | FileNotFoundError):
                self._told[name] = before  # nobody was there to take it
            if self._told[name].there is not True and getattr(problem, "status", 0) == 404:
                self._leave(name)  # it never came to be, or not yet
            return False
        self.done[what] = self.done.get(what, 0) + 1
        return True
