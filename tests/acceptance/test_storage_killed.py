"""kill -9 of a daemon between any two steps of making and removing pools, networks, volumes, snapshots and instances, also of
images that one member fetches from outside, another one copies from it and unpacks meanwhile: running the command again (or giving up: the opposite) ends it, and nothing is left over. And rounds of volumes and
snapshots leak nothing (200 of them: tests/drivers/storage/btrfs/test_driver.py).

A step is whatever outlives the process (killed_daemon.py). ONLY WITH INCUS_ACTORS_EVERY_STEP=1 (2, 3) IS IT KILLED AT
EVERY STEP, once (twice, three times over, see `_every`): right before the 1st, 2nd, 3rd … one, until the command ends
before the number is reached. That takes about a quarter of an hour each time. WITHOUT IT, AS IN CI, ONE STEP OF EACH
MAKING OR REMOVING IS CHOSEN: making and removing and the kinds of steps (file, program, proposal …) take turns from seed
to seed and from test to test, the step of a kind is drawn. The seed is printed; INCUS_ACTORS_SEED chooses it.
"""

from __future__ import annotations

import os
import random
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from image_kit import image_server, offer, trust
from killed_kit import Death, Mortals, Several, Things, rows_of, things_of

from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.processes import LabMember

EVERY = int(os.environ.get("INCUS_ACTORS_EVERY_STEP") or "0")
LONG = bool(os.environ.get("INCUS_ACTORS_LONG_WORK"))
SEED = int(os.environ.get("INCUS_ACTORS_SEED") or time.time_ns() % 1_000_000)


@pytest.fixture(scope="module")
def mortals(incus_on: Callable[..., Any], unified: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mortals]:
    """Three members, a pool "base" on btrfs, volumes to make snapshots of, an image, and another one on a slow server."""
    lab = LabCluster.in_namespaces(3, prefix="ask")
    trust(lab)
    mortals = Mortals(lab)
    try:
        lab.form()
        lab.wait_until_healthy()
        incus = incus_on(lab.members[0])
        incus("config", "set", "cluster.offline_threshold=2", "cluster.images_minimal_replica=1")
        incus("storage", "create", "base", "btrfs")
        incus("image", "import", str(unified), "--alias", "tiny")
        for name in ("m1", "m2"):
            incus("storage", "volume", "create", "base", f"v-{name}", "--target", name)
            incus("storage", "volume", "snapshot", "create", "base", f"v-{name}", "s0")
        tree = tmp_path_factory.mktemp("server") / "tree"
        mortals.image, _ = offer(tree, "1")
        with image_server(lab, tree) as server:
            server.faults.slow_s = 0.02
            incus("remote", "add", "slow", server.url, "--protocol", "simplestreams")
            if EVERY or LONG:
                mortals.archive = tree.parent / "i1.tar"
                incus("create", "tiny", "i1", "-s", "base", "--target", "m1")
                incus("export", "i1", str(mortals.archive), "--compression", "none")
            yield mortals
            incus("remote", "remove", "slow")
        assert mortals.deaths >= mortals.rounds * 0.75, f"{mortals.deaths} deaths in {mortals.rounds} rounds"
    finally:
        lab.destroy()


@dataclass(frozen=True)
class Kind:
    """How one kind of thing is made, found (its list, its name) and removed; NAME is whose steps are counted, IMAGE the fingerprint
    of one that is on another server."""

    make: str
    remove: str
    listed: str
    name: str

    def there(self, member: LabMember, doer: str, image: str) -> str:
        """ "" if there is none, else its status."""
        for row in member.client.get(f"{self.listed.replace('NAME', doer)}?recursion=1"):
            if row["name"].rpartition("/")[2] == self.name:
                return str(row.get("status", "Created"))
        fetched = "IMAGE" in self.remove and f"/1.0/images/{image}" in member.client.get("/1.0/images")
        return "Fetched" if fetched else ""


FETCHED = "instance of an image on another server"
VOLUMES = "/1.0/storage-pools/base/volumes/custom"
KINDS = {
    "btrfs pool": Kind("storage create fast btrfs", "storage delete fast", "/1.0/storage-pools", "fast"),
    "dir pool": Kind("storage create plain dir", "storage delete plain", "/1.0/storage-pools", "plain"),
    "network": Kind(
        "network create br7 ipv4.address=10.77.7.1/24 ipv4.nat=true ipv6.address=none",
        "network delete br7",
        "/1.0/networks",
        "br7",
    ),
    "volume": Kind(
        "storage volume create base v1 size=20MiB --target NAME",
        "storage volume delete base v1",
        VOLUMES,
        "v1",
    ),
    "snapshot": Kind(
        "storage volume snapshot create base v-NAME s1",
        "storage volume snapshot delete base v-NAME s1",
        f"{VOLUMES}/v-NAME/snapshots",
        "s1",
    ),
    "instance": Kind("create tiny c1 -s base --target NAME", "delete c1", "/1.0/instances", "c1"),
    "unpacked instance": Kind("create tiny c1 -s default --target NAME", "delete c1", "/1.0/instances", "c1"),
    "copy": Kind("copy i1 c1 --target NAME", "delete c1", "/1.0/instances", "c1"),
    "import": Kind("import FILE c1", "delete c1", "/1.0/instances", "c1"),
    "move": Kind("move i1 c1 --target m2", "move c1 i1 --target m1", "/1.0/instances", "c1"),
    "snapshot of an instance": Kind(
        "snapshot create i1 s1", "snapshot delete i1 s1", "/1.0/instances/i1/snapshots", "s1"
    ),
    FETCHED: Kind(
        "create slow:busybox/1 c1 -s default --target NAME", "delete c1 ; image delete IMAGE", "/1.0/instances", "c1"
    ),
}

#: The first member has the request. Whose steps are counted, and who dies at one of them.
PLACES = {"coordinator": (0, 0), "executor": (1, 1), "coordinator at a step of the executor": (1, 0)}


class Rounds:
    """One kind of thing and one place: what is there before and after making it, and all the deaths."""

    def __init__(self, mortals: Mortals, client: Any, what: str, place: str) -> None:
        kind, (doer, victim) = KINDS[what], PLACES[place]
        self.mortals, self.client, self.kind, self.where = mortals, Several(client), kind, f"{what} ({place})"
        self.doer, self.victim = mortals.lab.members[doer], mortals.lab.members[victim]
        self.commands = {
            True: kind.make.replace("NAME", self.doer.name).replace("FILE", str(mortals.archive)).split(),
            False: kind.remove.replace("NAME", self.doer.name).replace("IMAGE", mortals.image).split(),
        }
        self.steps: dict[bool, list[str]] = {}
        self.things: dict[bool, list[Things]] = {}
        self.rows: list[str] = []

    def undisturbed(self) -> None:
        """Make and remove it; the first time twice, since that makes directories that stay, and unpacks the image."""
        known = " ".join(self.commands[True])
        for _ in range(1 if known in self.mortals.known else 2):
            for making in (True, False):
                with self.mortals.armed(self.doer, 0):
                    self.client(*self.commands[making])
                    time.sleep(0.2)
                    self.steps[making] = self.mortals.steps(self.doer)
                self.things[making] = self.mortals.things()
            self.rows = rows_of(self.mortals.lab.members[2])
        self.mortals.known.add(known)

    def killed(self, making: bool, death: Death) -> bool:
        """One death. Return False if the command ended without it."""
        if not making:
            self.client(*self.commands[True])
        died = self.mortals.run(self.client, self.commands[making], self.doer, self.victim, death)
        where = f"{self.where}, {'making' if making else 'removing'}, {death}"
        for then in (making, False) if not death.gives_up else (not making, False):
            self._again(then, where)
            self.mortals.wait_for_things(self.things[then], where)
            where += ", and then removed"
        for member in (
            self.mortals.lab.members if "move i1" not in self.kind.make else ()
        ):  # each gives it another volume
            self.mortals.wait_for_rows(member, self.rows, where)
        return died

    def _done(self, making: bool) -> bool:
        """What a plan has not finished yet may look made, and be undone in a moment."""
        member = self.mortals.lab.members[0]
        if making and member.client.get("/internal/plans"):  # first: it may be undone between the two questions
            return False
        status = self.kind.there(member, self.doer.name, self.mortals.image)
        return status in ("Created", "Stopped") if making else not status

    def _again(self, making: bool, where: str) -> None:
        """Run the command until it has done its work; a member may still be coming back."""
        for _ in range(20):
            if self._done(making):
                return
            said = self.client.run(*self.commands[making])
            if said.returncode == 0:
                break
            time.sleep(0.5)
        wait_for(lambda: self._done(making), f"{where}: run again: {said.stderr.strip()}")


def _chosen(steps: list[str], turn: int, rng: random.Random) -> int:
    """The number of one step: kinds ("program", "file" …) take turns."""
    kinds = sorted({step.partition(":")[0] for step in steps})
    kind = kinds[turn % len(kinds)]
    return rng.choice([number for number, step in enumerate(steps, 1) if step.startswith(f"{kind}:")])


#: Where each kind dies in CI. Pools in directories, volumes and instances of images that are here have no steps but those of others.
IN_CI = {
    "btrfs pool": ["coordinator"],
    "network": ["coordinator at a step of the executor"],
    "snapshot": ["executor"],
    "instance": ["coordinator at a step of the executor"],
    FETCHED: ["coordinator", "executor"],
}
#: Long work on an instance that is there: with INCUS_ACTORS_LONG_WORK=1, or at every step
LONG_WORK = {
    "copy": ["coordinator", "executor"],
    "import": ["coordinator"],
    "move": ["coordinator", "coordinator at a step of the executor"],
    "snapshot of an instance": ["coordinator"],
}
CASES = [
    (what, place)
    for what in KINDS
    for place in PLACES
    if place in (LONG_WORK if LONG else IN_CI).get(what, ()) or (EVERY and place in LONG_WORK.get(what, PLACES))
]


@pytest.mark.timeout(3600 if EVERY else 300)
@pytest.mark.parametrize(("what", "place"), CASES)
def test_killed_at_a_step_and_run_again(
    mortals: Mortals, incus_on: Callable[..., Any], what: str, place: str, request: pytest.FixtureRequest
) -> None:
    rounds = Rounds(mortals, incus_on(mortals.lab.members[0]), what, place)
    rounds.undisturbed()
    seed = SEED + 1000 * (
        getattr(request.node, "execution_count", 1) - 1
    )  # run again after a failure it dies elsewhere
    turn = seed + list(KINDS).index(what) * 3 + list(PLACES).index(place)
    for making in (True, False) if EVERY else (turn % 2 == 0 or what == FETCHED,):
        steps, deaths, begin = rounds.steps[making], 0, time.monotonic()
        rng = random.Random(f"{seed} {what} {place} {making}")
        if EVERY:
            for variant in range(EVERY):
                deaths += _every(rounds, making, variant, rng)
        else:
            death = Death(_chosen(steps, turn // 2, rng), rng.random() < 0.5, rng.random() < 0.5)
            print(f"seed {seed}: {rounds.where}, {'making' if making else 'removing'}: {death}")
            deaths += rounds.killed(making, death)
        report = f"{rounds.where}, {'making' if making else 'removing'}: {deaths} deaths, {len(steps)} steps"
        print(f"STEPS {report}, {time.monotonic() - begin:.0f} s", *steps, sep="\n   ")


def _every(rounds: Rounds, making: bool, variant: int, rng: random.Random) -> int:
    """Die at every step; return how many there were.

    The first time, deaths with a new daemon at once or later and with the command run again or given up take turns; the
    second time it is the other way round; the third time the new daemon dies as well, somewhere in its repairs.
    """
    number = 1
    while rounds.killed(
        making,
        Death(
            step=number,
            at_once=(number + variant) % 2 == 0,
            gives_up=variant < 2 and (number // 2 + variant) % 2 == 0,
            again_at=rng.randint(1, 12) if variant == 2 else 0,
        ),
    ):
        number += 1
    return number - 1


#: What reads an instance that stays, or gives it other files.
READING = {
    "export": "export i1 FILE --compression none",
    "publish": "publish i1 --alias published --compression none",
    "rebuild": "rebuild tiny i1",
}


@pytest.mark.skipif(not (EVERY or LONG), reason="takes minutes: INCUS_ACTORS_LONG_WORK=1")
@pytest.mark.may_skip
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("what", READING)
def test_killed_while_an_instance_is_read_or_rebuilt(
    mortals: Mortals, incus_on: Callable[..., Any], what: str, tmp_path: Path
) -> None:
    """Asked for at a member that has not the instance; the one that has it dies."""
    owner, client = mortals.lab.members[0], Several(incus_on(mortals.lab.members[2]))
    command = READING[what].replace("FILE", str(tmp_path / "file")).split()
    volume, backups = owner.directory / "storage-pools/base/containers/i1", "/1.0/instances/i1/backups"
    images = set(owner.client.get("/1.0/images"))

    def files() -> list[str]:
        return sorted(str(path.relative_to(volume)) for path in volume.rglob("*"))

    def tidy() -> None:
        """Remove what may be there by right: a whole backup, which the client would have removed, and a whole image."""
        wait_for(lambda: not owner.client.get("/internal/plans"), f"{what}: all plans end")
        kept = owner.directory / "backups/custom"
        wait_for(lambda: len(owner.client.get(backups)) == len(list(kept.glob("*/*"))), f"{what}: halves go")
        for file in kept.glob("*/*"):
            with tarfile.open(file) as archive:
                assert "backup/container/rootfs" in archive.getnames()
            owner.client.run("DELETE", f"{backups}/{file.name}")
        for url in set(owner.client.get("/1.0/images")) - images:  # the client gives it its alias afterwards
            owner.client.run("DELETE", url)
            its = f"*/images/{url.rpartition('/')[2]}*"
            wait_for(lambda its=its: not list(owner.directory.parent.glob(its)), f"{what}: the files of the image go")

    for _ in range(2):  # the first time makes directories that stay
        with mortals.armed(owner, 0):
            client(*command)
            time.sleep(0.2)
            steps = mortals.steps(owner)
        tidy()
    things, expected, rng = mortals.things(), files(), random.Random(f"{SEED} {what}")
    numbers = range(1, len(steps) + 1)
    for number in numbers if EVERY else sorted(rng.sample(numbers, min(5, len(steps)))):
        where = f"{what} dies at step {number} of {len(steps)}: {steps[number - 1]}"
        print(where)
        (tmp_path / "file").unlink(missing_ok=True)
        mortals.run(client, command, owner, owner, Death(number, rng.random() < 0.5))
        tidy()
        mortals.wait_for_things(things, where)
        assert files() == expected, where
        client(*command)
        tidy()


#: What changes an instance that runs, or its copy: the command, who has the file afterwards, and what it may say. Before it, it says
#: "now" in r1 on m1, "then" in r1's snapshot s0 and in the copy r2 on m2.
CHANGING = {
    "restore": ("snapshot restore r1 s0", "r1", ("now", "then")),
    "refresh": ("copy r1 r2 --refresh", "r2", ("then", "now")),
    "move": ("move r1 --target m2", "r1", ("now", "now")),
    "move to another pool": ("move r1 --storage default", "r1", ("now", "now")),
}


@pytest.mark.skipif(not (EVERY or LONG), reason="takes minutes: INCUS_ACTORS_LONG_WORK=1")
@pytest.mark.may_skip
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("what", "victim"), [("restore", 0), ("refresh", 1), ("move", 0), ("move", 1), ("move to another pool", 0)]
)
def test_killed_while_a_running_instance_is_worked_on(
    mortals: Mortals, incus_on: Callable[..., Any], what: str, victim: int
) -> None:
    """Afterwards it runs, has all of before or all of after, and nothing is left when it is deleted."""
    dying, incus = mortals.lab.members[victim], incus_on(mortals.lab.members[2])
    command, holder, (before, after) = CHANGING[what]

    def one_round(number: int) -> list[str]:
        incus("launch", "tiny", "r1", "-s", "base", "--target", "m1", "-c", "boot.host_shutdown_action=force-stop")
        incus("exec", "r1", "--", "sh", "-c", "echo then | tee /a >/b")
        incus("snapshot", "create", "r1", "s0")
        incus("copy", "r1", "r2", "--target", "m2")
        incus("exec", "r1", "--", "sh", "-c", "echo now | tee /a >/b")
        mortals.run(incus, command.split(), dying, dying, Death(number or 10_000, rng.random() < 0.5))
        steps = mortals.steps(dying)
        wait_for(lambda: not dying.client.get("/internal/plans"), "all plans end")
        wait_for(lambda: incus.run("exec", "r1", "--", "true").returncode == 0, "it runs")
        found = {incus("file", "pull", f"{holder}/{name}", "-").strip() for name in "ab"}
        assert found in ([{before}, {after}] if number else [{after}])
        assert incus("list", "^r", "-f", "csv", "-c", "nS").split() == ["r1,1", "r2,1"]
        incus("delete", "-f", "r1", "r2")
        return steps

    rng = random.Random(f"{SEED} {what} {victim}")
    steps = [one_round(0) for _ in range(2)][-1]  # the first time makes directories that stay
    mortals.rounds -= 2
    things, numbers = mortals.things(), range(1, len(steps) + 1)
    for number in numbers if EVERY else sorted(rng.sample(numbers, min(5, len(steps)))):
        where = f"{what}: {dying.name} dies at step {number} of {len(steps)}: {steps[number - 1]}"
        print(where)
        one_round(number)
        mortals.wait_for_things(things, where)


@pytest.mark.timeout(400)
def test_forty_rounds_through_the_api_leak_nothing(mortals: Mortals, incus_on: Callable[..., Any]) -> None:
    member = mortals.lab.members[1]
    incus, at_first = incus_on(member), mortals.things()
    incus("storage", "create", "loop", "btrfs")
    root = member.directory / "storage-pools/loop"

    def subvolumes() -> str:
        done = subprocess.run(
            ["btrfs", "subvolume", "list", "-o", str(root)], capture_output=True, text=True, check=True
        )
        return "\n".join(line.split(" path ")[1] for line in done.stdout.splitlines())

    post = member.client
    volumes = "/1.0/storage-pools/loop/volumes/custom"
    before, files = (things_of(member), subvolumes()), sorted(str(p) for p in root.rglob("*"))
    for number in range(42):
        if number == 30:  # the kernel removes subvolumes later (asked to write, now); only then their groups can go
            for what in ("filesystem", "subvolume"):
                subprocess.run(["btrfs", what, "sync", str(root)], check=True, capture_output=True)
        name = f"v{number % 7}"
        post.run(
            "POST", f"{volumes}?target=m2", {"name": name, "config": {"size": "10MiB"}, "content_type": "filesystem"}
        )
        post.run("POST", f"{volumes}/{name}/snapshots?target=m2", {"name": "s1"})
        post.run("POST", f"{volumes}/{name}/snapshots?target=m2", {"name": "s2"})
        post.run("DELETE", f"{volumes}/{name}/snapshots/s1?target=m2")
        post.run("DELETE", f"{volumes}/{name}?target=m2")
    assert (things_of(member), subvolumes()) == before
    assert sorted(str(p) for p in root.rglob("*")) == files
    groups = subprocess.run(["btrfs", "qgroup", "show", str(root)], capture_output=True, text=True, check=False).stdout
    assert len(groups.splitlines()) < 70  # of 126 subvolumes that have come and gone
    incus("storage", "delete", "loop")
    mortals.wait_for_things(at_first, "the pool is gone")
