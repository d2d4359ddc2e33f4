"""The pure function from a specification to liblxc's configuration."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError, IdMapEntry, InstanceSpec
from incus_actors.drivers.limits import Machine
from incus_actors.drivers.lxc.config import (
    LxcMachine,
    container_group,
    host_interface,
    lxc_config,
    peer_interface,
    temporary_interface,
    validate,
)
from incus_actors.drivers.lxc.driver import LxcDriver
from incus_actors.drivers.lxc.seccomp import policy
from incus_actors.drivers.rootfs import RootfsOwners
from incus_actors.errors import BadRequestError

V1 = {"cpu": 1, "cpuset": 1, "memory": 1, "devices": 1, "pids": 1}
V2 = dict.fromkeys(V1, 2)
MACHINE = Machine(memory_bytes=8 << 30, cpus=(0, 1, 2, 3), versions=V1)
FACTS = LxcMachine(
    machine=MACHINE,
    idmap=(IdMapEntry("both", 0, 1_000_000, 1_000_000_000),),
    idmapped_mounts=True,
    cgroup_parent="incus-actors-x",
    seccomp_file=Path("/d/instances/c1/seccomp"),
    post_stop_hook=Path("/d/instances/c1/post-stop"),
)
SPEC = InstanceSpec("c1", "default", Path("/d/instances/c1"), Path("/d/volume"), Path("/d/logs/c1"))


#: what every container is given of the host
OF_ALL = [
    "dev/fuse",
    "dev/net/tun",
    "sys/fs/fuse/connections",
    "sys/fs/pstore",
    "sys/kernel/debug",
    "sys/kernel/security",
    "sys/kernel/tracing",
]


def config(spec: InstanceSpec = SPEC, facts: LxcMachine = FACTS) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for key, value in lxc_config(spec, facts):
        found.setdefault(key, []).append(value)
    return found


def test_an_ordinary_container() -> None:
    items = config()
    assert items["lxc.rootfs.path"] == ["/d/volume/rootfs"]
    assert items["lxc.uts.name"] == ["c1"]
    assert items["lxc.idmap"] == ["u 0 1000000 1000000000", "g 0 1000000 1000000000"]
    assert items["lxc.rootfs.options"] == ["idmap=container"]
    assert items["lxc.net.0.type"] == ["empty"]
    assert items["lxc.cgroup.dir.container"] == ["incus-actors-x/c-c1"]
    assert items["lxc.cgroup.devices.deny"] == ["a"]
    assert not [rule for rule in items["lxc.cgroup.devices.allow"] if "5:1 " in rule]  # the console of the host
    assert "lxc.cgroup.memory.limit_in_bytes" not in items
    assert "lxc.cap.drop" not in items
    assert [line.split()[1] for line in items["lxc.mount.entry"]] == OF_ALL


def test_who_is_limited_to_projects_makes_no_file_systems() -> None:
    """Memory out of one that never answers holds locks of the kernel that are everybody's."""
    held = replace(SPEC, restricted=True)
    for spec, has in ((SPEC, True), (held, False), (replace(held, config={"security.nesting": "true"}), True)):
        items = config(spec)
        assert ("c 10:229 rwm" in items["lxc.cgroup.devices.allow"]) is has
        assert ([line for line in items["lxc.mount.entry"] if line.startswith("/dev/fuse ")] != []) is has


def test_a_privileged_one() -> None:
    items = config(replace(SPEC, config={"security.privileged": "true"}))
    assert "lxc.idmap" not in items
    assert "lxc.rootfs.options" not in items
    assert "sys_module" in items["lxc.cap.drop"][0]
    assert items["lxc.mount.auto"] == ["proc:mixed sys:mixed cgroup:mixed:force"]


def test_raw_lines_come_last() -> None:
    raw = "lxc.cap.drop =\n# why\nlxc.net.0.ipv4.address = 10.0.0.2/24"
    items = lxc_config(replace(SPEC, config={"raw.lxc": raw}), FACTS)
    assert items[-2:] == [("lxc.cap.drop", ""), ("lxc.net.0.ipv4.address", "10.0.0.2/24")]


def test_never_unprivileged_without_a_map() -> None:
    with pytest.raises(BadRequestError, match="No id map"):
        lxc_config(SPEC, replace(FACTS, idmap=()))


def test_without_idmapped_mounts() -> None:
    items = config(facts=replace(FACTS, idmapped_mounts=False))
    assert "lxc.rootfs.options" not in items
    assert items["lxc.idmap"]


LIMITS = {
    "limits.memory": "25%",
    "limits.processes": "100",
    "limits.cpu": "1-2",
    "limits.cpu.allowance": "20ms/100ms",
    "limits.kernel.nofile": "4096",
}


def test_limits_version_1() -> None:
    items = config(replace(SPEC, config=LIMITS))
    assert items["lxc.cgroup.memory.limit_in_bytes"] == [str(2 << 30)]
    assert items["lxc.cgroup.pids.max"] == ["100"]
    assert items["lxc.cgroup.cpuset.cpus"] == ["1,2"]
    assert items["lxc.cgroup.cpu.cfs_quota_us"] == ["20000"]
    assert items["lxc.prlimit.nofile"] == ["4096"]


def test_limits_version_2() -> None:
    items = config(replace(SPEC, config=LIMITS), replace(FACTS, machine=replace(MACHINE, versions=V2)))
    assert items["lxc.cgroup2.memory.max"] == [str(2 << 30)]
    assert items["lxc.cgroup2.cpu.max"] == ["20000 100000"]
    assert items["lxc.cgroup2.devices.deny"] == ["a"]
    assert not [key for key in items if key.startswith("lxc.cgroup.") and not key.startswith("lxc.cgroup.dir")]


def test_environment_and_sysctl() -> None:
    items = config(replace(SPEC, config={"environment.A": "b=c", "linux.sysctl.net.ipv4.ip_forward": "1"}))
    assert items["lxc.environment"] == ["A=b=c"]
    assert items["lxc.sysctl.net.ipv4.ip_forward"] == ["1"]


def test_a_nic() -> None:
    nic = {"type": "nic", "nictype": "bridged", "parent": "br0", "mtu": "1400"}
    spec = replace(SPEC, devices={"eth0": nic}, config={"volatile.eth0.hwaddr": "10:66:6a:00:00:01"})
    items = config(spec)
    assert items["lxc.net.0.type"] == ["phys"]  # one end of a pair that is in the bridge already
    assert items["lxc.net.0.link"] == [peer_interface(host_interface(spec, "eth0"))]
    assert items["lxc.net.0.name"] == ["eth0"]
    assert items["lxc.net.0.hwaddr"] == ["10:66:6a:00:00:01"]
    assert items["lxc.net.0.mtu"] == ["1400"]
    assert len(host_interface(spec, "eth0")) <= 15
    named = replace(spec, config={"volatile.eth0.host_name": "veth1234"})
    assert host_interface(named, "eth0") == "veth1234"
    assert host_interface(replace(named, config={"volatile.eth0.host_name": "a/b"}), "eth0").startswith("veth")


def test_a_root_disk_may_be_read_only() -> None:
    root = {"type": "disk", "path": "/", "pool": "local", "readonly": "true"}
    assert config(replace(SPEC, devices={"root": root}))["lxc.rootfs.options"] == ["idmap=container,ro"]


def test_disks_are_no_matter_of_liblxc() -> None:
    disk = {"type": "disk", "source": "/srv/my data", "path": "/mnt/d", "readonly": "true"}
    root = {"type": "disk", "path": "/", "pool": "local"}
    volume = {"type": "disk", "source": "v1", "path": "/mnt/v", "pool": "local"}
    items = config(replace(SPEC, devices={"data": disk, "root": root, "volume": volume}))
    assert [line.split()[1] for line in items["lxc.mount.entry"]] == OF_ALL


def test_nesting() -> None:
    assert len(config(replace(SPEC, config={"security.nesting": "true"}))["lxc.mount.entry"]) == len(OF_ALL) + 2


@pytest.mark.parametrize(
    "config_given",
    [
        {"raw.lxc": "lxc.log.file=/etc/passwd"},
        {"raw.lxc": "lxc.prlimit.nofile=1"},
        {"raw.lxc": "lxc.net.0.link=eth0"},
        {"raw.lxc": "lxc.idmap=u 0 0 1"},
        {"raw.apparmor": "x"},
        {"limits.kernel.nofile": "x"},
        {"limits.kernel.nope": "5"},
        {"security.syscalls.deny": "mkdir(2)"},
        {"security.syscalls.allow": "read", "security.syscalls.deny": "mkdir"},
        {"security.syscalls.intercept.mount": "true"},
        {"environment.X": "a\nlxc.cap.drop ="},
        {"environment.X": "a\0b"},
    ],
)
def test_config_that_is_refused(config_given: dict[str, str]) -> None:
    with pytest.raises(BadRequestError):
        validate(replace(SPEC, config=config_given))


@pytest.mark.parametrize(
    "device",
    [
        {"type": "gpu"},
        {"type": ""},
        {"type": "nic", "nictype": "sriov", "parent": "eth0"},
        {"type": "nic", "nictype": "bridged"},
        {"type": "nic", "nictype": "bridged", "parent": "a b"},
        {"type": "nic", "nictype": "bridged", "parent": "br0", "name": "x" * 16},
        {"type": "disk", "path": "/x", "source": "relative"},
        {"type": "disk", "path": "/x\ny", "source": "/x"},
        {"type": "disk", "path": "", "source": "/x"},
    ],
)
def test_devices_that_are_refused(device: dict[str, str]) -> None:
    with pytest.raises(BadRequestError):
        validate(replace(SPEC, devices={"d": device}))


@pytest.mark.parametrize("name", ["", "a/b", "..", "-a", "a" * 64, "a b", "a\n"])
def test_names_that_are_refused(name: str) -> None:
    with pytest.raises(BadRequestError):
        validate(replace(SPEC, name=name))


def test_user_text_may_have_lines() -> None:
    validate(replace(SPEC, config={"user.user-data": "#cloud-config\n", "cloud-init.user-data": "a\nb"}))


def test_projects_have_groups_of_their_own() -> None:
    assert container_group("p", replace(SPEC, project="blue")) == "p/c-blue_c1"


def test_the_hook_survives_odd_paths() -> None:
    facts = replace(FACTS, post_stop_hook=Path("/d/it's a dir/post-stop"))
    assert config(facts=facts)["lxc.hook.post-stop"] == ["""/bin/sh '/d/it'"'"'s a dir/post-stop'"""]


def test_system_calls() -> None:
    assert "kexec_load errno 38" in policy({"security.syscalls.deny": "mkdir errno 1"})
    assert "kexec_load" not in policy({"security.syscalls.deny_default": "false"})
    assert policy({"security.syscalls.allow": "read"}) == "2\nallowlist\n[all]\nread\n"
    assert policy({"raw.seccomp": "2\ndenylist"}) == "2\ndenylist\n"


def test_nobody_leaves_the_quota_of_its_disk_by_a_subvolume() -> None:
    """Root of a tenant's container made one in its btrfs volume, and had the whole pool there."""
    denied = {f"ioctl errno 25 [1,{0x9400},SCMP_CMP_MASKED_EQ,{0xFF00}]", "copy_file_range errno 38"}
    for config in ({}, {"security.syscalls.deny_default": "false"}):
        assert denied <= set(policy(config, restricted=True).splitlines())
    assert denied.isdisjoint(policy({}).splitlines())
    with pytest.raises(BadRequestError, match='"copy_file_range"'):
        policy({"security.syscalls.allow": "copy_file_range"}, restricted=True)
    for key in ("allow", "deny"):
        with pytest.raises(BadRequestError, match=r'"ioctl" in security\.syscalls'):
            policy({f"security.syscalls.{key}": "read\nioctl log"}, restricted=True)
    with pytest.raises(BadRequestError, match='"ioctl"'):
        validate(replace(SPEC, restricted=True, config={"security.syscalls.allow": "ioctl"}))


async def test_files_that_may_not_change_owners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their ids on disk are those of another map than the one that this start would need."""

    async def mapped(_self: RootfsOwners, _directory: Path) -> bool:
        return True

    monkeypatch.setattr(RootfsOwners, "idmapped_mounts", mapped)
    (tmp_path / "rootfs").mkdir()
    (tmp_path / "idmap").write_text("7 7\n")
    spec = replace(SPEC, instance_dir=tmp_path / "i", log_dir=tmp_path / "l", volume_dir=tmp_path)
    with pytest.raises(DriverError, match="protected against filesystem shifting"):
        await LxcDriver(tmp_path).prepare(replace(spec, config={"security.protection.shift": "true"}))


@pytest.mark.parametrize("kind", ["p2p", "macvlan"])
def test_a_tenant_can_not_work_out_a_device_that_gets_a_neighbours_interface(tmp_path, kind):
    """Checksums of these two are equal, whatever stands before them."""
    devices = {name: {"type": "nic", "nictype": kind} for name in ("plumless", "buckeroo")}
    spec = InstanceSpec("c1", "p", tmp_path, tmp_path, tmp_path, config={}, devices=devices, restricted=True)
    names = {host_interface(spec, name) for name in devices}
    assert [len(name) for name in names] == [15, 15]
    for passing in (peer_interface, temporary_interface):
        assert passing("plumless") != passing("buckeroo")


def test_an_unknown_architecture_of_system_calls() -> None:
    assert "[x86_64]" in policy({"security.syscalls.deny": "[x86_64]\nmkdir"})
    with pytest.raises(BadRequestError, match="Invalid line"):
        policy({"security.syscalls.deny": "[bogus]"})


def test_a_tenant_does_not_give_himself_keys() -> None:
    for key in ("allow", "deny"):
        with pytest.raises(BadRequestError, match="forbidden in restricted projects"):
            policy({f"security.syscalls.{key}": "keyctl log"}, restricted=True)


def test_no_tenant_runs_where_nothing_keeps_him_from_the_devices_of_the_host() -> None:
    facts = replace(FACTS, machine=replace(MACHINE, versions={"memory": 1}))
    assert "lxc.cgroup.devices.deny" not in config(SPEC, facts)
    with pytest.raises(DriverError, match="without the control group for devices"):
        config(replace(SPEC, restricted=True), facts)


@pytest.mark.parametrize("key", ["security.syscalls.allow", "security.syscalls.deny"])
@pytest.mark.parametrize(
    "line", ["dup2 errno 0 [1,2,SCMP_CMP_EQ]", "setuid errno 00", "close errno 1", "fcntl errno 9"]
)
def test_a_tenants_rules_do_not_deceive_what_starts_his_commands(key: str, line: str) -> None:
    """With the first one his command had the daemon's log as its stderr."""
    assert line in policy({key: line})
    assert "close\nmkdir errno 10" in policy({key: "close\nmkdir errno 10"}, restricted=True)
    with pytest.raises(BadRequestError, match="forbidden in restricted projects"):
        policy({key: line}, restricted=True)


def test_the_start_of_a_tenants_container_opens_no_device_in_its_files() -> None:
    assert config(replace(SPEC, restricted=True))["lxc.rootfs.options"] == ["idmap=container,nodev"]
