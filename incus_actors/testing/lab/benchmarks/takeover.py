"""The benchmark of high availability: a server dies with everything on it; how long until its instances run elsewhere, and what is lost?

Owns the measurements; called by `incus-actors bench ha`. Real Incus has no such thing on local disks, so there is nothing beside ours. Must
never report a row that it did not measure.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

from incus_actors.testing.lab.benchmarks.everyday import IMAGE, Row, client, sample, tiny_image
from incus_actors.testing.lab.benchmarks.idle_copies import INSTANCES, idle_cost
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.counting import POOL, RC, begun_again, end_zpools, lives, now_s, power_cut
from incus_actors.testing.lab.processes import LabMember

PRODUCT = "incus_actors"
PREFIX = "hab"


class Cut(NamedTuple):
    """For so long a member's cable is pulled, or else its packets are dropped."""

    seconds: float
    cable: bool


#: The first is to cost nothing, the others a pause at most
CUTS = (Cut(2.0, cable=True), Cut(2.9, cable=True), Cut(2.9, cable=False))


class TakeoverBench:
    """`runs` times somebody dies who has some of `instances`, or with `together` all of them. The first `writing` of them write all the time."""

    def __init__(
        self,
        *,
        runs: int,
        cuts: int,
        instances: int,
        writing: int,
        together: bool,
        driver: str,
        say: Callable[[str], None],
    ) -> None:
        self.runs = runs
        self.cuts = cuts
        self.driver = driver
        self.names = [f"c{number}" for number in range(1, instances + 1)]
        self.writers = self.names[:writing]
        self.together = together
        self.say = say
        self.away_s: list[float] = []
        self.lost_s: list[float] = []
        self.understated_s: list[float] = []

    def run(self) -> list[Row]:
        """Measure everything."""
        cluster = LabCluster.in_namespaces(3, prefix=PREFIX)
        try:
            cluster.form()
            cluster.wait_until_healthy(120)
            self._prepare(cluster)
            idle = idle_cost(cluster, POOL)
            self.say(
                f"copies and leases of {INSTANCES} idle instances take {idle:.1f} % of a processor, on all members together"
            )
            self._count(cluster)
            cuts = [row for cut in CUTS if self.cuts for row in self._cuts(cluster, cut)]
            for number in range(self.runs):
                if self.together:
                    self._gather(cluster, cluster.members[number % len(cluster.members)])
                self._round(cluster, number)
            return [
                sample("server dead -> its instance counts elsewhere", PRODUCT, "s", self.away_s, 4.0, p99=5.0),
                sample("counted and lost", PRODUCT, "s", self.lost_s, p99=1.0),
                sample(f"protection of {INSTANCES} idle instances", PRODUCT, "% of a core", [idle], 3.0),
                sample("lost beyond what `ha status` had said", PRODUCT, "s", self.understated_s, p99=0.0),
                *cuts,
            ]
        finally:
            with contextlib.ExitStack() as end:
                end.callback(cluster.destroy)
                if self.driver == "zfs":
                    end_zpools(cluster.members, PREFIX)

    def _prepare(self, cluster: LabCluster) -> None:
        one = cluster.members[0]
        with tiny_image() as image:
            client(one, "image", "import", str(image), "--alias", IMAGE)
        for member in cluster.members:
            own = (f"zfs.pool_name={PREFIX}{member.name}",) if self.driver == "zfs" else ()
            client(one, "storage", "create", POOL, self.driver, "size=512MiB", *own, "--target", member.name)
        client(one, "storage", "create", POOL, self.driver)

    def _count(self, cluster: LabCluster) -> None:
        """Have the instances that are to be taken over."""
        one = cluster.members[0]
        assert cluster.directory is not None
        script = cluster.directory / "rc"
        for number, name in enumerate(self.names):
            script.write_text(RC if name in self.writers else RC.replace("while :", "while [ $n -lt 3 ]"))
            target = cluster.members[number % len(cluster.members)].name
            client(one, "init", IMAGE, name, "--target", target, "--storage", POOL, "-c", "user.actors.ha=auto")
            client(one, "file", "push", "--mode", "0755", str(script), f"{name}/etc/rc")
            client(one, "start", name)

    def _cuts(self, cluster: LabCluster, cut: Cut) -> list[Row]:
        """Cut a follower off again and again: for how long does its first instance stand still, and how often does it begin anew?"""
        still_s, again = [], 0
        for number in range(self.cuts):
            rows = wait_for(lambda: self._protected(cluster), "copies of everything", timeout_s=120, every_s=0.3)
            followers = {member.name: member for member in cluster.members if member is not cluster.leader()}
            row = next(row for row in rows if row["member"] in followers and row["name"] in self.writers)
            owner = followers[row["member"]]
            time.sleep(1 + number * 0.07 % 0.6)  # at any moment between two questions
            began_s, at = now_s(), cluster.members.index(owner) + 1
            _cut(cluster, at, cut)
            time.sleep(2.5)
            if begun_again(cluster.members, row["name"], began_s):
                again += 1
                continue
            counts = [one for life in lives(owner, row["name"]).values() for one in life if one > began_s]
            still_s.append(max(later - sooner for sooner, later in pairwise([*sorted(counts), now_s()])))
            self.say(f"cut {number + 1}: at most {still_s[-1]:.2f} s between two counts")
        how = "cable pulled" if cut.cable else "packets dropped"
        return [
            sample(
                f"{how} for {cut.seconds:g} s: longest time between two counts", PRODUCT, "s", still_s or [math.inf]
            ),
            sample(f"… restarts in {self.cuts} cuts", PRODUCT, "", [again], 0),
        ]

    def _gather(self, cluster: LabCluster, there: LabMember) -> None:
        rows = wait_for(lambda: self._protected(cluster), "copies of everything", timeout_s=120, every_s=0.3)
        away = [row["name"] for row in rows if row["member"] != there.name]
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda name: client(there, "move", name, "--target", there.name), away))

    def _protected(self, cluster: LabCluster) -> list[dict[str, Any]]:
        """Return the rows of `ha status`; none unless every instance would be taken over."""
        rows: list[dict[str, Any]] = cluster.members[0].client.get("/internal/ha")["instances"]
        return rows if len(rows) == len(self.names) and all(row["goes_to"] for row in rows) else []

    def _round(self, cluster: LabCluster, number: int) -> None:
        victim = wait_for(lambda: self._ready(cluster, number), "copies of everything", timeout_s=120, every_s=0.3)
        others = [member for member in cluster.members if member is not victim]
        asked_s, rows = now_s(), others[0].client.get("/internal/ha")["instances"]
        shown = {row["name"]: row["loss_s"] or 0.0 for row in rows if row["member"] == victim.name}
        died_s = power_cut(victim)

        for name, said_s in shown.items():
            again = partial(begun_again, others, name, died_s)
            _, first_s, there = wait_for(again, f"{name} elsewhere", timeout_s=60)
            before = lives(victim, name)
            last = max(before, key=lambda life: before[life][-1])
            lost_s = before[last][-1] - there[last][-1] if last in there else before[last][-1] - before[last][0]
            self.away_s.append(first_s - died_s)
            if name in self.writers:
                self.lost_s.append(lost_s)
                # A count looks at the clock before it is written: the first that was lost was written before the second looked
                missing = before[last][len(there.get(last, ())) :]
                self.understated_s.append(max(0.0, asked_s - missing[1] - said_s) if len(missing) > 1 else 0.0)
            self.say(f"{number + 1}: {name} was away for {first_s - died_s:.2f} s and lost {lost_s:.2f} s of counting")
        victim.start()
        victim.wait_until_ready(60)
        cluster.wait_until_healthy(60)

    def _ready(self, cluster: LabCluster, number: int) -> LabMember | None:
        """Return who dies next, once all of its instances have copies of their present lives."""
        rows = self._protected(cluster)
        if not rows:
            return None
        members = {member.name: member for member in cluster.members}
        owners = sorted({row["member"] for row in rows})
        victim = members[owners[number % len(owners)]]
        for row in rows:
            if row["member"] == victim.name:
                now = lives(victim, row["name"])
                if not now or now_s() - max(moments[0] for moments in now.values()) < (row["loss_s"] or 0.0) + 0.5:
                    return None
        time.sleep(0.2 + 0.37 * (number % 3))  # not always at the same moment of a round
        return victim


def _cut(cluster: LabCluster, member: int, cut: Cut) -> None:
    network, until_s = cluster.network, time.monotonic() + cut.seconds
    assert network is not None
    others = [number + 1 for number in range(len(cluster.members)) if number + 1 != member]
    if cut.cable:
        network.cut(member)
    else:
        network.drop_from(member, others)
        for other in others:
            network.drop_from(other, [member])
    time.sleep(until_s - time.monotonic())
    if cut.cable:
        network.heal(member)
    else:
        for one in (member, *others):
            network.hear_all(one)
