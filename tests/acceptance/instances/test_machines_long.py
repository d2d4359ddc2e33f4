"""What CI has no time for, with a tiny machine: its daemon dies at every step of a start and a stop; it lives on btrfs and ZFS, has a macvlan, is published."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import pytest
from killed_kit import Death, Mortals, things_of
from zfs_kit import answering

from incus_actors.drivers.qemu.hypervisor import run_directory
from incus_actors.testing.images.tiny_machine import tiny_machine
from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.machines import SEGMENT, LedgerClient, join_members, qemu_of, said, serve_command

pytestmark = [
    pytest.mark.may_skip,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(os.environ.get("INCUS_ACTORS_MACHINES", "0") == "0", reason="long: INCUS_ACTORS_MACHINES=1"),
]
BOOT_S = 200
KEYS = ("-d=root,size=64MiB", "-c=migration.stateful=true")


@contextlib.contextmanager
def two_members(incus_on) -> Iterator[Mortals]:
    lab, machine = LabCluster.in_namespaces(2, prefix="amk"), tiny_machine()
    mortals = Mortals(lab)
    try:
        lab.form()
        lab.wait_until_healthy()
        join_members(lab)
        for member in lab.members:
            incus_on(member)("config", "set", "virtual-machines.emulation=true")
        incus = incus_on(lab.members[0])
        incus("image", "import", str(machine.metadata), str(machine.disk), "--alias", "vm")
        incus("profile", "set", "default", *(f"{key}={value}" for key, value in machine.config().items()))
        yield mortals
    finally:
        lab.destroy()


def make_pool(lab: LabCluster, incus, driver: str) -> None:
    for member in lab.members:  # on one machine, so the pools need names of their own
        name = [f"zfs.pool_name={lab.network.prefix}{member.name}"] if driver == "zfs" else []
        incus("storage", "create", "p", driver, "--target", member.name, "size=1GiB", *name)
    incus("storage", "create", "p", driver)


@pytest.mark.parametrize("driver", ["btrfs", "zfs"])
def test_snapshots_and_a_live_move_in_pools_that_keep_moments(incus_on, tmp_path, driver: str) -> None:
    with answering(tmp_path) if driver == "zfs" else contextlib.nullcontext(), two_members(incus_on) as mortals:
        lab, incus = mortals.lab, incus_on(mortals.lab.members[0])
        make_pool(lab, incus, driver)
        incus("launch", "vm", "v1", "--vm", "--target=m1", "-s=p", *KEYS, timeout=BOOT_S)
        said(incus.run, "v1", "echo before >/root/x; sync; echo first >/tmp/boot")
        incus("snapshot", "create", "v1", "s1")
        said(incus.run, "v1", "echo after >/root/x; sync")
        incus("move", "v1", "--target=m2", timeout=BOOT_S)
        assert said(incus.run, "v1", "echo 3 >/proc/sys/vm/drop_caches; cat /root/x /tmp/boot") == "after\nfirst\n"
        incus("snapshot", "restore", "v1", "s1", timeout=BOOT_S)
        assert said(incus.run, "v1", "cat /root/x") == "before\n"
        incus("delete", "-f", "v1")
        incus("storage", "delete", "p")


@pytest.mark.parametrize("driver", ["btrfs", "zfs"])
def test_block_volumes_and_kept_memory_in_such_pools(incus_on, tmp_path, driver: str) -> None:
    with answering(tmp_path) if driver == "zfs" else contextlib.nullcontext(), two_members(incus_on) as mortals:
        lab, incus = mortals.lab, incus_on(mortals.lab.members[0])
        make_pool(lab, incus, driver)
        incus("storage", "volume", "create", "p", "b", "--type=block", "size=8MiB", "--target=m1")
        incus("init", "vm", "v1", "--vm", "--target=m1", "-s=p", *KEYS)
        incus("storage", "volume", "attach", "p", "b", "v1")
        incus("start", "v1", timeout=BOOT_S)
        said(incus.run, "v1", "echo before >/dev/sdb; sync")
        incus("storage", "volume", "snapshot", "create", "p", "b", "s1")
        said(incus.run, "v1", "echo after >/dev/sdb; sync")
        incus("stop", "v1", timeout=BOOT_S)
        incus("storage", "volume", "snapshot", "restore", "p", "b", "s1")
        incus("storage", "volume", "set", "p", "b", "size=16MiB")
        incus("start", "v1", timeout=BOOT_S)
        assert said(incus.run, "v1", "head -1 /dev/sdb; cat /sys/block/sdb/size") == "before\n32768\n"
        incus("storage", "volume", "detach", "p", "b", "v1")

        # its memory is larger than its disk, and is copied with it
        said(incus.run, "v1", "for N in 1 2 3 4 5 6; do cp /run/incus_agent/incus-agent /tmp/$N; done")
        incus("snapshot", "create", "v1", "s1", "--stateful", timeout=BOOT_S)
        incus("stop", "-f", "v1")
        incus("copy", "v1", "v2", "--target=m2", timeout=BOOT_S)
        incus("snapshot", "restore", "v2", "s1", "--stateful", timeout=BOOT_S)
        assert said(incus.run, "v2", "ls /tmp").split() == list("123456")
        incus("delete", "-f", "v1", "v2")
        incus("storage", "volume", "delete", "p", "b")
        incus("storage", "delete", "p")


def test_it_is_changed_while_it_runs_restarted_and_published(incus_on) -> None:
    with two_members(incus_on) as mortals:
        incus = incus_on(mortals.lab.members[1])
        incus("launch", "vm", "v1", "--vm", "--target=m1", f"-n={SEGMENT}", *KEYS, timeout=BOOT_S)
        said(incus.run, "v1", "ls /sys/class/net/eth0; touch /tmp/boot; echo kept >/root/x")
        incus("config", "device", "remove", "v1", "eth0")
        assert said(incus.run, "v1", "ls /sys/class/net") == "lo\n"
        incus("config", "set", "v1", "limits.memory=200MiB")
        total_kib = lambda: int(said(incus.run, "v1", "head -1 /proc/meminfo").split()[1])  # noqa: E731
        wait_for(lambda: total_kib() < 200 << 10, "less memory", timeout_s=BOOT_S, every_s=1)
        incus("restart", "v1", timeout=BOOT_S)
        assert said(incus.run, "v1", "ls /tmp; cat /root/x") == "kept\n"
        incus("stop", "v1", timeout=BOOT_S)
        incus("publish", "v1", "--alias=mine", timeout=BOOT_S)
        incus("launch", "mine", "v2", "--vm", "--target=m2", *KEYS, timeout=BOOT_S)
        assert said(incus.run, "v2", "hostname; cat /root/x") == "v2\nkept\n"


def test_a_macvlan_nic_is_reached_from_the_network(incus_on) -> None:
    with two_members(incus_on) as mortals:
        incus, address = incus_on(mortals.lab.members[0]), mortals.lab.network.address(201)
        incus("init", "vm", "v1", "--vm", "--target=m1", *KEYS)
        incus("config", "device", "add", "v1", "eth0", "nic", "nictype=macvlan", "parent=eth0")
        incus("start", "v1", timeout=BOOT_S)
        said(incus.run, "v1", serve_command(address))
        client = LedgerClient(address)
        client.gap_s()
        assert client.close().startswith("1\n2\n")


@pytest.mark.parametrize("command", ["start v1", "stop -f v1"])
def test_whichever_step_of_its_daemon_is_the_last_a_machine_runs_or_has_left_nothing(incus_on, command: str) -> None:
    with two_members(incus_on) as mortals:
        member = mortals.lab.members[0]
        incus = incus_on(member)
        incus("launch", "vm", "v1", "--vm", "--target=m1", f"-n={SEGMENT}", *KEYS, "-c=boot.autostart=false")
        incus("stop", "-f", "v1")
        links, step, died = things_of(member)["links"], 0, True
        while died:
            step += 1
            if command != "start v1":
                incus("start", "v1")
            died = mortals.run(incus, command.split(), member, member, Death(step))
            print(step, mortals.steps(member)[-1], flush=True)
            # libvirtd may still be at what the dead daemon has asked for
            wait_for(lambda: not incus.run("start", "v1").returncode or qemu_of(member, "v1"), "it runs", every_s=0.5)
            assert incus("list", "-fcsv", "-cs", "v1") == "RUNNING\n"
            incus("stop", "-f", "v1")
            assert not qemu_of(member, "v1")
            assert things_of(member)["links"] == links
            assert not list(run_directory(member.directory).glob("m-*"))
        assert step > 5
