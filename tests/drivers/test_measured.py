"""Statistics of control groups as the kernel writes them, in both versions."""

from __future__ import annotations

from pathlib import Path

import pytest

from incus_actors.drivers import measured
from incus_actors.drivers.base import RunState, RunStatus
from incus_actors.drivers.cgroups import CgroupLayout
from incus_actors.drivers.measured import DiskCounters

STATE = RunState(RunStatus.RUNNING, processes=4, memory_usage_bytes=400, memory_total_bytes=1000, swap_usage_bytes=9)

FIRST = {
    "cpuacct.usage_all": "cpu user system\n0 1500000000 250000000\n1 0 0\n",
    "cpuset.effective_cpus": "0-2,5\n",
    "memory.stat": "cache 1\ntotal_cache 70\ntotal_rss 30\ntotal_active_file 20\ntotal_inactive_file 50\ntotal_swap 9\n",
    "memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
    "blkio.throttle.io_service_bytes_recursive": "999:0 Read 4096\n999:0 Write 512\n999:0 Total 4608\nTotal 4608\n",
    "blkio.throttle.io_serviced_recursive": "999:0 Read 2\n999:0 Write 1\nTotal 3\n",
    "hugetlb.2MB.limit_in_bytes": "4194304\n",
    "hugetlb.2MB.usage_in_bytes": "2097152\n",
    "hugetlb.1GB.limit_in_bytes": "9223372036854771712\n",
}
SECOND = {
    "cpu.stat": "usage_usec 1750000\nuser_usec 1500000\nsystem_usec 250000\n",
    "cpuset.cpus.effective": "0-2,5\n",
    "memory.stat": "anon 30\nfile 70\nactive_file 20\ninactive_file 50\n",
    "memory.events": "low 0\noom 2\noom_kill 2\n",
    "io.stat": "999:0 rbytes=4096 wbytes=512 rios=2 wios=1 dbytes=0 dios=0\n",
    "hugetlb.2MB.max": "4194304\n",
    "hugetlb.2MB.current": "2097152\n",
    "hugetlb.1GB.max": "max\n",
}


@pytest.mark.parametrize("version", [1, 2])
async def test_a_running_instance(tmp_path: Path, version: int) -> None:
    group = tmp_path / "p/c-x"
    group.mkdir(parents=True)
    for name, text in (FIRST if version == 1 else SECOND).items():
        (group / name).write_text(text)
    controllers = ("cpu", "cpuacct", "cpuset", "memory", "blkio", "hugetlb")
    layout = (
        CgroupLayout(v1=dict.fromkeys(controllers, tmp_path))
        if version == 1
        else CgroupLayout(v2=tmp_path, v2_controllers=frozenset({"cpu", "cpuset", "memory", "io", "hugetlb"}))
    )
    found = measured.of_group(layout, "p/c-x", STATE, 8, await measured.file_system(tmp_path))
    assert (found.processes, found.processors, found.oom_kills) == (4, 4, 2)
    assert (found.cpu_seconds["0", "user"], found.cpu_seconds["0", "system"]) == (1.5, 0.25)
    assert found.disks == {"999:0": DiskCounters(4096, 2, 512, 1)}
    expected = {
        "Cached": 70,
        "RSS": 30,
        "Active": 20,
        "Inactive": 50,
        "Swap": 9,
        "MemTotal": 1000,
        "MemFree": 600,
        "MemAvailable": 670,
        "HugepagesTotal": 4 << 20,
        "HugepagesFree": 2 << 20,
    }
    assert {name: found.memory[name] for name in expected} == expected
    assert 0 < found.file_systems["/"].available <= found.file_systems["/"].size


async def test_where_nothing_is_counted(tmp_path: Path) -> None:
    found = measured.of_group(CgroupLayout(), "x", STATE, 8, await measured.file_system(tmp_path / "gone"))
    assert (found.processors, found.cpu_seconds, found.disks, found.file_systems) == (8, {}, {}, {})
    assert found.memory["MemFree"] == 600
