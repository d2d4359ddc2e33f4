"""Restrictions of projects, with the texts that a real Incus 6.0.4 gave to the same requests."""

from __future__ import annotations

import re
from collections.abc import Mapping

import pytest

from incus_actors.consensus.core.types import Limits
from incus_actors.domain import project_rules as rules
from incus_actors.domain.project_rules import Subject
from incus_actors.errors import ApiError, ForbiddenError, MemberError

ROOT = {"root": {"type": "disk", "path": "/", "pool": "def"}}


def one(
    name: str = "c1", kind: str = "container", devices: Mapping[str, Mapping[str, str]] | None = None, **config: str
) -> Subject:
    return Subject(name, kind, {k.replace("__", "."): v for k, v in config.items()}, devices or ROOT)


WHERE = 'on container "c1" of project "p"'
FORBIDDEN_CONFIG = [
    ("security.nesting", "true", f'Invalid value "true" for config "security.nesting" {WHERE}: Container nesting is'),
    ("security.privileged", "true", f'"security.privileged" {WHERE}: Privileged containers are forbidden'),
    ("raw.lxc", "x=y", f'Use of low-level config "raw.lxc" {WHERE} is forbidden'),
    ("linux.kernel_modules", "x", f'Use of low-level config "linux.kernel_modules" {WHERE} is forbidden'),
    ("boot.host_shutdown_timeout", "5", f'Use of low-level config "boot.host_shutdown_timeout" {WHERE} is forbidden'),
    ("security.idmap.base", "5", f'Use of low-level config "security.idmap.base" {WHERE} is forbidden'),
    ("security.syscalls.intercept.mknod", "true", f"{WHERE}: Container syscall interception is forbidden"),
    ("raw.idmap", "both 1 1", f'Use of low-level "raw.idmap" element 0 {WHERE} is forbidden'),
    ("security.guestapi.images", "true", f'Use of low-level config "security.guestapi.images" {WHERE} is forbidden'),
    ("raw.seccomp", "x", f'Use of low-level config "raw.seccomp" {WHERE} is forbidden'),
    ("raw.apparmor", "x", f'Use of low-level config "raw.apparmor" {WHERE} is forbidden'),
]
FORBIDDEN_DEVICES = [
    ({"type": "disk", "source": "/tmp", "path": "/x"}, "Attaching disks not backed by a pool is forbidden"),
    ({"type": "nic", "nictype": "bridged", "parent": "lo"}, "Only managed network devices are allowed"),
    (
        {"type": "nic", "network": "br0", "host_name": "veth0a1b2c3d"},
        'Choosing "host_name" is forbidden: it needs restricted.devices.nic=allow',
    ),
    ({"type": "gpu"}, "GPU devices are forbidden"),
    ({"type": "unix-char", "path": "/dev/null"}, "Unix character devices are forbidden"),
    ({"type": "unix-block", "path": "/dev/null"}, "Unix block devices are forbidden"),
    ({"type": "proxy"}, "Proxy devices are forbidden"),
    ({"type": "usb"}, "USB devices are forbidden"),
    ({"type": "unix-hotplug"}, "Unix hotplug devices are forbidden"),
    ({"type": "pci"}, "PCI devices are forbidden"),
    ({"type": "infiniband"}, "Infiniband devices are forbidden"),
]


@pytest.mark.parametrize(("key", "value", "text"), FORBIDDEN_CONFIG)
def test_a_restricted_project_forbids_config(key, value, text):
    subject = Subject("c1", "container", {key: value}, ROOT)
    rules.check_restrictions("p", {}, subject)
    with pytest.raises(MemberError, match=re.escape(text)):
        rules.check_restrictions("p", {"restricted": "true"}, subject)


def test_nobody_is_the_hosts_root_in_a_directory_that_a_project_was_given():
    anywhere = {"restricted": "true", "restricted.devices.disk": "allow"}
    project = {**anywhere, "restricted.devices.disk.paths": "/srv"}
    disk = {"type": "disk", "source": "/srv/a", "path": "/a"}
    shifted, machine = (
        one(devices={"d": {**disk, "shift": "1"}}),
        rules.Subject("v", "virtual-machine", {}, {"d": disk}),
    )
    for subject in (shifted, machine):
        rules.check_restrictions("p", anywhere, subject)
        with pytest.raises(MemberError, match="restricted source path"):
            rules.check_restrictions("p", project, subject)
    rules.check_restrictions("p", {**project, "restricted.virtual-machines.lowlevel": "allow"}, machine)


def test_a_container_that_must_be_isolated_says_so():
    project = {"restricted": "true", "restricted.containers.privilege": "isolated"}
    with pytest.raises(MemberError, match="Non-isolated containers are forbidden"):
        rules.check_restrictions("p", project, one())
    for kind in ("profile", "virtual-machine"):
        rules.check_restrictions("p", project, rules.Subject("c1", kind, {}, {}))


def test_memory_that_a_project_limits_has_hard_limits():
    project, soft = {"restricted": "true", "limits.memory": "1GiB"}, one(limits__memory__enforce="soft")
    text = f'Invalid value "soft" for config "limits.memory.enforce" {WHERE}: Soft limits don\'t hold the project'
    with pytest.raises(MemberError, match=re.escape(text)):
        rules.check_restrictions("p", project, soft)
    rules.check_restrictions("p", project, one(limits__memory__enforce="hard"))
    for free in ({"restricted": "true"}, {"limits.memory": "1GiB"}):
        rules.check_restrictions("p", free, soft)


@pytest.mark.parametrize("key", ["ipv4.routes", "ipv4.address", "ipv4.host_address"])
def test_a_routed_nic_has_addresses_of_the_projects_subnets_only(key):
    project = {
        "restricted": "true",
        "restricted.devices.nic": "allow",
        "restricted.networks.subnets": "eth0:10.7.0.0/24",
    }
    nic = {"type": "nic", "nictype": "routed", "parent": "eth0"}
    rules.check_restrictions("p", project, one(devices={"d": {**nic, key: "10.7.0.1,10.7.0.9"}}))
    for other in ({**nic, key: "10.7.0.1,10.8.0.1"}, {**nic, "parent": "eth1", key: "10.7.0.1"}):
        with pytest.raises(MemberError, match="is outside of the subnets of the project"):
            rules.check_restrictions("p", project, one(devices={"d": other}))


@pytest.mark.parametrize(("device", "text"), FORBIDDEN_DEVICES)
def test_a_restricted_project_forbids_devices(device, text):
    subject = one(devices={**ROOT, "d": device})
    rules.check_restrictions("p", {}, subject)
    with pytest.raises(MemberError, match=f'^Invalid device "d" {re.escape(WHERE)}: {text}$'):
        rules.check_restrictions("p", {"restricted": "true"}, subject)


@pytest.mark.parametrize(
    ("allowed", "config", "devices"),
    [
        ({}, {"user.a": "1", "limits.cpu": "2", "nvidia.runtime": "true", "security.nesting": "false"}, {}),
        ({"restricted.containers.nesting": "allow"}, {"security.nesting": "true"}, {}),
        ({"restricted.containers.privilege": "allow"}, {"security.privileged": "true"}, {}),
        ({"restricted.containers.privilege": "isolated"}, {"security.idmap.isolated": "true"}, {}),
        ({"restricted.containers.lowlevel": "allow"}, {"raw.lxc": "x", "security.idmap.base": "5"}, {}),
        ({"restricted.containers.interception": "full"}, {"security.syscalls.intercept.mount": "true"}, {}),
        ({"restricted.idmap.uid": "1-5,7", "restricted.idmap.gid": "7"}, {"raw.idmap": "uid 2-4 0\nboth 7 9"}, {}),
        ({"restricted.devices.gpu": "allow"}, {}, {"g": {"type": "gpu"}}),
        ({}, {}, {"t": {"type": "tpm"}, "n": {"type": "none"}, "e": {"type": "nic", "network": "br0"}}),
        ({}, {}, {"v": {"type": "disk", "pool": "def", "source": "vol", "path": "/v"}}),
        ({"restricted.devices.disk": "allow"}, {}, {"d": {"type": "disk", "source": "/etc", "path": "/x"}}),
        (
            {"restricted.devices.disk": "allow", "restricted.devices.disk.paths": "/srv, /tmp"},
            {},
            {"d": {"type": "disk", "source": "/tmp/a", "path": "/x"}},
        ),
        ({"restricted.devices.nic": "allow"}, {}, {"e": {"type": "nic", "nictype": "bridged"}}),
    ],
)
def test_what_is_allowed(allowed, config, devices):
    rules.check_restrictions(
        "p", {"restricted": "true", **allowed}, Subject("c1", "container", config, {**ROOT, **devices})
    )


@pytest.mark.parametrize("key", ["ipv4.address", "ipv6.address", "hwaddr"])
def test_a_profile_has_no_addresses_on_a_network_that_others_share(key):
    """It would take them from others' instances, for each of its own that was there before them."""
    restricted, nic = {"restricted": "true"}, {"type": "nic", "network": "br0"}
    profile = one("p1", "profile", {"eth0": {**nic, key: "10.0.0.9"}})
    with pytest.raises(MemberError, match=f'"{key}" in a profile is forbidden on a shared network'):
        rules.check_restrictions("p", restricted, profile)
    rules.check_restrictions("p", {}, profile)
    rules.check_restrictions("p", {**restricted, "features.networks": "true"}, profile)
    rules.check_restrictions("p", restricted, one("p1", "profile", {"eth0": {**nic, key: "none"}}))
    rules.check_restrictions("p", restricted, one(devices={"eth0": {**nic, key: "10.0.0.9"}}))


@pytest.mark.parametrize("key", ["ipv4.address", "ipv6.address"])
def test_an_instance_has_static_addresses_on_one_nic_of_a_shared_network(key):
    """One with 247 nics, which could never start, kept every address of the bridge from other tenants."""
    restricted = {"restricted": "true", "restricted.devices.nic": "allow"}
    first = {"type": "nic", "network": "br0", "ipv4.address": "10.0.0.9"}
    for on in ({"network": "br0"}, {"nictype": "bridged", "parent": "br0"}):
        greedy = one(devices={"eth0": first, "eth1": {"type": "nic", **on, key: "10.0.0.10"}})
        with pytest.raises(MemberError, match=r'"eth1" .* Only one nic .* on the shared network "br0"'):
            rules.check_restrictions("p", restricted, greedy)
        rules.check_restrictions("p", {}, greedy)
    for second in ({"network": "br1", key: "10.0.1.10"}, {"network": "br0", key: "none"}):
        rules.check_restrictions("p", restricted, one(devices={"eth0": first, "eth1": {"type": "nic", **second}}))
    own = one(devices={"eth0": first, "eth1": first})
    rules.check_restrictions("p", {**restricted, "features.networks": "true"}, own)


@pytest.mark.parametrize("source", ["/etc", "/tmpx", "/tmp/../etc"])
def test_paths_outside_of_the_allowed_ones(source):
    project = {"restricted": "true", "restricted.devices.disk": "allow", "restricted.devices.disk.paths": "/tmp"}
    with pytest.raises(MemberError, match=f'Disk source path "{source}" not allowed'):
        rules.check_restrictions("p", project, one(devices={"d": {"type": "disk", "source": source, "path": "/x"}}))


@pytest.mark.parametrize("line", ["uid 1-9 0", "both 2 0", "uid x 0", "all 2 0", "uid 2"])
def test_ids_outside_of_the_allowed_ones(line):
    project = {"restricted": "true", "restricted.idmap.uid": "2-5"}
    with pytest.raises(MemberError, match="element 0"):
        rules.check_restrictions("p", project, one(raw__idmap=line))


def test_a_profile_may_be_for_virtual_machines():
    text = r'^Use of low-level config "raw.qemu" on profile "dev" of project "p" is forbidden$'
    with pytest.raises(MemberError, match=text):
        rules.check_restrictions("p", {"restricted": "true"}, one("dev", "profile", raw__qemu="-S"))
    allowed = {"restricted": "true", "restricted.virtual-machines.lowlevel": "allow"}
    rules.check_restrictions("p", allowed, one("dev", "profile", raw__qemu="-S"))


def test_members_are_named_for_copies_only_where_that_counts():
    restricted, named = {"restricted": "true"}, {"user.actors.ha.targets": "@eu, m2"}
    with pytest.raises(MemberError, match="doesn't allow cluster member targeting"):
        rules.check_given("p", restricted, one(), named)
    rules.check_given("p", restricted, one(), {"user.actors.ha.targets": "@eu"})
    rules.check_restrictions("p", restricted, one(named))  # who has the key from before still starts


def test_volatile_keys_and_things_that_take_space():
    with pytest.raises(MemberError, match=r'^Setting "volatile.x" on container "c1" in project "p" is forbidden$'):
        rules.check_given("p", {"restricted": "true"}, one(), {"volatile.x": "1"})
    rules.check_given("p", {}, one(), {"volatile.x": "1"})
    for what in ("backup", "snapshot"):
        rules.check_may("p", {}, what)
        rules.check_may("p", {"restricted": "true", f"restricted.{what}s": "allow"}, what)
        with pytest.raises(ForbiddenError, match=f'^Project "p" doesn\'t allow for {what} creation$'):
            rules.check_may("p", {"restricted": "true"}, what)


@pytest.mark.parametrize(
    ("project", "target", "groups", "text"),
    [
        ({}, "m1", ["default"], ""),
        ({"restricted.cluster.target": "block"}, "m1", ["default"], ""),  # not restricted at all
        ({"restricted": "true"}, "", [], ""),
        ({"restricted": "true"}, "m1", ["default"], "This project doesn't allow cluster member targeting"),
        ({"restricted": "true", "restricted.cluster.target": "allow"}, "m1", ["default"], ""),
        (
            {"restricted": "true", "restricted.cluster.target": "allow", "restricted.cluster.groups": "g1,g2"},
            "m1",
            ["default"],
            'Project isn\'t allowed to use this cluster member: "m1"',
        ),
        (
            {"restricted": "true", "restricted.cluster.target": "allow", "restricted.cluster.groups": "g1,g2"},
            "m1",
            ["g2"],
            "",
        ),
        ({"restricted": "true", "restricted.cluster.groups": "g1"}, "@g1", [], ""),
        (
            {"restricted": "true", "restricted.cluster.groups": "g1"},
            "@g2",
            [],
            'Project isn\'t allowed to use this cluster group: "g2"',
        ),
        ({"restricted": "true"}, "@g2", [], ""),
    ],
)
def test_targets(project, target, groups, text):
    if not text:
        return rules.check_target(project, target, groups)
    with pytest.raises(ApiError, match=f"^{text}$") as refused:
        rules.check_target(project, target, groups)
    assert refused.value.status == 403
    return None


def test_an_instance_that_nobody_could_look_at():
    large = {f"user.k{number}": "" for number in range(1100)}  # each is a row, and a step for whoever reads it
    rules.check_restrictions("p", {}, Subject("c1", "container", large, ROOT))
    with pytest.raises(MemberError, match=r'^The configuration of container "c1" of project "p" is too large: 400 KiB'):
        rules.check_restrictions("p", {"restricted": "true"}, Subject("c1", "container", large, ROOT))


def test_what_the_daemon_notes_does_not_make_a_full_configuration_too_large():
    full = {"user.x": "x" * (rules.CONFIG_MAX - rules.KEY_BYTES - 6)}
    assert rules.config_bytes({**full, "volatile.evacuate.origin": "m1"}) == rules.CONFIG_MAX
    assert rules.config_bytes({"volatile.base_image": "x" * 2 * rules.CONFIG_MAX}) > rules.CONFIG_MAX


def test_no_configuration_is_too_large_to_be_changed():
    """A change is one entry with the old and the new one: with `security.protection.delete` the operator could not even delete it."""
    half = {"user.x": "ä" * (Limits().body_bytes // 4)}
    with pytest.raises(MemberError, match="too large"):
        rules.check_restrictions("p", {"restricted": "true"}, Subject("c1", "container", half, ROOT))


@pytest.mark.parametrize(
    "subject",
    [one(raw__idmap=f"both {'1' * 5000} 1"), one(devices={"e": {"type": "nic", "network": "n", "ipv4.routes": "zz"}})],
)
def test_what_cannot_be_read_is_not_allowed(subject):
    """A new instance is held against its project before its values are looked at."""
    with pytest.raises(MemberError):
        rules.check_restrictions("p", {"restricted": "true"}, subject)
