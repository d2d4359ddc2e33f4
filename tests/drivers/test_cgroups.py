"""Both versions, over a directory tree that looks like the kernel's."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import stuck_kit
from cluster_kit import until

from incus_actors.drivers import cgroups
from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.cgroups import CgroupLayout
from incus_actors.drivers.lxc.lease_groups import LeaseGroups
from incus_actors.drivers.lxc.project_groups import ProjectGroups
from incus_actors.tasks import spawn

#: Where the kernel's groups of version 2 are, beside those of version 1 or alone.
_PLACES = (Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup"))
UNIFIED = next((path for path in _PLACES if (path / "cgroup.subtree_control").exists()), Path("/nowhere"))

MIXED = """\
tmpfs /sys/fs/cgroup tmpfs rw 0 0
cgroup /c/cpu,cpuacct cgroup rw,relatime,cpu,cpuacct 0 0
cgroup /c/memory cgroup rw,memory 0 0
cgroup /c/systemd cgroup rw,name=systemd 0 0
cgroup /c/net cgroup rw,net_cls 0 0
cgroup2 /c/unified cgroup2 rw 0 0
"""


def lease_groups(layout: cgroups.CgroupLayout, parent: str, directory: Path) -> LeaseGroups:
    host = SimpleNamespace(layout=layout, parent=parent, lxc_path=directory, projects=ProjectGroups(layout, parent, {}))
    return LeaseGroups(host)  # type: ignore[arg-type]


def test_a_mixed_machine() -> None:
    layout = cgroups.detect(MIXED)
    assert layout.v1["cpu"] == layout.v1["cpuacct"] == Path("/c/cpu,cpuacct")
    assert layout.v1["systemd"] == Path("/c/systemd")
    assert "net_cls" not in layout.v1
    assert layout.v2 == Path("/c/unified")
    assert layout.directory("memory", "a/b") == Path("/c/memory/a/b")
    assert layout.directory("pids", "a/b") is None
    assert len(layout.roots()) == 4


def test_the_kernel_is_asked_once_where_the_hierarchies_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A list of 5,000 instances asks for the processes of each."""
    layout = cgroups.detect(f"cgroup {tmp_path} cgroup rw,memory 0 0\n")
    assert list(cgroups.processes(layout, "c-1")) == []
    monkeypatch.setattr(Path, "resolve", lambda _path: pytest.fail("asked again"))
    monkeypatch.setattr(cgroups, "_walk", lambda _top: pytest.fail("looked through what isn't there"))
    assert list(cgroups.processes(layout, "c-2")) == []


def test_a_pure_machine(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpuset cpu memory pids\n")
    layout = cgroups.detect(f"cgroup2 {tmp_path} cgroup2 rw 0 0\n")
    assert layout.v1 == {}
    assert layout.has("memory")
    assert layout.has("freezer")
    assert not layout.has("blkio")


def test_no_groups_at_all() -> None:
    assert cgroups.detect("").roots() == []


@pytest.fixture
def unified(tmp_path: Path) -> CgroupLayout:
    group = tmp_path / "p/c-x"
    group.mkdir(parents=True)
    files = {
        "memory.current": "1000",
        "memory.peak": "2000",
        "memory.max": "max",
        "memory.swap.current": "5",
        "memory.swap.peak": "6",
        "pids.current": "3",
        "cpu.stat": "usage_usec 12\nuser_usec 3\n",
        "cgroup.freeze": "0",
        "cgroup.events": "populated 1\nfrozen 0\n",
        "cgroup.procs": "",
    }
    for name, text in files.items():
        (group / name).write_text(text + "\n")
    return CgroupLayout({}, tmp_path, frozenset({"memory", "pids", "cpu", "freezer", "cpuacct"}))


def test_counters_version_2(unified: CgroupLayout) -> None:
    found = cgroups.counters(unified, "p/c-x")
    assert found == cgroups.Counters(3, 1000, 2000, 0, 5, 6, 12_000)


def test_counters_version_1(tmp_path: Path) -> None:
    group = tmp_path / "memory/p/c-x"
    group.mkdir(parents=True)
    for name, value in {
        "memory.usage_in_bytes": 100,
        "memory.max_usage_in_bytes": 200,
        "memory.limit_in_bytes": 9223372036854771712,
        "memory.memsw.usage_in_bytes": 130,
        "memory.memsw.max_usage_in_bytes": 240,
    }.items():
        (group / name).write_text(f"{value}\n")
    cpu = tmp_path / "cpuacct/p/c-x"
    cpu.mkdir(parents=True)
    (cpu / "cpuacct.usage").write_text("77\n")
    layout = CgroupLayout({"memory": tmp_path / "memory", "cpuacct": tmp_path / "cpuacct"})
    assert cgroups.counters(layout, "p/c-x") == cgroups.Counters(-1, 100, 200, 0, 30, 40, 77)


def test_a_group_that_is_gone(unified: CgroupLayout) -> None:
    found = cgroups.counters(unified, "p/c-gone")
    assert (found.processes, found.memory_usage_bytes, found.cpu_ns) == (-1, -1, -1)
    assert not cgroups.is_frozen(unified, "p/c-gone")
    assert list(cgroups.processes(unified, "p/c-gone")) == []


def test_what_an_ended_instance_has_made_is_not_looked_through(unified: CgroupLayout) -> None:
    """There may be 100,000 groups, and the event loop asks."""
    assert unified.v2 is not None
    group = unified.v2 / "p/c-x"
    (group / "its/own").mkdir(parents=True)
    (group / "its/own/cgroup.procs").write_text("7\n")  # nobody gets as far as that
    assert list(cgroups.processes(unified, "p/c-x")) == [7]
    (group / "pids.current").write_text("0\n")
    assert list(cgroups.processes(unified, "p/c-x")) == []
    (group / "pids.current").unlink()  # without that controller the group itself says so
    assert list(cgroups.processes(unified, "p/c-x")) == [7]
    (group / "cgroup.events").write_text("populated 0\nfrozen 0\n")
    assert list(cgroups.processes(unified, "p/c-x")) == []


def test_freezing_version_2(unified: CgroupLayout) -> None:
    cgroups.set_frozen(unified, "p/c-x", True)
    assert cgroups.is_frozen(unified, "p/c-x")
    assert not cgroups.is_settled(unified, "p/c-x", True)  # the kernel has not said so yet
    assert cgroups.is_settled(unified, "p/c-x", False)


def test_freezing_version_1(tmp_path: Path) -> None:
    group = tmp_path / "g"
    group.mkdir()
    (group / "freezer.state").write_text("THAWED\n")
    layout = CgroupLayout({"freezer": tmp_path})
    assert not cgroups.is_frozen(layout, "g")
    cgroups.set_frozen(layout, "g", True)
    assert cgroups.is_frozen(layout, "g")
    assert cgroups.is_settled(layout, "g", True)
    with pytest.raises(OSError, match="no freezer"):
        cgroups.set_frozen(CgroupLayout(), "g", True)


async def test_limits_are_written_where_they_belong(unified: CgroupLayout) -> None:
    await cgroups.write_limits(unified, "p/c-x", {"memory.max": "123", "blkio.weight": "5"})
    assert unified.v2 is not None
    assert (unified.v2 / "p/c-x/memory.max").read_text() == "123"


async def test_nobody_else_waits_until_an_instance_has_less_memory(unified: CgroupLayout) -> None:
    """The kernel writes to its file systems before it takes the limit. Here the file is a pipe, which takes it when somebody reads."""
    assert unified.v2 is not None
    file, others_go_on, found = unified.v2 / "p/c-x/memory.max", threading.Event(), []
    file.unlink()
    os.mkfifo(file)

    def kernel() -> None:
        found.append(others_go_on.wait(20))
        found.append(file.read_text())

    thread = threading.Thread(target=kernel)
    thread.start()
    writing = spawn(cgroups.write_limits(unified, "p/c-x", {"memory.max": "123"}), name="write")
    await asyncio.sleep(0)
    others_go_on.set()
    await writing
    thread.join()
    assert found == [True, "123"]


async def test_a_look_at_an_instance_waits_for_nobody_elses_disk(unified: CgroupLayout) -> None:
    """Who ends what others have taken over looks first."""
    disk, loop = threading.Event(), asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    waiting = loop.run_in_executor(None, disk.wait, 20)
    assert await cgroups.all_processes(unified, "p/c-x") == []
    assert not waiting.done()
    disk.set()


def test_removal_is_bottom_up_and_everywhere(tmp_path: Path) -> None:
    layout = CgroupLayout({"memory": tmp_path / "a", "pids": tmp_path / "b"})
    (tmp_path / "a/p/c-x/inner/deep").mkdir(parents=True)
    (tmp_path / "b/p/c-x").mkdir(parents=True)
    assert cgroups.remove(layout, "p/c-x") == []
    assert not (tmp_path / "a/p/c-x").exists()
    cgroups.remove_if_empty(layout, "p")
    assert list((tmp_path / "a").iterdir()) == list((tmp_path / "b").iterdir()) == []


def test_groups_deep_within_each_other_are_seen_and_removed(tmp_path: Path) -> None:
    """Root of an instance hid processes there, and they went on after others had taken the instance over."""
    layout, here = CgroupLayout({"freezer": tmp_path}), os.open(tmp_path, os.O_RDONLY)
    for name in ("p", "c-x", *["deep"] * 1100):  # the path is longer than the kernel takes
        os.mkdir(name, dir_fd=here)
        above, here = here, os.open(name, os.O_RDONLY, dir_fd=here)
        os.close(above)
    procs = os.open("cgroup.procs", os.O_WRONLY | os.O_CREAT, dir_fd=here)
    os.write(procs, b"7\n8\n")
    os.close(procs)
    (tmp_path / "p/c-x/other/one").mkdir(parents=True)
    (tmp_path / "p/c-x/other/cgroup.procs").write_text("9\n")
    found = sorted(cgroups.processes(layout, "p/c-x"))
    os.unlink("cgroup.procs", dir_fd=here)
    (tmp_path / "p/c-x/other/cgroup.procs").unlink()
    left = cgroups.remove(layout, "p/c-x")
    assert (found, left, os.listdir(tmp_path / "p")) == ([7, 8, 9], [], [])
    os.close(here)


def test_what_cant_be_looked_at_is_no_empty_group(tmp_path: Path) -> None:
    """Who ends what others have taken over would take it for ended."""
    (tmp_path / "p/c-x/inner").mkdir(parents=True)
    (tmp_path / "p/c-x/inner/cgroup.procs").write_text("7\n")
    layout, most = CgroupLayout({"freezer": tmp_path}), resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.open(tmp_path, os.O_RDONLY)
    os.close(free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free + 1, most[1]))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            list(cgroups.processes(layout, "p/c-x"))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, most)
    assert list(cgroups.processes(layout, "p/c-x")) == [7]


async def test_who_goes_from_group_to_group_is_killed_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Root of an instance that others have taken over kept a process from being listed, and that went on."""
    group = tmp_path / "freezer/p/g-x"
    for directory in (group, tmp_path / "pids/p/g-x"):
        directory.mkdir(parents=True)
    (group / "freezer.state").write_text("THAWED")
    (tmp_path / "pids/p/g-x/pids.current").write_text("1")
    hidden = subprocess.Popen(["/bin/sleep", "60"])
    layout = CgroupLayout({"freezer": tmp_path / "freezer", "pids": tmp_path / "pids"})

    def set_frozen(_layout: CgroupLayout, _path: str, frozen: bool) -> None:
        """As the kernel does: who stands still is where he is, who was killed is gone with the thaw."""
        (group / "freezer.state").write_text("FROZEN" if frozen else "THAWED")
        (group / "cgroup.procs").write_text(f"{hidden.pid}\n" if frozen else "")
        if not frozen:
            assert hidden.wait(20) == -signal.SIGKILL
            (tmp_path / "pids/p/g-x/pids.current").write_text("0")

    monkeypatch.setattr(cgroups, "set_frozen", set_frozen)
    try:
        await lease_groups(layout, "p", tmp_path).kill("x")
        assert hidden.poll() == -signal.SIGKILL
    finally:
        hidden.kill()
        hidden.wait()


@pytest.mark.skipif(not UNIFIED.is_dir() or os.geteuid() != 0, reason="needs root and a unified hierarchy")
def test_the_kernel_ends_what_is_in_a_group_and_has_no_more_of_them_than_it_may() -> None:
    name = f"incus-actors-test-{uuid.uuid4().hex}"
    layout, group = CgroupLayout({}, UNIFIED), UNIFIED / name
    (group / "within").mkdir(parents=True)
    process = subprocess.Popen(["/bin/sleep", "60"])
    try:
        (group / "within/cgroup.procs").write_text(str(process.pid))
        cgroups.bound(layout, name)
        assert (group / "cgroup.max.descendants").read_text() == "10000\n"
        assert (group / "cgroup.max.depth").read_text() == "64\n"
        cgroups.end_all(layout, name)
        assert process.wait(20) == -signal.SIGKILL
    finally:
        process.kill()
        process.wait()
        assert cgroups.remove(layout, name) == []


FREEZER = Path("/sys/fs/cgroup/freezer")

HIERARCHIES = pytest.mark.parametrize(
    "layout",
    [
        pytest.param(
            CgroupLayout({"freezer": FREEZER}), marks=pytest.mark.skipif(not FREEZER.is_dir(), reason="version 2")
        ),
        pytest.param(
            CgroupLayout({}, UNIFIED, frozenset({"freezer"})),
            marks=pytest.mark.skipif(not UNIFIED.is_dir(), reason="version 1"),
        ),
    ],
)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@HIERARCHIES
async def test_what_the_guard_has_frozen_does_nothing_more(layout: CgroupLayout, tmp_path: Path) -> None:
    """Not when the container's root thaws its own group, nor between the signal and its end (L15)."""
    parent = f"incus-actors-test-{uuid.uuid4().hex}"
    groups = lease_groups(layout, parent, tmp_path)
    groups.make(InstanceSpec("x", "default", tmp_path, tmp_path, tmp_path))
    outer, inner, counted = f"{parent}/g-x", f"{parent}/g-x/c-x", tmp_path / "counted"
    (layout.roots()[0] / inner).mkdir()
    counter = subprocess.Popen(["sh", "-c", f"while :; do echo >> {counted}; done"])
    try:
        await until(counted.exists)
        (layout.roots()[0] / inner / "cgroup.procs").write_text(str(counter.pid))
        await until(lambda: cgroups.is_settled(layout, outer, True))
        size = counted.stat().st_size
        cgroups.set_frozen(layout, inner, False)
        await asyncio.sleep(0.05)
        await groups.kill("x")
        assert counter.wait(20) == -signal.SIGKILL
        assert counted.stat().st_size == size
    finally:
        counter.kill()
        cgroups.set_frozen(layout, outer, False)
        counter.wait()
        assert cgroups.remove(layout, parent) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@HIERARCHIES
async def test_who_cant_be_frozen_is_killed(layout: CgroupLayout, tmp_path: Path) -> None:
    """He waited for a file system of the instance's own, which stood still: what others had taken over was never ended."""
    parent = f"incus-actors-test-{uuid.uuid4().hex}"
    groups = lease_groups(layout, parent, tmp_path)
    groups.make(InstanceSpec("x", "default", tmp_path, tmp_path, tmp_path))
    stuck = subprocess.Popen([sys.executable, stuck_kit.__file__, str(tmp_path)], stdout=subprocess.PIPE)
    try:
        await asyncio.to_thread(stuck_kit.wait_for, tmp_path / "held")
        (layout.roots()[0] / parent / "g-x/cgroup.procs").write_text(str(stuck.pid))
        await groups.kill("x")
        assert stuck.wait(20) == -signal.SIGKILL
    finally:
        stuck.kill()
        cgroups.set_frozen(layout, f"{parent}/g-x", False)
        stuck.communicate()
        assert cgroups.remove(layout, parent) == []


def test_what_is_busy_is_named(tmp_path: Path) -> None:
    layout = CgroupLayout({"memory": tmp_path})
    (tmp_path / "p/c-x").mkdir(parents=True)
    (tmp_path / "p/c-x/file").write_text("a real directory is not empty")
    assert cgroups.remove(layout, "p/c-x", deadline_s=0.01) == [str(tmp_path / "p/c-x")]


@pytest.mark.parametrize("path", ["", "/", "/abs", "a/../..", ".."])
def test_only_below_the_root(path: str) -> None:
    with pytest.raises(ValueError, match="unsafe"):
        cgroups.remove(CgroupLayout(), path)
