"""One tiny machine, emulated, goes from member to member while a client writes to it and reads from it over one connection.

It boots once: each test finds it running, and leaves it so. Whoever dies meanwhile, the connection must hold. CI kills at a few steps of a move;
INCUS_ACTORS_EVERY_STEP=1 at every one (killed_daemon.py says what a step is), and libvirtd and the virtual socket, too: half an hour.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from killed_kit import Death, Mortals

from incus_actors.drivers.qemu.hypervisor import run_directory
from incus_actors.testing.images.tiny_machine import tiny_machine
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.machines import (
    LEDGER,
    SEGMENT,
    LedgerClient,
    has_kvm,
    helpers_of,
    join_members,
    qemu_of,
    said,
    serve_command,
)
from incus_actors.testing.lab.processes import LabMember

EVERY = bool(int(os.environ.get("INCUS_ACTORS_EVERY_STEP") or "0"))
pytestmark = pytest.mark.timeout(3600 if EVERY else 600)
BOOT_S = 200  # emulated, beside whatever else runs


@dataclass
class World:
    """m1 and m2 may run machines; the client talks to m3."""

    mortals: Mortals
    incus: Any
    client: LedgerClient

    def places(self) -> tuple[LabMember, LabMember]:
        """Return where the machine is, and the other one."""
        m1, m2, _ = self.mortals.lab.members
        return (m1, m2) if self.incus("list", "-f", "csv", "-c", "L", "v1") == "m1\n" else (m2, m1)

    def inside(self, command: str) -> str:
        return said(self.incus.run, "v1", command)

    def settled(self) -> LabMember:
        """Return where the machine is, when nothing is unfinished: it is there only, and is the one that the client has always talked to."""
        plans = {"database": "global", "query": "SELECT kind FROM plans WHERE kind NOT LIKE 'member.%'"}
        third = self.mortals.lab.members[2].client
        wait_for(lambda: not third.request("POST", "/internal/sql", plans)["Results"][0]["rows"], "no plans")
        here, other = self.places()
        assert qemu_of(here, "v1")
        assert not qemu_of(other, "v1")
        assert not list(other.directory.glob("storage-pools/*/virtual-machines*/*"))
        assert not list(other.directory.glob("instances/*"))
        wait_for(lambda: not helpers_of(other, "vsock_helper"), "no virtual socket without a machine", timeout_s=90)
        self.client.gap_s()
        assert self.inside("cat /tmp/boot") == "first\n"
        return here


@pytest.fixture(scope="module")
def world(incus_on: Callable[[LabMember], Any]) -> Iterator[World]:
    lab, machine = LabCluster.in_namespaces(3, prefix="alm"), tiny_machine()
    mortals = Mortals(lab)
    try:
        lab.form()
        lab.wait_until_healthy()
        address = join_members(lab)
        incus = incus_on(lab.members[2])
        for member in lab.members[:2]:
            incus_on(member)("config", "set", "virtual-machines.emulation=true")
        incus("cluster", "set", "m3", "scheduler.instance=manual")  # where KVM works it could run them, too
        incus("image", "import", str(machine.metadata), str(machine.disk), "--alias", "vm")
        keys = [f"-c={key}={value}" for key, value in {**machine.config(), "migration.stateful": "true"}.items()]
        incus("init", "vm", "v1", "--vm", "--target", "m1", "-n", SEGMENT, "-d", "root,size=64MiB", *keys)
        incus("config", "device", "add", "v1", "tpm", "tpm")
        incus("start", "v1", timeout=BOOT_S)
        said(incus.run, "v1", f"echo first >/tmp/boot; {serve_command(address)}")
        client = LedgerClient(address)
        try:
            yield World(mortals, incus, client)
        finally:
            client.close()
    finally:
        lab.destroy()


def test_it_moves_with_its_memory_its_disk_and_its_snapshots(world: World) -> None:
    incus, (_, other) = world.incus, world.places()
    incus("snapshot", "create", "v1", "s1")
    incus("config", "device", "set", "v1", "root", "size=65MiB")  # of which its QEMU knows nothing
    incus("move", "v1", "--target", other.name, timeout=BOOT_S)
    assert world.inside("ls /dev/tpm0") == "/dev/tpm0\n"
    assert world.settled() is other
    assert len(list(other.directory.glob("storage-pools/default/virtual-machines-snapshots/v1/s1/root.img"))) == 1
    incus("snapshot", "delete", "v1", "s1")


def test_an_evacuation_lets_it_run_on(world: World) -> None:
    here, other = world.places()
    world.incus("cluster", "evacuate", "--force", here.name, timeout=BOOT_S)
    assert world.settled() is other
    world.incus("cluster", "restore", "--force", here.name, timeout=BOOT_S)
    assert world.settled() is here


def test_what_keeps_it_from_moving_is_told(world: World, tmp_path: Path) -> None:
    incus, (here, other) = world.incus, world.places()
    assert has_kvm() or "KVM" in incus.fails("move", "v1", "--target", "m3")
    assert "its name, project or configuration changes" in incus.fails("move", "v1", "v2", "--target", other.name)
    (tmp_path / "disk.img").write_bytes(bytes(1 << 20))
    incus("config", "device", "add", "v1", "more", "disk", f"source={tmp_path / 'disk.img'}")
    assert 'device "more" is written to on the host' in incus.fails("move", "v1", "--target", other.name)
    incus("config", "device", "remove", "v1", "more")
    assert world.settled() is here


def test_its_virtual_socket_is_replaced_when_that_dies(world: World) -> None:
    here, _ = world.places()
    (helper,) = helpers_of(here, "vsock_helper")
    os.kill(helper, signal.SIGKILL)
    assert world.settled() is here


def _kill_beside(member: LabMember, what: str) -> None:
    """Kill what a member has of this kind just now, if anything."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, ValueError):
        pid_file = run_directory(member.directory) / "libvirtd.pid"
        for pid in [int(pid_file.read_text())] if what == "libvirtd" else helpers_of(member, what):
            os.kill(pid, signal.SIGKILL)


def _move_and_kill(world: World, whose: int, step: int | str, what: str) -> None:
    """Move it; `what` of the old place (0) or the new one (1) dies at a step of that daemon."""
    mortals, places = world.mortals, world.places()
    command, member = ["move", "v1", "--target", places[1].name], places[whose]
    if what == "daemon":
        assert mortals.run(world.incus, command, member, member, Death(step)) or isinstance(step, int)
        return
    moving = threading.Thread(target=lambda: world.incus.run(*command, timeout=BOOT_S))
    with mortals.armed(member, 0):
        moving.start()
        wait_for(lambda: len(mortals.steps(member)) >= int(step) or not moving.is_alive(), "the step", every_s=0.002)
        _kill_beside(member, what)
        moving.join()


#: Whose daemon dies, at which step; whether the machine has moved then. It is paused on both members at each of them
DEATHS = [
    pytest.param(0, "proposal: UPDATE", False, id="the old one before the switch"),
    pytest.param(0, "proposed: UPDATE", True, id="the old one after the switch"),
    pytest.param(1, "qemu: nbd-server-stop", False, id="the new one when all is there"),
    pytest.param(1, "qemu: resume", True, id="the new one before it runs"),
]


@pytest.mark.parametrize(("whose", "step", "moved"), DEATHS)
def test_whichever_daemon_dies_it_runs_on_in_one_place(world: World, whose: int, step: str, moved: bool) -> None:
    places = world.places()
    _move_and_kill(world, whose, step, "daemon")
    assert world.settled() is places[moved]


@pytest.mark.may_skip
@pytest.mark.skipif(not EVERY, reason="long: INCUS_ACTORS_EVERY_STEP=1")
@pytest.mark.parametrize("what", ["daemon", "libvirtd", "vsock_helper"])
@pytest.mark.parametrize("whose", [0, 1], ids=["old", "new"])
def test_whoever_dies_at_any_step(world: World, whose: int, what: str) -> None:
    places = world.places()
    with world.mortals.armed(places[whose], 0):
        world.incus("move", "v1", "--target", places[1].name, timeout=BOOT_S)
        world.settled()
    for number, step in enumerate(world.mortals.steps(places[whose]), 1):
        if what == "daemon" or not step.startswith("file"):  # the others are killed from outside: files follow too fast
            print(f"{what} at step {number}, {step}", flush=True)
            _move_and_kill(world, whose, number, what)
            world.settled()


def test_its_disk_has_all_that_was_written(world: World) -> None:
    """The last one: the client ends."""
    written = world.client.close()
    assert not world.client.error
    assert world.inside(f"echo 3 >/proc/sys/vm/drop_caches; cat {LEDGER}") == written
