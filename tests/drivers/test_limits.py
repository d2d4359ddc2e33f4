from __future__ import annotations

import pytest

from incus_actors.drivers.limits import (
    Machine,
    changed_files,
    choose_cpus,
    cpu_time_ns,
    limit_files,
    parse_memory_bytes,
    parse_size_bytes,
)
from incus_actors.errors import BadRequestError

V1 = {"cpu": 1, "cpuset": 1, "memory": 1, "pids": 1}
MACHINE = Machine(1 << 30, (0, 1, 2, 3), V1)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("42", 42),
        ("1kB", 1000),
        ("1KiB", 1024),
        ("512MiB", 512 << 20),
        ("2GB", 2 * 10**9),
        ("1TiB", 1 << 40),
        ("7B", 7),
    ],
)
def test_sizes(text: str, size: int) -> None:
    assert parse_size_bytes(text) == size


@pytest.mark.parametrize("text", ["", "MiB", "-1", "1.5GiB", "1 giga", "1Mib", "0x10"])
def test_bad_sizes(text: str) -> None:
    with pytest.raises(BadRequestError, match="Invalid value"):
        parse_size_bytes(text)


def test_percentages() -> None:
    assert parse_memory_bytes("50%", 1000) == 500
    assert parse_memory_bytes("100%", 1000) == 1000
    for text in ("0%", "101%", "-5%", "x%", "%"):
        with pytest.raises(BadRequestError):
            parse_memory_bytes(text, 1000)


def test_cpu_counts_are_spread_and_stable() -> None:
    chosen = {choose_cpus("1", (0, 1, 2, 3), f"c{number}") for number in range(50)}
    assert chosen == {"0", "1", "2", "3"}
    assert choose_cpus("2", (0, 1, 2, 3), "c1") == choose_cpus("2", (0, 1, 2, 3), "c1")
    assert choose_cpus("4", (0, 1, 2, 3), "c1") == ""
    assert choose_cpus("99", (0, 1), "c1") == ""


def test_cpu_sets() -> None:
    assert choose_cpus("0-1,3", (0, 1, 2, 3), "c") == "0,1,3"
    assert choose_cpus("2-2", (0, 1, 2, 3), "c") == "2"
    assert choose_cpus("0,7", (0, 1, 2, 3), "c") == "0"  # what there is of it
    assert [choose_cpus(text, (0, 1, 2, 3), "c") for text in ("9-10", "3-1")] == ["", ""]


@pytest.mark.parametrize("text", ["0", "a", "1-", "1,,2", "0-99999999"])
def test_bad_cpus(text: str) -> None:
    with pytest.raises(BadRequestError):
        choose_cpus(text, (0, 1, 2, 3), "c")


def test_nothing_set_is_nothing_written() -> None:
    assert limit_files({}, MACHINE, "c") == {}


def test_taking_limits_away() -> None:
    old = {"limits.memory": "1MiB", "limits.processes": "5", "limits.cpu": "1", "limits.cpu.allowance": "10ms/20ms"}
    assert changed_files(old, {"limits.processes": "6"}, MACHINE, "c") == {
        "pids.max": "6",
        "memory.limit_in_bytes": "-1",
        "memory.kmem.tcp.limit_in_bytes": "-1",
        "cpuset.cpus": "0,1,2,3",
        "cpu.cfs_period_us": "100000",
        "cpu.cfs_quota_us": "-1",
    }
    second = Machine(1 << 30, (0, 1), dict.fromkeys(V1, 2))
    everything = {**old, "limits.memory.swap": "false", "limits.cpu.allowance": "10%"}
    assert set(changed_files(everything, {}, second, "c").values()) == {"max", "0,1", "100"}
    assert changed_files({"limits.memory": "odd"}, {}, MACHINE, "c") == {}


def test_missing_controllers_are_left_out() -> None:
    config = {"limits.memory": "1MiB", "limits.processes": "5", "limits.cpu": "1", "limits.cpu.allowance": "10%"}
    assert limit_files(config, Machine(1 << 30, (0, 1), {}), "c") == {}


@pytest.mark.parametrize(
    ("text", "files"),
    [("50%", {"cpu.shares": "512"}), ("10ms/20ms", {"cpu.cfs_period_us": "20000", "cpu.cfs_quota_us": "10000"})],
)
def test_allowances(text: str, files: dict[str, str]) -> None:
    assert limit_files({"limits.cpu.allowance": text}, MACHINE, "c") == files


@pytest.mark.parametrize(
    "config",
    [
        {"limits.cpu.allowance": "110%"},
        {"limits.cpu.allowance": "lots"},
        {"limits.cpu.allowance": "10ms/0ms"},
        {"limits.processes": "many"},
        {"limits.memory": "much"},
    ],
)
def test_bad_values(config: dict[str, str]) -> None:
    with pytest.raises(BadRequestError):
        limit_files(config, MACHINE, "c")


def test_soft_memory_and_swap() -> None:
    config = {"limits.memory": "1MiB", "limits.memory.enforce": "soft", "limits.memory.swap": "false"}
    assert limit_files(config, MACHINE, "c") == {"memory.soft_limit_in_bytes": "1048576", "memory.swappiness": "0"}
    second = Machine(1 << 30, (0,), {"memory": 2})
    assert limit_files(config, second, "c") == {"memory.high": "1048576", "memory.swap.max": "0"}


@pytest.mark.parametrize(
    ("config", "first", "second"),
    [
        ({"limits.cpu.nodes": "1"}, {"cpuset.cpus": "2,3"}, {"cpuset.cpus": "2,3"}),
        ({"limits.cpu.nodes": "1", "limits.cpu": "0-2"}, {"cpuset.cpus": "2"}, {"cpuset.cpus": "2"}),
        ({"limits.cpu.priority": "4"}, {"cpu.shares": "1018"}, {"cpu.weight": "94"}),
        ({"limits.disk.priority": "3"}, {"blkio.weight": "300"}, {"io.weight": "60"}),
        ({"limits.hugepages.64KB": "64KiB"}, {"hugetlb.64KB.limit_in_bytes": "65536"}, {"hugetlb.64KB.max": "65536"}),
        ({"limits.hugepages.1MB": "1MiB"}, {"hugetlb.1MB.limit_in_bytes": "1048576"}, {"hugetlb.1MB.max": "1048576"}),
        ({"limits.hugepages.2MB": "2MiB"}, {"hugetlb.2MB.limit_in_bytes": "2097152"}, {"hugetlb.2MB.max": "2097152"}),
        (
            {"limits.hugepages.1GB": "1GB"},
            {"hugetlb.1GB.limit_in_bytes": "1000000000"},
            {"hugetlb.1GB.max": "1000000000"},
        ),
        ({"limits.memory.swap.priority": "9"}, {"memory.swappiness": "64"}, "version 1"),
        ({"limits.memory.swap": "1MiB"}, "version 2", {"memory.swap.max": "1048576"}),
    ],
)
def test_rarer_limits_in_both_versions(config: dict[str, str], first: object, second: object) -> None:
    """What one of the versions can't do is refused with the reason."""
    known = ("cpu", "cpuset", "memory", "hugetlb")
    for version, expected in ((1, first), (2, second)):
        versions = {**dict.fromkeys(known, version), ("blkio" if version == 1 else "io"): version}
        machine = Machine(1 << 30, (0, 1, 2, 3), versions, {0: (0, 1), 1: (2, 3)}, weighs_io=True)
        if isinstance(expected, str):
            with pytest.raises(BadRequestError, match=expected):
                limit_files(config, machine, "c")
        else:
            assert limit_files(config, machine, "c") == expected


def test_what_this_machine_can_not_limit_is_refused() -> None:
    for key in ("limits.hugepages.2MB", "limits.disk.priority"):
        with pytest.raises(BadRequestError, match="this server hasn't"):
            limit_files({key: "5"}, MACHINE, "c")


@pytest.mark.parametrize(
    ("config", "seconds"),
    [
        ({}, 4.0),
        ({"limits.cpu": "2"}, 2.0),
        ({"limits.cpu": "99"}, 4.0),
        ({"limits.cpu": "1-3"}, 3.0),
        ({"limits.cpu": "2", "limits.cpu.allowance": "50%"}, 2.0),
        ({"limits.cpu": "2", "limits.cpu.allowance": "25ms/100ms"}, 0.25),
    ],
)
def test_what_a_second_is_worth(config: dict[str, str], seconds: float) -> None:
    """As a real Incus answers."""
    assert cpu_time_ns(config, Machine(0, (0, 1, 2, 3), {"cpuset": 1}), "c") == seconds * 1e9
