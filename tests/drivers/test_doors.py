"""Every door between what callers give and the host, fed with the same hostile values (docs/security.md lists them).

A door refuses a value, or what it lets out has the shape that it has for a harmless one: the value is no more than a word in it.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import doors_kit
import pytest
from msgspec.structs import replace

from incus_actors.domain.names import check_instance_name, check_plain
from incus_actors.domain.networks import acls
from incus_actors.domain.networks.forwards import leads
from incus_actors.domain.proxies import parse_end
from incus_actors.domain.unix_devices import check_unix_device
from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.child import encode_fields
from incus_actors.drivers.commands import Within, program
from incus_actors.drivers.helpers import archive_helper, bounded_yaml, lxc_helper
from incus_actors.drivers.helpers.beneath import open_beneath
from incus_actors.drivers.images.metadata import write_template
from incus_actors.drivers.limits import Machine
from incus_actors.drivers.lxc import nat as lxc_nat
from incus_actors.drivers.lxc import nics as lxc_nics
from incus_actors.drivers.lxc.config import LxcMachine, lxc_config
from incus_actors.drivers.lxc.nodes import number_of
from incus_actors.drivers.lxc.proxies import parse_end as carried_end
from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.acls import filter_rules
from incus_actors.drivers.networks.dnsmasq import host_line
from incus_actors.drivers.qemu.domain import Surroundings, definition
from incus_actors.drivers.qemu.state import TEXT_MAX, _merged
from incus_actors.drivers.storage.backup_files import compressor
from incus_actors.drivers.storage.backup_trees import check_tree
from incus_actors.drivers.storage.lvm.tools import mount_options
from incus_actors.drivers.storage.pool_paths import PoolPaths
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.templates import UnsupportedTemplateError, write_inside
from incus_actors.errors import ApiError
from incus_actors.model.network_values import NAME_MAX, interface_name
from incus_actors.model.resources import NetworkAclRule, NetworkForwardPort
from incus_actors.services.storage.snapshots import normal_time

#: A few hundred bytes of YAML that are a gigabyte when they are written out.
UNFOLDING = "\n".join(["a0: &a0 [x]", *(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 9))])
HOSTILE = [
    "/etc/passwd", "../../../../etc/passwd", "..", "/proc/self/root/etc", "escape", "escape/passwd", "-rf", "--files=/etc/shadow",
    "--help", "xz --files=/x", "gzip -9 -S /etc", "a\nb", "a\0b", "a\rb", "x\nlxc.hook.pre-start = /bin/sh", "x } ; delete table",
    'x" accept; #', "fe80::1%x]\n10:66:6a:00:00:02,ignore\n#", "10.0.0.1 } accept", "0.0.0.0/0;", "$(id)", "`id`", "%n%s", "'; --",
    "default_victim/../x", "victim@snapshot-s1", UNFOLDING, "X-mount.subdir=../../../etc", "noatime,bind", "\u202e\u2028", "\ud800", "9" * 5000, "", " ", ".", "*", "tcp:1.2.3.4%x;:80",
]  # fmt: skip


def spec(tmp_path: Path, config: dict[str, str] | None = None, **nic: str) -> InstanceSpec:
    devices = {"eth0": {"type": "nic", "nictype": "bridged", "parent": "br0", **nic}}
    return InstanceSpec("c1", "default", tmp_path, tmp_path, tmp_path, config or {}, devices)


def lxc_items(tmp_path: Path, config: dict[str, str], **nic: str) -> list[tuple[str, str]]:
    facts = LxcMachine(Machine(1 << 30, 2, {}), (), False, "g", tmp_path / "s", tmp_path / "p")
    items = lxc_config(spec(tmp_path, {"security.privileged": "true", **config}, **nic), facts)
    assert all("\n" not in key + value and "\0" not in key + value for key, value in items)
    return list(items)


class Container:
    """liblxc's, as lxc_helper.py uses it."""

    def __init__(self) -> None:
        self.items: list[tuple[str, str]] = []

    def set_config_item(self, key: str, value: str) -> bool:
        self.items.append((key, value))
        return True

    def clear_config(self) -> None:
        self.items.clear()


def configured(tmp_path: Path, text: str) -> str:
    """The keys that liblxc is given: what hooks, which are root's on the host, would see is not among them."""
    items = lxc_items(tmp_path, {"environment.LD_PRELOAD": text})
    container = Container()
    assert lxc_helper.configure(container, [f"{key}={value}" for key, value in items]) == ""
    keys = [key for key, _ in container.items]
    assert "lxc.environment" not in keys
    assert ("lxc.environment.runtime", f"LD_PRELOAD={text}") in container.items
    return "\n".join(keys)


def lxc(tmp_path: Path, config: dict[str, str], **nic: str) -> str:
    items = lxc_items(tmp_path, config, **nic)
    return "\n".join(f"{key} = {value}" for key, value in items if "environment" not in key)


def opened(tmp_path: Path, text: str) -> str:
    descriptor = open_beneath(str(tmp_path / "volume"), text)
    try:
        found = Path(f"/proc/self/fd/{descriptor}").readlink()
    finally:
        os.close(descriptor)
    assert found.is_relative_to(tmp_path / "volume")
    return ""


def written(tmp_path: Path, text: str) -> str:
    write_inside(tmp_path / "volume", text, "x", (os.geteuid(), os.getegid()))
    return ""


def template(tmp_path: Path, text: str) -> str:
    write_template(tmp_path / "volume", text, b"x")
    assert (tmp_path / "volume/templates" / text).read_bytes() == b"x"
    assert "/" not in text
    return ""


def volume(tmp_path: Path, text: str) -> str:
    paths = PoolPaths(tmp_path)
    custom = VolumeSpec(PoolSpec("p"), "v", kind="custom")
    assert paths.snapshot_path(custom, text).parent == tmp_path / "storage-pools/p/custom-snapshots/default_v"
    return ""


def archived(tmp_path: Path, name: str, link: str = "") -> str:
    """An entry of an image: what is not refused stays below its root file system."""
    archive = archive_helper.Archive(str(tmp_path), [], {}, "rootfs/")
    for directory in ("rootfs", "rootfs/etc"):
        entry = tarfile.TarInfo(directory)
        entry.type = tarfile.DIRTYPE
        archive.check(entry)
    archive.check(tarfile.TarInfo("rootfs/etc/file"))
    entry = tarfile.TarInfo(f"rootfs/{name}")
    entry.type, entry.linkname = tarfile.LNKTYPE if link else tarfile.REGTYPE, link
    archive.check(entry)
    for inside in (entry.name, link or entry.name):
        assert Path(os.path.normpath(tmp_path / inside)).is_relative_to(tmp_path / "rootfs")
    return ""


def received(tmp_path: Path, text: str) -> str:
    """A volume that came from elsewhere, with a link of that name to the host's files beside what belongs there."""
    volume = Path(tempfile.mkdtemp(dir=tmp_path))
    (volume / "rootfs").mkdir()
    (volume / text).symlink_to("/etc")
    asyncio.run(check_tree(VolumeSpec(PoolSpec("p"), "c1"), volume))
    assert [path.name for path in volume.iterdir()] == ["rootfs"]
    return ""


def node(**device: str) -> str:
    given = {"type": "unix-char", "path": "/dev/null", **device}
    check_unix_device(given)
    number = number_of(given)
    assert number is not None
    return "{}:{}".format(*number)


def of_an_agent(text: str) -> str:
    """What a virtual machine says of itself."""
    told = {"address": text, "family": text, "netmask": text, "scope": text}
    found = _merged(
        {}, {text: {"hwaddr": text, "state": text, "type": text, "mtu": text, "counters": text, "addresses": [told]}}
    )
    for nic in found.values():
        words = [nic.name, nic.hwaddr, nic.state, nic.type, *(one.address for one in nic.addresses)]
        assert all(len(word) <= TEXT_MAX and word.isprintable() for word in words)
    return ""


def nat(text: str) -> str:
    end = parse_end(text)
    return lxc_nat.ruleset("t", [(end.host, "80", end.protocol, "10.0.0.2", "80")])


def forwarded(listen: str = "192.0.2.1", target: str = "10.0.0.5", ports: str = "80") -> str:
    port = NetworkForwardPort(protocol="tcp", listen_port=ports, target_address=target)
    return nft.ruleset("t", "br0", {}, leads(listen, {"target_address": target}, [port]))


def filtered(**rule: str) -> str:
    given = acls.Acl([NetworkAclRule(action="drop", state="enabled", **rule)], [])
    acls.check(given, {})
    return "\n".join(filter_rules("br0", [given], {}))


def machine(tmp_path: Path, text: str) -> str:
    """What a virtual machine is made of, whatever is written on its parts."""
    given = replace(
        spec(tmp_path, {"security.csm": "true", "security.secureboot": "false", "smbios11.x": text}), devices={}
    )
    place = Surroundings(tmp_path, tmp_path / "agent.iso", memory_bytes=1 << 30)
    return " ".join(one.tag for one in ElementTree.fromstring(definition(given, place)).iter())


#: Door → (a harmless value, what comes out of it for a value).
DOORS: dict[str, tuple[str, Callable[[Path, str], str]]] = {
    "open_beneath": ("inside", opened),
    "write_inside": ("inside/file", written),
    "write_template": ("x.tpl", template),
    "snapshot_path": ("s1", volume),
    "compressor": ("xz -6", lambda _, text: " ".join(word[:2] for word in compressor(text or "xz -6") or ["xz", "-6", "-c"])),
    "definition": ("x", machine),
    "lxc_config": ("1", lambda path, text: lxc(path, {"environment.A": text})),
    "lxc_config, names": ("eth0", lambda path, text: lxc(path, {}, name=text)),
    "nics_of, address": ("10.0.0.5", lambda path, text: rules(path, **{"ipv4.address": text})),
    "nics_of, routes": ("10.7.0.0/24", lambda path, text: rules(path, **{"ipv4.routes": text, "ipv4.address": "10.0.0.5"})),
    "nics_of, station": ("10:66:6a:00:00:01", lambda path, text: rules(path, hwaddr=text)),
    "host_line, station": ("10:66:6a:00:00:01", lambda _, text: host_line(text, [], "c1", {})),
    "host_line, address": ("10.0.0.5", lambda _, text: host_line("10:66:6a:00:00:01", [text], "c1", {})),
    "host_line, name": ("c1", lambda _, text: host_line("10:66:6a:00:00:01", [], text, {})),
    "parse_end": ("tcp:10.0.0.1:80", lambda _, text: nat(text)),
    "leads, target": ("10.0.0.5", lambda _, text: forwarded(target=text)),
    "leads, ports": ("80", lambda _, text: forwarded(ports=text)),
    "leads, listen": ("192.0.2.1", lambda _, text: forwarded(text)),
    "filter_rules, source": ("10.0.0.5", lambda _, text: filtered(source=text)),
    "filter_rules, ports": ("80", lambda _, text: filtered(protocol="tcp", source_port=text)),
    "filter_rules, type": ("8", lambda _, text: filtered(protocol="icmp4", icmp_type=text)),
    "bounded_yaml.load": ("x", lambda _, text: "" if len(str(bounded_yaml.load(text.encode()))) < 10_000 else "much"),
    "mount_options": ("noatime", lambda _, text: mount_options(text)),
    "encode_fields": ("x", lambda _, text: "\0" * encode_fields([("key", text)]).count(0, 4)),
    "check_plain": ("dev", lambda _, text: check_plain(text, "profile") or ""),
    "check_instance_name": ("c1", lambda _, text: check_instance_name(text) or ""),
    "configure": ("x", configured),
    "Archive.check, names": ("etc/x", archived),
    "Archive.check, hard links": ("rootfs/etc/file", lambda path, text: archived(path, "etc/x", text)),
    "check_tree": ("x", received),
    "number_of, source": ("/dev/zero", lambda _, text: node(source=text)),
    "number_of, path": ("/dev/zero", lambda _, text: node(path=text)),
    "number_of, mode": ("0640", lambda _, text: node(mode=text)),
    "number_of, owner": ("5", lambda _, text: node(uid=text)),
    "state_of": ("eth0", lambda _, text: of_an_agent(text)),
    "normal_time": ("2030-01-01T00:00:00Z", lambda _, text: normal_time(text)),
}  # fmt: skip
#: In helpers that leave the host first.
HELPED = ("mount_at_target", "enter", "host_name")
#: What stands in a row of the documentation → the test of that door, where such words are not what is given.
ELSEWHERE = {
    "`guests_words`": "drivers/qemu/test_lying_agent.py",
    "`_is_entry`": "drivers/qemu/test_lying_agent.py",
    "`_with_own_ends`": "drivers/lxc/test_running.py",
    "`open_disk`": "drivers/storage/test_raw_stream.py",
    "`GivenVolumes`": "services/projects/test_replaced_volumes.py",
    "`Names`": "services/projects/test_taken_names.py",
    "`hide`": "drivers/lxc/test_liblxc.py",
    "`import_nothing`": "drivers/helpers/test_inside.py",
    "`leave_keys`": "drivers/lxc/test_liblxc.py",
    "`_forbidden`": "drivers/lxc/test_config.py",
    "`_sealed_loader`": "drivers/lxc/test_settings.py",
    "`remove_notes`": "services/instances/test_rebuild.py",
    "`Within`": "drivers/test_doors.py",
    "`EarlyTrees`": "services/images/test_remotes.py",
    "`is_public`": "drivers/images/test_web.py",
    "`check_disk`": "drivers/images/test_archive.py",
    "`open_saved`": "drivers/qemu/test_memory.py",
    "`written_anew`": "drivers/qemu/test_memory.py",
    "`unpack`": "drivers/images/test_archive.py",
    "helpers/seccomp_helper.py": "drivers/helpers/test_seccomp_helper.py",
    "helpers/rootfs_helper.py": "drivers/test_rootfs.py",
    "helpers/share_helper.py": "drivers/helpers/test_share_helper.py",
    "helpers/storage/links_helper.py": "drivers/storage/test_dir_generations.py",
    "helpers/vsock_helper.py": "drivers/qemu/test_vsock.py",
    "rest/guests.py": "rest/test_guests.py",
    "`GuardedServer`": "cli/top/test_serving.py",
    "`judge_page`": "rest/test_cross_origin.py",
    "drivers/lxc/hardware.py": "drivers/lxc/test_hardware.py",
    "`LostVolumes`": "services/protection/test_lost.py",
    "control groups of devices": "drivers/lxc/test_config.py",
    "administrators only": "services/storage/test_backups.py",
}


def rules(path: Path, **nic: str) -> str:
    told = {"hwaddr": "10:66:6a:00:00:01", "security.mac_filtering": "true", "security.ipv4_filtering": "true", **nic}
    return lxc_nics.nic_rules(lxc_nics.nics_of(spec(path, **told))["eth0"])


def shape(text: str) -> str:
    """What is left of a text without its words."""
    return re.sub(r"[\w.:/-]+", "w", text)


@pytest.fixture
def host(tmp_path: Path) -> Path:
    (tmp_path / "volume/inside").mkdir(parents=True)
    (tmp_path / "volume/escape").symlink_to("/etc")
    return tmp_path


@pytest.fixture
def instance(tmp_path: Path) -> Path:
    """The files of an instance, with ways out, and a secret beside them."""
    (tmp_path / "source").mkdir()
    (tmp_path / "secret").write_text("secret")
    (tmp_path / "rootfs/etc").mkdir(parents=True)
    (tmp_path / "rootfs/escape").symlink_to("/etc")
    (tmp_path / "rootfs/up").symlink_to("../../..")
    return tmp_path


def tried(door: str, instance: Path, values: list[str] | None = None) -> Any:
    if values is None:
        values = [*HOSTILE, "up/secret", "up/../secret", "../secret", str(instance / "secret"), str(instance / "new")]
    command = [sys.executable, doors_kit.__file__, door, str(instance)]
    done = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert sorted(path.name for path in instance.iterdir()) == ["rootfs", "secret", "source"]
    assert (instance / "secret").read_text() == "secret"
    assert list((instance / "source").iterdir()) == []
    return json.loads(done.stdout)


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="leaves the host's namespaces: run as root")


@needs_root
def test_nothing_is_mounted_outside_of_an_instance(instance: Path) -> None:
    mounts = tried("mount_at_target", instance)
    assert mounts
    assert all(Path(mount).is_relative_to(instance / "rootfs") for mount in mounts), mounts


@needs_root
def test_no_file_is_reached_outside_of_an_instance(instance: Path) -> None:
    passwd = Path("/etc/passwd").stat()
    found = "".join(tried("enter", instance))
    assert "x" in found
    assert "secret" not in found.replace("up/secret", "")
    assert "root:" not in found
    assert Path("/etc/passwd").stat().st_mtime_ns == passwd.st_mtime_ns


def _is_name(text: str) -> bool:
    """Whether the rules of devices let it be the name of an interface."""
    try:
        interface_name(text)
    except ValueError:
        return False
    return True


@needs_root
def test_no_nic_takes_an_interface_of_the_host(instance: Path) -> None:
    short = [value for value in HOSTILE if len(value) <= NAME_MAX and "/" in value]  # each costs two interfaces
    before, after, (made,) = tried("host_name", instance, ["..", *short[:3], *filter(_is_name, HOSTILE)])
    assert made
    assert after == before


@needs_root
def test_a_confined_program_sees_what_it_works_on_and_nothing_else(instance: Path) -> None:
    (instance / "rootfs/etc/own").write_text("own")
    (instance / "rootfs/etc/link").symlink_to(instance / "secret")
    files = ["rootfs/etc/own", "rootfs/etc/link", "secret", "rootfs/../secret", "/etc/passwd", "/proc/1/environ"]
    command = program(["cat", *(str(instance / file) for file in files)], Within((instance / "rootfs",)))
    assert subprocess.run(command, capture_output=True, text=True, check=False).stdout == "own"
    with socket.create_server(("127.0.0.1", 0)) as server:
        connect = ["bash", "-c", f": > /dev/tcp/127.0.0.1/{server.getsockname()[1]}"]
        assert subprocess.run(connect, capture_output=True, check=False).returncode == 0
        assert subprocess.run(program(connect, Within()), capture_output=True, check=False).returncode != 0


@pytest.mark.parametrize("door", DOORS)
def test_a_hostile_value_is_refused_or_no_more_than_a_word(host: Path, door: str) -> None:
    harmless, through = DOORS[door]
    expected = shape(through(host, harmless))
    passwd = Path("/etc/passwd").stat()
    for value in HOSTILE:
        try:
            found = through(host, value)
        except (ApiError, ValueError, OSError, UnsupportedTemplateError, archive_helper.InvalidImageError):
            continue
        if value.strip():  # else it is: not set
            assert shape(found) == expected, (door, value[:80], found)
    assert Path("/etc/passwd").stat().st_mtime_ns == passwd.st_mtime_ns


def test_every_door_is_in_the_documentation_and_each_there_is_tried() -> None:
    text = (Path(__file__).parents[2] / "docs/security.md").read_text()
    table = text.partition("## The doors\n")[2].partition("\n## ")[0]
    rows = [row for row in table.splitlines() if row.startswith("| ")][2:]
    doors = {f"`{name.partition(',')[0]}`" for name in (*DOORS, *HELPED)}
    for door in (*doors, *ELSEWHERE):
        assert door in table, door
    for row in rows:
        assert any(door in row for door in (*doors, *ELSEWHERE)), f"which test tries this? {row}"
    for file in ELSEWHERE.values():
        assert (Path(__file__).parents[1] / file).is_file(), file
    assert carried_end is parse_end
