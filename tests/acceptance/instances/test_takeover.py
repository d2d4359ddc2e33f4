"""A server is cut off, stopped, dies with everything on it, and loses its disk: its instance counts on elsewhere from a copy on another local disk, and never
in two places at once."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from incus_actors.drivers.networks.announcements import RARP
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.counting import RC, copied, lives, power_cut

HWADDR = "00:16:3e:00:00:42"


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


@pytest.fixture
def lan(cluster: LabCluster) -> Iterator[None]:
    """A bridge of each member, into the network between them, and one that only m1 has."""
    network = cluster.network
    assert network is not None
    namespaces = [network.namespace(number + 1) for number in range(len(cluster.members))]
    for inside in namespaces:
        ip(f"link add {inside}l master {network.bridge} up type veth peer name uplink netns {inside}")
        # Without ARP: else it answers for the member's address, which is unreachable for a while when the bridge has gone.
        ip(f"-n {inside} link add lan up arp off type bridge")
        ip(f"-n {inside} link set uplink master lan up")
    ip(f"-n {namespaces[0]} link add mine type bridge")
    yield
    ip(f"-n {namespaces[0]} link del mine")
    for inside in namespaces:
        ip(f"-n {inside} link del uplink")
        ip(f"-n {inside} link del lan")


@pytest.fixture
def counting(cluster: LabCluster, lan: None, image: str, incus_on, tmp_path: Path) -> Iterator[None]:
    """An instance on m2 that counts, in a pool on its own disk, and notes on an attached volume each time that it begins."""
    if shutil.which("mkfs.btrfs", path="/usr/sbin:/sbin:/usr/bin:/bin") is None:
        pytest.skip("needs btrfs-progs")
    incus = incus_on(cluster.members[0])
    for member in cluster.members:
        incus("storage", "create", "near", "btrfs", "size=256MiB", "--target", member.name)
        incus("network", "create", "takeover", "--target", member.name)
    incus("storage", "create", "near", "btrfs")
    incus("network", "create", "takeover", "ipv4.address=none", "ipv6.address=none")
    incus("init", image, "v1", "--target", "m2", "--storage", "near", "-c", "user.actors.ha=auto")
    incus("storage", "volume", "create", "near", "data", "--target", "m2")
    incus("config", "device", "add", "v1", "data", "disk", "pool=near", "source=data", "path=/data")
    incus("config", "device", "add", "v1", "lan", "nic", "nictype=bridged", "parent=lan", f"hwaddr={HWADDR}")
    (tmp_path / "rc").write_text(RC + 'echo "$life" >> /data/begun\n')
    incus("file", "push", "--mode", "0755", str(tmp_path / "rc"), "v1/etc/rc")
    incus("start", "v1")
    yield
    incus("delete", "--force", "v1")
    for member in cluster.members:
        for volume in incus("storage", "volume", "list", "near", "type=custom", "-f", "csv", "-c", "nL").splitlines():
            name, _, location = volume.partition(",")
            if location == member.name:
                incus("storage", "volume", "delete", "near", name, "--target", location)
    incus("storage", "delete", "near")
    incus("network", "delete", "takeover")


@pytest.fixture
def switch(cluster: LabCluster) -> Iterator[socket.socket]:
    """Hears the announcements that reach the bridge between the members."""
    assert cluster.network is not None
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as heard:
        heard.bind((cluster.network.bridge, RARP))
        heard.settimeout(60)
        yield heard


def remounted(pool: Path, how: str) -> bool:
    """Return whether the kernel did it: not while somebody has a file open for writing."""
    return subprocess.run(["mount", "-o", f"remount,{how}", pool], check=False, capture_output=True).returncode == 0


def is_live(namespace: str, interface: str) -> bool:
    """Return whether the guard of a member lets the frames of an interface pass for a limited time."""
    rules = subprocess.run(
        ["ip", "netns", "exec", namespace, "nft", "list", "ruleset"], check=True, capture_output=True
    )
    return f'"{interface}" timeout'.encode() in rules.stdout


@pytest.mark.timeout(300)
def test_an_instance_outlives_its_server(
    cluster: LabCluster, image: str, counting: None, switch: socket.socket, incus_on
) -> None:
    assert cluster.network is not None
    assert cluster.directory is not None

    def protected() -> str:
        """Where it runs, once another member's copy has something of its present life."""
        rows = cluster.members[0].client.get("/internal/ha")["instances"]
        if not rows or not rows[0]["goes_to"]:
            return ""
        holder = next(member for member in cluster.members if member.name == rows[0]["goes_to"])
        owner = next(member for member in cluster.members if member.name == rows[0]["member"])
        now = lives(owner, "v1")
        followed = len(now) >= begun and copied(holder, max(now, key=lambda life: now[life][-1]))
        return owner.name if followed else ""

    def elsewhere() -> bool:
        """Whether another member runs it, and it has counted there."""
        return any(len(lives(member, "v1")) == begun + 1 for member in cluster.members if member is not broken)

    begun = 1
    for how in ("cut", "stopped", "dead", "without a disk", "dead while it is evacuated"):
        name = wait_for(protected, f"protection before a server is {how}", timeout_s=60)
        broken = next(member for member in cluster.members if member.name == name)
        number = cluster.members.index(broken) + 1
        pool = broken.directory / "storage-pools/near"
        match how:
            case "without a disk":  # what btrfs does at an error
                wait_for(partial(remounted, pool, "ro"), "a pool that takes nothing more", timeout_s=60)
            case "cut":
                cluster.network.cut(number)
            case "stopped":
                broken.signal(signal.SIGSTOP)
            case "dead while it is evacuated":  # its init doesn't listen, so that waits for the instance to stop
                other = next(member for member in cluster.members if member is not broken)
                state = partial(other.client.get, f"/1.0/cluster/members/{name}")
                other.client.request("POST", f"/1.0/cluster/members/{name}/state", {"action": "evacuate"})
                wait_for(lambda state=state: state()["status"] != "Online", "an evacuation")
                power_cut(broken)
            case _:
                power_cut(broken)
        wait_for(elsewhere, f"the instance runs though {name} is {how}", timeout_s=60)
        assert {switch.recv(100)[6:12].hex(":") for _ in range(3)} == {HWADDR}, "the switch is told where it is now"
        match how:
            case "without a disk":
                assert remounted(pool, "rw")
            case "cut":
                cluster.network.heal(number)
            case "stopped":
                broken.signal(signal.SIGCONT)
            case _:
                broken.start()
        if how == "dead while it is evacuated":
            broken.wait_until_ready(60)
            wait_for(lambda state=state: state()["status"] == "Evacuated", "the evacuation ends", timeout_s=60)
            other.client.request("POST", f"/1.0/cluster/members/{name}/state", {"action": "restore", "mode": "skip"})
        wait_for(cluster.healthy, f"{name} is back", timeout_s=60)
        begun += 1

    wait_for(protected, "protection in the end", timeout_s=60)
    whole: dict[str, list[float]] = {}
    for member in cluster.members:
        for life, moments in lives(member, "v1").items():
            whole.setdefault(life, []).extend(moments)
    assert len(whole) == 6
    times = sorted((min(moments), max(moments)) for moments in whole.values())
    for (_, end), (begin, _) in pairwise(times):
        assert end < begin, "two lives counted at the same time"
    incus = incus_on(cluster.members[0])
    current = incus("exec", "v1", "--", "cat", "/counted").split("\n")
    assert len({line.partition(" ")[0] for line in current if line}) == 6, "each life went on from the one before"
    assert set(incus("exec", "v1", "--", "cat", "/data/begun").split()) == set(whole), "and so did its volume"

    # The next daemon goes on renewing what lets frames pass, also of a nic that names a network, and came after the start.
    incus("config", "device", "add", "v1", "late", "nic", "network=takeover", "host_name=latehost")
    owner = next(member for member in cluster.members if member.name == wait_for(protected, "protection"))
    inside = cluster.network.namespace(cluster.members.index(owner) + 1)
    wait_for(partial(is_live, inside, "latehost"), "a lease for the nic")
    owner.stop()
    subprocess.run(["ip", "netns", "exec", inside, "nft", "flush", "ruleset", "bridge"], check=True)
    owner.start()
    wait_for(partial(is_live, inside, "latehost"), "a lease for the nic from the next daemon", timeout_s=60)
    wait_for(cluster.healthy, "the daemon is back", timeout_s=60)
    incus("config", "device", "remove", "v1", "late")

    def moves_to_its_copy() -> bool:
        """Whether only the last difference has travelled: a copy that has just failed to follow is not relied on."""
        old = next(
            member for member in cluster.members if member.name == wait_for(protected, "protection before a move")
        )
        copy = cluster.members[0].client.get("/internal/ha")["instances"][0]["goes_to"]
        incus("move", "v1", "--target", copy)
        assert incus("list", "v1", "-f", "csv", "-c", "sL").strip() == f"RUNNING,{copy}"
        return "which had a copy" in old.log.read_text()

    assert any(moves_to_its_copy() for _ in range(3))

    def without_a_copy() -> set[str]:
        (row,) = cluster.members[0].client.get("/internal/ha")["instances"]
        return {member.name for member in cluster.members} - {row["member"], *(one["member"] for one in row["copies"])}

    (third,) = wait_for(without_a_copy, "a member without a copy", timeout_s=60)
    incus("move", "v1", "--target", third)
    assert set(incus("exec", "v1", "--", "cat", "/data/begun").split()) > set(whole), "its volume has come along"

    # A plain directory has copies, too, of one moment: for that the instance stands still
    incus("launch", image, "d1", "--target", "m1", "-c", "user.actors.ha=auto")
    places = [member.directory / "storage-pools/default/replicas" for member in cluster.members if member.name != "m1"]
    wait_for(
        lambda: [t for place in places for t in place.glob("[0-9]*/tree/rootfs/bin")],
        "a copy of a directory",
        timeout_s=60,
    )
    assert incus("exec", "d1", "--", "echo", "goes on") == "goes on\n"

    def why(name: str) -> str:
        rows = cluster.members[0].client.get("/internal/ha")["instances"]
        return next(row["reason"] for row in rows if row["name"] == name)

    wait_for(lambda: "follow every 60 s" in why("d1"), "the reason why nobody would go on with it by himself")
    incus("init", image, "b1", "--target", "m1", "--storage", "near", "--network", "mine", "-c", "user.actors.ha=auto")
    wait_for(lambda: 'it has no bridge "mine"' in why("b1"), "the reason why nobody else could run it", timeout_s=60)
    incus("launch", image, "u1", "--target", "m1")
    rehearsed = cluster.members[1].client.get("/internal/ha?kill=m1")
    assert rehearsed["unprotected"] == [{"name": "u1", "project": "default", "member": "m1"}]
    incus("delete", "--force", "d1", "b1", "u1")
