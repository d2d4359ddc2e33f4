"""The image benchmark: first launches of a real Debian from an image server, a lost copy, long lists; ours and real Incus in
the same run.

Owns the measurements; called by `incus-actors bench images`. Both products are asked by the same stock client and fetch from the
same server. Must never report a row that it did not measure.
"""

from __future__ import annotations

import lzma
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from incus_actors.security.certificates import make_certificate
from incus_actors.testing.images.debian_image import DebianImage
from incus_actors.testing.images.image_server import Product, write_tree
from incus_actors.testing.lab import watched_daemon
from incus_actors.testing.lab.benchmarks.everyday import Row, client, cpu_seconds, daemon_pid, sample, timed_ms
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.processes import LabMember

PORT = 9555
#: Some 100 MB, as Debian's images with cloud-init are.
DEBIAN = DebianImage(
    packages=(*DebianImage().packages, "cloud-init", "openssh-server", "sudo", "git", "curl", "vim", "python3-yaml"),
    squashfs_level=15,
)
ALIASES = ("debian/12", "debian/13")
IMAGES = 1000
_MANY = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) INSERT INTO images (fingerprint,"
    " filename, size, public, architecture, upload_date, project_id, type, cached, auto_update)"
    " SELECT printf('%064x', i), 'x', 1, 0, 2, '2026-01-01T00:00:00Z', 1, 0, 0, 0 FROM n ORDER BY i"
)


class ImagesBench:
    """All rows of one product on one fresh cluster of three."""

    def __init__(self, product: str, *, rounds: int, say: Callable[[str], None]) -> None:
        self.product = product
        self.rounds = rounds
        self.say = say
        self.rows: list[Row] = []

    def run(self) -> list[Row]:
        """Measure everything."""
        real = self.product == "Incus"
        with TemporaryDirectory(prefix="image-server-") as name:
            tree = Path(name)
            size_mb = _write_server(tree)
            environment = {"SSL_CERT_FILE": str(tree / "crt"), watched_daemon.VARIABLE: str(tree / "loop")}
            prefix = "imb" if real else "ima"
            cluster = LabCluster.in_namespaces(3, prefix=prefix, real=real, environment=environment)
            if not real:
                first = cluster.members[0]
                own, watched = "incus_actors.cli.daemon", "incus_actors.testing.lab.watched_daemon"
                first.command = tuple(watched if word == own else word for word in first.command)
            try:
                cluster.form()
                cluster.wait_until_healthy(120)
                with _served(cluster.members[0], tree):
                    self._first_launches(cluster.members[0], size_mb)
                    if not real:
                        self._two_at_once(cluster.members[0], tree / "loop")
                if not real:
                    self._lost_copy(cluster)
                self._lists(cluster.members[0])
                return self.rows
            finally:
                cluster.destroy()

    def add(self, what: str, values: list[float], budget: float | None = None, *, unit: str = "s") -> None:
        """Keep and say one row."""
        self.rows.append(sample(what, self.product, unit, values, budget))
        row = self.rows[-1]
        self.say(f"{self.product:13} {what}: p50 {row.p50:.3f} {unit}, p99 {row.p99:.3f} {unit} (n={row.samples})")

    def _first_launches(self, one: LabMember, size_mb: float) -> None:
        for driver in ("dir", "btrfs"):
            pool = f"first-{driver}"
            for member in ("m1", "m2", "m3"):
                size = ["size=2GiB"] if driver == "btrfs" else []
                client(one, "storage", "create", pool, driver, *size, "--target", member)
            client(one, "storage", "create", pool, driver)
            took, cpu = [], []
            for _ in range(self.rounds):
                before = cpu_seconds(daemon_pid(one), children=True)
                took.append(_launch(one, "first", pool))
                cpu.append(cpu_seconds(daemon_pid(one), children=True) - before)
                _forget(one, "first")
            what = f"first launch of a Debian of {size_mb:.0f} MB from an image server, {driver}"
            self.add(what, took)
            self.add(f"{what}: CPU of the daemon and its children", cpu)
            client(one, "storage", "delete", pool)

    def _two_at_once(self, one: LabMember, loop: Path) -> None:
        """Two images are fetched and unpacked together."""
        held = []
        for _ in range(self.rounds):
            loop.unlink(missing_ok=True)
            with ThreadPoolExecutor(2) as pool:
                list(pool.map(lambda alias: _launch(one, alias.replace("/", "-"), "default", alias), ALIASES))
            held.append(watched_daemon.longest_ms(loop))
            _forget(one, *(alias.replace("/", "-") for alias in ALIASES))
        self.add("longest that anything holds the event loop while two images are unpacked", held, 50, unit="ms")

    def _lost_copy(self, cluster: LabCluster) -> None:
        one, other = cluster.members[:2]
        client(one, "image", "import", str(DEBIAN.files().unified), "--alias", "debian")
        (fingerprint,) = _fingerprints(one)
        file, took = other.directory / "images" / fingerprint, []
        wait_for(file.exists, "the copies after an import")
        for _ in range(self.rounds):
            time.sleep(3)  # whoever loses it has seen it
            file.unlink()
            begin = time.perf_counter()
            wait_for(file.exists, "a lost copy")
            took.append(time.perf_counter() - begin)
        self.add("a lost copy of a Debian is back", took, 5.0)

    def _lists(self, one: LabMember) -> None:
        client(one, "admin", "sql", "global", _MANY.format(count=IMAGES))
        listed = [client(one, "image", "list") for _ in range(10)]
        self.add(f"`incus image list` of {IMAGES} images, with the client's table", listed)
        asked = [value / 1e3 for value in timed_ms(20, lambda _n: one.client.get("/1.0/images?recursion=1"))]
        self.add(f"GET /1.0/images?recursion=1 of {IMAGES} images", asked, 0.1)


def _write_server(tree: Path) -> float:
    """Make the image server's tree and certificate; return the size of an image in MB. The two images differ in their metadata."""
    certificate, key = make_certificate("images")
    (tree / "crt").write_text(certificate)
    (tree / "key").write_text(key)
    files = DEBIAN.files()
    other = tree / "metadata"
    other.write_bytes(lzma.compress(lzma.decompress(files.metadata.read_bytes()) + bytes(10240)))
    for alias, metadata in zip(ALIASES, (files.metadata, other), strict=True):
        system, release = alias.split("/")
        product = Product(f"{system}:{release}:amd64:default", metadata, {"squashfs": files.squashfs}, (alias,))
        write_tree(tree / "tree", [product])
    return (files.metadata.stat().st_size + files.squashfs.stat().st_size) / 1e6


def _launch(one: LabMember, name: str, pool: str, alias: str = ALIASES[0]) -> float:
    """As `incus launch images:debian/12` does; the request is sent by hand, since the client would check the server's
    certificate with its own authorities and from another network."""
    source = {"type": "image", "mode": "pull", "protocol": "simplestreams", "alias": alias}
    source["server"] = f"https://127.0.0.1:{PORT}"
    root = {"type": "disk", "path": "/", "pool": pool}
    body = {"name": name, "start": True, "type": "container", "source": source, "devices": {"root": root}}
    begin = time.perf_counter()
    one.client.run("POST", "/1.0/instances?target=m1", body)
    return time.perf_counter() - begin


def _forget(one: LabMember, *names: str) -> None:
    client(one, "delete", "-f", *names)
    for fingerprint in _fingerprints(one):
        client(one, "image", "delete", fingerprint)


def _fingerprints(one: LabMember) -> list[str]:
    return [url.rpartition("/")[2] for url in one.client.get("/1.0/images")]


@contextmanager
def _served(one: LabMember, tree: Path) -> Iterator[None]:
    """Serve the tree on the loopback of one member."""
    command = [sys.executable, "-m", "incus_actors.testing.images.image_server", str(tree / "tree"), str(PORT)]
    process = subprocess.Popen([*one.enter, *command, str(tree / "crt"), str(tree / "key")], env=dict(os.environ))
    try:
        time.sleep(2)
        yield
    finally:
        process.terminate()
        process.wait()
