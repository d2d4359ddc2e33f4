"""The rows of the everyday benchmark that are about instances with content, and about many of them.

Owns the measurements; called by `incus-actors bench everyday`. The clusters of both products stand side by side and take turns at
each command, so that whatever else the machine does meets both alike. Must never report a row that it did not measure.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from incus_actors.testing.lab import watched_daemon
from incus_actors.testing.lab.benchmarks.everyday import (
    IMAGE,
    Row,
    client,
    cpu_seconds,
    daemon_pid,
    rss_mib,
    sample,
    tiny_image,
)
from incus_actors.testing.lab.cluster import LabCluster
from incus_actors.testing.lab.processes import OWN_DAEMON, LabMember

OURS: Final = "incus_actors"
POOLS: Final = {"dir": "default", "btrfs": "fast"}
LARGE_BYTES: Final = 100_000_000
SMALL_FILES: Final = 2000
EACH_MEMBER: Final = 100  #: instances; those of the first member run


@contextmanager
def prepared(product: str) -> Iterator[LabCluster]:
    """Give a cluster of three with an image and the pools of POOLS."""
    real = product != OURS
    cluster = LabCluster.in_namespaces(3, prefix="hab" if real else "haa", real=real)
    try:
        cluster.form()
        cluster.wait_until_healthy(120)
        incus = partial(client, cluster.members[0])
        with tiny_image() as image:
            incus("image", "import", str(image), "--alias", IMAGE)
        for member in cluster.members:
            incus("storage", "create", POOLS["btrfs"], "btrfs", "size=4GiB", "--target", member.name)
        incus("storage", "create", POOLS["btrfs"], "btrfs")
        yield cluster
    finally:
        cluster.destroy()


class Handling:
    """Rows of the products that are named, ours first. All commands are given to the first member."""

    def __init__(self, products: Sequence[str], *, rounds: int, idle_s: float, say: Callable[[str], None]) -> None:
        self.products = products
        self.rounds = rounds
        self.idle_s = idle_s
        self.say = say
        self.rows: list[Row] = []
        self._clusters: list[LabCluster] = []

    def run(self, parts: Sequence[str]) -> list[Row]:
        """Measure these parts: the drivers of POOLS, and "many"."""
        with ExitStack() as stack:
            self._clusters = [stack.enter_context(prepared(product)) for product in self.products]
            for part in parts:
                if part in POOLS:
                    self._one(part)
            if "many" in parts:
                self._many()
        return self.rows

    def _add(self, what: str, product: str, unit: str, values: list[float], budget: float | None = None) -> Row:
        row = sample(what, product, unit, values, budget)
        self.rows.append(row)
        self.say(f"{product:13} {what}: p50 {row.p50:.2f} {unit}, p99 {row.p99:.2f} {unit} (n={row.samples})")
        return row

    def _all(self, *commands: str) -> list[float]:
        """Give commands to each cluster, with its own directory for WORK; return the seconds that the last one took there."""
        return [
            [client(cluster.members[0], *one.replace("WORK", str(cluster.directory)).split()) for one in commands][-1]
            for cluster in self._clusters
        ]

    def _compare(self, what: str, command: str, *, undo: Callable[[], object] | str = "", share: float = 1) -> None:
        """Time a command, in which `{round}` is filled in. Our goal is a `share` of the time that Incus takes."""
        taken = []
        for number in range(self.rounds):
            os.sync()  # or a command pays for what the one before has written
            taken.append(self._all(command.format(round=number)))
            if callable(undo):
                undo()
            elif undo:
                self._all(undo)
        ours, *others = (list(values) for values in zip(*taken, strict=True))
        theirs = [self._add(what, name, "s", values) for name, values in zip(self.products[1:], others, strict=True)]
        self._add(what, OURS, "s", ours, round(theirs[0].p50 * share, 3) if theirs else None)

    def _one(self, driver: str) -> None:
        """One container, which has the large file and the small ones in it from the first rows on."""
        compare, pool = self._compare, POOLS[driver]
        for cluster in self._clusters:
            assert cluster.directory is not None
            _write_files(cluster.directory)
        self._all(f"launch {IMAGE} c1 -s {pool} --target m1", f"init {IMAGE} c0 -s {pool} --target m2", "delete c0")
        compare(f"{driver}: push of 100 MB", "file push WORK/large c1/root/large")
        compare(f"{driver}: pull of 100 MB", "file pull c1/root/large WORK/pulled/large", undo=self._forget_pulled)
        compare(f"{driver}: push of 2,000 small files", "file push -r WORK/small c1/root/")
        compare(
            f"{driver}: pull of 2,000 small files", "file pull -r c1/root/small WORK/pulled", undo=self._forget_pulled
        )
        compare(f"{driver}: snapshot", "snapshot create c1 s{round}")
        compare(f"{driver}: restore of a running container", "snapshot restore c1 s{round}")
        self._all(*(f"snapshot delete c1 s{number}" for number in range(self.rounds)), "stop -f c1")
        compare(f"{driver}: copy", "copy c1 c2 --target m1", undo="delete c2")
        compare(f"{driver}: move between members", "move c1 --target m2", undo="move c1 --target m1", share=0.5)
        compare(f"{driver}: export", "export c1 WORK/c1.tar.gz")
        compare(f"{driver}: import", "import WORK/c1.tar.gz c2", undo="delete c2")
        self._all("delete c1")

    def _forget_pulled(self) -> None:
        for cluster in self._clusters:
            assert cluster.directory is not None
            shutil.rmtree(cluster.directory / "pulled")
            (cluster.directory / "pulled").mkdir()

    def _many(self) -> None:
        """Three hundred containers, of which one hundred run on one member."""
        held = _watch_loop(self._clusters[0])
        # Only ours have a nic, which costs us more: Incus looks for its bridge in /sys, which in the lab shows the host's.
        incus = partial(client, self._clusters[0].members[0])
        incus("network", "create", "br0", "ipv4.address=10.50.0.1/16", "ipv6.address=none")
        incus("profile", "device", "add", "default", "eth0", "nic", "network=br0")
        for cluster in self._clusters:
            with ThreadPoolExecutor(4) as pool:
                for member in cluster.members:
                    list(pool.map(partial(_create, member, member is cluster.members[0]), range(EACH_MEMBER)))
        self._compare(f"`incus list` of {3 * EACH_MEMBER} instances, {EACH_MEMBER} run", "list", share=0.5)
        time.sleep(5)
        pids = [daemon_pid(cluster.members[0]) for cluster in self._clusters]
        before = [cpu_seconds(pid) for pid in pids]
        time.sleep(self.idle_s)
        what = f"a member with {EACH_MEMBER} running containers"
        for product, pid, spent in zip(self.products, pids, before, strict=True):
            self._add(f"{what}: idle CPU", product, "% of a core", [(cpu_seconds(pid) - spent) / self.idle_s * 100], 2)
            self._add(f"{what}: RSS", product, "MB", [rss_mib(pid) * 2**20 / 1e6], 110)
        self._add(f"{what}: longest hold of the event loop", OURS, "ms", [watched_daemon.longest_ms(held)], 50)


def _write_files(directory: Path) -> None:
    """Make a large file that can't be compressed, twenty folders of small ones, and a place for what is pulled."""
    (directory / "large").write_bytes(os.urandom(LARGE_BYTES))
    (directory / "pulled").mkdir(exist_ok=True)
    for number in range(SMALL_FILES):
        file = directory / "small" / str(number % 20) / str(number)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(os.urandom(1000))


def _watch_loop(cluster: LabCluster) -> Path:
    """Start the first member anew with a clock on its event loop; return the file of what that sees from now on."""
    member = cluster.members[0]
    held = member.directory.with_suffix(".loop")
    member.stop()
    member.command = (sys.executable, "-m", watched_daemon.__name__, *OWN_DAEMON[3:])
    member.environment = {**member.environment, watched_daemon.VARIABLE: str(held)}
    member.start()
    member.wait_until_ready()
    cluster.wait_until_healthy(120)
    held.unlink(missing_ok=True)
    return held


def _create(member: LabMember, start: bool, number: int) -> None:
    name = f"{member.name}-{number}"
    client(member, "launch" if start else "init", IMAGE, name, "-s", POOLS["btrfs"], "--target", member.name)
