"""A machine that goes on with its memory finds its devices where they were, whatever came while it ran."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.qemu.domain import Surroundings, definition
from incus_actors.drivers.qemu.layout import Layout, layout_of
from incus_actors.errors import BadRequestError

MAC = "10:66:6a:00:00:0{}"
#: What libvirt says of a machine to which the nic "a" and the disk "b" have come while it ran; both are before the others by name.
DESCRIPTION = f"""<domain><memory unit='KiB'>1048576</memory><vcpu placement='static'>1</vcpu>
<os><type arch='x86_64' machine='pc-q35-7.2'>hvm</type></os><devices>
{"".join(f"<controller type='pci' index='{port}' model='pcie-root-port'/>" for port in range(1, 16))}
<controller type='scsi' index='1' model='virtio-scsi'><address type='pci' bus='0x09'/></controller>
<disk><target dev='sda' bus='scsi'/><serial>incus_root</serial><address type='drive'/></disk>
<disk><target dev='sdb' bus='scsi'/><serial>incus_agent</serial><address type='drive'/></disk>
<disk><target dev='vda' bus='virtio'/><serial>incus_b</serial><address type='pci' bus='0x07'/></disk>
<interface><mac address='{MAC.format(1)}'/><address type='pci' bus='0x05'/></interface>
<interface><mac address='{MAC.format(0)}'/><address type='pci' bus='0x06'/></interface>
</devices></domain>"""
LAYOUT = replace(layout_of(ElementTree.fromstring(DESCRIPTION)), parts={})


def going_on(layout: Layout, *, kernel_vsock: bool = False, **config: str) -> ElementTree.Element:
    nics = {
        name: {"nictype": "p2p", "host_name": f"tap{name}", "hwaddr": MAC.format(at)} for at, name in enumerate("ac")
    }
    devices: dict[str, Any] = {
        "root": {"type": "disk", "path": "/", "pool": "default"},
        "b": {"type": "disk", "source": "/srv/b.img", "io.bus": "virtio-blk"},
        **{name: {"type": "nic", "nictype": "p2p"} for name in nics},
    }
    config = {"security.csm": "true", "security.secureboot": "false", **config}
    places = (Path(name) for name in ("/i", "/v", "/l"))
    spec = InstanceSpec("v1", "default", *places, config=config, devices=devices, type="virtual-machine")
    place = Surroundings(
        Path("/run/m"),
        Path("/i/agent.iso"),
        kernel_vsock=kernel_vsock,
        memory_bytes=8 << 30,
        cpus=4,
        nics=nics,
        layout=layout,
    )
    return ElementTree.fromstring(definition(spec, place))


def test_devices_are_where_they_were():
    found = going_on(LAYOUT)
    again = layout_of(found)
    assert (again.machine, again.ports, again.nics) == ("pc-q35-7.2", 15, {MAC.format(0): 6, MAC.format(1): 5})
    assert again.disks == {"incus_root": ("sda", 0), "incus_agent": ("sdb", 0), "incus_b": ("vda", 7)}
    assert found.find("devices/controller[@type='scsi'][@index='1']/address[@bus='9']") is not None
    words = [one.get("value", "") for one in found.iter("{http://libvirt.org/schemas/domain/qemu/1.0}arg")]
    assert [word for word in words if word.startswith("socket,id=vsock,")]
    assert not [word for word in words if "vhost-user-vsock-pci" in word]  # plugged in when the memory is there


def test_the_kernels_virtual_socket_is_at_the_last_port_that_there_was():
    found = going_on(LAYOUT, kernel_vsock=True).find("devices/vsock/address")
    assert found is not None
    assert found.get("bus") == "15"


@pytest.mark.parametrize(
    ("change", "config", "text"),
    [
        ({}, {"limits.memory": "2GiB"}, "that of a machine with limits.memory=1024MiB and limits.cpu=1$"),
        ({}, {"limits.cpu": "2"}, "that of a machine with limits.memory=1024MiB and limits.cpu=1$"),
        ({"machine": "pc-q35-7.2,accel=tcg"}, {}, "another machine$"),
        ({"ports": 1 << 40}, {}, "another machine$"),
        ({"controllers": {1 << 30: 9}}, {}, "another machine$"),
        ({"ports": 0}, {}, "another machine$"),
    ],
)
def test_what_a_layout_does_not_decide(change, config, text):
    with pytest.raises(BadRequestError, match=text):
        going_on(replace(LAYOUT, **change), **config)
