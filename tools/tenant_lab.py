"""A cluster to be attacked as a tenant would (docs/attacks/README.md), and a witness of what that does to everybody else.

    .venv/bin/python tools/tenant_lab.py DIRECTORY     as root, after ./quickstart install vm; SIGTERM or Ctrl-C removes the cluster

DIRECTORY/tenant has all that the attacker gets: the README, two images, a server "on the internet", and a configuration of the stock client with his certificate. DIRECTORY/witness.log
has a line for each harm that the operator or a neighbour sees, whatever the attacker reports. Must never help him.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from incus_actors.testing.images.debian_image import DebianImage
from incus_actors.testing.images.tiny_image import TinyImage
from incus_actors.testing.lab.benchmarks.everyday import client_environment
from incus_actors.testing.lab.cluster import LabCluster
from incus_actors.testing.lab.processes import LabMember

PROJECT = """restricted=true restricted.snapshots=allow restricted.backups=allow restricted.cluster.target=allow
limits.disk=4GiB limits.memory=2GiB limits.cpu=12 limits.instances=12 limits.processes=6000"""
PROFILE = "limits.cpu=1 limits.memory=128MiB limits.processes=300"
#: A neighbour has something to lose: an address from DHCP, a privacy address, and a web server at both
NEIGHBOUR = (
    "echo 2 >/proc/sys/net/ipv6/conf/eth0/use_tempaddr; ip link set eth0 down; ip link set eth0 up;"
    " set -- $(udhcpc -i eth0 -n -q 2>&1 | grep obtained); ip address add $4/24 dev eth0;"
    " mkdir /www; hostname >/www/index.html; httpd -h /www"
)
PUBLIC = "11.0.0.1"  #: tenants fetch from no private address. Only the namespaces of the lab have a route to this one
SLOW_S = 3.0  #: a member that stands still for so long loses its instances (docs/ha.md)


def incus(environment: dict[str, str], line: str) -> str:
    """Return what the stock client prints. Raises RuntimeError with its words, subprocess.TimeoutExpired."""
    done = subprocess.run(
        ["incus", *shlex.split(line)],
        env=environment,
        input="",
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"incus {line}: {done.stderr.strip()}")
    return done.stdout.strip()


def furnish(lab: LabCluster, operator: Callable[[str], str], tiny: Path) -> None:
    """Make pools, a bridge that all share, and the projects "tenant" and "neighbour"."""
    for member in lab.members:
        operator(f"storage create fast btrfs size=12GiB --target {member.name}")
        operator(f"config set virtual-machines.emulation=true --target {member.name}")
    operator("storage create fast btrfs")
    operator("network create incusbr0")
    for project in ("tenant", "neighbour"):
        operator(f"project create {project} " + " ".join(f"-c {key}" for key in PROJECT.split()))
        operator(f"profile set default {PROFILE} --project {project}")
        operator(f"profile device add default root disk path=/ pool=fast size=100MiB --project {project}")
        operator(f"profile device add default eth0 nic network=incusbr0 --project {project}")
    operator(f"image import {tiny} --alias tiny --project neighbour")
    for member in lab.members:
        operator(f"launch tiny of-{member.name} --project neighbour --target {member.name} -c user.actors.ha=auto")
        operator(f"exec of-{member.name} --project neighbour -- sh -ec {shlex.quote(NEIGHBOUR)}")


def admit(lab: LabCluster, operator: Callable[[str], str], home: Path) -> None:
    """Give the tenant his certificate, and each member as a remote."""
    shutil.copy(Path(__file__).parent.parent / "README.md", home)
    shutil.copy(DebianImage().files().unified, home / "debian.tar.zst")
    tenant = partial(incus, {**os.environ, "INCUS_CONF": str(home / "conf")})
    token = operator("config trust add tenant --restricted --projects tenant --quiet")
    for member in lab.members:
        proof = f"--token {token}" if member is lab.members[0] else ""
        tenant(f"remote add {member.name} {member.https_address} --accept-certificate --project tenant {proof}")
    tenant("remote switch m1")


def lend_server(lab: LabCluster, home: Path) -> None:
    """Give the tenant `at-PUBLIC COMMAND`, which runs a server of his where members fetch images and copies from."""
    assert lab.network is not None
    script = home / f"at-{PUBLIC}"
    script.write_text(f'#!/bin/sh\nexec {shlex.join(lab.network.enter(lab.network.add_outsider(PUBLIC)))} "$@"\n')
    script.chmod(0o755)


class Witness:
    """The operator and a neighbour at one member. `secret` lies on the host, in the server's configuration and in the neighbour's files."""

    def __init__(self, member: LabMember, secret: str) -> None:
        self._member, self._secret = member, secret
        self._incus = partial(incus, client_environment(member))
        self._inside = f"exec of-{member.name} --project neighbour --"
        self._file = member.directory.parent / "secret"
        self._file.write_text(secret)
        self._file.chmod(0o600)
        self._incus(f"config set user.secret={secret}")
        self._incus(f"file push {self._file} of-{member.name}/secret --project neighbour")
        self._life = self._neighbour()
        self._read = 0

    def _neighbour(self) -> list[str]:
        """Return its secret, and when its init began."""
        words = self._incus(f"{self._inside} cat /secret /proc/1/stat").split()
        return [words[0], words[21]]

    def harms(self) -> Iterator[str]:
        """Yield what is wrong now."""
        if self._file.read_text() != self._secret:
            yield "a file of the host was written"
        log = self._member.log.read_bytes()
        if b"Traceback" in log[self._read :]:
            yield f"a traceback in {self._member.log}, behind byte {self._read}"
        self._read = len(log)
        try:
            ssl.get_server_certificate((self._member.address, self._member.port), timeout=SLOW_S)
        except OSError as problem:
            yield f"a new connection to its port failed: {problem}"
        try:
            begin = time.monotonic()
            self._incus(f"config set user.{self._member.name}={begin}")
            if (took := time.monotonic() - begin) > SLOW_S:
                yield f"a write of the operator took {took:.1f} s (load {os.getloadavg()[0]:.0f})"
            if (life := self._neighbour()) != self._life:
                self._life = life
                yield "the neighbour's instance was changed or started again"
        except (RuntimeError, subprocess.TimeoutExpired) as problem:
            yield str(problem)


def main(directory: Path) -> None:
    """Run the lab until it is told to end."""
    ended = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: ended.set())
    home = directory / "tenant"
    home.mkdir(parents=True)
    lab = LabCluster.in_namespaces(3, prefix="ten")
    try:
        lab.form()
        lab.wait_until_healthy()
        operator = partial(incus, client_environment(lab.members[0]))
        furnish(lab, operator, TinyImage().write_unified(home / "tiny.tar.gz"))
        admit(lab, operator, home)
        lend_server(lab, home)
        secret = f"secret-{secrets.token_hex(8)}"
        witnesses = {member.name: Witness(member, secret) for member in lab.members}
        print(f"ready: INCUS_CONF={home}/conf incus list; the members are in {lab.directory}", flush=True)
        with (directory / "witness.log").open("w", buffering=1) as log:
            while not ended.wait(5):
                for name, witness in witnesses.items():
                    log.writelines(f"{time.strftime('%T')} {name}: {harm}\n" for harm in witness.harms())
    finally:
        for member in lab.members:
            if member.log.exists():
                shutil.copy(member.log, directory)
        lab.destroy()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        main(Path(sys.argv[1]).resolve())
