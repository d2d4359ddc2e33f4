"""What libvirt is told, read back as a tree: the tables say what of a request ends where."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.qemu.companions import mounts
from incus_actors.drivers.qemu.disks import serial, speeds
from incus_actors.drivers.qemu.domain import (
    Firmware,
    Surroundings,
    definition,
    free_port,
    interface,
    validate,
)
from incus_actors.drivers.qemu.layout import layout_of
from incus_actors.drivers.qemu.running import user_of
from incus_actors.errors import BadRequestError

ROOT = {"type": "disk", "path": "/", "pool": "default"}
PLACE = Surroundings(run=Path("/run/m"), agent_drive=Path("/i/agent.iso"), memory_bytes=8 << 30, cpus=4)
PLAIN = {"security.csm": "true", "security.secureboot": "false"}


def machine(config: dict[str, str] | None = None, **devices: dict[str, str]) -> InstanceSpec:
    return InstanceSpec(
        name="v1",
        project="default",
        instance_dir=Path("/i"),
        volume_dir=Path("/v"),
        log_dir=Path("/l"),
        config=PLAIN if config is None else config,
        devices={"root": ROOT, **devices},
        type="virtual-machine",
    )


def tree(spec: InstanceSpec, place: Surroundings = PLACE) -> ElementTree.Element:
    return ElementTree.fromstring(definition(spec, place))


def disks(spec: InstanceSpec) -> list[tuple[str, ...]]:
    """(what, where from, as what, on which bus, its order at boot)"""
    found = []
    for disk in tree(spec).iter("disk"):
        source, target, boot = disk.find("source"), disk.find("target"), disk.find("boot")
        assert source is not None
        assert target is not None
        order = "" if boot is None else boot.get("order", "")
        found.append((disk.get("device"), *source.attrib.values(), target.get("dev"), target.get("bus"), order))
    return found


@pytest.mark.parametrize(
    ("config", "path", "wanted"),
    [
        ({}, "memory", "1024"),
        ({"limits.memory": "25%"}, "memory", "2048"),
        ({"limits.memory": "512MiB"}, "memory", "512"),
        ({}, "features/tcg/tb-cache", "128"),
        ({}, "vcpu/@current", "1"),
        ({}, "vcpu", "4"),  # room for all that the host has
        ({"limits.cpu": "3"}, "vcpu/@current", "3"),
        ({"limits.cpu": "1-2,9"}, "vcpu", "2"),  # the host has no 9
        ({"limits.cpu": "1-2"}, "cputune/vcpupin[2]/@cpuset", "2"),
        ({"volatile.uuid": "a2489580-7f8a-4338-9577-99ed7c6ba6cb"}, "uuid", "a2489580-7f8a-4338-9577-99ed7c6ba6cb"),
        ({"smbios11.io.x": "<a & b>"}, "sysinfo/oemStrings/entry", "io.x=<a & b>"),
    ],
)
def test_a_machines_size_and_identity(config, path, wanted):
    path, _, attribute = path.partition("/@")
    found = tree(machine({**PLAIN, **config})).find(path)
    assert found is not None
    assert (found.get(attribute) if attribute else found.text) == wanted


def test_a_machine_is_offered_no_sleep():
    assert [one.get("enabled") for one in tree(machine()).findall("pm/*")] == ["no", "no"]


def test_kvm_and_the_slow_way():
    assert tree(machine()).get("type") == "qemu"
    fast = tree(machine(), replace(PLACE, accelerated=True))
    assert fast.get("type") == "kvm"
    model = fast.find("cpu")
    assert model is not None
    assert model.get("mode") == "host-passthrough"


def test_firmware_with_variables_of_its_own():
    place = replace(PLACE, firmware=Firmware(Path("/code"), Path("/empty"), Path("/keys"), secure=True))
    found = tree(machine({}), place)
    loader, variables = found.find("os/loader"), found.find("os/nvram")
    assert loader is not None
    assert variables is not None
    assert (loader.text, loader.get("secure")) == ("/code", "yes")
    assert (variables.text, variables.get("template")) == ("/v/qemu.nvram", "/empty")
    assert found.find("features/smm") is not None


def test_disks():
    given: dict[str, Any] = {
        "a": {"type": "disk", "source": "/srv/a.img", "io.bus": "virtio-blk", "readonly": "true"},
        "b": {"type": "disk", "source": "/dev/sdx", "io.bus": "virtio-blk"},
        "install": {"type": "disk", "source": "/srv/debian.iso", "boot.priority": "10"},
        "volume": {"type": "disk", "source": "/pool/custom/default_x/root.img", "content": "iso"},
        "cloud": {"type": "disk", "source": "cloud-init:config"},
        "agent": {"type": "disk", "source": "agent:config"},
    }
    assert disks(machine(None, **given)) == [
        ("disk", "/v/root.img", "sda", "scsi", "2"),
        ("disk", "/srv/a.img", "vda", "virtio", ""),
        ("disk", "/dev/sdx", "vdb", "virtio", ""),
        ("cdrom", "/srv/debian.iso", "sdb", "scsi", "1"),
        ("cdrom", "/pool/custom/default_x/root.img", "sdc", "scsi", ""),
        ("cdrom", "/i/agent.iso", "sdd", "scsi", ""),
        ("cdrom", "/i/cloud-init.iso", "sde", "scsi", ""),
    ]


def test_names_of_disks_inside():
    assert serial("root") == "incus_root"
    assert serial("a/b:c") == "incus_a-b-c"
    assert len(serial("x" * 64)) == 36
    many = {f"d{number:02}": {"type": "disk", "source": f"/d{number}"} for number in range(27)}
    assert disks(machine(None, **many))[27][2] == "sdab"


def test_disks_are_as_fast_as_they_may_be():
    given = {
        "a": {"type": "disk", "source": "/a", "limits.read": "10MB", "limits.write": "100iops"},
        "b": {"type": "disk", "source": "/b", "limits.max": "1MiB"},
        "c": {"type": "disk", "source": "/c"},
    }
    found = [disk.find("iotune") for disk in tree(machine(None, **given)).iter("disk")]
    assert [None if one is None else {tag.tag: tag.text for tag in one} for one in found[1:4]] == [
        {"read_bytes_sec": "10000000", "write_iops_sec": "100"},
        {"read_bytes_sec": "1048576", "write_bytes_sec": "1048576"},
        None,
    ]


def test_processors_near_each_other():
    place = replace(PLACE, nodes={0: (0, 1), 1: (2, 3)})
    config = {**PLAIN, "limits.cpu": "2", "limits.cpu.nodes": "1"}
    assert [one.get("cpuset") for one in tree(machine(config), place).findall("vcpu")] == ["2,3"]
    assert [one.get("cpuset") for one in tree(machine({**config, "limits.cpu": "0-1"}), place).findall("vcpu")] == [
        None
    ]
    with pytest.raises(BadRequestError, match="this server has the NUMA nodes"):
        tree(machine({**config, "limits.cpu.nodes": "7"}), place)


def test_nics():
    nic = {"nictype": "bridged", "parent": "br0", "host_name": "veth1", "hwaddr": "00:16:3e:00:00:01", "mtu": "1400"}
    found = interface(nic, port=5)
    place = {"type": "pci", "domain": "0", "bus": "5", "slot": "0", "function": "0"}
    assert [(one.tag, one.attrib) for one in found] == [
        ("target", {"dev": "veth1", "managed": "no"}),
        ("model", {"type": "virtio"}),
        ("address", place),
        ("mac", {"address": "00:16:3e:00:00:01"}),
        ("mtu", {"size": "1400"}),
        ("rom", {"enabled": "no"}),
    ]
    vlan = interface({"nictype": "macvlan", "parent": "eth0", "vlan": "7", "host_name": "mac1"}, 3, port=5)
    assert [one.attrib for one in vlan] == [
        {"dev": "eth0.7", "mode": "bridge"},
        {"type": "virtio"},
        place,
        {"order": "3"},
    ]


def buses(found: ElementTree.Element, path: str) -> list[int]:
    return [int(one.get("bus", "")) for one in found.iterfind(f"devices/{path}/address[@type='pci']")]


def test_stock_images_find_their_nics_where_incus_has_them():
    """They configure enp5s0: what Linux calls a nic alone at port 5. One that comes later has the next number."""
    place = replace(PLACE, nics={name: {"nictype": "p2p", "host_name": name} for name in ("eth1", "eth0")})
    for busy in ({}, {"d": {"type": "disk", "source": "/d", "io.bus": "usb"}}):
        found = tree(machine(None, **busy), place)
        names = [one.get("dev") for one in found.iterfind("devices/interface/target")]
        assert (names, buses(found, "interface")) == (["eth0", "eth1"], [5, 6])
        others = [one for kind in ("controller", "input", "rng", "memballoon") for one in buses(found, kind)]
        assert max(others) < 5
        assert free_port(found) == 7


def test_a_machine_has_room_for_some_more_devices():
    found = tree(machine(), replace(PLACE, kernel_vsock=True))
    devices, port = found.find("devices"), 0
    assert devices is not None
    for port in range(5, 13):
        assert free_port(found) == port
        devices.append(interface({"nictype": "p2p", "host_name": f"n{port}"}, port=port))
    with pytest.raises(DriverError, match="no room for another device until it is started anew"):
        free_port(found)
    assert buses(found, "vsock") == [port + 1]


def test_each_machine_runs_as_a_user_of_its_own(tmp_path):
    """Who breaks out of QEMU is nobody on the host, and a stranger to the other machines."""
    ids = tmp_path / "uid_map"
    ids.write_text("         0          0 4294967295\n")
    users = {user_of(replace(machine(), instance_dir=Path(place)), ids) for place in ("/i", "/other")}
    assert len(users) == 2
    assert min(users) >= 3_000_000_000
    ids.write_text("0 1000000 65536\n")
    assert user_of(machine(), ids) == 65534
    for version, way, user in (
        ("7.2.22", "-runas", "3000000001:3000000001"),
        ("10.0.2", "-run-with", "user=3000000001:3000000001"),
    ):
        found = tree(machine(), replace(PLACE, kernel_vsock=True, user=3_000_000_001, version=version))
        words = [one.get("value", "") for one in found.iter("{http://libvirt.org/schemas/domain/qemu/1.0}arg")]
        assert words[words.index(way) + 1] == user
        assert "spawn=deny" in words[words.index("-sandbox") + 1]


def test_what_an_administrator_adds_comes_last():
    spec = machine({**PLAIN, "raw.qemu": "-kernel /k -append 'console=ttyS0 quiet'"})
    words = [one.get("value") for one in tree(spec).iter("{http://libvirt.org/schemas/domain/qemu/1.0}arg")]
    assert words[-4:] == ["-kernel", "/k", "-append", "console=ttyS0 quiet"]
    assert "socket,id=vsock,path=/run/m/device.sock" in words
    assert "vsock" not in definition(machine(), replace(PLACE, kernel_vsock=True)).partition("<vsock")[0]


@pytest.mark.parametrize(
    ("config", "devices", "text"),
    [
        ({"raw.qemu": "-append 'x"}, {}, "Invalid value for raw.qemu: No closing quotation"),
        ({"raw.qemu": "a\x01b"}, {}, "Invalid character '\\x01' in the configuration of a virtual machine"),
        ({"smbios11.x": "\ud800"}, {}, "Invalid character '\\ud800' in the configuration of a virtual machine"),
        (
            {"raw.qemu.conf": "[x]"},
            {},
            "The configuration key raw.qemu.conf is not supported by this server: libvirt makes no such file; raw.qemu adds arguments",
        ),
        ({"limits.cpu": "0-x"}, {}, "Invalid CPU set: 0-x"),
        ({"limits.memory": "much"}, {}, "Invalid value: much"),
        (
            {"security.secureboot": ""},
            {},
            (
                "Secure boot can't be enabled while CSM is turned on. Please set"
                ' "security.secureboot=false" on the instance'
            ),
        ),
        (
            {},
            {"d": {"type": "disk", "source": "/x", "io.bus": "nvme"}},
            'Device "d": nvme is not supported by this server',
        ),
        (
            {},
            {f"d{number}": {"type": "disk", "source": "/x", "path": f"/{number}"} for number in range(9)},
            "Virtual machines can't be given more than 8 directories by this server",
        ),
        (
            {},
            {"d": {"type": "disk", "source": "/allowed/x", "beneath": "/allowed"}},
            'Device "d": paths of the host can\'t be given to virtual machines of restricted projects yet',
        ),
        (
            {},
            {"u": {"type": "usb"}},
            'Device "u": devices of type "usb" are not supported for virtual machines yet',
        ),
        ({}, {"n": {"type": "nic", "nictype": "ovn"}}, 'Device "n": nictype "ovn" is not supported by this server'),
    ],
)
def test_what_is_refused(config, devices, text):
    with pytest.raises(BadRequestError) as refused:
        definition(machine({**PLAIN, **config}, **devices), PLACE)
    assert str(refused.value) == text


def test_names_that_could_be_more_than_names():
    for name in ("a/b", "a,b", "-v", "a=b", "", "a" * 64):
        with pytest.raises(BadRequestError, match=r"^Invalid instance name"):
            validate(replace(machine(), name=name))


def test_directories_and_a_tpm_are_served_by_others():
    given = {
        "data": {"type": "disk", "source": "/srv", "path": "/data"},
        "more": {"type": "disk", "source": "/srv/more", "path": "/more", "readonly": "true"},
        "t": {"type": "tpm"},
        "p": {"type": "proxy", "nat": "true", "listen": "tcp:192.0.2.1:80", "connect": "tcp:0.0.0.0:80"},
    }
    found = tree(machine(None, **given))
    shares = [(one.find("source"), one.find("target"), one.find("address")) for one in found.iter("filesystem")]
    assert [
        [part.attrib.get(key) for part, key in zip(share, ("socket", "dir", "function"), strict=True)]
        for share in shares
    ] == [
        ["/run/m/incus_data.sock", "incus_data", "0"],
        ["/run/m/incus_more.sock", "incus_more", "1"],
    ]
    backend = found.find("devices/tpm/backend/source")
    assert backend is not None
    assert backend.get("path") == "/run/m/tpm.sock"
    assert [disk[1] for disk in disks(machine(None, **given))] == ["/v/root.img", "/i/agent.iso"]
    assert mounts(machine(None, **given)) == [
        {"source": "incus_data", "target": "/data", "fstype": "virtiofs", "options": []},
        {"source": "incus_more", "target": "/more", "fstype": "virtiofs", "options": ["ro"]},
    ]


def test_texts_stay_texts():
    """Whatever a caller gives, the tree has the same elements."""
    plain = [one.tag for one in tree(machine({**PLAIN, "smbios11.x": "y"})).iter()]
    evil = "</entry></oemStrings><devices><disk/>&lt;]]>\"'"
    assert [one.tag for one in tree(machine({**PLAIN, "smbios11.x": evil})).iter()] == plain


def test_no_disk_is_faster_than_libvirt_can_count() -> None:
    """Its binding raised OverflowError, of which the instance's actor crashed."""
    assert speeds({"limits.read": "9" * 30 + "iops"})["read_iops_sec"] == 10**15


@pytest.mark.parametrize(
    ("spec", "firmware", "name"),
    [
        (machine({}), Firmware(Path("/c"), Path("/n"), Path("/e"), secure=True), "security.csm, security.secureboot"),
        (machine({**PLAIN, "raw.qemu": "-device x"}), None, "raw.qemu"),
        (machine(t={"type": "tpm"}), None, "the TPM"),
        (machine(root={**ROOT, "io.bus": "virtio-blk"}), None, 'device "root"'),
    ],
)
def test_memory_fits_only_a_machine_of_the_same_parts(spec, firmware, name):
    place = replace(PLACE, firmware=firmware)
    layout = replace(layout_of(tree(spec, place)), machine="pc-q35-7.2", memory_kib=1 << 20)
    definition(spec, replace(place, layout=layout))
    with pytest.raises(BadRequestError, match=f"after the change of {name}$"):
        definition(machine(), replace(PLACE, layout=layout))


@pytest.mark.parametrize("names", [("a/b", "a-b"), ("agent",)])
def test_no_two_disks_have_one_serial_number(names):
    with pytest.raises(BadRequestError, match="knows another disk as"):
        tree(machine(**{name: {"type": "disk", "source": "/srv/x.img"} for name in names}))


@pytest.mark.parametrize(("count", "controllers"), [(5, 1), (6, 2), (13, 3)])
def test_libvirt_need_not_add_a_controller(count, controllers):
    found = tree(machine(**{f"d{at}": {"type": "disk", "source": "/srv/x.img"} for at in range(count)}))
    assert len(found.findall("devices/controller[@model='virtio-scsi']")) == controllers


@pytest.mark.parametrize("size", ["1", "127MiB"])
def test_a_tenant_gets_no_qemu_for_next_to_nothing(size: str) -> None:
    validate(machine({"limits.memory": size}))
    validate(replace(machine({"limits.memory": "128MiB"}), restricted=True))
    with pytest.raises(BadRequestError, match="128MiB or more"):
        validate(replace(machine({"limits.memory": size}), restricted=True))
