"""What a running container's network is, without holding up anybody."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from incus_actors.drivers import cgroups, processes
from incus_actors.drivers.base import DriverError, InstanceSpec, NetworkInterface, RunStatus
from incus_actors.drivers.lxc import driver as lxc_driver
from incus_actors.drivers.lxc import host as lxc_host
from incus_actors.drivers.lxc import nics, running
from incus_actors.drivers.lxc.driver import LxcDriver
from incus_actors.drivers.lxc.running import RunningContainer

ETH0 = NetworkInterface("eth0", (), {})


class Slow:
    """A namespace that the kernel shows when it may."""

    may_answer = threading.Event()
    looks = 0
    closed = 0

    def __init__(self, _pid: int) -> None:
        assert threading.current_thread() is not threading.main_thread()

    def interfaces(self) -> dict[str, Any]:
        assert threading.current_thread() is not threading.main_thread()
        type(self).looks += 1
        assert self.may_answer.wait(60)
        return {"eth0": ETH0}

    def close(self) -> None:
        type(self).closed += 1


@pytest.fixture
def init() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "60"]) as process:
        yield process
        process.kill()


async def test_a_container_that_ends_while_the_kernel_is_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, init: subprocess.Popen[bytes]
) -> None:
    """The loop goes on, who asks meanwhile gets the same answer, and nothing is left open."""
    monkeypatch.setattr(running, "NamespaceNetwork", Slow)
    identity = processes.identity_of(init.pid)
    assert identity is not None
    spec = InstanceSpec("c1", "default", tmp_path, tmp_path, tmp_path)
    container = RunningContainer(spec, "", identity, identity, lambda _: None)
    asking = [asyncio.ensure_future(container.interfaces()) for _ in range(3)]  # noqa: TID251
    while not Slow.looks:
        await asyncio.sleep(0.001)
    container.release()
    Slow.may_answer.set()
    assert await asyncio.gather(*asking) == [{"eth0": ETH0}] * 3
    assert (Slow.looks, Slow.closed) == (1, 1)


async def test_no_names_of_the_hosts_interfaces_are_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, init: subprocess.Popen[bytes]
) -> None:
    """Root made a veth whose other end had the number of another project's bridge."""
    found = {"eth0": replace(ETH0, host_name="veth1"), "x": replace(ETH0, host_name="theirs")}
    monkeypatch.setattr(running, "NamespaceNetwork", lambda _: SimpleNamespace(interfaces=found.copy, close=list))
    identity, spec = processes.identity_of(init.pid), InstanceSpec("c1", "default", tmp_path, tmp_path, tmp_path)
    assert identity is not None
    nics.note(spec, {"eth0": {"host_name": "veth1"}})
    container = RunningContainer(spec, "", identity, identity, lambda _: None)
    told = await container.interfaces()
    container.release()
    assert told == {"eth0": found["eth0"], "x": ETH0}


async def test_no_groups_of_an_instance_are_looked_through_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, init: subprocess.Popen[bytes]
) -> None:
    """It can have made 100,000. While its monitor lives, nobody has to look for it; after a restart and for its end a thread does."""
    looking: list[threading.Thread] = []

    def processes_of(_layout: object, _group: str) -> Iterator[int]:
        looking.append(threading.current_thread())
        return iter(())

    monkeypatch.setattr(cgroups, "processes", processes_of)
    driver, spec = LxcDriver(tmp_path), InstanceSpec("c1", "default", tmp_path, tmp_path, tmp_path)
    monitor = processes.identity_of(init.pid)
    assert monitor is not None
    gone = replace(monitor, start_ticks=0)
    driver._running[tmp_path] = container = RunningContainer(spec, "", gone, monitor, lambda _: None)
    assert driver.status(spec) is RunStatus.RUNNING
    assert looking == []
    container.release()
    await driver.leases.kill("c1")
    assert looking == [], "it has no group any more"
    monkeypatch.setattr(cgroups, "set_frozen", lambda *_: None)
    monkeypatch.setattr(cgroups, "is_settled", lambda *_: True)
    await driver.leases.kill("c1")
    monkeypatch.setattr(lxc_driver, "find_init", lambda *_: looking.append(threading.current_thread()) or 0)
    monkeypatch.setattr(driver._host, "groups", lambda: frozenset({"c1"}))  # without a group it isn't looked for
    assert await driver.recover([spec]) == [spec]
    assert len(looking) == 2
    assert threading.main_thread() not in looking


async def test_a_pause_that_takes_too_long_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(lxc_host, "_FREEZE_S", 0.01)
    monkeypatch.setattr(cgroups, "set_frozen", lambda *_: None)
    monkeypatch.setattr(cgroups, "is_settled", lambda *_: False)
    with pytest.raises(DriverError, match="Failed to freeze the instance: timed out"):
        await LxcDriver(tmp_path)._host.set_frozen(SimpleNamespace(group="c1"), True)


@pytest.mark.parametrize(("reboots", "error"), [(0, "no such file"), (2, ""), (3, "reboots again and again")])
async def test_a_change_that_a_reboot_has_broken_is_made_to_the_new_container(monkeypatch, reboots, error):
    monkeypatch.setattr(running, "_ENDING_S", 0.01)
    loop, lives = asyncio.get_running_loop(), []

    async def find():
        lives.append(SimpleNamespace(ended=loop.create_future()))
        return lives[-1]

    async def change(life):
        if len(lives) <= reboots:
            loop.call_soon(life.ended.set_result, None)
        if len(lives) <= max(reboots, 1):
            raise DriverError("no such file")

    with pytest.raises(DriverError, match=error) if error else contextlib.nullcontext():
        await running.change_running(find, change)
    assert len(lives) == min(reboots + 1, 3)


async def test_a_freeze_that_meets_a_reboot_is_made_to_the_new_container(tmp_path, monkeypatch):
    """The group of the old one is empty then, and freezes without complaint."""
    driver, frozen = LxcDriver(tmp_path), []
    spec = SimpleNamespace(instance_dir=tmp_path)
    with subprocess.Popen(["sleep", "60"]) as init, subprocess.Popen(["sleep", "60"]) as monitor:
        old, ours = (processes.identity_of(pid) for pid in (init.pid, os.getpid()))
        new = RunningContainer(spec, "new", ours, ours, lambda _: None)
        driver._running[tmp_path] = RunningContainer(
            spec, "old", old, processes.identity_of(monitor.pid), lambda _: driver._running.update({tmp_path: new})
        )
        init.kill()
        os.waitid(os.P_PID, init.pid, os.WEXITED | os.WNOWAIT)

        async def set_frozen(container, _frozen):
            frozen.append(container.group)
            monitor.kill()

        monkeypatch.setattr(driver._host, "set_frozen", set_frozen)
        await driver.freeze(spec)
    new.release()
    assert frozen == ["old", "new"]
