"""What `GET /1.0/metrics` tells of instances, under the names that Incus gives them and its Grafana dashboard asks for.

Owns names, types and labels; called by metrics.py, in a thread: a hundred instances make some ten thousand lines.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from incus_actors.drivers.measured import MEMORY, DiskCounters, FileSystem, Measured

if TYPE_CHECKING:
    from prometheus_client.core import Metric

Labels = tuple[str, str, str]
_INSTANCE: Final = ("name", "project", "type")

_MEMORY_TEXTS: Final = {
    "Active": "Memory on the active list",
    "Active_anon": "Anonymous memory on the active list",
    "Active_file": "Memory of files on the active list",
    "Cached": "Memory that caches files",
    "Dirty": "Memory that is to be written to disks",
    "HugepagesFree": "Huge pages that are left",
    "HugepagesTotal": "Huge pages that it may have",
    "Inactive": "Memory on the inactive list",
    "Inactive_anon": "Anonymous memory on the inactive list",
    "Inactive_file": "Memory of files on the inactive list",
    "Mapped": "Memory of mapped files",
    "MemAvailable": "Memory that is left to it, with what can be freed at once",
    "MemFree": "Memory that is left to it",
    "MemTotal": "Memory that it may use",
    "RSS": "Anonymous memory and swap cache",
    "Shmem": "Shared memory",
    "Swap": "Memory in swap",
    "Unevictable": "Memory that can't be freed",
    "Writeback": "Memory that is being written to disks",
}
_DISK: Final[dict[str, tuple[str, Callable[[DiskCounters], int]]]] = {
    "read_bytes": ("Bytes read", lambda disk: disk.read_bytes),
    "reads_completed": ("Reads that have ended", lambda disk: disk.reads),
    "written_bytes": ("Bytes written", lambda disk: disk.written_bytes),
    "writes_completed": ("Writes that have ended", lambda disk: disk.writes),
}
_FILE_SYSTEM: Final[dict[str, tuple[str, Callable[[FileSystem], int]]]] = {
    "avail_bytes": ("Space left for those who aren't root", lambda found: found.available),
    "free_bytes": ("Space left", lambda found: found.free),
    "size_bytes": ("Size of the file system", lambda found: found.size),
}
_NETWORK: Final = {
    "receive_bytes": ("Bytes received", "bytes_received"),
    "receive_drop": ("Packets dropped on their way in", "packets_dropped_inbound"),
    "receive_errs": ("Errors while receiving", "errors_received"),
    "receive_packets": ("Packets received", "packets_received"),
    "transmit_bytes": ("Bytes sent", "bytes_sent"),
    "transmit_drop": ("Packets dropped on their way out", "packets_dropped_outbound"),
    "transmit_errs": ("Errors while sending", "errors_sent"),
    "transmit_packets": ("Packets sent", "packets_sent"),
}


def instance_families(found: Iterable[tuple[Labels, Measured]]) -> Iterator[Metric]:
    """Yield every family, also those that nobody has a value for. Labels: name, project, type."""
    measured = list(found)
    yield from _processors(measured)
    yield from _disks(measured)
    yield from _file_systems(measured)
    yield from _memory(measured)
    yield from _network(measured)
    yield _gauge("procs_total", "Running processes", measured, lambda one: one.processes)


def _gauge(name: str, text: str, measured: list[tuple[Labels, Measured]], value: Callable[[Measured], float]) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    family = GaugeMetricFamily(f"incus_{name}", text, labels=_INSTANCE)
    for labels, one in measured:
        family.add_metric(labels, value(one))
    return family


def _processors(measured: list[tuple[Labels, Measured]]) -> Iterator[Metric]:
    from prometheus_client.core import CounterMetricFamily

    yield _gauge("cpu_effective_total", "Processors that it may use", measured, lambda one: one.processors)
    seconds = CounterMetricFamily(
        "incus_cpu_seconds", "Seconds that processors worked", labels=("cpu", "mode", *_INSTANCE)
    )
    for labels, one in measured:
        for (cpu, mode), value in sorted(one.cpu_seconds.items()):
            seconds.add_metric((cpu, mode, *labels), value)
    yield seconds


def _disks(measured: list[tuple[Labels, Measured]]) -> Iterator[Metric]:
    from prometheus_client.core import CounterMetricFamily

    for name, (text, value) in _DISK.items():
        family = CounterMetricFamily(f"incus_disk_{name}", text, labels=("device", *_INSTANCE))
        for labels, one in measured:
            for device, disk in sorted(one.disks.items()):
                family.add_metric((device, *labels), value(disk))
        yield family


def _file_systems(measured: list[tuple[Labels, Measured]]) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily

    for name, (text, value) in _FILE_SYSTEM.items():
        family = GaugeMetricFamily(
            f"incus_filesystem_{name}", text, labels=("device", "fstype", "mountpoint", *_INSTANCE)
        )
        for labels, one in measured:
            for place, found in sorted(one.file_systems.items()):
                family.add_metric((found.device, found.kind, place, *labels), value(found))
        yield family


def _memory(measured: list[tuple[Labels, Measured]]) -> Iterator[Metric]:
    from prometheus_client.core import CounterMetricFamily

    for name in sorted(MEMORY):
        yield _gauge(
            f"memory_{name}_bytes",
            _MEMORY_TEXTS[name],
            measured,
            lambda one, key=name: one.memory.get(key, 0),  # type: ignore[misc]
        )
    kills = CounterMetricFamily("incus_memory_OOM_kills", "Processes killed for lack of memory", labels=_INSTANCE)
    for labels, one in measured:
        kills.add_metric(labels, one.oom_kills)
    yield kills


def _network(measured: list[tuple[Labels, Measured]]) -> Iterator[Metric]:
    from prometheus_client.core import CounterMetricFamily

    for name, (text, key) in _NETWORK.items():
        family = CounterMetricFamily(f"incus_network_{name}", text, labels=("device", *_INSTANCE))
        for labels, one in measured:
            for device, counters in _counters(one):
                if key in counters:
                    family.add_metric((device, *labels), counters[key])
        yield family


def _counters(one: Measured) -> Iterator[tuple[str, Mapping[str, int]]]:
    for device, interface in sorted(one.network.items()):
        yield device, interface.counters
