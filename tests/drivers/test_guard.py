"""The guard as a program: it freezes at the line whoever is alive, and its successor finds what it had."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_kit import until
from copies_kit import guards
from netns_kit import ip, namespace, needs_network

from incus_actors.clock import moment
from incus_actors.drivers import guard as guard_module
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.guard import Guard, GuardedNic, Held
from incus_actors.drivers.lxc import guard_process
from incus_actors.tasks import spawn


@pytest.fixture
def group(tmp_path: Path):
    """Make files that stand for those of control groups; the guard ends when they have gone."""

    def make(name: str) -> Path:
        file = tmp_path / "groups" / name / "freezer.state"
        file.parent.mkdir(parents=True)
        file.write_text("FROZEN")
        return file

    yield make
    shutil.rmtree(tmp_path / "groups")


async def test_what_is_behind_its_line_is_frozen_whoever_is_alive(tmp_path: Path, group: Callable[[str], Path]) -> None:
    bound, free, late = (group(name) for name in ("bound", "free", "late"))
    guard = Guard(tmp_path, "incus_actors_test")
    assert await guard.lines() == {}
    now = moment()
    line = now.plus(400)
    assert await guard.hold([Held(bound, line), Held(free, None), Held(late, now)]) == {}
    assert [file.read_text() for file in (bound, free, late)] == ["THAWED", "THAWED", "FROZEN"]
    guard.close()  # the daemon is gone
    await until(lambda: bound.read_text() == "FROZEN")
    assert not line.is_ahead_of(moment())
    assert free.read_text() == "THAWED"

    guard = Guard(tmp_path, "incus_actors_test")
    assert await guard.lines() == {bound: line, free: None, late: now}
    await guard.hold([Held(bound, moment().plus(60_000))])
    assert bound.read_text() == "THAWED"
    for pid in guards(tmp_path):
        os.kill(pid, signal.SIGKILL)
    with pytest.raises(DriverError):
        await guard.lines()
    assert set(await guard.lines()) == {bound, late}, "another one, which knows no lines: what had one is frozen"
    assert [file.read_text() for file in (bound, free)] == ["FROZEN", "THAWED"]
    await guard.drop([bound, late])
    guard.close()


async def test_a_group_that_can_t_be_frozen_is_named(tmp_path: Path, group: Callable[[str], Path]) -> None:
    here, gone = group("here"), tmp_path / "groups" / "gone" / "freezer.state"
    guard = Guard(tmp_path, "incus_actors_test")
    assert await guard.hold([Held(here, None), Held(gone, None)]) == {str(gone): "No such file or directory"}
    guard.close()


async def test_a_freezer_that_refuses_is_named_and_asked_again(tmp_path: Path, group: Callable[[str], Path]) -> None:
    file, guard = group("bound"), Guard(tmp_path, "incus_actors_test")
    await guard.hold([Held(file, moment().plus(60_000))])
    file.unlink()
    file.symlink_to("/dev/full")
    assert await guard.hold([Held(file, moment())]) == {str(file): "No space left on device"}
    (tmp_path / "mended").touch()
    (tmp_path / "mended").replace(file)
    await until(lambda: file.read_text() == "FROZEN")
    guard.close()


async def test_a_guard_that_answers_while_our_loop_stands_still_is_left_alone(
    tmp_path: Path, group: Callable[[str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    here = group("here")
    guard = Guard(tmp_path, "incus_actors_test")
    assert await guard.hold([Held(here, None)]) == {}
    monkeypatch.setattr(guard_module, "ANSWER_S", 0.5)
    (pid,) = guards(tmp_path)
    os.kill(pid, signal.SIGSTOP)
    asked = spawn(guard.lines(), name="asked")
    for _ in range(9):  # until it is asked
        await asyncio.sleep(0)
    os.kill(pid, signal.SIGCONT)
    assert select.select([guard._socket], [], [], 60)[0]
    time.sleep(0.6)
    assert await asked == {here: None}
    guard.close()


async def test_a_daemon_has_a_guard_before_it_has_loaded_anything(tmp_path: Path, group: Callable[[str], Path]) -> None:
    """The one before may have ended with the daemon before: what had a line runs on until somebody freezes it."""
    guard_process.resume(tmp_path)
    assert not guards(tmp_path), "nothing has a line"
    bound, free = group("bound"), group("free")
    guard = Guard(tmp_path, "incus_actors_test")
    await guard.hold([Held(bound, moment().plus(60_000)), Held(free, None)])
    for pid in guards(tmp_path):
        os.kill(pid, signal.SIGKILL)
    guard.close()
    await until(lambda: not guards(tmp_path))
    for _ in range(5):  # as the daemon does again, if it looks before the first one listens
        guard_process.resume(tmp_path)
    await until(lambda: bound.read_text() == "FROZEN")
    assert free.read_text() == "THAWED"
    assert set(await guard.lines()) == {bound}
    await until(lambda: len(guards(tmp_path)) == 1)
    guard.close()


def passes(source: str, hwaddr: str) -> bool:
    """Return whether a frame that is sent on an interface reaches "far"."""
    kind = 0x88B5  # for experiments
    with (
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as near,
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as far,
    ):
        far.bind(("far", kind))
        near.bind((source, kind))
        with contextlib.suppress(OSError):  # the kernel may say at once that it was dropped
            near.send(b"\xff" * 6 + bytes.fromhex(hwaddr.replace(":", "")) + kind.to_bytes(2, "big") + bytes(50))
        return bool(select.select([far], [], [], 0.1)[0])


@pytest.mark.real
@needs_network
@pytest.mark.parametrize("kind", ["bridged", "macvlan"])
async def test_the_kernel_cuts_a_nic_behind_its_line(tmp_path: Path, group: Callable[[str], Path], kind: str) -> None:
    file, hwaddr = group("bound"), "00:16:3e:00:00:42"
    with namespace():
        ip(*["link", "add", "uplink", "up", "type", "veth", "peer", "name", "far"])
        if kind == "macvlan":
            nic = GuardedNic("uplink", hwaddr)
            ip(*f"link add inside link uplink address {hwaddr} type macvlan mode bridge".split())
        else:
            nic = GuardedNic("outside")
            ip(*["link", "add", "lan", "up", "type", "bridge"])
            ip(*["link", "add", "outside", "master", "lan", "up", "type", "veth", "peer", "name", "inside"])
            ip(*["link", "set", "uplink", "master", "lan"])
        for name in ("far", "inside"):
            ip("link", "set", name, "up")
        guard = Guard(tmp_path, "incus_actors_test")
        assert await guard.hold([Held(file, moment().plus(60_000), (nic,))]) == {}
        await until(lambda: passes("inside", hwaddr))
        await guard.hold([Held(file, moment().plus(50), (nic,))])
        await until(lambda: not passes("inside", hwaddr))
        await guard.hold([Held(file, moment().plus(60_000), ())])
        await until(lambda: passes("inside", hwaddr))  # it is not this instance's any more

        await guard.hold([Held(file, moment(), (nic,))])
        await until(lambda: not passes("inside", hwaddr))
        subprocess.run(["nft", "flush", "ruleset"], check=True)  # as firewalls do when they are loaded again
        assert await guard.hold([Held(file, moment(), (nic,))]) == {}
        await until(lambda: not passes("inside", hwaddr))
        for pid in guards(tmp_path):
            os.kill(pid, signal.SIGKILL)
        with pytest.raises(DriverError):
            await guard.lines()
        await guard.hold([Held(file, None, (nic,))])
        await until(lambda: passes("inside", hwaddr))  # what the guard before had cut
        guard.close()
