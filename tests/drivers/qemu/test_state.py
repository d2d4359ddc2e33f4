"""What is told of a running virtual machine."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from incus_actors.drivers import processes
from incus_actors.drivers.base import InstanceSpec, RunStatus
from incus_actors.drivers.measured import DiskCounters, FileSystem
from incus_actors.drivers.qemu.agent import MISSING
from incus_actors.drivers.qemu.state import ROWS_MAX, measured_of, state_of
from incus_actors.errors import BadRequestError
from incus_actors.services.server.instance_metrics import instance_families
from incus_actors.services.server.metrics import exposition

#: Part of what incus-agent 6.0.4 answered in the tiny machine
METRICS = {
    "cpu_seconds_total": [{"cpu": "cpu0", "cpu_seconds_user": 19.02, "cpu_seconds_nice": 0, "cpu_seconds_idle": 212}],
    "disk": [{"device": "sda", "disk_read_bytes": 2077696, "disk_reads_completed": 63, "disk_written_bytes": 38912}],
    "filesystem": [
        {
            "device": "/dev/sda",
            "mountpoint": "/",
            "fstype": "ext4",
            "filesystem_avail_bytes": 31462400,
            "filesystem_free_bytes": 32301056,
            "filesystem_size_bytes": 34323456,
        }
    ],
    "memory": {"memory_active_anon_bytes": 45056, "memory_mem_total_bytes": 228700160, "memory_oom_kills": 2},
    "network": [{"device": "eth0", "network_receive_bytes": 1982, "network_transmit_packets": 7}],
    "procs_total": 5,
}


def machine(directory: Path, answer: object, config: dict[str, str] | None = None) -> Any:
    """One whose agent has this answer to everything."""

    async def ask(_method: str, _path: str, *, within_s: float) -> object:
        if isinstance(answer, Exception):
            raise answer
        return answer

    spec = InstanceSpec("v1", "default", directory, directory, directory, config=config or {})
    return SimpleNamespace(spec=spec, agent=SimpleNamespace(ask=ask), process=processes.identity_of(os.getpid()))


async def test_an_agent_is_asked_unless_it_may_not_be(tmp_path: Path):
    answer = {"processes": 7, "memory": {"usage": 1 << 20, "total": 1 << 30}}
    for config, count in ({}, 7), ({"security.agent.metrics": "false"}, -1), ({"security.agent.metrics": "true"}, 7):
        state = await state_of(machine(tmp_path, answer, config), RunStatus.RUNNING)
        assert (state.processes, state.memory_total_bytes) == (count, 1 << 30)


async def test_metrics_are_the_agents(tmp_path: Path):
    found = await measured_of(machine(tmp_path, METRICS), RunStatus.RUNNING)
    assert (found.processes, found.oom_kills) == (5, 2)
    assert (found.cpu_seconds["0", "user"], found.cpu_seconds["0", "idle"]) == (19.02, 212)
    assert (found.memory["Active_anon"], found.memory["MemTotal"]) == (45056, 228700160)
    assert found.disks == {"sda": DiskCounters(2077696, 63, 38912, 0)}
    assert found.file_systems == {"/": FileSystem("/dev/sda", "ext4", 34323456, 32301056, 31462400)}
    counted = {name: count for name, count in found.network["eth0"].counters.items() if count}
    assert counted == {"bytes_received": 1982, "packets_sent": 7}


async def test_without_an_agent_they_are_those_of_its_process(tmp_path: Path):
    found = await measured_of(machine(tmp_path, BadRequestError(MISSING)), RunStatus.RUNNING)
    assert found.cpu_seconds["0", "user"] > 0
    assert found.memory["MemTotal"] == 1 << 30


@pytest.mark.parametrize("lie", [None, -5, 10**400, float("nan"), "\ud800", '"}\nup 1', [[]], {"a": 1}], ids=range(8))
async def test_lies_reach_no_scraper(tmp_path: Path, lie: object):
    rows = [
        {"cpu": f"cpu{n}", "device": f"d{n}", "mountpoint": f"/{n}", "fstype": lie, "cpu_seconds_user": lie}
        | {"disk_read_bytes": lie, "network_receive_bytes": lie}
        for n in range(1000)
    ]
    for answer in (dict.fromkeys(METRICS, lie), {key: [lie, {"device": lie}, *rows] for key in METRICS}):
        found = await measured_of(machine(tmp_path, answer), RunStatus.RUNNING)
        lines = exposition(list(instance_families([(("v1", "default", "virtual-machine"), found)]))).splitlines()
        assert len(lines) < 20 * ROWS_MAX
        for line in lines:
            assert line.startswith(b"#") or (b'name="v1"' in line and 0 <= float(line.split()[-1]) <= 1 << 62)


async def test_addresses_are_addresses(tmp_path: Path):
    told = [{"address": one} for one in ("[/x]", "$(reboot)", "fe80::1%;id", "10.0.0.2", "fd42::2", 7)]
    state = await state_of(machine(tmp_path, {"network": {"eth0": {"addresses": told}}}), RunStatus.RUNNING)
    assert state.network is not None
    found = [(one.family, one.address) for one in state.network["eth0"].addresses]
    assert found == [("inet", "10.0.0.2"), ("inet6", "fd42::2")]
