"""What a running virtual machine is doing.

Owns nothing: the process tells of time and memory, the network interfaces of the host of bytes, the agent of all that only
the machine knows. Called by drivers/qemu/driver.py. An agent's words are a stranger's: read field by field, with limits.
"""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Literal

from incus_actors.drivers import processes
from incus_actors.drivers.base import NetworkAddress, NetworkInterface, RunState, RunStatus
from incus_actors.drivers.limits import parse_memory_bytes
from incus_actors.drivers.lxc import nics
from incus_actors.drivers.measured import MEMORY, DiskCounters, FileSystem, Measured, of_state
from incus_actors.drivers.qemu.domain import MEMORY_DEFAULT, processors
from incus_actors.drivers.qemu.running import RunningMachine
from incus_actors.errors import ApiError
from incus_actors.model.config_values import is_true

AGENT_S: Final = 0.5  #: lists don't wait for a machine that is busy, or lies
METRICS_S: Final = 2.0
INTERFACES_MAX, ADDRESSES_MAX, TEXT_MAX, ROWS_MAX, PATH_MAX = 64, 64, 64, 64, 256
WORD_MAX: Final = 16  #: of a netmask or a scope: there are thousands
_OS_INFO = ("os", "os_version", "kernel_version", "hostname", "fqdn")
_MODES = ("user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal")
#: What an agent's metrics call the counters of an interface, in the order of _COUNTERS_ALL
_TRAFFIC = [f"network_{way}_{what}" for what in ("bytes", "packets", "errs", "drop") for way in ("receive", "transmit")]
_COUNTERS = ("bytes_received", "bytes_sent", "packets_received", "packets_sent", "errors_received", "errors_sent")
_COUNTERS_ALL = (*_COUNTERS, "packets_dropped_inbound", "packets_dropped_outbound")


async def state_of(running: RunningMachine, status: RunStatus) -> RunState:
    """Return everything that can be known now."""
    return _state(running, status, await _told(running, status, "/1.0/state", AGENT_S))


async def _told(running: RunningMachine, status: RunStatus, path: str, within_s: float) -> dict[str, Any]:
    """Return what the agent answers; nothing if it doesn't in time, or is not to be asked."""
    if status is RunStatus.RUNNING and is_true(running.spec.config.get("security.agent.metrics") or "true"):
        with contextlib.suppress(ApiError):
            return _object(await running.agent.ask("GET", path, within_s=within_s))
    return {}


def _state(running: RunningMachine, status: RunStatus, told: Mapping[str, Any]) -> RunState:
    stat, own = processes.stat_of(running.process.pid), _interfaces(running)
    inside, memory, system = told.get("network"), _object(told.get("memory")), _object(told.get("os_info"))
    size = parse_memory_bytes(
        running.spec.config.get("limits.memory") or MEMORY_DEFAULT, processes.memory_total_bytes()
    )
    return RunState(
        status=status,
        init_pid=running.process.pid,
        started_at=running.process.started_at,
        processes=_number(told.get("processes")) if told else -1,
        memory_usage_bytes=_number(memory.get("usage")) or (stat.rss_bytes if stat is not None else 0),
        memory_total_bytes=_number(memory.get("total")) or size,
        cpu_ns=stat.cpu_ns if stat is not None else 0,
        network=_merged(own, inside) if isinstance(inside, dict) else own,
        os_info={key: _text(system.get(key)) for key in _OS_INFO} if system else None,
    )


async def measured_of(running: RunningMachine, status: RunStatus) -> Measured:
    """Return what the machine has counted itself; without an agent what the host sees of it."""
    count = processors(running.spec.config, 1 << 10)[0]
    told = await _told(running, status, "/1.0/metrics", METRICS_S)
    if not told:
        return of_state(_state(running, status, {}), count, None)
    memory = {key.replace("_", ""): value for key, value in list(_object(told.get("memory")).items())[:ROWS_MAX]}
    return Measured(
        processes=_count(told.get("procs_total")),
        processors=count,
        oom_kills=_count(memory.get("memoryoomkills")),
        cpu_seconds={
            (name.removeprefix("cpu"), mode): _seconds(row.get(f"cpu_seconds_{mode}"))
            for name, row in _rows(told.get("cpu_seconds_total"), "cpu", count).items()
            for mode in _MODES
        },
        memory={name: _count(memory.get(f"memory{name.lower().replace('_', '')}bytes")) for name in MEMORY},
        disks={name: _disk(row) for name, row in _rows(told.get("disk"), "device").items()},
        network={name: _traffic(name, row) for name, row in _rows(told.get("network"), "device").items()},
        file_systems={name: _file_system(row) for name, row in _rows(told.get("filesystem"), "mountpoint").items()},
    )


def _rows(told: object, key: str, most: int = ROWS_MAX) -> dict[str, dict[str, Any]]:
    """Return the first objects of a list by what they have as `key`."""
    rows = map(_object, told[:most] if isinstance(told, list) else ())
    return {name: row for row in rows if (name := _text(row.get(key), PATH_MAX))}


def _disk(row: Mapping[str, Any]) -> DiskCounters:
    names = ("read_bytes", "reads_completed", "written_bytes", "writes_completed")
    return DiskCounters(*(_count(row.get(f"disk_{name}")) for name in names))


def _traffic(name: str, row: Mapping[str, Any]) -> NetworkInterface:
    counters = {ours: _count(row.get(theirs)) for ours, theirs in zip(_COUNTERS_ALL, _TRAFFIC, strict=True)}
    return NetworkInterface(name=name, addresses=(), counters=counters)


def _file_system(row: Mapping[str, Any]) -> FileSystem:
    sizes = (_count(row.get(f"filesystem_{name}_bytes")) for name in ("size", "free", "avail"))
    return FileSystem(_text(row.get("device")), _text(row.get("fstype")), *sizes)


def _object(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _seconds(value: object) -> float:
    return max(value, 0.0) if isinstance(value, float) and math.isfinite(value) else _count(value)


def _count(value: object) -> int:
    return max(_number(value), 0)


def _number(value: object) -> int:
    return min(max(value, -1), 1 << 62) if isinstance(value, int) and not isinstance(value, bool) else 0


def _text(value: object, most: int = TEXT_MAX) -> str:
    return value[:most] if isinstance(value, str) and value[:most].isprintable() else ""


def _interfaces(running: RunningMachine) -> dict[str, NetworkInterface]:
    """Return the nics as the host has them, by the names that they are to have inside."""
    found = {}
    for nic in nics.noted(running.spec).values():
        directory = Path("/sys/class/net", nic["host_name"], "statistics")
        # What the host has received is what the machine has sent.
        pairs = {"bytes_received": "tx_bytes", "bytes_sent": "rx_bytes"}
        pairs |= {"packets_received": "tx_packets", "packets_sent": "rx_packets"}
        found[nic["name"]] = NetworkInterface(
            name=nic["name"],
            addresses=(),
            counters={
                **dict.fromkeys(_COUNTERS_ALL, 0),
                **{name: _read(directory / file) for name, file in pairs.items()},
            },
            hwaddr=nic.get("hwaddr", ""),
            host_name=nic["host_name"],
            mtu=int(nic.get("mtu") or 1500),
        )
    return found


def _read(path: Path) -> int:
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return 0


def _merged(own: Mapping[str, NetworkInterface], told: Mapping[object, object]) -> dict[str, NetworkInterface]:
    """Return the interfaces that the agent tells of; which of ours each is, its MAC address says."""
    hosts = {nic.hwaddr: nic.host_name for nic in own.values()}
    found = {}
    for name, interface in list(told.items())[:INTERFACES_MAX]:
        if not isinstance(interface, dict) or not _text(name):
            continue
        hwaddr, counters = _text(interface.get("hwaddr")), _object(interface.get("counters"))
        addresses = interface.get("addresses")
        found[_text(name)] = NetworkInterface(
            name=_text(name),
            addresses=tuple(_addresses(addresses if isinstance(addresses, list) else [])),
            counters={key: _number(counters.get(key)) for key in _COUNTERS_ALL},
            hwaddr=hwaddr,
            host_name=hosts.get(hwaddr, ""),
            mtu=_number(interface.get("mtu")),
            state=_text(interface.get("state")),
            type=_text(interface.get("type")),
        )
    return found


def _addresses(told: list[object]) -> list[NetworkAddress]:
    found = []
    for one in told[:ADDRESSES_MAX]:
        if isinstance(one, dict) and _is_address(address := _text(one.get("address"))):
            family: Literal["inet", "inet6"] = "inet6" if ":" in address else "inet"
            netmask, scope = _text(one.get("netmask"), WORD_MAX), _text(one.get("scope"), WORD_MAX)
            found.append(NetworkAddress(family, address, netmask, scope))
    return found


def _is_address(text: str) -> bool:
    """Scripts and inventories put it into commands as it is."""
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in text else socket.AF_INET, text)
    except OSError:
        return False
    return True
