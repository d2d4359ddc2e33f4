"""The benchmark of moves: for how long a running container stands still when it goes to another member, alone and with five others when
its member is evacuated; ours and real Incus in the same run.

Owns the measurements; called by `incus-actors bench moves`. Containers write down each 10 ms that they live, so what counts is what their
users would notice. Must never report a row that it did not measure.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from itertools import pairwise

from incus_actors.testing.lab.benchmarks.everyday import IMAGE, Row, client, client_environment, sample, tiny_image
from incus_actors.testing.lab.cluster import LabCluster
from incus_actors.testing.lab.processes import LabMember

EVACUATED = 6
#: An init that ends as soon as it is asked to: its own time to end is not ours. It waits without starting a program for that.
_INIT = """#!/bin/sh
trap 'exit 0' PWR
[ -p /root/nobody ] || mkfifo /root/nobody
exec 3<>/root/nobody
while :; do read now rest </proc/uptime; echo $now >>/root/beats; read -t 0.01 word <&3; done
"""


class MovesBench:
    """All rows of one product on one fresh cluster of three."""

    def __init__(self, product: str, *, rounds: int, driver: str, say: Callable[[str], None]) -> None:
        self.product = product
        self.rounds = rounds
        self.driver = driver
        self.say = say
        self.rows: list[Row] = []

    def run(self) -> list[Row]:
        """Measure everything."""
        real = self.product == "Incus"
        cluster = LabCluster.in_namespaces(3, prefix="mob" if real else "moa", real=real)
        one = cluster.members[0]
        names = [f"e{number}" for number in range(EVACUATED)]
        try:
            cluster.form()
            cluster.wait_until_healthy(120)
            self._prepare(cluster)
            if not real:  # it moves no running container between members
                self._launch(one, "c1", "m1")
                self._move(one)
                client(one, "delete", "-f", "c1")
            for name in names:
                self._launch(one, name, "m2")
            self._evacuate(one, names)
        finally:
            for name in (*names, "c1"):
                subprocess.run(
                    ["incus", "delete", "-f", name], env=client_environment(one), capture_output=True, check=False
                )
            if self.driver == "zfs":  # a zpool outlives its daemon
                for command in (("image", "delete", IMAGE), ("storage", "delete", "fast")):
                    subprocess.run(["incus", *command], env=client_environment(one), capture_output=True, check=False)
            cluster.destroy()
        return self.rows

    def add(self, what: str, values: list[float], budget: float | None = None, *, p99: float | None = None) -> None:
        """Keep and say one row of seconds."""
        self.rows.append(sample(what, self.product, "s", values, budget, p99=p99))
        row = self.rows[-1]
        self.say(f"{self.product:13} {what}: p50 {row.p50:.2f} s, p99 {row.p99:.2f} s (n={row.samples})")

    def _prepare(self, cluster: LabCluster) -> None:
        one = cluster.members[0]
        with tiny_image() as image:
            client(one, "image", "import", str(image), "--alias", IMAGE)
        assert cluster.network is not None
        for member in cluster.members:
            # All are on one machine, whose zpools have one list of names.
            own = (f"zfs.pool_name={cluster.network.prefix}{member.name}",) if self.driver == "zfs" else ()
            client(one, "storage", "create", "fast", self.driver, "size=1GiB", *own, "--target", member.name)
        client(one, "storage", "create", "fast", self.driver)

    def _launch(self, one: LabMember, name: str, where: str) -> None:
        client(one, "launch", IMAGE, name, "-s", "fast", "--target", where)
        into_place = "cat >/sbin/beat; chmod +x /sbin/beat; mv /sbin/beat /sbin/init"
        client(one, "exec", name, "--", "sh", "-c", into_place, text=_INIT)
        client(one, "restart", "-f", name)

    def _down_s(self, one: LabMember, name: str, since: float) -> float:
        """Return the longest silence of a container since a moment of CLOCK_MONOTONIC; it must run again."""
        command = ("incus", "exec", name, "--", "cat", "/root/beats")
        done = subprocess.run(command, env=client_environment(one), capture_output=True, text=True, check=True)
        beats = [beat for line in done.stdout.splitlines()[:-1] if (beat := float(line)) > since - 0.5]
        return max(later - sooner for sooner, later in pairwise(beats))

    def _move(self, one: LabMember) -> None:
        took, down = [], []
        for number in range(self.rounds):
            time.sleep(0.5)  # it is long since whatever was before
            began = time.monotonic()
            took.append(client(one, "move", "c1", "--target", f"m{(number + 1) % 3 + 1}"))
            time.sleep(0.5)
            down.append(self._down_s(one, "c1", began))
        self.add("a running container moves: it stands still for", down, 0.5)
        self.add("… the whole command", took)

    def _evacuate(self, one: LabMember, names: list[str]) -> None:
        took: dict[str, list[float]] = {"evacuate": [], "restore": []}
        down: dict[str, list[float]] = {"evacuate": [], "restore": []}
        for _ in range(self.rounds):
            for verb in took:
                time.sleep(0.5)
                began = time.monotonic()
                took[verb].append(client(one, "cluster", verb, "m2", "--force"))
                time.sleep(0.5)
                down[verb] += [self._down_s(one, name, began) for name in names]
        self.add(f"evacuation of {EVACUATED} running containers", took["evacuate"], 3.0)
        self.add("… each stands still for", down["evacuate"], p99=0.5)
        self.add("they are brought back", took["restore"])
        self.add("… and stand still for", down["restore"], 0.5)
