"""What a container needs of the host's kernel."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.cgroups import CgroupLayout
from incus_actors.drivers.child import Child
from incus_actors.drivers.lxc.host import LxcHost, load_modules
from incus_actors.drivers.lxc.running import RunningContainer


async def test_modules_that_are_there_or_are_not() -> None:
    await load_modules("")
    await load_modules("kernel, printk")  # built in, wherever this runs
    for name in ("no_such_module_here", "--help", "a/b"):
        with pytest.raises(DriverError, match=f"Failed to load kernel module '{name}'"):
            await load_modules(f"printk,{name}")


async def test_who_is_cancelled_at_the_end_of_a_standstill_hides_no_freeze(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever anybody froze later was "Running", until the next start of the daemon."""
    group = tmp_path / "g"
    group.mkdir()
    (group / "cgroup.events").write_text("frozen 1\n")
    host, running = LxcHost(tmp_path), cast("RunningContainer", SimpleNamespace(group="g", still=False))
    host.layout = CgroupLayout(v2=tmp_path)
    end = Child.end

    async def cancelled(child: Child, grace_s: float) -> int:
        await end(child, grace_s)
        raise asyncio.CancelledError

    monkeypatch.setattr(Child, "end", cancelled)
    with pytest.raises(asyncio.CancelledError):
        async with host.still(running):
            assert not host.is_paused(running)
    (group / "cgroup.freeze").write_text("1")
    assert host.is_paused(running)


def test_beside_groups_of_version_1_those_of_version_2_limit_nothing(tmp_path: Path) -> None:
    host = LxcHost(tmp_path)
    host.layout = CgroupLayout({"memory": tmp_path}, tmp_path, frozenset({"hugetlb"}))
    assert host.machine().versions == {"memory": 1}
    host.layout = CgroupLayout({}, tmp_path, frozenset({"hugetlb"}))
    assert host.machine().versions == {"hugetlb": 2, "devices": 2}
