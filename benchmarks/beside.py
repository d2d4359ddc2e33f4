"""The rows of `bench everyday`, this checkout beside another one.

Run `python benchmarks/beside.py OTHER/.venv/bin/python [--rounds 4] [--forming]` as root. Two runs of the same code, one after the other, differ by more than
most changes do. So here both clusters stand at the same time and take turns at each command, and each round has new ones.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from incus_actors.testing.lab.benchmarks.everyday import IMAGE, client, cpu_seconds, daemon_pid, rss_mib, tiny_image
from incus_actors.testing.lab.cluster import LabCluster
from incus_actors.testing.lab.processes import OWN_DAEMON, LabMember

CONTAINERS = 8
REQUESTS = 150
IDLE_S = 10
PLACES = (("leader", 0), ("follower", 1))
READS = ("/1.0/cluster/members?recursion=1", "/1.0", "/1.0/instances?recursion=2")

Rows = defaultdict[str, tuple[list[float], list[float]]]  #: what was measured: of the other checkout, of this one


class Pair:
    """Two clusters of three, the other checkout's first."""

    def __init__(self, clusters: list[LabCluster], rows: Rows, *, first: int) -> None:
        self._clusters = clusters
        self._rows = rows
        self._first = first

    def _timed(self, what: str, place: int, action: Callable[[LabMember], object]) -> None:
        for side in (self._first, 1 - self._first):
            begin = time.perf_counter()
            action(self._clusters[side].members[place])
            self._rows[f"{what} [ms]"][side].append((time.perf_counter() - begin) * 1e3)
        self._first = 1 - self._first

    def _command(self, what: str, command: str) -> None:
        self._timed(what, 0, lambda member: client(member, *command.split()))

    def _cluster_of(self, member: LabMember) -> LabCluster:
        return next(cluster for cluster in self._clusters if member in cluster.members)

    def form(self) -> None:
        """Start, bootstrap, join; start again."""
        for place in range(3):
            self._timed("first start of a daemon until it answers", place, _start)
        self._timed("bootstrap", 0, lambda member: self._cluster_of(member).bootstrap())
        for place in (1, 2):
            self._timed("join", place, lambda member: self._cluster_of(member).join(member))
        for _ in range(3):
            for cluster in self._clusters:
                cluster.wait_until_healthy(120)
                cluster.members[2].stop()
            self._timed("start of a daemon until it answers", 2, _start)
        for cluster in self._clusters:
            cluster.wait_until_healthy(120)

    def requests(self) -> None:
        """Write and read over REST; then do nothing."""
        for where, place in PLACES:
            for number in range(REQUESTS):
                self._timed(f"config write, {where}", place, partial(_write, number))
            for path in READS:
                for _ in range(REQUESTS):
                    self._timed(f"GET {path}, {where}", place, partial(_read, path))
        pids = [(side, daemon_pid(member)) for side in (0, 1) for member in self._clusters[side].members]
        time.sleep(2)
        before = [cpu_seconds(pid) for _, pid in pids]
        time.sleep(IDLE_S)
        for (side, pid), spent in zip(pids, before, strict=True):
            self._rows["idle CPU of a member [% of a core]"][side].append((cpu_seconds(pid) - spent) / IDLE_S * 100)
            self._rows["memory of a member [MiB]"][side].append(rss_mib(pid))

    def instances(self) -> None:
        """Launch, run commands, list, stop and start."""
        with tiny_image() as image:
            for cluster in self._clusters:
                client(cluster.members[0], "image", "import", str(image), "--alias", IMAGE)
                for name in ("m1", "m2"):
                    client(cluster.members[0], "launch", IMAGE, f"warm-{name}", "--target", name)
        for number in range(CONTAINERS):
            for where, name in (("local", "m1"), ("other member", "m2")):
                self._command(f"launch, {where}", f"launch {IMAGE} {name}-{number} --target {name}")
                self._command(f"exec of a no-op, {where}", f"exec {name}-0 -- true")
        for number in range(CONTAINERS):
            self._command("incus list", "list")
            self._command("forced stop", f"stop -f m1-{number}")
            self._command("start", f"start m1-{number}")


def _start(member: LabMember) -> None:
    member.start()
    member.wait_until_ready(60)


def _write(number: int, member: LabMember) -> None:
    member.client.request("PATCH", "/1.0", {"config": {"user.bench": str(number)}})


def _read(path: str, member: LabMember) -> None:
    member.client.get(path)


def main() -> None:
    """Print the medians of both as a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("python", help="the interpreter that has the other checkout installed")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--forming", action="store_true", help="only the first rows, of which a round has few samples")
    arguments = parser.parse_args()
    rows: Rows = defaultdict(lambda: ([], []))
    for number in range(arguments.rounds):
        with ExitStack() as stack:
            clusters = []
            for prefix, python in (("bsa", arguments.python), ("bsb", sys.executable)):
                clusters.append(LabCluster.in_namespaces(3, prefix=prefix))
                stack.callback(clusters[-1].destroy)
                for member in clusters[-1].members:
                    member.command = (python, "-P", *OWN_DAEMON[1:])  # -P: not the checkout that we stand in
            pair = Pair(clusters, rows, first=number % 2)
            pair.form()
            if not arguments.forming:
                pair.requests()
                pair.instances()
    print("| p50 | samples | the other | this | ratio |\n| --- | --- | --- | --- | --- |")
    for what, sides in rows.items():
        other, this = map(statistics.median, sides)
        print(f"| {what} | {len(sides[0])} | {other:.4g} | {this:.4g} | {this / other:.2f} |")


if __name__ == "__main__":
    main()
