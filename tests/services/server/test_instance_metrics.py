"""The names, types and labels under which a real Incus 6.0.4 tells of a container, and those that only its documentation has."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from incus_actors.drivers.base import NetworkInterface
from incus_actors.drivers.measured import MEMORY, DiskCounters, FileSystem, Measured
from incus_actors.services.server.instance_metrics import instance_families
from incus_actors.services.server.metrics import exposition

ONE = {"name", "project", "type"}
MEMORY_NAMES = (
    "Active Active_anon Active_file Cached Dirty Inactive Inactive_anon Inactive_file Mapped MemAvailable MemFree MemTotal RSS"
    " Shmem Swap Unevictable Writeback HugepagesFree HugepagesTotal"
)
EXPECTED = {
    "incus_cpu_seconds_total": ("counter", ONE | {"cpu", "mode"}),
    "incus_cpu_effective_total": ("gauge", ONE),
    "incus_memory_OOM_kills_total": ("counter", ONE),
    "incus_procs_total": ("gauge", ONE),
    **{f"incus_memory_{name}_bytes": ("gauge", ONE) for name in MEMORY_NAMES.split()},
    **{
        f"incus_disk_{name}_total": ("counter", ONE | {"device"})
        for name in ("read_bytes", "reads_completed", "written_bytes", "writes_completed")
    },
    **{
        f"incus_network_{way}_{what}_total": ("counter", ONE | {"device"})
        for way in ("receive", "transmit")
        for what in ("bytes", "drop", "errs", "packets")
    },
    **{
        f"incus_filesystem_{name}_bytes": ("gauge", ONE | {"device", "fstype", "mountpoint"})
        for name in ("avail", "free", "size")
    },
}
COUNTERS = (
    "packets_received packets_sent bytes_received bytes_sent errors_received errors_sent packets_dropped_inbound"
    " packets_dropped_outbound"
)
MEASURED = Measured(
    processes=3,
    processors=2,
    oom_kills=1,
    cpu_seconds={("0", "user"): 1.5, ("0", "system"): 0.5},
    memory={name: number for number, name in enumerate(MEMORY)},
    disks={"sda": DiskCounters(1, 2, 3, 4)},
    network={"eth0": NetworkInterface("eth0", (), dict.fromkeys(COUNTERS.split(), 7))},
    file_systems={"/": FileSystem("/dev/sda1", "ext4", 300, 200, 100)},
)


def test_everything_that_dashboards_ask_for() -> None:
    text = exposition(list(instance_families([(("c1", "default", "container"), MEASURED)]))).decode()
    found = {
        sample.name: (family.type, set(sample.labels), sample.value)
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert {name: (kind, labels) for name, (kind, labels, _) in found.items()} == EXPECTED
    assert found["incus_disk_written_bytes_total"][2] == 3
    assert found["incus_filesystem_avail_bytes"][2] == 100
    assert found["incus_network_transmit_drop_total"][2] == 7


def test_a_member_without_instances_tells_the_names() -> None:
    assert b"incus_procs_total" in exposition(list(instance_families([])))
