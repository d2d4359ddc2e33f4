"""Machines that stand still for a moment, for several at a time. What QEMU does then is in test_driver.py."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.qemu import memory, vsock
from incus_actors.drivers.qemu.domain import VSOCK
from incus_actors.drivers.qemu.holding import Holding
from incus_actors.tasks import let_others, spawn


class Machine(Holding):
    """One that runs; `state` as libvirt tells it: 1 it runs, 3 it stands still."""

    def __init__(self, run: Path) -> None:
        self._directory, self.state = run, 1
        self._running: Any = None
        self._hypervisor: Any = self

    async def with_domain(self, _name: str, work: Callable[[Any], object]) -> object:
        await let_others()
        return work(self._domain())

    def _domain(self) -> Any:
        def become(state: int) -> None:
            self.state = state

        return SimpleNamespace(state=lambda: [self.state], suspend=lambda: become(3), resume=lambda: become(1))

    def _run(self, _spec: InstanceSpec) -> Path:
        return self._directory

    def _find(self, spec: InstanceSpec) -> Any:
        if self._running is None:
            self._running = SimpleNamespace(
                spec=spec, frozen=False, holders=0, turn=asyncio.Lock(), socket_wanted=asyncio.Event()
            )
        return self._running

    _require = _find

    async def _check_running_fits(self, spec: InstanceSpec) -> None:
        """It does."""


@pytest.fixture
def forgotten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[threading.Thread]:
    """The threads that have removed a saved memory."""
    forgotten = list[threading.Thread]()

    async def save(*_: object) -> None:
        (tmp_path / memory.FILE).touch()

    monkeypatch.setattr(memory, "save", save)
    monkeypatch.setattr(memory, "end_transfer", lambda _domain: None)
    monkeypatch.setattr(memory, "forget", lambda _volume: forgotten.append(threading.current_thread()))
    monkeypatch.setattr(vsock, "unplug", lambda _domain: None)
    return forgotten


async def test_one_that_is_frozen_while_its_memory_is_saved_keeps_none(
    tmp_path: Path, forgotten: list[threading.Thread]
) -> None:
    """It ran on with that in its volume, where no project counts it once "size.state" is lowered."""
    spec = InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path, type="virtual-machine")
    machine = Machine(tmp_path)
    async with machine.remembered(spec):
        await machine.freeze(spec)
    assert (machine.state, len(forgotten)) == (3, 1)


async def test_a_snapshot_with_its_memory_lets_nobody_go_on_whose_disk_is_read(
    tmp_path: Path, forgotten: list[threading.Thread]
) -> None:
    spec = InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path, type="virtual-machine")
    machine = Machine(tmp_path)
    async with machine.still(spec):
        async with machine.remembered(spec):
            assert machine.state == 3
        assert (machine.state, forgotten) == (3, [])
    assert machine.state == 1
    assert len(forgotten) == 1
    assert forgotten[0] is not threading.main_thread(), "gigabytes are removed there"


async def test_who_comes_while_it_is_let_go_has_it_stand_still_and_go_on_again(tmp_path: Path) -> None:
    """It stood still for ever: the mark by which it is known to be held was removed for both."""
    spec = InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path, type="virtual-machine")
    machine, wanted = Machine(tmp_path), asyncio.Event()

    async def first() -> None:
        async with machine.still(spec):
            await wanted.wait()

    leaving = spawn(first(), name="first")
    while machine.state != 3:
        await let_others()
    wanted.set()
    await let_others()
    async with machine.still(spec):
        await leaving
        assert machine.state == 3
    assert machine.state == 1


async def test_one_that_is_thawed_while_its_disk_is_read_goes_on_afterwards(tmp_path: Path) -> None:
    spec = InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path, type="virtual-machine")
    machine = Machine(tmp_path)
    await machine.freeze(spec)
    async with machine.still(spec):
        await machine.unfreeze(spec)
        assert machine.state == 3
    assert machine.state == 1


def test_a_device_of_the_kernels_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """libvirt calls it as we do ours. It was taken out, and nobody gave it back: the agent didn't answer any more."""
    said = {"query-chardev": [{"label": "charserial0"}], "qom-list": [{"name": VSOCK}]}
    monkeypatch.setattr(vsock, "ask", lambda _domain, command, _arguments=None: said[command])
    vsock.unplug(None)
    vsock.plug(None)


async def test_a_machine_starts_whose_end_libvirtd_has_not_noticed_yet(tmp_path: Path) -> None:
    """`boot.autorestart` failed so after an instant power-off."""
    domains = ["old"]

    def create(xml: str, _flags: int) -> None:
        if domains:
            raise DriverError("Requested operation is not valid: domain 'v1' is already active")
        domains.append(xml)

    class Ended(Machine):
        async def call(self, work: Callable[[Any], object]) -> object:
            return work(SimpleNamespace(createXML=create))

        def _domain(self) -> Any:
            return SimpleNamespace(destroy=domains.clear)

        def _find(self, spec: InstanceSpec) -> Any:
            return None

    await Ended(tmp_path)._create(InstanceSpec("v1", "default", tmp_path, tmp_path, tmp_path), "new", None)
    assert domains == ["new"]
